//! The `FT.*` commands: search over hashes and JSON documents. The index data structures are in
//! `holdfast-index`.
//!
//! Definitions are treated as data: they live in the engine's catalog and are propagated to files,
//! replicas and a shard's log. Indexes are [derived state](holdfast_engine::derived) that each node
//! builds for itself. A write only marks its key as pending. Background steps between commands
//! index the pending keys, and a query first indexes any that remain.
//!
//! | file | contents |
//! |---|---|
//! | `definitions.rs` | indexes, aliases, synonyms and dictionaries in the catalog |
//! | `state.rs`, `built.rs` | all indexes of an engine, kept in sync with the catalog |
//! | `indexes.rs`, `prefixes.rs`, `roster.rs` | which indexes a write or a turn visits |
//! | `live.rs`, `backlog.rs` | one index and its pending keys |
//! | `shortage.rs` | documents for which the host has no memory |
//! | `pace.rs`, `saved.rs` | backpressure; the records of the graph file |
//! | `lifetime.rs`, `figures.rs` | temporary indexes; the `INFO` sections |
//! | `source.rs`, `reader.rs` | access to hashes and JSON documents, and extraction of indexed values |
//! | `view.rs` | an up-to-date index for a query |
//! | `sliced` | queries that pause, so that other commands can run |
//! | `commands`, `query`, `aggregate` | the commands |
//! | `foreign` | exchange of definitions with RediSearch and valkey-search |
//! | `shards` | distributed execution in a cluster with several shards |

#![forbid(unsafe_code)]

mod aggregate;
mod backlog;
mod built;
mod commands;
mod definitions;
mod figures;
mod foreign;
mod indexes;
mod lifetime;
mod live;
mod pace;
mod prefixes;
mod query;
mod reader;
mod roster;
mod rows;
mod saved;
mod settings;
mod shards;
mod shortage;
mod sliced;
mod source;
mod state;
mod suggest;
mod view;

pub use definitions::{deleting_index_in, is_version_record};

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::derived::{DERIVED, Derived};
use holdfast_engine::{linkme, register_module};

register_module!(Module {
    names: &[("search", 21005)],
    info: None,
    cache_bytes: None,
    types: &[TypeRow::of::<suggest::Suggestions>()],
    commands: &[
        commands::indexes::COMMANDS,
        commands::info::COMMANDS,
        commands::aliases::COMMANDS,
        commands::documents::COMMANDS,
        commands::add::COMMANDS,
        commands::debug::COMMANDS,
        commands::words::COMMANDS,
        foreign::commands::COMMANDS,
        settings::COMMANDS,
        query::COMMANDS,
        aggregate::COMMANDS,
        suggest::COMMANDS,
    ],
});

#[linkme::distributed_slice(DERIVED)]
#[linkme(crate = linkme)]
static STATE: fn() -> Box<dyn Derived> = || Box::new(state::State::default());
