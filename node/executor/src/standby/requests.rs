//! The control thread's requests about the pairing.

use super::changes::{Waiter, submit};
use super::{Leading, peer, report};
use crate::mailbox::requests;
use holdfast_cluster_bus::Reach;
use holdfast_standby::{Change, Problem, Report};
use tokio::sync::{oneshot, watch};

requests! { ex:
    /// The value is `Some` while this node leads a paired shard. A mirror's progress updates it
    /// without a notification.
    WatchPairing() -> watch::Receiver<Option<Leading>> { ex.standby.leading.subscribe() }
    /// Returns the report for the peer shard.
    ReportStandby() -> Result<Report, String> {
        let reach = ex.standby.peer.uses_tls.map(|tls| Reach { tls, ipv6: false });
        Ok(report::report(ex, reach)?)
    }
    /// The receiver resolves after the commit. It is closed if too many changes are waiting.
    ChangePairing(change: Change) -> oneshot::Receiver<Result<(), String>> {
        let (to, outcome) = oneshot::channel();
        submit(ex, change, Waiter::Control(to));
        outcome
    }
    NotePeerReport(report: Report) -> () { peer::on_report(ex, report) }
    NoteLinkProblem(problem: Option<Problem>) -> () {
        ex.standby.peer.link_problem = problem.filter(|_| ex.core.leads());
    }
}
