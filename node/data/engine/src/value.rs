//! The value types that a key can hold.

use std::ops::Deref;

use holdfast_resp::number::IntText;
use holdfast_resp::{format_i64, parse_i64};

use crate::boxed_value::BoxedValue;
use crate::digest::ValueDigest;
pub use crate::types::content::Content;
use crate::types::{HashValue, ListValue, SetValue, StreamValue, ZsetValue};
use holdfast_heap::{Mover, Relocate};

/// Defines `Type` from one row per data type: variant, name, Valkey type number, and whether
/// clients can block on it.
macro_rules! types {
    ($($variant:ident $name:literal $number:literal $unblocks:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Type {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
            /// A module type, identified by name. See [`crate::boxed`].
            Boxed(&'static str),
        }

        impl Type {
            /// All types that do not come from a module.
            pub const BUILT_IN: &'static [Type] = &[$(Type::$variant),*];

            /// Returns the name reported by `TYPE`.
            pub const fn name(self) -> &'static str {
                match self { $(Type::$variant => $name,)* Type::Boxed(name) => name }
            }

            /// Returns Valkey's type number (`OBJ_STRING` etc.), which is used in digests.
            pub const fn number(self) -> u32 {
                match self { $(Type::$variant => $number,)* Type::Boxed(_) => 5 }
            }

            /// Returns `true` if clients can block on keys of this type.
            pub const fn unblocks(self) -> bool {
                match self { $(Type::$variant => $unblocks,)* Type::Boxed(_) => false }
            }
        }
    };
}

types! {
    Str "string" 0 false;
    List "list" 1 true;
    Set "set" 2 false;
    Zset "zset" 3 true;
    Hash "hash" 4 false;
    Stream "stream" 6 true;
}

/// An owned value outside the keyspace, about to be stored or just removed.
#[derive(Clone, Debug)]
pub enum Value {
    Str(StrValue),
    List(ListValue),
    Set(SetValue),
    /// A sorted set.
    Zset(ZsetValue),
    Hash(HashValue),
    Stream(Box<StreamValue>),
    Boxed(Box<dyn BoxedValue>),
}

/// An owned string. Canonical decimal integers are stored as integers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StrValue {
    /// A string that is the decimal text of this integer.
    Int(i64),
    Bytes(Vec<u8>),
}

impl StrValue {
    /// Creates a string, using the integer representation if possible.
    pub fn new(bytes: &[u8]) -> Self {
        match parse_i64(bytes) {
            Some(value) => StrValue::Int(value),
            None => StrValue::Bytes(bytes.to_vec()),
        }
    }

    pub fn as_ref(&self) -> StrRef<'_> {
        match self {
            StrValue::Int(value) => StrRef::Int(*value),
            StrValue::Bytes(bytes) => StrRef::Bytes(bytes),
        }
    }
}

/// A shared reference to a value in the keyspace.
#[derive(Clone, Copy, Debug)]
pub enum ValueRef<'a> {
    Str(StrRef<'a>),
    List(&'a ListValue),
    Set(&'a SetValue),
    /// A sorted set.
    Zset(&'a ZsetValue),
    Hash(&'a HashValue),
    Stream(&'a StreamValue),
    Boxed(&'a dyn BoxedValue),
}

/// A mutable reference to a value in the keyspace. Strings are modified by replacing them instead.
#[derive(Debug)]
pub enum ValueMut<'a> {
    Str,
    List(&'a mut ListValue),
    Set(&'a mut SetValue),
    /// A sorted set.
    Zset(&'a mut ZsetValue),
    Hash(&'a mut HashValue),
    Stream(&'a mut StreamValue),
    Boxed(&'a mut dyn BoxedValue),
}

/// A shared reference to a string in the keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StrRef<'a> {
    /// A string that is the decimal text of this integer.
    Int(i64),
    Bytes(&'a [u8]),
}

/// A string that dereferences to its bytes, regardless of how it is stored.
#[derive(Clone, Copy)]
pub enum StrText<'a> {
    /// An integer formatted into an inline buffer.
    Int(IntText),
    Bytes(&'a [u8]),
}

impl Deref for StrText<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            StrText::Int(text) => text.as_bytes(),
            StrText::Bytes(bytes) => bytes,
        }
    }
}

impl<'a> StrRef<'a> {
    #[inline]
    pub fn text(self) -> StrText<'a> {
        match self {
            StrRef::Int(value) => StrText::Int(format_i64(value)),
            StrRef::Bytes(bytes) => StrText::Bytes(bytes),
        }
    }

    #[expect(clippy::len_without_is_empty, reason = "only STRLEN needs the length")]
    pub fn len(self) -> usize {
        self.text().len()
    }

    /// Returns an owned copy.
    pub fn to_value(self) -> StrValue {
        match self {
            StrRef::Int(value) => StrValue::Int(value),
            StrRef::Bytes(bytes) => StrValue::Bytes(bytes.to_vec()),
        }
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(self) -> &'static str {
        match self {
            StrRef::Int(_) => "int",
            StrRef::Bytes(bytes) if bytes.len() <= EMBSTR_MAX => "embstr",
            StrRef::Bytes(_) => "raw",
        }
    }
}

/// Maximum length for which `OBJECT ENCODING` reports `embstr`, as in Valkey.
pub const EMBSTR_MAX: usize = 44;

impl Value {
    pub fn as_ref(&self) -> ValueRef<'_> {
        match self {
            Value::Str(v) => ValueRef::Str(v.as_ref()),
            Value::List(v) => ValueRef::List(v),
            Value::Set(v) => ValueRef::Set(v),
            Value::Zset(v) => ValueRef::Zset(v),
            Value::Hash(v) => ValueRef::Hash(v),
            Value::Stream(v) => ValueRef::Stream(v),
            Value::Boxed(v) => ValueRef::Boxed(&**v),
        }
    }

    pub fn ty(&self) -> Type {
        self.as_ref().ty()
    }

    /// Removes the expired fields of a hash. Returns `false` if this leaves the hash empty. Used
    /// when a value is loaded on a node to which no primary will send deletions for those fields.
    pub fn drop_expired_fields(&mut self, now_ms: u64) -> bool {
        match self {
            Value::Hash(hash) => hash.drop_expired(now_ms) == 0 || !hash.is_empty(),
            _ => true,
        }
    }

    /// Moves the allocations that `mover` selects.
    pub(crate) fn relocated(mut self, mover: &mut Mover) -> Value {
        match &mut self {
            Value::Str(StrValue::Int(_)) | Value::Boxed(_) => {}
            Value::Str(StrValue::Bytes(v)) => v.relocate(mover),
            Value::List(v) => v.relocate(mover),
            Value::Set(v) => v.relocate(mover),
            Value::Zset(v) => v.relocate(mover),
            Value::Hash(v) => v.relocate(mover),
            Value::Stream(v) => v.relocate(mover),
        }
        match self {
            Value::Boxed(v) => Value::Boxed(v.relocated(mover)),
            other => other,
        }
    }

    /// Frees up to `elements` elements of a deleted value. Returns `true` if more remain.
    pub(crate) fn discard(&mut self, elements: usize) -> bool {
        let content: &mut dyn Content = match self {
            Value::Str(_) => return false,
            Value::List(v) => v,
            Value::Set(v) => v,
            Value::Zset(v) => v,
            Value::Hash(v) => v,
            Value::Stream(v) => &mut **v,
            Value::Boxed(v) => &mut **v,
        };
        content.discard(elements)
    }
}

impl<'a> ValueRef<'a> {
    /// Returns a copy to be stored under another key. Module types can customize it.
    ///
    /// It shares no memory, because a snapshot of many such copies could otherwise not be loaded.
    pub(crate) fn for_others(self) -> Value {
        fn unshared<T: Clone + Relocate>(value: &T) -> T {
            let mut copy = value.clone();
            copy.relocate(&mut Mover::unsharing());
            copy
        }
        match self {
            ValueRef::Boxed(value) => {
                let copy = value.for_others().unwrap_or_else(|| value.copy());
                Value::Boxed(copy.relocated(&mut Mover::unsharing()))
            }
            ValueRef::Hash(hash) => Value::Hash(unshared(hash)),
            ValueRef::Stream(stream) => Value::Stream(Box::new(unshared(stream))),
            ValueRef::Str(_) | ValueRef::List(_) | ValueRef::Set(_) | ValueRef::Zset(_) => {
                self.to_value()
            }
        }
    }

    /// Returns the value as `Content`, or `Err` if it is a string.
    fn content(self) -> Result<&'a dyn Content, StrRef<'a>> {
        Ok(match self {
            ValueRef::Str(v) => return Err(v),
            ValueRef::List(v) => v,
            ValueRef::Set(v) => v,
            ValueRef::Zset(v) => v,
            ValueRef::Hash(v) => v,
            ValueRef::Stream(v) => v,
            ValueRef::Boxed(v) => v,
        })
    }

    pub fn ty(self) -> Type {
        match self {
            ValueRef::Str(_) => Type::Str,
            ValueRef::List(_) => Type::List,
            ValueRef::Set(_) => Type::Set,
            ValueRef::Zset(_) => Type::Zset,
            ValueRef::Hash(_) => Type::Hash,
            ValueRef::Stream(_) => Type::Stream,
            ValueRef::Boxed(v) => Type::Boxed(v.name()),
        }
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(self) -> &'static str {
        self.content()
            .map_or_else(StrRef::encoding, Content::encoding)
    }

    pub fn to_value(self) -> Value {
        match self {
            ValueRef::Str(v) => Value::Str(v.to_value()),
            ValueRef::List(v) => Value::List(v.clone()),
            ValueRef::Set(v) => Value::Set(v.clone()),
            ValueRef::Zset(v) => Value::Zset(v.clone()),
            ValueRef::Hash(v) => Value::Hash(v.clone()),
            ValueRef::Stream(v) => Value::Stream(Box::new(v.clone())),
            ValueRef::Boxed(v) => Value::Boxed(v.copy()),
        }
    }

    /// See [`Content::elements`]. A string is one allocation and counts as 1.
    pub fn elements(self) -> usize {
        self.content().map_or(1, Content::elements)
    }

    /// See [`Content::memory`].
    pub fn memory(self) -> usize {
        self.content().map_or(0, Content::memory)
    }

    /// Returns the approximate size of a complete copy of the value.
    pub fn full_bytes(self) -> usize {
        self.content().map_or_else(StrRef::len, Content::full_bytes)
    }

    /// Adds the value to a digest, as `DEBUG DIGEST` does.
    pub fn digest(self, digest: &mut ValueDigest) {
        match self.content() {
            Ok(content) => content.digest(digest),
            Err(text) => digest.mix(&text.text()),
        }
    }
}

/// A value type that commands can look up in the keyspace.
pub trait DataType: Content + Clone + 'static {
    /// The corresponding type tag.
    const TYPE: Type;

    /// Downcasts a shared reference. Returns `None` for any other type.
    fn from_ref(value: ValueRef<'_>) -> Option<&Self>;

    /// Downcasts a mutable reference. Returns `None` for any other type.
    fn from_mut(value: ValueMut<'_>) -> Option<&mut Self>;

    /// Wraps `self` in a `Value` for storage.
    fn into_value(self) -> Value;
}

macro_rules! data_types {
    ($($variant:ident $type:ty;)*) => {$(
        impl DataType for $type {
            const TYPE: Type = Type::$variant;

            fn from_ref(value: ValueRef<'_>) -> Option<&Self> {
                match value {
                    ValueRef::$variant(v) => Some(v),
                    _ => None,
                }
            }

            fn from_mut(value: ValueMut<'_>) -> Option<&mut Self> {
                match value {
                    ValueMut::$variant(v) => Some(v),
                    _ => None,
                }
            }

            fn into_value(self) -> Value {
                Value::$variant(self.into())
            }
        }
    )*};
}

data_types! {
    List ListValue;
    Set SetValue;
    Zset ZsetValue;
    Hash HashValue;
    Stream StreamValue;
}
