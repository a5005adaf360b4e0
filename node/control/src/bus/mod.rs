//! Drives the cluster bus on the control thread: the listener, links, ticks and `nodes.conf`.
//!
//! [`BusNode`] owns the [`Bus`] state machine. The caller runs this loop:
//!
//! ```text
//! loop {
//!     select! {
//!         event = node.next_event() => node.on_event(event),
//!         …                         => apply a CLUSTER command or a Raft update to `node.bus`
//!     }
//!     for output in node.carry_out().await? { … }
//! }
//! ```
//!
//! All traffic between nodes shares one port. The first bytes of a connection distinguish bus links
//! from connections between shard members, which go to the Raft server (see [`link::Dispatcher`]).
//! Durable nodes with a password authenticate their links (`guard`, `access`).
//!
//! Each connection has a task that splits the stream into messages. All tasks feed one bounded
//! queue, so a flood of messages applies backpressure only to the senders. Outgoing messages wait
//! in a per-link queue, bounded by `cluster-link-sendbuf-limit` and [`queue_max`].

mod access;
mod addresses;
pub(crate) mod conf_checksum;
mod conf_file;
pub(crate) mod guard;
mod link;
pub(crate) mod node_links;

pub(crate) use link::reset_on_close;
pub(crate) use node_links::NodeLinks;

use bytes::Bytes;
use conf_file::ConfFile;
use guard::{Guard, Stance};
use holdfast_cluster_bus::bus::TICK_MS;
use holdfast_cluster_bus::wire::{DropReason, MessageType, type_of};
use holdfast_cluster_bus::{Action, Bus, BusConfig, LinkId, NodesConf, Now};
use holdfast_executor::config::plain_text;
use holdfast_executor::mailbox::Account;
use holdfast_ids::{NodeId, ShardId, SlotSet};
use holdfast_net::listen::is_absent;
use holdfast_net::tls::Tls;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::disk::{self, Disk};
use holdfast_raft_log::{Clock, Moment, Transport, ticks};
use link::{Access, Dispatcher, LinkTask, LongMessagePermits};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::{debug, info, warn};

// Every tick is passed to the bus, so the two intervals must match.
const _: () = assert!(ticks::TICK.as_millis() == TICK_MS as u128);
/// Capacity of the control thread's event queue. Links stop reading while it is full.
const EVENTS_MAX: usize = 1024;
/// Maximum number of events handled in one batch. The resulting changes are persisted and published
/// to the executor once per batch. A full batch takes a few milliseconds.
const EVENTS_AT_ONCE: usize = 64;
/// Periodic checks of all links or nodes skip one tick for this many nodes, up to the maximum.
const SWEEP_NODES_PER_TICK: usize = 8;
const SWEEP_SKIPS_MAX: usize = 15;
/// Maximum number of inbound connections: two per node of the largest cluster, plus headroom.
const ACCEPTED_MAX: usize = 4096;
/// How long a peer that speaks the bus protocol may remain unknown. A normal handshake completes
/// much sooner.
const UNKNOWN_LIMIT: Duration = Duration::from_secs(60);
/// A link is closed when its send queue exceeds this size, regardless of
/// `cluster-link-sendbuf-limit`.
pub const LINK_QUEUE_MAX_BYTES: u64 = 1 << 30;
/// Send queue limit for an inbound link. Such a link carries only replies, and a node waits for a
/// reply before its next request. A reply with gossip about every node of the largest cluster fits.
const ANSWERS_MAX_BYTES: u64 = 4 << 20;
/// Send queue limit for an unknown peer, which might keep sending requests without reading the
/// replies.
const UNKNOWN_PEERS_ANSWERS_MAX_BYTES: u64 = 1 << 20;
/// Minimum interval between log messages about dropped messages, per reason.
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between warnings that `nodes.conf` cannot be written.
const UNSAVED_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Retry interval for writing `nodes.conf` while the disk is full or hung.
const CONF_RETRY: Duration = Duration::from_secs(1);
/// Lower bound on [`BusNode::absence_limit`], which is otherwise `cluster-node-timeout`.
const ABSENCE_MIN: Duration = Duration::from_secs(1);
/// Divisor for the timeout of non-essential disk writes. The control loop waits for such a write
/// for at most [`BusNode::absence_limit`] / `DISK_PART`, so that it resumes well before other nodes
/// consider this node failed.
const DISK_PART: u32 = 4;
/// Maximum size of a `nodes.conf` that can be loaded.
pub const CONF_MAX_BYTES: u64 = 64 << 20;
/// Initial value of the monotonic clock, so that times before startup are representable.
const CLOCK_ORIGIN_MS: u64 = 1_000_000_000;

/// An event returned by [`BusNode::next_event`] and handled by [`BusNode::on_event`].
#[derive(Debug)]
pub enum BusEvent {
    /// [`TICK_MS`] milliseconds have elapsed.
    Tick,
    /// A peer connected and speaks the bus protocol.
    Accepted(Box<Accepted>),
    /// An outbound connection was established. Holds the remote and local addresses, and the
    /// node that has authenticated, if any.
    Connected(LinkId, Option<IpAddr>, Option<IpAddr>, Option<NodeId>),
    Packet(LinkId, Bytes),
    /// The peer on an authenticated link has reported whether its bus is closed.
    Stance(LinkId, u8),
    Foreign(LinkId, DropReason),
    /// A connection closed or could not be established.
    Closed(LinkId),
    /// An outbound connection failed with a TLS error. Holds the peer's address and the cause.
    Distrusted(LinkId, String),
    /// An outbound connection failed because this host name does not resolve.
    Unresolved(LinkId, String),
}

/// An inbound connection that was dispatched to the bus.
pub struct Accepted {
    stream: Transport,
    /// The bytes already read from the stream.
    head: Vec<u8>,
    peer: IpAddr,
    local: Option<IpAddr>,
    /// The node that has authenticated, if any.
    node: Option<NodeId>,
    /// How many unknown peers the budget of descriptors allowed when this one connected.
    unknown_peers_max: usize,
}

impl std::fmt::Debug for Accepted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Accepted({})", self.peer)
    }
}

/// An action that [`BusNode::carry_out`] leaves to the rest of the server.
pub type BusOutput = Action;

/// An error that prevented the bus from starting.
#[derive(Debug, thiserror::Error)]
pub enum BusStartError {
    /// `nodes.conf` cannot be read or written.
    #[error("cluster config file {0}: {1}")]
    Io(PathBuf, io::Error),
    /// `nodes.conf` is malformed. It is not recreated, because it holds this node's ID and votes.
    #[error(
        "cluster config file {0}: {1}. The file is damaged. Correct it or, if other nodes have \
         the data, move this node's directory away and add it as a new node. See docs/recovery.md"
    )]
    Conf(PathBuf, holdfast_cluster_bus::ConfError),
    /// Listening on the bus port failed.
    #[error("cluster bus port {0}: {1}")]
    Listen(u16, io::Error),
}

/// This node's bus state machine, together with its links and `nodes.conf`.
#[derive(Debug)]
pub struct BusNode {
    /// The state machine. Callers may mutate it between [`BusNode::next_event`] and
    /// [`BusNode::carry_out`].
    pub bus: Bus,
    file: ConfFile,
    /// When the last warning about an unsaved `nodes.conf` was logged.
    unsaved_since: Option<Instant>,
    /// The node ID currently stored in `nodes.conf`.
    name: Option<NodeId>,
    /// Set while `nodes.conf` is out of date because the disk is full or hung. Holds the time of
    /// the last failed write, from which the retry is scheduled.
    unwritten: Option<Instant>,
    /// A failover vote that must not be sent until it is recorded in `nodes.conf`. A newer vote
    /// replaces it.
    vote: Option<(LinkId, Bytes)>,
    /// When the last event, including ticks, was handled. This clock keeps running while the
    /// machine is suspended.
    heard: Moment,
    events: mpsc::Receiver<BusEvent>,
    events_in: mpsc::Sender<BusEvent>,
    /// Whether a tick was dequeued after the last batch of events and is still to be delivered.
    ticked: bool,
    ticks_until_sweep: usize,
    links: BTreeMap<LinkId, LinkTask>,
    /// Links whose send queue may be non-empty.
    sending: BTreeSet<LinkId>,
    /// Total bytes queued for sending on all links.
    pub link_bytes: Account,
    accepted: usize,
    helpers: Vec<JoinHandle<()>>,
    started: Moment,
    drops: BTreeMap<DropReason, (Instant, u64)>,
    /// When a TLS failure with another node was last logged.
    distrusted: Option<Instant>,
    unresolved: addresses::UnresolvedNames,
    tls: Tls,
    dispatcher: Dispatcher,
    permits: LongMessagePermits,
    guard: Option<Arc<Guard>>,
}

impl Drop for BusNode {
    fn drop(&mut self) {
        for helper in &self.helpers {
            helper.abort();
        }
    }
}

impl BusNode {
    /// Loads `nodes.conf`, or creates a new configuration with fresh IDs, and listens on
    /// `port` on every address in `bind`.
    ///
    /// A new configuration uses `id` if given, for a node whose log already has an ID.
    /// `port` may differ from the announced port.
    pub async fn start(
        cfg: BusConfig,
        disk: Arc<dyn Disk>,
        conf_path: PathBuf,
        bind: &[String],
        port: u16,
        id: Option<NodeId>,
        tls: Tls,
    ) -> Result<BusNode, BusStartError> {
        let started = Clock::here().now();
        let now = now_since(started);
        let at_conf = |error| BusStartError::Io(conf_path.clone(), error);
        if let (Some(dir), Some(file)) = (conf_path.parent(), conf_path.file_name()) {
            // Remove only this file's temporary files, since other nodes may share the directory.
            disk::remove_temporary(&*disk, dir, Some(file)).await;
        }
        let text = match disk.stat(&conf_path).await.map_err(at_conf)? {
            Some(_) => {
                // The previous process may have been killed between renaming the file and syncing
                // the directory. Make the rename durable before announcing the file's contents to
                // other nodes.
                if let Some(dir) = conf_path.parent() {
                    disk.sync_dir(dir).await.map_err(at_conf)?;
                }
                let read = disk::read_all(&*disk, &conf_path, CONF_MAX_BYTES).await;
                read.map_err(at_conf)?
            }
            None => Vec::new(),
        };
        let text = plain_text(&text).map_err(|reason| at_conf(io::Error::other(reason)))?;
        let text = String::from_utf8_lossy(&text);

        let is_new = NodesConf::is_blank(&text);
        let bus = if is_new {
            let id = id.unwrap_or_else(|| NodeId(rand::random()));
            info!("No cluster configuration found, I'm {id}");
            Bus::new(cfg, id, ShardId(rand::random()), rand::random(), now)
        } else {
            let mut conf = NodesConf::parse(&text)
                .map_err(|error| BusStartError::Conf(conf_path.clone(), error))?;
            if cfg.announce_ip.is_empty() {
                addresses::forget_lost_address(&mut conf, bind);
            }
            let bus = Bus::restore(cfg, &conf, rand::random(), now);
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
            ticks_until_sweep: 0,
            links: BTreeMap::new(),
            sending: BTreeSet::new(),
            link_bytes: Account::default(),
            accepted: 0,
            helpers: Vec::new(),
            started,
            drops: BTreeMap::new(),
            distrusted: None,
            unresolved: addresses::UnresolvedNames::default(),
            dispatcher: Dispatcher::new(tls.clone(), node_events),
            permits: LongMessagePermits::default(),
            guard: None,
            tls,
        };
        let mut listening = 0;
        for address in bind {
            // As in `valkey.conf`, a "-" prefix marks an address that may be unavailable on this
            // machine.
            let (host, optional) = match address.strip_prefix('-') {
                Some(host) => (host, true),
                None => (address.as_str(), false),
            };
            match link::listen(host, port).await {
                Ok(listener) => {
                    let accept = link::accept(listener, node.dispatcher.clone());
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

    /// Returns the current time in the bus's representation.
    pub fn now(&self) -> Now {
        now_since(self.started)
    }

    /// Returns how long this node's loop may be blocked before other nodes consider the node
    /// failed.
    pub fn absence_limit(&self) -> Duration {
        Duration::from_millis(self.bus.config().node_timeout_ms).max(ABSENCE_MIN)
    }

    /// Returns the timeout for disk writes that the loop can continue without.
    fn disk_limit(&self) -> Duration {
        self.absence_limit() / DISK_PART
    }

    /// Notifies the bus if the control loop has been stalled for at least
    /// [`BusNode::absence_limit`], after which other nodes may consider this node failed. Call this
    /// whenever the loop may have been blocked on the disk or the executor, or the process may have
    /// been stopped.
    pub fn end_wait(&mut self) {
        let moment = Clock::here().now();
        if moment.since(self.heard) >= self.absence_limit() {
            self.heard = moment;
            let now = self.now();
            self.bus.on_absence(now);
        }
    }

    /// Waits for the next event. This method is cancel safe.
    pub async fn next_event(&mut self) -> BusEvent {
        if std::mem::take(&mut self.ticked) {
            return BusEvent::Tick;
        }
        // The channel never closes, because `self` holds a sender.
        self.events.recv().await.unwrap_or(BusEvent::Tick)
    }

    /// Handles a batch of queued events, stopping at the next tick. Must be followed by
    /// [`BusNode::carry_out`].
    ///
    /// Batching matters while a large cluster forms or partly fails, when each of hundreds of
    /// messages changes `nodes.conf` and the routing table.
    pub fn handle_batch(&mut self) {
        for _ in 1..varied(EVENTS_AT_ONCE, 1) {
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

    /// Passes an event to the bus. Must be followed by [`BusNode::carry_out`].
    pub fn on_event(&mut self, event: BusEvent) {
        // Report any stall first, before the bus sees messages that arrived during it.
        self.end_wait();
        if matches!(event, BusEvent::Tick) && !self.bus.config().quorum {
            self.handle_queued();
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
                    self.disconnect(id, now);
                }
                if self.unwritten.is_some_and(|at| at.elapsed() > CONF_RETRY) {
                    self.bus.save_again();
                }
                match self.is_sweep_due() {
                    true => self.sweep(now),
                    false => self.ticks_until_sweep -= 1,
                }
                self.bus.on_tick(now);
            }
            BusEvent::Accepted(accepted) if !self.admits(&accepted) => {}
            BusEvent::Accepted(accepted) => {
                // Evict the oldest unknown peer, so that unknown peers cannot lock out real nodes.
                while let (Some((oldest, _)), count) = self.unknown_peers()
                    && count >= accepted.unknown_peers_max
                {
                    self.disconnect(oldest, now);
                }
                if self.accepted >= ACCEPTED_MAX {
                    return; // Dropping the stream closes it.
                }
                let local = accepted.local.map(|ip| ip.to_string());
                let peer = accepted.peer.to_string();
                let id = self.bus.on_accepted(&peer, &local.unwrap_or_default(), now);
                self.accepted += 1;
                let access = match accepted.node {
                    Some(node) => Access::Authenticated(node, None),
                    None => Access::Anonymous(Instant::now()),
                };
                let task =
                    LinkTask::accepted(id, *accepted, self.permits.clone(), self.events_in.clone());
                self.links.insert(id, task);
                self.set_access(id, access);
            }
            BusEvent::Connected(id, peer, local, node) => {
                if !self.on_established(id, node) {
                    return self.disconnect(id, now);
                }
                let text = |ip: Option<IpAddr>| ip.map(|ip| ip.to_string()).unwrap_or_default();
                self.bus.on_connected(id, &text(peer), &text(local), now);
            }
            BusEvent::Packet(id, packet) => {
                match self.bus.on_packet(id, &packet, now) {
                    Ok(()) if self.bus.is_of_known_node(id) => {
                        if let Some(link) = self.links.get_mut(&id) {
                            link.trust();
                        }
                    }
                    Ok(()) => {}
                    Err(reason) => self.log_drop(reason),
                }
                self.note_invited(id, &packet);
            }
            BusEvent::Stance(id, byte) => {
                if let Some(link) = self.links.get_mut(&id)
                    && let Access::Authenticated(_, stance) = &mut link.access
                {
                    let told = *stance.insert(Stance::of_byte(byte));
                    // A joining node must close before it answers the peer's next message.
                    match told {
                        Stance::Undecided => self.review_gossip(),
                        Stance::Closed | Stance::HasGuests | Stance::NoPassword => {
                            if !self.is_closed() {
                                self.review_access();
                            }
                        }
                    }
                }
            }
            BusEvent::Foreign(id, reason) => {
                self.bus.count_dropped(reason);
                self.log_drop(reason);
                self.disconnect(id, now);
            }
            BusEvent::Closed(id) => self.disconnect(id, now),
            BusEvent::Unresolved(id, host) => {
                self.unresolved.log(host, Instant::now());
                self.disconnect(id, now);
            }
            BusEvent::Distrusted(id, what) => {
                self.log_distrust(&what);
                self.disconnect(id, now);
            }
        }
    }

    /// Returns whether the next tick includes the checks whose cost grows with the cluster.
    pub(crate) fn is_sweep_due(&self) -> bool {
        self.ticks_until_sweep == 0
    }

    fn sweep(&mut self, now: Now) {
        self.ticks_until_sweep = SWEEP_SKIPS_MAX.min(self.bus.node_count() / SWEEP_NODES_PER_TICK);
        while let Some((id, since)) = self.unknown_peers().0
            && since.elapsed() > UNKNOWN_LIMIT
        {
            self.disconnect(id, now);
        }
        self.review_access();
        for _ in 0..=self.ticks_until_sweep {
            if !self.probe() {
                break;
            }
        }
    }

    /// Handles all events queued so far. Must be followed by [`BusNode::carry_out`].
    ///
    /// Under `durability async`, a node that is handing a slot to another node pauses writes to it.
    /// The pause lasts until the other node announces that it owns the slot, or until a timeout
    /// expires. Call this before resuming writes on that timeout, for two reasons:
    ///
    /// - If the loop was blocked on the disk, the announcement may already be queued. Writes
    ///   accepted before it is handled would be lost.
    /// - If the machine was suspended, the announcement may have been missed. This method detects
    ///   the suspension, and the node then stops serving until the other nodes have responded.
    pub fn handle_queued(&mut self) {
        self.end_wait();
        for _ in 0..self.events.len() {
            match self.events.try_recv() {
                // Ticks can be dropped, since more will follow.
                Ok(BusEvent::Tick) => {}
                Ok(event) => self.on_event(event),
                Err(_) => return,
            }
        }
    }

    /// Returns the oldest inbound link from an unknown peer, and the number of such links.
    fn unknown_peers(&self) -> (Option<(LinkId, Instant)>, usize) {
        let mut count = 0;
        let unknown_peers = self.links.iter().filter(|(_, link)| link.inbound());
        let unknown_peers = unknown_peers
            .filter_map(|(id, link)| Some((*id, link.unknown_peer_since()?)))
            .inspect(|_| count += 1);
        let oldest = unknown_peers.min_by_key(|(_, since)| *since);
        (oldest, count)
    }

    /// Closes a link that the bus still knows.
    fn disconnect(&mut self, id: LinkId, now: Now) {
        self.end_link(id);
        self.bus.on_disconnected(id, now);
    }

    fn end_link(&mut self, id: LinkId) {
        if self.links.remove(&id).is_some_and(|link| link.inbound()) {
            self.accepted -= 1;
        }
    }

    /// Sends a message. While `nodes.conf` is out of date, a failover vote is held back until the
    /// file has been written. Otherwise this node could forget the vote in a restart and vote
    /// twice.
    fn send(&mut self, link: LinkId, packet: Bytes) {
        if self.unwritten.is_some() && type_of(&packet) == Some(MessageType::FailoverAuthAck) {
            self.vote = Some((link, packet));
        } else if let Some(task) = self.links.get(&link) {
            let counted = self.link_bytes.charge(packet.len());
            task.send(packet, counted);
            self.sending.insert(link);
        }
    }

    /// Executes the bus's pending actions in order.
    ///
    /// An error means that `nodes.conf` could not be written. The process must then stop, because
    /// it could otherwise vote twice.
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
                        (self.tls.clone(), self.authentication(link)),
                        Duration::from_millis(limit_ms),
                        self.events_in.clone(),
                    );
                    self.links.insert(link, task);
                }
                Action::Send { link, packet } => self.send(link, packet),
                Action::Close { link } => self.end_link(link),
                Action::Persist { text, .. } => {
                    self.persist(Bytes::from(text)).await?;
                    // The write may have blocked. Check for a stall before sending anything else or
                    // updating the executor.
                    self.end_wait();
                    if let Some((link, vote)) = self.vote.take() {
                        self.send(link, vote);
                    }
                }
                output => outputs.push(output),
            }
        }
        Ok(outputs)
    }

    /// Replaces `nodes.conf`. Normally this waits while the disk is full, because no message that
    /// depends on the file may be sent before it is written.
    ///
    /// A member of a durable shard does not wait for a full or hung disk once its node ID is in the
    /// file. Its leadership and slots are recorded in the Raft log and its shard ID is stored next
    /// to the log, so it can announce them without the file. It must keep doing so, or other nodes
    /// would not learn that it is the leader. Only its votes in other shards' failover elections
    /// depend on the file, and those are held back until a write succeeds.
    async fn persist(&mut self, text: Bytes) -> io::Result<()> {
        let name = self.bus.my_id();
        let goes_on = self.bus.config().saves_if_possible;
        let has_log = self.bus.config().quorum && self.name == Some(name);
        let limit = self.disk_limit();
        // The content is always synced before the rename, because a truncated file would prevent
        // the next start.
        let written = match has_log {
            // Do not wait again for a write that has already timed out.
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
            if is_due(&mut self.unsaved_since, UNSAVED_LOG_INTERVAL) {
                warn!("The cluster config file has not been written yet: {error}");
            }
            return Ok(());
        }
        let step = self.file.failed_step().await;
        warn!("Could not {step} tmp cluster config file: {error}");
        if !goes_on {
            tracing::error!("Fatal: can't update cluster config file.");
            return Err(error);
        }
        if is_due(&mut self.unsaved_since, UNSAVED_LOG_INTERVAL) {
            warn!(
                "Cluster config updated even though writing the cluster config file to disk failed."
            );
        }
        Ok(())
    }

    /// Writes `nodes.conf` immediately, for `CLUSTER SAVECONFIG`. Fails if the disk hangs, because
    /// this node must stay responsive on the bus.
    pub async fn save_conf(&mut self) -> io::Result<()> {
        let text = self.bus.nodes_conf(self.now());
        let limit = self.disk_limit();
        let saved = match self.file.is_busy() {
            // Fail fast, so that repeated calls cannot silence this node on the bus.
            true => Err(conf_file::hangs()),
            false => self.file.replace_within(text.into(), limit).await,
        };
        self.end_wait();
        saved
    }

    /// Takes ownership of slots that their current owner has agreed to migrate to this node.
    /// Returns `false` if the deadline `until` has passed, `nodes.conf` cannot be written, or
    /// [`Bus::take_granted`] refuses.
    ///
    /// The file is test-written first because the new ownership is only announced once it is on
    /// disk, which could be much later if the disk is full. By then the old owner would have
    /// resumed accepting writes, and it would discard those writes when the announcement arrives.
    pub async fn take_granted(&mut self, slots: &SlotSet, until: Moment) -> bool {
        if !self.bus.config().saves_if_possible
            && let Err(error) = self.save_conf().await
        {
            warn!("Not claiming slots while the cluster config file cannot be written: {error}");
            return false;
        }
        let now = self.now();
        Clock::here().now() <= until && self.bus.take_granted(slots, now)
    }

    /// Logs a rate-limited warning about a TLS failure. Such failures can cost a shard its quorum,
    /// for example when certificates are replaced before all nodes trust the new CA.
    fn log_distrust(&mut self, what: &str) {
        if is_due(&mut self.distrusted, DROP_LOG_INTERVAL) {
            warn!(
                "No TLS with the cluster node at {what}. Both nodes need the same 'tls-cluster' \
                 setting, and each must trust the CA of the other's certificate \
                 ('tls-ca-cert-file')"
            );
        }
    }

    fn log_drop(&mut self, reason: DropReason) {
        if reason == DropReason::UnknownSender {
            // Normal during a handshake: the peer's pings arrive before it is known here.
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

/// Returns whether a message that was `last` logged may be logged again, and if so records it.
fn is_due(last: &mut Option<Instant>, interval: Duration) -> bool {
    let is_due = last.is_none_or(|at| at.elapsed() >= interval);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// Returns the maximum size of a link's send queue, in bytes.
fn queue_max(link: &LinkTask) -> u64 {
    match (link.inbound(), link.unknown_peer_since()) {
        (false, _) => LINK_QUEUE_MAX_BYTES,
        (true, None) => ANSWERS_MAX_BYTES,
        (true, Some(_)) => UNKNOWN_PEERS_ANSWERS_MAX_BYTES,
    }
}

/// Returns the current time in the bus's representation. Time spent suspended counts, so the bus
/// treats a suspended machine like a stopped process.
fn now_since(started: Moment) -> Now {
    let unix = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let mono = Clock::here().now().since(started);
    // Make both clocks advance to the next millisecond at the same instant, so that a past
    // monotonic time always maps to the same wall-clock time.
    let began = unix.saturating_sub(mono);
    Now {
        mono_ms: CLOCK_ORIGIN_MS + mono.as_millis() as u64,
        unix_ms: (began.as_millis() + mono.as_millis()) as u64,
    }
}

#[cfg(all(test, not(madsim)))]
mod tests;
