//! Values that have left the keyspace and are still to be freed.

use crate::keyspace::field_index::SlotFields;
use crate::value::Value;

/// Frees large values elsewhere: on a thread of its own.
pub trait Reaper: Send {
    /// Takes a value to be dropped.
    ///
    /// # Errors
    /// It has too many already: the value comes back, and is freed here in small steps.
    fn take(&mut self, value: Value) -> Result<(), Value>;

    /// Values taken that are not freed yet.
    fn pending(&self) -> usize;
}

/// What has been removed and is still to be freed.
#[derive(Default)]
pub(crate) struct Garbage {
    /// Who takes large values.
    pub reaper: Option<Box<dyn Reaper>>,
    /// Lists of hashes whose fields expire, of flushed slots.
    pub fields: Vec<SlotFields>,
    pub values: Vec<Value>,
    /// Keys were flushed since `Engine::has_more_to_free` was asked last.
    pub has_more: bool,
}
