//! Finds reply boundaries in a stream that may be split at any point. Uses constant space and never
//! rescans input.

use crate::reply::InvalidReply;

/// A scanner for a sequence of replies.
#[derive(Clone, Copy, Debug, Default)]
pub struct Skip {
    /// The number of values remaining in the current reply.
    values: u64,
    /// The number of bytes remaining in the current bulk string, including its CRLF.
    bytes: u64,
    line: Line,
    head: Option<Head>,
}

/// The first line of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The RESP type byte.
    pub kind: u8,
    /// The length, count or integer after the type byte, or 0 if there is none.
    pub number: i64,
}

/// The state of the line being scanned.
#[derive(Clone, Copy, Debug, Default)]
struct Line {
    /// The type byte, or 0 if no line has started.
    kind: u8,
    number: i64,
    is_negative: bool,
}

impl Line {
    /// Returns `true` if the line's number is a length or an element count.
    fn counts(&self) -> bool {
        matches!(
            self.kind,
            b'$' | b'=' | b'!' | b'*' | b'~' | b'>' | b'%' | b'|'
        )
    }
}

impl Skip {
    /// Scans the next input. Returns the number of bytes that belong to the current reply, and
    /// whether they complete it. Any remaining bytes belong to the next reply.
    ///
    /// # Errors
    /// Fails if the input is not a valid reply.
    pub fn on_bytes(&mut self, data: &[u8]) -> Result<(usize, bool), InvalidReply> {
        if !self.is_within() {
            (self.values, self.head) = (1, None);
        }
        let mut at = 0;
        while at < data.len() {
            if self.bytes > 0 {
                let n = usize::try_from(self.bytes).unwrap_or(usize::MAX);
                let n = n.min(data.len() - at);
                self.bytes -= n as u64;
                at += n;
            } else {
                at += self.on_line(&data[at..])?;
            }
            if self.bytes == 0 && self.line.kind == 0 && self.values == 0 {
                return Ok((at, true));
            }
        }
        Ok((at, false))
    }

    /// Returns `true` if a reply has started but is not complete.
    pub fn is_within(&self) -> bool {
        self.values > 0 || self.bytes > 0
    }

    /// Returns the first line of the current reply, or of the previous reply if none is in
    /// progress.
    pub fn head(&self) -> Option<Head> {
        self.head
    }

    /// Scans all or part of a line. Returns the number of bytes consumed.
    fn on_line(&mut self, data: &[u8]) -> Result<usize, InvalidReply> {
        let end = data.iter().position(|byte| *byte == b'\n');
        let taken = end.map_or(data.len(), |end| end + 1);
        let mut text = &data[..end.unwrap_or(data.len())];
        if self.line.kind == 0 {
            let (kind, rest) = text.split_first().ok_or(InvalidReply)?;
            if !b"+-:$*_#,(!=%~>|".contains(kind) {
                return Err(InvalidReply);
            }
            (self.line.kind, text) = (*kind, rest);
        }
        if self.line.counts() || self.line.kind == b':' {
            for byte in text {
                self.line.number = match byte {
                    b'-' => {
                        self.line.is_negative = true;
                        continue;
                    }
                    b'0'..=b'9' => {
                        let digit = i64::from(byte - b'0');
                        let ten = self.line.number.wrapping_mul(10);
                        ten.wrapping_add(digit)
                    }
                    b'+' | b'\r' => continue,
                    _ => return Err(InvalidReply),
                };
            }
        }
        if end.is_some() {
            self.end_line()?;
        }
        Ok(taken)
    }

    fn end_line(&mut self) -> Result<(), InvalidReply> {
        let line = std::mem::take(&mut self.line);
        let number = match line.is_negative {
            true => line.number.wrapping_neg(),
            false => line.number,
        };
        let kind = line.kind;
        self.head.get_or_insert(Head { kind, number });
        let more = match (kind, u64::try_from(number)) {
            _ if !line.counts() => 0,
            // A negative length means null.
            (_, Err(_)) => 0,
            (b'$' | b'=' | b'!', Ok(len)) => {
                self.bytes = len.checked_add(2).ok_or(InvalidReply)?;
                0
            }
            (b'%', Ok(pairs)) => pairs.checked_mul(2).ok_or(InvalidReply)?,
            // An attribute is followed by the value that it describes.
            (b'|', Ok(pairs)) => {
                let values = pairs.checked_mul(2).and_then(|n| n.checked_add(1));
                values.ok_or(InvalidReply)?
            }
            (_, Ok(count)) => count,
        };
        let values = (self.values - 1).checked_add(more);
        self.values = values.ok_or(InvalidReply)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLIES: [&[u8]; 16] = [
        b"+OK\r\n",
        b"-ERR no\r\n",
        b":-9223372036854775808\r\n",
        b"$5\r\na\r\nbc\r\n",
        b"$0\r\n\r\n",
        b"$-1\r\n",
        b"*-1\r\n",
        b"*0\r\n",
        b"_\r\n",
        b"*2\r\n*1\r\n:1\r\n$3\r\n*1\r\r\n",
        b"%1\r\n+a\r\n~2\r\n#t\r\n,1.5\r\n",
        b"|1\r\n+ttl\r\n:3\r\n$1\r\nx\r\n",
        b"=5\r\ntxt:a\r\n",
        b"!3\r\nERR\r\n",
        b"(123\r\n",
        b">2\r\n+a\r\n+b\r\n",
    ];

    #[test]
    fn reply_boundaries_are_independent_of_chunking() {
        let all = REPLIES.concat();
        for piece in 1..=all.len() {
            let (mut skip, mut ends, mut passed) = (Skip::default(), Vec::new(), 0);
            for mut data in all.chunks(piece) {
                while !data.is_empty() {
                    let (n, is_end) = skip.on_bytes(data).expect("replies");
                    assert!(n > 0 && skip.is_within() != is_end);
                    passed += n;
                    ends.extend(is_end.then_some(passed));
                    data = &data[n..];
                }
            }
            let mut end = 0;
            let expected = REPLIES.iter().map(|reply| {
                end += reply.len();
                end
            });
            assert!(ends.into_iter().eq(expected), "in pieces of {piece}");
        }
    }

    #[test]
    fn head_reports_type_and_number() {
        let mut skip = Skip::default();
        for (reply, kind, number) in [
            (&b"*2\r\n:1\r\n:2\r\n"[..], b'*', 2),
            (b"*-1\r\n", b'*', -1),
            (b"-ERR 7\r\n", b'-', 0),
        ] {
            skip.on_bytes(reply).expect("a reply");
            assert_eq!(skip.head(), Some(Head { kind, number }));
        }
    }

    #[test]
    fn invalid_input_is_rejected() {
        for bytes in [&b"GET x\r\n"[..], b"\r\n", b"$x\r\n"] {
            let mut skip = Skip::default();
            let read = skip.on_bytes(bytes);
            assert!(read.is_err(), "{bytes:?}: {read:?}");
        }
    }
}
