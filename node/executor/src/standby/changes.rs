//! Proposes changes of the pairing one at a time, and answers them after the commit.
//!
//! A change is proposed at the end of a turn, when no command, transaction or script is running.

use super::{mirror, on_log_change, reset};
use crate::blocking;
use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::migration::exec::PauseId;
use crate::migration::slots::has_pending_records;
use holdfast_shard::replica::ChangeId;
use holdfast_standby::{Action, Change, Refusal};
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// Changes accumulate only while the shard cannot commit.
const QUEUED_MAX: usize = 16;

/// The recipient of a change's outcome.
pub(super) enum Waiter {
    Client(DeferredToken),
    Control(oneshot::Sender<Result<(), String>>),
    /// The peer's next report repeats the change if necessary.
    Nobody,
}

#[derive(Default)]
pub(super) struct Changes {
    queue: VecDeque<(Change, Waiter)>,
    /// With the monotonic time of the proposal.
    proposed: Option<(ChangeId, Waiter, u64)>,
}

impl Changes {
    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= QUEUED_MAX
    }
}

/// Queues a change. If the queue is full, it drops the waiter instead.
pub(super) fn submit(ex: &mut Executor, change: Change, waiter: Waiter) {
    if !ex.standby.changes.is_full() {
        ex.standby.changes.queue.push_back((change, waiter));
        ex.core.budget.needs_turn = true;
    }
}

/// Does the work that is due at the end of a turn.
#[inline]
pub(crate) fn advance(ex: &mut Executor, is_cron_due: bool) {
    let changes = &ex.standby.changes;
    if is_cron_due || changes.proposed.is_some() || !changes.queue.is_empty() {
        advance_changes(ex);
    }
}

#[cold]
fn advance_changes(ex: &mut Executor) {
    let now_ms = ex.core.now.mono_ms();
    if let Some((id, _, since_ms)) = ex.standby.changes.proposed {
        let journal = ex.core.shard.journal.quorum();
        let is_late = now_ms.saturating_sub(since_ms) >= ex.core.settings.durability_timeout_ms;
        let outcome = match journal.and_then(|it| it.replica().change_outcome(id)) {
            Some(outcome) => outcome,
            None if is_late => Err(Refusal::NotLeader),
            None => return,
        };
        if let Some((_, waiter, _)) = ex.standby.changes.proposed.take() {
            answer(ex, waiter, outcome);
        }
    }
    // An answer resumes its client, which may start a script.
    while !ex.scripts.is_paused() && !ex.blocked.is_serving() {
        let Some((change, waiter)) = ex.standby.changes.queue.pop_front() else {
            return reset::advance(ex);
        };
        match propose(ex, change) {
            Ok(id) => {
                ex.standby.changes.proposed = Some((id, waiter, now_ms));
                return;
            }
            Err(refusal) => answer(ex, waiter, Err(refusal)),
        }
    }
}

fn answer(ex: &mut Executor, waiter: Waiter, outcome: Result<(), Refusal>) {
    match waiter {
        Waiter::Client(token) => {
            let reply = outcome.map_or_else(|it| format!("-{it}\r\n"), |()| "+OK\r\n".into());
            ex.on_deferred_reply(token.conn, token.seq, reply.as_bytes());
        }
        Waiter::Control(to) => drop(to.send(outcome.map_err(|it| it.to_string()))),
        Waiter::Nobody => {}
    }
}

/// Returns whether this node leads, and is neither handing over nor dissolving its shard.
pub(super) fn may_propose(ex: &Executor) -> bool {
    let journal = &ex.core.shard.journal;
    ex.core.leads()
        && journal.serving().is_some()
        && journal.refusal(false).is_none()
        && !ex.migrate.is_paused_for(PauseId::HandOver)
        && !ex.migrate.is_paused_for(PauseId::End)
}

/// Checks `change` against the log, and against the state that is not committed yet.
fn check(ex: &Executor, change: &Change) -> Result<(), Refusal> {
    let core = &ex.core;
    let journal = core.shard.journal.quorum().filter(|_| may_propose(ex));
    let replica = journal.ok_or(Refusal::NotLeader)?.replica();
    replica.check_change(change)?;
    match change.action {
        _ if core.role().has_primary() => Err(Refusal::Replicating),
        Action::Pair { .. } | Action::Demote if has_pending_records(core) => {
            Err(Refusal::OpenMoves)
        }
        Action::Reset { replace: false, .. } if mirror::has_data(core) => Err(Refusal::HasData),
        Action::Copy if reset::is_running(ex) => Err(Refusal::Busy),
        // A pending entry may complete the copy.
        Action::Remove if core.is_standby_incomplete() && replica.pending_len() > 0 => {
            Err(Refusal::Busy)
        }
        _ => Ok(()),
    }
}

fn propose(ex: &mut Executor, change: Change) -> Result<ChangeId, Refusal> {
    ex.flush_effects();
    check(ex, &change)?;
    match &change.action {
        Action::Reset {
            generation, slots, ..
        } => reset::keep_slots(ex, (change.id, *generation), slots),
        // Clients must not see a part of a snapshot.
        Action::Remove if ex.core.is_standby_incomplete() => reset::delete_data(ex),
        _ => {}
    }
    let was_standby = ex.core.is_standby();
    // External replicas outlast a demotion, because the switchover may be cancelled.
    let ends_stream = matches!(
        change.action,
        Action::Follow { .. }
            | Action::Reset { .. }
            | Action::Fence { .. }
            | Action::FenceDemoted { .. }
    );
    let journal = ex
        .core
        .shard
        .journal
        .quorum_mut()
        .ok_or(Refusal::NotLeader)?;
    let (id, proposal) = journal.replica_mut().propose_change(change)?;
    journal.send(proposal);
    on_log_change(ex);
    if ends_stream {
        ex.break_stream();
    }
    if ex.core.is_standby() && !was_standby {
        // Unlike parked commands and large writes, these would not pass the checks again.
        blocking::rerun_blocked(ex, |_| true);
    }
    Ok(id)
}
