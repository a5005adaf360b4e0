//! Takes steps until the goal is reached, and decides when to repeat one and when to give up.

use super::actions::{Actions, Failure, describe};
use super::next::{Goal, Step, next_step};
use super::plan::Plan;
use super::survey::Surveyor;
use super::view::View;
use crate::common::driver::{Driver, POLL_INTERVAL, RETRY_DELAY};
use crate::common::lease::Lease;
use crate::common::reconciler::Reconciler;
use crate::common::screen::Signals;
use crate::common::waits::{CopyError, CopyProgress, CopyWatch, Stall};
use crate::migrate::options::Options;
use holdfast_planner::{self as planner, Next};
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a refusal must last to be final. Nodes contradict each other during a failover.
const REFUSAL_DELAY: Duration = Duration::from_secs(10);
/// Each attempt at a switch can pause writes.
const ATTEMPTS_MAX: u32 = 5;

struct Migration {
    driver: Driver<Step>,
    /// By the IDs of the shard's primary and the old primary.
    copies: BTreeMap<(String, String), CopyWatch>,
}

pub fn run(
    goal: Goal,
    plan: &Plan,
    surveyor: &mut Surveyor,
    lease: &Lease,
    options: &Options,
    signals: &Signals,
) -> Result<(), String> {
    let mut migration = Migration {
        driver: Driver::new(options.timeout, REFUSAL_DELAY),
        copies: BTreeMap::new(),
    };
    let mut reach_goal = || {
        form(plan, surveyor, lease, options)?;
        let (mut outcome, mut progress, mut total) = (Stall::new(), CopyProgress::default(), 1);
        migration.driver.screen.bar(0, "observing the cluster");
        loop {
            let survey = &surveyor.survey();
            lease.confirm(&survey.cluster)?;
            let view = &survey.view(&plan.shape);
            let actions = Actions {
                survey,
                view,
                options,
                lease,
                signals,
            };
            let next = migration.driver.accept(next_step(goal, view))?;
            let age = outcome.observe(next.clone(), Instant::now());
            let activity = match next {
                Next::Done => return Ok(()),
                Next::Do(step) => migration.attempt(step, age, &actions)?,
                Next::Wait(reason) | Next::Refuse(reason) => reason,
            };
            if goal == Goal::MoveIn {
                migration.watch_copies(&actions)?;
            }
            if progress.observe(survey.all_facts()) {
                migration.driver.advance();
            }
            let left = work_left(goal, view);
            total = total.max(left);
            let percent = ((total - left) * 100 / total) as usize;
            migration.driver.report(percent, &activity, "")?;
            sleep(POLL_INTERVAL);
        }
    };
    let result = reach_goal();
    let outcome = if result.is_ok() { "done" } else { "stopped" };
    migration.driver.screen.step(outcome);
    result
}

/// Forms the empty shards.
fn form(
    plan: &Plan,
    surveyor: &mut Surveyor,
    lease: &Lease,
    options: &Options,
) -> Result<(), String> {
    if plan.formation.is_empty() {
        return Ok(());
    }
    let mut reconciler = Reconciler::new(&options.from.target, &plan.formation, options.timeout);
    loop {
        let cluster = surveyor.cluster();
        if planner::next_step(&plan.shape, &cluster) == Next::Done {
            return Ok(());
        }
        reconciler.advance(lease, &plan.shape, &cluster)?;
        sleep(POLL_INTERVAL);
    }
}

impl Migration {
    /// Executes the step if it is due. `age` is how long it has been the next one. Returns the text
    /// for the progress line.
    fn attempt(
        &mut self,
        step: Step,
        age: Duration,
        actions: &Actions<'_>,
    ) -> Result<String, String> {
        let (text, driver) = (describe(&step, actions.survey), &mut self.driver);
        let delay = match &step {
            // A replica may find its new primary automatically.
            Step::Repoint { .. } => RETRY_DELAY,
            // A stalled node may be about to execute a `CLUSTER FAILOVER` that it received earlier.
            Step::Resume(old) if actions.view.old_primaries().any(|it| it.id == *old) => {
                RETRY_DELAY
            }
            // A single observation can miss slots that move between two queries.
            Step::Reclaim { .. } | Step::Flush(_) => POLL_INTERVAL,
            _ => Duration::ZERO,
        };
        let mut count = match driver.attempts_of(&step) {
            _ if age < delay => return Ok(text),
            Some(last) if last.is_recent() => return Ok(last.error.clone().unwrap_or(text)),
            Some(last) if last.count >= ATTEMPTS_MAX => {
                let cause = last.error.as_deref();
                let cause = cause.unwrap_or("it has no effect. Check the server logs");
                return Err(format!("cannot {text}: {cause}"));
            }
            Some(last) => last.count,
            None => {
                driver.screen.step(&text);
                0
            }
        };
        // Ctrl-C must not leave writes paused or slots unserved.
        actions.signals.hold(true);
        let result = actions.execute(&step);
        actions.signals.hold(false);
        count += u32::from(!matches!(result, Err(Failure::Behind(_))));
        let error = match result {
            Ok(None) => None,
            Ok(Some(compared)) => {
                driver
                    .screen
                    .step(&format!("switched after comparing {compared}"));
                None
            }
            Err(Failure::Behind(reason)) => Some(reason),
            Err(Failure::Transient(reason)) => {
                driver.screen.step(&format!("failed: {reason}"));
                Some(reason)
            }
            Err(Failure::Fatal(reason)) => return Err(reason),
        };
        driver.record(step, count, error);
        match actions.signals.have_come() {
            true => Err("interrupted".into()),
            false => Ok(text),
        }
    }

    /// Fails if a shard cannot copy its old primary.
    fn watch_copies(&mut self, actions: &Actions<'_>) -> Result<(), String> {
        let (mut before, survey) = (std::mem::take(&mut self.copies), actions.survey);
        for (shard, old) in actions.view.pairs() {
            let is_copying = shard.upstream.as_ref() == Some(&old.id) && !shard.is_linked;
            let facts = survey.facts(&old.id).zip(survey.facts(&shard.primary));
            let Some((primary, replica)) = facts.filter(|_| is_copying) else {
                continue;
            };
            let key = (shard.primary.clone(), old.id.clone());
            let watch = before.remove(&key);
            let mut watch = watch.unwrap_or_else(|| CopyWatch::new(self.driver.timeout));
            if let Err(error) = watch.check(primary, replica, Instant::now()) {
                if matches!(error, CopyError::Futile(_)) {
                    // Each further attempt would make the old primary take a snapshot.
                    self.attempt(Step::StopCopy(key.0), Duration::ZERO, actions)?;
                }
                return Err(error.to_string());
            }
            self.copies.insert(key, watch);
        }
        Ok(())
    }
}

/// Estimates the remaining work for the progress bar. Copying one shard counts as 100.
fn work_left(goal: Goal, view: &View) -> u64 {
    let uncopied = |copied: u64, keys: u64| 100 - (copied * 100 / keys.max(1)).min(100);
    let pairs = view.pairs().into_iter();
    let unfollowed = view
        .moved()
        .filter(|it| view.successor(it).is_none_or(|it| !it.is_linked));
    match goal {
        Goal::MoveIn => {
            let copies: u64 = pairs
                .map(|(new, old)| uncopied(new.keys, old.keys) + 50)
                .sum();
            copies + unfollowed.count() as u64 * 25
        }
        Goal::MoveBack => view.moved().count() as u64,
        Goal::RemoveOld => (view.old.len() + view.answering().count()) as u64,
        Goal::RemoveNew => view.joined.len() as u64,
    }
}
