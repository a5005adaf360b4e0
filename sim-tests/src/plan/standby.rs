//! The plans of [`Subject::Standby`]. Each of its two sites has one.

use super::{Fault, Plan, Subject};
use crate::rng::Rng;
use std::net::Ipv4Addr;

impl Plan {
    /// Returns the initial address of a machine.
    pub fn ip(&self, machine: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, self.site, 0, machine as u8 + 1)
    }

    /// Returns whether the log's limit lets a standby lag for the whole run. Both sites agree on that.
    pub fn has_long_log(&self) -> bool {
        self.subject == Subject::Standby && self.chaos_us.is_multiple_of(2_000_000)
    }

    /// Returns whether this site may remove log that its standby still needs.
    pub fn may_trim_for_standby(&self) -> bool {
        let fills_disk = |it: &Fault| matches!(it, Fault::Disk { faults, .. } if faults.capacity_bytes.is_some());
        !self.has_long_log() || self.faults.iter().any(|it| fills_disk(&it.1))
    }

    /// Returns the plan of the site that begins as the standby. It has the same layout.
    pub fn second_site(&self) -> Plan {
        let mut rng = Rng::new(self.seed).derive("second site", 0);
        let mut plan = Plan {
            seed: rng.u64(),
            site: 1,
            faults: Vec::new(),
            ..self.clone()
        };
        plan.skew_ms.reverse();
        plan.with_site_faults(&mut rng)
    }

    pub(super) fn with_site_faults(mut self, rng: &mut Rng) -> Plan {
        // An outage at either site delays a switchover, so they share the strikes of one run.
        self.stress.strikes = self.stress.strikes.min(4);
        self.draw_faults(rng);
        self.draw_stops(rng);
        self
    }
}
