//! The replication link to the primary: its connection parameters and state transitions.

use super::{Ahead, LinkFailure, PrimaryConn, Stage, Upstream, logged_file};
use crate::core::Core;
use crate::core::control::ToControl;
use crate::core::files::{Databases, LoadRequest};
use crate::executor::Executor;
use crate::persistence::rdb::load::load_request;
use holdfast_config::Config;
use holdfast_shard::origin::Reached;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the bytes of a primary's RDB file as they arrive.
#[derive(Debug)]
pub struct FileCount {
    pub(super) file: Arc<AtomicU64>,
    pub(super) all: Arc<AtomicU64>,
}

impl FileCount {
    /// Returns the bytes of this file received so far.
    pub fn bytes(&self) -> u64 {
        self.file.load(Ordering::Relaxed)
    }

    /// Records `bytes` more received bytes.
    pub fn add(&self, bytes: usize) {
        for count in [&self.file, &self.all] {
            count.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}

/// The parameters for one connection attempt to the primary.
#[derive(Clone)]
pub struct LinkPlan {
    pub host: String,
    /// The primary's client port.
    pub port: u16,
    /// The `primaryuser` directive.
    pub user: Option<String>,
    /// The `primaryauth` directive.
    pub password: Option<String>,
    /// The port that this node announces to the primary.
    pub announced_port: u16,
    /// The IP address to announce, if it differs from the one that the primary sees.
    pub announced_ip: Option<String>,
    /// This node's ID, in a cluster.
    pub node: Option<String>,
    /// The primary's cluster node ID, since another server may have taken over its address.
    pub primary: Option<String>,
    /// The replication ID to request, or `?` if there is none.
    pub stream: String,
    /// The 1-based offset of the next byte to request, or -1 if there is none.
    pub next: i64,
    /// Ask the other server to take over as primary (`PSYNC FAILOVER`).
    pub takes_over: bool,
    /// Allow dual-channel sync, where the RDB file arrives on a separate connection.
    pub dual_channel: bool,
    /// Counters for the stream that is buffered until the RDB file is loaded.
    pub ahead: Arc<Ahead>,
    /// Size of that buffer above which reading stops until the file is loaded. 0 means no limit.
    pub ahead_bytes_max: usize,
    /// Where the link records its failures.
    pub failure: Arc<LinkFailure>,
    /// Inactivity timeout for the primary, in milliseconds. May change at run time.
    pub timeout_ms: Arc<AtomicU64>,
    /// How to load the primary's RDB file.
    pub load: LoadMode,
    /// Whether `swapdb` is configured, but not used for lack of memory.
    pub cannot_swap: bool,
    /// The final and the temporary path of the file.
    pub file: [PathBuf; 2],
    /// Options for reading the file.
    pub request: LoadRequest,
    /// Data from the primary is written to the log of this node's durable shard.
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

/// How a primary's RDB file is loaded, derived from `repl-diskless-load` and the current dataset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadMode {
    /// Receive the file to disk first, serving the old data until it is complete.
    FromDisk,
    /// Flush the old data, then load the file as it arrives.
    Streaming,
    /// Load the file as it arrives into a separate dataset, serving the old data meanwhile.
    Beside,
}

/// Returns the port at which clients reach this node.
fn announced_port(config: &Config) -> u16 {
    let announced = config.int("replica-announce-port");
    let own = match config.yes("tls-replication") && config.int("tls-port") > 0 {
        true => config.int("tls-port"),
        false => config.int("port"),
    };
    let port = if announced > 0 { announced } else { own };
    u16::try_from(port).unwrap_or(0)
}

impl Upstream {
    pub(crate) fn linked(&mut self, link: u64) -> Option<&mut PrimaryConn> {
        let up = self.primary_conn.as_deref_mut();
        up.filter(|up| up.link == link)
    }

    /// Returns the primary if `link` is the number of the current link.
    pub(crate) fn link(&self, link: u64) -> Option<&PrimaryConn> {
        self.primary().filter(|up| up.link == link)
    }

    /// Removes and returns the primary, and closes the link.
    pub(crate) fn unlink(&mut self, core: &mut Core) -> Option<Box<PrimaryConn>> {
        let up = self.replace_primary(core, None)?;
        core.control.send(ToControl::Follow(None));
        Some(up)
    }

    /// Publishes `repl-timeout` to the link.
    pub(crate) fn set_link_timeout(&self, core: &Core) {
        let ms = core.config.size("repl-timeout") as u64 * 1000;
        self.link_timeout_ms.store(ms, Ordering::Relaxed);
    }

    /// Records that a link has reached `stage`. Returns whether the link is still current.
    pub(crate) fn note_link(&mut self, core: &Core, link: u64, stage: Stage) -> bool {
        let now_ms = core.now.mono_ms();
        let Some(up) = self.linked(link) else {
            return false;
        };
        up.stage = stage;
        up.last_input_ms = now_ms;
        if stage == Stage::Connected {
            self.note_primary_activity();
        }
        true
    }

    /// Records whether the primary is a Redis server.
    pub(crate) fn note_kind(&mut self, link: u64, is_redis: bool) {
        if let Some(up) = self.linked(link) {
            up.is_redis = is_redis;
        }
    }

    /// Records why the primary's file cannot be loaded.
    pub(crate) fn note_load_failure(&self, reason: &str) {
        if let Some(up) = self.primary() {
            let text = format!("The primary's RDB file cannot be loaded: {reason}");
            up.failure.set_reason(&text);
        }
    }

    /// Handles a lost connection or a failed connection attempt.
    pub(crate) fn on_link_down(&mut self, core: &mut Core, link: u64) {
        let now_ms = core.now.mono_ms();
        let Some(up) = self.linked(link) else { return };
        if up.stage == Stage::Connected {
            up.down_since_ms = Some(now_ms);
        }
        up.stage = Stage::Connect;
        up.is_named = false;
        // A `CLUSTER FAILOVER` counts only if the connection ends right after it. If the stream
        // continues, it came from an earlier primary and was merely relayed.
        let mut failover = std::mem::take(&mut up.stream.successor_command);
        if !failover.is_empty() {
            // The primary's last command named the replica that should take over. Add the primary's
            // address, so that the control thread can tell which node sent it. Another node may
            // already have replaced that primary.
            failover.push(up.host.clone().into());
            failover.push(up.port.to_string().into());
        }
        // Discard any partial command. The primary will resend it.
        up.stream.restart();
        self.drop_long_keys(core);
        if !failover.is_empty() {
            core.control.send(ToControl::OfPrimary(failover));
        }
    }

    /// Returns whether a save would overwrite a primary's RDB file that has yet to be loaded.
    pub(crate) fn awaits_file(&self) -> bool {
        self.primary_conn.as_deref().is_some_and(|up| up.is_named)
    }
}

/// Asks the control thread to connect to the primary, unless this node is still loading its own
/// files.
pub(super) fn begin_link(ex: &mut Executor) {
    if let Some(up) = ex.upstream.primary_conn.as_deref_mut()
        && !ex.persist.is_loading()
        && !std::mem::replace(&mut up.begun, true)
        && ex.core.control.ensure(&ex.core.config)
    {
        ex.core.control.send(ToControl::Follow(Some(up.link)));
    }
}

/// Drops the connection to the primary and reconnects. Returns `false` if there was none.
pub(crate) fn renew_link(ex: &mut Executor) -> bool {
    let Some(up) = ex.upstream.primary().filter(|up| up.begun) else {
        return false;
    };
    let (link, was_up) = (up.link, up.stage == Stage::Connected);
    ex.upstream.on_link_down(&mut ex.core, link);
    ex.upstream.links += 1;
    if let Some(up) = ex.upstream.primary_conn.as_deref_mut() {
        (up.link, up.begun) = (ex.upstream.links, false);
    }
    begin_link(ex);
    was_up
}

/// Returns the connection parameters for `link`, or `None` if the link is obsolete.
pub(crate) fn plan_link(ex: &mut Executor, link: u64) -> Option<LinkPlan> {
    let (core, upstream) = (&mut ex.core, &mut ex.upstream);
    if !core.may_resume() {
        return None;
    }
    let temporary = ex.persist.temporary_rdb(core);
    upstream.set_link_timeout(core);
    let client = (core.new_client_id(), core.now.unix_ms());
    let is_logged = core.settings.mode.is_durable();
    let file = match is_logged {
        // Do not use `dbfilename`, which may hold a backup.
        true => core.config.path(logged_file::NAME),
        false => core.config.path(core.config.get("dbfilename")),
    };

    // A node has a replication offset only if it has had replicas or has been one.
    let has_offset = ex.replicas.is_active();
    // Only a full sync can supply writes that were skipped.
    let is_incomplete = !is_logged && upstream.unapplied(core) > 0;
    // The external primary of a durable shard is not part of this node's cluster, so send no
    // node IDs.
    let routing = core.shard.routing.as_deref().filter(|_| !is_logged);
    let timeout_ms = upstream.link_timeout_ms.clone();
    let up = upstream.linked(link)?;
    (up.stage, up.client, up.last_input_ms) = (Stage::Connecting, client, core.now.mono_ms());
    let (stream, next) = match &up.reached {
        _ if up.lacks_script || up.is_garbled || is_incomplete => (String::from("?"), -1),
        Reached::Place { stream, offset, .. } => (stream.clone(), *offset as i64 + 1),
        _ if is_logged || !has_offset => ("?".into(), -1),
        Reached::Nothing | Reached::Part => {
            let next = core.shard.journal.position().0 as i64 + 1;
            (ex.replicas.stream_id(core).to_owned(), next)
        }
    };
    up.asked = Some((stream.clone(), next));
    let text = |name: &str| Some(core.config.get(name).to_owned()).filter(|t| !t.is_empty());
    let wanted = core.config.get("repl-diskless-load");
    let load = match wanted {
        // The whole file is validated before any of it is written to the log.
        _ if is_logged => LoadMode::FromDisk,
        "swapdb" if core.used_memory() < core.host.memory_room() => LoadMode::Beside,
        "flush-before-load" => LoadMode::Streaming,
        "on-empty-db" if core.engine.is_empty() => LoadMode::Streaming,
        _ => LoadMode::FromDisk,
    };
    Some(LinkPlan {
        host: up.host.clone(),
        port: up.port,
        user: text("primaryuser"),
        password: text("primaryauth"),
        announced_port: announced_port(&core.config),
        announced_ip: text("replica-announce-ip"),
        node: routing.map(|routing| routing.me.to_string()),
        primary: routing.and_then(|routing| Some(routing.primary?.to_string())),
        stream,
        next,
        takes_over: up.takes_over && has_offset,
        dual_channel: !is_logged && core.config.yes("dual-channel-replication-enabled"),
        ahead: up.ahead.clone(),
        ahead_bytes_max: core.settings.ahead_bytes_max,
        failure: up.failure.clone(),
        timeout_ms,
        cannot_swap: wanted == "swapdb" && !is_logged && load != LoadMode::Beside,
        load,
        file: [file, temporary],
        request: LoadRequest {
            databases: is_logged.then(|| Databases::of(&core.settings)),
            memory: core.host.snapshot_reserve().filter(|_| is_logged),
            ..load_request(core)
        },
        is_logged,
    })
}
