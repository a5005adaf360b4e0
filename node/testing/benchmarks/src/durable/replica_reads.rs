//! The cost of confirming reads at a replica.

use std::time::{Duration, Instant};

use super::ROUNDS;
use super::links::{Store, holdfast};
use crate::support::harness::client::encode;
use crate::support::harness::{Cluster, NodeRef};
use crate::support::process::cpu_time;
use crate::support::report::{Metric, RATE, Report, millis};
use crate::support::{load, percentile, round_duration};

const CLIENTS: usize = 50;
const KEYS: u64 = 100_000;
/// For each column: whether it reads at the replica, and its `CLIENT DURABILITY`.
const SIDES: [(bool, &str); 3] = [(true, "quorum"), (true, "async"), (false, "quorum")];

/// Starts a durable server, and returns it with its primary and its replica.
fn start(round_trip: Duration) -> (Cluster, [NodeRef; 2]) {
    let mut cluster = holdfast(round_trip);
    let primary = cluster.settle();
    (cluster, [primary, 1 - primary].map(NodeRef))
}

pub fn run(report: &mut Report) {
    let method = "`GET` of 100 bytes. CPU time is per read, and includes the writes, which go to \
                  the primary.";
    let columns = ["confirmed", "stale", "at the primary"];
    report.table("Reads at replicas", method, &columns);
    cpu(report);
    let (cluster, nodes) = start(Duration::from_millis(1));
    let metrics = [Metric("median", "ms")];
    report.medians("1 client, 1 ms between nodes", metrics, ROUNDS, |side| {
        let (at_replica, durability) = SIDES[side];
        let mut client = cluster.client(nodes[usize::from(at_replica)]);
        client.ok("READONLY");
        client.ok(&format!("CLIENT DURABILITY {durability}"));
        let (mut times, end) = (Vec::new(), Instant::now() + round_duration());
        while Instant::now() < end {
            let begin = Instant::now();
            client.run("GET key");
            times.push(begin.elapsed());
        }
        times.sort();
        [millis(percentile(&times, 50.0))]
    });
}

fn cpu(report: &mut Report) {
    let (cluster, nodes) = start(Duration::ZERO);
    let (primary, pids) = (cluster.port(nodes[0]), nodes.map(|it| cluster.pid(it)));
    let key = |n: u64| format!("key:{}", n * 7919 % KEYS);
    let sets = load::encoded(move |out, n| {
        encode(out, &[b"SET", key(n).as_bytes(), &[b'x'; 100]]);
        1
    });
    load::measure(
        &load::plan(primary, &load::counted(8, 64, KEYS), &sets),
        &[],
    );
    let read = |side: usize| {
        let (at_replica, durability) = SIDES[side];
        let gets = load::encoded(move |out, n| {
            // Each client sends one of the first requests.
            let is_first = n < CLIENTS as u64;
            if is_first {
                encode(out, &[b"READONLY"]);
                encode(out, &[b"CLIENT", b"DURABILITY", durability.as_bytes()]);
            }
            encode(out, &[b"GET", key(n).as_bytes()]);
            if is_first { 3 } else { 1 }
        });
        let clients = load::timed(CLIENTS, 1, Duration::ZERO, round_duration());
        let port = cluster.port(nodes[usize::from(at_replica)]);
        let before = pids.map(cpu_time);
        let outcome = load::measure(&load::plan(port, &clients, &gets), &[]).outcome;
        let used = |node: usize| outcome.per_command_us(cpu_time(pids[node]) - before[node]);
        [outcome.per_second(), used(1), used(0)]
    };
    let metrics = [
        RATE,
        Metric("replica's CPU time", "µs"),
        Metric("primary's CPU time", "µs"),
    ];
    report.medians("50 clients", metrics, ROUNDS, read);
    // The rate of the reads depends on that of the writes, so each round corrects the latter.
    let mut rates = [5000.0; 3];
    report.medians("50 clients, 10 % writes", metrics, 5, |side| {
        let writers = load::paced(5, 16, Duration::from_millis(100), rates[side]);
        let (result, _) = load::while_loaded(&load::plan(primary, &writers, &sets), || read(side));
        rates[side] = result[0] / 9.0;
        result
    });
}
