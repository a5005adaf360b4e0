//! Decides whether a time selects one position in each log.
//!
//! A restore stops each shard before its first commit after the target time. It is refused if the
//! recorded times disagree around the target, because a clock repeated or skipped it. The error
//! names the candidate positions.

use crate::{Archive, Backup, Catalog, Chain, Error, Jump, Kind, Mark, Timeline, format_time};
use holdfast_ids::ShardId;
use std::ops::RangeInclusive;

/// A search for jumps reads this many snapshot intervals around a time. A jump that is longer than
/// an interval causes a snapshot, and so shows in the times of the snapshots.
const INTERVALS_AROUND: usize = 2;

impl Chain {
    /// Returns the time of a snapshot. See [`Timeline::effective_ms`].
    pub fn time_of(&self, mark: &Mark) -> u64 {
        self.timeline
            .effective_ms(mark.position.index, mark.time_ms)
    }

    /// Returns whether the chain can be cut at a time.
    pub fn has_time(&self, time_ms: u64) -> bool {
        self.snapshot_at(time_ms).is_some() && time_ms <= self.end.time_ms
    }

    pub(crate) fn marks(&self) -> impl Iterator<Item = &Mark> {
        self.snapshots.iter().map(|it| &it.mark).chain([&self.end])
    }

    /// Derives the timeline of a chain that has none from the times that the catalog has.
    pub(crate) fn estimate_timeline(&mut self) {
        if self.timeline.since.is_none() {
            let mut timeline = Timeline::default();
            for mark in self.marks() {
                timeline.on_mark(mark.position.index, mark.time_ms);
            }
            timeline.measured_ms = self.timeline.measured_ms;
            self.timeline = timeline;
        }
        if self.timeline.measured_ms.is_none() {
            self.estimate_ages();
        }
    }
}

impl Catalog {
    /// Returns the jumps of all shards' clocks.
    pub fn jumps(&self) -> impl Iterator<Item = (ShardId, &Jump)> {
        let chains = self.chains.iter();
        chains.flat_map(|chain| chain.timeline.jumps().map(|it| (chain.shard, it)))
    }

    /// Returns the reason if it is uncertain which writes precede a time.
    pub fn doubt(&self, time_ms: u64) -> Option<String> {
        if let Some((shard, jump)) = self.jumps().find(|it| it.1.is_in_doubt(time_ms)) {
            return Some(format!("the clock of shard {shard} {}", jump.describe()));
        }
        let has_time = |it: &&Backup| {
            it.kind == Kind::Continuous && (it.from_ms..=it.until_ms).contains(&time_ms)
        };
        (self.backups.iter().filter(has_time).count() > 1).then(|| {
            format!(
                "a clock was set back during a gap in the archive, so {} occurs twice",
                format_time(time_ms)
            )
        })
    }

    /// Keeps a cluster's entries from counting as its former server's after a clock was set back.
    pub(crate) fn limit_server_time(&mut self) {
        if let Some(server) = &mut self.server {
            for chain in self.chains.iter().filter(|it| it.shard == server.shard) {
                let earlier_ms = chain.timeline.set_back_from(server.until_ms);
                server.until_ms = earlier_ms.unwrap_or(server.until_ms);
            }
        }
    }
}

impl Archive {
    /// Reads the commit times around `times_ms` in the parts of the logs whose writer did not look
    /// for jumps. Damaged parts are skipped.
    ///
    /// # Errors
    /// The storage cannot be read.
    pub fn find_jumps(&mut self, times_ms: RangeInclusive<u64>) -> Result<(), Error> {
        let catalog = self.catalog();
        let is_near = |chain: &&Chain| {
            chain.marks().any(|it| it.time_ms <= *times_ms.end())
                && chain.marks().any(|it| it.time_ms >= *times_ms.start())
        };
        // A time outside the archive may be one that the newest clock has skipped or not reached.
        let newest = catalog.backups.last();
        let newest = newest.filter(|_| catalog.at(*times_ms.start()).is_err());
        let is_newest = |chain: &&Chain| newest.is_some_and(|it| it.chains.contains(&chain.id));
        let mut found = Vec::new();
        for chain in (catalog.chains.iter()).filter(|it| is_near(it) || is_newest(it)) {
            found.extend(self.scan(chain, &times_ms)?.map(|it| (chain.id, it)));
        }
        for (id, timeline) in found {
            self.catalog.chain_mut(id).timeline.refine(timeline);
        }
        self.catalog.limit_server_time();
        Ok(())
    }

    /// Returns a better timeline than the chain's own, if there is one.
    fn scan(
        &self,
        chain: &Chain,
        times_ms: &RangeInclusive<u64>,
    ) -> Result<Option<Timeline>, Error> {
        let snapshots = &chain.snapshots;
        let times = || snapshots.iter().map(|it| it.mark.time_ms);
        let later = times().position(|ms| ms > *times_ms.start());
        let first = later
            .unwrap_or(snapshots.len())
            .saturating_sub(INTERVALS_AROUND);
        let last = times().rposition(|ms| ms <= *times_ms.end()).unwrap_or(0) + INTERVALS_AROUND;
        let start = snapshots.get(first).map_or(0, |it| it.mark.position.index);
        if chain.timeline.since.is_some_and(|index| index <= start) {
            return Ok(None);
        }
        let mut timeline = Timeline::default();
        for (at, snapshot) in snapshots.iter().enumerate() {
            timeline.on_mark(snapshot.mark.position.index, snapshot.mark.time_ms);
            if !(first..last).contains(&at) {
                continue;
            }
            let end = snapshots.get(at + 1).map_or(&chain.end, |it| &it.mark);
            for record in self.records(chain, snapshot) {
                match record {
                    Ok(record) if record.index > end.position.index => break,
                    Ok(record) => record
                        .time_ms
                        .map_or((), |ms| timeline.on_record(record.index, ms)),
                    Err(error) if error.is_damage() => break,
                    Err(error) => return Err(error),
                }
            }
        }
        timeline.on_mark(chain.end.position.index, chain.end.time_ms);
        Ok(Some(timeline))
    }
}
