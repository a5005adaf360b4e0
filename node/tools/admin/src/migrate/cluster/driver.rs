//! Takes steps until the goal is reached, and decides when to repeat one and when to give up.

use super::actions::{Actions, Failure, describe};
use super::next::{Goal, Next, Step, next_step};
use super::plan::Plan;
use super::survey::Surveyor;
use super::view::View;
use crate::common::lease::Lease;
use crate::common::reconciler::{POLL_INTERVAL, Reconciler};
use crate::common::screen::{Screen, Signals};
use crate::common::waits::{CopyError, CopyWatch, Stall};
use crate::migrate::options::Options;
use holdfast_planner as planner;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a refusal must last to be final. Nodes contradict each other during a failover.
const REFUSAL_DELAY: Duration = Duration::from_secs(10);
/// How long a step has to take effect, and a replica to find its new primary automatically.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Each attempt at a switch can pause writes.
const ATTEMPTS_MAX: u32 = 5;

pub struct Driver<'a> {
    goal: Goal,
    options: &'a Options,
    signals: &'a Signals,
    screen: &'a mut Screen,
    began: Instant,
    /// By the step's description.
    attempts: BTreeMap<String, Attempts>,
    /// By the IDs of the shard's primary and the old primary.
    copies: BTreeMap<(String, String), CopyWatch>,
}

struct Attempts {
    count: u32,
    ended: Instant,
    error: Option<String>,
}

impl<'a> Driver<'a> {
    pub fn new(
        goal: Goal,
        options: &'a Options,
        signals: &'a Signals,
        screen: &'a mut Screen,
    ) -> Driver<'a> {
        Driver {
            goal,
            options,
            signals,
            screen,
            began: Instant::now(),
            attempts: BTreeMap::new(),
            copies: BTreeMap::new(),
        }
    }

    pub fn run(
        &mut self,
        plan: &Plan,
        surveyor: &mut Surveyor,
        lease: &Lease,
    ) -> Result<(), String> {
        let result = self
            .form(plan, surveyor, lease)
            .and_then(|()| self.reach_goal(plan, surveyor, lease));
        self.log(if result.is_ok() { "done" } else { "stopped" });
        result
    }

    fn form(&self, plan: &Plan, surveyor: &mut Surveyor, lease: &Lease) -> Result<(), String> {
        if plan.formation.is_empty() {
            return Ok(());
        }
        let mut reconciler = Reconciler::new(
            &self.options.from.target,
            &plan.formation,
            self.options.timeout,
        );
        loop {
            let cluster = surveyor.cluster();
            if planner::next_step(&plan.shape, &cluster) == planner::Next::Done {
                return Ok(());
            }
            reconciler.advance(lease, &plan.shape, &cluster)?;
            sleep(POLL_INTERVAL);
        }
    }

    fn reach_goal(
        &mut self,
        plan: &Plan,
        surveyor: &mut Surveyor,
        lease: &Lease,
    ) -> Result<(), String> {
        let (mut outcome, mut progress, mut total) = (Stall::new(), Stall::new(), 1);
        self.screen.bar(0, "observing the cluster");
        loop {
            let survey = surveyor.survey();
            lease.confirm(&survey.cluster)?;
            let view = survey.view(&plan.shape);
            let actions = Actions {
                survey: &survey,
                view: &view,
                options: self.options,
                lease,
                signals: self.signals,
            };
            let next = next_step(self.goal, &view);
            let age = outcome.observe(next.clone(), Instant::now());
            let activity = match next {
                Next::Done => return Ok(()),
                Next::Do(step) => self.attempt(&step, age, &actions)?,
                Next::Refuse(reason) if age > REFUSAL_DELAY => return Err(reason),
                Next::Wait(reason) | Next::Refuse(reason) => reason,
            };
            if self.goal == Goal::MoveIn {
                self.watch_copies(&actions)?;
            }
            let left = work_left(self.goal, &view);
            total = total.max(left);
            self.screen
                .bar(((total - left) * 100 / total) as usize, &activity);
            let (state, timeout) = (
                (self.attempts.len(), survey.copy_progress()),
                self.options.timeout,
            );
            if progress.observe(state, Instant::now()) > timeout {
                return Err(format!(
                    "no progress for {} s: {activity}",
                    timeout.as_secs()
                ));
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn log(&mut self, text: &str) {
        let seconds = self.began.elapsed().as_secs_f64();
        self.screen.line(&format!("{seconds:7.1} s  {text}"));
    }

    /// Executes the step if it is due. `age` is how long it has been the next one. Returns the text
    /// for the progress line.
    fn attempt(
        &mut self,
        step: &Step,
        age: Duration,
        actions: &Actions<'_>,
    ) -> Result<String, String> {
        let text = describe(step, actions.survey);
        let delay = match step {
            Step::Repoint { .. } => RETRY_DELAY,
            // A stalled node may be about to execute a `CLUSTER FAILOVER` that it received earlier.
            Step::Resume { old } if actions.view.old_primaries().any(|it| it.id == *old) => {
                RETRY_DELAY
            }
            // A single observation can miss slots that move between two queries.
            Step::Reclaim { .. } | Step::Flush { .. } => POLL_INTERVAL,
            _ => Duration::ZERO,
        };
        let mut count = match self.attempts.get(&text) {
            _ if age < delay => return Ok(text),
            Some(last) if last.ended.elapsed() < RETRY_DELAY => {
                return Ok(last.error.clone().unwrap_or(text));
            }
            Some(last) if last.count >= ATTEMPTS_MAX => {
                let cause = last
                    .error
                    .as_deref()
                    .unwrap_or("it has no effect. Check the server logs");
                return Err(format!("cannot {text}: {cause}"));
            }
            Some(last) => last.count,
            None => {
                self.log(&text);
                0
            }
        };
        // Ctrl-C must not leave writes paused or slots unserved.
        self.signals.hold(true);
        let result = actions.execute(step);
        self.signals.hold(false);
        count += u32::from(!matches!(result, Err(Failure::Behind(_))));
        let error = match result {
            Ok(None) => None,
            Ok(Some(compared)) => {
                self.log(&format!("switched after comparing {compared}"));
                None
            }
            Err(Failure::Behind(reason)) => Some(reason),
            Err(Failure::Transient(reason)) => {
                self.log(&format!("failed: {reason}"));
                Some(reason)
            }
            Err(Failure::Fatal(reason)) => return Err(reason),
        };
        self.attempts.insert(
            text.clone(),
            Attempts {
                count,
                ended: Instant::now(),
                error,
            },
        );
        match self.signals.have_come() {
            true => Err("interrupted".into()),
            false => Ok(text),
        }
    }

    /// Fails if a shard cannot copy its old primary.
    fn watch_copies(&mut self, actions: &Actions<'_>) -> Result<(), String> {
        let mut before = std::mem::take(&mut self.copies);
        for (shard, old) in actions.view.pairs() {
            let is_copying = shard.upstream.as_ref() == Some(&old.id) && !shard.is_linked;
            let facts = actions
                .survey
                .facts(&old.id)
                .zip(actions.survey.facts(&shard.primary));
            let Some((primary, replica)) = facts.filter(|_| is_copying) else {
                continue;
            };
            let key = (shard.primary.clone(), old.id.clone());
            let mut watch = before
                .remove(&key)
                .unwrap_or_else(|| CopyWatch::new(self.options.timeout));
            if let Err(error) = watch.check(primary, replica, Instant::now()) {
                if matches!(error, CopyError::Futile(_)) {
                    // Each further attempt would make the old primary take a snapshot.
                    self.attempt(&Step::StopCopy { new: key.0 }, Duration::ZERO, actions)?;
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
