//! File I/O for RDB, append-only and graph files. These modules only do the reading and writing;
//! the executor decides when to load, save or rewrite a file.

mod commands;
pub mod file;
pub mod graphs;
pub mod jobs;
pub mod log_file;
#[cfg(test)]
mod round_trip_tests;
#[cfg(test)]
mod sync_tests;
