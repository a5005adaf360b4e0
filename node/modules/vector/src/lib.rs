//! An approximate nearest-neighbour index (HNSW: Malkov and Yashunin, 2016).
//!
//! Each vector is a node linked to some of its near neighbours, so that a search can move greedily
//! towards its target. A few nodes also appear on upper levels, where links span greater distances.
//! Nodes store their vectors in one of several [`Format`]s. A caller that has the full-precision
//! vectors should request more results than it needs, and rerank them with [`Metric::distance`].
//!
//! This crate uses no clock, threads or randomness: the same calls build the same graph on CPUs
//! with the same instruction set. Other CPUs round sums differently, which can change the links.
//!
//! ```
//! use holdfast_vector::{Format, Graph, Metric, Options, Query, Scratch};
//!
//! let mut scratch = Scratch::default();
//! let mut graph = Graph::new(Options::new(2, Metric::L2, Format::Float32));
//! let near = graph.insert(&mut scratch, &[1.0, 1.0], 0x5eed)?;
//! graph.insert(&mut scratch, &[3.0, 4.0], 0xfeed)?;
//! let found = graph.search(&mut scratch, &[0.0, 1.0], Query::new(1), |_| true)?;
//! assert_eq!(found, [(near, 1.0)]);
//! # Ok::<(), &str>(())
//! ```

mod block;
mod codes;
mod graph;
mod kernels;
mod nodes;
mod pages;
mod search;
mod visited;

pub use codes::Format;
pub use graph::{Coded, Graph, Restorer, Search, Unclaimed};
pub use search::Scratch;

/// A distance metric.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Metric {
    /// The squared Euclidean distance.
    L2,
    /// One minus the inner product.
    InnerProduct,
    /// One minus the cosine of the angle.
    Cosine,
}

impl Metric {
    /// Returns the distance between two vectors at full precision.
    ///
    /// # Panics
    ///
    /// Panics if their dimensions differ.
    pub fn distance(self, a: &[f32], b: &[f32]) -> f32 {
        assert_eq!(a.len(), b.len(), "dimensions of two vectors");
        let sum = |term: fn(f32, f32) -> f32| kernels::sum(a, b, term);
        match self {
            Metric::L2 => sum(|a, b| (a - b) * (a - b)),
            Metric::InnerProduct => 1.0 - sum(|a, b| a * b),
            Metric::Cosine => {
                // Take the square roots separately, because the product of the squared norms could
                // overflow or underflow.
                let lengths = sum(|a, _| a * a).sqrt() * sum(|_, b| b * b).sqrt();
                if lengths > 0.0 {
                    1.0 - sum(|a, b| a * b) / lengths
                } else {
                    1.0
                }
            }
        }
    }
}

/// The construction parameters of a graph. Only `effort` can be changed later.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The number of dimensions.
    pub dims: usize,
    pub metric: Metric,
    pub format: Format,
    /// HNSW's `M`: the number of links of a new node on each level. On the base level, a node can
    /// accumulate twice as many.
    pub links: usize,
    /// HNSW's `efConstruction`: the number of candidates from which a new node's links are chosen.
    pub effort: usize,
}

impl Options {
    pub fn new(dims: usize, metric: Metric, format: Format) -> Options {
        Options {
            dims,
            metric,
            format,
            links: 16,
            effort: 100,
        }
    }
}

/// The parameters of a search.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    /// The number of results to return.
    pub count: usize,
    /// HNSW's `ef`: the number of nearest nodes tracked during the search. Larger values improve
    /// recall but are slower.
    pub width: usize,
    /// The maximum number of nodes to expand, regardless of the results so far. Bounds the cost of
    /// highly selective filters.
    pub most: usize,
}

impl Query {
    pub fn new(count: usize) -> Query {
        Query {
            count,
            width: 100,
            most: usize::MAX,
        }
    }
}
