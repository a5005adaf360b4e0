//! Restarts nodes one at a time, and moves primaries.

use super::Next;
use super::capacity::check_successor;
use super::matching::{Matched, Wanted};
use super::takeover::check_restart;
use crate::cluster::{Cluster, Node, Shard};
use crate::redundancy::ok_to_stop;
use crate::report::Member;
use crate::{Condition, Shape, Step};

pub(super) fn restarts_and_primaries(matched: &Matched<'_>) -> Result<Next, String> {
    Ok(match restarts(matched.shape, matched.cluster)? {
        Next::Done => Next::first(matched.shards.iter().map(|it| promotion(matched, it))),
        next => next,
    })
}

fn promotion<'a>(matched: &Matched<'a>, wanted: &Wanted<'a>) -> Result<Next, String> {
    let (shape, cluster) = (matched.shape, matched.cluster);
    let name = wanted.shape.primary.as_ref();
    let Some(node) = name.and_then(|it| cluster.find(it)) else {
        return Ok(Next::Done);
    };
    let (home, primary) = wanted.primary(cluster)?;
    if primary.id() == node.id() {
        return Ok(Next::Done);
    }
    check_ready(cluster, home, node)?;
    if shape.restarts.is_empty() {
        check_successor(shape, node, primary)?;
    } else if let Err(reason) = check_restart(shape, node, primary) {
        return Ok(Next::Refuse(reason));
    }
    Ok(Next::Do(Step::promote(node, primary)))
}

fn check_ready(cluster: &Cluster, shard: &Shard, node: &Node) -> Result<(), String> {
    let is_idle = shard.log.members.len() == 1 && !cluster.has_data(shard);
    let is_learner = shard.member(node.id()).is_some_and(|it| !it.is_voter);
    match is_idle || is_learner || cluster.is_ready_voter(shard, node.id()) {
        true => Ok(()),
        false => Err(cluster.not_ready(shard, node.id())),
    }
}

/// Restarts the first node that still runs its old process, once all before it are ready again.
pub(super) fn restarts(shape: &Shape, cluster: &Cluster) -> Result<Next, String> {
    for (id, old_run) in &shape.restarts {
        let Some(node) = cluster.nodes.get(id) else {
            return Ok(Next::Refuse(format!(
                "node {id} is no longer in the cluster"
            )));
        };
        let Some(report) = &node.report else {
            return Err(cluster.silence(&node.name));
        };
        if report.run_id == *old_run {
            return restart(shape, cluster, node);
        }
        if report.condition == Condition::Loading {
            return Err(format!("{} is loading", node.name));
        }
        cluster
            .shards_of(id)
            .try_for_each(|shard| check_ready(cluster, shard, node))?;
        if report.is_cluster && !report.is_routing && !node.peer.is_witness && !shape.force {
            return Err(format!("{} reports cluster_state:fail", node.name));
        }
    }
    Ok(Next::Done)
}

fn restart(shape: &Shape, cluster: &Cluster, node: &Node) -> Result<Next, String> {
    let id = node.peer.id.clone();
    if !shape.force {
        ok_to_stop(cluster, &[node]).map_err(|why| format!("{} cannot stop: {why}", node.name))?;
        for shard in cluster.shards.iter().filter(|it| cluster.has_data(it)) {
            let is_down = |it: &&Member| cluster.condition(shard, &it.id) == Condition::Down;
            if let Some(down) = shard.voters().find(is_down) {
                return Err(cluster.silence(cluster.name(&down.id)));
            }
            if !shard.log.migrations.is_empty() {
                return Err(format!("slots of shard {} are migrating", shard.name()));
            }
        }
    }
    // The hook may kill the process, so do not rely on the handover at shutdown.
    let leads = |shard: &&Shard| shard.primary.as_ref() == Some(&id);
    let led = cluster.shards.iter().find(leads).into_iter();
    let mut successors = Vec::from_iter(led.flat_map(|shard| cluster.successors(shard)));
    successors.retain(|it| it.id() != id);
    successors.sort_by_key(|it| !it.is_preferred());
    // A durable server chooses the successor itself.
    for successor in &successors {
        if let Err(reason) = check_restart(shape, successor, node) {
            return Ok(Next::Refuse(reason));
        }
    }
    Ok(Next::Do(match successors.first() {
        Some(successor) => Step::promote(successor, node),
        None => Step::Restart { node: id },
    }))
}
