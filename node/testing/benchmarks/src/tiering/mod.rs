//! Data that is ten times the size of the memory. Parts share a loaded server, which is removed
//! before another one fills the disk.

pub mod durable;
mod node;
mod pairs;
pub mod plain;

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_bench::plan::Work;

use crate::support::data_sets::key;
use crate::support::harness::client::encode;
use crate::support::report::{Metric, Report};
use crate::support::{load, median_by, setting, setup};

const KEY_BYTES: u64 = 16;
const VALUE_BYTES: u64 = 1024;
const CLIENTS: usize = 50;
const ROUNDS: u64 = 3;
const PEAK: Metric = Metric("peak resident memory", "MB");

fn megabytes() -> u64 {
    setting("MEGABYTES", 2000)
}

fn keys() -> u64 {
    megabytes() * 1_000_000 / (KEY_BYTES + VALUE_BYTES)
}

/// The hot keys come first, and take a tenth of the memory.
fn hot_keys() -> u64 {
    keys() / 100
}

fn data_bytes() -> f64 {
    megabytes() as f64 * 1e6
}

fn memory_bytes() -> u64 {
    megabytes() * 100_000
}

fn work(mix: &[(&str, u64)], keys: u64) -> Work {
    load::work(mix, VALUE_BYTES, keys)
}

/// Returns `GET`s that visit all keys in a scattered order before they repeat one, also across loads.
fn cold_gets() -> Work {
    const PRIME: u64 = 2_654_435_761;
    let (next, keys) = (AtomicU64::new(0), keys());
    load::encoded(move |out, _| {
        let number = next.fetch_add(1, Ordering::Relaxed) * PRIME % keys;
        encode(out, &[b"GET", key(number).as_bytes()]);
        1
    })
}

fn table(report: &mut Report, title: &str, method: &str, columns: &[&str]) {
    let (data, memory) = (megabytes(), megabytes() / 10);
    let method = format!("{data} MB of data, {memory} MB of memory. {method}");
    report.table(&format!("Tiering, {title}"), &method, columns);
}

fn medians<const N: usize>(mut measure: impl FnMut() -> [f64; N]) -> [f64; N] {
    let samples = Vec::from_iter((0..setting("ROUNDS", ROUNDS)).map(|_| measure()));
    std::array::from_fn(|at| median_by(samples.clone(), |it| it[at])[at])
}

/// Returns whether `free_bytes` hold `factor` times the data. If not, reports `what` as skipped.
fn fits(what: &str, factor: f64, resource: &str, free_bytes: f64) -> bool {
    let (needed, free) = (factor * data_bytes() / 1e9, free_bytes / 1e9);
    if needed > free {
        println!("\nSkipped {what}: {needed:.1} GB of {resource} needed, {free:.1} GB free.");
    }
    needed <= free
}

fn fits_on_disk(what: &str, factor: f64) -> bool {
    fits(what, factor, "disk", setup::free_disk_bytes())
}

fn fits_in_memory(what: &str) -> bool {
    let available = setup::proc_field("meminfo", "MemAvailable");
    let kib = available.and_then(|it| it.strip_suffix(" kB")?.parse::<f64>().ok());
    fits(what, 1.4, "memory", kib.expect("MemAvailable") * 1024.0)
}
