//! The switch: pauses writes at `from`, promotes `to`, and makes `from` its replica.

use super::compare::{self, Verdict};
use super::step::{self, Step};
use super::{Move, TRIES, clients};
use crate::common::facts::{Facts, Role};
use crate::common::peer::{PATIENCE, Trouble};
use crate::common::screen::bytes;
use holdfast_raft_log::Clock;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long writes wait at most. Longer than three answers may take ([`PATIENCE`]).
pub(super) const PAUSE: Duration = Duration::from_secs(20);

const _: () = assert!(PAUSE.as_secs() > 3 * PATIENCE.as_secs());

/// Whether a pause that was asked for so long ago lasts until one more command has arrived.
fn still_lasts(asked_since: Duration) -> bool {
    asked_since + PATIENCE < PAUSE
}

/// How long `to` may take for the last writes while others wait.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

impl Move {
    /// Gives the writes to `to`. After an error clients go on with `from`, unless the error says
    /// otherwise. `promotes`: `to` is a replica still.
    pub(super) fn hand_over(&mut self, promotes: bool, to: &Facts) -> Result<(), String> {
        // A replica has a complete copy, whatever it evicted before it got that.
        if promotes || self.evicted_before.is_none() {
            self.evicted_before = Some((to.place.clone(), to.memory.evicted_keys));
        }
        // This may cost the connection, and with it the claim.
        let is_free = clients::can_write(&mut self.from, &self.name);
        let claimed = self.claim();
        let outcome = claimed.and_then(|()| self.hand_over_alone(promotes, is_free));
        self.from.drop_name();
        outcome
    }

    /// Sees to it that nobody else has clients switch.
    fn claim(&mut self) -> Result<(), String> {
        let others = clients::claim(&mut self.from, &self.name);
        let others = others.map_err(|e| {
            format!(
                "{} does not say whether somebody else has its clients switch: {e}",
                self.from.place
            )
        })?;
        if !others.is_empty() {
            return Err(format!(
                "another 'holdfast migrate' has clients of {from} switch: {others}. If that one is \
                 gone without a word, say CLIENT KILL ADDR with its address there",
                from = self.from.place,
                others = others.join(", ")
            ));
        }
        // One may have done so since both servers were looked at.
        match self.from.facts() {
            Ok(from) if from.role == Role::Primary => Ok(()),
            Ok(from) => Err(format!("{} takes no writes any more", from.place)),
            Err(e) => Err(format!("{}: {e}", self.from.place)),
        }
    }

    /// [`Move::hand_over`], while no other run of this program does so. `is_free`: nobody else has
    /// writes to `from` wait.
    fn hand_over_alone(&mut self, promotes: bool, is_free: bool) -> Result<(), String> {
        // What a server forbids shows before any write has to wait. The second command changes
        // nothing at a server that takes writes.
        let prepared = self.from.prepare_to_follow(&self.to);
        let prepared = prepared.and_then(|()| self.from.lead());
        prepared.map_err(|e| format!("{} cannot be made a replica: {e}", self.from.place))?;
        // It would not catch up. If this fails, the pause ends by itself.
        if promotes {
            let _ = clients::end_left_pause(&mut self.to, &self.name, PAUSE);
        }
        self.signals.hold(true);
        let pings = self.from.hold_pings();
        let outcome = match self.pause() {
            Ok(()) if promotes => self.promote().and_then(|()| self.join()),
            Ok(()) => self.compare_again().and_then(|()| self.join()),
            Err(e) => Err(format!("writes to {} cannot wait: {e}", self.from.place)),
        };
        let lets_go = |_| self.from.call(&["CLIENT", "UNPAUSE"]).is_ok();
        // A replica refuses the writes that have waited, so nobody counts on a pause there.
        if !is_free && outcome.is_err() {
            self.screen.line(&format!(
                "Writes to {} may have waited before, for somebody else. They wait until that pause is \
                 over, or somebody says CLIENT UNPAUSE there.",
                self.from.place
            ));
        } else if !(0..TRIES).any(lets_go) {
            let text = format!("writes to {} wait for {PAUSE:?} at most", self.from.place);
            self.screen.line(&text);
        }
        if let Some(period) = pings {
            self.from.release_pings(&period);
        }
        self.signals.hold(false);
        outcome
    }

    /// Has writes wait at `from` for [`PAUSE`] from now on.
    fn pause(&mut self) -> Result<(), Trouble> {
        let ms = PAUSE.as_millis().to_string();
        let paused = self.from.call(&["CLIENT", "PAUSE", ms.as_str(), "WRITE"]);
        paused.map(drop)
    }

    /// `to` gets the last writes, is compared, and takes writes from then on.
    fn promote(&mut self) -> Result<(), String> {
        let facts = self.catch_up()?;
        self.preflight(&Step::Switch { behind: 0 }, &facts[0], &facts[1])?;
        self.compare(&facts)?;
        if self.signals.have_come() {
            return Err("interrupted".to_owned());
        }
        let paused = self.pause();
        paused.map_err(|e| format!("writes to {} cannot wait longer: {e}", self.from.place))?;
        // What clients write there counts from here on.
        let position = self.to.position();
        match self.to.lead() {
            Ok(()) => {}
            Err(Trouble::Refused(reason)) => {
                return Err(format!(
                    "{} refuses to take writes: {reason}",
                    self.to.place
                ));
            }
            Err(Trouble::Silent(reason)) => match self.to.facts_within(PATIENCE) {
                Ok(facts) if facts.role == Role::Primary => {}
                _ => return Err(format!("{} does not answer: {reason}", self.to.place)),
            },
        }
        self.to.note_parting(&facts[0], position);
        Ok(())
    }

    /// # Errors
    /// The copies differ, or nobody knows it. `facts` are of now, of either server.
    fn compare(&mut self, facts: &[Facts; 2]) -> Result<(), String> {
        if !self.compares {
            return Ok(());
        }
        let [from, to] = facts;
        let verdict = compare::compare([&mut self.from, &mut self.to], [from, to]);
        match verdict.map_err(|e| format!("comparing failed: {e}"))? {
            Verdict::Equal(what) => self.screen.line(&format!("Equal: {what}.")),
            Verdict::Differs(what) => return Err(format!("the copies differ: {what}")),
        }
        Ok(())
    }

    /// The same for a `to` that takes writes already. Somebody may have said so by hand after the
    /// copies had been found to differ.
    fn compare_again(&mut self) -> Result<(), String> {
        let facts = self.look(Duration::ZERO)?;
        match facts[1].has_gone_on() {
            true => Ok(()),
            false => self.compare(&facts),
        }
    }

    /// Waits until `to` has all that `from` has executed. What both say then.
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
                _ => return Err(format!("{} has lost its link", self.to.place)),
            }
        }
    }

    /// `from` becomes a replica of `to`, which takes writes.
    fn join(&mut self) -> Result<(), String> {
        let mut silence = None;
        for _ in 0..TRIES {
            match self.try_to_join() {
                Ok(()) => return Ok(()),
                // Nothing is on its way to `from` that could still make it a replica.
                Err(Trouble::Refused(reason)) if silence.is_none() => {
                    return Err(self.go_back_to_copying(&reason));
                }
                Err(trouble) => silence = Some(trouble),
            }
        }
        let reason = silence.map_or_else(String::new, |trouble| format!(" ({trouble})"));
        Err(format!(
            "{from} could not be made a replica of {to}{reason}. Clients go on with {from}: run this again. If \
             {from} is gone for good, {to} has all of its data and takes writes",
            from = self.from.place,
            to = self.to.place
        ))
    }

    fn try_to_join(&mut self) -> Result<(), Trouble> {
        let clock = Clock::here();
        let asked_at = clock.now();
        // Its reply says that writes wait from now on, whether or not they did.
        self.pause()?;
        let (from, to) = (self.from.facts()?, self.to.facts()?);
        let step = step::next(&from, &to, false);
        if step == Step::Join {
            // `from` would replicate the evictions, and has the only copy of those keys.
            self.check_evictions(&to).map_err(Trouble::Refused)?;
        }
        match step {
            Step::Join if !still_lasts(clock.now().since(asked_at)) => Err(Trouble::Refused(
                "writes have waited for too long".to_owned(),
            )),
            Step::Join => self.from.follow(&self.to.place),
            // An earlier command was heard after all.
            Step::Moved { .. } => Ok(()),
            _ => Err(Trouble::Refused(format!(
                "{} has gone on meanwhile",
                from.place
            ))),
        }
    }

    /// Clients stay with `from`. `to` becomes its replica again, unless it has data of its own by
    /// now, or would only lose what it has. Returns what to tell the user.
    fn go_back_to_copying(&mut self, reason: &str) -> String {
        let may_copy = self.to.facts().is_ok_and(|to| to.may_copy_again());
        let (from, to) = (&self.from.place, self.to.place.clone());
        if may_copy && self.to.follow_without_keys(from).is_ok() {
            format!("{from}: {reason}. Clients go on with it, and {to} copies it again")
        } else {
            format!(
                "{from}: {reason}. Clients go on with it. {to} takes writes, too, and should get none"
            )
        }
    }

    /// Has `to` take writes after a restart, too. If its configuration says that it follows `from`,
    /// clients would be left without a primary, or with old data once `from` is detached.
    pub(super) fn note_role(&mut self) {
        let text = match self.to.keep_leading() {
            Ok(true) => return,
            Ok(false) => format!(
                "{} was started with 'replicaof' on its command line. Take that away: the server would follow \
                 another one when it restarts.",
                self.to.place
            ),
            Err(trouble) => format!(
                "{} cannot write its configuration file: {trouble}. If there is a line 'replicaof' in it, \
                 delete that: the server would follow another one when it restarts.",
                self.to.place
            ),
        };
        self.screen.line(&text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What clients have written behind it would be lost.
    #[test]
    fn a_pause_is_not_counted_on_when_it_may_be_over() {
        // Three commands were answered as late as they may be.
        assert!(still_lasts(PATIENCE * 3 - Duration::from_millis(1)));
        assert!(!still_lasts(PAUSE - PATIENCE));
        assert!(!still_lasts(Duration::from_secs(3600)));
    }
}
