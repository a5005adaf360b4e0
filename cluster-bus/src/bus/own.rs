//! This node's own slots, role and epoch: by command under `durability async`, by the shard's log under `quorum`.

use super::{Bus, Ix, flags};
use crate::api::{Action, Now, ShardTruth};
use crate::conf::{OpenSlots, open_slots};
use crate::node::Node;
use crate::wire::encode_owned;
use holdfast_ids::{NodeId, SETTLED, SLOTS, ShardId, ShardRole, SlotSet};
use std::collections::BTreeMap;
use tracing::info;

/// Why `CLUSTER ADDSLOTS` cannot be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlotError {
    /// The slot has an owner.
    Busy(u16),
    /// A replica is about to take this node's place, and may not hear of the slots in time.
    Replaced,
}

/// Why `CLUSTER SET-CONFIG-EPOCH` cannot be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EpochError {
    /// The node knows others.
    NotAlone,
    /// The node has an epoch.
    NotZero,
}

/// Slots that are entering or leaving this node's shard, or have recently done so.
#[derive(Default, Debug)]
pub(super) struct SlotMoves {
    pub(super) migrating: BTreeMap<u16, Ix>,
    pub(super) importing: BTreeMap<u16, Ix>,
    /// Under `durability quorum`: the slots that are open by the shard's log. The other nodes may
    /// have been forgotten here.
    pub(super) open_in_log: OpenSlots,
    /// Slots that their owner no longer claims: not to be spread as its own.
    pub(super) not_claimed: SlotSet,
    /// Under `durability async`: slots that this node's shard has lost, and to which no key can have
    /// come since. What is left here of their keys goes by [`Bus::drop_lost_keys`].
    pub(super) vacated: SlotSet,
    /// Of these, those whose keys the executor was told to delete since this node leads.
    pub(super) dropped: SlotSet,
    /// Under `durability async`: slots of ours that a shard may claim, whatever its epoch is.
    pub(super) granted: BTreeMap<u16, ShardId>,
    /// Under `durability async`: slots that an operator has added here, and that others may have.
    added: SlotSet,
    /// When the last of them were.
    added_at: u64,
    /// Slots that such a grant brought us, or that came by hand, until the shard that gave them
    /// says that it has them no more.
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
    /// Under `durability quorum`: what the shard's log says, without `outranked`.
    pub(super) truth: Option<ShardTruth>,
    /// Slots that the shard's log owns, and to which another shard has a newer claim.
    pub(super) outranked: SlotSet,
    /// What our shard's log owns, as other nodes are told: see [`crate::wire::encode_owned`].
    pub(super) owned: Vec<u8>,
    /// How many of its slots have been settled in a cluster.
    pub(super) settled: usize,
    /// A leader that the log names and the table does not know yet.
    pub(super) leader_wanted: Option<NodeId>,
}

impl Bus {
    /// Under `durability quorum`: leads its shard, by the log.
    pub(super) fn leads(&self) -> bool {
        self.log
            .truth
            .as_ref()
            .is_some_and(|truth| truth.role == ShardRole::Primary)
    }

    /// Under `durability quorum`: what the shard's log says about this node, whenever that has changed.
    ///
    /// A new leader, and one that has gained slots, takes a config epoch above all that are known and tells everybody at
    /// once. Slots that `truth` no longer holds lose their owner, unless [`Bus::hand_over`] named the new one before.
    /// While no leader is known, or only a witness that will hand its leadership over, this node goes on saying on the bus
    /// what it said before: a witness is nobody's primary there.
    pub fn set_self(&mut self, mut truth: ShardTruth, now: Now) {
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
            // What was handed off and is taken again needs a greater epoch than it had. This node
            // may hear of the hand-off between two terms in which it leads.
            self.disputes.drawn = None;
        }
        match truth.role {
            ShardRole::Primary => {
                self.log.leader_wanted = None;
                let mut slots = truth.slots.clone();
                for slot in truth.leaving.iter().flat_map(|(leaving, _)| leaving.iter()) {
                    // Still answered for by this shard, unless its new owner has claimed it already.
                    let ours = |owner| owner == me || self.table.node(owner).shard == truth.shard;
                    if self.table.owner(slot).is_none_or(ours) {
                        slots.insert(slot);
                    }
                }
                self.log.truth = Some(truth);
                let has_lost = self.lead(&slots, led);
                // Whoever has them now may have said so before this node believed it.
                if !self.ask_for_claims(now) && has_lost && !led {
                    self.ping_all(now);
                }
            }
            ShardRole::Replica => {
                let leader = truth.primary;
                self.log.truth = Some(truth);
                self.log.leader_wanted = leader.filter(|leader| *leader != self.my().id);
                self.todo.view = true;
                self.follow_wanted_leader(now);
            }
            ShardRole::Witness => self.log.truth = Some(truth),
            ShardRole::Removed => {
                // What it says of slots and leaders is as old as its data.
                for slot in self.my().slots.clone().iter() {
                    self.table.unassign(slot);
                }
                self.log.leader_wanted = None;
                self.log.truth = Some(truth);
            }
        }
    }

    /// Under `durability quorum`: which shard's log this node has. Others are to hear no other one,
    /// though the log has yet to say more.
    pub fn enter_shard(&mut self, shard: ShardId) {
        if self.my().shard != shard {
            self.table.node_mut(self.me).shard = shard;
            // Others may remember the old shard's claim to a slot that this one is given next. Of
            // two under one epoch the names of the shards decide.
            self.disputes.drawn = None;
            self.save(true);
        }
    }

    /// Under `durability quorum`: another node leads the shard, or nobody. For when the log's word on the
    /// slots has to wait: until then this node does not defend them any more.
    pub fn step_down(&mut self, leader: Option<NodeId>, now: Now) {
        let Some(mut truth) = self.log.truth.clone() else {
            return;
        };
        // An old leader mostly hears first that it leads no longer, and then who does.
        if matches!(truth.role, ShardRole::Primary | ShardRole::Replica) {
            (truth.role, truth.primary) = (ShardRole::Replica, leader);
            truth.slots.extend(&self.log.outranked);
            self.set_self(truth, now);
        }
    }

    /// Under `durability quorum`: whether another node leads this shard, and has said so itself. It
    /// tells all nodes at once.
    pub fn has_heard_leader(&self) -> bool {
        let leader = self.my_leader().filter(|leader| *leader != self.me);
        leader.is_some_and(|leader| self.table.node(leader).heard_epoch != 0)
    }

    /// Under `durability quorum`: whether this node leads and a quorum follows it, by its lease now. Others are told with
    /// each ping: whoever has taken this node for failed is wrong then.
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
            // Who was told of the silence need not wait for the next ping.
            self.todo.broadcast |= std::mem::take(&mut self.health.told_unfollowed);
        }
    }

    /// Whether slots are left without an owner by it.
    fn lead(&mut self, slots: &SlotSet, led: bool) -> bool {
        let me = self.me;
        self.set_primary_role(me);
        self.table.node_mut(me).set(flags::MY_PRIMARY_FAIL, false);
        // Of this shard's slots the log decides, also of those that another of its nodes had when it was heard last.
        // A node without a log may have followed this shard, and taken its slots since.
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
        // A fresh node's first slots need no epoch of their own: collisions of new clusters sort themselves out, and tools
        // give epochs by SET-CONFIG-EPOCH, which wants them to be zero until then.
        if (!gained.is_empty() || !led) && !self.is_fresh() {
            let before = self.max_epoch();
            self.current_epoch = before.saturating_add(1);
            self.table.node_mut(me).config_epoch = self.current_epoch;
            if let Some((_, latest)) = &mut self.disputes.drawn
                && *latest == before
            {
                *latest = self.current_epoch;
            }
            info!(
                "Leading shard {} with {} slots, configEpoch {}",
                self.my().shard,
                slots.len(),
                self.current_epoch
            );
        }
        // The log says so after a restart as well: the others need not wait for the disk.
        self.changed(false);
        self.todo.broadcast = true;
        // Its followers' answers may wait to be looked at. The others are told once they are.
        self.health.told_unfollowed |= !self.my().is_followed();
        !gone.is_empty()
    }

    /// Becomes the replica of the leader that the log names, as soon as the table knows that node.
    pub(super) fn follow_wanted_leader(&mut self, _now: Now) {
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
        // Slots of this shard's go with its leadership; their old owner may be dead, and the leader's own word is on its way.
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
        // A node cannot follow a replica: the leader is a primary now, whatever the bus has heard of it so far.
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
        // As for a leader.
        self.changed(false);
        self.todo.broadcast = true;
    }

    /// Records that slots now belong to another shard's primary, before [`Bus::set_self`] drops them: clients are
    /// then sent there at once. A node that the table does not know leaves them without an owner.
    pub fn hand_over(&mut self, slots: &SlotSet, to: &NodeId) {
        // What was handed off and is taken again needs a greater epoch than it had.
        self.disputes.drawn = None;
        let target = self.table.lookup(to).filter(|ix| *ix != self.me);
        let shard = self.my().shard;
        for slot in slots.iter() {
            self.moves.migrating.remove(&slot);
            // A node that starts reads old decisions again. The slots may have moved on since.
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

    /// Whether a slot has no owner. One that our shard has handed to another one of which no node is left has none.
    pub fn is_unassigned(&self, slot: u16) -> bool {
        let is_lost = || {
            let to = self
                .log
                .truth
                .as_ref()
                .and_then(|truth| truth.leaves_to(slot));
            let may_be_of = |node: &Node, shard| node.shard == shard || node.shard_is_guessed;
            to.is_some_and(|to| !self.table.iter().any(|(_, node)| may_be_of(node, to)))
        };
        self.table.owner(slot).is_none() || is_lost()
    }

    /// Whether a log decides about a node's slots. None does if it is a Valkey, or under
    /// `durability async`. `None` is returned while nobody knows: the node has not been heard since
    /// this one's start.
    pub fn has_log(&self, node: &NodeId) -> Option<bool> {
        let node = self.table.node(self.table.lookup(node)?);
        // One of ours says what it is once it knows that this node understands it.
        let is_known = node.holdfast.is_some() || !node.is_holdfast;
        (node.heard && is_known).then(|| node.is_of_quorum())
    }

    /// Whether it is known that no log decides about a node's slots.
    pub fn has_no_log(&self, node: &NodeId) -> bool {
        self.has_log(node) == Some(false)
    }

    /// Whether all these slots have no owner.
    pub fn check_unassigned(&self, slots: &SlotSet) -> Result<(), SlotError> {
        match slots.iter().find(|slot| !self.is_unassigned(*slot)) {
            Some(slot) => Err(SlotError::Busy(slot)),
            None => Ok(()),
        }
    }

    /// Under `durability async`: takes slots that have no owner.
    ///
    /// They may have been those of a lost node. Whoever was away when that was forgotten still tells
    /// of its claim, and this node would delete their keys for a greater epoch. So it takes one above
    /// those of all forgotten nodes. So does a node that has come since: it has none, which is 0. A
    /// node that has met nobody leaves its epoch to tools.
    ///
    /// The log of a lost shard does not go by that epoch. It has to hear of a slot epoch, too.
    ///
    /// A node that has just come, or started, may have yet to hear whose the slots are. That one
    /// would delete their keys. So both epochs have to wait until all others were heard.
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

    /// Takes the epochs for slots that were added here, once nobody can have them. Not while a
    /// replica takes over, whose epoch they would be above.
    ///
    /// One may have taken over already, and this node has yet to hear of that. Then its config
    /// epoch grows no further than it has to. Above that of the election it would take all slots
    /// back, and what was written since would be lost.
    pub(super) fn outbid_forgotten(&mut self, now: Now) {
        if self.moves.added.is_empty() || self.manual.is_under_way() || self.awaits_owners(now) {
            return;
        }
        let added = std::mem::take(&mut self.moves.added);
        let added: SlotSet = added
            .iter()
            .filter(|slot| self.my().slots.contains(*slot))
            .collect();
        if added.is_empty() {
            return;
        }
        let (mine, theirs) = (self.my().config_epoch, self.forgotten.max_epoch);
        if !self.has_met_nobody && mine <= theirs {
            // Nobody takes the place of a node that had no slots, and has no replica since.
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

    /// Whether slots that were added here may yet turn out to be another node's. That one says so
    /// itself. If it is down and was never heard here, those who know it say so: for them its claim
    /// is the newer one. They hear this node's within a node time-out.
    ///
    /// Such a node may be lost for good. If this one waited for it, a shard whose slots were given
    /// up could return and take them from here.
    fn awaits_owners(&self, now: Now) -> bool {
        let is_told = now.since(self.moves.added_at) >= self.cfg.node_timeout_ms;
        let is_told = is_told && self.reaches_majority();
        self.newcomer(now).is_some() || !is_told && self.unknown_peer().is_some()
    }

    /// Leaves slots without an owner in this node's view, whoever had them. Under `durability quorum` those
    /// that the shard's log holds are not touched: drop them there.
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

    /// `SETSLOT <slot> NODE <node>` in this node's view; never for a slot that the shard's log holds or another's log decides.
    /// Under `durability async`, a slot that was being imported by this node gets it a new epoch, announced at once.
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
            // Its own claim was here first. Tools tell every primary: there is nothing to save.
            return;
        }
        // Or its primary's, which has told this replica.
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
        // A primary tells its replicas before it takes the slot, and may fail in between. So there
        // the slot stays open until the primary claims it: see `Bus::close_taken_slots`.
        if ix == self.me && self.moves.importing.remove(&slot).is_some() {
            // Its owner may take a greater epoch before it hears of this, as in `take_granted`. No
            // claim counts against a log.
            let source = before.map(|ix| self.table.node(ix));
            let source = source.filter(|it| it.shard != self.my().shard && self.has_no_log(&it.id));
            if let Some(shard) = source.map(|it| it.shard) {
                self.moves.gained.insert(slot, shard);
            }
            self.bump_epoch();
            self.todo.broadcast = true;
        }
        // Of a slot that moves between others the new owner tells anyhow.
        self.changed(is_ours || was_mine);
    }

    /// Whether `SETSLOT <slot> NODE <node>` is about a slot that this node's shard has nothing to
    /// do with, and the new owner has claimed it. Then it changes nothing here. Nor need replicas
    /// hear of it: in this node's place they would claim no more than its slots.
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

    /// This node's shard has lost a slot. Keys of it may be left here, also after the next start.
    ///
    /// Keys that come by hand may be nowhere else. A replica may have been told by its primary that
    /// the slot is open for them before it hears from others who has it.
    pub(super) fn note_vacated(&mut self, slot: u16) {
        if !self.cfg.quorum && !self.moves.importing.contains_key(&slot) {
            self.moves.vacated.insert(slot);
            self.moves.dropped.remove(slot);
        }
    }

    /// Under `durability async`: whether keys that are here of a slot are left from when it was
    /// our shard's, and are about to go.
    pub fn is_vacated(&self, slot: u16) -> bool {
        self.moves.vacated.contains(slot)
    }

    /// Under `durability async`: `owner` has said of itself which slots it has, and of which shard
    /// it is. What is left here of the keys of slots that it has from our shard goes now.
    ///
    /// This is the only place where the bus has keys deleted. They may be the last copies, so all
    /// of this has to be true:
    ///
    /// - Our shard has lost the slot, and no key of it can have come since. Keys that have come by
    ///   hand may be nowhere else.
    /// - The slot's owner says so itself. It may be lost for good. Or it has taken this node's
    ///   place, and this node follows it once it has heard that.
    /// - The owner is of another shard. One of ours may be about to follow this node.
    /// - This node surely leads its shard. A replica leaves that to its primary's stream.
    ///
    /// How many keys the owner has would prove nothing. Clients may have deleted all of them there,
    /// or made others. And an operator may give a slot to an empty node. As with Valkey, the keys
    /// here go then.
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
            "{} slot(s) of this node went to {}",
            slots.len(),
            self.titled(owner)
        );
        self.moves.dropped.extend(&slots);
        self.actions.push_back(Action::SlotsLost { slots });
    }

    /// Under `durability async`: another node may take these slots from this one (`CLUSTER MIGRATESLOTS`). The
    /// claim of its shard counts whatever its epoch is, until [`Bus::end_grant`]: slots may have come to this node
    /// under a greater one meanwhile.
    pub fn grant(&mut self, slots: &SlotSet, to: &NodeId) {
        if let Some(ix) = self.table.lookup(to) {
            let shard = self.table.node(ix).shard;
            self.moves
                .granted
                .extend(slots.iter().map(|slot| (slot, shard)));
            // They may go back to where they came from, before that node has said that it had them
            // no more. Both would insist on them for ever.
            self.moves
                .gained
                .retain(|slot, from| *from != shard || !slots.contains(*slot));
        }
    }

    /// These slots have been taken, or are to stay here.
    pub fn end_grant(&mut self, slots: &SlotSet) {
        self.moves.granted.retain(|slot, _| !slots.contains(*slot));
    }

    /// Under `durability async`: takes slots whose owner has given them to this node
    /// (`CLUSTER MIGRATESLOTS`). It does so under a config epoch above all that are known, and
    /// tells everybody at once. Returns `false`, and takes none, unless this node surely leads. A
    /// replica that is about to take its place may not hear of them in time.
    ///
    /// The owner may have raised its own epoch meanwhile, for slots that have come to it. Its claims to
    /// these slots do not count until it has heard of this one. It has let no write through since.
    pub fn take_granted(&mut self, slots: &SlotSet, now: Now) -> bool {
        if !self.surely_leads(now) {
            info!("No slots are taken while a replica may take this node's place");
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
        // Whoever has read that does not claim the slots in its answer. They may go back there soon.
        self.ping_all(now);
        true
    }

    /// `SETSLOT … MIGRATING`: where clients find keys of the slot that are not here. False if the node is not known.
    pub fn set_migrating(&mut self, slot: u16, to: &NodeId) -> bool {
        let Some(ix) = self.table.lookup(to) else {
            return false;
        };
        self.moves.migrating.insert(slot, ix);
        // As in `Bus::grant`.
        if self.moves.gained.get(&slot) == Some(&self.table.node(ix).shard) {
            self.moves.gained.remove(&slot);
        }
        self.save_open_slots();
        true
    }

    /// `SETSLOT … IMPORTING`: serve clients that say `ASKING`. False if the node is not known.
    pub fn set_importing(&mut self, slot: u16, from: &NodeId) -> bool {
        let Some(ix) = self.table.lookup(from) else {
            return false;
        };
        self.moves.importing.insert(slot, ix);
        // Should the move be given up, there may be the only copies of keys here.
        self.moves.vacated.remove(slot);
        self.save_open_slots();
        true
    }

    /// `SETSLOT … STABLE`: ends both.
    pub fn set_stable(&mut self, slot: u16) {
        self.moves.migrating.remove(&slot);
        self.moves.importing.remove(&slot);
        self.moves.open_in_log.remove(&slot);
        self.save_open_slots();
    }

    /// Without a log only `nodes.conf` says which slots are open. A node that has forgotten that would
    /// take a key that has left for one that never was, and let clients make it anew.
    fn save_open_slots(&mut self) {
        self.save(!self.cfg.quorum);
    }

    /// Who leads the shard of a node: the primary that has its slots. If several have some, or
    /// none has any, the one with the newest epoch.
    ///
    /// After a failover both nodes count as primaries for a moment. The old one may have had a
    /// newer epoch, for slots that are elsewhere by now. Slots that a node has given up do not
    /// count. Only the node itself knows at once that it has none left, and each of the two would
    /// follow the other one.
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

    /// Where clients reach the node that has taken the place of the primary at this address, if one
    /// has, and no log decides about its slots.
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

    /// Exactly these slots are open. Under `durability quorum` the shard's log says so, and on a
    /// replica without a log the file that its primary has sent.
    ///
    /// Both name the other shard's primary as it was then. Clients are to be sent to the present
    /// one. When the one that is named has been forgotten, its shard goes by the node that was
    /// known as its primary last. If there is none, the slot is left out, and only `CLUSTER NODES`
    /// shows that the log has it open.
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
                // As in `Bus::set_importing`.
                self.moves.vacated.remove(*slot);
            }
            self.save_open_slots();
        }
    }

    /// Nodes that were forgotten come back, for example when they are met again. The log has had
    /// the slots open all the time.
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

    /// Takes a new config epoch without asking anybody, unless ours is the greatest already: `CLUSTER BUMPEPOCH`.
    /// Returns our epoch and whether it is new.
    ///
    /// As in Valkey, others hear of it with the next messages only. `valkey-cli --cluster fix` adds
    /// an open slot where most of its keys are, and raises the epoch there. Then it has the old
    /// owner send the other keys. If that one heard of the claim first, it would delete them.
    pub fn raise_epoch(&mut self) -> (u64, bool) {
        let mine = self.my().config_epoch;
        if mine != 0 && mine == self.max_epoch() {
            return (mine, false);
        }
        self.take_epoch(self.current_epoch.saturating_add(1));
        (self.current_epoch, true)
    }

    /// The same for what others are to hear at once.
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

    /// `CLUSTER SET-CONFIG-EPOCH`, for a node that is new and alone.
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

    /// A shard name that nobody has.
    pub fn new_shard_id(&mut self) -> ShardId {
        ShardId(self.rng.bytes20())
    }

    /// A node name that nobody has.
    pub fn new_node_id(&mut self) -> NodeId {
        NodeId(self.rng.bytes20())
    }
}
