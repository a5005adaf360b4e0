//! Checks that a replica can serve its primary's clients, before a restart or the preferred zone
//! makes it the primary.

use super::{capacity, users};
use crate::Shape;
use crate::cluster::Node;
use crate::compatibility::{self, Transfer};
use crate::differences::unify_users;
use crate::report::NodeReport;
use std::collections::BTreeMap;

/// A rolling restart may be meant to change limits and rules. It stops only if the data would not
/// fit, or clients would lose a database or their user.
pub(super) fn check_restart(shape: &Shape, node: &Node, primary: &Node) -> Result<(), String> {
    compatibility::check(node, primary, Transfer::Restart)?;
    capacity::check_memory(node, primary, shape.may_evict)?;
    let mismatches = users::mismatches(node, &[primary]);
    match mismatches.iter().find(|it| it.is_missing && !shape.force) {
        Some(mismatch) => Err(mismatch.with_remedy()),
        None => Ok(()),
    }
}

/// Checks the databases, memory and users of a replica that would take over without an operator.
///
/// # Errors
/// Returns the obstacle, as a sentence about "it".
pub fn check_takeover(replica: NodeReport, primary: NodeReport) -> Result<(), String> {
    let node = |name: &str, report: NodeReport| Node {
        name: name.into(),
        peer: report.me.clone(),
        report: Some(report),
    };
    let nodes = [node("it", replica), node("the primary", primary)];
    let mut nodes = BTreeMap::from(nodes.map(|it| (it.name.clone(), it)));
    unify_users(&mut nodes);
    let (replica, primary) = (&nodes["it"], &nodes["the primary"]);
    compatibility::check(replica, primary, Transfer::Restart)?;
    // The remedy can name options of the `holdfast` commands.
    let without_remedy = |text: String| text.split(". ").take(1).collect::<String>();
    capacity::check_memory(replica, primary, false).map_err(without_remedy)?;
    let mismatches = users::mismatches(replica, &[primary]);
    mismatches.first().map_or(Ok(()), |it| Err(it.to_string()))
}
