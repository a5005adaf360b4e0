//! Converts a key file to a standard RDB file. The same input always gives the same bytes.

use super::Source;
use super::backlog::{Backlog, Reference};
use super::unreadable::{self, Unreadable};
use crate::record::HEADER_BYTES;
use holdfast_engine::repair::LOST_SEGMENT;
use holdfast_engine::tier::SegmentInfo;
use holdfast_rdb::walk::{Found, Walker};
use holdfast_rdb::{Checksum, RdbVersion, RdbWriter};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

/// What a record has besides the key and the standard value: its header, and the payload's flags.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1;
/// After this many locations there is some output, so that a reader does not time out.
const QUIET_KEYS_MAX: u64 = if cfg!(any(test, madsim)) { 16 } else { 4096 };

/// Finds a segment that the key file declares.
pub type Opener = Box<dyn FnMut(SegmentInfo) -> io::Result<Arc<dyn Source>> + Send>;

/// Call [`KeyFile::feed`], and then [`KeyFile::poll`] until it returns `None`.
pub struct KeyFile {
    /// The segments for which errors name the keys. They affect the order of the output.
    pub suspects: BTreeSet<u128>,
    /// If set, unreadable values are left out and listed here. The caller must drain it.
    pub omitted: Option<Vec<Unreadable>>,
    walker: Walker,
    open: Opener,
    segments: Vec<(u128, Arc<dyn Source>)>,
    backlog: Backlog,
    /// Whether all collected values must be written before the walk continues.
    is_at_trailer: bool,
    is_finished: bool,
    sum: Checksum,
    /// The length of the standard records of all cold values so far.
    cold_bytes: u64,
    cold_keys: u64,
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("invalid key file: {why}"),
    )
}

impl KeyFile {
    /// `len` is the length of the key file.
    pub fn new(len: u64, open: Opener) -> KeyFile {
        KeyFile {
            suspects: BTreeSet::new(),
            omitted: None,
            walker: Walker::default(),
            open,
            segments: Vec::new(),
            backlog: Backlog::new(len),
            is_at_trailer: false,
            is_finished: false,
            sum: Checksum::new(),
            cold_bytes: 0,
            cold_keys: 0,
        }
    }

    /// # Errors
    /// Empty `bytes` mean that the key file has ended too early.
    pub fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.walker.feed(bytes);
        match bytes.is_empty() {
            true => Err(damaged("it is truncated")),
            false => Ok(()),
        }
    }

    /// Returns the memory that the input and the collected references take.
    pub fn memory_bytes(&self) -> usize {
        self.walker.memory_bytes() + self.backlog.bytes()
    }

    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns the next bytes of the output, or `None` at its end or if more input is needed.
    ///
    /// # Errors
    /// Fails if the key file is damaged, or a value cannot be read. It must not be called again.
    pub fn poll(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.advance(true)
    }

    /// Consumes the input without reading any segment, in place of [`KeyFile::poll`]. The results
    /// add up to the length of the output.
    ///
    /// # Errors
    /// Fails if the key file is damaged.
    pub fn measure(&mut self) -> io::Result<u64> {
        let mut len = 0;
        while let Some(bytes) = self.advance(false)? {
            len += bytes.len() as u64;
        }
        Ok(len + std::mem::take(&mut self.cold_bytes))
    }

    fn advance(&mut self, reads: bool) -> io::Result<Option<Vec<u8>>> {
        let mut out = Vec::new();
        while out.is_empty() && !self.is_finished {
            // Spans become due only where the walker stops, which is between records.
            if let Some(span) = self.backlog.take_span(self.is_at_trailer) {
                let mut writer = RdbWriter::fragment(RdbVersion::V80, false);
                match reads {
                    true => self.on_unreadable(span.write(&mut writer))?,
                    false => span.write_selections(&mut writer),
                }
                writer.select_db(self.walker.db());
                out = writer.take();
                break;
            }
            self.is_at_trailer = false;
            match self.walker.advance(&mut out).map_err(|why| damaged(&why))? {
                Some(found) => self.on_found(found, &mut out)?,
                None => break,
            }
        }
        if out.is_empty() {
            return Ok(None);
        }
        self.sum.update(&out);
        if self.is_finished {
            out.extend_from_slice(&self.sum.value().to_le_bytes());
        }
        Ok(Some(out))
    }

    fn on_unreadable(&mut self, all: Vec<Unreadable>) -> io::Result<()> {
        match &mut self.omitted {
            Some(omitted) => omitted.extend(all),
            None => unreadable::check(&all)?,
        }
        Ok(())
    }

    fn on_found(&mut self, found: Found, out: &mut Vec<u8>) -> io::Result<()> {
        match found {
            Found::Segment(info) => self.segments.push((info.id, (self.open)(info)?)),
            Found::Cold {
                expire_at_ms,
                access,
                location,
                key,
                head_len,
            } => {
                let segment = self.segments.get(location.segment as usize);
                let db = self.walker.db();
                if segment.is_some_and(|it| it.0 == LOST_SEGMENT) {
                    let why = "it was computed from a damaged value".into();
                    return self.on_unreadable(vec![Unreadable::new(db, &key, why)]);
                }
                let value_len = (location.len as usize).checked_sub(OVERHEAD_BYTES + key.len());
                let ((id, source), value_len) = segment
                    .zip(value_len)
                    .ok_or_else(|| damaged("malformed location"))?;
                self.cold_bytes += (head_len + value_len) as u64;
                let is_named = self.omitted.is_some() || self.suspects.contains(id);
                let reference = Reference {
                    key: if is_named { key.into() } else { Box::default() },
                    offset: location.offset,
                    len: location.len,
                    db,
                    expire_at_ms,
                    access,
                };
                self.backlog.push(*id, || source.clone(), reference);
                self.cold_keys += 1;
                if self.cold_keys.is_multiple_of(QUIET_KEYS_MAX) {
                    let mut writer = RdbWriter::fragment(RdbVersion::V80, false);
                    writer.select_db(db);
                    out.extend(writer.take());
                }
            }
            Found::Trailer => self.is_at_trailer = true,
            Found::End => self.is_finished = true,
        }
        Ok(())
    }
}
