//! Cold and cached entries, whose last bytes are a [`Location`]. The segment table counts every
//! location from when it is written here until it is released.

use std::ptr;

use super::value::owned_kind;
use super::{Entry, INLINE_MAX, Kind, LONG, Shape};
use crate::error::CmdError;
use crate::keyspace::slabs::Slabs;
use crate::tier::{Handle, Location, Record, Summary};
use crate::value::{DataType, StrValue, Type, Value};

/// The heat of a fetched value that no command has used yet. Each use adds one.
pub(super) const UNUSED: u8 = 1;
/// The clock frees values up to this heat, so a single use does not displace other values.
const USED_ONCE: u8 = UNUSED + 1;
const HEAT_MAX: u8 = USED_ONCE + 3;

/// The value is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cold;

impl From<Cold> for CmdError {
    /// The values of a command's declared keys are resident, so this reply indicates a bug.
    fn from(Cold: Cold) -> CmdError {
        CmdError::Static("ERR The command did not declare a key whose value is on the disk")
    }
}

impl Entry {
    /// Creates a cold entry that expires at `until`. The location's segment number is ignored.
    pub fn new_cold_until(
        slabs: &mut Slabs,
        key: &[u8],
        (segment, location): (&Handle, Location),
        version: u32,
        until: u64,
    ) -> Entry {
        let mut entry = Entry::fresh(slabs, key, (Kind::Cold, 0), version, until);
        entry.write_location(slabs.segments.acquire(segment, location, true));
        entry
    }

    #[inline]
    pub fn is_cold(&self) -> bool {
        self.kind() == Kind::Cold
    }

    /// Returns whether the entry has both a value and a location.
    #[inline]
    pub fn is_cached(&self) -> bool {
        let head = self.head();
        head.flags & LONG != 0 && head.key_len != 0
    }

    #[inline]
    fn location_bytes(&self) -> Option<*mut [u8; Location::BYTES]> {
        let (base, shape) = self.base_and_shape();
        (shape.has_location()).then(|| base.wrapping_add(shape.size() - Location::BYTES).cast())
    }

    #[inline]
    pub fn location(&self) -> Option<Location> {
        // SAFETY: the bytes are within the entry, and are written whenever it gets such a shape.
        Location::from_bytes(unsafe { self.location_bytes()?.read() })
    }

    /// Returns the location of an entry that is known to have one.
    #[inline(never)]
    pub fn cold_location(&self) -> Location {
        self.location().expect("the entry is cold or cached")
    }

    pub(super) fn write_location(&mut self, location: Location) {
        let bytes = self.location_bytes().expect("the entry is cold or cached");
        // SAFETY: the bytes are within the entry, which is borrowed exclusively.
        unsafe { bytes.write(location.to_bytes()) };
    }

    /// Stops counting the location, which the caller must then remove or replace.
    #[cold]
    pub(super) fn release_location(&self, slabs: &mut Slabs) {
        slabs.segments.release(self.cold_location(), self.is_cold());
    }

    #[inline]
    pub fn ty(&self) -> Type {
        match self.value() {
            Ok(value) => value.ty(),
            Err(Cold) => self.cold_location().summary.ty(),
        }
    }

    /// Returns the error for a command that wants this cold value as a `ty`.
    #[cold]
    fn cold_error(&self, ty: Type) -> CmdError {
        match self.ty() == ty {
            true => Cold.into(),
            false => CmdError::WRONG_TYPE,
        }
    }

    /// Returns the value as a `T`. A value of another type need not be resident.
    #[inline]
    pub fn typed<T: DataType>(&self) -> Result<&T, CmdError> {
        let value = self.value().map_err(|Cold| self.cold_error(T::TYPE))?;
        T::from_ref(value).ok_or(CmdError::WRONG_TYPE)
    }

    #[inline]
    pub fn typed_mut<T: DataType>(&mut self) -> Result<&mut T, CmdError> {
        if self.is_cold() {
            return Err(self.cold_error(T::TYPE));
        }
        T::from_mut(self.value_mut()?).ok_or(CmdError::WRONG_TYPE)
    }

    /// Replaces the location, or makes a resident value cached.
    pub fn set_location(&mut self, record: &Record, summary: Summary, slabs: &mut Slabs) {
        if self.shape().has_location() {
            self.release_location(slabs);
        } else {
            self.set_cached(true, slabs);
            self.head_mut().key_len = USED_ONCE;
        }
        let Record { offset, len, .. } = *record;
        let location = Location {
            segment: 0,
            offset,
            len,
            summary,
        };
        self.write_location(
            slabs
                .segments
                .acquire(&record.segment, location, self.is_cold()),
        );
    }

    /// Drops the location of a cached value. Must be called before the value changes.
    #[inline]
    pub fn forget_location(&mut self, slabs: &mut Slabs) {
        if self.is_cached() {
            self.release_location(slabs);
            self.set_cached(false, slabs);
        }
    }

    #[inline(never)]
    fn set_cached(&mut self, is_cached: bool, slabs: &mut Slabs) {
        let shape = Shape {
            is_cached,
            ..self.shape()
        };
        self.reshape(slabs, shape, self.expire_at_ms(), shape.payload());
    }

    /// Records that a command uses the value, if it is cached.
    #[inline]
    pub fn mark_used(&mut self) {
        if self.is_cached() && self.head().key_len < HEAT_MAX {
            self.head_mut().key_len += 1;
        }
    }

    /// Lowers the heat of a cached value. Returns whether the value should stay in memory.
    pub fn age(&mut self) -> bool {
        let stays = self.is_cached() && self.head().key_len > USED_ONCE;
        self.head_mut().key_len -= u8::from(stays);
        stays
    }

    /// Switches between cold and cached. The payload of a cached entry is left uninitialized.
    fn switch_to(&mut self, kind: Kind, str_len: usize, slabs: &mut Slabs) {
        let (location, is_cached) = (self.cold_location(), kind != Kind::Cold);
        assert_eq!(self.is_cold(), is_cached);
        let shape = Shape {
            kind,
            str_len,
            is_cached,
            ..self.shape()
        };
        self.reshape(slabs, shape, self.expire_at_ms(), 0);
        self.write_location(location);
        slabs.segments.set_cold(location, !is_cached);
    }

    /// Frees a cached value.
    pub fn cool(&mut self, slabs: &mut Slabs) {
        self.drop_owned();
        self.switch_to(Kind::Cold, 0, slabs);
    }

    /// Makes a cold entry cached. A string gets the encoding that it had before.
    pub fn warm(&mut self, value: Value, slabs: &mut Slabs) {
        let encoding = self.encoding();
        let text = match value {
            Value::Str(StrValue::Int(number)) if encoding == "int" => {
                self.switch_to(Kind::Int, 0, slabs);
                return self.write_payload(number);
            }
            Value::Str(StrValue::Int(number)) => number.to_string().into_bytes(),
            Value::Str(StrValue::Bytes(text)) => text,
            value => {
                self.switch_to(owned_kind(&value), 0, slabs);
                return self.write_owned(value);
            }
        };
        let kind = match encoding {
            "embstr" => Kind::Str,
            _ if self.shape().payload_offset() + text.len() <= INLINE_MAX => Kind::Raw,
            _ => {
                self.switch_to(Kind::Heap, 0, slabs);
                return self.put_heap(text, slabs);
            }
        };
        self.switch_to(kind, text.len(), slabs);
        // SAFETY: the payload has `text.len()` bytes.
        unsafe { ptr::copy_nonoverlapping(text.as_ptr(), self.payload(), text.len()) };
    }
}
