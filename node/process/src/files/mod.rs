//! Reads and writes RDB and append-only files. The executor decides when.

mod commands;
pub mod file;
pub mod log_file;
#[cfg(test)]
mod round_trip_tests;
#[cfg(test)]
mod sync_tests;
