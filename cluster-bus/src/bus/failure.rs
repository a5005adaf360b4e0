//! Who has failed, and whether the cluster is up.

use super::{Bus, DownReason, Ix, flags};
use crate::api::{Action, Now};
use crate::node::Node;
use crate::wire::{MessageType, type_of};
use holdfast_ids::{NodeId, SLOTS};
use tracing::{info, warn};

/// A failure report counts for so many node time-outs.
const REPORT_VALIDITY: u64 = 2;
/// A failed primary that is back and whose slots nobody took is trusted again after so many node time-outs.
const FAIL_UNDO: u64 = 2;
/// A primary does not call the cluster ok sooner after its start: others may have news about its slots.
const WRITABLE_DELAY_MS: u64 = 2000;
/// A node that cannot be reached is suspected after so many node time-outs at most: one for the
/// connection, and one for the answer.
const SILENCE: u64 = 2;
/// A leader tells all nodes that it has lost its quorum after this part of a node time-out.
/// Elections are mostly over sooner.
const UNFOLLOWED_PARTS: u64 = 8;
/// Bounds of the time that a primary stays down after it was with the minority.
const REJOIN_DELAY_MS: std::ops::RangeInclusive<u64> = 500..=5000;

/// This node's view of the cluster state, and the times at which it lost or regained contact.
#[derive(Debug)]
pub(super) struct Health {
    /// `None`: the cluster is ok.
    pub(super) down: Option<DownReason>,
    pub(super) safe_to_vote: bool,
    pub(super) size: usize,
    started: u64,
    /// It was in a cluster before its start.
    pub(super) is_back: bool,
    minority_at: Option<u64>,
    /// The same, but for a node that did not know any primary with slots yet. Or when a silence ended:
    /// see [`Bus::end_silence`].
    cut_off_at: Option<u64>,
    /// When anybody was heard last.
    heard_at: Option<u64>,
    returned_at: Option<u64>,
    /// Since when no quorum has followed this node, while it leads.
    pub(super) unfollowed_since: Option<u64>,
    /// All others were told so.
    pub(super) told_unfollowed: bool,
    /// What [`Bus::is_well`] said at the last tick.
    was_well: bool,
}

impl Health {
    /// The cluster is down until the state has been computed for the first time.
    pub fn new(now: Now) -> Health {
        Health {
            down: Some(DownReason::NotCovered),
            safe_to_vote: false,
            size: 1,
            started: now.mono_ms,
            is_back: false,
            minority_at: None,
            cut_off_at: None,
            heard_at: None,
            returned_at: None,
            unfollowed_since: None,
            told_unfollowed: false,
            was_well: false,
        }
    }
}

impl Bus {
    /// Notes that `sender`, a primary with slots, cannot reach `ix`.
    pub(super) fn report_failure(&mut self, ix: Ix, sender: Ix, now: Now) {
        let node = self.table.node_mut(ix);
        if !node.has(flags::FAIL)
            && node
                .liveness
                .fail_reports
                .insert(sender, now.mono_ms)
                .is_none()
        {
            self.log_report(sender, ix, "as not reachable");
        }
    }

    /// Notes that `sender` can reach `ix`.
    pub(super) fn withdraw_report(&mut self, ix: Ix, sender: Ix) {
        let reports = &mut self.table.node_mut(ix).liveness.fail_reports;
        if reports.remove(&sender).is_some() {
            self.log_report(sender, ix, "is back online");
        }
    }

    fn log_report(&self, sender: Ix, ix: Ix, what: &str) {
        info!(
            "Node {} ({}) reported node {} ({}) {what}.",
            self.table.node(sender).id,
            self.human_name(sender),
            self.table.node(ix).id,
            self.human_name(ix)
        );
    }

    /// How many primaries have lately said that they cannot reach `ix`, ourselves not counted.
    pub(super) fn fail_reports(&mut self, ix: Ix, now: Now) -> usize {
        let valid_ms = self.cfg.node_timeout_ms * REPORT_VALIDITY;
        let reports = &mut self.table.node_mut(ix).liveness.fail_reports;
        reports.retain(|_, at| now.since(*at) <= valid_ms);
        reports.len()
    }

    /// `CLUSTER COUNT-FAILURE-REPORTS`; `None` if the node is not known.
    pub fn count_failure_reports(&mut self, node: &NodeId, now: Now) -> Option<usize> {
        let ix = self.table.lookup(node)?;
        Some(self.fail_reports(ix, now))
    }

    /// A suspect of ours whom a majority of the primaries suspects has failed: say so to everybody.
    pub(super) fn mark_failing_if_agreed(&mut self, ix: Ix, now: Now) {
        let node = self.table.node(ix);
        if !node.has(flags::PFAIL) || node.has(flags::FAIL) {
            return;
        }
        let reports = self.fail_reports(ix, now) + usize::from(self.my().votes());
        if reports < self.health.size / 2 + 1 {
            return;
        }
        info!(
            "Marking node {} ({}) as failing (quorum reached).",
            self.table.node(ix).id,
            self.human_name(ix)
        );
        self.mark_failing(ix, now);
        self.send_fail(ix);
    }

    pub(super) fn mark_failing(&mut self, ix: Ix, now: Now) {
        let node = self.table.node_mut(ix);
        node.set(flags::PFAIL, false);
        node.set(flags::FAIL, true);
        node.liveness.fail_since = now.mono_ms;
        if self.my().replica_of == Some(ix) {
            self.table
                .node_mut(self.me)
                .set(flags::MY_PRIMARY_FAIL, true);
            self.todo.failover = true;
        }
        self.changed(false);
    }

    /// Whether `ix` leads a quorum shard and was heard a moment ago, with a quorum behind it. Whoever says that it has failed
    /// cannot reach it; clients may.
    pub(super) fn is_heard_leading(&self, ix: Ix, now: Now) -> bool {
        let node = self.table.node(ix);
        node.is_followed() && now.since(node.liveness.data_received) < self.cfg.node_timeout_ms / 2
    }

    /// A primary is heard that has a quorum behind it: whatever was said of it before is over.
    pub(super) fn revive(&mut self, ix: Ix) {
        let node = self.table.node_mut(ix);
        if !node.has(flags::FAIL) {
            return;
        }
        info!(
            "Clear FAIL state for node {}: a quorum of its shard follows it.",
            node.id
        );
        node.liveness.fail_reports.clear();
        self.clear_fail_flag(ix);
    }

    fn clear_fail_flag(&mut self, ix: Ix) {
        self.table.node_mut(ix).set(flags::FAIL, false);
        if self.my().replica_of == Some(ix) {
            self.table
                .node_mut(self.me)
                .set(flags::MY_PRIMARY_FAIL, false);
        }
        self.changed(false);
    }

    /// A failed node has answered us.
    pub(super) fn clear_failure(&mut self, ix: Ix, now: Now) {
        let node = self.table.node(ix);
        if node.votes()
            && now.since(node.liveness.fail_since) <= self.cfg.node_timeout_ms * FAIL_UNDO
        {
            return;
        }
        info!(
            "Clear FAIL state for node {}: it is reachable again.",
            node.id
        );
        self.clear_fail_flag(ix);
    }

    /// Decides whether the cluster is ok.
    ///
    /// A quorum shard's node looks at coverage only: whether it may serve is decided by its lease, not by how many primaries
    /// of other shards it can reach, and not by how long it has been up. See also [`Bus::serves`].
    pub(super) fn update_state(&mut self, now: Now) {
        let guarded = self.my().is_primary() && !self.cfg.quorum;
        if guarded
            && self.health.down.is_some()
            && now.since(self.health.started) < WRITABLE_DELAY_MS
        {
            self.health.safe_to_vote = false;
            self.count_size();
            return;
        }
        self.health.safe_to_vote = true;
        self.count_size();
        let has_majority = self.reaches_majority();
        // Without a majority nobody can find that a silent owner has failed.
        let failed = match has_majority {
            true => flags::FAIL,
            false => flags::FAIL | flags::PFAIL,
        };
        let mut down = None;
        if self.cfg.require_full_coverage {
            for slot in 0..SLOTS {
                match self.table.owner(slot) {
                    None => {
                        down = Some(DownReason::NotCovered);
                        break;
                    }
                    Some(owner) if self.table.node(owner).has(failed) => {
                        down = Some(DownReason::OwnerFailed);
                    }
                    Some(_) => {}
                }
            }
        }
        if !has_majority && !self.cfg.quorum {
            down = Some(DownReason::Minority);
            self.health.minority_at = Some(now.mono_ms);
            if self.health.size > 0 {
                self.health.cut_off_at = Some(now.mono_ms);
            }
        }
        if down.is_none()
            && self.health.down.is_some()
            && guarded
            && self.is_rejoining(self.health.minority_at, now)
        {
            return;
        }
        if down == self.health.down {
            return;
        }
        match down {
            None => info!("Cluster state changed: ok"),
            Some(DownReason::NotCovered | DownReason::OwnerFailed) => warn!(
                "Cluster is currently down: At least one hash slot is not served by any available node. \
                 Please check the 'cluster-require-full-coverage' configuration."
            ),
            Some(DownReason::Minority) => {
                warn!("Cluster is currently down: I am part of a minority partition.")
            }
        }
        self.health.down = down;
        self.todo.view = true;
    }

    /// Whether this moment was so short a time ago that others may have news about our slots.
    fn is_rejoining(&self, since: Option<u64>, now: Now) -> bool {
        let delay_ms = self
            .cfg
            .node_timeout_ms
            .clamp(*REJOIN_DELAY_MS.start(), *REJOIN_DELAY_MS.end());
        since.is_some_and(|at| now.since(at) < delay_ms)
    }

    /// Under `durability async`: whether this node surely leads its shard. Only then does it take
    /// a new config epoch by itself, or delete keys of slots that have left.
    ///
    /// Otherwise others may have elected a replica in its place, or in that of a node that it was
    /// cut off with, and it has yet to hear of that. Or a replica is about to take over as
    /// planned. A new epoch would take all slots back, and what has been written since would be
    /// lost. And the successor's stream may go on behind the keys that are here.
    ///
    /// What this node would do comes up again with later messages.
    pub fn surely_leads(&self, now: Now) -> bool {
        self.my().is_primary()
            && !self.manual.is_under_way()
            && self.reaches_majority()
            && !self.is_rejoining(self.health.cut_off_at, now)
            && !self.has_just_started(now)
    }

    /// Under `durability quorum`: whether this node would know if another one had been elected in
    /// the place of a primary without a log. Its shard may be about to take that place, and nobody
    /// votes for it.
    ///
    /// All others were asked at `asked_ms` ([`Bus::ping_all`]). Those that have not answered must
    /// be too few to elect anybody. A leader whom no quorum follows does not answer for its shard.
    /// Whoever was cut off before has yet to hear of an election.
    pub fn hears_elections(&self, asked_ms: u64, now: Now) -> bool {
        let is_silent = |ix: Ix, node: &Node| {
            let is_late = node.liveness.spoke_at < Some(asked_ms);
            ix != self.me && (is_late || node.unfollowed_since.is_some())
        };
        !self.are_majority(is_silent)
            && !self.is_rejoining(self.health.cut_off_at, now)
            && !self.has_just_started(now)
    }

    /// Under `durability quorum`: notes that those who cannot be reached may elect others.
    pub(super) fn watch_majority(&mut self, now: Now) {
        if self.are_majority(|_, node| node.has(flags::FAIL | flags::PFAIL)) {
            self.health.cut_off_at = Some(now.mono_ms);
        }
    }

    /// Whether the primaries of which this is true are enough for an election.
    fn are_majority(&self, is_one: impl Fn(Ix, &Node) -> bool) -> bool {
        let primaries = self.table.iter().filter(|(_, node)| node.votes());
        primaries.filter(|(ix, node)| is_one(*ix, node)).count() > self.health.size / 2
    }

    /// Whether this node is back in its cluster since its start, and may not have heard all others.
    fn has_just_started(&self, now: Now) -> bool {
        let age_ms = now.since(self.health.started);
        // By then it suspects whoever does not answer.
        let known_ms = self.cfg.node_timeout_ms * SILENCE + WRITABLE_DELAY_MS;
        let is_heard = |(ix, node): &(Ix, &Node)| node.votes() && (*ix == self.me || node.heard);
        let hears_few = || self.table.iter().filter(is_heard).count() <= self.health.size / 2;
        self.health.is_back && (age_ms < WRITABLE_DELAY_MS || age_ms < known_ms && hears_few())
    }

    /// Somebody is heard. If nobody was for a node time-out, this node was cut off, whether or not it
    /// has noticed that. It may hear somebody else before its successor. The same is true of the first
    /// word after its start, since its network may have come later than it.
    pub(super) fn end_silence(&mut self, now: Now) {
        let before = self.health.heard_at.replace(now.mono_ms);
        let limit_ms = self.cfg.node_timeout_ms;
        if before.map_or(self.health.is_back, |at| now.since(at) >= limit_ms) {
            self.health.cut_off_at = Some(now.mono_ms);
        }
    }

    /// Whether another node may serve in the place of this one, or is about to: see
    /// [`Bus::surely_leads`]. Nobody takes the place of a node without slots. The leader of a
    /// durable shard may have been deposed if no quorum follows it.
    pub fn may_have_successor(&self, now: Now) -> bool {
        match self.cfg.quorum {
            true => self.health.unfollowed_since.is_some(),
            false => self.my().votes() && !self.surely_leads(now),
        }
    }

    /// This node has heard nobody, and said nothing, for longer than others wait for it.
    ///
    /// What it was about to say is as old as that, and is not said any more. A node that it had
    /// found to have failed may be back, and all others would take its word for it. What each
    /// message says of this node itself they can judge by its epoch.
    ///
    /// Under `durability async` its shard may have another primary. So it is down until it has
    /// heard the others, as if it had been with the minority. For so long it does not stand for
    /// election, either: its primary may be well again. A node that is alone has nobody to hear.
    pub fn on_absence(&mut self, now: Now) {
        let stays = |action: &Action| match action {
            // A node that owes an answer is not asked again.
            Action::Send { packet, .. } => {
                let greetings = [MessageType::Ping, MessageType::Pong, MessageType::Meet];
                type_of(packet).is_some_and(|kind| greetings.contains(&kind))
            }
            _ => true,
        };
        self.actions.retain(stays);
        if self.cfg.quorum {
            return;
        }
        // The executor may have been told meanwhile to serve nobody.
        self.todo.view = true;
        if self.table.len() > 1 {
            self.health.down = Some(DownReason::Minority);
            self.health.minority_at = Some(now.mono_ms);
            self.health.cut_off_at = self.health.minority_at;
            self.health.returned_at = Some(now.mono_ms);
            self.end_election();
            self.ping_all(now);
            self.todo.state = true;
        }
    }

    /// Whether this node was absent, and may not have heard all others since.
    pub(super) fn has_just_returned(&self, now: Now) -> bool {
        self.is_rejoining(self.health.returned_at, now)
    }

    /// Counts the primaries with slots.
    fn count_size(&mut self) {
        self.health.size = self.table.iter().filter(|(_, node)| node.votes()).count();
    }

    /// Whether a primary can be reached.
    fn is_reached(&self, ix: Ix, node: &Node) -> bool {
        // This node may have been away for long, and know nobody's address any more.
        let is_lost = node.has(flags::NOADDR) && !node.heard;
        let answers = !node.has(flags::FAIL | flags::PFAIL) && !is_lost;
        answers && (ix == self.me || !self.is_out_of_touch(node))
    }

    /// Under `durability async`: whether a primary may have given up this node, and voted for its
    /// replica.
    ///
    /// Time in which this node did not run is nobody's silence, so it suspects nobody for that. But
    /// the others go by the clock, and so does this node when it asks whether it may serve. After
    /// an absence all of them have yet to speak.
    fn is_out_of_touch(&self, node: &Node) -> bool {
        let tick = self.ticks.ticked_at.unwrap_or(self.health.started);
        let is_late = node.liveness.unanswered_ms(tick) > Some(self.cfg.node_timeout_ms);
        let is_unheard = self
            .health
            .returned_at
            .is_some_and(|at| node.liveness.spoke_at < Some(at));
        !self.cfg.quorum && (is_late || is_unheard)
    }

    /// Whether this node reaches so many primaries that they can agree on who has failed.
    ///
    /// Under `durability async` those that may vote elsewhere must also be too few to elect its
    /// replica. A durable shard may do so although a leader of it is reached here: if no quorum
    /// follows that one, there may be another.
    pub fn reaches_majority(&self) -> bool {
        let may_be_elsewhere = |ix: Ix, node: &Node| {
            !self.is_reached(ix, node) || !self.cfg.quorum && node.lacks_quorum
        };
        self.are_majority(|ix, node| self.is_reached(ix, node))
            && !self.are_majority(may_be_elsewhere)
    }

    /// Whether the cluster is ok.
    pub fn is_ok(&self) -> bool {
        self.health.down.is_none()
    }

    /// Whether all slots are served, as far as this node knows. This is for those who watch.
    ///
    /// Clients look at `cluster_state`, and some connect to no node that says `fail`. So that does
    /// not tell of another shard's quorum: the other shards serve them.
    pub fn is_well(&self) -> bool {
        let is_whole = self.table.iter().all(|(_, node)| !node.lacks_quorum);
        let is_enough = is_whole || !self.cfg.require_full_coverage;
        self.is_ok() && is_enough && self.shard_is_led()
    }

    /// Notes which primaries with slots say that they have lost their quorum. That is no news for
    /// one node time-out: elections are over sooner.
    pub(super) fn watch_quorums(&mut self, now: Now) {
        let limit_ms = self.cfg.node_timeout_ms;
        for ix in self.table.places() {
            let node = self.table.node_mut(ix);
            let since = node.unfollowed_since;
            node.lacks_quorum = node.votes() && since.is_some_and(|at| now.since(at) >= limit_ms);
        }
        // In a large cluster the next ping to a node may be many time-outs away. Until it hears of
        // this, a primary without a log may write on, although a replica was elected elsewhere.
        let is_long = |at| now.since(at) >= limit_ms / UNFOLLOWED_PARTS;
        let is_told = self.health.told_unfollowed || !self.my().is_primary();
        if !is_told && self.health.unfollowed_since.is_some_and(is_long) {
            self.health.told_unfollowed = true;
            self.todo.broadcast = true;
        }
        let is_well = self.is_well();
        self.todo.view |= std::mem::replace(&mut self.health.was_well, is_well) != is_well;
    }

    /// Whether clients are served, slots permitting.
    ///
    /// A node of a quorum shard always does: what a shard's own quorum holds does not depend on what
    /// the bus thinks of others. It may not know who has their slots, as when it was away for long,
    /// or while their shard is rebuilt.
    pub fn serves(&self) -> bool {
        self.cfg.quorum || self.is_ok()
    }

    /// Why the cluster is down; `None` if it is ok.
    pub fn down_reason(&self) -> Option<DownReason> {
        self.health.down
    }

    /// How many primaries with slots there are.
    pub fn size(&self) -> usize {
        self.health.size
    }
}
