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

pub use crate::connection::batch::{Batch, Framed};
pub use crate::connection::flow::{Flow, Trim};
pub use crate::connection::held::Held;
pub use crate::connection::input::shrink_large;
pub use crate::connection::large_argument::{
    Intake, LargeArgument, LargeArguments, told_query_len,
};
pub use crate::connection::output::{FIRST_CHUNK_BYTES, HeldKind, Output};
pub use crate::connection::query::{QUERY_BYTES_MIN, QUERY_KEEP_BYTES, shrink_query};
pub use crate::connection::replies::Replies;
pub use crate::connection::tracking::ClientTracking;
pub use crate::connection::{
    AcceptInfo, Blocked, CertificateNames, Close, ConnId, Connection, Connections,
    DurabilityChoice, HELD_PER_CONNECTION_MAX, Multi, OwnedArgv, ReplyMode, State, Subscriptions,
    WAITING_QUERY_BYTES_MAX, Watched,
};
pub use crate::core::Ending;
pub use crate::core::host::{CertificateInfo, Host, IoThreadStats, Now, TlsInfo};
pub use crate::core::leadership::Leadership;
pub use crate::core::logins::{Login, Logins, SharedLogins};
pub use crate::core::observer::histogram::Histogram;
pub use crate::core::observer::stats::{CommandStats, DeniedStats, Stats};
pub use crate::core::observer::{Observer, SlotTraffic};
pub use crate::core::served::Served;
pub use crate::core::setup::engine_config;
pub use crate::core::switches::{REPLY_PEAK_MS, Switches};
pub use crate::listeners::pubsub::Channels;
pub use crate::sessions::access::Access;
pub use crate::sessions::ahead::{READS_MAX, Read};
pub use crate::upkeep::memory::MemoryUse;
pub use crate::upkeep::shutdown::ShutdownOptions;

use crate::core::Core;
use crate::durable::snapshot::Snapshots;
use crate::fanout::FanOuts;
use crate::followers::Followers;
use crate::following::Following;
use crate::listeners::Listeners;
use crate::passing::lines::Passing;
use crate::persist::Persistence;
use crate::persist::log::AppendOnly;
use crate::scripts::Scripts;
use crate::seam::ToExecutor;
use crate::sessions::client_memory::ClientMemory;
use crate::sessions::large_writes::LargeWrites;
use crate::upkeep::Upkeep;
use crate::upkeep::defrag::Defrag;
use crate::upkeep::deriving::Deriving;
use crate::upkeep::gathering::Gathering;
use crate::upkeep::huge_values::HugeValues;
use crate::upkeep::shutdown::Pending;
use std::collections::VecDeque;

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
    /// The snapshot of the shard that is being taken.
    pub(crate) snapshot: Snapshots,
    /// Clients' commands on their way between the nodes of a durable server.
    pub(crate) passing: Passing,
    /// The RDB file: what is being saved or loaded.
    pub persist: Persistence,
    /// The append-only file.
    pub(crate) aof: AppendOnly,
    /// Who is sent the effects.
    pub followers: Followers,
    /// Whose data these are, and who is about to take this node's place.
    pub following: Following,
    /// The I/O threads, as far as there are any.
    pub io_threads: Option<Box<dyn Fn() -> Vec<IoThreadStats> + Send>>,
    pub memory: MemoryUse,
    /// Scripts, functions, and the one that runs.
    pub(crate) scripts: Scripts,
    pub(crate) upkeep: Upkeep,
    pub(crate) defrag: Defrag,
    /// Writes whose words are logged before they are executed.
    pub(crate) large_writes: LargeWrites,
    /// Streams, links and pauses of slot migrations.
    pub migrate: crate::migrate::exec::ExecMigrations,
    pub(crate) shutdown: Option<Pending>,
    /// For how long effects gather before they are logged.
    pub(crate) gathering: Gathering,
    /// What clients take of memory.
    pub(crate) client_memory: ClientMemory,
    /// Messages that wait until the script under way has ended.
    pub(crate) kept_messages: VecDeque<ToExecutor>,
    /// Commands that wait until snapshots have huge values.
    pub(crate) huge_values: HugeValues,
    pub(crate) deriving: Deriving,
    /// Commands that wait for the shards of a cluster.
    pub(crate) fan_outs: FanOuts,
    /// Subscribers, watched keys, clients' caches, and clients that wait.
    pub(crate) listeners: Listeners,
}

impl std::fmt::Debug for Executor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executor")
            .field("clients", &self.core.conns.len())
            .finish_non_exhaustive()
    }
}
