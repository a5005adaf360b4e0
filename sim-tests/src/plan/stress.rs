//! Settings that make rare states common.

use super::Subject;
use crate::rng::Rng;

/// How a run departs from the usual sizes and timing.
#[derive(Clone, Copy, Debug)]
pub struct Stress {
    /// Whether batch sizes [vary](holdfast_raft_log::batch_sizes).
    pub has_small_batches: bool,
    /// The maximum number of additional faults, which strike at protocol steps.
    pub strikes: u64,
    /// `raft-election-timeout`.
    pub election_ms: u64,
    /// `cluster-node-timeout` of durable nodes.
    pub node_timeout_ms: u64,
}

impl Stress {
    pub(super) fn draw(subject: Subject, rng: &mut Rng) -> Stress {
        // The other subjects' guarantees hold only for the faults that they plan.
        let is_free = !matches!(subject, Subject::Plain | Subject::Forwarding);
        let mut pick = |values: &[u64]| match is_free {
            true => *rng.pick(values),
            false => values[0],
        };
        Stress {
            strikes: pick(&[0, 4, 12]),
            election_ms: pick(&[450, 450, 450, 150, 900]),
            node_timeout_ms: pick(&[2000, 2000, 500]),
            has_small_batches: rng.chance(0.5),
        }
    }
}
