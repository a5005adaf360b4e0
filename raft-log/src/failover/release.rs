//! Decides when a follower may vote before its election timeout has passed.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft_rt::Instant as _;

use crate::clock::Promised;
use crate::raft::LeaderId;

/// Tracks a follower's promise not to vote, which may be shorter than the one that openraft
/// enforces.
#[derive(Default)]
pub struct Promise(Mutex<State>);

#[derive(Default)]
struct State {
    /// The sender of the last append request or heartbeat, and when it was admitted.
    made: Option<(LeaderId, Promised)>,
    /// Whether a leader's connection has closed since then.
    is_disconnected: bool,
    /// Number of live [`Released`] guards.
    releases: usize,
}

/// Proves that the promise has expired, and prevents a new one until it is dropped.
pub struct Released<'a> {
    promise: &'a Promise,
    /// The leader to which the promise was made.
    pub leader: LeaderId,
}

impl Drop for Released<'_> {
    fn drop(&mut self) {
        self.promise.lock().releases -= 1;
    }
}

impl Promise {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews the promise for a request from `leader`. If this returns `false`, the request must
    /// not be acknowledged, because a vote that ignores it may already be queued in openraft.
    pub fn renew(&self, leader: LeaderId, now: Promised) -> bool {
        let mut state = self.lock();
        let latest = state.made.map_or(now, |(_, at)| at.max(now));
        (state.made, state.is_disconnected) = (Some((leader, latest)), false);
        state.releases == 0
    }

    pub fn on_disconnected(&self) {
        self.lock().is_disconnected = true;
    }

    /// Returns a guard if `leader` has disconnected, and has been silent for `length`.
    pub fn release(
        &self,
        leader: LeaderId,
        length: Duration,
        now: Promised,
    ) -> Option<Released<'_>> {
        let mut state = self.lock();
        let (to, at) = state.made?;
        if to != leader || !state.is_disconnected || now.saturating_duration_since(at) < length {
            return None;
        }
        state.releases += 1;
        Some(Released {
            promise: self,
            leader,
        })
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use holdfast_ids::MemberId;

    use super::*;

    #[test]
    fn release_needs_a_disconnection_and_silence_and_excludes_renewal() {
        let node_id = MemberId([1; 20]);
        let [leader, later] = [1, 2].map(|term| LeaderId { term, node_id });
        let (promise, start) = (Promise::default(), crate::clock::promised_now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let release = |leader, now| promise.release(leader, Duration::from_secs(10), at(now));
        promise.on_disconnected();
        assert!(release(leader, 99).is_none(), "no leader is known");
        assert!(promise.renew(leader, at(0)));
        assert!(release(leader, 99).is_none(), "it is only silent");
        promise.on_disconnected();
        assert!(release(leader, 9).is_none(), "it may have a lease");
        assert!(release(later, 10).is_none(), "the vote has changed");
        let released = release(leader, 10).expect("the promise has expired");
        assert!(!promise.renew(leader, at(11)));
        drop(released);
        assert!(promise.renew(leader, at(12)));
        promise.on_disconnected();
        assert!(release(leader, 21).is_none(), "the promise was renewed");
    }
}
