//! The RDB encoding of a stream's idempotency records.
//!
//! ```text
//! | seconds | records per producer | producers | (name | records | (token | id) …) … | added | duplicates |
//! ```
//!
//! Types 26 and 27 end with these items. In older types they follow the value as auxiliary fields,
//! each holding whole items. Other servers ignore such fields in a file and at the end of a `DUMP`
//! payload.
//!
//! A stream that has only released entries is followed by one empty field, so that it too can be
//! recognized without being decoded.

use super::{Parts, Pause, id, put_id};
use crate::decode::{Input, Stop};
use crate::draft::Draft;
use crate::dump::DumpCodec;
use crate::encode::{length, string};
use crate::format::op;
use holdfast_engine::types::stream_idempotency::{Idempotency, Retention, Token};

/// The opcode and the encoded name of an auxiliary field.
const FIELD: &[u8] = b"\xfa\x0dholdfast-idmp";
const _: () = assert!(FIELD[0] == op::AUX && FIELD[1] as usize == FIELD.len() - 2);

/// A longer token ends its auxiliary field, which keeps the fields small.
const SHORT_TOKEN_BYTES: usize = 1024;

impl DumpCodec {
    /// Returns whether a payload ends with an auxiliary field of a stream. Nothing is validated.
    pub fn has_stream_state(payload: &[u8]) -> bool {
        // The last field holds at most two numbers, and only the footer follows it.
        Self::may_have_stream_state(&payload[payload.len().saturating_sub(64)..])
    }

    /// Returns `false` if encoded keys certainly include no stream with idempotency records or
    /// released entries. It scans all the bytes.
    pub fn may_have_stream_state(bytes: &[u8]) -> bool {
        bytes.windows(FIELD.len()).any(|window| window == FIELD)
    }
}

/// Writes items, either directly or as one auxiliary field.
fn put(out: &mut Draft, as_field: bool, write: impl FnOnce(&mut Draft)) {
    if !as_field {
        return write(out);
    }
    let mut items = Draft::new(false);
    write(&mut items);
    out.extend_from_slice(FIELD);
    out.string(items.plain());
}

pub(super) fn write(
    parts: &mut Parts<'_>,
    state: &Idempotency,
    as_fields: bool,
) -> Result<(), Pause> {
    let numbers = |out: &mut Draft, numbers: &[u64]| {
        put(out, as_fields, |out| {
            numbers.iter().for_each(|n| length(out, *n))
        });
    };
    let Retention { seconds, records } = state.retention();
    let producers = state.producers().len() as u64;
    parts.part(|out| numbers(out, &[seconds.into(), records.into(), producers]))?;
    for (name, records) in state.producers() {
        parts.part(|out| {
            put(out, as_fields, |out| {
                string(out, name);
                length(out, records.len() as u64);
            });
        })?;
        parts.elements(records.len(), |out, first| {
            let some: Vec<_> = records.range(first..).take(super::PIECE_ELEMENTS).collect();
            for run in some.split_inclusive(|(token, _)| token.bytes().len() > SHORT_TOKEN_BYTES) {
                put(out, as_fields, |out| {
                    for (token, id) in run {
                        string(out, token.bytes());
                        put_id(out, *id);
                    }
                });
            }
        })?;
    }
    parts.part(|out| numbers(out, &[state.added, state.duplicates]))
}

/// Writes the empty field of a stream without records.
pub(super) fn write_empty(out: &mut Draft) {
    put(out, true, |_| {});
}

/// The state of partially decoded records. It allocates nothing for a declared count.
#[derive(Default)]
pub(super) struct RecordDecoder {
    pub state: Option<Box<Idempotency>>,
    producers_left: u64,
    producer: Vec<u8>,
    records_left: u64,
    /// The decompressed length of all producers and tokens so far.
    text_bytes: u64,
}

impl RecordDecoder {
    /// Decodes the next item. Returns `true` after the last one.
    pub fn item(&mut self, input: &mut Input<'_>) -> Result<bool, Stop> {
        let Some(state) = &mut self.state else {
            let retention = Retention::new(input.length()?, input.length()?);
            let retention = retention.ok_or("stream with an IDMP limit out of range")?;
            self.producers_left = input.length()?;
            self.state = Some(Box::new(Idempotency::new(retention)));
            return Ok(false);
        };
        if self.records_left > 0 {
            let (token, id) = (input.string()?, id(input)?);
            state.insert(&self.producer, Token::new(&token), id);
            self.records_left -= 1;
            self.text_bytes += token.len() as u64;
        } else if self.producers_left > 0 {
            (self.producer, self.records_left) = (input.string()?, input.length()?);
            self.producers_left -= 1;
            self.text_bytes += self.producer.len() as u64;
        } else {
            (state.added, state.duplicates) = (input.length()?, input.length()?);
            return Ok(true);
        }
        Ok(false)
    }

    /// Decodes the next auxiliary field. Returns `true` after the last one.
    pub fn field(&mut self, input: &mut Input<'_>) -> Result<bool, Stop> {
        const MALFORMED: &str = "stream with malformed IDMP records";
        if input.take(FIELD.len())? != FIELD {
            return Err("stream without the auxiliary fields that hold its IDMP records".into());
        }
        let bytes = input.string()?;
        if bytes.is_empty() && self.state.is_none() {
            return Ok(true);
        }
        let mut items = Input {
            bytes: &bytes,
            at: 0,
            string_max: input.string_max,
        };
        let before = self.text_bytes;
        loop {
            match (self.item(&mut items), items.at == bytes.len()) {
                (Ok(is_last), true) => return Ok(is_last),
                (Ok(false), false) => {}
                (Ok(true) | Err(Stop::More(_)), _) => return Err(MALFORMED.into()),
                (Err(bad), _) => return Err(bad),
            }
            input.check_room(self.text_bytes - before)?;
        }
    }
}
