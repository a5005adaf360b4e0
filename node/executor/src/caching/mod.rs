//! Client-side caching (`CLIENT TRACKING`): sends invalidations when keys that a client may have
//! cached change.
//!
//! With no tracking clients, the cost is one branch per command. Invalidations for an uncommitted
//! write are held back like the write's reply. If the outcome of the write becomes unknown they are
//! sent anyway, since a spurious invalidation is harmless. Invalidations caused by a client's own
//! command follow that command's reply.
//!
//! As in Valkey, a null invalidation means that the data was flushed or replaced. If changes may
//! merely have gone unseen, as in a failover, the tracked keys are invalidated by name.

pub(crate) mod commands;
pub(crate) mod invalidation;
mod table;

use crate::account::Account;
use crate::caching::invalidation::{
    Keys, behind_effects, encode_keys, forget_stale, note_stale, send_invalidation,
};
use crate::caching::table::{KeyTable, PrefixTable};
use crate::connection::ConnId;
use crate::connection::forwarded_client::{LinkId, Origin};
use crate::connection::output::HeldKind;
use crate::connection::text::Text;
use crate::connection::tracking::ClientTracking;
use crate::core::Core;
use crate::journal::JournalPos;
use holdfast_engine::{Changes, Command, CommandSpec, Flags, Key, key_slot};
use holdfast_ids::{SLOTS, SlotSet};
use holdfast_resp::{Memory, UNCHECKED_BYTES};

/// Approximate memory of a prefix in the index, without its bytes.
const PREFIX_BYTES: usize = 256;
/// Number of keys evicted per step when the table exceeds `tracking-table-max-keys`. The number
/// grows after each step that was not enough.
const EVICTIONS_PER_STEP: usize = 100;
/// Upper limit on the keys evicted per step.
const EVICTIONS_PER_STEP_MAX: usize = 1000;
/// Number of tracked keys scanned per turn to find those in slots that moved away.
const SCANNED_PER_TURN: usize = 500;
/// Number of keys freed per turn after the table was cleared.
const FREED_PER_TURN: usize = 1000;

/// An incremental scan of the tracking table for keys in slots whose changes may go unseen.
#[derive(Debug)]
struct Leaving {
    slots: SlotSet,
    /// The last key scanned.
    after: Option<Box<[u8]>>,
    /// Whether another pass must follow. Restarting at once could starve the last keys.
    repeats: bool,
}

/// Limit on the changed keys that are reported to proxies in one turn.
const CHANGED_KEYS_MAX: usize = 10_000;

/// The tracking client of a proxy that has changed a key, and the link that carries its reply.
type Writer = Option<(Origin, LinkId)>;

/// The keys that have changed, for the tracking clients of proxies.
#[derive(Debug, Default)]
pub(crate) struct ChangedKeys {
    pub keys: Vec<(Box<[u8]>, Writer)>,
    bytes: usize,
    /// Whether keys that are not listed may have changed too.
    pub is_incomplete: bool,
    pub is_flushed: bool,
}

impl ChangedKeys {
    fn add(&mut self, changes: &Changes, by: Writer) {
        let changed = changes.keys().map(|(_, key)| (key, by));
        // An expiry is no client's own change.
        let expired = changes.expired().filter(|_| by.is_some());
        let all = changed.chain(expired.map(|(_, key)| (key, None)));
        for (key, by) in all {
            self.bytes += key.len();
            if self.keys.len() == CHANGED_KEYS_MAX || self.bytes > UNCHECKED_BYTES {
                self.is_incomplete = true;
                break;
            }
            self.keys.push((key.into(), by));
        }
        self.is_incomplete |= changes.slots().is_some();
        self.is_flushed |= !changes.databases().is_empty() || changes.is_replaced();
    }
}

/// Tracking state for client-side caches.
#[derive(Debug, Default)]
pub(crate) struct Caching {
    clients: usize,
    table: KeyTable,
    prefixes: PrefixTable,
    leaving: Option<Leaving>,
    /// Number of consecutive eviction steps that left the table over its limit.
    still_full: usize,
    freeing: bool,
    /// Whether a read went unrecorded for lack of memory, so that all caches must be invalidated.
    has_overflowed: bool,
    /// Whether this node has lost contact with its shard and has already invalidated all caches.
    is_out_of_touch: bool,
    /// `Some` while a proxy has tracking clients.
    for_proxies: Option<ChangedKeys>,
}

impl Caching {
    pub fn new(account: &Account) -> Caching {
        Caching {
            table: KeyTable::new(account),
            ..Caching::default()
        }
    }

    /// Whether any client has tracking enabled.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.clients > 0
    }

    /// Whether incremental work is left for the next turn.
    pub fn has_work(&self) -> bool {
        self.freeing || self.has_overflowed || self.leaving.is_some() || self.still_full > 0
    }

    /// Returns the `INFO` counts: tracking clients, tracked keys, (key, client) pairs, and
    /// prefixes.
    pub(crate) fn figures(&self) -> [usize; 4] {
        let c = self;
        [c.clients, c.table.keys(), c.table.items(), c.prefixes.len()]
    }

    /// Enables tracking for a client or updates its options. New prefixes are added to its existing
    /// ones.
    pub(crate) fn start(&mut self, core: &mut Core, id: ConnId, mut wanted: ClientTracking) {
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let before = c.tracking.take();
        self.clients += usize::from(before.is_none());
        if let Some(prefixes) = &mut wanted.prefixes {
            wanted.prefix_bytes = before.as_ref().map_or(0, |it| it.prefix_bytes);
            let known = before.as_ref().and_then(|it| it.prefixes.as_ref());
            for prefix in prefixes.iter() {
                if !known.is_some_and(|it| it.contains(prefix)) {
                    wanted.prefix_bytes +=
                        2 * holdfast_heap::block_bytes(prefix.len()) + PREFIX_BYTES;
                }
                self.prefixes.add(prefix, id);
            }
            // Merge into the existing set, which is usually the larger one.
            if let Some(mut earlier) = before.and_then(|t| t.prefixes) {
                earlier.extend(std::mem::take(prefixes));
                *prefixes = earlier;
            }
        }
        c.tracking = Some(Box::new(wanted));
        core.interest.caches = true;
        core.update_tracking();
    }

    /// Disables tracking for a client.
    pub(crate) fn stop(&mut self, core: &mut Core, id: ConnId) {
        let Some(tracking) = core.conns.get_mut(id).and_then(|c| c.tracking.take()) else {
            return;
        };
        for prefix in tracking.prefixes.iter().flatten() {
            self.prefixes.remove(prefix, id);
        }
        self.clients -= 1;
        if self.clients == 0 {
            // All remaining table entries are stale.
            self.table.clear();
            self.freeing = true;
            self.leaving = None;
            (self.still_full, self.has_overflowed) = (0, false);
            core.interest.caches = self.for_proxies.is_some();
            core.update_tracking();
        }
    }

    /// Tracks the keys of a read-only command for the client. Earlier changes must already have
    /// been reported.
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

    /// Returns whether the client may have the key in its cache.
    pub(crate) fn may_cache(&self, core: &Core, id: ConnId, key: &[u8]) -> bool {
        let Some(tracking) = core.conns.get(id).and_then(|c| c.tracking.as_ref()) else {
            return false;
        };
        match &tracking.prefixes {
            Some(prefixes) => prefixes.iter().any(|prefix| key.starts_with(prefix)),
            None => self.table.is_held_by(key, id),
        }
    }

    /// Tracks the keys that a command names, if the client's tracking mode calls for it.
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
        if self.table.bytes() > UNCHECKED_BYTES && self.table.bytes() > core.host.room() {
            self.has_overflowed = true;
            return;
        }
        let conns = &core.conns;
        let table = &mut self.table;
        let is_alive = |other| {
            let client = conns.get(other).and_then(|c| c.tracking.as_ref());
            client.is_some_and(|t| !t.is_bcast())
        };
        // Ignore the error. It means that the arguments do not fit the command's key specs, in
        // which case the command was rejected and read nothing.
        let _ = spec.each_key(argv, &mut |i, flags| {
            if let Some(key) = argv.get(i)
                && !flags.has(Key::NOT_KEY)
            {
                table.remember(key, id, is_alive);
            }
        });
    }

    /// Sends invalidations for `changes`. `by` is the client that made them, if any.
    pub(crate) fn invalidate_changed(
        &mut self,
        core: &mut Core,
        changes: &Changes,
        by: Option<ConnId>,
    ) {
        if let Some(changed) = &mut self.for_proxies {
            let client = by.and_then(|id| core.conns.forwarded_client(id));
            changed.add(changes, client.and_then(|it| Some((it.origin?, it.link))));
        }
        if !self.is_active() {
            return;
        }
        let behind = behind_effects(core);
        if !changes.databases().is_empty() || changes.is_replaced() {
            self.invalidate_all(core, behind);
        } else if let Some(slots) = changes.slots() {
            self.invalidate_slots(core, slots.iter());
        }
        // Keys that were loaded in bulk, such as by a slot import, need no invalidation. They were
        // absent or hidden before, so no client has read them.
        for (_, key) in changes.keys() {
            self.invalidate(core, key, by, behind);
        }
        // As in Valkey, broadcast mode does not attribute an expiry to any client.
        for (db, key) in changes.expired() {
            if self.prefixes.len() > 0 && !core.key_exists(db, key) {
                self.prefixes.on_change(key, None);
            }
        }
    }

    /// Returns the keys that have changed since the last call. `records` says whether to keep
    /// recording until the next call.
    pub(crate) fn take_changed_keys(
        &mut self,
        core: &mut Core,
        records: bool,
    ) -> Option<ChangedKeys> {
        if records != self.for_proxies.is_some() {
            core.interest.caches = records || self.is_active();
            core.update_tracking();
        }
        let next = records.then(ChangedKeys::default);
        std::mem::replace(&mut self.for_proxies, next)
    }

    /// In a proxy, invalidates a key that has changed on a primary. `by` is the local client that
    /// changed it, if known.
    pub(crate) fn invalidate_remote(&mut self, core: &mut Core, key: &[u8], by: Option<ConnId>) {
        // That client may have read the key again since, so it must stay in the table.
        let reader = by.filter(|id| self.table.is_held_by(key, *id));
        self.invalidate(core, key, by, (JournalPos(0), HeldKind::Free));
        if let Some(id) = reader {
            self.table.remember(key, id, |_| true);
        }
    }

    /// In a proxy, invalidates a key for the client that has changed it, right after its reply.
    pub(crate) fn invalidate_own(&mut self, core: &mut Core, key: &[u8], id: ConnId) {
        let tracking = core.conns.get(id).and_then(|c| c.tracking.as_ref());
        if tracking.is_none_or(|it| it.noloop) || !self.may_cache(core, id, key) {
            return;
        }
        self.table.forget(key, id);
        match core.conns[id]
            .forward_queue_mut()
            .filter(|it| it.awaits_answers())
        {
            Some(queue) => queue.add_stale(Some(key), usize::MAX),
            None => forget_stale(core, id, &[key.into()].into()),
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
            if self.prefixes.changed_bytes > UNCHECKED_BYTES {
                self.broadcast(core);
            }
        }
        let Some(readers) = self.table.take(key) else {
            return;
        };
        let text = Text::of_argument(key, &core.engine);
        for id in readers {
            let client = core.conns.get(id).and_then(|c| c.tracking.as_ref());
            if client.is_some_and(|t| !t.is_bcast() && (!skips_own(core, t) || by != Some(id))) {
                if core.conns[id]
                    .forward_queue()
                    .is_some_and(|it| it.may_name(key))
                {
                    note_stale(core, id, Some(key));
                }
                send_invalidation(core, id, Keys::One(&text), behind);
            }
        }
    }

    /// Tells all tracking clients to flush their caches.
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

    /// Invalidates all cached keys, because any may have changed without this node seeing it.
    pub(crate) fn invalidate_unseen(&mut self, core: &mut Core) {
        self.invalidate_slots(core, 0..SLOTS);
    }

    /// Invalidates all cached keys when this node loses contact with its durable shard, because it
    /// no longer learns of changes. A loading node keeps forwarding reads, so it does this at every
    /// call.
    pub(crate) fn watch_contact(&mut self, core: &mut Core) {
        let is_out_of_touch = core.has_quorum_stopped(false) || core.is_cut_off();
        let before = std::mem::replace(&mut self.is_out_of_touch, is_out_of_touch);
        if is_out_of_touch && !before || core.leaves_reads_to_primary() {
            self.invalidate_unseen(core);
        }
    }

    /// Invalidates the keys of slots that moved to another node. Broadcast clients flush their
    /// whole cache. For other clients, the table is scanned over the following turns.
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
        self.invalidate_tracked(slots.collect());
    }

    /// Invalidates the tracked keys of `slots` by name, over the following turns.
    pub(crate) fn invalidate_tracked(&mut self, slots: SlotSet) {
        if let Some(leaving) = &mut self.leaving {
            leaving.slots.extend(&slots);
            leaving.repeats |= leaving.after.is_some();
        } else if self.is_active() {
            self.leaving = Some(Leaving {
                slots,
                after: None,
                repeats: false,
            });
        }
    }

    fn search_leaving(&mut self, core: &mut Core) {
        let Some(mut leaving) = self.leaving.take() else {
            return;
        };
        let (keys, last) = self
            .table
            .search(leaving.after.as_deref(), SCANNED_PER_TURN, |key| {
                leaving.slots.contains(key_slot(key))
            });
        for key in keys {
            self.forget_key(core, &key);
        }
        if last.is_some() || std::mem::take(&mut leaving.repeats) {
            leaving.after = last;
            self.leaving = Some(leaving);
        }
    }

    /// Stops tracking an unchanged key and invalidates it for its clients.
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

    /// Whether the table exceeds `tracking-table-max-keys`, or half of the free memory.
    pub(crate) fn tracks_too_much(&self, core: &Core) -> bool {
        let max = core.settings.tracked_keys_max;
        let bytes = self.table.bytes();
        self.has_overflowed
            || max > 0 && self.table.keys() > max
            || bytes > UNCHECKED_BYTES && bytes > core.host.room() / 2
    }

    /// Evicts a batch of tracked keys if the table is over its limit. Each call that leaves it over
    /// the limit makes the next batch larger.
    #[cold]
    pub(crate) fn bound(&mut self, core: &mut Core) {
        if std::mem::take(&mut self.has_overflowed) {
            self.invalidate_all(core, (JournalPos(0), HeldKind::Free));
        }
        let effort = EVICTIONS_PER_STEP * (self.still_full + 1);
        for _ in 0..effort.min(EVICTIONS_PER_STEP_MAX) {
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

    /// Runs incremental cleanup and sends pending broadcasts at the end of a turn.
    pub(crate) fn end_turn(&mut self, core: &mut Core) {
        if self.freeing {
            self.freeing = self.table.free_step(FREED_PER_TURN);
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

    /// Sends the accumulated invalidations to clients in broadcast mode.
    pub(crate) fn broadcast(&mut self, core: &mut Core) {
        if !self.prefixes.is_pending() {
            return;
        }
        let behind = behind_effects(core);
        for (clients, keys) in self.prefixes.take_changes() {
            let all = changed_by_others(&keys, None);
            for id in clients {
                let tracking = core.conns.get(id).and_then(|c| c.tracking.as_ref());
                let has_own = tracking.is_some_and(|t| skips_own(core, t))
                    && keys.values().any(|by| *by == Some(id));
                let Some(c) = core.conns.get_mut(id) else {
                    continue;
                };
                let others = has_own.then(|| changed_by_others(&keys, Some(id)));
                if c.forwarding.is_some() {
                    let foreign = keys.iter().filter(|(_, by)| !has_own || **by != Some(id));
                    foreign.for_each(|(key, _)| c.note_stale(Some(key)));
                }
                if let Some(keys) = others.as_ref().unwrap_or(&all) {
                    send_invalidation(core, id, Keys::Several(keys), behind);
                }
            }
        }
    }
}

/// Whether a client's own changes are left out. A proxy uses [`Caching::invalidate_own`] for them.
fn skips_own(core: &Core, tracking: &ClientTracking) -> bool {
    tracking.noloop || core.settings.is_proxy
}

/// Encodes the changed keys, except those changed by the client `not`. Returns `None` if no key
/// remains.
fn changed_by_others(keys: &table::Changed, not: Option<ConnId>) -> Option<Text<'static>> {
    let others = keys.iter().filter(|(_, by)| not.is_none() || **by != not);
    let others: Vec<&[u8]> = others.map(|(key, _)| &**key).collect();
    (!others.is_empty()).then(|| encode_keys(&others))
}
