//! A primary that comes back after others have gone on without it, and primaries without slots.

use super::{cluster, follows, hear_ping, keeps_keys, lead, seen, take_over};
use crate::world::{World, config, name};
use holdfast_cluster_bus::{BusConfig, Failover, Hindrance};
use holdfast_ids::SlotSet;

/// Nobody has voted for what the old primary claims. All that was written since would be lost.
#[test]
fn an_elected_replica_stays_although_its_old_primary_has_taken_the_same_epoch() {
    let mut world = cluster(3, &[0], config);
    world.buses[1].bump_epoch();
    world.run(1000);
    world.cut = [(0, 1), (0, 2), (0, 3)].into();
    // As for a slot that has come to it by hand.
    assert!(world.buses[0].bump_epoch().1);
    world.run(8000);
    assert_eq!(world.owner(1, 0), Some(3));
    assert_eq!(seen(&world, 1, 3).epoch, world.buses[0].myself().epoch);
    world.cut.clear();
    world.run(10_000);
    world.agreed(0, 3);
    follows(&world, 0, 3);
}

/// The same with a third node that has taken that epoch, too. Of two such primaries one takes the next
/// one, which would be above that of the election.
#[test]
fn a_primary_that_is_back_gives_way_before_it_takes_another_epoch() {
    let mut world = cluster(3, &[0], config);
    world.buses[1].bump_epoch();
    world.run(1000);
    world.cut = [(0, 1), (0, 2), (0, 3)].into();
    for n in [0, 2] {
        assert!(world.buses[n].bump_epoch().1);
    }
    let epochs = [0, 2].map(|n| world.buses[n].myself().epoch);
    assert_eq!(epochs[0], epochs[1]);
    world.run(100);
    world.kill(0);
    world.run(8000);
    assert_eq!(world.owner(1, 0), Some(3));
    // It hears that one first.
    world.cut = [(0, 1), (0, 3)].into();
    world.restart(0);
    world.run(1000);
    world.cut.clear();
    world.run(10_000);
    world.agreed(0, 3);
    follows(&world, 0, 3);
}

/// It hears of a newer epoch before it hears whose that is. Then an operator gives it a slot that
/// nobody has. Under an epoch above that one it would take all others back.
#[test]
fn a_primary_that_is_back_does_not_outbid_its_successor_for_an_added_slot() {
    let mut world = cluster(3, &[0], config);
    world.buses[1].bump_epoch();
    world.run(1000);
    // From its start on it does not know whom others have forgotten.
    world.kill(0);
    world.restart(0);
    world.run(5000);
    let slot = SlotSet::from_ranges([(5, 5)]);
    world.buses[0].del_slots(&slot);
    world.run(1000);
    world.cut = [(0, 1), (0, 2), (0, 3)].into();
    world.run(8000);
    assert_eq!(world.owner(1, 6), Some(3));

    let (other, newest) = (seen(&world, 2, 1), seen(&world, 2, 3).epoch);
    hear_ping(&mut world, 0, &other, newest);
    world.buses[0].add_slots(&slot, world.now).unwrap();
    assert!(world.buses[0].myself().epoch <= newest);
    world.cut.clear();
    world.run(10_000);
    world.agreed(6, 3);
}

/// The same with its first slots. It takes an epoch for them only later, since they may be those of
/// a node that is down and that it has never heard.
#[test]
fn nor_does_it_for_the_first_slots_that_it_was_given() {
    let mut world = World::new(6, config);
    for n in 0..4 {
        let first = n as u16 * 4096;
        let slots = SlotSet::from_ranges([(first, (first + 4095).min(16_382))]);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    (1..4).for_each(|n| world.meet(0, n));
    world.run(10_000);
    world.kill(3);
    world.run(5000);
    (4..6).for_each(|n| world.meet(0, n));
    world.run(5000);

    let (slot, now) = (SlotSet::from_ranges([(16_383, 16_383)]), world.now);
    world.buses[5].add_slots(&slot, now).unwrap();
    world.buses[5].ping_all(now);
    world.settle();
    world.buses[4].replicate(&name(5), true).unwrap();
    world.offsets[5] = 100;
    world.run(1000);
    world.starved.insert(5);
    world.run(10_000);
    assert_eq!(world.owner(1, 16_383), Some(4));

    let newest = seen(&world, 1, 4).epoch;
    for n in 0..3 {
        let other = seen(&world, 4, n);
        hear_ping(&mut world, 5, &other, newest);
    }
    let now = world.now;
    world.buses[5].on_tick(now);
    assert!(world.buses[5].myself().epoch < newest);
    world.starved.clear();
    world.run(10_000);
    world.agreed(16_383, 4);
}

/// Two primaries of a shard have failed, one after the other. The first one is back, and tells the
/// second one whom it follows. That node itself cannot be reached. Both would serve the slots.
#[test]
fn a_primary_that_is_back_believes_who_tells_of_its_successor() {
    let mut world = cluster(3, &[0, 0], config);
    for (old, next) in [(0, 3), (3, 4)] {
        world.kill(old);
        world.run(8000);
        assert_eq!(world.owner(1, 0), Some(next));
    }
    world.restart(0);
    world.run(6000);
    assert_eq!(world.sources[0], Some(4));

    // It hears that one before all others.
    world.cut = [(1, 3), (2, 3), (3, 4)].into();
    world.restart(3);
    world.run(500);
    world.cut = [(3, 4)].into();
    world.run(10_000);
    world.agreed(0, 4);
    assert_eq!(world.sources[3], Some(4));
}

/// While it was away a node has come to its shard, and leads that now. It hears so from others
/// first. These do not say of which shard that node is. Its own copy may be the last but one.
#[test]
fn a_primary_that_is_back_keeps_its_keys_until_its_successor_is_heard() {
    let mut world = cluster(3, &[0, 1], |n| BusConfig {
        allow_replica_migration: false,
        ..config(n)
    });
    world.kill(0);
    world.run(8000);
    world.agreed(0, 3);
    world.buses[4].replicate(&name(3), false).unwrap();
    world.run(3000);
    let now = world.now;
    world.buses[4].fail_over(Failover::Agreed, now).unwrap();
    world.run(3000);
    world.agreed(0, 4);

    world.cut.insert((0, 4));
    world.restart(0);
    world.run(8000);
    assert_eq!(world.owner(0, 0), Some(4));
    world.cut.clear();
    world.run(10_000);
    follows(&world, 0, 4);
    keeps_keys(&world, 0);
}

#[test]
fn a_primary_without_slots_follows_who_has_them() {
    for allowed in [true, false] {
        let mut world = cluster(3, &[0], |n| BusConfig {
            allow_replica_migration: allowed,
            ..config(n)
        });
        let all = seen(&world, 0, 0).slots;
        for slot in all.iter() {
            world.buses[1].set_importing(slot, &name(0));
            world.buses[1].assign_slot(slot, &name(1));
        }
        world.run(3000);
        world.agreed(0, 1);
        if allowed {
            follows(&world, 0, 1);
            follows(&world, 3, 1);
        } else {
            assert_eq!(world.sources[0], None);
            follows(&world, 3, 0);
        }
    }
}

/// The shard has taken its place. The way back needs a copy outside of the shard.
#[test]
fn a_primary_without_slots_follows_a_durable_shard_as_well() {
    for allowed in [true, false] {
        let mut world = World::new(4, |n| BusConfig {
            quorum: n == 3,
            allow_replica_migration: allowed,
            ..config(n)
        });
        let halves = [(0, 8191), (8192, 16_383)].map(|half| SlotSet::from_ranges([half]));
        for (n, slots) in halves.iter().enumerate() {
            world.buses[n].add_slots(slots, world.now).unwrap();
        }
        world.meet_all();
        let now = world.now;
        world.buses[3].set_followed(true, now);
        lead(&mut world, 3, SlotSet::new());
        world.run(12_000);
        world.buses[2].replicate(&name(0), true).unwrap();
        world.run(3000);
        follows(&world, 2, 0);

        let [slots, _] = halves;
        lead(&mut world, 3, slots);
        world.run(3000);
        world.agreed(0, 3);
        if allowed {
            follows(&world, 0, 3);
            follows(&world, 2, 3);
            keeps_keys(&world, 0);
        } else {
            assert_eq!(world.sources[0], None);
            follows(&world, 2, 0);
        }
    }
}

/// Its successor has given a slot to another shard meanwhile. It hears of that last.
#[test]
fn a_primary_that_is_back_stays_in_its_shard() {
    for allowed in [true, false] {
        let mut world = cluster(3, &[0], |n| BusConfig {
            allow_replica_migration: allowed,
            ..config(n)
        });
        world.kill(0);
        world.run(8000);
        world.agreed(0, 3);
        let slots = SlotSet::from_ranges([(5, 5)]);
        world.buses[3].grant(&slots, &name(1));
        let now = world.now;
        assert!(world.buses[1].take_granted(&slots, now));
        world.run(1500);
        world.agreed(5, 1);

        world.cut = [(0, 1), (0, 2)].into();
        world.restart(0);
        world.run(1500);
        world.cut.clear();
        world.run(10_000);
        world.agreed(5, 1);
        world.agreed(6, 3);
        follows(&world, 0, 3);
    }
}

/// Nobody's claims say who leads it.
#[test]
fn a_shard_without_slots_has_one_primary() {
    let mut world = World::new(5, config);
    for (n, slots) in [(0, 5999), (6000, 11_999), (12_000, 16_383)]
        .into_iter()
        .enumerate()
    {
        let slots = SlotSet::from_ranges([slots]);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    world.meet_all();
    world.run(12_000);
    // It has the newer epoch of the two.
    assert!(seen(&world, 0, 3).epoch > seen(&world, 0, 4).epoch);
    world.buses[3].replicate(&name(4), true).unwrap();
    world.run(3000);
    follows(&world, 3, 4);
    // It leaves, and its primary stays.
    assert!(world.buses[3].replicate_no_one());
    world.run(3000);
    assert_eq!(world.sources[3..], [None; 2]);

    world.buses[3].replicate(&name(4), true).unwrap();
    world.run(3000);
    take_over(&mut world, 3);
    world.run(3000);
    follows(&world, 4, 3);
}

/// The old primary has given its slots up, and hears late that its replica leads. Until then both
/// say that they are primaries.
#[test]
fn two_nodes_without_slots_do_not_follow_each_other() {
    let mut world = cluster(3, &[0], config);
    let all = seen(&world, 0, 0).slots;
    world.buses[0].del_slots(&all);
    world.run(3000);
    world.cut.insert((0, 3));
    take_over(&mut world, 3);
    world.run(500);
    world.cut.clear();
    world.run(5000);
    assert_eq!([world.sources[0], world.sources[3]], [Some(3), None]);
}

/// Node 0 took a slot and failed before anybody heard of that. When it is back, its successor,
/// node 3, has the other slots. It goes on with that one, under a newer epoch, until it leaves as
/// well: it has just gone to node 1.
fn left_without_slots() -> World {
    let mut world = cluster(3, &[0], config);
    let slot = SlotSet::from_ranges([(8000, 8000)]);
    world.buses[1].grant(&slot, &name(0));
    world.cut = [(0, 1), (0, 2), (0, 3)].into();
    let now = world.now;
    assert!(world.buses[0].take_granted(&slot, now));
    world.settle();
    world.kill(0);
    world.cut.clear();
    world.buses[1].end_grant(&slot);
    world.run(8000);
    world.agreed(0, 3);
    world.agreed(8000, 1);

    world.restart(0);
    world.run(10_000);
    world.agreed(0, 3);
    world.agreed(8000, 0);
    let epochs = [0, 3].map(|n| seen(&world, 1, n).epoch);
    assert!(epochs[0] > epochs[1], "{epochs:?}");

    world.buses[0].grant(&slot, &name(1));
    let now = world.now;
    assert!(world.buses[1].take_granted(&slot, now));
    world
}

/// If others took its word for an old one, nobody would vote for it later.
#[test]
fn whoever_is_left_without_slots_is_known_as_a_replica_whatever_its_epoch_was() {
    let mut world = left_without_slots();
    world.run(3000);
    world.agreed(8000, 1);
    follows(&world, 0, 3);
}

/// It fails before it can say whom it follows. A durable shard that follows this one has to find
/// the node with the slots.
#[test]
fn whoever_has_the_slots_leads_the_shard_whatever_the_epochs_are() {
    let mut world = left_without_slots();
    world.kill(0);
    world.run(3000);
    let [old, next] = [0, 3].map(|node| {
        let node = seen(&world, 1, node);
        (node.ip, node.port)
    });
    assert_eq!(world.buses[1].successor_of(&old.0, old.1), Some(next));
}

/// They are nowhere else. It would replace them by the data of the node that has its last slot.
#[test]
fn a_primary_without_slots_keeps_keys_that_come_to_it_by_hand() {
    let mut world = cluster(3, &[0], config);
    // The primary has told its replica.
    for node in [0, 3] {
        assert!(world.buses[node].set_importing(8000, &name(1)));
    }
    let all = seen(&world, 0, 0).slots;
    for slot in all.iter() {
        world.buses[2].set_importing(slot, &name(0));
        world.buses[2].assign_slot(slot, &name(2));
    }
    world.run(3000);
    world.agreed(0, 2);
    assert_eq!(world.sources[0], None);
    follows(&world, 3, 0);

    world.buses[0].assign_slot(8000, &name(0));
    world.run(3000);
    world.agreed(8000, 0);
}

/// The slot came to its successor. The old owner says first that it has it no more. A new epoch
/// would bring all slots back, and what was written since the election would be lost.
#[test]
fn a_primary_that_is_back_takes_no_slot_that_was_to_come_to_it() {
    let mut world = cluster(3, &[0], config);
    assert!(world.buses[0].set_importing(8000, &name(1)));
    world.run(200);
    world.kill(0);
    world.run(8000);
    world.agreed(0, 3);
    assert!(world.buses[3].set_importing(8000, &name(1)));
    world.buses[3].assign_slot(8000, &name(3));
    world.run(1000);
    world.restart(0);
    world.run(6000);
    world.agreed(0, 3);
    world.agreed(8000, 3);
    follows(&world, 0, 3);
}

/// The same if its network comes later than it. The first word that it hears is the old owner's.
#[test]
fn a_primary_that_hears_nobody_at_first_takes_no_slot_that_was_to_come_to_it() {
    let mut world = cluster(3, &[0], |n| BusConfig {
        node_timeout_ms: 5000,
        ..config(n)
    });
    assert!(world.buses[0].set_importing(8000, &name(1)));
    world.run(200);
    world.kill(0);
    while world.owner(1, 0) != Some(3) {
        world.run(100);
    }
    assert!(world.buses[3].set_importing(8000, &name(1)));
    world.buses[3].assign_slot(8000, &name(3));
    world.run(1000);
    world.agreed(8000, 3);

    let reconnect = |world: &mut World, nodes: std::ops::Range<usize>, on: bool| {
        for bus in &mut world.buses[nodes] {
            bus.hinder(Hindrance::NoReconnection(!on));
        }
    };
    world.restart(0);
    reconnect(&mut world, 0..4, false);
    world.run(3000);
    reconnect(&mut world, 1..2, true);
    world.run(300);
    reconnect(&mut world, 0..4, true);
    world.run(10_000);
    world.agreed(0, 3);
    world.agreed(8000, 3);
    follows(&world, 0, 3);
}

/// None of the voters has heard it since their start. It has no log for that.
#[test]
fn voters_that_have_started_again_elect_the_replica_of_a_primary_that_stays_down() {
    for replica_starts_again in [false, true] {
        let mut world = cluster(3, &[0], |n| BusConfig {
            replica_validity_factor: 0,
            ..config(n)
        });
        let started = if replica_starts_again { 1..4 } else { 1..3 };
        for n in [0].into_iter().chain(started.clone()) {
            world.kill(n);
        }
        started.for_each(|n| world.restart(n));
        world.run(20_000);
        world.agreed(0, 3);
    }
}
