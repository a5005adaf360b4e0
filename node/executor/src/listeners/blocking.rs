//! Clients that wait for a key: first come, first served, for each key. And those that wait for copies (`WAIT`).

use crate::connection::output::HeldKind;
use crate::connection::{
    Blocked, Close, ConnId, Connection, DurabilityChoice, OwnedArgv, ReplyMode, State,
};
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::path::checks::Caller;
use crate::routing::Route;
use crate::table::Entry;
use holdfast_engine::{Block, Call, Changes, Flags, Mode, Outcome, Type, Wakes, key_slot};
use holdfast_resp::write;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

type Key = (u16, Box<[u8]>);

/// Waiting clients that are served in one step: far below a millisecond.
const SERVED_A_STEP: usize = 128;
/// How often it is looked at how many copies there are, while somebody waits for some.
const COPIES_POLL_MS: u64 = 2;
/// With more waiting clients than this it is looked at only so often, else with every turn.
const COPIES_EVERY_TURN_MAX: usize = 64;
/// And then for so many of them at a time: that takes less than a millisecond.
const COPIES_AT_ONCE: usize = 1024;

/// What `WAIT` and `WAITAOF` wait for: so many copies of everything up to there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopiesWanted {
    pub count: i64,
    pub upto: JournalPos,
    /// They must be on disks, and the answer says so.
    pub on_disk: bool,
    /// This node's disk is to have it as well.
    pub here: bool,
}

/// Why `WAITAOF` does not wait for this node's disk.
pub(crate) const NOT_LOGGED: &str =
    "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.";

/// Who waits for what.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// For each key, the clients in order of their coming.
    keys: BTreeMap<Key, BTreeMap<u64, ConnId>>,
    next_place: u64,
    /// Keys with something for those that wait, in order.
    ready: VecDeque<Key>,
    /// The key whose clients are being served: from this place to that.
    serving: Option<(Key, u64, u64)>,
    /// One step has not served all. From then on others' commands wait until
    /// [`Executor::serve_more`] has them go on, whatever serves the last client.
    holds_others: bool,
    /// Deadlines, by the monotonic clock in milliseconds.
    deadlines: BTreeSet<(u64, ConnId)>,
    copies: BTreeMap<ConnId, CopiesWanted>,
    next_copies_ms: u64,
    /// The last one for whom it was looked, if others are left.
    copies_seen: Option<ConnId>,
    clients: usize,
    /// The keys of whose end clients are to hear, and how many.
    any_change: BTreeMap<Key, usize>,
    /// Clients of a primary that has been replaced, who waited for a key there.
    displaced: Vec<Displaced>,
}

impl Waiting {
    /// Whether nobody waits for a key.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether there are clients left to be served.
    fn has_more(&self) -> bool {
        self.serving.is_some() || !self.ready.is_empty()
    }

    /// Whether nobody else has his turn yet, because of such clients.
    pub fn is_serving(&self) -> bool {
        self.holds_others || self.has_more()
    }

    /// Whether somebody is to hear that a key has gone or become another type.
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

    /// How many clients wait.
    pub fn clients(&self) -> usize {
        self.clients
    }

    /// How many keys are waited for.
    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        let copies = (!self.copies.is_empty()).then_some(self.next_copies_ms);
        let first = self.deadlines.first().map(|(at, _)| *at);
        first.into_iter().chain(copies).min()
    }
}

/// A client that waited for a key of a primary that leads its shard no longer. It is sent to the next one, as soon as
/// that is known.
#[derive(Debug)]
struct Displaced {
    conn: ConnId,
    slot: u16,
    /// Then it hears that nobody leads.
    until_ms: u64,
}

impl Executor {
    /// How many clients wait in blocking commands, for how many keys, and of how many of those they are to hear the end.
    pub(crate) fn blocked_counts(&self) -> (usize, usize, usize) {
        let any_change = self.waiting.any_change.len();
        (self.waiting.clients(), self.waiting.keys(), any_change)
    }

    /// Whether anybody waits for a key.
    pub(crate) fn waits_for_keys(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Makes a client wait.
    pub(crate) fn block(&mut self, id: ConnId, db: u16, argv: &[&[u8]], block: Block) {
        let mut on_timeout = Vec::new();
        let (mut since_ms, mut waited_ms) = (self.core.now.mono_us.div_ceil(1000), 0);
        if let Some(c) = self.core.conns.get_mut(id) {
            write::null_array(&mut on_timeout, c.proto);
            since_ms = c.waits_since_ms.take().unwrap_or(since_ms);
            waited_ms = c.waited_ms();
        }
        let deadline_ms = block.timeout.map(|t| {
            // Rounded up: never early.
            let ms = t.as_micros().div_ceil(1000).min(u128::from(u64::MAX / 2)) as u64;
            (since_ms + ms).saturating_sub(waited_ms)
        });
        let mut argv: OwnedArgv = argv.iter().map(|a| Box::from(*a)).collect();
        for (i, arg) in block.replaced {
            argv[i] = arg;
        }
        self.wait(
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

    /// Makes a client wait for keys (possibly none) or a deadline.
    pub(crate) fn wait(&mut self, id: ConnId, db: u16, mut blocked: Blocked) {
        if let Some(c) = self.core.conns.get_mut(id)
            && c.input_over
        {
            // As in `on_input_over`.
            c.close_when(Close::AfterReplies);
            return self.core.mark_dirty(id);
        }
        blocked.place = self.waiting.next_place;
        self.waiting.next_place += 1;
        for key in &blocked.keys {
            let queue = self.waiting.keys.entry((db, key.clone())).or_default();
            queue.insert(blocked.place, id);
        }
        if let Some(at) = blocked.deadline_ms {
            self.waiting.deadlines.insert((at, id));
        }
        self.waiting.clients += 1;
        if blocked.wakes == Wakes::OnAnyChange {
            self.waiting.add_any_change(db, &blocked.keys);
        }
        if let Some(c) = self.core.conns.get_mut(id) {
            blocked.is_silent = c.reply == ReplyMode::Skip;
            c.state = State::Blocked(Box::new(blocked));
        }
        self.update_tracking();
    }

    /// Makes a client wait until so many voters have everything up to its last write, or a deadline.
    pub(crate) fn wait_for_copies(
        &mut self,
        id: ConnId,
        argv: OwnedArgv,
        wanted: CopiesWanted,
        deadline_ms: Option<u64>,
    ) {
        let Some(db) = self.core.conns.get(id).map(|c| c.db) else {
            return;
        };
        let blocked = Blocked {
            argv,
            keys: Vec::new(),
            place: 0,
            since_ms: self.core.now.mono_ms(),
            deadline_ms,
            on_timeout: Vec::new(),
            wanted: None,
            wakes: Wakes::OnValue,
            took_ns: 0,
            request_bytes: 0,
            is_silent: false,
        };
        self.wait(id, db, blocked);
        // Not who has hung up.
        let state = self.core.conns.get(id).map(|c| &c.state);
        if matches!(state, Some(State::Blocked(_))) {
            self.waiting.copies.insert(id, wanted);
        }
    }

    /// Whether there are as many copies as wanted, and the answer that says how many.
    pub(crate) fn copies_there(&self, wanted: CopiesWanted) -> (bool, Vec<u8>) {
        let mut copies = self.core.shard.journal.copies(wanted.upto) as i64;
        let mut here = 0;
        let mut answer = Vec::new();
        if wanted.on_disk {
            // Members of a shard speak of their disks anyhow.
            (here, copies) = match self.core.shard.gated {
                true => (
                    i64::from(self.core.shard.journal.is_on_disk(wanted.upto)),
                    copies,
                ),
                false => self.logged_copies(wanted.upto),
            };
            write::array(&mut answer, 2);
            write::int(&mut answer, here);
        }
        write::int(&mut answer, copies);
        (
            copies >= wanted.count && here >= i64::from(wanted.here),
            answer,
        )
    }

    /// Answers those that have waited for copies which are there now.
    pub(crate) fn serve_copies(&mut self) {
        let now = self.core.now.mono_ms();
        let many = self.waiting.copies.len() > COPIES_EVERY_TURN_MAX;
        if self.waiting.copies.is_empty() || (many && now < self.waiting.next_copies_ms) {
            return;
        }
        self.waiting.next_copies_ms = now + COPIES_POLL_MS;
        let seen = self.waiting.copies_seen.take();
        let from = seen.map_or(Bound::Unbounded, Bound::Excluded);
        let left = self.waiting.copies.range((from, Bound::Unbounded));
        let some: Vec<(ConnId, CopiesWanted)> =
            left.take(COPIES_AT_ONCE).map(|(id, w)| (*id, *w)).collect();
        if some.len() == COPIES_AT_ONCE {
            self.waiting.copies_seen = some.last().map(|(id, _)| *id);
        }
        for (id, wanted) in some {
            let (is_there, reply) = self.copies_there(wanted);
            if is_there {
                self.unblock_with(id, &reply);
            }
        }
    }

    /// Forgets that a client waits, and returns what for.
    fn stop_waiting(&mut self, id: ConnId) -> Option<Box<Blocked>> {
        let c = self.core.conns.get_mut(id)?;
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
            if let Some(queue) = self.waiting.keys.get_mut(&key) {
                queue.remove(&blocked.place);
                if queue.is_empty() {
                    self.waiting.keys.remove(&key);
                }
            }
        }
        if let Some(at) = blocked.deadline_ms {
            self.waiting.deadlines.remove(&(at, id));
        }
        self.waiting.copies.remove(&id);
        self.waiting.clients -= 1;
        if blocked.wakes == Wakes::OnAnyChange {
            self.waiting.remove_any_change(db, &blocked.keys);
        }
        self.update_tracking();
        Some(blocked)
    }

    /// Ends a client's waiting. Returns its command, which is to be executed anew. It waits no
    /// longer than it would have. If its reply is not wanted (`CLIENT REPLY`), that holds then,
    /// too.
    fn take_waiting_command(&mut self, id: ConnId) -> Option<OwnedArgv> {
        let blocked = self.stop_waiting(id)?;
        if let Some(c) = self.core.conns.get_mut(id) {
            c.waits_since_ms = Some(blocked.since_ms);
            if blocked.is_silent && c.reply == ReplyMode::On {
                c.reply = ReplyMode::SkipNext;
            }
        }
        Some(blocked.argv)
    }

    /// Starts a waiting client's command over: its slot is served elsewhere now.
    pub(crate) fn rerun_blocked_command(&mut self, id: ConnId) {
        if let Some(argv) = self.take_waiting_command(id) {
            self.execute_owned(id, &argv);
            self.core.mark_dirty(id);
            self.core.postponed.unblock(id);
        }
    }

    /// The connection goes away.
    pub(crate) fn unblock_quietly(&mut self, id: ConnId) {
        self.stop_waiting(id);
    }

    /// Reports the keys that clients wait for and that are in databases which have got another content, or lost it.
    pub(crate) fn signal_exchanged(&mut self, databases: &[Option<u16>]) {
        let now_ms = self.core.now.unix_ms();
        for place in self.waiting.keys.keys() {
            let (db, key) = (place.0, &place.1);
            let concerned = databases.iter().any(|d| d.is_none_or(|d| d == db));
            let lost = self.waiting.any_change.contains_key(place);
            if concerned && (lost || self.core.engine.key_type(db, key, now_ms).is_some()) {
                self.core.fx.signal_ready(db, key);
            }
        }
    }

    /// Serves clients that wait for keys that have become ready, until there are none or enough for one step; the rest
    /// comes before anything else ([`Executor::is_serving`]).
    pub(crate) fn serve_ready(&mut self) {
        // Nobody looks at the data before a script has ended.
        if self.scripts.is_paused() || !self.core.may_go_on() {
            return;
        }
        for _ in 0..SERVED_A_STEP {
            let Some(id) = self.next_served() else {
                return;
            };
            // What was ready may be gone again, or be of another type by now.
            if let Some((key, ..)) = &self.waiting.serving {
                let found = self
                    .core
                    .engine
                    .key_type(key.0, &key.1, self.core.now.unix_ms());
                if found.is_none() && !self.waiting.wants_any_change() {
                    self.waiting.serving = None;
                    continue;
                }
                self.try_serve(id, found);
            }
        }
        self.waiting.holds_others = true;
    }

    /// The next client whose turn it is.
    fn next_served(&mut self) -> Option<ConnId> {
        loop {
            if self.waiting.ready.is_empty() && self.waiting.serving.is_none() {
                // Serving one client may make another key ready (BLMOVE): those come behind.
                let mut seen = BTreeSet::new();
                for (db, key) in self.core.fx.take_ready().iter() {
                    let key = (db, Box::from(key));
                    if self.waiting.keys.contains_key(&key) && seen.insert(key.clone()) {
                        self.waiting.ready.push_back(key);
                    }
                }
            }
            let (key, from, last) = match self.waiting.serving.take() {
                Some(serving) => serving,
                // Those that begin to wait while it is served have to wait for the next time.
                None => (self.waiting.ready.pop_front()?, 0, self.waiting.next_place),
            };
            let queue = self.waiting.keys.get(&key);
            if let Some((place, id)) = queue.and_then(|q| q.range(from..last).next()) {
                let (place, id) = (*place, *id);
                self.waiting.serving = Some((key, place + 1, last));
                return Some(id);
            }
        }
    }

    /// Whether clients are still being served that a command has made ready: no other command may come between.
    pub(crate) fn is_serving(&self) -> bool {
        self.waiting.is_serving()
    }

    /// Goes on serving. When that is done, everybody may go on.
    pub(crate) fn serve_more(&mut self) {
        self.serve_ready();
        // The last one of a step may have made another key ready.
        if !self.waiting.has_more() && self.core.fx.ready().is_empty() {
            self.waiting.holds_others = false;
            // They come before what others have sent since. Among that may be a long script, and
            // the words would have to be logged once more behind it.
            self.execute_logged_writes();
            self.resume_all();
        }
    }

    /// Lets those go on whose key may be there now, or has gone or become another type, if that is
    /// what they wait for. Commands say themselves which keys they have made ready.
    pub(crate) fn tell_waiting(&mut self, changes: &Changes) {
        if !changes.databases().is_empty() {
            self.signal_exchanged(changes.databases());
        }
        if !self.waiting.wants_any_change() {
            return;
        }
        let now_ms = self.core.now.unix_ms();
        for (db, key) in changes.keys() {
            let place = (db, Box::from(key));
            if self.waiting.any_change.contains_key(&place)
                && self.core.engine.key_type(db, key, now_ms) != Some(Type::Stream)
            {
                self.core.fx.signal_ready(db, key);
            }
        }
    }

    /// Executes a waiting client's command anew, if a key with a value of this type, or without a value, is what it waits for.
    fn try_serve(&mut self, id: ConnId, ready: Option<Type>) {
        // Who is about to be closed would take something and never get it.
        let Some(c) = self.core.conns.get(id).filter(|c| c.close == Close::Open) else {
            return;
        };
        let State::Blocked(blocked) = &c.state else {
            return;
        };
        let (wanted, wakes) = (blocked.wanted, blocked.wakes);
        let argv: Vec<Box<[u8]>> = blocked.argv.clone();
        let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
        let table = self.core.table;
        let Some(entry) = table.find(&argv) else {
            return;
        };
        let crate::table::Run::Data(command) = entry.run else {
            return;
        };
        if ready != wanted && wakes == Wakes::OnValue {
            return;
        }
        if let Err(refusal) = self.permits(Caller::Woken, id, entry, &argv) {
            return self.refuse_waiting(id, entry, &refusal.for_client());
        }
        let Some(State::Blocked(blocked)) = self.core.conns.get(id).map(|c| &c.state) else {
            return;
        };
        let writes = command.spec.flags.has(Flags::WRITE);
        if self.core.pause.is_some() && self.is_paused(id, entry, &argv)
            || writes && (self.awaits_base() || self.core.are_leaving(&blocked.keys))
        {
            // What has come during a pause is taken when it is over.
            if let Some(argv) = self.take_waiting_command(id) {
                self.park(id, argv);
            }
            return;
        }
        self.settle_group();
        // A copy deletes no expired keys.
        let keeps = self.is_copy() || !writes && self.keeps_still(command, &argv);
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let start = c.out.buf.len();
        let before = self.core.fx.len();
        self.core.current.take_depends();
        self.core.observer.start();
        let begin_ns = self.core.observer.at_ns();
        let mode = match keeps {
            true => Mode::Replica,
            false => Mode::Primary,
        };
        let own_words = match self.core.shard.gated {
            true => table.own_words(entry.id, &argv),
            false => None,
        };
        let mut call = Call {
            argv: own_words.as_deref().unwrap_or(&argv),
            db: c.db,
            slot: None,
            proto: c.proto,
            now_ms: self.core.now.unix_ms(),
            mode,
            may_block: true,
            rng: &mut self.core.rng,
            reply: &mut c.out.buf,
            blobs: None,
            fx: &mut self.core.fx,
        };
        let outcome = self.core.engine.execute(command, &mut call);
        match outcome {
            Outcome::Block(_) => return self.core.gate_expired(before),
            Outcome::Done => {}
            Outcome::Failed => self.core.stats.fail(entry.id, &c.out.buf[start..]),
        }
        let reply_bytes = c.out.buf.len() - start;
        let took_ns = self.core.observer.lap(begin_ns);
        if let Some(blocked) = self.stop_waiting(id) {
            if let Some(c) = self.core.conns.get_mut(id).filter(|_| blocked.is_silent) {
                c.out.truncate(start);
            }
            let took_ns = took_ns + blocked.took_ns;
            let request_bytes = blocked.request_bytes;
            self.observe_unblocked(id, entry, &argv, took_ns, request_bytes, reply_bytes);
        }
        if self.core.shard.gated {
            self.core.note_dependence(id, command, &argv, before);
            self.core.gate_reply(id, start);
        } else {
            self.note_position(id);
        }
        if self.core.engine.lists_keys() {
            self.after_listened(id, command, &argv);
            self.end_caching_choice(id);
        }
        self.deliver_events();
        self.tell_changes(None);
        self.core.fx.clear_touched();
        self.core.mark_dirty(id);
        self.core.postponed.unblock(id);
    }

    /// Ends a client's waiting with this reply.
    pub(crate) fn unblock_with(&mut self, id: ConnId, reply: &[u8]) -> bool {
        self.end_waiting(id, reply, JournalPos(0), HeldKind::Free)
    }

    /// The same with a reply that depends on something.
    fn end_waiting(&mut self, id: ConnId, reply: &[u8], needs: JournalPos, kind: HeldKind) -> bool {
        let Some(blocked) = self.stop_waiting(id) else {
            return false;
        };
        let argv: SmallVec<[&[u8]; 16]> = blocked.argv.iter().map(|a| &a[..]).collect();
        let table = self.core.table;
        if let Some(entry) = table.find(&argv) {
            let (took_ns, request_bytes) = (blocked.took_ns, blocked.request_bytes);
            self.observe_unblocked(id, entry, &argv, took_ns, request_bytes, reply.len());
            if reply.first() == Some(&b'-') {
                // It counts as refused as well, since it did not run to its end.
                self.core.stats.reject(entry.id);
                self.core.stats.note_error(reply);
            }
        }
        let reply = if blocked.is_silent { b"" } else { reply };
        self.answer_unblocked(id, reply, needs, kind);
        true
    }

    /// Ends a client's waiting, since it may not execute its command any more.
    fn refuse_waiting(&mut self, id: ConnId, entry: &Entry, text: &str) {
        if let Some(blocked) = self.stop_waiting(id) {
            let mut reply = Vec::new();
            write::error(&mut reply, text.as_bytes());
            self.core.stats.reject(entry.id);
            self.core.stats.note_error(&reply);
            let reply = if blocked.is_silent { b"" } else { &reply[..] };
            self.answer_unblocked(id, reply, JournalPos(0), HeldKind::Free);
        }
    }

    fn answer_unblocked(&mut self, id: ConnId, reply: &[u8], needs: JournalPos, kind: HeldKind) {
        self.end_caching_choice(id);
        if let Some(c) = self.core.conns.get_mut(id)
            && c.close != Close::Now
        {
            let start = c.out.buf.len();
            c.out.buf.extend_from_slice(reply);
            self.core.hold_reply(id, start, needs, kind);
        }
        self.core.mark_dirty(id);
        self.core.postponed.unblock(id);
    }

    /// Ends a client's waiting as if its time were over.
    pub(crate) fn unblock_as_timeout(&mut self, id: ConnId) -> bool {
        let Some(State::Blocked(b)) = self.core.conns.get(id).map(|c| &c.state) else {
            return false;
        };
        let waits_for_key = !b.keys.is_empty();
        let reply = match self.waiting.copies.get(&id) {
            Some(wanted) => self.copies_there(*wanted).1,
            None => b.on_timeout.clone(),
        };
        let leads = self.core.leads();
        let durability = self.core.conns.get(id).map(|c| c.durability);
        if self.core.shard.gated
            && leads
            && waits_for_key
            && durability != Some(DurabilityChoice::Async)
        {
            // That nothing is there is what a read says: it may depend on what is not committed, or on another leader's writes.
            let last = JournalPos(self.core.shard.journal.position().0 + self.core.fx.len() as u64);
            let needs = if self.core.shard.gate.is_empty() {
                JournalPos(0)
            } else {
                last
            };
            return self.end_waiting(id, &reply, needs, HeldKind::Read);
        }
        self.unblock_with(id, &reply)
    }

    /// This node leads its shard no longer. Who waits for a key here waits for the next primary instead, but for those who
    /// only read and may do so on a replica.
    pub(crate) fn displace_waiting(&mut self) {
        let until_ms = self.core.now.mono_ms() + self.core.settings.durability_timeout_ms;
        // Readers that are about to be served would be shown what may never be committed. So they
        // ask again as well.
        let is_serving = self.is_serving();
        let blocked = self.core.conns.iter().filter_map(|c| match &c.state {
            State::Blocked(blocked) => {
                let argv: SmallVec<[&[u8]; 16]> = blocked.argv.iter().map(|a| &a[..]).collect();
                let entry = self.core.table.find(&argv);
                let writes = entry.is_none_or(|e| e.spec.flags.has(Flags::WRITE));
                Some((
                    c.conn,
                    key_slot(blocked.keys.first()?),
                    writes || !c.readonly || is_serving,
                ))
            }
            _ => None,
        });
        let leaving: Vec<_> = blocked.filter(|(.., leaves)| *leaves).collect();
        for (conn, slot, _) in leaving {
            let Some(argv) = self.take_waiting_command(conn) else {
                continue;
            };
            if let Some(c) = self.core.conns.get_mut(conn) {
                c.state = State::Parked(argv);
            }
            self.waiting.displaced.push(Displaced {
                conn,
                slot,
                until_ms,
            });
        }
    }

    /// Under `durability async`: ends the waiting of clients for keys that another node of the cluster serves now, or nobody.
    pub(crate) fn redirect_waiting(&mut self) {
        let Some(routing) = self
            .core
            .shard
            .routing
            .clone()
            .filter(|_| !self.core.settings.quorum)
        else {
            return;
        };
        let is_served = |c: &Connection, argv: &[Box<[u8]>], slot| {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
            let entry = self.core.table.find(&argv);
            let writes = entry.is_none_or(|e| e.spec.flags.has(Flags::WRITE));
            let owner = routing.owner(slot).map(|owner| owner.node);
            owner == Some(routing.me)
                || routing.importing.contains_key(&slot)
                || c.readonly && !writes && owner.is_some() && owner == routing.primary
        };
        let mut ended = Vec::new();
        for c in self.core.conns.iter() {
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
            self.unblock_with(id, &reply);
        }
    }

    /// Sends displaced clients on whose next primary is known.
    pub(crate) fn redirect_displaced(&mut self) {
        if self.waiting.displaced.is_empty() {
            return;
        }
        let now_ms = self.core.now.mono_ms();
        let leads = self.core.leads();
        let routing = self.core.shard.routing.clone();
        let is_known = |slot| {
            let owner = routing.as_ref().and_then(|r| Some((r.me, r.owner(slot)?)));
            owner.is_some_and(|(me, owner)| owner.node != me)
        };
        let ready = self
            .waiting
            .displaced
            .extract_if(.., |d| leads || now_ms >= d.until_ms || is_known(d.slot));
        let ready: Vec<ConnId> = ready.map(|d| d.conn).collect();
        for id in ready {
            match self.core.conns.get(id).is_some_and(|c| c.input_over) {
                // As in `on_input_over`: it would take an element for nobody.
                true => self.core.close_client(id, Close::AfterReplies),
                false => self.core.postponed.park(id),
            }
        }
        self.retry_parked();
    }

    /// Ends with this error the waiting of those who wait for copies of what they have written.
    pub(crate) fn unblock_writers(&mut self, error: &[u8]) {
        let ids: Vec<ConnId> = self.waiting.copies.keys().copied().collect();
        for id in ids {
            self.unblock_with(id, error);
        }
    }

    /// This node does not take writes any more. Who waits for a key of the new primary's and knows what to do with `redirect`
    /// is sent there; others are told with `error`, and closed. Reads go on waiting where a replica may answer them.
    /// Nobody waits any longer for copies of what was written here.
    pub(crate) fn unblock_by_new_role(&mut self, error: &[u8], redirect: &[u8]) {
        let waits = |c: &Connection| {
            let State::Blocked(blocked) = &c.state else {
                return None;
            };
            let argv: SmallVec<[&[u8]; 16]> = blocked.argv.iter().map(|a| &a[..]).collect();
            let entry = self.core.table.find(&argv)?;
            let has_keys = !blocked.keys.is_empty();
            let stays = has_keys && c.readonly && !entry.spec.flags.has(Flags::WRITE);
            (!stays).then_some((c.conn, c.capa_redirect && has_keys))
        };
        let ids: Vec<(ConnId, bool)> = self.core.conns.iter().filter_map(waits).collect();
        for (id, goes_on) in ids {
            if goes_on {
                self.unblock_with(id, redirect);
            } else {
                self.unblock_with(id, error);
                self.core.close_client(id, Close::AfterReplies);
            }
        }
    }

    /// Nothing is logged any more: nobody waits for that.
    pub(crate) fn unblock_who_wait_for_log(&mut self) {
        let copies = self.waiting.copies.iter();
        let ids: Vec<ConnId> = copies.filter(|(_, w)| w.here).map(|(id, _)| *id).collect();
        for id in ids {
            self.unblock_with(id, format!("-{NOT_LOGGED}\r\n").as_bytes());
        }
    }

    /// Ends everybody's waiting with this error.
    pub(crate) fn unblock_all(&mut self, error: &[u8]) {
        let ids: Vec<ConnId> = self
            .core
            .conns
            .iter()
            .filter(|c| {
                let copies = self.waiting.copies.contains_key(&c.conn);
                matches!(&c.state, State::Blocked(b) if copies || !b.keys.is_empty())
            })
            .map(|c| c.conn)
            .collect();
        for id in ids {
            self.unblock_with(id, error);
        }
    }

    /// Ends the waiting of those whose time is over.
    pub(crate) fn expire_waiting(&mut self) {
        let now = self.core.now.mono_ms();
        while let Some((at, id)) = self.waiting.deadlines.first().copied()
            && at <= now
        {
            if !self.unblock_as_timeout(id) {
                self.waiting.deadlines.remove(&(at, id));
            }
        }
        self.resume_unblocked();
    }

    /// Goes on with the commands that served clients had sent meanwhile. Not from within a command.
    pub(crate) fn resume_unblocked(&mut self) {
        if self.is_serving() {
            return;
        }
        while let Some(id) = self.core.postponed.next_unblocked() {
            self.resume(id);
        }
    }
}
