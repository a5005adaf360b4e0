//! Introduces new nodes to the cluster and adds them to their shards.

use super::Next;
use super::capacity::check_successor;
use super::matching::{Matched, Wanted};
use crate::Step;
use crate::cluster::Node;

/// Makes each listed node meet the others directly, because gossip can take many seconds.
pub(super) fn introductions(matched: &Matched<'_>) -> Next {
    let cluster = matched.cluster;
    if !matched.is_founded()
        && let Err(reason) = matched.all_answer()
    {
        return Next::Wait(reason);
    }
    let is_needed = |id: &str| {
        matched.listed().any(|node| node.id() == id)
            || cluster.shards_of(id).any(|shard| cluster.has_data(shard))
    };
    let joined = cluster.reports().map(|report| &report.me.id);
    let joined: Vec<_> = joined
        .filter(|id| matched.joined.contains(id.as_str()) && is_needed(id))
        .collect();
    let meetings = matched.listed().filter_map(|node| {
        // A node that is starting may not have read its list of nodes yet.
        let report = node.report.as_ref();
        let report = report.filter(|it| !it.is_derived && it.condition != "loading")?;
        let others = joined
            .iter()
            .filter(|id| **id != node.id() && report.peer(id).is_none());
        Some((node, others.map(|id| (*id).clone()).collect::<Vec<_>>()))
    });
    // Prefer the newest node, whose single step spares the others theirs.
    match meetings.min_by_key(|(_, others)| std::cmp::Reverse(others.len())) {
        Some((node, others)) if !others.is_empty() => Next::Do(Step::Meet {
            node: node.peer.id.clone(),
            others,
        }),
        _ => Next::Done,
    }
}

pub(super) fn joins(matched: &Matched<'_>) -> Next {
    Next::first(
        matched
            .shards
            .iter()
            .map(|it| join(matched, it).unwrap_or_else(Next::Wait)),
    )
}

/// Adds one listed node to the shard. The error is a reason to wait.
fn join(matched: &Matched<'_>, wanted: &Wanted<'_>) -> Result<Next, String> {
    let cluster = matched.cluster;
    let member = |node: &Node| wanted.home.and_then(|home| home.member(node.id()));
    let is_missing = |node: &Node| {
        let (Some(home), Some(member)) = (wanted.home, member(node)) else {
            return true;
        };
        // The shard still lists a node that crashed before it received its first entry, and a
        // witness that has lost the log.
        node.report.as_ref().is_some_and(|it| {
            let has_failed = node.peer.is_witness && it.condition == "disk_error";
            !it.is_derived && it.log(&home.id).is_none() && (!member.is_voter || has_failed)
        })
    };
    let mut nodes = wanted.nodes.iter();
    let absent = nodes.find(|node| is_missing(node) && !node.answers());
    let absent = wanted.unknown.or(absent.map(|node| node.name.as_str()));
    let absent = absent.map_or(Ok(Next::Done), |name| Err(cluster.silence(name)));

    for node in wanted.nodes.iter().filter(|node| node.answers()) {
        if !is_missing(node) {
            if let Some(learner) = member(node).filter(|it| !it.is_voter) {
                let lag = learner
                    .lag
                    .map_or(String::new(), |lag| format!(" ({lag} entries behind)"));
                return Err(format!("{} is copying its shard's data{lag}", node.name));
            }
            continue;
        }
        if !wanted.home.is_some_and(|home| cluster.has_data(home)) {
            // Empty nodes may be the replacements for a shard that is down, not a new shard.
            absent.clone()?;
            matched.all_led()?;
        }
        let (_, primary) = wanted.primary(cluster)?;
        check_successor(matched.shape, node, primary)?;
        if node
            .report
            .as_ref()
            .is_some_and(|it| it.peer(primary.id()).is_none())
        {
            return Err(format!("{} has not met {}", node.name, primary.name));
        }
        let (node, primary) = (node.peer.id.clone(), primary.peer.id.clone());
        return Ok(Next::Do(Step::Join { node, primary }));
    }
    absent
}
