//! Tests for primaries that return after being replaced, and for primaries without slots.

use super::{cluster, deliver_ping, follows, keeps_keys, lead, seen, take_over};
use crate::world::{World, config, name};
use holdfast_cluster_bus::{BusConfig, DebugFault, Failover};
use holdfast_ids::SlotSet;

/// A partitioned primary raises its config epoch without a vote, and its replica is elected under
/// the same epoch. The replica must win the tie. Otherwise all writes since the election would be
/// lost.
#[test]
fn elected_replica_wins_epoch_tie_with_old_primary() {
    let mut world = cluster(3, &[0], config);
    world.buses[1].bump_epoch();
    world.run(1000);
    world.cut = [(0, 1), (0, 2), (0, 3)].into();
    // Bump the epoch as if a slot had been imported manually.
    assert!(world.buses[0].bump_epoch().1);
    world.run(8000);
    assert_eq!(world.owner(1, 0), Some(3));
    assert_eq!(seen(&world, 1, 3).epoch, world.buses[0].myself().epoch);
    world.cut.clear();
    world.run(10_000);
    world.agreed(0, 3);
    follows(&world, 0, 3);
}

/// A replaced primary returns with the same config epoch as a third node. It must become its
/// successor's replica without first resolving that collision. Resolving it would raise its epoch
/// above the successor's and take the slots back.
#[test]
fn returning_primary_yields_before_resolving_epoch_collision() {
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
    // The old primary reaches the colliding node first.
    world.cut = [(0, 1), (0, 3)].into();
    world.restart(0);
    world.run(1000);
    world.cut.clear();
    world.run(10_000);
    world.agreed(0, 3);
    follows(&world, 0, 3);
}

/// A primary that was replaced during a partition is asked to add a slot. It knows the cluster's
/// newest epoch, but not that its successor was elected under it. It must not take a greater epoch,
/// because that would take all of its old slots back from the successor.
#[test]
fn returning_primary_does_not_outbid_successor_for_added_slot() {
    let mut world = cluster(3, &[0], config);
    world.buses[1].bump_epoch();
    world.run(1000);
    // Restart node 0, so that it must assume that it has forgotten some nodes. Adding a slot then
    // makes it consider a new epoch.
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
    deliver_ping(&mut world, 0, &other, newest);
    world.buses[0].add_slots(&slot, world.now).unwrap();
    assert!(world.buses[0].myself().epoch <= newest);
    world.cut.clear();
    world.run(10_000);
    world.agreed(6, 3);
}

/// A new primary is assigned its first slot, but delays taking a config epoch, because the slot may
/// belong to a node that is down. It then stalls and is replaced by its replica. When it resumes,
/// the delayed epoch must not exceed its successor's.
#[test]
fn returning_primary_does_not_outbid_successor_for_its_first_slots() {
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
        deliver_ping(&mut world, 5, &other, newest);
    }
    let now = world.now;
    world.buses[5].on_tick(now);
    assert!(world.buses[5].myself().epoch < newest);
    world.starved.clear();
    world.run(10_000);
    world.agreed(16_383, 4);
}

/// A returning primary must trust another former primary's report of their successor, even if it
/// cannot reach the successor directly. Otherwise both it and the successor would serve the slots.
#[test]
fn returning_primary_trusts_indirect_report_of_successor() {
    let mut world = cluster(3, &[0, 0], config);
    for (old, next) in [(0, 3), (3, 4)] {
        world.kill(old);
        world.run(8000);
        assert_eq!(world.owner(1, 0), Some(next));
    }
    world.restart(0);
    world.run(6000);
    assert_eq!(world.sources[0], Some(4));

    // Node 3 reaches node 0 before all other nodes.
    world.cut = [(1, 3), (2, 3), (3, 4)].into();
    world.restart(3);
    world.run(500);
    world.cut = [(3, 4)].into();
    world.run(10_000);
    world.agreed(0, 4);
    assert_eq!(world.sources[3], Some(4));
}

/// A replaced primary returns and learns indirectly that its slots belong to a node that joined its
/// shard in the meantime. Gossip carries no shard ID, so the slots appear to have moved to another
/// shard. The primary must not delete its keys before the new owner responds, because they may be
/// one of only two remaining copies.
#[test]
fn returning_primary_keeps_keys_until_successor_responds() {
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
fn primary_without_slots_follows_their_new_owner() {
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

/// A primary that loses all of its slots to a Raft-replicated shard must become that shard's
/// replica, if replica migration is allowed. That keeps a copy of the data outside the shard, which
/// an operator needs in order to undo the move.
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

/// While a primary is down, its successor migrates one slot to another shard. On its return, the
/// old primary must become a replica of the successor, even though the last slot that it sees
/// itself lose is the one that went to the other shard.
#[test]
fn returning_primary_stays_in_its_shard() {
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

/// A shard without slots must have a single primary, although no slot claims identify it.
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
    // Node 3 has the greater epoch of the two.
    assert!(seen(&world, 0, 3).epoch > seen(&world, 0, 4).epoch);
    world.buses[3].replicate(&name(4), true).unwrap();
    world.run(3000);
    follows(&world, 3, 4);
    // Node 3 leaves the shard, and node 4 remains a primary.
    assert!(world.buses[3].replicate_no_one());
    world.run(3000);
    assert_eq!(world.sources[3..], [None; 2]);

    world.buses[3].replicate(&name(4), true).unwrap();
    world.run(3000);
    take_over(&mut world, 3);
    world.run(3000);
    follows(&world, 4, 3);
}

/// A primary without slots and the replica that took over must not end up replicating each other,
/// although both advertise themselves as primaries until the old one learns of the takeover.
#[test]
fn slotless_nodes_do_not_replicate_each_other() {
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

/// Builds a cluster in which the old primary (node 0) has no slots but a greater config epoch than
/// its successor (node 3).
///
/// Node 0 takes a slot and fails before announcing that, so node 3 takes over only its other slots.
/// Node 0 returns, keeps that one slot under a newer epoch, and finally migrates it to node 1.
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

/// Other nodes must accept that a node without slots has become a replica, even if its epoch
/// exceeds its primary's. If they discarded the announcement as stale, they would never vote for it
/// later.
#[test]
fn slotless_node_is_seen_as_replica_despite_greater_epoch() {
    let mut world = left_without_slots();
    world.run(3000);
    world.agreed(8000, 1);
    follows(&world, 0, 3);
}

/// If a shard appears to have two primaries, `successor_of` must return the one with the slots,
/// even if the old primary has a greater epoch and died before announcing that it is a replica. A
/// Raft-replicated shard that copies this shard's data uses that lookup to follow failovers.
#[test]
fn slot_owner_leads_the_shard_regardless_of_epochs() {
    let mut world = left_without_slots();
    world.kill(0);
    world.run(3000);
    let [old, next] = [0, 3].map(|node| {
        let node = seen(&world, 1, node);
        (node.ip, node.port)
    });
    assert_eq!(world.buses[1].successor_of(&old.0, old.1), Some(next));
}

/// A primary that is importing keys must not become a replica when it loses its last slot. The
/// imported keys exist nowhere else, and replication would replace them.
#[test]
fn slotless_primary_keeps_manually_imported_keys() {
    let mut world = cluster(3, &[0], config);
    // The primary has replicated the `SETSLOT` to its replica.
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

/// A returning primary must not complete an import whose slot went to its successor, even if it
/// first sees that the old owner has released the slot. A new epoch would take all slots back and
/// lose the writes made since the election.
#[test]
fn returning_primary_does_not_complete_stale_import() {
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

/// Checks that a returning primary does not complete a stale import when its network comes up late
/// and the first message to arrive is from the slot's old owner.
#[test]
fn returning_primary_with_late_network_does_not_complete_stale_import() {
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
            bus.hinder(DebugFault::NoReconnection(!on));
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

/// Restarted primaries must still vote for the replica of a primary that has been down since their
/// restart. They do not know its durability mode, and must not assume `durability quorum`, which
/// would make them deny the vote.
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
