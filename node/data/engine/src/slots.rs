//! Maps keys to hash slots.

use std::sync::OnceLock;

use holdfast_ids::{SLOTS, SlotSet};

const CRC16: [u16; 256] = {
    let mut table = [0u16; 256];
    let mut i = 0;
    while i < 256 {
        let mut crc = (i as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 != 0 {
                crc << 1 ^ 0x1021
            } else {
                crc << 1
            };
            bit += 1;
        }
        table[i] = crc;
        i += 1;
    }
    table
};

/// Computes CRC-16/XMODEM, the key hash of the cluster specification.
#[inline]
pub fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, b| {
        crc << 8 ^ CRC16[usize::from((crc >> 8) as u8 ^ b)]
    })
}

/// Returns the slot of a key. If the first `{…}` in the key is non-empty, only that hash tag is
/// hashed.
#[inline]
pub fn key_slot(key: &[u8]) -> u16 {
    let tag = key.iter().position(|b| *b == b'{').and_then(|open| {
        let rest = key.get(open + 1..)?;
        let close = rest.iter().position(|b| *b == b'}')?;
        rest.get(..close).filter(|tag| !tag.is_empty())
    });
    crc16(tag.unwrap_or(key)) & (SLOTS - 1)
}

/// Returns the shortest alphanumeric string that hashes to `slot`. Ties are broken in the order
/// digits, lowercase, uppercase.
pub fn slot_tag(slot: u16) -> &'static str {
    static TAGS: OnceLock<Vec<String>> = OnceLock::new();
    let tags = TAGS.get_or_init(|| {
        let letters = || (b'0'..=b'9').chain(b'a'..=b'z').chain(b'A'..=b'Z');
        let mut tags = vec![String::new(); usize::from(SLOTS)];
        let mut missing = tags.len();
        let mut shorter: Vec<String> = vec![String::new()];
        while missing > 0 {
            let mut longer = Vec::new();
            'all: for start in &shorter {
                for letter in letters() {
                    let text = format!("{start}{}", char::from(letter));
                    let tag = &mut tags[usize::from(crc16(text.as_bytes()) & (SLOTS - 1))];
                    if tag.is_empty() {
                        tag.clone_from(&text);
                        missing -= 1;
                        if missing == 0 {
                            break 'all;
                        }
                    }
                    longer.push(text);
                }
            }
            shorter = longer;
        }
        tags
    });
    tags.get(usize::from(slot)).map_or("", |tag| tag)
}

/// The slots that a snapshot covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotFilter {
    All,
    /// Only these slots. In a standalone engine, every key is in slot 0.
    Only(SlotSet),
}

impl SlotFilter {
    /// Returns whether the filter includes `slot`.
    #[inline]
    pub fn contains(&self, slot: u16) -> bool {
        match self {
            SlotFilter::All => true,
            SlotFilter::Only(set) => set.contains(slot),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_slots_match_the_specification() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        for (key, slot) in [
            ("foo", 12182),
            ("{foo}bar", 12182),
            ("a{foo}b{bar}", 12182),
            ("", 0),
            ("somekey", 11058),
        ] {
            assert_eq!(key_slot(key.as_bytes()), slot, "{key}");
        }
        assert_eq!(key_slot(b"foo{}bar"), crc16(b"foo{}bar") & 16383);
        assert_eq!(key_slot(b"foo{bar"), crc16(b"foo{bar") & 16383);
        assert_eq!(key_slot(b"foo{{bar}}zap"), crc16(b"{bar") & 16383);
    }

    #[test]
    fn tags() {
        for (slot, tag) in [
            (0, "06S"),
            (1, "Qi"),
            (2, "5L5"),
            (8192, "8YG"),
            (16000, "he"),
        ] {
            assert_eq!(slot_tag(slot), tag);
        }
        assert!((0..SLOTS).all(|slot| key_slot(slot_tag(slot).as_bytes()) == slot));
    }
}
