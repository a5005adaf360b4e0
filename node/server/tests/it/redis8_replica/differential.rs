//! Runs random writes on Redis 8.8, and compares all data with that of Holdfast replicas.
//! A second test swaps the roles, as after a migration.
//!
//! `HOLDFAST_REDIS8_SEEDS=1-200` runs more seeds.

use super::contents::{Contents, contents};
use super::writes::Writes;
use super::*;
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::time::Duration;

const ROUNDS: usize = 12;
const WRITES_PER_ROUND: usize = 150;

/// Makes small values use the large encodings.
const SMALL_LIMITS: [&str; 4] = [
    "hash-max-listpack-entries 3",
    "set-max-listpack-entries 3",
    "zset-max-listpack-entries 3",
    "list-max-listpack-size 3",
];

/// Asserts that each key of `node` is as in one of `references`.
fn check(cluster: &Cluster, node: NodeRef, references: &[Contents], what: &str, sent: &[String]) {
    let error = info(cluster, node, "unapplied_first_error");
    assert_eq!(
        info(cluster, node, "unapplied_writes"),
        "0",
        "{what}: {error}"
    );
    let ours = contents(cluster.client(node));
    let keys: BTreeSet<_> = references
        .iter()
        .chain([&ours])
        .flat_map(Contents::keys)
        .collect();
    for key in keys {
        if references.iter().all(|it| it.get(key) != ours.get(key)) {
            let is_relevant = |line: &&String| {
                line.contains(&key.1) || line.contains("SELECT") || line.contains("SWAPDB")
            };
            sent.iter()
                .filter(is_relevant)
                .for_each(|line| eprintln!("{line}"));
            let value = |it: &Contents| it.get(key).cloned().unwrap_or_default();
            references
                .iter()
                .for_each(|it| eprintln!("Redis:    {}", value(it)));
            panic!("{what}: {key:?} differs\nHoldfast: {}", value(&ours));
        }
    }
}

/// Returns the commands with their replies. The first round is longer, to fill the full sync.
fn write_round(writes: &mut Writes, client: &mut Client, round: usize) -> Vec<String> {
    if round == 0 {
        // Idempotency records must not expire during the test.
        for (db, key) in [(1, "y0"), (1, "y1"), (0, "y0"), (0, "y1")] {
            client.ok(&format!("SELECT {db}"));
            client.ask(&format!("XADD {key} * f v"));
            client.ok(&format!("XCFGSET {key} IDMP-DURATION 86400"));
        }
    }
    let count = WRITES_PER_ROUND * if round == 0 { 5 } else { 1 };
    let mut sent: Vec<String> = (0..count).flat_map(|_| writes.generate()).collect();
    for batch in sent.chunks_mut(25) {
        client
            .socket()
            .write_all((batch.join("\r\n") + "\r\n").as_bytes())
            .unwrap();
        for line in batch {
            *line += &format!(" -> {}", notation::show(&client.receive().unwrap()));
        }
    }
    // Every TTL is either a millisecond or more than a day.
    std::thread::sleep(Duration::from_millis(3));
    sent
}

fn run_seed(seed: u64) -> Option<()> {
    // Trimming with `ACKED` depends on the node size, so all servers need the same.
    let mut cluster = Cluster::new().common(&format!("stream-node-max-entries {}", 3 + seed % 5));
    let limits = if seed % 2 == 1 {
        &SMALL_LIMITS[..]
    } else {
        &[]
    };
    let logs = ["appendonly yes", "appendfsync no", LIKE_REDIS];
    let primary = start_redis(&mut cluster, &[limits, &logs[..2]].concat())?;
    // Redis does not replicate every detail of streams, so its replica is a second reference.
    let theirs = start_redis(&mut cluster, limits)?;
    let plain = start_holdfast(&mut cluster, &logs);
    let durable = start_holdfast(&mut cluster, &["durability quorum", LIKE_REDIS]);
    let (mut writes, mut client) = (Writes::new(seed), cluster.client(primary));
    let mut references = Vec::new();
    for round in 0..ROUNDS {
        let sent = write_round(&mut writes, &mut client, round);
        references = vec![contents(cluster.client(primary))];
        if round == 0 {
            let preamble = if seed % 4 < 2 { "yes" } else { "no" };
            client.ok(&format!("CONFIG SET aof-use-rdb-preamble {preamble}"));
            // Without the preamble, Redis 8.8's child crashes at a vector set, and the old files stay
            // in use. Its crash report can hang, which would block the full syncs.
            client.ok("CONFIG SET crash-log-enabled no");
            client.ask("BGREWRITEAOF");
        }
        for replica in [theirs, plain, durable] {
            match round {
                0 => follow(&mut cluster, replica, primary),
                _ => catch_up(&mut cluster, replica, primary),
            }
        }
        references.push(contents(cluster.client(theirs)));
        for (name, node) in [("plain", plain), ("durable", durable)] {
            check(
                &cluster,
                node,
                &references,
                &format!("seed {seed}, round {round}, {name}"),
                &sent,
            );
        }
    }
    wait_files_written(&mut cluster, plain);
    for (name, node) in [("own append-only file", plain), ("log", durable)] {
        cluster.kill(node);
        cluster.start(node);
        check(
            &cluster,
            node,
            &references,
            &format!("seed {seed}, {name}"),
            &[],
        );
    }

    for node in [theirs, durable, plain] {
        cluster.kill(node);
    }
    cluster.stop(primary);
    let [from, to] = [primary, plain].map(|node| cluster.node_dir(node).join("appendonlydir"));
    fs::remove_dir_all(&to).unwrap();
    fs::create_dir(&to).unwrap();
    for file in fs::read_dir(from).unwrap().flatten() {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
    cluster.start(primary);
    cluster.start(plain);
    references[1] = contents(cluster.client(primary));
    check(
        &cluster,
        plain,
        &references,
        &format!("seed {seed}, append-only file of Redis"),
        &[],
    );
    Some(())
}

fn run_seed_back(seed: u64) -> Option<()> {
    let mut cluster = Cluster::new();
    let replica = start_redis(&mut cluster, &[])?;
    let primary = start_holdfast(&mut cluster, &[LIKE_REDIS, "stream-redis-replication yes"]);
    let (mut writes, mut client) = (Writes::new(seed), cluster.client(primary));
    for round in 0..ROUNDS {
        let sent = write_round(&mut writes, &mut client, round);
        match round {
            0 => follow(&mut cluster, replica, primary),
            _ => catch_up(&mut cluster, replica, primary),
        }
        let (what, log) = (
            format!("seed {seed}, round {round}, back"),
            cluster.log(replica),
        );
        assert_eq!(
            log.lines().find(|it| it.contains("CRITICAL")),
            None,
            "{what}"
        );
        check(
            &cluster,
            primary,
            &[contents(cluster.client(replica))],
            &what,
            &sent,
        );
    }
    Some(())
}

fn seeds() -> impl Iterator<Item = u64> {
    let seeds = std::env::var("HOLDFAST_REDIS8_SEEDS").unwrap_or("1-2".into());
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
    first.parse().unwrap()..=last.parse().unwrap()
}

#[test]
fn random_writes_arrive_by_full_sync_stream_and_append_only_file() {
    seeds().try_for_each(run_seed);
}

#[test]
fn random_writes_go_back_to_redis() {
    seeds().try_for_each(run_seed_back);
}
