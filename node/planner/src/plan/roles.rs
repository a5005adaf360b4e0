//! Restarts nodes one at a time, and moves primaries.

use super::Next;
use super::capacity::check_successor;
use super::matching::{Matched, Wanted};
use super::takeover::check_restart;
use crate::cluster::{Cluster, Node, Shard};
use crate::redundancy::ok_to_stop;
use crate::report::DOWN;
use crate::{Shape, Step};

pub(super) fn restarts_and_primaries(matched: &Matched<'_>) -> Next {
    let promote = |wanted| promotion(matched, wanted).unwrap_or_else(Next::Wait);
    match restarts(matched.shape, matched.cluster) {
        Next::Done => Next::first(matched.shards.iter().map(promote)),
        next => next,
    }
}

fn promotion<'a>(matched: &Matched<'a>, wanted: &Wanted<'a>) -> Result<Next, String> {
    let (shape, cluster) = (matched.shape, matched.cluster);
    let Some(node) = wanted
        .shape
        .primary
        .as_ref()
        .and_then(|it| cluster.find(it))
    else {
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
    Ok(Next::Do(Step::Promote {
        node: node.peer.id.clone(),
        primary: primary.peer.id.clone(),
    }))
}

fn check_ready(cluster: &Cluster, shard: &Shard, node: &Node) -> Result<(), String> {
    let is_idle = shard.log.members.len() == 1 && !cluster.has_data(shard);
    let is_learner = shard.member(node.id()).is_some_and(|it| !it.is_voter);
    match is_idle || is_learner || cluster.is_ready_voter(shard, node.id()) {
        true => Ok(()),
        false => Err(format!(
            "{} is not ready ({})",
            node.name,
            cluster.condition(shard, node.id())
        )),
    }
}

pub(super) fn restarts(shape: &Shape, cluster: &Cluster) -> Next {
    next_restart(shape, cluster).unwrap_or_else(Next::Wait)
}

/// Restarts the first node that still runs its old process, once all before it are ready again.
fn next_restart(shape: &Shape, cluster: &Cluster) -> Result<Next, String> {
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
        if report.condition == "loading" {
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
        for shard in cluster
            .shards
            .iter()
            .filter(|shard| cluster.has_data(shard))
        {
            if let Some(down) = shard
                .voters()
                .find(|it| cluster.condition(shard, &it.id) == DOWN)
            {
                return Err(cluster.silence(&cluster.nodes[&down.id].name));
            }
            if !shard.log.migrations.is_empty() {
                return Err(format!("slots of shard {} are migrating", shard.name()));
            }
        }
    }
    // The hook may kill the process, so do not rely on the handover at shutdown.
    let led = cluster
        .shards
        .iter()
        .find(|shard| shard.primary.as_ref() == Some(&id));
    let is_ready = |id: &str| led.is_some_and(|shard| cluster.is_ready_voter(shard, id));
    let members = led.into_iter().flat_map(Shard::data_members);
    let successors: Vec<_> = members
        .filter(|it| it.id != id && is_ready(&it.id))
        .collect();
    // A durable server chooses the successor itself.
    for successor in &successors {
        if let Err(reason) = check_restart(shape, &cluster.nodes[&successor.id], node) {
            return Ok(Next::Refuse(reason));
        }
    }
    Ok(Next::Do(match successors.first() {
        Some(successor) => Step::Promote {
            node: successor.id.clone(),
            primary: id,
        },
        None => Step::Restart { node: id },
    }))
}
