//! A block of nodes, which a graph can share with a frozen copy of itself.
//!
//! One insertion changes nodes in dozens of blocks, which are too large to copy on write. The changed
//! nodes of a shared block are therefore stored separately, and written back by [`Relocate`].

use std::sync::Arc;

use holdfast_heap::{Mover, Relocate};

use crate::pages::Pages;

pub(crate) struct Block {
    /// Empty while the block is shared, so that the bounds check also detects sharing.
    owned: Pages,
    shared: Option<Box<Shared>>,
}

#[derive(Clone)]
struct Shared {
    base: Arc<Pages>,
    /// The nodes that differ from `base`, by index.
    changed: Arc<Vec<Option<Arc<Pages>>>>,
}

fn write_node(pages: &mut Pages, index: usize, node: &Pages) {
    pages[index * node.len()..][..node.len()].copy_from_slice(node);
}

impl Shared {
    fn node_mut(&mut self, index: usize, stride: usize) -> &mut [u32] {
        let is_changed = matches!(self.changed.get(index), Some(Some(_)));
        if !is_changed && Arc::strong_count(&self.base) == 1 {
            return &mut Arc::make_mut(&mut self.base)[index * stride..][..stride];
        }
        let changed = Arc::make_mut(&mut self.changed);
        changed.resize(self.base.len() / stride, None);
        let node = changed[index].get_or_insert_with(|| {
            let mut node = Pages::with_capacity(stride);
            node.extend(stride);
            node.copy_from_slice(&self.base[index * stride..][..stride]);
            Arc::new(node)
        });
        &mut Arc::make_mut(node)[..]
    }

    fn into_pages(self) -> Pages {
        let mut pages = Arc::try_unwrap(self.base).unwrap_or_else(|base| {
            let mut pages = Pages::with_capacity(base.capacity());
            pages.copy(&base);
            pages
        });
        for (index, node) in self.changed.iter().enumerate() {
            if let Some(node) = node {
                write_node(&mut pages, index, node);
            }
        }
        pages
    }
}

impl Block {
    pub(crate) fn new(owned: Pages) -> Block {
        let shared = None;
        Block { owned, shared }
    }

    /// Returns the memory of the block, which may lack recent changes.
    pub(crate) fn base(&self) -> &Pages {
        self.shared.as_ref().map_or(&self.owned, |it| &*it.base)
    }

    /// Returns how many words [`make_owned`](Self::make_owned) allocates.
    pub(crate) fn words_to_own(&self) -> usize {
        match &self.shared {
            Some(it) if Arc::strong_count(&it.base) > 1 => it.base.capacity(),
            _ => 0,
        }
    }

    /// Ends the sharing, which may copy the block.
    pub(crate) fn make_owned(&mut self) -> &mut Pages {
        if let Some(shared) = self.shared.take() {
            self.owned = shared.into_pages();
        }
        &mut self.owned
    }

    #[inline]
    pub(crate) fn node(&self, index: usize, stride: usize) -> &[u32] {
        let at = index * stride;
        match self.owned.get(at..at + stride) {
            Some(words) => words,
            None => &self.shared_node(index, stride)[..stride],
        }
    }

    #[cold]
    #[inline(never)]
    fn shared_node(&self, index: usize, stride: usize) -> &[u32] {
        let shared = self.shared.as_ref().expect("the node exists");
        match shared.changed.get(index) {
            Some(Some(node)) => &node[..],
            _ => &shared.base[index * stride..],
        }
    }

    pub(crate) fn node_mut(&mut self, index: usize, stride: usize) -> &mut [u32] {
        match &mut self.shared {
            Some(shared) => shared.node_mut(index, stride),
            None => &mut self.owned[index * stride..][..stride],
        }
    }

    /// Returns the same block for a frozen copy.
    pub(crate) fn share(&mut self) -> Block {
        let shared = self.shared.get_or_insert_with(|| {
            Box::new(Shared {
                base: Arc::new(std::mem::take(&mut self.owned)),
                changed: Arc::default(),
            })
        });
        Block {
            owned: Pages::default(),
            shared: Some(shared.clone()),
        }
    }
}

impl Clone for Block {
    fn clone(&self) -> Block {
        Block::new(match &self.shared {
            Some(shared) => Shared::clone(shared).into_pages(),
            None => self.owned.clone(),
        })
    }
}

impl Relocate for Block {
    fn relocate(&mut self, mover: &mut Mover) {
        let Some(Shared { base, changed }) = self.shared.as_deref_mut() else {
            return self.owned.relocate(mover);
        };
        let (Some(base), Some(changed)) = (Arc::get_mut(base), Arc::get_mut(changed)) else {
            return;
        };
        mover.each(changed.len(), |_, index| {
            if let Some(node) = changed[index].take() {
                write_node(base, index, &node);
            }
        });
        if !mover.has_stopped() {
            self.make_owned();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pages::LINE;

    #[test]
    fn changes_bypass_frozen_copies_and_are_written_back() {
        let read = |block: &Block| [0, 1, 2, 3].map(|index| block.node(index, LINE)[1]);
        let mut block = Block::new(Pages::with_capacity(4 * LINE));
        block.make_owned().extend(4 * LINE);
        block.node_mut(0, LINE)[1] = 1;
        let first = block.share();
        block.node_mut(0, LINE)[1] += 1;
        let second = block.share();
        block.node_mut(0, LINE)[1] += 1;
        block.node_mut(3, LINE)[1] = 7;
        let (copy, mut mover) = (block.clone(), Mover::default());
        block.relocate(&mut mover);
        assert_eq!([&first, &second].map(read), [[1, 0, 0, 0], [2, 0, 0, 0]]);
        drop((first, second));
        for _ in 0..4 {
            assert!(block.shared.is_some());
            block.node_mut(0, LINE)[1] += 1;
            mover.begin_step(1);
            block.relocate(&mut mover);
        }
        assert!(block.shared.is_none());
        assert_eq!([&copy, &block].map(read), [[3, 0, 0, 7], [7, 0, 0, 7]]);
    }
}
