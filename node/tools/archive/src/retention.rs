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

/// A snapshot that must be intact before older data is deleted.
pub(crate) struct Survivor<'a> {
    pub snapshot: &'a Snapshot,
    /// Its chain, if the log after it must be intact too.
    pub log: Option<&'a Chain>,
}

impl Catalog {
    /// Removes what `retention` does not require.
    ///
    /// Ages are measured from the end of the newest backup if that is before `now_ms`, so that an
    /// archive does not expire while backups fail, or because this machine's clock is ahead.
    pub fn retain(&mut self, retention: Retention, now_ms: u64) {
        let newest_ms = self.backups.last().map_or(0, |it| it.until_ms.min(now_ms));
        let horizon_ms = retention.keep_ms.map(|ms| newest_ms.saturating_sub(ms));
        let mut newer = self.backups.len();
        self.backups.retain(|backup| {
            newer -= 1;
            newer < retention.keep_last.max(1) || horizon_ms.is_some_and(|ms| backup.until_ms >= ms)
        });
        if let Some(horizon_ms) = horizon_ms {
            for at in 0..self.chains.len() {
                self.shorten(at, horizon_ms);
            }
        }
        self.drop_unused_chains(|chain| chain.state != ChainState::Closed);
    }

    /// Returns what replaces the data that retention has removed from `before`: the first snapshot
    /// of each shortened chain, and the newest state if whole backups are gone.
    pub(crate) fn survivors(&self, before: &Catalog) -> Vec<Survivor<'_>> {
        let firsts = self.chains.iter().filter_map(|chain| {
            let snapshot = chain.snapshots.first()?;
            let is_new = before.chain(chain.id)?.snapshots.first() != Some(snapshot);
            is_new.then_some(Survivor {
                snapshot,
                log: None,
            })
        });
        let newest = self
            .backups
            .last()
            .filter(|_| self.backups.len() < before.backups.len());
        let chains = newest.into_iter().flat_map(|it| self.chains_of(it));
        let lasts = chains.filter_map(|it| {
            Some(Survivor {
                snapshot: it.snapshots.last()?,
                log: Some(it),
            })
        });
        firsts.chain(lasts).collect()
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
