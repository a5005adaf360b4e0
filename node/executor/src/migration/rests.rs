//! Makes the import of a large collection rest for as long as it has worked.
//!
//! Replicas need as much CPU time for it as their primary. At full speed, they could never catch up
//! after a delay, and a host with few cores would have none left for the log and the clients.

/// Less work is carried over to the next turn, because the executor cannot sleep so briefly.
const REST_NS_MIN: u64 = 1_000_000;
/// Work that seems to take longer has mostly waited for a core.
const REST_NS_MAX: u64 = 4_000_000;

#[derive(Debug, Default)]
pub(super) struct Rests {
    worked_ns: u64,
    until_ns: Option<u64>,
}

impl Rests {
    pub fn is_resting(&self) -> bool {
        self.until_ns.is_some()
    }

    pub fn add_work(&mut self, took_ns: u64) {
        self.worked_ns += took_ns;
    }

    pub fn end_turn(&mut self, now_ns: u64) {
        self.until_ns.take_if(|until_ns| *until_ns <= now_ns);
        if self.worked_ns >= REST_NS_MIN {
            self.until_ns = Some(now_ns + std::mem::take(&mut self.worked_ns).min(REST_NS_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rest_matches_the_work_up_to_a_limit() {
        for (worked_ms, rest_ms) in [(0, 0), (2, 2), (50, 4)] {
            let mut rests = Rests::default();
            rests.add_work(worked_ms * 1_000_000);
            let end_ms = (0..99_u64).find(|now_ms| {
                rests.end_turn(now_ms * 1_000_000);
                !rests.is_resting()
            });
            assert_eq!(end_ms, Some(rest_ms));
        }
    }
}
