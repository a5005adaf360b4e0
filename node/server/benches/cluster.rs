//! Benchmarks the CPU time that cluster nodes use without clients, compared with Valkey.
//!
//! `cargo bench -p holdfast-server --bench cluster`
//!
//! `PART` is a comma-separated list of the parts to run:
//! - `meet`: `NODES` (100) empty nodes form a cluster with `CLUSTER MEET`, then idle for
//!   `REST_SECONDS` (20).
//! - `move`: migrates `MOVES` (20) slots between shards, one at a time. Runs once with two shards
//!   that each own a contiguous range, and once with alternating slots, as after many migrations.
//!   Holdfast's shards are durable.
//! - `status`: the wall time of `holdfast status` for `NODES` (100) plain primaries, before and
//!   after a tenth of them is stopped with `SIGSTOP`. Valkey is not measured.
//!
//! Prints tables and plots all ratios in `cluster.svg`.

use holdfast_benchmarks as support;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use support::figures::Figures;
use support::harness::Cluster;
use support::harness::client::words;
use support::process::cpu_time;
use support::{is_wanted, programs, progress, setting, until, valkey_server, version};

/// Interval between polls of a node. Polling adds to the measured CPU time.
const PAUSE: Duration = Duration::from_millis(200);

fn main() {
    println!("Holdfast vs. {}", version(&valkey_server()));
    let mut figures = Figures::default();
    if is_wanted("meet") {
        meet(&mut figures);
    }
    if is_wanted("move") {
        move_slots(&mut figures);
    }
    if is_wanted("status") {
        status();
    }
    figures.draw("cluster");
}

/// Returns the total CPU time used by all nodes so far, in seconds.
fn used(cluster: &Cluster) -> f64 {
    let each = cluster.nodes().map(|node| cpu_time(cluster.pid(node)));
    each.sum::<Duration>().as_secs_f64()
}

fn meet(figures: &mut Figures) {
    let count = setting("NODES", 100) as usize;
    let seconds = setting("REST_SECONDS", 20);
    figures.table(&format!("CPU time of {count} nodes"));
    let each = programs().map(|program| {
        progress(&format!("{count} nodes of {} meet", program.display()));
        met(program, count, seconds)
    });
    let of = |part: usize| [each[0][part], each[1][part]];
    figures.row("until all know each other", of(0), |s| format!("{s:.2} s"));
    figures.row("idle, per node", of(1), |part| {
        format!("{:.3} %", part * 100.0)
    });
}

/// Forms a cluster of `count` nodes. Returns the CPU seconds used until all nodes know each other,
/// and the fraction of a core that one idle node uses.
fn met(program: PathBuf, count: usize, seconds: u64) -> [f64; 2] {
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let config = ["save \"\"", "cluster-node-timeout 15000"];
    for _ in 0..count {
        cluster.add_program(program.clone(), &config, false);
    }
    cluster.start_all();
    let begin = used(&cluster);
    let nodes: Vec<_> = cluster.nodes().collect();
    for other in &nodes[1..] {
        cluster.meet(nodes[0], *other);
    }
    for node in &nodes {
        let mut client = cluster.client(*node);
        loop {
            let known = client.ask("CLUSTER NODES");
            if known.matches(" connected").count() == count && !known.contains("handshake") {
                break;
            }
            sleep(PAUSE);
        }
    }
    let met = used(&cluster);
    // Let the cluster settle.
    sleep(Duration::from_secs(3));
    let before = used(&cluster);
    sleep(Duration::from_secs(seconds));
    let rest = (used(&cluster) - before) / seconds as f64 / count as f64;
    [met - begin, rest]
}

fn status() {
    let count = setting("NODES", 100) as u32;
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let config = ["save \"\"", "cluster-node-timeout 15000"];
    let nodes: Vec<_> = (0..count).map(|_| cluster.add_node(&config)).collect();
    cluster.start_all();
    let bound = |index: u32| 16384 * index / count;
    for (index, &node) in (0..).zip(&nodes) {
        cluster.add_slots(node, bound(index), bound(index + 1) - 1);
    }
    cluster.meet_all();
    cluster.wait_healthy();
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.args(["status", "--json", &cluster.port(nodes[0]).to_string()]);
    for stopped in [0, nodes.len() / 10] {
        for &node in nodes.iter().rev().take(stopped) {
            cluster.pause(node, true);
        }
        let run = |_| {
            let started = Instant::now();
            let output = command.output().expect("holdfast runs");
            let json = String::from_utf8_lossy(&output.stdout);
            assert_eq!(json.matches("\"usage\":{").count(), nodes.len() - stopped);
            started.elapsed()
        };
        let slowest = (0..3).map(run).max().unwrap_or_default();
        println!("status of {count} nodes, {stopped} stopped: {slowest:.2?} (slowest of 3)");
    }
}

fn move_slots(figures: &mut Figures) {
    figures.table("CPU time of three nodes per migrated slot");
    let ranges: [Vec<u16>; 2] = [(0..8192).collect(), (8192..16384).collect()];
    let scattered = [0, 1].map(|first| (first..16384).step_by(2).collect());
    for (name, slots) in [("ranges", ranges), ("every other slot", scattered)] {
        progress(&format!("moves of single slots: {name}"));
        let [ours, theirs] = programs();
        let times = [
            moved(ours, "durability quorum", &slots),
            moved(theirs, "save \"\"", &slots),
        ];
        figures.times(name, times);
    }
}

/// Returns the cluster's mean CPU time per migrated slot. The first two shards own `slots`, and
/// slots migrate from the first shard to a third.
fn moved(program: PathBuf, directive: &str, slots: &[Vec<u16>; 2]) -> Duration {
    let count = setting("MOVES", 20) as usize;
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let nodes = [(); 3].map(|()| cluster.add_program(program.clone(), &[directive], false));
    cluster.start_all();
    for (node, slots) in nodes.iter().zip(slots) {
        let all: Vec<String> = slots.iter().map(u16::to_string).collect();
        let command = format!("CLUSTER ADDSLOTS {}", all.join(" "));
        cluster.wait("a primary to take its slots", |cluster| {
            cluster.client(*node).run(&command).is_ok()
        });
    }
    cluster.meet_all();
    cluster.wait_healthy();
    let to = cluster.id(nodes[2]);
    let mut source = cluster.client(nodes[0]);
    let begin = used(&cluster);
    for slot in &slots[0][..count] {
        source.ok(&format!(
            "CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {to}"
        ));
        until(|| {
            let jobs = words(&source.run("CLUSTER GETSLOTMIGRATIONS"));
            assert!(!jobs.contains("failed"), "{jobs}");
            jobs.matches("success").count() > slots[0].iter().position(|s| s == slot).unwrap_or(0)
        });
    }
    Duration::from_secs_f64((used(&cluster) - begin) / count as f64)
}
