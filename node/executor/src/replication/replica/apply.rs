//! Executes a primary's replication stream, or the commands of an append-only file.

use super::StreamAt;
use super::cold::{awaits_values, execute_with_retries};
use super::failed_writes::report_failed_write;
use super::logged_sync::{log_origin, place_in_stream};
use super::replay_script::{
    begin_effects, end_effects, feed_effects_on, keep_streamed_script, lacks_script, replay_script,
};
use super::trim_slots::trim_slots;
use super::{Stage, Upstream};
use crate::core::Core;
use crate::core::files::Databases;
use crate::core::format_levels::{modules, redis8};
use crate::core::observer::SlotTraffic;
use crate::core::sinks::Piece;
use crate::executor::Executor;
use crate::journal::MIB;
use crate::memory::margin::{self, Allowance};
use crate::persistence::aof::{UNAPPLIED_NOTE, unsynced_bytes};
use crate::persistence::command_stream::large_arguments::LargeArguments;
use crate::persistence::command_stream::{FileEnd, FileStream, Incoming, Stop};
use crate::persistence::pressure::holds_all_writes;
use crate::persistence::rdb::aux_fields::parse_unapplied;
use crate::replication::replica::cluster::{hand_to_cluster, owned};
use crate::replication::replica::failed_writes::FAILED_IN_FILE;
use crate::replication::replica::logged::{LACKS_MEMORY, has_room_in_log};
use crate::scripts::Scripts;
use crate::table::{Entry, Run};
use crate::{migration, scripts};
use holdfast_engine::spec::Channels;
use holdfast_engine::{Flags, Foreign, Group, Outcome};
use holdfast_resp::{Limits, Parse, Proto, ReplyWriter, RequestParser, UNCHECKED_BYTES, parse_i64};
use smallvec::SmallVec;
use std::ops::Range;

/// Parser limits for the stream. They are effectively unlimited, because the primary has already
/// accepted the commands.
const LIMITS: Limits = Limits {
    bulk_bytes_max: usize::MAX >> 1,
    authenticated: true,
};

/// The approximate length of an argument's framing.
const ARGUMENT_BYTES: usize = 8;

/// How a command from the stream is written to the append-only file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Logged {
    /// The command is written verbatim.
    Whole,
    /// The command's local effects are written, because replaying the command at startup would fail
    /// or have a different result. This includes scripts.
    Effects,
    /// Nothing is written, because the command would be stale when replayed.
    Nothing,
}

/// Returns whether a server command changes replicated state.
fn changes(entry: &Entry) -> bool {
    let changing = Flags::WRITE.and(Flags::MAY_REPLICATE);
    entry.spec.flags.has_any(changing) && !entry.runs_scripts
}

/// Returns whether a command publishes a Pub/Sub message.
fn is_message(entry: &Entry) -> bool {
    entry.spec.channels == Channels::Published
}

/// Returns whether a command sets a relative TTL. Redis before 7 replicates such commands verbatim.
fn has_relative_ttl(argv: &[&[u8]]) -> bool {
    let [name, _, rest @ ..] = argv else {
        return false;
    };
    let has = |words: &[&[u8]], wanted: &str| words.iter().any(|word| is(word, wanted));
    match rest {
        [_, options @ ..] if is(name, "set") => has(options, "ex") || has(options, "px"),
        _ => ["expire", "pexpire", "setex", "psetex"]
            .iter()
            .any(|it| is(name, it)),
    }
}

pub(crate) fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// The state of one execution pass through the buffered bytes of a stream.
struct Pass<'a> {
    data: &'a [u8],
    /// The arguments for which `data` has placeholders.
    large: &'a LargeArguments,
    /// Offset up to which commands have been executed.
    done: usize,
    /// Offset up to which commands have been passed to the sinks.
    fed: usize,
    /// Offset up to which keys have been prefetched.
    fetched: usize,
    /// Start time of the pass, by the observer's clock.
    since_ns: u64,
    /// Whether an `EVALSHA` of an unknown script makes this node request a full sync.
    asks_for_file: bool,
    /// Whether the stream is written to the append-only file.
    is_logged: bool,
    /// Whether client writes on this replica are also written to the append-only file.
    logs_own: bool,
}

impl<'a> Pass<'a> {
    /// Returns the arguments of the command that `parser` has found at offset `at`.
    #[inline]
    fn argv(&self, parser: &RequestParser, at: usize) -> SmallVec<&'a [u8], 8> {
        let rest = &self.data[at..];
        let mut argv: SmallVec<_, _> = (0..parser.argc()).map(|i| parser.span(rest, i)).collect();
        self.large.fill_in(self.data, &mut argv);
        argv
    }
}

impl Upstream {
    /// Logs and records why the stream cannot be executed further. The link is closed afterwards.
    pub(crate) fn note_stop(&mut self, core: &mut Core, link: u64, stop: Stop) {
        match stop {
            Stop::Garbled(reason) => {
                core.stats.unexpected_errors += 1;
                tracing::error!("Invalid command stream from the primary: {reason}");
                let at = self.executed_offset(core);
                if let Some(up) = self.linked(link) {
                    up.note_garbled(at);
                }
            }
            Stop::LacksScript => {
                tracing::warn!("The primary called an unknown script: a full sync is needed");
                if let Some(up) = self.linked(link) {
                    up.lacks_script = true;
                }
            }
            Stop::Unreadable(failure) => self.note_unreadable(core, link, &failure),
            Stop::AfterFailure => {
                tracing::error!("{AFTER_FAILURE}");
                if let Some(up) = self.linked(link) {
                    up.failure.set_reason(AFTER_FAILURE);
                }
            }
            Stop::NotForShard(reason) => {
                tracing::error!("{reason}");
                self.note_blocked(link, &reason);
            }
        }
    }

    /// Takes the stream state of `link` to execute newly received data. Return it with
    /// `put_stream`.
    pub(crate) fn take_stream(&mut self, core: &Core, link: u64) -> Option<Incoming> {
        let now_ms = core.now.mono_ms();
        let up = self
            .linked(link)
            .filter(|up| up.stage == Stage::Connected)?;
        up.last_input_ms = now_ms;
        let stream = std::mem::take(&mut up.stream);
        self.note_primary_activity();
        Some(stream)
    }

    /// Restores the stream state taken by `take_stream`.
    pub(crate) fn put_stream(&mut self, link: u64, stream: Incoming) {
        if let Some(up) = self.linked(link) {
            up.stream = stream;
        }
    }

    /// Marks the link as down after a replicated script was aborted because this node lost the
    /// shard's leadership.
    pub(crate) fn cut_off(&mut self) {
        if let Some(up) = self.primary_conn.as_deref_mut() {
            // Leave the `Connected` stage, so that stream data that the link has already queued is
            // rejected. That data would be handled before the notification of the lost leadership.
            // It would start the script again, and nothing would abort it a second time.
            up.stage = Stage::Connect;
        }
    }

    /// Removes the command of the finished script. Returns it with the selected database.
    pub(crate) fn take_replayed(&mut self) -> Option<(Vec<u8>, u16)> {
        let up = self.primary_conn.as_deref_mut()?;
        Some((up.stream.take_replayed(), up.stream.db))
    }
}

/// Returns how far the primary's stream has been executed, or `None` if the link should close.
pub(crate) fn stream_at(ex: &mut Executor, link: u64) -> Option<StreamAt> {
    ex.upstream
        .link(link)
        .filter(|up| up.stage == Stage::Connected)?;
    Some(place_in_stream(ex, false))
}

/// Executes the complete commands received from the primary. Returns `None` if the link should
/// close. While the shard's log is congested or the node is paused, the input is buffered until
/// the next call, for which `bytes` may be empty.
pub(crate) fn apply_stream(ex: &mut Executor, link: u64, bytes: &[u8]) -> Option<StreamAt> {
    if !ex.core.may_resume() || ex.fatal().is_some() {
        return None;
    }
    if ex.core.follows() {
        // Earlier client writes on this replica must come first in the append-only file.
        ex.core.expect_flushed();
    }
    let mut stream = ex.upstream.take_stream(&ex.core, link)?;
    ex.core.stats.streamed_in += bytes.len() as u64;
    if holds_all_writes(&ex.core) {
        ex.huge_values.await_one(&ex.core);
    }
    let waits = ex.scripts.is_paused()
        || ex.is_paused_by_clients()
        || holds_all_writes(&ex.core)
        || ex.core.awaits_spilling()
        || ex.core.settings.mode.is_durable() && !has_room_in_log(&ex.core);
    let result = stream.execute(bytes, |stream, data| match waits {
        true => Ok(0),
        false => execute_stream(ex, stream, data),
    });
    let is_asked_for = std::mem::take(&mut stream.is_asked);
    let is_cut_short = std::mem::take(&mut stream.is_cut_short);
    if !is_cut_short && !waits {
        ex.core.release_prefetched();
    }
    ex.upstream.put_stream(link, stream);
    if let Err(stop) = result {
        let before = ex.upstream.unapplied(&ex.core);
        ex.upstream.note_stop(&mut ex.core, link, stop);
        match ex.upstream.unapplied(&ex.core) > before {
            // The other members and the next leader must know that the shard is blocked.
            true => log_origin(ex),
            false => ex.upstream.log_progress(&mut ex.core),
        }
        return None;
    }
    ex.upstream.log_progress(&mut ex.core);
    if ex.fatal().is_some() {
        // Do not acknowledge the write that failed.
        return None;
    }
    let at = place_in_stream(ex, is_asked_for);
    Some(StreamAt {
        is_held: at.is_held || is_cut_short,
        ..at
    })
}

/// Executes commands from `data`, and returns the number of bytes executed.
fn execute_stream(ex: &mut Executor, stream: &mut Incoming, data: &[u8]) -> Result<usize, Stop> {
    ex.upstream.check_logged_failure(&ex.core)?;
    // The primary may have selected this database before this node started or synchronized. If
    // it did not exist here, its keys would end up in another one.
    ex.core.engine.make_database(stream.db);
    stream.begun_ns = ex.core.begin_streamed();

    // An aborted script is replayed from its start.
    stream.replaying = 0;
    let mut parser = std::mem::take(&mut stream.parser);

    // If the stream calls an unknown script, request a full sync, but only once. Repeating it
    // may not help, because a primary that is itself a replica may lack the script too.
    let up = ex.upstream.primary().filter(|_| !stream.is_file);
    let asks_for_file = up.is_some_and(|up| !up.has_renewed());
    let names_redis = ex.core.engine.config().names_redis;
    if let Some(up) = up {
        // Some module commands behave differently in Redis and Valkey. A Redis primary
        // replicates its clients' commands verbatim, so use Redis's behavior for them. A
        // Holdfast primary sends forms that mean the same in both, unless it is itself relaying
        // a Redis stream.
        ex.core.engine.config_mut().names_redis |= up.is_redis();
        ex.core.engine.config_mut().follows_redis = up.is_redis();
    }
    let large = std::mem::take(&mut stream.large);
    let mut pass = Pass {
        data,
        large: &large,
        done: 0,
        fed: 0,
        fetched: 0,
        since_ns: stream.begun_ns,
        asks_for_file,
        is_logged: !stream.is_file && ex.aof.wants_effects(),
        logs_own: !stream.is_file && ex.core.follows() && ex.core.shard.journal.wants_effects(),
    };
    let result = execute_commands(ex, stream, &mut parser, &mut pass);
    if !stream.is_file {
        feed_executed(ex, &mut pass);
    }
    if pass.logs_own {
        ex.core
            .fx
            .set_enabled(ex.core.shard.journal.wants_effects());
    }
    ex.core.engine.config_mut().names_redis = names_redis;
    ex.core.engine.config_mut().follows_redis = false;
    // Any such failure has been reported as a failed write.
    ex.core.engine.take_read_failure();
    let done = pass.done;
    (stream.parser, stream.large) = (parser, large);
    result.map(|()| done)
}

/// Passes the commands that have been executed since the last call to the sinks.
fn feed_executed(ex: &mut Executor, pass: &mut Pass<'_>) {
    let unfed = std::mem::replace(&mut pass.fed, pass.done)..pass.done;
    if !pass.large.has_any(&unfed) {
        ex.feed_on(&pass.data[unfed]);
    } else if !ex.core.settings.mode.is_durable() {
        let (text, blobs) = pass.large.shared(pass.data, unfed);
        ex.write_to_sinks(Piece {
            blobs: Some(&blobs),
            ..Piece::new(&text)
        });
    }
}

/// Executes all complete commands and transactions.
fn execute_commands(
    ex: &mut Executor,
    stream: &mut Incoming,
    parser: &mut RequestParser,
    pass: &mut Pass<'_>,
) -> Result<(), Stop> {
    let data = pass.data;
    while let Some(end) = parse_next(ex, stream, parser, pass)? {
        if end >= pass.fetched && end < data.len() {
            // Start prefetching at the next command. This command's first part may have arrived
            // long ago.
            pass.fetched = end + ex.fetch_ahead(stream.db, &data[end..], &LIMITS);
        }
        let argv = pass.argv(parser, stream.seen);
        let name = argv.first().copied().unwrap_or_default();
        if !stream.in_transaction {
            stream.parsed_db = stream.db;
        } else if is(name, "select") {
            stream.parsed_db = selected_db(&argv).unwrap_or(stream.parsed_db);
        }
        if ex.core.engine.has_cold()
            && !stream.is_file
            && awaits_values(
                &mut ex.core,
                stream.parsed_db,
                &argv,
                &data[end..],
                pass.done > 0,
            )?
        {
            stream.is_cut_short = true;
            return Ok(());
        }
        if pass.asks_for_file
            && lacks_script(&mut ex.core, &mut ex.scripts, &argv, stream.in_transaction)
        {
            return Err(Stop::LacksScript);
        }
        if let Some(reason) = not_for_shard(&ex.core, stream, &argv) {
            return Err(Stop::NotForShard(reason));
        }
        stream.seen = end;
        let logged = match pass.is_logged {
            true => how_logged(&ex.core, &argv),
            false => Logged::Whole,
        };
        stream.by_effects |= is(name, "eval")
            || is(name, "evalsha")
            || logged == Logged::Effects
            || logged == Logged::Nothing && stream.in_transaction;
        if stream.in_transaction && !is(name, "exec") {
            continue;
        }
        if !stream.in_transaction && is(name, "multi") {
            stream.in_transaction = true;
            continue;
        }
        let is_finished = execute_unit(ex, stream, pass, &argv, logged)?;
        if ex.fatal().is_some() {
            if stream.is_file {
                // Fail the load, so that the rest is not cut off as a truncated command.
                stream.refused.get_or_insert(FAILED_IN_FILE.into());
            }
            return Ok(());
        }
        ex.upstream.check_logged_failure(&ex.core)?;
        if !is_finished || has_to_yield(&ex.core, &ex.scripts, stream, pass) {
            return Ok(());
        }
    }
    if ex.core.settings.mode.is_durable() && !stream.is_file {
        // Do not receive the rest of a command or transaction that could not be logged.
        let awaited = parser.awaited_bulk().map_or(0, |(_, len)| len);
        let bytes = pass.large.stream_len(pass.done..data.len()).max(awaited);
        if bytes > UNCHECKED_BYTES && !margin::admits(&ex.core, bytes) {
            return Err(Stop::NotForShard(LACKS_MEMORY.into()));
        }
    }
    Ok(())
}

/// Parses the next command, skipping empty lines and file annotations. The command then starts
/// at `stream.seen`. Returns its end offset, or `None` if it is incomplete.
fn parse_next(
    ex: &mut Executor,
    stream: &mut Incoming,
    parser: &mut RequestParser,
    pass: &mut Pass<'_>,
) -> Result<Option<usize>, Stop> {
    loop {
        let at = stream.seen;
        let Some(rest) = pass.data.get(at..).filter(|rest| !rest.is_empty()) else {
            return Ok(None);
        };
        let end = match parser.parse(rest, &LIMITS) {
            Ok(Parse::Incomplete { .. }) => return Ok(None),
            Err(error) => return Err(Stop::Garbled(error.to_string())),
            Ok(Parse::Empty { consumed }) => {
                // A primary sends empty lines as keepalives, and they do not count as part of
                // the stream. They never occur inside a transaction or in a file. In a file, a
                // hole left by a power failure can look like one, so report it as corruption.
                if stream.in_transaction || stream.is_file {
                    let reason = "an empty line within a transaction or a file";
                    return Err(Stop::Garbled(reason.into()));
                }
                feed_executed(ex, pass);
                stream.seen = at + consumed;
                (pass.done, pass.fed) = (stream.seen, stream.seen);
                continue;
            }
            Ok(Parse::Command { consumed }) => at + consumed,
        };
        if !parser.is_inline() {
            return Ok(Some(end));
        }
        if !stream.is_file || rest.first() != Some(&b'#') {
            return Err(Stop::Garbled("a command without its length".into()));
        }
        if let Some(count) = parser.arg(rest, 0).strip_prefix(UNAPPLIED_NOTE.as_bytes()) {
            ex.upstream.set_unapplied(parse_unapplied(count));
        }
        if let Some(bytes) = unsynced_bytes(parser.arg(rest, 0)) {
            stream.unsynced = Some((at, bytes));
        }
        stream.seen = end;
        if !stream.in_transaction {
            pass.done = end;
        }
    }
}

/// Executes the command or transaction that ends at `stream.seen`. Returns `false` if it is a
/// script that was suspended.
fn execute_unit(
    ex: &mut Executor,
    stream: &mut Incoming,
    pass: &mut Pass<'_>,
    argv: &[&[u8]],
    logged: Logged,
) -> Result<bool, Stop> {
    let (end, unit) = (stream.seen, pass.done..stream.seen);
    let len = pass.large.stream_len(unit.clone());
    if pass.logs_own {
        // The command is logged verbatim, so its effects are not needed.
        ex.core.fx.set_enabled(false);
    }
    let by_effects = std::mem::take(&mut stream.by_effects) && !stream.is_file;
    if by_effects {
        feed_executed(ex, pass);
        begin_effects(&mut ex.core, &ex.aof);
    }
    let begun_ns = stream.begun_ns;
    let has_large = pass.large.has_any(&unit);
    if has_large {
        ex.core.engine.offer(pass.large.buffers(&unit));
    }
    match std::mem::take(&mut stream.in_transaction) {
        true => execute_transaction(ex, stream, pass, unit.clone()),
        false => execute_streamed(ex, stream, argv),
    }
    if has_large {
        ex.core.engine.withdraw();
    }
    let used = SlotTraffic {
        ns: stream.begun_ns.saturating_sub(begun_ns),
        bytes_in: len as u64,
        bytes_out: 0,
    };
    ex.core
        .observer
        .charge(std::mem::take(&mut stream.keys), used);
    if ex.scripts.is_paused() {
        (stream.seen, stream.replaying) = (pass.done, unit.len());
        return Ok(false);
    }
    if let Some(stop) = stream.postponed.take() {
        if by_effects && !ex.core.settings.mode.is_durable() {
            end_effects(&mut ex.core);
        }
        return Err(stop);
    }
    if by_effects {
        feed_effects_on(ex, &pass.large.whole(pass.data, unit), stream.db);
        pass.fed = end;
    } else if logged == Logged::Nothing {
        feed_executed(ex, pass);
        ex.feed_on_as(&pass.large.whole(pass.data, unit), b"");
        pass.fed = end;
    }
    pass.done = end;
    let serves = pass.logs_own && ex.core.tracking;
    if serves {
        // Blocked clients may be served next. Their writes must be logged after this command.
        feed_executed(ex, pass);
        ex.upstream.select_streamed_db(stream.db);
        ex.core.fx.set_enabled(true);
    }
    end_streamed(ex, len, stream.db);
    if serves {
        ex.flush_effects();
    }
    Ok(true)
}

/// Returns whether the leader of a durable shard should stop here and execute the rest of this
/// chunk of the primary's stream later.
///
/// One chunk may take minutes to execute, or produce more uncommitted writes than the log
/// allows. Either would cost this node its leadership before the writes were committed. The
/// next leader would then receive the same chunk and fail the same way.
fn has_to_yield(core: &Core, scripts: &Scripts, stream: &mut Incoming, pass: &Pass<'_>) -> bool {
    if !core.settings.mode.is_durable() || stream.is_file || pass.done >= pass.data.len() {
        return false;
    }
    let took_ns = stream.begun_ns.saturating_sub(pass.since_ns);
    stream.is_cut_short = took_ns >= scripts.slice_ns();
    stream.is_cut_short || !has_room_in_log(core)
}

/// Returns the reason if this durable shard cannot execute the next command of the primary's
/// stream: it lacks the memory or the database, or a member runs an older version that does not
/// support the value's type. Replication is retried until the cause is gone.
fn not_for_shard(core: &Core, stream: &mut Incoming, argv: &[&[u8]]) -> Option<String> {
    if !core.settings.mode.is_durable() {
        return None;
    }
    let entry = core.table.find_logged(argv)?;
    let mut bytes = argv.iter().map(|it| it.len() + ARGUMENT_BYTES).sum();
    if stream.in_transaction {
        // A transaction must not fail midway, so its earlier commands and their effects count too.
        stream.queued_bytes += bytes;
        bytes = 2 * stream.queued_bytes - bytes;
    } else {
        stream.queued_bytes = 0;
    }
    let may_grow = entry.may_grow || entry.runs_scripts;
    if may_grow && !stream.is_file && !margin::admits(core, bytes) {
        return Some(LACKS_MEMORY.into());
    }
    if modules::brings_any(entry.spec, argv) && !core.shard.journal.logs_modules() {
        return Some(modules::NOT_YET.into());
    }
    if !core.shard.journal.logs_redis8()
        && redis8::brings_any(entry.spec, argv, core.engine.config())
    {
        return Some(redis8::NOT_YET.into());
    }
    // Inside a transaction, ignore the stream's current database, because the transaction may
    // select another one before this command.
    let is_selected = matches!(entry.run, Run::Data(_)) && !stream.in_transaction;
    let selected = i64::from(stream.db);
    let mut last = if is_selected { selected } else { 0 };
    if let Some(find) = entry.spec.databases {
        find(argv, &mut |_, db| last = last.max(db));
    }
    Databases::of(&core.settings).refusal(last)
}

/// Decides how a command is written to the append-only file.
///
/// Cluster commands about slots are omitted. Holdfast skips them in a file, but a Valkey server
/// started from the file would reclaim slots that have since moved to another node.
fn how_logged(core: &Core, argv: &[&[u8]]) -> Logged {
    if has_relative_ttl(argv) {
        return Logged::Effects;
    }
    match find_streamed(core, argv) {
        Ok(entry) if is_message(entry) => Logged::Nothing,
        // Log the local result of a module command, not the command. Its result depends on
        // whether the primary is Redis or Valkey, which would not be known when the file is
        // replayed.
        Ok(entry) if entry.spec.group == Group::Module => Logged::Effects,
        // The engine encodes a payload again if release 1.0 cannot read it.
        Ok(entry) if entry.spec.flags.has(Flags::RESTORES) => Logged::Effects,
        Ok(entry) => match &*entry.full_name {
            "cluster|setslot" | "cluster|failover" => Logged::Nothing,
            // The same applies to `ENTRIESREAD`, which only Redis limits.
            "xgroup|create" | "xgroup|setid"
                if core.engine.config().follows_redis
                    && argv.iter().any(|word| is(word, "entriesread")) =>
            {
                Logged::Effects
            }
            // Release 1.0 lacks this command and `REPLACE`.
            "lmovem" => Logged::Effects,
            "move" if argv.len() > 3 => Logged::Effects,
            _ => Logged::Whole,
        },
        Err(_) => Logged::Effects,
    }
}

/// Executes a transaction atomically.
fn execute_transaction(
    ex: &mut Executor,
    stream: &mut Incoming,
    pass: &Pass<'_>,
    unit: Range<usize>,
) {
    let mut parser = RequestParser::new();
    let mut at = unit.start;
    let is_logged = ex.core.fx.enabled();
    if is_logged {
        ex.core.fx.begin_unit();
    }
    stream.in_unit = true;
    // The data has already been parsed successfully once.
    while let Some(rest) = pass.data.get(at..unit.end)
        && let Ok(Parse::Command { consumed }) = parser.parse(rest, &LIMITS)
    {
        let start = at;
        at += consumed;
        if parser.is_inline() {
            // Skip a file annotation.
            continue;
        }
        let argv = pass.argv(&parser, start);
        let name = argv.first().copied().unwrap_or_default();
        match is(name, "multi") || is(name, "exec") {
            true if stream.is_file => {}
            true => ex.feed_streamed(stream.db, &argv),
            false => execute_streamed(ex, stream, &argv),
        }
    }
    stream.in_unit = false;
    if is_logged {
        ex.core.fx.end_unit();
    }
}

/// Finishes the execution of a command or transaction of `bytes` bytes.
pub(super) fn end_streamed(ex: &mut Executor, bytes: usize, db: u16) {
    ex.upstream.note_streamed(bytes, db);
    ex.note_background_writes();
    if ex.core.settings.mode.is_durable() && ex.core.fx.len() > MIB {
        // Do not let the effects of many commands accumulate into one huge entry.
        ex.flush_effects();
    }
}

/// Returns the argument of `SELECT`, if it is valid.
pub(super) fn selected_db(argv: &[&[u8]]) -> Option<u16> {
    u16::try_from(parse_i64(argv.get(1)?)?).ok()
}

fn execute_streamed(ex: &mut Executor, stream: &mut Incoming, argv: &[&[u8]]) {
    if stream.refused.is_some() {
        // The load has failed, and each further command could wait for the disk again.
        return;
    }
    stream.successor_command.clear();
    let name = argv.first().copied().unwrap_or_default();
    let entry = match find_streamed(&ex.core, argv) {
        Ok(entry) => entry,
        Err(_) if is(name, "trimslots") => return trim_slots(ex, stream.is_file, argv),
        Err(error) if stream.is_file => {
            stream.refused.get_or_insert(error);
            return;
        }
        Err(error) => return report_failed_write(ex, stream.is_file, argv, &error),
    };
    ex.core.stats.commands += 1;
    let is_logged = ex.core.settings.mode.is_durable() && !stream.is_file;
    let dirty = ex.core.fx.dirty();
    let fail = |ex: &mut Executor, stream: &mut Incoming, error: &str| {
        let can_repeat = is_logged && !stream.in_unit && ex.core.fx.dirty() == dirty;
        match can_repeat && error.starts_with("OOM ") {
            true => stream.postponed = Some(Stop::NotForShard(LACKS_MEMORY.into())),
            false => report_failed_write(ex, stream.is_file, argv, error),
        }
    };
    match entry.run {
        Run::Data(command) => {
            let own_words = match ex.core.settings.mode.is_durable() {
                true => ex.core.table.own_words(entry.id, argv),
                false => None,
            };
            let (db, reply) = (stream.db, &mut stream.reply);
            let may_block = stream.is_file || stream.in_unit && ex.upstream.is_complete(&ex.core);
            let outcome = execute_with_retries(&mut ex.core, reply, may_block, |core, reply| {
                let room = Allowance::new(&*core.host, is_logged);
                let foreign = Foreign {
                    argv: own_words.as_deref().unwrap_or(argv),
                    db,
                    proto: Proto::Resp2,
                    now_ms: core.now.unix_ms(),
                    rng: &mut core.rng,
                    reply: ReplyWriter::new(reply, 0, &room),
                    fx: &mut core.fx,
                };
                core.engine.execute_foreign(command, foreign)
            });
            match outcome {
                // The load fails, or the next rewrite of the file would lose the write for good.
                Err(failure) if stream.is_file => {
                    stream.refused.get_or_insert(failure.to_string());
                }
                Err(failure) if !stream.in_unit => {
                    stream.postponed = Some(Stop::Unreadable(failure));
                }
                Err(_) | Ok(Outcome::Failed) => {
                    let error = String::from_utf8_lossy(&stream.reply).into_owned();
                    fail(ex, stream, error.trim_start_matches('-').trim_end());
                }
                Ok(_) => {}
            }
            ex.upstream.forget_flushed(command);
        }
        Run::Server(_) if entry.selects_db() => match selected_db(argv) {
            Some(db) => {
                ex.core.engine.make_database(db);
                stream.db = db;
            }
            None => report_failed_write(ex, stream.is_file, argv, "ERR DB index is out of range"),
        },
        Run::Server(_) if is(name, "ping") => {}
        Run::Server(_) if &*entry.full_name == "cluster|setslot" => {
            // Pass the command to the cluster logic, with two exceptions. When it comes from a
            // file, it is outdated. And under `durability quorum`, the Raft log manages the
            // slots.
            if !stream.is_file && !ex.core.settings.mode.is_durable() {
                hand_to_cluster(&mut ex.core, argv);
            }
        }
        Run::Server(_) if &*entry.full_name == "cluster|failover" => {
            let is_complete = ex.upstream.unapplied(&ex.core) == 0;
            if !stream.is_file && !ex.core.settings.mode.is_durable() && is_complete {
                stream.successor_command = owned(argv);
            }
        }
        Run::Server(_) if &*entry.full_name == "cluster|syncslots" => {
            if !ex.core.settings.mode.is_durable() {
                ex.migrate.on_import_notice(&mut ex.core, argv);
            }
        }
        Run::Server(_)
            if &*entry.full_name == "cluster|flushslot" && !ex.core.settings.mode.is_cluster() =>
        {
            if let Err(error) = migration::flush_slot_like_primary(&mut ex.core, argv) {
                report_failed_write(ex, stream.is_file, argv, error);
            }
        }
        Run::Server(_) if is(name, "replconf") => {
            stream.is_asked |= argv.get(1).is_some_and(|word| is(word, "getack"));
        }
        Run::Server(_) if matches!(&*entry.full_name, "eval" | "evalsha") => {
            let may_pause = (!stream.is_file || stream.takes_turns) && !stream.in_unit;
            if let Err(error) = replay_script(ex, stream.db, argv, may_pause) {
                if stream.is_file {
                    stream.refused.get_or_insert(error);
                } else {
                    report_failed_write(ex, stream.is_file, argv, &error);
                }
            }
        }
        Run::Server(_) if &*entry.full_name == "script|load" => {
            if let Some(Err(error)) = argv
                .get(2)
                .map(|it| keep_streamed_script(&mut ex.core, &mut ex.scripts, it))
            {
                report_failed_write(ex, stream.is_file, argv, &error);
            }
        }
        Run::Server(_) if &*entry.full_name == "script|flush" => {
            drop(ex.scripts.forget_scripts());
        }
        // Skip commands that change nothing. Earlier versions also wrote Pub/Sub messages to
        // the append-only file, and current subscribers must not receive them again.
        Run::Server(_) if !changes(entry) || stream.is_file && is_message(entry) => {}
        Run::Server(f) => {
            if let Some(error) = scripts::run_without_client(ex, stream.db, ex.functions[f], argv) {
                fail(ex, stream, &error);
            }
        }
    }
    stream.begun_ns = ex.core.observe_streamed(entry, stream.begun_ns);
    if !stream.is_file && stream.postponed.is_none() {
        if ex.core.observer.slots().is_some() {
            stream.keys = stream.keys.and(entry, argv);
        }
        ex.feed_streamed(stream.db, argv);
    }
}

fn find_streamed(core: &Core, argv: &[&[u8]]) -> Result<&'static Entry, String> {
    let name = |at: usize| String::from_utf8_lossy(argv.get(at).copied().unwrap_or_default());
    let Some(entry) = core.table.find_logged(argv) else {
        let of_type = argv
            .first()
            .and_then(|name| crate::texts::unsupported_command(name));
        return Err(of_type.unwrap_or_else(|| format!("unknown command '{}'", name(0))));
    };
    if !entry.spec.arity_ok(argv.len()) || !entry.subs.is_empty() && argv.len() == 1 {
        let name = &entry.full_name;
        return Err(format!("wrong number of arguments for '{name}' command"));
    }
    if !entry.subs.is_empty() {
        return Err(format!("unknown subcommand '{}'", name(1)));
    }
    // Functions are always replicated as their effects.
    if &*entry.full_name == "fcall" {
        let name = &entry.full_name;
        return Err(format!("the command '{name}', which only clients may send"));
    }
    Ok(entry)
}

/// Executes a chunk of an append-only file.
///
/// # Errors
/// See [`FileEnd`].
pub(crate) fn execute_file(
    ex: &mut Executor,
    file: &mut FileStream,
    bytes: &[u8],
) -> Result<(), FileEnd> {
    file.execute(bytes, |stream, data| execute_stream(ex, stream, data))
}

const AFTER_FAILURE: &str = "A write from the primary has failed, and replication is stopped as \
     configured by 'propagation-error-behavior'";
