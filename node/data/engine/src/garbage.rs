//! Lazy freeing of values that have been removed from the keyspace.

use crate::keyspace::field_index::SlotFields;
use crate::value::Value;

/// Frees large values on a background thread.
pub trait Reaper: Send {
    /// Queues a value to be dropped.
    ///
    /// # Errors
    ///
    /// Returns the value if the queue is full. The engine then frees it incrementally.
    fn take(&mut self, value: Value) -> Result<(), Value>;

    /// Returns the number of queued values that have not been freed yet.
    fn pending(&self) -> usize;
}

/// Removed data that is waiting to be freed.
#[derive(Default)]
pub(crate) struct Garbage {
    /// The background consumer of large values, if any.
    pub reaper: Option<Box<dyn Reaper>>,
    /// The field expiry indexes of flushed slots.
    pub fields: Vec<SlotFields>,
    pub values: Vec<Value>,
    /// The remainder of a large evicted value. It never goes to the reaper, because eviction would
    /// delete further keys until that thread has run.
    pub evicted: Option<Value>,
    /// Whether garbage was added since the last call to `Engine::has_more_to_free`.
    pub has_more: bool,
}
