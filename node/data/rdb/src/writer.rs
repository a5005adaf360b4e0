//! Writes an RDB file one key at a time.
//!
//! ```text
//! | magic and version | AUX name value … | SELECTDB n | (expiry) type key value … | EOF | CRC-64, LE |
//! ```

use crate::draft::{Draft, Packer};
use crate::encode::{self, Dialect};
use crate::format::{RdbVersion, kind, op};
use crate::gap::ColdExport;
use crate::key_file::{self, Declared};
use crate::preamble::{Preamble, Record};
use crate::record;
use holdfast_engine::catalog::{Catalog, Kind};
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::tier::{ColdRef, Handle};
use holdfast_engine::types::TypeLimits;
use holdfast_engine::types::stream_idempotency::Retention;
use holdfast_engine::{AccessNote, ValueRef};
use std::collections::VecDeque;
use std::sync::Arc;

/// Buffered output is split into drafts of about this size. This bounds the work of packing one
/// draft and avoids copying large buffers as they grow.
pub(crate) const DRAFT_BYTES: usize = 1 << 20;
/// Output up to this size is buffered even if memory is short, so that a full node can save.
const SHORT_PENDING_BYTES: usize = 10 << 20;
/// Memory is short below this much room, which is before clients' writes are refused.
const SHORT_ROOM_BYTES: usize = 3 << 20;

/// Writes an RDB file into a buffer, which the caller can drain at any time with
/// [`RdbWriter::take`].
///
/// Calls must follow the file's order: auxiliary fields, then keys, then [`RdbWriter::finish`]. To
/// compress on another thread, use [`RdbWriter::take_draft`] instead. The caller must then append
/// the checksum itself.
pub struct RdbWriter {
    /// Full drafts that precede `out`.
    ahead: VecDeque<Draft>,
    /// The texts that have yet to be encoded. They follow the first draft of `ahead`.
    preamble: Option<Preamble>,
    out: Draft,
    /// Keys written while another key was partially written. They are emitted after that key.
    aside: Draft,
    /// Full drafts that precede `aside`.
    ahead_aside: VecDeque<Draft>,
    /// Whether a key is partially written.
    open: bool,
    packer: Packer,
    dialect: Dialect,
    refused: Option<(u32, Vec<u8>)>,
    db: Option<u32>,
    /// The LRU or LFU data for the next key.
    access: Option<AccessNote>,
    segments: Declared,
    /// Whether any draft has had a gap.
    has_gaps: bool,
    taken: u64,
    finished: bool,
    sealed: bool,
}

impl RdbWriter {
    /// Starts a file of the given version, without compression.
    pub fn new(version: RdbVersion) -> Self {
        Self::with_compression(version, false)
    }

    /// Starts a file of the given version, optionally compressing long strings.
    pub fn with_compression(version: RdbVersion, compress: bool) -> Self {
        let mut writer = Self::fragment(version, compress);
        writer.out.extend_from_slice(version.magic());
        writer
    }

    /// Starts a sequence of keys without a file header, to fill a [`Gap`](crate::Gap).
    pub fn fragment(version: RdbVersion, compress: bool) -> Self {
        RdbWriter {
            ahead: VecDeque::new(),
            preamble: None,
            out: Draft::new(compress),
            aside: Draft::new(compress),
            ahead_aside: VecDeque::new(),
            open: false,
            packer: Packer::new(true),
            dialect: version.into(),
            refused: None,
            db: None,
            access: None,
            segments: Declared::default(),
            has_gaps: false,
            taken: 0,
            finished: false,
            sealed: false,
        }
    }

    /// Sets the `IDMP` limits that version 14 stores for streams that have none of their own.
    pub fn set_stream_limits(&mut self, limits: &TypeLimits) {
        self.dialect.retention = Retention::configured(limits);
    }

    /// Writes an auxiliary field. Readers ignore fields whose name they do not know.
    pub fn aux(&mut self, name: &str, value: &[u8]) {
        self.out.push(op::AUX);
        encode::string(&mut self.out, name.as_bytes());
        encode::string(&mut self.out, value);
    }

    /// Writes a function library or a search definition.
    pub fn definition(&mut self, kind: Kind, text: &[u8]) {
        Record::of(kind).begin(&mut self.out);
        self.out.string(text);
    }

    /// Writes the auxiliary `fields` and all current definitions. They are copied only as the
    /// output is taken. May be called once, before the first key.
    pub fn preamble(&mut self, fields: Vec<(&'static str, Arc<[u8]>)>, catalog: &Catalog) {
        assert!(self.ahead.is_empty(), "the preamble precedes the keys");
        let fields = fields.into_iter().map(|it| (Record::Aux(it.0), it.1));
        let definitions = catalog.snapshot().map(|it| (Record::of(it.0), it.1));
        let mut preamble = Preamble::new(Box::new(fields.chain(definitions)));
        if preamble.fill(&mut self.out) {
            self.ahead.push_back(self.out.take());
            self.preamble = Some(preamble);
        }
    }

    /// Returns whether taking a draft encodes another one, so that it frees no memory.
    pub fn is_in_preamble(&self) -> bool {
        self.preamble.is_some()
    }

    /// Selects the database for the following keys. [`RdbWriter::key`] calls this automatically
    /// when needed.
    pub fn select_db(&mut self, db: u32) {
        let out = self.target();
        out.push(op::SELECTDB);
        encode::length(out, u64::from(db));
        self.db = Some(db);
    }

    /// Writes a hint of the number of keys and expiries in the database.
    pub fn resize_db(&mut self, keys: u64, expires: u64) {
        self.out.push(op::RESIZEDB);
        encode::length(&mut self.out, keys);
        encode::length(&mut self.out, expires);
    }

    /// Records a slot import in progress, with its 40-digit hexadecimal job name and its inclusive
    /// slot ranges. Does nothing for versions before 80, which lack this record.
    pub fn slot_import(&mut self, job: &str, ranges: &[(u16, u16)]) {
        if self.dialect.version != RdbVersion::V80 {
            return;
        }
        self.out.push(op::SLOT_IMPORT);
        encode::string(&mut self.out, job.as_bytes());
        encode::length(&mut self.out, ranges.len() as u64);
        for (first, last) in ranges {
            encode::length(&mut self.out, u64::from(*first));
            encode::length(&mut self.out, u64::from(*last));
        }
    }

    /// Writes one key. `expire_at_ms` is its expiry as Unix time in milliseconds.
    pub fn key(&mut self, db: u32, key: &[u8], expire_at_ms: Option<u64>, value: ValueRef<'_>) {
        self.begin_key(db, key, expire_at_ms, value);
        let (dialect, mut from) = (self.dialect, 0);
        while let Some(next) = encode::piece(self.target(), value, from, dialect)
            && self.check_memory(0)
        {
            from = next;
        }
        // End the draft now if the value has filled it.
        self.target();
    }

    /// Writes a key with the location of its value, which makes the file a key file.
    pub fn location(&mut self, db: u32, key: &[u8], expire_at_ms: Option<u64>, cold: &ColdRef) {
        assert_eq!(self.version(), RdbVersion::V80, "the version of key files");
        let (number, is_new) = self.segments.number(&cold.segment);
        if is_new {
            key_file::declare(self.target(), cold.segment.info());
        }
        self.begin_record(db, key, expire_at_ms, op::LOCATION);
        self.target()
            .extend_from_slice(&cold.location(number).to_bytes());
    }

    /// Returns the segments of the locations that have been written.
    pub fn segments(&self) -> &[Handle] {
        &self.segments.all
    }

    /// Leaves a cold key to the consumer of the drafts; see [`Draft::take_gap`].
    pub fn export(&mut self, db: u32, key: &[u8], expire_at_ms: Option<u64>, cold: ColdRef) {
        let (selected, access) = (self.db, self.access.take());
        self.has_gaps = true;
        let mark = self.target().mark_gap(selected);
        mark.bytes += size_of::<ColdExport>() + key.len();
        mark.cold.push(ColdExport {
            db,
            key: key.into(),
            expire_at_ms,
            access,
            cold,
        });
    }

    /// Like [`RdbWriter::key`], for the payload of a [record] whose checksum has been verified.
    ///
    /// # Errors
    /// Fails without writing anything if it finds the payload to be malformed.
    pub fn record(
        &mut self,
        db: u32,
        key: &[u8],
        expire_at_ms: Option<u64>,
        payload: &[u8],
    ) -> Result<(), String> {
        let (kind, bytes) = record::standard(payload).ok_or(record::NO_HEADER)?;
        let is_versioned = matches!(kind, kind::SET_LISTPACK | kind::STREAM_LISTPACKS_3);
        if self.out.compress && bytes.len() <= DRAFT_BYTES
            || is_versioned && self.version() != RdbVersion::V80
        {
            let value = record::decode(payload, &TypeLimits::default())?;
            self.key(db, key, expire_at_ms, value.as_ref());
        } else {
            self.begin_record(db, key, expire_at_ms, kind);
            for piece in bytes.chunks(encode::PIECE_BYTES) {
                self.target().extend_from_slice(piece);
            }
        }
        Ok(())
    }

    /// Marks the file as incomplete, as an overflow does.
    pub(crate) fn abandon(&mut self) {
        self.out.is_cut = true;
    }

    /// Limits the buffered output. The caller must then check [`RdbWriter::has_overflowed`].
    pub(crate) fn limit_memory(&mut self, memory: MemoryGauge) {
        (self.out.memory, self.aside.memory) = (memory, memory);
    }

    /// Sets a gauge with more room, which applies to the copies of one long element.
    pub fn set_reserve(&mut self, memory: Option<MemoryGauge>) {
        (self.out.reserve, self.aside.reserve) = (memory, memory);
    }

    /// Returns whether more output may be buffered, next to `taken_bytes` that are still in memory.
    /// If not, the writer has overflowed.
    pub(crate) fn check_memory(&mut self, taken_bytes: usize) -> bool {
        self.out.is_cut |= self.out.memory.room() < SHORT_ROOM_BYTES
            && self.pending_bytes() + taken_bytes > SHORT_PENDING_BYTES + self.excused_bytes();
        !self.has_overflowed()
    }

    /// Returns the size of one long element, which may stay buffered as long as the reserve lasts.
    fn excused_bytes(&self) -> usize {
        match self.out.reserve.is_some_and(|it| it.room() > 0) {
            true => self.out.longest.max(self.aside.longest),
            false => 0,
        }
    }

    /// Returns whether the file is incomplete for lack of memory.
    pub fn has_overflowed(&self) -> bool {
        self.out.is_cut || self.aside.is_cut
    }

    /// Sets the LRU or LFU data for the next key.
    pub fn note_access(&mut self, note: Option<AccessNote>) {
        self.access = note;
    }

    /// Returns the draft to which whole keys are currently written.
    fn target(&mut self) -> &mut Draft {
        if !self.open {
            return begin_draft(&mut self.ahead, &mut self.out);
        }
        begin_draft(&mut self.ahead_aside, &mut self.aside)
    }

    /// Writes one chunk of a key. `from` is 0 for the first chunk, and afterwards the cursor
    /// returned by the previous call. Returns `None` after the last chunk. The value must not
    /// change between calls, but other keys may be written whole in between.
    pub fn key_piece(
        &mut self,
        db: u32,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
        from: usize,
    ) -> Option<usize> {
        if from == 0 {
            self.begin_key(db, key, expire_at_ms, value);
        }
        let out = begin_draft(&mut self.ahead, &mut self.out);
        let next = encode::piece(out, value, from, self.dialect);
        if self.has_overflowed() {
            return None;
        }
        self.open = next.is_some();
        if !self.open {
            let aside = self.aside.take();
            if self.ahead_aside.is_empty() && aside.len() <= DRAFT_BYTES {
                self.out.append(aside);
            } else {
                let before = std::mem::replace(&mut self.out, aside);
                self.out.longest = self.out.longest.max(before.longest);
                self.ahead.push_back(before);
                self.ahead.append(&mut self.ahead_aside);
            }
        }
        begin_draft(&mut self.ahead, &mut self.out);
        next
    }

    fn begin_key(&mut self, db: u32, key: &[u8], expire_at_ms: Option<u64>, value: ValueRef<'_>) {
        let kind = encode::kind_of(value, self.dialect.version);
        if kind == kind::HASH_2 && self.dialect.version != RdbVersion::V80 {
            self.refused.get_or_insert_with(|| (db, key.to_vec()));
        }
        self.begin_record(db, key, expire_at_ms, kind);
    }

    fn begin_record(&mut self, db: u32, key: &[u8], expire_at_ms: Option<u64>, kind: u8) {
        if self.db != Some(db) {
            self.select_db(db);
        }
        let out = self.target();
        if let Some(at) = expire_at_ms {
            out.push(op::EXPIRETIME_MS);
            out.extend_from_slice(&at.to_le_bytes());
        }
        match self.access.take() {
            Some(AccessNote::IdleSeconds(seconds)) => {
                let out = self.target();
                out.push(op::IDLE);
                encode::length(out, seconds);
            }
            Some(AccessNote::Frequency(frequency)) => {
                let out = self.target();
                out.push(op::FREQ);
                out.push(frequency);
            }
            None => {}
        }

        let out = self.target();
        out.push(kind);
        encode::string(out, key);
    }

    pub fn version(&self) -> RdbVersion {
        self.dialect.version
    }

    /// Returns the database and name of the first key that this RDB version cannot represent. If
    /// there is one, the file is unreadable.
    pub fn refused(&self) -> Option<(u32, &[u8])> {
        self.refused.as_ref().map(|(db, key)| (*db, &key[..]))
    }

    /// Writes the end marker. Nothing may be written afterwards.
    pub fn finish(&mut self) {
        assert!(
            !self.has_overflowed(),
            "an incomplete file must not be finished"
        );
        if !self.finished {
            self.finished = true;
            if self.has_gaps {
                self.out.mark_gap(self.db).is_last = true;
            }
            self.out.push(op::EOF);
        }
    }

    /// Returns the uncompressed size of the output that is ready to be taken.
    pub fn ready_bytes(&self) -> usize {
        bytes_of(&self.ahead) + self.out.len()
    }

    /// Returns the uncompressed size of the output that has not been taken yet.
    pub fn pending_bytes(&self) -> usize {
        self.ready_bytes() + self.aside_bytes()
    }

    /// Returns the number of pending bytes that cannot be taken until a partially written key is
    /// complete.
    pub fn aside_bytes(&self) -> usize {
        bytes_of(&self.ahead_aside) + self.aside.len()
    }

    /// Returns the uncompressed size of all output that has been taken or is ready.
    pub fn total_bytes(&self) -> u64 {
        self.taken + self.ready_bytes() as u64
    }

    /// Takes all output that is ready. After [`RdbWriter::finish`], this includes the checksum.
    pub fn take(&mut self) -> Vec<u8> {
        let mut bytes = self.take_part();
        while self.ready_bytes() > 0 {
            bytes.append(&mut self.take_part());
        }
        if self.finished && !self.sealed {
            self.sealed = true;
            self.taken += 8;
            bytes.extend_from_slice(&self.packer.seal());
        }
        bytes
    }

    /// Takes and packs the next draft. More output may remain.
    pub fn take_part(&mut self) -> Vec<u8> {
        let draft = self.take_draft();
        self.packer.pack(draft)
    }

    /// Takes the next draft without packing it. More output may remain.
    pub fn take_draft(&mut self) -> Draft {
        let draft = self.ahead.pop_front().unwrap_or_else(|| self.out.take());
        if let Some(mut preamble) = self.preamble.take() {
            let mut next = Draft::new(draft.compress);
            self.preamble = preamble.fill(&mut next).then_some(preamble);
            if !next.is_empty() {
                self.ahead.push_front(next);
            }
        }
        self.taken += draft.len() as u64;
        draft
    }
}

/// Returns the draft to append to. If `last` is full, it is first moved to `ahead` and a new one is
/// started.
fn begin_draft<'a>(ahead: &mut VecDeque<Draft>, last: &'a mut Draft) -> &'a mut Draft {
    if last.len() > DRAFT_BYTES {
        let mut full = last.take();
        full.shrink_to_fit();
        ahead.push_back(full);
    }
    last
}

fn bytes_of(drafts: &VecDeque<Draft>) -> usize {
    drafts.iter().map(Draft::len).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_are_copied_as_the_output_is_taken() {
        let mut catalog = Catalog::default();
        let [mut eager, mut lazy] = [RdbVersion::V80; 2].map(RdbWriter::new);
        eager.aux("lua", b"return 1");
        for (name, len) in [10, 700_000, 700_000, 4 << 20, 10].into_iter().enumerate() {
            let text = format!("#!lua name={name}\n{}", "x".repeat(len));
            catalog.put(Kind::Library, text.as_bytes()).unwrap();
            eager.definition(Kind::Library, text.as_bytes());
        }
        lazy.preamble(vec![("lua", b"return 1"[..].into())], &catalog);
        catalog.remove(Kind::Library, b"4");
        for writer in [&mut eager, &mut lazy] {
            writer.select_db(1);
            writer.finish();
        }
        let mut file: Vec<u8> = Vec::new();
        while lazy.ready_bytes() > 0 {
            assert!(lazy.pending_bytes() < 2 * DRAFT_BYTES);
            file.extend(lazy.take_part());
        }
        file.extend(lazy.take());
        assert!(file == eager.take());
    }

    #[test]
    fn a_full_node_buffers_one_long_element_within_its_reserve() {
        let mut writer = RdbWriter::new(RdbVersion::V80);
        writer.limit_memory(MemoryGauge(Some(|| 0)));
        writer.set_reserve(Some(MemoryGauge(Some(|| 20 << 20))));
        let element = vec![0; SHORT_PENDING_BYTES + 1];
        writer.out.string(&element);
        assert!(writer.check_memory(0));
        writer.out.string(&element);
        assert!(!writer.check_memory(0));
    }
}
