//! Leader leases, and the detection of stale messages and CPU starvation. This module reads no
//! clock: time is passed in as an argument.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Moment;

/// A period during which a leader can rely on its quorum. Thread-safe and lock-free.
///
/// Stores the time of the latest quorum acknowledgement and its term. The lease is invalid for any
/// other term, so an executor that has not yet learned that its term ended cannot use the lease of
/// a later term.
#[derive(Debug)]
pub struct Lease {
    /// Lease duration in nanoseconds.
    length: AtomicU64,
    term: AtomicU64,
    /// Start of the lease as [`Moment::nanos`], or 0 if there is no lease.
    since: AtomicU64,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Lease {
    /// Creates a lease that has not been granted yet. Each grant expires `length` after the quorum
    /// acknowledgement.
    pub fn new(length: Duration) -> Lease {
        Lease {
            length: AtomicU64::new(nanos(length)),
            term: AtomicU64::new(0),
            since: AtomicU64::new(0),
        }
    }

    /// Returns the lease duration.
    pub fn length(&self) -> Duration {
        Duration::from_nanos(self.length.load(Ordering::SeqCst))
    }

    /// Changes the lease duration. The caller must not use this to extend a lease already granted
    /// in the same term.
    pub fn set_length(&self, length: Duration) {
        self.length.store(nanos(length), Ordering::SeqCst);
    }

    /// Grants the lease, given that a quorum followed the leader of `term` at `since` or later.
    pub fn grant(&self, term: u64, since: Moment) {
        if self.term.load(Ordering::SeqCst) != term {
            // Clear the old lease before publishing the new term, so that the old lease is never
            // attributed to it.
            self.since.store(0, Ordering::SeqCst);
            self.term.store(term, Ordering::SeqCst);
        }
        self.since.store(since.nanos(), Ordering::SeqCst);
    }

    /// Revokes the lease immediately.
    pub fn revoke(&self) {
        self.since.store(0, Ordering::SeqCst);
    }

    /// Returns the latest time at which a quorum is known to have followed this node as leader of
    /// `term`.
    pub fn followed_since(&self, term: u64) -> Option<Moment> {
        let since = self.since.load(Ordering::SeqCst);
        let of_term = self.term.load(Ordering::SeqCst) == term;
        (since != 0 && of_term).then(|| Moment::of_nanos(since))
    }

    /// Returns whether the lease for `term` is valid at `now`, in which case no other node can be
    /// leader.
    pub fn valid(&self, term: u64, now: Moment) -> bool {
        self.followed_since(term)
            .is_some_and(|since| now < since.after(self.length()))
    }

    /// Returns the time left on the lease, regardless of its term.
    pub fn remaining(&self, now: Moment) -> Duration {
        match self.since.load(Ordering::SeqCst) {
            0 => Duration::ZERO,
            since => Moment::of_nanos(since).after(self.length()).since(now),
        }
    }
}

/// Determines whether a leader's messages are fresh. Thread-safe and lock-free.
///
/// After a partition or a pause, a member first reads old messages that were buffered in its
/// connections. Current messages follow shortly afterwards.
#[derive(Debug, Default)]
pub struct Freshness {
    /// When the last message arrived, as [`Moment::nanos`], or 0 if never.
    last: AtomicU64,
    /// When the last long gap between messages ended. Encoded like `last`.
    back: AtomicU64,
}

impl Freshness {
    /// Records a message received at `now`, and returns whether it is fresh. After a gap of at
    /// least `silence` between messages, all messages count as stale for another `silence`, because
    /// they may have been buffered during the gap.
    pub fn hear(&self, now: Moment, silence: Duration) -> bool {
        let is_long_ago = |at: u64| now.since(Moment::of_nanos(at)) >= silence;
        let last = self.last.swap(now.nanos(), Ordering::Relaxed);
        if last != 0 && is_long_ago(last) {
            self.back.store(now.nanos(), Ordering::Relaxed);
        }
        let back = self.back.load(Ordering::Relaxed);
        back == 0 || is_long_ago(back)
    }
}

/// Detects CPU starvation of this process. A starved process leaves messages unread, so it must not
/// suspect other members of having failed (Lifeguard, arXiv 1707.00788).
#[derive(Debug)]
pub struct StarvationDetector {
    /// Delays up to this duration are ignored.
    tolerance: Duration,
    /// After being starved for this long, the process is considered merely slow, so that some node
    /// can still become leader.
    limit: Duration,
    /// Time by which this process has woken up late, minus the time that it has run normally since.
    /// It may have unread messages while this is non-zero.
    missed: Duration,
    /// How long `missed` has been non-zero.
    starved: Duration,
}

impl StarvationDetector {
    pub fn new(tolerance: Duration, limit: Duration) -> StarvationDetector {
        StarvationDetector {
            tolerance,
            limit,
            missed: Duration::ZERO,
            starved: Duration::ZERO,
        }
    }

    /// Records that a sleep of at most `meant` actually took `took`.
    pub fn slept(&mut self, meant: Duration, took: Duration) {
        let late = took.saturating_sub(meant);
        if late > self.tolerance {
            // Cap the value: even after a long pause, reading the pending messages takes no longer
            // than an election.
            self.missed = (self.missed + late).min(self.limit / 4);
        } else {
            self.missed = self.missed.saturating_sub(took);
        }
        self.starved = match self.missed.is_zero() {
            true => Duration::ZERO,
            false => self.starved + took.min(self.limit / 4),
        };
    }

    /// Returns whether missing messages could be due to this process's own starvation.
    pub fn is_starved(&self) -> bool {
        !self.missed.is_zero() && self.starved < self.limit
    }
}

/// Returns whether a leader should send heartbeats, given that no quorum has responded for
/// `silent`. It alternates between sending and pausing, for `time_limit` each.
///
/// The pause lets the followers start an election. Without it, a leader that can send but not
/// receive would keep them waiting forever. Sending resumes in case no other member can take over.
pub fn speaks(silent: Duration, time_limit: Duration) -> bool {
    let Some(lost) = silent.checked_sub(time_limit) else {
        return true;
    };
    (lost.as_nanos() / time_limit.as_nanos().max(1)) % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> Moment {
        Moment::of_nanos(1_000_000_000 + ms * 1_000_000)
    }

    #[test]
    fn lease_expires_and_is_bound_to_its_term() {
        let lease = Lease::new(MS * 340);
        assert!(!lease.valid(0, at(0)));
        lease.grant(5, at(0));
        assert!(lease.valid(5, at(339)));
        assert!(!lease.valid(5, at(340)));
        assert!(!lease.valid(4, at(1)) && !lease.valid(6, at(1)));
        assert_eq!(lease.remaining(at(300)), MS * 40);
        assert_eq!(lease.followed_since(5), Some(at(0)));
        lease.grant(7, at(500));
        assert!(lease.valid(7, at(501)) && !lease.valid(5, at(501)));
        lease.revoke();
        assert!(!lease.valid(7, at(501)));
        assert_eq!(lease.remaining(at(501)), Duration::ZERO);
    }

    /// A lease must expire while the machine is suspended, even right after a quorum responded,
    /// because the clock includes that time.
    #[test]
    fn a_suspension_ends_a_lease() {
        let lease = Lease::new(MS * 340);
        lease.grant(1, at(10));
        assert!(lease.valid(1, at(20)));
        assert!(!lease.valid(1, at(20 + 3_600_000)));
    }

    /// Messages that a member reads right after a long pause must count as stale, because they may
    /// be heartbeats sent before the pause.
    #[test]
    fn messages_right_after_a_long_gap_are_stale() {
        let hearing = Freshness::default();
        let is_news = |ms| hearing.hear(at(ms), MS * 2000);
        assert!(is_news(0) && is_news(1000) && is_news(2900));
        let back = 3_600_000;
        assert!(!is_news(back) && !is_news(back + 1000) && !is_news(back + 1999));
        assert!(is_news(back + 2000));
    }

    #[test]
    fn process_stays_starved_until_it_has_caught_up() {
        let mut p = StarvationDetector::new(MS * 80, MS * 2000);
        p.slept(MS * 20, MS * 60);
        assert!(!p.is_starved(), "a little late is nothing");
        p.slept(MS * 20, MS * 220);
        assert!(p.is_starved());
        for _ in 0..9 {
            p.slept(MS * 20, MS * 20);
            assert!(p.is_starved());
        }
        p.slept(MS * 20, MS * 20);
        assert!(!p.is_starved(), "200 ms missed, 200 ms run");
        // After an hour's suspension, recovery takes no longer than an election.
        p.slept(MS * 20, Duration::from_secs(3600));
        assert!(p.is_starved());
        for _ in 0..25 {
            p.slept(MS * 20, MS * 20);
        }
        assert!(!p.is_starved());
    }

    #[test]
    fn permanently_slow_process_eventually_stands_for_election() {
        let mut p = StarvationDetector::new(MS * 80, MS * 2000);
        let starved = (0..100).take_while(|_| {
            p.slept(MS * 20, MS * 200);
            p.is_starved()
        });
        assert_eq!(starved.count(), 9);
    }

    #[test]
    fn leader_without_a_quorum_pauses_heartbeats_periodically() {
        let time_limit = MS * 1000;
        let speaks = |ms| speaks(MS * ms, time_limit);
        assert!(speaks(0) && speaks(999));
        assert!(!speaks(1000) && !speaks(1999));
        assert!(speaks(2000) && speaks(2999));
        assert!(!speaks(3000));
    }
}
