//! Plans and reports `holdfast restore --undo-flush`.

use super::point::{Backups, Log, Plan, server_at};
use crate::common::screen::{Screen, counted};
use holdfast_feed::Position;
use holdfast_replay::{Cut, Error, Flushed, Flushes, base_for, time_of};
use std::cell::Cell;
use std::collections::BTreeMap;

/// Groups sorted positions by the snapshot that precedes them. They may be in different backups.
pub fn plan<'a>(backups: &'a Backups, positions: &[Position]) -> Result<Plan<'a>, Error> {
    let catalog = backups.catalog();
    let mut groups = BTreeMap::new();
    for &position in positions {
        let log = log_with(backups, position)?;
        let snapshot = (log.chain.id, base_for(&log, Cut::Before(position))?);
        let (_, group) = groups.entry(snapshot).or_insert((log, Vec::new()));
        group.push(position);
    }
    let (mut shards, mut flushes, mut latest_ms) = (Vec::new(), Vec::new(), 0);
    for (log, positions) in groups.into_values() {
        let time_ms = time_of(&log, positions[positions.len() - 1])?;
        let time_ms = time_ms.unwrap_or(log.chain.end.time_ms);
        latest_ms = latest_ms.max(time_ms);
        shards.push((log, Cut::Before(positions[0])));
        flushes.push(Flushes {
            positions,
            is_cluster: catalog.is_cluster && server_at(catalog, time_ms).is_none(),
        });
    }
    Ok(Plan {
        shards,
        flushes,
        time_ms: latest_ms,
        is_cluster: catalog.is_cluster,
        is_plain: false,
        outside: None,
        may_be_inexact: false,
        is_inexact: Cell::default(),
    })
}

/// Returns the newest log with `position`. Its index is not enough, because a rebuilt shard reuses
/// indexes.
fn log_with(backups: &Backups, position: Position) -> Result<Log<'_>, Error> {
    let catalog = backups.catalog();
    let mut log = Log::new(
        backups,
        catalog.chain_with(&position).map_err(Error::input)?,
    );
    for older in catalog.chains_with(&position).skip(1) {
        match time_of(&log, position) {
            Err(Error::Cut(_)) => log = Log::new(backups, older),
            result => return result.map(|_| log),
        }
    }
    Ok(log)
}

pub fn report(flushed: &Flushed, screen: &mut Screen) {
    if flushed.superseded > 0 {
        screen.line(&format!(
            "Note: a key that was flushed repeatedly gets its latest value, which omits {}. To get \
             those, undo only the earlier flushes in a spare server.",
            counted(flushed.superseded, "earlier value")
        ));
    }
    super::report::warn_of_held(flushed.held_keys, &flushed.held, screen);
}
