//! Tests which nodes a command for all shards is sent to.

use std::collections::BTreeSet;

use holdfast_engine::fanout::{Next, Progress, SPREAD, Shard};
use holdfast_engine::{Call, Engine};
use holdfast_fixtures::Node;
use holdfast_ids::{NodeId, SlotSet};

/// Starts a command of a `READONLY` client, and returns the nodes that are asked first.
fn first_asked(node: &mut Node, shards: &[Shard], argv: &[&[u8]]) -> Vec<NodeId> {
    let mut out = Vec::new();
    let mut call = Call {
        argv,
        db: node.db,
        slot: None,
        proto: node.proto,
        now_ms: node.now_ms,
        mode: node.mode,
        may_block: false,
        rng: &mut node.rng,
        reply: (&mut out).into(),
        blobs: None,
        fx: &mut node.fx,
    };
    let at = Progress {
        me: NodeId([9; 20]),
        shards,
        answers: &mut [],
        reads_replicas: true,
        now_ms: 0,
        time_limit_ms: 1000,
    };
    let mut fan_out = (SPREAD[0].begin)(Engine::command(argv[0]).expect("a command"), argv);
    match fan_out.advance(&mut node.engine, &mut call, at) {
        Next::Ask(questions) => questions.iter().map(|it| it.to).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn label_queries_are_spread_over_the_replicas() {
    let replicas = [1, 2, 3].map(|n| NodeId([n; 20]));
    let shards = [Shard {
        primary: NodeId([4; 20]),
        replicas: replicas.to_vec(),
        address: String::new(),
        slots: SlotSet::full(),
    }];
    let mut node = Node::new(true, 1);
    let argv = ["TS.QUERYINDEX", "a=b"].map(str::as_bytes);
    let asked = (0..50).flat_map(|_| first_asked(&mut node, &shards, &argv));
    assert_eq!(BTreeSet::from_iter(asked), BTreeSet::from(replicas));
}
