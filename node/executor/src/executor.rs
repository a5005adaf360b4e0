//! The executor, which is the sole owner of the engine and of all client state.
//!
//! It does no I/O and reads no clock. A driver supplies the input and the time, and writes the
//! output after each turn (one iteration of the event loop). A turn consists of:
//!
//! 1. [`Executor::begin_turn`], with the current time.
//! 2. Any number of calls to [`Executor::on_accept`], [`Executor::on_bytes`],
//!    [`Executor::on_closed`] and [`Executor::on_message`].
//! 3. [`Executor::end_turn`], which makes the turn's effects one journal entry and releases
//!    replies.
//! 4. [`Executor::take_dirty`], which returns the connections that have output or must be closed.
//!
//! The driver may then sleep until [`Executor::next_deadline_ms`].

pub use crate::acl::Access;
pub use crate::connection::batch::{Batch, Framed, READS_MAX, Read};
pub use crate::connection::flow::{Flow, Trim};
pub use crate::connection::input::shrink_large;
pub use crate::connection::io_meter::{IoAccounts, IoMeter};
pub use crate::connection::large_argument::{
    Intake, LargeArgument, LargeArguments, reported_query_len,
};
pub use crate::connection::load::parser_bytes;
pub use crate::connection::output::{FIRST_CHUNK_BYTES, HeldKind, Output};
pub use crate::connection::pending_write::Held;
pub use crate::connection::query::{QUERY_BYTES_MIN, QUERY_KEEP_BYTES, shrink_query};
pub use crate::connection::replies::Replies;
pub use crate::connection::tracking::ClientTracking;
pub use crate::connection::{
    AcceptInfo, Blocked, CertificateNames, Close, ConnId, Connection, Connections,
    DurabilityChoice, HELD_PER_CONNECTION_MAX, Multi, OwnedArgv, ReplyMode, State, Subscriptions,
    WAITING_QUERY_BYTES_MAX, Watched,
};
pub use crate::core::RunState;
pub use crate::core::host::{CertificateInfo, Host, IoThreadStats, Now, TlsInfo};
pub use crate::core::leadership::Leadership;
pub use crate::core::logins::{Login, Logins, SharedLogins};
pub use crate::core::observer::histogram::Histogram;
pub use crate::core::observer::stats::{CommandStats, DeniedStats, Stats};
pub use crate::core::observer::{Observer, SlotTraffic};
pub use crate::core::served::Served;
pub use crate::core::setup::engine_config;
pub use crate::core::switches::{REPLY_PEAK_MS, Switches};
pub use crate::core::tier::{TierIo, TierState};
pub use crate::memory::MemoryUse;
pub use crate::pubsub::Channels;
pub use crate::search::graph_file::graph_file;
pub use crate::shutdown::ShutdownOptions;
pub use crate::tiering::TierStats;

use crate::blocking::BlockedClients;
use crate::caching::Caching;
use crate::clients::maintenance::Maintenance;
use crate::clients::memory::ClientMemory;
use crate::clients::overload::Overload;
use crate::core::Core;
use crate::core::reader_memory::ReaderMemory;
use crate::durability::group_commit::GroupCommit;
use crate::durability::large_writes::LargeWrites;
use crate::durability::repair::Repair;
use crate::durability::slices::Slices;
use crate::durability::snapshot::Snapshots;
use crate::event_loop::cron::Cron;
use crate::forwarding::links::Forwarding;
use crate::health::copies::Copies;
use crate::health::reporting::Reporting;
use crate::mailbox::ToExecutor;
use crate::memory::defrag::Defrag;
use crate::persistence::Persistence;
use crate::persistence::aof::AppendOnly;
use crate::persistence::huge_values::HugeValues;
use crate::replication::primary::Replicas;
use crate::replication::replica::Upstream;
use crate::scripts::Scripts;
use crate::search::fanout::FanOuts;
use crate::search::indexing::Indexing;
use crate::search::queries::Queries;
use crate::settings::SharedSettings;
use crate::shutdown::Pending;
use crate::tiering::Fetches;
use crate::transactions::watchers::Watchers;
use std::collections::VecDeque;

/// The handler of a server command. It writes its reply to the connection's output.
pub type ServerFn = fn(&mut Executor, ConnId, &[&[u8]]);

/// Executes all commands. See the module documentation for how to drive it.
pub struct Executor {
    /// State shared by all parts.
    pub core: Core,
    /// Server command handlers, indexed by their numbers in the command table.
    pub(crate) functions: &'static [ServerFn],
    /// ACL users and the ACL log.
    pub access: Access,
    /// The users and directives that all nodes share.
    pub(crate) shared_settings: SharedSettings,
    /// The shard snapshot in progress, if any.
    pub(crate) snapshot: Snapshots,
    /// The repair in progress, if this node was the primary and its last writes were not committed.
    pub(crate) repair: Option<Box<Repair>>,
    /// Command forwarding between the nodes of a durable server.
    pub(crate) forwarding: Forwarding,
    /// RDB saving and loading.
    pub persist: Persistence,
    /// The append-only file.
    pub(crate) aof: AppendOnly,
    /// The replicas that receive this node's effects.
    pub replicas: Replicas,
    /// Replication from this node's primary, and the state of a failover in progress.
    pub upstream: Upstream,
    pub(crate) standby: crate::standby::Standby,
    /// Returns the statistics of the I/O threads, if there are any.
    pub io_threads: Option<Box<dyn Fn() -> Vec<IoThreadStats> + Send>>,
    pub memory: MemoryUse,
    /// Cached scripts, function libraries and the running script.
    pub(crate) scripts: Scripts,
    pub(crate) cron: Cron,
    pub(crate) defrag: Defrag,
    /// Large writes whose arguments are logged before execution.
    pub(crate) large_writes: LargeWrites,
    /// Streams, links and pauses of slot migrations.
    pub migrate: crate::migration::exec::ExecMigrations,
    pub(crate) shutdown: Option<Pending>,
    /// Controls how long effects are batched before they are logged.
    pub(crate) group_commit: GroupCommit,
    pub(crate) apply_slices: Slices,
    /// Accounting of client memory usage.
    pub(crate) client_memory: ClientMemory,
    pub(crate) overload: Overload,
    /// Messages deferred until the running script ends.
    pub(crate) kept_messages: VecDeque<ToExecutor>,
    /// Commands that are delayed until a running snapshot has copied the huge values that they
    /// would change.
    pub(crate) huge_values: HugeValues,
    /// Commands that wait for cold values.
    pub(crate) fetches: Fetches,
    pub(crate) indexing: Indexing,
    /// Commands that run in slices.
    pub(crate) queries: Queries,
    /// Commands that wait for replies from the shards of a cluster.
    pub(crate) fan_outs: FanOuts,
    pub(crate) pubsub: Channels,
    pub(crate) watchers: Watchers,
    /// Client-side cache tracking.
    pub(crate) caching: Caching,
    pub(crate) blocked: BlockedClients,
    pub(crate) log_memory: ReaderMemory,
    pub(crate) maintenance: Maintenance,
    /// The operators' lock, and what the node reports while it starts.
    pub(crate) reporting: Reporting,
    /// The comparison with the shard's other data nodes.
    pub copies: Copies,
}

impl std::fmt::Debug for Executor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executor")
            .field("clients", &self.core.conns.len())
            .finish_non_exhaustive()
    }
}
