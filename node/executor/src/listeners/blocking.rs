//! Clients that wait for a key: first come, first served, for each key. And those that wait for copies (`WAIT`).

use crate::connection::output::HeldKind;
use crate::connection::{Blocked, Close, ConnId, Connection, OwnedArgv, ReplyMode, State};
use crate::core::Core;
use crate::core::observer::Cost;
use crate::journal::JournalPos;
use crate::routing::Route;
use crate::sessions::invalidation::end_caching_choice;
use crate::table::Entry;
use holdfast_engine::{Block, Changes, Flags, Type, Wakes, key_slot};
use holdfast_resp::write;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

type Key = (u16, Box<[u8]>);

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

    fn note_interest(&self, core: &mut Core) {
        core.interest.waits = !self.is_empty();
        core.interest.waits_for_any_change = self.wants_any_change();
        core.update_tracking();
    }

    /// What a client waits for in `WAIT` or `WAITAOF`.
    pub fn copies_wanted(&self, id: ConnId) -> Option<CopiesWanted> {
        self.copies.get(&id).copied()
    }

    /// Clients whose copies are to be counted now.
    pub fn due_copies(&mut self, now_ms: u64) -> Vec<(ConnId, CopiesWanted)> {
        let many = self.copies.len() > COPIES_EVERY_TURN_MAX;
        if self.copies.is_empty() || (many && now_ms < self.next_copies_ms) {
            return Vec::new();
        }
        self.next_copies_ms = now_ms + COPIES_POLL_MS;
        let from = self
            .copies_seen
            .take()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let left = self.copies.range((from, Bound::Unbounded));
        let some: Vec<_> = left.take(COPIES_AT_ONCE).map(|(id, w)| (*id, *w)).collect();
        if some.len() == COPIES_AT_ONCE {
            self.copies_seen = some.last().map(|(id, _)| *id);
        }
        some
    }

    /// The type that the key being served has now, if its clients are to look at it. What was ready may be gone again, or be of
    /// another type.
    pub fn served_type(&mut self, core: &Core) -> Option<Option<Type>> {
        let (key, ..) = self.serving.as_ref()?;
        let found = core.engine.key_type(key.0, &key.1, core.now.unix_ms());
        if found.is_none() && !self.wants_any_change() {
            self.serving = None;
            return None;
        }
        Some(found)
    }

    /// One step has not served all: other commands wait.
    pub fn hold_others(&mut self) {
        self.holds_others = true;
    }

    /// Lets other commands go on if all are served, and returns whether that is so.
    pub fn end_serving(&mut self, core: &Core) -> bool {
        // The last one of a step may have made another key ready.
        let is_done = !self.has_more() && core.fx.ready().is_empty();
        self.holds_others &= !is_done;
        is_done
    }

    /// The first deadline, if it has passed.
    pub fn first_due(&self, now_ms: u64) -> Option<(u64, ConnId)> {
        self.deadlines
            .first()
            .copied()
            .filter(|(at, _)| *at <= now_ms)
    }

    /// Forgets the deadline of a client that does not wait.
    pub fn drop_deadline(&mut self, at: u64, id: ConnId) {
        self.deadlines.remove(&(at, id));
    }

    /// How many clients wait in blocking commands, for how many keys, and of how many of those they are to hear the end.
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        let any_change = self.any_change.len();
        (self.clients(), self.keys(), any_change)
    }

    /// Makes a client wait.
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

    /// Makes a client wait for keys (possibly none) or a deadline.
    pub(crate) fn wait(&mut self, core: &mut Core, id: ConnId, db: u16, mut blocked: Blocked) {
        if let Some(c) = core.conns.get_mut(id)
            && c.input.is_over()
        {
            // As in `on_input_over`.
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
        if blocked.wakes == Wakes::OnAnyChange {
            self.add_any_change(db, &blocked.keys);
        }
        if let Some(c) = core.conns.get_mut(id) {
            blocked.is_silent = c.reply == ReplyMode::Skip;
            c.state = State::Blocked(Box::new(blocked));
        }
        self.note_interest(core);
    }

    /// Makes a client wait until so many voters have everything up to its last write, or a deadline.
    pub(crate) fn wait_for_copies(
        &mut self,
        core: &mut Core,
        id: ConnId,
        argv: OwnedArgv,
        wanted: CopiesWanted,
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
        // Not who has hung up.
        let state = core.conns.get(id).map(|c| &c.state);
        if matches!(state, Some(State::Blocked(_))) {
            self.copies.insert(id, wanted);
        }
    }

    /// Forgets that a client waits, and returns what for.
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
                }
            }
        }
        if let Some(at) = blocked.deadline_ms {
            self.deadlines.remove(&(at, id));
        }
        self.copies.remove(&id);
        self.clients -= 1;
        if blocked.wakes == Wakes::OnAnyChange {
            self.remove_any_change(db, &blocked.keys);
        }
        self.note_interest(core);
        Some(blocked)
    }

    /// Ends a client's waiting. Returns its command, which is to be executed anew. It waits no
    /// longer than it would have. If its reply is not wanted (`CLIENT REPLY`), that holds then,
    /// too.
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

    /// The connection goes away.
    pub(crate) fn unblock_quietly(&mut self, core: &mut Core, id: ConnId) {
        self.stop_waiting(core, id);
    }

    /// Reports the keys that clients wait for and that are in databases which have got another content, or lost it.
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

    /// The next client whose turn it is.
    pub(crate) fn next_served(&mut self, core: &mut Core) -> Option<ConnId> {
        loop {
            if self.ready.is_empty() && self.serving.is_none() {
                // Serving one client may make another key ready (BLMOVE): those come behind.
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
                // Those that begin to wait while it is served have to wait for the next time.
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

    /// Lets those go on whose key may be there now, or has gone or become another type, if that is
    /// what they wait for. Commands say themselves which keys they have made ready.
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

    /// Ends a client's waiting with this reply.
    pub(crate) fn unblock_with(&mut self, core: &mut Core, id: ConnId, reply: &[u8]) -> bool {
        self.end_waiting(core, id, reply, JournalPos(0), HeldKind::Free)
    }

    /// The same with a reply that depends on something.
    pub(crate) fn end_waiting(
        &mut self,
        core: &mut Core,
        id: ConnId,
        reply: &[u8],
        needs: JournalPos,
        kind: HeldKind,
    ) -> bool {
        let Some(blocked) = self.stop_waiting(core, id) else {
            return false;
        };
        let argv: SmallVec<[&[u8]; 16]> = blocked.argv.iter().map(|a| &a[..]).collect();
        let table = core.table;
        if let Some(entry) = table.find(&argv) {
            let cost = Cost {
                took_ns: blocked.took_ns,
                reply_bytes: reply.len(),
            };
            // It has no effects that followers would be sent.
            core.observe_unblocked(id, entry, &argv, cost, blocked.request_bytes, 0);
            if reply.first() == Some(&b'-') {
                // It counts as refused as well, since it did not run to its end.
                core.stats.reject(entry.id);
                core.stats.note_error(reply);
            }
        }
        let reply = if blocked.is_silent { b"" } else { reply };
        answer_unblocked(core, id, reply, needs, kind);
        true
    }

    /// Ends a client's waiting, since it may not execute its command any more.
    pub(crate) fn refuse(&mut self, core: &mut Core, id: ConnId, entry: &Entry, text: &str) {
        if let Some(blocked) = self.stop_waiting(core, id) {
            let mut reply = Vec::new();
            write::error(&mut reply, text.as_bytes());
            core.stats.reject(entry.id);
            core.stats.note_error(&reply);
            let reply = if blocked.is_silent { b"" } else { &reply[..] };
            answer_unblocked(core, id, reply, JournalPos(0), HeldKind::Free);
        }
    }

    /// This node leads its shard no longer. Who waits for a key here waits for the next primary instead, but for those who
    /// only read and may do so on a replica.
    pub(crate) fn displace(&mut self, core: &mut Core) {
        let until_ms = core.now.mono_ms() + core.settings.durability_timeout_ms;
        // Readers that are about to be served would be shown what may never be committed. So they
        // ask again as well.
        let is_serving = self.is_serving();
        let blocked = core.conns.iter().filter_map(|c| match &c.state {
            State::Blocked(blocked) => {
                let argv: SmallVec<[&[u8]; 16]> = blocked.argv.iter().map(|a| &a[..]).collect();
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
            if let Some(c) = core.conns.get_mut(conn) {
                c.state = State::Parked(argv);
            }
            self.displaced.push(Displaced {
                conn,
                slot,
                until_ms,
            });
        }
    }

    /// Under `durability async`: ends the waiting of clients for keys that another node of the cluster serves now, or nobody.
    pub(crate) fn redirect(&mut self, core: &mut Core) {
        let Some(routing) = core
            .shard
            .routing
            .clone()
            .filter(|_| !core.settings.mode.is_durable())
        else {
            return;
        };
        let is_served = |c: &Connection, argv: &[Box<[u8]>], slot| {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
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

    /// Parks displaced clients whose next primary is known. Returns whether any were displaced.
    pub(crate) fn park_displaced(&mut self, core: &mut Core) -> bool {
        if self.displaced.is_empty() {
            return false;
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
                // As in `on_input_over`: it would take an element for nobody.
                true => core.close_client(id, Close::AfterReplies),
                false => core.postponed.park(id),
            }
        }
        true
    }

    /// Ends with this error the waiting of those who wait for copies of what they have written.
    pub(crate) fn unblock_writers(&mut self, core: &mut Core, error: &[u8]) {
        let ids: Vec<ConnId> = self.copies.keys().copied().collect();
        for id in ids {
            self.unblock_with(core, id, error);
        }
    }

    /// This node does not take writes any more. Who waits for a key of the new primary's and knows what to do with `redirect`
    /// is sent there; others are told with `error`, and closed. Reads go on waiting where a replica may answer them.
    /// Nobody waits any longer for copies of what was written here.
    pub(crate) fn unblock_by_new_role(&mut self, core: &mut Core, error: &[u8], redirect: &[u8]) {
        let waits = |c: &Connection| {
            let State::Blocked(blocked) = &c.state else {
                return None;
            };
            let argv: SmallVec<[&[u8]; 16]> = blocked.argv.iter().map(|a| &a[..]).collect();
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

    /// Nothing is logged any more: nobody waits for that.
    pub(crate) fn unblock_who_wait_for_log(&mut self, core: &mut Core) {
        let copies = self.copies.iter();
        let ids: Vec<ConnId> = copies.filter(|(_, w)| w.here).map(|(id, _)| *id).collect();
        for id in ids {
            self.unblock_with(core, id, format!("-{NOT_LOGGED}\r\n").as_bytes());
        }
    }

    /// Ends everybody's waiting with this error.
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

/// A client that waited for a key of a primary that leads its shard no longer. It is sent to the next one, as soon as
/// that is known.
#[derive(Debug)]
struct Displaced {
    conn: ConnId,
    slot: u16,
    /// Then it hears that nobody leads.
    until_ms: u64,
}

fn answer_unblocked(core: &mut Core, id: ConnId, reply: &[u8], needs: JournalPos, kind: HeldKind) {
    end_caching_choice(core, id);
    if let Some(c) = core.conns.get_mut(id)
        && c.close != Close::Now
    {
        let start = c.out.buf.len();
        c.out.buf.extend_from_slice(reply);
        core.hold_reply(id, start, needs, kind);
    }
    core.mark_dirty(id);
    core.postponed.unblock(id);
}
