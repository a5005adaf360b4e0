//! Copies of the data beside Valkey's: how a replica gets them, what they cost, how old they are,
//! and how a replica takes over.
//!
//! `cargo bench -p holdfast-server --bench replication`
//!
//! `PART` chooses one of these, or several with commas:
//! - `sync`: a full synchronization of `KEYS` (5000000) keys, and the longest `PING` meanwhile.
//! - `cpu`: a replica's processor time for a write of the primary's clients. Medians of `ROUNDS`
//!   (3) with `REQUESTS` (400000) writes each. The mix: `SET`, `INCR`, `HSET`, `LPUSH`, `ZADD`.
//! - `lag`: how long after its acknowledgement a write is seen on the replica, measured for
//!   `SECONDS` (4) at a time. A `GET` on the replica is part of that.
//! - `handover`: from the command for a planned failover to the first write at the new primary,
//!   `HANDOVERS` (6) times.
//! - `idle`: processor time of a cluster's nodes without clients, for `IDLE_SECONDS` (60).
//!
//! All of it takes some five minutes. Prints tables, and writes `replication.svg`: all ratios.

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
use support::harness::cluster::PATIENCE;
use support::harness::{Client, Cluster, NodeRef};
use support::{
    is_wanted, loads, percentile, programs, progress, setting, until, valkey_server, version,
};

/// Measures a part, and notes its figures.
type Part = fn(&mut Figures);

fn main() {
    println!("Holdfast beside {}", version(&valkey_server()));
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
    Client::connect_within(port, PATIENCE).expect("a connection")
}

/// Waits until a replica has all data and its primary's stream.
fn wait_linked(replica: u16) {
    let mut client = connect(replica);
    until(|| client.info("replication", "master_link_status").as_deref() == Some("up"));
}

/// A primary and a replica without a cluster.
struct Pair {
    cluster: Cluster,
    nodes: [NodeRef; 2],
}

impl Pair {
    /// Two servers that do not know each other yet.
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

    /// The primary's, and the replica's.
    fn ports(&self) -> [u16; 2] {
        self.nodes.map(|node| self.cluster.port(node))
    }

    /// Has the second follow the first, and waits until it does.
    fn link(&self) {
        let [primary, replica] = self.ports();
        connect(replica).ok(&format!("REPLICAOF 127.0.0.1 {primary}"));
        wait_linked(replica);
    }
}

/// A durable shard: its primary, its replica and its witness.
fn durable_shard() -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let [a, b, witness] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    (cluster, [primary, replica, witness])
}

/// A cluster without a quorum: a primary with all slots, its replica, and a node without slots.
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
    cluster.wait_acquainted();
    cluster.replicate(replica, primary);
    wait_linked(cluster.port(replica));
    cluster.wait_well();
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
        "until the replica is level",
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
    figures.table("A replica's processor time for a write");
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

/// Processor time of the replica for each command of a load, until it has executed them all.
fn replica_cpu_us(pair: &Pair, load: &Load, work: &Work, live: &mut Live) -> f64 {
    let [primary, replica] = pair.nodes;
    let port = pair.cluster.port(primary);
    let used = || Cpu::of(pair.cluster.pid(replica)).expect("the replica runs");
    let before = used();
    let outcome = run::run(&loads::plan(port, load, work), live).expect("the primary answers");
    let mut client = connect(port);
    client.ok("SET last 1");
    assert_eq!(client.ask("WAIT 1 30000"), "1", "the replica is not level");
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
            "Lag of a replica beside {} other writes a second",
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

/// Writes to the first, and reads from the second until it has the write. Returns how long each
/// write took to get there, in order.
fn lags([primary, replica]: [u16; 2]) -> Vec<Duration> {
    let mut writer = connect(primary);
    let mut reader = connect(replica);
    // Nodes without a cluster answer with an error, and need not be told.
    reader.run("READONLY");
    let end = Instant::now() + Duration::from_secs(setting("SECONDS", 4));
    let mut lags = Vec::new();
    while Instant::now() < end {
        let value = lags.len().to_string();
        writer.ok(&format!("SET seen {value}"));
        let acknowledged = Instant::now();
        while reader.run("GET seen").as_bytes() != Some(value.as_bytes()) {
            assert!(acknowledged.elapsed() < PATIENCE, "the write does not come");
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

/// Has two nodes change their roles again and again. How long each time took, in order.
fn handovers([mut primary, mut replica]: [u16; 2], command: &str) -> Vec<Duration> {
    let is_in_cluster = command.starts_with("CLUSTER");
    let mut times = Vec::new();
    for _ in 0..setting("HANDOVERS", 6) {
        let mut writer = connect(replica);
        let mut operator = connect(if is_in_cluster { replica } else { primary });
        let mut begin = Instant::now();
        // It may be refused so shortly after the last one.
        until(|| {
            begin = Instant::now();
            operator.run(command).is_ok()
        });
        while !writer.run("SET key value").is_ok() {
            assert!(begin.elapsed() < PATIENCE, "the replica does not take over");
            sleep(Duration::from_micros(200));
        }
        times.push(begin.elapsed());
        (primary, replica) = (replica, primary);
        wait_linked(replica);
        if is_in_cluster {
            // A primary hands over only to a node that it knows as its replica.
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
    figures.table("Processor time of a node without clients");
    let shards = [durable_shard(), plain_shard(valkey_server())];
    // What forming the clusters has left to do is over.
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
