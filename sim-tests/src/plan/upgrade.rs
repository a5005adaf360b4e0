//! Plans a rolling upgrade from an earlier release, with the rollbacks that `docs/upgrading.md`
//! allows.

use super::{Fault, Plan, Subject};
use crate::rng::Rng;
use holdfast_shard::entry::Level;

/// An operator's procedure. It leaves all nodes upgraded, and is followed by finalization.
#[derive(Clone, Debug)]
pub struct Upgrade {
    /// The format level of the release on which all nodes start.
    pub from: Level,
    pub steps: Vec<UpgradeStep>,
}

/// An action at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    Upgrade(usize),
    RollBack(usize),
    /// Asks to finalize while another node has never been upgraded, which must be refused.
    FinalizeEarly(usize),
}

impl Plan {
    /// Returns whether the nodes start on an earlier release.
    pub fn is_upgraded(&self) -> bool {
        self.upgrade.is_some()
    }

    pub(super) fn draw_upgrade(&mut self, rng: &mut Rng) {
        let (share, released): (f64, &[u32]) = match self.subject {
            Subject::Node => (0.4, &[1, 1, 6, 7, 9, 10]),
            Subject::Server => (0.2, &[7, 9, 10]),
            _ => return,
        };
        // A lost member is never upgraded, and would prevent finalization.
        let loses_disk =
            |(_, fault): &(u64, Fault)| matches!(fault, Fault::Lose { .. } | Fault::Replace { .. });
        if self.faults.iter().any(loses_disk) || !rng.chance(share) {
            return;
        }
        let (from, nodes) = (Level(*rng.pick(released)), self.nodes());
        let (rolls_back, is_reversible) = (rng.chance(0.6), from >= Level::RECEIPTS);
        // An older release can return only while a member of each shard still runs it. The last
        // machine is a member of all shards.
        let first = if rolls_back && !is_reversible {
            0
        } else {
            rng.index(nodes)
        };
        let order: Vec<usize> = (0..nodes).map(|n| (first + n) % nodes).collect();
        let mut steps: Vec<_> = order.iter().copied().map(UpgradeStep::Upgrade).collect();
        let upgraded = if is_reversible {
            nodes
        } else {
            1 + rng.index(nodes - 1)
        };
        if rolls_back {
            let returning = order[rng.index(upgraded)..upgraded].iter().copied().take(2);
            let back = returning.clone().map(UpgradeStep::RollBack);
            steps.splice(
                upgraded..upgraded,
                back.chain(returning.map(UpgradeStep::Upgrade)),
            );
        }
        // A delayed request may succeed after the last upgrade, so no rollback may follow that.
        if !(rolls_back && is_reversible) {
            steps.insert(steps.len() - 1, UpgradeStep::FinalizeEarly(first));
        }
        self.upgrade = Some(Upgrade { from, steps });
    }
}
