//! Search messages between shards, the `DUMP` payloads of module types, and small state files.
#![no_main]

mod harness;
mod parts {
    pub mod engine;
    pub mod modules;
    pub mod state_files;
}

use harness::Parser;
use parts::{modules, state_files};

const PARSERS: &[Parser] = &[
    (modules::message, modules::message_seeds),
    (modules::dump, modules::dump_seeds),
    (state_files::file, state_files::seeds),
];
