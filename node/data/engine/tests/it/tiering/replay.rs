//! Applying a log to cold, damaged and lost keys.

use holdfast_engine::{Engine, Mode};
use holdfast_fixtures::Node;

use super::{node_with, spill};

/// Returns a node with the damaged key `bad`, and a rule from the series `from` to `to`.
fn damaged() -> Node {
    let mut node = node_with(&[
        "SET bad 1",
        "TS.CREATE from",
        "TS.CREATE to",
        "TS.CREATERULE from to AGGREGATION sum 10",
    ]);
    let writer = spill(&mut node.engine);
    writer.segment.records.lock().unwrap().clear();
    node.apply.may_lose_keys = true;
    node
}

fn apply(node: &mut Node, line: &str) {
    let mut effect = format!("*{}\r\n", line.split(' ').count());
    for word in line.split(' ') {
        effect += &format!("${}\r\n{word}\r\n", word.len());
    }
    node.engine
        .apply(effect.as_bytes(), &mut node.apply, 1)
        .unwrap();
}

#[test]
fn a_damaged_destination_loses_nothing() {
    for line in ["RENAME from bad", "COPY from bad REPLACE"] {
        let (mut node, mut intact) = (damaged(), damaged());
        apply(&mut node, line);
        apply(&mut intact, "SET bad 1");
        apply(&mut intact, line);
        assert_eq!(
            node.engine.try_digest().unwrap(),
            intact.engine.try_digest().unwrap()
        );
    }
}

#[test]
fn linked_series_are_lost_together() {
    for line in [
        "TS.MADD to 1 1 bad 1 1",
        "TS.CREATERULE from bad AGGREGATION sum 10",
    ] {
        let mut node = damaged();
        for line in ["RENAME bad other", "TS.CREATE bad", "TS.CREATE apart", line] {
            apply(&mut node, line);
        }
        let is_lost = |key: &str| node.engine.cold_key(0, key.as_bytes()).is_some();
        assert_eq!(["from", "to", "apart"].map(is_lost), [true, true, false]);
    }
}

#[test]
fn a_lost_key_is_needed_unless_it_is_overwritten() {
    let mut node = damaged();
    apply(&mut node, "RENAME bad to");
    for (line, count) in [
        ("EXISTS bad to from", 2),
        ("EXPIRE to 1", 1),
        ("GET to", 1),
        ("SET to 1", 0),
        ("DEL to", 0),
    ] {
        let argv: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let (spec, mut needs) = (&Engine::command(argv[0]).unwrap().spec, Vec::new());
        (node.engine).cold_needs(spec, &argv, 0, 0, Mode::Primary, &mut needs);
        assert_eq!(needs.len(), count, "{line}");
    }
}

#[test]
fn only_the_first_write_that_uses_a_record_counts_as_a_read_of_the_replay() {
    let mut node = node_with(&["MSET a x b x c x d x"]);
    spill(&mut node.engine);
    for line in [
        "MGET a b",
        "APPEND b 1",
        "APPEND c 1",
        "APPEND c 1",
        "SET d 1",
    ] {
        node.run(line);
    }
    assert_eq!(node.engine.take_replay_reads(), 2);
}
