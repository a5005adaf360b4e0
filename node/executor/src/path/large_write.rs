//! Writes that are too long for one entry of the shard's log: their words are logged before they are executed.
//!
//! ```text
//!  client   SET k 500 MB ── waits ─────────────────────────────────► executed, +OK
//!  log      [part][others' entries][part][…][part]   all committed ─┘ [unit: small, names the parts]
//! ```
//!
//! So other clients' entries wait for a few MiB of it at most, and its own client is told OK when a small entry is committed. Nothing
//! has happened until then: whatever ends it before (the client goes, the office ends, the quorum is silent) leaves nothing of it.
//! What stands in the log is described in [`holdfast_shard::unit`].

use crate::connection::held::{Argument, Held};
use crate::connection::output::FREE;
use crate::connection::{Close, ConnId, OwnedArgv, ReplyMode, State};
use crate::durable::MIB;
use crate::durable::journal::PART_BYTES;
use crate::executor::Executor;
use crate::table::{Entry, Special};
use holdfast_engine::{Flags, LoggedArgument};
use holdfast_shard::entry::Level;
use holdfast_shard::unit::{Place, long_words, refer_around, text_len};
use smallvec::SmallVec;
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
    pub(crate) lengths: Lengths,
    writes: VecDeque<LargeWrite>,
    /// The next part is of the first write that has more, however much of it is proposed. Every
    /// other one is. Otherwise a long write would never end while short ones keep coming, and the
    /// log is not cut behind the first part of an open unit.
    is_turn_of_first: bool,
    /// When a part was committed last, by the monotonic clock.
    pub(crate) progress_ms: u64,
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
}

impl Executor {
    /// Has a command wait until its words are logged, if it is a large write. To be asked when nothing else keeps it from being executed.
    pub(crate) fn logs_first(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let is_exec = entry.special == Special::Exec;
        let Some(c) = self.core.conns.get(id) else {
            return false;
        };
        let bytes = match &c.multi {
            Some(multi) if is_exec => multi.bytes,
            _ => argv.iter().map(|arg| arg.len()).sum(),
        };
        if bytes <= self.large_writes.lengths.write
            || self.large_writes.executing.is_some()
            || self.core.shard.journal.level() < Some(Level::UNITS)
            // What a script writes is not what it was sent. And what is executed in one go could
            // not be suspended: nobody could end a script that does not end by itself.
            || self.runs_scripts(id, entry)
            || !self.has_flags(id, entry, argv, Flags::WRITE)
        {
            return false;
        }
        let own = |arg: &&[u8]| match self.core.engine.offered_at(arg) {
            Some(shared) => Argument::Shared(shared),
            None => Argument::Own(Box::from(*arg)),
        };
        let held = Held {
            commands: [argv.iter().map(own).collect()],
            is_exec,
            asking: c.asking,
            is_silent: c.reply == ReplyMode::Skip,
        };
        let Some(c) = self.core.conns.get_mut(id) else {
            return false;
        };
        let len = match &c.multi {
            Some(multi) if is_exec => text_len(&multi.queue[..]),
            _ => text_len(&held.commands[..]),
        };
        c.state = State::Logging(Box::new(held));
        self.large_writes.writes.push_back(LargeWrite {
            conn: id,
            unit: None,
            len,
            place: Place::default(),
            proposed: 0,
            logged: 0,
            since_ms: self.core.now.mono_ms(),
        });
        self.log_large_writes();
        true
    }

    /// Whether a command, or one in the transaction that it ends, runs a script.
    fn runs_scripts(&self, id: ConnId, entry: &Entry) -> bool {
        let queue = self.core.conns.get(id).and_then(|c| c.multi.as_ref());
        let is_script = |argv: &OwnedArgv| {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
            self.core
                .table
                .find(&argv)
                .is_some_and(|it| it.runs_scripts)
        };
        entry.runs_scripts
            || entry.special == Special::Exec
                && queue.is_some_and(|multi| multi.queue.iter().any(is_script))
    }

    /// Proposes more of the large writes' words, as far as there is room.
    fn log_large_writes(&mut self) {
        let part_bytes = self.large_writes.lengths.part;
        while let Some(i) = self.large_writes.next() {
            let Some(write) = self.large_writes.writes.get_mut(i) else {
                return;
            };
            if write.unit.is_none() {
                write.unit = self.core.shard.journal.begin_unit();
            }
            let mut part = Vec::with_capacity(part_bytes);
            if let Some(c) = self.core.conns.get(write.conn)
                && let State::Logging(held) = &c.state
            {
                let place = &mut write.place;
                match &c.multi {
                    Some(multi) if held.is_exec => {
                        place.read(&multi.queue[..], part_bytes, &mut part);
                    }
                    _ => place.read(&held.commands[..], part_bytes, &mut part),
                }
            }
            let len = part.len() as u64;
            let unit = write.unit.filter(|_| len > 0);
            if !unit.is_some_and(|unit| self.core.shard.journal.append_part(unit, part)) {
                // The office has ended, and the news of it is on its way.
                return;
            }
            write.proposed += len;
            self.large_writes.is_turn_of_first ^= true;
        }
    }

    /// Parts are committed: these many bytes of these units.
    pub(crate) fn on_parts_logged(&mut self, parts: &[(u64, usize)]) {
        self.large_writes.progress_ms = self.core.now.mono_ms();
        self.core.shard.leadership.hear_quorum();
        self.note_progress();
        for (unit, len) in parts {
            let mut writes = self.large_writes.writes.iter_mut();
            // Parts of a command that was executed before have no write here.
            if let Some(write) = writes.find(|w| w.unit == Some(*unit)) {
                write.logged += *len as u64;
            }
        }
        self.execute_logged_writes();
    }

    /// Executes what is logged, unless clients are being served that have waited for an earlier
    /// write: they come first.
    pub(crate) fn execute_logged_writes(&mut self) {
        let logged = |w: &LargeWrite| w.logged == w.len;
        while !self.is_serving()
            && let Some(i) = self.large_writes.writes.iter().position(logged)
        {
            if let Some(write) = self.large_writes.writes.remove(i) {
                self.execute_logged(write);
            }
        }
        self.log_large_writes();
    }

    /// Executes a command whose words are logged.
    fn execute_logged(&mut self, write: LargeWrite) {
        let (id, Some(unit)) = (write.conn, write.unit) else {
            return;
        };
        let held = self.core.conns.get_mut(id).and_then(|c| {
            let state = std::mem::replace(&mut c.state, State::Ready);
            match state {
                State::Logging(held) if c.close == Close::Open => {
                    c.asking = held.asking;
                    if held.is_silent {
                        c.reply = ReplyMode::SkipNext;
                    }
                    Some(held)
                }
                _ => None,
            }
        });
        let Some(held) = held else {
            return self.core.shard.journal.abort_unit(unit);
        };
        // The entry is to hold the effects of this command alone.
        self.flush_effects();
        self.large_writes.executing = Some(Logged::default());
        let [argv] = &held.commands;
        let shared = |arg: &Argument| match arg {
            Argument::Shared(bytes) => Some(bytes.clone()),
            Argument::Own(_) => None,
        };
        self.core.engine.offer(argv.iter().filter_map(shared));
        // Others want the effects as they are: targets of slots, and followers.
        if !self.migrates() && !self.followers.is_active() {
            let queue = self.core.conns.get(id).and_then(|c| c.multi.as_ref());
            let logged = |(word, from)| LoggedArgument::new(word, from);
            let bytes_min = self.large_writes.lengths.refer;
            self.core.fx.set_logged(match queue {
                Some(multi) if held.is_exec => {
                    let words = long_words(&multi.queue[..], bytes_min);
                    words.map(logged).collect()
                }
                _ => {
                    let words = long_words(&held.commands[..], bytes_min);
                    words.map(logged).collect()
                }
            });
        }
        let words: SmallVec<[&[u8]; 16]> = argv.iter().map(AsRef::as_ref).collect();
        self.execute_kept(id, &words);
        self.core.engine.withdraw();
        self.core.fx.set_logged(Vec::new());
        let logged = self.large_writes.executing.take().unwrap_or_default();
        if self.core.fx.is_empty() {
            self.core.shard.journal.abort_unit(unit);
        } else {
            let (effects, omitted) = (self.core.fx.bytes(), self.core.fx.omitted());
            let spans = match logged.queue.is_empty() {
                true => refer_around(effects, omitted, &held.commands[..]),
                false => refer_around(effects, omitted, &logged.queue[..]),
            };
            self.pour_effects(Some((unit, &spans[..])));
        }
        self.core.mark_dirty(id);
        self.resume(id);
    }

    /// A client is gone: what it wanted to write is given up.
    pub(crate) fn drop_large_write(&mut self, id: ConnId) {
        let writes = &mut self.large_writes.writes;
        let Some(i) = writes.iter().position(|w| w.conn == id) else {
            return;
        };
        if let Some(unit) = writes.remove(i).and_then(|write| write.unit) {
            self.core.shard.journal.abort_unit(unit);
        }
        self.log_large_writes();
    }

    /// The office, or the state, is another one. Nothing has been executed: the commands begin anew, here or elsewhere
    /// ([`Executor::retry_parked`]).
    pub(crate) fn restart_large_writes(&mut self) {
        for write in std::mem::take(&mut self.large_writes.writes) {
            let Some(c) = self.core.conns.get_mut(write.conn) else {
                continue;
            };
            match std::mem::replace(&mut c.state, State::Ready) {
                State::Logging(held) => {
                    c.asking = held.asking;
                    if held.is_silent {
                        c.reply = ReplyMode::SkipNext;
                    }
                    self.park(write.conn, held.into_argv());
                }
                other => c.state = other,
            }
        }
    }

    /// Gives up writes of which the quorum has taken nothing for `limit_ms`.
    pub(crate) fn expire_large_writes(&mut self, limit_ms: u64) {
        let now = self.core.now.mono_ms();
        let progress_ms = self.large_writes.progress_ms;
        let late = |w: &LargeWrite| now.saturating_sub(w.since_ms.max(progress_ms)) >= limit_ms;
        while let Some(i) = self.large_writes.writes.iter().position(late) {
            let Some(write) = self.large_writes.writes.remove(i) else {
                return;
            };
            if let Some(unit) = write.unit {
                self.core.shard.journal.abort_unit(unit);
            }
            let id = write.conn;
            let Some(c) = self.core.conns.get_mut(id) else {
                continue;
            };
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
                self.discard(id);
            }
            let text = self.unserved().no_quorum;
            self.core.stats.note_error(text);
            self.core.append_answer(id, text, FREE);
            self.resume(id);
        }
    }
}
