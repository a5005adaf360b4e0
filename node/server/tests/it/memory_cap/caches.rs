//! Caches on a host that is too small for their `maxmemory`. Tools must not make them evict keys.

use super::{CAP_BYTES, cap};
use crate::backup::Archive;
use crate::harness::client::words;
use crate::harness::{Cluster, NodeRef};

const CACHE_BYTES: u64 = CAP_BYTES / 4 * 3;

fn start(cluster: &mut Cluster) -> NodeRef {
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    cluster
        .client(node)
        .ok("CONFIG SET repl-diskless-sync-delay 0");
    node
}

fn start_capped(cluster: &mut Cluster) -> NodeRef {
    let node = start(cluster);
    cap(cluster.pid(node));
    let (mut client, field) = (
        cluster.client(node),
        format!("memory_cache_limit:{CACHE_BYTES}\r"),
    );
    cluster.wait("the limit", |_| client.ask("INFO memory").contains(&field));
    node
}

/// Returns the backup of a cache with `mib` MiB of data.
fn back_up(cluster: &mut Cluster, maxmemory: &str, mib: u64) -> Archive {
    let node = start(cluster);
    let mut client = cluster.client(node);
    client.ok(&format!(
        "CONFIG SET maxmemory {maxmemory} maxmemory-policy allkeys-lru"
    ));
    for key in 0..mib {
        client.run(&format!("SETRANGE {key} 1048575 x"));
    }
    let archive = Archive::new(cluster, "archive");
    archive.ok(&format!("backup --from {}", cluster.port(node)));
    archive
}

#[test]
fn a_restore_checks_the_memory_under_the_policy_that_it_sets() {
    let mut cluster = Cluster::steady();
    let archive = back_up(&mut cluster, "1gb", (CACHE_BYTES >> 20) + 2);
    let target = start_capped(&mut cluster);
    let mut client = cluster.client(target);
    client.ok("CONFIG SET maxmemory 1gb");
    archive.fails(
        &format!("restore --to {}", cluster.port(target)),
        "has room for",
    );
    assert_eq!(client.ask("DBSIZE"), "0");
}

#[test]
fn a_restore_sets_no_maxmemory_that_a_replica_exceeds() {
    let mut cluster = Cluster::steady();
    let archive = back_up(&mut cluster, "5%", (CAP_BYTES >> 20) / 10);
    let (primary, replica) = (start(&mut cluster), start_capped(&mut cluster));
    let (port, mut client) = (cluster.port(primary), cluster.client(replica));
    client.ok(&format!("REPLICAOF 127.0.0.1 {port}"));
    cluster.wait("the link", |_| {
        client.ask("INFO").contains("master_link_status:up")
    });
    let output = archive.ok(&format!("restore --to {port}"));
    assert!(
        output.contains("could not restore 'maxmemory 5%'"),
        "{output}"
    );
    assert_eq!(words(&client.run("CONFIG GET maxmemory")), "maxmemory 0");
}

#[test]
fn a_cache_warns_if_it_refuses_writes_before_it_evicts() {
    const WARNING: &str = "This cache refuses writes before it evicts keys";
    let mut cluster = Cluster::steady();
    let node = start_capped(&mut cluster);
    let mut client = cluster.client(node);
    client.ok("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru");
    // The later values do not fit into the gaps between these.
    let small = "x".repeat(40_000);
    (0..2400).for_each(|key| client.ok(&format!("SET {key} {small}")));
    (0..2400)
        .step_by(2)
        .for_each(|key| _ = client.run(&format!("DEL {key}")));
    assert!(!cluster.log(node).contains(WARNING));
    let mut keys = 2400..;
    cluster.wait("the warning", |cluster| {
        for key in keys.by_ref().take(20) {
            client.run(&format!("SETRANGE {key} 500000 x"));
        }
        cluster.log(node).contains(WARNING)
    });
    assert_eq!(client.info("stats", "evicted_keys").unwrap(), "0");
    assert_eq!(cluster.log(node).matches(WARNING).count(), 1);
}
