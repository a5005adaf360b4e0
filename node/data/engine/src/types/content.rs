//! The [`Content`] trait, through which the keyspace handles non-string values, and each type's
//! contribution to a digest (as in Valkey's `DEBUG DIGEST`).

use super::{HashValue, ListValue, SetValue, ZsetValue};
use crate::compare::Window;
use crate::digest::ValueDigest;
use holdfast_resp::number::format_shortest;

/// Operations that the keyspace needs from every non-string value type.
pub trait Content {
    /// Returns the name reported by `OBJECT ENCODING`.
    fn encoding(&self) -> &'static str;

    /// Returns the number of elements (nodes, for a stream), as an estimate of the work needed to
    /// free or save the value.
    fn elements(&self) -> usize;

    /// Returns the approximate memory usage in bytes, excluding the key's entry.
    fn memory(&self) -> usize;

    /// Like [`memory`](Self::memory), but uncompressed, and with the parts that are allocated on
    /// first use.
    fn full_bytes(&self) -> usize {
        self.memory()
    }

    /// Frees up to `elements` elements of a deleted value. Returns `true` if more remain.
    ///
    /// After the first call, the value may only be discarded further or dropped.
    fn discard(&mut self, elements: usize) -> bool;

    /// Adds the content to `digest`. The result does not depend on the encoding or, for sets,
    /// hashes and sorted sets, on the internal order.
    fn digest(&self, digest: &mut ValueDigest);

    /// Lists the content of a module value for the [comparison of copies](crate::compare). By
    /// default, only the key's type and expiry are compared.
    fn list_items(&self, window: &mut Window) {
        window.item(|window| window.add(&[]));
    }
}

impl Content for ListValue {
    fn encoding(&self) -> &'static str {
        self.encoding()
    }

    fn elements(&self) -> usize {
        self.len()
    }

    fn memory(&self) -> usize {
        self.memory()
    }

    fn full_bytes(&self) -> usize {
        match self {
            ListValue::Pack(_) => self.memory(),
            ListValue::Quick(list) => list.nodes().map(super::list_node::Node::full_bytes).sum(),
        }
    }

    fn discard(&mut self, elements: usize) -> bool {
        self.discard(elements)
    }

    fn digest(&self, digest: &mut ValueDigest) {
        let mut elements = self.iter();
        while let Some(elem) = elements.next() {
            digest.mix(elem.bytes(&mut None));
        }
    }
}

impl Content for SetValue {
    fn encoding(&self) -> &'static str {
        self.encoding()
    }

    fn elements(&self) -> usize {
        self.len()
    }

    fn memory(&self) -> usize {
        self.memory()
    }

    fn discard(&mut self, elements: usize) -> bool {
        match self {
            SetValue::Table(table) => table.discard(elements),
            SetValue::Ints(_) | SetValue::Pack(_) => false,
        }
    }

    fn digest(&self, digest: &mut ValueDigest) {
        for elem in self.iter() {
            digest.xor(elem.bytes(&mut None));
        }
    }
}

impl Content for ZsetValue {
    fn encoding(&self) -> &'static str {
        self.encoding()
    }

    fn elements(&self) -> usize {
        self.len()
    }

    fn memory(&self) -> usize {
        self.memory()
    }

    fn discard(&mut self, elements: usize) -> bool {
        self.discard(elements)
    }

    fn digest(&self, digest: &mut ValueDigest) {
        for (member, score) in self.iter() {
            let mut one = ValueDigest::new();
            one.mix(member.bytes(&mut None));
            one.mix(format_shortest(score).as_bytes());
            digest.xor(&one.0);
        }
    }
}

impl Content for HashValue {
    fn encoding(&self) -> &'static str {
        self.encoding()
    }

    fn elements(&self) -> usize {
        self.len()
    }

    fn memory(&self) -> usize {
        self.memory()
    }

    fn discard(&mut self, elements: usize) -> bool {
        self.discard(elements)
    }

    fn digest(&self, digest: &mut ValueDigest) {
        // Include expired fields: replicas at the same offset still hold the same ones.
        for (field, value, _) in self.iter() {
            let mut one = ValueDigest::new();
            one.mix(field.bytes(&mut None));
            one.mix(value.bytes(&mut None));
            digest.xor(&one.0);
        }
    }
}
