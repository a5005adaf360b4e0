//! Compares two servers under the same load, in alternating rounds so that both see the same
//! machine conditions.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Failure;
use crate::plan::Plan;
use crate::report;
use crate::run::{self, Outcome, Tick, Watcher};
use crate::server::{Cpu, Identity};

/// One of the two servers in a comparison.
#[derive(Clone, Debug)]
pub struct Side {
    /// The benchmark to run against the server.
    pub plan: Plan,
    /// The server's description for reports.
    pub identity: Identity,
}

/// The results of one round against one server.
#[derive(Clone, Debug)]
pub struct Round {
    /// The client-side measurements.
    pub outcome: Outcome,
    /// The server's CPU time during the round, if its process is known.
    pub cpu: Option<Cpu>,
}

impl Round {
    /// Returns the server's CPU time per command, in microseconds.
    pub fn cpu_us(&self) -> Option<f64> {
        let total = self.cpu.as_ref()?.total();
        Some(self.each(total))
    }

    /// Returns the server's CPU time per command by thread name, in microseconds.
    pub fn thread_us(&self) -> BTreeMap<String, f64> {
        let threads = self.cpu.iter().flat_map(|c| &c.threads);
        threads
            .map(|(name, used)| (name.clone(), self.each(*used)))
            .collect()
    }

    fn each(&self, used: Duration) -> f64 {
        used.as_secs_f64() * 1e6 / self.outcome.tally.done().max(1) as f64
    }

    /// Returns a latency percentile over all commands, in microseconds.
    pub fn percentile_us(&self, percent: f64) -> f64 {
        self.outcome.tally.total().latency.percentile(percent) as f64 / 1000.0
    }
}

/// The median, minimum and maximum of a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Spread {
    /// The middle value, or the mean of the two middle values.
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// Computes the spread of `values`. All fields are zero if there are no values.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Spread {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let at = |n: usize| values.get(n).copied().unwrap_or_default();
        let middle = values.len() / 2;
        let median = if values.len().is_multiple_of(2) {
            (at(middle.saturating_sub(1)) + at(middle)) / 2.0
        } else {
            at(middle)
        };
        Spread {
            median,
            min: at(0),
            max: at(values.len().saturating_sub(1)),
        }
    }
}

/// The rounds of both servers, in execution order.
#[derive(Clone, Debug)]
pub struct Comparison {
    pub sides: [Identity; 2],
    pub rounds: [Vec<Round>; 2],
}

/// One metric for both servers, with the ratio of the first to the second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Figure {
    /// The spread of each server's rounds.
    pub sides: [Spread; 2],
    /// The spread of the ratios between paired rounds.
    pub ratio: Spread,
}

impl Comparison {
    /// Summarizes a metric over all rounds. Returns `None` if any round lacks it.
    pub fn figure(&self, of: impl Fn(&Round) -> Option<f64>) -> Option<Figure> {
        let values =
            |side: usize| -> Option<Vec<f64>> { self.rounds[side].iter().map(&of).collect() };
        let (a, b) = (values(0)?, values(1)?);
        let ratios = a.iter().zip(&b).map(|(a, b)| a / b.max(1e-12));
        Some(Figure {
            ratio: Spread::of(ratios),
            sides: [Spread::of(a.iter().copied()), Spread::of(b.iter().copied())],
        })
    }

    pub fn throughput(&self) -> Option<Figure> {
        self.figure(|r| Some(r.outcome.per_second()))
    }

    /// Returns a latency percentile, in microseconds.
    pub fn latency_us(&self, percent: f64) -> Option<Figure> {
        self.figure(|r| Some(r.percentile_us(percent)))
    }

    /// Returns the server CPU time per command, in microseconds.
    pub fn cpu_us(&self) -> Option<Figure> {
        self.figure(Round::cpu_us)
    }

    /// Returns one server's CPU time per command by thread, in microseconds. Omits threads with
    /// negligible usage.
    pub fn threads_us(&self, side: usize) -> Vec<(String, Spread)> {
        let rounds: Vec<BTreeMap<String, f64>> =
            self.rounds[side].iter().map(Round::thread_us).collect();
        let mut names: Vec<&String> = rounds.iter().flat_map(BTreeMap::keys).collect();
        names.sort_unstable();
        names.dedup();
        let mut threads: Vec<(String, Spread)> = names
            .into_iter()
            .map(|name| {
                let values = rounds.iter().map(|r| r.get(name).copied().unwrap_or(0.0));
                (name.clone(), Spread::of(values))
            })
            .filter(|(_, spread)| spread.median >= 0.005)
            .collect();
        threads.sort_by(|a, b| b.1.median.total_cmp(&a.1.median));
        threads
    }

    /// Merges all rounds of one server into a single tally.
    pub fn whole(&self, side: usize) -> crate::tally::Tally {
        let mut tally = crate::tally::Tally::default();
        for round in &self.rounds[side] {
            tally.add(&round.outcome.tally);
        }
        tally
    }
}

/// A watcher that samples the server's CPU time at the start and end of the measurement.
pub struct Metered<'a> {
    inner: &'a mut dyn Watcher,
    pid: Option<u32>,
    before: Option<Cpu>,
    used: Option<Cpu>,
}

impl<'a> Metered<'a> {
    /// Creates a watcher that forwards all events to `inner`.
    pub fn new(inner: &'a mut dyn Watcher, pid: Option<u32>) -> Metered<'a> {
        Metered {
            inner,
            pid,
            before: None,
            used: None,
        }
    }

    /// Returns the CPU time that the server used during the measurement.
    pub fn used(self) -> Option<Cpu> {
        self.used
    }
}

impl Watcher for Metered<'_> {
    fn phase(&mut self, title: &str) {
        self.inner.phase(title);
    }

    fn on_begin(&mut self) {
        self.before = self.pid.and_then(|pid| Cpu::of(pid).ok());
        self.inner.on_begin();
    }

    fn on_tick(&mut self, tick: &Tick) {
        self.inner.on_tick(tick);
    }

    fn on_end(&mut self) {
        let now = self.pid.and_then(|pid| Cpu::of(pid).ok());
        self.used = now.zip(self.before.as_ref()).map(|(n, b)| n.since(b));
        self.inner.on_end();
    }

    fn is_interrupted(&self) -> bool {
        self.inner.is_interrupted()
    }
}

/// Runs one round and measures the server's CPU time.
///
/// # Errors
/// See [`run::run`].
pub fn round(plan: &Plan, pid: Option<u32>, watcher: &mut dyn Watcher) -> Result<Round, Failure> {
    let mut metered = Metered::new(watcher, pid);
    let outcome = run::run(plan, &mut metered)?;
    Ok(Round {
        outcome,
        cpu: metered.used(),
    })
}

/// Runs the two servers alternately (A, B, A, B, …), `rounds` times each.
///
/// # Errors
/// See [`run::run`].
pub fn compare(
    sides: [&Side; 2],
    rounds: usize,
    watcher: &mut dyn Watcher,
) -> Result<Comparison, Failure> {
    let mut all = [Vec::new(), Vec::new()];
    'rounds: for number in 0..rounds {
        for (side, done) in all.iter_mut().enumerate() {
            let title = report::title(sides[side]);
            watcher.phase(&format!("round {} of {rounds}: {title}", number + 1));
            let mut plan = sides[side].plan.clone();
            // Use different keys in each round, but the same keys for both servers.
            plan.load.seed = plan.load.seed.wrapping_add(number as u64);
            let result = round(&plan, sides[side].identity.pid, watcher)?;
            if watcher.is_interrupted() {
                break 'rounds;
            }
            done.push(result);
        }
    }
    let whole = all[0].len().min(all[1].len());
    all.iter_mut().for_each(|side| side.truncate(whole));
    if whole == 0 {
        return Err(Failure::new(
            "interrupted before both servers completed a round",
        ));
    }
    Ok(Comparison {
        sides: sides.map(|s| s.identity.clone()),
        rounds: all,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spreads() {
        let spread = Spread::of([3.0, 1.0, 2.0, 10.0]);
        assert_eq!((spread.median, spread.min, spread.max), (2.5, 1.0, 10.0));
        assert_eq!(Spread::of([7.0]).median, 7.0);
        assert_eq!(Spread::of([]), Spread::default());
    }
}
