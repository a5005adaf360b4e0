//! Restarts, overwrites and catch-up of durable nodes.

use std::time::{Duration, Instant};

use super::node::{self, DURABLE, Node};
use super::{
    CLIENTS, KEY_BYTES, PEAK, VALUE_BYTES, cold_gets, data_bytes, fits_in_memory, fits_on_disk,
    hot_keys, keys, medians, memory_bytes, table, work,
};
use crate::support::load::counted;
use crate::support::process::{cpu_time, disk_bytes, wait_idle_for};
use crate::support::report::{CPU, Metric, RATE, Report};
use crate::support::servers::{holdfast_server, take_snapshot};
use crate::support::{is_case_wanted, is_wanted, progress, until};

const DURATION: Metric = Metric("duration", "s");
/// The disk space that a node needs per byte of data, including its reserves.
const DISK_FACTOR: f64 = 2.0;
/// The same with room for garbage. A smaller disk would force more cleaning.
const OVERWRITE_DISK_FACTOR: f64 = 2.3;

pub fn measure(report: &mut Report) {
    let has_restart = is_wanted("tiering/restart") && fits_on_disk("the restart", DISK_FACTOR);
    let has_writes =
        is_wanted("tiering/writes") && fits_on_disk("overwrites", OVERWRITE_DISK_FACTOR);
    if !has_restart && !has_writes {
        return;
    }
    let mut node = Node::tiered(DURABLE);
    let empty_bytes = node.figure("memory", "used_memory");
    node.fill();
    let fill_peak_mb = node.peak_mb();
    let restarted = has_restart.then(|| restart(&mut node, empty_bytes));
    let written = has_writes.then(|| writes(&node, fill_peak_mb));
    drop(node);
    if let Some(ours) = restarted {
        compare_restart(report, ours);
    }
    if let Some(ours) = written {
        compare_writes(report, ours);
    }
}

fn restart(node: &mut Node, empty_bytes: f64) -> [f64; 4] {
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
        (node.figure("memory", "used_memory") - empty_bytes) / keys() as f64,
    ]
}

fn compare_restart(report: &mut Report, ours: [f64; 4]) {
    let mut columns = vec![ours];
    let what = "the restart without tiering";
    if fits_in_memory(what) && fits_on_disk(what, 3.0) {
        let mut node = Node::in_memory(holdfast_server(), DURABLE);
        let empty_bytes = node.figure("memory", "used_memory");
        node.fill();
        columns.push(restart(&mut node, empty_bytes));
    }
    let method = "One durable node, killed after a snapshot. Its files are not in the page cache.";
    table(report, "restart", method, &["tiered", "in memory"]);
    let per_key = Metric("`used_memory` per key, cold if tiered", "bytes");
    report.rows(
        "restart",
        [DURATION, Metric("CPU time", "s"), PEAK, per_key],
        &columns,
    );
}

fn writes(node: &Node, fill_peak_mb: f64) -> [f64; 7] {
    // Includes the cleaning or compaction that outlasts the load.
    let pass = |requests: u64| {
        progress(&format!("overwriting {requests} keys"));
        let result = node.run(counted(CLIENTS, 16, requests), &work(&[("set", 1)], keys()));
        // The snapshot that frees cleaned segments starts after a pause.
        wait_idle_for(node.pid(), Duration::from_secs(2));
        (result, cpu_time(node.pid()), disk_bytes(node.pid())[1])
    };
    // The first pass accumulates garbage.
    let (_, cpu_before, written_before) = pass(keys());
    let requests = (keys() / 2).min(5_000_000);
    let ((result, cpu, written), peak_ratio) = node.with_peak_disk_ratio(|| pass(requests));
    [
        result.per_second(),
        result.outcome.per_command_us(cpu - cpu_before),
        (written - written_before) / (requests * (KEY_BYTES + VALUE_BYTES)) as f64,
        node.figure("ext_storage", "ext_storage_disk_bytes") / data_bytes(),
        node.disk_ratio(),
        peak_ratio,
        node.peak_mb().max(fill_peak_mb),
    ]
}

fn compare_writes(report: &mut Report, ours: [f64; 7]) {
    let mut columns = vec![ours];
    if is_case_wanted("Kvrocks") && fits_on_disk("overwrites in Kvrocks", 2.6) {
        let node = Node::kvrocks(true);
        node.fill();
        columns.push(writes(&node, node.peak_mb()));
    }
    let method = "One durable node, which syncs its log. Kvrocks does not sync its log. Ratios are \
        per byte of keys and values.";
    table(
        report,
        "random overwrites",
        method,
        &["Holdfast", "Kvrocks"],
    );
    let metrics = [
        RATE,
        CPU,
        Metric("bytes written", "ratio"),
        Metric("size of the segments at rest", "ratio"),
        Metric("size of all files at rest", "ratio"),
        Metric("peak size of all files", "ratio"),
        PEAK,
    ];
    report.rows("pipeline depth 16", metrics, &columns);
}

pub fn catch_up(report: &mut Report) {
    if !fits_on_disk("the catch-up", DISK_FACTOR + 1.1) {
        return;
    }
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
