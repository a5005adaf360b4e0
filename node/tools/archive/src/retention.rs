//! Removes old backups and snapshots from a catalog. The writer then deletes their objects.

use crate::{Catalog, Chain, ChainState, Kind, Snapshot};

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
        let newest_ms = self.backups.last().map_or(0, |it| it.until_ms.min(now_ms));
        let horizon_ms = retention.keep_ms.map(|ms| newest_ms.saturating_sub(ms));
        let mut newer = self.backups.len();
        self.backups.retain(|backup| {
            newer -= 1;
            newer < retention.keep_last.max(1) || horizon_ms.is_some_and(|ms| backup.until_ms >= ms)
        });
        if let Some(horizon_ms) = horizon_ms {
            for at in 0..self.chains.len() {
                if !spared.contains(&self.chains[at].id) {
                    self.shorten(at, horizon_ms);
                }
            }
        }
        self.drop_unused_chains(|chain| chain.state != ChainState::Closed);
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
            .filter_map(|it| Some((it, it.snapshot_at(until_ms)?)))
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

    /// Drops the part of a continuous chain that only restores before `horizon_ms` would need.
    fn shorten(&mut self, at: usize, horizon_ms: u64) {
        let chain = &mut self.chains[at];
        let id = chain.id;
        let users = self.backups.iter_mut();
        let users = users.filter(|it| it.kind == Kind::Continuous && it.chains.contains(&id));
        let users: Vec<_> = users.collect();
        let needs = users
            .iter()
            .map(|it| horizon_ms.max(it.from_ms).min(it.until_ms));
        let Some(needed_ms) = needs.min() else {
            return;
        };
        if chain.state == ChainState::Closed && chain.end.time_ms < needed_ms {
            for backup in users {
                backup.from_ms = backup.from_ms.max(chain.end.time_ms + 1);
                backup.chains.retain(|it| *it != id);
            }
        } else if let Some(start_ms) = chain.drop_before(needed_ms) {
            for backup in users {
                backup.from_ms = backup.from_ms.max(start_ms);
            }
        }
    }
}

impl Chain {
    /// Drops what precedes the last snapshot at `time_ms`. Returns the new start, if it changed.
    fn drop_before(&mut self, time_ms: u64) -> Option<u64> {
        let old = self
            .snapshots
            .iter()
            .take_while(|it| it.mark.time_ms <= time_ms);
        let dropped = old.count().checked_sub(1).filter(|count| *count > 0)?;
        self.snapshots.drain(..dropped);
        if let Some((&first, _)) = self.writers.range(..=self.segments().start).next_back() {
            self.writers = self.writers.split_off(&first);
        }
        Some(self.snapshots[0].mark.time_ms)
    }
}
