//! Names that are not hexadecimal. Valkey draws hexadecimal ones, but takes all lower-case letters,
//! and so a `nodes.conf` written by hand can have them.
//!
//! Such a name does not fit into 20 bytes. Its id is [`MARK`] and a digest of it, the same on every
//! node, and the process remembers how it is spelled.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::ID_TEXT_LEN;

/// How such an id begins. No other id makes anybody look at [`KNOWN`], but one in four billion.
const MARK: [u8; 4] = [0xff, 0xff, 0xff, 0xfe];

/// Enough for the nodes and the shards of the largest cluster. Further names are refused.
const MAX_KNOWN: usize = 4096;

static KNOWN: Mutex<BTreeMap<[u8; 20], [u8; ID_TEXT_LEN]>> = Mutex::new(BTreeMap::new());

/// The id of a name of 40 digits and lower-case letters.
pub(crate) fn id_of(name: &[u8]) -> Option<[u8; 20]> {
    let name: [u8; ID_TEXT_LEN] = name.try_into().ok()?;
    if !name.iter().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'z')) {
        return None;
    }
    let mut id = [0; 20];
    id[..4].copy_from_slice(&MARK);
    id[4..].copy_from_slice(&digest(&name).to_be_bytes());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if known.len() < MAX_KNOWN {
        known.entry(id).or_insert(name);
    }
    (known.get(&id) == Some(&name)).then_some(id)
}

/// The name that [`id_of`] has made this id of.
pub(crate) fn name_of(id: &[u8; 20]) -> Option<[u8; ID_TEXT_LEN]> {
    if !id.starts_with(&MARK) {
        return None;
    }
    let known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    known.get(id).copied()
}

/// FNV-1a of 128 bits. Logs hold these ids, so it never changes.
fn digest(name: &[u8]) -> u128 {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = (1 << 88) + 0x13b;
    let step = |sum: u128, byte: &u8| (sum ^ u128::from(*byte)).wrapping_mul(PRIME);
    name.iter().fold(BASIS, step)
}
