//! Packed tables: small hashes and sets that report the `hashtable` encoding, but are stored in a
//! listpack.
//!
//! Valkey converts a value to a hash table as soon as it has a long element or an expiring field. A
//! [`RecordTable`](super::record_table::RecordTable) has a fixed cost of several hundred bytes, so
//! such a value stays in a listpack until it outgrows [`BYTES_MAX`] or its type's limit on
//! elements. Clients and RDB files see a table.
//!
//! A packed table is marked by its last byte, which no listpack operation reads or changes. The
//! mark keeps the value at its size in the key's entry, and makes the bytes invalid as a listpack,
//! so they cannot be mistaken for one.

use super::listpack::{Elem, Listpack};
use super::record_segment::record_hash;

/// Maximum size of a packed table, which bounds the bytes that an update moves.
pub(super) const BYTES_MAX: usize = 4096;

/// Replaces the listpack's terminator.
const MARK: u8 = 0xfe;

/// Number of low hash bits omitted from a scan cursor, as in a record table.
const CURSOR_SHIFT: u32 = 16;
/// Maximum average number of elements per scan step.
const SCAN_ELEMENTS: usize = 8;

/// Returns a copy of `lp` that is marked as a packed table.
pub(super) fn marked(lp: &Listpack) -> Listpack {
    Listpack::from_own_bytes([&lp.as_bytes()[..lp.end()], &[MARK]].concat())
}

#[inline]
pub(super) fn is_marked(lp: &Listpack) -> bool {
    lp.as_bytes().last() == Some(&MARK)
}

/// Plans one scan step over `len` elements. Returns a filter that selects the step's elements by
/// name, and the next cursor, or 0 when done.
///
/// Cursors follow the hash order of a record table, so a scan continues correctly after a
/// conversion, or on a node that stores the value in the other form.
pub(super) fn scan_step(cursor: u64, len: usize) -> (impl Fn(Elem<'_>) -> bool, u64) {
    let steps = len.div_ceil(SCAN_ELEMENTS).next_power_of_two();
    let from = cursor << CURSOR_SHIFT;
    let to = from | u64::MAX >> steps.ilog2();
    let selects = move |name: Elem<'_>| (from..=to).contains(&record_hash(name.bytes(&mut None)));
    (selects, to.wrapping_add(1) >> CURSOR_SHIFT)
}
