//! Incoming slot migration links. Executes the data that they carry, and reports to the control
//! thread how much of it is committed.

use super::decoding::Decoding;
use super::exec::{ExecEvent, ExecMigrations, message};
use super::plain::moves_plainly;
use super::rests::Rests;
use super::stream::{KeyForm, Target, command_len, library_in, offer_in};
use crate::connection::argv::Argument;
use crate::connection::{Close, ConnId, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::memory;
use crate::persistence::command_stream::prefetch::{AHEAD_BYTES, prefetch_stream};
use holdfast_engine::tier::ColdKey;
use holdfast_engine::{KEYS_EFFECT, Mode};
use holdfast_ids::{JobId, SlotRanges, SlotSet};
use holdfast_shard::entry::Level;
use holdfast_slot_migration::{LinkMessage, encode_failure};
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum time that an import waits for a slow replica.
const REPLICA_WAIT_MS: u64 = 5000;
/// Bounds of [`Window`].
const WINDOW_BYTES_MIN: u64 = 1 << 20;
const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// Target range for the commit latency of imported data. The window doubles when the latency is
/// below this range, and halves when it is above.
const WINDOW_MS_MIN: u64 = 500;
const WINDOW_MS_MAX: u64 = 1000;
/// A chunk of keys of at least this size counts as bulk data, and so does a command with this many
/// arguments. The rest of the stream mostly comes from the source's clients, and gets the whole window.
const BULK_CHUNK_BYTES: usize = 4 << 10;
const BULK_WORDS: usize = 256;
/// A link's turn, and a log entry, end after this many imported arguments, which take a few
/// milliseconds to execute. A slower command counts as one argument per microsecond.
const SLICE_WORDS: usize = 4096;
/// Bulk data waits while this much is uncommitted. It fits into the log's cache, so that entries
/// are not read back from disk to be replicated and applied.
const BULK_BYTES: u64 = 2 << 20;
/// The same limit while clients write, because their writes commit after the imported data.
const BULK_BYTES_BUSY: u64 = 384 << 10;
/// The limits on bulk data apply per this much of the quorum's lowest commit latency, so that a
/// distant quorum keeps its throughput.
const BULK_MS: u64 = 10;
/// How long [`BULK_BYTES_BUSY`] applies after a client has waited for a commit.
const BUSY_MS: u64 = 1000;
/// A chunk of this size is logged before it is loaded, which takes one more round trip to the quorum.
const LOGGED_FIRST_BYTES_MIN: usize = 2 << 20;
/// Interval of progress reports to the control thread while a link receives data.
const REPORT_INTERVAL_MS: u64 = 1000;

#[derive(Default)]
pub(crate) struct Import {
    pub(crate) job: JobId,
    slots: SlotSet,
    pub(crate) executed: u64,
    reported: u64,
    /// Data that is executed but not yet committed. Each item is a journal position and the link's
    /// total bytes that are committed once that position is.
    unconfirmed: VecDeque<(JournalPos, u64)>,
    /// Whether further data is ignored.
    pub(crate) closed: bool,
    /// Whether a database was flushed since the import began, so that some imported data is
    /// missing.
    pub(crate) flushed: bool,
    /// Set while the request that the source pause writes is being delayed. It is sent once a
    /// replica has reached this position, or at this deadline in milliseconds.
    asks_at: Option<(JournalPos, u64)>,
    /// Monotonic time of the last progress report to the control thread.
    reported_ms: u64,
    window: Window,
    rests: Rests,
    /// The large chunk of keys in the link's next command.
    decoding: Option<Decoding>,
    /// The cold values that the link's next command waits for.
    cold: Vec<ColdKey>,
    /// Whether the values of the commands after it have yet to be requested.
    looks_ahead: bool,
    /// Whether the link is stalled until the next turn, or until more of its data is committed.
    waits: bool,
    /// The number of arguments executed in this turn.
    turn_words: usize,
    /// Whether the link's latest command is bulk data.
    is_bulk: bool,
}

/// Limit on how much imported data may be uncommitted. It adapts to what the quorum commits in
/// about a second, because client writes have to wait behind this data.
#[derive(Debug, Default)]
struct Window {
    bytes: u64,
    /// The current commit latency sample: the end offset of the data and the start time.
    timed: Option<(u64, u64)>,
    /// The lowest commit latency so far.
    fastest_ms: Option<u64>,
    /// Monotonic time until which clients count as writing.
    busy_until_ms: u64,
}

impl Window {
    fn new() -> Window {
        Window {
            bytes: WINDOW_BYTES_MIN,
            ..Window::default()
        }
    }

    /// Returns the part of the window that bulk data may fill.
    fn bulk_bytes(&self, now_ms: u64) -> u64 {
        let bytes = match now_ms < self.busy_until_ms {
            true => BULK_BYTES_BUSY,
            false => BULK_BYTES,
        };
        let latency_ms = self.fastest_ms.unwrap_or(0).max(BULK_MS);
        self.bytes.min(bytes * latency_ms / BULK_MS)
    }

    /// Adapts the window, given the executed and committed byte counts.
    fn learn(&mut self, executed: u64, committed: u64, now_ms: u64) {
        match self.timed {
            None if executed > committed => self.timed = Some((executed, now_ms)),
            Some((upto, since_ms)) if committed >= upto => {
                let took_ms = now_ms.saturating_sub(since_ms);
                self.fastest_ms = Some(self.fastest_ms.map_or(took_ms, |it| it.min(took_ms)));
                self.bytes = match took_ms {
                    0..WINDOW_MS_MIN => self.bytes * 2,
                    WINDOW_MS_MIN..=WINDOW_MS_MAX => self.bytes,
                    _ => self.bytes / 2,
                };
                self.bytes = self.bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
                self.timed = None;
            }
            _ => {}
        }
    }
}

impl Import {
    /// Starts to read the cold values of a command. Returns whether it must wait for them.
    #[cold]
    fn awaits_values(&mut self, core: &mut Core, conn: ConnId, argv: &[&[u8]]) -> bool {
        let db = core.conns.get(conn).map_or(0, |c| c.db);
        let entry = core.table.find_logged(argv);
        let Some(entry) = entry.filter(|it| !core.prefetch_command(db, it, argv)) else {
            return false;
        };
        let now_ms = core.now.unix_ms();
        core.engine
            .cold_needs(entry.spec, argv, db, now_ms, Mode::Apply, &mut self.cold);
        self.looks_ahead = true;
        true
    }

    /// Whether execution must wait for decoding, the disk, a rest or, with a full window, for a commit.
    fn is_ahead(&self, core: &Core) -> bool {
        let is_decoding = self.decoding.as_ref().is_some_and(Decoding::is_running);
        let store = core.tier.store();
        let is_reading =
            store.is_some_and(|it| self.cold.iter().any(|key| it.is_fetching(&key.cold)));
        if is_decoding
            || is_reading
            || core.tier.holds_writes()
            || self.is_bulk && self.rests.is_resting()
        {
            return true;
        }
        let limit = match self.is_bulk {
            true => self.window.bulk_bytes(core.now.mono_ms()),
            false => self.window.bytes,
        };
        core.shard.gated && self.executed - self.reported >= limit
    }
}

impl ExecMigrations {
    /// Stops executing a job's data.
    pub(crate) fn end_import_data(&mut self, job: JobId) {
        let imports = self.imports.values_mut();
        for import in imports.filter(|import| import.job == job) {
            import.closed = true;
        }
    }

    /// Sends a message to the source of a migration job.
    ///
    /// Without Raft, the request to pause writes is delayed until one of this node's replicas has
    /// the imported keys. That request starts the transfer of ownership, after which the source and
    /// its replicas delete their keys. This node would otherwise have the only copy. Returns
    /// whether the message now waits for a replica.
    pub(crate) fn send_on_import(
        &mut self,
        core: &mut Core,
        is_replicated: impl Fn(JournalPos) -> bool,
        job: JobId,
        message: LinkMessage,
    ) -> bool {
        let Some(conn) = self.import_conn(job) else {
            return false;
        };
        let upto = core.shard.journal.position();
        if message == LinkMessage::RequestPause
            && moves_plainly(core)
            && !is_replicated(upto)
            && let Some(import) = self.imports.get_mut(&conn)
        {
            import.asks_at = Some((upto, core.now.mono_ms() + REPLICA_WAIT_MS));
            return true;
        }
        append_message(core, conn, message);
        false
    }

    /// Sends the deferred pause requests that are due.
    fn ask_for_pauses(&mut self, core: &mut Core, is_replicated: impl Fn(JournalPos) -> bool) {
        let now_ms = core.now.mono_ms();
        for (conn, import) in &mut self.imports {
            let is_due =
                |(upto, at_ms): &mut (JournalPos, u64)| *at_ms <= now_ms || is_replicated(*upto);
            if import.asks_at.take_if(is_due).is_some() {
                append_message(core, *conn, LinkMessage::RequestPause);
            }
        }
    }

    fn import_conn(&self, job: JobId) -> Option<ConnId> {
        let found = self.imports.iter().find(|(_, import)| import.job == job);
        found.map(|(conn, _)| *conn)
    }

    /// Returns whether the imported writes must become a log entry now, because replicas apply an
    /// entry in one step.
    pub(crate) fn fills_entry(&self) -> bool {
        self.moved_words >= SLICE_WORDS
    }

    /// Returns whether the executor must poll for the end of an import's rest.
    #[inline]
    pub(crate) fn is_resting(&self) -> bool {
        !self.imports.is_empty() && self.imports.values().any(|it| it.rests.is_resting())
    }

    /// Returns whether an import link must wait, because it has had its turn or too much of its
    /// data is uncommitted.
    pub(crate) fn holds_import(&mut self, core: &mut Core, conn: ConnId, argv: &[&[u8]]) -> bool {
        let import = self.imports.get_mut(&conn);
        import.is_some_and(|import| {
            import.is_bulk = argv.len() >= BULK_WORDS
                || matches!(argv, [KEYS_EFFECT, keys] if keys.len() >= BULK_CHUNK_BYTES);
            import.cold.clear();
            import.waits = !import.closed
                && (import.turn_words >= SLICE_WORDS
                    || import.is_ahead(core)
                    || core.engine.has_cold() && import.awaits_values(core, conn, argv));
            import.waits
        })
    }

    /// Handles a command from an import link. Returns the job if the command is data to execute.
    fn data_of(&mut self, core: &mut Core, conn: ConnId, argv: &[&[u8]]) -> Option<JobId> {
        if core.role().is_replica() {
            // This node is no longer the leader, so the command could not be logged. Drop it. The
            // link is about to be closed.
            return None;
        }
        let Some(import) = self.imports.get_mut(&conn) else {
            core.close_client(conn, Close::Now);
            return None;
        };
        let job = import.job;
        if let Some(message) = message(argv) {
            let executed = import.executed;
            // Without a Raft log, the source's `PAUSED` message marks the end of the imported data.
            // With one, the end is marked later, when the `Staged` or `Abort` record is proposed.
            if matches!(message, LinkMessage::Paused(..)) && core.shard.journal.slots().is_none() {
                import.closed = true;
                self.plain.complete(job);
            }
            self.report(ExecEvent::Message(job, message, executed));
            return None;
        }
        (!import.closed).then_some(job)
    }

    /// At the end of each event loop iteration, works out how much of each import link's data has
    /// been committed, and reports it to the control thread. The writes of this iteration need not
    /// be in the journal yet.
    pub(crate) fn migrate_end_turn(
        &mut self,
        core: &mut Core,
        is_replicated: impl Fn(JournalPos) -> bool,
    ) {
        if self.imports.is_empty() {
            return;
        }
        self.ask_for_pauses(core, is_replicated);
        let position = JournalPos(core.shard.journal.position().0 + core.fx.len() as u64);
        let (durable, now_ms) = (core.shard.journal.durable(), core.now.mono_ms());
        let mut reports = Vec::new();

        for (conn, import) in &mut self.imports {
            let noted = import.unconfirmed.back().map_or(import.reported, |it| it.1);
            if import.executed > noted {
                import.unconfirmed.push_back((position, import.executed));
            }
            let before = import.reported;
            while let Some((at, executed)) = import.unconfirmed.front().copied()
                && at <= durable
            {
                import.reported = executed;
                import.unconfirmed.pop_front();
            }
            let (executed, committed) = (import.executed, import.reported);
            import.window.learn(executed, committed, now_ms);
            if core.holding.len() > 0 {
                import.window.busy_until_ms = now_ms + BUSY_MS;
            }
            // The control thread times the job out if it gets no reports. So while the link is
            // receiving data or waiting for a commit, report periodically even if nothing new has
            // committed.
            let link = core.conns.get(*conn);
            let seen_ms = link.map_or(0, |c| c.activity.last_seen_ms());
            let is_coming =
                import.waits || import.decoding.is_some() || seen_ms > import.reported_ms;
            if std::mem::take(&mut import.looks_ahead)
                && let Some(c) = link
            {
                let (db, len) = (c.db, c.input.len_before(0).min(AHEAD_BYTES));
                let input = c.input.bytes()[..len].to_vec();
                prefetch_stream(core, db, &input);
            }
            import.turn_words = 0;
            import.rests.end_turn(core.observer.now_ns());
            if import.waits && !import.is_ahead(core) {
                // Enough data has committed for the link to continue. Clear the flag so that it is
                // retried only once: if it has to wait again, that may be for another reason.
                import.waits = false;
                core.wake(Wait::Import);
            }
            let is_due = now_ms.saturating_sub(import.reported_ms) >= REPORT_INTERVAL_MS;
            if import.reported > before || is_coming && is_due {
                import.reported_ms = now_ms;
                reports.push((import.job, import.reported));
            }
        }

        for (job, executed) in reports {
            self.report(ExecEvent::Executed(job, executed));
        }
    }
}

fn append_message(core: &mut Core, conn: ConnId, message: LinkMessage) {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    core.append_free(conn, &bytes);
}

/// Makes `conn` the link of a migration job, so that its input is treated as import data.
/// Returns `false` if this node has lost leadership, which the control thread may not know yet.
pub(crate) fn begin_import(
    ex: &mut Executor,
    conn: ConnId,
    job: JobId,
    slots: &SlotRanges,
) -> bool {
    let core = &mut ex.core;
    if !ex.migrate.may_move(core) {
        return false;
    }
    let Some(c) = core.conns.get_mut(conn) else {
        return false;
    };
    c.role.mark_import_link();
    let import = Import {
        job,
        slots: slots.to_set(),
        reported_ms: core.now.mono_ms(),
        window: Window::new(),
        ..Import::default()
    };
    ex.migrate.imports.insert(conn, import);
    ex.migrate.update_consumers(&mut ex.core);
    true
}

fn remove_import(ex: &mut Executor, conn: ConnId) -> Option<Import> {
    let mut import = ex.migrate.imports.remove(&conn)?;
    if let Some(decoding) = import.decoding.take() {
        ex.core.engine.free_elsewhere(decoding);
    }
    Some(import)
}

/// Closes a job's link after its pending output has been sent.
pub(crate) fn close_import(ex: &mut Executor, job: JobId) {
    if let Some(conn) = ex.migrate.import_conn(job) {
        remove_import(ex, conn);
        ex.core.close_client(conn, Close::AfterReplies);
        ex.migrate.update_consumers(&mut ex.core);
    }
}

/// Called when a connection closes. Ends the slot import that it was carrying, if any.
pub(crate) fn migrate_on_closed(ex: &mut Executor, conn: ConnId) {
    if let Some(import) = remove_import(ex, conn) {
        ex.migrate.report(ExecEvent::LinkClosed(import.job));
        ex.migrate.update_consumers(&mut ex.core);
    }
}

/// Starts to decode a large chunk of keys, if it fits into memory. Returns whether the link now waits.
pub(crate) fn awaits_decoding(ex: &mut Executor, conn: ConnId, argv: &[&[u8]]) -> bool {
    let is_new = |it: &Import| !it.closed && it.decoding.is_none();
    if let [KEYS_EFFECT, chunk] = argv
        && Decoding::is_suitable(&ex.core, chunk)
        && ex.migrate.imports.get(&conn).is_some_and(is_new)
        && !ex.core.role().is_replica()
        && !ex.upstream.is_being_replaced()
        && memory::make_room_to_store(ex, conn, chunk.len())
        && memory::headroom::admits_import(&ex.core, chunk.len())
        && let Some(import) = ex.migrate.imports.get_mut(&conn)
    {
        // A chunk that arrived while the link was waiting has no buffer of its own.
        let offered = ex.core.engine.offered_at(chunk);
        let chunk = offered.unwrap_or_else(|| Arc::new(chunk.to_vec()));
        import.decoding = Some(Decoding::start(&ex.core, chunk.clone()));
        import.waits = true;
        let argv = vec![Argument::from(KEYS_EFFECT), Argument::Shared(chunk)];
        ex.park(conn, Wait::Import, argv);
        return true;
    }
    false
}

/// Returns whether a decoded chunk should be logged in parts first, like a client's large write.
pub(crate) fn is_logged_first(ex: &Executor, conn: ConnId, argv: &[&[u8]]) -> bool {
    let is_decoded =
        |it: &Import| !it.closed && it.decoding.as_ref().is_some_and(Decoding::has_succeeded);
    matches!(argv, [KEYS_EFFECT, chunk] if chunk.len() >= LOGGED_FIRST_BYTES_MIN)
        && ex.migrate.imports.get(&conn).is_some_and(is_decoded)
        && !ex.core.role().is_replica()
        && ex.core.shard.journal.level() >= Some(Level::UNITS)
        && propagation_form(ex) == Some(KeyForm::Chunks)
}

/// Executes a command received on the link of an incoming slot migration. It bypasses the checks
/// for client commands, and gets no reply.
pub(crate) fn import_command(ex: &mut Executor, conn: ConnId, argv: &[&[u8]]) {
    let Some(job) = ex.migrate.data_of(&mut ex.core, conn, argv) else {
        return;
    };
    // Imported keys cannot be evicted, so enforce the memory limits here. Otherwise all members
    // would run out of memory together.
    let mut bytes: usize = argv.iter().map(|it| it.len()).sum();
    let (mut stored_bytes, mut decoded) = (bytes, Ok(()));
    if let Some(decoding) = ex
        .migrate
        .imports
        .get_mut(&conn)
        .and_then(|it| it.decoding.take())
    {
        decoded = decoding.finish(&mut ex.core.engine);
        // The value, which is one of three copies, already counts as used memory.
        (bytes, stored_bytes) = (bytes / 3 * 2, 0);
    }
    let (mut words, mut took_ns) = (argv.len(), 0);
    let result = if decoded.is_err() {
        decoded
    } else if ex.upstream.is_being_replaced() {
        // The replica that is taking over has been given the final offset, so the replication
        // stream must not grow.
        Err("A failover is in progress".into())
    } else if ex.aof.awaits_base(&ex.core) {
        Err("The append-only file cannot be written".into())
    } else if let Some(code) = library_in(argv) {
        ex.scripts.import_library(&mut ex.core, &code);
        Ok(())
    } else if !memory::make_room_to_store(ex, conn, stored_bytes) {
        Err("Ran out of memory (OOM): this node has reached its 'maxmemory'".into())
    } else if memory::headroom::admits_import(&ex.core, bytes) {
        let (before, began_ns) = (ex.core.fx.len(), ex.core.observer.now_ns());
        let result = execute_import(ex, conn, argv);
        took_ns = ex.core.observer.now_ns().saturating_sub(began_ns);
        words = words.max((took_ns / 1000) as usize);
        ex.migrate.moved_bytes += ex.core.fx.len() - before;
        ex.migrate.moved_words += words;
        result
    } else {
        Err("Ran out of memory (OOM): this node has reached the limit of its host".into())
    };
    ex.core.engine.withdraw_decoded();
    ex.core.release_prefetched();
    let Some(import) = ex.migrate.imports.get_mut(&conn) else {
        return;
    };
    if let Err(error) = result {
        import.closed = true;
        tracing::warn!("A command of slot migration {job} failed: {error}");
        let mut notice = Vec::new();
        encode_failure(&error, &mut notice);
        ex.core.append_free(conn, &notice);
        return ex.migrate.report(ExecEvent::DataError(job, error));
    }
    let len = command_len(argv);
    import.executed += len;
    import.turn_words += words;
    if argv.len() >= BULK_WORDS {
        import.rests.add_work(took_ns);
    }
    ex.core.stats.slots_in += len;
}

/// Returns the form in which bulk-imported keys are propagated, or `None` if nothing consumes
/// the effects.
fn propagation_form(ex: &Executor) -> Option<KeyForm> {
    // Use the bulk form only if every consumer understands it. A replica outside the Raft group
    // may be a Valkey server, which does not. Nor does a member that runs an older version.
    let is_followed = ex.replicas.is_active();
    if ex.core.shard.journal.level() >= Some(Level::KEYS) && !is_followed {
        return Some(KeyForm::Chunks);
    }
    let has_log = ex.core.shard.journal.slots().is_some();
    let is_read = has_log || is_followed || ex.aof.wants_effects();
    is_read.then_some(KeyForm::Single)
}

/// Executes a data command from an import link.
fn execute_import(ex: &mut Executor, conn: ConnId, argv: &[&[u8]]) -> Result<(), String> {
    let form = propagation_form(ex);
    let owned = ex.fan_outs.layout.owned(&ex.core);
    let has_slots = owned.is_some_and(|it| !it.is_empty());
    let core = &mut ex.core;
    let (Some(import), Some(c)) = (ex.migrate.imports.get(&conn), core.conns.get_mut(conn)) else {
        return Err("the link was closed".into());
    };
    let name = argv.first().copied().unwrap_or_default();
    if name.eq_ignore_ascii_case(b"select") {
        let number = argv.get(1).and_then(|n| holdfast_resp::parse_i64(n));
        let db = number.and_then(|n| u16::try_from(n).ok());
        c.db = db
            .filter(|&db| db < core.settings.databases)
            .ok_or("no such database")?;
        return Ok(());
    }
    let mut target = Target {
        engine: &mut core.engine,
        rng: &mut core.rng,
        fx: &mut core.fx,
        memory: memory::margin::Allowance::Margin(&*core.host),
        now_ms: core.now.unix_ms(),
        takes_modules: core.shard.journal.logs_modules(),
        takes_redis8: core.shard.journal.logs_redis8(),
    };
    if let Some(offer) = offer_in(argv) {
        return target.define(offer, has_slots);
    }
    let is_named = |word: &&[u8]| name.eq_ignore_ascii_case(word);
    match argv {
        _ if [&b"multi"[..], b"exec", b"ping"].iter().any(is_named) => Ok(()),
        [name, chunk] if name.eq_ignore_ascii_case(KEYS_EFFECT) => {
            target.load(c.db, &import.slots, chunk, form)
        }
        _ => target.execute(c.db, &import.slots, argv),
    }
}
