//! The state of scripting: cached scripts, loaded functions, and the running script.
//!
//! A script runs within its calling command, and its effects form one atomic unit. A script that
//! exceeds its time slice is suspended, and gets another slice in each turn (iteration of the event
//! loop). Until it ends, nothing else may access the data: commands wait, and after
//! `busy-reply-threshold` they fail with `-BUSY`. The scheduling is in `scripts/start.rs` and
//! `event_loop/script.rs`. This module holds its data.

mod cache;
pub(crate) mod calls;
pub(crate) mod commands;
mod garbage;
mod libraries;
mod loading;
pub(crate) mod running;
pub(crate) mod shard_scope;
mod start;

pub(crate) use start::{pause_replay, reply_without_client, run_without_client};

pub(crate) use cache::{Cache, Change, Epochs};
pub(crate) use libraries::{Found, Policy};

use crate::account::{Account, Charge};
use crate::connection::replies::Replies;
use crate::connection::{ConnId, OwnedArgv};
use crate::core::Core;
use crate::core::current::Current;
use crate::core::host::Now;
use crate::table::Entry;
use crate::texts::{BUSY_FUNCTION, BUSY_SCRIPT};
use holdfast_engine::{Effects, Flags, Rng};
use holdfast_resp::quoting::excerpt;
use holdfast_script::{Interpreter, LogLevel, Options, Script};
use holdfast_shard::fields::to_hex;
use libraries::Loaded;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Flags of scripts and functions, as bits in the order of [`holdfast_script::FLAGS`].
pub(crate) const NO_WRITES: u8 = 1;
pub(crate) const ALLOW_OOM: u8 = 1 << 1;
pub(crate) const ALLOW_STALE: u8 = 1 << 2;
pub(crate) const NO_CLUSTER: u8 = 1 << 3;
pub(crate) const ALLOW_CROSS_SLOT: u8 = 1 << 4;

/// Length of a script's time slice, in nanoseconds.
const SLICE_NS: u64 = 10_000_000;
/// Memory limit for each interpreter: the one for scripts and the one for functions.
const MEMORY_BYTES_MAX: usize = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// `EVAL` and its variants.
    Script,
    /// `FCALL` and `FCALL_RO`.
    Function,
}

impl Kind {
    /// Returns the `-BUSY` error text for this kind.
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
    pub fn kind(&self) -> Kind {
        match self {
            Program::Script(..) => Kind::Script,
            Program::Function(_) => Kind::Function,
        }
    }

    /// Returns the script's SHA-1 in hexadecimal, or the function's name.
    pub fn name(&self) -> String {
        match self {
            Program::Script(_, sha) => to_hex(sha),
            Program::Function(found) => excerpt(&found.name).into_owned(),
        }
    }
}

/// One run of a script or a function.
#[derive(Debug)]
pub(crate) struct Run {
    pub program: Program,
    /// The calling client.
    pub caller: ConnId,
    /// The start time. Time is frozen at this value while the script runs.
    pub now: Now,
    /// The start time by the clock used for latency measurement.
    pub begun_ns: u64,
    /// Start of the current time slice.
    pub slice_ns: u64,
    /// Whether writes are forbidden.
    pub is_read_only: bool,
    /// Whether writes are allowed above `maxmemory`.
    pub allows_oom: bool,
    /// Whether its keys may span several slots.
    pub crosses_slots: bool,
    /// The slot of the keys accessed so far.
    pub slot: Option<u16>,
    /// Whether the script has called a write command.
    pub has_written: bool,
    /// Whether the script can be suspended.
    pub may_pause: bool,
    /// Whether the script has been killed. It then no longer waits for anything.
    pub is_killed: bool,
    /// Set while the script waits for debugger input: the length of the client's query buffer when
    /// the wait began.
    pub awaits: Option<usize>,
    /// Whether the calling client has disconnected.
    pub is_caller_gone: bool,
}

/// A command whose statistics are recorded once its suspended script has ended.
#[derive(Debug)]
pub(crate) struct Measured {
    pub entry: u16,
    pub argv: OwnedArgv,
    /// Execution time so far, in nanoseconds.
    pub took_ns: u64,
    /// Size of the request in bytes.
    pub request_bytes: usize,
}

/// The remaining commands of a transaction.
#[derive(Debug)]
pub(crate) struct Rest(pub VecDeque<OwnedArgv>);

/// A suspended script.
#[derive(Debug)]
pub(crate) struct Paused {
    pub interpreter: Interpreter,
    pub run: Run,
    /// Set if the script came from the primary's replication stream rather than a client.
    pub replayed: Option<Replayed>,
    /// The context of the script's calling command. During a time slice, this and `fx` are swapped
    /// with the executor's own.
    pub current: Current,
    /// The writes that the script has made so far. They are logged together when it ends.
    pub fx: Effects,
    /// The partial reply, which in a transaction includes the replies of earlier commands.
    pub begun: Replies,
    /// The script's command, and `EXEC` if it is part of a transaction.
    pub measured: Vec<Measured>,
    pub transaction: Option<Rest>,
    /// Whether the command was preceded by `ASKING`.
    pub was_asking: bool,
    /// Whether the script has exceeded `busy-reply-threshold`, so that other clients get `-BUSY`.
    pub is_late: bool,
}

/// The executor's scripting state.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    pub cache: Cache,
    /// Scripts that the primary may call by SHA-1. See `replication/replica/replay_script.rs`. The
    /// set is no larger than the primary's own script cache.
    pub streamed: BTreeSet<[u8; 20]>,
    pub loaded: Loaded,
    for_scripts: Option<Interpreter>,
    for_functions: Option<Interpreter>,
    /// The value of the `lua-enable-insecure-api` directive.
    allows_insecure: bool,
    paused: Option<Box<Paused>>,
    /// The earliest start of the next garbage collection, by the monotonic clock.
    next_collection_ms: u64,
    charge: Charge,

    /// Whether the running script can be suspended.
    pub can_wait: bool,
    /// Lets scripts call commands that are normally denied to them. Set by
    /// `DEBUG SET-DISABLE-DENY-SCRIPTS`.
    pub call_anything: bool,
    /// The current time, for a script that has exceeded `busy-reply-threshold`. Other scripts see
    /// their start time.
    pub late_now: Option<Now>,
    /// Whether the script whose command is being checked has already written.
    pub has_written: bool,
    /// Overrides the time slice length in tests.
    pub slice_ns: Option<u64>,
}

/// Returns the length of a script's or library's first line, unless it is unterminated or has too
/// many words to split.
fn shebang_len(code: &[u8]) -> Option<usize> {
    const SPACES_MAX: usize = 1 << 16;
    let len = code.iter().position(|c| *c == b'\n')?;
    let spaces = code[..len].iter().filter(|c| **c <= b' ').count();
    (spaces <= SPACES_MAX).then_some(len)
}

impl Scripts {
    /// Creates the state, which charges the cache and Lua's garbage to `account`.
    pub fn new(account: &Account) -> Scripts {
        Scripts {
            charge: account.charge(0),
            ..Scripts::default()
        }
    }

    /// Returns whether a script is suspended, in which case nothing else may access the data.
    #[inline]
    pub fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Returns whether a command may run while a script is suspended. `SHUTDOWN` and the commands
    /// that kill or inspect a script wait until it has exceeded `busy-reply-threshold`.
    #[cold]
    pub fn lets_run(&self, core: &Core, entry: &Entry) -> bool {
        // With a threshold of 0, no script ever exceeds it, so those commands must not wait.
        let never_late = core.config.size("busy-reply-threshold") == 0;
        let is_late = |paused: &Paused| never_late || paused.is_late || paused.run.awaits.is_some();
        let waits = entry.spec.flags.has(Flags::AWAITS_BUSY);
        entry.spec.flags.has(Flags::ALLOW_BUSY)
            && (self.paused.as_deref().is_some_and(is_late) || !waits)
    }

    /// Returns whether a suspended script has written.
    pub fn has_unlogged_writes(&self) -> bool {
        (self.paused.as_ref()).is_some_and(|it| !it.fx.bytes().is_empty())
    }

    /// Returns the time slice length in nanoseconds.
    pub fn slice_ns(&self) -> u64 {
        self.slice_ns.unwrap_or(SLICE_NS)
    }

    /// Takes the interpreter for `kind`, creating it if necessary. Return it with
    /// [`Scripts::give_back`].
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

    /// Like [`Scripts::take`], for a client's code, which must fit into the process's memory.
    /// Replayed scripts have no such limit, because replicas would diverge.
    pub fn take_limited(&mut self, kind: Kind, core: &mut Core) -> Interpreter {
        let mut interpreter = self.take(kind, &mut core.rng);
        interpreter.limit_memory(core.host.memory_room());
        interpreter
    }

    pub fn give_back(&mut self, kind: Kind, mut interpreter: Interpreter) {
        interpreter.lift_memory_limit();
        let place = match kind {
            Kind::Script => &mut self.for_scripts,
            Kind::Function => &mut self.for_functions,
        };
        *place = Some(interpreter);
        self.update_charge();
    }

    /// Applies `lua-enable-insecure-api`. A change resets both interpreters and the script cache.
    pub fn allow_insecure(&mut self, allows: bool) {
        if self.allows_insecure != allows {
            self.allows_insecure = allows;
            drop(self.forget_scripts());
            self.forget_functions();
        }
    }

    /// Removes all scripts and their interpreter, for `SCRIPT FLUSH`. Returns them for the caller
    /// to drop.
    pub fn forget_scripts(&mut self) -> impl Send + use<> {
        self.streamed.clear();
        let (cache, lua) = (self.cache.flush(), self.for_scripts.take());
        // Another thread may free them.
        let bytes = cache.bytes() + lua.as_ref().map_or(0, Interpreter::memory);
        self.update_charge();
        (cache, lua, self.charge.another(bytes))
    }

    /// Returns the source of the scripts that the primary may call by SHA-1.
    pub fn streamed_bodies(&self) -> impl Iterator<Item = Arc<[u8]>> {
        let bodies = self.streamed.iter();
        bodies.filter_map(move |sha| self.cache.shared_body(sha))
    }

    /// Unloads all functions, after the keyspace has been replaced by one with its own libraries.
    pub fn forget_functions(&mut self) {
        self.loaded = Loaded::default();
        self.for_functions = None;
        self.update_charge();
    }

    /// Returns the Lua heap size in bytes, for scripts and for functions.
    pub fn memory(&self) -> [usize; 2] {
        [&self.for_scripts, &self.for_functions].map(|i| i.as_ref().map_or(0, Interpreter::memory))
    }

    /// Writes a message from a script's `server.log` call to the server log.
    pub fn log(level: LogLevel, text: &str) {
        match level {
            LogLevel::Debug => tracing::trace!("<lua> {text}"),
            LogLevel::Verbose => tracing::debug!("<lua> {text}"),
            LogLevel::Notice => tracing::info!("<lua> {text}"),
            LogLevel::Warning => tracing::warn!("<lua> {text}"),
        }
    }

    /// Logs the slow-script warning.
    pub fn warn(run: &Run, elapsed_ms: u64) {
        tracing::warn!(
            "Slow script detected: still in execution after {elapsed_ms} milliseconds. You can try killing the script \
             using the {} command. Script name is: {}.",
            run.program.kind().kill_command(),
            run.program.name()
        );
    }

    /// Returns the suspended script, if any.
    pub fn paused(&self) -> Option<&Paused> {
        self.paused.as_deref()
    }

    pub fn paused_mut(&mut self) -> Option<&mut Paused> {
        self.paused.as_deref_mut()
    }

    /// Suspends a script until its next time slice.
    pub fn set_aside(&mut self, paused: Box<Paused>) {
        self.paused = Some(paused);
        self.update_charge();
    }

    /// Takes the suspended script in order to resume it.
    pub fn take_paused(&mut self) -> Option<Box<Paused>> {
        self.paused.take()
    }
}

/// Returns the flags from a script's shebang line, if it has a valid one.
pub(crate) fn flags_in(body: &[u8]) -> Option<u8> {
    match body.starts_with(b"#!") {
        true => cache::Head::of(body).ok()?.flags,
        false => None,
    }
}

/// Parses a SHA-1 from 40 hexadecimal digits, in either case.
pub(crate) fn sha_of(digits: &[u8]) -> Option<[u8; 20]> {
    // Without early exits, the compiler vectorizes both steps.
    let digits: &[u8; 40] = digits.try_into().ok()?;
    let is_hex = (digits.iter()).fold(true, |all, c| all & c.is_ascii_hexdigit());
    let value = |at: usize| (digits[at] & 0xf) + 9 * (digits[at] >> 6);
    is_hex.then(|| std::array::from_fn(|i| value(2 * i) << 4 | value(2 * i + 1)))
}

/// Returns the effective flags of a command that runs a script with the declared flags `script`.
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

/// State of a running replicated script, in addition to the state that every script has.
#[derive(Debug)]
pub(crate) struct Replayed {
    pub db: u16,
    /// Whether the script has called a non-deterministic command, such as `TIME` or `SPOP`. It may
    /// not write after that.
    pub is_random: bool,
    /// The error for a call that this node could not execute.
    pub refused: Option<String>,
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
