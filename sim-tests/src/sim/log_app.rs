//! A minimal key-value store on one Raft log, which handles writes in the same way as the real
//! node.
//!
//! It executes requests immediately on a speculative copy of the state, proposes the writes, and
//! replies once they are committed. A second, applied copy is changed only by committed entries
//! ([`App::apply`]). A new leader resets the speculative copy from the applied one, which discards
//! uncommitted writes.

use super::world::{Machine, World};
use crate::check::model::{Op, Ret, State};
use crate::codec;
use crate::history::Fnv;
use crate::record::Outcome;
use bytes::Bytes;
use holdfast_ids::MemberId;
use holdfast_raft_log::disk::{Disk, OpenMode};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_raft_log::{
    App, Committed, EntryId, Group, Leadership, LeadershipId, SnapshotInfo, SnapshotTask,
    SnapshotWriter,
};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};

/// The state of each object.
pub type States = BTreeMap<u32, State>;

/// A client request.
pub struct Request {
    pub object: u32,
    pub op: Op,
    /// The reply channel. Dropping it signals an unknown outcome.
    pub reply: oneshot::Sender<Outcome>,
}

/// A replica's applied state, which is exchanged between [`App`] and the server.
#[derive(Clone, Default)]
struct Applied {
    states: States,
    /// The last entry applied.
    last: Option<EntryId>,
    /// Chained digest of all applied entries.
    chain: u64,
}

/// A request from the log to the server.
enum Event {
    Apply(Vec<Committed>, oneshot::Sender<()>),
    Install(Box<Applied>, oneshot::Sender<()>),
    Snapshot(oneshot::Sender<Applied>),
}

/// The state machine interface that the Raft group calls.
#[derive(Clone)]
pub struct LogApp {
    to_server: mpsc::UnboundedSender<Event>,
    disk: Arc<dyn Disk>,
}

/// The server's end of a [`LogApp`]'s event channel.
pub struct Events(mpsc::UnboundedReceiver<Event>);

impl LogApp {
    /// Creates an application that forwards all calls to the server that holds the returned
    /// `Events`.
    pub fn new(disk: Arc<dyn Disk>) -> (LogApp, Events) {
        let (tx, rx) = mpsc::unbounded_channel();
        (
            LogApp {
                to_server: tx,
                disk,
            },
            Events(rx),
        )
    }

    async fn ask<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Event) -> io::Result<T> {
        let (tx, rx) = oneshot::channel();
        self.to_server
            .send(make(tx))
            .map_err(|_| io::Error::other("the server has ended"))?;
        rx.await
            .map_err(|_| io::Error::other("the server has ended"))
    }
}

impl App for LogApp {
    async fn apply(&mut self, entries: Vec<Committed>) -> io::Result<()> {
        self.ask(|done| Event::Apply(entries, done)).await
    }

    async fn begin_snapshot(&mut self, path: PathBuf) -> io::Result<SnapshotTask> {
        let applied = self.ask(Event::Snapshot).await?;
        let disk = self.disk.clone();
        Ok(Box::pin(async move {
            let last = applied
                .last
                .ok_or_else(|| io::Error::other("nothing to snapshot"))?;
            let text = format!("{}\n{}", applied.chain, codec::put_states(&applied.states));
            let mut file = SnapshotWriter::create(&*disk, &path).await?;
            file.append(Bytes::from(text)).await?;
            file.finish(last).await
        }))
    }

    async fn install_snapshot(&mut self, snapshot: SnapshotInfo) -> io::Result<()> {
        let file = self.disk.open(&snapshot.path, OpenMode::Read).await?;
        let bytes = file.read_at(0, snapshot.len as usize).await?;
        // The file can be damaged after the log has verified it. The real node detects that by the
        // checksum of the RDB format.
        if snapshot.checksum() != Some(crc32c::crc32c(&bytes)) {
            return Err(io::Error::other("the snapshot's checksum does not match"));
        }
        let bad = || io::Error::other("not a snapshot");
        let text = String::from_utf8(bytes).map_err(|_| bad())?;
        let (chain, states) = text.split_once('\n').ok_or_else(bad)?;
        let applied = Applied {
            states: codec::get_states(states).ok_or_else(bad)?,
            last: Some(snapshot.last),
            chain: chain.parse().map_err(|_| bad())?,
        };
        self.ask(|done| Event::Install(Box::new(applied), done))
            .await
    }
}

/// The digest observed at each log index. Two replicas with different digests at one index are a
/// violation.
#[derive(Clone, Default)]
pub struct Ledger(Arc<Mutex<BTreeMap<u64, (u64, usize)>>>);

impl Ledger {
    /// Records a replica's digest at an index and checks it against earlier observations.
    fn seen(&self, world: &World, node: usize, index: u64, chain: u64) {
        let mut ledger = self.0.lock().unwrap_or_else(|e| e.into_inner());
        let (known, by) = *ledger.entry(index).or_insert((chain, node));
        if known != chain {
            world.record.problem(
                world.now_us(),
                format!(
                    "n{node} applied at index {index} what n{by} did not: the committed logs differ"
                ),
            );
        }
    }

    /// Returns the highest index that any replica has applied.
    pub fn highest(&self) -> u64 {
        self.0
            .lock()
            .unwrap_or_else(|e| e.into_inner())
            .keys()
            .next_back()
            .copied()
            .unwrap_or(0)
    }
}

struct Waiting {
    /// The proposal that must commit before the reply is sent.
    proposal: u64,
    ret: Ret,
    reply: oneshot::Sender<Outcome>,
}

/// The task that exclusively owns a node's state.
pub struct Server {
    world: World,
    machine: Machine,
    me: MemberId,
    group: Group,
    ledger: Ledger,
    applied: Applied,
    speculative: States,
    leadership: Option<LeadershipId>,
    /// Numbers of entries proposed and committed during the current leadership.
    proposed: u64,
    committed: u64,
    /// The last proposal that modified each object.
    touched: BTreeMap<u32, u64>,
    waiting: VecDeque<Waiting>,
}

/// Maximum number of requests that are executed together and proposed as one log entry.
const TURN: usize = 32;

impl Server {
    /// Applies the entries that the log replays during startup, then serves requests until the
    /// group stops.
    pub async fn run(
        world: World,
        machine: Machine,
        me: MemberId,
        ledger: Ledger,
        mut events: Events,
        group: impl Future<Output = Option<Group>>,
        mut requests: mpsc::UnboundedReceiver<Request>,
    ) {
        let mut replayed = Applied::default();
        let group = {
            let mut group = std::pin::pin!(group);
            loop {
                tokio::select! {
                    biased;
                    event = events.0.recv() => match event {
                        Some(event) => replay(&world, &machine, &ledger, &mut replayed, event),
                        None => return,
                    },
                    group = &mut group => break group,
                }
            }
        };
        let Some(group) = group else { return };
        let mut leadership = group.leadership();
        let mut server = Server {
            world,
            machine,
            me,
            group,
            ledger,
            applied: replayed,
            speculative: States::new(),
            leadership: None,
            proposed: 0,
            committed: 0,
            touched: BTreeMap::new(),
            waiting: VecDeque::new(),
        };
        server.on_leadership(leadership.get());
        loop {
            tokio::select! {
                biased;
                event = events.0.recv() => match event {
                    Some(event) => server.on_event(event),
                    None => return,
                },
                changed = leadership.changed() => match changed {
                    Ok(leadership) => server.on_leadership(leadership),
                    Err(_) => return,
                },
                request = requests.recv() => {
                    let Some(request) = request else { return };
                    let mut turn = vec![request];
                    while turn.len() < TURN && let Ok(more) = requests.try_recv() {
                        turn.push(more);
                    }
                    server.turn(turn);
                }
            }
        }
    }

    fn on_leadership(&mut self, leadership: Leadership) {
        // The outcome of waiting requests is now unknown. Dropping their reply channels signals
        // that.
        self.waiting.clear();
        (self.proposed, self.committed) = (0, 0);
        self.touched.clear();
        match leadership {
            Leadership::Leader(id) => {
                self.world.note(format_args!(
                    "n{} leads term {} from {}",
                    self.machine.index, id.term, id.first_index
                ));
                if !injected("deposed_keeps_memory") || self.speculative.is_empty() {
                    self.speculative = self.applied.states.clone();
                }
                self.leadership = Some(id);
            }
            Leadership::Follower { .. } => self.leadership = None,
        }
    }

    fn turn(&mut self, turn: Vec<Request>) {
        let Some(leadership) = self.leadership else {
            turn.into_iter()
                .for_each(|r| drop(r.reply.send(Outcome::Refused)));
            return;
        };
        let mut payload = String::new();
        let mut answers: Vec<(Ret, Request)> = Vec::new();
        for request in turn {
            let ret = self
                .speculative
                .entry(request.object)
                .or_default()
                .run(&request.op);
            if !request.op.is_read() {
                codec::put_op(&mut payload, request.object, &request.op);
                self.touched.insert(request.object, self.proposed + 1);
            }
            answers.push((ret, request));
        }
        if !payload.is_empty() {
            if self
                .group
                .propose(leadership, Bytes::from(payload))
                .is_err()
            {
                // The proposal was rejected, so this node is no longer the leader and no request in
                // this batch takes effect. The speculative state, which already contains their
                // writes, must not be used again.
                self.leadership = None;
                answers
                    .into_iter()
                    .for_each(|(_, r)| drop(r.reply.send(Outcome::Refused)));
                return;
            }
            self.proposed += 1;
        }
        let lease = injected("read_without_lease") || self.group.lease_valid(leadership);
        for (ret, request) in answers {
            let proposal = self.touched.get(&request.object).copied().unwrap_or(0);
            if request.op.is_read() && !lease {
                let _ = request.reply.send(Outcome::Refused);
            } else if proposal <= self.committed || injected("reply_before_commit") {
                let _ = request.reply.send(Outcome::Done(ret));
            } else {
                self.waiting.push_back(Waiting {
                    proposal,
                    ret,
                    reply: request.reply,
                });
            }
        }
    }

    fn on_event(&mut self, event: Event) {
        if let Event::Apply(entries, _) = &event {
            for entry in entries {
                let ours = self.leadership.is_some_and(|o| o.proposed(self.me, entry));
                self.committed += u64::from(ours && entry.payload.is_some());
            }
        }
        replay(
            &self.world,
            &self.machine,
            &self.ledger,
            &mut self.applied,
            event,
        );
        let mut rest = VecDeque::new();
        for w in self.waiting.drain(..) {
            if w.proposal <= self.committed {
                let _ = w.reply.send(Outcome::Done(w.ret));
            } else {
                rest.push_back(w);
            }
        }
        self.waiting = rest;
    }
}

fn replay(world: &World, machine: &Machine, ledger: &Ledger, applied: &mut Applied, event: Event) {
    match event {
        Event::Apply(entries, done) => {
            for entry in entries {
                apply(world, machine.index, applied, &entry);
                ledger.seen(world, machine.index, entry.index, applied.chain);
            }
            let _ = done.send(());
        }
        Event::Install(snapshot, done) => {
            *applied = *snapshot;
            if let Some(last) = applied.last {
                world.note(format_args!(
                    "n{} installed a snapshot up to {}",
                    machine.index, last.index
                ));
                ledger.seen(world, machine.index, last.index, applied.chain);
            }
            let _ = done.send(());
        }
        Event::Snapshot(reply) => {
            let _ = reply.send(applied.clone());
        }
    }
}

fn apply(world: &World, node: usize, applied: &mut Applied, entry: &Committed) {
    let expected = applied.last.map_or(0, |l| l.index + 1);
    if entry.index != expected {
        world.record.problem(
            world.now_us(),
            format!(
                "n{node} was given entry {} after {expected} - 1",
                entry.index
            ),
        );
    }
    let mut chain = Fnv::new();
    chain.update(&applied.chain.to_le_bytes());
    chain.update(&entry.index.to_le_bytes());
    chain.update(&entry.term.to_le_bytes());
    if let Some(payload) = &entry.payload {
        chain.update(payload);
        match std::str::from_utf8(payload).ok().and_then(codec::get_ops) {
            Some(ops) => ops.iter().for_each(|(object, op)| {
                applied.states.entry(*object).or_default().run(op);
            }),
            None => world.record.problem(
                world.now_us(),
                format!("n{node} was given garbage at {}", entry.index),
            ),
        }
    }
    applied.chain = chain.finish();
    applied.last = Some(entry.id());
}
