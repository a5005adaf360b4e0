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
//! 2. **Writes wait at `from`** (`CLIENT PAUSE`). The pause ends by itself after [`switch::PAUSE`].
//!    Clients go on with `from`.
//! 3. **`to` gets the last writes, and both are compared.** The same. This program lets writes go
//!    on at once if it is still there.
//! 4. **`to` takes writes** (`REPLICAOF NO ONE`). No client knows it yet, so clients go on with
//!    `from`. The next run sees whether `from` has changed since. If so, `to` gets a new copy. If
//!    not, the switch is completed.
//! 5. **`from` becomes a replica of `to`.** If it did not, the same. If `from` has died, `to` has
//!    all of its writes.
//! 6. **Writes go on at `from`.** They are refused there (`READONLY`), at the latest after
//!    [`switch::PAUSE`]. `to` takes them.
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

mod clients;
mod compare;
mod config_check;
mod dialog;
mod driver;
mod eviction;
mod finish;
mod options;
mod preflight;
mod step;
mod successor;
mod switch;

use crate::common::command_line::environment;
use crate::common::facts::Facts;
use crate::common::peer::{Peer, PeerError};
use crate::common::screen::{Screen, Signals};
use holdfast_client::Place;
use options::Options;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;
use step::Step;

pub use options::command;

/// Maximum attempts for a switch, and for each unanswered command within it.
const TRIES: u32 = 3;

/// Runs the command with the arguments that follow `migrate`.
///
/// The exit code is 0 on success or if the user declines to continue, 1 after a failure and 2 for a
/// usage error.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = match options::parse(args, environment) {
        Ok(options) => options,
        Err(error) => return holdfast_args::report(&error),
    };
    let signals = Signals::new().map_err(|error| format!("cannot handle signals: {error}"));
    let outcome = signals.and_then(|signals| Move::new(options, signals).run());
    holdfast_args::finish("migrate", outcome)
}

/// A migration in progress. Its methods return user-facing messages as errors.
struct Move {
    from: Peer,
    to: Peer,
    /// Whether this is a rollback, with `from` and `to` swapped relative to the command line.
    is_back: bool,
    is_dry: bool,
    replaces: bool,
    /// `--yes`: confirms all prompts.
    says_yes: bool,
    finishes: bool,
    /// `--ignore-clients`: detaches a server even if clients still use it.
    ignores_clients: bool,
    compares: bool,
    /// Whether the new server must have an AOF if the old one does.
    needs_log: bool,
    ignores_maxmemory: bool,
    /// Whether a node of the server that clients have moved to is configured to evict keys.
    may_evict: bool,
    /// How long a wait may last without progress.
    timeout: Duration,
    /// The address of `to` and its evicted-key count at the start of this run's switch.
    evicted_before: Option<(Place, u64)>,
    /// The server that clients use, as this run first saw it in that role.
    serving: Option<Facts>,
    /// This run's connection name on the server whose writes it pauses.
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
            may_evict: false,
            timeout: options.timeout,
            evicted_before: None,
            serving: None,
            name: clients::own_name(),
            screen: Screen::new(),
            signals,
        }
    }

    /// Returns the next step, taking the options into account.
    ///
    /// # Errors
    /// Fails if `--finish` was given but clients have not moved yet.
    fn next_step(&self, from: &Facts, to: &Facts) -> Result<Step, String> {
        let step = match self.is_back {
            true => step::next_back(from, to, self.replaces),
            false => step::next(from, to, self.replaces),
        };
        if self.finishes && !matches!(step, Step::Moved { .. } | Step::Stop(_)) {
            return Err(format!(
                "there is nothing to finish: clients still use {}",
                from.place
            ));
        }
        Ok(step)
    }

    /// Queries both servers, retrying an unresponsive one for up to `time_limit`.
    fn look(&mut self, time_limit: Duration) -> Result<[Facts; 2], String> {
        let ask = |peer: &mut Peer| match peer.facts_within(time_limit) {
            Err(PeerError::Refused(reason)) if reason.starts_with("NOAUTH") => Err(format!(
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
}
