//! Leadership confirmation rounds for reads.
//!
//! With `durability-reads quorum`, or while this node has no lease, a read must wait for a quorum
//! to confirm that this node still leads. Each read is assigned the next round to start. Reads that
//! arrive during a round therefore share the following one.

/// The progress of confirmation rounds, which are numbered consecutively.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    done: u64,
    /// The latest round started.
    begun: u64,
    /// The latest round that a read is waiting for.
    wanted: u64,
}

impl Rounds {
    /// Returns the first round that can confirm a read executed now.
    pub fn upcoming(&self) -> u64 {
        self.begun + 1
    }

    /// Records that a read is waiting for `round`.
    pub fn want(&mut self, round: u64) {
        // Keep the maximum. After a round is abandoned, its number is reused, so a new read can get
        // a lower number than an older read that is still waiting.
        self.wanted = self.wanted.max(round);
    }

    /// Registers a read that has just executed and returns the round that it must wait for.
    pub fn join(&mut self) -> u64 {
        let round = self.upcoming();
        self.want(round);
        round
    }

    /// Returns whether a round is in progress.
    pub fn is_under_way(&self) -> bool {
        self.begun > self.done
    }

    /// Completes the round in progress.
    pub fn complete(&mut self) {
        self.done = self.begun;
    }

    /// Starts the next round if a read is waiting for it and none is in progress. Returns whether
    /// it did. Must be called after commands have executed.
    pub fn begin(&mut self) -> bool {
        let begins = !self.is_under_way() && self.wanted > self.begun;
        self.begun += u64::from(begins);
        begins
    }

    /// Abandons the round in progress. Its reads wait for the next round instead.
    pub fn abandon(&mut self) {
        if self.is_under_way() {
            self.begun = self.done;
        }
    }

    /// Returns whether reads assigned to `round` may be answered.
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
        // This read arrives after the round has started.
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
    fn an_abandoned_round_confirms_no_read() {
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
    fn no_read_is_stranded_by_an_abandoned_round() {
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
