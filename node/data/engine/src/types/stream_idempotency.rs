//! The records with which a stream recognizes a repeated `XADD IDMP`.
//!
//! A record maps a producer's token to the ID of the entry that was added for it. Its age is that
//! of the ID. Lookups ignore expired records, but only [`Idempotency::expire`] removes them. No
//! change depends on a clock, so nodes that apply the same effects hold the same records.

use super::limits::TypeLimits;
use super::stream_id::StreamId;
use crate::digest::ValueDigest;
use holdfast_heap::{Mover, Relocate};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// Approximate memory usage of a record and of a producer, excluding the token and the name.
const RECORD_BYTES: usize = 128;
const PRODUCER_BYTES: usize = 704;

/// How much a stream remembers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The lifetime of a record.
    pub seconds: u32,
    /// The maximum number of records per producer.
    pub records: u32,
}

impl Retention {
    pub const DEFAULT: Retention = Retention {
        seconds: 100,
        records: 100,
    };
    pub const MAX: Retention = Retention {
        seconds: 86_400,
        records: 10_000,
    };

    /// Returns `None` if a value is out of range.
    pub fn new(seconds: u64, records: u64) -> Option<Retention> {
        let within = |n, max| u32::try_from(n).ok().filter(|n| (1..=max).contains(n));
        Some(Retention {
            seconds: within(seconds, Self::MAX.seconds)?,
            records: within(records, Self::MAX.records)?,
        })
    }

    /// Returns the retention of a stream that has none of its own.
    pub fn configured(limits: &TypeLimits) -> Retention {
        Retention {
            seconds: limits.stream_idmp_seconds,
            records: limits.stream_idmp_records,
        }
    }
}

/// A producer's identifier for one message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token {
    /// Decides nearly all comparisons without reading the bytes.
    hash: u64,
    bytes: Arc<[u8]>,
}

impl Token {
    pub fn new(bytes: &[u8]) -> Token {
        Token {
            hash: xxh3_64(bytes),
            bytes: bytes.into(),
        }
    }

    /// Derives the token of `IDMPAUTO` from alternating fields and values, whatever the order of
    /// the pairs. It equals the token that Redis 8.8 stores, so records stay valid after a move.
    pub fn of_content(pairs: &[&[u8]]) -> Token {
        let (mut sum, mut xor) = ([0u64; 2], [0u64; 2]);
        let mut text = smallvec::SmallVec::<u8, 256>::new();
        for [field, value] in pairs.as_chunks().0 {
            text.clear();
            text.extend_from_slice_copy(field);
            text.extend_from_slice_copy(&(field.len() as u64).to_le_bytes());
            text.extend_from_slice_copy(value);
            let hash = xxh3_128(&text);
            for (i, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
                sum[i] = sum[i].wrapping_add(half);
                xor[i] ^= half;
            }
        }
        let halves = [0, 1].map(|i| (sum[i] ^ xor[1 - i].rotate_left(1)).to_le_bytes());
        Token::new(halves.as_flattened())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// The records of one producer, oldest first.
pub type Records = VecDeque<(Token, StreamId)>;

#[derive(Clone, Debug)]
struct Producer {
    name: Arc<[u8]>,
    /// Never empty between operations.
    records: Records,
    ids: BTreeMap<Token, StreamId>,
}

impl Producer {
    fn oldest_ms(&self) -> Option<u64> {
        self.records.front().map(|(_, id)| id.ms)
    }

    fn count_before(&self, horizon_ms: u64) -> usize {
        self.records.partition_point(|(_, id)| id.ms < horizon_ms)
    }
}

/// The deduplication state of a stream.
#[derive(Clone, Debug)]
pub struct Idempotency {
    retention: Retention,
    /// The number of records ever added.
    pub added: u64,
    /// The number of repeated calls ever detected.
    pub duplicates: u64,
    producers: BTreeMap<Arc<[u8]>, Producer>,
    /// The producers, ordered by the time of their oldest record.
    by_age: BTreeSet<(u64, Arc<[u8]>)>,
    records: usize,
    /// The total length of all names and tokens.
    text_bytes: usize,
}

impl Idempotency {
    pub fn new(retention: Retention) -> Idempotency {
        Idempotency {
            retention,
            added: 0,
            duplicates: 0,
            producers: BTreeMap::new(),
            by_age: BTreeSet::new(),
            records: 0,
            text_bytes: 0,
        }
    }

    pub fn retention(&self) -> Retention {
        self.retention
    }

    /// Returns the number of stored records, including expired ones.
    pub fn records_len(&self) -> usize {
        self.records
    }

    /// Iterates over the producers in name order.
    pub fn producers(&self) -> impl ExactSizeIterator<Item = (&[u8], &Records)> {
        self.producers.values().map(|p| (&*p.name, &p.records))
    }

    /// Returns the time before which records have expired.
    pub(super) fn horizon_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(u64::from(self.retention.seconds) * 1000)
    }

    pub(super) fn has_records_before(&self, time_ms: u64) -> bool {
        self.by_age.first().is_some_and(|(ms, _)| *ms < time_ms)
    }

    /// Returns the ID in a record that has not expired.
    pub(super) fn find(&self, producer: &[u8], token: &Token, now_ms: u64) -> Option<StreamId> {
        let id = *self.producers.get(producer)?.ids.get(token)?;
        (id.ms >= self.horizon_ms(now_ms)).then_some(id)
    }

    /// Counts the producers and the records that have not expired.
    pub(super) fn tracked(&self, now_ms: u64) -> (usize, usize) {
        let horizon_ms = self.horizon_ms(now_ms);
        let (mut producers, mut records) = (self.producers.len(), self.records);
        for (_, name) in self.by_age.iter().take_while(|(ms, _)| *ms < horizon_ms) {
            let producer = &self.producers[name];
            let expired = producer.count_before(horizon_ms);
            producers -= usize::from(expired == producer.records.len());
            records -= expired;
        }
        (producers, records)
    }

    /// Adds a record. It replaces the one with the same token, or else the producer's oldest if the
    /// producer is at its limit.
    pub fn insert(&mut self, name: &[u8], token: Token, id: StreamId) {
        let producer = match self.producers.get_mut(name) {
            Some(producer) => producer,
            None => {
                self.text_bytes += name.len();
                let name: Arc<[u8]> = name.into();
                self.producers.entry(name.clone()).or_insert(Producer {
                    name,
                    records: Records::new(),
                    ids: BTreeMap::new(),
                })
            }
        };
        let before = producer.oldest_ms();
        let Producer { records, ids, .. } = producer;
        let replaced = match ids.insert(token.clone(), id) {
            Some(old) => {
                let from = records.partition_point(|(_, other)| *other < old);
                let at = records.range(from..).position(|(other, _)| *other == token);
                at.and_then(|at| records.remove(from + at))
            }
            None if records.len() < self.retention.records as usize => None,
            None => records.pop_front().inspect(|(oldest, _)| {
                ids.remove(oldest);
            }),
        };
        self.text_bytes += token.bytes.len();
        match replaced {
            Some((old, _)) => self.text_bytes -= old.bytes.len(),
            None => self.records += 1,
        }
        if records.back().is_none_or(|(_, last)| *last <= id) {
            records.push_back((token, id));
        } else {
            let at = records.partition_point(|(_, other)| *other <= id);
            records.insert(at, (token, id));
        }
        let after = producer.oldest_ms();
        if after != before {
            let place = |ms| (ms, producer.name.clone());
            if let Some(ms) = before {
                self.by_age.remove(&place(ms));
            }
            self.by_age.extend(after.map(place));
        }
    }

    /// Removes up to `limit` records from before `horizon_ms`.
    pub(super) fn expire(&mut self, horizon_ms: u64, mut limit: usize) {
        while limit > 0 && self.has_records_before(horizon_ms) {
            limit -= self.shorten_oldest(|producer| producer.count_before(horizon_ms).min(limit));
        }
    }

    /// Frees up to `limit` records. Returns `true` if more remain.
    pub(super) fn discard(&mut self, mut limit: usize) -> bool {
        while limit > 0 && self.records > 0 {
            limit -= self.shorten_oldest(|producer| producer.records.len().min(limit));
        }
        self.records > 0
    }

    /// Removes the first `count` records of the producer that has the oldest one, and returns that
    /// count.
    fn shorten_oldest(&mut self, count: impl FnOnce(&Producer) -> usize) -> usize {
        let oldest = self.by_age.pop_first();
        let Some(producer) = oldest.and_then(|(_, name)| self.producers.get_mut(&name)) else {
            unreachable!("every producer is indexed by age");
        };
        let (count, name) = (count(producer), producer.name.clone());
        for (token, _) in producer.records.drain(..count) {
            producer.ids.remove(&token);
            self.text_bytes -= token.bytes.len();
        }
        self.records -= count;
        if let Some(ms) = producer.oldest_ms() {
            self.by_age.insert((ms, name));
        } else {
            self.text_bytes -= name.len();
            self.producers.remove(&name);
        }
        count
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>()
            + self.producers.len() * PRODUCER_BYTES
            + self.records * RECORD_BYTES
            + self.text_bytes
    }

    pub(super) fn digest(&self, digest: &mut ValueDigest) {
        // Every stream from Redis has limits. An ordinary one must have the same digest as there.
        let counts = (self.records, self.added, self.duplicates);
        if self.retention == Retention::DEFAULT && counts == (0, 0, 0) {
            return;
        }
        let Retention { seconds, records } = self.retention;
        digest.mix(format!("{seconds} {records} {} {}", self.added, self.duplicates).as_bytes());
        for (name, records) in self.producers() {
            digest.mix(name);
            for (token, id) in records {
                digest.mix(token.bytes());
                digest.mix(&id.to_bytes());
            }
        }
    }
}

impl Relocate for Idempotency {
    fn relocate(&mut self, mover: &mut Mover) {
        // Tokens and names have several owners, so they do not move. The retention bounds their
        // number.
        if !mover.unshares() {
            return;
        }
        self.by_age.clear();
        for mut it in std::mem::take(&mut self.producers).into_values() {
            it.name.relocate(mover);
            for (token, _) in &mut it.records {
                token.bytes.relocate(mover);
            }
            it.ids = it.records.iter().cloned().collect();
            self.by_age
                .extend(it.oldest_ms().map(|ms| (ms, it.name.clone())));
            self.producers.insert(it.name.clone(), it);
        }
    }
}
