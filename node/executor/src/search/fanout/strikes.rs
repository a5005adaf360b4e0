//! Keeps a query that crashes or hangs a node from being repeated on each of its successors.
//!
//! A question that was sent and never answered is a strike against its shard. The first proves
//! nothing, because an ordinary failover looks the same. The query fails if a second node of the
//! shard has one, or at the shard's third.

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
        let mut slots = BTreeMap::new();
        for shard in shards {
            let first = shard.slots.iter().next();
            let members = shard.replicas.iter().chain([&shard.primary]);
            slots.extend(members.map(|it| (*it, first)));
        }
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
        let may_repeat = |attempts: &[(u8, &Answer)]| {
            let mut strikes = Strikes::default();
            for (node, answer) in attempts {
                assert!(strikes.admits([NodeId([*node; 20])].into_iter(), &shards));
                strikes.on_answer(0, answer);
            }
            strikes.admits(std::iter::empty(), &shards)
        };
        let (crash, hang) = (&Answer::Lost(INTERRUPTED), &Answer::Awaited);
        assert!(may_repeat(&[
            (0, crash),
            (2, hang),
            (1, &Answer::Lost("is down"))
        ]));
        assert!(!may_repeat(&[(0, crash), (1, crash)]));
        assert!(!may_repeat(&[(0, hang), (1, hang)]));
        assert!(!may_repeat(&[(0, crash); 3]));
    }
}
