//! Tracks which indexes have work, so that writes and turns do not visit the others.
//!
//! An index is either *active* or *idle*. Every mutable access activates it, and it becomes idle
//! again when a step finds it without work. An idle index cannot change, so it is represented by
//! its share of the [`Totals`] and by its timers.

use std::collections::{BTreeSet, VecDeque};

use crate::built::Built;
use crate::lifetime::{Lifetime, PAUSE_MAX_MS};
use crate::live::Live;

/// The sums over indexes that are read on every turn or tick.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    pub reusable_bytes: usize,
    pub vectors: usize,
    pub graph_changes: u64,
}

impl Totals {
    fn of(live: &Live) -> Totals {
        let counts = live.index.graph_counts();
        Totals {
            reusable_bytes: live.reusable_memory(),
            vectors: live.index.graph_len(),
            graph_changes: counts.insertions + counts.removals,
        }
    }

    fn add(&mut self, other: Totals) {
        self.reusable_bytes += other.reusable_bytes;
        self.vectors += other.vectors;
        self.graph_changes += other.graph_changes;
    }

    fn subtract(&mut self, other: Totals) {
        self.reusable_bytes -= other.reusable_bytes;
        self.vectors -= other.vectors;
        self.graph_changes -= other.graph_changes;
    }
}

/// Times, each with the position of the idle index that needs attention after it.
type Timers = BTreeSet<(u64, usize)>;

/// The indexes, which are identified by their positions.
#[derive(Default)]
pub(crate) struct Roster {
    all: Vec<Built>,
    /// The active indexes, in the order in which they get their next step.
    active: VecDeque<usize>,
    /// For each index, its share of `idle_totals` if it is idle.
    shares: Vec<Option<Totals>>,
    idle_totals: Totals,
    field_timers: Timers,
    lifetime_timers: Timers,
    /// When `lifetime_timers` was last checked.
    checked_ms: u64,
}

impl Roster {
    pub fn all(&self) -> &[Built] {
        &self.all
    }

    pub fn push(&mut self, built: Built) {
        self.active.push_back(self.all.len());
        self.shares.push(None);
        self.all.push(built);
    }

    pub fn take_all(&mut self) -> Vec<Built> {
        (0..self.all.len()).for_each(|at| _ = self.activate(at));
        self.active.clear();
        self.shares.clear();
        std::mem::take(&mut self.all)
    }

    pub fn is_idle(&self, at: usize) -> bool {
        self.shares[at].is_some()
    }

    pub fn activate(&mut self, at: usize) -> &mut Built {
        let built = &mut self.all[at];
        if let Some(share) = self.shares[at].take() {
            self.active.push_back(at);
            self.idle_totals.subtract(share);
            if let Some(due_ms) = built.live.mass_expiry_ms() {
                self.field_timers.remove(&(due_ms, at));
            }
            if let Some(lifetime) = &mut built.live.lifetime {
                self.lifetime_timers.remove(&(lifetime.due_ms(), at));
                lifetime.checked_ms = self.checked_ms;
            }
        }
        built
    }

    fn make_idle(&mut self, at: usize) {
        let live = &self.all[at].live;
        self.idle_totals
            .add(*self.shares[at].insert(Totals::of(live)));
        let timer = |due_ms: Option<u64>| Some((due_ms?, at));
        self.field_timers.extend(timer(live.mass_expiry_ms()));
        let due_ms = live.lifetime.as_ref().map(Lifetime::due_ms);
        self.lifetime_timers.extend(timer(due_ms));
    }

    /// Activates the indexes that expired hash fields may have put behind.
    pub fn check_field_timers(&mut self, now_ms: u64) {
        while let Some(&(_, at)) = self.field_timers.first().filter(|it| it.0 < now_ms) {
            self.activate(at);
        }
    }

    /// Activates the temporary indexes whose timers must start, restart or expire.
    pub fn check_lifetime_timers(&mut self, now_ms: u64) {
        let has_paused = now_ms.abs_diff(self.checked_ms) > PAUSE_MAX_MS;
        while let Some(&(due_ms, at)) = self.lifetime_timers.first()
            && (has_paused || due_ms <= now_ms)
        {
            self.activate(at);
        }
        self.checked_ms = now_ms;
    }

    pub fn active(&self) -> impl Iterator<Item = &Built> {
        self.active.iter().map(|at| &self.all[*at])
    }

    /// Calls `f` with each active index and its position, until it returns a value.
    pub fn find_active<T>(
        &mut self,
        mut f: impl FnMut(usize, &mut Built) -> Option<T>,
    ) -> Option<T> {
        self.active.iter().find_map(|&at| f(at, &mut self.all[at]))
    }

    pub fn for_each_active(&mut self, mut f: impl FnMut(&mut Built)) {
        self.active.iter().for_each(|&at| f(&mut self.all[at]));
    }

    /// Calls `advance` with the active indexes in turn, until it returns `false` because one is
    /// unfinished. Returns whether all have finished.
    pub fn step(&mut self, now_ms: u64, mut advance: impl FnMut(&mut Live) -> bool) -> bool {
        (0..self.active.len()).all(|_| {
            let at = self.active.pop_front().expect("each index is taken once");
            let is_finished = advance(&mut self.all[at].live);
            match is_finished && !self.all[at].live.needs_steps(now_ms) {
                true => self.make_idle(at),
                false => self.active.push_back(at),
            }
            is_finished
        })
    }

    pub fn totals(&self) -> Totals {
        let mut totals = self.idle_totals;
        self.active()
            .for_each(|it| totals.add(Totals::of(&it.live)));
        totals
    }
}
