//! Measures recovery and search on large data sets, in a durable server of two data nodes and a
//! witness. Prints a Markdown table, one row at a time.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `HOLDFAST_SERVER` | next to this program | the server to measure |
//! | `HOLDFAST_BASELINE` | none | a Holdfast server newer than `f31677a`, for `set` and `knn` |
//! | `HOLDFAST_VALKEY` | from `.ci/tools` | the Valkey server, which `restart` compares with |
//! | `PART` | all | `set`, `restart`, `pause`, `knn`, `index`, `rolling` or `latency`, with commas |
//! | `PERCENT` | 100 | size of the data sets; 100 is 10 million keys and 200,000 documents |
//! | `ROUNDS` | 10 | measurements per rate; the median is reported |
//! | `BASELINE_FIRST` | 0 | 1 builds the baseline's index first, to show the effect of the order |
//! | `MILLIS` | 1000 | duration of one measurement of a rate |
//! | `LIMIT` | 300 | seconds after which a wait fails, which ends the run |

mod corpus;
mod documents;
mod keys;
mod probe;
mod rates;
mod server;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use holdfast_benchmarks::harness::cluster::server_program;
use holdfast_benchmarks::{is_wanted, setting, setup, valkey_server};

/// Takes the server to measure, followed by the baseline if there is one.
type Measure = fn(&[PathBuf]);

/// The parts, grouped by the data set that they share.
const GROUPS: [(&[&str], Measure); 3] = [
    (&["set"], rates::durable_set),
    (&["restart", "pause"], keys::measure),
    (&["knn", "index", "rolling", "latency"], documents::measure),
];

fn main() -> ExitCode {
    setup::check_parts(&GROUPS.map(|(parts, _)| parts).concat());
    if scaled(100) == 0 || setting("ROUNDS", 1) == 0 {
        eprintln!("PERCENT and ROUNDS must be at least 1");
        return ExitCode::from(2);
    }
    let named = |variable| std::env::var_os(variable).map(PathBuf::from);
    let mut programs = vec![named("HOLDFAST_SERVER").unwrap_or_else(server_program)];
    programs.extend(named("HOLDFAST_BASELINE"));
    let mut names = ["Holdfast", "baseline"][..programs.len()].to_vec();
    names.push("Valkey");
    let mut described = programs.clone();
    described.extend(is_wanted("restart").then(valkey_server));
    setup::print(&names, &described);

    let (keys, documents) = (keys::count(), corpus::count());
    println!("\n| {keys} keys, {documents} documents | result | target |\n|---|---|---|");
    let begin = Instant::now();
    holdfast_benchmarks::process::kill_all_on_panic();
    for (parts, measure) in GROUPS {
        if parts.iter().any(|part| is_wanted(part)) {
            measure(&programs);
        }
    }
    eprintln!("  finished after {}", seconds(begin.elapsed()));
    ExitCode::SUCCESS
}

fn scaled(full: u64) -> u64 {
    full * setting("PERCENT", 100) / 100
}

fn row(name: &str, result: &str, target: &str) {
    println!("| {name} | {result} | {target} |");
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
