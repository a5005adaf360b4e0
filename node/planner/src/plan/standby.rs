//! The order in which shards are added to and removed from a cluster and its standby.

use super::Next;
use super::matching::Matched;
use crate::Shape;
use crate::cluster::{Cluster, Shard};

/// Why a paired shard of a standby cannot be removed.
pub const REMOVAL_ORDER: &str = "a shard of a standby cannot be removed while it is paired. Remove \
     its source shard first, and run 'holdfast standby create' again";

fn check<'a>(cluster: &Cluster, mut shards: impl Iterator<Item = &'a Shard>) -> Result<(), String> {
    if cluster.shards.iter().any(|it| it.log.is_standby) {
        return Err("the slots of a standby follow those of its source".into());
    }
    let is_paired = cluster.shards.iter().any(|it| it.log.is_mirrored.is_some());
    let Some(shard) =
        shards.find(|it| is_paired && it.primary.is_some() && it.log.is_mirrored != Some(true))
    else {
        return Ok(());
    };
    let name = shard.name();
    Err(match shard.log.is_mirrored {
        Some(_) => format!("the standby has not finished its copy of shard {name}"),
        None => format!(
            "shard {name} has no standby. Once the standby cluster has as many shards, run \
             'holdfast standby create' again, and then 'holdfast rebalance'"
        ),
    })
}

/// Checks that a standby relationship lets slots move between the shards of `shape`.
///
/// # Errors
/// Says what the operator must do first.
pub fn check_slots_may_move(shape: &Shape, cluster: &Cluster) -> Result<(), String> {
    let nodes = shape
        .shards
        .iter()
        .flat_map(|it| &it.nodes)
        .filter_map(|name| cluster.find(name));
    check(cluster, nodes.flat_map(|node| cluster.shards_of(node.id())))
}

/// Returns the outcome if a standby relationship forbids slot moves. Balancing is skipped, because a
/// new shard must exist before it can be paired.
pub(super) fn instead_of_moves(matched: &Matched<'_>) -> Option<Next> {
    let with_slots = || matched.omitted().filter(|it| !it.slots.is_empty());
    let kept = matched.shards.iter().filter_map(|it| it.home);
    let reason = check(matched.cluster, kept.chain(with_slots())).err()?;
    Some(match with_slots().next() {
        None => Next::Done,
        Some(shard) if shard.log.is_standby => Next::Refuse(REMOVAL_ORDER.into()),
        Some(_) => Next::Refuse(reason),
    })
}
