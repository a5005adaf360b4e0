//! Changes to this node's own slots, role and epoch. They come from commands under
//! `durability async`, and from the shard's log under `durability quorum`.

use super::{Bus, Ix, flags};
use crate::api::{Action, CommittedShard, Now};
use crate::conf::{OpenSlots, open_slots};
use crate::node::Node;
use crate::upgrade::UpgradeStages;
use crate::wire::encode_owned;
use holdfast_ids::{NodeId, SETTLED, SLOTS, ShardId, ShardRole, SlotSet};
use std::collections::BTreeMap;
use tracing::info;

/// Error returned by `CLUSTER ADDSLOTS`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlotError {
    /// The slot already has an owner.
    Busy(u16),
    /// A replica is about to replace this node and may not learn of the slots in time.
    Replaced,
}

/// Error returned by `CLUSTER SET-CONFIG-EPOCH`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EpochError {
    /// This node already knows other nodes.
    NotAlone,
    /// This node already has a config epoch.
    NotZero,
}

/// Slots that are entering or leaving this node's shard, or have recently done so.
#[derive(Default, Debug)]
pub(super) struct SlotMoves {
    pub(super) migrating: BTreeMap<u16, Ix>,
    pub(super) importing: BTreeMap<u16, Ix>,
    /// Under `durability quorum`: the slots that are migrating or importing according to the
    /// shard's log. Their peers may have been forgotten here.
    pub(super) open_in_log: OpenSlots,
    /// Slots that their owner no longer claims. They are not advertised as belonging to it.
    pub(super) not_claimed: SlotSet,
    /// Under `durability async`: slots that this shard has lost and has not imported keys into
    /// since. Any keys still in them are leftovers, which [`Bus::drop_lost_keys`] deletes.
    pub(super) vacated: SlotSet,
    /// The subset of `vacated` whose key deletion has been requested since this node became
    /// primary.
    pub(super) dropped: SlotSet,
    /// Under `durability async`: our slots that are being handed to a migration target, each with
    /// the target's shard. That shard's claim is accepted even if its config epoch is lower than
    /// ours.
    pub(super) granted: BTreeMap<u16, ShardId>,
    /// Under `durability async`: slots added by an operator that may turn out to have another
    /// owner.
    pub(super) added: SlotSet,
    /// When slots were last inserted into `added`.
    pub(super) added_at: u64,
    /// Slots that have recently migrated to this node, each with its source shard. An entry is
    /// removed once that shard stops claiming the slot.
    pub(super) gained: BTreeMap<u16, ShardId>,
}

impl SlotMoves {
    /// Forgets all moves.
    pub fn clear(&mut self) {
        self.migrating.clear();
        self.importing.clear();
        self.open_in_log.clear();
        self.not_claimed = Default::default();
        self.vacated = Default::default();
        self.dropped = Default::default();
        self.granted.clear();
        self.added = Default::default();
        self.gained.clear();
    }
}

/// Under `durability quorum`: the state that the shard's log last reported.
#[derive(Default, Debug)]
pub(super) struct LogState {
    /// Under `durability quorum`: the shard's role and slots according to its Raft log, minus the
    /// slots to which another shard has a newer claim.
    pub(super) truth: Option<CommittedShard>,
    /// Slots that the shard's log owns but to which another shard has a newer claim.
    pub(super) outranked: SlotSet,
    /// The slots that the shard's log owns, in wire format: see [`crate::wire::encode_owned`].
    pub(super) owned: Vec<u8>,
    /// Number of the shard's slots whose slot epoch is at least `SETTLED`. Lower epochs date from
    /// before the shard joined the cluster, and are raised later.
    pub(super) settled: usize,
    /// A leader named by the log that is not in the node table yet.
    pub(super) leader_wanted: Option<NodeId>,
}

impl Bus {
    /// Under `durability quorum`: returns whether this node leads its shard according to the log.
    pub(super) fn leads(&self) -> bool {
        self.log
            .truth
            .as_ref()
            .is_some_and(|truth| truth.role == ShardRole::Primary)
    }

    /// Under `durability quorum`: updates this node's role and slots from the shard's Raft log.
    /// Call this on every change.
    ///
    /// A new leader, or one that has gained slots, takes a config epoch above all known ones and
    /// broadcasts it. Slots that are no longer in `truth` become unassigned, unless
    /// [`Bus::hand_over`] has already named their new owner.
    ///
    /// This node keeps advertising its previous role while no leader is known. It does the same
    /// while a witness (a voter without data) leads temporarily, because the bus never shows a node
    /// as the replica of a witness.
    pub fn set_self(&mut self, mut truth: CommittedShard, now: Now) {
        self.log.outranked = truth.outranked(&truth.slots, self.disputes.claims());
        truth.slots.subtract(&self.log.outranked);
        if self.log.truth.as_ref() == Some(&truth) {
            return;
        }
        let known = self.log.truth.as_ref().map(|truth| &truth.claims);
        if known != Some(&truth.claims) {
            self.log.owned = encode_owned(&truth.claims);
            let claims = truth.claims.iter();
            let settled = claims.filter(|claim| claim.epoch.taken >= SETTLED);
            self.log.settled = settled.map(|c| usize::from(c.last - c.first) + 1).sum();
        }
        let led = self.leads();
        let me = self.me;
        let removed = truth.role == ShardRole::Removed;
        if self.my().is_removed() != removed
            && let Some(info) = &mut self.table.node_mut(me).holdfast
        {
            info.removed = removed;
            self.changed(true);
            self.todo.broadcast = true;
        }
        if truth.role != ShardRole::Witness {
            self.enter_shard(truth.shard);
        }
        if truth.leaves_more_than(self.log.truth.as_ref()) {
            // The shard has migrated slots away, so stop reusing the last allocated slot epoch. If
            // an operator later assigns those slots here again, they need a greater epoch than
            // before. Followers do this too, because this node may have allocated the epoch as
            // leader and may lead again.
            self.disputes.drawn = None;
        }
        match truth.role {
            ShardRole::Primary => {
                self.log.leader_wanted = None;
                let mut slots = truth.slots.clone();
                for slot in truth.leaving.iter().flat_map(|(leaving, _)| leaving.iter()) {
                    // Keep advertising the slot until its new owner claims it.
                    let ours = |owner| owner == me || self.table.node(owner).shard == truth.shard;
                    if self.table.owner(slot).is_none_or(ours) {
                        slots.insert(slot);
                    }
                }
                self.log.truth = Some(truth);
                let has_lost = self.lead(&slots, led);
                // If this new leader has just unassigned slots that the shard no longer owns, ping
                // all nodes to learn their owner. That owner's earlier claim may have been rejected
                // while the slots still appeared to be ours.
                if !self.ask_for_claims(now) && has_lost && !led {
                    self.ping_all(now);
                }
            }
            ShardRole::Replica => {
                let leader = truth.primary;
                self.log.truth = Some(truth);
                self.log.leader_wanted = leader.filter(|leader| *leader != self.my().id);
                self.todo.view = true;
                self.follow_wanted_leader();
            }
            ShardRole::Witness => self.log.truth = Some(truth),
            ShardRole::Removed => {
                // This node was removed from the shard and no longer receives its log. What it
                // knows about the shard's slots and leader is stale, so drop it.
                for slot in self.my().slots.clone().iter() {
                    self.table.unassign(slot);
                }
                self.log.leader_wanted = None;
                self.log.truth = Some(truth);
            }
        }
    }

    /// Under `durability quorum`: sets the shard whose log this node holds, so that no other shard
    /// ID is advertised before the rest of the log's state is known.
    pub fn enter_shard(&mut self, shard: ShardId) {
        if self.my().shard != shard {
            self.table.node_mut(self.me).shard = shard;
            // Do not reuse the last allocated slot epoch for the new shard. Other nodes may
            // remember the old shard's claim to a slot under that epoch. If the new shard got the
            // same slot and epoch, the shard IDs would decide the tie, and the old claim could win.
            self.disputes.drawn = None;
            self.save(true);
        }
    }

    /// Under `durability quorum`: records that this node is not the shard's leader. `leader` is the
    /// new one, if known.
    ///
    /// Used when a change of leader is known before the shard's slot state is. It stops this node
    /// from raising its config epoch against other nodes' claims in the meantime.
    pub fn step_down(&mut self, leader: Option<NodeId>, now: Now) {
        let Some(mut truth) = self.log.truth.clone() else {
            return;
        };
        // Also update a replica: a deposed leader usually learns that it lost leadership before it
        // learns the new leader.
        if matches!(truth.role, ShardRole::Primary | ShardRole::Replica) {
            (truth.role, truth.primary) = (ShardRole::Replica, leader);
            truth.slots.extend(&self.log.outranked);
            self.set_self(truth, now);
        }
    }

    /// Under `durability quorum`: returns the connected node that has announced, since this node's
    /// start, that it leads this shard with a quorum, and whose claim to slots was accepted.
    pub fn announced_leader(&self) -> Option<NodeId> {
        let leads = |(ix, node): &(Ix, &Node)| {
            *ix != self.me
                && node.shard == self.my().shard
                && node.votes()
                && node.is_followed()
                && node.heard_epoch != 0
                && !node.has(flags::FAIL | flags::PFAIL)
                && self.is_linked(node)
        };
        let leaders = self.table.iter().filter(leads);
        let (_, latest) = leaders.max_by_key(|(_, node)| node.heard_epoch)?;
        Some(latest.id)
    }

    /// Under `durability quorum`: becomes a replica of the shard's leader while this node loads its
    /// data, and so cannot call [`Bus::set_self`] yet.
    pub fn follow_while_loading(&mut self, leader: NodeId) {
        self.log.leader_wanted = Some(leader).filter(|leader| *leader != self.my().id);
        self.follow_wanted_leader();
    }

    /// Under `durability quorum`: returns whether another node leads this shard and has announced
    /// it. That announcement is broadcast to all nodes.
    pub fn has_heard_leader(&self) -> bool {
        let leader = self.my_leader().filter(|leader| *leader != self.me);
        leader.is_some_and(|leader| self.table.node(leader).heard_epoch != 0)
    }

    /// Under `durability quorum`: sets whether this node currently leads with a quorum, according
    /// to its lease. Every ping carries this flag, and it overrides failure reports about this
    /// node.
    pub fn set_followed(&mut self, followed: bool, now: Now) {
        let Some(info) = &mut self.table.node_mut(self.me).holdfast else {
            return;
        };
        if info.followed == followed {
            return;
        }
        info.followed = followed;
        self.health.unfollowed_since = (!followed).then_some(now.mono_ms);
        if followed {
            // If the loss of quorum was broadcast, broadcast the recovery too.
            self.todo.broadcast |= std::mem::take(&mut self.health.told_unfollowed);
        }
    }

    /// Returns the config epoch for a new leader, which exceeds `known`.
    ///
    /// Shards that elect at the same time would all take the next epoch, and each collision costs a
    /// synchronous save and a broadcast. In a large durable cluster, each shard therefore uses only
    /// the epochs that equal its rank, modulo the number of shards.
    fn epoch_after(&self, known: u64) -> u64 {
        let next = known.saturating_add(1);
        let nodes = || self.table.iter().map(|(_, node)| node);
        if self.pace_ticks() == 0 || nodes().any(|it| self.has_no_log(&it.id)) {
            return next;
        }
        let shards = || nodes().filter(|it| it.votes()).map(|it| it.shard);
        let rank = shards().filter(|it| *it < self.my().shard).count() as u64;
        let count = shards().filter(|it| *it != self.my().shard).count() as u64 + 1;
        next.saturating_add((rank + count - next % count) % count)
    }

    /// Makes this node the primary of `slots`. Returns whether any of the shard's previous slots
    /// became unassigned.
    fn lead(&mut self, slots: &SlotSet, led: bool) -> bool {
        let me = self.me;
        self.set_primary_role(me);
        self.table.node_mut(me).set(flags::MY_PRIMARY_FAIL, false);
        // Find the slots that our table assigns to any member of this shard but that the Raft log
        // no longer owns, and unassign them. Nodes without a log do not count as members, even with
        // our shard ID: such a node may have replicated this shard and then taken over its slots.
        let shard = self.my().shard;
        let is_member = |node: &Node| node.shard == shard && !self.has_no_log(&node.id);
        let ours = |owner| owner == me || is_member(self.table.node(owner));
        let mut gone: SlotSet = (0..SLOTS)
            .filter(|slot| self.table.owner(*slot).is_some_and(ours))
            .collect();
        gone.subtract(slots);
        for slot in gone.iter() {
            self.table.unassign(slot);
        }
        let mut gained = slots.clone();
        gained.subtract(&self.my().slots);
        for slot in gained.iter() {
            self.table.assign(slot, me);
            self.moves.importing.remove(&slot);
            self.moves.not_claimed.remove(slot);
        }
        if gained.is_empty() && gone.is_empty() && led {
            return false;
        }
        // Take a new config epoch, unless this node is new and knows no other node. Its epoch must
        // then stay zero, because tools assign one with `SET-CONFIG-EPOCH`, which fails otherwise.
        // Epoch collisions in a new cluster are resolved automatically.
        if (!gained.is_empty() || !led) && !self.is_fresh() {
            let before = self.max_epoch();
            self.current_epoch = self.epoch_after(before);
            self.table.node_mut(me).config_epoch = self.current_epoch;
            if let Some((_, latest)) = &mut self.disputes.drawn
                && *latest == before
            {
                *latest = self.current_epoch;
            }
            // Until it joins its durable server, a node leads an empty provisional shard.
            if !(self.cfg.server && slots.is_empty()) {
                info!(
                    "Leading shard {} with {} slots, configEpoch {}",
                    self.my().shard,
                    slots.len(),
                    self.current_epoch
                );
            }
        }
        // No sync is needed before the broadcast, because the log restores this state after a
        // restart.
        self.changed(false);
        self.todo.broadcast = true;
        // A new leader may not have seen its followers' acknowledgements yet, in which case this
        // broadcast says that it has no quorum. Arrange another broadcast for when the quorum is
        // confirmed.
        self.health.told_unfollowed |= !self.my().is_followed();
        !gone.is_empty()
    }

    /// Becomes a replica of the leader named by the log, once that node is in the table.
    pub(super) fn follow_wanted_leader(&mut self) {
        let Some(leader) = self
            .log
            .leader_wanted
            .and_then(|leader| self.table.lookup(&leader))
        else {
            return;
        };
        self.log.leader_wanted = None;
        if self.table.node(leader).is_witness() {
            return;
        }
        let me = self.me;
        if self.my().is_replica() && self.my().replica_of == Some(leader) {
            return;
        }
        // Assign the shard's slots to the new leader now instead of waiting for its announcement,
        // because the previous leader may be dead.
        let mut moving = self.my().slots.clone();
        if let Some(truth) = &self.log.truth {
            moving.extend(&truth.slots);
        }
        let shard = self.my().shard;
        for slot in moving.iter() {
            if self
                .table
                .owner(slot)
                .is_some_and(|owner| owner == me || self.table.node(owner).shard == shard)
            {
                self.table.assign(slot, leader);
            }
        }
        // A node cannot follow a replica, so mark the leader as a primary even if it has not
        // announced that yet.
        self.set_primary_role(leader);
        let node = self.table.node_mut(me);
        node.replica_of = Some(leader);
        node.set(
            flags::PRIMARY | flags::MIGRATE_TO | flags::MY_PRIMARY_FAIL,
            false,
        );
        node.set(flags::REPLICA, true);
        if let Some(shard) = self.log.truth.as_ref().map(|truth| truth.shard) {
            self.table.node_mut(leader).shard = shard;
        }
        info!("Following node {}", self.table.node(leader).id);
        // `nodes.conf` needs no fsync here, because the log restores this state after a restart.
        self.changed(false);
        self.announce();
    }

    /// Assigns slots to another shard's primary before [`Bus::set_self`] drops them, so that
    /// clients are redirected immediately. If `to` is unknown, the slots become unassigned.
    pub fn hand_over(&mut self, slots: &SlotSet, to: &NodeId) {
        // Stop reusing the last allocated slot epoch. If an operator later assigns these slots here
        // again, they need a greater epoch than before.
        self.disputes.drawn = None;
        let target = self.table.lookup(to).filter(|ix| *ix != self.me);
        let shard = self.my().shard;
        for slot in slots.iter() {
            self.moves.migrating.remove(&slot);
            // Leave the slot alone if another shard already owns it. This call may be replaying an
            // old migration from the log at startup, and the slot may have moved again since.
            let elsewhere = |ix| self.table.node(ix).shard != shard;
            if self.table.owner(slot).is_some_and(elsewhere) {
                continue;
            }
            match target {
                Some(ix) => self.table.assign(slot, ix),
                None => drop(self.table.unassign(slot)),
            }
            self.moves.not_claimed.remove(slot);
        }
        if let Some(truth) = &mut self.log.truth {
            truth.slots.subtract(slots);
        }
        self.changed(true);
        self.todo.broadcast = true;
    }

    /// Returns whether `slot` has no owner. This includes a slot handed off to a shard that has no
    /// known nodes left.
    pub fn is_unassigned(&self, slot: u16) -> bool {
        let is_lost = || {
            let to = self.shard_truth().and_then(|truth| truth.leaves_to(slot));
            let may_be_of = |node: &Node, shard| node.shard == shard || node.shard_is_guessed;
            to.is_some_and(|to| !self.table.iter().any(|(_, node)| may_be_of(node, to)))
        };
        self.table.owner(slot).is_none() || is_lost()
    }

    /// Returns whether `node` has a Raft log that decides which slots it owns. That is `false` for
    /// a Valkey node and for one with `durability async`. Returns `None` if the node has not
    /// reported its mode since this node started.
    pub fn has_log(&self, node: &NodeId) -> Option<bool> {
        let node = self.table.node(self.table.lookup(node)?);
        // A Holdfast node reports its mode only once it knows that this node understands the
        // extension.
        let is_known = node.holdfast.is_some() || !node.is_holdfast;
        (node.heard && is_known).then(|| node.is_of_quorum())
    }

    /// Announces this node's stage of each upgrade.
    pub fn set_upgrade_stage(&mut self, stage: UpgradeStages) {
        if let Some(info) = &mut self.table.node_mut(self.me).holdfast {
            self.todo.broadcast |= std::mem::replace(&mut info.upgrade, stage) != stage;
        }
    }

    /// Returns the stage of each other node that may be durable, or `None` for a node that has not
    /// announced it since this node started.
    pub fn upgrade_stages(&self) -> impl Iterator<Item = (NodeId, Option<UpgradeStages>)> {
        let others = self.table.iter().filter(|(ix, node)| {
            *ix != self.me && !node.has(flags::HANDSHAKE) && !self.has_no_log(&node.id)
        });
        others.map(|(_, node)| (node.id, node.holdfast.as_ref().map(|it| it.upgrade)))
    }

    /// Returns whether `node` is known to have no log.
    pub fn has_no_log(&self, node: &NodeId) -> bool {
        self.has_log(node) == Some(false)
    }

    /// Checks that none of `slots` has an owner.
    pub fn check_unassigned(&self, slots: &SlotSet) -> Result<(), SlotError> {
        match slots.iter().find(|slot| !self.is_unassigned(*slot)) {
            Some(slot) => Err(SlotError::Busy(slot)),
            None => Ok(()),
        }
    }

    /// Under `durability async`: assigns unowned slots to this node.
    ///
    /// The slots may have belonged to a node that was lost and then removed with `CLUSTER FORGET`.
    /// Nodes that missed the removal still spread its claim, and if that claim won, this node would
    /// delete the keys. Two epochs prevent that:
    ///
    /// - This node takes a config epoch above those of all forgotten nodes. If its epoch is 0, it
    ///   takes a new one even if it has forgotten no node, because it may have joined after the
    ///   removal. A node that has never met another keeps its epoch, so that tools can assign one.
    /// - If the previous owner may have been a Raft-replicated shard, this node also takes a new
    ///   slot epoch (ownership version), because such a shard ignores config epochs.
    ///
    /// Both epochs are taken only after all other nodes have responded. Right after joining or
    /// starting, this node may not know that the slots have a live owner, and a new epoch would
    /// make that owner delete its keys.
    pub fn add_slots(&mut self, slots: &SlotSet, now: Now) -> Result<(), SlotError> {
        self.check_unassigned(slots)?;
        if self.manual.is_under_way() {
            return Err(SlotError::Replaced);
        }
        for slot in slots.iter() {
            self.table.assign(slot, self.me);
            self.moves.importing.remove(&slot);
            self.moves.not_claimed.remove(slot);
        }
        self.moves.added.extend(slots);
        self.moves.added_at = now.mono_ms;
        self.outbid_forgotten(now);
        self.changed(true);
        Ok(())
    }

    /// Takes new epochs for slots that an operator has added, so that they beat the claims of
    /// forgotten nodes. Waits until no live node can turn out to own the slots. Also waits during a
    /// manual failover, because the new config epoch would exceed that of the replica taking over.
    ///
    /// If a replica may already have taken over without this node knowing, the config epoch is
    /// raised only just above those of the forgotten nodes. An epoch above the replica's would take
    /// all slots back from it and lose the writes made there.
    pub(super) fn outbid_forgotten(&mut self, now: Now) {
        if self.moves.added.is_empty() || self.manual.is_under_way() || self.awaits_owners(now) {
            return;
        }
        let added = std::mem::take(&mut self.moves.added);
        self.changed(true);
        let added: SlotSet = added
            .iter()
            .filter(|slot| self.my().slots.contains(*slot))
            .collect();
        if added.is_empty() {
            return;
        }
        let (mine, theirs) = (self.my().config_epoch, self.forgotten.max_epoch);
        if !self.has_met_nobody && mine <= theirs {
            // A node that had no slots and has no replica cannot have been replaced.
            let had_slots = self.my().slots.len() > added.len();
            let may_be_replaced = had_slots || self.table.replicas(self.me).next().is_some();
            if !may_be_replaced || self.surely_leads(now) {
                self.raise_epoch();
            } else if mine < theirs {
                self.take_epoch(theirs.saturating_add(1));
            }
        }
        if self.forgotten.has_log {
            self.take_from_logs(&added);
        }
    }

    /// Returns whether to delay taking new epochs for the slots in `added`, because another node
    /// may turn out to own them. A live owner reports its claim itself. If the owner is down and
    /// has never contacted this node, other nodes report its claim once they see ours, which takes
    /// at most one node timeout.
    ///
    /// The wait for an owner that is down is bounded, because it may never return.
    fn awaits_owners(&self, now: Now) -> bool {
        let is_told = now.since(self.moves.added_at) >= self.cfg.node_timeout_ms;
        let is_told = is_told && self.reaches_majority();
        self.newcomer(now).is_some() || !is_told && self.unknown_peer().is_some()
    }

    /// Returns whether a durable shard that was given up as lost could still return and take back
    /// slots that an operator has added. This node must not accept writes until then.
    pub(super) fn has_unsettled_slots(&self) -> bool {
        self.forgotten.has_log && self.moves.added.intersects(&self.my().slots)
    }

    /// Under `durability quorum`: returns the replicas of this leader that could be elected while
    /// the shard is down, although they may lack acknowledged writes. Holdfast nodes neither stand
    /// nor vote in such an election, so it needs a majority of other servers.
    pub fn electable_replicas(&self) -> Vec<NodeId> {
        let is_foreign = |node: &Node| node.heard && !node.is_holdfast;
        if !self.cfg.quorum || !self.my().votes() {
            return Vec::new();
        }
        let replicas = self.table.replicas(self.me).map(|(_, node)| node);
        let standing = replicas.filter(|it| is_foreign(it) && !it.has(flags::NOFAILOVER));
        let voters = || self.table.iter().filter(|(_, node)| node.votes());
        let foreign = voters().filter(|(_, node)| is_foreign(node)).count();
        match foreign > voters().count() / 2 {
            true => standing.map(|node| node.id).collect(),
            false => Vec::new(),
        }
    }

    /// Unassigns slots in this node's view, regardless of their owner. Under `durability quorum`,
    /// skips slots that the shard's log owns; those must be removed through the log.
    pub fn del_slots(&mut self, slots: &SlotSet) {
        for slot in slots.iter() {
            if !self
                .log
                .truth
                .as_ref()
                .is_some_and(|truth| truth.slots.contains(slot))
            {
                self.table.unassign(slot);
                self.moves.importing.remove(&slot);
            }
        }
        self.changed(true);
    }

    /// Applies `SETSLOT <slot> NODE <node>` to this node's view. Not for slots whose ownership a
    /// shard's log decides. Under `durability async`, completing an import bumps this node's config
    /// epoch and broadcasts it.
    pub fn assign_slot(&mut self, slot: u16, node: &NodeId) {
        let Some(ix) = self.table.lookup(node) else {
            return;
        };
        if self
            .log
            .truth
            .as_ref()
            .is_some_and(|truth| truth.slots.contains(slot))
            || (self.log.truth.is_some() && ix == self.me)
        {
            return;
        }
        let before = self.table.owner(slot);
        let leader = self.my_leader();
        let is_ours = ix == self.me || !self.cfg.quorum && Some(ix) == leader;
        let is_open = self.moves.migrating.contains_key(&slot)
            || is_ours && self.moves.importing.contains_key(&slot);
        if before == Some(ix) && !is_open && !self.moves.not_claimed.contains(slot) {
            // The owner's claim has already arrived. Tools send `SETSLOT` to every primary, so
            // avoid a needless save.
            return;
        }
        // `leader` is our shard's primary. On a replica, which receives this command from its
        // primary, `was_mine` therefore means that the primary owned the slot.
        let was_mine = before == leader;
        if was_mine && before.is_some() && !is_ours {
            self.note_vacated(slot);
        }
        self.table.assign(slot, ix);
        self.moves.migrating.remove(&slot);
        self.moves.not_claimed.remove(slot);
        if was_mine && self.follow_successor(ix) {
            return;
        }
        // Only the primary ends the import here. It replicates the command before it takes the
        // slot, and may fail in between. A replica therefore keeps the slot `IMPORTING` until the
        // primary claims it: see `Bus::close_taken_slots`.
        if ix == self.me && self.moves.importing.remove(&slot).is_some() {
            // Remember the source shard, so that we keep the slot even if the old owner raises its
            // config epoch before it learns of the move. This is only needed for an owner without a
            // Raft log, because a config epoch cannot take a slot from an owner that has one.
            let source = before.map(|ix| self.table.node(ix));
            let source = source.filter(|it| it.shard != self.my().shard && self.has_no_log(&it.id));
            if let Some(shard) = source.map(|it| it.shard) {
                self.moves.gained.insert(slot, shard);
            }
            self.bump_epoch();
            self.todo.broadcast = true;
        }
        // No sync is needed for a move between other shards, which the new owner announces anyway.
        self.changed(is_ours || was_mine);
    }

    /// Returns whether `SETSLOT <slot> NODE <node>` is a no-op here: the slot does not involve this
    /// shard, and the new owner has already claimed it. Replicas need not be notified either, since
    /// after a failover they would claim only this node's slots.
    pub fn moved_elsewhere(&self, slot: u16, node: &NodeId) -> bool {
        let is_open =
            self.moves.migrating.contains_key(&slot) || self.moves.importing.contains_key(&slot);
        let ix = self.table.lookup(node);
        ix.is_some_and(|ix| self.table.node(ix).shard != self.my().shard)
            && self.table.owner(slot) == ix
            && !self.moves.not_claimed.contains(slot)
            && !self.moves.vacated.contains(slot)
            && !is_open
    }

    /// Records that this shard has lost `slot`, so that its leftover keys are deleted later, even
    /// after a restart.
    ///
    /// Skips an `IMPORTING` slot, because its imported keys may exist nowhere else. A replica can
    /// see such a slot as lost if it learns of the import before it learns who owns the slot.
    pub(super) fn note_vacated(&mut self, slot: u16) {
        if !self.cfg.quorum && !self.moves.importing.contains_key(&slot) {
            self.moves.vacated.insert(slot);
            self.moves.dropped.remove(slot);
        }
    }

    /// Under `durability async`: returns whether any keys in `slot` are leftovers from when this
    /// shard owned it, pending deletion.
    pub fn is_vacated(&self, slot: u16) -> bool {
        self.moves.vacated.contains(slot)
    }

    /// Under `durability async`: deletes the leftover keys of slots that moved from this shard to
    /// `owner`. Called after `owner` has advertised its slots and shard ID.
    ///
    /// This is the only place where the bus requests key deletion. The keys may be the last copies,
    /// so all of these conditions must hold:
    ///
    /// - This shard has lost the slot, and no keys can have arrived for it since. Manually imported
    ///   keys may exist nowhere else.
    /// - The owner itself claims the slot. An owner known only through other nodes may be
    ///   permanently lost, or may be this node's successor, which this node will then replicate.
    /// - The owner is in another shard. A node in this shard may be about to become our replica.
    /// - This node is certain to be its shard's primary. A replica gets the deletions from the
    ///   replication stream.
    ///
    /// The owner's key count is not checked, because it proves nothing: clients may have deleted or
    /// created keys there, and an operator may assign a slot to an empty node. As in Valkey, the
    /// local keys are deleted in that case too.
    pub(super) fn drop_lost_keys(&mut self, owner: Ix, now: Now) {
        let node = self.table.node(owner);
        if node.shard == self.my().shard || !self.moves.vacated.intersects(&node.slots) {
            return;
        }
        let is_due = |slot: &u16| {
            node.slots.contains(*slot)
                && !self.moves.not_claimed.contains(*slot)
                && !self.moves.dropped.contains(*slot)
        };
        let slots: SlotSet = self.moves.vacated.iter().filter(is_due).collect();
        if slots.is_empty() || !self.surely_leads(now) {
            return;
        }
        info!(
            "{} slot(s) moved from this node to {}",
            slots.len(),
            self.log_name(owner)
        );
        self.moves.dropped.extend(&slots);
        self.actions.push_back(Action::SlotsLost { slots });
    }

    /// Under `durability async`: allows `to` to take these slots (`CLUSTER MIGRATESLOTS`). Until
    /// [`Bus::end_grant`], its shard's claim wins regardless of epoch, because this node may raise
    /// its own epoch for other slots in the meantime.
    pub fn grant(&mut self, slots: &SlotSet, to: &NodeId) {
        if let Some(ix) = self.table.lookup(to) {
            let shard = self.table.node(ix).shard;
            self.moves
                .granted
                .extend(slots.iter().map(|slot| (slot, shard)));
            // If the slots are moving back to the shard that they came from, stop treating them as
            // recently gained from it. Otherwise each side would ignore the other's claim as
            // outdated, and both would raise their epochs forever.
            self.moves
                .gained
                .retain(|slot, from| *from != shard || !slots.contains(*slot));
        }
    }

    /// Ends a grant, because the slots were taken or the migration was aborted.
    pub fn end_grant(&mut self, slots: &SlotSet) {
        self.moves.granted.retain(|slot, _| !slots.contains(*slot));
    }

    /// Under `durability async`: takes slots that their owner has granted to this node
    /// (`CLUSTER MIGRATESLOTS`), under a config epoch above all known ones, and broadcasts the
    /// claim. Returns `false` and takes nothing unless this node is certain to be the primary: a
    /// replica that is about to replace it may not learn of the slots in time.
    ///
    /// The owner may have raised its own epoch for other slots in the meantime. Its claims to these
    /// slots are ignored until it has seen ours. It has accepted no writes to them since the grant.
    pub fn take_granted(&mut self, slots: &SlotSet, now: Now) -> bool {
        if !self.surely_leads(now) {
            info!("Not claiming slots while a replica may be replacing this node");
            return false;
        }
        for slot in slots.iter() {
            self.moves.granted.remove(&slot);
            if let Some(owner) = self.table.owner(slot) {
                self.moves.gained.insert(slot, self.table.node(owner).shard);
            }
            self.table.assign(slot, self.me);
            self.moves.migrating.remove(&slot);
            self.moves.importing.remove(&slot);
            self.moves.not_claimed.remove(slot);
        }
        self.current_epoch = self.max_epoch().saturating_add(1);
        self.table.node_mut(self.me).config_epoch = self.current_epoch;
        info!(
            "{} slot(s) were migrated here; configEpoch set to {}",
            slots.len(),
            self.current_epoch
        );
        self.changed(true);
        self.broadcast_pong(now);
        // Ping all nodes, so that the source promptly confirms that it no longer claims the slots.
        // Until then this node ignores the source's claims to them, and a migration back to the
        // source may follow soon.
        self.ping_all(now);
        true
    }

    /// Implements `SETSLOT … MIGRATING`: sets the node to which clients are redirected for missing
    /// keys. Returns `false` if the node is unknown.
    pub fn set_migrating(&mut self, slot: u16, to: &NodeId) -> bool {
        let Some(ix) = self.table.lookup(to) else {
            return false;
        };
        self.moves.migrating.insert(slot, ix);
        // If the slot is moving back to the shard that it came from, stop treating it as recently
        // gained. Otherwise this node would ignore that shard's new claim as outdated.
        if self.moves.gained.get(&slot) == Some(&self.table.node(ix).shard) {
            self.moves.gained.remove(&slot);
        }
        self.save_open_slots();
        true
    }

    /// Implements `SETSLOT … IMPORTING`: serves the slot to clients that send `ASKING`. Returns
    /// `false` if the node is unknown.
    pub fn set_importing(&mut self, slot: u16, from: &NodeId) -> bool {
        let Some(ix) = self.table.lookup(from) else {
            return false;
        };
        self.moves.importing.insert(slot, ix);
        // Cancel any pending deletion of the slot's keys. If the migration is aborted, this node
        // may hold the only copies of the imported ones.
        self.moves.vacated.remove(slot);
        self.save_open_slots();
        true
    }

    /// Implements `SETSLOT … STABLE`: clears the migrating and importing state.
    pub fn set_stable(&mut self, slot: u16) {
        self.moves.migrating.remove(&slot);
        self.moves.importing.remove(&slot);
        self.moves.open_in_log.remove(&slot);
        self.save_open_slots();
    }

    /// Saves the open slots, synchronously on a node without a log, where only `nodes.conf` records
    /// them. A node that lost this state would treat migrated keys as missing and let clients
    /// recreate them.
    fn save_open_slots(&mut self) {
        self.save(!self.cfg.quorum);
    }

    /// Returns the current primary of the shard of `node`. Right after a failover, both the old and
    /// the new primary appear as primaries, so this prefers the one that claims slots, and then the
    /// one with the greater config epoch.
    ///
    /// Slots come first because the old primary may have a greater epoch, which it took for slots
    /// that have since moved away.
    ///
    /// Slots that our table assigns to a node count only while that node still claims them. A node
    /// knows before its peers that it has no slots left. If the peers counted its old slots, two
    /// nodes could each pick the other and become each other's replicas.
    pub(super) fn present_primary(&self, node: Ix) -> Ix {
        let shard = self.table.node(node).shard;
        let leads = |node: &Node| node.shard == shard && node.is_primary() && !node.is_witness();
        let primaries = self.table.iter().filter(|(_, node)| leads(node));
        let rank = |ix: Ix| {
            let epoch = self.table.node(ix).config_epoch;
            (self.claims_slots(ix), epoch, ix == node)
        };
        let places = primaries.map(|(ix, _)| ix);
        places.max_by_key(|ix| rank(*ix)).unwrap_or(node)
    }

    /// Returns the client address of the node that has replaced the primary at this address, if
    /// there is one and it has no log.
    pub fn successor_of(&self, host: &str, port: u16) -> Option<(String, u16)> {
        let is_there = |node: &Node| {
            node.addr.ip == host && [node.addr.port, node.addr.tls_port].contains(&port)
        };
        let (ix, known) = self.table.iter().find(|(_, node)| is_there(node))?;
        let next = self.table.node(self.present_primary(ix));
        let port = match known.addr.port == port {
            true => next.addr.port,
            false => next.addr.tls_port,
        };
        let leads = next.slot_count > 0 && !next.has(flags::FAIL) && !next.is_of_quorum();
        let is_found = port != 0 && !next.addr.ip.is_empty();
        (next.id != known.id && leads && is_found).then(|| (next.addr.ip.clone(), port))
    }

    /// Replaces the set of migrating and importing slots. The lists come from the shard's Raft log
    /// under `durability quorum`, and otherwise from the RDB file that a replica receives.
    ///
    /// Each entry names the node that was the other shard's primary when the entry was written.
    /// That may have changed, so the shard's current primary is stored instead. If the named node
    /// has been forgotten, the peer already stored for that slot identifies the shard. If there is
    /// no such peer, the slot is left out, although `CLUSTER NODES` still shows it as open in the
    /// log.
    pub fn set_open_slots(&mut self, migrating: &[(u16, NodeId)], importing: &[(u16, NodeId)]) {
        if self.cfg.quorum {
            self.moves.open_in_log =
                open_slots(migrating.iter().copied(), importing.iter().copied());
        }
        let known = |open: &[(u16, NodeId)], before: &BTreeMap<u16, Ix>| {
            let places = open.iter().filter_map(|(slot, node)| {
                let named = self.table.lookup(node);
                let ix = named.or_else(|| before.get(slot).copied())?;
                Some((*slot, self.present_primary(ix)))
            });
            places.collect()
        };
        let migrating = known(migrating, &self.moves.migrating);
        let importing = known(importing, &self.moves.importing);
        if (&self.moves.migrating, &self.moves.importing) != (&migrating, &importing) {
            self.moves.migrating = migrating;
            self.moves.importing = importing;
            for slot in self.moves.importing.keys() {
                // Cancel any pending deletion of this slot's keys, because imported keys may exist
                // nowhere else.
                self.moves.vacated.remove(*slot);
            }
            self.save_open_slots();
        }
    }

    /// Restores the migrating or importing state of slots whose peer node was forgotten and has
    /// since rejoined, for example through `MEET`. The bus dropped that state along with the peer,
    /// but the shard's Raft log kept it.
    pub(super) fn find_open_slots(&mut self) {
        if self.moves.open_in_log.len() <= self.moves.migrating.len() + self.moves.importing.len() {
            return;
        }
        let marks = |wanted: char| {
            let marks = self.moves.open_in_log.iter();
            let marks = marks.filter(move |(_, (way, _))| *way == wanted);
            marks.map(|(slot, (_, node))| (*slot, *node)).collect()
        };
        let (migrating, importing): (Vec<_>, Vec<_>) = (marks('>'), marks('<'));
        self.set_open_slots(&migrating, &importing);
    }

    /// Implements `CLUSTER BUMPEPOCH`: takes a new config epoch without consensus, unless ours is
    /// already the greatest. Returns our epoch and whether it changed.
    ///
    /// As in Valkey, the epoch is not broadcast and spreads only with regular messages.
    /// `valkey-cli --cluster fix` relies on that delay. It assigns an open slot to the node with
    /// most of its keys, bumps that node's epoch, and then migrates the remaining keys from the old
    /// owner. The old owner would delete those keys if it saw the new claim first.
    pub fn raise_epoch(&mut self) -> (u64, bool) {
        let mine = self.my().config_epoch;
        if mine != 0 && mine == self.max_epoch() {
            return (mine, false);
        }
        self.take_epoch(self.current_epoch.saturating_add(1));
        (self.current_epoch, true)
    }

    /// Like `raise_epoch`, but broadcasts a new epoch immediately.
    pub fn bump_epoch(&mut self) -> (u64, bool) {
        let (epoch, is_new) = self.raise_epoch();
        self.todo.broadcast |= is_new;
        (epoch, is_new)
    }

    fn take_epoch(&mut self, epoch: u64) {
        self.current_epoch = self.current_epoch.max(epoch);
        self.table.node_mut(self.me).config_epoch = epoch;
        self.save(true);
    }

    /// Implements `CLUSTER SET-CONFIG-EPOCH`, which is allowed only on a new node that knows no
    /// others.
    pub fn set_config_epoch(&mut self, epoch: u64) -> Result<(), EpochError> {
        if self.table.len() > 1 {
            return Err(EpochError::NotAlone);
        }
        if self.my().config_epoch != 0 {
            return Err(EpochError::NotZero);
        }
        self.table.node_mut(self.me).config_epoch = epoch;
        self.current_epoch = self.current_epoch.max(epoch);
        self.changed(false);
        Ok(())
    }

    /// Generates a random shard ID.
    pub fn new_shard_id(&mut self) -> ShardId {
        ShardId(self.rng.bytes20())
    }

    /// Generates a random node ID.
    pub fn new_node_id(&mut self) -> NodeId {
        NodeId(self.rng.bytes20())
    }
}
