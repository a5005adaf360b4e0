//! Limits how far witnesses may compact their logs. `compact_witness_log` in `drive/compaction.rs`
//! decides how much they actually keep.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use holdfast_ids::MemberId;

use super::{Core, Metrics};
use crate::drive::{Claim, Pressure, Room, Turn};
use crate::types::Role;

/// The leader's record of the entries that witnesses may discard because every data voter has them.
#[derive(Default)]
pub(crate) struct Cuts {
    /// Witnesses have been allowed to discard the entries before this index.
    pub allowed: u64,
    /// A member that is about to be promoted, and is already counted as a voter here.
    pub joining: Option<MemberId>,
}

impl Cuts {
    /// Returns the end of the committed entries that all data voters and `joining` have, or `None`
    /// if the limit must not change. `flushed` is the leader's own last durable index.
    pub fn limit(&self, metrics: &Metrics, flushed: Option<u64>) -> Option<u64> {
        // A pending removal may never commit. Until it does, witnesses must keep the entries that
        // the departing member lacks.
        if metrics.membership_config != metrics.committed_membership_config {
            return None;
        }
        let replication = metrics.replication.as_ref()?;
        let membership = metrics.membership_config.membership();
        let keeps_data = |id: &MemberId| {
            let member = membership.get_node(id);
            member.is_none_or(|member| member.role == Role::Data)
        };
        let matched = |id: MemberId| match id == metrics.id {
            true => flushed,
            false => replication.get(&id).copied().flatten().map(|id| id.index),
        };
        // The limit outlives this leader. Until an entry of this term is committed, a later leader
        // may commit a promotion that this log lacks, so learners count too.
        let committed = metrics.local_committed;
        let is_new = committed.is_none_or(|id| id.leader_id != metrics.vote.leader_id);
        let learners = membership.non_write_voter_ids().filter(|_| is_new);
        let counted = membership.voter_ids().chain(learners).filter(keeps_data);
        let lowest = counted.chain(self.joining).map(matched).min()?;
        // A later leader may also replace uncommitted entries, even if every data node has them.
        let last = lowest.min(committed.map(|id| id.index));
        Some(last.map_or(0, |index| index + 1))
    }

    /// Records that all data voters and `joining` have the entries before `lowest`.
    pub fn allow(&mut self, lowest: u64) {
        self.allowed = self.allowed.max(lowest);
    }

    /// Returns whether a member whose log ends at `end` has every entry that the witnesses may have
    /// discarded.
    ///
    /// This leader does not know how much earlier leaders let the witnesses discard. The member
    /// must therefore also have `began`, this leader's first entry, which comes after all of that.
    pub fn are_held(&self, end: u64, began: Option<u64>) -> bool {
        end >= self.allowed && began.is_some_and(|began| end > began)
    }
}

/// Pending snapshot work, and the limit on what witnesses may purge.
#[derive(Default)]
pub(crate) struct Compaction {
    pub turn: Turn,
    pub room: Room,
    pub pressure: Pressure,
    pub claim: Mutex<Claim>,
    pub snapshot_wanted: AtomicBool,
    /// The same, even without new entries.
    pub rewrite_wanted: AtomicBool,
    /// A reader or an append is waiting for a snapshot that covers this index.
    pub cover_wanted: AtomicU64,
    /// Number of failed snapshots and compactions.
    pub failures: AtomicU64,
    /// Whether this witness has failed its group because of damage. A compaction in progress may
    /// still remove the damaged file.
    pub has_failed_for_damage: AtomicBool,
    /// Whether readers held back the last compaction.
    pub is_retaining: AtomicBool,
    /// Number of received snapshots that are waiting for the `App` to finish earlier work.
    pub snapshots_waiting: AtomicU64,
    /// Until when this node reports that it lacks the space for the leader's attachments.
    pub lacks_room_until: Mutex<Option<Instant>>,
    /// How far this node has allowed the witnesses to compact their logs.
    cuts: Mutex<Cuts>,
}

impl Core {
    pub fn cuts(&self) -> MutexGuard<'_, Cuts> {
        let cuts = self.compaction.cuts.lock();
        cuts.unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_voter_must_have_entries_that_witnesses_may_have_discarded() {
        let mut cuts = Cuts::default();
        assert!(
            !cuts.are_held(9, None),
            "what earlier leaders allowed is not known"
        );
        assert!(!cuts.are_held(9, Some(9)) && cuts.are_held(10, Some(9)));
        cuts.allow(20);
        cuts.allow(12);
        assert!(
            !cuts.are_held(19, Some(9)),
            "they may have cut it when they were allowed to"
        );
        assert!(cuts.are_held(20, Some(9)));
    }
}
