//! Clusters whose clients would not get a new primary.

use super::*;
use crate::Probe;

const UNREACHABLE: &str = "announced_address_unreachable";

#[test]
fn a_plain_shard_with_replicas_must_be_able_to_elect_one() {
    for (shards, refusing, verdict, kinds) in [
        ("a1,a2", "", Healthy, "not_durable"),
        ("a1 b1,a2 b2", "", AtRisk, "no_failover not_durable"),
        ("a1 b1,a2,a3", "a1", Healthy, "not_durable"),
        ("a1 b1,a2,a3", "b1", AtRisk, "no_failover not_durable"),
        ("a1 b1 c1,a2,a3", "b1", Healthy, "not_durable"),
    ] {
        let world = World::cluster(&Vec::from_iter(shards.split(','))).with_all(|it| {
            it.me.is_durable = false;
            it.logs.clear();
            it.refuses_failover = it.me.id == refusing;
        });
        assert!(check(world, verdict, kinds).is_settled());
    }
}

/// Returns a shard in which `nodes` announce port 1.
fn announcing(nodes: &[&str]) -> World {
    World::cluster(&["a1 b1 w1"]).with_all(|report| {
        for peer in report.peers.iter_mut().chain([&mut report.me]) {
            if nodes.contains(&peer.id.as_str()) {
                peer.port = 1;
            }
        }
    })
}

#[test]
fn a_dead_announced_address_is_a_risk_if_another_one_answers() {
    assert_eq!(announcing(&["a1"]).0.pending(), ["a1:1"]);
    assert!(announcing(&["a1", "b1"]).0.pending().is_empty());
    for (nodes, error, verdict, kinds) in [
        (&["b1"][..], "Connection refused", AtRisk, UNREACHABLE),
        (&["a1", "b1"][..], "timed out", Healthy, UNREACHABLE),
        (&["b1"][..], "invalid peer certificate", Healthy, ""),
        (&["w1"][..], "Connection refused", Healthy, ""),
    ] {
        let mut world = announcing(nodes);
        for &node in nodes {
            let (ip, report) = (node.to_owned(), Err(error.to_owned()));
            world
                .0
                .probes
                .insert(format!("{node}:1"), Probe { ip, report });
        }
        assert!(check(world, verdict, kinds).is_settled());
    }
}
