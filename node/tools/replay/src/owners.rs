//! Decides from which shard each slot is restored.
//!
//! Shards share no clock, so a slot that was moving may have two owners at their cuts, or none.
//!
//! - Among several owners, the greatest slot epoch wins. But a shard that is cut by position
//!   outranks those to which it later handed the slot, because their keys reflect the write that is
//!   being undone.
//! - Without an owner, the slot comes from its last owner, just before the loss. If that log does
//!   not reach back far enough, it comes from a target that has received all keys.
//! - A loss counts only if the receiver's log reaches back to it, because the receiver may have
//!   changed the keys and handed the slot on. Without that shard, the loss must not precede the
//!   restored time.

use crate::{Base, Effect};
use holdfast_engine::key_slot;
use holdfast_feed::{Position, ShardSlots, SlotChange, migrated};
use holdfast_ids::{ShardId, SlotEpoch, SlotSet};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What one shard's history says about slots, up to its cut.
pub(crate) struct Holdings {
    pub state: Arc<ShardSlots>,
    is_cut_by_position: bool,
    /// The time from which the log was read.
    pub since_ms: u64,
    /// The slots that the shard has gained since then.
    gained: SlotSet,
    /// The latest loss of each slot.
    losses: BTreeMap<u16, Loss>,
    /// When the shard last aborted a key-by-key migration of each slot.
    aborts_ms: BTreeMap<u16, u64>,
    /// When `MIGRATE` last removed a key from each slot, since the shard gained it.
    departures_ms: BTreeMap<u16, u64>,
    /// The slot of the previous effect, if that was a `DEL`. One `MIGRATE` has only one slot.
    deleted_slot: Option<u16>,
}

#[derive(Clone, Copy)]
struct Loss {
    record: Position,
    time_ms: u64,
    receiver: Option<ShardId>,
    epoch: SlotEpoch,
    was_open: bool,
}

/// The place from which a slot's keys are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    /// If set, the shard is replayed only up to this slot record instead of its cut.
    pub before: Option<Position>,
    pub shard: usize,
    /// Whether the slot was migrating key by key, so that the target has some of its keys.
    pub is_open: bool,
}

impl Holdings {
    pub fn new(base: &Base, is_cut_by_position: bool) -> Holdings {
        Holdings {
            state: base.slots.clone(),
            since_ms: base.time_ms,
            is_cut_by_position,
            gained: SlotSet::new(),
            losses: BTreeMap::new(),
            aborts_ms: BTreeMap::new(),
            departures_ms: BTreeMap::new(),
            deleted_slot: None,
        }
    }

    pub fn on_change(&mut self, record: Position, time_ms: u64, change: &SlotChange) {
        let (before, after) = (&self.state, &change.state);
        for (slot, _) in before.all_migrating().chain(before.all_importing()) {
            let is_marked = after.migrating(slot).is_some() || is_importing(after, slot);
            if !is_marked && before.owns(slot) == after.owns(slot) {
                self.aborts_ms.insert(slot, time_ms);
            }
        }
        for slot in change.gained.iter() {
            self.gained.insert(slot);
            self.departures_ms.remove(&slot);
        }
        for slot in change.lost.iter() {
            let loss = Loss {
                record,
                time_ms,
                receiver: change.peer,
                epoch: self.state.epoch(slot),
                was_open: self.state.migrating(slot).is_some(),
            };
            self.losses.insert(slot, loss);
        }
        self.state = change.state.clone();
    }

    pub fn on_effect(&mut self, effect: Effect<'_>, time_ms: u64) {
        if let (Some(slot), Some(_)) = (self.deleted_slot, migrated::parse(effect.argv)) {
            self.departures_ms.insert(slot, time_ms);
        }
        let key = effect.argv.get(1).filter(|_| effect.is("del"));
        self.deleted_slot = key.map(|it| key_slot(it));
    }

    /// Adds the events from an earlier part of the same log.
    pub fn prepend(&mut self, mut earlier: Holdings) {
        self.since_ms = earlier.since_ms;
        earlier.losses.append(&mut self.losses);
        self.losses = earlier.losses;
        earlier.aborts_ms.append(&mut self.aborts_ms);
        self.aborts_ms = earlier.aborts_ms;
        earlier
            .departures_ms
            .retain(|slot, _| !self.gained.contains(*slot));
        self.gained.extend(&earlier.gained);
        earlier.departures_ms.append(&mut self.departures_ms);
        self.departures_ms = earlier.departures_ms;
    }

    /// Returns the slots whose keys the shard only retains for an operator to recover.
    pub fn held(&self) -> SlotSet {
        let mut held = self.state.foreign();
        self.state
            .aside()
            .values()
            .for_each(|it| held.insert_all(&it.slots));
        held
    }
}

/// Returns whether a shard is receiving the slot key by key.
pub(crate) fn is_importing(state: &ShardSlots, slot: u16) -> bool {
    state.importing(slot).is_some() || state.claims().values().any(|it| it.slots.contains(slot))
}

/// Returns whether keys may have left a slot's `source` although it does not mark the slot: the
/// operator has removed the mark, or never set it. Events since `since_ms` may lie between the cuts.
pub(crate) fn is_open_without_mark(
    shards: &[&Holdings],
    source: usize,
    slot: u16,
    since_ms: u64,
) -> bool {
    let departure_ms = shards[source].departures_ms.get(&slot);
    let aborts_ms = shards.iter().filter_map(|it| it.aborts_ms.get(&slot));
    let mut others = shards.iter().enumerate().filter(|(at, _)| *at != source);
    aborts_ms.chain(departure_ms).any(|ms| *ms >= since_ms)
        || others.any(|(_, it)| match it.state.owns(slot) {
            true => departure_ms.is_some(),
            false => is_importing(&it.state, slot),
        })
}

/// Returns the origin of a slot, or `None` if no shard is known to have its latest keys.
pub(crate) fn origin(shards: &[&Holdings], slot: u16, now_ms: u64) -> Option<Origin> {
    let owners = shards
        .iter()
        .enumerate()
        .filter(|(_, it)| it.state.owns(slot));
    let owner = owners.max_by_key(|(_, it)| {
        let SlotEpoch { taken, by, moves } = it.state.epoch(slot);
        (
            taken,
            by,
            it.is_cut_by_position.then_some(Reverse(moves)),
            moves,
        )
    });
    match owner {
        Some((shard, it)) => Some(Origin {
            before: None,
            shard,
            is_open: it.state.migrating(slot).is_some(),
        }),
        None => origin_in_transit(shards, slot, now_ms),
    }
}

fn origin_in_transit(shards: &[&Holdings], slot: u16, now_ms: u64) -> Option<Origin> {
    // Each trace of the slot has the epoch of its source. A trace without an origin still proves
    // that those with lower epochs are outdated. Among equal epochs, a loss ranks highest.
    let mut traces: Vec<(SlotEpoch, Option<Origin>)> = Vec::new();
    for (shard, Holdings { state, losses, .. }) in shards.iter().enumerate() {
        let at_cut = Some(Origin {
            before: None,
            shard,
            is_open: false,
        });
        let stagings = state.stagings().values();
        let stagings = stagings.map(|it| (&it.slots, &it.epochs, it.staged.and(at_cut)));
        let claims = state
            .claims()
            .values()
            .map(|it| (&it.slots, &it.epochs, at_cut));
        let handed_off = state
            .handed_off()
            .values()
            .map(|it| (&it.slots, &it.epochs, None));
        for (slots, epochs, origin) in stagings.chain(claims).chain(handed_off) {
            if slots.contains(slot) {
                traces.push((epochs.get(slot).unwrap_or_default(), origin));
            }
        }
        if let Some(loss) = losses.get(&slot) {
            let origin = Origin {
                before: Some(loss.record),
                shard,
                is_open: loss.was_open,
            };
            let is_latest = match shards
                .iter()
                .find(|it| Some(it.state.shard()) == loss.receiver)
            {
                Some(receiver) => receiver.since_ms <= loss.time_ms,
                None => loss.time_ms >= now_ms,
            };
            traces.push((loss.epoch, is_latest.then_some(origin)));
        }
    }
    traces.into_iter().max()?.1
}
