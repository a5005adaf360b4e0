//! Finds machines and containers whose nodes may together use more memory than there is.

use super::Severity::Warning;
use super::{Problem, list};
use crate::Cluster;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const OVERCOMMITTED: &str = "maxmemory_above_host";

#[derive(Default)]
struct Pool<'a> {
    size_bytes: u64,
    promised_bytes: u64,
    nodes: BTreeSet<&'a str>,
}

pub(super) fn overcommitted(cluster: &Cluster) -> Vec<Problem> {
    let mut pools: BTreeMap<&str, Pool<'_>> = BTreeMap::new();
    for node in cluster.nodes.values().filter(|it| !it.peer.is_witness) {
        let Some(report) = node
            .report
            .as_ref()
            .filter(|it| it.usage.maxmemory_bytes > 0)
        else {
            continue;
        };
        let by_address = (report.memory_pools.is_empty() && !node.peer.ip.is_empty())
            .then_some((&node.peer.ip, &report.usage.system_memory_bytes));
        for (name, size_bytes) in report.memory_pools.iter().chain(by_address) {
            let pool = pools.entry(name).or_default();
            pool.size_bytes = *size_bytes;
            pool.promised_bytes = pool
                .promised_bytes
                .saturating_add(report.usage.maxmemory_bytes);
            pool.nodes.insert(&node.name);
        }
    }
    let mut pools = Vec::from_iter(pools.into_values());
    // A single node has a problem of its own, and the same nodes are listed only once.
    pools.retain(|it| it.nodes.len() > 1 && (1..it.promised_bytes).contains(&it.size_bytes));
    pools.sort_by(|a, b| (&a.nodes, a.size_bytes).cmp(&(&b.nodes, b.size_bytes)));
    pools.dedup_by(|a, b| a.nodes == b.nodes);
    let problem =
        |pool: Pool<'_>| {
            Warning.problem(
            OVERCOMMITTED,
            format!(
                "the maxmemory of {} adds up to {}% of the memory of their host or container",
                list(pool.nodes),
                pool.promised_bytes.saturating_mul(100).div_ceil(pool.size_bytes),
            ),
            "The system would kill a node first. Lower maxmemory until the sum is at most 75%, or \
             move nodes to other hosts.",
        )
        };
    pools.into_iter().map(problem).collect()
}
