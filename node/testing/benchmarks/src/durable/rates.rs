//! Throughput, CPU time and memory, without delays between the nodes.

use std::process::{Command, Stdio};
use std::time::Duration;

use super::{ROUNDS, wait};
use crate::support::harness::cluster::free_port;
use crate::support::harness::{Client, text};
use crate::support::load::{self, Measurement};
use crate::support::process::{Process, anonymous_bytes, resident_bytes};
use crate::support::report::{CPU, Metric, RATE, Report};
use crate::support::round_duration;
use crate::support::servers::{STANDALONE, holdfast_tool, new_cluster};

const METHOD: &str = "50 clients, and values of 100 bytes.";

/// Runs 50 clients, and observes the processes `pids`.
pub fn load(port: u16, pids: &[u32], command: &str, depth: usize, time: Duration) -> Measurement {
    let load = load::timed(50, depth, Duration::ZERO, time);
    let work = load::work(&[(command, 1)], 100, 100_000);
    load::measure(&load::plan(port, &load, &work), pids)
}

pub fn pipeline(report: &mut Report) {
    report.table("Pipelined writes", METHOD, &["durable", "no persistence"]);
    let mut cluster = new_cluster();
    cluster.add_durable_server();
    let nodes = [cluster.primary(), cluster.add_node(&STANDALONE)];
    cluster.start_all();
    let metrics = [
        RATE,
        Metric("p99.9", "ms"),
        Metric("longest", "ms"),
        Metric("primary's CPU time", "µs"),
    ];
    report.medians("`SET`, depth 16", metrics, ROUNDS, |side| {
        let (port, pid) = (cluster.port(nodes[side]), cluster.pid(nodes[side]));
        // Long enough to include snapshots and the removal of segments.
        let result = load(port, &[pid], "set", 16, round_duration() * 8);
        let [tail, longest] = [99.9, 100.0].map(|percent| result.latency_ms(percent));
        [result.per_second(), tail, longest, result.cpu_us()]
    });
}

/// Compares the CPU time of `pids` per command that is sent to each of the two ports.
fn compare_cpu(report: &mut Report, ports: [u16; 2], pids: [u32; 2]) {
    load::fill(ports[1], &load::work(&[("get", 1)], 100, 100_000));
    for (command, depth) in [("get", 1), ("set", 1), ("get", 16), ("set", 16)] {
        let case = format!("`{}`, depth {depth}", command.to_uppercase());
        report.medians(&case, [CPU], ROUNDS, |side| {
            [load(ports[side], &pids, command, depth, round_duration()).cpu_us()]
        });
    }
}

pub fn forwarding(report: &mut Report) {
    report.table("Forwarding", METHOD, &["through the replica", "direct"]);
    let mut cluster = new_cluster();
    let [a, b, _] = cluster.add_durable_server();
    let nodes = if cluster.primary() == a {
        [b, a]
    } else {
        [a, b]
    };
    compare_cpu(
        report,
        nodes.map(|it| cluster.port(it)),
        nodes.map(|it| cluster.pid(it)),
    );
    assert_eq!(cluster.primary(), nodes[1], "the primary has changed");
}

/// Starts a proxy, and returns it with its port once it accepts writes.
pub fn start_proxy(arguments: &[String]) -> (Process, u16) {
    let port = free_port();
    let mut command = Command::new(holdfast_tool());
    command.arg("proxy");
    command.args(arguments);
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
    (proxy, port)
}

pub fn proxy(report: &mut Report) {
    report.table("Proxy", METHOD, &["proxy", "direct"]);
    let mut cluster = new_cluster();
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let (proxy, port) = start_proxy(&nodes.map(|node| format!("127.0.0.1:{}", cluster.port(node))));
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
    let metrics = [
        Metric("resident memory", "MB"),
        Metric("without the executable's shared pages", "MB"),
    ];
    report.rows("1,000 idle clients", metrics, &[proxied, direct]);
    compare_cpu(report, ports, pids);
}
