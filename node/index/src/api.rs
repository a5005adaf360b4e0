//! The interface, ahead of its implementation.
#![allow(unused_variables)]

use std::borrow::Cow;
use std::ops::Range;

use crate::{Error, Field, Language, Schema};

/// What a key has for one field of the schema.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value<'a> {
    #[default]
    Missing,
    /// A field of a hash, for any type; or one JSON string, for text, a tag or a place.
    Bytes(Cow<'a, [u8]>),
    /// Any number of JSON strings. Without any, the field is present but has no value, as for `null`.
    Strings(Vec<Cow<'a, [u8]>>),
    /// Any number of JSON numbers, for a numeric field.
    Numbers(Vec<f64>),
    /// Any number of JSON arrays, for a vector field.
    Vectors(Vec<Vec<f64>>),
}

impl<'a> From<&'a [u8]> for Value<'a> {
    fn from(bytes: &'a [u8]) -> Value<'a> {
        Value::Bytes(bytes.into())
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Value<'a> {
        text.as_bytes().into()
    }
}

/// What is indexed of a key.
#[derive(Clone, Copy, Debug)]
pub struct Document<'a> {
    /// In the order of the schema's fields. Those beyond its end are missing.
    pub values: &'a [Value<'a>],
    /// From `SCORE_FIELD`.
    pub score: Option<f64>,
    /// From `LANGUAGE_FIELD`.
    pub language: Option<Language>,
}

impl<'a> Document<'a> {
    pub fn new(values: &'a [Value<'a>]) -> Document<'a> {
        Document {
            values,
            score: None,
            language: None,
        }
    }
}

/// Why a document is not indexed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Rejected {
    pub field: usize,
    pub message: String,
}

/// A document of an index. The number is valid until the index changes.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct DocId(pub u32);

/// The value by which a document is sorted.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub enum Sortable<'a> {
    Number(f64),
    Text(&'a [u8]),
}

/// Figures for `FT.INFO`. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Stats {
    pub docs: usize,
    /// Documents that were ever put, which `FT.INFO` calls `max_doc_id`.
    pub puts: u64,
    /// Different words and stems.
    pub terms: usize,
    /// Pairs of a document and a term, tag, number or place.
    pub records: usize,
    /// Words of all documents.
    pub positions: usize,
    pub inverted_size: usize,
    pub positions_size: usize,
    pub vector_size: usize,
    pub doc_table_size: usize,
    pub key_table_size: usize,
    pub sortable_size: usize,
}

/// The documents of one schema.
pub struct Index {
    schema: Schema,
}

impl Index {
    /// The seed keys the hashes of keys and words. Only the levels of vectors in a graph depend on it.
    pub fn new(schema: Schema, seed: u64) -> Index {
        Index { schema }
    }
    pub fn schema(&self) -> &Schema {
        &self.schema
    }
    /// Adds fields from [`Schema::parse_fields`]. Documents lack them until they are put again.
    pub fn add_fields(&mut self, fields: Vec<Field>) {
        todo!()
    }
    /// Adds or replaces a document. Fields that have not changed cost little. After an error the key is not in the index.
    pub fn put(&mut self, key: &[u8], document: &Document<'_>) -> Result<(), Rejected> {
        todo!()
    }
    /// Returns whether the key was in the index.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        todo!()
    }
    pub fn len(&self) -> usize {
        todo!()
    }
    pub fn is_empty(&self) -> bool {
        todo!()
    }
    pub fn find(&self, key: &[u8]) -> Option<DocId> {
        todo!()
    }
    pub fn key(&self, doc: DocId) -> &[u8] {
        todo!()
    }
    /// The documents from a number on, in the order of their numbers. A document keeps its number until it is removed.
    pub fn docs(&self, from: DocId) -> impl Iterator<Item = DocId> {
        std::iter::empty()
    }
    /// The first value of a `SORTABLE` field, or of any numeric one. Text is in lower case unless the field is `UNF`.
    pub fn sortable(&self, doc: DocId, field: usize) -> Option<Sortable<'_>> {
        todo!()
    }
    /// Takes time in proportion to the number of fields, as does [`memory`](Self::memory).
    pub fn stats(&self) -> Stats {
        todo!()
    }
    /// Bytes that it takes.
    pub fn memory(&self) -> usize {
        todo!()
    }
    /// The tags of a field, sorted. Other types of field have none.
    pub fn tag_values(&self, field: usize) -> impl Iterator<Item = &[u8]> {
        std::iter::empty()
    }
    /// Adds words to a group of synonyms. It applies to all documents at once.
    pub fn add_synonyms(&mut self, group: &[u8], words: &[impl AsRef<[u8]>]) {
        todo!()
    }
    /// Each word that has synonyms, with its groups.
    pub fn synonyms(&self) -> impl Iterator<Item = (&[u8], &[Vec<u8>])> {
        std::iter::empty()
    }

    /// Runs a query that was parsed with this index's schema.
    pub fn search(
        &self,
        query: &Query,
        search: &Search<'_>,
        scratch: &mut Scratch,
    ) -> Result<Found, Error> {
        todo!()
    }
    /// The text of `FT.EXPLAIN`. Each line ends with a line feed.
    pub fn explain(&self, query: &Query, search: &Search<'_>) -> Result<Vec<u8>, Error> {
        todo!()
    }
    /// Finds the words of a query in the texts of its hits.
    pub fn highlighter(&self, query: &Query, search: &Search<'_>) -> Result<Highlighter, Error> {
        todo!()
    }
    /// The words of a query that no document has, each with words at most `distance` edits away.
    /// Words of `include` are suggested too, and those of `exclude` count as correct.
    pub fn spellcheck(
        &self,
        query: &Query,
        distance: usize,
        include: &[&[u8]],
        exclude: &[&[u8]],
    ) -> Vec<Misspelled> {
        todo!()
    }
}

/// How the text of a query is read.
#[derive(Clone, Copy, Debug)]
pub struct Syntax<'a> {
    /// 1 to 4. The default is 1.
    pub dialect: u8,
    /// Names and values of `PARAMS`.
    pub params: &'a [(&'a [u8], &'a [u8])],
    pub no_stopwords: bool,
}

impl Default for Syntax<'_> {
    fn default() -> Self {
        Syntax {
            dialect: 1,
            params: &[],
            no_stopwords: false,
        }
    }
}

/// A parsed query, with the values of its parameters.
#[derive(Clone, Debug)]
pub struct Query {}

impl Query {
    pub fn parse(schema: &Schema, text: &[u8], syntax: &Syntax<'_>) -> Result<Query, Error> {
        todo!()
    }
    /// Adds the argument `FILTER field min max`.
    pub fn filter_numeric(
        &mut self,
        schema: &Schema,
        field: &[u8],
        min: &[u8],
        max: &[u8],
    ) -> Result<(), Error> {
        todo!()
    }
    /// Adds the argument `GEOFILTER field longitude latitude radius unit`.
    pub fn filter_geo(
        &mut self,
        schema: &Schema,
        field: &[u8],
        circle: [&[u8]; 4],
    ) -> Result<(), Error> {
        todo!()
    }
    /// The names under which it yields distances, such as `__v_score`. That of KNN is the first.
    pub fn distance_names(&self) -> &[Vec<u8>] {
        todo!()
    }
    /// The K of a KNN query.
    pub fn knn(&self) -> Option<usize> {
        todo!()
    }
}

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
        todo!()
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
    pub accept: Option<&'a dyn Fn(&[u8]) -> bool>,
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
            timed_out: None,
            min_prefix: 2,
            max_expansions: 100_000,
        }
    }
}

/// The memory of searches. Each thread has one, and uses it for all indexes.
#[derive(Default)]
pub struct Scratch {}

/// A document that matches.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Hit {
    pub doc: DocId,
    pub score: f64,
}

/// The answer to a query.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// All matches, whatever the limit. For KNN at most K.
    pub total: usize,
    pub hits: Vec<Hit>,
}

impl Found {
    /// A hit's distance for this position of [`Query::distance_names`].
    pub fn distance(&self, doc: DocId, at: usize) -> Option<f64> {
        todo!()
    }
}

/// The options of `SUMMARIZE`.
#[derive(Clone, Copy, Debug)]
pub struct Summary<'a> {
    /// `FRAGS`, by default 3.
    pub fragments: usize,
    /// `LEN`, in words, by default 20.
    pub len: usize,
    /// By default `... `.
    pub separator: &'a [u8],
}

/// The words that a query matches.
pub struct Highlighter {}

impl Highlighter {
    /// Where they are in the text of a field.
    pub fn matches(&self, field: usize, text: &[u8]) -> Vec<Range<usize>> {
        todo!()
    }
    /// A field's text after `HIGHLIGHT` with an opening and a closing tag, `SUMMARIZE`, or both.
    pub fn render(
        &self,
        field: usize,
        text: &[u8],
        tags: Option<(&[u8], &[u8])>,
        summary: Option<&Summary<'_>>,
    ) -> Vec<u8> {
        todo!()
    }
}

/// A word of a query that no document has.
#[derive(Clone, Debug, PartialEq)]
pub struct Misspelled {
    pub word: Vec<u8>,
    /// Words with the share of the documents that have them, the most frequent first.
    pub suggestions: Vec<(f64, Vec<u8>)>,
}
