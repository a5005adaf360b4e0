//! Shared benchmark support: the test harness, a load generator, result tables and charts.

pub mod beside;
pub mod chart;
pub mod data_sets;
pub mod durable;
pub mod failover;
pub mod figures;
pub mod generator;
pub mod loads;
pub mod pipe;
pub mod process;
pub mod setup;
pub mod snapshot;

pub use holdfast_testkit::harness;
pub use holdfast_testkit::tools::valkey_server;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Directives of a standalone server without persistence.
pub const STANDALONE: [&str; 3] = ["cluster-enabled no", "save \"\"", "appendonly no"];

/// Returns the directory for charts and for the data directories of running nodes. It is on the
/// workspace's disk, because a temporary directory may be memory-backed.
pub fn output_dir() -> PathBuf {
    let dir = holdfast_testkit::tools::workspace().join("target/bench");
    std::fs::create_dir_all(&dir).expect("create the output directory");
    dir.canonicalize().expect("just made")
}

/// Returns the server binaries to compare, Holdfast first.
pub fn programs() -> [PathBuf; 2] {
    [harness::cluster::server_program(), valkey_server()]
}

/// Returns whether the named part should run: `PART` is unset, or its comma-separated list contains
/// `name`.
pub fn is_wanted(name: &str) -> bool {
    let parts = std::env::var("PART").unwrap_or_default();
    parts.is_empty() || parts.split(',').any(|part| part == name)
}

/// Returns the output of `program --version`.
pub fn version(program: &Path) -> String {
    let output = std::process::Command::new(program)
        .arg("--version")
        .output();
    match output {
        Ok(output) => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        Err(error) => {
            eprintln!(
                "{} cannot be run: {error}; HOLDFAST_VALKEY and HOLDFAST_REDIS name the servers to compare with",
                program.display()
            );
            std::process::exit(1);
        }
    }
}

/// Reads a numeric setting from the environment variable `name`, falling back to `default`.
pub fn setting(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name} is not a number: {text}")),
        Err(_) => default,
    }
}

/// Prints a progress message for a slow step.
pub fn progress(what: &str) {
    eprintln!("  {what} ...");
}

/// Polls `is_done` every 20 ms until it returns true.
///
/// # Panics
/// After 15 minutes.
pub fn until(mut is_done: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !is_done() {
        assert!(begin.elapsed() < Duration::from_secs(900), "no end");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the given percentile of a sorted slice.
pub fn percentile<T: Copy + Default>(sorted: &[T], percent: f64) -> T {
    let last = sorted.len().saturating_sub(1);
    let index = (last as f64 * percent / 100.0).round() as usize;
    sorted.get(index).copied().unwrap_or_default()
}

/// The element with the median `key`. Of two middle elements, this is the greater.
///
/// # Panics
/// If there is no element.
pub fn median_by<T>(mut samples: Vec<T>, key: impl Fn(&T) -> f64) -> T {
    samples.sort_by(|a, b| key(a).total_cmp(&key(b)));
    samples.swap_remove(samples.len() / 2)
}

/// Formats a duration as milliseconds with two decimal places.
pub fn ms(duration: Duration) -> String {
    format!("{:.2} ms", duration.as_secs_f64() * 1000.0)
}
