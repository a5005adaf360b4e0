//! Failover elections under `durability async`: a replica replaces its failed primary, following
//! Valkey's rules.
//!
//! The replica first waits briefly, so that the failure report can spread and replicas with newer
//! data go first. It then requests votes from all primaries in a new epoch. With a majority, it
//! takes over its primary's slots under that epoch.

use super::{Bus, Ix, flags};
use crate::api::Now;
use crate::wire::Header;
use holdfast_ids::{NodeId, SlotSet};
use std::collections::BTreeSet;
use tracing::{info, warn};

/// Minimum time to wait for votes.
const VOTES_MIN_MS: u64 = 2000;
/// Upper bound on the unit of election delays.
const DELAY_MAX_MS: u64 = 500;
/// The unit of election delays is the node timeout divided by this.
const DELAYS_PER_TIMEOUT: u64 = 30;
/// Extra delay for a replica without data, which may not know the other replicas yet.
const EMPTY_DELAY_MS: u64 = 500;
/// Minimum interval between identical log messages about why a replica cannot fail over.
const RELOG_MS: u64 = 1000;
/// Interval at which vote requests are resent to nodes that have not voted.
const ASK_AGAIN_MS: u64 = 1000;

/// An election that this node has scheduled or started.
#[derive(Default, Debug)]
pub(super) struct Election {
    /// The start time; `None` if no election is scheduled.
    at: Option<u64>,
    /// The election's epoch, set once votes have been requested.
    epoch: Option<u64>,
    /// When votes were last requested.
    asked_at: u64,
    votes: BTreeSet<NodeId>,
    /// Number of other replicas of our primary that rank ahead of this node.
    rank: u64,
    /// Number of other shards with a failed primary that rank ahead of this shard.
    shard_rank: u64,
    /// The last logged reason for not failing over, and when it was logged.
    logged: Option<(&'static str, u64)>,
}

impl Election {
    /// Returns whether `node` has voted for this node.
    pub fn has_vote_of(&self, node: &NodeId) -> bool {
        self.votes.contains(node)
    }
}

impl Bus {
    /// Advances a failover, if one is needed. Called on every tick and after relevant state
    /// changes.
    pub(super) fn pursue_failover(&mut self, now: Now) {
        let me = self.my();
        let Some(primary) = me
            .replica_of
            .filter(|_| me.is_replica() && !self.cfg.quorum)
            .filter(|primary| !self.is_led_by_log(*primary))
        else {
            return;
        };
        self.check_caught_up();
        let by_hand = self.manual.may_start(now);
        let node = self.table.node(primary);
        // Never fail over automatically from a `durability quorum` primary. Its shard elects a
        // leader by Raft, and has acknowledged writes that this node may lack.
        let elects = !self.cfg.no_failover && !node.is_of_quorum();
        let has_failed = node.has(flags::FAIL) && elects;
        if !has_failed && !by_hand {
            self.election.logged = None;
            return;
        }
        if !by_hand && self.has_just_returned(now) {
            let why = "This node was stalled and must wait for the other nodes to respond.";
            return self.log_no_failover(why, now);
        }
        if !by_hand && self.source.is_incomplete {
            return self.log_no_failover("This replica lacks writes that it could not apply.", now);
        }
        if self.source.is_loading {
            return self.log_no_failover("The primary's RDB file is still being loaded.", now);
        }
        if !by_hand && !self.has_recent_data(now) {
            let why = "Disconnected from primary for longer than allowed. Please check the \
                       'cluster-replica-validity-factor' configuration option.";
            return self.log_no_failover(why, now);
        }
        let votes_ms = (self.cfg.node_timeout_ms * 2).max(VOTES_MIN_MS);
        let planned = self.election.at;
        match planned.filter(|at| now.since(*at) <= votes_ms * 2) {
            None => self.plan_election(primary, now),
            Some(_) if self.election.epoch.is_none() && !self.manual.is_under_way() => {
                self.replan_election(primary, now);
            }
            Some(_) => {}
        }
        let at = self.election.at.unwrap_or(now.mono_ms);
        if now.mono_ms < at {
            return self
                .log_no_failover("Waiting the delay before I can start a new failover.", now);
        }
        if now.since(at) > votes_ms {
            return self.log_no_failover("Failover attempt expired.", now);
        }
        if self.election.epoch.is_none() {
            return self.begin_election(primary, now);
        }
        if self.election.votes.len() > self.health.size / 2 {
            info!("Failover election won: I'm the new primary.");
            let epoch = self.election.epoch.unwrap_or(0);
            let me = self.table.node_mut(self.me);
            me.config_epoch = me.config_epoch.max(epoch);
            self.take_over(now);
        } else {
            self.ask_again(now);
            self.log_no_failover("Waiting for votes, but majority still not reached.", now);
        }
    }

    /// Returns whether this replica's data is recent enough to fail over without losing too many
    /// writes.
    fn has_recent_data(&self, now: Now) -> bool {
        let (factor, timeout_ms) = (self.cfg.replica_validity_factor, self.cfg.node_timeout_ms);
        let Some(heard_at) = self.source.heard_at else {
            return factor == 0;
        };
        let age_ms = now.since(heard_at);
        // Subtract the node timeout that had to pass before the primary could be marked as failed.
        let age_ms = match age_ms > timeout_ms {
            true => age_ms - timeout_ms,
            false => age_ms,
        };
        let limit_ms = timeout_ms.saturating_mul(factor);
        factor == 0 || age_ms <= self.cfg.stream_ping_ms.saturating_add(limit_ms)
    }

    /// Returns the unit of all election delays.
    fn delay_ms(&self) -> u64 {
        (self.cfg.node_timeout_ms / DELAYS_PER_TIMEOUT).min(DELAY_MAX_MS)
    }

    fn plan_election(&mut self, primary: Ix, now: Now) {
        let delay_ms = self.delay_ms();
        let (rank, shard_rank) = (self.rank(primary), self.shard_rank(now));
        self.election = Election {
            rank,
            shard_rank,
            logged: self.election.logged,
            ..Election::default()
        };
        let mut wait_ms = delay_ms + rank * delay_ms * 2 + shard_rank * delay_ms;
        if delay_ms != 0 {
            wait_ms += self.rng.below(delay_ms as usize) as u64;
        }
        if self.my().offset == 0 {
            wait_ms += EMPTY_DELAY_MS;
        }
        if self.manual.is_under_way() {
            (self.election.rank, self.election.shard_rank) = (0, 0);
            wait_ms = 0;
        } else if self.is_first(primary) {
            info!("This is the best ranked replica and can initiate the election immediately.");
            wait_ms = 0;
        }
        self.election.at = Some(now.mono_ms + wait_ms);
        info!(
            "Start of election delayed for {wait_ms} milliseconds (rank #{}, primary rank #{}, offset {}).",
            self.election.rank,
            self.election.shard_rank,
            self.my().offset
        );
        // The other replicas compare their offsets with ours.
        self.notify_siblings(now);
    }

    /// Adjusts the start time, since other replicas may have reported newer offsets or other shards
    /// may have recovered.
    fn replan_election(&mut self, primary: Ix, now: Now) {
        let (rank, shard_rank) = (self.rank(primary), self.shard_rank(now));
        let Some(at) = self.election.at else { return };
        let units = |rank: u64, shard_rank: u64| rank * 2 + shard_rank;
        let before = units(self.election.rank, self.election.shard_rank);
        let after = units(rank, shard_rank);
        if (rank, shard_rank) != (self.election.rank, self.election.shard_rank) {
            info!("Replica rank updated to #{rank}, failed primary rank to #{shard_rank}.");
            let delay_ms = self.delay_ms();
            let at = (at + after * delay_ms).saturating_sub(before * delay_ms);
            self.election.at = Some(at);
            (self.election.rank, self.election.shard_rank) = (rank, shard_rank);
        }
        if self.is_first(primary) && self.election.at > Some(now.mono_ms) {
            info!("Myself become the best ranked replica, initiate the election immediately.");
            self.election.at = Some(now.mono_ms);
        }
    }

    /// Returns the number of our primary's replicas that have newer data. Ties go to the smaller
    /// node ID.
    fn rank(&self, primary: Ix) -> u64 {
        let me = self.my();
        let is_before = |(ix, node): &(Ix, &crate::node::Node)| {
            *ix != self.me
                && !node.has(flags::NOFAILOVER)
                && (node.offset > me.offset
                    || (node.offset == me.offset && node.id.text() < me.id.text()))
        };
        self.table.replicas(primary).filter(is_before).count() as u64
    }

    /// Returns this shard's rank among shards with a failed primary, ordered by shard ID.
    /// Staggering their elections avoids split votes.
    fn shard_rank(&self, now: Now) -> u64 {
        let factor = self.cfg.replica_validity_factor;
        let valid_ms = self.cfg.node_timeout_ms.saturating_mul(factor);
        let replicated: BTreeSet<Ix> = self
            .table
            .iter()
            .filter(|(_, node)| node.is_replica())
            .filter_map(|(_, node)| node.replica_of)
            .collect();
        let is_before = |(ix, node): &(Ix, &crate::node::Node)| {
            node.has(flags::FAIL)
                && node.votes()
                && replicated.contains(ix)
                && (factor == 0 || now.since(node.liveness.fail_since) <= valid_ms)
                && node.shard.text() < self.my().shard.text()
        };
        self.table.iter().filter(is_before).count() as u64
    }

    /// Returns whether this replica is certain to rank first: all replicas have seen the failure,
    /// so their offsets are final.
    fn is_first(&self, primary: Ix) -> bool {
        let knows = |(_, node): (Ix, &crate::node::Node)| node.has(flags::MY_PRIMARY_FAIL);
        !self.manual.is_under_way()
            && self.my().offset != 0
            && (self.election.rank, self.election.shard_rank) == (0, 0)
            && self.table.replicas(primary).all(knows)
    }

    /// Returns whether to request votes even from nodes that still consider our primary up, so that
    /// the best-ranked replica need not wait for the failure report to spread.
    ///
    /// Returns `false` once the primary responds again, or one node timeout after the failure,
    /// because by then the primary may have recovered without this node noticing.
    fn should_force_votes(&self, primary: Ix, now: Now) -> bool {
        let node = self.table.node(primary);
        let has_just_failed = now.since(node.liveness.fail_since) < self.cfg.node_timeout_ms
            && node.liveness.data_received <= node.liveness.fail_since;
        has_just_failed && self.is_first(primary)
    }

    fn begin_election(&mut self, primary: Ix, now: Now) {
        self.current_epoch = self.current_epoch.saturating_add(1);
        self.election.epoch = Some(self.current_epoch);
        info!(
            "Starting a failover election for epoch {}, node config epoch is {}",
            self.current_epoch,
            self.table.epoch(self.me)
        );
        let force = self.manual.is_under_way() || self.should_force_votes(primary, now);
        self.election.asked_at = now.mono_ms;
        self.ask_for_votes(force);
        // Persist the epoch before sending the request: see `Bus::settle`.
        self.changed(true);
    }

    /// Resends the vote request, since otherwise the next chance is a new election several timeouts
    /// later. The first request may have been lost on a dead connection, or ignored by a voter that
    /// had just started.
    ///
    /// Stops once the current epoch has moved past this election's. The request carries the current
    /// epoch, so the votes would be cast for a different election.
    fn ask_again(&mut self, now: Now) {
        let is_newest = self.election.epoch == Some(self.current_epoch);
        if is_newest && now.since(self.election.asked_at) >= ASK_AGAIN_MS {
            self.election.asked_at = now.mono_ms;
            self.ask_for_votes(self.manual.is_under_way());
        }
    }

    /// Handles `FAILOVER_AUTH_ACK`.
    pub(super) fn count_vote(&mut self, voter: Ix, header: &Header<'_>) {
        let node = self.table.node(voter);
        let counts = |epoch| node.votes() && header.current_epoch >= epoch;
        if self.election.epoch.is_some_and(counts) {
            self.election.votes.insert(node.id);
            self.todo.failover = true;
        }
    }

    /// Abandons the election if another primary's config epoch has reached the election's epoch. A
    /// new election can then start immediately.
    pub(super) fn give_up_election(&mut self, claimant: Ix) {
        let claimed = self.table.node(claimant).config_epoch;
        if let Some(epoch) = self.election.epoch.filter(|epoch| claimed >= *epoch) {
            warn!(
                "Failover election in progress for epoch {epoch}, but received a claim from node \
                 {} with an equal or higher epoch {claimed}. Resetting the election since we cannot \
                 win an election in the past.",
                self.log_name(claimant)
            );
            self.end_election();
            self.todo.failover = true;
        }
    }

    /// Resets the election for a manual failover, so that the retry delay of an earlier failed
    /// election does not apply.
    pub(super) fn reset_election(&mut self) {
        if let Some(epoch) = self.election.epoch {
            warn!(
                "Failover election in progress for epoch {epoch}, but received a new manual \
                 failover. Resetting the election."
            );
        }
        self.end_election();
    }

    pub(super) fn end_election(&mut self) {
        self.election = Election {
            logged: self.election.logged,
            ..Election::default()
        };
    }

    /// Replaces our primary and takes over its slots. The caller has already set a new config
    /// epoch.
    pub(super) fn take_over(&mut self, now: Now) {
        let Some(old) = self.my().replica_of else {
            return;
        };
        info!(
            "Setting myself to primary in shard {} after failover; my old primary is {}",
            self.my().shard,
            self.table.node(old).id
        );
        self.become_primary();
        let node = self.table.node(old);
        let (is_failed, has_log) = (node.has(flags::FAIL), node.is_of_quorum());
        // Detect an old primary that runs Redis, or Valkey before 8.0. Those do not tell their
        // replicas which slots are importing or migrating.
        let is_old_server = node.heard && !node.has(flags::LIGHT_PUBLISH);
        let mut slots = node.slots.clone();
        if has_log {
            // The old primary's shard uses Raft. If that shard released the slots before the old
            // primary became its leader, our table still assigns them to an earlier leader.
            // Therefore collect the slots of all of its members.
            for (_, other) in self.table.iter() {
                if other.shard == node.shard && !self.has_no_log(&other.id) {
                    slots.extend(&other.slots);
                }
            }
        }
        for slot in slots.iter() {
            // If the old primary uses Raft, also take the slots that it no longer claims. Either an
            // operator released them for this node to take, or they moved to another
            // Raft-replicated shard. In that case our claim is harmless, because a config epoch
            // cannot take slots from such a shard.
            if has_log || !self.moves.not_claimed.contains(slot) {
                self.table.assign(slot, self.me);
                self.moves.not_claimed.remove(slot);
                self.moves.importing.remove(&slot);
            } else if is_failed {
                // The old primary gave this slot away, and the new owner is not known here yet. Our
                // new epoch would steal it from that owner.
                self.table.unassign(slot);
            }
        }
        // This node may still have keys in slots that their recorded owner no longer claims: the
        // old primary had not deleted them yet, or had only just received them. Mark these slots
        // for key deletion once their new owner is known. Exclude `IMPORTING` slots, whose keys may
        // exist nowhere else.
        let is_left = |slot: &u16| !self.moves.importing.contains_key(slot);
        let left: SlotSet = self.moves.not_claimed.iter().filter(is_left).collect();
        self.moves.vacated.extend(&left);
        if is_old_server {
            // The importing slots are unknown, so delete no keys: any of them may come from a
            // manual import and exist nowhere else.
            self.moves.vacated = SlotSet::new();
        }
        self.moves.dropped = SlotSet::new();
        // Update the state first, so that the broadcast reports whether the cluster is up.
        self.update_state(now);
        self.changed(true);
        self.todo.broadcast = true;
    }

    fn log_no_failover(&mut self, why: &'static str, now: Now) {
        let known = self.election.logged;
        if known.is_some_and(|(last, at)| last == why && now.since(at) < RELOG_MS) {
            return;
        }
        self.election.logged = Some((why, now.mono_ms));
        info!("Currently unable to failover: {why}");
        if self.election.epoch.is_some() {
            info!(
                "Needed quorum: {}. Number of votes received so far: {}",
                self.health.size / 2 + 1,
                self.election.votes.len()
            );
        }
    }
}
