//! The inputs and outputs of the bus: configuration, clocks, actions and statistics.

use crate::claim::{SlotClaim, SlotClaims};
use crate::wire::{DropReason, MESSAGE_TYPES, MessageType};
use bytes::Bytes;
use holdfast_ids::{NodeId, ShardId, ShardRole, SlotSet};

/// Identifies a bus connection. The bus assigns the ID when the link is created and never reuses
/// it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

/// The clock readings passed to each step of the bus, in milliseconds.
///
/// Timeouts use only `mono_ms`, so that a wall-clock jump cannot make a node appear dead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Monotonic time, with an arbitrary origin.
    pub mono_ms: u64,
    /// Wall-clock time since the Unix epoch, for timestamps that leave this node (gossip,
    /// `CLUSTER NODES`).
    pub unix_ms: u64,
}

impl Now {
    /// Converts a past monotonic timestamp to Unix milliseconds.
    pub(crate) fn unix_of(&self, mono_ms: u64) -> u64 {
        self.unix_ms
            .saturating_sub(self.mono_ms.saturating_sub(mono_ms))
    }

    /// Returns the milliseconds elapsed since a monotonic timestamp.
    pub(crate) fn since(&self, mono_ms: u64) -> u64 {
        self.mono_ms.saturating_sub(mono_ms)
    }
}

/// The bus's settings. All may be changed while it runs, through [`crate::Bus::reconfigure`].
///
/// The struct is flat, with one field per setting, because the settings are independent of each
/// other.
#[derive(Clone, Debug)]
pub struct BusConfig {
    /// `cluster-node-timeout`: how long a node may be unresponsive before it is suspected of
    /// failure.
    pub node_timeout_ms: u64,
    /// `cluster-ping-interval`; `None` means half the node timeout.
    pub ping_interval_ms: Option<u64>,
    /// `cluster-require-full-coverage`.
    pub require_full_coverage: bool,
    /// `cluster-blacklist-ttl`.
    pub blacklist_ttl_s: u64,
    /// `cluster-message-gossip-perc`: percentage of the known nodes to include in a ping's gossip.
    pub gossip_percent: u8,
    /// `cluster-link-sendbuf-limit`, in bytes; 0 means unlimited.
    pub link_sendbuf_limit: u64,
    /// `cluster-announce-ip`; if empty, peers use the connection's source address.
    pub announce_ip: String,
    /// The announced client port.
    pub port: u16,
    /// The announced client TLS port; 0 if none.
    pub tls_port: u16,
    /// Whether the bus runs over TLS. If so, the TLS port is each node's default client port.
    pub tls: bool,
    /// The announced bus port.
    pub bus_port: u16,
    /// `cluster-announce-hostname`.
    pub hostname: String,
    /// `cluster-announce-human-nodename`.
    pub human_nodename: String,
    /// `availability-zone`.
    pub availability_zone: String,
    /// `cluster-announce-client-ipv4`.
    pub client_ipv4: String,
    /// `cluster-announce-client-ipv6`.
    pub client_ipv6: String,
    /// `cluster-announce-client-port`; 0 if none.
    pub client_port: u16,
    /// `cluster-announce-client-tls-port`; 0 if none.
    pub client_tls_port: u16,
    /// `cluster-replica-no-failover`.
    pub no_failover: bool,
    /// `cluster-replica-validity-factor`: a replica does not start an election if its data is older
    /// than this many node timeouts; 0 disables the check.
    pub replica_validity_factor: u64,
    /// `repl-ping-replica-period`: the longest expected idle period on the replication stream.
    pub stream_ping_ms: u64,
    /// `cluster-manual-failover-timeout`.
    pub manual_failover_timeout_ms: u64,
    /// `cluster-migration-barrier`: a replica migrates to another shard only if at least this many
    /// replicas remain.
    pub migration_barrier: usize,
    /// `cluster-allow-replica-migration`.
    pub allow_replica_migration: bool,
    /// `tls-replication`: replicas connect to their primaries' TLS ports.
    pub tls_replication: bool,
    /// Whether the shard uses `durability quorum`. Its slots and roles then come from
    /// [`crate::Bus::set_self`].
    pub quorum: bool,
    /// Whether this node is a witness.
    pub witness: bool,
    /// Whether this node belongs to a durable server: a single Raft-replicated shard that clients
    /// use like a standalone server, not like a cluster.
    pub server: bool,
    /// A hash of `cluster-name` and, for a durable server (one Raft group that appears standalone),
    /// of its configured node list. An unknown node may join only if it sends the same hash.
    pub admission_digest: Option<[u8; 20]>,
    /// `sentinel-port`; 0 if none.
    pub sentinel_port: u16,
    /// `cluster-config-save-behavior best-effort`: the server keeps running if `nodes.conf` cannot
    /// be written. A vote may then go unrecorded, so after a restart this node may vote twice in
    /// one epoch.
    pub saves_if_possible: bool,
}

impl Default for BusConfig {
    /// Valkey's defaults, on port 6379.
    fn default() -> Self {
        BusConfig {
            node_timeout_ms: 15_000,
            ping_interval_ms: None,
            require_full_coverage: true,
            blacklist_ttl_s: 60,
            gossip_percent: 10,
            link_sendbuf_limit: 0,
            announce_ip: String::new(),
            port: 6379,
            tls_port: 0,
            tls: false,
            bus_port: 16379,
            hostname: String::new(),
            human_nodename: String::new(),
            availability_zone: String::new(),
            client_ipv4: String::new(),
            client_ipv6: String::new(),
            client_port: 0,
            client_tls_port: 0,
            no_failover: false,
            replica_validity_factor: 10,
            stream_ping_ms: 10_000,
            manual_failover_timeout_ms: 5000,
            migration_barrier: 1,
            allow_replica_migration: true,
            tls_replication: false,
            quorum: false,
            witness: false,
            server: false,
            admission_digest: None,
            sentinel_port: 0,
            saves_if_possible: false,
        }
    }
}

/// An action for the driver to perform. Actions must be performed in order.
///
/// An [`Action::Persist`] with `sync` set must reach the disk before any later action is performed.
/// For example, a vote is persisted before it is sent; otherwise the node could vote twice in one
/// epoch after a restart.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Open a connection, and report the result with `on_connected` or `on_disconnected`.
    Connect {
        /// The ID of the new link.
        link: LinkId,
        /// The peer's IP address, as text.
        host: String,
        port: u16,
        /// The connect timeout.
        limit_ms: u64,
    },
    /// Send one complete message.
    Send { link: LinkId, packet: Bytes },
    /// Close a connection. The bus has already removed the link, so `on_disconnected` need not be
    /// called.
    Close { link: LinkId },
    /// Atomically replace `nodes.conf` with this text: write a new file and rename it over the old
    /// one.
    Persist {
        text: String,
        /// Whether to sync the file and its directory before continuing.
        sync: bool,
    },
    /// Routing state has changed: publish a new routing table. Emitted at most once per batch of
    /// actions.
    ViewChanged,
    /// Deliver a pub/sub message to this node's subscribers.
    Publish {
        sharded: bool,
        channel: Bytes,
        message: Bytes,
    },
    /// Under `durability quorum`: a replica of this node received `CLUSTER FAILOVER`. Transfer
    /// leadership to that replica.
    FailoverRequested { replica: NodeId },
    /// Under `durability async`: another node has taken over these slots. Delete their keys.
    SlotsLost { slots: SlotSet },
    /// Under `durability async`: this node is a replica. Replicate from the given primary, as with
    /// `REPLICAOF`. Emitted again whenever the primary or its address changes.
    FollowPrimary {
        node: NodeId,
        /// The primary's IP address, as text.
        host: String,
        /// The primary's client port.
        port: u16,
        /// Whether the primary is outside this node's previous shard. If so, request a full sync,
        /// never a partial one.
        is_foreign: bool,
    },
    /// Under `durability async`: this node is now a primary. Start accepting writes.
    StopFollowing {
        /// Whether to drop the data, because it belongs to a shard that this node has left.
        drop_data: bool,
    },
    /// Under `durability async`: a replica has requested a manual failover. Pause all writes,
    /// including expiry and replication pings, then call [`crate::Bus::on_writes_paused`] with the
    /// final replication offset.
    PauseWrites {
        /// Identifies the pause and must be passed back. A later pause supersedes an earlier one.
        pause: u64,
        /// Duration after which the pause ends automatically.
        for_ms: u64,
    },
    /// End the write pause. If this node has become a replica, the paused commands are redirected
    /// to the new primary.
    ResumeWrites,
}

/// This node's state according to its durable shard's log; see [`crate::Bus::set_self`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedShard {
    /// The shard ID, which is also the ID of the Raft group.
    pub shard: ShardId,
    /// This node's role in the shard. A leader becomes the primary once its first entry is
    /// committed.
    pub role: ShardRole,
    /// The primary, if this node is a replica and knows it.
    pub primary: Option<NodeId>,
    /// The slots that the shard owns, as of the last log entry that this node applied.
    pub slots: SlotSet,
    /// Slots that this shard has migrated to another shard, each set with its target shard. An
    /// entry stays until the target confirms that it owns the slots. Our leader keeps advertising
    /// them until the target's primary claims them, so that clients get a redirect instead of a
    /// "slot not served" error.
    pub leaving: Vec<(SlotSet, ShardId)>,
    /// The slot epochs (ownership version numbers) of the shard's slots. Slots assigned by an
    /// earlier Holdfast release have no entry.
    pub claims: Vec<SlotClaim>,
    /// Number of slots whose keys the shard has quarantined because the slots were given to another
    /// shard.
    pub put_aside: usize,
}

impl CommittedShard {
    /// Returns whether the shard has handed off more slots since `before`.
    pub(crate) fn leaves_more_than(&self, before: Option<&CommittedShard>) -> bool {
        let leaves = |slot| before.is_some_and(|truth| truth.leaves_to(slot).is_some());
        let mut leaving = self.leaving.iter().flat_map(|(slots, _)| slots.iter());
        leaving.any(|slot| !leaves(slot))
    }

    /// Returns those of `slots` for which `heard` contains another shard's claim that beats this
    /// shard's. The greater slot epoch wins, and the shard ID breaks ties. Whether this shard's log
    /// still lists the slot as owned makes no difference.
    pub(crate) fn outranked(&self, slots: &SlotSet, heard: &SlotClaims) -> SlotSet {
        let rank = |slot| {
            let at = self.claims.partition_point(|claim| claim.last < slot);
            let mine = self.claims.get(at).filter(|claim| claim.has(slot));
            mine.map(|claim| claim.epoch)
        };
        // Most claims of other shards cover none of this shard's slots, so filter by range first.
        let theirs = heard.iter().filter(|claim| {
            slots.intersects_run(claim.first, claim.last) && claim.owner != self.shard
        });
        theirs
            .flat_map(|claim| (claim.first..=claim.last).map(move |slot| (slot, claim)))
            .filter(|(slot, _)| slots.contains(*slot))
            .filter(|(slot, claim)| (Some(claim.epoch), claim.owner) > (rank(*slot), self.shard))
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Returns the shard that `slot` has been handed off to.
    pub(crate) fn leaves_to(&self, slot: u16) -> Option<ShardId> {
        self.leaving
            .iter()
            .find(|(slots, _)| slots.contains(slot))
            .map(|(_, shard)| *shard)
    }
}

/// A reachable node of another shard, possibly one removed by `CLUSTER FORGET`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OtherNode {
    pub id: NodeId,
    /// The shard that the node leads, if it has a quorum there.
    pub leads: Option<ShardId>,
    /// The slots that the node's shard owns according to its Raft log. Only a leader advertises
    /// these, so if the shard has no leader, this holds the shard's last known claims instead.
    pub claims: Vec<SlotClaim>,
}

/// Counters for `CLUSTER INFO` and metrics.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Messages sent, by [`MessageType`].
    pub sent: [u64; MESSAGE_TYPES],
    /// Messages received, including invalid ones, by [`MessageType`].
    pub received: [u64; MESSAGE_TYPES],
    /// Bytes of messages sent.
    pub bytes_sent: u64,
    /// Bytes of messages received.
    pub bytes_received: u64,
    /// Bytes sent in `PUBLISH` and `PUBLISHSHARD` messages; included in `bytes_sent`.
    pub pubsub_bytes_sent: u64,
    /// Bytes received in `PUBLISH` and `PUBLISHSHARD` messages; included in `bytes_received`.
    pub pubsub_bytes_received: u64,
    /// Bytes received in `MODULE` messages, which Holdfast never sends; included in
    /// `bytes_received`.
    pub module_bytes_received: u64,
    /// Messages dropped, by [`DropReason::index`].
    pub dropped: [u64; DropReason::ALL.len()],
    /// Links closed because their send buffer exceeded the limit.
    pub links_over_limit: u64,
}

impl Stats {
    pub(crate) fn count_sent(&mut self, kind: MessageType, bytes: usize) {
        self.sent[kind as usize] += 1;
        self.bytes_sent += bytes as u64;
        if matches!(kind, MessageType::Publish | MessageType::PublishShard) {
            self.pubsub_bytes_sent += bytes as u64;
        }
    }

    pub(crate) fn count_received(&mut self, kind: MessageType, bytes: usize) {
        self.received[kind as usize] += 1;
        self.bytes_received += bytes as u64;
        match kind {
            MessageType::Publish | MessageType::PublishShard => {
                self.pubsub_bytes_received += bytes as u64
            }
            MessageType::Module => self.module_bytes_received += bytes as u64,
            _ => {}
        }
    }
}
