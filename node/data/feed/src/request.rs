//! The `HOLDFAST LOG` commands. They are never forwarded, and need permission for `PSYNC`.

use crate::{FeedError, Position};
use std::str::FromStr;

/// The default of [`Read::bytes`].
pub const READ_BYTES: u64 = 1 << 20;
/// A larger [`Read::bytes`] is reduced to this.
pub const READ_BYTES_MAX: u64 = 8 << 20;
/// A longer [`Read::block_ms`] is reduced to this.
pub const BLOCK_MS_MAX: u64 = 60_000;
/// The maximum length of a reply to [`Request::Fetch`].
pub const FETCH_BYTES: u64 = 1 << 20;
/// A pin expires this long after its last use.
pub const PIN_MS: u64 = 300_000;
/// The maximum length of an archive's name.
const NAME_BYTES_MAX: usize = 64;
/// The name in a standby's `ACK`. It is not a valid name for an archive.
pub const STANDBY_READER: &str = ":standby";

/// Where a read starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At the oldest entry that the node can serve.
    First,
    /// After the last committed entry.
    Last,
    /// After the entry if the position is its end, and otherwise with the entry's whole record.
    At(Position),
}

/// A request for a [`Batch`](crate::Batch).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    pub start: Start,
    /// How long to wait for a record. With 0, the read does not wait.
    pub block_ms: u64,
    /// About how much of the log to read. A record is never split. With 0, the batch has no
    /// records, which resolves or validates `start`.
    pub bytes: u64,
}

impl Read {
    /// Returns a read of the default size that does not wait.
    pub fn new(start: Start) -> Read {
        Read {
            start,
            block_ms: 0,
            bytes: READ_BYTES,
        }
    }
}

/// Selects one of the snapshots from which the node's log continues. If there is none, the node
/// starts to write one, and replies `TRYAGAIN` after about a second until it is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    Latest,
    Oldest,
    /// One that includes the entry with this index.
    Since(u64),
}

/// The arguments of `HOLDFAST LOG`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// `INFO` returns a [`LogInfo`](crate::LogInfo).
    Info,
    /// `READ FIRST|LAST|position [BLOCK ms] [BYTES n]` returns a [`Batch`](crate::Batch).
    Read(Read),
    /// `SNAPSHOT [OLDEST | SINCE index]` pins and returns a [`Snapshot`](crate::Snapshot).
    Snapshot(Which),
    /// `FETCH id offset` returns the next bytes of a pinned snapshot, or none at its end.
    Fetch { id: u64, offset: u64 },
    /// `RELEASE id` removes a pin, and returns `OK`.
    Release { id: u64 },
    /// `ACK name position time` tells the primary that an archive has stored the log up to
    /// `position`, and is complete up to `time_ms` on the primary's clock. Registers the archive,
    /// and returns `OK`. A name has up to 64 letters, digits and characters of `-_.`.
    Ack {
        name: String,
        position: Position,
        time_ms: u64,
    },
    /// `FORGET name` unregisters an archive at the primary. It returns 1, or 0 for an unknown name.
    Forget { name: String },
}

impl Request {
    /// Returns the whole command, starting with `HOLDFAST LOG`.
    pub fn words(&self) -> Vec<String> {
        let rest: &[&dyn ToString] = match self {
            Request::Info => &[&"INFO"],
            Request::Read(read) => &[
                &"READ",
                match &read.start {
                    Start::First => &"FIRST",
                    Start::Last => &"LAST",
                    Start::At(position) => position,
                },
                &"BLOCK",
                &read.block_ms,
                &"BYTES",
                &read.bytes,
            ],
            Request::Snapshot(Which::Latest) => &[&"SNAPSHOT"],
            Request::Snapshot(Which::Oldest) => &[&"SNAPSHOT", &"OLDEST"],
            Request::Snapshot(Which::Since(index)) => &[&"SNAPSHOT", &"SINCE", index],
            Request::Fetch { id, offset } => &[&"FETCH", id, offset],
            Request::Release { id } => &[&"RELEASE", id],
            Request::Ack {
                name,
                position,
                time_ms,
            } => &[&"ACK", name, position, time_ms],
            Request::Forget { name } => &[&"FORGET", name],
        };
        let command = ["HOLDFAST", "LOG"].map(String::from).into_iter();
        command
            .chain(rest.iter().map(|word| word.to_string()))
            .collect()
    }

    /// Parses the arguments after `HOLDFAST LOG`.
    pub fn parse(arguments: &[&[u8]]) -> Result<Request, FeedError> {
        Ok(match *arguments {
            [it] if is(it, "INFO") => Request::Info,
            [it, start, ref options @ ..] if is(it, "READ") => Request::Read(read(start, options)?),
            [it] if is(it, "SNAPSHOT") => Request::Snapshot(Which::Latest),
            [it, which] if is(it, "SNAPSHOT") && is(which, "OLDEST") => {
                Request::Snapshot(Which::Oldest)
            }
            [it, which, index] if is(it, "SNAPSHOT") && is(which, "SINCE") => {
                Request::Snapshot(Which::Since(value(index, "index")?))
            }
            [it, id, offset] if is(it, "FETCH") => Request::Fetch {
                id: value(id, "snapshot ID")?,
                offset: value(offset, "offset")?,
            },
            [it, id] if is(it, "RELEASE") => Request::Release {
                id: value(id, "snapshot ID")?,
            },
            [it, archive, position, time] if is(it, "ACK") => Request::Ack {
                name: match archive == STANDBY_READER.as_bytes() {
                    true => STANDBY_READER.into(),
                    false => name(archive)?,
                },
                position: value(position, "position")?,
                time_ms: value(time, "time")?,
            },
            [it, archive] if is(it, "FORGET") => Request::Forget {
                name: name(archive)?,
            },
            _ => return Err(FeedError::Other("syntax error".into())),
        })
    }
}

fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

fn value<T: FromStr>(word: &[u8], what: &str) -> Result<T, FeedError> {
    let value = str::from_utf8(word).ok().and_then(|it| it.parse().ok());
    value.ok_or_else(|| FeedError::Other(format!("Invalid {what}")))
}

fn name(word: &[u8]) -> Result<String, FeedError> {
    let is_allowed = |c: &u8| c.is_ascii_alphanumeric() || b"-_.".contains(c);
    if !(1..=NAME_BYTES_MAX).contains(&word.len()) || !word.iter().all(is_allowed) {
        return Err(FeedError::Other(format!(
            "Invalid name: it must have 1 to {NAME_BYTES_MAX} letters, digits or characters of -_."
        )));
    }
    value(word, "name")
}

fn read(start: &[u8], options: &[&[u8]]) -> Result<Read, FeedError> {
    let mut read = Read::new(match start {
        _ if is(start, "FIRST") => Start::First,
        _ if is(start, "LAST") => Start::Last,
        _ => Start::At(value(start, "position")?),
    });
    for option in options.chunks(2) {
        match *option {
            [it, ms] if is(it, "BLOCK") => read.block_ms = value(ms, "timeout")?,
            [it, bytes] if is(it, "BYTES") => read.bytes = value(bytes, "size")?,
            _ => return Err(FeedError::Other("syntax error".into())),
        }
    }
    Ok(read)
}
