//! The results of the comparison between a shard's data nodes.

use super::Severity::{Note, Warning};
use super::conditions::explain;
use super::{COPIES_DIFFER, Problem, View, list};
use crate::Condition;
use crate::cluster::Shard;

pub(super) fn problem(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    differences(view, shard).or_else(|| obstacle(view, shard))
}

/// The problem's node is the one that knows the most keys.
fn differences(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    let cluster = view.cluster;
    let count = |id: &str| cluster.report(id).map_or(0, |it| it.differing_keys);
    let ids = shard.data_members().map(|it| it.id.as_str());
    let ids = Vec::from_iter(ids.filter(|id| count(id) > 0));
    let most = *ids.iter().max_by_key(|id| count(id))?;
    let text = format!(
        "{} has copies that differ, on {}, in at least {} {}",
        view.subject(shard),
        list(ids.iter().map(|id| &cluster.nodes[*id].name)),
        count(most),
        if count(most) == 1 { "key" } else { "keys" },
    );
    let remedy = explain(&Condition::Diverged.into()).1;
    Some(Problem {
        node: Some(cluster.name(most).into()),
        ..Warning.problem(COPIES_DIFFER, text, remedy)
    })
}

fn obstacle(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    let is_able = |id| (view.cluster.report(id)).is_some_and(|it| it.comparison == "waiting");
    let is_upgraded = |id| (view.cluster.report(id)).is_some_and(|it| !it.comparison.is_empty());
    let (text, remedy) = match view.cluster.primary_report(shard)?.comparison.as_str() {
        "" if !shard.data_members().any(|it| is_able(&it.id)) => return None,
        // The primary has not yet noticed the last upgrade.
        "unsupported" if shard.data_members().all(|it| is_upgraded(&it.id)) => return None,
        "" | "unsupported" => ("its copies", "Upgrade all its data nodes."),
        "stalled" => (
            "its copies",
            "Check its replicas for lag and network errors.",
        ),
        "off" => (
            "its copies",
            "Set raft-compare-copies yes on all its data nodes.",
        ),
        "incompatible" => (
            "its copies",
            "Give all its data nodes the same release and hash-seed.",
        ),
        "partial" => (
            "the members of large sets and hashes",
            "Restart its data nodes, one at a time.",
        ),
        _ => return None,
    };
    let text = format!("{} does not compare {text}", view.subject(shard));
    Some(Note.problem("copies_not_compared", text, remedy))
}
