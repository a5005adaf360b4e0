//! Applies the source's records on the mirror's leader, and logs their effects unchanged.
//!
//! An entry holds whole records, so the mirror always has a prefix of the source's log. A large
//! record is logged in parts before it is applied.

use super::cold::{Prefetch, on_unreadable};
use super::{MirrorError, Refusal, Session, must_wait};
use crate::core::Core;
use crate::core::sinks::Piece;
use crate::executor::Executor;
use crate::journal::MIB;
use crate::journal::quorum::PART_BYTES;
use crate::memory::margin;
use crate::replication::replica::logged::has_room_in_log;
use holdfast_engine::{ApplyError, ApplyState, KEYS_EFFECT};
use holdfast_feed::{Batch, Body, Position, Record, SlotChange};
use holdfast_resp::write;
use holdfast_shard::unit::Span;
use holdfast_slot_migration::SlotRecord;
use std::collections::VecDeque;

/// Records are combined into entries of up to this size. A larger record is logged in parts.
const ENTRY_BYTES_MAX: usize = MIB;
/// An entry also ends after this much execution time, because members apply it in one step.
const SLICE_NS: u64 = 2_000_000;
/// The records of an entry get the time of the last one, so this is the precision of a restore.
const ENTRY_SPAN_MS: u64 = 100;
/// Interval at which an idle mirror logs the source's time.
const IDLE_MS: u64 = 3000;
/// Retry delay for a record that failed midway on a cold value. Each failure costs an election.
const UNREADABLE_MS: u64 = 60_000;

/// The part of a [`Batch`] that has not been applied yet.
#[derive(Debug)]
pub struct Records {
    queue: VecDeque<Record>,
    next: Position,
    complete_ms: Option<u64>,
}

impl From<Batch> for Records {
    fn from(batch: Batch) -> Records {
        Records {
            // A commit time can be ahead of the clock, and would overstate what the mirror has.
            queue: batch.with_clock_times().records.into(),
            next: batch.next,
            complete_ms: batch.complete_ms,
        }
    }
}

/// What the link must do next.
#[derive(Debug)]
pub enum Mirrored {
    /// Send the next batch. This one is proposed, but may not be committed yet.
    Done,
    /// Send the rest at once.
    More(Records),
    /// Send the rest after a short delay.
    Later(Records),
    /// Log the slot change that ends at this position, and then send the rest.
    Slots(SlotChange, Position, Records),
}

pub(super) fn advance(
    ex: &mut Executor,
    session: &mut Session,
    mut records: Records,
) -> Result<Mirrored, MirrorError> {
    let reached = session.reached.ok_or(MirrorError::Ended)?;
    let next = records.next;
    let is_repeated = |it: &Record| it.index <= reached.index;
    if next.shard != reached.shard
        || next.index < reached.index
        || records.queue.front().is_some_and(is_repeated)
    {
        return Err(MirrorError::Failed(format!(
            "The source's records do not follow {reached}"
        )));
    }
    if must_wait(ex) {
        return Ok(Mirrored::Later(records));
    }
    let Some(first) = records.queue.front().cloned() else {
        let is_due = ex.core.now.mono_ms() >= session.logged_ms + IDLE_MS;
        if next != reached || is_due && records.complete_ms.is_some() {
            session.log_progress(ex, next, records.complete_ms);
        }
        return Ok(Mirrored::Done);
    };
    let end = first.end(next.shard);
    let effects = match first.body {
        Body::Effects(effects) => effects,
        Body::Slots(change) => {
            // All earlier writes are logged, and the slot records get this time.
            session.complete_ms = first.time_ms.unwrap_or(session.complete_ms);
            records.queue.pop_front();
            return Ok(Mirrored::Slots(change, end, records));
        }
    };
    if let Some(error) = ex.standby.mirror.refusal_of(&ex.core, end) {
        return Err(error.clone());
    }
    if !prepare(ex, session, &records, &effects)? {
        return Ok(Mirrored::Later(records));
    }
    log_entry(ex, session, &mut records)?;
    Ok(match records.queue.is_empty() {
        true => Mirrored::Done,
        false => Mirrored::More(records),
    })
}

/// Returns whether the first of `records`, which has `effects`, can be applied now.
fn prepare(
    ex: &mut Executor,
    session: &mut Session,
    records: &Records,
    effects: &[u8],
) -> Result<bool, MirrorError> {
    let core = &mut ex.core;
    // Prefetched records proceed, because their values cannot spill until then.
    if session.prefetch.is_none() && core.awaits_spilling() {
        return Ok(false);
    }
    // The effects are already in memory, and only the data needs another copy.
    if margin::is_short(core) || core.host.memory_margin() < effects.len() as u64 {
        let may_free = core.engine.pending_free() > 0 || core.shard.journal.in_flight() > 0;
        return may_free.then_some(false).ok_or(MirrorError::Memory);
    }
    if effects.len() > ENTRY_BYTES_MAX && !log_parts(core, session, effects)? {
        return Ok(false);
    }
    if session.prefetch.is_none() && core.engine.has_cold() {
        session.prefetch = Some(Prefetch::start(core, &records.queue));
    }
    session
        .prefetch
        .as_mut()
        .map_or(Ok(true), |it| it.is_ready(ex))
}

/// Proposes as much of a large record as the log accepts, and returns whether that was all.
fn log_parts(core: &mut Core, session: &mut Session, effects: &[u8]) -> Result<bool, MirrorError> {
    session.unit = session
        .unit
        .or_else(|| Some((core.shard.journal.begin_unit()?, 0)));
    let (unit, proposed) = session.unit.as_mut().ok_or(MirrorError::Ended)?;
    for part in effects[*proposed..].chunks(PART_BYTES) {
        if !has_room_in_log(core) || !core.shard.journal.append_part(*unit, part.to_vec()) {
            return Ok(false);
        }
        *proposed += part.len();
    }
    Ok(true)
}

/// Applies the first record, which is prepared, and any further ones that fit into its entry.
fn log_entry(
    ex: &mut Executor,
    session: &mut Session,
    records: &mut Records,
) -> Result<(), MirrorError> {
    let began_ns = ex.core.observer.now_ns();
    let took_ns = |core: &Core| core.observer.now_ns().saturating_sub(began_ns);
    let upto = session.prefetch.as_ref().map_or(u64::MAX, |it| it.upto);
    let (mut state, mut combined, mut large) = (ApplyState::default(), Vec::new(), None);
    let (mut end, mut time_ms, mut count) = (records.next, None, 0);
    let first_ms = records.queue.front().and_then(|it| it.time_ms);
    for record in &records.queue {
        let Body::Effects(effects) = &record.body else {
            break;
        };
        let position = record.end(end.shard);
        if count > 0
            && (large.is_some()
                || combined.len() + effects.len() > ENTRY_BYTES_MAX
                || record.index > upto
                || record.time_ms > first_ms.map(|it| it.saturating_add(ENTRY_SPAN_MS))
                || took_ns(&ex.core) >= SLICE_NS
                || margin::is_short(&ex.core)
                || ex.standby.mirror.refusal_of(&ex.core, position).is_some())
        {
            break;
        }
        // Each record starts in database 0.
        if std::mem::take(&mut state.db) != 0 {
            write::command(&mut combined, &["SELECT", "0"]);
        }
        apply(&mut ex.core, effects, &mut state).map_err(|it| roll_back(ex, position, it))?;
        match session.unit {
            Some(_) => large = Some(effects.clone()),
            None => combined.extend_from_slice(effects),
        }
        (end, time_ms, count) = (position, record.time_ms, count + 1);
    }
    ex.snapshot.cost.add_replay(took_ns(&ex.core));
    session.prefetch.take_if(|it| it.upto <= end.index);
    records.queue.drain(..count);
    if records.queue.is_empty() {
        end = records.next;
    }
    session.attach_progress(&mut ex.core, end, time_ms);
    let unit = session.unit.take().map(|(unit, _)| unit);
    append(ex, large.as_deref().unwrap_or(&combined), unit);
    Ok(())
}

/// Applies effects like a follower, but collects their keys and events like a leader's writes.
fn apply(core: &mut Core, effects: &[u8], state: &mut ApplyState) -> Result<(), ApplyError> {
    std::mem::swap(&mut core.fx, &mut state.fx);
    state.fx.set_enabled(false);
    let applied = core.engine.apply(effects, state, core.now.unix_ms());
    state.fx.set_enabled(true);
    std::mem::swap(&mut core.fx, &mut state.fx);
    applied
}

/// Proposes the entry for applied `effects`. If they were logged in parts, it ends their `unit`.
fn append(ex: &mut Executor, effects: &[u8], unit: Option<u64>) {
    let journal = &mut ex.core.shard.journal;
    if let Some(metadata) = journal.next_metadata() {
        metadata.flushes |= !ex.core.fx.flushed().is_empty();
    }
    // A replica outside the shard may not know the command that carries imported keys.
    if ex.replicas.is_active()
        && journal.slots().is_some_and(|it| !it.hidden().is_empty())
        && effects
            .windows(KEYS_EFFECT.len())
            .any(|it| it == KEYS_EFFECT)
    {
        ex.break_stream();
    }
    let len = effects.len() as u64;
    let spans = [Span::Logged { from: 0, len }];
    ex.write_to_sinks(Piece {
        unit: unit.map(|unit| (unit, &spans[..])),
        ..Piece::new(effects)
    });
    ex.note_background_writes();
}

/// Undoes a partly applied record. The leader resigns with an entry that can never commit, which
/// causes the usual rollback. It remembers the record, so that the shard keeps its next leader.
#[cold]
fn roll_back(ex: &mut Executor, position: Position, cause: ApplyError) -> MirrorError {
    let text = format!("The source's record {position} cannot be applied: {cause}");
    tracing::error!("{text}. Stepping down to roll it back");
    if let Some(journal) = ex.core.shard.journal.quorum()
        && let Some((group, leadership)) = journal.group().zip(journal.replica().serving())
    {
        group.resign(leadership);
    }
    ex.core.fx.propagate_bare(&[b"PING"]);
    ex.flush_effects();
    ex.core.fx.note_flush_all();
    ex.note_background_writes();
    let (error, until_ms) = match cause {
        ApplyError::Unreadable(it) => (
            on_unreadable(ex, &it),
            ex.core.now.mono_ms() + UNREADABLE_MS,
        ),
        _ => (MirrorError::Diverged(text), u64::MAX),
    };
    ex.standby.mirror.refusal = Some(Refusal {
        position,
        error: error.clone(),
        until_ms,
    });
    error
}

pub(super) fn log_slots(
    ex: &mut Executor,
    session: &mut Session,
    mut records: Vec<SlotRecord>,
    position: Option<Position>,
) -> Result<bool, MirrorError> {
    if must_wait(ex) {
        return Ok(false);
    }
    // The position would advance even if the members rejected a record.
    let mut slots = ex
        .core
        .shard
        .journal
        .slots()
        .ok_or(MirrorError::Ended)?
        .clone();
    for record in &records {
        slots.apply(record).map_err(|error| {
            MirrorError::Diverged(format!(
                "The source's slot change cannot be applied: {error}"
            ))
        })?;
    }
    let last = records.pop();
    for record in records {
        ex.core.shard.journal.propose_slots(record);
    }
    match (position.or(session.reached), &last) {
        // Even an unchanged position gives the record the source's time.
        (Some(at), Some(_)) => session.attach_progress(&mut ex.core, at, None),
        (Some(at), None) if position.is_some() => session.log_progress(ex, at, None),
        _ => {}
    }
    let is_proposed = last.is_none_or(|it| ex.core.shard.journal.propose_slots(it));
    is_proposed.then_some(true).ok_or(MirrorError::Ended)
}
