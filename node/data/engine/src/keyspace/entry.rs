//! Entries, which store a key, its value and their metadata in a single slab allocation.
//!
//! ```text
//!  0     1       2       4          7         7        7 ┄
//!  ┌─────┬───────┬───────┬──────────┬─────────┬────────┬─────────┬─────────┐
//!  │flags│key_len│version│access(24)│[lengths]│[expire]│key bytes│ payload │
//!  └─────┴───────┴───────┴──────────┴─────────┴────────┴─────────┴─────────┘
//!  flags    kind (low 4 bits), EXPIRES, LONG, INDIRECT, WIDE
//!  version  the last snapshot that captured this value (low 16 bits of the keyspace-wide epoch)
//!  access   last access in seconds, or minutes and an LFU counter, depending on `maxmemory-policy`
//!  lengths  only if LONG: the key length and the string length, each a u32
//!  expire   only if EXPIRES: ms since 2020 (5 bytes), or Unix time in ms (8 bytes) if also WIDE
//!  payload  depends on the kind:
//!             inline string   its bytes
//!             integer         8 bytes
//!             heap string     pointer, len, cap (16 bytes)
//!             shared string   pointer to a string shared with replies (16 bytes, 8 unused)
//!             collection      the value itself (16 or 17 bytes); see `types/packed.rs`
//!             stream          pointer (8 bytes)
//!             module value    fat pointer (16 bytes)
//!             cold value      its location (14 bytes); see `tier.rs`
//! ```
//!
//! A 16-byte key with a 32-byte value takes 55 bytes, or 60 with an expiry, plus a 5-byte reference
//! in the hash table. Reading a string costs one cache miss for the table and one for the entry.
//!
//! Small allocations have exactly the requested size, so the size is not stored and the string
//! length is derived from it. An entry is `LONG` if it holds an inline string and is too large for
//! the exact size classes, or if its key exceeds 255 bytes. Entries larger than [`PIECE_MAX`] (keys
//! of several kilobytes) are `INDIRECT`: a 16-byte stub whose last eight bytes point to the actual
//! entry.
//!
//! A *cached* entry has a location after its payload. It is always `LONG`, which frees the `key_len`
//! byte for its heat. That byte is zero in all other `LONG` entries.
//!
//! # Soundness
//!
//! An [`Entry`] owns an allocation from the engine's [`Slabs`], whose size [`Shape::size`] computes
//! from the header. Any change that affects this size must reallocate. An entry must be released
//! with [`Entry::free`] or [`Entry::into_value`]; merely dropping it is safe, but leaks the
//! allocation until the slabs are dropped.
//!
//! Collections are moved into and out of the payload. Streams and boxed values come from
//! `Box::into_raw`, heap strings from a `Vec`, and shared strings from `Arc::into_raw`. Each is
//! reclaimed exactly once, and the kind records whether the payload still owns one. Shared strings
//! are read-only: a writer first regains sole ownership, or makes a copy if replies still reference
//! the string.
//!
//! The slabs outlive the tables that hold the entries (`Engine` declares them last), and entries
//! never leave this crate.

mod entry_mut;
mod located;
mod notes;
mod value;

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::fmt;
use std::ptr;

pub(crate) use self::entry_mut::EntryMut;
pub(crate) use self::located::Cold;
use self::value::HEAP;
pub(crate) use self::value::{FREE_AT_ONCE, INLINE_MAX};
use super::slabs::{self, EXACT_MAX, PIECE_MAX, Ref, Slabs, piece_bytes};
use crate::boxed_value::BoxedValue;
use crate::tier::Location;
use crate::types::{HashValue, ListValue, SetValue, StreamValue, ZsetValue};
use holdfast_heap::Mover;

pub(crate) use super::due::NEVER;

/// Maximum length of a string or key in an entry.
pub const STR_BYTES_MAX: usize = (u32::MAX - 64) as usize;

const EXPIRES: u8 = 0x10;
const LONG: u8 = 0x20;
const INDIRECT: u8 = 0x40;
const WIDE: u8 = 0x80;

/// The epoch of 5-byte expiries: the start of 2020, in Unix milliseconds. Five bytes last until
/// 2054.
const EXPIRY_EPOCH_MS: u64 = 1_577_836_800_000;
const EXPIRY: usize = 5;
const WIDE_EXPIRY: usize = 8;

/// Size of the length fields of a `LONG` entry.
const LENGTHS: usize = 8;

/// The type of an entry's payload. Variant order matters: `is_inline`, `is_string` and
/// `is_pointing` compare against it.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Str,
    /// An inline string that was modified in place. Differs from `Str` only in what
    /// `OBJECT ENCODING` reports.
    Raw,
    Int,
    /// A heap-allocated string. This and all later kinds may own memory outside the entry.
    Heap,
    /// A reference-counted heap string that may be shared. Used once the string has been sent in a
    /// reply, or if it was adopted from an argument buffer.
    Shared,
    /// The first non-string kind. All later kinds are also non-strings.
    List,
    Set,
    Zset,
    Hash,
    Stream,
    Boxed,
    /// Placeholder left after a set was moved out of the payload.
    Gone,
    /// A value of any type that is not in memory.
    Cold,
}

/// Mask of the kind in the flags byte.
const KIND: u8 = 0x0f;
const _: () = assert!(Kind::Cold as u8 <= KIND);

impl Kind {
    #[inline]
    fn of(flags: u8) -> Kind {
        // SAFETY: these bits of the flags are always written from a `Kind`.
        unsafe { std::mem::transmute::<u8, Kind>(flags & KIND) }
    }

    /// Returns whether the string's bytes are stored inline in the entry.
    #[inline]
    fn is_inline(self) -> bool {
        self <= Kind::Raw
    }

    #[inline]
    fn is_string(self) -> bool {
        self < Kind::List
    }

    /// Returns whether the payload owns memory outside the entry.
    #[inline]
    fn is_pointing(self) -> bool {
        self >= Kind::Heap && self != Kind::Cold
    }
}

#[repr(C)]
struct Header {
    flags: u8,
    key_len: u8,
    version: [u8; 2],
    access: [u8; 3],
}

const HEADER: usize = size_of::<Header>();
const _: () = assert!(HEADER == 7 && align_of::<Header>() == 1 && size_of::<usize>() == 8);

/// A 5-byte owning handle to an entry, stored in a hash table group. See the module documentation
/// for the layout.
#[repr(transparent)]
#[must_use]
pub(crate) struct Entry {
    at: Ref,
}
const _: () = assert!(size_of::<Entry>() == 5 && align_of::<Entry>() == 1);

fn block_layout(bytes: usize) -> Layout {
    // Cannot fail: two lengths below 4 GiB are far below isize::MAX.
    match Layout::from_size_align(bytes, 8) {
        Ok(layout) => layout,
        Err(_) => unreachable!("entry of {bytes} bytes"),
    }
}

/// The properties that determine an entry's size and layout.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Shape {
    kind: Kind,
    /// Size of the expiry field in bytes.
    expiry: usize,
    key_len: usize,
    /// Length of an inline string; zero for other kinds.
    str_len: usize,
    is_cached: bool,
}

/// Returns the number of bytes needed to store the expiry `at_ms`.
#[inline]
fn expiry_bytes(at_ms: u64) -> usize {
    match at_ms.wrapping_sub(EXPIRY_EPOCH_MS) {
        _ if at_ms == NEVER => 0,
        since if since < 1 << (EXPIRY * 8) => EXPIRY,
        _ => WIDE_EXPIRY,
    }
}

/// Returns the size of the expiry field for an entry with these flags.
#[inline]
fn expiry_of(flags: u8) -> usize {
    if flags & EXPIRES == 0 {
        0
    } else if flags & WIDE == 0 {
        EXPIRY
    } else {
        WIDE_EXPIRY
    }
}

impl Shape {
    #[inline]
    fn is_long(self) -> bool {
        self.is_cached
            || self.key_len > 255
            || (self.kind.is_inline()
                && HEADER + self.expiry + self.key_len + self.str_len > EXACT_MAX)
    }

    #[inline]
    fn has_location(self) -> bool {
        self.is_cached || self.kind == Kind::Cold
    }

    #[inline]
    fn key_offset(self) -> usize {
        HEADER + if self.is_long() { LENGTHS } else { 0 } + self.expiry
    }

    #[inline]
    fn payload_offset(self) -> usize {
        self.key_offset() + self.key_len
    }

    #[inline]
    fn payload(self) -> usize {
        match self.kind {
            Kind::Str | Kind::Raw => self.str_len,
            Kind::Int => size_of::<i64>(),
            Kind::Heap | Kind::Shared => HEAP,
            Kind::List => size_of::<ListValue>(),
            Kind::Set | Kind::Gone => size_of::<SetValue>(),
            Kind::Zset => size_of::<ZsetValue>(),
            Kind::Hash => size_of::<HashValue>(),
            Kind::Stream => size_of::<*mut StreamValue>(),
            Kind::Boxed => size_of::<*mut dyn BoxedValue>(),
            Kind::Cold => Location::BYTES,
        }
    }

    #[inline]
    fn size(self) -> usize {
        self.payload_offset() + self.payload() + usize::from(self.is_cached) * Location::BYTES
    }

    fn flags(self) -> u8 {
        let expiry = match self.expiry {
            0 => 0,
            EXPIRY => EXPIRES,
            _ => EXPIRES | WIDE,
        };
        self.kind as u8 | expiry | if self.is_long() { LONG } else { 0 }
    }
}

/// Encodes `at_ms` as an expiry field of `bytes` bytes.
///
/// # Safety
///
/// `bytes` must be [`EXPIRY`] or [`WIDE_EXPIRY`], and `to` must be valid for writes of that size.
unsafe fn write_expiry(to: *mut u8, bytes: usize, at_ms: u64) {
    let [since @ .., _, _, _] = at_ms.wrapping_sub(EXPIRY_EPOCH_MS).to_le_bytes();
    // SAFETY: the caller guarantees that `to` is valid for `bytes` bytes.
    unsafe {
        match bytes {
            EXPIRY => to.cast::<[u8; EXPIRY]>().write(since),
            _ => to.cast::<u64>().write_unaligned(at_ms),
        }
    }
}

impl Entry {
    /// Allocates an entry and writes its header, lengths, expiry and key. The payload is left
    /// uninitialized.
    fn allocate(
        slabs: &mut Slabs,
        shape: Shape,
        key: &[u8],
        expire_at_ms: u64,
        version: [u8; 2],
        access: [u8; 3],
    ) -> Entry {
        let size = shape.size();
        // SAFETY: the slab allocation, or the indirect block, has `size` bytes, and all writes stay
        // within it.
        unsafe {
            let (at, base) = if size <= PIECE_MAX {
                let at = slabs.alloc(size);
                (at, at.address())
            } else {
                let at = slabs.alloc(16);
                let base = alloc(block_layout(size));
                if base.is_null() {
                    handle_alloc_error(block_layout(size));
                }
                at.address().write(INDIRECT | LONG);
                at.address().add(8).cast::<*mut u8>().write_unaligned(base);
                (at, base)
            };
            base.cast::<Header>().write(Header {
                flags: shape.flags(),
                key_len: match shape.is_long() {
                    true => u8::from(shape.is_cached) * located::UNUSED,
                    false => shape.key_len as u8,
                },
                version,
                access,
            });
            let mut to = base.add(HEADER);
            if shape.is_long() {
                to.cast::<u32>().write_unaligned(shape.key_len as u32);
                to.add(4)
                    .cast::<u32>()
                    .write_unaligned(shape.str_len as u32);
                to = to.add(LENGTHS);
            }
            if shape.expiry > 0 {
                write_expiry(to, shape.expiry, expire_at_ms);
                to = to.add(shape.expiry);
            }
            ptr::copy_nonoverlapping(key.as_ptr(), to, key.len());
            Entry { at }
        }
    }

    #[inline]
    fn fresh(
        slabs: &mut Slabs,
        key: &[u8],
        (kind, str_len): (Kind, usize),
        version: u32,
        until: u64,
    ) -> Entry {
        assert!(key.len() <= STR_BYTES_MAX, "a key of {} bytes", key.len());
        let shape = Shape {
            kind,
            expiry: expiry_bytes(until),
            key_len: key.len(),
            str_len,
            is_cached: false,
        };
        let version = (version as u16).to_le_bytes();
        Entry::allocate(slabs, shape, key, until, version, [0; 3])
    }

    #[inline]
    fn base(&self) -> *mut u8 {
        // SAFETY: the entry owns its allocation. If it is indirect, the last eight bytes point to a
        // block that it also owns.
        unsafe {
            let base = self.at.address();
            if *base & INDIRECT == 0 {
                base
            } else {
                base.add(8).cast::<*mut u8>().read_unaligned()
            }
        }
    }

    /// Prefetches the start of the entry, which covers the header and a typical key, or the whole
    /// entry if it is short.
    #[inline]
    pub fn prefetch(&self) {
        const LINE: usize = 64;
        // SAFETY: the entry owns its allocation.
        let (base, size) = unsafe { self.at.piece() };
        slabs::prefetch(base);
        slabs::prefetch(base.wrapping_add(size.min(LINE) - 1));
        if size > LINE {
            slabs::prefetch(base.wrapping_add(size.min(2 * LINE) - 1));
        }
    }

    /// Prefetches only the header and the expiry.
    #[inline]
    pub fn prefetch_head(&self) {
        // SAFETY: the entry owns its allocation.
        let base = unsafe { self.at.address() };
        slabs::prefetch(base);
        slabs::prefetch(base.wrapping_add(HEADER + LENGTHS + EXPIRY - 1));
    }

    #[inline]
    fn head(&self) -> &Header {
        // SAFETY: every entry starts with a header, which has alignment 1.
        unsafe { &*self.base().cast() }
    }

    #[inline]
    fn head_mut(&mut self) -> &mut Header {
        // SAFETY: as in `head`, and `self` is borrowed exclusively.
        unsafe { &mut *self.base().cast() }
    }

    /// Returns the entry's base address and shape.
    #[inline]
    fn base_and_shape(&self) -> (*mut u8, Shape) {
        // SAFETY: the entry owns its allocation, and the flags indicate which fields are present.
        // An indirect entry is always `LONG`.
        unsafe {
            let (base, piece) = self.at.piece();
            let flags = *base;
            if flags & LONG == 0 {
                let (expiry, kind) = (expiry_of(flags), Kind::of(flags));
                let key_len = usize::from((*base.cast::<Header>()).key_len);
                let str_len = if kind.is_inline() {
                    piece - HEADER - expiry - key_len
                } else {
                    0
                };
                let shape = Shape {
                    kind,
                    expiry,
                    key_len,
                    str_len,
                    is_cached: false,
                };
                return (base, shape);
            }
            let base = self.base();
            let lengths = base.add(HEADER).cast::<u32>();
            let flags = *base;
            let shape = Shape {
                kind: Kind::of(flags),
                expiry: expiry_of(flags),
                key_len: lengths.read_unaligned() as usize,
                str_len: lengths.add(1).read_unaligned() as usize,
                is_cached: (*base.cast::<Header>()).key_len != 0,
            };
            (base, shape)
        }
    }

    #[inline]
    fn shape(&self) -> Shape {
        self.base_and_shape().1
    }

    #[inline]
    fn kind(&self) -> Kind {
        Kind::of(self.head().flags)
    }

    /// Returns a pointer to the start of the payload.
    #[inline]
    fn payload(&self) -> *mut u8 {
        let (base, shape) = self.base_and_shape();
        // SAFETY: the payload offset is within the entry.
        unsafe { base.add(shape.payload_offset()) }
    }

    /// Reads a fixed-size payload.
    ///
    /// # Safety
    ///
    /// `T` must be the payload type of the entry's kind.
    #[inline]
    unsafe fn read_payload<T: Copy>(&self) -> T {
        // SAFETY: the caller guarantees that the payload is a `T`.
        unsafe { self.payload().cast::<T>().read_unaligned() }
    }

    /// Writes a fixed-size payload. `T` must be the payload type of the entry's kind.
    #[inline]
    fn write_payload<T>(&mut self, value: T) {
        debug_assert_eq!(self.shape().payload(), size_of::<T>());
        // SAFETY: every caller passes a `T` whose size matches the payload of the entry's kind.
        unsafe { self.payload().cast::<T>().write_unaligned(value) }
    }

    #[inline(always)]
    pub fn key(&self) -> &[u8] {
        let base = self.base();
        // SAFETY: the header, and the lengths of a `LONG` entry, determine where the key is.
        unsafe {
            let head = &*base.cast::<Header>();
            let at = base.add(HEADER + expiry_of(head.flags));
            if head.flags & LONG == 0 {
                return std::slice::from_raw_parts(at, usize::from(head.key_len));
            }
            let len = base.add(HEADER).cast::<u32>().read_unaligned();
            std::slice::from_raw_parts(at.add(LENGTHS), len as usize)
        }
    }

    /// Returns the expiry in Unix milliseconds, or [`NEVER`].
    #[inline]
    pub fn expire_at_ms(&self) -> u64 {
        let base = self.base();
        // SAFETY: the flags determine the presence, size and offset of the expiry.
        unsafe {
            let flags = *base;
            let bytes = expiry_of(flags);
            if bytes == 0 {
                return NEVER;
            }
            let at = base.add(HEADER + if flags & LONG == 0 { 0 } else { LENGTHS });
            if bytes == WIDE_EXPIRY {
                return at.cast::<u64>().read_unaligned();
            }
            let low = u32::from_le_bytes(at.cast::<[u8; 4]>().read());
            EXPIRY_EPOCH_MS + (u64::from(*at.add(4)) << 32 | u64::from(low))
        }
    }

    /// Returns the expiry in Unix milliseconds, if there is one.
    pub fn expiry(&self) -> Option<u64> {
        Some(self.expire_at_ms()).filter(|at| *at != NEVER)
    }

    /// Sets the expiry. Must only be called through the database, which maintains the expiry index.
    pub(super) fn set_expire_at_ms(&mut self, at: u64, slabs: &mut Slabs) {
        let (base, old) = self.base_and_shape();
        let new = Shape {
            expiry: expiry_bytes(at),
            ..old
        };
        if old.expiry != new.expiry {
            self.reshape(slabs, new, at, old.payload());
        } else if new.expiry > 0 {
            let offset = HEADER + if new.is_long() { LENGTHS } else { 0 };
            // SAFETY: the entry has an expiry field of `new.expiry` bytes at `offset`.
            unsafe { write_expiry(base.add(offset), new.expiry, at) };
        }
    }

    /// Reallocates the entry with a new shape, keeping the first `keep` bytes of the payload. The
    /// caller must already have released anything that the rest of the payload owned.
    fn reshape(&mut self, slabs: &mut Slabs, new: Shape, expire_at_ms: u64, keep: usize) {
        let old = self.shape();
        let head = self.head();
        let (version, access) = (head.version, head.access);
        let mut moved = Entry::allocate(slabs, new, self.key(), expire_at_ms, version, access);
        if old.is_cached && new.is_cached {
            moved.head_mut().key_len = head.key_len;
            moved.write_location(self.cold_location());
        }
        // SAFETY: both payloads have at least `keep` bytes.
        unsafe {
            ptr::copy_nonoverlapping(self.payload(), moved.payload(), keep);
            self.free_memory(slabs, old.size());
        }
        self.at = moved.at;
    }

    /// Moves the allocations of the entry and of its value that `mover` selects.
    pub(super) fn relocate(&mut self, slabs: &mut Slabs, mover: &mut Mover) {
        // SAFETY: the entry owns its allocation, and `self` is borrowed exclusively, so nothing
        // references the old one when it is freed.
        unsafe {
            let (address, bytes) = self.at.piece();
            if mover.selects_at(address, bytes) {
                self.at = slabs.move_piece(self.at);
            }
        }
        let (base, shape) = self.base_and_shape();
        if shape.size() > PIECE_MAX && mover.selects_at(base, shape.size()) {
            self.reshape(slabs, shape, self.expire_at_ms(), shape.payload());
        }
        if shape.kind.is_pointing() {
            self.relocate_value(mover);
        }
    }

    /// Changes the payload to `kind`, reallocating if necessary and keeping its first `keep` bytes.
    fn reshape_payload(&mut self, slabs: &mut Slabs, kind: Kind, str_len: usize, keep: usize) {
        let old = self.shape();
        if old.has_location() {
            assert!(
                !old.is_cached,
                "a value changes without losing its location"
            );
            self.release_location(slabs);
        }
        let new = Shape {
            kind,
            str_len,
            ..old
        };
        let (from, to) = (old.size(), new.size());
        let stays = old.is_long() == new.is_long()
            && from <= PIECE_MAX
            && to <= PIECE_MAX
            && piece_bytes(from) == piece_bytes(to);
        if !stays {
            let at = self.expire_at_ms();
            return self.reshape(slabs, new, at, keep);
        }
        self.set_kind_and_len(kind, str_len);
    }

    /// Changes the kind and string length in place. The allocation size must not change.
    fn set_kind_and_len(&mut self, kind: Kind, str_len: usize) {
        let head = self.head_mut();
        head.flags = head.flags & !KIND | kind as u8;
        if head.flags & LONG != 0 {
            // SAFETY: a `LONG` entry has its length fields right after the header.
            unsafe {
                let lengths = self.base().add(HEADER).cast::<u32>();
                lengths.add(1).write_unaligned(str_len as u32);
            }
        }
    }

    /// # Safety
    ///
    /// `size` must be the entry's size, and the entry must not be used afterwards.
    unsafe fn free_memory(&mut self, slabs: &mut Slabs, size: usize) {
        // SAFETY: this mirrors how `allocate` obtained the memory.
        unsafe {
            if size <= PIECE_MAX {
                slabs.free(self.at, size);
            } else {
                dealloc(self.base(), block_layout(size));
                slabs.free(self.at, 16);
            }
        }
    }

    /// Drops everything that the entry owns outside the slabs, without freeing its slab allocation.
    /// Used when the whole engine is dropped.
    pub(super) fn drop_value(&mut self) {
        self.drop_owned();
        if self.shape().size() > PIECE_MAX {
            // SAFETY: an indirect entry owns its block, and the entry is not accessed again.
            unsafe { dealloc(self.base(), block_layout(self.shape().size())) };
        }
    }

    /// Frees the entry and drops its value immediately.
    pub fn free(mut self, slabs: &mut Slabs) {
        self.drop_owned();
        let shape = self.shape();
        if shape.has_location() {
            self.release_location(slabs);
        }
        // SAFETY: the entry is consumed.
        unsafe { self.free_memory(slabs, shape.size()) };
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("key", &String::from_utf8_lossy(self.key()))
            .field("value", &self.value())
            .field("expiry", &self.expiry())
            .finish()
    }
}

#[cfg(test)]
mod tests;
