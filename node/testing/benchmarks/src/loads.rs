//! Loads of `holdfast bench` on servers of this machine.

use std::sync::Arc;

use holdfast_bench::live::{Live, Style};
use holdfast_bench::net::{Address, Target};
use holdfast_bench::plan::{Load, Plan, Work};
use holdfast_bench::run::{self, Watcher};
use holdfast_bench::sizes::Sizes;

/// The server on a port of this machine.
pub fn local(port: u16) -> Target {
    Target::plain(Address::Tcp("127.0.0.1".to_owned(), port))
}

/// Commands by their names in `holdfast bench`, each with its weight.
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

/// A load on the server of a port.
pub fn plan(port: u16, load: &Load, work: &Work) -> Plan {
    Plan {
        target: local(port),
        cluster: false,
        load: load.clone(),
        work: work.clone(),
    }
}

/// Shows how far a load is.
pub fn live() -> Live {
    Live::new(Style::suitable(), Arc::default())
}

/// Fills the keys that the commands look for.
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
