//! Settings and layouts with which clients would not get a new primary.

use super::Severity::{self, Warning};
use super::{Problem, View, list};
use crate::cluster::Shard;

pub(super) const NO_FAILOVER: &str = "no_failover";
pub(super) const ADDRESS_UNREACHABLE: &str = "announced_address_unreachable";

/// With fewer, the primaries that remain after a failure are no majority.
const PRIMARIES_MIN: usize = 3;

pub(super) fn problems(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::from_iter(view.shards.iter().filter_map(|it| election(view, it)));
    let announced = &view.cluster.announced;
    // If none answers, the observer may be on the other side of a NAT.
    let severity = Severity::warning_if(announced.is_any_reached);
    for (id, address) in &announced.unreachable {
        let Some(shard) = view.shards_of(id).next() else {
            continue;
        };
        let name = view.cluster.name(id);
        let mut problem = severity.problem(
            ADDRESS_UNREACHABLE,
            format!("{name} announces {address}, which does not answer from here"),
            "Clients are sent there. Unless they can reach it, correct cluster-announce-ip, \
             cluster-announce-port or cluster-announce-tls-port.",
        );
        (problem.shard, problem.node) = (Some(shard.name().into()), Some(name.into()));
        problems.push(problem);
    }
    problems
}

/// Reports a plain shard that has replicas, of which none would be elected.
fn election(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    let (cluster, primary) = (view.cluster, shard.primary.as_ref()?);
    let members = shard.data_members().map(|it| &cluster.nodes[&it.id]);
    let replicas = Vec::from_iter(members.filter(|it| it.id() != primary.as_str()));
    if !view.is_cluster || shard.is_durable || shard.slots.is_empty() || replicas.is_empty() {
        return None;
    }
    let (cause, remedy) = if cluster.owners().take(PRIMARIES_MIN).count() < PRIMARIES_MIN {
        let remedy = "Add shards, or use durability quorum. Until then, replace a lost primary \
                      with CLUSTER FAILOVER TAKEOVER.";
        (
            "an election needs three shards with slots",
            remedy.to_owned(),
        )
    } else if replicas
        .iter()
        .all(|node| node.reports(|it| it.refuses_failover))
    {
        let names = list(replicas.iter().map(|it| &it.name));
        let remedy = format!(
            "Unless holdfast migrate is moving this shard, set cluster-replica-no-failover no on {names}."
        );
        ("no replica may be elected", remedy)
    } else {
        return None;
    };
    let text = format!("{} cannot fail over, because {cause}", view.subject(shard));
    let mut problem = Warning.problem(NO_FAILOVER, text, remedy);
    problem.shard = Some(shard.name().into());
    Some(problem)
}
