//! One execution of one command: what goes in, and what comes out beside the change of the keyspace.

use std::sync::Arc;
use std::time::Duration;

use holdfast_resp::{Proto, write};

use crate::blobs::Blobs;
use crate::effects::Effects;
pub use crate::error::CmdError;
use crate::events::EventClass;
use crate::number::{has_vanished, parse_f64};
use crate::rng::Rng;
use crate::value::Type;

/// What a command's function returns.
pub type CmdResult = Result<Outcome, CmdError>;

/// The result of a command that has written its reply.
pub const DONE: CmdResult = Ok(Outcome::Done);

/// How the engine treats keys whose time has passed, and whether there are effects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// An expired key is deleted when met, and the deletion is an effect.
    #[default]
    Primary,
    /// An expired key looks absent but stays until its deletion arrives. Only reads run in this mode.
    Replica,
    /// Effects of a primary are being applied: an expired key is as good as any other. What was
    /// taken there is taken here.
    Apply,
    /// A client brings in the data of another server (`import-mode`): an expired key is as good as
    /// any other, too. But the client's commands are checked as those of all clients.
    Import,
}

impl Mode {
    /// Whether keys and fields are gone for the caller once their time has passed.
    #[inline]
    pub(crate) fn heeds_time(self) -> bool {
        matches!(self, Mode::Primary | Mode::Replica)
    }
}

/// A command to execute.
pub struct Call<'a> {
    /// The arguments, the command's name first.
    pub argv: &'a [&'a [u8]],
    pub db: u16,
    /// The slot of all keys of the command, when the caller has computed it already.
    pub slot: Option<u16>,
    /// The protocol of the reply.
    pub proto: Proto,
    /// Unix time in milliseconds.
    pub now_ms: u64,
    /// Whose rules hold for expired keys.
    pub mode: Mode,
    /// Whether a blocking command may ask to wait. Not in transactions and scripts.
    pub may_block: bool,
    /// The source of randomness.
    pub rng: &'a mut Rng,
    /// The reply is appended here.
    pub reply: &'a mut Vec<u8>,
    /// Long strings need not be copied into the reply, but can be put here.
    pub blobs: Option<&'a mut Blobs>,
    /// The effects are added here.
    pub fx: &'a mut Effects,
}

/// What came of a command.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The reply has been written.
    Done,
    /// An error reply has been written. What was changed before (nothing, as a rule) has its effects.
    Failed,
    /// No reply has been written: execute the same command again when one of the keys is reported ready, or answer the
    /// timeout. As a rule nothing has changed; what has (`XREADGROUP` creates its consumer) has its effects.
    Block(Box<Block>),
}

/// What a blocked client waits for.
#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    /// Any of these keys, in the call's database.
    pub keys: Vec<Box<[u8]>>,
    /// How long; `None` for ever. Who has waited in vain is answered with a null array.
    pub timeout: Option<Duration>,
    /// Arguments to be replaced when the command is executed anew.
    pub replaced: Vec<(usize, Box<[u8]>)>,
    /// The type that the command is for.
    pub wanted: Type,
    /// What of its keys it is executed anew for.
    pub wakes: Wakes,
}

/// What a blocked command is executed anew for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakes {
    /// One of its keys has a value of [`Block::wanted`].
    OnValue,
    /// That, and also when one of its keys is gone or is no stream any more: the command fails then.
    OnAnyChange,
}

impl<'a> Call<'a> {
    /// An argument. Arity guarantees the first ones; beyond that look at `argv.len()` or use `argv.get`.
    #[inline]
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.argv.get(index).copied().unwrap_or_default()
    }

    /// An argument as an integer, or Valkey's error.
    pub fn int_arg(&self, index: usize) -> Result<i64, CmdError> {
        holdfast_resp::parse_i64(self.arg(index)).ok_or(CmdError::NOT_INTEGER)
    }

    /// An argument as a double (`inf` allowed, `nan` not), or Valkey's error.
    pub fn float_arg(&self, index: usize) -> Result<f64, CmdError> {
        self.float(self.arg(index)).ok_or(CmdError::NOT_FLOAT)
    }

    /// A text as a double that copies take as well. What is applied was taken already.
    pub fn float(&self, text: &[u8]) -> Option<f64> {
        let taken = |value: &f64| self.mode == Mode::Apply || !has_vanished(text, *value);
        parse_f64(text).filter(taken)
    }

    /// Whether an argument is this word, in any case.
    #[inline]
    pub fn arg_is(&self, index: usize, word: &str) -> bool {
        self.arg(index).eq_ignore_ascii_case(word.as_bytes())
    }

    /// Reports that `key` of the selected database was changed, with so many changes. Call it for every key that
    /// changed: the command is propagated as it was sent unless [`rewrite`](Self::rewrite) replaces it, `WATCH`
    /// and the gate learn of the key. Without a change, call nothing.
    #[inline]
    pub fn modified(&mut self, key: &[u8], changes: u64) {
        self.fx.add_dirty(changes);
        self.fx.touch(self.db, key);
    }

    /// As [`modified`](Self::modified), for what is beside a key's content, as the groups of a stream: a `WATCH` stays whole.
    pub fn modified_within(&mut self, key: &[u8], changes: u64) {
        self.fx.add_dirty(changes);
        self.fx.touch_within(self.db, key);
    }

    /// Reports an event of a key of the selected database to those who listen for keyspace events. Report it where it
    /// happens: the order of reports is the order of the messages.
    #[inline]
    pub fn notify(&mut self, class: EventClass, event: &'static str, key: &[u8]) {
        self.fx.notify(class, event, self.db, key);
    }

    /// Reports that a key of the selected database was deleted.
    #[inline]
    pub fn notify_del(&mut self, key: &[u8]) {
        self.notify(EventClass::GENERIC, "del", key);
    }

    /// Propagates `argv` instead of the command as it was sent. May be called several times; all of them are then
    /// applied as one.
    pub fn rewrite(&mut self, argv: &[&[u8]]) {
        self.fx.explicit = true;
        self.fx.propagate(self.db, argv);
    }

    /// Propagates the command as it was sent, with some arguments replaced.
    pub fn rewrite_args(&mut self, replaced: &[(usize, &[u8])]) {
        self.fx.explicit = true;
        self.fx.propagate_replaced(self.db, self.argv, replaced);
    }

    /// Propagates nothing for this command beyond what was rewritten so far.
    pub fn rewrite_as_nothing(&mut self) {
        self.fx.explicit = true;
    }

    /// Reports that a client blocked on the key may go on. Keys created with a list or sorted set are reported by the engine.
    pub fn signal_ready(&mut self, key: &[u8]) {
        self.fx.signal_ready(self.db, key);
    }

    /// `+OK`
    pub fn reply_ok(&mut self) {
        write::ok(self.reply);
    }

    pub fn reply_simple(&mut self, text: &str) {
        write::simple(self.reply, text);
    }

    #[inline]
    pub fn reply_int(&mut self, value: i64) {
        write::int(self.reply, value);
    }

    /// A length or count.
    #[inline]
    pub fn reply_len(&mut self, value: usize) {
        write::int(self.reply, value as i64);
    }

    #[inline]
    pub fn reply_bulk(&mut self, bytes: &[u8]) {
        write::bulk(self.reply, bytes);
    }

    /// A string that the keyspace may hold as well; without a copy if the caller can do with that.
    pub(crate) fn reply_shared(&mut self, bytes: Arc<Vec<u8>>) {
        let Some(blobs) = &mut self.blobs else {
            return self.reply_bulk(&bytes);
        };
        write::bulk_len(self.reply, bytes.len());
        blobs.push(self.reply.len(), bytes);
        self.reply.extend_from_slice(b"\r\n");
    }

    /// An integer as a string.
    pub fn reply_bulk_int(&mut self, value: i64) {
        write::bulk_int(self.reply, value);
    }

    /// Null in place of a value.
    pub fn reply_null(&mut self) {
        write::null(self.reply, self.proto);
    }

    /// Null in place of an array.
    pub fn reply_null_array(&mut self) {
        write::null_array(self.reply, self.proto);
    }

    /// The header of an array.
    pub fn reply_array(&mut self, len: usize) {
        write::array(self.reply, len);
    }

    /// The header of a map of so many pairs.
    pub fn reply_map(&mut self, pairs: usize) {
        write::map(self.reply, self.proto, pairs);
    }

    /// The header of a set.
    pub fn reply_set(&mut self, len: usize) {
        write::set(self.reply, self.proto, len);
    }

    pub fn reply_double(&mut self, value: f64) {
        write::double(self.reply, self.proto, value);
    }
}
