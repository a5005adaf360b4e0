//! The leader's part in linearizable reads at followers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Moment;

/// How long after a request for the read index commit notifications are sent without delay.
const PROMPT: Duration = Duration::from_secs(1);

/// Tracks what followers may have applied, and whether reads wait for them to apply more.
#[derive(Debug, Default)]
pub struct ReadIndex {
    /// The highest commit index that any message has carried.
    announced: AtomicU64,
    /// End of the period of prompt commit notifications, as [`Moment::nanos`].
    prompt_until: AtomicU64,
}

impl ReadIndex {
    /// Must be called before a commit index is sent to a member.
    pub fn announce(&self, index: u64) {
        self.announced.fetch_max(index, Ordering::SeqCst);
    }

    /// Returns the highest announced index, and whether commit notifications were prompt until now.
    pub fn request(&self, now: Moment) -> (u64, bool) {
        let until = now.after(PROMPT).nanos();
        let was_prompt = now.nanos() < self.prompt_until.swap(until, Ordering::Relaxed);
        (self.announced.load(Ordering::SeqCst), was_prompt)
    }

    /// Returns whether data nodes must be notified of commits without delay.
    pub fn is_prompt(&self, now: Moment) -> bool {
        now.nanos() < self.prompt_until.load(Ordering::Relaxed)
    }
}
