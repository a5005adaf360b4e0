//! Measuring commands as they are executed: see [`crate::core::observer`].

use crate::connection::{ConnId, State};
use crate::core::observer::commandlog::{LogEntry, LogKind, shortened};
use crate::core::observer::{GROUP_MAX, SMALL_BYTES, SlotTraffic, bytes_on_wire, secret_arguments};
use crate::executor::Executor;
use crate::followers::Stage;
use crate::table::Entry;
use holdfast_engine::Flags;
use holdfast_resp::format_i64;

impl Executor {
    /// A command is about to be executed. Returns whether it may be measured together with others.
    #[inline]
    pub(crate) fn observe_next(&mut self, entry: &Entry) -> bool {
        let flags = entry.spec.flags;
        let grouped = self.core.observer.in_batch
            && flags.has(Flags::FAST)
            && !flags.has(Flags::BLOCKING)
            && !self.core.is_executing_transaction();
        if !grouped {
            self.settle_group();
        }
        if self.core.observer.in_whole_us && !self.core.is_executing_transaction() {
            self.core.observer.effects = (self.core.fx.len(), self.core.fx.selected_db());
        }
        grouped
    }

    /// Bytes that all followers together are sent for the command that has been executed. A
    /// selected database belongs to no slot.
    fn bytes_for_followers(&mut self) -> u64 {
        let now = (self.core.fx.len(), self.core.fx.selected_db());
        let (len, selected) = std::mem::replace(&mut self.core.observer.effects, now);
        let mut bytes = now.0.saturating_sub(len);
        if let Some(db) = now.1.filter(|db| bytes > 0 && selected != Some(*db)) {
            let db = format_i64(i64::from(db));
            bytes = bytes.saturating_sub(bytes_on_wire(&[b"SELECT", db.as_bytes()]));
        }
        let followers = self.followers.iter();
        let online = followers.filter(|(_, it)| it.stage == Stage::Online);
        bytes as u64 * online.count() as u64
    }

    /// A command has been executed that may be measured together with others.
    #[inline]
    pub(crate) fn observe_grouped(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        reply_start: usize,
    ) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        c.commands += 1;
        let reply_bytes = c.out.bytes_since(reply_start);
        self.core.observer.group.push(entry.id);
        let large = reply_bytes.max(self.core.observer.request_bytes) >= SMALL_BYTES;
        if large || self.core.observer.group.len() == GROUP_MAX {
            let took_ns = self.settle_group();
            if large || took_ns >= self.core.observer.slow_ns {
                self.note(id, entry, argv, took_ns, reply_bytes);
            }
        } else if self.core.observer.request_bytes >= self.core.observer.request_bytes_noted
            || reply_bytes >= self.core.observer.reply_bytes_noted
        {
            self.note(id, entry, argv, 0, reply_bytes);
        }
    }

    /// Measures what has been executed since the clock was read last. Returns how long it took.
    #[inline]
    pub(crate) fn settle_group(&mut self) -> u64 {
        if self.core.observer.group.is_empty() {
            return 0;
        }
        let took_ns = self.core.observer.lap(self.core.observer.at_ns);
        let tracking = self.core.observer.settings.tracking;
        let each_ns = took_ns / self.core.observer.group.len() as u64;
        for id in self.core.observer.group.drain(..) {
            self.core.stats.executed(id, each_ns, tracking);
        }
        self.core.stats.command_ns += took_ns;
        took_ns
    }

    /// The commands of a batch have been executed.
    #[inline]
    pub(crate) fn end_batch(&mut self) {
        let took_ns = self.settle_group();
        self.core.observer.in_batch = false;
        if took_ns >= self.core.observer.slow_ns {
            self.core.note_latency("fast-command", took_ns);
        }
    }

    /// A command has been executed, or has made its client wait.
    #[inline]
    pub(crate) fn observe(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        begin_ns: u64,
        reply_start: usize,
    ) {
        let took_ns = self.core.observer.lap(begin_ns);
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        if let State::Blocked(blocked) = &mut c.state {
            // It is counted when it has its answer.
            blocked.took_ns = took_ns;
            blocked.request_bytes = self.core.observer.request_bytes;
            return self.feed_monitors(id, entry, argv);
        }
        if matches!(c.state, State::Scripting) {
            return self.measure_later(entry, argv, took_ns);
        }
        c.commands += 1;
        let reply_bytes = c.out.bytes_since(reply_start);
        let tracking = self.core.observer.settings.tracking;
        self.core.stats.executed(entry.id, took_ns, tracking);
        if !self.core.is_executing_transaction() {
            self.core.stats.command_ns += took_ns;
        }
        let o = &self.core.observer;
        if took_ns >= o.slow_ns
            || o.request_bytes >= o.request_bytes_noted
            || reply_bytes >= o.reply_bytes_noted
            || o.all_noted
        {
            self.note(id, entry, argv, took_ns, reply_bytes);
            self.feed_monitors(id, entry, argv);
        }
    }

    /// Begins to measure commands that come from a primary.
    pub(crate) fn begin_streamed(&mut self) -> u64 {
        self.core.observer.start();
        self.core.observer.at_ns()
    }

    /// Counts one of them, and returns when the next one begins.
    pub(crate) fn observe_streamed(&mut self, entry: &Entry, begin_ns: u64) -> u64 {
        let took_ns = self.core.observer.lap(begin_ns);
        let tracking = self.core.observer.settings.tracking;
        self.core.stats.executed(entry.id, took_ns, tracking);
        self.core.observer.at_ns()
    }

    /// A client that had to wait has its answer, in the making of which its command was executed for so long.
    pub(crate) fn observe_unblocked(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        took_ns: u64,
        request_bytes: usize,
        reply_bytes: usize,
    ) {
        if let Some(c) = self.core.conns.get_mut(id) {
            c.commands += 1;
        }
        let tracking = self.core.observer.settings.tracking;
        self.core.stats.executed(entry.id, took_ns, tracking);
        self.core.stats.command_ns += took_ns;
        let under_way = std::mem::replace(&mut self.core.observer.request_bytes, request_bytes);
        self.note(id, entry, argv, took_ns, reply_bytes);
        self.core.observer.request_bytes = under_way;
    }

    /// Notes what is worth it.
    #[cold]
    fn note(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        took_ns: u64,
        reply_bytes: usize,
    ) {
        let flags = entry.spec.flags;
        let request_bytes = match self.core.is_executing_transaction() {
            true => bytes_on_wire(argv),
            false => self.core.observer.request_bytes,
        };
        let event = match flags.has(Flags::FAST) {
            true => "fast-command",
            false => "command",
        };
        self.core.note_latency(event, took_ns);
        if self.core.observer.slots.is_some() && self.core.is_executing_transaction() {
            let parts = &mut self.core.observer.parts;
            parts.keys = parts.keys.and(entry, argv);
            // Nobody has sent what a script executes.
            let is_sent = id != ConnId::SCRIPT;
            parts.bytes_in += if is_sent { request_bytes as u64 } else { 0 };
        } else if self.core.observer.slots.is_some() {
            let used = SlotTraffic {
                ns: took_ns,
                bytes_in: request_bytes as u64,
                bytes_out: reply_bytes as u64 + self.bytes_for_followers(),
            };
            self.core.observer.count_traffic(entry, argv, used);
        }
        if flags.has(Flags::SKIP_COMMANDLOG) {
            return;
        }
        let figures = [took_ns / 1000, request_bytes as u64, reply_bytes as u64];
        for (kind, value) in LogKind::ALL.into_iter().zip(figures) {
            let limits = self.core.observer.settings.logs[kind as usize];
            if limits.from.is_none() {
                continue;
            }
            if limits.from.is_some_and(|from| value >= from) {
                let c = self.core.conns.get(self.core.client_behind(id));
                let entry = LogEntry {
                    id: 0,
                    at_s: self.core.now.unix_us / 1_000_000,
                    value,
                    argv: shortened(argv, &secret_arguments(entry, argv)),
                    peer: c.map(|c| c.info.peer_name()).unwrap_or_default(),
                    name: c.map(|c| c.name.clone()).unwrap_or_default(),
                };
                self.core.observer.log.push(kind, limits, entry);
            }
            self.core.observer.log.shorten(kind, limits.len);
        }
    }

    /// Does something of the server's own. Returns how many nanoseconds it took.
    pub(crate) fn timed(&mut self, f: impl FnOnce(&mut Self)) -> u64 {
        let begin_ns = self.core.observer.ticks.now();
        f(self);
        self.core.observer.ticks.now().saturating_sub(begin_ns)
    }

    pub(crate) fn observe_turn(&mut self) {
        self.core.observer.start();
        self.core.observer.turn_ns = self.core.observer.at_ns;
        self.core.observer.commands_at_turn = self.core.stats.commands;
    }

    /// The driver has written what the turn has brought, and is about to wait.
    pub fn on_turn_over(&mut self) {
        let took_ns = self.core.observer.lap(self.core.observer.turn_ns);
        let commands = self.core.stats.commands
            - self
                .core
                .observer
                .commands_at_turn
                .min(self.core.stats.commands);
        self.core.stats.turn_over(took_ns, commands);
    }
}
