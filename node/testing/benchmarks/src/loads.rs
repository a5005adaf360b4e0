//! Helpers that run `holdfast bench` loads against local servers.

use std::sync::Arc;

use holdfast_bench::live::{Live, Style};
use holdfast_bench::net::{Address, Target};
use holdfast_bench::plan::{Load, Plan, Work};
use holdfast_bench::run::{self, Watcher};
use holdfast_bench::sizes::Sizes;

/// Returns the target for a server on a local port.
pub fn local(port: u16) -> Target {
    Target::plain(Address::Tcp("127.0.0.1".to_owned(), port))
}

/// Builds a workload from pairs of `holdfast bench` command name and weight.
pub fn work(mix: &[(&str, u64)], value_bytes: u64, keys: u64) -> Work {
    let mut work = Work {
        keys,
        data: Sizes::fixed(value_bytes),
        ..Work::default()
    };
    for (name, weight) in mix {
        work.add_named(name, *weight, false).expect("a name");
    }
    work
}

/// Builds a plan that runs a load against the local server on `port`.
pub fn plan(port: u16, load: &Load, work: &Work) -> Plan {
    Plan {
        target: local(port),
        cluster: false,
        load: load.clone(),
        work: work.clone(),
    }
}

/// Creates a live progress display.
pub fn live() -> Live {
    Live::new(Style::suitable(), Arc::default())
}

/// Preloads the keys that the workload accesses.
///
/// # Panics
/// If the server refuses a command.
pub fn fill(port: u16, work: &Work) {
    let mut live = live();
    live.phase(&format!("filling the server on port {port}"));
    let filled = run::preload(&plan(port, &Load::default(), work), &mut live);
    live.clear();
    filled.expect("the keys are filled");
}
