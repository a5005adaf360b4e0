//! Tests for replicas under `durability async`: replication sources, elections, `CLUSTER FAILOVER`
//! and replica migration.

mod delays;
mod histories;
mod orphans;
mod returning;
mod slots;

use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::wire::{HeaderOut, Membership, MessageType, encode_ping, flags};
use holdfast_cluster_bus::{
    Action, Bus, BusConfig, CommittedShard, DebugFault, Failover, FailoverError, NodeView, Reach,
    SlotError,
};
use holdfast_ids::{ShardRole, SlotSet};
use std::collections::BTreeMap;

/// Builds a cluster whose first `primaries` nodes share the slots. Each further node replicates the
/// corresponding node in `of`.
fn cluster(primaries: usize, of: &[usize], cfg: impl Fn(usize) -> BusConfig) -> World {
    let mut world = World::new(primaries + of.len(), cfg);
    for n in 0..primaries {
        let at = |n: usize| (n * 16384 / primaries) as u16;
        let slots = SlotSet::from_ranges([(at(n), at(n + 1) - 1)]);
        world.buses[n].add_slots(&slots, world.now).unwrap();
    }
    world.meet_all();
    world.run(12_000);
    for (i, primary) in of.iter().enumerate() {
        let replica = primaries + i;
        world.buses[replica]
            .replicate(&name(*primary), true)
            .unwrap();
        world.settle();
        assert_eq!(world.sources[replica], Some(*primary));
    }
    world.offsets[..primaries].fill(100);
    world.run(12_000);
    for bus in &world.buses {
        assert!(
            bus.is_ok(),
            "{}",
            bus.describe_all(Reach::default(), world.now)
        );
    }
    world
}

fn seen(world: &World, by: usize, node: usize) -> NodeView {
    world.buses[by].node(&name(node)).unwrap()
}

fn header_of(primary: &NodeView, current_epoch: u64) -> HeaderOut<'_> {
    HeaderOut {
        sender: primary.id,
        port: primary.port,
        other_port: 0,
        bus_port: primary.bus_port,
        current_epoch,
        config_epoch: primary.epoch,
        offset: 100,
        slots: &primary.slots,
        replica_of: None,
        address: "127.0.0.1",
        flags: flags::PRIMARY | flags::MYSELF,
        state: 0,
        mflags: 0,
        membership: Membership::Cluster,
    }
}

/// Delivers a ping from `primary` to node `by` on a new connection. The reply is discarded.
fn deliver_ping(world: &mut World, by: usize, primary: &NodeView, current_epoch: u64) {
    let header = header_of(primary, current_epoch);
    let said = encode_ping(MessageType::Ping, &header, &[], None);
    let (now, bus) = (world.now, &mut world.buses[by]);
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    bus.on_packet(link, &said, now).unwrap();
}

/// Makes node `n` the leader of its own durable shard, which owns `slots`.
fn lead(world: &mut World, n: usize, slots: SlotSet) {
    let truth = CommittedShard {
        shard: shard(n),
        role: ShardRole::Primary,
        primary: None,
        slots,
        leaving: Vec::new(),
        claims: Vec::new(),
        put_aside: 0,
    };
    let now = world.now;
    world.buses[n].set_self(truth, now);
}

/// Runs `CLUSTER FAILOVER TAKEOVER` on a replica.
fn take_over(world: &mut World, replica: usize) {
    let now = world.now;
    world.buses[replica]
        .fail_over(Failover::Takeover, now)
        .unwrap();
}

/// Asserts that the bus of `node` has requested no key deletion.
fn keeps_keys(world: &World, node: usize) {
    let deletes = world.lost.iter().any(|(n, _)| *n == node);
    assert!(!deletes, "{:?}", world.lost);
}

/// Asserts that every live node, and the replica's own executor, sees `replica` as a replica of
/// `primary`.
fn follows(world: &World, replica: usize, primary: usize) {
    assert_eq!(world.sources[replica], Some(primary));
    for by in (0..world.buses.len()).filter(|n| !world.dead.contains(n)) {
        let node = seen(world, by, replica);
        let text = world.buses[by].describe_all(Reach::default(), world.now);
        assert!(node.replica && node.slots.is_empty(), "{by}:\n{text}");
        assert_eq!(node.primary, Some(name(primary)), "{by}:\n{text}");
        assert_eq!(node.shard, seen(world, by, primary).shard, "{by}:\n{text}");
    }
}

#[test]
fn a_replica_is_known_to_all_and_survives_a_restart() {
    let mut world = cluster(3, &[0], config);
    follows(&world, 3, 0);
    assert_eq!(world.buses[3].my_shard(), shard(0));
    assert_eq!(world.offsets[3], 100);
    world.kill(3);
    world.run(1000);
    world.restart(3);
    world.run(3000);
    follows(&world, 3, 0);
    assert_eq!(world.offsets[3], 100, "its data are of the same history");

    assert!(world.buses[3].replicate_no_one());
    assert!(!world.buses[3].replicate_no_one());
    world.run(3000);
    assert_eq!((world.sources[3], world.offsets[3]), (None, 0));
    let alone = seen(&world, 1, 3);
    assert!(!alone.replica && alone.shard != shard(0) && alone.shard != shard(3));
}

#[test]
fn replicate_is_refused_as_by_valkey() {
    let mut world = cluster(3, &[0], config);
    let mut refusal = |n: usize, to: usize, is_empty| {
        let refused = world.buses[n].replicate(&name(to), is_empty);
        refused.unwrap_err().to_string()
    };
    assert_eq!(refusal(3, 9, true), format!("Unknown node {}", name(9)));
    assert_eq!(refusal(3, 3, true), "Can't replicate myself");
    let chain = "I can only replicate a master, not a replica.";
    assert_eq!(refusal(1, 3, true), chain);
    let full = "To set a master the node must be empty and without assigned slots.";
    assert_eq!(refusal(1, 0, true), full);
    // A replica with data may switch primaries, but needs a full sync from the new one.
    assert_eq!(world.buses[3].replicate(&name(1), false), Ok(()));
    world.log = Some(Vec::new());
    world.run(2000);
    follows(&world, 3, 1);
    let log = world.log.take().unwrap();
    let told: Vec<_> = log
        .iter()
        .filter(|it| it.contains("FollowPrimary"))
        .collect();
    assert!(
        told.len() == 1 && told[0].contains("is_foreign: true"),
        "{told:?}"
    );
}

/// An asynchronous replica of a Raft-replicated shard must not be elected, because the shard has
/// acknowledged writes that the replica may lack.
#[test]
fn a_plain_replica_of_a_quorum_shard_is_not_elected() {
    let mut world = World::new(3, |n| BusConfig {
        quorum: n == 0,
        ..config(n)
    });
    // Give node 2 slots, so that it could vote for the replica.
    let all = SlotSet::from_ranges([(0, 16383)]);
    world.buses[2].add_slots(&all, world.now).unwrap();
    world.meet_all();
    world.run(3000);
    world.buses[1].replicate(&name(0), true).unwrap();
    world.settle();
    world.offsets[0] = 100;
    world.run(12_000);
    assert_eq!(world.sources[1], Some(0));
    world.kill(0);
    world.run(30_000);
    assert!(seen(&world, 2, 0).failed);
    assert!(seen(&world, 2, 1).replica);
}

#[test]
fn witness_cannot_be_replicated() {
    let mut world = World::new(2, |n| BusConfig {
        quorum: n == 0,
        witness: n == 0,
        ..config(n)
    });
    world.meet_all();
    world.run(5000);
    let refused = world.buses[1].replicate(&name(0), true).unwrap_err();
    let text = "I can only replicate a master, not a replica.";
    assert_eq!(refused.to_string(), text);
}

#[test]
fn successor_of_returns_the_new_primary() {
    let mut world = cluster(2, &[0], config);
    let place = |world: &World, node: usize| {
        let node = seen(world, 1, node);
        (node.ip, node.port)
    };
    let (old, next) = (place(&world, 0), place(&world, 2));
    let successor = |world: &World| world.buses[1].successor_of(&old.0, old.1);
    assert_eq!(successor(&world), None);
    take_over(&mut world, 2);
    world.run(6000);
    assert_eq!(successor(&world), Some(next));
}

#[test]
fn replica_with_newest_data_replaces_failed_primary() {
    let mut world = cluster(3, &[0, 0, 1], config);
    world.lagging.insert(3);
    for _ in 0..50 {
        assert!(world.write(0));
    }
    world.run(2000);
    assert_eq!((world.offsets[3], world.offsets[4]), (100, 150));
    world.kill(0);
    world.run(6000);
    world.agreed(0, 4);
    follows(&world, 3, 4);
    assert!(world.buses[1].is_ok());
    let epochs: Vec<u64> = world.buses[1]
        .nodes()
        .iter()
        .map(|node| node.epoch)
        .collect();
    let won = seen(&world, 1, 4).epoch;
    assert_eq!(epochs.iter().max(), Some(&won));

    // The old primary learns of the failover and becomes a replica.
    world.restart(0);
    world.run(6000);
    follows(&world, 0, 4);
    world.agreed(0, 4);
    assert!(world.write(4) && !world.write(0));
}

#[test]
fn an_election_begins_at_once_if_all_replicas_know_of_the_failure() {
    let mut world = cluster(3, &[0, 0], |n| BusConfig {
        node_timeout_ms: 15_000,
        ..config(n)
    });
    world.kill(0);
    let failed = |world: &World| seen(world, 3, 0).failed && seen(world, 4, 0).failed;
    while !failed(&world) {
        world.run(100);
    }
    // Wait less than the usual election delay of at least 500 ms, to show that the delay is
    // skipped.
    world.run(300);
    assert_eq!(world.owner(1, 0), Some(3), "ties go to the smaller node ID");
}

#[test]
fn election_requires_majority_recent_data_and_permission() {
    // The replica is in a minority partition.
    let mut world = cluster(3, &[0], config);
    world.cut = [(0, 1), (0, 2), (0, 3), (1, 3), (2, 3)].into();
    world.run(20_000);
    assert!(seen(&world, 1, 0).failed);
    assert!(world.buses[3].myself().replica);
    world.cut = [(0, 1), (0, 2), (0, 3)].into();
    world.run(6000);
    assert_eq!(world.owner(1, 0), Some(3), "as soon as it is back");

    let stubborn = |n| BusConfig {
        no_failover: true,
        ..config(n)
    };
    let mut world = cluster(3, &[0], stubborn);
    let replica = world.buses[1].describe(&name(3), Reach::default(), world.now);
    assert!(replica.unwrap().contains(" slave,nofailover "), "all know");
    world.kill(0);
    world.run(20_000);
    assert!(world.buses[3].myself().replica);

    // The replication link has been down for longer than ten node timeouts plus the replication
    // ping period.
    for (factor, is_elected) in [(10, false), (0, true)] {
        let old = |n| BusConfig {
            replica_validity_factor: factor,
            ..config(n)
        };
        let mut world = cluster(3, &[0], old);
        world.lagging.insert(3);
        world.run(35_000);
        world.kill(0);
        world.run(10_000);
        assert_eq!(!world.buses[3].myself().replica, is_elected);
    }
}

/// An election must succeed with only one of the two links between candidate and voter, because the
/// links come back at different times after a partition.
#[test]
fn one_link_between_two_nodes_is_enough_for_a_vote() {
    let voters_lack = [(1, 3), (2, 3)];
    let candidate_lacks = [(3, 1), (3, 2)];
    for missing in [voters_lack, candidate_lacks] {
        let mut world = cluster(3, &[0], config);
        let now = world.now;
        for (from, to) in missing {
            world.buses[from].hinder(DebugFault::NoReconnection(true));
            assert!(world.buses[from].cut_links(&name(to), true, false, now));
        }
        world.kill(0);
        world.run(6000);
        world.agreed(0, 3);
    }
}

/// A candidate must ask again for the votes of nodes that have just started and were still catching
/// up. Otherwise the next election would be several timeouts away, with writes paused in the
/// meantime.
#[test]
fn voters_that_have_just_started_are_asked_again() {
    let mut world = cluster(3, &[0], config);
    for n in [1, 2] {
        world.kill(n);
        world.restart(n);
    }
    world.run(500);
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.run(1000);
    world.agreed(0, 0);
    world.run(2500);
    world.agreed(0, 3);
    assert!(world.paused.is_empty());
}

/// The restarted primary may acknowledge writes before the replica has its stream again.
#[test]
fn manual_failover_starts_over_if_the_stream_is_lost() {
    let mut world = cluster(3, &[0], config);
    for n in [1, 2] {
        world.kill(n);
        world.restart(n);
    }
    world.run(500);
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.run(300);
    world.lagging.insert(3);
    world.kill(0);
    world.restart(0);
    world.run(2000);
    world.agreed(0, 0);
    assert!(world.write(0));
    let end = world.offsets[0];
    world.lagging.clear();
    world.run(2000);
    world.agreed(0, 3);
    assert_eq!(world.offsets[3], end);
}

#[test]
fn forced_failover_ends_if_a_full_sync_discards_the_data() {
    // Without a write, the offset is 0 although the replica has a copy.
    for writes in [1, 0] {
        let mut world = cluster(3, &[0], config);
        (0..writes).for_each(|_| assert!(world.write(0)));
        for n in [1, 2] {
            world.kill(n);
            world.restart(n);
        }
        world.run(500);
        let now = world.now;
        world.buses[3].fail_over(Failover::Force, now).unwrap();
        world.run(300);
        world.discard_data(3);
        world.run(6000);
        world.agreed(0, 0);
    }
}

#[test]
fn votes_do_not_count_once_a_full_sync_discards_the_data() {
    let careless = |n| BusConfig {
        replica_validity_factor: 0,
        ..config(n)
    };
    let winning_epoch = |is_discarded: bool| {
        let mut world = cluster(3, &[0], careless);
        assert!(world.write(0));
        world.run(500);
        world.kill(0);
        // The replica gets only one of the two votes that it needs.
        world.cut.insert((2, 3));
        while !seen(&world, 3, 0).failed {
            world.run(100);
        }
        world.run(300);
        assert!(world.buses[3].myself().replica);
        if is_discarded {
            world.discard_data(3);
        }
        world.cut.clear();
        world.run(20_000);
        assert_eq!(world.owner(1, 0), Some(3));
        world.buses[3].myself().epoch
    };
    assert!(winning_epoch(true) > winning_epoch(false));
}

#[test]
fn manual_failover_repeats_a_request_that_was_lost_with_its_link() {
    let mut world = cluster(3, &[0], config);
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.lose_pending(3);
    // The replica redials once its ping has been unanswered for half the node timeout.
    world.run(4000);
    world.agreed(0, 3);
}

/// A restart ends the primary's write pause, so a late election would lose its latest writes.
#[test]
fn manual_failover_ends_if_the_primary_writes_again() {
    let mut world = cluster(3, &[0], config);
    for n in [1, 2] {
        world.kill(n);
        world.restart(n);
    }
    world.run(500);
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.run(300);
    world.kill(0);
    world.restart(0);
    world.offsets[0] += 1;
    world.run(6000);
    world.agreed(0, 0);
}

/// A replica that has missed its primary's recovery must not force an election. Taking over would
/// lose all writes since the recovery.
#[test]
fn replica_does_not_force_votes_against_reachable_primary() {
    let careless = |n| BusConfig {
        replica_validity_factor: 0,
        ..config(n)
    };
    let mut world = cluster(3, &[0], careless);
    world.buses[3].set_loading(true);
    world.kill(0);
    world.run(8000);
    world.cut.insert((0, 3));
    world.restart(0);
    world.run(8000);
    let failed = [1, 2, 3].map(|n| seen(&world, n, 0).failed);
    assert_eq!(failed, [false, false, true]);
    world.buses[3].set_loading(false);
    world.run(10_000);
    assert!(world.buses[3].myself().replica);
    world.agreed(0, 0);
}

/// A replica restarts with an outdated address for its primary, and finds a different node there.
/// It must not take over from its healthy primary, because it may have copied the wrong node's
/// data.
#[test]
fn replica_with_stale_primary_address_is_not_elected() {
    let mut world = cluster(3, &[0], config);
    world.kill(3);
    world.disks[3] = world.disks[3].replace("7000@17000", "7001@17001");
    world.cut.insert((0, 3));
    world.restart(3);
    world.run(1000);
    assert!(!seen(&world, 3, 0).connected);
    world.agreed(0, 0);
    world.cut.clear();
    world.run(10_000);
    follows(&world, 3, 0);
}

/// Finding another node at a primary's address, as is common with containers, must not trigger an
/// immediate failover. That would lose the latest writes, which the replica lacks.
#[test]
fn reused_primary_address_does_not_trigger_immediate_failover() {
    let mut world = cluster(3, &[0, 1], config);
    for n in [0, 4] {
        world.kill(n);
    }
    world.swap(0, 4);
    world.restart(4);
    world.run(1000);
    assert!(seen(&world, 1, 4).connected, "it was found there");
    world.restart(0);
    world.run(10_000);
    world.agreed(0, 0);
    follows(&world, 3, 0);
    follows(&world, 4, 1);
    for bus in &world.buses {
        assert!(
            bus.is_ok(),
            "{}",
            bus.describe_all(Reach::default(), world.now)
        );
    }
}

/// A lost primary must be marked as failed even if its address and hostname now lead to another
/// node. Otherwise its slots would stay unserved.
#[test]
fn a_lost_primary_fails_although_another_node_has_its_address() {
    for has_name in [false, true] {
        let named = |n: usize| BusConfig {
            hostname: match has_name {
                true => format!("node{n}"),
                false => String::new(),
            },
            ..config(n)
        };
        let mut world = cluster(3, &[0, 1], named);
        for n in [0, 4] {
            world.kill(n);
        }
        world.swap(0, 4);
        world.restart(4);
        world.run(8000);
        world.agreed(0, 3);
    }
}

/// After a stall, a replica must wait for messages from its peers before it starts an election,
/// because its primary may have recovered in the meantime.
#[test]
fn stalled_replica_waits_for_peers_before_election() {
    let mut world = cluster(3, &[0], config);
    world.kill(0);
    for _ in 0..80 {
        let now = world.now;
        world.buses[3].on_absence(now);
        world.run(100);
    }
    assert!(seen(&world, 3, 0).failed && world.buses[3].myself().replica);
    world.run(5000);
    world.agreed(0, 3);
}

/// `is_replica_of` must match only the current primary. A primary that shuts down asks a replica to
/// take over, and a node that follows another primary by then must ignore the request.
#[test]
fn is_replica_of_tracks_the_current_primary() {
    let mut world = cluster(3, &[0, 0], config);
    let is_of = |world: &World, node: usize| {
        let port = seen(world, 3, node).port;
        world.buses[3].is_replica_of(b"127.0.0.1", i64::from(port))
    };
    assert!(is_of(&world, 0) && !is_of(&world, 4));
    take_over(&mut world, 4);
    world.run(6000);
    assert!(is_of(&world, 4) && !is_of(&world, 0));
}

/// A replica must not start an election while it loads its primary's RDB file. Promotion would
/// abort the load, and the replica may have no other data.
#[test]
fn no_election_while_loading_primarys_rdb() {
    let careless = |n| BusConfig {
        replica_validity_factor: 0,
        ..config(n)
    };
    let mut world = cluster(3, &[0], careless);
    world.buses[3].set_loading(true);
    world.kill(0);
    world.run(20_000);
    assert!(seen(&world, 1, 0).failed);
    let now = world.now;
    let refused = world.buses[3].fail_over(Failover::Takeover, now);
    assert_eq!(refused, Err(FailoverError::Loading));
    assert!(world.buses[3].myself().replica);
    world.buses[3].set_loading(false);
    world.run(6000);
    assert_eq!(world.owner(1, 0), Some(3));
}

#[test]
fn several_shards_fail_over_at_once() {
    let mut world = cluster(7, &[0, 1, 2, 0, 1, 2], config);
    for n in 0..3 {
        world.kill(n);
    }
    world.run(12_000);
    for n in 0..3 {
        let slot = (n * 16384 / 7) as u16;
        let new = world.owner(3, slot).unwrap();
        assert!([7 + n, 10 + n].contains(&new), "{n}: {new}");
        world.agreed(slot, new);
    }
    assert!(world.buses[3].is_ok());
}

#[test]
fn a_manual_failover_loses_nothing() {
    let mut world = cluster(3, &[0, 0], config);
    assert_eq!(
        world.buses[0].fail_over(Failover::Agreed, world.now),
        Err(FailoverError::NotReplica)
    );
    world.lagging.insert(4);
    assert!(world.write(0));
    world.log = Some(Vec::new());
    let now = world.now;
    world.buses[4].fail_over(Failover::Agreed, now).unwrap();
    world.settle();
    assert!(!world.write(0), "clients wait");
    world.run(1000);
    assert_eq!(
        world.owner(1, 0),
        Some(0),
        "it does not have everything yet"
    );
    world.lagging.clear();
    world.run(300);
    world.agreed(0, 4);
    assert_eq!(world.offsets[4], 101);
    world.run(1000);
    follows(&world, 0, 4);
    follows(&world, 3, 4);
    assert!(world.paused.is_empty());
    // Paused writes resume only after the node has become a replica and published the new routing
    // table.
    let log = world.log.take().unwrap();
    let at = |what: &str| log.iter().position(|it| it.starts_with(what)).unwrap();
    let resumed = at("0 ResumeWrites");
    assert!(at("0 FollowPrimary") < resumed);
    assert_eq!(log[resumed - 1], "0 ViewChanged");
    assert!(!log.iter().any(|it| it.contains("is_foreign: true")));
}

/// A manual failover at offset 0 must proceed only if the replication link is up. Offset 0 is
/// ambiguous: it applies both to a primary that has had nothing to send and to a replica without
/// data.
#[test]
fn manual_failover_at_offset_zero_requires_replication_link() {
    for (is_linked, owner) in [(false, 0), (true, 3)] {
        let mut world = cluster(3, &[0], config);
        world.offsets.fill(0);
        if !is_linked {
            world.lagging.insert(3);
        }
        world.run(1000);
        let now = world.now;
        world.buses[3].fail_over(Failover::Agreed, now).unwrap();
        world.run(1000);
        world.agreed(0, owner);
    }
}

#[test]
fn manual_failover_times_out() {
    let mut world = cluster(3, &[0], config);
    world.lagging.insert(3);
    assert!(world.write(0));
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.run(4900);
    assert!(!world.write(0));
    world.run(500);
    assert!(world.write(0));
    world.lagging.clear();
    world.run(3000);
    world.agreed(0, 0);
    follows(&world, 3, 0);
    // The expired attempt does not delay the next one.
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.run(500);
    world.agreed(0, 3);
}

/// The earlier pause may end before the primary learns of the takeover.
#[test]
fn manual_failover_does_not_rely_on_the_pause_of_an_earlier_request() {
    let mut world = cluster(3, &[0], config);
    world.lagging.insert(3);
    assert!(world.write(0));
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.run(4000);
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.lose_pending(3);
    world.lagging.clear();
    world.run(700);
    world.agreed(0, 0);
}

/// A manual failover must wait while the primary is handing slots to a migration target. Otherwise
/// the promoted replica would claim those slots too, and both it and the target would acknowledge
/// writes to them until the replica saw the target's claim.
#[test]
fn manual_failover_waits_for_granted_slots() {
    let mut world = cluster(3, &[0], config);
    let slots = SlotSet::from_ranges([(0, 9)]);
    world.buses[0].grant(&slots, &name(1));
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.run(1000);
    assert!(!world.write(0));
    world.agreed(0, 0);

    let now = world.now;
    assert!(world.buses[1].take_granted(&slots, now));
    world.run(1000);
    world.agreed(0, 1);
    world.agreed(10, 3);
    assert!(world.write(3));
}

/// A primary must refuse to add slots while its replica is taking over. The replica may not learn
/// of the slot in time, and each node would then lead part of the shard.
#[test]
fn no_slot_is_added_while_a_replica_takes_over() {
    let mut world = cluster(3, &[0], config);
    let slot = SlotSet::from_ranges([(5, 5)]);
    world.buses[0].del_slots(&slot);
    world.lagging.insert(3);
    assert!(world.write(0));
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    for added in [Err(SlotError::Replaced), Ok(())] {
        world.settle();
        assert_eq!(world.buses[0].add_slots(&slot, world.now), added);
        world.run(6000);
    }
    world.agreed(5, 0);
}

/// A primary that gains a slot by manual migration during a failover must not take a new epoch.
/// That epoch would exceed the election's, so the replica would give all slots back and lose the
/// writes that it has acknowledged since.
#[test]
fn a_primary_takes_no_epoch_while_its_replica_takes_over() {
    let mut world = cluster(3, &[0], config);
    // The primary has replicated the `SETSLOT` to its replica.
    for node in [0, 3] {
        assert!(world.buses[node].set_importing(8000, &name(1)));
    }
    // The other nodes vote, but the replica has not received the votes yet.
    world.starved = [1, 2].into();
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    world.settle();
    world.starved = [3].into();
    world.settle();
    world.agreed(0, 0);

    world.buses[1].assign_slot(8000, &name(0));
    world.buses[1].bump_epoch();
    world.settle();
    world.starved.clear();
    world.run(3000);
    world.agreed(0, 3);
    world.agreed(8000, 3);
    follows(&world, 0, 3);
}

/// A manual failover's write pause must last one node timeout longer than the election can. If the
/// old primary's bus thread is blocked on the disk, its executor is not notified of the takeover.
/// The executor stops serving only after a node timeout, and must accept no writes before then.
#[test]
fn write_pause_lasts_until_stalled_primary_stops_serving() {
    let mut world = cluster(3, &[0], |n| BusConfig {
        node_timeout_ms: 15_000,
        ..config(n)
    });
    let now = world.now;
    world.buses[3].fail_over(Failover::Agreed, now).unwrap();
    while let Some(action) = world.buses[3].poll_action(now) {
        if let Action::Send { packet, .. } = action {
            let link = world.buses[0].on_accepted("127.0.0.1", "127.0.0.1", now);
            world.buses[0].on_packet(link, &packet, now).unwrap();
        }
    }
    let mut paused_ms = None;
    while let Some(action) = world.buses[0].poll_action(now) {
        if let Action::PauseWrites { for_ms, .. } = action {
            paused_ms = Some(for_ms);
        }
    }
    let limits = world.buses[0].config();
    // The replica may be elected at the last moment.
    let least_ms = limits.manual_failover_timeout_ms + limits.node_timeout_ms;
    assert!(paused_ms > Some(least_ms), "{paused_ms:?}");
}

#[test]
fn completion_of_earlier_pause_is_ignored() {
    let mut world = cluster(3, &[0], config);
    let now = world.now;
    let mut pauses = Vec::new();
    for _ in 0..2 {
        world.buses[3].fail_over(Failover::Agreed, now).unwrap();
        while let Some(action) = world.buses[3].poll_action(now) {
            let Action::Send { packet, .. } = action else {
                continue;
            };
            let link = world.buses[0].on_accepted("127.0.0.1", "127.0.0.1", now);
            world.buses[0].on_packet(link, &packet, now).unwrap();
        }
        while let Some(action) = world.buses[0].poll_action(now) {
            assert_ne!(action, Action::ResumeWrites, "the pause goes on");
            if let Action::PauseWrites { pause, .. } = action {
                pauses.push(pause);
            }
        }
    }
    let flagged = |bus: &mut Bus| {
        let mut flags = Vec::new();
        while let Some(action) = bus.poll_action(now) {
            if let Action::Send { packet, .. } = action {
                flags.push(packet[2253] & 1);
            }
        }
        flags
    };
    world.buses[0].on_writes_paused(pauses[0], 100, now);
    assert!(flagged(&mut world.buses[0]).is_empty());
    world.buses[0].on_writes_paused(pauses[1], 120, now);
    assert_eq!(flagged(&mut world.buses[0]), [1]);
}

#[test]
fn force_needs_votes_and_takeover_does_not() {
    let mut world = cluster(3, &[0, 1], config);
    let now = world.now;
    world.cut = [(0, 3)].into();
    world.buses[3].fail_over(Failover::Force, now).unwrap();
    world.run(3000);
    world.agreed(0, 3);

    world.cut.clear();
    world.run(3000);
    follows(&world, 0, 3);
    // Kill node 4's primary and isolate node 4.
    world.kill(1);
    world.cut = [(0, 4), (2, 4), (3, 4)].into();
    world.run(3000);
    let now = world.now;
    let refused = world.buses[4].fail_over(Failover::Agreed, now);
    assert_eq!(refused, Err(FailoverError::PrimaryDown));
    world.buses[4].fail_over(Failover::Takeover, now).unwrap();
    world.settle();
    assert_eq!(world.owner(4, 8000), Some(4));
    world.cut.clear();
    world.run(6000);
    world.agreed(8000, 4);
}

#[test]
fn a_replica_moves_to_an_orphan() {
    for (barrier, allowed, moves) in [(1, true, true), (2, true, false), (1, false, false)] {
        let mut world = cluster(3, &[0, 1, 2, 2], |n| BusConfig {
            migration_barrier: barrier,
            allow_replica_migration: allowed,
            ..config(n)
        });
        world.kill(3);
        world.run(6000);
        assert!(seen(&world, 5, 3).failed);
        follows(&world, 5, 2);
        world.run(8000);
        follows(&world, 5, if moves { 0 } else { 2 });
        follows(&world, 6, 2);
        assert_eq!(world.buses[5].my_shard(), shard(if moves { 0 } else { 2 }));
    }
}

/// After random crashes, restarts and partitions, all nodes must eventually agree, and no epoch may
/// have had two winners.
#[test]
fn nodes_converge_after_random_faults() {
    for seed in 0..12_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random = |n: usize| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 33) as usize % n
        };
        let mut world = cluster(3, &[0, 0, 1, 1, 2, 2], config);
        let nodes = world.buses.len();
        let mut leaders: BTreeMap<u64, usize> = BTreeMap::new();
        for _ in 0..25 {
            match random(5) {
                0 if world.dead.len() < 3 => {
                    let n = random(nodes);
                    if !world.dead.contains(&n) {
                        world.kill(n);
                    }
                }
                1 => {
                    if let Some(n) = world.dead.first().copied() {
                        world.restart(n);
                    }
                }
                2 => {
                    let (a, b) = (random(nodes), random(nodes));
                    world.cut.insert((a.min(b), a.max(b)));
                }
                3 => world.cut.clear(),
                _ => {
                    let (n, now) = (random(nodes), world.now);
                    if !world.dead.contains(&n) {
                        // Ignore the error if the node cannot fail over.
                        let how = [Failover::Agreed, Failover::Force][random(2)];
                        let _ = world.buses[n].fail_over(how, now);
                    }
                }
            }
            for _ in 0..random(60) {
                world.run(100);
                for n in (0..nodes).filter(|n| !world.dead.contains(n)) {
                    let me = world.buses[n].myself();
                    if !me.replica && !me.slots.is_empty() {
                        let first = *leaders.entry(me.epoch).or_insert(n);
                        assert_eq!(first, n, "seed {seed}: epoch {} has two leaders", me.epoch);
                    }
                }
            }
        }
        world.cut.clear();
        while let Some(n) = world.dead.first().copied() {
            world.restart(n);
        }
        world.run(40_000);
        for slot in [0, 6000, 16383] {
            let owner = world.owner(0, slot);
            let text = world.buses[0].describe_all(Reach::default(), world.now);
            let owner = owner.unwrap_or_else(|| panic!("seed {seed}: {slot} is free\n{text}"));
            world.agreed(slot, owner);
        }
        for n in 0..nodes {
            let me = world.buses[n].myself();
            assert!(world.buses[n].is_ok(), "seed {seed}: {n}");
            match me.primary {
                Some(primary) => {
                    let primary = (0..nodes).find(|m| name(*m) == primary).unwrap();
                    assert!(!world.buses[primary].myself().replica, "seed {seed}: {n}");
                    follows(&world, n, primary);
                }
                None => assert_eq!(world.sources[n], None, "seed {seed}: {n}"),
            }
            assert!(!world.paused.contains(&n), "seed {seed}: {n}");
        }
    }
}

#[test]
fn error_messages_match_valkey() {
    let text = |error: FailoverError| error.to_string();
    assert_eq!(
        text(FailoverError::NotReplica),
        "You should send CLUSTER FAILOVER to a replica"
    );
    assert_eq!(
        text(FailoverError::NoPrimary),
        "I'm a replica but my master is unknown to me"
    );
    assert_eq!(
        text(FailoverError::PrimaryDown),
        "Master is down or failed, please use CLUSTER FAILOVER FORCE"
    );
}
