//! Finds the keys that are between two shards in a key-by-key migration.
//!
//! `MIGRATE` is logged as a `RESTORE` at the target and a deletion at the source. Shards share no
//! clock, so the deletion can precede the source's cut while the `RESTORE` follows the target's.
//! Such a `RESTORE` must be included. Records do not distinguish `MIGRATE` from a client's own
//! deletion or `RESTORE`, so a later write to a deleted key can be included too.

use crate::owners::is_importing;
use crate::shard::{SKEW_MS_MAX, Shard};
use crate::spool::{KeyHash, Spool, hash_of};
use crate::{Effect, Error, History, Key, each_effect};
use holdfast_engine::{ValueCodec, key_slot};
use holdfast_feed::Body;
use holdfast_ids::SlotSet;
use holdfast_rdb::DumpCodec;
use holdfast_resp::parse_i64;
use std::collections::{BTreeMap, BTreeSet};

/// Bounds the memory for departed keys to about 20 MB.
const DEPARTED_MAX: usize = 500_000;

/// A database and a key.
type KeyId = (u16, KeyHash);

#[derive(Default)]
pub(crate) struct Transit {
    /// The keys that sources deleted from migrating slots before their cuts.
    departed: BTreeSet<KeyId>,
    /// The slots for which `departed` may be incomplete. All their arrivals up to the given time
    /// count, so that no key is lost.
    uncertain_ms: BTreeMap<u16, u64>,
}

impl Transit {
    /// Reads a source's deletions in its `open` slots, up to its cut.
    pub fn add_departures(
        &mut self,
        history: &dyn History,
        shard: &Shard<'_>,
        open: &SlotSet,
    ) -> Result<(), Error> {
        if open.is_empty() {
            return Ok(());
        }
        let (base, cut) = (&history.bases()[shard.base], shard.reached.position);
        let mut state = base.slots.clone();
        // Deletions that precede the snapshot are unknown.
        let started = open
            .iter()
            .filter(|&it| state.migrating(it).is_some() || !state.owns(it));
        let until_ms = base.time_ms.saturating_add(SKEW_MS_MAX);
        self.uncertain_ms
            .extend(started.map(|slot| (slot, until_ms)));
        for record in history.records(shard.base) {
            let record = record?;
            match &record.body {
                _ if record.index > cut.index => break,
                Body::Slots(change) => {
                    state = change.state.clone();
                    self.uncertain_ms
                        .retain(|&it, _| !(open.contains(it) && change.gained.contains(it)));
                }
                Body::Effects(_) if state.all_migrating().next().is_none() => {}
                Body::Effects(effects) => each_effect(effects, |effect| {
                    let is_included = (record.index, effect.place) < (cut.index, cut.place);
                    if is_included && (effect.is("del") || effect.is("unlink")) {
                        self.add_deletion(effect, |slot| {
                            open.contains(slot) && state.migrating(slot).is_some()
                        });
                    }
                    Ok(())
                })?,
            }
        }
        Ok(())
    }

    fn add_deletion(&mut self, effect: Effect<'_>, is_open: impl Fn(u16) -> bool) {
        for name in effect.argv[1..].iter().filter(|it| is_open(key_slot(it))) {
            if self.departed.len() < DEPARTED_MAX {
                self.departed.insert((effect.db, hash_of(name)));
            } else {
                self.uncertain_ms.insert(key_slot(name), u64::MAX);
            }
        }
    }

    /// Adds the keys in transit that a shard imported into the `open` slots after its cut. Returns
    /// the slots that it was importing between its cut and `until_ms`.
    pub fn add_arrivals(
        &self,
        history: &dyn History,
        shard: &Shard<'_>,
        mut open: SlotSet,
        until_ms: u64,
        spool: &mut Spool<'_>,
    ) -> Result<SlotSet, Error> {
        let mut imported = SlotSet::new();
        open.subtract(shard.holdings.state.owned());
        if open.is_empty() {
            return Ok(imported);
        }
        let (cut, mut state) = (
            shard.reached.position,
            history.bases()[shard.base].slots.clone(),
        );
        // The departed keys that arrived before the cut, for each import that is running there.
        let mut arrived = BTreeMap::<u16, BTreeSet<KeyId>>::new();
        for record in history.records(shard.base) {
            let record = record.map_err(look_ahead_failed)?;
            let is_later = |place| (record.index, place) >= (cut.index, cut.place);
            match &record.body {
                _ if open.is_empty() || (is_later(0) && record.time_ms > Some(until_ms)) => break,
                Body::Slots(change) if is_later(0) => {
                    state = change.state.clone();
                    open.remove_all(&change.gained);
                    imported.extend(&state.all_importing().map(|(slot, _)| slot).collect());
                }
                Body::Slots(change) => {
                    state = change.state.clone();
                    arrived.retain(|slot, _| is_importing(&state, *slot));
                }
                Body::Effects(effects) => each_effect(effects, |effect| {
                    let Some((name, payload)) = effect.restored() else {
                        return Ok(());
                    };
                    let (slot, id) = (key_slot(name), (effect.db, hash_of(name)));
                    if !open.contains(slot) || !is_importing(&state, slot) {
                        return Ok(());
                    }
                    let (arrived, has_departed) = (
                        arrived.entry(slot).or_default(),
                        self.departed.contains(&id),
                    );
                    let is_uncertain = self
                        .uncertain_ms
                        .get(&slot)
                        .is_some_and(|ms| record.time_ms <= Some(*ms));
                    if !is_later(effect.place) {
                        arrived.extend(has_departed.then_some(id));
                    } else if (has_departed || is_uncertain) && !arrived.contains(&id) {
                        store(effect, name, payload, spool)?;
                    }
                    Ok(())
                })?,
            }
        }
        Ok(imported)
    }
}

fn look_ahead_failed(error: Error) -> Error {
    Error::Input(format!(
        "a slot was migrating key by key at that point, so the next minute of the log is needed too. \
         Choose a time before the migration, or a minute before any that this error names: {error}"
    ))
}

/// Adds the key of a `RESTORE`.
fn store(
    effect: Effect<'_>,
    name: &[u8],
    payload: &[u8],
    spool: &mut Spool<'_>,
) -> Result<(), Error> {
    let value = DumpCodec::default().load_applied(payload);
    let value = value.map_err(|error| Error::Data(format!("{error:?}")))?;
    // An effect's expiry is absolute, or 0 if there is none.
    let expiry = parse_i64(effect.argv[2]).filter(|at_ms| *at_ms > 0);
    spool.push_key(Key {
        db: effect.db,
        name,
        expire_at_ms: expiry.map(i64::unsigned_abs),
        value: value.as_ref(),
    })
}
