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

pub use crate::connection::flow::{Flow, Trim};
pub use crate::connection::held::Held;
pub use crate::connection::large_argument::{
    Intake, LargeArgument, LargeArguments, told_query_len,
};
pub use crate::connection::output::{FIRST_CHUNK_BYTES, HeldKind, Output};
pub use crate::connection::parcel::{Framed, Parcel};
pub use crate::connection::query::{QUERY_BYTES_MIN, shrink_query};
pub use crate::connection::replies::Replies;
pub use crate::connection::tracking::ClientTracking;
pub use crate::connection::{
    AcceptInfo, Blocked, CertificateNames, Close, ConnId, Connection, Connections,
    DurabilityChoice, HELD_PER_CONNECTION_MAX, Multi, OwnedArgv, ReplyMode, State, Subscriptions,
    WAITING_QUERY_BYTES_MAX, Watched,
};
pub use crate::core::Ending;
pub use crate::core::engine::engine_config;
pub use crate::core::host::{CertificateInfo, Host, IoThreadStats, Now, TlsInfo};
pub use crate::core::leadership::Leadership;
pub use crate::core::logins::{Login, Logins, SharedLogins};
pub use crate::core::observer::histogram::Histogram;
pub use crate::core::observer::stats::{CommandStats, DeniedStats, Stats};
pub use crate::core::observer::{Observer, SlotTraffic};
pub use crate::core::served::Served;
pub use crate::core::switches::{REPLY_PEAK_MS, Switches};
pub use crate::listeners::pubsub::Channels;
pub use crate::path::input::{QUERY_KEEP_BYTES, READS_MAX, Read};
pub use crate::path::memory::MemoryUse;
pub use crate::path::shutdown::ShutdownOptions;
pub use crate::sessions::access::Access;
pub use crate::sessions::client_memory::shrink_large;

use crate::core::Core;
use crate::core::control::LinkBytes;
use crate::durable::exec::ShardSnapshot;
use crate::followers::Followers;
use crate::following::Following;
use crate::journal::Journal;
use crate::listeners::blocking::Waiting;
use crate::listeners::caching::Caching;
use crate::listeners::watchers::Watchers;
use crate::passing::Passing;
use crate::path::defrag::Defrag;
use crate::path::derived::Deriving;
use crate::path::gathering::Gathering;
use crate::path::large_write::LargeWrites;
use crate::path::shutdown::Pending;
use crate::path::upkeep::Upkeep;
use crate::persist::Persistence;
use crate::persist::log::AppendOnly;
use crate::scripts::Scripts;
use holdfast_config::Settings;
use holdfast_engine::{Engine, EventClass, Listening};
use std::collections::BTreeSet;

/// A server command: it writes its reply into the connection's output.
pub type ServerFn = fn(&mut Executor, ConnId, &[&[u8]]);

/// See the module's description.
pub struct Executor {
    /// What all parts share.
    pub core: Core,
    /// The server's commands, by their numbers in the table.
    pub(crate) functions: &'static [ServerFn],
    /// Who may do what.
    pub access: Access,
    /// Who listens to what.
    pub channels: Channels,
    /// The snapshot of the shard that is being taken.
    pub(crate) snapshot: Option<ShardSnapshot>,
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
    /// The I/O threads, as far as there are any.
    pub io_threads: Option<Box<dyn Fn() -> Vec<IoThreadStats> + Send>>,
    pub memory: MemoryUse,
    /// 40 hex digits, another at each start.
    pub run_id: String,
    /// Changed or ready keys, or keyspace events, are being listed.
    pub(crate) tracking: bool,
    pub(crate) watchers: Watchers,
    /// What clients have in caches of their own.
    pub(crate) caching: Caching,
    /// What all clients take of memory, as noted; only with `maxmemory-clients`.
    pub(crate) clients_bytes: usize,
    pub(crate) waiting: Waiting,
    /// Scripts, functions, and the one that runs.
    pub(crate) scripts: Scripts,
    /// Directives that `CONFIG SET` has changed; the driver takes what concerns it.
    pub config_changed: Vec<&'static str>,
    /// Writes to TLS clients are not held up any more; the driver, who takes it, goes on with them.
    pub tls_writes_go_on: bool,
    pub(crate) upkeep: Upkeep,
    pub(crate) defrag: Defrag,
    pub(crate) was_congested: bool,
    /// Writes whose words are logged before they are executed.
    pub(crate) large_writes: LargeWrites,
    /// Commands wait until snapshots have huge values. When there was room for these last, by the
    /// monotonic clock.
    pub(crate) huge_values_ms: Option<u64>,
    pub(crate) deriving: Deriving,
    /// Streams, links and pauses of slot migrations.
    pub migrate: crate::migrate::exec::ExecMigrations,
    pub(crate) shutdown: Option<Pending>,
    /// How long the command under way has slept.
    pub(crate) slept_us: u64,
    /// For how long effects gather before they are logged.
    pub(crate) gathering: Gathering,
    /// The disk is so far behind that clients wait. See [`Executor::waits_for_disk`].
    pub(crate) behind: bool,
}

impl Executor {
    /// Puts a journal in place, with what it implies for the engine and the replies. Before the first command, or between turns.
    pub fn set_journal(&mut self, journal: Box<dyn Journal>) {
        self.core.shard.journal = journal;
        self.core.shard.gated = self.core.shard.journal.gates_replies();
        self.core.holding.abandon_round();
        self.core
            .fx
            .set_enabled(self.core.shard.journal.wants_effects());
        self.core.fx.reset_stream();
        self.update_tracking();
    }

    /// Puts another engine in place: after losing office, or from a snapshot. What was known of the old one's keys is forgotten.
    /// Returns the old one: dropping it may take long.
    pub fn replace_engine(&mut self, engine: Engine) -> Engine {
        let old = std::mem::replace(&mut self.core.engine, engine);
        self.core.engine.succeed(&old);
        if let Some(reaper) = self.core.host.reaper() {
            self.core.engine.set_reaper(reaper);
        }
        if let Some(routing) = &self.core.shard.routing
            && self.core.settings.cluster_enabled
        {
            self.core.engine.set_slot_run_ends(routing.run_ends());
        }
        self.scripts.forget_functions();
        self.core.fx.reset_stream();
        self.core.shard.gate.clear();
        self.tell_changes(None);
        old
    }

    /// How many keys are watched, here or for clients of this node elsewhere.
    pub(crate) fn watched_keys(&self) -> usize {
        let elsewhere = self
            .core
            .conns
            .iter()
            .flat_map(Connection::watched_elsewhere);
        let elsewhere: BTreeSet<_> = elsewhere.collect();
        self.watchers.len() + elsewhere.len()
    }

    /// Lists changes, ready keys and keyspace events only while somebody asks for them.
    pub(crate) fn update_tracking(&mut self) {
        let listening = self.listening();
        let ready = !self.waiting.is_empty();
        self.core.engine.listen(listening);
        self.core.fx.set_track_touched(self.core.shard.gated);
        self.core.fx.set_track_ready(ready);
        let here = !self.channels.channels.is_empty() || !self.channels.patterns.is_empty();
        let heard = match self.passing.is_on {
            // The primary tells the subscribers of all nodes. Others see less of what it executes:
            // they are told to delete a key, and not that it has expired.
            true => {
                let leads = self.core.leads();
                leads && (here || self.passing.sends_events())
            }
            false => here,
        };
        let to = EventClass::KEYSPACE.and(EventClass::KEYEVENT);
        let events = match self.core.settings.events {
            wanted if heard && wanted.meets(to) => wanted,
            _ => EventClass::NONE,
        };
        self.core.fx.set_wanted_events(events);
        let is_listened = listening != Listening::Nothing;
        self.tracking = self.core.shard.gated || is_listened || ready || events != EventClass::NONE;
    }

    /// Takes over what has changed in the configuration.
    pub(crate) fn apply_config(&mut self) {
        self.core.settings = Settings::of(&self.core.config);
        self.persist.configure(&self.core.config);
        self.core.observer.configure(&self.core.settings.observed);
        self.scripts
            .allow_insecure(self.core.config.yes("lua-enable-insecure-api"));
        self.update_restrictions();
        self.count_near_members();
        self.set_link_timeout();
        *self.core.engine.config_mut() = self.core.engine_config();
        self.core.renew_codec();
        if self.core.settings.client_bytes_max > 0 {
            self.note_memory_of_all();
        }
        self.update_tracking();
    }

    /// Whether the driver should read from clients at all: not while messages to the control thread wait.
    pub fn takes_input(&self) -> bool {
        self.core.executes()
            && !self.core.control.is_congested()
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

    /// Connections with something to be written, or to be closed. Some may be gone.
    pub fn take_dirty(&mut self, into: &mut Vec<ConnId>) {
        into.clear();
        if self.passing.is_active() {
            self.send_over_links();
        }
        self.core.dirty.take(&mut self.core.conns, into);
        if self.core.settings.client_bytes_max > 0 {
            // What has come since the turn has looked at them counts as well: some never read it.
            into.iter().for_each(|id| self.note_memory(*id));
        }
    }
}

impl std::fmt::Debug for Executor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executor")
            .field("clients", &self.core.conns.len())
            .finish_non_exhaustive()
    }
}
