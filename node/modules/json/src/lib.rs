//! JSON documents: how they lie in memory, their text, the paths into them, and what the `JSON.` commands do with them.
//!
//! Nothing here knows of keys or clients. [`run`] executes a command on one document, and [`Document`] has what files,
//! copies and memory limits need.
//!
//! | file | |
//! |---|---|
//! | `tree.rs`, `packed.rs` | documents in memory |
//! | `builder.rs`, `edit.rs` | making and changing them |
//! | `parse.rs`, `text.rs` | JSON text, in and out |
//! | `path` | both languages for paths |
//! | `commands` | the commands, as valkey-json and as RedisJSON answer them |
//! | `rdb.rs`, `cbor.rs`, `bson.rs` | the forms in files, and another for input |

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
pub use path::{Dialect, Fault, Found, Path, Purpose, Selection, select};
pub use text::Format;
pub use tree::{Document, Items, List, Node, Value};
