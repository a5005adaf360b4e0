//! Values of modules' types, such as JSON documents. A member of an older version would stop at them. So a shard takes
//! none, whoever sends them, until all members know them ([`Journal::logs_modules`](crate::journal::Journal::logs_modules)).

use holdfast_engine::catalog::Kind;
use holdfast_engine::{CommandSpec, Flags, Group};
use holdfast_rdb::DumpCodec;

/// Why the shard does not take one.
pub const NOT_YET: &str = "ERR Values of module types cannot be written as long as this shard has a member of an older version";

/// Whether a command may bring such a value.
pub fn brings_any(spec: &CommandSpec, argv: &[&[u8]]) -> bool {
    match spec.name {
        "restore" | "restore-asking" => argv.get(3).is_some_and(|it| DumpCodec::is_of_module(it)),
        _ => spec.group == Group::Module && spec.flags.has(Flags::WRITE),
    }
}

/// Whether definitions of this kind came with those values.
pub fn is_of_module(kind: Kind) -> bool {
    match kind {
        Kind::Library => false,
        Kind::Search => true,
    }
}
