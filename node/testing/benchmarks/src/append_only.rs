//! The append-only file, compared with Valkey: write throughput and the cost of a rewrite.

use std::time::Instant;

use crate::support::data_sets::keys;
use crate::support::harness::Client;
use crate::support::load::{self, while_loaded};
use crate::support::probe::while_pinged;
use crate::support::process::proportional_bytes;
use crate::support::report::{Metric, P99, RATE, Report, millis};
use crate::support::servers::{NAMES, connect, is_rewritten, programs, reports, standalone};
use crate::support::{WARM_UP, round_duration, setting, until};

const CONFIG: [&str; 2] = ["appendonly yes", "auto-aof-rewrite-percentage 0"];

pub fn writes(report: &mut Report) {
    report.table("Append-only file", "`SET` of 100 bytes.", &NAMES);
    let (mut cluster, nodes) = standalone(programs(), &CONFIG);
    cluster.start_all();
    let work = load::work(&[("set", 1)], 100, 100_000);
    for policy in ["always", "everysec"] {
        for node in nodes {
            let mut client = cluster.client(node);
            client.ok(&format!("CONFIG SET appendfsync {policy}"));
        }
        for (case, clients) in [("1 client", 1), ("50 clients", 50)] {
            let load = load::timed(clients, 1, WARM_UP, round_duration() * 2);
            report.medians(&format!("`{policy}`, {case}"), [RATE, P99], 3, |side| {
                let plan = load::plan(cluster.port(nodes[side]), &load, &work);
                let result = load::measure(&plan, &[]);
                [result.per_second(), result.latency_ms(99.0)]
            });
        }
    }
}

pub fn rewrite(report: &mut Report) {
    let rate = setting("WRITES", 20_000);
    let method = format!("Rewriting under {rate} writes per second.");
    report.table("BGREWRITEAOF", &method, &NAMES);
    let load = load::paced(50, 1, WARM_UP, rate as f64);
    let work = load::work(&[("set", 1)], 32, keys());
    let (mut cluster, nodes) = standalone(programs(), &CONFIG);
    let columns = nodes.map(|node| {
        cluster.start(node);
        let (port, pid) = (cluster.port(node), cluster.pid(node));
        load::fill(port, &work);
        let (plan, mut client) = (load::plan(port, &load, &work), connect(port));
        let ((seconds, longest), _) = while_loaded(&plan, || {
            while_pinged(port, || rewrite_once(&mut client, || {}))
        });
        // Sampling a process's memory stalls it for milliseconds, so memory is measured during a
        // second rewrite.
        let idle = proportional_bytes(pid);
        let mut peak = idle;
        while_loaded(&plan, || {
            rewrite_once(&mut client, || peak = peak.max(proportional_bytes(pid)))
        });
        cluster.kill(node);
        [seconds, millis(longest), (peak - idle) as f64 / 1e6]
    });
    let metrics = [
        Metric("duration", "s"),
        Metric("longest `PING`", "ms"),
        Metric("memory above idle", "MB"),
    ];
    report.rows(&format!("{} keys", keys()), metrics, &columns);
}

/// Runs `BGREWRITEAOF` and returns its duration in seconds. Calls `look` on each poll for
/// completion.
pub fn rewrite_once(client: &mut Client, mut look: impl FnMut()) -> f64 {
    let begin = Instant::now();
    client.run("BGREWRITEAOF");
    until(|| {
        look();
        is_rewritten(client)
    });
    let took = begin.elapsed();
    let is_ok = reports(client, "persistence", "aof_last_bgrewrite_status", "ok");
    assert!(is_ok, "the rewrite has failed");
    took.as_secs_f64()
}
