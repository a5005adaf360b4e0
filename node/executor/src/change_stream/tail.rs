//! The primary's latest committed writes, kept while the change stream has readers.
//!
//! A reader that has caught up is served from here in the turn that acknowledges a write. A read of
//! the log passes through the control thread, and takes several turns.

use crate::core::reader_memory::{Charge, Pool};
use bytes::Bytes;
use holdfast_feed::{Batch, Body, Position, Record, ShardSlots, Tag};
use holdfast_raft_log::Committed;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_shard::entry::{self, Entry};
use holdfast_shard::replica::Replica;
use std::collections::VecDeque;
use std::sync::Arc;

pub(crate) const TAIL_BYTES: usize = 256 << 10;
/// The tail is kept for this long after a read of the log. Its own reads do not count, because only
/// a read of the log renews the log's retention.
pub(crate) const KEEP_MS: u64 = 5000;

#[derive(Debug, Default)]
pub(crate) struct Tail {
    /// The monotonic time at which to stop keeping writes.
    until_ms: Option<u64>,
    /// The end of the last entry, and the slot state, which none of `records` has changed.
    end: Option<(Position, Arc<ShardSlots>)>,
    /// One record for each of the last entries. All have the tag of `end`.
    records: VecDeque<Record>,
    bytes: usize,
}

/// Returns the end of the last applied entry.
pub(crate) fn applied_position(replica: &Replica) -> Option<Position> {
    let (shard, last) = (replica.slots().shard(), replica.last_applied()?);
    Some(Position::after(
        shard,
        last.index,
        Tag::of(shard, last.term, last.leader),
    ))
}

impl Tail {
    pub fn renew(&mut self, now_ms: u64) {
        self.until_ms = Some(now_ms + KEEP_MS);
    }

    pub fn expire(&mut self, now_ms: u64) {
        if self.until_ms.is_some_and(|it| it <= now_ms) {
            *self = Tail::default();
        }
    }

    pub fn is_kept(&self) -> bool {
        self.until_ms.is_some()
    }

    /// Adds the entry that `replica` has just applied, if it is an ordinary write of modest size.
    pub fn add(&mut self, entry: &Committed, replica: &Replica) {
        if let Some(payload) = entry
            .payload
            .as_ref()
            .filter(|it| it.len() < varied(TAIL_BYTES, 256))
            && let Ok(decoded) = Entry::decode(payload.clone(), replica.knows())
            && let entry::Body::Effects(effects) = decoded.body
            && let Some(Position { index, tag, .. }) = applied_position(replica)
        {
            let record = Record {
                index,
                tag,
                time_ms: decoded.metadata.write_time_ms(),
                // A slice could keep a larger buffer alive.
                body: Body::Effects(Bytes::copy_from_slice(&effects)),
                causes: Bytes::copy_from_slice(&decoded.metadata.causes),
            };
            self.push(record, replica.slots());
        }
    }

    pub(crate) fn push(&mut self, record: Record, slots: &ShardSlots) {
        let position = record.end(slots.shard());
        match &mut self.end {
            Some((end, _)) if position == Position::after(end.shard, end.index + 1, end.tag) => {
                *end = position;
                self.bytes += bytes_of(&record);
                self.records.push_back(record);
            }
            // The previous entry's tag is unknown, so a read can start only after this one.
            _ => {
                self.records.clear();
                (self.end, self.bytes) = (Some((position, Arc::new(slots.clone()))), 0);
            }
        }
        while self.bytes > varied(TAIL_BYTES, 256)
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= bytes_of(&oldest);
        }
    }

    /// Returns the records from `start` to `applied`, if there are any and all are kept.
    pub fn read(
        &self,
        start: Position,
        applied: Position,
        pool: &Arc<Pool>,
    ) -> Option<(Batch, Charge)> {
        let (end, slots) = self.end.as_ref().filter(|it| it.0 == applied)?;
        if (start.shard, start.tag) != (end.shard, end.tag) || start == *end || pool.is_full() {
            return None;
        }
        let count = end.index.checked_sub(start.index)? + u64::from(start.place != Position::END);
        let first = self.records.len().checked_sub(count.try_into().ok()?)?;
        let records = Vec::from_iter(self.records.range(first..).cloned());
        let charge = pool.charge(records.iter().map(bytes_of).sum());
        let batch = Batch {
            slots: slots.clone(),
            records,
            next: *end,
            has_more: false,
            complete_ms: None,
            clocks: Vec::new(),
        };
        Some((batch, charge))
    }
}

fn bytes_of(record: &Record) -> usize {
    let body = match &record.body {
        Body::Effects(effects) => effects.len(),
        Body::Slots(_) => size_of::<ShardSlots>(),
    };
    2 * size_of::<Record>() + body + record.causes.len()
}
