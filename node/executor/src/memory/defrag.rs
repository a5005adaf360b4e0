//! Keeps resident memory close to the data: returns idle memory to the OS, and schedules active
//! defragmentation (`activedefrag`).
//!
//! A run starts when too much of the allocator's pages is unused, and takes about the configured
//! share of CPU time. Two further rules keep resident memory within `maxmemory` plus an allowance:
//!
//! - Beyond the allowance, each turn pays for the memory that it has taken with further steps, so
//!   writes cannot outrun compaction. A run frees most pages only near its end, so it must end
//!   before memory has grown by much more.
//! - Waste that a whole run could not remove counts against `maxmemory`, as far as it exceeds the
//!   allowance.

use crate::core::Core;

/// Free memory is returned once it has been idle for a whole period of this length.
const AGE_MS: u64 = 1000;
/// Growth of the heap after which the waste is measured without waiting for the tick.
const GROWTH_BYTES: usize = 256 << 10;

/// The allowance is this share of `maxmemory`, but at least [`ALLOWANCE_BYTES_MIN`].
const ALLOWANCE_SHARE: usize = 8;
const ALLOWANCE_BYTES_MIN: usize = 6 << 20;
/// Beyond the allowance, a run ends before memory grows by this share of `maxmemory`.
const RUN_SHARE: usize = 32;
/// At most this share of `maxmemory` is set aside for waste. Eviction causes waste too, so without
/// a limit it could empty the cache.
const RESERVE_SHARE: usize = 4;
/// The keys that a step examines and the bytes that it moves, to estimate the length of a run.
const KEYS_PER_STEP: usize = 200;
const BYTES_PER_STEP: usize = 512 << 10;
/// A turn pays this many owed steps, or this share of them if that is more. Turns that apply large
/// batches of log entries would otherwise fall ever further behind.
const OWED_STEPS: usize = 32;
const OWED_SHARE: usize = 4;

/// A turn's regular steps end once they have taken this long.
const TURN_NS: u64 = 250_000;
/// The same for owed steps.
const OWED_TURN_NS: u64 = 20_000_000;
/// Limits of the pause after a run that freed little. It doubles with each such run.
const PAUSE_MS: (u64, u64) = (1000, 60_000);

/// The state of the current defragmentation run, and statistics of earlier ones.
#[derive(Debug, Default)]
pub(crate) struct Defrag {
    run: Option<Run>,
    /// Total duration of the completed runs, in milliseconds.
    total_ms: u64,
    /// Number of steps of the last run.
    last_steps: usize,
    pause: Pause,
    /// The waste that counts against `maxmemory`.
    reserved_bytes: usize,
    /// The size of the heap from which growth is measured. `None` if the host does not own it.
    taken_bytes: Option<usize>,
    next_age_ms: u64,
    /// Whether idle memory is being returned.
    is_releasing: bool,
}

#[derive(Debug)]
struct Run {
    /// Share of CPU time in percent.
    effort: u64,
    since_ms: u64,
    next_us: u64,
    /// The waste when the run began.
    wasted_bytes: usize,
    steps: usize,
    /// Steps that are due regardless of `effort`.
    owed_steps: usize,
}

/// Delays the next run after one that freed little, unless the waste grows.
#[derive(Debug, Default)]
struct Pause {
    ms: u64,
    until_ms: u64,
    wasted_bytes_max: usize,
}

fn allowance(max: usize) -> usize {
    ALLOWANCE_BYTES_MIN.max(max / ALLOWANCE_SHARE)
}

impl Defrag {
    /// Returns the share of CPU time in percent, or 0 while idle.
    pub(crate) fn effort(&self) -> u64 {
        self.run.as_ref().map_or(0, |run| run.effort)
    }

    /// Returns the total duration of the completed runs, in milliseconds.
    pub(crate) fn total_ms(&self) -> u64 {
        self.total_ms
    }

    /// Returns how long the current run has lasted, or 0 while idle.
    pub(crate) fn running_ms(&self, core: &Core) -> u64 {
        let run = self.run.as_ref();
        run.map_or(0, |run| core.now.mono_ms().saturating_sub(run.since_ms))
    }

    /// Returns the part of `maxmemory` that eviction keeps free, because waste occupies it.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes as u64
    }

    /// Returns when the next step is due.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        match &self.run {
            _ if self.is_releasing => Some(0),
            Some(run) if run.owed_steps > 0 => Some(0),
            run => run.as_ref().map(|run| run.next_us.div_ceil(1000)),
        }
    }

    /// Performs the periodic work.
    pub(crate) fn tick(&mut self, core: &mut Core) {
        if !core.host.owns_heap() {
            return;
        }
        self.taken_bytes
            .get_or_insert_with(holdfast_heap::taken_bytes);
        if core.now.mono_ms() >= self.next_age_ms {
            self.next_age_ms = core.now.mono_ms() + AGE_MS;
            core.engine.age_memory();
            self.is_releasing = true;
        }
        self.plan(core, 0);
    }

    /// Starts a run if one is due, and sets its pace. The heap has just grown by `grown` bytes.
    fn plan(&mut self, core: &mut Core, grown: usize) {
        let Some(limits) = core.settings.defrag else {
            core.engine.defrag_end();
            (self.pause, self.reserved_bytes) = Default::default();
            return;
        };
        let (wasted, used) = (core.engine.wasted_bytes(), core.used_memory() as usize);
        let max = core.settings.memory_bytes_max as usize;
        let excess = wasted.saturating_sub(allowance(max));
        self.reserved_bytes = match core.engine.config().eviction.rank {
            Some(_) => self.reserved_bytes.min(excess).min(max / RESERVE_SHARE),
            None => 0,
        };
        let (percent, now) = (wasted * 100 / used.max(1), core.now);
        let is_paused =
            now.mono_ms() < self.pause.until_ms && wasted <= self.pause.wasted_bytes_max;
        let is_due = wasted > limits.ignore_bytes && percent > limits.threshold.0 && !is_paused;
        if self.run.is_none() && is_due {
            core.engine.defrag_begin();
            self.run = Some(Run {
                effort: 0,
                since_ms: now.mono_ms(),
                next_us: now.mono_us,
                wasted_bytes: wasted,
                steps: 0,
                owed_steps: 0,
            });
        }
        let Some(run) = &mut self.run else {
            return;
        };
        run.effort = run.effort.max(limits.effort(percent));
        run.effort = run.effort.min(limits.effort(usize::MAX));
        // The growth within which the run must end. Replayed and replicated writes cannot be refused
        // at the host's limit, so it applies even without `maxmemory`.
        let room = core.host.memory_room() as usize;
        let by_host = (room / 2 < wasted).then_some(room / 4);
        let by_max = (max > 0 && excess > 0 && used + excess > max).then_some(max / RUN_SHARE);
        if let Some(growth) = by_host.into_iter().chain(by_max).min() {
            let databases = 0..core.engine.config().databases;
            let keys: usize = databases.map(|db| core.engine.dbsize(db)).sum();
            let steps = keys / KEYS_PER_STEP + used / BYTES_PER_STEP;
            let steps = steps.max(self.last_steps).max(run.steps);
            run.owed_steps += 1 + steps * grown / growth.max(GROWTH_BYTES);
        }
    }

    /// Performs the steps that are due at the end of a turn.
    pub(crate) fn step(&mut self, core: &mut Core) {
        let Some(before) = &mut self.taken_bytes else {
            return;
        };
        let taken = holdfast_heap::taken_bytes();
        *before = taken.min(*before);
        if taken - *before >= GROWTH_BYTES {
            let grown = taken - std::mem::replace(before, taken);
            self.plan(core, grown);
        }
        if self.is_releasing {
            self.is_releasing = holdfast_heap::release_step();
        }
        let Some(run) = &mut self.run else {
            return;
        };
        let owed = (run.owed_steps.min(OWED_STEPS)).max(run.owed_steps / OWED_SHARE);
        if owed == 0 && core.now.mono_us < run.next_us {
            return;
        }
        let (begin_ns, begin_steps) = (core.observer.now_ns(), run.steps);
        let (freed, took_ns) = loop {
            let freed = core.engine.defrag_step();
            run.steps += 1;
            let took_ns = core.observer.now_ns().saturating_sub(begin_ns);
            let is_paid = run.steps - begin_steps >= owed || took_ns >= OWED_TURN_NS;
            if freed.is_some() || is_paid && took_ns >= TURN_NS {
                break (freed, took_ns);
            }
        };
        run.owed_steps -= owed.min(run.steps - begin_steps);
        core.note_latency("active-defrag-cycle", took_ns);
        // The steps themselves take pages, which is no reason for more steps.
        self.taken_bytes = (self.taken_bytes)
            .map(|before| (before + holdfast_heap::taken_bytes()).saturating_sub(taken));
        // Limit the wait after a step that was slow because the thread was preempted.
        run.next_us = core.now.mono_us + took_ns.min(2 * TURN_NS) / 10 / run.effort.max(1);
        if let Some(freed) = freed {
            self.finish(core, freed);
        }
    }

    fn finish(&mut self, core: &Core, freed: usize) {
        let now_ms = core.now.mono_ms();
        let Some(run) = self.run.take() else {
            return;
        };
        self.total_ms += now_ms - run.since_ms;
        self.last_steps = run.steps;
        let kept = (run.wasted_bytes.saturating_sub(freed)).min(core.engine.wasted_bytes());
        let max = core.settings.memory_bytes_max as usize;
        if core.engine.config().eviction.rank.is_some() && core.settings.defrag.is_some() {
            self.reserved_bytes = kept.saturating_sub(allowance(max)).min(max / RESERVE_SHARE);
        }
        let ms = match freed < run.wasted_bytes / 10 {
            true => (self.pause.ms * 2).clamp(PAUSE_MS.0, PAUSE_MS.1),
            false => 0,
        };
        self.pause = Pause {
            ms,
            until_ms: now_ms + ms,
            wasted_bytes_max: kept + kept / 10,
        };
    }
}
