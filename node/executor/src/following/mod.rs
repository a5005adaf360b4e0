//! This node as a replica under `durability async`: it has the data of another server, its primary,
//! and executes what that executes.
//!
//! The connection belongs to a task of the control thread, the *link*. It asks here what to connect
//! to ([`Executor::plan_link`]), says how far it is, and hands over what the primary sends
//! ([`Executor::apply_stream`]). Each change of the primary makes a new link, with a number of its
//! own. What an older one says is ignored.
//!
//! What the primary sends goes on to this node's own followers, byte for byte. So offsets are the
//! same everywhere, and any replica can go on with any other one where its primary has left it.
//!
//! The leader of a durable shard can follow a primary as well, by the same link: see `logged.rs`.

mod ahead;
mod cluster;
mod handover;
mod logged;
mod own;
mod script;
mod stream;

pub use ahead::Ahead;
pub use cluster::StreamFacts;
pub use logged::{PausedPrimary, Taken};
pub(crate) use script::{Replayed, SCRIPT_FIELD};
pub(crate) use stream::{FileEnd, FileStream};

use crate::connection::Connection;
use crate::core::Pause;
use crate::core::control::ToControl;
use crate::core::files::{Databases, LoadRequest, RdbIn};
use crate::core::host::Now;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persist::load::{Purpose, SyncEnd, SyncLoad};
use crate::persist::log::LogState;
use crate::routing::Routing;
use cluster::Takeover;
use handover::Handover;
use holdfast_config::Config;
use holdfast_ids::{ShardRole, SlotSet};
use holdfast_resp::write;
use holdfast_shard::origin::Reached;
use logged::LongKey;
use own::OwnKeys;
use std::collections::VecDeque;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use stream::Incoming;

/// What a blocked client is told whose node becomes a replica.
const UNBLOCKED: &[u8] =
    b"-UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)\r\n";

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
    is_stranger: bool,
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
            is_stranger: false,
            asked: None,
            begins_in_unit: false,
            is_redis: false,
        }
    }

    /// Its file is loaded.
    fn note_file(&mut self) {
        self.has_renewed |= std::mem::take(&mut self.lacks_script);
        (self.garbled_at, self.is_garbled) = (None, false);
        self.is_stranger = false;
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
}

/// Counts the bytes of a primary's file as they come.
#[derive(Debug)]
pub struct FileCount {
    file: Arc<AtomicU64>,
    all: Arc<AtomicU64>,
}

impl FileCount {
    /// How many are here of this file.
    pub fn bytes(&self) -> u64 {
        self.file.load(Ordering::Relaxed)
    }

    /// So many more are here.
    pub fn add(&self, bytes: usize) {
        for count in [&self.file, &self.all] {
            count.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}

/// What a link is to do.
#[derive(Clone)]
pub struct LinkPlan {
    pub host: String,
    /// Its port for clients.
    pub port: u16,
    /// `primaryuser`
    pub user: Option<String>,
    /// `primaryauth`
    pub password: Option<String>,
    /// What the primary is told of where this node is.
    pub announced_port: u16,
    /// As above, if it is not what the primary sees.
    pub announced_ip: Option<String>,
    /// This node's name, in a cluster.
    pub node: Option<String>,
    /// The primary's name there. Another server may have its address by now.
    pub primary: Option<String>,
    /// The stream that this node knows; `?` for none.
    pub stream: String,
    /// The offset of the next byte of it, counted from 1; -1 for none.
    pub next: i64,
    /// The primary is to become a replica of this node.
    pub takes_over: bool,
    /// The primary's file may come on another connection than the stream.
    pub dual_channel: bool,
    /// How much of the stream has come before the file is loaded.
    pub ahead: Arc<Ahead>,
    /// With more than so many bytes of it nothing more is read until then. 0: no limit.
    pub ahead_bytes_max: usize,
    /// The primary is given up when it is silent for so many milliseconds. It may change.
    pub timeout_ms: Arc<AtomicU64>,
    /// How the primary's file is loaded.
    pub load: LoadWay,
    /// Where it is kept: its last name, and the one until it is whole.
    pub file: [PathBuf; 2],
    /// How it is read.
    pub request: LoadRequest,
    /// What the primary sends goes into the log of this node's shard.
    pub is_logged: bool,
}

impl fmt::Debug for LinkPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LinkPlan")
            .field("host", &self.host)
            .field("port", &self.port)
            .finish_non_exhaustive()
    }
}

/// `repl-diskless-load`, and what it comes to for the data that are there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadWay {
    /// The file is received first. The data that are there are served until it is whole.
    FromDisk,
    /// It is loaded as it comes. What was there is gone when it begins.
    AsItComes,
    /// It is loaded as it comes, beside the data that are there. These are served meanwhile.
    Beside,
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

impl Executor {
    /// Whether the data are another server's, which alone changes them.
    #[inline]
    pub(crate) fn is_copy(&self) -> bool {
        self.core.shard.leadership.role() == ShardRole::Replica || self.following.upstream.is_some()
    }

    /// Whether the data are another server's, or the cluster may be about to say so. A node begins
    /// to load its file before it hears whom it follows. If it deleted a key by itself until then,
    /// the primary's stream could not go on behind that file.
    pub(crate) fn may_be_copy(&self) -> bool {
        let routing = self
            .core
            .shard
            .routing
            .as_deref()
            .filter(|_| !self.core.settings.quorum);
        // The first table says nothing.
        let may_follow = |it: &Routing| it.version == 0 || it.role == ShardRole::Replica;
        self.is_copy() || routing.is_some_and(may_follow)
    }

    /// How far others may count on this node's having the primary's stream.
    ///
    /// With `appendfsync always` that has to be on the disk, as in Valkey. The primary has
    /// acknowledged it, and may make way for this node the next moment.
    pub(crate) fn kept_offset(&self) -> u64 {
        let offset = self.stream_offset();
        let has_promised = self.log.state == LogState::On || self.log.lacks_base();
        let waits = self.core.settings.syncs_always && has_promised;
        let synced = self.log.synced().filter(|_| waits);
        synced.map_or(offset, |synced| synced.0.min(offset))
    }

    /// How much of the primary's stream this replica has, for whoever compares replicas. Sentinel
    /// has the one with the most take over. So what is here of another history counts as nothing.
    pub(crate) fn shown_offset(&self) -> u64 {
        let up = self.following.upstream.as_deref();
        let is_its = self.followers.is_active() && up.is_some_and(|up| !up.is_stranger);
        match self.core.settings.quorum || is_its {
            true => self.stream_offset(),
            false => 0,
        }
    }

    /// Whether the primary's stream comes.
    pub fn is_linked(&self) -> bool {
        let up = self.following.upstream.as_deref();
        up.is_some_and(|up| up.stage == Stage::Connected)
    }

    /// The link to the primary, as it is shown among the clients.
    pub(crate) fn shown_primary(&self) -> Option<Connection> {
        let up = self
            .following
            .upstream
            .as_deref()
            .filter(|_| self.is_linked())?;
        // By a name, it may be anywhere.
        let ip = up.host.parse::<IpAddr>().ok();
        let peer = ip.map(|ip| SocketAddr::new(ip, up.port));
        let (client, begun_ms) = up.client;
        let mut c = Connection::link(client, peer, begun_ms, up.heard_ms);
        (c.is_primary, c.db) = (true, up.stream.db);
        Some(c)
    }

    fn linked(&mut self, link: u64) -> Option<&mut Upstream> {
        self.following
            .upstream
            .as_deref_mut()
            .filter(|up| up.link == link)
    }

    /// `REPLICAOF host port`: this node gives up its data for those of the primary, as soon as it has reached that.
    pub(crate) fn replica_of(&mut self, host: String, port: u16) {
        if self.core.settings.quorum {
            return self.follow_by_log(host, port, true);
        }
        let was_primary = self.following.upstream.is_none();
        self.flush_effects();
        self.give_up_sync();
        let before = self.following.upstream.as_deref();
        let down_since_ms = before.and_then(|up| up.down_since_ms);
        let is_stranger = before.is_some_and(|up| up.is_stranger);
        // If it is the same stream, the selection of its database may have come already.
        let mut stream = Incoming::default();
        let selected = self.streamed_db().or(self.followers.selected_before);
        stream.db = selected.unwrap_or(0);
        self.following.links += 1;
        self.following.upstream = Some(Box::new(Upstream {
            down_since_ms,
            is_stranger,
            stream,
            takes_over: self.following.handover.is_some(),
            begins_in_unit: was_primary && self.core.fx.is_in_unit(),
            ..Upstream::new(host, port, self.following.links, self.core.now.mono_ms())
        }));
        if was_primary {
            tracing::info!(
                "Before turning into a replica, using my own primary parameters to synthesize a cached primary: \
                 I may be able to synchronize with the new primary with just a partial transfer."
            );
        }
        self.core
            .shard
            .leadership
            .set_without_log(ShardRole::Replica);
        self.show_upstream();
        self.encode_effects();
        match self.core.fx.is_empty() {
            // The stream may have selected its database before this node was started.
            true => self.select_in_log(),
            // A transaction under way has written something, and is logged as a whole.
            false => self.core.fx.reset_stream(),
        }
        if self.following.handover.is_none() {
            self.unblock_for_replica();
        }
        self.show_role();
        self.leave_plain_jobs();
        self.begin_link();
    }

    /// `REPLICAOF NO ONE`: the data stay, and this node takes writes. Returns whether it was a replica.
    pub(crate) fn replica_of_nobody(&mut self) -> bool {
        if self.core.settings.quorum {
            return self.lead_by_log();
        }
        if self.following.upstream.is_none() {
            return false;
        }
        // What clients have written on the replica is no part of any stream.
        self.flush_effects();
        self.give_up_sync();
        self.following.upstream = None;
        self.core.control.send(ToControl::Follow(None));
        self.core
            .shard
            .leadership
            .set_without_log(ShardRole::Primary);
        self.show_upstream();
        self.begin_history();
        self.encode_effects();
        self.core.fx.reset_stream();
        self.resume_log();
        self.show_role();
        self.retry_parked();
        true
    }

    /// What `CONFIG GET replicaof` says, and `CONFIG REWRITE` writes.
    fn show_upstream(&mut self) {
        if self.core.settings.cluster_enabled && !self.core.settings.quorum {
            // There the cluster says whom to follow.
            return;
        }
        let up = self.following.upstream.as_deref();
        let place = up.map_or(String::new(), |up| format!("{} {}", up.host, up.port));
        self.core.config.note("replicaof", place);
    }

    /// All keys and definitions go.
    pub(crate) fn empty_data(&mut self) {
        self.following.own_keys = OwnKeys::default();
        self.core.engine.flush(None);
        self.core.engine.catalog.clear_all();
        self.scripts.forget_functions();
        self.after_effects();
    }

    pub(super) fn unblock_for_replica(&mut self) {
        if self.core.settings.cluster_enabled && !self.core.settings.quorum {
            // Who waits for a key is sent to its primary with the next routing table.
            return self
                .listeners
                .waiting
                .unblock_writers(&mut self.core, UNBLOCKED);
        }
        let Some(up) = self.following.upstream.as_deref() else {
            return;
        };
        let mut redirect = Vec::new();
        write::error(
            &mut redirect,
            format!("REDIRECT {}:{}", up.host, up.port).as_bytes(),
        );
        self.listeners
            .waiting
            .unblock_by_new_role(&mut self.core, UNBLOCKED, &redirect);
    }

    /// Has the control thread make the link. Not before this node's own files are loaded.
    fn begin_link(&mut self) {
        if self.is_loading() {
            return;
        }
        let Some(up) = self
            .following
            .upstream
            .as_deref_mut()
            .filter(|up| !up.begun)
        else {
            return;
        };
        up.begun = true;
        let link = up.link;
        if self.core.control.ensure(&self.core.config) {
            self.core.control.send(ToControl::Follow(Some(link)));
        }
    }

    /// Gives up the connection to the primary, for another one. `false`: there is none.
    pub(crate) fn renew_link(&mut self) -> bool {
        let link = self.following.links + 1;
        let Some(up) = self.following.upstream.as_deref_mut().filter(|up| up.begun) else {
            return false;
        };
        let was_up = up.stage == Stage::Connected;
        let before = up.link;
        self.on_link_down(before);
        self.following.links = link;
        if let Some(up) = self.following.upstream.as_deref_mut() {
            (up.link, up.begun) = (link, false);
        }
        self.begin_link();
        was_up
    }

    /// Makes the primary's file the base of the append-only file, if that is wanted.
    fn logs_with_file(&mut self, file: &Path) -> bool {
        if !self.core.config.has_append_only_file() || !self.core.config.yes("aof-use-rdb-preamble")
        {
            return false;
        }
        let started = self.start_log_with_file(file);
        if let Err(e) = &started {
            tracing::warn!("The primary's file cannot become the AOF base file: {e}");
        }
        started.is_ok()
    }

    /// The database that the primary's stream has selected, if there is one.
    pub(crate) fn streamed_db(&self) -> Option<u16> {
        self.following.upstream.as_deref().map(|up| up.stream.db)
    }

    /// The stream goes on behind the selection of this one.
    pub(crate) fn select_streamed_db(&mut self, db: u16) {
        if let Some(up) = self.following.upstream.as_deref_mut() {
            up.stream.db = db;
        }
    }

    /// `replicaof` of the configuration, when the process starts.
    pub fn follow_as_configured(&mut self) {
        let place = self.core.config.get("replicaof").to_owned();
        if let Some((host, port)) = place.split_once(' ')
            && let Ok(port) = port.parse()
        {
            self.replica_of(host.to_owned(), port);
        }
    }

    /// What is due some times a second.
    pub(crate) fn following_cron(&mut self) {
        self.handover_cron();
        self.takeover_cron();
        if self.following.upstream.is_some() {
            self.begin_link();
            self.expire_own_keys();
        } else {
            self.forget_own_keys();
        }
    }

    /// The name of the stream that this node's data are of.
    fn stream_id(&self) -> &str {
        // In a cluster a node hears whom it follows after its file is loaded. If nothing was
        // written since, it goes on there.
        let before = self.followers.before.as_ref();
        let is_from_file = self.followers.selected_before.is_some();
        let before =
            before.filter(|it| is_from_file && it.offset == self.core.shard.journal.position().0);
        before.map_or(&self.followers.id, |before| &before.id)
    }

    /// What a link is to connect to now. `None`: it is wanted no more.
    pub fn plan_link(&mut self, link: u64) -> Option<LinkPlan> {
        if !self.core.may_go_on() {
            return None;
        }
        self.set_link_timeout();
        let client = (self.core.new_client_id(), self.core.now.unix_ms());
        let now_ms = self.core.now.mono_ms();
        let file = match self.core.settings.quorum {
            // A backup may have the other name.
            true => self.logged_file(),
            false => self.core.config.path(self.core.config.get("dbfilename")),
        };
        let temporary = self.temporary_rdb();
        let request = self.load_request();
        let is_empty = self.core.engine.is_empty();
        // Only what has had followers, or was one itself, knows how far it is.
        let known = self.followers.is_active();
        let next = self.core.shard.journal.position().0 as i64 + 1;
        let id = self.stream_id().to_owned();
        let is_logged = self.core.settings.quorum;
        // To the primary of a durable shard this node is a stranger.
        let routing = self.core.shard.routing.as_deref().filter(|_| !is_logged);
        let up = self
            .following
            .upstream
            .as_deref_mut()
            .filter(|up| up.link == link)?;
        up.stage = Stage::Connecting;
        up.client = client;
        up.heard_ms = now_ms;
        let (stream, next) = match &up.reached {
            _ if up.lacks_script || up.is_garbled => (String::from("?"), -1),
            Reached::Place { stream, offset, .. } => (stream.clone(), *offset as i64 + 1),
            Reached::Nothing | Reached::Part if is_logged || !known => ("?".into(), -1),
            Reached::Nothing | Reached::Part => (id, next),
        };
        up.asked = Some((stream.clone(), next));
        let text =
            |name: &str| Some(self.core.config.get(name).to_owned()).filter(|t| !t.is_empty());
        let load = match self.core.config.get("repl-diskless-load") {
            // It is read through before the log takes any of it.
            _ if is_logged => LoadWay::FromDisk,
            "swapdb" => LoadWay::Beside,
            "flush-before-load" => LoadWay::AsItComes,
            "on-empty-db" if is_empty => LoadWay::AsItComes,
            _ => LoadWay::FromDisk,
        };
        Some(LinkPlan {
            host: up.host.clone(),
            port: up.port,
            user: text("primaryuser"),
            password: text("primaryauth"),
            announced_port: announced_port(&self.core.config),
            announced_ip: text("replica-announce-ip"),
            node: routing.map(|routing| routing.me.to_string()),
            primary: routing.and_then(|routing| Some(routing.primary?.to_string())),
            stream,
            next,
            takes_over: up.takes_over && known,
            dual_channel: !is_logged && self.core.config.yes("dual-channel-replication-enabled"),
            ahead: up.ahead.clone(),
            ahead_bytes_max: self.core.settings.ahead_bytes_max,
            timeout_ms: self.following.link_timeout_ms.clone(),
            load,
            file: [file, temporary],
            request: LoadRequest {
                databases: is_logged.then(|| Databases::of(&self.core.settings)),
                ..request
            },
            is_logged,
        })
    }

    /// `repl-timeout`, for the link.
    pub(crate) fn set_link_timeout(&self) {
        let ms = self.core.config.size("repl-timeout") as u64 * 1000;
        self.following.link_timeout_ms.store(ms, Ordering::Relaxed);
    }

    /// A link has come so far. Returns whether it is still wanted.
    pub fn note_link(&mut self, link: u64, stage: Stage) -> bool {
        let now_ms = self.core.now.mono_ms();
        let Some(up) = self.linked(link) else {
            return false;
        };
        up.stage = stage;
        up.heard_ms = now_ms;
        if stage == Stage::Connected {
            self.note_heard();
        }
        true
    }

    /// The primary has told whether it is a Redis.
    pub fn note_kind(&mut self, link: u64, is_redis: bool) {
        if let Some(up) = self.linked(link) {
            up.is_redis = is_redis;
        }
    }

    /// The primary does not let this node synchronize now. If it was to take over, this node stays what it was.
    pub fn on_refused(&mut self, link: u64) {
        if self.linked(link).is_some_and(|up| up.takes_over) {
            self.abort_handover("Failover target rejected psync request");
        }
    }

    /// Whether this replica lacks something before `next`, an offset counted from 1, and has had
    /// no stream since its start: all that it has is an old file.
    pub(crate) fn has_old_file_only(&self, next: i64) -> bool {
        let had_stream = |up: &Upstream| up.stage == Stage::Connected || up.down_since_ms.is_some();
        let is_behind = next > self.core.shard.journal.position().0 as i64 + 1;
        is_behind && !self.following.upstream.as_deref().is_some_and(had_stream)
    }

    /// The connection is gone, or could not be made.
    pub fn on_link_down(&mut self, link: u64) {
        let now_ms = self.core.now.mono_ms();
        let Some(up) = self.linked(link) else { return };
        if up.stage == Stage::Connected {
            up.down_since_ms = Some(now_ms);
        }
        up.stage = Stage::Connect;
        up.is_named = false;
        let mut will = up.stream.take_will();
        if !will.is_empty() {
            // The cluster may know by now that another node has taken its place.
            will.push(up.host.clone().into());
            will.push(up.port.to_string().into());
        }
        // A command that was cut off comes again.
        up.stream.restart();
        self.drop_long_keys();
        if !will.is_empty() {
            self.core.control.send(ToControl::OfPrimary(will));
        }
    }

    /// Whether the primary goes on behind the data that are here. A file that came on an earlier
    /// connection may have taken their place since it was asked, or be about to. It may be another
    /// server's, which had the same address.
    fn has_what_was_asked_for(&mut self, link: u64) -> bool {
        self.give_up_sync();
        let here = (
            self.stream_id().to_owned(),
            self.core.shard.journal.position().0 as i64 + 1,
        );
        let asked = self.linked(link).and_then(|up| up.asked.take());
        asked.is_none_or(|asked| self.followers.is_active() && asked == here)
    }

    /// The primary goes on where this node is. `id`: the stream's name, if it has another one now.
    pub fn continue_stream(&mut self, link: u64, id: Option<String>) -> bool {
        let is_wanted = self.linked(link).is_some();
        if is_wanted && !self.core.settings.quorum && !self.has_what_was_asked_for(link) {
            tracing::info!("The data were replaced since the primary was asked. Asking it again");
            // Without the stage the link takes nothing, and asks anew.
            return self.note_link(link, Stage::Connect);
        }
        if !self.note_link(link, Stage::Connected) {
            return false;
        }
        if let Some(up) = self.linked(link) {
            up.down_since_ms = None;
            up.takes_over = false;
            up.is_stranger = false;
        }
        self.on_handed_over();
        if self.core.settings.quorum {
            self.go_on_logged(id);
            return true;
        }
        if let Some(id) = id.filter(|id| *id != self.followers.id) {
            tracing::info!("Primary replication ID changed to {id}");
            self.rename_stream(id);
        }
        // It rests since another primary's file was to be loaded, if that has failed.
        self.resume_log();
        true
    }

    /// The primary's file is about to come, behind which its stream goes on at `start`. Returns
    /// where to count its bytes. `None`: the file is not wanted.
    pub fn begin_sync(
        &mut self,
        link: u64,
        total: Option<u64>,
        start: &StreamStart,
    ) -> Option<FileCount> {
        let now_ms = self.core.now.mono_ms();
        self.linked(link)?;
        let is_stranger = start.id != self.stream_id();
        if self.is_target_behind(start.offset) {
            self.abort_handover(
                "The target has started anew, and lacks writes. Have it follow this server",
            );
            return None;
        }
        let up = self.linked(link)?;
        up.stage = Stage::Sync;
        up.heard_ms = now_ms;
        up.total = total;
        up.received = Arc::default();
        up.takes_over = false;
        up.is_stranger = is_stranger;
        let file = up.received.clone();
        self.on_handed_over();
        let all = self.core.stats.files_in.clone();
        Some(FileCount { file, all })
    }

    /// What was to come behind the primary's file cannot be had any more. So the file is of no use.
    pub fn abandon_sync(&mut self, link: u64) {
        if self.linked(link).is_some() {
            self.fail_sync();
        }
    }

    /// The stream behind the primary's file is about to be asked for (`DEBUG PAUSE-AFTER-FORK`).
    pub fn pause_before_stream(&self) {
        if self.followers.pauses {
            self.core.host.pause_process();
        }
    }

    /// The primary's file is about to get its name. What this node was writing under it is worth
    /// nothing now. Nothing else is saved there until the file is loaded: it would be taken for the
    /// primary's. Returns whether the file is still wanted.
    pub fn make_way_for_sync(&mut self, link: u64) -> bool {
        let is_own_name = !self.core.settings.quorum;
        let Some(up) = self.linked(link) else {
            return false;
        };
        up.is_named = is_own_name;
        if is_own_name {
            self.cancel_background_save();
            self.note_next_file();
        }
        true
    }

    /// Whether a save would take the place of a primary's file that is still to be loaded.
    pub(crate) fn awaits_file(&self) -> bool {
        self.following
            .upstream
            .as_deref()
            .is_some_and(|up| up.is_named)
    }

    /// Loads the primary's file, from where the stream goes on then. Whoever gave it hears by `load.done` what became of it.
    pub fn load_sync(&mut self, link: u64, input: Box<dyn RdbIn>, mut load: SyncLoad) {
        let Some(up) = self.linked(link) else {
            return load.tell(SyncEnd::GivenUp, None);
        };
        up.is_named = false;
        // That of an earlier connection, which has been lost since.
        self.give_up_sync();
        self.cancel_background_save();
        // They have to begin anew as well.
        self.drop_followers();
        if load.beside {
            load.engine = Some(self.core.new_engine());
            // Another history's data would be no answer for those who ask this node.
            load.serves = load.start.id == self.stream_id();
        }
        tracing::info!("PRIMARY <-> REPLICA sync: Loading DB in memory");
        self.stop_log();
        self.begin_loading(Some(input), Purpose::Sync(Box::new(load)));
    }

    /// The primary's file can be read, and is loaded in place of the data that are there. These go, and with them all that
    /// others could go on with.
    pub(crate) fn empty_for_sync(&mut self) {
        tracing::info!("PRIMARY <-> REPLICA sync: Flushing old data");
        self.end_stream();
        self.empty_data();
    }

    /// The data are those of the primary, as far as `start` says. `kept`: where its file is, if
    /// this node keeps it as its own.
    pub(crate) fn on_synced(&mut self, start: StreamStart, db: Option<u16>, kept: Option<&Path>) {
        let now_ms = self.core.now.mono_ms();
        // Also where nothing was flushed for it: all keys are the primary's.
        self.following.own_keys = OwnKeys::default();
        self.adopt_stream(start);
        if let Some(up) = self.following.upstream.as_deref_mut() {
            up.stage = Stage::Connected;
            up.heard_ms = now_ms;
            up.down_since_ms = None;
            up.takes_over = false;
            up.note_file();
            up.stream = Incoming::default();
            up.stream.db = db.unwrap_or(0);
        }
        self.note_heard();
        tracing::info!("PRIMARY <-> REPLICA sync: Finished with success");
        let is_base = kept.is_some_and(|file| self.logs_with_file(file));
        if !is_base {
            self.resume_log();
        }
        let own_file = self.core.config.path(self.core.config.get("dbfilename"));
        if is_base || kept != Some(own_file.as_path()) {
            // A start would find older data there, or none. A `save` point writes another file,
            // though nothing may change any more.
            self.core.fx.add_dirty(1);
        } else {
            self.note_saved();
            if self
                .following
                .upstream
                .as_deref()
                .is_some_and(|up| up.is_redis)
            {
                // A start may refuse the version of that file (`rdb-version-check`).
                self.persist.schedule();
            }
        }
        // Those who wait for keys may find them in the new data.
        self.listeners
            .waiting
            .signal_exchanged(&mut self.core, &[None]);
        self.after_effects();
        self.retry_parked();
    }
}

/// The port at which clients reach this node.
fn announced_port(config: &Config) -> u16 {
    let announced = config.int("replica-announce-port");
    let own = match config.yes("tls-replication") && config.int("tls-port") > 0 {
        true => config.int("tls-port"),
        false => config.int("port"),
    };
    let port = if announced > 0 { announced } else { own };
    u16::try_from(port).unwrap_or(0)
}
