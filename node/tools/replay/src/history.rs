//! The input of a replay: a shard's snapshots and records, and the point at which to stop.

use crate::Error;
use holdfast_feed::{Position, Record, ShardSlots, Snapshot};
use holdfast_ids::SlotRanges;
use std::io::Read;
use std::sync::Arc;

/// Where the replay of a shard stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// After the last record.
    End,
    /// Before the first record whose Unix time in milliseconds is later.
    Time(u64),
    /// Before this command and the rest of its transaction. If the position is the end of an entry,
    /// that entry is included.
    Before(Position),
}

/// Describes a snapshot from which a replay can start. See [`Snapshot`] for the fields.
#[derive(Clone, Debug)]
pub struct Base {
    pub position: Position,
    pub time_ms: u64,
    pub slots: Arc<ShardSlots>,
    pub emptied: SlotRanges,
}

impl From<Snapshot> for Base {
    fn from(snapshot: Snapshot) -> Base {
        Base {
            position: snapshot.position,
            // A snapshot of unknown age must not be selected by time.
            time_ms: snapshot.time_ms.unwrap_or(u64::MAX),
            slots: snapshot.slots,
            emptied: snapshot.emptied,
        }
    }
}

pub type Records<'a> = Box<dyn Iterator<Item = Result<Record, Error>> + 'a>;

/// One shard's log without gaps, and snapshots within it. The caller of a replay must ensure that
/// the log reaches the [`Cut`], and that the times are in order around a [`Cut::Time`].
pub trait History {
    /// Returns the snapshots, oldest first. There is at least one.
    fn bases(&self) -> &[Base];

    /// Opens the RDB file of `bases()[base]`. It is read to its end.
    fn snapshot(&self, base: usize) -> Result<Box<dyn Read + '_>, Error>;

    /// Returns all records after `bases()[base]`.
    fn records(&self, base: usize) -> Records<'_>;
}

/// A [`History`] in memory.
#[derive(Clone, Debug, Default)]
pub struct MemoryHistory {
    pub bases: Vec<Base>,
    /// The RDB file of each base.
    pub files: Vec<Vec<u8>>,
    pub records: Vec<Record>,
}

impl History for MemoryHistory {
    fn bases(&self) -> &[Base] {
        &self.bases
    }

    fn snapshot(&self, base: usize) -> Result<Box<dyn Read + '_>, Error> {
        Ok(Box::new(&self.files[base][..]))
    }

    fn records(&self, base: usize) -> Records<'_> {
        let after = self.bases[base].position.index;
        let records = self.records.iter().filter(move |it| it.index > after);
        Box::new(records.cloned().map(Ok))
    }
}
