//! Under `durability async`: chooses the primary that this node replicates and notifies the
//! executor of changes.

use super::{Bus, Ix, flags};
use crate::api::{Action, Now};
use holdfast_ids::{NodeId, ShardId, SlotSet};
use tracing::info;

/// Error returned by `CLUSTER REPLICATE`. The messages match Valkey's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReplicateError {
    /// The target node is unknown.
    #[error("Unknown node {0}")]
    Unknown(NodeId),
    /// The target is this node.
    #[error("Can't replicate myself")]
    Myself,
    /// The target is a replica or a witness.
    #[error("I can only replicate a master, not a replica.")]
    NotPrimary,
    /// This node is a primary with slots or keys.
    #[error("To set a master the node must be empty and without assigned slots.")]
    NotEmpty,
}

/// This node's replication source, as last reported to the executor.
#[derive(Default, Debug)]
pub(super) struct Source {
    /// The primary's ID, host and port.
    told: Option<(NodeId, String, u16)>,
    /// Whether the next primary's data has a different replication history from ours.
    is_foreign: bool,
    /// Whether our data belongs to a shard that this node has left.
    drops_data: bool,
    /// When the replication stream was last active; `None` if it never was.
    pub heard_at: Option<u64>,
    pub is_loading: bool,
    pub is_linked: bool,
    pub is_incomplete: bool,
}

impl Source {
    /// Records that this node is leaving its shard. A former replica must drop its data.
    pub fn leave_shard(&mut self, was_replica: bool) {
        self.drops_data |= was_replica;
    }
}

impl Bus {
    /// Implements `CLUSTER REPLICATE` under `durability async`. `is_empty` says whether this node
    /// has no keys.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as Valkey, without changing any state.
    pub fn replicate(&mut self, node: &NodeId, is_empty: bool) -> Result<(), ReplicateError> {
        let ix = self.table.lookup(node);
        let ix = ix.ok_or(ReplicateError::Unknown(*node))?;
        let (me, other) = (self.my(), self.table.node(ix));
        if ix == self.me {
            return Err(ReplicateError::Myself);
        }
        // A witness has no data, and is presented to clients as a replica.
        if other.is_replica() || other.is_witness() {
            return Err(ReplicateError::NotPrimary);
        }
        if me.is_primary() && (me.slot_count != 0 || !is_empty) {
            return Err(ReplicateError::NotEmpty);
        }
        if me.replica_of != Some(ix) {
            self.follow(ix, false);
        }
        Ok(())
    }

    /// Implements `CLUSTER REPLICATE NO ONE` under `durability async`: this node becomes an empty
    /// primary in a new shard. Returns whether it was a replica.
    pub fn replicate_no_one(&mut self) -> bool {
        if self.my().is_primary() {
            return false;
        }
        info!("Stop replication and turning myself into empty primary.");
        self.become_primary();
        self.source.leave_shard(true);
        self.moves.migrating.clear();
        self.moves.importing.clear();
        let shard = self.new_shard_id();
        self.table.node_mut(self.me).shard = shard;
        info!("Moving myself to a new shard {shard}.");
        self.changed(true);
        self.todo.broadcast = true;
        true
    }

    /// Updates a replica's replication state. The executor reports it at least several times per
    /// second.
    ///
    /// `offset` is the replication offset, or 0 without data from the primary. `silent_ms` is the
    /// time since the stream was last active, or `None` if it never was or the data has since been
    /// dropped.
    pub fn set_replica_state(&mut self, offset: u64, silent_ms: Option<u64>, now: Now) {
        let had_copy = self.has_copy();
        self.set_offset(offset);
        self.source.heard_at = silent_ms.map(|ms| now.mono_ms.saturating_sub(ms));
        if had_copy && !self.has_copy() {
            self.note_data_discarded();
        }
        // During a manual failover, the replica may just have caught up with its paused primary.
        self.todo.failover |= self.manual.is_under_way();
    }

    /// Returns whether this replica has data from its primary. The offset alone does not tell: a
    /// primary with keys stays at offset 0 until it has something to send.
    pub(super) fn has_copy(&self) -> bool {
        self.my().offset != 0 || self.source.heard_at.is_some()
    }

    /// Sets whether the replica is replacing its data with its primary's RDB file. It is not
    /// promoted meanwhile, because that would abort the load and leave it without data. Valkey does
    /// not fail over while loading either.
    pub fn set_loading(&mut self, is_loading: bool) {
        self.source.is_loading = is_loading;
    }

    /// Sets whether this node lacks writes that it could not apply. Such a replica takes over only
    /// by force, and announces `NOFAILOVER` so that the other replicas do not wait for it.
    pub fn set_incomplete(&mut self, is_incomplete: bool) {
        self.source.is_incomplete = is_incomplete;
        let abstains = self.cfg.no_failover || is_incomplete;
        self.table
            .node_mut(self.me)
            .set(flags::NOFAILOVER, abstains);
    }

    /// Sets whether the replica is receiving its primary's replication stream. A manual failover
    /// waits for this, because equal offsets imply equal data only on a live stream.
    ///
    /// The caller also passes `false` to delay a manual failover while clients would just have to
    /// wait for this node's disk afterwards.
    pub fn set_linked(&mut self, is_linked: bool) {
        if self.source.is_linked && !is_linked {
            self.void_request();
        }
        self.source.is_linked = is_linked;
    }

    /// Returns whether this node is a replica under `durability async`.
    pub fn is_plain_replica(&self) -> bool {
        !self.cfg.quorum && self.my().is_replica()
    }

    /// Returns whether this node is a replica of the node with this client address.
    pub fn is_replica_of(&self, host: &[u8], port: i64) -> bool {
        let primary = self.my().replica_of.map(|ix| self.table.node(ix));
        primary.is_some_and(|node| {
            let ports = [node.addr.port, node.addr.tls_port].map(i64::from);
            node.addr.ip.as_bytes() == host && ports.contains(&port)
        })
    }

    /// Returns the primary of this node's shard, which may be this node.
    pub(super) fn my_leader(&self) -> Option<Ix> {
        let me = self.my();
        match me.is_replica() {
            true => me.replica_of,
            false => Some(self.me),
        }
    }

    /// Makes this node a replica of `primary`. `same_history` means that the primary is in our
    /// shard, so a partial resync is sufficient.
    pub(super) fn follow(&mut self, primary: Ix, same_history: bool) {
        let node = self.table.node(primary);
        let (shard, failed) = (node.shard, node.has(flags::FAIL));
        info!(
            "Reconfiguring myself as a replica of node {} in shard {shard}",
            node.id
        );
        let me = self.table.node_mut(self.me);
        me.replica_of = Some(primary);
        me.shard = shard;
        me.set(flags::PRIMARY | flags::MIGRATE_TO, false);
        me.set(flags::REPLICA, true);
        me.set(flags::MY_PRIMARY_FAIL, failed);
        if !same_history {
            self.moves.migrating.clear();
            self.moves.importing.clear();
            self.moves.vacated = SlotSet::new();
            self.source.is_foreign = true;
            self.source.heard_at = None;
        }
        self.source.drops_data = false;
        self.source.is_linked = false;
        self.forget_failovers();
        self.changed(true);
        self.todo.broadcast = true;
    }

    /// Makes this node a primary. The caller updates the slots, epoch and shard.
    pub(super) fn become_primary(&mut self) {
        self.set_primary_role(self.me);
        self.table
            .node_mut(self.me)
            .set(flags::MY_PRIMARY_FAIL, false);
        self.forget_failovers();
    }

    /// Called after `claimant` has taken slots from our shard's primary. If that primary has none
    /// left, switches to a new primary. Returns whether it switched.
    pub(super) fn follow_successor(&mut self, claimant: Ix) -> bool {
        // Under `durability quorum` the shard's log decides.
        let Some(leader) = self.my_leader().filter(|_| !self.cfg.quorum) else {
            return false;
        };
        let (me, other) = (self.my(), self.table.node(claimant));
        // Check whether the old primary has slots left. If the claimant is in our shard, ignore
        // slots that the old primary had already given away, because its successor will never claim
        // those.
        let is_ours = other.shard == me.shard;
        let keeps = |slot| !(is_ours && self.moves.not_claimed.contains(slot));
        if self.table.node(leader).slots.iter().any(keeps) {
            return false;
        }
        // If our own shard has a new primary, follow it instead of `claimant`. It may have been
        // elected while this node was down and then have given slots to the claimant's shard. This
        // node can learn of those two changes in either order.
        let successor = Some(self.present_primary(leader)).filter(|ix| *ix != leader);
        // Do not become a replica of `claimant` while slots are `IMPORTING`: the full sync would
        // erase imported keys that exist nowhere else. It makes no difference whether the claimant
        // uses `durability quorum`. Following it still gives this node a copy of the data that it
        // used to serve.
        let may_move = self.cfg.allow_replica_migration && self.moves.importing.is_empty();
        let Some(next) = successor.or(may_move.then_some(claimant)) else {
            if me.is_primary() {
                info!(
                    "My last slot was migrated to node {} in shard {}. I am now an empty primary.",
                    other.id, other.shard
                );
            }
            return false;
        };
        let same_history = self.table.node(next).shard == me.shard;
        self.follow(next, same_history);
        true
    }

    /// Returns whether `node` has slots that it still claims.
    pub(super) fn claims_slots(&self, node: Ix) -> bool {
        let mut slots = self.table.node(node).slots.iter();
        slots.any(|slot| !self.moves.not_claimed.contains(slot))
    }

    /// Handles a direct message in which `sender` advertises `shard`. If the sender leads our shard
    /// and our primary has no slots, becomes its replica.
    pub(super) fn follow_present_leader(&mut self, sender: Ix, shard: Option<ShardId>) {
        // Use the shard ID in the message, since the stored one may be stale.
        if self.cfg.quorum || shard != Some(self.my().shard) {
            return;
        }
        let Some(leader) = self.my_leader() else {
            return;
        };
        let may_lead = sender != leader && !self.claims_slots(leader);
        if may_lead && self.present_primary(leader) == sender {
            self.follow(sender, true);
        }
    }

    /// Avoids chained replication: if our primary has become a replica, follows its primary
    /// instead.
    pub(super) fn shorten_chain(&mut self) {
        let me = self.my();
        let Some(primary) = me.replica_of.filter(|_| !self.cfg.quorum) else {
            return;
        };
        let next = self.table.node(primary).replica_of;
        if let Some(next) = next.filter(|next| *next != self.me) {
            let same_shard = self.table.node(next).shard == me.shard;
            info!(
                "I'm a sub-replica! Reconfiguring myself as a replica of {} from {}",
                self.table.node(next).id,
                self.table.node(primary).id
            );
            self.follow(next, same_shard);
        }
    }

    /// Notifies the executor if the replication source has changed.
    pub(super) fn tell_source(&mut self) {
        if self.cfg.quorum {
            return;
        }
        let (is_primary, primary) = (self.my().is_primary(), self.my().replica_of);
        if is_primary {
            if self.source.told.is_some() || self.source.drops_data {
                let drop_data = self.source.drops_data;
                self.source = Source::default();
                self.actions.push_back(Action::StopFollowing { drop_data });
            }
            return;
        }
        let Some(node) = primary.map(|ix| self.table.node(ix)) else {
            return;
        };
        let port = match self.cfg.tls_replication {
            true => node.addr.tls_port,
            false => node.addr.port,
        };
        let known = self.source.told.as_ref();
        let is_told =
            known.is_some_and(|(id, host, at)| (id, host, *at) == (&node.id, &node.addr.ip, port));
        // Leave the executor's source unchanged until the new primary's address is known.
        if node.addr.ip.is_empty() || port == 0 || (is_told && !self.source.is_foreign) {
            return;
        }
        self.source.told = Some((node.id, node.addr.ip.clone(), port));
        self.actions.push_back(Action::FollowPrimary {
            node: node.id,
            host: node.addr.ip.clone(),
            port,
            is_foreign: std::mem::take(&mut self.source.is_foreign),
        });
    }
}
