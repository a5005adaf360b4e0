//! Periodically samples the executors of nodes under `durability async`, to record which nodes take
//! over and with what data.

use super::cluster_client::key;
use super::node_subject::OBJECTS;
use super::tiering::peek;
use super::world::Machine;
use crate::check::lost::Takeover;
use crate::record::Recorder;
use holdfast_engine::{Call, Effects, Engine, Mode, Rng, ValueRef};
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_ids::ShardRole;
use holdfast_resp::Proto;
use holdfast_resp::reply::{self, Reply};
use madsim::time::sleep;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(20);
/// How long after a vote its winner may first be sampled: the election's timeout and a disk write.
const VOTE_LIFETIME: Duration = Duration::from_secs(5);

/// The observations of all nodes. Clones share the same state.
#[derive(Clone)]
pub struct Looks {
    record: Recorder,
    since: Instant,
    shards: usize,
    /// Whether a restarted primary may have lost recent writes, because the run uses periodic RDB
    /// files instead of an append-only file.
    forgets: bool,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    has_begun: bool,
    takeovers: Vec<Takeover>,
    /// Primaries that restarted, with the data that they recovered from disk.
    returns: Vec<Takeover>,
    /// For each config epoch, the machines that have owned slots under it.
    epochs: BTreeMap<u64, BTreeSet<usize>>,
    /// When each machine was last seen to own slots, and so to vote in elections.
    primaries: BTreeMap<usize, Instant>,
    /// For each shard, the machine that took over last and its epoch.
    leaders: BTreeMap<usize, (usize, u64)>,
}

/// The previous sample of a process.
#[derive(Clone, Default)]
struct Known {
    /// The node's role, or `None` until it has loaded its data.
    role: Option<ShardRole>,
    /// On a replica, the contents of the test lists, as encoded `LRANGE` replies. If the node is
    /// promoted before the next sample, this is the data that it is known to have.
    lists: Vec<u8>,
    /// Number of replicated commands that the node failed to execute.
    refused: u64,
}

impl Looks {
    /// Creates an empty set of observations for a run that started at `since`.
    pub fn new(record: Recorder, since: Instant, shards: usize, forgets: bool) -> Looks {
        Looks {
            record,
            since,
            shards,
            forgets,
            seen: Arc::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Enables the epoch uniqueness check. Call this once the cluster has formed and only elections
    /// create config epochs.
    pub fn begin(&self) {
        self.lock().has_begun = true;
    }

    /// Returns all takeovers so far.
    pub fn takeovers(&self) -> Vec<Takeover> {
        self.lock().takeovers.clone()
    }

    /// Returns all restarts so far of primaries that still considered themselves primaries.
    pub fn returns(&self) -> Vec<Takeover> {
        self.lock().returns.clone()
    }

    /// Samples one process for as long as its executor runs.
    pub async fn over(self, machine: Machine, executor: ExecutorHandle) {
        let mut known = Known::default();
        loop {
            let (looks, machine) = (self.clone(), machine.clone());
            let look = move |executor: &mut Executor| looks.look(&machine, executor, known);
            let Ok(seen) = executor.visit(look).await else {
                return;
            };
            known = seen;
            sleep(LOOK).await;
        }
    }

    fn look(&self, machine: &Machine, executor: &mut Executor, known: Known) -> Known {
        let epoch = served_under(machine);
        if let Some(epoch) = epoch {
            self.note_epoch(epoch, machine.index);
        }
        let refused = executor.core.stats.unexpected_errors;
        if refused > known.refused {
            self.note_refused(machine.index);
        }
        if executor.is_loading() {
            // Do not sample the data during loading. It is incomplete, and the node must not be
            // elected with it.
            return Known {
                role: known.role,
                lists: Vec::new(),
                refused,
            };
        }
        let is_replica = executor.core.role().is_replica();
        let role = match is_replica {
            true => ShardRole::Replica,
            false => ShardRole::Primary,
        };
        let took_over = known.role == Some(ShardRole::Replica) && !is_replica;
        let has_started = known.role.is_none() && !is_replica;
        if took_over {
            self.note_takeover(machine.index, epoch, &known.lists);
        } else if has_started && epoch.is_some() {
            let lists = lists(machine, executor);
            match self.begins_again(machine.index, epoch) {
                true => self.note_takeover(machine.index, epoch, &lists),
                false => self.note_return(machine.index, &lists),
            }
        }
        Known {
            role: Some(role),
            lists: match is_replica {
                true => lists(machine, executor),
                false => Vec::new(),
            },
            refused,
        }
    }

    /// Reports a problem because a replica failed to execute a replicated command. The simulated
    /// network never corrupts data, so replication must have resumed from a point at which the two
    /// nodes' data differed. This has to be reported now, because the replica's next full resync
    /// removes the evidence.
    fn note_refused(&self, machine: usize) {
        let now_us = self.since.elapsed().as_micros() as u64;
        let text = format!("n{machine} cannot execute what another node of its shard has sent");
        self.record.problem(now_us, text);
    }

    /// Returns whether a restarted primary must be recorded as taking over its shard with the data
    /// that it loaded. That is the case if it is the shard's current primary, and it may have lost
    /// writes in the restart or was not recorded as the primary before.
    fn begins_again(&self, machine: usize, epoch: Option<u64>) -> bool {
        let shard = machine % self.shards;
        // Initially, machine n is the primary of shard n.
        let (leader, newest) = *self.lock().leaders.get(&shard).unwrap_or(&(shard, 0));
        // An older epoch means that this primary was replaced while it was down and does not know
        // it yet. With a current epoch, the machine can still differ from the recorded leader: it
        // may have taken over just before its crash, between two samples.
        epoch.is_some_and(|epoch| epoch >= newest) && (self.forgets || leader != machine)
    }

    fn note_takeover(&self, machine: usize, epoch: Option<u64>, lists: &[u8]) {
        let at_us = self.since.elapsed().as_micros() as u64;
        let held = values(lists);
        self.record.note_of(
            at_us,
            &format!("n{machine}"),
            format_args!("takes over with {} values", held.len()),
        );
        let shard = machine % self.shards;
        let mut seen = self.lock();
        seen.leaders.insert(shard, (machine, epoch.unwrap_or(0)));
        seen.takeovers.push(Takeover {
            shard,
            machine,
            at_us,
            held,
        });
    }

    fn note_return(&self, machine: usize, lists: &[u8]) {
        let returned = Takeover {
            shard: machine % self.shards,
            machine,
            at_us: self.since.elapsed().as_micros() as u64,
            held: values(lists),
        };
        self.lock().returns.push(returned);
    }

    /// Checks that elections assign each epoch to only one node.
    ///
    /// As in Valkey, that holds only while each shard has one vote. A replaced primary votes until it
    /// learns of its successor, so two candidates can then each have a majority. The bus resolves
    /// that collision afterwards.
    fn note_epoch(&self, epoch: u64, machine: usize) {
        let mut guard = self.lock();
        let seen = &mut *guard;
        seen.primaries.insert(machine, Instant::now());
        if !seen.has_begun || self.record.is_disrupted() {
            return;
        }
        let machines = seen.epochs.entry(epoch).or_default();
        if !machines.insert(machine) || machines.len() == 1 {
            return;
        }
        let mut shards = BTreeSet::new();
        let mut voters = (seen.primaries.iter())
            .filter(|(it, at)| at.elapsed() < VOTE_LIFETIME && !machines.contains(it));
        if voters.all(|(it, _)| shards.insert(it % self.shards)) {
            let text = format!("nodes {machines:?} own slots under the same epoch {epoch}");
            drop(guard);
            let now_us = self.since.elapsed().as_micros() as u64;
            self.record.problem(now_us, text);
        }
    }
}

/// Returns the config epoch under which a node owns slots, according to its `nodes.conf`.
fn served_under(machine: &Machine) -> Option<u64> {
    let core = machine.disk.core();
    let inode = core.open(Path::new("/data/nodes.conf")).ok()?;
    let bytes = core.read_at(inode, 0, usize::MAX).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let own = text.lines().find(|line| line.contains("myself,master"))?;
    let words: Vec<&str> = own.split_whitespace().collect();
    // The fields after the link state are slots.
    (words.len() > 8).then(|| words[6].parse().ok())?
}

/// Returns the concatenated `LRANGE` replies for all objects. The lists of other shards are empty.
fn lists(machine: &Machine, executor: &mut Executor) -> Vec<u8> {
    let mut out = Vec::new();
    let Some(command) = Engine::command(b"lrange") else {
        return out;
    };
    // Reads generate no effects and use no randomness.
    let (mut rng, mut fx) = (Rng::new(0), Effects::new());
    let now_ms = executor.core.now.unix_ms();
    for object in 0..OBJECTS {
        let key = key(object, 0);
        // The command would bring a cold list back into memory.
        let engine = &executor.core.engine;
        if let Some(it) = engine.cold_key(0, key.as_bytes())
            && let Some(value) = peek(&machine.disk, engine, &it.key, &it.cold)
            && let ValueRef::List(list) = value.as_ref()
        {
            holdfast_resp::write::command(&mut out, &Vec::from_iter(list.to_vecs()));
            continue;
        }
        let argv: [&[u8]; 4] = [b"LRANGE", key.as_bytes(), b"0", b"-1"];
        let mut call = Call {
            argv: &argv,
            db: 0,
            slot: None,
            proto: Proto::Resp2,
            now_ms,
            mode: Mode::Replica,
            may_block: false,
            rng: &mut rng,
            reply: (&mut out).into(),
            blobs: None,
            fx: &mut fx,
        };
        executor.core.engine.execute(command, &mut call);
    }
    out
}

/// Returns all numbers in the replies that `lists` produced.
fn values(mut lists: &[u8]) -> BTreeSet<u64> {
    let mut all = BTreeSet::new();
    while let Ok(Some((reply, used))) = reply::parse(lists) {
        all.extend(numbers(&reply));
        lists = &lists[used..];
    }
    all
}

/// Parses an array reply as a list of numbers.
pub fn numbers(list: &Reply) -> Vec<u64> {
    let Reply::Array(items) = list else {
        return Vec::new();
    };
    let number = |item: &Reply| std::str::from_utf8(item.as_bytes()?).ok()?.parse().ok();
    items.iter().filter_map(number).collect()
}
