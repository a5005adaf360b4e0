//! The nodes that the bus knows, and the table of slots that ties owners to them.

use crate::api::{LinkId, Now};
use crate::bus::ReplicaHistory;
use crate::claim::SlotClaims;
use crate::wire::{HoldfastInfo, Membership, flags};
use holdfast_ids::{NodeId, SLOTS, ShardId, SlotSet};
use std::collections::BTreeMap;

/// A slot without an owner, in [`Bus::slot_owners`](crate::Bus::slot_owners).
pub const NO_OWNER: u16 = u16::MAX;

/// A node's place in the [`Table`]. Places of removed nodes are used again; removal clears what refers to them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Ix(u32);

/// What a node has said of the slots that its shard owns, and what was known of others' claims when
/// it was taken. Every message repeats it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Said {
    pub owned: Vec<u8>,
    pub slots: SlotSet,
    pub shard: Option<ShardId>,
    /// A quorum follows it.
    pub leads: bool,
    pub claims_version: u64,
}

/// Where other nodes reach a node.
#[derive(Clone, Default, Debug)]
pub(crate) struct Address {
    /// Text of an address; empty if not known.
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
}

/// The failure detector's evidence about a node. Times are monotonic milliseconds.
#[derive(Clone, Default, Debug)]
pub(crate) struct Liveness {
    /// The pending ping, if one is.
    pub ping_sent: Option<u64>,
    pub pong_received: Option<u64>,
    /// When something came from it last. Time in which this node did not run is left out: it is
    /// nobody's silence. The same is true of `ping_sent`.
    pub data_received: u64,
    /// How much time was left out since the later one of the two.
    missed_ms: u64,
    /// When it said something of itself last, by the clock alone. `None`: not since this node's
    /// start.
    pub spoke_at: Option<u64>,
    pub fail_since: u64,
    /// Who says that it cannot reach this node, and when it said so last.
    pub fail_reports: BTreeMap<Ix, u64>,
}

impl Liveness {
    /// An answer is awaited from now on. If one was before, it is late since then: a node that only
    /// accepts connections would look alive otherwise.
    pub fn await_answer(&mut self, now: Now) {
        if self.ping_sent.is_none() {
            self.ping_sent = Some(now.mono_ms);
            self.missed_ms = 0;
        }
    }

    /// Something has come from it.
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

    /// How long the pending ping has gone unanswered at `at_ms`, including excused time.
    pub fn unanswered_ms(&self, at_ms: u64) -> Option<u64> {
        let silent_ms = at_ms.saturating_sub(self.ping_sent?.max(self.data_received));
        Some(silent_ms + self.missed_ms)
    }
}

/// The two links to a node, and the state of connection attempts.
#[derive(Clone, Default, Debug)]
pub(crate) struct Connections {
    /// The link that we made.
    pub link: Option<LinkId>,
    /// The link that it made.
    pub inbound: Option<LinkId>,
    pub meet_sent: Option<u64>,
    pub connect_tried: Option<u64>,
    pub inbound_freed: u64,
    /// The next connection goes to the host name, if there is one: the address did not answer.
    pub try_name: bool,
}

/// A known node. All times are of the monotonic clock, in milliseconds.
#[derive(Clone, Debug)]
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
    /// It has said something of itself since this node's start.
    pub heard: bool,
    /// The config epoch that it claimed its slots under when it was heard last. 0 if it was a replica, or
    /// has not been heard since this node's start.
    pub heard_epoch: u64,
    /// It has shown [`crate::wire::HOLDFAST_MARK`].
    pub is_holdfast: bool,
    pub holdfast: Option<HoldfastInfo>,
    /// As it has said last. Of a node that was not heard since this one's start: [`Membership::Starting`].
    pub membership: Membership,
    /// Whether it is a witness. `None`: it has yet to say so since this node's start.
    pub witness: Option<bool>,
    /// It is the primary of a quorum shard, and has said since then that no quorum follows it.
    pub unfollowed_since: Option<u64>,
    /// As of the last tick: it has slots, and has said so for one node time-out.
    pub lacks_quorum: bool,
    /// What it says that its shard's log owns: it leads a quorum shard.
    pub claims: SlotClaims,
    /// What that was taken from.
    pub said: Said,
    /// It was forgotten, and is being greeted again since its shard has no other leader.
    pub is_needed: bool,
    /// Since this node started it has answered, or could not be connected to.
    pub asked: bool,
    /// Its clock is far ahead of this node's, which was logged.
    pub clock_is_ahead: bool,
    pub conn: Connections,
    /// Of which primaries this node was told because it did not seem to know them: under which epoch, and when.
    pub told_of: BTreeMap<Ix, (u64, u64)>,
    /// The name of its shard is made up here, until it says something itself.
    pub shard_is_guessed: bool,
    pub history: ReplicaHistory,
}

impl Node {
    pub fn new(id: NodeId, shard: ShardId, flags: u16, now_ms: u64) -> Node {
        Node {
            id,
            shard,
            flags,
            config_epoch: 0,
            slots: SlotSet::new(),
            slot_count: 0,
            replica_of: None,
            created: now_ms,
            liveness: Liveness::default(),
            offset: 0,
            addr: Address::default(),
            announced: Announced::default(),
            heard: false,
            heard_epoch: 0,
            is_holdfast: false,
            holdfast: None,
            membership: Membership::Starting,
            witness: None,
            unfollowed_since: None,
            lacks_quorum: false,
            claims: SlotClaims::default(),
            said: Said::default(),
            is_needed: false,
            asked: false,
            clock_is_ahead: false,
            conn: Connections {
                inbound_freed: now_ms,
                ..Connections::default()
            },
            told_of: BTreeMap::new(),
            shard_is_guessed: false,
            history: ReplicaHistory::default(),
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

    /// A primary with slots: what a majority is counted of.
    pub fn votes(&self) -> bool {
        self.is_primary() && self.slot_count > 0
    }

    /// Its shard has gone on without it.
    pub fn is_removed(&self) -> bool {
        self.holdfast.as_ref().is_some_and(|info| info.removed)
    }

    pub fn is_witness(&self) -> bool {
        self.witness == Some(true)
    }

    /// It may be a witness, which takes no writes: it has no slots, and has yet to say what it is.
    /// Nobody sends anything to one that has failed.
    pub fn is_undeclared(&self) -> bool {
        let may_answer = self.is_primary() && !self.has(flags::FAIL);
        self.witness.is_none() && may_answer && self.slot_count == 0
    }

    /// Takes what a message of its own says of its kind. Returns whether that is news.
    ///
    /// A Valkey is no witness. A Holdfast node says what it is once it knows that this one is a
    /// Holdfast node, too. So the answer to this node's first message has it.
    pub fn hear_kind(&mut self, is_holdfast: bool, info: Option<&HoldfastInfo>) -> bool {
        let witness = match info {
            Some(info) => Some(info.witness),
            None if is_holdfast => self.witness,
            None => Some(false),
        };
        std::mem::replace(&mut self.witness, witness) != witness
    }

    /// Its shard is under `durability quorum`.
    pub fn is_of_quorum(&self) -> bool {
        self.holdfast.as_ref().is_some_and(|info| info.quorum)
    }

    /// Leads a quorum shard, and said that a quorum follows it when it was last heard.
    pub fn is_followed(&self) -> bool {
        self.is_primary() && self.holdfast.as_ref().is_some_and(|info| info.followed)
    }

    /// Nobody knows where it is: another node has its last address, and it has no host name.
    pub fn is_nowhere(&self) -> bool {
        self.has(flags::NOADDR) && self.addr.hostname.is_empty()
    }

    /// Neither joining nor in trouble.
    pub fn is_normal(&self) -> bool {
        !self.has(flags::HANDSHAKE | flags::MEET | flags::PFAIL | flags::FAIL)
    }
}

/// All nodes, and who owns which slot.
///
/// Always true: `owners[s] == Some(n)` exactly if node `n` has `s` in its `slots`, and `slot_count` is their number.
#[derive(Debug)]
pub(crate) struct Table {
    nodes: Vec<Option<Node>>,
    by_id: BTreeMap<NodeId, Ix>,
    owners: Box<[Option<Ix>]>,
}

impl Table {
    pub fn new() -> Table {
        Table {
            nodes: Vec::new(),
            by_id: BTreeMap::new(),
            owners: vec![None; usize::from(SLOTS)].into_boxed_slice(),
        }
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn lookup(&self, id: &NodeId) -> Option<Ix> {
        self.by_id.get(id).copied()
    }

    /// The node in this place. Holding an `Ix` of a removed node is a bug of the bus, so it stops the program.
    pub fn node(&self, ix: Ix) -> &Node {
        self.nodes[ix.0 as usize]
            .as_ref()
            .expect("the node of a live index")
    }

    pub fn node_mut(&mut self, ix: Ix) -> &mut Node {
        self.nodes[ix.0 as usize]
            .as_mut()
            .expect("the node of a live index")
    }

    /// All nodes, by name.
    pub fn iter(&self) -> impl Iterator<Item = (Ix, &Node)> {
        self.by_id.values().map(|ix| (*ix, self.node(*ix)))
    }

    /// All places, by the nodes' names: for loops that change nodes.
    pub fn places(&self) -> Vec<Ix> {
        self.by_id.values().copied().collect()
    }

    /// Adds a node whose name is not there yet.
    pub fn insert(&mut self, node: Node) -> Ix {
        let place = self
            .nodes
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.nodes.len());
        let ix = Ix(place as u32);
        let before = self.by_id.insert(node.id, ix);
        assert!(before.is_none(), "a node name is in the table once");
        if place == self.nodes.len() {
            self.nodes.push(Some(node));
        } else {
            self.nodes[place] = Some(node);
        }
        ix
    }

    /// Gives a node its real name. False, and nothing changed, if another node has that name.
    pub fn rename(&mut self, ix: Ix, id: NodeId) -> bool {
        if self.by_id.contains_key(&id) {
            return false;
        }
        let old = std::mem::replace(&mut self.node_mut(ix).id, id);
        self.by_id.remove(&old);
        self.by_id.insert(id, ix);
        true
    }

    /// Removes a node, its slots, its failure reports, and what others say of it.
    pub fn remove(&mut self, ix: Ix) -> Node {
        let gone = self.nodes[ix.0 as usize]
            .take()
            .expect("the node of a live index");
        self.by_id.remove(&gone.id);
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

    /// For each slot what `place` says of its owner, or [`NO_OWNER`].
    pub fn owners_by(&self, place: &dyn Fn(&NodeId) -> Option<u16>) -> Vec<u16> {
        let place_of = |node: &Option<Node>| node.as_ref().and_then(|node| place(&node.id));
        let places = self.nodes.iter().map(place_of);
        let places: Vec<u16> = places.map(|place| place.unwrap_or(NO_OWNER)).collect();
        let owners = self.owners.iter();
        owners
            .map(|owner| owner.map_or(NO_OWNER, |ix| places[ix.0 as usize]))
            .collect()
    }

    /// Binds a slot to a node, taking it from its owner.
    pub fn assign(&mut self, slot: u16, to: Ix) {
        self.unassign(slot);
        self.owners[usize::from(slot)] = Some(to);
        let node = self.node_mut(to);
        node.slots.insert(slot);
        node.slot_count += 1;
    }

    /// Leaves a slot without an owner; returns the one that it had.
    pub fn unassign(&mut self, slot: u16) -> Option<Ix> {
        let owner = self.owners[usize::from(slot)].take()?;
        let node = self.node_mut(owner);
        node.slots.remove(slot);
        node.slot_count -= 1;
        Some(owner)
    }

    /// The config epoch that counts for a node: its primary's, if it is a replica.
    pub fn epoch(&self, ix: Ix) -> u64 {
        let node = self.node(ix);
        self.node(node.replica_of.unwrap_or(ix)).config_epoch
    }

    /// The replicas of a primary, by name.
    pub fn replicas(&self, primary: Ix) -> impl Iterator<Item = (Ix, &Node)> {
        self.iter()
            .filter(move |(_, node)| node.is_replica() && node.replica_of == Some(primary))
    }
}
