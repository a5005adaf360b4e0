//! Integration tests of the search commands.

mod foreign;
mod graphs;
mod life;
mod matching;
mod memory;
mod options;
mod queries;
