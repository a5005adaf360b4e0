//! Tests planned and automatic failovers in clusters under `durability async`, including mixed
//! clusters with Valkey nodes.

use crate::harness::client::words;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::load::Load;
use crate::harness::router::slot_of;
use crate::harness::{Cluster, NodeRef};
use crate::tools;
use std::path::PathBuf;

const PLAIN: [&str; 3] = [
    "durability async",
    "cluster-node-timeout 3000",
    // Leaves time for a second election.
    "cluster-manual-failover-timeout 30000",
];

/// Starts three primaries that share the slots, each with a Holdfast replica. The primaries run the
/// program `primaries`, or Holdfast if it is `None`.
pub(crate) fn three_shards(primaries: Option<PathBuf>) -> (Cluster, Vec<[NodeRef; 2]>) {
    let mut cluster = Cluster::new();
    let shards: Vec<[NodeRef; 2]> = (0..3)
        .map(|_| {
            let primary = match &primaries {
                Some(program) => {
                    let config = [&PLAIN[1..], &["enable-debug-command yes"]].concat();
                    cluster.add_program(program.clone(), &config, false)
                }
                None => cluster.add_node(&PLAIN),
            };
            [primary, cluster.add_node(&PLAIN)]
        })
        .collect();
    cluster.start_all();
    for (n, [primary, _]) in (0u32..).zip(&shards) {
        cluster
            .client(*primary)
            .ok(&format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1));
        cluster.add_slots(*primary, n * 16384 / 3, (n + 1) * 16384 / 3 - 1);
    }
    cluster.meet_all();
    for [primary, replica] in &shards {
        cluster.replicate(*replica, *primary);
    }
    for [_, replica] in &shards {
        wait_linked(&mut cluster, *replica);
    }
    cluster.wait_healthy();
    (cluster, shards)
}

fn wait_linked(cluster: &mut Cluster, replica: NodeRef) {
    cluster.wait("a replica to have its primary's stream", |c| {
        let status = c.client(replica).info("replication", "master_link_status");
        status.as_deref() == Some("up")
    });
}

/// Runs `CLUSTER FAILOVER` on replica `to` and waits until the roles are swapped.
pub(crate) fn fail_over(cluster: &mut Cluster, to: NodeRef, from: NodeRef) {
    // A node ignores the requests of a replica whose role it has not learned yet.
    let (replica, primary) = (cluster.id(to), cluster.id(from));
    cluster.wait("all nodes to know the replica", |c| {
        c.nodes().all(|node| {
            let known = words(&c.client(node).run(&format!("CLUSTER REPLICAS {primary}")));
            known.contains(&replica)
        })
    });
    cluster.request_failover(to);
    cluster.wait("the planned failover", |c| {
        let role = |node| c.client(node).info("replication", "role");
        role(to).as_deref() == Some("master") && role(from).as_deref() == Some("slave")
    });
    wait_linked(cluster, from);
}

fn offset_and_digest(cluster: &Cluster, node: NodeRef) -> (Option<String>, String) {
    let mut client = cluster.client(node);
    let offset = client.info("replication", "master_repl_offset");
    (offset, client.ask("DEBUG DIGEST"))
}

#[test]
fn planned_failovers_lose_nothing_and_a_dead_primary_is_replaced() {
    let (mut cluster, shards) = three_shards(None);
    let load = Load::start(&cluster, "key", 4);
    load.wait_for(500, TIME_LIMIT);
    for [primary, replica] in &shards {
        fail_over(&mut cluster, *replica, *primary);
        load.wait_for(100, TIME_LIMIT);
    }
    let [primary, replica] = shards[0];
    fail_over(&mut cluster, primary, replica);
    load.wait_for(500, TIME_LIMIT);
    let report = load.finish();
    assert!(report.assert_nothing_lost(&mut cluster.router()) > 1000);

    // Replication is asynchronous, so a kill would lose what the replica has not received.
    cluster.wait_same_data(&[primary, replica]);
    // The two other primaries provide the votes.
    cluster.kill(primary);
    cluster.wait("the replica to take over", |c| {
        c.client(replica).info("replication", "role").as_deref() == Some("master")
    });
    cluster.wait_healthy();
    report.assert_nothing_lost(&mut cluster.router());
    cluster.start(primary);
    cluster.wait("the old primary to follow", |c| {
        c.client(primary).info("replication", "role").as_deref() == Some("slave")
    });
    wait_linked(&mut cluster, primary);
    cluster.wait("equal copies", |c| {
        offset_and_digest(c, primary) == offset_and_digest(c, replica)
    });
}

/// Failover must work before any write, when the replicas are up to date although the replication
/// offset is still 0.
#[test]
fn failover_works_without_any_writes() {
    let (mut cluster, shards) = three_shards(None);
    let [primary, replica] = shards[0];
    fail_over(&mut cluster, replica, primary);
    let [primary, replica] = shards[1];
    cluster.kill(primary);
    cluster.wait("the replica to take over", |c| {
        c.client(replica).info("replication", "role").as_deref() == Some("master")
    });
}

/// A replica must not sync from an unknown node at its primary's address. Containers often reuse
/// each other's addresses, and the replica may hold the last copy of the data.
#[test]
fn replica_ignores_an_unknown_node_at_its_primarys_address() {
    for is_in_a_cluster in ["yes", "no"] {
        let mut cluster = Cluster::new();
        let [primary, replica] = [0, 1].map(|_| cluster.add_node(&PLAIN));
        cluster.start_all();
        cluster.add_slots(primary, 0, 16383);
        cluster.meet_all();
        cluster.replicate(replica, primary);
        wait_linked(&mut cluster, replica);
        cluster.wait_healthy();
        cluster.client(primary).ok("SET k 1");
        cluster.wait("equal copies", |c| {
            offset_and_digest(c, primary) == offset_and_digest(c, replica)
        });
        let copy = cluster.client(replica).ask("DEBUG DIGEST");

        cluster.kill(primary);
        cluster.wipe(primary);
        cluster.configure(primary, &format!("cluster-enabled {is_in_a_cluster}"));
        cluster.start(primary);
        cluster.wait("the replica to see who is there", |c| {
            c.log(replica).contains("is not the PRIMARY")
        });
        assert_eq!(cluster.client(replica).ask("DEBUG DIGEST"), copy);
    }
}

/// A primary whose executor hangs must be replaced. The bus runs on its own thread, and must not
/// keep reporting the node as healthy.
#[test]
fn hung_primary_is_replaced() {
    let (mut cluster, shards) = three_shards(None);
    let takes_over = |cluster: &mut Cluster, replica| {
        cluster.wait("the replica to take over", |c| {
            c.client(replica).info("replication", "role").as_deref() == Some("master")
        });
    };
    // The executor is stuck in a long command.
    let [primary, replica] = shards[0];
    let mut client = cluster.client(primary);
    client.send(&[b"DEBUG", b"SLEEP", b"20"]).expect("sent");
    takes_over(&mut cluster, replica);
    wait_linked(&mut cluster, primary);

    // The disk hangs, and replies wait for the fsync.
    let [primary, replica] = shards[1];
    let mut client = cluster.client(primary);
    client.ok("CONFIG SET appendfsync always appendonly yes");
    cluster.wait("the append-only file to be complete", |c| {
        let mut client = c.client(primary);
        let fields = ["aof_rewrite_in_progress", "aof_rewrite_scheduled"];
        fields.map(|field| client.info("persistence", field))
            == [Some("0".into()), Some("0".into())]
    });
    client.ok("DEBUG AOF-FLUSH-SLEEP 100000000");
    let mut keys = (0..).map(|n: u32| n.to_string());
    let key = keys.find(|key| (5461..10922).contains(&slot_of(key.as_bytes())));
    let key = key.expect("a key of that shard");
    let words = [b"SET", key.as_bytes(), b"1"];
    client.send(&words).expect("sent");
    takes_over(&mut cluster, replica);
}

/// Migrating a running Valkey cluster to Holdfast shard by shard, under write load, must lose no
/// acknowledged write.
#[test]
fn valkey_cluster_is_taken_over_under_load() {
    let Some(valkey) = tools::valkey("a mixed cluster") else {
        return;
    };
    let (mut cluster, shards) = three_shards(Some(valkey));
    let load = Load::start(&cluster, "key", 4);
    load.wait_for(500, TIME_LIMIT);
    for [valkey, ours] in &shards {
        fail_over(&mut cluster, *ours, *valkey);
        load.wait_for(100, TIME_LIMIT);
    }
    // One shard fails back to Valkey, and then over again.
    let [valkey, ours] = shards[2];
    fail_over(&mut cluster, valkey, ours);
    fail_over(&mut cluster, ours, valkey);
    let gone: Vec<(NodeRef, String)> = shards
        .iter()
        .map(|[valkey, _]| (*valkey, cluster.id(*valkey)))
        .collect();
    for (valkey, _) in &gone {
        cluster.stop(*valkey);
    }
    for [_, ours] in &shards {
        for (_, id) in &gone {
            cluster.client(*ours).ok(&format!("CLUSTER FORGET {id}"));
        }
    }
    load.wait_for(500, TIME_LIMIT);
    let report = load.finish();
    assert!(report.assert_nothing_lost(&mut cluster.router()) > 1000);
}
