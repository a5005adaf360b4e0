//! Carries out the steps that `holdfast_standby::plan` derives from the reports of both sites.

use super::site::{Site, in_parallel, short};
use crate::common::inspection::printable;
use crate::common::screen::Screen;
use holdfast_client::ClientError;
use holdfast_standby::plan::{Order, Refused, Side, Step, Wait};
use holdfast_standby::{ProblemKind, Report};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The interval between rounds is a tenth of the time since the latest change, within these limits.
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(500);
/// Shorter waits are not shown.
const QUIET_TIME: Duration = Duration::from_secs(1);

pub struct Driver {
    /// Has no shards if the site is lost.
    pub from: Site,
    pub to: Site,
    pub screen: Screen,
    pub timeout: Duration,
}

/// Measures for how long a plan has been held up.
#[derive(Default)]
struct Delay {
    /// Since when there has been an obstacle without a break.
    blocked: Option<Instant>,
    /// When the data first did not fit or apply. The retries that follow look like progress.
    failed: Option<Instant>,
}

impl Delay {
    fn update(&mut self, now: Instant, is_blocked: bool, has_failed: bool) -> Option<Duration> {
        self.blocked = is_blocked.then(|| self.blocked.unwrap_or(now));
        let since = match has_failed {
            true => Some(*self.failed.get_or_insert(now)),
            false => None,
        };
        let blocked = self.blocked?;
        Some(now - since.map_or(blocked, |it| it.min(blocked)))
    }
}

impl Driver {
    /// Updates the reports of both sites, unless a leader does not answer.
    fn refresh(&mut self) -> Result<(), String> {
        in_parallel([&mut self.from, &mut self.to], Site::refresh)
            .into_iter()
            .collect()
    }

    fn reports(&self) -> impl Iterator<Item = &Report> {
        self.from.reports.iter().chain(&self.to.reports)
    }

    /// Follows `plan` to its end. Calls `before` in each round, with the orders that are about to be
    /// sent.
    pub fn run(
        &mut self,
        plan: impl Fn(&[Report], &[Report]) -> Result<Step, Refused>,
        mut before: impl FnMut(&mut Driver, &[Order]) -> Result<(), String>,
    ) -> Result<(), String> {
        let (mut changed, mut delay) = (Instant::now(), Delay::default());
        loop {
            let (orders, mut obstacle) = match self.refresh() {
                Err(error) => (Vec::new(), Some(error)),
                Ok(()) => match plan(&self.from.reports, &self.to.reports).map_err(|it| it.0)? {
                    Step::Done => return Ok(()),
                    Step::Send(orders) => (orders, None),
                    Step::Wait(wait) => (Vec::new(), self.explain(wait)),
                },
            };
            before(self, &orders)?;
            if !orders.is_empty() {
                obstacle = self.send(&orders)?;
                if obstacle.is_none() {
                    (changed, delay) = (Instant::now(), Delay::default());
                    continue;
                }
            }
            let has_failed = (self.reports().flat_map(|it| &it.problem))
                .any(|it| matches!(it.kind, ProblemKind::Full | ProblemKind::Apply));
            let held_up = delay.update(Instant::now(), obstacle.is_some(), has_failed);
            let text = printable(&obstacle.unwrap_or_else(|| Wait::Copy.to_string()));
            if held_up.is_some_and(|it| it >= self.timeout) {
                return Err(text);
            }
            if changed.elapsed() >= QUIET_TIME {
                self.screen.progress(&format!("Waiting: {text}"));
            }
            sleep((changed.elapsed() / 10).clamp(POLL_MIN, POLL_MAX));
        }
    }

    /// Returns `None` for a copy without problems, which may take any time.
    fn explain(&self, wait: Wait) -> Option<String> {
        let is_pending = |site: &&Site| site.reports.iter().any(|it| !it.is_finalized);
        if wait == Wait::Finalization
            && let Some(site) = [&self.from, &self.to].into_iter().find(is_pending)
        {
            return Some(format!("{}: {wait}", site.name));
        }
        match self
            .reports()
            .find_map(|it| Some((it.shard, it.problem.as_ref()?)))
        {
            Some((shard, it)) => Some(format!("{wait}; shard {}: {}", short(shard), it.text)),
            None => (wait != Wait::Copy).then(|| wait.to_string()),
        }
    }

    /// Returns a failure that may be temporary, if there is one.
    fn send(&mut self, orders: &[Order]) -> Result<Option<String>, String> {
        let from = self.from.shards.iter_mut().map(|it| (Side::From, it));
        let shards = from.chain(self.to.shards.iter_mut().map(|it| (Side::To, it)));
        let work = shards.filter_map(|(side, shard)| {
            Some((
                orders
                    .iter()
                    .find(|it| (it.side, it.shard) == (side, shard.id))?,
                shard,
            ))
        });
        let mut temporary = None;
        for (id, result) in in_parallel(work, |(order, it)| (it.id, it.change(&order.change))) {
            let Err(error) = result else { continue };
            let text = format!("shard {}: {error}", short(id));
            match error {
                ClientError::Refused(it) if it.starts_with("ERR") || it.starts_with("NOPERM") => {
                    return Err(text);
                }
                _ => temporary = Some(text),
            }
        }
        Ok(temporary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_of_a_failed_copy_does_not_restart_the_timeout() {
        let start = Instant::now();
        for (has_failed, expected) in [(true, 9), (false, 0)] {
            let mut delay = Delay::default();
            let mut at = |seconds, is_blocked| {
                let now = start + Duration::from_secs(seconds);
                let held_up = delay.update(now, is_blocked, is_blocked && has_failed);
                held_up.map(|it| it.as_secs())
            };
            let seen = [at(0, true), at(1, true), at(5, false), at(9, true)];
            assert_eq!(seen, [Some(0), Some(1), None, Some(expected)]);
        }
    }
}
