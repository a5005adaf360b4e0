//! JSON documents: their in-memory representation, parsing and serialization, paths, and the logic
//! of the `JSON.` commands.
//!
//! This crate is independent of keys and clients. [`run`] executes a command on one document, and
//! [`Document`] provides what persistence, replication and memory limits need.
//!
//! | file | contents |
//! |---|---|
//! | `tree.rs`, `packed.rs` | the in-memory representation |
//! | `builder.rs`, `edit.rs` | building and editing documents |
//! | `parse.rs`, `text.rs` | parsing and serializing JSON text |
//! | `path` | both path languages |
//! | `commands` | the commands, with valkey-json and RedisJSON semantics |
//! | `rdb.rs`, `cbor.rs`, `bson.rs` | the file formats, and BSON input |

#![forbid(unsafe_code)]

mod bson;
mod builder;
mod cbor;
mod commands;
mod edit;
mod number;
mod packed;
mod parse;
mod path;
mod precision;
pub mod rdb;
mod text;
mod tree;

pub use builder::Builder;
pub use commands::{
    Change, Command, Context, Effect, Outcome, Reply, ToSet, apply, check_args, get_for_many,
    is_effect, run,
};
pub use edit::NewItem;
pub use number::Number;
pub use parse::{MAX_DEPTH, ParseError, ParseErrorKind, Parser, Rules, Source, parse};
pub use path::{
    Budget, Dialect, Fault, Found, Path, Purpose, Selection, cached_pattern_bytes, select,
    select_nodes,
};
pub use precision::Precision;
pub use text::Format;
pub use tree::{Document, Items, List, Node, Value};
