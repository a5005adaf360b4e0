//! The nodes of the graph, each in one piece of memory, so that a search touches few lines for each of them:
//!
//! ```text
//! code | scale | bias | state | upper | links of the lowest level …
//! ```
//!
//! `state` has the number of links, the node's level and whether the place is taken. `upper` says where the links of its
//! upper levels are, for one node in sixteen.

use crate::pages::{LINE, Pages};

/// The part of a node's memory behind its code.
const SCALE: usize = 0;
const BIAS: usize = 1;
const STATE: usize = 2;
const UPPER: usize = 3;
const LINKS: usize = 4;

const LIVE: u32 = 1 << 31;
const LEVEL: u32 = 16;

/// Words of a full block, about 8 MiB.
const BLOCK: usize = 1 << 21;

#[derive(Clone)]
pub(crate) struct Nodes {
    /// The first one grows by moving, until it is full. Others never move.
    blocks: Vec<Pages>,
    /// Nodes in a full block, as a power of two.
    shift: u32,
    code: usize,
    stride: usize,
    len: usize,
}

impl Nodes {
    /// Rounds the number of links up to what fits into the last line.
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

    /// Places that exist, taken or not.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn memory(&self) -> usize {
        self.len * self.stride * size_of::<u32>()
    }

    /// Frees the last block, after which no node may be read. Whether there are more.
    pub(crate) fn discard(&mut self) -> bool {
        self.blocks.pop();
        !self.blocks.is_empty()
    }

    /// Adds a place, and returns its number.
    pub(crate) fn grow(&mut self) -> u32 {
        let full = self.stride << self.shift;
        if self.len == self.blocks.len() << self.shift {
            let first = if self.len == 0 { self.stride } else { full };
            self.blocks.push(Pages::with_capacity(first));
        }
        let last = self.blocks.len() - 1;
        if !self.blocks[last].has_room(self.stride) {
            // Only the first one begins smaller.
            let mut larger = Pages::with_capacity((self.blocks[last].len() * 2).min(full));
            larger.copy(&self.blocks[last]);
            self.blocks[last] = larger;
        }
        self.blocks[last].extend(self.stride);
        self.len += 1;
        u32::try_from(self.len - 1).expect("fewer than 2^32 nodes")
    }

    #[inline]
    pub(crate) fn get(&self, place: u32) -> Node<'_> {
        let (block, at) = self.find(place);
        Node {
            words: &self.blocks[block][at..at + self.stride],
            code: self.code,
        }
    }

    #[inline]
    fn find(&self, place: u32) -> (usize, usize) {
        let place = place as usize;
        let within = place & ((1 << self.shift) - 1);
        (place >> self.shift, within * self.stride)
    }

    fn rest_mut(&mut self, place: u32) -> &mut [u32] {
        let (block, at) = self.find(place);
        &mut self.blocks[block][at + self.code..at + self.stride]
    }

    /// Takes a place for a vector, without links.
    pub(crate) fn fill(
        &mut self,
        place: u32,
        code: &[u32],
        (scale, bias): (f32, f32),
        (level, upper): (usize, u32),
    ) {
        let (block, at) = self.find(place);
        self.blocks[block][at..at + self.code].copy_from_slice(code);
        let rest = self.rest_mut(place);
        rest[SCALE] = scale.to_bits();
        rest[BIAS] = bias.to_bits();
        rest[STATE] = LIVE | (level as u32) << LEVEL;
        rest[UPPER] = upper;
    }

    /// Gives a place back.
    pub(crate) fn clear(&mut self, place: u32) {
        self.rest_mut(place)[STATE] = 0;
    }

    pub(crate) fn set_links(&mut self, place: u32, links: &[u32]) {
        let rest = self.rest_mut(place);
        rest[LINKS..LINKS + links.len()].copy_from_slice(links);
        rest[STATE] = rest[STATE] & !0xffff | links.len() as u32;
    }

    /// Links that a node can have on the lowest level.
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

    /// The code with all that a distance needs.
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

    /// What the node adds to all distances from it.
    #[inline]
    pub(crate) fn bias(self) -> f32 {
        f32::from_bits(self.rest()[BIAS])
    }

    /// Whether the place is taken by a node that has this level.
    #[inline]
    pub(crate) fn has_level(self, level: usize) -> bool {
        let state = self.rest()[STATE];
        state & LIVE != 0 && self.level() >= level
    }

    pub(crate) fn level(self) -> usize {
        (self.rest()[STATE] >> LEVEL & 0xff) as usize
    }

    pub(crate) fn upper(self) -> u32 {
        self.rest()[UPPER]
    }

    /// The links of the lowest level.
    #[inline]
    pub(crate) fn links(self) -> &'a [u32] {
        let rest = self.rest();
        let len = (rest[STATE] & 0xffff) as usize;
        &rest[LINKS..LINKS + len]
    }
}
