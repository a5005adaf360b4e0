//! Integration tests of the search commands.

mod foreign;
mod graphs;
mod life;
mod matching;
mod options;
mod queries;
