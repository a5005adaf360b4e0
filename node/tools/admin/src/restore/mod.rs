//! `holdfast restore`: loads the keys of RDB files into a running server or cluster. An
//! [archive] is first replayed into a temporary RDB file.
//!
//! One thread reads the files and encodes the keys. Several connections send them in pipelined
//! [batches](batch), so that a durable shard commits many at once. The memory for keys in flight is
//! bounded, except for a single large value.
//!
//! Before any change is made, the files are [selected](selection) and [scanned in full](inventory),
//! and the [primaries] are checked. Afterwards the primaries are checked for lost keys.

mod answer;
mod append_only;
mod archive;
mod batch;
mod clocks;
mod cluster_backup;
mod completeness;
mod definitions;
mod export;
mod filter;
mod flushes;
mod inventory;
mod limits;
mod migrations;
mod options;
mod other_flushes;
mod point;
mod pool;
mod primaries;
mod report;
mod scratch;
mod selection;
mod sender;
mod settings;
mod source;
mod tally;
mod trailer;

use crate::common::age::now_ms;
use crate::common::command_line::environment;
use crate::common::facts::{Facts, Role, Software};
use crate::common::peer::{Peer, PeerError, TIME_LIMIT};
use crate::common::screen::{Screen, bytes, counted};
use batch::{Aim, Arena, Batch, Entry};
use definitions::Definitions;
use holdfast_engine::ValueRef;
use holdfast_engine::catalog::Kind;
use holdfast_rdb::{DumpCodec, RdbVersion};
use inventory::Inventory;
use options::{Input, Options, Task};
use pool::Pool;
use primaries::Primaries;
use selection::Selection;
use sender::Destination;
use settings::{Saved, SettingsRestore, When};
use source::{Item, Key, Source};
use std::ffi::OsString;
use std::mem::take;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};
use tally::{SlotBytes, Tally};

pub use options::command;

/// Maximum bytes in flight, which a single large value may exceed.
const FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The default `proto-max-bulk-len`, assumed if the server does not report its own.
const ARGUMENT_BYTES_MAX: usize = 512 << 20;

/// Interval between progress updates on a terminal.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);

/// Runs the command with the arguments that follow `restore`.
///
/// The exit code is 0 if all of the files' data is in the server, 1 if some is missing, and 2 for a
/// usage error.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let missing = match options::parse(args, environment) {
        Ok(Task::Load(options)) => Restore::prepare(*options)
            .map_err(|reason| format!("{}. Nothing was restored", reason.trim_end_matches('.')))
            .and_then(Restore::run),
        Ok(Task::Export(export)) => export::run(&export),
        Err(error) => return holdfast_args::report(&error),
    };
    let outcome = missing.and_then(|missing| match missing.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "not all data in the files was restored. Missing:\n  {}",
            missing.join("\n  ")
        )),
    });
    holdfast_args::finish("restore", outcome)
}

/// Applies the filter to the files, scans them, and prints the warnings.
fn take_inventory(
    selection: &mut Selection,
    input: &Input,
    screen: &mut Screen,
) -> Result<Inventory, String> {
    for source in &mut selection.sources {
        source.filter = input.filter.clone();
    }
    let mut inventory = Inventory::take(selection, input.damaged, screen)?;
    inventory.missing.append(&mut selection.missing);
    for note in &selection.notes {
        screen.line(note);
    }
    if inventory.missing.is_empty() {
        input.filter.check_found(inventory.keys)?;
    }
    Ok(inventory)
}

struct Restore {
    options: Options,
    sources: Vec<Source>,
    inventory: Inventory,
    primaries: Primaries,
    is_cluster: bool,
    /// Whether expired keys are sent too, because an import source may yet extend their TTLs.
    sends_expired: bool,
    codec: DumpCodec,
    /// The largest payload that the server accepts.
    payload_bytes_max: usize,
    settings: Option<SettingsRestore>,
    screen: Screen,
}

impl Restore {
    /// Checks the files and the server without changing anything.
    fn prepare(mut options: Options) -> Result<Restore, String> {
        let (login, mut screen) = (&options.to.target, Screen::new());
        if let (Some(user), None, None) = (&login.user, &login.password, &login.password_file) {
            screen.line(&format!(
                "Warning: not logging in as '{user}', because --password is missing."
            ));
        }
        let input = &options.input;
        let (mut selection, mut saved) = (Selection::default(), Ok(None));
        if input.archive.is_none() {
            selection = selection::select(&input.files)?;
        }
        let mut peer = Peer::new(options.to.clone());
        let failed = |error: PeerError| {
            let text = format!("{}: {error}", options.to.place);
            match text.contains("NOAUTH") {
                true => format!("{text} Use --password or HOLDFAST_PASSWORD"),
                false => text,
            }
        };
        let facts = peer.facts_within(TIME_LIMIT).map_err(failed)?;
        options.to.target.has_answered = true;
        let codec = codec_for(&facts)?;
        let longest = peer.directive("proto-max-bulk-len").map_err(failed)?;
        let longest = longest.and_then(|bytes| bytes.parse().ok());

        // A replay can take minutes, so it starts only after the server has responded.
        if let Some(location) = &input.archive {
            selection = archive::with_plan(location, input, |plan| {
                if options.settings.is_some() {
                    saved = Saved::find(plan, &input.point);
                }
                archive::select(location, plan, input, &mut screen)
            })?;
        }
        let inventory = take_inventory(&mut selection, input, &mut screen)?;
        let mut primaries = Primaries::survey(
            &options.to,
            facts.is_clustered,
            inventory.slots(),
            &mut screen,
        )?;
        primaries.check_databases(&inventory.databases)?;
        let mut settings = None;
        if let Some(when) = options.settings {
            // The first connection may have been idle for the whole replay.
            let mut peer = Peer::new(peer.server());
            match SettingsRestore::plan(saved, &mut peer, &facts, when) {
                Ok(planned) => settings = Some(planned),
                Err(reason) if when == When::Always => return Err(reason),
                Err(reason) => screen.line(&format!(
                    "Note: users and settings are not restored: {reason}."
                )),
            }
        }
        let mut restore = Restore {
            options,
            sources: selection.sources,
            inventory,
            sends_expired: primaries.are_importing(&mut screen)?,
            primaries,
            is_cluster: facts.is_clustered,
            codec,
            payload_bytes_max: longest.unwrap_or(ARGUMENT_BYTES_MAX),
            settings,
            screen,
        };
        restore.check_memory()?;
        restore.confirm_overwriting()?;
        Ok(restore)
    }

    fn check_memory(&mut self) -> Result<(), String> {
        if self.options.ignore_maxmemory {
            return Ok(());
        }
        self.primaries.survey_replicas(&mut self.screen)?;
        if self.settings.as_ref().is_some_and(|it| it.sets_eviction()) {
            self.primaries.assume_eviction();
        }
        if self.primaries.check_memory(&self.inventory.memory).is_ok() {
            return Ok(());
        }
        // The files do not fit if every key is new. Find out which keys already exist, for example
        // after an interrupted restore, and check again without those, since they need no
        // additional memory.
        let (_, _, absent) = self.pass(Aim::Look)?;
        self.primaries.check_memory(&absent)
    }

    /// At a terminal, shows the keys that `--replace` would overwrite, and asks to confirm.
    fn confirm_overwriting(&mut self) -> Result<(), String> {
        let options = &self.options;
        if !options.replace || options.yes || options.dry_run || !self.screen.is_interactive() {
            return Ok(());
        }
        let (tally, ..) = self.pass(Aim::Look)?;
        if tally.kept == 0 {
            return Ok(());
        }
        let (place, keys) = (&self.options.to.place, counted(tally.kept, "existing key"));
        self.screen.line(&format!(
            "--replace overwrites {keys} at {place}, and discards the writes to them since the \
             backup:"
        ));
        list_existing(&tally, &mut self.screen);
        let answer = self.screen.prompt(&format!("Overwrite {keys}? [y/N]"));
        match answer.as_deref() {
            Some("y" | "yes") => Ok(()),
            _ => Err("not confirmed. --match selects keys, and --yes skips the question".into()),
        }
    }

    /// Performs the restore. Returns descriptions of the data that is missing from the server.
    fn run(mut self) -> Result<Vec<String>, String> {
        let aim = match (self.options.dry_run, self.options.replace) {
            (true, _) => Aim::Look,
            (false, true) => Aim::Replace,
            (false, false) => Aim::Keep,
        };
        let mut settings = self.settings.take();
        if let Some(settings) = settings.as_mut().filter(|_| aim != Aim::Look) {
            self.payload_bytes_max = settings.begin().unwrap_or(self.payload_bytes_max);
        }
        let started = Instant::now();
        let (tally, definitions, _) = self.pass(aim).map_err(|reason| match aim {
            Aim::Look => reason,
            Aim::Keep | Aim::Replace => format!("{reason}\nAnything restored so far remains."),
        })?;
        let mut missing = take(&mut self.inventory.missing);
        if aim != Aim::Look {
            let lost = self.verify(&definitions);
            missing.extend(lost.map_err(|e| format!("the result cannot be verified: {e}"))?);
        }
        let mut missing = self.report(tally, definitions, missing, started);
        if let Some(settings) = settings {
            let replicas = self.primaries.replicas();
            missing.extend(settings.finish(aim == Aim::Look, &replicas, &mut self.screen));
        }
        Ok(missing)
    }

    /// Returns user-facing descriptions of any data that the primaries lost during the restore.
    fn verify(&mut self, definitions: &Definitions) -> Result<Vec<String>, String> {
        let changes = self.primaries.changes(&mut self.screen)?;
        let mut lost = changes.evictions;
        if self.options.ignore_maxmemory {
            for text in lost.drain(..) {
                self.screen.line(&format!("Warning: {text}."));
            }
        }
        // Check again that all keys exist, but only if a primary restarted or was replaced. Doing
        // so in every case would report keys as lost that clients have legitimately deleted in the
        // meantime.
        if let Some(place) = changes.replaced.first() {
            let cause = format!("{place} restarted or was replaced. Run the command again");
            let mut counts = definitions.loaded.iter().chain(&definitions.kept);
            if changes.may_have_lost_writes && counts.any(|count| *count > 0) {
                lost.push(format!(
                    "possibly functions or search indexes, because {cause}"
                ));
            }
            match self.pass(Aim::Look)?.0.restored {
                0 if self.options.replace => {
                    lost.push(format!("possibly overwritten values, because {cause}"));
                }
                0 => {}
                absent => lost.push(format!("{}, because {cause}", counted(absent, "key"))),
            }
        }
        Ok(lost)
    }

    /// Sends every key in the files. [`Aim::Look`] also measures the absent keys.
    fn pass(&mut self, aim: Aim) -> Result<(Tally, Definitions, SlotBytes), String> {
        let to = Destination {
            target: self.options.to.target.clone(),
            aim,
            is_cluster: self.is_cluster,
            is_import_source: self.sends_expired,
        };
        let (started, mut definitions) = (Instant::now(), Definitions::default());
        let sources = take(&mut self.sources);
        let (tally, absent) = thread::scope(|scope| {
            let mut pool = Pool::start(scope, &to);
            for source in &sources {
                source.check_unchanged()?;
                self.send_file(source, &to, &mut pool, &mut definitions, started)?;
                source.check_unchanged()?;
            }
            Ok::<_, String>((take(&mut pool.tally), take(&mut pool.absent)))
        })?;
        self.sources = sources;
        if tally.keys() != self.inventory.keys {
            return Err(format!(
                "the files have changed since they were checked: they had {} keys, and now have {}",
                self.inventory.keys,
                tally.keys()
            ));
        }
        Ok((tally, definitions, absent))
    }

    /// Sends the contents of one file and waits until every key has a final reply.
    fn send_file(
        &mut self,
        source: &Source,
        to: &Destination,
        pool: &mut Pool,
        definitions: &mut Definitions,
        started: Instant,
    ) -> Result<(), String> {
        let (screen, mut shown, keys) = (&mut self.screen, Instant::now(), self.inventory.keys);
        let mut show = |tally: &Tally, delay: Option<&str>| {
            if is_due(&mut shown) {
                screen.progress(&progress(tally, keys, started, delay));
            }
        };
        let stops_on_eviction = to.aim != Aim::Look && !self.options.ignore_maxmemory;
        let mut checked = Instant::now();
        let (mut batch, mut arena) = (Batch::default(), Arena::default());
        let mut items = source.items();
        loop {
            let key = match items.next() {
                Ok(Some(Item::Key(key))) => key,
                Ok(Some(Item::Definition(kind, text))) => {
                    definitions.load(to, kind, text)?;
                    continue;
                }
                Ok(Some(Item::Arriving(_))) => {
                    pool.tally.arriving += 1;
                    continue;
                }
                Ok(Some(Item::Unsupported(_) | Item::Unmatched(_) | Item::Field(..))) => continue,
                Ok(None) => break,
                Err(_) if self.options.input.damaged => break,
                Err(damage) => return Err(damage),
            };
            definitions.flush(to)?;
            if !self.sends_expired && has_expired(&key) {
                pool.tally.expired += 1;
                continue;
            }
            let db = key.db;
            let entry = Entry::new(key, &self.codec, &mut arena);
            if entry.payload_bytes() > self.payload_bytes_max {
                let size = bytes(entry.payload_bytes() as u64);
                let reason =
                    format!("its size of {size} exceeds the server's 'proto-max-bulk-len'");
                pool.tally.refuse(db, &entry.key, &reason);
                continue;
            }
            if db != batch.db || batch.is_full() {
                pool.push(take(&mut batch));
                batch.db = db;
                pool.wait(FLIGHT_BYTES_MAX, &mut show)?;
                if stops_on_eviction && is_due(&mut checked) {
                    self.primaries.check_evictions()?;
                }
            }
            batch.push(entry);
        }
        definitions.flush(to)?;
        pool.push(batch);
        pool.wait(0, &mut show)
    }

    /// Prints the summary. Returns descriptions of all data that was not restored.
    fn report(
        &mut self,
        tally: Tally,
        definitions: Definitions,
        mut missing: Vec<String>,
        started: Instant,
    ) -> Vec<String> {
        let (place, seconds) = (&self.options.to.place, started.elapsed().as_secs_f64());
        let replaces = self.options.replace;
        let screen = &mut self.screen;
        screen.line(&match self.options.dry_run {
            true => {
                let keys = tally.restored + if replaces { tally.kept } else { 0 };
                format!("Keys that would be restored: {keys}")
            }
            false => {
                let (keys, mb) = (tally.restored, tally.bytes as f64 / 1e6);
                format!("Keys restored: {keys} ({mb:.1} MB in {seconds:.1} s)")
            }
        });
        let mut line = |what: &str, count: u64| {
            if count > 0 {
                screen.line(&format!("{what}: {count}"));
            }
        };
        let fate = match replaces {
            true => "would be overwritten",
            false => "are left unchanged",
        };
        let there = format!("Keys that already exist at {place} and {fate}");
        line(&there, tally.kept);
        line(
            "Keys that already existed when resent after a failure, nearly all from the first \
             attempt",
            tally.kept_or_restored,
        );
        line("Expired keys skipped", tally.expired);
        line(
            "Keys skipped because their slots were being migrated to the node that wrote the \
             file. The source node's file contains them",
            tally.arriving,
        );
        for kind in Kind::ALL {
            let title = match kind {
                Kind::Library => "Function libraries",
                Kind::Search => "Definitions for search",
            };
            let state = match self.options.dry_run {
                true => "in the files",
                false => "loaded",
            };
            line(
                &format!("{title} {state}"),
                definitions.loaded[kind as usize],
            );
            let kept = format!("{title} that already exist and are left unchanged");
            line(&kept, definitions.kept[kind as usize]);
        }
        if tally.kept > 0 && !replaces {
            screen.line("Existing keys may differ from the backup. --replace discards their current values:");
            list_existing(&tally, screen);
        }
        if tally.expired > 0 && replaces {
            screen.line("Warning: if the server has a key of a skipped name, it is not replaced.");
        }
        missing.extend(definitions.refused);
        if tally.refused > 0 {
            let is_sample = tally.refused > tally.named.len() as u64;
            let some = if is_sample { ". The first ones" } else { "" };
            let keys = counted(tally.refused, "key");
            missing.push(format!("{keys} that {place} rejected{some}:"));
            missing.extend(tally.named.iter().map(|key| format!("  {key}")));
        }
        missing
    }
}

fn list_existing(tally: &Tally, screen: &mut Screen) {
    let others = tally.kept - tally.kept_names.len() as u64;
    let others = (others > 0).then(|| format!("and {others} more"));
    for text in tally.kept_names.iter().chain(&others) {
        screen.line(&format!("  {text}"));
    }
}

/// Returns a codec whose payloads the server can read.
fn codec_for(facts: &Facts) -> Result<DumpCodec, String> {
    if let (Role::Replica { primary, .. }, false) = (&facts.role, facts.is_clustered) {
        let place = &facts.place;
        if facts.lacks_primary() {
            return Err(format!(
                "{place} knows no primary at the moment. Try again once one is elected"
            ));
        }
        return Err(format!(
            "{place} is a replica: specify its primary {primary}"
        ));
    }
    let version = match facts.software {
        Software::Redis if facts.release() < (7, 0) => {
            let (place, version) = (&facts.place, &facts.version);
            return Err(format!(
                "{place} is Redis {version}: 7.0 or later is needed"
            ));
        }
        Software::Redis if facts.release() < (7, 2) => RdbVersion::V10,
        Software::Redis if facts.release() >= (8, 8) => RdbVersion::V14,
        Software::Redis if facts.release() >= (7, 4) => RdbVersion::V12,
        _ => RdbVersion::V11,
    };
    Ok(DumpCodec {
        version,
        ..DumpCodec::default()
    })
}

/// A hash expires with its last field. With `REPLACE`, restoring it would delete the existing key.
fn has_expired(key: &Key) -> bool {
    key.expire_at_ms.is_some_and(|at| at <= now_ms())
        || matches!(key.value.as_ref(), ValueRef::Hash(it) if it.live(now_ms()).next().is_none())
}

/// Returns whether [`PROGRESS_PERIOD`] has elapsed since `shown`, and resets `shown` if so.
fn is_due(shown: &mut Instant) -> bool {
    let is_due = shown.elapsed() >= PROGRESS_PERIOD;
    if is_due {
        *shown = Instant::now();
    }
    is_due
}

fn progress(tally: &Tally, of: u64, started: Instant, delay: Option<&str>) -> String {
    let (keys, mb) = (tally.keys(), tally.bytes / 1_000_000);
    let rate = keys as f64 / started.elapsed().as_secs_f64().max(0.001);
    let delay = delay.map_or(String::new(), |text| format!(" (waiting: {text})"));
    format!("{keys} of {of} keys, {mb} MB, {rate:.0} keys/s{delay}")
}
