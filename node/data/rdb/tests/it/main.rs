//! Integration tests of the RDB format.

mod attributes;
mod common;
mod corrupt_streams;
mod frozen;
mod hash_fields;
mod long_strings;
mod models;
mod old_forms;
mod pieces;
mod rebuild;
mod redis8_streams;
mod redis_files;
mod round_trip;
mod streams_against_valkey;
mod valkey_files;
