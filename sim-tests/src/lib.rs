//! Deterministic simulation of Holdfast, and checkers for the results.
//!
//! The host build contains the parts that do not need madsim, with their unit tests: the simulated
//! disk, the history, the checkers, and plan generation. With `--cfg madsim` (`cargo sim`), the
//! crate also contains the simulation itself, which runs the real node on a simulated network, disk
//! and clock. Its tests are in `tests/it/parts`.

#![forbid(unsafe_code)]

pub mod check;
#[cfg(all(madsim, not(test)))]
pub mod cli;
pub mod codec;
pub mod disk;
pub mod history;
pub mod plan;
pub mod rare_states;
pub mod record;
pub mod rng;
pub mod selection;
#[cfg(all(madsim, not(test)))]
pub mod sim;
pub mod watchdog;
