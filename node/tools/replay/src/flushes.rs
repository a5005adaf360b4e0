//! Computes the data that particular flushes deleted.
//!
//! A flush affects one shard, so its log alone determines what was deleted. Unlike a
//! [`restore`](crate::restore), this needs no common point in the shards' logs.

use crate::evaluate::Evaluator;
use crate::shard::Shard;
use crate::spool::Spool;
use crate::{Cut, Effect, Error, History, Output, Workspace, base_for, each_effect};
use holdfast_engine::catalog::{Kind, Scoped};
use holdfast_engine::key_slot;
use holdfast_feed::{Body, Position};
use holdfast_ids::SlotSet;
use std::collections::BTreeMap;

/// Flushes of one shard that are replayed from the same snapshot.
#[derive(Clone, Debug)]
pub struct Flushes {
    /// In ascending order, and not empty.
    pub positions: Vec<Position>,
    pub is_cluster: bool,
}

/// The outcome of [`flushed_data`].
#[derive(Clone, Debug, Default)]
pub struct Flushed {
    /// The number of omitted values, whose keys a later flush deleted again.
    pub superseded: u64,
    /// See [`Summary::held_keys`](crate::Summary::held_keys).
    pub held_keys: u64,
    pub held: SlotSet,
}

/// Selects keys by their database and name.
pub type Selector<'a> = &'a dyn Fn(u16, &[u8]) -> bool;

/// Outputs the search definitions and the selected keys that the flushes deleted. If several
/// deleted the same key or definition, the latest one's is used.
///
/// `now_ms` is the Unix time for state that effects do not determine.
///
/// # Errors
/// A history cannot be replayed, or has no `FLUSHALL` or `FLUSHDB` at one of its positions.
pub fn flushed_data(
    input: &[(&dyn History, &Flushes)],
    selects: Selector<'_>,
    now_ms: u64,
    workspace: &Workspace,
    output: &mut dyn Output,
) -> Result<Flushed, Error> {
    let evaluator = |is_cluster| Evaluator { is_cluster, now_ms };
    let mut collector = Collector {
        workspace,
        selects,
        keys: Vec::new(),
        previous: None,
        definitions: BTreeMap::new(),
        outcome: Flushed::default(),
    };
    for (history, flushes) in input {
        collector.read(*history, flushes, evaluator(flushes.is_cluster))?;
    }
    for (_, text) in collector.definitions.values() {
        let written = output.definition(Kind::Search, text);
        written.map_err(Error::Output)?;
    }
    collector.keys.sort_by_key(|(time_ms, _)| *time_ms);
    let mut all = Spool::new(workspace);
    for (_, keys) in collector.keys {
        all.append(keys)?;
    }
    collector.outcome.superseded = all.totals.keyed;
    evaluator(false).evaluate(vec![all], &mut |key| {
        collector.outcome.superseded -= 1;
        output.key(key).map_err(Error::Output)
    })?;
    Ok(collector.outcome)
}

struct Collector<'w> {
    workspace: &'w Workspace,
    selects: Selector<'w>,
    /// The time and the keys of each flush.
    keys: Vec<(u64, Spool<'w>)>,
    /// The position and the time of the last one.
    previous: Option<(Position, u64)>,
    /// The time of the flush and the text, by name.
    definitions: BTreeMap<Vec<u8>, (u64, Vec<u8>)>,
    outcome: Flushed,
}

impl<'w> Collector<'w> {
    fn read(
        &mut self,
        history: &dyn History,
        flushes: &Flushes,
        evaluator: Evaluator,
    ) -> Result<(), Error> {
        let mut pending = &flushes.positions[..];
        let base = base_for(history, Cut::Before(pending[0]))?;
        let start = history.bases()[base].position;
        let mut shard = Shard::read(history, Cut::Before(start), evaluator, self.workspace)?;
        let previous = self
            .previous
            .filter(|(it, _)| it.shard == start.shard && *it < pending[0]);
        let (mut records, mut time_ms) = (history.records(base), previous.map_or(0, |it| it.1));
        while let Some(next) = pending.first() {
            let record = records.next().transpose()?;
            let Some(record) = record.filter(|it| it.index <= next.index) else {
                return Err(Error::Cut(format!(
                    "the log has no FLUSHALL or FLUSHDB at the position {next}. Copy the whole \
                     position from 'holdfast log find'"
                )));
            };
            match &record.body {
                Body::Effects(effects) if record.index == next.index => {
                    // Commit times can decrease, but a shard's flushes must keep their order.
                    time_ms = time_ms.max(record.time_ms.unwrap_or(shard.reached.time_ms));
                    each_effect(effects, |effect| {
                        let position = record.end(start.shard).at(effect.place);
                        if effect.is_flush() && pending.first() == Some(&position) {
                            pending = &pending[1..];
                            self.previous = Some((position, time_ms));
                            self.collect(&mut shard, effect, time_ms, flushes.is_cluster)?;
                        }
                        shard.replay.apply(effect)
                    })?;
                }
                _ => shard.add(&record, None)?,
            }
        }
        Ok(())
    }

    /// Takes what `flush` is about to delete.
    fn collect(
        &mut self,
        shard: &mut Shard<'w>,
        flush: Effect<'_>,
        time_ms: u64,
        is_cluster: bool,
    ) -> Result<(), Error> {
        let db = flush.is("flushdb").then_some(flush.db);
        for (name, text) in shard.replay.catalog().of(Kind::Search).with_prefix(b"") {
            if Scoped::parse(text).is_some_and(|it| db.is_none_or(|db| db == it.db))
                && self.definitions.get(name).is_none_or(|it| it.0 <= time_ms)
            {
                self.definitions.insert(name.into(), (time_ms, text.into()));
            }
        }
        let (held, hidden) = match is_cluster {
            true => (shard.holdings.held(), shard.holdings.state.hidden()),
            false => Default::default(),
        };
        let mut keys = Spool::new(self.workspace);
        shard.replay.take_keys(db, &mut |key| {
            match key_slot(key.name) {
                _ if !(self.selects)(key.db, key.name) => {}
                slot if held.contains(slot) => {
                    self.outcome.held_keys += 1;
                    self.outcome.held.insert(slot);
                }
                // The flush aborted this import, so its source still has the key.
                slot if hidden.contains(slot) => {}
                _ => keys.push_key(key)?,
            }
            Ok(())
        })?;
        keys.flush()?;
        self.keys.push((time_ms, keys));
        Ok(())
    }
}
