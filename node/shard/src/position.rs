//! Positions in a shard's effect stream.

use std::fmt;

/// A position in the shard's effect stream, counted in bytes from its start. It is also the
/// replication offset, in every durability mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct JournalPos(pub u64);

impl fmt::Display for JournalPos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
