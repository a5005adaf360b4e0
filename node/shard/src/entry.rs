//! The entries of a shard's log. An entry holds effects (the commands that replicate a write), a
//! part of oversized effects, or one decision about slots.
//!
//! Entries are encoded as `JournalEntry` from `proto/proto/journal.proto`.
//!
//! # Format levels
//!
//! During a rolling upgrade, the members of a shard run different versions. Each kind of entry
//! therefore belongs to a format *level*, and only entries at or below the level *in force* are
//! written. That level is set by a log entry ([`Body::Raise`]), so all members agree on where it
//! takes effect. It is raised once every member supports the new level
//! (`QuorumJournal::members_know`). Rebuilding a shard also raises it, since the shard then has
//! only one member.

use super::state::Metadata;
use super::unit::Piece;
use crate::records::{BadRecord, from_proto, to_proto};
use bytes::Bytes;
use holdfast_proto::Message;
use holdfast_proto::journal::{self as pb, journal_entry};
use holdfast_slot_migration::SlotRecord;

/// Returns the format level that a slot record requires. Slot epochs require level 2.
fn level_of(record: &SlotRecord) -> Level {
    match record {
        SlotRecord::Rebuilt => Level::REBUILT,
        SlotRecord::PutAside { .. } | SlotRecord::Take { .. } => Level::UNITS,
        SlotRecord::Stage { epochs, .. } | SlotRecord::Claim { epochs, .. }
            if !epochs.is_empty() =>
        {
            Level::UNITS
        }
        _ => Level::FIRST,
    }
}

/// The format level of entries and snapshots.
///
/// A member's supported level also implies other capabilities. At level 4 it reads salted log files
/// (`raft-log/src/log/format.rs`), at level 5 it encrypts its connections
/// (`raft-log/src/channel.rs`), and at level 6 it requires joining nodes to present their password
/// (`raft-log/src/handshake.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u32);

impl Level {
    /// Effects and slot records. Supported by every version.
    pub const FIRST: Level = Level(1);
    /// A large write may be split across several entries, and the log supports entries that raise
    /// the format level.
    pub const UNITS: Level = Level(2);
    /// Effects may include function libraries.
    pub const FUNCTIONS: Level = Level(3);
    /// The log records where the shard was rebuilt ([`SlotRecord::Rebuilt`]).
    pub const REBUILT: Level = Level(4);
    /// The log records the external primary that the shard replicates from ([`Metadata::origin`]).
    pub const ORIGINS: Level = Level(4);
    /// A single effect may carry many keys imported from another shard
    /// ([`KEYS_EFFECT`](holdfast_engine::KEYS_EFFECT)).
    pub const KEYS: Level = Level(4);
    /// Members encrypt their connections. This level adds no entry kinds. Raising the log to it
    /// makes an older version, which cannot encrypt, stop with an explanatory error.
    pub const SEALED: Level = Level(5);
    /// A joining node must present the password itself. This level adds no entry kinds. Raising the
    /// log to it makes an older version, which accepts a password hash alone, stop with an
    /// explanatory error.
    pub const PASSWORDS: Level = Level(6);
    /// Effects may include values of module types: JSON documents, sketches and time series.
    pub const MODULES: Level = Level(7);
    /// Effects may include state that Redis 8 introduced, such as the idempotency records of
    /// streams. `node/executor/src/core/format_levels/redis8.rs` lists it.
    pub const REDIS_8: Level = Level(8);
    /// Entries and snapshots hold the replies of forwarded commands ([`crate::receipts`]).
    pub const RECEIPTS: Level = Level(9);
    /// The upgrade to release 1.0 is [finalized](crate::finalized). This level adds no entry kinds.
    /// It keeps out earlier releases, which cannot read the node's other formats.
    pub const FINALIZED: Level = Level(10);
    /// The upgrade from release 1.0 is finalized, so the log may order users and settings.
    pub const SETTINGS: Level = Level(11);
    /// Entries and snapshots hold the relationship with a standby.
    pub const STANDBY: Level = Level(11);
    /// The newest level that this version supports.
    pub const NEWEST: Level = Level::SETTINGS;
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The byte offset at which this entry starts in the shard's stream of replicated write
    /// commands.
    pub start: u64,
    pub body: Body,
    pub metadata: Metadata,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Commands in RESP. They advance the position by their length.
    Effects(Bytes),
    /// A change to the shard's slots. Does not advance the position.
    Record(SlotRecord),
    /// One part of a *unit*, a write that is too large for one entry (see [`crate::unit`]). A part
    /// does not advance the stream position. Neither do [`Body::Abort`] and [`Body::Raise`].
    Part {
        unit: u64,
        /// The bytes to append to the unit's content.
        content: Bytes,
    },
    /// Completes a write that was logged in parts, and applies it. Its commands are assembled from
    /// `pieces`, each of which is literal bytes or a range of the logged parts. Advances the stream
    /// position by the total length of the pieces.
    Unit {
        unit: u64,
        /// The pieces whose concatenation forms the effects.
        pieces: Vec<Piece>,
    },
    /// Cancels the partly logged write with this unit id. Its parts are discarded.
    Abort(u64),
    /// Puts this format level in force from this entry on.
    Raise(Level),
}

impl Body {
    /// Returns the format level that this kind of entry requires.
    pub fn level(&self) -> Level {
        match self {
            Body::Effects(_) => Level::FIRST,
            Body::Record(record) => level_of(record),
            Body::Part { .. } | Body::Unit { .. } | Body::Abort(_) => Level::UNITS,
            Body::Raise(level) => *level,
        }
    }
}

/// An error in encoding or decoding an entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The bytes are not a valid `JournalEntry` message.
    #[error("not a journal entry: {0}")]
    Encoding(String),
    /// The entry is of an unknown kind.
    #[error("a journal entry of an unknown kind")]
    UnknownKind,
    /// The entry was written by a newer version.
    #[error(
        "it has format level {needs}, but this version supports levels up to {knows}: start this \
         node with the version that the other nodes of its shard have (its data is unchanged)"
    )]
    TooNew {
        /// The level required to read the entry.
        needs: Level,
        /// The newest level that this version supports.
        knows: Level,
    },
    /// The entry's level is not in force, so some members might be unable to read it.
    #[error("an entry of format level {needs} cannot be written while level {level} is active")]
    NotInForce {
        needs: Level,
        /// The level in force.
        level: Level,
    },
    /// The slot record is malformed.
    #[error("{0}")]
    Record(#[from] BadRecord),
}

impl Entry {
    /// Creates an entry without metadata.
    pub fn new(start: u64, body: Body) -> Entry {
        Entry {
            start,
            body,
            metadata: Metadata::default(),
        }
    }

    /// Returns the format level that this entry requires.
    fn level(&self) -> Level {
        self.body.level().max(self.metadata.level())
    }

    /// Encodes the entry for a log in which `level` is in force.
    ///
    /// # Errors
    /// Returns [`EntryError::NotInForce`] if the entry requires a higher level.
    pub fn encode(&self, level: Level) -> Result<Bytes, EntryError> {
        Ok(self.to_message(level)?.encode_to_vec().into())
    }

    /// Like [`Entry::encode`], with `effects` as the body. That saves copying them into the entry.
    pub(crate) fn encode_with_effects(
        &self,
        level: Level,
        effects: &[u8],
    ) -> Result<Bytes, EntryError> {
        /// The key of `JournalEntry.effects`: field 2, length-delimited.
        const EFFECTS_KEY: u8 = 2 << 3 | 2;
        // Concatenated messages decode as one.
        let head = pb::JournalEntry {
            start_pos: self.start,
            ..Default::default()
        };
        let tail = pb::JournalEntry {
            start_pos: 0,
            body: None,
            ..self.to_message(level)?
        };
        let mut head = head.encode_to_vec();
        head.push(EFFECTS_KEY);
        holdfast_proto::encode_length_delimiter(effects.len(), &mut head).expect("a vector grows");
        Ok([&head, effects, &tail.encode_to_vec()].concat().into())
    }

    fn to_message(&self, level: Level) -> Result<pb::JournalEntry, EntryError> {
        let needs = self.level();
        if needs > level {
            return Err(EntryError::NotInForce { needs, level });
        }
        let body = match &self.body {
            Body::Effects(effects) => journal_entry::Body::Effects(effects.clone()),
            Body::Record(record) => journal_entry::Body::Slots(to_proto(record)),
            Body::Part { unit, content } => journal_entry::Body::Part(pb::Part {
                unit: *unit,
                content: content.clone(),
            }),
            Body::Unit { unit, pieces } => journal_entry::Body::Unit(pb::Unit {
                unit: *unit,
                pieces: pieces.iter().map(piece_to_proto).collect(),
            }),
            Body::Abort(unit) => journal_entry::Body::Abort(*unit),
            Body::Raise(level) => journal_entry::Body::Raise(level.0),
        };
        let mut entry = pb::JournalEntry {
            start_pos: self.start,
            // Encode the first level as 0, as the earliest versions did, so that they can read it.
            level: if needs == Level::FIRST { 0 } else { needs.0 },
            body: Some(body),
            ..Default::default()
        };
        self.metadata.encode(&mut entry);
        Ok(entry)
    }

    /// Decodes an entry on a node that supports levels up to `knows`.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or require a higher level.
    pub fn decode(bytes: Bytes, knows: Level) -> Result<Entry, EntryError> {
        let mut entry =
            pb::JournalEntry::decode(bytes).map_err(|e| EntryError::Encoding(e.to_string()))?;
        let needs = Level(entry.level);
        if needs > knows {
            return Err(EntryError::TooNew { needs, knows });
        }
        let metadata =
            Metadata::decode(&mut entry).map_err(|e| EntryError::Encoding(e.to_string()))?;
        let body = match entry.body {
            Some(journal_entry::Body::Effects(effects)) => Body::Effects(effects),
            Some(journal_entry::Body::Slots(record)) => Body::Record(from_proto(&record)?),
            Some(journal_entry::Body::Part(pb::Part { unit, content })) => {
                Body::Part { unit, content }
            }
            Some(journal_entry::Body::Unit(pb::Unit { unit, pieces })) => Body::Unit {
                unit,
                pieces: pieces.into_iter().map(piece_from_proto).collect(),
            },
            Some(journal_entry::Body::Abort(unit)) => Body::Abort(unit),
            Some(journal_entry::Body::Raise(level)) => Body::Raise(Level(level)),
            None => return Err(EntryError::UnknownKind),
        };
        Ok(Entry {
            start: entry.start_pos,
            body,
            metadata,
        })
    }
}

fn piece_to_proto(piece: &Piece) -> pb::Piece {
    match piece {
        Piece::Literal(literal) => pb::Piece {
            literal: literal.clone(),
            from: 0,
            len: 0,
        },
        Piece::Logged { from, len } => pb::Piece {
            literal: Bytes::new(),
            from: *from,
            len: *len,
        },
    }
}

fn piece_from_proto(piece: pb::Piece) -> Piece {
    if piece.literal.is_empty() {
        return Piece::Logged {
            from: piece.from,
            len: piece.len,
        };
    }
    Piece::Literal(piece.literal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::origin::{Origin, Reached};
    use holdfast_ids::JobId;

    fn all_kinds() -> Vec<Body> {
        let job = JobId([1; 20]);
        let content = Bytes::from_static(b"content");
        vec![
            Body::Effects(Bytes::from_static(b"*1\r\n$4\r\nPING\r\n")),
            Body::Record(SlotRecord::HandOff { job }),
            Body::Record(SlotRecord::Rebuilt),
            Body::Part {
                unit: 3,
                content: content.clone(),
            },
            Body::Unit {
                unit: 3,
                pieces: vec![Piece::Literal(content), Piece::Logged { from: 0, len: 9 }],
            },
            Body::Abort(3),
            Body::Raise(Level::NEWEST),
        ]
    }

    #[test]
    fn all_entry_kinds_round_trip() {
        let followed = Origin {
            host: "::1".into(),
            port: 6379,
            reached: Reached::Part,
            is_unrelated: false,
        };
        for body in all_kinds() {
            for origin in [None, Some(None), Some(Some(followed.clone()))] {
                let entry = Entry {
                    metadata: Metadata {
                        origin,
                        ..Metadata::default()
                    },
                    ..Entry::new(1 << 40, body.clone())
                };
                let bytes = entry.encode(Level::NEWEST).unwrap();
                assert_eq!(Entry::decode(bytes, Level::NEWEST), Ok(entry));
            }
        }
    }

    /// The encoder writes no entry that an older version would misread. If an older decoder meets
    /// such an entry anyway, it reports the required level.
    #[test]
    fn encoding_and_decoding_respect_format_levels() {
        for body in all_kinds() {
            let needs = body.level();
            let entry = Entry::new(7, body);
            let newest = entry.encode(Level::NEWEST).unwrap();
            match entry.encode(Level::FIRST) {
                Ok(bytes) => assert_eq!(Entry::decode(bytes, Level::FIRST), Ok(entry)),
                Err(error) => {
                    let level = Level::FIRST;
                    assert_eq!(error, EntryError::NotInForce { needs, level });
                    let error = Entry::decode(newest, Level::FIRST).unwrap_err();
                    let knows = Level::FIRST;
                    assert_eq!(error, EntryError::TooNew { needs, knows });
                }
            }
        }
    }

    /// An entry of the first level must encode to the same bytes as in the first release.
    #[test]
    fn first_level_encoding_is_stable() {
        let entry = Entry::new(5, Body::Effects(Bytes::from_static(b"abc")));
        let bytes = entry.encode(Level::NEWEST).unwrap();
        assert_eq!(&bytes[..], b"\x08\x05\x12\x03abc");
    }

    /// An entry that records an external primary (`origin`) can be encoded and decoded only at
    /// `Level::ORIGINS` or later. An older member would ignore the field, and as leader would
    /// accept client writes although the shard is a replica.
    #[test]
    fn origin_requires_its_format_level() {
        let entry = Entry {
            metadata: Metadata {
                origin: Some(None),
                ..Metadata::default()
            },
            ..Entry::new(5, Body::Effects(Bytes::from_static(b"abc")))
        };
        let level = Level::FUNCTIONS;
        let needs = Level::ORIGINS;
        let refused = entry.encode(level);
        assert_eq!(refused, Err(EntryError::NotInForce { needs, level }));
        let read = Entry::decode(entry.encode(needs).unwrap(), level);
        assert_eq!(
            read,
            Err(EntryError::TooNew {
                needs,
                knows: level
            })
        );
    }

    #[test]
    fn bad_bytes_are_errors() {
        assert!(matches!(
            Entry::decode(Bytes::from_static(b"\xff\xff"), Level::NEWEST),
            Err(EntryError::Encoding(_))
        ));
        assert_eq!(
            Entry::decode(Bytes::new(), Level::NEWEST),
            Err(EntryError::UnknownKind)
        );
        let body = Some(journal_entry::Body::Slots(pb::SlotRecord::default()));
        let bytes = pb::JournalEntry {
            body,
            ..Default::default()
        }
        .encode_to_vec();
        assert!(matches!(
            Entry::decode(bytes.into(), Level::NEWEST),
            Err(EntryError::Record(_))
        ));
    }
}
