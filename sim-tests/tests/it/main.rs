//! Tests of the simulator. `cargo sim-test` runs them; other builds leave them out.
#![cfg(madsim)]

mod parts;
mod replay;
