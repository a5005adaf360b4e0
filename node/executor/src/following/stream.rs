//! What has come of a primary's stream, or of a file of commands, and how far it is executed.
//! `sources/stream.rs` executes it.

use super::{Following, Stage};
use crate::core::Core;
use crate::core::observer::KeySlots;
use bytes::Bytes;
use holdfast_resp::RequestParser;

/// What has come of a stream, and was not executed yet. It is lent to the executor, which keeps
/// its place in the open fields.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    /// The database that it has selected.
    pub db: u16,
    pub parser: RequestParser,
    /// From the first command on that is not executed.
    rest: Vec<u8>,
    /// How far it has been looked at. What is before that is a transaction without its end.
    pub seen: usize,
    pub in_transaction: bool,
    /// A transaction is being executed.
    pub in_unit: bool,
    /// Of the command or the transaction that comes next the append-only file gets what it has
    /// written. See [`Logged::Effects`].
    pub by_effects: bool,
    /// Bytes at the beginning of `rest` that are a script which has begun and was suspended.
    pub replaying: usize,
    /// There is more to execute, but that has taken long already. Others have their turn first.
    pub is_cut_short: bool,
    pub is_asked: bool,
    /// It is a file's: notes are passed over, and nothing goes on to followers.
    pub is_file: bool,
    /// The file is executed in turns. A script in it may be suspended.
    pub takes_turns: bool,
    /// What a file may not hold.
    pub refused: Option<String>,
    /// The last note of a file that so many bytes before it were not synced, and where it is.
    pub unsynced: Option<(usize, u64)>,
    /// When the command under way began, by the observer's clock.
    pub begun_ns: u64,
    /// Where the command or the transaction under way has its keys, if traffic of slots is counted.
    pub keys: KeySlots,
    pub reply: Vec<u8>,
    /// The command with which the primary has named its successor, if nothing has come behind it.
    pub will: Vec<Bytes>,
}

impl Incoming {
    /// Bytes that are not executed.
    pub fn len(&self) -> usize {
        self.rest.len()
    }

    /// Takes out the command whose script has ended.
    pub fn take_replayed(&mut self) -> Vec<u8> {
        let len = std::mem::take(&mut self.replaying).min(self.rest.len());
        self.rest.drain(..len).collect()
    }

    /// Takes out what the primary has said of its successor. It counts if the connection ends
    /// there. A primary that goes on has only passed on what the one before it had said.
    pub fn take_will(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.will)
    }

    /// Forgets what was not executed: it comes again.
    pub fn restart(&mut self) {
        let db = self.db;
        *self = Incoming {
            db,
            ..Incoming::default()
        };
    }

    /// Has `execute` go on with what is left and these bytes. That returns how much it has executed.
    pub fn execute(
        &mut self,
        bytes: &[u8],
        execute: impl FnOnce(&mut Incoming, &[u8]) -> Result<usize, Stop>,
    ) -> Result<(), Stop> {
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
                rest.drain(..done);
                rest
            }
        };
        self.seen = self.seen.saturating_sub(done);
        result.map(drop)
    }
}

/// Why a stream cannot be executed any further.
pub(crate) enum Stop {
    /// The bytes are no commands.
    Garbled(String),
    /// The next command calls a script that is not here.
    LacksScript,
    /// The next command, or its transaction, is one that the shard cannot take. What the log says.
    NotForShard(String),
}

/// A file of commands, as far as it has been executed.
#[derive(Debug, Default)]
pub(crate) struct FileStream {
    stream: Incoming,
    executed: u64,
    synced: Option<u64>,
    /// A script that was suspended has ended. What is behind it was not looked at yet.
    goes_on: bool,
}

impl FileStream {
    /// One that is executed in turns, as what the node is loading. Scripts may be suspended.
    pub fn in_turns() -> FileStream {
        let mut file = FileStream::default();
        file.stream.takes_turns = true;
        file
    }

    /// Whether it goes on without further bytes, since a script has ended that was suspended.
    pub fn take_going_on(&mut self) -> bool {
        std::mem::take(&mut self.goes_on)
    }

    /// Whether a script of it is suspended.
    pub fn is_in_script(&self) -> bool {
        self.stream.replaying > 0
    }

    /// The suspended script has ended. Returns its length, and the selected database.
    pub fn end_script(&mut self, result: Result<(), String>) -> (usize, u16) {
        let bytes = self.stream.take_replayed().len();
        self.executed += bytes as u64;
        self.goes_on = true;
        if let Err(error) = result {
            self.stream.refused.get_or_insert(error);
        }
        (bytes, self.stream.db)
    }

    /// Whether nothing is left over.
    pub fn is_whole(&self) -> bool {
        self.stream.rest.is_empty()
    }

    /// Whether a transaction has no end.
    pub fn is_in_transaction(&self) -> bool {
        self.stream.in_transaction
    }

    /// Bytes of whole commands, all of which were executed.
    pub fn executed(&self) -> u64 {
        self.executed
    }

    /// So many of its bytes were on the disk when the last note of that was written.
    pub fn synced(&self) -> Option<u64> {
        self.synced
    }

    /// Has `execute` go on with what is left and these bytes. That returns how much it has executed.
    pub fn execute(
        &mut self,
        bytes: &[u8],
        execute: impl FnOnce(&mut Incoming, &[u8]) -> Result<usize, Stop>,
    ) -> Result<(), FileEnd> {
        let mut rest = std::mem::take(&mut self.stream.rest);
        rest.extend_from_slice(bytes);
        self.stream.is_file = true;
        let done = execute(&mut self.stream, &rest);
        if let Some((at, bytes)) = self.stream.unsynced.take() {
            self.synced = Some((self.executed + at as u64).saturating_sub(bytes));
        }
        if let Some(refused) = self.stream.refused.take() {
            return Err(FileEnd::Refused(refused));
        }
        let done = done.map_err(|_| FileEnd::Garbled)?;
        rest.drain(..done);
        self.stream.seen -= done;
        self.stream.rest = rest;
        self.executed += done as u64;
        Ok(())
    }
}

/// Why a file of commands is of no use.
pub(crate) enum FileEnd {
    /// It has something else in it.
    Garbled,
    /// It has a command that there is not.
    Refused(String),
}

impl Following {
    /// The stream cannot be executed any further, and the link is to end.
    pub(crate) fn note_stop(&mut self, core: &mut Core, link: u64, stop: Stop) {
        match stop {
            Stop::Garbled(reason) => {
                core.stats.unexpected_errors += 1;
                tracing::error!("What the primary sends is no stream of commands: {reason}");
                let at = self.executed_offset(core);
                if let Some(up) = self.linked(link) {
                    up.note_garbled(at);
                }
            }
            Stop::LacksScript => {
                tracing::warn!("The primary calls a script that is not here: its file is needed");
                if let Some(up) = self.linked(link) {
                    up.lacks_script = true;
                }
            }
            Stop::NotForShard(reason) => {
                tracing::error!("{reason}");
            }
        }
    }

    /// Lends the stream of a link that has brought something, to be executed.
    pub(crate) fn take_stream(&mut self, core: &Core, link: u64) -> Option<Incoming> {
        let now_ms = core.now.mono_ms();
        let up = self
            .linked(link)
            .filter(|up| up.stage == Stage::Connected)?;
        up.heard_ms = now_ms;
        let stream = std::mem::take(&mut up.stream);
        self.note_heard();
        Some(stream)
    }

    /// Takes it back.
    pub(crate) fn put_stream(&mut self, link: u64, stream: Incoming) {
        if let Some(up) = self.linked(link) {
            up.stream = stream;
        }
    }

    /// A script of the stream was cut off, since this node leads its shard no more.
    pub(crate) fn cut_off(&mut self) {
        if let Some(up) = self.upstream.as_deref_mut() {
            // What the link has asked for meanwhile comes before the news of the leadership. The
            // script would begin anew, and nobody would end it a second time.
            up.stage = Stage::Connect;
        }
    }

    /// Takes out the command whose script has ended. Also returns the selected database.
    pub(crate) fn take_replayed(&mut self) -> Option<(Vec<u8>, u16)> {
        let up = self.upstream.as_deref_mut()?;
        Some((up.stream.take_replayed(), up.stream.db))
    }
}
