//! The headline figures of Holdfast, Valkey and Redis.

pub mod churn;
pub mod failover;
pub mod snapshot;

use std::path::PathBuf;
use std::time::Duration;

use holdfast_bench::report::grouped;

use crate::support::data_sets::{DATA_SETS, bytes_each, durable_set, keys};
use crate::support::harness::client::encode;
use crate::support::report::{CPU, Metric, P99, RATE, Report};
use crate::support::servers::{self, Pair, new_cluster, pids, redis_server, standalone};
use crate::support::{load, round_duration, setting};

/// The names of the [`programs`].
const NAMES: [&str; 3] = ["Holdfast", "Valkey", "Redis"];
const ROUNDS: u64 = 5;

fn programs() -> [PathBuf; 3] {
    let [holdfast, valkey] = servers::programs();
    [holdfast, valkey, redis_server()]
}

fn describe_rounds() -> String {
    let (rounds, time) = (setting("ROUNDS", ROUNDS), round_duration());
    format!("Medians of {rounds} rounds of {time:?}.")
}

pub fn throughput(report: &mut Report) {
    let method = "Standalone servers with one thread and no persistence. 50 clients, 100,000 keys, \
                  values of 64 bytes.";
    report.table(
        "Commands",
        &format!("{method} {}", describe_rounds()),
        &NAMES,
    );
    let (mut cluster, nodes) = standalone(programs(), &[]);
    cluster.start_all();
    let work = |command| load::work(&[(command, 1)], 64, 100_000);
    for node in nodes {
        load::fill(cluster.port(node), &work("get"));
    }
    for (command, pipeline) in [("get", 1), ("set", 1), ("get", 16), ("set", 16)] {
        let load = load::timed(50, pipeline, Duration::ZERO, round_duration());
        let case = format!("`{}`, pipeline depth {pipeline}", command.to_uppercase());
        report.medians(&case, [RATE, CPU], ROUNDS, |side| {
            let plan = load::plan(cluster.port(nodes[side]), &load, &work(command));
            let result = load::measure(&plan, &[cluster.pid(nodes[side])]);
            [result.per_second(), result.cpu_us()]
        });
    }
}

/// Measures writes that are on two disks before they are acknowledged.
pub fn durable(report: &mut Report) {
    let method = format!(
        "`SET` of 100 bytes. Holdfast: two data nodes and a witness, `durability quorum`. Valkey and \
         Redis: a primary and a replica with `appendfsync always`, and `WAIT 1` after each write. CPU \
         time is that of all nodes. {}",
        describe_rounds()
    );
    report.table("Durable writes", &method, &NAMES);
    let mut shard = new_cluster();
    shard.add_durable_shard();
    let [_, others @ ..] = programs();
    let pairs = others.map(|program| {
        let pair = Pair::start(program, &["appendonly yes", "appendfsync always"]);
        pair.link();
        servers::wait_streaming(pair.ports());
        pair
    });
    let set = load::encoded(durable_set);
    let set_and_wait = load::encoded(|out, n| {
        durable_set(out, n);
        encode(out, &[b"WAIT", b"1", b"0"]);
        2
    });
    for (case, clients) in [("1 client", 1), ("50 clients", 50), ("500 clients", 500)] {
        let load = load::timed(clients, 1, round_duration() / 4, round_duration());
        report.medians(case, [RATE, P99, CPU], ROUNDS, |side| {
            let (primary, cluster, work) = match side.checked_sub(1).map(|it| &pairs[it]) {
                None => (shard.primary_of(0), &shard, &set),
                Some(pair) => (pair.nodes[0], &pair.cluster, &set_and_wait),
            };
            let plan = load::plan(cluster.port(primary), &load, work);
            let result = load::measure(&plan, &pids(cluster));
            // Discard the result by panicking unless the server is still healthy after the load.
            assert_eq!(cluster.client(primary).ask("PING"), "PONG");
            [
                result.per_second(),
                result.latency_ms(99.0),
                result.cpu_us(),
            ]
        });
    }
}

pub fn memory(report: &mut Report) {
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
    report.table("Memory", &method, &NAMES);
    let (mut cluster, nodes) = standalone(programs(), &[]);
    for name in SETS {
        let set = DATA_SETS.iter().find(|set| set.name == name).expect(name);
        let bytes = nodes.map(|node| bytes_each(&mut cluster, node, set));
        report.row(name, Metric("memory per key", "bytes"), &bytes);
    }
}
