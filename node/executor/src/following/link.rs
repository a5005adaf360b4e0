//! The link to the primary: what it connects to, and how far it is.

use super::logged::logged_file;
use super::own::OwnKeys;
use super::stream::Incoming;
use super::{Ahead, Following, LinkFailure, Stage, Upstream};
use crate::core::Core;
use crate::core::control::ToControl;
use crate::core::files::{Databases, LoadRequest};
use holdfast_config::Config;
use holdfast_shard::origin::Reached;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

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
    /// Where the link records why it has failed.
    pub failure: Arc<LinkFailure>,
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

impl Following {
    pub(super) fn linked(&mut self, link: u64) -> Option<&mut Upstream> {
        self.upstream.as_deref_mut().filter(|up| up.link == link)
    }

    /// The primary, if this is the number of the present link.
    pub(crate) fn link(&self, link: u64) -> Option<&Upstream> {
        self.primary().filter(|up| up.link == link)
    }

    /// Has no primary any more, and ends the link.
    pub(super) fn unlink(&mut self, core: &mut Core) -> Option<Box<Upstream>> {
        let up = self.upstream.take()?;
        core.control.send(ToControl::Follow(None));
        Some(up)
    }

    /// The same. Returns whether there was one.
    pub(crate) fn drop_primary(&mut self, core: &mut Core) -> bool {
        self.unlink(core).is_some()
    }

    /// Has the control thread make the link, unless that has been done.
    pub(crate) fn begin_link(&mut self, core: &mut Core) {
        let Some(up) = self.upstream.as_deref_mut().filter(|up| !up.begun) else {
            return;
        };
        up.begun = true;
        let link = up.link;
        if core.control.ensure(&core.config) {
            core.control.send(ToControl::Follow(Some(link)));
        }
    }

    /// Gives up the link. The next one has another number. Returns whether it was connected.
    pub(crate) fn end_link(&mut self, core: &mut Core) -> Option<bool> {
        let link = self.links + 1;
        let up = self.upstream.as_deref_mut().filter(|up| up.begun)?;
        let was_up = up.stage == Stage::Connected;
        let before = up.link;
        self.on_link_down(core, before);
        self.links = link;
        if let Some(up) = self.upstream.as_deref_mut() {
            (up.link, up.begun) = (link, false);
        }
        Some(was_up)
    }

    /// What a link is to connect to now. `own_stream`: the stream that the data are of, if any.
    /// `temporary`: the name of the primary's file until it is whole. `request`: how it is read.
    pub(crate) fn plan_link(
        &mut self,
        core: &mut Core,
        link: u64,
        own_stream: Option<String>,
        temporary: PathBuf,
        request: LoadRequest,
    ) -> Option<LinkPlan> {
        self.set_link_timeout(core);
        let client = (core.new_client_id(), core.now.unix_ms());
        let now_ms = core.now.mono_ms();
        let file = match core.settings.mode.is_durable() {
            // A backup may have the other name.
            true => logged_file(core),
            false => core.config.path(core.config.get("dbfilename")),
        };

        let is_empty = core.engine.is_empty();
        let known = own_stream.is_some();
        let next = core.shard.journal.position().0 as i64 + 1;

        let is_logged = core.settings.mode.is_durable();
        // To the primary of a durable shard this node is an unrelated server.
        let routing = core.shard.routing.as_deref().filter(|_| !is_logged);
        let up = self.upstream.as_deref_mut().filter(|up| up.link == link)?;
        up.stage = Stage::Connecting;
        up.client = client;
        up.heard_ms = now_ms;
        let (stream, next) = match &up.reached {
            _ if up.lacks_script || up.is_garbled => (String::from("?"), -1),
            Reached::Place { stream, offset, .. } => (stream.clone(), *offset as i64 + 1),
            Reached::Nothing | Reached::Part => match own_stream {
                Some(id) if !is_logged => (id, next),
                _ => ("?".into(), -1),
            },
        };
        up.asked = Some((stream.clone(), next));
        let text = |name: &str| Some(core.config.get(name).to_owned()).filter(|t| !t.is_empty());
        let load = match core.config.get("repl-diskless-load") {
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
            announced_port: announced_port(&core.config),
            announced_ip: text("replica-announce-ip"),
            node: routing.map(|routing| routing.me.to_string()),
            primary: routing.and_then(|routing| Some(routing.primary?.to_string())),
            stream,
            next,
            takes_over: up.takes_over && known,
            dual_channel: !is_logged && core.config.yes("dual-channel-replication-enabled"),
            ahead: up.ahead.clone(),
            ahead_bytes_max: core.settings.ahead_bytes_max,
            failure: up.failure.clone(),
            timeout_ms: self.link_timeout_ms.clone(),
            load,
            file: [file, temporary],
            request: LoadRequest {
                databases: is_logged.then(|| Databases::of(&core.settings)),
                ..request
            },
            is_logged,
        })
    }

    /// `repl-timeout`, for the link.
    pub(crate) fn set_link_timeout(&self, core: &Core) {
        let ms = core.config.size("repl-timeout") as u64 * 1000;
        self.link_timeout_ms.store(ms, Ordering::Relaxed);
    }

    /// A link has come so far. Returns whether it is still wanted.
    pub(crate) fn note_link(&mut self, core: &Core, link: u64, stage: Stage) -> bool {
        let now_ms = core.now.mono_ms();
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
    pub(crate) fn note_kind(&mut self, link: u64, is_redis: bool) {
        if let Some(up) = self.linked(link) {
            up.is_redis = is_redis;
        }
    }

    /// Records why the primary's file cannot be loaded.
    pub(crate) fn note_load_failure(&self, reason: &str) {
        if let Some(up) = self.primary() {
            let text = format!("The primary's file cannot be loaded: {reason}");
            up.failure.set_reason(&text);
        }
    }

    /// The connection is gone, or could not be made.
    pub(crate) fn on_link_down(&mut self, core: &mut Core, link: u64) {
        let now_ms = core.now.mono_ms();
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
        self.drop_long_keys(core);
        if !will.is_empty() {
            core.control.send(ToControl::OfPrimary(will));
        }
    }

    /// The stream and the offset that a link has asked for.
    pub(crate) fn take_asked(&mut self, link: u64) -> Option<(String, i64)> {
        self.linked(link)?.asked.take()
    }

    /// The primary goes on where this node is.
    pub(crate) fn note_continued(&mut self, link: u64) {
        if let Some(up) = self.linked(link) {
            up.down_since_ms = None;
            up.takes_over = false;
            up.is_unrelated = false;
        }
    }

    /// The primary's file is about to come. Returns where to count its bytes.
    pub(crate) fn begin_sync(
        &mut self,
        core: &Core,
        link: u64,
        total: Option<u64>,
        is_unrelated: bool,
    ) -> Option<FileCount> {
        let now_ms = core.now.mono_ms();
        let up = self.linked(link)?;
        up.stage = Stage::Sync;
        up.heard_ms = now_ms;
        up.total = total;
        up.received = Arc::default();
        up.takes_over = false;
        up.is_unrelated = is_unrelated;
        let file = up.received.clone();
        let all = core.stats.files_in.clone();
        Some(FileCount { file, all })
    }

    /// Whether the primary's file has the name under which this node saves.
    /// Returns whether the link is still wanted.
    pub(crate) fn note_named(&mut self, link: u64, is_named: bool) -> bool {
        self.linked(link).map(|up| up.is_named = is_named).is_some()
    }

    /// Whether a save would take the place of a primary's file that is still to be loaded.
    pub(crate) fn awaits_file(&self) -> bool {
        self.upstream.as_deref().is_some_and(|up| up.is_named)
    }

    /// The primary's file is loaded. Its stream goes on in this database.
    pub(crate) fn note_synced(&mut self, core: &Core, db: Option<u16>) {
        let now_ms = core.now.mono_ms();
        // Also where nothing was flushed for it: all keys are the primary's.
        self.own_keys = OwnKeys::default();

        if let Some(up) = self.upstream.as_deref_mut() {
            up.stage = Stage::Connected;
            up.heard_ms = now_ms;
            up.down_since_ms = None;
            up.takes_over = false;
            up.note_file();
            up.stream = Incoming::default();
            up.stream.db = db.unwrap_or(0);
        }
        self.note_heard();
    }
}
