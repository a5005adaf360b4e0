//! What comes with a question to a shard, and what the shard answers.

use holdfast_aggregate::Result;
use holdfast_ids::{NodeId, SlotSet};

use super::version::Version;
use super::wire::{Reader, UNREADABLE, Writer};

/// The first byte of a note. A node refuses those of other formats.
const FORMAT: u8 = 1;

/// What a shard is to do with the command.
#[derive(Clone, Debug)]
pub(super) enum Task {
    /// Its part of a query. With the asking node's default dialect.
    Read(u64),
    /// Nothing but the checks that come before a change.
    Check,
    /// Delete the documents of the index.
    Delete,
    /// If it has slot 0 and at least this version: execute the change, which has this number.
    Change(Version, u64),
    /// Send its definitions, if they have at least this version. For the least version, shards
    /// without slots are asked, too.
    Fetch(Version),
    /// Take these definitions, unless it has newer ones. With whether they have just been changed.
    Install(Vec<u8>, bool),
}

/// Keys of a slot that is being moved by hand.
pub(super) type SlotKeys = (u16, Vec<Box<[u8]>>);

fn write_keys(out: &mut Writer, (slot, keys): &SlotKeys) {
    out.number((*slot).into());
    out.list(keys, |out, key| out.bytes(key));
}

fn read_keys(from: &mut Reader<'_>) -> Result<SlotKeys> {
    Ok((from.slot()?, from.list(|it| it.bytes().map(Box::from))?))
}

pub(super) struct Note {
    pub task: Task,
    pub needs_primary: bool,
    /// If there are any, the shard answers only for these slots, and not for these keys: the
    /// slots' owners have.
    pub arriving: Vec<SlotKeys>,
}

impl Note {
    pub fn encode(task: &Task, needs_primary: bool, arriving: &[SlotKeys]) -> Vec<u8> {
        let mut out = Writer(vec![FORMAT]);
        match task {
            Task::Read(dialect) => {
                out.byte(0);
                out.number(*dialect);
            }
            Task::Check => out.byte(1),
            Task::Delete => out.byte(2),
            Task::Change(version, change) => {
                out.byte(3);
                version.write(&mut out);
                out.number(*change);
            }
            Task::Fetch(version) => {
                out.byte(4);
                version.write(&mut out);
            }
            Task::Install(set, is_new) => {
                out.byte(5);
                out.bytes(set);
                out.flag(*is_new);
            }
        }
        out.flag(needs_primary);
        out.list(arriving, write_keys);
        out.0
    }

    pub fn decode(bytes: &[u8]) -> Result<Note> {
        let from = &mut Reader::new(bytes);
        let task = match from.array()? {
            [FORMAT, 0] => Task::Read(from.number()?),
            [FORMAT, 1] => Task::Check,
            [FORMAT, 2] => Task::Delete,
            [FORMAT, 3] => Task::Change(Version::read(from)?, from.number()?),
            [FORMAT, 4] => Task::Fetch(Version::read(from)?),
            [FORMAT, 5] => Task::Install(from.bytes()?.to_vec(), from.flag()?),
            _ => return Err(UNREADABLE.into()),
        };
        Ok(Note {
            task,
            needs_primary: from.flag()?,
            arriving: from.list(read_keys)?,
        })
    }
}

/// A shard's answer.
pub(super) struct Piece {
    /// Those that it answers for.
    pub slots: SlotSet,
    /// Those among them that are being moved by hand: a node of the shard that gets each, and the
    /// keys that have not left yet.
    pub leaving: Vec<(NodeId, SlotKeys)>,
    pub version: Version,
    /// A digest of the index that the command names.
    pub subject: u64,
    /// The body is the text of an error.
    pub has_failed: bool,
    pub body: Vec<u8>,
}

impl Piece {
    /// All that comes before the body.
    pub fn head(&self) -> Vec<u8> {
        let mut out = Writer::default();
        out.slots(&self.slots);
        out.list(&self.leaving, |out, (node, keys)| {
            out.0.extend(node.0);
            write_keys(out, keys);
        });
        self.version.write(&mut out);
        out.number(self.subject);
        out.flag(self.has_failed);
        out.0
    }

    /// Reads a reply that is a string of head and body.
    pub fn decode(mut reply: Vec<u8>) -> Result<Piece> {
        let start = reply.iter().position(|it| *it == b'\n').ok_or(UNREADABLE)?;
        let end = reply.len().saturating_sub(2);
        let from = &mut Reader::new(reply.get(start + 1..end).ok_or(UNREADABLE)?);
        let piece = Piece {
            slots: from.slots()?,
            leaving: from.list(|it| Ok((NodeId(it.array()?), read_keys(it)?)))?,
            version: Version::read(from)?,
            subject: from.number()?,
            has_failed: from.flag()?,
            body: Vec::new(),
        };
        let body_at = end - from.rest().len();
        reply.truncate(end);
        reply.drain(..body_at);
        Ok(Piece {
            body: reply,
            ..piece
        })
    }
}
