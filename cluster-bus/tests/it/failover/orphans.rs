//! Tests of which primaries receive a spare replica, and which shards can spare one.

use super::{cluster, follows};
use crate::world::{World, config, name};
use holdfast_cluster_bus::BusConfig;
use holdfast_ids::SlotSet;

#[test]
fn failed_replicas_do_not_count_towards_the_barrier() {
    let mut world = cluster(3, &[1, 2, 2, 2], |n| BusConfig {
        migration_barrier: 2,
        ..config(n)
    });
    world.kill(3);
    world.kill(6);
    world.run(14_000);
    follows(&world, 4, 2);
    world.restart(6);
    world.run(4000);
    follows(&world, 4, 1);
    follows(&world, 5, 2);
}

#[test]
fn a_replica_that_an_operator_moved_does_not_return() {
    let mut world = cluster(3, &[1, 2], config);
    world.buses[3].replicate(&name(2), false).unwrap();
    world.run(14_000);
    follows(&world, 3, 2);
    follows(&world, 4, 2);
}

#[test]
fn a_failed_primary_receives_no_replica() {
    let mut world = cluster(3, &[1, 2, 2], |n| BusConfig {
        require_full_coverage: false,
        ..config(n)
    });
    world.kill(1);
    world.kill(3);
    world.run(14_000);
    assert!(world.buses[4].is_ok());
    follows(&world, 4, 2);
}

#[test]
fn a_new_shard_receives_a_replica_once_it_has_slots() {
    let mut world = cluster(3, &[2, 2, 2], config);
    assert!(world.buses[5].replicate_no_one());
    world.run(8000);
    follows(&world, 3, 2);
    let slot = SlotSet::from_ranges([(0, 0)]);
    world.buses.iter_mut().for_each(|bus| bus.del_slots(&slot));
    world.buses[5].add_slots(&slot, world.now).unwrap();
    world.run(10_000);
    follows(&world, 3, 5);
    follows(&world, 4, 2);
}

#[test]
fn a_shard_that_got_its_slots_just_before_the_first_replicas_receives_none() {
    let mut world = World::new(4, config);
    world.meet_all();
    world.run(12_000);
    // The future replicas do not tick between learning of the slots and becoming replicas.
    world.starved.extend([2, 3]);
    for (n, range) in [(0, 8191), (8192, 16383)].into_iter().enumerate() {
        let slots = SlotSet::from_ranges([range]);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    world.run(1200);
    world.starved.clear();
    world.settle();
    for replica in [2, 3] {
        assert_eq!(world.owner(replica, 16383), Some(1));
        world.buses[replica].replicate(&name(0), true).unwrap();
    }
    world.settle();
    world.run(14_000);
    assert!(world.buses[2].is_ok());
    follows(&world, 2, 0);
    follows(&world, 3, 0);
}
