//! What a shard's snapshot says beside keys, in auxiliary fields of the RDB format.

use holdfast_ids::SlotRanges;

/// Auxiliary field: the shard's slots, in hexadecimal.
pub const AUX_SLOTS: &str = "holdfast-shard-slots";
/// Auxiliary field: the position of the effect stream.
pub const AUX_POSITION: &str = "holdfast-position";

/// Auxiliary field: the format level in force, which whoever reads the file must know.
pub const AUX_LEVEL: &str = "holdfast-level";
/// Auxiliary field: the file has the data up to this entry, and not only up to the one that it covers.
pub const AUX_CONTAINS: &str = "holdfast-contains";

/// Auxiliary field: slots whose keys are in the file and must go, since they went while it was being written.
pub const AUX_EMPTIED: &str = "holdfast-emptied-slots";

/// Slots as text: `0-5 7-7`.
pub fn ranges_to_text(slots: &SlotRanges) -> String {
    let ranges = slots.ranges().iter();
    let texts: Vec<String> = ranges
        .map(|(first, last)| format!("{first}-{last}"))
        .collect();
    texts.join(" ")
}

pub fn ranges_from_text(text: &[u8]) -> Option<SlotRanges> {
    let range = |range: &str| {
        let (first, last) = range.split_once('-')?;
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    let ranges = std::str::from_utf8(text)
        .ok()?
        .split_whitespace()
        .map(range);
    let ranges: Vec<(u16, u16)> = ranges.collect::<Option<_>>()?;
    match ranges.is_empty() {
        true => Some(SlotRanges::default()),
        false => SlotRanges::new(&ranges).ok(),
    }
}

/// Bytes as hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes
        .iter()
        .fold(String::with_capacity(bytes.len() * 2), |mut out, byte| {
            // Writing to a string does not fail.
            let _ = write!(out, "{byte:02x}");
            out
        })
}

/// Reads [`to_hex`].
pub fn from_hex(text: &[u8]) -> Option<Vec<u8>> {
    let (pairs, rest) = text.as_chunks::<2>();
    let digit = |c: u8| (c as char).to_digit(16).map(|d| d as u8);
    let byte = |[high, low]: &[u8; 2]| Some(digit(*high)? << 4 | digit(*low)?);
    if rest.is_empty() {
        pairs.iter().map(byte).collect()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_can_be_read() {
        for ranges in [&[][..], &[(7, 7)], &[(0, 5), (7, 7), (100, 16383)]] {
            let slots = SlotRanges::new(ranges).unwrap_or_default();
            let text = ranges_to_text(&slots);
            assert_eq!(ranges_from_text(text.as_bytes()), Some(slots), "{text}");
        }
        for bytes in [&[][..], &[0, 1, 0xab, 0xff]] {
            assert_eq!(from_hex(to_hex(bytes).as_bytes()).as_deref(), Some(bytes));
        }
    }

    #[test]
    fn what_is_damaged_is_not_read() {
        for text in ["5", "5-", "x-7", "7-5", "0-16384"] {
            assert_eq!(ranges_from_text(text.as_bytes()), None, "{text}");
        }
        for text in ["a", "abc", "0x"] {
            assert_eq!(from_hex(text.as_bytes()), None, "{text}");
        }
    }
}
