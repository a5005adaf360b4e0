//! Distributed search in a cluster with several shards. The node that receives a command
//! coordinates it: each shard executes its part, and the coordinator merges the responses. The
//! coordinator needs no index of its own.
//!
//! | file | contents |
//! |---|---|
//! | `asker.rs` | coordinates a command from the first request to the reply |
//! | `round.rs` | queries the shards until each slot is covered exactly once |
//! | `part.rs` | executes a request on a shard |
//! | `version.rs` | decides which of two shards has the newer definitions |
//! | `offer.rs` | transfers definitions along with migrating slots |
//! | `replies.rs` | merges the shards' replies to `FT.INFO`, `FT.TAGVALS` and `FT.MGET` |
//! | `messages.rs`, `wire.rs` | requests, responses and their encoding |
//!
//! Query hits and rows are merged in `query/parts.rs` and `aggregate/parts.rs`.

mod asker;
mod messages;
mod offer;
mod part;
mod replies;
mod round;
pub(crate) mod version;
pub(crate) mod wire;

pub(crate) use messages::ShardResponse;

use holdfast_engine::fanout::{SPREAD, Spread};
use holdfast_engine::{CommandSpec, Flags, linkme};

use crate::rows::CATEGORY;

/// The kind of a distributed command, which determines how it is executed and merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Search,
    Aggregate,
    Hybrid,
    Profile,
    Spellcheck,
    Info,
    Tags,
    Documents,
    /// Reads definitions. The reply of any shard with the newest version is sufficient.
    Definitions,
    /// Changes definitions.
    Change,
}

impl Class {
    fn of(spec: &CommandSpec) -> Option<Class> {
        let names_keys = !spec.keys.is_empty() && !spec.has_unknown_keys();
        if spec.module_category != Some(CATEGORY) || names_keys {
            return None;
        }
        Some(match spec.name {
            "ft.search" => Class::Search,
            "ft.aggregate" => Class::Aggregate,
            "ft.hybrid" => Class::Hybrid,
            "ft.profile" => Class::Profile,
            "ft.spellcheck" => Class::Spellcheck,
            "ft.info" => Class::Info,
            "ft.tagvals" => Class::Tags,
            "ft.get" | "ft.mget" => Class::Documents,
            "ft._list" | "ft._export" | "ft.syndump" | "ft.dictdump" | "ft.explain"
            | "ft.explaincli" => Class::Definitions,
            name if crate::foreign::commands::is_replicated_only(name) => return None,
            _ if spec.flags.has(Flags::WRITE) => Class::Change,
            _ => return None,
        })
    }
}

/// Returns whether the `FT.INFO` arguments include `option`.
fn info_has(argv: &[&[u8]], option: &str) -> bool {
    let mut options = argv.iter().skip(2);
    options.any(|it| it.eq_ignore_ascii_case(option.as_bytes()))
}

/// Returns whether a command drops an index together with its documents.
fn deletes_documents(spec: &CommandSpec, argv: &[&[u8]]) -> bool {
    match (spec.name, argv) {
        ("ft.dropindex" | "ft._dropindexifx", [_, _, word]) => word.eq_ignore_ascii_case(b"DD"),
        ("ft.drop" | "ft._dropifx", [_, _] | [_, _, b""]) => true,
        _ => false,
    }
}

#[linkme::distributed_slice(SPREAD)]
#[linkme(crate = linkme)]
static SEARCH: Spread = Spread {
    concerns_all: |spec, argv| match Class::of(spec) {
        Some(Class::Info) => !info_has(argv, "LOCAL"),
        class => class.is_some(),
    },
    begin: asker::begin,
    part: part::command_for,
    share: asker::share,
    after_flush: version::after_flush,
    offer: offer::offer,
    take: offer::command_for,
};
