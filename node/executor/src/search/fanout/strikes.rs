//! Keeps a query that crashes or hangs a node from being repeated on each of its successors.
//!
//! A question that a primary never answers is a strike against its shard. The first proves nothing,
//! because an ordinary failover looks the same. The query fails at a second primary's strike, or at
//! the third. Replicas are asked only once and given up on early, so they do not count.

use crate::forwarding::INTERRUPTED;
use holdfast_engine::fanout::{Answer, Shard};
use holdfast_ids::NodeId;
use std::collections::BTreeMap;

const STRIKES_MAX: u32 = 3;

/// The strikes of one fan-out. A shard is identified by its first slot.
#[derive(Default)]
pub(super) struct Strikes {
    /// The shard and the node of each current question, until it is answered.
    asked: Vec<Option<(u16, NodeId)>>,
    /// Each shard's first failed node, and its number of strikes.
    failed: BTreeMap<u16, (NodeId, u32)>,
}

impl Strikes {
    /// Replaces the current questions with new ones to `nodes`. Returns whether they may be sent.
    pub fn admits(&mut self, nodes: impl Iterator<Item = NodeId>, shards: &[Shard]) -> bool {
        let slots =
            BTreeMap::from_iter(shards.iter().map(|it| (it.primary, it.slots.iter().next())));
        let next = nodes.map(|it| Some(((*slots.get(&it)?)?, it))).collect();
        let unanswered = std::mem::replace(&mut self.asked, next);
        unanswered.into_iter().flatten().all(|(slot, node)| {
            let (first, strikes) = self.failed.entry(slot).or_insert((node, 0));
            *strikes += 1;
            *first == node && *strikes < STRIKES_MAX
        })
    }

    pub fn on_answer(&mut self, at: usize, answer: &Answer) {
        if !matches!(answer, Answer::Awaited | Answer::Lost(INTERRUPTED)) {
            self.asked[at] = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::SlotSet;

    #[test]
    fn only_repeated_failures_of_one_shard_end_a_query() {
        // Nodes 0 and 1 take turns as the primary of one shard. Node 9 is never a primary.
        let shards = |node: u8| {
            [Shard {
                primary: NodeId([node % 9; 20]),
                replicas: vec![NodeId([9; 20])],
                address: String::new(),
                slots: SlotSet::from_ranges([(u16::from(node == 2), 1)]),
            }]
        };
        let may_repeat = |attempts: &[(u8, &Answer)]| {
            let mut strikes = Strikes::default();
            for (node, answer) in attempts {
                assert!(strikes.admits([NodeId([*node; 20])].into_iter(), &shards(*node)));
                strikes.on_answer(0, answer);
            }
            strikes.admits(std::iter::empty(), &[])
        };
        let (crash, hang) = (&Answer::Lost(INTERRUPTED), &Answer::Awaited);
        assert!(may_repeat(&[
            (0, crash),
            (2, hang),
            (1, &Answer::Lost("is down"))
        ]));
        assert!(may_repeat(&[(9, hang), (0, crash)]));
        assert!(!may_repeat(&[(0, crash), (1, crash)]));
        assert!(!may_repeat(&[(0, hang), (1, hang)]));
        assert!(!may_repeat(&[(0, crash); 3]));
    }
}
