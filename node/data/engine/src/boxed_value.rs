//! What the keyspace knows of values whose types live in other crates ([`crate::boxed`]).

use std::any::Any;
use std::fmt::Debug;

use crate::types::content::Content;

/// A value of any [`BoxedType`](crate::boxed::BoxedType).
pub trait BoxedValue: Content + Any + Debug + Send + Sync {
    /// [`BoxedType::NAME`](crate::boxed::BoxedType::NAME)
    fn name(&self) -> &'static str;

    /// [`BoxedType::VERSION`](crate::boxed::BoxedType::VERSION)
    fn version(&self) -> u16;

    fn copy(&self) -> Box<dyn BoxedValue>;

    /// [`BoxedType::save`](crate::boxed::BoxedType::save)
    fn save_part(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize>;

    /// [`BoxedType::terms`](crate::boxed::BoxedType::terms)
    fn each_term(&self, _: &mut dyn FnMut(&[u8])) {}

    /// [`BoxedType::detached`](crate::boxed::BoxedType::detached)
    fn for_others(&self) -> Option<Box<dyn BoxedValue>> {
        None
    }
}

impl Clone for Box<dyn BoxedValue> {
    fn clone(&self) -> Self {
        (**self).copy()
    }
}

/// Takes the items of a value, for a file.
pub trait SaveItems {
    /// Signed ones are cast.
    fn integer(&mut self, value: u64);

    fn float(&mut self, value: f32);

    fn double(&mut self, value: f64);

    fn string(&mut self, bytes: &[u8]);

    /// Begins a string of so many bytes. They follow in pieces.
    fn begin_string(&mut self, len: usize);

    fn piece(&mut self, bytes: &[u8]);
}
