//! The relationship between a deployment and its standby. This crate performs no I/O.
//!
//! Each shard has a [`Pairing`] in its log, which only a [`Change`] or a mirror's [`Progress`]
//! modifies. Changes are derived from [`Report`]s: by [`Pairing::react`] on a shard's leader, and by
//! [`plan`] for an operator's command. `docs/internals/standby.md` has the safety argument.

mod change;
mod pairing;
pub mod plan;
mod report;
mod request;
#[cfg(test)]
mod tests;
mod wire;

pub use change::{Action, Change, Context, Refusal};
pub use pairing::{ADDRESSES_MAX, Key, Pairing, Progress, READER, Role, Terms};
pub use report::{Problem, ProblemKind, Report};
pub use request::Request;
pub use wire::Wire;
