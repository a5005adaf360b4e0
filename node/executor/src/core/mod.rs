//! What all parts of the executor share: [`Core`].

pub(crate) mod answers;
pub(crate) mod commits;
pub(crate) mod control;
pub(crate) mod current;
pub(crate) mod dependence;
pub(crate) mod engine;
pub(crate) mod files;
pub(crate) mod holding;
pub(crate) mod host;
pub(crate) mod leadership;
pub(crate) mod listening;
pub(crate) mod logins;
pub(crate) mod observer;
pub(crate) mod pausing;
pub(crate) mod postponed;
pub(crate) mod role;
pub(crate) mod rounds;
pub mod served;
pub(crate) mod setup;
pub(crate) mod shard;
pub(crate) mod switches;

use crate::connection::dirty::Dirty;
use crate::connection::{Close, ConnId, Connections, State};
use crate::table::Table;
use control::{ControlOut, DeferredToken};
use current::Current;
use holdfast_config::{Config, Settings};
use holdfast_engine::derived::Clock;
use holdfast_engine::{Effects, Engine, Rng, ValueCodec};
use holding::Holding;
use host::{Host, Now};
use observer::Observer;
use observer::stats::Stats;
use postponed::Postponed;
use setup::engine_config;
use shard::Shard;
use std::time::Duration;
use switches::Switches;

/// A pause under way.
#[derive(Debug, Clone, Copy)]
pub struct Pause {
    /// Until then, by the monotonic clock in milliseconds.
    pub until_ms: u64,
    /// All commands wait, not only those that may write.
    pub all: bool,
}

/// Whether the process is to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Running,
    /// The control thread finishes its work. Only a replica of a durable shard still executes
    /// commands.
    Stopping,
    /// The driver is to return.
    Done,
}

/// 40 hex digits.
fn random_id(rng: &mut Rng) -> String {
    (0..5)
        .map(|_| format!("{:08x}", rng.next_u64() as u32))
        .collect()
}

/// Each process of a durable server numbers its clients in a random range of its own, so that an id
/// names the same client at every node. The 20 random bits keep ids exact in a JavaScript number.
fn first_client_id(run_id: &str) -> u64 {
    let range = u64::from_str_radix(&run_id[..5], 16).unwrap_or(0);
    (range << 32) + 1
}

/// What all parts share: the engine, the connections, the clock and the settings.
///
/// It knows no part. A part takes it as an argument.
pub struct Core {
    pub config: Config,
    /// What the data path needs of it.
    pub settings: Settings,
    pub engine: Engine,
    pub fx: Effects,
    pub rng: Rng,
    pub stats: Stats,
    /// What is measured of commands and turns, and who watches.
    pub observer: Observer,
    /// Its clock, for commands that limit or tell their own time.
    pub(crate) clock: Clock,
    /// The commands, by the names that clients use.
    pub table: &'static Table,
    /// The same without `rename-command`.
    pub(crate) own_table: &'static Table,
    pub conns: Connections,
    /// Connections that the driver is to look at.
    pub(crate) dirty: Dirty,
    /// The command under way.
    pub(crate) current: Current,
    /// Clients with replies that have to wait.
    pub(crate) holding: Holding,
    pub(crate) postponed: Postponed,
    /// `CLIENT PAUSE`
    pub(crate) pause: Option<Pause>,
    /// The queue to the control thread.
    pub control: ControlOut,
    /// What the driver does for us.
    pub host: Box<dyn Host>,
    /// The time of this turn.
    pub now: Now,
    started: Now,
    /// What `DEBUG` has set.
    pub(crate) switches: Switches,
    pub(crate) ending: Ending,
    next_client_id: u64,
    pub(crate) next_deferred: u64,
    /// This node's place in its shard and its cluster.
    pub shard: Shard,
    /// What listeners want to hear of.
    pub(crate) interest: Interest,
    /// Changed or ready keys, or keyspace events, are being listed.
    pub(crate) tracking: bool,
    /// 40 hex digits, another at each start.
    pub run_id: String,
    /// How long the command under way has slept.
    slept_us: u64,
    /// What the driver is to act on.
    pub for_driver: ForDriver,
}

impl Core {
    /// Without clients and keys.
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
        if let Some(reaper) = host.reaper() {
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
            clock: ticks.for_commands(),
            observer: Observer::new(ticks, &settings.observed),
            config,
            settings,
            engine,
            fx: Effects::new(),
            rng,
            stats: Stats::new(table.entries().len()),
            table,
            own_table,
            conns: Connections::default(),
            dirty: Dirty::default(),
            current: Current::default(),
            holding: Holding::default(),
            postponed: Postponed::default(),
            pause: None,
            control,
            host,
            now,
            started: now,
            switches: Switches::default(),
            ending: Ending::Running,
            next_client_id,
            next_deferred: 0,
            for_driver: ForDriver::default(),
            interest: Interest::default(),
            tracking: false,
            run_id,
            slept_us: 0,
        }
    }

    pub fn started(&self) -> Now {
        self.started
    }

    /// Whether the driver is to return.
    pub fn ending(&self) -> Ending {
        self.ending
    }

    /// Whether the program is to begin anew, and how long after its end.
    pub fn restart_after(&self) -> Option<std::time::Duration> {
        self.switches.restart_after
    }

    /// Whether clients' commands are executed.
    ///
    /// When the process ends its files are closed, and what is written then would be lost. A
    /// replica of a durable shard writes nothing. It answers and redirects clients until the last
    /// turn: a connection that is closed with a command unread breaks off with an error.
    pub(crate) fn executes(&self) -> bool {
        self.ending == Ending::Running || self.follows_log()
    }

    /// 40 hex digits, others each time.
    pub(crate) fn random_id(&mut self) -> String {
        random_id(&mut self.rng)
    }

    /// Ends the process, or begins to.
    pub(crate) fn set_ending(&mut self, ending: Ending) {
        self.ending = ending;
    }

    /// Tells the driver to look at a connection at the end of this turn.
    pub fn mark_dirty(&mut self, id: ConnId) {
        if let Some(c) = self.conns.get_mut(id) {
            self.dirty.add(c);
        }
    }

    /// Whether connections wait to be looked at.
    pub fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Has a client wait for an answer. It comes as a message
    /// ([`ToExecutor::Reply`](crate::seam::ToExecutor)).
    pub(crate) fn await_answer(&mut self, id: ConnId) -> DeferredToken {
        let seq = self.next_deferred;
        self.next_deferred += 1;
        self.conns[id].state = State::Deferred(seq);
        DeferredToken { conn: id, seq }
    }

    /// Closes a connection, at the latest when `when` says.
    pub(crate) fn close_client(&mut self, id: ConnId, when: Close) {
        if let Some(c) = self.conns.get_mut(id) {
            c.close_when(when);
            self.mark_dirty(id);
        }
    }

    /// `CLIENT ID` of the next one.
    pub(crate) fn new_client_id(&mut self) -> u64 {
        let client = self.next_client_id;
        self.next_client_id += 1;
        client
    }

    /// Whether commands that have waited may be executed now. Once the process ends its files are
    /// closed. What is written then would be acknowledged and lost. A shard's log is closed later.
    /// The same holds for what a primary sends.
    pub(crate) fn may_go_on(&self) -> bool {
        self.shard.gated || self.ending == Ending::Running
    }

    /// Whether a command is being executed by `EXEC`: it may not wait.
    pub(crate) fn is_executing_transaction(&self) -> bool {
        self.current.is_within()
    }

    /// Whether a client waits for the end of its script.
    pub(crate) fn is_scripting(&self, id: ConnId) -> bool {
        let c = self.conns.get(id);
        c.is_some_and(|c| matches!(c.state, State::Scripting))
    }

    /// Who stands behind a connection: for scripts, who has asked for them.
    pub(crate) fn client_behind(&self, id: ConnId) -> ConnId {
        match id == ConnId::SCRIPT {
            true => self.conns.script_caller.unwrap_or(id),
            false => id,
        }
    }

    /// The same with the end of the turn.
    pub(crate) fn retry_parked_later(&mut self) {
        self.postponed.retry_parked();
    }

    /// Has the parked command of a client executed with the end of the turn.
    pub(crate) fn retry_later(&mut self, id: ConnId) {
        self.postponed.retry(id);
    }

    /// Has a client go on with the end of the turn.
    pub(crate) fn resume_later(&mut self, id: ConnId) {
        self.postponed.unblock(id);
    }

    /// Stops for a while. What follows the command under way sees the later time.
    pub(crate) fn sleep(&mut self, time: Duration) {
        self.host.sleep(time);
        self.slept_us += u64::try_from(time.as_micros()).unwrap_or(u64::MAX / 2);
    }

    /// Puts the clock forward by what the command under way has slept.
    #[inline]
    pub(crate) fn wake(&mut self) {
        if self.slept_us > 0 {
            let slept_us = std::mem::take(&mut self.slept_us);
            self.now.unix_us += slept_us;
            self.now.mono_us += slept_us;
        }
    }

    /// Whether more memory is in use than may be, whatever it is for.
    pub fn lacks_memory(&self) -> bool {
        let max = self.settings.memory_bytes_max;
        max > 0 && self.used_memory() > max
    }
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("clients", &self.conns.len())
            .finish_non_exhaustive()
    }
}

/// What listeners want to hear of. Each notes its own, and calls [`Core::update_tracking`].
#[derive(Debug, Default)]
pub(crate) struct Interest {
    /// Keys are watched.
    pub watches: bool,
    /// Clients keep what they read.
    pub caches: bool,
    /// Clients wait for keys,
    pub waits: bool,
    /// and some of them also for a key to vanish.
    pub waits_for_any_change: bool,
    /// Clients of this node are subscribed to channels or patterns.
    pub subscribers: bool,
    /// Other nodes have asked for keyspace events.
    pub remote_subscribers: bool,
}

/// What commands have changed that concerns the driver, which takes it.
#[derive(Debug, Default)]
pub struct ForDriver {
    /// Directives that `CONFIG SET` has changed.
    pub config_changed: Vec<&'static str>,
    /// Writes to TLS clients are not held up any more.
    pub tls_writes_go_on: bool,
}
