//! Benchmarks replication against Valkey: full synchronization, CPU cost, replica lag and planned
//! failover.
//!
//! `cargo bench -p holdfast-server --bench replication`
//!
//! `PART` is a comma-separated list of the parts to run:
//! - `sync`: a full synchronization of `KEYS` (5000000) keys, and the highest `PING` latency during
//!   it.
//! - `cpu`: the replica's CPU time per replicated write. Reports the median of `ROUNDS` (3) rounds
//!   of `REQUESTS` (400000) writes. The mixed load is `SET`, `INCR`, `HSET`, `LPUSH` and `ZADD`.
//! - `lag`: the time from a write's acknowledgement until it is visible on the replica, including
//!   the `GET` that observes it. Each case runs for `SECONDS` (4).
//! - `handover`: the time from a planned failover command to the first write on the new primary,
//!   measured `HANDOVERS` (6) times.
//! - `idle`: the CPU time of cluster nodes without clients, over `IDLE_SECONDS` (60).
//!
//! A full run takes about five minutes. Prints tables and plots all ratios in `replication.svg`.

use holdfast_benchmarks as support;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use holdfast_bench::compare::Spread;
use holdfast_bench::live::Live;
use holdfast_bench::plan::{Load, Pace, Until, Work};
use holdfast_bench::report::grouped;
use holdfast_bench::run::{self, Watcher};
use holdfast_bench::server::Cpu;
use support::beside::{while_loaded, while_pinged};
use support::figures::{Figures, NAMES};
use support::harness::cluster::TIME_LIMIT;
use support::harness::{Client, Cluster, NodeRef};
use support::{
    is_wanted, loads, percentile, programs, progress, setting, until, valkey_server, version,
};

/// Runs one part of the benchmark and records its results.
type Part = fn(&mut Figures);

fn main() {
    println!("Holdfast vs. {}", version(&valkey_server()));
    let parts: [(&str, Part); 5] = [
        ("sync", sync),
        ("cpu", cpu),
        ("lag", lag),
        ("handover", handover),
        ("idle", idle),
    ];
    let mut figures = Figures::default();
    for (name, measure) in parts {
        if is_wanted(name) {
            measure(&mut figures);
        }
    }
    figures.draw("replication");
}

fn connect(port: u16) -> Client {
    Client::connect_within(port, TIME_LIMIT).expect("a connection")
}

/// Waits until the replica has finished synchronizing and its link to the primary is up.
fn wait_linked(replica: u16) {
    let mut client = connect(replica);
    until(|| client.info("replication", "master_link_status").as_deref() == Some("up"));
}

/// A standalone primary and its replica.
struct Pair {
    cluster: Cluster,
    nodes: [NodeRef; 2],
}

impl Pair {
    /// Starts two servers without setting up replication.
    fn start(program: PathBuf) -> Pair {
        let config = [
            "cluster-enabled no",
            "save \"\"",
            "appendonly no",
            "repl-diskless-sync-delay 0",
        ];
        let mut cluster = Cluster::in_dir(&support::output_dir());
        let nodes = [(); 2].map(|()| cluster.add_program(program.clone(), &config, false));
        cluster.start_all();
        Pair { cluster, nodes }
    }

    /// Returns the ports of the primary and the replica, in that order.
    fn ports(&self) -> [u16; 2] {
        self.nodes.map(|node| self.cluster.port(node))
    }

    /// Makes the second server a replica of the first and waits until the link is up.
    fn link(&self) {
        let [primary, replica] = self.ports();
        connect(replica).ok(&format!("REPLICAOF 127.0.0.1 {primary}"));
        wait_linked(replica);
    }
}

/// Starts a durable shard. The nodes are returned as primary, replica, witness.
fn durable_shard() -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let [a, b, witness] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    (cluster, [primary, replica, witness])
}

/// Starts a non-durable cluster of a primary that owns all slots, its replica, and a node without
/// slots.
fn plain_shard(program: PathBuf) -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let config = ["save \"\"", "appendonly no"];
    let nodes = [(); 3].map(|()| cluster.add_program(program.clone(), &config, false));
    cluster.start_all();
    let [primary, replica, other] = nodes;
    cluster.client(primary).ok("CLUSTER SET-CONFIG-EPOCH 1");
    cluster.add_slots(primary, 0, 16383);
    cluster.meet(primary, replica);
    cluster.meet(primary, other);
    cluster.wait_all_connected();
    cluster.replicate(replica, primary);
    wait_linked(cluster.port(replica));
    cluster.wait_healthy();
    (cluster, nodes)
}

fn sync(figures: &mut Figures) {
    let keys = setting("KEYS", 5_000_000);
    let title = format!("Full synchronization of {} keys", grouped(keys as f64));
    figures.table(&title);
    let sides = programs().map(|program| {
        let pair = Pair::start(program);
        let ports = pair.ports();
        loads::fill(ports[0], &loads::work(&[("set", 1)], 32, keys));
        progress("synchronizing");
        let (took, [primary, replica]) = while_pinged(ports, || {
            let begin = Instant::now();
            pair.link();
            begin.elapsed()
        });
        let [sent, copied] = ports.map(|port| connect(port).ask("DBSIZE"));
        assert_eq!(sent, copied, "the replica lacks keys");
        [took, primary, replica]
    });
    let names = [
        "until the replica is in sync",
        "longest PING of the primary",
        "longest PING of the replica",
    ];
    for (n, name) in names.iter().enumerate() {
        figures.times(name, sides.map(|side| side[n]));
    }
}

fn cpu(figures: &mut Figures) {
    const RATE: f64 = 50_000.0;
    let (rounds, requests) = (setting("ROUNDS", 3), setting("REQUESTS", 400_000));
    figures.table("Replica CPU time per write");
    let set = loads::work(&[("set", 1)], 64, 100_000);
    let mix = [
        ("set", 4),
        ("incr", 2),
        ("hset", 2),
        ("lpush", 1),
        ("zadd", 1),
    ];
    let mix = loads::work(&mix, 64, 100_000);
    let pairs = programs().map(Pair::start);
    for pair in &pairs {
        loads::fill(pair.ports()[0], &mix);
        pair.link();
    }
    let steady = Load {
        pace: Pace::Open {
            rate: RATE,
            random: false,
        },
        until: Until::Requests(requests / 4),
        ..Load::default()
    };
    let deep = Load {
        pipeline: 16,
        until: Until::Requests(requests),
        ..Load::default()
    };
    let cases = [
        (format!("SET, {} a second", grouped(RATE)), &steady, &set),
        ("SET, 16 deep".to_owned(), &deep, &set),
        ("a mix of writes, 16 deep".to_owned(), &deep, &mix),
    ];
    let mut live = loads::live();
    for (name, load, work) in cases {
        let mut samples = [Vec::new(), Vec::new()];
        for round in 1..=rounds {
            for ((pair, side), samples) in pairs.iter().zip(NAMES).zip(&mut samples) {
                live.phase(&format!("{name}, {side}, round {round} of {rounds}"));
                samples.push(replica_cpu_us(pair, load, work, &mut live));
            }
        }
        live.clear();
        let medians = samples.map(|samples| Spread::of(samples).median);
        figures.row(&name, medians, |us| format!("{us:.2} us"));
    }
}

/// Runs a load on the primary and waits for the replica to catch up. Returns the replica's CPU time
/// per command, in microseconds.
fn replica_cpu_us(pair: &Pair, load: &Load, work: &Work, live: &mut Live) -> f64 {
    let [primary, replica] = pair.nodes;
    let port = pair.cluster.port(primary);
    let used = || Cpu::of(pair.cluster.pid(replica)).expect("the replica runs");
    let before = used();
    let outcome = run::run(&loads::plan(port, load, work), live).expect("the primary answers");
    let mut client = connect(port);
    client.ok("SET last 1");
    assert_eq!(
        client.ask("WAIT 1 30000"),
        "1",
        "the replica is not in sync"
    );
    let used = used().since(&before).total();
    used.as_secs_f64() * 1e6 / outcome.tally.done().max(1) as f64
}

fn lag(figures: &mut Figures) {
    const RATE: f64 = 5_000.0;
    let (shard, [primary, replica, _]) = durable_shard();
    let pairs = programs().map(Pair::start);
    pairs.iter().for_each(Pair::link);
    let [plain, theirs] = pairs.each_ref().map(Pair::ports);
    let durable = [primary, replica].map(|node| shard.port(node));
    let load = Load {
        pace: Pace::Open {
            rate: RATE,
            random: false,
        },
        until: Until::Time(Duration::from_secs(600)),
        warm_up: Duration::from_millis(300),
        ..Load::default()
    };
    let work = loads::work(&[("set", 1)], 64, 100_000);
    for is_busy in [false, true] {
        let others = if is_busy { RATE } else { 0.0 };
        figures.table(&format!(
            "Replica lag at {} other writes per second",
            grouped(others)
        ));
        progress("writing to one node, reading from the other");
        let [durable, plain, theirs] = [durable, plain, theirs].map(|ports| match is_busy {
            false => lags(ports),
            true => while_loaded(&loads::plan(ports[0], &load, &work), || lags(ports)),
        });
        for (name, ours) in [("durable shard", durable), ("durability async", plain)] {
            for (percent, word) in [(50.0, "median"), (99.0, "p99")] {
                let times = [&ours, &theirs].map(|lags| percentile(lags, percent));
                figures.times(&format!("{name}, {word}"), times);
            }
        }
    }
}

/// Repeatedly writes to the primary and polls the replica until the write is visible. Returns the
/// sorted lags.
fn lags([primary, replica]: [u16; 2]) -> Vec<Duration> {
    let mut writer = connect(primary);
    let mut reader = connect(replica);
    // Standalone nodes do not need `READONLY`, so their error reply is ignored.
    reader.run("READONLY");
    let end = Instant::now() + Duration::from_secs(setting("SECONDS", 4));
    let mut lags = Vec::new();
    while Instant::now() < end {
        let value = lags.len().to_string();
        writer.ok(&format!("SET seen {value}"));
        let acknowledged = Instant::now();
        while reader.run("GET seen").as_bytes() != Some(value.as_bytes()) {
            assert!(
                acknowledged.elapsed() < TIME_LIMIT,
                "the write does not come"
            );
        }
        lags.push(acknowledged.elapsed());
    }
    lags.sort_unstable();
    lags
}

fn handover(figures: &mut Figures) {
    figures.table("From a planned failover to the first write");
    progress("planned failovers in clusters");
    let in_cluster = |(cluster, [primary, replica, _]): (Cluster, [NodeRef; 3])| {
        let ports = [primary, replica].map(|node| cluster.port(node));
        handovers(ports, "CLUSTER FAILOVER")
    };
    let durable = in_cluster(durable_shard());
    let [plain, theirs] = programs().map(|program| in_cluster(plain_shard(program)));
    progress("planned failovers without a cluster");
    let [ours_alone, theirs_alone] = programs().map(|program| {
        let pair = Pair::start(program);
        pair.link();
        handovers(pair.ports(), "FAILOVER")
    });
    let rows = [
        ("durable shard", [&durable, &theirs]),
        ("cluster, durability async", [&plain, &theirs]),
        ("without a cluster", [&ours_alone, &theirs_alone]),
    ];
    for (name, sides) in rows {
        for (percent, word) in [(50.0, "median"), (100.0, "longest")] {
            let times = sides.map(|times| percentile(times, percent));
            figures.times(&format!("{name}, {word}"), times);
        }
    }
}

/// Fails over back and forth between two nodes. Returns the sorted failover durations.
fn handovers([mut primary, mut replica]: [u16; 2], command: &str) -> Vec<Duration> {
    let is_in_cluster = command.starts_with("CLUSTER");
    let mut times = Vec::new();
    for _ in 0..setting("HANDOVERS", 6) {
        let mut writer = connect(replica);
        let mut operator = connect(if is_in_cluster { replica } else { primary });
        let mut begin = Instant::now();
        // Retry, because a failover may be refused right after the previous one.
        until(|| {
            begin = Instant::now();
            operator.run(command).is_ok()
        });
        while !writer.run("SET key value").is_ok() {
            assert!(
                begin.elapsed() < TIME_LIMIT,
                "the replica does not take over"
            );
            sleep(Duration::from_micros(200));
        }
        times.push(begin.elapsed());
        (primary, replica) = (replica, primary);
        wait_linked(replica);
        if is_in_cluster {
            // A primary only fails over to a node that it already knows as its replica.
            let address = format!(":{replica}@");
            until(|| {
                let nodes = writer.ask("CLUSTER NODES");
                let mut lines = nodes.lines();
                lines.any(|line| line.contains(&address) && line.contains("slave"))
            });
        }
    }
    times.sort_unstable();
    times
}

fn idle(figures: &mut Figures) {
    let seconds = setting("IDLE_SECONDS", 60);
    figures.table("CPU time of a node without clients");
    let shards = [durable_shard(), plain_shard(valkey_server())];
    // Let the newly formed clusters settle.
    sleep(Duration::from_secs(3));
    progress(&format!("nothing for {seconds} s"));
    let used = || {
        shards.each_ref().map(|(cluster, nodes)| {
            nodes.map(|node| Cpu::of(cluster.pid(node)).expect("the node runs"))
        })
    };
    let before = used();
    sleep(Duration::from_secs(seconds));
    let after = used();
    let names = ["primary", "replica", "witness; node without slots"];
    for (n, name) in names.iter().enumerate() {
        let parts = [0, 1].map(|side| {
            let used = after[side][n].since(&before[side][n]).total();
            used.as_secs_f64() / seconds as f64
        });
        figures.row(name, parts, |part| format!("{:.2} %", part * 100.0));
    }
}
