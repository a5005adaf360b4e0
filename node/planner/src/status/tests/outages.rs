//! Reports about nodes that have stopped, or are about to.

use super::*;
use crate::redundancy::ok_to_stop;

fn make_plain(report: &mut NodeReport) {
    report.me.is_durable = false;
    report.logs.clear();
}

#[test]
fn the_headline_says_what_is_served_and_what_can_fail() {
    let one = |nodes| World::cluster(&[nodes]);
    let standalone = |nodes| server(one(nodes), nodes);
    for (world, expected) in [
        (
            cluster(),
            "all 16384 slots are served; any one node can fail",
        ),
        (
            one("a1 b1 c1 d1 e1"),
            "all 16384 slots are served; any 2 nodes can fail",
        ),
        (
            cluster().without("b1"),
            "all 16384 slots are served; PROBLEM",
        ),
        (
            cluster().without("a1"),
            "8192 of 16384 slots are served; PROBLEM",
        ),
        (cluster().without("a1 b2"), "PROBLEM"),
        (server(one("a1"), ""), "the server is serving"),
        (
            standalone("a1 b1 w1"),
            "the server is serving; any one node can fail",
        ),
        (standalone("a1 b1 w1").without("b1"), "PROBLEM"),
    ] {
        let status = Status::of(&world.observe());
        let problem = status.problems.first().map_or("", |it| &it.message);
        assert_eq!(status.headline, expected.replace("PROBLEM", problem));
    }
}

#[test]
fn a_stopped_node_keeps_its_role_and_is_down_since_its_last_contact() {
    let world = cluster().without("a1").with_all(|report| {
        let silent_ms = if report.me.id == "b2" { 3000 } else { 5000 };
        for peer in &mut report.peers {
            peer.silent_ms = Some(silent_ms);
        }
    });
    let nodes = Status::of(&world.with_empty("c1").observe()).nodes;
    assert_eq!(
        Vec::from_iter(
            nodes
                .iter()
                .map(|it| (&*it.id, it.role, it.down_ms, it.lag))
        ),
        [
            ("a1", Role::Primary, Some(3000), None),
            ("b1", Role::Replica, None, None),
            ("b2", Role::Primary, None, Some(0)),
            ("a2", Role::Replica, None, Some(0)),
            ("w1", Role::Witness, None, Some(0)),
            ("c1", Role::Spare, None, None),
        ]
    );
}

#[test]
fn a_stopped_node_may_be_given_up_unless_it_may_have_the_only_copy() {
    for (stopped, node, expected) in [
        ("b1", "b1", "node replace b1:6379"),
        ("a1", "a1", "only copy"),
        ("a1 b1 w1", "w1", "only copy"),
        ("a1 b1 w1 b2", "b2", "node replace b2:6379"),
        ("w3", "w3", "node remove w3:6379"),
        // The members that answer show that `w3` is not their witness.
        ("a1 w3", "w3", "node remove w3:6379"),
        ("a1 b1 w1 w3", "w3", "only copy"),
    ] {
        let world = World::cluster(&["a1 b1 w1", "a2 b2 w2"]).with_empty("w3");
        let status = Status::of(&world.met("w3").without(stopped).observe());
        let mut down = status.problems.iter().filter(|it| it.kind == "node_down");
        let problem = down.find(|it| it.node == Some(address(node))).unwrap();
        assert!(problem.remedy.contains(expected), "{stopped}: {problem:?}");
    }
}

#[test]
fn nodes_may_stop_if_their_own_shards_keep_serving_or_have_no_data() {
    let mixed = || World::cluster(&["a1 b1 w1", "c1"]).with("c1", make_plain);
    let empty = || World::default().with_empty("c1");
    for (world, stopping, refusal) in [
        (cluster(), "a1 a2", None),
        (cluster(), "a1 w1", Some("needs a majority")),
        (cluster().without("b1"), "w1", Some("because b1:6379")),
        (cluster().without("a1"), "b1", Some("has no primary")),
        (cluster().without("a1"), "a2", None),
        (mixed(), "c1", Some("is not durable")),
        (mixed(), "b1", None),
        (empty(), "c1", None),
        (
            empty().with("c1", |it| it.usage.keys = 1),
            "c1",
            Some("would stop"),
        ),
        (server(empty(), ""), "c1", Some("would stop")),
    ] {
        let cluster = world.observe();
        let nodes = Vec::from_iter(stopping.split(' ').map(|id| &cluster.nodes[id]));
        match (ok_to_stop(&cluster, &nodes).err(), refusal) {
            (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
            (found, _) => assert_eq!(found.as_deref(), refusal, "{stopping}"),
        }
    }
}

#[test]
fn the_old_nodes_of_a_migrated_shard_are_a_shard_only_while_they_own_slots() {
    for (owner, expected) in [
        ("a1", &["s-a1", "s-d1"][..]),
        ("c1", &["ps-a1", "s-d1", "s-a1"]),
    ] {
        let world = World::cluster(&["a1 b1 w1", "d1"]).with_empty("c1 c2");
        let world = world.with("d1", make_plain).with_all(|it| {
            if it.me.zone == "c" {
                make_plain(it);
                it.me.shard = "s-a1".into();
            }
            if it.me.shard == "s-a1" {
                it.me.is_primary = it.me.id == owner;
                it.me.slots = Vec::from_iter(it.me.is_primary.then_some((0, 8191)));
                for log in &mut it.logs {
                    log.slots.clone_from(&it.me.slots);
                }
            }
        });
        let shards = world.observe().shards;
        assert_eq!(Vec::from_iter(shards.iter().map(|it| &*it.id)), expected);
        assert_eq!(shards[0].primary.as_deref(), Some(owner));
        assert_eq!(shards[0].member("c2").is_some(), owner == "c1");
    }
}

#[test]
fn a_ready_node_has_the_state_that_its_primary_reports() {
    use crate::Condition::{Behind, Diverged, Down};
    for (seen, expected) in [
        (Down, State::Isolated),
        (Behind, State::Unready(Behind.into())),
        // Only the node itself reports that its data differs.
        (Diverged, State::Up),
    ] {
        let mut cluster = World::cluster(&["a1 b1 w1"]).observe();
        let members = &mut cluster.shards[0].log.members;
        let member = members.iter_mut().find(|it| it.id == "b1").unwrap();
        member.condition = seen.into();
        let nodes = Status::of(&cluster).nodes;
        let node = nodes.iter().find(|it| it.id == "b1").unwrap();
        assert_eq!(node.state, expected);
    }
}
