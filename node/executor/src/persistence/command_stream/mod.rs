//! Buffering and execution progress for a primary's replication stream or a file of commands.
//! `replication/replica/apply.rs` executes the commands.

pub(crate) mod large_arguments;
pub(crate) mod prefetch;

use crate::core::observer::KeySlots;
use crate::persistence::command_stream::large_arguments::LargeArguments;
use bytes::Bytes;
use holdfast_engine::tier::ReadFailure;
use holdfast_resp::RequestParser;

/// A buffer that a large command has grown beyond this capacity is shrunk after that command.
const KEEP_BYTES: usize = 8 << 20;

/// Removes the first `len` bytes of a buffer.
fn consume(buffer: &mut Vec<u8>, len: usize) {
    buffer.drain(..len);
    if buffer.capacity() > KEEP_BYTES.max(4 * buffer.len()) {
        buffer.shrink_to_fit();
    }
}

/// Received stream data that has not been executed yet. The executor borrows this value and keeps
/// its progress in the public fields.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    /// The database that the stream has selected.
    pub db: u16,
    pub parser: RequestParser,
    /// Buffered bytes, starting at the first unexecuted command.
    rest: Vec<u8>,
    /// The arguments for which `rest` has placeholders.
    pub large: LargeArguments,
    /// Number of bytes already parsed. They belong to a transaction whose `EXEC` has not arrived.
    pub seen: usize,
    pub in_transaction: bool,
    /// The database of the last parsed command. It differs from `db` after a `SELECT` in the open
    /// transaction.
    pub parsed_db: u16,
    /// The approximate size of the open transaction. Only a durable shard counts it.
    pub queued_bytes: usize,
    /// Why the last command was not executed, if it can be repeated later.
    pub postponed: Option<Stop>,
    /// Whether a transaction is being executed.
    pub in_unit: bool,
    /// Whether the append-only file gets the effects of the next command or transaction instead of
    /// its text. See `Logged::Effects` in `replica/apply.rs`.
    pub by_effects: bool,
    /// Length of the suspended script command at the start of `rest`, or 0.
    pub replaying: usize,
    /// Whether execution stopped early to yield to other work, with commands left over.
    pub is_cut_short: bool,
    pub is_asked: bool,
    /// Whether the source is a file. If so, annotations are skipped and nothing is forwarded to
    /// replicas.
    pub is_file: bool,
    /// Whether the file is executed over several turns, so that its scripts may be suspended.
    pub takes_turns: bool,
    /// The error for a command that is not allowed in a file.
    pub refused: Option<String>,
    /// The latest `#UNSYNCED:` comment line in the file: its position, and how many of the bytes
    /// before it were not on disk when it was written.
    pub unsynced: Option<(usize, u64)>,
    /// Start time of the current command, on the observer's clock.
    pub begun_ns: u64,
    /// The key slots of the current command or transaction, if per-slot traffic statistics are
    /// enabled.
    pub keys: KeySlots,
    pub reply: Vec<u8>,
    /// The `CLUSTER FAILOVER` with which a primary that is shutting down named its successor, if it
    /// is the last command received.
    pub successor_command: Vec<Bytes>,
}

impl Incoming {
    /// Returns the number of unexecuted bytes.
    pub fn len(&self) -> usize {
        self.large.stream_len(0..self.rest.len())
    }

    /// Removes and returns the command of the suspended script, once the script has finished.
    pub fn take_replayed(&mut self) -> Vec<u8> {
        let len = std::mem::take(&mut self.replaying).min(self.rest.len());
        self.large.consume(len);
        self.rest.drain(..len).collect()
    }

    /// Discards unexecuted data, which the primary will send again.
    pub fn restart(&mut self) {
        let db = self.db;
        *self = Incoming {
            db,
            ..Incoming::default()
        };
    }

    /// Calls `execute` on the buffered data followed by `bytes`. The closure returns the number of
    /// bytes it executed, and the rest is buffered.
    pub fn execute(
        &mut self,
        bytes: &[u8],
        execute: impl FnOnce(&mut Incoming, &[u8]) -> Result<usize, Stop>,
    ) -> Result<(), Stop> {
        let bytes = self.large.receive(bytes);
        let mut rest = std::mem::take(&mut self.rest);
        let data = match rest.is_empty() {
            true => bytes,
            false => {
                rest.extend_from_slice(bytes);
                &rest
            }
        };
        let result = execute(self, data);
        let done = result.as_ref().copied().unwrap_or(data.len());
        self.rest = match rest.is_empty() {
            true => bytes[done..].to_vec(),
            false => {
                consume(&mut rest, done);
                rest
            }
        };
        self.on_consumed(done);
        result.map(drop)
    }

    /// Updates the offsets after `len` executed bytes were removed from `rest`, and prepares for
    /// the remainder of an incomplete command.
    fn on_consumed(&mut self, len: usize) {
        self.seen = self.seen.saturating_sub(len);
        self.large.consume(len);
        (self.large).split_off(&mut self.rest, self.seen, &mut self.parser);
    }
}

/// Why a stream cannot be executed any further.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The bytes cannot be parsed as commands.
    Garbled(String),
    /// The next command calls an unknown script.
    LacksScript,
    /// The next command needs a cold value that cannot be read.
    Unreadable(Box<ReadFailure>),
    /// The shard cannot accept the next command or its transaction. Contains the message to log.
    NotForShard(String),
    /// A write has failed, and `propagation-error-behavior` forbids executing later ones.
    AfterFailure,
}

/// Execution progress in a file of commands.
#[derive(Debug, Default)]
pub(crate) struct FileStream {
    stream: Incoming,
    executed: u64,
    synced: Option<u64>,
    /// Whether a suspended script has finished and the data after it has not been parsed yet.
    pub is_resumable: bool,
}

impl FileStream {
    /// Creates a stream for a file that the node loads over several turns. Its scripts may be
    /// suspended.
    pub fn in_turns() -> FileStream {
        let mut file = FileStream::default();
        file.stream.takes_turns = true;
        file
    }

    /// Whether a script from the file is suspended.
    pub fn is_in_script(&self) -> bool {
        self.stream.replaying > 0
    }

    /// Completes the suspended script. Returns the length of its command and the selected database.
    pub fn end_script(&mut self, result: Result<(), String>) -> (usize, u16) {
        let bytes = self.stream.take_replayed().len();
        self.executed += bytes as u64;
        self.is_resumable = true;
        if let Err(error) = result {
            self.stream.refused.get_or_insert(error);
        }
        (bytes, self.stream.db)
    }

    /// Whether no unexecuted bytes remain.
    pub fn is_whole(&self) -> bool {
        self.stream.rest.is_empty()
    }

    /// Whether a `MULTI` is still open.
    pub fn is_in_transaction(&self) -> bool {
        self.stream.in_transaction
    }

    /// Returns the number of bytes of complete, executed commands.
    pub fn executed(&self) -> u64 {
        self.executed
    }

    /// Returns how many bytes of the file are known to have been on disk, according to its latest
    /// `#UNSYNCED:` comment line.
    pub fn synced(&self) -> Option<u64> {
        self.synced
    }

    /// Calls `execute` on the buffered data followed by `bytes`. The closure returns the number of
    /// bytes it executed, and the rest is buffered.
    pub fn execute(
        &mut self,
        bytes: &[u8],
        execute: impl FnOnce(&mut Incoming, &[u8]) -> Result<usize, Stop>,
    ) -> Result<(), FileEnd> {
        let mut rest = std::mem::take(&mut self.stream.rest);
        rest.extend_from_slice(self.stream.large.receive(bytes));
        self.stream.is_file = true;
        let done = execute(&mut self.stream, &rest);
        if let Some((at, bytes)) = self.stream.unsynced.take() {
            let at = self.stream.large.stream_len(0..at);
            self.synced = Some((self.executed + at as u64).saturating_sub(bytes));
        }
        if let Some(refused) = self.stream.refused.take() {
            return Err(FileEnd::Refused(refused));
        }
        let done = done.map_err(|_| FileEnd::Garbled)?;
        consume(&mut rest, done);
        self.stream.rest = rest;
        self.executed += self.stream.large.stream_len(0..done) as u64;
        self.stream.on_consumed(done);
        Ok(())
    }
}

/// Why a file of commands cannot be loaded.
pub(crate) enum FileEnd {
    /// The file contains bytes that cannot be parsed as commands.
    Garbled,
    /// The file contains an unknown or disallowed command.
    Refused(String),
}
