//! Benchmarks durable writes against Valkey: SET with 1, 50 and 500 clients, where every write is
//! on two disks before it is acknowledged.
//!
//! `cargo bench -p holdfast-server --bench quorum`
//!
//! Holdfast runs two data nodes and a witness with `durability quorum`. Valkey runs a primary and a
//! replica, both with `appendonly yes` and `appendfsync always`, and each SET is followed by
//! `WAIT 1` in the same packet. Both use the same load generator and disk.
//!
//! The `cpu` column is the CPU time per write of all servers on one side, including the replica and
//! the witness. With one client, each write is a separate log entry. `SECONDS` (5) and `ROUNDS` (3)
//! set the duration. `CLIENTS=1` runs only the case with that number of clients.
//!
//! For the single-client case, also prints each Holdfast thread's CPU time (in microseconds) and
//! number of sleeps per write in the last round.

use holdfast_benchmarks as support;
use std::collections::BTreeMap;
use std::time::Duration;

use support::chart::{self, Series};
use support::durable::Deployment;
use support::generator::Figures;
use support::process::{Thread, threads};
use support::{median_by, ms, percentile, setting, valkey_server, version};

fn main() {
    let seconds = setting("SECONDS", 5);
    let rounds = setting("ROUNDS", 3);
    let valkey = valkey_server();
    println!("Holdfast (2 data nodes + witness, durability quorum)");
    println!(
        "beside {} (appendfsync always, replica, WAIT 1)\n",
        version(&valkey)
    );

    let mut ours = Deployment::holdfast();
    let mut theirs = Deployment::replicated(&valkey);
    let nodes: Vec<_> = ours.cluster.nodes().collect();
    let (warm_up, duration) = (Duration::from_secs(1), Duration::from_secs(seconds));

    println!(
        "{:<10}{:<10}{:>12}{:>12}{:>12}{:>12}{:>12}",
        "clients", "", "writes/s", "p50", "p99", "max", "cpu"
    );
    let mut groups = Vec::new();
    let mut chart = [Vec::new(), Vec::new()];
    let only = setting("CLIENTS", 0);
    for clients in [1, 50, 500] {
        if only != 0 && only != clients as u64 {
            continue;
        }
        let mut best: [Vec<(Figures, f64)>; 2] = [Vec::new(), Vec::new()];
        let mut shares = Vec::new();
        for _ in 0..rounds {
            let primary = ours.primary();
            let pids: Vec<u32> = nodes.iter().map(|node| ours.cluster.pid(*node)).collect();
            let before: Vec<_> = pids.iter().copied().map(threads).collect();
            let (figures, cpu) = ours.write(clients, warm_up, duration);
            shares.clear();
            for ((node, pid), before) in nodes.iter().zip(pids).zip(&before) {
                let role = match (*node == primary, Some(node) == nodes.last()) {
                    (true, _) => "primary",
                    (_, true) => "witness",
                    _ => "replica",
                };
                shares.extend(shares_of(role, before, &threads(pid), figures.sent));
            }
            best[0].push((figures, cpu));
            best[1].push(theirs.write(clients, warm_up, duration));
        }
        let mut rates = Vec::new();
        for (name, figures) in ["holdfast", "valkey"].into_iter().zip(best) {
            let (median, cpu) = median_by(figures, |(round, _)| round.per_second());
            println!(
                "{clients:<10}{name:<10}{:>12.0}{:>12}{:>12}{:>12}{cpu:>9.2} us",
                median.per_second(),
                ms(percentile(&median.latencies, 50.0)),
                ms(percentile(&median.latencies, 99.0)),
                ms(percentile(&median.latencies, 100.0)),
            );
            if median.errors > 0 {
                println!(
                    "          {} errors, the first: {:?}",
                    median.errors, median.first_error
                );
            }
            rates.push(median.per_second());
        }
        println!(
            "{clients:<10}{:<10}{:>11.2}x\n",
            "ratio",
            rates[0] / rates[1]
        );
        if clients == 1 {
            println!(
                "          {:<10}{:<16}{:>10}{:>10}{:>10}",
                "node", "thread", "user", "system", "sleeps"
            );
            println!("{}\n", shares.join("\n"));
        }
        groups.push(format!(
            "{clients} client{}",
            if clients == 1 { "" } else { "s" }
        ));
        chart[0].push(rates[0]);
        chart[1].push(rates[1]);
    }
    let [holdfast, valkey] = chart;
    let series = [
        Series {
            name: "holdfast quorum".into(),
            values: holdfast,
        },
        Series {
            name: "valkey fsync always + WAIT 1".into(),
            values: valkey,
        },
    ];
    let path = chart::bars(
        "quorum",
        "Durable writes per second",
        "1/s",
        &groups,
        &series,
    );
    println!("chart: {}", path.display());
}

/// Formats the per-write cost of each of a node's threads. Omits threads that rarely ran.
fn shares_of(
    role: &str,
    before: &BTreeMap<String, Thread>,
    after: &BTreeMap<String, Thread>,
    writes: u64,
) -> Vec<String> {
    let share = |(name, now): (&String, &Thread)| {
        let [user, system, sleeps] = now.per_request(before.get(name), writes);
        let line =
            format!("          {role:<10}{name:<16}{user:>10.1}{system:>10.1}{sleeps:>10.2}");
        (sleeps >= 0.01).then_some(line)
    };
    after.iter().filter_map(share).collect()
}
