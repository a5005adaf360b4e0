//! Auxiliary data of modules, which RediSearch and valkey-search use for their definitions.
//!
//! ```text
//! | MODULE_AUX | type's name and version, u64 | integer: before or after the keys | item … | EOF |
//! ```
//!
//! This file splits a record into items. A reader registered in [`AUX_FORMATS`] interprets them.

use crate::decode::{Input, Stop};
use crate::module::{self, Skipped, op};
use crate::skip::Gap;
use holdfast_engine::boxed::Item;
use holdfast_engine::linkme;
use std::collections::VecDeque;

/// The maximum length of a string that is buffered for an [`AuxReader`].
const STRING_MAX: usize = 64 << 20;

/// Texts of search definitions. An error describes a well-formed definition that Holdfast cannot
/// represent.
pub type Translated = VecDeque<Result<Vec<u8>, String>>;

/// Translates one record of untrusted auxiliary data into search definitions.
pub trait AuxReader: Send {
    /// Announces a string. If this returns `true`, the string is discarded without being buffered.
    /// Otherwise, the reader's state must not change, because the call may be repeated.
    fn skip_string(&mut self, _is_empty: bool) -> bool {
        false
    }

    /// Consumes the next item, or `None` at the end of the record.
    ///
    /// # Errors
    /// Fails if the record is malformed.
    fn push(&mut self, item: Option<Item<'_>>, out: &mut Translated) -> Result<(), String>;
}

/// Returns a reader for the module type with the given name and version, if it is supported.
pub type AuxFormat = fn(&str, u16) -> Option<Box<dyn AuxReader>>;

/// The formats of the crates that are linked into the program.
#[linkme::distributed_slice]
#[linkme(crate = linkme)]
pub static AUX_FORMATS: [AuxFormat];

/// The state of a partially decoded record.
pub(crate) struct AuxDecoder {
    id: u64,
    reader: Option<Box<dyn AuxReader>>,
    gap: Gap,
    is_reported: bool,
    pub is_complete: bool,
    pub translated: Translated,
}

impl AuxDecoder {
    pub fn new(id: u64) -> AuxDecoder {
        let (name, version) = (module::type_name(id), module::type_version(id));
        AuxDecoder {
            id,
            reader: AUX_FORMATS.iter().find_map(|open| open(&name, version)),
            gap: Gap(0),
            is_reported: false,
            is_complete: false,
            translated: Translated::new(),
        }
    }

    /// Consumes the next item, or a part of a discarded one.
    pub fn step(&mut self, input: &mut Input<'_>) -> Result<(), Stop> {
        if self.gap.advance(input)? {
            return Ok(());
        }
        let start = input.at;
        let is_string = input.length()? == op::STRING;
        input.at = start;
        let (kind, len) = module::item_header(input)?;
        self.is_complete = kind == Skipped::End;
        let Some(reader) = &mut self.reader else {
            self.gap = Gap(len);
            // Modules that have nothing to save still write counts of zero.
            if kind == Skipped::Item && !std::mem::replace(&mut self.is_reported, true) {
                let (name, version) = (module::type_name(self.id), module::type_version(self.id));
                self.translated.push_back(Err(format!(
                    "AUX module data of version {version}: no matching module '{name}'"
                )));
            }
            return Ok(());
        };
        if is_string && reader.skip_string(len == 0) {
            self.gap = Gap(len);
            return Ok(());
        }
        let (mut unpacked, mut item) = (Vec::new(), None);
        if !self.is_complete {
            let mut limited = Input {
                bytes: input.bytes,
                at: start,
                string_max: input.string_max.min(STRING_MAX),
            };
            item = Some(module::short_item(&mut limited, &mut unpacked)?);
            input.at = limited.at;
        }
        reader.push(item, &mut self.translated).map_err(|reason| {
            let name = module::type_name(self.id);
            Stop::Bad(format!("malformed data of module '{name}': {reason}"))
        })
    }
}
