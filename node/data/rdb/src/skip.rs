//! Skips data that Holdfast does not store, without buffering its strings.
//!
//! ```text
//! module value  | item … | EOF |
//! key metadata  | class count | (class u32 LE, item …, EOF) … |
//! array         | element count | 0, or 1 and the insert position | (index, tag, value) … |
//! path hash     | path count | (path, field count, (field, value) …) … |
//! ```

use crate::decode::{Input, Stop};
use crate::module::{self, Skipped};

/// The flag of a metadata class that allows a server without its module to ignore it.
const MAY_IGNORE: u32 = 1;

/// The number of bytes that remain to be discarded.
#[derive(Default)]
pub(crate) struct Gap(pub usize);

impl Gap {
    /// Discards the available part of the gap. Returns `false` if the gap was already empty.
    pub fn advance(&mut self, input: &mut Input<'_>) -> Result<bool, Stop> {
        if self.0 == 0 {
            return Ok(false);
        }
        let available = input.bytes.len() - input.at;
        self.0 -= input.take(available.clamp(1, self.0))?.len();
        Ok(true)
    }
}

/// The state of partially skipped data.
#[derive(Default)]
pub(crate) struct Skipper {
    gap: Gap,
    is_in_items: bool,
    classes: u64,
    elements: u64,
    paths: u64,
    is_after_path: bool,
    strings: u64,
    /// Whether the key's metadata has a class that must not be ignored.
    pub is_required: bool,
}

impl Skipper {
    pub fn module_items() -> Skipper {
        Skipper {
            is_in_items: true,
            ..Skipper::default()
        }
    }

    pub fn key_metadata(input: &mut Input<'_>) -> Result<Skipper, Stop> {
        Ok(Skipper {
            classes: input.length()?,
            ..Skipper::default()
        })
    }

    pub fn array(input: &mut Input<'_>) -> Result<Skipper, Stop> {
        let elements = input.length()?;
        match input.length()? {
            0 => {}
            1 => _ = input.length()?,
            _ => return Err("array with a malformed insert position".into()),
        }
        Ok(Skipper {
            elements,
            ..Skipper::default()
        })
    }

    pub fn path_hash(input: &mut Input<'_>) -> Result<Skipper, Stop> {
        Ok(Skipper {
            paths: input.length()?,
            ..Skipper::default()
        })
    }

    /// Skips the next item. Returns `true` if nothing was left.
    pub fn step(&mut self, input: &mut Input<'_>) -> Result<bool, Stop> {
        if self.gap.advance(input)? {
            return Ok(false);
        }
        if self.is_in_items {
            let (item, len) = module::item_header(input)?;
            (self.is_in_items, self.gap) = (item != Skipped::End, Gap(len));
        } else if self.classes > 0 {
            self.is_required |= input.u32_le()? & MAY_IGNORE == 0;
            self.classes -= 1;
            self.is_in_items = true;
        } else if self.elements > 0 {
            let (_index, tag) = (input.length()?, input.length()?);
            let len = match tag {
                0 | 3 => input.string_header()?.0,
                1 | 2 => 8,
                _ => return Err("array element of unknown kind".into()),
            };
            self.gap = Gap(input.string_length(len)?);
            self.elements -= 1;
        } else if self.strings > 0 {
            let (len, _) = input.string_header()?;
            self.gap = Gap(input.string_length(len)?);
            self.strings -= 1;
        } else if self.is_after_path {
            (self.strings, self.is_after_path) = (input.length()?.saturating_mul(2), false);
        } else if self.paths > 0 {
            self.paths -= 1;
            (self.strings, self.is_after_path) = (1, true);
        } else {
            return Ok(true);
        }
        Ok(false)
    }
}
