//! `holdfast restore`: puts the keys of RDB files into a running server or cluster.
//!
//! One thread reads the files and packs each key as `DUMP` does. Some connections send the keys in
//! [batches](batch) with `RESTORE`, so that a durable shard commits many at once. The keys in flight
//! take bounded memory, apart from one long value.
//!
//! All files are read to their end before anything changes. So a damaged file, or a database that
//! the server lacks, is known in time.

mod answer;
mod batch;
mod definitions;
mod options;
mod queue;
mod sender;
mod source;
mod tally;

use crate::move_in::facts::{Facts, Role, Software};
use crate::move_in::peer::{PATIENCE, Peer, Trouble};
use crate::move_in::screen::Screen;
use batch::{Aim, Batch, Entry};
use definitions::Definitions;
use holdfast_engine::catalog::Kind;
use holdfast_rdb::{DumpCodec, RdbVersion};
use options::{Options, Request};
use queue::Queue;
use sender::{Destination, Sender};
use source::{Item, Key, Source};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tally::Tally;

/// Batches that are sent at the same time.
const CONNECTIONS: usize = 4;

/// Bytes in flight. One value may be longer.
const FLIGHT_BYTES_MAX: usize = 16 << 20;

/// Longest argument that a server takes unless its `proto-max-bulk-len` says otherwise.
const ARGUMENT_BYTES_MAX: usize = 512 << 20;

/// Between two lines of progress on a terminal.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);

/// Runs the command with the arguments behind `restore`.
///
/// The exit code is 0 if all data of the files is in the server, 1 if some is not, and 2 for a wrong
/// command line.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = match options::parse(args, |name| std::env::var(name).ok()) {
        Ok(Request::Run(options)) => *options,
        Ok(Request::Help) => {
            print!("{}", options::USAGE);
            return ExitCode::SUCCESS;
        }
        Err(reason) => {
            eprintln!("holdfast restore: {reason} (see --help)");
            return ExitCode::from(2);
        }
    };
    match Restore::new(options).and_then(Restore::run) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(reason) => {
            eprintln!("holdfast restore: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// What the files have, from the first pass.
#[derive(Default)]
struct Contents {
    keys: u64,
    databases: BTreeSet<u32>,
    /// What will be missing, for the user.
    missing: Vec<String>,
}

struct Restore {
    options: Options,
    sources: Vec<Source>,
    to: Destination,
    peer: Peer,
    codec: DumpCodec,
    /// Longest value that the server takes.
    payload_bytes_max: usize,
    screen: Screen,
    shown: Instant,
}

impl Restore {
    fn new(options: Options) -> Result<Restore, String> {
        let sources = source::open(&options.files)?;
        let mut peer = Peer::new(options.to.clone());
        let failed = |trouble: Trouble| format!("{}: {trouble}", options.to.place);
        let facts = peer.facts_within(PATIENCE).map_err(failed)?;
        let longest = peer.directive("proto-max-bulk-len").map_err(failed)?;
        let longest = longest.and_then(|bytes| bytes.parse().ok());
        Ok(Restore {
            sources,
            to: Destination {
                target: options.to.target.clone(),
                aim: match (options.dry_run, options.replace) {
                    (true, _) => Aim::Look,
                    (false, true) => Aim::Replace,
                    (false, false) => Aim::Keep,
                },
                is_cluster: facts.is_clustered,
            },
            codec: codec_for(&facts)?,
            payload_bytes_max: longest.unwrap_or(ARGUMENT_BYTES_MAX),
            peer,
            options,
            screen: Screen::new(),
            shown: Instant::now(),
        })
    }

    /// Whether all data of the files is in the server.
    fn run(mut self) -> Result<bool, String> {
        let contents = self.check()?;
        self.demand_databases(&contents.databases)?;
        let (started, queue) = (Instant::now(), Queue::default());
        let mut definitions = Definitions::default();
        let mut sources = std::mem::take(&mut self.sources);
        let to = self.to.clone();
        thread::scope(|scope| {
            for _ in 0..CONNECTIONS {
                scope.spawn(|| send(&to, &queue));
            }
            let read = sources.iter_mut().try_for_each(|source| {
                let watch = |screen: &mut Screen, tally: &Tally, trouble: Option<&str>| {
                    screen.progress(&progress(tally, contents.keys, started, trouble));
                };
                self.send_file(source, &queue, &mut definitions, &watch)
            });
            queue.close();
            read
        })?;
        Ok(self.report(queue.into_tally(), definitions, contents.missing, started))
    }

    /// Reads all files once.
    fn check(&mut self) -> Result<Contents, String> {
        let mut contents = Contents::default();
        let mut modules = BTreeMap::<String, u64>::new();
        for source in &mut self.sources {
            let (name, bytes) = (source.path.display().to_string(), source.bytes());
            let mut items = source.items();
            loop {
                match items.next() {
                    Ok(Some(Item::Key(key))) => {
                        contents.keys += 1;
                        contents.databases.insert(key.db);
                    }
                    Ok(Some(Item::Module(module))) => *modules.entry(module).or_default() += 1,
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(damage) if self.options.damaged => {
                        contents.missing.push(damage);
                        break;
                    }
                    Err(damage) => {
                        return Err(format!(
                            "{damage}. Nothing was restored. --damaged restores what comes before that"
                        ));
                    }
                }
                if is_due(&mut self.shown) {
                    let percent = items.offset() * 100 / bytes.max(1);
                    self.screen
                        .progress(&format!("Checking {name}: {percent} %"));
                }
            }
        }
        for (module, count) in modules {
            let text = format!("{count} values of the module {module}");
            contents.missing.push(text);
        }
        Ok(contents)
    }

    /// Whether the server has the databases that are needed.
    fn demand_databases(&mut self, needed: &BTreeSet<u32>) -> Result<(), String> {
        let place = &self.options.to.place;
        let mut lacking = Vec::new();
        for db in needed.iter().filter(|db| **db != 0) {
            match self.peer.call(&["SELECT", &db.to_string()]) {
                Ok(_) => {}
                Err(Trouble::Refused(_)) => lacking.push(db.to_string()),
                Err(trouble) => return Err(format!("{place}: {trouble}")),
            }
        }
        if lacking.is_empty() {
            return Ok(());
        }
        let directive = match self.to.is_cluster {
            true => "'cluster-databases' of all nodes",
            false => "'databases'",
        };
        Err(format!(
            "{place} does not have all databases of the files. It lacks {}. Nothing was restored. See {directive}",
            lacking.join(", ")
        ))
    }

    /// Sends all of a file, and waits until it is settled: of a key in two files the first one counts.
    fn send_file(
        &mut self,
        source: &mut Source,
        queue: &Queue,
        definitions: &mut Definitions,
        watch: &dyn Fn(&mut Screen, &Tally, Option<&str>),
    ) -> Result<(), String> {
        let (screen, shown) = (&mut self.screen, &mut self.shown);
        let mut show = |tally: &Tally, trouble: Option<&str>| {
            if is_due(shown) {
                watch(screen, tally, trouble);
            }
        };
        let mut batch = Batch::default();
        let mut arriving = Vec::new();
        let mut items = source.items();
        loop {
            let key = match items.next() {
                Ok(Some(Item::Key(key))) => key,
                Ok(Some(Item::Definition(kind, text))) => {
                    definitions.load(&self.to, kind, text)?;
                    continue;
                }
                Ok(Some(Item::Arriving(slots))) => {
                    arriving.extend(slots);
                    continue;
                }
                Ok(Some(Item::Module(_))) => continue,
                Ok(None) => break,
                Err(_) if self.options.damaged => break,
                Err(damage) => return Err(damage),
            };
            definitions.flush(&self.to)?;
            if has_passed(&key) {
                queue.count(|tally| tally.expired += 1);
                continue;
            }
            let db = key.db;
            let entry = Entry::new(key, &self.codec);
            if arriving
                .iter()
                .any(|(first, last)| (*first..=*last).contains(&entry.slot))
            {
                queue.count(|tally| tally.arriving += 1);
                continue;
            }
            if entry.payload_bytes() > self.payload_bytes_max {
                let mb = entry.payload_bytes() >> 20;
                let reason =
                    format!("its {mb} MB are more than 'proto-max-bulk-len' of the server");
                queue.count(|tally| tally.refuse(db, &entry.key, &reason));
                continue;
            }
            if db != batch.db || batch.is_full() {
                let next = Batch {
                    db,
                    ..Batch::default()
                };
                queue.push(std::mem::replace(&mut batch, next));
                queue.settle(FLIGHT_BYTES_MAX, &mut show)?;
            }
            batch.push(entry);
        }
        definitions.flush(&self.to)?;
        queue.push(batch);
        queue.settle(0, &mut show)
    }

    /// Says what has become of the files. Whether nothing is missing.
    fn report(
        &mut self,
        tally: Tally,
        definitions: Definitions,
        mut missing: Vec<String>,
        started: Instant,
    ) -> bool {
        let (place, seconds) = (&self.options.to.place, started.elapsed().as_secs_f64());
        let replaces = self.options.replace;
        let mut lines = vec![match self.options.dry_run {
            true => {
                let keys = tally.restored + if replaces { tally.kept } else { 0 };
                format!("Keys that would be restored: {keys}")
            }
            false => {
                let (keys, mb) = (tally.restored, tally.bytes as f64 / 1e6);
                format!("Keys restored: {keys} ({mb:.1} MB in {seconds:.1} s)")
            }
        }];
        let mut line = |what: &str, count: u64| {
            if count > 0 {
                lines.push(format!("{what}: {count}"));
            }
        };
        let fate = match replaces {
            true => "would be overwritten",
            false => "stay as they are",
        };
        let there = format!("Keys that are at {place} already, and {fate}");
        line(&there, tally.kept);
        line(
            "Keys that were there when they were sent again after a failure, nearly all from the \
             first time",
            tally.kept_or_restored,
        );
        line("Expired keys left out", tally.expired);
        line(
            "Keys left out since their slots were on their way to the node that wrote the file. The \
             file of the node that gave them away has them",
            tally.arriving,
        );
        for kind in Kind::ALL {
            let title = match kind {
                Kind::Library => "Function libraries",
                Kind::Search => "Definitions for search",
            };
            line(
                &format!("{title} loaded"),
                definitions.loaded[kind as usize],
            );
            let kept = format!("{title} that are there already, and stay as they are");
            line(&kept, definitions.kept[kind as usize]);
        }
        for text in lines {
            self.screen.line(&text);
        }
        missing.extend(definitions.refused);
        if tally.refused > 0 {
            let (count, named) = (tally.refused, tally.named.len());
            let some = if count > named as u64 {
                ". The first ones"
            } else {
                ""
            };
            missing.push(format!("{count} keys that {place} does not take{some}:"));
            missing.extend(tally.named.iter().map(|key| format!("  {key}")));
        }
        if missing.is_empty() {
            return true;
        }
        eprintln!("holdfast restore: not all data of the files is there. Missing:");
        for text in missing {
            eprintln!("  {text}");
        }
        false
    }
}

/// Sends batches as long as there are any.
fn send(to: &Destination, queue: &Queue) {
    let mut sender = Sender::new(to);
    while let Some(batch) = queue.next() {
        let bytes = batch.bytes;
        let result = sender.settle(batch, |trouble| queue.is_delayed(trouble));
        queue.settled(bytes, result);
    }
}

/// The codec whose payloads a server reads.
fn codec_for(facts: &Facts) -> Result<DumpCodec, String> {
    if let (Role::Replica { primary, .. }, false) = (&facts.role, facts.is_clustered) {
        let place = &facts.place;
        return Err(format!("{place} is a replica: name its primary {primary}"));
    }
    let version = match facts.software {
        Software::Redis if facts.release() < (7, 0) => {
            let (place, version) = (&facts.place, &facts.version);
            return Err(format!(
                "{place} is Redis {version}: 7.0 or later is needed"
            ));
        }
        Software::Redis if facts.release() < (7, 2) => RdbVersion::V10,
        _ => RdbVersion::V11,
    };
    Ok(DumpCodec {
        version,
        ..DumpCodec::default()
    })
}

fn has_passed(key: &Key) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_ms = now.map_or(0, |now| now.as_millis() as u64);
    key.expire_at_ms.is_some_and(|at| at <= now_ms)
}

/// Whether progress is to be shown again.
fn is_due(shown: &mut Instant) -> bool {
    let is_due = shown.elapsed() >= PROGRESS_PERIOD;
    if is_due {
        *shown = Instant::now();
    }
    is_due
}

fn progress(tally: &Tally, of: u64, started: Instant, trouble: Option<&str>) -> String {
    let (keys, mb) = (tally.keys(), tally.bytes / 1_000_000);
    let rate = keys as f64 / started.elapsed().as_secs_f64().max(0.001);
    let trouble = trouble.map_or(String::new(), |text| format!(" (waiting: {text})"));
    format!("{keys} of {of} keys, {mb} MB, {rate:.0} keys/s{trouble}")
}
