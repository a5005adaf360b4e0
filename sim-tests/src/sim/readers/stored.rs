//! Runs the [competing archivers](super::writers), and checks what a reader finds in their bucket.

use super::Run;
use super::archiver::{Archive as Source, empty_engine, replay, workspace};
use super::bucket::SimulatedBucket;
use super::digests::{Digest, Digests};
use super::writers::{Archiver, Clock, OFFSET_MS_MIN, Setting};
use crate::rng::Rng;
use holdfast_archive::{Archive, Chain, ChainState, Retention};
use holdfast_feed::{Body, Record};
use holdfast_replay::{Base, Cut, History, MemoryHistory, restore};
use std::collections::BTreeMap;
use std::io::Read;

const STEP_MS: u64 = 500;
/// The steps after the last read, in which one archiver must take over and catch up.
const FINAL_STEPS: u64 = 16;
/// The number of random times that are looked up in each chain.
const TIMES: usize = 20;

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Returns the number of comparisons.
pub(super) fn check(
    run: &Run,
    sources: &[Source],
    digests: &Digests,
    mut rng: Rng,
) -> Result<usize, String> {
    let reads = || sources.iter().flat_map(|it| &it.reads);
    let markers =
        reads().filter_map(|(batch, read_ms)| batch.complete_ms?.checked_sub(read_ms.end));
    let times_ms = || reads().map(|it| it.1.end);
    let (Some(epoch_ms), Some(first_ms), Some(last_ms)) =
        (markers.max(), times_ms().min(), times_ms().max())
    else {
        return Ok(0);
    };
    let bucket = SimulatedBucket::new(rng.derive("faults", 0));
    let retention = rng.chance(0.5).then(|| Retention {
        keep_ms: Some(rng.range(1000, 10_000)),
        keep_last: 0,
    });
    let mut clock = |records: &[Record]| {
        let steps_ms = Vec::from_iter(records.iter().filter_map(|it| it.time_ms));
        Clock::new(epoch_ms + first_ms, last_ms - first_ms, &steps_ms, &mut rng)
    };
    let mut setting = Setting {
        location: bucket.location(),
        is_cluster: run.is_cluster(),
        sources,
        clocks: sources
            .iter()
            .map(|it| (it.end.shard, clock(&it.history.records)))
            .collect(),
        own_clock: clock(&[]),
        epoch_ms,
        retention,
        retained_at_ms: BTreeMap::new(),
        origins: BTreeMap::new(),
        openings: 0,
    };

    let mut archivers = [Archiver::default(), Archiver::default()];
    let mut committed = BTreeMap::new();
    for now_ms in (first_ms..=last_ms).step_by(STEP_MS as usize) {
        for archiver in &mut archivers {
            match rng.below(40) {
                0 => *archiver = Archiver::default(),
                1 | 2 if archiver.writer.is_some() => {
                    archiver.stalled_until_ms = now_ms + rng.range(1000, 7000)
                }
                _ => step(archiver, &mut setting, now_ms, &mut committed, &mut rng)?,
            }
        }
    }
    bucket.heal();
    for now_ms in (1..=FINAL_STEPS).map(|it| last_ms + it * STEP_MS) {
        for archiver in &mut archivers {
            archiver.stalled_until_ms = 0;
            step(archiver, &mut setting, now_ms, &mut committed, &mut rng)?;
        }
    }
    let writers = Vec::from_iter(archivers.iter().filter_map(|it| it.writer.as_ref()));
    let [writer] = writers[..] else {
        return Err(format!("{} archivers remain", writers.len()));
    };
    writer.sweep(|| false).map_err(text)?;

    let archive = Archive::open(&setting.location).map_err(text)?;
    let mut faults = Vec::new();
    archive.verify(|it| faults.push(it)).map_err(text)?;
    faults.pop().map_or(Ok(()), |it| Err(text(it)))?;
    let (mut histories, mut compared) = (BTreeMap::new(), 0);
    for chain in &archive.catalog().chains {
        let source = &sources[setting.origins[&chain.snapshots[0].object.name]];
        let history = download(&archive, chain).map_err(text)?;
        compared += check_data(run, chain, &history, source, digests, &mut rng)?;
        compared += check_times(&archive, chain, &history, source, &setting, &mut rng)?;
        histories.insert(chain.id, history);
    }
    Ok(compared + check_latest(run, &archive, &histories, sources, digests)?)
}

/// Runs an archiver, and checks that no writer loses the progress that any has committed.
fn step(
    archiver: &mut Archiver,
    setting: &mut Setting<'_>,
    now_ms: u64,
    committed: &mut BTreeMap<String, u64>,
    rng: &mut Rng,
) -> Result<(), String> {
    let was_open = archiver.writer.is_some();
    archiver.step(setting, now_ms, rng).map_err(text)?;
    let Some(writer) = &archiver.writer else {
        return Ok(());
    };
    let chains = writer.view(|catalog| {
        let chains = catalog
            .chains
            .iter()
            .filter(|it| it.state == ChainState::Following);
        Vec::from_iter(
            chains.filter_map(|it| Some((it.id, it.snapshots.first()?.object.name.clone()))),
        )
    });
    for (chain, name) in chains {
        let Some(end) = writer.committed_end(chain) else {
            continue;
        };
        let known = committed.entry(name).or_default();
        if !was_open && end.position.index < *known {
            return Err(format!(
                "a successor resumes at {}, before the committed {known}",
                end.position
            ));
        }
        *known = end.position.index.max(*known);
    }
    Ok(())
}

/// Reads a chain with the times that a restore uses.
fn download(archive: &Archive, chain: &Chain) -> Result<MemoryHistory, Box<dyn std::error::Error>> {
    let mut history = MemoryHistory::default();
    for snapshot in &chain.snapshots {
        let mut file = Vec::new();
        archive.snapshot(snapshot)?.read_to_end(&mut file)?;
        history.files.push(file);
        history.bases.push(Base {
            position: snapshot.mark.position,
            time_ms: chain.time_of(&snapshot.mark),
            slots: snapshot.mark.slots.clone(),
            emptied: snapshot.emptied.clone(),
        });
    }
    for record in archive.records(chain, &chain.snapshots[0]) {
        let record = record?;
        let time_ms = record
            .time_ms
            .map(|ms| chain.timeline.effective_ms(record.index, ms));
        history.records.push(Record { time_ms, ..record });
    }
    Ok(history)
}

fn check_data(
    run: &Run,
    chain: &Chain,
    history: &MemoryHistory,
    source: &Source,
    digests: &Digests,
    rng: &mut Rng,
) -> Result<usize, String> {
    let (shard, start) = (chain.shard, history.bases[0].position);
    let indexes = start.index + 1..=chain.end.position.index;
    let expected = source
        .history
        .records
        .iter()
        .filter(|it| indexes.contains(&it.index));
    if !expected
        .map(|it| (it.index, &it.body))
        .eq(history.records.iter().map(|it| (it.index, &it.body)))
    {
        return Err(format!(
            "the records after {start} differ from those that were read"
        ));
    }
    let positions = history
        .records
        .iter()
        .map(|it| it.end(shard))
        .chain([start]);
    let samples =
        Vec::from_iter(positions.filter_map(|at| Some((at, digests.get(&(shard, at.index))?))));
    if samples.is_empty() {
        return Ok(0);
    }
    let (position, expected) = *rng.pick(&samples);
    match Digest::of(&replay(run, history, Cut::Before(position))?, None).stored == expected.stored
    {
        true => Ok(1),
        false => Err(format!("the data differs from the shard's at {position}")),
    }
}

/// A real time must select the writes that preceded it, or be refused. Retention must leave the
/// period that it promises.
fn check_times(
    archive: &Archive,
    chain: &Chain,
    history: &MemoryHistory,
    source: &Source,
    setting: &Setting<'_>,
    rng: &mut Rng,
) -> Result<usize, String> {
    let real = &source.history;
    let readings = source.reads.iter().flat_map(|(batch, _)| {
        let records = batch.records.iter().map(|it| it.time_ms);
        records.chain(batch.complete_ms.map(Some))
    });
    let readings = [Some(real.bases[0].time_ms)].into_iter().chain(readings);
    // The real times are known only if the servers' own clocks ran forward.
    let is_ordered = |times: &Vec<u64>| times.is_sorted_by(|a, b| a.saturating_sub(*b) < 500);
    let Some(times) = readings.collect::<Option<Vec<u64>>>().filter(is_ordered) else {
        return Ok(0);
    };
    let (first_ms, last_ms) = (times[0], times[times.len() - 1]);
    let clock = &setting.clocks[&chain.shard];
    // A fault at either end of a log is indistinguishable from a long idle period.
    let ends_wrong = chain.end.time_ms.abs_diff(last_ms) >= OFFSET_MS_MIN as u64 / 2;
    if chain.end.position != source.end || clock.is_wrong(first_ms) || ends_wrong {
        return Ok(0);
    }
    let start = history.bases[0].position;
    let dropped = real
        .bases
        .iter()
        .position(|it| it.position == start)
        .expect("a snapshot of the source");
    let start_ms = source
        .snapshot_ms(dropped)
        .ok_or_else(|| format!("retention has kept no dated snapshot up to {start}"))?;
    let keep_ms = setting
        .retention
        .and_then(|it| it.keep_ms)
        .unwrap_or(u64::MAX);
    // The period ends with the newest backup, which continues after a shard's removal or a gap.
    let retained_ms = setting.retained_at_ms.get(&chain.snapshots[0].object.name);
    let end_ms = retained_ms.map_or(last_ms, |ms| last_ms.max(*ms));
    if dropped > 0 && end_ms.saturating_sub(start_ms) + 500 < keep_ms {
        return Err(format!(
            "retention has kept only the log after {start}, from {start_ms} to {end_ms}, which is \
             less than {keep_ms} ms"
        ));
    }
    // Retention may have moved the start of the log into a fault.
    if clock.is_wrong(start_ms) {
        return Ok(0);
    }
    // Until a shard of a cluster gets slots, a restore takes no keys from it, wherever it cuts.
    let is_keyless = setting.is_cluster && real.bases[0].slots.owned().is_empty();
    let first_slots = real
        .records
        .iter()
        .find(|it| matches!(it.body, Body::Slots(_)));
    let keyless_ms = is_keyless.then(|| first_slots.and_then(|it| it.time_ms).unwrap_or(u64::MAX));
    let mut compared = 0;
    let random = (0..TIMES).map(|_| rng.range(start_ms, last_ms));
    for time_ms in random.chain(
        clock
            .edges_ms()
            .filter(|it| (start_ms..=last_ms).contains(it)),
    ) {
        if archive.catalog().doubt(time_ms).is_some()
            || !chain.has_time(time_ms)
            || Some(time_ms) <= keyless_ms
        {
            continue;
        }
        let cut = |history: &MemoryHistory| {
            let mut records = history.records.iter().filter(|it| it.index > start.index);
            records
                .find(|it| it.time_ms > Some(time_ms))
                .map(|it| it.index)
        };
        if cut(history) != cut(real) {
            return Err(format!(
                "{time_ms} cuts {} before {:?} instead of {:?}: {:?}",
                chain.shard,
                cut(history),
                cut(real),
                chain.timeline
            ));
        }
        compared += 1;
    }
    Ok(compared)
}

/// If the logs were read without a gap, their ends must be the latest state, whatever the clocks did.
fn check_latest(
    run: &Run,
    archive: &Archive,
    histories: &BTreeMap<u64, MemoryHistory>,
    sources: &[Source],
    digests: &Digests,
) -> Result<usize, String> {
    let is_current = |it: &Source| run.locate(it.end.shard).1 == Some(it.end.index);
    if sources.len() != run.world.plan.shards.max(1) || !sources.iter().all(is_current) {
        return Ok(0);
    }
    let catalog = archive.catalog();
    let Some(latest) = catalog.latest().ok().filter(|it| it.is_exact) else {
        return match run.is_cluster() {
            // Slots may be unassigned or moving.
            true => Ok(0),
            false => Err("the archive lacks the server's latest state".into()),
        };
    };
    let chains = catalog.chains_at_end(latest);
    if let Some(chain) = chains
        .iter()
        .find(|chain| sources.iter().all(|it| it.end != chain.end.position))
    {
        return Err(format!("the latest state ends at {}", chain.end.position));
    }
    let expected = sources.iter().try_fold(0, |all, it| {
        let digest = digests.get(&(it.end.shard, it.end.index))?;
        Some(
            all ^ if run.is_cluster() {
                digest.owned
            } else {
                digest.stored
            },
        )
    });
    let Some(expected) = expected else {
        return Ok(0);
    };
    let input = Vec::from_iter(
        chains
            .iter()
            .map(|it| (&histories[&it.id] as &dyn History, Cut::End)),
    );
    let mut engine = empty_engine();
    restore(&input, run.is_cluster(), 0, &workspace(), &mut engine).map_err(text)?;
    match Digest::of(&engine, None).stored == expected {
        true => Ok(1),
        false => Err("the latest state differs from the members' data".into()),
    }
}
