//! Saves, replication, backups and slot migration of cold values.

use crate::harness::router::slot_of;
use crate::harness::{Client, Cluster, NodeRef, wait_until};
use crate::log_reader::{call, download, info, pin};
use crate::point_in_time::{fails, succeeds, undo_commands};
use crate::rebuild::rebuild;
use holdfast_feed::{FETCH_BYTES, Request, Which};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const TIERED: &str = "ext-storage-enabled yes";
const DURABLE: &str = "durability quorum";
const SMALL: &str = "maxmemory 8mb";
const KEYS: usize = 300;
/// [`KEYS`] values of this size exceed [`SMALL`].
const LONG: usize = 45_000;

fn server(cluster: &mut Cluster, config: &[&str]) -> NodeRef {
    let node = cluster.add_node(&[&["cluster-enabled no", "save \"\""][..], config].concat());
    cluster.start(node);
    let mut client = cluster.client(node);
    wait_until("writes", || client.run("FLUSHDB").is_ok());
    if config.contains(&TIERED) {
        wait_tiering(&mut client);
    }
    node
}

fn wait_tiering(client: &mut Client) {
    wait_until("tiering", || {
        client.info("ext_storage", "ext_storage_state").as_deref() == Some("on")
    });
}

fn figure(client: &mut Client, name: &str) -> usize {
    let text = client.info("ext_storage", &format!("ext_storage_{name}"));
    text.unwrap().parse().unwrap()
}

/// Writes [`KEYS`] strings of `len` bytes and one value of each other type, all in one slot.
fn fill(client: &mut Client, len: usize) {
    let mut lines =
        Vec::from_iter((0..KEYS).map(|n| format!("SETRANGE {{t}}{n} {} {n:03}", len - 3)));
    lines.extend(
        [
            "EXPIRE {t}7 100000",
            "HSET {t}h f v",
            "RPUSH {t}l a b",
            "SADD {t}s a b",
            "ZADD {t}z 1 a",
            "XADD {t}x 1-1 f v",
            "JSON.SET {t}j $ [1,2]",
        ]
        .map(String::from),
    );
    for line in &lines {
        client
            .send(&Vec::from_iter(line.split(' ').map(str::as_bytes)))
            .unwrap();
    }
    for _ in &lines {
        client.receive().unwrap();
    }
    assert_eq!(client.ask("DBSIZE"), (KEYS + 6).to_string());
}

fn spill(client: &mut Client) {
    wait_until("cold values", || {
        client.run("DEBUG EXT-STORAGE SPILL");
        figure(client, "cold_keys") >= KEYS
    });
}

/// Changes keys from `first` on, with and without reading their values.
fn change(client: &mut Client, first: usize) {
    for n in (first..first + 40).step_by(4) {
        client.ask(&format!("APPEND {{t}}{n} tail"));
        client.ask(&format!("EXPIRE {{t}}{} 100000", n + 1));
        client.ok(&format!("SET {{t}}{} new", n + 2));
        client.ok(&format!("RENAME {{t}}{} {{t}}renamed{n}", n + 3));
    }
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|it| it.unwrap().path());
    let all = paths.flat_map(|it| {
        if it.is_dir() {
            files(&it, extension)
        } else {
            vec![it]
        }
    });
    all.filter(|it| it.extension().is_some_and(|it| it == extension))
        .collect()
}

fn damage_segments(dir: &Path) {
    for path in files(dir, "segment") {
        let mut bytes = fs::read(&path).unwrap();
        bytes.iter_mut().step_by(500).for_each(|it| *it ^= 1);
        fs::write(path, bytes).unwrap();
    }
}

const DAMAGED: &str = "\"{t}299\" (db 0)";

/// Damages the name in the record of [`DAMAGED`].
fn damage_one_value(dir: &Path) {
    for path in files(dir, "segment") {
        let bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(6).position(|it| it == b"{t}299") {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"?", at as u64).unwrap();
        }
    }
}

fn wait_persistence(client: &mut Client, field: &str, value: &str) {
    wait_until(field, || {
        client.info("persistence", field).as_deref() == Some(value)
    });
}

#[test]
fn saves_and_rewrites_contain_cold_values() {
    for (config, command) in [
        (&[TIERED][..], "SAVE"),
        (&[TIERED, "rdbcompression no"], "BGSAVE"),
        (
            &[TIERED, "appendonly yes", "aof-use-rdb-preamble no"],
            "BGREWRITEAOF",
        ),
    ] {
        let mut cluster = Cluster::new();
        let node = server(&mut cluster, config);
        let mut client = cluster.client(node);
        for db in [0, 3] {
            client.ok(&format!("SELECT {db}"));
            fill(&mut client, 1000);
        }
        let digest = client.ask("DEBUG DIGEST");
        spill(&mut client);
        client.ask(command);
        for field in [
            "aof_rewrite_scheduled",
            "aof_rewrite_in_progress",
            "rdb_bgsave_in_progress",
        ] {
            wait_persistence(&mut client, field, "0");
        }
        wait_persistence(&mut client, "aof_last_bgrewrite_status", "ok");
        assert_eq!(figure(&mut client, "sync_reads"), 0);
        cluster.kill(node);
        cluster.configure(node, "ext-storage-enabled no");
        cluster.start(node);
        let mut client = cluster.client(node);
        wait_persistence(&mut client, "loading", "0");
        assert_eq!(client.ask("DEBUG DIGEST"), digest, "{command}");
    }
}

#[test]
fn a_damaged_value_fails_saves_and_migrate() {
    let mut cluster = Cluster::new();
    let [node, target] = [(); 2].map(|()| server(&mut cluster, &[TIERED]));
    let mut client = cluster.client(node);
    fill(&mut client, 1000);
    spill(&mut client);
    let migrate = format!("MIGRATE 127.0.0.1 {}", cluster.port(target));
    client.ok(&format!("{migrate} {{t}}1 0 60000"));
    assert_eq!(cluster.client(target).ask("STRLEN {t}1"), "1000");

    damage_segments(cluster.node_dir(node));
    client.error("SAVE");
    cluster.wait_log(node, "cannot read the cold value");
    client.ok("CONFIG SET hide-user-data-from-log no");
    client.error("SAVE");
    cluster.wait_log(node, "overwrite or delete \"{t}");
    assert!(files(cluster.node_dir(node), "rdb").is_empty());
    assert!(
        client
            .error(&format!("{migrate} {{t}}2 0 60000"))
            .contains("IOERR")
    );
    assert_eq!(client.ask("EXISTS {t}2"), "1");
}

fn replicate(config: &[&str]) {
    let mut cluster = Cluster::steady();
    let nodes = [&[TIERED, SMALL][..], config].map(|it| server(&mut cluster, it));
    let [mut primary, mut replica] = nodes.map(|it| cluster.client(it));
    fill(&mut primary, LONG);
    spill(&mut primary);
    primary.ok("CONFIG SET rdb-key-save-delay 10000000");
    replica.ok(&format!("REPLICAOF 127.0.0.1 {}", cluster.port(nodes[0])));
    cluster.wait_log(nodes[0], "Starting BGSAVE for SYNC");
    change(&mut primary, 0);
    primary.ok("CONFIG SET rdb-key-save-delay 0");
    wait_until("the sync", || primary.ask("WAIT 1 100") == "1");
    assert!(figure(&mut replica, "cold_keys") > KEYS / 3);

    spill(&mut replica);
    change(&mut primary, 100);
    wait_until("the stream", || primary.ask("WAIT 1 100") == "1");
    assert_eq!(
        [&mut primary, &mut replica].map(|it| figure(it, "sync_reads")),
        [0, 0]
    );
    cluster.wait_same_data(&nodes);
}

#[test]
fn a_plain_replica_copies_more_than_its_memory() {
    replicate(&[TIERED, SMALL]);
}

#[test]
fn a_durable_replica_copies_more_than_its_memory() {
    replicate(&[TIERED, SMALL, DURABLE]);
}

fn move_slot(durability: &str) {
    let mut cluster = Cluster::steady();
    let nodes = [(); 2].map(|()| cluster.add_node(&[TIERED, SMALL, durability]));
    cluster.start_all();
    let [mut source, mut target] = nodes.map(|it| cluster.client(it));
    source.ok("CLUSTER SET-CONFIG-EPOCH 1");
    target.ok("CLUSTER SET-CONFIG-EPOCH 2");
    cluster.add_slots(nodes[0], 1, 16383);
    cluster.add_slots(nodes[1], 0, 0);
    cluster.meet_all();
    cluster.wait_healthy();
    wait_tiering(&mut source);
    wait_tiering(&mut target);
    fill(&mut source, LONG);
    spill(&mut source);

    let (slot, id) = (slot_of(b"t"), cluster.id(nodes[1]));
    source.ok("CONFIG SET rdb-key-save-delay 1000000");
    source.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"
    ));
    wait_until("the first value", || figure(&mut source, "reads") > 0);
    change(&mut source, 0);
    let digest = source.ask("DEBUG DIGEST");
    let sync_reads = figure(&mut source, "sync_reads");
    source.ok("CONFIG SET rdb-key-save-delay 0");
    cluster.wait("the move", |it| it.primary_of(slot) == nodes[1]);
    assert_eq!(figure(&mut source, "sync_reads"), sync_reads);
    assert!(figure(&mut target, "cold_keys") > KEYS / 3);
    wait_until("the keys", || target.ask("DBSIZE") != "0");
    assert_eq!(target.ask("DEBUG DIGEST"), digest);
}

#[test]
fn a_slot_larger_than_memory_moves_between_plain_nodes() {
    move_slot("durability async");
}

#[test]
fn a_slot_larger_than_memory_moves_between_durable_shards() {
    move_slot(DURABLE);
}

#[test]
fn held_slots_are_exported_without_blocking_reads() {
    let (mut cluster, nodes) = crate::lost_shards::primaries(1);
    let mut client = cluster.client(nodes[0]);
    client.ok(&format!("CONFIG SET {TIERED}"));
    wait_tiering(&mut client);
    fill(&mut client, 5000);
    let digest = client.ask("DEBUG DIGEST");
    spill(&mut client);
    client.ok(&format!("CLUSTER DELSLOTS {}", slot_of(b"t")));
    let held = crate::migration::flat(&client.run("CLUSTER GETHELDSLOTS"));
    client.ok(&format!("CLUSTER EXPORTHELDSLOTS {} held.rdb", held[1]));
    assert_eq!(figure(&mut client, "sync_reads"), 0);

    let reader = cluster.add_node(&["cluster-enabled no", "dbfilename held.rdb"]);
    fs::create_dir_all(cluster.node_dir(reader)).unwrap();
    let [from, to] = [nodes[0], reader].map(|it| cluster.node_dir(it).join("held.rdb"));
    fs::copy(from, to).unwrap();
    cluster.start(reader);
    assert_eq!(cluster.client(reader).ask("DEBUG DIGEST"), digest);
}

#[test]
fn a_backup_is_restored_into_less_memory() {
    let mut cluster = Cluster::steady();
    let nodes = [(); 2].map(|()| server(&mut cluster, &[TIERED, SMALL, DURABLE]));
    fill(&mut cluster.client(nodes[0]), LONG);
    let [from, to] = nodes.map(|it| cluster.port(it));
    succeeds(
        &cluster,
        &format!("holdfast backup archive --from 127.0.0.1:{from}"),
    );
    let restore = format!("holdfast restore archive --to 127.0.0.1:{to}");
    let mut target = cluster.client(nodes[1]);
    target.ok("CONFIG SET ext-storage-enabled no");
    fails(&cluster, &restore, TIERED);
    target.ok(&format!("CONFIG SET {TIERED}"));
    wait_tiering(&mut target);
    succeeds(&cluster, &restore);
    cluster.wait_same_data(&nodes);
}

#[test]
fn a_key_file_is_served_and_exported_as_standard_rdb() {
    let mut cluster = Cluster::steady();
    let node = server(&mut cluster, &[TIERED, DURABLE]);
    let mut client = cluster.client(node);
    fill(&mut client, 35_000);
    spill(&mut client);
    client.ok("SET resident value");
    let (digest, last) = (client.ask("DEBUG DIGEST"), info(&mut client).last.index);
    let snapshot = pin(&mut client, Which::Since(last));
    let id = snapshot.id;
    // The node keeps the output for the second offset, and has to start again for the third.
    let parts = [9 * FETCH_BYTES, 2 * FETCH_BYTES, 5, 5].map(|offset| {
        (
            offset as usize,
            call(&mut client, Request::Fetch { id, offset }).unwrap(),
        )
    });
    let file = download(&mut client, &snapshot);
    assert!(
        parts
            .iter()
            .all(|(at, part)| !part.is_empty() && file[*at..].starts_with(part))
    );
    fs::write(cluster.dir().join("served.rdb"), file).unwrap();

    cluster.kill(node);
    let key_file = files(cluster.node_dir(node), "snapshot")
        .into_iter()
        .max()
        .unwrap();
    assert!(key_file.metadata().unwrap().len() < snapshot.len / 10);
    let check = format!("holdfast check-rdb {}", key_file.display());
    assert!(succeeds(&cluster, &check).contains("307 keys read"));
    succeeds(&cluster, &format!("{check} --export exported.rdb"));
    fails(
        &cluster,
        &format!("{check} --export exported.rdb"),
        "exists",
    );
    for name in ["served.rdb", "exported.rdb"] {
        let copy = server(&mut cluster, &[]);
        fs::copy(
            cluster.dir().join(name),
            cluster.node_dir(copy).join("dump.rdb"),
        )
        .unwrap();
        cluster.client(copy).ok("DEBUG RELOAD NOSAVE");
        assert_eq!(cluster.client(copy).ask("DEBUG DIGEST"), digest, "{name}");
    }

    damage_one_value(cluster.node_dir(node));
    fails(&cluster, &check, DAMAGED);
    fails(&cluster, &format!("{check} --export rest.rdb"), "lacks 1 ");
    assert!(succeeds(&cluster, "holdfast check-rdb rest.rdb").contains("306 keys read"));
}

/// Returns the digest.
fn write_key_file(client: &mut Client) -> String {
    fill(client, 1000);
    spill(client);
    client.ok("SET resident value");
    let last = info(client).last.index;
    pin(client, Which::Since(last));
    client.ask("DEBUG DIGEST")
}

/// Starts a durable server whose latest snapshot is a key file. Also returns its digest.
fn with_key_file(cluster: &mut Cluster) -> (NodeRef, Client, String) {
    let node = server(cluster, &[TIERED, DURABLE]);
    let mut client = cluster.client(node);
    let digest = write_key_file(&mut client);
    (node, client, digest)
}

#[test]
fn a_backup_names_a_damaged_key_and_works_after_its_deletion() {
    let mut cluster = Cluster::steady();
    let (node, mut client, _) = with_key_file(&mut cluster);
    damage_one_value(cluster.node_dir(node));
    client.error("GET {t}299");
    let id = pin(&mut client, Which::Latest).id;
    let error = call(&mut client, Request::Fetch { id, offset: 0 }).unwrap_err();
    assert!(error.to_string().contains(DAMAGED), "{error}");
    client.ask("DEL {t}299");
    let port = cluster.port(node);
    succeeds(&cluster, &format!("holdfast backup archive --from {port}"));
}

#[test]
fn the_rescue_saves_all_readable_keys() {
    let mut cluster = Cluster::steady();
    let (node, ..) = with_key_file(&mut cluster);
    let dir = cluster.node_dir(node).to_owned();
    damage_one_value(&dir);
    for path in files(&dir, "snapshot") {
        fs::remove_file(path).unwrap();
    }
    cluster.terminate(node);
    cluster.wait_end(node);
    let log = cluster.log(node);
    assert!(log.contains("lacks 1 "), "{log}");
    let check = format!("holdfast check-rdb {}/dump.rdb", dir.display());
    let output = succeeds(&cluster, &check);
    assert!(
        output.contains("306 keys read") && output.contains("{t}299"),
        "{output}"
    );
}

#[test]
fn a_flush_of_cold_values_is_undone() {
    let mut cluster = Cluster::steady();
    let (node, mut client, digest) = with_key_file(&mut cluster);
    client.ok("FLUSHALL");
    let find = format!("holdfast log find FLUSHALL --from {}", cluster.port(node));
    succeeds(&cluster, undo_commands(&succeeds(&cluster, &find)));
    assert_eq!(client.ask("DEBUG DIGEST"), digest);
}

#[test]
fn a_rebuilt_shard_keeps_its_cold_values() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let node = cluster.primary();
    let mut client = cluster.client(node);
    client.ok(&format!("CONFIG SET {TIERED}"));
    wait_tiering(&mut client);
    let digest = write_key_file(&mut client);
    nodes.into_iter().for_each(|it| cluster.kill(it));
    let (is_done, output) = rebuild(&cluster, node, &["--accept-data-loss"]);
    assert!(is_done, "{output}");
    cluster.start(node);
    let mut client = cluster.client(node);
    wait_until("writes", || client.run("SET resident value").is_ok());
    assert_eq!(client.ask("DEBUG DIGEST"), digest);
}

#[test]
fn more_data_than_memory_is_made_durable() {
    let mut cluster = Cluster::steady();
    let node = server(
        &mut cluster,
        &[TIERED, SMALL, "maxmemory-policy allkeys-lru"],
    );
    let mut client = cluster.client(node);
    fill(&mut client, LONG);
    let (digest, port) = (client.ask("DEBUG DIGEST"), cluster.port(node));
    client.ok("SAVE");
    cluster.stop(node);
    succeeds(&cluster, &format!("holdfast make-durable node-{port}.conf"));
    cluster.configure(node, DURABLE);
    cluster.start(node);
    let mut client = cluster.client(node);
    wait_until("writes", || client.run("LSET {t}l 0 a").is_ok());
    assert_eq!(client.ask("DEBUG DIGEST"), digest);
}

#[test]
fn long_keys_count_as_memory_that_cannot_spill() {
    let mut cluster = Cluster::steady();
    let node = server(&mut cluster, &[TIERED, DURABLE]);
    cluster
        .client(node)
        .ok(&format!("SET {} v", "k".repeat(7700)));
    let status = format!(
        "holdfast status --json 127.0.0.1:{} | tr -d ' '",
        cluster.port(node)
    );
    let output = succeeds(&cluster, &status);
    assert!(output.contains("\"unspillable_bytes\":77"), "{output}");
}
