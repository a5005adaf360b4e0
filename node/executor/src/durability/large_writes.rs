//! Writes that are too large for one entry of the shard's log. Their arguments are logged in parts
//! before the command is executed.
//!
//! ```text
//!  client   SET k 500 MB ── waits ─────────────────────────────────► executed, +OK
//!  log      [part][others' entries][part][…][part]   all committed ─┘ [unit: small, names the parts]
//! ```
//!
//! Other clients' entries therefore wait behind at most a few MiB, and the client gets its reply
//! once a small final entry is committed. The write has no effect until then, so an earlier abort
//! (client disconnect, loss of leadership, quorum timeout) leaves no trace. The log format is
//! described in [`holdfast_shard::unit`].

use crate::connection::Close;
use crate::connection::argv::keep_argv;
use crate::connection::output::FREE;
use crate::connection::pending_write::Held;
use crate::connection::{ConnId, OwnedArgv, ReplyMode, State, Wait};
use crate::core::Core;
use crate::durability::commit::note_progress;
use crate::executor::Executor;
use crate::journal::MIB;
use crate::journal::quorum::PART_BYTES;
use crate::table::{Entry, Special};
use crate::transactions;
use holdfast_engine::Flags;
use holdfast_engine::LoggedArgument;
use holdfast_shard::entry::Level;
use holdfast_shard::unit::long_arguments;
use holdfast_shard::unit::refer_around;
use holdfast_shard::unit::{Place, text_len};
use smallvec::SmallVec;
use std::collections::VecDeque;

/// Commands larger than this are logged before they are executed.
const LARGE_WRITE_BYTES: usize = MIB;
/// When a large write is executed, its arguments are already in the log. Its final entry refers to
/// arguments of at least this length instead of copying them. Shorter ones are copied, to keep the
/// number of references small.
const REFER_BYTES_MIN: usize = MIB / 32;
/// Limit on the proposed but uncommitted bytes of all large writes. It roughly bounds how much data
/// other entries wait behind.
const IN_FLIGHT_BYTES_MAX: u64 = 4 * MIB as u64;
/// Limit on the total size of the large writes being logged at once, since every member buffers
/// them in memory until they take effect. A single write may exceed it.
const OPEN_BYTES_MAX: u64 = 1024 * MIB as u64;

/// The progress of one large write.
#[derive(Debug)]
struct LargeWrite {
    conn: ConnId,
    /// The ID under which its parts are logged, once logging has started.
    unit: Option<u64>,
    /// Encoded size of its arguments.
    len: u64,
    /// The position up to which the arguments have been proposed.
    place: Place,
    proposed: u64,
    logged: u64,
    since_ms: u64,
}

/// The size thresholds for large writes. Tests lower them to get many large writes from small
/// arguments.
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

/// The large writes that are being logged, in arrival order.
#[derive(Debug, Default)]
pub(crate) struct LargeWrites {
    lengths: Lengths,
    writes: VecDeque<LargeWrite>,
    /// Whether the next part is taken from the oldest unfinished write. This alternates with taking
    /// it from the write that has made the least progress.
    ///
    /// Without these turns, a steady supply of shorter writes could starve a long one. That would
    /// block log compaction, which cannot pass the first part of an unfinished write.
    is_turn_of_first: bool,
    /// Monotonic time at which the last part was committed.
    progress_ms: u64,
    /// The large write that is being executed.
    executing: Option<Logged>,
}

/// A large write whose arguments are in the log.
#[derive(Debug, Default)]
pub(crate) struct Logged {
    /// The transaction's commands, once it has finished.
    pub queue: Vec<OwnedArgv>,
}

impl LargeWrites {
    /// Returns the large write that is being executed.
    pub(crate) fn executing(&mut self) -> Option<&mut Logged> {
        self.executing.as_mut()
    }

    /// Returns the index of the write from which to propose the next part, if the limits allow one.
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
            // Prefer the write with the least progress, so that a short write does not wait for all
            // of a long one.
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

    /// Returns the length from which arguments are referenced by the effects instead of copied.
    pub(crate) fn refer_bytes_min(&self) -> usize {
        self.lengths.refer
    }

    /// Returns the monotonic time at which the last part was committed.
    pub(crate) fn progress_ms(&self) -> u64 {
        self.progress_ms
    }

    /// Records that parts have committed. Each item is the ID of a large write and the length of
    /// the part.
    pub(crate) fn on_logged(&mut self, parts: &[(u64, usize)], now_ms: u64) {
        self.progress_ms = now_ms;
        for (unit, len) in parts {
            // The ID may be unknown here. A command with small arguments can produce large effects,
            // which are also logged in parts, but only after it has executed.
            if let Some(write) = self.writes.iter_mut().find(|w| w.unit == Some(*unit)) {
                write.logged += *len as u64;
            }
        }
    }

    /// Removes the first write whose arguments are all committed. Returns its client and the ID
    /// under which the arguments were logged.
    pub(crate) fn take_logged(&mut self) -> Option<(ConnId, Option<u64>)> {
        let i = self.writes.iter().position(|w| w.logged == w.len)?;
        self.writes.remove(i).map(|write| (write.conn, write.unit))
    }

    /// Removes all writes, and returns their clients.
    pub(crate) fn take_all(&mut self) -> Vec<ConnId> {
        self.writes.drain(..).map(|write| write.conn).collect()
    }

    /// Aborts a write that has seen no commit for `limit_ms`, and returns its client.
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

    /// Returns whether a command is too large for one entry and the shard's format level supports
    /// logging it in parts.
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

    /// Blocks the client and starts logging its command's arguments. Returns `false` if the client
    /// no longer exists.
    pub(crate) fn begin(
        &mut self,
        core: &mut Core,
        id: ConnId,
        is_exec: bool,
        argv: &[&[u8]],
    ) -> bool {
        let Some(c) = core.conns.get(id) else {
            return false;
        };
        let held = Held {
            commands: [keep_argv(&core.engine, argv)],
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

    /// Proposes further parts, as far as the limits allow.
    pub(crate) fn log_more(&mut self, core: &mut Core) {
        let part_bytes = self.lengths.part;
        while let Some(i) = self.next() {
            // The parts of aborted writes also stay in memory until they commit.
            let pending =
                (core.shard.journal.quorum()).map_or(0, |it| it.replica().pending_bytes().1);
            if pending > core.budget.log_bytes_max() / 2 {
                return;
            }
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
                // Leadership has ended, and the executor will be notified shortly.
                return;
            }
            write.proposed += len;
            self.is_turn_of_first ^= true;
        }
    }

    /// Aborts the large write of a disconnected client.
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

/// If the command is a large write, starts logging its arguments and returns `true`. Must be
/// the last check before execution.
pub(crate) fn logs_first(ex: &mut Executor, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    // Do not log a script's arguments in advance. What a script logs is the writes that it
    // makes, not its arguments. Also, a write that is logged in advance must execute without
    // being suspended, so an endless script could not be killed.
    let logs = ex.large_writes.is_large(&ex.core, id, entry, argv)
        && !runs_scripts(&ex.core, id, entry)
        && ex.has_flags(id, entry, argv, Flags::WRITE);
    let is_exec = entry.special == Special::Exec;
    logs && ex.large_writes.begin(&mut ex.core, id, is_exec, argv)
}

/// Returns whether a command, or any command in the transaction that it ends, runs a script.
fn runs_scripts(core: &Core, id: ConnId, entry: &Entry) -> bool {
    let queue = core.conns.get(id).and_then(|c| c.transaction.multi());
    let is_script = |argv: &OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        core.table.find(&argv).is_some_and(|it| it.runs_scripts)
    };
    entry.runs_scripts
        || entry.special == Special::Exec
            && queue.is_some_and(|multi| multi.queue.iter().any(is_script))
}

/// Called when parts of large writes have committed. Each item is the ID of a write and the
/// size of the part in bytes.
pub(crate) fn on_parts_logged(ex: &mut Executor, parts: &[(u64, usize)]) {
    ex.large_writes.on_logged(parts, ex.core.now.mono_ms());
    ex.core.shard.leadership.on_quorum_contact();
    note_progress(ex);
    execute_logged_writes(ex);
}

/// Executes the large writes that are fully logged. Blocked clients that an earlier write has
/// woken are served first.
pub(crate) fn execute_logged_writes(ex: &mut Executor) {
    while !ex.blocked.is_serving()
        && let Some((id, unit)) = ex.large_writes.take_logged()
    {
        if let Some(unit) = unit {
            execute_logged(ex, id, unit);
        }
    }
    ex.large_writes.log_more(&mut ex.core);
}

/// Executes a command whose arguments are logged.
fn execute_logged(ex: &mut Executor, id: ConnId, unit: u64) {
    let held = ex.core.conns.get_mut(id).and_then(|c| {
        let state = std::mem::replace(&mut c.state, State::Ready);
        match state {
            State::Logging(held) if c.close == Close::Open => {
                c.options.set_asking(held.asking);
                if held.is_silent {
                    c.reply = ReplyMode::SkipNext;
                }
                Some(held)
            }
            _ => None,
        }
    });
    let Some(held) = held else {
        return ex.core.shard.journal.abort_unit(unit);
    };
    // The entry must contain only this command's effects.
    ex.flush_effects();
    ex.large_writes.begin_executing();
    let [argv] = &held.commands;
    // Let the effects refer to the already logged arguments instead of copying them, unless a
    // migration target or external replica needs the complete effects. Imports only look for
    // flushes, which their own links cannot send.
    let is_tapped = match ex.core.conns.get(id) {
        Some(c) if c.role.is_import_link() => ex.migrate.exports_slots(),
        _ => ex.migrate.migrates(),
    };
    if !is_tapped && !ex.replicas.is_active() {
        let queue = ex.core.conns.get(id).and_then(|c| c.transaction.multi());
        let logged = |(word, from)| LoggedArgument::new(word, from);
        let bytes_min = ex.large_writes.refer_bytes_min();
        ex.core.fx.set_logged(match queue {
            Some(multi) if held.is_exec => {
                let words = long_arguments(&multi.queue[..], bytes_min);
                words.map(logged).collect()
            }
            _ => {
                let words = long_arguments(&held.commands[..], bytes_min);
                words.map(logged).collect()
            }
        });
    }
    ex.execute_owned(id, argv);
    ex.core.fx.set_logged(Vec::new());
    let logged = ex.large_writes.end_executing();
    if ex.core.fx.is_empty() {
        ex.core.shard.journal.abort_unit(unit);
    } else {
        let (effects, omitted) = (ex.core.fx.bytes(), ex.core.fx.omitted());
        let spans = match logged.queue.is_empty() {
            true => refer_around(effects, omitted, &held.commands[..]),
            false => refer_around(effects, omitted, &logged.queue[..]),
        };
        ex.append_effects(Some((unit, &spans[..])));
    }
    ex.core.mark_dirty(id);
    ex.resume(id);
}

/// Called when the Raft term or this node's state has changed. Large writes whose arguments
/// were still being logged have not been executed yet, so they are queued to start over, here
/// or on another node.
pub(crate) fn restart_large_writes(ex: &mut Executor) {
    for id in ex.large_writes.take_all() {
        let Some(c) = ex.core.conns.get_mut(id) else {
            continue;
        };
        match std::mem::replace(&mut c.state, State::Ready) {
            State::Logging(held) => {
                c.options.set_asking(held.asking);
                if held.is_silent {
                    c.reply = ReplyMode::SkipNext;
                }
                ex.park(id, Wait::Route, held.into_argv());
            }
            other => c.state = other,
        }
    }
}

/// Fails the large writes for which the quorum has made no progress in `limit_ms`.
pub(crate) fn expire_large_writes(ex: &mut Executor, limit_ms: u64) {
    while let Some(id) = ex.large_writes.abort_late(&mut ex.core, limit_ms) {
        let Some(c) = ex.core.conns.get_mut(id) else {
            continue;
        };
        if c.role.is_import_link() {
            // The import must not continue without this command.
            ex.core.close_client(id, Close::Now);
            continue;
        }
        let is_exec = match std::mem::replace(&mut c.state, State::Ready) {
            State::Logging(held) => {
                if held.is_silent {
                    c.reply = ReplyMode::Skip;
                }
                held.is_exec
            }
            _ => false,
        };
        if is_exec {
            transactions::discard(ex, id);
        }
        let text = ex.core.unserved().no_quorum;
        ex.core.stats.note_error(text);
        ex.core.append_answer(id, text, FREE);
        ex.resume(id);
    }
}
