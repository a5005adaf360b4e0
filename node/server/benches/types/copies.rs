//! Measures the cost of filling a large collection from another one, where elements arrive in the
//! source's hash table order. The nodes use a fixed `hash-seed`, so that the order in an RDB file
//! also matches the table that it is loaded into.

use std::time::Duration;

use super::support::{process, until};
use super::{Client, Cluster, Pipe, group, only, setting, support, valkey_server, word};
use holdfast_resp::reply::Reply;

/// For each collection: its name, the command that fills it, whether each member is paired with a
/// number, and the command that copies it.
const COLLECTIONS: [(&str, &str, bool, &[&[u8]]); 3] = [
    (
        "set",
        "SADD",
        false,
        &[b"SUNIONSTORE", b"copy", b"set", b"absent"],
    ),
    ("hash", "HSET", true, &[b"COPY", b"hash", b"copy"]),
    (
        "sorted set",
        "ZADD",
        true,
        &[b"ZUNIONSTORE", b"copy", b"2", b"sorted set", b"absent"],
    ),
];

/// Number of elements added per command.
const BATCH: u64 = 100;

fn call(port: u16, args: &[&[u8]]) -> Reply {
    let mut client = Client::connect_within(port, Duration::from_secs(120)).expect("a client");
    client.try_call(args).expect("a reply")
}

/// Prints each server's CPU time per element, in microseconds, for each way of filling a
/// collection.
pub fn copies() {
    let elements = setting("ELEMENTS", 400_000);
    println!(
        "\nFilling a collection of {elements}, server CPU an element\n{:<34}{:>10}{:>10}{:>8}",
        "", "holdfast", "valkey", "ratio"
    );
    for (name, verb, has_numbers, copy) in COLLECTIONS.iter().filter(|c| only(c.0)) {
        let mut cluster = Cluster::in_dir(&support::output_dir());
        let lone = [
            "cluster-enabled no",
            "save \"\"",
            "appendonly no",
            "hash-seed bench",
        ];
        let nodes = [
            cluster.add_node(&lone),
            cluster.add_program(valkey_server(), &lone, false),
        ];
        let times = nodes.map(|node| {
            cluster.start(node);
            let (pid, port) = (cluster.pid(node), cluster.port(node));
            let measure = |work: &mut dyn FnMut()| {
                let before = process::cpu_time(pid);
                work();
                process::cpu_time(pid) - before
            };
            let filled = measure(&mut || {
                let mut pipe = Pipe::connect(port);
                for first in (0..elements).step_by(BATCH as usize) {
                    let members = (first..first + BATCH).flat_map(|n| {
                        let number = has_numbers.then(|| (n % 1000).to_string());
                        let mut words: Vec<String> = number.into_iter().chain([word(n)]).collect();
                        // `ZADD` takes the score before the member, but `HSET` takes the value
                        // after the field.
                        if *verb == "HSET" {
                            words.reverse();
                        }
                        words
                    });
                    group(&mut pipe, verb, name, members);
                    pipe.send();
                    pipe.settle();
                }
            });
            let copied = measure(&mut || drop(call(port, copy)));
            let Reply::Bulk(dump) = call(port, &[b"DUMP", name.as_bytes()]) else {
                panic!("{name} is not there");
            };
            let restored = measure(&mut || {
                let reply = call(port, &[b"RESTORE", b"restored", b"0", &dump]);
                assert_eq!(reply, Reply::Simple(b"OK".to_vec()));
            });
            call(port, &[b"DEL", b"copy", b"restored"]);
            call(port, &[b"SAVE"]);
            cluster.kill(node);
            cluster.start(node);
            until(|| matches!(call(port, &[b"DBSIZE"]), Reply::Int(1)));
            let loaded = process::cpu_time(cluster.pid(node));
            cluster.kill(node);
            [filled, copied, restored, loaded]
        });
        let copy = String::from_utf8_lossy(copy[0]);
        for (i, way) in [verb, &*copy, "RESTORE", "start"].into_iter().enumerate() {
            let each = times.map(|t| t[i].as_secs_f64() * 1e6 / elements as f64);
            println!(
                "{:<34}{:>7.3} us{:>7.3} us{:>8.2}",
                format!("{name}: {way}"),
                each[0],
                each[1],
                each[0] / each[1]
            );
        }
    }
}
