//! The main loop: queries both servers, lets [`step`] choose the next step, and executes it.

use super::compare::{KEY_DIFFERS, refused};
use super::dialog::{Choice, describe, explain};
use super::options::Options;
use super::step::{self, Obstacle, Step, Wait};
use super::switch::{COPIES_DIFFER, PAUSE};
use super::values::Scan;
use super::way_back::check_stream_format;
use super::{Move, TRIES, clients};
use crate::common::facts::{Facts, Role};
use crate::common::peer::TIME_LIMIT;
use crate::common::screen::{bytes, counted};
use crate::common::waits::{CopyError, CopyWatch, Stall};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Maximum replication lag, in bytes, at which the write pause may start.
const LAG_BYTES_MAX: u64 = 1 << 20;

/// How long to wait for the lag to fall to [`LAG_BYTES_MAX`].
const LAG_TIMEOUT: Duration = Duration::from_secs(600);

/// An AOF rewrite reports no progress, so its deadline is the timeout plus the time needed to write
/// the data at this rate.
const REWRITE_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// How long to wait for the old server's replication link after a switch.
const FOLLOW_MAX: Duration = Duration::from_secs(30);

/// Interval between polls of both servers.
const POLL: Duration = Duration::from_millis(300);

/// What the loop remembers between steps: the user's answers, and counters that bound its waits.
pub(super) struct State {
    is_approved: bool,
    // The user's confirmations: how many of `to`'s keys may be deleted, and whether the old server
    // `from` may be detached from the new one.
    may_lose: Option<u64>,
    may_detach: bool,
    // Whether writes that only `to` has executed may be replicated to `from`.
    may_spread: bool,
    // Whether this run has printed what is not migrated in the current direction.
    is_described: bool,
    tries: u32,
    attachments: u32,
    // Tracks how long the current wait has lasted.
    waiting: Stall<&'static str>,
    copy: CopyWatch,
    // Whether the one-time steps after a switch have run, such as making `to` keep its role as
    // primary across restarts.
    is_noted: bool,
    /// The evicted-key count of `from` at the start of the run. Cleared once it has been compared
    /// with a later count.
    evicted_at_source: Option<u64>,
}

impl State {
    pub(super) fn new(options: &Options) -> State {
        State {
            is_approved: options.yes,
            may_lose: None,
            may_detach: false,
            may_spread: false,
            is_described: false,
            tries: 0,
            attachments: 0,
            waiting: Stall::new(),
            copy: CopyWatch::new(options.timeout),
            is_noted: false,
            evicted_at_source: None,
        }
    }

    fn waited(&mut self, what: &'static str) -> Duration {
        self.waiting.observe(what, Instant::now())
    }
}

/// Whether the main loop continues after a step.
#[derive(PartialEq, Eq)]
enum Flow {
    Continue,
    Done,
}

impl Flow {
    fn continue_if(is_agreed: bool) -> Flow {
        if is_agreed {
            Flow::Continue
        } else {
            Flow::Done
        }
    }
}

impl Move {
    pub(super) fn run(mut self) -> Result<(), String> {
        self.share_login();
        let [from, to] = self.look(Duration::ZERO)?;
        for server in [&from, &to] {
            self.screen.line(&describe(server));
        }
        if from.role == Role::Primary
            && let Ok(Some(warning)) = check_stream_format(&mut self.from, &mut self.to)
        {
            self.screen.line(&warning);
        }
        // A copy that was promoted by force no longer reports the writes that it lacks.
        let was_promoted = step::next(&from, &to, false) == Step::Join && !to.has_diverged();
        self.copies_again = self.options.replace
            && !self.options.back
            && (was_promoted || to.progress.unapplied > 0);
        if self.options.dry_run {
            return match self.follow_successor([&from, &to])? {
                true => Ok(()),
                false => self.print_dry_run(&from, &to),
            };
        }
        if let Some(obstacle) = step::unfit(&from, &to) {
            return Err(obstacle.to_string());
        }
        self.serving = [&from, &to]
            .into_iter()
            .find(|it| it.role == Role::Primary)
            .cloned();
        self.follow_successor([&from, &to])?;
        self.state.evicted_at_source = Some(from.memory.evicted_keys);
        while self.take_step()? == Flow::Continue {}
        Ok(())
    }

    fn take_step(&mut self) -> Result<Flow, String> {
        if self.signals.have_come() {
            return Err("interrupted. Run the same command to resume".to_owned());
        }
        let [from, to] = &self.look(TIME_LIMIT)?;
        let step = self.next_step(from, to)?;
        if matches!(step, Step::Attach { .. } | Step::Switch { .. } | Step::Join) {
            super::fence::check_absent(&mut self.to)?;
        }
        let begins = matches!(
            step,
            Step::Attach { .. } | Step::Stop(Obstacle::NotEmpty { .. })
        );
        if begins && self.state.may_lose.is_none() {
            self.check_all(&step, from, to)?;
        } else {
            self.check_sentinels(&step, to.has_quorum)?;
            self.preflight(&step, from, to)?;
        }
        if matches!(step, Step::Switch { .. } | Step::Join) && !self.state.is_described {
            self.state.is_described = true;
            // A failure of this report must not prevent a rollback.
            if let Err(reason) = self.print_not_migrated(&step, from, to) {
                self.screen.line(&format!("Warning: {reason}."));
            }
        }
        match step {
            Step::Stop(obstacle) => self.on_stop(&obstacle, from, to),
            Step::Attach { loses } => self.on_attach(loses, from, to),
            Step::Wait(wait) => self.on_wait(&wait, from, to),
            Step::Switch { behind } => self.on_switch(behind, from, to),
            Step::Join => self.on_join(from, to),
            Step::Moved { is_linked } => self.on_moved(is_linked, from, to),
        }
    }

    /// Shows progress, and sleeps until the next poll.
    fn wait(&mut self, text: &str) -> Flow {
        self.screen.progress(text);
        sleep(POLL);
        Flow::Continue
    }

    fn on_stop(&mut self, obstacle: &Obstacle, from: &Facts, to: &Facts) -> Result<Flow, String> {
        if !(self.options.finish && matches!(obstacle, Obstacle::Final { .. })) {
            return Err(obstacle.to_string());
        }
        if from.has_diverged() {
            return Err(format!(
                "{obstacle}. Its replication offset has advanced since, so it may have executed \
                 writes that {} does not have. Key expirations and pings to its own replicas also \
                 advance the offset",
                to.place
            ));
        }
        self.screen.line(&format!("{obstacle}."));
        Ok(Flow::Done)
    }

    fn on_attach(&mut self, loses: u64, from: &Facts, to: &Facts) -> Result<Flow, String> {
        if self
            .state
            .may_lose
            .is_none_or(|most| loses > most && !self.options.yes)
        {
            self.print_not_migrated(&Step::Attach { loses }, from, to)?;
            self.state.is_described = true;
            self.warn_of_sentinels();
            self.state.may_lose = Some(loses);
            let question = format!("Delete {} of {}?", counted(loses, "key"), to.place);
            return Ok(Flow::continue_if(loses == 0 || self.confirm(&question)?));
        }
        if self.state.attachments > TRIES {
            return Err(format!(
                "{} keeps detaching from {}: something else is changing its role",
                to.place, from.place
            ));
        }
        self.copy_settings(&Step::Attach { loses }, from, to)?;
        self.attach(to.keys_total() > 0)?;
        self.scan = None;
        self.state.attachments += 1;
        self.state.copy = CopyWatch::new(self.options.timeout);
        Ok(Flow::Continue)
    }

    fn on_wait(&mut self, wait: &Wait, from: &Facts, to: &Facts) -> Result<Flow, String> {
        self.scan = None;
        let copying = self.state.copy.check(from, to, Instant::now());
        copying.map_err(|error| self.give_up(error))?;
        Ok(self.wait(&explain(wait, from, to)))
    }

    fn on_switch(&mut self, behind: u64, from: &Facts, to: &Facts) -> Result<Flow, String> {
        if behind > LAG_BYTES_MAX {
            if self.state.waited("near") > LAG_TIMEOUT {
                return Err(format!(
                    "{} cannot catch up: there are too many writes",
                    to.place
                ));
            }
            return Ok(self.wait(&format!("{} is {} behind", to.place, bytes(behind))));
        }
        // Until the AOF rewrite completes, `to` would restart with the data it had before the sync.
        if to.rewrites_log {
            let seconds = to.memory_bytes / REWRITE_BYTES_PER_SECOND_MIN;
            let limit = self.options.timeout + Duration::from_secs(seconds);
            if self.state.waited("rewrite") > limit {
                return Err(format!(
                    "{} has not finished writing its append-only file after {} s",
                    to.place,
                    limit.as_secs()
                ));
            }
            return Ok(self.wait(&format!("{} is writing its append-only file", to.place)));
        }
        if self.options.compare && self.scan.is_none() {
            return self.scan_values(from, to);
        }
        if !self.state.is_approved {
            self.state.is_approved = self.approves_switch(from, to, behind)?;
            return Ok(Flow::continue_if(self.state.is_approved));
        }
        self.try_switch(&Step::Switch { behind }, from, to)
    }

    fn on_join(&mut self, from: &Facts, to: &Facts) -> Result<Flow, String> {
        if to.has_diverged() && !self.state.may_spread {
            self.state.may_spread = self.confirm_clients_use_target(from, to)?;
            return Ok(Flow::continue_if(self.state.may_spread));
        }
        if self.options.compare && self.scan.is_none() && !to.has_diverged() {
            return self.scan_values(from, to);
        }
        if !self.state.is_approved {
            self.state.is_approved = self.approves_join(from, to)?;
            return Ok(Flow::continue_if(self.state.is_approved));
        }
        self.try_switch(&Step::Join, from, to)
    }

    fn scan_values(&mut self, from: &Facts, to: &Facts) -> Result<Flow, String> {
        let (total, mut shown) = (from.keys_total(), Instant::now());
        let mut goes_on = |count| {
            if shown.elapsed() >= POLL {
                shown = Instant::now();
                let text = format!("Comparing the values: {count} of {total} keys");
                self.screen.progress(&text);
            }
            !self.signals.have_come()
        };
        let peers = [&mut self.from, &mut self.to];
        let scan = Scan::run(peers, [from, to], true, &mut goes_on);
        let failed = |e| format!("comparing failed: {e}. Clients still use {}", from.place);
        self.scan = Some(scan.map_err(failed)?);
        Ok(Flow::Continue)
    }

    fn try_switch(&mut self, step: &Step, from: &Facts, to: &Facts) -> Result<Flow, String> {
        self.preflight_nodes(step, from, to)?;
        self.copy_settings(step, from, to)?;
        let promotes = *step != Step::Join;
        let outcome = self.hand_over(promotes, to);
        let differs = outcome
            .as_ref()
            .is_err_and(|it| it.starts_with(COPIES_DIFFER));
        if differs || outcome.is_ok() {
            self.scan = None;
        }
        match outcome {
            Ok(()) => {
                self.serving = Some(to.clone());
                let any = match to.has_quorum && !to.is_clustered {
                    true => ", or any other node of that durable server,",
                    false => "",
                };
                let text = format!("Clients should use {}{any} from now on.", to.place);
                self.screen.line(&text);
                self.state.copy = CopyWatch::new(self.options.timeout);
            }
            Err(reason)
                if self.state.tries + 1 < TRIES
                    && !reason.contains(KEY_DIFFERS)
                    && !(differs && refused(to).is_some()) =>
            {
                self.state.tries += 1;
                // A failed attempt may leave `to` promoted, and `to` may then execute writes. The
                // next attempt would normally ask the user before replicating these to `from`. Skip
                // that question, because this run made the promotion itself.
                self.state.may_spread |= promotes;
                self.screen.line(&format!("Not switched: {reason}."));
                sleep(POLL);
            }
            Err(reason) if differs => {
                if !self.options.replace || !to.reads_copies() {
                    return Err(format!("{reason}. {}", remedy(from, to)));
                }
                self.screen.line(&format!("Not switched: {reason}."));
                (self.copies_again, self.state.tries, self.state.may_spread) = (true, 0, false);
                // Copying takes time, so the user chooses the moment of the switch again.
                self.state.is_approved = self.options.yes;
            }
            Err(reason) => return Err(reason),
        }
        Ok(Flow::Continue)
    }

    fn on_moved(&mut self, is_linked: bool, from: &Facts, to: &Facts) -> Result<Flow, String> {
        if !self.state.is_noted {
            let before = self.state.evicted_at_source.take().unwrap_or(u64::MAX);
            if let count @ 1.. = from.memory.evicted_keys.saturating_sub(before) {
                self.screen.line(&format!(
                    "Warning: {} evicted {} during the move because it reached its \
                     maxmemory. Neither server has them.",
                    from.place,
                    counted(count, "key")
                ));
            }
            self.note_role();
            if !self.options.finish {
                self.keep_following(from, to);
            }
            // If this fails, the pause expires on its own.
            let _ = clients::end_left_pause(&mut self.from, &self.name, PAUSE);
            self.state.is_noted = true;
            return Ok(Flow::Continue);
        }
        if self.options.finish && self.state.may_detach {
            return self.finish().map(|()| Flow::Done);
        }
        if self.options.finish {
            if !is_linked {
                self.screen.line(&format!(
                    "Warning: the replication link is down, so {} may have data that {} lacks.",
                    from.place, to.place
                ));
            }
            self.state.may_detach = self.agrees_to_finish()?;
            return Ok(Flow::continue_if(self.state.may_detach));
        }
        if !is_linked
            && (from.is_copying() || to.keeps_waiting || self.state.waited("follow") < FOLLOW_MAX)
        {
            let copying = self.state.copy.check(to, from, Instant::now());
            copying.map_err(|e| no_way_back(from, to, Some(&e.to_string())))?;
            return Ok(self.wait(&format!("{} begins to follow {}", from.place, to.place)));
        }
        self.verify(from, to, is_linked)?;
        match self.choose(from, to) {
            Choice::Leave => return Ok(Flow::Done),
            Choice::Finish => self.options.finish = true,
            Choice::Back => self.turn_back(),
        }
        Ok(Flow::Continue)
    }

    /// Swaps the servers, so that the next steps move the clients back.
    fn turn_back(&mut self) {
        std::mem::swap(&mut self.from, &mut self.to);
        (self.options.back, self.options.replace, self.evicted_before) =
            (!self.options.back, false, None);
        (
            self.state.is_approved,
            self.state.is_noted,
            self.state.may_spread,
        ) = (true, false, false);
        (self.state.tries, self.state.attachments) = (0, 0);
        (self.copies_again, self.state.is_described) = (false, false);
        self.state.copy = CopyWatch::new(self.options.timeout);
    }

    /// Makes `to` a replica of `from`.
    ///
    /// If `has_keys` is set, `to` has keys that the user agreed to discard, and they are flushed if
    /// necessary. Otherwise nothing is flushed, so a durable `to` refuses if it has received keys
    /// since it was last checked.
    fn attach(&mut self, has_keys: bool) -> Result<(), String> {
        let mut prepared = self.to.prepare_to_follow(&self.from, &mut self.screen);
        if std::mem::take(&mut self.copies_again) {
            // Promotion changes the replication ID, which forces a full sync.
            prepared = prepared.and_then(|()| self.to.abandon_copy());
            // Commands that the discarded copy rejected would fail the next comparison. If the
            // reset is refused, that comparison asks the user for it.
            if prepared.is_ok() && self.to.facts().is_ok_and(|to| to.refused > 0) {
                let _ = self.to.call(&["CONFIG", "RESETSTAT"]);
            }
        }
        let attached = prepared.and_then(|()| match has_keys {
            true => self.to.follow_without_keys(&self.from.place),
            false => self.to.follow(&self.from.place),
        });
        attached.map_err(|e| format!("{}: {e}", self.to.place))?;
        // `--replace` permits discarding only the data that `to` had before this sync, so it must
        // not apply again.
        self.options.replace = false;
        let text = format!("{} copies {}", self.to.place, self.from.place);
        self.screen.line(&text);
        Ok(())
    }

    /// Handles a failed synchronization, stopping it if retries are futile. Returns the message for
    /// the user.
    fn give_up(&mut self, error: CopyError) -> String {
        // Stop the sync if retrying is futile, except in a rollback. There, `to` is the old server,
        // and stopping would make it a primary to which leftover clients could write.
        let stops = matches!(error, CopyError::Futile(_)) && !self.options.back;
        let outcome = match stops.then(|| self.to.abandon_copy()) {
            Some(Ok(())) => "has stopped copying and lacks data".to_owned(),
            Some(Err(error)) => format!("could not be stopped ({error}) and keeps trying"),
            None => "keeps trying".to_owned(),
        };
        let (from, to) = (&self.from.place, &self.to.place);
        format!("{error}. Clients still use {from}. {to} {outcome}")
    }

    /// Verifies the result of a switch.
    ///
    /// # Errors
    /// Fails if keys were evicted, or if `from` is not replicating `to`, which a rollback requires.
    fn verify(&mut self, from: &Facts, to: &Facts, is_linked: bool) -> Result<(), String> {
        self.check_evictions(to).map_err(|reason| {
            format!(
                "{reason}. Clients have moved there, and {} deletes these keys too",
                from.place
            )
        })?;
        match is_linked {
            true => self.check_way_back(from, to),
            false => Err(no_way_back(from, to, from.progress.link_error.as_deref())),
        }
    }
}

/// Returns the advice for a copy on `to` that differs from `from`.
fn remedy(from: &Facts, to: &Facts) -> String {
    let again = match to.reads_copies() {
        true => format!(
            "--replace to discard the data of {} and copy again, or ",
            to.place
        ),
        false => String::new(),
    };
    format!(
        "Clients still use {}. Repeat the command with {again}--no-compare to accept the difference",
        from.place
    )
}

/// Returns the error message for a switch after which the old server `from` does not replicate from
/// the new server `to`, so that a rollback is impossible.
fn no_way_back(from: &Facts, to: &Facts, reason: Option<&str>) -> String {
    format!(
        "clients use {to}, but {from} does not follow it: {}. Until it does, there is no way back",
        reason.unwrap_or("see its log"),
        from = from.place,
        to = to.place
    )
}
