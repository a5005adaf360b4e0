//! The cursor of the `SCAN` family, as clients see it.
//!
//! A position is valid only with the hash seeds that produced it, and shards have different seeds.
//! If keys can move to another shard, in a slot migration or a switchover, the cursor has a tag that
//! derives from the seeds. A node with another tag restarts the scan, which can repeat elements but
//! misses none. One pair of shards in 32,768 has equal tags.
//!
//! ```text
//! 1 | tag (15 bits) | whether the position is shifted (1 bit) | position (36 bits)
//! ```
//!
//! That fits the 53 bits of a JavaScript number. Tables count in the low bits of a position. Record
//! tables count in the high bits of a longer one, which is shifted.

use crate::call::{Call, CmdError};
use crate::types::record_table::CURSOR_SHIFT;

const POSITION_BITS: u32 = 36;
const IS_SHIFTED: u64 = 1 << POSITION_BITS;
const SHIFT: u32 = u64::BITS - CURSOR_SHIFT - POSITION_BITS;
const TAG_SHIFT: u32 = POSITION_BITS + 1;
const HAS_TAG: u16 = 1 << 15;

#[derive(Clone, Copy, Debug)]
pub struct ScanCursor {
    /// Where the scan continues.
    pub position: u64,
    /// This node's tag with [`HAS_TAG`], or 0.
    tag: u64,
}

impl ScanCursor {
    /// Parses argument `index` as a bare position.
    pub fn parse_untagged(call: &Call<'_>, index: usize) -> Result<Self, CmdError> {
        let position = std::str::from_utf8(call.arg(index))
            .ok()
            .filter(|t| !t.is_empty() && t.bytes().all(|b| b.is_ascii_digit()))
            .and_then(|t| t.parse().ok())
            .ok_or(CmdError::Static("ERR invalid cursor"))?;
        Ok(ScanCursor { position, tag: 0 })
    }

    /// Parses argument `index`. `tag` is [`cursor_tag`](crate::EngineConfig::cursor_tag).
    pub fn parse(call: &Call<'_>, index: usize, tag: Option<u16>) -> Result<Self, CmdError> {
        let cursor = Self::parse_untagged(call, index)?.position;
        let (found, low) = (cursor >> TAG_SHIFT, cursor % IS_SHIFTED);
        let tag = tag.map_or(0, |it| u64::from(it | HAS_TAG));
        let position = match tag {
            0 if found < u64::from(HAS_TAG) => cursor,
            _ if found != tag => 0,
            _ if cursor & IS_SHIFTED != 0 => low << SHIFT,
            _ => low,
        };
        Ok(ScanCursor { position, tag })
    }

    /// Replies with the cursor for the position `next`, which is 0 at the end of the scan.
    pub fn reply(&self, call: &mut Call<'_>, next: u64) {
        let cursor = match next {
            _ if next == 0 || self.tag == 0 => next,
            ..IS_SHIFTED => self.tag << TAG_SHIFT | next,
            _ => self.tag << TAG_SHIFT | IS_SHIFTED | next >> SHIFT,
        };
        call.reply_bulk(cursor.to_string().as_bytes());
    }
}
