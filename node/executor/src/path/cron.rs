//! What is due by the clock: deadlines, idle clients, limits, expiry.

use super::gathering::GATHER_MS;
use crate::connection::{Close, ConnId, Connection, State};
use crate::core::Ending;
use crate::core::answers::limit_of;
use crate::executor::Executor;
use crate::sinks::Piece;
use holdfast_config::OutputLimit;
use holdfast_engine::Engine;
use holdfast_shard::unit::Span;
use std::borrow::Cow;

/// Keys, and fields, deleted by one step of active expiry, behind which clients have their turn: far below a millisecond.
const EXPIRE_STEP_KEYS: usize = 200;
/// Entries of flushed keyspaces freed by one step: some 200 µs, and less where clients are waiting.
const FREE_STEP_ENTRIES: usize = 1000;
const FREE_STEP_ENTRIES_BUSY: usize = 500;
/// Clients looked at in one go, at least.
const CLIENTS_AT_ONCE_MIN: usize = 64;
/// How long a client has sent nothing when its buffers are given back altogether.
const SILENT_MS: u64 = 5000;
/// Unsent replies of a client that has not authenticated.
const STRANGER_OUTPUT_BYTES_MAX: usize = 1024;
/// How long effects gather at most where they are nothing but data of slots that come in: no client waits for these.
const GATHER_MOVED_MS: u64 = 10;
/// Effects that have gathered to this length become an entry at once.
const GATHERED_BYTES_MAX: usize = 256 * 1024;
/// So much later than usual the clock is looked at where nothing is under way: once a second.
const REST_MS: u64 = 900;

impl Executor {
    /// Releases what waits for a commit, and notes who may write again in a moment.
    pub(crate) fn release_committed(&mut self) {
        let waited = self.core.holding.len();
        let guests = self.holding_guests();
        self.release_held();
        let answered = waited.saturating_sub(self.core.holding.len());
        let has_guests = guests > self.holding_guests() + 1;
        self.gathering
            .on_commit(waited, answered, has_guests, self.core.now.mono_ms());
    }

    /// Under `durability async`: answers those for whom the append-only file is on the disk now, and
    /// has it take what was logged since.
    ///
    /// Most clients write again at once when they are answered. Those of one sync are to share the
    /// next one, too: it waits as long as each turn brings more of them.
    fn sync_log(&mut self) {
        if self.core.shard.gated {
            return;
        }
        let before = self.core.holding.len();
        self.hold_unsynced();
        let waiting = self.core.holding.len();
        self.release_held();
        let answered = waiting.saturating_sub(self.core.holding.len());
        // One client alone waits for nobody.
        let more_comes = waiting > before.max(1) || answered > 1;
        self.commit_log(more_comes && !self.scripts.is_paused());
    }

    /// How many clients of other nodes wait for a commit.
    fn holding_guests(&self) -> usize {
        if self.passing.guests() == 0 {
            return 0;
        }
        let clients = self.core.holding.clients(&self.core.conns);
        clients.filter(|c| c.is_guest()).count()
    }

    /// When the driver must begin a turn at the latest, by the monotonic clock, even if nothing arrives.
    pub fn next_deadline_ms(&self) -> u64 {
        if self.scripts.is_paused() {
            return match self.is_script_waiting() {
                true => self.upkeep.next_ms(),
                false => self.core.now.mono_ms(),
            };
        }
        let mut at = match self.is_at_rest() {
            true => self.end_of_rest_ms(),
            false => self.upkeep.next_ms(),
        };
        if let Some(deadline) = self.waiting.next_deadline_ms() {
            at = at.min(deadline);
        }
        if !self.core.fx.is_empty() {
            at = at.min(match self.core.shard.journal.in_flight() {
                0 => self.gathering.next_look_ms(self.core.now.mono_ms()),
                _ => self.gathering.due_ms(self.gather_ms()),
            });
        }
        if self.log.gathers() {
            at = at.min(self.core.now.mono_ms());
        }
        if let Some(due) = self.persistence_deadline_ms() {
            at = at.min(due);
        }
        if let Some(due) = self.followers.feeds_at_ms {
            at = at.min(due);
        }
        if self.core.control.is_congested() || self.memory.evicts_more() {
            at = at.min(self.core.now.mono_ms() + 1);
        }
        if let Some(due) = self.defrag_deadline_ms() {
            at = at.min(due);
        }
        if self.upkeep.expires_more() || self.caching.has_work() || self.gives_huge_values() {
            at = at.min(self.core.now.mono_ms());
        }
        if self.deriving.is_busy() {
            at = at.min(self.core.now.mono_ms());
        }
        let goes_on = self.core.postponed.has_retries() || self.core.postponed.has_unblocked();
        if (goes_on || self.is_serving()) && self.core.may_go_on() {
            at = self.core.now.mono_ms();
        }
        if self.passing.is_active()
            && let Some(due) = self.passing_deadline_ms()
        {
            at = at.min(due);
        }
        at.min(self.core.pause.map_or(u64::MAX, |p| p.until_ms))
    }

    /// Whether nothing is under way on a node of a durable shard: it has just done what was due,
    /// and each client has its answers. Whatever comes next begins a turn. Then the usual pace is
    /// back.
    fn is_at_rest(&self) -> bool {
        let is_content = |c: &Connection| {
            matches!(c.state, State::Ready) && c.out.is_empty() && !c.awaits_primary()
        };
        self.upkeep.is_done()
            && self.core.settings.quorum
            && self.core.ending == Ending::Running
            && self.shutdown.is_none()
            && self.core.shard.journal.in_flight() == 0
            && !self.following.has_primary()
            && !self.followers.is_active()
            && !self.migrates()
            // With each look at the clock so many are looked at.
            && self.core.conns.len() <= CLIENTS_AT_ONCE_MIN
            && self.core.conns.iter().all(is_content)
    }

    /// When the clock is to be looked at if nothing comes before: when a key expires.
    fn end_of_rest_ms(&self) -> u64 {
        let latest = self.upkeep.next_ms() + REST_MS;
        let Some(expiry_ms) = self.core.engine.next_expiry_ms() else {
            return latest;
        };
        // In its last millisecond it is still there.
        let left_ms = (expiry_ms + 1).saturating_sub(self.core.now.unix_ms());
        (self.core.now.mono_ms() + left_ms).clamp(self.upkeep.next_ms(), latest)
    }

    /// Whether the end of this turn does more than to finish what clients have asked for, so that its time is worth a look.
    pub fn has_work_of_its_own(&self) -> bool {
        if self.scripts.is_paused() {
            return false;
        }
        self.upkeep.expires_more()
            || self.memory.evicts_more()
            || self.defrag.effort > 0
            || self.deriving.is_busy()
            || self.persist.saving().is_some()
            || self.log.rewriting().is_some()
            || self.persist.loading().is_some()
            || self.followers.transfer.is_some()
            || self.snapshot.is_some()
            || self.upkeep.is_due(self.core.now.mono_ms())
    }

    /// Ends a turn: what is due is done, the effects of the turn become one journal entry, and whatever
    /// may leave is released.
    pub fn end_turn(&mut self) {
        let commands_ns = self.core.stats.command_ns;
        let took_ns = self.timed(Self::do_what_is_due);
        // Those of clients that could go on just now.
        let commands_ns = self.core.stats.command_ns.saturating_sub(commands_ns);
        self.core.stats.cron_ns += took_ns.saturating_sub(commands_ns);
    }

    fn do_what_is_due(&mut self) {
        self.core.stats.turns += 1;
        self.upkeep.set_done(false);
        if self.passing.is_active() {
            self.hear_itself();
        }
        if self.scripts.is_paused() && !self.script_turn() {
            return self.end_turn_of_script();
        }
        // Before anything that evicts keys.
        self.evict_clients();
        self.serve_copies();
        self.core.check_pause();
        if self.is_serving() {
            self.serve_more();
        }
        self.give_huge_values();
        if self.core.postponed.has_retries() && !self.is_serving() {
            self.retry_some();
        }
        self.resume_unblocked();
        let now = self.core.now.mono_ms();
        if self.waiting.next_deadline_ms().is_some_and(|at| at <= now) {
            self.expire_waiting();
        }
        if self.scripts.is_paused() {
            // One of those that have just gone on. What it has written is not logged yet, and nothing may come before it.
            return self.end_turn_of_script();
        }
        if self.upkeep.is_due(now) {
            if !self.core.switches.cron_paused {
                self.cron();
            }
            self.upkeep.plan_next(now, self.core.settings.hz);
            self.upkeep.set_done(true);
            if self.scripts.is_paused() {
                return self.end_turn_of_script();
            }
        }
        // Flushed keys count as used memory. So they do not wait for the clock.
        if self.core.engine.has_more_to_free() || self.upkeep.expires_more() {
            self.expire_cycle();
        }
        self.evict_keys();
        self.defrag_turn();
        self.derive_turn();
        if self.persist.take_flushed() {
            self.persistence_on_flushall();
        }
        self.persistence_turn();
        if self.scripts.is_paused() {
            // One of the append-only file.
            return self.end_turn_of_script();
        }
        self.followers_turn();
        self.shutdown_turn();
        let is_shard_behind = self.is_shard_snapshot_behind();
        self.behind = self.is_saving_behind() || self.is_log_behind() || is_shard_behind;
        if !self.gathers_effects() {
            self.flush_effects();
        }
        self.migrate_end_turn();
        self.tell_changes(None);
        self.caching_turn();
        if self.core.shard.gated {
            self.release_held();
        }
        // It may have been emptied while a script ran, when nobody could go on.
        self.was_congested |= self.core.control.is_congested();
        if self.was_congested && self.core.control.retry() {
            self.was_congested = false;
            self.resume_all();
        }
        // What could go on just now has executed commands: their effects belong into the journal now, not
        // whenever something else begins a turn.
        while self.core.postponed.has_unblocked() && !self.is_serving() {
            self.resume_unblocked();
        }
        if !self.core.fx.is_empty() && !self.gathers_effects() {
            self.flush_effects();
        }
        self.feed_behind();
        self.broadcast();
        self.sync_log();
        self.show_stream();
        self.gathering.end_turn(self.core.fx.len());
    }

    /// What is due although a script runs: nothing that looks at the data.
    fn end_turn_of_script(&mut self) {
        self.end_wait_for_load();
        if self.core.postponed.has_retries() && (self.busy_text().is_some() || self.is_loading()) {
            self.retry_some();
        }
        self.flush_effects();
        self.feed_behind();
        self.sync_log();
        let now = self.core.now.mono_ms();
        if self.upkeep.is_due(now) {
            self.upkeep.plan_next(now, self.core.settings.hz);
            self.core.stats.sample(now);
            self.look_at_log();
            if self.core.shard.gated {
                self.expire_held();
            }
        }
        if self.core.shard.gated {
            self.release_held();
        }
        if self.core.control.is_congested() {
            self.was_congested = true;
            self.core.control.retry();
        }
    }

    /// Whether the effects so far wait for those of the next turns, to become one entry with them,
    /// as long as an entry is on its way to a quorum. Each costs every member a write to its disk
    /// and the leader two messages, however little is in it; and behind another one it would
    /// hardly be committed sooner. With the commit of that one they go on, together with what the
    /// clients write next that it answers. Any task of the control thread flushes them.
    fn gathers_effects(&self) -> bool {
        let (waiting, effects) = (self.core.holding.len(), self.core.fx.len());
        let now_ms = self.core.now.mono_ms();
        self.core.shard.gated
            && match self.core.shard.journal.in_flight() {
                0 => self.gathering.awaits_more(waiting, effects, now_ms),
                _ => now_ms < self.gathering.due_ms(self.gather_ms()),
            }
            && effects < GATHERED_BYTES_MAX
            && !self.exports_slots()
            && self.core.ending == Ending::Running
    }

    fn gather_ms(&self) -> u64 {
        match self.has_only_moved_data() {
            true => GATHER_MOVED_MS,
            false => GATHER_MS,
        }
    }

    /// Ends the piece of the stream that the effects so far are. It becomes one entry of the journal.
    pub fn flush_effects(&mut self) {
        if !self.log_own_effects() {
            self.pour_effects(None);
        }
    }

    /// [`Executor::flush_effects`] where a unit of the shard's log has a part of them already.
    pub(crate) fn pour_effects(&mut self, unit: Option<(u64, &[Span])>) {
        // A unit is handed over as a whole.
        if self.core.fx.is_empty() || self.core.fx.is_in_unit() {
            return;
        }
        if cfg!(debug_assertions) && self.core.settings.quorum {
            // The other members would stop there.
            assert_eq!(Engine::check_effects(&self.core.fx.outline()), Ok(()));
        }
        if self.core.settings.quorum && self.following.has_primary() {
            self.note_origin();
        }
        let mut fx = std::mem::take(&mut self.core.fx);
        let file = match self.log.wants_effects() {
            true => fx.for_file(),
            false => Cow::default(),
        };
        self.pour(Piece {
            file: &file,
            unit,
            ..Piece::new(fx.bytes())
        });
        drop(file);
        fx.clear_turn();
        self.core.fx = fx;
        let waiting = self.core.holding.len();
        self.gathering.on_entry(waiting, self.core.now.mono_ms());
        if self.core.shard.gated {
            // Each entry of a shard's log can be applied by itself.
            self.core.fx.reset_stream();
        }
    }

    fn cron(&mut self) {
        let now = self.core.now.mono_ms();
        self.core.stats.sample(now);
        if self.core.shard.gated {
            self.expire_held();
            self.watch_quorum();
            self.watch_election();
            self.watch_leader();
            self.watch_caches();
            self.count_near_members();
            self.redirect_displaced();
            self.core.shard.journal.tend();
            // It may be another one since somebody has said so.
            self.core
                .shard
                .journal
                .show_readers(self.core.shard.readers > 0);
        }
        if self.passing.is_active() {
            self.expire_unsent();
        }
        self.check_clients();
        self.watch_memory();
        self.make_room();
        // As in Valkey a first base that was put off goes before the next save. One that fails may
        // be followed by another one at once, again and again.
        self.log_cron();
        self.persistence_cron();
        // A handover waits until a replica has the end of the stream. A `PING` moves that.
        self.following_cron();
        self.followers_cron();
        self.expire_cycle();
        self.defrag_cron();
        self.core.host.reload_tls(&self.core.config, now);
    }

    fn expire_cycle(&mut self) {
        let took_ns = self.timed(Self::expire_keys);
        self.core.stats.expire_ns += took_ns;
        self.core.note_latency("expire-cycle", took_ns);
    }

    fn expire_keys(&mut self) {
        let is_busy = self.upkeep.begin_expiry(self.core.stats.commands);
        let has_more = self.core.engine.free_step(match is_busy {
            true => FREE_STEP_ENTRIES_BUSY,
            false => FREE_STEP_ENTRIES,
        });
        if has_more {
            self.upkeep.go_on_expiring();
        }
        // A follower waits for the deletions of its leader.
        if !self.core.switches.active_expire
            || self.core.pause().is_some()
            || self.core.shard.served.is_paused()
            || self.core.ending != Ending::Running
            || self.is_loading()
            || self.core.settings.import_mode
            || self.may_be_copy()
            || self.scripts.is_paused()
            || self.keeps_expired_keys()
            // The shard may have gone on without this node. Others follow it for as long as it
            // writes, and would not hear that they were given up as well.
            || self.core.shard.journal.refusal(false).is_some()
        {
            return;
        }
        let before = self.core.fx.len();
        let now_ms = self.core.now.unix_ms();
        let (engine, fx) = (&mut self.core.engine, &mut self.core.fx);
        if engine.active_expire_step(now_ms, EXPIRE_STEP_KEYS, fx) {
            self.upkeep.go_on_expiring();
        }
        self.note_expired(before);
        self.note_background_writes();
    }

    /// Effects that no client asked for: watches break and later reads depend on them.
    pub(crate) fn note_background_writes(&mut self) {
        if self.core.shard.gated {
            self.core.gate_touched();
        }
        self.after_effects();
    }

    /// Looks at some of the clients: at each once a second, or more often where there are few.
    fn check_clients(&mut self) {
        let now = self.core.now.mono_ms();
        let timeout_ms = self.core.settings.timeout_s * 1000;
        let mut doomed: Vec<(ConnId, bool)> = Vec::new();
        let (normal, pubsub) = (
            self.core.settings.output_normal,
            self.core.settings.output_pubsub,
        );
        let replica = self.core.settings.output_replica;
        let at_once = self.core.conns.len() / self.core.settings.hz as usize;
        let from = self.upkeep.next_client();
        let (some, next) = self
            .core
            .conns
            .some_mut(from, at_once.max(CLIENTS_AT_ONCE_MIN));
        self.upkeep.set_next_client(next);
        for c in some {
            // A long command takes a slow network minutes, and so does a long reply. An I/O thread
            // says nothing of either before it is whole.
            let unsent = if c.follows { 0 } else { c.out.pending_bytes() };
            let in_transit = c.query_len() + unsent;
            if std::mem::replace(&mut c.in_transit, in_transit) != in_transit {
                c.last_seen_ms = now;
            }
            if std::mem::replace(&mut c.bytes_out_seen, c.bytes_out) != c.bytes_out {
                c.answered_ms = now;
            }
            let idle_ms = now.saturating_sub(c.last_seen_ms);
            c.shrink_query(idle_ms);
            let is_silent = idle_ms >= SILENT_MS;
            if is_silent {
                c.parser.give_back();
            }
            let told =
                c.out
                    .shrink_elsewhere(idle_ms, is_silent, self.core.switches.resizes_replies);
            if told {
                self.core.dirty.add(c);
            }
            if self.core.switches.resizes_replies {
                c.out
                    .shrink(now, self.core.switches.reply_peak_ms, is_silent);
            }
            let limit = if c.follows {
                replica
            } else if c.is_subscriber() {
                pubsub
            } else {
                normal
            };
            let bytes = match c.follows && self.followers.is_fed(c.conn) {
                true => 0,
                false => counted_bytes(c),
            };
            if over_soft_limit(bytes, limit, &mut c.soft_limit_since_ms, now) {
                doomed.push((c.conn, true));
            } else if timeout_ms > 0
                && !c.is_subscriber()
                && !c.follows
                // Another node, which says something once a second.
                && !c.internal
                && matches!(c.state, State::Ready)
                // It waits for a commit.
                && c.out.held_len() == 0
                && !c.awaits_primary()
                // Its own node looks at that.
                && !c.is_guest()
                // As in Valkey, an answer counts as much as a command. It may have come late.
                && now.saturating_sub(c.last_seen_ms.max(c.answered_ms)) > timeout_ms
            {
                doomed.push((c.conn, false));
            }
        }
        for (id, by_output) in doomed {
            if by_output {
                self.core.stats.output_limit_disconnections += 1;
                self.core.warn_output_limit(id);
            } else {
                tracing::trace!("Closing idle client");
            }
            self.core.close_client(id, Close::Now);
        }
    }

    /// Whether a connection's output is above its hard limit; it is closed at once then.
    pub fn check_output_limit(&mut self, id: ConnId) -> bool {
        let Some(c) = self.core.conns.get_mut(id) else {
            return false;
        };
        if c.close == Close::Now {
            return true;
        }
        let limit = limit_of(&self.core.settings, c);
        // Strangers are not worth much memory.
        let pending = c.out.pending_bytes();
        let stranger = !c.was_authenticated
            && (pending > STRANGER_OUTPUT_BYTES_MAX
                || self.core.switches.strangers_get_nothing && pending > 0);
        let over = limit.hard_bytes > 0
            && counted_bytes(c) > limit.hard_bytes
            && !(c.follows && self.followers.is_fed(id));
        if !over && !stranger {
            return false;
        }
        self.core.stats.output_limit_disconnections += 1;
        self.core.warn_output_limit(id);
        self.core.close_client(id, Close::Now);
        true
    }
}

/// What counts for a client's limit.
fn counted_bytes(c: &Connection) -> usize {
    match c.follows {
        true => c.out.pending_bytes(),
        false => c.out.listed_bytes(),
    }
}

fn over_soft_limit(bytes: usize, limit: OutputLimit, since: &mut Option<u64>, now: u64) -> bool {
    if limit.soft_bytes == 0 || bytes <= limit.soft_bytes {
        *since = None;
        return false;
    }
    let start = *since.get_or_insert(now);
    // Whole seconds, as Valkey counts them: never early.
    now.saturating_sub(start) / 1000 > limit.soft_seconds
}
