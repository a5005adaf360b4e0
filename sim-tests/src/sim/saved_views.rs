//! Checks that a node would lose or invent nothing by loading its `nodes.conf` and saving it again.
//! Such a mistake would otherwise show only after two restarts in the right state.

use super::world::Machine;
use holdfast_cluster_bus::{Bus, BusConfig, ConfNode, NodesConf, Now};
use std::path::Path;

/// Describes a node that the machine's file would list differently afterwards.
pub fn change(machine: &Machine) -> Option<String> {
    let disk = machine.disk.core();
    let file = disk.open(Path::new("/data/nodes.conf")).ok()?;
    let text = String::from_utf8(disk.read_at(file, 0, usize::MAX).ok()?).ok()?;
    let before = NodesConf::parse(&text).ok()?;
    let now = Now {
        mono_ms: 1,
        unix_ms: 1,
    };
    let saved = Bus::restore(BusConfig::default(), &before, 0, now).nodes_conf(now);
    let after = NodesConf::parse(&saved).unwrap_or_default();
    // As in Valkey, a replica is loaded into the shard of its primary.
    let facts = |it: &ConfNode| (it.id, it.replica_of.ok_or(it.shard), it.slots.clone());
    let changed = before
        .nodes
        .iter()
        .find(|it| after.nodes.iter().all(|other| facts(other) != facts(it)))?;
    Some(format!(
        "loading nodes.conf changes {} at n{}:\n{text}{saved}",
        changed.ip, machine.index
    ))
}
