//! The value of a list key: a single listpack while small, a deque of nodes (quicklist) when large.
//!
//! `list-max-listpack-size` limits the size of a node, and a larger element gets a node of its own.
//! Nodes are never empty. Access by index skips whole nodes.
//!
//! With `list-compress-depth` set, nodes that have at least that many nodes on both sides are
//! compressed. A command updates only the nodes that it modifies or moves across this boundary, so
//! lists created before the directive was set are compressed gradually.

use super::limits::TypeLimits;
use super::list_node::{Node, NodeLimit, View};
use super::listpack::{Elem, Listpack};
use super::packed::{PackedBox, block_bytes};
use holdfast_heap::{Mover, Relocate};
use std::collections::VecDeque;
use std::ops::Range;

/// The two ends of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The head: `LEFT`.
    Left,
    /// The tail: `RIGHT`.
    Right,
}

/// The large list encoding: a deque of nodes.
#[derive(Debug, Clone, Default)]
pub struct Quicklist {
    nodes: VecDeque<Node>,
    len: usize,
    /// Number of uncompressed nodes at each end. 0 disables compression.
    depth: usize,
}

/// The value of a list key.
#[derive(Debug, Clone)]
pub enum ListValue {
    Pack(Listpack),
    Quick(PackedBox<Quicklist>),
}

impl Default for ListValue {
    fn default() -> Self {
        Self::new()
    }
}

impl Quicklist {
    /// Iterates over the nodes from head to tail.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.iter()
    }

    /// Returns the node that holds element `index` and the index within that node. `index` must be
    /// in range.
    fn locate(&self, index: usize) -> (usize, usize) {
        if index <= self.len / 2 {
            let mut rest = index;
            for (i, n) in self.nodes.iter().enumerate() {
                let len = n.len();
                if rest < len {
                    return (i, rest);
                }
                rest -= len;
            }
        } else {
            let mut behind = self.len;
            for (i, n) in self.nodes.iter().enumerate().rev() {
                behind -= n.len();
                if index >= behind {
                    return (i, index - behind);
                }
            }
        }
        unreachable!("an index is below the length");
    }

    fn push(&mut self, end: End, s: &[u8], limits: &TypeLimits) {
        let limit = &NodeLimit::of(limits);
        self.depth = limits.list_compress_depth;
        self.len += 1;
        let node = match end {
            End::Left => self.nodes.front_mut(),
            End::Right => self.nodes.back_mut(),
        };
        if let Some(lp) = node.and_then(|n| n.room_for(s.len(), limit)) {
            match end {
                End::Left => lp.push_front(s),
                End::Right => lp.push_back(s),
            }
            return;
        }
        let (node, before) = (Node::of(s, limit), self.nodes.len());
        match end {
            End::Left => self.nodes.push_front(node),
            End::Right => self.nodes.push_back(node),
        }
        self.settle(0..0, before);
    }

    /// Inserts `s` before the element at `index`, which must be in range.
    fn insert(&mut self, index: usize, s: &[u8], limits: &TypeLimits) {
        self.depth = limits.list_compress_depth;
        let (i, within) = self.locate(index);
        let before = self.nodes.len();
        self.insert_at(i, within, s, &NodeLimit::of(limits));
        self.len += 1;
        self.settle(i.saturating_sub(1)..i + 3, before);
    }

    /// Inserts `s` into node `i`, or next to it if the node is full.
    fn insert_at(&mut self, mut i: usize, within: usize, s: &[u8], limit: &NodeLimit) {
        if let Some(lp) = self.nodes[i].room_for(s.len(), limit) {
            let at = lp.seek(within).unwrap_or(lp.end());
            lp.insert(at, s);
            return;
        }
        if within > 0
            && let Node::Pack(lp) = self.nodes[i].open()
        {
            let tail = lp.split_off(lp.seek(within).expect("index out of bounds the node"));
            self.nodes.insert(i + 1, Node::Pack(tail));
            i += 1;
        }
        // The insertion point is now just before node `i`. Prepend to that node, append to the
        // previous one, or create a new node.
        if let Some(lp) = self.nodes[i].room_for(s.len(), limit) {
            lp.push_front(s);
        } else if let Some(lp) = i
            .checked_sub(1)
            .and_then(|p| self.nodes[p].room_for(s.len(), limit))
        {
            lp.push_back(s);
        } else {
            self.nodes.insert(i, Node::of(s, limit));
        }
    }

    /// Replaces the element at `index`, which must be in range.
    fn set(&mut self, index: usize, s: &[u8], limits: &TypeLimits) {
        let limit = NodeLimit::of(limits);
        self.depth = limits.list_compress_depth;
        let (i, within) = self.locate(index);
        match self.nodes[i].open() {
            Node::Pack(lp) => {
                let at = lp.seek(within).expect("index out of bounds the node");
                if !Node::fits(lp, lp.get(at).byte_len(), s.len(), &limit) {
                    self.insert(index, s, limits);
                    return self.remove(index + 1, 1);
                }
                lp.replace(at, s);
            }
            node => *node = Node::of(s, &limit),
        }
        self.settle(i..i + 1, self.nodes.len());
    }

    fn remove(&mut self, start: usize, mut n: usize) {
        let (first, mut within) = self.locate(start);
        let (mut i, before) = (first, self.nodes.len());
        self.len -= n;
        while n > 0 {
            let len = self.nodes[i].len();
            let here = n.min(len - within);
            n -= here;
            if here == len {
                // Remove consecutive whole nodes with a single drain.
                let first = i;
                i += 1;
                while n > 0 && i < self.nodes.len() && self.nodes[i].len() <= n {
                    n -= self.nodes[i].len();
                    i += 1;
                }
                self.nodes.drain(first..i);
                i = first;
            } else {
                if let Node::Pack(lp) = self.nodes[i].open() {
                    lp.remove_at(within, here);
                }
                i += 1;
            }
            within = 0;
        }
        self.settle(first..i, before);
    }

    /// Compresses or decompresses nodes to match their current position. Visits the `changed` nodes
    /// and those that crossed a depth boundary since the list had `before` nodes.
    fn settle(&mut self, changed: Range<usize>, before: usize) {
        let (depth, count) = (self.depth, self.nodes.len());
        if depth == 0 {
            return;
        }
        let moved = count.abs_diff(before);
        let (left, right) = (depth.min(count), count.saturating_sub(depth));
        let borders = match count > before {
            true => [left..left + moved, right.saturating_sub(moved)..right],
            false => [left.saturating_sub(moved)..left, right..right + moved],
        };
        for range in [changed].into_iter().chain(borders) {
            for i in range.start..range.end.min(count) {
                match (depth..right).contains(&i) {
                    true => self.nodes[i].compress(),
                    false => _ = self.nodes[i].open(),
                }
            }
        }
    }

    fn append_node(&mut self, node: Node, limits: &TypeLimits) {
        let n = node.len();
        if n > 0 {
            self.depth = limits.list_compress_depth;
            self.len += n;
            self.nodes.push_back(node);
            self.settle(0..0, self.nodes.len() - 1);
        }
    }
}

impl ListValue {
    /// Frees about `n` elements from the tail of a deleted list, in whole nodes. Returns `true` if
    /// more remain.
    pub fn discard(&mut self, n: usize) -> bool {
        match self {
            ListValue::Pack(_) => false,
            ListValue::Quick(list) => {
                // A node holds about 8 KiB, so count it as 64 elements.
                let nodes = list.nodes.len().saturating_sub(n.div_ceil(64));
                list.nodes.truncate(nodes);
                nodes > 0
            }
        }
    }

    /// Creates an empty list in the listpack encoding.
    pub fn new() -> Self {
        ListValue::Pack(Listpack::new())
    }

    /// Builds a list from nodes loaded from a file. Empty nodes are dropped.
    pub fn from_nodes(nodes: impl IntoIterator<Item = Node>, limits: &TypeLimits) -> Self {
        let mut quick = Quicklist::default();
        for node in nodes {
            quick.append_node(node, limits);
        }
        let mut list = ListValue::Quick(PackedBox::new(quick));
        list.fit(limits);
        list
    }

    /// Appends a whole node. Used when loading.
    pub fn append_node(&mut self, node: Node, limits: &TypeLimits) {
        self.make_quick(limits).append_node(node, limits);
    }

    /// Converts to the quicklist encoding.
    fn make_quick(&mut self, limits: &TypeLimits) -> &mut Quicklist {
        if let ListValue::Pack(lp) = self {
            let mut quick = Quicklist::default();
            quick.append_node(Node::Pack(std::mem::take(lp)), limits);
            *self = ListValue::Quick(PackedBox::new(quick));
        }
        match self {
            ListValue::Quick(q) => q,
            ListValue::Pack(_) => unreachable!("list was just converted to a quicklist"),
        }
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(&self) -> &'static str {
        match self {
            ListValue::Pack(_) => "listpack",
            ListValue::Quick(_) => "quicklist",
        }
    }

    pub fn len(&self) -> usize {
        match self {
            ListValue::Pack(lp) => lp.len(),
            ListValue::Quick(q) => q.len,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Converts to the quicklist encoding if adding `count` elements totalling `bytes` bytes would
    /// exceed the listpack limit.
    pub fn prepare(&mut self, bytes: usize, count: usize, limits: &TypeLimits) {
        if let ListValue::Pack(lp) = self
            && NodeLimit::of(limits).exceeded(lp.byte_len() + bytes, lp.len() + count)
        {
            self.make_quick(limits);
        }
    }

    fn pack_again(&mut self, share: usize, limits: &TypeLimits) {
        let ListValue::Quick(q) = self else {
            return;
        };
        let limit = NodeLimit::of(limits);
        let len = q.len;
        if q.nodes.len() == 1
            && let Node::Pack(lp) = q.nodes[0].open()
            && lp.byte_len() <= limit.bytes / share
            && len <= limit.count / share
        {
            *self = ListValue::Pack(std::mem::take(lp));
        } else if q.nodes.is_empty() {
            *self = ListValue::new();
        }
    }

    /// Converts back to a listpack after removals, if the list fits in half the limit.
    pub fn shrink(&mut self, limits: &TypeLimits) {
        self.pack_again(2, limits);
    }

    /// Chooses the encoding for a newly built list.
    pub fn fit(&mut self, limits: &TypeLimits) {
        self.prepare(0, 0, limits);
        self.pack_again(1, limits);
    }

    /// Pushes `s` at `end`. Call [`ListValue::prepare`] first.
    pub fn push(&mut self, end: End, s: &[u8], limits: &TypeLimits) {
        match self {
            ListValue::Pack(lp) => match end {
                End::Left => lp.push_front(s),
                End::Right => lp.push_back(s),
            },
            ListValue::Quick(q) => q.push(end, s, limits),
        }
    }

    /// Inserts `s` before the element at `index`, or at the tail if `index` is past the end.
    pub fn insert(&mut self, index: usize, s: &[u8], limits: &TypeLimits) {
        if index >= self.len() {
            return self.push(End::Right, s, limits);
        }
        match self {
            ListValue::Pack(lp) => {
                let at = lp.seek(index).unwrap_or(lp.end());
                lp.insert(at, s);
            }
            ListValue::Quick(q) => q.insert(index, s, limits),
        }
    }

    /// Removes and returns the element at `end`. Does not change the encoding; see
    /// [`ListValue::shrink`].
    pub fn pop(&mut self, end: End) -> Option<Box<[u8]>> {
        let index = match end {
            End::Left => 0,
            End::Right => self.len().checked_sub(1)?,
        };
        let s = self.get(index)?;
        self.remove(index, 1);
        Some(s)
    }

    /// Returns a copy of the element at `index`.
    pub fn get(&self, index: usize) -> Option<Box<[u8]>> {
        self.iter_from(index, false).next().map(|e| e.to_boxed())
    }

    /// Replaces the element at `index`. Returns `false` if it is out of range. Call
    /// [`ListValue::prepare`] first.
    pub fn set(&mut self, index: usize, s: &[u8], limits: &TypeLimits) -> bool {
        if index >= self.len() {
            return false;
        }
        match self {
            ListValue::Pack(lp) => {
                let at = lp.seek(index).expect("below the length");
                lp.replace(at, s);
            }
            ListValue::Quick(q) => q.set(index, s, limits),
        }
        true
    }

    /// Removes up to `n` elements starting at `start`.
    pub fn remove(&mut self, start: usize, n: usize) {
        let n = n.min(self.len().saturating_sub(start));
        if n == 0 {
            return;
        }
        match self {
            ListValue::Pack(lp) => lp.remove_at(start, n),
            ListValue::Quick(q) => q.remove(start, n),
        }
    }

    /// Iterates from head to tail.
    pub fn iter(&self) -> Iter<'_> {
        self.iter_from(0, false)
    }

    /// Iterates from `index` towards the tail, or towards the head if `reverse` is set.
    pub fn iter_from(&self, index: usize, reverse: bool) -> Iter<'_> {
        let mut iter = Iter {
            list: self,
            next_node: None,
            node: None,
            open: None,
            at: None,
            reverse,
        };
        if index < self.len() {
            let (node, within) = match self {
                ListValue::Pack(_) => (0, index),
                ListValue::Quick(q) => q.locate(index),
            };
            iter.next_node = Some(node);
            iter.enter_node();
            iter.at = iter.view().and_then(|node| node.seek(within));
        }
        iter
    }

    /// Iterates over owned copies of the elements.
    pub fn to_vecs(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut iter = self.iter();
        std::iter::from_fn(move || iter.next().map(|e| e.to_vec()))
    }

    /// Returns the number of quicklist nodes and their total uncompressed size, or `None` for a
    /// listpack.
    pub fn nodes_and_bytes(&self) -> Option<(usize, usize)> {
        let ListValue::Quick(q) = self else {
            return None;
        };
        Some((q.nodes.len(), q.nodes.iter().map(Node::byte_len).sum()))
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        match self {
            ListValue::Pack(lp) => lp.memory(),
            ListValue::Quick(q) => {
                q.nodes.iter().map(Node::memory).sum::<usize>()
                    + block_bytes(q.nodes.capacity() * size_of::<Node>())
                    + block_bytes(size_of::<Quicklist>())
            }
        }
    }
}

/// A lending iterator over a list, in either direction. An element is valid only until the next
/// call, because it may point into a decompressed copy of a node.
#[derive(Debug)]
pub struct Iter<'a> {
    list: &'a ListValue,
    /// Index of the next node to visit.
    next_node: Option<usize>,
    /// The current node, if it is uncompressed.
    node: Option<View<'a>>,
    /// A decompressed copy of the current node, if it is compressed.
    open: Option<Node>,
    /// Position of the next element in the current node, or `None` at its end.
    at: Option<usize>,
    reverse: bool,
}

impl Iter<'_> {
    #[allow(
        clippy::should_implement_trait,
        reason = "what it returns borrows from the iterator"
    )]
    pub fn next(&mut self) -> Option<Elem<'_>> {
        if self.at.is_none() {
            self.enter_node();
        }
        let at = self.at?;
        let node = match &self.open {
            Some(node) => node.view().ok(),
            None => self.node,
        };
        let (elem, next) = node?.get_and_next(at, self.reverse);
        self.at = next;
        Some(elem)
    }

    fn view(&self) -> Option<View<'_>> {
        match &self.open {
            Some(node) => node.view().ok(),
            None => self.node,
        }
    }

    /// Advances to the next node, if any.
    fn enter_node(&mut self) {
        let Some(index) = self.next_node else {
            return;
        };
        (self.node, self.open) = match self.list {
            ListValue::Pack(lp) => ((index == 0).then_some(View::Pack(lp)), None),
            ListValue::Quick(q) => match q.nodes.get(index).map(Node::view) {
                Some(Ok(node)) => (Some(node), None),
                Some(Err(copy)) => (None, Some(copy)),
                None => (None, None),
            },
        };
        self.at = self.view().and_then(|node| node.first(self.reverse));
        self.next_node = match self.reverse {
            true => index.checked_sub(1),
            false => self.at.map(|_| index + 1),
        };
    }
}

holdfast_heap::relocate!(Quicklist { nodes });

impl Relocate for ListValue {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            ListValue::Pack(it) => it.relocate(mover),
            ListValue::Quick(it) => it.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_as_a_deque_in_both_encodings() {
        let mut seed = 9u64;
        let mut rnd = move |n: usize| {
            seed = seed
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (seed >> 33) as usize % n
        };
        for (list_size, list_compress_depth) in [
            (-1, 0),
            (3, 0),
            (0, 0),
            (128, 0),
            (3, 1),
            (0, 1),
            (5, 4),
            (-1, 2),
        ] {
            let mut limits = TypeLimits {
                list_size,
                list_compress_depth,
                ..TypeLimits::default()
            };
            let (mut list, mut model) = (ListValue::new(), Vec::<Vec<u8>>::new());
            for round in 0..6000 {
                // Change the compression depth while the list exists.
                if round % 1000 == 0 && list_compress_depth > 0 {
                    limits.list_compress_depth = rnd(list_compress_depth * 2 + 1);
                }
                let s = match rnd(30) {
                    0 => vec![b'L'; 4000 + rnd(6000)],
                    1..=10 => rnd(1000).to_string().into_bytes(),
                    _ => vec![b'a' + rnd(26) as u8; rnd(60)],
                };
                let i = rnd(model.len() + 1);
                let grow = if round < 3000 { 6 } else { 3 };
                if rnd(10) < grow {
                    list.prepare(s.len(), 1, &limits);
                    match rnd(4) {
                        0 => {
                            list.push(End::Left, &s, &limits);
                            model.insert(0, s);
                        }
                        1 => {
                            list.push(End::Right, &s, &limits);
                            model.push(s);
                        }
                        2 => {
                            list.insert(i, &s, &limits);
                            model.insert(i, s);
                        }
                        _ if i < model.len() => {
                            assert!(list.set(i, &s, &limits));
                            model[i] = s;
                        }
                        _ => {}
                    }
                } else {
                    match rnd(3) {
                        0 => assert_eq!(list.pop(End::Right).map(Vec::from), model.pop()),
                        1 if !model.is_empty() => {
                            assert_eq!(list.pop(End::Left).map(Vec::from), Some(model.remove(0)));
                        }
                        _ => {
                            let n = rnd(6).min(model.len() - i);
                            list.remove(i, n);
                            model.drain(i..i + n);
                        }
                    }
                    list.shrink(&limits);
                }
                assert_eq!(list.len(), model.len());
                assert_eq!(list.get(i).as_deref(), model.get(i).map(|e| &e[..]));
                if round % 100 == 0 {
                    assert_eq!(list.to_vecs().collect::<Vec<_>>(), model);
                    let mut elements = list.iter_from(i, true);
                    let back: Vec<_> =
                        std::iter::from_fn(|| elements.next().map(|e| e.to_vec())).collect();
                    let want: Vec<_> = match i < model.len() {
                        true => model[..=i].iter().rev().cloned().collect(),
                        false => Vec::new(),
                    };
                    assert_eq!(back, want);
                }
            }
        }
    }

    /// Renders each node as `c` if it is compressed and `-` otherwise.
    fn nodes(list: &ListValue) -> String {
        let ListValue::Quick(q) = list else {
            return "small".into();
        };
        let is_compressed = |node| matches!(node, &Node::Compressed(_));
        q.nodes()
            .map(|node| if is_compressed(node) { 'c' } else { '-' })
            .collect()
    }

    #[test]
    fn nodes_far_from_both_ends_are_compressed() {
        let limits = |list_compress_depth| TypeLimits {
            list_size: 2,
            list_compress_depth,
            ..TypeLimits::default()
        };
        let element = [b'x'; 100];
        let mut list = ListValue::new();
        list.prepare(1200, 12, &limits(0));
        (0..12).for_each(|_| list.push(End::Right, &element, &limits(0)));
        assert_eq!(nodes(&list), "------");
        // After compression is enabled, it applies only to nodes that are modified or move away
        // from an end.
        (0..8).for_each(|_| list.push(End::Left, &element, &limits(1)));
        assert_eq!(nodes(&list), "-cccc---c-");
        list.set(14, b"y", &limits(1));
        assert_eq!(nodes(&list), "-cccc--cc-");
        list.pop(End::Left);
        list.pop(End::Left);
        assert_eq!(nodes(&list), "-ccc--cc-");
        list.remove(7, 11);
        assert_eq!(nodes(&list), "-cc-");
        let whole =
            ListValue::from_nodes((0..6).map(|_| Node::Plain([b'x'; 9000].into())), &limits(2));
        assert_eq!(nodes(&whole), "--cc--");
        assert!(whole.memory() < 4 * block_bytes(9000) + 1000);
        assert!(whole.to_vecs().eq((0..6).map(|_| vec![b'x'; 9000])));
    }
}
