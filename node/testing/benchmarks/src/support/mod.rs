//! What the parts share: settings, servers, loads, data sets and reports.

pub mod data_sets;
pub mod isolation;
pub mod load;
pub mod pipe;
pub mod preload;
pub mod probe;
pub mod process;
pub mod report;
pub mod servers;
pub mod setup;

pub use holdfast_testkit::harness;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub const WARM_UP: Duration = Duration::from_millis(300);

/// Returns the directory for charts and for the data directories of running nodes. It is on the
/// workspace's disk, because a temporary directory may be memory-backed.
pub fn output_dir() -> PathBuf {
    let dir = holdfast_testkit::tools::workspace().join("target/bench");
    std::fs::create_dir_all(&dir).expect("create the output directory");
    dir.canonicalize().expect("just made")
}

/// Returns the size of a file, or of all files below a directory.
pub fn file_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| file_bytes(&it.path())).sum(),
        // A running server may have removed the file.
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

/// Returns whether a command-line argument names `part` or its group.
pub fn selects(arg: &str, part: &str) -> bool {
    arg == part || part.split_once('/').is_some_and(|(group, _)| group == arg)
}

/// Returns whether the command line selects `part`.
pub fn is_wanted(part: &str) -> bool {
    std::env::args().skip(1).any(|arg| selects(&arg, part))
}

/// Returns whether `CASE` is unset, or is contained in the name of a case.
pub fn is_case_wanted(name: &str) -> bool {
    name.contains(&std::env::var("CASE").unwrap_or_default())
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

/// Returns the duration of one measurement. Some parts use a multiple of it.
pub fn round_duration() -> Duration {
    Duration::from_millis(setting("MILLIS", 1000))
}

/// Returns `PERCENT` percent of the full size of a data set.
pub fn scaled(full: u64) -> u64 {
    full * setting("PERCENT", 100) / 100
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
