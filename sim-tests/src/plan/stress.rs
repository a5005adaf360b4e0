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
    /// `cluster-node-timeout` .
    pub node_timeout_ms: u64,
    /// `durability-timeout`.
    pub durability_timeout_ms: u64,
    /// The share of disk operations that fail during the nodes' first starts.
    pub first_io_error: f64,
    /// The object that clients use most, which decides the prevailing kind of command.
    pub hot_object: u32,
}

impl Stress {
    pub(super) fn draw(subject: Subject, rng: &mut Rng) -> Stress {
        let mut stress = Stress {
            strikes: *rng.pick(&[0, 4, 12]),
            election_ms: *rng.pick(&[450, 450, 450, 150, 900]),
            node_timeout_ms: *rng.pick(&[2000, 2000, 500]),
            has_small_batches: rng.chance(0.5),
            durability_timeout_ms: *rng.pick(&[2000, 2000, 400]),
            first_io_error: *rng.pick(&[0.0, 0.0, 0.0, 0.0, 0.02, 0.05]),
            hot_object: rng.below(6) as u32,
        };
        match subject {
            // Clients must see no error, so several elections must fit into their timeout.
            Subject::Forwarding => {
                stress.election_ms = stress.election_ms.clamp(300, 450);
                (stress.node_timeout_ms, stress.durability_timeout_ms) = (2000, 4000);
            }
            // A short outage must not mark a primary as failed.
            Subject::Plain => {
                stress.node_timeout_ms = *rng.pick(&[1000, 1000, 1500]);
                stress.first_io_error = 0.0;
            }
            Subject::Log => stress.first_io_error = 0.0,
            _ => {}
        }
        stress
    }
}
