//! Reads and writes RDB and append-only files. The executor decides when.

mod commands;
pub mod file;
#[cfg(test)]
mod forms_tests;
pub mod log_file;
#[cfg(test)]
mod sync_tests;
