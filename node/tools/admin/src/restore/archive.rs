//! Turns a point in an archive into RDB data. Every object that is used is verified on the way.
//!
//! Temporary files have no name, so an interrupted restore leaves nothing behind.

use super::filter::Filter;
use super::options::Input;
use super::point::{Backups, Log, Plan, Point};
use super::scratch::ScratchFile;
use super::selection::Selection;
use super::source::Source;
use super::{clocks, flushes, is_due, other_flushes, report};
use crate::common::archive::{foreign_files, open_after};
use crate::common::screen::Screen;
use holdfast_archive::{Location, format_time};
use holdfast_engine::catalog::Kind;
use holdfast_executor::persistence::rdb::aux_fields::SLOTS_FIELD;
use holdfast_ids::SlotRanges;
use holdfast_replay::{Base, Error, History, Key, Output, RdbOutput, Records, Workspace};
use holdfast_replay::{flushed_data, restore};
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
    let archive = match input.point {
        Point::Until(time_ms) => open_after(location, time_ms)?,
        _ => crate::common::archive::open(location)?,
    };
    if matches!(input.point, Point::Latest) && !archive.is_complete() && !input.damaged {
        return Err("the archive lacks its latest writes. --damaged restores the rest".into());
    }
    let mut backups = Backups::new(archive);
    backups
        .find_jumps(&input.point)
        .map_err(|e| e.to_string())?;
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
    clocks::check_plan(&plan, input)?;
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
        selection.missing.extend(lost_end(plan, input));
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
    report::announce(plan, &input.point, screen);
    let scratch = ScratchFile::new(temporary_file(input)?);
    let workspace = Workspace::new(scratch, MEMORY_BYTES, holdfast_heap::thread_balance)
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
        .map(|(log, _)| Watched { log, progress })
        .collect();
    let mut output = Selected {
        rdb: RdbOutput::new(file, &fields),
        filter: &input.filter,
        progress,
        seen: 0,
        written: 0,
    };
    let logs = logs.iter().map(|it| it as &dyn History);
    let explain = |error| match error {
        Error::Scratch(_) | Error::Output(_) => format!(
            "{error}. Temporary files are in {}, and --temp-dir selects another directory",
            input.temp_dir.display()
        ),
        Error::Input(_) | Error::Lost { .. } | Error::Cut(_) | Error::Data(_) => error.to_string(),
    };
    let (is_cluster, time_ms) = (plan.is_cluster, plan.time_ms);
    if let Point::Flushed(_) = input.point {
        let shards = Vec::from_iter(logs.zip(&plan.flushes));
        let selects = &|db: u16, key: &[u8]| input.filter.selects_key(db.into(), key);
        let flushed = flushed_data(&shards, selects, time_ms, &workspace, &mut output);
        let (flushed, keys) = output.finish(flushed).map_err(explain)?;
        flushes::report(&flushed, keys, screen);
        other_flushes::warn(plan, screen);
        return Ok((keys, Vec::new()));
    }
    let shards = Vec::from_iter(logs.zip(plan.shards.iter().map(|(_, cut)| *cut)));
    let summary = restore(&shards, is_cluster, time_ms, &workspace, &mut output);
    let (summary, keys) = output.finish(summary).map_err(explain)?;
    let mut missing = report::check(&summary, plan, input, started, screen)?;
    missing.extend(lost_end(plan, input));
    Ok((keys, missing))
}

/// Describes what the latest state lacks if damage has cut a rebuilt catalog short.
fn lost_end(plan: &Plan<'_>, input: &Input) -> Option<String> {
    let (log, _) = plan.shards.first()?;
    (matches!(input.point, Point::Latest) && !log.archive().is_complete())
        .then(|| "the latest writes, which follow the damage in the archive".into())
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
}

/// Writes what the filter selects.
struct Selected<'a, 's> {
    rdb: RdbOutput<'a>,
    filter: &'a Filter,
    progress: &'a Progress<'s>,
    seen: u64,
    written: u64,
}

impl Selected<'_, '_> {
    /// Completes the file if the replay has succeeded. Also returns the number of keys.
    fn finish<T>(self, replayed: Result<T, Error>) -> Result<(T, u64), Error> {
        let outcome = (replayed?, self.written);
        self.rdb.finish().map(|()| outcome).map_err(Error::Output)
    }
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
