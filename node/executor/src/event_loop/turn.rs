//! End-of-turn and periodic work: deadlines, idle clients, limits and expiry.

use crate::clients::limits::CLIENTS_AT_ONCE_MIN;
use crate::clients::maintenance::Change;
use crate::connection::{Connection, State};
use crate::core::Core;
use crate::core::RunState;
use crate::event_loop::cron::Cron;
use crate::executor::Executor;
use crate::migration::exec::PauseId;
use crate::pipeline;
use crate::{
    blocking, change_stream, clients, durability, forwarding, health, loading, memory, persistence,
    replication, search, shutdown, tiering,
};

/// Number of keys and fields deleted per step of active expiry before clients run again. Keeps a
/// step well below a millisecond.
const EXPIRE_STEP_KEYS: usize = 200;
/// Number of entries of flushed keyspaces freed per step, which takes about 200 µs. Steps are
/// shorter while clients are active.
const FREE_STEP_ENTRIES: usize = 1000;
const FREE_STEP_ENTRIES_BUSY: usize = 500;

/// Extra delay of the periodic tick on an idle node, which then ticks about once per second.
const REST_MS: u64 = 900;

impl Executor {
    /// Returns the monotonic time by which the driver must start a turn, even if no input arrives.
    pub fn next_deadline_ms(&self) -> u64 {
        if self.scripts.is_paused() {
            return match self.scripts.is_waiting(&self.core) {
                true => self.cron.next_ms(),
                false => self.core.now.mono_ms(),
            };
        }
        let mut at = match self.is_idle_node() {
            true => self.cron.end_of_rest_ms(&self.core),
            false => self.cron.next_ms(),
        };
        if let Some(deadline) = self.blocked.next_deadline_ms() {
            at = at.min(deadline);
        }
        if !self.core.fx.is_empty() {
            at = at.min(match self.next_entry_us() {
                Some(due_us) => due_us.div_ceil(1000),
                None => self.group_commit.next_look_ms(self.core.now.mono_ms()),
            });
        }
        if self.aof.gathers() {
            at = at.min(self.core.now.mono_ms());
        }
        if let Some(due) = persistence::persistence_deadline_ms(self) {
            at = at.min(due);
        }
        if let Some(due) = self.replicas.feeds_at_ms() {
            at = at.min(due);
        }
        if self.core.control.is_congested()
            || self.memory.evicts_more()
            || self.migrate.throttles()
            || self.migrate.is_resting()
            || self.indexing.graphs.is_active()
        {
            at = at.min(self.core.now.mono_ms() + 1);
        }
        if let Some(due) = self.defrag.deadline_ms() {
            at = at.min(due.max(self.core.now.mono_ms()));
        }
        at = at.min(self.cron.fields_due_ms());
        at = at.min(self.overload.deadline_ms(&self.core));
        if self.cron.expires_more()
            || self.caching.has_work()
            || self.scripts.is_collecting()
            || persistence::gives_huge_values(self)
            || self.indexing.is_busy()
            || self.queries.is_busy()
            || self.memory.spilling.is_busy()
            || tiering::can_start_fetches(self)
            || self.forwarding.has_unsent_frames()
        {
            at = at.min(self.core.now.mono_ms());
        }
        let goes_on = self.core.postponed.has_retries() || self.core.postponed.has_unblocked();
        let goes_on = goes_on || self.blocked.readers.has_work();
        if (goes_on || self.blocked.is_serving()) && self.core.may_resume() {
            at = self.core.now.mono_ms();
        }
        if self.forwarding.is_active()
            && let Some(due) = self.forwarding.deadline_ms(&self.core)
        {
            at = at.min(due);
        }
        if self.fan_outs.is_active()
            && let Some(due) = self.fan_outs.deadline_ms(&self.forwarding)
        {
            at = at.min(due.max(self.core.now.mono_ms()));
        }
        at.min(self.core.pause.map_or(u64::MAX, |p| p.until_ms))
    }

    /// Returns when the batched writes are due, if they wait behind a log entry in flight.
    /// [`Executor::next_deadline_ms`] includes this time, rounded up.
    pub fn next_entry_us(&self) -> Option<u64> {
        match self.core.fx.is_empty() {
            true => None,
            false => durability::entry_due_us(self),
        }
    }

    /// Whether this node of a durable shard is idle: the periodic work has just run and every
    /// client has its replies. Any input starts a turn and restores the normal tick rate.
    fn is_idle_node(&self) -> bool {
        let is_content = |c: &Connection| {
            matches!(c.state, State::Ready) && c.out.is_empty() && !c.awaits_primary()
        };
        self.cron.is_done()
            && self.core.settings.mode.is_durable()
            && self.core.run_state == RunState::Running
            && self.shutdown.is_none()
            && self.core.shard.journal.in_flight() == 0
            && !self.core.role().has_primary()
            && !self.replicas.is_active()
            && !self.migrate.migrates()
            // A tick checks only a limited number of clients. With more clients than that, slower
            // ticks would delay their timeout checks.
            && self.core.conns.len() <= CLIENTS_AT_ONCE_MIN
            && self.core.conns.iter().all(is_content)
    }

    /// Whether the end of this turn has background work in addition to client requests, so that its
    /// duration is worth measuring.
    pub fn has_background_work(&self) -> bool {
        if self.scripts.is_paused() {
            return false;
        }
        self.cron.expires_more()
            || self.memory.evicts_more()
            || self.memory.spilling.is_busy()
            || self.defrag.effort() > 0
            || self.indexing.is_busy()
            || self.queries.is_busy()
            || self.persist.saving().is_some()
            || self.aof.rewriting().is_some()
            || self.persist.loading().is_some()
            || self.replicas.transfer().is_some()
            || self.snapshot.is_running()
            || self.cron.is_due(self.core.now.mono_ms())
    }

    /// Ends a turn: runs the work that is due, appends the turn's effects as one journal entry, and
    /// releases the replies that may be sent.
    pub fn end_turn(&mut self) {
        let commands_ns = self.core.stats.command_ns;
        let took_ns = self.timed(Self::run_due_work);
        // Exclude the time spent on commands of clients that were just resumed.
        let commands_ns = self.core.stats.command_ns.saturating_sub(commands_ns);
        self.core.stats.cron_ns += took_ns.saturating_sub(commands_ns);
    }

    fn run_due_work(&mut self) {
        self.core.stats.turns += 1;
        self.cron.set_done(false);
        self.core.budget.needs_turn = false;
        if self.forwarding.is_active() {
            forwarding::process_loopback(self);
        }
        if self.scripts.is_paused() && !self.script_turn() {
            return self.end_turn_of_script();
        }
        // Evict clients before anything evicts keys.
        clients::evict_clients(self);
        self.memory.headroom.check(&mut self.core);
        blocking::serve_acks(self);
        self.core.check_pause();
        if self.blocked.is_serving() {
            self.serve_more();
        }
        if self.is_tiering() {
            tiering::finish_fetches(self);
            // The disk then works during the rest of the turn.
            tiering::start_fetches(self);
        }
        persistence::give_huge_values(self);
        if self.queries.is_busy() && !self.scripts.is_paused() {
            self.queries.step(&mut self.core);
        }
        if self.forwarding.replica_reads.is_active() && !self.blocked.is_serving() {
            forwarding::serve_replica_reads(self);
        }
        if self.core.postponed.has_retries() && !self.blocked.is_serving() {
            self.retry_some();
        }
        if self.blocked.readers.has_work() && !self.scripts.is_paused() && self.core.may_resume() {
            change_stream::serve_change_readers(self);
        }
        self.resume_unblocked();
        if self.fan_outs.is_active() && !self.scripts.is_paused() {
            search::advance_fan_outs(self);
        }
        let now = self.core.now.mono_ms();
        if self.blocked.next_deadline_ms().is_some_and(|at| at <= now) {
            blocking::expire_waiting(self);
        }
        if self.scripts.is_paused() {
            // A client that was just resumed has started a long script, which is now suspended.
            // Skip the remaining work, because nothing else may touch the data until the script has
            // finished.
            return self.end_turn_of_script();
        }
        let is_cron_due = self.cron.is_due(now);
        if is_cron_due {
            if !self.core.switches.cron_paused {
                self.cron();
            }
            self.cron.plan_next(now, self.core.settings.hz);
            self.cron.set_done(true);
            if self.scripts.is_paused() {
                return self.end_turn_of_script();
            }
        }
        // Flushed keys count as used memory, so free them without waiting for the tick. Between
        // ticks, expiry does not outpace the indexes, because queries would have to wait.
        let expires = self.cron.expires_more() || self.cron.fields_due_ms() <= now;
        let has_grown = self.cron.has_memory_grown(self.core.host.used_memory());
        let frees = has_grown && self.core.engine.pending_free() > 0;
        let is_due = (frees || expires) && !self.indexing.is_backlogged();
        if is_due || self.core.engine.has_more_to_free() {
            self.expire_cycle();
        }
        self.scripts.collect_garbage(now, is_cron_due);
        memory::evict_keys(self);
        self.defrag.step(&mut self.core);
        search::derive(self, is_cron_due);
        if self.is_tiering() {
            tiering::spill(self);
            self.apply_slices.prefetch.wake_if_ready(&self.core);
        }
        crate::standby::advance(self, is_cron_due);
        // The commands that were woken above go before new input, which could fill a backlog again.
        if !self.scripts.is_paused() {
            self.retry_woken();
        }
        if self.scripts.is_paused() {
            return self.end_turn_of_script();
        }
        if self.core.shard.gated {
            health::report_condition(self, is_cron_due);
        }
        if self.persist.take_flushed() {
            persistence::persistence_on_flushall(self);
        }
        self.persistence_turn();
        if self.scripts.is_paused() {
            // A script from the append-only file was suspended.
            return self.end_turn_of_script();
        }
        replication::primary_turn(self);
        self.announce_maintenance();
        if self.shutdown.is_some() {
            self.flush_effects();
        }
        shutdown::shutdown_turn(self);
        let is_shard_behind = self.snapshot.is_shard_snapshot_behind(&mut self.core);
        let is_copy = self.core.role().is_copy();
        let is_behind = self
            .persist
            .is_saving_behind(&mut self.core, &mut self.aof, is_copy)
            || self.aof.is_aof_behind(&self.core)
            || is_shard_behind;
        self.cron.set_disk_behind(is_behind);
        if !durability::batches_effects(self) {
            self.flush_effects();
        }
        crate::migration::throttle_exports(self);
        self.migrate
            .migrate_end_turn(&mut self.core, |upto| self.replicas.is_on_replica(upto));
        self.notify_changes(None);
        self.caching.end_turn(&mut self.core);
        if self.core.shard.gated {
            self.release_held();
        }
        if self.cron.is_relieved(&mut self.core.control) {
            self.resume_all();
        }
        // Resume the clients that were unblocked above, and log their writes now. Otherwise they
        // would wait until some other event wakes the event loop.
        while self.core.postponed.has_unblocked() && !self.blocked.is_serving() {
            self.resume_unblocked();
        }
        if !self.core.fx.is_empty() && !durability::batches_effects(self) {
            self.flush_effects();
        }
        self.replicas.feed_lagging(&mut self.core);
        self.caching.broadcast(&mut self.core);
        pipeline::sync_log(self);
        replication::show_stream(self);
        if self.is_tiering() {
            tiering::start_fetches(self);
        }
        self.group_commit.end_turn(self.core.fx.len());
    }

    #[inline]
    fn is_tiering(&self) -> bool {
        self.core.tier.is_active() || self.fetches.is_active()
    }

    /// Ends an event loop iteration while a long script is suspended. Runs only work that does not
    /// access the data.
    fn end_turn_of_script(&mut self) {
        if self.is_tiering() {
            // The script cannot observe this, and may use more values than fit into memory.
            tiering::finish_fetches(self);
            tiering::spill(self);
            tiering::start_fetches(self);
        }
        self.announce_maintenance();
        self.forwarding.replica_reads.release(&mut self.core);
        pipeline::end_wait_for_load(&mut self.core, &self.persist);
        if self.core.postponed.has_retries()
            && (self.scripts.busy_text().is_some() || self.persist.is_loading())
        {
            self.retry_some();
        }
        self.flush_effects();
        self.replicas.feed_lagging(&mut self.core);
        pipeline::sync_log(self);
        let now = self.core.now.mono_ms();
        if self.cron.is_due(now) {
            self.cron.plan_next(now, self.core.settings.hz);
            self.core.stats.sample(now);
            self.aof.poll_aof(&self.core, &mut self.persist);
            if self.core.shard.gated {
                durability::expire_held(self);
            }
        }
        if self.core.shard.gated {
            self.release_held();
        }
        self.cron.relieve(&mut self.core.control);
    }

    /// Notifies clients when a failover or the handover of migrated slots starts or ends.
    fn announce_maintenance(&mut self) {
        if self.maintenance.is_used() {
            let change = self.change_in_progress();
            self.maintenance.set_change(&mut self.core, change);
        }
    }

    /// Announces the end of a change before the commands that it has delayed are answered.
    pub(crate) fn announce_end_of_maintenance(&mut self) {
        let announced = self.maintenance.change();
        if announced.is_some() && announced != self.change_in_progress() {
            self.maintenance.announce_end(&mut self.core);
        }
    }

    fn change_in_progress(&self) -> Option<Change> {
        let leadership = &self.core.shard.leadership;
        let awaits_leader = leadership.follows_log()
            && leadership.other_leader().is_none()
            && leadership.expects_leader_soon(self.core.now.mono_ms());
        if awaits_leader || self.migrate.is_paused_for(PauseId::HandOver) {
            return Some(Change::Failover);
        }
        let paused = self.core.shard.served.paused();
        let is_delayed =
            |slot| paused.is_some_and(|it| it.contains(slot)) || self.migrate.is_leaving(slot);
        let slot = match self.maintenance.change() {
            Some(Change::Migration { slot }) if is_delayed(slot) => slot,
            _ => paused
                .filter(|_| self.migrate.exports_slots())?
                .iter()
                .next()?,
        };
        Some(Change::Migration { slot })
    }

    fn cron(&mut self) {
        self.core.expire_hot_keys();
        let now = self.core.now.mono_ms();
        self.core.stats.sample(now);
        if self.core.shard.gated {
            durability::expire_held(self);
            durability::watch_quorum(self);
            durability::watch_election(self);
            durability::watch_leader(self);
            self.caching.watch_contact(&mut self.core);
            self.forwarding.replica_reads.review_members();
            self.replicas.count_near_members(&self.core);
            self.blocked.wake_displaced(&mut self.core);
            self.core.shard.journal.tick();
            durability::track_uncommitted(&mut self.core, &self.scripts);
            self.snapshot
                .cost
                .add_reads(self.core.engine.take_replay_reads());
            self.snapshot.request_if_replay_is_slow(&self.core);
            self.snapshot.damage.tick(&self.core);
            // Report again whether there are `READONLY` clients, because the journal may have been
            // replaced since the last report.
            self.core
                .shard
                .journal
                .show_readers(self.core.shard.readers > 0);
        }
        if self.core.settings.mode.is_durable() && !self.core.settings.mode.is_cluster() {
            health::explain_outage(self);
        }
        if self.forwarding.is_active() {
            forwarding::expire_forwarded(self);
        }
        self.forwarding.gate.update(&self.core, &self.access);
        change_stream::reclaim_from_readers(self, now);
        clients::check_clients(self);
        self.memory.watch(&self.core);
        memory::eviction::check_backlog(self);
        tiering::tick(self);
        self.core.size_budget(self.memory.process_limit());
        memory::measure_buffers(self);
        memory::make_room(self);
        // As in Valkey, a postponed initial AOF rewrite goes before the next RDB save. Otherwise a
        // failing save that is retried immediately could starve it.
        persistence::aof_cron(self);
        persistence::persistence_cron(self);
        if self.upstream.is_failing_over() {
            self.flush_effects();
        }
        // Check the failover first: it waits for a replica to reach the end of the stream, which
        // the periodic `PING` would move.
        replication::replica_cron(self);
        replication::primary_cron(self);
        self.standby.tick(&mut self.core);
        self.expire_cycle();
        self.defrag.tick(&mut self.core);
        self.core.host.reload_tls(&self.core.config, now);
        crate::settings::collect_file_results(self);
    }

    fn expire_cycle(&mut self) {
        let took_ns = self.timed(Self::expire_keys);
        self.core.stats.expire_ns += took_ns;
        self.core.note_latency("expire-cycle", took_ns);
    }

    fn expire_keys(&mut self) {
        let is_busy = self.cron.begin_expiry(self.core.stats.commands);
        let has_more = self.core.engine.free_step(match is_busy {
            true => FREE_STEP_ENTRIES_BUSY,
            false => FREE_STEP_ENTRIES,
        });
        if has_more {
            self.cron.continue_expiry();
        }
        // Replicas do not expire keys. They wait for the primary's deletions.
        if !self.core.switches.active_expire
            || self.core.pause().is_some()
            || self.core.shard.served.is_paused()
            || self.core.run_state != RunState::Running
            || self.persist.is_loading()
            || self.core.settings.import_mode
            || self.core.may_be_copy()
            || self.scripts.is_paused()
            || self.core.keeps_expired_keys()
            // Do not expire keys on a leader that was removed from its shard. If it kept writing to
            // the log, other removed members would keep following it and never learn of their own
            // removal.
            || self.core.shard.journal.refusal(false).is_some()
        {
            return;
        }
        let before = self.core.fx.len();
        let now_ms = self.core.now.unix_ms();
        // As in Valkey, each level of effort adds a quarter.
        let keys = EXPIRE_STEP_KEYS * (3 + self.core.settings.active_expire_effort as usize) / 4;
        let (engine, fx) = (&mut self.core.engine, &mut self.core.fx);
        let earlier = engine.stats();
        if engine.active_expire_step(now_ms, keys, fx) {
            self.cron.continue_expiry();
        }
        let (keys, fields) = &mut self.core.stats.actively_expired;
        *keys += engine.stats().expired_keys - earlier.expired_keys;
        *fields += engine.stats().expired_fields - earlier.expired_fields;
        let due_ms = self.core.engine.next_field_expiry_ms();
        self.cron.plan_field_expiry(due_ms, self.core.now);
        self.core.note_expired(before);
        self.note_background_writes();
    }

    /// Performs the end-of-turn work for persistence.
    pub(crate) fn persistence_turn(&mut self) {
        if self.persist.is_loading() {
            loading::load_step(self);
        }
        pipeline::end_wait_for_load(&mut self.core, &self.persist);
        if self.persist.is_saving() {
            self.persist.save_turn(&mut self.core, &mut self.aof);
        }
        while let Some((client, reply)) = self.persist.take_reply() {
            self.on_deferred_reply(client.conn, client.seq, &reply);
        }
        if self.aof.rewrite_turn(&mut self.core, &mut self.persist) {
            self.core
                .set_consumers(|it| it.file = self.aof.wants_effects());
        }
    }
}

impl Cron {
    /// Returns the time of the next tick on an idle node, which is earlier if a key expires.
    fn end_of_rest_ms(&self, core: &Core) -> u64 {
        let latest = self.next_ms() + REST_MS;
        let Some(expiry_ms) = core.engine.next_expiry_ms() else {
            return latest;
        };
        // A key still exists during the millisecond of its expiry time.
        let left_ms = (expiry_ms + 1).saturating_sub(core.now.unix_ms());
        (core.now.mono_ms() + left_ms).clamp(self.next_ms(), latest)
    }
}
