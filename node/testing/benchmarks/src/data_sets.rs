//! The data sets whose memory use is measured.

use crate::harness::{Cluster, NodeRef};
use crate::pipe::{Numbers, Pipe};
use crate::process::resident_bytes;

/// The number of keys for which [`DataSet::commands`] is given.
pub const FULL_SIZE: u64 = 5_000_000;

/// Queues the `i`-th command.
pub type Make = fn(&mut Pipe, u64);

/// A data set for the memory measurement.
pub struct DataSet {
    pub name: &'static str,
    /// Number of commands that populate the data set when `KEYS` is five million.
    pub commands: u64,
    /// Number of items that one command adds. Memory is reported per item.
    pub things: u64,
    pub make: Make,
}

pub fn key(i: u64) -> String {
    format!("key:{i:012}")
}

/// Returns a 12-byte string that cannot be encoded as a number.
pub fn word(i: u64) -> String {
    format!("w{:011}", i.wrapping_mul(2_654_435_761) % 100_000_000_000)
}

pub fn text(i: u64, bytes: usize) -> Vec<u8> {
    let mut numbers = Numbers(i.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    (0..bytes).map(|_| b'a' + numbers.below(26) as u8).collect()
}

pub fn group(pipe: &mut Pipe, verb: &str, key: &str, args: impl Iterator<Item = String>) {
    let all: Vec<String> = [verb.to_owned(), key.to_owned()]
        .into_iter()
        .chain(args)
        .collect();
    pipe.push(&all.iter().map(|a| a.as_bytes()).collect::<Vec<_>>());
}

pub const DATA_SETS: &[DataSet] = &[
    DataSet {
        name: "string 32 B",
        commands: 5_000_000,
        things: 1,
        make: |p, i| p.push(&[b"SET", key(i).as_bytes(), &text(i, 32)]),
    },
    DataSet {
        name: "string 32 B, TTL",
        commands: 5_000_000,
        things: 1,
        make: |p, i| {
            let ttl = (100_000 + i % 50_000).to_string();
            p.push(&[
                b"SET",
                key(i).as_bytes(),
                &text(i, 32),
                b"EX",
                ttl.as_bytes(),
            ]);
        },
    },
    DataSet {
        name: "string integer",
        commands: 5_000_000,
        things: 1,
        make: |p, i| p.push(&[b"SET", key(i).as_bytes(), (i * 7919).to_string().as_bytes()]),
    },
    DataSet {
        name: "string 200 B",
        commands: 5_000_000,
        things: 1,
        make: |p, i| p.push(&[b"SET", key(i).as_bytes(), &text(i, 200)]),
    },
    DataSet {
        name: "hash of 10",
        commands: 500_000,
        things: 1,
        make: |p, i| {
            let fields = (0..10).flat_map(|f| [word(f), word(i * 10 + f)]);
            group(p, "HSET", &key(i), fields);
        },
    },
    DataSet {
        name: "hash of 1,000, a field",
        commands: 30_000,
        things: 100,
        make: |p, i| {
            let first = i % 10 * 100;
            let fields = (first..first + 100).flat_map(|f| [word(f), word(i * 100 + f)]);
            group(p, "HSET", &key(i / 10), fields);
        },
    },
    DataSet {
        name: "set of 100 integers",
        commands: 100_000,
        things: 1,
        make: |p, i| {
            group(
                p,
                "SADD",
                &key(i),
                (0..100).map(|m| (m * 1_000 + i).to_string()),
            )
        },
    },
    DataSet {
        name: "set of 100 strings",
        commands: 50_000,
        things: 1,
        make: |p, i| group(p, "SADD", &key(i), (0..100).map(|m| word(i * 100 + m))),
    },
    DataSet {
        name: "set of 1,000 strings, a member",
        commands: 30_000,
        things: 100,
        make: |p, i| group(p, "SADD", &key(i / 10), (0..100).map(|m| word(i * 100 + m))),
    },
    DataSet {
        name: "sorted set of 100",
        commands: 50_000,
        things: 1,
        make: |p, i| {
            let pairs = (0..100).flat_map(|m| [(m * 31 + i).to_string(), word(i * 100 + m)]);
            group(p, "ZADD", &key(i), pairs);
        },
    },
    DataSet {
        name: "sorted set of 100,000, a member",
        commands: 30_000,
        things: 100,
        make: |p, i| {
            let pairs = (0..100).flat_map(|m| {
                let n = i * 100 + m;
                [
                    (n.wrapping_mul(2_654_435_761) % 1_000_003).to_string(),
                    word(n),
                ]
            });
            group(p, "ZADD", &key(i / 1000), pairs);
        },
    },
    DataSet {
        name: "list of 100",
        commands: 100_000,
        things: 1,
        make: |p, i| group(p, "RPUSH", &key(i), (0..100).map(|m| word(i * 100 + m))),
    },
    DataSet {
        name: "stream of 1,000, an entry",
        commands: 2_000_000,
        things: 1,
        make: |p, i| {
            let id = format!("{}-{}", 1_700_000_000_000 + i / 3, i % 3);
            group(
                p,
                "XADD",
                &key(i / 1000),
                [
                    id,
                    "sensor".into(),
                    word(i),
                    "value".into(),
                    (i % 977).to_string(),
                ]
                .into_iter(),
            );
        },
    },
];

pub fn fill(port: u16, set: &DataSet, commands: u64) {
    let mut pipe = Pipe::connect(port);
    for i in 0..commands {
        (set.make)(&mut pipe, i);
        if pipe.waiting == 200 {
            pipe.send();
            pipe.settle();
        }
    }
    pipe.send();
    pipe.settle();
}

/// Starts a node, fills it with `set` scaled to `keys`, and kills it. Returns the growth of its
/// resident memory, in bytes per key or element.
pub fn bytes_each(cluster: &mut Cluster, node: NodeRef, set: &DataSet, keys: u64) -> f64 {
    let commands = (set.commands * keys / FULL_SIZE).max(1);
    cluster.start(node);
    let before = resident_bytes(cluster.pid(node));
    fill(cluster.port(node), set, commands);
    let after = resident_bytes(cluster.pid(node));
    cluster.kill(node);
    after.saturating_sub(before) as f64 / (commands * set.things) as f64
}
