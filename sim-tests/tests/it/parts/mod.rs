//! Tests of individual simulator components. Run by `cargo sim-test`, in simulator builds only.
//!
//! They are integration tests because unit tests would require compiling the whole node a second
//! time.

mod files;
mod scenarios;
mod stores;
