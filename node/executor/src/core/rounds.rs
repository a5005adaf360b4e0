//! Reads that wait for a quorum to confirm this node, by rounds that all waiting reads share. All
//! reads do under `durability-reads quorum`, and others while this node has no lease.
//!
//! A read gets the number of the next round to begin. While one round is under way, reads gather for the one after it.

/// Which rounds of confirmations are complete, and which one is next.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    done: u64,
    /// The newest that was begun.
    begun: u64,
    /// The newest that a read waits for.
    wanted: u64,
}

impl Rounds {
    /// A read has executed: the first round that confirms it.
    pub fn upcoming(&self) -> u64 {
        self.begun + 1
    }

    /// A read waits for this round.
    pub fn want(&mut self, round: u64) {
        // An abandoned round may have left reads that wait for a later one.
        self.wanted = self.wanted.max(round);
    }

    /// A read has executed, and has to wait for the round that is returned.
    pub fn join(&mut self) -> u64 {
        let round = self.upcoming();
        self.want(round);
        round
    }

    /// Whether one is under way.
    pub fn is_under_way(&self) -> bool {
        self.begun > self.done
    }

    /// The one under way is complete.
    pub fn complete(&mut self) {
        self.done = self.begun;
    }

    /// Begins the next one, if a read waits for it and none is under way. To be called after commands have executed.
    pub fn begin(&mut self) -> bool {
        let begins = !self.is_under_way() && self.wanted > self.begun;
        self.begun += u64::from(begins);
        begins
    }

    /// The one under way will never be complete; whoever waited for it waits for the next.
    pub fn abandon(&mut self) {
        if self.is_under_way() {
            self.begun = self.done;
        }
    }

    /// Whether what was given this number may be answered.
    pub fn is_done(&self, round: u64) -> bool {
        round <= self.done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_waits_for_a_round_that_begins_after_it() {
        let mut rounds = Rounds::default();
        assert!(!rounds.begin(), "nobody waits");
        let (first, second) = (rounds.join(), rounds.join());
        assert_eq!(first, second);
        assert!(rounds.begin() && !rounds.begin());
        // The round has begun without this one.
        let late = rounds.join();
        assert!(!rounds.begin(), "one at a time");
        rounds.complete();
        assert!(rounds.is_done(first) && !rounds.is_done(late));
        assert!(rounds.begin());
        rounds.complete();
        assert!(rounds.is_done(late));
        assert!(!rounds.begin());
    }

    #[test]
    fn an_abandoned_round_is_no_confirmation() {
        let mut rounds = Rounds::default();
        let read = rounds.join();
        assert!(rounds.begin());
        rounds.abandon();
        assert!(!rounds.is_done(read));
        assert!(rounds.begin());
        rounds.complete();
        assert!(rounds.is_done(read));
    }

    #[test]
    fn a_read_after_an_abandoned_round_leaves_nobody_behind() {
        let mut rounds = Rounds::default();
        rounds.join();
        assert!(rounds.begin());
        let late = rounds.join();
        rounds.abandon();
        rounds.join();
        assert!(rounds.begin());
        rounds.complete();
        assert!(!rounds.is_done(late) && rounds.begin());
        rounds.complete();
        assert!(rounds.is_done(late));
    }
}
