//! Throughput, in rounds that alternate between the server and its baseline.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_benchmarks::generator::Spec;
use holdfast_benchmarks::{durable, median_by, setting};

use crate::row;
use crate::server::Server;

pub fn durable_set(programs: &[PathBuf]) {
    let servers: Vec<_> = programs.iter().map(|it| Server::start(it)).collect();
    let servers: Vec<_> = servers.iter().collect();
    compare("durable `SET`", &servers, 50, &durable::set);
}

/// Prints a row with each server's median rate, and the CPU time of its nodes per request.
pub fn compare(
    name: &str,
    servers: &[&Server],
    connections: usize,
    request: &dyn Fn(&mut Vec<u8>, u64),
) {
    let duration = Duration::from_millis(setting("MILLIS", 1000));
    let mut rounds = vec![Vec::new(); servers.len()];
    for round in 0..setting("ROUNDS", 10) as usize {
        for turn in 0..servers.len() {
            let at = (round + turn) % servers.len();
            let cluster = &servers[at].cluster;
            let pids: Vec<_> = cluster.nodes().map(|node| cluster.pid(node)).collect();
            let spec = Spec {
                port: cluster.port(servers[at].settle()[0]),
                connections,
                warm_up: duration / 5,
                duration,
                request,
                replies: 1,
            };
            let (figures, cpu) = durable::measured(&pids, &spec);
            assert_eq!(figures.first_error, None, "{name}");
            rounds[at].push((figures.per_second(), cpu));
        }
    }
    let medians: Vec<_> = rounds
        .iter()
        .map(|all| median_by(all.clone(), |it| it.0))
        .collect();
    let show = |(rate, cpu): (f64, f64)| format!("{rate:.0} per second ({cpu:.1} µs of CPU each)");
    let mut result = show(medians[0]);
    if let [ours, baseline] = medians[..] {
        let pairs = rounds[0].iter().zip(&rounds[1]);
        let ratios = pairs.map(|(ours, baseline)| ours.0 / baseline.0);
        let (low, high) = (
            ratios.clone().fold(f64::MAX, f64::min),
            ratios.fold(0.0, f64::max),
        );
        result += &format!(
            "; baseline {}; ratio {:.3} (rounds: {low:.2} to {high:.2})",
            show(baseline),
            ours.0 / baseline.0
        );
    }
    row(
        &format!("{name}, {connections} clients"),
        &result,
        "ratio at least 0.97",
    );
}
