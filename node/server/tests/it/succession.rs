//! Tests for converting a cluster of plain primaries to durable shards, one at a time, while
//! clients write.

use crate::following::pause_until_copied;
use crate::harness::cluster::{TIME_LIMIT, server_program};
use crate::harness::{Cluster, Load, NodeRef};
use crate::tools;
use std::path::PathBuf;
use std::time::Duration;

const PLAIN: [&str; 2] = ["save \"\"", "repl-diskless-sync-delay 0"];

/// Three plain primaries that share the slots, and three durable shards without slots.
struct Mixed {
    cluster: Cluster,
    plain: Vec<NodeRef>,
    /// The data nodes of each durable shard, leader first.
    durable: Vec<Vec<NodeRef>>,
    witness: NodeRef,
}

fn mixed(program: PathBuf) -> Mixed {
    let mut cluster = Cluster::new();
    let plain = [(); 3].map(|()| cluster.add_program(program.clone(), &PLAIN, false));
    // One shard with a second data node is enough to test the loss of a leader.
    let durable = [2, 1, 1].map(|nodes| {
        let nodes = 0..nodes;
        let added = nodes.map(|_| cluster.add_node(&["durability quorum"]));
        added.collect::<Vec<NodeRef>>()
    });
    let witness = cluster.add_witness();
    cluster.start_all();
    for (n, node) in (0u32..).zip(plain) {
        let line = format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1);
        cluster.client(node).ok(&line);
        cluster.add_slots(node, n * 16384 / 3, (n + 1) * 16384 / 3 - 1);
    }
    cluster.meet_all();
    for shard in &durable {
        for node in &shard[1..] {
            cluster.replicate(*node, shard[0]);
        }
        cluster.replicate(witness, shard[0]);
        cluster.wait_voters(&shard[..1], shard.len() + 1);
    }
    cluster.wait_healthy();
    Mixed {
        cluster,
        plain: plain.into(),
        durable: durable.into(),
        witness,
    }
}

/// Waits until a node, or the shard that it leads, is replicating from `primary`.
fn wait_linked(cluster: &mut Cluster, node: NodeRef, primary: NodeRef) {
    let port = cluster.port(primary).to_string();
    cluster.wait("the primary's stream", |cluster| {
        let mut client = cluster.client(node);
        let mut info = |field| client.info("replication", field);
        info("master_port").as_ref() == Some(&port)
            && info("master_link_status").as_deref() == Some("up")
    });
}

fn moves_into_durable_shards(program: PathBuf) {
    let Mixed {
        mut cluster,
        plain,
        durable,
        witness,
    } = mixed(program);
    let load = Load::start(&cluster, "key", 4);
    load.wait_for(500, TIME_LIMIT);
    for (n, (shard, old)) in (0u16..).zip(durable.iter().zip(&plain)) {
        let mut leader = shard[0];
        cluster.replicate(leader, *old);
        wait_linked(&mut cluster, leader, *old);
        if let [first, second] = shard[..] {
            // The next leader continues to replicate from the old primary.
            cluster.kill(first);
            wait_linked(&mut cluster, second, *old);
            cluster.start(first);
            leader = second;
        }
        load.wait_for(100, TIME_LIMIT);
        cluster.client(leader).ok("CLUSTER FAILOVER");
        cluster.wait("the old primary to give way", |cluster| {
            cluster.primary_of(n * (16384 / 3)) == leader
        });
        load.wait_for(100, TIME_LIMIT);
    }

    // The old primary is now a replica of the shard that replaced it, and can read that shard's
    // replication stream.
    let leader = cluster.primary_of(0);
    wait_linked(&mut cluster, plain[0], leader);
    let gone: Vec<String> = plain.iter().map(|node| cluster.id(*node)).collect();
    for node in plain {
        cluster.stop(node);
    }
    for node in durable.into_iter().flatten().chain([witness]) {
        for id in &gone {
            // The node may already have forgotten this ID through gossip.
            cluster.client(node).run(&format!("CLUSTER FORGET {id}"));
        }
    }
    cluster.wait_healthy();
    load.wait_for(100, TIME_LIMIT);
    let report = load.finish();
    assert!(report.assert_nothing_lost(&mut cluster.router()) > 1000);
    // No write had to wait for a client pause to time out.
    let longest = report.longest_write();
    assert!(longest < Duration::from_secs(8), "{longest:?}");
}

#[test]
fn a_plain_cluster_becomes_durable_under_writes() {
    moves_into_durable_shards(server_program());
}

#[test]
fn a_valkey_cluster_becomes_durable_under_writes() {
    if let Some(valkey) = tools::valkey("moving a Valkey cluster") {
        moves_into_durable_shards(valkey);
    }
}

#[test]
fn a_cluster_of_redis_servers_becomes_durable_under_writes() {
    if let Some(redis) = tools::redis("moving a Redis cluster") {
        moves_into_durable_shards(redis);
    }
}

/// Tests the reverse migration, from a durable shard to a plain primary, using manual commands.
fn moves_out_of_a_durable_shard(program: PathBuf) {
    let (mut cluster, [first, ..]) = Cluster::one_durable_shard();
    let plain = cluster.add_program(program, &PLAIN, false);
    cluster.start(plain);
    cluster.meet(first, plain);
    cluster.wait_all_connected();
    let load = Load::start(&cluster, "key", 4);
    load.wait_for(500, TIME_LIMIT);
    let leader = cluster.primary_of(0);
    cluster.replicate(plain, leader);
    wait_linked(&mut cluster, plain, leader);

    pause_until_copied(&mut cluster, leader, plain);
    let mut client = cluster.client(leader);
    client.ok("CLUSTER DELSLOTSRANGE 0 16383");
    cluster.client(plain).ok("CLUSTER FAILOVER TAKEOVER");
    cluster.wait("the shard to hear of it", |cluster| {
        let nodes = cluster.client(leader).ask("CLUSTER NODES");
        let own = nodes.lines().find(|line| line.contains(" 0-16383"));
        own.is_some_and(|line| !line.contains("myself"))
    });
    client.ok("CLIENT UNPAUSE");
    load.wait_for(500, TIME_LIMIT);
    let report = load.finish();
    assert!(report.assert_nothing_lost(&mut cluster.router()) > 1000);
}

#[test]
fn a_durable_shard_becomes_plain_under_writes() {
    moves_out_of_a_durable_shard(server_program());
}

#[test]
fn a_durable_shard_moves_back_to_valkey_under_writes() {
    if let Some(valkey) = tools::valkey("moving back to Valkey") {
        moves_out_of_a_durable_shard(valkey);
    }
}

/// A shard that replicates a plain primary must follow that primary's promoted replica, and keep
/// every write that the replica has.
#[test]
fn shard_follows_the_successor_of_its_primary() {
    let mut cluster = Cluster::new();
    let [old, next] = [(); 2].map(|()| cluster.add_node(&PLAIN));
    let durable = cluster.add_node(&["durability quorum"]);
    let witness = cluster.add_witness();
    cluster.start_all();
    cluster.add_slots(old, 0, 16383);
    cluster.meet_all();
    cluster.replicate(witness, durable);
    cluster.wait_voters(&[durable], 2);
    cluster.replicate(next, old);
    wait_linked(&mut cluster, next, old);
    cluster.replicate(durable, old);
    wait_linked(&mut cluster, durable, old);
    let refused = cluster.client(durable).error("CLUSTER FAILOVER FORCE");
    assert!(refused.contains("REPLICAOF NO ONE"), "{refused}");

    cluster.wait_healthy();
    cluster.client(old).ok("SET before 1");
    assert_eq!(cluster.client(old).ask("WAIT 2 10000"), "2");
    cluster.client(next).ok("CLUSTER FAILOVER TAKEOVER");
    wait_linked(&mut cluster, durable, next);
    cluster.wait("the new primary to take writes", |cluster| {
        cluster.client(next).run("SET after 1").is_ok()
    });

    // Without a quorum the shard cannot commit the change of slot ownership, so the primary keeps
    // the slots.
    cluster.kill(witness);
    cluster.wait("the shard to miss its quorum", |cluster| {
        let mut client = cluster.client(durable);
        let lease = client.info("durability", "durability_lease_remaining_ms");
        lease.as_deref() == Some("0")
    });
    let refused = cluster.client(durable).error("CLUSTER FAILOVER");
    assert!(refused.contains("quorum"), "{refused}");
    cluster.client(next).ok("SET without 1");
    cluster.start(witness);
    cluster.wait("the shard to take its primary's place", |cluster| {
        cluster.client(durable).run("CLUSTER FAILOVER").is_ok()
    });
    let mut router = cluster.router();
    for key in ["before", "after", "without"] {
        let value = router.run(&format!("GET {key}"));
        assert_eq!(value.as_bytes(), Some(&b"1"[..]), "{key}");
    }
    // The old primary and its replica become replicas of the shard.
    for node in [next, old] {
        wait_linked(&mut cluster, node, durable);
    }
}

/// Starts a plain primary and a single-node durable shard that replicates from it.
fn followed_primary() -> (Cluster, [NodeRef; 2]) {
    let mut cluster = Cluster::new();
    let old = cluster.add_node(&PLAIN);
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(old, 0, 16383);
    cluster.meet_all();
    cluster.replicate(durable, old);
    wait_linked(&mut cluster, durable, old);
    cluster.wait_healthy();
    (cluster, [old, durable])
}

/// A failed `CLUSTER FAILOVER` must keep an existing `CLIENT PAUSE` on the old primary, because the
/// operator who started it may rely on it for a manual switchover.
#[test]
fn failed_failover_keeps_an_existing_client_pause() {
    let (mut cluster, [old, durable]) = followed_primary();
    // From here on the shard does not apply the replication stream, so it cannot catch up.
    cluster.client(durable).ok("CLIENT PAUSE 60000 WRITE");
    let mut client = cluster.client(old);
    client.ok("SET key 1");
    client.ok("CLIENT PAUSE 60000 WRITE");
    cluster.wait("the failover to fail", |cluster| {
        let refused = cluster.client(durable).error("CLUSTER FAILOVER");
        refused.contains("caught up")
    });
    let paused = client.info("clients", "paused_actions");
    assert_eq!(paused.as_deref(), Some("write"));
}

/// A shard that replicates a stopped primary must refuse to take that primary's slots with
/// `CLUSTER ADDSLOTSRANGE`. Otherwise the primary would delete its keys in those slots when it
/// returns, and the shard would replicate the deletions.
#[test]
fn a_shard_is_given_no_slots_while_it_follows_a_primary() {
    let (mut cluster, [old, durable]) = followed_primary();
    cluster.client(old).ok("SET key 1");
    assert_eq!(cluster.client(old).ask("WAIT 1 10000"), "1");

    let forget = format!("CLUSTER FORGET {}", cluster.id(old));
    cluster.kill(old);
    let mut client = cluster.client(durable);
    client.ok(&forget);
    let refused = client.error("CLUSTER ADDSLOTSRANGE 0 16383");
    assert!(refused.contains("REPLICAOF NO ONE"), "{refused}");
    cluster.wait("the shard to follow nobody", |cluster| {
        cluster.client(durable).run("REPLICAOF NO ONE").is_ok()
    });
    client.ok("CLUSTER ADDSLOTSRANGE 0 16383");
    cluster.wait("the shard to serve its primary's keys", |cluster| {
        let value = cluster.client(durable).run("GET key");
        value.as_bytes() == Some(&b"1"[..])
    });
}

/// A shard must refuse to take over the slots of a primary in another cluster, because the owners
/// of those slots in its own cluster would lose their keys.
#[test]
fn a_shard_takes_no_slots_of_a_primary_in_another_cluster() {
    let mut cluster = Cluster::new();
    let [own, foreign] = [(); 2].map(|()| cluster.add_node(&PLAIN));
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(foreign, 0, 16383);
    // A shard without slots would refuse to replicate from a node outside its cluster.
    cluster.add_slots(durable, 0, 8191);
    cluster.add_slots(own, 8192, 16383);
    cluster.meet(own, durable);
    cluster.wait("the shard to know the slots' owners", |cluster| {
        let info = cluster.client(durable).ask("CLUSTER INFO");
        info.contains("cluster_slots_assigned:16384")
    });
    let line = format!("REPLICAOF 127.0.0.1 {}", cluster.port(foreign));
    cluster.wait("the shard to follow", |cluster| {
        cluster.client(durable).run(&line).is_ok()
    });
    wait_linked(&mut cluster, durable, foreign);
    let refused = cluster.client(durable).error("CLUSTER FAILOVER");
    assert!(refused.contains("another cluster"), "{refused}");
    cluster.wait_healthy();
    for plain in [own, foreign] {
        cluster.client(plain).ok("SET key 1");
    }
}

/// A shard must refuse `CLUSTER FAILOVER` while it replicates another durable shard. That shard can
/// change leaders at any time, and the new leader's clients would not be paused.
#[test]
fn shard_cannot_fail_over_from_another_durable_shard() {
    let mut cluster = Cluster::new();
    let [old, durable] = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    cluster.add_slots(old, 0, 8191);
    // A shard without slots would refuse `REPLICAOF`.
    cluster.add_slots(durable, 8192, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    let line = format!("REPLICAOF 127.0.0.1 {}", cluster.port(old));
    cluster.wait("the shard to follow", |cluster| {
        cluster.client(durable).run(&line).is_ok()
    });
    wait_linked(&mut cluster, durable, old);
    let refused = cluster.client(durable).error("CLUSTER FAILOVER");
    assert!(refused.contains("MIGRATESLOTS"), "{refused}");
    let paused = cluster.client(old).info("clients", "paused_actions");
    assert_eq!(paused.as_deref(), Some("none"));
}
