//! The benchmark runner, which `.ci/bench` builds and starts.
//!
//! Its arguments name parts (`large/knn`) or whole groups (`large`). It prints Markdown tables on
//! standard output, and writes SVG charts to `target/bench`. It measures the `holdfast-server` and
//! `holdfast` in its own directory. `docs/internals/benchmarks.md` lists the parts and their
//! variables.

mod append_only;
mod cloud;
mod cluster;
mod commands;
mod durable;
mod headline;
mod large;
mod modules;
mod network;
mod recovery;
mod replication;
mod reshard;
mod search;
mod support;
mod tiering;
mod types;

use std::process::ExitCode;
use std::time::Instant;

use support::report::Report;
use support::{is_wanted, isolation, process, progress, selects, setting, setup};

/// The names of one or more parts, and the function that measures them. Parts that share a data set
/// also share a function, which asks [`is_wanted`] for each.
type Parts = (&'static str, fn(&mut Report));

const PARTS: &[Parts] = &[
    ("headline/throughput", headline::throughput),
    ("headline/commands", commands::run),
    ("headline/durable", headline::durable),
    ("headline/failover", headline::failover::run),
    ("headline/memory", headline::memory),
    ("headline/churn", headline::churn::run),
    ("headline/bgsave", headline::snapshot::run),
    ("cloud/writes", cloud::writes),
    ("cloud/stalls", cloud::stalls),
    ("cloud/snapshots", cloud::snapshots),
    (
        "tiering/reads tiering/latency tiering/hot",
        tiering::plain::measure,
    ),
    ("tiering/off", tiering::plain::off),
    ("tiering/restart tiering/writes", tiering::durable::measure),
    ("tiering/catchup", tiering::durable::catch_up),
    ("large/set", large::rates::durable_set),
    ("large/restart large/pause", large::keys::measure),
    (
        "large/knn large/index large/rolling large/latency",
        large::documents::measure,
    ),
    ("durable/pipeline", durable::rates::pipeline),
    ("durable/forwarding", durable::rates::forwarding),
    ("durable/proxy", durable::rates::proxy),
    ("durable/links", durable::links::run),
    ("durable/replica", durable::replica_reads::run),
    ("backup/archive", durable::archive::follow),
    ("backup/restore", durable::archive::restore),
    ("backup/changes", durable::changes::changes),
    ("standby/lag", durable::standby::lag),
    ("standby/transfer", durable::standby::transfer),
    ("standby/latency", durable::standby::latency),
    ("standby/switchover", durable::standby::switchover),
    ("reshard/move", reshard::move_slots),
    ("reshard/grow", reshard::grow),
    ("recovery/log", recovery::log),
    ("recovery/witness", recovery::witness),
    ("replication/sync", replication::sync),
    ("replication/cpu", replication::cpu),
    ("replication/lag", replication::lag),
    ("replication/handover", replication::handover),
    ("replication/idle", replication::idle),
    ("aof/writes", append_only::writes),
    ("aof/rewrite", append_only::rewrite),
    ("network/mix", network::mix),
    ("network/threads", network::threads),
    ("network/executor", network::executor),
    ("network/connections", network::connections),
    ("network/big", network::big),
    ("network/tls", network::tls),
    ("types/memory", types::memory),
    ("types/copies", types::copies::run),
    ("types/stall", types::stall::run),
    ("cluster/meet", cluster::meet),
    ("cluster/move", cluster::move_slots),
    ("cluster/status", cluster::status),
    ("modules/json", modules::json),
    ("modules/sketches", modules::sketches),
    ("modules/series", modules::series),
    ("search/text", search::text::run),
    ("search/vectors", search::vectors::run),
];

fn main() -> ExitCode {
    let has_cloud = PARTS
        .iter()
        .any(|it| selects("cloud", it.0) && is_wanted(it.0));
    if let Err(reason) = check_settings().and_then(|()| isolation::enter(has_cloud)) {
        eprintln!("{reason}");
        return ExitCode::from(2);
    }
    process::kill_all_on_panic();
    setup::print();
    let begin = Instant::now();
    for (names, measure) in PARTS {
        let Some(name) = names.split(' ').find(|name| is_wanted(name)) else {
            continue;
        };
        progress(name);
        let mut report = Report::default();
        measure(&mut report);
        report.draw(&name.replace('/', "-"));
    }
    eprintln!("  finished after {} s", begin.elapsed().as_secs());
    ExitCode::SUCCESS
}

fn check_settings() -> Result<(), String> {
    let parts: Vec<&str> = PARTS.iter().flat_map(|it| it.0.split(' ')).collect();
    let is_known = |arg: &String| parts.iter().any(|part| selects(arg, part));
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.is_empty() || !args.iter().all(is_known) {
        let usage = "usage: .ci/bench [GROUP|GROUP/PART]...\n\nThe parts are:";
        return Err(format!("{usage}\n  {}", parts.join("\n  ")));
    }
    let counts = [
        "ROUNDS",
        "MILLIS",
        "KILLS",
        "PERCENT",
        "WRITERS",
        "MEGABYTES",
    ];
    match counts.iter().find(|name| setting(name, 1) == 0) {
        Some(name) => Err(format!("{name} must be at least 1")),
        None => Ok(()),
    }
}
