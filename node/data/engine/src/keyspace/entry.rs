//! A key with its value and what is known about both, in one piece of memory.
//!
//! ```text
//!  0     1       2       4          7         7        7 ┄
//!  ┌─────┬───────┬───────┬──────────┬─────────┬────────┬─────────┬─────────┐
//!  │flags│key_len│version│access(24)│[lengths]│[expire]│key bytes│ payload │
//!  └─────┴───────┴───────┴──────────┴─────────┴────────┴─────────┴─────────┘
//!  flags    kind (low 4 bits), EXPIRES, LONG, INDIRECT, WIDE
//!  version  the last snapshot that has this value (low 16 bits of the keyspace-wide epoch)
//!  access   seconds of the last access, or minutes and a logarithmic counter, as `maxmemory-policy` wants it
//!  lengths  only if LONG: length of the key and of the string, as u32 each
//!  expire   only if EXPIRES: milliseconds since 2020 (5 bytes); if WIDE, too: Unix time in ms (8)
//!  payload  by kind: the string's bytes · an integer (8) · a string of its own allocation: pointer, len, cap (16) ·
//!           the pointer to a string that replies hold, too (16, of which 8 are unused) · a collection's value as it is (16 or 17): see `types/packed.rs` · the pointer to a stream (8) · that to a value of a type
//!           that lives elsewhere (16, with the pointer to what the type does)
//! ```
//!
//! A key of 16 bytes with a value of 32 thus takes 55 bytes, 60 if it expires, and a reference of 5 in the table. Reading a string takes one
//! cache miss for the table and one here. A piece is always just as long as its content wants: its size need not be stored, and the length of a
//! string follows from it. Where pieces are not exact any more, an entry with a string is LONG; one with a key above 255 bytes is, too.
//! Entries beyond [`PIECE_MAX`] bytes (keys of kilobytes) are `INDIRECT`: 16 bytes whose last eight point to the real thing.
//!
//! # Soundness
//! An [`Entry`] owns a piece of the engine's [`Slabs`], of the size that [`Shape::size`] computes from its header; whoever changes what that depends on
//! reallocates. An entry must be given back by [`Entry::free`] or [`Entry::into_value`]; one that is only dropped leaks until its slabs go, which is
//! harmless. Collections are moved into the payload and out of it, streams and boxed values come from `Box::into_raw`, heap strings from a `Vec`, shared ones from
//! `Arc::into_raw`, and all are taken back exactly once: the kind says whether there is one. A shared string's bytes are only read; who changes it takes
//! it back first, or a copy if replies still hold it. Slabs outlive the tables that hold the entries (`Engine` declares them last), and entries never leave the crate.

mod entry_mut;
mod notes;
mod value;

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::fmt;
use std::ptr;

pub(crate) use self::entry_mut::EntryMut;
use self::value::HEAP;
pub(crate) use self::value::{FREE_AT_ONCE, INLINE_MAX};
use super::slabs::{self, EXACT_MAX, PIECE_MAX, Ref, Slabs, piece_bytes};
use crate::boxed_value::BoxedValue;
use crate::types::{HashValue, ListValue, SetValue, StreamValue, ZsetValue};

pub(crate) use super::due::NEVER;

/// The longest string (and key) that an entry holds.
pub const STR_BYTES_MAX: usize = (u32::MAX - 64) as usize;

const EXPIRES: u8 = 0x10;
const LONG: u8 = 0x20;
const INDIRECT: u8 = 0x40;
const WIDE: u8 = 0x80;

/// From here on expiries are counted: 2020, in Unix milliseconds. Five bytes reach until 2054.
const EXPIRY_EPOCH_MS: u64 = 1_577_836_800_000;
const EXPIRY: usize = 5;
const WIDE_EXPIRY: usize = 8;

/// Bytes of the lengths of an entry that is LONG.
const LENGTHS: usize = 8;

/// What an entry's payload is. The order matters: see the methods that compare.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Str,
    /// A string that has been changed in place: the same, but for what `OBJECT ENCODING` says of it.
    Raw,
    Int,
    /// A string with an allocation of its own. From here on there is more to free than the entry.
    Heap,
    /// The same, once it has been sent, or if it was gathered by who sent it: others may hold it, too.
    Shared,
    /// From here on values are no strings.
    List,
    Set,
    Zset,
    Hash,
    Stream,
    Boxed,
    /// The place of a set that has been taken out.
    Gone,
}

/// The low bits of the flags.
const KIND: u8 = 0x0f;
const _: () = assert!(Kind::Gone as u8 <= KIND);

impl Kind {
    #[inline]
    fn of(flags: u8) -> Kind {
        // SAFETY: whoever writes flags takes these bits from a `Kind`.
        unsafe { std::mem::transmute::<u8, Kind>(flags & KIND) }
    }

    /// Whether the string lies in the entry as it is.
    #[inline]
    fn is_inline(self) -> bool {
        self <= Kind::Raw
    }

    #[inline]
    fn is_string(self) -> bool {
        self < Kind::List
    }

    /// Whether the payload owns memory outside of the entry.
    #[inline]
    fn is_pointing(self) -> bool {
        self >= Kind::Heap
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

/// See the module's documentation. Five bytes, in a group of the table.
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

/// What an entry's size depends on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Shape {
    kind: Kind,
    /// Bytes of the expiry.
    expiry: usize,
    key_len: usize,
    /// Only of strings in the entry.
    str_len: usize,
}

/// Bytes that an expiry takes.
#[inline]
fn expiry_bytes(at_ms: u64) -> usize {
    match at_ms.wrapping_sub(EXPIRY_EPOCH_MS) {
        _ if at_ms == NEVER => 0,
        since if since < 1 << (EXPIRY * 8) => EXPIRY,
        _ => WIDE_EXPIRY,
    }
}

/// Bytes of the expiry of an entry with these flags.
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
        self.key_len > 255
            || (self.kind.is_inline()
                && HEADER + self.expiry + self.key_len + self.str_len > EXACT_MAX)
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
        }
    }

    #[inline]
    fn size(self) -> usize {
        self.payload_offset() + self.payload()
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

/// Writes an expiry of so many bytes.
///
/// # Safety
/// There must be room for it.
unsafe fn write_expiry(to: *mut u8, bytes: usize, at_ms: u64) {
    let since = match bytes {
        WIDE_EXPIRY => at_ms,
        _ => at_ms.wrapping_sub(EXPIRY_EPOCH_MS),
    };
    // SAFETY: as the caller promises.
    unsafe { ptr::copy_nonoverlapping(since.to_le_bytes().as_ptr(), to, bytes) }
}

impl Entry {
    /// Memory for an entry of this shape, with header, lengths, key and expiry written; the payload is not.
    fn allocate(
        slabs: &mut Slabs,
        shape: Shape,
        key: &[u8],
        expire_at_ms: u64,
        version: [u8; 2],
        access: [u8; 3],
    ) -> Entry {
        let size = shape.size();
        // SAFETY: the piece, or the block that it points to, has `size` bytes; all that is written lies within.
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
                key_len: shape.key_len as u8,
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
        };
        let version = (version as u16).to_le_bytes();
        Entry::allocate(slabs, shape, key, until, version, [0; 3])
    }

    #[inline]
    fn base(&self) -> *mut u8 {
        // SAFETY: an entry owns its piece; if it is indirect, its last eight bytes are the pointer to a block of ours.
        unsafe {
            let base = self.at.address();
            if *base & INDIRECT == 0 {
                base
            } else {
                base.add(8).cast::<*mut u8>().read_unaligned()
            }
        }
    }

    /// Asks the processor to fetch the entry's first bytes: the header and a key of usual length, and all of it if it is short.
    #[inline]
    pub fn prefetch(&self) {
        const LINE: usize = 64;
        // SAFETY: an entry owns its piece.
        let (base, size) = unsafe { self.at.piece() };
        slabs::prefetch(base);
        slabs::prefetch(base.wrapping_add(size.min(LINE) - 1));
        if size > LINE {
            slabs::prefetch(base.wrapping_add(size.min(2 * LINE) - 1));
        }
    }

    #[inline]
    fn head(&self) -> &Header {
        // SAFETY: every entry begins with a header, which needs no alignment.
        unsafe { &*self.base().cast() }
    }

    #[inline]
    fn head_mut(&mut self) -> &mut Header {
        // SAFETY: as in `head`, and we are borrowed exclusively.
        unsafe { &mut *self.base().cast() }
    }

    /// Where the entry is, and its shape.
    #[inline]
    fn base_and_shape(&self) -> (*mut u8, Shape) {
        // SAFETY: an entry owns its piece; the flags say which parts there are. One that is indirect is long.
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

    /// Where the payload begins.
    #[inline]
    fn payload(&self) -> *mut u8 {
        let (base, shape) = self.base_and_shape();
        // SAFETY: within the entry.
        unsafe { base.add(shape.payload_offset()) }
    }

    /// Reads a payload of a fixed size.
    ///
    /// # Safety
    /// The kind must be one whose payload this is.
    #[inline]
    unsafe fn read_payload<T: Copy>(&self) -> T {
        // SAFETY: as the caller promises.
        unsafe { self.payload().cast::<T>().read_unaligned() }
    }

    /// Writes a payload of a fixed size; the kind must be one whose payload this is.
    #[inline]
    fn write_payload<T>(&mut self, value: T) {
        debug_assert_eq!(self.shape().payload(), size_of::<T>());
        // SAFETY: all kinds that this is called for have payloads of this size.
        unsafe { self.payload().cast::<T>().write_unaligned(value) }
    }

    #[inline]
    pub fn key(&self) -> &[u8] {
        let base = self.base();
        // SAFETY: the flags say where the key is, and how long.
        unsafe {
            let head = &*base.cast::<Header>();
            if head.flags & LONG == 0 {
                let at = base.add(HEADER + expiry_of(head.flags));
                return std::slice::from_raw_parts(at, usize::from(head.key_len));
            }
            let shape = self.shape();
            std::slice::from_raw_parts(base.add(shape.key_offset()), shape.key_len)
        }
    }

    /// When the key expires, in Unix milliseconds; [`NEVER`].
    #[inline]
    pub fn expire_at_ms(&self) -> u64 {
        let base = self.base();
        // SAFETY: the flags say whether and where there is an expiry.
        unsafe {
            let flags = *base;
            let bytes = expiry_of(flags);
            if bytes == 0 {
                return NEVER;
            }
            let at = base.add(HEADER + if flags & LONG == 0 { 0 } else { LENGTHS });
            let mut since = [0; 8];
            ptr::copy_nonoverlapping(at, since.as_mut_ptr(), bytes);
            let since = u64::from_le_bytes(since);
            if bytes == EXPIRY {
                EXPIRY_EPOCH_MS + since
            } else {
                since
            }
        }
    }

    /// As above, as an option.
    pub fn expiry(&self) -> Option<u64> {
        Some(self.expire_at_ms()).filter(|at| *at != NEVER)
    }

    /// Only through the database, which keeps the index of expiries.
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
            // SAFETY: the entry has an expiry of so many bytes, there.
            unsafe { write_expiry(base.add(offset), new.expiry, at) };
        }
    }

    /// Moves the entry into memory of another shape, with the first `keep` bytes of the payload; whatever the rest of the payload
    /// owned must have been taken care of.
    fn reshape(&mut self, slabs: &mut Slabs, new: Shape, expire_at_ms: u64, keep: usize) {
        let old = self.shape();
        let head = self.head();
        let (version, access) = (head.version, head.access);
        let moved = Entry::allocate(slabs, new, self.key(), expire_at_ms, version, access);
        // SAFETY: both payloads have at least `keep` bytes.
        unsafe {
            ptr::copy_nonoverlapping(self.payload(), moved.payload(), keep);
            self.free_memory(slabs, old.size());
        }
        self.at = moved.at;
    }

    /// Moves the entry as it is, if it lies in a page that is being emptied. Whether it did.
    pub(super) fn relocate(&mut self, slabs: &mut Slabs) -> bool {
        if !slabs.is_leaving(self.at) {
            return false;
        }
        // SAFETY: the entry owns its piece, whose size the directory knows; the new one is of the same class. Nobody else has a reference to what is
        // in it, since we are borrowed exclusively, and the old one is given up.
        unsafe {
            let (from, bytes) = self.at.piece();
            let at = slabs.alloc(bytes);
            ptr::copy_nonoverlapping(from, at.address(), bytes);
            slabs.free(self.at, bytes);
            self.at = at;
        }
        true
    }

    /// Makes the payload that of a kind, keeping the first `keep` bytes of what is there.
    fn reshape_payload(&mut self, slabs: &mut Slabs, kind: Kind, str_len: usize, keep: usize) {
        let old = self.shape();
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

    /// Changes the kind in place: the entry's size must be the same with it.
    fn set_kind_and_len(&mut self, kind: Kind, str_len: usize) {
        let head = self.head_mut();
        head.flags = head.flags & !KIND | kind as u8;
        if head.flags & LONG != 0 {
            // SAFETY: a long entry has its lengths there.
            unsafe {
                let lengths = self.base().add(HEADER).cast::<u32>();
                lengths.add(1).write_unaligned(str_len as u32);
            }
        }
    }

    /// # Safety
    /// `size` must be the entry's, and the entry is not to be used any more.
    unsafe fn free_memory(&mut self, slabs: &mut Slabs, size: usize) {
        // SAFETY: allocated by `allocate` in just this way.
        unsafe {
            if size <= PIECE_MAX {
                slabs.free(self.at, size);
            } else {
                dealloc(self.base(), block_layout(size));
                slabs.free(self.at, 16);
            }
        }
    }

    /// Drops what the payload points to, and leaves the memory of the entry alone: for an engine that is dropped as a whole.
    pub(super) fn drop_value(&mut self) {
        self.drop_owned();
        if self.shape().size() > PIECE_MAX {
            // SAFETY: an indirect entry owns its block; nobody looks at the entry again.
            unsafe { dealloc(self.base(), block_layout(self.shape().size())) };
        }
    }

    /// Gives the entry up; its value is dropped here and now.
    pub fn free(mut self, slabs: &mut Slabs) {
        self.drop_owned();
        let size = self.shape().size();
        // SAFETY: the entry is consumed.
        unsafe { self.free_memory(slabs, size) };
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
