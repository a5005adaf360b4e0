//! Tests for which unknown nodes are accepted after `MEET`. Two nodes may connect only if they
//! belong to the same cluster or the same durable server (a Raft-replicated shard that appears
//! standalone).

use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{BusConfig, Membership};

/// Builds one node per membership. `None` creates a cluster node.
fn world(memberships: &[Option<Membership>]) -> World {
    let mut world = World::new(memberships.len(), |n| BusConfig {
        server: memberships[n].is_some(),
        quorum: memberships[n].is_some(),
        ..config(n)
    });
    for (bus, membership) in world.buses.iter_mut().zip(memberships) {
        bus.set_membership(membership.unwrap_or_default());
    }
    world
}

/// Has every node repeatedly send `MEET` to every other node.
fn greet(world: &mut World) {
    for _ in 0..10 {
        for a in 0..world.buses.len() {
            for b in (0..world.buses.len()).filter(|b| *b != a) {
                world.meet(a, b);
            }
        }
        world.run(1000);
    }
}

fn knows(world: &World, a: usize, b: usize) -> bool {
    let seen = world.buses[a].node(&name(b));
    seen.is_some_and(|node| !node.handshake)
}

#[test]
fn free_nodes_come_to_know_each_other_and_the_members_of_a_server() {
    let server = Membership::Server(shard(0));
    let mut world = world(&[
        Some(server),
        Some(Membership::Free([1; 20])),
        Some(Membership::Free([1; 20])),
    ]);
    greet(&mut world);
    for (a, b) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
        assert!(knows(&world, a, b), "{a} {b}");
    }
    let seen = world.buses[1].node(&name(0)).expect("it is known");
    assert_eq!(seen.membership, server);
}

/// Nodes that have not joined a durable server yet (`Free`) must connect only if they are
/// configured with the same node list. That keeps two servers apart even if one node appears in
/// both lists by mistake.
#[test]
fn free_nodes_with_other_lists_stay_apart() {
    let lists = [1, 1, 2].map(|n| Some(Membership::Free([n; 20])));
    let mut world = world(&lists);
    greet(&mut world);
    assert!(knows(&world, 0, 1) && knows(&world, 1, 0));
    for (a, b) in [(0, 2), (2, 0), (1, 2), (2, 1)] {
        assert!(!knows(&world, a, b), "{a} {b}");
    }
}

/// A node that meets itself must keep its address. A machine's own hostname may resolve to a
/// different address than the one that its peers use.
#[test]
fn node_that_meets_itself_keeps_its_address() {
    let mut world = world(&[Some(Membership::Free([1; 20])); 2]);
    greet(&mut world);
    let before = world.buses[0].myself().ip;
    world.networks.insert((0, 0), "127.0.1.1");
    greet(&mut world);
    world.meet(0, 0);
    world.run(1000);
    assert_eq!(world.buses[0].myself().ip, before);
}

/// A cluster and a durable server must not connect, even after a typo in a node list or a
/// `CLUSTER MEET` with the wrong address.
#[test]
fn a_cluster_and_a_durable_server_stay_apart() {
    for membership in [Membership::Free([1; 20]), Membership::Server(shard(1))] {
        let mut world = world(&[None, Some(membership), None]);
        greet(&mut world);
        assert!(knows(&world, 0, 2) && knows(&world, 2, 0));
        for (a, b) in [(0, 1), (1, 0), (2, 1), (1, 2)] {
            assert!(!knows(&world, a, b), "{a} {b}");
        }
    }
}

/// A node that has not joined a durable server yet (`Free`) and is contacted by two of them must
/// connect to only one. Each server claims all slots, and a node connected to both would relay
/// those conflicting claims between them.
#[test]
fn free_node_joins_only_one_of_two_servers() {
    let [a, b] = [0, 1].map(|n| Some(Membership::Server(shard(n))));
    let mut world = world(&[a, b, Some(Membership::Free([1; 20]))]);
    greet(&mut world);
    assert!(!knows(&world, 0, 1) && !knows(&world, 1, 0));
    assert!(knows(&world, 2, 0) != knows(&world, 2, 1));
}

/// Nodes that already know each other must stay connected even if they come to advertise different
/// durable servers. The check applies only to unknown nodes, because a known node may have had its
/// disk restored from a backup, or may have a new address.
#[test]
fn known_nodes_stay_connected_regardless_of_membership() {
    let mut world = world(&[
        Some(Membership::Free([1; 20])),
        Some(Membership::Free([1; 20])),
    ]);
    greet(&mut world);
    world.buses[0].set_membership(Membership::Server(shard(0)));
    world.buses[1].set_membership(Membership::Server(shard(1)));
    world.run(10_000);
    assert!(
        world
            .buses
            .iter()
            .all(|bus| bus.nodes().iter().all(|node| node.connected))
    );
}

const PUBLIC: [&str; 3] = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];

fn behind_nat() -> World {
    let mut world = world(&[Some(Membership::Server(shard(0))); 3]);
    world.translated = (0..).zip(PUBLIC.map(|it| [it, "198.51.100.1"])).collect();
    greet(&mut world);
    world
}

#[track_caller]
fn assert_addresses(world: &World, expected: [&str; 3]) {
    for bus in &world.buses {
        assert_eq!([0, 1, 2].map(|n| bus.node(&name(n)).unwrap().ip), expected);
    }
}

#[test]
fn nodes_behind_nat_keep_the_addresses_at_which_they_are_reached() {
    let mut world = behind_nat();
    world.kill(1);
    world.run(5000);
    world.restart(1);
    for _ in 0..100 {
        world.run(100);
        assert_addresses(&world, PUBLIC);
    }
}

#[test]
fn a_node_moves_to_its_source_address_if_its_former_one_is_silent() {
    let mut world = behind_nat();
    world.kill(1);
    world.translated.insert(1, ["192.0.2.9"; 2]);
    world.restart(1);
    world.run(2000);
    assert_addresses(&world, [PUBLIC[0], "192.0.2.9", PUBLIC[2]]);
}

#[test]
fn a_node_prefers_an_address_that_needs_no_translation() {
    let mut world = behind_nat();
    world.kill(1);
    world.translated.insert(0, ["10.0.0.1", "198.51.100.1"]);
    world.networks.insert((1, 0), "10.0.0.1");
    world.restart(1);
    world.meet(1, 0);
    world.run(3000);
    assert_eq!(world.buses[2].node(&name(0)).unwrap().ip, PUBLIC[0]);
    assert_eq!(world.buses[0].myself().ip, "10.0.0.1");
}
