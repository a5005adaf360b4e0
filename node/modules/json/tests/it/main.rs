//! Integration tests of JSON documents.

mod commands;
mod documents;
mod files;
mod patterns;
mod random;
