//! The replication backlog: the most recent bytes of the replication stream.
//!
//! The bytes are stored in fixed-size blocks, so that trimming frees memory and growing never moves
//! existing data.

use crate::account::{Account, Charge};
use std::collections::VecDeque;

/// Size of a block.
const BLOCK_BYTES: usize = 64 << 10;
/// Maximum number of blocks freed per call, in addition to as many as were added since the last
/// call. Takes about 100 µs.
const FREE_BATCH_BLOCKS: usize = 64;

/// A window of the replication stream, addressed by stream offset.
#[derive(Debug)]
pub(crate) struct Backlog {
    /// All blocks except the last are full.
    blocks: VecDeque<Vec<u8>>,
    /// Stream offset of the start of the first block.
    base: u64,
    start: u64,
    end: u64,
    /// Blocks added since the last call to `free_some`.
    added: usize,
    /// The size at the last trim. As in Valkey, this much counts against `maxmemory`.
    most: usize,
    /// Covers the memory beyond `most`.
    charge: Charge,
}

impl Backlog {
    /// Creates an empty backlog at stream offset `at`.
    pub fn new(at: u64, account: &Account) -> Self {
        Backlog {
            blocks: VecDeque::new(),
            base: at,
            start: at,
            end: at,
            added: 0,
            most: 0,
            charge: account.charge(0),
        }
    }

    /// Charges a part of the stream that waits to enter the backlog.
    pub fn charge_beside(&self, bytes: usize) -> Charge {
        self.charge.another(bytes)
    }

    /// Returns the offset of the first available byte.
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Returns the offset just past the last byte.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn len(&self) -> usize {
        (self.end - self.start) as usize
    }

    /// Appends bytes. The next [`Backlog::trim`] charges them.
    pub fn push(&mut self, mut bytes: &[u8]) {
        self.end += bytes.len() as u64;
        while !bytes.is_empty() {
            let is_full = |last: &Vec<u8>| last.len() == BLOCK_BYTES;
            if self.blocks.back().is_none_or(is_full) {
                self.added += 1;
                self.blocks.push_back(Vec::with_capacity(BLOCK_BYTES));
            }
            let Some(last) = self.blocks.back_mut() else {
                return;
            };
            let (fits, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - last.len()));
            last.extend_from_slice(fits);
            bytes = rest;
        }
    }

    /// Trims the backlog to its last `most` bytes, but keeps everything from offset `needed`
    /// onward.
    pub fn trim(&mut self, most: usize, needed: Option<u64>) {
        let from = self.end.saturating_sub(most as u64);
        let from = needed.map_or(from, |needed| from.min(needed));
        (self.start, self.most) = (self.start.max(from), most);
        self.free_some();
    }

    /// Frees a bounded number of fully trimmed blocks.
    pub fn free_some(&mut self) {
        for _ in 0..FREE_BATCH_BLOCKS + std::mem::take(&mut self.added) {
            let next = self.base + BLOCK_BYTES as u64;
            if self.blocks.len() < 2 || next > self.start {
                break;
            }
            self.blocks.pop_front();
            self.base = next;
        }
        (self.charge).resize(self.blocks.len() * BLOCK_BYTES - self.len().min(self.most));
    }

    /// Appends the bytes in `from..upto` to `out`. The range must be within the backlog.
    pub fn copy(&self, from: u64, upto: u64, out: &mut Vec<u8>) {
        let at = (from - self.base) as usize;
        let mut left = (upto - from) as usize;
        out.reserve(left);
        let mut skip = at % BLOCK_BYTES;
        for block in self.blocks.range(at / BLOCK_BYTES..) {
            let end = block.len().min(skip + left);
            out.extend_from_slice(&block[skip..end]);
            left -= end - skip;
            skip = 0;
            if left == 0 {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_keeps_needed_bytes() {
        let mut b = Backlog::new(100, &Account::default());
        b.push(b"abcdef");
        assert_eq!((b.start(), b.end(), b.len()), (100, 106, 6));
        b.trim(3, Some(101));
        assert_eq!(b.start(), 101);
        b.trim(3, None);
        assert_eq!(b.start(), 103);
        b.push(b"ghi");
        let mut out = Vec::new();
        b.copy(104, 109, &mut out);
        assert_eq!(out, b"efghi");
        out.clear();
        b.copy(109, 109, &mut out);
        assert!(out.is_empty());
        b.copy(103, 105, &mut out);
        b.copy(107, 107, &mut out);
        b.copy(108, 109, &mut out);
        assert_eq!(out, b"dei");
    }

    /// The backlog's blocks must read as one contiguous buffer when chunks of various lengths are
    /// pushed, with a trim after each.
    #[test]
    fn blocks_read_as_one_contiguous_buffer() {
        const AT: u64 = 7;
        let all: Vec<u8> = (0..6 * BLOCK_BYTES).map(|i| (i % 251) as u8).collect();
        let mut b = Backlog::new(AT, &Account::default());
        let mut done = 0;
        for len in [1, BLOCK_BYTES - 1, BLOCK_BYTES, 3, 2 * BLOCK_BYTES + 5, 100] {
            b.push(&all[done..done + len]);
            done += len;
            b.trim(BLOCK_BYTES + 10, Some(AT + done as u64 / 2));
            let mut out = Vec::new();
            b.copy(b.start(), b.end(), &mut out);
            assert!(out == all[done - b.len()..done], "behind {done}");
            out.clear();
            b.copy(b.end() - 1, b.end(), &mut out);
            assert_eq!(out, all[done - 1..done]);
            out.clear();
            b.copy(b.end(), b.end(), &mut out);
            assert!(out.is_empty());
        }
    }

    #[test]
    fn trimmed_blocks_are_freed_incrementally() {
        let mut b = Backlog::new(0, &Account::default());
        let count = 3 * FREE_BATCH_BLOCKS;
        b.push(&vec![0; count * BLOCK_BYTES]);
        b.trim(0, Some(0));
        assert_eq!(b.blocks.len(), count);
        b.trim(10, None);
        assert_eq!((b.len(), b.blocks.len()), (10, count - FREE_BATCH_BLOCKS));
        b.free_some();
        b.free_some();
        assert_eq!(b.blocks.len(), 1);
        let mut out = Vec::new();
        b.copy(b.start(), b.end(), &mut out);
        assert_eq!(out.len(), 10);
    }
}
