//! Version gating for state that Redis 8 introduced, such as the idempotency records of streams.
//!
//! A member running an older version would stop on such state or drop it. A shard therefore rejects
//! it, from any source, until all members support it
//! ([`Journal::logs_redis8`](crate::journal::Journal::logs_redis8)). Commands whose effects are
//! older commands, such as `XACKDEL`, need no gating.

use holdfast_engine::types::stream_commands::uses_redis8_state;
use holdfast_engine::{CommandSpec, Group, ValueRef};
use holdfast_rdb::DumpCodec;

/// Error for such state while a member runs an older version.
pub const NOT_YET: &str = "ERR This Redis 8 feature cannot be used while this shard has a member \
     of an older version";

const AGGREGATORS: [&str; 2] = ["countnan", "countall"];
const NANS: [&str; 3] = ["nan", "+nan", "-nan"];
const INDEX_COMMANDS: [&str; 4] = ["ft.create", "ft.alter", "ft._createifnx", "ft._alterifnx"];
const INDEX_OPTIONS: [&str; 4] = ["punctuation", "minstemsize", "tagalog", "malay"];

fn is_one_of(word: &[u8], words: &[&str]) -> bool {
    words
        .iter()
        .any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
}

/// Returns whether a write may create such state.
#[inline]
pub fn brings_any(spec: &CommandSpec, argv: &[&[u8]]) -> bool {
    match spec.group {
        Group::Stream => uses_redis8_state(spec.name, argv),
        Group::Module => has_module_option(spec.name, argv),
        _ => {
            matches!(spec.name, "restore" | "restore-asking")
                && argv.get(3).is_some_and(|it| {
                    DumpCodec::is_of_newer_redis(it) || DumpCodec::has_stream_state(it)
                })
        }
    }
}

fn has_module_option(name: &str, argv: &[&[u8]]) -> bool {
    let mut values = argv.iter().skip(3).step_by(3);
    if name.eq_ignore_ascii_case("ts.add") {
        return values.next().is_some_and(|it| is_one_of(it, &NANS));
    }
    if name.eq_ignore_ascii_case("ts.madd") {
        return values.any(|it| is_one_of(it, &NANS));
    }
    if name.eq_ignore_ascii_case("ts.createrule") {
        return argv.get(4).is_some_and(|it| is_one_of(it, &AGGREGATORS));
    }
    is_one_of(name.trim_start_matches('_').as_bytes(), &INDEX_COMMANDS)
        && argv.iter().skip(2).any(|it| is_one_of(it, &INDEX_OPTIONS))
}

/// Returns whether a value holds such state.
pub fn is_in(value: ValueRef<'_>) -> bool {
    matches!(value, ValueRef::Stream(stream) if stream.has_redis8_state())
}
