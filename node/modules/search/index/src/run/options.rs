//! Options for executing a query.

use crate::Language;

/// The scoring function.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Scorer {
    #[default]
    TfIdf,
    TfIdfDocNorm,
    Bm25,
    Bm25Std,
    DisMax,
    DocScore,
}

impl Scorer {
    /// Parses the argument of `SCORER`.
    pub fn parse(name: &[u8]) -> Option<Scorer> {
        Some(match name {
            b"TFIDF" => Scorer::TfIdf,
            b"TFIDF.DOCNORM" => Scorer::TfIdfDocNorm,
            b"BM25" => Scorer::Bm25,
            b"BM25STD" => Scorer::Bm25Std,
            b"DISMAX" => Scorer::DisMax,
            b"DOCSCORE" => Scorer::DocScore,
            _ => return None,
        })
    }
}

/// The sort order of hits. Ties are broken by the order in which documents were last put, reversed
/// if `ascending` is false.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Order {
    /// Highest score first.
    #[default]
    Score,
    /// Least recently put document first.
    Written,
    /// By [`Index::sortable`]. Documents without a value come last.
    Field { field: usize, ascending: bool },
    /// By the distance whose name is at index `at` of [`Query::distance_names`].
    Distance { at: usize, ascending: bool },
}

type KeyFilter<'a> = &'a dyn Fn(&[u8]) -> bool;

/// Read access to the hash keys from which the documents were indexed.
pub trait Hashes {
    /// Applies `distance` to the value of a field, if it exists.
    fn measure(&self, key: &[u8], name: &[u8], distance: &dyn Fn(&[u8]) -> f64) -> Option<f64>;
}

/// Options for [`Index::search`](crate::Index::search).
#[derive(Clone, Copy)]
pub struct Search<'a> {
    /// The number of hits to return (offset plus count). With 0, matches are only counted.
    /// Unlimited by default.
    pub limit: usize,
    pub order: Order,
    /// Whether to compute scores even if hits are not ordered by score. Scores that are not
    /// computed are 0.
    pub scores: bool,
    pub scorer: Scorer,
    pub verbatim: bool,
    /// The field names given with `INFIELDS`.
    pub in_fields: Option<&'a [&'a [u8]]>,
    pub in_keys: Option<&'a [&'a [u8]]>,
    pub slop: Option<u32>,
    pub in_order: bool,
    pub language: Option<Language>,
    /// A key filter. Rejected keys are not returned, not counted, and not considered for the K
    /// nearest.
    pub accept: Option<KeyFilter<'a>>,
    /// The source of vectors that were put as [`Value::Bytes`](crate::Value::Bytes) and not copied
    /// into the index. Without it, such vectors are not found.
    pub hashes: Option<&'a dyn Hashes>,
    /// Polled periodically. If it keeps returning `true`, the search fails with
    /// `Timeout limit was reached`. The caller may also pause the search here.
    pub timed_out: Option<&'a dyn Fn() -> bool>,
    /// Returns how many bytes the process can still allocate.
    pub room: Option<fn() -> u64>,
    /// Minimum length of a prefix, suffix or infix; shorter ones match nothing. Defaults to 2.
    pub min_prefix: usize,
    /// Maximum number of terms that one pattern or fuzzy word may match. Exceeding it is an error.
    pub max_expansions: usize,
}

impl Default for Search<'_> {
    fn default() -> Self {
        Search {
            limit: usize::MAX,
            order: Order::Score,
            scores: false,
            scorer: Scorer::TfIdf,
            verbatim: false,
            in_fields: None,
            in_keys: None,
            slop: None,
            in_order: false,
            language: None,
            accept: None,
            hashes: None,
            timed_out: None,
            room: None,
            min_prefix: 2,
            max_expansions: 100_000,
        }
    }
}
