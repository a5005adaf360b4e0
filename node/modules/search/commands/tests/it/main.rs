//! Integration tests of the search commands.

mod life;
mod matching;
mod options;
mod queries;
