//! Replicated shard state that is neither a key nor a slot, and the metadata of log entries.
//!
//! ```text
//!   leader        Replica::next_metadata ──► the next entry with effects or a slot record
//!   every member  entry committed ──► ShardState::apply
//!   snapshot      ShardState::snapshot_fields ──► auxiliary fields ──► ShardState::load_field
//! ```
//!
//! Metadata commits or is lost together with its entry. Neither type enters the effect stream or
//! the catalog, so Valkey replicas and backups never see it.
//!
//! The replica, the journal, snapshots and `holdfast log-entry` handle both types as a whole. To
//! add a kind of metadata, add a field to `JournalEntry` in `proto/proto/journal.proto` and to
//! [`Metadata`], with a new [`Level`]. If it changes lasting state, also add a field to
//! [`ShardState`]. The methods below destructure the structs, so the compiler points to most of the
//! code that must change. The leader may set a field only while its level is in force: otherwise
//! the entry cannot be encoded, and the proposal fails.
//! Only a field that older members may safely ignore needs no level.

use crate::entry::Level;
use crate::fields::{AUX_PAIRING, AUX_SETTINGS, from_hex, to_hex};
use crate::history::{History, Mark, ReaderNote};
use crate::origin::Origin;
use crate::receipts::{self, Table};
use crate::settings;
use bytes::Bytes;
use holdfast_feed::Malformed;
use holdfast_proto::journal as pb;
use holdfast_standby::{Change, Pairing, Progress, Wire};
use std::fmt;

/// The auxiliary field with the external primary that the shard replicates from, in hexadecimal
/// ([`Origin::encode`](super::origin::Origin::encode)).
const AUX_ORIGIN: &str = "holdfast-origin";
/// The auxiliary field with the table of receipts, in hexadecimal.
pub const AUX_RECEIPTS: &str = "holdfast-receipts";
/// The auxiliary field with the [`History`], in hexadecimal.
const AUX_HISTORY: &str = "holdfast-history";

/// What a log entry carries in addition to its body. An absent field takes no bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// A change of the external primary that the shard replicates from. `Some(None)` ends
    /// replication, and `None` means no change. Set only on entries with effects or a slot record,
    /// and takes effect atomically with them.
    pub origin: Option<Option<Origin>>,
    /// Encoded [`receipts::Changes`]. Set only on entries with effects.
    pub receipts: Bytes,
    /// An encoded change of the [`settings`].
    pub settings: Bytes,
    /// A change of the pairing. The replica applies it, because it depends on the slots.
    pub standby: Option<Box<Change>>,
    /// A mirror's progress, which takes effect atomically with the entry's body.
    pub mirrored: Option<Progress>,
    /// The commit time. This field and the following ones only serve readers of the log.
    pub time_ms: Option<u64>,
    /// The shard's clock, if it is before the commit time because it was set back.
    pub clock_ms: Option<u64>,
    /// What the clock would show without its jump since the previous entry.
    pub jumped_from_ms: Option<u64>,
    /// Marks the effects that no command asked for, such as expiry, for the change stream.
    pub causes: Bytes,
    /// Whether the effects include `FLUSHALL` or `FLUSHDB`.
    pub flushes: bool,
    /// In the final entry of a unit, the total length of its parts.
    pub parts_len: Option<u64>,
    pub reader: Option<ReaderNote>,
}

impl Metadata {
    /// Returns the time of the entry's writes. On a mirror, the source committed them earlier.
    pub fn write_time_ms(&self) -> Option<u64> {
        match self.mirrored {
            Some(Progress::At {
                complete_ms: source_ms @ 1..,
                ..
            }) => self.time_ms.min(Some(source_ms)),
            _ => self.time_ms,
        }
    }

    /// The format level that a reader needs for the fields that are present.
    pub(crate) fn level(&self) -> Level {
        let Metadata {
            origin,
            receipts,
            settings,
            ..
        } = self;
        if self.standby.is_some() || self.mirrored.is_some() {
            return Level::STANDBY;
        }
        if !settings.is_empty() {
            return Level::SETTINGS;
        }
        if !receipts.is_empty() {
            return Level::RECEIPTS;
        }
        origin.as_ref().map_or(Level::FIRST, |_| Level::ORIGINS)
    }

    /// Writes the fields into an entry's message.
    pub(crate) fn encode(&self, entry: &mut pb::JournalEntry) {
        let Metadata {
            origin,
            receipts,
            settings,
            time_ms,
            clock_ms,
            jumped_from_ms,
            causes,
            flushes,
            parts_len,
            standby,
            mirrored,
            reader,
        } = self;
        entry.time_ms = time_ms.unwrap_or(0);
        entry.clock_ms = clock_ms.unwrap_or(0);
        entry.jumped_from_ms = jumped_from_ms.unwrap_or(0);
        entry.causes = causes.clone();
        entry.flushes = *flushes;
        entry.parts_len = *parts_len;
        entry.reader = reader.clone();
        entry.origin = origin.as_ref().map(|it| Origin::to_proto(it.as_ref()));
        entry.receipts = receipts.clone();
        entry.settings = settings.clone();
        entry.standby = standby
            .as_ref()
            .map_or(Bytes::new(), |it| it.encode().into());
        entry.mirrored = mirrored.map_or(Bytes::new(), |it| it.encode().into());
    }

    /// Takes the fields out of an entry's message.
    pub(crate) fn decode(entry: &mut pb::JournalEntry) -> Result<Metadata, Malformed> {
        fn optional<T: Wire>(bytes: &[u8]) -> Result<Option<T>, Malformed> {
            (!bytes.is_empty()).then(|| T::decode(bytes)).transpose()
        }
        Ok(Metadata {
            origin: entry.origin.take().map(Origin::from_proto),
            receipts: std::mem::take(&mut entry.receipts),
            settings: std::mem::take(&mut entry.settings),
            time_ms: Some(entry.time_ms).filter(|ms| *ms != 0),
            clock_ms: Some(entry.clock_ms).filter(|ms| *ms != 0),
            jumped_from_ms: Some(entry.jumped_from_ms).filter(|ms| *ms != 0),
            causes: std::mem::take(&mut entry.causes),
            flushes: entry.flushes,
            parts_len: entry.parts_len,
            reader: entry.reader.take(),
            standby: optional(&entry.standby)?.map(Box::new),
            mirrored: optional(&entry.mirrored)?,
        })
    }
}

/// Describes the fields that are present, for operators.
impl fmt::Display for Metadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Metadata {
            origin,
            receipts,
            settings,
            ..
        } = self;
        if !receipts.is_empty() {
            receipts::describe(receipts, f)?;
        }
        if !settings.is_empty() {
            writeln!(
                f,
                "A change of users and settings: {} bytes",
                settings.len()
            )?;
        }
        if let Some(ReaderNote { name, reached }) = &self.reader {
            writeln!(f, "The progress of log reader {name:?}: {reached:?}")?;
        }
        if let Some(change) = &self.standby {
            writeln!(f, "A change of the standby relationship: {change:?}")?;
        }
        if let Some(progress) = &self.mirrored {
            writeln!(f, "The progress of this standby: {progress:?}")?;
        }
        match origin {
            None => Ok(()),
            Some(None) => writeln!(f, "From here on the shard follows nobody."),
            Some(Some(Origin {
                host,
                port,
                reached,
                ..
            })) => {
                writeln!(
                    f,
                    "From here on the shard follows {host}:{port}: {reached:?}"
                )
            }
        }
    }
}

/// The result of applying the [`Metadata`] of all committed entries. It is the same on every
/// member, except that the history may reach further back on some.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardState {
    /// The external primary and the replication progress, as committed.
    pub origin: Option<Origin>,
    /// The replies that forwarding nodes may still ask for.
    pub receipts: Table,
    pub settings: settings::Table,
    /// The relationship with a shard of another site.
    pub pairing: Option<Box<Pairing>>,
    /// Absent until an entry is applied, unless the snapshot had one.
    pub history: Option<Box<History>>,
}

impl ShardState {
    /// Applies the metadata of a committed entry. A snapshot that includes the entry covers the log
    /// at least up to `index`.
    pub(crate) fn apply(&mut self, index: u64, metadata: Metadata) -> Result<(), String> {
        let Metadata {
            origin,
            receipts,
            settings,
            time_ms,
            clock_ms,
            jumped_from_ms: _,
            causes: _,
            flushes,
            parts_len: _,
            reader,
            standby: _,
            mirrored,
        } = metadata;
        if let (Some(pairing), Some(progress)) = (&mut self.pairing, mirrored) {
            pairing.on_progress(progress);
        }
        if let Some(history) = &mut self.history {
            (history.time_ms, history.clock_ms) = (time_ms, clock_ms);
            if flushes && let Some(time_ms) = time_ms {
                history.on_flush(Mark { index, time_ms });
            }
            if let Some(note) = reader {
                history.on_reader(note);
            }
        }
        if let Some(origin) = origin {
            self.origin = origin;
        }
        self.settings
            .apply(&settings)
            .ok_or("malformed change of settings")?;
        self.receipts.apply(&receipts).map_err(|it| it.to_string())
    }

    /// The names and values of the auxiliary fields that store this state in a snapshot. Default
    /// values are omitted. The fields with secrets come last, where they are masked for readers.
    pub fn snapshot_fields(&self) -> Vec<(&'static str, String)> {
        let ShardState {
            origin,
            receipts,
            settings,
            history,
            pairing,
        } = self;
        let origin = origin.as_ref().map(|it| (AUX_ORIGIN, to_hex(&it.encode())));
        let receipts = receipts.encode();
        let receipts = (!receipts.is_empty()).then(|| (AUX_RECEIPTS, to_hex(&receipts)));
        let history = history
            .as_ref()
            .map(|it| (AUX_HISTORY, to_hex(&it.encode())));
        let settings = (settings.sequence > 0).then(|| (AUX_SETTINGS, to_hex(&settings.encode())));
        let pairing = pairing
            .as_ref()
            .map(|it| (AUX_PAIRING, to_hex(&it.encode())));
        [origin, receipts, history, pairing, settings]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Restores one of [`ShardState::snapshot_fields`]. Other auxiliary fields are ignored.
    ///
    /// # Errors
    /// The value is corrupt. The error names the state that it should hold.
    pub fn load_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let ShardState {
            origin,
            receipts,
            settings,
            history,
            pairing,
        } = self;
        if name == AUX_ORIGIN.as_bytes() {
            let decoded = from_hex(value).and_then(|bytes| Origin::decode(&bytes));
            *origin = Some(decoded.ok_or("invalid record of the primary that the shard follows")?);
        } else if name == AUX_RECEIPTS.as_bytes() {
            let applied = from_hex(value).and_then(|bytes| receipts.apply(&bytes).ok());
            applied.ok_or("invalid receipts of forwarded commands")?;
        } else if name == AUX_SETTINGS.as_bytes() {
            let decoded = from_hex(value).and_then(|bytes| settings::Table::decode(&bytes));
            *settings = decoded.ok_or("invalid users and settings")?;
        } else if name == AUX_PAIRING.as_bytes() {
            let decoded = from_hex(value).and_then(|bytes| Pairing::decode(&bytes).ok());
            *pairing = Some(Box::new(decoded.ok_or("invalid standby relationship")?));
        } else if name == AUX_HISTORY.as_bytes() {
            let decoded = from_hex(value).and_then(|bytes| History::decode(&bytes));
            *history = Some(Box::new(
                decoded.ok_or("invalid history for readers of the log")?,
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Body, Entry};
    use crate::origin::Reached;

    fn origin() -> Origin {
        Origin {
            host: "h".into(),
            port: 7,
            reached: Reached::Nothing,
            is_unrelated: false,
        }
    }

    #[test]
    fn the_entry_encoding_is_stable() {
        for (origin, expected) in [
            (Some(origin()), "0805120361626320044a050a01681007"),
            (None, "0805120361626320044a00"),
        ] {
            let mut entry = Entry::new(5, Body::Effects(Bytes::from_static(b"abc")));
            entry.metadata.origin = Some(origin);
            assert_eq!(to_hex(&entry.encode(Level::NEWEST).unwrap()), expected);
        }
    }

    #[test]
    fn the_snapshot_encoding_is_stable() {
        assert_eq!(ShardState::default().snapshot_fields(), []);
        let mut state = ShardState::default();
        state.load_field(b"holdfast-origin", b"0a01681007").unwrap();
        assert_eq!(state.origin, Some(origin()));
        let expected = ("holdfast-origin", "0a01681007".to_owned());
        assert_eq!(state.snapshot_fields(), [expected]);
    }

    #[test]
    fn corrupt_fields_fail_and_unknown_fields_are_ignored() {
        let mut state = ShardState::default();
        for value in ["", "xy", "ffff"] {
            let loaded = state.load_field(b"holdfast-origin", value.as_bytes());
            assert!(loaded.is_err(), "{value:?}");
        }
        assert_eq!(state.load_field(b"ctime", b"xy"), Ok(()));
        assert_eq!(state, ShardState::default());
    }
}
