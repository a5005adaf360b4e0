//! Derives a proxy's slot map from the reports of the nodes that claim to be primaries.
//!
//! The map may be wrong at any time, because a node rejects the commands that it must not execute.

use super::wire::Lead;
use holdfast_ids::{NodeId, SLOTS, ShardId};
use std::collections::BTreeMap;

/// A node's latest claim to be a primary.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub node: NodeId,
    pub shard: ShardId,
    /// Orders the claims by their arrival.
    pub arrival: u64,
    pub lead: &'a Lead,
}

/// Returns the claims that no later term of the same shard has superseded, oldest first.
/// A frozen or partitioned primary never withdraws its claim.
pub(super) fn current<'a>(claims: impl Iterator<Item = Claim<'a>>) -> Vec<Claim<'a>> {
    let mut by_shard = BTreeMap::new();
    for claim in claims {
        let best = by_shard.entry(claim.shard).or_insert(claim);
        if claim.lead.term > best.lead.term {
            *best = claim;
        }
    }
    let mut claims: Vec<Claim> = by_shard.into_values().collect();
    claims.sort_by_key(|it| it.arrival);
    claims
}

/// Returns the node for each slot. `claims` comes from [`current`] and must not be empty.
///
/// An unclaimed slot stays with its node from `before`, or else goes to any primary. Its commands
/// then wait and are retried, whereas they would fail at once if the slot had no node.
pub(super) fn assign(
    claims: &[Claim],
    before: impl Fn(u16) -> Option<NodeId>,
) -> impl Iterator<Item = (u16, NodeId)> {
    (0..SLOTS).map(move |slot| {
        let claim = claims.iter().rfind(|it| it.lead.slots.contains(slot));
        let node = claim.map(|it| it.node).or_else(|| before(slot));
        (slot, node.unwrap_or(claims[0].node))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::SlotSet;

    #[test]
    fn the_highest_term_wins_in_a_shard_and_the_latest_claim_between_shards() {
        // Node, shard, term and slots, in order of arrival.
        let reports = [(1, 1, 5, (0, 1)), (2, 1, 4, (0, 1)), (3, 2, 1, (1, 2))];
        let leads = reports.map(|(.., term, slots)| Lead {
            term,
            databases: 1,
            is_cluster: true,
            slots: SlotSet::from_ranges([slots]),
        });
        let claims = current(reports.iter().zip(&leads).map(|(it, lead)| Claim {
            node: NodeId([it.0; 20]),
            shard: ShardId([it.1; 20]),
            arrival: it.0.into(),
            lead,
        }));
        let owners = assign(&claims, |slot| (slot < 4).then_some(NodeId([9; 20])));
        let owners: Vec<u8> = owners.take(5).map(|(_, node)| node.0[0]).collect();
        assert_eq!(owners, [1, 3, 3, 9, 1]);
    }
}
