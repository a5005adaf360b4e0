//! Integration tests of the search commands.

mod fanout;
mod foreign;
mod graphs;
mod life;
mod matching;
mod memory;
mod options;
mod queries;
