//! Tests for leadership of durable shards and how other nodes learn of it.

use super::{follow, half, lead, quorum, set_self, third, three_shards, two_quorum_shards};
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{Bus, BusConfig, DebugFault, DownReason, Reach};
use holdfast_ids::{ShardRole, SlotSet};

#[test]
fn a_new_leader_is_followed_at_once() {
    let mut world = two_quorum_shards();
    let seen = world.buses[3].node(&name(1)).unwrap();
    assert!(seen.replica && seen.primary == Some(name(0)) && seen.shard == shard(0) && seen.quorum);
    world.kill(0);
    set_self(&mut world, 1, 0, ShardRole::Primary, half(true));
    // No tick has passed, so the change arrived by broadcast, not by gossip.
    world.agreed(0, 1);
    assert!(world.buses[3].myself().replica);

    // The old leader comes back, with its old nodes.conf and claim.
    world.restart(0);
    world.run(3000);
    world.agreed(0, 1);
    follow(&mut world, 0, 0, 1, half(true));
    world.run(1000);
    for n in [1, 2, 3] {
        let old = world.buses[n].node(&name(0)).unwrap();
        assert!(
            old.replica && old.primary == Some(name(1)) && old.slots.is_empty(),
            "node {n}"
        );
    }
    assert!(
        world.lost.is_empty(),
        "under quorum the bus never has keys deleted"
    );
}

/// A replica must broadcast as soon as it has data, so that every node can direct clients that read
/// from replicas to it.
#[test]
fn replica_broadcasts_when_it_has_data() {
    let mut world = two_quorum_shards();
    for offset in [1, 0, 1] {
        world.offsets[1] = offset;
        world.run(100);
        for n in [0, 2, 3] {
            let seen = world.buses[n].node(&name(1)).unwrap();
            assert_eq!(seen.offset, offset, "node {n}");
        }
    }
}

#[test]
fn a_replica_asks_its_leader_for_the_leadership() {
    let mut world = two_quorum_shards();
    assert!(world.buses[1].request_failover());
    assert!(!world.buses[0].request_failover(), "it has no primary");
    world.settle();
    assert_eq!(world.failovers, [(0, name(1))]);
}

/// All nodes must see the old leader as a replica as soon as the new leader announces itself. The
/// old leader learns of the change from Raft first, so its first announcement carries a stale
/// config epoch and is ignored. It must therefore announce its role again.
#[test]
fn old_leader_is_seen_as_replica_once_new_leader_announces() {
    let mut world = two_quorum_shards();
    world.buses[0].bump_epoch();
    world.run(2000);
    follow(&mut world, 0, 0, 1, half(true));
    set_self(&mut world, 1, 0, ShardRole::Primary, half(true));
    // No tick has passed.
    for n in [1, 2, 3] {
        let old = world.buses[n].node(&name(0)).unwrap();
        assert!(old.replica && old.primary == Some(name(1)), "node {n}");
    }
}

/// A durable shard's leader change must take effect before `nodes.conf` is saved. Syncing
/// `nodes.conf` takes many milliseconds, during which clients would be sent to the old leader.
#[test]
fn durable_leader_change_does_not_wait_for_disk() {
    let mut world = two_quorum_shards();
    let saves = |world: &World, n: usize| {
        let begin = format!("{n} Persist ");
        let mut log = world.log.iter().flatten();
        log.any(|line| line.starts_with(&begin))
    };
    world.log = Some(Vec::new());
    follow(&mut world, 0, 0, 1, half(true));
    set_self(&mut world, 1, 0, ShardRole::Primary, half(true));
    world.agreed(0, 1);
    assert!((0..4).all(|n| !saves(&world, n)));
    world.run(100);
    assert!((0..4).all(|n| saves(&world, n)));
}

/// An old leader must detect that the new leader has announced itself, because it waits for that
/// before shutting down. All other nodes get the announcement at the same time.
#[test]
fn old_leader_knows_when_new_leader_has_announced() {
    let mut world = two_quorum_shards();
    assert!(!world.buses[0].has_heard_leader(), "it leads itself");
    follow(&mut world, 0, 0, 1, half(true));
    assert!(!world.buses[0].has_heard_leader());
    set_self(&mut world, 1, 0, ShardRole::Primary, half(true));
    assert!(world.buses[0].has_heard_leader());
}

/// A deposed leader must follow the new one as soon as it knows which node that is. It must not
/// wait for the shard's full slot state, which comes from the executor thread and can be delayed
/// for a long time.
#[test]
fn old_leader_follows_new_one_before_log_state_arrives() {
    let mut world = two_quorum_shards();
    let now = world.now;
    world.buses[0].step_down(None, now);
    assert!(!world.buses[0].myself().replica, "nobody leads");
    world.buses[0].step_down(Some(name(1)), now);
    assert_eq!(world.buses[0].myself().primary, Some(name(1)));
}

/// A leader must list its shard's members as replicas based on the log, because a new member or a
/// former leader advertises its role on the bus only later.
#[test]
fn member_is_listed_as_replica_before_it_announces() {
    let mut world = two_quorum_shards();
    world.cut.insert((0, 1));
    set_self(&mut world, 1, 0, ShardRole::Primary, half(true));
    let flags = |world: &World| {
        let line = world.buses[1]
            .describe(&name(0), Reach::default(), world.now)
            .unwrap();
        line.split(' ').nth(2).unwrap().to_owned()
    };
    assert_eq!(flags(&world), "master");
    world.buses[1].set_members([name(0), name(1)].into());
    assert_eq!(flags(&world), "slave");
    let old = world.buses[1].node(&name(0)).unwrap();
    assert!(old.replica && old.primary == Some(name(1)));
}

/// A new leader must accept an immediate failover request from the old leader. Only the request's
/// header tells it that the old leader now follows it.
#[test]
fn an_old_leader_may_ask_for_the_leadership_at_once() {
    let mut world = two_quorum_shards();
    let now = world.now;
    let mut truth = world.buses[0].truth().unwrap().clone();
    world.buses[1].set_self(truth.clone(), now);
    (truth.role, truth.primary) = (ShardRole::Replica, Some(name(1)));
    world.buses[0].set_self(truth, now);
    assert!(world.buses[0].request_failover());
    world.settle();
    assert_eq!(world.failovers, [(1, name(0))]);
}

#[test]
fn a_new_leader_wins_even_if_the_old_one_had_a_greater_epoch() {
    let mut world = two_quorum_shards();
    // The old leader raises its epoch far ahead without its follower seeing it.
    world.cut.insert((0, 1));
    world.run(100);
    for _ in 0..5 {
        let now = world.now;
        let mut truth = world.buses[0].truth().unwrap().clone();
        truth.slots = SlotSet::from_ranges([(0, 8190)]);
        world.buses[0].set_self(truth.clone(), now);
        truth.slots = half(true);
        world.buses[0].set_self(truth, now);
        world.settle();
    }
    world.cut.insert((1, 2));
    world.cut.insert((1, 3));
    world.kill(0);
    set_self(&mut world, 1, 0, ShardRole::Primary, half(true));
    world.cut.clear();
    world.run(8000);
    world.agreed(0, 1);
}

/// A Raft-replicated shard that is about to take over from a `durability async` primary must detect
/// whether that primary may have been replaced in an election that the shard did not see.
#[test]
fn shard_detects_when_it_may_have_missed_an_election() {
    let mut world = World::new(4, |n| BusConfig {
        quorum: n == 0,
        ..config(n)
    });
    for n in 1..4 {
        let slots = third(n as u16 - 1);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    world.meet_all();
    lead(&mut world, 0, 0, SlotSet::new());
    world.run(12_000);
    let hears = |world: &mut World| {
        let now = world.now;
        world.buses[0].ping_all(now);
        world.settle();
        world.buses[0].hears_elections(now.mono_ms, now)
    };
    assert!(hears(&mut world));
    world.cut = [(0, 3), (1, 3)].into();
    world.run(100);
    assert!(hears(&mut world), "one alone elects nobody");

    // The check must fail long before node 0 suspects the unreachable nodes.
    world.cut = [(0, 2), (0, 3), (1, 2), (1, 3)].into();
    world.run(100);
    assert!(!hears(&mut world));
    let suspects = |world: &World| {
        let nodes = world.buses[0].nodes().into_iter();
        nodes.filter(|node| node.suspect).count()
    };
    world.run(8000);
    assert_eq!(suspects(&world), 2);
    world.cut.clear();
    for _ in 0..100 {
        if suspects(&world) < 2 {
            break;
        }
        world.run(100);
    }
    assert!(!hears(&mut world), "somebody may have been elected");
    world.run(8000);
    assert!(hears(&mut world));

    // Node 0 is suspended before any reply arrives.
    world.cut = [(0, 2), (0, 3), (1, 2), (1, 3)].into();
    world.run(100);
    for (suspended_ms, is_absence) in [(1500, false), (20_000, true)] {
        let asked = world.now;
        world.buses[0].ping_all(asked);
        world.now.mono_ms += suspended_ms;
        let now = world.now;
        if is_absence {
            world.buses[0].on_absence(now);
        }
        world.buses[0].on_tick(now);
        assert!(!world.buses[0].hears_elections(asked.mono_ms, now));
    }
}

/// Checks that `hears_elections` does not count replies from leaders without a quorum. They may
/// have been deposed, and their successors may have voted in an election.
#[test]
fn election_check_ignores_leaders_without_quorum() {
    let mut world = World::new(4, |n| if n < 3 { quorum(n) } else { config(n) });
    world.buses[3].add_slots(&third(2), world.now).unwrap();
    world.meet_all();
    lead(&mut world, 0, 0, SlotSet::new());
    for n in [1, 2] {
        lead(&mut world, n, n, third(n as u16 - 1));
    }
    world.run(12_000);
    for followed in [true, false] {
        let now = world.now;
        for n in [1, 2] {
            world.buses[n].set_followed(followed, now);
        }
        world.buses[0].ping_all(now);
        world.settle();
        let hears = world.buses[0].hears_elections(now.mono_ms, now);
        assert_eq!(hears, followed);
    }
}

/// Builds a partitioned cluster. Nodes 0 and 2 lead Raft-replicated shards, with followers 1 and 3.
/// Node 4 is a `durability async` primary, and node 5 is its replica. The partition puts `node` (4
/// or 5) on one side with nodes 0 and 2. Nodes 1 and 3 then become leaders on the other side.
fn partitioned_with_leaders(node: usize) -> World {
    let mut world = World::new(6, |n| if n < 4 { quorum(n) } else { config(n) });
    world.buses[4].add_slots(&third(2), world.now).unwrap();
    world.meet_all();
    for n in [0, 2] {
        lead(&mut world, n, n, third(n as u16 / 2));
    }
    world.run(12_000);
    for n in [0, 2] {
        follow(&mut world, n + 1, n, n, third(n as u16 / 2));
    }
    world.buses[5].replicate(&name(4), true).unwrap();
    world.settle();
    world.offsets[4] = 100;
    world.run(12_000);
    assert!(world.buses[4].serves());

    for here in [0, 2, node] {
        for there in [1, 3, 9 - node] {
            world.cut.insert((here.min(there), here.max(there)));
        }
    }
    for n in [0, 2] {
        let now = world.now;
        world.buses[n].set_followed(false, now);
        lead(&mut world, n + 1, n, third(n as u16 / 2));
    }
    world.run(30_000);
    world
}

/// A replica is partitioned together with two deposed Raft leaders, while its primary stays healthy
/// on the other side. The deposed leaders must not vote for the replica. Electing it would lose
/// acknowledged writes when the partition heals.
#[test]
fn leaders_without_quorum_do_not_vote() {
    let world = partitioned_with_leaders(5);
    assert!(world.buses[5].myself().replica);
    assert!(world.buses[4].serves());
}

/// A primary that can reach only deposed Raft leaders must stop serving, because the new leaders on
/// the other side of the partition can elect its replica.
#[test]
fn primary_reaching_only_leaders_without_quorum_stops_serving() {
    let world = partitioned_with_leaders(4);
    assert_eq!(world.owner(1, 16_383), Some(5));
    assert!(!world.buses[4].serves());
}

#[test]
fn a_witness_is_a_node_without_slots() {
    let mut world = World::new(2, |n| BusConfig {
        witness: n == 1,
        ..quorum(n)
    });
    world.meet_all();
    set_self(&mut world, 0, 0, ShardRole::Primary, SlotSet::full());
    set_self(&mut world, 1, 0, ShardRole::Witness, SlotSet::full());
    world.run(5000);
    let seen = world.buses[0].node(&name(1)).unwrap();
    assert!(seen.witness && !seen.replica && seen.slots.is_empty() && seen.shard != shard(0));
    assert!(world.buses[1].is_ok());
    world.kill(1);
    world.run(8000);
    assert!(world.buses[0].is_ok());
}

/// A witness must never be listed as a master, because tools send write commands to every master
/// and a witness rejects them.
#[test]
fn a_witness_is_never_listed_as_a_master() {
    let mut world = World::new(3, |n| BusConfig {
        witness: n == 2,
        ..quorum(n)
    });
    let flags = |world: &World, by: usize, of: usize| {
        let line = world.buses[by].describe(&name(of), Reach::default(), world.now)?;
        line.split(' ').nth(2).map(str::to_owned)
    };
    let is_master = |flags: Option<String>| flags.is_some_and(|flags| flags.contains("master"));
    // Node 0 meets the witness, and node 1 discovers it through gossip.
    world.meet_all();
    for _ in 0..30 {
        world.run(100);
        assert!(!is_master(flags(&world, 0, 2)) && !is_master(flags(&world, 1, 2)));
        // A data node is listed as soon as its ID is known.
        assert!(flags(&world, 0, 1).is_none_or(|flags| flags == "master"));
    }
    // `nodes.conf` does not record which nodes are witnesses.
    world.kill(0);
    world.restart(0);
    for _ in 0..30 {
        assert!(!is_master(flags(&world, 0, 2)));
        world.run(100);
    }
    for by in [0, 1] {
        assert_eq!(flags(&world, by, 2).as_deref(), Some("slave"));
        assert_eq!(flags(&world, by, 1 - by).as_deref(), Some("master"));
    }
}

/// A dead node without slots must be listed as failed, even if it has sent nothing since the
/// queried node restarted.
#[test]
fn a_dead_node_without_slots_is_listed_as_failed() {
    let mut world = World::new(4, config);
    for n in 0..3 {
        let slots = third(n as u16);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    world.meet_all();
    world.run(8000);
    world.kill(3);
    world.run(8000);
    world.kill(0);
    world.restart(0);
    world.run(1000);
    let line = world.buses[0]
        .describe(&name(3), Reach::default(), world.now)
        .unwrap();
    assert_eq!(line.split(' ').nth(2), Some("master,fail"));
    assert!(!world.buses[0].node(&name(3)).unwrap().undeclared);
}

/// A removed node must be healthy once it rejoins its shard, even if it restarts in between. Some
/// clients refuse to connect to a node that reports `cluster_state:fail`.
#[test]
fn removed_node_is_healthy_after_rejoining() {
    let mut world = two_quorum_shards();
    set_self(&mut world, 1, 0, ShardRole::Removed, half(true));
    assert!(world.buses[1].myself().failed);
    world.kill(1);
    // Earlier releases wrote the `fail` flag for a removed node.
    let written = world.disks[1].replace("myself,slave ", "myself,slave,fail ");
    assert_ne!(written, world.disks[1]);
    world.disks[1] = written;
    world.restart(1);
    world.kill(0);
    lead(&mut world, 1, 0, half(true));
    world.run(1000);
    assert!(!world.buses[1].myself().failed && world.buses[1].is_ok());
}

/// A removed leader must claim no slots. Its slots are as stale as its data, and claiming them
/// would draw clients to it.
#[test]
fn a_leader_that_was_removed_claims_no_slots() {
    let mut world = two_quorum_shards();
    set_self(&mut world, 0, 0, ShardRole::Removed, half(true));
    assert!(world.buses[0].myself().slots.is_empty());
    set_self(&mut world, 1, 0, ShardRole::Primary, half(true));
    world.run(3000);
    world.agreed(0, 1);
}

/// A single-shard cluster must report `cluster_state:fail` when its primary dies, although no
/// primary remains that could mark the dead one as failed.
#[test]
fn the_only_shard_is_down_without_its_primary() {
    let mut world = World::new(3, |n| BusConfig {
        witness: n == 2,
        ..quorum(n)
    });
    world.meet_all();
    lead(&mut world, 0, 0, SlotSet::full());
    set_self(&mut world, 2, 0, ShardRole::Witness, SlotSet::full());
    world.run(4000);
    follow(&mut world, 1, 0, 0, SlotSet::full());
    world.run(4000);
    world.kill(0);
    world.run(1500);
    let left = |world: &World, is: fn(&Bus) -> bool| world.buses[1..].iter().all(is);
    assert!(left(&world, Bus::is_ok), "a successor may be elected soon");
    world.run(4000);
    for bus in &world.buses[1..] {
        assert!(bus.info().contains("cluster_state:fail\r\n"));
        assert!(!bus.node(&name(0)).unwrap().failed, "it is a suspect only");
    }
    assert!(left(&world, Bus::serves), "the log decides who serves");
    lead(&mut world, 1, 0, SlotSet::full());
    world.run(1000);
    assert!(left(&world, Bus::is_ok));
}

#[test]
fn temporary_witness_leader_gets_no_replicas() {
    let mut world = World::new(3, |n| BusConfig {
        witness: n == 2,
        ..quorum(n)
    });
    world.meet_all();
    set_self(&mut world, 0, 0, ShardRole::Primary, SlotSet::full());
    set_self(&mut world, 2, 0, ShardRole::Witness, SlotSet::full());
    world.run(4000);
    follow(&mut world, 1, 0, 0, SlotSet::full());
    world.run(4000);
    world.kill(0);
    follow(&mut world, 1, 0, 2, SlotSet::full());
    world.run(1000);
    for n in [1, 2] {
        let seen = |of| world.buses[n].node(&name(of)).unwrap();
        assert_eq!(seen(1).primary, Some(name(0)), "as seen by {n}");
        assert_eq!((seen(1).shard, seen(2).shard), (shard(0), shard(2)));
    }
    // Messages received before the log's state is known must not change this node's shard ID.
    world.kill(1);
    world.restart(1);
    world.run(1000);
    assert_eq!(world.buses[1].my_shard(), shard(0));
    set_self(&mut world, 1, 0, ShardRole::Primary, SlotSet::full());
    world.run(1000);
    let seen = world.buses[2].node(&name(1)).unwrap();
    assert_eq!((seen.replica, seen.shard), (false, shard(0)));
}

/// Before it serves, a new leader asks all nodes whether its slots were reassigned. It must not
/// wait long for unreachable ones, so that a node that restarts alone or with the whole cluster
/// serves promptly.
#[test]
fn new_leader_does_not_wait_for_unreachable_nodes() {
    let mut world = three_shards();
    for n in 0..3 {
        world.kill(n);
    }
    world.restart(0);
    world.run(100);
    assert!(!world.buses[0].is_introduced(), "it has yet to be elected");
    lead(&mut world, 0, 0, third(0));
    world.run(100);
    assert!(
        world.buses[0].is_introduced(),
        "the others refuse connections"
    );
    world.kill(0);
    // This time connection attempts hang instead of being refused.
    for n in 1..3 {
        world.restart(n);
        world.cut.insert((0, n));
    }
    world.restart(0);
    lead(&mut world, 0, 0, third(0));
    world.run(400);
    assert!(!world.buses[0].is_introduced());
    world.run(200);
    assert!(world.buses[0].is_introduced());
}

/// Builds three durable shards: 0 (nodes 0 and 1), 2 (nodes 2 and 3) and 4 (nodes 4 and 5). The
/// first node of each leads.
fn three_quorum_shards() -> World {
    let mut world = World::new(6, quorum);
    world.meet_all();
    for n in [0, 2, 4] {
        lead(&mut world, n, n, third(n as u16 / 2));
    }
    world.run(4000);
    for n in [0, 2, 4] {
        follow(&mut world, n + 1, n, n, third(n as u16 / 2));
    }
    world.run(4000);
    for bus in &world.buses[..6] {
        assert!(bus.is_ok() && bus.serves());
    }
    world.agreed(16383, 4);
    world
}

/// A node that was removed from its shard and has rejoined must be readmitted once it leads the
/// shard, although other nodes have blacklisted it and ignore gossip about it.
#[test]
fn forgotten_node_is_readmitted_when_it_leads_its_shard() {
    let mut world = three_quorum_shards();
    let now = world.now;
    for n in [0, 2, 3, 4, 5] {
        world.buses[n].forget(&name(1), now).unwrap();
    }
    world.run(3000);
    assert!((2..6).all(|n| world.buses[n].node(&name(1)).is_none()));
    world.kill(0);
    lead(&mut world, 1, 0, third(0));
    world.cut.insert((1, 5));
    world.run(4000);
    // Further gossip that the node was forgotten has no effect.
    for _ in 0..50 {
        world.run(100);
        assert!((2..5).all(|n| world.owner(n, 0) == Some(1)));
    }
    world.cut.clear();
    world.run(4000);
    world.agreed(0, 1);
    assert!((1..6).all(|n| world.buses[n].is_ok()));
}

/// A forgotten node must be followed when it leads, even if no node of its shard has failed.
#[test]
fn forgotten_leader_is_followed_while_its_shard_is_healthy() {
    for leader in [1, 0] {
        let mut world = three_quorum_shards();
        for bus in &mut world.buses[..2] {
            bus.set_members([name(0), name(1)].into());
        }
        let now = world.now;
        world.buses[2].forget(&name(leader), now).unwrap();
        world.run(500);
        if leader == 1 {
            let now = world.now;
            world.buses[0].set_followed(false, now);
            follow(&mut world, 0, 0, 1, third(0));
            lead(&mut world, 1, 0, third(0));
        }
        // Less than the node timeout, after which the forgotten node would send `MEET`.
        world.run(500);
        for _ in 0..50 {
            world.agreed(0, leader);
            world.run(100);
        }
    }
}

/// Returns whether every slot has an owner in this node's view.
fn is_covered(bus: &Bus) -> bool {
    bus.down_reason() != Some(DownReason::NotCovered)
}

/// A shard's slots must stay covered when leadership moves to a member that other nodes have
/// forgotten. The old leader stays up, so no node ever sees the shard without a leader.
#[test]
fn a_shard_is_covered_while_others_have_forgotten_its_new_leader() {
    let mut world = three_quorum_shards();
    for bus in &mut world.buses[..2] {
        bus.set_members([name(0), name(1)].into());
    }
    let now = world.now;
    world.buses[2].forget(&name(1), now).unwrap();
    // The forgotten node sends `MEET` again soon after this.
    world.run(1500);
    assert!(world.buses[2].node(&name(1)).is_none());
    let now = world.now;
    world.buses[0].set_followed(false, now);
    follow(&mut world, 0, 0, 1, third(0));
    lead(&mut world, 1, 0, third(0));
    for _ in 0..700 {
        world.run(100);
        assert!(world.buses.iter().all(is_covered));
    }
    world.agreed(0, 1);
}

/// A shard's new leader came from another shard, and a partitioned node still records it under the
/// old shard ID. That node must not leave the shard's slots unassigned. The test also restarts the
/// old leader, because its first message after a restart omits its shard ID.
#[test]
fn shard_stays_covered_while_new_leader_has_stale_shard_id() {
    for starts_again in [false, true] {
        let mut world = three_quorum_shards();
        world.cut.insert((2, 5));
        follow(&mut world, 5, 0, 0, third(0));
        world.run(1000);
        let now = world.now;
        world.buses[0].set_followed(false, now);
        follow(&mut world, 0, 0, 5, third(0));
        lead(&mut world, 5, 0, third(0));
        if starts_again {
            world.run(1000);
            world.kill(0);
            world.restart(0);
            follow(&mut world, 0, 0, 5, third(0));
        }
        for _ in 0..100 {
            world.run(100);
            assert!(world.buses.iter().all(is_covered));
        }
        world.cut.clear();
        world.run(8000);
        world.agreed(0, 5);
    }
}

#[test]
fn primary_with_quorum_is_trusted_on_first_message() {
    let mut world = three_quorum_shards();
    // Partition shard 4 from the rest and let its replica take over.
    let sides = (0..4).flat_map(|a| [(a, 4), (a, 5)]);
    world.cut = sides.collect();
    world.run(1000);
    world.kill(4);
    lead(&mut world, 5, 4, third(2));
    world.run(6000);
    for (n, bus) in world.buses[..4].iter().enumerate() {
        assert!(!bus.is_ok() && bus.node(&name(4)).unwrap().failed, "{n}");
        assert!(bus.serves(), "it still serves its own slots");
        assert!(bus.node(&name(5)).unwrap().failed);
    }
    assert!(world.buses[5].serves());
    world.cut.clear();
    // Long enough for every hung connection to be re-established.
    for _ in 0..22 {
        world.run(100);
        for bus in &world.buses[..4] {
            let node = bus.node(&name(5)).unwrap();
            assert!(!node.connected || !node.failed);
        }
    }
    for n in [0, 1, 2, 3, 5] {
        let bus = &world.buses[n];
        let text = bus.describe_all(Reach::default(), world.now);
        assert!(!bus.node(&name(5)).unwrap().failed && bus.is_ok(), "{text}");
    }
    world.agreed(16383, 5);
}

/// Disables regular pings, to mimic a large cluster in which a node is pinged only once in many
/// timeouts.
fn end_pings(world: &mut World) {
    for (n, bus) in world.buses.iter_mut().enumerate() {
        bus.hinder(DebugFault::NoRandomPing(true));
        bus.reconfigure(BusConfig {
            ping_interval_ms: Some(3_600_000),
            ..quorum(n)
        });
    }
    world.run(300);
}

/// A Raft leader must broadcast when it loses or regains its quorum. Until a `durability async`
/// primary learns of the loss, it counts that leader toward its majority, and may keep accepting
/// writes after its replica was elected elsewhere.
#[test]
fn leader_broadcasts_loss_of_quorum() {
    let mut world = three_quorum_shards();
    end_pings(&mut world);
    for (followed, ms) in [(false, 6000), (true, 300)] {
        let now = world.now;
        world.buses[4].set_followed(followed, now);
        world.run(ms);
        let are_healthy = [0, 1, 2, 3].map(|n| world.buses[n].is_healthy());
        assert_eq!(are_healthy, [followed; 4]);
    }
}

/// A node that happens to see a leader briefly without its quorum must ping that leader to learn of
/// the recovery. Nothing else would report it: the outage is too short to be broadcast, and gossip
/// only says that the leader responds.
#[test]
fn leader_without_quorum_is_pinged_directly() {
    let mut world = three_quorum_shards();
    end_pings(&mut world);
    for (n, ms) in [(0, 1700), (1, 100)] {
        world.buses[n].reconfigure(BusConfig {
            ping_interval_ms: Some(ms),
            ..quorum(n)
        });
    }
    world.run(3000);
    let now = world.now;
    world.buses[4].set_followed(false, now);
    world.buses[4].ping(&name(0), now);
    world.settle();
    world.buses[4].set_followed(true, now);
    for _ in 0..50 {
        world.run(100);
        assert!(world.buses[0].is_healthy());
    }
}

/// Checks that a new leader broadcasts when it gains a quorum. A busy leader may have announced
/// itself before processing its followers' acknowledgements.
#[test]
fn new_leader_broadcasts_its_quorum() {
    let mut world = three_quorum_shards();
    end_pings(&mut world);
    follow(&mut world, 4, 4, 5, third(2));
    set_self(&mut world, 5, 4, ShardRole::Primary, third(2));
    world.run(200);
    let now = world.now;
    world.buses[5].set_followed(true, now);
    world.run(6000);
    assert!(world.buses[..4].iter().all(Bus::is_healthy));
}

/// Every node must report a shard's loss of quorum, because monitoring may query any node.
/// `cluster_state` must stay `ok`, since other shards still serve and clients such as ioredis
/// refuse to connect otherwise.
#[test]
fn all_nodes_report_a_shards_loss_of_quorum() {
    let mut world = three_quorum_shards();
    let are_healthy = |world: &World| [0, 1, 2, 3].map(|n| world.buses[n].is_healthy());
    assert_eq!(are_healthy(&world), [true; 4]);
    let now = world.now;
    world.buses[4].set_followed(false, now);
    world.run(1500);
    assert_eq!(are_healthy(&world), [true; 4], "it may be an election");
    world.run(4000);
    assert_eq!(are_healthy(&world), [false; 4]);
    let info = world.buses[0].info();
    assert!(info.contains("cluster_state:ok\r\n"), "{info}");
    let unserved = format!("cluster_slots_fail:{}\r\n", third(2).len());
    assert!(info.contains(&unserved), "{info}");
    assert!(world.buses[..4].iter().all(Bus::serves));
    world.buses[0].reconfigure(BusConfig {
        require_full_coverage: false,
        ..quorum(0)
    });
    assert!(world.buses[0].is_healthy(), "partial coverage is enough");
    let now = world.now;
    world.buses[4].set_followed(true, now);
    world.run(300);
    assert_eq!(are_healthy(&world), [true; 4]);
}

#[test]
fn failure_report_about_reachable_leader_is_ignored() {
    for followed in [true, false] {
        let mut world = three_quorum_shards();
        let now = world.now;
        world.buses[4].set_followed(followed, now);
        world.run(3000);
        // Two of three primaries cannot reach the third; the replica of one of them can.
        world.cut = [(0, 4), (2, 4)].into();
        world.run(5000);
        assert!(world.buses[0].node(&name(4)).unwrap().failed);
        // Without a quorum, the leader is treated like any other node.
        assert_eq!(world.buses[1].node(&name(4)).unwrap().failed, !followed);
    }
}

#[test]
fn shard_learns_successor_of_unreachable_primary() {
    let mut world = three_quorum_shards();
    world.cut = [(0, 4), (0, 5), (1, 4), (1, 5)].into();
    world.kill(4);
    lead(&mut world, 5, 4, third(2));
    world.run(6000);
    world.agreed(16383, 5);
    let epoch = world.buses[0].myself().epoch;
    world.run(10_000);
    assert!(world.buses[0].is_ok());
    assert_eq!(
        world.buses[0].myself().epoch,
        epoch,
        "the UPDATE does not dispute its own slots"
    );
}

/// A node must count as having moved to another shard only while it is reachable. This matters
/// because a witness leaves a shard once all of its data nodes have moved elsewhere, and must not
/// do so based on outdated information.
#[test]
fn only_reachable_node_counts_as_moved_to_another_shard() {
    let mut world = two_quorum_shards();
    let is_elsewhere = |world: &World| world.buses[2].is_elsewhere(&name(0), &shard(0));
    let now = world.now;
    world.buses[0].reset(None, shard(7), now);
    assert!(!is_elsewhere(&world), "the reset has not propagated yet");
    world.run(3000);
    assert!(is_elsewhere(&world));
    world.kill(0);
    assert!(!is_elsewhere(&world), "it may have moved back unnoticed");
}
