//! Tests that a scan started on one node can continue on another node with the same hash seed.

use holdfast_engine::EngineConfig;
use holdfast_fixtures::Node;
use holdfast_resp::reply::{self, Reply};
use std::collections::BTreeSet;

fn node(cluster: bool) -> Node {
    Node::with(EngineConfig {
        cluster,
        hash_seed: [3, 4],
        shares_cursors: true,
        ..EngineConfig::default()
    })
}

/// Runs a complete scan, alternating between the two nodes, and returns what it found.
fn scan(
    nodes: &mut [Node; 2],
    mut turn: usize,
    name: &str,
    key: Option<&str>,
) -> BTreeSet<Vec<u8>> {
    let (mut cursor, mut found) = (b"0".to_vec(), BTreeSet::new());
    loop {
        let mut argv: Vec<&[u8]> = vec![name.as_bytes()];
        argv.extend(key.map(str::as_bytes));
        argv.push(&cursor);
        let raw = nodes[turn % 2].raw(&argv);
        let Ok(Some((Reply::Array(parts), _))) = reply::parse(&raw) else {
            panic!("{name}: {}", String::from_utf8_lossy(&raw));
        };
        let [next, Reply::Array(items)] = &parts[..] else {
            panic!("{name}: {parts:?}");
        };
        let items = items.iter().filter_map(Reply::as_bytes);
        found.extend(items.map(<[u8]>::to_vec));
        cursor = next.as_bytes().expect("a cursor").to_vec();
        if cursor == b"0" {
            return found;
        }
        turn += 1;
    }
}

fn all_found(found: &BTreeSet<Vec<u8>>, count: usize) -> bool {
    (0..count).all(|n| found.contains(format!("m{n}").as_bytes()))
}

#[test]
fn keyspace_scan_continues_on_another_node() {
    for cluster in [false, true] {
        let mut nodes = [node(cluster), node(cluster)];
        // Give one node a different history and additional keys.
        for n in 0..9_000 {
            nodes[1].run(&format!("SET gone{n} x"));
        }
        nodes[1].run("FLUSHALL");
        for n in 0..4_000 {
            nodes[1].run(&format!("SET more{n} x"));
        }
        for n in 0..3_000 {
            nodes[0].run(&format!("SET m{n} x"));
            nodes[1].run(&format!("SET m{} x", 2_999 - n));
        }
        for turn in [0, 1] {
            let found = scan(&mut nodes, turn, "SCAN", None);
            assert!(all_found(&found, 3_000), "cluster: {cluster}");
        }
    }
}

/// A collection scan must find all members when its cursor moves between nodes. With 10 members,
/// the value has the compact encoding on one node and the large encoding on the other.
#[test]
fn collection_scan_continues_on_another_node() {
    for (add, remove, name) in [
        ("SADD k {}", "SREM k {}", "SSCAN"),
        ("HSET k {} v", "HDEL k {}", "HSCAN"),
        ("ZADD k 1 {}", "ZREM k {}", "ZSCAN"),
    ] {
        for count in [10, 3_000] {
            let mut nodes = [node(false), node(false)];
            for n in 0..2_000 {
                nodes[1].run(&add.replace("{}", &format!("gone{n}")));
            }
            for n in 0..count {
                let member = format!("m{n}");
                for node in &mut nodes {
                    node.run(&add.replace("{}", &member));
                }
            }
            for n in 0..2_000 {
                nodes[1].run(&remove.replace("{}", &format!("gone{n}")));
            }
            for turn in [0, 1] {
                let found = scan(&mut nodes, turn, name, Some("k"));
                assert!(all_found(&found, count), "{name} of {count}");
            }
        }
    }
}

#[test]
fn a_scan_restarts_on_another_shard() {
    for (add, name) in [
        ("SET {} v", "SCAN"),
        ("SADD k {}", "SSCAN k"),
        ("HSET k {} v", "HSCAN k"),
        ("ZADD k 1 {}", "ZSCAN k"),
    ] {
        let mut nodes = [None, Some(0), Some(1)].map(|cursor_tag| {
            let mut node = Node::with(EngineConfig {
                cursor_tag,
                ..EngineConfig::default()
            });
            for n in 0..3_000 {
                node.run(&add.replace("{}", &format!("m{n}")));
            }
            node
        });
        let mut page = |node: usize, cursor: &str| {
            let line = format!("{name} {cursor}");
            let raw = nodes[node].raw(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
            let text = String::from_utf8(raw).expect("text");
            let mut lines = text.lines().skip(2).map(String::from);
            (lines.next().expect("a cursor"), Vec::from_iter(lines))
        };
        let untagged = page(0, "0");
        let second = page(0, &untagged.0).1;
        for from in 0..3 {
            let (cursor, first) = page(from, "0");
            assert!(cursor.parse::<u64>().unwrap() < 1 << 53);
            for to in 0..3 {
                let expected = if from == to { &second } else { &first };
                assert_eq!(&page(to, &cursor).1, expected, "{name}: {from} to {to}");
            }
        }
    }
}
