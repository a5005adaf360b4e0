//! Chunked capture of large values, which keeps snapshot steps short regardless of collection size.
//!
//! When iteration reaches a large entry, it only queues it. Each step passes one chunk of the first
//! queued entry to all snapshots that need it, and the entry keeps its old version until the last
//! chunk. A write to the entry in the meantime first captures the remainder synchronously, just as
//! it captures any other entry. If the value is huge, the write should be delayed instead.

use std::collections::VecDeque;

use super::Running;
use crate::keyspace::entry::Entry;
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

fn exceeds(value: ValueRef<'_>, elements: usize, bytes: usize) -> bool {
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
    begun: Option<Begun>,
}

#[derive(Debug)]
struct Begun {
    /// The entry's version after the last chunk: all snapshots up to this number then have it.
    upto: u32,
    /// The snapshots that still need chunks, each with its resume position.
    left: Vec<(u32, usize)>,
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
            begun: None,
        }
    }

    /// Passes the next chunk to each snapshot that still needs the entry.
    pub fn give_piece(&mut self, running: &mut [Running], epoch: u32, entry: &mut Entry) -> Given {
        let (slot, latest) = (self.slot, self.latest.min(epoch));
        let begun = self.begun.get_or_insert_with(|| {
            let version = entry.version(epoch);
            let lacking = running.iter().filter(|s| {
                s.number > version && s.number <= latest && s.includes(slot, entry.key())
            });
            Begun {
                upto: epoch,
                left: lacking.map(|s| (s.number, 0)).collect(),
            }
        });
        let db = self.db;
        begun.left.retain_mut(|(number, from)| {
            // Drop snapshots that were aborted in the meantime.
            let Some(snapshot) = running.iter_mut().find(|s| s.number == *number) else {
                return false;
            };
            let db = snapshot.name(db);
            let (key, expiry) = (entry.key(), entry.expiry());
            if *from == 0 {
                snapshot.sink.accessed(entry.access());
            }
            match snapshot
                .sink
                .piece(db, slot, key, expiry, entry.value(), *from)
            {
                Some(next) => {
                    *from = next;
                    true
                }
                None => false,
            }
        });
        if !begun.left.is_empty() {
            return Given::Part;
        }
        entry.set_version(begun.upto);
        Given::All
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
) {
    let Some(first) = list.front_mut() else {
        return;
    };
    if first.begun.is_some() && first.is_of(db, slot, entry.key()) {
        while first.give_piece(running, epoch, entry) == Given::Part {}
        list.pop_front();
    }
}
