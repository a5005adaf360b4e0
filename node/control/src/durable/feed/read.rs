//! Turns committed entries into records.

use super::admission::{READING_BYTES, admit, try_admit};
use super::positions::{STEP_BYTES, rebuilt};
use super::slots::{Span, outcome};
use super::{Feed, POLL, Result, try_again, unreadable};
use bytes::Bytes;
use holdfast_executor::core::reader_memory::Charge;
use holdfast_executor::durability::exec::payload_bytes;
use holdfast_feed::{
    BLOCK_MS_MAX, Batch, Body, ClockNote, FeedError, Position, READ_BYTES_MAX, Read, Record, Start,
};
use holdfast_raft_log::Committed;
use holdfast_shard::entry::{self, Entry};
use holdfast_shard::replica::Replica;
use holdfast_shard::unit;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use holdfast_standby::{Action, Progress, Role};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

/// Longer than the interval at which an idle mirror logs its progress, and shorter than an
/// archiver's timeout for a read.
const SOURCE_WAIT: Duration = Duration::from_secs(4);

/// Entries without a record are read but not sent, so only a fraction of their size counts. At full
/// weight, a unit and its parts would halve what a distant reader receives per round trip.
const SKIPPED_DIVISOR: usize = 4;

/// What a read in progress holds of the readers' memory.
struct Share<'a> {
    /// The read gives its permit up before it waits for anything else.
    permit: Option<SemaphorePermit<'a>>,
    /// Whether the read has reached a unit. Its permit is then that for large reads. It keeps that
    /// to the end, since waiting for more memory could deadlock.
    is_large: bool,
    /// The charge for the batch's records.
    charge: Charge,
}

/// Returns what an entry's commit time does not show of the shard's clock.
fn clock_note(index: u64, Entry { metadata, .. }: &Entry) -> Option<ClockNote> {
    metadata.clock_ms.or(metadata.jumped_from_ms)?;
    Some(ClockNote {
        index,
        time_ms: metadata.clock_ms.or(metadata.time_ms)?,
        jumped_from_ms: metadata.jumped_from_ms,
    })
}

impl Feed {
    /// Reads one batch. A wait also ends when the leadership changes, so that the reader can move
    /// to the new primary.
    pub async fn read(&self, read: Read) -> Result<(Batch, Charge)> {
        let next = self.resolve(read.start).await?;
        let mut span = self.span_at(next.index).await?;
        let mut batch = Batch {
            slots: span.slots.clone(),
            records: Vec::new(),
            next,
            has_more: false,
            complete_ms: None,
            clocks: Vec::new(),
        };
        let mut budget = read.bytes.min(READ_BYTES_MAX);
        let (mut applied, mut leadership) = (self.group.applied(), self.group.leadership());
        let initial = leadership.get();
        let mut deadline = pin!(sleep(Duration::from_millis(
            read.block_ms.min(BLOCK_MS_MAX)
        )));
        let mut waits = read.block_ms > 0;
        loop {
            self.shard.readers.hold(batch.next.index);
            // Order matters: the lease shows that no other node has acknowledged a write by this
            // time, and this node's acknowledged writes are then all applied.
            let now_ms = self.now_ms();
            let verified_ms = self.has_lease().then_some(now_ms);
            let last = self.applied()?;
            let mut share = Share {
                permit: None,
                is_large: false,
                charge: self.pools.ordinary.charge(0),
            };
            while batch.next.index < last && budget > 0 {
                if share.permit.is_none() {
                    let pool = match share.is_large {
                        true => &self.pools.large,
                        false => &self.pools.ordinary,
                    };
                    share.permit = Some(admit(pool).await);
                }
                let may_skip = read.start == Start::First;
                budget = self
                    .step(&mut batch, &mut span, &mut share, last, budget, may_skip)
                    .await?;
                if batch.next.index < last {
                    yield_now().await;
                }
            }
            batch.has_more = batch.next.index < last;
            batch.complete_ms = verified_ms.filter(|_| !batch.has_more);
            if !waits || budget == 0 || !batch.records.is_empty() {
                self.shard.readers.remember(span);
                return Ok((batch, share.charge));
            }
            drop(share);
            waits = tokio::select! {
                biased;
                () = &mut deadline => false,
                _ = leadership.wait_for(|it| *it != initial) => false,
                more = applied.wait_for(|it| *it > Some(last)) => more.is_ok(),
            };
        }
    }

    /// Reads one batch of a standby's mirror. A progress marker must also cover the writes that the
    /// source has acknowledged, so a read that reaches the end of the log waits for those.
    pub async fn read_mirror(&self, mut read: Read) -> Result<(Batch, Charge)> {
        // Both reads must begin at the same entry.
        if read.start == Start::Last {
            read.start = Start::At(self.resolve(Start::Last).await?);
        }
        let asked_ms = match self.read(read).await? {
            (
                Batch {
                    complete_ms: Some(ms),
                    ..
                },
                _,
            ) => ms,
            unmarked => return Ok(unmarked),
        };
        let source_ms = timeout(SOURCE_WAIT, self.await_source(asked_ms))
            .await
            .map_err(|_| try_again("This standby is not up to date. See 'holdfast status'"))??;
        let (mut batch, charge) = self
            .read(Read {
                block_ms: 0,
                ..read
            })
            .await?;
        batch.complete_ms = batch.complete_ms.min(Some(source_ms));
        Ok((batch, charge))
    }

    /// Waits until the applied log has the source's writes up to `time_ms`. Returns the time up to
    /// which it then has them.
    async fn await_source(&self, time_ms: u64) -> Result<u64> {
        let progress = |it: &Replica| match it.pairing()?.role {
            Role::Mirror(Progress::At { complete_ms, .. }) => {
                Some((it.last_applied()?.index, complete_ms))
            }
            _ => None,
        };
        loop {
            let (index, source_ms) = (self.with_replica(0, progress).await?)
                .ok_or_else(|| try_again("The standby's role has changed"))?;
            if source_ms >= time_ms {
                return self.reach(index).await.map(|()| source_ms);
            }
            sleep(POLL).await;
        }
    }

    /// Returns the end of the entry before the first one to read.
    async fn resolve(&self, start: Start) -> Result<Position> {
        match start {
            Start::First => self.first().await,
            Start::Last => self.end_of(self.applied()?).await,
            Start::At(position) => {
                self.validate(position).await?;
                match position.place {
                    Position::END => Ok(position),
                    // Entry 0 is a membership, and has no record.
                    _ => self.end_of(position.index.saturating_sub(1)).await,
                }
            }
        }
    }

    /// Adds some of the entries up to `last` to the batch, and returns the remaining budget.
    ///
    /// The log may begin in the middle of a unit. With `may_skip`, the batch restarts after that
    /// unit instead of failing.
    async fn step<'a>(
        &'a self,
        batch: &mut Batch,
        span: &mut Span,
        share: &mut Share<'a>,
        last: u64,
        mut budget: u64,
        may_skip: bool,
    ) -> Result<u64> {
        let mut reading = self.pools.ordinary.charge(READING_BYTES);
        let entries = self
            .entries(batch.next.index + 1, last, budget.min(STEP_BYTES))
            .await?;
        reading.set(
            entries
                .iter()
                .map(|it| size_of::<Committed>() + payload_bytes(it))
                .sum(),
        );
        for entry in entries {
            let decoded = self.decode(&entry)?;
            let mut may_defer = false;
            if let Some(entry::Body::Unit { pieces, .. }) = decoded.as_ref().map(|it| &it.body) {
                // A unit that takes long, has to wait or fails is left to the next batch, unless
                // this one is empty or may have to restart after the unit.
                may_defer = !may_skip && !batch.records.is_empty();
                if may_defer && unit::len_of(pieces) > READ_BYTES_MAX {
                    return Ok(0);
                }
                if !std::mem::replace(&mut share.is_large, true) {
                    share.permit = try_admit(&self.pools.large);
                }
                if share.permit.is_none() {
                    return Ok(if may_defer { 0 } else { budget });
                }
            }
            let note = decoded.as_ref().and_then(|it| clock_note(entry.index, it));
            let record = match self.record(&entry, decoded, &span.slots, share).await {
                Err(FeedError::TooOld(_)) if may_skip => {
                    batch.records.clear();
                    batch.clocks.clear();
                    share.charge.set(0);
                    batch.slots = span.slots.clone();
                    None
                }
                Err(_) if may_defer => return Ok(0),
                record => record?,
            };
            let bytes = match record.as_ref().map(|it| &it.body) {
                Some(Body::Effects(effects)) => effects.len(),
                Some(Body::Slots(change)) => {
                    self.shard.readers.remember(span.clone());
                    *span = Span {
                        from: entry.index,
                        to: entry.index,
                        slots: change.state.clone(),
                    };
                    // A record for thousands of slots takes milliseconds to apply.
                    yield_now().await;
                    let bytes = size_of::<ShardSlots>() + change.state.encode().len();
                    share.charge.set(share.charge.bytes() + bytes);
                    bytes
                }
                // A read that may skip has to find out where the log really begins.
                None if may_skip => 0,
                None => payload_bytes(&entry) / SKIPPED_DIVISOR,
            };
            let note = note.filter(|it| record.is_some() || it.jumped_from_ms.is_some());
            batch.clocks.extend(note);
            batch.records.extend(record);
            batch.next = self.position(entry.id());
            span.to = span.to.max(entry.index);
            budget = budget.saturating_sub((bytes + Record::HEADER_BYTES) as u64);
            if budget == 0 {
                break;
            }
        }
        Ok(budget)
    }

    /// Returns `None` for Raft's own entries.
    pub fn decode(&self, entry: &Committed) -> Result<Option<Entry>> {
        let decode = |payload| Entry::decode(payload, self.shard.knows).map_err(unreadable);
        entry.payload.clone().map(decode).transpose()
    }

    /// Returns the record of an entry, if it changed anything. `slots` is the state before it.
    async fn record(
        &self,
        entry: &Committed,
        decoded: Option<Entry>,
        slots: &ShardSlots,
        share: &mut Share<'_>,
    ) -> Result<Option<Record>> {
        let Some(Entry { body, metadata, .. }) = decoded else {
            return Ok(None);
        };
        let index = entry.index;
        if let Some(Action::Reset { .. }) = metadata.standby.as_ref().map(|it| &it.action) {
            return Err(rebuilt(index));
        }
        let body = match body {
            entry::Body::Effects(_) | entry::Body::Unit { .. }
                if self.shard.skipped.contains(&index) =>
            {
                None
            }
            entry::Body::Effects(effects) => {
                share.charge.set(share.charge.bytes() + effects.len());
                // A slice would keep the whole buffer of the disk read alive.
                (!effects.is_empty()).then(|| Body::Effects(Bytes::copy_from_slice(&effects)))
            }
            entry::Body::Unit { unit, pieces } => {
                let (effects, charge) = self
                    .assemble(entry.id(), unit, pieces, metadata.parts_len)
                    .await?;
                share.charge = charge.another(share.charge.bytes() + charge.bytes());
                Some(Body::Effects(effects))
            }
            entry::Body::Record(SlotRecord::Rebuilt) => return Err(rebuilt(index)),
            entry::Body::Record(record) => outcome(slots, &record).map(Body::Slots),
            entry::Body::Part { .. } | entry::Body::Abort(_) | entry::Body::Raise(_) => None,
        };
        let Some(body) = body else {
            return Ok(None);
        };
        share
            .charge
            .set(share.charge.bytes() + 2 * size_of::<Record>() + metadata.causes.len());
        Ok(Some(Record {
            index,
            tag: self.position(entry.id()).tag,
            time_ms: metadata.write_time_ms(),
            body,
            causes: Bytes::copy_from_slice(&metadata.causes),
        }))
    }
}
