//! Encodes the chunk of one large key in steps.
//!
//! The command is built in a single buffer, because the job's messages may be sent between any two.

use crate::account::{Account, Buffer};
use holdfast_engine::{KEYS_EFFECT, ValueRef};
use holdfast_rdb::KeyChunk;

/// A smaller value is encoded at once.
pub(super) const LONG_BYTES_MIN: usize = 256 << 10;
const STEP_BYTES: usize = 32 << 10;

#[derive(Debug)]
pub(super) struct LongKey {
    command: Buffer,
    header_len: usize,
}

fn header(chunk_len: usize) -> Vec<u8> {
    let (name_len, name) = (KEYS_EFFECT.len(), KEYS_EFFECT.escape_ascii());
    format!("*2\r\n${name_len}\r\n{name}\r\n${chunk_len}\r\n").into_bytes()
}

impl LongKey {
    /// `estimate` is the approximate size of the encoded value.
    pub fn new(account: &Account, estimate: usize) -> LongKey {
        let mut command = header(estimate);
        command.reserve_exact(estimate + estimate / 4);
        LongKey {
            header_len: command.len(),
            command: account.adopt(command),
        }
    }

    /// `from` is 0 at first, and then the result of the previous call until that is `None`.
    pub fn step(
        &mut self,
        (key, expire_at_ms, value): (&[u8], Option<u64>, ValueRef<'_>),
        from: usize,
    ) -> Option<usize> {
        let (mut chunk, mut next) = (KeyChunk::default(), Some(from));
        if from == 0 {
            chunk.push_head(key, expire_at_ms, value);
        }
        let end = chunk.len() + STEP_BYTES;
        while let Some(from) = next.filter(|_| chunk.len() < end) {
            next = chunk.push_piece(value, from);
        }
        self.command.extend_from_slice(chunk.as_bytes());
        next
    }

    pub fn bytes(&self) -> usize {
        self.command.len()
    }

    pub fn finish(self) -> Buffer {
        let LongKey {
            mut command,
            header_len,
        } = self;
        let header = header(command.len() - header_len);
        // This moves the chunk only if the estimate had a different number of digits.
        command.edit(|it| drop(it.splice(..header_len, header)));
        command.extend_from_slice(b"\r\n");
        command
    }
}
