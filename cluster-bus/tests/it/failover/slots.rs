//! Tests for slots that move during a failover: who owns them afterwards, and whose keys are kept.

use super::{cluster, deliver_ping, follows, keeps_keys, lead, seen, take_over};
use crate::world::{World, config, name};
use holdfast_cluster_bus::BusConfig;
use holdfast_ids::SlotSet;

/// Builds a cluster in which node 0 has given its first ten slots to node 1. Its replicas, the last
/// nodes, know that it released the slots but not who owns them.
fn slots_given_away(primaries: usize, replicas: usize) -> (World, SlotSet) {
    let mut world = cluster(primaries, &vec![0; replicas], config);
    let slots = SlotSet::from_ranges([(0, 9)]);
    let cut = (primaries..primaries + replicas).map(|replica| (1, replica));
    world.cut.extend(cut);
    world.buses[0].grant(&slots, &name(1));
    let now = world.now;
    assert!(world.buses[1].take_granted(&slots, now));
    world.settle();
    // Bump the epoch as if node 0 had gained other slots.
    assert!(world.buses[0].bump_epoch().1);
    world.run(1000);
    assert_eq!(world.owner(0, 0), Some(1));
    assert_eq!(world.owner(primaries, 0), Some(0));
    world.lost.clear();
    (world, slots)
}

/// Reconnects the promoted replica to node 1 and checks that node 1 keeps the slots.
fn stay_where_they_went(mut world: World, slots: &SlotSet) {
    let successor = world.buses.len() - 1;
    assert!(!world.buses[successor].myself().replica);
    assert!(!world.buses[successor].myself().slots.intersects(slots));
    world.cut.clear();
    world.run(5000);
    world.agreed(0, 1);
    world.agreed(10, successor);
    assert!(world.lost.iter().all(|(n, _)| *n != 1), "the only keys");
    let left = (successor, slots.clone());
    assert!(
        world.lost.contains(&left),
        "what its primary had not deleted yet"
    );
}

/// A takeover must not claim slots that were reassigned. Otherwise the new owner would yield to the
/// greater epoch and delete the keys.
#[test]
fn a_takeover_leaves_out_slots_that_were_given_away() {
    let (mut world, slots) = slots_given_away(3, 1);
    take_over(&mut world, 3);
    world.run(1000);
    stay_where_they_went(world, &slots);
}

#[test]
fn an_election_leaves_out_slots_that_were_given_away() {
    let (mut world, slots) = slots_given_away(5, 1);
    world.kill(0);
    world.run(8000);
    stay_where_they_went(world, &slots);
}

/// A promoted replica does not claim slots that its old primary had already given away, so other
/// replicas still see those slots assigned to the dead primary. They must switch to the new primary
/// anyway.
#[test]
fn other_replicas_follow_a_successor_that_leaves_slots_out() {
    let (mut world, _) = slots_given_away(5, 2);
    world.kill(0);
    world.run(8000);
    assert_eq!(world.sources[5..], [None, Some(5)]);
    world.cut.clear();
    world.run(10_000);
    world.agreed(0, 1);
    world.agreed(10, 5);
    follows(&world, 6, 5);
}

/// An asynchronous replica's `CLUSTER FAILOVER TAKEOVER` must include the slots that its
/// Raft-replicated primary has released. This is how an operator moves a shard back to asynchronous
/// replication.
#[test]
fn takeover_includes_slots_released_by_durable_shard() {
    let mut world = World::new(2, |n| BusConfig {
        quorum: n == 0,
        ..config(n)
    });
    lead(&mut world, 0, SlotSet::full());
    world.meet_all();
    world.run(5000);
    world.buses[1].replicate(&name(0), true).unwrap();
    world.settle();
    world.offsets[0] = 100;
    world.run(3000);
    assert_eq!(world.sources[1], Some(0));

    lead(&mut world, 0, SlotSet::new());
    world.run(1000);
    take_over(&mut world, 1);
    world.run(3000);
    world.agreed(0, 1);
    world.agreed(16_383, 1);
}

/// Checks that the migrating and importing slots in the primary's RDB file replace the replica's
/// own, which may be stale.
#[test]
fn replica_takes_open_slots_from_primarys_rdb() {
    let mut world = cluster(3, &[0], config);
    let replica = &mut world.buses[3];
    assert!(replica.set_migrating(0, &name(1)));
    assert!(replica.set_importing(6000, &name(1)));
    replica.set_open_slots(&[], &[(6001, name(1))]);
    assert!(replica.migrating().is_empty());
    assert_eq!(replica.importing(), [(6001, name(1))].into());
}

/// A replica that takes over must keep the keys of a slot that was just migrated in, even if it
/// missed the claim, because no other node has them any more.
#[test]
fn takeover_keeps_keys_of_just_migrated_slots() {
    let mut world = cluster(3, &[0], config);
    let slots = SlotSet::from_ranges([(6000, 6000)]);
    world.buses[1].grant(&slots, &name(0));
    // The replica misses the claim, although it has all of its primary's data.
    world.cut.insert((0, 3));
    let now = world.now;
    assert!(world.buses[0].take_granted(&slots, now));
    world.run(1500);
    assert_eq!(world.owner(3, 6000), Some(1));
    world.kill(0);
    take_over(&mut world, 3);
    world.run(1000);
    let dropped = |(n, lost): &(usize, SlotSet)| *n == 3 && lost.intersects(&slots);
    assert!(!world.lost.iter().any(dropped));
}

/// Checks that a replica that takes over and then restarts keeps the keys of a slot that was just
/// migrated in. The slot had left this shard earlier, so `nodes.conf` listed its keys for deletion.
#[test]
fn restart_after_takeover_keeps_keys_of_just_migrated_slots() {
    let mut world = cluster(3, &[0], config);
    let slots = SlotSet::from_ranges([(5, 5)]);
    world.buses[0].grant(&slots, &name(1));
    let now = world.now;
    assert!(world.buses[1].take_granted(&slots, now));
    world.run(1500);
    world.agreed(5, 1);
    world.buses[1].grant(&slots, &name(0));
    world.cut.insert((0, 3));
    let now = world.now;
    assert!(world.buses[0].take_granted(&slots, now));
    world.run(1500);
    assert_eq!(world.owner(3, 5), Some(1));
    world.kill(0);
    take_over(&mut world, 3);
    world.run(1000);

    world.kill(3);
    world.restart(3);
    world.run(5000);
    let dropped = |(n, lost): &(usize, SlotSet)| *n == 3 && lost.intersects(&slots);
    assert!(!world.lost.iter().any(dropped));
}

/// A replica that takes over must keep the keys of a manual migration that was abandoned halfway,
/// because they exist nowhere else.
#[test]
fn takeover_keeps_manually_imported_keys() {
    let mut world = cluster(3, &[0], config);
    // The primary has replicated the `SETSLOT` to its replica.
    for node in [0, 3] {
        assert!(world.buses[node].set_importing(8000, &name(1)));
        world.buses[node].set_stable(8000);
    }
    take_over(&mut world, 3);
    world.run(5000);
    world.agreed(0, 3);
    world.agreed(8000, 1);
    keeps_keys(&world, 3);
}

/// A primary replicates the final `SETSLOT` of a manual import, but is replaced before it takes the
/// slot. The promoted replica must keep the imported keys, which exist nowhere else. That must hold
/// even if it does not know the slot's owner yet, or has restarted since.
#[test]
fn a_takeover_keeps_keys_of_a_slot_that_was_about_to_be_taken() {
    for (hears_owner, starts_again) in [(true, false), (false, false), (true, true)] {
        let mut world = cluster(3, &[0], config);
        for node in [0, 3] {
            assert!(world.buses[node].set_importing(8000, &name(1)));
        }
        if !hears_owner {
            world.cut.insert((1, 3));
        }
        world.buses[3].assign_slot(8000, &name(0));
        if starts_again {
            world.settle();
            world.kill(3);
            world.restart(3);
        }
        world.run(1500);
        take_over(&mut world, 3);
        world.cut.clear();
        world.run(10_000);
        world.agreed(0, 3);
        world.agreed(8000, 1);
        keeps_keys(&world, 3);
    }
}

/// A takeover must include a slot that the primary took just before failing, even if the replica
/// never saw the claim. The old owner has released the slot, so no other node would serve it, and
/// the keys exist nowhere else.
#[test]
fn takeover_includes_just_imported_slot() {
    let mut world = cluster(3, &[0], config);
    world.buses[0].bump_epoch();
    world.run(1000);
    // The primary has notified this replica and is waiting for others.
    for node in [0, 3] {
        assert!(world.buses[node].set_importing(8000, &name(1)));
    }
    world.buses[3].assign_slot(8000, &name(0));
    world.run(5000);
    assert_eq!(world.owner(3, 8000), Some(1));

    world.cut.insert((0, 3));
    world.buses[0].assign_slot(8000, &name(0));
    world.settle();
    assert_eq!(world.owner(1, 8000), Some(0));
    world.kill(0);
    take_over(&mut world, 3);
    world.run(10_000);
    world.agreed(0, 3);
    world.agreed(8000, 3);
    keeps_keys(&world, 3);
}

/// A replica that takes over must keep the keys of a slot that is being imported back, even if it
/// learns of the import before it learns that the slot had left the shard.
#[test]
fn takeover_keeps_keys_of_slot_being_imported_back() {
    let (mut world, _) = slots_given_away(3, 1);
    for node in [0, 3] {
        assert!(world.buses[node].set_importing(5, &name(1)));
    }
    world.cut.clear();
    world.run(5000);
    assert_eq!(world.owner(3, 5), Some(1));
    take_over(&mut world, 3);
    world.run(5000);
    world.agreed(5, 1);
    world.agreed(10, 3);
    let dropped = |(n, lost): &(usize, SlotSet)| *n == 3 && lost.contains(5);
    assert!(!world.lost.iter().any(dropped), "{:?}", world.lost);
}

/// A primary without slots replicates the final `SETSLOT` of its first import, but has not taken
/// the slot yet. Its replica then sees the slot go back to the old owner. It must not conclude that
/// its primary has lost its last slot and switch to that owner.
#[test]
fn a_replica_stays_with_a_primary_that_was_about_to_take_its_first_slot() {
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
    world.buses[4].replicate(&name(3), true).unwrap();
    world.run(3000);
    follows(&world, 4, 3);

    for node in [3, 4] {
        assert!(world.buses[node].set_importing(5, &name(0)));
    }
    world.buses[4].assign_slot(5, &name(3));
    world.run(3000);
    world.agreed(5, 0);
    follows(&world, 4, 3);
}

/// A replica that takes over from Redis, or Valkey before 8.0, must keep the keys of slots that
/// left the shard or were reassigned elsewhere. Those servers do not replicate the importing state,
/// and imported keys exist nowhere else.
#[test]
fn a_takeover_from_an_old_server_keeps_all_keys() {
    let mut world = cluster(3, &[0], config);
    let [left, given_up] = [5, 8000].map(|slot| SlotSet::from_ranges([(slot, slot)]));
    world.buses[0].grant(&left, &name(1));
    let now = world.now;
    assert!(world.buses[1].take_granted(&left, now));
    world.buses[1].del_slots(&given_up);
    world.run(5000);

    let old = seen(&world, 3, 0);
    deliver_ping(&mut world, 3, &old, old.epoch);
    take_over(&mut world, 3);
    world.run(1000);
    world.buses[2].del_slots(&given_up);
    world.buses[2].add_slots(&given_up, world.now).unwrap();
    world.run(5000);
    world.agreed(0, 3);
    world.agreed(5, 1);
    world.agreed(8000, 2);
    keeps_keys(&world, 3);
}

/// A slot migrates from a source whose config epoch exceeds the target's. The source then fails
/// before other nodes learn that it gave up the slot. Its promoted replica must not take the slot
/// back, because the target would then delete the only copies of the keys.
#[test]
fn migrated_slot_does_not_return_to_sources_replica() {
    let mut world = cluster(3, &[0], config);
    let one = |slot| SlotSet::from_ranges([(slot, slot)]);
    world.cut = [(0, 1)].into();
    for slot in [16_000, 16_001] {
        let now = world.now;
        world.buses[2].grant(&one(slot), &name(0));
        assert!(world.buses[0].take_granted(&one(slot), now));
        world.settle();
    }
    world.cut = [(1, 2), (1, 3)].into();
    world.buses[0].grant(&one(5), &name(1));
    let now = world.now;
    assert!(world.buses[1].take_granted(&one(5), now));
    let epochs = [0, 1].map(|n| world.buses[n].myself().epoch);
    assert!(epochs[0] > epochs[1], "{epochs:?}");
    world.settle();
    assert_eq!(world.owner(0, 5), Some(1));
    assert_eq!(world.owner(3, 5), Some(0));

    world.kill(0);
    world.cut.clear();
    world.run(20_000);
    world.agreed(5, 1);
    world.agreed(6, 3);
    assert!(world.lost.iter().all(|(n, _)| *n != 1), "the only keys");
}

/// Builds a cluster in which node 2 misses that node 1 took a slot from node 0, and node 0's epoch
/// then exceeds node 1's.
fn a_missed_migration() -> World {
    let mut world = cluster(3, &[1], config);
    world.cut.insert((1, 2));
    assert!(world.buses[1].set_importing(0, &name(0)));
    world.buses[1].assign_slot(0, &name(1));
    world.settle();
    assert_eq!(world.owner(0, 0), Some(1));
    assert!(world.buses[0].bump_epoch().1);
    world.settle();
    assert_eq!(world.owner(2, 0), Some(0));
    world
}

#[test]
fn a_slot_that_its_owner_gave_away_goes_to_whoever_claims_it() {
    let mut world = a_missed_migration();
    world.cut.clear();
    world.run(3000);
    world.agreed(0, 1);
    world.agreed(1, 0);
}

/// A node that missed a slot migration must still vote for a replica of the new owner. Without that
/// vote the shard would never have a primary again.
#[test]
fn node_that_missed_migration_votes_for_new_owners_replica() {
    let mut world = a_missed_migration();
    world.kill(1);
    world.run(8000);
    world.agreed(0, 3);
    world.agreed(8000, 3);
}

/// A migration source accepts the target's claim despite a lower config epoch only between `grant`
/// and `end_grant`. After `end_grant`, the migration has failed and the source accepts writes to
/// the slot again, so a late claim must not win.
#[test]
fn a_grant_counts_until_it_ends() {
    let mut world = cluster(3, &[], config);
    assert!(world.buses[0].bump_epoch().1 && world.buses[0].myself().epoch > 0);
    world.run(1000);
    let slots = SlotSet::from_ranges([(5, 6)]);
    world.buses[0].grant(&slots, &name(1));
    let one = SlotSet::from_ranges([(5, 5)]);
    world.buses[0].end_grant(&one);
    let mut claimed = seen(&world, 0, 1);
    assert!(claimed.epoch < world.buses[0].myself().epoch);
    claimed.slots.extend(&slots);
    deliver_ping(&mut world, 0, &claimed, claimed.epoch);
    assert_eq!([5, 6].map(|slot| world.owner(0, slot)), [Some(0), Some(1)]);
}

/// A promoted replica must not delete keys when a delayed message from its former primary claims a
/// slot. The former primary becomes its replica and discards its own data, so no copy of the keys
/// would remain.
#[test]
fn successor_deletes_no_keys_for_claim_from_own_shard() {
    let mut world = cluster(3, &[0], config);
    let mut old = seen(&world, 3, 0);
    take_over(&mut world, 3);
    world.run(3000);
    old.slots = SlotSet::from_ranges([(5, 5)]);
    old.epoch = world.buses[3].myself().epoch + 1;
    deliver_ping(&mut world, 3, &old, old.epoch);
    world.settle();
    assert_eq!(world.owner(3, 5), Some(0));
    keeps_keys(&world, 3);
}
