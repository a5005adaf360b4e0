//! Durable writes in a model of a cloud, with delayed links and a slow disk for each node.

mod disk;
mod system;

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use holdfast_bench::plan::Load;
use holdfast_bench::run::Outcome;

use crate::durable::relay;
use crate::support::load::{self, while_loaded};
use crate::support::report::{CPU, Metric, P99, RATE, Report};
use crate::support::servers::{pids, redis_server, valkey_server};
use crate::support::{WARM_UP, ms, round_duration, setting};
use disk::{Field, STALL_PERIOD};
use system::{ROUND_TRIP, Role, System, Writes};

const ROUNDS: u64 = 3;
const STALL: Duration = Duration::from_millis(50);
/// How long a load outlasts its event, so that the last delayed writes are counted.
const DRAIN: Duration = Duration::from_millis(50);
const SMALL: Writes = Writes {
    keys: 100_000,
    value_bytes: 100,
};
const P50: Metric = Metric("p50 latency", "ms");
const LONGEST: Metric = Metric("longest write", "ms");

/// Starts a table, and the systems of its columns.
fn start(report: &mut Report, title: &str, method: &str) -> [System; 3] {
    let method = format!(
        "A model, not a real cloud: {ROUND_TRIP:?} round trip between nodes ({} measured), {:?} per \
         sync, and 125 MB/s per disk. {method}",
        ms(relay::measure(ROUND_TRIP).expect("an echo")),
        disk::SYNC,
    );
    report.table(
        &format!("Cloud model, {title}"),
        &method,
        &["Holdfast", "Valkey", "Redis"],
    );
    [
        System::holdfast(),
        System::peer("Valkey", valkey_server()),
        System::peer("Redis", redis_server()),
    ]
}

/// Runs a closed loop, and returns the CPU time of all nodes per write.
fn saturate(system: &System, load: &Load, writes: Writes) -> (f64, Outcome) {
    system.write(load, writes, |plan| {
        let result = load::measure(plan, &pids(&system.cluster));
        (result.cpu_us(), result.outcome)
    })
}

/// Runs `event` during 2,000 writes per second. Returns its result, and the p50, p99 and longest
/// latency.
fn during<T>(system: &System, event: impl FnOnce() -> T) -> (T, [f64; 3]) {
    let load = load::paced(500, 1, WARM_UP, 2000.0);
    let event = || {
        let result = event();
        sleep(DRAIN);
        result
    };
    let (result, outcome) = system.write(&load, SMALL, |plan| while_loaded(plan, event));
    let total = outcome.tally.total();
    (
        result,
        [50.0, 99.0, 100.0].map(|it| total.percentile(it) / 1e6),
    )
}

pub fn writes(report: &mut Report) {
    let systems = start(report, "writes", "CPU time is that of all nodes.");
    for (case, clients, keys, value_bytes) in [
        ("1 client, 100 B", 1, 100_000, 100),
        ("50 clients, 100 B", 50, 100_000, 100),
        ("500 clients, 100 B", 500, 100_000, 100),
        ("50 clients, 4 KiB", 50, 1000, 4 << 10),
        ("50 clients, 64 KiB", 50, 100, 64 << 10),
    ] {
        let load = load::timed(clients, 1, WARM_UP, round_duration());
        report.medians(case, [RATE, CPU], ROUNDS, |side| {
            let (cpu_us, outcome) = saturate(&systems[side], &load, Writes { keys, value_bytes });
            [outcome.per_second(), cpu_us]
        });
    }
}

pub fn stalls(report: &mut Report) {
    let method =
        format!("2,000 writes per second. A disk stalls for {STALL:?} every {STALL_PERIOD:?}.");
    let systems = start(report, "disk stalls", &method);
    for (case, role, stall) in [
        ("no stalls", Role::Primary, Duration::ZERO),
        ("replica's disk", Role::Replica, STALL),
        ("primary's disk", Role::Primary, STALL),
    ] {
        report.medians(case, [P50, P99, LONGEST], ROUNDS, |side| {
            let (system, disk) = (&systems[side], systems[side].disk(role));
            disk.set(Field::StallNanos, stall.as_nanos() as u64);
            let (has_stalled, latencies) = during(system, || {
                let before = disk.get(Field::Stalled);
                sleep(round_duration().max(STALL_PERIOD) * 2);
                disk.get(Field::Stalled) > before
            });
            disk.set(Field::StallNanos, 0);
            system.require(has_stalled || stall.is_zero(), "no sync met a stall");
            latencies
        });
    }
}

pub fn snapshots(report: &mut Report) {
    let megabytes = setting("MEGABYTES", 400);
    let method =
        format!("2,000 writes per second, until the snapshots of {megabytes} MB are complete.");
    let systems = start(report, "snapshots", &method);
    let (bytes, value_bytes) = (megabytes * 1_000_000, 4000);
    let keys = bytes / value_bytes;
    for system in &systems {
        saturate(
            system,
            &load::counted(250, 1, keys),
            Writes { keys, value_bytes },
        );
    }
    let metrics = [P50, P99, LONGEST, Metric("duration", "s")];
    for (case, roles) in [
        ("on the replica", &[Role::Replica][..]),
        ("on both data nodes", &[Role::Primary, Role::Replica]),
    ] {
        report.medians(case, metrics, ROUNDS, |side| {
            let system = &systems[side];
            let (seconds, [p50, p99, longest]) = during(system, || {
                let begin = Instant::now();
                scope(|scope| {
                    for &role in roles {
                        scope.spawn(move || system.snapshot(role, bytes));
                    }
                });
                begin.elapsed().as_secs_f64()
            });
            [p50, p99, longest, seconds]
        });
    }
}
