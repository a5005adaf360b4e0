//! This node as a replica under `durability async`: it has the data of another server, its primary,
//! and executes what that executes.
//!
//! The connection belongs to a task of the control thread, the *link*. It asks here what to connect
//! to (`Executor::plan_link`), says how far it is, and hands over what the primary sends
//! (`Executor::apply_stream`). Each change of the primary makes a new link, with a number of its
//! own. What an older one says is ignored.
//!
//! What the primary sends goes on to this node's own followers, byte for byte. So offsets are the
//! same everywhere, and any replica can go on with any other one where its primary has left it.
//!
//! The leader of a durable shard can follow a primary as well, by the same link: see `logged.rs`.

mod ahead;
pub(crate) mod cluster;
mod failure;
pub(crate) mod handover;
mod link;
pub(crate) mod logged;
mod own;
pub(crate) mod script;
pub(crate) mod stream;

pub use ahead::Ahead;
pub use cluster::StreamFacts;
pub use failure::LinkFailure;
pub use link::{FileCount, LinkPlan, LoadWay};
pub use logged::{PausedPrimary, Taken};
pub(crate) use script::{Replayed, SCRIPT_FIELD};
pub(crate) use stream::{FileEnd, FileStream};

use crate::connection::Connection;
use crate::core::host::Now;
use crate::core::{Core, Ending, Pause};
use crate::journal::JournalPos;
use crate::routing::Routing;
use cluster::Takeover;
use handover::Handover;
use holdfast_config::NodeMode;
use holdfast_ids::{ShardRole, SlotSet};
use holdfast_shard::origin::Reached;
use logged::LongKey;
use own::OwnKeys;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use stream::Incoming;

/// How far a link is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It is to connect.
    Connect,
    Connecting,
    /// Both sides say who they are.
    Handshake,
    /// The primary's file comes, or is being loaded.
    Sync,
    Connected,
}

impl Stage {
    /// As `ROLE` has it.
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

/// Whose data these are, and who is about to take this node's place.
#[derive(Default)]
pub struct Following {
    /// The primary, if this node follows one: as a replica under `durability async`, or as the leader
    /// of a durable shard.
    upstream: Option<Box<Upstream>>,
    /// This primary is about to make a replica the primary (`FAILOVER`).
    handover: Option<Box<Handover>>,
    /// A replica is about to take this primary's place in the cluster (`CLUSTER FAILOVER`).
    takeover: Option<Box<Takeover>>,
    /// In a cluster: what the control thread is told of the stream.
    stream_facts: Option<Arc<StreamFacts>>,
    /// What clients have written on this replica.
    own_keys: OwnKeys,
    /// `repl-timeout`, as the link to the primary knows it.
    link_timeout_ms: Arc<AtomicU64>,
    /// Links to primaries there have been.
    links: u64,
}

impl Following {
    /// The primary, and the link to it.
    #[inline]
    pub(crate) fn primary(&self) -> Option<&Upstream> {
        self.upstream.as_deref()
    }

    #[inline]
    pub(crate) fn has_primary(&self) -> bool {
        self.upstream.is_some()
    }

    /// The number of the last link to a primary.
    pub fn last_link(&self) -> u64 {
        self.links
    }

    /// Whether a `FAILOVER` is under way here.
    pub(crate) fn hands_over(&self) -> bool {
        self.handover.is_some()
    }

    /// Whether a `CLUSTER FAILOVER` is under way on a replica of this node.
    pub(crate) fn is_taken_over(&self) -> bool {
        self.takeover.is_some()
    }

    /// Whether either is.
    pub(crate) fn makes_way(&self) -> bool {
        self.hands_over() || self.is_taken_over()
    }

    /// How far a `FAILOVER` is, in Valkey's words.
    pub(crate) fn failover_state(&self) -> &'static str {
        let handover = self.handover.as_deref();
        handover.map_or("no-failover", Handover::word)
    }

    /// What `CLIENT PAUSE` has asked for, while writes wait for another primary anyhow.
    pub(crate) fn pause_of_clients(&mut self) -> Option<&mut Option<Pause>> {
        match (&mut self.handover, &mut self.takeover) {
            (Some(handover), _) => Some(handover.pause_of_clients()),
            (None, Some(takeover)) => Some(&mut takeover.pause),
            (None, None) => None,
        }
    }

    /// Notes slots that are lost, if a replica is about to take this node's place. Returns whether one is.
    pub(crate) fn loses_when_taken_over(&mut self, slots: &SlotSet) -> bool {
        let takeover = self.takeover.as_mut();
        takeover.map(|it| it.loses_later(slots)).is_some()
    }

    /// How many keys clients have written on this replica.
    pub(crate) fn own_keys(&self) -> usize {
        self.own_keys.count()
    }

    /// In a cluster: what the control thread is told of the stream.
    pub(crate) fn facts(&self) -> Option<&StreamFacts> {
        self.stream_facts.as_deref()
    }

    /// The `FAILOVER` that is under way here.
    pub(crate) fn handover(&self) -> Option<&Handover> {
        self.handover.as_deref()
    }

    /// Whether the data are another server's, which alone changes them.
    #[inline]
    pub(crate) fn is_copy(&self, core: &Core) -> bool {
        core.shard.leadership.role() == ShardRole::Replica || self.upstream.is_some()
    }

    /// Whether the data are another server's, or the cluster may be about to say so. A node begins
    /// to load its file before it hears whom it follows. If it deleted a key by itself until then,
    /// the primary's stream could not go on behind that file.
    pub(crate) fn may_be_copy(&self, core: &Core) -> bool {
        let routing = core
            .shard
            .routing
            .as_deref()
            .filter(|_| !core.settings.mode.is_durable());
        // The first table says nothing.
        let may_follow = |it: &Routing| it.version == 0 || it.role == ShardRole::Replica;
        self.is_copy(core) || routing.is_some_and(may_follow)
    }

    /// Whether the primary's stream comes.
    pub(crate) fn is_linked(&self) -> bool {
        let up = self.upstream.as_deref();
        up.is_some_and(|up| up.stage == Stage::Connected)
    }

    /// The link to the primary, as it is shown among the clients.
    pub(crate) fn shown_primary(&self) -> Option<Connection> {
        let up = self.upstream.as_deref().filter(|_| self.is_linked())?;
        // By a name, it may be anywhere.
        let ip = up.host.parse::<IpAddr>().ok();
        let peer = ip.map(|ip| SocketAddr::new(ip, up.port));
        let (client, begun_ms) = up.client;
        let mut c = Connection::link(client, peer, begun_ms, up.heard_ms);
        c.role.mark_primary();
        c.db = up.stream.db;
        Some(c)
    }

    /// Has this primary from now on, under `durability async`.
    /// `selected`: the database that the stream had selected when this node was started.
    pub(crate) fn set_primary(
        &mut self,
        core: &mut Core,
        host: String,
        port: u16,
        selected: Option<u16>,
    ) {
        let was_primary = self.upstream.is_none();
        let before = self.upstream.as_deref();
        let down_since_ms = before.and_then(|up| up.down_since_ms);
        let is_unrelated = before.is_some_and(|up| up.is_unrelated);
        // If it is the same stream, the selection of its database may have come already.
        let mut stream = Incoming::default();
        let selected = self.streamed_db().or(selected);
        stream.db = selected.unwrap_or(0);
        self.links += 1;
        self.upstream = Some(Box::new(Upstream {
            down_since_ms,
            is_unrelated,
            stream,
            takes_over: self.handover.is_some(),
            begins_in_unit: was_primary && core.fx.is_in_unit(),
            ..Upstream::new(host, port, self.links, core.now.mono_ms())
        }));
        if was_primary {
            tracing::info!(
                "Before turning into a replica, using my own primary parameters to synthesize a cached primary: \
                 I may be able to synchronize with the new primary with just a partial transfer."
            );
        }
        core.shard.leadership.set_without_log(ShardRole::Replica);
        self.show_upstream(core);
    }

    /// What `CONFIG GET replicaof` says, and `CONFIG REWRITE` writes.
    pub(crate) fn show_upstream(&self, core: &mut Core) {
        if core.settings.mode == NodeMode::Cluster {
            // There the cluster says whom to follow.
            return;
        }
        let up = self.upstream.as_deref();
        let place = up.map_or(String::new(), |up| format!("{} {}", up.host, up.port));
        core.config.note("replicaof", place);
    }

    /// The database that the primary's stream has selected, if there is one.
    pub(crate) fn streamed_db(&self) -> Option<u16> {
        self.upstream.as_deref().map(|up| up.stream.db)
    }

    /// The stream goes on behind the selection of this one.
    pub(crate) fn select_streamed_db(&mut self, db: u16) {
        if let Some(up) = self.upstream.as_deref_mut() {
            up.stream.db = db;
        }
    }

    /// Whether this replica lacks something before `next`, an offset counted from 1, and has had
    /// no stream since its start: all that it has is an old file.
    pub(crate) fn has_old_file_only(&self, core: &Core, next: i64) -> bool {
        let had_stream = |up: &Upstream| up.stage == Stage::Connected || up.down_since_ms.is_some();
        let is_behind = next > core.shard.journal.position().0 as i64 + 1;
        is_behind && !self.upstream.as_deref().is_some_and(had_stream)
    }

    /// Whether nothing of ours may be put into the stream. Whoever is about to take over waits for
    /// its end. And a leader that hands a durable shard over must execute nothing that is not logged
    /// any more: it would have to build its memory anew. A primary that ends may have said who takes
    /// its place, and nothing comes behind that.
    pub(crate) fn is_stream_still(&self, core: &Core) -> bool {
        self.is_taken_over()
            || core.settings.mode.is_durable() && core.shard.served.is_paused()
            || core.ending() != Ending::Running
    }
}

/// The primary, and the link to it.
pub(crate) struct Upstream {
    pub host: String,
    pub port: u16,
    link: u64,
    /// As which client the present connection is shown, and when it was begun, in Unix
    /// milliseconds.
    client: (u64, u64),
    /// The control thread has been told of the link.
    begun: bool,
    pub stage: Stage,
    heard_ms: u64,
    /// Since when there has been no stream, if there ever was one.
    down_since_ms: Option<u64>,
    /// The file that comes: its length, if it was announced, and how much is there.
    total: Option<u64>,
    received: Arc<AtomicU64>,
    /// That file has, or is about to get, the name under which this node saves. It is loaded next.
    is_named: bool,
    /// What has come of the stream before the file is loaded.
    pub ahead: Arc<Ahead>,
    /// Why the link is down.
    pub failure: Arc<LinkFailure>,
    stream: Incoming,
    /// The node that the primary is told to make way for it (`FAILOVER`).
    pub takes_over: bool,
    /// Under `durability quorum`: how far this node has executed what the primary has sent.
    reached: Reached,
    /// And up to which offset the journal has that.
    journaled: u64,
    /// Keys of its file that the log has yet to take.
    long: VecDeque<LongKey>,
    /// It calls a script that is not here. So its file is asked for. Behind that it sends each
    /// script again.
    lacks_script: bool,
    /// That has been done once.
    has_renewed: bool,
    /// Up to where its stream was executed when what followed was no command.
    garbled_at: Option<u64>,
    /// That has come again as it was. So its file is asked for.
    is_garbled: bool,
    /// Before this position of the journal is durable, the log may name a place in the stream of
    /// another primary, which was followed before.
    named_from: JournalPos,
    /// It sends its file, since the data that are here are not of its stream. Under `durability
    /// quorum` also until it has said whether they are, if another server was followed before.
    is_unrelated: bool,
    /// What it was last asked for: a stream, and the offset of the next byte.
    asked: Option<(String, i64)>,
    /// A transaction under way has made this node a replica. What it writes is of the history that
    /// was before.
    begins_in_unit: bool,
    /// It is a Redis. Where modules of Redis and Valkey differ, its commands mean what they mean there.
    is_redis: bool,
}

impl Upstream {
    /// A primary that no link was made to yet.
    fn new(host: String, port: u16, link: u64, now_ms: u64) -> Upstream {
        Upstream {
            host,
            port,
            link,
            client: (0, 0),
            begun: false,
            stage: Stage::Connect,
            heard_ms: now_ms,
            down_since_ms: None,
            total: None,
            received: Arc::default(),
            is_named: false,
            ahead: Arc::default(),
            failure: Arc::default(),
            stream: Incoming::default(),
            takes_over: false,
            reached: Reached::Nothing,
            journaled: 0,
            long: VecDeque::new(),
            lacks_script: false,
            has_renewed: false,
            garbled_at: None,
            is_garbled: false,
            named_from: JournalPos::default(),
            is_unrelated: false,
            asked: None,
            begins_in_unit: false,
            is_redis: false,
        }
    }

    /// Its file is loaded.
    fn note_file(&mut self) {
        self.has_renewed |= std::mem::take(&mut self.lacks_script);
        (self.garbled_at, self.is_garbled) = (None, false);
        self.is_unrelated = false;
    }

    /// Behind this offset its stream makes no sense. It may have been damaged on its way.
    fn note_garbled(&mut self, at: u64) {
        self.is_garbled = self.garbled_at.replace(at) == Some(at);
    }

    /// Bytes of the stream that are here and not executed: a command or a transaction without its end.
    pub fn unexecuted(&self) -> usize {
        self.stream.len()
    }

    /// Seconds since the primary was last heard; -1 without a stream.
    pub fn silent_s(&self, now: Now) -> i64 {
        match self.stage {
            Stage::Connected => (now.mono_ms().saturating_sub(self.heard_ms) / 1000) as i64,
            _ => -1,
        }
    }

    /// Seconds since there was a stream; -1 if there never was.
    pub fn down_s(&self, now: Now) -> i64 {
        let since = self.down_since_ms;
        since.map_or(-1, |at| (now.mono_ms().saturating_sub(at) / 1000) as i64)
    }

    /// How long the file is that comes (0 if nobody knows), how much of it is there, and seconds since the last of it came.
    pub fn transfer(&self, now: Now) -> (u64, u64, u64) {
        let received = self.received.load(Ordering::Relaxed);
        let silent_s = now.mono_ms().saturating_sub(self.heard_ms) / 1000;
        (self.total.unwrap_or(0), received, silent_s)
    }

    pub fn is_redis(&self) -> bool {
        self.is_redis
    }

    /// Whether the data that are here may be of another stream than its own.
    pub fn is_unrelated(&self) -> bool {
        self.is_unrelated
    }

    /// Whether its file was asked for once, since it called a script that was not here.
    pub fn has_renewed(&self) -> bool {
        self.has_renewed
    }
}

/// Where a primary's stream goes on.
#[derive(Debug, Clone)]
pub struct StreamStart {
    pub id: String,
    /// Its offset so far.
    pub offset: u64,
}

/// How far the stream has been executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamAt {
    /// The offset that the primary may be told. Under `durability quorum` all up to there is
    /// committed. With `appendfsync always` it is on this node's disk.
    pub offset: u64,
    /// The offset of what has been executed.
    pub executed: u64,
    /// The same for what is on this node's disk, if it has an append-only file.
    pub synced: Option<u64>,
    /// The primary wants to hear of it now.
    pub is_asked_for: bool,
    /// Nothing more is to be read for now: the shard's log or the append-only file is behind, a
    /// script has not ended, or clients have this node pause. Or what is here takes long.
    pub is_held: bool,
}
