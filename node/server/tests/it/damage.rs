//! Tests a corrupt file on one node of a durable server. The node must keep running and repair it.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::harness::{Cluster, NodeRef, wait_until};
use crate::rollback::lose_writes;

/// Returns the offset and segment file at which `text` occurs in a node's log.
fn find(cluster: &Cluster, node: NodeRef, text: &str) -> Option<(usize, PathBuf)> {
    let shards = fs::read_dir(cluster.node_dir(node).join("raft")).expect("a directory");
    let shards = shards
        .flatten()
        .filter_map(|it| fs::read_dir(it.path()).ok());
    let paths = shards.flatten().flatten().map(|file| file.path());
    let mut segments = paths.filter(|path| path.extension().is_some_and(|it| it == "log"));
    segments.find_map(|path| {
        let content = fs::read(&path).ok()?;
        let mut windows = content.windows(text.len());
        Some((windows.position(|it| it == text.as_bytes())?, path))
    })
}

/// Flips one bit in the first byte of `text`, turning `a` into `c`.
fn flip(cluster: &Cluster, node: NodeRef, text: &str) {
    // A write can be committed before the primary's own disk has it.
    wait_until("the log to have the text", || {
        find(cluster, node, text).is_some()
    });
    let (offset, path) = find(cluster, node, text).expect("the log has the text");
    let file = fs::File::options().write(true).open(path).expect("opened");
    let flipped = [text.as_bytes()[0] ^ 2];
    file.write_all_at(&flipped, offset as u64).expect("written");
}

/// Waits until a node has detected corruption and is ready again.
fn wait_repaired(cluster: &mut Cluster, node: NodeRef) {
    cluster.wait("the repair", |cluster| {
        let mut client = cluster.client(node);
        let mut field = |name| client.info("durability", name);
        field("durability_damaged_files").is_some_and(|count| count != "0")
            && field("durability_ready").as_deref() == Some("1")
    });
}

fn write_to_all(cluster: &mut Cluster, key: &str, value: &str) {
    let primary = cluster.primary();
    let mut client = cluster.client(primary);
    client.ok(&format!("SET {key} {value}"));
    cluster.wait("all voters to have the write", |_| {
        client.ask("WAIT 2 100") == "2"
    });
}

#[test]
fn the_scrub_finds_damage_at_the_primary_and_at_the_witness() {
    let (mut cluster, nodes) = Cluster::durable_server();
    write_to_all(&mut cluster, "key", "acknowledged");
    let damaged = [cluster.primary(), nodes[2]];
    for node in damaged {
        flip(&cluster, node, "acknowledged");
    }
    for node in damaged {
        wait_repaired(&mut cluster, node);
    }
    // A node reports the corruption before it has replaced the file.
    cluster.wait("the damaged segments to go", |cluster| {
        damaged
            .iter()
            .all(|node| find(cluster, *node, "ccknowledged").is_none())
    });
    for node in nodes {
        assert_eq!(cluster.ended(node), None);
        cluster.kill(node);
    }
    cluster.start_all();
    let primary = cluster.primary();
    assert_eq!(cluster.client(primary).ask("GET key"), "acknowledged");
    for node in nodes {
        let found = cluster
            .client(node)
            .info("durability", "durability_damaged_files");
        assert_eq!(found.as_deref(), Some("0"));
    }
}

/// A deposed primary with uncommitted writes rebuilds its keyspace from the log, and must fetch a
/// damaged entry from the new primary to do so.
#[test]
fn a_node_that_needs_a_damaged_entry_fetches_it_from_the_primary() {
    let mut cluster = Cluster::new().common("raft-scrub-rate 0");
    let nodes = cluster.add_durable_server();
    write_to_all(&mut cluster, "key", "acknowledged");
    // Push the entry out of the log's cache.
    for _ in 0..6 {
        write_to_all(&mut cluster, "filler", &"x".repeat(1 << 20));
    }
    let old = cluster.primary();
    flip(&cluster, old, "acknowledged");
    let new = nodes[usize::from(old == nodes[0])];
    // Rolling back a flush needs a reload, which reads the damaged entry.
    lose_writes(&mut cluster, old, new, "redis.call('FLUSHALL')");
    cluster.client(new).ok("SET later 1");
    cluster.pause(old, false);

    wait_repaired(&mut cluster, old);
    assert_eq!(cluster.ended(old), None);
    cluster.wait_log(old, "Restarting shard");
    cluster.wait_same_data(&[old, new]);
    cluster.kill(new);
    assert_eq!(cluster.primary(), old);
    assert_eq!(cluster.client(old).ask("GET key"), "acknowledged");
}

#[test]
fn a_witness_of_an_idle_server_is_repaired() {
    let (mut cluster, [.., witness]) = Cluster::durable_server();
    write_to_all(&mut cluster, "key", "acknowledged");
    flip(&cluster, witness, "acknowledged");
    wait_repaired(&mut cluster, witness);
    cluster.wait("the log to be refilled", |cluster| {
        find(cluster, witness, "acknowledged").is_some()
    });
}

/// Deletes the entries of a node's shard directory whose names `is_lost` accepts, and returns the
/// directory.
fn delete(cluster: &Cluster, node: NodeRef, is_lost: impl Fn(&str) -> bool) -> PathBuf {
    let paths = |dir: &PathBuf| {
        let entries = fs::read_dir(dir).expect("a directory").flatten();
        entries.map(|it| it.path()).collect::<Vec<_>>()
    };
    let shards = paths(&cluster.node_dir(node).join("raft"));
    let dir = shards.into_iter().find(|it| it.is_dir()).expect("a shard");
    for path in paths(&dir) {
        if is_lost(&path.file_name().expect("a name").to_string_lossy()) {
            let removed = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            removed.expect("the entry is removed");
        }
    }
    dir
}

#[test]
fn a_witness_without_its_log_and_its_secret_is_repaired() {
    let (mut cluster, [.., witness]) = Cluster::durable_server();
    write_to_all(&mut cluster, "key", "acknowledged");
    cluster.kill(witness);
    delete(&cluster, witness, |name| {
        name.ends_with(".log") || name.starts_with("secret")
    });
    cluster.spawn(witness);
    cluster.wait("the log to be refilled", |cluster| {
        find(cluster, witness, "acknowledged").is_some()
    });
    wait_repaired(&mut cluster, witness);
}

#[test]
fn the_scrub_restores_deleted_metadata() {
    let (mut cluster, _) = Cluster::durable_server();
    write_to_all(&mut cluster, "key", "acknowledged");
    let node = cluster.primary();
    let lost = ["identity", "lives", "promises", "secret", "snapshots"];
    let dir = delete(&cluster, node, |name| {
        lost.contains(&name.trim_end_matches(".copy"))
    });
    cluster.wait("the files to return", |_| {
        lost.iter().all(|name| dir.join(name).exists())
    });
    cluster.kill(node);
    cluster.start(node);
    assert_eq!(cluster.client(node).ask("GET key"), "acknowledged");
}

#[test]
fn keys_are_saved_before_a_node_without_its_log_exits() {
    for is_stopped in [true, false] {
        let mut cluster = Cluster::new().common("cluster-enabled no");
        let node = cluster.add_node(&["durability quorum", "raft-segment-bytes 512kb"]);
        cluster.start(node);
        let mut client = cluster.client(node);
        wait_until("a write", || client.run("SET order paid").is_ok());
        let dir = cluster.node_dir(node).to_owned();
        fs::rename(dir.join("raft"), cluster.dir().join("lost")).expect("moved");
        if is_stopped {
            cluster.terminate(node);
        }
        // The log fails when it needs another segment, with a write in flight.
        let filler = format!("SET filler {}", "x".repeat(200_000));
        wait_until("the exit", || {
            is_stopped || client.try_run(&filler).is_err()
        });
        cluster.wait_end(node);

        let reader = cluster.add_node(&["durability async"]);
        fs::create_dir_all(cluster.node_dir(reader)).expect("a directory");
        fs::copy(
            dir.join("dump.rdb"),
            cluster.node_dir(reader).join("dump.rdb"),
        )
        .expect("a file");
        cluster.start(reader);
        assert_eq!(cluster.client(reader).ask("GET order"), "paid");
    }
}

#[test]
fn rescued_keys_let_a_node_rejoin_but_prevent_an_empty_server() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = nodes[usize::from(nodes[0] == primary)];
    let dir = cluster.node_dir(replica).to_owned();
    let rescue = || {
        fs::create_dir_all(&dir).expect("a directory");
        fs::write(dir.join("rescued.rdb"), "").expect("a file");
    };
    cluster.client(primary).ok("SET order paid");
    cluster.kill(replica);
    cluster.wipe(replica);
    rescue();
    cluster.start(replica);
    cluster.wait_same_data(&[primary, replica]);

    for node in nodes {
        cluster.kill(node);
        cluster.wipe(node);
    }
    rescue();
    nodes.into_iter().for_each(|node| cluster.spawn(node));
    cluster.wait_log(replica, "saved its keys in rescued.rdb");
    cluster.wait_log(primary, "2 of its 3 nodes respond, have the same");
}
