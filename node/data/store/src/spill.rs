//! Writes the values that the engine offers to new segments, as far as the limits allow.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_engine::tier::{Record, SpillSink};
use holdfast_engine::{Engine, ValueRef};
use holdfast_rdb::record::{encode, string_head};

use crate::env::Env;
use crate::space::Space;
use crate::writer::Writer;
use crate::{Settings, Verdict};

/// One segment is filled while the previous one is synced.
const WRITERS_MAX: usize = 2;
const RETRY_MS: u64 = 1000;
/// A failure is forgotten after this time, in case nothing is written that would disprove it.
const FAILURE_MS: u64 = 30_000;
/// A disk that completes no write for this long counts as failing.
const HUNG_MS: u64 = 30_000;
/// A longer interval between steps is a pause of the process, and says nothing about the disk.
const STEP_MS_MAX: u64 = 1000;

/// Why a value was not accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The store will be woken.
    Busy,
    Obstacle(Verdict),
}

/// How many more bytes may spill.
#[derive(Clone, Copy)]
pub(crate) struct Allowance {
    by_capacity: u64,
    by_disk: u64,
    /// Whether `by_disk` is about to change, because of a probe or of cleaning.
    is_provisional: bool,
}

impl Allowance {
    pub fn bytes(self) -> u64 {
        self.by_capacity.min(self.by_disk)
    }
}

#[derive(Default)]
pub(crate) struct Spiller {
    /// Only the last one can be open.
    writers: Vec<Writer>,
    failed_at_ms: Option<u64>,
    /// How long spilling has waited since the disk last completed a write.
    waited_ms: u64,
    watched_at_ms: u64,
    disk_writes: u64,
}

impl Spiller {
    pub fn is_idle(&self) -> bool {
        self.writers.is_empty()
    }

    pub fn is_open(&self) -> bool {
        self.writers.last().is_some_and(|it| !it.is_closed())
    }

    pub fn is_failing(&self) -> bool {
        self.failed_at_ms.is_some()
    }

    pub fn is_hung(&self) -> bool {
        self.waited_ms >= HUNG_MS
    }

    /// Detects a hung disk. Its writers are kept, because new ones would only block more threads.
    pub fn watch(&mut self, env: &Env, refusal: Option<Refusal>) {
        let waits = refusal == Some(Refusal::Busy) || !(self.is_idle() || self.is_open());
        let disk_writes = env.counters.disk_writes.get();
        let elapsed_ms = env.now_ms.saturating_sub(self.watched_at_ms);
        self.waited_ms = match waits && disk_writes == self.disk_writes {
            true => self.waited_ms + elapsed_ms.min(STEP_MS_MAX),
            false => 0,
        };
        (self.watched_at_ms, self.disk_writes) = (env.now_ms, disk_writes);
        if self.is_hung() && self.failed_at_ms.replace(env.now_ms).is_none() {
            tracing::warn!("Cannot move values to disk: it does not respond");
        }
    }

    /// Returns the bytes that are not durable yet.
    pub fn pending_bytes(&self) -> u64 {
        self.writers.iter().map(Writer::bytes).sum()
    }

    pub fn set_urgent(&self, is_urgent: bool) {
        self.writers.iter().for_each(|it| it.set_urgent(is_urgent));
    }

    pub fn close(&mut self) {
        self.writers.iter_mut().for_each(Writer::close);
    }

    /// Returns whether a segment has become durable.
    pub fn poll(&mut self, env: &Env) -> bool {
        let mut is_durable = false;
        self.failed_at_ms
            .take_if(|at| env.now_ms >= *at + FAILURE_MS);
        self.writers.retain_mut(|writer| {
            match writer.poll(env) {
                None => return true,
                Some(Ok(())) => {
                    (is_durable, self.waited_ms) = (true, 0);
                    env.counters.spilled_values.add(writer.records());
                    if self.failed_at_ms.take().is_some() {
                        tracing::info!("Values can be moved to disk again");
                    }
                }
                Some(Err(error)) => {
                    if self.failed_at_ms.replace(env.now_ms).is_none() {
                        tracing::warn!("Cannot move values to disk, retrying: {error}");
                    }
                }
            }
            false
        });
        is_durable
    }

    pub fn allowance(
        &self,
        env: &Env,
        engine: &Engine,
        settings: &Settings,
        space: &Space,
        is_cleaning: bool,
    ) -> Allowance {
        let live = engine.tier_stats().live_bytes();
        let left = |limit: Option<u64>| limit.unwrap_or(u64::MAX).saturating_sub(live);
        let by_size = left(space.capacity_bytes());
        let by_room = space
            .unreserved_bytes(env)
            .saturating_sub(self.pending_bytes());
        Allowance {
            by_capacity: left(settings.capacity()),
            by_disk: if space.is_probed {
                by_size.min(by_room)
            } else {
                0
            },
            is_provisional: !space.is_probed || (is_cleaning && by_room < by_size),
        }
    }

    pub fn sink<'a>(&'a mut self, env: &'a Env, allowance: Allowance) -> Sink<'a> {
        Sink {
            spiller: self,
            env,
            allowance,
            refusal: None,
        }
    }
}

pub(crate) struct Sink<'a> {
    pub spiller: &'a mut Spiller,
    pub env: &'a Env,
    pub allowance: Allowance,
    pub refusal: Option<Refusal>,
}

impl Sink<'_> {
    /// Returns the writer for a record of more than `bytes_min` bytes.
    fn writer(&mut self, bytes_min: u64) -> Result<&mut Writer, Refusal> {
        let spiller = &mut *self.spiller;
        if spiller
            .failed_at_ms
            .is_some_and(|at| self.env.now_ms < at + RETRY_MS)
        {
            return Err(Refusal::Obstacle(Verdict::DiskFull));
        }
        if self.allowance.by_capacity <= bytes_min {
            return Err(Refusal::Obstacle(Verdict::AtCapacity));
        }
        if self.allowance.by_disk <= bytes_min {
            return Err(match self.allowance.is_provisional {
                true => Refusal::Busy,
                false => Refusal::Obstacle(Verdict::DiskFull),
            });
        }
        if !spiller.is_open() && spiller.writers.len() < WRITERS_MAX {
            spiller.writers.push(Writer::new(self.env));
        }
        let last = spiller.writers.last_mut();
        last.filter(|it| !it.is_closed() && it.has_room())
            .ok_or(Refusal::Busy)
    }
}

struct SharedString(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedString {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl SpillSink for Sink<'_> {
    fn append(
        &mut self,
        key: &[u8],
        value: ValueRef<'_>,
        shared: Option<Arc<Vec<u8>>>,
    ) -> Option<Record> {
        let segment_bytes = self.env.segment_bytes;
        let shared_len = shared.as_ref().map_or(0, |it| it.len());
        let writer = match self.writer(shared_len as u64) {
            Ok(writer) => writer,
            Err(refusal) => {
                self.refusal = Some(refusal);
                return None;
            }
        };
        let record = match shared.map(|it| Bytes::from_owner(SharedString(it))) {
            Some(tail) => writer.append(key, |out| string_head(shared_len, out), tail),
            None => writer.append(key, |out| encode(value, out), Bytes::new()),
        };
        if writer.bytes() >= segment_bytes {
            writer.close();
        }
        for left in [&mut self.allowance.by_capacity, &mut self.allowance.by_disk] {
            *left = left.saturating_sub(record.len.into());
        }
        Some(record)
    }
}

#[cfg(all(test, not(madsim)))]
impl Spiller {
    pub fn is_urgent(&self) -> Option<bool> {
        self.writers.last().map(Writer::is_urgent)
    }
}
