//! The effect that identifies the values which `MIGRATE` has sent, so that a restore can pair the
//! source's deletion with the target's `RESTORE-ASKING`.
//!
//! ```text
//! DEL key...
//! PING "MIGRATED" + the checksum of each key's DUMP payload
//! ```
//!
//! Both are in one transaction. Members of any version and Valkey replicas ignore the `PING`.

const PREFIX: &[u8] = b"MIGRATED";

/// The CRC-64 at the end of a `DUMP` payload.
pub type Checksum = [u8; 8];

pub fn checksum_of(payload: &[u8]) -> Checksum {
    payload.last_chunk().copied().unwrap_or_default()
}

/// Returns the argument of the `PING`.
pub fn encode(checksums: &[Checksum]) -> Vec<u8> {
    [PREFIX, checksums.as_flattened()].concat()
}

/// Returns the checksums in an effect, or `None` for any other effect.
pub fn parse<'a>(argv: &[&'a [u8]]) -> Option<&'a [Checksum]> {
    let [b"PING", argument] = argv else {
        return None;
    };
    Some(argument.strip_prefix(PREFIX)?.as_chunks().0)
}
