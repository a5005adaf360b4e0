//! `TS.*`: the time series data type, compatible with RedisTimeSeries 1.12.

#![forbid(unsafe_code)]

mod aggregate;
mod args;
mod chunk;
mod commands;
mod filter;
mod gorilla;
mod policy;
mod queries;
mod range;
mod rdb;
mod rows;
mod rule;
mod rules;
mod series;
mod shards;
mod text;

pub use rules::linked_keys;
