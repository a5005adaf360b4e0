//! Dispatches one client command: looks it up, checks, routes and executes it, and holds its reply
//! if that depends on a commit.

use crate::acl::Access;
use crate::caching::invalidation::end_caching_choice;
use crate::change_stream::request::may_name_stream;
use crate::connection::argv::{Argument, keep_argv, overhead_of, shared_buffers};
use crate::connection::load::parser_bytes;
use crate::connection::{Close, ConnId, Connection, ReplyMode, State, Wait};
use crate::core::Core;
use crate::core::observer::bytes_on_wire;
use crate::core::output_limits::output_len_max;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::migration::exec::PauseId;
use crate::migration::stream::is_flush;
use crate::scripts::Scripts;
use crate::table::{Entry, Run, Special};
use crate::texts::{
    LOADING, NESTED_MULTI, NESTED_WATCH, NO_LINK, NO_PRIMARY, NO_VOTE, unsupported_command,
};
use crate::{
    blocking, change_stream, forwarding, migration, persistence, replication, search, tiering,
    transactions,
};
use holdfast_engine::spec::Channels;
use holdfast_engine::tier::UNREADABLE;
use holdfast_engine::{Call, Command, Flags, Group, Mode, Outcome};
use holdfast_resp::{Proto, ReplyWriter, UNCHECKED_BYTES};
use smallvec::SmallVec;

pub(crate) const NO_AUTH: &str = "NOAUTH Authentication required.";

/// The engine's error for a reply that exceeds its size limit.
const REPLY_TOO_LONG: &[u8] = b"-ERR reply exceeds the output buffer limit";
/// The writes of one event loop iteration normally form one log entry. A new entry is started once
/// they exceed this size.
const TURN_BYTES_MAX: usize = crate::journal::MIB;
/// Maximum number of hash fields checked for expiry before a command that names no field.
const EXPIRED_FIELDS_MAX: usize = 1000;

impl Executor {
    /// Executes a client's command.
    pub(crate) fn dispatch(&mut self, id: ConnId, argv: &[&[u8]]) {
        self.dispatch_found(id, self.core.table.find(argv), argv);
    }

    /// Like [`Executor::dispatch`], with the command's table entry already looked up.
    pub(crate) fn dispatch_found(
        &mut self,
        id: ConnId,
        entry: Option<&'static Entry>,
        argv: &[&[u8]],
    ) {
        self.core.refresh_time();
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        if c.role.is_import_link() {
            let is_logged = self.large_writes.executing().is_some();
            let wait = if self.aof.awaits_base(&self.core) && !self.aof.base_has_failed() {
                Some(Wait::AppendOnlyFile)
            } else if self.migrate.is_paused_for(PauseId::HandOver) {
                // During a leadership transfer, commands executed now would not be logged.
                Some(Wait::Route)
            } else if !is_logged && self.migrate.holds_import(&mut self.core, id, argv) {
                Some(Wait::Import)
            } else {
                self.scripts.is_paused().then_some(Wait::Script)
            };
            if let Some(wait) = wait {
                return self.park(id, wait, keep_argv(&self.core.engine, argv));
            }
            if !is_logged && self.defers_import(id, argv) {
                return;
            }
            migration::import_command(self, id, argv);
            self.after_effects();
            return self.bound_turn();
        }
        let mut has_prelude = false;
        if let Some(side) = &mut c.forwarding {
            has_prelude = side.begin_command();
            if let Some(recording) = c
                .forwarded_client_mut()
                .and_then(|it| it.recording.as_mut())
            {
                let appended = self.core.shard.journal.position();
                recording.started_at = JournalPos(appended.0 + self.core.fx.len() as u64);
            }
        }
        let start = c.out.buf.len();
        if c.reply == ReplyMode::SkipNext {
            c.reply = ReplyMode::Skip;
        }
        let was_asking = c.options.asking();
        if has_prelude {
            forwarding::apply_prelude(self, id);
        }
        self.core.current.begin(id, start);
        match entry {
            Some(entry) => self.checked(id, entry, argv),
            None => unknown_command(&mut self.core, &self.access, id, argv),
        }
        if let Some(c) = self.core.conns.get_mut(id)
            && matches!(c.state, State::Parked(_))
        {
            // Keep the one-shot flags (`CLIENT REPLY SKIP`, `CLIENT CACHING`, `ASKING`) for when
            // the command is executed.
            if c.reply == ReplyMode::Skip {
                c.reply = ReplyMode::SkipNext;
            }
            self.core.current.end();
            return;
        }
        if self.scripts.is_paused() && self.core.is_scripting(id) {
            // The post-command steps run when the script has finished.
            self.core.current.end();
            return;
        }
        if self.caching.is_active() {
            self.after_tracked_command(id, entry);
        }
        let depends = self.core.current.depends();
        if self.core.shard.gated
            && depends.wrote
            && let Some(entry) = entry
        {
            self.core.time_commit(id, entry, argv, depends.needs);
        }
        self.after_command(id, self.core.current.reply_start(), was_asking);
        self.bound_turn();
    }

    /// Returns whether an imported command now waits for indexes, for decoding or for the log.
    fn defers_import(&mut self, id: ConnId, argv: &[&[u8]]) -> bool {
        if self.core.engine.derives() && search::import_waits_for_derived(self, id, argv) {
            return true;
        }
        if migration::awaits_decoding(self, id, argv) {
            return true;
        }
        migration::is_logged_first(self, id, argv)
            && self.large_writes.begin(&mut self.core, id, false, argv)
    }

    /// Puts the pending writes into a log entry now if they exceed `TURN_BYTES_MAX`, so that a busy
    /// event loop iteration does not produce one huge entry.
    #[inline(always)]
    fn bound_turn(&mut self) {
        if self.core.shard.gated
            && (self.core.fx.len() > TURN_BYTES_MAX || self.core.shard.recorder.is_full())
            && self.large_writes.executing().is_none()
        {
            self.core.settle_group();
            self.flush_effects();
            self.core.observer.start();
        }
    }

    /// Like [`Executor::dispatch`], for a stored command that is being retried.
    pub(crate) fn execute_owned(&mut self, id: ConnId, argv: &[Argument]) {
        // The command has left its connection, but is not data yet.
        let bytes: usize = argv.iter().map(|it| it.len()).sum();
        let overhead = overhead_of(argv) + parser_bytes(argv.len());
        let _charge = self.core.budget.io.buffers.charge(bytes + overhead);
        self.core.engine.offer(shared_buffers(argv));
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        self.core.observer.start();
        self.core.observer.request_bytes = bytes_on_wire(&argv);
        if let Some(side) = self
            .core
            .conns
            .get_mut(id)
            .and_then(|c| c.forwarding.as_mut())
        {
            side.repeat_command();
        }
        self.dispatch(id, &argv);
        self.core.engine.withdraw();
        if let Some(c) = self.core.conns.get_mut(id)
            && !matches!(c.state, State::Parked(_))
        {
            // The next command starts its own timeout.
            c.waits_since_ms = None;
            self.queries.forget(&mut self.core, id);
            self.fetches.forget(id);
            self.shared_settings.end_file_wait(id);
        }
    }

    /// Finishes a command whose reply starts at `start` in the output buffer.
    // Inlined because it runs for every command.
    #[inline(always)]
    pub(crate) fn after_command(&mut self, id: ConnId, start: usize, was_asking: bool) {
        if self.core.current.depends().settings.is_some() {
            // Setting the reply aside also takes the position for which its messages wait.
            self.settle_messages();
            self.shared_settings
                .await_saved_settings(&mut self.core, id);
        }
        let Some(c) = self.core.conns.get_mut(id) else {
            self.core.current.end();
            return;
        };
        // The buffer is cleared if the client was closed for its memory usage.
        let start = start.min(c.out.buf.len());
        if c.out.is_cut {
            // The reply may be incomplete, so it must not be forwarded or become a receipt.
            c.out.truncate(start);
        }
        // A client may pipeline thousands of commands, so large output is checked after each.
        let has_much = c.out.buf.len() + c.out.blobs.bytes() > UNCHECKED_BYTES;
        // `ASKING` applies to a whole transaction.
        if was_asking && !c.transaction.is_open() {
            c.options.set_asking(false);
        }
        let is_forwarding = c.forwarding.is_some();
        if let Some(whole) = &mut c.in_turn {
            // This command is part of a transaction whose commands run one at a time. Add its reply
            // to the transaction's reply, which is not complete yet.
            whole.add(c.out.take_since(start), self.core.current.take_depends());
            whole.changes_db |= c.out.next_changes_db;
        } else if c.reply != ReplyMode::On {
            match c.reply {
                ReplyMode::Skip => {
                    // If the control thread is still executing the command, stay in `Skip` mode so
                    // that its reply is suppressed when it arrives.
                    if !matches!(c.state, State::Deferred(_)) {
                        c.reply = ReplyMode::On;
                    }
                    if !self.core.current.has_pushed() {
                        c.out.truncate(start);
                    }
                }
                ReplyMode::Off if self.core.current.has_pushed() => {}
                ReplyMode::Off if c.role.is_replica() && c.out.bytes_since(start) > 0 => {
                    let reply = c.out.buf.split_off(start);
                    c.out.truncate(start);
                    replication::on_reply_to_replica(&mut self.core, &self.access, id, &reply);
                }
                ReplyMode::Off => c.out.truncate(start),
                ReplyMode::On | ReplyMode::SkipNext => {}
            }
        }
        if is_forwarding && let Some(c) = self.core.conns.get_mut(id) {
            c.hold_until_replies(start);
            // The command was forwarded or refused, so it has left no reply and no effects here.
            if c.awaits_primary() && !has_much && !self.core.leads() {
                self.core.current.end();
                if self.core.current.keeps_pushes() {
                    self.core.deliver_self_pushes(id);
                }
                return;
            }
        }
        if self.core.shard.gated {
            self.core.gate_reply(id, start);
            self.settle_messages();
        } else {
            self.note_position(id);
        }
        // Push messages for this client are set aside until `end` is called. Call it only now,
        // after the reply has been marked as waiting for its commit. A push that was written
        // earlier would cause the reply to be sent too soon.
        self.core.current.end();
        if self.core.current.keeps_pushes() {
            self.core.deliver_self_pushes(id);
        }
        if has_much && !self.check_output_limit(id) {
            self.core.bound_output(id);
        }
        self.after_effects();
    }

    /// Makes the messages of a finished transaction or script wait for its commit.
    #[inline(always)]
    fn settle_messages(&mut self) {
        if self.pubsub.is_open() && !self.scripts.is_paused() {
            self.pubsub
                .settle_messages(&mut self.core, &mut self.forwarding);
        }
    }

    /// Under `durability async`, records the position that the client's next `WAIT` covers. As in
    /// Valkey, that is everything executed so far.
    #[inline]
    pub(crate) fn note_position(&mut self, id: ConnId) {
        if !self.replicas.is_active() && !self.aof.wants_effects() {
            return;
        }
        let written = match self.core.follows() {
            // Local writes on a replica are not part of the replication stream.
            true => 0,
            false => self.core.fx.len() as u64,
        };
        let end = self.core.shard.journal.position().0 + written;
        if let Some(c) = self.core.conns.get_mut(id) {
            c.last_write = JournalPos(end);
        }
    }

    /// Runs the steps that follow a command's effects: delivers keyspace events, notifies listeners
    /// and serves blocked clients.
    #[inline]
    pub(crate) fn after_effects(&mut self) {
        if self.core.tracking {
            self.pubsub
                .deliver_events(&mut self.core, &mut self.forwarding);
            self.notify_changes(None);
            self.core.fx.clear_touched();
            blocking::serve_ready(self);
        }
    }

    /// Returns whether a command, or any command in the transaction that it ends, has any of
    /// `flags`.
    pub(crate) fn has_flags(
        &self,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        flags: Flags,
    ) -> bool {
        if self
            .scripts
            .flags_of(&self.core, entry, argv)
            .has_any(flags)
        {
            return true;
        }
        // Redis refuses new subscriptions above `maxmemory`.
        if flags.has(Flags::DENYOOM)
            && self.core.settings.names_redis
            && matches!(
                entry.spec.channels,
                Channels::Subscribed | Channels::Patterns
            )
        {
            return true;
        }
        let queue = self.core.conns.get(id).and_then(|c| c.transaction.multi());
        entry.special == Special::Exec
            && queue.is_some_and(|m| {
                m.queue.iter().any(|argv| {
                    let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
                    let entry = self.core.table.find(&argv);
                    entry
                        .is_some_and(|e| self.scripts.flags_of(&self.core, e, &argv).has_any(flags))
                })
            })
    }

    /// Executes a checked command.
    #[inline(always)]
    pub(crate) fn run(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        match self.core.engine.has_offers() || entry.special == Special::Exec {
            true => self.run_sharing(id, entry, argv, may_block),
            false => self.run_observed(id, entry, argv, may_block),
        }
    }

    /// Executes a checked command, and records it in the statistics.
    pub(crate) fn run_observed(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        let grouped = self.core.observe_next(entry);
        let begin_ns = self.core.observer.at_ns();
        let start = self.core.conns.get(id).map_or(0, |c| c.out.buf.len());
        match entry.run {
            Run::Data(command) => match entry.spec.group {
                Group::Module if self.core.settings.mode.is_cluster() => {
                    search::run_in_cluster(self, id, entry, command, argv, may_block);
                }
                Group::Server if self.core.settings.mode.is_cluster() && is_flush(entry) => {
                    search::flush_in_cluster(self, id, entry, command, argv);
                }
                Group::Stream if may_name_stream(argv) => {
                    change_stream::run_stream_command(self, id, entry, command, argv, may_block);
                }
                _ => self.run_data_here(id, entry, command, argv, may_block),
            },
            Run::Server(f) => {
                if entry.spec.flags.has(Flags::USES_POSITION) {
                    self.flush_effects();
                }
                self.functions[f](self, id, argv);
                // The error itself was counted when it was written.
                if self
                    .core
                    .conns
                    .get(id)
                    .is_some_and(|c| c.out.buf.get(start) == Some(&b'-'))
                {
                    self.core.stats.fail_quietly(entry.id);
                }
            }
        }
        match grouped {
            true => self.observe_grouped(id, entry, argv, start),
            false => self.observe(id, entry, argv, begin_ns, start),
        }
    }

    /// Executes a data command. `command` is normally the one that `entry` names. In a cluster, a
    /// module may substitute a variant that executes only this shard's part.
    #[inline(never)]
    pub(crate) fn run_data(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        command: &'static Command,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        self.run_data_here(id, entry, command, argv, may_block);
    }

    // Inlined because it runs for most commands.
    #[inline(always)]
    fn run_data_here(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        command: &'static Command,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        let before = self.core.fx.len();
        let keeps =
            !command.spec.flags.has(Flags::WRITE) && self.read_must_not_write(command, argv);
        // A writable replica executes its clients' writes as a primary would.
        let writes = self.core.follows() && command.spec.flags.has(Flags::WRITE);
        let mode = if self.core.role().is_copy() && !writes || keeps {
            Mode::Replica
        } else if self.core.settings.import_mode {
            import_mode_of(&mut self.core, id, command, argv)
        } else {
            Mode::Primary
        };
        let may_pause = crate::search::schedule::may_pause(&command.spec);
        if may_pause {
            search::prepare_finding(&mut self.core, &self.access, id, entry.spec);
            let permit = may_block.then(|| self.queries.permit(&mut self.core, id));
            self.core.engine.finding.permit = permit.flatten();
        }
        let now_ms = self.core.data_time_ms();
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        if command.spec.flags.has(Flags::RESTORES) && mode != Mode::Replica {
            self.core.engine.rewrites_next_payload =
                (argv.get(3)).is_some_and(|it| self.replicas.need_own_payload(it));
        }
        let start = c.out.buf.len();
        if command.spec.group == Group::Hash
            && mode == Mode::Primary
            && (self.core.shard.gated || self.core.settings.names_redis)
            && let Some(key) = argv.get(1)
        {
            let (engine, fx) = (&mut self.core.engine, &mut self.core.fx);
            let (name, due) = (command.spec.name, (now_ms, EXPIRED_FIELDS_MAX));
            if self.core.settings.names_redis {
                engine.expire_fields_as_redis(c.db, (name, argv), due, fx);
            }
            // Delete the hash's expired fields now, so that the deletion is logged. Otherwise a
            // field that this client sees as expired could reappear after a failover to a node
            // whose clock is behind.
            if self.core.shard.gated {
                engine.expire_fields_of(c.db, key, named_fields(command.spec.flags, argv), due, fx);
            }
        }
        // Use the original command name, because other members do not know this node's
        // `rename-command` aliases.
        let own_words = match self.core.shard.gated {
            true => self.core.table.own_words(entry.id, argv),
            false => None,
        };
        let len_max = output_len_max(&self.core.settings, c);
        let mut call = Call {
            argv: own_words.as_deref().unwrap_or(argv),
            db: c.db,
            slot: None,
            proto: c.proto_for(&command.spec),
            now_ms,
            mode,
            may_block,
            rng: &mut self.core.rng,
            reply: ReplyWriter::new(&mut c.out.buf, len_max, &self.core.host),
            // Scripts need the reply in one contiguous buffer.
            blobs: (id != ConnId::SCRIPT).then_some(&mut c.out.blobs),
            fx: &mut self.core.fx,
        };
        self.core.engine.set_no_touch(c.options.no_touch());
        match self.core.engine.execute(command, &mut call) {
            Outcome::Done => {
                if self.persist.is_flushall(command) {
                    // `FLUSHALL` normally saves the RDB file at once. Within a transaction, delay
                    // that until the end. The file would otherwise contain only part of a
                    // transaction that replicas receive as a whole.
                    match self.core.fx.is_in_unit() && !self.core.fx.is_empty() {
                        true => self.persist.note_flushed(),
                        false => persistence::persistence_on_flushall(self),
                    }
                }
            }
            Outcome::Failed => {
                let is_cut = call.reply.is_cut();
                let error = &c.out.buf[start..];
                let too_long = error.starts_with(REPLY_TOO_LONG);
                let is_unreadable =
                    (error.get(1..)).is_some_and(|it| it.starts_with(UNREADABLE.as_bytes()));
                self.core.stats.fail(entry.id, error);
                if is_cut {
                    self.core.on_reply_cut(id);
                } else if too_long && id != ConnId::SCRIPT {
                    close_for_long_reply(&mut self.core, id);
                } else if is_unreadable {
                    tiering::on_unreadable(self);
                }
            }
            Outcome::Block(block) => {
                let db = c.db;
                self.core.gate_expired(before);
                self.blocked.block(&mut self.core, id, db, argv, *block);
                return;
            }
        }
        if may_pause {
            self.queries.park_if_paused(&mut self.core, id, argv);
        }
        if writes && mode == Mode::Primary {
            let db = self.core.conns.get(id).map_or(0, |c| c.db);
            self.upstream
                .note_own_write(&mut self.core, db, command, argv);
        }
        if self.core.engine.lists_keys() {
            let client = self.core.client_behind(id);
            self.after_listened(client, command, argv);
        }
        if self.core.shard.gated {
            self.core.note_dependence(id, command, argv, before);
        }
    }

    pub(crate) fn reject(&mut self, id: ConnId, entry: &Entry, text: &str) {
        if forwarding::returns_to_primary(self, id) {
            return;
        }
        let waits = [LOADING, NO_LINK, NO_PRIMARY, NO_VOTE].contains(&text);
        let awaited = self.forwarding.awaited().filter(|_| waits);
        let text = awaited.as_deref().unwrap_or(text);
        if ![NESTED_MULTI, NESTED_WATCH].contains(&text) {
            self.core.mark_transaction_failed(id);
        }
        self.core.stats.reject(entry.id);
        if let Some(queue) = (self.core.conns.get_mut(id)).and_then(Connection::forward_queue_mut) {
            // The error replaces the reply that the parked command had collected.
            queue.withheld = None;
        }
        if entry.special == Special::Exec {
            // A rejected `EXEC` discards the transaction and reports the reason.
            let reason = text.strip_prefix("ERR ").unwrap_or(text);
            let text = format!("EXECABORT Transaction discarded because of: {reason}");
            transactions::discard(self, id);
            return self.core.reply_error(id, &text);
        }
        self.core.reply_error(id, text);
    }

    /// Updates client-side caching after a command, and ends the effect of a preceding
    /// `CLIENT CACHING`. That effect lasts longer in three cases: the command is a `CLIENT`
    /// subcommand, a transaction is open, or the client has blocked and so has not read anything
    /// yet.
    #[cold]
    pub(crate) fn after_tracked_command(&mut self, id: ConnId, entry: Option<&'static Entry>) {
        self.notify_changes(Some(id));
        let parent = entry
            .and_then(|e| e.parent)
            .map(|p| self.core.table.entry(p));
        let is_client_command = parent.is_some_and(|p| p.spec.name == "client");
        let is_over =
            |c: &Connection| !c.transaction.is_open() && !matches!(c.state, State::Blocked(_));
        if !is_client_command && self.core.conns.get(id).is_some_and(is_over) {
            end_caching_choice(&mut self.core, id);
        }
    }
}

/// Returns whether a command and all commands in the transaction that it ends have `flag`.
pub(super) fn have_all_flag(
    core: &Core,
    scripts: &Scripts,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
    flag: Flags,
) -> bool {
    let queue = core.conns.get(id).and_then(|c| c.transaction.multi());
    let queue = queue.filter(|_| entry.special == Special::Exec);
    scripts.flags_of(core, entry, argv).has(flag)
        // The conditions of `EXEC` read keys, so they need the dataset.
        && (queue.is_none() || argv.len() == 1)
        && queue.is_none_or(|m| {
            m.queue.iter().all(|argv| {
                let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
                let entry = core.table.find(&argv);
                entry.is_some_and(|e| scripts.flags_of(core, e, &argv).has(flag))
            })
        })
}

/// Returns how a command treats expired keys under `import-mode`. In that mode, expired keys
/// are normally not deleted. The import source still sees them, whereas they are hidden from
/// other clients. As an exception, if another client writes to an expired key, this function
/// deletes the key first.
#[cold]
fn import_mode_of(core: &mut Core, id: ConnId, command: &'static Command, argv: &[&[u8]]) -> Mode {
    let Some(c) = core.conns.get(id) else {
        return Mode::Replica;
    };
    let db = c.db;
    if c.options.import_source() {
        return Mode::Import;
    }
    let spec = &command.resolve(argv).spec;
    if !spec.flags.has(Flags::WRITE) {
        return Mode::Replica;
    }
    let mut keys = Vec::new();
    // The error can be ignored: the command itself refuses arguments that match no key spec.
    let _ = spec.each_key(argv, &mut |i, _| keys.extend(argv.get(i)));
    let mut reply = Vec::new();
    for key in keys {
        let mut call = Call {
            argv,
            db,
            slot: None,
            proto: Proto::Resp2,
            now_ms: core.now.unix_ms(),
            mode: Mode::Primary,
            may_block: false,
            rng: &mut core.rng,
            reply: (&mut reply).into(),
            blobs: None,
            fx: &mut core.fx,
        };
        core.engine.exists(&mut call, key);
    }
    Mode::Import
}

/// Handles a reply that the engine aborted as too long. Closes the client if the reply would
/// also have exceeded its hard output limit.
#[cold]
fn close_for_long_reply(core: &mut Core, id: ConnId) {
    let Some(limit) = core.output_limit_of(id).map(|l| l.hard_bytes) else {
        return;
    };
    if limit > 0 && limit <= core.engine.config().reply_bytes_max {
        core.stats.output_limit_disconnections += 1;
        core.warn_output_limit(id);
        core.close_client(id, Close::Now);
    }
}

fn unknown_command(core: &mut Core, access: &Access, id: ConnId, argv: &[&[u8]]) {
    // A web page may have made a browser send us an HTTP request whose body holds commands.
    if argv[0].eq_ignore_ascii_case(b"post") || argv[0].eq_ignore_ascii_case(b"host:") {
        tracing::warn!(
            "Possible SECURITY ATTACK detected. It looks like somebody is sending POST or Host: commands to \
             Holdfast. Connection aborted."
        );
        return core.close_client(id, Close::Now);
    }
    core.mark_transaction_failed(id);
    if core
        .conns
        .get(id)
        .is_some_and(|c| !c.auth.is_authenticated())
        && !access.needs_no_login()
    {
        return core.reply_error(id, NO_AUTH);
    }
    core.stats.unknown_commands += 1;
    if let Some(text) = unsupported_command(argv[0]) {
        return core.reply_error(id, &text);
    }
    let name = String::from_utf8_lossy(argv[0].get(..128).unwrap_or(argv[0]));
    let mut args = String::new();
    for a in &argv[1..] {
        if args.len() >= 128 {
            break;
        }
        let room = 128 - args.len();
        args.push_str(&format!(
            "'{}' ",
            String::from_utf8_lossy(a.get(..room).unwrap_or(a))
        ));
    }
    core.reply_error(
        id,
        &format!("ERR unknown command '{name}', with args beginning with: {args}"),
    );
}

/// Returns the fields that a hash command may show, or `None` if it may show any.
///
/// All arguments after the key count as fields, although some are values. If a value happens to
/// equal the name of an expired field, that field is deleted too, which is harmless.
fn named_fields<'a>(flags: Flags, argv: &'a [&'a [u8]]) -> Option<&'a [&'a [u8]]> {
    argv.get(2..)
        .filter(|words| !words.is_empty() && !flags.has(Flags::ANY_FIELD))
}
