//! The context of one command execution: its inputs, its reply and its effects (the commands
//! propagated to replicas and logs).

use std::sync::Arc;
use std::time::Duration;

use holdfast_resp::{Proto, ReplyWriter, UNCHECKED_BYTES};

use crate::blobs::Blobs;
use crate::effects::Effects;
pub use crate::error::CmdError;
use crate::events::EventClass;
use crate::number::{has_underflowed, parse_f64};
use crate::rng::Rng;
use crate::value::Type;

/// The return type of a command handler.
pub type CmdResult = Result<Outcome, CmdError>;

/// The result of a command that has written its reply.
pub const DONE: CmdResult = Ok(Outcome::Done);

/// How many times its size a computed value takes while it is stored and logged: the command's own
/// copy, the value, the effects in a buffer that doubles, the log entry and a replica's link.
pub const LOGGED_COPIES: usize = 6;

/// Determines how the engine treats expired keys and whether it generates effects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// An expired key is deleted on access, and the deletion is propagated as an effect.
    #[default]
    Primary,
    /// An expired key appears absent but is kept until the primary's deletion arrives. Only reads
    /// run in this mode.
    Replica,
    /// A primary's effects are being applied. Expiry is ignored, and anything that the primary
    /// accepted is accepted.
    Apply,
    /// A client is importing another server's data (`import-mode`). Expiry is ignored as in
    /// `Apply`, but commands are validated as for any other client.
    Import,
}

impl Mode {
    /// Returns whether expired keys and fields are treated as absent in this mode.
    #[inline]
    pub(crate) fn honors_expiry(self) -> bool {
        matches!(self, Mode::Primary | Mode::Replica)
    }
}

/// A command to execute.
pub struct Call<'a> {
    /// The arguments, starting with the command name.
    pub argv: &'a [&'a [u8]],
    pub db: u16,
    /// The slot of the command's keys, if the caller has already computed it.
    pub slot: Option<u16>,
    /// The protocol of the reply.
    pub proto: Proto,
    /// Unix time in milliseconds.
    pub now_ms: u64,
    /// How expired keys are treated.
    pub mode: Mode,
    /// Whether a blocking command may block. False in transactions and scripts.
    pub may_block: bool,
    /// The source of randomness.
    pub rng: &'a mut Rng,
    /// The reply is appended here.
    pub reply: ReplyWriter<'a>,
    /// If set, long strings may be referenced here instead of being copied into `reply`.
    pub blobs: Option<&'a mut Blobs>,
    /// Collects the command's effects.
    pub fx: &'a mut Effects,
}

/// The outcome of executing a command.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The reply has been written.
    Done,
    /// An error reply has been written. Usually nothing has changed; any change made before the
    /// error has its effects recorded.
    Failed,
    /// The command blocked and wrote no reply. The caller re-executes it when one of the keys is
    /// signaled as ready, or replies on timeout. Usually nothing has changed; any change
    /// (`XREADGROUP` creates its consumer) has its effects recorded.
    Block(Box<Block>),
}

/// What a blocked client waits for.
#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    /// The keys to wait on, in the call's database. Any one of them can wake the client.
    pub keys: Vec<Box<[u8]>>,
    /// How long to wait, or `None` to wait forever. On timeout the client receives a null array.
    pub timeout: Option<Duration>,
    /// Arguments to replace, by index, when the command is re-executed.
    pub replaced: Vec<(usize, Box<[u8]>)>,
    /// The value type that the command waits for.
    pub wanted: Type,
    /// The condition under which the command is re-executed.
    pub wakes: Wakes,
}

/// The condition under which a blocked command is re-executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakes {
    /// One of the keys holds a value of type [`Block::wanted`].
    OnValue,
    /// Like `OnValue`, but also after each change of that value.
    OnValueChange,
    /// Like `OnValue`, but also after any change that leaves one of the keys without a stream.
    OnAnyChange,
    /// Like `OnAnyChange`, but also after this many milliseconds.
    OnAnyChangeOrAfter(u64),
}

impl<'a> Call<'a> {
    /// Returns the argument at `index`, or an empty slice if there is none. The arity check only
    /// guarantees the required arguments; for optional ones, check `argv.len()` or use `argv.get`.
    #[inline]
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.argv.get(index).copied().unwrap_or_default()
    }

    /// Parses an argument as an integer, failing with Valkey's error message.
    pub fn int_arg(&self, index: usize) -> Result<i64, CmdError> {
        holdfast_resp::parse_i64(self.arg(index)).ok_or(CmdError::NOT_INTEGER)
    }

    /// Parses an argument as a double (`inf` is allowed, `nan` is not), failing with Valkey's error
    /// message.
    pub fn float_arg(&self, index: usize) -> Result<f64, CmdError> {
        self.float(self.arg(index)).ok_or(CmdError::NOT_FLOAT)
    }

    /// Parses `text` as a double, rejecting values that underflow to zero, which a Valkey replica
    /// would refuse. The check is skipped when applying effects, since the primary has already
    /// accepted the value.
    pub fn float(&self, text: &[u8]) -> Option<f64> {
        let taken = |value: &f64| self.mode == Mode::Apply || !has_underflowed(text, *value);
        parse_f64(text).filter(taken)
    }

    /// Returns whether the argument at `index` equals `word`, ignoring case.
    #[inline]
    pub fn arg_is(&self, index: usize, word: &str) -> bool {
        self.arg(index).eq_ignore_ascii_case(word.as_bytes())
    }

    /// Returns how many bytes the command may allocate.
    pub fn room(&self) -> usize {
        self.spare_bytes().max(UNCHECKED_BYTES)
    }

    /// Returns the memory that remains once the pending effects have been copied to a log entry
    /// and to the replicas' links.
    #[inline]
    pub(crate) fn spare_bytes(&self) -> usize {
        (self.reply.memory().room()).saturating_sub(2 * self.fx.bytes().len())
    }

    /// Fails unless the command may allocate `bytes`. A command that can need far more memory than
    /// its arguments take must call this before it changes anything.
    #[inline]
    pub fn check_room(&self, bytes: usize) -> Result<(), CmdError> {
        match bytes <= UNCHECKED_BYTES || bytes <= self.spare_bytes() {
            true => Ok(()),
            false => Err(CmdError::NO_MEMORY),
        }
    }

    /// Returns the memory that must be free for `count` effects that each repeat `bytes`, such as
    /// their key. A write that another node has accepted cannot be refused, and so requires none.
    #[inline]
    pub(crate) fn effects_bytes(&self, count: usize, bytes: usize) -> usize {
        match self.fx.enabled() && self.mode != Mode::Apply {
            true => count.saturating_mul(LOGGED_COPIES * bytes),
            false => 0,
        }
    }

    /// Collects `items`, or fails if the command may not allocate that much.
    pub fn collect<T>(&self, items: impl Iterator<Item = T>) -> Result<Vec<T>, CmdError> {
        let mut all = Vec::new();
        for item in items {
            if all.len() == all.capacity() {
                self.check_room(2 * size_of_val(&all[..]))?;
                all.reserve(64);
            }
            all.push(item);
        }
        Ok(all)
    }

    /// Fails if the reply was cut or exceeds `len_max`. A read whose reply has no other bound calls
    /// this to stop early.
    #[inline]
    pub fn check_reply(&self, len_max: usize) -> Result<(), CmdError> {
        match self.reply.is_cut() || self.reply.len() > len_max {
            true => Err(CmdError::REPLY_TOO_LONG),
            false => Ok(()),
        }
    }

    /// Reports that `key` in the selected database was modified, and adds `changes` to the dirty
    /// count.
    ///
    /// Call this for every modified key, and only if something changed. It causes the command to be
    /// propagated verbatim, unless [`rewrite`](Self::rewrite) replaces it, and it reports the key
    /// to `WATCH` and to the tracking of uncommitted writes.
    #[inline]
    pub fn modified(&mut self, key: &[u8], changes: u64) {
        self.fx.add_dirty(changes);
        self.fx.touch(self.db, key);
    }

    /// Like [`modified`](Self::modified), but for metadata such as a stream's consumer groups. Does
    /// not invalidate a `WATCH`.
    pub fn modified_within(&mut self, key: &[u8], changes: u64) {
        self.fx.add_dirty(changes);
        self.fx.touch_within(self.db, key);
    }

    /// Emits a keyspace event for a key in the selected database. Call this at the point of the
    /// change: subscribers receive events in call order.
    #[inline]
    pub fn notify(&mut self, class: EventClass, event: &'static str, key: &[u8]) {
        self.fx.notify(class, event, self.db, key);
    }

    /// Emits a keyspace event that affects some fields of a hash.
    #[inline]
    pub(crate) fn notify_fields<F: AsRef<[u8]>>(
        &mut self,
        event: &'static str,
        key: &[u8],
        fields: impl IntoIterator<Item = F>,
    ) {
        self.fx
            .notify_fields((EventClass::HASH, event), self.db, key, fields);
    }

    /// Emits the keyspace events for storing a value of type `new`, if it replaces one of type
    /// `old`.
    #[inline]
    pub(crate) fn notify_overwritten(&mut self, key: &[u8], old: Option<Type>, new: Type) {
        let Some(old) = old else { return };
        self.notify(EventClass::OVERWRITTEN, "overwritten", key);
        if old != new {
            self.notify(EventClass::TYPE_CHANGED, "type_changed", key);
        }
    }

    /// Emits the `del` keyspace event for a key in the selected database.
    #[inline]
    pub fn notify_del(&mut self, key: &[u8]) {
        self.notify(EventClass::GENERIC, "del", key);
    }

    /// Propagates `argv` instead of the original command. If called several times, the commands are
    /// applied atomically.
    pub fn rewrite(&mut self, argv: &[&[u8]]) {
        self.fx.explicit = true;
        self.fx.propagate(self.db, argv);
    }

    /// Propagates the original command with some arguments replaced.
    pub fn rewrite_args(&mut self, replaced: &[(usize, &[u8])]) {
        self.fx.explicit = true;
        self.fx.propagate_replaced(self.db, self.argv, replaced);
    }

    /// Suppresses propagation of the original command. Earlier rewrites are still propagated.
    pub fn rewrite_as_nothing(&mut self) {
        self.fx.explicit = true;
    }

    /// Signals that clients blocked on `key` may proceed. The engine does this itself when a list
    /// or sorted set is created.
    pub fn signal_ready(&mut self, key: &[u8]) {
        self.fx.signal_ready(self.db, key);
    }

    /// Replaces the reply that begins at `start` with an error.
    #[cold]
    pub(crate) fn fail(&mut self, start: usize, error: &CmdError) -> Outcome {
        if let Some(blobs) = &mut self.blobs {
            blobs.truncate(start);
        }
        self.reply.fail(start, error.as_bytes());
        Outcome::Failed
    }

    /// Replies with `+OK`.
    pub fn reply_ok(&mut self) {
        self.reply.ok();
    }

    pub fn reply_simple(&mut self, text: &str) {
        self.reply.simple(text);
    }

    #[inline]
    pub fn reply_int(&mut self, value: i64) {
        self.reply.int(value);
    }

    /// Replies with a length or count as an integer.
    #[inline]
    pub fn reply_len(&mut self, value: usize) {
        self.reply.int(value as i64);
    }

    #[inline]
    pub fn reply_bulk(&mut self, bytes: &[u8]) {
        self.reply.bulk(bytes);
    }

    /// Replies with a string that may be shared with the keyspace. Avoids the copy if the caller
    /// supplied `blobs`.
    pub(crate) fn reply_shared(&mut self, bytes: Arc<Vec<u8>>) {
        let Some(blobs) = &mut self.blobs else {
            return self.reply_bulk(&bytes);
        };
        self.reply.bulk_len(bytes.len());
        if !self.reply.is_cut() {
            blobs.push_value(self.reply.len(), bytes);
            self.reply.raw(b"\r\n");
        }
    }

    /// Replies with an integer formatted as a bulk string.
    pub fn reply_bulk_int(&mut self, value: i64) {
        self.reply.bulk_int(value);
    }

    /// Replies with a null value.
    pub fn reply_null(&mut self) {
        self.reply.null(self.proto);
    }

    /// Replies with a null array.
    pub fn reply_null_array(&mut self) {
        self.reply.null_array(self.proto);
    }

    /// Writes an array header.
    pub fn reply_array(&mut self, len: usize) {
        self.reply.array(len);
    }

    /// Writes the header of a map with `pairs` entries.
    pub fn reply_map(&mut self, pairs: usize) {
        self.reply.map(self.proto, pairs);
    }

    /// Writes a set header.
    pub fn reply_set(&mut self, len: usize) {
        self.reply.set(self.proto, len);
    }

    pub fn reply_double(&mut self, value: f64) {
        self.reply.double(self.proto, value);
    }
}
