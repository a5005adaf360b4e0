//! Executor tests without sockets or threads. Each test feeds in bytes, reads the output, and
//! controls when the journal commits.

mod access;
mod append_only;
mod apply_slices;
mod as_valkey;
mod caching;
mod cluster_forwarding;
mod comparison;
mod copies;
mod damage;
mod dual_channel;
mod durable_server;
mod election;
mod forwarding;
mod forwarding_order;
mod forwarding_state;
mod histories;
mod indexing;
mod input;
mod introspection;
mod large_imports;
mod large_write;
mod leadership;
mod limits;
mod links;
mod listeners;
pub(crate) mod logged;
mod maintenance;
mod memory_room;
mod migrate;
mod migration;
mod migration_stream;
mod mirror;
mod module_memory;
mod modules;
mod outages;
mod output;
mod overload;
mod pending_changes;
mod plain_import;
mod proxy;
mod queries;
mod quorum;
mod redis8;
mod refusals;
mod replay;
mod replica_reads;
mod replication;
mod resync;
mod routing;
mod script;
mod script_memory;
mod session;
mod shared_settings;
mod snapshot;
mod standby_roles;
mod suspects;
mod tiering;
mod unauthenticated;
mod waiting;

use crate::connection::{AcceptInfo, ConnId};
use crate::core::control::ControlOut;
use crate::core::host::{Host, Now};
use crate::core::ticks::Ticks;
use crate::executor::Executor;
use crate::journal::AnyJournal;
use crate::journal::{Journal, JournalPos, ReplicaView};
use holdfast_config::Config;
use holdfast_ids::ShardRole;
use holdfast_raft_log::Moment;
use holdfast_rdb::DumpCodec;
use holdfast_shard::entry::Level;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

struct TestHost;

impl Host for TestHost {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }
}

/// A journal whose commits and lease are controlled by the test.
#[derive(Default)]
pub(crate) struct ManualJournal {
    pub position: JournalPos,
    durable: JournalPos,
    lease: Arc<AtomicBool>,
    pub followed_since: Option<Moment>,
    pub entries: Vec<Vec<u8>>,
    pub entry_bytes_max: Option<usize>,
    pub in_flight: usize,
    /// Number of rounds started, and number completed, in which the leader asks a quorum to confirm
    /// its leadership.
    pub rounds: (usize, usize),
    pub records: Vec<SlotRecord>,
    pub replicas: Vec<ReplicaView>,
    /// The position up to which the log is durable on this node.
    pub flushed: Option<JournalPos>,
    pub leaderless_s: Option<i64>,
    pub entry_progress: (u64, u64),
    pub level: Option<Level>,
    pub lacks_modules: bool,
    /// The shard's slot state. If set, this node is the serving leader.
    pub slots: Option<ShardSlots>,
    /// Number of terms after the first.
    pub elections: u64,
}

impl Journal for ManualJournal {
    fn serving(&self) -> Option<u64> {
        self.slots.as_ref().map(|_| 1 + self.elections)
    }

    fn slots(&self) -> Option<&ShardSlots> {
        self.slots.as_ref()
    }

    fn append(&mut self, effects: &[u8]) -> JournalPos {
        self.position.0 += effects.len() as u64;
        self.entries.push(effects.to_vec());
        self.position
    }

    fn position(&self) -> JournalPos {
        self.position
    }

    fn durable(&self) -> JournalPos {
        self.durable
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }

    fn wants_effects(&self) -> bool {
        true
    }

    fn gates_replies(&self) -> bool {
        true
    }

    fn lease_valid(&self) -> bool {
        self.lease.load(Ordering::Relaxed)
    }

    fn followed_since(&self) -> Option<Moment> {
        self.followed_since
    }

    fn begin_round(&mut self) {
        self.rounds.0 += 1;
    }

    fn round_done(&self) -> bool {
        self.rounds.0 == self.rounds.1
    }

    fn entry_bytes_max(&self) -> usize {
        self.entry_bytes_max.unwrap_or(usize::MAX)
    }

    fn replicas(&self) -> Vec<ReplicaView> {
        self.replicas.clone()
    }

    fn is_on_disk(&self, upto: JournalPos) -> bool {
        self.flushed.is_some_and(|flushed| upto <= flushed)
    }

    fn leaderless_s(&self) -> Option<i64> {
        self.leaderless_s
    }

    fn entry_progress(&self) -> (u64, u64) {
        self.entry_progress
    }

    fn level(&self) -> Option<Level> {
        self.level
    }

    fn logs_modules(&self) -> bool {
        !self.lacks_modules
    }

    fn propose_slots(&mut self, record: SlotRecord) -> bool {
        self.records.push(record);
        true
    }
}

pub(crate) struct Test {
    pub ex: Executor,
    pub now: Now,
    pub lease: Arc<AtomicBool>,
}

impl Test {
    pub fn new(gated: bool) -> Test {
        Test::with(gated, &[("durability-timeout", "1000")])
    }

    pub fn with(gated: bool, directives: &[(&str, &str)]) -> Test {
        let mut config = Config::default();
        for (name, value) in directives {
            config.force(name, value).unwrap();
        }
        Test::of(gated, config)
    }

    pub fn of(gated: bool, config: Config) -> Test {
        let now = Now {
            unix_us: 1_000_000_000,
            mono_us: 0,
        };
        let codec = Box::new(DumpCodec::default());
        let mut ex = Executor::new(
            config,
            codec,
            ControlOut::default(),
            Box::new(TestHost),
            now,
        )
        .unwrap();
        let lease = Arc::new(AtomicBool::new(true));
        if gated {
            ex.set_journal(AnyJournal::Mock(Box::new(ManualJournal {
                lease: lease.clone(),
                ..Default::default()
            })));
            ex.on_role(ShardRole::Primary, 1);
        }
        Test { ex, now, lease }
    }

    pub fn connect(&mut self) -> ConnId {
        self.ex.on_accept(AcceptInfo::default()).unwrap()
    }

    /// Runs one turn in which these lines arrive.
    pub fn send(&mut self, id: ConnId, lines: &str) {
        self.send_bytes(id, lines.replace('\n', "\r\n").as_bytes());
    }

    pub fn send_bytes(&mut self, id: ConnId, bytes: &[u8]) {
        self.ex.begin_turn(self.now);
        self.ex.on_bytes(id, bytes);
        self.ex.end_turn();
        let waits = !self.ex.core.fx.is_empty() && self.ex.core.shard.journal.in_flight() == 0;
        if waits && !self.ex.scripts.is_paused() {
            // The driver would start the next turn immediately, which flushes the effects.
            self.ex.end_turn();
        }
    }

    /// Takes the output that is ready to send, as text with `\n` line endings.
    pub fn read(&mut self, id: ConnId) -> String {
        let c = &mut self.ex.core.conns[id];
        let bytes = c.out.ready().collect::<Vec<_>>().concat();
        c.out.on_written(bytes.len());
        c.activity.on_sent(bytes.len());
        self.ex.core.dirty.note_change(c);
        String::from_utf8_lossy(&bytes).replace("\r\n", "\n")
    }

    /// Executes a request of the control thread.
    pub fn request<A: crate::mailbox::Ask>(&mut self, ask: A) -> A::Answer {
        let (sender, mut answer) = tokio::sync::oneshot::channel();
        let (request, now) = (ask.request(Some(sender)), false);
        self.ex
            .on_message(crate::mailbox::ToExecutor::Request { request, now });
        answer.try_recv().expect("no script is suspended")
    }

    pub fn commit_all(&mut self) {
        let upto = self.ex.core.shard.journal.position();
        self.commit(upto);
    }

    /// Makes a mock journal durable up to `upto`, and notifies the executor.
    pub fn commit(&mut self, upto: JournalPos) {
        let journal: &mut dyn Any = &mut *self.ex.core.shard.journal;
        if let Some(journal) = journal.downcast_mut::<ManualJournal>() {
            journal.durable = journal.durable.max(upto);
        } else if let Some(journal) = journal.downcast_mut::<large_write::UnitJournal>() {
            journal.durable = upto;
        }
        self.ex.on_commit();
    }

    /// Makes the time slices of scripts so short that a script is suspended at every opportunity.
    /// Returns the fake clock, in nanoseconds, that measures the slices. That clock advances each
    /// time it is read, because scripts would make no progress with a frozen one.
    pub fn slice_scripts(&mut self) -> &'static std::sync::atomic::AtomicU64 {
        let clock: &'static std::sync::atomic::AtomicU64 = Box::leak(Box::default());
        self.ex.core.observer.ticks = Ticks::Fake(clock);
        self.ex.scripts.slice_ns = Some(150);
        clock
    }

    /// Runs turns until no script is running, and returns their number.
    pub fn finish_scripts(&mut self) -> usize {
        let mut turns = 0;
        while self.ex.scripts.is_paused() {
            self.pass(0);
            turns += 1;
            assert!(turns < 10_000, "the script does not end");
        }
        turns
    }

    pub fn pass(&mut self, ms: u64) {
        self.now.mono_us += ms * 1000;
        self.now.unix_us += ms * 1000;
        self.ex.begin_turn(self.now);
        self.ex.end_turn();
    }

    /// Runs `turns` turns of `ms` each, including the work that precedes the driver's writes.
    pub fn drive(&mut self, turns: usize, ms: u64) {
        for _ in 0..turns {
            self.pass(ms);
            self.ex.take_dirty(&mut Vec::new());
        }
    }

    /// Makes this node the leader of a shard with the given slots, or a follower if `None`.
    pub fn take_leadership(&mut self, slots: Option<ShardSlots>) {
        let role = match slots {
            Some(_) => ShardRole::Primary,
            None => ShardRole::Replica,
        };
        if self.journal().slots.is_none() {
            self.ex.migrate.connect(Box::new(drop));
        }
        self.journal().slots = slots;
        self.ex.on_role(role, 1);
        crate::migration::migrate_on_leadership(&mut self.ex);
    }

    pub fn journal(&mut self) -> &mut ManualJournal {
        let journal: &mut dyn Any = &mut *self.ex.core.shard.journal;
        journal.downcast_mut().unwrap()
    }

    pub fn entries(&mut self) -> Vec<String> {
        self.journal()
            .entries
            .drain(..)
            .map(|e| String::from_utf8(e).unwrap())
            .collect()
    }
}
