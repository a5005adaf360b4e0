//! [`Core`], the state shared by all parts of the executor.

pub(crate) mod budget;
mod commits;
pub mod control;
pub(crate) mod current;
pub(crate) mod current_keys;
mod dependence;
pub(crate) mod describe;
pub(crate) mod engine;
pub(crate) mod fields;
pub(crate) mod files;
pub(crate) mod format_levels;
pub mod gate;
mod holding;
pub mod host;
pub(crate) mod input_limits;
pub(crate) mod leadership;
mod listening;
pub(crate) mod logins;
pub(crate) mod observer;
pub(crate) mod output_limits;
mod pausing;
pub(crate) mod pending_changes;
mod postponed;
pub mod reader_memory;
pub(crate) mod recorder;
pub(crate) mod replies;
pub mod role;
mod rounds;
pub mod routing;
pub mod served;
pub(crate) mod setup;
pub(crate) mod shard;
pub(crate) mod sinks;
mod standby;
pub(crate) mod switches;
pub mod ticks;
pub mod tier;
mod time;

pub use crate::connection::directory;

use crate::connection::dirty::Dirty;
use crate::connection::{Close, ConnId, Connections, State};
use crate::table::Table;
use budget::Budget;
use control::{ControlOut, DeferredToken};
use current::Current;
use holdfast_config::{Config, Settings};
use holdfast_engine::derived::Clock;
use holdfast_engine::{Effects, Engine, Rng, ValueCodec};
use holdfast_shard::finalized::Finalized;
use holding::Holding;
use host::{Host, Now};
use observer::Observer;
use observer::stats::Stats;
use postponed::Postponed;
use setup::engine_config;
use shard::Shard;
use switches::Switches;

/// An active client pause.
#[derive(Debug, Clone, Copy)]
pub struct Pause {
    /// End of the pause, in monotonic milliseconds.
    pub until_ms: u64,
    /// Whether all commands are paused, rather than only those that may write.
    pub all: bool,
}

/// The shutdown state of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    Running,
    /// Like [`RunState::Stopping`], but the control thread keeps running until the forwarded
    /// commands in flight are answered.
    Draining {
        since_ms: u64,
    },
    /// Shutdown has started, and the control thread is finishing its work. Commands are no longer
    /// executed, except on a Raft follower.
    Stopping,
    /// The driver must exit its loop.
    Done,
}

/// Returns 40 random hex digits.
fn random_id(rng: &mut Rng) -> String {
    (0..5)
        .map(|_| format!("{:08x}", rng.next_u64() as u32))
        .collect()
}

/// Returns the first client ID for this process.
///
/// The nodes of a durable server appear to clients as one server, so client IDs should not collide
/// between them. Each process therefore picks a random range of 2^32 IDs. The range number has only
/// 20 bits, so that IDs stay exactly representable as JavaScript numbers.
fn first_client_id(run_id: &str) -> u64 {
    let range = u64::from_str_radix(&run_id[..5], 16).unwrap_or(0);
    (range << 32) + 1
}

/// The state shared by all parts of the executor: the engine, the connections, the clock and the
/// settings.
///
/// `Core` does not depend on any part. Each part receives it as an argument.
pub struct Core {
    pub config: Config,
    /// The subset of `config` that the data path needs.
    pub settings: Settings,
    pub engine: Engine,
    pub tier: tier::Tier,
    pub fx: Effects,
    consumers: sinks::Consumers,
    pub rng: Rng,
    pub stats: Stats,
    /// Measurements of commands and turns, and the `MONITOR` clients.
    pub observer: Observer,
    /// The observer's clock, for commands that limit or report their own run time.
    pub(crate) clock: Clock,
    /// The command table, with the names that clients use.
    pub table: &'static Table,
    /// The command table without `rename-command` applied.
    pub(crate) own_table: &'static Table,
    pub conns: Connections,
    /// Connections that the driver must flush or close.
    pub(crate) dirty: Dirty,
    pub(crate) budget: Budget,
    /// The command being executed.
    pub(crate) current: Current,
    /// Clients whose replies are withheld until a commit, a leadership check or a disk sync.
    pub(crate) holding: Holding,
    pub(crate) postponed: Postponed,
    /// The active `CLIENT PAUSE`, if any.
    pub(crate) pause: Option<Pause>,
    /// The queue to the control thread.
    pub control: ControlOut,
    /// Operating system services provided by the driver.
    pub host: Box<dyn Host>,
    /// The time of the current command, or of the turn.
    pub now: Now,
    /// When `now` must be read again, by the observer's clock.
    stale_at_ns: u64,
    started: Now,
    /// Switches set by `DEBUG`.
    pub(crate) switches: Switches,
    pub(crate) run_state: RunState,
    next_client_id: u64,
    pub(crate) next_deferred: u64,
    /// This node's state in its shard and cluster.
    pub shard: Shard,
    /// Whether formats that the previous release cannot read may be used.
    pub finalized: Finalized,
    /// The events that listeners currently need.
    pub(crate) interest: Interest,
    /// Whether changed keys, ready keys or keyspace events are being tracked.
    pub(crate) tracking: bool,
    /// 40 random hex digits, regenerated at each start.
    pub run_id: String,
    /// Pending changes for the driver to apply.
    pub for_driver: ForDriver,
}

impl Core {
    /// Creates a core with no clients and an empty keyspace.
    pub(crate) fn new(
        config: Config,
        [table, own_table]: [&'static Table; 2],
        codec: Box<dyn ValueCodec>,
        control: ControlOut,
        host: Box<dyn Host>,
        now: Now,
    ) -> Core {
        let settings = Settings::of(&config);
        let mut rng = Rng::new(host.seed());
        let drawn = [rng.next_u64(), rng.next_u64()];
        let hash_seed = config.hash_numbers().map_or(drawn, |[a, b, ..]| [a, b]);
        let run_id = random_id(&mut rng);
        let mut engine = Engine::new(engine_config(&config, &settings, hash_seed), codec);
        let budget = Budget::default();
        if let Some(reaper) = host.reaper(&budget.buffers) {
            engine.set_reaper(reaper);
        }
        let ticks = host.ticks();
        let shard = Shard::new(&settings);
        let next_client_id = match settings.mode.is_durable_server() {
            true => first_client_id(&run_id),
            false => 1,
        };
        Core {
            shard,
            finalized: Finalized::default(),
            clock: ticks.for_commands(),
            observer: Observer::new(ticks, &settings.observed),
            config,
            settings,
            engine,
            tier: Default::default(),
            fx: Effects::new(),
            consumers: Default::default(),
            rng,
            stats: Stats::new(table.entries().len()),
            table,
            own_table,
            conns: Connections::default(),
            dirty: Dirty::default(),
            budget,
            current: Current::default(),
            holding: Holding::default(),
            postponed: Postponed::default(),
            pause: None,
            control,
            host,
            now,
            started: now,
            stale_at_ns: 0,
            switches: Switches::default(),
            run_state: RunState::Running,
            next_client_id,
            next_deferred: 0,
            for_driver: ForDriver::default(),
            interest: Interest::default(),
            tracking: false,
            run_id,
        }
    }

    pub fn started(&self) -> Now {
        self.started
    }

    /// Returns the shutdown state.
    pub fn run_state(&self) -> RunState {
        self.run_state
    }

    /// Returns the delay after which the program restarts, if a restart was requested.
    pub fn restart_after(&self) -> Option<std::time::Duration> {
        self.switches.restart_after
    }

    /// Returns whether client commands are being executed.
    ///
    /// Execution stops during shutdown, because the files are closed and further writes would be
    /// lost.
    ///
    /// A Raft follower executes no client writes, so it keeps answering and redirecting clients
    /// until the very end. If it stopped earlier, its sockets would have unread input when they are
    /// closed, and clients would see a connection reset.
    pub(crate) fn executes(&self) -> bool {
        self.run_state == RunState::Running || self.follows_log()
    }

    /// Returns a new ID of 40 random hex digits.
    pub(crate) fn random_id(&mut self) -> String {
        random_id(&mut self.rng)
    }

    /// Sets the shutdown state.
    pub(crate) fn set_run_state(&mut self, run_state: RunState) {
        self.run_state = run_state;
    }

    /// Queues a connection for the driver to flush or close at the end of this turn.
    pub fn mark_dirty(&mut self, id: ConnId) {
        if let Some(c) = self.conns.get_mut(id) {
            self.dirty.add(c);
        }
    }

    /// Returns whether any connection is queued for the driver.
    pub fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Suspends a client until its reply arrives as a
    /// [`ToExecutor::Reply`](crate::mailbox::ToExecutor) message.
    pub(crate) fn await_answer(&mut self, id: ConnId) -> DeferredToken {
        let seq = self.next_deferred;
        self.next_deferred += 1;
        self.conns[id].state = State::Deferred(seq);
        DeferredToken { conn: id, seq }
    }

    /// Schedules a connection to be closed no later than `when`.
    pub(crate) fn close_client(&mut self, id: ConnId, when: Close) {
        if let Some(c) = self.conns.get_mut(id) {
            c.close_when(when);
            self.mark_dirty(id);
        }
    }

    /// Allocates the next `CLIENT ID`.
    pub(crate) fn new_client_id(&mut self) -> u64 {
        let client = self.next_client_id;
        self.next_client_id += 1;
        client
    }

    /// Returns whether commands that were waiting, and commands from a primary's stream, may be
    /// executed now.
    ///
    /// They may not once shutdown has started, because the files are closed and a write would be
    /// acknowledged but lost. This does not apply under `durability quorum`, where the Raft log is
    /// closed later.
    pub(crate) fn may_resume(&self) -> bool {
        self.shard.gated || self.run_state == RunState::Running
    }

    /// Returns whether the current command runs inside `EXEC` or a script, where it must not block.
    pub(crate) fn is_executing_transaction(&self) -> bool {
        self.current.is_within()
    }

    /// Returns whether a client is waiting for its script to finish.
    pub(crate) fn is_scripting(&self, id: ConnId) -> bool {
        let c = self.conns.get(id);
        c.is_some_and(|c| matches!(c.state, State::Scripting))
    }

    /// Resolves the script pseudo-connection to the client that called the script. Returns other
    /// IDs unchanged.
    pub(crate) fn client_behind(&self, id: ConnId) -> ConnId {
        match id == ConnId::SCRIPT {
            true => self.conns.script_caller.unwrap_or(id),
            false => id,
        }
    }
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("clients", &self.conns.len())
            .finish_non_exhaustive()
    }
}

/// What the engine must track for `WATCH`, client-side caching, blocked clients and pub/sub. Each
/// of these features sets its own flags and then calls [`Core::update_tracking`].
#[derive(Debug, Default)]
pub(crate) struct Interest {
    /// Some client has watched keys.
    pub watches: bool,
    /// Some client uses client-side caching.
    pub caches: bool,
    /// Some client is blocked on keys.
    pub waits: bool,
    /// Some blocked client must also wake up when a key is deleted.
    pub waits_for_any_change: bool,
    /// Clients of this node are subscribed to channels or patterns.
    pub subscribers: bool,
    /// Other nodes have asked for keyspace events.
    pub remote_subscribers: bool,
}

/// Changes made by commands that the driver must take and apply.
#[derive(Debug, Default)]
pub struct ForDriver {
    /// Directives that `CONFIG SET` has changed.
    pub config_changed: Vec<&'static str>,
    /// Writes to TLS clients are no longer suspended.
    pub tls_writes_resumed: bool,
}
