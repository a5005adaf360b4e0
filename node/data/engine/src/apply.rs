//! Applies effects, the deterministic commands that a primary propagates for its writes.
//!
//! Followers use this module for journal entries, and every node uses it to replay its log after a
//! restart.

use std::ops::Range;
use std::sync::Arc;

use holdfast_resp::{Limits, Parse, Proto, ReplyWriter, RequestParser};
use smallvec::SmallVec;

use crate::call::{Call, Mode, Outcome};
use crate::catalog::Kind;
use crate::effects::Effects;
use crate::engine::Engine;
use crate::keyspace::slabs;
use crate::load::KEYS_EFFECT;
use crate::outline::Outline;
use crate::repair::StaleKeys;
use crate::rng::Rng;
use crate::spec::{Command, CommandSpec};
use crate::tier::{ReadFailure, UNREADABLE};

/// State that carries over from one chunk of an effect stream to the next.
#[derive(Debug)]
pub struct ApplyState {
    /// The database currently selected by the stream.
    pub db: u16,
    /// Collects touched and ready keys if the caller enables tracking. Never encodes effects.
    pub fx: Effects,
    /// During a [repair](crate::repair), the keys whose effects [`Engine::apply`] skips.
    pub stale: Option<StaleKeys>,
    /// Whether an effect that needs a damaged value marks its keys as lost, instead of failing.
    pub may_lose_keys: bool,
    rng: Rng,
    parser: RequestParser,
    reply: Vec<u8>,
}

impl Default for ApplyState {
    fn default() -> Self {
        ApplyState {
            db: 0,
            fx: Effects::new(),
            stale: None,
            may_lose_keys: false,
            // Effects are deterministic. If a command draws a random number anyway, the fixed seed
            // gives every node the same result.
            rng: Rng::new(0),
            parser: RequestParser::new(),
            reply: Vec::new(),
        }
    }
}

/// A command that another node has executed, with the context needed to execute it locally.
pub struct Foreign<'a> {
    /// The arguments, starting with the command name.
    pub argv: &'a [&'a [u8]],
    pub db: u16,
    /// The reply protocol. Only scripts read the reply.
    pub proto: Proto,
    /// Unix time in milliseconds.
    pub now_ms: u64,
    pub rng: &'a mut Rng,
    pub reply: ReplyWriter<'a>,
    pub fx: &'a mut Effects,
}

/// Error applying effects: either this replica has diverged from the primary, or the input is not a
/// valid effect stream. The engine must not be used afterwards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The input is not a sequence of complete commands. Holds the byte offset of the error in the
    /// chunk.
    #[error("effects are malformed at byte {0}")]
    Malformed(usize),
    /// The command is not a data command.
    #[error("unknown command '{0}' in an effect")]
    UnknownCommand(String),
    /// The command failed on this replica with the given error.
    #[error("effect '{command}' was refused: {error}")]
    Refused { command: String, error: String },
    /// The command needs a cold value that cannot be read, and has changed nothing.
    #[error("{0}")]
    Unreadable(Box<ReadFailure>),
}

/// Control commands in the replication stream that have no effect on the data.
const IGNORED: [&str; 4] = ["MULTI", "EXEC", "PING", "REPLCONF"];

/// The only control command that changes the apply state.
const SELECT: &str = "SELECT";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Maximum number of commands whose keys are prefetched together.
const BATCH_COMMANDS: usize = 32;
/// A batch ends with the command that brings it to this many arguments.
const BATCH_ARGUMENTS: usize = 1024;
/// Prefetch distance in the input, in bytes.
const INPUT_AHEAD: usize = 2048;
const CACHE_LINE: usize = 64;
/// Size from which a chunk of effects counts as a bulk load.
const BULK_BYTES: usize = 32 << 10;

/// A large argument of an [`Outline`].
type Large = (usize, Arc<Vec<u8>>);

/// Consecutive parsed commands.
#[derive(Default)]
struct Batch<'a> {
    arguments: SmallVec<&'a [u8], { 4 * BATCH_COMMANDS }>,
    /// The range of each command in `arguments`.
    commands: SmallVec<Range<usize>, BATCH_COMMANDS>,
}

impl<'a> Batch<'a> {
    fn iter(&self) -> impl Iterator<Item = &[&'a [u8]]> {
        self.commands.iter().map(|it| &self.arguments[it.clone()])
    }

    /// Replaces the batch with the commands from offset `at` on, and returns the offset after them.
    /// After an error, the batch holds the commands before the malformed one.
    fn parse(
        &mut self,
        parser: &mut RequestParser,
        effects: &'a [u8],
        mut at: usize,
    ) -> Result<usize, ApplyError> {
        let limits = Limits {
            bulk_bytes_max: usize::MAX >> 1,
            authenticated: true,
        };
        self.arguments.clear();
        self.commands.clear();
        while at < effects.len()
            && self.commands.len() < BATCH_COMMANDS
            && self.arguments.len() < BATCH_ARGUMENTS
        {
            let rest = &effects[at..];
            match parser.parse(rest, &limits) {
                Ok(Parse::Empty { consumed }) => at += consumed,
                // Effects are never inline commands, whose arguments would not be slices of
                // `effects`.
                Ok(Parse::Command { consumed }) if rest[0] == b'*' => {
                    let first = self.arguments.len();
                    self.arguments
                        .extend((0..parser.argc()).map(|i| parser.span(rest, i)));
                    self.commands.push(first..self.arguments.len());
                    at += consumed;
                    // Another thread wrote the input, so it is not in this core's cache.
                    let ahead = consumed.max(INPUT_AHEAD)..rest.len().min(consumed + INPUT_AHEAD);
                    ahead
                        .step_by(CACHE_LINE)
                        .for_each(|i| slabs::prefetch(&raw const rest[i]));
                }
                _ => return Err(ApplyError::Malformed(at)),
            }
        }
        Ok(at)
    }

    /// Replaces the batch's placeholders with the first of the `large` arguments of an [`Outline`].
    /// Returns the remaining ones.
    fn fill_in(&mut self, text: &[u8], mut large: &'a [Large]) -> &'a [Large] {
        for argument in &mut self.arguments {
            let Some(((at, bytes), rest)) = large.split_first() else {
                break;
            };
            if std::ptr::eq(*argument, &text[*at..*at]) {
                (*argument, large) = (bytes, rest);
            }
        }
        large
    }
}

/// Calls `each` with the commands in `effects`, a batch at a time.
fn each_batch<'a>(
    parser: &mut RequestParser,
    effects: &'a [u8],
    mut large: &'a [Large],
    mut each: impl FnMut(&Batch<'_>) -> Result<(), ApplyError>,
) -> Result<(), ApplyError> {
    let (mut batch, mut at) = (Batch::default(), 0);
    while at < effects.len() {
        let parsed = batch.parse(parser, effects, at);
        large = batch.fill_in(effects, large);
        each(&batch)?;
        at = parsed?;
    }
    match large.first() {
        Some((at, _)) => Err(ApplyError::Malformed(*at)),
        None => Ok(()),
    }
}

/// Returns the argument of `SELECT`.
fn selected(argv: &[&[u8]]) -> Option<u16> {
    holdfast_resp::parse_i64(argv.get(1)?)?.try_into().ok()
}

/// Calls `each` with the data commands in `effects` and their databases, starting in `db`.
pub(crate) fn each_effect(
    effects: &[u8],
    db: &mut u16,
    mut each: impl FnMut(u16, &CommandSpec, &[&[u8]]),
) {
    // Malformed effects are reported when they are applied.
    let _ = each_batch(&mut RequestParser::new(), effects, &[], |batch| {
        for argv in batch.iter() {
            let name = argv.first().copied().unwrap_or_default();
            if let Some(command) = Engine::command(name) {
                each(*db, &command.resolve(argv).spec, argv);
            } else if name.eq_ignore_ascii_case(SELECT.as_bytes()) {
                *db = selected(argv).unwrap_or(*db);
            }
        }
        Ok(())
    });
}

/// Effects are applied regardless of this engine's configuration: the originating node's checks are
/// not repeated ([`Mode::Apply`]).
impl Engine {
    /// Executes a command that another node has already executed. This is the single entry point
    /// for log entries, a primary's replication stream, commands from a file, and the data of an
    /// imported slot.
    pub fn execute_foreign(&mut self, command: &'static Command, it: Foreign<'_>) -> Outcome {
        let mut call = Call {
            argv: it.argv,
            db: it.db,
            slot: None,
            proto: it.proto,
            now_ms: it.now_ms,
            mode: Mode::Apply,
            may_block: false,
            rng: it.rng,
            reply: it.reply,
            blobs: None,
            fx: it.fx,
        };
        let outcome = self.execute(command, &mut call);
        // Only a script reads the reply.
        match self.in_script && call.reply.is_cut() {
            true => call.fail(0, &crate::CmdError::NO_MEMORY),
            false => outcome,
        }
    }

    /// Applies a sequence of complete commands, as produced by [`Effects::bytes`].
    ///
    /// `SELECT` stays in force across calls. `MULTI` and `EXEC` are skipped because the chunk is
    /// applied atomically anyway. `PING` and `REPLCONF` are ignored.
    ///
    /// # Errors
    ///
    /// See [`ApplyError`]. The commands before the error have been applied.
    pub fn apply(
        &mut self,
        effects: &[u8],
        state: &mut ApplyState,
        now_ms: u64,
    ) -> Result<(), ApplyError> {
        self.apply_with(effects, &[], state, now_ms)
    }

    /// Like [`Engine::apply`], but adopts the large arguments that become string values.
    ///
    /// # Errors
    ///
    /// See [`ApplyError`].
    pub fn apply_outline(
        &mut self,
        effects: &Outline,
        state: &mut ApplyState,
        now_ms: u64,
    ) -> Result<(), ApplyError> {
        self.offer(effects.large.iter().map(|(_, bytes)| bytes.clone()));
        let applied = self.apply_with(&effects.text, &effects.large, state, now_ms);
        self.withdraw();
        applied
    }

    fn apply_with(
        &mut self,
        effects: &[u8],
        large: &[Large],
        state: &mut ApplyState,
        now_ms: u64,
    ) -> Result<(), ApplyError> {
        // Move the parser out so that the arguments can be borrowed while the rest of `state` is in
        // use.
        let mut parser = std::mem::take(&mut state.parser);
        let mut stale = state.stale.take();
        self.slabs.is_loading = effects.len() >= BULK_BYTES;
        let applied = each_batch(&mut parser, effects, large, |batch| {
            self.prefetch_batch(state.db, batch);
            batch.iter().try_for_each(|argv| match &mut stale {
                None => self
                    .apply_one(argv, state, now_ms)
                    .or_else(|error| self.apply_despite_damage(error, argv, state, now_ms)),
                Some(stale) => self.apply_unless_stale(argv, stale, state, now_ms),
            })
        });
        self.slabs.is_loading = false;
        applied?;
        (state.parser, state.stale) = (parser, stale);
        Ok(())
    }

    /// Prefetches the first argument of each command, which is nearly always its key.
    fn prefetch_batch(&self, db: u16, batch: &Batch<'_>) {
        if batch.commands.len() > 2 {
            let keys = batch.iter().filter_map(|argv| argv.get(1).copied());
            // A long argument, such as a chunk of migrated keys, is not worth hashing.
            let keys = keys.filter(|key| key.len() <= 1024);
            self.prefetch_now(db, keys);
        }
    }

    /// Checks that every command in `effects` has a name that replicas know and a valid arity.
    /// Executes nothing; intended for assertions.
    ///
    /// # Errors
    ///
    /// See [`ApplyError`].
    pub fn check_effects(effects: &[u8]) -> Result<(), ApplyError> {
        let check = |argv: &[&[u8]]| {
            let name = argv.first().copied().unwrap_or_default();
            let is = |word: &&str| name.eq_ignore_ascii_case(word.as_bytes());
            match Engine::command(name) {
                Some(command) if command.resolve(argv).spec.arity_ok(argv.len()) => Ok(()),
                Some(_) => Err(ApplyError::Refused {
                    command: text(name),
                    error: "ERR wrong number of arguments".into(),
                }),
                None if is(&SELECT) || IGNORED.iter().any(is) => Ok(()),
                None if Kind::of_command(name).is_some() => Ok(()),
                None if name.eq_ignore_ascii_case(KEYS_EFFECT) => Ok(()),
                None => Err(ApplyError::UnknownCommand(text(name))),
            }
        };
        each_batch(&mut RequestParser::new(), effects, &[], |batch| {
            batch.iter().try_for_each(check)
        })
    }

    /// Applies one effect.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply_one(
        &mut self,
        argv: &[&[u8]],
        state: &mut ApplyState,
        now_ms: u64,
    ) -> Result<(), ApplyError> {
        let name = argv.first().copied().unwrap_or_default();
        let Some(command) = Engine::command(name) else {
            if name.eq_ignore_ascii_case(SELECT.as_bytes()) {
                state.db = selected(argv).ok_or_else(|| ApplyError::Refused {
                    command: text(name),
                    error: "ERR DB index is out of range".into(),
                })?;
                self.make_database(state.db);
                return Ok(());
            }
            let is = |word: &&str| name.eq_ignore_ascii_case(word.as_bytes());
            if IGNORED.iter().any(is) {
                state.fx.logged_result = self.parse_logged_result(argv);
                return Ok(());
            }
            if self.catalog.apply(argv).is_some() {
                return Ok(());
            }
            if name.eq_ignore_ascii_case(KEYS_EFFECT) {
                let chunk = argv.get(1).copied().unwrap_or_default();
                let loaded = self.load_chunk(state.db, chunk, now_ms, |_, _| Ok(()), None);
                let refused = |error| ApplyError::Refused {
                    command: text(name),
                    error,
                };
                state.fx.add_dirty(loaded.map_err(refused)?);
                return Ok(());
            }
            return Err(ApplyError::UnknownCommand(text(name)));
        };
        state.reply.clear();
        let foreign = Foreign {
            argv,
            db: state.db,
            proto: Proto::Resp2,
            now_ms,
            rng: &mut state.rng,
            reply: ReplyWriter::unread(&mut state.reply),
            fx: &mut state.fx,
        };
        let outcome = self.execute_foreign(command, foreign);
        if outcome == Outcome::Failed {
            let error = text(state.reply.strip_prefix(b"-").unwrap_or(&state.reply))
                .trim_end()
                .to_string();
            if error == UNREADABLE
                && let Some(failure) = self.take_read_failure()
            {
                return Err(ApplyError::Unreadable(Box::new(failure)));
            }
            return Err(ApplyError::Refused {
                command: text(name),
                error,
            });
        }
        Ok(())
    }
}
