//! Detects a leader that cannot commit because one of its files is damaged.
//!
//! A member that needs a damaged entry or snapshot normally waits for a new snapshot. But a
//! snapshot ends before an unfinished multi-entry write, which ends only once the leader commits
//! again. Snapshots can also keep failing. Such a leader pauses its heartbeats, like one without a
//! quorum, so that a member with intact files can be elected. It does not restart for a repair,
//! because its memory may hold the only copy of the damaged entries.

use std::time::Duration;

use crate::clock::Moment;
use crate::group::{Core, Metrics};
use crate::raft::LeaderId;

/// A shorter wait for a commit is attributed to a slow disk, or to a snapshot in progress.
const GRACE: Duration = Duration::from_secs(5);

/// Tracks how long a leader with uncommitted entries has committed nothing.
#[derive(Default)]
pub(super) struct CommitStall(Option<Wait>);

struct Wait {
    /// The leader's term and commit index.
    at: (LeaderId, Option<u64>),
    since: Moment,
    is_reported: bool,
}

impl CommitStall {
    /// Returns by how much the wait for a commit exceeds [`GRACE`], or zero if no file is damaged.
    pub(super) fn poll(&mut self, core: &Core, metrics: &Metrics, term: LeaderId) -> Duration {
        let (now, committed) = (core.clock.now(), metrics.local_committed.map(|id| id.index));
        let at = (term, committed);
        self.0.take_if(|wait| wait.at != at);
        if committed >= metrics.last_log_index {
            return Duration::ZERO;
        }
        let wait = self.0.get_or_insert(Wait {
            at,
            since: now,
            is_reported: false,
        });
        let excess = now.since(wait.since).checked_sub(GRACE);
        let Some((excess, damage)) = excess.and_then(|it| Some((it, core.damage()?))) else {
            return Duration::ZERO;
        };
        if !std::mem::replace(&mut wait.is_reported, true) {
            tracing::warn!(
                shard = %core.config.shard,
                "{damage}. This leader cannot commit, so it lets the other members hold an election"
            );
        }
        excess
    }
}
