//! Tracks membership changes in progress, and the learners that the leader refuses to promote.
//!
//! A change is not visible anywhere else until openraft has appended it. During that time, a sole
//! voter must not assume that it is a quorum, and no entry may be written that a new member cannot
//! read.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_ids::MemberId;

use crate::group::Core;

/// The membership changes in progress. They are counted because several can overlap, for example
/// when a node joins while the leader promotes another.
#[derive(Debug, Default)]
pub struct Changes {
    under_way: AtomicUsize,
    /// The number of [`JoinsSuspended`] guards.
    suspensions: AtomicUsize,
    refused: Mutex<BTreeSet<MemberId>>,
}

impl Changes {
    /// Registers a change until the returned guard is dropped, which also covers cancellation of
    /// the caller.
    #[must_use]
    pub fn begin(&self) -> Changing<'_> {
        self.under_way.fetch_add(1, Ordering::SeqCst);
        Changing(self)
    }

    /// Returns whether any change is in progress.
    pub fn are_under_way(&self) -> bool {
        self.under_way.load(Ordering::SeqCst) > 0
    }

    /// Returns whether new members are turned away. Call [`Changes::begin`] first, so that a
    /// concurrent suspension waits for the change.
    pub fn are_joins_suspended(&self) -> bool {
        self.suspensions.load(Ordering::SeqCst) > 0
    }

    /// Replaces the set of learners that are refused promotion. Returns the newly added ones.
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

/// Keeps this node from admitting new members until it is dropped.
#[must_use]
pub struct JoinsSuspended(Arc<Core>);

impl JoinsSuspended {
    pub(crate) async fn new(core: Arc<Core>) -> JoinsSuspended {
        core.changes.suspensions.fetch_add(1, Ordering::SeqCst);
        let guard = JoinsSuspended(core);
        let settled = async {
            while guard.0.changes.are_under_way() {
                tokio::time::sleep(super::PAUSE).await;
            }
        };
        // An admission that began earlier has ended by then.
        let _ = tokio::time::timeout(super::STEP_TIMEOUT, settled).await;
        guard
    }
}

impl Drop for JoinsSuspended {
    fn drop(&mut self) {
        self.0.changes.suspensions.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_changes_are_tracked_separately() {
        let changes = Changes::default();
        let fails = changes.begin();
        let goes_on = changes.begin();
        drop(fails);
        assert!(changes.are_under_way());
        drop(goes_on);
        assert!(!changes.are_under_way());
    }
}
