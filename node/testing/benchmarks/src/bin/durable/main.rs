//! Measures durable writes, forwarding, failovers and backups, next to a peer in the same run.
//!
//! `.ci/bench durable` builds and runs this program, which prints Markdown tables. It measures the
//! `holdfast-server` and `holdfast` in its own directory, and the programs that `HOLDFAST_VALKEY`
//! and `HOLDFAST_ETCD` name.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `PART` | all | `pipeline`, `clients`, `forwarding`, `proxy`, `links`, `archive`, `restore` or `changes`, separated by commas |
//! | `ROUNDS` | 3 | measurements per rate; the median is reported |
//! | `MILLIS` | 1000 | duration of one measurement; eight times as long for `pipeline` |
//! | `KILLS` | 3 | failovers per server and round-trip time |
//! | `MEGABYTES` | 200 | size of the data for `restore` |

mod archive;
mod changes;
mod etcd;
mod links;
mod rates;
mod relay;

use std::process::Child;
use std::time::{Duration, Instant};

use holdfast_benchmarks::harness::cluster::{TIME_LIMIT, server_program};
use holdfast_benchmarks::process::kill_all_on_panic;
use holdfast_benchmarks::{is_wanted, progress, setting, setup, valkey_server};

const PARTS: [(&str, fn()); 8] = [
    ("pipeline", rates::pipeline),
    ("clients", rates::clients),
    ("forwarding", rates::forwarding),
    ("links", links::run),
    ("proxy", rates::proxy),
    ("archive", archive::follow),
    ("restore", archive::restore),
    ("changes", changes::changes),
];

fn main() {
    setup::check_parts(&PARTS.map(|(name, _)| name));
    kill_all_on_panic();
    let mut programs = vec![server_program(), valkey_server()];
    programs.extend(is_wanted("links").then(etcd::program));
    setup::print(&["Holdfast", "Valkey", "etcd"], &programs);
    let begin = Instant::now();
    for (name, part) in PARTS.into_iter().filter(|(name, _)| is_wanted(name)) {
        progress(name);
        part();
    }
    eprintln!("  done after {} s", begin.elapsed().as_secs());
}

fn round_duration() -> Duration {
    Duration::from_millis(setting("MILLIS", 1000))
}

/// Prints a title and the head of a table.
fn table(title: &str, columns: &[&str]) {
    let (names, rule) = (columns.join(" | "), "--:|".repeat(columns.len()));
    println!("\n### {title}\n\n| | {names} |\n|---|{rule}");
}

fn row(name: &str, values: &[f64]) {
    let cell = |value: &f64| match *value < 100.0 {
        true => format!("{value:.2}"),
        false => holdfast_bench::report::grouped(*value),
    };
    let cells: Vec<String> = values.iter().map(cell).collect();
    println!("| {name} | {} |", cells.join(" | "));
}

/// Polls `find` until it returns a value.
fn wait<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(begin.elapsed() < TIME_LIMIT, "gave up waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A child process that receives SIGKILL when this value is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().expect("SIGKILL");
        self.0.wait().expect("waitpid");
    }
}
