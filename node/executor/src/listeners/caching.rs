//! Client-side caching (`CLIENT TRACKING`): who is told when a key that he may have read changes.
//!
//! While no client tracks, all of it is one branch a command. Of a write that is not committed yet its invalidations are held as the
//! write's own reply is; when nobody can say what became of the write they are sent all the same, since to forget a key that has not
//! changed harms nobody. What a client's own command invalidates for itself is sent behind the command's reply.

use super::caching_table::{KeyTable, PrefixTable};
use crate::connection::ConnId;
use crate::connection::output::HeldKind;
use crate::connection::text::Text;
use crate::connection::tracking::ClientTracking;
use crate::core::Core;
use crate::journal::JournalPos;
use crate::sessions::invalidation::{Keys, behind_effects, note_stale, send_invalidation};
use holdfast_engine::{Changes, Command, CommandSpec, Flags, Key, key_slot};
use holdfast_ids::SlotSet;
use holdfast_resp::write;
use std::collections::BTreeMap;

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

    /// For `INFO`: clients that track, keys and pairs of key and client in the table, prefixes.
    pub(crate) fn figures(&self) -> [usize; 4] {
        let c = self;
        [c.clients, c.table.keys(), c.table.items(), c.prefixes.len()]
    }

    /// Sets what a client tracks. The prefixes add up with those that it has.
    pub(crate) fn start(&mut self, core: &mut Core, id: ConnId, mut wanted: ClientTracking) {
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let before = c.tracking.take();
        self.clients += usize::from(before.is_none());
        if let Some(prefixes) = &mut wanted.prefixes {
            for prefix in prefixes.iter() {
                self.prefixes.add(prefix, id);
            }
            // The fewer to the many.
            if let Some(mut earlier) = before.and_then(|t| t.prefixes) {
                earlier.extend(std::mem::take(prefixes));
                *prefixes = earlier;
            }
        }
        c.tracking = Some(Box::new(wanted));
        core.interest.caches = true;
        core.update_tracking();
    }

    /// A client tracks nothing any more.
    pub(crate) fn stop(&mut self, core: &mut Core, id: ConnId) {
        let Some(tracking) = core.conns.get_mut(id).and_then(|c| c.tracking.take()) else {
            return;
        };
        for prefix in tracking.prefixes.iter().flatten() {
            self.prefixes.remove(prefix, id);
        }
        self.clients -= 1;
        if self.clients == 0 {
            // Whatever is still in the table is nobody's.
            self.table.clear();
            self.freeing = true;
            self.leaving = None;
            self.still_full = 0;
            core.interest.caches = false;
            core.update_tracking();
        }
    }

    /// A client has read what this command reads: it is told when these keys change. What has changed before was told.
    pub(crate) fn cache_read(
        &mut self,
        core: &Core,
        id: ConnId,
        command: &'static Command,
        argv: &[&[u8]],
    ) {
        let spec = &command.resolve(argv).spec;
        if spec.flags.has(Flags::READONLY) {
            self.cache_keys(core, id, spec, argv);
        }
    }

    /// A client that keeps what it reads is about to know the keys that a command names.
    pub(crate) fn cache_keys(
        &mut self,
        core: &Core,
        id: ConnId,
        spec: &CommandSpec,
        argv: &[&[u8]],
    ) {
        let client = core.conns.get(id).and_then(|c| c.tracking.as_ref());
        if !client.is_some_and(|t| t.remembers()) {
            return;
        }
        let conns = &core.conns;
        let table = &mut self.table;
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

    /// Tells clients what has changed, by that client.
    pub(crate) fn invalidate_changed(
        &mut self,
        core: &mut Core,
        changes: &Changes,
        by: Option<ConnId>,
    ) {
        if !self.is_active() {
            return;
        }
        let behind = behind_effects(core);
        if !changes.databases().is_empty() || changes.is_replaced() {
            self.invalidate_all(core, behind);
        } else if let Some(slots) = changes.slots() {
            self.invalidate_slots(core, slots.iter());
        }
        // Nobody has read a key that has just been loaded: it was not there, or was not shown.
        for (_, key) in changes.keys() {
            self.invalidate(core, key, by, behind);
        }
        // In broadcasting mode what time has done is no client's own change, as in Valkey.
        for (db, key) in changes.expired() {
            if self.prefixes.len() > 0 && !core.key_exists(db, key) {
                self.prefixes.on_change(key, None);
            }
        }
    }

    fn invalidate(
        &mut self,
        core: &mut Core,
        key: &[u8],
        by: Option<ConnId>,
        behind: (JournalPos, HeldKind),
    ) {
        if self.prefixes.len() > 0 {
            self.prefixes.on_change(key, by);
        }
        let Some(readers) = self.table.take(key) else {
            return;
        };
        let text = Text::of_argument(key, &core.engine);
        for id in readers {
            let client = core.conns.get(id).and_then(|c| c.tracking.as_ref());
            if client.is_some_and(|t| !t.is_bcast() && (!t.noloop || by != Some(id))) {
                note_stale(core, id, Some(key));
                send_invalidation(core, id, Keys::One(&text), behind);
            }
        }
    }

    /// Tells all clients to forget everything.
    pub(crate) fn invalidate_all(&mut self, core: &mut Core, behind: (JournalPos, HeldKind)) {
        if !self.is_active() {
            return;
        }
        let tracking = |c: &&crate::connection::Connection| c.tracking.is_some();
        let ids: Vec<ConnId> = core.conns.iter().filter(tracking).map(|c| c.conn).collect();
        for id in ids {
            note_stale(core, id, None);
            send_invalidation(core, id, Keys::All, behind);
        }
        self.table.clear();
        self.freeing = true;
        self.leaving = None;
    }

    /// Others may have changed any key, and this node has not heard of it.
    pub(crate) fn invalidate_replaced(&mut self, core: &mut Core) {
        self.invalidate_all(core, (JournalPos(0), HeldKind::Free));
    }

    /// Once a node of a durable shard reads for nobody because it hears nothing of the others, it
    /// does not hear of changes either. So clients are to forget what they have read here.
    pub(crate) fn watch_contact(&mut self, core: &mut Core) {
        let is_out_of_touch = core.has_quorum_stopped(false) || core.is_cut_off();
        let before = std::mem::replace(&mut self.is_out_of_touch, is_out_of_touch);
        if is_out_of_touch && !before {
            self.invalidate_replaced(core);
        }
    }

    /// Slots have gone to another node, with their keys. Who hears of all keys of a prefix is told to forget everything; the keys
    /// that others have read are looked for in the turns that follow.
    pub(crate) fn invalidate_slots(&mut self, core: &mut Core, slots: impl Iterator<Item = u16>) {
        if !self.is_active() {
            return;
        }
        let bcast =
            |c: &&crate::connection::Connection| c.tracking.as_ref().is_some_and(|t| t.is_bcast());
        let ids: Vec<ConnId> = core.conns.iter().filter(bcast).map(|c| c.conn).collect();
        for id in ids {
            note_stale(core, id, None);
            send_invalidation(core, id, Keys::All, (JournalPos(0), HeldKind::Free));
        }
        let earlier = self.leaving.take();
        let mut all: SlotSet = slots.collect();
        for slot in earlier.iter().flat_map(|l| l.slots.iter()) {
            all.insert(slot);
        }
        self.leaving = Some(Leaving {
            slots: all,
            after: None,
        });
    }

    fn search_leaving(&mut self, core: &mut Core) {
        let Some(mut leaving) = self.leaving.take() else {
            return;
        };
        let (keys, last) = self
            .table
            .search(leaving.after.as_deref(), SEARCHED_A_TURN, |key| {
                leaving.slots.contains(key_slot(key))
            });
        for key in keys {
            self.forget_key(core, &key);
        }
        if last.is_some() {
            leaving.after = last;
            self.leaving = Some(leaving);
        }
    }

    /// Has the clients of a key forget it, though it has not changed.
    fn forget_key(&mut self, core: &mut Core, key: &[u8]) {
        let Some(readers) = self.table.take(key) else {
            return;
        };
        let text = Text::of_argument(key, &core.engine);
        for id in readers {
            let client = core.conns.get(id).and_then(|c| c.tracking.as_ref());
            if client.is_some_and(|t| !t.is_bcast()) {
                note_stale(core, id, Some(key));
                send_invalidation(core, id, Keys::One(&text), (JournalPos(0), HeldKind::Free));
            }
        }
    }

    /// Whether there are more keys in the table than there may be.
    pub(crate) fn tracks_too_much(&self, core: &Core) -> bool {
        let max = core.settings.tracked_keys_max;
        max > 0 && self.table.keys() > max
    }

    /// Gives keys up while there are too many; the effort grows until it is enough.
    #[cold]
    pub(crate) fn bound(&mut self, core: &mut Core) {
        let effort = GIVEN_UP_AT_ONCE * (self.still_full + 1);
        for _ in 0..effort.min(GIVEN_UP_AT_ONCE_MAX) {
            let victim = match self.tracks_too_much(core) {
                true => self.table.next_victim(),
                false => None,
            };
            let Some(key) = victim else {
                self.still_full = 0;
                return;
            };
            self.forget_key(core, &key);
        }
        self.still_full += usize::from(self.tracks_too_much(core));
        if !self.tracks_too_much(core) {
            self.still_full = 0;
        }
    }

    /// What a turn does at its end.
    pub(crate) fn end_turn(&mut self, core: &mut Core) {
        if self.freeing {
            self.freeing = self.table.free_step(FREED_A_TURN);
        }
        if !self.is_active() {
            return;
        }
        self.search_leaving(core);
        if self.tracks_too_much(core) {
            self.bound(core);
        }
        self.broadcast(core);
    }

    /// Tells clients in broadcasting mode of what has changed since they were told.
    pub(crate) fn broadcast(&mut self, core: &mut Core) {
        if !self.prefixes.is_pending() {
            return;
        }
        let behind = behind_effects(core);
        for (clients, keys) in self.prefixes.take_changes() {
            let all = changed_by_others(&keys, None);
            for id in clients {
                let client = core.conns.get(id).and_then(|c| c.tracking.as_ref());
                let has_own =
                    client.is_some_and(|t| t.noloop) && keys.values().any(|by| *by == Some(id));
                let others = has_own.then(|| changed_by_others(&keys, Some(id)));
                keys.keys().for_each(|key| note_stale(core, id, Some(key)));
                if let Some(keys) = others.as_ref().unwrap_or(&all) {
                    send_invalidation(core, id, Keys::Several(keys), behind);
                }
            }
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
