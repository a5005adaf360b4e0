//! An empty replacement for the `chrono-tz` crate on crates.io.
//!
//! openraft uses `display-more`, which depends on `chrono-tz` but never calls it. The real crate's
//! time zone tables would take half a minute of CPU time to build.
