//! What a member remembers for readers of the log: recent slot records, recent flushes, and how far
//! the registered readers have read.
//!
//! The data never depends on it, so it needs no format level. A member that loads a snapshot of an
//! older version starts a new history.

use crate::records::{from_proto, to_proto};
use holdfast_proto::Message;
use holdfast_proto::journal as pb;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::collections::{BTreeMap, VecDeque};

pub use pb::{Mark, ReaderNote};

/// The name under which the readers of the change stream are registered together.
pub const STREAM: &str = "";
/// The total size of the remembered slot records. A typical one has 50 bytes.
const RECORD_BYTES_MAX: usize = 512 << 10;
/// The number of remembered flushes.
const FLUSHES_MAX: usize = 64;
/// Of the flushes within this time, only the first and the latest are remembered.
const FLUSH_BURST_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The commit time of the last entry.
    pub time_ms: Option<u64>,
    /// The shard's clock at that entry, if it was earlier.
    pub clock_ms: Option<u64>,
    pub readers: BTreeMap<String, Mark>,
    /// Oldest first. A snapshot that covers less than the index does not include the flush.
    pub flushes: Vec<Mark>,
    /// The index of the entry that last rebuilt the shard or ended a mirror's copy, or 0. No earlier
    /// position can be trusted: a rebuild can blank entries without changing their IDs, and the data
    /// is incomplete during a copy.
    pub rebuilt: u64,
    base_index: u64,
    /// The slot state after the entry at `base_index`.
    base: ShardSlots,
    /// The slot records that succeeded since then.
    records: VecDeque<pb::PastRecord>,
    record_bytes: usize,
}

fn decoded(past: &pb::PastRecord) -> Option<SlotRecord> {
    from_proto(&pb::SlotRecord::decode(past.record.clone()).ok()?).ok()
}

impl History {
    /// Starts a history after the entry at `index`.
    pub(crate) fn new(index: u64, slots: ShardSlots) -> History {
        History {
            base_index: index,
            base: slots,
            ..History::default()
        }
    }

    /// Returns the first index after which the slot state is known.
    pub fn first_index(&self) -> u64 {
        self.base_index
    }

    /// Returns the index since which the slot state has not changed.
    pub fn last_change(&self) -> u64 {
        self.records.back().map_or(self.base_index, |it| it.index)
    }

    /// Computes the slot state after the applied entry at `index`, which must be at least
    /// [`History::first_index`]. This may replay thousands of records.
    pub fn into_slots_at(mut self, index: u64) -> ShardSlots {
        while self.records.front().is_some_and(|it| it.index <= index) {
            self.advance_base();
        }
        self.base
    }

    /// Returns the index of the last record before which the shard owned a slot, or 0. This may
    /// replay thousands of records.
    pub fn into_last_owning_change(mut self) -> u64 {
        let mut last = 0;
        while let Some(record) = self.records.front() {
            if !self.base.owned().is_empty() {
                last = record.index;
            }
            self.advance_base();
        }
        last
    }

    fn advance_base(&mut self) {
        let Some(past) = self.records.pop_front() else {
            return;
        };
        let record = decoded(&past).expect("remembered slot records are well-formed");
        self.base
            .apply(&record)
            .expect("a slot record has the same outcome each time");
        self.base_index = past.index;
        self.record_bytes -= past.record.len();
    }

    /// Invalidates all positions before the entry at `index`, after which the shard has `slots`.
    pub(crate) fn restart(&mut self, index: u64, slots: &ShardSlots) {
        *self = History {
            time_ms: self.time_ms,
            clock_ms: self.clock_ms,
            rebuilt: index,
            readers: std::mem::take(&mut self.readers),
            ..History::new(index, slots.clone())
        };
    }

    /// Remembers a slot record that succeeded and resulted in `slots`.
    pub(crate) fn on_record(&mut self, index: u64, record: &SlotRecord, slots: &ShardSlots) {
        if let SlotRecord::Rebuilt = record {
            return self.restart(index, slots);
        }
        let record = bytes::Bytes::from(to_proto(record).encode_to_vec());
        self.record_bytes += record.len();
        self.records.push_back(pb::PastRecord { index, record });
        while self.record_bytes > RECORD_BYTES_MAX && self.records.len() > 1 {
            self.advance_base();
        }
    }

    pub(crate) fn on_flush(&mut self, flush: Mark) {
        if let [.., first, latest] = self.flushes[..]
            && latest.time_ms.abs_diff(first.time_ms) < FLUSH_BURST_MS
        {
            self.flushes.pop();
        } else if self.flushes.len() >= FLUSHES_MAX {
            self.flushes.remove(0);
        }
        self.flushes.push(flush);
    }

    pub(crate) fn on_reader(&mut self, ReaderNote { name, reached }: ReaderNote) {
        match reached {
            Some(mark) => self.readers.insert(name, mark),
            None => self.readers.remove(&name),
        };
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let note = |(name, mark): (&String, &Mark)| ReaderNote {
            name: name.clone(),
            reached: Some(*mark),
        };
        let message = pb::History {
            time_ms: self.time_ms.unwrap_or(0),
            clock_ms: self.clock_ms.unwrap_or(0),
            readers: self.readers.iter().map(note).collect(),
            flushes: self.flushes.clone(),
            rebuilt: self.rebuilt,
            base_index: self.base_index,
            base_slots: self.base.encode().into(),
            records: self.records.iter().cloned().collect(),
        };
        message.encode_to_vec()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<History> {
        let message = pb::History::decode(bytes).ok()?;
        let reader = |note: ReaderNote| Some((note.name, note.reached?));
        let checked_len = |past| decoded(past).map(|_| past.record.len());
        Some(History {
            time_ms: Some(message.time_ms).filter(|ms| *ms != 0),
            clock_ms: Some(message.clock_ms).filter(|ms| *ms != 0),
            readers: message.readers.into_iter().filter_map(reader).collect(),
            flushes: message.flushes,
            rebuilt: message.rebuilt,
            base_index: message.base_index,
            base: ShardSlots::decode(&message.base_slots).ok()?,
            record_bytes: message.records.iter().map(checked_len).sum::<Option<_>>()?,
            records: message.records.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::{NodeId, ShardId};

    fn no_slots() -> ShardSlots {
        ShardSlots::new(ShardId([1; 20]))
    }

    #[test]
    fn recent_slot_states_survive_a_snapshot_and_old_ones_are_dropped() {
        let (mut history, mut slots) = (History::new(0, no_slots()), no_slots());
        let node_at = |index| NodeId([index as u8; 20]);
        for index in 1..=20_000 {
            let record = SlotRecord::SetImporting {
                slot: 7,
                node: node_at(index),
            };
            slots.apply(&record).unwrap();
            history.on_record(index, &record, &slots);
        }
        assert_eq!(History::decode(&history.encode()).as_ref(), Some(&history));
        let first = history.first_index();
        assert!((1..10_000).contains(&first), "{first}");
        for index in [first, first + 1, 20_000] {
            let then = history.clone().into_slots_at(index);
            assert_eq!(then.importing(7), Some(node_at(index)));
        }
    }

    #[test]
    fn a_burst_of_flushes_displaces_no_earlier_one() {
        let mut history = History::new(0, no_slots());
        for index in [1].into_iter().chain(1000..1200) {
            history.on_flush(Mark {
                index,
                time_ms: index * 100,
            });
        }
        assert!(
            history
                .flushes
                .iter()
                .map(|it| it.index)
                .eq([1, 1000, 1199])
        );
    }
}
