//! Integration tests of slot migration.

mod endings;
mod explore;
mod jobs;
mod messages;
mod models;
mod plain_moves;
mod primaries;
mod records;
mod sides;
