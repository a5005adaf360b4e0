//! Failover, in which another node replaces this primary, either through `FAILOVER` or by a cluster
//! decision. No data is lost, because writes are paused until the successor has caught up.

use crate::connection::Wait;
use crate::core::control::DeferredToken;
use crate::core::current_keys::CurrentKeys;
use crate::core::{Core, Pause};
use crate::executor::Executor;
use crate::migration;
use crate::migration::exec::PauseId;
use crate::replication::primary::listing::address;
use crate::replication::primary::{self, ReplicaConn};
use crate::replication::replica::Upstream;
use crate::replication::replica::cluster::show_stream;
use crate::replication::replica::sync::{replica_of, replica_of_no_one, unblock_for_replica};
use bytes::Bytes;
use holdfast_ids::{SlotRanges, SlotSet};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::write;

/// Host and port of the replica to promote.
pub(crate) type Target = (String, u16);

/// A `FAILOVER` in progress.
#[derive(Debug)]
pub(crate) struct Handover {
    /// `None` selects the first replica to catch up.
    target: Option<Target>,
    until_ms: Option<u64>,
    /// Fail over even if the timeout expires (`FORCE`).
    is_forced: bool,
    /// This node already replicates the target, which has yet to accept the promotion.
    is_under_way: bool,
    /// The failover was forced, so the target may be missing writes.
    is_lossy: bool,
    /// The `CLIENT PAUSE` to restore afterwards.
    pause: Option<Pause>,
}

impl Handover {
    /// Describes the target for log messages.
    pub fn name(&self) -> String {
        match &self.target {
            Some((host, port)) => format!("{host}:{port}"),
            None => "any replica".into(),
        }
    }
}

/// A write pause on the primary while a replica takes over (`CLUSTER FAILOVER`).
#[derive(Debug)]
pub(crate) struct Takeover {
    /// The `CLIENT PAUSE` to restore afterwards.
    pub pause: Option<Pause>,
    until_ms: u64,
    /// Slots lost to other nodes during the pause. Their keys are deleted when it ends, because the
    /// replication offset must not advance during it. If the replica takes over, it deletes these
    /// keys itself.
    lost: SlotSet,
}

impl Upstream {
    /// Whether a `FAILOVER` is in progress on this node.
    pub(crate) fn is_failing_over(&self) -> bool {
        self.handover.is_some()
    }

    /// Whether a replica of this node is running a `CLUSTER FAILOVER`.
    pub(crate) fn is_taken_over(&self) -> bool {
        self.takeover.is_some()
    }

    /// Whether a `FAILOVER` or `CLUSTER FAILOVER` is replacing this primary.
    pub(crate) fn is_being_replaced(&self) -> bool {
        self.is_failing_over() || self.is_taken_over()
    }

    /// Returns the `FAILOVER` state as Valkey names it.
    pub(crate) fn failover_state(&self) -> &'static str {
        match &self.handover {
            None => "no-failover",
            Some(handover) if handover.is_under_way => "failover-in-progress",
            Some(_) => "waiting-for-sync",
        }
    }

    /// While a failover pauses writes, returns the saved `CLIENT PAUSE` state, which is restored
    /// afterwards.
    pub(crate) fn pause_of_clients(&mut self) -> Option<&mut Option<Pause>> {
        match (&mut self.handover, &mut self.takeover) {
            (Some(handover), _) => Some(&mut handover.pause),
            (None, Some(takeover)) => Some(&mut takeover.pause),
            (None, None) => None,
        }
    }

    /// If a replica is taking over from this node, records the lost `slots` for later and returns
    /// `true`.
    pub(crate) fn loses_when_taken_over(&mut self, slots: &SlotSet) -> bool {
        let takeover = self.takeover.as_mut();
        takeover.map(|it| it.lost.extend(slots)).is_some()
    }

    /// Returns whether the target of a `FAILOVER`, now at offset `at`, is missing writes that it
    /// had when it was chosen.
    pub(super) fn is_target_behind(&self, core: &Core, at: u64) -> bool {
        let handover = self.handover.as_deref();
        handover.is_some_and(|handover| !handover.is_lossy) && at < core.shard.journal.position().0
    }
}

/// Pauses client writes and the primary's own background writes. Returns the final replication
/// offset.
pub(crate) fn pause_for_takeover(ex: &mut Executor, for_ms: u64) -> u64 {
    ex.core.expect_flushed();
    let until_ms = ex.core.now.mono_ms().saturating_add(for_ms);
    // Writes may already be paused for another internal reason.
    let own = ex.pause_of_clients().map(|asked| *asked);
    let pause = own.unwrap_or_else(|| ex.core.pause());
    let lost = ex.upstream.takeover.take().map(|it| it.lost);
    if !injected("takeover_without_pause") {
        ex.begin_pause(until_ms, false);
    }
    ex.upstream.takeover = Some(Box::new(Takeover {
        pause,
        until_ms,
        lost: lost.unwrap_or_default(),
    }));
    show_stream(ex);
    ex.core.shard.journal.position().0
}

/// Ends the takeover pause, after the takeover has completed or been aborted.
pub(crate) fn end_takeover_pause(ex: &mut Executor) {
    let Some(takeover) = ex.upstream.takeover.take() else {
        return;
    };
    match ex.pause_of_clients() {
        // The pause continues for another reason.
        Some(asked) => *asked = takeover.pause,
        None => ex.core.end_own_pause(takeover.pause),
    }
    migration::lose_slots(ex, takeover.lost);
}

/// Ends the takeover pause if it has timed out.
pub(super) fn takeover_cron(ex: &mut Executor) {
    if (ex.upstream.takeover.as_ref()).is_some_and(|it| it.until_ms <= ex.core.now.mono_ms()) {
        end_takeover_pause(ex);
    }
}

/// Sends a `CLUSTER SETSLOT` to the replicas before it is executed here, so that a replica that
/// takes over knows about it. Returns the offset that replicas must acknowledge, and the number
/// of online replicas that support the command.
///
/// The command is added to the stream even if no replica is online. A replica could reconnect,
/// resync partially and be elected later, and would otherwise not know which slots are
/// migrating.
///
/// Returns `None` during a failover. The replica that is taking over has been told the final
/// offset and waits to reach exactly that offset, so the stream must not grow.
pub(crate) fn send_setslot(ex: &mut Executor, argv: &[Bytes]) -> Option<(u64, usize)> {
    if ex.upstream.is_stream_frozen(&ex.core) {
        return None;
    }
    let count = ex.replicas.know_setslot().count();
    let is_online = |(_, f): (_, &ReplicaConn)| f.stage == primary::Stage::Online;
    let has_readers = count > 0 || !ex.replicas.iter().any(is_online);
    if has_readers && ex.replicas.is_active() {
        ex.core.expect_flushed();
        let mut bytes = Vec::new();
        write::command(&mut bytes, argv);
        // Send the command to replicas but not to the append-only file. Replayed from the file
        // later, it could claim a slot that has since moved. See `how_logged`.
        ex.feed_on_as(&bytes, b"");
        // Request acknowledgements in the same turn.
        if count > 0 {
            ex.replicas.ask_for_acks();
        }
    }
    Some((ex.core.shard.journal.position().0, count))
}

/// Pauses writes to a slot that a `SETSLOT` may be about to assign to another node, and returns
/// the slot's key count.
///
/// The pause is identified as this client's [`PauseId::Command`]. Without it, a key written
/// between this count and the reassignment would be stranded here.
pub(crate) fn pause_and_count_keys(ex: &mut Executor, slot: u16, client: DeferredToken) -> u64 {
    migration::pause_slots(ex, PauseId::Command(client), &SlotRanges::single(slot));
    // An unknown count must not look like an empty slot.
    CurrentKeys::for_read(ex).map_or(1, |keys| keys.count(slot))
}

/// Returns whether `CLUSTER FLUSHSLOT` can be replicated as a single command, as in Valkey,
/// instead of as one deletion per key. All replicas must support it. The Raft log and the
/// targets of slot migrations never do.
pub(crate) fn replicas_know_flushslot(ex: &Executor) -> bool {
    ex.replicas.know_flushslot() && !ex.core.settings.mode.is_durable() && !ex.migrate.migrates()
}

/// On shutdown of a primary, tells its replicas which of them should take over immediately.
pub(crate) fn leave_slots_to_replica(ex: &mut Executor) {
    if ex.core.shard.routing.is_none() || ex.core.settings.mode.is_durable() || ex.core.follows() {
        return;
    }
    if ex.migrate.awaits_claim(&ex.core) {
        tracing::info!("Unable to perform auto failover on shutdown since slots are moving.");
        return;
    }
    let Some(best) = ex.replicas.choose_successor(&ex.core) else {
        return;
    };
    tracing::info!("Perform auto failover to replica {best} on shutdown.");
    let best = best.to_string();
    // No pending write may enter the stream after the failover command.
    ex.begin_pause(u64::MAX, false);
    let best = best.as_bytes();
    ex.append_to_stream(&[b"CLUSTER", b"FAILOVER", b"FORCE", b"REPLICAID", best]);
}

/// Starts a `FAILOVER` to `target`, or to any replica.
pub(crate) fn begin_handover(
    ex: &mut Executor,
    target: Option<Target>,
    timeout_ms: Option<u64>,
    is_forced: bool,
) {
    let pause = ex.core.pause();
    ex.begin_pause(u64::MAX, false);
    let handover = Handover {
        target,
        until_ms: timeout_ms.map(|ms| ex.core.now.mono_ms().saturating_add(ms)),
        is_forced,
        is_under_way: false,
        is_lossy: false,
        pause,
    };
    tracing::info!("FAILOVER requested to {}.", handover.name());
    ex.upstream.handover = Some(Box::new(handover));
    ex.replicas.ask_for_acks();
}

/// Aborts the `FAILOVER`. Returns `false` if none is in progress.
pub(crate) fn abort_handover(ex: &mut Executor, reason: &str) -> bool {
    let Some(handover) = &ex.upstream.handover else {
        return false;
    };
    tracing::info!("FAILOVER to {} aborted: {reason}", handover.name());
    if handover.is_under_way {
        replica_of_no_one(ex);
    }
    end_handover(ex);
    true
}

/// Completes the `FAILOVER` once the target has become primary.
pub(super) fn on_failover_accepted(ex: &mut Executor) {
    if ex.upstream.is_failing_over() {
        unblock_for_replica(ex);
        end_handover(ex);
    }
}

/// Ends the `FAILOVER` and its write pause.
fn end_handover(ex: &mut Executor) {
    if let Some(handover) = ex.upstream.handover.take() {
        ex.core.end_own_pause(handover.pause);
        ex.core.wake(Wait::Route);
    }
}

/// Advances the `FAILOVER` once a target has caught up or the timeout has expired.
pub(super) fn handover_cron(ex: &mut Executor) {
    let Some(handover) = ex.upstream.handover.as_ref().filter(|h| !h.is_under_way) else {
        return;
    };
    let is_late = (handover.until_ms).is_some_and(|at| at <= ex.core.now.mono_ms());
    if is_late && !handover.is_forced {
        abort_handover(ex, "Replica never caught up before timeout");
        return;
    }
    ex.core.expect_flushed();
    let end = ex.core.shard.journal.position().0;
    // Consider only online replicas. One that is still loading has acknowledged offset 0, which
    // could equal the end of the stream.
    let is_caught_up = |f: &ReplicaConn| f.stage == primary::Stage::Online && f.acked == end;
    let caught_up = ex.replicas.iter().filter(|(_, f)| is_caught_up(f));
    let caught_up: Vec<Target> = caught_up
        .map(|(id, f)| (address(&ex.core, id, f), f.port))
        .collect();
    let Some(handover) = &mut ex.upstream.handover else {
        return;
    };
    let (target, is_forced) = match &handover.target {
        Some(target) if is_late => (Some(target), true),
        Some(target) => (caught_up.iter().find(|known| *known == target), false),
        None => (caught_up.first(), false),
    };
    // If no replica has caught up, just wait. Replicas report their offset every second, and
    // requesting an acknowledgement would advance the stream.
    let Some((host, port)) = target.cloned() else {
        return;
    };
    if is_forced {
        tracing::info!("FAILOVER to {host}:{port} time out exceeded, failing over.");
    } else if !is_late {
        tracing::info!("Failover target {host}:{port} is synced, failing over.");
    }
    (handover.is_under_way, handover.is_lossy) = (true, is_late);
    handover.target = Some((host.clone(), port));
    replica_of(ex, host, port);
}
