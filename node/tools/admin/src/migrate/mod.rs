//! `holdfast migrate`: moves a running Redis or Valkey server's data and clients to Holdfast.
//! The module `cluster` does the same for a whole cluster.
//!
//! The tool uses only commands that an operator could send. It keeps no state between runs:
//! [`step::next`] derives the next step from the state that both servers report.
//!
//! `from` is the server that clients currently write to, and `to` is the destination. A rollback
//! (`--back`) swaps the two.
//!
//! # Failure handling
//! After any failure, one server accepts the clients' writes, and running the same command again
//! resumes the migration. These are the steps, each with the state that remains if it fails or the
//! tool exits during it:
//!
//! 1. **`to` replicates from `from`.** Clients write to `from`. `to` keeps replicating and rejects
//!    writes.
//! 2. **Writes are paused at `from`** (`CLIENT PAUSE`). The pause expires after [`switch::PAUSE`],
//!    and clients continue with `from`.
//! 3. **`to` receives the last writes, and the servers are compared.** As in step 2. If the tool is
//!    still running, it lifts the pause immediately.
//! 4. **`to` is promoted** (`REPLICAOF NO ONE`). No client uses it yet, so clients continue with
//!    `from`. The next run checks whether `from` has changed since. If so, `to` is synchronized
//!    again. If not, the switch is completed.
//! 5. **`from` becomes a replica of `to`.** If that failed, as in step 4. If `from` has died, `to`
//!    has all of its writes.
//! 6. **The pause at `from` is lifted.** `from` rejects writes (`READONLY`), at the latest after
//!    [`switch::PAUSE`]. `to` accepts them.
//! 7. **`from` replicates from `to`.** Clients write to `to`. A rollback must wait until the
//!    replication link is up.
//!
//! Some failures need additional handling:
//!
//! - **The pause expires early**, because a server was slow. `from` is made a replica only if it
//!   has executed no write since `to` stopped replicating. The pause is renewed before that check.
//! - **Another client has paused writes at `from`.** That pause is not lifted, unless `from` has
//!   become a replica.
//! - **Ctrl-C** exits immediately unless writes are paused. During the pause it is deferred until
//!   the switch has been undone, or completed if `to` is already promoted.
//! - **The user answers a prompt late**, and the clients have been moved in the meantime. Both
//!   servers are queried again after each answer.
//! - **A reply is lost.** This does not count as a refusal: the server is queried for its current
//!   state. While a command may still be in flight to one server, no conflicting command is sent to
//!   the other.
//! - **Two runs attempt the switch concurrently.** Each would lift the pause that the other relies
//!   on. A run therefore announces itself at `from` first, and does not start the switch if it
//!   finds another run there ([`clients::claim`]).
//! - **The tool is stopped**, or its machine is suspended, and the pause may expire meanwhile.
//!   `from` is therefore made a replica only if the pause began recently enough.
//! - **A `PING` in the replication stream** of `from`, sent every 10 s, would count as a write.
//!   These pings are therefore suspended during the switch. If the server does not suspend them, a
//!   ping may fall between the last two checks. The switch is then undone, and retried after a new
//!   synchronization.
//! - **Sentinels monitor `from`.** Some time after the switch they would promote one of its
//!   replicas and make `to` replicate from it. The switch is refused until they stop monitoring
//!   `from`.
//! - **`to` crashes after the switch** and restarts with old data. `from` would replicate that
//!   data, losing the newer writes. `to` therefore needs an append-only file if `from` has one, and
//!   the switch waits until that file has all data. The user must enable it in the startup
//!   configuration of `to`, because a setting changed at run time is lost on restart.
//! - **`to` restarts after the switch.** Its configuration file may still make it a replica of
//!   `from`, because Sentinels write that into a replica's file. `to` must therefore rewrite the
//!   file. If the setting is on its command line, the user must remove it.
//! - **`from` restarts after the switch.** As a primary, it would accept the writes of remaining
//!   clients. It must therefore rewrite its configuration file, or the user is warned.
//! - **Clients still use `from`** when it is to be detached, and would write to it. Their
//!   connections are closed, and `from` is detached only if none reconnects.
//! - **`from` is Redis 6.2.** It cannot read Holdfast's RDB files, and discards its data when it
//!   receives one, so only a partial resync works. A rollback becomes impossible if `to` crashes,
//!   or if the link is down for longer than the backlog of `to` covers (`repl-backlog-size`).
//! - **`from` does not support a command** that clients use after the switch, so its data becomes
//!   incomplete. A rollback compares both servers, and is refused if they differ or if `from`
//!   reports rejected commands.
//! - **The server that clients use restarts** during a run. It may have come back with older data,
//!   so the run fails.
//! - **`to` was used for a trial**: it was synchronized and promoted, and has executed writes. If
//!   `from` has executed none since, this looks as if clients had moved to `to`, and keys deleted
//!   in the trial would be deleted at `from` too. The user must therefore state which server the
//!   clients use.

mod clients;
mod cluster;
mod compare;
mod config_check;
mod dialog;
mod driver;
mod eviction;
mod fence;
mod finish;
mod options;
mod preflight;
mod settings;
mod step;
mod successor;
mod switch;
mod unsupported;
mod values;
mod way_back;

use crate::common::command_line::{environment, execute};
use crate::common::facts::Facts;
use crate::common::peer::{Peer, PeerError, Server};
use crate::common::screen::{Screen, Signals};
use holdfast_client::Place;
use options::{Destination, Options};
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;
use step::{Obstacle, Step};

pub use options::command;

/// Maximum attempts for a switch, and for each unanswered command within it.
const TRIES: u32 = 3;

/// Runs the command with the arguments that follow `migrate`.
///
/// The exit code is 0 on success or if the user declines to continue, 1 after a failure and 2 for a
/// usage error.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute("migrate", options::parse(args, environment), |options| {
        let signals = Signals::new().map_err(|error| format!("cannot handle signals: {error}"))?;
        match options.to.clone() {
            Destination::Server(to) => Move::new(options, *to, signals).run(),
            Destination::Shards(file) => cluster::run(&file, &options, &signals),
        }
    })
}

/// A migration in progress. Its methods return user-facing messages as errors.
struct Move {
    from: Peer,
    to: Peer,
    /// `back` means that `from` and `to` are swapped relative to the command line. The user's
    /// answers can change `back` and `finish`, and `replace` applies only once.
    options: Options,
    state: driver::State,
    /// Whether `--replace` applies to a copy that `to` already has, because it may be faulty.
    copies_again: bool,
    /// The comparison of the current copy's values, which the switch completes.
    scan: Option<values::Scan>,
    /// Whether a node of the server that clients have moved to is configured to evict keys.
    may_evict: bool,
    /// The address of `to` and its evicted-key count at the start of this run's switch.
    evicted_before: Option<(Place, u64)>,
    /// The state of the server that clients currently use, recorded when this run first saw it in
    /// that role. Used to detect a restart of that server.
    serving: Option<Facts>,
    /// This run's connection name on the server whose writes it pauses.
    name: String,
    screen: Screen,
    signals: Signals,
}

impl Move {
    fn new(options: Options, to: Server, signals: Signals) -> Move {
        let (from, to) = (Peer::new(options.from.clone()), Peer::new(to));
        let (from, to) = if options.back { (to, from) } else { (from, to) };
        Move {
            from,
            to,
            state: driver::State::new(&options),
            options,
            copies_again: false,
            scan: None,
            may_evict: false,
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
    /// Fails if `--finish` was given but clients have not moved yet, or only `from` has data.
    fn next_step(&self, from: &Facts, to: &Facts) -> Result<Step, String> {
        let step = match self.options.back {
            true => step::next_back(from, to, self.options.replace),
            false => step::next(from, to, self.options.replace),
        };
        if !self.options.finish {
            let is_copy = matches!(step, Step::Switch { .. } | Step::Wait(step::Wait::Link))
                || step == Step::Join && !to.has_diverged();
            return Ok(match self.copies_again && is_copy {
                true => Step::Attach {
                    loses: to.keys_total(),
                },
                false => step,
            });
        }
        let (old, new) = (&from.place, &to.place);
        match step {
            Step::Stop(
                Obstacle::NotEmpty { .. } | Obstacle::Swapped { .. } | Obstacle::BothChanged { .. },
            ) => Err(format!(
                "there is nothing to finish: {old} does not follow {new}, and each may have data \
                 that the other lacks. If clients have not moved yet, run the command without \
                 --finish"
            )),
            Step::Moved { is_linked: false } if to.keys_total() == 0 && from.keys_total() > 0 => {
                Err(format!(
                    "{new} has no keys, so {old} may have the only copy of the data. To keep it, \
                     run REPLICAOF NO ONE on {old} before it reconnects"
                ))
            }
            Step::Moved { .. } | Step::Stop(_) => Ok(step),
            Step::Attach { .. } | Step::Wait(_) | Step::Switch { .. } | Step::Join => Err(format!(
                "there is nothing to finish: clients still use {old}"
            )),
        }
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
