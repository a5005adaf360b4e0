//! A mutable entry reference bundled with the slab allocator.

use std::sync::Arc;

use super::Entry;
use crate::keyspace::slabs::Slabs;
use crate::value::Value;

/// A mutable entry, with the slabs needed to reallocate it when its value changes.
pub(crate) struct EntryMut<'a> {
    pub entry: &'a mut Entry,
    pub slabs: &'a mut Slabs,
}

impl<'a> EntryMut<'a> {
    pub fn set_int(&mut self, value: i64) {
        self.entry.set_int(value, self.slabs);
    }

    #[inline]
    pub fn set_str(&mut self, bytes: &[u8]) {
        self.entry.set_str(bytes, self.slabs);
    }

    pub fn set_shared(&mut self, text: Arc<Vec<u8>>) {
        self.entry.set_shared(text, self.slabs);
    }

    pub fn set_value(&mut self, value: Value) {
        self.entry.set_value(value, self.slabs);
    }

    pub fn str_mut(self, len: usize) -> &'a mut [u8] {
        self.entry.str_mut(len, self.slabs)
    }
}

impl std::ops::Deref for EntryMut<'_> {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        self.entry
    }
}

impl std::ops::DerefMut for EntryMut<'_> {
    fn deref_mut(&mut self) -> &mut Entry {
        self.entry
    }
}
