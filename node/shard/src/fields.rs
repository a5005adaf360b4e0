//! The auxiliary RDB fields that store a shard's state in its snapshots.

use holdfast_ids::SlotRanges;

/// The auxiliary field with the shard's slot state, in hexadecimal.
pub const AUX_SLOTS: &str = "holdfast-shard-slots";
/// The auxiliary field with the position in the effect stream.
pub const AUX_POSITION: &str = "holdfast-position";

/// The auxiliary field with the format level in force, which a reader must support.
pub const AUX_LEVEL: &str = "holdfast-level";
/// The auxiliary field with the last log entry whose writes are in the file. This can be later than
/// the entry after which log replay starts, because replay must reread all parts of an unfinished
/// large write. See [`crate::unit`].
pub const AUX_CONTAINS: &str = "holdfast-contains";

/// The auxiliary field with the slots that were emptied while the file was being written. Their
/// keys are in the file and must be deleted after loading.
pub const AUX_EMPTIED: &str = "holdfast-emptied-slots";
/// Present if a snapshot has lost keys. It is then a key file, even without segments.
pub const AUX_LOST: &str = "holdfast-lost";

/// The auxiliary field with the sender's total number of keys, in a file that holds only the keys
/// that another member requested.
pub const AUX_KEY_COUNT: &str = "holdfast-key-count";
/// In such a file, the name of a key whose cold value the sender cannot read. It can be repeated.
pub const AUX_UNREADABLE: &str = "holdfast-unreadable";

/// The auxiliary field with the [settings](crate::settings), in hexadecimal.
pub const AUX_SETTINGS: &str = "holdfast-settings";
/// The auxiliary field with the shard's [`Pairing`](holdfast_standby::Pairing), in hexadecimal.
pub const AUX_PAIRING: &str = "holdfast-pairing";

/// Formats slot ranges like `0-5 7-7`.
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

/// Encodes bytes as hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    base16ct::lower::encode_string(bytes)
}

/// Decodes the output of [`to_hex`].
pub fn from_hex(text: &[u8]) -> Option<Vec<u8>> {
    base16ct::mixed::decode_vec(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_round_trip() {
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
    fn malformed_fields_are_rejected() {
        for text in ["5", "5-", "x-7", "7-5", "0-16384"] {
            assert_eq!(ranges_from_text(text.as_bytes()), None, "{text}");
        }
        for text in ["a", "abc", "0x"] {
            assert_eq!(from_hex(text.as_bytes()), None, "{text}");
        }
    }
}
