//! The keyspace's type-erased interface to values whose types are defined in other crates
//! ([`crate::boxed`]).

use std::any::Any;
use std::fmt::Debug;

use crate::types::content::Content;
use holdfast_heap::Mover;

/// A value of any [`BoxedType`](crate::boxed::BoxedType).
pub trait BoxedValue: Content + Any + Debug + Send + Sync {
    /// See [`BoxedType::NAME`](crate::boxed::BoxedType::NAME).
    fn name(&self) -> &'static str;

    /// See [`BoxedType::VERSION`](crate::boxed::BoxedType::VERSION).
    fn version(&self) -> u16;

    fn copy(&self) -> Box<dyn BoxedValue>;

    /// See [`BoxedType::freeze`](crate::boxed::BoxedType::freeze).
    fn frozen_copy(&mut self) -> Box<dyn BoxedValue> {
        self.copy()
    }

    /// See [`BoxedType::thaw`](crate::boxed::BoxedType::thaw).
    fn thaw_parts(&mut self, _mover: &mut Mover) {}

    /// Moves the allocations that `mover` selects, including the box.
    fn relocated(self: Box<Self>, mover: &mut Mover) -> Box<dyn BoxedValue>;

    /// See [`BoxedType::save`](crate::boxed::BoxedType::save).
    fn save_part(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize>;

    /// See [`BoxedType::SHARES_PARTS`](crate::boxed::BoxedType::SHARES_PARTS).
    fn shares_parts(&self) -> bool {
        false
    }

    /// See [`BoxedType::LINKS_KEYS`](crate::boxed::BoxedType::LINKS_KEYS).
    fn links_keys(&self) -> bool {
        false
    }

    /// See [`BoxedType::name_copies`](crate::boxed::BoxedType::name_copies).
    fn copies_of_name(&self) -> usize {
        0
    }

    /// See [`BoxedType::links`](crate::boxed::BoxedType::links).
    fn linked_keys(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    /// See [`BoxedType::has_redis8_state`](crate::boxed::BoxedType::has_redis8_state).
    fn needs_redis8(&self) -> bool {
        false
    }

    /// See [`BoxedType::terms`](crate::boxed::BoxedType::terms).
    fn each_term(&self, _: &mut dyn FnMut(&[u8])) {}

    /// See [`BoxedType::detached`](crate::boxed::BoxedType::detached).
    fn for_others(&self) -> Option<Box<dyn BoxedValue>> {
        None
    }
}

impl Clone for Box<dyn BoxedValue> {
    fn clone(&self) -> Self {
        (**self).copy()
    }
}

/// A sink for the items of a value being serialized.
pub trait SaveItems {
    /// Writes an integer. Signed integers are cast to `u64`.
    fn integer(&mut self, value: u64);

    fn float(&mut self, value: f32);

    fn double(&mut self, value: f64);

    fn string(&mut self, bytes: &[u8]);

    /// Starts a string of `len` bytes, whose contents follow in calls to `piece`.
    fn begin_string(&mut self, len: usize);

    fn piece(&mut self, bytes: &[u8]);

    /// Returns whether there is memory to build and write a part of `len` bytes. If not, the save
    /// has failed, and the value must write nothing more.
    fn admits(&mut self, _len: usize) -> bool {
        true
    }
}
