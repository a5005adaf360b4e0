//! Tests which nodes a command for all shards is sent to, and what they check first.

use std::collections::BTreeSet;

use holdfast_engine::fanout::{Next, Part, Progress, Question, SPREAD, Serving, Shard};
use holdfast_engine::{Call, Engine};
use holdfast_fixtures::Node;
use holdfast_ids::{NodeId, SlotSet};
use holdfast_resp::{Memory, ReplyWriter};

/// Starts a command of a `READONLY` client, and returns its first questions.
fn first_asked(node: &mut Node, shards: &[Shard], argv: &[&[u8]]) -> Vec<Question> {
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
        Next::Ask(questions) => questions,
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
    assert_eq!(
        BTreeSet::from_iter(asked.map(|it| it.to)),
        BTreeSet::from(replicas)
    );
}

/// Memory that always has this many bytes left.
struct Room(usize);

impl Memory for Room {
    fn room(&self) -> usize {
        self.0
    }
}

/// Executes a shard's part of `line`, and returns whether it is refused for lack of memory.
fn lacks_room(node: &mut Node, room: usize, line: &str, note: &[u8]) -> bool {
    let argv = Vec::from_iter(line.split(' ').map(str::as_bytes));
    let command = Engine::command(argv[0]).expect("a command");
    node.engine.finding.part = Some(Part {
        command,
        note: note.to_vec(),
        serving: Some(Serving {
            is_primary: true,
            owned: SlotSet::full(),
            ..Serving::default()
        }),
    });
    node.fx.take_bytes();
    let (mut out, memory) = (Vec::new(), Room(room));
    let mut call = Call {
        argv: &argv,
        db: node.db,
        slot: None,
        proto: node.proto,
        now_ms: node.now_ms,
        mode: node.mode,
        may_block: false,
        rng: &mut node.rng,
        reply: ReplyWriter::new(&mut out, usize::MAX, &memory),
        blobs: None,
        fx: &mut node.fx,
    };
    let part = (SPREAD[0].part)(&command.spec).expect("a part");
    node.engine.execute(part, &mut call);
    assert!(out.starts_with(b"$"), "{}", out.escape_ascii());
    out.windows(4).any(|it| it == b"OOM ")
}

#[test]
fn a_shard_refuses_a_change_beforehand_without_room_for_all_definitions() {
    let shards = [Shard {
        primary: NodeId([4; 20]),
        replicas: Vec::new(),
        address: String::new(),
        slots: SlotSet::full(),
    }];
    let mut node = Node::new(true, 1);
    for n in 0..2000 {
        node.script(&format!("FT.DICTADD d {n:01000} => 1"));
    }
    let change = "FT.DICTADD d word";
    let argv = Vec::from_iter(change.split(' ').map(str::as_bytes));
    let note = &first_asked(&mut node, &shards, &argv)[0].note;
    assert!(lacks_room(&mut node, 4 << 20, change, note));
    assert!(!lacks_room(&mut node, 64 << 20, change, note));
    // Sharing may find that all shards already have the definitions.
    assert!(!lacks_room(&mut node, 4 << 20, "FT._DEFINE SHARE", note));
}
