//! Storage for a vector field: each document's original vectors and, for HNSW, a graph of their
//! quantized forms.
//!
//! A graph query needs only a few vectors at full precision. Vectors that a hash key stores
//! verbatim are therefore read from the key instead of being copied into the index.

mod saved;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;

use holdfast_heap::{Mover, Relocate};
use holdfast_vector::{Format, Graph, Options, Query, Scratch, Unclaimed};

use super::Store;
use super::distance::{Target, decode};
use crate::store::{Bits, Column, Lists};
use crate::{Algorithm, Index, VectorOptions};

pub use saved::{GraphLoader, SaveCursor};

/// Minimum number of dimensions for 8-bit quantization. With fewer, quantization errors do not
/// average out, and float vectors are small anyway.
const QUANTIZED_DIMS_MIN: usize = 64;

/// Number of vectors sampled to check that 8-bit quantization distinguishes them. If it does not,
/// the graph is rebuilt with floats.
const SAMPLE: usize = 64;

/// Estimated microseconds of pending repair work that each insertion does. This bounds the memory
/// of removed vectors even if the caller never has time for [`Index::repair`].
const REPAIR_US: usize = 200;

/// A restored graph is abandoned if it has none of the vectors of this many first documents. Its
/// format was then chosen for unrelated vectors.
const MISSES_MAX: usize = 64;

/// The work done on HNSW graphs so far, in vectors.
#[derive(Clone, Copy, Debug, Default)]
pub struct GraphCounts {
    /// Excludes vectors that were found in a restored graph.
    pub insertions: u64,
    pub removals: u64,
}

/// A change of a document's vectors.
struct Update {
    doc: u32,
    /// The hash of the document's key.
    hash: u64,
    vectors: Vec<Vec<f32>>,
}

/// A document's full-precision vectors.
#[derive(PartialEq)]
enum Written {
    Copied(Box<[u8]>),
    /// The vector is stored only in the key. Holds a hash of its bytes, to detect whether a write
    /// changed it.
    InKey(u64),
}

impl Default for Written {
    fn default() -> Written {
        Written::InKey(0)
    }
}

impl Written {
    fn size(&self) -> usize {
        match self {
            Written::Copied(bytes) => bytes.len(),
            Written::InKey(_) => 0,
        }
    }
}

pub(crate) struct Vectors {
    pub(crate) options: VectorOptions,
    written: Column<Written>,
    written_size: usize,
    /// The HNSW graph. Present only for HNSW fields with at least one vector.
    linked: Option<Linked>,
    /// How often `linked` has been replaced.
    generation: u64,
    counts: GraphCounts,
}

struct Linked {
    graph: Graph,
    scratch: Scratch,
    /// The graph node ids of each document's vectors.
    places: Lists<u32>,
    /// The document that owns each graph node.
    owners: Column<u32>,
    /// Documents with a vector that the graph rejects because its squared norm is not a finite
    /// float.
    unindexable: BTreeSet<u32>,
    /// The vector and hash of each graph node, kept until the graph's format is decided.
    sample: Option<BTreeMap<u32, (Vec<f32>, u64)>>,
    /// A wrapping count of insertions, and its value when each node was inserted. They tell a save
    /// which nodes are newer than its start.
    insertions: u32,
    insertion_of: Column<u32>,
    /// The nodes of a restored graph that have no owner yet.
    unclaimed: Unclaimed,
    /// The updates of a restored graph, until a document claims one of its nodes.
    misses: Option<Vec<Update>>,
}

fn graph_options(options: &VectorOptions, format: Format) -> Options {
    Options {
        links: options.links.max(2),
        effort: options.ef_construction.max(options.links),
        ..Options::new(options.dims, options.metric, format)
    }
}

impl Linked {
    fn new(options: &VectorOptions) -> Linked {
        let format = if options.dims < QUANTIZED_DIMS_MIN {
            Format::Float32
        } else {
            Format::Int8
        };
        Linked {
            graph: Graph::new(graph_options(options, format)),
            scratch: Scratch::default(),
            places: Lists::default(),
            owners: Column::default(),
            unindexable: BTreeSet::new(),
            sample: (format == Format::Int8).then(BTreeMap::new),
            insertions: 0,
            insertion_of: Column::default(),
            unclaimed: Unclaimed::default(),
            misses: None,
        }
    }

    /// Adds an inserted vector to the sample, and decides the graph's format once the sample is
    /// full.
    fn learn(&mut self, place: u32, vector: &[f32], hash: u64) {
        if let Some(sample) = &mut self.sample {
            sample.insert(place, (vector.to_vec(), hash));
        }
        let Some(sample) = self.sample.take_if(|it| it.len() == SAMPLE) else {
            return;
        };
        if self.graph.blurs(sample.values().map(|it| &it.0[..])) {
            self.graph = Graph::new(Options {
                format: Format::Float32,
                ..*self.graph.options()
            });
            // The graph has never held more than `SAMPLE` vectors, so its node ids have no gaps,
            // and reinserting in order reproduces them.
            for (place, (vector, hash)) in sample {
                let new = self.graph.insert(&mut self.scratch, &vector, hash);
                assert_eq!(new, Ok(place), "a vector keeps its place");
            }
        }
    }

    fn memory(&self) -> usize {
        let sampled = self.sample.as_ref().map_or(0, BTreeMap::len);
        let sample = sampled * self.graph.options().dims * size_of::<f32>();
        let columns = self.places.memory() + self.owners.memory() + self.insertion_of.memory();
        self.graph.memory() + columns + sample
    }

    /// Returns a node for a vector, or `None` if the graph rejects it.
    fn add(&mut self, vector: &[f32], hash: u64, counts: &mut GraphCounts) -> Option<u32> {
        if let Some(place) = self.unclaimed.claim(&self.graph, vector) {
            self.misses = None;
            return Some(place);
        }
        self.graph.repair(&mut self.scratch, &mut { REPAIR_US });
        let place = self.graph.insert(&mut self.scratch, vector, hash).ok()?;
        self.insertion_of.replace(place, Some(self.insertions));
        self.insertions = self.insertions.wrapping_add(1);
        counts.insertions += 1;
        self.learn(place, vector, hash);
        Some(place)
    }

    fn set(&mut self, update: Update, counts: &mut GraphCounts) {
        let Update { doc, mut hash, .. } = update;
        for place in self.places.get(doc) {
            match self.sample.as_mut().and_then(|it| it.remove(place)) {
                // The graph is tiny, and `learn` relies on the immediate reuse of ids.
                Some(_) => self.graph.remove(&mut self.scratch, *place),
                None => self.graph.retire(*place),
            }
            self.owners.replace(*place, None);
            self.insertion_of.replace(*place, None);
            counts.removals += 1;
        }
        self.unindexable.remove(&doc);
        let mut places = Vec::new();
        for vector in &update.vectors {
            match self.add(vector, hash, counts) {
                Some(place) => {
                    self.owners.replace(place, Some(doc));
                    places.push(place);
                }
                None => _ = self.unindexable.insert(doc),
            }
            // Vary the hash so that each vector of a document gets an independent HNSW level.
            hash = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
        }
        self.places.set(doc, &places);
        if let Some(misses) = &mut self.misses {
            misses.push(update);
        }
    }

    /// Returns the sorted ids of the documents that own the `found` nodes, plus the `unindexable`
    /// that `accept` allows.
    fn docs_of(&self, found: &[(u32, f32)], mut accept: impl FnMut(u32) -> bool) -> Vec<u32> {
        let owners = found.iter().map(|(place, _)| *self.owners.at(*place));
        let unindexable = self.unindexable.iter().copied().filter(|doc| accept(*doc));
        let mut docs: Vec<u32> = owners.chain(unindexable).collect();
        docs.sort_unstable();
        docs.dedup();
        docs
    }
}

impl Vectors {
    pub(crate) fn new(options: VectorOptions) -> Vectors {
        Vectors {
            options,
            written: Column::default(),
            written_size: 0,
            linked: None,
            generation: 0,
            counts: GraphCounts::default(),
        }
    }

    fn has_graph(&self) -> bool {
        self.options.algorithm == Algorithm::Hnsw
    }

    fn is_restoring(&self) -> bool {
        self.linked
            .as_ref()
            .is_some_and(|it| !it.unclaimed.is_empty())
    }

    fn replace_graph(&mut self, new: Option<Linked>) {
        let old = std::mem::replace(&mut self.linked, new);
        self.counts.removals += old.map_or(0, |it| it.graph.len() as u64);
        self.generation += 1;
    }

    /// Replaces a restored graph with a new one if no document has claimed any of its nodes.
    fn abandon_unused_graph(&mut self) {
        if let Some(misses) = self.linked.as_mut().and_then(|it| it.misses.take()) {
            self.replace_graph(None);
            misses.into_iter().for_each(|it| self.update_graph(it));
        }
    }

    fn update_graph(&mut self, update: Update) {
        let linked = self
            .linked
            .get_or_insert_with(|| Linked::new(&self.options));
        linked.set(update, &mut self.counts);
        if linked.misses.as_ref().map(Vec::len) == Some(MISSES_MAX) {
            self.abandon_unused_graph();
        }
    }

    /// Replaces a document's vectors. `Cow::Borrowed` signals that the key's field holds these
    /// exact bytes.
    pub(crate) fn set(&mut self, doc: u32, hash: u64, vectors: Cow<'_, [u8]>) {
        let options = &self.options;
        let is_coded = options.algorithm == Algorithm::Hnsw && options.dims >= QUANTIZED_DIMS_MIN;
        let new = match &vectors {
            _ if vectors.is_empty() => None,
            Cow::Borrowed(bytes) if is_coded => {
                let hasher = foldhash::quality::FixedState::with_seed(hash);
                Some(Written::InKey(hasher.hash_one(bytes)))
            }
            _ => Some(Written::Copied(vectors[..].into())),
        };
        if self.written.get(doc) == new.as_ref() {
            return;
        }
        self.written_size += new.as_ref().map_or(0, Written::size);
        self.written_size -= self.written.replace(doc, new).map_or(0, |old| old.size());
        if self.written.len() == 0 && !self.is_restoring() {
            self.replace_graph(None);
        } else if self.has_graph() {
            let vectors = vectors.chunks_exact(options.size());
            let vectors = vectors.map(|it| decode(options.element, it)).collect();
            self.update_graph(Update { doc, hash, vectors });
        }
    }

    /// The documents that have a vector.
    pub(crate) fn docs(&self) -> &Bits {
        self.written.present()
    }

    pub(crate) fn len(&self) -> usize {
        self.written.len()
    }

    /// Returns the exact distance to the document's nearest vector. `in_key` computes it from the
    /// key if the index has no copy.
    pub(crate) fn distance(
        &self,
        target: &Target,
        doc: u32,
        in_key: impl FnOnce() -> Option<f64>,
    ) -> Option<f64> {
        match self.written.get(doc)? {
            Written::Copied(vectors) => Some(target.distance(vectors)),
            Written::InKey(_) => in_key(),
        }
    }

    /// Returns the documents of `among` (which must be sorted) that own the `count` nearest vectors
    /// by quantized distance. Returns `None` if there is no graph or the graph rejects the target.
    pub(crate) fn shortlist(
        &self,
        scratch: &mut Scratch,
        target: &Target,
        count: usize,
        among: &[u32],
    ) -> Option<Vec<u32>> {
        let linked = self.linked.as_ref()?;
        let places = among.iter().flat_map(|doc| linked.places.get(*doc));
        let found = (linked.graph).search_among(scratch, &target.singles, count, places.copied());
        Some(linked.docs_of(&found.ok()?, |doc| among.binary_search(&doc).is_ok()))
    }

    /// Searches the graph for the approximately nearest `query.count` vectors of accepted
    /// documents, and returns the sorted document ids. Returns `None` if there is no graph, the
    /// graph rejects the target, or the search finds too few vectors.
    pub(crate) fn candidates(
        &self,
        scratch: &mut Scratch,
        target: &Target,
        query: Query,
        mut accept: impl FnMut(u32) -> bool,
    ) -> Option<Vec<u32>> {
        let linked = self.linked.as_ref()?;
        let accepts = |place| accept(*linked.owners.at(place));
        let found = linked
            .graph
            .search(scratch, &target.singles, query, accepts);
        let found = found.ok().filter(|found| found.len() == query.count)?;
        Some(linked.docs_of(&found, accept))
    }

    /// Returns the bytes of the allocated slots that are vacant, excluding graph nodes.
    pub(crate) fn vacant_memory(&self) -> usize {
        let of_graph = |it: &Linked| {
            it.places.vacant_memory() + it.owners.vacant_memory() + it.insertion_of.vacant_memory()
        };
        self.written.vacant_memory() + self.linked.as_ref().map_or(0, of_graph)
    }

    pub(crate) fn memory(&self) -> usize {
        self.written.memory() + self.written_size + self.linked.as_ref().map_or(0, Linked::memory)
    }
}

impl Index {
    fn graphs(&self) -> impl Iterator<Item = &Vectors> {
        let all = self.stores.iter().filter_map(Store::vectors);
        all.filter(|it| it.has_graph())
    }

    fn graphs_mut(&mut self) -> impl Iterator<Item = &mut Vectors> {
        let all = self.stores.iter_mut().filter_map(Store::vectors_mut);
        all.filter(|it| it.has_graph())
    }

    /// Returns the number of vectors in all HNSW graphs.
    pub fn graph_len(&self) -> usize {
        let all = self.graphs().flat_map(|it| &it.linked);
        all.map(|it| it.graph.len()).sum()
    }

    /// Returns the memory that the graphs allocate for one more vector each.
    pub(crate) fn joint_graph_growth(&self) -> usize {
        let all = self.graphs().flat_map(|it| &it.linked);
        all.map(|it| it.graph.growth()).sum()
    }

    /// Returns the totals of all HNSW fields.
    pub fn graph_counts(&self) -> GraphCounts {
        let mut sum = GraphCounts::default();
        for vectors in self.graphs() {
            sum.insertions += vectors.counts.insertions;
            sum.removals += vectors.counts.removals;
        }
        sum
    }

    /// Returns the part of [`memory`](Self::memory) that graph nodes without a document occupy.
    pub fn reusable_memory(&self) -> usize {
        let all = self.graphs().flat_map(|it| &it.linked).map(|it| {
            let nodes = it.graph.end() as usize;
            it.graph.memory() / nodes.max(1) * (nodes - it.owners.len())
        });
        all.sum()
    }

    /// Unlinks removed vectors from the graphs, within a budget of estimated microseconds. Queries
    /// are correct without this, but slower. Returns whether work remains.
    pub fn repair(&mut self, budget_us: &mut usize) -> bool {
        self.graphs_mut().flat_map(|it| &mut it.linked).any(|it| {
            it.graph.repair(&mut it.scratch, budget_us);
            it.graph.needs_repair()
        })
    }
}

impl Relocate for Written {
    fn relocate(&mut self, mover: &mut Mover) {
        if let Written::Copied(it) = self {
            it.relocate(mover);
        }
    }
}

holdfast_heap::relocate! {
    Vectors { written, linked }
    Linked { graph, places, owners, insertion_of }
}
