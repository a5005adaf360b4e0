//! Separates the locations of a key file from its standard records.
//!
//! Values are copied without being decoded, so memory use does not depend on their size. Only the
//! types that [`RdbWriter`](crate::RdbWriter) uses in version 80 are known.

use crate::decode::{Input, Stop};
use crate::draft::Draft;
use crate::format::{Checksum, RdbVersion, kind, op};
use crate::module::{self, Skipped};
use crate::reader::STRING_BYTES_MAX;
use crate::{encode, key_file};
use Item::{Bytes, Many, Module, Number, Text};
use holdfast_engine::AccessNote;
use holdfast_engine::tier::{Location, SegmentInfo};

/// The auxiliary field that continues a stream's value.
const STREAM_FIELD: &[u8] = b"holdfast-idmp";

#[derive(Clone, Copy)]
enum Item {
    Text,
    Number,
    Bytes(usize),
    /// A count, and that many repetitions.
    Many(&'static [Item]),
    /// The items of a module value, up to their end marker.
    Module,
}

const CONSUMERS: Item = Many(&[Text, Bytes(16), Many(&[Bytes(16)])]);
const GROUPS: Item = Many(&[
    Text,
    Number,
    Number,
    Number,
    Many(&[Bytes(24), Number]),
    CONSUMERS,
]);
const PAIRS: Item = Many(&[Text, Text]);

/// Returns what follows a type byte or an opcode.
fn layout(code: u8) -> Option<&'static [Item]> {
    Some(match code {
        op::FUNCTION2 => &[Text],
        op::RESIZEDB => &[Number, Number],
        op::SLOT_IMPORT => &[Text, Many(&[Number, Number])],
        kind::STRING
        | kind::SET_INTSET
        | kind::SET_LISTPACK
        | kind::HASH_LISTPACK
        | kind::ZSET_LISTPACK => &[Text, Text],
        kind::SET => &[Text, Many(&[Text])],
        kind::HASH => &[Text, PAIRS],
        kind::HASH_2 => &[Text, Many(&[Text, Text, Bytes(8)])],
        kind::ZSET_2 => &[Text, Many(&[Text, Bytes(8)])],
        kind::LIST_QUICKLIST_2 => &[Text, Many(&[Number, Text])],
        kind::STREAM_LISTPACKS_3 => &[
            Text, PAIRS, Number, Number, Number, Number, Number, Number, Number, Number, GROUPS,
        ],
        kind::MODULE_2 => &[Text, Number, Module],
        _ => return None,
    })
}

/// A point at which [`Walker::advance`] stops. Each lies between two standard records.
pub enum Found {
    Segment(SegmentInfo),
    Cold {
        expire_at_ms: Option<u64>,
        access: Option<AccessNote>,
        location: Location,
        key: Vec<u8>,
        /// The length of the attributes and the key in an uncompressed standard record.
        head_len: usize,
    },
    /// The fields that end the file come next. No key may follow them.
    Trailer,
    /// The checksum is valid. It has not been copied.
    End,
}

/// Reads a key file from chunks of any size.
#[derive(Default)]
pub struct Walker {
    buf: Vec<u8>,
    at: usize,
    /// Covers what precedes `buf`.
    sum: Checksum,
    state: State,
}

#[derive(Default)]
struct State {
    has_header: bool,
    /// Whether there was a location since the last [`Found::Trailer`].
    has_cold: bool,
    db: u32,
    /// The rest of the current record, last item first, each with its repetitions. A [`Many`] with
    /// none has yet to read its count.
    items: Vec<(Item, u64)>,
}

impl Walker {
    pub fn feed(&mut self, bytes: &[u8]) {
        self.sum.update(&self.buf[..self.at]);
        self.buf.drain(..std::mem::take(&mut self.at));
        self.buf.extend_from_slice(bytes);
    }

    /// Returns the size of the input buffer.
    pub fn memory_bytes(&self) -> usize {
        self.buf.capacity()
    }

    /// Returns the selected database.
    pub fn db(&self) -> u32 {
        self.state.db
    }

    /// Copies standard records to `out`. Returns `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if the file is malformed, or its checksum is wrong.
    pub fn advance(&mut self, out: &mut Vec<u8>) -> Result<Option<Found>, String> {
        loop {
            let mut input = Input {
                bytes: &self.buf,
                at: self.at,
                string_max: STRING_BYTES_MAX,
            };
            let found = match self.state.step(&mut input) {
                Ok(found) => found,
                Err(Stop::More(_)) => return Ok(None),
                Err(Stop::Bad(reason)) => return Err(reason),
            };
            let start = std::mem::replace(&mut self.at, input.at);
            match found {
                None => out.extend_from_slice(&self.buf[start..self.at]),
                Some(Found::End) => {
                    out.push(op::EOF);
                    // The CRC of data followed by its own CRC is zero.
                    self.feed(&[]);
                    return match self.sum.value() {
                        0 => Ok(found),
                        _ => Err("wrong checksum".into()),
                    };
                }
                Some(_) => return Ok(found),
            }
        }
    }
}

impl State {
    fn expect(&mut self, items: &[Item]) {
        self.items.extend(items.iter().rev().map(|it| (*it, 0)));
    }

    /// Reads one item. Changes nothing unless it is complete.
    fn step(&mut self, input: &mut Input<'_>) -> Result<Option<Found>, Stop> {
        if !self.has_header {
            self.has_header = input.take(9)? == RdbVersion::V80.magic();
            return match self.has_header {
                true => Ok(None),
                false => Err("not the snapshot of a durable node".into()),
            };
        }
        let Some(&(item, count)) = self.items.last() else {
            return self.record(input);
        };
        // How often the item occurs again, and how many bytes come first.
        let (again, bytes) = match item {
            Number => input.length().map(|_| (0, 0))?,
            Text => {
                let (len, _) = input.string_header()?;
                (0, input.string_length(len)?)
            }
            Bytes(len) => {
                let available = input.bytes.len() - input.at;
                (0, len - input.take(available.clamp(1, len))?.len())
            }
            Many(_) if count == 0 => (input.length()?, 0),
            Many(_) => (count - 1, 0),
            Module => {
                let (item, len) = module::item_header(input)?;
                (u64::from(item != Skipped::End), len)
            }
        };
        self.items.pop();
        if again > 0 {
            self.items.push((item, again));
            if let Many(items) = item {
                self.expect(items);
            }
        }
        if bytes > 0 {
            self.items.push((Bytes(bytes), 0));
        }
        Ok(None)
    }

    fn record(&mut self, input: &mut Input<'_>) -> Result<Option<Found>, Stop> {
        let (start, mut expire_at_ms, mut access) = (input.at, None, None);
        let code = loop {
            match input.byte()? {
                op::EXPIRETIME_MS => expire_at_ms = Some(input.u64_le()?),
                op::IDLE => access = Some(AccessNote::IdleSeconds(input.length()?)),
                op::FREQ => access = Some(AccessNote::Frequency(input.byte()?)),
                code => break code,
            }
        };
        let is_trailer = code == op::EOF || code == op::AUX && input.string()? != STREAM_FIELD;
        if is_trailer && std::mem::take(&mut self.has_cold) {
            input.at = start;
            return Ok(Some(Found::Trailer));
        }
        match code {
            op::EOF => return input.u64_le().map(|_| Some(Found::End)),
            op::SEGMENT => return Ok(Some(Found::Segment(key_file::segment_info(input)?))),
            op::LOCATION => {
                let attributes_len = input.at - 1 - start;
                let (key, location) = (input.string()?, key_file::location(input)?);
                let mut encoded = Draft::new(false);
                encode::string(&mut encoded, &key);
                self.has_cold = true;
                return Ok(Some(Found::Cold {
                    expire_at_ms,
                    access,
                    location,
                    key,
                    head_len: attributes_len + encoded.len(),
                }));
            }
            op::SELECTDB => self.db = input.length()?.try_into().map_err(|_| "invalid database")?,
            op::AUX => self.expect(&[Text]),
            _ => self.expect(layout(code).ok_or("unknown type or opcode")?),
        }
        Ok(None)
    }
}
