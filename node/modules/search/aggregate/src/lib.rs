//! The `FT.AGGREGATE` pipeline and its expression language.
//!
//! This crate is independent of keys, indexes and clients. [`Steps`] parses the steps from a
//! command's arguments, [`Plan`] resolves their names against a [`Schema`], and [`Run`] processes
//! the matching documents, loading their values through [`Documents`].
//!
//! | file | contents |
//! |---|---|
//! | `args.rs` | argument parsing |
//! | `value.rs`, `number.rs` | values, their ordering and their formatting |
//! | `expression` | the language of `APPLY` and `FILTER` |
//! | `steps.rs`, `plan.rs`, `run.rs` | parsing, planning and executing the pipeline |
//! | `group.rs`, `reduce.rs`, `hll.rs`, `sort.rs` | the stages that buffer rows |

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
pub use number::{EXACT_INTEGERS_END, format_exact, format_general, format_number, parse_number};
pub use plan::{Attribute, Computed, Plan, Schema, Source};
pub use run::{Budget, Documents, Output, Row, Run};
pub use sort::{Top, compare_cells};
pub use steps::{Steps, limit_args};
pub use value::{Text, Value};

/// A result whose error is the message of an error reply.
pub type Result<T> = std::result::Result<T, String>;
