//! A snapshot sink that writes RDB.

use crate::format::RdbVersion;
use crate::writer::RdbWriter;
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::tier::{ColdRef, SegmentState};
use holdfast_engine::{Eviction, SnapshotSink, TypeLimits, ValueRef};
use std::any::Any;

/// What a sink does with a cold value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ColdMode {
    /// Blocks to read it. A failure ends the snapshot.
    #[default]
    Read,
    /// Calls [`RdbWriter::location`], also for cached values.
    Locations,
    /// Calls [`RdbWriter::export`].
    Export,
}

/// Encodes the keys of a snapshot as RDB. The server drains it between snapshot steps.
pub struct RdbSink {
    /// The underlying writer. Auxiliary fields must be written before the first key, and
    /// [`RdbWriter::finish`] called last.
    pub writer: RdbWriter,
    /// The eviction policy and snapshot time used to write each key's LRU or LFU data. `None` omits
    /// that data.
    pub access: Option<(Eviction, u64)>,
    /// Bytes taken from the writer that are still buffered in memory. They count as pending.
    pub waiting_bytes: usize,
    /// See [`SnapshotSink::is_for_disk`].
    pub is_for_disk: bool,
    pub cold: ColdMode,
    /// Whether an export gets the names of all cold keys, and not only of those that may be damaged.
    pub names_cold: bool,
    has_failed_read: bool,
    keys: u64,
}

impl RdbSink {
    /// Creates a sink that starts a new file of the given version.
    pub fn new(version: RdbVersion) -> Self {
        RdbSink::of(RdbWriter::new(version))
    }

    /// Creates a sink that continues the file started by `writer`.
    pub fn of(writer: RdbWriter) -> Self {
        RdbSink {
            writer,
            access: None,
            waiting_bytes: 0,
            is_for_disk: false,
            cold: ColdMode::default(),
            names_cold: false,
            has_failed_read: false,
            keys: 0,
        }
    }

    /// Returns the number of keys written so far.
    pub fn keys(&self) -> u64 {
        self.keys
    }
}

impl SnapshotSink for RdbSink {
    fn is_for_disk(&self) -> bool {
        self.is_for_disk
    }

    fn key(
        &mut self,
        db: u16,
        _slot: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
    ) {
        self.keys += 1;
        if self.writer.check_memory(self.waiting_bytes) {
            self.writer.key(u32::from(db), key, expire_at_ms, value);
        }
    }

    fn cold(&mut self, db: u16, _slot: u16, key: &[u8], expire_at_ms: Option<u64>, cold: ColdRef) {
        self.keys += 1;
        let (db, writer) = (u32::from(db), &mut self.writer);
        if !writer.check_memory(self.waiting_bytes) {
            return;
        }
        match self.cold {
            ColdMode::Read => match cold.read(key, &TypeLimits::default()) {
                Ok(value) => writer.key(db, key, expire_at_ms, value.as_ref()),
                Err(_) => {
                    self.has_failed_read = true;
                    writer.abandon();
                }
            },
            ColdMode::Locations => writer.location(db, key, expire_at_ms, &cold),
            ColdMode::Export => {
                let is_named = self.names_cold || cold.segment.state() == SegmentState::Retired;
                writer.export(db, if is_named { key } else { &[] }, expire_at_ms, cold);
            }
        }
    }

    fn takes_locations(&self) -> bool {
        self.cold == ColdMode::Locations
    }

    fn piece(
        &mut self,
        db: u16,
        _slot: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
        from: usize,
    ) -> Option<usize> {
        self.keys += u64::from(from == 0);
        if !self.writer.check_memory(self.waiting_bytes) {
            return None;
        }
        self.writer
            .key_piece(u32::from(db), key, expire_at_ms, value, from)
    }

    fn accessed(&mut self, access: u32) {
        if let Some((policy, now_ms)) = &self.access {
            self.writer.note_access(policy.note(access, *now_ms));
        }
    }

    fn limit_memory(&mut self, memory: MemoryGauge) {
        self.writer.limit_memory(memory);
    }

    fn has_overflowed(&self) -> bool {
        self.writer.has_overflowed()
    }

    fn has_failed_read(&self) -> bool {
        self.has_failed_read
    }

    fn pending_bytes(&self) -> usize {
        self.writer.pending_bytes() + self.waiting_bytes
    }

    fn aside_bytes(&self) -> usize {
        self.writer.aside_bytes()
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
