//! How fast a node replays its log at startup, and how much memory a witness uses in a shard with a
//! large data set.

use std::time::{Duration, Instant};

use crate::support::harness::Client;
use crate::support::process::resident_bytes;
use crate::support::report::{Metric, Report};
use crate::support::servers::new_cluster;
use crate::support::{file_bytes, pipe, setting, until};

const METHOD: &str = "Values of 1 KiB.";

pub fn log(report: &mut Report) {
    report.table("Log replay", METHOD, &["Holdfast"]);
    let mut cluster = new_cluster();
    let node = cluster.add_node(&["durability quorum", "raft-log-max-bytes 16gb"]);
    let port = cluster.port(node);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    cluster.wait_healthy();
    fill(port);
    cluster.kill(node);
    let gib = file_bytes(cluster.node_dir(node)) as f64 / f64::from(1 << 30);
    let begin = Instant::now();
    cluster.spawn(node);
    until(|| {
        let client = Client::connect_within(port, Duration::from_secs(5));
        let reply = client.and_then(|mut client| client.try_run("GET key:0"));
        reply.is_ok_and(|reply| reply.as_bytes().is_some())
    });
    let seconds = begin.elapsed().as_secs_f64();
    let metrics = [Metric("restart", "s"), Metric("restart per GiB", "s")];
    let case = format!("{gib:.2} GiB of log");
    report.rows(&case, metrics, &[[seconds, seconds / gib]]);
}

pub fn witness(report: &mut Report) {
    report.table("Memory of a witness", METHOD, &["witness", "data node"]);
    let mut cluster = new_cluster();
    let [_, _, witness] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let mut row = |case| {
        let sizes = [witness, primary].map(|node| resident_bytes(cluster.pid(node)) as f64 / 1e6);
        report.row(case, Metric("resident memory", "MB"), &sizes);
    };
    row("empty");
    fill(cluster.port(primary));
    row("full");
}

fn fill(port: u16) {
    let keys = setting("MEGABYTES", 1024) * 1024;
    pipe::send_all(port, 200, 0..keys, |pipe, n| {
        pipe.push(&[b"SET", format!("key:{n}").as_bytes(), &[b'v'; 1024]]);
    });
}
