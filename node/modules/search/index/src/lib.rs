//! Search indexes: schemas, the query language, and text, tag, numeric, geo and vector indexes.
//!
//! This crate has no access to the keyspace, clients or a clock. A single thread modifies an
//! [`Index`]; queries only read it.
//!
//! ```
//! use holdfast_index::{Document, Index, Query, Schema, Scratch, Search, Syntax, Value};
//!
//! let schema = Schema::parse(&["SCHEMA", "title", "TEXT", "price", "NUMERIC"])?;
//! let mut index = Index::new(schema, 0x5eed);
//! let values = [Value::from("Running shoes"), Value::from("80")];
//! index.put(b"item:1", &Document::new(&values)).unwrap();
//!
//! let query = Query::parse(index.schema(), b"run @price:[0 100]", &Syntax::default())?;
//! let found = index.search(&query, &Search::default(), &mut Scratch::default())?;
//! assert_eq!(index.key(found.hits[0].doc), b"item:1");
//! # Ok::<(), holdfast_index::Error>(())
//! ```

#![forbid(unsafe_code)]

mod chinese;
mod document;
mod estimate;
mod explain;
mod fields;
mod geometry;
mod highlight;
mod index;
mod language;
mod parts;
mod pattern;
mod phonetic;
mod punctuation;
mod query;
mod run;
mod schema;
mod spelling;
mod store;
mod synonyms;
mod words;

use std::fmt;

pub use document::{DocId, Document, Rejected, Sortable, Stats, Value};
pub use fields::{GraphCounts, GraphLoader, SaveCursor};
pub use highlight::{Highlighter, Summary};
pub use holdfast_vector::Metric;
pub use index::Index;
pub use language::Language;
pub use parts::Part;
pub use punctuation::Punctuation;
pub use query::{Query, Syntax};
pub use run::{Found, Hashes, Hit, Order, Reason, Scorer, Scratch, Search};
pub use schema::{
    Algorithm, Args, Coordinates, Element, Field, Kind, Schema, Source, VectorOptions,
};
pub use spelling::Misspelled;

/// An invalid schema or query. Holds the message of the error reply, without an error code prefix.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Error(pub String);

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Error {
        Error(message.into())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Error {}
