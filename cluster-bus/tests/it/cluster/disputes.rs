//! Tests for slots that two shards' logs both claim, after a lost shard returns or a shard is
//! rebuilt.

use super::{follow, half, lead, owning, quorum, three_shards};
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{BusConfig, CommittedShard, DebugFault, Failover};
use holdfast_ids::{ALONE, SETTLED, ShardRole, SlotEpoch, SlotSet};

/// An operator forgets an unreachable shard and assigns its slots to another one. If the old shard
/// returns, it must give those slots up.
#[test]
fn returning_shard_yields_to_new_owner() {
    let mut world = three_shards();
    let free = SlotSet::from_ranges([(0, 99)]);
    world.kill(0);
    let now = world.now;
    for n in [1, 2] {
        world.buses[n].forget(&name(0), now).unwrap();
    }
    assert_eq!(world.buses[1].served_elsewhere(&free, now), None);
    assert!(world.buses[1].slot_claims().get(50).is_none());
    let taken = world.buses[1].draw_slot_epoch();
    assert!(taken > 1 && world.buses[1].next_slot_epoch() > taken);
    world.buses[1].set_self(owning(1, 0, 199, taken), now);
    world.run(2000);
    world.agreed(50, 1);

    world.restart(0);
    assert!(!world.buses[0].is_introduced());
    let now = world.now;
    world.buses[0].set_self(owning(0, 0, 99, 1), now);
    world.run(200);
    let back = &world.buses[0];
    assert!(back.is_introduced() && back.myself().slots.is_empty());
    let newer = back.claims_over_ours();
    assert_eq!(newer.len(), 1, "{newer:?}");
    assert_eq!(
        (newer[0].first, newer[0].last, newer[0].owner),
        (0, 99, shard(1))
    );
    world.run(5000);
    world.agreed(50, 1);

    // Simulate the returned shard's next step: its Raft log gives up the slots and quarantines
    // their keys.
    let now = world.now;
    let nothing = CommittedShard {
        slots: SlotSet::new(),
        claims: Vec::new(),
        put_aside: 100,
        ..owning(0, 0, 99, 1)
    };
    world.buses[0].set_self(nothing, now);
    assert!(world.buses[0].claims_over_ours().is_empty());
    assert!(
        world.buses[0]
            .info()
            .contains("cluster_slots_put_aside:100")
    );
    world.run(5000);
    world.agreed(50, 1);
}

/// A shard that returns after being presumed lost must give up only the slots that an operator
/// reassigned. It must keep the others, because it holds the only copies of their keys.
#[test]
fn returning_shard_yields_only_reassigned_slots() {
    let mut world = three_shards();
    world.kill(0);
    let now = world.now;
    for n in [1, 2] {
        world.buses[n].forget(&name(0), now).unwrap();
    }
    let taken = world.buses[1].draw_slot_epoch();
    for (n, first, last, runs) in [
        (1, 100, 199, &[(0, 9), (20, 29)][..]),
        (2, 200, 16383, &[(30, 39)]),
    ] {
        let mut truth = owning(n, first, last, 1);
        let run = |(first, last): &(u16, u16)| owning(n, *first, *last, taken).claims[0];
        truth.claims.splice(0..0, runs.iter().map(run));
        truth
            .slots
            .extend(&SlotSet::from_ranges(runs.iter().copied()));
        world.buses[n].set_self(truth, now);
    }
    world.run(3000);
    world.restart(0);
    let now = world.now;
    world.buses[0].set_self(owning(0, 0, 99, 1), now);
    world.run(200);
    let back = &world.buses[0];
    let newer = back.claims_over_ours();
    let newer: Vec<_> = newer
        .iter()
        .map(|it| (it.first, it.last, it.owner))
        .collect();
    assert_eq!(
        newer,
        [(0, 9, shard(1)), (20, 29, shard(1)), (30, 39, shard(2))]
    );
    let left = SlotSet::from_ranges([(10, 19), (40, 99)]);
    assert_eq!(back.myself().slots, left);
}

/// Builds a cluster in which node 0's shard is lost and its slots were reassigned to node 1's
/// shard.
fn shard_without_slots() -> World {
    let mut world = three_shards();
    world.kill(0);
    let now = world.now;
    for n in [1, 2] {
        world.buses[n].forget(&name(0), now).unwrap();
    }
    let taken = world.buses[1].draw_slot_epoch();
    world.buses[1].set_self(owning(1, 0, 199, taken), now);
    world.run(2000);
    world
}

/// A restarted node becomes leader while its earlier pings are still in flight. Their replies must
/// not allow it to serve: those pings claimed no slots, so the replies cannot report that its slots
/// were reassigned.
#[test]
fn returning_shard_ignores_replies_to_earlier_pings() {
    let mut world = shard_without_slots();
    world.restart(0);
    world.buses[0].on_tick(world.now);
    world.starved.insert(0);
    world.settle();
    world.buses[0].set_self(owning(0, 0, 99, 1), world.now);
    world.settle();
    world.starved = [1, 2].into();
    world.settle();
    assert!(!world.buses[0].is_introduced());
    world.starved.clear();
    world.run(100);
    let back = &world.buses[0];
    assert!(back.is_introduced() && back.myself().slots.is_empty());
}

/// If the new owner of its slots is down, a returning shard must learn of the reassignment from
/// other nodes, and must not serve until then.
#[test]
fn returning_shard_learns_new_owner_from_other_nodes() {
    let mut world = shard_without_slots();
    world.kill(1);

    world.restart(0);
    let now = world.now;
    world.buses[0].set_self(owning(0, 0, 99, 1), now);
    assert!(!world.buses[0].is_introduced());
    world.run(100);
    let back = &world.buses[0];
    assert!(back.is_introduced() && back.myself().slots.is_empty());
}

/// Builds a three-node cluster in which node 0 is a Raft-replicated shard with the first half of
/// the slots. Nodes 1 and 2 use `durability async`, and node 2 has no slots. Only the first `nodes`
/// nodes have met.
fn one_durable_shard(nodes: usize) -> World {
    let mut world = World::new(3, |n| BusConfig {
        quorum: n == 0,
        blacklist_ttl_s: 1,
        ..config(n)
    });
    (1..nodes).for_each(|n| world.meet(0, n));
    lead_first_half(&mut world);
    world.buses[1].add_slots(&half(false), world.now).unwrap();
    world.run(5000);
    assert!((0..nodes).all(|n| world.owner(n, 5) == Some(0)));
    world
}

/// Makes node 0 the leader of the first half of the slots, with a quorum and an epoch above all
/// others.
fn lead_first_half(world: &mut World) {
    let now = world.now;
    let bus = &mut world.buses[0];
    bus.set_followed(true, now);
    for last in [8190, 8191, 8190, 8191, 8190, 8191] {
        bus.set_self(owning(0, 0, last, SETTLED), now);
    }
}

/// Restarts node 0's shard and checks that the operator's reassignment wins.
fn comes_back_without_slots(mut world: World) {
    world.run(2000);
    world.agreed(5, 2);
    world.lost.clear();
    world.restart(0);
    lead_first_half(&mut world);
    world.run(15_000);
    world.agreed(5, 2);
    assert!(world.lost.is_empty(), "{:?}", world.lost);
    let back = &world.buses[0];
    assert!(back.myself().slots.is_empty());
    let newer = back.claims_over_ours();
    let runs: Vec<_> = newer.iter().map(|it| (it.first, it.last)).collect();
    assert_eq!(runs, [(0, 8191)]);
}

/// An operator assigns a lost shard's slots to a `durability async` node. If the shard returns, it
/// must give up the slots. Otherwise the new owner would delete its keys, including all writes
/// since the reassignment.
#[test]
fn returning_shard_yields_to_plain_node() {
    let mut world = one_durable_shard(3);
    world.kill(0);
    let now = world.now;
    for n in [1, 2] {
        world.buses[n].forget(&name(0), now).unwrap();
    }
    // Add some slots one at a time, as tools do. They must be recorded as a single claim, because
    // each separate claim makes every ping larger.
    for (first, last) in [(0, 8189), (8190, 8190), (8191, 8191)] {
        let slots = SlotSet::from_ranges([(first, last)]);
        world.buses[2].add_slots(&slots, world.now).unwrap();
    }
    assert_eq!(world.buses[2].slot_claims().iter().count(), 1);
    comes_back_without_slots(world);
}

/// The new owner restarts before it has taken epochs for the slots. It must take them afterwards,
/// and accept no write until then.
#[test]
fn returning_shard_yields_to_node_that_restarted_at_once() {
    let mut world = one_durable_shard(3);
    world.kill(0);
    let now = world.now;
    for n in [1, 2] {
        world.buses[n].forget(&name(0), now).unwrap();
    }
    world.run(2000);
    world.kill(1);
    world.kill(2);
    world.restart(2);
    world.buses[2].add_slots(&half(true), world.now).unwrap();
    world.run(100);
    assert!(world.buses[2].down_reason().is_some());
    world.kill(2);
    world.restart(1);
    world.restart(2);
    world.run(3000);
    assert_eq!(world.buses[2].down_reason(), None);
    comes_back_without_slots(world);
}

/// A lost shard that returns must give up its reassigned slots even if their new owner has never
/// known it. Here the shard was forgotten before that owner joined.
#[test]
fn returning_shard_yields_to_node_that_joined_later() {
    let mut world = one_durable_shard(2);
    world.kill(0);
    let now = world.now;
    world.buses[1].forget(&name(0), now).unwrap();
    world.run(2000);
    world.meet(1, 2);
    world.run(3000);
    world.buses[2].add_slots(&half(true), world.now).unwrap();
    comes_back_without_slots(world);
}

/// Node 2 takes over the slots of shard 0 while shard 0 and node 1 are in another partition, where
/// the shard raises its config epoch and then dies. Node 2 must keep the slots when node 1 later
/// reports that greater epoch.
#[test]
fn stale_gossip_does_not_return_slots_to_lost_shard() {
    for starts_again in [false, true] {
        let mut world = one_durable_shard(3);
        world.cut = [(0, 2), (1, 2)].into();
        let now = world.now;
        world.buses[2].forget(&name(0), now).unwrap();
        world.buses[2].add_slots(&half(true), world.now).unwrap();
        lead_first_half(&mut world);
        world.run(3000);
        let epochs = [0, 2].map(|n| world.buses[n].myself().epoch);
        assert!(epochs[0] > epochs[1], "{epochs:?}");
        world.kill(0);
        if starts_again {
            // After the restart, node 1 no longer knows that shard 0 uses `durability quorum`.
            world.kill(1);
            world.restart(1);
        }
        world.cut.clear();
        world.run(10_000);
        assert!(world.buses[2].node(&name(0)).is_some(), "it was told of it");
        assert!(world.lost.is_empty(), "{:?}", world.lost);
        if starts_again {
            // The operator forgets the shard on node 1 as well.
            let now = world.now;
            world.buses[1].forget(&name(0), now).unwrap();
            world.run(3000);
        }
        world.agreed(5, 2);
    }
}

/// Builds a cluster in which node 2, which uses `durability async`, is a replica of the
/// Raft-replicated shard on node 0.
fn followed_shard() -> World {
    let mut world = one_durable_shard(3);
    world.buses[2].replicate(&name(0), true).unwrap();
    world.run(3000);
    world
}

fn take_over(world: &mut World) {
    let now = world.now;
    world.buses[2].fail_over(Failover::Takeover, now).unwrap();
}

/// A replica replaces an unreachable shard with `CLUSTER FAILOVER TAKEOVER`. If the shard returns,
/// it must give up its slots. No node has forgotten the shard in this test, so all of them process
/// its old claim immediately.
#[test]
fn returning_shard_yields_to_replica_after_takeover() {
    for starts_again in [false, true] {
        let mut world = followed_shard();
        world.kill(0);
        world.run(5000);
        if starts_again {
            // After the restart, node 2 no longer knows that shard 0 uses `durability quorum`.
            world.kill(2);
            world.restart(2);
            world.run(1000);
        }
        take_over(&mut world);
        comes_back_without_slots(world);
    }
}

/// A replica takes over from its shard during a partition, while the shard raises its config epoch
/// on the other side. The promoted node must not become a replica again when it learns of that
/// greater epoch. That must hold even after a restart, when it no longer knows that the shard uses
/// `durability quorum`.
#[test]
fn promoted_replica_does_not_follow_lost_shard() {
    let mut world = followed_shard();
    world.cut = [(0, 2), (1, 2)].into();
    world.run(5000);
    take_over(&mut world);
    lead_first_half(&mut world);
    world.run(3000);
    let epochs = [0, 2].map(|n| world.buses[n].myself().epoch);
    assert!(epochs[0] > epochs[1], "{epochs:?}");
    world.kill(0);
    world.kill(2);
    world.cut.clear();
    world.restart(2);
    comes_back_without_slots(world);
}

/// A Raft-replicated shard releases its slots so that an asynchronous replica can take them over.
/// The takeover must work even if the shard first elects a new leader, which never owned the slots.
#[test]
fn replica_takes_slots_released_by_previous_leader() {
    let mut world = World::new(3, |n| BusConfig {
        quorum: n < 2,
        ..config(n)
    });
    world.meet_all();
    lead(&mut world, 0, 0, SlotSet::full());
    world.run(4000);
    follow(&mut world, 1, 0, 0, SlotSet::full());
    world.buses[2].replicate(&name(0), true).unwrap();
    world.run(3000);

    lead(&mut world, 0, 0, SlotSet::new());
    world.run(1000);
    world.kill(0);
    lead(&mut world, 1, 0, SlotSet::new());
    world.run(1000);
    assert_eq!(world.sources[2], Some(1));
    take_over(&mut world);
    world.run(3000);
    world.agreed(5, 2);
    assert_eq!(world.buses[2].myself().slots, SlotSet::full());
}

/// A partitioned member that still considers itself the Raft leader must not raise its config
/// epoch. Otherwise it would take back slots that its shard has since released to an asynchronous
/// replica.
#[test]
fn leader_without_quorum_does_not_raise_its_epoch() {
    let mut world = World::new(3, |n| BusConfig {
        quorum: n < 2,
        ..config(n)
    });
    world.meet_all();
    lead(&mut world, 0, 0, SlotSet::full());
    world.run(4000);
    follow(&mut world, 1, 0, 0, SlotSet::full());
    world.buses[2].replicate(&name(0), true).unwrap();
    world.run(3000);

    world.cut = [(0, 1), (0, 2)].into();
    let now = world.now;
    world.buses[0].set_followed(false, now);
    lead(&mut world, 1, 0, SlotSet::full());
    world.run(4000);
    assert_eq!(world.sources[2], Some(1));
    lead(&mut world, 1, 0, SlotSet::new());
    world.run(2000);
    take_over(&mut world);
    world.run(1000);
    let no_claims = world.buses[2].slot_claims().iter().next().is_none();
    assert!(no_claims, "the shard was not lost");

    world.cut.clear();
    world.run(8000);
    assert_eq!([1, 2].map(|n| world.owner(n, 5)), [Some(2); 2]);
    assert_eq!(world.sources[2], None);
}

/// A lost shard must give up its slots to the replica that took over, even if all nodes restart and
/// the shard starts first. Its first messages then do not say that it uses `durability quorum`,
/// because it sends that only to nodes that have contacted it.
#[test]
fn shard_that_restarts_first_still_yields() {
    let mut world = followed_shard();
    world.kill(0);
    world.run(5000);
    take_over(&mut world);
    world.run(2000);
    world.kill(1);
    world.kill(2);
    world.lost.clear();
    world.restart(0);
    lead_first_half(&mut world);
    world.run(1000);
    world.restart(2);
    world.run(5000);
    world.agreed(5, 2);
    assert!(world.lost.is_empty(), "{:?}", world.lost);
}

/// `CLUSTER FAILOVER TAKEOVER` must not take slots from a Raft-replicated shard that is reachable
/// and has not released them. That holds even if the replica itself has received no message from
/// the shard recently.
#[test]
fn takeover_does_not_override_reachable_shard() {
    let mut world = followed_shard();
    world.now.mono_ms += 1500;
    take_over(&mut world);
    world.run(5000);
    world.agreed(5, 0);
    assert!(world.buses[0].claims_over_ours().is_empty());
}

/// A shard migrates slots away, and an operator later assigns them to it again. It must use a
/// greater slot epoch this time, so that it wins if the migration target was presumed lost and
/// returns.
#[test]
fn retaken_slots_get_a_greater_epoch() {
    let mut world = three_shards();
    let now = world.now;
    let bus = &mut world.buses[1];
    let given = bus.draw_slot_epoch();
    bus.set_self(owning(1, 100, 199, given), now);
    assert_eq!(bus.draw_slot_epoch(), given, "one by one, as tools do");
    let left = SlotSet::from_ranges([(150, 199)]);
    let leaving = CommittedShard {
        leaving: vec![(left, shard(2))],
        ..owning(1, 100, 149, given)
    };
    bus.set_self(leaving, now);
    let again = bus.draw_slot_epoch();
    assert!(again > given);
    assert_eq!(bus.draw_slot_epoch(), again);
}

/// Slots that a shard migrated away must get a greater slot epoch if an operator assigns them to it
/// again. That must hold even if this node was a follower when the migration committed. With the
/// old epoch, the shard would treat the slots as migrated back and forget the migration, and the
/// target shard would then delete the keys.
#[test]
fn slots_handed_off_between_terms_get_a_greater_epoch_when_retaken() {
    let mut world = three_shards();
    let now = world.now;
    let bus = &mut world.buses[1];
    let given = bus.draw_slot_epoch();
    bus.set_self(owning(1, 100, 199, given), now);
    bus.step_down(None, now);
    let left = SlotSet::from_ranges([(150, 199)]);
    for role in [ShardRole::Replica, ShardRole::Primary] {
        let leaving = CommittedShard {
            role,
            leaving: vec![(left.clone(), shard(2))],
            ..owning(1, 100, 149, given)
        };
        bus.set_self(leaving, now);
    }
    assert!(bus.draw_slot_epoch() > given);
}

/// A node that moves to another shard must allocate a greater slot epoch than it used in its old
/// shard. Another node may have been down when the old shard released its slots, and still remember
/// that claim. With equal epochs, the old claim could win and make the new shard quarantine the
/// keys.
#[test]
fn slots_have_a_greater_epoch_once_their_node_leads_another_shard() {
    let mut world = three_shards();
    let now = world.now;
    let bus = &mut world.buses[1];
    let given = bus.draw_slot_epoch();
    bus.set_self(owning(1, 100, 199, given), now);
    let elsewhere = CommittedShard {
        slots: SlotSet::new(),
        claims: Vec::new(),
        ..owning(3, 100, 199, given)
    };
    bus.set_self(elsewhere, now);
    assert!(bus.draw_slot_epoch() > given);
}

/// Claims to slots that a shard has released must not be gossiped, even if other nodes remember
/// them.
#[test]
fn released_claims_are_not_gossiped() {
    give_slots_up(false);
}

/// Checks that claims to released slots are not gossiped, even if the shard is lost and can no
/// longer retract them.
#[test]
fn released_claims_of_lost_shard_are_not_gossiped() {
    give_slots_up(true);
}

fn give_slots_up(is_lost: bool) {
    let mut world = World::new(4, quorum);
    let now = world.now;
    for (n, first, last) in [(0, 0, 99), (1, 100, 199), (2, 200, 16383)] {
        world.buses[n].set_followed(true, now);
        world.buses[n].set_self(owning(n, first, last, 7), now);
    }
    for n in [1, 2] {
        world.meet(0, n);
    }
    world.run(5000);
    let now = world.now;
    let rest = CommittedShard {
        slots: SlotSet::new(),
        claims: Vec::new(),
        ..owning(0, 0, 99, 7)
    };
    world.buses[0].set_self(rest, now);
    world.run(3000);
    if is_lost {
        world.kill(0);
        let now = world.now;
        for n in [1, 2] {
            world.buses[n].forget(&name(0), now).unwrap();
        }
    }
    // The joining node already owns the slots and has data in them.
    let now = world.now;
    world.buses[3].set_self(owning(3, 0, 99, 1), now);
    world.meet(usize::from(is_lost), 3);
    world.run(5000);
    assert!(world.buses[3].claims_over_ours().is_empty());
    world.agreed(50, 3);
}

/// A shard that is rebuilt from an older log goes back to lower slot epochs, and other nodes must
/// lower their records to match. Otherwise the old, greater epochs would beat the claim of the
/// slots' next owner, which would then stop serving the keys.
#[test]
fn epochs_lost_in_a_rebuild_do_not_outrank_the_next_owner() {
    let mut world = three_shards();
    let owning_moved = |n, last, moves| {
        let mut truth = owning(n, 0, last, 7);
        let (taken, by) = (7, shard(0));
        truth.claims[0].epoch = SlotEpoch { taken, by, moves };
        truth
    };
    let now = world.now;
    world.buses[0].set_followed(true, now);
    for moves in [2, 0] {
        world.buses[0].set_self(owning_moved(0, 99, moves), now);
        world.buses[0].ping_all(now);
        world.settle();
        for n in [1, 2] {
            let known = world.buses[n].slot_claims().get(50);
            assert_eq!(known.map(|claim| claim.epoch.moves), Some(moves));
        }
    }
    world.buses[1].set_self(owning_moved(1, 199, 1), now);
    assert!(world.buses[1].claims_over_ours().is_empty());
    assert!(world.buses[1].myself().slots.contains(50));
}

/// A node that has forgotten all other nodes must still take slots under a high slot epoch, even if
/// its config epoch is 0. One node of every new cluster keeps config epoch 0, so that value does
/// not show that the node never joined a cluster.
#[test]
fn last_remaining_node_takes_slots_under_a_new_epoch() {
    let mut world = three_shards();
    let now = world.now;
    let last = (0..3).min_by_key(|n| world.buses[*n].myself().epoch);
    let last = last.unwrap();
    for n in (0..3).filter(|n| *n != last) {
        world.kill(n);
        world.buses[last].forget(&name(n), now).unwrap();
    }
    assert_eq!(world.buses[last].myself().epoch, 0);
    assert!(world.buses[last].next_slot_epoch() > SETTLED);
}

/// A node that was reset must take slots under the lowest epoch while it is alone, so that they do
/// not override existing claims when it joins another cluster.
#[test]
fn reset_node_starts_with_the_lowest_epoch() {
    let mut world = three_shards();
    let now = world.now;
    world.buses[2].reset(None, shard(9), now);
    world.settle();
    assert_eq!(world.buses[2].next_slot_epoch(), ALONE);
    world.buses[2].bump_epoch();
    assert_eq!(world.buses[2].next_slot_epoch(), ALONE);
    world.meet(2, 1);
    world.run(2000);
    assert!(world.buses[2].next_slot_epoch() > SETTLED);
}

/// A node raises its initial slot epochs to `SETTLED` once other nodes have had time to dispute its
/// slots. Nodes that it knows only from the gossip of an aborted handshake must not count, because
/// they have not seen its slots.
#[test]
fn slots_settle_only_after_direct_contact() {
    let mut world = three_shards();
    world.run(2000);
    assert!(world.buses[0].is_settling(world.now));

    let mut world = World::new(3, |n| BusConfig {
        node_timeout_ms: 15_000,
        ..quorum(n)
    });
    world.meet(1, 2);
    world.run(3000);
    let now = world.now;
    world.buses[0].set_self(owning(0, 0, 99, ALONE), now);
    world.buses[1].hinder(DebugFault::DropPackets(-2));
    world.cut.insert((0, 2));
    world.meet(1, 0);
    world.run(6000);
    let bus = &world.buses[0];
    assert!(bus.node(&name(2)).is_some() && !bus.is_settling(world.now));
}

/// The slots of a reachable shard are not free, regardless of the local slot table.
#[test]
fn reachable_forgotten_shard_keeps_its_slots() {
    let mut world = three_shards();
    let (theirs, other) = ([5].into_iter().collect(), [300].into_iter().collect());
    world.buses[1].del_slots(&theirs);
    let now = world.now;
    assert!(world.buses[1].check_unassigned(&theirs).is_ok());
    assert_eq!(
        world.buses[1].served_elsewhere(&theirs, now),
        Some((5, name(0)))
    );
    for n in [1, 2] {
        world.buses[n].forget(&name(0), now).unwrap();
    }
    world.run(1500);
    let now = world.now;
    let bus = &world.buses[1];
    assert!(bus.node(&name(0)).is_none());
    assert_eq!(bus.served_elsewhere(&theirs, now), Some((5, name(0))));
    assert_eq!(bus.served_elsewhere(&other, now), Some((300, name(2))));
    world.kill(0);
    world.run(2500);
    let now = world.now;
    assert_eq!(world.buses[1].served_elsewhere(&theirs, now), None);
}

/// A reachable shard's slots must not count as free right after its node is forgotten. The node
/// repeats its claims once it reconnects, but an operator could reassign the slots before then.
#[test]
fn reachable_shard_keeps_its_slots_right_after_forget() {
    let mut world = three_shards();
    let now = world.now;
    world.kill(2);
    for n in [0, 2] {
        world.buses[1].forget(&name(n), now).unwrap();
    }
    let serves = |slot| {
        let slots = SlotSet::from_ranges([(slot, slot)]);
        world.buses[1].served_elsewhere(&slots, now)
    };
    assert_eq!(serves(5), Some((5, name(0))));
    assert_eq!(serves(300), None, "its node has died");
}

/// A shard's slots must not count as free if only its dead leader is forgotten. The successor has
/// the keys, and would have to quarantine them if the slots were reassigned.
#[test]
fn leaderless_shard_keeps_its_slots_until_all_nodes_are_forgotten() {
    let mut world = World::new(3, quorum);
    world.meet_all();
    for (n, first, last) in [(0, 0, 99), (1, 100, 16383)] {
        let now = world.now;
        world.buses[n].set_followed(true, now);
        world.buses[n].set_self(owning(n, first, last, 1), now);
    }
    world.run(4000);
    follow(&mut world, 2, 0, 0, SlotSet::from_ranges([(0, 99)]));
    world.run(4000);
    world.kill(0);
    let (bus, now) = (&mut world.buses[1], world.now);
    let theirs = SlotSet::from_ranges([(5, 5)]);
    for (forgotten, served) in [(0, Some((5, name(2)))), (2, None)] {
        bus.forget(&name(forgotten), now).unwrap();
        assert!(bus.check_unassigned(&theirs).is_ok());
        assert_eq!(bus.served_elsewhere(&theirs, now), served);
    }
}

/// Checks that a reachable shard keeps its slots on a node that learns of a `CLUSTER FORGET`
/// through gossip.
#[test]
fn reachable_shard_keeps_its_slots_when_forgotten_by_gossip() {
    let mut world = three_shards();
    let now = world.now;
    world.buses[1].forget(&name(0), now).unwrap();
    world.buses[1].ping_all(now);
    world.settle();
    let bus = &world.buses[2];
    assert!(bus.node(&name(0)).is_none());
    let slots = SlotSet::from_ranges([(5, 5)]);
    assert_eq!(bus.served_elsewhere(&slots, now), Some((5, name(0))));
}

/// Slots that were handed off to a forgotten but reachable shard must not count as free, even
/// before that shard has taken them over.
#[test]
fn slots_that_were_handed_to_a_forgotten_shard_are_not_free() {
    let mut world = three_shards();
    let now = world.now;
    world.buses[1].set_followed(true, now);
    let given = CommittedShard {
        slots: SlotSet::new(),
        claims: Vec::new(),
        leaving: vec![(SlotSet::from_ranges([(0, 99)]), shard(1))],
        ..owning(0, 0, 99, 1)
    };
    world.buses[0].set_self(given, now);
    world.run(5000);
    let now = world.now;
    let bus = &mut world.buses[0];
    bus.forget(&name(1), now).unwrap();
    let slots = SlotSet::from_ranges([(5, 5)]);
    assert_eq!(bus.served_elsewhere(&slots, now), Some((5, name(1))));
}

/// Builds three single-node shards, as in [`three_shards`], plus node 3, which has not met them
/// yet.
fn three_shards_and_a_newcomer() -> World {
    let mut world = World::new(4, quorum);
    let now = world.now;
    for (n, first, last) in [(0, 0, 99), (1, 100, 199), (2, 200, 16383)] {
        world.buses[n].set_self(owning(n, first, last, 1), now);
    }
    world.meet(0, 1);
    world.meet(0, 2);
    world.run(5000);
    world
}

/// A new node must wait until it knows all slot owners before it takes slots. Otherwise it could
/// take slots from a live owner. Right after `MEET`, it would also use the lowest slot epoch, and
/// lose the slots to a dead shard's claim that other nodes still remember.
#[test]
fn new_node_knows_all_slot_owners_once_it_stops_waiting() {
    let mut world = three_shards_and_a_newcomer();
    assert_eq!(world.buses[3].awaited(world.now), None, "it is alone");
    world.meet(3, 0);
    for _ in 0..50 {
        if world.buses[3].awaited(world.now).is_none() {
            break;
        }
        world.run(100);
    }
    let bus = &world.buses[3];
    assert_eq!(bus.awaited(world.now), None);
    assert!(bus.next_slot_epoch() > SETTLED);
    let owners = [50, 150, 250].map(|slot| world.owner(3, slot));
    assert_eq!(owners, [0, 1, 2].map(Some));
}

/// A new node must stop waiting once its handshake times out, because it is then alone and may be
/// given slots.
#[test]
fn new_node_stops_waiting_after_handshake_timeout() {
    let mut world = three_shards_and_a_newcomer();
    world.kill(0);
    world.meet(3, 0);
    assert!(world.buses[3].awaited(world.now).is_some());
    world.run(3000);
    assert_eq!(world.buses[3].awaited(world.now), None);
}

/// A new node must wait for a shard that is down until that shard is forgotten, because gossip does
/// not say which slots the shard owns.
#[test]
fn new_node_waits_for_down_shard_until_it_is_forgotten() {
    let mut world = three_shards_and_a_newcomer();
    world.kill(1);
    world.run(10_000);
    world.meet(3, 0);
    world.run(10_000);
    let (bus, now) = (&mut world.buses[3], world.now);
    assert_eq!(bus.slot_owner(150), None);
    assert_eq!(bus.awaited(now), Some(name(1)));
    bus.forget(&name(1), now).unwrap();
    assert_eq!(bus.awaited(now), None);
}

/// A new node that leads a healthy shard must serve, even though it cannot learn who owns the slots
/// of a shard that is down.
#[test]
fn a_newcomer_serves_although_another_shard_is_down() {
    let mut world = three_shards_and_a_newcomer();
    world.kill(1);
    world.run(10_000);
    world.meet(3, 0);
    world.run(10_000);
    let slots = SlotSet::from_ranges([(0, 99)]);
    follow(&mut world, 0, 0, 3, slots.clone());
    lead(&mut world, 3, 0, slots);
    assert_eq!(world.owner(3, 150), None);
    assert!(world.buses[3].serves() && !world.buses[3].is_ok());
}

/// Other shards must keep serving while a shard's slots have no owner, as when its nodes or its
/// leader are forgotten during a rebuild.
#[test]
fn others_serve_while_a_shards_slots_have_no_owner() {
    let mut world = three_shards_and_a_newcomer();
    world.kill(1);
    world.run(10_000);
    let now = world.now;
    world.buses[0].forget(&name(1), now).unwrap();
    world.settle();
    assert_eq!(world.owner(0, 150), None);
    assert!(world.buses[0].serves() && !world.buses[0].is_ok());
}

/// A healthy shard's slots must not count as free just because the shard is silent. A node is not
/// pinged while gossip reports recent pongs from it, so it may be silent for several node timeouts.
#[test]
fn healthy_but_silent_shard_keeps_its_slots() {
    let mut world = three_shards();
    let theirs = SlotSet::from_ranges([(5, 5)]);
    for is_forgotten in [false, true] {
        if is_forgotten {
            let now = world.now;
            world.buses[1].forget(&name(0), now).unwrap();
            world.run(1000);
        }
        world.now.mono_ms += 3000;
        let served = world.buses[1].served_elsewhere(&theirs, world.now);
        assert_eq!(served, Some((5, name(0))));
    }
}

/// `claims_of_leaders` must exclude leaders without a quorum, because a deposed leader may
/// advertise slots that its shard has handed off.
#[test]
fn claims_of_leaders_excludes_leaders_without_quorum() {
    let mut world = three_shards();
    for followed in [true, false] {
        let now = world.now;
        world.buses[0].set_followed(followed, now);
        world.run(5000);
        let claims = world.buses[1].claims_of_leaders(world.now);
        let owner = claims.get(5).map(|claim| claim.owner);
        assert_eq!(owner, followed.then(|| shard(0)));
        assert!(claims.get(100).is_none(), "its own claims are excluded");
    }
}

#[test]
fn returning_shard_yields_although_a_plain_node_was_forgotten_after_it() {
    let mut world = World::new(4, |n| BusConfig {
        quorum: n == 0,
        blacklist_ttl_s: 1,
        ..config(n)
    });
    world.meet_all();
    lead_first_half(&mut world);
    world.buses[1].add_slots(&half(false), world.now).unwrap();
    world.run(5000);
    world.kill(3);
    world.buses[0].forget(&name(3), world.now).unwrap();
    world.disks[0] = world.buses[0].nodes_conf(world.now);
    world.kill(0);
    for (n, lost) in [(1, 0), (1, 3), (2, 0), (2, 3)] {
        world.buses[n].forget(&name(lost), world.now).unwrap();
    }
    world.buses[2].add_slots(&half(true), world.now).unwrap();
    comes_back_without_slots(world);
}

/// A leader without a quorum may have an outdated log.
#[test]
fn only_a_leader_with_a_quorum_retracts_claims() {
    let mut world = three_shards();
    for has_quorum in [false, true] {
        world.buses[0].set_followed(has_quorum, world.now);
        world.buses[0].set_self(owning(0, 0, 49, 1), world.now);
        world.run(3000);
        assert_eq!(world.buses[1].slot_claims().get(70).is_none(), has_quorum);
    }
}
