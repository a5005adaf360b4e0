//! Tests that a standby cluster follows slot moves and changes of shards.

use crate::harness::client::words;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Cluster, NodeRef};
use crate::tools;
use std::process::Command;

/// Each shard has one node. Both sites number their nodes alike.
const SHARDS: [NodeRef; 3] = [NodeRef(0), NodeRef(1), NodeRef(2)];
const KEYS: usize = 40;

/// Starts two shards, of which the first ends at slot `last`, and a spare node.
fn site(last: u32) -> (Cluster, [String; 3]) {
    let mut site = Cluster::new();
    let [a, b] = [(); 2].map(|()| site.add_node(&["durability quorum"]));
    site.start_all();
    site.add_slots(a, 0, last);
    site.add_slots(b, last + 1, 16383);
    site.meet_all();
    site.wait_healthy();
    let spare = site.add_node(&["durability quorum"]);
    site.start(spare);
    let addresses = SHARDS.map(|node| format!("127.0.0.1:{}", site.port(node)));
    (site, addresses)
}

#[track_caller]
fn holdfast(line: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let (is_done, output) = tools::run(command.args(line.split(' ')).arg("--yes"), TIME_LIMIT * 2);
    assert!(is_done, "{line}: {output}");
}

#[track_caller]
fn refuses(site: &Cluster, node: NodeRef, line: &str, reason: &str) {
    let error = site.client(node).error(line);
    assert!(error.contains(reason), "{line}: {error}");
}

fn keys(site: &Cluster, node: NodeRef) -> Option<usize> {
    words(&site.client(node).run("DBSIZE")).parse().ok()
}

fn increment_all(site: &Cluster, expected: &str) {
    let mut router = site.router();
    for key in 0..KEYS {
        assert_eq!(words(&router.run(&format!("INCR {key}"))), expected);
    }
}

#[test]
fn standby_follows_resharding_and_settles_a_move_when_promoted() {
    let [a, b, c] = SHARDS;
    let (mut east, [east_a, east_b, east_c]) = site(8000);
    let (mut west, [west_a, west_b, west_c]) = site(100);
    let create = format!("standby create --from {east_b} --to {west_b}");
    holdfast(&create);
    refuses(&east, a, "CLUSTER DELSLOTS 0", "can only follow");

    // Replace the first shard with a new one.
    holdfast(&format!("shard add {west_c} --node {west_b} --force"));
    holdfast(&format!("shard add {east_c} --node {east_b} --force"));
    let migrate = |slots, to| format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slots} NODE {to}");
    refuses(
        &east,
        a,
        &migrate("0 8000", east.id(c)),
        "without a standby",
    );
    holdfast(&create);
    increment_all(&east, "1");
    holdfast(&format!("shard remove {east_a}"));
    refuses(&west, a, "CLUSTER RESET", "while it is paired");
    holdfast(&create);
    holdfast(&format!("node remove {west_a} --node {west_b}"));
    east.kill(a);
    west.kill(a);
    holdfast(&format!("standby switchover --to {west_b}"));
    increment_all(&west, "2");

    // The target's mirror stages a move and loses its source. Only then does its sibling hand off.
    let before = keys(&west, b);
    east.kill(b);
    west.client(b).ok(&migrate("8001 16383", west.id(c)));
    west.wait("the hand-off", |west| keys(west, b) < before);
    east.wait("the staging", |east| {
        words(&east.client(c).run("CLUSTER GETHELDSLOTS")).contains("8001-16383")
    });
    west.kill(c);
    east.kill(c);
    east.start(c);
    east.start(b);
    east.wait("the mirrored hand-off", |east| {
        keys(east, b) == keys(&west, b)
    });
    west.kill(b);
    holdfast(&format!("standby promote --to {east_b}"));
    increment_all(&east, "3");
    assert_eq!(keys(&east, c), keys(&east, b).map(|it| KEYS - it));
}
