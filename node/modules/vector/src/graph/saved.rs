//! Saves a graph node by node, and restores it.
//!
//! Nodes are saved in id order, as little-endian 32-bit words:
//!
//! ```text
//! free node:   0
//! other nodes: 1 (current) or 2 (retired) | level | scale | norm | code … | links of each level
//! links:       count | id …
//! ```
//!
//! No names are saved. After a restore, the caller presents each of its vectors to *claim* a node
//! with exactly that code, and retires the unclaimed nodes. A stale copy therefore cannot produce
//! a wrong result.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::{Coded, Graph};
use crate::Options;

const FREE: u32 = 0;
const CURRENT: u32 = 1;
const RETIRED: u32 = 2;

/// The memory that [`Restorer::finish`] takes per node.
const FINISH_BYTES: usize = 64;

/// The nodes of a restored graph that no vector has claimed, by the hash of their code.
#[derive(Default)]
pub struct Unclaimed(BTreeSet<(u64, u32)>);

fn fingerprint(code: &[u32], scale: f32) -> u64 {
    let mut hasher = DefaultHasher::new();
    (code, scale.to_bits()).hash(&mut hasher);
    hasher.finish()
}

impl Unclaimed {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes a node that stores exactly what an insertion of `vector` would store.
    pub fn claim(&mut self, graph: &Graph, vector: &[f32]) -> Option<u32> {
        if self.is_empty() {
            return None;
        }
        let (code, scale, norm) = graph.encode(graph.options.format, &graph.prepare(vector).ok()?);
        let hash = fingerprint(&code, scale);
        let (_, place) = *self.0.range((hash, 0)..=(hash, u32::MAX)).next()?;
        let node = graph.nodes.get(place);
        let is_equal = (node.code(), node.scale(), node.bias()) == (&code[..], scale, norm);
        (is_equal && self.0.remove(&(hash, place))).then_some(place)
    }

    /// Takes an arbitrary node.
    pub fn pop(&mut self) -> Option<u32> {
        self.0.pop_last().map(|(_, place)| place)
    }
}

impl Graph {
    /// Returns an exclusive upper bound of the node ids.
    pub fn end(&self) -> u32 {
        self.nodes.len() as u32
    }

    /// Appends the saved form of a node to `out`.
    ///
    /// The graph may change between calls. `is_new` must be set for a node that was inserted after
    /// the first call. The nodes saved earlier lack their links to it, so it is saved as retired.
    pub fn save_node(&self, place: u32, is_new: bool, out: &mut Vec<u8>) {
        let mut write = |words: &[u32]| out.extend(words.iter().flat_map(|it| it.to_le_bytes()));
        let node = self.nodes.get(place);
        if !node.has_level(0) {
            return write(&[FREE]);
        }
        let state = match node.is_current(0) && !is_new {
            true => CURRENT,
            false => RETIRED,
        };
        write(&[state, node.level() as u32]);
        write(&[node.scale().to_bits(), node.bias().to_bits()]);
        write(node.code());
        for level in 0..=node.level() {
            let links = self.links(place, level);
            write(&[links.len() as u32]);
            write(links);
        }
    }
}

/// Rebuilds a graph from the output of [`Graph::save_node`].
pub struct Restorer {
    graph: Graph,
    /// The saved state of each node.
    states: Vec<u32>,
}

impl Restorer {
    /// `options` must be those of the saved graph.
    pub fn new(options: Options) -> Restorer {
        Restorer {
            graph: Graph::new(options),
            states: Vec::new(),
        }
    }

    /// Adds the next nodes. Returns `None` unless `bytes` is a sequence of valid nodes.
    pub fn read(self, bytes: &[u8]) -> Option<Restorer> {
        self.read_within(bytes, &|| usize::MAX)
    }

    /// Like [`read`](Self::read), but also gives up when `room` returns too few bytes to finish.
    pub fn read_within(mut self, bytes: &[u8], room: &dyn Fn() -> usize) -> Option<Restorer> {
        let (words, []) = bytes.as_chunks() else {
            return None;
        };
        let words: Vec<u32> = words.iter().map(|it| u32::from_le_bytes(*it)).collect();
        let mut rest = &words[..];
        while let Some(&state) = rest.split_off_first() {
            if room() <= self.states.len() * FINISH_BYTES + self.graph.growth() {
                return None;
            }
            match state {
                FREE => _ = self.graph.nodes.grow(),
                CURRENT | RETIRED => self.read_node(&mut rest)?,
                _ => return None,
            }
            self.states.push(state);
        }
        Some(self)
    }

    fn read_node(&mut self, rest: &mut &[u32]) -> Option<()> {
        let Options { format, dims, .. } = self.graph.options;
        let head = rest.split_off(..3)?;
        let node = Coded {
            numbers: rest.split_off(..format.words(dims))?.into(),
            level: head[0] as usize,
            scale: f32::from_bits(head[1]),
            norm: f32::from_bits(head[2]),
        };
        let place = self.graph.put(&node).ok()?;
        for level in 0..=node.level {
            let count = *rest.split_off_first()? as usize;
            if count > self.graph.capacity(level) {
                return None;
            }
            self.graph.set_links(place, level, rest.split_off(..count)?);
        }
        Some(())
    }

    /// Drops invalid links and returns the graph. Takes time linear in its size.
    pub fn finish(self) -> (Graph, Unclaimed) {
        let Restorer { mut graph, states } = self;
        let (mut unclaimed, mut links) = (Vec::new(), Vec::new());
        for (place, state) in (0..).zip(&states) {
            if *state == FREE {
                graph.free.push(place);
                continue;
            }
            let saved_links = graph.links(place, 0).len();
            for level in 0..=graph.level(place) {
                let exists =
                    |link: &&u32| states.get(**link as usize).is_some_and(|it| *it != FREE);
                links.clear();
                links.extend(graph.links(place, level).iter().filter(exists));
                graph.set_links(place, level, &links);
            }
            // If many of a node's neighbours were freed during the save, searches may not reach it.
            let node = graph.nodes.get(place);
            if *state == RETIRED || node.links().len() * 4 < saved_links * 3 {
                graph.retire(place);
            } else {
                unclaimed.push((fingerprint(node.code(), node.scale()), place));
            }
        }
        (graph, Unclaimed(unclaimed.into_iter().collect()))
    }
}
