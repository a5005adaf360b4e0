//! A graph index for the nearest neighbours of vectors (HNSW: Malkov and Yashunin, 2016).
//!
//! Each vector is a node with links to some near ones, so that a search walks towards its target. Few nodes are also on
//! upper levels, where a step leads further. Nodes hold their vectors in one of several [`Format`]s. A search whose target
//! the caller has in full should ask for more vectors than it needs, and rank them by [`Metric::distance`].
//!
//! Nothing here reads a clock, starts a thread or draws a random number: the same calls build the same graph on processors
//! with the same instructions. Others round sums differently, which can change links.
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

mod codes;
mod graph;
mod kernels;
mod nodes;
mod pages;
mod search;
mod visited;

pub use codes::Format;
pub use graph::{Coded, Graph};
pub use search::Scratch;

/// How far two vectors are from each other.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// One less the inner product.
    InnerProduct,
    /// One less the cosine of the angle.
    Cosine,
}

impl Metric {
    /// The distance of two vectors, from all their digits.
    ///
    /// # Panics
    /// They have different numbers of dimensions.
    pub fn distance(self, a: &[f32], b: &[f32]) -> f32 {
        assert_eq!(a.len(), b.len(), "dimensions of two vectors");
        let sum = |term: fn(f32, f32) -> f32| kernels::sum(a, b, term);
        match self {
            Metric::L2 => sum(|a, b| (a - b) * (a - b)),
            Metric::InnerProduct => 1.0 - sum(|a, b| a * b),
            Metric::Cosine => {
                // The product of the squares could overflow, or become 0.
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

/// How a graph is built. It stays the same.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Numbers of each vector.
    pub dims: usize,
    pub metric: Metric,
    pub format: Format,
    /// Links of a new node on each level. On the lowest one it can get twice as many.
    pub links: usize,
    /// Candidates among which a new node's links are chosen.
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

/// What a search is to find.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    /// Vectors wanted.
    pub count: usize,
    /// The nearest nodes that the search keeps on its way. With more of them it is slower and misses less.
    pub width: usize,
    /// Nodes whose links it follows at most, whatever it has found. For filters that accept few.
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
