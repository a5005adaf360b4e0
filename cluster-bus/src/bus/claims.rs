//! Processes the roles, slots and epochs that other nodes claim, and grants failover votes.

use super::{Bus, Ix, flags};
use crate::api::Now;
use crate::injected::injected;
use crate::node::Node;
use crate::wire::{Header, mflags};
use holdfast_ids::{BITMAP_LEN, NodeId, ShardId, ShardRole, SlotSet};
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
                    // The sender claims exactly the slots that we record for it. An earlier message
                    // may have omitted some of them, so clear their "no longer claimed" mark.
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
                // Without slots, our epoch cannot affect slot ownership. It also changes often
                // while a cluster forms, so save it later instead of syncing now.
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
                // The sender led a Raft-replicated shard and now names another node as its primary.
                // That node is unknown here (perhaps it was forgotten) or is recorded under another
                // shard, so the slots cannot be moved to it. Unassigning them would make this node
                // report the cluster as down. Keep the sender as their owner until the new leader
                // claims them; the sender redirects clients in the meantime.
                return false;
            }
            let same_shard =
                primary.filter(|p| self.table.node(*p).shard == self.table.node(sender).shard);
            if let Some(primary) = same_shard {
                // The message is stale if its epoch is below the one recorded for the sender or for
                // `primary`. Leave out the sender's epoch if it claims no slots and `primary` does.
                // The sender may have raised that epoch for slots that have since moved away, which
                // would make a current message look stale.
                let is_led = !self.claims_slots(sender) && self.claims_slots(primary);
                let own_epoch = if is_led { 0 } else { self.table.epoch(sender) };
                if own_epoch.max(self.table.epoch(primary)) > claimed_epoch {
                    info!("Ignore stale message from {}", self.table.node(sender).id);
                    return false;
                }
                // If the sender's new primary is recorded as this node's replica, it has replaced
                // this node. Do not promote it in the table yet: `take_claim` and `on_update` need
                // its old role and epoch when its slot claims arrive.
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
            // If the sender is our own primary, switch to its new primary now, before the sender's
            // shard ID is updated below. `shorten_chain` compares shard IDs to decide whether a
            // partial resync is possible.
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

    /// Returns whether both this node and `node` use `durability quorum`, where a Raft log records
    /// slot ownership.
    ///
    /// A change to the slots of `node` can then be written to `nodes.conf` on the next tick instead
    /// of synchronously. A crash before that write is harmless: this node learns of the change
    /// again, and a failover vote based on the stale file cannot take slots from a Raft-replicated
    /// shard.
    pub(super) fn is_logged(&self, node: Ix) -> bool {
        self.cfg.quorum && self.table.node(node).is_of_quorum()
    }

    /// Returns whether this shard's Raft log says that the shard owns `slot`. If so, another shard
    /// cannot take the slot by advertising a greater config epoch. Always `false` on a witness,
    /// which votes in several shards but owns slots for none of them.
    fn is_held(&self, slot: u16) -> bool {
        self.log
            .truth
            .as_ref()
            .is_some_and(|truth| truth.role != ShardRole::Witness && truth.slots.contains(slot))
    }

    /// Returns whether this shard's log has handed `slot` off to the shard of `node`. That node's
    /// claim then wins regardless of its epoch.
    fn is_handed_to(&self, slot: u16, node: Ix) -> bool {
        let to = self.shard_truth().and_then(|truth| truth.leaves_to(slot));
        to == Some(self.table.node(node).shard)
    }

    /// Removes slots from `gained`, the slots that recently migrated here, once their previous
    /// owner (the sender) stops claiming them. That shows that the sender knows about the move.
    ///
    /// The sender may have raised its config epoch above ours before it saw our claim. Other nodes
    /// would then keep assigning the slots to the sender, and its replica would claim them after a
    /// failover. To prevent that, this node first raises its own epoch above the sender's.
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

    /// On a replica, clears the `IMPORTING` state of slots that our primary now claims. The
    /// replicated `SETSLOT` command is not enough to clear it, because the primary sends that
    /// command before it actually takes the slot.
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

    /// Returns whether `node` may take `slot` even with a lower config epoch, because the recorded
    /// owner has stopped claiming the slot. Valkey has the same rule. It is needed because the old
    /// owner may have raised its epoch after giving the slot to `node`.
    ///
    /// Always `false` if `node` uses `durability quorum`. Such a node is notified of the old
    /// owner's greater epoch, and responds by raising its own.
    fn is_given_up(&self, slot: u16, node: Ix) -> bool {
        self.moves.not_claimed.contains(slot)
            && self.table.owner(slot) != Some(self.me)
            && !self.table.node(node).is_of_quorum()
    }

    /// Processes a primary's claim to slots. The greater config epoch wins, except that no claim
    /// takes a slot that this shard's Raft log says we own.
    ///
    /// `before` is the claimant's former primary, if the claimant was a replica until now. The two
    /// can have the same epoch, if the former primary raised its own while it was partitioned or
    /// blocked on its disk. The claimant wins that tie, because it was elected and has all writes
    /// made since the election.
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
        // Determine whether the claimant has a Raft log (`durability quorum`); its first message
        // may not say. If it has sent nothing since our startup, guess: it has a log if other
        // members of its shard do, and it has none if it was our replica and we have none.
        let node = self.table.node(claimant);
        let has_log = match self.has_log(&node.id) {
            None if !node.heard && self.is_led_by_log(claimant) => Some(true),
            None if !node.heard && !self.cfg.quorum && before == Some(self.me) => Some(false),
            known => known,
        };
        let shard = node.shard;
        // A Raft leader elected right after startup may not know the previous leader's config
        // epoch, and may pick the same one. The previous leader may never return to resolve the
        // collision, so within a shard, the leader that reports a quorum wins the tie.
        let leads_by_log = node.is_followed() && node.is_of_quorum();
        let same_shard = shard == self.my().shard;
        let mut contested = false;
        let mut outdated = false;
        let mut moved = false;
        let (leader, mut taken) = (self.my_leader(), false);
        let open = self
            .moves
            .migrating
            .keys()
            .chain(self.moves.importing.keys());
        let mut affected: SlotSet = open.copied().collect();
        affected.extend(&claimed);
        affected.extend(&self.table.node(claimant).slots);
        for slot in affected.iter() {
            let owner = self.table.owner(slot);
            if !claimed.contains(slot) {
                if owner == Some(claimant) {
                    // The claimant no longer claims this slot, and the new owner is unknown. Leave
                    // the slot assigned to the claimant, which can redirect clients, but stop
                    // telling other nodes that it owns the slot.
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
                // An operator has reassigned this slot to a `durability async` node, and the
                // claimant's shard does not know that yet. Ignore its claim.
                outdated |= is_mine && has_log.is_some();
                continue;
            }
            if is_mine && !is_granted && self.moves.gained.get(&slot) == Some(&shard) {
                // The claimant migrated this slot to us, but has not seen our claim yet. It raised
                // its epoch only because of other slots, so keep this one.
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
        // Complete the import only if the source really owned the slot. An operator may have named
        // the wrong source, and taking the slot would then make the real owner delete its keys.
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
                // This node may have been replaced without knowing it. The slot may then belong to
                // its replacement or to another node, and a new epoch would steal it. Retry on the
                // source's next message.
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

    /// Raises our config epoch above `above`, the epoch with which another node claims our slots,
    /// and broadcasts it. Used for slots that this shard's log owns, or that were gained by a
    /// migration or assigned by an operator.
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

    /// Handles `UPDATE`, which carries the current slots and config epoch of `node`. Normally the
    /// sender means that our own slot claim is outdated. With `is_news`, it only means that our
    /// information about `node` is.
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
            // Another node considers our slot claim outdated, but our Raft log may still own the
            // slots. Defend them by raising our config epoch. Skip that only if the overlap with
            // the message consists of slots that we have migrated away or lost to a newer claim.
            //
            // Raise the epoch even if there is no overlap at all. The message omits slots that
            // `node` has stopped claiming, and those may be the disputed ones.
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

    /// Returns whether the shard of `primary` chooses its primary by Raft instead of by a bus
    /// election.
    ///
    /// Such a primary can still have Valkey replicas: a Valkey primary that loses its last slot to
    /// it becomes its replica automatically, and so do that node's own replicas. They are not Raft
    /// members and may lack acknowledged writes, so they must not be elected.
    pub(super) fn is_led_by_log(&self, primary: Ix) -> bool {
        let node = self.table.node(primary);
        // A node that has been down since our startup has not reported its mode, so infer it from
        // the other members of its shard.
        let of_shard = |(_, other): (Ix, &Node)| other.shard == node.shard && other.is_of_quorum();
        node.is_of_quorum() || (!node.heard && self.table.iter().any(of_shard))
    }

    /// Decides whether to vote for a replica that wants to replace its failed primary. Follows
    /// Valkey's rules: only primaries with slots vote, once per epoch, and only if no claimed slot
    /// has an owner with a greater epoch. A vote is also denied if a Raft log decides the
    /// candidate's leadership, or if our own log owns a claimed slot.
    ///
    /// A Raft-replicated shard has one vote, like any other shard. Its leader casts it, but only
    /// while it has a quorum. Otherwise a partitioned leader and its successor could vote for
    /// different candidates.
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
