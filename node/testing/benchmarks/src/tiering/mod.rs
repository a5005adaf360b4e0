//! Data that is ten times the size of the memory. Servers that hold it run one after the other,
//! because the disk may not have room for two.

mod node;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use holdfast_bench::plan::{Distribution, Until, Work};

use crate::support::data_sets::key;
use crate::support::harness::client::encode;
use crate::support::load::{self, counted, timed};
use crate::support::process::{cpu_time, disk_bytes, wait_idle};
use crate::support::report::{CPU, Metric, P99, RATE, Report, millis};
use crate::support::servers::{holdfast_server, path_in, take_snapshot};
use crate::support::{
    WARM_UP, is_case_wanted, median_by, progress, round_duration, setting, setup, until,
};
use node::{DURABLE, Node, PLAIN};

const KEY_BYTES: u64 = 16;
const VALUE_BYTES: u64 = 1024;
const CLIENTS: usize = 50;
const ROUNDS: u64 = 3;
const HOT_COMMANDS: [&str; 2] = ["get", "set"];
const PEAK: Metric = Metric("peak resident memory", "MB");
const DURATION: Metric = Metric("duration", "s");

fn megabytes() -> u64 {
    setting("MEGABYTES", 2000)
}

fn keys() -> u64 {
    megabytes() * 1_000_000 / (KEY_BYTES + VALUE_BYTES)
}

/// The hot keys come first, and take a tenth of the memory.
fn hot_keys() -> u64 {
    keys() / 100
}

fn data_bytes() -> f64 {
    megabytes() as f64 * 1e6
}

fn memory_bytes() -> u64 {
    megabytes() * 100_000
}

fn work(mix: &[(&str, u64)], keys: u64) -> Work {
    load::work(mix, VALUE_BYTES, keys)
}

/// Returns `GET`s that visit all keys in a scattered order before they repeat one, also across loads.
fn cold_gets() -> Work {
    const PRIME: u64 = 2_654_435_761;
    let (next, keys) = (AtomicU64::new(0), keys());
    load::encoded(move |out, _| {
        let number = next.fetch_add(1, Ordering::Relaxed) * PRIME % keys;
        encode(out, &[b"GET", key(number).as_bytes()]);
        1
    })
}

fn table(report: &mut Report, title: &str, method: &str, columns: &[&str]) {
    let (data, memory) = (megabytes(), megabytes() / 10);
    let method = format!("{data} MB of data, {memory} MB of memory. {method}");
    report.table(&format!("Tiering, {title}"), &method, columns);
}

fn medians<const N: usize>(mut measure: impl FnMut() -> [f64; N]) -> [f64; N] {
    let samples = Vec::from_iter((0..setting("ROUNDS", ROUNDS)).map(|_| measure()));
    std::array::from_fn(|at| median_by(samples.clone(), |it| it[at])[at])
}

/// Measures a tiered node, and then Kvrocks unless `CASE` excludes it.
fn with_kvrocks<T>(mode: &[&str], has_blobs: bool, measure: impl Fn(Node) -> T) -> Vec<T> {
    let mut columns = vec![measure(Node::tiered(mode))];
    columns.extend(is_case_wanted("Kvrocks").then(|| measure(Node::kvrocks(has_blobs))));
    columns
}

/// Measures a tiered node, and then one without tiering if the machine can hold the data.
fn with_in_memory<T>(mode: &[&str], measure: impl Fn(Node) -> T) -> Vec<T> {
    let mut columns = vec![measure(Node::tiered(mode))];
    let available = setup::proc_field("meminfo", "MemAvailable");
    let kib = available.and_then(|it| it.strip_suffix(" kB")?.parse::<f64>().ok());
    if kib.expect("MemAvailable") * 1024.0 > 1.4 * data_bytes() {
        columns.push(measure(Node::in_memory(holdfast_server(), mode)));
    } else {
        progress("skipping the node without tiering, for lack of memory");
    }
    columns
}

/// Adds rows from each column's figures per case, and its peak memory.
fn rows<const N: usize, const CASES: usize>(
    report: &mut Report,
    cases: [&str; CASES],
    metrics: [Metric; N],
    columns: &[([[f64; N]; CASES], f64)],
) {
    for (at, case) in cases.into_iter().enumerate() {
        report.rows(
            case,
            metrics,
            &Vec::from_iter(columns.iter().map(|it| it.0[at])),
        );
    }
    report.row(
        "whole run",
        PEAK,
        &Vec::from_iter(columns.iter().map(|it| it.1)),
    );
}

pub fn reads(report: &mut Report) {
    table(
        report,
        "cold reads",
        "A plain node.",
        &["Holdfast", "Kvrocks"],
    );
    let columns = with_kvrocks(PLAIN, false, |node| {
        node.fill();
        let gets = cold_gets();
        // Displaces the values that were written last.
        node.run(counted(CLIENTS, 16, keys() / 8), &gets);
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
            let (before, requests) = (counters(), (keys() / 10).min(200_000));
            let result = node.run(counted(CLIENTS, depth, requests), &gets);
            let after = counters();
            let [reads, read, written] =
                [0, 1, 2].map(|at| (after[at] - before[at]) / requests as f64);
            assert!(
                read >= VALUE_BYTES as f64,
                "a cache served the reads: {read} B per GET"
            );
            [result.per_second(), result.cpu_us(), reads, read, written]
        };
        (
            [16, 1].map(|depth| medians(|| round(depth))),
            node.peak_mb(),
        )
    });
    let metrics = [
        RATE,
        CPU,
        Metric("disk reads per command", "count"),
        Metric("read per command", "bytes"),
        Metric("written per command", "bytes"),
    ];
    rows(
        report,
        ["pipeline depth 16", "pipeline depth 1"],
        metrics,
        &columns,
    );
}

pub fn writes(report: &mut Report) {
    let method = "One durable node, which syncs its log. Kvrocks does not sync its log. Ratios are \
        per byte of keys and values.";
    table(
        report,
        "random overwrites",
        method,
        &["Holdfast", "Kvrocks"],
    );
    let columns = with_kvrocks(DURABLE, true, |node| {
        node.fill();
        // Includes the cleaning or compaction that outlasts the load.
        let pass = || {
            let result = node.run(counted(CLIENTS, 16, keys()), &work(&[("set", 1)], keys()));
            wait_idle(node.pid());
            (result, cpu_time(node.pid()), disk_bytes(node.pid())[1])
        };
        // The first pass accumulates garbage.
        let (_, cpu_before, written_before) = pass();
        let (result, cpu, written) = pass();
        [
            result.per_second(),
            result.outcome.per_command_us(cpu - cpu_before),
            (written - written_before) / data_bytes(),
            node.figure("ext_storage", "ext_storage_disk_bytes") / data_bytes(),
            node.disk_ratio(),
            node.peak_mb(),
        ]
    });
    let metrics = [
        RATE,
        CPU,
        Metric("bytes written", "ratio"),
        Metric("size of the segments", "ratio"),
        Metric("size of all files", "ratio"),
        PEAK,
    ];
    report.rows("pipeline depth 16", metrics, &columns);
}

fn saturate(node: &Node, depth: usize, work: &Work) -> [f64; 2] {
    let result = node.run(timed(CLIENTS, depth, WARM_UP, round_duration()), work);
    [result.per_second(), result.cpu_us()]
}

pub fn hot(report: &mut Report) {
    let method = "Plain nodes. Pipeline depth 16, unless stated.";
    table(report, "hot keys", method, &["tiered", "in memory"]);
    let zipf = Work {
        distribution: Distribution::Zipf { theta: 0.99 },
        ..work(&[("get", 9), ("set", 1)], keys())
    };
    let columns = with_in_memory(PLAIN, |node| {
        node.fill();
        node.run(counted(CLIENTS, 16, keys()), &zipf);
        let [deep, single] = [16, 1].map(|depth| medians(|| saturate(&node, depth, &zipf)));
        let [get, set] = HOT_COMMANDS.map(|command| {
            let work = work(&[(command, 1)], hot_keys());
            node.run(counted(CLIENTS, 16, 10 * hot_keys()), &work);
            medians(|| saturate(&node, 16, &work))
        });
        ([deep, single, get, set], node.peak_mb())
    });
    let cases = [
        "Zipf 0.99, 10 % writes",
        "the same, depth 1",
        "hot `GET`",
        "hot `SET`",
    ];
    rows(report, cases, [RATE, CPU], &columns);
}

pub fn off(report: &mut Report) {
    let Some(baseline) = path_in("HOLDFAST_BASELINE") else {
        return progress("skipping, because HOLDFAST_BASELINE is not set");
    };
    let method = "Plain nodes with only the hot keys. Pipeline depth 16.";
    report.table("Tiering off", method, &["Holdfast", "baseline"]);
    let nodes = [holdfast_server(), baseline].map(|it| Node::in_memory(it, PLAIN));
    for command in HOT_COMMANDS {
        let work = work(&[(command, 1)], hot_keys());
        for node in &nodes {
            load::fill(node.port(), &work);
        }
        report.medians(&command.to_uppercase(), [RATE, CPU], ROUNDS, |side| {
            saturate(&nodes[side], 16, &work)
        });
    }
}

pub fn latency(report: &mut Report) {
    const READ: Duration = Duration::from_millis(1);
    let method = "A plain node, whose disk reads are delayed by 1 ms. One client reads 100 hot keys \
        while 16 read cold keys.";
    table(report, "slow disk", method, &["Holdfast"]);
    let node = Node::on_slow_disk(READ);
    node.fill();
    let background = timed(16, 1, WARM_UP, Duration::from_secs(3600));
    let background = load::plan(node.port(), &background, &cold_gets());
    // An open loop counts every read that a stall delays.
    let mut reader = load::paced(1, 1, WARM_UP, 2000.0);
    reader.until = Until::Time(round_duration());
    let gets = work(&[("get", 1)], 100);
    node.run(counted(1, 16, 2000), &gets);
    let p99 = || node.run(reader.clone(), &gets).latency_ms(99.0);
    report.medians("hot reads alone", [P99], ROUNDS, |_| [p99()]);
    let metrics = [P99, Metric("p50 latency of cold reads", "ms")];
    report.medians("hot reads during cold reads", metrics, ROUNDS, |_| {
        let (hot, cold) = load::while_loaded(&background, p99);
        let cold = cold.tally.total().percentile(50.0) / 1e6;
        assert!(
            cold >= millis(READ),
            "reads bypassed the delay; the server must support LD_PRELOAD"
        );
        [hot, cold]
    });
}

pub fn restart(report: &mut Report) {
    let method = "One durable node, killed after a snapshot. Its files are not in the page cache.";
    table(report, "restart", method, &["tiered", "in memory"]);
    let columns = with_in_memory(DURABLE, |mut node| {
        let empty = node.figure("memory", "used_memory");
        node.fill();
        take_snapshot(&mut node.client());
        let [time, cpu, peak] = medians(|| {
            let time = node.restart().as_secs_f64();
            [time, cpu_time(node.pid()).as_secs_f64(), node.peak_mb()]
        });
        node.run(counted(CLIENTS, 16, hot_keys()), &cold_gets());
        let cold_keys = || node.figure("ext_storage", "ext_storage_cold_keys");
        if cold_keys() > 0.0 {
            node.client().ask("DEBUG EXT-STORAGE SPILL");
            until(|| cold_keys() == keys() as f64);
        }
        [
            time,
            cpu,
            peak,
            (node.figure("memory", "used_memory") - empty) / keys() as f64,
        ]
    });
    let per_key = Metric("`used_memory` per key, cold if tiered", "bytes");
    report.rows(
        "restart",
        [DURATION, Metric("CPU time", "s"), PEAK, per_key],
        &columns,
    );
}

pub fn catch_up(report: &mut Report) {
    table(
        report,
        "catch-up",
        "An empty node joins a durable shard.",
        &["Holdfast"],
    );
    // Even a small data set must outgrow the log, so that the replica needs the snapshot.
    let log = format!("raft-log-max-bytes {}", memory_bytes());
    let mode = [
        DURABLE,
        &[
            "cluster-enabled yes",
            "raft-segment-bytes 8mb",
            log.as_str(),
        ],
    ]
    .concat();
    let mut node = Node::tiered(&mode);
    let primary = node.id;
    node.cluster.add_slots(primary, 0, 16383);
    node.cluster.wait_healthy();
    node.fill();
    take_snapshot(&mut node.client());
    let replica = node::add(&mut node.cluster, holdfast_server(), &mode, true);
    node.cluster.start(replica);
    node.cluster.meet_all();
    let begin = Instant::now();
    node.cluster.replicate(replica, primary);
    node.wait_loaded(replica);
    report.row("replica", DURATION, &[begin.elapsed().as_secs_f64()]);
    for (case, id) in [("replica", replica), ("primary", primary)] {
        node.id = id;
        report.row(case, PEAK, &[node.peak_mb()]);
    }
}
