//! Operations on an entry's value, which is stored in the payload or referenced from it: creating,
//! reading, sharing with replies, modifying and extracting.

use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::Arc;

use super::{Cold, Entry, HEADER, Kind, LENGTHS, NEVER, STR_BYTES_MAX};
use crate::boxed_value::BoxedValue;
use crate::keyspace::slabs::{self, PIECE_MAX, Slabs, piece_bytes};
use crate::types::{HashValue, ListValue, SetValue, StreamValue, ZsetValue, listpack};
use crate::value::{StrRef, StrValue, Value, ValueMut, ValueRef};
use holdfast_heap::{Mover, Relocate, block_bytes};

/// Collections with at most this many elements are freed synchronously, which takes a few µs. The
/// threshold matches Valkey, where `lazyfreed_objects` counts the larger ones.
pub(crate) const FREE_AT_ONCE: usize = 64;
/// Strings of at most this many bytes are freed synchronously. The allocator takes them back in
/// constant time, and the next value reuses their memory without page faults.
const FREE_BYTES_AT_ONCE: usize = 16 << 20;
/// Largest allocation that is reused for a string that would fit in a smaller one.
const OVERSIZED_BYTES_MAX: usize = 64 << 10;

/// Maximum total size of an entry that stores its string inline.
pub(crate) const INLINE_MAX: usize = 1024;
/// Lower inline limit for strings that are modified in place, which move to the heap earlier to get
/// spare capacity.
const INLINE_RAW_MAX: usize = 256;

/// Bytes of a string that are prefetched. The CPU detects the sequential access to the rest.
const PREFETCH_BYTES_MAX: usize = 512;

// Values stored directly in a payload must have alignment 1.
const _: () = {
    assert!(align_of::<ListValue>() == 1 && size_of::<ListValue>() == 16);
    assert!(align_of::<SetValue>() == 1 && size_of::<SetValue>() == 17);
    assert!(align_of::<ZsetValue>() == 1 && size_of::<ZsetValue>() == 16);
    assert!(align_of::<HashValue>() == 1 && size_of::<HashValue>() == 16);
};

// Everything that an entry can own must be `Send` and `Sync`.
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

/// The payload of a heap string: the raw parts of a `Vec<u8>`.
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
    ///
    /// Must be called at most once for each call to `new`.
    unsafe fn into_vec(self) -> Vec<u8> {
        // SAFETY: `new` took these raw parts from a `Vec`.
        unsafe { Vec::from_raw_parts(self.bytes, self.len as usize, self.cap as usize) }
    }
}

/// The payload of a string that may be shared with replies. Padded to the size of [`Heap`].
#[repr(C, packed)]
#[derive(Clone, Copy)]
struct Shared {
    text: *const Vec<u8>,
    unused: u64,
}
const _: () = assert!(size_of::<Shared>() == HEAP);

/// Overhead of a shared string in bytes: the reference counts and the `Vec` header.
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
    ///
    /// Must be called at most once for each call to `new`.
    unsafe fn into_arc(self) -> Arc<Vec<u8>> {
        // SAFETY: `new` obtained the pointer from `Arc::into_raw`.
        unsafe { Arc::from_raw(self.text) }
    }

    /// # Safety
    ///
    /// The returned reference must not outlive the entry that holds this payload.
    unsafe fn text<'a>(self) -> &'a Vec<u8> {
        // SAFETY: the entry holds a strong reference that keeps the string alive.
        unsafe { &*self.text }
    }
}

const GONE: &str = "an entry whose set was removed";

/// Returns the kind of an entry that takes ownership of `value`.
pub(super) fn owned_kind(value: &Value) -> Kind {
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
    /// Creates an entry with a string value that expires at `until`. The expiry must be indexed
    /// when the entry is inserted into a table.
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
        // SAFETY: the payload has `bytes.len()` bytes.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), entry.payload(), bytes.len()) };
        entry
    }

    fn new_heap(slabs: &mut Slabs, key: &[u8], bytes: Vec<u8>, version: u32, until: u64) -> Entry {
        let mut entry = Entry::fresh(slabs, key, (Kind::Heap, 0), version, until);
        entry.write_payload(Heap::new(bytes));
        entry
    }

    /// Like [`new_str_until`](Self::new_str_until), for a shared string that is too long to be
    /// stored inline.
    pub fn new_shared_until(
        slabs: &mut Slabs,
        key: &[u8],
        text: Arc<Vec<u8>>,
        version: u32,
        until: u64,
    ) -> Entry {
        let mut entry = Entry::fresh(slabs, key, (Kind::Shared, 0), version, until);
        entry.write_payload(Shared::new(text));
        entry
    }

    /// Creates an entry with an integer value that expires at `until`. The expiry must be indexed
    /// when the entry is inserted into a table.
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

    /// Creates an entry with a value of any type.
    pub fn new(slabs: &mut Slabs, key: &[u8], value: Value, version: u32) -> Entry {
        Entry::new_until(slabs, key, value, version, NEVER)
    }

    /// Creates an entry with a value of any type that expires at `until`. The expiry must be
    /// indexed when the entry is inserted into a table.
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

    /// Prefetches the start of the value, once the start of the entry is cached.
    #[inline]
    pub fn prefetch_value(&self) {
        match self.kind() {
            Kind::Int => return,
            // SAFETY: the kind is `Shared`, so the payload is a `Shared`.
            Kind::Shared => {
                return slabs::prefetch(unsafe { self.read_payload::<Shared>().text }.cast());
            }
            _ => {}
        }
        let pack = |pack: &listpack::Listpack| pack.as_bytes().as_ptr();
        let Ok(value) = self.value() else { return };
        slabs::prefetch(match value {
            ValueRef::Str(StrRef::Bytes(bytes)) => {
                slabs::prefetch_lines(&bytes[..bytes.len().min(PREFETCH_BYTES_MAX)]);
                // An append writes here.
                bytes.as_ptr_range().end.wrapping_sub(1)
            }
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
    pub fn value(&self) -> Result<ValueRef<'_>, Cold> {
        let (base, shape) = self.base_and_shape();
        // SAFETY: the kind determines the payload type.
        unsafe {
            let payload = base.add(shape.payload_offset());
            Ok(match shape.kind {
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
                Kind::Cold => return Err(Cold),
                Kind::Gone => unreachable!("{GONE}"),
            })
        }
    }

    /// Returns the encoding name reported by `OBJECT ENCODING`.
    pub fn encoding(&self) -> &'static str {
        match self.kind() {
            Kind::Raw | Kind::Heap | Kind::Shared => "raw",
            _ => match self.value() {
                Ok(value) => value.encoding(),
                Err(Cold) => self.cold_location().summary.encoding(),
            },
        }
    }

    /// Returns the value for in-place modification.
    pub fn value_mut(&mut self) -> Result<ValueMut<'_>, Cold> {
        let kind = self.kind();
        if kind.is_string() {
            return Ok(ValueMut::Str);
        }
        let payload = self.payload();
        // SAFETY: the kind determines the payload type, `self` is borrowed exclusively, and values
        // stored in the payload have alignment 1.
        unsafe {
            Ok(match kind {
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
                Kind::Cold => return Err(Cold),
                Kind::Gone => unreachable!("{GONE}"),
            })
        }
    }

    /// Returns the value if it is a string.
    #[inline]
    pub fn as_str(&self) -> Result<Option<StrRef<'_>>, Cold> {
        Ok(match self.value()? {
            ValueRef::Str(s) => Some(s),
            _ => None,
        })
    }

    /// Returns a shared handle to the string for a zero-copy reply, if the string is heap-allocated
    /// and at least `bytes_min` bytes long.
    pub fn share(&mut self, bytes_min: usize) -> Option<Arc<Vec<u8>>> {
        let kind = self.kind();
        if kind != Kind::Heap && kind != Kind::Shared || self.as_str().ok()??.len() < bytes_min {
            return None;
        }
        let payload = self.payload();
        // SAFETY: the kind determines what the payload owns. The moved-out payload is overwritten
        // immediately, so it is not reclaimed twice.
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

    /// Drops whatever the payload owns, leaving the same placeholder as [`Entry::take_owned`].
    pub(super) fn drop_owned(&mut self) {
        if self.kind() == Kind::Shared {
            drop(self.take_shared());
        } else {
            drop(self.take_owned());
        }
    }

    /// Moves the string out of a `Shared` payload, leaving an empty heap string.
    fn take_shared(&mut self) -> Arc<Vec<u8>> {
        assert_eq!(self.kind(), Kind::Shared);
        // SAFETY: the payload is a `Shared`, and it is overwritten immediately.
        let text = unsafe { self.read_payload::<Shared>().into_arc() };
        self.set_kind_and_len(Kind::Heap, 0);
        self.write_payload(Heap::new(Vec::new()));
        text
    }

    /// Moves out the value that the payload owns, leaving a placeholder that must be overwritten or
    /// freed. Returns `None` if the payload owns nothing.
    pub(super) fn take_owned(&mut self) -> Option<Value> {
        let shape = self.shape();
        if !shape.kind.is_pointing() {
            return None;
        }
        let payload = self.payload();
        // SAFETY: the kind determines what the payload owns. The kind is changed immediately, so
        // the value is not reclaimed twice.
        unsafe {
            let value = match shape.kind {
                Kind::Str | Kind::Raw | Kind::Int | Kind::Gone | Kind::Cold => return None,
                Kind::Shared => {
                    // Copy the string if replies still reference it.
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
            // Leave a placeholder of the same size.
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

    /// Moves the allocations that the payload owns.
    pub(super) fn relocate_value(&mut self, mover: &mut Mover) {
        let kind = self.kind();
        if kind == Kind::Shared {
            let mut text = self.take_shared();
            text.relocate(mover);
            self.set_kind_and_len(kind, 0);
            return self.write_payload(Shared::new(text));
        }
        let Some(value) = self.take_owned() else {
            return;
        };
        let value = value.relocated(mover);
        self.set_kind_and_len(kind, 0);
        match value {
            Value::Str(StrValue::Bytes(text)) => self.write_payload(Heap::new(text)),
            value => self.write_owned(value),
        }
    }

    /// Returns whether the entry owns memory in addition to its slab allocation.
    #[inline]
    pub fn is_pointing(&self) -> bool {
        self.kind().is_pointing()
    }

    /// Frees the entry and returns its value, which must be resident.
    pub fn into_value(mut self, slabs: &mut Slabs) -> Value {
        let value = match self.take_owned() {
            Some(value) => value,
            None => match self.value() {
                Ok(ValueRef::Str(text)) => Value::Str(text.to_value()),
                _ => unreachable!("a value that is neither a pointer nor a string"),
            },
        };
        self.free(slabs);
        value
    }

    /// Moves the value out if freeing it would be slow. The entry must then be overwritten or
    /// freed.
    #[inline]
    pub fn take_if_large(&mut self) -> Option<Value> {
        let large = match self.kind() {
            Kind::Str | Kind::Raw | Kind::Int | Kind::Gone | Kind::Cold => false,
            // SAFETY: the kind is `Heap`, so the payload is a `Heap`.
            Kind::Heap => unsafe { self.read_payload::<Heap>().cap as usize > FREE_BYTES_AT_ONCE },
            // A string that replies still reference would not be freed here.
            //
            // SAFETY: the payload is a `Shared`, and `ManuallyDrop` keeps the entry's reference
            // alive.
            Kind::Shared => unsafe {
                let text = ManuallyDrop::new(self.read_payload::<Shared>().into_arc());
                text.capacity() > FREE_BYTES_AT_ONCE && Arc::strong_count(&text) == 1
            },
            Kind::List | Kind::Set | Kind::Zset | Kind::Hash | Kind::Stream | Kind::Boxed => {
                self.value().is_ok_and(|it| it.elements() > FREE_AT_ONCE)
            }
        };
        if large { self.take_owned() } else { None }
    }

    /// Replaces the value with an integer.
    #[inline]
    pub fn set_int(&mut self, value: i64, slabs: &mut Slabs) {
        if self.kind() != Kind::Int {
            self.drop_owned();
            self.reshape_payload(slabs, Kind::Int, 0, 0);
        }
        self.write_payload(value);
    }

    /// Replaces the value with a copy of `bytes`.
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
        // SAFETY: the payload has `bytes.len()` bytes, and `bytes` cannot overlap it because `self`
        // is borrowed exclusively.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), self.payload(), bytes.len()) };
    }

    /// Replaces the value with a shared string that is too long to be stored inline.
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
        // Reuse the allocation unless it is too small or much too large.
        let len = bytes.len();
        let fits = len..=(64 + len * 2)
            .min(OVERSIZED_BYTES_MAX)
            .max(block_bytes(len));
        let old = old.filter(|old| fits.contains(&old.capacity()));
        let mut text = old.unwrap_or_else(|| Vec::with_capacity(len));
        text.clear();
        text.extend_from_slice(bytes);
        self.put_heap(text, slabs);
    }

    /// Stores `text` as a heap string. Anything that the payload owned must already have been moved
    /// out.
    pub(super) fn put_heap(&mut self, text: Vec<u8>, slabs: &mut Slabs) {
        if self.kind() != Kind::Heap {
            self.reshape_payload(slabs, Kind::Heap, 0, 0);
        }
        self.write_payload(Heap::new(text));
    }

    /// Returns the string for in-place modification, zero-padded to at least `len` bytes. An
    /// integer is first converted to its digits.
    ///
    /// The value must be a string or integer, and `len` must not exceed [`STR_BYTES_MAX`].
    pub fn str_mut(&mut self, len: usize, slabs: &mut Slabs) -> &mut [u8] {
        assert!(len <= STR_BYTES_MAX, "a string of {len} bytes");
        if self.kind() == Kind::Int {
            let digits = self
                .as_str()
                .ok()
                .flatten()
                .map(|s| s.text().to_vec())
                .unwrap_or_default();
            self.set_str(&digits, slabs);
        }
        if self.kind().is_inline() {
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
            // SAFETY: the inline payload has `old` initialized bytes.
            text.extend_from_slice(unsafe { std::slice::from_raw_parts(self.payload(), old) });
            self.put_heap(text, slabs);
        }
        if self.kind() == Kind::Shared {
            // Copy the string if replies still reference it.
            let text = Arc::unwrap_or_clone(self.take_shared());
            self.put_heap(text, slabs);
        }
        assert_eq!(self.kind(), Kind::Heap);
        // SAFETY: the payload is a `Heap`, which has alignment 1 and owns its `Vec`. `self` is
        // borrowed exclusively.
        unsafe {
            let payload = self.payload().cast::<Heap>();
            if ((*payload).len as usize) < len {
                let mut text = payload.replace(Heap::new(Vec::new())).into_vec();
                if len > text.capacity() {
                    // Grow by at least 50% so that small appends take amortized constant time.
                    let wanted = len.max(text.capacity() + text.capacity() / 2);
                    text.reserve_exact(wanted.min(STR_BYTES_MAX) - text.len());
                }
                text.resize(len, 0);
                payload.write(Heap::new(text));
            }
            std::slice::from_raw_parts_mut((*payload).bytes, (*payload).len as usize)
        }
    }

    /// Returns how many bytes [`str_mut`](Self::str_mut) would allocate, at most.
    #[inline]
    pub fn str_growth(&self, len: usize) -> usize {
        let (capacity, is_copied) = match self.kind() {
            // SAFETY: the payload is a `Heap`, which has alignment 1.
            Kind::Heap => (
                unsafe { (*self.payload().cast::<Heap>()).cap } as usize,
                false,
            ),
            Kind::Shared => {
                // SAFETY: the payload is a `Shared`, and its copy is not dropped.
                let text = std::mem::ManuallyDrop::new(unsafe {
                    self.read_payload::<Shared>().into_arc()
                });
                (text.capacity(), Arc::strong_count(&text) > 1)
            }
            _ => (0, false),
        };
        match len > capacity || is_copied {
            true => len.max(capacity + capacity / 2),
            false => 0,
        }
    }

    /// Replaces the value with a value of any type.
    pub fn set_value(&mut self, value: Value, slabs: &mut Slabs) {
        match value {
            Value::Str(StrValue::Int(value)) => self.set_int(value, slabs),
            Value::Str(StrValue::Bytes(mut bytes))
                if self.shape().payload_offset() + bytes.len() > INLINE_MAX =>
            {
                bytes.shrink_to_fit();
                self.drop_owned();
                self.put_heap(bytes, slabs);
            }
            Value::Str(StrValue::Bytes(bytes)) => self.set_str(&bytes, slabs),
            value => {
                self.drop_owned();
                self.reshape_payload(slabs, owned_kind(&value), 0, 0);
                self.write_owned(value);
            }
        }
    }

    /// Moves `value` into the payload. The entry's kind must be the [`owned_kind`] of `value`.
    pub(super) fn write_owned(&mut self, value: Value) {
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

    /// Returns the size of the entry plus any string allocation, excluding memory owned by other
    /// value types.
    pub fn own_bytes(&self) -> usize {
        let size = self.shape().size();
        // SAFETY: the kind determines the payload type.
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
