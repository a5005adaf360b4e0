//! What the rows and the answers of all commands have in common.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::{
    Begin, Call, CmdError, Command, CommandFn, CommandSpec, Engine, Find, Flags, Group, Key,
    KeySpec, Mode, register_module,
};
use holdfast_resp::write;

use crate::{bloom, count_min, cuckoo, t_digest, top_k};

pub const READ: (Flags, &[KeySpec]) = (
    Flags::READONLY.and(Flags::FAST),
    &[KeySpec::range(Key::RO.and(Key::ACCESS), 1, 0, 1)],
);
/// May take long.
pub const SLOW_READ: (Flags, &[KeySpec]) = (Flags::READONLY, READ.1);
pub const ADD: (Flags, &[KeySpec]) = (
    Flags::WRITE.and(Flags::DENYOOM).and(Flags::FAST),
    &[KeySpec::range(Key::RW.and(Key::INSERT), 1, 0, 1)],
);
pub const SLOW_ADD: (Flags, &[KeySpec]) = (Flags::WRITE.and(Flags::DENYOOM), ADD.1);
pub const REMOVE: (Flags, &[KeySpec]) = (
    Flags::WRITE.and(Flags::FAST),
    &[KeySpec::range(Key::RW.and(Key::DELETE), 1, 0, 1)],
);

/// A key, and a number of others from which it is made.
pub const MERGE: (Flags, &[KeySpec]) = (
    SLOW_ADD.0,
    &[
        KeySpec::range(Key::RW.and(Key::UPDATE), 1, 0, 1),
        KeySpec::new(
            Key::RO.and(Key::ACCESS),
            Begin::Index(2),
            Find::KeyNum {
                num: 0,
                first: 1,
                step: 1,
            },
        ),
    ],
);

/// A command: its name and arity, its ACL category and complexity, and so on.
pub const fn row(
    (name, arity): (&'static str, i16),
    (category, complexity): (&'static str, &'static str),
    (flags, keys): (Flags, &'static [KeySpec]),
    args: &'static str,
    summary: &'static str,
    run: CommandFn,
) -> Command {
    let spec = CommandSpec {
        name,
        arity,
        flags,
        module_category: Some(category),
        keys,
        group: Group::Module,
        since: "1.0.0",
        complexity,
        summary,
        args,
        ..CommandSpec::EMPTY
    };
    Command::new(spec, run)
}

/// Whether the answer is to be that of RedisBloom, where valkey-bloom gives another one.
pub fn as_redis(engine: &Engine) -> bool {
    engine.config().names_redis
}

/// Whether another node has executed the command already: no setting of this one refuses it.
pub fn is_applied(call: &Call<'_>) -> bool {
    call.mode == Mode::Apply
}

/// Refuses to clients what would be too large or too slow: files have all counters, even if they are zero, and items are hashed once a row.
pub fn check_counters(
    call: &Call<'_>,
    (width, depth): (u64, u64),
    counter_len: u64,
    [too_large, too_deep]: [&'static str; 2],
) -> Result<(), CmdError> {
    const BYTES_MAX: u64 = 128 << 20;
    const DEPTH_MAX: u64 = 128;
    let len = width.saturating_mul(depth).saturating_mul(counter_len);
    match is_applied(call) {
        false if len > BYTES_MAX => Err(CmdError::Static(too_large)),
        false if depth > DEPTH_MAX => Err(CmdError::Static(too_deep)),
        _ => Ok(()),
    }
}

/// Yes or no, as RedisBloom says it.
pub fn reply_flag(call: &mut Call<'_>, value: bool) {
    write::boolean(call.reply, call.proto, value);
}

/// An integer as Redis reads it, or this error.
pub fn int(text: &[u8], error: &'static str) -> Result<i64, CmdError> {
    holdfast_resp::parse_i64(text).ok_or(CmdError::Static(error))
}

/// A number as Redis reads it, or this error.
pub fn double(call: &Call<'_>, text: &[u8], error: &'static str) -> Result<f64, CmdError> {
    call.float(text).ok_or(CmdError::Static(error))
}

register_module!(Module {
    names: &[("bf", 20802)],
    info: Some((bloom::FIGURES, bloom::figures)),
    types: &[
        bloom::VALKEY_TYPE,
        bloom::REDIS_TYPE,
        TypeRow::of::<cuckoo::Cuckoo>(),
        TypeRow::of::<count_min::CountMin>(),
        TypeRow::of::<top_k::TopK>(),
        TypeRow::of::<t_digest::Digest>(),
    ],
    commands: &[
        bloom::COMMANDS,
        cuckoo::COMMANDS,
        count_min::COMMANDS,
        top_k::COMMANDS,
        t_digest::COMMANDS,
    ],
});
