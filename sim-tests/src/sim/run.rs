//! Runs one seed in the current process.

use super::{log_subject, node_subject, plain_subject, standby, steps};
use crate::plan::{Plan, Subject};
use crate::record::Recorder;
use std::time::{Duration, Instant};

/// The result of a run.
pub struct Report {
    pub record: Recorder,
    /// The violations found; empty if the run passed.
    pub problems: Vec<String>,
    /// Objects for which the linearizability search gave up; empty if the run passed.
    pub undecided: Vec<String>,
    pub simulated: Duration,
    /// Elapsed wall-clock time.
    pub wall: Duration,
}

/// Simulated time after which a run is considered hung.
const LIMIT: Duration = Duration::from_secs(400);

/// Runs one seed. Call this only once per process: a second run would differ from the same seed in
/// a fresh process.
pub fn run(plan: Plan) -> Report {
    let wall = Instant::now();
    let record = Recorder::new();
    let (recorder, seed) = (record.clone(), plan.seed);
    if plan.stress.has_small_batches {
        holdfast_raft_log::batch_sizes::vary(seed);
    }
    // Use a fresh thread so that per-thread random state, such as `HashMap` keys, is seeded inside
    // the simulation.
    let run = std::thread::Builder::new()
        .stack_size(16 << 20)
        .spawn(move || {
            let mut runtime =
                madsim::runtime::Runtime::with_seed_and_config(seed, madsim::Config::default());
            runtime.set_time_limit(LIMIT);
            runtime.block_on(async move {
                let start = Instant::now();
                match plan.subject {
                    Subject::Log => log_subject::run(plan, recorder).await,
                    Subject::Node
                    | Subject::Members
                    | Subject::Following
                    | Subject::Server
                    | Subject::Shapes
                    | Subject::Forwarding => {
                        node_subject::run(plan, recorder).await;
                    }
                    Subject::Standby => standby::run(plan, recorder).await,
                    Subject::Plain => plain_subject::run(plan, recorder).await,
                }
                start.elapsed()
            })
        });
    let simulated = match run.map(std::thread::JoinHandle::join) {
        Ok(Ok(simulated)) => simulated,
        Ok(Err(panic)) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_string()));
            record.problem(u64::MAX, format!("panic: {}", text.unwrap_or_default()));
            LIMIT
        }
        Err(e) => {
            record.problem(0, format!("no thread: {e}"));
            Duration::ZERO
        }
    };
    for (state, count) in steps::reached() {
        record.count(state, count);
    }
    let (problems, undecided) = record.judge();
    Report {
        record,
        problems,
        undecided,
        simulated,
        wall: wall.elapsed(),
    }
}
