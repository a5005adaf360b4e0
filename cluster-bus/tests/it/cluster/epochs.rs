//! Tests for the epochs under which slots are taken.

use super::{follow, lead, owning, quorum, third, three_shards};
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::BusConfig;
use holdfast_ids::SlotSet;

/// A node must take slots under an epoch above all that it knows. An assignment under a lower epoch
/// would lose to any claim that another node remembers.
#[test]
fn slots_are_taken_under_an_epoch_above_all_that_are_known() {
    // Case 1: the greatest epoch is in this shard's own log, which may be newer than `nodes.conf`.
    let mut world = three_shards();
    let now = world.now;
    world.buses[1].set_self(owning(1, 100, 199, 1000), now);
    assert!(world.buses[1].next_slot_epoch() > 1000);
    assert!(world.buses[1].draw_slot_epoch() > 1000);

    // Case 2: the greatest epoch is in another shard's log.
    let mut world = three_shards();
    let now = world.now;
    world.buses[2].set_self(owning(2, 200, 16383, 1000), now);
    world.run(3000);
    assert!(world.buses[1].next_slot_epoch() > 1000);

    // Case 3: the greatest epoch is another node's config epoch.
    let mut world = three_shards();
    while world.buses[2].myself().epoch < 50 {
        world.buses[0].bump_epoch();
        world.settle();
        world.buses[2].bump_epoch();
        world.settle();
    }
    assert!(world.buses[1].next_slot_epoch() > 50);
}

/// A node reuses one epoch while tools assign it a lost shard's slots one at a time. It must stop
/// once another node reaches that epoch, because that node's claim could win the tie.
#[test]
fn slot_epoch_is_not_reused_once_others_reach_it() {
    for by_log in [true, false] {
        let mut world = three_shards();
        let drawn = world.buses[1].draw_slot_epoch();
        world.run(3000);
        assert_eq!(world.buses[1].draw_slot_epoch(), drawn);
        match by_log {
            true => {
                let now = world.now;
                world.buses[2].set_self(owning(2, 200, 16383, drawn), now);
            }
            false => assert!(world.buses[2].bump_epoch().1),
        }
        world.run(3000);
        assert!(world.buses[1].draw_slot_epoch() > drawn, "{by_log}");
    }
}

/// A restarted node is asked to add slots before it has contacted the other nodes, and one of those
/// slots turns out to have an owner. The node must not take a new slot epoch for that slot, because
/// that would force the owner to give it up.
#[test]
fn slots_lost_in_the_meantime_are_not_reclaimed() {
    let mut world = World::new(3, |n| BusConfig {
        blacklist_ttl_s: 1,
        ..config(n)
    });
    for (n, first, last) in [(0, 100, 8191), (1, 8192, 16383), (2, 0, 9)] {
        let slots = SlotSet::from_ranges([(first, last)]);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    world.meet_all();
    world.run(10_000);
    world.kill(2);
    let slots = SlotSet::from_ranges([(50, 50)]);
    world.buses[1].add_slots(&slots, world.now).unwrap();
    assert!(world.buses[1].bump_epoch().1);
    world.run(1000);
    // After a restart, the node must assume that the slots belonged to a forgotten shard, so it
    // takes a new slot epoch for the slots that it adds.
    world.restart(2);
    let slots = SlotSet::from_ranges([(50, 51)]);
    world.buses[2].add_slots(&slots, world.now).unwrap();
    world.run(15_000);
    world.agreed(50, 1);
    world.agreed(51, 2);
    let claims = world.buses[2].slot_claims();
    let taken = [50, 51].map(|slot| claims.get(slot).map_or(0, |it| it.epoch.taken));
    assert!(taken[0] < taken[1], "{claims:?}");
    assert_eq!(world.buses[2].my_shard(), shard(2));
    assert!(world.buses[2].node(&name(1)).is_some());
}

/// A leader that is elected before it has contacted other shards may take the same config epoch as
/// its dead predecessor. All nodes must still accept it as the slots' owner. Otherwise they would
/// redirect clients to the predecessor forever.
#[test]
fn a_leader_that_is_elected_right_after_its_start_is_known_by_all() {
    let mut world = World::new(5, quorum);
    world.meet_all();
    for (n, of) in [(0, 0), (3, 1), (4, 2)] {
        lead(&mut world, n, n, third(of));
    }
    world.run(4000);
    for n in [1, 2] {
        follow(&mut world, n, 0, 0, third(0));
    }
    world.run(4000);
    world.kill(0);
    world.cut = [(1, 2), (1, 3), (1, 4)].into();
    lead(&mut world, 2, 0, third(0));
    world.run(3000);
    world.agreed(16_383, 4);
    assert_eq!(world.owner(3, 0), Some(2));
    world.kill(1);
    world.kill(2);
    world.cut.clear();
    world.restart(1);
    lead(&mut world, 1, 0, third(0));
    let epochs = [1, 2].map(|n| world.buses[3].node(&name(n)).unwrap().epoch);
    world.run(5000);
    world.agreed(0, 1);
    assert_eq!(
        world.buses[1].myself().epoch,
        epochs[1],
        "the epochs must be equal for this test"
    );
}

/// An epoch change of a node without slots must not change the cluster view. Clients are never sent
/// to such a node, and in a new cluster these epochs keep changing for minutes.
#[test]
fn epoch_of_slotless_node_does_not_change_the_view() {
    let mut world = World::new(3, config);
    let now = world.now;
    world.buses[0].add_slots(&SlotSet::full(), now).unwrap();
    world.meet_all();
    world.run(8000);
    let version = world.buses[0].view_version();
    let (epoch, _) = world.buses[1].raise_epoch();
    world.run(4000);
    assert_eq!(world.buses[0].node(&name(1)).unwrap().epoch, epoch);
    assert_eq!(world.buses[0].view_version(), version);
}
