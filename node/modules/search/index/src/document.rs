//! Input and output types of an index: documents, field values, errors and statistics.

use std::borrow::Cow;

use crate::Language;

/// A document's value for one schema field.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value<'a> {
    #[default]
    Missing,
    /// A hash field of any type, or a single JSON string for a text, tag or geo field.
    Bytes(Cow<'a, [u8]>),
    /// Zero or more JSON strings. An empty list means that the field is present but has no value,
    /// as with `null`.
    Strings(Vec<Cow<'a, [u8]>>),
    /// Zero or more JSON numbers, for a numeric field.
    Numbers(Vec<f64>),
    /// Zero or more JSON arrays, for a vector field.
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

/// The indexable content of a key.
#[derive(Clone, Copy, Debug)]
pub struct Document<'a> {
    /// Field values in schema order. Fields past the end of the slice are treated as missing.
    pub values: &'a [Value<'a>],
    /// The value of the `SCORE_FIELD`, if any.
    pub score: Option<f64>,
    /// The value of the `LANGUAGE_FIELD`, if any.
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

/// The reason why a document could not be indexed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Rejected {
    pub field: usize,
    pub message: String,
}

/// Identifies a document in an index. Valid only until the index is modified.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct DocId(pub u32);

/// A document's sort key.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub enum Sortable<'a> {
    Number(f64),
    Text(&'a [u8]),
}

/// Index statistics for `FT.INFO`. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Stats {
    pub docs: usize,
    /// Total number of documents ever added or replaced. `FT.INFO` reports it as `max_doc_id`.
    pub puts: u64,
    /// Number of distinct words and stems.
    pub terms: usize,
    /// Number of index entries, each pairing a document with a term, tag, number or location.
    pub records: usize,
    /// Total number of word occurrences in all documents.
    pub positions: usize,
    pub inverted_size: usize,
    pub positions_size: usize,
    pub vector_size: usize,
    pub shapes_size: usize,
    /// The part of the other sizes that vacant slots occupy, excluding graph nodes.
    pub vacant_size: usize,
    pub doc_table_size: usize,
    pub key_table_size: usize,
    pub sortable_size: usize,
}

impl Value<'_> {
    /// Returns the value's strings. A hash field yields exactly one.
    pub(crate) fn strings(&self) -> &[Cow<'_, [u8]>] {
        match self {
            Value::Bytes(bytes) => std::slice::from_ref(bytes),
            Value::Strings(strings) => strings,
            _ => &[],
        }
    }
}
