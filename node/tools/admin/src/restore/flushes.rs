//! Plans and reports `holdfast restore --undo-flush`.

use super::point::{Backups, Log, Plan, server_at};
use crate::common::screen::{Screen, counted};
use holdfast_feed::{Position, Record};
use holdfast_replay::{Cut, Error, Flushed, Flushes, History, base_for, time_of};
use std::collections::BTreeMap;

/// Groups sorted positions by the snapshot that precedes them, and by cluster mode. They may be in
/// different backups.
pub fn plan<'a>(backups: &'a Backups, positions: &[Position]) -> Result<Plan<'a>, Error> {
    let catalog = backups.catalog();
    let (mut groups, mut intact) = (BTreeMap::new(), BTreeMap::new());
    for &position in positions {
        let log = log_with(backups, position, &mut intact)?;
        let base = base_for(&log, Cut::Before(position))?;
        let was_server = |time_ms| server_at(catalog, time_ms).is_some();
        let precedes_cluster = was_server(log.bases()[base].time_ms)
            && time_of_flush(&log, position)?.is_none_or(was_server);
        let key = (log.chain.id, base, catalog.is_cluster && !precedes_cluster);
        let (_, group) = groups.entry(key).or_insert((log, Vec::new()));
        group.push(position);
    }
    let mut plan = Plan {
        is_cluster: catalog.is_cluster,
        ..Plan::default()
    };
    for ((.., is_cluster), (log, positions)) in groups {
        let time_ms = time_of_flush(&log, positions[positions.len() - 1])?;
        plan.time_ms = plan.time_ms.max(time_ms.unwrap_or(log.chain.end.time_ms));
        let first_ms = match positions[..] {
            [first, _, ..] if is_cluster => time_of_flush(&log, first)?,
            _ => None,
        };
        let times_ms = first_ms.into_iter().chain(time_ms);
        plan.flush_times_ms
            .extend(times_ms.map(|ms| (log.chain.shard, ms)));
        plan.shards.push((log, Cut::Before(positions[0])));
        plan.flushes.push(Flushes {
            positions,
            is_cluster,
        });
    }
    Ok(plan)
}

/// Returns the newest log that can be read up to `position`, preferably from its nearest snapshot.
/// `intact` caches the checks of snapshots, by chain and base.
fn log_with<'a>(
    backups: &'a Backups,
    position: Position,
    intact: &mut BTreeMap<(u64, usize), bool>,
) -> Result<Log<'a>, Error> {
    let catalog = backups.catalog();
    let newest = catalog.chain_with(&position).map_err(Error::input)?;
    let mut readable = None;
    if catalog.chains_with(&position).count() > 1 {
        let logs = catalog
            .chains_with(&position)
            .map(|it| Log::new(backups, it));
        // This also compares the tag, because a rebuilt shard reuses indexes.
        for log in logs.filter(|it| time_of(it, position).is_ok()) {
            let base = base_for(&log, Cut::Before(position))?;
            let mut is_intact = |base| {
                *intact
                    .entry((log.chain.id, base))
                    .or_insert_with(|| log.verify(base).is_ok())
            };
            if is_intact(base) {
                return Ok(log);
            }
            // `--damaged` would start from the newest intact snapshot.
            if let Some(older) = (0..base).rfind(|it| readable.is_none() && is_intact(*it)) {
                let is_end =
                    |it: &Result<Record, _>| !matches!(it, Ok(it) if it.index < position.index);
                let is_reached = matches!(log.records(older).find(is_end), Some(Ok(_)));
                readable = is_reached.then_some(log);
            }
        }
    }
    Ok(readable.unwrap_or_else(|| Log::new(backups, newest)))
}

fn time_of_flush(log: &Log<'_>, position: Position) -> Result<Option<u64>, Error> {
    time_of(log, position).map_err(|error| match error {
        Error::Lost { fault, .. } => Error::Lost {
            fault,
            advice: format!(
                "The flush at {position} needs it. 'holdfast log find' with --damaged shows what can \
                 be restored"
            ),
        },
        other => other,
    })
}

pub fn report(flushed: &Flushed, keys: u64, screen: &mut Screen) {
    if keys == 0 {
        screen.line(
            "Note: these flushes deleted none of the selected keys. An earlier flush may have.",
        );
    }
    if flushed.superseded > 0 {
        screen.line(&format!(
            "Note: a key that was flushed repeatedly gets its latest value, which omits {}. To get \
             those, undo only the earlier flushes in a spare server.",
            counted(flushed.superseded, "earlier value")
        ));
    }
    super::report::warn_of_held(flushed.held_keys, &flushed.held, screen);
}
