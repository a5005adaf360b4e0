//! Client-side caching (`CLIENT TRACKING`): who is told when a key that he may have read changes.
//!
//! While no client tracks, all of it is one branch a command. Of a write that is not committed yet its invalidations are held as the
//! write's own reply is; when nobody can say what became of the write they are sent all the same, since to forget a key that has not
//! changed harms nobody. What a client's own command invalidates for itself is sent behind the command's reply.

use super::caching_table::{KeyTable, PrefixTable};
use crate::connection::output::HeldKind;
use crate::connection::text::Text;
use crate::connection::tracking::ClientTracking;
use crate::connection::{Close, ConnId, Connection, State};
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::table::Entry;
use holdfast_engine::{Blobs, Changes, Command, CommandSpec, Flags, Key, key_slot};
use holdfast_ids::SlotSet;
use holdfast_resp::{Proto, write};
use std::collections::{BTreeMap, BTreeSet};

/// The channel on which clients that speak RESP2 hear of invalidated keys.
const CHANNEL: &[u8] = b"__redis__:invalidate";
/// Keys given up at once when there are more than `tracking-table-max-keys`; more if that was not enough the last time.
const GIVEN_UP_AT_ONCE: usize = 100;
/// But no more than that.
const GIVEN_UP_AT_ONCE_MAX: usize = 1000;
/// Keys that a turn looks at while some of them are to be forgotten with their slots.
const SEARCHED_A_TURN: usize = 500;
/// Keys whose memory a turn gives back after all were forgotten.
const FREED_A_TURN: usize = 1000;

/// Keys of slots that are gone, to be found among those that clients have read.
#[derive(Debug)]
struct Leaving {
    slots: SlotSet,
    /// How far the search has come.
    after: Option<Box<[u8]>>,
}

/// What is known of clients' caches.
#[derive(Debug, Default)]
pub(crate) struct Caching {
    clients: usize,
    table: KeyTable,
    prefixes: PrefixTable,
    leaving: Option<Leaving>,
    /// How often in a row there were still too many keys.
    still_full: usize,
    freeing: bool,
    /// This node has lost touch with its shard, and all clients were told to forget everything.
    is_out_of_touch: bool,
}

impl Caching {
    /// Whether any client tracks.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.clients > 0
    }

    /// Whether a turn has something to do for it.
    pub fn has_work(&self) -> bool {
        self.freeing || self.leaving.is_some() || self.still_full > 0
    }
}

/// What an invalidation names.
#[derive(Clone, Copy)]
enum Keys<'a> {
    All,
    One(&'a Text<'a>),
    /// An array, without the end of its last line.
    Several(&'a Text<'a>),
}

impl Keys<'_> {
    fn write(self, out: &mut Vec<u8>, blobs: &mut Blobs, proto: Proto) {
        match self {
            Keys::All => write::null(out, proto),
            Keys::One(key) => {
                write::array(out, 1);
                write::bulk_len(out, key.len());
                key.write_line(out, blobs);
            }
            Keys::Several(keys) => keys.write_line(out, blobs),
        }
    }
}

/// Keys that have changed, without those that a client itself has changed. `None`: there are no others.
fn changed_by_others(
    keys: &BTreeMap<Box<[u8]>, Option<ConnId>>,
    not: Option<ConnId>,
) -> Option<Text<'static>> {
    let others = || keys.iter().filter(|(_, by)| not.is_none() || **by != not);
    let mut list = Vec::new();
    write::array(&mut list, others().count());
    others().for_each(|(key, _)| write::bulk(&mut list, key));
    list.truncate(list.len() - 2);
    others().next().map(|_| Text::new(list))
}

impl Executor {
    /// For `INFO`: clients that track, keys and pairs of key and client in the table, prefixes.
    pub(crate) fn tracking_figures(&self) -> [usize; 4] {
        let c = &self.caching;
        [c.clients, c.table.keys(), c.table.items(), c.prefixes.len()]
    }

    /// Whether any client does.
    pub(crate) fn tracks_clients(&self) -> bool {
        self.caching.is_active()
    }

    /// Sets what a client tracks. The prefixes add up with those that it has.
    pub(crate) fn start_tracking(&mut self, id: ConnId, mut wanted: ClientTracking) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let before = c.tracking.take();
        self.caching.clients += usize::from(before.is_none());
        if let Some(prefixes) = &mut wanted.prefixes {
            for prefix in prefixes.iter() {
                self.caching.prefixes.add(prefix, id);
            }
            // The fewer to the many.
            if let Some(mut earlier) = before.and_then(|t| t.prefixes) {
                earlier.extend(std::mem::take(prefixes));
                *prefixes = earlier;
            }
        }
        c.tracking = Some(Box::new(wanted));
        self.update_tracking();
    }

    /// A client tracks nothing any more.
    pub(crate) fn stop_tracking(&mut self, id: ConnId) {
        let Some(tracking) = self.core.conns.get_mut(id).and_then(|c| c.tracking.take()) else {
            return;
        };
        for prefix in tracking.prefixes.iter().flatten() {
            self.caching.prefixes.remove(prefix, id);
        }
        self.caching.clients -= 1;
        if self.caching.clients == 0 {
            // Whatever is still in the table is nobody's.
            self.caching.table.clear();
            self.caching.freeing = true;
            self.caching.leaving = None;
            self.caching.still_full = 0;
            self.update_tracking();
        }
    }

    /// A client has read what this command reads: it is told when these keys change. What has changed before was told.
    pub(crate) fn cache_read(&mut self, id: ConnId, command: &'static Command, argv: &[&[u8]]) {
        let spec = &command.resolve(argv).spec;
        if spec.flags.has(Flags::READONLY) {
            self.cache_keys(id, spec, argv);
        }
    }

    /// A client that keeps what it reads is about to know the keys that a command names.
    pub(crate) fn cache_keys(&mut self, id: ConnId, spec: &CommandSpec, argv: &[&[u8]]) {
        let client = self.core.conns.get(id).and_then(|c| c.tracking.as_ref());
        if !client.is_some_and(|t| t.remembers()) {
            return;
        }
        let conns = &self.core.conns;
        let table = &mut self.caching.table;
        let is_alive = |other| {
            let client = conns.get(other).and_then(|c| c.tracking.as_ref());
            client.is_some_and(|t| !t.is_bcast())
        };
        // Keys that fit no rule were refused by the command itself.
        let _ = spec.each_key(argv, &mut |i, flags| {
            if let Some(key) = argv.get(i)
                && !flags.has(Key::NOT_KEY)
            {
                table.remember(key, id, is_alive);
            }
        });
    }

    /// A client's command was executed. `CLIENT CACHING` was for this one, unless a transaction has
    /// begun. While the client waits for a key it has yet to read.
    #[cold]
    pub(crate) fn after_tracked_command(&mut self, id: ConnId, entry: Option<&'static Entry>) {
        self.tell_changes(Some(id));
        let parent = entry
            .and_then(|e| e.parent)
            .map(|p| self.core.table.entry(p));
        let is_client_command = parent.is_some_and(|p| p.spec.name == "client");
        let is_over = |c: &Connection| c.multi.is_none() && !matches!(c.state, State::Blocked(_));
        if !is_client_command && self.core.conns.get(id).is_some_and(is_over) {
            self.end_caching_choice(id);
        }
    }

    /// What `CLIENT CACHING` has said was for the command that is over now.
    pub(crate) fn end_caching_choice(&mut self, id: ConnId) {
        if let Some(tracking) = self
            .core
            .conns
            .get_mut(id)
            .and_then(|c| c.tracking.as_mut())
        {
            tracking.caching = false;
        }
    }

    /// Tells clients what has changed, by that client.
    pub(crate) fn invalidate_changed(&mut self, changes: &Changes, by: Option<ConnId>) {
        if !self.caching.is_active() {
            return;
        }
        let behind = self.behind_effects();
        if !changes.databases().is_empty() || changes.is_replaced() {
            self.invalidate_all(behind);
        } else if let Some(slots) = changes.slots() {
            self.invalidate_slots(slots.iter());
        }
        // Nobody has read a key that has just been loaded: it was not there, or was not shown.
        for (_, key) in changes.keys() {
            self.invalidate(key, by, behind);
        }
        // In broadcasting mode what time has done is no client's own change, as in Valkey.
        for (db, key) in changes.expired() {
            if self.caching.prefixes.len() > 0 && !self.core.key_exists(db, key) {
                self.caching.prefixes.on_change(key, None);
            }
        }
    }

    /// What a message about the effects so far depends on.
    fn behind_effects(&self) -> (JournalPos, HeldKind) {
        if self.core.shard.gated && !self.core.follows_log() {
            let last = JournalPos(self.core.shard.journal.position().0 + self.core.fx.len() as u64);
            if last > self.core.shard.journal.durable() {
                return (last, HeldKind::Invalidation);
            }
        }
        (JournalPos(0), HeldKind::Free)
    }

    fn invalidate(&mut self, key: &[u8], by: Option<ConnId>, behind: (JournalPos, HeldKind)) {
        if self.caching.prefixes.len() > 0 {
            self.caching.prefixes.on_change(key, by);
        }
        let Some(readers) = self.caching.table.take(key) else {
            return;
        };
        let text = Text::of_argument(key, &self.core.engine);
        for id in readers {
            let client = self.core.conns.get(id).and_then(|c| c.tracking.as_ref());
            if client.is_some_and(|t| !t.is_bcast() && (!t.noloop || by != Some(id))) {
                self.note_stale(id, Some(key));
                self.send_invalidation(id, Keys::One(&text), behind);
            }
        }
    }

    /// A key has changed, or any key. If the primary is about to answer a read of this client, that may be older than the change.
    fn note_stale(&mut self, id: ConnId, key: Option<&[u8]>) {
        if let Some(c) = self.core.conns.get_mut(id) {
            c.note_stale(key);
        }
    }

    /// The answers have come: the client is to forget these keys once more. Without any, it is to forget everything.
    pub(crate) fn forget_stale(&mut self, id: ConnId, keys: &BTreeSet<Box<[u8]>>) {
        let free = (JournalPos(0), HeldKind::Free);
        if keys.is_empty() {
            self.send_invalidation(id, Keys::All, free);
        }
        for key in keys {
            let key = Text::of_argument(key, &self.core.engine);
            self.send_invalidation(id, Keys::One(&key), free);
        }
    }

    /// Tells all clients to forget everything.
    pub(crate) fn invalidate_all(&mut self, behind: (JournalPos, HeldKind)) {
        if !self.caching.is_active() {
            return;
        }
        let tracking = |c: &&crate::connection::Connection| c.tracking.is_some();
        let ids: Vec<ConnId> = self
            .core
            .conns
            .iter()
            .filter(tracking)
            .map(|c| c.conn)
            .collect();
        for id in ids {
            self.note_stale(id, None);
            self.send_invalidation(id, Keys::All, behind);
        }
        self.caching.table.clear();
        self.caching.freeing = true;
        self.caching.leaving = None;
    }

    /// Others may have changed any key, and this node has not heard of it.
    pub(crate) fn invalidate_replaced(&mut self) {
        self.invalidate_all((JournalPos(0), HeldKind::Free));
    }

    /// Once a node of a durable shard reads for nobody because it hears nothing of the others, it
    /// does not hear of changes either. So clients are to forget what they have read here.
    pub(crate) fn watch_caches(&mut self) {
        let is_out_of_touch = self.core.has_quorum_stopped(false) || self.core.is_cut_off();
        let before = std::mem::replace(&mut self.caching.is_out_of_touch, is_out_of_touch);
        if is_out_of_touch && !before {
            self.invalidate_replaced();
        }
    }

    /// Slots have gone to another node, with their keys. Who hears of all keys of a prefix is told to forget everything; the keys
    /// that others have read are looked for in the turns that follow.
    pub(crate) fn invalidate_slots(&mut self, slots: impl Iterator<Item = u16>) {
        if !self.caching.is_active() {
            return;
        }
        let bcast =
            |c: &&crate::connection::Connection| c.tracking.as_ref().is_some_and(|t| t.is_bcast());
        let ids: Vec<ConnId> = self
            .core
            .conns
            .iter()
            .filter(bcast)
            .map(|c| c.conn)
            .collect();
        for id in ids {
            self.note_stale(id, None);
            self.send_invalidation(id, Keys::All, (JournalPos(0), HeldKind::Free));
        }
        let earlier = self.caching.leaving.take();
        let mut all: SlotSet = slots.collect();
        for slot in earlier.iter().flat_map(|l| l.slots.iter()) {
            all.insert(slot);
        }
        self.caching.leaving = Some(Leaving {
            slots: all,
            after: None,
        });
    }

    fn search_leaving(&mut self) {
        let Some(mut leaving) = self.caching.leaving.take() else {
            return;
        };
        let (keys, last) =
            self.caching
                .table
                .search(leaving.after.as_deref(), SEARCHED_A_TURN, |key| {
                    leaving.slots.contains(key_slot(key))
                });
        for key in keys {
            self.forget_key(&key);
        }
        if last.is_some() {
            leaving.after = last;
            self.caching.leaving = Some(leaving);
        }
    }

    /// Has the clients of a key forget it, though it has not changed.
    fn forget_key(&mut self, key: &[u8]) {
        let Some(readers) = self.caching.table.take(key) else {
            return;
        };
        let text = Text::of_argument(key, &self.core.engine);
        for id in readers {
            let client = self.core.conns.get(id).and_then(|c| c.tracking.as_ref());
            if client.is_some_and(|t| !t.is_bcast()) {
                self.note_stale(id, Some(key));
                self.send_invalidation(id, Keys::One(&text), (JournalPos(0), HeldKind::Free));
            }
        }
    }

    /// Whether there are more keys in the table than there may be.
    pub(crate) fn tracks_too_much(&self) -> bool {
        let max = self.core.settings.tracked_keys_max;
        max > 0 && self.caching.table.keys() > max
    }

    /// Gives keys up while there are too many; the effort grows until it is enough.
    #[cold]
    pub(crate) fn bound_tracking(&mut self) {
        let effort = GIVEN_UP_AT_ONCE * (self.caching.still_full + 1);
        for _ in 0..effort.min(GIVEN_UP_AT_ONCE_MAX) {
            let victim = match self.tracks_too_much() {
                true => self.caching.table.next_victim(),
                false => None,
            };
            let Some(key) = victim else {
                self.caching.still_full = 0;
                return;
            };
            self.forget_key(&key);
        }
        self.caching.still_full += usize::from(self.tracks_too_much());
        if !self.tracks_too_much() {
            self.caching.still_full = 0;
        }
    }

    /// What a turn does at its end.
    pub(crate) fn caching_turn(&mut self) {
        if self.caching.freeing {
            self.caching.freeing = self.caching.table.free_step(FREED_A_TURN);
        }
        if !self.caching.is_active() {
            return;
        }
        self.search_leaving();
        if self.tracks_too_much() {
            self.bound_tracking();
        }
        self.broadcast();
    }

    /// Tells clients in broadcasting mode of what has changed since they were told.
    pub(crate) fn broadcast(&mut self) {
        if !self.caching.prefixes.is_pending() {
            return;
        }
        let behind = self.behind_effects();
        for (clients, keys) in self.caching.prefixes.take_changes() {
            let all = changed_by_others(&keys, None);
            for id in clients {
                let client = self.core.conns.get(id).and_then(|c| c.tracking.as_ref());
                let has_own =
                    client.is_some_and(|t| t.noloop) && keys.values().any(|by| *by == Some(id));
                let others = has_own.then(|| changed_by_others(&keys, Some(id)));
                keys.keys().for_each(|key| self.note_stale(id, Some(key)));
                if let Some(keys) = others.as_ref().unwrap_or(&all) {
                    self.send_invalidation(id, Keys::Several(keys), behind);
                }
            }
        }
    }

    fn send_invalidation(&mut self, id: ConnId, keys: Keys<'_>, behind: (JournalPos, HeldKind)) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let Some(tracking) = &mut c.tracking else {
            return;
        };
        let mut to = id;
        if let Some((client, other)) = tracking.redirect {
            let proto = c.proto;
            let there = self.core.conns.get(other);
            if there.is_none_or(|c| c.close != Close::Open) {
                if let Some(tracking) = self
                    .core
                    .conns
                    .get_mut(id)
                    .and_then(|c| c.tracking.as_mut())
                {
                    tracking.broken = true;
                }
                if proto == Proto::Resp3 {
                    self.push_with(id, behind, |out, _, proto| {
                        write::push(out, proto, 2);
                        write::bulk(out, b"tracking-redir-broken");
                        write::int(out, client as i64);
                    });
                }
                return;
            }
            to = other;
        }
        let Some(c) = self.core.conns.get(to) else {
            return;
        };
        if c.proto == Proto::Resp3 {
            self.push_with(to, behind, |out, blobs, proto| {
                write::push(out, proto, 2);
                write::bulk(out, b"invalidate");
                keys.write(out, blobs, proto);
            });
        } else if to != id && c.is_subscriber() {
            self.push_with(to, behind, |out, blobs, proto| {
                write::push(out, proto, 3);
                write::bulk(out, b"message");
                write::bulk(out, CHANNEL);
                keys.write(out, blobs, proto);
            });
        }
    }
}
