//! Integration tests of the search commands.

mod life;
mod options;
mod queries;
