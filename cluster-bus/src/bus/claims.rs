//! Processes the roles, slots and epochs that other nodes claim, and grants failover votes.

use super::{Bus, Ix, flags};
use crate::api::Now;
use crate::injected::injected;
use crate::node::Node;
use crate::wire::{Header, mflags};
use holdfast_ids::{BITMAP_LEN, NodeId, SLOTS, ShardId, ShardRole, SlotSet};
use std::collections::BTreeMap;
use tracing::{debug, info, warn};

/// Minimum interval between config epoch bumps that override another node's claim; see
/// `Bus::reclaim`.
const RECLAIM_INTERVAL_MS: u64 = 500;

/// Repoints the importing or migrating slots whose peer is `from` to `to`. Returns those slots.
fn repoint_open_slots(open: &mut BTreeMap<u16, Ix>, from: Ix, to: Ix) -> Vec<u16> {
    let its = open.iter_mut().filter(|(_, peer)| **peer == from);
    let moved = its.map(|(slot, peer)| {
        *peer = to;
        *slot
    });
    moved.collect()
}

impl Bus {
    /// Applies the role, slots and epoch that a known node advertises. `shard` is the shard ID in
    /// its message, if any.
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
                    // The sender may have temporarily stopped claiming some of these slots.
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
            // Config epoch collision between two primaries, common in a new cluster: the node with
            // the smaller ID takes a new epoch.
            self.current_epoch = self.current_epoch.saturating_add(1);
            self.table.node_mut(self.me).config_epoch = self.current_epoch;
            info!(
                "configEpoch collision with node {}. configEpoch set to {}",
                header.sender, self.current_epoch
            );
            match self.my().slot_count {
                // The epoch of a node without slots decides nothing and changes often in a new
                // cluster, so defer the save.
                0 => self.todo.unsaved = true,
                _ => {
                    self.save(true);
                    self.todo.broadcast = true;
                }
            }
        }
    }

    /// Marks a node as a primary. Returns its former primary if it was a replica.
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

    /// Records that `sender` is a replica of `primary` in `shard`. Returns `false` if the message
    /// is stale or cannot be applied yet.
    fn take_replica_role(
        &mut self,
        (sender, shard): (Ix, Option<ShardId>),
        primary: &NodeId,
        claimed_epoch: u64,
    ) -> bool {
        let primary = self.table.lookup(primary).filter(|ix| *ix != sender);
        if self.table.node(sender).is_primary() {
            let node = self.table.node(sender);
            // A node's first message after startup omits the shard ID; the next one includes it.
            let has_stayed = shard.is_none_or(|shard| shard == node.shard);
            let is_known = |ix: Ix| {
                let it = self.table.node(ix);
                !it.shard_is_guessed && (!has_stayed || it.shard == node.shard)
            };
            if node.votes() && node.is_of_quorum() && !primary.is_some_and(is_known) {
                // The sender's shard has a new leader that is unknown here (perhaps it was
                // forgotten), or known only as a node of another shard. Leaving the slots without
                // an owner would take this node down. Keep the old leader, which redirects clients,
                // until the new one claims them.
                return false;
            }
            let same_shard =
                primary.filter(|p| self.table.node(*p).shard == self.table.node(sender).shard);
            if let Some(primary) = same_shard {
                // The node that claims a shard's slots leads it. A node without slots may have had
                // a greater epoch for slots that have since moved, which does not make its message
                // stale.
                let is_led = !self.claims_slots(sender) && self.claims_slots(primary);
                let own_epoch = match is_led {
                    true => 0,
                    false => self.table.epoch(sender),
                };
                if own_epoch.max(self.table.epoch(primary)) > claimed_epoch {
                    info!("Ignore stale message from {}", self.table.node(sender).id);
                    return false;
                }
                // If the new primary is our own replica, it has replaced this node. It must remain
                // recorded as our replica, with its old epoch, until its claims arrive: see
                // `take_claim` and `on_update`.
                let is_ours = self.table.node(primary).replica_of == Some(self.me);
                if self.table.node(primary).is_replica() && primary != self.me && !is_ours {
                    // The sender's shard has failed over, and the new primary has not announced
                    // itself yet.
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
            // Do this before propagating the shard ID, which determines whether our data shares the
            // new primary's history.
            self.shorten_chain();
            let shard = self.table.node(primary).shard;
            self.set_shard(sender, shard);
            self.changed(false);
        }
        true
    }

    /// Transfers the slots and open migrations of `from` to its successor `to`.
    fn move_slots(&mut self, from: Ix, to: Ix) {
        let slots = self.table.node(from).slots.clone();
        for slot in slots.iter() {
            self.table.assign(slot, to);
        }
        let importing = repoint_open_slots(&mut self.moves.importing, from, to);
        let migrating = repoint_open_slots(&mut self.moves.migrating, from, to);
        let (old, successor, node) = (self.log_name(from), self.log_name(to), self.table.node(to));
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

    /// Returns whether both this node and `node` belong to durable shards. Slot ownership changes
    /// then need no synchronous save, and `nodes.conf` is written on the next tick. If this node
    /// crashes first, it learns of the change again, and its vote cannot take slots from a durable
    /// shard.
    pub(super) fn is_logged(&self, node: Ix) -> bool {
        self.cfg.quorum && self.table.node(node).is_of_quorum()
    }

    /// Returns whether this shard's log owns `slot`, in which case no epoch on the bus may move the
    /// slot out of the shard. Always `false` on a witness, which serves several shards and
    /// represents none of them.
    fn is_held(&self, slot: u16) -> bool {
        self.log
            .truth
            .as_ref()
            .is_some_and(|truth| truth.role != ShardRole::Witness && truth.slots.contains(slot))
    }

    /// Returns whether this shard's log has handed `slot` off to the shard of `node`. That node's
    /// claim then wins regardless of its epoch.
    fn is_handed_to(&self, slot: u16, node: Ix) -> bool {
        let to = self
            .log
            .truth
            .as_ref()
            .and_then(|truth| truth.leaves_to(slot));
        to == Some(self.table.node(node).shard)
    }

    /// Confirms slots gained from the sender's shard: once its primary stops claiming them, that
    /// shard knows that they are ours.
    ///
    /// The sender may have taken a greater epoch than ours before it saw our claim. Other nodes
    /// compare epochs and still assign the slots to the sender, so its replica would claim them
    /// after a failover. This node must therefore raise its epoch above the sender's first.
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
                // The epoch could not be raised yet. Retry on the sender's next message.
                return;
            }
        }
        self.moves.gained.retain(|slot, _| !given.contains(*slot));
    }

    /// On a replica, closes manually imported slots once the primary claims them. The primary's
    /// `SETSLOT` only announces that it is about to take them, so they stay open until then.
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

    /// Returns whether the owner of `slot` has stopped claiming it. As in Valkey, any other claim
    /// then wins, because the owner may have raised its epoch since it gave the slot to `node`.
    ///
    /// This does not apply to the leader of a durable shard, which is notified of the greater epoch
    /// and raises its own above it.
    fn is_given_up(&self, slot: u16, node: Ix) -> bool {
        self.moves.not_claimed.contains(slot)
            && self.table.owner(slot) != Some(self.me)
            && !self.table.node(node).is_of_quorum()
    }

    /// Processes a primary's claim to slots. The greater epoch wins, but never overrides this
    /// shard's log.
    ///
    /// `before` is the claimant's former primary, if the claimant was a replica until now. That
    /// primary may have taken the same epoch on its own while partitioned or stalled on its disk.
    /// The claimant wins the tie, because it was elected and has all writes made since.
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
        // A node's first message may omit whether it has a log; a later one says so. A node that
        // has been silent since our startup is assumed to have a log if its shard has one, and to
        // have none if it was our replica.
        let node = self.table.node(claimant);
        let has_log = match self.has_log(&node.id) {
            None if !node.heard && self.is_led_by_log(claimant) => Some(true),
            None if !node.heard && !self.cfg.quorum && before == Some(self.me) => Some(false),
            known => known,
        };
        let shard = node.shard;
        // A leader elected right after startup may not know its predecessor's epoch yet and may
        // take the same one. The predecessor may never return, so the tie goes to the leader with a
        // quorum.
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
                    // Keep the old owner for now, since it redirects clients, but stop advertising
                    // the slot as belonging to it.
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
                // An operator has taken the slot from the claimant's shard, which does not know
                // yet.
                outdated |= is_mine && has_log.is_some();
                continue;
            }
            if is_mine && !is_granted && self.moves.gained.get(&slot) == Some(&shard) {
                // The claimant gave us this slot and has not seen our claim yet. It raised its
                // epoch for other slots.
                outdated = true;
                continue;
            }
            if owner.is_some() && owner == leader {
                // A slot that is still importing never belonged to our primary, so it does not
                // count as taken.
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

    /// Updates an open migration of `slot`, which `claimant` does not claim. Follows a failover in
    /// the target shard, and completes an import whose source has released the slot.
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
        // An operator may have named a source that never owned the slot. Taking the slot would then
        // make the real owner lose its keys.
        let was_its = |owner| owner == claimant || owner == self.me;
        // Under `durability quorum`, only the shard's log can complete an import, even if this node
        // has not read the log yet.
        if !self.cfg.quorum
            && self.my().is_primary()
            && self.moves.importing.get(&slot) == Some(&claimant)
            && self.table.owner(slot).is_none_or(was_its)
        {
            let is_mine = self.table.owner(slot) == Some(self.me);
            if !is_mine && !self.surely_leads(now) {
                // The slot may have moved to another node or to our successor, and a new epoch
                // would steal it. Retry on the source's next message.
                return;
            }
            // The source has released a slot that we were importing, so take ownership.
            self.moves.importing.remove(&slot);
            if !is_mine {
                self.table.assign(slot, self.me);
                self.moves.not_claimed.remove(slot);
                self.bump_epoch();
            }
            self.changed(true);
        }
    }

    /// Raises our config epoch above `above`, under which another node claims our slots, and
    /// broadcasts it. Used for slots that this shard's log owns, or that were gained by a migration
    /// or assigned by an operator.
    ///
    /// Does nothing while this node may have been replaced, since the slots may belong to its
    /// successor. Runs at most twice per second, so that two nodes cannot outbid each other in a
    /// tight loop.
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

    /// Sends an `UPDATE` to a primary that claims a slot owned by another node with a greater
    /// epoch.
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

    /// Notifies `claimant` that slots it claims now belong to `owner`.
    fn tell_newer_owner(&mut self, claimant: Ix, owner: Ix) {
        debug!(
            "Node {} has old slots configuration, sending an UPDATE message about {}",
            self.log_name(claimant),
            self.log_name(owner)
        );
        self.send_update(claimant, owner, 0);
    }

    /// Handles `UPDATE`, which reports that our claim is stale or, with `is_news`, only that our
    /// view of `node` is.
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
            // Other nodes consider our claim stale, although the shard's log may still own the
            // slots. The disputed slots are not always visible: the message omits those that `node`
            // has stopped claiming. Reclaim unless the dispute only concerns slots that our log has
            // handed off or must give up.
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

    /// Returns whether leadership of the shard of `primary` is decided by a log.
    ///
    /// A Valkey node can still be a replica of such a primary: when its last slot moves there, it
    /// becomes one automatically, along with its replicas. These nodes may lack writes that the
    /// shard has acknowledged.
    pub(super) fn is_led_by_log(&self, primary: Ix) -> bool {
        let node = self.table.node(primary);
        // A node that has been down since our startup has not reported its mode, so infer it from
        // the other members of its shard.
        let of_shard = |(_, other): (Ix, &Node)| other.shard == node.shard && other.is_of_quorum();
        node.is_of_quorum() || (!node.heard && self.table.iter().any(of_shard))
    }

    /// Decides whether to vote for a replica that wants to replace its failed primary. Follows
    /// Valkey's rules: only primaries with slots vote, once per epoch, and only if no claimed slot
    /// has an owner with a greater epoch. A vote never overrides a shard's log.
    ///
    /// A durable shard also has one vote, cast by its leader while it has a quorum. A partitioned
    /// leader must not vote, because its successor may vote for another candidate.
    pub(super) fn consider_vote(&mut self, candidate: Ix, header: &Header<'_>) {
        if !self.my().votes() || !self.health.safe_to_vote {
            return;
        }
        let node = self.table.node(candidate);
        let (epoch, current) = (header.current_epoch, self.current_epoch);
        let name = self.log_name(candidate);
        // The log messages match Valkey's wherever Valkey denies a vote for the same reason.
        let denied = format!("Failover auth denied to {name}");
        if self.cfg.quorum && !self.my().is_followed() {
            return warn!("{denied} for epoch {epoch}: no quorum of this shard follows this node");
        }
        if epoch < current {
            return warn!("{denied}: reqEpoch ({epoch}) < curEpoch({current})");
        }
        if self.last_vote_epoch == current && !injected("second_vote_in_epoch") {
            return warn!("{denied}: already voted for epoch {current}");
        }
        if !node.is_replica() {
            return warn!("{denied} for epoch {epoch}: it is a primary node");
        }
        let Some(primary) = node.replica_of else {
            return warn!("{denied} for epoch {epoch}: I don't know its primary");
        };
        if self.is_led_by_log(primary) {
            return warn!("{denied} for epoch {epoch}: its shard's log decides leadership");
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
        // Persist the vote before sending it, so that a restart cannot vote again in this epoch.
        // See `Bus::settle`.
        self.save(true);
        self.send_vote(candidate);
    }
}
