//! The cluster component of the control thread: the bus, `CLUSTER` commands, the routing table and
//! pub/sub messages.
//!
//! [`ClusterHost`] connects [`BusNode`] and [`ClusterCtl`] to the executor. The caller (see
//! `event_loop`) runs this loop and passes in the shard's [`ShardControl`]:
//!
//! ```text
//! loop {
//!     select! {
//!         event = host.next_event() => host.on_event(event, &mut shard),
//!         ToControl::Command { … }  => host.on_command(token, argv, client, &mut shard),
//!         a shard request completes => host.complete(token, result),
//!         the log's state changes   => host.node.bus.set_self(…),
//!     }
//!     host.settle().await?;
//! }
//! ```
//!
//! The loop never blocks on the executor, so a long script cannot make this node look dead.
//! Messages that do not fit into the executor's queue are buffered in [`ClusterHost`] and retried
//! on the next iteration.

use super::{
    Call, ClusterCtl, ClusterOptions, EndpointType, Outcome, ShardControl, ShardError, Token,
    last_known_routing, next_routing,
};
use crate::bus::{BusEvent, BusNode, BusStartError};
use crate::names::Resolver;
use crate::reply::is_command;
use bytes::Bytes;
use holdfast_cluster_bus::{Action, Bus, BusConfig, Now};
use holdfast_executor::config::{Config, is_host_name, is_plain};
use holdfast_executor::core::routing::Routing;
use holdfast_executor::mailbox::{
    ClientInfo, DeferredToken, ExecutorGone, ExecutorHandle, ToExecutor,
};
use holdfast_executor::migration::exec::PauseId;
use holdfast_executor::replication::replica::StreamFacts;
use holdfast_executor::requests::{
    AdoptPlainImport, Ask, CountLinkBytes, EndTakeoverPause, FollowInCluster, LeadInCluster,
    LookForSetslot, LoseSlots, PauseForTakeover, ResumeSlots, SendOnImport, SendSetslot,
    ShowStreamIn,
};
use holdfast_ids::{JobId, NodeId, SlotRanges};
use holdfast_net::tls::Tls;
use holdfast_raft_log::Moment;
use holdfast_raft_log::disk::Disk;
use holdfast_resp::write;
use holdfast_slot_migration::LinkMessage;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Maximum number of pub/sub messages buffered for the executor. The oldest are dropped, as for a
/// slow subscriber.
const PUBLISH_WAITING_MAX: usize = 4096;
/// Interval for polling whether replicas have acknowledged a command.
const REPLICAS_ASKED: Duration = Duration::from_millis(1);

/// A command together with the keyspace state that it depends on.
#[derive(Debug)]
pub struct LookedUp {
    token: DeferredToken,
    argv: Vec<Bytes>,
    client: ClientInfo,
    keyspace_empty: bool,
    keys_in_slot: u64,
    /// Whether the replicas acknowledged the command, or `None` if it has not been sent to them.
    replicated: Option<bool>,
}

/// An event returned by [`ClusterHost::next_event`] and handled by [`ClusterHost::on_event`].
#[derive(Debug)]
pub enum HostEvent {
    Bus(BusEvent),
    /// The keyspace state or the IP address that a command needs has been looked up.
    LookedUp(LookedUp),
    /// Writes are paused for a takeover. Holds the pause ID and the final replication offset.
    Paused(u64, u64),
}

/// The kinds of slot migration jobs that are running under `durability async`. `CLUSTER SETSLOT` is
/// rejected while any are.
#[derive(Debug, Default)]
pub struct RunningJobs {
    pub imports: AtomicBool,
    pub exports: AtomicBool,
}

impl RunningJobs {
    /// Returns the encoded error reply if `argv` is `CLUSTER SETSLOT` and a job is running.
    fn refusal(&self, argv: &[Bytes]) -> Option<&'static [u8]> {
        if !is_command(argv, &["cluster", "setslot"]) {
            return None;
        }
        if self.imports.load(Ordering::Relaxed) {
            return Some(b"-ERR Slot import in progress.\r\n");
        }
        let exports = self.exports.load(Ordering::Relaxed);
        exports.then_some(b"-ERR Slot export in progress.\r\n")
    }
}

/// Connects the bus and the `CLUSTER` commands to the executor. See the module documentation.
#[derive(Debug)]
pub struct ClusterHost {
    /// The bus. Call [`ClusterHost::settle`] after changing it.
    pub node: BusNode,
    pub ctl: ClusterCtl,
    pub jobs: Arc<RunningJobs>,
    executor: ExecutorHandle,
    clients: BTreeMap<Token, DeferredToken>,
    /// Clients waiting for `CLUSTER SAVECONFIG`. The write is deferred to [`ClusterHost::settle`],
    /// the only method that may block on the disk. This node could be failed over during a long
    /// wait, and only a wait inside `settle` makes the executor stop serving clients.
    saving: Vec<DeferredToken>,
    /// Messages that must reach the executor before the next routing table.
    first: VecDeque<ToExecutor>,
    /// Requests to follow a primary, sent to the executor after the next routing table.
    follow: VecDeque<ToExecutor>,
    replies: VecDeque<ToExecutor>,
    publishes: VecDeque<ToExecutor>,
    /// The latest routing table.
    table: Option<Arc<Routing>>,
    routing_due: bool,
    failover_to: Option<NodeId>,
    /// The port that the bus listens on.
    listen_port: u16,
    looked_up: mpsc::UnboundedReceiver<LookedUp>,
    looked_up_in: mpsc::UnboundedSender<LookedUp>,
    /// The state of this node's data and replication stream.
    stream: StreamNews,
    paused: mpsc::UnboundedReceiver<(u64, u64)>,
    paused_in: mpsc::UnboundedSender<(u64, u64)>,
    resolver: Resolver,
}

/// Replication state published by the executor, and when it last showed activity from the primary.
#[derive(Debug, Default)]
struct StreamNews {
    facts: Arc<StreamFacts>,
    heard: u64,
    heard_at_ms: Option<u64>,
}

impl StreamNews {
    /// Reports the replication state to the bus. Called at least several times per second.
    fn tell(&mut self, bus: &mut Bus, now: Now) {
        let is_loading = self.facts.is_loading();
        let (offset, heard) = (self.facts.offset(), self.facts.heard());
        bus.set_incomplete(self.facts.is_incomplete());
        if !bus.is_plain_replica() {
            // In a durable shard the Raft log decides failovers, so the bus needs only the offset.
            return bus.set_offset(offset);
        }
        if !self.facts.has_data() {
            // The replica has no data yet, or has dropped it and may be loading.
            self.heard_at_ms = None;
        } else if heard != self.heard {
            (self.heard, self.heard_at_ms) = (heard, Some(now.mono_ms));
        }
        bus.set_loading(is_loading);
        bus.set_linked(self.facts.can_take_over());
        let silent_ms = self.heard_at_ms.map(|at| now.mono_ms.saturating_sub(at));
        bus.set_replica_state(offset, silent_ms, now);
    }

    /// Prepares a step in which the bus may promote a plain replica: a full sync cannot discard the
    /// data until the end of [`ClusterHost::settle`], and the bus learns if one already has. After
    /// a promotion these facts are replaced, so they stay reserved until the executor follows suit.
    fn reserve(&mut self, bus: &mut Bus, now: Now) {
        if bus.is_plain_replica() {
            self.facts.set_reserved(true);
            self.tell(bus, now);
        }
    }
}

/// Returns the address in a `CLUSTER MEET` command, if it is a host name.
fn host_to_meet(argv: &[Bytes]) -> Option<String> {
    let [_, subcommand, host, _port, ..] = argv else {
        return None;
    };
    let is_meet = subcommand.eq_ignore_ascii_case(b"meet");
    let host = std::str::from_utf8(host).ok()?;
    (is_meet && is_host_name(host)).then(|| host.to_owned())
}

fn port_of(config: &Config, name: &str) -> u16 {
    u16::try_from(config.int(name)).unwrap_or(0)
}

fn first_nonzero(ports: [u16; 2]) -> u16 {
    ports.into_iter().find(|port| *port != 0).unwrap_or(0)
}

/// Derives the bus settings from the server configuration.
fn bus_config(config: &Config) -> BusConfig {
    let port = port_of(config, "port");
    let text = |name: &str| config.get(name).to_owned();
    let number = |name: &str| u64::try_from(config.int(name)).unwrap_or(0);
    BusConfig {
        node_timeout_ms: number("cluster-node-timeout").max(1),
        ping_interval_ms: Some(number("cluster-ping-interval")).filter(|interval| *interval != 0),
        require_full_coverage: config.yes("cluster-require-full-coverage"),
        blacklist_ttl_s: number("cluster-blacklist-ttl"),
        gossip_percent: u8::try_from(config.int("cluster-message-gossip-perc")).unwrap_or(10),
        link_sendbuf_limit: config.size("cluster-link-sendbuf-limit") as u64,
        announce_ip: text("cluster-announce-ip"),
        port: first_nonzero([port_of(config, "cluster-announce-port"), port]),
        tls_port: first_nonzero([
            port_of(config, "cluster-announce-tls-port"),
            port_of(config, "tls-port"),
        ]),
        tls: config.yes("tls-cluster"),
        bus_port: first_nonzero([
            port_of(config, "cluster-announce-bus-port"),
            config.cluster_port(),
        ]),
        hostname: text("cluster-announce-hostname"),
        human_nodename: text("cluster-announce-human-nodename"),
        // The directive accepts any text, so ignore values that could not be parsed back from
        // `nodes.conf`.
        availability_zone: Some(text("availability-zone"))
            .filter(|zone| is_plain(zone))
            .unwrap_or_default(),
        client_ipv4: text("cluster-announce-client-ipv4"),
        client_ipv6: text("cluster-announce-client-ipv6"),
        client_port: port_of(config, "cluster-announce-client-port"),
        client_tls_port: port_of(config, "cluster-announce-client-tls-port"),
        no_failover: config.yes("cluster-replica-no-failover"),
        replica_validity_factor: number("cluster-replica-validity-factor"),
        stream_ping_ms: number("repl-ping-replica-period") * 1000,
        manual_failover_timeout_ms: number("cluster-manual-failover-timeout"),
        migration_barrier: config.size("cluster-migration-barrier"),
        allow_replica_migration: config.yes("cluster-allow-replica-migration"),
        tls_replication: config.yes("tls-replication"),
        quorum: config.get("durability") == "quorum",
        witness: config.yes("witness"),
        server: config.has_bus() && !config.yes("cluster-enabled"),
        admission_digest: config.admission_digest(),
        sentinel_port: port_of(config, "sentinel-port"),
        saves_if_possible: config.get("cluster-config-save-behavior") == "best-effort"
            && config.get("durability") != "quorum",
    }
}

/// Derives the [`ClusterOptions`] from the server configuration.
fn cluster_options(config: &Config) -> ClusterOptions {
    ClusterOptions {
        endpoint: match config.get("cluster-preferred-endpoint-type") {
            "hostname" => EndpointType::Hostname,
            "unknown-endpoint" => EndpointType::Unknown,
            _ => EndpointType::Ip,
        },
        reads_when_down: config.yes("cluster-allow-reads-when-down"),
        pubsubshard_when_down: config.yes("cluster-allow-pubsubshard-when-down"),
    }
}

impl ClusterHost {
    /// Loads or creates `nodes.conf` and listens on the bus port. `id` is the node ID from the
    /// shard's log, if there is one.
    pub async fn start(
        config: &Config,
        disk: Arc<dyn Disk>,
        executor: ExecutorHandle,
        id: Option<NodeId>,
        tls: Tls,
    ) -> Result<ClusterHost, BusStartError> {
        let bind: Vec<String> = config
            .get("bind")
            .split_whitespace()
            .map(str::to_owned)
            .collect();
        let conf_path = crate::settings::nodes_conf(config);
        let bus = bus_config(config);
        let port = config.cluster_port();
        let node = BusNode::start(bus, disk, conf_path, &bind, port, id, tls).await?;
        let ctl = ClusterCtl::new(cluster_options(config));
        let mut host = ClusterHost::over(node, ctl, executor, port);
        let link_bytes = host.node.link_bytes.clone();
        host.request(CountLinkBytes(link_bytes));
        host.watch_stream_again();
        Ok(host)
    }

    fn over(
        node: BusNode,
        ctl: ClusterCtl,
        executor: ExecutorHandle,
        listen_port: u16,
    ) -> ClusterHost {
        let (looked_up_in, looked_up) = mpsc::unbounded_channel();
        let (paused_in, paused) = mpsc::unbounded_channel();
        ClusterHost {
            node,
            ctl,
            jobs: Arc::default(),
            executor,
            clients: BTreeMap::new(),
            saving: Vec::new(),
            first: VecDeque::new(),
            follow: VecDeque::new(),
            replies: VecDeque::new(),
            publishes: VecDeque::new(),
            table: None,
            routing_due: true,
            failover_to: None,
            listen_port,
            looked_up,
            looked_up_in,
            stream: StreamNews::default(),
            paused,
            paused_in,
            resolver: Resolver::new(),
        }
    }

    /// Resets the replication state, which no longer describes this node's data.
    fn watch_stream_again(&mut self) {
        self.stream = StreamNews::default();
        let facts = self.stream.facts.clone();
        self.request(ShowStreamIn(facts));
    }

    /// Queues a request for the executor, to be delivered after the latest routing table.
    fn request(&mut self, ask: impl Ask) {
        self.replies.push_back(ToExecutor::request(ask));
    }

    /// Waits for the next event. This method is cancel safe.
    pub async fn next_event(&mut self) -> HostEvent {
        tokio::select! {
            biased;
            Some(command) = self.looked_up.recv() => HostEvent::LookedUp(command),
            Some((pause, end)) = self.paused.recv() => HostEvent::Paused(pause, end),
            event = self.node.next_event() => HostEvent::Bus(event),
        }
    }

    pub fn on_event(&mut self, event: HostEvent, shard: &mut dyn ShardControl) {
        let now = self.node.now();
        self.stream.reserve(&mut self.node.bus, now);
        match event {
            HostEvent::Bus(event) => {
                let tick = matches!(event, BusEvent::Tick);
                if tick {
                    self.stream.tell(&mut self.node.bus, now);
                }
                self.node.on_event(event);
                if tick {
                    let now = self.node.now();
                    for done in self.ctl.on_tick(&mut self.node.bus, shard, now) {
                        self.reply(done.token, done.reply);
                    }
                } else {
                    self.node.handle_batch();
                }
            }
            HostEvent::LookedUp(command) => {
                let (client, is_last) = (command.token, command.replicated.is_some());
                self.run(command, shard);
                if is_last {
                    // Resume writes only after the executor has the table with the slot's new
                    // owner.
                    self.request(ResumeSlots(PauseId::Command(client)));
                }
            }
            HostEvent::Paused(pause, end) => self.node.bus.on_writes_paused(pause, end, now),
        }
    }

    /// Handles a client's `CLUSTER` command. Also handles `INFO`, for which the executor passes the
    /// reply text before and after the `# Cluster Info` fields as two arguments.
    pub fn on_command(
        &mut self,
        token: DeferredToken,
        argv: Vec<Bytes>,
        client: ClientInfo,
        shard: &mut dyn ShardControl,
    ) {
        let mut command = LookedUp {
            token,
            argv,
            keyspace_empty: false,
            // This count may become stale, so the keys are counted again before the slot is
            // assigned to another node.
            keys_in_slot: client.keys_in_slot,
            client,
            replicated: None,
        };
        if let Some(host) = host_to_meet(&command.argv) {
            return self.resolve_for_meet(host, command);
        }
        let is_it = |name| is_command(&command.argv[1..], &[name]);
        if !["flushslots", "replicate", "reset"].into_iter().any(is_it) {
            return self.run(command, shard);
        }
        // Query the executor in a task, so that a busy executor does not block the bus.
        let (executor, back) = (self.executor.clone(), self.looked_up_in.clone());
        tokio::task::spawn(async move {
            let is_empty = executor.read(|executor| executor.core.is_known_empty());
            if let Ok(is_empty) = is_empty.await {
                command.keyspace_empty = is_empty;
                // The receiver is only dropped when the process exits.
                let _ = back.send(command);
            }
        });
    }

    /// Resumes `CLUSTER MEET` with an IP address in place of `host`. A name that does not resolve
    /// stays in the command, which rejects it like any other invalid address.
    fn resolve_for_meet(&self, host: String, mut command: LookedUp) {
        let (resolver, back) = (self.resolver.clone(), self.looked_up_in.clone());
        let prefers_ipv6 = self.node.bus.myself().ip.contains(':');
        tokio::task::spawn(async move {
            if let Some(ip) = resolver.resolve(host, prefers_ipv6).await {
                command.argv[2] = ip.to_string().into();
            }
            // The receiver is only dropped when the process exits.
            let _ = back.send(command);
        });
    }

    /// Handles a `CLUSTER` command replicated from this node's primary.
    pub fn on_command_of_primary(&mut self, argv: &[Bytes]) {
        let now = self.node.now();
        super::changes::follow_command(&mut self.node.bus, argv, now);
    }

    /// Replaces this replica's migrating and importing slots with those in the snapshot loaded from
    /// its primary.
    pub fn on_open_slots_of_primary(
        &mut self,
        migrating: &[(u16, NodeId)],
        importing: &[(u16, NodeId)],
    ) {
        let bus = &mut self.node.bus;
        if bus.myself().replica {
            bus.set_open_slots(migrating, importing);
        }
    }

    fn run(&mut self, mut command: LookedUp, shard: &mut dyn ShardControl) {
        let mut reply = Vec::new();
        // The executor supplies the rest of the `INFO` text.
        if let [name, before, behind] = &command.argv[..]
            && name.eq_ignore_ascii_case(b"info")
        {
            let text = [&before[..], self.node.bus.info().as_bytes(), behind].concat();
            write::verbatim(&mut reply, command.client.proto, b"txt", &text);
            return self.queue_reply(command.token, reply);
        }
        if let [name, words @ ..] = &command.argv[..]
            && name.eq_ignore_ascii_case(b"debug")
        {
            let now = self.node.now();
            super::debug::debug(&mut self.node.bus, words, now, &mut reply);
            return self.queue_reply(command.token, reply);
        }
        if command.replicated == Some(false) {
            write::error(&mut reply, b"NOREPLICAS Not enough good replicas to write.");
            return self.queue_reply(command.token, reply);
        }
        // A migration job may have started while the command was being replicated.
        if let Some(refusal) = self.jobs.refusal(&command.argv) {
            return self.queue_reply(command.token, refusal.to_vec());
        }
        let now = self.node.now();
        self.stream.reserve(&mut self.node.bus, now);
        let call = Call {
            is_replicated: command.replicated.is_some(),
            argv: &command.argv,
            proto: command.client.proto,
            keyspace_empty: command.keyspace_empty,
            keys_in_slot: command.keys_in_slot,
            reach: command.client.reach,
            now,
        };
        match self
            .ctl
            .command(&mut self.node.bus, shard, &call, &mut reply)
        {
            Outcome::Done => {}
            Outcome::Pending(token) => {
                self.clients.insert(token, command.token);
                return;
            }
            Outcome::ReplicasFirst(timeout_ms) => {
                let (executor, back) = (self.executor.clone(), self.looked_up_in.clone());
                tokio::task::spawn(async move {
                    let keys = replicas_first(&executor, &command, timeout_ms).await;
                    let keys = keys.unwrap_or_default();
                    command.replicated = Some(keys.is_some());
                    command.keys_in_slot = keys.unwrap_or(0);
                    // The receiver is only dropped when the process exits.
                    let _ = back.send(command);
                });
                return;
            }
            Outcome::SaveConf => return self.saving.push(command.token),
        }
        // `settle` writes nodes.conf before sending this reply, so an acknowledged change survives
        // a restart.
        self.queue_reply(command.token, reply);
    }

    /// Allocates a token for a request that no `CLUSTER` command waits for.
    pub(crate) fn new_token(&mut self) -> Token {
        self.ctl.new_token()
    }

    /// Handles the completion of a shard request.
    pub fn complete(&mut self, token: Token, result: Result<(), ShardError>) {
        let now = self.node.now();
        if let Some(done) = self.ctl.complete(&mut self.node.bus, token, result, now) {
            self.reply(done.token, done.reply);
        }
    }

    fn queue_reply(&mut self, token: DeferredToken, bytes: Vec<u8>) {
        self.replies.push_back(ToExecutor::Reply { token, bytes });
    }

    fn reply(&mut self, token: Token, bytes: Vec<u8>) {
        if let Some(token) = self.clients.remove(&token) {
            self.queue_reply(token, bytes);
        }
    }

    /// Under `durability async`: completes a slot migration by taking ownership of the slots, after
    /// the source node has agreed. The imported keys become visible before clients are routed here.
    ///
    /// Returns `false` if the source no longer owns the slots, this node is not a primary or is
    /// about to be replaced, or the new ownership could not be announced before `until`.
    pub async fn take_over(
        &mut self,
        job: JobId,
        slots: &SlotRanges,
        source: NodeId,
        until: Moment,
    ) -> bool {
        let bus = &self.node.bus;
        let is_its = |slot| bus.slot_owner(slot) == Some(source);
        if bus.myself().replica || !slots.iter().all(is_its) {
            return false;
        }
        if !self.node.take_granted(&slots.to_set(), until).await {
            return false;
        }
        self.first
            .push_back(ToExecutor::request(AdoptPlainImport(job)));
        true
    }

    /// Under `durability async`: resumes the writes that a migration paused before handing off its
    /// slots. If the bus knows the new owner, the executor gets that routing table first.
    pub fn end_pause(&mut self, job: JobId) {
        self.request(ResumeSlots(PauseId::Job(job)));
    }

    /// Under `durability async`: asks the source of an incoming migration to pause writes.
    pub fn ask_for_pause(&mut self, job: JobId) {
        self.request(SendOnImport(job, LinkMessage::RequestPause));
    }

    /// Under `durability quorum`: returns a provisional routing table, built from `nodes.conf`, for
    /// the executor to use at startup. [`ClusterHost::settle`] sends the first regular table.
    pub fn last_known(&self) -> ToExecutor {
        let table = last_known_routing(&self.node.bus, &self.ctl.options);
        ToExecutor::Routing(Arc::new(table))
    }

    /// Returns the latest routing table, if one has been built.
    pub fn table(&self) -> Option<Arc<Routing>> {
        self.table.clone()
    }

    /// Returns whether the latest routing table has been sent to the executor.
    pub fn is_routed(&self) -> bool {
        !self.routing_due
    }

    /// Takes the replica that has requested leadership of this node's shard, if any. Call this
    /// after [`ClusterHost::settle`].
    pub fn take_failover(&mut self) -> Option<NodeId> {
        self.failover_to.take()
    }

    /// Applies directives changed by `CONFIG SET`.
    pub fn on_config(&mut self, config: &Config) {
        let mut bus = bus_config(config);
        // The bus keeps listening on its original port.
        bus.bus_port = first_nonzero([
            port_of(config, "cluster-announce-bus-port"),
            self.listen_port,
        ]);
        self.node.bus.reconfigure(bus);
        self.ctl.options = cluster_options(config);
        self.routing_due = true;
    }

    /// Executes the bus's pending actions, publishes a new routing table if needed, and sends
    /// replies to the executor. Returns whether the bus's view changed.
    ///
    /// An error means that `nodes.conf` could not be written, and the process must stop.
    ///
    /// Yields after each new table, so that the thread's other tasks, including the shard's log,
    /// can run. In a large cluster a table takes milliseconds to build, and a zone failure triggers
    /// hundreds in a row. The caller's loop would not otherwise yield during such a burst, because
    /// the next event is always ready.
    pub async fn settle(&mut self) -> io::Result<bool> {
        for token in std::mem::take(&mut self.saving) {
            let mut bytes = Vec::new();
            ClusterCtl::saved(self.node.save_conf().await, &mut bytes);
            self.queue_reply(token, bytes);
        }
        let now = self.node.now();
        self.stream.reserve(&mut self.node.bus, now);
        let mut changed = false;
        for output in self.node.carry_out().await? {
            match output {
                Action::FailoverRequested { replica } => self.failover_to = Some(replica),
                Action::ViewChanged => {
                    self.routing_due = true;
                    changed = true;
                }
                Action::Publish {
                    sharded,
                    channel,
                    message,
                } => {
                    if self.publishes.len() == PUBLISH_WAITING_MAX {
                        self.publishes.pop_front();
                    }
                    self.publishes.push_back(ToExecutor::Publish {
                        channel,
                        message,
                        sharded,
                    });
                }
                Action::SlotsLost { slots } => self.request(LoseSlots(slots)),
                Action::FollowPrimary {
                    host,
                    port,
                    is_foreign,
                    ..
                } => {
                    let follow = FollowInCluster(host, port, is_foreign);
                    self.follow.push_back(ToExecutor::request(follow));
                    if is_foreign {
                        self.watch_stream_again();
                    }
                }
                Action::StopFollowing { drop_data } => {
                    // The executor must become a primary before it gets the routing table that
                    // sends clients here.
                    self.first
                        .push_back(ToExecutor::request(LeadInCluster(drop_data)));
                    // Discard any stale follow request that is still queued.
                    self.follow.clear();
                    self.watch_stream_again();
                }
                Action::PauseWrites { pause, for_ms } => {
                    let paused = self.paused_in.clone();
                    self.request(PauseForTakeover(pause, for_ms, paused));
                }
                Action::ResumeWrites => self.request(EndTakeoverPause()),
                // `carry_out` has performed these.
                Action::Connect { .. }
                | Action::Send { .. }
                | Action::Close { .. }
                | Action::Persist { .. } => {}
            }
        }
        self.stream.facts.set_reserved(false);
        send_all(&self.executor, &mut self.first);
        let makes_table = self.routing_due && self.first.is_empty();
        if makes_table {
            let before = self.table.as_deref();
            let table = Arc::new(next_routing(&self.node.bus, &self.ctl.options, before));
            self.node.bus.on_view_published();
            let shown = ToExecutor::Routing(table.clone());
            self.routing_due = self.executor.try_send(shown).is_err();
            self.table = Some(table);
        }
        // A reply must not overtake the routing table that it refers to.
        if !self.routing_due {
            send_all(&self.executor, &mut self.follow);
        }
        if !self.routing_due && self.follow.is_empty() {
            send_all(&self.executor, &mut self.replies);
            send_all(&self.executor, &mut self.publishes);
        }
        if makes_table {
            tokio::task::yield_now().await;
        }
        Ok(changed)
    }
}

/// Replicates a `SETSLOT` to this node's replicas. Once all of them, if any, have acknowledged it,
/// pauses writes to the slot and returns its key count. Returns `None` on timeout, or if a replica
/// is about to take over.
///
/// Round trips to the executor are kept to a minimum. They are slow on a busy machine, and tools
/// send several `SETSLOT` commands for each slot that they move.
async fn replicas_first(
    executor: &ExecutorHandle,
    command: &LookedUp,
    timeout_ms: Option<u64>,
) -> Result<Option<u64>, ExecutorGone> {
    let (argv, client) = (command.argv.clone(), command.token);
    let slot = ClusterCtl::setslot_slot(&command.argv);
    let Some((upto, count)) = executor.run(SendSetslot(argv)).await? else {
        return Ok(None);
    };
    let began = Instant::now();
    let limit = timeout_ms.map(Duration::from_millis);
    loop {
        if count > 0 {
            tokio::time::sleep(REPLICAS_ASKED).await;
        }
        let look = LookForSetslot(upto, count, client, slot);
        let (is_wanted, keys) = executor.run(look).await?;
        let is_late = limit.is_some_and(|limit| began.elapsed() >= limit);
        if keys.is_some() || !is_wanted || is_late {
            return Ok(keys);
        }
    }
}

/// Sends queued messages until the executor's queue is full.
fn send_all(executor: &ExecutorHandle, queue: &mut VecDeque<ToExecutor>) {
    while let Some(message) = queue.pop_front() {
        if let Err(message) = executor.try_send(message) {
            return queue.push_front(message);
        }
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::cluster::AsyncShard;
    use holdfast_cluster_bus::{CommittedShard, Reach};
    use holdfast_executor::executor::ConnId;
    use holdfast_executor::mailbox::{ExecutorInbox, Wake, executor_queue};
    use holdfast_ids::{ShardRole, SlotSet};
    use holdfast_raft_log::disk::MemDisk;
    use holdfast_resp::Proto;
    use std::path::Path;

    /// Creates the host of a single node, and the inbox of its executor.
    async fn host(disk: MemDisk) -> (ClusterHost, ExecutorInbox) {
        let dir = Path::new("/node");
        disk.create_dir_all(dir).await.expect("a folder");
        let (files, conf) = (Arc::new(disk), dir.join("nodes.conf"));
        let (cfg, bind) = (BusConfig::default(), ["127.0.0.1".to_owned()]);
        let started = BusNode::start(cfg, files, conf, &bind, 0, None, Tls::default());
        let node = started.await.expect("the bus starts");
        let (executor, inbox) = executor_queue(Wake::Channel);
        let host = ClusterHost::over(node, ClusterCtl::default(), executor, 0);
        (host, inbox)
    }

    fn client() -> ClientInfo {
        ClientInfo {
            id: 1,
            proto: Proto::Resp2,
            db: 0,
            peer: None,
            keys_in_slot: 0,
            local: None,
            reach: Reach::default(),
        }
    }

    /// Cluster commands must wait for the disk only inside `settle`. A replica may be promoted
    /// during a long wait, so this node must then stop serving clients. That safeguard covers only
    /// waits inside `settle`.
    #[tokio::test]
    async fn commands_wait_for_the_disk_only_in_settle() {
        let disk = MemDisk::new();
        let (mut host, mut inbox) = host(disk.clone()).await;
        host.settle().await.expect("there is room");

        disk.hold_syncs(true);
        let (index, serial, seq) = (0, 0, 0);
        let conn = ConnId { index, serial };
        let token = DeferredToken { conn, seq };
        let argv = ["CLUSTER", "SAVECONFIG"].map(Bytes::from).into();
        host.on_command(token, argv, client(), &mut AsyncShard);
        let settled = tokio::time::timeout(Duration::from_millis(50), host.settle()).await;
        assert!(settled.is_err(), "it waits for the disk");
        let mut told = std::iter::from_fn(|| inbox.try_next());
        assert!(!told.any(|it| matches!(it, ToExecutor::Reply { .. })));
    }

    /// Checks that `SETSLOT` is refused once a migration job has started. Otherwise the job's
    /// target would take over the slot without the keys that were moved elsewhere manually.
    #[tokio::test]
    async fn setslot_is_refused_once_a_migration_job_has_started() {
        let (mut host, mut inbox) = host(MemDisk::new()).await;
        host.jobs.exports.store(true, Ordering::Relaxed);

        let (index, serial, seq) = (0, 0, 0);
        let conn = ConnId { index, serial };
        let argv = ["CLUSTER", "SETSLOT", "0", "STABLE"].map(Bytes::from);
        let command = LookedUp {
            token: DeferredToken { conn, seq },
            argv: argv.into(),
            client: client(),
            keyspace_empty: false,
            keys_in_slot: 0,
            replicated: Some(true),
        };
        host.on_event(HostEvent::LookedUp(command), &mut AsyncShard);
        host.settle().await.expect("there is room");
        let mut told = std::iter::from_fn(|| inbox.try_next());
        let answer = told.find_map(|it| match it {
            ToExecutor::Reply { bytes, .. } => Some(bytes),
            _ => None,
        });
        assert!(answer.is_some_and(|answer| answer.starts_with(b"-ERR Slot export")));
    }

    /// `settle` must yield to other tasks after it builds a routing table, because each node of a
    /// failed zone triggers a new table.
    #[tokio::test]
    async fn settle_yields_after_a_new_table() {
        let (mut host, _inbox) = host(MemDisk::new()).await;
        host.settle().await.expect("there is room");

        host.routing_due = true;
        let other = tokio::spawn(async {});
        host.settle().await.expect("there is room");
        assert!(other.is_finished());
    }

    #[tokio::test]
    async fn a_tick_corrects_a_table_that_shows_a_brief_loss_of_the_lease() {
        let (mut host, _inbox) = host(MemDisk::new()).await;
        let (now, bus) = (host.node.now(), &mut host.node.bus);
        bus.reconfigure(BusConfig {
            quorum: true,
            require_full_coverage: false,
            ..BusConfig::default()
        });
        let shard = CommittedShard {
            shard: bus.my_shard(),
            role: ShardRole::Primary,
            primary: None,
            slots: SlotSet::default(),
            leaving: Vec::new(),
            claims: Vec::new(),
            put_aside: 0,
        };
        bus.set_self(shard, now);
        host.settle().await.expect("there is room");
        for has_lease in [true, false, true] {
            host.node.bus.set_followed(has_lease, now);
            match has_lease {
                true => host.on_event(HostEvent::Bus(BusEvent::Tick), &mut AsyncShard),
                false => host.routing_due = true,
            }
            host.settle().await.expect("there is room");
            assert_eq!(host.table().expect("a table").is_healthy, has_lease);
        }
    }

    fn argv(line: &str) -> Vec<Bytes> {
        line.split(' ')
            .map(|word| Bytes::copy_from_slice(word.as_bytes()))
            .collect()
    }

    #[test]
    fn setslot_is_refused_while_jobs_run() {
        let it = RunningJobs::default();
        let setslot = argv("CLUSTER SETSLOT 0 STABLE");
        assert_eq!(it.refusal(&setslot), None);
        it.exports.store(true, Ordering::Relaxed);
        let refusal = it.refusal(&setslot).unwrap_or_default();
        assert!(refusal.starts_with(b"-ERR Slot export"));
        it.imports.store(true, Ordering::Relaxed);
        let refusal = it.refusal(&setslot).unwrap_or_default();
        assert!(refusal.starts_with(b"-ERR Slot import"));
        assert_eq!(it.refusal(&argv("CLUSTER NODES")), None);
    }
}
