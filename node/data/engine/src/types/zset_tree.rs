//! A counted B+ tree that orders the members of a large sorted set.
//!
//! Entries are `(score, id)` pairs. Ids are opaque to the tree, so the caller passes a comparison
//! with each call. An inner node stores the minimum entry and the entry count of each child, which
//! makes both lookup by rank and rank computation O(log n).

use super::part::{HeapSize, Meter, Part};
use crate::keyspace::slabs;
use holdfast_heap::{Mover, Relocate};

/// Maximum number of entries in a leaf.
const LEAF_MAX: usize = 64;
/// Maximum number of children of an inner node.
const INNER_MAX: usize = 32;
/// Capacity increment of a node. Small steps limit unused capacity.
const LEAF_STEP: usize = 8;
const INNER_STEP: usize = 4;

/// A tree entry. Packed to 12 bytes, so that a third more fit in the same memory than with natural
/// alignment.
#[derive(Debug, Clone, Copy, PartialEq)]
#[repr(C, packed(4))]
pub struct Key {
    /// The score. Never NaN.
    pub score: f64,
    /// The member's id, assigned by the tree's owner.
    pub id: u32,
}

#[derive(Debug, Clone)]
enum Node {
    Leaf(Vec<Key>),
    /// Only the parents of leaves are ever shared, together with those leaves.
    Inner(Part<Vec<Child>>),
}

#[derive(Debug, Clone)]
struct Child {
    min: Key,
    count: u32,
    node: Node,
}

/// A counted B+ tree. See the module documentation.
#[derive(Debug, Clone)]
pub struct Tree {
    root: Node,
    len: u32,
}

impl Default for Tree {
    fn default() -> Self {
        Tree {
            root: Node::Leaf(Vec::new()),
            len: 0,
        }
    }
}

/// Inserts into a node, growing its capacity by `step` if it is full.
fn insert_at<T>(node: &mut Vec<T>, at: usize, item: T, step: usize) {
    if node.len() == node.capacity() {
        node.reserve_exact(step);
    }
    node.insert(at, item);
}

/// Splits a node at `cut` and returns the right half.
fn split_off<T>(node: &mut Vec<T>, cut: usize, step: usize) -> Vec<T> {
    let mut right = Vec::with_capacity((node.len() - cut).next_multiple_of(step));
    right.extend(node.drain(cut..));
    node.shrink_to(cut.next_multiple_of(step));
    right
}

/// Like `partition_point`, but checks both ends first, because most sorted sets grow at one end.
#[inline]
fn point<T>(items: &[T], before: impl Fn(&T) -> bool) -> usize {
    match items {
        [.., last] if before(last) => items.len(),
        [first, ..] if !before(first) => 0,
        _ => items.partition_point(before),
    }
}

/// Requests all cache lines of a leaf at once. A binary search would wait for one after the other.
#[inline]
fn prefetch(keys: &[Key]) {
    for line in (0..size_of_val(keys)).step_by(64) {
        slabs::prefetch(keys.as_ptr().cast::<u8>().wrapping_add(line));
    }
}

/// Returns the position for `key` in a leaf. `before` reads the members of entries with the same
/// score, so the search takes two steps, and calls `fetch` for all candidates before each.
fn position(keys: &[Key], key: Key, before: impl Fn(&Key) -> bool, fetch: impl Fn(u32)) -> usize {
    prefetch(keys);
    if keys.last().is_none_or(|last| last.score < key.score) {
        return keys.len();
    }
    let fetch = |other: &Key| {
        if other.score == key.score {
            fetch(other.id);
        }
    };
    let (blocks, _) = keys.as_chunks::<8>();
    blocks.iter().for_each(|[.., last]| fetch(last));
    let from = blocks.partition_point(|[.., last]| before(last)) * 8;
    let block = &keys[from..keys.len().min(from + 7)];
    block.iter().for_each(fetch);
    from + block.partition_point(before)
}

/// Chooses the split point for a node of `max` items that overflowed on an insert at `at`. For
/// inserts at either end the split is uneven, so that sequential inserts leave nearly full nodes
/// behind.
fn cut(at: usize, max: usize) -> usize {
    match at {
        0 => max / 8,
        _ if at == max => max * 7 / 8,
        _ => max / 2,
    }
}

/// Removes from a node, shrinking its capacity in multiples of `step`.
fn remove_at<T>(node: &mut Vec<T>, at: usize, step: usize) -> T {
    let item = node.remove(at);
    if node.capacity() >= node.len() + 2 * step {
        node.shrink_to(node.len().next_multiple_of(step));
    }
    item
}

impl Node {
    fn first(&self) -> Key {
        match self {
            Node::Leaf(keys) => keys[0],
            Node::Inner(children) => children[0].min,
        }
    }

    fn size(&self) -> usize {
        match self {
            Node::Leaf(keys) => keys.len(),
            Node::Inner(children) => children.len(),
        }
    }

    fn count(&self) -> u32 {
        match self {
            Node::Leaf(keys) => keys.len() as u32,
            Node::Inner(children) => children.iter().map(|c| c.count).sum(),
        }
    }

    fn into_child(self) -> Child {
        Child {
            min: self.first(),
            count: self.count(),
            node: self,
        }
    }

    /// Inserts into this subtree. Returns the new right sibling if this node was split.
    fn insert(
        &mut self,
        key: Key,
        before: &impl Fn(&Key) -> bool,
        fetch: &impl Fn(u32),
    ) -> Option<Node> {
        match self {
            Node::Leaf(keys) => {
                let at = position(keys, key, before, fetch);
                insert_at(keys, at, key, LEAF_STEP);
                if keys.len() <= LEAF_MAX {
                    return None;
                }
                let right = split_off(keys, cut(at, LEAF_MAX), LEAF_STEP);
                Some(Node::Leaf(right))
            }
            Node::Inner(children) => {
                let children = &mut **children;
                let i = point(children, |c| before(&c.min)).saturating_sub(1);
                let child = &mut children[i];
                let split = child.node.insert(key, before, fetch);
                child.count += 1;
                child.min = child.node.first();
                let right = split?.into_child();
                child.count -= right.count;
                insert_at(children, i + 1, right, INNER_STEP);
                if children.len() <= INNER_MAX {
                    return None;
                }
                // Treat a split of the first child as an insert at the front.
                let at = if i == 0 { 0 } else { i + 1 };
                let right = split_off(children, cut(at, INNER_MAX), INNER_STEP);
                Some(Node::Inner(right.into()))
            }
        }
    }

    fn set_id(&mut self, rank: u32, id: u32) {
        match self {
            Node::Leaf(keys) => keys[rank as usize].id = id,
            Node::Inner(children) => {
                let (i, rank) = locate(children, rank);
                if rank == 0 {
                    children[i].min.id = id;
                }
                children[i].node.set_id(rank, id);
            }
        }
    }

    /// Frees up to `left` leaves, starting from the end. Returns `true` if this node is now empty.
    fn discard(&mut self, left: &mut usize) -> bool {
        let Node::Inner(children) = self else {
            *left = left.saturating_sub(1);
            return true;
        };
        if children.is_shared() {
            *left = left.saturating_sub(1);
            return true;
        }
        while *left > 0
            && let Some(last) = children.last_mut()
        {
            if last.node.discard(left) {
                children.pop();
            }
        }
        children.is_empty()
    }

    fn memory(&self) -> usize {
        match self {
            Node::Leaf(keys) => keys.capacity() * size_of::<Key>(),
            Node::Inner(children) => children.heap_bytes(),
        }
    }

    fn freeze(&mut self, meter: &Meter) -> Node {
        match self {
            Node::Leaf(keys) => Node::Leaf(keys.clone()),
            Node::Inner(children) if matches!(children[0].node, Node::Leaf(_)) => {
                Node::Inner(children.share(meter))
            }
            Node::Inner(children) => {
                let frozen = children.iter_mut().map(|child| Child {
                    node: child.node.freeze(meter),
                    ..*child
                });
                Node::Inner(Part::Owned(frozen.collect()))
            }
        }
    }

    fn remove(&mut self, rank: u32) -> Key {
        match self {
            Node::Leaf(keys) => remove_at(keys, rank as usize, LEAF_STEP),
            Node::Inner(children) => {
                let children = &mut **children;
                let (i, rank) = locate(children, rank);
                let child = &mut children[i];
                let key = child.node.remove(rank);
                child.count -= 1;
                if child.count == 0 {
                    remove_at(children, i, INNER_STEP);
                    return key;
                }
                child.min = child.node.first();
                let max = match child.node {
                    Node::Leaf(_) => LEAF_MAX,
                    Node::Inner(_) => INNER_MAX,
                };
                if child.node.size() < max / 4 {
                    let left = if i > 0 { i - 1 } else { i };
                    if left + 1 < children.len()
                        && children[left].node.size() + children[left + 1].node.size()
                            <= max * 3 / 4
                    {
                        let right = remove_at(children, left + 1, INNER_STEP);
                        children[left].merge(right);
                    }
                }
                key
            }
        }
    }
}

impl HeapSize for Child {
    fn heap_bytes(&self) -> usize {
        self.node.memory()
    }
}

impl Child {
    fn merge(&mut self, right: Child) {
        self.count += right.count;
        match (&mut self.node, right.node) {
            (Node::Leaf(a), Node::Leaf(b)) => {
                a.reserve_exact(b.len());
                a.extend(b);
            }
            (Node::Inner(a), Node::Inner(mut b)) => {
                a.reserve_exact(b.len());
                a.append(&mut b);
            }
            _ => unreachable!("all leaves are at the same depth"),
        }
    }
}

/// Returns the index of the child that contains `rank`, and the rank within that child.
fn locate(children: &[Child], mut rank: u32) -> (usize, u32) {
    for (i, c) in children.iter().enumerate() {
        if rank < c.count {
            return (i, rank);
        }
        rank -= c.count;
    }
    unreachable!("a rank is below the count");
}

impl Tree {
    /// Builds a tree from sorted keys. Its nodes are as full as ascending inserts leave them.
    pub fn from_sorted(keys: &[Key]) -> Self {
        let leaves = keys.chunks(cut(LEAF_MAX, LEAF_MAX));
        let mut level: Vec<_> = leaves.map(|keys| Node::Leaf(keys.to_vec())).collect();
        while level.len() > 1 {
            let fanout = cut(INNER_MAX, INNER_MAX);
            let parents = 0..level.len().div_ceil(fanout);
            let mut children = level.into_iter().map(Node::into_child);
            let parent = |_| Node::Inner(Part::Owned(children.by_ref().take(fanout).collect()));
            level = parents.map(parent).collect();
        }
        Tree {
            root: level.pop().unwrap_or(Node::Leaf(Vec::new())),
            len: keys.len() as u32,
        }
    }

    pub fn len(&self) -> usize {
        self.len as usize
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts `key`. `before` must return `true` for the entries that sort before it. `fetch`
    /// may prefetch what `before` reads for an id.
    pub fn insert(&mut self, key: Key, before: impl Fn(&Key) -> bool, fetch: impl Fn(u32)) {
        if let Some(right) = self.root.insert(key, &before, &fetch) {
            let left = std::mem::replace(&mut self.root, Node::Leaf(Vec::new()));
            self.root = Node::Inner(vec![left.into_child(), right.into_child()].into());
        }
        self.len += 1;
    }

    /// Removes and returns the entry at `rank`.
    ///
    /// # Panics
    /// Panics if `rank` is not less than [`Tree::len`].
    pub fn remove(&mut self, rank: usize) -> Key {
        assert!(rank < self.len());
        let key = self.root.remove(rank as u32);
        self.len -= 1;
        while let Node::Inner(children) = &mut self.root {
            match children.len() {
                0 => self.root = Node::Leaf(Vec::new()),
                1 => self.root = children.remove(0).node,
                _ => break,
            }
        }
        key
    }

    /// Changes the id of the entry at `rank`. The new id must not affect the order.
    ///
    /// # Panics
    /// Panics if `rank` is not less than [`Tree::len`].
    pub fn set_id(&mut self, rank: usize, id: u32) {
        assert!(rank < self.len());
        self.root.set_id(rank as u32, id);
    }

    /// Frees up to `n` leaves. Returns `true` if more remain. Afterwards the tree may only be
    /// discarded further or dropped.
    pub fn discard(&mut self, n: usize) -> bool {
        let mut left = n.max(1);
        !self.root.discard(&mut left)
    }

    pub(super) fn freeze(&mut self, meter: &Meter) -> Self {
        Tree {
            root: self.root.freeze(meter),
            len: self.len,
        }
    }

    /// Returns the memory used by the nodes, in bytes.
    pub fn memory(&self) -> usize {
        self.root.memory()
    }

    /// Returns the number of entries that satisfy `pred`. These entries must form a prefix of the
    /// order.
    pub fn partition_point(&self, pred: impl Fn(&Key) -> bool) -> usize {
        let (rank, keys) = self.descend(&pred);
        prefetch(keys);
        rank + keys.partition_point(pred)
    }

    /// Returns the rank of the entry with this id. `before` must return `true` for the entries that
    /// sort before it.
    pub fn rank(&self, id: u32, before: impl Fn(&Key) -> bool) -> Option<usize> {
        let (rank, keys) = self.descend(|min| min.id == id || before(min));
        prefetch(keys);
        Some(rank + keys.iter().position(|key| key.id == id)?)
    }

    /// Returns the last leaf whose first entry satisfies `pred`, or else the first leaf, and the
    /// rank at which it starts.
    fn descend(&self, pred: impl Fn(&Key) -> bool) -> (usize, &[Key]) {
        let (mut node, mut rank) = (&self.root, 0);
        loop {
            match node {
                Node::Leaf(keys) => return (rank, keys),
                Node::Inner(children) => {
                    let i = children[1..].partition_point(|c| pred(&c.min));
                    rank += children[..i]
                        .iter()
                        .map(|c| c.count as usize)
                        .sum::<usize>();
                    node = &children[i].node;
                }
            }
        }
    }

    /// Returns the leaf that contains `rank`, and the entry's index in that leaf.
    ///
    /// # Panics
    /// May panic if `rank` is not less than [`Tree::len`].
    pub fn leaf(&self, rank: usize) -> (&[Key], usize) {
        let (mut node, mut rank) = (&self.root, rank as u32);
        loop {
            match node {
                Node::Leaf(keys) => return (keys, rank as usize),
                Node::Inner(children) => {
                    let (i, r) = locate(children, rank);
                    rank = r;
                    node = &children[i].node;
                }
            }
        }
    }
}

holdfast_heap::relocate! {
    Key {}
    Child { node }
    Tree { root }
}

impl Relocate for Node {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Node::Leaf(it) => it.relocate(mover),
            Node::Inner(it) => it.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(tree: &Tree, model: &[Key]) {
        assert_eq!(tree.len(), model.len());
        for (rank, key) in model.iter().enumerate() {
            let (keys, at) = tree.leaf(rank);
            assert_eq!(keys[at], *key);
        }
    }

    #[test]
    fn behaves_as_a_sorted_vector() {
        let mut seed = 11u64;
        let mut rnd = move |n: usize| {
            seed = seed
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (seed >> 33) as usize % n
        };
        for shape in 0..3 {
            let (mut tree, mut model) = (Tree::default(), Vec::<Key>::new());
            for round in 0..30_000u32 {
                let grow = if round < 15_000 { 8 } else { 3 };
                if model.is_empty() || rnd(10) < grow {
                    let score = match shape {
                        0 => rnd(1000) as f64,
                        1 => f64::from(round),
                        _ => -f64::from(round),
                    };
                    let key = Key { score, id: round };
                    let before = |k: &Key| (k.score, k.id) < (key.score, key.id);
                    let at = model.partition_point(before);
                    assert_eq!(tree.partition_point(before), at);
                    tree.insert(key, before, |_| ());
                    assert_eq!(tree.rank(key.id, before), Some(at));
                    model.insert(at, key);
                } else {
                    let at = rnd(model.len());
                    assert_eq!(tree.remove(at), model.remove(at));
                }
                if round % 1000 == 0 {
                    check(&tree, &model);
                }
                if round % 7000 == 0 {
                    tree = Tree::from_sorted(&model);
                }
            }
            check(&tree, &model);
            while !model.is_empty() {
                let at = rnd(model.len());
                tree.remove(at);
                model.remove(at);
            }
            assert!(tree.is_empty());
        }
    }
}
