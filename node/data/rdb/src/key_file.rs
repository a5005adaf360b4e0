//! The two records that a *key file* adds to RDB version 80, in order to refer to values in tiering
//! segments. No other server can read such a file.
//!
//! ```text
//! | SEGMENT | ID u128 | length u64 | checksum u32 |          LE; before the segment's first use
//! | (expiry) (access) LOCATION | key | location: 14 bytes |
//! ```
//!
//! In a [`Location`], segments are numbered in the order of their declarations.

use crate::decode::{Input, Stop};
use crate::draft::Draft;
use crate::format::op;
use holdfast_engine::tier::{Handle, IdMap, Location, SegmentInfo};
use std::sync::Arc;

pub(crate) const REFUSED: &str = "this is a key file, whose values are in separate segments; \
    convert it with 'holdfast check-rdb FILE --export NEW.rdb'";

/// Returns the handle of a declared segment, or the reason why the file cannot be loaded.
pub type OpenSegment = Box<dyn FnMut(SegmentInfo) -> Result<Handle, String> + Send>;

/// The segments that a writer has declared.
#[derive(Default)]
pub(crate) struct Declared {
    pub all: Vec<Handle>,
    numbers: IdMap<u128, u32>,
}

impl Declared {
    /// Returns the number of a segment, and whether it has yet to be declared.
    pub fn number(&mut self, segment: &Handle) -> (u32, bool) {
        let next = self.all.len() as u32;
        let number = *self.numbers.entry(segment.id()).or_insert(next);
        if number == next {
            self.all.push(segment.clone());
        }
        (number, number == next)
    }
}

pub(crate) fn declare(out: &mut Draft, info: SegmentInfo) {
    out.push(op::SEGMENT);
    out.extend_from_slice(&info.id.to_le_bytes());
    out.extend_from_slice(&info.len.to_le_bytes());
    out.extend_from_slice(&info.checksum.to_le_bytes());
}

pub(crate) fn segment_info(input: &mut Input<'_>) -> Result<SegmentInfo, Stop> {
    Ok(SegmentInfo {
        id: u128::from_le_bytes(input.array()?),
        len: input.u64_le()?,
        checksum: input.u32_le()?,
    })
}

#[inline]
pub(crate) fn location(input: &mut Input<'_>) -> Result<Location, Stop> {
    Ok(Location::from_bytes(input.array()?).ok_or("a cold value has an unknown type")?)
}

/// The segments that a reader has opened.
#[derive(Default)]
pub(crate) struct Opened {
    /// `None` if key files are refused.
    pub open: Option<OpenSegment>,
    pub all: Arc<Vec<Handle>>,
    /// The number of the segment of the latest [`Event::ColdKey`](crate::Event::ColdKey).
    pub latest: u32,
}

impl Opened {
    pub fn read_segment(&mut self, input: &mut Input<'_>) -> Result<(), Stop> {
        let open = self.open.as_mut().ok_or(REFUSED)?;
        let segment = open(segment_info(input)?).map_err(Stop::Bad)?;
        Arc::make_mut(&mut self.all).push(segment);
        Ok(())
    }

    #[inline]
    pub fn read_location(&self, input: &mut Input<'_>) -> Result<Location, Stop> {
        let known = Some(location(input)?).filter(|it| (it.segment as usize) < self.all.len());
        Ok(known.ok_or("a cold value is in an undeclared segment")?)
    }
}
