//! Lets a proxy follow the source of a deployment that has a standby (`--standby`).
//!
//! The proxy has feed links to both sites, and uses only the *active* one. A node that is not a
//! source ends the proxy's sessions as if their slots had moved: it delivers the replies of the
//! commands that it has executed, and the proxy resends the others. Receipts stay at the site that
//! wrote them, so an interrupted session is recovered there, even after the switchover.

use crate::connection::ConnId;
use crate::connection::forwarded_client::{EndReason, LinkId};
use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::dispatch::end_forwarded_client;
use crate::forwarding::frames::Invalid;
use crate::forwarding::links::Forwarding;
use bytes::{Buf, BufMut};

/// How long a starting proxy waits for the second site, which may have superseded the first.
const START_MS: u64 = 3000;

pub(super) const AMBIGUOUS: &str = "the sites are not paired, and either may have the current data. \
    Start the proxy with one site and without --standby, or run 'holdfast standby create'";

/// A primary's report of its shard's pairing.
///
/// ```text
/// the pairing's ID (8 bytes) | generation (8 bytes) | 1 if it accepts writes (1 byte)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SiteRole {
    id: u64,
    generation: u64,
    pub is_source: bool,
}

impl SiteRole {
    pub fn of(core: &Core) -> Option<SiteRole> {
        core.pairing().map(|it| SiteRole {
            id: it.id,
            generation: it.generation,
            is_source: !core.is_standby(),
        })
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u64_le(self.generation);
        out.push(self.is_source.into());
    }

    pub fn decode(mut body: &[u8]) -> Result<Option<SiteRole>, Invalid> {
        if body.len() <= 1 {
            return Ok(None);
        }
        Ok(Some(SiteRole {
            id: body.try_get_u64_le()?,
            generation: body.try_get_u64_le()?,
            is_source: body.try_get_u8()? == 1,
        }))
    }
}

/// What a proxy knows of one site.
#[derive(Debug, Default)]
pub(crate) struct Site {
    /// The control task's explanation of why it cannot reach nodes.
    pub problem: Option<String>,
    /// Whether that task's latest attempt to open a new connection has succeeded.
    pub connects: bool,
    /// The highest role that a primary has reported for the latest pairing.
    role: Option<SiteRole>,
    /// Whether any of the unpaired primaries that have reported has data.
    has_unpaired_data: Option<bool>,
}

/// The site of the proxy's arguments, and that of `--standby`.
#[derive(Debug, Default)]
pub(crate) struct Sites {
    pub all: [Site; 2],
    pub active: usize,
    pub has_standby: bool,
    /// Whether the active site was promoted by force. It may then lack writes for which the other
    /// site has receipts.
    pub is_forced: bool,
    /// Whether the initial wait continues because either site could be the right one.
    pub is_ambiguous: bool,
    /// While set, no site is used yet.
    undecided_until_ms: Option<u64>,
}

impl Sites {
    pub fn add_standby(&mut self, now_ms: u64) {
        (self.has_standby, self.undecided_until_ms) = (true, Some(now_ms + START_MS));
    }

    pub(super) fn is_used(&self, site: usize) -> bool {
        site == self.active && self.undecided_until_ms.is_none()
    }

    pub(super) fn are_paired(&self) -> bool {
        let both = self.all[0].role.zip(self.all[1].role);
        both.is_some_and(|(a, b)| a.id == b.id)
    }

    pub(super) fn on_unpaired(&mut self, site: usize, has_data: bool) {
        *self.all[site].has_unpaired_data.get_or_insert(false) |= has_data;
    }

    /// Ends the initial wait once both sites have reported or the time is up, unless the other site
    /// may be in use independently, as after `standby remove`. Returns whether so.
    pub(super) fn decide(&mut self, now_ms: u64) -> bool {
        let is_known = self.all.iter().all(|it| it.role.is_some());
        if !self
            .undecided_until_ms
            .is_some_and(|at_ms| is_known || now_ms >= at_ms)
        {
            return false;
        }
        let (own, other) = (&self.all[self.active], &self.all[1 - self.active]);
        if own.role.is_none() && own.has_unpaired_data.is_none() {
            return false;
        }
        let is_ambiguous = match other.role {
            Some(role) => role.is_source && !self.are_paired(),
            None => other.has_unpaired_data.unwrap_or(own.role.is_none()),
        };
        if !std::mem::replace(&mut self.is_ambiguous, is_ambiguous) && is_ambiguous {
            tracing::warn!("Not forwarding commands: {AMBIGUOUS}");
        }
        self.undecided_until_ms.take_if(|_| !is_ambiguous).is_some()
    }

    /// Records a primary's report. Returns whether the other site has become the active one. A
    /// proxy that `has_started` moves only within a pairing, because other data is unrelated.
    pub(super) fn on_role(&mut self, site: usize, role: SiteRole, has_started: bool) -> bool {
        let known = &mut self.all[site].role;
        *known = known.filter(|it| it.id == role.id).max(Some(role));
        let (own, other) = (self.all[self.active].role, self.all[1 - self.active].role);
        let supersedes = |it: &SiteRole| {
            it.is_source && own.map_or(!has_started, |own| own.id == it.id && own < *it)
        };
        let Some(other) = other.filter(supersedes) else {
            return false;
        };
        self.active = 1 - self.active;
        self.is_forced = own.is_some_and(|it| other.generation - it.generation > 1);
        tracing::info!(
            "The other site is the source (generation {})",
            other.generation
        );
        true
    }
}

impl Forwarding {
    /// Whether a link is from a proxy that knows both sites.
    pub(crate) fn follows_source(&self, link: LinkId) -> bool {
        self.ports.get(&link).is_some_and(|it| it.follows_source)
    }
}

/// If a client's proxy knows both sites, leaves its current command and the later ones to the
/// source. Returns whether it did.
#[cold]
pub(crate) fn leave_to_source(ex: &mut Executor, id: ConnId) -> bool {
    let client = ex.core.conns.forwarded_client(id);
    let leaves = client.is_some_and(|it| ex.forwarding.follows_source(it.link));
    if leaves {
        end_forwarded_client(
            &mut ex.core,
            &mut ex.blocked,
            id,
            EndReason::Elsewhere(None),
        );
    }
    leaves
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_guess_between_independent_sites() {
        for (is_paired, other_has_data, starts) in [
            (false, Some(false), true),
            (false, Some(true), false),
            (false, None, false),
            (true, Some(true), false),
            (true, None, true),
        ] {
            let mut sites = Sites::default();
            sites.add_standby(0);
            sites.on_unpaired(0, true);
            sites.all[0].role = is_paired.then_some(SiteRole {
                id: 1,
                generation: 1,
                is_source: true,
            });
            sites.all[1].has_unpaired_data = other_has_data;
            assert_eq!((sites.decide(START_MS), sites.is_used(0)), (starts, starts));
        }
    }

    #[test]
    fn follows_the_latest_source_of_its_own_pairing() {
        let mut sites = Sites::default();
        let mut report = |site, id, generation, is_source| {
            sites.on_role(
                site,
                SiteRole {
                    id,
                    generation,
                    is_source,
                },
                true,
            );
            (sites.active, sites.is_forced)
        };
        assert_eq!(report(1, 9, 5, true), (0, false));
        assert_eq!(report(0, 7, 1, true), (0, false));
        // A cancelled switchover, and a completed one.
        assert_eq!(report(1, 7, 2, false), (0, false));
        assert_eq!(report(0, 7, 2, true), (0, false));
        assert_eq!(report(1, 7, 3, true), (1, false));
        // A shard that is not promoted yet does not undo a forced promotion.
        assert_eq!(report(0, 7, 5, true), (0, true));
        assert_eq!(report(0, 7, 3, false), (0, true));
    }
}
