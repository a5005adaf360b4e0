//! Measures the cost of forwarding GET and SET when clients of a durable server are not connected
//! to the primary.
//!
//! `cargo bench -p holdfast-server --bench passing`
//!
//! Runs two data nodes and a witness. Clients connect first to the primary, then to the other data
//! node, which forwards their commands. The `cpu` column is the CPU time of both data nodes per
//! command.
//!
//! `CLIENTS` (50), `SECONDS` (5) and `ROUNDS` (3) set the load. `THREADS=1` also prints each
//! thread's CPU time (in microseconds) and number of sleeps per command.

use holdfast_benchmarks as support;
use std::time::Duration;

use support::durable::{key, measured, set};
use support::generator::{Figures, Spec};
use support::harness::client::encode;
use support::harness::{Cluster, NodeRef};
use support::process::threads;
use support::{median_by, ms, percentile, setting};

struct Run {
    figures: Figures,
    /// CPU time of both nodes per command, in microseconds.
    cpu: f64,
}

impl Run {
    fn p50(&self) -> Duration {
        percentile(&self.figures.latencies, 50.0)
    }
}

fn run(cluster: &Cluster, data: [NodeRef; 2], at: NodeRef, spec: &Spec) -> Run {
    let pids = data.map(|node| cluster.pid(node));
    let then = pids.map(threads);
    let (figures, cpu) = measured(&pids, spec);
    if setting("THREADS", 0) != 0 {
        for ((node, pid), then) in data.into_iter().zip(pids).zip(then) {
            let role = if node == at { "asked" } else { "other" };
            for (name, now) in threads(pid) {
                let [user, system, sleeps] = now.per_request(then.get(&name), figures.sent);
                if user + system >= 0.05 {
                    println!("      {role} {name:<16}{user:>8.2}{system:>8.2}{sleeps:>8.3}");
                }
            }
        }
    }
    Run { figures, cpu }
}

/// Encodes the command with the given sequence number.
type Request<'a> = &'a dyn Fn(&mut Vec<u8>, u64);

fn main() {
    let (seconds, rounds) = (setting("SECONDS", 5), setting("ROUNDS", 3));
    let clients = setting("CLIENTS", 50) as usize;
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let [a, b, _] = cluster.add_durable_server();
    println!(
        "{:<6}{:<12}{:>12}{:>12}{:>12}{:>12}",
        "", "", "commands/s", "p50", "p99", "cpu"
    );
    let get = |out: &mut Vec<u8>, n| encode(out, &[b"GET", key(n).as_bytes()]);
    let commands: [(&str, Request<'_>); 2] = [("SET", &set), ("GET", &get)];
    for (name, request) in commands {
        let mut runs = [Vec::new(), Vec::new()];
        for _ in 0..rounds {
            let primary = cluster.primary();
            let other = if primary == a { b } else { a };
            for (at, runs) in [primary, other].into_iter().zip(&mut runs) {
                let spec = Spec {
                    port: cluster.port(at),
                    connections: clients,
                    warm_up: Duration::from_secs(1),
                    duration: Duration::from_secs(seconds),
                    request,
                    replies: 1,
                };
                runs.push(run(&cluster, [a, b], at, &spec));
            }
        }
        let [direct, passed] = runs.map(|runs| median_by(runs, |run| run.cpu));
        for (way, run) in [("direct", &direct), ("passed on", &passed)] {
            println!(
                "{name:<6}{way:<12}{:>12.0}{:>12}{:>12}{:>9.2} us",
                run.figures.per_second(),
                ms(run.p50()),
                ms(percentile(&run.figures.latencies, 99.0)),
                run.cpu,
            );
            if let Some(error) = &run.figures.first_error {
                println!("      {} errors, the first: {error}", run.figures.errors);
            }
        }
        let (cpu, more) = (
            passed.cpu / direct.cpu,
            passed.p50().saturating_sub(direct.p50()),
        );
        println!("{name:<6}{cpu:.2} times the CPU time, {} more\n", ms(more),);
    }
}
