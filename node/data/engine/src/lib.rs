//! The keyspace, data types and data commands of Holdfast.
//!
//! The engine does no I/O and has no clock, thread or random source: each [`Call`] supplies the
//! time and randomness. The same commands, times and random numbers always produce the same
//! replies, effects and digest. Effects are the deterministic commands that are propagated to
//! replicas and logs.
//!
//! # How to write a command
//!
//! A command consists of a [`CommandFn`] and a [row](rows) in the `COMMANDS` table of its file.
//! The engine checks the arity before calling the function.
//!
//! ```ignore
//! fn hset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
//!     if call.argv.len() % 2 != 0 {
//!         return Err(CmdError::wrong_arity("hset"));
//!     }
//!     let key = call.arg(1);                       // borrows from the request, not from the call
//!     let limits = engine.limits();
//!     let hash = engine.write_or_create(call, key, HashValue::default)?;   // may fail with WRONGTYPE
//!     let mut created = 0;
//!     for pair in call.argv[2..].chunks_exact(2) {
//!         created += i64::from(hash.set(pair[0], pair[1], &limits));
//!     }
//!     call.modified(key, call.argv.len() as u64 / 2 - 1);   // dirty count, WATCH, propagation
//!     call.reply_int(created);
//!     DONE
//! }
//! ```
//!
//! - Reading: use [`Engine::read`] for one key. For several keys, first call [`Engine::touch_key`]
//!   on each (lazy expiry), then use [`Engine::peek`], which takes a shared borrow.
//! - Writing: use [`Engine::write`] for existing keys, or [`Engine::write_or_create`]. Validate all
//!   arguments before creating a key. Call [`Engine::delete`] when a value becomes empty, and
//!   [`Engine::set_value`] to replace a value.
//! - Tiering: the values of the declared keys are in memory, unless the row has the flag `no_value`.
//!   Call [`Engine::require`] for any other key, before changing anything.
//! - Propagation: report each modified key with [`Call::modified`], which also adds it to the
//!   [change feed](changes) and causes the command to be propagated verbatim. If that would not be
//!   deterministic or minimal, use [`Call::rewrite`]: `SPOP` → `SREM`, `BLPOP` → `LPOP`,
//!   `INCRBYFLOAT` → `SET … KEEPTTL`, relative times → absolute times. Propagate what Valkey does.
//! - Rewriting: a replica that rejects an effect halts, which stalls its shard. Build effects from
//!   the parsed options and the outcome: `SET k v XX GET EX 9` → `SET k v PXAT …`. Never edit the
//!   client's argument list, because a value may look like an option and an option may be repeated.
//!   Propagate a command verbatim only if its meaning depends on its arguments alone, and not on
//!   the clock, the configuration or a limit.
//! - Keyspace events: call [`Call::notify`] at the point of the change, using Valkey's event name.
//!   The engine emits `new`, `expired` and `keymiss` itself.
//! - Errors: return `Err(CmdError::…)`; any partial reply is discarded. A command must not fail
//!   after changing data.
//! - Memory: the reply checks its own limits. Call [`Call::check_room`] before any other allocation
//!   that the size of the arguments does not bound, such as a copy of a stored value.
//! - Blocking: if no data is available and `call.may_block` is set, return `Ok(Outcome::Block(…))`
//!   without changing data or replying. The command is re-executed when a key is ready. If
//!   `may_block` is not set, send the timeout reply immediately.
//! - Determinism: take randomness only from `call.rng` and time only from `call.now_ms`. Never
//!   iterate over a collection with a nondeterministic order.

mod apply;
pub mod args;
mod blobs;
pub mod boxed;
mod boxed_value;
pub mod call;
pub mod catalog;
pub mod changes;
mod codec;
pub mod commands;
pub mod compare;
mod config;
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
mod flags;
mod garbage;
pub mod glob;
mod injected;
mod keyspace;
mod load;
mod logged_result;
pub mod lzf;
mod maintenance;
mod name_index;
pub mod number;
mod outline;
pub mod policy;
mod prefetch;
mod registry;
pub mod repair;
pub mod retained;
pub mod rng;
pub mod rows;
mod scan_cursor;
mod series_config;
pub mod sha1;
mod simd;
pub mod slots;
pub mod snapshot;
pub mod spec;
pub mod task;
mod terms;
pub mod tier;
pub mod types;
pub mod value;

/// Re-exported for use by [`register_module!`].
#[doc(hidden)]
pub use linkme;

pub use apply::{ApplyError, ApplyState, Foreign};
pub use blobs::Blobs;
pub use call::{Block, Call, CmdError, CmdResult, DONE, Mode, Outcome, Wakes};
pub use changes::{Changes, Listening};
pub use codec::{BadPayload, ValueCodec};
pub use config::{BloomConfig, Collate, CuckooConfig, EngineConfig, SEARCH_DIRECTIVES};
pub use effects::{Cause, Effects, KeyList, LoggedArgument, Omitted, Sinks};
pub use engine::{Engine, EngineStats, Ttl};
pub use events::{EventClass, EventList};
pub use evict::{AccessNote, Eviction, EvictionRank};
pub use garbage::Reaper;
#[cfg(madsim)]
pub use injected::inject;
pub use keyspace::entry::STR_BYTES_MAX;
pub use keyspace::hash::KeyHasher;
pub use keyspace::terms::KeyFilter;
pub use load::{
    KEYS_EFFECT, LoadBatch, LoadCounts, LoadError, LoadHead, LoadMode, Placer, ShowKey,
};
pub use maintenance::{KeyInfo, ValueInfo};
pub use name_index::NameIndex;
pub use outline::{Outline, Segment, Splitter};
pub use prefetch::Prefetch;
pub use rng::Rng;
pub use series_config::SeriesConfig;
pub use slots::{SlotFilter, key_slot};
pub use snapshot::{SnapshotId, SnapshotProgress, SnapshotSink};
pub use spec::{
    Acl, Begin, Command, CommandFn, CommandSpec, Find, Flags, Group, Key, KeySpec, KeysError,
};
pub use types::TypeLimits;
pub use types::record_segment::hash_with_secret;
pub use value::{Content, DataType, StrRef, StrValue, Type, Value, ValueMut, ValueRef};
