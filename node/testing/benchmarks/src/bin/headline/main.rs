//! Measures the headline figures of Holdfast, Valkey and Redis in one run.
//!
//! `.ci/bench` builds and runs this program. It prints Markdown tables on standard output and
//! writes one SVG chart per table to `target/bench`. It measures the `holdfast-server` in its own
//! directory, and the programs that `HOLDFAST_VALKEY` and `HOLDFAST_REDIS` name.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `PART` | all | `throughput`, `durable`, `failover`, `memory`, `churn` or `bgsave`, separated by commas |
//! | `ROUNDS` | 5 | measurements per rate; the median is reported |
//! | `MILLIS` | 1000 | duration of one measurement |
//! | `KILLS` | 5 | failovers per server |
//! | `KEYS` | 5000000 | size of the data sets |
//! | `MEGABYTES` | 500 | size of the data in `churn` |

mod churn;
mod parts;
mod table;

use std::path::PathBuf;
use std::time::Instant;

use holdfast_benchmarks::harness::cluster::server_program;
use holdfast_benchmarks::{is_wanted, progress, setup, valkey_server};

use table::Table;

/// The servers' names, in the order of all arrays in this program.
const NAMES: [&str; 3] = ["Holdfast", "Valkey", "Redis"];

type Programs = [PathBuf; 3];
type Part = fn(&Programs) -> Table;

const PARTS: [(&str, Part); 6] = [
    ("throughput", parts::throughput),
    ("durable", parts::durable),
    ("failover", parts::failover),
    ("memory", parts::memory),
    ("churn", churn::churn),
    ("bgsave", parts::bgsave),
];

fn main() {
    setup::check_parts(&PARTS.map(|(name, _)| name));
    let redis = std::env::var_os("HOLDFAST_REDIS").unwrap_or_else(|| "redis-server".into());
    let programs = [server_program(), valkey_server(), redis.into()];
    let begin = Instant::now();
    setup::print(&NAMES, &programs);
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
