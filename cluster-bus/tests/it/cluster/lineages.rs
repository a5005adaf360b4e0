//! Tests for competing copies of one shard, which rebuilds create.

use super::{owning, quorum};
use crate::world::{World, name};
use holdfast_cluster_bus::CommittedShard;
use holdfast_ids::{SETTLED, ShardRole};

/// Makes node `n` the leader of shard 0. `lines` identifies its copy of the shard: the current
/// lineage number, followed by the numbers that the shard had before each rebuild.
fn lead_line(world: &mut World, n: usize, lines: &[u64]) {
    let now = world.now;
    world.set_lines(n, lines);
    let bus = &mut world.buses[n];
    bus.set_followed(true, now);
    bus.set_self(owning(0, 0, 16383, SETTLED), now);
    world.run(1000);
}

/// Makes node `n` a follower of `leader` in shard 0. `lines` identifies its copy of the shard: the
/// current lineage number, followed by the numbers that the shard had before each rebuild.
fn follow_line(world: &mut World, n: usize, leader: usize, lines: &[u64]) {
    let now = world.now;
    let following = CommittedShard {
        role: ShardRole::Replica,
        primary: Some(name(leader)),
        ..owning(0, 0, 16383, SETTLED)
    };
    world.set_lines(n, lines);
    world.buses[n].set_self(following, now);
}

/// An operator rebuilds one shard twice, from different nodes, which creates two copies of it. The
/// copy that starts later must detect the earlier one and stop without ever serving.
#[test]
fn later_of_two_rebuilt_shards_yields() {
    let before = 7;
    for lines in [[3, 5], [5, 3]] {
        let mut world = World::new(2, quorum);
        world.meet(0, 1);
        world.run(2000);
        lead_line(&mut world, 0, &[lines[0], before]);
        lead_line(&mut world, 1, &[lines[1], before]);
        world.run(5000);
        assert_eq!(world.buses[0].rival(), None);
        assert_eq!(world.buses[1].rival(), Some(name(0)));
        assert!(!world.buses[1].is_introduced(), "it has never served");
    }
}

#[test]
fn one_of_two_rebuilt_shards_yields_when_partition_heals() {
    let before = 7;
    for lines in [[3, 5], [5, 3]] {
        let mut world = World::new(2, quorum);
        world.meet(0, 1);
        world.run(2000);
        world.cut.insert((0, 1));
        for n in [0, 1] {
            lead_line(&mut world, n, &[lines[n], before]);
            assert!(world.buses[n].is_introduced());
        }
        world.cut.clear();
        world.run(10_000);
        let rivals = [0, 1].map(|n| world.buses[n].rival());
        let greater = usize::from(lines[1] > lines[0]);
        assert_eq!(rivals[greater], Some(name(1 - greater)));
        assert_eq!(rivals[1 - greater], None);
    }
}

/// A second copy of a shard, rebuilt from an old log, may know only a follower of the copy that is
/// already serving. Followers must therefore advertise their copy's ID (its lineage number), so
/// that the second copy detects the conflict.
#[test]
fn followers_advertise_served_lineage_to_rebuilt_node() {
    let before = 7;
    let mut world = World::new(3, quorum);
    world.cut.insert((0, 2));
    world.meet(0, 1);
    world.meet(1, 2);
    world.run(2000);
    follow_line(&mut world, 1, 0, &[5, before]);
    lead_line(&mut world, 0, &[5, before]);
    world.run(5000);
    lead_line(&mut world, 2, &[3, before]);
    assert_eq!(world.buses[2].rival(), Some(name(1)));
    assert!(!world.buses[2].is_introduced(), "it has never served");
}

/// An operator rebuilds a second copy of a shard while the first copy is between leaders. The first
/// copy's new leader must keep serving, and the second copy must stop. The new leader has never
/// served itself, but it knows that its predecessor did.
#[test]
fn new_leader_does_not_yield_to_later_rebuild() {
    let before = 7;
    let mut world = World::new(3, quorum);
    world.meet_all();
    world.run(2000);
    follow_line(&mut world, 1, 0, &[3, before]);
    lead_line(&mut world, 0, &[3, before]);
    world.run(5000);
    world.kill(0);
    world.run(3000);
    // The operator also rebuilds the shard from another node, and starts it while there is no
    // leader.
    lead_line(&mut world, 2, &[5, before]);
    assert!(world.buses[2].is_introduced());
    lead_line(&mut world, 1, &[3, before]);
    world.run(5000);
    assert_eq!(world.buses[1].rival(), None);
    assert_eq!(world.buses[2].rival(), Some(name(1)));
}

/// An operator rebuilds a shard without its unreachable members. When those members return, the
/// rebuilt shard must keep serving instead of treating them as a competing copy. They learn from
/// the shard's log that they were replaced.
#[test]
fn rebuilt_shard_does_not_yield_to_its_lost_nodes() {
    let mut world = World::new(2, quorum);
    world.meet(0, 1);
    world.run(2000);
    lead_line(&mut world, 0, &[7]);
    lead_line(&mut world, 1, &[3, 7]);
    world.run(5000);
    assert!(world.buses.iter().all(|bus| bus.rival().is_none()));
    assert!(world.buses[1].is_introduced());
}

/// An operator rebuilds a shard without its unreachable members, which later return and elect their
/// own leader. That leader must learn of the rebuild over the bus, because its Raft configuration
/// contains no node of the rebuilt shard that could notify it.
#[test]
fn lost_nodes_learn_that_their_shard_was_rebuilt() {
    let mut world = World::new(3, quorum);
    world.meet_all();
    world.run(2000);
    lead_line(&mut world, 1, &[3, 7]);
    // Node 2 has just joined. It knows the shard's current lineage number (3), but not the one from
    // before the rebuild (7).
    follow_line(&mut world, 2, 1, &[3]);
    lead_line(&mut world, 0, &[7]);
    world.run(5000);
    let outlived = [0, 1, 2].map(|n| world.buses[n].is_outlived());
    assert_eq!(outlived, [true, false, false]);
}

/// Node 0 joined a shard after an operator rebuilt it, and now leads it. It must keep serving when
/// a member from before the rebuild returns, even before it learns that the member's lineage number
/// (7) is its own shard's old one.
#[test]
fn leader_unaware_of_rebuild_does_not_yield_to_lost_nodes() {
    let mut world = World::new(2, quorum);
    world.meet(0, 1);
    world.run(2000);
    lead_line(&mut world, 1, &[7]);
    lead_line(&mut world, 0, &[3]);
    world.run(5000);
    assert!(!world.buses[0].is_outlived());
    world.set_lines(0, &[3, 7]);
    world.run(5000);
    let outlived = [0, 1].map(|n| world.buses[n].is_outlived());
    assert_eq!(outlived, [false, true]);
}

/// A leader must not stop serving just because a peer claims to belong to a separately rebuilt copy
/// of its shard. The peer has to prove that first. The bus is unauthenticated, so an attacker can
/// get the leader to connect to it and then impersonate a member of the shard.
#[test]
fn leader_does_not_yield_to_unproven_lineage() {
    for lines in [vec![7], vec![7, 9]] {
        let mut world = World::new(2, quorum);
        world.meet(0, 1);
        world.run(2000);
        lead_line(&mut world, 0, &lines);
        let now = world.now;
        world.secrets[1] = vec![3];
        let unknown_peer = &mut world.buses[1];
        unknown_peer.set_lines(vec![3, 7]);
        unknown_peer.set_followed(true, now);
        unknown_peer.set_self(owning(0, 0, 16383, SETTLED), now);
        world.run(5000);
        let bus = &world.buses[0];
        assert!(!bus.is_outlived() && bus.rival().is_none() && bus.is_introduced());
        world.secrets[1] = vec![3, 7];
        world.run(2000);
        let bus = &world.buses[0];
        assert!(bus.is_outlived() || bus.rival().is_some(), "it proves that");
    }
}
