//! Computes the keys that a spool's steps leave behind, within the memory budget.
//!
//! The steps are applied to an empty engine. If it outgrows the budget, it is discarded, and the
//! spool is divided in one of two ways:
//!
//! 1. *By key.* Keys that no step links are independent, so each [group](crate::groups) goes to one
//!    partition. Steps without keys, such as `FLUSHALL`, go to all of them.
//! 2. *By time.* A long log can link most keys, as `RENAME tmp key:N` does. Its first half links
//!    fewer. That half is evaluated on its own, and its result is the snapshot for the second half.
//!
//! Data that neither way divides at a reasonable cost may exceed the budget: a single large value,
//! or values that the log combines again and again.

use crate::groups::Groups;
use crate::spool::{Action, Spool, Step, Totals};
use crate::{Error, Key, parallel};
use holdfast_engine::derived::WalkCursor;
use holdfast_engine::tier::Stored;
use holdfast_engine::{ApplyState, Engine, EngineConfig};
use holdfast_ids::SlotSet;
use holdfast_rdb::DumpCodec;

/// Bounds on the number of partitions in one division. Each has a buffer of one block.
const PARTITIONS_MIN: u64 = 8;
pub(crate) const PARTITIONS_MAX: u64 = 256;

/// The assumed ratio between the memory of keys and the size of the steps that create them.
const EXPANSION: u64 = 4;

/// A spool counts as indivisible after this many consecutive divisions that barely shrank it.
const STALLS_MAX: u32 = 3;

/// With fewer linked keys, each half of a spool would need the same ones.
const HALVED_KEYS_MIN: u64 = 4;

/// The number of time slices allowed in addition to those that a spool's size justifies.
const EXTRA_SLICES: u64 = 32;

/// A division by time may be expected to reload at most this multiple of a spool's size.
const RELOADS_MAX: u64 = 16;

/// The free space in the engine's pages that does not count against the budget.
const SLACK_BYTES: usize = 8 << 20;

pub(crate) type Emit<'a> = &'a mut dyn FnMut(Key<'_>) -> Result<(), Error>;

/// The settings of the engines that apply effects.
#[derive(Clone, Copy)]
pub(crate) struct Evaluator {
    pub is_cluster: bool,
    /// The time for state that effects do not determine, such as when a consumer was last seen.
    pub now_ms: u64,
}

/// The divisions that led to a spool.
#[derive(Clone, Copy)]
struct Lineage {
    depth: u64,
    /// See [`STALLS_MAX`].
    stalls: u32,
    /// The number of time slices into which the spool may still be divided. This bounds the work,
    /// because each slice may have to load and store the same large values.
    slices: u64,
    /// Whether the last division by key left most multi-key effects in this spool, and a division
    /// by time is likely to separate them.
    is_entangled: bool,
}

impl Lineage {
    fn can_divide(self, spool: &Spool<'_>) -> bool {
        spool.totals.has_several_keys && self.stalls < STALLS_MAX
    }
}

impl Evaluator {
    pub fn engine(self) -> Engine {
        let config = EngineConfig {
            cluster: self.is_cluster,
            ..EngineConfig::default()
        };
        Engine::new(config, Box::new(DumpCodec::default()))
    }

    /// Passes each key that results from these independent spools to `emit`, once.
    pub fn evaluate(self, spools: Vec<Spool<'_>>, emit: Emit<'_>) -> Result<(), Error> {
        let lineage = Lineage {
            depth: 0,
            stalls: 0,
            slices: u64::MAX,
            is_entangled: false,
        };
        self.solve(spools.into_iter().map(|it| (it, lineage)).collect(), emit)
    }

    fn solve(self, mut parts: Vec<(Spool<'_>, Lineage)>, emit: Emit<'_>) -> Result<(), Error> {
        parts.retain(|(spool, _)| spool.totals.keyed > 0);
        let Some(workspace) = parts.first().map(|(spool, _)| spool.workspace) else {
            return Ok(());
        };
        // Only one partition at a time may exceed the budget.
        let (bounded, large): (Vec<_>, Vec<_>) = parts.into_iter().partition(|(spool, lineage)| {
            lineage.can_divide(spool) && spool.totals.largest_payload <= workspace.memory_bytes / 16
        });
        let mut oversized = Vec::new();
        for (parts, threads) in [(bounded, workspace.threads), (large, 0)] {
            parallel::map(
                parts,
                threads,
                |(mut spool, lineage)| (self.apply_all(&mut spool, lineage), spool, lineage),
                |(engine, spool, lineage)| match engine? {
                    Some(engine) => {
                        drop(spool);
                        emit_keys(&engine, emit)
                    }
                    None => {
                        oversized.push((spool, lineage));
                        Ok(())
                    }
                },
            )?;
        }
        oversized
            .into_iter()
            .try_for_each(|(spool, lineage)| self.divide(spool, lineage, emit))
    }

    fn divide(self, spool: Spool<'_>, mut lineage: Lineage, emit: Emit<'_>) -> Result<(), Error> {
        let (totals, budget) = (spool.totals, spool.workspace.memory_bytes);
        let pieces = totals.bytes * EXPANSION / budget as u64;
        lineage.depth += 1;
        lineage.slices = lineage.slices.min(2 * pieces + EXTRA_SLICES);
        if lineage.is_entangled && totals.joins > 1 && lineage.slices > 1 {
            return self.divide_by_time(spool, lineage, emit);
        }
        let count = pieces
            .min(affordable_partitions(totals.bytes, totals.shared_bytes))
            .clamp(PARTITIONS_MIN, PARTITIONS_MAX) as usize;
        let (parts, linked_keys) = divide_by_key(spool, count, lineage.depth)?;
        let is_most = |part: u64, all: u64| part * 4 > all * 3;
        let parts = parts.into_iter().map(|part| {
            let has_stalled = is_most(part.totals.keyed, totals.keyed);
            let lineage = Lineage {
                stalls: if has_stalled { lineage.stalls + 1 } else { 0 },
                is_entangled: is_worth_slicing(part.totals, linked_keys)
                    && is_most(part.totals.joins, totals.joins),
                ..lineage
            };
            (part, lineage)
        });
        self.solve(parts.collect(), emit)
    }

    fn divide_by_time(
        self,
        spool: Spool<'_>,
        lineage: Lineage,
        emit: Emit<'_>,
    ) -> Result<(), Error> {
        let [mut first, mut second, mut resumed] = [(); 3].map(|()| Spool::new(spool.workspace));
        let half = spool.totals.joins / 2;
        spool.drain(|step| match first.totals.joins < half {
            true => first.push(step),
            false => second.push(step),
        })?;
        second.flush()?;
        let lineage = Lineage {
            stalls: 0,
            slices: lineage.slices / 2,
            is_entangled: false,
            ..lineage
        };
        self.solve(vec![(first, lineage)], &mut |key| resumed.push_key(key))?;
        resumed.append(second)?;
        self.solve(vec![(resumed, lineage)], emit)
    }

    /// Applies all steps to a new engine. Returns `None` if the spool must be divided.
    fn apply_all(self, spool: &mut Spool<'_>, lineage: Lineage) -> Result<Option<Engine>, Error> {
        let workspace = spool.workspace;
        // One table is faster than a table per slot. Slots matter only if they are emptied, and for
        // time series, whose links cannot cross them.
        let is_cluster = self.is_cluster && (spool.totals.empties_slots || spool.totals.links > 0);
        let mut engine = Evaluator { is_cluster, ..self }.engine();
        let mut state = ApplyState::default();
        let baseline = (workspace.allocated)();
        let can_divide = lineage.can_divide(spool);
        let fits = spool.scan_batches(|action, db, payload| {
            self.apply(&mut engine, &mut state, action, db, payload)?;
            if engine.pending_free() > 0 {
                while engine.free_step(4096) {}
            }
            let used = usize::try_from((workspace.allocated)().wrapping_sub(baseline)).unwrap_or(0)
                + engine.entry_bytes()
                + engine.unused_bytes().saturating_sub(SLACK_BYTES);
            workspace.record_peak(used);
            Ok(used <= workspace.memory_bytes || !can_divide)
        })?;
        Ok(fits.then_some(engine))
    }

    pub fn apply(
        self,
        engine: &mut Engine,
        state: &mut ApplyState,
        action: Action,
        db: u16,
        payload: &[u8],
    ) -> Result<(), Error> {
        engine.make_database(db);
        state.db = db;
        match action {
            Action::Load | Action::LoadSimple => {
                engine
                    .load_chunk(db, payload, self.now_ms, |_, _| Ok(()), None)
                    .map_err(Error::Data)?;
            }
            Action::Apply | Action::ApplySimple => engine
                .apply(payload, state, self.now_ms)
                .map_err(Error::data)?,
            Action::EmptySlots => {
                let slot = u16::from_le_bytes;
                let ranges = payload.as_chunks().0.iter();
                let ranges = ranges.map(|&[a, b, c, d]| (slot([a, b]), slot([c, d])));
                engine.flush_slots(&SlotSet::from_ranges(ranges));
            }
        }
        Ok(())
    }
}

/// Groups fall apart only in time slices that link each key about once, and each slice loads and
/// stores its keys again.
fn is_worth_slicing(totals: Totals, linked_keys: u64) -> bool {
    linked_keys >= HALVED_KEYS_MIN
        && (2 * totals.joins / linked_keys).saturating_mul(totals.loaded_bytes)
            <= RELOADS_MAX * totals.bytes
}

/// Returns the number of partitions whose copies of the steps without keys add a quarter to `bytes`.
pub(crate) fn affordable_partitions(bytes: u64, shared_bytes: u64) -> u64 {
    (bytes / 4).checked_div(shared_bytes).unwrap_or(u64::MAX)
}

/// Returns `count` independent partitions, and [`Groups::linked_keys`].
fn divide_by_key(
    mut spool: Spool<'_>,
    count: usize,
    salt: u64,
) -> Result<(Vec<Spool<'_>>, u64), Error> {
    // The buckets take at most half of the budget, and are mostly empty if that suffices.
    let buckets_max = (spool.workspace.memory_bytes as u64 / 8).max(1024);
    let mut groups = Groups::new((spool.totals.links * 64).min(buckets_max), salt);
    if spool.totals.links > 0 {
        spool.scan(|step| {
            for pair in step.keys.windows(2) {
                groups.link(pair[0], pair[1]);
            }
            Ok(true)
        })?;
    }
    let mut parts: Vec<Spool<'_>> = (0..count).map(|_| Spool::new(spool.workspace)).collect();
    spool.drain(|step| distribute(step, &mut groups, &mut parts))?;
    parts.iter_mut().try_for_each(Spool::flush)?;
    Ok((parts, groups.linked_keys))
}

/// Adds a step to the partition of its keys, or to all partitions if it has none.
pub(crate) fn distribute(
    step: Step<'_>,
    groups: &mut Groups,
    parts: &mut [Spool<'_>],
) -> Result<(), Error> {
    match step.keys.first() {
        Some(key) => parts[groups.partition(*key, parts.len())].push(step),
        None => parts.iter_mut().try_for_each(|part| part.push(step)),
    }
}

pub(crate) fn emit_keys(engine: &Engine, emit: Emit<'_>) -> Result<(), Error> {
    let mut emitted = 0;
    for db in (0..=u16::MAX).take(engine.databases_len()) {
        let mut cursor = Some(WalkCursor::default());
        while let Some(from) = cursor {
            let mut result = Ok(());
            cursor = engine.walk_stored(db, from, &mut |name| {
                if let (Ok(()), Some((Stored::Resident(value), expire_at_ms))) =
                    (&result, engine.stored(db, name))
                {
                    emitted += 1;
                    result = emit(Key {
                        db,
                        name,
                        expire_at_ms,
                        value,
                    });
                }
            });
            result?;
        }
    }
    assert_eq!(emitted, engine.stored_len(), "each key is visited once");
    Ok(())
}
