//! Decides how long a restarted node waits for the answers to one round of greetings.
//!
//! The first member to accept the node may be one that cannot tell it from a copy. Acceptances
//! therefore count only once every greeting of the round has been answered or has failed. A grace
//! period bounds the wait, so that a silent member does not keep the shard unavailable.

use std::time::Duration;

use super::Answer;
use crate::clock::Moment;

/// Upper bound on the grace period, for shards with long election timeouts.
const GRACE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub struct Round {
    unanswered: usize,
    grace: Duration,
    first_accepted: Option<Moment>,
}

impl Round {
    /// The grace period is one election timeout, during which a restarted node does not vote anyway.
    pub fn new(greetings: usize, election_max: Duration) -> Round {
        Round {
            unanswered: greetings,
            grace: election_max.min(GRACE_MAX),
            first_accepted: None,
        }
    }

    pub fn on_answer(&mut self, answer: Answer, now: Moment) {
        self.unanswered -= 1;
        if answer.is_acceptance() {
            self.first_accepted.get_or_insert(now);
        }
    }

    /// Returns the rest of the grace period, which begins with the first acceptance.
    pub fn time_left(&self, now: Moment) -> Option<Duration> {
        Some(self.first_accepted?.after(self.grace).since(now))
    }

    pub fn is_over(&self, now: Moment) -> bool {
        self.unanswered == 0 || self.time_left(now) == Some(Duration::ZERO)
    }
}
