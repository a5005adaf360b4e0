//! Describes the point that is restored from an archive, and checks the outcome of its replay.

use super::inventory::describe_slots;
use super::options::Input;
use super::point::{Plan, Point};
use super::{clocks, migrations};
use crate::common::screen::{Screen, counted};
use holdfast_archive::format_time;
use holdfast_feed::Position;
use holdfast_ids::SlotSet;
use holdfast_replay::{Cut, Summary};
use std::time::Instant;

/// A flush this shortly before `--until` may be the one that the user meant to exclude.
const RECENT_FLUSH_MS: u64 = 300_000;

/// The logs of a healthy archive end within this time of each other.
const STALL_MS: u64 = 5000;

/// Prints the outcome of a replay, and returns descriptions of the data that it lacks.
pub fn check(
    summary: &Summary,
    plan: &Plan<'_>,
    input: &Input,
    started: Instant,
    screen: &mut Screen,
) -> Result<Vec<String>, String> {
    let mut missing = clocks::check(summary, plan, input, screen)?;
    missing.extend(migrations::check(summary, plan, input, screen)?);
    let unowned = (!summary.unowned.is_empty()).then(|| describe_slots(&summary.unowned));
    if let Some(slots) = unowned.as_ref().filter(|_| !input.damaged) {
        let reason = match &plan.outside {
            Some(error) => error.to_string(),
            None => "They were moving or unassigned: choose another time".into(),
        };
        return Err(format!(
            "the archive lacks the slots {slots} at that point. {reason}. --damaged restores any \
             other slots"
        ));
    }
    missing
        .extend(unowned.map(|it| format!("the slots {it}, which the archive lacks at that point")));
    report(summary, &input.point, started, screen);
    let end_ms = plan
        .shards
        .iter()
        .filter(|(_, cut)| *cut != Cut::End)
        .map(|(log, _)| log.chain.end.time_ms)
        .max();
    if let Some(end_ms) =
        end_ms.filter(|ms| input.point == Point::Latest && *ms > plan.time_ms + STALL_MS)
    {
        screen.line(&format!(
            "Warning: some logs continue until {}, but not for all slots, or the shards' clocks \
             differ. Their later writes are omitted.",
            format_time(end_ms)
        ));
    }
    let last_ms = summary.shards.iter().map(|it| it.time_ms).max();
    if let Some(last_ms) = last_ms.filter(|ms| *ms > plan.time_ms) {
        let [time, last] = [plan.time_ms, last_ms].map(format_time);
        let hint = match input.point {
            Point::Latest if plan.outside.is_none() => {
                format!(" To exclude them, use --until {time}")
            }
            Point::Before(_) => " Each stops at its position.".into(),
            _ => String::new(),
        };
        screen.line(&format!(
            "Note: some shards include later writes, up to {last}.{hint}"
        ));
    }
    Ok(missing)
}

/// Prints the point that is being restored.
pub fn announce(plan: &Plan<'_>, point: &Point, screen: &mut Screen) {
    if let Point::Flushed(_) = point {
        return screen.line("Computing the flushed data");
    }
    screen.line(&format!(
        "Computing the data as of {}",
        format_time(plan.time_ms)
    ));
    let by_time = plan
        .shards
        .iter()
        .filter(|(_, cut)| matches!(cut, Cut::Time(_)));
    if let (Point::Before(_), count @ 1..) = (point, by_time.count()) {
        screen.line(&format!(
            "Note: that time applies to {} without a --before position.",
            counted(count as u64, "shard")
        ));
    }
    for (_, cut) in &plan.shards {
        if let Cut::Before(position) = cut
            && position.place == Position::END
        {
            screen.line(&format!(
                "Note: {position} has no fourth field, so the writes of that log entry are \
                 included. If you meant to exclude a write, copy its whole position from the table \
                 of 'holdfast log find'."
            ));
        }
    }
}

fn report(summary: &Summary, point: &Point, started: Instant, screen: &mut Screen) {
    screen.line(&format!(
        "Replayed {} on {} in {:.1} s",
        counted(summary.shards.iter().map(|it| it.writes).sum(), "write"),
        counted(summary.shards.len() as u64, "snapshot"),
        started.elapsed().as_secs_f64()
    ));
    let flushes = summary.shards.iter().filter_map(|it| it.last_flush);
    let flushes = flushes.filter(|(flush, time_ms)| match point {
        Point::Latest => true,
        Point::Flushed(_) => false,
        Point::Until(until_ms) => until_ms.abs_diff(*time_ms) <= RECENT_FLUSH_MS,
        // A position without its last part includes the whole entry.
        Point::Before(positions) => {
            (positions.iter()).all(|it| it.shard != flush.shard || it.index == flush.index)
        }
    });
    if let Some((position, time_ms)) = flushes.max_by_key(|it| it.1) {
        screen.line(&format!(
            "Note: this includes a FLUSHALL or FLUSHDB, or several, up to {} ({position}). If that \
             is unintended and not undone yet, 'holdfast log find' prints the undo.",
            format_time(time_ms)
        ));
    }
    warn_of_held(summary.held_keys, &summary.held, screen);
}

pub fn warn_of_held(keys: u64, slots: &SlotSet, screen: &mut Screen) {
    if keys > 0 {
        screen.line(&format!(
            "Warning: skipped {} that a shard held in slots it did not own: {}",
            counted(keys, "key"),
            describe_slots(slots)
        ));
    }
}
