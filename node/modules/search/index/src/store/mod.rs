//! Containers used by an index. All of them grow and shrink incrementally, so an update stays fast
//! even in a large container.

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

/// End-of-iteration sentinel, greater than every document id.
pub(crate) const END: u32 = u32::MAX;
