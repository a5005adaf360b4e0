//! History checkers: an exhaustive search for short histories, and linear-time oracles for long
//! ones.

pub mod invariants;
pub mod linear;
pub mod lost;
pub mod model;
pub mod oracle;
pub mod queries;
pub mod users;

#[cfg(test)]
mod tests;
