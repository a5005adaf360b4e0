//! Stream consumer groups, which track the entries delivered to each consumer and not yet
//! acknowledged.

use super::id_map::IdMap;
use super::part::{HeapSize, Meter};
use super::stream_claim_order::ClaimOrder;
use super::stream_id::StreamId;

/// Value of `entries_read` when the count is unknown.
pub const UNKNOWN_READ: i64 = -1;

/// Index of a consumer within its group.
pub type ConsumerId = u32;

/// The owner of a pending entry that has been released, or whose owner has not been loaded yet.
const NO_CONSUMER: ConsumerId = ConsumerId::MAX;

/// An entry that was delivered but not yet acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending {
    /// Time of the last delivery, in Unix milliseconds.
    pub delivered_ms: i64,
    /// Number of deliveries.
    pub deliveries: u64,
    pub consumer: ConsumerId,
}

impl HeapSize for Pending {}

impl Pending {
    /// Returns whether `XNACK` has left the entry without an owner.
    pub fn is_released(&self) -> bool {
        self.consumer == NO_CONSUMER
    }

    /// Returns whether the entry passes a filter on the idle time. A released entry always does.
    pub(super) fn is_idle_for(&self, min_idle_ms: i64, now_ms: i64) -> bool {
        self.is_released() || now_ms.saturating_sub(self.delivered_ms) >= min_idle_ms
    }

    /// Increments the delivery count. Saturates at `i64::MAX`, because the count is replicated as a
    /// signed integer.
    pub fn count(&mut self) {
        self.deliveries = self.deliveries.saturating_add(1).min(i64::MAX as u64);
    }
}

/// A consumer of a group.
#[derive(Clone, Debug)]
pub struct Consumer {
    pub name: Box<[u8]>,
    /// Time of the last attempted read or claim, in Unix milliseconds.
    pub seen_ms: i64,
    /// Time of the last successful read or claim, or -1 if there was none.
    pub active_ms: i64,
    /// IDs of this consumer's pending entries.
    pub pending: IdMap<()>,
}

#[derive(Clone, Debug)]
pub struct StreamGroup {
    /// ID of the last delivered entry.
    pub last_id: StreamId,
    /// Number of stream entries up to and including `last_id`, or [`UNKNOWN_READ`].
    pub entries_read: i64,
    pending: IdMap<Pending>,
    /// Consumers, indexed by `ConsumerId`. The IDs of removed consumers are reused.
    consumers: Vec<Option<Box<Consumer>>>,
    /// Consumer IDs, sorted by consumer name.
    by_name: Vec<ConsumerId>,
    /// `None` until the first `XNACK` or `XREADGROUP CLAIM`.
    order: Option<Box<ClaimOrder>>,
}

impl StreamGroup {
    /// Creates a group without consumers.
    pub fn new(last_id: StreamId, entries_read: i64) -> StreamGroup {
        StreamGroup {
            last_id,
            entries_read,
            pending: IdMap::new(),
            consumers: Vec::new(),
            by_name: Vec::new(),
            order: None,
        }
    }

    pub fn pending(&self) -> &IdMap<Pending> {
        &self.pending
    }

    /// Records another delivery of a pending entry to its owner, and returns its new state.
    pub(super) fn redeliver(&mut self, id: StreamId, now_ms: i64) -> Option<Pending> {
        let pending = self.pending.get_mut(id)?;
        let before = *pending;
        pending.delivered_ms = now_ms;
        pending.count();
        if let Some(order) = &mut self.order {
            order.remove(id, &before);
            order.insert(id, pending);
        }
        Some(*pending)
    }

    pub fn released_len(&self) -> usize {
        self.order.as_ref().map_or(0, |order| order.released.len())
    }

    /// Iterates over the released entries in order of release, starting at `index`.
    pub fn released_from(&self, index: usize) -> impl Iterator<Item = StreamId> {
        let lists = self.order.iter().map(|order| &order.released);
        lists
            .flat_map(move |list| list.iter_from(list.nth(index)))
            .map(|(_, id)| *id)
    }

    /// Makes an entry pending without an owner, after all entries released so far.
    pub(super) fn release(&mut self, id: StreamId, deliveries: u64) {
        self.order.get_or_insert_default();
        let pending = Pending {
            delivered_ms: 0,
            deliveries,
            consumer: NO_CONSUMER,
        };
        self.assign(id, pending);
    }

    /// Returns the memory that [`StreamGroup::pop_claimable`] needs to sort the pending entries.
    pub(super) fn bytes_to_claim(&self) -> usize {
        let is_sorted = self.order.as_ref().is_some_and(|it| it.queue.is_some());
        if is_sorted {
            0
        } else {
            self.pending.len() * 4 * size_of::<(i64, StreamId)>()
        }
    }

    /// Removes and returns the first entry in claim order if it was delivered by `latest_ms`. The
    /// entry stays pending, and [`StreamGroup::assign`] queues it again.
    pub(super) fn pop_claimable(&mut self, latest_ms: i64) -> Option<(StreamId, Pending)> {
        self.order
            .get_or_insert_default()
            .build_queue(&self.pending);
        self.first_queued_ms().filter(|ms| *ms <= latest_ms)?;
        let (_, id) = self.order.as_mut()?.queue.as_mut()?.pop_first()?;
        Some((id, *self.pending.get(id)?))
    }

    /// Returns the delivery time of the first entry in claim order.
    pub(super) fn first_queued_ms(&self) -> Option<i64> {
        let (rank, _) = self.order.as_ref()?.queue.as_ref()?.first()?;
        Some((*rank).max(0))
    }

    /// Returns whether clients may be blocked in `XREADGROUP CLAIM` on this group.
    pub(super) fn has_claim_queue(&self) -> bool {
        self.order
            .as_ref()
            .is_some_and(|order| order.queue.is_some())
    }

    pub fn consumers_len(&self) -> usize {
        self.by_name.len()
    }

    /// Iterates over the consumers in name order.
    pub fn consumers(&self) -> impl Iterator<Item = &Consumer> {
        self.by_name.iter().filter_map(|n| self.consumer(*n))
    }

    pub fn consumer(&self, number: ConsumerId) -> Option<&Consumer> {
        self.consumers.get(number as usize)?.as_deref()
    }

    /// Returns a consumer, to update its timestamps.
    pub fn consumer_mut(&mut self, number: ConsumerId) -> Option<&mut Consumer> {
        self.consumers.get_mut(number as usize)?.as_deref_mut()
    }

    /// Returns the name of the consumer that owns a pending entry.
    pub fn owner(&self, pending: &Pending) -> &[u8] {
        self.consumer(pending.consumer)
            .map_or(&b""[..], |c| &c.name)
    }

    fn position(&self, name: &[u8]) -> Result<usize, usize> {
        self.by_name
            .binary_search_by(|n| self.consumer(*n).map_or(&b""[..], |c| &c.name).cmp(name))
    }

    /// Looks up a consumer by name.
    pub fn find(&self, name: &[u8]) -> Option<ConsumerId> {
        let at = self.position(name).ok()?;
        self.by_name.get(at).copied()
    }

    /// Looks up a consumer by name, creating it if necessary. The flag is `true` if it was created.
    pub fn find_or_create(&mut self, name: &[u8], now_ms: i64) -> (ConsumerId, bool) {
        let at = match self.position(name) {
            Ok(at) => return (self.by_name[at], false),
            Err(at) => at,
        };
        let consumer = Some(Box::new(Consumer {
            name: name.into(),
            seen_ms: now_ms,
            active_ms: -1,
            pending: IdMap::new(),
        }));
        // Search for a free index only if there are more indexes than consumers.
        let free = (self.by_name.len() < self.consumers.len())
            .then(|| self.consumers.iter().position(Option::is_none))
            .flatten();
        let number = match free {
            Some(place) => {
                self.consumers[place] = consumer;
                place as ConsumerId
            }
            None => {
                self.consumers.push(consumer);
                (self.consumers.len() - 1) as ConsumerId
            }
        };
        self.by_name.insert(at, number);
        (number, true)
    }

    /// Removes a consumer and its pending entries. Returns the number of those entries.
    pub fn remove_consumer(&mut self, name: &[u8]) -> Option<usize> {
        let at = self.position(name).ok()?;
        let number = self.by_name.remove(at);
        let consumer = self.consumers.get_mut(number as usize)?.take()?;
        for (id, ()) in consumer.pending.iter() {
            self.acknowledge(id);
        }
        Some(consumer.pending.len())
    }

    /// Marks an entry as pending for `pending.consumer`, taking it from any previous owner.
    pub fn assign(&mut self, id: StreamId, pending: Pending) {
        let before = self
            .pending
            .get_mut(id)
            .map(|p| std::mem::replace(p, pending));
        if let Some(order) = &mut self.order {
            if let Some(before) = &before {
                order.remove(id, before);
            }
            order.insert(id, &pending);
        }
        match before.map(|p| p.consumer) {
            Some(before) if before == pending.consumer => return,
            Some(before) => {
                if let Some(consumer) = self.consumer_mut(before) {
                    consumer.pending.remove(id);
                }
            }
            None => {
                self.pending.insert(id, pending);
            }
        }
        if let Some(consumer) = self.consumer_mut(pending.consumer) {
            consumer.pending.insert(id, ());
        }
    }

    /// Removes an entry from the pending lists. Returns `true` if it was pending.
    pub fn acknowledge(&mut self, id: StreamId) -> bool {
        let Some(pending) = self.pending.remove(id) else {
            return false;
        };
        if let Some(order) = &mut self.order {
            order.remove(id, &pending);
        }
        if let Some(consumer) = self.consumer_mut(pending.consumer) {
            consumer.pending.remove(id);
        }
        true
    }

    /// Adds a loaded pending entry without an owner. The owner appears later in the file.
    ///
    /// # Errors
    /// Fails if the ID is already pending.
    pub fn load_pending(
        &mut self,
        id: StreamId,
        delivered_ms: i64,
        deliveries: u64,
    ) -> Result<(), &'static str> {
        let pending = Pending {
            delivered_ms,
            deliveries,
            consumer: NO_CONSUMER,
        };
        if self.pending.contains(id) {
            return Err("stream group with a duplicate pending entry");
        }
        self.pending.insert(id, pending);
        Ok(())
    }

    /// Appends a loaded consumer. [`StreamGroup::end_load`] sorts the consumers, because sorted
    /// insertion would be quadratic.
    pub fn load_consumer(&mut self, name: &[u8], seen_ms: i64, active_ms: i64) -> ConsumerId {
        let number = self.consumers.len() as ConsumerId;
        self.consumers.push(Some(Box::new(Consumer {
            name: name.into(),
            seen_ms,
            active_ms,
            pending: IdMap::new(),
        })));
        self.by_name.push(number);
        number
    }

    /// Assigns a loaded pending entry to its consumer.
    ///
    /// # Errors
    /// Fails if the entry is not pending or already has an owner.
    pub fn load_owner(&mut self, id: StreamId, consumer: ConsumerId) -> Result<(), &'static str> {
        let pending = self.pending.get_mut(id);
        let pending =
            pending.ok_or("stream consumer with a pending entry that its group does not have")?;
        if pending.consumer != NO_CONSUMER
            || self
                .order
                .as_ref()
                .is_some_and(|order| order.is_released(id))
        {
            return Err("Duplicated consumer PEL entry");
        }
        pending.consumer = consumer;
        if let Some(consumer) = self.consumer_mut(consumer) {
            consumer.pending.insert(id, ());
        }
        Ok(())
    }

    /// Marks a loaded pending entry as released.
    ///
    /// # Errors
    /// Fails if the entry is not pending, has an owner, or is already released.
    pub fn load_released(&mut self, id: StreamId) -> Result<(), &'static str> {
        let order = self.order.get_or_insert_default();
        match self.pending.get(id) {
            Some(pending) if pending.is_released() && !order.is_released(id) => {
                order.insert(id, pending);
                Ok(())
            }
            _ => Err("stream group with an invalid released entry"),
        }
    }

    /// Finishes loading the group.
    ///
    /// # Errors
    /// Fails if two consumers have the same name or a pending entry is neither owned nor released.
    pub fn end_load(&mut self) -> Result<(), &'static str> {
        let consumers = &self.consumers;
        let name = |number: &ConsumerId| {
            let consumer = consumers.get(*number as usize)?.as_deref()?;
            Some(&consumer.name[..])
        };
        self.by_name.sort_unstable_by(|a, b| name(a).cmp(&name(b)));
        if !self.by_name.is_sorted_by(|a, b| name(a) < name(b)) {
            return Err("Duplicate stream consumer detected");
        }
        let ownerless = self.pending.iter().filter(|(_, p)| p.is_released());
        match ownerless.count() == self.released_len() {
            true => Ok(()),
            false => Err("stream group with a pending entry that has no consumer"),
        }
    }

    pub(super) fn freeze(&mut self, meter: &Meter) -> Self {
        let consumers = self.consumers.iter_mut().map(|it| {
            let it = it.as_deref_mut()?;
            let (name, pending) = (it.name.clone(), it.pending.freeze(meter));
            Some(Box::new(Consumer {
                name,
                pending,
                ..*it
            }))
        });
        StreamGroup {
            consumers: consumers.collect(),
            pending: self.pending.freeze(meter),
            by_name: self.by_name.clone(),
            order: self.order.as_mut().map(|it| Box::new(it.freeze(meter))),
            ..*self
        }
    }

    /// Frees up to `elements` pending entries and consumers. Returns `true` if more remain.
    pub(super) fn discard(&mut self, elements: usize) -> bool {
        self.by_name.clear();
        if self.order.as_mut().is_some_and(|it| it.discard(elements)) {
            return true;
        }
        let mut left = elements;
        while left > 0 && !self.pending.is_empty() {
            let before = self.pending.len();
            self.pending.discard(left);
            left = left.saturating_sub(before - self.pending.len());
        }
        while left > 0 {
            match self.consumers.last_mut() {
                None => return false,
                Some(None) => {
                    self.consumers.pop();
                    left -= 1;
                }
                Some(Some(consumer)) => {
                    let before = consumer.pending.len();
                    if consumer.pending.discard(left) {
                        return true;
                    }
                    left = left.saturating_sub(before + 1);
                    self.consumers.pop();
                }
            }
        }
        true
    }

    /// Estimates the work needed to free the group.
    pub(super) fn weight(&self) -> usize {
        1 + self.consumers.len() + self.pending.len() / 16
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        let consumers = self.consumers.iter().flatten();
        size_of::<Self>()
            + self.pending.own_bytes()
            + self.order.as_ref().map_or(0, |order| order.memory())
            + self.consumers.capacity() * 12
            + consumers
                .map(|c| size_of::<Consumer>() + c.name.len() + c.pending.own_bytes())
                .sum::<usize>()
    }
}

holdfast_heap::relocate! {
    Pending {}
    Consumer { name, pending }
    StreamGroup { pending, consumers, by_name, order }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;
    use std::collections::BTreeMap;

    #[test]
    fn group_and_consumer_pending_lists_agree() {
        let mut rng = Rng::new(11);
        let mut group = StreamGroup::new(StreamId::MIN, 0);
        let mut model: BTreeMap<StreamId, Vec<u8>> = BTreeMap::new();
        for _ in 0..20_000 {
            let name = vec![b'a' + rng.index(6) as u8];
            let id = StreamId::new(rng.below(300), 0);
            match rng.index(20) {
                0..12 => {
                    let (consumer, created) = group.find_or_create(&name, 5);
                    assert!(!created || !model.values().any(|n| *n == name));
                    group.assign(
                        id,
                        Pending {
                            delivered_ms: 1,
                            deliveries: 1,
                            consumer,
                        },
                    );
                    model.insert(id, name);
                }
                12..19 => assert_eq!(group.acknowledge(id), model.remove(&id).is_some()),
                _ => {
                    let count = model.values().filter(|n| **n == name).count();
                    let there = group.find(&name).is_some();
                    assert_eq!(group.remove_consumer(&name), there.then_some(count));
                    model.retain(|_, n| *n != name);
                }
            }
            assert_eq!(group.pending().len(), model.len());
        }
        let owners = group.pending().iter().map(|(id, p)| (id, group.owner(p)));
        assert!(owners.eq(model.iter().map(|(id, n)| (*id, &n[..]))));
        for consumer in group.consumers() {
            let own = model.iter().filter(|(_, n)| n[..] == *consumer.name);
            assert!(
                consumer
                    .pending
                    .iter()
                    .map(|(id, ())| id)
                    .eq(own.map(|(id, _)| *id))
            );
        }
        let names: Vec<_> = group.consumers().map(|c| c.name.to_vec()).collect();
        assert!(names.is_sorted());
        let mut steps = 0;
        while group.discard(10) {
            steps += 1;
        }
        assert!(steps > 10 && group.pending().is_empty());
    }
}
