//! Derived state that is slow to compute can be cached in a local file. The state encodes and
//! decodes the file's records, and the executor decides when to read and write them.
//!
//! The records may stem from any earlier data set, so the state must validate them against the
//! keys.

use std::any::Any;

use crate::engine::Engine;

/// The part of a derived state that is cached.
pub trait Cache {
    /// Allows the state, and its successors, to wait for the file. The caller must then poll
    /// [`begin_load`](Self::begin_load) after steps.
    fn enable(&mut self);

    /// Returns a decoder if the state has begun to wait for the file.
    fn begin_load(&mut self) -> Option<Box<dyn CacheLoader>>;

    /// Ends the wait, and takes what `loader` has decoded. Returns the number of restored items.
    fn end_load(&mut self, loader: Option<&mut dyn CacheLoader>) -> usize;

    /// Returns `None` if the file must not be replaced, because the state may still need it.
    fn status(&mut self, engine: &Engine) -> Option<CacheStatus>;

    /// Starts a save, abandoning any earlier one.
    fn begin_save(&mut self);

    /// Encodes the next record, which takes about 100 µs. The state may change between calls.
    fn save(&mut self) -> Saved;
}

/// Decodes the records of a cache file on another thread.
pub trait CacheLoader: Any + Send {
    /// Decodes the next record. The sequence may end early.
    fn read(&mut self, record: &[u8]);
}

/// The figures that determine whether a save is worthwhile.
#[derive(Clone, Copy, Debug)]
pub struct CacheStatus {
    /// The current number of items, such as vectors.
    pub items: u64,
    /// The number of items that this engine has computed or removed. Restored items do not count.
    pub changes: u64,
}

/// The result of [`Cache::save`].
#[derive(Debug)]
pub enum Saved {
    Record(Vec<u8>),
    End,
    /// The state was replaced, so the records so far must be discarded.
    Aborted,
}

impl Engine {
    /// Calls `f` with the derived state that has a cache, if there is one.
    pub fn with_cache<R>(&mut self, f: impl FnOnce(&mut dyn Cache, &Engine) -> R) -> Option<R> {
        self.with_states(|all, engine| Some(f(all.iter_mut().find_map(|it| it.cache())?, engine)))
    }
}
