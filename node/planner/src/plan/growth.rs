//! Introduces new nodes to the cluster and adds them to their shards.

use super::Next;
use super::capacity::check_successor;
use super::formation::loaded;
use super::matching::{Matched, Wanted};
use super::removal::before_reuse;
use crate::cluster::Node;
use crate::{Condition, NodeReport, Step};

/// Makes each listed node meet the others directly, because gossip can take many seconds.
pub(super) fn introductions(matched: &Matched<'_>) -> Result<Next, String> {
    let cluster = matched.cluster;
    if !matched.is_founded() {
        matched.all_answer()?;
    }
    let is_needed = |id: &str| {
        matched.listed().any(|node| node.id() == id)
            || cluster.shards_of(id).any(|shard| cluster.has_data(shard))
    };
    let mut joined = Vec::from_iter(cluster.running().map(Node::id));
    joined.retain(|id| matched.joined.contains(id) && is_needed(id));
    // A node that is starting may not have read its list of nodes yet.
    let reports = matched.listed().flat_map(|node| &node.report);
    let reports = reports.filter(|it| !it.is_derived && it.condition != Condition::Loading);
    Ok(meeting(reports, &joined))
}

/// Introduces one of `nodes` to those in `ids` that it does not know.
pub(super) fn meeting<'a>(nodes: impl Iterator<Item = &'a NodeReport>, ids: &[&str]) -> Next {
    let meetings = nodes.map(|report| {
        let is_known = |id: &str| report.known().any(|it| it.id == id);
        let others = ids
            .iter()
            .filter(|id| !is_known(id))
            .map(|id| id.to_string());
        (report.me.id.clone(), Vec::from_iter(others))
    });
    // Prefer the newest node, whose single step spares the others theirs.
    match meetings.min_by_key(|(_, others)| std::cmp::Reverse(others.len())) {
        Some((node, others)) if !others.is_empty() => Next::Do(Step::Meet { node, others }),
        _ => Next::Done,
    }
}

/// Empties one node of a new shard that lists only removed nodes, which gives it a shard of its own.
pub(super) fn founders(matched: &Matched<'_>) -> Result<Next, String> {
    let mut shards = matched.shape.shards.iter();
    let Some(founder) = shards.find_map(|it| it.founder_to_reset(matched.cluster)) else {
        return Ok(Next::Done);
    };
    // Unless other shards serve all slots, the node may have the last copy of a lost shard.
    matched.all_known()?;
    if matched.is_founded() || founder.reports(|it| it.usage.keys > 0) {
        let name = &founder.name;
        super::slots::all_served(matched).map_err(|why| {
            format!("{why}, so the removed node {name} is not emptied automatically")
        })?;
    }
    let node = founder.peer.id.clone();
    Ok(Next::Do(Step::Reset { node }))
}

pub(super) fn joins(matched: &Matched<'_>) -> Result<Next, String> {
    let shards = matched.shards.iter();
    Ok(Next::first(shards.map(|it| join(matched, it))))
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
        node.reports(|it| {
            let has_failed = node.peer.is_witness && it.condition == Condition::DiskError;
            !it.is_derived && it.log(&home.id).is_none() && (!member.is_voter || has_failed)
        })
    };
    let mut nodes = wanted.nodes.iter();
    let absent = nodes.find(|node| is_missing(node) && !node.answers());
    let absent = wanted.unknown.or(absent.map(|node| node.name.as_str()));
    let absent = absent.map_or(Ok(Next::Done), |name| Err(cluster.silence(name)));

    let mut preparations = Vec::new();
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
            if wanted.home.is_none_or(|home| home.log.members.len() == 1) {
                // An interrupted run may have ordered a join that the reports do not show yet. Two
                // nodes that join each other have no shard left.
                loaded(&wanted.shape.nodes, cluster)?;
                wanted.none_leaving()?;
            }
        }
        let (_, primary) = wanted.primary(cluster)?;
        check_successor(matched.shape, node, primary)?;
        if node.reports(|it| it.peer(primary.id()).is_none()) {
            return Err(format!("{} has not met {}", node.name, primary.name));
        }
        // A node that is held up in its former shard must not delay the others.
        if let Some(next) = before_reuse(matched, node).transpose() {
            preparations.push(next);
            continue;
        }
        let (node, primary) = (node.peer.id.clone(), primary.peer.id.clone());
        return Ok(Next::Do(Step::Join { node, primary }));
    }
    Ok(Next::first(preparations.into_iter().chain([absent])))
}
