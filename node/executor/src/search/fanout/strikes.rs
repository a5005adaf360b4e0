//! Keeps a query that crashes a node from being repeated on each of its successors.

use crate::forwarding::{INTERRUPTED, SUSPECTED};
use holdfast_engine::fanout::{Answer, Shard};
use holdfast_ids::NodeId;
use std::collections::BTreeMap;

/// The nodes that have failed during one fan-out. A shard is identified by its first slot.
#[derive(Default)]
pub(super) struct Strikes {
    /// The node of each current question, with its shard.
    asked: Vec<Option<(u16, NodeId)>>,
    failed: BTreeMap<u16, NodeId>,
}

impl Strikes {
    pub fn on_asked(&mut self, nodes: impl Iterator<Item = NodeId>, shards: &[Shard]) {
        let mut slots = BTreeMap::new();
        for shard in shards {
            let first = shard.slots.iter().next();
            let members = shard.replicas.iter().chain([&shard.primary]);
            slots.extend(members.map(|it| (*it, first)));
        }
        self.asked = nodes.map(|it| Some(((*slots.get(&it)?)?, it))).collect();
    }

    /// Replaces the answer to question `at` with an error if a second node of its shard has failed.
    /// The first failure proves nothing, because an ordinary failover looks the same.
    pub fn judge(&mut self, at: usize, answer: Answer) -> Answer {
        if let (Answer::Lost(INTERRUPTED), Some((slot, node))) = (&answer, self.asked[at])
            && *self.failed.entry(slot).or_insert(node) != node
        {
            return Answer::Given(SUSPECTED.into());
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::SlotSet;

    #[test]
    fn only_the_loss_of_a_second_node_of_a_shard_fails_a_query() {
        let shards = [0, 2].map(|n| {
            let mut slots = SlotSet::new();
            slots.insert(u16::from(n));
            Shard {
                primary: NodeId([n; 20]),
                replicas: vec![NodeId([n + 1; 20])],
                address: String::new(),
                slots,
            }
        });
        let mut strikes = Strikes::default();
        let mut fails = |node, why| {
            strikes.on_asked([NodeId([node; 20])].into_iter(), &shards);
            matches!(strikes.judge(0, Answer::Lost(why)), Answer::Given(_))
        };
        assert!(!fails(0, INTERRUPTED) && !fails(0, INTERRUPTED) && !fails(2, INTERRUPTED));
        assert!(!fails(1, "cannot be reached"));
        assert!(fails(1, INTERRUPTED));
    }
}
