//! Keeps the previous values of modified keys, so that a paused [task](crate::task) continues to
//! read the state in which it started.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use crate::derived::MemoryGauge;
use crate::engine::Engine;
use crate::injected::injected;
use crate::keyspace::entry::Entry;
use crate::value::{Value, ValueRef};

/// Limit on the memory of the values that are kept for one [`Retention`].
pub const RETAINED_BYTES_MAX: usize = 128 << 20;
/// The memory of an entry in a table that has just grown, without its key and value.
const ENTRY_BYTES: usize = 3 * size_of::<(Box<[u8]>, Value, Option<u64>)>();

type Covers = dyn Fn(&[u8]) -> bool + Send + Sync;

/// A handle to the state of some keys at one moment. The engine keeps their values for as long as a
/// clone of the handle exists.
#[derive(Clone)]
pub struct Retention(Arc<Covers>);

/// The values and expiry times that modified keys had when a [`Retention`] was created.
pub(crate) struct OldValues {
    db: u16,
    covers: Weak<Covers>,
    values: HashMap<Box<[u8]>, (Value, Option<u64>)>,
    /// Exceeds [`RETAINED_BYTES_MAX`] if a value did not fit.
    bytes: usize,
    memory: MemoryGauge,
    /// Must be dropped after `values`.
    charge: Charge,
}

/// A share of [`Retained::bytes`]. It lasts until the values are freed, possibly on another thread.
struct Charge {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Charge {
    fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl OldValues {
    #[inline]
    pub fn get(&self, db: u16, key: &[u8]) -> Option<(ValueRef<'_>, Option<u64>)> {
        let (value, expiry) = self.values.get(key).filter(|_| db == self.db)?;
        Some((value.as_ref(), *expiry))
    }

    #[cold]
    fn keep(&mut self, db: u16, entry: &Entry) {
        let key = entry.key();
        let is_covered = db == self.db && self.covers.upgrade().is_some_and(|it| it(key));
        if !is_covered || self.values.contains_key(key) || injected("query_reads_new_values") {
            return;
        }
        // Tasks read only indexed documents, which are resident.
        let Ok(value) = entry.value() else { return };
        let bytes = ENTRY_BYTES + key.len() + value.memory();
        self.bytes += bytes;
        if self.bytes > self.memory.room().max(holdfast_resp::UNCHECKED_BYTES) {
            self.bytes = RETAINED_BYTES_MAX + 1;
        }
        if self.bytes <= RETAINED_BYTES_MAX {
            let old = (value.to_value(), entry.expiry());
            self.values.insert(key.into(), old);
            // The allocator rounds sizes up.
            self.charge.add(bytes + bytes / 8);
        }
    }
}

/// The old values of all retentions of an engine.
#[derive(Default)]
pub(crate) struct Retained {
    all: Vec<OldValues>,
    bytes: Arc<AtomicUsize>,
}

impl Retained {
    /// Estimates the memory of all old values, including those that wait to be freed.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Must be called before an entry is modified or freed.
    #[inline]
    pub fn keep(&mut self, db: u16, entry: &Entry) {
        for old in &mut self.all {
            old.keep(db, entry);
        }
    }

    pub fn of(&self, retention: &Retention) -> Option<&OldValues> {
        let mut all = self.all.iter();
        all.find(|it| std::ptr::addr_eq(it.covers.as_ptr(), Arc::as_ptr(&retention.0)))
    }

    fn take_unused(&mut self) -> Vec<OldValues> {
        let unused = self.all.extract_if(.., |it| it.covers.strong_count() == 0);
        unused.filter(|it| !it.values.is_empty()).collect()
    }
}

impl Engine {
    /// Starts keeping the current values of the keys that `covers` accepts, all of which must
    /// exist. Changes to a whole database or slot keep nothing, so the caller must stop using the
    /// handle after [`Derived::on_database`](crate::derived::Derived::on_database).
    pub fn retain(
        &mut self,
        db: u16,
        covers: impl Fn(&[u8]) -> bool + Send + Sync + 'static,
    ) -> Retention {
        self.release_retained();
        let retention = Retention(Arc::new(covers));
        self.retained.all.push(OldValues {
            db,
            covers: Arc::downgrade(&retention.0),
            values: HashMap::new(),
            bytes: 0,
            charge: Charge {
                total: self.retained.bytes.clone(),
                bytes: 0,
            },
            memory: self.derived_memory(),
        });
        retention
    }

    /// Returns the memory of the old values of `retention`, or `None` if some are missing because
    /// they exceed [`RETAINED_BYTES_MAX`] or the free memory.
    pub fn retained_bytes(&self, retention: &Retention) -> Option<usize> {
        let bytes = self.retained.of(retention)?.bytes;
        (bytes <= RETAINED_BYTES_MAX).then_some(bytes)
    }

    /// Returns the memory of the old values that only snapshots and paused tasks need.
    #[inline]
    pub fn superseded_bytes(&self) -> usize {
        self.frozen_bytes() + self.retained.bytes()
    }

    /// Frees the old values of dropped handles in the background.
    pub(crate) fn release_retained(&mut self) {
        let unused = self.retained.take_unused();
        if !unused.is_empty() {
            self.free_elsewhere(unused);
        }
    }
}
