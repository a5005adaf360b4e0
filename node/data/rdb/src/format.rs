//! The constants, checksum and versions of the RDB format.

use std::ops::RangeInclusive;

use crc_fast::{CrcAlgorithm, Digest};

/// The auxiliary field that holds one search definition. Other servers ignore it.
pub(crate) const AUX_SEARCH: &str = "holdfast-search";

/// Opcodes, which can appear in place of a value's type byte.
pub(crate) mod op {
    /// The records of key files. They are far from the numbers that other servers assign next.
    pub const SEGMENT: u8 = 160;
    pub const LOCATION: u8 = 161;
    pub const HASH_TEMPLATE: u8 = 242;
    pub const SLOT_IMPORT: u8 = 243;
    /// The meaning of 243 in Redis's versions: module metadata of the next key.
    pub const KEY_METADATA: u8 = 243;
    pub const SLOT_INFO: u8 = 244;
    pub const FUNCTION2: u8 = 245;
    pub const FUNCTION_PRE_GA: u8 = 246;
    pub const MODULE_AUX: u8 = 247;
    pub const IDLE: u8 = 248;
    pub const FREQ: u8 = 249;
    pub const AUX: u8 = 250;
    pub const RESIZEDB: u8 = 251;
    pub const EXPIRETIME_MS: u8 = 252;
    pub const EXPIRETIME: u8 = 253;
    pub const SELECTDB: u8 = 254;
    pub const EOF: u8 = 255;
}

pub(crate) mod kind {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const ZSET: u8 = 3;
    pub const HASH: u8 = 4;
    pub const ZSET_2: u8 = 5;
    pub const MODULE_PRE_GA: u8 = 6;
    pub const MODULE_2: u8 = 7;
    pub const HASH_ZIPMAP: u8 = 9;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const SET_INTSET: u8 = 11;
    pub const ZSET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const LIST_QUICKLIST: u8 = 14;
    pub const STREAM_LISTPACKS: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const ZSET_LISTPACK: u8 = 17;
    pub const LIST_QUICKLIST_2: u8 = 18;
    pub const STREAM_LISTPACKS_2: u8 = 19;
    pub const SET_LISTPACK: u8 = 20;
    pub const STREAM_LISTPACKS_3: u8 = 21;
    pub const HASH_2: u8 = 22;
    pub const PATH_HASH: u8 = 23;
    pub const HASH_METADATA: u8 = 24;
    pub const HASH_LISTPACK_EX: u8 = 25;
    pub const STREAM_LISTPACKS_4: u8 = 26;
    pub const STREAM_LISTPACKS_5: u8 = 27;
    pub const ARRAY: u8 = 28;
    pub const HASH_TEMPLATE_LISTPACK: u8 = 29;
    pub const HASH_TEMPLATE_LISTPACK_REF: u8 = 30;
    pub const HASH_TEMPLATE: u8 = 31;
    pub const HASH_TEMPLATE_REF: u8 = 32;

    pub fn has_template(kind: u8) -> bool {
        (HASH_TEMPLATE_LISTPACK..=HASH_TEMPLATE_REF).contains(&kind)
    }
}

/// The container types of a `LIST_QUICKLIST_2` node.
pub(crate) mod container {
    pub const PLAIN: u64 = 1;
    pub const PACKED: u64 = 2;
}

/// The checksum of RDB files and `DUMP` payloads: the "Jones" CRC-64.
const JONES: CrcAlgorithm = CrcAlgorithm::Crc64Redis;

/// An incrementally computed checksum.
#[derive(Clone)]
pub struct Checksum(Box<Digest>);

impl std::fmt::Debug for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.value())
    }
}

impl Default for Checksum {
    fn default() -> Self {
        Checksum::new()
    }
}

impl Checksum {
    pub fn new() -> Self {
        Checksum(Box::new(Digest::new(JONES)))
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn value(&self) -> u64 {
        self.0.finalize()
    }
}

/// Returns the "Jones" CRC-64 of `bytes`, as used by RDB files and `DUMP`.
pub fn crc64(bytes: &[u8]) -> u64 {
    crc_fast::checksum(JONES, bytes)
}

/// The RDB version in which a file or payload is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RdbVersion {
    /// Version 10, with magic `REDIS`. Readable by Redis 7.0 and later. Does not store the active
    /// time of stream consumers.
    V10,
    /// Version 11, with magic `REDIS`. Readable by Redis 7.2 and by Valkey 7.2 and later.
    #[default]
    V11,
    /// Version 12, with magic `REDIS`. Readable by Redis 7.4 and later, but not by Valkey. Stores
    /// expiring hash fields in Redis's format.
    V12,
    /// Version 14, with magic `REDIS`. Readable by Redis 8.8 and later. Adds its format for streams.
    V14,
    /// Version 80, with magic `VALKEY`. Readable by Valkey 9.0 and later.
    V80,
}

impl RdbVersion {
    pub fn number(self) -> u16 {
        match self {
            RdbVersion::V10 => 10,
            RdbVersion::V11 => 11,
            RdbVersion::V12 => 12,
            RdbVersion::V14 => 14,
            RdbVersion::V80 => 80,
        }
    }

    /// Returns the nine-byte file header.
    pub fn magic(self) -> &'static [u8; 9] {
        match self {
            RdbVersion::V10 => b"REDIS0010",
            RdbVersion::V11 => b"REDIS0011",
            RdbVersion::V12 => b"REDIS0012",
            RdbVersion::V14 => b"REDIS0014",
            RdbVersion::V80 => b"VALKEY080",
        }
    }
}

/// The version numbers that belong to Redis since it diverged from Valkey.
pub(crate) const REDIS_VERSIONS: RangeInclusive<u32> = 12..=79;

/// The newest supported version of Redis, which Redis 8.10 writes.
const NEWEST_REDIS_VERSION: u32 = 15;

/// The newest version that Holdfast writes. The next one, of Valkey 9.2, only adds path hashes.
pub(crate) const NEWEST_VERSION: u32 = 80;

/// Types and opcodes whose meaning differs between Redis and Valkey.
pub(crate) const DIVERGED_TYPES: RangeInclusive<u8> = 22..=243;

/// Returns `true` if files and payloads of `version` load without `rdb-version-check relaxed`.
pub fn is_known_version(version: u32) -> bool {
    matches!(version, 1..=NEWEST_REDIS_VERSION | NEWEST_VERSION | 81)
}

/// Returns `true` if `version` can be read. With `relaxed`, unknown versions are attempted and fail
/// only on unknown content.
pub(crate) fn readable(version: u32, relaxed: bool) -> bool {
    is_known_version(version) || relaxed && version >= 1
}

/// Returns `true` if `kind` has the same meaning in `version` as in the decoder.
pub(crate) fn is_decodable(kind: u8, version: u32) -> bool {
    match kind {
        0..=7 | 9..=21 => true,
        kind::HASH_2 => version >= NEWEST_VERSION,
        kind::HASH_METADATA | kind::HASH_LISTPACK_EX => REDIS_VERSIONS.contains(&version),
        kind::STREAM_LISTPACKS_4 | kind::STREAM_LISTPACKS_5 => {
            version >= 13 && REDIS_VERSIONS.contains(&version)
        }
        _ => kind::has_template(kind) && version >= 15 && REDIS_VERSIONS.contains(&version),
    }
}

/// Describes a type that is not decodable. Returns `None` if `kind` may be an opcode or damage.
pub(crate) fn unsupported_type(kind: u8, version: u32) -> Option<String> {
    let name = match (kind, version) {
        (22 | 23, 12..=79) => "hash of a Redis 7.4 release candidate",
        (kind::ARRAY, 14..=79) => "array",
        (kind::PATH_HASH, 81..) => "path hash",
        (22..64, 15..=79 | 81..) => return Some(format!("{kind} of RDB version {version}")),
        _ => return None,
    };
    Some(name.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The SIMD implementation takes different paths depending on length and alignment.
    #[test]
    fn the_checksum_matches_a_table_driven_one() {
        let table = crc::Crc::<u64>::new(&crc::CRC_64_REDIS);
        let bytes: Vec<u8> = (0..3000u32).map(|n| (n * n / 7) as u8).collect();
        for split in 0..bytes.len() {
            let (head, tail) = bytes.split_at(split);
            assert_eq!(crc64(tail), table.checksum(tail));
            let mut sum = Checksum::new();
            sum.update(head);
            sum.update(tail);
            assert_eq!(sum.value(), crc64(&bytes));
        }
    }

    #[test]
    fn the_checksum_is_valkeys() {
        assert_eq!(crc64(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        let mut c = Checksum::new();
        c.update(b"12345");
        c.update(b"6789");
        assert_eq!(c.value(), crc64(b"123456789"));
    }
}
