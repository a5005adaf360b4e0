//! The lists of upper-level links, in chunks that clones share until they change.

use std::ops::{Index, IndexMut};
use std::sync::Arc;

const CHUNK_LEN: usize = 64;

/// All chunks except the last are full.
#[derive(Clone, Default)]
pub(super) struct Uppers(Vec<Arc<Vec<Vec<u32>>>>);

impl Uppers {
    pub fn len(&self) -> usize {
        (self.0.last()).map_or(0, |last| (self.0.len() - 1) * CHUNK_LEN + last.len())
    }

    pub fn push(&mut self, links: Vec<u32>) {
        match self.0.last_mut() {
            Some(last) if last.len() < CHUNK_LEN => Arc::make_mut(last).push(links),
            _ => self.0.push(Arc::new(vec![links])),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn pop(&mut self) {
        match self.0.last_mut() {
            Some(last) if last.len() > 1 => _ = Arc::make_mut(last).pop(),
            _ => _ = self.0.pop(),
        }
    }
}

impl Index<usize> for Uppers {
    type Output = Vec<u32>;

    #[inline]
    fn index(&self, at: usize) -> &Vec<u32> {
        &self.0[at / CHUNK_LEN][at % CHUNK_LEN]
    }
}

impl IndexMut<usize> for Uppers {
    fn index_mut(&mut self, at: usize) -> &mut Vec<u32> {
        &mut Arc::make_mut(&mut self.0[at / CHUNK_LEN])[at % CHUNK_LEN]
    }
}

holdfast_heap::relocate!(Uppers { 0 });
