//! Measures the headline figures of Holdfast, Valkey and Redis in one run.
//!
//! `.ci/bench` builds and runs this program. It prints Markdown tables on standard output and
//! writes one SVG chart per table to `target/bench`. It measures the `holdfast-server` in its own
//! directory, and the programs that `HOLDFAST_VALKEY` and `HOLDFAST_REDIS` name.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `PART` | all | `throughput`, `durable`, `failover`, `memory` or `bgsave`, separated by commas |
//! | `ROUNDS` | 5 | measurements per rate; the median is reported |
//! | `MILLIS` | 1000 | duration of one measurement |
//! | `KILLS` | 5 | failovers per server |
//! | `KEYS` | 5000000 | size of the data sets |

mod parts;
mod table;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use holdfast_benchmarks::harness::cluster::server_program;
use holdfast_benchmarks::{is_wanted, progress, valkey_server, version};

use table::Table;

/// The servers' names, in the order of all arrays in this program.
const NAMES: [&str; 3] = ["Holdfast", "Valkey", "Redis"];

type Programs = [PathBuf; 3];
type Part = fn(&Programs) -> Table;

const PARTS: [(&str, Part); 5] = [
    ("throughput", parts::throughput),
    ("durable", parts::durable),
    ("failover", parts::failover),
    ("memory", parts::memory),
    ("bgsave", parts::bgsave),
];

fn main() {
    let known = PARTS.map(|(name, _)| name);
    let wanted = std::env::var("PART").unwrap_or_default();
    let is_unknown = |part: &&str| !part.is_empty() && !known.contains(part);
    if let Some(part) = wanted.split(',').find(is_unknown) {
        eprintln!("PART names '{part}'; the parts are {}", known.join(", "));
        std::process::exit(2);
    }
    let redis = std::env::var_os("HOLDFAST_REDIS").unwrap_or_else(|| "redis-server".into());
    let programs = [server_program(), valkey_server(), redis.into()];
    let begin = Instant::now();
    print_setup(&programs);
    for (name, part) in PARTS.into_iter().filter(|(name, _)| is_wanted(name)) {
        progress(name);
        let table = part(&programs);
        println!("\n{}", table.markdown());
        let chart = table.draw(&format!("headline-{name}"));
        eprintln!(
            "  {} after {} s",
            chart.display(),
            begin.elapsed().as_secs()
        );
    }
}

/// Prints what a reader needs to repeat the run: the commit, the hardware and the servers.
fn print_setup(programs: &Programs) {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let cpu = proc_field("cpuinfo", "model name").unwrap_or_else(|| "unknown CPU".into());
    let memory = proc_field("meminfo", "MemTotal")
        .and_then(|kib| kib.strip_suffix(" kB")?.parse::<f64>().ok())
        .map(|kib| format!("{:.0} GiB", kib / f64::from(1 << 20)));
    let load = std::fs::read_to_string("/proc/loadavg").ok();
    let commit = ["describe", "--always", "--dirty", "--exclude=*"];
    let rows = [
        ("commit", output("git", &commit)),
        ("CPU", Some(format!("{cores} cores, {cpu}"))),
        ("memory", memory),
        ("kernel", output("uname", &["-sr"])),
        (
            "file system",
            output("findmnt", &["-no", "FSTYPE", "-T", "."]),
        ),
        (
            "load average before the run",
            load.and_then(|load| Some(load.split_once(' ')?.0.to_owned())),
        ),
    ];
    let versions = programs.each_ref().map(|program| short_version(program));
    println!("| setup | |\n|---|---|");
    for (name, value) in rows {
        println!("| {name} | {} |", value.as_deref().unwrap_or("unknown"));
    }
    for (name, version) in NAMES.iter().zip(versions) {
        println!("| {name} | {version} |");
    }
    if cfg!(debug_assertions) {
        println!("| build | debug: these figures are not representative |");
    }
}

/// The program's version line without build hashes.
fn short_version(program: &Path) -> String {
    let line = version(program);
    let is_hash = |word: &&str| word.starts_with("sha=") || word.starts_with("build=");
    let words: Vec<&str> = line.split_whitespace().filter(|w| !is_hash(w)).collect();
    words.join(" ")
}

/// The first value of a `name: value` field in a file below `/proc`.
fn proc_field(file: &str, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{file}")).ok()?;
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = fields.find(|(field, _)| field.trim() == name)?;
    Some(value.trim().to_owned())
}

/// The first line that a successful command prints when run in the output directory.
fn output(program: &str, args: &[&str]) -> Option<String> {
    let dir = holdfast_benchmarks::output_dir();
    let output = Command::new(program).args(args).current_dir(dir).output();
    let stdout = output.ok().filter(|it| it.status.success())?.stdout;
    Some(String::from_utf8_lossy(&stdout).lines().next()?.to_owned())
}
