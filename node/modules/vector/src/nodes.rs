//! Node storage. Each node is contiguous in memory, so that a search touches few cache lines per
//! node:
//!
//! ```text
//! code | scale | bias | state | upper | base-level links …
//! ```
//!
//! `state` holds the link count, the node's level, and whether the node is in use or retired.
//! `upper` locates the upper-level links, which about one node in sixteen has.

use crate::block::Block;
use crate::pages::{LINE, Pages, prefetch};

/// Word offsets of the fields that follow a node's code.
const SCALE: usize = 0;
const BIAS: usize = 1;
const STATE: usize = 2;
const UPPER: usize = 3;
const LINKS: usize = 4;

const LIVE: u32 = 1 << 31;
const RETIRED: u32 = 1 << 30;
const LEVEL: u32 = 16;

/// Size of a full block in words, about 8 MiB.
const BLOCK: usize = 1 << 21;

#[derive(Clone)]
pub(crate) struct Nodes {
    /// The first block grows by reallocation until it is full. The others are allocated at full
    /// size and never move.
    blocks: Vec<Block>,
    /// The base-2 logarithm of the number of nodes in a full block.
    shift: u32,
    code: usize,
    stride: usize,
    len: usize,
}

impl Nodes {
    /// Creates empty storage. The link capacity is rounded up to fill the node's last cache line.
    pub(crate) fn new(code: usize, links: usize) -> Nodes {
        let stride = (code + LINKS + links).next_multiple_of(LINE);
        Nodes {
            blocks: Vec::new(),
            shift: (BLOCK / stride).max(1).ilog2(),
            code,
            stride,
            len: 0,
        }
    }

    /// Returns the number of allocated nodes, including free ones.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn memory(&self) -> usize {
        self.len * self.stride * size_of::<u32>()
    }

    /// Returns a copy that shares the blocks.
    pub(crate) fn share(&mut self) -> Nodes {
        let blocks = self.blocks.iter_mut().map(Block::share).collect();
        Nodes { blocks, ..*self }
    }

    /// Frees the last block and returns whether more remain. No node may be read afterwards.
    pub(crate) fn discard(&mut self) -> bool {
        self.blocks.pop();
        !self.blocks.is_empty()
    }

    /// Returns how many bytes the next [`grow`](Self::grow) allocates.
    pub(crate) fn growth(&self) -> usize {
        let full = self.stride << self.shift;
        let words = match self.blocks.last().map(Block::base) {
            None => self.stride,
            Some(last) if last.len() < full && last.has_room(self.stride) => 0,
            Some(last) => (last.len() * 2).min(full),
        };
        let block = self.blocks.get(self.len >> self.shift);
        (words + block.map_or(0, Block::words_to_own)) * size_of::<u32>()
    }

    /// Allocates a node and returns its id.
    pub(crate) fn grow(&mut self) -> u32 {
        let full = self.stride << self.shift;
        if self.len == self.blocks.len() << self.shift {
            let first = if self.len == 0 { self.stride } else { full };
            self.blocks.push(Block::new(Pages::with_capacity(first)));
        }
        let last = self.blocks[self.len >> self.shift].make_owned();
        if !last.has_room(self.stride) {
            // Only the first block starts below its full size.
            let mut larger = Pages::with_capacity((last.len() * 2).min(full));
            larger.copy(last);
            *last = larger;
        }
        last.extend(self.stride);
        self.len += 1;
        u32::try_from(self.len - 1).expect("fewer than 2^32 nodes")
    }

    #[inline]
    pub(crate) fn get(&self, place: u32) -> Node<'_> {
        let (block, index) = self.find(place);
        Node {
            words: self.blocks[block].node(index, self.stride),
            code: self.code,
        }
    }

    #[inline]
    fn find(&self, place: u32) -> (usize, usize) {
        let place = place as usize;
        let within = place & ((1 << self.shift) - 1);
        (place >> self.shift, within)
    }

    fn rest_mut(&mut self, place: u32) -> &mut [u32] {
        let (block, index) = self.find(place);
        &mut self.blocks[block].node_mut(index, self.stride)[self.code..]
    }

    /// Stores a vector in a node, without links, and marks the node as in use.
    pub(crate) fn fill(
        &mut self,
        place: u32,
        code: &[u32],
        (scale, bias): (f32, f32),
        (level, upper): (usize, u32),
    ) {
        let (block, index) = self.find(place);
        self.blocks[block].node_mut(index, self.stride)[..self.code].copy_from_slice(code);
        let rest = self.rest_mut(place);
        rest[SCALE] = scale.to_bits();
        rest[BIAS] = bias.to_bits();
        rest[STATE] = LIVE | (level as u32) << LEVEL;
        rest[UPPER] = upper;
    }

    /// Marks a node as retired. It keeps its vector and its links.
    pub(crate) fn retire(&mut self, place: u32) {
        self.rest_mut(place)[STATE] |= RETIRED;
    }

    /// Marks a node as free.
    pub(crate) fn clear(&mut self, place: u32) {
        self.rest_mut(place)[STATE] = 0;
    }

    pub(crate) fn set_links(&mut self, place: u32, links: &[u32]) {
        let rest = self.rest_mut(place);
        rest[LINKS..LINKS + links.len()].copy_from_slice(links);
        rest[STATE] = rest[STATE] & !0xffff | links.len() as u32;
    }

    /// Returns the maximum number of base-level links per node.
    pub(crate) fn capacity(&self) -> usize {
        self.stride - self.code - LINKS
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    words: &'a [u32],
    code: usize,
}

impl<'a> Node<'a> {
    #[inline]
    pub(crate) fn code(self) -> &'a [u32] {
        &self.words[..self.code]
    }

    /// Returns the words that a distance computation reads: the code, the scale and the bias.
    #[inline]
    pub(crate) fn coded(self) -> &'a [u32] {
        &self.words[..self.code + BIAS + 1]
    }

    #[inline]
    fn rest(self) -> &'a [u32] {
        &self.words[self.code..]
    }

    #[inline]
    pub(crate) fn scale(self) -> f32 {
        f32::from_bits(self.rest()[SCALE])
    }

    /// Returns the constant that this node adds to every distance.
    #[inline]
    pub(crate) fn bias(self) -> f32 {
        f32::from_bits(self.rest()[BIAS])
    }

    /// Returns whether the node is in use and has this level.
    #[inline]
    pub(crate) fn has_level(self, level: usize) -> bool {
        let state = self.rest()[STATE];
        state & LIVE != 0 && self.level() >= level
    }

    /// Like `has_level`, but `false` for a retired node.
    #[inline]
    pub(crate) fn is_current(self, level: usize) -> bool {
        self.rest()[STATE] & (LIVE | RETIRED) == LIVE && self.level() >= level
    }

    pub(crate) fn level(self) -> usize {
        (self.rest()[STATE] >> LEVEL & 0xff) as usize
    }

    pub(crate) fn upper(self) -> u32 {
        self.rest()[UPPER]
    }

    /// Prefetches the first base-level links that do not share a cache line with the vector.
    #[inline]
    pub(crate) fn prefetch_links(self) {
        let first = self.coded().len().next_multiple_of(LINE);
        prefetch(&self.words[first..self.words.len().min(first + 2 * LINE)]);
    }

    /// Returns the base-level links.
    #[inline]
    pub(crate) fn links(self) -> &'a [u32] {
        let rest = self.rest();
        let len = (rest[STATE] & 0xffff) as usize;
        &rest[LINKS..LINKS + len]
    }
}

holdfast_heap::relocate!(Nodes { blocks });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_includes_the_copy_of_a_shared_block() {
        let mut nodes = Nodes::new(4, 8);
        for _ in 0..3 {
            nodes.grow();
        }
        let frozen = nodes.share();
        assert_eq!(nodes.growth(), 4 * LINE * size_of::<u32>());
        drop(frozen);
        assert_eq!(nodes.growth(), 0);
    }
}
