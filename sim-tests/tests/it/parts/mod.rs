//! Parts of the simulator by themselves. Run by `cargo sim-test`, in simulator builds only.
//!
//! They are no unit tests, since these would have the whole node compiled once more.

mod files;
mod stores;
