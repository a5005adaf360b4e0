//! What happens to a command whose cold value cannot be read.
//!
//! A declared key fails before anything has changed, so its command can wait for a repair. An
//! undeclared key fails in the middle of a script or transaction. If that has written, a durable
//! primary steps down, which rolls the writes back. A plain node keeps and replicates them, as after
//! any other error at run time.

use crate::connection::ConnId;
use crate::durability;
use crate::executor::Executor;
use holdfast_engine::tier::{ReadError, ReadFailure};

/// A primary steps down at most once in this time, and otherwise behaves like a plain node. A client
/// that repeats its script must not keep the shard without a leader.
const STEP_DOWN_MS: u64 = 60_000;

/// Returns whether the value is being repaired.
fn report(ex: &mut Executor, ReadFailure { key, error }: &ReadFailure) -> bool {
    matches!(error, ReadError::Damaged(_))
        && ex.core.settings.mode.is_durable()
        && durability::report_damage(ex, key.db, &key.key)
}

/// Requests the repair of a command's values, and returns whether it should wait for that.
pub(super) fn awaits_repair(ex: &mut Executor, id: ConnId, failures: &[ReadFailure]) -> bool {
    if !failures.iter().all(|it| report(ex, it)) {
        return false;
    }
    let (now_ms, timeout_ms) = (
        ex.core.now.mono_ms(),
        ex.core.settings.durability_timeout_ms,
    );
    let waiter = ex.fetches.waiters.entry(id).or_default();
    let waits = now_ms < *waiter.repair_until_ms.get_or_insert(now_ms + timeout_ms);
    waiter.attempts = 0;
    waits
}

/// Requests a repair if a synchronous read has failed.
pub(super) fn report_failed_read(ex: &mut Executor) {
    if let Some(failure) = ex.core.engine.take_read_failure() {
        report(ex, &failure);
    }
}

/// Handles a data command that has failed in a synchronous read.
#[cold]
pub(crate) fn on_unreadable(ex: &mut Executor) {
    report_failed_read(ex);
    let (core, now_ms) = (&ex.core, ex.core.now.mono_ms());
    if core.is_executing_transaction()
        && core.current.depends().wrote
        && now_ms >= core.tier.next_step_down_ms
        && let Some(journal) = core.shard.journal.quorum()
        && let Some((group, leadership)) = journal.group().zip(journal.replica().serving())
    {
        tracing::warn!("Stepping down to roll back a script or transaction: a value is unreadable");
        group.resign(leadership);
        ex.core.tier.next_step_down_ms = now_ms + STEP_DOWN_MS;
    }
}
