//! A radix tree that finds the indexes whose prefixes cover a key.

#[derive(Default)]
struct Node {
    /// The bytes between the parent and this node.
    label: Vec<u8>,
    /// The first byte of each child's label, in ascending order, and the child's position.
    children: Vec<(u8, usize)>,
    /// The indexes with a prefix that ends here.
    indexes: Vec<usize>,
}

impl Node {
    fn find(&self, byte: u8) -> Result<usize, usize> {
        self.children.binary_search_by_key(&byte, |it| it.0)
    }
}

/// The prefixes of one database's indexes.
pub(crate) struct Prefixes {
    /// The root comes first.
    nodes: Vec<Node>,
    pub index_count: usize,
}

impl Default for Prefixes {
    fn default() -> Prefixes {
        Prefixes {
            nodes: vec![Node::default()],
            index_count: 0,
        }
    }
}

impl Prefixes {
    pub fn add(&mut self, index: usize, prefixes: &[Vec<u8>]) {
        let mut shortest = Vec::from_iter(prefixes);
        shortest.sort();
        shortest.dedup_by(|later, earlier| later.starts_with(earlier));
        for prefix in shortest {
            let at = self.insert(prefix);
            self.nodes[at].indexes.push(index);
        }
        self.index_count += 1;
    }

    /// Returns the position of the node for a prefix, which is created if necessary.
    fn insert(&mut self, mut rest: &[u8]) -> usize {
        let mut at = 0;
        while let Some(&byte) = rest.first() {
            let child = self.nodes[at].find(byte).unwrap_or_else(|child| {
                let leaf = self.nodes.len();
                self.nodes[at].children.insert(child, (byte, leaf));
                self.nodes.push(Node {
                    label: rest.to_vec(),
                    ..Node::default()
                });
                child
            });
            at = self.nodes[at].children[child].1;
            let label = &self.nodes[at].label;
            let common = label.iter().zip(rest).take_while(|(a, b)| a == b).count();
            if common < label.len() {
                let mut tail = std::mem::take(&mut self.nodes[at]);
                self.nodes[at].label = tail.label.drain(..common).collect();
                self.nodes[at].children = vec![(tail.label[0], self.nodes.len())];
                self.nodes.push(tail);
            }
            rest = &rest[common..];
        }
        at
    }

    /// Yields each index that covers `key` once.
    pub fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let path = std::iter::successors(Some((&self.nodes[0], key)), |&(node, rest)| {
            let child = &self.nodes[node.children[node.find(*rest.first()?).ok()?].1];
            Some((child, rest.strip_prefix(&child.label[..])?))
        });
        path.flat_map(|(node, _)| node.indexes.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::Rng;

    #[test]
    fn finds_the_same_indexes_as_a_scan() {
        let mut rng = Rng::new(1);
        let mut word = || Vec::from_iter((0..rng.below(7)).map(|_| rng.below(3) as u8));
        let (mut tree, mut all) = (Prefixes::default(), Vec::new());
        for index in 0..100 {
            all.push([word(), word(), word()]);
            tree.add(index, &all[index]);
            for key in std::iter::repeat_with(&mut word).take(30) {
                let mut found = Vec::from_iter(tree.covering(&key));
                found.sort_unstable();
                let covers = |at: &usize| all[*at].iter().any(|it| key.starts_with(it));
                assert_eq!(found, Vec::from_iter((0..=index).filter(covers)));
            }
        }
    }
}
