//! `holdfast bench`: a load generator for RESP servers.
//!
//! A [`plan::Plan`] describes a benchmark, [`run::run`] executes it, and [`compare::compare`]
//! executes it against two servers alternately. Each [`worker`] thread owns its clients and one
//! epoll instance. Commands are generated from templates ([`template`]) and replies are only
//! scanned for their boundaries ([`skim`]), so that the generator uses less CPU time per command
//! than the server it measures.
//!
//! The crate is an ordinary client and does not depend on Holdfast's internals.

#![forbid(unsafe_code)]

pub mod app;
pub mod chart;
pub mod command_line;
pub mod compare;
mod connection;
pub mod histogram;
pub mod json;
pub mod live;
pub mod named;
pub mod net;
pub mod options;
mod pacer;
pub mod plan;
pub mod random;
pub mod report;
pub mod run;
pub mod server;
pub mod sizes;
pub mod skim;
pub mod tally;
pub mod template;
mod worker;

pub use holdfast_client::tls;

/// A failed run, with a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(String);

impl Failure {
    pub fn new(text: impl Into<String>) -> Failure {
        Failure(text.into())
    }
}

impl From<holdfast_client::ClientError> for Failure {
    fn from(error: holdfast_client::ClientError) -> Failure {
        Failure(error.to_string())
    }
}
