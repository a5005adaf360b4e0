//! `DUMP` payloads, which consist of a type byte, one value and a footer.
//!
//! ```text
//! | type u8 | value | RDB version u16 LE | CRC-64 of all before it, LE |
//! ```

use crate::decode::{Decoded, Decoder, Input, Stop, TOO_LONG};
use crate::draft::{Draft, Packer};
use crate::encode;
use crate::format::{
    DIVERGED_TYPES, REDIS_VERSIONS, RdbVersion, crc64, is_decodable, kind, op, readable,
    unsupported_type,
};
use crate::reader::STRING_BYTES_MAX;
use crate::skip::Skipper;
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{BadPayload, LoadBatch, Value, ValueCodec, ValueRef};

/// The engine's codec for `DUMP` and `RESTORE`.
#[derive(Debug, Clone, Default)]
pub struct DumpCodec {
    /// The limits that select the in-memory encoding of restored values.
    pub limits: TypeLimits,
    /// The RDB version used for streams. `V12` and `V14` also select Redis's format for expiring
    /// hash fields. Other types use the oldest version that can represent them.
    pub version: RdbVersion,
    /// Whether to compress long strings.
    pub compress: bool,
    /// Whether to skip checksum verification (for tests).
    pub ignore_checksum: bool,
    /// Whether to attempt payloads of unknown RDB versions.
    pub relaxed: bool,
}

const FOOTER_BYTES: usize = 10;
/// The highest compression ratio of LZF.
const EXPANSION_MAX: usize = 88;

fn add_footer(out: &mut Vec<u8>, version: RdbVersion) {
    out.extend_from_slice(&version.number().to_le_bytes());
    let sum = crc64(out);
    out.extend_from_slice(&sum.to_le_bytes());
}

/// Returns the version in the payload's footer, or 0 if there is no footer.
fn version_of(payload: &[u8]) -> u32 {
    let footer = payload.last_chunk::<FOOTER_BYTES>();
    footer.map_or(0, |it| u16::from_le_bytes([it[0], it[1]]).into())
}

/// Reads the type byte, after any metadata of the key.
fn read_kind(input: &mut Input<'_>, version: u32) -> Result<u8, Stop> {
    let mut kind = input.byte().map_err(|_| "empty payload")?;
    if kind == op::KEY_METADATA && REDIS_VERSIONS.contains(&version) {
        let mut skipper = Skipper::key_metadata(input)?;
        while !skipper.step(input)? {}
        if skipper.is_required {
            return Err("key metadata of an unknown module".into());
        }
        kind = input.byte()?;
    }
    // Valkey accepts its own type in payloads that declare a version from before the divergence.
    let is_valkeys = kind == kind::HASH_2 && version < *REDIS_VERSIONS.start();
    if !DIVERGED_TYPES.contains(&kind) || is_valkeys || is_decodable(kind, version) {
        return Ok(kind);
    }
    Err(Stop::Bad(match unsupported_type(kind, version) {
        Some(name) => format!("unsupported type {name}"),
        None => format!("unknown value type (type {kind})"),
    }))
}

impl DumpCodec {
    /// Encodes a value in the oldest RDB version that can represent it.
    ///
    /// A client may pass the payload to `RESTORE`, which is replicated verbatim. A replica that
    /// does not support the version would reject the command and be missing the key.
    pub fn encode(&self, v: ValueRef<'_>) -> Vec<u8> {
        let version = match encode::kind_of(v, self.version) {
            // Older versions have no hash field expiry.
            kind::HASH_2 => RdbVersion::V80,
            kind::HASH_METADATA => RdbVersion::V12,
            kind::STREAM_LISTPACKS_5 => RdbVersion::V14,
            // Older versions do not store the active time of consumers.
            kind::STREAM_LISTPACKS_3 => RdbVersion::V11,
            _ => RdbVersion::V10,
        };
        let mut draft = Draft::new(self.compress);
        draft.push(encode::kind_of(v, version));
        encode::value(&mut draft, v, version);
        let mut out = Packer::new(false).pack(draft);
        add_footer(&mut out, version);
        out
    }

    /// Returns `true` if the payload's type byte denotes a module value. The rest of the payload is
    /// not validated.
    pub fn is_of_module(payload: &[u8]) -> bool {
        payload.first() == Some(&kind::MODULE_2)
    }

    /// Returns `true` if the payload may use a format that Redis introduced in 7.4 or later, which
    /// earlier releases of Holdfast cannot read. The payload is not validated.
    pub fn is_of_newer_redis(payload: &[u8]) -> bool {
        match payload.first() {
            Some(&kind::MODULE_2) => version_of(payload) > 12,
            first => first.is_some_and(|kind| *kind > kind::HASH_2),
        }
    }

    /// Returns `true` if a server that writes version `newest` accepts the payload's version. Valkey
    /// rejects the versions that only Redis uses.
    pub fn is_accepted_by(payload: &[u8], newest: RdbVersion) -> bool {
        let (version, newest) = (version_of(payload), u32::from(newest.number()));
        version <= newest
            && (REDIS_VERSIONS.contains(&newest) || !REDIS_VERSIONS.contains(&version))
    }

    /// Returns the version that introduced the payload's type, if that is a hash with field expiry.
    pub fn field_expiry_format(payload: &[u8]) -> Option<RdbVersion> {
        match DumpCodec::kind_of(payload)? {
            kind::HASH_2 => Some(RdbVersion::V80),
            kind::HASH_METADATA | kind::HASH_LISTPACK_EX => Some(RdbVersion::V12),
            _ => None,
        }
    }

    /// Returns the payload's type, if it is supported.
    fn kind_of(payload: &[u8]) -> Option<u8> {
        let mut input = Input {
            bytes: payload,
            at: 0,
            string_max: STRING_BYTES_MAX,
        };
        read_kind(&mut input, version_of(payload)).ok()
    }

    /// Encodes the source code of function libraries as a `FUNCTION DUMP` payload.
    pub fn encode_functions<'a>(&self, libraries: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
        let mut draft = Draft::new(self.compress);
        for code in libraries {
            draft.push(op::FUNCTION2);
            encode::string(&mut draft, code);
        }
        let mut out = Packer::new(false).pack(draft);
        // Version 10 is the first that supports functions.
        add_footer(&mut out, RdbVersion::V10);
        out
    }

    /// Decodes the libraries in a `FUNCTION DUMP` payload, up to `bytes_max` of code.
    ///
    /// # Errors
    /// Fails if the footer is invalid or the payload contains anything but libraries. The message
    /// is meant for the client.
    pub fn decode_functions(
        &self,
        payload: &[u8],
        bytes_max: usize,
    ) -> Result<Vec<Vec<u8>>, BadPayload> {
        let body = self.without_footer(payload)?;
        let mut input = Input {
            bytes: body,
            at: 0,
            string_max: bytes_max.min(STRING_BYTES_MAX),
        };
        let bad = |reason: &str| BadPayload::Malformed(reason.into());
        let mut libraries = Vec::new();
        while let Some(kind) = body.get(input.at) {
            match *kind {
                op::FUNCTION2 => input.at += 1,
                op::FUNCTION_PRE_GA => return Err(bad("Pre-GA function format not supported")),
                _ => return Err(bad("given type is not a function")),
            }
            let code = input
                .string()
                .map_err(|stop| match input.lacks_room(&stop) {
                    true => BadPayload::NoMemory,
                    false => bad("Failed loading library data"),
                })?;
            let left = input
                .string_max
                .checked_sub(code.len() + size_of_val(&code));
            input.string_max = left.ok_or(BadPayload::NoMemory)?;
            libraries.push(code);
        }
        Ok(libraries)
    }

    /// Verifies the footer and returns the bytes before it.
    fn without_footer<'a>(&self, payload: &'a [u8]) -> Result<&'a [u8], BadPayload> {
        let footer_at = payload
            .len()
            .checked_sub(FOOTER_BYTES)
            .ok_or(BadPayload::VersionOrChecksum)?;
        let (body, footer) = payload.split_at(footer_at);
        let version = version_of(payload);
        let sum = || crc64(&payload[..footer_at + 2]);
        if !readable(version, self.relaxed)
            || (!self.ignore_checksum && footer[2..] != sum().to_le_bytes())
        {
            return Err(BadPayload::VersionOrChecksum);
        }
        Ok(body)
    }

    /// Returns a codec with relaxed version and checksum checks, for payloads that another node has
    /// already accepted under its own settings.
    pub fn lenient(&self) -> DumpCodec {
        DumpCodec {
            ignore_checksum: true,
            relaxed: true,
            ..self.clone()
        }
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// Fails if the footer is invalid, or if the value is malformed or of an unsupported type.
    pub fn decode(&self, payload: &[u8]) -> Result<Value, BadPayload> {
        self.decode_within(payload, &|| usize::MAX)
    }

    fn decode_within(&self, payload: &[u8], room: &dyn Fn() -> usize) -> Result<Value, BadPayload> {
        let body = self.without_footer(payload)?;
        let bad =
            |at: usize, reason: &str| BadPayload::Malformed(format!("{reason} (at offset {at})"));
        let stopped = |at: usize, stop: Stop| match stop {
            Stop::More(_) => bad(at, "payload too short"),
            Stop::Bad(reason) => bad(at, &reason),
        };
        let mut input = Input {
            bytes: body,
            at: 0,
            string_max: STRING_BYTES_MAX,
        };
        let kind = read_kind(&mut input, version_of(payload)).map_err(|stop| stopped(0, stop))?;
        let mut decoder = Decoder::Start(kind);
        loop {
            let at = input.at;
            // A string is decompressed, and then copied.
            input.string_max = STRING_BYTES_MAX.min(room() / 2);
            match decoder.step(&mut input, &self.limits) {
                Ok(None) => {}
                Ok(Some(Decoded::Value(v))) if input.at == body.len() => return Ok(v),
                Ok(Some(Decoded::Value(_))) => {
                    return Err(bad(input.at, "trailing bytes after the value"));
                }
                Ok(Some(Decoded::Empty)) => return Err(bad(at, "collection without elements")),
                Err(stop) if input.lacks_room(&stop) => return Err(BadPayload::NoMemory),
                Err(stop) => return Err(stopped(at, stop)),
            }
        }
    }
}

impl Input<'_> {
    /// Returns whether decoding has stopped at a string that does not fit into memory. Unless the
    /// payload can expand that far, the length is corrupt instead.
    pub(crate) fn lacks_room(&self, stop: &Stop) -> bool {
        matches!(stop, Stop::Bad(reason) if reason.contains(TOO_LONG))
            && self.string_max / EXPANSION_MAX < self.bytes.len()
            && self.string_max < STRING_BYTES_MAX
    }
}

impl ValueCodec for DumpCodec {
    fn dump(&self, v: ValueRef<'_>) -> Vec<u8> {
        self.encode(v)
    }

    fn load(&self, payload: &[u8]) -> Result<Value, BadPayload> {
        self.decode(payload)
    }

    fn load_within(&self, payload: &[u8], room: &dyn Fn() -> usize) -> Result<Value, BadPayload> {
        self.decode_within(payload, room)
    }

    fn load_applied(&self, payload: &[u8], room: &dyn Fn() -> usize) -> Result<Value, BadPayload> {
        self.lenient().decode_within(payload, room)
    }

    fn needs_rewrite(&self, payload: &[u8]) -> bool {
        DumpCodec::kind_of(payload).is_some_and(kind::has_template)
    }

    fn load_keys(
        &self,
        db: u32,
        chunk: &[u8],
        batch: &mut LoadBatch,
        room: &dyn Fn() -> usize,
    ) -> Result<(), BadPayload> {
        self.read_keys(db, chunk, batch, room)
    }
}
