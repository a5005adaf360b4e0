//! How a query is run.

use std::borrow::Cow;

use crate::Language;

/// How hits are scored.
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
    /// The scorer that `SCORER` calls so.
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

/// Which hits come first. Ties are in the order in which the documents were last put, reversed if `ascending` is false.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Order {
    /// The highest score.
    #[default]
    Score,
    /// The document that was put first.
    Written,
    /// By [`Index::sortable`]. Documents without a value come last.
    Field { field: usize, ascending: bool },
    /// By the distance at this position of [`Query::distance_names`].
    Distance { at: usize, ascending: bool },
}

type KeyFilter<'a> = &'a dyn Fn(&[u8]) -> bool;

/// The hashes that the documents were made of.
pub trait Hashes {
    fn field(&self, key: &[u8], name: &[u8]) -> Option<Cow<'_, [u8]>>;
}

/// How a query is run.
#[derive(Clone, Copy)]
pub struct Search<'a> {
    /// Hits wanted: offset plus count. With 0 they are only counted. The default is all.
    pub limit: usize,
    pub order: Order,
    /// Whether hits need scores although they are not ordered by them. Otherwise their scores are 0.
    pub scores: bool,
    pub scorer: Scorer,
    pub verbatim: bool,
    /// Names of `INFIELDS`.
    pub in_fields: Option<&'a [&'a [u8]]>,
    pub in_keys: Option<&'a [&'a [u8]]>,
    pub slop: Option<u32>,
    pub in_order: bool,
    pub language: Option<Language>,
    /// Keys that it refuses are neither hits nor counted, nor among the K nearest.
    pub accept: Option<KeyFilter<'a>>,
    /// Vectors that were put as [`Value::Bytes`](crate::Value::Bytes) may be read from here. Without it they are not found.
    pub hashes: Option<&'a dyn Hashes>,
    /// Asked now and then. If it returns true, the search fails with `Timeout limit was reached`.
    pub timed_out: Option<&'a dyn Fn() -> bool>,
    /// The shortest prefix, suffix or infix that matches anything. The default is 2.
    pub min_prefix: usize,
    /// A pattern or fuzzy word that matches more terms is an error.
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
            min_prefix: 2,
            max_expansions: 100_000,
        }
    }
}
