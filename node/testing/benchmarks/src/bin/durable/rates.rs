//! Throughput, CPU time and memory, without delays between the nodes.

use std::process::{Command, Stdio};
use std::time::Duration;

use holdfast_bench::plan::{Load, Until};
use holdfast_bench::run::{self, Outcome, Unwatched};
use holdfast_benchmarks::durable::Deployment;
use holdfast_benchmarks::harness::cluster::{free_port, server_program};
use holdfast_benchmarks::harness::{Client, Cluster, text};
use holdfast_benchmarks::process::{anonymous_bytes, cpu_time, resident_bytes};
use holdfast_benchmarks::{
    STANDALONE, loads, median_by, output_dir, percentile, setting, valkey_server,
};

use crate::{Process, round_duration, row, table, wait};

const TOO_SHORT: &str = "no command completed within a round: increase MILLIS";

/// Measures sides 0 and 1 in turns. Prints the medians of each metric, and their ratio.
pub fn compare<const N: usize>(
    case: &str,
    metrics: [&str; N],
    mut measure: impl FnMut(usize) -> [f64; N],
) {
    let rounds = 0..setting("ROUNDS", 3).max(1);
    let rounds: Vec<_> = rounds.map(|_| [0, 1].map(&mut measure)).collect();
    for (column, metric) in metrics.into_iter().enumerate() {
        let [ours, peer] = [0, 1].map(|side| {
            let values = rounds.iter().map(|round| round[side][column]);
            median_by(values.collect(), |value| *value)
        });
        row(&format!("{case}: {metric}"), &[ours, peer, ours / peer]);
    }
}

/// Runs 50 clients. Also returns the CPU time of `pids` per command, in microseconds.
pub fn load(
    port: u16,
    pids: &[u32],
    command: &str,
    pipeline: usize,
    time: Duration,
) -> (Outcome, f64) {
    let load = Load {
        pipeline,
        until: Until::Time(time),
        warm_up: Duration::ZERO,
        ..Load::default()
    };
    let plan = loads::plan(port, &load, &loads::work(&[(command, 1)], 100, 100_000));
    let used = || pids.iter().map(|pid| cpu_time(*pid)).sum::<Duration>();
    let before = used();
    let outcome = run::run(&plan, &mut Unwatched).expect("the server answers");
    let tally = &outcome.tally;
    assert!(tally.errors.is_empty(), "{:?}", tally.errors);
    assert!(tally.done() > 0, "{TOO_SHORT}");
    let cpu_us = (used() - before).as_secs_f64() * 1e6 / tally.done() as f64;
    (outcome, cpu_us)
}

pub fn pipeline() {
    table("Pipelined writes", &["durable", "no persistence", "ratio"]);
    let mut cluster = Cluster::in_dir(&output_dir());
    cluster.add_durable_server();
    let nodes = [cluster.primary(), cluster.add_node(&STANDALONE)];
    cluster.start_all();
    let metrics = [
        "throughput (1/s)",
        "p99.9 (ms)",
        "longest (ms)",
        "primary's CPU time (µs)",
    ];
    compare("`SET`, depth 16", metrics, |side| {
        let (port, pid) = (cluster.port(nodes[side]), cluster.pid(nodes[side]));
        // Long enough to include snapshots and the removal of segments.
        let (outcome, cpu_us) = load(port, &[pid], "set", 16, round_duration() * 8);
        let latency = outcome.tally.total().latency;
        let [tail, longest] = [latency.percentile(99.9), latency.max()].map(|ns| ns as f64 / 1e6);
        [outcome.per_second(), tail, longest, cpu_us]
    });
}

pub fn clients() {
    table(
        "Writes without pipelining",
        &["Holdfast", "Valkey", "ratio"],
    );
    let mut deployments = [
        Deployment::holdfast(),
        Deployment::replicated(&valkey_server()),
    ];
    // A new Valkey replica receives no writes until its first periodic acknowledgement.
    deployments[1].write(1, Duration::ZERO, Duration::from_secs(1));
    for (case, clients) in [("1 client", 1), ("50 clients", 50), ("300 clients", 300)] {
        compare(case, ["throughput (1/s)", "p99 (ms)"], |side| {
            let time = round_duration();
            let (figures, _) = deployments[side].write(clients, time / 4, time);
            assert_eq!(figures.first_error, None);
            assert!(figures.requests > 0, "{TOO_SHORT}");
            let p99 = percentile(&figures.latencies, 99.0);
            [figures.per_second(), p99.as_secs_f64() * 1e3]
        });
    }
}

/// Compares the CPU time of `pids` per command that is sent to each of the two ports.
fn compare_cpu(ports: [u16; 2], pids: [u32; 2]) {
    loads::fill(ports[1], &loads::work(&[("get", 1)], 100, 100_000));
    for (command, depth) in [("get", 1), ("set", 1), ("get", 16), ("set", 16)] {
        let case = format!("`{}`, depth {depth}", command.to_uppercase());
        compare(&case, ["CPU time (µs)"], |side| {
            [load(ports[side], &pids, command, depth, round_duration()).1]
        });
    }
}

pub fn forwarding() {
    table("Forwarding", &["through the replica", "direct", "ratio"]);
    let mut cluster = Cluster::in_dir(&output_dir());
    let [a, b, _] = cluster.add_durable_server();
    let nodes = if cluster.primary() == a {
        [b, a]
    } else {
        [a, b]
    };
    compare_cpu(
        nodes.map(|it| cluster.port(it)),
        nodes.map(|it| cluster.pid(it)),
    );
    assert_eq!(cluster.primary(), nodes[1], "the primary has changed");
}

pub fn proxy() {
    table("Proxy", &["proxy", "direct", "ratio"]);
    let mut cluster = Cluster::in_dir(&output_dir());
    let nodes = cluster.add_durable_server();
    let (primary, port) = (cluster.primary(), free_port());
    let mut command = Command::new(server_program().with_file_name("holdfast"));
    command.arg("proxy");
    command.args(nodes.map(|node| format!("127.0.0.1:{}", cluster.port(node))));
    command.args(["--port", &port.to_string()]);
    let mut proxy = Process(
        command
            .stdout(Stdio::null())
            .spawn()
            .expect("the proxy starts"),
    );
    wait("the proxy", || {
        assert_eq!(
            proxy.0.try_wait().expect("waitpid"),
            None,
            "the proxy has exited"
        );
        text(&Client::connect(port).ok()?.try_run("SET key value").ok()?)
    });
    let (ports, pids) = (
        [port, cluster.port(primary)],
        [proxy.0.id(), cluster.pid(primary)],
    );
    // The primary goes first, so that its figure includes no state for the proxy's clients.
    let [direct, proxied] = [1, 0].map(|side| {
        let connect = |_| {
            let mut client = Client::connect(ports[side]).expect("a connection");
            assert_eq!(client.ask("GET key"), "value");
            client
        };
        let _idle: Vec<Client> = (0..1000).map(connect).collect();
        std::thread::sleep(round_duration());
        [resident_bytes, anonymous_bytes].map(|bytes| bytes(pids[side]) as f64 / 1e6)
    });
    let names = [
        "1,000 idle clients: resident memory (MB)",
        "… without the executable's shared pages (MB)",
    ];
    for (at, name) in names.into_iter().enumerate() {
        row(name, &[proxied[at], direct[at], proxied[at] / direct[at]]);
    }
    compare_cpu(ports, pids);
}
