//! The executor: the one owner of the engine and of the clients' state.
//!
//! It does no I/O and reads no clock. A driver tells it what arrived and what time it is, and after each turn
//! ([`Executor::end_turn`]) writes what it finds in the outputs of the connections that it is told to look at:
//!
//! 1. [`Executor::begin_turn`] with the time;
//! 2. any of [`Executor::on_accept`], [`Executor::on_bytes`], [`Executor::on_closed`], [`Executor::on_message`], in any number;
//! 3. [`Executor::end_turn`]: the turn's effects become one journal entry, replies are released;
//! 4. [`Executor::take_dirty`]: connections with something to write, or to be closed.
//!
//! The driver may sleep until [`Executor::next_deadline_ms`].

mod access;
#[cfg(test)]
mod access_tests;
#[cfg(test)]
mod append_only_tests;
#[cfg(test)]
mod as_valkey_tests;
mod blocking;
mod caching;
mod caching_table;
#[cfg(test)]
mod caching_tests;
mod checks;
mod client_memory;
pub mod commandlog;
mod commits;
mod connection;
#[cfg(test)]
mod copies_tests;
mod cron;
mod current;
pub mod defrag;
mod derived;
mod dirty;
mod dispatch;
#[cfg(test)]
mod dual_channel_tests;
mod durable;
#[cfg(test)]
mod election_tests;
mod flow;
mod gathering;
mod histogram;
#[cfg(test)]
mod histories_tests;
mod holding;
mod host;
mod huge_values;
mod input;
#[cfg(test)]
mod input_tests;
#[cfg(test)]
mod introspection_tests;
mod large_argument;
mod large_write;
#[cfg(test)]
mod large_write_tests;
pub mod latency;
mod leadership;
#[cfg(test)]
mod limits_tests;
mod listeners;
#[cfg(test)]
mod listeners_tests;
#[cfg(test)]
mod logged_tests;
mod memory;
#[cfg(test)]
mod migrate_tests;
#[cfg(test)]
mod migration_tests;
#[cfg(test)]
mod modules_tests;
mod monitor;
mod observe;
#[cfg(test)]
mod office_tests;
mod output;
#[cfg(test)]
mod output_tests;
mod parcel;
#[cfg(test)]
mod passing_tests;
mod pause;
#[cfg(test)]
mod plain_import_tests;
mod postponed;
mod pubsub;
#[cfg(test)]
mod quorum_tests;
#[cfg(test)]
mod refusals_tests;
#[cfg(test)]
mod replay_tests;
#[cfg(test)]
mod replication_tests;
mod replies;
#[cfg(test)]
mod resync_tests;
mod rounds;
mod route;
#[cfg(test)]
mod routing_tests;
mod script;
#[cfg(test)]
mod script_tests;
mod served;
#[cfg(test)]
mod session_tests;
mod shutdown;
#[cfg(test)]
mod snapshot_tests;
#[cfg(test)]
mod spread_tests;
mod stats;
#[cfg(test)]
mod strangers_tests;
mod switches;
#[cfg(test)]
mod tests;
mod text;
mod transactions;
mod turn;
mod upkeep;
#[cfg(test)]
mod waiting_tests;
mod watchers;

pub(crate) use access::check_user_line;
pub use access::{Access, Login, Logins, SharedLogins};
pub use caching::ClientTracking;
pub use client_memory::{QUERY_BYTES_MIN, shrink_large, shrink_query};
pub use connection::{
    AcceptInfo, Blocked, CertificateNames, Close, ConnId, Connection, Connections,
    DurabilityChoice, Multi, OwnedArgv, ReplyMode, State, Subscriptions, Watched,
};
pub use flow::{Flow, Trim};
pub use histogram::Histogram;
pub use host::{CertificateInfo, Host, IoThreadStats, Now, TlsInfo};
pub use input::{QUERY_KEEP_BYTES, READS_MAX, Read};
pub use large_argument::{Intake, LargeArgument, LargeArguments, told_query_len};
pub use large_write::Held;
pub use leadership::Leadership;
pub use memory::MemoryUse;
pub(crate) use observe::KeySlots;
pub use observe::{Observer, SlotTraffic};
pub use output::{FIRST_CHUNK_BYTES, HeldKind, Output};
pub use parcel::{Framed, Parcel};
pub(crate) use pause::Pause;
pub use pubsub::Channels;
pub use replies::Replies;
pub use served::Served;
pub use shutdown::ShutdownOptions;
pub use stats::{CommandStats, DeniedStats, Stats};
pub use switches::{REPLY_PEAK_MS, Switches};

use crate::commands::Table;
use crate::config::{Config, Settings, bloom, cuckoo, series};
use crate::durable::exec::ShardSnapshot;
use crate::followers::Followers;
use crate::following::Following;
use crate::gate::Gate;
use crate::journal::{AsyncJournal, Journal, UnopenedLog};
use crate::passing::Passing;
use crate::persist::Persistence;
use crate::persist::log::AppendOnly;
use crate::routing::Routing;
use crate::scripts::Scripts;
use crate::seam::{ControlOut, LinkBytes, ToControl};
use blocking::Waiting;
pub(crate) use blocking::{CopiesWanted, NOT_LOGGED};
pub(crate) use current::{Current, Depends};
pub(crate) use dirty::Dirty;
pub(crate) use dispatch::READ_ONLY;
pub(crate) use durable::WRITE_LOST;
use gathering::Gathering;
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{
    Effects, Engine, EngineConfig, EventClass, Eviction, Listening, Rng, ValueCodec,
};
use holdfast_ids::NodeId;
use holding::Holding;
use postponed::Postponed;
use std::collections::BTreeSet;
use std::sync::Arc;
use upkeep::Upkeep;
use watchers::Watchers;

/// Held replies of one connection beyond which its commands wait.
pub const HELD_PER_CONNECTION_MAX: usize = 16 * 1024;

/// While a connection waits, so many bytes of its further commands are read ahead at most.
pub const WAITING_QUERY_BYTES_MAX: usize = 1024 * 1024;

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

/// See the module's description.
pub struct Executor {
    pub config: Config,
    /// What the data path needs of it.
    pub settings: Settings,
    /// Who may do what.
    pub access: Access,
    pub engine: Engine,
    pub fx: Effects,
    pub rng: Rng,
    pub stats: Stats,
    /// What is measured of commands and turns, and who watches.
    pub observer: Observer,
    pub table: &'static Table,
    /// Who listens to what.
    pub channels: Channels,
    /// The slots that the shard serves, and those whose writes wait.
    pub served: Served,
    /// The snapshot of the shard that is being taken.
    pub(crate) snapshot: Option<ShardSnapshot>,
    pub conns: Connections,
    pub journal: Box<dyn Journal>,
    /// What replies depend on, while they are gated.
    pub gate: Gate,
    /// What this node is to its shard, and who leads that.
    pub leadership: Leadership,
    /// Who serves which slot; `None` when this node is not part of a cluster.
    pub routing: Option<Arc<Routing>>,
    /// The queue to the control thread.
    pub control: ControlOut,
    /// What waits to be sent to other nodes of the cluster.
    pub link_bytes: LinkBytes,
    /// Clients' commands on their way between the nodes of a durable server.
    pub(crate) passing: Passing,
    /// The RDB file: what is being saved or loaded.
    pub persist: Persistence,
    pub(crate) log: AppendOnly,
    /// Who is sent the effects.
    pub followers: Followers,
    /// Whose data these are, and who is about to take this node's place.
    pub following: Following,
    /// What the driver does for us.
    pub host: Box<dyn Host>,
    /// The I/O threads, as far as there are any.
    pub io_threads: Option<Box<dyn Fn() -> Vec<IoThreadStats> + Send>>,
    /// The time of this turn.
    pub now: Now,
    pub memory: MemoryUse,
    /// 40 hex digits, another at each start.
    pub run_id: String,
    /// How long writes wait for the quorum.
    pub commits: commits::Commits,
    /// Replies wait for the shard's log: on every data node of a durable shard, and nowhere else.
    pub(crate) gated: bool,
    /// Since it was started, this node has yet to get what its shard had committed without it.
    pub catches_up: bool,
    /// Clients that have said `READONLY`.
    readers: usize,
    /// Changed or ready keys, or keyspace events, are being listed.
    pub(crate) tracking: bool,
    /// The command under way.
    pub(crate) current: Current,
    watchers: Watchers,
    /// What clients have in caches of their own.
    caching: caching::Caching,
    /// What all clients take of memory, as noted; only with `maxmemory-clients`.
    clients_bytes: usize,
    waiting: Waiting,
    /// Scripts, functions, and the one that runs.
    pub(crate) scripts: Scripts,
    started: Now,
    /// Directives that `CONFIG SET` has changed; the driver takes what concerns it.
    pub config_changed: Vec<&'static str>,
    /// Writes to TLS clients are not held up any more; the driver, who takes it, goes on with them.
    pub tls_writes_go_on: bool,
    /// What `DEBUG` has set.
    pub(crate) switches: Switches,
    upkeep: Upkeep,
    pub(crate) defrag: defrag::Defrag,
    was_congested: bool,
    /// Connections that the driver is to look at.
    pub(crate) dirty: Dirty,
    /// Clients with replies that have to wait.
    holding: Holding,
    postponed: Postponed,
    /// Writes whose words are logged before they are executed.
    large_writes: large_write::LargeWrites,
    /// Commands wait until snapshots have huge values. When there was room for these last, by the
    /// monotonic clock.
    huge_values_ms: Option<u64>,
    deriving: derived::Deriving,
    /// `CLIENT PAUSE`
    pause: Option<pause::Pause>,
    /// Streams, links and pauses of slot migrations.
    pub migrate: crate::migrate::exec::ExecMigrations,
    ending: Ending,
    shutdown: Option<shutdown::Pending>,
    /// How long the command under way has slept.
    slept_us: u64,
    next_client_id: u64,
    next_deferred: u64,
    /// For how long effects gather before they are logged.
    gathering: Gathering,
    /// The disk is so far behind that clients wait. See [`Executor::waits_for_disk`].
    behind: bool,
}

impl Executor {
    /// An executor without clients and keys.
    ///
    /// # Errors
    /// The configuration names commands that do not exist.
    pub fn new(
        config: Config,
        codec: Box<dyn ValueCodec>,
        control: ControlOut,
        host: Box<dyn Host>,
        now: Now,
    ) -> Result<Executor, String> {
        let settings = Settings::of(&config);
        // Under `durability quorum` nothing is served before the shard's log has spoken.
        let leadership = Leadership::new(settings.quorum);
        // Nor by one of several nodes before the bus has told who owns what.
        let routing = settings
            .has_bus
            .then(|| Arc::new(Routing::empty(NodeId([0; 20]))));
        let passes_on = settings.has_bus && !settings.cluster_enabled;
        let table = match config.renames() {
            [] => Table::shared(),
            renames => Box::leak(Box::new(Table::build(renames)?)),
        };
        let mut rng = Rng::new(host.seed());
        let drawn = [rng.next_u64(), rng.next_u64()];
        let hash_seed = config.hash_numbers().map_or(drawn, |[a, b, ..]| [a, b]);
        let run_id = random_id(&mut rng);
        let followers = Followers::new(random_id(&mut rng));
        let mut engine = Engine::new(engine_config(&config, &settings, hash_seed), codec);
        if let Some(reaper) = host.reaper() {
            engine.set_reaper(reaper);
        }
        let access = Access::of(&config, table)?;
        let mut executor = Executor {
            access,
            memory: MemoryUse::new(host.used_memory()),
            engine,
            fx: Effects::new(),
            rng,
            stats: Stats::new(table.entries().len()),
            observer: Observer::new(host.ticks(), &settings.observed),
            table,
            persist: {
                let mut persist = Persistence::default();
                persist.configure(&config);
                persist
            },
            channels: Channels::default(),
            served: Served::default(),
            snapshot: None,
            settings,
            config,
            log: AppendOnly::default(),
            followers,
            following: Following::default(),
            conns: Connections::default(),
            journal: Box::new(AsyncJournal::default()),
            gate: Gate::default(),
            leadership,
            routing,
            control,
            link_bytes: LinkBytes::default(),
            passing: Passing::new(passes_on),
            host,
            now,
            run_id,
            commits: Default::default(),
            gated: false,
            catches_up: false,
            readers: 0,
            tracking: false,
            current: Current::default(),
            watchers: Watchers::default(),
            caching: Default::default(),
            clients_bytes: 0,
            waiting: Waiting::default(),
            scripts: Scripts::default(),
            started: now,
            io_threads: None,
            config_changed: Vec::new(),
            tls_writes_go_on: false,
            switches: Switches::default(),
            upkeep: Upkeep::new(now.mono_ms()),
            defrag: Default::default(),
            was_congested: false,
            dirty: Dirty::default(),
            holding: Holding::default(),
            postponed: Postponed::default(),
            large_writes: Default::default(),
            huge_values_ms: None,
            deriving: derived::Deriving::default(),
            pause: None,
            migrate: Default::default(),
            ending: Ending::Running,
            shutdown: None,
            slept_us: 0,
            next_client_id: 1,
            next_deferred: 0,
            gathering: Gathering::default(),
            behind: false,
        };
        if !executor.config.get("aclfile").is_empty() {
            executor.load_users()?;
        }
        // A witness has no data, and says so.
        if executor.settings.quorum && !executor.config.yes("witness") {
            executor.set_journal(Box::new(UnopenedLog));
            executor.persist.note_start(now.unix_us / 1_000_000);
        }
        executor.tell_logins();
        let logins = executor.shared_logins();
        executor.control.send(ToControl::Logins(logins));
        let insecure = executor.config.yes("lua-enable-insecure-api");
        executor.scripts.allow_insecure(insecure);
        executor.show_role();
        Ok(executor)
    }

    /// Puts a journal in place, with what it implies for the engine and the replies. Before the first command, or between turns.
    pub fn set_journal(&mut self, journal: Box<dyn Journal>) {
        self.journal = journal;
        self.gated = self.journal.gates_replies();
        self.holding.abandon_round();
        self.fx.set_enabled(self.journal.wants_effects());
        self.fx.reset_stream();
        self.update_tracking();
    }

    /// Puts another engine in place: after losing office, or from a snapshot. What was known of the old one's keys is forgotten.
    /// Returns the old one: dropping it may take long.
    pub fn replace_engine(&mut self, engine: Engine) -> Engine {
        let old = std::mem::replace(&mut self.engine, engine);
        self.engine.succeed(&old);
        if let Some(reaper) = self.host.reaper() {
            self.engine.set_reaper(reaper);
        }
        if let Some(routing) = &self.routing
            && self.settings.cluster_enabled
        {
            self.engine.set_slot_run_ends(routing.run_ends());
        }
        self.scripts.forget_functions();
        self.fx.reset_stream();
        self.gate.clear();
        self.tell_changes(None);
        old
    }

    /// A fresh, empty engine with the present configuration.
    pub fn empty_engine(&self, codec: Box<dyn ValueCodec>) -> Engine {
        Engine::new(self.engine_config(), codec)
    }

    /// The same with the codec that the configuration asks for.
    pub fn new_engine(&self) -> Engine {
        let codec = crate::persist::dump_codec(&self.config, self.engine.limits());
        self.empty_engine(Box::new(codec))
    }

    /// How the present configuration sets up an engine that hashes as this one.
    pub(crate) fn engine_config(&self) -> EngineConfig {
        let present = self.engine.config();
        EngineConfig {
            shares_cursors: present.shares_cursors,
            ..engine_config(&self.config, &self.settings, present.hash_seed)
        }
    }

    pub fn started(&self) -> Now {
        self.started
    }

    /// How many keys are watched, here or for clients of this node elsewhere.
    pub(crate) fn watched_keys(&self) -> usize {
        let elsewhere = self.conns.iter().flat_map(Connection::watched_elsewhere);
        let elsewhere: BTreeSet<_> = elsewhere.collect();
        self.watchers.len() + elsewhere.len()
    }

    /// Lists changes, ready keys and keyspace events only while somebody asks for them.
    pub(crate) fn update_tracking(&mut self) {
        let listening = self.listening();
        let ready = !self.waiting.is_empty();
        self.engine.listen(listening);
        self.fx.set_track_touched(self.gated);
        self.fx.set_track_ready(ready);
        let here = !self.channels.channels.is_empty() || !self.channels.patterns.is_empty();
        let heard = match self.passing.is_on {
            // The primary tells the subscribers of all nodes. Others see less of what it executes:
            // they are told to delete a key, and not that it has expired.
            true => {
                let leads = self.leads();
                leads && (here || self.passing.sends_events())
            }
            false => here,
        };
        let to = EventClass::KEYSPACE.and(EventClass::KEYEVENT);
        let events = match self.settings.events {
            wanted if heard && wanted.meets(to) => wanted,
            _ => EventClass::NONE,
        };
        self.fx.set_wanted_events(events);
        let is_listened = listening != Listening::Nothing;
        self.tracking = self.gated || is_listened || ready || events != EventClass::NONE;
    }

    /// Takes over what has changed in the configuration.
    pub(crate) fn apply_config(&mut self) {
        self.settings = Settings::of(&self.config);
        self.persist.configure(&self.config);
        self.observer.configure(&self.settings.observed);
        self.scripts
            .allow_insecure(self.config.yes("lua-enable-insecure-api"));
        self.update_restrictions();
        self.count_near_members();
        self.set_link_timeout();
        *self.engine.config_mut() = self.engine_config();
        self.renew_codec();
        if self.settings.client_bytes_max > 0 {
            self.note_memory_of_all();
        }
        self.update_tracking();
    }

    /// Has the engine make and read payloads as the configuration says now.
    pub(crate) fn renew_codec(&mut self) {
        let mut codec = crate::persist::dump_codec(&self.config, self.engine.limits());
        codec.0.ignore_checksum = self.switches.ignore_checksums;
        self.engine.set_codec(Box::new(codec));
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
    fn executes(&self) -> bool {
        self.ending == Ending::Running || self.follows_log()
    }

    /// Whether the driver should read from clients at all: not while messages to the control thread wait.
    pub fn takes_input(&self) -> bool {
        self.executes()
            && !self.control.is_congested()
            && !self.waits_for_disk()
            && !self.is_serving()
    }

    /// Whether clients wait for a disk that is far behind.
    ///
    /// Not while a script is set aside. No snapshot goes on then, so the disk would stay behind for
    /// as long as the script runs, and nobody could say `SCRIPT KILL`.
    pub(crate) fn waits_for_disk(&self) -> bool {
        self.behind && !self.scripts.is_paused()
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

    /// Connections with something to be written, or to be closed. Some may be gone.
    pub fn take_dirty(&mut self, into: &mut Vec<ConnId>) {
        into.clear();
        if self.passing.is_active() {
            self.send_over_links();
        }
        self.dirty.take(&mut self.conns, into);
        if self.settings.client_bytes_max > 0 {
            // What has come since the turn has looked at them counts as well: some never read it.
            into.iter().for_each(|id| self.note_memory(*id));
        }
    }
}

/// 40 hex digits.
fn random_id(rng: &mut Rng) -> String {
    (0..5)
        .map(|_| format!("{:08x}", rng.next_u64() as u32))
        .collect()
}

/// How the engine is set up by the configuration.
pub fn engine_config(c: &Config, settings: &Settings, hash_seed: [u64; 2]) -> EngineConfig {
    EngineConfig {
        cluster: settings.cluster_enabled,
        databases: settings.databases,
        hash_seed,
        shares_cursors: !c.get("hash-seed").is_empty(),
        bulk_bytes_max: settings.bulk_bytes_max,
        reply_bytes_max: EngineConfig::default().reply_bytes_max,
        shared_bytes_min: shared_bytes_min(c),
        lazyfree_lazy_expire: c.yes("lazyfree-lazy-expire"),
        lazyfree_lazy_user_del: c.yes("lazyfree-lazy-user-del"),
        lazyfree_lazy_server_del: c.yes("lazyfree-lazy-server-del"),
        hll_sparse_bytes_max: c.size("hll-sparse-max-bytes"),
        zset_bytes_max: EngineConfig::default().zset_bytes_max,
        eviction: Eviction {
            samples: c.size("maxmemory-samples"),
            lfu_log_factor: u32::try_from(c.int("lfu-log-factor")).unwrap_or(10),
            lfu_decay_minutes: u16::try_from(c.int("lfu-decay-time")).unwrap_or(u16::MAX),
            lazy: c.yes("lazyfree-lazy-eviction"),
            ..Eviction::named(c.get("maxmemory-policy")).unwrap_or_default()
        },
        names_redis: settings.names_redis,
        json_bytes_max: c.size("json.max-document-size"),
        json_depth_max: c.size("json.max-path-limit"),
        bloom: bloom(c),
        cuckoo: cuckoo(c),
        series: series(c),
        limits: TypeLimits {
            hash_entries: c.size("hash-max-listpack-entries"),
            hash_value: c.size("hash-max-listpack-value"),
            stream_node_bytes: c.size("stream-node-max-bytes"),
            stream_node_entries: c.size("stream-node-max-entries"),
            list_compress_depth: c.size("list-compress-depth"),
            list_size: i32::try_from(c.int("list-max-listpack-size")).unwrap_or(-2),
            set_intset_entries: c.size("set-max-intset-entries"),
            set_entries: c.size("set-max-listpack-entries"),
            set_value: c.size("set-max-listpack-value"),
            zset_entries: c.size("zset-max-listpack-entries"),
            zset_value: c.size("zset-max-listpack-value"),
        },
    }
}

/// From how many bytes on strings are sent without a copy.
fn shared_bytes_min(c: &Config) -> usize {
    let threads = c.int("io-threads");
    let all_from = c.int("min-io-threads-avoid-copy-reply");
    if all_from > 0 && threads >= all_from {
        return 0;
    }
    let min = match threads {
        1 => c.size("min-string-size-avoid-copy-reply"),
        _ => c.size("min-string-size-avoid-copy-reply-threaded"),
    };
    if min == 0 { usize::MAX } else { min }
}

impl std::fmt::Debug for Executor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executor")
            .field("clients", &self.conns.len())
            .finish_non_exhaustive()
    }
}
