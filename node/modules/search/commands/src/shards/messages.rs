//! Messages between the coordinating node and a shard: a `Note`, which accompanies a command and
//! tells the shard what to do with it, and the shard's response.

use holdfast_aggregate::Result;
use holdfast_ids::{NodeId, SlotSet};

use super::version::Version;
use super::wire::{Reader, UNREADABLE, Writer};

/// Format version, stored in the first byte of a note. Nodes reject notes in other formats.
const FORMAT: u8 = 1;

/// What a shard should do with the accompanying command.
#[derive(Clone, Debug)]
pub(super) enum Task {
    /// Execute the shard's part of a query, using the coordinating node's default dialect.
    Read(u64),
    /// Only run the checks that precede a change. For a command that deletes documents, the
    /// response body is the index's own name. It is empty on older nodes.
    Check,
    /// Delete the documents of the index, or one batch of them. If some may remain, the response
    /// body is the size of the index. Otherwise it is empty.
    Delete(Option<Batch>),
    /// Execute the change with this id, if the shard owns slot 0 and has at least this version.
    /// After a deletion, the last field is the [`ShardResponse::subject`] that the index must still
    /// have. It is encoded at the end of the note, where older nodes ignore it.
    Change(Version, u64, Option<u64>),
    /// Send the shard's definitions if they have at least this version. With the default (lowest)
    /// version, shards without slots are queried too.
    Fetch(Version),
    /// Install these definitions unless the shard has newer ones. The flag is set if they result
    /// from a change that was just made.
    Install(Vec<u8>, bool),
}

/// Limits a deletion. It is encoded at the end of the note, where a node that does not support
/// batches ignores it and deletes all documents.
#[derive(Clone, Copy, Debug)]
pub(super) struct Batch {
    /// The maximum number of documents.
    pub limit: u64,
    /// The [`ShardResponse::subject`] that the index must still have.
    pub subject: u64,
}

/// A slot that is being migrated manually, and a list of its keys.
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
    /// Slots that are being migrated to this shard key by key. If non-empty, the shard responds
    /// only for these slots, and skips the listed keys because the source shards have already
    /// answered for them.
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
            Task::Delete(_) => out.byte(2),
            Task::Change(version, change, _) => {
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
        if let Task::Delete(Some(batch)) = task {
            out.number(batch.limit);
            out.number(batch.subject);
        } else if let Task::Change(_, _, Some(subject)) = task {
            out.number(*subject);
        }
        out.0
    }

    pub fn decode(bytes: &[u8]) -> Result<Note> {
        let from = &mut Reader::new(bytes);
        let mut task = match from.array()? {
            [FORMAT, 0] => match from.number()? {
                dialect @ ..=4 => Task::Read(dialect),
                _ => return Err(UNREADABLE.into()),
            },
            [FORMAT, 1] => Task::Check,
            [FORMAT, 2] => Task::Delete(None),
            [FORMAT, 3] => Task::Change(Version::read(from)?, from.number()?, None),
            [FORMAT, 4] => Task::Fetch(Version::read(from)?),
            [FORMAT, 5] => Task::Install(from.bytes()?.to_vec(), from.flag()?),
            _ => return Err(UNREADABLE.into()),
        };
        let (needs_primary, arriving) = (from.flag()?, from.list(read_keys)?);
        if let Task::Delete(batch) = &mut task
            && !from.rest().is_empty()
        {
            let (limit, subject) = (from.number()?, from.number()?);
            *batch = Some(Batch { limit, subject });
        } else if let Task::Change(_, _, subject) = &mut task
            && !from.rest().is_empty()
        {
            *subject = Some(from.number()?);
        }
        Ok(Note {
            task,
            needs_primary,
            arriving,
        })
    }
}

/// A shard's response.
pub(crate) struct ShardResponse {
    /// The slots that this response covers.
    pub slots: SlotSet,
    /// The covered slots that are being migrated manually: a node of the target shard, and the keys
    /// that have not moved yet.
    pub leaving: Vec<(NodeId, SlotKeys)>,
    pub version: Version,
    /// A digest of the definition of the index that the command names.
    pub subject: u64,
    /// Whether `body` is an error message.
    pub has_failed: bool,
    pub body: Vec<u8>,
}

impl ShardResponse {
    /// Encodes everything that precedes the body.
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

    /// Decodes a RESP bulk string that contains the head followed by the body.
    pub fn decode(mut reply: Vec<u8>) -> Result<ShardResponse> {
        let start = reply.iter().position(|it| *it == b'\n').ok_or(UNREADABLE)?;
        let end = reply.len().saturating_sub(2);
        let from = &mut Reader::new(reply.get(start + 1..end).ok_or(UNREADABLE)?);
        let piece = ShardResponse {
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
        Ok(ShardResponse {
            body: reply,
            ..piece
        })
    }
}
