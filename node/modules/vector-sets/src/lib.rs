//! Redis 8 vector sets (`VADD`, `VSIM` and related commands): named vectors, searched by cosine
//! similarity.
//!
//! All replicas of a set have identical names, vectors and attributes, because vectors are encoded
//! with basic operations in a fixed order, which round identically on every CPU. Each replica
//! builds its own graph, and no write depends on the graph.

#![forbid(unsafe_code)]

mod args;
mod code;
mod filter;
mod projection;
mod rdb;
mod reads;
mod rows;
mod search;
mod set;
mod similar;
mod watch;
mod writes;
