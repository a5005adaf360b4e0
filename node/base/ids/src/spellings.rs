//! Support for node and shard names that are not hexadecimal. Valkey generates hexadecimal names
//! but accepts any lowercase letters, so a hand-written `nodes.conf` may contain them.
//!
//! Such a name does not fit into 20 bytes. Its id is [`MARK`] followed by a digest of the name,
//! which is the same on every node. A process-wide table maps the id back to the name.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::ID_TEXT_LEN;

/// The prefix of ids derived from a name. Only one random id in four billion has it, so other ids
/// almost never need a lookup in [`KNOWN`].
const MARK: [u8; 4] = [0xff, 0xff, 0xff, 0xfe];

/// The capacity of the name table, enough for the nodes and shards of the largest cluster. Further
/// names are rejected.
const MAX_KNOWN: usize = 4096;

static KNOWN: Mutex<BTreeMap<[u8; 20], [u8; ID_TEXT_LEN]>> = Mutex::new(BTreeMap::new());

/// Derives the id for a name of 40 digits and lowercase letters, and registers the name.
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

/// Returns the name from which [`id_of`] derived this id.
pub(crate) fn name_of(id: &[u8; 20]) -> Option<[u8; ID_TEXT_LEN]> {
    if !id.starts_with(&MARK) {
        return None;
    }
    let known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    known.get(id).copied()
}

/// 128-bit FNV-1a. These ids are stored in logs, so the function must never change.
fn digest(name: &[u8]) -> u128 {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = (1 << 88) + 0x13b;
    let step = |sum: u128, byte: &u8| (sum ^ u128::from(*byte)).wrapping_mul(PRIME);
    name.iter().fold(BASIS, step)
}
