//! Runs a plan: starts the worker threads and aggregates their statistics.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::net::{self, Link};
use crate::plan::{Load, Pace, Plan, Until};
use crate::tally::Tally;
use crate::worker::{PUBLISH_NANOS, Shared, Worker};
use holdfast_client::cluster::Topology;

/// The interval between notifications to the watcher.
const TICK: Duration = Duration::from_nanos(PUBLISH_NANOS);
/// The delay between the time at which workers publish their statistics and the time they are
/// collected.
const COLLECT_DELAY: Duration = Duration::from_millis(40);

/// A progress report of a running benchmark.
#[derive(Debug)]
pub struct Tick<'a> {
    /// The time since the first command was sent.
    pub elapsed: Duration,
    /// The time since the previous tick.
    pub interval: Duration,
    /// Whether the run is still warming up.
    pub warming_up: bool,
    /// The completed fraction from 0 to 1, or 0 if unknown.
    pub progress: f64,
    /// The statistics of this interval. Nothing is counted during the warm-up.
    pub tally: &'a Tally,
}

/// Callbacks for observing a run.
pub trait Watcher {
    /// Called when a new phase starts, with a short description.
    fn phase(&mut self, _title: &str) {}
    /// Called when the measurement starts.
    fn on_begin(&mut self) {}
    fn on_tick(&mut self, _tick: &Tick) {}
    /// Called when the measurement ends. Replies may still be outstanding.
    fn on_end(&mut self) {}
    /// Returns `true` if the run should stop early.
    fn is_interrupted(&self) -> bool {
        false
    }
}

#[derive(Debug, Default)]
pub struct Unwatched;

impl Watcher for Unwatched {}

/// The throughput and latency of one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Point {
    /// The end of the interval, in seconds since the measurement started.
    pub at: f64,
    pub rate: f64,
    /// The median latency in nanoseconds.
    pub p50: u64,
    /// The 99th percentile latency in nanoseconds.
    pub p99: u64,
    /// The 99.9th percentile latency in nanoseconds.
    pub p999: u64,
}

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub elapsed: Duration,
    /// The statistics of the whole run.
    pub tally: Tally,
    pub series: Vec<Point>,
    /// The CPU utilization of the generator's threads. Near 1, the generator may have been the
    /// bottleneck.
    pub generator_busy: f64,
}

impl Outcome {
    pub fn per_second(&self) -> f64 {
        self.tally.done() as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

/// Runs a plan to completion.
///
/// # Errors
/// Fails if the plan is invalid, or if the server closes a connection or stops responding.
pub fn run(plan: &Plan, watcher: &mut dyn Watcher) -> Result<Outcome, Failure> {
    let plan = &with_sane_threads(plan);
    let load = &plan.load;
    let topology = match plan.cluster {
        true => Some(Topology::ask(&plan.target)?),
        false => None,
    };
    let nodes = topology.as_ref().map_or(1, |t| t.nodes.len());
    net::allow_descriptors((load.clients * nodes + load.idle + 64) as u64)?;
    let ready = plan.ready()?;
    let idle: Vec<Link> = (0..load.idle)
        .map(|_| plan.target.connect())
        .collect::<Result<_, _>>()?;

    let shared = Shared {
        start: OnceLock::new(),
        stop: AtomicBool::new(false),
        tallies: (0..load.threads)
            .map(|_| Mutex::new(Tally::new(ready.templates.len())))
            .collect(),
        failure: Mutex::new(None),
        last_reply: AtomicU64::new(0),
        busy_nanos: AtomicU64::new(0),
    };
    let outcome = thread::scope(|scope| {
        let (connected, all_connected) = mpsc::channel::<()>();
        let mut threads = Vec::new();
        for number in 0..load.threads {
            let (shared, ready, topology) = (&shared, &ready, topology.as_ref());
            let connected = connected.clone();
            let work = move || {
                let worker = Worker::new(plan, ready, shared, topology, number);
                if let Err(failure) = &worker {
                    fail(shared, failure.clone());
                }
                drop(connected);
                if let Err(failure) = worker.and_then(Worker::run) {
                    fail(shared, failure);
                }
            };
            let builder = thread::Builder::new().name(format!("bench-{number}"));
            match builder.spawn_scoped(scope, work) {
                Ok(thread) => threads.push(thread),
                Err(error) => fail(shared, Failure::new(format!("a thread: {error}"))),
            }
        }
        // The channel is only a barrier: `recv` returns once every worker has connected and dropped
        // its sender.
        drop(connected);
        let _ = all_connected.recv();
        let start = *shared.start.get_or_init(Instant::now);
        gather(plan, &shared, start, watcher, || {
            threads.iter().all(thread::ScopedJoinHandle::is_finished)
        })
    });
    drop(idle);
    let failure = shared
        .failure
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner);
    match failure {
        Some(failure) => Err(failure),
        None => Ok(outcome),
    }
}

fn fail(shared: &Shared, failure: Failure) {
    shared.stop.store(true, Ordering::Relaxed);
    shared
        .failure
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .get_or_insert(failure);
}

/// Clamps the thread count so that every thread has at least one client.
fn with_sane_threads(plan: &Plan) -> Plan {
    let clients = plan.load.clients.max(1);
    let load = Load {
        clients,
        threads: plan.load.threads.clamp(1, clients),
        pipeline: plan.load.pipeline.max(1),
        ..plan.load.clone()
    };
    Plan {
        load,
        ..plan.clone()
    }
}

fn gather(
    plan: &Plan,
    shared: &Shared,
    start: Instant,
    watcher: &mut dyn Watcher,
    finished: impl Fn() -> bool,
) -> Outcome {
    let load = &plan.load;
    let begin = start + load.warm_up;
    let end = match load.until {
        Until::Time(time) => Some(begin + time),
        Until::Requests(_) => None,
    };
    let mut total = Tally::default();
    let mut series: Vec<Point> = Vec::new();
    // Workers publish their statistics at multiples of `TICK` after `begin`. After a further
    // `COLLECT_DELAY`, all of them have done so, and the collected data covers the time up to that
    // multiple.
    let handed_over = |now: Instant| match now.checked_duration_since(begin + COLLECT_DELAY) {
        Some(since) => begin + TICK * (since.as_millis() / TICK.as_millis()) as u32,
        None => start,
    };
    let mut covered = start;
    let (mut begun, mut ended) = (false, false);
    loop {
        let now = Instant::now();
        let done = finished();
        if !begun && now >= begin {
            begun = true;
            covered = begin;
            watcher.on_begin();
        }
        if begun && !ended && (done || end.is_some_and(|end| now >= end)) {
            ended = true;
            watcher.on_end();
        }
        let until = match done {
            true => end.map_or(now, |end| end.min(now)).max(covered),
            false => handed_over(now),
        };
        let warming_up = now < begin + COLLECT_DELAY;
        let took = until.saturating_duration_since(covered);
        if took > Duration::ZERO || done {
            covered = until;
            let mut interval = Tally::default();
            for tally in &shared.tallies {
                let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
                interval.add(&tally);
                tally.clear();
            }
            let latency = interval.total().latency;
            // Skip a final partial interval that is too short to be meaningful.
            if !warming_up && until > begin && (took >= TICK / 2 || series.is_empty()) {
                series.push(Point {
                    at: (until - begin).as_secs_f64(),
                    rate: interval.done() as f64 / took.as_secs_f64().max(1e-3),
                    p50: latency.percentile(50.0),
                    p99: latency.percentile(99.0),
                    p999: latency.percentile(99.9),
                });
            }
            total.add(&interval);
            let progress = match load.until {
                Until::Time(time) => {
                    (now - start).as_secs_f64() / (load.warm_up + time).as_secs_f64().max(1e-9)
                }
                Until::Requests(all) => total.done() as f64 / all.max(1) as f64,
            };
            watcher.on_tick(&Tick {
                elapsed: now - start,
                interval: took,
                warming_up,
                progress: progress.min(1.0),
                tally: &interval,
            });
        } else if warming_up {
            watcher.on_tick(&Tick {
                elapsed: now - start,
                interval: TICK,
                warming_up,
                progress: 0.0,
                tally: &Tally::default(),
            });
        }
        if done {
            break;
        }
        if watcher.is_interrupted() {
            shared.stop.store(true, Ordering::Relaxed);
        }
        // Do not sleep past the start or the end of the measurement.
        let mut next = now + TICK;
        let handing_over = handed_over(now).max(begin) + TICK + COLLECT_DELAY;
        for moment in [Some(begin), end, Some(handing_over)].into_iter().flatten() {
            if moment > now {
                next = next.min(moment);
            }
        }
        if shared.stop.load(Ordering::Relaxed) || (begun && end.is_none()) || ended {
            next = next.min(now + Duration::from_millis(2));
        }
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    let last_reply = Duration::from_nanos(shared.last_reply.load(Ordering::Relaxed));
    let elapsed = match load.until {
        Until::Time(time) if !shared.stop.load(Ordering::Relaxed) => time,
        _ => last_reply.saturating_sub(load.warm_up),
    };
    let busy = Duration::from_nanos(shared.busy_nanos.load(Ordering::Relaxed));
    Outcome {
        elapsed,
        tally: total,
        series,
        generator_busy: busy.as_secs_f64()
            / (elapsed.as_secs_f64() * load.threads as f64).max(1e-9),
    }
}

/// Preloads the data that the plan's commands operate on.
///
/// # Errors
/// Fails like [`run`], and also if the server rejects a command.
pub fn preload(plan: &Plan, watcher: &mut dyn Watcher) -> Result<u64, Failure> {
    let mut all = 0;
    for (work, count) in plan.work.preparations() {
        all += fill(plan, work, count, watcher)?;
    }
    Ok(all)
}

/// Runs a preload workload ([`crate::plan::Work::filling`]) against the plan's server.
///
/// # Errors
/// Fails like [`run`], and also if the server rejects a command.
pub fn fill(
    plan: &Plan,
    work: crate::plan::Work,
    count: u64,
    watcher: &mut dyn Watcher,
) -> Result<u64, Failure> {
    let big = work.data.max() > 16 * 1024;
    let plan = Plan {
        work,
        load: Load {
            clients: 8,
            threads: 1,
            pipeline: if big { 2 } else { 64 },
            pace: Pace::Closed,
            until: Until::Requests(count),
            warm_up: Duration::ZERO,
            idle: 0,
            reconnect: false,
            seed: plan.load.seed,
        },
        ..plan.clone()
    };
    let outcome = run(&plan, watcher)?;
    match outcome.tally.errors.first() {
        Some((text, _)) => Err(Failure::new(format!("preloading: {text}"))),
        None => Ok(outcome.tally.done()),
    }
}
