//! Another node takes this primary's place: by `FAILOVER`, or as its cluster decides.

use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::followers;
use crate::followers::Follower;
use crate::followers::shown::address;
use crate::following::cluster::StreamFacts;
use crate::following::handover::Target;
use crate::migrate::exec::PauseId;
use bytes::Bytes;
use holdfast_ids::SlotRanges;
use holdfast_raft_log::planted::planted;
use holdfast_resp::write;
use std::sync::Arc;

impl Executor {
    /// Keeps the control thread informed from now on, there. After a change of the primary it is another place: what was true
    /// of the old data cannot be taken for news of the new ones.
    pub fn show_stream_in(&mut self, facts: Arc<StreamFacts>) {
        self.following.set_facts(facts);
        self.show_stream();
    }

    /// The part of a turn's end that is the cluster's.
    pub(crate) fn show_stream(&self) {
        let Some(facts) = self.following.facts() else {
            return;
        };
        let has_data = self.followers.is_active();
        let offset = match self.core.follows() {
            true if !has_data => 0,
            // If the primary is lost, whoever has the most takes its place. Other replicas may have
            // less than this one has in memory.
            true if self.aof.awaits_base(&self.core) => self.following.stream_offset(&self.core),
            true => self.aof.kept_offset(&self.core, &self.following),
            // It reads nothing for anybody.
            false if self.core.is_cut_off() => 0,
            false => self.core.shard.journal.told_offset(),
        };
        let can_take_over = self.following.is_linked() && !self.aof.awaits_base(&self.core);
        let is_loading = self.persist.is_loading_kept_file();
        facts.show(offset, has_data, can_take_over, is_loading);
    }

    /// The cluster has this node follow a primary. `is_foreign`: the data that are here are of another shard, whatever they say.
    pub fn follow_in_cluster(&mut self, host: String, port: u16, is_foreign: bool) {
        self.leave_plain_jobs();
        if is_foreign {
            self.followers.drop_followers(&mut self.core);
            self.end_stream();
        }
        self.replica_of(host, port);
    }

    /// The cluster has this node be a primary. `drop_data`: they are of a shard that it has left.
    pub fn lead_in_cluster(&mut self, drop_data: bool) {
        self.replica_of_nobody();
        if drop_data {
            self.followers.drop_followers(&mut self.core);
            self.empty_data();
            // Neither the append-only file nor the RDB file may bring them back.
            self.core.execute_quietly(0, &[b"FLUSHALL"]);
            self.flush_effects();
            self.persistence_on_flushall();
            self.end_stream();
        }
    }

    /// Has writes wait, and with them all that a primary does by itself. Returns where the stream ends.
    pub fn pause_for_takeover(&mut self, for_ms: u64) -> u64 {
        self.flush_effects();
        let until_ms = self.core.now.mono_ms().saturating_add(for_ms);
        // Writes may wait for something else of the server's own already.
        let own = self.pause_of_clients().map(|asked| *asked);
        let asked = own.unwrap_or_else(|| self.core.pause());
        let lost = self.following.take_takeover().map(|(_, lost)| lost);
        if !planted("takeover_without_pause") {
            self.begin_pause(until_ms, false);
        }
        self.following
            .begin_takeover(asked, until_ms, lost.unwrap_or_default());
        self.show_stream();
        self.core.shard.journal.position().0
    }

    /// The takeover has happened, or is given up.
    pub fn end_takeover_pause(&mut self) {
        let Some((pause, lost)) = self.following.take_takeover() else {
            return;
        };
        match self.pause_of_clients() {
            // It goes on for another reason.
            Some(asked) => *asked = pause,
            None => self.core.end_own_pause(pause),
        }
        self.lose_slots(lost);
    }

    /// Should nobody say that it is over.
    pub(super) fn takeover_cron(&mut self) {
        if self.following.is_takeover_late(&self.core) {
            self.end_takeover_pause();
        }
    }

    /// Hands a `CLUSTER SETSLOT` on before it is executed here: should this primary be lost, whoever takes its place knows of it.
    /// Returns the offset that says that a follower has it, and how many followers there are to say so.
    ///
    /// If none has the stream now, one that comes back may go on with it, and be elected later. It
    /// would not know which slots are open.
    ///
    /// `None`: nothing more may be sent. A replica that is about to take over was told where the
    /// stream ends, and would wait for that in vain.
    pub fn send_setslot(&mut self, argv: &[Bytes]) -> Option<(u64, usize)> {
        if self.following.is_stream_still(&self.core) {
            return None;
        }
        let count = self.followers.know_setslot().count();
        let is_online = |(_, f): (_, &Follower)| f.stage == followers::Stage::Online;
        let has_readers = count > 0 || !self.followers.iter().any(is_online);
        if has_readers && self.followers.is_active() {
            self.flush_effects();
            let mut bytes = Vec::new();
            write::command(&mut bytes, argv);
            // See `Executor::how_logged`.
            self.feed_on_as(&bytes, b"");
            // They are asked to acknowledge it, in the same turn.
            if count > 0 {
                self.followers.ask_for_acks();
            }
        }
        Some((self.core.shard.journal.position().0, count))
    }

    /// How many keys a slot has that a `SETSLOT` may be about to give to another node. Writes to it
    /// wait from now on, until [`PauseId::Command`] is over for this client. A key that came before
    /// others are sent there would stay here, and be seen by nobody.
    pub fn last_look(&mut self, slot: u16, client: DeferredToken) -> u64 {
        self.pause_slots(PauseId::Command(client), &SlotRanges::single(slot));
        self.core.keys_in_slot(slot)
    }

    /// Whether all copies can be told of a `CLUSTER FLUSHSLOT` by that command, as in Valkey. A
    /// shard's log and the targets of migrations take commands for keys only.
    pub(crate) fn copies_know_flushslot(&self) -> bool {
        self.followers.know_flushslot()
            && !self.core.settings.mode.is_durable()
            && !self.migrate.migrates()
    }

    /// This primary is about to end: tells its replicas which of them is to take over at once.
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
        // Whatever still waits must not be written behind that.
        self.begin_pause(u64::MAX, false);
        self.append_to_stream(&[
            b"CLUSTER",
            b"FAILOVER",
            b"FORCE",
            b"REPLICAID",
            best.as_bytes(),
        ]);
    }

    /// Begins to hand over, to a certain follower or to any.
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

    /// Gives the handover up. `false`: there is none.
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

    /// The target is a primary now.
    pub(super) fn on_handed_over(&mut self) {
        if self.following.hands_over() {
            self.unblock_for_replica();
            self.following.end_handover(&mut self.core);
        }
    }

    /// Looks whether the target has everything.
    pub(super) fn handover_cron(&mut self) {
        let Some(handover) = self.following.handover().filter(|h| !h.is_under_way()) else {
            return;
        };
        let is_late = handover.is_late(self.core.now.mono_ms());
        if is_late && !handover.is_forced() {
            self.abort_handover("Replica never caught up before timeout");
            return;
        }
        // What this turn has written counts.
        self.flush_effects();
        let end = self.core.shard.journal.position().0;
        // Whoever loads a file still has acknowledged nothing, which may be all that there is.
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
