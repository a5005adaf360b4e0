//! Registers the module, and has the helpers that the commands of all sketch types share.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::{Call, CmdError, Content, Engine, Mode, register_module};

use crate::chunks::CHUNK;
use crate::{bloom, count_min, cuckoo, t_digest, top_k};

/// Returns whether to behave like RedisBloom where it differs from valkey-bloom.
pub fn as_redis(engine: &Engine) -> bool {
    engine.config().names_redis
}

/// Returns whether the command was already executed by another node. Local settings must not reject
/// such a command.
pub fn is_applied(call: &Call<'_>) -> bool {
    call.mode == Mode::Apply
}

/// Rejects client-requested dimensions that would be too large or too slow. Files store all
/// counters, even zero ones, and each item is hashed once per row.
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

/// Fails unless a new sketch would fit into memory when it is full. Loading it takes that much even
/// while it is empty.
pub fn check_new(call: &Call<'_>, sketch: &impl Content) -> Result<(), CmdError> {
    call.check_room(sketch.full_bytes())
}

/// Fails unless there is memory for the chunks that `writes` scattered writes to a sketch allocate.
/// `added` is the size of the layers that they may add.
#[inline]
pub fn check_chunks(
    call: &Call<'_>,
    sketch: &impl Content,
    writes: usize,
    added: usize,
) -> Result<(), CmdError> {
    (call.check_room(writes.saturating_mul(CHUNK))).or_else(|_| {
        call.check_room((sketch.full_bytes().saturating_add(added)).saturating_sub(sketch.memory()))
    })
}

/// Replies with a boolean, as RedisBloom does.
pub fn reply_flag(call: &mut Call<'_>, value: bool) {
    call.reply.boolean(call.proto, value);
}

/// Parses an integer with Redis' rules, failing with `error`.
pub fn int(text: &[u8], error: &'static str) -> Result<i64, CmdError> {
    holdfast_resp::parse_i64(text).ok_or(CmdError::Static(error))
}

/// Parses a double with Redis' rules, failing with `error`.
pub fn double(call: &Call<'_>, text: &[u8], error: &'static str) -> Result<f64, CmdError> {
    call.float(text).ok_or(CmdError::Static(error))
}

register_module!(Module {
    names: &[("bf", 20802)],
    info: Some((bloom::FIGURES, bloom::figures)),
    cache_bytes: None,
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
