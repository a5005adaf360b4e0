//! Simulates manual operator actions while clients are writing.
//!
//! On plain shards, the operator moves slots key by key, deletes and re-adds slots, and forgets and
//! re-adds replicas.
//!
//! Between durable shards, slots are moved during arbitrary faults, and many moves stop halfway.
//! Some are retried, and the rest are repaired as `valkey-cli --cluster fix` would.
//!
//! [`move_in`] migrates clients from an external server to a durable shard.

pub mod move_in;

use super::afterwards::slots;
use super::cluster_client::{Clients, key};
use super::formation::Layout;
use super::logins;
use super::moves::movable;
use super::node_subject::OBJECTS;
use super::workload::Kind;
use super::world::{LONGEST_FAULT, World};
use super::{expiries, operator, strikes};
use crate::plan::Subject;
use crate::rng::Rng;
use holdfast_engine::key_slot;
use madsim::time::sleep;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Delay between retries of a step.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time limit for an operator action in µs, measured from the end of all faults or from the
/// action's start, whichever is later.
const COMPLETE_US: u64 = 30_000_000;
/// The `MIGRATE` timeout, in ms.
const MIGRATE_MS: &str = "1000";
/// How long a deleted slot stays unowned.
const UNOWNED: Duration = Duration::from_millis(500);
/// Time after which a forgotten node has expired from all blacklists; see `cluster-blacklist-ttl`.
const FORGOTTEN: Duration = Duration::from_secs(3);
/// Time after which a forgotten node of a durable shard has expired from all blacklists; see
/// `cluster-blacklist-ttl`.
const SHARD_FORGOTTEN: Duration = Duration::from_secs(6);
/// Number of commands needed to move a slot between durable shards.
const STEPS: usize = 6;

/// Performs random actions one at a time until the fault phase ends. A started action is always
/// completed.
pub async fn run(world: World, clients: Clients, layout: Layout, mut rng: Rng) {
    let it = Operator {
        world,
        clients,
        layout,
    };
    let mut is_complete = true;
    while is_complete && !it.world.chaos_over() {
        sleep(Duration::from_millis(rng.range(100, 2_000))).await;
        let object = rng.below(u64::from(OBJECTS)) as u32;
        is_complete = match rng.below(8) {
            0 => it.add_again(object).await,
            1 => it.meet_again(rng.index(it.world.plan.nodes())).await,
            _ => it.reshard(object, rng.index(it.world.plan.shards)).await,
        };
    }
}

/// Moves slots between durable shards until the fault phase ends. [`fix_all`] repairs any
/// unfinished moves afterwards.
pub async fn run_durable(world: World, clients: Clients, layout: Layout, mut rng: Rng) {
    let it = Operator {
        world,
        clients,
        layout,
    };
    while !it.world.chaos_over() {
        sleep(Duration::from_millis(rng.range(100, 1_500))).await;
        if it.world.is_calm() {
            // Do not interfere with a membership change.
            continue;
        }
        if rng.chance(0.3) {
            it.fix().await;
        } else {
            it.begin_move(*rng.pick(&lasting()), &mut rng).await;
        }
    }
}

/// Repeats the equivalent of `valkey-cli --cluster fix` until no slot is open. Records a problem on
/// timeout.
pub async fn fix_all(world: World, clients: Clients, layout: Layout) {
    let it = Operator {
        world,
        clients,
        layout,
    };
    it.complete("no slot is open", async || it.fix().await)
        .await;
}

/// Returns the objects (groups of test keys in one slot) that may be moved manually between durable
/// shards. Objects whose keys are deleted or expire are excluded. A failed `MIGRATE` can leave a
/// copy on the target, which would bring such a key back, as it does in Valkey.
fn lasting() -> Vec<u32> {
    let lasts = |object: &u32| Kind::of(*object) != Kind::Deletable;
    (expiries::OBJECTS..OBJECTS).filter(lasts).collect()
}

fn slot_of(object: u32) -> u16 {
    key_slot(key(object, 0).as_bytes())
}

/// Returns whether the reply to a slot move command indicates success.
fn is_done(said: &str) -> bool {
    matches!(said, "OK" | "NOKEY")
}

/// Parses the open slots of a `CLUSTER NODES` line: `<` for importing and `>` for migrating.
fn open_slots(line: &str) -> BTreeMap<u16, char> {
    let marks = line.split_whitespace().filter_map(|w| w.strip_prefix('['));
    let open = marks.filter_map(|mark| {
        let (slot, way) = mark.split_once('-')?;
        Some((slot.parse().ok()?, way.chars().next()?))
    });
    open.collect()
}

#[derive(Clone)]
struct Operator {
    world: World,
    clients: Clients,
    layout: Layout,
}

/// A node that reports itself as a primary.
#[derive(PartialEq)]
struct Primary {
    machine: usize,
    slots: Vec<u16>,
    open: BTreeMap<u16, char>,
}

impl Operator {
    /// Sends a command to a node and returns the reply as text.
    async fn tell(&self, machine: usize, words: &[&str]) -> Option<String> {
        let mut words = words.to_vec();
        if let ("MIGRATE", Some([user, password])) =
            (words[0], logins::of_clients(&self.world.plan))
        {
            words.extend(["AUTH2", user, password]);
        }
        let reply = self.clients.tell(self.layout.addr(machine), &words).await;
        if reply.as_deref() == Some("OK") {
            strikes::after_command(&self.world, machine).await;
        }
        reply
    }

    /// Repeats `step` until it returns `true`. On timeout, records a problem and returns `false`.
    async fn complete(&self, what: &str, mut step: impl AsyncFnMut() -> bool) -> bool {
        self.world.note(format_args!("by hand: {what}"));
        let begun_us = self.world.now_us();
        while !step().await {
            let since_us = self.world.healed_us().map(|at| at.max(begun_us));
            if since_us.is_some_and(|at| self.world.now_us() > at + COMPLETE_US) {
                let late = format!(
                    "no progress: {}s after healing this is not complete: {what}",
                    COMPLETE_US / 1_000_000
                );
                self.world.record.problem(self.world.now_us(), late);
                return false;
            }
            sleep(RETRY_DELAY).await;
        }
        self.world.note(format_args!("by hand, complete: {what}"));
        true
    }

    async fn primaries(&self) -> Vec<Primary> {
        let mut found = Vec::new();
        for machine in 0..self.world.plan.nodes() {
            let nodes = self.tell(machine, &["CLUSTER", "NODES"]).await;
            let nodes = nodes.unwrap_or_default();
            let own = nodes.lines().find(|line| line.contains("myself,master"));
            found.extend(own.map(|line| Primary {
                machine,
                slots: slots(line),
                open: open_slots(line),
            }));
        }
        found
    }

    /// Moves a slot, as `valkey-cli --cluster reshard` does.
    async fn reshard(&self, object: u32, shard: usize) -> bool {
        let what = format!("o{object} goes to shard {shard}");
        self.world.favour(vec![object]);
        let step = async || self.bring(object, shard).await;
        self.complete(&what, step).await
    }

    /// Makes one attempt to move an object's slot to `shard`. Returns `true` only if the shard
    /// already owned the slot at the start, so the caller must call again to confirm a move.
    async fn bring(&self, object: u32, shard: usize) -> bool {
        let key = key(object, 0);
        let slot = key_slot(key.as_bytes());
        let primaries = self.primaries().await;
        let has_slot = |it: &&Primary| it.slots.contains(&slot);
        let is_wanted = |it: &&Primary| self.layout.shard_of(it.machine) == shard;
        let sources: Vec<&Primary> = primaries.iter().filter(has_slot).collect();
        let targets: Vec<&Primary> = primaries.iter().filter(is_wanted).collect();
        // Do not move slots while nodes disagree about ownership.
        let ([source], [target]) = (&sources[..], &targets[..]) else {
            return false;
        };
        let (source, target) = (source.machine, target.machine);
        if source == target {
            return true;
        }
        let slot = slot.to_string();
        let set = async |machine: usize, action: &str, peer: usize| {
            let peer = self.layout.id(peer);
            let words = ["CLUSTER", "SETSLOT", &slot, action, &peer];
            self.tell(machine, &words).await.as_deref() == Some("OK")
        };
        if !set(target, "IMPORTING", source).await || !set(source, "MIGRATING", target).await {
            return false;
        }
        let to = self.layout.addr(target);
        let (host, port) = (to.ip().to_string(), to.port().to_string());
        // An earlier attempt may have left a stale copy on the target, so replace it.
        let words = ["MIGRATE", &host, &port, &key, "0", MIGRATE_MS, "REPLACE"];
        let said = self.tell(source, &words).await;
        if !matches!(said.as_deref(), Some("OK" | "NOKEY")) || !set(target, "NODE", target).await {
            return false;
        }
        for other in primaries.iter().filter(|it| it.machine != target) {
            set(other.machine, "NODE", target).await;
        }
        // The move is complete only once the old owner agrees, which the next attempt checks.
        false
    }

    /// Briefly deletes an object's slot, then re-adds it on whichever node is the shard's primary
    /// by then.
    async fn add_again(&self, object: u32) -> bool {
        if movable(&self.world.plan).contains(&object) {
            // Skip slots that migrate in this run: the slot may have just been granted to another
            // shard.
            return true;
        }
        let slot = slot_of(object);
        let has_slot = |it: &Primary| it.slots.contains(&slot);
        let word = slot.to_string();
        let Some(owner) = self.primaries().await.into_iter().find(has_slot) else {
            return true;
        };
        let shard = self.layout.shard_of(owner.machine);
        self.tell(owner.machine, &["CLUSTER", "DELSLOTS", &word])
            .await;
        sleep(UNOWNED).await;
        let what = format!("the slot of o{object} is added to shard {shard} again");
        let step = async || {
            let primaries = self.primaries().await;
            if primaries.iter().any(has_slot) {
                return true;
            }
            let is_of_shard = |it: &&Primary| self.layout.shard_of(it.machine) == shard;
            let leaders: Vec<&Primary> = primaries.iter().filter(is_of_shard).collect();
            if let [leader] = &leaders[..] {
                // A new primary may still attribute the slot to the old one, so delete it first.
                for action in ["DELSLOTS", "ADDSLOTS"] {
                    self.tell(leader.machine, &["CLUSTER", action, &word]).await;
                }
            }
            false
        };
        self.complete(&what, step).await
    }

    /// Makes all other nodes forget a replica and then meet it again.
    async fn meet_again(&self, machine: usize) -> bool {
        let nodes = self.tell(machine, &["CLUSTER", "NODES"]).await;
        if !nodes.is_some_and(|nodes| nodes.contains("myself,slave")) {
            return true;
        }
        let all = 0..self.world.plan.nodes();
        let others: Vec<usize> = all.filter(|other| *other != machine).collect();
        self.forget(&others, &[machine], FORGOTTEN).await
    }

    /// Makes the nodes in `by` forget those in `forgotten`, and meet them again after `time`.
    async fn forget(&self, by: &[usize], forgotten: &[usize], time: Duration) -> bool {
        for machine in forgotten {
            let id = self.layout.id(*machine);
            for other in by {
                if !self.would_be_removed(*other, &id).await {
                    self.tell(*other, &["CLUSTER", "FORGET", &id]).await;
                }
            }
        }
        sleep(time).await;
        let what = format!("{by:?} forgot {forgotten:?}, and meet them again");
        let step = async || {
            let mut is_known = true;
            let is_there = |machine: &&usize| !self.world.is_lost(**machine);
            for other in by.iter().filter(is_there) {
                let nodes = self.tell(*other, &["CLUSTER", "NODES"]).await;
                let nodes = nodes.unwrap_or_default();
                for machine in forgotten.iter().filter(is_there) {
                    let id = self.layout.id(*machine);
                    if !nodes.lines().any(|line| line.starts_with(&id)) {
                        is_known = false;
                        let at = self.layout.addr(*machine);
                        let (host, port) = (at.ip().to_string(), at.port().to_string());
                        let words = ["CLUSTER", "MEET", &host, &port];
                        self.tell(*other, &words).await;
                    }
                }
            }
            is_known
        };
        self.complete(&what, step).await
    }

    /// Returns whether sending `CLUSTER FORGET id` to the node `told` could remove `id` from its
    /// durable shard. This happens, by design, if `id` is marked as failed, or is disconnected and
    /// fails while the command runs. The caller must avoid it, because the forgotten nodes are
    /// expected to come back as members.
    async fn would_be_removed(&self, told: usize, id: &str) -> bool {
        if self.world.plan.subject == Subject::Plain {
            return false;
        }
        let nodes = self.tell(told, &["CLUSTER", "NODES"]).await;
        let is_down = |line: &str| {
            line.starts_with(id) && (line.contains("fail") || line.contains("disconnected"))
        };
        nodes.is_none_or(|nodes| nodes.lines().any(is_down))
    }

    /// Like [`Operator::tell`], but also records the exchange in the history.
    async fn say(&self, machine: usize, words: &[&str]) -> String {
        let said = self.tell(machine, words).await.unwrap_or_default();
        let words = words.join(" ");
        self.world
            .note(format_args!("by hand: n{machine} {words}: {said:.160}"));
        said
    }

    /// Returns the primary of each shard, or `None` unless there is exactly one per shard and
    /// together they own all slots. This also guards against a freshly started node that reports
    /// itself as a primary, on which a slot being imported would appear empty.
    async fn all_primaries(&self) -> Option<Vec<Primary>> {
        let primaries = self.primaries().await;
        let shards = primaries.iter().map(|it| self.layout.shard_of(it.machine));
        let shards: BTreeSet<usize> = shards.collect();
        let are_all = shards.len() == self.world.plan.shards && primaries.len() == shards.len();
        let covered: usize = primaries.iter().map(|it| it.slots.len()).sum();
        (are_all && covered == 16384).then_some(primaries)
    }

    /// Starts moving an object's slot to another shard. Either end may fail during the move, and
    /// the operator may stop after any command.
    async fn begin_move(&self, object: u32, rng: &mut Rng) {
        let Some(primaries) = self.all_primaries().await else {
            return;
        };
        let slot = slot_of(object);
        let (owners, others): (Vec<Primary>, Vec<Primary>) = primaries
            .into_iter()
            .partition(|it| it.slots.contains(&slot));
        let ([source], [_, ..]) = (&owners[..], &others[..]) else {
            return;
        };
        let ends = [source.machine, rng.pick(&others).machine];
        if rng.chance(0.5)
            && let Some((after_us, fault)) = operator::strike(&self.layout, ends, rng.u64())
        {
            self.world.suffer_later(after_us, fault);
        }
        let steps = 1 + rng.index(STEPS);
        self.move_slot(object, ends, steps).await;
        let mut shards = ends.map(|machine| self.layout.shard_of(machine));
        if rng.chance(0.5) {
            shards.reverse();
        }
        match rng.below(25) {
            0 => {
                let nodes = |shard| -> Vec<usize> { self.layout.data_nodes(shard).collect() };
                let [by, forgotten] = shards.map(nodes);
                self.forget(&by, &forgotten, SHARD_FORGOTTEN).await;
            }
            1..=5 => {
                let which = shards[0] as u64;
                operator::failover(&self.world, &self.clients, &self.layout, which).await;
            }
            _ => {}
        }
    }

    /// Runs the first `steps` commands of `valkey-cli`'s procedure for moving a slot between
    /// primaries. Stops at the first failure.
    async fn move_slot(&self, object: u32, [source, target]: [usize; 2], steps: usize) {
        let slot = slot_of(object).to_string();
        let [from, to] = [source, target].map(|machine| self.layout.id(machine));
        let at = self.layout.addr(target);
        let (host, port) = (at.ip().to_string(), at.port().to_string());
        let [first, other] = [0, 1].map(|n| key(object, n));
        let commands: [(usize, &[&str]); STEPS] = [
            (target, &["CLUSTER", "SETSLOT", &slot, "IMPORTING", &from]),
            (source, &["CLUSTER", "SETSLOT", &slot, "MIGRATING", &to]),
            (source, &["MIGRATE", &host, &port, &first, "0", MIGRATE_MS]),
            (source, &["MIGRATE", &host, &port, &other, "0", MIGRATE_MS]),
            (target, &["CLUSTER", "SETSLOT", &slot, "NODE", &to]),
            (source, &["CLUSTER", "SETSLOT", &slot, "NODE", &to]),
        ];
        for (machine, words) in commands.into_iter().take(steps) {
            let mut said = self.say(machine, words).await;
            if said.contains("BUSYKEY") {
                // An earlier attempt left a copy on the target. The slot owner's copy is newer.
                said = self.say(machine, &[words, &["REPLACE"]].concat()).await;
                if !is_done(&said) {
                    // The `MIGRATE` may still be in flight and could overwrite later client writes,
                    // so wait it out.
                    sleep(LONGEST_FAULT * 2).await;
                }
            }
            if !is_done(&said) {
                return;
            }
        }
    }

    /// Emulates `valkey-cli --cluster fix`, one slot per call. Returns `true` if no slot was open.
    async fn fix(&self) -> bool {
        let before = self.all_primaries().await;
        sleep(RETRY_DELAY).await;
        let Some(primaries) = self.all_primaries().await else {
            return false;
        };
        if before.as_ref() != Some(&primaries) {
            // The view is not stable: some nodes may have replied before a change and others after
            // it.
            return false;
        }
        let is_open = |object: &u32| {
            let slot = slot_of(*object);
            primaries.iter().any(|it| it.open.contains_key(&slot))
        };
        let Some(object) = lasting().into_iter().find(is_open) else {
            return primaries.iter().all(|it| it.open.is_empty());
        };
        self.fix_slot(object, &primaries).await;
        false
    }

    async fn fix_slot(&self, object: u32, primaries: &[Primary]) {
        let slot = slot_of(object);
        let word = slot.to_string();
        // `valkey-cli` also treats any node with keys in the slot as an owner.
        let mut owners: Vec<(u64, usize)> = Vec::new();
        for it in primaries {
            let asked = ["CLUSTER", "COUNTKEYSINSLOT", &word];
            let count = self.tell(it.machine, &asked).await;
            let Some(count) = count.and_then(|count| count.parse::<u64>().ok()) else {
                return;
            };
            if count > 0 || it.slots.contains(&slot) {
                owners.push((count, it.machine));
            }
        }
        let Some(&(_, owner)) = owners.iter().max() else {
            return;
        };
        if owners.len() > 1 {
            // `valkey-cli` assigns the slot to the node with the most keys.
            for words in [
                &["CLUSTER", "SETSLOT", &word, "STABLE"][..],
                &["CLUSTER", "DELSLOTS", &word],
                &["CLUSTER", "ADDSLOTS", &word],
            ] {
                self.say(owner, words).await;
            }
            return;
        }
        // `valkey-cli` resumes a move that is open at both ends, and closes one that is open only
        // on the target. In the latter case no key has moved yet, so resuming is equally valid.
        let comes = |it: &&Primary| it.open.get(&slot) == Some(&'<');
        match primaries.iter().find(comes) {
            Some(target) => {
                let ends = [owner, target.machine];
                self.move_slot(object, ends, STEPS).await;
            }
            None => {
                let words = ["CLUSTER", "SETSLOT", &word, "STABLE"];
                self.say(owner, &words).await;
            }
        }
    }
}
