//! Makes values cold on request, regardless of their size and of memory. For `DEBUG` and tests.

use holdfast_engine::Engine;
use holdfast_engine::tier::SpillLimits;

use crate::Verdict;
use crate::clock::budget;
use crate::spill::{Refusal, Sink};

/// Further keys stay in memory.
const QUEUE_MAX: usize = 1 << 17;

pub(crate) type Keys = Vec<(u16, Box<[u8]>)>;

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    WritingAll,
    WritingKeys {
        keys: Keys,
        next: usize,
    },
    SyncingAll,
    SyncingKeys(Keys),
}

#[derive(Default)]
pub(crate) struct Forced {
    queue: Keys,
    pub wants_all: bool,
    phase: Phase,
    /// What cut the last request short.
    pub obstacle: Option<Verdict>,
}

impl Forced {
    pub fn add(&mut self, keys: Keys) {
        self.queue.extend(keys);
        self.queue.truncate(QUEUE_MAX);
    }

    pub fn is_running(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }

    pub fn is_idle(&self) -> bool {
        !self.is_running() && !self.wants_all && self.queue.is_empty()
    }

    /// Returns whether another step should follow at once.
    pub fn step(&mut self, engine: &mut Engine, sink: &mut Sink<'_>) -> bool {
        let is_blocked = |sink: &Sink<'_>| matches!(sink.refusal, Some(Refusal::Obstacle(_)));
        sink.spiller.set_urgent(true);
        match &mut self.phase {
            Phase::Idle => {
                let keys = std::mem::take(&mut self.queue);
                self.obstacle = None;
                self.phase = Phase::WritingKeys { keys, next: 0 };
                if std::mem::take(&mut self.wants_all) {
                    engine.rewind_clock();
                    self.phase = Phase::WritingAll;
                }
            }
            Phase::WritingAll => {
                let step = engine.spill_step(SpillLimits::ANY, budget(), sink);
                if step.ends_revolution || is_blocked(sink) {
                    self.phase = Phase::SyncingAll;
                }
            }
            Phase::WritingKeys { keys, next } => {
                while let Some((db, key)) = keys.get(*next) {
                    engine.spill_key(*db, key, SpillLimits::ANY, sink);
                    if sink.refusal.is_some() {
                        break;
                    }
                    *next += 1;
                }
                if sink.refusal != Some(Refusal::Busy) {
                    self.phase = Phase::SyncingKeys(std::mem::take(keys));
                }
            }
            Phase::SyncingAll | Phase::SyncingKeys(_) if !sink.spiller.is_idle() => {
                sink.spiller.close();
                return false;
            }
            Phase::SyncingAll => {
                engine.cool_all();
                self.phase = Phase::Idle;
            }
            Phase::SyncingKeys(keys) => {
                for (db, key) in keys.iter() {
                    engine.cool_key(*db, key);
                }
                self.phase = Phase::Idle;
            }
        }
        if let Some(Refusal::Obstacle(verdict)) = sink.refusal {
            self.obstacle = Some(verdict);
        }
        sink.refusal != Some(Refusal::Busy)
    }
}
