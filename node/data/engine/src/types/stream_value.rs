//! The value of a stream key: its entries, consumer groups and idempotency records.

use super::content::Content;
use super::part::Meter;
use super::stream_entries::StreamEntries;
use super::stream_group::StreamGroup;
use super::stream_idempotency::Idempotency;
use crate::digest::ValueDigest;

/// The value of a stream key. Unlike other collections, a stream may be empty.
#[derive(Clone, Debug, Default)]
pub struct StreamValue {
    pub entries: StreamEntries,
    pub groups: StreamGroups,
    /// `None` until the first `XADD IDMP` or `XCFGSET`, unless the stream was loaded with limits.
    pub idempotency: Option<Box<Idempotency>>,
}

/// The consumer groups of a stream, sorted by name.
#[derive(Clone, Debug, Default)]
pub struct StreamGroups(Vec<(Box<[u8]>, Box<StreamGroup>)>);

impl StreamGroups {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the groups in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &StreamGroup)> {
        self.0.iter().map(|(name, group)| (&name[..], &**group))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&[u8], &mut StreamGroup)> {
        self.0
            .iter_mut()
            .map(|(name, group)| (&name[..], &mut **group))
    }

    fn position(&self, name: &[u8]) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| (**other).cmp(name))
    }

    pub fn get(&self, name: &[u8]) -> Option<&StreamGroup> {
        let at = self.position(name).ok()?;
        self.0.get(at).map(|(_, group)| &**group)
    }

    pub fn get_mut(&mut self, name: &[u8]) -> Option<&mut StreamGroup> {
        let at = self.position(name).ok()?;
        self.0.get_mut(at).map(|(_, group)| &mut **group)
    }

    /// Adds a group. Returns `false` if the name is already taken.
    pub fn insert(&mut self, name: &[u8], group: StreamGroup) -> bool {
        match self.position(name) {
            Ok(_) => false,
            Err(at) => {
                self.0.insert(at, (name.into(), Box::new(group)));
                true
            }
        }
    }

    /// Appends a loaded group. [`StreamGroups::end_load`] sorts the groups, because sorted
    /// insertion would be quadratic.
    pub fn load(&mut self, name: &[u8], group: StreamGroup) {
        self.0.push((name.into(), Box::new(group)));
    }

    /// Finishes loading the groups.
    ///
    /// # Errors
    /// Fails if two groups have the same name.
    pub fn end_load(&mut self) -> Result<(), &'static str> {
        self.0.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        match self.0.is_sorted_by(|(a, _), (b, _)| a < b) {
            true => Ok(()),
            false => Err("stream with a duplicate group name"),
        }
    }

    /// Removes and returns a group.
    pub fn remove(&mut self, name: &[u8]) -> Option<Box<StreamGroup>> {
        let at = self.position(name).ok()?;
        Some(self.0.remove(at).1)
    }
}

impl StreamValue {
    pub fn new() -> Self {
        Self::default()
    }

    /// Wraps a destroyed group in an otherwise empty stream, so that it can be freed incrementally.
    pub fn of_group(group: Box<StreamGroup>) -> Self {
        StreamValue {
            entries: StreamEntries::default(),
            groups: StreamGroups(vec![(Box::default(), group)]),
            idempotency: None,
        }
    }

    /// Returns a frozen copy. Consumers and idempotency records are copied instead of shared.
    pub(crate) fn freeze(&mut self, meter: &Meter) -> Self {
        let groups = self.groups.iter_mut();
        let groups = groups.map(|(name, it)| (name.into(), Box::new(it.freeze(meter))));
        StreamValue {
            entries: self.entries.freeze(meter),
            groups: StreamGroups(groups.collect()),
            idempotency: self.idempotency.clone(),
        }
    }

    /// Returns whether the stream has idempotency state or released entries, which Valkey lacks.
    pub fn has_redis8_state(&self) -> bool {
        self.idempotency.is_some() || self.groups.iter().any(|(_, it)| it.released_len() > 0)
    }

    /// Estimates the number of allocations to free.
    pub fn weight(&self) -> usize {
        let groups = self.groups.0.iter().map(|(_, g)| g.weight());
        let records = self.idempotency.as_ref().map_or(0, |it| it.records_len());
        self.entries.nodes_len() + groups.sum::<usize>() + records
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        let groups = self.groups.0.iter();
        size_of::<Self>()
            + self.entries.memory()
            + self.idempotency.as_ref().map_or(0, |it| it.memory())
            + groups
                .map(|(name, g)| name.len() + g.memory())
                .sum::<usize>()
    }
}

impl Content for StreamValue {
    fn encoding(&self) -> &'static str {
        "stream"
    }

    fn elements(&self) -> usize {
        self.weight()
    }

    fn memory(&self) -> usize {
        self.memory()
    }

    fn discard(&mut self, elements: usize) -> bool {
        if let Some(state) = &mut self.idempotency
            && state.discard(elements.max(1))
        {
            return true;
        }
        let mut left = elements;
        while let Some((_, group)) = self.groups.0.last_mut() {
            if left == 0 || group.discard(left) {
                return true;
            }
            self.groups.0.pop();
            // `discard` does not report how much it freed, so charge a fixed amount per group.
            left = left.saturating_sub(16);
        }
        self.entries.discard(left.max(1))
    }

    /// As in Valkey, consumer groups are not part of the digest.
    fn digest(&self, digest: &mut ValueDigest) {
        if let Some(state) = &self.idempotency {
            state.digest(digest);
        }
        let (mut name_digits, mut value_digits) = (None, None);
        for entry in self.entries.all() {
            digest.mix(format!("{}.{}", entry.id.ms, entry.id.seq).as_bytes());
            for (name, value) in entry.fields() {
                digest.mix(name.bytes(&mut name_digits));
                digest.mix(value.bytes(&mut value_digits));
            }
        }
    }
}

holdfast_heap::relocate! {
    StreamValue { entries, groups, idempotency }
    StreamGroups { 0 }
}
