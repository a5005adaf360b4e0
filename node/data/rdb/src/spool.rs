//! A byte queue that returns its memory to the OS as it is read.
//!
//! A module type can load a value only when all of its items have arrived. They wait in this queue,
//! which shrinks while the value grows, so the two together stay near the size of one. The blocks
//! are anonymous mappings, because the allocator would keep freed blocks resident.

use memmap2::MmapMut;
use std::collections::VecDeque;

const BLOCK: usize = 256 << 10;
/// Pages of zeros are not written, so that a mostly empty filter takes no memory here.
const ZERO_PAGE: [u8; 4096] = [0; 4096];

#[derive(Default)]
pub(crate) struct Spool {
    blocks: VecDeque<MmapMut>,
    /// The newest bytes, which do not fill a block yet.
    tail: Vec<u8>,
}

impl Spool {
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.tail.is_empty()
    }

    pub fn push(&mut self, mut bytes: &[u8]) -> Result<(), &'static str> {
        while let Some((fitting, rest)) = bytes.split_at_checked(BLOCK - self.tail.len()) {
            self.tail.extend_from_slice(fitting);
            let mut block = MmapMut::map_anon(BLOCK).map_err(|_| "out of memory for a value")?;
            let pages = self.tail.chunks(ZERO_PAGE.len());
            for (to, page) in block.chunks_mut(ZERO_PAGE.len()).zip(pages) {
                if page != ZERO_PAGE {
                    to.copy_from_slice(page);
                }
            }
            self.blocks.push_back(block);
            self.tail.clear();
            bytes = rest;
        }
        self.tail.extend_from_slice(bytes);
        Ok(())
    }

    /// Moves the oldest block to the end of `out`.
    pub fn pop_into(&mut self, out: &mut Vec<u8>) {
        match self.blocks.pop_front() {
            Some(block) => out.extend_from_slice(&block),
            None => out.append(&mut self.tail),
        }
    }
}
