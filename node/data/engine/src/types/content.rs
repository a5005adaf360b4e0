//! What the keyspace needs of each type, and how each goes into a digest (as in Valkey's `DEBUG DIGEST`).

use super::{HashValue, ListValue, SetValue, ZsetValue};
use crate::digest::ValueDigest;
use holdfast_resp::number::format_shortest;

/// What the keyspace needs to know of a value that is no string, whatever its type.
pub trait Content {
    /// `OBJECT ENCODING`.
    fn encoding(&self) -> &'static str;

    /// Number of elements: about as many steps as it takes to free the value, or to save it. Of a stream its nodes.
    fn elements(&self) -> usize;

    /// About the bytes of memory that it takes beside its key's entry.
    fn memory(&self) -> usize;

    /// Frees up to so many elements of a value that nobody will look at any more: it is then fit for nothing but more of this, and
    /// to be dropped. Whether there is more.
    fn discard(&mut self, elements: usize) -> bool;

    /// Adds the content to a digest: equal content gives an equal digest whatever the encoding and, for sets, hashes
    /// and sorted sets, whatever the internal order.
    fn digest(&self, digest: &mut ValueDigest);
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
        // Expired fields count: copies at the same position have the same ones.
        for (field, value, _) in self.iter() {
            let mut one = ValueDigest::new();
            one.mix(field.bytes(&mut None));
            one.mix(value.bytes(&mut None));
            digest.xor(&one.0);
        }
    }
}
