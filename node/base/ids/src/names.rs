//! Ids of 20 bytes, written as 40 hexadecimal digits as on Valkey's cluster bus and in
//! `CLUSTER NODES`. Node and shard ids may also have non-hexadecimal names (see
//! [`crate::spellings`]).

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use crate::spellings;

/// The length of an id's text form, in bytes.
pub const ID_TEXT_LEN: usize = 40;

/// The error for a malformed id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an id is 40 hexadecimal digits")]
pub struct BadId;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $read:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
        pub struct $name(pub [u8; 20]);

        impl $name {
            /// Parses the text form. Returns `None` if it is malformed.
            pub fn parse(text: &[u8]) -> Option<Self> {
                $read(text).map($name)
            }

            /// Creates an id from a slice, which must be exactly 20 bytes long.
            pub fn from_slice(bytes: &[u8]) -> Result<Self, BadId> {
                bytes.try_into().map($name).map_err(|_| BadId)
            }

            /// Returns the 40-character lowercase text form.
            pub fn text(&self) -> [u8; ID_TEXT_LEN] {
                spellings::name_of(&self.0).unwrap_or_else(|| text_of(&self.0))
            }
        }

        impl Ord for $name {
            /// Equivalent to comparing bytes, but uses integers for speed: openraft compares ids on
            /// every access to its state.
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                as_numbers(&self.0).cmp(&as_numbers(&other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(std::str::from_utf8(&self.text()).unwrap_or_default())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = BadId;

            fn from_str(text: &str) -> Result<Self, BadId> {
                Self::parse(text.as_bytes()).ok_or(BadId)
            }
        }
    };
}

id! {
    /// A node's name in the cluster. Chosen at random on first start and stored in `nodes.conf`.
    NodeId, bytes_of_name
}
id! {
    /// Identifies a member of a shard's Raft group. Chosen at random when a node joins, and never
    /// reused. A node that loses its vote and log also loses this id, and rejoins as a new member.
    MemberId, bytes_of
}
id! {
    /// Identifies a shard (a primary and its replicas) and also its Raft group.
    ShardId, bytes_of_name
}
id! {
    /// Identifies one attempt to migrate slots. Chosen at random by the source and never reused, so
    /// a retry for the same slots is a new job. The protocol relies on this to discard old state
    /// safely.
    JobId, bytes_of
}

impl ShardId {
    /// A sentinel value that identifies no shard.
    pub const NONE: ShardId = ShardId([0; 20]);
}

#[inline]
fn as_numbers(id: &[u8; 20]) -> (u128, u32) {
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p, rest @ ..] = *id;
    let head = [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p];
    (u128::from_be_bytes(head), u32::from_be_bytes(rest))
}

fn bytes_of_name(text: &[u8]) -> Option<[u8; 20]> {
    bytes_of(text).or_else(|| spellings::id_of(text))
}

fn bytes_of(text: &[u8]) -> Option<[u8; 20]> {
    let text: &[u8; ID_TEXT_LEN] = text.try_into().ok()?;
    let digit = |c: u8| match c {
        b'0'..=b'9' => Some(c - b'0'),
        b'a'..=b'f' => Some(c - b'a' + 10),
        _ => None,
    };
    let mut id = [0; 20];
    for (byte, pair) in id.iter_mut().zip(text.as_chunks::<2>().0) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(id)
}

fn text_of(id: &[u8; 20]) -> [u8; ID_TEXT_LEN] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = [0; ID_TEXT_LEN];
    for (pair, byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(id) {
        pair[0] = DIGITS[usize::from(byte >> 4)];
        pair[1] = DIGITS[usize::from(byte & 15)];
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_and_back() {
        let text = "00010203040506070809abcdefabcdef10111213";
        let id: MemberId = text.parse().unwrap();
        assert_eq!(id.to_string(), text);
        assert_eq!(id.0[10], 0xab);
        for bad in [
            "",
            "0001",
            &text[1..],
            &format!("{text}0"),
            &text.replace('a', "-"),
            &text.to_uppercase(),
        ] {
            assert_eq!(bad.parse::<ShardId>(), Err(BadId), "{bad}");
        }
    }

    #[test]
    fn names_may_be_non_hexadecimal() {
        let names = ["primary1", "primary2"].map(|name| name.repeat(5));
        let ids = names.each_ref().map(|name| name.parse::<NodeId>().unwrap());
        assert_ne!(ids[0], ids[1]);
        assert_eq!(ids.map(|id| id.to_string()), names);
        // The id of a non-hexadecimal name is a digest of that name. Logs store the id's raw bytes,
        // and a node that knows only those prints them in hexadecimal. Both forms must map back to
        // the same id.
        assert_eq!(NodeId::from_slice(&ids[0].0).unwrap().to_string(), names[0]);
        assert_eq!(NodeId::parse(&text_of(&ids[0].0)), Some(ids[0]));
        assert_eq!(names[0].parse::<MemberId>(), Err(BadId));
    }

    #[test]
    fn id_order_matches_text_order() {
        let ids = [[0; 20], [1; 20], [0x7f; 20], [0x80; 20], [0xff; 20]].map(NodeId);
        let mut last_differs = ids[1];
        last_differs.0[19] += 1;
        assert!(ids.is_sorted() && ids[1] < last_differs && last_differs < ids[2]);
        assert!(ids.map(|id| id.text()).is_sorted());
    }
}
