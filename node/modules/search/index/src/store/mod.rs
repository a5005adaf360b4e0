//! The containers of an index. All grow and shrink in small pieces, so no change takes long because one is large.

mod bits;
mod column;
mod postings;
mod sorted;
mod table;
mod terms;
pub(crate) mod varint;

pub(crate) use bits::Bits;
pub(crate) use column::{Column, Lists};
pub(crate) use postings::{Cursor, Occurrence, Postings};
pub(crate) use sorted::Sorted;
pub(crate) use table::{Name, Table};
pub(crate) use terms::Terms;

/// Follows the numbers of all documents.
pub(crate) const END: u32 = u32::MAX;
