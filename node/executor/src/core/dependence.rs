//! Computes the journal position that must be durable before the current reply may be sent.

use super::Core;
use crate::connection::output::HeldKind;
use crate::connection::{ConnId, Connection, DurabilityChoice};
use crate::journal::JournalPos;
use crate::texts::WRITE_LOST;
use holdfast_engine::Command;
use holdfast_raft_log::injected_bugs::injected;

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
        let is_recorded = d.wrote && c.forwarding.is_some();
        self.hold_reply(id, start, needs, kind);
        if is_recorded {
            self.shard.recorder.record_write(&mut self.conns[id]);
        }
    }

    /// Records which writes must commit before the current reply can be sent. If the command just
    /// executed wrote data, these are its own writes. Otherwise they are the uncommitted writes to
    /// the keys that it read.
    ///
    /// `before` is the length of the effects buffer before the command. The command wrote if the
    /// buffer has grown.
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
            // The arguments do not tell which keys were read. The command may have read the whole
            // keyspace, keys named indirectly, another database, or no key at all. Waiting for all
            // uncommitted writes is correct in each case.
            needs = needs.max(if gate.is_empty() { JournalPos(0) } else { last });
        }
        if injected("query_before_commit") && spec.module_category == Some("search") {
            needs = JournalPos(0);
        }
        self.current.note_read(needs);
    }

    /// Makes the reply to `WATCH` wait for uncommitted writes to its keys. They do not abort the
    /// transaction, so any later read must see them, even at a replica.
    pub(crate) fn note_watched(&mut self, id: ConnId, keys: &[&[u8]]) {
        if self.shard.gated && !self.follows_log() {
            let db = self.conns[id].db;
            let needs = keys.iter().map(|key| self.shard.gate.of_key(db, key)).max();
            if let Some(needs) = needs.filter(|it| *it > self.shard.journal.durable()) {
                self.current.note_read(needs);
            }
        }
    }

    /// Makes the reply of a server command wait for the writes that it made through the engine.
    pub(crate) fn note_written(&mut self) {
        if self.shard.gated {
            self.note_end_of_effects();
        }
    }

    /// Records a change to the function libraries, so that replies that reveal it wait for its
    /// commit.
    pub(crate) fn note_functions_written(&mut self) {
        self.note_written();
        if self.shard.gated {
            self.shard.gate.on_write_all(self.current.depends().needs);
        }
    }

    /// Returns whether a server command may read the dataset. If not, replies with the reason.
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

    /// Must be called before a server command reveals keys. Makes the reply wait like that of a
    /// data command that reads the whole keyspace.
    ///
    /// Replies with an error and returns `false` if the dataset may not be read.
    pub(crate) fn may_show_keys(&mut self, id: ConnId) -> bool {
        let may_read = self.may_read(id);
        if may_read {
            self.note_keyspace_read();
        }
        may_read
    }

    /// Records that the current command depends on every write so far.
    pub(crate) fn note_keyspace_read(&mut self) {
        if self.shard.gated && !self.follows_log() {
            self.current.note_read(match self.shard.gate.is_empty() {
                true => JournalPos(0),
                false => JournalPos(self.shard.journal.position().0 + self.fx.len() as u64),
            });
        }
    }

    /// Must be called before a command reveals function libraries. Makes the reply wait until the
    /// latest change to them is committed. Replies with an error and returns `false` if the dataset
    /// may not be read.
    pub(crate) fn may_show_functions(&mut self, id: ConnId) -> bool {
        let may_read = self.may_read(id);
        if may_read {
            self.note_functions_read();
        }
        may_read
    }

    /// Records that the current command depends on the function libraries.
    pub(crate) fn note_functions_read(&mut self) {
        if self.shard.gated && !self.follows_log() {
            self.current.note_read(self.shard.gate.of_key(0, b""));
        }
    }

    /// After a client's write, makes later reads of the written keys wait for its commit.
    ///
    /// Does nothing inside a transaction or script, where this is done once at the end. That is
    /// safe because no other client sees the writes earlier. Doing it after each command would
    /// revisit the keys of all previous commands.
    fn gate_written(&mut self) {
        if !self.fx.is_in_unit() {
            self.gate_touched();
        }
    }

    /// Records the keys written since the last call as uncommitted. A read of one of them then
    /// waits until all writes executed so far are committed.
    pub(crate) fn gate_touched(&mut self) {
        let last = JournalPos(self.shard.journal.position().0 + self.fx.len() as u64);
        let within = self.fx.touched_within().iter();
        for (db, key) in self.fx.touched().iter().chain(within) {
            self.shard.gate.on_write(db, key, last);
        }
        if !self.fx.flushed().is_empty() {
            self.shard.gate.on_write_all(last);
            self.mark_flush();
        }
    }

    /// Marks the next entry if it flushes a database, so that members keep the earlier data for a
    /// while. A value that looks like the command only causes needless retention.
    #[cold]
    fn mark_flush(&mut self) {
        let has = |name: &[u8]| {
            let mut windows = self.fx.bytes().windows(name.len());
            windows.any(|it| it.eq_ignore_ascii_case(name))
        };
        if let Some(metadata) = self.shard.journal.next_metadata() {
            metadata.flushes = metadata.flushes || has(b"\nflushall\r") || has(b"\nflushdb\r");
        }
    }

    /// Called when a command blocks its client. The command may first have deleted expired keys. If
    /// so, reads of those keys must wait until the deletions are committed. `before` is the length
    /// of the effects buffer before the command.
    pub(crate) fn gate_expired(&mut self, before: usize) {
        if self.shard.gated && self.fx.len() > before {
            self.gate_touched();
        }
    }

    /// Called when a transaction or script has ended. Ending it can add bytes to the write stream,
    /// so update the position whose commit the reply waits for.
    pub(crate) fn settle_unit(&mut self) {
        if self.shard.gated && self.current.depends().wrote {
            self.note_end_of_effects();
        }
    }

    /// Marks the current command as a write whose reply waits until all writes executed so far are
    /// committed.
    fn note_end_of_effects(&mut self) {
        let end = JournalPos(self.shard.journal.position().0 + self.fx.len() as u64);
        self.current.note_write(end);
        self.gate_written();
    }

    /// Resets each client's `last_write` to zero. Called when stream positions start over, for
    /// example when this node joins another shard.
    ///
    /// Writes that committed under the old numbering need no further waiting. A write that is
    /// marked as lost keeps that mark.
    pub fn restart_positions(&mut self) {
        let lost = JournalPos(u64::MAX);
        let written = self.conns.iter_mut().filter(|c| c.last_write != lost);
        written.for_each(|c| c.last_write = JournalPos(0));
    }

    /// Makes the reply to `CLIENT REPLY ON` or `RESET` wait for the client's earlier writes,
    /// because the client treats it as acknowledging all writes whose replies were suppressed.
    ///
    /// Replies with an error and returns `false` if the outcome of those writes is unknown.
    pub(crate) fn gate_on_suppressed_writes(&mut self, id: ConnId) -> bool {
        let waits = |c: &&Connection| c.options.durability() != DurabilityChoice::Async;
        let last = self.conns.get(id).filter(waits).map(|c| c.last_write);
        let Some(last) =
            last.filter(|last| self.shard.gated && *last > self.shard.journal.durable())
        else {
            return true;
        };
        // Position `u64::MAX` marks a write whose outcome is unknown. See
        // `durability::fail_held_writes`.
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
