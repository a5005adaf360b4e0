//! What the caller gives to an index, and what it learns about its documents.

use std::borrow::Cow;

use crate::Language;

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
    pub shapes_size: usize,
    pub doc_table_size: usize,
    pub key_table_size: usize,
    pub sortable_size: usize,
}

impl Value<'_> {
    /// Its strings, of which a field of a hash is the only one.
    pub(crate) fn strings(&self) -> &[Cow<'_, [u8]>] {
        match self {
            Value::Bytes(bytes) => std::slice::from_ref(bytes),
            Value::Strings(strings) => strings,
            _ => &[],
        }
    }
}
