//! `VADD`, `VSIM` and the other commands of Redis 8's vector sets: named vectors, found by the cosine of their angles.
//!
//! All copies of a set have the same names, vectors and attributes: vectors are coded with plain operations in a fixed
//! order, which every processor rounds alike. Each copy links them into a graph of its own, which no write depends on.

#![forbid(unsafe_code)]

mod args;
mod code;
mod filter;
mod projection;
mod rdb;
mod reads;
mod rows;
mod set;
mod similar;
mod writes;
