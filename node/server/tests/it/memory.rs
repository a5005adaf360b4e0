//! Tests that a server's resident memory follows its data.

use crate::exactly_once::LONG_TIMEOUT;
use crate::harness::client::{Reply, encode};
use crate::harness::{Client, Cluster, NodeRef};
use std::io::Write;

const MIB: usize = 1 << 20;

fn server(lines: &[&str]) -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new();
    let plain = ["cluster-enabled no", "durability async", "save \"\""];
    let node = cluster.add_node(&[&plain, lines].concat());
    cluster.start(node);
    (cluster, node)
}

/// Sends commands in pipelines of about 256 KiB. None may fail.
fn send(client: &mut Client, lines: impl Iterator<Item = String>) {
    let mut lines = lines.peekable();
    while lines.peek().is_some() {
        let (mut bytes, mut count) = (Vec::new(), 0);
        while let Some(line) = lines.next_if(|_| bytes.len() < MIB / 4 && count < 1000) {
            let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            encode(&mut bytes, &words);
            count += 1;
        }
        client.socket().write_all(&bytes).expect("sent");
        for _ in 0..count {
            let reply = client.receive().expect("answered");
            assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
        }
    }
}

fn number(client: &mut Client, section: &str, field: &str) -> usize {
    let text = client.info(section, field).expect("a field of INFO");
    text.parse().expect("a number")
}

/// Returns a size in the process's status file, such as `RssAnon:`.
fn status_bytes(cluster: &Cluster, node: NodeRef, field: &str) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(node))).unwrap();
    let mut words = status.split_whitespace().skip_while(|word| *word != field);
    words.nth(1).unwrap().parse::<usize>().unwrap() << 10
}

#[test]
fn values_of_every_type_are_compacted_after_most_keys_are_deleted() {
    let (mut cluster, node) = server(&[
        "active-defrag-ignore-bytes 1mb",
        "active-defrag-cycle-min 25",
    ]);
    let empty = status_bytes(&cluster, node, "RssAnon:");
    let repeat = |words: &str, count: usize| -> String {
        let one = |n: usize| format!(" {}", words.replace('#', &n.to_string()));
        (0..count).map(one).collect()
    };
    let long = "x".repeat(1100);
    for write in [
        format!("SET @ {long}"),
        format!("RPUSH @ {long}"),
        format!("HSET @{}", repeat(&format!("f# {long:.50}"), 10)),
        format!("HSET @ f {long}"),
        format!("SADD @{}", repeat("#00000000000", 80)),
        format!("ZADD @ 1 {long}"),
        format!("XADD @ * f {long}"),
        format!("JSON.SET @ $ \"{long}\""),
        format!("TS.ADD @ 1 1 LABELS a {long}"),
        "BF.INSERT @ CAPACITY 800 ITEMS a".into(),
        "CF.INSERT @ CAPACITY 1000 ITEMS a".into(),
        format!("VADD @ VALUES 2 1 2 {long}"),
        format!("FT.SUGADD @ a 1 PAYLOAD {long}"),
        format!("HSET @ text {} tag @{long:.200}", ["@"; 150].join(",")),
    ] {
        let mut client = cluster.client(node);
        if write.contains(" tag ") {
            client.ok("FT.CREATE index SCHEMA text TEXT tag TAG SORTABLE");
        }
        let keys = (0..10_000).map(|n| n.to_string());
        send(&mut client, keys.clone().map(|it| write.replace('@', &it)));
        let deleted = keys.filter(|key| !key.ends_with('0'));
        send(&mut client, deleted.map(|key| format!("DEL {key}")));
        cluster.wait(&format!("{write:.20} to be compacted"), |_| {
            number(&mut client, "memory", "allocator_frag_bytes") < MIB
        });
        client.ok("MEMORY PURGE");
        let used = number(&mut client, "memory", "used_memory");
        let grown = status_bytes(&cluster, node, "RssAnon:").saturating_sub(empty);
        assert!(grown < used + 3 * MIB, "{write:.20}: {grown} for {used}");
        client.ok("FLUSHALL");
    }
}

#[test]
fn a_flush_returns_memory_although_defragmentation_is_off() {
    let (mut cluster, node) = server(&["activedefrag no"]);
    let mut client = cluster.client(node);
    let empty = status_bytes(&cluster, node, "RssAnon:");
    let set = |n: usize| format!("SET {n} {}", "x".repeat(n % 2000));
    send(&mut client, (0..40_000).map(set));
    send(
        &mut client,
        (0..40_000)
            .filter(|n| n % 3 > 0)
            .map(|n| format!("DEL {n}")),
    );
    let doctor = client.ask("MEMORY DOCTOR");
    assert!(doctor.contains("Set activedefrag yes"), "{doctor}");
    client.ok("FLUSHALL");
    cluster.wait("the memory to be returned", |cluster| {
        status_bytes(cluster, node, "RssAnon:") < empty + 5 * MIB
    });
    assert_eq!(number(&mut client, "stats", "active_defrag_hits"), 0);
}

#[test]
fn a_cache_stays_near_maxmemory_while_its_value_sizes_change() {
    let (cluster, node) = server(&["maxmemory 64mb", "maxmemory-policy allkeys-random"]);
    let mut client = cluster.client(node);
    let empty = status_bytes(&cluster, node, "RssAnon:");
    // `VmHWM` would include the pages of the executable, which the kernel loads and drops at will.
    let mut peak = 0;
    for (phase, size) in [400, 2000, 30_000, 400].into_iter().enumerate() {
        let set = |n: usize| {
            if n.is_multiple_of(MIB / 8 / size) {
                peak = peak.max(status_bytes(&cluster, node, "RssAnon:") - empty);
            }
            format!("SET {phase}:{n} {}", "x".repeat(size + n * 7919 % size))
        };
        send(&mut client, (0..48 * MIB / size).map(set));
    }
    assert!(peak < 80 * MIB, "{peak}");
    let used = number(&mut client, "memory", "used_memory");
    assert!(used > 62 * MIB, "{used}");
}

#[test]
fn a_cache_leaves_room_for_waste_that_cannot_move() {
    let (mut cluster, node) = server(&[
        "maxmemory 64mb",
        "maxmemory-policy allkeys-random",
        "active-defrag-cycle-min 25",
    ]);
    // The names of channels never move.
    let (mut subscriber, mut client) = (cluster.client(node), cluster.client(node));
    let subscribe = |n| format!("SUBSCRIBE {n:01000}");
    send(&mut subscriber, (0..30_000).map(subscribe));
    let ended = (0..30_000).filter(|n| n % 4 > 0);
    send(
        &mut subscriber,
        ended.map(|n| format!("UNSUBSCRIBE {n:01000}")),
    );
    let reserved = |it: &mut Client| number(it, "memory", "mem_reserved_for_fragmentation");
    cluster.wait("a reserve", |_| reserved(&mut client) > 8 * MIB);
    let value = "x".repeat(3000);
    send(&mut client, (0..25_000).map(|n| format!("SET {n} {value}")));
    let used = number(&mut client, "memory", "used_memory");
    let used = used - number(&mut client, "memory", "mem_not_counted_for_evict");
    assert!((44 * MIB..57 * MIB).contains(&used), "{used}");
    drop(subscriber);
    cluster.wait("the reserve to end", |_| reserved(&mut client) == 0);
}

#[test]
fn a_replica_frees_its_keys_before_it_loads_a_snapshot() {
    let mut cluster = Cluster::new()
        .common("raft-log-max-bytes 1mb")
        .common(LONG_TIMEOUT);
    let [first, second, _] = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = if primary == first { second } else { first };
    let empty = status_bytes(&cluster, replica, "VmRSS:");
    let (mut writer, mut reader) = (cluster.client(primary), cluster.client(replica));
    // These commands take little room in the log and in a snapshot.
    send(
        &mut writer,
        (0..5000).map(|n| format!("SETRANGE {n} 20000 x")),
    );
    cluster.wait("the replica to have the keys", |_| {
        number(&mut reader, "memory", "used_memory") > 95 * MIB
    });
    cluster.pause(replica, true);
    let value = "x".repeat(100_000);
    send(&mut writer, (0..1200).map(|_| format!("SET k {value}")));
    cluster.wait("the primary to compact its log", |_| {
        number(&mut writer, "durability", "durability_log_bytes") < 80 * MIB
    });
    cluster.pause(replica, false);
    cluster.wait("a snapshot to be installed", |it| {
        it.log(replica).contains("installing a snapshot")
    });
    let peak = status_bytes(&cluster, replica, "VmHWM:") - empty;
    assert!(peak < 170 * MIB, "{peak}");
}

#[test]
fn a_stalled_transfer_does_not_hold_up_the_file_of_a_small_server() {
    let (mut cluster, node) = server(&[
        "maxmemory 100mb",
        "repl-diskless-sync-delay 0",
        "repl-timeout 3600",
        "rdbcompression no",
    ]);
    let (mut client, mut stalled) = (cluster.client(node), cluster.client(node));
    let value = "x".repeat(10_000);
    send(&mut client, (0..5000).map(|n| format!("SET {n} {value}")));
    let before = number(&mut client, "memory", "used_memory");
    stalled.ok("REPLCONF capa eof");
    stalled.send(&[b"SYNC"]).expect("sent");
    cluster.wait("the transfer to begin", |_| {
        number(&mut client, "stats", "sync_full") == 1
    });
    cluster.wait("the file to be saved", |cluster| {
        client.run("BGSAVE");
        cluster.node_dir(node).join("dump.rdb").exists()
    });
    cluster.wait("the buffers to be exempt from eviction", |_| {
        let buffers = number(&mut client, "memory", "mem_not_counted_for_evict");
        number(&mut client, "memory", "used_memory") < before + buffers + 6 * MIB
    });
}
