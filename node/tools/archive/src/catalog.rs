//! What an archive contains. These types are stored as JSON, so their fields cannot be renamed.

use crate::moves::Moves;
use crate::{Error, SettingsVersion, Timeline, format_time, names, text};
use holdfast_feed::{Position, ShardSlots};
use holdfast_ids::{ShardId, SlotRanges};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The number of time ranges that an error message lists.
const RANGES_SHOWN_MAX: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Catalog {
    /// If not, a shard holds all keys, whatever its slot state.
    pub is_cluster: bool,
    /// The server that has become this cluster.
    #[serde(default)]
    pub server: Option<FormerServer>,
    /// Oldest first.
    pub backups: Vec<Backup>,
    /// Ordered by ID.
    pub chains: Vec<Chain>,
    pub(crate) last_chain_id: u64,
    /// The users and settings, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<SettingsVersion>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A one-time backup of durable shards.
    Full,
    /// Written by `--follow`. A gap in any shard's history starts a new backup.
    Continuous,
    /// One snapshot per shard of a server without a log. Positions and slot states are meaningless,
    /// and each file has only its shard's own keys.
    Plain,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct FormerServer {
    #[serde(with = "text")]
    pub shard: ShardId,
    /// Up to this time the shard held all keys, even without slots.
    pub until_ms: u64,
}

/// A range of time for which the archive has the data of all slots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Backup {
    pub kind: Kind,
    /// Unix times, inclusive. They are in the wrong order if the shards' clocks differ much.
    pub from_ms: u64,
    pub until_ms: u64,
    /// The IDs of its chains.
    pub chains: Vec<u64>,
    /// Whether every slot is wholly in one shard at the ends of the chains. If so, those ends are
    /// the latest restorable state. Otherwise the chains must be cut at `until_ms`.
    pub is_exact: bool,
    /// Whether `--follow` can extend it. At most one backup is open.
    pub is_open: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChainState {
    /// Belongs to a one-time backup that has not finished.
    Copying,
    /// `--follow` extends it, also after a restart.
    Following,
    Closed,
}

/// A history of one shard without gaps: snapshots, and all records since the first of them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Chain {
    pub id: u64,
    #[serde(with = "text")]
    pub shard: ShardId,
    pub state: ChainState,
    /// Oldest first, and none is after `end`. A chain of a backup has at least one.
    pub snapshots: Vec<Snapshot>,
    /// The chain has all writes that were acknowledged before `end.time_ms`.
    pub end: Mark,
    /// The number of the next segment.
    pub next_segment: u64,
    /// The total size of all segments so far, including deleted ones.
    pub log_bytes: u64,
    /// Why the end cannot be restored until the chain has another snapshot.
    #[serde(default)]
    pub fault: Option<String>,
    /// The generation of each writer, by the number of its first segment.
    pub(crate) writers: BTreeMap<u64, u64>,
    #[serde(flatten)]
    pub(crate) moves: Moves,
    #[serde(default)]
    pub timeline: Timeline,
    /// The log index of each snapshot, and the timeline's measured time when it was added.
    #[serde(default)]
    pub(crate) added_ms: Vec<(u64, u64)>,
    /// How often this process has read the shard's log to its end since the newest chain started.
    #[serde(skip)]
    pub(crate) complete_reads: u32,
}

/// A point in a shard's history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Mark {
    #[serde(with = "text")]
    pub position: Position,
    /// Unix time on the shard's primary.
    pub time_ms: u64,
    #[serde(with = "text")]
    pub slots: Arc<ShardSlots>,
}

/// An RDB file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    pub object: Object,
    pub mark: Mark,
    /// The slots whose keys in the file must be ignored.
    #[serde(with = "text")]
    pub emptied: SlotRanges,
    /// The chain's `next_segment` and `log_bytes` at some point at or before `mark`.
    pub segment: u64,
    pub log_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// Relative to the root of the archive.
    pub name: String,
    pub bytes: u64,
    /// The 64-bit XXH3 hash of the content.
    #[serde(with = "text")]
    pub xxh3: u64,
}

impl Catalog {
    pub fn chain(&self, id: u64) -> Option<&Chain> {
        let found = self.chains.binary_search_by_key(&id, |chain| chain.id);
        found.ok().map(|at| &self.chains[at])
    }

    pub(crate) fn chain_mut(&mut self, id: u64) -> &mut Chain {
        let found = self.chains.iter_mut().rfind(|chain| chain.id == id);
        found.expect("a chain stays in the catalog until it is closed")
    }

    pub fn chains_in(&self, backup: &Backup) -> impl DoubleEndedIterator<Item = &Chain> {
        backup.chains.iter().filter_map(|id| self.chain(*id))
    }

    pub fn open_backup(&self) -> Option<&Backup> {
        self.backups.iter().rfind(|backup| backup.is_open)
    }

    /// Returns the newest backup.
    ///
    /// # Errors
    /// There is none.
    pub fn latest(&self) -> Result<&Backup, Error> {
        let none = || Error::Invalid("the archive has no complete backup".into());
        self.backups.last().ok_or_else(none)
    }

    /// Returns the ranges of time between backups for which some shard's log may be missing.
    pub fn log_gaps(&self) -> Vec<Range<u64>> {
        let mut backups = Vec::from_iter(self.backups.iter().filter(|it| it.kind != Kind::Plain));
        backups.sort_by_key(|it| it.from_ms);
        let (mut gaps, mut covered_ms) = (Vec::new(), None);
        for backup in backups {
            gaps.extend(
                covered_ms
                    .map(|ms| ms..backup.from_ms)
                    .filter(|it| !it.is_empty()),
            );
            covered_ms = covered_ms.max(Some(backup.until_ms));
        }
        gaps
    }

    /// Returns the last chain of each shard of a backup, including removed shards.
    pub fn chains_of(&self, backup: &Backup) -> Vec<&Chain> {
        self.last_chains(backup, |_| true)
    }

    /// Like [`Catalog::chains_of`], without the drained shards that were removed before its end.
    pub fn chains_at_end(&self, backup: &Backup) -> Vec<&Chain> {
        let mut chains = self.chains_of(backup);
        if backup.kind == Kind::Continuous {
            chains.retain(|it| {
                it.state != ChainState::Closed
                    || it.end.time_ms >= backup.until_ms
                    || self.serves_keys(&it.end)
            });
        }
        chains
    }

    fn last_chains(&self, backup: &Backup, filter: impl Fn(&&Chain) -> bool) -> Vec<&Chain> {
        let chains = self.chains_in(backup).filter(filter);
        let last: BTreeMap<_, _> = chains.map(|it| (it.shard, it)).collect();
        last.into_values().collect()
    }

    /// Returns a chain for each shard that existed at a time.
    ///
    /// # Errors
    /// No backup includes that time. The message lists the nearest ranges.
    pub fn at(&self, time_ms: u64) -> Result<Vec<&Chain>, Error> {
        self.latest()?;
        let distance =
            |it: &&Backup| it.from_ms.saturating_sub(time_ms) + time_ms.saturating_sub(it.until_ms);
        let has_time = |it: &&Chain| it.has_time(time_ms);
        let covering = self.backups.iter();
        let covering = covering.filter(|it| distance(it) == 0 && self.has_common_time(it));
        let mut found = Vec::from_iter(covering.map(|it| (it, self.last_chains(it, has_time))));
        found.retain(|(_, chains)| !chains.is_empty());
        let last = found.pop();
        found.retain(|(backup, chains)| chains.len() == self.chains_of(backup).len());
        // Newer snapshots bypass damage in the log before them. They also outrank a later backup
        // that seems to start early, because its last write has the time of a clock that was behind.
        let candidates = found.into_iter().chain(last).map(|(_, chains)| chains);
        let newest = candidates.max_by_key(|chains| {
            let time = |it: &&Chain| Some(it.time_of(&it.snapshot_at(time_ms)?.mark));
            chains.iter().filter_map(time).max()
        });
        if let Some(chains) = newest {
            return Ok(chains);
        }
        let mut nearest: Vec<_> = self.backups.iter().collect();
        nearest.sort_by_key(distance);
        nearest.truncate(RANGES_SHOWN_MAX);
        nearest.sort_by_key(|it| it.from_ms);
        let ranges: Vec<_> = nearest.into_iter().map(Backup::range).collect();
        Err(Error::Invalid(format!(
            "{} is outside the archive. By the servers' clocks, the nearest backups cover {}",
            format_time(time_ms),
            ranges.join(", and ")
        )))
    }

    /// Returns the chains that have an entry with the position's index, and a snapshot before it,
    /// newest first. If the shard was rebuilt, only the record's tag shows which one is meant.
    pub fn chains_with(&self, position: &Position) -> impl Iterator<Item = &Chain> + use<'_> {
        let Position {
            shard,
            index,
            place,
            ..
        } = *position;
        // The end of an entry can be a snapshot's own position.
        let excluded = index.saturating_add((place == Position::END).into());
        self.chains.iter().rev().filter(move |it| {
            it.shard == shard
                && index <= it.end.position.index
                && it.snapshot_before(excluded).is_some()
        })
    }

    /// Returns the first of [`Catalog::chains_with`].
    ///
    /// # Errors
    /// There is none.
    pub fn chain_with(&self, position: &Position) -> Result<&Chain, Error> {
        let outside = || Error::Invalid(format!("position {position} is outside the archive"));
        self.chains_with(position).next().ok_or_else(outside)
    }

    /// Removes the chains that belong to no backup, unless `keep` selects them.
    pub(crate) fn drop_unused_chains(&mut self, keep: impl Fn(&Chain) -> bool) {
        let is_used = |id| self.backups.iter().any(|it| it.chains.contains(&id));
        self.chains.retain(|chain| keep(chain) || is_used(chain.id));
    }
}

impl Backup {
    /// Describes the time range.
    pub fn range(&self) -> String {
        let [from, until] = [self.from_ms, self.until_ms].map(format_time);
        match from == until {
            true => from,
            false => format!("{from} to {until}"),
        }
    }
}

impl Chain {
    /// Returns the last snapshot at or before a time.
    pub fn snapshot_at(&self, time_ms: u64) -> Option<&Snapshot> {
        self.snapshots
            .iter()
            .rfind(|it| self.time_of(&it.mark) <= time_ms)
    }

    /// Returns the last snapshot that does not include the entry at `index`.
    pub fn snapshot_before(&self, index: u64) -> Option<&Snapshot> {
        let mut snapshots = self.snapshots.iter();
        snapshots.rfind(|it| it.mark.position.index < index)
    }

    /// Returns the numbers of the stored segments.
    pub fn segments(&self) -> Range<u64> {
        self.snapshots.first().map_or(0, |it| it.segment)..self.next_segment
    }

    /// Returns the total size of the stored segments.
    pub fn segment_bytes(&self) -> u64 {
        let deleted = self.snapshots.first().map_or(0, |it| it.log_bytes);
        self.log_bytes.saturating_sub(deleted)
    }

    pub(crate) fn segment_name(&self, number: u64) -> String {
        let writer = self.writers.range(..=number).next_back();
        let generation = writer.map_or(0, |(_, generation)| *generation);
        names::segment(&self.shard.to_string(), self.id, number, generation)
    }
}
