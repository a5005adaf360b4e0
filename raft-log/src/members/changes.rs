//! Whether the members are about to change, and which learners the leader refuses a vote.
//!
//! Until openraft has taken a change in, nothing else says that it comes. Meanwhile the only voter
//! must not trust itself, and no entry may be written that a new member does not read.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use holdfast_ids::MemberId;

/// Changes of the members that are under way. There may be several: a node asks to join while the
/// leader makes another one a voter. The one that ends first says nothing of the others.
#[derive(Debug, Default)]
pub struct Changes {
    under_way: AtomicUsize,
    refused: Mutex<BTreeSet<MemberId>>,
}

impl Changes {
    /// One more, until what this returns is dropped: also when whoever wanted it does not wait any
    /// more.
    #[must_use]
    pub fn begin(&self) -> Changing<'_> {
        self.under_way.fetch_add(1, Ordering::SeqCst);
        Changing(self)
    }

    /// Whether there are any.
    pub fn are_under_way(&self) -> bool {
        self.under_way.load(Ordering::SeqCst) > 0
    }

    /// Replaces the set of learners that are refused a vote. Returns those that are new in it.
    pub fn set_refused(&self, learners: BTreeSet<MemberId>) -> Vec<MemberId> {
        let mut refused = self.refused();
        let new = learners.difference(&refused).copied().collect();
        *refused = learners;
        new
    }

    pub fn is_refused(&self, learner: &MemberId) -> bool {
        self.refused().contains(learner)
    }

    fn refused(&self) -> MutexGuard<'_, BTreeSet<MemberId>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
pub struct Changing<'a>(&'a Changes);

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.under_way.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_one_change_is_not_that_of_another() {
        let changes = Changes::default();
        let fails = changes.begin();
        let goes_on = changes.begin();
        drop(fails);
        assert!(changes.are_under_way());
        drop(goes_on);
        assert!(!changes.are_under_way());
    }
}
