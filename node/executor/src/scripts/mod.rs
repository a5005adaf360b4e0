//! Scripts and functions that are known, and the one that runs.
//!
//! A script runs within the command that asks for it, and its effects are one unit. If it takes longer than a slice it is
//! set aside with all that it has done so far, and each turn gives it another slice. Until it has ended nothing else may
//! look at the data: commands wait, and after `busy-reply-threshold` they are answered with `-BUSY`. How that is done is in
//! [`crate::executor`]; here is what it works with.

mod cache;
mod libraries;
pub(crate) mod running;

pub(crate) use cache::{Cache, Change};
pub(crate) use libraries::{Found, Policy};

use crate::connection::replies::Replies;
use crate::connection::{ConnId, OwnedArgv};
use crate::core::Core;
use crate::core::current::Current;
use crate::core::host::Now;
use crate::following::Replayed;
use crate::table::Entry;
use crate::texts::{BUSY_FUNCTION, BUSY_SCRIPT};
use holdfast_engine::{Effects, Flags, Rng};
use holdfast_script::{Interpreter, LogLevel, Options, Script};
use libraries::Loaded;
use std::collections::{BTreeSet, VecDeque};
use std::fmt::Write as _;

/// Flags of scripts and functions, as bits in the order of [`holdfast_script::FLAGS`].
pub(crate) const NO_WRITES: u8 = 1;
pub(crate) const ALLOW_OOM: u8 = 1 << 1;
pub(crate) const ALLOW_STALE: u8 = 1 << 2;
pub(crate) const NO_CLUSTER: u8 = 1 << 3;
pub(crate) const ALLOW_CROSS_SLOT: u8 = 1 << 4;

/// Nanoseconds that a script runs for before others have their turn.
const SLICE_NS: u64 = 10_000_000;
/// Bytes of memory that scripts may have, and functions.
const MEMORY_BYTES_MAX: usize = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// `EVAL` and its kind.
    Script,
    /// `FCALL`
    Function,
}

impl Kind {
    /// What others are told while it runs for too long.
    pub fn busy(self) -> &'static str {
        match self {
            Kind::Script => BUSY_SCRIPT,
            Kind::Function => BUSY_FUNCTION,
        }
    }

    pub fn kill_command(self) -> &'static str {
        match self {
            Kind::Script => "SCRIPT KILL",
            Kind::Function => "FUNCTION KILL",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Program {
    /// A script, and its SHA-1.
    Script(Script, [u8; 20]),
    Function(Found),
}

impl Program {
    /// Which of them it is.
    pub fn kind(&self) -> Kind {
        match self {
            Program::Script(..) => Kind::Script,
            Program::Function(_) => Kind::Function,
        }
    }

    /// The script's SHA-1 in hexadecimal, or the function's name.
    pub fn name(&self) -> String {
        match self {
            Program::Script(_, sha) => hex(sha),
            Program::Function(found) => String::from_utf8_lossy(&found.name).into_owned(),
        }
    }
}

/// One run of a script or a function.
#[derive(Debug)]
pub(crate) struct Run {
    pub program: Program,
    /// Who has asked for it.
    pub caller: ConnId,
    /// When it began. For the script time stands still.
    pub now: Now,
    /// The same by the clock that measures.
    pub begun_ns: u64,
    /// When its present slice began.
    pub slice_ns: u64,
    /// It may not write.
    pub is_read_only: bool,
    /// It may write although memory is full.
    pub allows_oom: bool,
    /// Its keys may be in several slots.
    pub crosses_slots: bool,
    /// The slot of its keys so far.
    pub slot: Option<u16>,
    /// It has called a command that writes.
    pub has_written: bool,
    /// It can be set aside.
    pub may_pause: bool,
    /// It is to end, and waits for nothing any more.
    pub is_killed: bool,
    /// It waits for who debugs it, who had sent so many bytes then.
    pub awaits: Option<usize>,
    /// Who has asked for it has closed the connection.
    pub is_caller_gone: bool,
}

/// A command that is not measured before the script has ended.
#[derive(Debug)]
pub(crate) struct Measured {
    pub entry: u16,
    pub argv: OwnedArgv,
    /// How long it was executed for, in nanoseconds.
    pub took_ns: u64,
    /// Bytes in which it came.
    pub request_bytes: usize,
}

/// What is left of a transaction.
#[derive(Debug)]
pub(crate) struct Rest(pub VecDeque<OwnedArgv>);

/// A script that has been set aside.
#[derive(Debug)]
pub(crate) struct Paused {
    pub interpreter: Interpreter,
    pub run: Run,
    /// It comes from a primary, and is no client's.
    pub replayed: Option<Replayed>,
    /// The command that it runs in. During a slice of the script this and `fx` have what was there before.
    pub current: Current,
    /// What it has done so far: an open unit.
    pub fx: Effects,
    /// What there is of the reply: that of a transaction has begun before.
    pub begun: Replies,
    /// Its command, and `EXEC` if it is part of a transaction.
    pub measured: Vec<Measured>,
    pub transaction: Option<Rest>,
    /// `ASKING` was said for it.
    pub was_asking: bool,
    /// Others have been told that it takes too long.
    pub is_late: bool,
}

/// See the module's description.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    pub cache: Cache,
    /// Those that the primary may call: see `following/script.rs`. It has as many itself.
    pub streamed: BTreeSet<[u8; 20]>,
    pub loaded: Loaded,
    for_scripts: Option<Interpreter>,
    for_functions: Option<Interpreter>,
    /// `lua-enable-insecure-api`
    allows_insecure: bool,
    paused: Option<Box<Paused>>,

    /// The one that runs can be set aside.
    pub can_wait: bool,
    /// Set by `DEBUG SET-DISABLE-DENY-SCRIPTS`: also what is not for them.
    pub call_anything: bool,
    /// The time, for a script that takes longer than `busy-reply-threshold`: to all others it is still when it began.
    pub late_now: Option<Now>,
    /// The script whose command is judged has written something.
    pub has_written: bool,
    /// Another length of a slice, for tests.
    pub slice_ns: Option<u64>,
}

impl Scripts {
    /// Whether a script has begun and not ended: nothing else may look at the data.
    #[inline]
    pub fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Whether a command may be executed while a script is set aside. What is about scripts that run for too long, or ends the
    /// process, has to wait until this one has.
    #[cold]
    pub fn lets_pass(&self, core: &Core, entry: &Entry) -> bool {
        // None ever counts as one that runs for too long, so nothing waits for that.
        let never_late = core.config.size("busy-reply-threshold") == 0;
        let is_late = |paused: &Paused| never_late || paused.is_late || paused.run.awaits.is_some();
        let waits = || {
            let name = &entry.full_name[..];
            matches!(
                name,
                "shutdown" | "script|kill" | "function|kill" | "function|stats"
            )
        };
        entry.spec.flags.has(Flags::ALLOW_BUSY)
            && (self.paused.as_deref().is_some_and(is_late) || !waits())
    }

    /// Nanoseconds that a script may run for at a time.
    pub fn slice_ns(&self) -> u64 {
        self.slice_ns.unwrap_or(SLICE_NS)
    }

    /// What runs scripts, or functions. To be given back.
    pub fn take(&mut self, kind: Kind, rng: &mut Rng) -> Interpreter {
        let place = match kind {
            Kind::Script => &mut self.for_scripts,
            Kind::Function => &mut self.for_functions,
        };
        place.take().unwrap_or_else(|| {
            Interpreter::new(&Options {
                for_functions: kind == Kind::Function,
                allows_insecure: self.allows_insecure,
                memory_bytes_max: MEMORY_BYTES_MAX,
                seed: rng.next_u64(),
                redis_version: crate::COMPATIBLE_REDIS_VERSION.into(),
                valkey_version: crate::COMPATIBLE_VALKEY_VERSION.into(),
                server_name: "valkey".into(),
            })
        })
    }

    pub fn give_back(&mut self, kind: Kind, interpreter: Interpreter) {
        let place = match kind {
            Kind::Script => &mut self.for_scripts,
            Kind::Function => &mut self.for_functions,
        };
        *place = Some(interpreter);
    }

    /// `lua-enable-insecure-api`: another surrounding begins with nothing in it.
    pub fn allow_insecure(&mut self, allows: bool) {
        if self.allows_insecure != allows {
            self.allows_insecure = allows;
            drop(self.forget_scripts());
            self.forget_functions();
        }
    }

    /// `SCRIPT FLUSH`: forgets all scripts, and the memory of those that ran. Returns what is to be dropped.
    pub fn forget_scripts(&mut self) -> impl Send + use<> {
        self.streamed.clear();
        (self.cache.flush(), self.for_scripts.take())
    }

    /// The texts of those that the primary may call.
    pub fn streamed_bodies(&self) -> impl Iterator<Item = &[u8]> {
        let bodies = self.streamed.iter();
        bodies.filter_map(move |sha| self.cache.body(sha))
    }

    /// Another keyspace is in place, with functions of its own.
    pub fn forget_functions(&mut self) {
        self.loaded = Loaded::default();
        self.for_functions = None;
    }

    /// Bytes that Lua has, for scripts and for functions.
    pub fn memory(&self) -> [usize; 2] {
        [&self.for_scripts, &self.for_functions].map(|i| i.as_ref().map_or(0, Interpreter::memory))
    }

    /// `server.log`
    pub fn log(level: LogLevel, text: &str) {
        match level {
            LogLevel::Debug => tracing::trace!("<lua> {text}"),
            LogLevel::Verbose => tracing::debug!("<lua> {text}"),
            LogLevel::Notice => tracing::info!("<lua> {text}"),
            LogLevel::Warning => tracing::warn!("<lua> {text}"),
        }
    }

    /// The line for the log when one runs for too long.
    pub fn warn(run: &Run, elapsed_ms: u64) {
        tracing::warn!(
            "Slow script detected: still in execution after {elapsed_ms} milliseconds. You can try killing the script \
             using the {} command. Script name is: {}.",
            run.program.kind().kill_command(),
            run.program.name()
        );
    }

    /// The script that is set aside.
    pub fn paused(&self) -> Option<&Paused> {
        self.paused.as_deref()
    }

    pub fn paused_mut(&mut self) -> Option<&mut Paused> {
        self.paused.as_deref_mut()
    }

    /// Sets a script aside until its next slice.
    pub fn set_aside(&mut self, paused: Box<Paused>) {
        self.paused = Some(paused);
    }

    /// Takes it for its next slice.
    pub fn take_paused(&mut self) -> Option<Box<Paused>> {
        self.paused.take()
    }
}

/// The flags that a script's first line gives it, if there is one.
pub(crate) fn flags_in(body: &[u8]) -> Option<u8> {
    match body.starts_with(b"#!") {
        true => cache::Head::of(body).ok()?.flags,
        false => None,
    }
}

/// A SHA-1 as clients write it.
pub(crate) fn hex(sha: &[u8; 20]) -> String {
    sha.iter()
        .fold(String::with_capacity(40), |mut text, byte| {
            // Writing to a string does not fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
}

/// The SHA-1 that clients write in 40 hexadecimal digits, of any case.
pub(crate) fn sha_of(digits: &[u8]) -> Option<[u8; 20]> {
    let digit = |c: u8| (c as char).to_digit(16).map(|d| d as u8);
    let (pairs, []) = digits.as_chunks::<2>() else {
        return None;
    };
    let mut sha = [0; 20];
    if pairs.len() != sha.len() {
        return None;
    }
    for (byte, [high, low]) in sha.iter_mut().zip(pairs) {
        *byte = digit(*high)? << 4 | digit(*low)?;
    }
    Some(sha)
}

/// What a command that runs a script may do, if the script says what it does.
pub(crate) fn flags_with(command: Flags, script: u8) -> Flags {
    let mut flags = command.without(
        Flags::STALE
            .and(Flags::DENYOOM)
            .and(Flags::WRITE)
            .and(Flags::MAY_REPLICATE),
    );
    if script & (ALLOW_OOM | NO_WRITES) == 0 {
        flags = flags.and(Flags::DENYOOM);
    }
    if script & NO_WRITES == 0 {
        flags = flags.and(Flags::WRITE);
    }
    if script & ALLOW_STALE != 0 {
        flags = flags.and(Flags::STALE);
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_have_their_names() {
        let names = [
            (NO_WRITES, "no-writes"),
            (ALLOW_OOM, "allow-oom"),
            (ALLOW_STALE, "allow-stale"),
            (NO_CLUSTER, "no-cluster"),
            (ALLOW_CROSS_SLOT, "allow-cross-slot-keys"),
        ];
        for (bit, name) in names {
            assert_eq!(holdfast_script::flag(name.as_bytes()), Some(bit), "{name}");
        }
    }
}
