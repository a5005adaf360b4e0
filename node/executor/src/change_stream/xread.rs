//! Executes `XREAD` on the change stream. See [`crate::change_stream`].

use super::log_reads::read_log;
use crate::change_stream::cursor::{Cursor, STEP_COMMANDS, progress};
use crate::change_stream::log_reads::Fetched;
use crate::change_stream::page::Page;
use crate::change_stream::request::{After, Name, Request};
use crate::change_stream::tail::applied_position;
use crate::change_stream::view::View;
use crate::change_stream::{Reader, Rights, Stage};
use crate::connection::output::FIRST_CHUNK_BYTES;
use crate::connection::{ConnId, State};
use crate::core::Core;
use crate::core::control::DeferredToken;
use crate::core::reader_memory::ReaderMemory;
use crate::executor::Executor;
use crate::table::Entry;
use crate::texts::LOADING;
use holdfast_engine::{Block, Command, Flags, Type, Wakes};
use holdfast_feed::{FeedError, Position, Read, Start};
use std::time::Duration;

/// How much of the log a reader requests at a time.
const BATCH_BYTES: u64 = 256 << 10;
/// How long a reader skips entries before it is sent its new position.
const PROGRESS_MS: u64 = 1000;

const NO_LOG: &str = "ERR The change stream requires 'durability quorum'";
const ONLY_XREAD: &str = "ERR The change stream supports only XREAD, without other streams";
const NOT_NESTED: &str = "ERR The change stream cannot be read in a transaction or a script";
const NEEDS_SHARD: &str = "ERR Each shard of a cluster has its own change stream: read \
                           __changes__{TAG} or __changes__:SHARD-ID";
const NEEDS_FULL_ID: &str = "ERR The change stream needs the full shard ID from CLUSTER SHARDS. \
                             Outside a cluster, read __changes__";
const OTHER_SHARD: &str = "NOLOG This node is not a data node of that shard: see CLUSTER SHARDS";
const MAY_HAVE_MOVED: &str = ". If the tag's slot has moved, read the shard that issued the ID";
const CUT_OFF: &str = "TRYAGAIN This node has lost contact with the shard's primary";
const NO_PERMISSION: &str = "NOPERM The change stream also requires the 'scan' and 'dump' commands";

/// Executes a stream command that may refer to the change stream.
#[cold]
pub(crate) fn run_stream_command(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    command: &'static Command,
    argv: &[&[u8]],
    may_block: bool,
) {
    if !names_change_stream(ex, id, entry, argv) {
        return ex.run_data(id, entry, command, argv, may_block);
    }
    let begun = match Name::of_read(entry, argv) {
        _ if !ex.core.settings.mode.is_durable() => Err(NO_LOG),
        None if argv.iter().any(|it| abbreviates_stream(&ex.core, it)) => Err(NEEDS_FULL_ID),
        None => Err(ONLY_XREAD),
        Some(_) if !may_block => Err(NOT_NESTED),
        Some(name) => begin_change_read(ex, id, name, argv),
    };
    if let Err(text) = begun {
        ex.core.stats.fail_quietly(entry.id);
        ex.core.reply_error(id, text);
    }
}

/// A stored key takes precedence, except for a reader that resumes. Otherwise a client could
/// silence all readers by creating the key.
fn names_change_stream(ex: &mut Executor, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    let is_durable = ex.core.settings.mode.is_durable();
    if let Some(name) = Name::of_read(entry, argv).filter(|_| is_durable) {
        let after = argv.last().and_then(|it| After::parse(it));
        if matches!(name, Name::Shard(_)) || after.is_some_and(After::has_tag) {
            return true;
        }
    }
    // These would suggest that there are no changes.
    let misleads = entry.spec.flags.has(Flags::NO_CHANGE_STREAM);
    (entry.spec.name == "xread" || is_durable && misleads)
        && (ex.named_keys(id, entry, argv).keys.iter()).any(|(db, key)| {
            (Name::parse(key).is_some() || abbreviates_stream(&ex.core, key))
                && !ex.core.key_exists(*db, key)
        })
}

fn abbreviates_stream(core: &Core, key: &[u8]) -> bool {
    let routing = core.shard.routing.iter();
    let mut shards = routing.flat_map(|it| &it.shard_primaries);
    shards.any(|(shard, _)| Name::abbreviates(key, *shard))
}

fn begin_change_read(
    ex: &mut Executor,
    id: ConnId,
    name: Name,
    argv: &[&[u8]],
) -> Result<(), &'static str> {
    let request = Request::parse(argv)?;
    let (key, db) = (argv[argv.len() - 2], ex.core.conns[id].db);
    let rights = rights_of(ex, id);
    if !view_of(ex, rights).is_some_and(|it| it.may_follow(db, key)) {
        return Err(NO_PERMISSION);
    }
    let journal = ex.core.shard.journal.quorum().ok_or(OTHER_SHARD)?;
    let applied = applied_position(journal.replica()).ok_or(LOADING)?;
    let shard = applied.shard;
    match name {
        Name::Plain if ex.core.settings.mode.is_cluster() => return Err(NEEDS_SHARD),
        Name::Shard(named) if named != shard => return Err(OTHER_SHARD),
        Name::Shard(_) if ex.core.is_cut_off() => return Err(CUT_OFF),
        Name::Plain | Name::Tagged | Name::Shard(_) => {}
    }
    ex.log_memory.release_sent();
    let start = match request.after {
        After::Oldest => Start::First,
        After::Id(numbers) => Start::At(Position::from_stream_id(shard, numbers)),
        After::Newest => {
            let slots = ex
                .core
                .settings
                .mode
                .is_cluster()
                .then(|| journal.replica().slots());
            let page = progress(applied, slots, ex.log_memory.stream.ordinary.charge(0));
            let c = &mut ex.core.conns[id];
            let (head, body, _) = page.into_reply(key, c.proto);
            c.out.buf.extend([head, body].concat());
            retain_log(&mut ex.core, &ex.log_memory, id);
            (ex.blocked.readers.positions).on_reached(id, applied, ex.core.now.mono_ms());
            return Ok(());
        }
    };
    // A reader without an ID must not wait, because its name may come to mean another shard.
    let block_ms = request.block_ms.filter(|_| start != Start::First);
    let block = Block {
        keys: vec![key.into()],
        timeout: block_ms.filter(|ms| *ms > 0).map(Duration::from_millis),
        replaced: Vec::new(),
        wanted: Type::Stream,
        wakes: Wakes::OnValue,
    };
    ex.blocked.block(&mut ex.core, id, db, argv, block);
    // A client that has disconnected is not blocked.
    let State::Blocked(blocked) = &ex.core.conns[id].state else {
        return Ok(());
    };
    let reader = Reader {
        start,
        limit: request.limit,
        is_routed: name == Name::Tagged && ex.core.settings.mode.is_cluster(),
        rights,
        applied: applied.index,
        deadline_ms: block_ms.map_or(0, |_| blocked.deadline_ms.unwrap_or(u64::MAX)),
        progress_ms: ex.core.now.mono_ms() + PROGRESS_MS,
    };
    let readers = &mut ex.blocked.readers;
    if let Start::At(position) = start {
        let is_connected = |id| ex.core.conns.get(id).is_some();
        (readers.positions).on_request(id, position, ex.core.now.mono_ms(), is_connected);
    }
    if let Start::At(position) = start
        && let Some(cursor) = readers.kept.take(position, rights)
    {
        readers.insert(id, reader, Stage::Scanning(cursor));
    } else {
        fetch_changes(ex, id, reader, start, reader.deadline_ms);
    }
    Ok(())
}

/// Makes the members retain their log, which any read does, even a cancelled one.
fn retain_log(core: &mut Core, log_memory: &ReaderMemory, conn: ConnId) {
    let read = Read {
        start: Start::Last,
        block_ms: 0,
        bytes: 0,
    };
    drop(read_log(
        core,
        log_memory,
        DeferredToken { conn, seq: 0 },
        read,
        false,
    ));
}

fn rights_of(ex: &Executor, id: ConnId) -> Rights {
    (ex.core.conns[id].auth.user(), ex.access.version())
}

fn view_of(ex: &Executor, (user, _): Rights) -> Option<View<'_>> {
    Some(View {
        user: ex.access.users.get(user)?,
        table: ex.core.own_table,
        databases: ex.core.settings.databases,
    })
}

/// Requests the next batch, and waits for a record until the monotonic time `until_ms`.
fn fetch_changes(ex: &mut Executor, conn: ConnId, reader: Reader, start: Start, until_ms: u64) {
    if let Some(stage) = scan_tail(ex, reader, start) {
        return ex.blocked.readers.insert(conn, reader, stage);
    }
    ex.blocked.readers.tail.renew(ex.core.now.mono_ms());
    let seq = ex.blocked.readers.next_seq();
    let read = Read {
        start,
        block_ms: until_ms.saturating_sub(ex.core.now.mono_ms()),
        bytes: BATCH_BYTES,
    };
    let _guard = read_log(
        &mut ex.core,
        &ex.log_memory,
        DeferredToken { conn, seq },
        read,
        true,
    );
    ex.blocked
        .readers
        .insert(conn, reader, Stage::Fetching { seq, start, _guard });
}

/// Starts to scan the records from `start`, if they need no read of the log.
fn scan_tail(ex: &Executor, reader: Reader, start: Start) -> Option<Stage> {
    let Start::At(start) = start else { return None };
    let applied = applied_position(ex.core.shard.journal.quorum()?.replica())?;
    let pool = &ex.log_memory.stream.ordinary;
    let (batch, charge) = ex.blocked.readers.tail.read(start, applied, pool)?;
    let is_cluster = ex.core.settings.mode.is_cluster();
    let cursor = Cursor::new(batch, charge, reader.start, is_cluster);
    Some(Stage::Scanning(Box::new(cursor)))
}

pub(crate) fn on_changes_fetched(ex: &mut Executor, token: DeferredToken, batch: Fetched) {
    let (id, waiting) = (token.conn, &mut ex.blocked);
    let Some(reader) = waiting.readers.take_fetching(id, token.seq) else {
        return;
    };
    match batch {
        Ok((batch, charge)) => {
            let cursor = Cursor::new(
                batch,
                charge,
                reader.start,
                ex.core.settings.mode.is_cluster(),
            );
            waiting
                .readers
                .insert(id, reader, Stage::Scanning(Box::new(cursor)));
        }
        Err(error) => {
            if matches!(error, FeedError::TooOld(_) | FeedError::OtherHistory(_)) {
                waiting.readers.positions.forget(id);
            }
            let mut reply = Vec::new();
            // An ID does not name its shard, and that of a trimmed entry cannot be checked.
            let hint = match error {
                FeedError::TooOld(_) | FeedError::OtherHistory(_) if reader.is_routed => {
                    MAY_HAVE_MOVED
                }
                _ => "",
            };
            holdfast_resp::write::error(&mut reply, format!("{error}{hint}").as_bytes());
            waiting.unblock_with(&mut ex.core, id, &reply);
        }
    }
}

/// Does a bounded amount of work for the readers that have received records, in rotation.
pub(crate) fn serve_change_readers(ex: &mut Executor) {
    let mut budget = STEP_COMMANDS;
    while budget > 0
        && let Some((id, reader, stage)) = ex.blocked.readers.take_ready()
    {
        budget -= 1;
        let is_current =
            reader.rights == rights_of(ex, id) && ex.core.shard.journal.quorum().is_some();
        let Some(view) = view_of(ex, reader.rights).filter(|_| is_current) else {
            // The ACL rules have changed, or the node has left its shard.
            ex.rerun_blocked_command(id);
            continue;
        };
        let (cursor, mut page) = match stage {
            Stage::Scanning(mut cursor) => {
                if cursor.argument_bytes()
                    > (ex.core.host.memory_room() as usize).max(holdfast_resp::UNCHECKED_BYTES)
                {
                    ex.core
                        .evict_client(id, "its next change does not fit into the node's memory");
                    continue;
                }
                // Each reader gets a whole step, so that its reply is not needlessly short.
                let mut left = STEP_COMMANDS;
                let page = cursor.step(&view, reader.limit, &mut left);
                budget = budget.saturating_sub(STEP_COMMANDS - left);
                (cursor, page)
            }
            Stage::Copying(cursor, page) => (cursor, page),
            Stage::Fetching { start, .. } => {
                let stage = scan_tail(ex, reader, start).unwrap_or(stage);
                ex.blocked.readers.insert(id, reader, stage);
                continue;
            }
        };
        let readers = &mut ex.blocked.readers;
        if !page.copy_step() {
            return readers.insert(id, reader, Stage::Copying(cursor, page));
        } else if !page.is_empty() {
            readers
                .kept
                .insert(cursor, reader.rights, ex.core.now.mono_ms());
            send_page(ex, id, page);
        } else if cursor.is_done() {
            on_no_changes(ex, id, reader, &cursor);
        } else {
            readers.insert(id, reader, Stage::Scanning(cursor));
        }
    }
}

/// Replies or reads on, after a batch had no entry for the reader.
fn on_no_changes(ex: &mut Executor, id: ConnId, reader: Reader, cursor: &Cursor) {
    let (now_ms, next) = (ex.core.now.mono_ms(), Start::At(cursor.end));
    let has_advanced = next != reader.start;
    let has_caught_up = !cursor.has_more && cursor.end.index >= reader.applied;
    let is_over = has_caught_up && now_ms >= reader.deadline_ms;
    if is_over && !has_advanced {
        // The null reply claims that nothing else is committed, so it needs a valid lease.
        ex.unblock_as_timeout(id);
    } else if is_over || has_advanced && now_ms >= reader.progress_ms {
        send_page(ex, id, cursor.progress());
    } else {
        let until_ms = match has_advanced {
            true => reader.deadline_ms.min(reader.progress_ms),
            false => reader.deadline_ms,
        };
        fetch_changes(ex, id, reader, next, until_ms.max(now_ms + 1));
    }
}

fn send_page(ex: &mut Executor, id: ConnId, page: Page) {
    if let Some(end) = page.end {
        (ex.blocked.readers.positions).on_reached(id, end, ex.core.now.mono_ms());
    }
    let c = &ex.core.conns[id];
    if let State::Blocked(blocked) = &c.state {
        let (mut head, mut body, charge) = page.into_reply(&blocked.keys[0], c.proto);
        if c.out.pending_bytes() + body.len() < FIRST_CHUNK_BYTES {
            head.append(&mut body);
            ex.blocked.unblock_with(&mut ex.core, id, &head);
            return;
        }
        // The output needs the end of a reply in its own buffer.
        body.truncate(body.len() - b"\r\n".len());
        let body = ex.log_memory.track(id, body, charge, ex.core.now.mono_ms());
        ex.blocked.unblock_with_parts(&mut ex.core, id, &head, body);
    }
}
