//! What one entry of the shard's log holds: effects, parts of long effects, or one decision about slots.
//!
//! The bytes are those of `JournalEntry` in `proto/proto/journal.proto`.
//!
//! # Format levels
//!
//! Members of one shard may be of different versions while they are upgraded one after the other. Each
//! kind of entry belongs to a *level*. What is written is of the level *in force* or below, which an
//! entry of the log decides ([`Body::Raise`]): so all members agree from which entry on it counts. It
//! is raised once every member knows the new level (`QuorumJournal::members_know`).
//! Whoever rebuilds a shard raises it, too: the shard has one member then.

use super::state::Metadata;
use super::unit::Piece;
use crate::records::{BadRecord, from_proto, to_proto};
use bytes::Bytes;
use holdfast_proto::Message;
use holdfast_proto::journal::{self as pb, journal_entry};
use holdfast_slot_migration::SlotRecord;

/// Slots have epochs from the second level on.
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

/// A format level of entries and snapshots.
///
/// Members that know level 4 also read log files with a salt (`raft-log/src/log/format.rs`). Those
/// that know level 5 seal their connections (`raft-log/src/channel.rs`). Those that know level 6 have
/// joining nodes show their password (`raft-log/src/handshake.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u32);

impl Level {
    /// Effects and slot records. What every version knows.
    pub const FIRST: Level = Level(1);
    /// Effects may be logged in parts; the level in force can be raised.
    pub const UNITS: Level = Level(2);
    /// Libraries of functions are among the effects.
    pub const FUNCTIONS: Level = Level(3);
    /// The log says where its shard was rebuilt ([`SlotRecord::Rebuilt`]).
    pub const REBUILT: Level = Level(4);
    /// The log says whom its shard follows ([`Metadata::origin`]).
    pub const ORIGINS: Level = Level(4);
    /// Many keys that come from another shard may be one effect
    /// ([`KEYS_EFFECT`](holdfast_engine::KEYS_EFFECT)).
    pub const KEYS: Level = Level(4);
    /// Has no entries of its own. Once it is in force, a member whose version does not seal its
    /// connections stops, and says why.
    pub const SEALED: Level = Level(5);
    /// Likewise, for a version that lets nodes join for the hash of a password.
    pub const PASSWORDS: Level = Level(6);
    /// Values of modules' types are among the effects: JSON documents, sketches and time series.
    pub const MODULES: Level = Level(7);
    /// The newest level that this version knows.
    pub const NEWEST: Level = Level::MODULES;
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Position of the effect stream in front of it.
    pub start: u64,
    pub body: Body,
    pub metadata: Metadata,
}

/// What an entry says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Commands in RESP; they advance the position by their length.
    Effects(Bytes),
    /// A change of the shard's slots; it does not advance the position.
    Record(SlotRecord),
    /// More content of an open unit. Neither this nor what follows advances the position, but for
    /// [`Body::Unit`].
    Part {
        unit: u64,
        /// What stands behind its content so far.
        content: Bytes,
    },
    /// Effects made of pieces, some of them content of the unit. They advance the position by the
    /// length of all pieces, and the unit is over.
    Unit {
        unit: u64,
        /// One after the other they are the effects.
        pieces: Vec<Piece>,
    },
    /// The unit is over and changes nothing.
    Abort(u64),
    /// From here on this level is in force.
    Raise(Level),
}

impl Body {
    /// The level to which this kind of entry belongs.
    pub fn level(&self) -> Level {
        match self {
            Body::Effects(_) => Level::FIRST,
            Body::Record(record) => level_of(record),
            Body::Part { .. } | Body::Unit { .. } | Body::Abort(_) => Level::UNITS,
            Body::Raise(level) => *level,
        }
    }
}

/// Why bytes are not an entry, or an entry cannot be written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// Not the message that it should be.
    #[error("not a journal entry: {0}")]
    Encoding(String),
    /// None of the known kinds.
    #[error("a journal entry of an unknown kind")]
    UnknownKind,
    /// A later version has written it.
    #[error(
        "it has format level {needs}, and this version knows levels up to {knows}: start this node with the version \
         that the other nodes of its shard have (its data are as they were)"
    )]
    TooNew {
        /// The level that a reader must know.
        needs: Level,
        /// The newest level that this version knows.
        knows: Level,
    },
    /// Not every member could read it.
    #[error("an entry of format level {needs} cannot be written while level {level} is in force")]
    NotInForce {
        needs: Level,
        /// The level in force.
        level: Level,
    },
    /// A slot record that makes no sense.
    #[error("{0}")]
    Record(#[from] BadRecord),
}

impl Entry {
    /// An entry that says no more than this.
    pub fn new(start: u64, body: Body) -> Entry {
        Entry {
            start,
            body,
            metadata: Metadata::default(),
        }
    }

    /// The level to which it belongs.
    fn level(&self) -> Level {
        self.body.level().max(self.metadata.level())
    }

    /// The entry as bytes, in a form that members of this level read.
    ///
    /// # Errors
    /// [`EntryError::NotInForce`]: they could not.
    pub fn encode(&self, level: Level) -> Result<Bytes, EntryError> {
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
            // As the first versions wrote it, so that they read it.
            level: if needs == Level::FIRST { 0 } else { needs.0 },
            body: Some(body),
            ..Default::default()
        };
        self.metadata.encode(&mut entry);
        Ok(entry.encode_to_vec().into())
    }

    /// Reads an entry, as a version that knows levels up to `knows`.
    ///
    /// # Errors
    /// The bytes are none, or are of a level that this version does not know.
    pub fn decode(bytes: Bytes, knows: Level) -> Result<Entry, EntryError> {
        let mut entry =
            pb::JournalEntry::decode(bytes).map_err(|e| EntryError::Encoding(e.to_string()))?;
        let needs = Level(entry.level);
        if needs > knows {
            return Err(EntryError::TooNew { needs, knows });
        }
        let metadata = Metadata::decode(&mut entry);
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
    fn all_kinds_come_back() {
        let followed = Origin {
            host: "::1".into(),
            port: 6379,
            reached: Reached::Part,
            is_unrelated: false,
        };
        for body in all_kinds() {
            for origin in [None, Some(None), Some(Some(followed.clone()))] {
                let entry = Entry {
                    metadata: Metadata { origin },
                    ..Entry::new(1 << 40, body.clone())
                };
                let bytes = entry.encode(Level::NEWEST).unwrap();
                assert_eq!(Entry::decode(bytes, Level::NEWEST), Ok(entry));
            }
        }
    }

    /// Two builds that differ in level: nothing is written that the older one would misread, and what it meets all
    /// the same it names.
    #[test]
    fn an_older_version_is_written_for_and_says_what_is_too_new() {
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

    /// Bytes of the first version.
    #[test]
    fn the_first_level_is_written_as_it_always_was() {
        let entry = Entry::new(5, Body::Effects(Bytes::from_static(b"abc")));
        let bytes = entry.encode(Level::NEWEST).unwrap();
        assert_eq!(&bytes[..], b"\x08\x05\x12\x03abc");
    }

    /// One that did not know whom the shard follows would take writes once it leads.
    #[test]
    fn an_older_version_reads_no_entry_that_says_whom_the_shard_follows() {
        let entry = Entry {
            metadata: Metadata { origin: Some(None) },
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
