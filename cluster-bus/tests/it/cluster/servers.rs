//! Which nodes come to know each other: those of a cluster, or those of one durable server.

use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{BusConfig, Membership};

/// `memberships`: `None` is a node of a cluster.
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

/// Each node greets each other one, again and again.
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

/// A node is in two lists by mistake.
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

/// A machine may have another address for its own name than the one by which others come.
#[test]
fn a_node_that_greets_itself_keeps_its_address() {
    let mut world = world(&[Some(Membership::Free([1; 20])); 2]);
    greet(&mut world);
    let before = world.buses[0].myself().ip;
    world.networks.insert((0, 0), "127.0.1.1");
    greet(&mut world);
    world.meet(0, 0);
    world.run(1000);
    assert_eq!(world.buses[0].myself().ip, before);
}

/// A typo in a list, or `CLUSTER MEET` with a wrong address.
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

/// The free one would tell each of the other's claim to all slots.
#[test]
fn a_free_node_comes_to_one_of_two_servers_only() {
    let [a, b] = [0, 1].map(|n| Some(Membership::Server(shard(n))));
    let mut world = world(&[a, b, Some(Membership::Free([1; 20]))]);
    greet(&mut world);
    assert!(!knows(&world, 0, 1) && !knows(&world, 1, 0));
    assert!(knows(&world, 2, 0) != knows(&world, 2, 1));
}

/// Each may have its disk back from a backup, or another address.
#[test]
fn members_that_know_each_other_talk_whatever_they_say_they_are() {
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
