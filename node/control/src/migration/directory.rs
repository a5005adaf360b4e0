//! What migrations know of the cluster: which node is where, in which shard, and who owns which slot.

use holdfast_cluster_bus::{self as bus, Bus};
use holdfast_ids::{NodeId, SLOTS, ShardId, SlotRanges};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// A node that serves data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub node: NodeId,
    pub shard: ShardId,
    pub host: String,
    pub port: u16,
    /// TLS port for clients; 0 if it has none.
    pub tls_port: u16,
    /// Whether the bus takes it for a primary.
    pub primary: bool,
    /// Whether a log decides about its slots, so that they have epochs. `None` while that is not
    /// known: see [`Bus::has_log`].
    pub has_log: Option<bool>,
    /// It has been met just now, and has yet to say what its shard is.
    pub shard_is_guessed: bool,
}

/// The cluster at one moment, as the bus sees it.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    peers: Vec<Peer>,
    /// For each slot, an index into `peers`, or [`bus::NO_OWNER`].
    owners: Vec<u16>,
    witnesses: Vec<NodeId>,
    /// What other shards' logs own, as their leaders said when this was made.
    heard: bus::ClaimsOfLeaders,
    /// An epoch above all that the bus knows.
    pub next_epoch: u64,
    /// The present history of this shard's log: see [`Bus::set_lines`].
    pub line: Option<u64>,
    /// Slots are open here by `SETSLOT … MIGRATING`.
    pub migrates_by_hand: bool,
    /// Slots are open here by `SETSLOT … IMPORTING`.
    pub imports_by_hand: bool,
}

impl Directory {
    /// What the bus says now.
    pub fn of(bus: &Bus, now: bus::Now) -> Directory {
        let mut out = Directory {
            next_epoch: bus.next_slot_epoch(),
            line: bus.own_line(),
            heard: bus.claims_of_leaders(now),
            migrates_by_hand: !bus.migrating().is_empty(),
            imports_by_hand: !bus.importing().is_empty(),
            ..Directory::default()
        };
        let mut places = BTreeMap::new();
        for node in bus.nodes() {
            if node.witness {
                out.witnesses.push(node.id);
                continue;
            }
            if node.handshake {
                continue;
            }
            places.insert(
                node.id,
                u16::try_from(out.peers.len()).unwrap_or(bus::NO_OWNER),
            );
            out.peers.push(Peer {
                node: node.id,
                shard: node.shard,
                // A node that has not learned its own address yet is reached where everything local is.
                host: if node.ip.is_empty() {
                    "127.0.0.1".into()
                } else {
                    node.ip
                },
                port: node.port,
                tls_port: node.tls_port,
                primary: !node.replica,
                has_log: bus.has_log(&node.id),
                shard_is_guessed: node.shard_is_guessed,
            });
        }
        out.owners = bus.slot_owners(&|owner| places.get(owner).copied());
        out
    }

    /// A directory of these peers and owners, for tests and tools.
    pub fn new(peers: Vec<Peer>, owned: &[(SlotRanges, NodeId)]) -> Directory {
        let mut owners = vec![bus::NO_OWNER; usize::from(SLOTS)];
        for (slots, node) in owned {
            let index = peers
                .iter()
                .position(|p| p.node == *node)
                .and_then(|i| u16::try_from(i).ok())
                .unwrap_or(bus::NO_OWNER);
            for slot in slots.iter() {
                if let Some(owner) = owners.get_mut(usize::from(slot)) {
                    *owner = index;
                }
            }
        }
        Directory {
            peers,
            owners,
            witnesses: Vec::new(),
            heard: bus::ClaimsOfLeaders::default(),
            next_epoch: 1,
            line: None,
            migrates_by_hand: false,
            imports_by_hand: false,
        }
    }

    /// A node that has not said yet of which shard it is.
    pub fn unplaced(&self) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.shard_is_guessed)
    }

    /// All nodes that serve data.
    pub fn into_peers(self) -> Vec<Peer> {
        self.peers
    }

    /// The node of that name.
    pub fn peer(&self, node: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|p| p.node == node)
    }

    /// Whether a log decides about the slots of a node. `None` if that is not known.
    pub fn has_log(&self, node: NodeId) -> Option<bool> {
        self.peer(node)?.has_log
    }

    /// Whether a node is a witness.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.witnesses.contains(&node)
    }

    /// Another shard's claim to a slot, from its leader, which is heard at present; the newest of
    /// several. What `nodes.conf` says of owners does not count: it may be old.
    pub fn heard_elsewhere(&self, slot: u16) -> Option<&bus::SlotClaim> {
        self.heard.get(slot)
    }

    /// Whether another shard's claim to a slot surely counts more than the least one.
    ///
    /// Earlier versions assigned slots under the least one, too. Of two such claims the names of the
    /// shards decide. The shard raises its claim once it has settled in the cluster.
    pub fn outranks_least(&self, slot: u16) -> bool {
        let claim = self.heard_elsewhere(slot);
        claim.is_some_and(|claim| claim.epoch.taken > 0)
    }

    /// The owner of a slot.
    pub fn owner(&self, slot: u16) -> Option<&Peer> {
        let index = *self.owners.get(usize::from(slot))?;
        self.peers.get(usize::from(index))
    }

    /// The nodes of a shard in the order in which to ask them: `first`, then primaries, then the rest.
    pub fn of_shard(&self, shard: ShardId, first: Option<NodeId>) -> Vec<Peer> {
        let mut peers: Vec<Peer> = self
            .peers
            .iter()
            .filter(|p| p.shard == shard)
            .cloned()
            .collect();
        peers.sort_by_key(|p| (!p.primary, Some(p.node) != first, p.node));
        peers
    }
}

/// The newest directory, shared by the tasks of the control thread.
#[derive(Clone, Debug, Default)]
pub struct SharedDirectory {
    newest: Arc<Mutex<Arc<Directory>>>,
    wanted: Arc<AtomicBool>,
}

impl SharedDirectory {
    /// Puts a newer one in place.
    pub fn set(&self, directory: Directory) {
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(directory);
    }

    /// Asks for a newer one. It is not replaced by itself when an owner of slots is heard for the
    /// first time.
    pub fn want_newer(&self) {
        self.wanted.store(true, Ordering::Relaxed);
    }

    /// Whether a newer one was asked for since the last call.
    pub fn take_wish(&self) -> bool {
        self.wanted.swap(false, Ordering::Relaxed)
    }

    /// The newest one.
    pub fn get(&self) -> Arc<Directory> {
        self.newest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::{SETTLED, SlotEpoch};

    /// The owner of the slot might put its keys aside, and not the shard that wants to.
    #[test]
    fn the_least_claim_does_not_outrank_another_one() {
        for (taken, expected) in [(0, false), (SETTLED, true)] {
            let owner = ShardId([1; 20]);
            let (by, moves) = (owner, 0);
            let claim = bus::SlotClaim {
                first: 5,
                last: 5,
                epoch: SlotEpoch { taken, by, moves },
                owner,
            };
            let mut heard = bus::SlotClaims::default();
            heard.hear(&[claim]);
            let directory = Directory {
                heard: [heard].into_iter().collect(),
                ..Directory::default()
            };
            assert_eq!(directory.outranks_least(5), expected);
            assert!(!directory.outranks_least(6), "nobody has that one");
        }
    }
}
