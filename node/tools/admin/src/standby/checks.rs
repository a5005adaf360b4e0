//! What `holdfast standby` verifies before it changes anything.

use super::site::{Shard, Site, in_parallel};
use crate::common::command_line::parse_place;
use crate::common::driver::with_advice;
use crate::common::memory::Memory;
use crate::common::observer::explain_silence;
use holdfast_planner::cluster::{Node, short_id};
use holdfast_planner::reachability::is_heard_by_peers;
use holdfast_standby::Request;
use std::time::Duration;

/// Longer than a node waits for the address that it probes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// The log format level that introduced standbys.
const FORMAT_LEVEL_MIN: u32 = 11;

/// Checks versions, modes and permissions.
pub fn compatibility(from: &Site, to: &Site) -> Result<(), String> {
    let (source, standby) = (&from.name, &to.name);
    if from.shards.iter().any(|it| to.shard(it.id).is_ok()) {
        return Err(format!(
            "{source} and {standby} belong to the same deployment"
        ));
    }
    if from.cluster.is_server() != to.cluster.is_server() {
        return Err(format!("only one of {source} and {standby} is a cluster"));
    }
    [from, to].into_iter().try_for_each(formation)?;
    [from, to].into_iter().try_for_each(primaries)?;
    let mut in_use = from.cluster.shards.iter().filter(|it| {
        from.cluster.is_in_use(it) && it.id.parse().is_ok_and(|id| from.shard(id).is_ok())
    });
    if in_use.clone().count() > to.shards.len() {
        return Err(format!(
            "a shard of {source} has no counterpart. Add a shard to the target first"
        ));
    }
    if let Some(shard) = in_use.find(|it| it.log.held_keys > 0 && it.log.migrations.is_empty()) {
        return Err(format!(
            "shard {} holds keys of slots that it does not serve. See \"Held keys\" in docs/recovery.md",
            short_id(&shard.id)
        ));
    }
    let levels = from.cluster.reports().map(|it| it.format_level);
    let level = levels.fold(FORMAT_LEVEL_MIN, u32::max);
    for site in [from, to] {
        if let Some(old) = site
            .cluster
            .running()
            .find(|it| it.reports(|it| it.format_level < level))
        {
            return Err(format!(
                "{} runs an earlier release. Upgrade it first",
                old.name
            ));
        }
        site.cluster.running().try_for_each(shares_settings)?;
        if site
            .cluster
            .reports()
            .any(|it| it.is_finalized == Some(false) && !it.is_new)
        {
            return Err(format!(
                "{} can still be rolled back. Run 'holdfast upgrade finalize' first",
                site.name
            ));
        }
        for shard in &site.shards {
            site.running(shard)
                .take(1)
                .try_for_each(|it| shard.connect(it).map(drop))?;
        }
    }
    let data_nodes = from.cluster.reports().filter(|it| !it.me.is_witness);
    let databases = data_nodes.map(|it| it.databases).max().unwrap_or(0);
    for node in to.cluster.running() {
        if let Some(report) = &node.report
            && !report.me.is_witness
            && report.databases != databases
        {
            let (name, directive) = (&node.name, report.databases_directive());
            return Err(format!(
                "{name} needs '{directive} {databases}', like the source"
            ));
        }
    }
    Ok(())
}

/// A cluster that is being reset has no slots either, but its nodes are not new.
pub fn formation(Site { name, cluster, .. }: &Site) -> Result<(), String> {
    let mut data_nodes = cluster.reports().filter(|it| !it.me.is_witness);
    let is_new = data_nodes.all(|it| it.is_cluster && it.is_new);
    if is_new && cluster.shards.iter().all(|it| it.slots.is_empty()) {
        return Err(format!(
            "the cluster of {name} is not formed. Form it first: see docs/clusters.md"
        ));
    }
    Ok(())
}

/// Rejects a primary that its peers reach but this command does not. Waiting would not help.
fn primaries(Site { cluster, .. }: &Site) -> Result<(), String> {
    let shards = cluster.shards.iter().filter(|it| it.primary.is_none());
    let mut nodes = shards.flat_map(|it| it.data_members().filter_map(|it| cluster.find(&it.id)));
    match nodes.find(|it| !it.answers() && it.peer.is_primary && is_heard_by_peers(cluster, it)) {
        Some(node) => Err(with_advice(
            &explain_silence(cluster, &node.name),
            "Run this command where it can reach all primaries. A port-forward reaches only one node",
        )),
        None => Ok(()),
    }
}

/// Either site can become the standby, which stores its source's users as replicated settings.
fn shares_settings(node: &Node) -> Result<(), String> {
    let name = &node.name;
    let directive = match &node.report {
        Some(it) if !it.is_cluster && it.durable_nodes.is_empty() => {
            format!("durable-nodes {name}")
        }
        Some(it) if it.is_maxmemory_shared.is_none() => "replicate-settings yes".into(),
        _ => return Ok(()),
    };
    Err(format!(
        "{name} does not replicate users and settings. Restart it with '{directive}'"
    ))
}

/// Checks that each node of `mirror` can hold the data of `source`.
pub fn capacity(source: &Shard, to: &Site, mirror: &Shard) -> Result<(), String> {
    let memory = |shard: &Shard, node: &str| shard.info(node).map(|it| Memory::read(&it));
    let from = memory(source, &source.nodes[0])?;
    to.running(mirror).try_for_each(|node| {
        let mut own = memory(mirror, node)?;
        // The standby takes the eviction policy of its source.
        own.evicts |= from.evicts;
        own.check_fits(&parse_place(node)?, from.dataset)
    })
}

/// Checks that each node of a shard can connect to each node of its peer, since any of them can lead.
/// Returns the nodes of the shard that cannot probe, because they are stopped or loading.
pub fn links<'a>(
    (site, shard): (&Site, &'a Shard),
    (other, peer): (&Site, &Shard),
    is_tls: bool,
) -> Result<Vec<&'a String>, String> {
    let results = in_parallel(&shard.nodes, |node| {
        if !site.running(shard).any(|it| it == node)
            || shard.info(node)?.number("loading") == Some(1)
        {
            return Ok(Some(node));
        }
        let mut connection = shard.connect(node)?.0;
        connection
            .set_timeout(PROBE_TIMEOUT)
            .map_err(|error| error.to_string())?;
        for name in other.running(peer) {
            let address = other.link_address(name, is_tls);
            // The probe would succeed, because the node would connect to itself.
            if address == site.link_address(node, is_tls) {
                return Err(format!(
                    "{node} and {name} both have the address {address}. Set 'cluster-announce-ip'"
                ));
            }
            let failure = format!("{node} cannot connect to {address}");
            let reply = connection.query(&Request::Probe { address, is_tls }.to_args());
            reply.map_err(|it| format!("{failure}: {it}"))?;
        }
        Ok(None)
    });
    results.into_iter().filter_map(Result::transpose).collect()
}
