//! The memory allocator, which returns unused memory to the OS and supports compaction.
//!
//! ```text
//!  Slabs (one per engine)      Heap (the global allocator)
//!  keyspace entries            ≤ 1 KiB            ≤ 30 KiB      < 32 MiB     larger
//!    │                         thread cache          │             │            │
//!    ▼                           ▼                   ▼             │            ▼
//!  size classes                size classes, each with a lock      │      the C library, which
//!    │                           │                                 │      maps each block
//!    ▼                           ▼                                 ▼
//!  pool: runs of 4 KiB granules. A size class takes 64 KiB pages.
//!    ▼
//!  region: one address range, mapped where it is in use
//! ```
//!
//! Memory returns to the OS in three ways:
//!
//! - A freed run stays resident for reuse, until it has been idle for a whole period ([`age`]) or
//!   the pool has to use other memory in its place.
//! - A [`Clearing`] marks sparse pages, and the owners of their blocks move them ([`Relocate`]).
//! - It then discards the unused granules of the remaining pages, so that a block that cannot move
//!   keeps only the granules that it overlaps.
//!
//! # Soundness
//!
//! Each granule belongs to exactly one free run of the pool, large block or page. Each page belongs
//! to one size class, and only the holder of that class's `&mut` accesses the page's state and its
//! free blocks. Only free runs are unmapped. Code that holds a lock neither allocates nor panics,
//! and a class's lock is always taken before the pool's.

mod cache;
mod class;
mod clearing;
mod global;
mod mapping;
mod pool;
mod region;
mod relocate;
mod sanitizer;
mod shared;
mod slabs;

pub use cache::flush as flush_thread_cache;
pub use clearing::Clearing;
pub use global::{Heap, block_bytes, footprint_bytes, thread_balance, used_bytes};
pub use mapping::stranded_bytes;
pub use pool::{Chunk, free_bytes, release_step, spare_mapped_bytes, taken_bytes};
pub use relocate::{Mover, Relocate};
pub use slabs::{EXACT_MAX, PIECE_MAX, Ref, Slabs, piece_bytes};

/// Returns the resident bytes that no block occupies in the pages of `slabs` and of the global
/// allocator. Only a [`Clearing`] returns them to the OS.
pub fn wasted_bytes(slabs: &Slabs) -> usize {
    slabs.wasted_bytes() + shared::wasted_bytes()
}

/// Starts a new period. [`release_step`] then returns the free memory that the last period did not
/// need.
pub fn age(slabs: &mut Slabs) {
    release_spare_pages(slabs);
    pool::age();
}

/// Returns all free runs and empty pages to the OS, in time proportional to their size.
pub fn purge(slabs: &mut Slabs) {
    release_spare_pages(slabs);
    pool::purge(pool::free_bytes());
}

fn release_spare_pages(slabs: &mut Slabs) {
    cache::flush();
    slabs.release_spare_pages();
    shared::release_spare_pages();
}
