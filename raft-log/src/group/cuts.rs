//! What the witnesses may cut from their logs. How much they keep is in `drive/compaction.rs` (`cut_witness`).

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard};

use holdfast_ids::MemberId;

use super::Core;

/// As leader: what the witnesses may cut from their logs, since every data node that votes has it.
#[derive(Default)]
pub(crate) struct Cuts {
    /// They have been allowed to cut what is before this index.
    pub allowed: u64,
    /// A member that is about to vote. It counts already.
    pub joining: Option<MemberId>,
}

impl Cuts {
    /// The data nodes that vote hold their logs up to `lowest`, and `joining` does, too.
    pub fn allow(&mut self, lowest: u64) {
        self.allowed = self.allowed.max(lowest);
    }

    /// Whether a member that holds the log up to `end` has all that the witnesses may have cut. What earlier leaders
    /// allowed, this one had before the entry `began`, its first.
    pub fn are_held(&self, end: u64, began: Option<u64>) -> bool {
        end >= self.allowed && began.is_some_and(|began| end > began)
    }
}

/// Pending snapshot work, and the limit on what witnesses may purge.
#[derive(Default)]
pub(crate) struct Compaction {
    pub snapshot_wanted: AtomicBool,
    /// How many snapshots have come that wait until the App has done what it was told before.
    pub snapshots_waiting: AtomicU64,
    /// What the witnesses may cut, by this node's word.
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
    fn who_votes_holds_what_the_witnesses_may_have_cut() {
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
