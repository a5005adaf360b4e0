//! Finds the logs in an archive that contain the requested point, and where to cut each of them.

use crate::common::age::now_ms;
use crate::common::archive::AHEAD_MS_MAX;
use crate::common::damage;
use holdfast_archive::{Archive, Backup, Catalog, Chain, Kind, Snapshot, SnapshotReader};
use holdfast_feed::Position;
use holdfast_ids::ShardId;
use holdfast_replay::{Base, Cut, Error, Flushes, History, Records, base_for, time_of};
use std::cell::Cell;
use std::io::{self, Read};

/// The state to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Point {
    Latest,
    /// A Unix time in milliseconds.
    Until(u64),
    /// At least one position, and at most one per shard.
    Before(Vec<Position>),
    /// Only what the flushes at these positions deleted. They are sorted and distinct.
    Flushed(Vec<Position>),
}

/// An archive that remembers which chain could not be read.
pub struct Backups {
    archive: Archive,
    failed_chain: Cell<Option<u64>>,
    has_hidden: bool,
}

impl Backups {
    pub fn new(archive: Archive) -> Backups {
        Backups {
            archive,
            failed_chain: Cell::default(),
            has_hidden: false,
        }
    }

    pub fn catalog(&self) -> &Catalog {
        self.archive.catalog()
    }

    /// Looks for jumps of the clocks around the time at which `point` cuts any shard.
    pub fn find_jumps(&mut self, point: &Point) -> Result<(), holdfast_archive::Error> {
        let catalog = self.catalog();
        let time_ms = match point {
            Point::Until(time_ms) => Some(*time_ms),
            Point::Latest => (catalog.backups.last())
                .filter(|it| !it.is_exact)
                .map(|it| it.until_ms),
            Point::Before(_) if catalog.is_cluster => Plan::new(self, point)
                .ok()
                .filter(Plan::is_cut_by_time)
                .map(|it| it.time_ms),
            Point::Before(_) | Point::Flushed(_) => None,
        };
        time_ms.map_or(Ok(()), |ms| self.archive.find_jumps(ms..=ms))
    }

    /// Hides the backups in which a read has failed. Returns whether another one includes `point`.
    pub fn fall_back(&mut self, point: &Point) -> bool {
        // The plan for flushes has already compared the backups, for each position.
        if let Point::Flushed(_) = point {
            return false;
        }
        let latest = self.archive.catalog().latest().cloned().ok();
        // Planning reads the log too, so it can reveal that the next backup is damaged.
        while let Some(chain) = self.failed_chain.take() {
            self.archive.exclude(chain);
            self.has_hidden = true;
            let is_same_point =
                *point != Point::Latest || self.archive.catalog().latest().ok() == latest.as_ref();
            if is_same_point && Plan::new(self, point).is_ok() {
                return true;
            }
        }
        false
    }

    /// Returns the newest backup that is not hidden, if any has been hidden.
    pub fn alternative(&self) -> Option<&Backup> {
        self.catalog().backups.last().filter(|_| self.has_hidden)
    }
}

/// One shard's snapshots and records in an archive.
pub struct Log<'a> {
    backups: &'a Backups,
    pub chain: &'a Chain,
    bases: Vec<Base>,
    /// The snapshot of each base.
    snapshots: Vec<&'a Snapshot>,
}

impl<'a> Log<'a> {
    pub fn new(backups: &'a Backups, chain: &'a Chain) -> Log<'a> {
        let base = |it: &Snapshot| Base {
            position: it.mark.position,
            time_ms: chain.time_of(&it.mark),
            slots: it.mark.slots.clone(),
            emptied: it.emptied.clone(),
        };
        let bases = chain.snapshots.iter().map(base).collect();
        Log {
            backups,
            chain,
            bases,
            snapshots: chain.snapshots.iter().collect(),
        }
    }

    pub fn archive(&self) -> &'a Archive {
        &self.backups.archive
    }

    fn record_failed(&self, fault: &damage::Fault<'_>) -> Error {
        self.backups.failed_chain.set(Some(self.chain.id));
        match fault.is_damage() {
            true => Error::Lost {
                fault: fault.error.to_string(),
                advice: fault.advice(),
            },
            false => Error::input(&fault.error),
        }
    }

    fn snapshot_failed(&self, base: usize, error: &holdfast_archive::Error) -> Error {
        self.backups.failed_chain.set(Some(self.chain.id));
        Error::Input(damage::describe_snapshot(error, base > 0))
    }

    /// Reads a snapshot, and returns its size.
    pub fn verify(&self, base: usize) -> Result<u64, holdfast_archive::Error> {
        self.backups
            .archive
            .snapshot(self.snapshots[base])?
            .verify()
    }

    /// Ignores missing or damaged snapshots before `cut` while there is an older one. Returns their
    /// faults.
    pub fn skip_damaged(&mut self, cut: Cut) -> Vec<holdfast_archive::Error> {
        let mut faults = Vec::new();
        while let Ok(base @ 1..) = base_for(self, cut)
            && let Some(fault) = self.verify(base).err().filter(|it| it.is_damage())
        {
            self.bases.remove(base);
            self.snapshots.remove(base);
            faults.push(fault);
        }
        faults
    }
}

impl History for Log<'_> {
    fn bases(&self) -> &[Base] {
        &self.bases
    }

    fn snapshot(&self, base: usize) -> Result<Box<dyn Read + '_>, Error> {
        let reader = self.backups.archive.snapshot(self.snapshots[base]);
        let reader = reader.map_err(|it| self.snapshot_failed(base, &it))?;
        Ok(Box::new(Advised {
            reader,
            log: self,
            base,
        }))
    }

    fn records(&self, base: usize) -> Records<'_> {
        let records = damage::records(&self.backups.archive, self.chain, self.snapshots[base]);
        Box::new(records.map(|record| {
            let mut record = record.map_err(|it| self.record_failed(&it))?;
            let effective = |ms| self.chain.timeline.effective_ms(record.index, ms);
            record.time_ms = record.time_ms.map(effective);
            Ok(record)
        }))
    }
}

/// A snapshot whose errors include [advice](damage::describe_snapshot).
struct Advised<'a> {
    reader: SnapshotReader<'a>,
    log: &'a Log<'a>,
    base: usize,
}

impl Read for Advised<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader
            .read(buffer)
            .map_err(|error| match error.downcast() {
                Ok(fault) => io::Error::other(self.log.snapshot_failed(self.base, &fault)),
                Err(error) => error,
            })
    }
}

/// A [`Point`] in a particular archive.
#[derive(Default)]
pub struct Plan<'a> {
    pub shards: Vec<(Log<'a>, Cut)>,
    /// For [`Point::Flushed`], the flushes in each of `shards`, whose cut precedes them.
    pub flushes: Vec<Flushes>,
    /// When the first and the last of each of `flushes` happened.
    pub flush_times_ms: Vec<(ShardId, u64)>,
    pub time_ms: u64,
    pub is_cluster: bool,
    /// Whether the backup has only an RDB file per shard, and no log.
    pub is_plain: bool,
    /// Set if no backup includes `time_ms`. Positions can still be restored if no slot is missing.
    pub outside: Option<holdfast_archive::Error>,
    /// Why it is uncertain which writes precede `time_ms`, if any shard is cut there.
    pub doubt: Option<String>,
    /// Whether parts of the log that only moving keys need may be unreadable.
    pub may_be_inexact: bool,
    /// Set by a replay that failed only because `may_be_inexact` is not.
    pub is_inexact: Cell<bool>,
}

impl<'a> Plan<'a> {
    pub fn is_cut_by_time(&self) -> bool {
        !self.is_plain && self.shards.iter().any(|it| matches!(it.1, Cut::Time(_)))
    }

    /// # Errors
    /// The archive does not contain the point for all shards.
    pub fn new(backups: &'a Backups, point: &Point) -> Result<Plan<'a>, Error> {
        let catalog = backups.catalog();
        let latest = catalog.latest().map_err(Error::input)?;
        let time_ms = match point {
            Point::Before(positions) => return before(backups, positions),
            Point::Flushed(positions) => return super::flushes::plan(backups, positions),
            Point::Until(time_ms) => *time_ms,
            Point::Latest => latest.until_ms,
        };
        let (at_time, doubt) = (catalog.at(time_ms), catalog.doubt(time_ms));
        // Without a reliable time in common, the replay reconciles the ends of the chains.
        let is_ahead = |it: &&Chain| it.end.time_ms > now_ms() + AHEAD_MS_MAX;
        let uses_ends = latest.is_exact
            || catalog.chains_at_end(latest).iter().any(is_ahead)
            || doubt.is_some()
            || at_time.is_err();
        // The listed time only identifies a backup whose chains have no time in common.
        let is_listed = |it: &&Backup| it.until_ms == time_ms && it.kind != Kind::Continuous;
        let (chains, cut) = match (&at_time, catalog.backups.iter().rfind(is_listed)) {
            _ if *point == Point::Latest && uses_ends => (catalog.chains_at_end(latest), Cut::End),
            (Ok(chains), _) => (chains.clone(), Cut::Time(time_ms)),
            (Err(_), Some(backup)) => (catalog.chains_at_end(backup), Cut::End),
            (Err(error), None) => {
                let doubt = doubt.map_or(String::new(), |it| {
                    let choices = super::clocks::choices(&backups.archive, time_ms);
                    format!(". The reason may be that {it}.\n{choices}")
                });
                return Err(Error::Input(format!("{error}{doubt}")));
            }
        };
        let is_selected = |it: &&Backup| chains.iter().any(|chain| it.chains.contains(&chain.id));
        let mut selected = catalog.backups.iter().filter(is_selected);
        let plain = selected.find(|it| it.kind == Kind::Plain);
        let mut chains = plain.map_or(chains, |backup| catalog.chains_of(backup));
        let is_cut_by_time = cut != Cut::End && plain.is_none();
        let server = server_at(catalog, time_ms).filter(|_| is_cut_by_time || chains.len() == 1);
        chains.retain(|it| !is_cut_by_time || server.is_none_or(|shard| shard == it.shard));
        let is_cluster = catalog.is_cluster && server.is_none();
        Ok(Plan {
            shards: chains
                .into_iter()
                .map(|it| (Log::new(backups, it), cut))
                .collect(),
            time_ms,
            is_cluster,
            is_plain: plain.is_some(),
            outside: at_time.err(),
            doubt: doubt.filter(|_| is_cut_by_time),
            ..Plan::default()
        })
    }
}

/// Returns the shard that held all keys at a time before it became a cluster.
pub fn server_at(catalog: &Catalog, time_ms: u64) -> Option<ShardId> {
    catalog
        .server
        .filter(|it| time_ms <= it.until_ms)
        .map(|it| it.shard)
}

/// Uses the newest backup that has all positions, preferably with all shards at their time. Backups
/// may overlap, and a rebuilt shard reuses log indexes.
fn before<'a>(backups: &'a Backups, positions: &[Position]) -> Result<Plan<'a>, Error> {
    let catalog = backups.catalog();
    for position in positions {
        catalog.chain_with(position).map_err(Error::input)?;
    }
    let (mut failure, mut partial) = (None, None);
    for backup in catalog.backups.iter().rev() {
        let covers = |plan: &Plan<'_>| (backup.from_ms..=backup.until_ms).contains(&plan.time_ms);
        if !partial.as_ref().is_none_or(covers) {
            continue;
        }
        let in_backup = |it| {
            catalog
                .chains_with(it)
                .find(|chain| backup.chains.contains(&chain.id))
        };
        let named = positions.iter().map(|it| Some((in_backup(it)?, *it)));
        if let Some(named) = named.collect::<Option<Vec<_>>>() {
            match before_in(backups, backup, &named) {
                Err(error @ Error::Cut(_)) => failure = failure.or(Some(error)),
                Ok(plan) if !covers(&plan) => partial = Some(plan),
                result => return result,
            }
        }
    }
    partial.ok_or_else(|| {
        failure.unwrap_or_else(|| Error::input("the positions belong to different backups"))
    })
}

/// Cuts the shards without a position at the time of the earliest position.
fn before_in<'a>(
    backups: &'a Backups,
    backup: &Backup,
    named: &[(&'a Chain, Position)],
) -> Result<Plan<'a>, Error> {
    let catalog = backups.catalog();
    let (mut shards, mut times) = (Vec::new(), Vec::new());
    for &(chain, position) in named {
        let log = Log::new(backups, chain);
        times.push(time_of(&log, position)?);
        shards.push((log, Cut::Before(position)));
    }
    let earliest_ms = times.into_iter().min().flatten();
    let server = earliest_ms.and_then(|ms| server_at(catalog, ms));
    let is_cluster = catalog.is_cluster && named.iter().any(|it| Some(it.1.shard) != server);
    for chain in catalog.chains_in(backup).rev() {
        if !is_cluster || shards.iter().any(|(it, _)| it.chain.shard == chain.shard) {
            continue;
        }
        match earliest_ms {
            Some(time_ms) if chain.has_time(time_ms) => {
                shards.push((Log::new(backups, chain), Cut::Time(time_ms)))
            }
            None if !chain.end.slots.owned().is_empty() => {
                return Err(Error::Cut(format!(
                    "the position has no commit time. Add a position for shard {}",
                    chain.shard
                )));
            }
            // The shard may have had no slots then. The replay verifies that every slot has an owner.
            _ => {}
        }
    }
    let doubt = earliest_ms.filter(|_| shards.len() > named.len());
    Ok(Plan {
        is_cluster,
        shards,
        doubt: doubt.and_then(|ms| catalog.doubt(ms)),
        time_ms: earliest_ms.unwrap_or(backup.from_ms),
        outside: earliest_ms.and_then(|ms| catalog.at(ms).err()),
        ..Plan::default()
    })
}
