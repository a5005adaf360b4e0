//! Measures commands and turns as they execute.

use super::commandlog::{LogEntry, LogKind, shortened_to};
use super::{Cost, GROUP_MAX, SMALL_BYTES, SlotTraffic, bytes_on_wire, secret_arguments};
use crate::connection::ConnId;
use crate::core::Core;
use crate::table::Entry;
use holdfast_engine::Flags;
use holdfast_resp::format_i64;

impl Core {
    /// Called before a command executes. Returns whether it may be timed together with neighboring
    /// fast commands, which saves clock readings.
    #[inline]
    pub(crate) fn observe_next(&mut self, entry: &Entry) -> bool {
        let flags = entry.spec.flags;
        let grouped = self.observer.in_batch
            && flags.has(Flags::FAST)
            && !flags.has(Flags::BLOCKING)
            && !self.is_executing_transaction();
        if !grouped {
            self.settle_group();
        }
        if self.observer.in_whole_us && !self.is_executing_transaction() {
            self.observer.effects = (self.fx.len(), self.fx.selected_db());
        }
        grouped
    }

    /// Returns the total bytes sent to all replicas for the command just executed. Excludes any
    /// `SELECT`, which belongs to no slot.
    fn bytes_for_replica_output(&mut self, replicas: usize) -> u64 {
        let now = (self.fx.len(), self.fx.selected_db());
        let (len, selected) = std::mem::replace(&mut self.observer.effects, now);
        let mut bytes = now.0.saturating_sub(len);
        if let Some(db) = now.1.filter(|db| bytes > 0 && selected != Some(*db)) {
            let db = format_i64(i64::from(db));
            bytes = bytes.saturating_sub(bytes_on_wire(&[b"SELECT", db.as_bytes()]));
        }
        (bytes * replicas) as u64
    }

    /// Counts an executed command that is timed together with other fast commands. Returns its cost
    /// if it may be slow or large enough for a command log.
    #[inline]
    pub(crate) fn count_grouped(
        &mut self,
        id: ConnId,
        entry: &Entry,
        reply_start: usize,
    ) -> Option<Cost> {
        let c = self.conns.get_mut(id)?;
        c.activity.count_commands(1);
        let reply_bytes = c.out.bytes_since(reply_start);
        self.observer.group.push(entry.id);
        let large = reply_bytes.max(self.observer.request_bytes) >= SMALL_BYTES;
        if large || self.observer.group.len() == GROUP_MAX {
            let took_ns = self.settle_group();
            (large || took_ns >= self.observer.slow_ns).then_some(Cost {
                took_ns,
                reply_bytes,
            })
        } else {
            self.observer.is_large(reply_bytes).then_some(Cost {
                took_ns: 0,
                reply_bytes,
            })
        }
    }

    /// Counts a command that was timed individually. Returns whether the caller must also pass it
    /// to `note_command`, because it was slow or large, or because `MONITOR`, `HOTKEYS` or slot
    /// statistics are active.
    #[inline]
    pub(crate) fn count_command(&mut self, entry: &Entry, cost: Cost) -> bool {
        let tracking = self.observer.settings.tracking;
        self.stats.executed(entry.id, 1, cost.took_ns, tracking);
        if !self.is_executing_transaction() {
            self.stats.command_ns += cost.took_ns;
        }
        let o = &self.observer;
        cost.took_ns >= o.slow_ns || o.is_large(cost.reply_bytes) || o.all_noted
    }

    /// Reads the clock and splits the elapsed time evenly among the commands of the current group.
    /// Returns the elapsed time.
    #[inline(always)]
    pub(crate) fn settle_group(&mut self) -> u64 {
        match self.observer.group.is_empty() {
            true => 0,
            false => self.time_group(),
        }
    }

    fn time_group(&mut self) -> u64 {
        let took_ns = self.observer.lap(self.observer.at_ns);
        let tracking = self.observer.settings.tracking;
        let each_ns = took_ns / self.observer.group.len() as u64;
        for same in self.observer.group.chunk_by(u16::eq) {
            let calls = same.len() as u64;
            self.stats.executed(same[0], calls, each_ns, tracking);
        }
        self.observer.group.clear();
        self.stats.command_ns += took_ns;
        took_ns
    }

    /// Finishes the measurement of a batch.
    #[inline]
    pub(crate) fn end_batch(&mut self) {
        let took_ns = self.settle_group();
        self.observer.in_batch = false;
        if took_ns >= self.observer.slow_ns {
            self.note_latency("fast-command", took_ns);
        }
    }

    /// Starts timing commands from a primary's stream. Returns the start time.
    pub(crate) fn begin_streamed(&mut self) -> u64 {
        self.observer.start();
        self.observer.at_ns()
    }

    /// Counts one command from a primary's stream. Returns the start time of the next one.
    pub(crate) fn observe_streamed(&mut self, entry: &Entry, begin_ns: u64) -> u64 {
        let took_ns = self.observer.lap(begin_ns);
        let tracking = self.observer.settings.tracking;
        self.stats.executed(entry.id, 1, took_ns, tracking);
        self.observer.at_ns()
    }

    /// Records a blocked command that has now completed. `cost` covers its execution time,
    /// excluding the wait.
    pub(crate) fn observe_unblocked(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        cost: Cost,
        request_bytes: usize,
        replicas: usize,
    ) {
        let took_ns = cost.took_ns;
        if let Some(c) = self.conns.get_mut(id) {
            c.activity.count_commands(1);
        }
        let tracking = self.observer.settings.tracking;
        self.stats.executed(entry.id, 1, took_ns, tracking);
        self.stats.command_ns += took_ns;
        let under_way = std::mem::replace(&mut self.observer.request_bytes, request_bytes);
        self.note_command(id, entry, argv, cost, replicas);
        self.observer.request_bytes = under_way;
    }

    /// Updates the latency monitor, the slot statistics and the command logs for a command.
    /// `replicas` is the number of replicas that receive its effects.
    #[cold]
    pub(crate) fn note_command(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        cost: Cost,
        replicas: usize,
    ) {
        let Cost {
            took_ns,
            reply_bytes,
        } = cost;
        let flags = entry.spec.flags;
        let request_bytes = match self.is_executing_transaction() {
            true => bytes_on_wire(argv),
            false => self.observer.request_bytes,
        };
        let event = match flags.has(Flags::FAST) {
            true => "fast-command",
            false => "command",
        };
        self.note_latency(event, took_ns);
        self.note_hot_keys(
            id,
            entry,
            argv,
            [took_ns, (request_bytes + reply_bytes) as u64],
        );
        if self.observer.slots.is_some() && self.is_executing_transaction() {
            let parts = &mut self.observer.parts;
            parts.keys = parts.keys.and(entry, argv);
            // Commands issued by a script cause no network input.
            let is_sent = id != ConnId::SCRIPT;
            parts.bytes_in += if is_sent { request_bytes as u64 } else { 0 };
        } else if self.observer.slots.is_some() {
            let used = SlotTraffic {
                ns: took_ns,
                bytes_in: request_bytes as u64,
                bytes_out: reply_bytes as u64 + self.bytes_for_replica_output(replicas),
            };
            self.observer.count_traffic(entry, argv, used);
        }
        if flags.has(Flags::SKIP_COMMANDLOG) {
            return;
        }
        let figures = [took_ns / 1000, request_bytes as u64, reply_bytes as u64];
        for (kind, value) in LogKind::ALL.into_iter().zip(figures) {
            let limits = self.observer.settings.logs[kind as usize];
            if limits.from.is_none() {
                continue;
            }
            if limits.from.is_some_and(|from| value >= from) {
                let c = self.conns.get(self.client_behind(id));
                let entry = LogEntry {
                    id: 0,
                    at_s: self.now.unix_us / 1_000_000,
                    value,
                    argv: shortened_to(
                        argv,
                        &secret_arguments(entry, argv),
                        self.settings.observed.entry_limits,
                    ),
                    peer: c.map(|c| c.info.peer_name()).unwrap_or_default(),
                    name: c.map(|c| c.identity.name().into()).unwrap_or_default(),
                };
                let room = self.host.memory_room() as usize / 4;
                self.observer
                    .log
                    .limit_growth(kind, room.max(holdfast_resp::UNCHECKED_BYTES));
                self.observer.log.push(kind, limits, entry);
            }
            self.observer.log.shorten(kind, limits.len);
        }
    }

    pub(crate) fn observe_turn(&mut self) {
        self.observer.start();
        self.observer.turn_ns = self.observer.at_ns;
        self.observer.commands_at_turn = self.stats.commands;
    }

    /// Records the end of a turn. Called when the driver has written the turn's output and is about
    /// to wait.
    pub fn on_turn_over(&mut self) {
        let took_ns = self.observer.lap(self.observer.turn_ns);
        let commands =
            self.stats.commands - self.observer.commands_at_turn.min(self.stats.commands);
        self.stats.turn_over(took_ns, commands);
    }

    /// Records an event in the latency monitor if it reached the threshold.
    pub(crate) fn note_latency(&mut self, event: &'static str, took_ns: u64) {
        let threshold_ms = self.observer.settings.latency_ms;
        let ms = took_ns / 1_000_000;
        if threshold_ms > 0 && ms >= threshold_ms {
            let at_s = self.now.unix_us / 1_000_000;
            self.observer.latency.add(event, at_s, ms);
        }
    }
}
