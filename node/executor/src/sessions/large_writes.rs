//! Writes that are too long for one entry of the shard's log: their words are logged before they are executed.
//!
//! ```text
//!  client   SET k 500 MB ── waits ─────────────────────────────────► executed, +OK
//!  log      [part][others' entries][part][…][part]   all committed ─┘ [unit: small, names the parts]
//! ```
//!
//! So other clients' entries wait for a few MiB of it at most, and its own client is told OK when a small entry is committed. Nothing
//! has happened until then: whatever ends it before (the client goes, leadership ends, the quorum is silent) leaves nothing of it.
//! What stands in the log is described in [`holdfast_shard::unit`].

use crate::connection::held::{Argument, Held};
use crate::connection::{ConnId, OwnedArgv, ReplyMode, State};
use crate::core::Core;
use crate::durable::MIB;
use crate::durable::journal::PART_BYTES;
use crate::table::{Entry, Special};
use holdfast_shard::entry::Level;
use holdfast_shard::unit::{Place, text_len};
use std::collections::VecDeque;

/// A command with more bytes is logged before it is executed.
const LARGE_WRITE_BYTES: usize = MIB;
/// Arguments from this length on are not copied into the effects. So many of them make few pieces.
const REFER_BYTES_MIN: usize = MIB / 32;
/// Bytes of parts that are proposed and not committed, of all large writes: about how much others' entries wait for.
const IN_FLIGHT_BYTES_MAX: u64 = 4 * MIB as u64;
/// Bytes of large writes that are being logged at a time, since every member keeps them in memory until they take effect. The next one waits,
/// unless it is the only one.
const OPEN_BYTES_MAX: u64 = 1024 * MIB as u64;

/// What is known of one of them.
#[derive(Debug)]
struct LargeWrite {
    conn: ConnId,
    /// Its unit in the log, once it is its turn.
    unit: Option<u64>,
    /// Bytes of its words.
    len: u64,
    /// How far they are proposed,
    place: Place,
    proposed: u64,
    logged: u64,
    since_ms: u64,
}

/// What counts as long. Tests have shorter words, and so many more of them.
#[derive(Debug)]
pub(crate) struct Lengths {
    /// [`LARGE_WRITE_BYTES`]
    pub write: usize,
    /// [`REFER_BYTES_MIN`]
    pub refer: usize,
    /// [`PART_BYTES`]
    pub part: usize,
    /// [`IN_FLIGHT_BYTES_MAX`]
    pub in_flight: u64,
}

impl Default for Lengths {
    fn default() -> Lengths {
        Lengths {
            write: LARGE_WRITE_BYTES,
            refer: REFER_BYTES_MIN,
            part: PART_BYTES,
            in_flight: IN_FLIGHT_BYTES_MAX,
        }
    }
}

/// The large writes that are being logged, in order of their coming.
#[derive(Debug, Default)]
pub(crate) struct LargeWrites {
    lengths: Lengths,
    writes: VecDeque<LargeWrite>,
    /// The next part is of the first write that has more, however much of it is proposed. Every
    /// other one is. Otherwise a long write would never end while short ones keep coming, and the
    /// log is not cut behind the first part of an open unit.
    is_turn_of_first: bool,
    /// When a part was committed last, by the monotonic clock.
    progress_ms: u64,
    /// The one that is being executed.
    executing: Option<Logged>,
}

/// Words that are in the log.
#[derive(Debug, Default)]
pub(crate) struct Logged {
    /// Those of a transaction, once it is over.
    pub queue: Vec<OwnedArgv>,
}

impl LargeWrites {
    /// The one that is being executed just now.
    pub(crate) fn executing(&mut self) -> Option<&mut Logged> {
        self.executing.as_mut()
    }

    /// The next one with words to propose, if there is room for them.
    fn next(&self) -> Option<usize> {
        let in_flight: u64 = self.writes.iter().map(|w| w.proposed - w.logged).sum();
        if in_flight >= self.lengths.in_flight {
            return None;
        }
        let mut open = 0;
        let mut next: Option<(u64, usize)> = None;
        for (i, write) in self.writes.iter().enumerate() {
            if open > 0 && open + write.len > OPEN_BYTES_MAX {
                break;
            }
            open += write.len;
            if write.proposed == write.len {
                continue;
            }
            if self.is_turn_of_first {
                return Some(i);
            }
            // In turn, so that a short one is not behind all of a long one.
            if next.is_none_or(|(least, _)| write.proposed < least) {
                next = Some((write.proposed, i));
            }
        }
        next.map(|(_, i)| i)
    }

    #[cfg(test)]
    pub(crate) fn set_lengths(&mut self, lengths: Lengths) {
        self.lengths = lengths;
    }

    /// Arguments from this length on are not copied into the effects.
    pub(crate) fn refer_bytes_min(&self) -> usize {
        self.lengths.refer
    }

    /// When a part was committed last, by the monotonic clock.
    pub(crate) fn progress_ms(&self) -> u64 {
        self.progress_ms
    }

    /// Parts are committed: these many bytes of these units.
    pub(crate) fn on_logged(&mut self, parts: &[(u64, usize)], now_ms: u64) {
        self.progress_ms = now_ms;
        for (unit, len) in parts {
            // Parts of a command that was executed before have no write here.
            if let Some(write) = self.writes.iter_mut().find(|w| w.unit == Some(*unit)) {
                write.logged += *len as u64;
            }
        }
    }

    /// Takes the first write whose words are all logged: its client, and its unit.
    pub(crate) fn take_logged(&mut self) -> Option<(ConnId, Option<u64>)> {
        let i = self.writes.iter().position(|w| w.logged == w.len)?;
        self.writes.remove(i).map(|write| (write.conn, write.unit))
    }

    /// Forgets all writes, and returns their clients.
    pub(crate) fn take_all(&mut self) -> Vec<ConnId> {
        self.writes.drain(..).map(|write| write.conn).collect()
    }

    /// Aborts a write of which the quorum has taken nothing for `limit_ms`, and returns its client.
    pub(crate) fn abort_late(&mut self, core: &mut Core, limit_ms: u64) -> Option<ConnId> {
        let (now_ms, progress_ms) = (core.now.mono_ms(), self.progress_ms);
        let is_late =
            |w: &LargeWrite| now_ms.saturating_sub(w.since_ms.max(progress_ms)) >= limit_ms;
        let write = self.writes.remove(self.writes.iter().position(is_late)?)?;
        if let Some(unit) = write.unit {
            core.shard.journal.abort_unit(unit);
        }
        Some(write.conn)
    }

    pub(crate) fn begin_executing(&mut self) {
        self.executing = Some(Logged::default());
    }

    pub(crate) fn end_executing(&mut self) -> Logged {
        self.executing.take().unwrap_or_default()
    }

    /// Whether a command is too long for one entry, and the shard can take it in parts.
    #[inline]
    pub(crate) fn is_large(&self, core: &Core, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let Some(c) = core.conns.get(id) else {
            return false;
        };
        let bytes = match c.transaction.multi() {
            Some(multi) if entry.special == Special::Exec => multi.bytes,
            _ => argv.iter().map(|arg| arg.len()).sum(),
        };
        bytes > self.lengths.write
            && self.executing.is_none()
            && core.shard.journal.level() >= Some(Level::UNITS)
    }

    /// Has a command wait, and begins to log its words. Returns whether its client is there.
    pub(crate) fn begin(
        &mut self,
        core: &mut Core,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
    ) -> bool {
        let is_exec = entry.special == Special::Exec;
        let Some(c) = core.conns.get(id) else {
            return false;
        };
        let own = |arg: &&[u8]| match core.engine.offered_at(arg) {
            Some(shared) => Argument::Shared(shared),
            None => Argument::Own(Box::from(*arg)),
        };
        let held = Held {
            commands: [argv.iter().map(own).collect()],
            is_exec,
            asking: c.options.asking(),
            is_silent: c.reply == ReplyMode::Skip,
        };
        let Some(c) = core.conns.get_mut(id) else {
            return false;
        };
        let len = match c.transaction.multi() {
            Some(multi) if is_exec => text_len(&multi.queue[..]),
            _ => text_len(&held.commands[..]),
        };
        c.state = State::Logging(Box::new(held));
        self.writes.push_back(LargeWrite {
            conn: id,
            unit: None,
            len,
            place: Place::default(),
            proposed: 0,
            logged: 0,
            since_ms: core.now.mono_ms(),
        });
        self.log_more(core);
        true
    }

    /// Proposes more of the large writes' words, as far as there is room.
    pub(crate) fn log_more(&mut self, core: &mut Core) {
        let part_bytes = self.lengths.part;
        while let Some(i) = self.next() {
            let Some(write) = self.writes.get_mut(i) else {
                return;
            };
            if write.unit.is_none() {
                write.unit = core.shard.journal.begin_unit();
            }
            let mut part = Vec::with_capacity(part_bytes);
            if let Some(c) = core.conns.get(write.conn)
                && let State::Logging(held) = &c.state
            {
                let place = &mut write.place;
                match c.transaction.multi() {
                    Some(multi) if held.is_exec => {
                        place.read(&multi.queue[..], part_bytes, &mut part);
                    }
                    _ => place.read(&held.commands[..], part_bytes, &mut part),
                }
            }
            let len = part.len() as u64;
            let unit = write.unit.filter(|_| len > 0);
            if !unit.is_some_and(|unit| core.shard.journal.append_part(unit, part)) {
                // Leadership has ended, and the news of it is on its way.
                return;
            }
            write.proposed += len;
            self.is_turn_of_first ^= true;
        }
    }

    /// A client is gone: what it wanted to write is given up.
    pub(crate) fn forget_client(&mut self, core: &mut Core, id: ConnId) {
        let writes = &mut self.writes;
        let Some(i) = writes.iter().position(|w| w.conn == id) else {
            return;
        };
        if let Some(unit) = writes.remove(i).and_then(|write| write.unit) {
            core.shard.journal.abort_unit(unit);
        }
        self.log_more(core);
    }
}
