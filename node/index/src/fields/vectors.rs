//! A vector field: the vectors of each document as they were written, and for HNSW a graph of their short codes.

use std::collections::BTreeSet;

use holdfast_vector::{Format, Graph, Options, Query, Scratch};

use super::distance::{Target, decode};
use crate::store::{Bits, Column, Lists};
use crate::{Algorithm, VectorOptions};

/// With fewer dimensions, the errors of one byte a number do not cancel out, and floats are short anyway.
const LEAST_CODED_DIMS: usize = 64;

pub(crate) struct Vectors {
    pub(crate) options: VectorOptions,
    written: Column<Box<[u8]>>,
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
        }
    }

    fn set(&mut self, doc: u32, mut hash: u64, vectors: impl Iterator<Item = Vec<f32>>) {
        for place in self.places.get(doc) {
            self.graph.remove(&mut self.scratch, *place);
            self.owners.replace(*place, None);
        }
        self.strays.remove(&doc);
        let mut places = Vec::new();
        for vector in vectors {
            match self.graph.insert(&mut self.scratch, &vector, hash) {
                Ok(place) => {
                    self.owners.replace(place, Some(doc));
                    places.push(place);
                }
                Err(_) => _ = self.strays.insert(doc),
            }
            // Each vector of a document gets a level of its own.
            hash = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
        }
        self.places.set(doc, &places);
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

    pub(crate) fn set(&mut self, doc: u32, hash: u64, vectors: &[u8]) {
        let old = self.written.get(doc).map_or(&[][..], |old| old);
        if old == vectors {
            return;
        }
        self.written_size = self.written_size + vectors.len() - old.len();
        self.written
            .replace(doc, (!vectors.is_empty()).then(|| vectors.into()));
        let options = &self.options;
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

    /// The exact distance of a document's nearest vector.
    pub(crate) fn distance(&self, target: &Target, doc: u32) -> Option<f64> {
        self.written
            .get(doc)
            .map(|vectors| target.distance(vectors))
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
        let Linked {
            graph,
            owners,
            strays,
            ..
        } = self.linked.as_ref()?;
        let found = graph.search(scratch, &target.singles, query, |place| {
            accept(*owners.at(place))
        });
        let found = found.ok().filter(|found| found.len() == query.count)?;
        let mut docs: Vec<u32> = found.iter().map(|(place, _)| *owners.at(*place)).collect();
        docs.extend(strays.iter().filter(|doc| accept(**doc)));
        docs.sort_unstable();
        docs.dedup();
        Some(docs)
    }

    pub(crate) fn memory(&self) -> usize {
        let linked = |own: &Linked| own.graph.memory() + own.places.memory() + own.owners.memory();
        self.written.memory() + self.written_size + self.linked.as_ref().map_or(0, linked)
    }
}
