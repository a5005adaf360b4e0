//! Finds the keys that are between two shards in a key-by-key migration.
//!
//! `MIGRATE` is logged as an *arrival* (`RESTORE-ASKING`) at the target, and then as a *departure*
//! ([`migrated`]) at the source. Shards share no clock, so the departure can precede the source's
//! cut while the arrival follows the target's. Such an arrival must be included. The two are paired
//! by the key and the checksum of its value, so no later value is included.
//!
//! Departures are unknown if they precede the source's snapshot, or if an older version logged them.
//! An arrival without a departure may then have been in transit, and is included as *unpaired*.

use crate::owners::is_importing;
use crate::shard::{SKEW_MS_MAX, Shard};
use crate::spool::{KeyHash, Spool, hash_of};
use crate::{Effect, Error, History, Key, each_effect};
use holdfast_engine::{ValueCodec, key_slot};
use holdfast_feed::migrated::{self, Checksum};
use holdfast_feed::{Body, Record};
use holdfast_ids::SlotSet;
use holdfast_rdb::DumpCodec;
use holdfast_resp::parse_i64;
use std::collections::{BTreeMap, BTreeSet};

/// The number of departures per pass over the logs, which bounds their memory to about 30 MB.
const DEPARTURES_MAX: usize = if cfg!(test) { 2 } else { 300_000 };

/// A shard's part in the open slots.
pub(crate) struct Party<'a, 'w> {
    pub history: &'a dyn History,
    pub shard: &'a Shard<'w>,
    /// The open slots of which it is the source.
    pub sends: SlotSet,
}

/// The keys in transit.
pub(crate) struct Transit<'w> {
    /// These values are newer than any copy at the target.
    pub paired: Spool<'w>,
    /// These values apply only if neither shard has the key.
    pub unpaired: Spool<'w>,
    /// The name of the first key in `unpaired`.
    pub first_unpaired: Option<Vec<u8>>,
}

impl Transit<'_> {
    /// Adds the keys in transit. Returns the open slots that no shard was importing.
    pub fn find(&mut self, parties: &[Party<'_, '_>]) -> Result<SlotSet, Error> {
        let latest_ms = parties.iter().map(|it| it.shard.reached.time_ms).max();
        let until_ms = latest_ms.unwrap_or(0).saturating_add(SKEW_MS_MAX);
        let open: SlotSet = parties.iter().flat_map(|it| it.sends.iter()).collect();
        // The import of these slots may start after the cut of any shard.
        let unclaimed: SlotSet = open
            .iter()
            .filter(|slot| !parties.iter().any(|it| it.receives(*slot)))
            .collect();
        let mut without_target = unclaimed.clone();
        let mut passes = vec![Pass::default()];
        while let Some(mut pass) = passes.pop() {
            for source in parties.iter().filter(|it| !it.sends.is_empty()) {
                pass.read_source(source, until_ms.saturating_add(SKEW_MS_MAX))?;
            }
            if pass.is_full() {
                passes.extend(pass.split());
                continue;
            }
            for target in parties {
                let is_expected = |&slot: &u16| unclaimed.contains(slot) || target.receives(slot);
                let mut slots: SlotSet = open.iter().filter(is_expected).collect();
                slots.subtract(&target.sends);
                slots.subtract(target.shard.holdings.state.owned());
                if !slots.is_empty() {
                    without_target.subtract(&pass.read_target(target, slots, until_ms, self)?);
                }
            }
        }
        Ok(without_target)
    }
}

impl Party<'_, '_> {
    /// Returns whether the shard is the target of an open slot at its cut.
    fn receives(&self, slot: u16) -> bool {
        let state = &self.shard.holdings.state;
        !self.sends.contains(slot) && (state.owns(slot) || is_importing(state, slot))
    }

    fn is_after_cut(&self, record: &Record, place: u32) -> bool {
        let cut = self.shard.reached.position;
        (record.index, place) >= (cut.index, cut.place)
    }

    /// Returns the records from the snapshot to the cut, and on to `until_ms`.
    fn records(&self, until_ms: u64) -> impl Iterator<Item = Result<Record, Error>> {
        let is_late = move |it: &Record| self.is_after_cut(it, 0) && it.time_ms > Some(until_ms);
        let records = self.history.records(self.shard.base);
        records
            .take_while(move |it| !it.as_ref().is_ok_and(is_late))
            .map(|it| it.map_err(look_ahead_failed))
    }
}

/// One value of a key that `MIGRATE` has sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Transfer {
    slot: u16,
    db: u16,
    key: KeyHash,
    checksum: Checksum,
}

/// A value can depart repeatedly if a migration is aborted and retried.
#[derive(Default)]
struct Departures {
    is_before_cut: bool,
    /// The number of those after the cut that have not been paired.
    after_cut: u32,
}

/// Pairs the transfers whose hashes end with the `bits` lowest bits of `suffix`.
#[derive(Default)]
struct Pass {
    bits: u32,
    suffix: u64,
    departures: BTreeMap<Transfer, Departures>,
    /// For each slot with unknown departures, the latest possible time of their arrivals.
    unknown_ms: BTreeMap<u16, u64>,
}

impl Pass {
    fn includes(&self, transfer: &Transfer) -> bool {
        (u64::from_le_bytes(transfer.key) ^ self.suffix).trailing_zeros() >= self.bits
    }

    fn is_full(&self) -> bool {
        self.departures.len() > DEPARTURES_MAX && self.bits < u64::BITS
    }

    fn split(self) -> [Pass; 2] {
        [0, 1].map(|bit| Pass {
            bits: self.bits + 1,
            suffix: self.suffix | bit << self.bits,
            ..Pass::default()
        })
    }

    fn read_source(&mut self, source: &Party<'_, '_>, until_ms: u64) -> Result<(), Error> {
        let (base, open) = (&source.history.bases()[source.shard.base], &source.sends);
        let mut state = base.slots.clone();
        let started = open
            .iter()
            .filter(|&it| state.migrating(it).is_some() || !state.owns(it));
        let arrived_ms = base.time_ms.saturating_add(SKEW_MS_MAX);
        self.unknown_ms.extend(started.map(|it| (it, arrived_ms)));
        let mut remaining = open.clone();
        for record in source.records(until_ms) {
            let record = record?;
            match &record.body {
                _ if self.is_full() || remaining.is_empty() => break,
                // A slot that returns later belongs to another migration.
                Body::Slots(change) if source.is_after_cut(&record, 0) => {
                    remaining.remove_all(&change.lost);
                    remaining.remove_all(&change.gained);
                }
                Body::Slots(change) => {
                    state = change.state.clone();
                    if change.gained.iter().any(|it| open.contains(it)) {
                        let is_kept = |slot| !(open.contains(slot) && change.gained.contains(slot));
                        self.unknown_ms.retain(|slot, _| is_kept(*slot));
                        self.departures.retain(|it, _| is_kept(it.slot));
                    }
                }
                // Versions that log no commit time do not log departures either.
                Body::Effects(_) if record.time_ms.is_none() => {
                    let slots = state.all_migrating().filter(|it| open.contains(it.0));
                    self.unknown_ms.extend(slots.map(|it| (it.0, u64::MAX)));
                }
                Body::Effects(effects) => each_departure(effects, |transfer, place| {
                    if remaining.contains(transfer.slot) && self.includes(&transfer) {
                        let departures = self.departures.entry(transfer).or_default();
                        match source.is_after_cut(&record, place) {
                            true => departures.after_cut += 1,
                            false => departures.is_before_cut = true,
                        }
                    }
                })?,
            }
        }
        Ok(())
    }

    /// Adds the keys in transit to the `open` slots of a shard. Returns the slots that it imports
    /// after its cut.
    fn read_target(
        &mut self,
        target: &Party<'_, '_>,
        mut open: SlotSet,
        until_ms: u64,
        transit: &mut Transit<'_>,
    ) -> Result<SlotSet, Error> {
        let mut imported = SlotSet::new();
        // The departures that arrived before the cut, in an import that is still running there.
        let mut arrived = BTreeMap::<u16, BTreeSet<Transfer>>::new();
        for record in target.records(until_ms) {
            let record = record?;
            match &record.body {
                _ if open.is_empty() => break,
                Body::Slots(change) if target.is_after_cut(&record, 0) => {
                    open.remove_all(&change.gained);
                    let slots = change.state.all_importing().map(|(slot, _)| slot);
                    imported.extend(&slots.filter(|it| open.contains(*it)).collect());
                }
                Body::Slots(change) => arrived.retain(|slot, _| is_importing(&change.state, *slot)),
                Body::Effects(effects) => each_effect(effects, |effect| {
                    let Some(transfer) = arrival(&record, effect)
                        .filter(|it| open.contains(it.slot) && self.includes(it))
                    else {
                        return Ok(());
                    };
                    let arrived = arrived.entry(transfer.slot).or_default();
                    let unknown_ms = self.unknown_ms.get(&transfer.slot).copied();
                    match self.departures.get_mut(&transfer) {
                        found if !target.is_after_cut(&record, effect.place) => {
                            arrived.extend(found.map(|_| transfer));
                        }
                        Some(it) if it.after_cut > 0 => it.after_cut -= 1,
                        Some(it) if it.is_before_cut && arrived.insert(transfer) => {
                            store(effect, &mut transit.paired)?;
                        }
                        None if unknown_ms.is_some() && record.time_ms <= unknown_ms => {
                            let name = || effect.argv[1].to_vec();
                            transit.first_unpaired.get_or_insert_with(name);
                            store(effect, &mut transit.unpaired)?;
                        }
                        _ => {}
                    }
                    Ok(())
                })?,
            }
        }
        Ok(imported)
    }
}

/// Calls `each` with every departure in a record's effects, and its place.
fn each_departure(effects: &[u8], mut each: impl FnMut(Transfer, u32)) -> Result<(), Error> {
    let mut deleted = Vec::new();
    each_effect(effects, |effect| {
        let (db, checksums) = (effect.db, migrated::parse(effect.argv).unwrap_or_default());
        for ((slot, key), &checksum) in deleted.drain(..).zip(checksums) {
            each(
                Transfer {
                    slot,
                    db,
                    key,
                    checksum,
                },
                effect.place,
            );
        }
        if effect.is("del") {
            deleted.extend(
                effect.argv[1..]
                    .iter()
                    .map(|it| (key_slot(it), hash_of(it))),
            );
        }
        Ok(())
    })
}

fn arrival(record: &Record, effect: Effect<'_>) -> Option<Transfer> {
    let (name, payload) = effect.restored()?;
    // Versions that log no commit time use `RESTORE` for a key that expires.
    (effect.is("restore-asking") || record.time_ms.is_none()).then(|| Transfer {
        slot: key_slot(name),
        db: effect.db,
        key: hash_of(name),
        checksum: migrated::checksum_of(payload),
    })
}

fn look_ahead_failed(error: Error) -> Error {
    Error::Input(format!(
        "{error}. A slot was migrating key by key at the requested point, and any such point needs \
         up to two more minutes of the log"
    ))
}

/// Adds the key of an arrival.
fn store(effect: Effect<'_>, spool: &mut Spool<'_>) -> Result<(), Error> {
    let value = DumpCodec::default().load_applied(effect.argv[3]);
    let value = value.map_err(|error| Error::Data(format!("{error:?}")))?;
    // An effect's expiry is absolute, or 0 if there is none.
    let expiry = parse_i64(effect.argv[2]).filter(|at_ms| *at_ms > 0);
    spool.push_key(Key {
        db: effect.db,
        name: effect.argv[1],
        expire_at_ms: expiry.map(i64::unsigned_abs),
        value: value.as_ref(),
    })
}
