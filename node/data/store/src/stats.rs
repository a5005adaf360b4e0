//! The store's figures for `INFO`.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The size of all segments, including those that only snapshots use.
    pub disk_bytes: u64,
    /// The live bytes that the disk allows, if that is known.
    pub disk_capacity_bytes: Option<u64>,
    /// The room for new segments.
    pub free_bytes: u64,
    /// Reads of single values, including the synchronous ones.
    pub reads: u64,
    pub read_bytes: u64,
    pub sync_reads: u64,
    pub spilled_values: u64,
    pub written_bytes: u64,
    /// The part of `written_bytes` that cleaning has copied.
    pub cleaned_bytes: u64,
    pub read_errors: u64,
    pub write_errors: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }
}

/// Shared by a store, its segments and the stores of its loaders.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub reads: Counter,
    pub read_bytes: Counter,
    pub sync_reads: Counter,
    pub spilled_values: Counter,
    pub written_bytes: Counter,
    pub cleaned_bytes: Counter,
    pub read_errors: Counter,
    pub write_errors: Counter,
    /// Shows that the disk responds. It is not reported.
    pub disk_writes: Counter,
}

impl Counters {
    pub fn load(&self) -> Stats {
        self.map(Counter::get)
    }

    pub fn reset(&self) {
        self.map(|it| it.0.swap(0, Ordering::Relaxed));
    }

    fn map(&self, get: fn(&Counter) -> u64) -> Stats {
        Stats {
            reads: get(&self.reads),
            read_bytes: get(&self.read_bytes),
            sync_reads: get(&self.sync_reads),
            spilled_values: get(&self.spilled_values),
            written_bytes: get(&self.written_bytes),
            cleaned_bytes: get(&self.cleaned_bytes),
            read_errors: get(&self.read_errors),
            write_errors: get(&self.write_errors),
            ..Stats::default()
        }
    }
}
