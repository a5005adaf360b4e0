//! `durability-spread-primaries`: decides whether this node should hand over to even out the
//! primaries.
//!
//! There is no coordinator. Once the bus's view is steady, every data node derives the same plan
//! from it, in which each move has its own turn. The nodes keep that plan while it is carried out,
//! so a move that cannot be made neither holds up the others nor gets them reversed. Any other
//! change discards the plan.

use holdfast_cluster_bus::{Bus, NodeView};
use holdfast_executor::config::Config;
use holdfast_ids::NodeId;
use holdfast_planner::primaries::{Candidates, Location, spread};
use std::collections::BTreeMap;

/// The interval between two readings of the view.
const READ_INTERVAL_MS: u64 = 1000;

/// The shards with slots, and their running data nodes. Both are ordered by ID.
#[derive(Clone, Default, PartialEq)]
struct Layout {
    ids: Vec<Vec<NodeId>>,
    shards: Vec<Candidates>,
}

impl Layout {
    fn of(bus: &Bus, preferred_zone: &str) -> Layout {
        let mut shards: BTreeMap<_, Vec<NodeView>> = BTreeMap::new();
        for node in bus.nodes() {
            let may_lead = node.quorum && !node.witness || !node.slots.is_empty();
            if may_lead && !node.failed && !node.suspect {
                shards.entry(node.shard).or_default().push(node);
            }
        }
        let location = |node: NodeView| Location {
            is_preferred: !preferred_zone.is_empty() && node.availability_zone == preferred_zone,
            zone: node.availability_zone,
            host: node.ip,
        };
        let mut layout = Layout::default();
        for mut nodes in shards.into_values() {
            nodes.sort_by_key(|it| it.id);
            if let Some(primary) = nodes.iter().position(|it| !it.slots.is_empty()) {
                layout.ids.push(nodes.iter().map(|it| it.id).collect());
                let locations = nodes.into_iter().map(location).collect();
                layout.shards.push(Candidates { locations, primary });
            }
        }
        layout
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Move {
    pub to: NodeId,
    /// The number of moves that come before this one.
    pub turn: u64,
}

#[derive(Default)]
pub(super) struct Spread {
    layout: Layout,
    /// The remaining moves, by the primary that makes them. `None` until the layout is steady.
    plan: Option<BTreeMap<NodeId, Move>>,
    /// The version of the view and the preferred zone from which `layout` was derived.
    source: Option<(u64, String)>,
    next_read_ms: u64,
}

impl Spread {
    /// Returns this node's move, if the plan has one.
    pub fn poll(&mut self, config: &Config, bus: &Bus, now_ms: u64) -> Option<Move> {
        if !config.yes("durability-spread-primaries") {
            *self = Spread::default();
        } else if now_ms >= self.next_read_ms {
            self.next_read_ms = now_ms + READ_INTERVAL_MS;
            let zone = config.get("durability-preferred-zone");
            let before = self.source.replace((bus.view_version(), zone.to_owned()));
            if before != self.source || self.plan.is_none() {
                self.on_layout(Layout::of(bus, zone));
            }
        }
        self.plan.as_ref()?.get(&bus.my_id()).copied()
    }

    fn on_layout(&mut self, layout: Layout) {
        let old = std::mem::replace(&mut self.layout, layout);
        let Layout { ids, shards } = &self.layout;
        if let Some(plan) = &mut self.plan {
            let is_planned = |((ids, old), new): ((&Vec<NodeId>, &Candidates), &Candidates)| {
                let (from, to) = (ids[old.primary], ids[new.primary]);
                old.locations == new.locations
                    && (from == to || plan.remove(&from).is_some_and(|it| it.to == to))
            };
            if old.ids != *ids || !ids.iter().zip(&old.shards).zip(shards).all(is_planned) {
                self.plan = None;
            }
        } else if old == self.layout {
            let chosen = ids.iter().zip(shards).zip(spread(shards));
            let pairs = chosen.map(|((ids, shard), at)| (ids[shard.primary], ids[at]));
            let moves = pairs.filter(|(from, to)| from != to).zip(0..);
            self.plan = Some(
                moves
                    .map(|((from, to), turn)| (from, Move { to, turn }))
                    .collect(),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_needs_a_steady_view_and_lasts_until_an_unplanned_change() {
        let location = |zone: &str| Location {
            zone: zone.into(),
            host: String::new(),
            is_preferred: false,
        };
        let shard = |primary| Candidates {
            locations: ["a", "b"].map(location).into(),
            primary,
        };
        let mut spread = Spread::default();
        // Returns the shard and the turn of each move.
        let mut moves = |primaries: [usize; 4]| {
            let ids = (0..4).map(|n| vec![NodeId([2 * n; 20]), NodeId([2 * n + 1; 20])]);
            spread.on_layout(Layout {
                ids: ids.collect(),
                shards: primaries.map(shard).into(),
            });
            Vec::from_iter(
                spread
                    .plan
                    .iter()
                    .flatten()
                    .map(|(_, it)| (it.to.0[0] / 2, it.turn)),
            )
        };
        assert_eq!(moves([0, 0, 0, 0]), []);
        assert_eq!(moves([0, 0, 0, 0]), [(0, 0), (1, 1)]);
        assert_eq!(moves([1, 0, 0, 0]), [(1, 1)]);
        assert_eq!(moves([1, 0, 0, 1]), []);
        assert_eq!(moves([1, 0, 0, 1]), []);
    }
}
