//! `FT.*`: search indexes over hashes and JSON documents. The indexes themselves are in `holdfast-index`.
//!
//! Definitions are data: they are in the engine's catalog, and reach files, replicas and a shard's
//! log. Indexes are [derived state](holdfast_engine::derived): each node builds its own. A write only
//! marks its key. Steps between commands index the marked keys, and a query indexes the rest first.
//!
//! | file | |
//! |---|---|
//! | `definitions.rs` | indexes, aliases, synonyms and dictionaries in the catalog |
//! | `state.rs` | all indexes of an engine, kept in line with the catalog |
//! | `live.rs`, `backlog.rs` | one index, and the keys that it has yet to read |
//! | `lifetime.rs`, `figures.rs` | temporary indexes; the sections of `INFO` |
//! | `source.rs`, `reader.rs` | hashes and JSON documents, and what an index takes from them |
//! | `view.rs` | an up-to-date index for a query |
//! | `commands`, `query`, `aggregate` | the commands |
//! | `shards` | the commands in a cluster of several shards |

#![forbid(unsafe_code)]

mod aggregate;
mod backlog;
mod commands;
mod definitions;
mod figures;
mod lifetime;
mod live;
mod query;
mod reader;
mod rows;
mod settings;
mod shards;
mod source;
mod state;
mod suggest;
mod view;

pub use definitions::is_version_record;

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::derived::{DERIVED, Derived};
use holdfast_engine::{linkme, register_module};

register_module!(Module {
    names: &[("search", 21005)],
    info: None,
    types: &[TypeRow::of::<suggest::Suggestions>()],
    commands: &[
        commands::indexes::COMMANDS,
        commands::info::COMMANDS,
        commands::aliases::COMMANDS,
        commands::documents::COMMANDS,
        commands::add::COMMANDS,
        commands::debug::COMMANDS,
        commands::words::COMMANDS,
        settings::COMMANDS,
        query::COMMANDS,
        aggregate::COMMANDS,
        suggest::COMMANDS,
    ],
});

#[linkme::distributed_slice(DERIVED)]
#[linkme(crate = linkme)]
static STATE: fn() -> Box<dyn Derived> = || Box::new(state::State::default());
