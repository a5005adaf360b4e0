//! Positions in a shard's log.

use crate::Malformed;
use holdfast_ids::{MemberId, ShardId};
use std::fmt;
use std::str::FromStr;

/// A 31-bit hash of the shard, term and leader of an entry. Two Raft logs with the same term and
/// leader at an index are identical up to it, so the tag identifies the entry's whole history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub u32);

impl Tag {
    const MAX: u32 = u32::MAX >> 1;

    /// Computes the tag with 64-bit FNV-1a. Readers store tags, so the result must never change.
    pub fn of(shard: ShardId, term: u64, leader: MemberId) -> Tag {
        let bytes = shard
            .0
            .into_iter()
            .chain(term.to_le_bytes())
            .chain(leader.0);
        let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        Tag((hash ^ hash >> 32) as u32 & Tag::MAX)
    }
}

/// A command in a log entry, or the end of the entry.
///
/// The text form is `SHARD:INDEX:TAG:PLACE`, with the tag in hexadecimal. The end of an entry has
/// no `:PLACE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub shard: ShardId,
    /// The entry's index in the log.
    pub index: u64,
    pub tag: Tag,
    /// The number of commands that precede this one in the entry, or [`Position::END`].
    pub place: u32,
}

impl Position {
    /// The place after all commands of an entry.
    pub const END: u32 = u32::MAX;

    /// Returns the end of an entry.
    pub fn after(shard: ShardId, index: u64, tag: Tag) -> Position {
        Position {
            shard,
            index,
            tag,
            place: Position::END,
        }
    }

    /// Returns another place in the same entry.
    pub fn at(self, place: u32) -> Position {
        Position { place, ..self }
    }

    /// Returns the two numbers of the ID in the change stream. Both fit a signed 64-bit integer.
    pub fn stream_id(self) -> (u64, u64) {
        (
            self.index,
            u64::from(self.tag.0) << 32 | u64::from(self.place),
        )
    }

    /// The inverse of [`Position::stream_id`].
    pub fn from_stream_id(shard: ShardId, (index, sequence): (u64, u64)) -> Position {
        Position::after(shard, index, Tag((sequence >> 32) as u32)).at(sequence as u32)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{:08x}", self.shard, self.index, self.tag.0)?;
        match self.place {
            Position::END => Ok(()),
            place => write!(f, ":{place}"),
        }
    }
}

impl FromStr for Position {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Position, Malformed> {
        let parse = || {
            let mut parts = text.splitn(4, ':');
            let (shard, index) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            let tag = parts.next().filter(|tag| tag.len() == 8)?;
            let tag = u32::from_str_radix(tag, 16)
                .ok()
                .filter(|tag| *tag <= Tag::MAX)?;
            let place = parts.next().map_or(Ok(Position::END), str::parse).ok()?;
            Some(Position::after(shard, index, Tag(tag)).at(place))
        };
        parse().ok_or(Malformed("position: expected SHARD:INDEX:TAG[:PLACE]"))
    }
}
