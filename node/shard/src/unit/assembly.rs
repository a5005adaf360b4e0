//! Collects the parts of a unit, and assembles its effects from them.
//!
//! Each large argument is collected in a buffer of its own while its parts arrive. The engine
//! adopts that buffer, so a member holds a large string only once, as the primary does.

use super::{Piece, len_of};
use bytes::Bytes;
use holdfast_engine::{KEYS_EFFECT, Outline, Segment, Splitter};
use std::sync::Arc;

/// A consecutive range of a unit's content.
#[derive(Clone, Debug)]
enum Stored {
    Text(Bytes),
    Argument(Arc<Vec<u8>>),
}

impl Stored {
    fn bytes(&self) -> &[u8] {
        match self {
            Stored::Text(bytes) => bytes,
            Stored::Argument(bytes) => bytes,
        }
    }
}

impl From<Segment<'_>> for Stored {
    fn from(segment: Segment<'_>) -> Stored {
        match segment {
            // A slice of the part would keep the whole receive buffer alive.
            Segment::Text(text) => Stored::Text(Bytes::copy_from_slice(text)),
            Segment::Argument(bytes) => Stored::Argument(bytes),
        }
    }
}

/// The concatenated parts of a unit.
#[derive(Debug, Default)]
pub struct Content {
    stored: Vec<Stored>,
    splitter: Splitter,
    len: usize,
}

impl Content {
    /// Appends a part.
    pub fn push(&mut self, part: &[u8]) {
        self.len += part.len();
        self.splitter.push(part, |it| self.stored.push(it.into()));
    }

    /// Returns the total length of the parts.
    pub fn bytes(&self) -> usize {
        self.len
    }

    /// Returns the last large argument if it seems to be a chunk of imported keys.
    pub fn key_chunk(&self) -> Option<&Arc<Vec<u8>>> {
        let (text, chunk) = self.stored.windows(2).rev().find_map(|pair| match pair {
            [before, Stored::Argument(chunk)] => Some((before.bytes(), chunk)),
            _ => None,
        })?;
        let (name_len, name) = (KEYS_EFFECT.len(), KEYS_EFFECT.escape_ascii());
        let header = format!("*2\r\n${name_len}\r\n{name}\r\n${}\r\n", chunk.len());
        text.ends_with(header.as_bytes()).then_some(chunk)
    }

    /// Like [`Content::assemble`], but keeps the content.
    pub fn preview(&self, pieces: &[Piece]) -> Option<Outline> {
        let stored = self.stored.clone();
        Content {
            stored,
            ..Content::default()
        }
        .assemble(pieces)
    }

    /// Assembles the effects. Returns `None` if a piece refers to bytes outside the content.
    pub fn assemble(mut self, pieces: &[Piece]) -> Option<Outline> {
        self.splitter.finish(|it| self.stored.push(it.into()));
        let (mut effects, mut splitter) = (Outline::default(), Splitter::default());
        each_slice(pieces, self.stored, |slice, whole| match whole {
            Some(Stored::Argument(bytes)) => splitter.push_shared(bytes, |it| effects.push(it)),
            Some(Stored::Text(_)) | None => splitter.push(slice, |it| effects.push(it)),
        })?;
        splitter.finish(|it| effects.push(it));
        Some(effects)
    }
}

/// Assembles the effects in one buffer. Returns `None` if a piece refers to bytes outside `parts`.
pub fn assemble(pieces: &[Piece], parts: Vec<Bytes>) -> Option<Bytes> {
    let mut effects = Vec::new();
    let len = usize::try_from(len_of(pieces)).ok()?;
    effects.try_reserve_exact(len).ok()?;
    let parts = parts.into_iter().map(Stored::Text).collect();
    each_slice(pieces, parts, |slice, _| effects.extend_from_slice(slice))?;
    Some(effects.into())
}

/// Calls `each` with consecutive slices of the effects. A slice that is a whole element of `parts`
/// comes with that element. Returns `None` if a piece refers to bytes outside `parts`.
///
/// Each part is freed as soon as no later piece needs it, because there may not be enough memory
/// for two copies.
fn each_slice(
    pieces: &[Piece],
    mut parts: Vec<Stored>,
    mut each: impl FnMut(&[u8], Option<&Stored>),
) -> Option<()> {
    let mut starts = Vec::with_capacity(parts.len());
    let mut content = 0;
    for part in &parts {
        starts.push(content);
        content += part.bytes().len() as u64;
    }
    let mut last = 0;
    let mut ascending = true;
    for piece in pieces {
        if let Piece::Logged { from, len } = piece {
            if from.checked_add(*len)? > content {
                return None;
            }
            ascending &= *from >= last;
            last = from + len;
        }
    }
    for piece in pieces {
        let (mut at, mut left) = match piece {
            Piece::Literal(literal) => {
                each(literal, None);
                continue;
            }
            Piece::Logged { from, len } => (*from, *len),
        };
        let mut i = starts.partition_point(|start| *start <= at).max(1) - 1;
        while left > 0 {
            let part = parts.get_mut(i)?;
            let bytes = part.bytes();
            let from = usize::try_from(at - starts[i]).ok()?;
            let n = (bytes.len() - from).min(usize::try_from(left).unwrap_or(usize::MAX));
            each(&bytes[from..from + n], (n == bytes.len()).then_some(part));
            if ascending && from + n == bytes.len() {
                // The pieces are ascending, so this part is not accessed again.
                *part = Stored::Text(Bytes::new());
            }
            at += n as u64;
            left -= n as u64;
            i += 1;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::Engine;
    use holdfast_resp::write;
    use proptest::prelude::*;

    /// Returns a command with two large arguments, which themselves look like RESP.
    fn request() -> Vec<u8> {
        let value = b"\r\n$32768\r\n".repeat(Engine::OFFER_BYTES_MIN / 8);
        let mut request = Vec::new();
        write::command(
            &mut request,
            &[&b"MSET"[..], b"a", &value[..], b"b", &value[1..]],
        );
        request
    }

    fn content(logged: &[u8], part_bytes: usize) -> Content {
        let mut content = Content::default();
        logged.chunks(part_bytes).for_each(|it| content.push(it));
        content
    }

    #[test]
    fn large_arguments_are_not_copied_into_the_effects() {
        let request = request();
        let content = content(&request, 999);
        let collected = content.stored.iter().filter_map(|it| match it {
            Stored::Argument(bytes) => Some(bytes.clone()),
            Stored::Text(_) => None,
        });
        let collected: Vec<_> = collected.collect();
        let len = request.len() as u64;
        let effects = content.assemble(&[Piece::Logged { from: 0, len }]).unwrap();
        assert!(effects.to_vec() == request);
        let owners: Vec<_> = collected.iter().map(Arc::strong_count).collect();
        assert_eq!(owners, [2, 2]);
    }

    #[test]
    fn a_part_is_freed_after_its_last_byte_and_no_earlier() {
        let logged = b"abcdefghijkl";
        for (a, b) in (0..=12).flat_map(|a| (a..=12).map(move |b| (a, b))) {
            let piece = |(from, end): (u64, u64)| Piece::Logged {
                from,
                len: end - from,
            };
            let pieces = [(0, a), (a, b), (b, 12)].map(piece);
            let parts: Vec<_> = logged.chunks(6).map(|it| Arc::new(it.to_vec())).collect();
            let first = Arc::downgrade(&parts[0]);
            let parts = parts.into_iter().map(Stored::Argument).collect();
            let mut effects = Vec::new();
            let result = each_slice(&pieces, parts, |slice, _| {
                assert_eq!(first.strong_count() == 0, effects.len() >= 6, "{a} {b}");
                effects.extend_from_slice(slice);
            });
            assert_eq!((result, &effects[..]), (Some(()), &logged[..]));
        }
    }

    proptest! {
        /// The pieces may repeat, reorder and cut arguments, and the content may end within one.
        #[test]
        fn any_pieces_give_their_concatenation(
            part_bytes in prop_oneof![1..20usize, 20..100_000usize],
            missing in prop_oneof![0..4usize, 0..50_000usize],
            ranges in prop::collection::vec((0..60usize, 0..3usize, 0..60usize, 0..3usize), 0..5),
        ) {
            let request = request();
            let logged = &request[..request.len() - missing];
            // Offsets near the start, the middle and the end, where the arguments begin and end.
            let offset = |near: usize, at: usize| (near * (request.len() - 59) / 2 + at).min(logged.len());
            let (mut pieces, mut expected) = (Vec::new(), Vec::new());
            for (a, near_a, b, near_b) in ranges {
                let (a, b) = (offset(near_a, a), offset(near_b, b));
                let (from, len) = (a.min(b), a.abs_diff(b));
                expected.extend_from_slice(&logged[from..from + len]);
                pieces.push(Piece::Logged { from: from as u64, len: len as u64 });
            }
            let effects = content(logged, part_bytes).assemble(&pieces).unwrap();
            prop_assert_eq!(effects.stream_len(), expected.len());
            prop_assert!(effects.to_vec() == expected);
        }
    }
}
