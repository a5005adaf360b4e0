//! What a leader learns from the reports of its peer shard: changes of role, the lag and problems.
//!
//! The source measures the lag on its own clock, and the mirror repeats that figure, so the clocks
//! of the two sites need not agree. Once reports are overdue, both add the age of the last one.

use super::changes::{Waiter, submit};
use super::report::{applied, is_verified_leader};
use crate::executor::Executor;
use holdfast_standby::{Problem, ProblemKind, Progress, Report, Role};

/// Reports arrive about once per second.
const OVERDUE_MS: u64 = 2000;

/// Times are monotonic.
#[derive(Default)]
pub(super) struct Peer {
    /// The problem of this node's own link.
    pub link_problem: Option<Problem>,
    /// Whether the peer connects to this site with TLS.
    pub uses_tls: Option<bool>,
    pub is_fenced: bool,
    pub is_demoted: bool,
    /// The problem that the last report showed, and its time.
    reported_problem: Option<(Problem, u64)>,
    /// The lag, and when it was measured.
    lag: Option<(u64, u64)>,
    /// When the mirror last had the whole log.
    caught_up_ms: Option<u64>,
}

impl Peer {
    pub(super) fn lag_ms(&self, now_ms: u64) -> Option<u64> {
        let (lag_ms, at_ms) = self.lag?;
        Some(match now_ms.saturating_sub(at_ms) {
            ..OVERDUE_MS => lag_ms,
            age_ms => lag_ms.saturating_add(age_ms),
        })
    }

    pub(super) fn problem(&self, now_ms: u64) -> Option<Problem> {
        match &self.reported_problem {
            Some((problem, at_ms)) if now_ms.saturating_sub(*at_ms) < OVERDUE_MS => {
                Some(problem.clone())
            }
            _ => self.link_problem.clone(),
        }
    }
}

/// Handles a report from the other site. Ignores it unless it is the peer shard's.
pub(super) fn on_report(ex: &mut Executor, report: Report) {
    let (core, peer) = (&ex.core, &mut ex.standby.peer);
    let (Some(own), Some(theirs)) = (core.pairing(), &report.pairing) else {
        return;
    };
    if !core.leads() || own.id != theirs.id || own.peer != report.shard {
        return;
    }
    let now_ms = core.now.mono_ms();
    peer.uses_tls = Some(theirs.terms.is_tls);
    let lag_ms = match (own.role, theirs.role) {
        _ if own.copy != theirs.copy || !report.is_leader || !is_verified_leader(core) => None,
        (
            Role::Source { .. } | Role::Demoted { .. },
            Role::Mirror(Progress::At {
                position,
                complete_ms,
            }),
        ) => {
            // A position beyond the log belongs to another history.
            if position.index == applied(core) {
                peer.caught_up_ms = Some(now_ms);
            }
            let behind_ms = peer
                .caught_up_ms
                .map_or(u64::MAX, |it| now_ms.saturating_sub(it));
            Some(behind_ms.min(core.now.unix_ms().abs_diff(complete_ms)))
        }
        (Role::Mirror(Progress::At { .. }), Role::Source { .. } | Role::Demoted { .. }) => {
            report.lag_ms
        }
        _ => None,
    };
    peer.lag = lag_ms.map(|it| (it, now_ms)).or(peer.lag);
    if report.is_leader {
        peer.is_fenced = matches!(theirs.role, Role::Fenced { .. });
        peer.is_demoted = matches!(theirs.role, Role::Demoted { .. });
        let problem = match own.conflicts_with(theirs) {
            true => Some(Problem {
                kind: ProblemKind::TwoSources,
                text: "Both sites accept writes".into(),
            }),
            false => (report.problem).filter(|_| {
                own.copy == theirs.copy && own.role.is_source() && !theirs.role.is_source()
            }),
        };
        peer.reported_problem = problem.map(|it| (it, now_ms));
        // Scripts are not in the log. A former source still has those that proxies gave it.
        let known = std::mem::replace(&mut ex.standby.peer_script_flush, report.script_flush);
        if known != report.script_flush && own.role.is_mirror() && !theirs.role.is_mirror() {
            drop(ex.scripts.forget_scripts());
        }
    }
    if let Some(change) = own.react(theirs) {
        submit(ex, change, Waiter::Nobody);
    }
}
