//! Resolves conflicts in which the Raft logs of two shards both say that they own a slot. This
//! happens when an operator assigns slots to one shard while their previous owner is unreachable.

use super::{Bus, Ix, Stray, flags};
use crate::api::{CommittedShard, LinkId, Now, OtherNode};
use crate::claim::{ClaimsOfLeaders, SlotClaim, SlotClaims};
use crate::conf::saved_claims;
use crate::node::{Advertised, Node};
use crate::wire::{Extensions, Header, MessageType, PingBody, decode_owned};
use holdfast_ids::{ALONE, NodeId, SETTLED, ShardId, SlotSet};

/// How long a node that becomes leader for the first time since startup waits for reports that its
/// slots were reassigned. Reachable nodes reply within milliseconds.
const INTRODUCTION_MS: u64 = 500;
/// How long a new leader delays serving while it verifies another node's report that a separately
/// rebuilt copy of this shard is already being served.
const PROOF_MS: u64 = 2000;
/// How long this node must have known another node before it counts as an established cluster
/// member.
const SETTLING_MS: u64 = 5000;
/// A joining node discovers the other nodes gradually. Discovery counts as complete after this long
/// without a new node.
const DISCOVERY_QUIET_MS: u64 = 1000;
/// Maximum number of other shards' claims in one message (28 KiB).
const FOREIGN_CLAIMS_MAX: usize = 512;

/// Returns the state that `node` last advertised.
fn other_node(node: &Node) -> OtherNode {
    OtherNode {
        id: node.id,
        leads: node.is_followed().then_some(node.shard),
        claims: node.claims.iter().copied().collect(),
    }
}

/// Returns the slots that the sender's shard owns according to its log.
fn owned_by_sender(body: &PingBody<'_>) -> SlotClaims {
    let shard = body.extensions.shard;
    if let (Some(shard), false) = (shard, body.owned.is_empty()) {
        return decode_owned(body.owned, shard);
    }
    let claims = body.extensions.claims.iter();
    let own: Vec<SlotClaim> = claims
        .filter(|claim| Some(claim.owner) == shard)
        .copied()
        .collect();
    let mut newest = SlotClaims::default();
    newest.merge(&own);
    newest
}

/// The slot claims of all shards, and the state needed to assert this shard's claims against them.
#[derive(Default, Debug)]
pub(super) struct Disputes {
    /// The newest known claims of all shards.
    claims: SlotClaims,
    /// Incremented whenever `claims` changes.
    claims_version: u64,
    /// The last slot epoch that this node allocated, paired with the greatest cluster epoch as of
    /// this node's last increment. The slot epoch may be reused as long as the second value is
    /// still the greatest, which shows that no other node has taken an epoch since.
    pub(super) drawn: Option<(u64, u64)>,
    /// Whether other nodes have had time, since startup, to report any reassignment of our slots.
    pub(super) introduced: bool,
    /// Under `durability quorum`: when this node first became leader since startup.
    pub(super) led_since: Option<u64>,
    /// When our config epoch was last raised to override another node's claim.
    pub(super) reclaimed_at: Option<u64>,
}

impl Disputes {
    /// Starts with the claims recorded in `nodes.conf`.
    pub fn with_claims(claims: SlotClaims) -> Disputes {
        Disputes {
            claims,
            ..Disputes::default()
        }
    }

    /// The newest known claim to each slot.
    pub fn claims(&self) -> &SlotClaims {
        &self.claims
    }

    /// Drops the claims of one shard.
    pub fn forget(&mut self, shard: ShardId) {
        self.claims.forget(shard);
        self.claims_version += 1;
    }

    /// Drops all claims and the last allocated slot epoch.
    pub fn clear(&mut self) {
        self.claims = SlotClaims::default();
        self.claims_version += 1;
        self.drawn = None;
    }
}

impl Bus {
    /// Returns the claims in this shard's log if this node is the leader, and none otherwise.
    pub(super) fn own_claims(&self) -> impl Iterator<Item = &SlotClaim> {
        let truth = self.log.truth.as_ref().filter(|_| self.leads());
        truth.into_iter().flat_map(|truth| &truth.claims)
    }

    /// Under `durability async`: records that an operator has assigned `slots` to this node, under
    /// a new slot epoch (ownership version). The slots may have belonged to a Raft-replicated shard
    /// that is presumed lost. If that shard returns, the greater slot epoch makes it give them up.
    pub(super) fn take_from_logs(&mut self, slots: &SlotSet) {
        let taken = self.draw_slot_epoch();
        let claims = slots.ranges().map(|run| SlotClaim::without_log(run, taken));
        let is_news = self.disputes.claims.merge(&claims.collect::<Vec<_>>());
        self.disputes.claims_version += u64::from(is_news);
        self.save(true);
    }

    /// Returns the records of operator reassignments (see `take_from_logs`) that cover this node's
    /// slots. Empty unless this node is a `durability async` primary.
    ///
    /// They are sent to all nodes, so that any node can inform the slots' previous shard if it
    /// returns. This node may be gone by then.
    pub(super) fn claims_without_log(&self) -> impl Iterator<Item = &SlotClaim> {
        let me = self.my();
        let claims = self
            .disputes
            .claims
            .iter()
            .filter(|claim| claim.is_without_log());
        claims.filter(move |claim| {
            let is_ours = me.slots.intersects_run(claim.first, claim.last);
            me.is_primary() && !self.cfg.quorum && is_ours
        })
    }

    /// Returns whether the newest claim to `slot` records that an operator assigned it to a
    /// `durability async` node, which has no Raft log.
    pub(super) fn is_without_log(&self, slot: u16) -> bool {
        let claim = self.disputes.claims.get(slot);
        claim.is_some_and(SlotClaim::is_without_log)
    }

    /// Returns whether an operator has reassigned `slot` to a `durability async` node, while our
    /// table still lists a `durability quorum` node as its owner. That entry is outdated, so any
    /// `durability async` node that claims the slot gets it, regardless of config epochs.
    pub(super) fn is_taken_from_log(&self, slot: u16) -> bool {
        let owner = self.table.owner(slot).map(|ix| self.table.node(ix).id);
        self.is_without_log(slot) && owner.is_some_and(|id| self.has_log(&id) == Some(true))
    }

    /// Finds slots that the sender of a message advertises although, as far as we know, another
    /// shard has the newest claim to them. Returns those claims, so that the reply can correct the
    /// sender.
    pub(super) fn claims_against(
        &self,
        sender: Option<Ix>,
        header: &Header<'_>,
        ext: &Extensions,
    ) -> Vec<SlotClaim> {
        let speaks_of = sender.map(|ix| self.table.node(ix).replica_of.unwrap_or(ix));
        let agreed = |ix| self.table.node(ix).slots.equals_bitmap(header.slots);
        let Some(shard) = ext.shard.filter(|_| !speaks_of.is_some_and(agreed)) else {
            return Vec::new();
        };
        let claimed = SlotSet::from_bitmap(header.slots);
        let theirs = |claim: &&SlotClaim| {
            claim.owner != shard && claimed.intersects_run(claim.first, claim.last)
        };
        let news = self.disputes.claims.iter().filter(theirs);
        news.flat_map(|claim| self.still_owned_parts(claim))
            .take(FOREIGN_CLAIMS_MAX)
            .collect()
    }

    /// Returns the parts of `claim` that its shard still owns. If that shard has no reachable
    /// leader, returns the whole claim.
    fn still_owned_parts(&self, claim: &SlotClaim) -> Vec<SlotClaim> {
        let lost = flags::FAIL | flags::PFAIL | flags::HANDSHAKE;
        let speaks = |(_, node): &(Ix, &Node)| {
            node.shard == claim.owner && node.is_followed() && !node.has(lost)
        };
        let part = |now: &SlotClaim| {
            let (first, last) = (now.first.max(claim.first), now.last.min(claim.last));
            (first <= last).then(|| claim.part(first, last))
        };
        if let Some(ours) = self.log.truth.as_ref().filter(|it| it.shard == claim.owner) {
            return ours.claims.iter().filter_map(part).collect();
        }
        match self.table.iter().find(speaks) {
            Some((_, theirs)) => theirs.claims.iter().filter_map(part).collect(),
            None => vec![*claim],
        }
    }

    /// Keeps the claims of a reachable node that is about to be forgotten, so that its slots do not
    /// appear free. The node repeats its claims once it reconnects, but an operator could reassign
    /// the slots before then.
    pub(super) fn keep_claims(&mut self, ix: Ix, now: Now) {
        let node = self.table.node(ix);
        let is_there =
            node.shard != self.my().shard && self.is_linked(node) && self.answers(node, now);
        let Some(link) = node.conn.link.filter(|_| is_there) else {
            return;
        };
        let stray = Stray {
            link,
            heard_at: now.mono_ms,
            node: other_node(node),
        };
        self.forgotten.strays.insert(node.id, stray);
    }

    /// Records the slots advertised by a node that `CLUSTER FORGET` removed but that is still
    /// sending messages. It may still lead a shard, so its slots must not be treated as unowned.
    pub(super) fn note_stray(
        &mut self,
        link: LinkId,
        sender: Option<Ix>,
        header: &Header<'_>,
        body: &PingBody<'_>,
        now: Now,
    ) {
        if sender.is_none() && self.is_forgotten(&header.sender, now) {
            let ext = &body.extensions;
            let is_followed = ext.holdfast.as_ref().is_some_and(|info| info.followed);
            let node = OtherNode {
                id: header.sender,
                leads: ext.shard.filter(|_| is_followed),
                claims: owned_by_sender(body).iter().copied().collect(),
            };
            let heard_at = now.mono_ms;
            let stray = Stray {
                link,
                heard_at,
                node,
            };
            self.forgotten.strays.insert(header.sender, stray);
        }
    }

    /// Returns whether to re-add the sender, which `CLUSTER FORGET` removed. That is the case if it
    /// leads a shard that has slots and a quorum, and we still know another node of that shard.
    /// Ignoring the sender would send clients to a node that does not serve the slots.
    pub(super) fn is_needed_again(
        &self,
        sender: Option<Ix>,
        header: &Header<'_>,
        ext: &Extensions,
        now: Now,
    ) -> bool {
        let has_slots = || header.slots.iter().any(|slots| *slots != 0);
        let needs_leader =
            |node: &Node| Some(node.shard) == ext.shard && (node.votes() || has_slots());
        sender.is_none()
            && self.is_forgotten(&header.sender, now)
            && header.replica_of.is_none()
            && ext.holdfast.as_ref().is_some_and(|info| info.followed)
            && self.table.iter().any(|(_, node)| needs_leader(node))
    }

    /// Merges the slot claims in a message. Immediately gives up any of our slots that turn out to
    /// belong to another shard.
    pub(super) fn take_claims(
        &mut self,
        sender: Ix,
        header: &Header<'_>,
        body: &PingBody<'_>,
        now: Now,
    ) {
        let ext = &body.extensions;
        let node = self.table.node_mut(sender);
        if node.holdfast.is_none() && ext.holdfast.is_some() {
            // Store the sender's durability mode now, ahead of the other extensions. The slot claim
            // in the header is processed next, and its outcome depends on that mode.
            node.holdfast.clone_from(&ext.holdfast);
            self.save(false);
        }
        let node = self.table.node(sender);
        let leads =
            header.replica_of.is_none() && ext.holdfast.as_ref().is_some_and(|info| info.followed);
        let is_repeated = node.said.owned == body.owned && node.said.shard == ext.shard;
        let is_known = is_repeated
            && node.said.leads == leads
            && node.said.claims_version == self.disputes.claims_version
            && node.said.slots.equals_bitmap(header.slots);
        if is_known && ext.claims.is_empty() {
            return;
        }
        let own = match is_repeated && !body.owned.is_empty() {
            true => node.claims.clone(),
            false => owned_by_sender(body),
        };
        let before = self.disputes.claims.clone();
        let shard = ext.shard.filter(|_| leads);
        let heard = self.disputes.claims.merge_all(&own) | self.disputes.claims.merge(&ext.claims);
        // In addition to the shard's current claims, the message may repeat earlier ones.
        let repeated = ext.claims.iter().filter(|it| Some(it.owner) == ext.shard);
        let repeated: Vec<SlotClaim> = repeated.copied().collect();
        let mut all = own.clone();
        all.merge(&repeated);
        let given_up = shard.is_some_and(|shard| self.note_given_up(shard, header, &all));
        self.disputes.claims_version += u64::from(heard || given_up);
        let node = self.table.node_mut(sender);
        node.claims = own;
        node.said = Advertised {
            owned: body.owned.to_vec(),
            slots: SlotSet::from_bitmap(header.slots),
            shard: ext.shard,
            leads,
            claims_version: self.disputes.claims_version,
        };
        if !heard && !given_up {
            return;
        }
        // Persist the claims, for two reasons. A later slot assignment must get a greater epoch,
        // even after a restart. And a shard that lost slots while it was down must learn of that on
        // its return, even if all other nodes have restarted in between.
        self.current_epoch = self.current_epoch.max(self.disputes.claims.max_taken());
        self.save(saved_claims(&before).ne(saved_claims(&self.disputes.claims)));
        let Some(truth) = &self.log.truth else { return };
        let mut slots = truth.slots.clone();
        slots.extend(&self.log.outranked);
        if truth.outranked(&slots, &self.disputes.claims) != self.log.outranked {
            // Another shard's claims to our slots have changed, so recompute our state. Do not warn
            // here, because this may be a normal migration that our Raft log has not reported to
            // the bus yet. If an operator reassigned the slots, a warning is logged when the shard
            // commits their loss.
            let truth = CommittedShard {
                slots,
                ..truth.clone()
            };
            self.set_self(truth, now);
        }
    }

    /// Corrects the stored claims of `shard` to match a message from its leader. Removes claims to
    /// slots that the leader no longer advertises, and lowers slot epochs that exceed the
    /// advertised ones. Returns whether anything changed.
    ///
    /// Only the shard's leader can retract its claims, so stale ones would stay forever if the
    /// shard were lost later.
    ///
    /// A claim to a slot that is migrating away is kept until the new owner claims the slot,
    /// because the leader advertises it until then.
    fn note_given_up(&mut self, shard: ShardId, header: &Header<'_>, own: &SlotClaims) -> bool {
        let mut has = SlotSet::from_ranges(own.iter().map(|it| (it.first, it.last)));
        has.extend(&SlotSet::from_bitmap(header.slots));
        let given_up = self.disputes.claims.give_up(shard, &has);
        self.disputes.claims.fall_back(own) || given_up
    }

    /// Returns whether `slot` must move from our shard to the shard of `node`: that shard's claim
    /// has beaten ours, but our table still lists the slot as ours or as unassigned.
    pub(super) fn is_taken_by(&self, slot: u16, node: Ix) -> bool {
        let ours = |ix| self.table.node(ix).shard == self.my().shard;
        self.log.outranked.contains(slot)
            && self.table.owner(slot).is_none_or(ours)
            && self.disputes.claims.get(slot).map(|claim| claim.owner)
                == Some(self.table.node(node).shard)
    }

    /// Returns other shards' claims that beat this shard's, restricted to the slots that our Raft
    /// log still lists as ours. The shard must give up these slots.
    pub fn claims_over_ours(&self) -> Vec<SlotClaim> {
        let mut claims: Vec<SlotClaim> = Vec::new();
        for slot in self.log.outranked.iter() {
            let Some(claim) = self.disputes.claims.get(slot) else {
                continue;
            };
            match claims.last_mut() {
                Some(last)
                    if last.last + 1 == slot
                        && (last.epoch, last.owner) == (claim.epoch, claim.owner) =>
                {
                    last.last = slot;
                }
                _ => claims.push(SlotClaim {
                    first: slot,
                    last: slot,
                    ..*claim
                }),
            }
        }
        claims
    }

    /// Returns the newest known claims.
    pub fn slot_claims(&self) -> &SlotClaims {
        &self.disputes.claims
    }

    /// Returns a slot epoch (ownership version) greater than any epoch that this node has seen. If
    /// this node is not part of a cluster yet, returns the low fixed epoch [`ALONE`] instead.
    pub fn next_slot_epoch(&self) -> u64 {
        // A node that has forgotten all other nodes also counts as alone.
        let never = self.current_epoch == 0 && self.disputes.claims.iter().next().is_none();
        if self.has_met_nobody || self.is_fresh() && never {
            return ALONE;
        }
        let own = self.log.truth.iter().flat_map(|truth| &truth.claims);
        let own = own.map(|claim| claim.epoch.taken).max().unwrap_or(0);
        let known = self
            .max_epoch()
            .max(self.disputes.claims.max_taken())
            .max(own);
        known.max(SETTLED).saturating_add(1)
    }

    /// Returns whether this leader should raise the slot epochs that its shard got before joining
    /// the cluster to [`SETTLED`]. That is due once it has known another node for a while and no
    /// shard disputes its slots. Otherwise a new node that joins with the same slots would have an
    /// equal epoch and could take them.
    pub fn is_settling(&self, now: Now) -> bool {
        let company = |(ix, node): (Ix, &crate::node::Node)| {
            // Ignore nodes known only from the gossip of an aborted handshake: they cannot dispute
            // slots.
            let is_known = node.heard && node.is_normal();
            ix != self.me && is_known && now.since(node.created) > SETTLING_MS
        };
        let slots = self.log.truth.as_ref().map_or(0, |truth| truth.slots.len());
        self.leads()
            && self.log.outranked.is_empty()
            && self.log.settled < slots
            && self.table.iter().any(company)
    }

    /// Allocates a slot epoch (ownership version) for slots that an operator assigns to this shard.
    /// The epoch is persisted, so that epochs keep increasing across restarts.
    ///
    /// Tools reassign a lost shard's slots one command at a time. Consecutive calls return the same
    /// epoch unless another node has taken a newer one in between, because each slot range with a
    /// distinct epoch makes every message larger.
    pub fn draw_slot_epoch(&mut self) -> u64 {
        // At equal epochs, a claim recorded for a `durability async` node counts as older, because
        // it loses the tie against any Raft-replicated shard.
        let is_older = |claim: &SlotClaim, epoch: u64| {
            claim.epoch.taken < epoch || claim.epoch.taken == epoch && claim.is_without_log()
        };
        if let Some((epoch, latest)) = self.disputes.drawn
            && latest == self.max_epoch()
            && self.claims_of_others().all(|claim| is_older(claim, epoch))
        {
            return epoch;
        }
        let epoch = self.next_slot_epoch();
        // If this node has not joined a cluster, leave its cluster epochs at zero. Tools assign one
        // later with `SET-CONFIG-EPOCH`, which fails on a nonzero config epoch.
        if epoch != ALONE {
            self.current_epoch = epoch;
            self.disputes.drawn = Some((epoch, epoch));
            self.save(true);
        }
        epoch
    }

    fn claims_of_others(&self) -> impl Iterator<Item = &SlotClaim> {
        let shard = self.my().shard;
        self.disputes
            .claims
            .iter()
            .filter(move |claim| claim.owner != shard)
    }

    /// Returns whether this node has no config epoch and knows no other node, as before tools add
    /// it to a cluster.
    pub(super) fn is_fresh(&self) -> bool {
        self.my().config_epoch == 0 && self.table.len() == 1
    }

    /// Finds one of `slots` that another shard owns or is receiving from this shard by migration.
    /// Returns the slot and a reachable node of that shard. Nodes removed by `CLUSTER FORGET` count
    /// if they are still reachable.
    pub fn served_elsewhere(&self, slots: &SlotSet, now: Now) -> Option<(u16, NodeId)> {
        self.other_nodes(now).into_iter().find_map(|node| {
            let owned = node.claims.iter().flat_map(|it| it.first..=it.last);
            let given = self.log.truth.iter().flat_map(|truth| &truth.leaving);
            let given = given.filter(|(_, shard)| node.leads == Some(*shard));
            let mut its = owned.chain(given.flat_map(|(slots, _)| slots.iter()));
            Some((its.find(|slot| slots.contains(*slot))?, node.id))
        })
    }

    /// Returns a node whose slots this node may not know yet. While there is one, callers must not
    /// take slots that appear unassigned: that node may own them, and our newer claim would take
    /// them from it.
    pub fn awaited(&self, now: Now) -> Option<NodeId> {
        let known = self.newcomer(now).or_else(|| self.unknown_peer());
        known.or_else(|| self.first_handshake_peer())
    }

    /// Returns a node with a handshake in progress, if this node has never completed one.
    ///
    /// Before its first handshake, this node knows none of the cluster's epochs and would take
    /// slots under the low slot epoch [`ALONE`]. Other nodes may remember a lost shard's claim with
    /// a greater epoch, which would then force this node to give the slots up.
    fn first_handshake_peer(&self) -> Option<NodeId> {
        self.find_other(|node| self.has_met_nobody && node.has(flags::HANDSHAKE))
    }

    /// Returns a node that shows that cluster discovery may be incomplete. It is not suspected of
    /// failure, and either was discovered very recently or has sent nothing since it was added or
    /// since our startup.
    pub(super) fn newcomer(&self, now: Now) -> Option<NodeId> {
        let gone = flags::HANDSHAKE | flags::NOADDR | flags::FAIL | flags::PFAIL;
        let is_new = |node: &Node| !node.heard || now.since(node.created) < DISCOVERY_QUIET_MS;
        self.find_other(|node| !node.has(gone) && is_new(node))
    }

    /// Returns a node that is known only from gossip and has never contacted this one. It may be
    /// temporarily down and own slots that look unassigned here, because other nodes report its
    /// claim only once we make a conflicting one.
    pub(super) fn unknown_peer(&self) -> Option<NodeId> {
        self.find_other(|node| !node.has(flags::HANDSHAKE) && node.shard_is_guessed)
    }

    fn find_other(&self, is_it: impl Fn(&Node) -> bool) -> Option<NodeId> {
        let mut others = self.table.iter().filter(|(ix, _)| *ix != self.me);
        let found = others.find(|(_, node)| is_it(node));
        found.map(|(_, node)| node.id)
    }

    /// Returns whether `node` appears to be reachable.
    ///
    /// A node is not pinged while gossip reports recent pongs from it, so a healthy node may be
    /// silent for several node timeouts. An open link therefore also counts.
    fn answers(&self, node: &Node, now: Now) -> bool {
        now.since(node.liveness.data_received) < self.cfg.node_timeout_ms
            || self.is_linked(node) && node.is_normal()
    }

    /// Returns all reachable nodes of other shards, including forgotten ones.
    pub fn other_nodes(&self, now: Now) -> Vec<OtherNode> {
        let is_other = |ix: Ix, node: &Node| ix != self.me && node.shard != self.my().shard;
        let known = self.table.iter();
        let known = known.filter(|(ix, node)| is_other(*ix, node) && self.answers(node, now));
        let is_there = |it: &&Stray| {
            let is_heard = now.since(it.heard_at) < self.cfg.node_timeout_ms;
            is_heard || self.links.contains_key(&it.link)
        };
        let strays = self.forgotten.strays.values().filter(is_there);
        let known = known.map(|(_, node)| self.with_shard_claims(node, now));
        known.chain(strays.map(|it| it.node.clone())).collect()
    }

    /// Returns the state that `node` last advertised. For a member of a durable shard, adds the
    /// shard's last known claims in two cases:
    ///
    /// - The shard has no reachable leader. The node still has the keys and may be elected later.
    ///   (To abandon a shard, an operator forgets all of its nodes.)
    /// - The node's latest message carried no claims, as is the case for the first messages on a
    ///   new link.
    fn with_shard_claims(&self, node: &Node, now: Now) -> OtherNode {
        let leads = |(_, it): (Ix, &Node)| {
            it.shard == node.shard && it.is_followed() && self.answers(it, now)
        };
        let mut other = other_node(node);
        let has_log = !node.is_removed() && !self.has_no_log(&node.id);
        let is_silent = node.claims.iter().next().is_none();
        if has_log && (is_silent || !self.table.iter().any(leads)) {
            let last = self
                .disputes
                .claims
                .iter()
                .filter(|it| it.owner == node.shard);
            other.claims.extend(last);
        }
        other
    }

    /// Returns the newest claim to each slot among those that other shards' leaders currently
    /// advertise.
    ///
    /// Keys are deleted based on the result, so only leaders with a quorum count: a deposed leader
    /// may advertise slots that its shard has since handed off.
    pub fn claims_of_leaders(&self, now: Now) -> ClaimsOfLeaders {
        let shard = self.my().shard;
        let leads = |node: &&Node| {
            node.shard != shard
                && node.is_followed()
                && now.since(node.liveness.data_received) < self.cfg.node_timeout_ms
        };
        let leaders = self.table.iter().map(|(_, node)| node).filter(leads);
        leaders.map(|leader| leader.claims.clone()).collect()
    }

    /// Finds one of `slots` that this shard's log has handed off but the target has not taken over
    /// yet. Returns the slot and a known node of the target shard.
    pub fn handed_to(&self, slots: &SlotSet) -> Option<(u16, NodeId)> {
        let truth = self.log.truth.as_ref()?;
        slots.iter().find_map(|slot| {
            let shard = truth.leaves_to(slot)?;
            let mut nodes = self.table.iter().map(|(_, node)| node);
            Some((slot, nodes.find(|node| node.shard == shard)?.id))
        })
    }

    /// Returns whether the startup check for reassigned slots has finished. A leader must not serve
    /// before then, because an operator may have given its slots to another shard while it was
    /// down. The check asks all reachable nodes.
    pub fn is_introduced(&self) -> bool {
        self.disputes.introduced
    }

    /// On becoming leader for the first time since startup, pings all nodes to learn whether this
    /// shard's slots were reassigned. Returns whether it sent the pings.
    ///
    /// This cannot be done earlier: nodes report a reassignment only in reply to a conflicting
    /// claim, and only the leader makes the shard's claims.
    pub(super) fn ask_for_claims(&mut self, now: Now) -> bool {
        if self.disputes.led_since.is_some() {
            return false;
        }
        self.disputes.led_since = Some(now.mono_ms);
        self.ping_all(now);
        // The pings say all that a broadcast would.
        self.todo.broadcast = false;
        true
    }

    /// Pings a node to refresh its state immediately. A node without a link is pinged once it is
    /// connected.
    pub fn ping(&mut self, node: &NodeId, now: Now) {
        let known = self.table.lookup(node);
        if let Some(link) = known.and_then(|ix| self.table.node(ix).conn.link) {
            self.send_ping(link, MessageType::Ping, now);
        }
    }

    /// Pings all nodes to refresh their claims immediately.
    pub fn ping_all(&mut self, now: Now) {
        let links: Vec<(Ix, Option<LinkId>)> = self
            .table
            .iter()
            .filter(|(_, node)| !node.has(flags::HANDSHAKE))
            .map(|(ix, node)| (ix, node.conn.link))
            .collect();
        for (ix, link) in links {
            let node = self.table.node_mut(ix);
            // A refused connection is an answer too, so redial without delay.
            (node.asked, node.conn.connect_tried) = (false, None);
            if let Some(id) = link {
                // A reply that is already in flight must not count as the reply to this ping.
                if let Some(link) = self.links.get_mut(&id) {
                    link.outdate();
                }
                self.send_ping(id, MessageType::Ping, now);
            }
        }
    }

    pub(super) fn introduce(&mut self, now: Now) {
        if self.disputes.introduced {
            return;
        }
        let is_doubted = self.other_line_at().is_some() && self.is_rebuilt();
        let doubts = |since| now.since(since) < PROOF_MS;
        if self.rival().is_some() || is_doubted && self.disputes.led_since.is_none_or(doubts) {
            return;
        }
        let silent = flags::NOADDR | flags::HANDSHAKE | flags::FAIL | flags::PFAIL;
        let knows = |(ix, node): (Ix, &crate::node::Node)| {
            let may_answer = match node.shard == self.my().shard {
                // Do not wait for members of our own shard. They know no more about its slots than
                // this node does, and one of them may have just died.
                true if !self.is_rebuilt() || self.lineage.was_served() => false,
                // An operator has rebuilt this shard after it lost its majority, so do wait for its
                // nodes. The members presumed lost may have returned and be serving a separate copy
                // of it.
                true => !node.has(flags::NOADDR | flags::HANDSHAKE),
                false => !node.has(silent),
            };
            ix != self.me && !node.asked && may_answer
        };
        let waits = match self.disputes.led_since {
            None => true,
            Some(since) => now.since(since) < INTRODUCTION_MS && self.table.iter().any(knows),
        };
        if !self.cfg.quorum || !waits {
            self.disputes.introduced = true;
            self.todo.view = true;
        }
    }
}
