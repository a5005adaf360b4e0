//! An ordered map whose clones share their structure.
//!
//! Cloning takes constant time, and a modification copies one path. Comparing a map with an earlier
//! clone skips the shared subtrees, so it costs as much as the modifications did. The tree is a
//! treap (Seidel and Aragon, 1996) whose priorities are hashes, so the keys determine its shape.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

type Link<V> = Option<Arc<Node<V>>>;
type Item<V> = Arc<(Vec<u8>, V)>;

#[derive(Clone)]
struct Node<V> {
    item: Item<V>,
    priority: u64,
    left: Link<V>,
    right: Link<V>,
}

#[derive(Clone, Default)]
pub struct Tree<V> {
    root: Link<V>,
    len: usize,
}

/// Returns the items below `key`, at it, and above it.
fn split<V: Clone>(link: Link<V>, key: &[u8]) -> (Link<V>, Option<Item<V>>, Link<V>) {
    let Some(mut top) = link else {
        return (None, None, None);
    };
    match key.cmp(&top.item.0) {
        Equal => (top.left.clone(), Some(top.item.clone()), top.right.clone()),
        Less => {
            let node = Arc::make_mut(&mut top);
            let (below, found, above) = split(node.left.take(), key);
            node.left = above;
            (below, found, Some(top))
        }
        Greater => {
            let node = Arc::make_mut(&mut top);
            let (below, found, above) = split(node.right.take(), key);
            node.right = below;
            (Some(top), found, above)
        }
    }
}

/// Joins two trees. All keys of `low` must be below those of `high`.
fn join<V: Clone>(low: Link<V>, high: Link<V>) -> Link<V> {
    match (low, high) {
        (None, only) | (only, None) => only,
        (Some(mut low), Some(high)) if low.priority >= high.priority => {
            let node = Arc::make_mut(&mut low);
            node.right = join(node.right.take(), Some(high));
            Some(low)
        }
        (low, Some(mut high)) => {
            let node = Arc::make_mut(&mut high);
            node.left = join(low, node.left.take());
            Some(high)
        }
    }
}

fn compare<V: Clone + PartialEq>(a: &Link<V>, b: &Link<V>, keys: &mut Vec<Vec<u8>>) {
    let (top, other) = match (a, b) {
        (None, None) => return,
        (Some(a), Some(b)) if Arc::ptr_eq(a, b) => return,
        (Some(low), Some(top)) if low.priority < top.priority => (top, a),
        (None, Some(top)) => (top, a),
        (Some(top), _) => (top, b),
    };
    let (below, found, above) = split(other.clone(), &top.item.0);
    compare(&top.left, &below, keys);
    if found.is_none_or(|it| it.1 != top.item.1) {
        keys.push(top.item.0.clone());
    }
    compare(&top.right, &above, keys);
}

impl<V> Tree<V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let mut node = self.root.as_ref()?;
        loop {
            node = match key.cmp(&node.item.0) {
                Equal => return Some(&node.item.1),
                Less => node.left.as_ref()?,
                Greater => node.right.as_ref()?,
            };
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Vec<u8>, &V)> {
        self.iter_from(Vec::new())
    }

    pub fn range(&self, keys: Range<Vec<u8>>) -> impl Iterator<Item = (&Vec<u8>, &V)> {
        self.iter_from(keys.start)
            .take_while(move |it| *it.0 < keys.end)
    }

    fn iter_from(&self, start: Vec<u8>) -> impl Iterator<Item = (&Vec<u8>, &V)> {
        let (mut next, mut path) = (&self.root, Vec::new());
        std::iter::from_fn(move || {
            while let Some(node) = next {
                if node.item.0 < start {
                    next = &node.right;
                } else {
                    path.push(node);
                    next = &node.left;
                }
            }
            let node = path.pop()?;
            next = &node.right;
            Some((&node.item.0, &node.item.1))
        })
    }
}

impl<V: Clone + PartialEq> Tree<V> {
    pub fn insert(&mut self, key: Vec<u8>, value: V) {
        let (below, old, above) = split(self.root.take(), &key);
        let node = Node {
            priority: BuildHasherDefault::<DefaultHasher>::new().hash_one(&key),
            item: Arc::new((key, value)),
            left: None,
            right: None,
        };
        self.root = join(join(below, Some(Arc::new(node))), above);
        self.len += usize::from(old.is_none());
    }

    pub fn remove(&mut self, key: &[u8]) {
        if self.get(key).is_some() {
            let (below, _, above) = split(self.root.take(), key);
            self.root = join(below, above);
            self.len -= 1;
        }
    }

    /// Inserts all items of `other`.
    pub fn overlay(&mut self, other: &Tree<V>) {
        for (key, value) in other.iter() {
            self.insert(key.clone(), value.clone());
        }
    }

    /// Returns, in order, the keys whose values differ or that only one tree has.
    pub fn differences(&self, other: &Tree<V>) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        compare(&self.root, &other.root, &mut keys);
        keys
    }
}

impl<V: Clone + PartialEq> FromIterator<(Vec<u8>, V)> for Tree<V> {
    fn from_iter<I: IntoIterator<Item = (Vec<u8>, V)>>(items: I) -> Tree<V> {
        let mut tree = Tree { root: None, len: 0 };
        for (key, value) in items {
            tree.insert(key, value);
        }
        tree
    }
}

impl<V: Clone + PartialEq> PartialEq for Tree<V> {
    fn eq(&self, other: &Tree<V>) -> bool {
        self.len == other.len && self.differences(other).is_empty()
    }
}

impl<V: Clone + Eq> Eq for Tree<V> {}

impl<V: Hash> Hash for Tree<V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        self.iter().for_each(|it| it.hash(state));
    }
}

impl<V: fmt::Debug> fmt::Debug for Tree<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::cell::Cell;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn clones_behave_like_separate_maps(steps in prop::collection::vec((0..24u8, 0..4u8), 0..60)) {
            let (mut tree, mut model) = (Tree::default(), BTreeMap::new());
            let mut earlier = (tree.clone(), model.clone());
            for (key, value) in steps {
                match value {
                    0 => earlier = (tree.clone(), model.clone()),
                    1 => {
                        tree.remove(&[key]);
                        model.remove(&vec![key]);
                    }
                    _ => {
                        tree.insert(vec![key], value);
                        model.insert(vec![key], value);
                    }
                }
                prop_assert!(tree.iter().eq(&model) && tree.len() == model.len());
                let range = vec![key]..vec![key + 5];
                prop_assert!(tree.range(range.clone()).eq(model.range(range)));
                let keys = (0..24).map(|it| vec![it]).filter(|it| model.get(it) != earlier.1.get(it));
                prop_assert_eq!(tree.differences(&earlier.0), Vec::from_iter(keys));
            }
        }
    }

    #[test]
    fn a_comparison_skips_what_is_shared() {
        #[derive(Clone)]
        struct Counted<'a>(&'a Cell<u32>);
        impl PartialEq for Counted<'_> {
            fn eq(&self, _: &Self) -> bool {
                self.0.set(self.0.get() + 1);
                true
            }
        }
        let count = Cell::new(0);
        let old = Tree::from_iter((0..10_000).map(|it| (it.to_string().into(), Counted(&count))));
        let mut new = old.clone();
        new.insert(b"55x".into(), Counted(&count));
        new.remove(b"777");
        assert_eq!(new.differences(&old), [b"55x", b"777"]);
        assert!(count.get() < 200, "{count:?}");
    }
}
