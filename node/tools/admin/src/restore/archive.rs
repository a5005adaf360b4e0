//! Turns a point in an archive into RDB data. Every object that is used is verified on the way.
//!
//! Temporary files have no name, so an interrupted restore leaves nothing behind.

use super::filter::Filter;
use super::inventory::describe_slots;
use super::options::Input;
use super::point::{Backups, Log, Plan, Point};
use super::selection::Selection;
use super::source::Source;
use super::{is_due, migrations};
use crate::common::archive::{foreign_files, open_after};
use crate::common::screen::{Screen, counted};
use holdfast_archive::{Archive, Location, format_time};
use holdfast_engine::catalog::Kind;
use holdfast_executor::persist::provenance::SLOTS_FIELD;
use holdfast_feed::Position;
use holdfast_ids::SlotRanges;
use holdfast_replay::{
    Base, Cut, Error, History, Key, Output, RdbOutput, Records, Summary, Workspace,
};
use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Read, Write};
use std::time::Instant;

/// The memory for the keys of one partition, and the threads that compute further partitions. With
/// buffers, downloads and the allocator's free memory, the process stays below 200 MB.
const MEMORY_BYTES: usize = 20 << 20;
const THREADS: usize = 2;
/// With a larger partition, the process may exceed that limit.
const ALARM_BYTES: usize = 5 * MEMORY_BYTES;

/// A flush this shortly before `--until` may be the one that the user meant to exclude.
const RECENT_FLUSH_MS: u64 = 300_000;

/// The logs of a healthy archive end within this time of each other.
const STALL_MS: u64 = 5000;

/// The number of keys between two reads of the clock.
const PROGRESS_KEYS: u64 = 1024;

/// Opens the archive, and calls `then` with the plan for the requested point. With `--damaged`, a
/// call that fails to read a backup is repeated for the next one that includes the point. An
/// inexact result is the last resort.
pub fn with_plan<T>(
    location: &Location,
    input: &Input,
    mut then: impl FnMut(&Plan<'_>) -> Result<T, String>,
) -> Result<T, String> {
    if let Some(text) = foreign_files(location) {
        Screen::new().line(&format!("Warning: {text}."));
    }
    let mut is_inexact = false;
    let result = try_backups(location, input, |plan| {
        then(&plan).inspect_err(|_| is_inexact |= plan.is_inexact.get())
    });
    if result.is_ok() || !(is_inexact && input.damaged) {
        return result;
    }
    try_backups(location, input, |plan| {
        then(&Plan {
            may_be_inexact: true,
            ..plan
        })
    })
}

fn try_backups<T>(
    location: &Location,
    input: &Input,
    mut then: impl FnMut(Plan<'_>) -> Result<T, String>,
) -> Result<T, String> {
    let mut backups = Backups::new(match input.point {
        Point::Until(time_ms) => open_after(location, time_ms)?,
        Point::Latest | Point::Before(_) => Archive::open(location).map_err(|e| e.to_string())?,
    });
    loop {
        let error = match plan(&backups, input).and_then(&mut then) {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if !backups.fall_back(&input.point) {
            return Err(match backups.alternative() {
                Some(it) => format!("{error}.\nThe newest other backup covers {}", it.range()),
                None => error,
            });
        }
        if !input.damaged {
            return Err(format!(
                "{error}.\nAnother backup may include the requested point, so first try --damaged"
            ));
        }
        Screen::new().line(&format!("Warning: {error}.\nTrying another backup."));
    }
}

fn plan<'a>(backups: &'a Backups, input: &Input) -> Result<Plan<'a>, String> {
    let mut plan = Plan::new(backups, &input.point).map_err(|e| e.to_string())?;
    for (log, cut) in plan.shards.iter_mut().filter(|_| input.damaged) {
        for fault in log.skip_damaged(*cut) {
            Screen::new().line(&format!("Warning: {fault}. Using an older snapshot."));
        }
    }
    Ok(plan)
}

/// Returns temporary RDB files with the planned data.
pub fn select(
    location: &Location,
    plan: &Plan<'_>,
    input: &Input,
    screen: &mut Screen,
) -> Result<Selection, String> {
    let mut selection = Selection::default();
    if plan.is_plain {
        for (log, _) in &plan.shards {
            let name = location.describe(&log.chain.snapshots[0].object.name);
            screen.progress(&format!("Downloading {name}"));
            let mut file = temporary_file(input)?;
            let mut snapshot = log.snapshot(0).map_err(|e| e.to_string())?;
            let dir = input.temp_dir.display();
            io::copy(&mut snapshot, &mut file)
                .map_err(|e| format!("cannot copy a snapshot to {dir}: {e}"))?;
            selection
                .sources
                .push(Source::from_file(file, name.as_ref())?);
        }
    } else {
        let mut file = temporary_file(input)?;
        (_, selection.missing) = replay(plan, input, &mut file, screen)?;
        selection
            .sources
            .push(Source::from_file(file, location.to_string().as_ref())?);
    }
    Ok(selection)
}

/// Replays the logs, and writes the selected data to `file`. Returns the number of keys, and
/// what is missing.
pub fn replay(
    plan: &Plan<'_>,
    input: &Input,
    file: &mut dyn Write,
    screen: &mut Screen,
) -> Result<(u64, Vec<String>), String> {
    announce(plan, &input.point, screen);
    let workspace = Workspace::new(
        temporary_file(input)?,
        MEMORY_BYTES,
        holdfast_os::memory::thread_balance,
    )
    .with_threads(THREADS)
    .with_alarm(ALARM_BYTES, warn_of_memory);
    let mut fields = vec![("ctime", (plan.time_ms / 1000).to_string())];
    fields.extend(
        plan.is_cluster
            .then(|| (SLOTS_FIELD, SlotRanges::all().to_string())),
    );
    let started = Instant::now();
    let progress = &Progress(RefCell::new((&mut *screen, started)));
    let logs: Vec<_> = plan
        .shards
        .iter()
        .map(|(log, cut)| (Watched { log, progress }, *cut))
        .collect();
    let shards: Vec<_> = logs
        .iter()
        .map(|(log, cut)| (log as &dyn History, *cut))
        .collect();
    let mut output = Selected {
        rdb: RdbOutput::new(file, &fields),
        filter: &input.filter,
        progress,
        seen: 0,
        written: 0,
    };
    let result = holdfast_replay::restore(
        &shards,
        plan.is_cluster,
        plan.time_ms,
        &workspace,
        &mut output,
    );
    let Selected { rdb, written, .. } = output;
    let result = result.and_then(|summary| rdb.finish().map(|()| summary).map_err(Error::Output));
    let summary = result.map_err(|error| match error {
        Error::Scratch(_) | Error::Output(_) => format!(
            "{error}. Temporary files are in {}, and --temp-dir selects another directory",
            input.temp_dir.display()
        ),
        Error::Input(_) | Error::Lost { .. } | Error::Cut(_) | Error::Data(_) => error.to_string(),
    })?;
    let mut missing = migrations::check(&summary, plan, input, screen)?;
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
    report(&summary, &input.point, started, screen);
    let end_ms = plan
        .shards
        .iter()
        .filter(|(_, cut)| *cut != Cut::End)
        .map(|(log, _)| log.end_ms())
        .max();
    if let Some(end_ms) =
        end_ms.filter(|ms| input.point == Point::Latest && *ms > plan.time_ms + STALL_MS)
    {
        screen.line(&format!(
            "Warning: some logs continue until {}, but not for all slots. Their later writes are omitted.",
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
            Point::Latest | Point::Until(_) => String::new(),
        };
        screen.line(&format!(
            "Note: some shards include later writes, up to {last}.{hint}"
        ));
    }
    Ok((written, missing))
}

/// Prints the point that is being restored.
fn announce(plan: &Plan<'_>, point: &Point, screen: &mut Screen) {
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
                "Warning: {position} has no fourth field, so the writes of that log entry are \
                 included. If it comes from the list of 'holdfast log find', it was cut short."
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
        Point::Until(until_ms) => until_ms.abs_diff(*time_ms) <= RECENT_FLUSH_MS,
        // A position without its last part includes the whole entry.
        Point::Before(positions) => {
            (positions.iter()).all(|it| it.shard != flush.shard || it.index == flush.index)
        }
    });
    if let Some((position, time_ms)) = flushes.max_by_key(|it| it.1) {
        screen.line(&format!(
            "Note: this includes a FLUSHALL or FLUSHDB, or several, up to {} ({position}). If that \
             is unintended, 'holdfast log find' prints the restore that excludes it on all shards.",
            format_time(time_ms)
        ));
    }
    if summary.held_keys > 0 {
        screen.line(&format!(
            "Warning: skipped {} that a shard held in slots it did not own: {}",
            counted(summary.held_keys, "key"),
            describe_slots(&summary.held)
        ));
    }
}

/// Runs before the memory is used, in case the process is then killed.
fn warn_of_memory() {
    Screen::new().line(
        "Warning: this restore may need more than 200 MB of memory, for a large value or for values \
         that commands such as LMOVE keep combining.",
    );
}

fn temporary_file(input: &Input) -> Result<File, String> {
    tempfile::tempfile_in(&input.temp_dir).map_err(|error| {
        format!(
            "cannot create a temporary file in {}: {}. --temp-dir selects another directory",
            input.temp_dir.display(),
            error.kind()
        )
    })
}

/// The screen, and when it last showed progress.
struct Progress<'a>(RefCell<(&'a mut Screen, Instant)>);

impl Progress<'_> {
    fn show(&self, text: impl FnOnce() -> String) {
        let (screen, shown) = &mut *self.0.borrow_mut();
        if is_due(shown) {
            screen.progress(&text());
        }
    }
}

/// A log that shows how far it has been read.
struct Watched<'a, 's> {
    log: &'a Log<'a>,
    progress: &'a Progress<'s>,
}

impl History for Watched<'_, '_> {
    fn bases(&self) -> &[Base] {
        self.log.bases()
    }

    fn snapshot(&self, base: usize) -> Result<Box<dyn Read + '_>, Error> {
        self.progress
            .show(|| format!("Reading the snapshot of shard {}", self.log.chain.shard));
        self.log.snapshot(base)
    }

    fn records(&self, base: usize) -> Records<'_> {
        Box::new(self.log.records(base).inspect(|record| {
            if let Some(time_ms) = record.as_ref().ok().and_then(|it| it.time_ms) {
                self.progress
                    .show(|| format!("Reading the log at {}", format_time(time_ms)));
            }
        }))
    }

    fn end_ms(&self) -> u64 {
        self.log.end_ms()
    }
}

/// Writes what the filter selects.
struct Selected<'a, 's> {
    rdb: RdbOutput<'a>,
    filter: &'a Filter,
    progress: &'a Progress<'s>,
    seen: u64,
    written: u64,
}

impl Output for Selected<'_, '_> {
    fn definition(&mut self, kind: Kind, text: &[u8]) -> io::Result<()> {
        match self.filter.selects_definition(kind, text) {
            true => self.rdb.definition(kind, text),
            false => Ok(()),
        }
    }

    fn key(&mut self, key: Key<'_>) -> io::Result<()> {
        self.seen += 1;
        if self.seen.is_multiple_of(PROGRESS_KEYS) {
            self.progress
                .show(|| format!("Replaying: {} keys", self.seen));
        }
        if !self.filter.selects_key(key.db.into(), key.name) {
            return Ok(());
        }
        self.written += 1;
        self.rdb.key(key)
    }
}
