//! What the bus is told and what it asks for.

use crate::claim::{SlotClaim, SlotClaims};
use crate::wire::{DropReason, MESSAGE_TYPES, MessageType};
use bytes::Bytes;
use holdfast_ids::{NodeId, ShardId, ShardRole, SlotSet};

/// One bus connection, named by the bus when it is made and never used again after its end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

/// The two clocks that a step of the bus is told, both in milliseconds.
///
/// Time-outs use `mono_ms` only, so that a jump of the wall clock makes nobody look dead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// A monotonic clock with any origin.
    pub mono_ms: u64,
    /// The wall clock, since the Unix epoch: for what leaves this node (gossip, `CLUSTER NODES`).
    pub unix_ms: u64,
}

impl Now {
    /// The wall-clock time, in Unix milliseconds, of a past moment of the monotonic clock.
    pub(crate) fn unix_of(&self, mono_ms: u64) -> u64 {
        self.unix_ms
            .saturating_sub(self.mono_ms.saturating_sub(mono_ms))
    }

    /// Milliseconds since a past moment of the monotonic clock.
    pub(crate) fn since(&self, mono_ms: u64) -> u64 {
        self.mono_ms.saturating_sub(mono_ms)
    }
}

/// The bus's settings. All may be changed while it runs, through [`crate::Bus::reconfigure`].
///
/// A flat record with one field per setting: there is no invariant by which to split it.
#[derive(Clone, Debug)]
pub struct BusConfig {
    /// `cluster-node-timeout`: silence for so long makes a node suspect.
    pub node_timeout_ms: u64,
    /// `cluster-ping-interval`; `None` is half the time-out.
    pub ping_interval_ms: Option<u64>,
    /// `cluster-require-full-coverage`.
    pub require_full_coverage: bool,
    /// `cluster-blacklist-ttl`.
    pub blacklist_ttl_s: u64,
    /// `cluster-message-gossip-perc`: share of the known nodes that a ping tells about, in percent.
    pub gossip_percent: u8,
    /// `cluster-link-sendbuf-limit`, in bytes; 0 is none.
    pub link_sendbuf_limit: u64,
    /// `cluster-announce-ip`; empty to let others take it from the socket.
    pub announce_ip: String,
    /// Clients' port, as announced.
    pub port: u16,
    /// Clients' TLS port, as announced; 0 if none.
    pub tls_port: u16,
    /// The bus runs over TLS: nodes then know each other by their TLS ports first.
    pub tls: bool,
    /// Bus port, as announced.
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
    /// `cluster-replica-validity-factor`: a replica whose data are older than so many node time-outs
    /// does not ask for votes; 0 to ask in any case.
    pub replica_validity_factor: u64,
    /// `repl-ping-replica-period`: a primary's stream may be silent for so long.
    pub stream_ping_ms: u64,
    /// `cluster-manual-failover-timeout`.
    pub manual_failover_timeout_ms: u64,
    /// `cluster-migration-barrier`: a replica goes to another shard only if so many stay behind.
    pub migration_barrier: usize,
    /// `cluster-allow-replica-migration`.
    pub allow_replica_migration: bool,
    /// `tls-replication`: replicas connect to their primaries' TLS ports.
    pub tls_replication: bool,
    /// The shard is under `durability quorum`: its slots and roles come from [`crate::Bus::set_self`].
    pub quorum: bool,
    /// This node is a witness.
    pub witness: bool,
    /// This node is one of a durable server, which clients do not see as a cluster.
    pub server: bool,
    /// A digest of `cluster-name` and of a durable server's list of nodes. A new node is admitted
    /// only if it shows the same one.
    pub admission_digest: Option<[u8; 20]>,
    /// `sentinel-port`; 0 if none.
    pub sentinel_port: u16,
    /// `cluster-config-save-behavior best-effort`: whoever drives the bus goes on if `nodes.conf`
    /// cannot be written. After a restart this node may then vote twice in one epoch.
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

/// What the bus asks its driver to do, in this order.
///
/// The order matters: a [`Action::Persist`] that says `sync` must be on disk before any later action is carried out.
/// A vote, say, is persisted before it is sent, or a restart could vote twice in one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Open a connection; answer with `on_connected` or `on_disconnected`.
    Connect {
        /// The link that it will be.
        link: LinkId,
        /// Host, as text of an address.
        host: String,
        port: u16,
        /// How long that may take.
        limit_ms: u64,
    },
    /// Send one whole message.
    Send { link: LinkId, packet: Bytes },
    /// Close a connection. The bus has forgotten the link already; no `on_disconnected` is needed.
    Close { link: LinkId },
    /// Replace `nodes.conf` by this text: write a new file, rename it over the old one.
    Persist {
        text: String,
        /// Sync file and folder before going on.
        sync: bool,
    },
    /// What routing depends on has changed: publish a new table. At most one per round of actions.
    ViewChanged,
    /// Hand a message to this node's subscribers.
    Publish {
        sharded: bool,
        channel: Bytes,
        message: Bytes,
    },
    /// Under `durability quorum`: this replica of ours was told to take over (`CLUSTER FAILOVER`). Transfer the leadership to it.
    FailoverRequested { replica: NodeId },
    /// Under `durability async`: these slots of ours went to another node. Their keys must go.
    SlotsLost { slots: SlotSet },
    /// Under `durability async`: this node is a replica. Copy the data of this primary, as after `REPLICAOF`.
    /// Comes again whenever the primary or its address changes.
    FollowPrimary {
        node: NodeId,
        /// Its host, as text of an address.
        host: String,
        /// Its port for clients.
        port: u16,
        /// It is of another shard than this node was: ask for all of its data, never for the rest of a stream.
        is_foreign: bool,
    },
    /// Under `durability async`: this node is a primary from now on. Take writes.
    StopFollowing {
        /// The data are those of a shard that this node has left: drop them.
        drop_data: bool,
    },
    /// Under `durability async`: a replica wants to take over. Have all writes wait, expiry and the stream's
    /// pings included, and then call [`crate::Bus::on_writes_paused`] with the stream's end.
    PauseWrites {
        /// To be given back. A later pause takes the place of an earlier one.
        pause: u64,
        /// The pause ends by itself after so long.
        for_ms: u64,
    },
    /// The pause is over. This node may be a replica by now: what waited is then sent to the new primary.
    ResumeWrites,
}

/// What a quorum shard's log says about this node; see [`crate::Bus::set_self`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardTruth {
    /// The shard: the id of the Raft group.
    pub shard: ShardId,
    /// This node's part in it. It is the primary once its first entry has been committed.
    pub role: ShardRole,
    /// The primary, if this node is a replica and knows it.
    pub primary: Option<NodeId>,
    /// The slots that the shard owns, as far as this node has applied the log.
    pub slots: SlotSet,
    /// Slots that it has handed off, and to which shards, while these have not said yet that they have them: the leader goes
    /// on answering for them (its clients are redirected, not told that nobody serves the slot) until a primary of
    /// that shard claims them.
    pub leaving: Vec<(SlotSet, ShardId)>,
    /// The epochs of its slots. Slots that an earlier version assigned are not in it.
    pub claims: Vec<SlotClaim>,
    /// Slots whose keys the shard has put aside, since they were given to another one.
    pub put_aside: usize,
}

impl ShardTruth {
    /// Whether it has handed off slots since `before`.
    pub(crate) fn leaves_more_than(&self, before: Option<&ShardTruth>) -> bool {
        let leaves = |slot| before.is_some_and(|truth| truth.leaves_to(slot).is_some());
        let mut leaving = self.leaving.iter().flat_map(|(slots, _)| slots.iter());
        leaving.any(|slot| !leaves(slot))
    }

    /// Those of these slots to which another shard has a newer claim, whatever this shard's log says.
    pub(crate) fn outranked(&self, slots: &SlotSet, heard: &SlotClaims) -> SlotSet {
        let rank = |slot| {
            let at = self.claims.partition_point(|claim| claim.last < slot);
            let mine = self.claims.get(at).filter(|claim| claim.has(slot));
            mine.map(|claim| claim.epoch)
        };
        // Most claims of others are to slots that this shard does not have.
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

    /// The shard that a slot has been handed off to.
    pub(crate) fn leaves_to(&self, slot: u16) -> Option<ShardId> {
        self.leaving
            .iter()
            .find(|(slots, _)| slots.contains(slot))
            .map(|(_, shard)| *shard)
    }
}

/// A node of another shard that answers. This one may have been told to forget it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OtherNode {
    pub id: NodeId,
    /// The shard that it leads, if a quorum follows it there.
    pub leads: Option<ShardId>,
    /// What the shard's log owns, if this node says so as its leader. Or what it owned last, if
    /// nobody leads it.
    pub claims: Vec<SlotClaim>,
}

/// Counters for `CLUSTER INFO` and metrics.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Messages sent, by [`MessageType`].
    pub sent: [u64; MESSAGE_TYPES],
    /// Messages received, understood or not, by [`MessageType`].
    pub received: [u64; MESSAGE_TYPES],
    /// Bytes of messages sent.
    pub bytes_sent: u64,
    /// Bytes of messages received.
    pub bytes_received: u64,
    /// Of those sent, bytes of `PUBLISH` and `PUBLISHSHARD`.
    pub pubsub_bytes_sent: u64,
    /// Of those received, bytes of `PUBLISH` and `PUBLISHSHARD`.
    pub pubsub_bytes_received: u64,
    /// Of those received, bytes of `MODULE`. We send none.
    pub module_bytes_received: u64,
    /// Messages dropped, by [`DropReason::index`].
    pub dropped: [u64; DropReason::ALL.len()],
    /// Links closed because too much waited to be sent on them.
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
