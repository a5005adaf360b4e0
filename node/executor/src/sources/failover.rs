//! Failover, in which another node replaces this primary, either through `FAILOVER` or by a cluster
//! decision.

use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::migrate::exec::PauseId;
use crate::replica_feed;
use crate::replica_feed::Follower;
use crate::replica_feed::listing::address;
use crate::upstream::cluster::StreamFacts;
use crate::upstream::handover::Target;
use bytes::Bytes;
use holdfast_ids::SlotRanges;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::write;
use std::sync::Arc;

impl Executor {
    /// From now on, publishes this node's replication state to the control thread through `facts`.
    /// A new `facts` is used whenever the primary changes, so that state about the previous
    /// primary's data is not mistaken for state about the new one's.
    pub fn show_stream_in(&mut self, facts: Arc<StreamFacts>) {
        self.following.set_facts(facts);
        self.show_stream();
    }

    /// Publishes this node's replication offset and its readiness to take over, for the cluster
    /// bus. Called at the end of each event loop iteration.
    pub(crate) fn show_stream(&self) {
        let Some(facts) = self.following.facts() else {
            return;
        };
        let has_data = self.followers.is_active();
        let offset = match self.core.follows() {
            true if !has_data => 0,
            // While the append-only file has no base, report the in-memory offset. If the primary
            // is lost, the replica with the highest offset takes over, and the other replicas may
            // have less data than this one.
            true if self.aof.awaits_base(&self.core) => self.following.stream_offset(&self.core),
            true => self.aof.kept_offset(&self.core, &self.following),
            // A Raft follower that has been without a leader for too long serves no reads. Offset 0
            // keeps it from being offered to clients.
            false if self.core.is_cut_off() => 0,
            false => self.core.shard.journal.advertised_offset(),
        };
        let is_incomplete = self.core.follows() && self.following.unapplied(&self.core) > 0;
        facts.show_incomplete(is_incomplete);
        let can_take_over =
            self.following.is_linked() && !is_incomplete && !self.aof.awaits_base(&self.core);
        let is_loading = self.persist.is_loading_kept_file();
        facts.show(offset, has_data, can_take_over, is_loading);
    }

    /// Makes this node a replica, as decided by the cluster. `is_foreign` means that the local data
    /// belongs to another shard, whatever its replication id.
    pub fn follow_in_cluster(&mut self, host: String, port: u16, is_foreign: bool) {
        self.leave_plain_jobs();
        if is_foreign {
            self.followers.drop_followers(&mut self.core);
            self.end_stream();
        }
        self.replica_of(host, port);
    }

    /// Makes this node a primary, as decided by the cluster. `drop_data` discards the data of a
    /// shard that it has left.
    pub fn lead_in_cluster(&mut self, drop_data: bool) {
        self.replica_of_nobody();
        if drop_data {
            self.followers.drop_followers(&mut self.core);
            self.empty_data();
            // Ensure that neither the append-only file nor the RDB file can restore the data.
            self.core.execute_quietly(0, &[b"FLUSHALL"]);
            self.flush_effects();
            self.persistence_on_flushall();
            self.end_stream();
        }
    }

    /// Pauses client writes and the primary's own background writes. Returns the final replication
    /// offset.
    pub fn pause_for_takeover(&mut self, for_ms: u64) -> u64 {
        self.flush_effects();
        let until_ms = self.core.now.mono_ms().saturating_add(for_ms);
        // Writes may already be paused for another internal reason.
        let own = self.pause_of_clients().map(|asked| *asked);
        let asked = own.unwrap_or_else(|| self.core.pause());
        let lost = self.following.take_takeover().map(|(_, lost)| lost);
        if !injected("takeover_without_pause") {
            self.begin_pause(until_ms, false);
        }
        self.following
            .begin_takeover(asked, until_ms, lost.unwrap_or_default());
        self.show_stream();
        self.core.shard.journal.position().0
    }

    /// Ends the takeover pause, after the takeover has completed or been aborted.
    pub fn end_takeover_pause(&mut self) {
        let Some((pause, lost)) = self.following.take_takeover() else {
            return;
        };
        match self.pause_of_clients() {
            // The pause continues for another reason.
            Some(asked) => *asked = pause,
            None => self.core.end_own_pause(pause),
        }
        self.lose_slots(lost);
    }

    /// Ends the takeover pause if it has timed out.
    pub(super) fn takeover_cron(&mut self) {
        if self.following.is_takeover_late(&self.core) {
            self.end_takeover_pause();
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
    pub fn send_setslot(&mut self, argv: &[Bytes]) -> Option<(u64, usize)> {
        if self.following.is_stream_frozen(&self.core) {
            return None;
        }
        let count = self.followers.know_setslot().count();
        let is_online = |(_, f): (_, &Follower)| f.stage == replica_feed::Stage::Online;
        let has_readers = count > 0 || !self.followers.iter().any(is_online);
        if has_readers && self.followers.is_active() {
            self.flush_effects();
            let mut bytes = Vec::new();
            write::command(&mut bytes, argv);
            // Send the command to replicas but not to the append-only file. Replayed from the file
            // later, it could claim a slot that has since moved. See `Executor::how_logged`.
            self.feed_on_as(&bytes, b"");
            // Request acknowledgements in the same turn.
            if count > 0 {
                self.followers.ask_for_acks();
            }
        }
        Some((self.core.shard.journal.position().0, count))
    }

    /// Pauses writes to a slot that a `SETSLOT` may be about to assign to another node, and returns
    /// the slot's key count.
    ///
    /// The pause is identified as this client's [`PauseId::Command`]. Without it, a key written
    /// between this count and the reassignment would be stranded here.
    pub fn last_look(&mut self, slot: u16, client: DeferredToken) -> u64 {
        self.pause_slots(PauseId::Command(client), &SlotRanges::single(slot));
        self.core.keys_in_slot(slot)
    }

    /// Returns whether `CLUSTER FLUSHSLOT` can be replicated as a single command, as in Valkey,
    /// instead of as one deletion per key. All replicas must support it. The Raft log and the
    /// targets of slot migrations never do.
    pub(crate) fn copies_know_flushslot(&self) -> bool {
        self.followers.know_flushslot()
            && !self.core.settings.mode.is_durable()
            && !self.migrate.migrates()
    }

    /// On shutdown of a primary, tells its replicas which of them should take over immediately.
    pub(crate) fn leave_slots_to_replica(&mut self) {
        if self.core.shard.routing.is_none()
            || self.core.settings.mode.is_durable()
            || self.core.follows()
        {
            return;
        }
        if self.migrate.awaits_claim(&self.core) {
            tracing::info!("Unable to perform auto failover on shutdown since slots are moving.");
            return;
        }
        let Some(best) = self.followers.choose_successor(&self.core) else {
            return;
        };
        tracing::info!("Perform auto failover to replica {best} on shutdown.");
        let best = best.to_string();
        // No pending write may enter the stream after the failover command.
        self.begin_pause(u64::MAX, false);
        self.append_to_stream(&[
            b"CLUSTER",
            b"FAILOVER",
            b"FORCE",
            b"REPLICAID",
            best.as_bytes(),
        ]);
    }

    /// Starts a `FAILOVER` to `target`, or to any replica.
    pub(crate) fn begin_handover(
        &mut self,
        target: Option<Target>,
        timeout_ms: Option<u64>,
        is_forced: bool,
    ) {
        let pause = self.core.pause();
        self.begin_pause(u64::MAX, false);
        self.following
            .begin_handover(&self.core, target, timeout_ms, is_forced, pause);
        self.followers.ask_for_acks();
    }

    /// Aborts the `FAILOVER`. Returns `false` if none is in progress.
    pub(crate) fn abort_handover(&mut self, reason: &str) -> bool {
        let Some(handover) = self.following.handover() else {
            return false;
        };
        tracing::info!("FAILOVER to {} aborted: {reason}", handover.name());
        if handover.is_under_way() {
            self.replica_of_nobody();
        }
        self.following.end_handover(&mut self.core);
        true
    }

    /// Completes the `FAILOVER` once the target has become primary.
    pub(super) fn on_handed_over(&mut self) {
        if self.following.hands_over() {
            self.unblock_for_replica();
            self.following.end_handover(&mut self.core);
        }
    }

    /// Advances the `FAILOVER` once a target has caught up or the timeout has expired.
    pub(super) fn handover_cron(&mut self) {
        let Some(handover) = self.following.handover().filter(|h| !h.is_under_way()) else {
            return;
        };
        let is_late = handover.is_late(self.core.now.mono_ms());
        if is_late && !handover.is_forced() {
            self.abort_handover("Replica never caught up before timeout");
            return;
        }
        // Include this turn's writes.
        self.flush_effects();
        let end = self.core.shard.journal.position().0;
        // Consider only online replicas. One that is still loading has acknowledged offset 0, which
        // could equal the end of the stream.
        let online = self
            .followers
            .iter()
            .filter(|(id, _)| self.followers.is_online(*id));
        let level = online.filter(|(_, f)| f.acked == end);
        let level = level.map(|(id, f)| (address(&self.core, id, f), f.port));
        let level: Vec<Target> = level.collect();
        let Some((host, port)) = self.following.choose_target(level, is_late) else {
            return;
        };
        self.replica_of(host, port);
    }
}
