//! Tests for slot ownership after slots are moved, added or released.

use super::{follow, half, quorum, set_self, third, two_quorum_shards};
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{Action, Bus, BusConfig, CommittedShard, Reach};
use holdfast_ids::{ShardRole, SlotSet};

#[test]
fn the_greater_epoch_takes_slots_under_async() {
    let mut world = World::settled(3, config);
    // Node 1 takes slots of node 0 as `SETSLOT … NODE` does at the end of a migration.
    for slot in 0..10 {
        assert!(world.buses[1].set_importing(slot, &name(0)));
        world.buses[1].assign_slot(slot, &name(1));
    }
    world.settle();
    world.run(1000);
    world.agreed(5, 1);
    world.agreed(10, 0);
    let lost: SlotSet = world
        .lost
        .iter()
        .filter(|(n, _)| *n == 0)
        .flat_map(|(_, slots)| slots.iter())
        .collect();
    assert_eq!(lost, SlotSet::from_ranges([(0, 9)]));
}

/// A `SETSLOT` that changes nothing must not save `nodes.conf`. Tools send `SETSLOT` to every
/// primary and wait for each reply, and syncing a file is slow.
#[test]
fn redundant_setslot_is_not_saved() {
    let mut world = World::settled(3, config);
    assert!(world.buses[1].set_importing(5, &name(0)));
    world.buses[1].assign_slot(5, &name(1));
    world.run(1000);
    world.agreed(5, 1);
    let now = world.now;
    for bus in &mut world.buses {
        bus.assign_slot(5, &name(1));
        assert!(bus.poll_action(now).is_none());
    }

    // A move between two other nodes can be saved on the next tick.
    let bus = &mut world.buses[2];
    bus.assign_slot(6, &name(1));
    let actions: Vec<Action> = std::iter::from_fn(|| bus.poll_action(now)).collect();
    let saves = |action: &Action| matches!(action, Action::Persist { .. });
    assert!(!actions.is_empty() && !actions.iter().any(saves));
    bus.on_tick(now);
    assert!(bus.poll_action(now).as_ref().is_some_and(saves));
}

/// Migrating and importing slots must be persisted before `SETSLOT` replies. Keys start moving as
/// soon as both sides have acknowledged `SETSLOT`, and either node may be killed right afterwards.
#[test]
fn open_slots_are_persisted_before_the_reply() {
    let mut world = World::settled(3, config);
    assert!(world.buses[0].set_migrating(5, &name(1)));
    assert!(world.buses[1].set_importing(5, &name(0)));
    world.settle();
    for n in [0, 1] {
        world.kill(n);
        world.restart(n);
    }
    assert!(world.buses[0].migrating().contains_key(&5));
    assert!(world.buses[1].importing().contains_key(&5));
    world.buses[0].set_stable(5);
    world.settle();
    world.kill(0);
    world.restart(0);
    assert!(world.buses[0].migrating().is_empty());
}

/// A node must delete the keys of lost slots again at its next start, since it may have exited
/// after recording the new owner or restarted from an older data file. Leftover keys would block
/// migrating the slots back.
#[test]
fn keys_of_lost_slots_are_deleted_at_the_next_start_as_well() {
    let mut world = World::settled(3, config);
    for slot in [5, 6, 7] {
        assert!(world.buses[1].set_importing(slot, &name(0)));
        world.buses[1].assign_slot(slot, &name(1));
    }
    world.run(1000);
    // Slot 6 comes back, and slot 7 may have received imported keys.
    assert!(world.buses[0].set_importing(6, &name(1)));
    world.buses[0].assign_slot(6, &name(0));
    assert!(world.buses[0].set_importing(7, &name(1)));
    world.buses[0].set_stable(7);
    world.run(1000);
    world.lost.clear();
    world.kill(0);
    world.restart(0);
    // The deletion waits until the node has caught up with the cluster.
    world.run(1000);
    assert!(world.lost.is_empty(), "{:?}", world.lost);
    world.run(4000);
    assert_eq!(world.lost, [(0, SlotSet::from_ranges([(5, 5)]))]);
}

/// A node must keep the keys of a slot whose new owner is permanently lost, even if an operator
/// assigns the slot to another node. Its data file may hold the last copies.
#[test]
fn keys_of_lost_slots_are_kept_if_the_owner_is_lost() {
    let mut world = World::settled(3, config);
    assert!(world.buses[1].set_importing(5, &name(0)));
    world.buses[1].assign_slot(5, &name(1));
    world.run(1000);
    world.kill(1);
    let now = world.now;
    for n in [0, 2] {
        world.buses[n].forget(&name(1), now).unwrap();
    }
    world.run(1000);
    world.lost.clear();
    world.kill(0);
    world.restart(0);
    world.run(5000);
    let slot = SlotSet::from_ranges([(5, 5)]);
    world.buses[2].add_slots(&slot, world.now).unwrap();
    world.run(3000);
    world.agreed(5, 2);
    assert!(world.lost.is_empty(), "{:?}", world.lost);
}

/// An importing node must not take a slot if `SETSLOT … IMPORTING` named a source that never owned
/// it.
#[test]
fn import_from_non_owner_does_not_take_the_slot() {
    let mut world = World::settled(3, config);
    assert!(world.buses[2].set_importing(5, &name(1)));
    // Change the named source's slots, so that its claim is processed again.
    assert!(world.buses[1].set_importing(7, &name(0)));
    world.buses[1].assign_slot(7, &name(1));
    world.run(3000);
    world.agreed(7, 1);
    world.agreed(5, 0);

    // This time the source does own the slot, and the importing node misses the final `SETSLOT`.
    assert!(world.buses[2].set_importing(6001, &name(1)));
    world.buses[1].assign_slot(6001, &name(2));
    world.run(3000);
    world.agreed(6001, 2);
}

/// When a source has agreed to hand slots to a migration target (`grant`), the target's claim must
/// win regardless of config epochs. That must hold even when slots move in both directions and each
/// side takes a new epoch before it sees the other's claim.
#[test]
fn granted_slots_change_their_owner_whatever_the_epochs_are() {
    let mut world = World::settled(3, config);
    let one = |slot| SlotSet::from_ranges([(slot, slot)]);
    // One slot each from nodes 0, 1 and 2.
    let [mine, theirs, third] = [5, 6000, 16000].map(one);
    world.buses[0].grant(&mine, &name(1));
    world.buses[1].grant(&theirs, &name(0));
    world.buses[2].grant(&third, &name(0));
    let now = world.now;
    assert!(world.buses[1].take_granted(&mine, now));
    assert!(world.buses[0].take_granted(&theirs, now));
    assert!(world.buses[0].take_granted(&third, now));
    world.settle();
    world.run(3000);
    world.agreed(5, 1);
    world.agreed(6000, 0);
    world.agreed(16000, 0);
    let mut lost = world.lost.clone();
    lost.sort_by_key(|(node, _)| *node);
    assert_eq!(lost, [(0, mine.clone()), (1, theirs), (2, third)]);

    // A slot may go back, and return, at any time.
    for (from, to) in [(1, 0), (0, 1), (1, 0)] {
        let now = world.now;
        world.buses[from].grant(&mine, &name(to));
        assert!(world.buses[to].take_granted(&mine, now));
        world.settle();
        world.agreed(5, to);
    }
}

/// A manually imported slot must stay with its new owner even if the source raises its config epoch
/// before it learns of the move. Here the source imports another slot, gets the same epoch as the
/// new owner, and raises its epoch to resolve the collision. If the source's outdated claim won,
/// the new owner would delete the keys.
#[test]
fn manually_imported_slot_survives_greater_epoch_of_source() {
    let mut world = World::settled(3, config);
    world.buses[2].bump_epoch();
    world.run(1000);
    assert!(world.buses[1].set_importing(5, &name(0)));
    assert!(world.buses[0].set_importing(16000, &name(2)));
    world.buses[1].assign_slot(5, &name(1));
    world.buses[0].assign_slot(16000, &name(0));
    let epochs = [0, 1].map(|n| world.buses[n].myself().epoch);
    assert_eq!(epochs[0], epochs[1]);
    world.run(3000);
    world.agreed(5, 1);
    world.agreed(16000, 0);
    assert!(world.lost.iter().all(|(n, _)| *n != 1), "{:?}", world.lost);
}

/// The old owner of a half-migrated slot must keep its keys while `valkey-cli --cluster fix` runs.
/// The tool first assigns the slot to the node with most of the keys, then notifies the old owner
/// and migrates the rest.
#[test]
fn keys_that_a_tool_is_about_to_move_are_not_deleted() {
    let mut world = World::settled(3, config);
    world.buses[2].bump_epoch();
    assert!(world.buses[1].set_importing(5, &name(0)));
    assert!(world.buses[0].set_migrating(5, &name(1)));
    world.run(1000);

    let slot = SlotSet::from_ranges([(5, 5)]);
    world.buses[1].set_stable(5);
    world.buses[1].del_slots(&slot);
    world.buses[1].add_slots(&slot, world.now).unwrap();
    assert!(world.buses[1].raise_epoch().1);
    world.settle();
    world.buses[0].del_slots(&slot);
    world.buses[0].assign_slot(5, &name(1));
    assert!(world.buses[0].set_importing(5, &name(1)));
    world.run(5000);
    world.agreed(5, 1);
    assert!(world.lost.is_empty(), "{:?}", world.lost);
}

/// A migration target must not take the slots offered to it during or right after a minority
/// partition. Its replica may have replaced it, and the new config epoch that comes with the slots
/// would undo that failover.
#[test]
fn granted_slots_are_refused_during_and_after_minority_partition() {
    let mut world = World::settled(5, config);
    for (a, b) in [(0, 2), (0, 3), (0, 4), (1, 2), (1, 3), (1, 4)] {
        world.cut.insert((a, b));
    }
    world.run(5000);
    let slot = SlotSet::from_ranges([(5, 5)]);
    let takes = |world: &mut World| {
        let (epoch, now) = (world.buses[1].myself().epoch, world.now);
        world.buses[0].grant(&slot, &name(1));
        let taken = world.buses[1].take_granted(&slot, now);
        assert_eq!(world.buses[1].myself().epoch > epoch, taken);
        taken
    };
    assert!(!takes(&mut world));

    // Only some nodes have responded. One of the others may be this node's successor.
    world.cut.clear();
    while !world.buses[1].reaches_majority() {
        world.run(100);
    }
    assert!(!takes(&mut world));
    world.run(10_000);
    world.agreed(5, 0);

    assert!(takes(&mut world));
    world.run(10_000);
    world.agreed(5, 1);
}

/// A migration target must not take the slots offered to it right after a restart, because its
/// replica may have replaced it while it was down.
#[test]
fn granted_slots_are_refused_right_after_restart() {
    let mut world = World::settled(3, config);
    world.kill(1);
    world.run(1000);
    world.restart(1);
    world.run(1000);
    let slot = SlotSet::from_ranges([(5, 5)]);
    world.buses[0].grant(&slot, &name(1));
    for takes in [false, true] {
        let now = world.now;
        assert_eq!(world.buses[1].take_granted(&slot, now), takes);
        world.run(5000);
    }
    world.agreed(5, 1);
}

/// A restarted migration target must not take the slots offered to it until a majority of the
/// primaries has responded. That applies even before it has marked the silent nodes as unreachable.
#[test]
fn granted_slots_are_refused_until_a_majority_responds() {
    let mut world = World::settled(5, config);
    world.kill(1);
    world.cut = [(1, 2), (1, 3), (1, 4)].into();
    world.restart(1);
    world.run(3000);
    let slot = SlotSet::from_ranges([(5, 5)]);
    world.buses[0].grant(&slot, &name(1));
    for takes in [false, true] {
        let now = world.now;
        assert_eq!(world.buses[1].surely_leads(now), takes);
        assert_eq!(world.buses[1].take_granted(&slot, now), takes);
        world.cut.clear();
        world.run(10_000);
    }
    world.agreed(5, 1);
}

/// After a stall, a node must wait for its peers before it takes a new epoch, even to defend a
/// manually imported slot against its old owner. Its replica may have been elected.
#[test]
fn stalled_node_waits_for_peers_before_taking_a_new_epoch() {
    let mut world = World::settled(3, config);
    world.cut = [(0, 1), (0, 2)].into();
    assert!(world.buses[0].set_importing(8000, &name(1)));
    world.buses[0].assign_slot(8000, &name(0));
    for n in [2, 1] {
        assert!(world.buses[n].bump_epoch().1);
        world.settle();
    }
    let now = world.now;
    world.buses[0].on_absence(now);
    world.cut.clear();
    let epoch = |world: &World| world.buses[0].myself().epoch;
    let before = epoch(&world);
    for _ in 0..15 {
        world.run(100);
        assert_eq!(epoch(&world), before);
    }
    world.run(8000);
    assert!(epoch(&world) > before);
    world.agreed(8000, 0);
}

/// A new node must be able to take slots as soon as it has met the others, because it cannot have
/// missed an election.
#[test]
fn a_new_node_has_missed_no_elections() {
    let mut world = World::new(4, config);
    let thirds = [(0, 5999), (6000, 11_999), (12_000, 16_383)];
    for (n, slots) in thirds.into_iter().enumerate() {
        let slots = SlotSet::from_ranges([slots]);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    for n in 1..3 {
        world.meet(0, n);
    }
    world.run(10_000);
    world.meet(0, 3);
    while world.buses[3].size() < 3 {
        world.run(100);
    }
    let (slot, now) = (SlotSet::from_ranges([(5, 5)]), world.now);
    world.buses[0].grant(&slot, &name(3));
    assert!(world.buses[3].take_granted(&slot, now));
    world.run(5000);
    world.agreed(5, 3);
}

/// A slot must be able to migrate back and forth between two nodes that have no bus link to each
/// other. Each source learns of the target's claim only through a third node, after it has already
/// withdrawn its permission to take the slot (`end_grant`).
#[test]
fn slot_moves_back_between_disconnected_nodes() {
    let mut world = World::settled(3, config);
    world.cut.insert((0, 1));
    let slot = SlotSet::from_ranges([(5, 5)]);
    for (from, to) in [(0, 1), (1, 0)] {
        let now = world.now;
        world.buses[from].grant(&slot, &name(to));
        assert!(world.buses[to].take_granted(&slot, now));
        world.buses[from].end_grant(&slot);
        world.run(5000);
        world.agreed(5, to);
    }
}

/// Checks that a slot can be migrated manually and back between two nodes that cannot reach each
/// other. The second time, the old owner gets no final `SETSLOT`.
#[test]
fn slot_moves_back_manually_between_disconnected_nodes() {
    let mut world = World::settled(3, config);
    world.cut.insert((0, 1));
    for (from, to) in [(0, 1), (1, 0)] {
        assert!(world.buses[to].set_importing(5, &name(from)));
        assert!(world.buses[from].set_migrating(5, &name(to)));
        world.buses[to].assign_slot(5, &name(to));
        if from == 0 {
            world.buses[from].assign_slot(5, &name(to));
        }
        world.run(5000);
        world.agreed(5, to);
    }
}

#[test]
fn no_epoch_takes_a_slot_from_a_quorum_shard() {
    let mut world = World::new(3, |n| if n == 2 { config(n) } else { quorum(n) });
    world.meet_all();
    set_self(&mut world, 0, 0, ShardRole::Primary, half(true));
    set_self(&mut world, 1, 1, ShardRole::Primary, half(false));
    world.run(5000);
    // An async node (or a Valkey) takes the slot by force, under an epoch greater than all.
    world.buses[2].set_importing(7, &name(0));
    world.buses[2].assign_slot(7, &name(2));
    let before = world.buses[0].myself().epoch;
    world.settle();
    assert_eq!(world.owner(0, 7), Some(0), "at no time");
    world.run(3000);
    world.agreed(7, 0);
    assert!(world.buses[0].myself().epoch > before);
}

/// After a restart, a peer's durability mode must count as unknown until that peer sends a message.
/// The answer must not be guessed, because a Raft-replicated shard migrates slots only to nodes
/// that also have a Raft log.
#[test]
fn a_node_that_has_started_does_not_know_who_has_a_log() {
    let mut world = World::new(3, |n| if n == 2 { config(n) } else { quorum(n) });
    world.meet_all();
    world.run(5000);
    let known = |world: &World| [1, 2].map(|n| world.buses[0].has_log(&name(n)));
    assert_eq!(known(&world), [Some(true), Some(false)]);
    world.kill(0);
    world.run(100);
    world.restart(0);
    assert_eq!(known(&world), [None, None]);
    world.run(500);
    assert_eq!(known(&world), [Some(true), Some(false)]);
}

/// A restarted durable node must not take a slot that it was importing before it has read its log,
/// because the slot may have moved elsewhere while it was down.
#[test]
fn a_durable_node_takes_no_slot_before_it_has_read_its_log() {
    let mut world = World::settled(3, |n| if n == 0 { quorum(n) } else { config(n) });
    assert!(world.buses[0].set_importing(6000, &name(1)));
    world.run(200);
    world.kill(0);
    assert!(world.buses[2].set_importing(6000, &name(1)));
    world.buses[2].assign_slot(6000, &name(2));
    world.run(1000);
    world.restart(0);
    world.run(5000);
    world.agreed(6000, 2);
    assert!(world.lost.iter().all(|(n, _)| *n != 2), "{:?}", world.lost);
}

/// A restarted node without a log must not take a slot that it was importing if the slot moved
/// elsewhere while it was down. Taking it would make the new owner delete the keys.
#[test]
fn a_node_that_has_just_started_takes_no_slot_that_went_elsewhere() {
    // Each pair is the importing node and the node that ends up with the slot. The two are equal if
    // the slot does not move elsewhere. Node 3 covers the case of an importing node without slots.
    for (target, successor) in [(0, 2), (3, 2), (0, 0), (3, 3)] {
        let mut world = World::new(4, config);
        for n in 0..3 {
            world.buses[n]
                .add_slots(&third(n as u16), world.now)
                .unwrap();
        }
        world.meet_all();
        world.run(10_000);
        assert!(world.buses[target].set_importing(6000, &name(1)));
        world.run(200);
        world.kill(target);
        if successor == target {
            world.buses[1].assign_slot(6000, &name(target));
        } else {
            assert!(world.buses[successor].set_importing(6000, &name(1)));
            world.buses[successor].assign_slot(6000, &name(successor));
        }
        world.run(1000);
        world.restart(target);
        world.run(10_000);
        world.agreed(6000, successor);
        assert!(world.lost.iter().all(|(n, _)| *n != 2), "{:?}", world.lost);
    }
}

/// Abandons the shard formed by the first `nodes` nodes, and assigns its half of the slots to the
/// last node. As with `ADDSLOTS` on Valkey, that node keeps its epoch.
fn give_up_shard(world: &mut World, nodes: usize) {
    let now = world.now;
    for lost in 0..nodes {
        world.kill(lost);
        for bus in &mut world.buses[nodes..] {
            bus.forget(&name(lost), now).unwrap();
        }
    }
    let successor = world.buses.last_mut().unwrap();
    let id = successor.my_id();
    half(true)
        .iter()
        .for_each(|slot| successor.assign_slot(slot, &id));
    world.run(2000);
}

/// An operator forgets a dead node and assigns its slots to another one. A third node that was down
/// at the time later gossips the dead node's old claim. The new owner must keep the slots.
#[test]
fn added_slots_survive_stale_claim_of_forgotten_node() {
    add_slots_of_a_lost_node(false);
}

/// An operator assigns a dead node's slots to a node that has just restarted. That node delays
/// taking a new epoch while it waits for peers that never respond. It must still keep the slots
/// when the dead node's old claim is gossiped later.
#[test]
fn slots_added_right_after_restart_survive_stale_claim() {
    add_slots_of_a_lost_node(true);
}

fn add_slots_of_a_lost_node(starts_again: bool) {
    let mut world = World::new(3, |n| BusConfig {
        blacklist_ttl_s: 1,
        ..config(n)
    });
    world.buses[0].add_slots(&half(true), world.now).unwrap();
    world.buses[1].add_slots(&half(false), world.now).unwrap();
    world.meet_all();
    world.run(8000);
    let (epoch, _) = world.buses[0].bump_epoch();
    assert!(epoch > world.buses[2].myself().epoch);
    world.run(4000);
    world.agreed(5, 0);

    world.kill(0);
    world.kill(1);
    if starts_again {
        world.kill(2);
        world.restart(2);
    }
    let now = world.now;
    world.buses[2].forget(&name(0), now).unwrap();
    world.buses[2].add_slots(&half(true), world.now).unwrap();
    world.run(3000);
    world.restart(1);
    world.run(15_000);
    let knows = |n: usize| world.buses[n].node(&name(0)).is_some();
    assert!(knows(1) && knows(2), "node 1 gossiped about it");
    world.agreed(5, 2);
    assert!(world.lost.is_empty(), "{:?}", world.lost);
}

/// A new node is asked to add a slot whose owner it has not contacted yet. It must not take a
/// config epoch above the owner's, even though it knows the cluster's newest epoch. Otherwise the
/// owner would lose the slot and delete its keys.
#[test]
fn new_node_does_not_outbid_uncontacted_owner() {
    let mut world = World::new(4, config);
    for n in 0..3 {
        world.buses[n]
            .add_slots(&third(n as u16), world.now)
            .unwrap();
    }
    for n in 1..3 {
        world.meet(0, n);
    }
    world.run(10_000);
    world.cut.insert((1, 3));
    world.meet(0, 3);
    while world.owner(3, 16_000).is_none() {
        world.run(100);
    }
    assert_eq!(world.owner(3, 6000), None);
    let slot = SlotSet::from_ranges([(6000, 6000)]);
    world.buses[3].add_slots(&slot, world.now).unwrap();
    world.run(5000);
    world.agreed(6000, 1);
    assert!(world.lost.iter().all(|(n, _)| *n != 1), "{:?}", world.lost);
}

/// Builds three primaries that share the slots. Node 1 has died, and node 3 joined afterwards.
fn newcomer_while_one_is_down() -> World {
    let mut world = World::new(4, |n| BusConfig {
        blacklist_ttl_s: 1,
        ..config(n)
    });
    for n in 0..3 {
        world.buses[n]
            .add_slots(&third(n as u16), world.now)
            .unwrap();
    }
    (1..3).for_each(|n| world.meet(0, n));
    world.run(10_000);
    world.kill(1);
    world.run(5000);
    world.meet(0, 3);
    world.run(5000);
    assert!(world.buses[3].node(&name(1)).is_some(), "it was told");
    assert_eq!(world.owner(3, 6000), None);
    world
}

/// A new node must not take the slots of a node that is down, although they look free. Their owner
/// would delete the keys on its return.
#[test]
fn a_new_node_takes_no_slots_of_one_that_is_down() {
    let mut world = newcomer_while_one_is_down();
    let slot = SlotSet::from_ranges([(6000, 6000)]);
    world.buses[3].add_slots(&slot, world.now).unwrap();
    world.run(10_000);
    world.restart(1);
    world.run(10_000);
    world.agreed(6000, 1);
    assert!(world.lost.iter().all(|(n, _)| *n != 1), "{:?}", world.lost);
}

/// A new node that is assigned a forgotten shard's slots normally waits for all nodes to respond
/// before it takes a new epoch. It must stop waiting if one node stays down. Otherwise the
/// forgotten shard could return and take the slots back.
#[test]
fn a_new_node_keeps_added_slots_although_another_one_stays_down() {
    let mut world = newcomer_while_one_is_down();
    world.kill(0);
    let now = world.now;
    for n in [2, 3] {
        world.buses[n].forget(&name(0), now).unwrap();
    }
    world.buses[3].add_slots(&third(0), now).unwrap();
    world.run(5000);
    world.restart(0);
    world.run(15_000);
    world.agreed(5, 3);
}

/// An operator forgets a Raft-replicated shard and assigns its slots to a `durability async` node.
/// If a member of that shard restarts without a quorum, it must not take the slots back.
#[test]
fn durable_node_without_quorum_takes_no_slots() {
    let mut world = World::new(3, |n| BusConfig {
        quorum: n == 0,
        blacklist_ttl_s: 1,
        ..config(n)
    });
    world.meet_all();
    set_self(&mut world, 0, 0, ShardRole::Primary, half(true));
    world.buses[1].add_slots(&half(false), world.now).unwrap();
    world.run(5000);
    world.agreed(5, 0);
    let epochs = [0, 2].map(|n| world.buses[n].myself().epoch);
    assert!(epochs[0] > epochs[1], "{epochs:?}");

    give_up_shard(&mut world, 1);
    world.restart(0);
    set_self(&mut world, 0, 0, ShardRole::Replica, half(true));
    world.run(15_000);
    assert!(world.buses[2].node(&name(0)).is_some(), "it is known again");
    assert_eq!([1, 2].map(|n| world.owner(n, 5)), [Some(2); 2]);
}

/// An operator forgets a Raft-replicated shard and reassigns its slots. If a follower of that shard
/// restarts, it must not advertise the dead leader's old claim, although `nodes.conf` still has
/// that leader's slots and epoch.
#[test]
fn durable_follower_claims_no_slots_for_silent_leader() {
    let mut world = World::new(4, |n| BusConfig {
        quorum: n < 2,
        blacklist_ttl_s: 1,
        ..config(n)
    });
    world.meet_all();
    set_self(&mut world, 0, 0, ShardRole::Primary, half(true));
    world.buses[2].add_slots(&half(false), world.now).unwrap();
    world.run(4000);
    follow(&mut world, 1, 0, 0, half(true));
    world.run(4000);
    world.agreed(5, 0);
    let epochs = [0, 3].map(|n| world.buses[n].myself().epoch);
    assert!(epochs[0] > epochs[1], "{epochs:?}");

    give_up_shard(&mut world, 2);
    world.restart(1);
    set_self(&mut world, 1, 0, ShardRole::Replica, half(true));
    world.run(15_000);
    assert!(
        world.buses[3].node(&name(0)).is_some(),
        "it was discovered through gossip"
    );
    assert_eq!([2, 3].map(|n| world.owner(n, 5)), [Some(3); 2]);
}

#[test]
fn slots_handed_over_by_the_log_move_at_once() {
    let mut world = two_quorum_shards();
    let moved = SlotSet::from_ranges([(0, 99)]);
    let (mut source, mut target) = (half(true), half(false));
    source.subtract(&moved);
    target.extend(&moved);
    // The source's log decides first; its clients are sent to the target from then on.
    world.buses[0].hand_over(&moved, &name(2));
    set_self(&mut world, 0, 0, ShardRole::Primary, source.clone());
    assert_eq!(world.owner(0, 50), Some(2));
    assert!(world.buses.iter().all(Bus::is_ok));
    set_self(&mut world, 2, 2, ShardRole::Primary, target);
    assert_eq!((world.owner(2, 50), world.owner(3, 50)), (Some(2), Some(2)));
    // The follower applies the log entry a moment later.
    follow(&mut world, 1, 0, 0, source);
    world.run(5000);
    world.agreed(50, 2);
    world.agreed(100, 0);
}

#[test]
fn handed_off_slots_are_advertised_until_new_owner_claims_them() {
    let mut world = two_quorum_shards();
    let moved = SlotSet::from_ranges([(0, 99)]);
    let (mut source, mut target) = (half(true), half(false));
    source.subtract(&moved);
    target.extend(&moved);
    // The source's epoch is far ahead of what the target will take.
    world.cut.insert((0, 2));
    world.cut.insert((0, 3));
    let now = world.now;
    let truth = |slots: &SlotSet, leaving| CommittedShard {
        shard: shard(0),
        role: ShardRole::Primary,
        primary: None,
        slots: slots.clone(),
        leaving,
        claims: Vec::new(),
        put_aside: 0,
    };
    for _ in 0..20 {
        world.buses[0].set_self(truth(&source, Vec::new()), now);
        world.buses[0].set_self(truth(&half(true), Vec::new()), now);
    }
    world.settle();
    let epoch = world.buses[0].myself().epoch;
    world.buses[0].set_self(truth(&source, vec![(moved.clone(), shard(2))]), now);
    world.settle();
    assert_eq!(world.owner(0, 50), Some(0));
    assert!(world.buses[0].is_ok(), "no slot is nobody's");
    let handed = world.buses[0].handed_to(&half(true));
    assert!(handed.is_some_and(|(slot, _)| slot == 0), "{handed:?}");
    assert_eq!(world.buses[0].handed_to(&source), None);
    set_self(&mut world, 2, 2, ShardRole::Primary, target);
    // A node that knows the source's epoch reports it to the target, which then raises its own
    // above it.
    world.cut.clear();
    world.run(5000);
    assert_eq!(world.owner(0, 50), Some(2));
    assert_eq!(
        world.buses[0].myself().epoch,
        epoch,
        "the source does not fight for them"
    );
    follow(&mut world, 1, 0, 0, source);
    world.run(8000);
    world.agreed(50, 2);
    world.agreed(100, 0);
}

/// A migrating slot must stay open when the target node is forgotten, because the migrated keys are
/// in the target shard, whichever node leads it.
#[test]
fn slot_stays_open_when_migration_peer_is_forgotten() {
    let mut world = two_quorum_shards();
    let open = [(50, name(2))];
    world.buses[0].set_open_slots(&open, &[]);
    set_self(&mut world, 3, 2, ShardRole::Primary, half(false));
    follow(&mut world, 2, 2, 3, half(false));
    world.run(4000);
    let now = world.now;
    world.buses[0].forget(&name(2), now).unwrap();
    world.buses[0].set_open_slots(&open, &[]);
    assert_eq!(world.buses[0].migrating(), [(50, name(3))].into());
}

/// `CLUSTER NODES` must show a slot that is open in the log even if the entire target shard is
/// forgotten, because `valkey-cli --cluster fix` closes only the open slots that it can see.
#[test]
fn an_open_slot_is_shown_though_the_other_shard_is_forgotten() {
    let mut world = two_quorum_shards();
    let now = world.now;
    world.buses[0].set_open_slots(&[(50, name(2))], &[]);
    for n in [2, 3] {
        world.buses[0].forget(&name(n), now).unwrap();
    }
    assert!(world.buses[0].migrating().is_empty());
    let mark = format!(" [50->-{}]", name(2));
    let is_shown = |bus: &Bus| bus.describe_all(Reach::default(), now).contains(&mark);
    assert!(is_shown(&world.buses[0]));
    world.run(100);
    assert!(world.buses[0].migrating().is_empty());
    // `nodes.conf` must omit it, or a restart would re-add the forgotten node.
    assert!(!world.buses[0].nodes_conf(now).contains(&mark));
    world.buses[0].set_stable(50);
    assert!(!is_shown(&world.buses[0]));
}

/// A slot must be migrating again once its forgotten target shard is met again. The log has kept
/// the slot open throughout, and its migrated keys are in that shard.
#[test]
fn a_slot_is_open_again_when_the_other_shard_is_met_again() {
    let mut world = two_quorum_shards();
    let open = [(50, name(2))];
    world.buses[0].set_open_slots(&open, &[]);
    let now = world.now;
    for n in [2, 3] {
        world.buses[0].forget(&name(n), now).unwrap();
    }
    world.run(100);
    assert!(world.buses[0].migrating().is_empty());
    world.run(61_000);
    world.meet(0, 2);
    world.run(5000);
    assert_eq!(world.buses[0].migrating(), open.into());
}

/// A slot that the old leader released before stepping down must be free on the new leader, because
/// no node claims it.
#[test]
fn a_slot_that_was_given_up_is_free_after_a_failover() {
    let mut world = two_quorum_shards();
    let given_up: SlotSet = [0].into_iter().collect();
    let mut slots = half(true);
    slots.subtract(&given_up);
    set_self(&mut world, 0, 0, ShardRole::Primary, slots.clone());
    world.run(2000);
    assert!(world.buses[1].check_unassigned(&given_up).is_err());
    follow(&mut world, 0, 0, 1, slots.clone());
    set_self(&mut world, 1, 0, ShardRole::Primary, slots);
    assert_eq!(world.buses[1].check_unassigned(&given_up), Ok(()));
    assert_eq!(world.owner(1, 1), Some(1));
}
