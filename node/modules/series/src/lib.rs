//! `TS.*`: time series as values of keys, as RedisTimeSeries 1.12 has them.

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
mod text;
