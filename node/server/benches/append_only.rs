//! Benchmarks the append-only file against Valkey: write throughput and the cost of a rewrite.
//!
//! `cargo bench -p holdfast-server --bench append_only`
//!
//! `PART` is a comma-separated list of the parts to run:
//! - `writes`: `SET` of 100 bytes with `appendfsync always` and `everysec`, with 1 and 50 clients.
//!   The servers are measured alternately. Reports the median of `ROUNDS` (3) rounds of `MILLIS`
//!   (2000) ms.
//! - `rewrite`: `BGREWRITEAOF` of `KEYS` (5000000) keys under a load of `WRITES` (20000) writes per
//!   second.
//!
//! A full run takes about three minutes. Data files are stored on the workspace's disk. Prints
//! tables and plots all ratios in `append_only.svg`.

use holdfast_benchmarks as support;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use holdfast_bench::compare::{self, Figure, Side};
use holdfast_bench::plan::{Load, Pace, Until};
use holdfast_bench::report::{grouped, latency};
use holdfast_bench::server::Identity;
use support::beside::{while_loaded, while_pinged};
use support::figures::{Figures, NAMES};
use support::harness::{Cluster, NodeRef};
use support::process::proportional_bytes;
use support::{is_wanted, loads, programs, progress, setting, until, valkey_server, version};

fn main() {
    println!("Holdfast vs. {}", version(&valkey_server()));
    let mut figures = Figures::default();
    if is_wanted("writes") {
        writes(&mut figures);
    }
    if is_wanted("rewrite") {
        rewrite(&mut figures);
    }
    figures.draw("append_only");
}

/// Adds a standalone server with automatic AOF rewrites disabled.
fn add(cluster: &mut Cluster, program: PathBuf) -> NodeRef {
    let config = [
        "cluster-enabled no",
        "save \"\"",
        "appendonly yes",
        "auto-aof-rewrite-percentage 0",
    ];
    cluster.add_program(program, &config, false)
}

fn writes(figures: &mut Figures) {
    figures.table("Writes with an append-only file");
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let nodes = programs().map(|program| add(&mut cluster, program));
    cluster.start_all();
    let work = loads::work(&[("set", 1)], 100, 100_000);
    let rounds = setting("ROUNDS", 3) as usize;
    let mut live = loads::live();
    for (policy, clients) in [
        ("always", 1),
        ("always", 50),
        ("everysec", 1),
        ("everysec", 50),
    ] {
        let load = Load {
            clients,
            until: Until::Time(Duration::from_millis(setting("MILLIS", 2000))),
            warm_up: Duration::from_millis(300),
            ..Load::default()
        };
        let sides = [0, 1].map(|side| {
            let node = nodes[side];
            let mut client = cluster.client(node);
            client.ok(&format!("CONFIG SET appendfsync {policy}"));
            Side {
                plan: loads::plan(cluster.port(node), &load, &work),
                identity: Identity {
                    name: NAMES[side].to_owned(),
                    pid: Some(cluster.pid(node)),
                },
            }
        });
        let comparison = compare::compare([&sides[0], &sides[1]], rounds, &mut live);
        live.clear();
        let comparison = comparison.expect("both servers answer");
        for (side, name) in NAMES.iter().enumerate() {
            let errors = comparison.whole(side).errors;
            assert!(errors.is_empty(), "{name}: {errors:?}");
        }
        let medians = |figure: Option<Figure>| {
            let figure = figure.expect("every round has it");
            figure.sides.map(|side| side.median)
        };
        let name = match clients {
            1 => format!("{policy}, 1 client"),
            _ => format!("{policy}, {clients} clients"),
        };
        let rates = medians(comparison.throughput());
        figures.row(&name, rates, |rate| format!("{}/s", grouped(rate)));
        let waits = medians(comparison.latency_us(99.0));
        figures.row(&format!("{name}, p99"), waits, |us| latency(us * 1000.0));
    }
}

fn rewrite(figures: &mut Figures) {
    let keys = setting("KEYS", 5_000_000);
    let rate = setting("WRITES", 20_000) as f64;
    figures.table(&format!(
        "BGREWRITEAOF of {} keys at {} writes per second",
        grouped(keys as f64),
        grouped(rate)
    ));
    let load = Load {
        pace: Pace::Open {
            rate,
            random: false,
        },
        until: Until::Time(Duration::from_secs(900)),
        warm_up: Duration::from_millis(300),
        ..Load::default()
    };
    let work = loads::work(&[("set", 1)], 32, keys);
    let sides = programs().map(|program| {
        let mut cluster = Cluster::in_dir(&support::output_dir());
        let node = add(&mut cluster, program);
        cluster.start(node);
        let (port, pid) = (cluster.port(node), cluster.pid(node));
        loads::fill(port, &work);
        let plan = loads::plan(port, &load, &work);
        progress("rewriting");
        let (took, [longest]) = while_loaded(&plan, || {
            while_pinged([port], || rewrite_once(&cluster, node, || {}))
        });
        // Sampling a process's memory stalls it for milliseconds, so memory is measured during a
        // second rewrite.
        progress("rewriting again, for the memory");
        let resting = proportional_bytes(pid);
        let mut peak = resting;
        while_loaded(&plan, || {
            rewrite_once(&cluster, node, || peak = peak.max(proportional_bytes(pid)))
        });
        (took, longest, (peak - resting) as f64 / f64::from(1 << 20))
    });
    let [
        (our_time, our_ping, our_mib),
        (their_time, their_ping, their_mib),
    ] = sides;
    figures.times("rewrite duration", [our_time, their_time]);
    figures.times("longest PING", [our_ping, their_ping]);
    figures.row("memory above idle", [our_mib, their_mib], |mib| {
        format!("{mib:.1} MiB")
    });
}

/// Runs `BGREWRITEAOF` and returns its duration. Calls `look` on each poll for completion.
fn rewrite_once(cluster: &Cluster, node: NodeRef, mut look: impl FnMut()) -> Duration {
    let mut client = cluster.client(node);
    let begin = Instant::now();
    client.run("BGREWRITEAOF");
    until(|| {
        look();
        let mut is_over = |field| client.info("persistence", field).as_deref() == Some("0");
        is_over("aof_rewrite_in_progress") && is_over("aof_rewrite_scheduled")
    });
    let took = begin.elapsed();
    let status = client.info("persistence", "aof_last_bgrewrite_status");
    assert_eq!(status.as_deref(), Some("ok"), "the rewrite has failed");
    took
}
