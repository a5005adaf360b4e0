//! Makes the nodes spill their values, however small, and checks their segments.
//!
//! Repair would hide a segment that a node has lost by its own fault. Any damage is therefore a
//! violation until [`rot`] injects some.

mod audit;
mod rot;

use super::readers::digests::each_key;
use super::resp::argv;
use super::world::World;
use crate::disk::SimDisk;
use crate::plan::Plan;
use crate::rng::Rng;
use holdfast_engine::tier::{ColdKey, ColdRef};
use holdfast_engine::{Engine, Value};
use holdfast_executor::executor::{Executor, TierState};
use holdfast_raft_log::{Attachments, Group};
use holdfast_store::{attachment_of, record};
use madsim::task::spawn;
use madsim::time::sleep;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The share of the resident values that one round spills.
const SPILLED: f64 = 0.8;
/// The number of late reads for which a node's cold references are kept.
const LATE_READS_MAX: usize = 32;

/// Returns the additional command-line arguments of every node.
pub fn arguments(plan: &Plan) -> Vec<String> {
    let capacity = plan.tiering.map(|it| it.capacity_bytes.to_string());
    let words = |it: String| {
        argv(&[
            "--ext-storage-enabled",
            "yes",
            "--ext-storage-capacity",
            &it,
        ])
    };
    capacity.map(words).unwrap_or_default()
}

/// Reads a cold value for a checker, or returns `None` if it is damaged. The disk's faults do not
/// apply, and the node does not notice the read.
pub fn peek(disk: &SimDisk, engine: &Engine, key: &[u8], cold: &ColdRef) -> Option<Value> {
    let disk = disk.core();
    let file = disk.open(&attachment_of(&cold.segment)?.path()).ok()?;
    let bytes = disk
        .read_at(file, cold.offset.into(), cold.len as usize)
        .ok()?;
    let parsed = record::parse(cold.segment.id(), cold.offset, &bytes);
    let (_, payload) = parsed.filter(|(name, _)| *name == key)?;
    holdfast_rdb::record::decode(payload, &engine.config().limits).ok()
}

fn running_group(executor: &Executor) -> Option<&Group> {
    executor.quorum()?.group().filter(|it| !it.is_stopping())
}

/// Returns the directory of a node's segments, unless its log has stopped and may be removed.
fn directory(executor: &Executor) -> Option<Attachments> {
    let dir = executor.core.tier.store()?.directory();
    let is_plain = !executor.core.settings.mode.is_durable();
    (is_plain || running_group(executor)?.attachments().is_same(dir)).then(|| dir.clone())
}

/// The state of a run's tiering. Clones share it.
#[derive(Clone)]
pub struct Tiers {
    world: World,
    /// Whether damage has been injected or reported.
    expects_damage: Arc<AtomicBool>,
    /// The machine whose key file has first listed each segment.
    origins: Arc<Mutex<BTreeMap<u128, usize>>>,
}

/// What one round on a machine leaves for the next.
#[derive(Default)]
struct Known {
    dir: Option<Attachments>,
    late_reads: Vec<ColdKey>,
    counts: [u64; 6],
}

impl Tiers {
    /// If the plan has tiering, spills at all data nodes until the run ends.
    pub fn start(world: &World) -> Tiers {
        let tiers = Tiers {
            world: world.clone(),
            expects_damage: Arc::default(),
            origins: Arc::default(),
        };
        if let Some(tiering) = world.plan.tiering {
            for machine in world.plan.data_machines() {
                spawn(tiers.clone().run(machine, tiering.interval_ms));
            }
        }
        tiers
    }

    /// Runs the final checks on a healed system.
    pub async fn finish(&self) {
        let world = &self.world;
        let Some(tiering) = world
            .plan
            .tiering
            .filter(|_| world.record.problems().is_empty())
        else {
            return;
        };
        let checks = async {
            audit::until_clean(world).await?;
            if tiering.has_rot && !(0..world.plan.nodes()).any(|it| world.is_lost(it)) {
                self.expects_damage.store(true, Relaxed);
                rot::run(world).await?;
                audit::until_clean(world).await?;
            }
            Ok::<(), String>(())
        };
        if let Err(what) = checks.await {
            world.problem(format!("tiering: {what}"));
        }
    }

    async fn run(self, machine: usize, interval_ms: u64) {
        let mut rng = Rng::new(self.world.plan.seed).derive("spills", machine as u64);
        let (on, mut known) = (self.world.machine(machine), Known::default());
        loop {
            sleep(Duration::from_millis(rng.below(2 * interval_ms))).await;
            let (tiers, rng) = (self.clone(), Rng::new(rng.u64()));
            let round = move |it: &mut Executor| tiers.round(machine, it, known, rng);
            known = on.look(round).await.unwrap_or_default();
        }
    }

    fn round(
        &self,
        machine: usize,
        executor: &mut Executor,
        mut known: Known,
        mut rng: Rng,
    ) -> Known {
        self.count(executor, &mut known.counts);
        let Some(dir) = directory(executor) else {
            return known;
        };
        if let Err(what) = self.check(machine, executor, &dir)
            && !self.expects_damage.swap(true, Relaxed)
        {
            self.world
                .problem(format!("n{machine} {what} without bit rot"));
        }
        if known.dir.as_ref().is_none_or(|it| !it.is_same(&dir)) {
            (known.dir, known.late_reads) = (Some(dir), Vec::new());
        }
        if matches!(executor.core.tier.state(), TierState::On | TierState::Full) {
            spill(executor, &mut known.late_reads, &mut rng);
        }
        if self.world.chaos_over() {
            known.late_reads.clear();
        }
        known
    }

    /// Checks that the node has found no damage, and has all segments that a restart would need.
    fn check(&self, machine: usize, executor: &Executor, dir: &Attachments) -> Result<(), String> {
        if dir.damage_count() > 0 {
            return Err("has found a damaged segment".into());
        }
        let snapshot = running_group(executor).and_then(Group::latest_snapshot);
        let (disk, record) = (self.world.machine(machine).disk, &self.world.record);
        for file in snapshot.iter().flat_map(|it| it.attachments()) {
            if disk.core().stat(&file.path()) != Some((false, file.meta().len)) {
                return Err(format!(
                    "has lost {} of its snapshot",
                    file.path().display()
                ));
            }
            let mut origins = self.origins.lock().unwrap();
            let origin = origins.entry(file.meta().id).or_insert_with(|| {
                record.count("segments_in_key_files", 1);
                machine
            });
            if *origin != machine {
                record.count("transferred_segment_samples", 1);
            }
        }
        Ok(())
    }

    fn count(&self, executor: &Executor, last: &mut [u64; 6]) {
        let stats = executor.tier_stats();
        let counts = [
            ("spilled_values", stats.spilled_values),
            ("async_reads", stats.reads.saturating_sub(stats.sync_reads)),
            ("cleaned_bytes", stats.cleaned_bytes),
            ("failed_spills", stats.write_errors),
            ("failed_reads", stats.read_errors),
            ("repaired_values", stats.repaired_values),
        ];
        for ((name, count), last) in counts.into_iter().zip(last) {
            // A restart resets the counts.
            let before = std::mem::replace(last, count);
            if count > before {
                self.world.record.count(name, count - before);
            }
        }
    }
}

/// Spills most resident values, and fetches former locations of keys that have been spilled again.
/// Such a fetch stands for a read that the disk has delayed that long.
fn spill(executor: &mut Executor, late_reads: &mut Vec<ColdKey>, rng: &mut Rng) {
    let (engine, mut resident) = (&executor.core.engine, Vec::new());
    let Some(store) = executor.core.tier.store_mut() else {
        return;
    };
    late_reads.retain(|old| {
        let has_moved = engine
            .cold_key(old.db, &old.key)
            .is_some_and(|it| it != *old);
        if has_moved {
            store.fetch(old.clone());
        }
        !has_moved && rng.chance(0.7)
    });
    each_key(engine, |db, key| match engine.cold_key(db, key) {
        Some(cold) if late_reads.len() < LATE_READS_MAX && rng.chance(0.1) => late_reads.push(cold),
        None if rng.chance(SPILLED) => resident.push((db, Box::from(key))),
        _ => {}
    });
    store.spill_keys(resident);
}
