//! Tests for what the bus reports to its driver: links, view versions and other shards.

use super::{three_shards, two_quorum_shards};
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{Action, Bus, LinkView, NodesConf, Now};

/// Restores node 0 from a `nodes.conf` that also has the lines `others`.
fn restored(others: &str) -> (Bus, Now) {
    let myself = "127.0.0.1:7000@17000 myself,master - 0 0 0 connected";
    let conf = NodesConf::parse(&format!("{} {myself}\n{others}", name(0))).unwrap();
    let now = World::new(0, config).now;
    (Bus::restore(config(0), &conf, 1, now), now)
}

#[test]
fn links_report_direction_creation_time_and_queue() {
    let mut world = World::settled(2, config);
    world.kill(1);
    world.restart(1);
    world.run(100);
    let created_unix_ms = world.now.unix_ms;
    world.run(500);
    let (now, bus) = (world.now, &mut world.buses[0]);
    bus.ping_all(now);
    let Some(Action::Send { link, .. }) = bus.poll_action(now) else {
        panic!("expected a ping");
    };
    bus.on_send_queue(link, 123);
    let expected = [(false, 123), (true, 0)].map(|(inbound, queued)| LinkView {
        inbound,
        node: name(1),
        created_unix_ms,
        queued,
    });
    assert_eq!(bus.link_views(), expected);
}

/// Forwarding links detect a new routing table by its version.
#[test]
fn view_version_rises_only_when_the_view_changes() {
    let mut world = three_shards();
    for slot in 0..2 {
        let before = world.buses[0].view_version();
        world.settle();
        assert_eq!(world.buses[0].view_version(), before);
        assert!(world.buses[0].set_migrating(slot, &name(1)));
        world.settle();
        assert!(world.buses[0].view_version() > before);
    }
}

#[test]
fn pings_from_a_known_leader_do_not_change_the_view() {
    let mut world = two_quorum_shards();
    assert!(world.buses[1].has_heard_leader());
    let versions = |world: &World| Vec::from_iter(world.buses.iter().map(Bus::view_version));
    let before = versions(&world);
    world.run(4000);
    assert_eq!(versions(&world), before);
}

/// A failed node that is known only from gossip may own slots that appear unassigned. It has no
/// shard ID in `nodes.conf`, and must remain awaited however often this node restarts.
#[test]
fn a_node_known_only_from_gossip_is_awaited_after_restarts() {
    let known = format!(",,shard-id={}", shard(1));
    for (aux, awaited) in [("", Some(name(1))), (known.as_str(), None)] {
        let line = format!("127.0.0.1:7001@17001{aux} master,fail - 0 0 0 disconnected");
        let (bus, now) = restored(&format!("{} {line}\n", name(1)));
        assert_eq!(bus.awaited(now), awaited);
        let saved = NodesConf::parse(&bus.nodes_conf(now)).unwrap();
        let myself = saved.nodes.iter().find(|node| node.id == Some(name(0)));
        assert!(myself.unwrap().shard.is_some());
        assert_eq!(
            Bus::restore(config(0), &saved, 1, now).awaited(now),
            awaited
        );
    }
}

/// If two nodes appear as primaries of one shard, slots decide first and then the config epoch. In
/// a tie, neither replaces the other.
#[test]
fn a_migration_points_to_the_current_primary_of_the_named_shard() {
    // The epoch and slots of nodes 1 and 2, and the target if the migration names node 1 or node 2.
    for (first, second, targets) in [
        ((5, " 1"), (6, ""), [1, 1]),
        ((5, " 1"), (6, " 2"), [2, 2]),
        ((6, ""), (5, ""), [1, 1]),
        ((5, ""), (5, ""), [1, 2]),
        ((5, " 1"), (5, " 2"), [1, 2]),
    ] {
        let line = |n: usize, (epoch, slots): (u64, &str)| {
            let address = format!("127.0.0.1:700{n}@1700{n},,shard-id={}", shard(1));
            format!(
                "{} {address} master - 0 0 {epoch} connected{slots}\n",
                name(n)
            )
        };
        let (mut bus, _) = restored(&(line(1, first) + &line(2, second)));
        bus.set_open_slots(&[(10, name(1)), (11, name(2))], &[]);
        let found: Vec<_> = bus.migrating().into_values().collect();
        assert_eq!(found, targets.map(name), "{first:?} {second:?}");
    }
}
