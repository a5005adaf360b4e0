//! What an entry or a key file stores in place of a value.
//!
//! ```text
//!  | segment u32 | offset u32 | length (low 28 bits), form (high 4 bits) | fingerprint u16 |    LE
//! ```

use crate::value::{Type, ValueRef};

const LEN_BITS: u32 = 28;
pub const RECORD_BYTES_MAX: u32 = (1 << LEN_BITS) - 1;

/// Longer collections stay resident under any limits, so that copies can compare all of them.
const ELEMENTS_MAX: usize = 1 << 17;

/// The types and encodings that can spill. Key files store indexes into this table.
const FORMS: [(Type, &str); 14] = [
    (Type::Str, "raw"),
    (Type::Str, "embstr"),
    (Type::Str, "int"),
    (Type::Hash, "listpack"),
    (Type::Hash, "hashtable"),
    (Type::List, "listpack"),
    (Type::List, "quicklist"),
    (Type::Set, "intset"),
    (Type::Set, "listpack"),
    (Type::Set, "hashtable"),
    (Type::Zset, "listpack"),
    (Type::Zset, "skiplist"),
    (Type::Stream, "stream"),
    (Type::Boxed("ReJSON-RL"), "raw"),
];
const _: () = assert!(FORMS.len() <= 1 << (32 - LEN_BITS));

pub(super) fn can_spill(ty: Type) -> bool {
    FORMS.iter().any(|it| it.0 == ty)
}

/// Returns whether some node may have spilled a value with this content, whatever its settings.
pub(crate) fn may_be_cold(value: ValueRef<'_>) -> bool {
    match value {
        ValueRef::Str(_) | ValueRef::Stream(_) => true,
        ValueRef::Boxed(_) => can_spill(value.ty()),
        ValueRef::List(_) | ValueRef::Set(_) | ValueRef::Zset(_) | ValueRef::Hash(_) => {
            value.elements() <= ELEMENTS_MAX
        }
    }
}

/// Returns whether a value belongs in the index of expiring fields, or is still listed there.
pub(super) fn has_field_ttl(value: ValueRef<'_>) -> bool {
    let never = crate::keyspace::due::NEVER;
    matches!(value, ValueRef::Hash(hash) if hash.has_expiring() || hash.noted() != never)
}

/// What is known about a value without reading it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    form: u8,
    /// Stands for the content when [copies are compared](crate::compare).
    pub(crate) fingerprint: u16,
}

impl Summary {
    pub(super) fn of(
        value: ValueRef<'_>,
        encoding: &str,
        fingerprint: Option<u16>,
    ) -> Option<Summary> {
        Some(Summary {
            form: FORMS.iter().position(|it| *it == (value.ty(), encoding))? as u8,
            fingerprint: fingerprint?,
        })
    }

    pub fn ty(self) -> Type {
        FORMS[usize::from(self.form)].0
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(self) -> &'static str {
        FORMS[usize::from(self.form)].1
    }

    /// Returns whether `value` can take the summarized value's place without changing any index.
    pub(super) fn admits(self, value: ValueRef<'_>) -> bool {
        value.ty() == self.ty() && !has_field_ttl(value)
    }
}

/// The position of a record; see the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// A number that is local to one engine or key file.
    pub segment: u32,
    pub offset: u32,
    pub len: u32,
    pub summary: Summary,
}

impl Location {
    pub const BYTES: usize = 14;

    /// # Panics
    ///
    /// Panics if the length exceeds [`RECORD_BYTES_MAX`].
    #[inline]
    pub fn to_bytes(self) -> [u8; Location::BYTES] {
        assert!(
            self.len <= RECORD_BYTES_MAX,
            "a record of {} bytes",
            self.len
        );
        let bits = u128::from(self.segment)
            | u128::from(self.offset) << 32
            | u128::from(self.len | u32::from(self.summary.form) << LEN_BITS) << 64
            | u128::from(self.summary.fingerprint) << 96;
        let [bytes @ .., _, _] = bits.to_le_bytes();
        bytes
    }

    /// Returns `None` if the form is unknown.
    #[inline]
    pub fn from_bytes(bytes: [u8; Location::BYTES]) -> Option<Location> {
        let word = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        let summary = Summary {
            form: (word(8) >> LEN_BITS) as u8,
            fingerprint: u16::from_le_bytes([bytes[12], bytes[13]]),
        };
        (usize::from(summary.form) < FORMS.len()).then(|| Location {
            segment: word(0),
            offset: word(4),
            len: word(8) & RECORD_BYTES_MAX,
            summary,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_stable() {
        let mut bytes = *b"\x01\0\0\0\x02\x01\0\0\x03\0\0\xb1\x34\x12";
        let it = Location::from_bytes(bytes).unwrap();
        assert_eq!((it.segment, it.offset, it.len), (1, 0x102, 0x100_0003));
        assert_eq!(
            (it.summary.encoding(), it.summary.fingerprint),
            ("skiplist", 0x1234)
        );
        assert_eq!(it.to_bytes(), bytes);
        bytes[11] = 0xf0;
        assert_eq!(Location::from_bytes(bytes), None);
    }
}
