//! The order in which `XREADGROUP CLAIM` takes a group's pending entries: first the released ones,
//! in order of release, and then the others by delivery time.

use super::id_map::IdMap;
use super::part::{HeapSize, Meter};
use super::stream_group::Pending;
use super::stream_id::StreamId;
use std::collections::BTreeSet;

/// Approximate memory usage of an element of [`ClaimOrder::queue`].
const QUEUED_BYTES: usize = 48;

/// A position in the order. The number is the delivery time, or negative for a released entry.
pub(super) type Rank = (i64, StreamId);

#[derive(Clone, Debug, Default)]
pub(super) struct ClaimOrder {
    /// The released entries, keyed by `0-n` for the group's n-th release.
    pub released: IdMap<StreamId>,
    /// The inverse of `released`.
    numbers: IdMap<u64>,
    releases: u64,
    /// The pending entries, except those found to be deleted from the stream. It is built by the
    /// first `CLAIM` on this node, so that other groups do not pay for it.
    pub queue: Option<BTreeSet<Rank>>,
}

impl ClaimOrder {
    fn rank(&self, id: StreamId, pending: &Pending) -> Rank {
        match pending
            .is_released()
            .then(|| self.numbers.get(id))
            .flatten()
        {
            Some(number) => (i64::MIN.saturating_add_unsigned(*number), id),
            None => (pending.delivered_ms, id),
        }
    }

    pub fn is_released(&self, id: StreamId) -> bool {
        self.numbers.contains(id)
    }

    /// Builds the queue if it does not exist yet.
    pub fn build_queue(&mut self, pending: &IdMap<Pending>) {
        if self.queue.is_none() {
            self.queue = Some(pending.iter().map(|(id, p)| self.rank(id, p)).collect());
        }
    }

    pub fn insert(&mut self, id: StreamId, pending: &Pending) {
        if pending.is_released() {
            self.releases += 1;
            self.released.push(StreamId::new(0, self.releases), id);
            self.numbers.insert(id, self.releases);
        }
        if let Some(mut queue) = self.queue.take() {
            queue.insert(self.rank(id, pending));
            self.queue = Some(queue);
        }
    }

    pub fn remove(&mut self, id: StreamId, pending: &Pending) {
        if let Some(mut queue) = self.queue.take() {
            queue.remove(&self.rank(id, pending));
            self.queue = Some(queue);
        }
        if pending.is_released()
            && let Some(number) = self.numbers.remove(id)
        {
            self.released.remove(StreamId::new(0, number));
        }
    }

    /// Returns a frozen copy of the list of released entries.
    pub fn freeze(&mut self, meter: &Meter) -> Self {
        ClaimOrder {
            released: self.released.freeze(meter),
            ..ClaimOrder::default()
        }
    }

    /// Frees up to `elements` elements of each list. Returns `true` if more remain.
    pub fn discard(&mut self, elements: usize) -> bool {
        let queue = self.queue.get_or_insert_default();
        for _ in 0..elements.min(queue.len()) {
            queue.pop_last();
        }
        self.released.discard(elements) | self.numbers.discard(elements) | !queue.is_empty()
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, BTreeSet::len);
        size_of::<Self>()
            + self.released.own_bytes()
            + self.numbers.own_bytes()
            + queued * QUEUED_BYTES
    }
}

impl HeapSize for StreamId {}

holdfast_heap::relocate!(ClaimOrder {
    released,
    numbers,
    queue
});
