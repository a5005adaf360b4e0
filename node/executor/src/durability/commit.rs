//! Releases held replies as the journal commits, and handles them when leadership is lost.
//!
//! A held reply is one that waits in the client's output buffer until the writes that it depends on
//! are committed.

use crate::blocking::BlockedClients;
use crate::connection::forwarded_client::EndReason;
use crate::connection::output::{HeldKind, UNIT_END};
use crate::connection::{ConnId, Connection, State, Wait};
use crate::core::Core;
use crate::durability::large_writes::expire_large_writes;
use crate::executor::Executor;
use crate::forwarding::links::Forwarding;
use crate::journal::JournalPos;
use crate::scripts::Scripts;
use crate::texts::WRITE_LOST;
use crate::{blocking, forwarding};

/// The reply to a write whose outcome is still unknown at the timeout.
const WRITE_LATE: &[u8] =
    b"-UNCERTAIN The write was not confirmed by the quorum in time and may still take effect\r\n";

/// The empty replacement for a pub/sub message that was waiting for a write whose outcome is now
/// unknown. The message is thereby dropped.
const NO_MESSAGE: &[u8] = b"";

impl Executor {
    /// Releases everything that waited for the entries that the journal has just committed.
    pub fn on_commit(&mut self) {
        self.core.shard.leadership.on_quorum_contact();
        let durable = self.core.shard.journal.durable();
        self.core.shard.gate.on_durable(durable);
        track_uncommitted(&mut self.core, &self.scripts);
        self.each_sink(|sink, around| sink.on_durable(durable, around));
        self.core.note_commits(durable);
        note_progress(self);
        release_committed(self);
    }
}

/// Updates the engine's list of keys with uncommitted writes, which this node needs to roll
/// those writes back if it loses the leadership.
pub(crate) fn track_uncommitted(core: &mut Core, scripts: &Scripts) {
    let Some(replica) = core.shard.journal.quorum().map(|it| it.replica()) else {
        return;
    };
    // The writes of an unfinished script or transaction have no journal position yet.
    if scripts.is_paused() || core.fx.is_in_unit() {
        return;
    }
    if replica.serving().is_none() && replica.pending_len() == 0 {
        return core.engine.stop_tracking_uncommitted();
    }
    let executed = replica.position().0 + core.fx.len() as u64;
    core.engine
        .track_uncommitted(executed, replica.committed().0);
}

/// Called when the shard's Raft log has been loaded. Clients wait a limited time for a leader
/// to be known. That time starts now, because this node could not have learned of a leader
/// earlier.
pub(crate) fn end_log_read(ex: &mut Executor) {
    if let Some(journal) = ex.core.shard.journal.quorum_mut() {
        journal.loaded();
    }
    ex.core.shard.leadership.on_log_read(ex.core.now.mono_ms());
    ex.core.warn_of_unseen_database();
    ex.core.wake(Wait::Route);
}

/// On a replica, refreshes the cached state of its contact with a leader. Checking that on
/// every read would be too slow.
///
/// Once the replica refuses reads because it has no leader, blocked clients get an error too,
/// since the write that they wait for may never arrive.
pub(crate) fn watch_leader(ex: &mut Executor) {
    let (now_ms, timeout_ms) = (ex.core.now.mono_ms(), ex.core.settings.node_timeout_ms);
    ex.core
        .shard
        .leadership
        .watch_leader(&*ex.core.shard.journal, now_ms, timeout_ms);
    if !ex.blocked.is_empty() && ex.core.is_cut_off() {
        blocking::rerun_blocked(ex, |_| true);
    }
}

/// Retries parked commands once the wait for a leader has timed out, so that they get an error.
pub(crate) fn watch_election(ex: &mut Executor) {
    let is_unled = !ex.core.leads()
        && !ex
            .core
            .shard
            .leadership
            .expects_leader_soon(ex.core.now.mono_ms());
    if is_unled {
        ex.core.wake(Wait::Route);
    }
}

/// Replaces the pending reply of every uncommitted write with an error. Called when the
/// in-memory state that those writes changed is being discarded.
pub(crate) fn fail_held_writes(ex: &mut Executor) {
    let durable = ex.core.shard.journal.durable();
    // Mark these writes as lost. A new leader will reuse their positions, and `WAIT` would
    // otherwise report them as replicated.
    let mut closed = Vec::new();
    for c in ex.core.conns.iter_mut().filter(|c| c.last_write > durable) {
        c.last_write = JournalPos(u64::MAX);
        closed.extend((c.is_peer_closed() && !c.is_forwarded_client()).then_some(c.conn));
    }
    for id in closed {
        (ex.core).note_dropped(id, "this node was deposed before it could commit them");
    }
    ex.pubsub.drop_lost(|needs, _| needs > durable);
    ex.core.holding.fail(&mut ex.core.conns, |out| {
        out.free_invalidations(|needs, _| needs > durable);
        out.replace(|kind, needs, _| match kind {
            HeldKind::Write if needs > durable => Some(WRITE_LOST),
            HeldKind::Message if needs > durable => Some(NO_MESSAGE),
            _ => None,
        })
    });
    ex.release_held();
}

/// Fails everything that has waited longer than `durability-timeout`: replies waiting for the
/// quorum, large writes waiting for their arguments to be logged, and commands waiting for a
/// migrated slot's new owner.
pub(crate) fn expire_held(ex: &mut Executor) {
    let now = ex.core.now.mono_ms();
    let limit = ex.core.settings.durability_timeout_ms;
    expire_large_writes(ex, limit);
    if ex.migrate.expire_leaving(now, limit) {
        ex.core.wake(Wait::Route);
    }
    // Restart the timeout whenever a part of a large write commits. That shows that the quorum
    // is working, and the entries queued behind that write will commit too.
    let progress_ms = ex.large_writes.progress_ms();
    let late = |since: u64| now.saturating_sub(since.max(progress_ms)) >= limit;
    let durable = ex.core.shard.journal.durable();
    // A running script's messages cannot time out, because its entry is proposed only when it
    // ends.
    let is_lost = |needs: JournalPos, since: u64| needs != UNIT_END && late(since);
    ex.pubsub
        .drop_lost(|needs, since| needs > durable && is_lost(needs, since));
    let holding = ex.core.holding.clients(&ex.core.conns);
    let expired = holding.filter(|c| c.out.held_since_ms().is_some_and(late));
    let expired = expired.map(|c| c.conn).collect();
    return_to_forwarders(&mut ex.core, &mut ex.blocked, expired);
    let mut any = false;
    let unanswered = ex.core.unserved().no_quorum_read;
    ex.core.holding.fail(&mut ex.core.conns, |out| {
        if !out.held_since_ms().is_some_and(late) {
            return 0;
        }
        any = true;
        out.free_invalidations(|_, since| late(since));
        out.replace(|kind, needs, since| match kind {
            HeldKind::Write if late(since) => Some(WRITE_LATE),
            HeldKind::Read if late(since) => Some(unanswered),
            HeldKind::Message if is_lost(needs, since) => Some(NO_MESSAGE),
            _ => None,
        })
    });
    ex.core.note_late_commit(limit);
    if any {
        ex.release_held();
    }
}

/// Of the clients that are about to time out, ends the forwarded ones whose own node waits
/// longer. That node then recovers their commands, here or at the next primary.
fn return_to_forwarders(core: &mut Core, blocked: &mut BlockedClients, clients: Vec<ConnId>) {
    for id in clients {
        let client = core.conns[id].forwarded_client_mut();
        if client.is_some_and(|it| it.waits_longer) {
            forwarding::end_forwarded_client(core, blocked, id, EndReason::Deposed);
        }
    }
}

/// Checks whether this primary has lost contact with its quorum. Such a primary does not step
/// down automatically, although another node may have taken over. So after
/// `durability-timeout`, it fails the clients that are blocked on a key or waiting for a slot.
pub(crate) fn watch_quorum(ex: &mut Executor) {
    ex.core.resume_throttled_writes();
    let now_ms = ex.core.now.mono_ms();
    if !ex
        .core
        .shard
        .leadership
        .watch_quorum(&*ex.core.shard.journal, now_ms)
    {
        return;
    }
    // The stall timer is for a quorum that responds but commits nothing. Reset it while the
    // quorum is unreachable, because the pending entries will commit once it returns.
    ex.core.shard.commits.rest(now_ms);
    if ex.core.quorum_is_silent() {
        let mut blocked = ex.forwarding.all_forwarded_clients();
        let is_blocked = |c: &Connection| matches!(c.state, State::Blocked(_));
        blocked.retain(|id| ex.core.conns.get(*id).is_some_and(is_blocked));
        return_to_forwarders(&mut ex.core, &mut ex.blocked, blocked);
        let error = ex.core.unserved().no_quorum_read;
        ex.blocked.unblock_all(&mut ex.core, error);
        ex.core.reroute_parked();
    }
}

/// Records that the quorum has committed something.
pub(super) fn note_progress(ex: &mut Executor) {
    ex.core.budget.progress_ms = ex.core.now.mono_ms();
    ex.core.shard.commits.rest(ex.core.now.mono_ms());
    // Active expiry may have been throttled until this commit.
    if ex.core.shard.commits.has_many_expired() {
        ex.cron.continue_expiry();
    }
    ex.core.resume_throttled_writes();
}

/// Releases the replies whose writes have committed. Also records how many clients were
/// answered: they are likely to write again at once, so the next log entry may wait briefly for
/// them.
pub(super) fn release_committed(ex: &mut Executor) {
    let durable = ex.core.shard.journal.durable();
    ex.group_commit.time_commit(durable, ex.core.now.mono_us);
    let waited = ex.core.holding.len();
    let forwarded_clients = holding_forwarded_clients(&ex.core, &ex.forwarding);
    ex.release_held();
    let answered = waited.saturating_sub(ex.core.holding.len());
    let has_forwarded_clients =
        forwarded_clients > holding_forwarded_clients(&ex.core, &ex.forwarding) + 1;
    ex.group_commit.on_commit(
        waited,
        answered,
        has_forwarded_clients,
        ex.core.now.mono_ms(),
    );
}

/// Returns the number of forwarded clients that wait for a commit.
fn holding_forwarded_clients(core: &Core, forwarding: &Forwarding) -> usize {
    if forwarding.forwarded_clients() == 0 {
        return 0;
    }
    let clients = core.holding.clients(&core.conns);
    clients.filter(|c| c.is_forwarded_client()).count()
}
