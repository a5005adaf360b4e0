//! Derives the next step of an operator's command from the reports of both sites.
//!
//! The caller passes one report for every shard of a site, carries out the step, and repeats that
//! until [`Step::Done`]. No other state is kept, so an interrupted command can be run again.

mod create;
mod forced;
mod switchover;

pub use create::{Create, create};
pub use forced::{promote, remove};
pub use switchover::{cancel, revoke, switchover};

use crate::{Action, Change, Pairing, Report};
use holdfast_ids::ShardId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Side {
    From,
    To,
}

/// A change for the leader of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Order {
    pub side: Side,
    pub shard: ShardId,
    pub change: Change,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The orders are independent of each other.
    Send(Vec<Order>),
    Wait(Wait),
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    #[error("a shard has no leader")]
    Leader,
    /// A new deployment finalizes automatically within seconds.
    #[error("a shard has not finalized its log format")]
    Finalization,
    #[error("the shards report different generations")]
    Reports,
    #[error("slots are being moved, or are quarantined (see CLUSTER GETHELDSLOTS)")]
    Moves,
    #[error("the standby is being emptied")]
    Reset,
    /// The copy continues without the caller.
    #[error("the standby is copying the data")]
    Copy,
    #[error("the standby's lag is high or unknown")]
    Lag,
    #[error("the standby's users or settings differ from the source's")]
    Settings,
    #[error("writes are stopped, and the standby has not caught up")]
    CatchUp,
}

/// Why the command cannot proceed, and what the operator can do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refused(pub String);

fn refuse<T>(report: &Report, why: &str) -> Result<T, Refused> {
    // The tools abbreviate IDs to this length.
    let name = &report.shard.to_string()[..8];
    Err(Refused(format!("shard {name} {why}")))
}

/// A shard that has a pairing.
#[derive(Clone, Copy)]
struct Paired<'a> {
    side: Side,
    report: &'a Report,
    pairing: &'a Pairing,
}

impl Paired<'_> {
    fn order(&self, action: Action) -> Order {
        Order {
            side: self.side,
            shard: self.report.shard,
            change: self.pairing.change(action),
        }
    }

    /// Orders the change that the peer's next report would otherwise trigger.
    fn react(&self, others: &[Paired<'_>]) -> Option<Order> {
        let peer = others
            .iter()
            .find(|it| it.report.shard == self.pairing.peer)?;
        Some(self.order(self.pairing.react(peer.pairing)?.action))
    }
}

fn paired(side: Side, reports: &[Report]) -> Vec<Paired<'_>> {
    reports
        .iter()
        .filter_map(|report| {
            Some(Paired {
                side,
                report,
                pairing: report.pairing.as_ref()?,
            })
        })
        .collect()
}

fn check_related(shards: &[Paired<'_>]) -> Result<(), Refused> {
    match shards
        .iter()
        .find(|it| it.pairing.id != shards[0].pairing.id)
    {
        Some(other) => refuse(other.report, UNRELATED),
        None => Ok(()),
    }
}

const UNRELATED: &str =
    "is paired with another deployment. Run 'holdfast standby remove' there first";
const NEEDS_COPY: &str =
    "cannot continue from the source's log. Run 'holdfast standby create --replace'";

/// Returns a generation that no switchover in progress can reach.
fn next_generation(shards: &[Paired<'_>]) -> u64 {
    let highest = shards
        .iter()
        .map(|it| it.pairing.highest_generation())
        .max();
    highest.map_or(1, |it| it.saturating_add(2))
}

fn has_gap(report: &Report) -> bool {
    report
        .problem
        .as_ref()
        .is_some_and(|it| it.kind == crate::ProblemKind::Gap)
}

fn lacks_leader(from: &[Report], to: &[Report]) -> bool {
    from.iter().chain(to).any(|it| !it.is_leader)
}

fn send(orders: impl IntoIterator<Item = Order>) -> Option<Step> {
    let orders = Vec::from_iter(orders);
    (!orders.is_empty()).then_some(Step::Send(orders))
}
