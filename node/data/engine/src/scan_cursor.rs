//! The cursor of the `SCAN` family, as clients see it.
//!
//! A source and its standby hash with different seeds, so a position is valid only at the site that
//! returned it. While a shard is paired, one bit of the cursor names that site. The other site
//! restarts the scan, which can repeat elements but misses none.

use crate::call::{Call, CmdError};
use crate::types::record_table::CURSOR_SHIFT;

/// Above all positions, and within the 53 bits of a JavaScript number.
const SITE_BIT: u64 = 1 << (u64::BITS - CURSOR_SHIFT);
const _: () = assert!(SITE_BIT < 1 << 53);

#[derive(Clone, Copy, Debug)]
pub struct ScanCursor {
    /// Where the scan continues.
    pub position: u64,
    /// The value of [`SITE_BIT`] at this site.
    mark: u64,
}

impl ScanCursor {
    /// Parses argument `index`. `site` is [`cursor_site`](crate::EngineConfig::cursor_site).
    pub fn parse(call: &Call<'_>, index: usize, site: Option<bool>) -> Result<Self, CmdError> {
        let cursor: u64 = std::str::from_utf8(call.arg(index))
            .ok()
            .filter(|t| !t.is_empty() && t.bytes().all(|b| b.is_ascii_digit()))
            .and_then(|t| t.parse().ok())
            .ok_or(CmdError::Static("ERR invalid cursor"))?;
        let mark = if site == Some(true) { SITE_BIT } else { 0 };
        let is_foreign = site.is_some() && cursor & SITE_BIT != mark;
        let position = if is_foreign { 0 } else { cursor & !SITE_BIT };
        Ok(ScanCursor { position, mark })
    }

    /// Replies with the cursor for the position `next`, which is 0 at the end of the scan.
    pub fn reply(&self, call: &mut Call<'_>, next: u64) {
        let cursor = if next == 0 { 0 } else { next | self.mark };
        call.reply_bulk(cursor.to_string().as_bytes());
    }
}
