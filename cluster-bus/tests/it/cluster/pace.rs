//! Counts the work of a node while many others change at once.

use super::{owning, quorum};
use crate::world::{World, name};
use holdfast_cluster_bus::wire::MessageType;
use holdfast_cluster_bus::{BusConfig, CommittedShard};
use holdfast_ids::{SETTLED, ShardRole};
use std::collections::BTreeSet;

/// Shard `s` has the nodes `s` and `s + SHARDS`.
const SHARDS: usize = 8;

fn publish(world: &mut World, n: usize, primary: usize) {
    let first = (n % SHARDS * 2048) as u16;
    let mut log = owning(n % SHARDS, first, first + 2047, SETTLED);
    if n != primary {
        log = CommittedShard {
            role: ShardRole::Replica,
            primary: Some(name(primary)),
            ..log
        };
    }
    world.buses[n].set_followed(n == primary, world.now);
    world.buses[n].set_self(log, world.now);
}

fn cluster() -> World {
    let mut world = World::new(2 * SHARDS, quorum);
    (0..2 * SHARDS).for_each(|n| publish(&mut world, n, n % SHARDS));
    world.meet_all();
    world.run(4000);
    world
}

/// Returns the actions of node 0 during `run`.
fn actions(world: &mut World, run: impl Fn(&mut World)) -> Vec<String> {
    world.log = Some(Vec::new());
    run(world);
    let mut log = world.log.take().unwrap();
    log.retain(|it| it.starts_with("0 "));
    log
}

#[test]
fn simultaneous_failovers_share_views_and_do_not_collide() {
    let mut world = cluster();
    let (version, successors) = (world.buses[0].view_version(), SHARDS + 1..2 * SHARDS);
    for n in successors.clone() {
        world.kill(n - SHARDS);
        publish(&mut world, n, n);
    }
    let epochs = successors.clone().map(|n| world.buses[n].myself().epoch);
    assert_eq!(BTreeSet::from_iter(epochs).len(), successors.len());
    world.settle();
    assert_eq!(world.buses[0].view_version(), version + 1);
    world.run(100);
    assert_eq!(world.buses[0].view_version(), version + 2);
    world.agreed(16383, 2 * SHARDS - 1);

    // An operator's change does not wait for the interval between saves.
    world.buses[0].forget(&name(1), world.now).unwrap();
    world.run(100);
    assert!(!world.disks[0].contains(&name(1).to_string()));
}

#[test]
fn claims_that_are_not_saved_cause_no_sync() {
    let mut world = cluster();
    world.kill(0);
    world.restart(0);
    let actions = actions(&mut world, |it| it.run(200));
    assert!(world.buses[0].slot_claims().get(16383).is_some());
    assert!(!actions.iter().any(|it| it.contains("sync: true")));
}

#[test]
fn only_a_node_that_cannot_reach_a_successor_is_told_by_all() {
    let mut world = cluster();
    world.cut.insert((0, SHARDS + 1));
    world.kill(1);
    publish(&mut world, SHARDS + 1, SHARDS + 1);
    world.buses[2].reset_stats();
    world.run(2 * quorum(0).node_timeout_ms);
    world.agreed(2048, SHARDS + 1);
    let updates = world.buses[2].stats().received[MessageType::Update as usize];
    assert!(updates < SHARDS as u64 / 2, "{updates}");
}

#[test]
fn each_lost_node_is_dialed_less_often_if_many_are_lost() {
    let dials = |lost: usize| {
        let mut world = cluster();
        (1..=lost).for_each(|n| world.kill(n));
        let actions = actions(&mut world, |it| it.run(2000));
        let is_dial = |it: &&String| it.starts_with("0 Connect") && it.contains("port: 17001");
        actions.iter().filter(is_dial).count()
    };
    let (alone, among_many) = (dials(1), dials(SHARDS - 1));
    assert!(alone >= 15, "{alone}");
    assert!((4..=5).contains(&among_many), "{among_many}");
}

#[test]
fn gossip_about_recent_pongs_replaces_most_pings() {
    const NODES: usize = 24;
    let mut world = World::new(NODES, |n| BusConfig {
        node_timeout_ms: BusConfig::default().node_timeout_ms,
        ..quorum(n)
    });
    world.meet_all();
    world.run(20_000);
    world.buses.iter_mut().for_each(|it| it.reset_stats());
    world.run(20_000);
    let pings = world
        .buses
        .iter()
        .map(|it| it.stats().received[MessageType::Ping as usize]);
    let pings_per_node = pings.sum::<u64>() / NODES as u64;
    assert!(pings_per_node < 35, "{pings_per_node}");
}
