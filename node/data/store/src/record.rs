//! The format of a segment, which is a sequence of records without padding.
//!
//! ```text
//! | key length | payload length | body checksum | header checksum | key | payload |
//! 0            4                8               12                16
//! ```
//!
//! Numbers are little-endian, and checksums are CRC-32C. The body is the key and the payload, which
//! [`holdfast_rdb::record`] defines. A payload is never empty, so zeros are not a record.
//!
//! The header checksum covers the segment's ID (16 bytes), the record's offset (4 bytes) and the
//! first three fields. A record is thus valid only where it was written, and a reader can find the
//! next record after damage in linear time.

use crc32c::{crc32c, crc32c_append};

pub const HEADER_BYTES: usize = 16;

const KEY_LEN: usize = 0;
const PAYLOAD_LEN: usize = 4;
const BODY_CHECKSUM: usize = 8;
const HEADER_CHECKSUM: usize = 12;

fn get(header: &[u8], field: usize) -> u32 {
    u32::from_le_bytes(*header[field..].first_chunk().expect("a whole header"))
}

fn set(header: &mut [u8], field: usize, value: u32) {
    header[field..field + 4].copy_from_slice(&value.to_le_bytes());
}

fn declared_len(header: &[u8]) -> u64 {
    HEADER_BYTES as u64 + u64::from(get(header, KEY_LEN)) + u64::from(get(header, PAYLOAD_LEN))
}

fn header_checksum(segment: u128, offset: u32, header: &[u8]) -> u32 {
    let mut covered = [0; 32];
    covered[..16].copy_from_slice(&segment.to_le_bytes());
    covered[16..20].copy_from_slice(&offset.to_le_bytes());
    covered[20..].copy_from_slice(&header[..HEADER_CHECKSUM]);
    crc32c(&covered)
}

/// Returns the length of the record with which `bytes` starts, if its header is intact.
pub(crate) fn verified_len(segment: u128, offset: u32, bytes: &[u8]) -> Option<u32> {
    let header = bytes.get(..HEADER_BYTES)?;
    let len = u32::try_from(declared_len(header)).ok()?;
    let is_intact = get(header, PAYLOAD_LEN) > 0
        && get(header, HEADER_CHECKSUM) == header_checksum(segment, offset, header);
    is_intact.then_some(len)
}

/// Returns the key and the payload, if `record` is exactly the record that was written at `offset`.
pub fn parse(segment: u128, offset: u32, record: &[u8]) -> Option<(&[u8], &[u8])> {
    let len = verified_len(segment, offset, record)?;
    let body = &record[HEADER_BYTES..];
    let is_intact = len as usize == record.len() && crc32c(body) == get(record, BODY_CHECKSUM);
    is_intact.then(|| body.split_at(get(record, KEY_LEN) as usize))
}

/// Appends a record without checksums, and returns its length. Its payload is what `encode`
/// appends, followed by `tail_len` bytes that the caller keeps.
pub(crate) fn draft(
    key: &[u8],
    encode: impl FnOnce(&mut Vec<u8>),
    tail_len: usize,
    out: &mut Vec<u8>,
) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    out.extend_from_slice(key);
    encode(out);
    let record = &mut out[start..];
    let len = record.len() + tail_len;
    set(record, KEY_LEN, key.len() as u32);
    set(record, PAYLOAD_LEN, (len - HEADER_BYTES - key.len()) as u32);
    len
}

/// Sets the checksums of `drafts`, which start at `offset`. The last of them ends with `tail`.
pub(crate) fn add_checksums(segment: u128, offset: u32, drafts: &mut [u8], tail: &[u8]) {
    let mut start = 0;
    while start < drafts.len() {
        let rest = &mut drafts[start..];
        let len = declared_len(rest) as usize;
        let body = match rest.get(HEADER_BYTES..len) {
            Some(body) => crc32c(body),
            None => crc32c_append(crc32c(&rest[HEADER_BYTES..]), tail),
        };
        set(rest, BODY_CHECKSUM, body);
        let header = header_checksum(segment, offset + start as u32, rest);
        set(rest, HEADER_CHECKSUM, header);
        start += len;
    }
}

/// Appends a record to a segment in memory.
pub fn append(segment: u128, key: &[u8], payload: &[u8], file: &mut Vec<u8>) {
    let start = file.len();
    draft(key, |out| out.extend_from_slice(payload), 0, file);
    add_checksums(segment, start as u32, &mut file[start..], &[]);
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8] = b"\x03\0\0\0\x05\0\0\0\x44\x89\0\xe8\x0b\xa2\xf0\xbdkeyvalue";

    #[test]
    fn the_format_is_frozen() {
        let mut file = vec![0; 3];
        append(7, b"key", b"value", &mut file);
        assert_eq!(&file[3..], GOLDEN);
        assert_eq!(parse(7, 3, GOLDEN), Some((&b"key"[..], &b"value"[..])));
    }

    #[test]
    fn a_moved_or_truncated_record_is_rejected() {
        assert_eq!(parse(8, 3, GOLDEN), None);
        assert_eq!(parse(7, 4, GOLDEN), None);
        assert!((0..GOLDEN.len()).all(|len| parse(7, 3, &GOLDEN[..len]).is_none()));
    }
}
