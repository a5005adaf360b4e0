//! Replies that another node has sent for a client, until it is their turn to be delivered.
//!
//! A reply is normally delivered only when it is complete, so that the loss of its sender leaves no
//! fragment in the client's stream. A reply that exceeds [`PARTIAL_BYTES_MAX`] is streamed instead.
//! If it is interrupted, its replacement must start with the bytes that the client already has.

use super::KEEP_BYTES;
use crate::connection::forwarded_client::WINDOW_BYTES;
use holdfast_resp::skip::Skip;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hasher};

/// Size at which an incomplete reply starts to be delivered. It must be well below the flow-control
/// window, because only delivered bytes are acknowledged.
const PARTIAL_BYTES_MAX: usize = WINDOW_BYTES / 2;

/// Why a client's stream of replies cannot be continued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Broken {
    /// The bytes are not RESP, or answer no command.
    Invalid,
    /// The replacement of a partly delivered reply starts differently.
    Diverged,
    /// The replies to the parts of one command are too large to be merged.
    TooLarge,
    /// A transaction with `SELECT` has failed, but may have run.
    UnknownDatabase,
}

/// The length and hash of the start of a reply.
#[derive(Debug, Default)]
struct Prefix {
    len: usize,
    hasher: DefaultHasher,
}

impl Prefix {
    fn extend(&mut self, bytes: &[u8]) {
        self.len += bytes.len();
        self.hasher.write(bytes);
    }
}

/// A reply that has been delivered in part.
#[derive(Debug, Default)]
struct Streamed {
    delivered: Prefix,
    /// The start of the replacement, while it is shorter than `delivered`.
    repeated: Option<Prefix>,
}

/// A queue of replies, of which the last may be incomplete.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// The undelivered bytes, beginning at offset `start`.
    bytes: Vec<u8>,
    start: usize,
    /// The undelivered length of each complete reply, and whether the connection ends with it.
    complete: VecDeque<(usize, bool)>,
    /// Undelivered length of the incomplete reply.
    partial: usize,
    parser: Skip,
    streamed: Option<Box<Streamed>>,
}

impl Inbox {
    /// Returns the number of undelivered bytes.
    pub fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns whether a reply has been delivered in part.
    pub fn is_streaming(&self) -> bool {
        self.streamed.is_some()
    }

    /// Returns whether the reply that has just been completed starts with `prefix`.
    pub fn last_starts_with(&self, prefix: &[u8]) -> bool {
        let len = self.complete.back().map_or(0, |it| it.0);
        self.bytes[self.bytes.len() - len..].starts_with(prefix)
    }

    /// Makes the reply that has just been completed the last one that the client gets.
    pub fn end_with_last(&mut self) {
        if let Some((_, is_final)) = self.complete.back_mut() {
            *is_final = true;
        }
    }

    pub fn is_last_array(&self) -> bool {
        self.parser
            .head()
            .is_some_and(|it| it.kind == b'*' && it.number >= 0)
    }

    /// Returns whether the reply received last is an error.
    pub fn is_last_error(&self) -> bool {
        self.parser.head().is_some_and(|it| it.kind == b'-')
    }

    /// Consumes `bytes` up to the end of one reply. Returns whether that reply is complete.
    pub fn receive(&mut self, bytes: &mut &[u8]) -> Result<bool, Broken> {
        let (len, is_end) = self.parser.on_bytes(bytes).map_err(|_| Broken::Invalid)?;
        let (mut new, rest) = bytes.split_at(len);
        *bytes = rest;
        if let Some(streamed) = self.streamed.as_deref_mut()
            && let Some(repeated) = &mut streamed.repeated
        {
            let delivered = &streamed.delivered;
            let known = new.len().min(delivered.len - repeated.len);
            repeated.extend(&new[..known]);
            new = &new[known..];
            if repeated.len < delivered.len && !is_end {
                return Ok(false);
            }
            if repeated.hasher.finish() != delivered.hasher.finish() {
                return Err(Broken::Diverged);
            }
            streamed.repeated = None;
        }
        self.bytes.extend_from_slice(new);
        self.partial += new.len();
        if is_end {
            let len = std::mem::take(&mut self.partial);
            self.complete.push_back((len, false));
        }
        Ok(is_end)
    }

    /// Frees unused capacity.
    pub fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
        self.complete.shrink_to_fit();
    }

    /// Discards the incomplete reply. The next bytes start its replacement.
    pub fn interrupt(&mut self) {
        self.bytes.truncate(self.bytes.len() - self.partial);
        (self.partial, self.parser) = (0, Skip::default());
        if let Some(streamed) = self.streamed.as_mut().filter(|_| self.complete.is_empty()) {
            streamed.repeated = Some(Prefix::default());
        }
    }

    /// Moves the deliverable bytes of the first reply to `out`, or drops them if that is `None`.
    /// If these were its last bytes, returns whether the connection ends with it.
    pub fn deliver(&mut self, out: Option<&mut Vec<u8>>) -> Option<bool> {
        let (len, is_final) = match self.complete.pop_front() {
            Some((len, is_final)) => {
                self.streamed = None;
                (len, Some(is_final))
            }
            None if self.partial >= PARTIAL_BYTES_MAX || self.is_streaming() => {
                let streamed = self.streamed.get_or_insert_default();
                streamed.delivered.extend(&self.bytes[self.start..]);
                (std::mem::take(&mut self.partial), None)
            }
            None => return None,
        };
        if let Some(out) = out {
            out.extend_from_slice(&self.bytes[self.start..self.start + len]);
        }
        consume(&mut self.bytes, &mut self.start, len);
        is_final
    }
}

/// Returns the length of the first reply in `bytes`, if it is complete and valid.
#[inline]
pub(super) fn complete_len(bytes: &[u8]) -> Option<usize> {
    // Fast path for a string with a length of up to four digits.
    if let [b'$', rest @ ..] = bytes {
        let digits = rest.iter().take(4).take_while(|it| it.is_ascii_digit());
        let add = |(count, len), digit: &u8| (count + 1, len * 10 + usize::from(digit - b'0'));
        let (count, len) = digits.fold((0, 0), add);
        if rest[count..].starts_with(b"\r\n") {
            return Some(count + len + "$\r\n\r\n".len()).filter(|end| *end <= bytes.len());
        }
    }
    let (len, is_end) = Skip::default().on_bytes(bytes).ok()?;
    is_end.then_some(len)
}

/// Advances the offset `start` into `bytes` by `len`, and reclaims space in amortized constant time.
#[inline]
pub(super) fn consume(bytes: &mut Vec<u8>, start: &mut usize, len: usize) {
    *start += len;
    if *start == bytes.len() {
        *start = 0;
        match bytes.capacity() > KEEP_BYTES {
            true => *bytes = Vec::new(),
            false => bytes.clear(),
        }
    } else if *start >= KEEP_BYTES.max(bytes.len() / 2) {
        bytes.drain(..std::mem::take(start));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Relays `first` up to `cut`, and then `second` in its place. Returns the client's bytes.
    fn replace(first: &[u8], cut: usize, second: &[u8]) -> Result<Vec<u8>, Broken> {
        let (mut inbox, mut out) = (Inbox::default(), Vec::new());
        for (reply, piece) in [(&first[..cut], 1001), (second, 77_777)] {
            inbox.interrupt();
            for mut piece in reply.chunks(piece) {
                inbox.receive(&mut piece)?;
                inbox.deliver(Some(&mut out));
            }
        }
        Ok(out)
    }

    #[test]
    fn only_a_complete_reply_has_a_length() {
        let strings = [0, 9, 10, 9999, 10_000].map(|n| format!("${n}\r\n{}\r\n", "7".repeat(n)));
        let others = ["$-1\r\n", "+OK\r\n", "*2\r\n$1\r\na\r\n:1\r\n"].map(String::from);
        for reply in strings.into_iter().chain(others) {
            let (len, bytes) = (reply.len(), (reply + ":1\r\n").into_bytes());
            for cut in 0..=bytes.len() {
                assert_eq!(complete_len(&bytes[..cut]), (cut >= len).then_some(len));
            }
        }
    }

    #[test]
    fn interrupted_reply_is_replaced_or_continued() {
        let [a, b] = b"ab".map(|byte| {
            let mut reply = Vec::new();
            holdfast_resp::write::bulk(&mut reply, &vec![byte; WINDOW_BYTES]);
            reply
        });
        let (held, streamed) = (PARTIAL_BYTES_MAX - 1, PARTIAL_BYTES_MAX + 5000);
        assert!(replace(&a, held, &b).as_ref() == Ok(&b));
        assert!(replace(&a, streamed, &a).as_ref() == Ok(&a));
        assert!(replace(&a, streamed, &b) == Err(Broken::Diverged));
        assert!(replace(&a, streamed, b"$-1\r\n") == Err(Broken::Diverged));
    }
}
