//! Which position of the journal the reply under way depends on.

use super::Core;
use crate::connection::output::HeldKind;
use crate::connection::{ConnId, Connection, DurabilityChoice};
use crate::journal::JournalPos;
use crate::texts::WRITE_LOST;
use holdfast_engine::Command;
use holdfast_raft_log::planted::planted;

impl Core {
    pub(crate) fn gate_reply(&mut self, id: ConnId, start: usize) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let d = self.current.depends();
        if d.wrote {
            c.last_write = d.needs;
            self.shard.commits.note_write(d.needs);
        }
        let kind = match c.options.durability() {
            DurabilityChoice::Async => HeldKind::Free,
            _ if d.wrote => HeldKind::Write,
            _ if d.read => HeldKind::Read,
            _ => HeldKind::Free,
        };
        let needs = if kind == HeldKind::Free {
            JournalPos(0)
        } else {
            d.needs
        };
        self.hold_reply(id, start, needs, kind);
    }

    /// Adds what a command just executed depends on to what the reply under way does.
    pub(crate) fn note_dependence(
        &mut self,
        id: ConnId,
        command: &'static Command,
        argv: &[&[u8]],
        before: usize,
    ) {
        let Some(c) = self.conns.get(id) else { return };
        let db = c.db;
        let last = JournalPos(self.shard.journal.position().0 + self.fx.len() as u64);
        if self.fx.len() > before {
            self.current.note_write(last);
            self.gate_written();
            return;
        }
        if self.follows_log() {
            return;
        }
        let spec = &command.resolve(argv).spec;
        let mut any = false;
        let mut needs = JournalPos(0);
        let gate = &self.shard.gate;
        let found = spec.each_key(argv, &mut |i, _| {
            any = true;
            if let Some(key) = argv.get(i) {
                needs = needs.max(gate.of_key(db, key));
            }
        });
        if !any || found.is_err() || spec.has_unknown_keys() || spec.databases.is_some() {
            // It looks at the whole keyspace, at keys that others name, at another database, or at
            // no key. To wait for the last position is right for all of them.
            needs = needs.max(if gate.is_empty() { JournalPos(0) } else { last });
        }
        if planted("query_before_commit") && spec.module_category == Some("search") {
            needs = JournalPos(0);
        }
        self.current.note_read(needs);
    }

    /// A command that is no data command has written through the engine: its reply waits for that.
    pub(crate) fn note_written(&mut self) {
        if self.shard.gated {
            self.note_end_of_effects();
        }
    }

    /// Functions have changed: what tells of them waits for that.
    pub(crate) fn note_functions_written(&mut self) {
        self.note_written();
        if self.shard.gated {
            self.shard.gate.on_write_all(self.current.depends().needs);
        }
    }

    /// Whether a command of the server may read the memory. If not, its client has been told why.
    fn may_read(&mut self, id: ConnId) -> bool {
        let refusal = match self.shard.gated {
            true => self.shard.journal.refusal(false),
            false => None,
        };
        if let Some(text) = refusal {
            self.reply_error(id, text);
        }
        refusal.is_none()
    }

    /// A command of the server is about to show keys: its reply waits as that of a data command that looks at all keys.
    /// Returns false if nothing may be read from memory, and has said so.
    pub(crate) fn may_show_keys(&mut self, id: ConnId) -> bool {
        if !self.may_read(id) {
            return false;
        }
        if self.shard.gated && !self.follows_log() {
            self.current.note_read(match self.shard.gate.is_empty() {
                true => JournalPos(0),
                false => JournalPos(self.shard.journal.position().0 + self.fx.len() as u64),
            });
        }
        true
    }

    /// The same for functions.
    pub(crate) fn may_show_functions(&mut self, id: ConnId) -> bool {
        let may_read = self.may_read(id);
        if may_read {
            self.note_functions_read();
        }
        may_read
    }

    /// The command under way depends on which functions there are.
    pub(crate) fn note_functions_read(&mut self) {
        if self.shard.gated && !self.follows_log() {
            self.current.note_read(self.shard.gate.of_key(0, b""));
        }
    }

    /// What a client's command has touched: [`Core::gate_touched`], but for the keys of a unit at
    /// its end. It is committed as a whole, and nobody else looks at the data before. Each of its
    /// commands would go through the keys of all before it.
    fn gate_written(&mut self) {
        if !self.fx.is_in_unit() {
            self.gate_touched();
        }
    }

    /// The keys touched since they were last looked at depend on the position behind the effects so far.
    pub(crate) fn gate_touched(&mut self) {
        let last = JournalPos(self.shard.journal.position().0 + self.fx.len() as u64);
        let within = self.fx.touched_within().iter();
        for (db, key) in self.fx.touched().iter().chain(within) {
            self.shard.gate.on_write(db, key, last);
        }
        if !self.fx.flushed().is_empty() {
            self.shard.gate.on_write_all(last);
        }
    }

    /// A command makes its client wait, and may have deleted expired keys all the same. Nobody is
    /// told that they are gone before that is committed.
    pub(crate) fn gate_expired(&mut self, before: usize) {
        if self.shard.gated && self.fx.len() > before {
            self.gate_touched();
        }
    }

    /// A unit of several effects was closed, which has moved the position behind them.
    pub(crate) fn settle_unit(&mut self) {
        if self.shard.gated && self.current.depends().wrote {
            self.note_end_of_effects();
        }
    }

    /// The command under way has written what the effects so far end with.
    fn note_end_of_effects(&mut self) {
        let end = JournalPos(self.shard.journal.position().0 + self.fx.len() as u64);
        self.current.note_write(end);
        self.gate_written();
    }

    /// Positions begin anew, as in another shard's log. Nobody has to wait for what was committed
    /// before. What was lost stays lost.
    pub fn restart_positions(&mut self) {
        let lost = JournalPos(u64::MAX);
        let written = self.conns.iter_mut().filter(|c| c.last_write != lost);
        written.for_each(|c| c.last_write = JournalPos(0));
    }

    /// `CLIENT REPLY ON`, or `RESET`: a client takes the answer for the end of all that it has
    /// written without one. So it waits for that. Returns false if nobody knows what has become of
    /// these writes, and has said so.
    pub(crate) fn may_speak_of_silent_writes(&mut self, id: ConnId) -> bool {
        let waits = |c: &&Connection| c.options.durability() != DurabilityChoice::Async;
        let last = self.conns.get(id).filter(waits).map(|c| c.last_write);
        let Some(last) =
            last.filter(|last| self.shard.gated && *last > self.shard.journal.durable())
        else {
            return true;
        };
        // See `Executor::fail_held_writes`.
        let is_known = last != JournalPos(u64::MAX);
        match is_known {
            true => {
                let needs = self.current.depends().needs.max(last);
                self.current.note_write(needs);
            }
            false => self.reply_raw_error(id, WRITE_LOST),
        }
        is_known
    }
}
