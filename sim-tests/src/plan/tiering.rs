//! Selects the runs whose nodes move values to disk. The rest of a plan does not depend on that.

use super::{Plan, Subject};
use crate::rng::Rng;

/// How a run uses tiering.
#[derive(Clone, Copy, Debug)]
pub struct Tiering {
    /// The mean time between two forced spills of a node.
    pub interval_ms: u64,
    /// `ext-storage-capacity`.
    pub capacity_bytes: u64,
    /// Whether the run ends with bit rot in segments.
    pub has_rot: bool,
}

impl Plan {
    /// Turns tiering on or off. A single log has no values to spill.
    pub fn set_tiering(&mut self, is_on: bool) {
        let mut rng = Rng::new(self.seed).derive("tiering", 1);
        let interval_ms = match self.subject {
            // These runs are long, or have many nodes.
            Subject::Members | Subject::Shapes | Subject::Plain | Subject::Standby => 400,
            // The memory limit should cause most spills.
            _ if self.eviction.is_some() => 400,
            _ => *rng.pick(&[50, 150, 400]),
        };
        let is_limited = self.eviction.is_some() && rng.chance(0.4);
        let may_rot = matches!(self.subject, Subject::Node | Subject::Server);
        self.tiering = (is_on && self.subject != Subject::Log).then_some(Tiering {
            interval_ms,
            capacity_bytes: if is_limited { 32 << 10 } else { 0 },
            has_rot: may_rot && !is_limited && !self.is_upgraded(),
        });
    }
}
