//! Removes old backups and snapshots from a catalog. The writer then deletes their objects.
//!
//! Only the oldest parts by position are removed. Within a chain, only the time that an archiver has
//! measured counts towards an age. Nothing measures the pause between two backups, and a jump of the
//! clocks looks the same, so the longest such pause does not count.

use crate::timeline::TOLERANCE_MS;
use crate::{Backup, Catalog, Chain, ChainState, Kind, Snapshot};

/// A shorter pause always counts.
const TRUSTED_MS_MAX: u64 = 60_000;

/// What to keep. A backup stays if either rule selects it, and the newest one always stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// How far back a restore must remain possible. Also shortens continuous backups.
    pub keep_ms: Option<u64>,
    /// The number of newest backups to keep, whatever their age.
    pub keep_last: usize,
}

impl Catalog {
    /// Removes what `retention` does not require.
    ///
    /// Ages are measured from the end of the newest backup if that is before `now_ms`, so that an
    /// archive does not expire while backups fail, or because this machine's clock is ahead.
    pub fn retain(&mut self, retention: Retention, now_ms: u64) {
        self.retain_except(retention, now_ms, &[]);
    }

    /// Like [`Catalog::retain`], but does not shorten the `spared` chains.
    pub(crate) fn retain_except(&mut self, retention: Retention, now_ms: u64, spared: &[u64]) {
        let newest_ms = self.backups.last().map_or(0, |it| it.until_ms);
        let lead_ms = newest_ms.saturating_sub(now_ms);
        let keep_ms = retention.keep_ms.map(|ms| ms.saturating_add(lead_ms));
        let mut ages_ms = self.backup_ages_ms();
        let expired = ages_ms.partition_point(|age_ms| keep_ms.is_none_or(|ms| *age_ms > ms));
        let expired = expired.min(ages_ms.len().saturating_sub(retention.keep_last.max(1)));
        self.backups.drain(..expired);
        ages_ms.drain(..expired);
        if let Some(keep_ms) = keep_ms {
            let horizons = self.backups.iter().zip(ages_ms);
            let horizons = horizons
                .map(|(it, age_ms)| it.until_ms.saturating_sub(keep_ms.saturating_sub(age_ms)));
            let horizons_ms = Vec::from_iter(horizons);
            for at in 0..self.chains.len() {
                if !spared.contains(&self.chains[at].id) {
                    self.shorten(at, &horizons_ms);
                }
            }
        }
        self.drop_unused_chains(|chain| chain.state != ChainState::Closed);
        self.drop_unused_settings();
    }

    /// Returns how much of a backup's range may not have passed.
    fn unreliable_ms(&self, backup: &Backup) -> u64 {
        let chains = self
            .chains_in(backup)
            .filter(|_| backup.kind == Kind::Continuous);
        chains.map(Chain::unmeasured_ms).max().unwrap_or(0)
    }

    /// Returns how long before the end of the newest backup each one ended, at least.
    fn backup_ages_ms(&self) -> Vec<u64> {
        let ends = self
            .backups
            .iter()
            .map(|it| (it.until_ms, self.unreliable_ms(it)));
        let sums_ms = ages_ms(&Vec::from_iter(ends));
        let (mut ages_ms, mut longest_ms) = (sums_ms.clone(), 0);
        for (at, pair) in self.backups.windows(2).enumerate().rev() {
            let resumed_ms = match pair[1].kind {
                Kind::Continuous => pair[1].from_ms,
                Kind::Full | Kind::Plain => pair[1].until_ms,
            };
            let counted_ms = sums_ms[at] - sums_ms[at + 1];
            let pause_ms = resumed_ms.saturating_sub(pair[0].until_ms).min(counted_ms);
            if pause_ms > TRUSTED_MS_MAX {
                longest_ms = longest_ms.max(pause_ms);
            }
            ages_ms[at] -= longest_ms;
        }
        ages_ms
    }

    /// Returns the snapshots from which the latest state is restored.
    pub(crate) fn latest_bases(&self) -> Vec<(&Chain, &Snapshot)> {
        let Some(latest) = self.backups.last() else {
            return Vec::new();
        };
        let until_ms = if latest.is_exact {
            u64::MAX
        } else {
            latest.until_ms
        };
        let chains = self.chains_at_end(latest).into_iter();
        chains
            .filter_map(|it| Some((it, it.snapshot_at(until_ms).or(it.snapshots.last())?)))
            .collect()
    }

    /// Returns the chains that retention has shortened since `before`, with their first snapshots.
    pub(crate) fn new_starts(&self, before: &Catalog) -> Vec<(u64, Snapshot)> {
        let starts = self.chains.iter().filter_map(|chain| {
            let snapshot = chain.snapshots.first()?;
            let is_new = before.chain(chain.id)?.snapshots.first() != Some(snapshot);
            is_new.then(|| (chain.id, snapshot.clone()))
        });
        starts.collect()
    }

    /// Drops the part of a continuous chain that only restores before each backup's horizon need.
    fn shorten(&mut self, at: usize, horizons_ms: &[u64]) {
        let chain = &self.chains[at];
        let id = chain.id;
        let users = self.backups.iter().enumerate();
        let users = users.filter(|(_, it)| it.kind == Kind::Continuous && it.chains.contains(&id));
        let users = Vec::from_iter(users.map(|(at, _)| at));
        let Some(needed_ms) = users.iter().map(|it| horizons_ms[*it]).min() else {
            return;
        };
        // The shards that took over its slots have clocks of their own.
        let name = chain.shard.to_string();
        let gains = self
            .chains
            .iter()
            .filter_map(|it| it.moves.gains_ms.get(&name));
        let end_ms = gains.fold(chain.end.time_ms, |a, b| a.max(*b));
        // The horizon comes from the other chains, whose clocks may have jumped since this one ended.
        let unreliable = users
            .iter()
            .map(|it| self.unreliable_ms(&self.backups[*it]));
        let is_closed = chain.state == ChainState::Closed;
        let unreliable_ms = unreliable.max().filter(|_| is_closed).unwrap_or(0);
        let needed_ms = needed_ms.saturating_sub(unreliable_ms);
        let is_removed = is_closed && end_ms < needed_ms;
        let start_ms = match is_removed {
            true => Some(chain.end.time_ms + 1),
            false => self.chains[at].drop_before(needed_ms),
        };
        let Some(start_ms) = start_ms else {
            return;
        };
        for user in users {
            self.backups[user]
                .chains
                .retain(|it| !is_removed || *it != id);
            self.backups[user].from_ms = self.start_ms(&self.backups[user]).max(start_ms);
        }
    }

    /// Returns the start of a backup. One after its end is from a wrong clock, and must not outlive
    /// the snapshot that had it.
    fn start_ms(&self, backup: &Backup) -> u64 {
        if backup.from_ms <= backup.until_ms {
            return backup.from_ms;
        }
        let starts = self.chains_in(backup).filter_map(|it| it.marks().next());
        let starts = starts.filter(|it| self.serves_keys(it));
        starts.map(|it| it.time_ms).max().unwrap_or(0)
    }
}

impl Chain {
    /// Returns the measured time since a snapshot was added.
    fn age_ms(&self, snapshot: &Snapshot) -> u64 {
        let found = (self.added_ms).binary_search_by_key(&snapshot.mark.position.index, |it| it.0);
        let now_ms = self.timeline.measured_ms.unwrap_or(0);
        found.map_or(0, |at| now_ms.saturating_sub(self.added_ms[at].1))
    }

    /// Returns how much of the chain's range may not have passed.
    fn unmeasured_ms(&self) -> u64 {
        let excess_ms = self.snapshots.first().map_or(0, |first| {
            let shown_ms = self.end.time_ms.saturating_sub(first.mark.time_ms);
            shown_ms.saturating_sub(self.age_ms(first))
        });
        excess_ms.max(self.timeline.jumped_ms(0, u64::MAX))
    }

    /// Dates the snapshots of a writer that kept no measured time, like a series of backups.
    pub(crate) fn estimate_ages(&mut self) {
        let pause = self
            .timeline
            .longest_gap()
            .filter(|it| it.0 > TRUSTED_MS_MAX);
        let mut last = 0;
        let points = self.marks().map(|mark| {
            let first = std::mem::replace(&mut last, mark.position.index);
            let pause_ms = pause
                .filter(|it| (first..=last).contains(&it.1))
                .map_or(0, |it| it.0);
            (
                mark.time_ms,
                self.timeline
                    .jumped_ms(first, last)
                    .saturating_add(pause_ms),
            )
        });
        let ages_ms = ages_ms(&Vec::from_iter(points));
        let indexes = self.snapshots.iter().map(|it| it.mark.position.index);
        self.added_ms = Vec::from_iter(indexes.zip(ages_ms.iter().map(|it| ages_ms[0] - it)));
        self.timeline.measured_ms = Some(ages_ms[0]);
    }

    /// Drops what precedes the last snapshot at `time_ms`. Returns the new start, if it changed.
    fn drop_before(&mut self, time_ms: u64) -> Option<u64> {
        // A chain that ends before that time may be behind only by its clock.
        let keep_ms = self.end.time_ms.checked_sub(time_ms)?;
        let last_old = self
            .snapshots
            .iter()
            .rposition(|it| self.age_ms(it) >= keep_ms);
        let dropped = last_old.filter(|count| *count > 0)?;
        self.snapshots.drain(..dropped);
        if let Some((&first, _)) = self.writers.range(..=self.segments().start).next_back() {
            self.writers = self.writers.split_off(&first);
        }
        let start = &self.snapshots[0].mark;
        self.added_ms.retain(|it| it.0 >= start.position.index);
        self.timeline
            .drop_before(start.position.index, start.time_ms);
        Some(self.time_of(start))
    }
}

/// Returns how long before the last point each point is, at least. The points are in the order of
/// their positions. Each has its time, and the part of the interval before it that may not have
/// passed.
fn ages_ms(points: &[(u64, u64)]) -> Vec<u64> {
    let intervals = Vec::from_iter(points.windows(2).map(|it| [it[0].0, it[1].0]));
    let steps_back = intervals.iter().copied().enumerate();
    let steps_back = steps_back.filter(|(_, [high, low])| high.saturating_sub(*low) > TOLERANCE_MS);
    let steps_back = Vec::from_iter(steps_back);
    let mut ages_ms = vec![0_u64; points.len()];
    for (at, &[from, until]) in intervals.iter().enumerate().rev() {
        // A step back either undoes an earlier jump forward, or is undone by a later one.
        let may_be_jump = steps_back.iter().any(|&(step, [high, low])| {
            (from..=until).contains(if step < at { &high } else { &low })
        });
        let passed_ms = match may_be_jump {
            true => 0,
            false => until.saturating_sub(from).saturating_sub(points[at + 1].1),
        };
        ages_ms[at] = ages_ms[at + 1].saturating_add(passed_ms);
    }
    ages_ms
}
