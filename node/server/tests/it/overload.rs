//! Tests that the buffers of slow or retrying clients cost no keys.

use crate::harness::client::{encode, words};
use crate::harness::{Client, Cluster};
use std::io::Write;

const MIB: usize = 1 << 20;

fn number(client: &mut Client, section: &str, field: &str) -> usize {
    let text = client.info(section, field).expect("a field of INFO");
    text.parse().expect("a number")
}

/// Makes the server a cache with 8 MiB to spare.
fn limit_memory(client: &mut Client) {
    client.ok("SET kept v");
    let used = number(client, "memory", "used_memory");
    let limit = used - number(client, "memory", "mem_not_counted_for_evict") + 8 * MIB;
    client.ok(&format!(
        "CONFIG SET maxmemory-policy allkeys-lru maxmemory {limit}"
    ));
}

#[test]
fn unfinished_commands_and_unread_output_evict_no_keys() {
    for threads in ["io-threads 1", "io-threads 3"] {
        let mut cluster = Cluster::new();
        let node = cluster.add_node(&["cluster-enabled no", "durability async", threads]);
        cluster.start(node);
        let [mut admin, mut sender, mut reader, mut subscriber] =
            [(); 4].map(|()| cluster.client(node));
        let value = "x".repeat(100_000);
        admin.run(&format!("RPUSH list {value}"));
        limit_memory(&mut admin);

        let mut set = Vec::new();
        encode(&mut set, &[b"SET", b"huge", &vec![b'x'; 24 * MIB]]);
        let (most, rest) = set.split_at(set.len() - 10);
        sender.socket().write_all(most).expect("sent");
        subscriber.run("SUBSCRIBE news");
        for _ in 0..200 {
            reader.send(&[b"LINDEX", b"list", b"0"]).expect("sent");
            admin.run(&format!("PUBLISH news {value}"));
        }
        // A value that could never fit is refused.
        sender.socket().write_all(rest).expect("sent");
        assert!(words(&sender.receive().expect("a reply")).contains("OOM"));
        assert_eq!(admin.ask("DBSIZE"), "2", "{threads}");
    }
}

#[test]
fn retries_without_a_quorum_evict_no_keys_and_release_their_sockets() {
    let mut cluster = Cluster::steady().common("durability-timeout 600000");
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let mut admin = cluster.client(primary);
    limit_memory(&mut admin);
    let others = || nodes.into_iter().filter(|it| *it != primary);
    others().for_each(|it| cluster.pause(it, true));
    let value = vec![b'x'; 100_000];
    for _ in 0..400 {
        let mut client = cluster.client(primary);
        client.send(&[b"SET", b"k", &value]).expect("sent");
    }
    let files = format!("/proc/{}/fd", cluster.pid(primary));
    let mut admin = cluster.client(primary);
    cluster.wait("the sockets to be closed", |_| {
        number(&mut admin, "clients", "connected_clients") < 100
            && std::fs::read_dir(&files).expect("listed").count() < 200
    });
    others().for_each(|it| cluster.pause(it, false));
    cluster.wait("writes to resume", |_| admin.run("SET k v").is_ok());
    assert_eq!(number(&mut admin, "stats", "evicted_keys"), 0);
}

#[test]
fn unread_replies_of_forwarded_clients_evict_no_keys() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let mut admin = cluster.client(primary);
    admin.run("SETRANGE page 9999 x");
    limit_memory(&mut admin);
    let mut readers = [(); 16].map(|()| cluster.client(nodes[usize::from(nodes[0] == primary)]));
    for reader in &mut readers {
        let gets = b"GET page\r\n".repeat(1500);
        reader.socket().write_all(&gets).expect("sent");
    }
    for reader in &mut readers {
        (0..300).for_each(|_| drop(reader.receive().expect("a reply")));
    }
    admin.ok("SET k v");
    assert_eq!(number(&mut admin, "stats", "evicted_keys"), 0);
}
