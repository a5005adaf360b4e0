//! The two points at which tiering delays a client's command.

use super::failures::awaits_repair;
use super::fetches::each_command;
use crate::connection::argv::keep_argv;
use crate::connection::{ConnId, Wait};
use crate::core::tier::record_id;
use crate::executor::Executor;
use crate::memory::{margin, spilling};
use crate::table::Entry;
use holdfast_engine::tier::{ColdKey, UNREADABLE};
use holdfast_engine::{CmdError, Flags, Mode};
use holdfast_resp::UNCHECKED_BYTES;
use std::collections::BTreeSet;
use std::ops::ControlFlow::{self, Break, Continue};

/// After this many fetches, a command reads synchronously. Its values may be moved by cleaning, or
/// freed again while it waits for something else.
const ATTEMPTS_MAX: u32 = 4;

/// Parks a command that may add data while spilling is behind.
pub(crate) fn await_room(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> ControlFlow<()> {
    let waits = margin::may_add_data(&ex.core, id, entry)
        && spilling::holds_writes(ex)
        && ex.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE))
        && !ex.refuses_writes_as_copy()
        && !ex.persist.is_loading()
        // A large write whose arguments are in the log must execute now.
        && ex.large_writes.executing().is_none();
    if !waits {
        return Continue(());
    }
    ex.park(id, Wait::Spill, keep_argv(&ex.core.engine, argv));
    Break(())
}

/// Parks a command, transaction or script that declares cold keys, or rejects it as a whole if one
/// cannot be read. Returns whether it did either.
#[inline(never)]
pub(crate) fn waits_for_values(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    let (core, mut needs) = (&ex.core, Vec::new());
    let mode = match core.settings.import_mode {
        true => Mode::Import,
        false => Mode::Primary,
    };
    let (scope, now_ms) = ((core.table, core.settings.databases), core.data_time_ms());
    each_command(scope, &core.conns[id], entry, argv, |db, entry, argv| {
        (core.engine).cold_needs(entry.spec, argv, db, now_ms, mode, &mut needs);
    });
    !needs.is_empty()
        && obtain(ex, id, argv, needs).unwrap_or_else(|text| {
            ex.reject(id, entry, text);
            true
        })
}

/// Returns `true` if the command was parked, `false` if its values were read, or else its error.
fn obtain(
    ex: &mut Executor,
    id: ConnId,
    argv: &[&[u8]],
    mut needs: Vec<ColdKey>,
) -> Result<bool, &'static str> {
    needs.sort_unstable_by_key(record_id);
    needs.dedup_by_key(|it| record_id(it));
    // Both the record and the decoded value must fit.
    let bytes: u64 = needs.iter().map(|it| u64::from(it.cold.len)).sum();
    if bytes > UNCHECKED_BYTES as u64 && 2 * bytes > ex.core.host.memory_room() {
        return Err(CmdError::NO_MEMORY_TEXT);
    }
    let may_wait = ex.large_writes.executing().is_none();
    let (mut attempts, mut failures) = (0, Vec::new());
    if let Some(waiter) = ex.fetches.waiters.get_mut(&id) {
        if waiter.has_timed_out {
            return Err(UNREADABLE);
        }
        (attempts, failures) = (waiter.attempts, std::mem::take(&mut waiter.failures));
        let needed: BTreeSet<_> = needs.iter().map(record_id).collect();
        failures.retain(|it| needed.contains(&record_id(&it.key)));
    }
    if failures.is_empty() {
        if may_wait && attempts < ATTEMPTS_MAX {
            ex.fetches.park(&mut ex.core, id, argv);
            return Ok(true);
        }
        let engine = &mut ex.core.engine;
        match (needs.iter()).try_for_each(|it| engine.load_cold(it.db, &it.key)) {
            Ok(()) => return Ok(false),
            Err(failure) => failures.push(failure),
        }
    }
    if !may_wait || !awaits_repair(ex, id, &failures) {
        return Err(UNREADABLE);
    }
    ex.park(id, Wait::Repair, keep_argv(&ex.core.engine, argv));
    Ok(true)
}
