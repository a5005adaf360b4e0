//! Drives the cluster bus: listener, links, ticks and `nodes.conf`, on the control thread.
//!
//! [`BusNode`] owns the [`Bus`]. Its owner runs one loop:
//!
//! ```text
//! loop {
//!     select! {
//!         event = node.next_event() => node.on_event(event),
//!         …                         => a CLUSTER command, the Raft group's news: through `node.bus`
//!     }
//!     for output in node.carry_out().await? { … }
//! }
//! ```
//!
//! The port is one for all that nodes say to each other. What a connection begins with tells the bus's messages
//! from a shard's members, which go to the Raft server (see [`link::Door`]).
//!
//! Each connection is a task of its own that cuts the stream into messages; all of them feed one bounded queue, so a
//! flood of messages slows its senders down and nobody else. What is to be sent waits in a queue per link, bounded by
//! `cluster-link-sendbuf-limit` and by [`queue_max`].

mod conf_file;
mod link;

use bytes::Bytes;
use conf_file::ConfFile;
use holdfast_cluster_bus::bus::TICK_MS;
use holdfast_cluster_bus::wire::{DropReason, MessageType, type_of};
use holdfast_cluster_bus::{Action, Bus, BusConfig, LinkId, NodesConf, Now};
use holdfast_executor::config::plain_text;
use holdfast_executor::seam::LinkBytes;
use holdfast_ids::{NodeId, ShardId, SlotSet};
use holdfast_net::listen::is_absent;
use holdfast_net::tls::Tls;
use holdfast_net::tls::peer::PeerStream;
use holdfast_raft_log::disk::{self, Disk};
use holdfast_raft_log::{Clock, Moment, RaftServer, ticks};
use link::{Door, LinkTask, Patience, UNKNOWN_PEERS_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::{debug, info, warn};

// The bus is told of each tick.
const _: () = assert!(ticks::TICK.as_millis() == TICK_MS as u128);
/// Events that wait for the control thread before the links stop reading.
const EVENTS_MAX: usize = 1024;
/// So many of them are taken at once: what follows from them is written, and shown to the executor,
/// once for all. Together they take some milliseconds.
const EVENTS_AT_ONCE: usize = 64;
/// Accepted connections at one time: two for each node of the largest cluster, and then some.
const ACCEPTED_MAX: usize = 4096;
/// How long somebody who speaks the bus's protocol may stay unknown. A node that is met is known long before.
const UNKNOWN_LIMIT: Duration = Duration::from_secs(60);
/// A link is closed when so many bytes wait to be sent on it, whatever `cluster-link-sendbuf-limit` says.
pub const LINK_QUEUE_MAX_BYTES: u64 = 1 << 30;
/// The same for a link that another node has made. It is sent answers only, and a node waits for
/// one before it asks again. One with news of all nodes of the largest cluster is shorter.
const ANSWERS_MAX_BYTES: u64 = 4 << 20;
/// The same for somebody who is not known, and may ask again and again without reading.
const UNKNOWN_PEERS_ANSWERS_MAX_BYTES: u64 = 1 << 20;
/// A dropped message of each reason is logged so often at most.
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// That `nodes.conf` cannot be written is explained so often at most.
const UNSAVED_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How often a `nodes.conf` is tried again for which there was no room, or whose disk hangs.
const CONF_RETRY: Duration = Duration::from_secs(1);
/// A node counts as gone when its loop has waited for a disk for `cluster-node-timeout`, but not
/// sooner than this.
const ABSENCE_MIN: Duration = Duration::from_secs(1);
/// What can wait for its disk, or go on without it, waits for this part of that time.
const DISK_PART: u32 = 4;
/// The largest `nodes.conf` that is read.
pub const CONF_MAX_BYTES: u64 = 64 << 20;
/// Where the monotonic clock begins, so that "long ago" is a number.
const CLOCK_ORIGIN_MS: u64 = 1_000_000_000;

/// What has happened on the bus's side; made by [`BusNode::next_event`], taken by [`BusNode::on_event`].
#[derive(Debug)]
pub enum BusEvent {
    /// [`TICK_MS`] have passed.
    Tick,
    /// Somebody has connected and speaks the bus's protocol.
    Accepted(Box<Accepted>),
    /// A connection of ours stands; the addresses of the other end and of ours.
    Connected(LinkId, Option<IpAddr>, Option<IpAddr>),
    Packet(LinkId, Bytes),
    Foreign(LinkId, DropReason),
    /// A connection has ended, or could not be made.
    Closed(LinkId),
    /// The same for a connection of ours, since the two nodes do not agree about TLS: where the
    /// other one is, and what is wrong.
    Distrusted(LinkId, String),
}

/// A connection that began as the bus's do.
#[derive(Debug)]
pub struct Accepted {
    stream: PeerStream,
    /// What was read of it.
    head: [u8; 4],
    peer: IpAddr,
    local: Option<IpAddr>,
}

/// What the bus asks of the rest of the server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BusOutput {
    /// Routing depends on something that has changed: publish a new table (see [`crate::cluster::routing_of`]).
    ViewChanged,
    /// A message for this node's subscribers.
    Publish {
        sharded: bool,
        channel: Bytes,
        message: Bytes,
    },
    /// Under `durability quorum`: this replica is to be given the leadership.
    FailoverRequested(NodeId),
    /// Under `durability async`: these slots of ours went elsewhere, and their keys must go.
    SlotsLost(SlotSet),
    Follow {
        host: String,
        /// Its port for clients.
        port: u16,
        /// The data that are here are of another shard.
        is_foreign: bool,
    },
    Lead {
        /// The data that are here are of a shard that this node has left.
        drop_data: bool,
    },
    PauseWrites {
        /// To be given back to [`Bus::on_writes_paused`].
        pause: u64,
        /// The pause ends by itself after so long.
        for_ms: u64,
    },
    ResumeWrites,
}

/// Why the bus did not start.
#[derive(Debug, thiserror::Error)]
pub enum BusStartError {
    /// `nodes.conf` cannot be read or written.
    #[error("cluster config file {0}: {1}")]
    Io(PathBuf, io::Error),
    /// `nodes.conf` is not what it should be. It holds this node's name and votes, so it is not made anew.
    #[error("cluster config file {0}: {1}")]
    Conf(PathBuf, holdfast_cluster_bus::ConfError),
    /// The bus port cannot be listened on.
    #[error("cluster bus port {0}: {1}")]
    Listen(u16, io::Error),
}

/// A random source for names and seeds, from the operating system (from the simulation's seed, there).
fn random<T>() -> T
where
    rand::distr::StandardUniform: rand::distr::Distribution<T>,
{
    rand::random()
}

/// The bus of this node with everything around it.
#[derive(Debug)]
pub struct BusNode {
    /// The state machine. Change it freely between [`BusNode::next_event`] and [`BusNode::carry_out`].
    pub bus: Bus,
    file: ConfFile,
    /// When the log last heard that this node goes on without a new `nodes.conf`.
    unsaved_since: Option<Instant>,
    /// This node's name, as it is in the file.
    name: Option<NodeId>,
    /// When this node last went on without the newest file; see [`BusNode::persist`].
    unwritten: Option<Instant>,
    /// A vote that waits for it. An older one is of no use any more.
    vote: Option<(LinkId, Bytes)>,
    /// When this node heard anything last, be it the clock. Its machine may be suspended.
    heard: Moment,
    events: mpsc::Receiver<BusEvent>,
    events_in: mpsc::Sender<BusEvent>,
    /// The clock has ticked behind the last events.
    ticked: bool,
    links: BTreeMap<LinkId, LinkTask>,
    /// Those on which something may wait to be sent.
    sending: BTreeSet<LinkId>,
    /// What waits to be sent on all of them.
    pub link_bytes: LinkBytes,
    accepted: usize,
    helpers: Vec<JoinHandle<()>>,
    started: Moment,
    drops: BTreeMap<DropReason, (Instant, u64)>,
    /// When the log last heard of a node that does not agree with this one about TLS.
    distrusted: Option<Instant>,
    tls: Tls,
    door: Door,
    patience: Patience,
}

impl Drop for BusNode {
    fn drop(&mut self) {
        for helper in &self.helpers {
            helper.abort();
        }
    }
}

impl BusNode {
    /// Reads `nodes.conf`, or makes one with new names (`id` is used if it is given, for a node whose log has one already),
    /// and listens on `listen_port` (which may not be the one announced) of every address in `bind`.
    pub async fn start(
        cfg: BusConfig,
        disk: Arc<dyn Disk>,
        conf_path: PathBuf,
        bind: &[String],
        listen_port: u16,
        id: Option<NodeId>,
        tls: Tls,
    ) -> Result<BusNode, BusStartError> {
        let started = Clock::here().now();
        let now = now_since(started);
        let at_conf = |error| BusStartError::Io(conf_path.clone(), error);
        if let (Some(dir), Some(file)) = (conf_path.parent(), conf_path.file_name()) {
            // Other nodes may have theirs in the same directory.
            disk::remove_temporary(&*disk, dir, Some(file)).await;
        }
        let text = match disk.stat(&conf_path).await.map_err(at_conf)? {
            Some(_) => {
                // The process before this one may have been killed between a rename and its sync.
                // The new file is read all the same, and others hear what it says.
                if let Some(dir) = conf_path.parent() {
                    disk.sync_dir(dir).await.map_err(at_conf)?;
                }
                let read = disk::read_all(&*disk, &conf_path, CONF_MAX_BYTES).await;
                read.map_err(at_conf)?
            }
            None => Vec::new(),
        };
        let text = plain_text(&text).map_err(|reason| at_conf(io::Error::other(reason)))?;
        let text = String::from_utf8_lossy(text);
        let port = listen_port;
        let is_new = NodesConf::is_blank(&text);
        let bus = if is_new {
            let id = id.unwrap_or_else(|| NodeId(random()));
            info!("No cluster configuration found, I'm {id}");
            Bus::new(cfg, id, ShardId(random()), random(), now)
        } else {
            let conf = NodesConf::parse(&text)
                .map_err(|error| BusStartError::Conf(conf_path.clone(), error))?;
            let bus = Bus::restore(cfg, &conf, random(), now);
            info!("Node configuration loaded, I'm {}", bus.my_id());
            bus
        };
        let (events_in, events) = mpsc::channel(EVENTS_MAX);
        let node_events = events_in.clone();
        let name = (!is_new).then(|| bus.my_id());
        let mut node = BusNode {
            bus,
            file: ConfFile::new(disk, conf_path),
            unsaved_since: None,
            name,
            unwritten: None,
            vote: None,
            heard: started,
            events,
            events_in,
            ticked: false,
            links: BTreeMap::new(),
            sending: BTreeSet::new(),
            link_bytes: LinkBytes::default(),
            accepted: 0,
            helpers: Vec::new(),
            started,
            drops: BTreeMap::new(),
            distrusted: None,
            door: Door::new(tls.clone(), node_events),
            patience: Patience::default(),
            tls,
        };
        let mut listening = 0;
        for address in bind {
            // As in `valkey.conf`: an address with "-" in front may be missing on this machine.
            let (host, optional) = match address.strip_prefix('-') {
                Some(host) => (host, true),
                None => (address.as_str(), false),
            };
            match link::listen(host, port).await {
                Ok(listener) => {
                    let accept = link::accept(listener, node.door.clone());
                    node.helpers.push(tokio::task::spawn(accept));
                    listening += 1;
                }
                Err(error) if optional && is_absent(&error) => {}
                Err(error) => return Err(BusStartError::Listen(port, error)),
            }
        }
        if listening == 0 {
            let error = io::Error::new(io::ErrorKind::AddrNotAvailable, "no address to listen on");
            return Err(BusStartError::Listen(port, error));
        }
        node.helpers
            .push(tokio::task::spawn(link::tick(node.events_in.clone())));
        Ok(node)
    }

    /// From now on connections of shards' members are served.
    pub fn serve_shards(&self, server: RaftServer) {
        self.door.serve_shards(server);
    }

    /// The clocks, as the bus wants them.
    pub fn now(&self) -> Now {
        now_since(self.started)
    }

    /// For so long others wait for a node whose loop waits for its disk. Then it is gone for them.
    pub fn absence_limit(&self) -> Duration {
        Duration::from_millis(self.bus.config().node_timeout_ms).max(ABSENCE_MIN)
    }

    /// For so long the loop waits for a disk if it can go on without it.
    fn disk_limit(&self) -> Duration {
        self.absence_limit() / DISK_PART
    }

    /// The loop goes on. It may have waited for the disk, or for the executor, or the process was
    /// stopped.
    pub fn end_wait(&mut self) {
        let moment = Clock::here().now();
        if moment.since(self.heard) >= self.absence_limit() {
            self.heard = moment;
            let now = self.now();
            self.bus.on_absence(now);
        }
    }

    /// The next thing that happens. May be dropped and called again without loss.
    pub async fn next_event(&mut self) -> BusEvent {
        if std::mem::take(&mut self.ticked) {
            return BusEvent::Tick;
        }
        // This node holds a sender itself, so the queue never ends.
        self.events.recv().await.unwrap_or(BusEvent::Tick)
    }

    /// Tells the bus what has come behind the last event, up to the next tick.
    /// [`BusNode::carry_out`] must follow.
    ///
    /// While a large cluster forms, or a part of it fails, each of hundreds of messages changes what
    /// is in `nodes.conf` and in the routing table.
    pub fn hear_more(&mut self) {
        for _ in 1..EVENTS_AT_ONCE {
            match self.events.try_recv() {
                Ok(BusEvent::Tick) => {
                    self.ticked = true;
                    return;
                }
                Ok(event) => self.on_event(event),
                Err(_) => return,
            }
        }
    }

    /// Tells the bus. [`BusNode::carry_out`] must follow.
    pub fn on_event(&mut self, event: BusEvent) {
        // Before it hears anything that was said meanwhile.
        self.end_wait();
        if matches!(event, BusEvent::Tick) && !self.bus.config().quorum {
            self.hear_all();
        }
        self.heard = Clock::here().now();
        let now = self.now();
        match event {
            BusEvent::Tick => {
                let mut full = Vec::new();
                self.sending.retain(|id| {
                    let Some(link) = self.links.get(id) else {
                        return false;
                    };
                    let queued = link.queued();
                    self.bus.on_send_queue(*id, queued);
                    if queued > queue_max(link) {
                        full.push(*id);
                    }
                    queued > 0
                });
                for id in full {
                    self.end_link(id);
                    self.bus.on_disconnected(id, now);
                }
                while let Some((id, since)) = self.unknown_peers().0
                    && since.elapsed() > UNKNOWN_LIMIT
                {
                    self.end_link(id);
                    self.bus.on_disconnected(id, now);
                }
                if self.unwritten.is_some_and(|at| at.elapsed() > CONF_RETRY) {
                    self.bus.save_again();
                }
                self.bus.on_tick(now);
            }
            BusEvent::Accepted(accepted) => {
                // Whoever opens connections and stays unknown must not keep nodes out.
                if let (Some((oldest, _)), UNKNOWN_PEERS_MAX..) = self.unknown_peers() {
                    self.end_link(oldest);
                    self.bus.on_disconnected(oldest, now);
                }
                if self.accepted >= ACCEPTED_MAX {
                    return; // Dropping the stream closes it.
                }
                let local = accepted.local.map(|ip| ip.to_string());
                let peer = accepted.peer.to_string();
                let id = self.bus.on_accepted(&peer, &local.unwrap_or_default(), now);
                self.accepted += 1;
                let task = LinkTask::accepted(
                    id,
                    *accepted,
                    self.patience.clone(),
                    self.events_in.clone(),
                );
                self.links.insert(id, task);
            }
            BusEvent::Connected(id, peer, local) => {
                let text = |ip: Option<IpAddr>| ip.map(|ip| ip.to_string()).unwrap_or_default();
                self.bus.on_connected(id, &text(peer), &text(local), now);
            }
            BusEvent::Packet(id, packet) => match self.bus.on_packet(id, &packet, now) {
                Ok(()) if self.bus.is_of_known_node(id) => {
                    if let Some(link) = self.links.get_mut(&id) {
                        link.trust();
                    }
                }
                Ok(()) => {}
                Err(reason) => self.log_drop(reason),
            },
            BusEvent::Foreign(id, reason) => {
                self.bus.count_dropped(reason);
                self.log_drop(reason);
                self.end_link(id);
                self.bus.on_disconnected(id, now);
            }
            BusEvent::Closed(id) => {
                self.end_link(id);
                self.bus.on_disconnected(id, now);
            }
            BusEvent::Distrusted(id, what) => {
                self.log_distrust(&what);
                self.end_link(id);
                self.bus.on_disconnected(id, now);
            }
        }
    }

    /// Tells the bus what has come by now. [`BusNode::carry_out`] must follow.
    ///
    /// Under `durability async` writes may wait here for another node to claim their slots. They go
    /// on when the time for that is over. This node's loop may have waited for its disk for so
    /// long, and the claim may be there: the writes would be lost. If its machine was suspended, the
    /// claim may have been lost. Then this node is down until it has heard the others.
    pub fn hear_all(&mut self) {
        self.end_wait();
        for _ in 0..self.events.len() {
            match self.events.try_recv() {
                // The clock goes on by itself.
                Ok(BusEvent::Tick) => {}
                Ok(event) => self.on_event(event),
                Err(_) => return,
            }
        }
    }

    /// Of the accepted links to nodes that are not known: the oldest, and how many there are.
    fn unknown_peers(&self) -> (Option<(LinkId, Instant)>, usize) {
        let mut count = 0;
        let unknown_peers = self.links.iter().filter(|(_, link)| link.inbound());
        let unknown_peers = unknown_peers
            .filter_map(|(id, link)| Some((*id, link.unknown_peer_since()?)))
            .inspect(|_| count += 1);
        let oldest = unknown_peers.min_by_key(|(_, since)| *since);
        (oldest, count)
    }

    fn end_link(&mut self, id: LinkId) {
        if self.links.remove(&id).is_some_and(|link| link.inbound()) {
            self.accepted -= 1;
        }
    }

    /// Sends a message. A vote waits until it is on the disk: after a restart this node could give
    /// another one.
    fn send(&mut self, link: LinkId, packet: Bytes) {
        if self.unwritten.is_some() && type_of(&packet) == Some(MessageType::FailoverAuthAck) {
            self.vote = Some((link, packet));
        } else if let Some(task) = self.links.get(&link) {
            let counted = self.link_bytes.count(packet.len());
            task.send(packet, counted);
            self.sending.insert(link);
        }
    }

    /// Carries out what the bus asks for, in order. An error is `nodes.conf` that cannot be written: a vote could
    /// then be given twice, so the process must stop.
    pub async fn carry_out(&mut self) -> Result<Vec<BusOutput>, io::Error> {
        let mut outputs = Vec::new();
        while let Some(action) = self.bus.poll_action(self.now()) {
            match action {
                Action::Connect {
                    link,
                    host,
                    port,
                    limit_ms,
                } => {
                    let by_ipv6 = self.bus.myself().ip.contains(':');
                    let task = LinkTask::connect(
                        link,
                        (host, port),
                        by_ipv6,
                        self.tls.clone(),
                        Duration::from_millis(limit_ms),
                        self.events_in.clone(),
                    );
                    self.links.insert(link, task);
                }
                Action::Send { link, packet } => self.send(link, packet),
                Action::Close { link } => self.end_link(link),
                Action::Persist { text, .. } => {
                    self.persist(Bytes::from(text)).await?;
                    // Before anything else is said, or shown to the executor.
                    self.end_wait();
                    if let Some((link, vote)) = self.vote.take() {
                        self.send(link, vote);
                    }
                }
                Action::FailoverRequested { replica } => {
                    outputs.push(BusOutput::FailoverRequested(replica));
                }
                Action::ViewChanged => outputs.push(BusOutput::ViewChanged),
                Action::Publish {
                    sharded,
                    channel,
                    message,
                } => {
                    outputs.push(BusOutput::Publish {
                        sharded,
                        channel,
                        message,
                    });
                }
                Action::SlotsLost { slots } => outputs.push(BusOutput::SlotsLost(slots)),
                Action::FollowPrimary {
                    host,
                    port,
                    is_foreign,
                    ..
                } => outputs.push(BusOutput::Follow {
                    host,
                    port,
                    is_foreign,
                }),
                Action::StopFollowing { drop_data } => {
                    outputs.push(BusOutput::Lead { drop_data });
                }
                Action::PauseWrites { pause, for_ms } => {
                    outputs.push(BusOutput::PauseWrites { pause, for_ms });
                }
                Action::ResumeWrites => outputs.push(BusOutput::ResumeWrites),
            }
        }
        Ok(outputs)
    }

    /// Replaces `nodes.conf`. While there is no room for it nothing that depends on it may be said, so this waits.
    ///
    /// In a durable shard only this node's name and votes depend on it: the shard's log says who
    /// leads, and which slots are whose. Which shard it is stands beside the log. Others have to
    /// hear all that, also from a leader whose disk is full, or hangs. So such a node goes on. Its
    /// votes for other shards' replicas wait for the file.
    async fn persist(&mut self, text: Bytes) -> io::Result<()> {
        let name = self.bus.my_id();
        let goes_on = self.bus.config().saves_if_possible;
        let has_log = self.bus.config().quorum && self.name == Some(name);
        let limit = self.disk_limit();
        // The content is always synced before the rename; a file that is cut would stop the next start.
        let written = match has_log {
            // It is not waited for again and again.
            true if self.unwritten.is_some() && self.file.is_busy() => Err(conf_file::hangs()),
            true => self.file.replace_within(text, limit).await,
            false => self.file.replace(text, !goes_on).await,
        };
        self.unwritten = None;
        let Err(error) = written else {
            self.name = Some(name);
            return Ok(());
        };
        if has_log && (disk::is_full(&error) || error.kind() == io::ErrorKind::TimedOut) {
            self.unwritten = Some(Instant::now());
            let told = self.unsaved_since.map(|at| at.elapsed());
            if told.is_none_or(|ago| ago > UNSAVED_LOG_INTERVAL) {
                self.unsaved_since = Some(Instant::now());
                warn!("The cluster config file is not written yet: {error}");
            }
            return Ok(());
        }
        let step = self.file.failed_step().await;
        warn!("Could not {step} tmp cluster config file: {error}");
        if !goes_on {
            tracing::error!("Fatal: can't update cluster config file.");
            return Err(error);
        }
        let told = self.unsaved_since.map(|at| at.elapsed());
        if told.is_none_or(|ago| ago > UNSAVED_LOG_INTERVAL) {
            self.unsaved_since = Some(Instant::now());
            warn!(
                "Cluster config updated even though writing the cluster config file to disk failed."
            );
        }
        Ok(())
    }

    /// `CLUSTER SAVECONFIG`: writes `nodes.conf` now. A disk that hangs is an error, since others
    /// have to hear this node meanwhile.
    pub async fn save_conf(&mut self) -> io::Result<()> {
        let text = self.bus.nodes_conf(self.now());
        let limit = self.disk_limit();
        let saved = match self.file.is_busy() {
            // Whoever asks again and again must not keep others from hearing this node.
            true => Err(conf_file::hangs()),
            false => self.file.replace_within(text.into(), limit).await,
        };
        self.end_wait();
        saved
    }

    /// As [`Bus::take_granted`], but not later than `until`, nor while `nodes.conf` cannot be
    /// written.
    ///
    /// Others hear of the claim behind that file. If there is no room, this may be much later. The
    /// owner of the slots has let writes go on then, and would give them up for the claim.
    pub async fn take_granted(&mut self, slots: &SlotSet, until: Moment) -> bool {
        if !self.bus.config().saves_if_possible
            && let Err(error) = self.save_conf().await
        {
            warn!("No slots are taken while the cluster config file cannot be written: {error}");
            return false;
        }
        let now = self.now();
        Clock::here().now() <= until && self.bus.take_granted(slots, now)
    }

    /// A shard may have lost its quorum by this: certificates were replaced before all nodes knew
    /// the new authority.
    fn log_distrust(&mut self, what: &str) {
        let told = self.distrusted.map(|at| at.elapsed());
        if told.is_none_or(|ago| ago >= DROP_LOG_INTERVAL) {
            self.distrusted = Some(Instant::now());
            warn!(
                "No TLS with the cluster node at {what}. Both nodes need the same 'tls-cluster', \
                 and each has to know the authority of the other one's certificate \
                 ('tls-ca-cert-file')"
            );
        }
    }

    fn log_drop(&mut self, reason: DropReason) {
        if reason == DropReason::UnknownSender {
            // Part of every greeting: the other node's pings come before it is known here.
            return debug!("Dropped a message on the cluster bus: {reason}");
        }
        let (last, dropped) = self.drops.entry(reason).or_insert((Instant::now(), 0));
        *dropped += 1;
        if *dropped == 1 || last.elapsed() >= DROP_LOG_INTERVAL {
            warn!("Dropped a message on the cluster bus: {reason} ({dropped} so far)");
            *last = Instant::now();
        }
    }
}

/// How many bytes may wait to be sent on a link.
fn queue_max(link: &LinkTask) -> u64 {
    match (link.inbound(), link.unknown_peer_since()) {
        (false, _) => LINK_QUEUE_MAX_BYTES,
        (true, None) => ANSWERS_MAX_BYTES,
        (true, Some(_)) => UNKNOWN_PEERS_ANSWERS_MAX_BYTES,
    }
}

/// As the bus wants them. To it a machine that is suspended is a process that is stopped.
fn now_since(started: Moment) -> Now {
    let unix = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let mono = Clock::here().now().since(started);
    // Both go on at the same instant. A moment that is past then has the same wall-clock time
    // whenever it is told.
    let began = unix.saturating_sub(mono);
    Now {
        mono_ms: CLOCK_ORIGIN_MS + mono.as_millis() as u64,
        unix_ms: (began.as_millis() + mono.as_millis()) as u64,
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use holdfast_cluster_bus::{DownReason, ShardTruth};
    use holdfast_ids::ShardRole;
    use holdfast_raft_log::disk::{Crash, MemDisk};
    use std::path::Path;
    use tokio::time::timeout;

    const CONF: &str = "/node/nodes.conf";
    /// Nothing here takes so long.
    const LIMIT: Duration = Duration::from_secs(10);

    /// A node that has said nothing yet.
    async fn begin(disk: &MemDisk, cfg: BusConfig) -> BusNode {
        let created = disk.create_dir_all(Path::new("/node")).await;
        created.expect("a folder");
        let (files, bind) = (Arc::new(disk.clone()), ["127.0.0.1".to_owned()]);
        let started = BusNode::start(cfg, files, CONF.into(), &bind, 0, None, Tls::default());
        started.await.expect("the bus starts")
    }

    async fn start(disk: &MemDisk, cfg: BusConfig) -> BusNode {
        let mut node = begin(disk, cfg).await;
        node.carry_out().await.expect("there is room");
        node
    }

    /// The only member of a durable shard.
    async fn durable_node(disk: &MemDisk) -> BusNode {
        let cfg = BusConfig {
            quorum: true,
            node_timeout_ms: 100,
            ..BusConfig::default()
        };
        start(disk, cfg).await
    }

    /// Its log says that it leads, and has all slots. The bus goes on with that.
    async fn leads(node: &mut BusNode) {
        let now = node.now();
        let truth = ShardTruth {
            // It may have just joined it.
            shard: ShardId([7; 20]),
            role: ShardRole::Primary,
            primary: None,
            slots: SlotSet::full(),
            leaving: Vec::new(),
            claims: Vec::new(),
            put_aside: 0,
        };
        node.bus.set_self(truth, now);
        let outputs = timeout(LIMIT, node.carry_out()).await;
        let outputs = outputs.expect("it does not wait").expect("it goes on");
        assert!(outputs.contains(&BusOutput::ViewChanged));
    }

    /// Whether the file says so, too.
    fn has_slots(disk: &MemDisk) -> bool {
        let text = disk.content(Path::new(CONF)).unwrap_or_default();
        String::from_utf8_lossy(&text).contains(" 0-16383")
    }

    /// Lets time pass for the bus until something has happened.
    async fn run_until(node: &mut BusNode, has_happened: impl Fn(&BusNode) -> bool) {
        let happens = async {
            while !has_happened(node) {
                let event = node.next_event().await;
                node.on_event(event);
                node.carry_out().await.expect("the disk is well");
            }
        };
        timeout(LIMIT, happens).await.expect("it happens");
    }

    /// Others have to hear that it leads, and is there.
    #[tokio::test]
    async fn the_bus_of_a_durable_shard_goes_on_while_its_disk_hangs() {
        let disk = MemDisk::new();
        let mut node = durable_node(&disk).await;
        disk.hold_syncs(true);
        leads(&mut node).await;
        assert!(!has_slots(&disk));
        // It has waited for that disk already.
        let saved = tokio::select! {
            biased;
            saved = node.save_conf() => saved,
            () = std::future::ready(()) => panic!("it waits again"),
        };
        saved.expect_err("it says so");

        // After a restart this node would know nothing of a vote.
        let kind = (MessageType::FailoverAuthAck as u16).to_be_bytes();
        let vote = [&[0; 12][..], &kind].concat();
        node.send(LinkId(0), vote.into());
        assert!(node.vote.is_some());
        disk.hold_syncs(false);
        run_until(&mut node, |node| node.vote.is_none()).await;
        assert!(has_slots(&disk));
    }

    /// Otherwise nobody would hear of a leader whose disk is full, and it would serve nobody.
    #[tokio::test]
    async fn the_bus_of_a_durable_shard_needs_no_room() {
        let disk = MemDisk::new();
        let mut node = durable_node(&disk).await;
        disk.set_capacity(Some(0));
        leads(&mut node).await;
        assert!(!has_slots(&disk));
        disk.set_capacity(None);
        run_until(&mut node, |_| has_slots(&disk)).await;

        // Without its name it could not start again.
        disk.set_capacity(Some(0));
        let (id, shard) = (node.bus.new_node_id(), node.bus.new_shard_id());
        let now = node.now();
        node.bus.reset(Some(id), shard, now);
        let named = timeout(Duration::from_millis(100), node.carry_out()).await;
        assert!(named.is_err(), "{named:?}");
    }

    /// A node without a log, which has one slot, and is not alone.
    async fn plain_node(disk: &MemDisk) -> BusNode {
        let cfg = BusConfig {
            node_timeout_ms: 100,
            require_full_coverage: false,
            ..BusConfig::default()
        };
        let mut node = start(disk, cfg).await;
        let (slot, now) = (SlotSet::from_ranges([(0, 0)]), node.now());
        node.bus.add_slots(&slot, now).expect("a free slot");
        node.bus.meet("127.0.0.1", 1, 1, now).expect("an address");
        node.carry_out().await.expect("there is room");
        node
    }

    /// The owner of the slots would hear of it when there is room again, maybe after hours. It
    /// would delete their keys, with all that was written meanwhile.
    #[tokio::test]
    async fn no_slots_are_claimed_while_nobody_can_be_told() {
        let disk = MemDisk::new();
        let mut node = plain_node(&disk).await;
        let slots = SlotSet::from_ranges([(1, 1)]);
        let soon = Clock::here().now().after(Duration::from_secs(60));
        disk.set_capacity(Some(0));
        assert!(!node.take_granted(&slots, soon).await);
        disk.set_capacity(None);
        let past = Clock::here().now();
        assert!(!node.take_granted(&slots, past).await);
        assert!(node.take_granted(&slots, soon).await);
    }

    /// The process is killed while it replaces the file. The next one tells others what it reads,
    /// and then the power fails.
    #[tokio::test]
    async fn the_file_that_a_start_reads_outlives_a_crash() {
        let disk = MemDisk::new();
        drop(plain_node(&disk).await);
        let (conf, new) = (Path::new(CONF), Path::new("/node/new"));
        disk.set_content(new, disk.content(conf).expect("a file"));
        disk.rename(new, conf).await.expect("there it is");
        disk.kill();
        drop(begin(&disk, BusConfig::default()).await);
        disk.crash(Crash::LoseUnsynced);
        assert!(disk.content(new).is_none(), "it has its old name again");
    }

    #[tokio::test]
    async fn a_start_removes_what_an_earlier_one_has_left_of_the_file() {
        let disk = MemDisk::new();
        drop(plain_node(&disk).await);
        let left = ["/node/nodes.conf.7.tmp", "/node/other.conf.7.tmp"].map(Path::new);
        for path in left {
            disk.set_content(path, Vec::new());
        }
        drop(begin(&disk, BusConfig::default()).await);
        let stays = left.map(|path| disk.content(path).is_some());
        assert_eq!(stays, [false, true], "another node may write the other one");
    }

    /// Writes that have waited for another node's claim go on when a tick says that it is late.
    #[tokio::test]
    async fn what_has_come_is_heard_before_a_tick() {
        let mut node = plain_node(&MemDisk::new()).await;
        let reason = DropReason::BadSignature;
        for event in [BusEvent::Tick, BusEvent::Foreign(LinkId(0), reason)] {
            node.events_in.try_send(event).expect("room");
        }
        node.on_event(BusEvent::Tick);
        assert_eq!(node.bus.stats().dropped[reason.index()], 1);
    }

    /// Anybody is answered, and could have this node keep answers until its memory is full.
    #[tokio::test]
    async fn who_reads_no_answers_is_left() {
        let mut node = plain_node(&MemDisk::new()).await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.expect("a port");
        let address = listener.local_addr().expect("an address");
        let unknown_peer = tokio::net::TcpStream::connect(address).await;
        let unknown_peer = unknown_peer.expect("a connection");
        let (stream, peer) = listener.accept().await.expect("the same");
        let accepted = Accepted {
            stream: stream.into(),
            head: holdfast_cluster_bus::wire::SIGNATURE,
            peer: peer.ip(),
            local: None,
        };
        node.on_event(BusEvent::Accepted(Box::new(accepted)));
        let link = |node: &BusNode| {
            let mut links = node.links.iter();
            links.find(|(_, link)| link.inbound()).map(|(id, _)| *id)
        };
        let id = link(&node).expect("it is taken in");
        for is_kept in [true, false] {
            let answer = vec![0_u8; UNKNOWN_PEERS_ANSWERS_MAX_BYTES as usize];
            node.send(id, answer.into());
            node.on_event(BusEvent::Tick);
            assert_eq!(link(&node).is_some(), is_kept);
        }
        drop(unknown_peer);
    }

    /// The same if its process was stopped. What it hears first may be as old.
    #[tokio::test]
    async fn a_node_that_did_not_run_serves_nobody_at_first() {
        let mut node = plain_node(&MemDisk::new()).await;
        tokio::time::sleep(ABSENCE_MIN).await;
        node.on_event(BusEvent::Foreign(LinkId(0), DropReason::BadSignature));
        assert_eq!(node.bus.down_reason(), Some(DownReason::Minority));
    }

    /// `Instant` stands still for so long. Nothing has come yet, and writes are about to go on.
    #[tokio::test]
    async fn a_node_whose_machine_was_suspended_serves_nobody_at_first() {
        let mut node = plain_node(&MemDisk::new()).await;
        node.heard = Clock::here().now().before(ABSENCE_MIN);
        node.hear_all();
        assert_eq!(node.bus.down_reason(), Some(DownReason::Minority));
    }

    /// Others may have elected its replica. The first table that the executor gets says so.
    #[tokio::test]
    async fn a_node_that_has_waited_for_its_disk_serves_nobody_at_first() {
        let disk = MemDisk::new();
        let mut node = plain_node(&disk).await;
        assert_eq!(node.absence_limit(), ABSENCE_MIN);
        disk.set_capacity(Some(0));
        let (slot, now) = (SlotSet::from_ranges([(1, 1)]), node.now());
        node.bus.add_slots(&slot, now).expect("a free slot");
        let room = async {
            tokio::time::sleep(ABSENCE_MIN).await;
            disk.set_capacity(None);
        };
        let (outputs, ()) = tokio::join!(node.carry_out(), room);
        assert!(outputs.expect("room").contains(&BusOutput::ViewChanged));
        assert_eq!(node.bus.down_reason(), Some(DownReason::Minority));
    }
}
