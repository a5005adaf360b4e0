//! The pipeline of `FT.AGGREGATE` and its expression language.
//!
//! Nothing here knows of keys, indexes or clients. [`Steps`] reads the steps from a command's arguments, [`Plan`] resolves
//! their names against a [`Schema`], and [`Run`] takes the matching documents, whose values it gets from [`Documents`].
//!
//! | file | |
//! |---|---|
//! | `args.rs` | reading arguments |
//! | `value.rs`, `number.rs` | values, their order and their text |
//! | `expression` | the language of `APPLY` and `FILTER` |
//! | `steps.rs`, `plan.rs`, `run.rs` | the pipeline as written, resolved and running |
//! | `group.rs`, `reduce.rs`, `hll.rs`, `sort.rs` | the steps that hold rows back |

#![forbid(unsafe_code)]

mod args;
mod expression;
mod group;
mod hll;
mod number;
mod plan;
mod reduce;
mod run;
mod shards;
mod sort;
mod steps;
mod value;

pub use args::{ArgError, Args, shown};
pub use expression::Expression;
pub use number::{format_general, format_number, parse_number};
pub use plan::{Attribute, Computed, Plan, Schema, Source};
pub use run::{Budget, Documents, Output, Row, Run};
pub use sort::{Top, compare_cells};
pub use steps::{Steps, limit_args};
pub use value::{Text, Value};

/// The error is the text of an error reply.
pub type Result<T> = std::result::Result<T, String>;
