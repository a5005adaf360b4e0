//! Decides when the hands of the engine's CLOCK move, and when spilling cannot free memory.
//!
//! The front hand writes values, and starts a few segments below the memory limit. The back hand
//! frees written values, and keeps memory just below the limit, so writers rarely wait. Its
//! revolutions also drive the front hand. Otherwise, old unwritten values would displace the values
//! that clients read.

use holdfast_engine::Engine;
use holdfast_engine::tier::Step;
use holdfast_raft_log::batch_sizes::varied;

use crate::env::Env;
use crate::spill::{Allowance, Refusal, Sink, Spiller};
use crate::{Settings, Verdict};

/// The entries that a hand visits per step, which takes about 200 µs.
const BUDGET: usize = 10_000;
/// The number of segments that are written before their memory is needed.
const AHEAD_SEGMENTS: u64 = 3;
/// The back hand keeps one in this many bytes of the limit free.
const HEADROOM_DIVISOR: u64 = 64;
/// A hand that finds little rests for this long per step of its revolution, and at least the minimum.
const REST_MS_PER_STEP: u64 = 10;
const REST_MS_MIN: u64 = 100;
/// While spilling is stuck, the front hand takes single steps at this interval. Keys are in hash
/// order, so each step is a sample of what could spill.
const SAMPLE_INTERVAL_MS: u64 = 5;
const CENSUS_INTERVAL_MS: u64 = 100;
/// The census runs on idle nodes, whose caches are cold, so its steps are shorter.
const CENSUS_DIVISOR: usize = 4;
/// The revolutions after which a hand has had every chance. The first one may be partial, and the
/// back hand needs three to age the values.
const FRONT_REVOLUTIONS: u64 = 2;
const BACK_REVOLUTIONS: u64 = 5;
/// The revolutions of the back hand that cause one of the front hand, which rewrites hot values too.
const BACK_PER_FRONT: u64 = 2;
/// The steps for which the hands wait until a long string is freed in the background. Until then,
/// its memory would cause further spilling or a wrong verdict.
const LAZY_STEPS_MAX: u32 = 20_000;
/// A verdict is checked again when memory has grown by one in this many bytes, as during a load.
const GROWTH_DIVISOR: u64 = 16;

pub(crate) fn budget() -> usize {
    varied(BUDGET, 64)
}

#[derive(Default)]
struct Hand {
    revolutions: u64,
    /// The steps and the yield of the current revolution.
    steps: u64,
    bytes: u64,
    previous_steps: u64,
    rests_until_ms: u64,
}

impl Hand {
    fn on_step(&mut self, env: &Env, step: &Step) {
        self.steps += 1;
        self.bytes += step.bytes as u64;
        if step.ends_revolution {
            if self.bytes < env.segment_bytes / 4 {
                self.rests_until_ms = env.now_ms + REST_MS_MIN.max(self.steps * REST_MS_PER_STEP);
            }
            self.previous_steps = self.steps;
            (self.revolutions, self.steps, self.bytes) = (self.revolutions + 1, 0, 0);
        }
    }
}

/// The progress of an attempt to get below the limit. Each phase ends even if clients keep changing
/// and reading values, so writers never wait forever.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Below,
    /// Lasts until the front hand has completed that many revolutions.
    Writing {
        until: u64,
    },
    Syncing {
        verdict: Verdict,
    },
    /// Lasts until the back hand has completed that many revolutions.
    Freeing {
        verdict: Verdict,
        until: u64,
    },
    /// Outlasts evictions, which get only just below the limit. The front hand keeps sampling.
    Stuck {
        verdict: Verdict,
        used_bytes: u64,
        allowed_bytes: u64,
    },
}

#[derive(Default)]
pub(crate) struct Clock {
    phase: Phase,
    front: Hand,
    back: Hand,
    is_revolution_due: bool,
    /// The cached bytes after the back hand's last step, and the revolution before which it does
    /// not rest.
    cached_bytes: u64,
    back_busy_until: u64,
    lazy_steps_left: u32,
    census_at_ms: u64,
    sample_at_ms: u64,
    /// Why the front hand skips long strings in this revolution, and why it did in the previous one.
    skips: Option<Verdict>,
    skipped: Option<Verdict>,
}

impl Clock {
    pub fn verdict(
        &self,
        env: &Env,
        engine: &Engine,
        spiller: &Spiller,
        allowance: Allowance,
    ) -> Verdict {
        let Phase::Stuck {
            verdict,
            allowed_bytes,
            ..
        } = self.phase
        else {
            return Verdict::Progressing;
        };
        // Without a margin, each deletion would cause a tiny segment.
        let margin =
            (engine.tier_stats().live_bytes() / HEADROOM_DIVISOR).min(env.segment_bytes / 4);
        let has_room = allowance.bytes().saturating_sub(allowed_bytes) > margin;
        match verdict {
            _ if spiller.is_failing() => Verdict::DiskFull,
            Verdict::AtCapacity | Verdict::DiskFull if has_room => Verdict::Progressing,
            _ => verdict,
        }
    }

    pub fn forget_verdict(&mut self) {
        self.phase = Phase::Below;
    }

    /// Ends the back hand's rest, because there is something new to free.
    pub fn wake_back_hand(&mut self) {
        self.back_busy_until = self.back.revolutions + BACK_REVOLUTIONS;
    }

    /// Returns whether another step should follow at once.
    pub fn step(
        &mut self,
        engine: &mut Engine,
        settings: &Settings,
        used_bytes: u64,
        sink: &mut Sink<'_>,
    ) -> bool {
        if self.lazy_steps_left > 0 {
            self.lazy_steps_left = match engine.pending_free() {
                0 => 0,
                _ => self.lazy_steps_left - 1,
            };
            engine.free_step(budget());
            return true;
        }
        let (env, limit) = (sink.env, settings.memory_bytes);
        let wanted = used_bytes.saturating_sub(limit - limit / HEADROOM_DIVISOR);
        self.advance(engine, sink, used_bytes, limit, wanted);

        let ahead = (AHEAD_SEGMENTS * env.segment_bytes).min(limit / 8);
        let cached = engine.tier_stats().cached_bytes;
        let is_near = wanted > 0 || limit - used_bytes < limit / HEADROOM_DIVISOR + ahead;
        let is_rested = env.now_ms >= self.front.rests_until_ms;
        let is_behind = cached < ahead || self.is_revolution_due;
        let writes = match self.phase {
            Phase::Below => sink.spiller.is_open() || (is_near && is_rested && is_behind),
            Phase::Writing { .. } => true,
            Phase::Syncing { .. } | Phase::Freeing { .. } => false,
            Phase::Stuck { .. } => env.now_ms >= self.sample_at_ms,
        };
        let mut has_more = false;
        if writes {
            has_more = self.move_front(engine, settings, sink);
        } else if !matches!(self.phase, Phase::Stuck { .. }) {
            sink.spiller.close();
            if env.now_ms >= self.census_at_ms {
                self.census_at_ms = env.now_ms + CENSUS_INTERVAL_MS;
                engine.census_step(settings.limits, budget() / CENSUS_DIVISOR);
            }
        }
        sink.spiller.watch(env, sink.refusal);
        let runs_short = wanted > 0 && cached < sink.spiller.pending_bytes() + env.segment_bytes;
        sink.spiller.set_urgent(used_bytes > limit || runs_short);
        if wanted > 0 && cached > 0 {
            has_more |= self.move_back(env, engine, wanted);
        }
        has_more
            || match self.phase {
                Phase::Syncing { .. } => sink.spiller.is_idle() || sink.spiller.is_hung(),
                Phase::Freeing { .. } => true,
                Phase::Below | Phase::Writing { .. } | Phase::Stuck { .. } => false,
            }
    }

    fn advance(
        &mut self,
        engine: &Engine,
        sink: &Sink<'_>,
        used_bytes: u64,
        limit: u64,
        wanted: u64,
    ) {
        let (env, spiller) = (sink.env, &*sink.spiller);
        if let Phase::Stuck {
            used_bytes: before, ..
        } = self.phase
        {
            let has_grown = used_bytes.saturating_sub(before) > before / GROWTH_DIVISOR;
            let has_found = spiller.pending_bytes() >= wanted.min(env.segment_bytes);
            let has_room =
                self.verdict(env, engine, spiller, sink.allowance) == Verdict::Progressing;
            if wanted > 0 && (spiller.is_failing() || !(has_grown || has_found || has_room)) {
                return;
            }
            self.phase = Phase::Below;
        }
        self.phase = match self.phase {
            _ if used_bytes <= limit => Phase::Below,
            Phase::Below => {
                self.wake_back_hand();
                Phase::Writing {
                    until: self.front.revolutions + FRONT_REVOLUTIONS,
                }
            }
            Phase::Writing { until } if self.front.revolutions >= until => Phase::Syncing {
                verdict: self.skipped.unwrap_or(Verdict::NothingCanSpill),
            },
            Phase::Syncing { verdict } if spiller.is_idle() || spiller.is_hung() => {
                self.wake_back_hand();
                Phase::Freeing {
                    verdict,
                    until: self.back_busy_until,
                }
            }
            Phase::Freeing { verdict, until }
                if self.back.revolutions >= until || engine.tier_stats().cached_bytes == 0 =>
            {
                let (verdict, allowed_bytes) = match spiller.is_failing() {
                    true => (Verdict::DiskFull, 0),
                    false => (verdict, sink.allowance.bytes()),
                };
                Phase::Stuck {
                    verdict,
                    used_bytes,
                    allowed_bytes,
                }
            }
            phase => phase,
        };
    }

    fn move_front(
        &mut self,
        engine: &mut Engine,
        settings: &Settings,
        sink: &mut Sink<'_>,
    ) -> bool {
        let (mut limits, is_failing) = (settings.limits, sink.spiller.is_failing());
        if self.skips.is_some() {
            let fitting = sink.allowance.bytes().saturating_sub(1) as usize;
            limits.string_bytes_max = limits.string_bytes_max.min(fitting);
        }
        let step = engine.spill_step(limits, budget(), sink);
        if let Some(Refusal::Obstacle(verdict)) = sink.refusal
            && sink.allowance.bytes() > 0
            && !is_failing
        {
            // Shorter values still fit.
            (self.skips, sink.refusal) = (Some(verdict), None);
        }
        self.front.on_step(sink.env, &step);
        if step.ends_revolution {
            (self.is_revolution_due, self.skipped) = (false, self.skips.take());
            sink.spiller.close();
        }
        if let Some(Refusal::Obstacle(verdict)) = sink.refusal {
            sink.spiller.close();
            self.front.rests_until_ms = sink.env.now_ms + REST_MS_MIN;
            match &mut self.phase {
                Phase::Writing { .. } => self.phase = Phase::Syncing { verdict },
                Phase::Stuck {
                    verdict: known,
                    allowed_bytes,
                    ..
                } if *known != verdict && !is_failing => {
                    (*known, *allowed_bytes) = (verdict, sink.allowance.bytes());
                }
                _ => {}
            }
        }
        if sink.refusal.is_some() {
            // Waiting for the disk must not lengthen the next rest.
            self.front.steps = self.front.steps.saturating_sub(1);
        }
        let Phase::Stuck { used_bytes, .. } = self.phase else {
            return sink.refusal.is_none();
        };
        self.sample_at_ms = sink.env.now_ms + SAMPLE_INTERVAL_MS;
        let spillable = step.bytes as u64 * self.front.previous_steps.max(1);
        let awaits_disk = sink.refusal == Some(Refusal::Busy) && !sink.spiller.is_idle();
        if is_failing {
            // Only a durable segment ends the failure.
            sink.spiller.close();
        } else if awaits_disk || spillable > used_bytes / HEADROOM_DIVISOR {
            self.forget_verdict();
        }
        self.phase == Phase::Below
    }

    fn move_back(&mut self, env: &Env, engine: &mut Engine, wanted: u64) -> bool {
        if engine.tier_stats().cached_bytes > self.cached_bytes + env.segment_bytes {
            self.wake_back_hand();
        }
        if env.now_ms < self.back.rests_until_ms && self.back.revolutions >= self.back_busy_until {
            return false;
        }
        // Freeing a little more spares the next turns a step each.
        let wanted = wanted + env.segment_bytes / 64;
        let had_garbage = engine.pending_free() > 0;
        let step = engine.cool_step(wanted as usize, budget());
        if !had_garbage && engine.pending_free() > 0 {
            self.lazy_steps_left = LAZY_STEPS_MAX;
        }
        self.back.on_step(env, &step);
        if step.bytes as u64 >= wanted {
            self.wake_back_hand();
        }
        self.is_revolution_due |=
            step.ends_revolution && self.back.revolutions.is_multiple_of(BACK_PER_FRONT);
        self.cached_bytes = engine.tier_stats().cached_bytes;
        true
    }
}
