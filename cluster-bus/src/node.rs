//! The table of known nodes and the mapping from slots to their owners.

use crate::api::{LinkId, Now};
use crate::bus::ReplicaHistory;
use crate::claim::SlotClaims;
use crate::wire::{HoldfastInfo, Membership, flags};
use holdfast_ids::{NodeId, SLOTS, ShardId, SlotSet};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Marks an unassigned slot in [`Bus::slot_owners`](crate::Bus::slot_owners).
pub const NO_OWNER: u16 = u16::MAX;

/// A node's index in the [`Table`]. Indices are reused, so removing a node clears all references to
/// it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Ix(u32);

/// The slot ownership that a node last advertised, and our `claims_version` when it was processed.
/// Every message repeats this data, so it is cached to skip redundant work.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Advertised {
    pub owned: Vec<u8>,
    pub slots: SlotSet,
    pub shard: Option<ShardId>,
    /// Whether the node leads with a quorum.
    pub leads: bool,
    pub claims_version: u64,
}

/// Where other nodes reach a node.
#[derive(Clone, Default, Debug)]
pub(crate) struct Address {
    /// IP address, as text; empty if unknown.
    pub ip: String,
    pub port: u16,
    pub tls_port: u16,
    pub bus_port: u16,
    pub hostname: String,
}

/// Optional names and client endpoints that a node announces in ping extensions.
#[derive(Clone, Default, Debug)]
pub(crate) struct Announced {
    pub human_nodename: String,
    pub availability_zone: String,
    pub client_ipv4: String,
    pub client_ipv6: String,
    pub client_port: u16,
    pub client_tls_port: u16,
    pub sentinel_port: u16,
}

/// The failure detector's evidence about a node. Times are monotonic milliseconds.
#[derive(Clone, Default, Debug)]
pub(crate) struct Liveness {
    /// When the outstanding ping was sent, if there is one.
    pub ping_sent: Option<u64>,
    pub pong_received: Option<u64>,
    /// When data last arrived from the node. Like `ping_sent`, it is moved forward by the time that
    /// this process was stalled, so that the stall does not count against the node.
    pub data_received: u64,
    /// How long this process has been stalled since the later of `data_received` and `ping_sent`.
    missed_ms: u64,
    /// When the node's last full message arrived, not adjusted for stalls. `None` if there has been
    /// none since startup.
    pub spoke_at: Option<u64>,
    pub fail_since: u64,
    /// The nodes that report this node as unreachable, each with the time of its latest report.
    pub fail_reports: BTreeMap<Ix, u64>,
}

impl Liveness {
    /// Starts waiting for a reply. An existing wait is not restarted; otherwise a node that only
    /// accepts connections would appear alive.
    pub fn await_answer(&mut self, now: Now) {
        if self.ping_sent.is_none() {
            self.ping_sent = Some(now.mono_ms);
            self.missed_ms = 0;
        }
    }

    /// Records that data has arrived from the node.
    pub fn note_data(&mut self, now: Now) {
        self.data_received = now.mono_ms;
        self.missed_ms = 0;
    }

    /// Excludes `late_ms`, during which this process did not run, from the node's silence.
    pub fn excuse(&mut self, late_ms: u64, now: Now) {
        self.data_received = (self.data_received + late_ms).min(now.mono_ms);
        self.ping_sent = self.ping_sent.map(|at| (at + late_ms).min(now.mono_ms));
        self.missed_ms += late_ms;
    }

    /// Returns how long the pending ping has gone unanswered at `at_ms`, including the time that
    /// this process was stalled.
    pub fn unanswered_ms(&self, at_ms: u64) -> Option<u64> {
        let silent_ms = at_ms.saturating_sub(self.ping_sent?.max(self.data_received));
        Some(silent_ms + self.missed_ms)
    }
}

/// The two links to a node, and the state of connection attempts.
#[derive(Clone, Default, Debug)]
pub(crate) struct Connections {
    /// The outbound link.
    pub link: Option<LinkId>,
    /// The inbound link.
    pub inbound: Option<LinkId>,
    pub meet_sent: Option<u64>,
    pub connect_tried: Option<u64>,
    pub inbound_freed: u64,
    /// Whether to connect by hostname next, if there is one, because the IP address was
    /// unreachable.
    pub try_name: bool,
    /// The address from which the node connects, if it differs from the one at which it is known.
    pub source_ip: String,
    /// The ticks until `source_ip` becomes the node's address, unless a pong arrives first.
    pub move_in_ticks: Option<u8>,
}

/// A known node. All timestamps are monotonic milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub id: NodeId,
    pub shard: ShardId,
    pub flags: u16,
    pub config_epoch: u64,
    pub slots: SlotSet,
    pub slot_count: usize,
    pub replica_of: Option<Ix>,
    pub created: u64,
    pub liveness: Liveness,
    pub offset: u64,
    pub addr: Address,
    pub announced: Announced,
    /// Whether the node has sent a full message since our startup.
    pub heard: bool,
    /// The config epoch in the node's last message. 0 if it was a replica or has sent nothing since
    /// our startup.
    pub heard_epoch: u64,
    /// Whether the node's messages carry [`crate::wire::HOLDFAST_MARK`].
    pub is_holdfast: bool,
    pub holdfast: Option<HoldfastInfo>,
    /// Which cluster or durable server the node last said that it belongs to;
    /// [`Membership::Starting`] until its first message.
    pub membership: Membership,
    /// Whether the node is a witness; `None` if it has not said since our startup.
    pub witness: Option<bool>,
    /// For the primary of a durable shard: since when it has reported having no quorum.
    pub unfollowed_since: Option<u64>,
    /// Whether, as of the last tick, the node has slots and has reported having no quorum for a
    /// node timeout.
    pub lacks_quorum: bool,
    /// For the leader of a durable shard: the claims that it advertises for its shard's log.
    pub claims: SlotClaims,
    /// The raw data from which `claims` was decoded.
    pub said: Advertised,
    /// Whether the node was removed by `CLUSTER FORGET` and is being re-added, because it now leads
    /// a shard whose known primary has failed.
    pub is_needed: bool,
    /// Whether the node has replied to our ping, or a connection to it has failed, since startup or
    /// the last `ping_all`.
    pub asked: bool,
    /// Whether a warning has been logged that the node's clock is far ahead of ours.
    pub clock_is_ahead: bool,
    pub conn: Connections,
    /// The failovers that we have reported to this node with `UPDATE`, kept to limit repeats. Maps
    /// each new primary to the config epoch that we reported and the time of the report.
    pub told_of: BTreeMap<Ix, (u64, u64)>,
    /// Whether `shard` is a locally generated placeholder, used until the node advertises its
    /// shard.
    pub shard_is_guessed: bool,
    pub history: ReplicaHistory,
}

impl Node {
    pub fn new(id: NodeId, shard: ShardId, flags: u16, now_ms: u64) -> Node {
        Node {
            id,
            shard,
            flags,
            created: now_ms,
            membership: Membership::Starting,
            conn: Connections {
                inbound_freed: now_ms,
                ..Connections::default()
            },
            ..Node::default()
        }
    }

    pub fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    pub fn set(&mut self, flag: u16, on: bool) {
        if on {
            self.flags |= flag;
        } else {
            self.flags &= !flag;
        }
    }

    pub fn is_primary(&self) -> bool {
        self.has(flags::PRIMARY)
    }

    pub fn is_replica(&self) -> bool {
        self.has(flags::REPLICA)
    }

    /// Returns whether the node is a primary with slots. Only these count toward a majority.
    pub fn votes(&self) -> bool {
        self.is_primary() && self.slot_count > 0
    }

    /// Returns whether the node was removed from its shard.
    pub fn is_removed(&self) -> bool {
        self.holdfast.as_ref().is_some_and(|info| info.removed)
    }

    pub fn is_witness(&self) -> bool {
        self.witness == Some(true)
    }

    /// Returns whether the node is a primary without slots that has not yet said whether it is a
    /// witness. Clients must avoid it for now, because a witness accepts no writes. Failed nodes
    /// are excluded, since clients avoid them anyway.
    pub fn is_undeclared(&self) -> bool {
        let may_answer = self.is_primary() && !self.has(flags::FAIL);
        self.witness.is_none() && may_answer && self.slot_count == 0
    }

    /// Updates the witness status from one of the node's own messages. Returns whether it changed.
    ///
    /// A Valkey node is never a witness. A Holdfast node declares its status once it knows that
    /// this node is also Holdfast, so the reply to our first message includes it.
    pub fn update_witness_state(&mut self, is_holdfast: bool, info: Option<&HoldfastInfo>) -> bool {
        let witness = match info {
            Some(info) => Some(info.witness),
            None if is_holdfast => self.witness,
            None => Some(false),
        };
        std::mem::replace(&mut self.witness, witness) != witness
    }

    /// Returns whether the node's shard uses `durability quorum`.
    pub fn is_of_quorum(&self) -> bool {
        self.holdfast.as_ref().is_some_and(|info| info.quorum)
    }

    /// Returns whether the node leads a durable shard and reported a quorum in its last message.
    pub fn is_followed(&self) -> bool {
        self.is_primary() && self.holdfast.as_ref().is_some_and(|info| info.followed)
    }

    /// Returns whether the node has no usable address: another node has taken its last IP address,
    /// and it has no hostname.
    pub fn has_no_address(&self) -> bool {
        self.has(flags::NOADDR) && self.addr.hostname.is_empty()
    }

    /// Returns whether the node has finished joining and is neither suspected nor failed.
    pub fn is_normal(&self) -> bool {
        !self.has(flags::HANDSHAKE | flags::MEET | flags::PFAIL | flags::FAIL)
    }
}

/// All known nodes and the owner of each slot.
///
/// Invariant: `owners[s] == Some(n)` if and only if `s` is in the `slots` of node `n`, and
/// `slot_count` is the size of that set.
#[derive(Debug)]
pub(crate) struct Table {
    nodes: Vec<Option<Node>>,
    /// For each entry of `nodes`, the time before which ticks skip it. Any change resets it.
    idle_until_ms: Vec<u64>,
    /// Sorted.
    by_id: Vec<(NodeId, Ix)>,
    owners: Box<[Option<Ix>]>,
    /// The cached result of [`Table::runs`].
    runs: OnceLock<Vec<(u16, u16, Ix)>>,
}

impl Table {
    pub fn new() -> Table {
        Table {
            nodes: Vec::new(),
            idle_until_ms: Vec::new(),
            by_id: Vec::new(),
            runs: OnceLock::new(),
            owners: vec![None; usize::from(SLOTS)].into_boxed_slice(),
        }
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn lookup(&self, id: &NodeId) -> Option<Ix> {
        Some(self.by_id[self.position(id).ok()?].1)
    }

    fn position(&self, id: &NodeId) -> Result<usize, usize> {
        self.by_id.binary_search_by(|it| it.0.cmp(id))
    }

    /// Returns the node at `position` in the order of IDs, wrapping around.
    pub fn nth(&self, position: usize) -> Ix {
        self.by_id[position % self.len()].1
    }

    /// Omits a node from [`Table::due`] until the given time, or until it changes.
    pub fn set_idle_until(&mut self, ix: Ix, mono_ms: u64) {
        self.idle_until_ms[ix.0 as usize] = mono_ms;
    }

    pub fn wake_all(&mut self) {
        self.idle_until_ms.fill(0);
    }

    /// Returns the nodes that are not idle, ordered by ID.
    pub fn due(&self, now: Now) -> Vec<Ix> {
        let is_due = |ix: &Ix| self.idle_until_ms[ix.0 as usize] <= now.mono_ms;
        self.by_id.iter().map(|it| it.1).filter(is_due).collect()
    }

    pub fn contains(&self, ix: Ix) -> bool {
        self.nodes[ix.0 as usize].is_some()
    }

    /// Returns the node at `ix`. Panics if the node was removed, which would be a bug in the bus.
    pub fn node(&self, ix: Ix) -> &Node {
        self.nodes[ix.0 as usize]
            .as_ref()
            .expect("the node of a live index")
    }

    pub fn node_mut(&mut self, ix: Ix) -> &mut Node {
        self.set_idle_until(ix, 0);
        self.nodes[ix.0 as usize]
            .as_mut()
            .expect("the node of a live index")
    }

    /// Iterates over all nodes, ordered by ID.
    pub fn iter(&self) -> impl Iterator<Item = (Ix, &Node)> {
        self.by_id.iter().map(|(_, ix)| (*ix, self.node(*ix)))
    }

    /// Returns all indices, ordered by node ID, for loops that modify nodes.
    pub fn places(&self) -> Vec<Ix> {
        self.by_id.iter().map(|it| it.1).collect()
    }

    /// Adds a node. Panics if its ID is already in the table.
    pub fn insert(&mut self, node: Node) -> Ix {
        let place = self
            .nodes
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.nodes.len());
        let ix = Ix(place as u32);
        let position = self.position(&node.id).expect_err("node IDs are unique");
        self.by_id.insert(position, (node.id, ix));
        if place == self.nodes.len() {
            self.nodes.push(Some(node));
            self.idle_until_ms.push(0);
        } else {
            (self.nodes[place], self.idle_until_ms[place]) = (Some(node), 0);
        }
        ix
    }

    /// Changes a node's ID. Returns `false` and changes nothing if the ID is taken.
    pub fn rename(&mut self, ix: Ix, id: NodeId) -> bool {
        let Err(position) = self.position(&id) else {
            return false;
        };
        let old = std::mem::replace(&mut self.node_mut(ix).id, id);
        self.by_id.insert(position, (id, ix));
        self.by_id.retain(|it| it.0 != old);
        true
    }

    /// Removes a node, along with its slots, its failure reports and other nodes' references to it.
    pub fn remove(&mut self, ix: Ix) -> Node {
        let gone = self.nodes[ix.0 as usize]
            .take()
            .expect("the node of a live index");
        self.by_id.retain(|it| it.1 != ix);
        self.runs.take();
        for slot in gone.slots.iter() {
            self.owners[usize::from(slot)] = None;
        }
        for node in self.nodes.iter_mut().flatten() {
            node.liveness.fail_reports.remove(&ix);
            node.told_of.remove(&ix);
            if node.replica_of == Some(ix) {
                node.replica_of = None;
            }
        }
        gone
    }

    pub fn owner(&self, slot: u16) -> Option<Ix> {
        *self.owners.get(usize::from(slot))?
    }

    /// Returns a table with one entry per slot: the index that `place` returns for the slot's
    /// owner. The entry is [`NO_OWNER`] if the slot is unassigned or `place` returns `None`.
    pub fn owners_by(&self, place: &dyn Fn(&NodeId) -> Option<u16>) -> Vec<u16> {
        let place_of = |node: &Node| (node.slot_count > 0).then(|| place(&node.id))?;
        let places = Vec::from_iter(self.nodes.iter().map(|it| place_of(it.as_ref()?)));
        let mut owners = vec![NO_OWNER; usize::from(SLOTS)];
        for &(first, last, ix) in self.runs() {
            let place = places[ix.0 as usize].unwrap_or(NO_OWNER);
            owners[usize::from(first)..=usize::from(last)].fill(place);
        }
        owners
    }

    /// Returns the inclusive ranges of slots with the same owner, in ascending order.
    pub fn runs(&self) -> &[(u16, u16, Ix)] {
        self.runs.get_or_init(|| {
            let mut end = 0;
            let runs = self.owners.chunk_by(|a, b| a == b).filter_map(|run| {
                let first = end;
                end += run.len() as u16;
                Some((first, end - 1, run[0]?))
            });
            runs.collect()
        })
    }

    /// Assigns a slot to a node, removing it from its previous owner.
    pub fn assign(&mut self, slot: u16, to: Ix) {
        self.unassign(slot);
        self.owners[usize::from(slot)] = Some(to);
        let node = self.node_mut(to);
        node.slots.insert(slot);
        node.slot_count += 1;
    }

    /// Unassigns a slot and returns its previous owner.
    pub fn unassign(&mut self, slot: u16) -> Option<Ix> {
        self.runs.take();
        let owner = self.owners[usize::from(slot)].take()?;
        let node = self.node_mut(owner);
        node.slots.remove(slot);
        node.slot_count -= 1;
        Some(owner)
    }

    /// Returns a node's effective config epoch: for a replica, that of its primary.
    pub fn epoch(&self, ix: Ix) -> u64 {
        let node = self.node(ix);
        self.node(node.replica_of.unwrap_or(ix)).config_epoch
    }

    /// Iterates over the replicas of a primary, ordered by ID.
    pub fn replicas(&self, primary: Ix) -> impl Iterator<Item = (Ix, &Node)> {
        self.iter()
            .filter(move |(_, node)| node.is_replica() && node.replica_of == Some(primary))
    }
}
