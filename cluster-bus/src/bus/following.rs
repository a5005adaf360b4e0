//! Under `durability async`: whose replica this node is, and what its executor is told of that.

use super::{Bus, Ix, flags};
use crate::api::{Action, Now};
use holdfast_ids::{NodeId, ShardId, SlotSet};
use tracing::info;

/// Why a `CLUSTER REPLICATE` cannot be. The texts are Valkey's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReplicateError {
    /// No node of that name is known.
    #[error("Unknown node {0}")]
    Unknown(NodeId),
    /// It is this node.
    #[error("Can't replicate myself")]
    Myself,
    /// It is a replica, or a witness.
    #[error("I can only replicate a master, not a replica.")]
    NotPrimary,
    /// This node is a primary with slots or keys.
    #[error("To set a master the node must be empty and without assigned slots.")]
    NotEmpty,
}

/// Whose data this node copies, as far as the executor has been told.
#[derive(Default, Debug)]
pub(super) struct Source {
    /// The primary, its host and its port.
    told: Option<(NodeId, String, u16)>,
    /// The next primary's data have another history than ours.
    is_foreign: bool,
    /// Our data are those of a shard that this node has left.
    drops_data: bool,
    /// When the primary's stream was there last; `None` if it never was.
    pub heard_at: Option<u64>,
    pub is_loading: bool,
    pub is_linked: bool,
}

impl Source {
    /// This node leaves its shard. If it was a replica, its data are not its own.
    pub fn leave_shard(&mut self, was_replica: bool) {
        self.drops_data |= was_replica;
    }
}

impl Bus {
    /// `CLUSTER REPLICATE` under `durability async`. `is_empty`: this node has no keys.
    ///
    /// # Errors
    /// As Valkey refuses it; nothing has changed then.
    pub fn replicate(&mut self, node: &NodeId, is_empty: bool) -> Result<(), ReplicateError> {
        let ix = self.table.lookup(node);
        let ix = ix.ok_or(ReplicateError::Unknown(*node))?;
        let (me, other) = (self.my(), self.table.node(ix));
        if ix == self.me {
            return Err(ReplicateError::Myself);
        }
        // A witness has no data. It is shown as a replica.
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

    /// `CLUSTER REPLICATE NO ONE` under `durability async`: this node becomes an empty primary in a shard of its own.
    /// Returns whether it was a replica.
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

    /// What the executor of a replica knows of its data, some times a second at least: how far
    /// they are in the primary's stream (0 if there are none of it), and how long ago that stream
    /// was there last. `None`: it never was, or the data have gone since.
    pub fn set_replica_state(&mut self, offset: u64, silent_ms: Option<u64>, now: Now) {
        self.set_offset(offset);
        self.source.heard_at = silent_ms.map(|ms| now.mono_ms.saturating_sub(ms));
        // The replica of a primary that has paused may just have reached the end.
        self.todo.failover |= self.manual.is_under_way();
    }

    /// Whether the executor of a replica loads the primary's file, which has come as a whole. A
    /// primary would give the file up, and may have nothing else. So this node does not stand for
    /// election before that is done. A Valkey does nothing else meanwhile, either.
    pub fn set_loading(&mut self, is_loading: bool) {
        self.source.is_loading = is_loading;
    }

    /// Whether the primary's stream comes to the executor of a replica. Only then do equal offsets
    /// mean equal data: a primary with any number of keys is at 0 until it has something to send.
    /// `false` also while an operator's failover would only have clients wait for this node's disk.
    pub fn set_linked(&mut self, is_linked: bool) {
        self.source.is_linked = is_linked;
    }

    /// Whether this is a replica of the node whose clients come to this address.
    pub fn is_replica_of(&self, host: &[u8], port: i64) -> bool {
        let primary = self.my().replica_of.map(|ix| self.table.node(ix));
        primary.is_some_and(|node| {
            let ports = [node.addr.port, node.addr.tls_port].map(i64::from);
            node.addr.ip.as_bytes() == host && ports.contains(&port)
        })
    }

    /// The primary of this node's shard, itself included.
    pub(super) fn my_leader(&self) -> Option<Ix> {
        let me = self.my();
        match me.is_replica() {
            true => me.replica_of,
            false => Some(self.me),
        }
    }

    /// Becomes the replica of a primary. `same_history`: it is of our shard, so that the rest of its stream will do.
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

    /// Stops following. Slots, epoch and shard are up to the caller.
    pub(super) fn become_primary(&mut self) {
        self.set_primary_role(self.me);
        self.table
            .node_mut(self.me)
            .set(flags::MY_PRIMARY_FAIL, false);
        self.forget_failovers();
    }

    /// `claimant` has just taken slots of our shard's primary. If that has none left, this node follows
    /// another one from now on. Returns whether it does.
    pub(super) fn follow_successor(&mut self, claimant: Ix) -> bool {
        // Under `durability quorum` the shard's log decides.
        let Some(leader) = self.my_leader().filter(|_| !self.cfg.quorum) else {
            return false;
        };
        let (me, other) = (self.my(), self.table.node(claimant));
        // What the old one had given away its successor in our shard has left with it.
        let is_ours = other.shard == me.shard;
        let keeps = |slot| !(is_ours && self.moves.not_claimed.contains(slot));
        if self.table.node(leader).slots.iter().any(keeps) {
            return false;
        }
        // It may have been elected while this node was away, and have given slots to other shards
        // since. This node hears of both in any order.
        let successor = Some(self.present_primary(leader)).filter(|ix| *ix != leader);
        // The claimant's data would replace keys that have come by hand, and are nowhere else. A
        // durable shard is followed like any other: whoever gave way to it keeps a copy that way.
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

    /// Whether a node has slots that it has not given up.
    pub(super) fn claims_slots(&self, node: Ix) -> bool {
        let mut slots = self.table.node(node).slots.iter();
        slots.any(|slot| !self.moves.not_claimed.contains(slot))
    }

    /// `sender` has spoken for itself, and said that it is of `shard`. If it leads ours, and our primary
    /// has no slots, this node follows it.
    pub(super) fn follow_present_leader(&mut self, sender: Ix, shard: Option<ShardId>) {
        // What was known of its shard may be old.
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

    /// A replica follows no replica: if our primary has become one, we follow its primary.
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

    /// Tells the executor whose data to copy, if that has changed.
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
        // Until its address is known, the executor does what it did.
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
