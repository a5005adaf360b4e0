//! Two archivers that compete for one bucket. They replay the reads of a run into real [`Writer`]s,
//! after the run, so that they add no network traffic. Each can crash, or stall while the other
//! takes over.

use super::archiver::Archive as Source;
use crate::rng::Rng;
use holdfast_archive::{ChainState, Claim, Error, Location, Mark, ReadTime, Retention};
use holdfast_archive::{Snapshot, TAKEOVER_DELAY, Writer};
use holdfast_feed::Batch;
use holdfast_ids::ShardId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// A wrong clock is off by a multiple of this.
pub const OFFSET_MS_MIN: i64 = 3_600_000;
/// An archiver that reads this much later than the recorded read is catching up, and gets no marker.
const STALE_MS: u64 = 1500;

/// A clock that is far off for short periods. Servers keep their commit times in order, but
/// archives of earlier versions have such times.
#[derive(Default)]
pub struct Clock {
    /// The periods in real time, and the offset during each.
    faults: Vec<(Range<u64>, i64)>,
}

impl Clock {
    /// Half of the faults start at one of the `steps_ms`, preferably an early one.
    pub fn new(start_ms: u64, len_ms: u64, steps_ms: &[u64], rng: &mut Rng) -> Clock {
        let faults = (0..rng.below(3)).map(|_| {
            let among = 1 << rng.below(3);
            let step_ms = steps_ms.get(rng.index(among)).filter(|_| rng.chance(0.5));
            let from_ms = step_ms.map_or(start_ms + rng.below(len_ms + 1), |it| *it);
            let offset_ms = OFFSET_MS_MIN * rng.pick(&[-9000, -24, -1, 1, 24, 9000]);
            (
                from_ms..from_ms + (rng.range(100, 4000) >> rng.below(11)).max(1),
                offset_ms,
            )
        });
        Clock {
            faults: faults.collect(),
        }
    }

    pub fn shown_ms(&self, real_ms: u64) -> u64 {
        let fault = self.faults.iter().find(|it| it.0.contains(&real_ms));
        let shown_ms = real_ms.saturating_add_signed(fault.map_or(0, |it| it.1));
        shown_ms.max(1)
    }

    /// Returns the real times next to the faults.
    pub fn edges_ms(&self) -> impl Iterator<Item = u64> {
        self.faults
            .iter()
            .flat_map(|it| [it.0.start.saturating_sub(1), it.0.end])
    }

    pub fn is_wrong(&self, real_ms: u64) -> bool {
        self.shown_ms(real_ms) != real_ms
    }
}

/// What the archivers share.
pub struct Setting<'a> {
    pub location: Location,
    pub is_cluster: bool,
    pub sources: &'a [Source],
    pub clocks: BTreeMap<ShardId, Clock>,
    /// The archivers' own clock, and the Unix time at which the monotonic one starts.
    pub own_clock: Clock,
    pub epoch_ms: u64,
    pub retention: Option<Retention>,
    /// Where the newest backup ended when retention made each snapshot object the first of its
    /// chain, capped at the real time.
    pub retained_at_ms: BTreeMap<String, u64>,
    /// The index in `sources` of each snapshot object.
    pub origins: BTreeMap<String, usize>,
    /// How often a writer has opened the archive.
    pub openings: u64,
}

/// A chain that an archiver extends.
struct Follower {
    chain: u64,
    source: usize,
    /// The next of the source's reads, and that batch once an attempt to store it has failed.
    read: usize,
    pending: Option<Batch>,
    /// The next of the source's snapshots.
    base: usize,
}

#[derive(Default)]
pub struct Archiver {
    /// The claim, and when it was made.
    claim: Option<(Claim, u64)>,
    pub writer: Option<Writer>,
    /// The value of [`Setting::openings`] once it had opened the archive.
    opening: u64,
    followers: BTreeMap<ShardId, Follower>,
    pub stalled_until_ms: u64,
}

impl Archiver {
    /// Does the work that is due. An error other than a fault of the bucket is a bug.
    pub fn step(
        &mut self,
        setting: &mut Setting<'_>,
        now_ms: u64,
        rng: &mut Rng,
    ) -> Result<(), Error> {
        let result = match self.writer {
            _ if now_ms < self.stalled_until_ms => Ok(()),
            None => self.open(setting, now_ms, rng),
            Some(_) => self.follow(setting, now_ms, rng),
        };
        match result {
            Err(Error::Unavailable { .. }) => {}
            Err(Error::Busy(_)) => *self = Archiver::default(),
            other => return other,
        }
        Ok(())
    }

    fn open(&mut self, setting: &mut Setting<'_>, now_ms: u64, rng: &mut Rng) -> Result<(), Error> {
        let (mut claim, since_ms) = match self.claim.take() {
            Some(claim) => claim,
            None => (Claim::new(&setting.location)?, now_ms),
        };
        // Runs are short, so the delay of a takeover passes in three seconds.
        let waited = TAKEOVER_DELAY * (now_ms - since_ms) as u32 / 3000;
        if !claim.is_granted(Duration::ZERO) {
            claim.watch(waited)?;
        }
        if !claim.is_granted(waited) {
            self.claim = Some((claim, since_ms));
            return Ok(());
        }
        let writer = claim.into_writer(rng.u64())?;
        setting.openings += 1;
        self.opening = setting.openings;
        writer.set_cluster(setting.is_cluster);
        let chains = writer.view(|it| it.chains.clone());
        for chain in chains.iter().filter(|it| it.state == ChainState::Following) {
            let source = setting.origins[&chain.snapshots[0].object.name];
            let Source { history, reads, .. } = &setting.sources[source];
            let last = chain.snapshots[chain.snapshots.len() - 1]
                .mark
                .position
                .index;
            let follower = Follower {
                chain: chain.id,
                source,
                read: reads.partition_point(|it| it.0.next.index <= chain.end.position.index),
                pending: None,
                base: history
                    .bases
                    .partition_point(|it| it.position.index <= last),
            };
            self.followers.insert(chain.shard, follower);
        }
        self.writer = Some(writer);
        Ok(())
    }

    fn follow(
        &mut self,
        setting: &mut Setting<'_>,
        now_ms: u64,
        rng: &mut Rng,
    ) -> Result<(), Error> {
        let writer = self.writer.as_ref().expect("it is open");
        for (at, source) in setting.sources.iter().enumerate() {
            let shard = source.end.shard;
            let current = self.followers.get(&shard);
            let has_begun = source.reads.first().is_some_and(|it| it.1.end <= now_ms);
            if has_begun && current.is_none_or(|it| it.source < at) {
                if let Some(ended) = current {
                    writer.close_chain(ended.chain);
                }
                let follower = Follower {
                    chain: writer.start_chain(ChainState::Following, setting.mark(at, 0)),
                    source: at,
                    read: 0,
                    pending: None,
                    base: 0,
                };
                self.followers.insert(shard, follower);
            }
        }
        for follower in self.followers.values_mut() {
            follower.extend(writer, setting, now_ms)?;
        }
        writer.commit()?;
        if self.opening < setting.openings {
            return Err(Error::Invalid("a replaced archiver has committed".into()));
        }
        if rng.chance(0.15) {
            if let Some(retention) = setting.retention {
                let real_ms = setting.epoch_ms + now_ms;
                let own_ms = setting.own_clock.shown_ms(real_ms);
                writer.retain(retention, own_ms, || false)?;
                writer.view(|catalog| {
                    let until_ms = catalog.backups.last().map_or(0, |it| it.until_ms);
                    for first in catalog.chains.iter().filter_map(|it| it.snapshots.first()) {
                        let entry = setting.retained_at_ms.entry(first.object.name.clone());
                        entry.or_insert(until_ms.min(real_ms));
                    }
                });
            }
            writer.sweep(|| false)?;
        }
        Ok(())
    }
}

impl Setting<'_> {
    fn mark(&self, source: usize, base: usize) -> Mark {
        let source = &self.sources[source];
        let (time_ms, base) = (source.snapshot_ms(base), &source.history.bases[base]);
        Mark {
            position: base.position,
            time_ms: time_ms.map_or(0, |ms| self.clocks[&source.end.shard].shown_ms(ms)),
            slots: base.slots.clone(),
        }
    }
}

impl Follower {
    fn extend(
        &mut self,
        writer: &Writer,
        setting: &mut Setting<'_>,
        now_ms: u64,
    ) -> Result<(), Error> {
        let Source {
            history,
            reads,
            end,
        } = &setting.sources[self.source];
        while let Some(base) = history.bases.get(self.base)
            && base.position.index <= writer.view_chain(self.chain, |it| it.end.position.index)
        {
            let mut upload = writer.upload(self.chain, base.position, 0);
            upload.write(&history.files[self.base])?;
            // Each segment has at least one record, so none up to this one follows the snapshot.
            let earlier = writer.view_chain(self.chain, |it| {
                let after = history.records.iter().map(|record| record.index);
                let after = after.filter(|index| {
                    (base.position.index + 1..=it.end.position.index).contains(index)
                });
                it.next_segment
                    .saturating_sub(after.count() as u64)
                    .max(it.snapshots.last().map_or(0, |it| it.segment))
            });
            let snapshot = Snapshot {
                object: upload.finish()?,
                mark: setting.mark(self.source, self.base),
                emptied: base.emptied.clone(),
                segment: earlier,
                log_bytes: 0,
            };
            setting
                .origins
                .insert(snapshot.object.name.clone(), self.source);
            writer.add_snapshot(self.chain, snapshot);
            self.base += 1;
        }
        let clock = &setting.clocks[&end.shard];
        while let Some((batch, read_ms)) = reads.get(self.read).filter(|it| it.1.end <= now_ms) {
            let batch = self.pending.take().unwrap_or_else(|| {
                let mut batch = batch.clone();
                // These describe the servers' clocks, which `clock` replaces.
                batch.clocks.clear();
                for record in &mut batch.records {
                    record.time_ms = record.time_ms.map(|ms| clock.shown_ms(ms));
                }
                let is_current = read_ms.end + STALE_MS > now_ms || self.read + 1 == reads.len();
                batch.complete_ms = batch
                    .complete_ms
                    .filter(|_| is_current)
                    .map(|ms| clock.shown_ms(ms));
                batch
            });
            let time = ReadTime {
                monotonic_ms: read_ms.clone(),
                unix_ms: setting.own_clock.shown_ms(setting.epoch_ms + read_ms.end),
            };
            if let Err(error) = writer.append(self.chain, &batch, time) {
                self.pending = Some(batch);
                return Err(error);
            }
            self.read += 1;
        }
        Ok(())
    }
}
