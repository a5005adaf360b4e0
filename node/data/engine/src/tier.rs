//! Tiering: values that are stored in immutable segments instead of memory.
//!
//! ```text
//!             serialized              segment durable, value unused
//!  resident ─────────────► cached ─────────────────────────────────► cold
//!           ◄─────────────        ◄─────────────────────────────────
//!              changed                         fetched
//! ```
//!
//! A cached or cold entry has a [`Location`]. A record is written once and belongs to one entry, so
//! an equal location proves that the value is unchanged. Serializing, freeing and fetching a value
//! are not changes for `WATCH`, events or snapshots.
//!
//! The engine neither encodes records nor does I/O. It passes values to a [`SpillSink`], and tells
//! its caller what to fetch. Only a command whose value is still cold blocks on a [`SegmentHandle`].

mod clock;
mod install;
mod location;
mod needs;
mod pins;
mod segments;

use std::collections::BTreeSet;

pub use clock::{Census, Cursor, SpillLimits, SpillSink, Step};
pub(crate) use location::may_be_cold;
pub use location::{Location, RECORD_BYTES_MAX, Summary};
pub use pins::Pin;
pub(crate) use segments::Segments;
pub use segments::{
    Handle, IdHasher, IdMap, ReadError, SegmentHandle, SegmentInfo, SegmentState, SegmentUse,
    TierStats,
};

use crate::engine::Engine;
use crate::types::TypeLimits;
use crate::value::{Type, Value, ValueRef};

/// The error reply of a command whose value cannot be read.
pub const UNREADABLE: &str = "IOERR The value cannot be read from the disk";

/// Maximum number of names that eager mode remembers. The clock finds the other keys.
const TOUCHED_MAX: usize = 1 << 16;

/// A byte range of a segment that holds one key and its value.
#[derive(Clone, Debug)]
pub struct Record {
    pub segment: Handle,
    pub offset: u32,
    /// At most [`RECORD_BYTES_MAX`].
    pub len: u32,
}

/// A value in a segment. It stays readable, on any thread, whatever happens to its key.
#[derive(Clone, Debug)]
pub struct ColdRef {
    pub segment: Handle,
    pub offset: u32,
    pub len: u32,
    pub summary: Summary,
}

impl ColdRef {
    pub fn new(segment: &Handle, location: Location) -> ColdRef {
        ColdRef {
            segment: segment.clone(),
            offset: location.offset,
            len: location.len,
            summary: location.summary,
        }
    }

    /// Returns the location under the given number of the segment.
    pub fn location(&self, segment: u32) -> Location {
        Location {
            segment,
            offset: self.offset,
            len: self.len,
            summary: self.summary,
        }
    }

    pub fn ty(&self) -> Type {
        self.summary.ty()
    }

    /// Reads the value, blocking the thread.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be read, or holds another key or type.
    pub fn read(&self, key: &[u8], limits: &TypeLimits) -> Result<Value, ReadError> {
        let value = self
            .segment
            .read_value(key, self.offset, self.len, limits)?;
        match self.summary.admits(value.as_ref()) {
            true => Ok(value),
            false => Err(ReadError::Damaged("the record has another type".into())),
        }
    }
}

impl PartialEq for ColdRef {
    fn eq(&self, other: &ColdRef) -> bool {
        self.offset == other.offset && self.segment.id() == other.segment.id()
    }
}

impl Eq for ColdRef {}

/// A key, and where its value was when it was found to be cold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColdKey {
    pub db: u16,
    pub key: Box<[u8]>,
    pub cold: ColdRef,
}

impl ColdKey {
    pub(crate) fn read(&self, limits: &TypeLimits) -> Result<Value, ReadFailure> {
        self.cold.read(&self.key, limits).map_err(|error| {
            let key = self.clone();
            ReadFailure { key, error }
        })
    }
}

/// A failed blocking read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read offset {} of segment {:032x}: {error}", key.cold.offset, key.cold.segment.id())]
pub struct ReadFailure {
    pub key: ColdKey,
    pub error: ReadError,
}

/// A key's value, wherever it is.
#[derive(Clone, Debug)]
pub enum Stored<'a> {
    Resident(ValueRef<'a>),
    Cold(ColdRef),
}

impl<'a> Stored<'a> {
    #[inline]
    pub fn resident(&self) -> Option<ValueRef<'a>> {
        match self {
            Stored::Resident(value) => Some(*value),
            Stored::Cold(_) => None,
        }
    }

    pub fn ty(&self) -> Type {
        match self {
            Stored::Resident(value) => value.ty(),
            Stored::Cold(cold) => cold.ty(),
        }
    }

    /// See [`ValueRef::full_bytes`].
    pub fn full_bytes(&self) -> usize {
        match self {
            Stored::Resident(value) => value.full_bytes(),
            Stored::Cold(cold) => cold.len as usize,
        }
    }
}

/// The state of tiering, except for the [`Segments`], which entries update as they are freed.
#[derive(Default)]
pub(crate) struct Tier {
    clock: clock::Clock,
    pins: pins::Pins,
    /// In eager mode, the names of the keys that may have become resident.
    touched: Option<BTreeSet<Box<[u8]>>>,
    failure: Option<ReadFailure>,
    is_memory_full: bool,
    /// See [`Engine::damage_epoch`].
    pub damage_epoch: u64,
    /// See [`Engine::take_replay_reads`].
    replay_reads: u64,
    /// The last key that [`Engine::require_briefly`] has read.
    borrowed: Option<(u16, Box<[u8]>)>,
}

impl Tier {
    #[inline]
    pub fn is_eager(&self) -> bool {
        self.touched.is_some()
    }

    #[inline]
    pub fn touch(&mut self, key: &[u8]) {
        if let Some(touched) = self.touched.as_mut().filter(|it| it.len() < TOUCHED_MAX) {
            touched.insert(key.into());
        }
    }
}

impl Engine {
    /// Records whether memory is above its limit although nothing more can spill.
    pub fn set_memory_full(&mut self, is_full: bool) {
        self.tier.is_memory_full = is_full;
    }

    /// Returns whether derived state must not ask for more cold values, which it would keep resident.
    pub fn is_memory_full(&self) -> bool {
        self.tier.is_memory_full && self.has_cold()
    }

    /// Sets whether keys are recorded for [`take_touched`](Self::take_touched). For tests.
    pub fn set_eager(&mut self, on: bool) {
        if on != self.tier.is_eager() {
            self.tier.touched = on.then(BTreeSet::new);
        }
    }

    /// Returns the resident keys that were named, fetched or loaded since the last call.
    pub fn take_touched(&mut self) -> Vec<(u16, Box<[u8]>)> {
        let names = self.tier.touched.as_mut().map(std::mem::take);
        let mut keys = Vec::new();
        for name in names.into_iter().flatten() {
            let resident = self.entries_named(&name).filter(|it| !it.1.is_cold());
            keys.extend(resident.map(|(db, _)| (db, name.clone())));
        }
        keys
    }
}
