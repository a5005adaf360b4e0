//! What a leader may rely on, and when a member's time-outs are its own fault. Time comes in as arguments.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Moment;

/// For how long a leader may count on those who follow it. For any thread, free of locks.
///
/// What is noted is since when a quorum is known to follow, and in which term. An answer for another term is none: an
/// executor that has not heard yet of a lost term cannot take the lease of a later one for its own.
#[derive(Debug)]
pub struct Lease {
    /// Nanoseconds.
    length: AtomicU64,
    term: AtomicU64,
    /// [`Moment::nanos`]; 0: no lease.
    since: AtomicU64,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Lease {
    /// None yet. Each one granted ends `length` after the moment since which a quorum follows.
    pub fn new(length: Duration) -> Lease {
        Lease {
            length: AtomicU64::new(nanos(length)),
            term: AtomicU64::new(0),
            since: AtomicU64::new(0),
        }
    }

    /// How long each one is.
    pub fn length(&self) -> Duration {
        Duration::from_nanos(self.length.load(Ordering::SeqCst))
    }

    /// Changes how long each one is. One that was granted in the same term must not become longer by it.
    pub fn set_length(&self, length: Duration) {
        self.length.store(nanos(length), Ordering::SeqCst);
    }

    /// A quorum has followed the leader of `term` at `since` or later.
    pub fn grant(&self, term: u64, since: Moment) {
        if self.term.load(Ordering::SeqCst) != term {
            // In this order: who asks for the new term has heard of it after the old lease was gone.
            self.since.store(0, Ordering::SeqCst);
            self.term.store(term, Ordering::SeqCst);
        }
        self.since.store(since.nanos(), Ordering::SeqCst);
    }

    /// Ends it at once.
    pub fn revoke(&self) {
        self.since.store(0, Ordering::SeqCst);
    }

    /// Since when a quorum is known to follow the leader of `term`, which is this node.
    pub fn followed_since(&self, term: u64) -> Option<Moment> {
        let since = self.since.load(Ordering::SeqCst);
        let of_term = self.term.load(Ordering::SeqCst) == term;
        (since != 0 && of_term).then(|| Moment::of_nanos(since))
    }

    /// Whether nobody else can lead at `now`, if this node leads in `term`.
    pub fn valid(&self, term: u64, now: Moment) -> bool {
        self.followed_since(term)
            .is_some_and(|since| now < since.after(self.length()))
    }

    /// What is left of it, in whichever term.
    pub fn remaining(&self, now: Moment) -> Duration {
        match self.since.load(Ordering::SeqCst) {
            0 => Duration::ZERO,
            since => Moment::of_nanos(since).after(self.length()).since(now),
        }
    }
}

/// Whether what a leader says is news. For any thread, free of locks.
///
/// A member that was cut off, or did not run, first reads what was sent before that: connections
/// keep it for as long. What is sent now follows within a moment.
#[derive(Debug, Default)]
pub struct Hearing {
    /// When something came last, as [`Moment::nanos`]; 0: never.
    last: AtomicU64,
    /// When the last silence ended, likewise.
    back: AtomicU64,
}

impl Hearing {
    /// Something has come at `now`. Returns whether it is news: no `silence` has ended so lately.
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

/// Whether this process runs when it wants to. If it does not, messages wait unread, and the silence of others is not
/// theirs: it must suspect nobody (Lifeguard, arXiv 1707.00788).
#[derive(Debug)]
pub struct Punctuality {
    /// So late is nobody's fault.
    tolerance: Duration,
    /// A process that is late for longer than this counts as slow, not as starved: somebody has to lead.
    limit: Duration,
    /// Time that this process has missed, and not yet run again.
    missed: Duration,
    /// For how long something has been missed.
    starved: Duration,
}

impl Punctuality {
    pub fn new(tolerance: Duration, limit: Duration) -> Punctuality {
        Punctuality {
            tolerance,
            limit,
            missed: Duration::ZERO,
            starved: Duration::ZERO,
        }
    }

    /// A sleep of at most `meant` has taken `took`.
    pub fn slept(&mut self, meant: Duration, took: Duration) {
        let late = took.saturating_sub(meant);
        if late > self.tolerance {
            // A long absence needs no longer than an election to read what has come meanwhile.
            self.missed = (self.missed + late).min(self.limit / 4);
        } else {
            self.missed = self.missed.saturating_sub(took);
        }
        self.starved = match self.missed.is_zero() {
            true => Duration::ZERO,
            false => self.starved + took.min(self.limit / 4),
        };
    }

    /// Whether silence may be this process's own fault.
    pub fn is_starved(&self) -> bool {
        !self.missed.is_zero() && self.starved < self.limit
    }
}

/// Whether a leader whom no quorum has followed for `silent` goes on telling the others that it is there.
///
/// It has to stop some time: if only its own words arrive, nobody else would ever stand for election. It tries again
/// later, in case that there is nobody else.
pub fn speaks(silent: Duration, patience: Duration) -> bool {
    let Some(lost) = silent.checked_sub(patience) else {
        return true;
    };
    (lost.as_nanos() / patience.as_nanos().max(1)) % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> Moment {
        Moment::of_nanos(1_000_000_000 + ms * 1_000_000)
    }

    #[test]
    fn a_lease_ends_by_itself_and_belongs_to_a_term() {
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

    /// The machine was suspended for an hour right after a quorum had answered: the clock has counted it.
    #[test]
    fn a_suspension_ends_a_lease() {
        let lease = Lease::new(MS * 340);
        lease.grant(1, at(10));
        assert!(lease.valid(1, at(20)));
        assert!(!lease.valid(1, at(20 + 3_600_000)));
    }

    /// It was stopped for an hour, and finds heartbeats from before.
    #[test]
    fn what_comes_right_after_a_silence_is_no_news() {
        let hearing = Hearing::default();
        let is_news = |ms| hearing.hear(at(ms), MS * 2000);
        assert!(is_news(0) && is_news(1000) && is_news(2900));
        let back = 3_600_000;
        assert!(!is_news(back) && !is_news(back + 1000) && !is_news(back + 1999));
        assert!(is_news(back + 2000));
    }

    #[test]
    fn a_starved_process_suspects_nobody_until_it_has_caught_up() {
        let mut p = Punctuality::new(MS * 80, MS * 2000);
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
        // Suspended for an hour: no longer than an election.
        p.slept(MS * 20, Duration::from_secs(3600));
        assert!(p.is_starved());
        for _ in 0..25 {
            p.slept(MS * 20, MS * 20);
        }
        assert!(!p.is_starved());
    }

    #[test]
    fn a_process_that_is_always_late_stands_for_election_all_the_same() {
        let mut p = Punctuality::new(MS * 80, MS * 2000);
        let starved = (0..100).take_while(|_| {
            p.slept(MS * 20, MS * 200);
            p.is_starved()
        });
        assert_eq!(starved.count(), 9);
    }

    #[test]
    fn a_leader_without_a_quorum_falls_silent_in_turns() {
        let patience = MS * 1000;
        let speaks = |ms| speaks(MS * ms, patience);
        assert!(speaks(0) && speaks(999));
        assert!(!speaks(1000) && !speaks(1999));
        assert!(speaks(2000) && speaks(2999));
        assert!(!speaks(3000));
    }
}
