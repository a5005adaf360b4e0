//! The measurements. The servers take turns, so that changes in the machine's speed affect all
//! alike.

use std::time::Duration;

use holdfast_bench::plan::{Load, Until, Work};
use holdfast_bench::report::grouped;
use holdfast_bench::run::{self, Unwatched};
use holdfast_benchmarks::data_sets::{DATA_SETS, FULL_SIZE, bytes_each};
use holdfast_benchmarks::durable::Deployment;
use holdfast_benchmarks::failover::{NODE_TIMEOUT_MS, Shard, WRITERS};
use holdfast_benchmarks::harness::{Cluster, NodeRef};
use holdfast_benchmarks::process::cpu_time;
use holdfast_benchmarks::{
    STANDALONE, loads, median_by, output_dir, percentile, setting, snapshot,
};

use crate::Programs;
use crate::table::{Metric, Table};

const RATE: Metric = Metric::new("throughput", "1/s");
const CPU: Metric = Metric::new("CPU time per command", "µs");
const P99: Metric = Metric::new("p99 latency", "ms");

const TOO_SHORT: &str = "no command completed within a round: increase MILLIS";

fn rounds() -> u64 {
    setting("ROUNDS", 5).max(1)
}

fn round_duration() -> Duration {
    Duration::from_millis(setting("MILLIS", 1000))
}

fn keys() -> u64 {
    setting("KEYS", FULL_SIZE)
}

/// One standalone node of each server, not yet started.
fn standalone(programs: &Programs) -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::in_dir(&output_dir());
    let add = |program| cluster.add_program(program, &STANDALONE, false);
    let nodes = programs.clone().map(add);
    (cluster, nodes)
}

/// Measures the servers in turns, and adds a row of medians for each metric.
fn add_medians<const N: usize>(
    table: &mut Table,
    case: &str,
    metrics: [Metric; N],
    mut measure: impl FnMut(usize) -> [f64; N],
) {
    let rounds: Vec<_> = (0..rounds()).map(|_| [0, 1, 2].map(&mut measure)).collect();
    for (column, metric) in metrics.into_iter().enumerate() {
        let median = |server: usize| {
            let values = rounds.iter().map(|round| round[server][column]);
            median_by(values.collect(), |value| *value)
        };
        table.row(case, metric, [0, 1, 2].map(median));
    }
}

pub fn throughput(programs: &Programs) -> Table {
    let method = format!(
        "Standalone servers with one thread and no persistence. 50 clients, 100,000 keys, values of \
         64 bytes. Medians of {} rounds of {:?}.",
        rounds(),
        round_duration()
    );
    let mut table = Table::new("Commands", method);
    let (mut cluster, nodes) = standalone(programs);
    cluster.start_all();
    let work = |command| loads::work(&[(command, 1)], 64, 100_000);
    for node in nodes {
        loads::fill(cluster.port(node), &work("get"));
    }
    for (command, pipeline) in [("get", 1), ("set", 1), ("get", 16), ("set", 16)] {
        let load = Load {
            pipeline,
            until: Until::Time(round_duration()),
            ..Load::default()
        };
        let case = format!("`{}`, pipeline depth {pipeline}", command.to_uppercase());
        add_medians(&mut table, &case, [RATE, CPU], |server| {
            rate_and_cpu(&cluster, nodes[server], &load, &work(command))
        });
    }
    table
}

fn rate_and_cpu(cluster: &Cluster, node: NodeRef, load: &Load, work: &Work) -> [f64; 2] {
    let plan = loads::plan(cluster.port(node), load, work);
    let before = cpu_time(cluster.pid(node));
    let outcome = run::run(&plan, &mut Unwatched).expect("the server answers");
    let used = cpu_time(cluster.pid(node)) - before;
    let errors = &outcome.tally.errors;
    assert!(errors.is_empty(), "{errors:?}");
    assert!(outcome.tally.done() > 0, "{TOO_SHORT}");
    let cpu_us = used.as_secs_f64() * 1e6 / outcome.tally.done() as f64;
    [outcome.per_second(), cpu_us]
}

pub fn durable(programs: &Programs) -> Table {
    let method = format!(
        "`SET` of 100 bytes. Holdfast: two data nodes and a witness, `durability quorum`. Valkey and \
         Redis: a primary and a replica with `appendfsync always`, and `WAIT 1` after each write. CPU \
         time is that of all nodes. Medians of {} rounds of {:?}.",
        rounds(),
        round_duration()
    );
    let mut table = Table::new("Durable writes", method);
    let mut deployments = [
        Deployment::holdfast(),
        Deployment::replicated(&programs[1]),
        Deployment::replicated(&programs[2]),
    ];
    for (case, clients) in [("1 client", 1), ("50 clients", 50), ("500 clients", 500)] {
        add_medians(&mut table, case, [RATE, P99, CPU], |server| {
            let duration = round_duration();
            let (figures, cpu_us) = deployments[server].write(clients, duration / 4, duration);
            assert_eq!(figures.first_error, None);
            assert!(figures.requests > 0, "{TOO_SHORT}");
            let p99 = percentile(&figures.latencies, 99.0);
            [figures.per_second(), p99.as_secs_f64() * 1e3, cpu_us]
        });
    }
    table
}

pub fn failover(programs: &Programs) -> Table {
    const GAP: Metric = Metric::new("time without writes", "ms");
    let kills = setting("KILLS", 5).max(1);
    let method = format!(
        "`kill -9` of a primary while {WRITERS} clients write, {kills} times. Holdfast: a durable shard \
         with default timeouts; every acknowledged write is read back. Valkey and Redis: a cluster of \
         three primaries and a replica, with `cluster-node-timeout {NODE_TIMEOUT_MS}` instead of the \
         default 15000."
    );
    let gaps_ms = [0, 1, 2].map(|server| {
        let is_holdfast = server == 0;
        let mut shard = match is_holdfast {
            true => Shard::holdfast(),
            false => Shard::replicated(&programs[server]),
        };
        let kill = |_| {
            let (gap, report) = shard.kill_primary();
            // Check only Holdfast: the other servers replicate asynchronously and may lose
            // acknowledged writes.
            if is_holdfast {
                report.assert_nothing_lost(&mut shard.cluster.router());
            }
            gap.as_secs_f64() * 1e3
        };
        let mut gaps: Vec<f64> = (0..kills).map(kill).collect();
        gaps.sort_by(f64::total_cmp);
        gaps
    });
    let mut table = Table::new("Failover", method);
    for (case, percent) in [("median", 50.0), ("longest", 100.0)] {
        let values = gaps_ms.each_ref().map(|gaps| percentile(gaps, percent));
        table.row(case, GAP, values);
    }
    table
}

pub fn memory(programs: &Programs) -> Table {
    const SETS: [&str; 4] = [
        "string 32 B",
        "string 32 B, TTL",
        "hash of 10",
        "sorted set of 100",
    ];
    let method = format!(
        "Growth of resident memory. The string data sets have {} keys of 16 bytes.",
        grouped(keys() as f64)
    );
    let mut table = Table::new("Memory", method);
    let (mut cluster, nodes) = standalone(programs);
    for name in SETS {
        let set = DATA_SETS.iter().find(|set| set.name == name).expect(name);
        let bytes = nodes.map(|node| bytes_each(&mut cluster, node, set, keys()));
        table.row(name, Metric::new("memory per key", "bytes"), bytes);
    }
    table
}

pub fn bgsave(programs: &Programs) -> Table {
    let method = "Saving under 50,000 writes per second. Memory includes child processes.";
    let mut table = Table::new("BGSAVE", method.to_owned());
    let (mut cluster, nodes) = standalone(programs);
    let saves = nodes.map(|node| {
        cluster.start(node);
        let save = snapshot::measure(&cluster, node, keys());
        cluster.kill(node);
        save
    });
    let (case, saves) = (format!("{} keys", grouped(keys() as f64)), saves.each_ref());
    let extra = saves.map(|save| save.extra_percent());
    table.row(&case, Metric::new("additional memory", "%"), extra);
    let seconds = saves.map(|save| save.took.as_secs_f64());
    table.row(&case, Metric::new("duration", "s"), seconds);
    let longest = saves.map(|save| save.latency_ms(100.0));
    table.row(&case, Metric::new("longest write", "ms"), longest);
    table
}
