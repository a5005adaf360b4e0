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
use super::listpack::{Elem, Listpack, Needle};
use super::packed::{PackedBox, block_bytes};
use super::part::{Meter, Part};
use holdfast_heap::{Mover, Relocate};
use memchr::memmem::Finder;
use std::collections::VecDeque;
use std::ops::Range;

/// Average entry size up to which scanning the bytes of a node is faster than visiting its entries.
const SCANNED_ENTRY_BYTES_MAX: usize = 64;

/// The two ends of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The head: `LEFT`.
    Left,
    /// The tail: `RIGHT`.
    Right,
}

const _: () = assert!(size_of::<Part<Node>>() == size_of::<Node>());

/// Maximum number of nodes that one removal decompresses at each end, whatever the depth.
const SETTLED_NODES_MAX: usize = 16;

/// The large list encoding: a deque of nodes.
#[derive(Debug, Clone, Default)]
pub struct Quicklist {
    nodes: VecDeque<Part<Node>>,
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
        self.nodes_from(0)
    }

    /// Iterates over the nodes starting at `index`, which must not exceed their number.
    pub fn nodes_from(&self, index: usize) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.range(index..).map(|node| &**node)
    }

    pub(crate) fn freeze(&mut self, meter: &Meter) -> Self {
        Quicklist {
            nodes: self.nodes.iter_mut().map(|it| it.share(meter)).collect(),
            ..*self
        }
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
            End::Left => self.nodes.push_front(node.into()),
            End::Right => self.nodes.push_back(node.into()),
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
            self.nodes.insert(i + 1, Node::Pack(tail).into());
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
            self.nodes.insert(i, Node::of(s, limit).into());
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
        let moved = count.abs_diff(before).min(SETTLED_NODES_MAX);
        let (left, right) = (depth.min(count), count.saturating_sub(depth));
        let borders = match count > before {
            true => [left..left + moved, right.saturating_sub(moved)..right],
            false => [left.saturating_sub(moved)..left, right..right + moved],
        };
        for range in [changed].into_iter().chain(borders) {
            let nodes = self.nodes.iter_mut().enumerate();
            for (i, node) in nodes.take(range.end).skip(range.start) {
                match (depth..right).contains(&i) {
                    true => node.compress(),
                    false => _ = node.open(),
                }
            }
        }
    }

    /// Returns the least distance of a compressed node from an end.
    fn compressed_depth(&self) -> Option<usize> {
        let nodes = self.nodes().enumerate();
        let compressed = nodes.filter(|(_, node)| matches!(node, Node::Compressed(_)));
        compressed
            .map(|(i, _)| i.min(self.nodes.len() - 1 - i))
            .min()
    }

    fn append_node(&mut self, node: Node, limits: &TypeLimits) {
        let n = node.len();
        if n > 0 {
            self.depth = limits.list_compress_depth;
            self.len += n;
            self.nodes.push_back(node.into());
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

    /// Removes the `n` elements at `end`, or all if there are fewer, and calls `visit` with each.
    /// Does not change the encoding; see [`ListValue::shrink`].
    #[inline]
    pub fn pop(&mut self, end: End, n: usize, visit: impl FnMut(Elem<'_>)) {
        self.iter_from_end(end).visit(n, visit);
        match end {
            End::Left => self.remove(0, n),
            End::Right => self.remove(self.len().saturating_sub(n), n),
        }
    }

    /// Calls `found` with the index of each element that equals `wanted`, until it returns `false`.
    /// Examines at most `examined_max` elements, starting at `from`.
    pub fn search(
        &self,
        wanted: &[u8],
        from: End,
        examined_max: usize,
        mut found: impl FnMut(usize) -> bool,
    ) {
        let (needle, len, reverse) = (Needle::of(wanted), self.len(), from == End::Right);
        let (mut nodes, mut finder, mut passed) = (self.iter_from_end(from), None, 0);
        let mut report = |nth: usize| found(if reverse { len - 1 - nth } else { nth });
        while passed < examined_max.min(len) {
            match nodes.view().expect("the nodes hold all elements") {
                View::Plain(s) if s == wanted && !report(passed) => return,
                View::Plain(_) => passed += 1,
                View::Pack(lp) => {
                    // A vectorized substring search rules out most nodes. It is not worth setting
                    // up for the first node, where many searches end.
                    let is_ruled_out = passed > 0
                        && lp.byte_len() <= lp.len() * SCANNED_ENTRY_BYTES_MAX
                        && (finder.get_or_insert_with(|| Finder::new(needle.bytes())))
                            .find(lp.as_bytes())
                            .is_none();
                    let (limit, found) = (examined_max - passed, &mut |nth| report(passed + nth));
                    if !is_ruled_out && !lp.each_match(&needle, reverse, limit, found) {
                        return;
                    }
                    passed += lp.len();
                }
            }
            nodes.enter_node();
        }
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

    /// Keeps the elements for which `keeps(index, element)` is true, in the current encoding. Frees
    /// each old node before it reads the next, so that the list never exists twice.
    pub fn retain(&mut self, limits: &TypeLimits, keeps: impl Fn(usize, &[u8]) -> bool) {
        let mut limits = *limits;
        let mut kept = match self {
            ListValue::Pack(_) => ListValue::new(),
            ListValue::Quick(old) => {
                // The directive may have changed, and the list may only fit while it is compressed.
                if let Some(depth) = old.compressed_depth()
                    && !(1..=depth).contains(&limits.list_compress_depth)
                {
                    limits.list_compress_depth = depth.max(1);
                }
                old.depth = 0;
                ListValue::Quick(PackedBox::default())
            }
        };
        let limits = &limits;
        let mut index = 0;
        while !self.is_empty() {
            let mut step = self.len();
            if let (ListValue::Quick(old), ListValue::Quick(new)) = (&mut *self, &mut kept) {
                step = old.nodes[0].len();
                if matches!(&*old.nodes[0], Node::Plain(it) if keeps(index, it)) {
                    new.append_node(std::mem::take(&mut *old.nodes[0]), limits);
                    old.remove(0, 1);
                    index += 1;
                    continue;
                }
            }
            self.pop(End::Left, step, |element| {
                let mut buf = None;
                let bytes = element.bytes(&mut buf);
                if keeps(index, bytes) {
                    kept.prepare(bytes.len(), 1, limits);
                    kept.push(End::Right, bytes, limits);
                }
                index += 1;
            });
        }
        *self = kept;
    }

    /// Iterates from head to tail.
    pub fn iter(&self) -> Iter<'_> {
        self.iter_from(0, false)
    }

    /// Iterates from `end` to the other end.
    #[inline]
    pub fn iter_from_end(&self, end: End) -> Iter<'_> {
        match end {
            End::Left => self.iter(),
            End::Right => self.iter_from(self.len().saturating_sub(1), true),
        }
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
        Some((q.nodes.len(), q.nodes().map(Node::byte_len).sum()))
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        match self {
            ListValue::Pack(lp) => lp.memory(),
            ListValue::Quick(q) => {
                q.nodes().map(Node::memory).sum::<usize>()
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

    /// Calls `visit` with each of the next `n` elements, in one tight loop per node.
    #[inline]
    pub fn visit(mut self, mut n: usize, mut visit: impl FnMut(Elem<'_>)) {
        while let (Some(node), mut next @ Some(_)) = (self.view(), self.at) {
            while n > 0
                && let Some(at) = next
            {
                let element;
                (element, next) = node.get_and_next(at, self.reverse);
                visit(element);
                n -= 1;
            }
            if n == 0 {
                return;
            }
            self.at = None;
            self.enter_node();
        }
    }

    #[inline]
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
            ListValue::Quick(q) => match q.nodes.get(index).map(|node| node.view()) {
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
mod tests;
