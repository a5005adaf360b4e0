//! Distributed search in a cluster with several shards. The node that receives a command
//! coordinates it: each shard executes its part, and the coordinator merges the responses. The
//! coordinator needs no index of its own.
//!
//! | file | contents |
//! |---|---|
//! | `asker.rs` | coordinates a command from the first request to the reply |
//! | `gather.rs` | coordinates the reads of other modules, which need no definitions |
//! | `round.rs` | queries the shards until each slot is covered exactly once |
//! | `part.rs` | executes a request on a shard |
//! | `version.rs` | decides which of two shards has the newer definitions |
//! | `offer.rs` | transfers definitions along with migrating slots |
//! | `replies.rs` | merges the shards' replies to `FT.INFO`, `FT.TAGVALS` and `FT.MGET` |
//! | `messages.rs`, `wire.rs` | requests, responses and their encoding |
//!
//! Query hits and rows are merged in `query/parts.rs` and `aggregate/parts.rs`.

mod asker;
mod gather;
mod messages;
mod offer;
mod part;
mod replies;
mod round;
#[cfg(test)]
mod tests;
pub(crate) mod version;
pub(crate) mod wire;

pub(crate) use messages::ShardResponse;

use holdfast_engine::fanout::{Gather, SPREAD, Spread};
use holdfast_engine::linkme;

use crate::rows::Class;

/// Returns whether the `FT.INFO` arguments include `option`.
fn info_has(argv: &[&[u8]], option: &str) -> bool {
    let mut options = argv.iter().skip(2);
    options.any(|it| it.eq_ignore_ascii_case(option.as_bytes()))
}

#[linkme::distributed_slice(SPREAD)]
#[linkme(crate = linkme)]
static FAN_OUT: Spread = Spread {
    concerns_all: |spec, argv| match Class::of(spec) {
        Some(Class::Info) => !info_has(argv, "LOCAL"),
        class => class.is_some() || Gather::of(spec).is_some(),
    },
    begin: |command, argv| match Gather::of(&command.spec) {
        Some(hooks) => gather::begin(command, hooks, argv),
        None => asker::begin(command, argv),
    },
    part: part::command_for,
    share: asker::share,
    after_flush: version::after_flush,
    offer: offer::offer,
    take: offer::command_for,
};
