//! Replaces a node of a durable server.
//!
//! A durable server changes its own membership to match `durable-nodes`. The planner only sets that
//! directive, moves the leadership away from the old node, and waits.

use super::Next;
use super::capacity::check_successor;
use super::matching::check_witness;
use crate::cluster::{Cluster, Shard};
use crate::{Shape, Step};

/// Returns the server's shard. A node that has not joined yet has a shard of its own.
pub(super) fn home(cluster: &Cluster) -> Option<&Shard> {
    cluster
        .shards
        .iter()
        .max_by_key(|shard| shard.log.members.len())
}

pub(super) fn node_list(shape: &Shape, cluster: &Cluster) -> Next {
    let (Some(wanted), false) = (shape.shards.first(), shape.durable_nodes.is_empty()) else {
        return Next::Done;
    };
    let Some((home, primary)) = home(cluster).and_then(|it| Some((it, cluster.primary(it)?)))
    else {
        return Next::Wait("the server has no primary".into());
    };
    let mut nodes = Vec::new();
    for name in wanted.members() {
        let Some((node, report)) = cluster
            .find(name)
            .and_then(|it| Some((it, it.report.as_ref()?)))
        else {
            // A member that missed the change would keep the old list.
            return Next::Wait(cluster.silence(name));
        };
        if let Err(reason) = check_witness(name, report, wanted.witnesses.contains(name)) {
            return Next::Refuse(reason);
        }
        nodes.push(node);
    }
    let is_listed = |id: &str| nodes.iter().any(|node| node.id() == id);
    // At first, only the new node has the new list. Any node may succeed a replaced primary.
    let has_list = |id: &str| {
        cluster
            .report(id)
            .is_some_and(|it| it.durable_nodes == shape.durable_nodes)
    };
    let has_begun = nodes.iter().filter(|it| has_list(it.id())).count() > 1;
    let mut successors = nodes
        .iter()
        .filter(|it| !is_listed(primary.id()) || !has_begun && has_list(it.id()));
    if let Err(reason) = successors.try_for_each(|it| check_successor(shape, it, primary)) {
        return Next::Refuse(reason);
    }
    if !is_listed(primary.id())
        && let Some(next) = home
            .data_members()
            .find(|it| is_listed(&it.id) && cluster.is_ready_voter(home, &it.id))
    {
        return Next::Do(Step::Promote {
            node: next.id.clone(),
            primary: primary.peer.id.clone(),
        });
    }
    let mut reports = home
        .log
        .members
        .iter()
        .filter_map(|it| cluster.report(&it.id));
    if let Some(report) = reports.find(|it| it.durable_nodes != shape.durable_nodes) {
        return Next::Do(Step::SetNodeList {
            node: report.me.id.clone(),
            list: shape.durable_nodes.clone(),
        });
    }
    if let Some(node) = nodes
        .iter()
        .find(|node| !cluster.is_ready_voter(home, node.id()))
    {
        return Next::Wait(format!(
            "{} has not copied the data and received its vote",
            node.name
        ));
    }
    match home.voters().find(|voter| !is_listed(&voter.id)) {
        Some(voter) => Next::Wait(format!("{} still votes", cluster.nodes[&voter.id].name)),
        None => Next::Done,
    }
}
