//! Failure detection and the cluster state (ok or down).

use super::{Bus, DownReason, Ix, flags};
use crate::api::{Action, Now};
use crate::node::Node;
use crate::wire::{MessageType, type_of};
use holdfast_ids::{NodeId, SLOTS};
use tracing::{info, warn};

/// How long a failure report stays valid, in node timeouts.
const REPORT_VALIDITY: u64 = 2;
/// Node timeouts after which `FAIL` is cleared on a primary that is reachable again and still has
/// its slots.
const FAIL_UNDO: u64 = 2;
/// How long a primary keeps the cluster down after startup, so that it can learn about changes to
/// its slots.
const WRITABLE_DELAY_MS: u64 = 2000;
/// Maximum number of node timeouts before an unreachable node is suspected: one for the connection
/// and one for the reply.
const SUSPECT_AFTER_TIMEOUTS: u64 = 2;
/// Divisor of the node timeout that gives how long a Raft leader waits before it broadcasts that it
/// has lost its quorum. Most elections finish within that time, so no broadcast is needed.
const UNFOLLOWED_PARTS: u64 = 8;
/// Bounds on how long a primary stays down after leaving a minority partition.
const REJOIN_DELAY_MS: std::ops::RangeInclusive<u64> = 500..=5000;

/// This node's view of the cluster state, and the times at which it lost or regained contact.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// Why the cluster is down; `None` if it is ok.
    pub(super) down: Option<DownReason>,
    pub(super) safe_to_vote: bool,
    pub(super) size: usize,
    started: u64,
    /// Whether this node was in a cluster before it was restarted.
    pub(super) is_back: bool,
    minority_at: Option<u64>,
    /// When this node was last cut off from the majority. It differs from `minority_at` in two
    /// ways: it is not updated while no primary with slots is known, and it is also updated when a
    /// message arrives after a long silence ([`Bus::end_silence`]).
    cut_off_at: Option<u64>,
    /// When the last message from any known node arrived.
    heard_at: Option<u64>,
    returned_at: Option<u64>,
    /// When this node lost its quorum while leading; `None` if it has one.
    pub(super) unfollowed_since: Option<u64>,
    /// Whether the loss of quorum has been broadcast.
    pub(super) told_unfollowed: bool,
    /// The result of [`Bus::is_healthy`] on the last tick or [`Bus::on_view_published`].
    was_healthy: bool,
    /// Whether any node had [`Node::lacks_quorum`] on the last tick.
    lacks_quorum: bool,
}

impl Health {
    /// The cluster is down until the state has been computed for the first time.
    pub fn new(now: Now) -> Health {
        Health {
            down: Some(DownReason::NotCovered),
            size: 1,
            started: now.mono_ms,
            ..Health::default()
        }
    }
}

impl Bus {
    /// Records that `sender`, a primary with slots, cannot reach `ix`.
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

    /// Records that `sender` can reach `ix`.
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

    /// Returns the number of other primaries that have recently reported `ix` as unreachable.
    pub(super) fn fail_reports(&mut self, ix: Ix, now: Now) -> usize {
        let valid_ms = self.cfg.node_timeout_ms * REPORT_VALIDITY;
        let reports = &mut self.table.node_mut(ix).liveness.fail_reports;
        reports.retain(|_, at| now.since(*at) <= valid_ms);
        reports.len()
    }

    /// Implements `CLUSTER COUNT-FAILURE-REPORTS`. Returns `None` if the node is unknown.
    pub fn count_failure_reports(&mut self, node: &NodeId, now: Now) -> Option<usize> {
        let ix = self.table.lookup(node)?;
        Some(self.fail_reports(ix, now))
    }

    /// Promotes `PFAIL` to `FAIL` and broadcasts it if a majority of the primaries suspects the
    /// node.
    pub(super) fn mark_failing_if_agreed(&mut self, ix: Ix, now: Now) {
        let node = self.table.node(ix);
        if !node.has(flags::PFAIL) || node.has(flags::FAIL) {
            return;
        }
        // Expiring the reports takes a scan, so do it only once there are enough.
        let needed = self.health.size / 2 + usize::from(!self.my().votes());
        if node.liveness.fail_reports.len() < needed || self.fail_reports(ix, now) < needed {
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

    /// Returns whether `ix` leads a durable shard with a quorum and has sent a message recently. A
    /// failure report about it then only means that the reporter cannot reach it; clients may still
    /// be able to.
    pub(super) fn is_heard_leading(&self, ix: Ix, now: Now) -> bool {
        let node = self.table.node(ix);
        node.is_followed() && now.since(node.liveness.data_received) < self.cfg.node_timeout_ms / 2
    }

    /// Clears the failure state and reports of a primary that has just advertised a quorum.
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

    /// Handles a reply from a node marked `FAIL`, clearing the flag unless a failover may still
    /// happen.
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

    /// Recomputes whether the cluster is ok.
    ///
    /// A node of a durable shard checks only slot coverage. Whether it may serve depends on its
    /// lease, not on its uptime or on how many other primaries it can reach. See also
    /// [`Bus::serves`].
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
        // Without a majority, `PFAIL` can never be promoted to `FAIL`, so treat it as a failure.
        let failed = match has_majority {
            true => flags::FAIL,
            false => flags::FAIL | flags::PFAIL,
        };
        let mut down = None;
        if self.cfg.require_full_coverage {
            let mut assigned = 0;
            for (_, owner) in self.table.iter().filter(|(_, it)| it.slot_count > 0) {
                assigned += owner.slot_count;
                if owner.has(failed) {
                    down = Some(DownReason::OwnerFailed);
                }
            }
            if assigned < usize::from(SLOTS) {
                down = Some(DownReason::NotCovered);
            }
        }
        if self.has_unsettled_slots() {
            down = Some(DownReason::NotCovered);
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

    /// Returns whether `since` is so recent that this node may not have learned of changes to its
    /// slots yet.
    fn is_rejoining(&self, since: Option<u64>, now: Now) -> bool {
        let delay_ms = self
            .cfg
            .node_timeout_ms
            .clamp(*REJOIN_DELAY_MS.start(), *REJOIN_DELAY_MS.end());
        since.is_some_and(|at| now.since(at) < delay_ms)
    }

    /// Under `durability async`: returns whether this node is certain that it is still its shard's
    /// primary. It is not certain during a manual failover, during a minority partition, or shortly
    /// after a partition or restart, because a replica may have replaced it without its knowledge.
    /// The same can be true of the other primaries in its partition.
    ///
    /// Two operations require this certainty, and are otherwise retried when later messages arrive:
    ///
    /// - Raising the config epoch without a vote. That would take all slots back from the new
    ///   primary and lose the writes made there.
    /// - Deleting the keys of slots that have moved away. This node may have to continue from its
    ///   current data with a partial resync from the new primary.
    pub fn surely_leads(&self, now: Now) -> bool {
        self.my().is_primary()
            && !self.manual.is_under_way()
            && self.reaches_majority()
            && !self.is_rejoining(self.health.cut_off_at, now)
            && !self.has_just_started(now)
    }

    /// Under `durability quorum`: returns whether this node can be sure that it has not missed a
    /// failover election. This shard checks that before it takes over from a `durability async`
    /// primary, because the takeover involves no vote.
    ///
    /// `asked_ms` is when all nodes were pinged ([`Bus::ping_all`]). The primaries that have not
    /// replied since then must be too few to elect a replica. A Raft leader without a quorum counts
    /// as not having replied. Also returns `false` shortly after a partition or a restart.
    pub fn hears_elections(&self, asked_ms: u64, now: Now) -> bool {
        let is_silent = |ix: Ix, node: &Node| {
            let is_late = node.liveness.spoke_at < Some(asked_ms);
            ix != self.me && (is_late || node.unfollowed_since.is_some())
        };
        !self.are_majority(is_silent)
            && !self.is_rejoining(self.health.cut_off_at, now)
            && !self.has_just_started(now)
    }

    /// Under `durability quorum`: records a partition if the unreachable primaries are enough to
    /// win an election. They are all among `due`.
    pub(super) fn watch_majority(&mut self, due: &[Ix], now: Now) {
        let nodes = due.iter().map(|ix| self.table.node(*ix));
        let lost = nodes.filter(|it| it.votes() && it.has(flags::FAIL | flags::PFAIL));
        if lost.count() > self.health.size / 2 {
            self.health.cut_off_at = Some(now.mono_ms);
        }
    }

    /// Returns whether the voting primaries that satisfy `is_one` form a majority.
    fn are_majority(&self, is_one: impl Fn(Ix, &Node) -> bool) -> bool {
        let primaries = self.table.iter().filter(|(_, node)| node.votes());
        primaries.filter(|(ix, node)| is_one(*ix, node)).count() > self.health.size / 2
    }

    /// Returns whether this node has just restarted into its cluster and may not have contacted all
    /// nodes yet.
    fn has_just_started(&self, now: Now) -> bool {
        let age_ms = now.since(self.health.started);
        // After this long, every unresponsive node is suspected.
        let known_ms = self.cfg.node_timeout_ms * SUSPECT_AFTER_TIMEOUTS + WRITABLE_DELAY_MS;
        let is_heard = |(ix, node): &(Ix, &Node)| node.votes() && (*ix == self.me || node.heard);
        let hears_few = || self.table.iter().filter(is_heard).count() <= self.health.size / 2;
        self.health.is_back && (age_ms < WRITABLE_DELAY_MS || age_ms < known_ms && hears_few())
    }

    /// Records that a message has arrived. If no message arrived for a whole node timeout before
    /// it, also records that this node was partitioned. A replica may have replaced this node
    /// during the silence, and messages from other nodes may arrive before that replica's claim
    /// does.
    ///
    /// The first message after a restart is treated the same way, since the network may have come
    /// up late.
    pub(super) fn end_silence(&mut self, now: Now) {
        let before = self.health.heard_at.replace(now.mono_ms);
        let limit_ms = self.cfg.node_timeout_ms;
        if before.map_or(self.health.is_back, |at| now.since(at) >= limit_ms) {
            self.health.cut_off_at = Some(now.mono_ms);
        }
    }

    /// Returns whether another node may have replaced this one as primary, or is about to. Under
    /// `durability quorum`, that is the case while this leader has no quorum. Under
    /// `durability async`, it is the case for a primary with slots during a manual failover or
    /// minority partition, and shortly after a partition or restart.
    pub fn may_have_successor(&self, now: Now) -> bool {
        match self.cfg.quorum {
            true => self.health.unfollowed_since.is_some(),
            false => self.my().votes() && !self.surely_leads(now),
        }
    }

    /// Handles a stall of this process that lasted long enough for other nodes to consider it
    /// failed.
    ///
    /// Messages queued before the stall are dropped, because they are stale. For example, a `FAIL`
    /// message may name a node that has since recovered, and every recipient would trust it. Pings,
    /// pongs and meets are kept, because their epoch lets recipients recognize stale state.
    ///
    /// Under `durability async`, a replica may have replaced this node during the stall. Unless it
    /// is the only node, it therefore reports the cluster as down until the others have responded,
    /// as after a minority partition. It also starts no election until then, since its own primary
    /// may have recovered.
    pub fn on_absence(&mut self, now: Now) {
        let stays = |action: &Action| match action {
            // Keep pings, because a node with an outstanding ping is not pinged again.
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
        // Publish the routing table again, because the executor may have been told to stop serving
        // during the stall.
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

    /// Returns whether this node recently resumed after a stall and may still have a stale view of
    /// the cluster.
    pub(super) fn has_just_returned(&self, now: Now) -> bool {
        self.is_rejoining(self.health.returned_at, now)
    }

    /// Counts the primaries with slots.
    fn count_size(&mut self) {
        self.health.size = self.table.iter().filter(|(_, node)| node.votes()).count();
    }

    /// Returns whether a primary is reachable.
    fn is_reached(&self, ix: Ix, node: &Node) -> bool {
        // After a long downtime, this node may have no valid address for any peer.
        let is_lost = node.has(flags::NOADDR) && !node.heard;
        let answers = !node.has(flags::FAIL | flags::PFAIL) && !is_lost;
        answers && (ix == self.me || !self.is_out_of_touch(node))
    }

    /// Under `durability async`: returns whether the primary `node` has been out of contact long
    /// enough that it may have voted to replace this node.
    ///
    /// Unlike the `PFAIL` check, this includes time during which this process was stalled, because
    /// the timeouts on other nodes kept running. After a long stall, it returns `true` for every
    /// node until that node's next message arrives.
    fn is_out_of_touch(&self, node: &Node) -> bool {
        let tick = self.ticks.ticked_at.unwrap_or(self.health.started);
        let is_late = node.liveness.unanswered_ms(tick) > Some(self.cfg.node_timeout_ms);
        let is_unheard = self
            .health
            .returned_at
            .is_some_and(|at| node.liveness.spoke_at < Some(at));
        !self.cfg.quorum && (is_late || is_unheard)
    }

    /// Returns whether this node can reach a majority of the primaries with slots.
    ///
    /// Under `durability async`, the primaries on the other side of a possible partition must also
    /// be too few to elect this node's replica. A reachable Raft leader without a quorum is counted
    /// on that side too, because its shard may have elected another leader there, which could vote.
    pub fn reaches_majority(&self) -> bool {
        let may_be_elsewhere = |ix: Ix, node: &Node| {
            !self.is_reached(ix, node) || !self.cfg.quorum && node.lacks_quorum
        };
        self.are_majority(|ix, node| self.is_reached(ix, node))
            && !self.are_majority(may_be_elsewhere)
    }

    /// Returns whether the cluster state is ok.
    pub fn is_ok(&self) -> bool {
        self.health.down.is_none()
    }

    /// Returns whether all slots are served, as far as this node knows. Intended for monitoring.
    ///
    /// This is stricter than `cluster_state`, which stays `ok` when another shard loses its Raft
    /// quorum. `cluster_state` has to be lenient because some clients refuse to connect to a node
    /// that reports `fail`, even though the remaining shards could serve them.
    pub fn is_healthy(&self) -> bool {
        let is_enough = !self.health.lacks_quorum || !self.cfg.require_full_coverage;
        self.is_ok() && is_enough && self.shard_is_led()
    }

    /// Records that the host has published the current view. It may show a brief loss of health
    /// between two ticks, which the next tick must then correct.
    pub fn on_view_published(&mut self) {
        self.health.was_healthy = self.is_healthy();
    }

    /// Marks the primaries with slots that have reported having no quorum for at least one node
    /// timeout. Shorter outages are ignored, since elections finish sooner.
    pub(super) fn watch_quorums(&mut self, due: &[Ix], now: Now) {
        let limit_ms = self.cfg.node_timeout_ms;
        self.health.lacks_quorum = false;
        for &ix in due {
            let node = self.table.node_mut(ix);
            let since = node.unfollowed_since;
            node.lacks_quorum = node.votes() && since.is_some_and(|at| now.since(at) >= limit_ms);
            self.health.lacks_quorum |= node.lacks_quorum;
        }
        // Broadcast that this leader has lost its quorum, because in a large cluster the next ping
        // to a node may be many timeouts away. Until it is notified, a `durability async` primary
        // counts this node toward its majority. It could thus keep accepting writes after its
        // replica was elected in another partition.
        let is_long = |at| now.since(at) >= limit_ms / UNFOLLOWED_PARTS;
        let is_told = self.health.told_unfollowed || !self.my().is_primary();
        if !is_told && self.health.unfollowed_since.is_some_and(is_long) {
            self.health.told_unfollowed = true;
            self.todo.broadcast = true;
        }
        let is_healthy = self.is_healthy();
        self.todo.view |= std::mem::replace(&mut self.health.was_healthy, is_healthy) != is_healthy;
    }

    /// Returns whether this node serves clients for the slots that it owns.
    ///
    /// Under `durability quorum` it does so even while the bus considers the cluster down. The
    /// shard's safety depends only on its own Raft quorum, not on knowing who owns the other slots.
    /// Those owners can be unknown after a long downtime or while another shard is being recovered.
    pub fn serves(&self) -> bool {
        self.cfg.quorum || self.is_ok()
    }

    /// Returns why the cluster is down, or `None` if it is ok.
    pub fn down_reason(&self) -> Option<DownReason> {
        self.health.down
    }

    /// Returns the number of primaries with slots.
    pub fn size(&self) -> usize {
        self.health.size
    }
}
