//! The plans of [`Subject::Forwarding`].

use super::{Fault, Plan, Subject};
use crate::rng::Rng;

/// The number of shards, whether there is a witness, and the number of data nodes per shard.
pub(super) const LAYOUTS: [(usize, bool, usize); 4] =
    [(1, true, 2), (1, false, 3), (2, true, 2), (2, true, 2)];

impl Plan {
    /// Returns whether the nodes form a durable server instead of a cluster.
    pub fn is_server(&self) -> bool {
        matches!(
            self.subject,
            Subject::Server | Subject::Forwarding | Subject::Standby
        ) && self.shards == 1
    }

    /// Returns the proxy's machine, if there is a proxy.
    pub fn proxy(&self) -> Option<usize> {
        let has_one =
            matches!(self.subject, Subject::Forwarding | Subject::Standby) && self.site == 0;
        (has_one || self.replica_readers() > 0).then(|| self.nodes())
    }

    /// Returns whether replicas refuse the reads that they cannot confirm, and the proxy uses them.
    pub fn reads_at_replicas(&self) -> bool {
        let is_tested = matches!(
            self.subject,
            Subject::Node | Subject::Server | Subject::Forwarding
        );
        is_tested && !self.is_upgraded() && Rng::new(self.seed).derive("replicas", 0).chance(0.6)
    }

    /// Returns the number of additional checked clients that read at replicas or through the proxy.
    pub fn replica_readers(&self) -> usize {
        match self.subject != Subject::Forwarding && self.reads_at_replicas() {
            true => 3,
            false => 0,
        }
    }

    /// Draws faults that each leave a quorum. They are injected one after the other, so their
    /// times only define the order.
    pub(super) fn with_single_faults(mut self, rng: &mut Rng) -> Plan {
        for at_us in (0..self.chaos_us).step_by(1_000_000) {
            let (node, machine) = (rng.index(self.nodes()), rng.index(self.machines()));
            let forwarder = *rng.pick(&[machine, self.nodes()]);
            let (which, us) = (rng.u64() >> 16, rng.range(50, 2_500) * 1000);
            let fault = match rng.below(if self.is_server() { 12 } else { 19 }) {
                0..=2 => Fault::CrashLeader { which, down_us: us },
                3 | 17 | 18 => Fault::IsolateLeader { which, us: 2 * us },
                4 => Fault::Failover { which },
                5 => Fault::Kill { node, down_us: us },
                6 => Fault::Terminate { node, down_us: us },
                7 => Fault::Pause { node, us },
                8 => Fault::Break {
                    node: Some(forwarder),
                    silent: rng.chance(0.5),
                },
                9..=11 => Fault::Delay {
                    node: forwarder,
                    us: rng.range(30, 160) * 1000,
                },
                _ => Fault::Migrate { which },
            };
            self.faults.push((at_us, fault));
        }
        self
    }
}
