//! Integration tests of the replicated log, on tokio and loopback sockets.
#![cfg(not(madsim))]

mod access_rights;
mod common;
mod group;
mod members;
