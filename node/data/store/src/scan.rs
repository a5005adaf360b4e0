//! Finds the intact records of a segment, in order. The caller performs the reads.

use bytes::Bytes;

use crate::record::{HEADER_BYTES, parse, verified_len};

/// A verified record.
#[derive(Debug, PartialEq, Eq)]
pub struct Scanned {
    pub offset: u32,
    pub key: Bytes,
    pub payload: Bytes,
}

#[derive(Debug)]
pub struct Scanner {
    segment: u128,
    len: u32,
    offset: u32,
    chunk_bytes: usize,
    /// The length of the record at `offset`, or 0 if it is unknown.
    record_bytes: usize,
    intact_bytes: u32,
}

impl Scanner {
    /// Scans a segment of `len` bytes. Only a record can make a read exceed `chunk_bytes`.
    pub fn new(segment: u128, len: u32, chunk_bytes: usize) -> Scanner {
        let chunk_bytes = chunk_bytes.max(HEADER_BYTES);
        Scanner {
            segment,
            len,
            offset: 0,
            chunk_bytes,
            record_bytes: 0,
            intact_bytes: 0,
        }
    }

    /// Returns the offset and the length of the next read, or `None` at the end.
    pub fn wanted(&self) -> Option<(u32, usize)> {
        let left = (self.len - self.offset) as usize;
        let len = self.chunk_bytes.max(self.record_bytes).min(left);
        (len > 0).then_some((self.offset, len))
    }

    /// Returns whether bytes were skipped or missing so far.
    pub fn is_damaged(&self) -> bool {
        self.intact_bytes < self.offset
    }

    /// Takes the result of the [wanted](Self::wanted) read. A short one ends the scan.
    pub fn feed(&mut self, chunk: &Bytes) -> Vec<Scanned> {
        let mut found = Vec::new();
        let wanted = self.wanted().map_or(0, |(_, len)| len);
        let is_last = chunk.len() < wanted || self.offset + wanted as u32 == self.len;
        let mut rest = &chunk[..chunk.len().min(wanted)];
        self.record_bytes = 0;
        while rest.len() >= HEADER_BYTES {
            let offset = self.offset;
            let len = verified_len(self.segment, offset, rest);
            // Without a valid header, the next record can start at any byte.
            let len = len.filter(|len| *len <= self.len - offset).unwrap_or(1);
            let Some((record, after)) = rest.split_at_checked(len as usize) else {
                self.record_bytes = len as usize;
                break;
            };
            if let Some((key, payload)) = parse(self.segment, offset, record) {
                let (key, payload) = (chunk.slice_ref(key), chunk.slice_ref(payload));
                found.push(Scanned {
                    offset,
                    key,
                    payload,
                });
                self.intact_bytes += len;
            }
            self.offset += len;
            rest = after;
        }
        if is_last {
            self.offset = self.len;
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::append;

    const RECORD_BYTES: usize = HEADER_BYTES + 1 + 20;
    const KEYS: &[u8] = b"abcd";

    #[track_caller]
    fn check(damage: impl FnOnce(&mut Vec<u8>), expected: &[u8]) {
        let mut file = Vec::new();
        for key in KEYS {
            append(1, &[*key], &[*key; 20], &mut file);
        }
        let len = file.len() as u32;
        damage(&mut file);
        let file = Bytes::from(file);
        for chunk_bytes in [0, 17, 60, 1000] {
            let (mut scanner, mut keys) = (Scanner::new(1, len, chunk_bytes), Vec::new());
            while let Some((offset, len)) = scanner.wanted() {
                let chunk = file.slice(offset as usize..file.len().min(offset as usize + len));
                keys.extend(scanner.feed(&chunk).iter().map(|it| it.key[0]));
            }
            assert_eq!(keys, expected);
            assert_eq!(scanner.is_damaged(), expected != KEYS);
        }
    }

    #[test]
    fn damage_costs_only_the_records_that_it_touches() {
        check(|_| {}, KEYS);
        check(|file| file[RECORD_BYTES..3 * RECORD_BYTES].fill(0), b"ad");
        for at in 0..KEYS.len() * RECORD_BYTES {
            let (before, rest) = KEYS.split_at(at / RECORD_BYTES);
            check(|file| file[at] ^= 4, &[before, &rest[1..]].concat());
            check(|file| file.truncate(at), before);
        }
    }
}
