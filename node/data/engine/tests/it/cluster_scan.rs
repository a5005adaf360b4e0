//! Tests that `CLUSTERSCAN` finds every key in a cluster, even if slots change owner during the
//! scan.

use holdfast_engine::key_slot;
use holdfast_fixtures::Node;
use std::collections::BTreeSet;

/// Runs a complete scan. Returns the keys and the number of calls.
fn scan(node: &mut Node, options: &str) -> (BTreeSet<String>, usize) {
    let (mut cursor, mut found) = ("0".to_string(), BTreeSet::new());
    for steps in 1..20_000 {
        let reply = node.run(&format!("CLUSTERSCAN {cursor}{options}"));
        let words: Vec<&str> = reply.split('"').skip(1).step_by(2).collect();
        cursor = words[0].into();
        found.extend(words[1..].iter().map(ToString::to_string));
        if cursor == "0" {
            return (found, steps);
        }
    }
    panic!("there is no end");
}

fn filled(seed: u64) -> (Node, BTreeSet<String>) {
    let mut node = Node::new(true, seed);
    let keys: BTreeSet<String> = (0..500).map(|n| format!("k{n}")).collect();
    for key in &keys {
        node.run(&format!("SET {key} v"));
    }
    (node, keys)
}

#[test]
fn finds_all_keys_and_visits_each_slot_range() {
    let (mut node, keys) = filled(1);
    assert_eq!(scan(&mut node, " COUNT 7").0, keys);
    let (found, steps) = scan(&mut node, " COUNT 100000");
    assert_eq!((found, steps), (keys.clone(), 2));
    // Split the slots into three ranges, as if they belonged to different nodes.
    node.engine.set_slot_run_ends(vec![99, 8000, 16383]);
    let (found, steps) = scan(&mut node, " COUNT 100000");
    assert_eq!((found, steps), (keys, 4));
}

#[test]
fn one_slot_can_be_scanned_alone() {
    let (mut node, keys) = filled(1);
    let slot = key_slot(b"{k7}x");
    node.run("MSET {k7}x v {k7}y v");
    let of_slot = |key: &String| key_slot(key.as_bytes()) == slot;
    let mut expected: BTreeSet<String> = keys.into_iter().filter(of_slot).collect();
    expected.extend(["{k7}x", "{k7}y"].map(String::from));
    assert_eq!(scan(&mut node, &format!(" SLOT {slot}")).0, expected);
    expected.remove("k7");
    assert_eq!(scan(&mut node, " MATCH {k7}*").0, expected);
    let other = (slot + 1) % 16384;
    let nothing = scan(&mut node, &format!(" MATCH {{k7}}* SLOT {other}"));
    assert_eq!(nothing, (BTreeSet::new(), 1));
    let cursor = node.run(&format!("CLUSTERSCAN 0 SLOT {slot}"));
    let cursor = cursor.split('"').nth(1).expect("a cursor").to_string();
    let refused = node.run(&format!("CLUSTERSCAN {cursor} SLOT {other}"));
    assert!(refused.contains("Cursor slot mismatch"), "{refused}");
}

/// `CLUSTERSCAN` restarts the current slot if the cursor comes from another process. A slot may
/// move to another process, where the cursor's table position is meaningless.
#[test]
fn another_process_restarts_the_slot() {
    let ([mut one, mut other], all) = {
        let [(one, all), (other, _)] = [1, 2].map(filled);
        ([one, other], all)
    };
    let step = |node: &mut Node, cursor: &str| -> Vec<String> {
        let reply = node.run(&format!("CLUSTERSCAN {cursor} COUNT 50"));
        let words = reply.split('"').skip(1).step_by(2);
        words.map(String::from).collect()
    };
    let first = step(&mut one, "0");
    let mut found = BTreeSet::new();
    let mut cursor = first[0].clone();
    for turn in 0.. {
        let node = if turn % 2 == 0 { &mut one } else { &mut other };
        let words = step(node, &cursor);
        found.extend(words[1..].iter().cloned());
        cursor.clone_from(&words[0]);
        if cursor == "0" || turn > 2000 {
            break;
        }
    }
    assert_eq!(found, all);
    for wrong in ["1", "x-y", "0-{a}-", "0-{a}-x", "0-{a}-+1"] {
        let refused = one.run(&format!("CLUSTERSCAN {wrong}"));
        assert!(refused.contains("Invalid cursor"), "{wrong}: {refused}");
    }
}
