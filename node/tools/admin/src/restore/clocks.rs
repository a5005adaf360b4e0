//! Reports how wrong clocks affect a restore from an archive.

use super::options::Input;
use super::point::Plan;
use crate::common::age::{now_ms, span};
use crate::common::archive::AHEAD_MS_MAX;
use crate::common::screen::Screen;
use holdfast_archive::{Archive, Kind, format_time};
use holdfast_replay::Summary;
use std::collections::BTreeSet;

/// Refuses a time that does not select one position, or returns what `--damaged` accepts.
fn accept(doubt: &str, plan: &Plan<'_>, input: &Input) -> Result<String, String> {
    if input.damaged {
        return Ok(format!(
            "any earlier writes that have a later time, because {doubt}. Later writes may be \
             included"
        ));
    }
    let log = plan.shards.first();
    let choices = log.map_or(String::new(), |it| choices(it.0.archive(), plan.time_ms));
    Err(format!(
        "it is uncertain which writes precede that time: {doubt}.\n{choices}.\n\
         --damaged trusts the clock, and stops at a write with a later time"
    ))
}

/// Lists the positions that a time may mean. Shards with a steady clock have one, which is needed
/// because they would otherwise stop at the time of another shard's position.
pub fn choices(archive: &Archive, time_ms: u64) -> String {
    let catalog = archive.catalog();
    let backups = catalog.backups.iter().filter(|it| it.kind != Kind::Plain);
    let ids = BTreeSet::from_iter(backups.flat_map(|it| &it.chains));
    let mut lines = Vec::new();
    for chain in ids.into_iter().filter_map(|id| catalog.chain(*id)) {
        match archive.candidates(chain, time_ms) {
            Ok(found) => lines.extend(found.iter().map(|it| {
                let time = format_time(it.time_ms);
                format!("    --before {}    # last change at {time}\n", it.position)
            })),
            Err(error) => lines.push(format!("    # shard {}: {error}\n", chain.shard)),
        }
    }
    let heading = match lines.is_empty() {
        true => "",
        false => "The candidates, in the order of each shard's log:\n",
    };
    format!(
        "{heading}{}Pass one position per shard to --before, or choose another time. \
         'holdfast log find' lists the writes",
        lines.concat()
    )
}

/// Fails before the replay if [`check`] would.
pub fn check_plan(plan: &Plan<'_>, input: &Input) -> Result<(), String> {
    plan.doubt
        .iter()
        .try_for_each(|it| accept(it, plan, input).map(drop))
}

/// Returns descriptions of the writes that the result may lack.
pub fn check(
    summary: &Summary,
    plan: &Plan<'_>,
    input: &Input,
    screen: &mut Screen,
) -> Result<Vec<String>, String> {
    let doubt = plan
        .doubt
        .clone()
        .or_else(|| future_write(summary, plan, now_ms()));
    if let Some(doubt) = doubt {
        return Ok(vec![accept(&doubt, plan, input)?]);
    }
    for (log, _) in plan.shards.iter().filter(|_| plan.is_cut_by_time()) {
        let timeline = &log.chain.timeline;
        if let Some(skew_ms) = timeline.skew_ms(plan.time_ms) {
            screen.line(&format!(
                "Warning: the clock of shard {} differed from the archiver's by up to {} at that \
                 time. If it was the wrong one, the restored point is off by as much.",
                log.chain.shard,
                span(skew_ms.div_ceil(1000))
            ));
        }
        if let Some(shift_ms) = timeline.later_shift_ms(plan.time_ms) {
            screen.line(&format!(
                "Warning: the clock of shard {} has since been set {} by {}. If that was a \
                 correction, the restored point is as much too {}.",
                log.chain.shard,
                if shift_ms < 0 { "back" } else { "forward" },
                span(shift_ms.unsigned_abs().div_ceil(1000)),
                if shift_ms < 0 { "early" } else { "late" },
            ));
        }
    }
    Ok(Vec::new())
}

/// Detects a clock that is still ahead, which the times in its log need not show.
fn future_write(summary: &Summary, plan: &Plan<'_>, now_ms: u64) -> Option<String> {
    let latest_ms = now_ms + AHEAD_MS_MAX;
    let mut shards = summary.shards.iter().filter(|_| plan.time_ms <= latest_ms);
    shards.find_map(|it| {
        let next_ms = it.next_ms.filter(|ms| *ms > latest_ms)?;
        // A recorded jump from the past to that time already has its own range of refused times.
        let chains = plan.shards.iter().map(|(log, _)| log.chain);
        let own = chains.filter(|chain| chain.shard == it.position.shard);
        let mut jumps = own.flat_map(|chain| chain.timeline.jumps());
        if jumps.any(|jump| jump.is_in_doubt(next_ms) && jump.is_in_doubt(latest_ms)) {
            return None;
        }
        Some(format!(
            "the next write of shard {} has the time {}, which this machine's clock has not reached",
            it.position.shard,
            format_time(next_ms)
        ))
    })
}
