//! Reads and hot keys on plain nodes.

use std::time::Duration;

use holdfast_bench::plan::{Distribution, Until, Work};

use super::node::{Node, PLAIN, READ_DELAY};
use super::pairs::Pairs;
use super::{
    CLIENTS, PEAK, VALUE_BYTES, cold_gets, fits_in_memory, fits_on_disk, hot_keys, keys, medians,
    table, work,
};
use crate::support::load::{self, counted, timed};
use crate::support::process::{disk_bytes, wait_idle};
use crate::support::report::{CPU, Metric, P99, RATE, Report, millis};
use crate::support::servers::{holdfast_server, path_in, valkey_server};
use crate::support::{WARM_UP, is_case_wanted, is_wanted, progress, round_duration, setting};

const DEPTHS: [usize; 2] = [16, 1];
const HOT_COMMANDS: [&str; 2] = ["GET", "SET"];
/// A round takes about 0.1 s.
const HOT_REQUESTS: u64 = 40_000;

pub fn measure(report: &mut Report) {
    if !fits_on_disk("the plain node", 1.4) {
        return;
    }
    let node = Node::with_read_delay();
    node.fill();
    let gets = cold_gets();
    let ours = is_wanted("tiering/reads").then(|| reads(&node, &gets, keys() / 8));
    if is_wanted("tiering/latency") {
        latency(report, &node, &gets);
    }
    if is_wanted("tiering/hot") {
        hot(report, node);
    } else {
        drop(node);
    }
    if let Some(ours) = ours {
        compare_reads(report, ours);
    }
}

struct Reads {
    by_depth: [[f64; 5]; 2],
    peak_mb: f64,
}

/// The `warm_up` requests must displace all cached values.
fn reads(node: &Node, gets: &Work, warm_up: u64) -> Reads {
    node.run(counted(CLIENTS, 16, warm_up), gets);
    wait_idle(node.pid());
    let counters = || {
        let [read, written] = disk_bytes(node.pid());
        [
            node.figure("ext_storage", "ext_storage_reads"),
            read,
            written,
        ]
    };
    let round = |depth| {
        let (before, requests) = (counters(), (keys() / 32).min(200_000));
        let result = node.run(counted(CLIENTS, depth, requests), gets);
        let after = counters();
        let [reads, read, written] = [0, 1, 2].map(|at| (after[at] - before[at]) / requests as f64);
        assert!(
            read >= VALUE_BYTES as f64,
            "a cache served the reads: {read} B per GET"
        );
        [result.per_second(), result.cpu_us(), reads, read, written]
    };
    Reads {
        by_depth: DEPTHS.map(|depth| medians(|| round(depth))),
        peak_mb: node.peak_mb(),
    }
}

fn compare_reads(report: &mut Report, ours: Reads) {
    let mut columns = vec![ours];
    if is_case_wanted("Kvrocks") && fits_on_disk("reads from Kvrocks", 1.4) {
        let node = Node::kvrocks(false);
        node.fill();
        // Each read caches a block of four values.
        columns.push(reads(&node, &cold_gets(), keys() / 32));
    }
    table(
        report,
        "cold reads",
        "A plain node.",
        &["Holdfast", "Kvrocks"],
    );
    let metrics = [
        RATE,
        CPU,
        Metric("disk reads per command", "count"),
        Metric("read per command", "bytes"),
        Metric("written per command", "bytes"),
    ];
    for (at, depth) in DEPTHS.into_iter().enumerate() {
        let figures = Vec::from_iter(columns.iter().map(|it| it.by_depth[at]));
        report.rows(&format!("pipeline depth {depth}"), metrics, &figures);
    }
    let peaks = Vec::from_iter(columns.iter().map(|it| it.peak_mb));
    report.row("whole run", PEAK, &peaks);
}

fn latency(report: &mut Report, node: &Node, cold: &Work) {
    const ROUNDS: u64 = 5;
    let method = "A plain node, whose disk reads are delayed by 1 ms. One client reads 100 hot keys \
        while 16 read cold keys. Latency counts from when a read is due. The control sends the hot \
        reads to an idle Valkey instead, which shows the delays of the machine and the client.";
    table(report, "slow disk", method, &["Holdfast", "control"]);
    let gets = work(&[("get", 1)], 100);
    let control = Node::in_memory(valkey_server(), PLAIN);
    load::fill(control.port(), &gets);
    // An open loop counts every read that a stall delays.
    let mut reader = load::paced(1, 1, WARM_UP, 2000.0);
    reader.until = Until::Time(round_duration());
    let probe = |side: usize| {
        let server = [node, &control][side];
        server.run(counted(1, 16, 2000), &gets);
        let result = server.run(reader.clone(), &gets);
        let sent_ns = result
            .outcome
            .tally
            .total()
            .service
            .value_at_percentile(99.0);
        [
            result.latency_ms(50.0),
            result.latency_ms(99.0),
            sent_ns as f64 / 1e6,
        ]
    };
    let metrics = [
        Metric("p50 latency", "ms"),
        P99,
        Metric("p99 latency once sent", "ms"),
    ];
    node.delay_reads(true);
    report.medians("hot reads alone", metrics, ROUNDS, probe);
    let background = timed(16, 1, WARM_UP, Duration::from_secs(3600));
    let background = load::plan(node.port(), &background, cold);
    let (_, outcome) = load::while_loaded(&background, || {
        report.medians("hot reads during cold reads", metrics, ROUNDS, probe)
    });
    node.delay_reads(false);
    let cold_ms = outcome.tally.total().percentile(50.0) / 1e6;
    assert!(
        cold_ms >= millis(READ_DELAY),
        "reads bypassed the delay; the server must support LD_PRELOAD"
    );
    report.rows(
        "cold reads",
        [metrics[0], RATE],
        &[[cold_ms, outcome.per_second()]],
    );
}

fn hot(report: &mut Report, tiered: Node) {
    let mut nodes = vec![tiered];
    if fits_in_memory("hot keys without tiering") {
        nodes.push(Node::in_memory(holdfast_server(), PLAIN));
        nodes[1].fill();
    }
    let method = "Plain nodes. Pipeline depth 16, unless stated.";
    table(report, "hot keys", method, &["tiered", "in memory"]);
    let mut compare = |case: &str, count: u64, depth: usize, requests: u64, work: &Work| {
        let (mut pairs, load) = (Pairs::default(), counted(CLIENTS, depth, requests));
        pairs.measure(&nodes, setting("ROUNDS", count), &load, work);
        pairs.report(report, case);
    };
    let zipf = Work {
        distribution: Distribution::Zipf { theta: 0.99 },
        ..work(&[("get", 9), ("set", 1)], keys())
    };
    nodes[0].run(counted(CLIENTS, 16, keys() / 2), &zipf);
    // Long rounds keep the node from deferring its spilling to the other node's turn.
    compare("Zipf 0.99, 10 % writes", 6, 16, 200_000, &zipf);
    compare("the same, depth 1", 6, 1, 30_000, &zipf);
    for command in HOT_COMMANDS {
        let work = hot_work(command);
        for node in &nodes {
            node.run(counted(CLIENTS, 16, 10 * hot_keys()), &work);
        }
        compare(&format!("hot `{command}`"), 40, 16, HOT_REQUESTS, &work);
    }
    let peaks = Vec::from_iter(nodes.iter().map(Node::peak_mb));
    report.row("whole run", PEAK, &peaks);
}

fn hot_work(command: &str) -> Work {
    work(&[(command.to_lowercase().as_str(), 1)], hot_keys())
}

pub fn off(report: &mut Report) {
    const PAIRS_PER_START: u64 = 5;
    let Some(baseline) = path_in("HOLDFAST_BASELINE") else {
        return progress("skipping, because HOLDFAST_BASELINE is not set");
    };
    let method = "Plain nodes with only the hot keys. Pipeline depth 16.";
    report.table("Tiering off", method, &["Holdfast", "baseline"]);
    let round = counted(CLIENTS, 16, HOT_REQUESTS);
    let mut cases = HOT_COMMANDS.map(|command| (command, Pairs::default()));
    // The speed of a process also depends on its random memory layout.
    for _ in 0..setting("ROUNDS", 100).div_ceil(PAIRS_PER_START) {
        let nodes = [holdfast_server(), baseline.clone()].map(|it| Node::in_memory(it, PLAIN));
        for node in &nodes {
            load::fill(node.port(), &hot_work("GET"));
        }
        for (command, pairs) in &mut cases {
            pairs.measure(&nodes, PAIRS_PER_START, &round, &hot_work(command));
        }
    }
    for (command, pairs) in cases {
        pairs.report(report, command);
    }
}
