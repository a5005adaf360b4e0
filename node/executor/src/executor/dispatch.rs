//! One command of a client: found, checked, routed, executed, its reply held if it depends on something.

use super::checks::Caller;
use super::observe::bytes_on_wire;
use super::{Close, ConnId, DurabilityChoice, Executor, HeldKind, Multi, ReplyMode, State};
use crate::commands::{Entry, Run, Special, is_fixed_while_loading};
use crate::journal::JournalPos;
use crate::migrate::exec::PauseId;
use crate::passing::Step;
use crate::seam::DeferredToken;
use crate::texts::{LOADING, NO_PRIMARY, NOT_LOGGED, as_redis};
use holdfast_engine::{Call, Command, Engine, Flags, Group, KeyInfo, Mode, Outcome};
use holdfast_resp::{Proto, write};
use smallvec::SmallVec;
use std::borrow::Cow;

const NO_AUTH: &str = "NOAUTH Authentication required.";
pub(super) const TOO_LARGE: &str =
    "ERR The write is larger than 'durability-max-write-size' allows";
pub(super) const TOO_LARGE_YET: &str =
    "ERR The write is too large as long as this shard has a member of an older version";
pub(super) const NO_REPLICAS: &str = "NOREPLICAS Not enough good replicas to write.";
pub(super) const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";
pub(super) const MASTER_DOWN: &str =
    "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.";
pub(crate) const READ_ONLY: &str = "READONLY You can't write against a read only replica.";
/// To a client that gets the stream, or is shown every command.
const FOLLOWER: &str = "ERR Replica can't interact with the keyspace";
/// What it may not send.
const ABOUT_KEYS: Flags = Flags::READONLY.and(Flags::WRITE).and(Flags::MAY_REPLICATE);

/// How the engine answers when a reply would be longer than it makes any.
const REPLY_TOO_LONG: &[u8] = b"-ERR reply exceeds the output buffer limit";
/// With more effects than this a turn becomes several entries.
const TURN_BYTES_MAX: usize = crate::durable::MIB;
/// Fields of a hash that are looked at before a command that names none, as their time may have passed.
const EXPIRED_FIELDS_MAX: usize = 1000;
/// What an argument takes in the log beside its own bytes, at most.
const ARGUMENT_OVERHEAD: usize = 16;
/// A client with more bytes of replies may be above its limit before the turn ends: it may have sent
/// thousands of commands at once.
const REPLIES_UNWATCHED: usize = 1 << 20;

/// About how many bytes a command's effects have, if it is logged as it was sent.
pub(super) fn bytes_of<'a>(argv: impl Iterator<Item = &'a [u8]>) -> usize {
    argv.map(|arg| arg.len() + ARGUMENT_OVERHEAD).sum()
}

impl Executor {
    /// Executes a command of a client.
    pub(super) fn dispatch(&mut self, id: ConnId, argv: &[&[u8]]) {
        self.dispatch_found(id, self.table.find(argv), argv);
    }

    /// [`Executor::dispatch`] with the command's row at hand.
    pub(super) fn dispatch_found(
        &mut self,
        id: ConnId,
        entry: Option<&'static Entry>,
        argv: &[&[u8]],
    ) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        if c.internal {
            let waits = self.awaits_base() && !self.log.base_has_failed();
            // Another node is about to lead: what is executed now would not be logged.
            let waits = waits || self.is_paused_for(PauseId::HandOver);
            let waits = waits || self.holds_import(id);
            if waits || self.scripts.is_paused() {
                return self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
            }
            self.import_command(id, argv);
            self.after_effects();
            return self.bound_turn();
        }
        if let Some(side) = &mut c.passing {
            side.begin_command();
        }
        let start = c.out.buf.len();
        if c.reply == ReplyMode::SkipNext {
            c.reply = ReplyMode::Skip;
        }
        let was_asking = c.asking;
        self.current.begin(id, start);
        match entry {
            Some(entry) => self.checked(id, entry, argv),
            None => self.unknown_command(id, argv),
        }
        if let Some(c) = self.conns.get_mut(id)
            && matches!(c.state, State::Parked(_))
        {
            // What was said for it (`CLIENT REPLY SKIP`, `CLIENT CACHING`, `ASKING`) holds when it is executed.
            if c.reply == ReplyMode::Skip {
                c.reply = ReplyMode::SkipNext;
            }
            self.current.end();
            return;
        }
        if self.scripts.is_paused() && self.is_scripting(id) {
            // What follows a command follows when its script has ended.
            self.current.end();
            return;
        }
        if self.caching.is_active() {
            self.after_tracked_command(id, entry);
        }
        let depends = self.current.depends();
        if self.gated
            && depends.wrote
            && let Some(entry) = entry
        {
            self.time_commit(id, entry, argv, depends.needs);
        }
        self.after_command(id, self.current.reply_start(), was_asking);
        self.bound_turn();
    }

    /// What many commands of one turn have written does not become one huge entry.
    fn bound_turn(&mut self) {
        if self.gated && self.fx.len() > TURN_BYTES_MAX && self.large_writes.executing().is_none() {
            self.settle_group();
            self.flush_effects();
            self.observer.start();
        }
    }

    /// [`Executor::dispatch`] for a command that was kept.
    pub(crate) fn execute_owned(&mut self, id: ConnId, argv: &[Box<[u8]>]) {
        let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
        self.execute_kept(id, &argv);
    }

    /// The same where the arguments have been collected.
    pub(super) fn execute_kept(&mut self, id: ConnId, argv: &[&[u8]]) {
        self.observer.start();
        self.observer.request_bytes = bytes_on_wire(argv);
        if let Some(side) = self.conns.get_mut(id).and_then(|c| c.passing.as_mut()) {
            side.repeat_command();
        }
        self.dispatch(id, argv);
        if let Some(c) = self.conns.get_mut(id)
            && !matches!(c.state, State::Parked(_))
        {
            // The next command has a time of its own.
            c.waits_since_ms = None;
        }
    }

    /// Ends a command, whose reply begins at `start`.
    // Part of every command.
    #[inline(always)]
    pub(super) fn after_command(&mut self, id: ConnId, start: usize, was_asking: bool) {
        let Some(c) = self.conns.get_mut(id) else {
            self.current.end();
            return;
        };
        // A client that is closed for its memory has been stripped of all replies.
        let start = start.min(c.out.buf.len());
        let has_much = c.out.buf.len() > REPLIES_UNWATCHED;
        // It holds for a whole transaction.
        if was_asking && c.multi.is_none() {
            c.asking = false;
        }
        let is_passing = c.passing.is_some();
        if let Some(whole) = &mut c.in_turn {
            // The rest of it is still to come.
            whole.add(c.out.take_since(start), self.current.take_depends());
        } else if c.reply != ReplyMode::On {
            match c.reply {
                ReplyMode::Skip => {
                    // The control thread's answer is still to come.
                    if !matches!(c.state, State::Deferred(_)) {
                        c.reply = ReplyMode::On;
                    }
                    if !self.current.has_pushed() {
                        c.out.truncate(start);
                    }
                }
                ReplyMode::Off if self.current.has_pushed() => {}
                ReplyMode::Off if c.follows && c.out.bytes_since(start) > 0 => {
                    let reply = c.out.buf.split_off(start);
                    c.out.truncate(start);
                    self.on_reply_to_follower(id, &reply);
                }
                ReplyMode::Off => c.out.truncate(start),
                ReplyMode::On | ReplyMode::SkipNext => {}
            }
        }
        if is_passing && let Some(c) = self.conns.get_mut(id) {
            c.hold_behind_answers(start);
        }
        if self.gated {
            self.gate_reply(id, start);
            if self.channels.is_open && !self.scripts.is_paused() {
                self.settle_messages();
            }
        } else {
            self.note_position(id);
        }
        // Not before: what the client is told until here comes behind its reply. In front of that
        // mark it would let the reply leave.
        self.current.end();
        if self.slept_us > 0 {
            self.wake();
        }
        if self.current.keeps_pushes() {
            self.deliver_self_pushes(id);
        }
        if has_much {
            self.check_output_limit(id);
        }
        self.after_effects();
    }

    /// Under `durability async`: a client has executed a command. Its `WAIT` is about all that was
    /// executed up to now, as in Valkey.
    #[inline]
    pub(super) fn note_position(&mut self, id: ConnId) {
        if !self.followers.is_active() && !self.log.wants_effects() {
            return;
        }
        let written = match self.follows() {
            // It is no part of the stream.
            true => 0,
            false => self.fx.len() as u64,
        };
        let end = self.journal.position().0 + written;
        if let Some(c) = self.conns.get_mut(id) {
            c.last_write = JournalPos(end);
        }
    }

    /// What must follow a command's effects: keyspace events, news for listeners, and clients that may go on.
    #[inline]
    pub(crate) fn after_effects(&mut self) {
        if self.tracking {
            self.deliver_events();
            self.tell_changes(None);
            self.fx.clear_touched();
            self.serve_ready();
        }
    }

    pub(super) fn gate_reply(&mut self, id: ConnId, start: usize) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let d = self.current.depends();
        if d.wrote {
            c.last_write = d.needs;
            self.commits.note_write(d.needs);
        }
        let kind = match c.durability {
            DurabilityChoice::Async => HeldKind::Free,
            _ if d.wrote => HeldKind::Write,
            _ if d.read => HeldKind::Read,
            _ => HeldKind::Free,
        };
        let needs = if kind == HeldKind::Free {
            JournalPos(0)
        } else {
            d.needs
        };
        self.hold_reply(id, start, needs, kind);
    }

    fn checked(&mut self, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) {
        if self.settings.certificates_name_users {
            self.log_in_by_certificate(id);
        }
        if entry.special == Special::Exec {
            self.forget_doomed(id);
        }
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        c.last_command = entry.id;
        let flags = entry.spec.flags;
        let is_fed = c.monitor || c.reply == ReplyMode::Off && c.follows;
        if is_fed && flags.has_any(ABOUT_KEYS) {
            return self.reject(id, entry, FOLLOWER);
        }
        // Strangers learn nothing, not even which commands there are.
        let in_multi = c.multi.is_some();
        let is_passing = self.passing.is_on || c.passing.is_some();
        if !c.authenticated && !flags.has(Flags::NO_AUTH) && !self.lets_strangers_in() {
            return self.reject(id, entry, NO_AUTH);
        }
        if !entry.subs.is_empty() && argv.len() > 1 {
            self.mark_transaction_failed(id);
            self.stats.reject(entry.id);
            return crate::commands::unknown_subcommand(self, id, argv);
        }
        let caller = match in_multi {
            true => Caller::Transaction,
            false => Caller::Client,
        };
        if let Err(refusal) = self.permits(caller, id, entry, argv) {
            return self.reject(id, entry, &refusal.for_client());
        }
        let step = match is_passing {
            true => self.pass(id, entry, argv),
            false => Step::Here,
        };
        if step == Step::Done {
            return;
        }
        if self.scripts.is_paused() && !self.lets_pass(entry) {
            if self.load_forbids(flags.has(Flags::LOADING), |flag| flags.has(flag)) {
                // The script may be one of the file. In Valkey, too, the load is named first.
                return match self.is_loading_briefly() {
                    true => self.wait_for_load(id, argv),
                    false => self.reject(id, entry, LOADING),
                };
            }
            return match self.busy_text() {
                Some(text) => self.reject(id, entry, text),
                None => self.park(id, argv.iter().map(|a| Box::from(*a)).collect()),
            };
        }
        let flags = self.flags_of(entry, argv);
        if step == Step::Here && self.check_route(id, entry, argv).is_err() {
            return;
        }
        // Clients before keys: what they are owed may be what memory is full of.
        if self.settings.client_bytes_max > 0 && self.is_evicted(id) {
            return;
        }
        if self.settings.memory_bytes_max > 0 && !self.scripts.is_paused() {
            let has_room = self.ahead_of_reply(id, Executor::make_room);
            self.memory.note_full(!has_room);
        }
        if self.caching.is_active() && self.tracks_too_much() {
            self.ahead_of_reply(id, Executor::bound_tracking);
        }
        // Who asks whether a server is well is to hear that it cannot save.
        let asks = self.persist.restricts() && entry.spec.name == "ping";
        let has = |flag| asks && flag == Flags::WRITE || self.has_flags(id, entry, argv, flag);
        // What a transaction has queued may need the data.
        let while_loading = flags.has(Flags::LOADING)
            && (!self.persist.restricts() || self.have_all_flag(id, entry, argv, Flags::LOADING));
        if self.persist.restricts()
            && self.is_loading_briefly()
            && (self.load_forbids(while_loading, has) || is_fixed_while_loading(entry, argv))
        {
            return self.wait_for_load(id, argv);
        }
        if let Some(text) = self.cannot_take(while_loading, has) {
            return self.reject(id, entry, text);
        }
        if let Some(text) = self.refuses_subscriber(id, entry) {
            return self.reject(id, entry, &text);
        }
        let is_paused = self.pause.is_some() && self.is_paused(id, entry, argv);
        if is_paused || self.waits_for_base(id, entry, argv) {
            if !is_paused && self.log.base_has_failed() {
                return self.reject(id, entry, NOT_LOGGED);
            }
            return self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        }
        if in_multi && matches!(entry.special, Special::None | Special::Subscriber) {
            self.queue(id, entry, argv);
            return;
        }
        if self.engine.has_snapshots() && self.waits_for_snapshot(id, entry, argv) {
            return;
        }
        if self.engine.derives() && self.waits_for_derived(id, entry, argv) {
            return;
        }
        if self.gated && self.logs_first(id, entry, argv) {
            return;
        }
        self.run(id, entry, argv, !in_multi);
    }

    /// Why a client that speaks RESP2 may not send a command: it has subscriptions.
    pub(crate) fn refuses_subscriber(&self, id: ConnId, entry: &Entry) -> Option<String> {
        let subscribes = matches!(
            entry.special,
            Special::Subscriber | Special::SubscriberNotQueued
        );
        let c = self.conns.get(id).filter(|_| !subscribes)?;
        let is_refused = c.proto == Proto::Resp2 && c.subs.as_ref().is_some_and(|s| !s.is_empty());
        is_refused.then(|| {
            format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                entry.full_name
            )
        })
    }

    /// Does something before the command under way: what its client is told of it comes before the reply.
    fn ahead_of_reply<T>(&mut self, id: ConnId, f: impl FnOnce(&mut Executor) -> T) -> T {
        let client = self.current.set_client(None);
        let result = f(self);
        self.current.set_client(client);
        if let Some(c) = self.conns.get(id) {
            self.current.set_reply_start(c.out.buf.len());
        }
        result
    }

    /// Whether a command, or one in the transaction that it ends, has any of these flags.
    pub(super) fn has_flags(
        &self,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        flags: Flags,
    ) -> bool {
        if self.flags_of(entry, argv).has_any(flags) {
            return true;
        }
        let queue = self.conns.get(id).and_then(|c| c.multi.as_ref());
        entry.special == Special::Exec
            && queue.is_some_and(|m| {
                m.queue.iter().any(|argv| {
                    let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
                    let entry = self.table.find(&argv);
                    entry.is_some_and(|e| self.flags_of(e, &argv).has_any(flags))
                })
            })
    }

    /// Whether a command, and all in the transaction that it ends, have a flag.
    pub(super) fn have_all_flag(
        &self,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        flag: Flags,
    ) -> bool {
        let queue = self.conns.get(id).and_then(|c| c.multi.as_ref());
        let queue = queue.filter(|_| entry.special == Special::Exec);
        self.flags_of(entry, argv).has(flag)
            && queue.is_none_or(|m| {
                m.queue.iter().all(|argv| {
                    let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
                    let entry = self.table.find(&argv);
                    entry.is_some_and(|e| self.flags_of(e, &argv).has(flag))
                })
            })
    }

    /// Executes a checked command.
    pub(super) fn run(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        let grouped = self.observe_next(entry);
        let begin_ns = self.observer.at_ns();
        let start = self.conns.get(id).map_or(0, |c| c.out.buf.len());
        match entry.run {
            Run::Data(command) => {
                self.run_data(id, entry.id, command, argv, may_block);
            }
            Run::Server(f) => {
                f(self, id, argv);
                // The error itself was counted when it was written.
                if self
                    .conns
                    .get(id)
                    .is_some_and(|c| c.out.buf.get(start) == Some(&b'-'))
                {
                    self.stats.fail_quietly(entry.id);
                }
            }
        }
        match grouped {
            true => self.observe_grouped(id, entry, argv, start),
            false => self.observe(id, entry, argv, begin_ns, start),
        }
    }

    /// How a command is executed while data are imported (`import-mode`): nothing expires, but only the client from which the data
    /// come sees what should have. What others overwrite is deleted first.
    #[cold]
    fn import_mode_of(&mut self, id: ConnId, command: &'static Command, argv: &[&[u8]]) -> Mode {
        let Some(c) = self.conns.get(id) else {
            return Mode::Replica;
        };
        let db = c.db;
        if c.import_source {
            return Mode::Import;
        }
        let spec = &command.resolve(argv).spec;
        if !spec.flags.has(Flags::WRITE) {
            return Mode::Replica;
        }
        let mut keys = Vec::new();
        // Arguments that fit no rule are refused by the command itself.
        let _ = spec.each_key(argv, &mut |i, _| keys.extend(argv.get(i)));
        let mut reply = Vec::new();
        for key in keys {
            let mut call = Call {
                argv,
                db,
                slot: None,
                proto: Proto::Resp2,
                now_ms: self.now.unix_ms(),
                mode: Mode::Primary,
                may_block: false,
                rng: &mut self.rng,
                reply: &mut reply,
                blobs: None,
                fx: &mut self.fx,
            };
            self.engine.exists(&mut call, key);
        }
        Mode::Import
    }

    fn run_data(
        &mut self,
        id: ConnId,
        entry: u16,
        command: &'static Command,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        let before = self.fx.len();
        let keeps = !command.spec.flags.has(Flags::WRITE) && self.keeps_still(command, argv);
        // A replica that takes writes of its own executes them as a primary would.
        let writes = self.follows() && command.spec.flags.has(Flags::WRITE);
        let mode = if self.is_copy() && !writes || keeps {
            Mode::Replica
        } else if self.settings.import_mode {
            self.import_mode_of(id, command, argv)
        } else {
            Mode::Primary
        };
        if super::derived::finds_keys(&command.spec) {
            self.prepare_finding(id, &command.spec);
        }
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let start = c.out.buf.len();
        let now_ms = self.now.unix_ms();
        if self.gated
            && mode == Mode::Primary
            && command.spec.group == Group::Hash
            && let Some(key) = argv.get(1)
        {
            // Another primary's clock may be behind this one. What a client does not see any more is gone there, too.
            let shows_any = matches!(command.spec.name, "hrandfield" | "hscan");
            // Among the words are values. If one is a field that has expired, no harm is done.
            let named = argv
                .get(2..)
                .filter(|words| !words.is_empty() && !shows_any);
            let due = (now_ms, EXPIRED_FIELDS_MAX);
            let fx = &mut self.fx;
            self.engine.expire_fields_of(c.db, key, named, due, fx);
        }
        // The other members of the shard know no names of `rename-command`.
        let own_words = match self.gated {
            true => self.table.own_words(entry, argv),
            false => None,
        };
        let mut call = Call {
            argv: own_words.as_deref().unwrap_or(argv),
            db: c.db,
            slot: None,
            proto: c.proto,
            now_ms,
            mode,
            may_block,
            rng: &mut self.rng,
            reply: &mut c.out.buf,
            // Scripts are given the reply in one piece.
            blobs: (id != ConnId::SCRIPT).then_some(&mut c.out.blobs),
            fx: &mut self.fx,
        };
        self.engine.set_no_touch(c.no_touch);
        match self.engine.execute(command, &mut call) {
            Outcome::Done => {
                if self.persist.is_flushall(command) {
                    // A file holds no part of a transaction that others are sent as a whole.
                    match self.fx.is_in_unit() && !self.fx.is_empty() {
                        true => self.persist.note_flushed(),
                        false => self.persistence_on_flushall(),
                    }
                }
            }
            Outcome::Failed => {
                let error = &c.out.buf[start..];
                let too_long = error.starts_with(REPLY_TOO_LONG);
                self.stats.fail(entry, error);
                if too_long {
                    self.close_for_long_reply(id);
                }
            }
            Outcome::Block(block) => {
                let db = c.db;
                self.gate_expired(before);
                self.block(id, db, argv, *block);
                return;
            }
        }
        if writes && mode == Mode::Primary {
            let db = self.conns.get(id).map_or(0, |c| c.db);
            self.note_own_write(db, command, argv);
        }
        if self.engine.lists_keys() {
            self.after_listened(self.client_behind(id), command, argv);
        }
        if self.gated {
            self.note_dependence(id, command, argv, before);
        }
    }

    /// A reply was given up on the way because of its length: it is above the client's limit as well, if there is one.
    #[cold]
    fn close_for_long_reply(&mut self, id: ConnId) {
        let Some(limit) = self.output_limit_of(id).map(|l| l.hard_bytes) else {
            return;
        };
        if limit > 0 && limit <= self.engine.config().reply_bytes_max {
            self.stats.output_limit_disconnections += 1;
            self.warn_output_limit(id);
            self.close_client(id, Close::Now);
        }
    }

    /// Adds what a command just executed depends on to what the reply under way does.
    pub(super) fn note_dependence(
        &mut self,
        id: ConnId,
        command: &'static Command,
        argv: &[&[u8]],
        before: usize,
    ) {
        let Some(c) = self.conns.get(id) else { return };
        let db = c.db;
        let last = JournalPos(self.journal.position().0 + self.fx.len() as u64);
        if self.fx.len() > before {
            self.current.note_write(last);
            self.gate_written();
            return;
        }
        if self.follows_log() {
            return;
        }
        let spec = &command.resolve(argv).spec;
        let mut any = false;
        let mut needs = JournalPos(0);
        let gate = &self.gate;
        let found = spec.each_key(argv, &mut |i, _| {
            any = true;
            if let Some(key) = argv.get(i) {
                needs = needs.max(gate.of_key(db, key));
            }
        });
        if !any || found.is_err() || spec.has_unknown_keys() || spec.databases.is_some() {
            // It looks at the whole keyspace, at keys that others name, at another database, or at
            // no key. To wait for the last position is right for all of them.
            needs = needs.max(if gate.is_empty() { JournalPos(0) } else { last });
        }
        self.current.note_read(needs);
    }

    /// Executes a data command that no client has sent, and returns whether it succeeded. Its effects are the turn's.
    pub(crate) fn execute_quietly(&mut self, db: u16, argv: &[&[u8]]) -> bool {
        let Some(command) = argv.first().and_then(|name| Engine::command(name)) else {
            return false;
        };
        let mut reply = Vec::new();
        let mut call = Call {
            argv,
            db,
            slot: None,
            proto: Proto::Resp2,
            now_ms: self.now.unix_ms(),
            mode: Mode::Primary,
            may_block: false,
            rng: &mut self.rng,
            reply: &mut reply,
            blobs: None,
            fx: &mut self.fx,
        };
        matches!(self.engine.execute(command, &mut call), Outcome::Done)
    }

    /// A command that is no data command has written through the engine: its reply waits for that.
    pub(crate) fn note_written(&mut self) {
        if self.gated {
            self.note_end_of_effects();
        }
    }

    /// Functions have changed: what tells of them waits for that.
    pub(crate) fn note_functions_written(&mut self) {
        self.note_written();
        if self.gated {
            self.gate.on_write_all(self.current.depends().needs);
        }
    }

    /// Whether a command of the server may read the memory. If not, its client has been told why.
    fn may_read(&mut self, id: ConnId) -> bool {
        let refusal = match self.gated {
            true => self.journal.refusal(false),
            false => None,
        };
        if let Some(text) = refusal {
            self.reply_error(id, text);
        }
        refusal.is_none()
    }

    /// A command of the server is about to show keys: its reply waits as that of a data command that looks at all keys.
    /// Returns false if nothing may be read from memory, and has said so.
    pub(crate) fn may_show_keys(&mut self, id: ConnId) -> bool {
        if !self.may_read(id) {
            return false;
        }
        if self.gated && !self.follows_log() {
            self.current.note_read(match self.gate.is_empty() {
                true => JournalPos(0),
                false => JournalPos(self.journal.position().0 + self.fx.len() as u64),
            });
        }
        true
    }

    /// The same for functions.
    pub(crate) fn may_show_functions(&mut self, id: ConnId) -> bool {
        let may_read = self.may_read(id);
        if may_read {
            self.note_functions_read();
        }
        may_read
    }

    /// The command under way depends on which functions there are.
    pub(crate) fn note_functions_read(&mut self) {
        if self.gated && !self.follows_log() {
            self.current.note_read(self.gate.of_key(0, b""));
        }
    }

    /// What a client's command has touched: [`Executor::gate_touched`], but for the keys of a unit at
    /// its end. It is committed as a whole, and nobody else looks at the data before. Each of its
    /// commands would go through the keys of all before it.
    fn gate_written(&mut self) {
        if !self.fx.is_in_unit() {
            self.gate_touched();
        }
    }

    /// The keys touched since they were last looked at depend on the position behind the effects so far.
    pub(super) fn gate_touched(&mut self) {
        let last = JournalPos(self.journal.position().0 + self.fx.len() as u64);
        let within = self.fx.touched_within().iter();
        for (db, key) in self.fx.touched().iter().chain(within) {
            self.gate.on_write(db, key, last);
        }
        if !self.fx.flushed().is_empty() {
            self.gate.on_write_all(last);
        }
    }

    /// A command makes its client wait, and may have deleted expired keys all the same. Nobody is
    /// told that they are gone before that is committed.
    pub(super) fn gate_expired(&mut self, before: usize) {
        if self.gated && self.fx.len() > before {
            self.gate_touched();
        }
    }

    /// A unit of several effects was closed, which has moved the position behind them.
    pub(super) fn settle_unit(&mut self) {
        if self.gated && self.current.depends().wrote {
            self.note_end_of_effects();
        }
    }

    /// The command under way has written what the effects so far end with.
    fn note_end_of_effects(&mut self) {
        let end = JournalPos(self.journal.position().0 + self.fx.len() as u64);
        self.current.note_write(end);
        self.gate_written();
    }

    /// Whether a key is there and has not expired. Changes nothing.
    pub(crate) fn key_exists(&mut self, db: u16, key: &[u8]) -> bool {
        self.engine.key_type(db, key, self.now.unix_ms()).is_some()
    }

    /// What the engine knows of a key, if it is there; in [`Mode::Apply`] also when its time has passed.
    pub(crate) fn key_info(&mut self, db: u16, key: &[u8], mode: Mode) -> Option<KeyInfo> {
        let mut reply = Vec::new();
        let now_ms = self.now.unix_ms();
        let call = Call {
            argv: &[],
            db,
            slot: None,
            proto: Proto::Resp2,
            now_ms,
            mode,
            may_block: false,
            rng: &mut self.rng,
            reply: &mut reply,
            blobs: None,
            fx: &mut self.fx,
        };
        self.engine.key_info(&call, key)
    }

    pub(super) fn queue(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let multi = c.multi.get_or_insert_with(|| Box::new(Multi::default()));
        if entry.spec.name == "select"
            && let Some(db) = argv.get(1).and_then(|db| holdfast_resp::parse_i64(db))
        {
            // What is no database is refused when it is executed, and leaves the selected one.
            multi.db = u16::try_from(db).unwrap_or(multi.db);
        }
        // An aborted transaction will not run: what follows need not be kept.
        if !multi.aborted {
            multi.bytes += argv.iter().map(|a| a.len() + 16).sum::<usize>();
            multi
                .queue
                .push(argv.iter().map(|a| Box::from(*a)).collect());
        }
        write::simple(&mut c.out.buf, "QUEUED");
    }

    pub(crate) fn reject(&mut self, id: ConnId, entry: &Entry, text: &str) {
        let waits = [LOADING, NO_PRIMARY].contains(&text);
        let awaited = self.passing.awaited.clone().filter(|_| waits);
        let text = awaited.as_deref().unwrap_or(text);
        self.mark_transaction_failed(id);
        self.stats.reject(entry.id);
        if entry.special == Special::Exec {
            // The reason replaces the transaction, which is over.
            let reason = text.strip_prefix("ERR ").unwrap_or(text);
            let text = format!("EXECABORT Transaction discarded because of: {reason}");
            self.discard(id);
            return self.reply_error(id, &text);
        }
        self.reply_error(id, text);
    }

    pub(super) fn mark_transaction_failed(&mut self, id: ConnId) {
        if let Some(m) = self.conns.get_mut(id).and_then(|c| c.multi.as_mut()) {
            m.aborted = true;
        }
    }

    fn unknown_command(&mut self, id: ConnId, argv: &[&[u8]]) {
        // A web page may have made a browser send us an HTTP request whose body holds commands.
        if argv[0].eq_ignore_ascii_case(b"post") || argv[0].eq_ignore_ascii_case(b"host:") {
            tracing::warn!(
                "Possible SECURITY ATTACK detected. It looks like somebody is sending POST or Host: commands to \
                 Holdfast. Connection aborted."
            );
            return self.close_client(id, Close::Now);
        }
        self.mark_transaction_failed(id);
        if self.conns.get(id).is_some_and(|c| !c.authenticated) && !self.lets_strangers_in() {
            return self.reply_error(id, NO_AUTH);
        }
        self.stats.unknown_commands += 1;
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
        self.reply_error(
            id,
            &format!("ERR unknown command '{name}', with args beginning with: {args}"),
        );
    }

    /// An error in the words of the server that this one is to be like.
    pub(super) fn worded<'a>(&self, error: &'a str) -> Cow<'a, str> {
        match self.settings.names_redis {
            true => as_redis(error),
            false => error.into(),
        }
    }

    /// Replies with an error, given with its code word, and counts it.
    pub(crate) fn reply_error(&mut self, id: ConnId, text: &str) {
        let text = self.worded(text);
        self.stats
            .count_error(text.split(' ').next().unwrap_or_default());
        if let Some(c) = self.conns.get_mut(id) {
            write::error(&mut c.out.buf, text.as_bytes());
        }
    }

    /// [`Executor::reply_error`] for an encoded error.
    pub(crate) fn reply_raw_error(&mut self, id: ConnId, encoded: &[u8]) {
        let text = String::from_utf8_lossy(encoded);
        self.stats.count_error(
            text.trim_start_matches('-')
                .split(' ')
                .next()
                .unwrap_or_default(),
        );
        if let Some(c) = self.conns.get_mut(id) {
            c.out.buf.extend_from_slice(encoded);
        }
    }

    /// Where a command's reply goes.
    ///
    /// # Panics
    /// If the connection is gone, which it cannot be while its command executes.
    pub(crate) fn out(&mut self, id: ConnId) -> &mut Vec<u8> {
        &mut self.conns[id].out.buf
    }

    /// Whether there is not one key, in any database. Keys that nobody sees count: they may be the only copies. Nobody knows
    /// while memory is loaded or rebuilt.
    pub fn is_known_empty(&self) -> bool {
        self.journal.is_whole() && self.engine.is_empty()
    }

    /// Whether there are keys or functions, or may be some.
    pub fn has_data(&self) -> bool {
        !self.is_known_empty() || !self.engine.catalog.is_empty()
    }

    /// How many keys a slot has; one, if nobody knows.
    pub fn keys_in_slot(&self, slot: u16) -> u64 {
        match self.journal.is_whole() {
            true => self.engine.slot_count(slot) as u64,
            false => 1,
        }
    }

    /// Hands a command to the control thread; the client waits for its answer.
    pub(crate) fn defer(&mut self, id: ConnId, argv: &[&[u8]]) {
        if !self.control.is_present() {
            return self.reply_error(id, "ERR This instance has cluster support disabled");
        }
        // It knows no names of `rename-command`, and takes what it does not know for `CLUSTER`.
        let found = self.table.find(argv);
        let own_words = found.and_then(|entry| self.table.own_words(entry.id, argv));
        let argv = own_words.as_deref().unwrap_or(argv);
        let keys_in_slot = match argv {
            [_, sub, slot, ..] if sub.eq_ignore_ascii_case(b"setslot") => {
                holdfast_resp::parse_i64(slot)
                    .and_then(|n| u16::try_from(n).ok())
                    .map_or(0, |slot| self.keys_in_slot(slot))
            }
            _ => 0,
        };
        let c = &self.conns[id];
        let client = crate::seam::ClientInfo {
            keys_in_slot,
            id: c.id,
            proto: c.proto,
            db: c.db,
            peer: c.info.peer,
            local: c.info.local,
            reach: c.info.reach(),
        };
        let token = self.await_answer(id);
        self.control.send(crate::seam::ToControl::Command {
            token,
            argv: argv
                .iter()
                .map(|a| bytes::Bytes::copy_from_slice(a))
                .collect(),
            client,
        });
    }

    /// Has a client wait for an answer. It comes as a message
    /// ([`ToExecutor::Reply`](crate::seam::ToExecutor)).
    pub(crate) fn await_answer(&mut self, id: ConnId) -> DeferredToken {
        let seq = self.next_deferred;
        self.next_deferred += 1;
        self.conns[id].state = State::Deferred(seq);
        DeferredToken { conn: id, seq }
    }

    /// Closes a connection, at the latest when `when` says.
    pub(crate) fn close_client(&mut self, id: ConnId, when: Close) {
        if let Some(c) = self.conns.get_mut(id) {
            c.close_when(when);
            self.mark_dirty(id);
        }
    }
}
