//! Keeps the previous values of modified keys, so that a paused [task](crate::task) continues to
//! read the state in which it started.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use crate::derived::MemoryGauge;
use crate::engine::Engine;
use crate::injected::injected;
use crate::keyspace::entry::Entry;
use crate::value::{Value, ValueRef};

/// Limit on the memory of the values that are kept for one [`Retention`].
pub const RETAINED_BYTES_MAX: usize = 128 << 20;
/// Approximate memory of a table entry, without its key and value.
const ENTRY_BYTES: usize = 96;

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
    /// Whether the values would cause eviction while they wait to be freed.
    is_excess: bool,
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
        self.bytes += ENTRY_BYTES + key.len() + entry.value().memory();
        if self.bytes > self.memory.room().max(holdfast_resp::UNCHECKED_BYTES) {
            self.bytes = RETAINED_BYTES_MAX + 1;
        }
        if self.bytes <= RETAINED_BYTES_MAX {
            let old = (entry.value().to_value(), entry.expiry());
            self.values.insert(key.into(), old);
        }
    }
}

/// The old values of all retentions of an engine.
#[derive(Default)]
pub(crate) struct Retained(Vec<OldValues>);

impl Retained {
    /// Must be called before an entry is modified or freed.
    #[inline]
    pub fn keep(&mut self, db: u16, entry: &Entry) {
        for old in &mut self.0 {
            old.keep(db, entry);
        }
    }

    pub fn of(&self, retention: &Retention) -> Option<&OldValues> {
        let mut all = self.0.iter();
        all.find(|it| std::ptr::addr_eq(it.covers.as_ptr(), Arc::as_ptr(&retention.0)))
    }

    fn take_unused(&mut self) -> Vec<OldValues> {
        let unused = self.0.extract_if(.., |it| it.covers.strong_count() == 0);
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
        self.retained.0.push(OldValues {
            db,
            covers: Arc::downgrade(&retention.0),
            values: HashMap::new(),
            bytes: 0,
            is_excess: false,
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

    /// Returns the number of old values that are kept, or `None` without a [`Retention`].
    pub fn retained_values(&self) -> Option<usize> {
        let counts = self.retained.0.iter().map(|it| it.values.len());
        counts.reduce(usize::saturating_add)
    }

    /// Makes the engine free the old values at once when their handles are dropped.
    pub fn mark_retained_as_excess(&mut self) {
        self.retained
            .0
            .iter_mut()
            .for_each(|it| it.is_excess = true);
    }

    /// Frees the old values of dropped handles in the background.
    pub(crate) fn release_retained(&mut self) {
        let mut unused = self.retained.take_unused();
        unused.retain(|it| !it.is_excess);
        if !unused.is_empty() {
            self.free_elsewhere(unused);
        }
    }

    /// Frees the old values of dropped handles immediately.
    pub(crate) fn free_retained(&mut self) {
        self.retained.take_unused();
    }
}
