//! Tracks the last message from a leader, and the commits that the leader reported.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use holdfast_proto::raft::AppendRequest;

use crate::clock::Moment;
use crate::lease::Freshness;
use crate::raft::{Vote, vote_from_wire};
use crate::types::SILENT;

/// Records of the leaders' messages. Readable from any thread.
#[derive(Default)]
pub(crate) struct LeaderContact {
    /// Detects long gaps between the leader's messages. A message that arrives right after such a
    /// gap may have been sent before it, and is not treated as current. Time in which this node
    /// leads is not a gap.
    hearing: Freshness,
    /// When the last message from a leader arrived, as [`Moment::nanos`], or 0 if never.
    led_at: AtomicU64,
    /// When a leader that has a quorum last reported its number of committed entries. Reports that
    /// arrive right after a long gap are ignored. Encoded like `led_at`.
    told_at: AtomicU64,
    /// The number of committed entries reported at `told_at`.
    told_commits: AtomicU64,
    /// When the last heartbeat from the accepted leader arrived. Encoded like `led_at`.
    heartbeat_accepted_at: AtomicU64,
    /// The vote of the newest leader that has sent a message.
    newest: Mutex<Option<Vote>>,
    /// The term of `newest`, so that the lock is needed only when the leader changes.
    newest_term: AtomicU64,
}

impl LeaderContact {
    /// Records an append or heartbeat that arrived at `moment`.
    pub fn on_append(&self, request: &AppendRequest, moment: Moment) {
        let (now, is_news) = (moment.nanos(), self.hearing.hear(moment, SILENT));
        self.led_at.store(now, Ordering::Relaxed);
        if let Ok(vote) = vote_from_wire(request.vote.clone())
            && vote.leader_id.term > self.newest_term.load(Ordering::Relaxed)
        {
            *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = Some(vote);
            let term = vote.leader_id.term;
            self.newest_term.store(term, Ordering::Relaxed);
        }
        if let Some(last) = &request.leader_commit
            && !request.unfollowed
        {
            let count = last.index.saturating_add(1);
            // Keep the maximum, because a delayed message may arrive after a newer one.
            self.told_commits.fetch_max(count, Ordering::Relaxed);
            if is_news {
                // A reader that observes this store also observes the count stored above, or a
                // later one.
                self.told_at.store(now, Ordering::Release);
            }
        }
    }

    /// Returns the vote of the newest leader that has sent a message, if its term is after `term`.
    pub fn leader_after(&self, term: u64) -> Option<Vote> {
        if self.newest_term.load(Ordering::Relaxed) <= term {
            return None;
        }
        let newest = *self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        newest.filter(|vote| vote.leader_id.term > term)
    }

    /// Records that this node was the leader at `moment`, so that the time does not count as
    /// silence.
    pub fn on_leading(&self, moment: Moment) {
        self.hearing.hear(moment, SILENT);
    }

    /// Records that this node accepted a heartbeat that arrived at `moment`.
    pub fn on_heartbeat_accepted(&self, moment: Moment) {
        self.heartbeat_accepted_at
            .fetch_max(moment.nanos(), Ordering::Relaxed);
    }

    /// When the last message from a leader arrived.
    pub fn led_at(&self) -> Option<Moment> {
        moment_of(self.led_at.load(Ordering::Relaxed))
    }

    /// When the last accepted heartbeat arrived.
    pub fn heartbeat_accepted_at(&self) -> Option<Moment> {
        moment_of(self.heartbeat_accepted_at.load(Ordering::Relaxed))
    }

    /// When a leader with a quorum last reported its commits. A later call of
    /// [`Self::told_commits`] returns at least that count.
    pub fn told_at(&self) -> Option<Moment> {
        moment_of(self.told_at.load(Ordering::Acquire))
    }

    /// The highest number of committed entries that a leader with a quorum has reported.
    pub fn told_commits(&self) -> u64 {
        self.told_commits.load(Ordering::Relaxed)
    }
}

/// Decodes a stored time, where 0 means never.
fn moment_of(nanos: u64) -> Option<Moment> {
    (nanos != 0).then(|| Moment::of_nanos(nanos))
}
