//! `holdfast migrate`: moves a running Redis or Valkey server's data and clients to Holdfast.
//!
//! Everything is done with commands that an operator could give. Nothing is remembered between two
//! runs: [`step::next`] decides from what both servers say.
//!
//! The servers are called `from`, where clients write now, and `to`. On the way back (`--back`)
//! they change places.
//!
//! # What each failure leaves
//! Clients have one server that takes their writes, whatever fails. The same command goes on from
//! there. If a step fails, or this program ends in it:
//!
//! 1. **`to` copies `from`.** Clients write to `from`. `to` goes on copying and takes no writes.
//! 2. **Writes wait at `from`** (`CLIENT PAUSE`). The pause ends by itself after [`PAUSE`].
//!    Clients go on with `from`.
//! 3. **`to` gets the last writes, and both are compared.** The same. This program lets writes go
//!    on at once if it is still there.
//! 4. **`to` takes writes** (`REPLICAOF NO ONE`). No client knows it yet, so clients go on with
//!    `from`. The next run sees whether `from` has changed since. If so, `to` gets a new copy. If
//!    not, the switch is completed.
//! 5. **`from` becomes a replica of `to`.** If it did not, the same. If `from` has died, `to` has
//!    all of its writes.
//! 6. **Writes go on at `from`.** They are refused there (`READONLY`), at the latest after
//!    [`PAUSE`]. `to` takes them.
//! 7. **`from` copies `to`.** Clients write to `to`. Going back has to wait until `from` is
//!    linked.
//!
//! Some failures need more than that:
//!
//! - **The pause runs out early**, because a server was slow. `from` is made a replica only if it
//!   has executed nothing since `to` left its stream. The pause is renewed before that is looked
//!   at.
//! - **Somebody else has writes wait at `from`.** That pause is not ended, unless `from` has become
//!   a replica.
//! - **Ctrl-C** ends the program at once while writes do not wait. While they do, it is noted. The
//!   switch is undone, or completed if `to` takes writes already.
//! - **A question is answered late**, and somebody else has moved the clients by then. Both servers
//!   are looked at again behind each answer.
//! - **A reply that does not come** is no refusal: the server is asked what it is now. As long as
//!   a command may still arrive at one server, the other one is told nothing that contradicts it.
//! - **Two runs of this program** have clients switch at a time. Each would end the pause on which
//!   the other one counts. So they say at `from` that they are about to, and whoever hears of
//!   another one does not begin ([`clients::claim`]).
//! - **This program is stopped**, or its machine suspended. The pause may be over by then. So
//!   `from` is made a replica only if writes have not waited for long.
//! - **A `PING` in the stream** of `from`, every 10 s, would count as a write. So `from` holds them
//!   meanwhile. One that does not may send it between the last two looks. Then the switch is undone
//!   and tried again, with a new copy.
//! - **Sentinels watch `from`.** Some time after the switch they would have one of its replicas
//!   take over, and `to` follow that one. So there is no switch before they are told to forget it.
//! - **`to` crashes after the switch**, and starts with old data. `from` copies these, and the newer
//!   ones are gone. So `to` needs an append-only file if `from` has one, and there is no switch
//!   before that has all data. It is the user who has to start `to` with one: what is set while it
//!   runs is forgotten.
//! - **`to` restarts after the switch.** Its configuration file may say that it follows `from`:
//!   Sentinels write that into a replica's file. So `to` has to write it anew. If its command line
//!   says so, the user has to change that.
//! - **`from` restarts after the switch.** It forgets that it is a replica, unless its
//!   configuration says so. Clients that still use it could write there. So `--finish` should not
//!   wait for long.
//! - **Clients still use `from`** when it is to be detached, and would write there. Their
//!   connections are closed, and `from` is detached only if nobody comes back.
//! - **`from` is Redis 6.2.** It reads no file of Holdfast, and empties itself when it gets one.
//!   So it can only go on where it was. The way back is lost if `to` crashes, or if the link is
//!   down until `to` has forgotten what `from` lacks (`repl-backlog-size`).
//! - **`from` is older than a command** that clients use after the switch. It cannot execute it,
//!   and its copy is no longer whole. The way back compares both copies, and refuses if it sees a
//!   difference, or if `from` says that it has refused commands.
//! - **The server that clients use restarts** during a run. It may have come back with older data,
//!   so the run fails.
//! - **`to` was tried out**: it had a copy, was told to take writes, and has executed some. If
//!   `from` has executed none since, that looks as if clients had moved to `to`. All that was
//!   deleted there would be deleted at `from` as well. So the user has to say whom clients use.

mod baggage;
mod clients;
mod compare;
mod eviction;
pub(crate) mod facts;
pub(crate) mod memory;
mod options;
pub(crate) mod peer;
mod preflight;
pub(crate) mod screen;
mod step;
mod successor;
pub(crate) mod waits;

use crate::command_line::Place;
use baggage::Baggage;
use compare::Verdict;
use facts::{Facts, Role};
use holdfast_raft_log::Clock;
use options::{Options, Request};
use peer::{PATIENCE, Peer, Trouble};
use screen::{Screen, Signals};
use std::ffi::OsString;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};
use step::{Obstacle, Step, Wait};
use waits::{CopyError, CopyWatch, Stall};

/// How long writes wait at most. Longer than three answers may take ([`PATIENCE`]).
const PAUSE: Duration = Duration::from_secs(20);

const _: () = assert!(PAUSE.as_secs() > 3 * PATIENCE.as_secs());

/// Whether a pause that was asked for so long ago lasts until one more command has arrived.
fn still_lasts(asked_since: Duration) -> bool {
    asked_since + PATIENCE < PAUSE
}

/// How long `to` may take for the last writes while others wait.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Writes are made to wait once `to` is no more bytes behind than this.
const BEHIND_MAX: u64 = 1 << 20;

/// How long a replica may take to come so near.
const NEAR_MAX: Duration = Duration::from_secs(600);

/// A rewrite of the append-only file reports no progress. It gets the timeout, plus the time that
/// the data takes at this rate.
const REWRITE_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// How long is waited for the old server's link after a switch.
const FOLLOW_MAX: Duration = Duration::from_secs(30);

/// How long clients have to stay away from a server before it is detached.
const AWAY: Duration = Duration::from_secs(2);

/// How often both servers are asked.
const POLL: Duration = Duration::from_millis(300);

/// How often a switch is tried, and within it a command that is not answered.
const TRIES: u32 = 3;

/// Runs the command with the arguments behind `migrate`.
///
/// The exit code is 0 if all that was asked for is done or the user wants no more, 1 after a
/// failure and 2 for a wrong command line.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = match options::parse(args, |name| std::env::var(name).ok()) {
        Ok(Request::Run(options)) => *options,
        Ok(Request::Help) => {
            print!("{}", options::USAGE);
            return ExitCode::SUCCESS;
        }
        Err(reason) => {
            eprintln!("holdfast migrate: {reason} (see --help)");
            return ExitCode::from(2);
        }
    };
    let signals = match Signals::new() {
        Ok(signals) => signals,
        Err(error) => {
            eprintln!("holdfast migrate: cannot handle signals: {error}");
            return ExitCode::FAILURE;
        }
    };
    match Move::new(options, signals).run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("holdfast migrate: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// What the user wants next, once the clients have moved.
enum Choice {
    Leave,
    Finish,
    Back,
}

/// A move under way. Errors are sentences for the user.
struct Move {
    from: Peer,
    to: Peer,
    /// The two are not as on the command line.
    is_back: bool,
    is_dry: bool,
    replaces: bool,
    /// All questions are answered with yes.
    says_yes: bool,
    finishes: bool,
    /// A server is detached although clients use it.
    ignores_clients: bool,
    compares: bool,
    /// Where the old server has an append-only file, the new one has to have one.
    needs_log: bool,
    ignores_maxmemory: bool,
    /// How long a wait may last without progress.
    timeout: Duration,
    /// The address of `to` and its count of evicted keys when this run began to switch.
    evicted_before: Option<(Place, u64)>,
    /// The server that clients use, as this run first saw it in that role.
    serving: Option<Facts>,
    /// What this run is called at a server whose writes wait.
    name: String,
    screen: Screen,
    signals: Signals,
}

impl Move {
    fn new(options: Options, signals: Signals) -> Move {
        let (from, to) = (Peer::new(options.from), Peer::new(options.to));
        let (from, to) = match options.back {
            true => (to, from),
            false => (from, to),
        };
        Move {
            from,
            to,
            is_back: options.back,
            is_dry: options.dry_run,
            replaces: options.replace,
            says_yes: options.yes,
            finishes: options.finish,
            ignores_clients: options.ignore_clients,
            compares: options.compare,
            needs_log: options.needs_log,
            ignores_maxmemory: options.ignore_maxmemory,
            timeout: options.timeout,
            evicted_before: None,
            serving: None,
            name: clients::own_name(),
            screen: Screen::new(),
            signals,
        }
    }

    fn run(mut self) -> Result<(), String> {
        let [from, to] = self.look(Duration::ZERO)?;
        let mut evicted_at_source = Some(from.memory.evicted_keys);
        for server in [&from, &to] {
            self.screen.line(&describe(server));
        }
        if self.is_dry {
            return self.rehearse(&from, &to);
        }
        if let Some(obstacle) = step::unfit(&from, &to) {
            return Err(obstacle.to_string());
        }
        self.serving = [&from, &to]
            .into_iter()
            .find(|it| it.role == Role::Primary)
            .cloned();
        self.follow_successor([&from, &to])?;
        let mut is_approved = self.says_yes;
        // What else was agreed to: that `to` loses so many keys, and that `from` is detached.
        let (mut may_lose, mut may_detach) = (None::<u64>, false);
        let mut tries = 0;
        // `from` may get what only `to` has executed.
        let mut may_spread = false;
        // Since when the same thing is waited for.
        let mut waiting = Stall::new();
        let mut waited = |what: &'static str| waiting.observe(what, Instant::now());
        let (mut copy, mut attachments) = (CopyWatch::new(self.timeout), 0);
        // `to` takes writes, and has noted that.
        let mut is_noted = false;
        loop {
            if self.signals.have_come() {
                return Err("interrupted. The same command goes on from here".to_owned());
            }
            let [from, to] = self.look(PATIENCE)?;
            let step = self.next_step(&from, &to)?;
            self.keep_sentinels_out(&step, to.has_quorum)?;
            self.preflight(&step, &from, &to)?;
            let promotes = step != Step::Join;
            match step {
                Step::Stop(done @ Obstacle::Final { .. }) if self.finishes => {
                    self.screen.line(&format!("{done}."));
                    if from.has_gone_on() {
                        self.screen.line(&format!(
                            "It has executed writes since, which {} does not have. Keys that \
                             expire count, too.",
                            to.place
                        ));
                    }
                    return Ok(());
                }
                Step::Stop(obstacle) => return Err(obstacle.to_string()),
                Step::Attach { loses }
                    if may_lose.is_none_or(|most| loses > most && !self.says_yes) =>
                {
                    self.preflight_nodes(&step, &from, &to)?;
                    self.say_left_behind()?;
                    self.say_watched();
                    let question = format!("Delete the {loses} keys of {}?", to.place);
                    if loses > 0 && !self.confirm(&question)? {
                        return Ok(());
                    }
                    may_lose = Some(loses);
                }
                Step::Attach { .. } if attachments > TRIES => {
                    return Err(format!(
                        "{} keeps leaving {}: something else changes its role",
                        to.place, from.place
                    ));
                }
                Step::Attach { .. } => {
                    self.attach(to.keys_total() > 0)?;
                    attachments += 1;
                    copy = CopyWatch::new(self.timeout);
                }
                Step::Wait(wait) => {
                    let copying = copy.check(&from, &to, Instant::now());
                    copying.map_err(|error| self.give_up(error))?;
                    self.screen.progress(&explain(&wait, &from, &to));
                    sleep(POLL);
                }
                Step::Switch { behind } if behind > BEHIND_MAX => {
                    if waited("near") > NEAR_MAX {
                        return Err(format!(
                            "{} does not come near: there are too many writes",
                            to.place
                        ));
                    }
                    let text = format!("{} is {} behind", to.place, bytes(behind));
                    self.screen.progress(&text);
                    sleep(POLL);
                }
                // Until it has done so, it would start with what it had before the copy.
                Step::Switch { .. } if to.rewrites_log => {
                    let seconds = to.memory_bytes / REWRITE_BYTES_PER_SECOND_MIN;
                    let limit = self.timeout + Duration::from_secs(seconds);
                    if waited("rewrite") > limit {
                        return Err(format!(
                            "{} has not finished writing its append-only file after {} s",
                            to.place,
                            limit.as_secs()
                        ));
                    }
                    let text = format!("{} writes its append-only file", to.place);
                    self.screen.progress(&text);
                    sleep(POLL);
                }
                Step::Switch { behind } if !is_approved => {
                    if to.is_clustered && !from.is_clustered {
                        let text =
                            format!("{} is a cluster: clients need support for that.", to.place);
                        self.screen.line(&text);
                    }
                    self.screen.line(&format!(
                        "{} has a copy of {} and is {} behind.\n\
                         Next: writes to {1} wait for a moment, {0} gets the last ones, both are compared, {0} takes \
                         writes, and {1} becomes its replica.",
                        to.place,
                        from.place,
                        bytes(behind)
                    ));
                    is_approved = self.confirm("Switch now?")?;
                    if !is_approved {
                        self.screen.line(&format!(
                            "Clients go on with {}. {} goes on following it: the same command switches later.",
                            from.place, to.place
                        ));
                        return Ok(());
                    }
                }
                Step::Join if to.has_gone_on() && !may_spread => {
                    may_spread = self.says_who_is_used(&from, &to)?;
                    if !may_spread {
                        return Ok(());
                    }
                }
                Step::Join if !is_approved => {
                    self.screen.line(&format!(
                        "A switch was interrupted. {} takes writes already, and lacks none of {1}.\n\
                         Next: {1} becomes its replica.",
                        to.place, from.place
                    ));
                    is_approved = self.confirm("Complete the switch?")?;
                    if !is_approved {
                        return Ok(());
                    }
                }
                Step::Switch { .. } | Step::Join => match self
                    .preflight_nodes(&step, &from, &to)
                    .map(|()| self.hand_over(promotes, &to))?
                {
                    Ok(()) => {
                        self.serving = Some(to.clone());
                        let any = match to.has_quorum && !to.is_clustered {
                            true => ", or any other node of that durable server,",
                            false => "",
                        };
                        let text = format!("Clients should use {}{any} from now on.", to.place);
                        self.screen.line(&text);
                        copy = CopyWatch::new(self.timeout);
                    }
                    Err(reason) if tries + 1 < TRIES => {
                        tries += 1;
                        // If `to` takes writes by now, it was this run that said so.
                        may_spread |= promotes;
                        self.screen.line(&format!("Not switched: {reason}."));
                        sleep(POLL);
                    }
                    Err(reason) => return Err(reason),
                },
                Step::Moved { .. } if !is_noted => {
                    let before = evicted_at_source.take().unwrap_or(u64::MAX);
                    if let count @ 1.. = from.memory.evicted_keys.saturating_sub(before) {
                        self.screen.line(&format!(
                            "Warning: {} evicted {count} keys during the move, because it was at its \
                             own maxmemory. Neither server has them.",
                            from.place
                        ));
                    }
                    self.note_role();
                    // If that fails, it ends by itself.
                    let _ = clients::end_left_pause(&mut self.from, &self.name, PAUSE);
                    is_noted = true;
                }
                Step::Moved { .. } if self.finishes && may_detach => return self.finish(),
                Step::Moved { .. } if self.finishes => {
                    may_detach = self.agrees_to_finish()?;
                    if !may_detach {
                        return Ok(());
                    }
                }
                Step::Moved { is_linked: false }
                    if from.is_copying() || to.keeps_waiting || waited("follow") < FOLLOW_MAX =>
                {
                    let copying = copy.check(&to, &from, Instant::now());
                    copying.map_err(|e| no_way_back(&from, &to, Some(&e.to_string())))?;
                    let text = format!("{} begins to follow {}", from.place, to.place);
                    self.screen.progress(&text);
                    sleep(POLL);
                }
                Step::Moved { is_linked } => match self
                    .verify(&from, &to, is_linked)
                    .map(|()| self.choose(&from, &to))?
                {
                    Choice::Leave => return Ok(()),
                    Choice::Finish => self.finishes = true,
                    Choice::Back => {
                        std::mem::swap(&mut self.from, &mut self.to);
                        self.is_back = !self.is_back;
                        (is_approved, self.replaces, tries) = (true, false, 0);
                        (is_noted, may_spread) = (false, false);
                        (attachments, self.evicted_before) = (0, None);
                        copy = CopyWatch::new(self.timeout);
                    }
                },
            }
        }
    }

    /// Ends a copy that has failed, and returns the message for the user.
    fn give_up(&mut self, error: CopyError) -> String {
        // On the way back `to` is the old server. Clients that still use it must not write there.
        let stops = matches!(error, CopyError::Futile(_)) && !self.is_back;
        let outcome = match stops.then(|| self.to.abandon_copy()) {
            Some(Ok(())) => "has stopped copying and lacks data".to_owned(),
            Some(Err(trouble)) => format!("could not be stopped ({trouble}) and keeps trying"),
            None => "keeps trying".to_owned(),
        };
        let (from, to) = (&self.from.place, &self.to.place);
        format!("{error}. Clients still use {from}. {to} {outcome}")
    }

    /// Verifies the result of a switch.
    ///
    /// # Errors
    /// Keys were evicted, or the way back is not established.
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

    /// What to do next, as far as the options allow it.
    ///
    /// # Errors
    /// The move is to be finished, and clients have not moved yet.
    fn next_step(&self, from: &Facts, to: &Facts) -> Result<Step, String> {
        let step = match self.is_back {
            true => step::next_back(from, to, self.replaces),
            false => step::next(from, to, self.replaces),
        };
        if self.finishes && !matches!(step, Step::Moved { .. } | Step::Stop(_)) {
            return Err(format!(
                "there is nothing to finish: clients use {} still",
                from.place
            ));
        }
        Ok(step)
    }

    /// What both servers say. They may be silent for `patience`.
    fn look(&mut self, patience: Duration) -> Result<[Facts; 2], String> {
        let ask = |peer: &mut Peer| match peer.facts_within(patience) {
            Err(Trouble::Refused(reason)) if reason.starts_with("NOAUTH") => Err(format!(
                "{} wants a password (--from-password, --to-password)",
                peer.place
            )),
            facts => facts.map_err(|e| format!("{}: {e}", peer.place)),
        };
        let facts = [ask(&mut self.from)?, ask(&mut self.to)?];
        facts
            .iter()
            .try_for_each(|it| self.check_not_restarted(it))?;
        Ok(facts)
    }

    /// Sentinels take a primary that has become a replica for lost, and have another server take
    /// its place. The new server would be told to follow that one, and lose clients' writes.
    ///
    /// Once they watch the new server, they have a detached one follow that again.
    ///
    /// # Errors
    /// They watch a server that is about to become a replica, or has become one.
    fn keep_sentinels_out(&mut self, step: &Step, to_elects: bool) -> Result<(), String> {
        let detaches = self.finishes && matches!(step, Step::Moved { .. });
        let switches = matches!(step, Step::Attach { .. } | Step::Switch { .. } | Step::Join);
        if !detaches && !switches {
            return Ok(());
        }
        let ask = |peer: &mut Peer| {
            let watched = peer.is_watched();
            watched.map_err(|e| {
                format!(
                    "{} does not say whether Sentinels watch it: {e}",
                    peer.place
                )
            })
        };
        let (is_from, is_to) = (ask(&mut self.from)?, ask(&mut self.to)?);
        let watched = match step {
            Step::Moved { .. } if is_from => {
                return Err(format!(
                    "Sentinels watch {from}, and would have it follow {to} again. Stop {from}: \
                     that ends the move as well",
                    from = self.from.place,
                    to = self.to.place
                ));
            }
            Step::Moved { .. } => return Ok(()),
            // Until the switch they may watch `from`, and `to` as one of its replicas.
            Step::Attach { .. } if is_from => return Ok(()),
            _ if is_from => &self.from.place,
            _ if is_to => &self.to.place,
            _ => return Ok(()),
        };
        let then = match to_elects {
            true => format!(
                "They must not watch {}, which elects its primaries itself: clients can use its \
                 nodes' sentinel-port",
                self.to.place
            ),
            false => "After the switch run SENTINEL MONITOR with the new address".to_owned(),
        };
        Err(format!(
            "Sentinels watch {watched}. They would have another server take over, and writes would \
             be lost. Run SENTINEL REMOVE on each of them, and this command again. {then}"
        ))
    }

    /// Says before the copy what will prevent the switch.
    fn say_watched(&mut self) {
        if matches!(self.from.is_watched(), Ok(true)) {
            self.screen.line(&format!(
                "Sentinels watch {}. Run SENTINEL REMOVE on each of them before the switch: there is \
                 none while they watch.",
                self.from.place
            ));
        }
    }

    /// # Errors
    /// Clients are about to move from a server with an append-only file to one without. On the way
    /// back they come to what they had before.
    fn demand_log(&self, step: &Step, from: &Facts, to: &Facts) -> Result<(), String> {
        let moves = matches!(step, Step::Attach { .. } | Step::Switch { .. } | Step::Join);
        if !moves || self.is_back || !self.needs_log || !from.has_log || to.has_log {
            return Ok(());
        }
        Err(format!(
            "{from} has an append-only file, and {to} has none. After a crash {to} would start with \
             old data, and {from} would copy these. Stop {to}, and start it with --appendonly yes, \
             or with 'appendonly yes' in its configuration file. CONFIG SET is not enough: a restart \
             forgets it. With --no-appendonly clients move all the same",
            from = from.place,
            to = to.place
        ))
    }

    /// `--dry-run`
    fn rehearse(&mut self, from: &Facts, to: &Facts) -> Result<(), String> {
        self.say_left_behind()?;
        let step = self.next_step(from, to)?;
        self.keep_sentinels_out(&step, to.has_quorum)?;
        if matches!(step, Step::Attach { .. } | Step::Wait(_)) {
            self.say_watched();
        }
        self.preflight(&step, from, to)?;
        self.preflight_nodes(&step, from, to)?;
        let text = match step {
            Step::Stop(obstacle) => return Err(obstacle.to_string()),
            Step::Attach { loses: 0 } => format!("{} would copy {}", to.place, from.place),
            Step::Attach { loses } => format!(
                "{} would lose its {loses} keys and copy {}",
                to.place, from.place
            ),
            Step::Wait(wait) => explain(&wait, from, to),
            Step::Switch { behind } => format!(
                "clients would switch from {} to {}, which is {} behind",
                from.place,
                to.place,
                bytes(behind)
            ),
            Step::Join => format!("{} would become a replica of {}", from.place, to.place),
            Step::Moved { .. } if self.finishes => {
                self.name_clients()?;
                format!("{} would be detached for good", from.place)
            }
            Step::Moved { .. } => format!("clients use {}, {} follows it", to.place, from.place),
        };
        self.screen.line(&format!("Next: {text}."));
        Ok(())
    }

    fn say_left_behind(&mut self) -> Result<(), String> {
        let baggage = Baggage::ask(&mut self.from, &mut self.to)
            .map_err(|e| format!("asking for what does not come along: {e}"))?;
        let lines = baggage.left_behind();
        if !lines.is_empty() {
            self.screen.line("What does not come along:");
        }
        for line in lines {
            self.screen.line(&format!("  {line}"));
        }
        Ok(())
    }

    /// # Errors
    /// There is nobody to answer.
    fn confirm(&mut self, question: &str) -> Result<bool, String> {
        if self.says_yes {
            return Ok(true);
        }
        match self.screen.ask(&format!("{question} [y/N]")) {
            Some(answer) => Ok(matches!(answer.as_str(), "y" | "yes")),
            None => Err(format!(
                "nobody answers the question \"{question}\": --yes does"
            )),
        }
    }

    /// Whether clients use `to`, which has left `from` and executed writes since. `from` has not.
    /// It would get these writes, and lose what they have deleted.
    ///
    /// # Errors
    /// There is nobody to answer. `--yes` does not: it was said before anybody knew of this.
    fn says_who_is_used(&mut self, from: &Facts, to: &Facts) -> Result<bool, String> {
        let can_copy = to.reads_copies();
        let (from, to) = (&from.place, &to.place);
        let state = format!(
            "{to} was a copy of {from}, and has executed writes since. {from} has executed none, \
             and would get those of {to}. What is deleted there is deleted at {from} then"
        );
        let way = match can_copy {
            true => format!(
                "If clients use {from}, say REPLICAOF {} {} to {to}: it gets a new copy",
                from.host, from.port
            ),
            false => format!("If clients use {from}, {to} is of no use any more"),
        };
        if self.says_yes {
            return Err(format!(
                "{state}. {way}. If they use {to}, run this without --yes"
            ));
        }
        self.screen.line(&format!("{state}."));
        let is_used = self.confirm(&format!("Do clients use {to}?"))?;
        if !is_used {
            self.screen.line(&format!("{way}."));
        }
        Ok(is_used)
    }

    /// `to` becomes a replica of `from`.
    ///
    /// `has_keys`: it had some that are given up. If it has got others since, it may refuse.
    fn attach(&mut self, has_keys: bool) -> Result<(), String> {
        let prepared = self.to.prepare_to_follow(&self.from);
        let attached = prepared.and_then(|()| match has_keys {
            true => self.to.follow_without_keys(&self.from.place),
            false => self.to.follow(&self.from.place),
        });
        attached.map_err(|e| format!("{}: {e}", self.to.place))?;
        // It was meant for what was there before.
        self.replaces = false;
        let text = format!("{} copies {}", self.to.place, self.from.place);
        self.screen.line(&text);
        Ok(())
    }

    /// Gives the writes to `to`. After an error clients go on with `from`, unless the error says
    /// otherwise. `promotes`: `to` is a replica still.
    fn hand_over(&mut self, promotes: bool, to: &Facts) -> Result<(), String> {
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
    fn note_role(&mut self) {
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

    /// The clients have moved: what now?
    fn choose(&mut self, from: &Facts, to: &Facts) -> Choice {
        let state = match from.reads_copies() {
            _ if self.ignores_maxmemory => "follows it, and also deletes the keys that are evicted",
            true => "follows it: going back loses nothing",
            false => "follows it: going back loses nothing, as long as its link holds",
        };
        self.screen.line(&format!(
            "Clients use {}. {} {state}.",
            to.place, from.place
        ));
        if !to.has_log {
            self.screen.line(&format!(
                "{to} has no append-only file. After a crash it starts with old data, and {from} copies \
                 these. So have nothing start {to} by itself, and say REPLICAOF NO ONE to {from} before \
                 you do.",
                from = from.place,
                to = to.place
            ));
        }
        let [back, finish] = match self.is_back {
            true => ["without --back", "with --back --finish"],
            false => ["with --back", "with --finish"],
        };
        let later =
            format!("Later, the same command goes back {back}, and ends the move {finish}.");
        if self.says_yes {
            self.screen.line(&later);
            return Choice::Leave;
        }
        let question = "Leave it so, go back, or finish for good? [Enter/back/finish]";
        match self.screen.ask(question).as_deref() {
            Some("b" | "back") => Choice::Back,
            Some("f" | "finish") => Choice::Finish,
            _ => {
                self.screen.line(&later);
                Choice::Leave
            }
        }
    }

    /// Whether `from`, the replica, may be detached. There is no way back from there that keeps all
    /// writes.
    fn agrees_to_finish(&mut self) -> Result<bool, String> {
        self.name_clients()?;
        self.confirm(&format!("Detach {} for good?", self.from.place))
    }

    /// Says who is connected to `from`, the replica, and what becomes of them if it is detached.
    fn name_clients(&mut self) -> Result<(), String> {
        if self.ignores_clients {
            return Ok(());
        }
        let clients = clients::connected(&mut self.from);
        let clients = clients.map_err(|e| self.hides_clients(&e))?;
        if !clients.is_empty() {
            self.screen.line(&format!(
                "{} clients are still connected to {}:{}\n\
                 Detaching it closes their connections, and fails if anybody comes back.",
                clients.len(),
                self.from.place,
                clients::named(&clients)
            ));
        }
        Ok(())
    }

    /// Detaches `from`, unless clients use it.
    fn finish(&mut self) -> Result<(), String> {
        if !self.ignores_clients {
            self.send_clients_away()?;
        }
        let detached = self.from.lead();
        detached.map_err(|e| format!("{}: {e}", self.from.place))?;
        self.screen.line(&format!(
            "{} is detached, and takes writes that nobody else gets. Stop it.",
            self.from.place
        ));
        Ok(())
    }

    /// Closes the connections of clients to `from`.
    ///
    /// # Errors
    /// Some come back. They would write there, and nobody else would get that.
    fn send_clients_away(&mut self) -> Result<(), String> {
        let back = clients::come_back(&mut self.from, AWAY);
        let (made, clients) = back.map_err(|e| self.hides_clients(&e))?;
        if made == 0 && clients.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{from} is not detached, since clients use it: what they write there would be lost. \
             All connections were closed, and {made} were made within {AWAY:?}. Connected now: \
             {count}{named}\n\
             Give them the address {to}, and run this again. If they only monitor {from}, add \
             --ignore-clients",
            from = self.from.place,
            to = self.to.place,
            count = clients.len(),
            named = clients::named(&clients)
        ))
    }

    /// What the user is told if `from` does not list or disconnect its clients.
    fn hides_clients(&self, trouble: &Trouble) -> String {
        format!(
            "{} does not list its clients, or disconnect them: {trouble}. With --ignore-clients it \
             is not asked to",
            self.from.place
        )
    }
}

/// A server in a line.
fn describe(server: &Facts) -> String {
    let role = match &server.role {
        Role::Primary => "takes writes".to_owned(),
        Role::Replica { primary, .. } => format!("follows {primary}"),
    };
    format!(
        "{}: {} {}, {} keys, {}, {role}",
        server.place,
        server.software,
        server.version,
        server.keys_total(),
        bytes(server.memory_bytes)
    )
}

/// Clients have moved to `to`, but `from` does not follow it.
fn no_way_back(from: &Facts, to: &Facts, reason: Option<&str>) -> String {
    format!(
        "clients use {to}, but {from} does not follow it: {}. Until it does, there is no way back",
        reason.unwrap_or("its log says why"),
        from = from.place,
        to = to.place
    )
}

fn explain(wait: &Wait, from: &Facts, to: &Facts) -> String {
    match wait {
        Wait::Loading(place) => format!("{place} reads its file"),
        Wait::Copying(None) => format!("{} copies {}", to.place, from.place),
        Wait::Copying(Some(left)) => format!(
            "{} copies {}: {} are to come",
            to.place,
            from.place,
            bytes(*left)
        ),
        Wait::Link => format!("{} connects to {}", to.place, from.place),
    }
}

/// A number of bytes for people.
pub(crate) fn bytes(count: u64) -> String {
    match count {
        0..1_000 => format!("{count} bytes"),
        1_000..1_000_000 => format!("{:.1} kB", count as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} MB", count as f64 / 1e6),
        _ => format!("{:.1} GB", count as f64 / 1e9),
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

    #[test]
    fn bytes_for_people() {
        let texts = [0, 999, 1_500, 2_000_000, 3_210_000_000].map(bytes);
        assert_eq!(
            texts,
            ["0 bytes", "999 bytes", "1.5 kB", "2.0 MB", "3.2 GB"]
        );
    }
}
