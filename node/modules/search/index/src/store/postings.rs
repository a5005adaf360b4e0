//! Posting lists: the documents that contain a term, in id order.
//!
//! A list is split into blocks that are decoded and edited independently. Each entry starts with a
//! varint *head*: the id delta from the previous entry in the block (or from 0), shifted left by
//! two bits that hold the entry's *class*. Classes 1 to 3 mean that the term occurs once, in the
//! first, second or third field. Class 0 is followed by an [`Occurrence`]: a single byte for small
//! frequencies in the first four fields, or else a length byte with the high bit set, followed by
//! varints.

use super::{END, varint};
use crate::schema::Mask;
use holdfast_heap::{Mover, Relocate};

/// Maximum size of a block in bytes. Larger blocks are split.
const BLOCK: usize = 160;

/// Granularity of a block's capacity, in bytes.
const STEP: usize = 16;

/// Maximum size in bytes of a list that is stored inline, without allocating.
const INLINE: usize = 21;

/// How often and in which fields a term occurs in a document.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Occurrence {
    /// The term frequency, weighted by field.
    pub(crate) frequency: u32,
    pub(crate) fields: Mask,
}

impl Occurrence {
    /// A single occurrence in the first field, which is encoded in the entry's class alone.
    pub(crate) const PLAIN: Occurrence = Occurrence {
        frequency: 1,
        fields: 1,
    };

    fn class(self) -> u8 {
        match (self.frequency, self.fields) {
            (1, 1) => 1,
            (1, 2) => 2,
            (1, 4) => 3,
            _ => 0,
        }
    }

    fn write(self, bytes: &mut Piece) {
        if self.frequency < 8 && self.fields < 16 {
            return bytes.extend([(self.frequency as u8) << 4 | self.fields as u8]);
        }
        let start = bytes.len;
        bytes.extend([0]);
        for number in [
            self.frequency.into(),
            self.fields as u64,
            (self.fields >> 64) as u64,
        ] {
            varint::write(bytes, number);
        }
        bytes.bytes[start] = 0x80 | (bytes.len - start - 1) as u8;
    }

    fn read_long(bytes: &[u8]) -> Occurrence {
        let mut at = 1;
        let [frequency, low, high] = [(); 3].map(|()| varint::read(bytes, &mut at));
        Occurrence {
            frequency: frequency as u32,
            fields: Mask::from(high) << 64 | Mask::from(low),
        }
    }
}

/// A stack buffer large enough for one entry and the head of the next.
struct Piece {
    bytes: [u8; 40],
    len: usize,
}

impl Piece {
    fn new() -> Piece {
        Piece {
            bytes: [0; 40],
            len: 0,
        }
    }

    fn head(&mut self, distance: u32, class: u8) {
        varint::write(self, u64::from(distance) << 2 | u64::from(class));
    }

    fn entry(&mut self, distance: u32, occurrence: Occurrence) {
        self.head(distance, occurrence.class());
        if occurrence.class() == 0 {
            occurrence.write(self);
        }
    }
}

impl Extend<u8> for Piece {
    fn extend<I: IntoIterator<Item = u8>>(&mut self, bytes: I) {
        for byte in bytes {
            self.bytes[self.len] = byte;
            self.len += 1;
        }
    }
}

/// A decoded position in a block.
#[derive(Clone, Copy, Default)]
struct Entry {
    doc: u32,
    class: u8,
    /// The offset at which the entry's occurrence starts. It extends to `end`, where the next entry
    /// starts.
    middle: usize,
    end: usize,
}

impl Entry {
    /// Decodes the entry after this one. The default entry acts as the position before the first.
    #[inline(always)]
    fn next(self, bytes: &[u8]) -> Option<Entry> {
        let mut middle = self.end;
        if middle >= bytes.len() {
            return None;
        }
        // One-byte and two-byte heads alternate unpredictably, so decode both without branching.
        let low = u64::from(bytes[middle]);
        let high = u64::from(bytes.get(middle + 1).copied().unwrap_or(0));
        let mut head = (low & 0x7f) | ((high << 7) * (low >> 7));
        if low & high < 0x80 {
            middle += 1 + (low >> 7) as usize;
        } else {
            head = varint::read(bytes, &mut middle);
        }
        let (class, mut end) = (head as u8 & 3, middle);
        if class == 0 {
            let first = bytes[middle];
            end += 1 + usize::from((first & 0x7f) * (first >> 7));
        }
        Some(Entry {
            doc: self.doc + (head >> 2) as u32,
            class,
            middle,
            end,
        })
    }

    /// Returns the last entry of the leading run that satisfies `holds`, or the default entry if
    /// there is none.
    fn last_with(bytes: &[u8], holds: impl Fn(&Entry) -> bool) -> Entry {
        let mut last = Entry::default();
        while let Some(next) = last.next(bytes).filter(&holds) {
            last = next;
        }
        last
    }
}

/// A change to the bytes of a block.
struct Edit {
    replaced: std::ops::Range<usize>,
    piece: Piece,
    /// The change in the number of entries.
    added: i32,
    /// The block's new last document, if the edit reaches the end of the block.
    last: Option<u32>,
}

impl Edit {
    /// Builds the edit that sets or removes the entry of `doc`, which belongs directly after
    /// `before`.
    fn new(bytes: &[u8], before: Entry, doc: u32, occurrence: Option<Occurrence>) -> Edit {
        let (mut end, mut after, mut added) = (before.end, before.next(bytes), 0);
        if let Some(own) = after.filter(|entry| entry.doc == doc) {
            (end, after, added) = (own.end, own.next(bytes), -1);
        }
        let (mut piece, mut previous) = (Piece::new(), before.doc);
        if let Some(occurrence) = occurrence {
            piece.entry(doc - previous, occurrence);
            (previous, added) = (doc, added + 1);
        }
        if let Some(after) = after {
            piece.head(after.doc - previous, after.class);
            end = after.middle;
        }
        Edit {
            replaced: before.end..end,
            piece,
            added,
            last: after.is_none().then_some(previous),
        }
    }

    /// Returns the length of a block after the edit, given its length before.
    fn len(&self, before: usize) -> usize {
        before + self.piece.len - self.replaced.len()
    }

    /// Applies the edit to the first `len` bytes. The slice must be large enough for the result.
    fn apply(&self, bytes: &mut [u8], len: usize) {
        let (start, piece) = (self.replaced.start, &self.piece.bytes[..self.piece.len]);
        bytes.copy_within(self.replaced.end..len, start + piece.len());
        bytes[start..][..piece.len()].copy_from_slice(piece);
    }
}

pub(crate) struct Block {
    last: u32,
    bytes: Vec<u8>,
}

impl Block {
    fn prefetch(&self) {
        let [first, middle, last] = [0, self.bytes.len() / 2, self.bytes.len() - 1];
        std::hint::black_box(self.bytes[first] ^ self.bytes[middle] ^ self.bytes[last]);
    }

    fn edit(&mut self, edit: &Edit) {
        let (before, after) = (self.bytes.len(), edit.len(self.bytes.len()));
        if after > self.bytes.capacity() {
            self.bytes
                .reserve_exact(after.next_multiple_of(STEP) - before);
        }
        self.bytes.resize(before.max(after), 0);
        edit.apply(&mut self.bytes, before);
        self.bytes.truncate(after);
        if self.bytes.capacity() - after > 2 * STEP {
            self.bytes.shrink_to(after.next_multiple_of(STEP));
        }
        self.last = edit.last.unwrap_or(self.last);
    }

    /// Appends the entries of the encoded block `bytes` that come after `before`.
    fn append(&mut self, bytes: &[u8], before: Entry, last: u32) {
        if let Some(first) = before.next(bytes) {
            let mut piece = Piece::new();
            piece.head(first.doc - self.last, first.class);
            self.bytes
                .reserve_exact(piece.len + bytes.len() - first.middle);
            self.bytes.extend_from_slice(&piece.bytes[..piece.len]);
            self.bytes.extend_from_slice(&bytes[first.middle..]);
            self.last = last;
        }
    }

    /// Keeps the entries that fit in `len` bytes, and returns the rest as a new block.
    fn split(&mut self, len: usize) -> Block {
        let kept = Entry::last_with(&self.bytes, |entry| entry.end <= len);
        let mut upper = Block {
            last: 0,
            bytes: Vec::new(),
        };
        upper.append(&self.bytes, kept, self.last);
        self.bytes.truncate(kept.end);
        self.bytes.shrink_to(kept.end.next_multiple_of(STEP));
        self.last = kept.doc;
        upper
    }
}

pub(crate) struct Blocks {
    /// At least one block. No block is empty.
    blocks: Vec<Block>,
    count: u32,
    /// The total capacity of the blocks, in bytes.
    size: usize,
}

impl Blocks {
    fn set(&mut self, doc: u32, occurrence: Option<Occurrence>) {
        let tail = self.blocks.len() - 1;
        let is_appended = doc > self.blocks[tail].last;
        let at = if is_appended {
            tail
        } else {
            self.blocks.partition_point(|block| block.last < doc)
        };
        let block = &mut self.blocks[at];
        let before = if is_appended {
            Entry {
                doc: block.last,
                end: block.bytes.len(),
                ..Entry::default()
            }
        } else {
            Entry::last_with(&block.bytes, |entry| entry.doc < doc)
        };
        let mut edit = Edit::new(&block.bytes, before, doc, occurrence);
        self.count = self.count.wrapping_add_signed(edit.added);
        if is_appended && edit.len(block.bytes.len()) > BLOCK {
            edit = Edit::new(&[], Entry::default(), doc, occurrence);
            self.make_room();
            self.blocks.push(Block {
                last: doc,
                bytes: Vec::new(),
            });
            return self.change(at + 1, |block| block.edit(&edit));
        }
        self.change(at, |block| block.edit(&edit));
        self.balance(at, edit.added < 0);
    }

    /// Reserves space for another block. Grows by an eighth, because most lists have few blocks and
    /// doubling would waste memory.
    fn make_room(&mut self) {
        if self.blocks.len() == self.blocks.capacity() {
            self.blocks.reserve_exact(self.blocks.len() / 8 + 1);
        }
    }

    fn change<T>(&mut self, at: usize, change: impl FnOnce(&mut Block) -> T) -> T {
        let block = &mut self.blocks[at];
        self.size -= block.bytes.capacity();
        let result = change(block);
        self.size += block.bytes.capacity();
        result
    }

    /// Splits an oversized block, or merges a shrunken block into its predecessor if both are
    /// short.
    fn balance(&mut self, at: usize, has_shrunk: bool) {
        let len = self.blocks[at].bytes.len();
        if len > BLOCK {
            let upper = self.change(at, |block| block.split(BLOCK / 2));
            self.size += upper.bytes.capacity();
            self.make_room();
            self.blocks.insert(at + 1, upper);
        } else if has_shrunk
            && at > 0
            && (len == 0 || self.blocks[at - 1].bytes.len() + len <= BLOCK * 3 / 4)
        {
            let upper = self.take(at);
            self.change(at - 1, |block| {
                block.append(&upper.bytes, Entry::default(), upper.last)
            });
        } else if len == 0 {
            self.take(at);
        }
    }

    fn take(&mut self, at: usize) -> Block {
        let block = self.blocks.remove(at);
        self.size -= block.bytes.capacity();
        if self.blocks.len() <= self.blocks.capacity() / 4 {
            self.blocks.shrink_to_fit();
        }
        block
    }
}

pub(crate) enum Postings {
    Inline {
        count: u8,
        len: u8,
        bytes: [u8; INLINE],
    },
    Blocks(Box<Blocks>),
}

impl Default for Postings {
    fn default() -> Postings {
        Postings::Inline {
            count: 0,
            len: 0,
            bytes: [0; INLINE],
        }
    }
}

impl Postings {
    /// Returns the number of documents.
    pub(crate) fn len(&self) -> usize {
        match self {
            Postings::Inline { count, .. } => usize::from(*count),
            Postings::Blocks(list) => list.count as usize,
        }
    }

    /// Returns the heap usage in bytes.
    pub(crate) fn heap(&self) -> usize {
        match self {
            Postings::Inline { .. } => 0,
            Postings::Blocks(list) => {
                size_of::<Blocks>() + list.blocks.capacity() * size_of::<Block>() + list.size
            }
        }
    }

    /// Pulls the end of the list into the CPU cache before an append. Calling this for a batch of
    /// lists overlaps their cache misses.
    #[inline]
    pub(crate) fn prefetch(&self) {
        if let Postings::Blocks(list) = self {
            std::hint::black_box(
                list.blocks
                    .last()
                    .and_then(|block| block.bytes.last().copied()),
            );
        }
    }

    /// Adds, updates or removes a document's entry.
    pub(crate) fn set(&mut self, doc: u32, occurrence: Option<Occurrence>) {
        match self {
            Postings::Inline { count, len, bytes } => {
                let used = &bytes[..usize::from(*len)];
                let edit = Edit::new(
                    used,
                    Entry::last_with(used, |entry| entry.doc < doc),
                    doc,
                    occurrence,
                );
                let (before, after) = (used.len(), edit.len(used.len()));
                *count = count.wrapping_add_signed(edit.added as i8);
                if after <= INLINE {
                    edit.apply(bytes, before);
                    *len = after as u8;
                } else {
                    let mut block = Block {
                        last: Entry::last_with(used, |_| true).doc,
                        bytes: used.to_vec(),
                    };
                    block.edit(&edit);
                    let (count, size) = (u32::from(*count), block.bytes.capacity());
                    *self = Postings::Blocks(Box::new(Blocks {
                        blocks: vec![block],
                        count,
                        size,
                    }));
                }
            }
            Postings::Blocks(list) => {
                list.set(doc, occurrence);
                match &list.blocks[..] {
                    [] => *self = Postings::default(),
                    [only] if only.bytes.len() <= INLINE / 2 => {
                        let mut bytes = [0; INLINE];
                        bytes[..only.bytes.len()].copy_from_slice(&only.bytes);
                        *self = Postings::Inline {
                            count: list.count as u8,
                            len: only.bytes.len() as u8,
                            bytes,
                        };
                    }
                    _ => {}
                }
            }
        }
    }

    /// Visits all documents in id order.
    #[inline]
    pub(crate) fn visit(&self, mut visit: impl FnMut(u32)) {
        let mut visit_all = |bytes: &[u8]| {
            let mut entry = Entry::default();
            while let Some(next) = entry.next(bytes) {
                entry = next;
                visit(entry.doc);
            }
        };
        match self {
            Postings::Inline { len, bytes, .. } => visit_all(&bytes[..usize::from(*len)]),
            Postings::Blocks(list) => {
                for some in list.blocks.chunks(8) {
                    some.iter().for_each(Block::prefetch);
                    some.iter().for_each(|block| visit_all(&block.bytes));
                }
            }
        }
    }

    /// Returns a cursor positioned before the first entry.
    pub(crate) fn cursor(&self) -> Cursor<'_> {
        let (bytes, last, later) = match self {
            Postings::Inline { len, bytes, .. } => (&bytes[..usize::from(*len)], END, &[][..]),
            Postings::Blocks(list) => (
                &list.blocks[0].bytes[..],
                list.blocks[0].last,
                &list.blocks[1..],
            ),
        };
        Cursor {
            bytes,
            last,
            later,
            entry: Entry::default(),
        }
    }
}

/// A forward cursor over a posting list.
pub(crate) struct Cursor<'a> {
    bytes: &'a [u8],
    /// An upper bound on the ids in the current block.
    last: u32,
    later: &'a [Block],
    entry: Entry,
}

impl Cursor<'_> {
    /// Advances to the next document at or after `target` and returns it, or [`END`]. Always moves
    /// past the current entry.
    #[inline]
    pub(crate) fn advance(&mut self, target: u32) -> u32 {
        if target > self.last && !self.skip(target) {
            return END;
        }
        let mut entry = self.entry;
        while let Some(next) = entry.next(self.bytes) {
            entry = next;
            if entry.doc >= target {
                self.entry = entry;
                return entry.doc;
            }
        }
        END
    }

    /// Skips to the block that would contain `target`. Returns `false` if there is none.
    fn skip(&mut self, target: u32) -> bool {
        let mut reach = 1;
        while self
            .later
            .get(reach - 1)
            .is_some_and(|block| block.last < target)
        {
            reach *= 2;
        }
        let at =
            self.later[..reach.min(self.later.len())].partition_point(|block| block.last < target);
        let Some(block) = self.later.get(at) else {
            return false;
        };
        (self.bytes, self.last, self.entry) = (&block.bytes, block.last, Entry::default());
        self.later = &self.later[at + 1..];
        true
    }

    /// Like [`advance`](Self::advance), but skips documents that do not have the term in any of
    /// `fields`.
    #[inline]
    pub(crate) fn advance_in(&mut self, target: u32, fields: Mask) -> u32 {
        let mut doc = self.advance(target);
        while fields != Mask::MAX && doc != END && self.occurrence().fields & fields == 0 {
            doc = self.advance(doc + 1);
        }
        doc
    }

    #[inline]
    pub(crate) fn occurrence(&self) -> Occurrence {
        let Entry {
            class, middle, end, ..
        } = self.entry;
        if end - middle > 1 {
            return Occurrence::read_long(&self.bytes[middle..end]);
        }
        let once = 1 << 4 | (1 << class) >> 1;
        let byte = std::hint::select_unpredictable(class == 0, self.bytes[end - 1], once);
        Occurrence {
            frequency: u32::from(byte >> 4),
            fields: Mask::from(byte & 15),
        }
    }
}

holdfast_heap::relocate! {
    Block { bytes }
    Blocks { blocks }
}

impl Relocate for Postings {
    fn relocate(&mut self, mover: &mut Mover) {
        if let Postings::Blocks(it) = self {
            it.relocate(mover);
        }
    }
}
