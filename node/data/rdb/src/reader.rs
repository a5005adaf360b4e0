//! Reads an RDB file incrementally from chunks of any size.

mod batch;

use crate::decode::{Decoded, Decoder, Input, Stop, refuse};
use crate::format::{
    Checksum, DIVERGED_TYPES, NEWEST_VERSION, REDIS_VERSIONS, is_decodable, kind, op, readable,
    unsupported_type,
};
use crate::key_file::{OpenSegment, Opened};
use crate::module::{self, ModuleDecoder};
use crate::module_aux::AuxDecoder;
use crate::skip::Skipper;
use crate::template::{self, TemplateDecoder, Templates};
use holdfast_engine::Value;
use holdfast_engine::catalog::Kind;
use holdfast_engine::tier::{ColdRef, Handle};
use holdfast_engine::types::TypeLimits;

/// The default maximum string length, which [`RdbReader::with_limits`] can override. It equals the
/// largest string that a key can hold, so anything that can be saved can be loaded.
pub const STRING_BYTES_MAX: usize = holdfast_engine::STR_BYTES_MAX;

/// The maximum number of slot ranges in a slot import record.
const RANGES_MAX: u64 = 16384;
/// The length of the job name in a slot import record.
const JOB_NAME_BYTES: usize = 40;

/// Buffers larger than this are freed instead of reused.
const SCRATCH_BYTES_MAX: usize = 1 << 20;

/// Options for reading an RDB file.
#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    /// The limits that select the in-memory encoding of loaded values.
    pub limits: TypeLimits,
    /// The maximum accepted string length.
    pub string_bytes_max: usize,
    /// Whether to attempt unknown versions, failing only on unknown content.
    pub relaxed: bool,
    /// Whether to verify the checksum.
    pub checksum: bool,
    /// Whether to report data that Holdfast cannot store as [`Event::Unsupported`] instead of
    /// failing. A type whose layout is unknown always fails.
    pub skip_modules: bool,
}

impl Default for ReadOptions {
    fn default() -> Self {
        ReadOptions {
            limits: TypeLimits::default(),
            string_bytes_max: STRING_BYTES_MAX,
            relaxed: false,
            checksum: true,
            skip_modules: false,
        }
    }
}

/// The kind of an [`RdbError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The file does not start with an RDB signature.
    Signature,
    /// The file's version is not supported.
    Version(u32),
    /// A type or opcode from a foreign or newer format. The fields are the type byte and the file's
    /// version.
    UnknownType(u8, u32),
    /// The file has data that Holdfast cannot store. See [`Unsupported`].
    Unsupported,
    /// The checksum does not match.
    Checksum,
    Short,
    Malformed,
}

/// An error in an RDB file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("RDB: {reason} at offset {offset}")]
pub struct RdbError {
    /// The file offset of the item that could not be read.
    pub offset: u64,
    /// A description of the problem.
    pub reason: String,
    pub fault: Fault,
}

impl RdbError {
    /// Returns whether a string exceeded the maximum accepted length.
    pub fn is_too_long(&self) -> bool {
        self.reason.contains(crate::decode::TOO_LONG)
    }

    /// Returns log lines for this error in Valkey's wording, including the offset.
    pub fn log_lines(&self) -> Vec<String> {
        let at = self.offset;
        match self.fault {
            Fault::Checksum => vec![self.reason.clone(), format!("RDB CRC error at offset {at}")],
            Fault::Signature | Fault::Version(_) | Fault::UnknownType(..) | Fault::Unsupported => {
                vec![format!("{} (offset {at})", self.reason)]
            }
            Fault::Short | Fault::Malformed => vec![
                "Short read or OOM loading DB. Unrecoverable error, aborting now.".into(),
                format!(
                    "Internal error in RDB reading offset {at} -> {}",
                    self.reason
                ),
            ],
        }
    }
}

/// Data that Holdfast cannot store, such as an array or a value of an unknown module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unsupported {
    pub db: u32,
    /// The key, or `None` for data outside the keyspace.
    pub key: Option<Vec<u8>>,
    /// The key's type, or else a description of the data.
    pub what: String,
}

impl std::fmt::Display for Unsupported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.key {
            Some(key) => write!(
                f,
                "{} has the unsupported type {}",
                shown_key(self.db, key),
                self.what
            ),
            None => write!(f, "unsupported {}", self.what),
        }
    }
}

/// Names a key in an error message, on one line and with a bounded length.
fn shown_key(db: u32, key: &[u8]) -> String {
    let (start, rest) = key.split_at(key.len().min(128));
    let dots = if rest.is_empty() { "" } else { "..." };
    format!("key '{}{dots}' of database {db}", start.escape_ascii())
}

/// An item read from an RDB file. Events are produced in file order.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event {
    /// The file header.
    Version {
        version: u32,
        /// Whether the magic is `VALKEY` instead of `REDIS`.
        valkey: bool,
    },
    Aux {
        name: Vec<u8>,
        value: Vec<u8>,
    },
    /// The database of the keys that follow.
    SelectDb(u32),
    /// An untrusted hint of the number of keys and expiries in the database.
    ResizeDb {
        keys: u64,
        /// The number of keys with an expiry.
        expires: u64,
    },
    /// An untrusted hint of the number of keys and expiries in a slot.
    SlotInfo {
        /// The slot number, not validated.
        slot: u64,
        keys: u64,
        /// The number of keys with an expiry.
        expires: u64,
    },
    /// A slot import that was in progress when the file was written.
    SlotImport {
        job: Vec<u8>,
        /// The imported slots, as inclusive ranges.
        ranges: Vec<(u16, u16)>,
    },
    /// The text of a definition stored outside the keyspace: a function library or a search
    /// definition.
    Definition(Kind, Vec<u8>),
    Key {
        db: u32,
        key: Vec<u8>,
        /// The expiry as Unix time in milliseconds.
        expire_at_ms: Option<u64>,
        /// The LRU idle time in seconds, if the file has it.
        idle_s: Option<u64>,
        /// The logarithmic LFU counter, if the file has it.
        frequency: Option<u8>,
        value: Value,
    },
    /// Like [`Event::Key`], for a value in a segment. See [`RdbReader::accept_locations`].
    ColdKey {
        db: u32,
        key: Vec<u8>,
        expire_at_ms: Option<u64>,
        idle_s: Option<u64>,
        frequency: Option<u8>,
        cold: ColdRef,
    },
    /// A key that holds an empty collection and should be skipped.
    EmptyKey(Vec<u8>),
    /// The batch is full. Produced only by [`RdbReader::poll_batch`].
    Batch,
    /// Data that is skipped because of [`ReadOptions::skip_modules`].
    Unsupported(Unsupported),
    /// The file is complete and its checksum is valid or absent (before version 5, or if the writer
    /// disabled it).
    End,
}

enum State {
    Header,
    /// Between records. Attributes for the next key may already have been read.
    Record,
    /// Reading a key's value.
    Value {
        key: Vec<u8>,
        kind: u8,
        decoder: Box<Decoder>,
    },
    /// Skipping an unsupported value, or a key's metadata.
    Skip(Skipper),
    ModuleAux(Box<AuxDecoder>),
    Footer,
    Done,
}

/// An incremental RDB reader. Call [`RdbReader::feed`] with input, then [`RdbReader::poll`] until
/// it returns `None`.
pub struct RdbReader {
    buf: Vec<u8>,
    /// The number of bytes of `buf` consumed.
    at: usize,
    /// The file offset of the first byte of `buf`.
    offset: u64,
    /// The length that `buf` must reach before parsing is retried.
    need: usize,
    sum: Checksum,
    /// The number of bytes of `buf` included in `sum`. Checksumming is deferred because it is
    /// faster on large blocks.
    summed: usize,
    version: u32,
    state: State,
    db: u32,
    attributes: Attributes,
    options: ReadOptions,
    segments: Opened,
    templates: Templates,
    failed: bool,
    stored_sum: Option<u64>,
    /// The current parsing stage, for error reports.
    doing: &'static str,
    /// Decompression buffers for a key and a string value.
    scratch: [Vec<u8>; 2],
    /// The offset at which the batch was last empty. One batch can span many feeds.
    batch_from: u64,
}

/// The limits at which a batch is full.
#[derive(Debug, Clone, Copy)]
pub struct BatchSize {
    pub keys: usize,
    /// The maximum number of file bytes consumed for one batch.
    pub bytes: u64,
}

/// The attributes that precede a key in the file.
#[derive(Debug, Clone, Copy, Default)]
struct Attributes {
    expire_at_ms: Option<u64>,
    idle_s: Option<u64>,
    frequency: Option<u8>,
}

impl Default for RdbReader {
    fn default() -> Self {
        Self::new(TypeLimits::default())
    }
}

impl RdbReader {
    /// Creates a reader that chooses in-memory encodings according to `limits`.
    pub fn new(limits: TypeLimits) -> Self {
        Self::with_limits(limits, STRING_BYTES_MAX)
    }

    /// Creates a reader that accepts strings of up to `string_max` bytes.
    pub fn with_limits(limits: TypeLimits, string_max: usize) -> Self {
        Self::with_options(ReadOptions {
            limits,
            string_bytes_max: string_max,
            ..ReadOptions::default()
        })
    }

    pub fn with_options(options: ReadOptions) -> Self {
        RdbReader {
            buf: Vec::new(),
            at: 0,
            offset: 0,
            need: 0,
            sum: Checksum::new(),
            summed: 0,
            version: 0,
            state: State::Header,
            db: 0,
            attributes: Attributes::default(),
            options,
            segments: Opened::default(),
            templates: Templates::new(),
            failed: false,
            stored_sum: None,
            doing: "start",
            scratch: Default::default(),
            batch_from: 0,
        }
    }

    /// Accepts a key file. `open` is called once for each segment, before its first use.
    pub fn accept_locations(&mut self, open: OpenSegment) {
        self.segments.open = Some(open);
    }

    /// Returns the segments that the file has declared so far.
    pub fn segments(&self) -> &[Handle] {
        &self.segments.all
    }

    /// Changes the maximum accepted length of the strings that start from now on.
    pub fn limit_strings(&mut self, bytes_max: usize) {
        self.options.string_bytes_max = bytes_max.min(STRING_BYTES_MAX);
    }

    /// Appends the next bytes of the file to the input buffer.
    pub fn feed(&mut self, bytes: &[u8]) {
        if self.at > 0 {
            self.update_checksum();
            self.summed = 0;
            self.buf.drain(..self.at);
            self.offset += self.at as u64;
            self.need = self.need.saturating_sub(self.at);
            self.at = 0;
            // Release the space that a long element needed.
            self.buf
                .shrink_to(SCRATCH_BYTES_MAX.max(2 * (self.buf.len() + bytes.len())));
        }
        self.buf.extend_from_slice(bytes);
    }

    /// Adds the consumed bytes to the checksum, which covers everything before the checksum itself.
    fn update_checksum(&mut self) {
        if self.options.checksum && !matches!(self.state, State::Done) {
            self.sum.update(&self.buf[self.summed..self.at]);
        }
        self.summed = self.at;
    }

    /// Returns the file offset up to which input has been consumed.
    pub fn offset(&self) -> u64 {
        self.offset + self.at as u64
    }

    /// Returns `true` if [`Event::End`] has been reached.
    pub fn is_finished(&self) -> bool {
        matches!(self.state, State::Done)
    }

    /// Returns any bytes fed beyond the end of the RDB data, such as the commands after an AOF
    /// preamble or a replication stream.
    pub fn into_rest(mut self) -> Vec<u8> {
        self.buf.split_off(self.at)
    }

    /// Signals the end of the input.
    ///
    /// # Errors
    /// Fails if the file is truncated.
    pub fn end_of_input(&self) -> Result<(), RdbError> {
        match self.state {
            State::Done => Ok(()),
            _ => Err(self.error("unexpected end of file".into(), Fault::Short)),
        }
    }

    /// Returns the RDB version, or 0 if the header has not been read.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns the most recent parsing stage under Valkey's name for it, such as `read-key` or
    /// `read-object-value`.
    pub fn doing(&self) -> &'static str {
        self.doing
    }

    /// Returns the checksum stored in the footer, where zero means that none was computed. Returns
    /// `None` before the footer is read, and for versions without a checksum.
    pub fn stored_checksum(&self) -> Option<u64> {
        self.stored_sum
    }

    /// Returns the key whose value is being read, and the value's type byte.
    pub fn key(&self) -> Option<(&[u8], u8)> {
        match &self.state {
            State::Value { key, kind, .. } => Some((key, *kind)),
            _ => None,
        }
    }

    fn error(&self, reason: String, fault: Fault) -> RdbError {
        RdbError {
            offset: self.offset(),
            reason,
            fault,
        }
    }

    /// Returns the next event, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if the file is malformed, has an unsupported version or type, or has a wrong checksum.
    /// After an error, all further calls fail.
    pub fn poll(&mut self) -> Result<Option<Event>, RdbError> {
        loop {
            if matches!(self.state, State::Footer) {
                self.update_checksum();
            }
            match self.state {
                State::Done => return Ok(None),
                _ if self.failed => {
                    return Err(self.error("the file is malformed".into(), Fault::Malformed));
                }
                _ if self.buf.len() < self.need => return Ok(None),
                _ => {}
            }
            let mut input = Input {
                bytes: &self.buf,
                at: self.at,
                string_max: self.options.string_bytes_max,
            };
            let mut fault = Fault::Malformed;
            let mut draft = Draft {
                version: &mut self.version,
                db: &mut self.db,
                attributes: &mut self.attributes,
                options: &self.options,
                segments: &mut self.segments,
                templates: &mut self.templates,
                sum: &self.sum,
                doing: &mut self.doing,
                fault: &mut fault,
                stored_sum: &mut self.stored_sum,
            };
            let step = draft.step(&mut self.state, &mut input);
            let at = input.at;
            match step {
                Ok(event) => {
                    self.at = at;
                    if event.is_some() {
                        return Ok(event);
                    }
                }
                Err(Stop::More(n)) => {
                    self.need = n;
                    return Ok(None);
                }
                Err(Stop::Bad(reason)) => {
                    self.failed = true;
                    return Err(self.error(reason, fault));
                }
            }
        }
    }
}

/// Converts a signed timestamp, clamping negative values to 0 (already expired).
fn milliseconds(at: u64) -> u64 {
    u64::try_from(at as i64).unwrap_or(0)
}

/// Borrows the reader's fields that a parsing step needs.
struct Draft<'a> {
    version: &'a mut u32,
    db: &'a mut u32,
    attributes: &'a mut Attributes,
    options: &'a ReadOptions,
    segments: &'a mut Opened,
    templates: &'a mut Templates,
    sum: &'a Checksum,
    doing: &'a mut &'static str,
    fault: &'a mut Fault,
    stored_sum: &'a mut Option<u64>,
}

impl Draft<'_> {
    /// Reads one item. Makes no progress unless the item is complete.
    fn step(&mut self, state: &mut State, input: &mut Input<'_>) -> Result<Option<Event>, Stop> {
        match state {
            State::Header => {
                let magic = input.take(9)?;
                let (valkey, digits) = match magic {
                    [b'R', b'E', b'D', b'I', b'S', b'0', rest @ ..] => (false, rest),
                    [b'V', b'A', b'L', b'K', b'E', b'Y', rest @ ..] => (true, rest),
                    [b'V', b'C', b'S', ..] => {
                        *self.fault = Fault::Unsupported;
                        return Err(
                            "Can't handle a file that is compressed as a whole. Save it \
                                    with 'rdbcompression yes'"
                                .into(),
                        );
                    }
                    _ => {
                        *self.fault = Fault::Signature;
                        let magic = String::from_utf8_lossy(magic);
                        return Err(Stop::Bad(format!(
                            "Wrong signature trying to load DB from file: {magic}"
                        )));
                    }
                };
                let version = std::str::from_utf8(digits)
                    .ok()
                    .filter(|d| d.bytes().all(|b| b.is_ascii_digit()))
                    .and_then(|d| d.parse().ok())
                    .unwrap_or(0);
                let newer = version > *REDIS_VERSIONS.end();
                if !readable(version, self.options.relaxed) || valkey != newer {
                    *self.fault = Fault::Version(version);
                    return Err(Stop::Bad(format!(
                        "Can't handle RDB format version {version}"
                    )));
                }
                *self.version = version;
                *state = State::Record;
                Ok(Some(Event::Version { version, valkey }))
            }
            State::Record => self.record(state, input),
            State::Value { key, decoder, .. } => {
                *self.doing = "read-object-value";
                let step = decoder.step(input, &self.options.limits);
                if let (Err(Stop::Bad(reason)), Decoder::Module(module)) = (&step, &**decoder) {
                    let (key, name) = (shown_key(*self.db, key), module.type_name());
                    return Err(Stop::Bad(format!("{key}, of type {name}: {reason}")));
                }
                let Some(decoded) = step? else {
                    return Ok(None);
                };
                let key = std::mem::take(key);
                let attributes = std::mem::take(self.attributes);
                *state = State::Record;
                Ok(match decoded {
                    Decoded::Empty => Some(Event::EmptyKey(key)),
                    Decoded::Value(value) => Some(Event::Key {
                        db: *self.db,
                        key,
                        expire_at_ms: attributes.expire_at_ms,
                        idle_s: attributes.idle_s,
                        frequency: attributes.frequency,
                        value,
                    }),
                })
            }
            State::Skip(skipper) => {
                if !skipper.step(input)? {
                    return Ok(None);
                }
                let mut event = None;
                if skipper.is_required {
                    // Look ahead for the key that the metadata belongs to.
                    let at = input.at;
                    let (kind, key) = (input.byte()?, input.string()?);
                    input.at = at;
                    let what = format!("{kind} with metadata of an unknown module");
                    event = Some(self.unsupported(Some(key), what)?);
                }
                *state = State::Record;
                Ok(event)
            }
            State::ModuleAux(decoder) => match decoder.translated.pop_front() {
                Some(Ok(text)) => Ok(Some(Event::Definition(Kind::Search, text))),
                Some(Err(what)) => self.unsupported(None, what).map(Some),
                None if decoder.is_complete => {
                    *state = State::Record;
                    Ok(None)
                }
                None => decoder.step(input).map(|()| None),
            },
            State::Footer => {
                *self.doing = "check-sum";
                if *self.version >= 5 {
                    let said = input.u64_le()?;
                    *self.stored_sum = Some(said);
                    let is = self.sum.value();
                    if self.options.checksum && said != 0 && said != is {
                        *self.fault = Fault::Checksum;
                        return Err(Stop::Bad(format!(
                            "Wrong RDB checksum expected: ({said:x}) but got ({is:x}). Aborting now."
                        )));
                    }
                }
                *state = State::Done;
                Ok(Some(Event::End))
            }
            State::Done => Ok(None),
        }
    }

    fn record(&mut self, state: &mut State, input: &mut Input<'_>) -> Result<Option<Event>, Stop> {
        *self.doing = "read-type";
        let record = input.byte()?;
        let event = match record {
            op::AUX => {
                *self.doing = "read-aux";
                let (name, value) = (input.string()?, input.string()?);
                match name == crate::format::AUX_SEARCH.as_bytes() {
                    true => Event::Definition(Kind::Search, value),
                    false => Event::Aux { name, value },
                }
            }
            op::SELECTDB => {
                *self.doing = "read-len";
                let db = input.length()?;
                *self.db = u32::try_from(db)
                    .map_err(|_| Stop::Bad(format!("database number {db} is too large")))?;
                Event::SelectDb(*self.db)
            }
            op::RESIZEDB => Event::ResizeDb {
                keys: input.length()?,
                expires: input.length()?,
            },
            op::SLOT_INFO => Event::SlotInfo {
                slot: input.length()?,
                keys: input.length()?,
                expires: input.length()?,
            },
            op::SLOT_IMPORT if *self.version >= NEWEST_VERSION => slot_import(input)?,
            op::SEGMENT if *self.version == NEWEST_VERSION => {
                if self.segments.open.is_none() {
                    *self.fault = Fault::Unsupported;
                }
                return self.segments.read_segment(input).map(|()| None);
            }
            op::LOCATION if !self.segments.all.is_empty() => self.cold_key(input)?,
            op::KEY_METADATA if REDIS_VERSIONS.contains(self.version) => {
                *state = State::Skip(Skipper::key_metadata(input)?);
                return Ok(None);
            }
            op::HASH_TEMPLATE if is_decodable(kind::HASH_TEMPLATE, *self.version) => {
                let (id, names) = (input.length()?, template::read_names(input)?);
                self.templates.insert(id, names);
                return Ok(None);
            }
            op::FUNCTION2 => {
                *self.doing = "read-functions";
                Event::Definition(Kind::Library, input.string()?)
            }
            op::FUNCTION_PRE_GA => {
                return Err("Pre-release function format not supported.".into());
            }
            op::MODULE_AUX => {
                *self.doing = "read-module-aux";
                let id = input.length()?;
                if !module::skip_integer(input)? {
                    return Err("bad when_opcode".into());
                }
                *state = State::ModuleAux(Box::new(AuxDecoder::new(id)));
                return Ok(None);
            }
            op::IDLE => {
                self.attributes.idle_s = Some(input.length()?);
                return Ok(None);
            }
            op::FREQ => {
                self.attributes.frequency = Some(input.byte()?);
                return Ok(None);
            }
            op::EXPIRETIME => {
                *self.doing = "read-expire";
                self.attributes.expire_at_ms = Some(u64::from(input.u32_le()?) * 1000);
                return Ok(None);
            }
            op::EXPIRETIME_MS => {
                *self.doing = "read-expire";
                self.attributes.expire_at_ms = Some(milliseconds(input.u64_le()?));
                return Ok(None);
            }
            op::EOF => {
                *state = State::Footer;
                return Ok(None);
            }
            kind => return self.begin_key(kind, state, input),
        };
        Ok(Some(event))
    }

    fn cold_key(&mut self, input: &mut Input<'_>) -> Result<Event, Stop> {
        let (key, location) = (input.string()?, self.segments.read_location(input)?);
        self.segments.latest = location.segment;
        let attributes = std::mem::take(self.attributes);
        Ok(Event::ColdKey {
            db: *self.db,
            key,
            expire_at_ms: attributes.expire_at_ms,
            idle_s: attributes.idle_s,
            frequency: attributes.frequency,
            cold: ColdRef::new(&self.segments.all[location.segment as usize], location),
        })
    }

    /// Reads a key's name, and prepares to decode or skip its value.
    fn begin_key(
        &mut self,
        kind: u8,
        state: &mut State,
        input: &mut Input<'_>,
    ) -> Result<Option<Event>, Stop> {
        if !is_decodable(kind, *self.version) {
            return self.undecodable(kind, state, input).map(Some);
        }
        if let Some(reason) = refuse(kind) {
            return Err(Stop::Bad(format!("{reason} (type {kind})")));
        }
        *self.doing = "read-key";
        let key = input.string()?;
        let mut decoder = Decoder::Start(kind);
        if kind == kind::MODULE_2 {
            *self.doing = "read-object-value";
            let id = input.length()?;
            let Some(module) = ModuleDecoder::new(id) else {
                *self.attributes = Attributes::default();
                *state = State::Skip(Skipper::module_items());
                return self.unsupported(Some(key), module::type_name(id)).map(Some);
            };
            decoder = Decoder::Module(module);
        } else if kind::has_template(kind) {
            let hash = TemplateDecoder::start(kind, input, self.templates)?;
            decoder = Decoder::Template(Box::new(hash));
        }
        let decoder = Box::new(decoder);
        *state = State::Value { key, kind, decoder };
        Ok(None)
    }

    /// Handles a record that has no decoder. Only arrays and path hashes can be skipped.
    fn undecodable(
        &mut self,
        kind: u8,
        state: &mut State,
        input: &mut Input<'_>,
    ) -> Result<Event, Stop> {
        let (db, version) = (*self.db, *self.version);
        let reason = match unsupported_type(kind, version) {
            Some(what) => {
                let key = Some(input.string()?);
                *state = State::Skip(match (kind, REDIS_VERSIONS.contains(&version)) {
                    (kind::ARRAY, true) => Skipper::array(input)?,
                    (kind::PATH_HASH, false) => Skipper::path_hash(input)?,
                    _ => {
                        *self.fault = Fault::Unsupported;
                        return Err(Stop::Bad(Unsupported { db, key, what }.to_string()));
                    }
                });
                *self.attributes = Attributes::default();
                return self.unsupported(key, what);
            }
            None if version < NEWEST_VERSION && DIVERGED_TYPES.contains(&kind) => {
                format!("Can't handle foreign type or opcode {kind} in RDB with version {version}")
            }
            None => {
                "Unknown type or opcode when loading DB. Unrecoverable error, aborting now.".into()
            }
        };
        *self.fault = Fault::UnknownType(kind, version);
        Err(Stop::Bad(reason))
    }

    /// Reports unsupported data as an event if it may be skipped, and as an error otherwise.
    fn unsupported(&mut self, key: Option<Vec<u8>>, what: String) -> Result<Event, Stop> {
        let db = *self.db;
        let data = Unsupported { db, key, what };
        if self.options.skip_modules {
            return Ok(Event::Unsupported(data));
        }
        *self.fault = Fault::Unsupported;
        Err(Stop::Bad(data.to_string()))
    }
}

fn slot_import(input: &mut Input<'_>) -> Result<Event, Stop> {
    let job = input.string()?;
    if job.len() != JOB_NAME_BYTES {
        let reason = format!("Invalid slot import job name length: {}", job.len());
        return Err(Stop::Bad(reason));
    }
    let n = input.length()?;
    if n > RANGES_MAX {
        return Err("Too many slot ranges in a slot import".into());
    }
    let mut ranges = Vec::new();
    for _ in 0..n {
        match (
            u16::try_from(input.length()?),
            u16::try_from(input.length()?),
        ) {
            (Ok(first), Ok(last)) if first <= last && last < 16384 => ranges.push((first, last)),
            _ => return Err("malformed slot range".into()),
        }
    }
    Ok(Event::SlotImport { job, ranges })
}
