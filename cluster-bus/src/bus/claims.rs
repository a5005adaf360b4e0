//! Roles, slots and epochs that others claim; votes.

use super::{Bus, Ix, flags};
use crate::api::Now;
use crate::node::Node;
use crate::planted::planted;
use crate::wire::{Header, mflags};
use holdfast_ids::{BITMAP_LEN, NodeId, SLOTS, ShardId, ShardRole, SlotSet};
use std::collections::BTreeMap;
use tracing::{debug, info, warn};

/// Under `durability quorum`: so often at most is our claim raised above a foreign one.
const RECLAIM_INTERVAL_MS: u64 = 500;

/// Slots that are open towards one node are open towards another one now. Returns which.
fn hand_on(open: &mut BTreeMap<u16, Ix>, from: Ix, to: Ix) -> Vec<u16> {
    let its = open.iter_mut().filter(|(_, peer)| **peer == from);
    let moved = its.map(|(slot, peer)| {
        *peer = to;
        *slot
    });
    moved.collect()
}

impl Bus {
    /// Takes the role, slots and epoch that a known node states of itself, and `shard` as its own.
    pub(super) fn take_config(
        &mut self,
        sender: Ix,
        header: &Header<'_>,
        shard: Option<ShardId>,
        now: Now,
    ) {
        let was_replica = self.table.node(sender).is_replica();
        match &header.replica_of {
            None => {
                self.confirm_gains(sender, header, now);
                self.close_taken_slots(sender, header);
                let before = match was_replica {
                    true => self.set_primary_role(sender),
                    false => None,
                };
                if was_replica || !self.table.node(sender).slots.equals_bitmap(header.slots) {
                    let epoch = header.config_epoch;
                    self.take_claim((sender, before), epoch, header.slots, now);
                    self.correct(sender, header);
                } else {
                    // It may have claimed less for a while.
                    self.moves
                        .not_claimed
                        .subtract(&self.table.node(sender).slots);
                }
            }
            Some(primary) => {
                if !self.take_replica_role((sender, shard), primary, header.config_epoch) {
                    return;
                }
            }
        }
        let (me, other) = (self.my(), self.table.node(sender));
        if me.is_primary()
            && other.is_primary()
            && !other.is_witness()
            && header.config_epoch == me.config_epoch
            && other.config_epoch == me.config_epoch
            && other.id.text() > me.id.text()
            && !self.may_have_successor(now)
        {
            // Two primaries under one epoch, as in any new cluster: the one with the smaller name moves on.
            self.current_epoch = self.current_epoch.saturating_add(1);
            self.table.node_mut(self.me).config_epoch = self.current_epoch;
            info!(
                "configEpoch collision with node {}. configEpoch set to {}",
                header.sender, self.current_epoch
            );
            match self.my().slot_count {
                // Nobody goes by the epoch of a node without slots. In a new cluster it moves on
                // again and again.
                0 => self.todo.unsaved = true,
                _ => {
                    self.save(true);
                    self.todo.broadcast = true;
                }
            }
        }
    }

    /// Returns whose replica the node was, if it was one.
    pub(super) fn set_primary_role(&mut self, ix: Ix) -> Option<Ix> {
        let node = self.table.node_mut(ix);
        if node.is_primary() {
            return None;
        }
        info!(
            "Reconfiguring node {} as primary for shard {}",
            node.id, node.shard
        );
        let before = node.replica_of.take();
        if before.is_some() && !node.has(flags::MYSELF) {
            node.set(flags::MIGRATE_TO, true);
        }
        node.set(flags::REPLICA, false);
        node.set(flags::PRIMARY, true);
        self.changed(false);
        before
    }

    /// `sender` says that it is a replica of `primary`, in `shard`. False if the message is older
    /// than what we know, or has to wait.
    fn take_replica_role(
        &mut self,
        (sender, shard): (Ix, Option<ShardId>),
        primary: &NodeId,
        claimed_epoch: u64,
    ) -> bool {
        let primary = self.table.lookup(primary).filter(|ix| *ix != sender);
        if self.table.node(sender).is_primary() {
            let node = self.table.node(sender);
            // The first word after its start does not say that. The next one does.
            let has_stayed = shard.is_none_or(|shard| shard == node.shard);
            let is_known = |ix: Ix| {
                let it = self.table.node(ix);
                !it.shard_is_guessed && (!has_stayed || it.shard == node.shard)
            };
            if node.votes() && node.is_of_quorum() && !primary.is_some_and(is_known) {
                // Its shard has a leader that is not known here, perhaps since others were told to
                // forget it, or only as a node of another shard. Without an owner its slots would
                // stop this node. The old leader sends clients on until the new one claims them.
                return false;
            }
            let same_shard =
                primary.filter(|p| self.table.node(*p).shard == self.table.node(sender).shard);
            if let Some(primary) = same_shard {
                // Whoever has a shard's slots leads it. A node without any may have had a newer
                // epoch, for slots that are elsewhere by now. Its word is not older for that.
                let is_led = !self.claims_slots(sender) && self.claims_slots(primary);
                let own_epoch = match is_led {
                    true => 0,
                    false => self.table.epoch(sender),
                };
                if own_epoch.max(self.table.epoch(primary)) > claimed_epoch {
                    info!("Ignore stale message from {}", self.table.node(sender).id);
                    return false;
                }
                // If it is our replica, it has taken our place. It has to be that, under its old
                // epoch, until its claims are heard: see `take_claim` and `on_update`.
                let is_ours = self.table.node(primary).replica_of == Some(self.me);
                if self.table.node(primary).is_replica() && primary != self.me && !is_ours {
                    // A failover in their shard, of which the new primary itself has not told us yet.
                    self.set_primary_role(primary);
                    self.table.node_mut(primary).config_epoch = claimed_epoch;
                    self.move_slots(sender, primary);
                }
            } else {
                let slots = self.table.node(sender).slots.clone();
                for slot in slots.iter() {
                    self.table.unassign(slot);
                }
            }
            let node = self.table.node_mut(sender);
            node.set(flags::PRIMARY | flags::MIGRATE_TO, false);
            node.set(flags::REPLICA, true);
            self.changed(!self.is_logged(sender));
        }
        if let Some(primary) = primary
            && self.table.node(sender).replica_of != Some(primary)
        {
            info!(
                "Node {} is now a replica of node {}",
                self.table.node(sender).id,
                self.table.node(primary).id
            );
            self.table.node_mut(sender).replica_of = Some(primary);
            // Before the shard's name spreads: it says whether our data have the same history.
            self.shorten_chain();
            let shard = self.table.node(primary).shard;
            self.set_shard(sender, shard);
            self.changed(false);
        }
        true
    }

    /// `to` has taken the place of `from`, and has its slots.
    fn move_slots(&mut self, from: Ix, to: Ix) {
        let slots = self.table.node(from).slots.clone();
        for slot in slots.iter() {
            self.table.assign(slot, to);
        }
        let importing = hand_on(&mut self.moves.importing, from, to);
        let migrating = hand_on(&mut self.moves.migrating, from, to);
        let (old, successor, node) = (self.titled(from), self.titled(to), self.table.node(to));
        let (shard, epoch) = (node.shard, node.config_epoch);
        info!(
            "A failover occurred in shard {shard}; node {old} lost {} slot(s) and failed over to \
             node {successor} with a config epoch of {epoch}",
            slots.len()
        );
        for slot in &importing {
            debug!(
                "Failover occurred in migration source. Update importing source for slot {slot} to \
                 node {successor} in shard {shard}."
            );
        }
        for slot in &migrating {
            debug!(
                "Failover occurred in migration target. Slot {slot} is now being migrated to node \
                 {successor} in shard {shard}."
            );
        }
        let open = [
            ("importing", "source", importing.len()),
            ("migrating", "target", migrating.len()),
        ];
        for (way, end, count) in open.into_iter().filter(|(.., count)| *count > 0) {
            info!(
                "A failover occurred in migration {end}. Update {way} {end} of {count} slot(s) to \
                 node {successor} in shard {shard}."
            );
        }
    }

    /// Whether logs say who leads the shard of `node`, and this node's own. Then nobody waits for
    /// the disk to hear who has its slots: `nodes.conf` is written with the next tick. If this node
    /// ends before that, it hears it again. Its vote could not take slots from a log.
    pub(super) fn is_logged(&self, node: Ix) -> bool {
        self.cfg.quorum && self.table.node(node).is_of_quorum()
    }

    /// Whether the own shard's log holds `slot`, so that no epoch heard on the bus may move it to a node outside of the shard.
    /// A witness holds none: it guards the logs of several shards, and speaks for no one.
    fn is_held(&self, slot: u16) -> bool {
        self.log
            .truth
            .as_ref()
            .is_some_and(|truth| truth.role != ShardRole::Witness && truth.slots.contains(slot))
    }

    /// Whether our shard's log has handed `slot` to the shard of `node`: then its claim counts, whatever its epoch.
    fn is_handed_to(&self, slot: u16, node: Ix) -> bool {
        let to = self
            .log
            .truth
            .as_ref()
            .and_then(|truth| truth.leaves_to(slot));
        to == Some(self.table.node(node).shard)
    }

    /// A primary says which slots it has. Those that came here from its shard, and are not among them, are known there
    /// to be ours.
    ///
    /// It may have taken a newer epoch than ours before it heard of our claim. Others go by epochs, and
    /// have the slots down for it still. Should it fail now, its replica would claim them. So this
    /// node's epoch has to be above that one first.
    fn confirm_gains(&mut self, sender: Ix, header: &Header<'_>, now: Now) {
        if self.moves.gained.is_empty() {
            return;
        }
        let shard = self.table.node(sender).shard;
        let has = SlotSet::from_bitmap(header.slots);
        let gained = self.moves.gained.iter().filter(|(_, from)| **from == shard);
        let given: SlotSet = gained
            .map(|(slot, _)| *slot)
            .filter(|slot| !has.contains(*slot))
            .collect();
        let epoch = header.config_epoch;
        if given.intersects(&self.my().slots) && epoch >= self.my().config_epoch {
            self.reclaim(epoch, now);
            if epoch >= self.my().config_epoch {
                // Not yet. The next message says the same again.
                return;
            }
        }
        self.moves.gained.retain(|slot, _| !given.contains(*slot));
    }

    /// Slots that come by hand stay open on a replica until its primary claims them. By `SETSLOT`
    /// that one has said only that it is about to take them.
    fn close_taken_slots(&mut self, sender: Ix, header: &Header<'_>) {
        let is_ours = self.my().replica_of == Some(sender) && !self.cfg.quorum;
        if !is_ours || self.moves.importing.is_empty() {
            return;
        }
        let claimed = SlotSet::from_bitmap(header.slots);
        let has = |slot| claimed.contains(slot) && self.table.owner(slot) == Some(sender);
        let open = self.moves.importing.len();
        self.moves.importing.retain(|slot, _| !has(*slot));
        if self.moves.importing.len() < open {
            self.save(false);
        }
    }

    /// Whether the owner of `slot` has stopped claiming it. Then any other claim counts, as in
    /// Valkey: the owner may have raised its epoch since it gave the slot to `node`.
    ///
    /// The leader of a quorum shard is told of the greater epoch instead, and goes above it.
    fn is_given_up(&self, slot: u16, node: Ix) -> bool {
        self.moves.not_claimed.contains(slot)
            && self.table.owner(slot) != Some(self.me)
            && !self.table.node(node).is_of_quorum()
    }

    /// A primary claims slots under an epoch. The greater epoch wins, but never against our own shard's log.
    ///
    /// `before` is the primary whose replica the claimant was until now. It may have taken the same
    /// epoch by itself, while it was cut off or waited for its disk. The claimant was elected then,
    /// and has all that was written since.
    fn take_claim(
        &mut self,
        (claimant, before): (Ix, Option<Ix>),
        epoch: u64,
        claimed: &[u8; BITMAP_LEN],
        now: Now,
    ) {
        if claimant == self.me {
            return;
        }
        let succeeded = before.filter(|old| self.table.node(*old).config_epoch == epoch);
        let claimed = SlotSet::from_bitmap(claimed);
        let leads = self.leads();
        // What a node says first may leave out whether it has a log. It tells that in a moment. Others
        // do not tell it of a node that has not been heard here since our start. One that was our
        // replica has none.
        let node = self.table.node(claimant);
        let has_log = match self.has_log(&node.id) {
            None if !node.heard && self.is_led_by_log(claimant) => Some(true),
            None if !node.heard && !self.cfg.quorum && before == Some(self.me) => Some(false),
            known => known,
        };
        let shard = node.shard;
        // A leader that was elected right after its start may have yet to hear the epoch of an earlier
        // one, and take the same. That one may never come back. Only one of them has a quorum.
        let leads_by_log = node.is_followed() && node.is_of_quorum();
        let same_shard = shard == self.my().shard;
        let mut contested = false;
        let mut outdated = false;
        let mut moved = false;
        let (leader, mut taken) = (self.my_leader(), false);
        for slot in 0..SLOTS {
            let owner = self.table.owner(slot);
            if !claimed.contains(slot) {
                if owner == Some(claimant) {
                    // Left with its old owner for now, who will redirect; but not spread as that one's any more.
                    self.moves.not_claimed.insert(slot);
                }
                self.follow_migration(slot, claimant, epoch, now);
                continue;
            }
            if owner == Some(claimant) {
                self.moves.not_claimed.remove(slot);
                continue;
            }
            let is_mine = owner == Some(self.me);
            let is_granted = is_mine && self.moves.granted.get(&slot) == Some(&shard);
            let is_led =
                |owner: &Node| leads_by_log && owner.shard == shard && owner.config_epoch == epoch;
            let wins = owner.is_none_or(|owner| self.table.node(owner).config_epoch < epoch)
                || owner == succeeded
                || owner.is_some_and(|owner| is_led(self.table.node(owner)))
                || is_granted
                || self.is_given_up(slot, claimant)
                || self.is_handed_to(slot, claimant)
                || self.is_taken_by(slot, claimant)
                || has_log == Some(false) && self.is_taken_from_log(slot);
            if self.is_held(slot) && (leads || !same_shard) {
                contested |= owner == Some(self.me) && self.my().config_epoch <= epoch;
                continue;
            }
            if !wins {
                continue;
            }
            if !is_granted && has_log != Some(false) && self.is_without_log(slot) {
                // An operator has taken it from the claimant's shard, which has yet to hear that.
                outdated |= is_mine && has_log.is_some();
                continue;
            }
            if is_mine && !is_granted && self.moves.gained.get(&slot) == Some(&shard) {
                // It has given us the slot, and has yet to hear that we have taken it. Its greater epoch is for others.
                outdated = true;
                continue;
            }
            if owner.is_some() && owner == leader {
                // One that is still open here was only about to come to our primary.
                taken |= !self.moves.importing.contains_key(&slot);
                self.moves.granted.remove(&slot);
                self.note_vacated(slot);
            }
            if !owner.is_some_and(|owner| {
                self.table.node(owner).shard == self.table.node(claimant).shard
            }) {
                self.moves.migrating.remove(&slot);
            }
            if let Some(source) = self.moves.importing.get(&slot).copied()
                && source != claimant
            {
                if self.table.node(source).shard == self.table.node(claimant).shard {
                    self.moves.importing.insert(slot, claimant);
                } else {
                    self.moves.importing.remove(&slot);
                }
            }
            self.table.assign(slot, claimant);
            self.moves.not_claimed.remove(slot);
            moved = true;
        }
        if moved {
            self.changed(!self.is_logged(claimant));
        }
        if taken {
            self.follow_successor(claimant);
        }
        if contested && leads || outdated {
            self.reclaim(epoch, now);
        }
    }

    /// A failover in the shard that a slot migrates to, or comes from, changes whom it migrates to, or ends the import.
    fn follow_migration(&mut self, slot: u16, claimant: Ix, epoch: u64, now: Now) {
        if let Some(target) = self.moves.migrating.get(&slot).copied()
            && target != claimant
        {
            let node = self.table.node(target);
            if (node.config_epoch < epoch || node.is_replica())
                && node.shard == self.table.node(claimant).shard
            {
                self.moves.migrating.insert(slot, claimant);
                self.save(true);
            }
        }
        // An operator may have named a node that never had the slot. Whoever has it would lose its
        // keys.
        let was_its = |owner| owner == claimant || owner == self.me;
        // Under `durability quorum` the log decides, also while this node has yet to read it.
        if !self.cfg.quorum
            && self.my().is_primary()
            && self.moves.importing.get(&slot) == Some(&claimant)
            && self.table.owner(slot).is_none_or(was_its)
        {
            let is_mine = self.table.owner(slot) == Some(self.me);
            if !is_mine && !self.surely_leads(now) {
                // It may have gone elsewhere, or to our successor. A new epoch would take it from
                // there. The source says the same again with its next message.
                return;
            }
            // The source gave the slot up and it was coming to us: it is ours.
            self.moves.importing.remove(&slot);
            if !is_mine {
                self.table.assign(slot, self.me);
                self.moves.not_claimed.remove(slot);
                self.bump_epoch();
            }
            self.changed(true);
        }
    }

    /// Raises our epoch above one under which our slots are claimed elsewhere, and says so. For slots
    /// that our shard's log has, or that a migration or an operator has brought.
    ///
    /// Not while somebody else may serve in our place: they may be that one's. And not more than twice
    /// a second: should two nodes do the same, they do not outbid each other without end.
    pub(super) fn reclaim(&mut self, above: u64, now: Now) {
        let is_recent = |at| now.since(at) < RECLAIM_INTERVAL_MS;
        if self.disputes.reclaimed_at.is_some_and(is_recent) || self.may_have_successor(now) {
            return;
        }
        self.disputes.reclaimed_at = Some(now.mono_ms);
        self.current_epoch = self.current_epoch.max(above).saturating_add(1);
        self.table.node_mut(self.me).config_epoch = self.current_epoch;
        info!(
            "Our slots were claimed under epoch {above}; configEpoch set to {}",
            self.current_epoch
        );
        self.save(true);
        self.todo.broadcast = true;
    }

    /// Tells a primary that a slot which it claims belongs to another under a greater epoch.
    fn correct(&mut self, claimant: Ix, header: &Header<'_>) {
        let newer = SlotSet::from_bitmap(header.slots)
            .iter()
            .filter_map(|slot| self.table.owner(slot))
            .find(|owner| {
                *owner != claimant && self.table.node(*owner).config_epoch > header.config_epoch
            });
        if let Some(owner) = newer {
            self.tell_newer_owner(claimant, owner);
        }
    }

    /// `claimant` speaks of slots that are `owner`'s by now.
    fn tell_newer_owner(&mut self, claimant: Ix, owner: Ix) {
        debug!(
            "Node {} has old slots configuration, sending an UPDATE message about {}",
            self.titled(claimant),
            self.titled(owner)
        );
        self.send_update(claimant, owner, 0);
    }

    /// `UPDATE`: what we claim, or (with `is_news`) only how we see `node`, is out of date.
    pub(super) fn on_update(
        &mut self,
        node: &NodeId,
        epoch: u64,
        slots: &[u8; BITMAP_LEN],
        is_news: bool,
        now: Now,
    ) {
        let Some(ix) = self.table.lookup(node).filter(|ix| *ix != self.me) else {
            return;
        };
        if self.leads() && epoch >= self.my().config_epoch && !is_news {
            // Others hold our claim for the older one, and the shard's log may say otherwise. What it is about cannot always be
            // seen: slots that `node` itself has stopped claiming are not in the message. But if only such are in dispute
            // that our log has handed off, or must give up, there is nothing to fight for.
            let claimed = SlotSet::from_bitmap(slots);
            let held = self
                .log
                .truth
                .as_ref()
                .is_some_and(|truth| truth.slots.intersects(&claimed));
            let leaving = self.log.truth.iter().flat_map(|truth| &truth.leaving);
            let given = !held
                && (self.log.outranked.intersects(&claimed)
                    || leaving
                        .into_iter()
                        .any(|(slots, _)| slots.intersects(&claimed)));
            if !given {
                self.reclaim(epoch, now);
            }
        }
        if self.table.node(ix).config_epoch >= epoch {
            return;
        }
        info!("Processing UPDATE message about node {node}, new configEpoch {epoch}");
        let before = self.set_primary_role(ix);
        self.table.node_mut(ix).config_epoch = epoch;
        self.save(true);
        self.take_claim((ix, before), epoch, slots, now);
    }

    /// Whether a log decides who leads the shard of `primary`.
    ///
    /// A Valkey can be its replica all the same. It becomes one by itself when its last slot goes
    /// there, and its replicas with it. They may lack writes that the shard has acknowledged.
    pub(super) fn is_led_by_log(&self, primary: Ix) -> bool {
        let node = self.table.node(primary);
        // A node that has been down since our start has not said so. The others of its shard have.
        let of_shard = |(_, other): (Ix, &Node)| other.shard == node.shard && other.is_of_quorum();
        node.is_of_quorum() || (!node.heard && self.table.iter().any(of_shard))
    }

    /// Votes for a replica that wants to follow its failed primary, by Valkey's rules: once an epoch,
    /// only as a primary with slots, only if no slot that it claims belongs to somebody newer. Never
    /// against a shard's log.
    ///
    /// A durable shard has one vote as well: that of the leader whom a quorum follows. One that is
    /// cut off may have a successor, who votes elsewhere.
    pub(super) fn consider_vote(&mut self, candidate: Ix, header: &Header<'_>) {
        if !self.my().votes() || !self.health.safe_to_vote {
            return;
        }
        let node = self.table.node(candidate);
        let (epoch, current) = (header.current_epoch, self.current_epoch);
        let name = self.titled(candidate);
        // The texts are Valkey's, where it has the same reason.
        let denied = format!("Failover auth denied to {name}");
        if self.cfg.quorum && !self.my().is_followed() {
            return warn!("{denied} for epoch {epoch}: no quorum of this shard follows this node");
        }
        if epoch < current {
            return warn!("{denied}: reqEpoch ({epoch}) < curEpoch({current})");
        }
        if self.last_vote_epoch == current && !planted("second_vote_in_epoch") {
            return warn!("{denied}: already voted for epoch {current}");
        }
        if !node.is_replica() {
            return warn!("{denied} for epoch {epoch}: it is a primary node");
        }
        let Some(primary) = node.replica_of else {
            return warn!("{denied} for epoch {epoch}: I don't know its primary");
        };
        if self.is_led_by_log(primary) {
            return warn!("{denied} for epoch {epoch}: its shard's log says who leads there");
        }
        if !self.table.node(primary).has(flags::FAIL) && header.mflags & mflags::FORCE_ACK == 0 {
            return warn!("{denied} for epoch {epoch}: its primary is up");
        }
        let claimed = SlotSet::from_bitmap(header.slots);
        if self
            .log
            .truth
            .as_ref()
            .is_some_and(|truth| truth.slots.intersects(&claimed))
        {
            return warn!("{denied} for epoch {epoch}: it claims slots of this shard");
        }
        let claims_epoch = header.config_epoch;
        let newer = claimed
            .iter()
            .filter(|slot| !self.moves.not_claimed.contains(*slot))
            .filter_map(|slot| Some((slot, self.table.owner(slot)?)))
            .map(|(slot, owner)| (slot, owner, self.table.node(owner).config_epoch))
            .find(|(_, _, epoch)| *epoch > claims_epoch);
        if let Some((slot, owner, epoch)) = newer {
            warn!("{denied}: slot {slot} epoch ({epoch}) > reqConfigEpoch ({claims_epoch})");
            return self.tell_newer_owner(candidate, owner);
        }
        self.last_vote_epoch = current;
        info!("Failover auth granted to {name} for epoch {current}");
        // On disk before it leaves: a restart must not vote again in this epoch. See `Bus::settle`.
        self.save(true);
        self.send_vote(candidate);
    }
}
