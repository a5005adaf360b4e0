//! The decoders of the Lua libraries, other servers' search indexes, saved graphs, exported
//! filters, and the addresses and node lists that the proxy and the tools read.
#![no_main]

mod harness;
mod parts {
    pub mod engine;
    pub mod filters;
    pub mod indexes;
    pub mod lua;
    pub mod topology;
}

use harness::Parser;
use parts::{filters, indexes, lua, topology};
// The source files that `topology` includes import these from the crate root.
use topology::address::{Address, Place};
use topology::{Target, endpoint::Endpoint, error::ClientError, reply};

const PARSERS: &[Parser] = &[
    (lua::decode, lua::seeds),
    (indexes::definitions, indexes::definition_seeds),
    (indexes::graph, indexes::graph_seeds),
    (filters::load, filters::seeds),
    (topology::text, topology::text_seeds),
    (topology::array, topology::array_seeds),
];
