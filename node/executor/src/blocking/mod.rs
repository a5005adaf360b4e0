//! Blocked clients: those waiting for a key, served in FIFO order per key, and those waiting for
//! replica acknowledgements (`WAIT`, `WAITAOF`).

mod retry;

pub(crate) use retry::{
    acks_received, expire_waiting, rerun_blocked, serve_acks, serve_ready, unblock_on_request,
};

use super::change_stream::Readers;
use crate::caching::invalidation::end_caching_choice;
use crate::connection::argv::{Argument, keep_argv};
use crate::connection::output::{HeldKind, Output};
use crate::connection::{Blocked, Close, ConnId, Connection, OwnedArgv, ReplyMode, State, Wait};
use crate::core::Core;
use crate::core::observer::Cost;
use crate::core::recorder::Positioned;
use crate::core::routing::Route;
use crate::journal::JournalPos;
use crate::table::Entry;
use holdfast_engine::types::stream_read_commands::waits_at_stream_end;
use holdfast_engine::{Block, Changes, Flags, Type, Wakes, key_slot};
use holdfast_resp::write;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

type Key = (u16, Box<[u8]>);

/// Interval at which acknowledgements are polled while a client waits for them.
const ACKS_POLL_MS: u64 = 2;
/// With up to this many clients in `WAIT` or `WAITAOF`, they are checked on every event loop
/// iteration. With more, they are checked only every `ACKS_POLL_MS`.
const ACKS_EVERY_TURN_MAX: usize = 64;
/// Maximum number of waiting clients checked per poll, which keeps a poll under a millisecond.
const ACKS_AT_ONCE: usize = 1024;
/// Maximum delay of a timed re-execution. It bounds the error if the wall clock is set forward.
const RETRY_MS_MAX: u64 = 60_000;

/// The condition of a `WAIT` or `WAITAOF`: `count` replicas have everything up to `upto`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AcksWanted {
    pub count: i64,
    pub upto: JournalPos,
    /// Whether the replicas must have the data on disk, and the reply has the `WAITAOF` format.
    pub on_disk: bool,
    /// Whether the data must also be on this node's disk.
    pub here: bool,
}

/// Error for `WAITAOF` with `numlocal` set on a node that keeps no log on disk.
pub(crate) const NOT_LOGGED: &str =
    "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.";

/// The registry of blocked clients.
#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    /// The clients blocked on each key, in arrival order.
    keys: BTreeMap<Key, BTreeMap<u64, ConnId>>,
    next_place: u64,
    /// Keys that have become ready for their blocked clients, in order.
    ready: VecDeque<Key>,
    /// The key whose clients are being served, and the range of queue positions left to serve.
    serving: Option<(Key, u64, u64)>,
    /// Ready keys whose clients stay blocked while held replies exceed the budget.
    delayed: BTreeSet<Key>,
    /// Keys that were delayed, until all ready clients have been served.
    resumed: BTreeSet<Key>,
    /// Deadlines that passed while one of the client's keys was delayed or resumed.
    overdue: BTreeSet<(u64, ConnId)>,
    /// Set if too many blocked clients became ready to serve them all at once. Other commands must
    /// then wait. The flag stays set until `Executor::serve_more` resumes those commands, even if
    /// the last ready client is served elsewhere.
    holds_others: bool,
    /// Deadlines in monotonic milliseconds.
    deadlines: BTreeSet<(u64, ConnId)>,
    /// When to re-execute commands that the passing of time can satisfy, in monotonic milliseconds.
    retries: BTreeSet<(u64, ConnId)>,
    /// The inverse of `retries`.
    retry_times: BTreeMap<ConnId, u64>,
    copies: BTreeMap<ConnId, AcksWanted>,
    next_acks_ms: u64,
    /// Where to continue polling `copies`, if the last poll stopped at its limit: the last client
    /// that it checked.
    acks_seen: Option<ConnId>,
    clients: usize,
    /// Keys whose clients must be woken if the key is deleted or changes type, with the number of
    /// such clients.
    any_change: BTreeMap<Key, usize>,
    /// Clients that were blocked on a key when this node lost leadership, and now wait for the next
    /// primary to be known.
    displaced: Vec<Displaced>,
    /// The additional state of the clients that read the change stream.
    pub readers: Readers,
}

impl BlockedClients {
    /// Whether no client is blocked on a key.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether there are clients left to be served.
    fn has_more(&self) -> bool {
        self.serving.is_some() || !self.ready.is_empty()
    }

    /// Whether other commands must wait because blocked clients are still being served.
    pub fn is_serving(&self) -> bool {
        self.holds_others || self.has_more()
    }

    /// Whether any client must be woken when its key is deleted or changes type.
    pub fn wants_any_change(&self) -> bool {
        !self.any_change.is_empty()
    }

    fn add_any_change(&mut self, db: u16, keys: &[Box<[u8]>]) {
        for key in keys {
            *self.any_change.entry((db, key.clone())).or_default() += 1;
        }
    }

    fn remove_any_change(&mut self, db: u16, keys: &[Box<[u8]>]) {
        for key in keys {
            let key = (db, key.clone());
            if let Some(count) = self.any_change.get_mut(&key) {
                *count -= 1;
                if *count == 0 {
                    self.any_change.remove(&key);
                }
            }
        }
    }

    /// Returns the number of blocked clients.
    pub fn clients(&self) -> usize {
        self.clients
    }

    /// Returns the number of keys that clients are blocked on.
    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        let copies = (!self.copies.is_empty()).then_some(self.next_acks_ms);
        let first = self.deadlines.first().map(|(at, _)| *at);
        let retry = self.retries.first().map(|(at, _)| *at);
        first.into_iter().chain(copies).chain(retry).min()
    }

    /// Schedules the timed re-execution that `wakes` asks for, if any, in place of an earlier one.
    pub(crate) fn schedule_retry(&mut self, core: &Core, id: ConnId, wakes: Wakes) {
        self.cancel_retry(id);
        if let Wakes::OnAnyChangeOrAfter(ms) = wakes {
            let at = core.now.mono_ms() + ms.clamp(1, RETRY_MS_MAX);
            self.retries.insert((at, id));
            self.retry_times.insert(id, at);
        }
    }

    fn cancel_retry(&mut self, id: ConnId) {
        if let Some(at) = self.retry_times.remove(&id) {
            self.retries.remove(&(at, id));
        }
    }

    /// Signals the keys of the clients whose retry is due. Returns whether there were any.
    pub(crate) fn signal_retries(&mut self, core: &mut Core) -> bool {
        let before = self.retries.len();
        while let Some(&(at, id)) = self.retries.first()
            && at <= core.now.mono_ms()
        {
            self.cancel_retry(id);
            if let Some(c) = core.conns.get(id)
                && let State::Blocked(blocked) = &c.state
            {
                for key in &blocked.keys {
                    core.fx.signal_ready(c.db, key);
                }
            }
        }
        self.retries.len() < before
    }

    fn note_interest(&self, core: &mut Core) {
        core.interest.waits = !self.is_empty();
        core.interest.waits_for_any_change = self.wants_any_change();
        core.update_tracking();
    }

    /// Returns the condition of a client that is blocked in `WAIT` or `WAITAOF`.
    pub fn acks_wanted(&self, id: ConnId) -> Option<AcksWanted> {
        self.copies.get(&id).copied()
    }

    /// Returns the clients whose acknowledgement counts are due to be checked.
    pub fn due_acks(&mut self, now_ms: u64) -> Vec<(ConnId, AcksWanted)> {
        let many = self.copies.len() > ACKS_EVERY_TURN_MAX;
        if self.copies.is_empty() || (many && now_ms < self.next_acks_ms) {
            return Vec::new();
        }
        self.next_acks_ms = now_ms + ACKS_POLL_MS;
        let from = self
            .acks_seen
            .take()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let left = self.copies.range((from, Bound::Unbounded));
        let some: Vec<_> = left.take(ACKS_AT_ONCE).map(|(id, w)| (*id, *w)).collect();
        if some.len() == ACKS_AT_ONCE {
            self.acks_seen = some.last().map(|(id, _)| *id);
        }
        some
    }

    /// Looks up the key whose blocked clients are being served, since it may have been deleted or
    /// changed type after it became ready.
    ///
    /// Returns `Some` with the key's current type, which is `None` if the key is gone. If it is
    /// gone and no client wakes on deletions, stops serving the key and returns `None`.
    pub fn served_type(&mut self, core: &Core) -> Option<Option<Type>> {
        let (key, ..) = self.serving.as_ref()?;
        let found = core.engine.key_type(key.0, &key.1, core.now.unix_ms());
        if found.is_none() && !self.wants_any_change() {
            self.serving = None;
            return None;
        }
        Some(found)
    }

    /// Makes other commands wait until all blocked clients that are ready have been served. Called
    /// when there are too many to serve at once.
    pub fn hold_others(&mut self) {
        self.holds_others = true;
    }

    /// Stops serving the current key until [`Self::resume_delayed`].
    fn delay_served(&mut self) {
        self.delayed.extend(self.serving.take().map(|it| it.0));
    }

    /// Whether any key waits for [`Self::resume_delayed`].
    pub fn has_delayed(&self) -> bool {
        !self.delayed.is_empty()
    }

    /// Sets a deadline aside if the client may yet be served from a delayed key, whose data arrived
    /// in time. Returns whether it did.
    fn defer_deadline(&mut self, core: &Core, at: u64, id: ConnId) -> bool {
        if (self.has_delayed() || !self.resumed.is_empty())
            && let Some(c) = core.conns.get(id)
            && let State::Blocked(blocked) = &c.state
            && (blocked.keys.iter().map(|key| (c.db, key.clone())))
                .any(|key| self.delayed.contains(&key) || self.resumed.contains(&key))
        {
            self.overdue.insert((at, id));
            return true;
        }
        false
    }

    /// Makes the delayed keys ready again. Their clients are served before any other command.
    pub fn resume_delayed(&mut self) {
        self.holds_others |= self.has_delayed();
        self.ready.extend(self.delayed.iter().cloned());
        self.resumed.append(&mut self.delayed);
    }

    /// If all ready clients have been served, lets other commands resume and returns `true`.
    pub fn end_serving(&mut self, core: &Core) -> bool {
        // Serving the last client may have made another key ready, as `BLMOVE` does.
        let is_done = !self.has_more() && core.fx.ready().is_empty();
        self.holds_others &= !is_done;
        if is_done && !self.resumed.is_empty() {
            self.resumed.clear();
            self.deadlines.extend(std::mem::take(&mut self.overdue));
        }
        is_done
    }

    /// Returns the earliest deadline if it has passed.
    pub fn first_due(&self, now_ms: u64) -> Option<(u64, ConnId)> {
        self.deadlines
            .first()
            .copied()
            .filter(|(at, _)| *at <= now_ms)
    }

    /// Removes a client's deadline.
    pub fn drop_deadline(&mut self, at: u64, id: ConnId) {
        self.deadlines.remove(&(at, id));
    }

    /// Returns the number of blocked clients, of keys they are blocked on, and of those keys whose
    /// deletion wakes a client.
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        let any_change = self.any_change.len();
        (self.clients(), self.keys(), any_change)
    }

    /// Blocks a client as requested by its command.
    pub(crate) fn block(
        &mut self,
        core: &mut Core,
        id: ConnId,
        db: u16,
        argv: &[&[u8]],
        block: Block,
    ) {
        let mut on_timeout = Vec::new();
        let (mut since_ms, mut waited_ms) = (core.now.mono_us.div_ceil(1000), 0);
        if let Some(c) = core.conns.get_mut(id) {
            write::null_array(&mut on_timeout, c.proto);
            since_ms = c.waits_since_ms.take().unwrap_or(since_ms);
            waited_ms = c.waited_ms();
            if let Some(client) = c.forwarded_client_mut()
                && waits_at_stream_end(argv)
            {
                client.positioned = Some(client.begun);
                if client.recording.is_some() {
                    let positioned = Positioned {
                        conn: id,
                        begun: client.begun,
                        needs: core.executed_position(),
                    };
                    core.shard.recorder.positioned.push(positioned);
                }
            }
        }
        let deadline_ms = block.timeout.map(|t| {
            // Round up, so that the timeout never fires early.
            let ms = t.as_micros().div_ceil(1000).min(u128::from(u64::MAX / 2)) as u64;
            (since_ms + ms).saturating_sub(waited_ms)
        });
        let mut argv: OwnedArgv = keep_argv(&core.engine, argv);
        for (i, arg) in block.replaced {
            argv[i] = Argument::Own(arg);
        }
        self.wait(
            core,
            id,
            db,
            Blocked {
                argv,
                keys: block.keys,
                place: 0,
                since_ms,
                deadline_ms,
                on_timeout,
                wanted: Some(block.wanted),
                wakes: block.wakes,
                took_ns: 0,
                request_bytes: 0,
                is_silent: false,
            },
        );
    }

    /// Blocks a client until one of its keys (possibly none) is ready or its deadline passes.
    pub(crate) fn wait(&mut self, core: &mut Core, id: ConnId, db: u16, mut blocked: Blocked) {
        if let Some(c) = core.conns.get_mut(id)
            && c.input.is_over()
        {
            // The client has closed its side, so close instead of blocking, as `on_input_over`
            // does.
            c.close_when(Close::AfterReplies);
            return core.mark_dirty(id);
        }
        blocked.place = self.next_place;
        self.next_place += 1;
        for key in &blocked.keys {
            let queue = self.keys.entry((db, key.clone())).or_default();
            queue.insert(blocked.place, id);
        }
        if let Some(at) = blocked.deadline_ms {
            self.deadlines.insert((at, id));
        }
        self.clients += 1;
        self.schedule_retry(core, id, blocked.wakes);
        if blocked.wakes != Wakes::OnValue {
            self.add_any_change(db, &blocked.keys);
        }
        if let Some(c) = core.conns.get_mut(id) {
            blocked.is_silent = c.reply == ReplyMode::Skip;
            c.state = State::Blocked(Box::new(blocked));
        }
        self.note_interest(core);
    }

    /// Blocks a client until enough replicas have acknowledged its last write or the deadline
    /// passes.
    pub(crate) fn wait_for_acks(
        &mut self,
        core: &mut Core,
        id: ConnId,
        argv: OwnedArgv,
        wanted: AcksWanted,
        deadline_ms: Option<u64>,
    ) {
        let Some(db) = core.conns.get(id).map(|c| c.db) else {
            return;
        };
        let blocked = Blocked {
            argv,
            keys: Vec::new(),
            place: 0,
            since_ms: core.now.mono_ms(),
            deadline_ms,
            on_timeout: Vec::new(),
            wanted: None,
            wakes: Wakes::OnValue,
            took_ns: 0,
            request_bytes: 0,
            is_silent: false,
        };
        self.wait(core, id, db, blocked);
        // `wait` does not block a client that has disconnected.
        let state = core.conns.get(id).map(|c| &c.state);
        if matches!(state, Some(State::Blocked(_))) {
            self.copies.insert(id, wanted);
        }
    }

    /// Unregisters a blocked client and returns its blocking state.
    pub(crate) fn stop_waiting(&mut self, core: &mut Core, id: ConnId) -> Option<Box<Blocked>> {
        let c = core.conns.get_mut(id)?;
        if !matches!(c.state, State::Blocked(_)) {
            return None;
        }
        let State::Blocked(mut blocked) = std::mem::replace(&mut c.state, State::Ready) else {
            return None;
        };
        blocked.is_silent |= c.reply == ReplyMode::Off;
        let db = c.db;
        for key in &blocked.keys {
            let key = (db, key.clone());
            if let Some(queue) = self.keys.get_mut(&key) {
                queue.remove(&blocked.place);
                if queue.is_empty() {
                    self.keys.remove(&key);
                    self.delayed.remove(&key);
                }
            }
        }
        if let Some(at) = blocked.deadline_ms {
            self.deadlines.remove(&(at, id));
            self.overdue.remove(&(at, id));
        }
        self.copies.remove(&id);
        self.readers.remove(id);
        self.clients -= 1;
        self.cancel_retry(id);
        if blocked.wakes != Wakes::OnValue {
            self.remove_any_change(db, &blocked.keys);
        }
        self.note_interest(core);
        Some(blocked)
    }

    /// Unblocks a client and returns its command for re-execution. The original deadline still
    /// applies, and a reply suppressed by `CLIENT REPLY` stays suppressed.
    pub(crate) fn take_command(&mut self, core: &mut Core, id: ConnId) -> Option<OwnedArgv> {
        let blocked = self.stop_waiting(core, id)?;
        if let Some(c) = core.conns.get_mut(id) {
            c.waits_since_ms = Some(blocked.since_ms);
            if blocked.is_silent && c.reply == ReplyMode::On {
                c.reply = ReplyMode::SkipNext;
            }
        }
        Some(blocked.argv)
    }

    /// Unblocks a client without a reply, because its connection is closing.
    pub(crate) fn unblock_quietly(&mut self, core: &mut Core, id: ConnId) {
        self.stop_waiting(core, id);
    }

    /// Signals the keys with blocked clients in databases that were swapped or flushed.
    pub(crate) fn signal_exchanged(&self, core: &mut Core, databases: &[Option<u16>]) {
        let now_ms = core.now.unix_ms();
        for place in self.keys.keys() {
            let (db, key) = (place.0, &place.1);
            let concerned = databases.iter().any(|d| d.is_none_or(|d| d == db));
            let lost = self.any_change.contains_key(place);
            if concerned && (lost || core.engine.key_type(db, key, now_ms).is_some()) {
                core.fx.signal_ready(db, key);
            }
        }
    }

    /// Returns the next blocked client to serve.
    pub(crate) fn next_served(&mut self, core: &mut Core) -> Option<ConnId> {
        loop {
            if self.ready.is_empty() && self.serving.is_none() {
                // Serving a client may make another key ready (`BLMOVE`). Such keys are served
                // after the current ones.
                let mut seen = BTreeSet::new();
                for (db, key) in core.fx.take_ready().iter() {
                    let key = (db, Box::from(key));
                    if self.keys.contains_key(&key) && seen.insert(key.clone()) {
                        self.ready.push_back(key);
                    }
                }
            }
            let (key, from, last) = match self.serving.take() {
                Some(serving) => serving,
                // Clients that block while this key is being served wait for its next signal.
                None => (self.ready.pop_front()?, 0, self.next_place),
            };
            let queue = self.keys.get(&key);
            if let Some((place, id)) = queue.and_then(|q| q.range(from..last).next()) {
                let (place, id) = (*place, *id);
                self.serving = Some((key, place + 1, last));
                return Some(id);
            }
        }
    }

    /// Marks keys as ready for their blocked clients in two cases: a key may have appeared through
    /// a database swap, or a key was deleted or changed type while a client waits for that.
    ///
    /// Ordinary writes such as `LPUSH` need no handling here, because they mark their keys as ready
    /// themselves.
    pub(crate) fn on_changes(&self, core: &mut Core, changes: &Changes) {
        if !changes.databases().is_empty() {
            self.signal_exchanged(core, changes.databases());
        }
        if !self.wants_any_change() {
            return;
        }
        let now_ms = core.now.unix_ms();
        for (db, key) in changes.keys() {
            let place = (db, Box::from(key));
            if self.any_change.contains_key(&place)
                && core.engine.key_type(db, key, now_ms) != Some(Type::Stream)
            {
                core.fx.signal_ready(db, key);
            }
        }
    }

    /// Unblocks a client with `reply`.
    pub(crate) fn unblock_with(&mut self, core: &mut Core, id: ConnId, reply: &[u8]) -> bool {
        self.end_waiting(core, id, reply, JournalPos(0), HeldKind::Free)
    }

    /// Unblocks a client with `reply`. The reply is not sent until the write stream is committed up
    /// to `needs`, as `kind` specifies.
    pub(crate) fn end_waiting(
        &mut self,
        core: &mut Core,
        id: ConnId,
        reply: &[u8],
        needs: JournalPos,
        kind: HeldKind,
    ) -> bool {
        let Some(is_silent) = self.end_command(core, id, reply, reply.len()) else {
            return false;
        };
        let reply = if is_silent { b"" } else { reply };
        answer_unblocked(core, id, needs, kind, |out| {
            out.buf.extend_from_slice(reply)
        });
        true
    }

    /// Unblocks a client with the reply `head`, `body` and CRLF, without copying `body`.
    pub(crate) fn unblock_with_parts(
        &mut self,
        core: &mut Core,
        id: ConnId,
        head: &[u8],
        body: Arc<Vec<u8>>,
    ) {
        if let Some(is_silent) = self.end_command(core, id, head, head.len() + body.len() + 2) {
            answer_unblocked(core, id, JournalPos(0), HeldKind::Free, |out| {
                if !is_silent {
                    out.buf.extend_from_slice(head);
                    out.blobs.push(out.buf.len(), body);
                    out.buf.extend_from_slice(b"\r\n");
                }
            });
        }
    }

    /// Unregisters a blocked client and counts its command, whose reply starts with `reply`.
    /// Returns whether the reply is suppressed.
    fn end_command(
        &mut self,
        core: &mut Core,
        id: ConnId,
        reply: &[u8],
        reply_bytes: usize,
    ) -> Option<bool> {
        let blocked = self.stop_waiting(core, id)?;
        let argv: SmallVec<&[u8], 16> = blocked.argv.iter().map(|a| &a[..]).collect();
        let table = core.table;
        if let Some(entry) = table.find(&argv) {
            let cost = Cost {
                took_ns: blocked.took_ns,
                reply_bytes,
            };
            // The command has no effects, so it adds no replication bytes.
            core.observe_unblocked(id, entry, &argv, cost, blocked.request_bytes, 0);
            if reply.first() == Some(&b'-') {
                // The command also counts as rejected, since it did not run to completion.
                core.stats.reject(entry.id);
                core.stats.note_error(reply);
            }
        }
        Some(blocked.is_silent)
    }

    /// Unblocks a client with an error, because it may no longer execute its command.
    pub(crate) fn refuse(&mut self, core: &mut Core, id: ConnId, entry: &Entry, text: &str) {
        if let Some(blocked) = self.stop_waiting(core, id) {
            let mut reply = Vec::new();
            write::error(&mut reply, text.as_bytes());
            core.stats.reject(entry.id);
            core.stats.note_error(&reply);
            let reply = if blocked.is_silent { b"" } else { &reply[..] };
            answer_unblocked(core, id, JournalPos(0), HeldKind::Free, |out| {
                out.buf.extend_from_slice(reply)
            });
        }
    }

    /// Handles the loss of leadership: clients blocked on a key now wait for the next primary.
    /// `READONLY` clients blocked in a read stay blocked here.
    pub(crate) fn displace(&mut self, core: &mut Core) {
        let until_ms = core.now.mono_ms() + core.settings.durability_timeout_ms;
        // A `READONLY` reader normally stays blocked here. But if blocked clients are being served
        // right now, move it too, because it could be given data that never commits.
        let is_serving = self.is_serving() || self.has_delayed();
        let blocked = core.conns.iter().filter_map(|c| match &c.state {
            State::Blocked(blocked) => {
                let argv: SmallVec<&[u8], 16> = blocked.argv.iter().map(|a| &a[..]).collect();
                let entry = core.table.find(&argv);
                let writes = entry.is_none_or(|e| e.spec.flags.has(Flags::WRITE));
                Some((
                    c.conn,
                    key_slot(blocked.keys.first()?),
                    writes || !c.options.readonly() || is_serving,
                ))
            }
            _ => None,
        });
        let leaving: Vec<_> = blocked.filter(|(.., leaves)| *leaves).collect();
        for (conn, slot, _) in leaving {
            let Some(argv) = self.take_command(core, conn) else {
                continue;
            };
            core.park_owned(conn, Wait::NextPrimary, argv);
            self.displaced.push(Displaced {
                conn,
                slot,
                until_ms,
            });
        }
    }

    /// Under `durability async`, unblocks clients with a cluster error if their slot has moved to
    /// another node or is no longer served.
    pub(crate) fn redirect(&mut self, core: &mut Core) {
        let Some(routing) = core
            .shard
            .routing
            .clone()
            .filter(|_| !core.settings.mode.is_durable())
        else {
            return;
        };
        let is_served = |c: &Connection, argv: &[Argument], slot| {
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
            let entry = core.table.find(&argv);
            let writes = entry.is_none_or(|e| e.spec.flags.has(Flags::WRITE));
            let owner = routing.owner(slot).map(|owner| owner.node);
            owner == Some(routing.me)
                || routing.importing.contains_key(&slot)
                || c.options.readonly() && !writes && owner.is_some() && owner == routing.primary
        };
        let mut ended = Vec::new();
        for c in core.conns.iter() {
            let State::Blocked(blocked) = &c.state else {
                continue;
            };
            let Some(slot) = blocked.keys.first().map(|key| key_slot(key)) else {
                continue;
            };
            let route = match routing.owner(slot) {
                _ if !routing.state_ok => Route::Down,
                _ if is_served(c, &blocked.argv, slot) => continue,
                None => Route::Unbound,
                Some(owner) => Route::Moved(slot, owner),
            };
            let mut reply = Vec::new();
            route.write_error(c.info.reach(), &mut reply);
            ended.push((c.conn, reply));
        }
        for (id, reply) in ended {
            self.unblock_with(core, id, &reply);
        }
    }

    /// Schedules a retry for the clients that were blocked on a key when this node lost leadership,
    /// once the next primary is known or their deadline has passed.
    pub(crate) fn wake_displaced(&mut self, core: &mut Core) {
        if self.displaced.is_empty() {
            return;
        }
        let now_ms = core.now.mono_ms();
        let leads = core.leads();
        let routing = core.shard.routing.clone();
        let is_known = |slot| {
            let owner = routing.as_ref().and_then(|r| Some((r.me, r.owner(slot)?)));
            owner.is_some_and(|(me, owner)| owner.node != me)
        };
        let ready = self
            .displaced
            .extract_if(.., |d| leads || now_ms >= d.until_ms || is_known(d.slot));
        let ready: Vec<ConnId> = ready.map(|d| d.conn).collect();
        for id in ready {
            match core.conns.get(id).is_some_and(|c| c.input.is_over()) {
                // The client has closed its sending side, so close the connection. Retrying its
                // command could pop an element that no client receives.
                true => core.close_client(id, Close::AfterReplies),
                false => core.wake_client(id, Wait::NextPrimary),
            }
        }
    }

    /// Unblocks all clients in `WAIT` or `WAITAOF` with `error`.
    pub(crate) fn unblock_writers(&mut self, core: &mut Core, error: &[u8]) {
        let ids: Vec<ConnId> = self.copies.keys().copied().collect();
        for id in ids {
            self.unblock_with(core, id, error);
        }
    }

    /// Unblocks clients after this node has become a replica.
    ///
    /// Clients blocked on a key get `redirect` if they have the redirect capability. All others,
    /// including those in `WAIT`, get `error` and are closed. Reads that a replica may answer stay
    /// blocked.
    pub(crate) fn unblock_by_new_role(&mut self, core: &mut Core, error: &[u8], redirect: &[u8]) {
        let waits = |c: &Connection| {
            let State::Blocked(blocked) = &c.state else {
                return None;
            };
            let argv: SmallVec<&[u8], 16> = blocked.argv.iter().map(|a| &a[..]).collect();
            let entry = core.table.find(&argv)?;
            let has_keys = !blocked.keys.is_empty();
            let stays = has_keys && c.options.readonly() && !entry.spec.flags.has(Flags::WRITE);
            (!stays).then_some((c.conn, c.options.capa_redirect() && has_keys))
        };
        let ids: Vec<(ConnId, bool)> = core.conns.iter().filter_map(waits).collect();
        for (id, goes_on) in ids {
            if goes_on {
                self.unblock_with(core, id, redirect);
            } else {
                self.unblock_with(core, id, error);
                core.close_client(id, Close::AfterReplies);
            }
        }
    }

    /// Fails the `WAITAOF` calls that wait for the local disk, after the append-only file has been
    /// turned off.
    pub(crate) fn unblock_aof_waiters(&mut self, core: &mut Core) {
        let copies = self.copies.iter();
        let ids: Vec<ConnId> = copies.filter(|(_, w)| w.here).map(|(id, _)| *id).collect();
        for id in ids {
            self.unblock_with(core, id, format!("-{NOT_LOGGED}\r\n").as_bytes());
        }
    }

    /// Unblocks all clients that wait for keys or acknowledgements with `error`.
    pub(crate) fn unblock_all(&mut self, core: &mut Core, error: &[u8]) {
        let ids: Vec<ConnId> = core
            .conns
            .iter()
            .filter(|c| {
                let copies = self.copies.contains_key(&c.conn);
                matches!(&c.state, State::Blocked(b) if copies || !b.keys.is_empty())
            })
            .map(|c| c.conn)
            .collect();
        for id in ids {
            self.unblock_with(core, id, error);
        }
    }
}

/// A client that was blocked on a key when this node lost leadership. It is redirected as soon as
/// the next primary is known.
#[derive(Debug)]
struct Displaced {
    conn: ConnId,
    slot: u16,
    /// Deadline after which the client gets an error if there is still no leader.
    until_ms: u64,
}

fn answer_unblocked(
    core: &mut Core,
    id: ConnId,
    needs: JournalPos,
    kind: HeldKind,
    write_reply: impl FnOnce(&mut Output),
) {
    end_caching_choice(core, id);
    if let Some(c) = core.conns.get_mut(id)
        && c.close != Close::Now
    {
        let start = c.out.buf.len();
        write_reply(&mut c.out);
        core.hold_reply(id, start, needs, kind);
    }
    core.mark_dirty(id);
    core.postponed.unblock(id);
}
