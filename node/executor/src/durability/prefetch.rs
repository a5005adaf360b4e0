//! Reads the cold values that committed entries need, and holds entries back while memory is full.

use crate::core::Core;
use holdfast_engine::repair::is_lost;
use holdfast_engine::tier::{ColdKey, Pin, ReadError};
use holdfast_raft_log::Committed;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// No further entry is prefetched once the earlier ones need this much.
const AHEAD_BYTES_MAX: u64 = 4 << 20;

/// The cold values of one entry.
struct Needs {
    index: u64,
    keys: Vec<ColdKey>,
    bytes: u64,
    _pin: Pin,
}

/// The needs of the next entries, in log order.
#[derive(Default)]
pub(crate) struct Prefetch {
    entries: VecDeque<Needs>,
    bytes: u64,
    waiter: Option<oneshot::Sender<()>>,
}

impl Prefetch {
    /// Returns whether the first of `entries` must wait. Otherwise it must be applied in this turn.
    pub fn must_wait(&mut self, core: &mut Core, entries: &VecDeque<Committed>) -> bool {
        let is_tiered = core.tier.is_active() || core.engine.has_cold();
        let journal = core.shard.journal.quorum().filter(|_| is_tiered);
        // This node's own entries are already in memory.
        if journal.is_none_or(|it| it.replica().pending_len() > 0) {
            *self = Prefetch::default();
            return false;
        }
        if self.entries.front().map(|it| it.index) != entries.front().map(|it| it.index) {
            *self = Prefetch::default();
        }
        if !core.awaits_spilling() {
            self.look_ahead(core, entries);
        } else if self.entries.is_empty() {
            // Prefetched entries proceed, because their values cannot spill until then.
            return entries.front().is_some_and(|it| it.payload.is_some());
        }
        let Some(first) = self.entries.front_mut() else {
            return false;
        };
        while let Some(key) = first.keys.last() {
            if !is_settled(core, key) {
                return true;
            }
            first.keys.pop();
        }
        self.bytes -= first.bytes;
        self.entries.pop_front();
        false
    }

    /// Returns a channel that closes when the waiting entry can be applied. A failed read leaves it
    /// open, so that retries are paced.
    pub fn subscribe(&mut self) -> oneshot::Receiver<()> {
        let (waiter, ready) = oneshot::channel();
        self.waiter = Some(waiter);
        ready
    }

    /// Called in each turn, after values have been fetched and spilled.
    pub fn wake_if_ready(&mut self, core: &Core) {
        self.waiter.take_if(|_| match self.entries.front_mut() {
            Some(Needs { keys, .. }) => {
                let has_arrived = |it: &mut ColdKey| core.engine.cold_key(it.db, &it.key).is_none();
                while keys.pop_if(has_arrived).is_some() {}
                keys.is_empty()
            }
            None => !core.awaits_spilling(),
        });
    }

    fn look_ahead(&mut self, core: &mut Core, entries: &VecDeque<Committed>) {
        let journal = core.shard.journal.quorum();
        let (Some(journal), Some(store)) = (journal, core.tier.store_mut()) else {
            return;
        };
        while core.engine.has_cold()
            && self.bytes < AHEAD_BYTES_MAX
            && let Some(entry) = entries.get(self.entries.len())
            && let Some(effects) = journal.replica().preview(entry, self.entries.is_empty())
        {
            let (pin, mut keys) = (Pin::default(), Vec::new());
            let bytes =
                (core.engine).cold_needs_of_effects(&effects, &mut 0, Some(&pin), &mut keys);
            keys.retain(|it| !is_lost(&it.cold));
            for key in &keys {
                store.fetch(key.clone());
            }
            self.bytes += bytes;
            self.entries.push_back(Needs {
                index: entry.index,
                keys,
                bytes,
                _pin: pin,
            });
        }
        store.submit();
    }
}

/// Returns whether a value is in memory or damaged. A read that may yet succeed is repeated here,
/// because an entry cannot wait once it has begun.
fn is_settled(core: &mut Core, key: &ColdKey) -> bool {
    let Some(store) = core.tier.store_mut() else {
        return true;
    };
    let Some(current) = core.engine.cold_key(key.db, &key.key) else {
        return true;
    };
    if store.is_fetching(&current.cold) {
        return false;
    }
    let loaded = core.engine.load_cold(key.db, &key.key);
    if !loaded.is_err_and(|it| matches!(it.error, ReadError::Unavailable(_))) {
        return true;
    }
    store.fetch(current);
    false
}
