//! What a node records for membership changes, in addition to the membership in its log.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use holdfast_ids::MemberId;

use super::Ends;
use crate::clock::Moment;
use crate::types::Member;

/// Volatile inputs to decisions about joins, promotions and version changes.
#[derive(Default)]
pub struct MemberRecords {
    /// Each member's self-reported attributes, which may be newer than those in the log.
    told: Mutex<BTreeMap<MemberId, Member>>,
    /// Recent end positions of the log, tracked while this node is leader.
    ends: Mutex<Ends>,
    /// When this node last asked to join with an empty log, as [`Moment::nanos`], or 0 if never.
    asked_without_log: AtomicU64,
}

impl MemberRecords {
    pub(super) fn ends(&self) -> MutexGuard<'_, Ends> {
        let ends = self.ends.lock();
        ends.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(super) fn told(&self) -> MutexGuard<'_, BTreeMap<MemberId, Member>> {
        let told = self.told.lock();
        told.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Records that this node, which has no log, asked to join at `now`.
    pub(super) fn on_asked_without_log(&self, now: Moment) {
        self.asked_without_log.store(now.nanos(), Ordering::Relaxed);
    }

    /// When this node last asked to join without a log.
    pub(super) fn asked_without_log(&self) -> Option<Moment> {
        match self.asked_without_log.load(Ordering::Relaxed) {
            0 => None,
            at => Some(Moment::of_nanos(at)),
        }
    }
}
