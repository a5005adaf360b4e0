//! The segments that an engine's entries refer to, and how much of each is in use.

use std::any::Any;
use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use super::{ColdKey, ColdRef, Location, Stored};
use crate::engine::Engine;
use crate::keyspace::entry::{Cold, Entry};
use crate::repair::LOST_SEGMENT;
use crate::types::TypeLimits;
use crate::value::Value;

/// Keeps a segment's file from being removed.
pub type Handle = Arc<dyn SegmentHandle>;

/// An immutable file of records.
pub trait SegmentHandle: Any + Debug + Send + Sync {
    fn id(&self) -> u128;

    /// Called for each value, so it must be cheap.
    fn state(&self) -> SegmentState;

    /// Only called once the segment has been durable.
    fn info(&self) -> SegmentInfo;

    /// Reads and decodes a record, also of a retired segment. Blocks the thread for a limited time.
    ///
    /// # Errors
    ///
    /// Fails unless the record is intact and belongs to `key`.
    fn read_value(
        &self,
        key: &[u8],
        offset: u32,
        len: u32,
        limits: &TypeLimits,
    ) -> Result<Value, ReadError>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentState {
    Writing,
    Durable,
    /// The write has failed, or the file is damaged. Its cached values must be written again.
    Retired,
}

/// Identifies a complete segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    pub id: u128,
    pub len: u64,
    pub checksum: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("{0}")]
    Damaged(String),
    /// A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// The records of a segment that entries refer to, including flushed entries until they are freed.
#[derive(Clone, Debug)]
pub struct SegmentUse {
    pub handle: Handle,
    pub live_bytes: u64,
    pub live_records: u64,
}

/// The totals over all segments. Sizes are those of the records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierStats {
    pub cold_keys: u64,
    pub cold_bytes: u64,
    pub cached_keys: u64,
    pub cached_bytes: u64,
}

impl TierStats {
    pub fn live_bytes(&self) -> u64 {
        self.cold_bytes + self.cached_bytes
    }

    fn add(&mut self, is_cold: bool, records: i64, len: u32) {
        let (keys, bytes) = match is_cold {
            true => (&mut self.cold_keys, &mut self.cold_bytes),
            false => (&mut self.cached_keys, &mut self.cached_bytes),
        };
        *keys = keys.strict_add_signed(records);
        *bytes = bytes.strict_add_signed(records * i64::from(len));
    }
}

/// A map whose keys clients cannot choose, such as segment IDs.
pub type IdMap<K, V> = HashMap<K, V, BuildHasherDefault<IdHasher>>;

#[derive(Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxhash_rust::xxh3::xxh3_64_with_seed(bytes, self.0);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// Maps the numbers in entries to segments. Numbers never leave the engine, so they can be reused.
#[derive(Default)]
pub(crate) struct Segments {
    all: Vec<Option<SegmentUse>>,
    vacant: Vec<u32>,
    numbers: IdMap<u128, u32>,
    stats: TierStats,
    has_lost: bool,
}

const IN_USE: &str = "a location keeps its segment in the table";

impl Segments {
    pub fn handle(&self, location: Location) -> &Handle {
        &self.all[location.segment as usize]
            .as_ref()
            .expect(IN_USE)
            .handle
    }

    pub fn reference(&self, location: Location) -> ColdRef {
        ColdRef::new(self.handle(location), location)
    }

    #[inline]
    pub fn stored<'a>(&self, entry: &'a Entry) -> Stored<'a> {
        match entry.value() {
            Ok(value) => Stored::Resident(value),
            Err(Cold) => Stored::Cold(self.reference(entry.cold_location())),
        }
    }

    /// `entry` must be cold.
    pub fn cold_key(&self, db: u16, entry: &Entry) -> ColdKey {
        let (key, cold) = (entry.key().into(), self.reference(entry.cold_location()));
        ColdKey { db, key, cold }
    }

    /// Counts a record of `handle`. Returns `location` with this table's number for the segment.
    pub fn acquire(&mut self, handle: &Handle, location: Location, is_cold: bool) -> Location {
        let segment = *self.numbers.entry(handle.id()).or_insert_with(|| {
            self.has_lost |= handle.id() == LOST_SEGMENT;
            self.vacant.pop().unwrap_or_else(|| {
                self.all.push(None);
                self.all.len() as u32 - 1
            })
        });
        let used = self.all[segment as usize].get_or_insert_with(|| SegmentUse {
            handle: handle.clone(),
            live_bytes: 0,
            live_records: 0,
        });
        used.live_bytes += u64::from(location.len);
        used.live_records += 1;
        self.stats.add(is_cold, 1, location.len);
        Location {
            segment,
            ..location
        }
    }

    /// Undoes [`acquire`](Self::acquire), and drops the handle with the segment's last record.
    pub fn release(&mut self, location: Location, is_cold: bool) {
        let slot = &mut self.all[location.segment as usize];
        let used = slot.as_mut().expect(IN_USE);
        used.live_bytes -= u64::from(location.len);
        used.live_records -= 1;
        self.stats.add(is_cold, -1, location.len);
        if let Some(unused) = slot.take_if(|it| it.live_records == 0) {
            self.numbers.remove(&unused.handle.id());
            self.has_lost &= unused.handle.id() != LOST_SEGMENT;
            self.vacant.push(location.segment);
        }
    }

    /// Records that a cached value has become cold, or the reverse.
    pub fn set_cold(&mut self, location: Location, is_cold: bool) {
        self.stats.add(!is_cold, -1, location.len);
        self.stats.add(is_cold, 1, location.len);
    }
}

impl Engine {
    #[inline]
    pub fn has_cold(&self) -> bool {
        self.slabs.segments.stats.cold_keys > 0
    }

    /// Returns whether any value is cold or cached.
    #[inline]
    pub fn has_locations(&self) -> bool {
        !self.slabs.segments.numbers.is_empty()
    }

    /// Returns whether any key is [lost](crate::repair::is_lost).
    #[inline]
    pub fn has_lost(&self) -> bool {
        self.slabs.segments.has_lost
    }

    pub fn tier_stats(&self) -> TierStats {
        self.slabs.segments.stats
    }

    pub fn segments(&self) -> impl Iterator<Item = &SegmentUse> {
        self.slabs.segments.all.iter().flatten()
    }

    pub fn segment(&self, id: u128) -> Option<&SegmentUse> {
        let segments = &self.slabs.segments;
        segments.all[*segments.numbers.get(&id)? as usize].as_ref()
    }

    /// Recounts all locations. For tests.
    ///
    /// # Errors
    ///
    /// Describes the counters that differ.
    pub fn audit_tier(&self) -> Result<(), String> {
        let (own, mut counted) = (&self.slabs.segments, Segments::default());
        let live = self.dbs.iter();
        let live = live.flat_map(|db| (0..db.tables_len()).filter_map(|slot| db.table(slot)));
        for table in live.chain(self.snapshots.flushed_tables()) {
            table.for_each(&mut |entry| {
                if let Some(location) = entry.location() {
                    counted.acquire(own.handle(location), location, entry.is_cold());
                }
            });
        }
        let [own, counted] = [own, &counted].map(|segments| {
            let all = segments.all.iter().flatten();
            let mut all =
                Vec::from_iter(all.map(|it| (it.handle.id(), it.live_records, it.live_bytes)));
            all.sort_unstable();
            (segments.stats, all)
        });
        match own == counted {
            true => Ok(()),
            false => Err(format!("the counters are {own:?} instead of {counted:?}")),
        }
    }
}
