//! Benchmarks the data types against Valkey: memory per key or element, CPU time per command, and
//! the cost of a snapshot.
//!
//! `cargo bench -p holdfast-server --bench types`
//!
//! `HOLDFAST_VALKEY` overrides the `valkey-server` on `PATH`. `PART` selects `memory`, `speed`,
//! `copies`, `snapshot` or `stall`. `KEYS` (5000000) sets the size of the large data sets. `ONLY`
//! selects the data sets or commands whose name contains it. `ROUNDS` (3) and `REQUESTS` (400000)
//! set the length of a speed measurement.
//!
//! Prints tables and writes `types-memory.svg` and `types-speed.svg`.

mod copies;
mod stall;

use holdfast_benchmarks as support;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use holdfast_resp::reply::Reply;
use support::chart::{self, Series};
use support::data_sets::{DATA_SETS, DataSet, Make, bytes_each, fill, group, key, text, word};
use support::harness::{Client, Cluster, NodeRef};
use support::pipe::{Numbers, Pipe};
use support::{is_wanted, percentile, process, setting, valkey_server, version};

fn main() {
    println!("Holdfast vs. {}", version(&valkey_server()));
    if is_wanted("memory") {
        memory();
    }
    if is_wanted("speed") {
        speed();
    }
    if is_wanted("copies") {
        copies::copies();
    }
    if is_wanted("snapshot") {
        snapshot();
    }
    if is_wanted("stall") {
        stall::stall();
    }
}

fn only(name: &str) -> bool {
    std::env::var("ONLY").map_or(true, |only| name.contains(&only))
}

/// Configures a fresh Holdfast server and Valkey server, in that order, without starting them.
fn pair() -> (Cluster, [NodeRef; 2]) {
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let lone = support::STANDALONE;
    let ours = cluster.add_node(&lone);
    let theirs = cluster.add_program(valkey_server(), &lone, false);
    (cluster, [ours, theirs])
}

fn memory() {
    let keys = setting("KEYS", 5_000_000);
    println!(
        "\nMemory, resident bytes\n{:<34}{:>10}{:>10}{:>8}",
        "", "holdfast", "valkey", "ratio"
    );
    let mut names = Vec::new();
    let mut bytes = [Vec::new(), Vec::new()];
    for set in DATA_SETS.iter().filter(|s| only(s.name)) {
        let (mut cluster, nodes) = pair();
        let each = nodes.map(|node| bytes_each(&mut cluster, node, set, keys));
        println!(
            "{:<34}{:>10.1}{:>10.1}{:>8.2}",
            set.name,
            each[0],
            each[1],
            each[0] / each[1]
        );
        names.push(set.name.to_owned());
        bytes[0].push(each[0] / each[1]);
        bytes[1].push(1.0);
    }
    report("types-memory", "Memory, Valkey's being 1", &names, bytes);
}

fn report(name: &str, title: &str, groups: &[String], [ours, theirs]: [Vec<f64>; 2]) {
    let series = [("holdfast", ours), ("valkey", theirs)].map(|(name, values)| Series {
        name: name.to_owned(),
        values,
    });
    let path = chart::bars(name, title, "", groups, &series);
    println!("chart: {}", path.display());
}

/// A speed measurement: the setup commands and the command to time.
struct Case {
    name: &'static str,
    prepare: &'static [(u64, Make)],
    make: fn(&mut Pipe, &mut Numbers),
}

const SPREAD: u64 = 100_000;
const COLLECTIONS: u64 = 10_000;

const STRINGS: (u64, Make) = (SPREAD, |p, i| {
    p.push(&[b"SET", key(i).as_bytes(), &text(i, 64)])
});
const HASHES: (u64, Make) = (COLLECTIONS, |p, i| {
    group(
        p,
        "HSET",
        &format!("h{i}"),
        (0..10).flat_map(|f| [word(f), word(i + f)]),
    );
});
const LISTS: (u64, Make) = (COLLECTIONS, |p, i| {
    group(p, "RPUSH", &format!("l{i}"), (0..100).map(|m| word(i + m)));
});
const ZSETS: (u64, Make) = (COLLECTIONS, |p, i| {
    group(
        p,
        "ZADD",
        &format!("z{i}"),
        (0..200).flat_map(|m| [(m * 5).to_string(), word(m)]),
    );
});

fn numbered(letter: char, n: &mut Numbers, of: u64) -> String {
    format!("{letter}{}", n.below(of))
}

/// Loads a Lua function that reads a key.
const FUNCTION: (u64, Make) = (1, |p, _| {
    let code = b"#!lua name=l\nserver.register_function{function_name='read', callback=function(k) return \
                 server.call('get', k[1]) end, flags={'no-writes'}}";
    p.push(&[b"FUNCTION", b"LOAD", b"REPLACE", code]);
});
const MANY_CALLS: &[u8] = b"for i = 1, 1000 do redis.call('get', KEYS[1]) end return 1";

const CASES: &[Case] = &[
    Case {
        name: "EVAL of a GET",
        prepare: &[STRINGS],
        make: |p, n| {
            let key = key(n.below(SPREAD));
            p.push(&[
                b"EVAL",
                b"return redis.call('get', KEYS[1])",
                b"1",
                key.as_bytes(),
            ]);
        },
    },
    Case {
        name: "FCALL of a GET",
        prepare: &[STRINGS, FUNCTION],
        make: |p, n| p.push(&[b"FCALL", b"read", b"1", key(n.below(SPREAD)).as_bytes()]),
    },
    Case {
        name: "EVAL of 1,000 GETs",
        prepare: &[STRINGS],
        make: |p, n| p.push(&[b"EVAL", MANY_CALLS, b"1", key(n.below(SPREAD)).as_bytes()]),
    },
    Case {
        name: "GET",
        prepare: &[STRINGS],
        make: |p, n| p.push(&[b"GET", key(n.below(SPREAD)).as_bytes()]),
    },
    Case {
        name: "SET",
        prepare: &[STRINGS],
        make: |p, n| p.push(&[b"SET", key(n.below(SPREAD)).as_bytes(), &[b'x'; 64]]),
    },
    Case {
        name: "INCR",
        prepare: &[],
        make: |p, n| p.push(&[b"INCR", numbered('i', n, SPREAD).as_bytes()]),
    },
    Case {
        name: "HSET",
        prepare: &[HASHES],
        make: |p, n| {
            let (key, field) = (numbered('h', n, COLLECTIONS), word(n.below(10)));
            p.push(&[b"HSET", key.as_bytes(), field.as_bytes(), b"another value"]);
        },
    },
    Case {
        name: "HGET",
        prepare: &[HASHES],
        make: |p, n| {
            let (key, field) = (numbered('h', n, COLLECTIONS), word(n.below(10)));
            p.push(&[b"HGET", key.as_bytes(), field.as_bytes()]);
        },
    },
    Case {
        name: "HGETALL 10",
        prepare: &[HASHES],
        make: |p, n| p.push(&[b"HGETALL", numbered('h', n, COLLECTIONS).as_bytes()]),
    },
    Case {
        name: "LPUSH",
        prepare: &[LISTS],
        make: |p, n| {
            p.push(&[
                b"LPUSH",
                numbered('l', n, COLLECTIONS).as_bytes(),
                b"an element",
            ])
        },
    },
    Case {
        name: "LRANGE 100",
        prepare: &[LISTS],
        make: |p, n| {
            p.push(&[
                b"LRANGE",
                numbered('l', n, COLLECTIONS).as_bytes(),
                b"0",
                b"99",
            ])
        },
    },
    Case {
        name: "SADD",
        prepare: &[],
        make: |p, n| {
            let (key, member) = (numbered('s', n, COLLECTIONS), word(n.below(500)));
            p.push(&[b"SADD", key.as_bytes(), member.as_bytes()]);
        },
    },
    Case {
        name: "ZADD",
        prepare: &[ZSETS],
        make: |p, n| {
            let (key, score) = (numbered('z', n, COLLECTIONS), n.below(1000).to_string());
            p.push(&[
                b"ZADD",
                key.as_bytes(),
                score.as_bytes(),
                word(n.below(200)).as_bytes(),
            ]);
        },
    },
    Case {
        name: "ZRANGE 10",
        prepare: &[ZSETS],
        make: |p, n| {
            p.push(&[
                b"ZRANGE",
                numbered('z', n, COLLECTIONS).as_bytes(),
                b"50",
                b"59",
            ])
        },
    },
    Case {
        name: "ZRANGEBYSCORE 10",
        prepare: &[ZSETS],
        make: |p, n| {
            let from = n.below(900);
            let (from, to) = (from.to_string(), (from + 49).to_string());
            let key = numbered('z', n, COLLECTIONS);
            p.push(&[
                b"ZRANGEBYSCORE",
                key.as_bytes(),
                from.as_bytes(),
                to.as_bytes(),
            ]);
        },
    },
    Case {
        name: "XADD",
        prepare: &[],
        make: |p, n| {
            let key = numbered('x', n, 1000);
            p.push(&[
                b"XADD",
                key.as_bytes(),
                b"*",
                b"sensor",
                b"temperature",
                b"value",
                b"21.5",
            ]);
        },
    },
    Case {
        name: "MSET 10",
        prepare: &[STRINGS],
        make: |p, n| {
            let keys: Vec<String> = (0..10).map(|_| key(n.below(SPREAD))).collect();
            let mut args: Vec<&[u8]> = vec![b"MSET"];
            for key in &keys {
                args.extend([key.as_bytes(), &[b'y'; 64]]);
            }
            p.push(&args);
        },
    },
    Case {
        name: "SCAN",
        prepare: &[STRINGS],
        make: |p, n| p.push(&[b"SCAN", n.below(1 << 16).to_string().as_bytes()]),
    },
    Case {
        name: "EXPIRE",
        prepare: &[STRINGS],
        make: |p, n| {
            let (key, ttl) = (key(n.below(SPREAD)), (10_000 + n.below(1000)).to_string());
            p.push(&[b"EXPIRE", key.as_bytes(), ttl.as_bytes()]);
        },
    },
];

/// Returns the server's CPU time per command in microseconds, with 50 clients at pipeline depth 16.
fn measure(cluster: &Cluster, node: NodeRef, case: &Case, requests: u64, seed: u64) -> f64 {
    const CLIENTS: u64 = 50;
    const DEPTH: u64 = 16;
    let mut pipes: Vec<Pipe> = (0..CLIENTS)
        .map(|_| Pipe::connect(cluster.port(node)))
        .collect();
    let mut numbers = Numbers(seed);
    let rounds = (requests / CLIENTS / DEPTH).max(1);
    let before = process::cpu_time(cluster.pid(node));
    for _ in 0..rounds {
        for pipe in &mut pipes {
            (0..DEPTH).for_each(|_| (case.make)(pipe, &mut numbers));
            pipe.send();
        }
        pipes.iter_mut().for_each(Pipe::settle);
    }
    let used = process::cpu_time(cluster.pid(node)) - before;
    used.as_secs_f64() * 1e6 / (rounds * CLIENTS * DEPTH) as f64
}

fn speed() {
    let (rounds, requests) = (setting("ROUNDS", 3), setting("REQUESTS", 400_000));
    println!(
        "\nSpeed, server CPU per command\n{:<34}{:>10}{:>10}{:>8}",
        "", "holdfast", "valkey", "ratio"
    );
    let mut names = Vec::new();
    let mut times = [Vec::new(), Vec::new()];
    let (mut cluster, nodes) = pair();
    cluster.start_all();
    for case in CASES.iter().filter(|c| only(c.name)) {
        for node in nodes {
            let port = cluster.port(node);
            Client::connect(port).expect("a client").ok("FLUSHALL");
            for (commands, make) in case.prepare {
                let set = DataSet {
                    name: "",
                    commands: *commands,
                    things: 1,
                    make: *make,
                };
                fill(port, &set, *commands);
            }
        }
        let mut samples = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for (node, samples) in nodes.iter().zip(&mut samples) {
                samples.push(measure(&cluster, *node, case, requests, round + 1));
            }
        }
        let [ours, theirs] = samples.map(|mut s| {
            s.sort_by(f64::total_cmp);
            percentile(&s, 50.0)
        });
        println!(
            "{:<34}{ours:>7.2} us{theirs:>7.2} us{:>8.2}",
            case.name,
            ours / theirs
        );
        names.push(case.name.to_owned());
        times[0].push(ours / theirs);
        times[1].push(1.0);
    }
    report(
        "types-speed",
        "Server CPU a command, Valkey's being 1",
        &names,
        times,
    );
}

fn snapshot() {
    let keys = setting("KEYS", 5_000_000);
    println!("\nA snapshot of {keys} keys under 50,000 writes a second");
    let (mut cluster, nodes) = pair();
    for (name, node) in support::figures::NAMES.into_iter().zip(nodes) {
        cluster.start(node);
        let port = cluster.port(node);
        let save = support::snapshot::measure(&cluster, node, keys);
        let file: PathBuf = cluster.node_dir(node).join("dump.rdb");
        let size = std::fs::metadata(&file).map_or(0, |m| m.len());
        cluster.kill(node);
        let begin = Instant::now();
        cluster.start(node);
        let mut client = Client::connect(port).expect("a client");
        while !matches!(client.try_run("DBSIZE"), Ok(Reply::Int(n)) if n == keys as i64) {
            assert!(
                begin.elapsed() < Duration::from_secs(300),
                "{name} does not load"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        println!(
            "{name:<10} {:>6.2} s, file {:.1} MiB, extra memory {:.1} % of {:.0} MiB, writes p99.9 {:.2} ms, longest \
             {:.2} ms, loading {:.2} s",
            save.took.as_secs_f64(),
            size as f64 / 1048576.0,
            save.extra_percent(),
            save.bytes_before as f64 / 1048576.0,
            save.latency_ms(99.9),
            save.latency_ms(100.0),
            begin.elapsed().as_secs_f64(),
        );
        cluster.kill(node);
    }
}
