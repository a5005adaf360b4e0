//! The switch: pauses writes at `from`, promotes `to`, and makes `from` its replica.

use super::compare::{self, Verdict};
use super::step::{self, Step};
use super::{Move, TRIES, clients, way_back};
use crate::common::facts::{Facts, Role};
use crate::common::peer::{PeerError, TIME_LIMIT};
use crate::common::screen::bytes;
use holdfast_raft_log::Clock;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The start of the error for a failed comparison.
pub(super) const COPIES_DIFFER: &str = "the copies differ";

/// Maximum duration of the write pause. Longer than three reply timeouts ([`TIME_LIMIT`]).
pub(super) const PAUSE: Duration = Duration::from_secs(20);

const _: () = assert!(PAUSE.as_secs() > 3 * TIME_LIMIT.as_secs());

/// Returns whether a pause requested `asked_since` ago will still be in effect when one more
/// command arrives.
fn still_lasts(asked_since: Duration) -> bool {
    asked_since + TIME_LIMIT < PAUSE
}

/// How long `to` may take to catch up while writes are paused.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

impl Move {
    /// Performs the switch. After an error, clients continue with `from` unless the message says
    /// otherwise. `promotes` means that `to` is still a replica.
    pub(super) fn hand_over(&mut self, promotes: bool, to: &Facts) -> Result<(), String> {
        // Record the eviction count as the baseline for later checks. Evictions from before the
        // full sync do not matter, because the sync gave `to` a complete copy.
        if promotes || self.evicted_before.is_none() {
            self.evicted_before = Some((to.place.clone(), to.memory.evicted_keys));
        }
        // Check for an existing write pause before announcing the switch. The check times out if
        // there is one, which closes the connection, and the announcement is only that connection's
        // name.
        let is_free = clients::can_write(&mut self.from, &self.name);
        let claimed = self.claim();
        let outcome = claimed.and_then(|()| self.hand_over_alone(promotes, is_free));
        self.from.drop_name();
        outcome
    }

    /// Ensures that no other run is performing a switch.
    fn claim(&mut self) -> Result<(), String> {
        let others = clients::claim(&mut self.from, &self.name);
        let others = others.map_err(|e| {
            format!(
                "{} did not report whether another switch of its clients is in progress: {e}",
                self.from.place
            )
        })?;
        if !others.is_empty() {
            return Err(format!(
                "another 'holdfast migrate' is switching the clients of {from}: {others}. If that \
                 process has died, run CLIENT KILL ADDR with its address there",
                from = self.from.place,
                others = others.join(", ")
            ));
        }
        // Another run may have completed a switch since the servers were last queried.
        match self.from.facts() {
            Ok(from) if from.role == Role::Primary => Ok(()),
            Ok(from) => Err(format!("{} no longer accepts writes", from.place)),
            Err(e) => Err(format!("{}: {e}", self.from.place)),
        }
    }

    /// Performs the switch, once this run has made sure that no other run is doing so. `promotes`
    /// means that `to` is still a replica. `is_free` means that no other client has paused writes
    /// on `from`.
    fn hand_over_alone(&mut self, promotes: bool, is_free: bool) -> Result<(), String> {
        // Before pausing writes, check that this user may run the commands that make `from` a
        // replica. `REPLICAOF NO ONE` is a safe probe, because it does nothing on a primary.
        let prepared = self.from.prepare_to_follow(&self.to, &mut self.screen);
        let prepared = prepared.and_then(|()| self.from.lead());
        prepared.map_err(|e| format!("{} cannot be made a replica: {e}", self.from.place))?;
        let note = way_back::match_formats(&mut self.from, &mut self.to);
        if let Some(note) = note.map_err(|e| format!("cannot prepare the way back: {e}"))? {
            self.screen.line(&note);
        }
        // A leftover pause would keep `to` from catching up. If lifting it fails, it expires on its
        // own.
        if promotes {
            let _ = clients::end_left_pause(&mut self.to, &self.name, PAUSE);
        }
        self.signals.hold(true);
        let pings = self.from.hold_pings();
        let outcome = match self.from.pause_writes(PAUSE) {
            Ok(()) if promotes => self.promote().and_then(|()| self.join()),
            Ok(()) => self.compare_again().and_then(|()| self.join()),
            Err(e) => Err(format!("cannot pause writes to {}: {e}", self.from.place)),
        };
        let lets_go = |_| self.from.call(&["CLIENT", "UNPAUSE"]).is_ok();
        // If another client had already paused writes and the switch failed, leave the pause in
        // place, because that client may rely on it. After a successful switch it can be lifted,
        // since `from` rejects writes anyway.
        if !is_free && outcome.is_err() {
            self.screen.line(&format!(
                "Writes to {} may already have been paused by another client. They stay paused \
                 until that pause expires or CLIENT UNPAUSE is run there.",
                self.from.place
            ));
        } else if !(0..TRIES).any(lets_go) {
            let text = format!(
                "writes to {} are paused for at most {PAUSE:?}",
                self.from.place
            );
            self.screen.line(&text);
        }
        if let Some(period) = pings {
            self.from.release_pings(&period);
        }
        self.signals.hold(false);
        outcome
    }

    /// Waits for `to` to catch up, compares the servers, and promotes `to`.
    fn promote(&mut self) -> Result<(), String> {
        let facts = self.catch_up()?;
        self.preflight(&Step::Switch { behind: 0 }, &facts[0], &facts[1])?;
        self.compare(&facts)?;
        if self.signals.have_come() {
            return Err("interrupted".to_owned());
        }
        let paused = self.from.pause_writes(PAUSE);
        paused.map_err(|e| {
            format!(
                "cannot extend the pause of writes to {}: {e}",
                self.from.place
            )
        })?;
        // Record the offset from which `to`'s own writes are counted.
        let position = self.to.position();
        match self.to.lead() {
            Ok(()) => {}
            Err(PeerError::Refused(reason)) => {
                return Err(format!(
                    "{} refuses to take writes: {reason}",
                    self.to.place
                ));
            }
            Err(PeerError::Silent(reason)) => match self.to.facts_within(TIME_LIMIT) {
                Ok(facts) if facts.role == Role::Primary => {}
                _ => return Err(format!("{} does not answer: {reason}", self.to.place)),
            },
        }
        self.to.record_divergence(&facts[0], position);
        Ok(())
    }

    /// Compares the servers' data, unless `--no-compare` is set. `facts` must be current.
    ///
    /// # Errors
    /// Fails if the data differs or cannot be compared.
    fn compare(&mut self, facts: &[Facts; 2]) -> Result<(), String> {
        let Some(scan) = self.scan.clone() else {
            return Ok(());
        };
        let [from, to] = facts;
        let verdict = compare::compare([&mut self.from, &mut self.to], [from, to], scan);
        match verdict.map_err(|e| format!("comparing failed: {e}"))? {
            Verdict::Equal(what) => self.screen.line(&format!("Equal: {what}.")),
            Verdict::Differs(what) => return Err(format!("{COPIES_DIFFER}: {what}")),
        }
        Ok(())
    }

    /// Compares the servers' data when `to` is already a primary, because an operator may have
    /// promoted it after an earlier comparison failed. Skipped if `to` has executed writes of its
    /// own since.
    fn compare_again(&mut self) -> Result<(), String> {
        let facts = self.look(Duration::ZERO)?;
        match facts[1].has_diverged() {
            true => Ok(()),
            false => self.compare(&facts),
        }
    }

    /// Waits until `to` has all of `from`'s writes. Returns the state of both servers at that
    /// point.
    fn catch_up(&mut self) -> Result<[Facts; 2], String> {
        let deadline = Instant::now() + CATCH_UP_MAX;
        loop {
            let facts = self.look(Duration::ZERO)?;
            match step::next(&facts[0], &facts[1], false) {
                Step::Switch { behind: 0 } => return Ok(facts),
                Step::Switch { .. } if Instant::now() < deadline => {
                    sleep(Duration::from_millis(5));
                }
                Step::Switch { behind } => {
                    return Err(format!(
                        "{} is still {} behind after {CATCH_UP_MAX:?}",
                        self.to.place,
                        bytes(behind)
                    ));
                }
                _ => return Err(format!("{} has lost its replication link", self.to.place)),
            }
        }
    }

    /// Makes `from` a replica of the promoted `to`.
    fn join(&mut self) -> Result<(), String> {
        // A full sync of `from` would delete the only copy of its search definitions.
        let recreated = way_back::Indexes::read(&mut self.from, &mut self.to)
            .and_then(|it| it.recreate(&mut self.to));
        let notes = recreated.map_err(|e| format!("cannot recreate the search indexes: {e}"))?;
        notes.iter().for_each(|note| self.screen.line(note));
        let mut silence = None;
        for _ in 0..TRIES {
            match self.try_to_join() {
                Ok(()) => return Ok(()),
                // Undo the promotion of `to`, but only if every earlier attempt was answered. An
                // unanswered `REPLICAOF` could still reach `from`, and both servers would then be
                // replicas.
                Err(PeerError::Refused(reason)) if silence.is_none() => {
                    return Err(self.go_back_to_copying(&reason));
                }
                Err(error) => silence = Some(error),
            }
        }
        let reason = silence.map_or_else(String::new, |error| format!(" ({error})"));
        Err(format!(
            "{from} could not be made a replica of {to}{reason}. Clients continue to use {from}: \
             run this again. If {from} is permanently lost, {to} has all of its data and accepts \
             writes",
            from = self.from.place,
            to = self.to.place
        ))
    }

    fn try_to_join(&mut self) -> Result<(), PeerError> {
        let clock = Clock::here();
        let asked_at = clock.now();
        // The reply guarantees that writes are paused from now on, even if the previous pause had
        // expired.
        self.from.pause_writes(PAUSE)?;
        let (from, to) = (self.from.facts()?, self.to.facts()?);
        let step = step::next(&from, &to, false);
        if step == Step::Join {
            // If `to` has evicted keys, `from` has the only copy of them, and must not become a
            // replica of `to`.
            self.check_evictions(&to).map_err(PeerError::Refused)?;
        }
        match step {
            Step::Join if !still_lasts(clock.now().since(asked_at)) => Err(PeerError::Refused(
                "writes have been paused for too long".to_owned(),
            )),
            Step::Join => self.from.follow(&self.to.place),
            // An earlier unanswered `REPLICAOF` took effect after all.
            Step::Moved { .. } => Ok(()),
            _ => Err(PeerError::Refused(format!(
                "{} has advanced in the meantime",
                from.place
            ))),
        }
    }

    /// Undoes a promotion, leaving clients on `from`. `to` becomes a replica again, unless it has
    /// accepted writes or cannot load a full synchronization. Returns the message for the user.
    fn go_back_to_copying(&mut self, reason: &str) -> String {
        let may_copy = self.to.facts().is_ok_and(|to| to.may_copy_again());
        let (from, to) = (&self.from.place, self.to.place.clone());
        if may_copy && self.to.follow_without_keys(from).is_ok() {
            format!("{from}: {reason}. Clients continue to use it, and {to} copies it again")
        } else {
            format!(
                "{from}: {reason}. Clients continue to use it. {to} also accepts writes, but must \
                 not receive any"
            )
        }
    }

    /// Persists `to`'s role as primary. If its configuration still named `from` as its primary, a
    /// restart would leave clients without a primary, or with stale data once `from` is detached.
    pub(super) fn note_role(&mut self) {
        let text = match self.to.keep_leading(&mut self.screen) {
            Ok(true) => return,
            Ok(false) => format!(
                "{} was started with 'replicaof' on its command line. Remove that option, or the \
                 server will become a replica again when it restarts.",
                self.to.place
            ),
            Err(error) => format!(
                "{} cannot write its configuration file: {error}. If the file has a 'replicaof' \
                 line, remove it, or the server will become a replica again when it restarts.",
                self.to.place
            ),
        };
        self.screen.line(&text);
    }

    /// Persists `from`'s role as a replica. After a restart as a primary, it would accept writes
    /// that never reach `to`.
    pub(super) fn keep_following(&mut self, from: &Facts, to: &Facts) {
        // A durable server has its role in its log.
        if from.has_quorum {
            return;
        }
        let reason = if !from.reads_copies() {
            "it could not load a new copy".to_owned()
        } else if !to.has_quorum && !to.has_log {
            // If both restarted, it would replace its own data by the stale data of `to`.
            format!("{} has no append-only file", to.place)
        } else {
            match self.from.call(&["CONFIG", "REWRITE"]) {
                Ok(_) => return self.screen.line(&format!(
                    "{} has rewritten its configuration file, to remain a replica after a restart.",
                    from.place
                )),
                Err(error) => error.to_string(),
            }
        };
        self.screen.line(&format!(
            "Warning: if {} restarts, it accepts writes that never reach {}. Its role as a replica \
             was not saved ({reason}). Disable its service now, as with 'systemctl disable'.",
            from.place, to.place
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A switchover must not rely on a write pause that may have expired, because writes accepted
    /// after the expiry would be lost.
    #[test]
    fn possibly_expired_pause_is_not_relied_on() {
        // Three commands each took just under the reply timeout.
        assert!(still_lasts(TIME_LIMIT * 3 - Duration::from_millis(1)));
        assert!(!still_lasts(PAUSE - TIME_LIMIT));
        assert!(!still_lasts(Duration::from_secs(3600)));
    }
}
