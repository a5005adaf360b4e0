//! Slots that two shards own by their logs: an operator gave them to the second while the first could not be asked.

use super::{Bus, Ix, Stray, flags};
use crate::api::{LinkId, Now, OtherNode, ShardTruth};
use crate::claim::{ClaimsOfLeaders, SlotClaim, SlotClaims};
use crate::node::{Node, Said};
use crate::wire::{Extensions, Header, MessageType, PingBody, decode_owned};
use holdfast_ids::{ALONE, NodeId, SETTLED, ShardId, SlotSet};

/// How long a node that leads its shard for the first time since its start waits at most for others to say that its slots
/// were given away. Those who can be reached say so within some milliseconds.
const INTRODUCTION_MS: u64 = 500;
/// How long it waits at most for a node to prove that it serves the same shard.
const PROOF_MS: u64 = 2000;
/// A node has been in a cluster for a while when it has known another one for so long.
const SETTLING_MS: u64 = 5000;
/// Whoever joins a cluster is told of its nodes by and by. It knows all once it was told of nobody new
/// for so long.
const TOLD_OF_ALL_MS: u64 = 1000;
/// Claims of others in one message: 28 KiB.
const NEWS_MAX: usize = 512;

/// What a node has said of itself last.
fn other_node(node: &Node) -> OtherNode {
    OtherNode {
        id: node.id,
        leads: node.is_followed().then_some(node.shard),
        claims: node.claims.iter().copied().collect(),
    }
}

/// What the sender's shard owns by its log.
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
    newest.hear(&own);
    newest
}

/// The slot claims of all shards, and the state needed to assert this shard's claims against them.
#[derive(Default, Debug)]
pub(super) struct Disputes {
    /// The newest claims of all shards that were heard of.
    claims: SlotClaims,
    /// How often they have changed.
    claims_version: u64,
    /// The last epoch that was drawn for slots, and the cluster's since then if only this node has
    /// raised it: then the next slots may have the same one.
    pub(super) drawn: Option<(u64, u64)>,
    /// Whoever knows that our slots were given to others has had the time to say so.
    pub(super) introduced: bool,
    /// When this node led its shard for the first time since its start, under `durability quorum`.
    pub(super) led_since: Option<u64>,
    /// When our claim was last raised above a foreign one.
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

    /// Drops all claims, and the last epoch drawn for slots.
    pub fn clear(&mut self) {
        self.claims = SlotClaims::default();
        self.claims_version += 1;
        self.drawn = None;
    }
}

impl Bus {
    /// What our shard's log owns, if we lead it.
    pub(super) fn own_claims(&self) -> impl Iterator<Item = &SlotClaim> {
        let truth = self.log.truth.as_ref().filter(|_| self.leads());
        truth.into_iter().flat_map(|truth| &truth.claims)
    }

    /// Under `durability async`: an operator gives this node slots that a lost shard's log may
    /// own. If the shard comes back it has to hear that, as from a durable shard that has taken
    /// slots.
    pub(super) fn take_from_logs(&mut self, slots: &SlotSet) {
        let taken = self.draw_slot_epoch();
        let claims = slots.ranges().map(|run| SlotClaim::without_log(run, taken));
        let is_news = self.disputes.claims.hear(&claims.collect::<Vec<_>>());
        self.disputes.claims_version += u64::from(is_news);
        self.save(true);
    }

    /// Such claims, if this node has slots of theirs. All nodes are to know them, since this one
    /// may be lost when the shard returns.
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

    /// Whether an operator has given a slot to a node without a log, and no log has had it since.
    pub(super) fn is_without_log(&self, slot: u16) -> bool {
        let claim = self.disputes.claims.get(slot);
        claim.is_some_and(SlotClaim::is_without_log)
    }

    /// Whether this node still has such a slot down for a node with a log. Any node without one that
    /// claims it has it by now, whatever the config epochs are.
    pub(super) fn is_taken_from_log(&self, slot: u16) -> bool {
        let owner = self.table.owner(slot).map(|ix| self.table.node(ix).id);
        self.is_without_log(slot) && owner.is_some_and(|id| self.has_log(&id) == Some(true))
    }

    /// Newer claims of others to slots that the sender of a message speaks for.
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
        news.flat_map(|claim| self.standing_parts(claim))
            .take(NEWS_MAX)
            .collect()
    }

    /// What is left of a claim: the shard may have given slots up since. If nobody of it can be heard, all of it counts.
    fn standing_parts(&self, claim: &SlotClaim) -> Vec<SlotClaim> {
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

    /// A node is about to be forgotten, though it may be there. Then its slots are not free. It says so
    /// itself once it has connected anew. An operator may give them away before that.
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

    /// A forgotten node that goes on leading a shard: its slots are not free.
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

    /// Whether a forgotten node leads a shard with a quorum, and the leader that we know has failed. Then it was made a
    /// member again since, and its slots are served by nobody else.
    pub(super) fn is_needed_again(
        &self,
        sender: Option<Ix>,
        header: &Header<'_>,
        ext: &Extensions,
        now: Now,
    ) -> bool {
        let failed = |node: &Node| {
            Some(node.shard) == ext.shard && node.votes() && node.has(flags::FAIL | flags::PFAIL)
        };
        sender.is_none()
            && self.is_forgotten(&header.sender, now)
            && header.replica_of.is_none()
            && ext.holdfast.as_ref().is_some_and(|info| info.followed)
            && self.table.iter().any(|(_, node)| failed(node))
    }

    /// Takes what a node says of shards' logs. Our own slots that turn out to be another's are given up at once.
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
            // What the header claims may count or not, depending on whether a log says so.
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
        let shard = ext.shard.filter(|_| leads);
        let heard = self.disputes.claims.hear_all(&own) | self.disputes.claims.hear(&ext.claims);
        // Beside what the shard has, the message may repeat what was heard of it earlier.
        let repeated = ext.claims.iter().filter(|it| Some(it.owner) == ext.shard);
        let repeated: Vec<SlotClaim> = repeated.copied().collect();
        let mut all = own.clone();
        all.hear(&repeated);
        let given_up = shard.is_some_and(|shard| self.note_given_up(shard, header, &all));
        self.disputes.claims_version += u64::from(heard || given_up);
        let node = self.table.node_mut(sender);
        node.claims = own;
        node.said = Said {
            owned: body.owned.to_vec(),
            slots: SlotSet::from_bitmap(header.slots),
            shard: ext.shard,
            leads,
            claims_version: self.disputes.claims_version,
        };
        if !heard && !given_up {
            return;
        }
        // Whoever takes slots goes above it, also after a restart. And a shard that returns after
        // all nodes have started again still has to hear that its slots were taken.
        self.current_epoch = self.current_epoch.max(self.disputes.claims.max_taken());
        self.save(true);
        let Some(truth) = &self.log.truth else { return };
        let mut slots = truth.slots.clone();
        slots.extend(&self.log.outranked);
        if truth.outranked(&slots, &self.disputes.claims) != self.log.outranked {
            // No warning here: the shard may have handed the slots off, and the bus has yet to hear
            // that from the log. If they were taken, the server warns once the log gives them up.
            let truth = ShardTruth {
                slots,
                ..truth.clone()
            };
            self.set_self(truth, now);
        }
    }

    /// The leader of a shard speaks. Forgets claims of the shard to slots that it has given up since, and
    /// epochs that its log has lost. When the shard is lost later, nobody could say that they do not count any more.
    /// Returns whether there were any.
    ///
    /// It goes on speaking for slots that it has handed off until their new owner claims them.
    fn note_given_up(&mut self, shard: ShardId, header: &Header<'_>, own: &SlotClaims) -> bool {
        let mut has = SlotSet::from_ranges(own.iter().map(|it| (it.first, it.last)));
        has.extend(&SlotSet::from_bitmap(header.slots));
        let given_up = self.disputes.claims.give_up(shard, &has);
        self.disputes.claims.fall_back(own) || given_up
    }

    /// Whether `node`'s shard has a newer claim to a slot than ours, to which its present owner belongs.
    pub(super) fn is_taken_by(&self, slot: u16, node: Ix) -> bool {
        let ours = |ix| self.table.node(ix).shard == self.my().shard;
        self.log.outranked.contains(slot)
            && self.table.owner(slot).is_none_or(ours)
            && self.disputes.claims.get(slot).map(|claim| claim.owner)
                == Some(self.table.node(node).shard)
    }

    /// The newest claims to those slots that our shard's log owns and is to give up. None if there is no such slot.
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

    /// The newest claims that are known.
    pub fn slot_claims(&self) -> &SlotClaims {
        &self.disputes.claims
    }

    /// An epoch above all that this node has heard of. [`ALONE`] if it has never heard of any: nobody disputes its slots.
    pub fn next_slot_epoch(&self) -> u64 {
        // A node that has forgotten all others is alone, too.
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

    /// Whether this node leads a shard with slots that were assigned before it came into this cluster, where nobody has disputed
    /// them. Its log is to raise their epochs to [`SETTLED`], lest a node that joins with the same slots has an equal claim.
    pub fn is_settling(&self, now: Now) -> bool {
        let company = |(ix, node): (Ix, &crate::node::Node)| {
            // A greeting that broke off may have told of others. They dispute nothing.
            let is_known = node.heard && node.is_normal();
            ix != self.me && is_known && now.since(node.created) > SETTLING_MS
        };
        let slots = self.log.truth.as_ref().map_or(0, |truth| truth.slots.len());
        self.leads()
            && self.log.outranked.is_empty()
            && self.log.settled < slots
            && self.table.iter().any(company)
    }

    /// The same, for slots that an operator gives to this shard: the next one will be greater, also after a restart.
    ///
    /// Tools take the slots of a lost shard one by one. All of them get one epoch as long as nobody else
    /// has a newer one, since each run of slots with an epoch of its own is told with every message.
    pub fn draw_slot_epoch(&mut self) -> u64 {
        // Of two equal claims one without a log is the older one.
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
        // A fresh node's own epochs stay zero: tools give it one by `SET-CONFIG-EPOCH`.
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

    /// Without an epoch, and alone: a node that tools have yet to put into a cluster.
    pub(super) fn is_fresh(&self) -> bool {
        self.my().config_epoch == 0 && self.table.len() == 1
    }

    /// A node that leads another shard, answers, and has one of these slots by its shard's log, or is
    /// about to take it over from ours; and the slot. Also if the node was forgotten.
    pub fn served_elsewhere(&self, slots: &SlotSet, now: Now) -> Option<(u16, NodeId)> {
        self.other_nodes(now).into_iter().find_map(|node| {
            let owned = node.claims.iter().flat_map(|it| it.first..=it.last);
            let given = self.log.truth.iter().flat_map(|truth| &truth.leaving);
            let given = given.filter(|(_, shard)| node.leads == Some(*shard));
            let mut its = owned.chain(given.flat_map(|(slots, _)| slots.iter()));
            Some((its.find(|slot| slots.contains(*slot))?, node.id))
        })
    }

    /// Another node that may have slots of which this one does not know. Whoever takes slots that look
    /// free has to wait for it: the newer claim would count.
    pub fn awaited(&self, now: Now) -> Option<NodeId> {
        let known = self.newcomer(now).or_else(|| self.unknown_peer());
        known.or_else(|| self.first_greeted())
    }

    /// Whom this node greets before it has met anybody.
    ///
    /// Until then it knows no epoch, and would take slots under [`ALONE`]. Others may remember a
    /// newer claim of a lost shard. Then this node would have to give the slots up again.
    fn first_greeted(&self) -> Option<NodeId> {
        self.find_other(|node| self.has_met_nobody && node.has(flags::HANDSHAKE))
    }

    /// Another node that is there, and has said nothing since this one knows it, or has started. Or
    /// it became known a moment ago. Then this node may have yet to be told of others.
    pub(super) fn newcomer(&self, now: Now) -> Option<NodeId> {
        let gone = flags::HANDSHAKE | flags::NOADDR | flags::FAIL | flags::PFAIL;
        let is_new = |node: &Node| !node.heard || now.since(node.created) < TOLD_OF_ALL_MS;
        self.find_other(|node| !node.has(gone) && is_new(node))
    }

    /// Another node that has never been heard here, and may only be down for now. Nobody tells of
    /// its slots before this node claims them.
    pub(super) fn unknown_peer(&self) -> Option<NodeId> {
        self.find_other(|node| !node.has(flags::HANDSHAKE) && node.shard_is_guessed)
    }

    fn find_other(&self, is_it: impl Fn(&Node) -> bool) -> Option<NodeId> {
        let mut others = self.table.iter().filter(|(ix, _)| *ix != self.me);
        let found = others.find(|(_, node)| is_it(node));
        found.map(|(_, node)| node.id)
    }

    /// Whether a node is there, as far as this one can tell.
    ///
    /// Whom others have just heard nobody asks again. So a node that is well may be silent here for
    /// several node time-outs. Its link says that it is there.
    fn answers(&self, node: &Node, now: Now) -> bool {
        now.since(node.liveness.data_received) < self.cfg.node_timeout_ms
            || self.is_linked(node) && node.is_normal()
    }

    /// All nodes of other shards that answer. Also those that were forgotten.
    pub fn other_nodes(&self, now: Now) -> Vec<OtherNode> {
        let is_other = |ix: Ix, node: &Node| ix != self.me && node.shard != self.my().shard;
        let known = self.table.iter();
        let known = known.filter(|(ix, node)| is_other(*ix, node) && self.answers(node, now));
        let is_there = |it: &&Stray| {
            let is_heard = now.since(it.heard_at) < self.cfg.node_timeout_ms;
            is_heard || self.links.contains_key(&it.link)
        };
        let strays = self.forgotten.strays.values().filter(is_there);
        let known = known.map(|(_, node)| self.spoken_for(node, now));
        known.chain(strays.map(|it| it.node.clone())).collect()
    }

    /// What a node has said of itself last. If nobody leads its shard, it also stands for what that
    /// had last: it has the keys, and may be elected in a moment, or when others are back. An
    /// operator who gives the shard up forgets all of its nodes. So does a node whose last message
    /// had no room for its claims, as the first ones over a new link.
    fn spoken_for(&self, node: &Node, now: Now) -> OtherNode {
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

    /// What other shards' logs own, as their leaders say at present; the newest claim to each slot.
    ///
    /// Keys are deleted on the strength of it. So a leader counts only while a quorum follows it: a
    /// deposed one may speak for slots that its shard has handed off since.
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

    /// A slot that this shard's log has handed off, and a known node of the shard that has yet to take it over.
    pub fn handed_to(&self, slots: &SlotSet) -> Option<(u16, NodeId)> {
        let truth = self.log.truth.as_ref()?;
        slots.iter().find_map(|slot| {
            let shard = truth.leaves_to(slot)?;
            let mut nodes = self.table.iter().map(|(_, node)| node);
            Some((slot, nodes.find(|node| node.shard == shard)?.id))
        })
    }

    /// Whether this node may serve as a leader: since its start, whoever can be reached has been asked whether our slots
    /// were given to others.
    pub fn is_introduced(&self) -> bool {
        self.disputes.introduced
    }

    /// This node leads. If it has not done so since its start, it asks the others whether the slots are still its own: to
    /// followers, who speak for no slots, nobody tells that. Returns whether it asks.
    pub(super) fn ask_for_claims(&mut self, now: Now) -> bool {
        if self.disputes.led_since.is_some() {
            return false;
        }
        self.disputes.led_since = Some(now.mono_ms);
        self.ping_all(now);
        true
    }

    /// Has a node say at once what it is. One without a link is asked when it has one.
    pub fn ping(&mut self, node: &NodeId, now: Now) {
        let known = self.table.lookup(node);
        if let Some(link) = known.and_then(|ix| self.table.node(ix).conn.link) {
            self.send_ping(link, MessageType::Ping, now);
        }
    }

    /// Has all nodes say at once what they have.
    pub fn ping_all(&mut self, now: Now) {
        let links: Vec<(Ix, Option<LinkId>)> = self
            .table
            .iter()
            .filter(|(_, node)| !node.has(flags::HANDSHAKE))
            .map(|(ix, node)| (ix, node.conn.link))
            .collect();
        for (ix, link) in links {
            self.table.node_mut(ix).asked = false;
            if let Some(id) = link {
                // An answer that is on its way says nothing of what is asked now.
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
                // They know no more of its slots than this node. One of them may just have died.
                true if !self.is_rebuilt() || self.lineage.was_served() => false,
                // Those that were lost may be back, and be a shard of their own.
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
