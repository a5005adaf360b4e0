//! What happens to a command whose cold value cannot be read.
//!
//! A declared key fails before anything has changed, so its command can wait for a repair. An
//! undeclared key fails in the middle of a script or transaction. Its earlier writes stay, as after
//! any other error at run time.

use crate::connection::ConnId;
use crate::durability;
use crate::executor::Executor;
use holdfast_engine::tier::{ReadError, ReadFailure};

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
