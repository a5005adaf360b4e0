//! The value of an entry, which lies in its payload or is pointed to from there: entries are made with
//! one, and it is read, shared with replies, changed, and taken out again.

use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::Arc;

use super::{Entry, HEADER, Kind, LENGTHS, NEVER, STR_BYTES_MAX};
use crate::boxed_value::BoxedValue;
use crate::keyspace::slabs::{self, PIECE_MAX, Slabs, piece_bytes};
use crate::types::{HashValue, ListValue, SetValue, StreamValue, ZsetValue, listpack};
use crate::value::{StrRef, StrValue, Value, ValueMut, ValueRef};

/// Collections of up to so many elements are freed where they are removed: a few µs. As in Valkey, whose `lazyfreed_objects` counts the others.
pub(crate) const FREE_AT_ONCE: usize = 64;
/// Strings of up to so many bytes, too.
const FREE_BYTES_AT_ONCE: usize = 1 << 16;

/// Strings are kept in the entry while all of it takes at most so many bytes.
pub(crate) const INLINE_MAX: usize = 1024;
/// Strings that are changed in place leave the entry earlier, to get room to grow.
const INLINE_RAW_MAX: usize = 256;

// What lies in a payload as it is can lie anywhere.
const _: () = {
    assert!(align_of::<ListValue>() == 1 && size_of::<ListValue>() == 16);
    assert!(align_of::<SetValue>() == 1 && size_of::<SetValue>() == 17);
    assert!(align_of::<ZsetValue>() == 1 && size_of::<ZsetValue>() == 16);
    assert!(align_of::<HashValue>() == 1 && size_of::<HashValue>() == 16);
};

// What an entry owns is Send and Sync.
const fn assert_send_sync<T: Send + Sync>() {}
const _: () = {
    assert_send_sync::<ListValue>();
    assert_send_sync::<SetValue>();
    assert_send_sync::<ZsetValue>();
    assert_send_sync::<HashValue>();
    assert_send_sync::<StreamValue>();
    assert_send_sync::<Box<dyn BoxedValue>>();
    assert_send_sync::<Arc<Vec<u8>>>();
};

/// A string's allocation, as it lies in the payload.
#[repr(C, packed)]
#[derive(Clone, Copy)]
struct Heap {
    bytes: *mut u8,
    len: u32,
    cap: u32,
}

pub(super) const HEAP: usize = size_of::<Heap>();
const _: () = assert!(HEAP == 16);

impl Heap {
    fn new(bytes: Vec<u8>) -> Heap {
        let mut bytes = ManuallyDrop::new(bytes);
        assert!(
            bytes.len() <= STR_BYTES_MAX,
            "a string of {} bytes",
            bytes.len()
        );
        if bytes.capacity() > u32::MAX as usize {
            bytes.shrink_to_fit();
        }
        Heap {
            bytes: bytes.as_mut_ptr(),
            len: bytes.len() as u32,
            cap: bytes.capacity() as u32,
        }
    }

    /// # Safety
    /// Once for each `new`.
    unsafe fn into_vec(self) -> Vec<u8> {
        // SAFETY: taken apart by `new`.
        unsafe { Vec::from_raw_parts(self.bytes, self.len as usize, self.cap as usize) }
    }
}

/// A string that replies may hold, too, as it lies in the payload: as long as [`Heap`].
#[repr(C, packed)]
#[derive(Clone, Copy)]
struct Shared {
    text: *const Vec<u8>,
    unused: u64,
}
const _: () = assert!(size_of::<Shared>() == HEAP);

/// What the counters and the `Vec` of a shared string take beside its bytes.
const SHARED_BYTES: usize = 48;

impl Shared {
    fn new(text: Arc<Vec<u8>>) -> Shared {
        assert!(
            text.len() <= STR_BYTES_MAX,
            "a string of {} bytes",
            text.len()
        );
        Shared {
            text: Arc::into_raw(text),
            unused: 0,
        }
    }

    /// # Safety
    /// Once for each `new`.
    unsafe fn into_arc(self) -> Arc<Vec<u8>> {
        // SAFETY: taken apart by `new`.
        unsafe { Arc::from_raw(self.text) }
    }

    /// # Safety
    /// Only as long as the entry whose payload this is.
    unsafe fn text<'a>(self) -> &'a Vec<u8> {
        // SAFETY: the entry owns one of the references that keep it.
        unsafe { &*self.text }
    }
}

const GONE: &str = "an entry whose set was taken out";

/// The kind of an entry that owns such a value.
fn owned_kind(value: &Value) -> Kind {
    match value {
        Value::Str(_) => Kind::Heap,
        Value::List(_) => Kind::List,
        Value::Set(_) => Kind::Set,
        Value::Zset(_) => Kind::Zset,
        Value::Hash(_) => Kind::Hash,
        Value::Stream(_) => Kind::Stream,
        Value::Boxed(_) => Kind::Boxed,
    }
}

impl Entry {
    /// An entry with a string of these bytes.
    #[inline]
    pub fn new_str(slabs: &mut Slabs, key: &[u8], bytes: &[u8], version: u32) -> Entry {
        Entry::new_str_until(slabs, key, bytes, version, NEVER)
    }

    /// An entry with a string of these bytes, and an expiry that whoever puts it into a table takes note of.
    #[inline]
    pub fn new_str_until(
        slabs: &mut Slabs,
        key: &[u8],
        bytes: &[u8],
        version: u32,
        until: u64,
    ) -> Entry {
        if HEADER + LENGTHS + key.len() + bytes.len() > INLINE_MAX {
            return Entry::new_heap(slabs, key, bytes.to_vec(), version, until);
        }
        let entry = Entry::fresh(slabs, key, (Kind::Str, bytes.len()), version, until);
        // SAFETY: the payload has that many bytes.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), entry.payload(), bytes.len()) };
        entry
    }

    fn new_heap(slabs: &mut Slabs, key: &[u8], bytes: Vec<u8>, version: u32, until: u64) -> Entry {
        let mut entry = Entry::fresh(slabs, key, (Kind::Heap, 0), version, until);
        entry.write_payload(Heap::new(bytes));
        entry
    }

    /// An entry with a string that others may hold, too, and that is too long to lie in an entry.
    pub fn new_shared(slabs: &mut Slabs, key: &[u8], text: Arc<Vec<u8>>, version: u32) -> Entry {
        let mut entry = Entry::fresh(slabs, key, (Kind::Shared, 0), version, NEVER);
        entry.write_payload(Shared::new(text));
        entry
    }

    /// An entry with an integer.
    #[inline]
    pub fn new_int(slabs: &mut Slabs, key: &[u8], value: i64, version: u32) -> Entry {
        Entry::new_int_until(slabs, key, value, version, NEVER)
    }

    /// An entry with an integer, and an expiry that whoever puts it into a table takes note of.
    #[inline]
    pub fn new_int_until(
        slabs: &mut Slabs,
        key: &[u8],
        value: i64,
        version: u32,
        until: u64,
    ) -> Entry {
        let mut entry = Entry::fresh(slabs, key, (Kind::Int, 0), version, until);
        entry.write_payload(value);
        entry
    }

    /// An entry with any value.
    pub fn new(slabs: &mut Slabs, key: &[u8], value: Value, version: u32) -> Entry {
        Entry::new_until(slabs, key, value, version, NEVER)
    }

    /// An entry with any value, and an expiry that whoever puts it into a table takes note of.
    pub fn new_until(
        slabs: &mut Slabs,
        key: &[u8],
        value: Value,
        version: u32,
        until: u64,
    ) -> Entry {
        match value {
            Value::Str(StrValue::Bytes(bytes))
                if HEADER + LENGTHS + key.len() + bytes.len() > INLINE_MAX =>
            {
                Entry::new_heap(slabs, key, bytes, version, until)
            }
            Value::Str(StrValue::Bytes(bytes)) => {
                Entry::new_str_until(slabs, key, &bytes, version, until)
            }
            Value::Str(StrValue::Int(value)) => {
                Entry::new_int_until(slabs, key, value, version, until)
            }
            value => {
                let mut entry = Entry::fresh(slabs, key, (owned_kind(&value), 0), version, until);
                entry.write_owned(value);
                entry
            }
        }
    }

    /// Asks the processor to fetch what the entry points to, if its value lies elsewhere.
    #[inline]
    pub fn prefetch_value(&self) {
        match self.kind() {
            Kind::Str | Kind::Raw | Kind::Int => return,
            // SAFETY: the kind says so.
            Kind::Shared => {
                return slabs::prefetch(unsafe { self.read_payload::<Shared>().text }.cast());
            }
            _ => {}
        }
        let pack = |pack: &listpack::Listpack| pack.as_bytes().as_ptr();
        slabs::prefetch(match self.value() {
            ValueRef::Str(StrRef::Bytes(bytes)) => bytes.as_ptr(),
            ValueRef::Str(StrRef::Int(_)) => return,
            ValueRef::List(ListValue::Pack(list)) => pack(list),
            ValueRef::List(ListValue::Quick(list)) => ptr::from_ref(&**list).cast(),
            ValueRef::Set(SetValue::Ints(ints)) => ints.as_bytes().as_ptr(),
            ValueRef::Set(SetValue::Pack(set)) => pack(set),
            ValueRef::Set(SetValue::Table(set)) => ptr::from_ref(&**set).cast(),
            ValueRef::Zset(ZsetValue::Pack(zset)) => pack(zset),
            ValueRef::Zset(ZsetValue::Ordered(zset)) => ptr::from_ref(&**zset).cast(),
            ValueRef::Hash(HashValue::Pack(hash)) => pack(hash),
            ValueRef::Hash(HashValue::Table(hash)) => ptr::from_ref(&**hash).cast(),
            ValueRef::Stream(stream) => ptr::from_ref(stream).cast(),
            ValueRef::Boxed(value) => ptr::from_ref(value).cast(),
        });
    }

    #[inline]
    pub fn value(&self) -> ValueRef<'_> {
        let (base, shape) = self.base_and_shape();
        // SAFETY: the kind says what the payload is.
        unsafe {
            let payload = base.add(shape.payload_offset());
            match shape.kind {
                Kind::Str | Kind::Raw => {
                    let bytes = std::slice::from_raw_parts(payload, shape.str_len);
                    ValueRef::Str(StrRef::Bytes(bytes))
                }
                Kind::Int => ValueRef::Str(StrRef::Int(payload.cast::<i64>().read_unaligned())),
                Kind::Heap => {
                    let heap = payload.cast::<Heap>().read_unaligned();
                    let bytes = std::slice::from_raw_parts(heap.bytes, heap.len as usize);
                    ValueRef::Str(StrRef::Bytes(bytes))
                }
                Kind::Shared => {
                    let shared = payload.cast::<Shared>().read_unaligned();
                    ValueRef::Str(StrRef::Bytes(shared.text()))
                }
                Kind::List => ValueRef::List(&*payload.cast()),
                Kind::Set => ValueRef::Set(&*payload.cast()),
                Kind::Zset => ValueRef::Zset(&*payload.cast()),
                Kind::Hash => ValueRef::Hash(&*payload.cast()),
                Kind::Stream => {
                    let stream = payload.cast::<*mut StreamValue>().read_unaligned();
                    ValueRef::Stream(&*stream)
                }
                Kind::Boxed => {
                    let value = payload.cast::<*mut dyn BoxedValue>().read_unaligned();
                    ValueRef::Boxed(&*value)
                }
                Kind::Gone => unreachable!("{GONE}"),
            }
        }
    }

    /// `OBJECT ENCODING`.
    pub fn encoding(&self) -> &'static str {
        match self.kind() {
            Kind::Raw | Kind::Heap | Kind::Shared => "raw",
            _ => self.value().encoding(),
        }
    }

    /// The value, to change in place.
    pub fn value_mut(&mut self) -> ValueMut<'_> {
        let kind = self.kind();
        if kind.is_string() {
            return ValueMut::Str;
        }
        let payload = self.payload();
        // SAFETY: the kind says what the payload is, and we are borrowed exclusively. What lies in it needs no alignment.
        unsafe {
            match kind {
                Kind::Str | Kind::Raw | Kind::Int | Kind::Heap | Kind::Shared => ValueMut::Str,
                Kind::List => ValueMut::List(&mut *payload.cast()),
                Kind::Set => ValueMut::Set(&mut *payload.cast()),
                Kind::Zset => ValueMut::Zset(&mut *payload.cast()),
                Kind::Hash => ValueMut::Hash(&mut *payload.cast()),
                Kind::Stream => {
                    let stream = payload.cast::<*mut StreamValue>().read_unaligned();
                    ValueMut::Stream(&mut *stream)
                }
                Kind::Boxed => {
                    let value = payload.cast::<*mut dyn BoxedValue>().read_unaligned();
                    ValueMut::Boxed(&mut *value)
                }
                Kind::Gone => unreachable!("{GONE}"),
            }
        }
    }

    /// The string, if it is one.
    #[inline]
    pub fn as_str(&self) -> Option<StrRef<'_>> {
        match self.value() {
            ValueRef::Str(s) => Some(s),
            _ => None,
        }
    }

    /// The string, for a reply to hold, if it has an allocation of its own and at least so many bytes.
    pub fn share(&mut self, bytes_min: usize) -> Option<Arc<Vec<u8>>> {
        let kind = self.kind();
        if kind != Kind::Heap && kind != Kind::Shared || self.as_str()?.len() < bytes_min {
            return None;
        }
        let payload = self.payload();
        // SAFETY: the kind says what the payload owns; what is taken out of it is forgotten or put back at once.
        unsafe {
            let text = if kind == Kind::Shared {
                payload.cast::<Shared>().read_unaligned().into_arc()
            } else {
                let heap = payload.cast::<Heap>().read_unaligned();
                self.set_kind_and_len(Kind::Shared, 0);
                Arc::new(heap.into_vec())
            };
            self.write_payload(Shared::new(text.clone()));
            Some(text)
        }
    }

    /// Drops what the payload owns; leaves what [`Entry::take_owned`] does.
    pub(super) fn drop_owned(&mut self) {
        if self.kind() == Kind::Shared {
            drop(self.take_shared());
        } else {
            drop(self.take_owned());
        }
    }

    /// Takes out the string of a payload that is shared.
    fn take_shared(&mut self) -> Arc<Vec<u8>> {
        assert_eq!(self.kind(), Kind::Shared);
        // SAFETY: the kind says what the payload owns; it is forgotten at once.
        let text = unsafe { self.read_payload::<Shared>().into_arc() };
        self.set_kind_and_len(Kind::Heap, 0);
        self.write_payload(Heap::new(Vec::new()));
        text
    }

    /// Takes what the payload owns, leaving an empty string or something else that is to be overwritten or freed. `None` if it owns nothing.
    pub(super) fn take_owned(&mut self) -> Option<Value> {
        let shape = self.shape();
        if !shape.kind.is_pointing() {
            return None;
        }
        let payload = self.payload();
        // SAFETY: the kind says what the payload owns; it is forgotten at once.
        unsafe {
            let value = match shape.kind {
                Kind::Str | Kind::Raw | Kind::Int | Kind::Gone => return None,
                Kind::Shared => {
                    // What replies hold stays as it is.
                    let text = Arc::unwrap_or_clone(self.take_shared());
                    return Some(Value::Str(StrValue::Bytes(text)));
                }
                Kind::Heap => {
                    let heap = payload.cast::<Heap>().read_unaligned();
                    Value::Str(StrValue::Bytes(heap.into_vec()))
                }
                Kind::List => Value::List(payload.cast::<ListValue>().read()),
                Kind::Set => Value::Set(payload.cast::<SetValue>().read()),
                Kind::Zset => Value::Zset(payload.cast::<ZsetValue>().read()),
                Kind::Hash => Value::Hash(payload.cast::<HashValue>().read()),
                Kind::Stream => {
                    let stream = payload.cast::<*mut StreamValue>().read_unaligned();
                    Value::Stream(Box::from_raw(stream))
                }
                Kind::Boxed => {
                    let value = payload.cast::<*mut dyn BoxedValue>().read_unaligned();
                    Value::Boxed(Box::from_raw(value))
                }
            };
            // What stays has the same size.
            match shape.payload() {
                8 => {
                    self.set_kind_and_len(Kind::Int, 0);
                    self.write_payload(0i64);
                }
                HEAP => {
                    self.set_kind_and_len(Kind::Heap, 0);
                    self.write_payload(Heap::new(Vec::new()));
                }
                _ => self.set_kind_and_len(Kind::Gone, 0),
            }
            Some(value)
        }
    }

    /// Whether to free it is to free more than its own piece.
    #[inline]
    pub fn is_pointing(&self) -> bool {
        self.kind().is_pointing()
    }

    /// Gives the entry up for its value.
    pub fn into_value(mut self, slabs: &mut Slabs) -> Value {
        let value = match self.take_owned() {
            Some(value) => value,
            None => match self.value() {
                ValueRef::Str(text) => Value::Str(text.to_value()),
                _ => unreachable!("a value that is neither pointed to nor a string"),
            },
        };
        self.free(slabs);
        value
    }

    /// Takes the value out if it is one whose freeing would take long; what stays must be overwritten or freed.
    #[inline]
    pub fn take_if_large(&mut self) -> Option<Value> {
        let large = match self.kind() {
            Kind::Str | Kind::Raw | Kind::Int | Kind::Gone => false,
            // SAFETY: the kind says so.
            Kind::Heap => unsafe { self.read_payload::<Heap>().cap as usize > FREE_BYTES_AT_ONCE },
            // While replies hold it, it is not freed here. SAFETY: as above.
            Kind::Shared => unsafe {
                let text = ManuallyDrop::new(self.read_payload::<Shared>().into_arc());
                text.capacity() > FREE_BYTES_AT_ONCE && Arc::strong_count(&text) == 1
            },
            Kind::List | Kind::Set | Kind::Zset | Kind::Hash | Kind::Stream | Kind::Boxed => {
                self.value().elements() > FREE_AT_ONCE
            }
        };
        if large { self.take_owned() } else { None }
    }

    /// Makes the value an integer.
    #[inline]
    pub fn set_int(&mut self, value: i64, slabs: &mut Slabs) {
        if self.kind() != Kind::Int {
            self.drop_owned();
            self.reshape_payload(slabs, Kind::Int, 0, 0);
        }
        self.write_payload(value);
    }

    /// Makes the value a string of these bytes.
    #[inline]
    pub fn set_str(&mut self, bytes: &[u8], slabs: &mut Slabs) {
        let shape = self.shape();
        if shape.payload_offset() + bytes.len() > INLINE_MAX {
            return self.set_heap(bytes, slabs);
        }
        if shape.kind.is_pointing() {
            self.drop_owned();
        }
        if shape.kind != Kind::Str || shape.str_len != bytes.len() {
            self.reshape_payload(slabs, Kind::Str, bytes.len(), 0);
        }
        // SAFETY: the payload has that many bytes; `bytes` cannot overlap it, since we are borrowed exclusively.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), self.payload(), bytes.len()) };
    }

    /// Makes the value a string that others may hold, too, and that is too long to lie in an entry.
    pub fn set_shared(&mut self, text: Arc<Vec<u8>>, slabs: &mut Slabs) {
        self.drop_owned();
        self.reshape_payload(slabs, Kind::Shared, 0, 0);
        self.write_payload(Shared::new(text));
    }

    fn set_heap(&mut self, bytes: &[u8], slabs: &mut Slabs) {
        let old = match self.kind() {
            Kind::Shared => Arc::into_inner(self.take_shared()),
            _ => match self.take_owned() {
                Some(Value::Str(StrValue::Bytes(old))) => Some(old),
                _ => None,
            },
        };
        let mut text = match old {
            // Keep the room unless it is too small, or far too large.
            Some(old)
                if old.capacity() >= bytes.len() && old.capacity() <= 64 + bytes.len() * 2 =>
            {
                old
            }
            _ => Vec::with_capacity(bytes.len()),
        };
        text.clear();
        text.extend_from_slice(bytes);
        self.put_heap(text, slabs);
    }

    /// Makes the value a string with this allocation; what the payload pointed to must have been taken.
    fn put_heap(&mut self, text: Vec<u8>, slabs: &mut Slabs) {
        if self.kind() != Kind::Heap {
            self.reshape_payload(slabs, Kind::Heap, 0, 0);
        }
        self.write_payload(Heap::new(text));
    }

    /// The string as bytes to change in place, grown with zeros to at least `len`; an integer becomes its digits first.
    /// Must be a string or integer, and `len` at most [`STR_BYTES_MAX`].
    pub fn str_mut(&mut self, len: usize, slabs: &mut Slabs) -> &mut [u8] {
        assert!(len <= STR_BYTES_MAX, "a string of {len} bytes");
        if self.kind() == Kind::Int {
            let digits = self.as_str().map(|s| s.text().to_vec()).unwrap_or_default();
            self.set_str(&digits, slabs);
        }
        if !self.kind().is_pointing() {
            let shape = self.shape();
            let (old, new) = (shape.str_len, shape.str_len.max(len));
            if new == old || shape.payload_offset() + new <= INLINE_RAW_MAX {
                self.reshape_payload(slabs, Kind::Raw, new, old);
                // SAFETY: the payload has `new` bytes, of which the first `old` are initialized.
                unsafe {
                    let payload = self.payload();
                    ptr::write_bytes(payload.add(old), 0, new - old);
                    return std::slice::from_raw_parts_mut(payload, new);
                }
            }
            let mut text = Vec::with_capacity(new);
            // SAFETY: as above.
            text.extend_from_slice(unsafe { std::slice::from_raw_parts(self.payload(), old) });
            self.put_heap(text, slabs);
        }
        let mut text = match self.take_owned() {
            Some(Value::Str(StrValue::Bytes(text))) => text,
            _ => unreachable!("a string with an allocation of its own"),
        };
        if text.len() < len {
            if len > text.capacity() {
                // Grow by half again, so that many small appends cost a constant each.
                let wanted = len.max(text.capacity() + text.capacity() / 2);
                text.reserve_exact(wanted.min(STR_BYTES_MAX) - text.len());
            }
            text.resize(len, 0);
        }
        self.put_heap(text, slabs);
        // SAFETY: put there just now, and we are borrowed exclusively.
        unsafe {
            let heap = self.read_payload::<Heap>();
            std::slice::from_raw_parts_mut(heap.bytes, heap.len as usize)
        }
    }

    /// Makes the value any value.
    pub fn set_value(&mut self, value: Value, slabs: &mut Slabs) {
        match value {
            Value::Str(StrValue::Int(value)) => self.set_int(value, slabs),
            Value::Str(StrValue::Bytes(bytes)) => self.set_str(&bytes, slabs),
            value => {
                self.drop_owned();
                self.reshape_payload(slabs, owned_kind(&value), 0, 0);
                self.write_owned(value);
            }
        }
    }

    /// Writes the payload of [`owned_kind`].
    fn write_owned(&mut self, value: Value) {
        match value {
            Value::List(v) => self.write_payload(v),
            Value::Set(v) => self.write_payload(v),
            Value::Zset(v) => self.write_payload(v),
            Value::Hash(v) => self.write_payload(v),
            Value::Stream(v) => self.write_payload(Box::into_raw(v)),
            Value::Boxed(v) => self.write_payload(Box::into_raw(v)),
            Value::Str(_) => unreachable!("strings are copied into entries"),
        }
    }

    /// Bytes of the entry itself and a string's own allocation, without what a boxed value owns.
    pub fn own_bytes(&self) -> usize {
        let size = self.shape().size();
        // SAFETY: the kind says what the payload is.
        let heap = match self.kind() {
            Kind::Heap => unsafe { self.read_payload::<Heap>().cap as usize },
            Kind::Shared => unsafe {
                self.read_payload::<Shared>().text().capacity() + SHARED_BYTES
            },
            _ => 0,
        };
        heap + if size <= PIECE_MAX {
            piece_bytes(size)
        } else {
            size + 16
        }
    }
}
