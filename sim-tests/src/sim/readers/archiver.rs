//! Archives a shard in memory, and checks restores from such archives.

use super::Run;
use super::digests::{Digest, Digests};
use super::link::{Link, loses_position};
use crate::plan::Subject;
use crate::rng::Rng;
use holdfast_engine::{Engine, EngineConfig};
use holdfast_feed::{Batch, FeedError, Position, Read, Request, Start};
use holdfast_ids::ShardId;
use holdfast_rdb::DumpCodec;
use holdfast_replay::{Cut, History, MemoryHistory, Workspace, replay_shard, restore};
use madsim::time::sleep;
use std::io::Cursor;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// The number of random positions to which each archive is restored.
const RESTORES: usize = 3;

/// A part of a shard's log without gaps.
pub struct Archive {
    pub history: MemoryHistory,
    pub end: Position,
    /// The batches that make up `history`, each with the time from its request to its reply, in ms.
    pub reads: Vec<(Batch, Range<u64>)>,
}

impl Archive {
    /// Returns the time of a snapshot. As in `holdfast backup`, one that precedes the shard's first
    /// commit time is dated by the log after it.
    pub fn snapshot_ms(&self, base: usize) -> Option<u64> {
        let base = &self.history.bases[base];
        let batches = self.reads.iter().map(|it| &it.0);
        let mut later = batches.filter(|it| it.next.index >= base.position.index);
        match base.time_ms {
            u64::MAX => later.find_map(|it| it.complete_ms),
            time_ms => Some(time_ms),
        }
    }
}

/// Returns the archives of a shard. Each gap starts a new one.
pub(super) async fn follow(run: Rc<Run>, shard: ShardId, mut rng: Rng) -> Vec<Archive> {
    let mut archives = Vec::new();
    let mut current: Option<Archive> = None;
    while !run.is_done("archiver", shard, current.as_ref().map(|it| it.end.index)) {
        if let Ok(link) = Link::any(&run, shard, &mut rng).await
            && let Err(error) = extend(&run, link, shard, &mut current, &mut rng).await
            && loses_position(&run, &error)
        {
            archives.extend(current.take());
        }
    }
    archives.extend(current);
    archives
}

async fn extend(
    run: &Run,
    mut link: Link,
    shard: ShardId,
    current: &mut Option<Archive>,
    rng: &mut Rng,
) -> Result<(), FeedError> {
    let Archive {
        history,
        end,
        reads,
    } = match current {
        Some(archive) => archive,
        None => {
            let history = link.snapshot(shard, rng.chance(0.5)).await?;
            let end = history.bases[0].position;
            current.insert(Archive {
                history,
                end,
                reads: Vec::new(),
            })
        }
    };
    let mut snapshot = match rng.chance(0.1) {
        true => Some(link.snapshot(shard, true).await?),
        false => None,
    };
    for _ in 0..rng.range(1, 12) {
        let read = Read {
            start: Start::At(*end),
            block_ms: *rng.pick(&[0, 100]),
            bytes: *rng.pick(&[1, 2000, 1 << 20]),
        };
        let asked_ms = run.world.now_us() / 1000;
        let batch = link.request(Request::Read(read), Batch::decode).await?;
        reads.push((batch.clone(), asked_ms..run.world.now_us() / 1000));
        history.records.extend(batch.records);
        *end = batch.next;
        let newer = history.bases[history.bases.len() - 1].position.index + 1..=end.index;
        if let Some(it) = snapshot.take_if(|it| newer.contains(&it.bases[0].position.index)) {
            history.bases.extend(it.bases);
            history.files.extend(it.files);
        }
        if let Some(time_ms) = batch.complete_ms {
            let (name, position) = ("archive".into(), *end);
            link.request(
                Request::Ack {
                    name,
                    position,
                    time_ms,
                },
                Ok,
            )
            .await?;
        }
        if !batch.has_more {
            sleep(Duration::from_millis(rng.below(100))).await;
        }
    }
    Ok(())
}

pub fn empty_engine() -> Engine {
    Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()))
}

/// Returns a workspace that is so small that a replay needs several partitions.
pub(super) fn workspace() -> Workspace {
    Workspace::new(Cursor::new(Vec::new()), 200, || 0)
}

/// Returns everything that a shard stored at `cut`.
pub(super) fn replay(run: &Run, history: &MemoryHistory, cut: Cut) -> Result<Engine, String> {
    let mut engine = empty_engine();
    replay_shard(
        (history, cut),
        run.is_cluster(),
        0,
        &workspace(),
        &mut engine,
    )
    .map_err(|error| format!("{cut:?}: {error}"))?;
    Ok(engine)
}

/// Restores the archives to random positions. Returns the number of comparisons.
pub(super) fn check(
    run: &Run,
    archives: &[Archive],
    digests: &Digests,
    mut rng: Rng,
) -> Result<usize, String> {
    let mut compared = 0;
    for Archive { history, end, .. } in archives {
        let bases = history.bases.iter().map(|base| base.position);
        let positions = bases.chain(history.records.iter().map(|it| it.end(end.shard)));
        let mut samples: Vec<_> = positions
            .filter_map(|at| Some((at, digests.get(&(at.shard, at.index))?)))
            .collect();
        for _ in 0..RESTORES.min(samples.len()) {
            let (position, expected) = samples.swap_remove(rng.index(samples.len()));
            let engine = replay(run, history, Cut::Before(position))?;
            if Digest::of(&engine, None).stored != expected.stored {
                return Err(format!("the data differs from the shard's at {position}"));
            }
            compared += 1;
        }
    }
    let plan = &run.world.plan;
    // Older versions log no times.
    if plan.subject == Subject::Node && !plan.is_upgraded() {
        compared += check_cluster(run, archives, digests, &mut rng)?;
    }
    Ok(compared)
}

/// Restores all shards together. At a random time, each slot must come from exactly one shard. At
/// the end, the data must be the cluster's.
fn check_cluster(
    run: &Run,
    archives: &[Archive],
    digests: &Digests,
    rng: &mut Rng,
) -> Result<usize, String> {
    let is_current = |it: &&Archive| run.locate(it.end.shard).1 == Some(it.end.index);
    let current: Vec<&Archive> = archives.iter().filter(is_current).collect();
    if current.len() != run.world.plan.shards {
        return Ok(0);
    }
    let restore_at = |cut: Cut| {
        let histories = current.iter().map(|it| &it.history as &dyn History);
        let input: Vec<_> = histories.map(|history| (history, cut)).collect();
        let mut engine = empty_engine();
        let now_ms = if let Cut::Time(time_ms) = cut {
            time_ms
        } else {
            0
        };
        match restore(&input, true, now_ms, &workspace(), &mut engine) {
            Ok(summary) if summary.unowned.is_empty() => Ok(Digest::of(&engine, None).stored),
            Ok(summary) => Err(format!("{cut:?}: no shard has {:?}", summary.unowned)),
            Err(error) => Err(format!("{cut:?}: {error}")),
        }
    };
    // Shards disagree about ownership around the changes of slots.
    let first_ms = current.iter().map(|it| it.history.bases[0].time_ms).max();
    let records = current.iter().flat_map(|it| &it.history.records);
    let times: Vec<u64> = records
        .filter(
            |it| matches!(&it.body, holdfast_feed::Body::Slots(change) if change.peer.is_some()),
        )
        .filter_map(|it| it.time_ms.filter(|ms| Some(*ms) > first_ms))
        .collect();
    if !times.is_empty() && archives.len() == current.len() {
        restore_at(Cut::Time(*rng.pick(&times)))?;
    }
    let expected = current.iter().try_fold(0, |all, it| {
        Some(all ^ digests.get(&(it.end.shard, it.end.index))?.owned)
    });
    match expected {
        Some(digest) if digest != restore_at(Cut::End)? => {
            Err("the data differs from the cluster's at the end".into())
        }
        _ => Ok(usize::from(expected.is_some())),
    }
}
