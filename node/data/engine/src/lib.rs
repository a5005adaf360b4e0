//! Keyspace, data types and every data command of Holdfast.
//!
//! The engine does no I/O and owns no clock, thread or random source: time and randomness come in with each
//! [`Call`]. Given the same commands, times and random numbers it gives the same replies, effects and digest.
//!
//! # How to write a command
//!
//! A command is a function of type [`CommandFn`] and a row ([`spec::CommandSpec`]) in the `COMMANDS` table of its file.
//! The engine has checked the arity before it calls the function.
//!
//! ```ignore
//! fn hset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
//!     if call.argv.len() % 2 != 0 {
//!         return Err(CmdError::wrong_arity("hset"));
//!     }
//!     let key = call.arg(1);                       // borrows from the request, not from the call
//!     let limits = engine.limits();
//!     let hash = engine.write_or_create(call, key, HashValue::default)?;   // WRONGTYPE by `?`
//!     let mut created = 0;
//!     for pair in call.argv[2..].chunks_exact(2) {
//!         created += i64::from(hash.set(pair[0], pair[1], &limits));
//!     }
//!     call.modified(key, call.argv.len() as u64 / 2 - 1);   // dirty count, WATCH, gate; propagated as sent
//!     call.reply_int(created);
//!     DONE
//! }
//! ```
//!
//! - Reading: [`Engine::read`] for one key. For several at once first [`Engine::touch_key`] on each (lazy expiry), then
//!   [`Engine::peek`], which borrows the engine shared.
//! - Writing: [`Engine::write`] (present keys only) or [`Engine::write_or_create`]. Check all arguments before creating
//!   a key. When the value has become empty: [`Engine::delete`]. A whole new value: [`Engine::set_value`].
//! - Each changed key is reported with [`Call::modified`], which also puts it into the [change feed](changes). If anything was, the command is propagated as it was sent. Where
//!   that would not be deterministic or not minimal, [`Call::rewrite`] propagates something else instead: `SPOP` →
//!   `SREM`, `BLPOP` → `LPOP`, `INCRBYFLOAT` → `SET … KEEPTTL`, relative times → absolute ones. Propagate what Valkey does.
//! - A copy that refuses an effect stops, and with it its shard. So an effect is made of what was parsed and of what
//!   has happened: `SET k v XX GET EX 9` → `SET k v PXAT …`. Never cut words out of the client's, or replace some:
//!   a value may be called like an option, and an option may come twice. A command may be propagated as it was sent if
//!   nothing but its words says what they mean: no clock, no configuration, no limit.
//! - Keyspace events: [`Call::notify`] where something happens to a key, as Valkey names it; `new`, `expired` and `keymiss` come from the
//!   engine.
//! - Errors: return `Err(CmdError::…)`; what has been written of the reply is taken back. An error after a change must
//!   not happen.
//! - Blocking: when nothing is there and `call.may_block`, return `Ok(Outcome::Block(…))` having changed and written nothing. The
//!   command is executed anew when a key is ready. If `may_block` is not set, answer the timeout's reply at once.
//! - Randomness only from `call.rng`, time only from `call.now_ms`. Never iterate anything whose order is not determined.

#![allow(
    clippy::needless_update,
    reason = "all rows of the command table end alike"
)]

mod apply;
pub mod args;
mod blobs;
pub mod boxed;
mod boxed_value;
pub mod call;
pub mod catalog;
pub mod changes;
pub mod commands;
pub mod decimal;
mod defrag;
pub mod derived;
pub mod digest;
pub mod docs;
pub mod effects;
mod engine;
mod error;
pub mod events;
mod evict;
pub mod fanout;
mod garbage;
pub mod glob;
mod keyspace;
mod load;
pub mod lzf;
mod maintenance;
pub mod number;
mod planted;
mod prefetch;
mod registry;
pub mod rng;
mod series_config;
pub mod sha1;
pub mod slots;
pub mod snapshot;
pub mod spec;
mod terms;
pub mod types;
pub mod value;

/// For [`register_module!`].
#[doc(hidden)]
pub use linkme;

pub use apply::{ApplyError, ApplyState, Foreign};
pub use blobs::Blobs;
pub use call::{Block, Call, CmdError, CmdResult, DONE, Mode, Outcome, Wakes};
pub use changes::{Changes, Listening};
pub use effects::{Effects, KeyList, LoggedArgument, Omitted, Sinks};
pub use engine::{
    BadPayload, BloomConfig, Collate, CuckooConfig, Engine, EngineConfig, EngineStats,
    SEARCH_DIRECTIVES, Ttl, ValueCodec,
};
pub use events::{EventClass, EventList};
pub use evict::{AccessNote, Eviction, EvictionRank};
pub use garbage::Reaper;
pub use keyspace::entry::STR_BYTES_MAX;
pub use keyspace::terms::KeyFilter;
pub use load::{
    KEYS_EFFECT, LoadBatch, LoadCounts, LoadError, LoadHead, LoadMode, Placer, ShowKey,
};
pub use maintenance::{KeyInfo, ValueInfo};
#[cfg(madsim)]
pub use planted::plant;
pub use prefetch::Prefetch;
pub use rng::Rng;
pub use series_config::SeriesConfig;
pub use slots::{SlotFilter, key_slot};
pub use snapshot::{SnapshotId, SnapshotProgress, SnapshotSink};
pub use spec::{
    Acl, Begin, Command, CommandFn, CommandSpec, Find, Flags, Group, Key, KeySpec, KeysError,
    NameIndex,
};
pub use types::TypeLimits;
pub use types::record_segment::hash_with_secret;
pub use value::{Content, DataType, StrRef, StrValue, Type, Value, ValueMut, ValueRef};
