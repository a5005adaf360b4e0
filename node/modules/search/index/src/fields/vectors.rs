//! A vector field: the vectors of each document as they were written, and for HNSW a graph of their short codes.
//!
//! A query on such a graph needs few vectors in full. So those that a hash has byte for byte are not copied.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;

use holdfast_vector::{Format, Graph, Options, Query, Scratch};

use super::distance::{Target, decode};
use crate::store::{Bits, Column, Lists};
use crate::{Algorithm, VectorOptions};

/// With fewer dimensions, the errors of one byte a number do not cancel out, and floats are short anyway.
const LEAST_CODED_DIMS: usize = 64;

/// So many vectors show whether one byte a number tells them apart. If not, the graph gets floats.
const SAMPLE: usize = 64;

/// The vectors of a document.
#[derive(PartialEq)]
enum Written {
    Copied(Box<[u8]>),
    /// Only the key has it. This is a hash of its bytes, which shows whether a write has changed it.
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
    /// For HNSW, while there are vectors.
    linked: Option<Linked>,
}

struct Linked {
    graph: Graph,
    scratch: Scratch,
    /// The places of each document's vectors in the graph.
    places: Lists<u32>,
    /// The document of each place.
    owners: Column<u32>,
    /// Documents with a vector that the graph refuses, because the square of its length is not a finite float.
    strays: BTreeSet<u32>,
    /// Until the format is settled: the vector at each place, and its hash.
    sample: Option<BTreeMap<u32, (Vec<f32>, u64)>>,
}

impl Linked {
    fn new(options: &VectorOptions) -> Linked {
        let format = if options.dims < LEAST_CODED_DIMS {
            Format::Float32
        } else {
            Format::Int8
        };
        let graph = Graph::new(Options {
            links: options.links.max(2),
            effort: options.ef_construction.max(options.links),
            ..Options::new(options.dims, options.metric, format)
        });
        Linked {
            graph,
            scratch: Scratch::default(),
            places: Lists::default(),
            owners: Column::default(),
            strays: BTreeSet::new(),
            sample: (format == Format::Int8).then(BTreeMap::new),
        }
    }

    /// Notes a vector that has been inserted, and settles the format once there are enough.
    fn learn(&mut self, place: u32, vector: Vec<f32>, hash: u64) {
        if let Some(sample) = &mut self.sample {
            sample.insert(place, (vector, hash));
        }
        let Some(sample) = self.sample.take_if(|it| it.len() == SAMPLE) else {
            return;
        };
        if self.graph.blurs(sample.values().map(|it| &it.0[..])) {
            self.graph = Graph::new(Options {
                format: Format::Float32,
                ..*self.graph.options()
            });
            // The graph has never been larger, so no place is free.
            for (place, (vector, hash)) in sample {
                let new = self.graph.insert(&mut self.scratch, &vector, hash);
                assert_eq!(new, Ok(place), "a vector keeps its place");
            }
        }
    }

    fn memory(&self) -> usize {
        let sampled = self.sample.as_ref().map_or(0, BTreeMap::len);
        let sample = sampled * self.graph.options().dims * size_of::<f32>();
        self.graph.memory() + self.places.memory() + self.owners.memory() + sample
    }

    fn set(&mut self, doc: u32, mut hash: u64, vectors: impl Iterator<Item = Vec<f32>>) {
        for place in self.places.get(doc) {
            self.graph.remove(&mut self.scratch, *place);
            self.owners.replace(*place, None);
            self.sample.as_mut().and_then(|it| it.remove(place));
        }
        self.strays.remove(&doc);
        let mut places = Vec::new();
        for vector in vectors {
            match self.graph.insert(&mut self.scratch, &vector, hash) {
                Ok(place) => {
                    self.owners.replace(place, Some(doc));
                    places.push(place);
                    self.learn(place, vector, hash);
                }
                Err(_) => _ = self.strays.insert(doc),
            }
            // Each vector of a document gets a level of its own.
            hash = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
        }
        self.places.set(doc, &places);
    }

    /// The documents of what a search has found, and accepted strays, sorted by their numbers.
    fn docs_of(&self, found: &[(u32, f32)], mut accept: impl FnMut(u32) -> bool) -> Vec<u32> {
        let owners = found.iter().map(|(place, _)| *self.owners.at(*place));
        let strays = self.strays.iter().copied().filter(|doc| accept(*doc));
        let mut docs: Vec<u32> = owners.chain(strays).collect();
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
        }
    }

    /// Borrowed vectors are the bytes of the key's field.
    pub(crate) fn set(&mut self, doc: u32, hash: u64, vectors: Cow<'_, [u8]>) {
        let options = &self.options;
        let is_coded = options.algorithm == Algorithm::Hnsw && options.dims >= LEAST_CODED_DIMS;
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
        if self.written.len() == 0 {
            self.linked = None;
        } else if options.algorithm == Algorithm::Hnsw {
            let vectors = vectors
                .chunks_exact(options.size())
                .map(|vector| decode(options.element, vector));
            self.linked
                .get_or_insert_with(|| Linked::new(options))
                .set(doc, hash, vectors);
        }
    }

    /// The documents that have a vector.
    pub(crate) fn docs(&self) -> &Bits {
        self.written.present()
    }

    pub(crate) fn len(&self) -> usize {
        self.written.len()
    }

    /// The exact distance of a document's nearest vector. `read` gives the field of its key.
    pub(crate) fn distance<'k>(
        &self,
        target: &Target,
        doc: u32,
        read: impl FnOnce() -> Option<Cow<'k, [u8]>>,
    ) -> Option<f64> {
        match self.written.get(doc)? {
            Written::Copied(vectors) => Some(target.distance(vectors)),
            Written::InKey(_) => read().map(|vector| target.distance(&vector)),
        }
    }

    /// Those of some documents, which are sorted, that have about the nearest `count` vectors by their codes. It is `None`
    /// if there is no graph, or if it refuses the target.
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

    /// The accepted documents of about the nearest `query.count` vectors, sorted by their numbers. It is `None` if there
    /// is no graph, if the graph refuses the target, or if it finds too few.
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

    pub(crate) fn memory(&self) -> usize {
        self.written.memory() + self.written_size + self.linked.as_ref().map_or(0, Linked::memory)
    }
}
