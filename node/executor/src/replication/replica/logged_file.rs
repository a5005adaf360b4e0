//! Writes the RDB file of an external primary to the log of a durable shard, key by key. See
//! [`super::logged`].

use super::Upstream;
use super::failed_writes::BLOCKED;
use super::logged::LACKS_MEMORY;
use super::logged::has_room_in_log;
use super::logged_sync::log_origin;
use super::replay_script::keep_script_of_file;
use crate::core::Core;
use crate::core::files::Loaded;
use crate::core::format_levels::{modules, redis8};
use crate::executor::Executor;
use crate::journal::MIB;
use crate::journal::quorum::PART_BYTES;
use crate::persistence::rdb::aux_fields::{
    SCRIPT_FIELD, StreamStart, UNAPPLIED_FIELD, parse_unapplied,
};
use crate::persistence::rdb::collections::{Collection, Progress};
use crate::persistence::rdb::load::{SyncEnd, put_definition};
use holdfast_engine::catalog::Kind;
use holdfast_engine::{ApplyState, LoadBatch, LoggedArgument, ValueRef};
use holdfast_rdb::DumpCodec;
use holdfast_resp::format_i64;
use holdfast_shard::origin::Reached;
use holdfast_shard::unit::{Place, Span, long_arguments, refer_around};
use std::collections::VecDeque;

/// Values in the primary's RDB file that exceed this size are logged in parts. As a single entry,
/// such a value could exceed the limit on uncommitted data. This node would then lose leadership,
/// and the next leader would fail on the same file.
const LONG_BYTES: usize = MIB;

/// File that holds the primary's RDB while it is received and loaded.
pub(super) const NAME: &str = "primary.rdb";

/// The result of offering a chunk of the primary's RDB file to the executor.
#[derive(Debug)]
pub enum Taken {
    /// The chunk is being logged. If it had keys, their batch is returned so that its memory can be
    /// reused.
    Piece(Option<LoadBatch>),
    /// The log is lagging, so the chunk is handed back to be retried later.
    Later(Loaded),
    /// The file has ended.
    End(SyncEnd),
}

/// A key from the primary's RDB file whose value is too large for one log entry, and is being
/// logged in parts. It is added to the keyspace only once all parts are logged, so that memory
/// never has a key that the log lacks.
#[derive(Debug)]
pub(crate) struct LongKey {
    db: u16,
    /// The `RESTORE` command that creates the key.
    command: [Vec<Vec<u8>>; 1],
    /// The ID under which the parts of the encoded command are logged, once logging has started.
    pub unit: Option<u64>,
    /// How much of the encoded command has been logged.
    place: Place,
    /// If set, the key is logged as short commands instead, and `command` has no payload.
    collection: Option<Collection>,
}

impl LongKey {
    fn new(db: u16, key: &[u8], ttl: &[u8], payload: Vec<u8>) -> LongKey {
        let words: [&[u8]; 5] = [b"RESTORE", key, ttl, b"REPLACE", b"ABSTTL"];
        let mut command = Vec::from(words.map(<[u8]>::to_vec));
        command.insert(3, payload);
        LongKey {
            db,
            command: [command],
            unit: None,
            place: Place::default(),
            collection: None,
        }
    }
}

impl Upstream {
    /// Restarts the logging of large keys from their first part. Called after any leadership
    /// change, even within the same term. The change discards the parts logged so far, so no member
    /// could apply an entry that refers to them.
    pub(crate) fn restart_long_keys(&mut self) {
        let up = self.primary_conn.as_deref_mut();
        for key in up.into_iter().flat_map(|up| &mut up.long) {
            (key.unit, key.place) = (None, Place::default());
        }
    }

    /// Drops the queued large keys when the transfer is aborted. Their partly logged values are
    /// marked as abandoned, because the log cannot be compacted past an unfinished write.
    pub(crate) fn drop_long_keys(&mut self, core: &mut Core) {
        let up = self.primary_conn.as_deref_mut();
        let long = up.map(|up| std::mem::take(&mut up.long));
        for unit in long.iter().flatten().filter_map(|key| key.unit) {
            core.shard.journal.abort_unit(unit);
        }
    }
}

/// Writes one chunk of the primary's RDB file to the shard's log. `start` is where the stream
/// resumes after the file.
pub(crate) fn log_file_piece(
    ex: &mut Executor,
    link: u64,
    piece: Loaded,
    start: &StreamStart,
) -> Taken {
    let Some(up) = ex.upstream.linked(link) else {
        return Taken::End(SyncEnd::GivenUp);
    };
    let mut long = std::mem::take(&mut up.long);
    let admitted = admit_piece(ex, &mut long, &piece);
    if let Some(up) = ex.upstream.linked(link) {
        up.long = long;
    }
    match admitted {
        Ok(true) => {}
        Ok(false) => return Taken::Later(piece),
        Err(error) => {
            tracing::error!("The primary's RDB file cannot be loaded: {error}");
            return fail(&ex.upstream, error);
        }
    }
    let refused = ex.upstream.unapplied.count;
    let Some(up) = ex.upstream.linked(link) else {
        return Taken::End(SyncEnd::GivenUp);
    };
    up.last_input_ms = ex.core.now.mono_ms();
    match piece {
        Loaded::Accepted if has_outgrown(&ex.core, &up.reached) => {
            let reason = "This shard is nearly out of memory, and keeps its incomplete copy. Add \
                          memory, or run REPLICAOF NO-ONE FORCE and FLUSHALL to start again";
            tracing::error!("{reason}");
            return fail(&ex.upstream, reason);
        }
        Loaded::Accepted => {
            tracing::info!("PRIMARY <-> REPLICA sync: Flushing old data");
            (up.stream, up.reached) = (Default::default(), Reached::Part);
            ex.upstream.set_unapplied(0);
            empty_logged_data(ex);
        }
        Loaded::Aux(name, value) if name == b"repl-stream-db" => {
            let db = std::str::from_utf8(&value).ok();
            up.stream.db = db.and_then(|n| n.parse().ok()).unwrap_or(0);
        }
        Loaded::Aux(name, count) if name == UNAPPLIED_FIELD.as_bytes() => {
            ex.upstream.set_unapplied(parse_unapplied(&count));
        }
        Loaded::Aux(name, body) if name == SCRIPT_FIELD.as_bytes() => {
            keep_script_of_file(&mut ex.core, &mut ex.scripts, &body);
        }
        Loaded::Definition(kind, _)
            if modules::is_of_module(kind) && !ex.core.shard.journal.logs_modules() =>
        {
            let error = modules::NOT_YET;
            tracing::error!("The primary's RDB file cannot be loaded: {error}");
            return fail(&ex.upstream, error);
        }
        Loaded::Definition(kind, text) => {
            if put_definition(&mut ex.core, kind, &text).is_err() {
                return fail(&ex.upstream, "a definition has no name");
            }
            ex.core.fx.propagate(0, &kind.load(&text));
        }
        Loaded::Keys(mut batch) => {
            match log_keys(&mut ex.core, &mut batch, |_| true) {
                Ok(long) => up.long.extend(long),
                Err(error) => {
                    tracing::error!("The primary's RDB file cannot be loaded: {error}");
                    return fail(&ex.upstream, &error);
                }
            }
            return Taken::Piece(Some(batch));
        }
        Loaded::Failed(failure) => {
            failure.log();
            return fail(
                &ex.upstream,
                failure.lines.last().map_or("", String::as_str),
            );
        }
        Loaded::End => {
            up.reached = Reached::Place {
                stream: start.id.clone(),
                offset: start.offset,
                db: up.stream.db,
                refused,
            };
            up.on_file_loaded();
            // Treat this as a write to every key. The whole keyspace has been replaced, and
            // reads must wait until that is committed.
            ex.core.engine.note_replaced();
            ex.core.fx.note_flush_all();
            // Blocked readers may be waiting for stream keys that came with the file.
            ex.blocked.signal_exchanged(&mut ex.core, &[None]);
            log_origin(ex);
            // Offsets logged before this position may refer to a previous primary's stream.
            if let Some(up) = ex.upstream.linked(link) {
                up.named_from = ex.core.shard.journal.position();
            }
            tracing::info!("PRIMARY <-> REPLICA sync: Finished with success");
            return Taken::End(SyncEnd::Loaded);
        }
        // Ignore the remaining items. A slot import recorded in the file concerns only the
        // primary.
        Loaded::Aux(..) | Loaded::Expect { .. } | Loaded::EmptyKey(_) | Loaded::SlotImport(..) => {}
    }
    Taken::Piece(None)
}

/// Continues to log the `long` keys of earlier chunks, and returns whether `piece` may follow now.
///
/// # Errors
/// Fails if memory is short and waiting would not free any.
pub(crate) fn admit_piece(
    ex: &mut Executor,
    long: &mut VecDeque<LongKey>,
    piece: &Loaded,
) -> Result<bool, &'static str> {
    let has_keys = matches!(piece, Loaded::Keys(_));
    if has_keys && ex.core.awaits_spilling() {
        return Ok(false);
    }
    let is_ready = log_long_keys(ex, long) && has_room_in_log(&ex.core);
    let adds_data = long.front().is_some_and(|it| it.collection.is_some()) || is_ready && has_keys;
    if adds_data && crate::memory::margin::is_short(&ex.core) {
        let core = &ex.core;
        let may_free =
            core.engine.pending_free() > 0 || !core.fx.is_empty() || !has_room_in_log(core);
        return may_free.then_some(false).ok_or(LACKS_MEMORY);
    }
    Ok(is_ready)
}

/// Returns whether the stream has stopped and memory is still nearly full. A full sync would then
/// delete the copy, and fail as well.
fn has_outgrown(core: &Core, reached: &Reached) -> bool {
    matches!(reached, Reached::Place { refused, .. } if refused & BLOCKED != 0)
        && core.host.memory_margin() <= core.used_memory() / 4
}

fn fail(upstream: &Upstream, reason: &str) -> Taken {
    upstream.note_load_failure(reason);
    Taken::End(SyncEnd::Failed)
}

/// Deletes all of the shard's keys and definitions.
pub(crate) fn empty_logged_data(ex: &mut Executor) {
    ex.core.execute_quietly(0, &[b"FLUSHALL"]);
    ex.core.engine.catalog.clear_all();
    ex.scripts.forget_functions();
    // Propagate a flush only for the function libraries. `FLUSHALL` has already removed the
    // search definitions, and older members do not support effects for those.
    ex.core.fx.propagate(0, &Kind::Library.flush());
    ex.note_background_writes();
}

/// Loads the wanted keys of a batch and emits a `RESTORE` effect for each. Keys with large values
/// are returned instead, for `log_long_keys`.
pub(crate) fn log_keys(
    core: &mut Core,
    batch: &mut LoadBatch,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<Vec<LongKey>, String> {
    let codec = DumpCodec::default();
    let mut long = Vec::new();
    while let Some(it) = Collection::take(core, batch) {
        if !is_wanted(&it.key) {
            continue;
        }
        let ttl = format_i64(it.expire_at_ms.unwrap_or(0).try_into().unwrap_or(i64::MAX));
        let mut key = LongKey::new(it.db, &it.key, ttl.as_bytes(), Vec::new());
        key.collection = Some(it);
        long.push(key);
    }
    let takes_modules = core.shard.journal.logs_modules();
    let takes_redis8 = core.shard.journal.logs_redis8();
    let mut refusal = None;
    let (engine, fx) = (&mut core.engine, &mut core.fx);
    let loaded = engine.load_shown(batch, |db, key, expire_at_ms, value| {
        if !is_wanted(key) {
            return false;
        }
        if !takes_modules && matches!(value, ValueRef::Boxed(_)) {
            refusal = Some(modules::NOT_YET);
            return false;
        }
        if !takes_redis8 && redis8::is_in(value) {
            refusal = Some(redis8::NOT_YET);
            return false;
        }
        let bytes = value.full_bytes();
        if bytes > LONG_BYTES && 2 * bytes as u64 > core.host.memory_margin() {
            refusal = Some(LACKS_MEMORY);
            return false;
        }
        let expiry = i64::try_from(expire_at_ms.unwrap_or(0)).unwrap_or(i64::MAX);
        let (ttl, payload) = (format_i64(expiry), codec.encode(value));
        if payload.len() > LONG_BYTES {
            long.push(LongKey::new(db, key, ttl.as_bytes(), payload));
            return false;
        }
        let ttl = ttl.as_bytes();
        fx.propagate(db, &[b"RESTORE", key, ttl, &payload, b"REPLACE", b"ABSTTL"]);
        true
    });
    fx.add_dirty(loaded.map_err(|error| format!("{error:?}"))?);
    refusal.map_or(Ok(long), |text| Err(text.into()))
}

/// Logs the keys from the primary's RDB file that are too large for one log entry, in parts, as
/// far as the log has capacity. Returns whether all of them were logged.
fn log_long_keys(ex: &mut Executor, long: &mut VecDeque<LongKey>) -> bool {
    while let Some(mut key) = long.pop_front() {
        let has_room = has_room_in_log(&ex.core) && !crate::memory::margin::is_short(&ex.core);
        if let Some(it) = key.collection.take_if(|_| has_room) {
            match it.advance(&mut ex.core) {
                Progress::More(it) => key.collection = Some(it),
                Progress::Whole(payload) => key.command[0][3] = payload,
                Progress::Done => continue,
            }
        }
        if key.collection.is_some() {
            long.push_front(key);
            ex.flush_effects();
            return false;
        }
        let Some(unit) = log_long_key(&mut ex.core, &mut key) else {
            long.push_front(key);
            return false;
        };
        // The next entry must contain only this effect.
        ex.flush_effects();
        let spans = end_long_key(&mut ex.core, &key);
        ex.append_effects(Some((unit, &spans[..])));
    }
    true
}

/// Logs as many parts of a large key's `RESTORE` command as the log has capacity for. Once the
/// whole command is logged, returns the ID under which its parts are stored.
fn log_long_key(core: &mut Core, key: &mut LongKey) -> Option<u64> {
    // If this returns no ID, this node is no longer the leader and will be notified of that
    // shortly.
    key.unit = key.unit.or_else(|| core.shard.journal.begin_unit());
    let unit = key.unit?;
    while has_room_in_log(core) {
        let mut part = Vec::with_capacity(PART_BYTES);
        key.place.read(&key.command[..], PART_BYTES, &mut part);
        if part.is_empty() {
            return Some(unit);
        }
        if !core.shard.journal.append_part(unit, part) {
            return None;
        }
    }
    None
}

/// Adds a large key to the keyspace once all parts of its `RESTORE` command are logged. Returns the
/// byte spans for the small final log entry, which refers to those parts and makes the key take
/// effect on the other members.
fn end_long_key(core: &mut Core, key: &LongKey) -> Vec<Span> {
    let text = &key.command[..];
    let words = long_arguments(text, LONG_BYTES);
    let logged = words.map(|(word, from)| LoggedArgument::new(word, from));
    core.fx.set_logged(logged.collect());
    let argv: Vec<&[u8]> = key.command.iter().flatten().map(Vec::as_slice).collect();
    // Apply the command the same way as the other members do.
    let mut state = ApplyState::default();
    state.db = key.db;
    let applied = (core.engine).apply_one(&argv, &mut state, core.now.unix_ms());
    applied.expect("a value that this node has encoded itself");
    core.fx.propagate(key.db, &argv);
    core.fx.add_dirty(1);
    core.fx.set_logged(Vec::new());
    refer_around(core.fx.bytes(), core.fx.omitted(), text)
}
