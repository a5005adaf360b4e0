//! Combines the replays of all shards into one data set.
//!
//! A slot that is migrating key by key (an *open* slot) has keys on two shards. They are merged,
//! and the source's copy wins, as it does for clients. Keys that neither shard has at its cut are
//! [in transit](crate::transit).

use crate::evaluate::Evaluator;
use crate::owners::{self, Holdings, Origin, is_importing};
use crate::shard::{SKEW_MS_MAX, Shard};
use crate::spool::Spool;
use crate::transit::{Party, Transit};
use crate::{Cut, Error, History, Output, Reached, Workspace, each_effect};
use holdfast_engine::catalog::Kind;
use holdfast_engine::key_slot;
use holdfast_feed::{Body, Position};
use holdfast_ids::{SLOTS, ShardId, SlotSet};
use std::collections::{BTreeMap, BTreeSet};

/// The outcome of [`restore`].
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// How far each shard was replayed, in the order of the input.
    pub shards: Vec<Reached>,
    /// The slots that no shard is known to have had. Their keys, if any, are missing.
    pub unowned: SlotSet,
    /// The slots that have several owners at the cuts, or none. At most one owner's keys are used.
    pub moved: SlotSet,
    /// A fault in an earlier part of a log, which may hide a later owner of the `moved` slots.
    pub untraced: Option<String>,
    /// The shards whose logs could not be read back to the earliest cut. They may hide a key-by-key
    /// migration that began and was aborted between the cuts.
    pub unseen: Vec<ShardId>,
    /// The slots that were migrating key by key at or between the cuts.
    pub open: SlotSet,
    /// The `open` slots that their source had not marked as migrating.
    pub unmarked: SlotSet,
    /// The slots that were migrating key by key to a shard that is not in the input. The keys that
    /// had already moved are missing.
    pub without_target: SlotSet,
    /// The slots from which `MIGRATE` had sent keys that no shard's log shows arriving.
    pub undelivered: SlotSet,
    /// The fault that ended the search for keys in transit. The `open` slots may then be inexact.
    pub unread: Option<String>,
    /// The number of omitted keys that shards retained from slots they no longer owned, and
    /// those slots.
    pub held_keys: u64,
    pub held: SlotSet,
    /// The number of imports after a cut that were included because they may have been in transit,
    /// and the key of one of them.
    pub unpaired: Option<(u64, Vec<u8>)>,
}

/// Outputs everything that one shard stored at `cut`, including the keys of hidden slots.
///
/// `now_ms` is the Unix time for state that effects do not determine.
pub fn replay_shard(
    (history, cut): (&dyn History, Cut),
    is_cluster: bool,
    now_ms: u64,
    workspace: &Workspace,
    output: &mut dyn Output,
) -> Result<Reached, Error> {
    let shard = Shard::read(history, cut, Evaluator { is_cluster, now_ms }, workspace)?;
    write_definitions([&shard].into_iter(), output)?;
    shard
        .replay
        .finish(&mut |key| output.key(key).map_err(Error::Output))?;
    Ok(shard.reached)
}

/// Outputs the data that clients saw when each shard was at its cut. If shards disagree about a
/// definition, the first one wins. `now_ms` is the time of the earliest cut.
pub fn restore(
    input: &[(&dyn History, Cut)],
    is_cluster: bool,
    now_ms: u64,
    workspace: &Workspace,
    output: &mut dyn Output,
) -> Result<Summary, Error> {
    let mut summary = Summary::default();
    if !is_cluster {
        let [shard] = input else {
            return Err(Error::input("a server must have exactly one log"));
        };
        summary
            .shards
            .push(replay_shard(*shard, false, now_ms, workspace, output)?);
        return Ok(summary);
    }
    let evaluator = Evaluator { is_cluster, now_ms };
    let read = |history, cut| Shard::read(history, cut, evaluator, workspace);
    let shards = input.iter().map(|(history, cut)| read(*history, *cut));
    let mut shards = shards.collect::<Result<Vec<_>, _>>()?;
    summary.shards = shards.iter().map(|it| it.reached).collect();

    let (mut origins, fault) = find_origins(input, &mut shards, now_ms);
    summary.untraced = fault.map(|it| it.fault());
    let late = shards.iter().filter(|it| it.holdings.since_ms > now_ms);
    let late = late.filter(|it| !it.holdings.state.owned().is_empty());
    summary.unseen = late.map(|it| it.reached.position.shard).collect();
    summary.unmarked = open_unmarked(&mut origins, &shards, now_ms);
    let origin_of = |slot: u16| origins[usize::from(slot)];
    summary.unowned = (0..SLOTS)
        .filter(|slot| origin_of(*slot).is_none())
        .collect();
    let owners = |slot| shards.iter().filter(move |it| it.holdings.state.owns(slot));
    summary.moved = (0..SLOTS).filter(|it| owners(*it).count() != 1).collect();
    let used: BTreeSet<_> = origins
        .iter()
        .flatten()
        .map(|it| (it.shard, it.before))
        .collect();
    // A shard without slots may have missed changes to the definitions.
    let serving = shards
        .iter()
        .enumerate()
        .filter(|(at, _)| used.iter().any(|it| it.0 == *at));
    write_definitions(serving.map(|(_, shard)| shard), output)?;

    let parties = shards.iter().enumerate().map(|(at, shard)| {
        let is_source =
            |&slot: &u16| origin_of(slot).is_some_and(|it| it.is_open && it.shard == at);
        Party {
            history: input[at].0,
            shard,
            sends: (0..SLOTS).filter(is_source).collect(),
            has_late_snapshot: input[at].0.bases()[shard.base].time_ms > now_ms,
            fault: Default::default(),
        }
    });
    let mut transit = Transit {
        paired: Spool::new(workspace),
        unpaired: Spool::new(workspace),
        summary: &mut summary,
    };
    transit.find(&Vec::from_iter(parties))?;
    // Within and between these, a later copy of a key replaces an earlier one.
    let (mut at_targets, mut at_sources) = (transit.unpaired, transit.paired);
    summary.without_target.subtract(&summary.unmarked);
    let mut finish = |shard: Shard<'_>, at: usize, before: Option<Position>| {
        let (held, state) = (shard.holdings.held(), &shard.holdings.state);
        shard.replay.finish(&mut |key| {
            let slot = key_slot(key.name);
            match origin_of(slot) {
                Some(it) if (it.shard, it.before) == (at, before) => match it.is_open {
                    true => at_sources.push_key(key)?,
                    false => output.key(key).map_err(Error::Output)?,
                },
                _ if before.is_some() => {}
                Some(it) if it.is_open && (state.owns(slot) || is_importing(state, slot)) => {
                    at_targets.push_key(key)?;
                }
                Some(it) if it.shard == at => {}
                _ if held.contains(slot) => {
                    summary.held_keys += 1;
                    summary.held.insert(slot);
                }
                _ => {}
            }
            Ok(())
        })
    };
    for (at, shard) in shards.into_iter().enumerate() {
        finish(shard, at, None)?;
    }
    for (at, before) in used {
        if let Some(record) = before {
            finish(read(input[at].0, Cut::Before(record.at(0)))?, at, before)?;
        }
    }
    at_targets.append(at_sources)?;
    evaluator.evaluate(vec![at_targets], &mut |key| {
        output.key(key).map_err(Error::Output)
    })?;
    Ok(summary)
}

/// Returns the origin of each slot, and any fault that limited the search.
fn find_origins(
    input: &[(&dyn History, Cut)],
    shards: &mut [Shard<'_>],
    now_ms: u64,
) -> (Vec<Option<Origin>>, Option<Error>) {
    let mut owned = SlotSet::new();
    shards
        .iter()
        .for_each(|it| owned.extend(it.holdings.state.owned()));
    let (mut fault, lacks_owner) = (None, owned != SlotSet::full());
    // Snapshots hide the moves of slots and keys, so read back to one that precedes all cuts.
    for ((history, _), shard) in input.iter().zip(&mut *shards) {
        if !lacks_owner && shard.holdings.since_ms <= now_ms {
            continue;
        }
        let start_ms = now_ms.saturating_sub(if lacks_owner { SKEW_MS_MAX } else { 0 });
        for base in (0..shard.base).rev() {
            match holdings_after(*history, base) {
                Ok(earlier) => shard.holdings.prepend(earlier),
                Err(error) => {
                    fault = lacks_owner.then_some(error);
                    break;
                }
            }
            if history.bases()[base].time_ms < start_ms {
                break;
            }
        }
    }
    let holdings: Vec<&Holdings> = shards.iter().map(|it| &it.holdings).collect();
    let origins = Vec::from_iter((0..SLOTS).map(|slot| owners::origin(&holdings, slot, now_ms)));
    (origins, fault)
}

/// Opens the slots that are migrating without a mark at their source, and returns them.
fn open_unmarked(
    origins: &mut [Option<Origin>],
    shards: &[Shard<'_>],
    earliest_ms: u64,
) -> SlotSet {
    let holdings = Vec::from_iter(shards.iter().map(|it| &it.holdings));
    let since_ms = earliest_ms.saturating_sub(SKEW_MS_MAX);
    let mut opened = SlotSet::new();
    for (slot, origin) in (0..SLOTS).zip(origins) {
        if let Some(origin) = origin.as_mut().filter(|it| !it.is_open)
            && owners::is_open_without_mark(&holdings, origin.shard, slot, since_ms)
        {
            origin.is_open = true;
            opened.insert(slot);
        }
    }
    opened
}

/// Reads the records between the snapshot `base` and the next one.
fn holdings_after(history: &dyn History, base: usize) -> Result<Holdings, Error> {
    let end = history.bases()[base + 1].position;
    let mut holdings = Holdings::new(&history.bases()[base], false);
    for record in history.records(base) {
        let record = record?;
        match &record.body {
            _ if record.index > end.index => break,
            Body::Slots(change) => {
                holdings.on_change(record.end(end.shard), record.time_ms.unwrap_or(0), change)
            }
            Body::Effects(effects) => each_effect(effects, |effect| {
                holdings.on_effect(effect, record.time_ms.unwrap_or(0));
                Ok(())
            })?,
        }
    }
    Ok(holdings)
}

fn write_definitions<'a>(
    shards: impl Iterator<Item = &'a Shard<'a>> + Clone,
    output: &mut dyn Output,
) -> Result<(), Error> {
    for kind in Kind::ALL {
        let mut texts = BTreeMap::new();
        for (name, text) in shards
            .clone()
            .flat_map(|it| it.replay.catalog().of(kind).with_prefix(b""))
        {
            texts.entry(name).or_insert(text);
        }
        for text in texts.values() {
            output.definition(kind, text).map_err(Error::Output)?;
        }
    }
    Ok(())
}
