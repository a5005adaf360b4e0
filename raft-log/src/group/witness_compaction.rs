//! Limits how far witnesses may compact their logs. `compact_witness_log` in `drive/compaction.rs`
//! decides how much they actually keep.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard};

use holdfast_ids::MemberId;

use super::Core;

/// The leader's record of the entries that witnesses may discard because every data voter has them.
#[derive(Default)]
pub(crate) struct Cuts {
    /// Witnesses have been allowed to discard the entries before this index.
    pub allowed: u64,
    /// A member that is about to be promoted, and is already counted as a voter here.
    pub joining: Option<MemberId>,
}

impl Cuts {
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
    pub snapshot_wanted: AtomicBool,
    /// A reader is waiting for a snapshot that covers this index.
    pub cover_wanted: AtomicU64,
    /// Whether readers held back the last compaction.
    pub is_retaining: AtomicBool,
    /// Number of received snapshots that are waiting for the `App` to finish earlier work.
    pub snapshots_waiting: AtomicU64,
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
