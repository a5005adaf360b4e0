//! The effect that identifies the values which `MIGRATE` has sent, so that a restore can pair the
//! source's deletion with the target's `RESTORE-ASKING`.
//!
//! ```text
//! DEL key...
//! PING "MIGRATED" + a fingerprint for each key
//! ```
//!
//! Both are in one transaction. Members of any version and Valkey replicas ignore the `PING`.

const PREFIX: &[u8] = b"MIGRATED";

/// The CRC-64 at the end of a `DUMP` payload, XOR the database at the target, in little-endian order.
pub type Fingerprint = [u8; 8];

pub fn fingerprint(db: u16, payload: &[u8]) -> Fingerprint {
    let crc = u64::from_le_bytes(payload.last_chunk().copied().unwrap_or_default());
    (crc ^ u64::from(db)).to_le_bytes()
}

/// Returns the argument of the `PING`.
pub fn encode(fingerprints: &[Fingerprint]) -> Vec<u8> {
    [PREFIX, fingerprints.as_flattened()].concat()
}

/// Returns the fingerprints in an effect, or `None` for any other effect.
pub fn parse<'a>(argv: &[&'a [u8]]) -> Option<&'a [Fingerprint]> {
    let [b"PING", argument] = argv else {
        return None;
    };
    Some(argument.strip_prefix(PREFIX)?.as_chunks().0)
}
