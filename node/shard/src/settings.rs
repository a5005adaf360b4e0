//! The users and directives in a shard's log. Keys and values are opaque here.
//!
//! ```text
//! change    1                            a fence
//!           2 | sequence 8 | pair...     a write
//! snapshot  state 1 | sequence 8 | pair...   0 fenced, 1 active, 2 replaced
//! pair      length 4 | key | length 4 | value, which is empty to remove the key
//! ```
//!
//! Numbers are big-endian. A change takes effect when it is applied, even on the leader.

use crate::tree::Tree;
use bytes::{Buf, BufMut, Bytes};

/// The change that deactivates the table, and voids all writes that were prepared before it.
pub const FENCE: Bytes = Bytes::from_static(&[1]);
const WRITE: u8 = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The number of changes that have taken effect.
    pub sequence: u64,
    /// Whether the last of them was a write, so that no other shard has taken over since.
    pub is_active: bool,
    /// Whether an operator has since given up this shard, and assigned slot 0 to another.
    pub is_replaced: bool,
    pub values: Tree<Vec<u8>>,
}

/// Encodes a write that takes effect only if the table is still at `sequence`.
pub fn write<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    sequence: u64,
    pairs: impl Iterator<Item = (K, V)>,
) -> Vec<u8> {
    let mut out = vec![WRITE];
    out.put_u64(sequence);
    for (key, value) in pairs {
        for part in [key.as_ref(), value.as_ref()] {
            out.put_u32(part.len() as u32);
            out.put_slice(part);
        }
    }
    out
}

fn take_part<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = bytes.try_get_u32().ok()?;
    bytes.split_off(..len as usize)
}

impl Table {
    pub(crate) fn fence(&mut self) {
        (self.sequence, self.is_active) = (self.sequence.wrapping_add(1), false);
    }

    /// Applies a committed change, if there is one. Returns `None` if it is malformed.
    pub(crate) fn apply(&mut self, change: &[u8]) -> Option<()> {
        match change {
            [] => {}
            [WRITE, rest @ ..] => {
                let (sequence, pairs) = rest.split_first_chunk()?;
                if u64::from_be_bytes(*sequence) == self.sequence {
                    self.put(pairs)?;
                    self.is_replaced = false;
                    (self.sequence, self.is_active) = (self.sequence.wrapping_add(1), true);
                }
            }
            _ if FENCE == change => self.fence(),
            _ => return None,
        }
        Some(())
    }

    fn put(&mut self, mut pairs: &[u8]) -> Option<()> {
        while !pairs.is_empty() {
            match (take_part(&mut pairs)?, take_part(&mut pairs)?) {
                (key, []) => self.values.remove(key),
                (key, value) => self.values.insert(key.into(), value.into()),
            }
        }
        Some(())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = write(self.sequence, self.values.iter());
        bytes[0] = if self.is_replaced {
            2
        } else {
            self.is_active.into()
        };
        bytes
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Table> {
        let state = bytes.try_get_u8().ok()?;
        let mut table = Table {
            is_active: state == 1,
            is_replaced: state == 2,
            sequence: bytes.try_get_u64().ok()?,
            values: Tree::default(),
        };
        table.put(bytes).map(|()| table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_void_after_any_other_change() {
        let set = |sequence, value| write(sequence, [("k", value)].into_iter());
        assert_eq!(set(3, "v"), b"\x02\0\0\0\0\0\0\0\x03\0\0\0\x01k\0\0\0\x01v");
        let mut table = Table::default();
        for (change, is_active, value) in [
            (set(0, "a"), true, Some("a")),
            (set(0, "b"), true, Some("a")),
            (FENCE.to_vec(), false, Some("a")),
            (set(1, "b"), false, Some("a")),
            (set(2, ""), true, None),
        ] {
            table.apply(&change).unwrap();
            assert_eq!(table.is_active, is_active);
            assert_eq!(table.values.get(b"k"), value.map(Vec::from).as_ref());
            assert_eq!(Table::decode(&table.encode()).as_ref(), Some(&table));
        }
        assert_eq!(table.apply(&set(3, "v")[..16]), None);
    }
}
