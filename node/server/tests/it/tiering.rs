//! Tests data that is larger than `maxmemory`.

use crate::harness::client::words;
use crate::harness::{Client, Cluster, NodeRef, wait_until};
use std::collections::BTreeSet;
use std::path::Path;

const KEYS: usize = 1500;
/// The data takes 30 MB.
const LIMIT: &str = "maxmemory 8mb";

fn plain_node(cluster: &mut Cluster, config: &[&str]) -> NodeRef {
    let common = ["cluster-enabled no", "save \"\"", "rdbcompression no"];
    let node = cluster.add_node(&[&common[..], config].concat());
    cluster.start(node);
    node
}

fn stat(client: &mut Client, name: &str) -> u64 {
    let value = client.info("ext_storage", &format!("ext_storage_{name}"));
    value.expect(name).parse().expect("a number")
}

fn value(n: usize) -> String {
    format!("{n:05}").repeat(4000)
}

/// Pipelines one command per key. Odd keys are hashes, and the others strings.
fn each_key(client: &mut Client, writes: bool) {
    for first in (0..KEYS).step_by(50) {
        for n in first..first + 50 {
            let (key, value) = (n.to_string(), value(n));
            let (key, value) = (key.as_bytes(), value.as_bytes());
            let sent = match (writes, n % 2) {
                (true, 0) => client.send(&[b"SETNX", key, value]),
                (true, _) => client.send(&[b"HSET", key, b"f", value]),
                (false, 0) => client.send(&[b"GET", key]),
                (false, _) => client.send(&[b"HGET", key, b"f"]),
            };
            sent.expect("sent");
        }
        for n in first..first + 50 {
            let reply = words(&client.receive().expect("a reply"));
            let expected = if writes { "1".into() } else { value(n) };
            assert!(reply == expected, "{n}: {reply:.80}");
        }
    }
}

#[test]
fn tiering_is_turned_on_and_off_with_data() {
    let mut cluster = Cluster::new();
    let node = plain_node(&mut cluster, &["maxmemory-policy allkeys-lru"]);
    let mut client = cluster.client(node);
    each_key(&mut client, true);
    client.ok(&format!("CONFIG SET ext-storage-enabled yes {LIMIT}"));
    wait_until("both types to spill", || {
        stat(&mut client, "cold_keys") > 1000
    });
    let (mut cursor, mut keys) = ("0".to_owned(), BTreeSet::new());
    while keys.is_empty() || cursor != "0" {
        let page = words(&client.run(&format!("SCAN {cursor} COUNT 200")));
        let mut page = page.split_whitespace().map(str::to_owned);
        cursor = page.next().expect("a cursor");
        keys.extend(page);
    }
    assert_eq!((keys.len(), client.ask("DBSIZE")), (KEYS, KEYS.to_string()));
    assert_eq!(stat(&mut client, "reads"), 0);
    each_key(&mut client, false);
    assert_eq!(stat(&mut client, "sync_reads"), 0);
    client.error("CONFIG SET ext-storage-enabled no");
    client.ok("CONFIG SET ext-storage-enabled no maxmemory 0");
    wait_until("the segments to go", || {
        stat(&mut client, "disk_bytes") == 0
    });
    each_key(&mut client, false);
}

#[test]
fn loads_spill() {
    for directive in ["appendonly no", "appendonly yes"] {
        let mut cluster = Cluster::new();
        let node = plain_node(&mut cluster, &["ext-storage-enabled yes", LIMIT, directive]);
        let mut client = cluster.client(node);
        each_key(&mut client, true);
        client.ok("SAVE");
        cluster.kill(node);
        cluster.start(node);
        let mut client = cluster.client(node);
        wait_until("the load", || {
            words(&client.run("DBSIZE")) == KEYS.to_string()
        });
        assert!(stat(&mut client, "cold_keys") > 750);
        each_key(&mut client, false);
        client.ok("FLUSHALL");
        wait_until("all segments to go", || {
            segments(cluster.node_dir(node)).is_empty()
        });
    }
}

fn segments(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let below = entries
        .map(|it| it.path())
        .flat_map(|path| match path.extension() {
            Some(extension) if extension == "segment" => vec![path],
            _ => segments(&path),
        });
    below.collect()
}

#[test]
fn a_script_that_meets_a_damaged_value_is_rolled_back() {
    let mut cluster = Cluster::new().common("ext-storage-enabled yes");
    cluster.add_durable_server();
    let primary = cluster.primary();
    let mut client = cluster.client(primary);
    client.ok(&format!("SET cold {}", value(1)));
    let spill = "DEBUG EXT-STORAGE SPILL cold";
    wait_until("the spill", || words(&client.run(spill)) == "OK");
    for path in segments(cluster.node_dir(primary)) {
        std::fs::write(path, "damaged").expect("written");
    }
    let script = b"redis.call('INCR', 'a') redis.call('GET', 'cold') redis.call('INCR', 'b')";
    // Its outcome may be uncertain.
    let _ = client.try_call(&[b"EVAL", script, b"0"]);
    cluster.wait("all or none of the script's writes", |cluster| {
        let reply = cluster.client(primary).try_run("EXISTS a b");
        reply.is_ok_and(|it| ["0", "2"].contains(&&*words(&it)))
    });
}

#[test]
fn an_unreachable_limit_refuses_the_next_write() {
    let mut cluster = Cluster::new();
    let node = plain_node(&mut cluster, &["ext-storage-enabled yes"]);
    let mut client = cluster.client(node);
    for _ in 0..50 {
        client.ok("CONFIG SET maxmemory 1");
        assert!(client.error("SET k v").starts_with("OOM"));
        client.ok("CONFIG SET maxmemory 0");
    }
}
