//! The replica side of Valkey replication under `durability async`: this node copies the data of a
//! primary and executes its command stream.
//!
//! The connection is owned by a task on the control thread, the *link*. The link asks the executor
//! where to connect (`plan_link`), reports its progress, and delivers what the primary
//! sends (`apply_stream`). Each change of primary creates a link with a new number.
//! Messages from older links are ignored.
//!
//! The primary's stream is forwarded byte for byte to this node's own replicas. Offsets are
//! therefore the same on all nodes, and any replica can resume from any other with a partial
//! resync.
//!
//! The leader of a durable shard can replicate from a primary over the same kind of link: see
//! `logged.rs`.

mod ahead;
pub(crate) mod apply;
pub(crate) mod cluster;
mod cold;
pub(crate) mod failed_writes;
mod failure;
pub(crate) mod link;
pub(crate) mod logged;
pub(crate) mod logged_file;
pub(crate) mod logged_sync;
mod own;
pub(crate) mod replay_script;
pub(crate) mod sync;
mod trim_slots;

pub use ahead::Ahead;
pub use cluster::StreamFacts;
pub use failure::LinkFailure;
pub use link::{FileCount, LinkPlan, LoadMode};
pub use logged_file::Taken;
pub use logged_sync::PausedPrimary;

use super::failover::{Handover, Takeover};
use crate::connection::Connection;
use crate::core::host::Now;
use crate::core::{Core, RunState};
use crate::journal::JournalPos;
use crate::persistence::command_stream::Incoming;
use failed_writes::Unapplied;
use holdfast_config::NodeMode;
use holdfast_shard::origin::Reached;
use logged_file::LongKey;
use own::OwnKeys;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The state of a replication link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    /// Waiting to connect.
    #[default]
    Connect,
    Connecting,
    /// The replication handshake is in progress.
    Handshake,
    /// The primary's RDB file is being received or loaded.
    Sync,
    Connected,
}

impl Stage {
    /// Returns the name that `ROLE` reports for this state.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Stage::Connect => "connect",
            Stage::Connecting => "connecting",
            Stage::Handshake => "handshake",
            Stage::Sync => "sync",
            Stage::Connected => "connected",
        }
    }
}

/// Replication state: this node's primary, and any failover in which this node is being replaced.
#[derive(Default)]
pub struct Upstream {
    /// The primary, if this node replicates from one, either as a replica under `durability async`
    /// or as the leader of a durable shard.
    primary_conn: Option<Box<PrimaryConn>>,
    /// A `FAILOVER` in progress, in which this primary promotes a replica.
    pub(super) handover: Option<Box<Handover>>,
    /// A `CLUSTER FAILOVER` in progress, in which a replica replaces this primary.
    pub(super) takeover: Option<Box<Takeover>>,
    /// In cluster mode, the stream state that is shared with the control thread.
    stream_facts: Option<Arc<StreamFacts>>,
    /// Keys with an expiry that clients wrote directly on this replica.
    own_keys: OwnKeys,
    /// `repl-timeout`, shared with the link task.
    link_timeout_ms: Arc<AtomicU64>,
    /// Number of links created so far, which is also the number of the latest link.
    links: u64,
    unapplied: Unapplied,
}

impl Upstream {
    /// Returns the primary and the state of the link to it.
    #[inline]
    pub(crate) fn primary(&self) -> Option<&PrimaryConn> {
        self.primary_conn.as_deref()
    }

    /// Returns the number of the latest link.
    pub fn last_link(&self) -> u64 {
        self.links
    }

    /// Returns the number of keys with an expiry that clients wrote on this replica.
    pub(crate) fn own_keys(&self) -> usize {
        self.own_keys.keys.len()
    }

    /// Replaces the primary, which changes the node's role. Returns the previous one.
    fn replace_primary(
        &mut self,
        core: &mut Core,
        up: Option<PrimaryConn>,
    ) -> Option<Box<PrimaryConn>> {
        core.set_has_primary(up.is_some());
        debug_assert_eq!(core.role().has_primary(), up.is_some());
        std::mem::replace(&mut self.primary_conn, up.map(Box::new))
    }

    /// Whether the link is up and streaming.
    pub(crate) fn is_linked(&self) -> bool {
        let up = self.primary_conn.as_deref();
        up.is_some_and(|up| up.stage == Stage::Connected)
    }

    /// Returns the link to the primary as an entry for the client list.
    pub(crate) fn shown_primary(&self) -> Option<Connection> {
        let up = self.primary_conn.as_deref().filter(|_| self.is_linked())?;
        // If the host is a name rather than an IP address, the peer address is unknown.
        let ip = up.host.parse::<IpAddr>().ok();
        let peer = ip.map(|ip| SocketAddr::new(ip, up.port));
        let (client, begun_ms) = up.client;
        let mut c = Connection::link(client, peer, begun_ms, up.last_input_ms);
        c.role.mark_primary();
        c.db = up.stream.db;
        Some(c)
    }

    /// Starts replicating from the given primary under `durability async`. `selected` is the
    /// database that the stream had selected when this node started.
    pub(crate) fn set_primary(
        &mut self,
        core: &mut Core,
        host: String,
        port: u16,
        selected: Option<u16>,
    ) {
        let was_primary = self.primary_conn.is_none();
        let before = self.primary_conn.as_deref();
        let down_since_ms = before.and_then(|up| up.down_since_ms);
        let is_unrelated = before.is_some_and(|up| up.is_unrelated);
        // After a partial resync the stream may not repeat `SELECT`, so keep the selected database.
        let mut stream = Incoming::default();
        let selected = self.streamed_db().or(selected);
        stream.db = selected.unwrap_or(0);
        self.links += 1;
        let up = PrimaryConn {
            down_since_ms,
            is_unrelated,
            stream,
            takes_over: self.handover.is_some(),
            begins_in_unit: was_primary && core.fx.is_in_unit(),
            ..PrimaryConn::new(host, port, self.links, core.now.mono_ms())
        };
        if was_primary {
            tracing::info!(
                "Before turning into a replica, using my own primary parameters to synthesize a cached primary: \
                 I may be able to synchronize with the new primary with just a partial transfer."
            );
        }
        self.replace_primary(core, Some(up));
        self.show_upstream(core);
    }

    /// Updates the `replicaof` value that `CONFIG GET` reports and `CONFIG REWRITE` writes.
    pub(crate) fn show_upstream(&self, core: &mut Core) {
        if core.settings.mode == NodeMode::Cluster {
            // In a cluster without Raft, the cluster state determines the primary, so the directive
            // is not used.
            return;
        }
        let up = self.primary_conn.as_deref();
        let place = up.map_or(String::new(), |up| format!("{} {}", up.host, up.port));
        core.config.note("replicaof", place);
    }

    /// Returns the database selected by the primary's stream, if there is a primary.
    pub(crate) fn streamed_db(&self) -> Option<u16> {
        self.primary_conn.as_deref().map(|up| up.stream.db)
    }

    /// Sets the selected database with which the stream continues.
    pub(crate) fn select_streamed_db(&mut self, db: u16) {
        if let Some(up) = self.primary_conn.as_deref_mut() {
            up.stream.db = db;
        }
    }

    /// Whether this replica is missing data before the 1-based offset `next` and has not been
    /// connected since it started, so that all it has is a stale file.
    pub(crate) fn has_old_file_only(&self, core: &Core, next: i64) -> bool {
        let had_stream =
            |up: &PrimaryConn| up.stage == Stage::Connected || up.down_since_ms.is_some();
        let is_behind = next > core.shard.journal.position().0 as i64 + 1;
        is_behind && !self.primary_conn.as_deref().is_some_and(had_stream)
    }

    /// Whether this node must not add anything to its replication stream. That is the case when:
    ///
    /// - A replica is taking over, and waits to reach the stream's final offset.
    /// - This node is transferring Raft leadership. The log would not accept the write, and the
    ///   node would have to rebuild its keyspace to undo it.
    /// - This primary is shutting down. It may have named the replica that takes over, and that
    ///   must remain the last command in the stream.
    pub(crate) fn is_stream_frozen(&self, core: &Core) -> bool {
        self.is_taken_over()
            || core.settings.mode.is_durable() && core.shard.served.is_paused()
            || core.run_state() != RunState::Running
    }
}

/// The primary that this node replicates from, and the state of the link to it.
#[derive(Default)]
pub(crate) struct PrimaryConn {
    pub host: String,
    pub port: u16,
    link: u64,
    /// The client ID of the current connection, and its start time in Unix milliseconds.
    client: (u64, u64),
    /// Whether the control thread has been asked to start the link.
    begun: bool,
    pub stage: Stage,
    last_input_ms: u64,
    /// When the link went down, if it has ever been up.
    down_since_ms: Option<u64>,
    /// The length of the incoming RDB file, if announced. `received` counts the bytes so far.
    total: Option<u64>,
    received: Arc<AtomicU64>,
    /// Whether the received file has been, or is about to be, renamed to this node's own RDB file.
    /// It is loaded next.
    is_named: bool,
    /// Stream data that was received before the RDB file finished loading.
    pub ahead: Arc<Ahead>,
    /// Why the link is down.
    pub failure: Arc<LinkFailure>,
    stream: Incoming,
    /// Whether the handshake asks the new primary to take over from this node (`FAILOVER`).
    pub takes_over: bool,
    /// Under `durability quorum`: how far this node has executed the primary's data.
    reached: Reached,
    /// The stream offset up to which effects have been journaled.
    journaled: u64,
    /// Large keys from the RDB file that are waiting to be logged.
    long: VecDeque<LongKey>,
    /// The stream called an unknown script, so a full sync is requested. After a full sync the
    /// primary sends each script again.
    lacks_script: bool,
    /// Whether a full sync has already been done because of a missing script.
    has_renewed: bool,
    /// The executed offset at which the stream last failed to parse.
    garbled_at: Option<u64>,
    /// Parsing failed twice at the same offset, or a cold value is damaged, so a full sync is requested.
    is_garbled: bool,
    /// Until this journal position is durable, the offset in the log may refer to the stream of a
    /// previous primary.
    named_from: JournalPos,
    /// Whether the local data is not from this primary's history, so that a full sync is needed.
    /// Under `durability quorum` this is also set after a change of primary, until the new primary
    /// has answered.
    is_unrelated: bool,
    /// The arguments of the last `PSYNC`: a replication ID and the offset of the next byte.
    asked: Option<(String, i64)>,
    /// A transaction that is still running made this node a replica. Its writes belong to the
    /// previous replication history.
    begins_in_unit: bool,
    /// Whether the primary is a Redis server. Where Redis and Valkey modules differ, its commands
    /// get Redis semantics.
    is_redis: bool,
}

impl PrimaryConn {
    /// Creates the state for a primary that has not been connected to yet.
    fn new(host: String, port: u16, link: u64, now_ms: u64) -> PrimaryConn {
        PrimaryConn {
            host,
            port,
            link,
            last_input_ms: now_ms,
            ..PrimaryConn::default()
        }
    }

    /// Marks the link as up after the RDB file has been loaded, and resets the reasons for a full
    /// sync.
    fn on_file_loaded(&mut self) {
        (self.stage, self.down_since_ms) = (Stage::Connected, None);
        self.has_renewed |= std::mem::take(&mut self.lacks_script);
        (self.garbled_at, self.is_garbled) = (None, false);
        self.is_unrelated = false;
    }

    /// Records a parse failure at offset `at`. A single failure may be corruption in transit, so
    /// only a repeat forces a full sync.
    fn note_garbled(&mut self, at: u64) {
        self.is_garbled = self.garbled_at.replace(at) == Some(at);
    }

    /// Returns the number of received but unexecuted bytes, such as an incomplete command or
    /// transaction.
    pub fn unexecuted(&self) -> usize {
        self.stream.len()
    }

    /// Returns the seconds since the primary last sent data, or -1 if the link is not up.
    pub fn silent_s(&self, now: Now) -> i64 {
        match self.stage {
            Stage::Connected => (now.mono_ms().saturating_sub(self.last_input_ms) / 1000) as i64,
            _ => -1,
        }
    }

    /// Returns the seconds since the link went down, or -1 if it was never up.
    pub fn down_s(&self, now: Now) -> i64 {
        let since = self.down_since_ms;
        since.map_or(-1, |at| (now.mono_ms().saturating_sub(at) / 1000) as i64)
    }

    /// Returns the RDB transfer's total size (0 if unknown), the bytes received, and the seconds
    /// since data last arrived.
    pub fn transfer(&self, now: Now) -> (u64, u64, u64) {
        let received = self.received.load(Ordering::Relaxed);
        let silent_s = now.mono_ms().saturating_sub(self.last_input_ms) / 1000;
        (self.total.unwrap_or(0), received, silent_s)
    }

    pub fn is_redis(&self) -> bool {
        self.is_redis
    }

    /// Whether the local data may be from a different replication history than the primary's.
    pub fn is_unrelated(&self) -> bool {
        self.is_unrelated
    }

    /// Whether a full sync has already been done because of a missing script.
    pub fn has_renewed(&self) -> bool {
        self.has_renewed
    }
}

/// Progress in executing the primary's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamAt {
    /// The offset to acknowledge to the primary. Under `durability quorum` everything up to it is
    /// committed. With `appendfsync always` everything up to it is on this node's disk.
    pub offset: u64,
    /// The offset up to which the stream has been executed.
    pub executed: u64,
    /// The offset up to which the append-only file is synced, if there is one.
    pub synced: Option<u64>,
    /// Whether the primary has requested an immediate acknowledgement.
    pub is_asked_for: bool,
    /// Whether the link must stop reading for now: the shard's log or the append-only file is
    /// lagging, a script is still running, the node is paused by a client, or the buffered commands
    /// are slow to execute.
    pub is_held: bool,
}
