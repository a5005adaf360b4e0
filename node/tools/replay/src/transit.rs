//! Finds the keys that are between two shards in a key-by-key migration.
//!
//! `MIGRATE` is logged as an *arrival* (`RESTORE-ASKING`) on one shard, and then as a *departure*
//! ([`migrated`]) on the other. Shards share no clock, so the departure can precede one shard's cut
//! while the arrival follows the other's. Such an arrival must be included. The two are paired by
//! the key, the fingerprint of its value and the direction, so no later value is included.
//!
//! Departures are unknown if they precede the snapshot, or if an older version logged them. An
//! arrival without a departure may then have been in transit, and is included as *unpaired*.

use crate::owners::is_importing;
use crate::shard::{SKEW_MS_MAX, Shard};
use crate::spool::{KeyHash, Spool, hash_of};
use crate::{Effect, Error, History, Key, Summary, each_effect};
use holdfast_engine::{ValueCodec, key_slot};
use holdfast_feed::migrated::{self, Fingerprint};
use holdfast_feed::{Body, Record, ShardSlots, SlotChange};
use holdfast_ids::{ShardId, SlotSet};
use holdfast_rdb::DumpCodec;
use holdfast_resp::parse_i64;
use std::cell::OnceCell;
use std::collections::BTreeMap;

/// The most departures that are kept in memory. More are divided among several [`Pass`]es.
const DEPARTURES_MAX: usize = if cfg!(test) { 2 } else { 300_000 };

/// A shard's part in the open slots.
pub(crate) struct Party<'a, 'w> {
    pub history: &'a dyn History,
    pub shard: &'a Shard<'w>,
    /// The open slots of which it is the source.
    pub sends: SlotSet,
    /// Whether its snapshot is later than another shard's cut, and can hide any departure since.
    pub has_late_snapshot: bool,
    /// Why its log could not be read far enough.
    pub fault: OnceCell<Error>,
}

/// The keys in transit.
pub(crate) struct Transit<'a, 'w> {
    /// These values are newer than any copy at the target.
    pub paired: Spool<'w>,
    /// These values apply only if neither shard has the key.
    pub unpaired: Spool<'w>,
    pub summary: &'a mut Summary,
}

impl Transit<'_, '_> {
    pub fn find(&mut self, parties: &[Party<'_, '_>]) -> Result<(), Error> {
        let latest_ms = parties.iter().map(|it| it.shard.reached.time_ms).max();
        // An arrival can be late by the skew, and its departure by as much again. Both are read up to
        // the same time, or the departure of a retry would claim an earlier arrival.
        let until_ms = latest_ms.unwrap_or(0).saturating_add(2 * SKEW_MS_MAX);
        let open: SlotSet = parties.iter().flat_map(|it| it.sends.iter()).collect();
        // The import of these slots may start after the cut of any shard.
        let unclaimed: SlotSet = open
            .iter()
            .filter(|slot| !parties.iter().any(|it| it.receives(*slot)))
            .collect();
        let involved = parties.iter().map(|party| {
            let state = &party.shard.holdings.state;
            let is_involved = |&it: &u16| {
                party.sends.contains(it) || unclaimed.contains(it) || is_importing(state, it)
            };
            (party, open.iter().filter(is_involved).collect::<SlotSet>())
        });
        let involved = Vec::from_iter(involved);
        self.summary.without_target = unclaimed;
        self.summary.open = open;
        let mut passes = vec![Pass::default()];
        while let Some(mut pass) = passes.pop() {
            for (party, slots) in involved.iter().filter(|it| !it.1.is_empty()) {
                pass.read_departures(party, slots.clone(), until_ms)?;
            }
            if pass.is_full() {
                passes.extend(pass.split());
                continue;
            }
            for (party, slots) in involved.iter().filter(|it| !it.1.is_empty()) {
                pass.read_arrivals(party, slots.clone(), until_ms, self)?;
            }
            // A shard that marks a slot need not be the one to which its keys went.
            let undelivered = pass.undelivered();
            for (party, searched) in &involved {
                let mut slots = undelivered.clone();
                slots.subtract(searched);
                if !slots.is_empty() {
                    pass.read_arrivals(party, slots, until_ms, self)?;
                }
            }
            self.summary.undelivered.extend(&pass.undelivered());
        }
        self.summary.unread = parties
            .iter()
            .find_map(|it| it.fault.get())
            .map(Error::fault);
        Ok(())
    }
}

impl Party<'_, '_> {
    /// Returns whether the shard is the target of an open slot at its cut.
    fn receives(&self, slot: u16) -> bool {
        let state = &self.shard.holdings.state;
        !self.sends.contains(slot) && (state.owns(slot) || is_importing(state, slot))
    }

    fn route_out(&self, slot: u16) -> Route {
        Route {
            slot,
            is_forward: self.sends.contains(slot),
        }
    }

    fn route_in(&self, slot: u16) -> Route {
        Route {
            slot,
            is_forward: !self.sends.contains(slot),
        }
    }

    /// Returns whether the slot's migration may have begun in `state`.
    fn has_begun(&self, state: &ShardSlots, slot: u16) -> bool {
        match self.sends.contains(slot) {
            true => state.migrating(slot).is_some() || !state.owns(slot),
            false => is_importing(state, slot),
        }
    }

    fn is_after_cut(&self, record: &Record, place: u32) -> bool {
        let cut = self.shard.reached.position;
        (record.index, place) >= (cut.index, cut.place)
    }

    /// Returns the records from the snapshot to the cut, and on to `until_ms` or a fault.
    fn records(&self, until_ms: u64) -> impl Iterator<Item = Record> {
        let is_late = move |it: &Record| self.is_after_cut(it, 0) && it.time_ms > Some(until_ms);
        let records = self.history.records(self.shard.base);
        records
            .map_while(|it| it.map_err(|error| self.fault.set(error)).ok())
            .take_while(move |it| !is_late(it))
    }
}

/// Keys move forward from a slot's source to its target, or back when an operator reverts that.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    slot: u16,
    is_forward: bool,
}

/// One value of a key that `MIGRATE` has sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Transfer {
    route: Route,
    key: KeyHash,
    fingerprint: Fingerprint,
}

/// Where an effect is logged.
#[derive(Clone, Copy)]
struct Logged {
    shard: ShardId,
    db: u16,
    /// The log index, and the place in its record.
    at: (u64, u32),
}

impl Logged {
    fn new(party: &Party<'_, '_>, record: &Record, db: u16, place: u32) -> Logged {
        let (shard, at) = (party.shard.reached.position.shard, (record.index, place));
        Logged { shard, db, at }
    }

    /// Returns whether `other` is later in the same database of the same shard.
    fn precedes(self, other: Logged) -> bool {
        (self.shard, self.db) == (other.shard, other.db) && self.at < other.at
    }
}

/// A value can depart repeatedly if a migration is aborted and retried.
#[derive(Default)]
struct Departures {
    /// The time of the last one before the cut.
    before_cut_ms: Option<u64>,
    /// Where it is logged.
    away_since: Option<Logged>,
    /// The transfer that has sent the key back since, before the cut.
    returned_by: Option<Transfer>,
    /// The number of those after the cut that have not been paired.
    after_cut: u32,
    has_arrived: bool,
}

/// Pairs the transfers whose hashes end with the `bits` lowest bits of `suffix`.
#[derive(Default)]
struct Pass {
    bits: u32,
    suffix: u64,
    departures: BTreeMap<Transfer, Departures>,
    /// For each route with unknown departures, the latest possible time of their arrivals.
    unknown_ms: BTreeMap<Route, u64>,
    /// For each route, the time up to which the receiver's snapshot and log cover its departures.
    delivered_ms: BTreeMap<Route, u64>,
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

    fn read_departures(
        &mut self,
        party: &Party<'_, '_>,
        mut open: SlotSet,
        until_ms: u64,
    ) -> Result<(), Error> {
        let base = &party.history.bases()[party.shard.base];
        let mut state = base.slots.clone();
        let begun = open
            .iter()
            .filter(|it| party.has_late_snapshot || party.has_begun(&state, *it));
        let arrived_ms = base.time_ms.saturating_add(SKEW_MS_MAX);
        self.unknown_ms
            .extend(begun.map(|it| (party.route_out(it), arrived_ms)));
        for record in party.records(until_ms) {
            match &record.body {
                _ if self.is_full() || open.is_empty() => break,
                Body::Slots(change) if party.is_after_cut(&record, 0) => close(&mut open, change),
                Body::Slots(change) => {
                    // The target of an aborted migration may show no trace of it.
                    for (slot, _) in state.all_migrating() {
                        if change.state.migrating(slot).is_none() && change.state.owns(slot) {
                            self.note_delivered(party.route_out(slot), record.time_ms.unwrap_or(0));
                        }
                    }
                    state = change.state.clone();
                    // Forget the departures of the slot's earlier migrations.
                    let gained = change.gained.iter().filter(|it| party.sends.contains(*it));
                    let lost = change.lost.iter().filter(|it| !party.sends.contains(*it));
                    let renewed: SlotSet =
                        gained.chain(lost).filter(|it| open.contains(*it)).collect();
                    if !renewed.is_empty() {
                        let is_kept = |it: Route| {
                            !renewed.contains(it.slot) || it != party.route_out(it.slot)
                        };
                        self.unknown_ms.retain(|it, _| is_kept(*it));
                        self.departures.retain(|it, _| is_kept(it.route));
                    }
                }
                // Versions that log no commit time do not log departures either.
                Body::Effects(_) if record.time_ms.is_none() => {
                    let slots = state.all_migrating().filter(|it| open.contains(it.0));
                    self.unknown_ms
                        .extend(slots.map(|it| (party.route_out(it.0), u64::MAX)));
                }
                Body::Effects(effects) => {
                    each_departure(party, effects, |transfer, db, place| {
                        if open.contains(transfer.route.slot) && self.includes(&transfer) {
                            let departures = self.departures.entry(transfer).or_default();
                            match party.is_after_cut(&record, place) {
                                true => departures.after_cut += 1,
                                false => {
                                    departures.before_cut_ms = record.time_ms;
                                    departures.away_since =
                                        Some(Logged::new(party, &record, db, place));
                                    departures.returned_by = None;
                                }
                            }
                        }
                    })?;
                    self.note_returns(party, &record, effects)?;
                }
            }
        }
        Ok(())
    }

    /// A key that has returned before the cut is not in transit, even if it is sent again later.
    fn note_returns(
        &mut self,
        party: &Party<'_, '_>,
        record: &Record,
        effects: &[u8],
    ) -> Result<(), Error> {
        if self.departures.is_empty() {
            return Ok(());
        }
        each_effect(effects, |effect| {
            if !party.is_after_cut(record, effect.place)
                && let Some(back) = arrival(party, record, effect)
            {
                let (route, key) = (party.route_out(back.route.slot), back.key);
                let first = Transfer {
                    route,
                    key,
                    fingerprint: Fingerprint::default(),
                };
                let returned = Logged::new(party, record, effect.db, effect.place);
                let all = self.departures.range_mut(first..);
                for (_, it) in all.take_while(|(it, _)| (it.route, it.key) == (route, key)) {
                    if it.away_since.is_some_and(|at| at.precedes(returned)) {
                        it.returned_by = Some(back);
                    }
                }
            }
            Ok(())
        })
    }

    fn read_arrivals(
        &mut self,
        party: &Party<'_, '_>,
        mut open: SlotSet,
        until_ms: u64,
        transit: &mut Transit<'_, '_>,
    ) -> Result<(), Error> {
        let base = &party.history.bases()[party.shard.base];
        for slot in open.iter() {
            // Only the snapshot of a shard that takes part in the migration can hide arrivals.
            let takes_part = party.sends.contains(slot)
                || party.receives(slot)
                || party.has_begun(&base.slots, slot);
            let hidden_ms = if takes_part { base.time_ms } else { 0 };
            self.note_delivered(party.route_in(slot), hidden_ms);
        }
        for record in party.records(until_ms) {
            match &record.body {
                _ if open.is_empty() => break,
                Body::Slots(change) if party.is_after_cut(&record, 0) => {
                    close(&mut open, change);
                    let slots = change.state.all_importing().map(|(slot, _)| slot);
                    let slots = slots.filter(|it| open.contains(*it) && !party.sends.contains(*it));
                    transit.summary.without_target.subtract(&slots.collect());
                }
                Body::Slots(_) => {}
                Body::Effects(effects) => each_effect(effects, |effect| {
                    let Some(transfer) = arrival(party, &record, effect)
                        .filter(|it| open.contains(it.route.slot) && self.includes(it))
                    else {
                        return Ok(());
                    };
                    self.note_arrived(&transfer);
                    match party.is_after_cut(&record, effect.place) {
                        true => self.pair(&transfer, record.time_ms, effect, transit),
                        false => Ok(()),
                    }
                })?,
            }
        }
        Ok(())
    }

    /// Includes an arrival after the cut if it was in transit. An earlier arrival of the same value
    /// does not rule that out, because `MIGRATE` can deliver a key and fail to delete it.
    fn pair(
        &mut self,
        transfer: &Transfer,
        time_ms: Option<u64>,
        effect: Effect<'_>,
        transit: &mut Transit<'_, '_>,
    ) -> Result<(), Error> {
        let unknown_ms = self.unknown_ms.get(&transfer.route);
        // A copy that was sent back leaves the key where it is.
        let back = self.departures.get(transfer).and_then(|it| it.returned_by);
        let has_returned = back.is_some_and(|it| self.departures.contains_key(&it));
        match self.departures.get_mut(transfer) {
            Some(it) if it.after_cut > 0 => it.after_cut -= 1,
            Some(it) if it.before_cut_ms.is_some() && !has_returned => {
                store(effect, &mut transit.paired)?
            }
            None if unknown_ms.is_some_and(|it| time_ms <= Some(*it)) => {
                let first = || (0, effect.argv[1].to_vec());
                transit.summary.unpaired.get_or_insert_with(first).0 += 1;
                store(effect, &mut transit.unpaired)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn note_arrived(&mut self, transfer: &Transfer) {
        if let Some(departures) = self.departures.get_mut(transfer) {
            departures.has_arrived = true;
            // Keys arrive in the order in which they depart, so all earlier ones have arrived too.
            let time_ms = departures.before_cut_ms.unwrap_or(u64::MAX);
            self.note_delivered(transfer.route, time_ms.saturating_sub(1));
        }
    }

    fn note_delivered(&mut self, route: Route, time_ms: u64) {
        let delivered_ms = self.delivered_ms.entry(route).or_default();
        *delivered_ms = time_ms.max(*delivered_ms);
    }

    /// Returns the slots with departures whose arrivals follow the end of the receiver's log.
    fn undelivered(&self) -> SlotSet {
        let missing = self.departures.iter().filter(|(transfer, it)| {
            let delivered_ms = self.delivered_ms.get(&transfer.route);
            !it.has_arrived && delivered_ms.is_some_and(|ms| it.before_cut_ms > Some(*ms))
        });
        missing.map(|(transfer, _)| transfer.route.slot).collect()
    }
}

/// Removes the slots whose migration ends. Their later transfers belong to another one.
fn close(open: &mut SlotSet, change: &SlotChange) {
    open.remove_all(&change.lost);
    open.remove_all(&change.gained);
}

/// Calls `each` with every departure in a record's effects, and its database and place.
fn each_departure(
    party: &Party<'_, '_>,
    effects: &[u8],
    mut each: impl FnMut(Transfer, u16, u32),
) -> Result<(), Error> {
    let mut deleted = Vec::new();
    each_effect(effects, |effect| {
        let fingerprints = migrated::parse(effect.argv).unwrap_or_default();
        for ((db, slot, key), &fingerprint) in deleted.drain(..).zip(fingerprints) {
            let route = party.route_out(slot);
            let transfer = Transfer {
                route,
                key,
                fingerprint,
            };
            each(transfer, db, effect.place);
        }
        if effect.is("del") {
            deleted.extend(
                effect.argv[1..]
                    .iter()
                    .map(|it| (effect.db, key_slot(it), hash_of(it))),
            );
        }
        Ok(())
    })
}

fn arrival(party: &Party<'_, '_>, record: &Record, effect: Effect<'_>) -> Option<Transfer> {
    let (name, payload) = effect.restored()?;
    // Versions that log no commit time use `RESTORE` for a key that expires.
    (effect.is("restore-asking") || record.time_ms.is_none()).then(|| Transfer {
        route: party.route_in(key_slot(name)),
        key: hash_of(name),
        fingerprint: migrated::fingerprint(effect.db, payload),
    })
}

/// Adds the key of an arrival.
fn store(effect: Effect<'_>, spool: &mut Spool<'_>) -> Result<(), Error> {
    let value = DumpCodec::default().load_applied(effect.argv[3], &|| usize::MAX);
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
