//! Large byte arrays stored as copy-on-write chunks. An all-zero chunk needs no allocation.

use std::ops::Range;
use std::sync::Arc;

use holdfast_engine::boxed::LoadItems;
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;

/// Size of a chunk in bytes.
pub const CHUNK: usize = 1 << 16;

static ZEROS: [u8; CHUNK] = [0; CHUNK];

#[derive(Clone, Debug, Default)]
pub struct Chunks {
    /// `None` represents an all-zero chunk.
    chunks: Vec<Option<Arc<[u8]>>>,
    len: usize,
}

fn chunk_of(bytes: &[u8]) -> Option<Arc<[u8]>> {
    (*bytes != ZEROS[..bytes.len()]).then(|| Arc::from(bytes))
}

impl Chunks {
    pub fn zeros(len: usize) -> Chunks {
        Chunks {
            chunks: vec![None; len.div_ceil(CHUNK)],
            len,
        }
    }

    pub fn of(bytes: &[u8]) -> Chunks {
        Chunks {
            chunks: bytes.chunks(CHUNK).map(chunk_of).collect(),
            len: bytes.len(),
        }
    }

    /// Reads a string item, without ever holding it in one piece.
    pub fn load(items: &mut dyn LoadItems) -> Result<Chunks, String> {
        Chunks::load_after(&mut [], items)
    }

    /// Like [`load`](Self::load), but stores the string's first bytes in `header` instead.
    pub fn load_after(header: &mut [u8], items: &mut dyn LoadItems) -> Result<Chunks, String> {
        let (mut all, mut last, mut filled) = (Chunks::default(), Vec::new(), 0);
        items.pieces(&mut |piece| {
            let (head, mut piece) = piece.split_at(piece.len().min(header.len() - filled));
            header[filled..][..head.len()].copy_from_slice(head);
            filled += head.len();
            all.len += piece.len();
            while let Some((fitting, rest)) = piece.split_at_checked(CHUNK - last.len()) {
                last.extend_from_slice(fitting);
                all.chunks.push(chunk_of(&last));
                last.clear();
                piece = rest;
            }
            last.extend_from_slice(piece);
        })?;
        if filled < header.len() {
            return Err("a string that is shorter than its header".into());
        }
        if !last.is_empty() {
            all.chunks.push(chunk_of(&last));
        }
        all.chunks.shrink_to_fit();
        Ok(all)
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of bytes allocated.
    pub fn memory(&self) -> usize {
        let filled = self.chunks.iter().flatten();
        let filled: usize = filled.map(|chunk| chunk.len()).sum();
        filled + self.chunks.capacity() * size_of::<Option<Arc<[u8]>>>()
    }

    /// Returns the number of chunks.
    pub fn count(&self) -> usize {
        self.chunks.len()
    }

    /// Returns the byte at an index, or 0 past the end.
    #[inline]
    pub fn get(&self, at: usize) -> u8 {
        match self.chunks.get(at / CHUNK) {
            Some(Some(chunk)) => chunk.get(at % CHUNK).copied().unwrap_or(0),
            _ => 0,
        }
    }

    /// Returns a chunk for writing, allocating or unsharing it if needed. Panics if `number` is out
    /// of range.
    pub fn chunk_mut(&mut self, number: usize) -> &mut [u8] {
        let len = CHUNK.min(self.len - number * CHUNK);
        let chunk = self.chunks[number].get_or_insert_with(|| Arc::from(&ZEROS[..len]));
        Arc::make_mut(chunk)
    }

    /// Returns a mutable reference to a byte. Panics if `at` is out of range.
    #[inline]
    pub fn byte_mut(&mut self, at: usize) -> &mut u8 {
        &mut self.chunk_mut(at / CHUNK)[at % CHUNK]
    }

    /// Treats the bytes as a `u32` array and returns the element at `index`, or 0 past the end.
    #[inline]
    pub fn number(&self, index: usize) -> u32 {
        let at = index * 4;
        match self.chunks.get(at / CHUNK) {
            Some(Some(chunk)) => {
                let bytes = chunk[at % CHUNK..].first_chunk();
                bytes.copied().map_or(0, u32::from_le_bytes)
            }
            _ => 0,
        }
    }

    /// Sets the `u32` element at `index`. Panics if it is out of range.
    #[inline]
    pub fn set_number(&mut self, index: usize, value: u32) {
        let at = index * 4;
        let chunk = self.chunk_mut(at / CHUNK);
        chunk[at % CHUNK..][..4].copy_from_slice(&value.to_le_bytes());
    }

    /// Returns the contents of a chunk.
    pub fn chunk(&self, number: usize) -> &[u8] {
        match &self.chunks[number] {
            Some(chunk) => chunk,
            None => &ZEROS[..CHUNK.min(self.len - number * CHUNK)],
        }
    }

    /// Returns the contents of a chunk, or `None` if it is an unallocated zero chunk.
    pub fn filled(&self, number: usize) -> Option<&[u8]> {
        self.chunks[number].as_deref()
    }

    pub fn list_items(&self, window: &mut Window) {
        window.items(self.count(), |window, number| {
            window.add(self.chunk(number))
        });
    }

    /// Returns the number of zero bytes.
    pub fn zeros_len(&self) -> usize {
        let filled = self.chunks.iter().flatten();
        let others = filled.map(|chunk| chunk.len() - memchr::memchr_iter(0, chunk).count());
        self.len - others.sum::<usize>()
    }

    /// Returns the index of the first `wanted` byte in `range`, which must be in bounds.
    pub fn find(&self, range: Range<usize>, wanted: u8) -> Option<usize> {
        let mut at = range.start;
        for piece in self.pieces(range) {
            if let Some(found) = memchr::memchr(wanted, piece) {
                return Some(at + found);
            }
            at += piece.len();
        }
        None
    }

    /// Returns the index and value of the first non-zero byte at or after `from`.
    pub fn next_filled(&self, from: usize) -> Option<(usize, u8)> {
        let (first, skipped) = (from / CHUNK, from % CHUNK);
        for (number, chunk) in self.chunks.iter().enumerate().skip(first) {
            let Some(chunk) = chunk else {
                continue;
            };
            let skipped = if number == first { skipped } else { 0 };
            let rest = chunk.get(skipped..).unwrap_or_default();
            if let Some(at) = rest.iter().position(|byte| *byte != 0) {
                return Some((number * CHUNK + skipped + at, rest[at]));
            }
        }
        None
    }

    /// Iterates over the bytes of `range` as one slice per chunk. The range must be in bounds.
    pub fn pieces(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let chunks = range.start / CHUNK..range.end.div_ceil(CHUNK);
        chunks.map(move |number| {
            let start = number * CHUNK;
            let (from, to) = (range.start.max(start), range.end.min(start + CHUNK));
            &self.chunk(number)[from - start..to - start]
        })
    }

    /// Writes `bytes` starting at index `at`. They must fit in the array.
    pub fn write(&mut self, mut at: usize, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let chunk = &mut self.chunk_mut(at / CHUNK)[at % CHUNK..];
            let (now, later) = bytes.split_at(chunk.len().min(bytes.len()));
            chunk[..now.len()].copy_from_slice(now);
            (at, bytes) = (at + now.len(), later);
        }
    }

    /// Frees up to `chunks` chunks and returns how many were freed. Afterwards the array may only
    /// be discarded further or dropped.
    pub fn discard(&mut self, chunks: usize) -> usize {
        let left = self.chunks.len().saturating_sub(chunks);
        let freed = self.chunks.len() - left;
        self.chunks.truncate(left);
        freed
    }

    /// Adds the contents to a digest. Allocated and unallocated zero chunks hash identically.
    pub fn digest(&self, digest: &mut ValueDigest) {
        digest.mix(&self.len.to_le_bytes());
        for (number, chunk) in self.chunks.iter().enumerate() {
            if let Some(chunk) = chunk
                && **chunk != ZEROS[..chunk.len()]
            {
                digest.mix(&number.to_le_bytes());
                digest.mix(chunk);
            }
        }
    }
}

holdfast_heap::relocate!(Chunks { chunks });

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::Rng;

    #[test]
    fn matches_a_vec_and_clones_are_isolated() {
        let len = 3 * CHUNK + 100;
        let (mut chunks, mut model, mut rng) = (Chunks::zeros(len), vec![0; len], Rng::new(1));
        assert!(chunks.memory() < 100);
        for round in 0..200 {
            let copy = (chunks.clone(), model.clone());
            let at = rng.index(len);
            *chunks.byte_mut(at) = round;
            model[at] = round;
            let text = vec![round; rng.index(len - at).min(CHUNK + 9)];
            chunks.write(at, &text);
            model[at..][..text.len()].copy_from_slice(&text);
            chunks.set_number(at / 4, 7);
            model[at / 4 * 4..][..4].copy_from_slice(&[7, 0, 0, 0]);
            assert_eq!(chunks.number(at / 4), 7);
            for (chunks, model) in [(&chunks, &model), (&copy.0, &copy.1)] {
                let to = at + rng.index(len - at);
                assert!(chunks.pieces(at..to).flatten().eq(&model[at..to]));
                assert_eq!(chunks.get(at), model[at]);
                let found = model[at..to].iter().position(|byte| *byte == 9);
                assert_eq!(chunks.find(at..to, 9), found.map(|found| at + found));
            }
        }
        assert!(Chunks::of(&model).pieces(0..len).flatten().eq(&model));
        assert_eq!((chunks.get(len), chunks.number(len / 4)), (0, 0));
        let (mut at, mut filled) = (0, Vec::new());
        while let Some((next, byte)) = chunks.next_filled(at) {
            filled.push((next, byte));
            at = next + 1;
        }
        assert_eq!(chunks.zeros_len(), len - filled.len());
        let expect = model.iter().copied().enumerate();
        assert!(filled.into_iter().eq(expect.filter(|(_, byte)| *byte != 0)));
        assert_eq!((chunks.discard(3), chunks.discard(3)), (3, 1));
    }

    #[test]
    fn allocated_and_unallocated_zeros_have_the_same_digest() {
        let (mut written, mut digests) = (Chunks::zeros(2 * CHUNK), [ValueDigest::new(); 2]);
        *written.byte_mut(CHUNK) = 0;
        written.digest(&mut digests[0]);
        Chunks::zeros(2 * CHUNK).digest(&mut digests[1]);
        assert_eq!(digests[0], digests[1]);
    }
}
