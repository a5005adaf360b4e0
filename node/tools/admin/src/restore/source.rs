//! Opens and reads the RDB files to restore.

use super::append_only::ADVICE;
use super::filter::Filter;
use super::trailer::{self, Trailer};
use crate::common::data_files::{is_archive, starts_with_commands};
use holdfast_client::cluster::slot_of;
use holdfast_engine::catalog::{Kind, Scoped};
use holdfast_engine::{AccessNote, Value, ValueRef};
use holdfast_executor::persistence::aof::LOG_END_FIELD;
use holdfast_executor::persistence::rdb::aux_fields::{SHARD_FIELD, SLOTS_FIELD};
use holdfast_ids::{SLOTS, SlotSet};
use holdfast_rdb::{Event, RdbReader, ReadOptions, Unsupported};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Size of each read.
const READ_BYTES: usize = 256 << 10;

/// Number of bytes examined to recognize an archive or an append-only file.
const PROBE_BYTES: usize = 512;

/// Estimated server memory per key, in addition to its name and value.
const KEY_OVERHEAD_BYTES: usize = 32;

/// An RDB file. It is kept open so that all passes read the same file.
#[derive(Debug)]
pub struct Source {
    pub path: PathBuf,
    pub header: Header,
    /// What it does not select is skipped.
    pub filter: Filter,
    file: File,
    /// The modification time when the file was opened.
    pub modified: Option<SystemTime>,
}

/// The auxiliary fields at the start of a file. All of them are optional.
#[derive(Debug, Default)]
pub struct Header {
    /// Unix time in seconds.
    pub created_s: Option<u64>,
    /// The replication ID of the server that wrote the file.
    pub history: Option<Vec<u8>>,
    /// The id of the shard that wrote the file, from the auxiliary field [`SHARD_FIELD`].
    pub shard: Option<Vec<u8>>,
    /// The slots that the file covers, from the auxiliary field [`SLOTS_FIELD`] or `nodes.json`.
    pub slots: Option<SlotSet>,
    /// The name and length of the last append-only file at the time of the save, from the auxiliary
    /// field [`LOG_END_FIELD`].
    pub log_end: Option<Vec<u8>>,
    /// Whether the server that wrote the file had slots in the `IMPORTING` or `MIGRATING` state.
    pub has_open_slots: bool,
    /// Whether the file was written as the base of an append-only file.
    pub is_log_base: bool,
}

impl Header {
    fn set(&mut self, name: &[u8], value: Vec<u8>) {
        let text = String::from_utf8_lossy(&value);
        match &*String::from_utf8_lossy(name) {
            "ctime" => self.created_s = text.parse().ok(),
            "cluster-slot-states" => self.has_open_slots = !text.is_empty(),
            SLOTS_FIELD => self.slots = parse_slots(&text),
            "aof-base" => self.is_log_base = text == "1",
            "repl-id" => self.history = Some(value),
            SHARD_FIELD => self.shard = Some(value),
            LOG_END_FIELD => self.log_end = Some(value),
            _ => {}
        }
    }
}

fn modified(file: &File) -> Option<SystemTime> {
    file.metadata().and_then(|it| it.modified()).ok()
}

fn parse_slots(text: &str) -> Option<SlotSet> {
    let range = |range: &str| {
        let (first, last) = range.split_once('-')?;
        let (first, last) = (first.parse().ok()?, last.parse().ok()?);
        (first <= last && last < SLOTS).then_some((first, last))
    };
    let ranges: Option<Vec<(u16, u16)>> = text.split_whitespace().map(range).collect();
    ranges.map(SlotSet::from_ranges)
}

/// An item read from a file.
#[derive(Debug)]
pub enum Item {
    /// A function library or a search definition.
    Definition(Kind, Vec<u8>),
    /// A value or definition that Holdfast cannot hold.
    Unsupported(Unsupported),
    /// A key that is not restored, because the server was still importing its slot when it wrote
    /// the file. The migration's source node still had all keys of that slot. Holds the slot
    /// number.
    Arriving(u16),
    /// A key that the filter does not select. Holds the slot number.
    Unmatched(u16),
    /// An auxiliary field: name and value.
    Field(Vec<u8>, Vec<u8>),
    Key(Key),
}

#[derive(Debug)]
pub struct Key {
    pub db: u32,
    pub name: Vec<u8>,
    pub slot: u16,
    /// Unix time in milliseconds.
    pub expire_at_ms: Option<u64>,
    pub access: Option<AccessNote>,
    pub value: Value,
}

impl Key {
    /// Estimates the server memory needed for the key.
    pub fn memory_bytes(&self) -> u64 {
        let value = match self.value.as_ref() {
            ValueRef::Str(text) => text.len(),
            value => value.memory(),
        };
        (self.name.len() + value + KEY_OVERHEAD_BYTES) as u64
    }
}

impl Source {
    /// Opens a file and reads its header.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, or is an archive or an append-only file.
    pub fn open(path: &Path) -> Result<Source, String> {
        let failed = |e| format!("{}: {e}", path.display());
        // Reject pipes and other special files before opening them. The file must be read several
        // times, and opening a pipe would block until it had a writer.
        if !path.metadata().map_err(failed)?.is_file() {
            return Err(format!("{} is not a regular file", path.display()));
        }
        Source::from_file(File::open(path).map_err(failed)?, path)
    }

    /// Like [`Source::open`], for an open file that messages call `path`.
    pub fn from_file(file: File, path: &Path) -> Result<Source, String> {
        let failed = |e| format!("{}: {e}", path.display());
        let mut source = Source {
            path: path.to_owned(),
            header: Header::default(),
            filter: Filter::default(),
            modified: modified(&file),
            file,
        };
        let mut probe = [0; PROBE_BYTES];
        let bytes = source.file.read_at(&mut probe, 0).map_err(failed)?;
        let (name, probe) = (path.file_name().unwrap_or_default(), &probe[..bytes]);
        let refuse = |reason: &str| Err(format!("{} {reason}", path.display()));
        if is_archive(probe) {
            return refuse("is compressed or an archive: unpack it first");
        } else if probe.starts_with(b"age-encryption.org/") {
            return refuse(
                "is encrypted: pass its archive's directory, or decrypt it with 'age -d'",
            );
        } else if name == "nodes.json" {
            return refuse("describes a cluster backup: pass its directory instead of the files");
        } else if name == "manifest.json" {
            return refuse("describes an archive: pass its directory instead");
        } else if starts_with_commands(probe) {
            return refuse(&format!(
                "is an append-only file, and only RDB files can be restored. {ADVICE}"
            ));
        }
        let (mut header, mut items) = (Header::default(), source.items());
        // Ignore errors here. Corruption is reported when the whole file is read.
        while let Ok(Some(Item::Field(name, value))) = items.next() {
            header.set(&name, value);
        }
        source.header = header;
        Ok(source)
    }

    /// Fails if the bytes after the RDB data, which ends at `offset`, may hold more data.
    fn check_end(&self, offset: u64) -> Result<(), String> {
        let path = self.path.display();
        match trailer::classify(&self.file, offset).map_err(|e| format!("{path}: {e}"))? {
            Trailer::Harmless => Ok(()),
            Trailer::Commands => Err(format!(
                "{path} is an append-only file, whose commands from offset {offset} on cannot be \
                 restored. {ADVICE}"
            )),
            Trailer::Rdb(second) => Err(format!(
                "{path} contains a second RDB file at offset {second}. Split it there, and restore \
                 the parts as separate files"
            )),
            Trailer::Unknown => Err(format!(
                "{path} has {} bytes of unknown data after its RDB data, which ends at offset \
                 {offset}",
                self.bytes().saturating_sub(offset)
            )),
        }
    }

    /// Fails if the file was overwritten since it was opened, for example by the next backup.
    pub fn check_unchanged(&self) -> Result<(), String> {
        match modified(&self.file) == self.modified {
            true => Ok(()),
            false => Err(format!(
                "{} has changed since it was checked",
                self.path.display()
            )),
        }
    }

    pub fn bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |it| it.len())
    }

    /// Returns a reader that starts at the beginning of the file.
    pub fn items(&self) -> Items<'_> {
        Items {
            source: self,
            reader: RdbReader::with_options(ReadOptions {
                relaxed: true,
                skip_modules: true,
                ..ReadOptions::default()
            }),
            read_bytes: 0,
            arriving: SlotSet::new(),
            chunk: vec![0; READ_BYTES],
        }
    }
}

/// Reads a file's items in order.
pub struct Items<'a> {
    source: &'a Source,
    reader: RdbReader,
    read_bytes: u64,
    /// Slots that the server was importing when it wrote the file.
    arriving: SlotSet,
    chunk: Vec<u8>,
}

impl Items<'_> {
    /// Returns the number of bytes parsed so far.
    pub fn offset(&self) -> u64 {
        self.reader.offset()
    }

    /// Returns whether a checksum has confirmed the file. `false` until its end is read.
    pub fn has_checksum(&self) -> bool {
        self.reader.stored_checksum().is_some_and(|sum| sum != 0)
    }

    /// Returns the next item, or `None` at the end of the file once the checksum is verified.
    ///
    /// # Errors
    /// Returns a message for the user with the file name and the offset of the corruption.
    pub fn next(&mut self) -> Result<Option<Item>, String> {
        let (path, filter, reader) = (&self.source.path, &self.source.filter, &mut self.reader);
        let damaged = |e: holdfast_rdb::RdbError| {
            let (path, at) = (path.display(), e.offset);
            let reason = e.reason.trim_end_matches('.');
            format!(
                "{path} cannot be read from offset {at} on: {reason}. No checksum confirms the \
                 values before that offset, so any of them may be wrong"
            )
        };
        loop {
            match reader.poll().map_err(damaged)? {
                Some(Event::End) => return self.source.check_end(reader.offset()).map(|()| None),
                Some(Event::Aux { name, value }) => return Ok(Some(Item::Field(name, value))),
                Some(Event::Definition(kind, text)) if !filter.selects_definition(kind, &text) => {
                    continue;
                }
                Some(Event::Unsupported(Unsupported { key: None, .. }))
                    if !filter.selects_all() =>
                {
                    continue;
                }
                Some(
                    Event::Key { db, key, .. }
                    | Event::Unsupported(Unsupported {
                        db, key: Some(key), ..
                    }),
                ) if !filter.selects_key(db, &key) => {
                    return Ok(Some(Item::Unmatched(slot_of(&key))));
                }
                // Skip the search module's internal version record, because the server being
                // restored to maintains its own.
                Some(Event::Definition(Kind::Search, text))
                    if Scoped::parse(&text)
                        .is_some_and(|it| holdfast_search::is_version_record(&it)) =>
                {
                    continue;
                }
                Some(Event::Definition(kind, text)) => {
                    return Ok(Some(Item::Definition(kind, text)));
                }
                Some(Event::Unsupported(it)) => return Ok(Some(Item::Unsupported(it))),
                Some(Event::SlotImport { ranges, .. }) => {
                    let valid = ranges.into_iter().filter(|(a, b)| a <= b && *b < SLOTS);
                    self.arriving.extend(&SlotSet::from_ranges(valid));
                    continue;
                }
                Some(Event::Key {
                    db,
                    key,
                    expire_at_ms,
                    idle_s,
                    frequency,
                    value,
                }) => {
                    let slot = slot_of(&key);
                    if self.arriving.contains(slot) {
                        return Ok(Some(Item::Arriving(slot)));
                    }
                    let frequency = frequency.map(AccessNote::Frequency);
                    return Ok(Some(Item::Key(Key {
                        db,
                        name: key,
                        slot,
                        expire_at_ms,
                        access: frequency.or(idle_s.map(AccessNote::IdleSeconds)),
                        value,
                    })));
                }
                Some(_) => continue,
                None => {}
            }
            match self.source.file.read_at(&mut self.chunk, self.read_bytes) {
                Ok(0) => {
                    reader.end_of_input().map_err(damaged)?;
                    return Ok(None);
                }
                Ok(bytes) => {
                    reader.feed(&self.chunk[..bytes]);
                    self.read_bytes += bytes as u64;
                }
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(format!("{}: {e}", path.display())),
            }
        }
    }
}
