//! Keeps a primary's stream or an append-only file waiting while its cold values are read.

use super::Upstream;
use crate::core::Core;
use crate::persistence::command_stream::Stop;
use crate::persistence::command_stream::prefetch::prefetch_stream;
use holdfast_engine::tier::{ReadError, ReadFailure};
use holdfast_engine::{Mode, Outcome};

/// The maximum number of attempts per command. A read times out after about a second.
const ATTEMPTS_MAX: u32 = 30;

/// Runs `execute`, which writes a command's reply and may read the values that [`awaits_values`]
/// cannot fetch: those of a file's commands, and those of undeclared keys.
///
/// With `may_block`, the command is repeated while the disk stalls. That blocks the thread, and is
/// only for a write that would otherwise be the first to be lost.
///
/// # Errors
/// Fails if a value cannot be read. The command has then changed nothing.
#[inline]
pub(super) fn execute_with_retries(
    core: &mut Core,
    reply: &mut Vec<u8>,
    may_block: bool,
    mut execute: impl FnMut(&mut Core, &mut Vec<u8>) -> Outcome,
) -> Result<Outcome, Box<ReadFailure>> {
    let mut retries = 1..ATTEMPTS_MAX;
    loop {
        reply.clear();
        let outcome = execute(core, reply);
        let is_unread = outcome == Outcome::Failed && reply.starts_with(b"-IOERR ");
        let Some(failure) = is_unread.then(|| core.engine.take_read_failure()).flatten() else {
            return Ok(outcome);
        };
        let is_damaged = matches!(failure.error, ReadError::Damaged(_));
        if is_damaged || !may_block || retries.next().is_none() {
            return Err(Box::new(failure));
        }
    }
}

/// Returns whether a command must wait for its values. `rest` is the stream after it.
/// `has_advanced` says whether any command was executed since the stream last waited.
///
/// # Errors
/// Fails if a value cannot be read. Executing the command would then lose its write.
#[cold]
pub(super) fn awaits_values(
    core: &mut Core,
    db: u16,
    argv: &[&[u8]],
    rest: &[u8],
    has_advanced: bool,
) -> Result<bool, Stop> {
    let Some(entry) = core
        .table
        .find_logged(argv)
        .filter(|it| it.spec.arity_ok(argv.len()))
    else {
        return Ok(false);
    };
    let mut needs = Vec::new();
    core.engine
        .cold_needs(entry.spec, argv, db, 0, Mode::Apply, &mut needs);
    if needs.is_empty() {
        return Ok(false);
    }
    let store = core.tier.store();
    if has_advanced && store.is_some_and(|it| needs.iter().any(|key| !it.is_fetching(&key.cold))) {
        // The executed commands may have used up the budget.
        core.release_prefetched();
    }
    if !core.prefetch_command(db, entry, argv) {
        prefetch_stream(core, db, rest);
        return Ok(true);
    }
    for key in needs {
        core.engine
            .load_cold(key.db, &key.key)
            .map_err(|it| Stop::Unreadable(Box::new(it)))?;
    }
    Ok(false)
}

impl Upstream {
    /// The stream is retried. A durable node repairs the value meanwhile, and a plain one has no
    /// other remedy than a full sync.
    pub(super) fn note_unreadable(&mut self, core: &Core, link: u64, failure: &ReadFailure) {
        let reason = format!("Cannot apply the primary's replication stream: {failure}");
        tracing::error!("{reason}");
        if let Some(up) = self.linked(link) {
            up.failure.set_reason(&reason);
            up.is_garbled |=
                !core.settings.mode.is_durable() && matches!(failure.error, ReadError::Damaged(_));
        }
    }
}
