//! Tests tiering on a durable server: key files, catch-up, rollback, and the repair of cold values.

use crate::harness::{Cluster, NodeRef};
use crate::point_in_time::succeeds;
use crate::rollback::lose_writes;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

fn value(key: &str) -> String {
    format!("value-of-{key}-{}", "x".repeat(200))
}

fn figure(cluster: &Cluster, node: NodeRef, name: &str) -> u64 {
    let text = cluster.client(node).info("all", name);
    text.and_then(|it| it.parse().ok()).unwrap_or(0)
}

#[track_caller]
fn wait_figure(cluster: &mut Cluster, node: NodeRef, name: &str, expected: u64) {
    cluster.wait(name, |it| figure(it, node, name) == expected);
}

fn spill(cluster: &mut Cluster, nodes: &[NodeRef]) {
    cluster.wait_same_data(nodes);
    for node in nodes {
        cluster.wait("cold values", |it| {
            it.client(*node).run("DEBUG EXT-STORAGE SPILL");
            figure(it, *node, "ext_storage_cold_keys") >= KEYS.len() as u64
        });
    }
}

/// Starts a durable server whose values are cold. Returns its primary and its replica.
fn server() -> (Cluster, NodeRef, NodeRef) {
    let mut cluster = Cluster::new()
        .common("enable-debug-command yes")
        .common("ext-storage-enabled yes")
        .common("maxmemory 1gb")
        .common("raft-log-max-bytes 1mb")
        .common("raft-scrub-rate 0");
    let [first, second, _] = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = if primary == first { second } else { first };
    for key in KEYS {
        (cluster.client(primary)).ok(&format!("SET {key} {}", value(key)));
    }
    spill(&mut cluster, &[primary, replica]);
    (cluster, primary, replica)
}

/// Writes until `node` has a snapshot that began after this call.
fn snapshot(cluster: &mut Cluster, node: NodeRef) {
    let mut client = cluster.client(node);
    let index = figure(cluster, node, "durability_log_appended");
    let filler = format!("SET filler {}", "x".repeat(256 << 10));
    cluster.wait("a snapshot", |it| {
        client.run(&filler);
        client.run("DEL filler");
        figure(it, node, "durability_log_snapshot") > index
    });
}

fn segments(cluster: &Cluster, node: NodeRef) -> Vec<PathBuf> {
    let shards = fs::read_dir(cluster.node_dir(node).join("raft")).unwrap();
    let dirs = (shards.flatten()).filter_map(|it| fs::read_dir(it.path().join("attachments")).ok());
    let files = dirs.flatten().flatten().map(|it| it.path());
    files
        .filter(|it| it.extension().is_some_and(|it| it == "segment"))
        .collect()
}

fn damage(cluster: &Cluster, node: NodeRef, key: &str) {
    let text = value(key);
    let overwrite = |path: &PathBuf| {
        let content = fs::read(path).ok()?;
        let at = (content.windows(text.len())).position(|it| it == text.as_bytes())?;
        let file = fs::File::options().write(true).open(path).ok()?;
        file.write_all_at(b"?", at as u64).ok()
    };
    assert_ne!(
        segments(cluster, node).iter().filter_map(overwrite).count(),
        0
    );
}

#[track_caller]
fn wait_value(cluster: &mut Cluster, node: NodeRef, key: &str, expected: &str) {
    let get = format!("GET {key}");
    cluster.wait(&get, |it| it.client(node).ask(&get) == expected);
}

#[test]
fn cold_values_survive_a_failover_and_the_deletion_of_old_segments() {
    let (mut cluster, primary, replica) = server();
    snapshot(&mut cluster, replica);
    let old = segments(&cluster, replica);
    for key in KEYS {
        cluster.client(primary).run(&format!("APPEND {key} 1"));
    }
    spill(&mut cluster, &[primary, replica]);
    snapshot(&mut cluster, replica);
    cluster.wait("the deletion", |_| old.iter().all(|it| !it.exists()));
    cluster.client(primary).run("APPEND a 2");
    cluster.kill(primary);
    cluster.kill(replica);
    cluster.start(replica);
    wait_value(&mut cluster, replica, "a", &(value("a") + "12"));
    assert_eq!(figure(&cluster, replica, "ext_storage_cold_keys"), 3);
    assert_eq!(figure(&cluster, replica, "ext_storage_sync_reads"), 0);
    wait_value(&mut cluster, replica, "b", &(value("b") + "1"));
}

#[test]
fn a_replica_catches_up_and_is_replaced_with_segments() {
    let (mut cluster, primary, replica) = server();
    for is_wiped in [false, true] {
        cluster.kill(replica);
        if is_wiped {
            cluster.wipe(replica);
        }
        for _ in 0..3 {
            snapshot(&mut cluster, primary);
        }
        cluster.start(replica);
        cluster.wait_same_data(&[primary, replica]);
    }
    assert_eq!(figure(&cluster, replica, "ext_storage_cold_keys"), 4);
}

#[test]
fn a_rollback_fetches_cold_keys() {
    let (mut cluster, old, new) = server();
    lose_writes(&mut cluster, old, new, "redis.call('APPEND', 'a', 'lost')");
    cluster.pause(old, false);
    cluster.wait_same_data(&[old, new]);
    assert_eq!(figure(&cluster, old, "durability_keyspace_repairs"), 1);
}

#[test]
fn different_damage_on_both_nodes_is_repaired_while_the_key_changes() {
    let (mut cluster, primary, replica) = server();
    damage(&cluster, primary, "a");
    damage(&cluster, replica, "b");
    let mut client = cluster.client(primary);
    assert_eq!(client.ask("COPY b copy DB 2"), "1");
    wait_value(&mut cluster, primary, "a", &value("a"));
    cluster.wait("the repair", |it| {
        client.run("APPEND b 1");
        figure(it, replica, "ext_storage_repaired_values") >= 2
    });
    cluster.wait_same_data(&[primary, replica]);
}

#[test]
fn missing_segments_are_repaired_once_the_other_node_returns() {
    let (mut cluster, primary, replica) = server();
    snapshot(&mut cluster, replica);
    cluster.kill(replica);
    cluster.client(primary).ok("RENAME a renamed");
    cluster.kill(primary);
    for path in segments(&cluster, replica) {
        fs::remove_file(path).unwrap();
    }
    cluster.start(replica);
    // Both names of the renamed key are lost, which a key file must record.
    wait_figure(&mut cluster, replica, "ext_storage_damaged_values", 5);
    snapshot(&mut cluster, replica);
    cluster.kill(replica);
    cluster.start(replica);
    wait_figure(&mut cluster, replica, "ext_storage_damaged_values", 5);
    cluster.start(primary);
    wait_figure(&mut cluster, replica, "ext_storage_damaged_values", 0);
    wait_value(&mut cluster, replica, "renamed", &value("a"));
    assert_eq!(cluster.client(replica).ask("EXISTS a"), "0");
}

#[test]
fn a_key_without_a_good_copy_fails_until_it_is_overwritten_or_deleted() {
    let (mut cluster, primary, replica) = server();
    for node in [primary, replica] {
        damage(&cluster, node, "a");
        damage(&cluster, node, "b");
    }
    let mut client = cluster.client(primary);
    assert!(client.error("GET a").starts_with("IOERR"));
    assert_eq!(client.ask("GET c"), value("c"));
    wait_figure(&mut cluster, primary, "ext_storage_damaged_values", 2);
    client.ok("CONFIG SET hide-user-data-from-log no");
    cluster.wait("the name", |it| {
        it.log(primary).contains("'b' in database 0")
    });
    client.ok("SET a new");
    assert_eq!(client.ask("DEL b"), "1");
    wait_figure(&mut cluster, primary, "ext_storage_damaged_values", 0);
    cluster.wait_same_data(&[primary, replica]);
}

/// Each member that cannot supply a value delays the repair by seconds.
#[test]
fn a_repair_asks_only_the_other_data_node() {
    let (mut cluster, primary, replica) = server();
    cluster.kill(replica);
    damage(&cluster, primary, "a");
    let mut client = cluster.client(primary);
    client.ok("CONFIG SET loglevel debug");
    let mut asked = Vec::new();
    // The second failure follows a complete round over all suppliers.
    cluster.wait("two failed requests", |it| {
        client.run("GET a");
        let log = it.log(primary);
        let failures = log.split("cannot repair values from ").skip(1);
        asked = Vec::from_iter(failures.filter_map(|it| Some(it.split_once(':')?.0.to_owned())));
        asked.len() >= 2
    });
    assert_eq!(asked[0], asked[1]);
}

#[test]
fn a_backup_outlasts_more_damaged_segments_than_it_has_attempts() {
    let (mut cluster, primary, _) = server();
    let mut client = cluster.client(primary);
    for n in 1..=8 {
        client.ok(&format!("SET {n} {}", bulky(n)));
        cluster.wait("another segment", |it| {
            client.run("DEBUG EXT-STORAGE SPILL");
            figure(it, primary, "ext_storage_cold_keys") == KEYS.len() as u64 + n
        });
    }
    for (n, path) in segments(&cluster, primary).into_iter().enumerate() {
        // The cleaner may have removed the file.
        let _ = match n % 2 {
            0 => fs::remove_file(path),
            _ => fs::write(path, "truncated"),
        };
    }
    let port = cluster.port(primary);
    succeeds(&cluster, &format!("holdfast backup archive --from {port}"));
    assert_ne!(figure(&cluster, primary, "ext_storage_repaired_values"), 0);
}

#[test]
fn every_node_refuses_to_end_tiering_if_the_data_does_not_fit() {
    const OFF: &str = "CONFIG SET ext-storage-enabled no maxmemory 1";
    let mut cluster = Cluster::new()
        .common("enable-debug-command yes")
        .common("ext-storage-enabled yes");
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    for key in KEYS {
        (cluster.client(primary)).ok(&format!("SET {key} {}", value(key)));
    }
    spill(&mut cluster, &[primary]);
    for node in nodes {
        let error = cluster.client(node).error(OFF);
        assert!(error.contains("needs about"), "{error}");
    }
    cluster.client(nodes[2]).ok(&format!("{OFF}gb"));
}

/// Returns 64 KiB that do not compress.
pub fn bulky(seed: u64) -> String {
    let word = |at: u64| {
        format!(
            "{:016x}",
            ((seed << 12) + at).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        )
    };
    (0..4096).map(word).collect()
}

#[test]
fn a_replica_spills_while_it_applies_and_replays_more_than_its_memory() {
    const COUNT: u64 = 512;
    let mut cluster = Cluster::new()
        .common("ext-storage-enabled yes")
        .common("maxmemory 16mb")
        .common("raft-log-max-replay 0");
    let [first, second, _] = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = if primary == first { second } else { first };
    let mut client = cluster.client(primary);
    cluster.wait("tiering", |_| {
        client.info("all", "ext_storage_state").as_deref() == Some("on")
    });
    for n in 0..COUNT {
        client.ok(&format!("SET {n} {}", bulky(n)));
    }
    for n in (0..COUNT).step_by(16) {
        client.run(&format!("APPEND {n} !"));
    }
    let has_spilled = |it: &Cluster| figure(it, replica, "ext_storage_cold_keys") >= COUNT / 2;
    cluster.wait("spilling", |it| has_spilled(it));
    cluster.kill(primary);
    cluster.kill(replica);
    cluster.start(replica);
    for n in (0..COUNT).step_by(16) {
        wait_value(&mut cluster, replica, &n.to_string(), &(bulky(n) + "!"));
    }
    cluster.wait("spilling", |it| has_spilled(it));
}
