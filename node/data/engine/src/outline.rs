//! Separates the large arguments from a stream of RESP commands, so that the engine can adopt their
//! buffers instead of copying them ([`Engine::offer`]).
//!
//! ```text
//!  stream    *3 $3 SET $1 k $1048576 ▓▓▓▓▓▓▓▓ *2 …
//!  outline   *3 $3 SET $1 k $0 ┬ *2 …
//!                              └ ▓▓▓▓▓▓▓▓
//! ```

use std::sync::Arc;

use holdfast_resp::parse_i64;

use crate::engine::Engine;

/// No valid length line is longer than this.
const LINE_BYTES_MAX: usize = 24;
const LINE_END: &[u8] = b"\r\n";

/// A consecutive range of a stream.
#[derive(Debug)]
pub enum Segment<'a> {
    Text(&'a [u8]),
    /// The bytes of a large argument. The text before it ends with its length line.
    Argument(Arc<Vec<u8>>),
}

/// Divides a stream that arrives in arbitrary chunks into [`Segment`]s. Their concatenation equals
/// the input, even if that is not RESP.
///
/// Memory is reserved for the announced length of an argument, so the input must be trusted.
#[derive(Debug, Default)]
pub struct Splitter {
    /// The start of the current line.
    line: Vec<u8>,
    /// The number of bytes of text before the next line starts.
    skip: usize,
    /// The length of the large argument that is being collected.
    wanted: Option<usize>,
    argument: Vec<u8>,
}

impl Splitter {
    /// Consumes the next chunk, and calls `each` with the segments that it completes.
    pub fn push(&mut self, mut bytes: &[u8], mut each: impl FnMut(Segment<'_>)) {
        while !bytes.is_empty() {
            let Some(len) = self.wanted else {
                let (text, rest) = bytes.split_at(self.scan(bytes));
                each(Segment::Text(text));
                bytes = rest;
                continue;
            };
            let missing = len - self.argument.len();
            // If the length is absurd, the buffer grows with the input instead.
            let _ = self.argument.try_reserve_exact(missing);
            let (part, rest) = bytes.split_at(missing.min(bytes.len()));
            self.argument.extend_from_slice(part);
            if part.len() == missing {
                self.wanted = None;
                let argument = std::mem::take(&mut self.argument);
                each(Segment::Argument(Arc::new(argument)));
            }
            bytes = rest;
        }
    }

    /// Like [`Splitter::push`], but does not copy `bytes` if they are exactly a large argument.
    pub fn push_shared(&mut self, bytes: &Arc<Vec<u8>>, mut each: impl FnMut(Segment<'_>)) {
        if self.wanted == Some(bytes.len()) && self.argument.is_empty() {
            self.wanted = None;
            each(Segment::Argument(bytes.clone()));
        } else {
            self.push(bytes, each);
        }
    }

    /// Ends the stream. An incomplete argument becomes text.
    pub fn finish(self, each: impl FnOnce(Segment<'_>)) {
        if !self.argument.is_empty() {
            each(Segment::Text(&self.argument));
        }
    }

    /// Returns the length of the text before the next large argument.
    fn scan(&mut self, bytes: &[u8]) -> usize {
        let mut at = 0;
        loop {
            let skipped = self.skip.min(bytes.len() - at);
            self.skip -= skipped;
            at += skipped;
            let Some(&byte) = bytes.get(at) else {
                return at;
            };
            at += 1;
            if self.line.len() < LINE_BYTES_MAX {
                self.line.push(byte);
            }
            if byte != b'\n' {
                continue;
            }
            let len = bulk_len(&self.line);
            self.line.clear();
            match len {
                Some(len) if len >= Engine::OFFER_BYTES_MIN => {
                    (self.wanted, self.skip) = (Some(len), LINE_END.len());
                    return at;
                }
                Some(len) => self.skip = len + LINE_END.len(),
                None => {}
            }
        }
    }
}

/// Parses the length line of an argument.
fn bulk_len(line: &[u8]) -> Option<usize> {
    let digits = line.strip_prefix(b"$")?.strip_suffix(LINE_END)?;
    usize::try_from(parse_i64(digits)?).ok()
}

fn length_line(len: usize) -> String {
    format!("${len}\r\n")
}

/// RESP commands whose large arguments are stored separately.
#[derive(Debug, Default)]
pub struct Outline {
    /// The commands, with an empty placeholder for each large argument.
    pub(crate) text: Vec<u8>,
    /// The large arguments in order, each with the offset of its placeholder's content in `text`.
    pub(crate) large: Vec<(usize, Arc<Vec<u8>>)>,
}

impl Outline {
    /// Returns the commands, in which the large arguments are empty.
    pub fn into_text(self) -> Vec<u8> {
        self.text
    }

    /// Appends the next segment from a [`Splitter`].
    pub fn push(&mut self, segment: Segment<'_>) {
        match segment {
            Segment::Text(text) => self.text.extend_from_slice(text),
            Segment::Argument(bytes) => {
                let line = length_line(bytes.len());
                assert!(self.text.ends_with(line.as_bytes()));
                self.text.truncate(self.text.len() - line.len());
                self.text.extend_from_slice(length_line(0).as_bytes());
                self.large.push((self.text.len(), bytes));
            }
        }
    }

    /// Returns the length of the complete commands.
    pub fn stream_len(&self) -> usize {
        let added = |len: usize| len + length_line(len).len() - length_line(0).len();
        let large = self.large.iter().map(|(_, bytes)| added(bytes.len()));
        self.text.len() + large.sum::<usize>()
    }

    /// Returns the complete commands.
    pub fn to_vec(&self) -> Vec<u8> {
        let (mut whole, mut from) = (Vec::with_capacity(self.stream_len()), 0);
        for (at, bytes) in &self.large {
            whole.extend_from_slice(&self.text[from..at - length_line(0).len()]);
            whole.extend_from_slice(length_line(bytes.len()).as_bytes());
            whole.extend_from_slice(bytes);
            from = *at;
        }
        whole.extend_from_slice(&self.text[from..]);
        whole
    }
}
