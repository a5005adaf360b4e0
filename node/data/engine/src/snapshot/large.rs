//! Chunked capture of large values, which keeps snapshot steps short regardless of collection size.
//!
//! When iteration reaches a large entry, it only queues it. Each step passes one chunk of the first
//! queued entry to all snapshots that need it, and the entry keeps its old version until the last
//! chunk. A write in the meantime leaves a [frozen copy](super::frozen) in the queue. If that is not
//! possible, it first captures the remainder synchronously, just as it captures any other entry. If
//! the value is huge, the write should be delayed instead.

use std::collections::VecDeque;

use super::Running;
use super::frozen::Frozen;
use crate::keyspace::entry::Entry;
use crate::tier::Segments;
use crate::value::ValueRef;

/// Values up to these limits are captured in one call.
const ELEMENTS_MAX: usize = 128;
const BYTES_MAX: usize = 64 << 10;
/// Capturing a value above these limits in one call takes tens of milliseconds or more.
const HUGE_ELEMENTS: usize = 100_000;
const HUGE_BYTES: usize = 16 << 20;

/// Returns whether a value is captured in chunks.
pub(super) fn is_large(value: ValueRef<'_>) -> bool {
    exceeds(value, ELEMENTS_MAX, BYTES_MAX)
}

/// Returns whether a write should wait for chunked capture instead of capturing the value
/// synchronously.
pub(crate) fn is_huge(value: ValueRef<'_>) -> bool {
    exceeds(value, HUGE_ELEMENTS, HUGE_BYTES)
}

/// Like [`is_huge`], but includes all large values if `room` bytes of memory do not hold many.
pub(super) fn delays_writes(value: ValueRef<'_>, room: usize) -> bool {
    match room < 2 * HUGE_BYTES {
        true => is_large(value),
        false => is_huge(value),
    }
}

pub(super) fn exceeds(value: ValueRef<'_>, elements: usize, bytes: usize) -> bool {
    match value {
        ValueRef::Str(s) => s.len() > bytes,
        // `memory` is only called for values with few elements, where it is cheap.
        other => other.elements() > elements || other.memory() > bytes,
    }
}

/// The location of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Live,
    /// In a flushed table, identified by the flush ID and the table's index.
    Flushed(u64, usize),
    /// The entry has changed, and [`Large::frozen`] has its old state.
    Frozen,
}

/// An entry queued for chunked capture.
#[derive(Debug)]
pub(super) struct Large {
    pub place: Place,
    /// The stable number of the database.
    pub db: u16,
    pub slot: u16,
    pub hash: u64,
    pub key: Box<[u8]>,
    /// The highest snapshot number that may include the entry.
    pub latest: u32,
    pub frozen: Option<Frozen>,
    /// Set once the capture has begun. It is the entry's version after the last chunk: all snapshots
    /// up to this number then have it.
    upto: Option<u32>,
    /// The snapshots that still need chunks, each with its resume position.
    pub left: Vec<(u32, usize)>,
}

/// The result of capturing one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Given {
    /// More chunks remain.
    Part,
    /// The value is completely captured.
    All,
}

impl Large {
    pub fn new(place: Place, db: u16, slot: u16, hash: u64, key: &[u8], latest: u32) -> Self {
        Large {
            place,
            db,
            slot,
            hash,
            key: key.into(),
            latest,
            frozen: None,
            upto: None,
            left: Vec::new(),
        }
    }

    /// Adds the snapshots that need the entry and have not been added before.
    fn add_receivers(&mut self, running: &[Running], epoch: u32, entry: &Entry) {
        let version = self.upto.replace(epoch).unwrap_or(entry.version(epoch));
        let lacking = running.iter().filter(|s| {
            s.number > version && s.number <= self.latest && s.includes(self.slot, &self.key)
        });
        self.left.extend(lacking.map(|s| (s.number, 0)));
    }

    /// Continues from a frozen copy of `entry`, which then counts as captured.
    pub fn detach(
        &mut self,
        frozen: Frozen,
        running: &mut [Running],
        epoch: u32,
        entry: &mut Entry,
    ) {
        self.add_receivers(running, epoch, entry);
        for snapshot in running.iter_mut().filter(|s| self.is_for(s.number)) {
            let db = snapshot.name(self.db);
            snapshot.sink.on_frozen(db, self.slot, &self.key);
        }
        (self.place, self.frozen) = (Place::Frozen, Some(frozen));
        entry.set_version(epoch);
    }

    /// Returns whether the snapshot with this number awaits further chunks.
    pub fn is_for(&self, number: u32) -> bool {
        self.left.iter().any(|it| it.0 == number)
    }

    /// Passes the next chunk to each snapshot that still needs the entry.
    pub fn give_piece(
        &mut self,
        running: &mut [Running],
        epoch: u32,
        entry: &mut Entry,
        segments: &Segments,
    ) -> Given {
        if self.upto.is_none() {
            self.add_receivers(running, epoch, entry);
        }
        let given = self.give_from(running, Some(entry), segments);
        if let (Given::All, Some(upto)) = (given, self.upto) {
            entry.set_version(upto);
        }
        given
    }

    /// Captures the next chunk of the frozen copy or, if there is none, of `entry`.
    pub fn give_from(
        &mut self,
        running: &mut [Running],
        entry: Option<&Entry>,
        segments: &Segments,
    ) -> Given {
        let (value, expiry, access) = match (&self.frozen, entry) {
            (Some(it), _) => (Ok(it.value.as_ref()), it.expiry, it.access),
            (None, Some(it)) => (it.value(), it.expiry(), it.access()),
            // The entry was captured when it was removed.
            (None, None) => return Given::All,
        };
        self.left.retain_mut(|(number, from)| {
            let snapshot = running.iter_mut().find(|s| s.number == *number);
            let snapshot = snapshot.expect("a snapshot leaves the queue when it ends");
            if *from == 0 {
                snapshot.sink.accessed(access);
                if entry.is_some_and(|it| snapshot.give_location(self.db, self.slot, it, segments))
                {
                    return false;
                }
            }
            let value = value.expect("a partially captured value stays in memory");
            let (db, sink) = (snapshot.name(self.db), &mut snapshot.sink);
            let next = sink.piece(db, self.slot, &self.key, expiry, value, *from);
            *from = next.unwrap_or(0);
            next.is_some()
        });
        match self.left.is_empty() {
            true => Given::All,
            false => Given::Part,
        }
    }

    /// Returns whether this item refers to the given live key.
    pub fn is_of(&self, db: u16, slot: u16, key: &[u8]) -> bool {
        self.place == Place::Live && (self.db, self.slot) == (db, slot) && *self.key == *key
    }
}

/// Completes the capture of a partially captured entry that is about to be modified.
pub(super) fn finish(
    list: &mut VecDeque<Large>,
    running: &mut [Running],
    epoch: u32,
    db: u16,
    slot: u16,
    entry: &mut Entry,
    segments: &Segments,
) {
    let Some(first) = list.front_mut() else {
        return;
    };
    if first.upto.is_some() && first.is_of(db, slot, entry.key()) {
        while first.give_piece(running, epoch, entry, segments) == Given::Part {}
        list.pop_front();
    }
}
