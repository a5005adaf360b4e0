//! Keeps a command that crashes or hangs a primary from doing so on one node after another.
//!
//! Each command in flight on a lost link gets a *strike*. The first proves nothing, because that is
//! also what an ordinary failover looks like. To tell the cause from the bystanders, a link repeats
//! *prime suspects* for one client at a time, each followed by a ping. The answer shows that the
//! node has survived them, so a turn takes a round trip and no commit.
//!
//! | command | fails at |
//! |---|---|
//! | A prime suspect during whose turn the link is lost | Strike 2 |
//! | Any other | Strike 3 |
//!
//! [Light](is_light) commands become prime suspects only at their second strike, so that they do
//! not queue in an ordinary failover. A blocking command loses its strikes with the ping's answer.

use super::frames::{NO_CLIENT, Recovered};
use super::links::Forwarding;
use super::outcomes::outcomes_of_strikes;
use super::relay::{LaneId, lanes_of};
use super::silence::put_ping;
use crate::connection::forward_queue::lane::{Blame, Lane};
use crate::connection::forwarded_client::{LinkId, Session};
use crate::connection::{Connection, State};
use crate::core::Core;
use crate::executor::Executor;
use crate::table::Entry;
use holdfast_engine::{Flags, Group};
use holdfast_ids::NodeId;

/// The number of strikes at which a command fails.
pub(super) const STRIKES_MAX: u8 = 3;

/// How long commands with one strike take turns on a link. The rest are then sent together, which
/// bounds what the turns add to a failover.
const FIRST_TURNS_MS: u64 = 250;
/// The same for commands with two strikes.
const LAST_TURNS_MS: u64 = 2000;

/// Added to a session's number to form that of its ping.
const PING_BIT: u64 = 1 << 62;

/// The turns of the suspects on one link.
#[derive(Debug)]
pub(super) struct Screening {
    began_ms: u64,
    /// When a suspect last asked for its turn.
    used_ms: u64,
    /// Whether the link has delivered anything since the screening began.
    pub is_link_alive: bool,
    /// The lane that had the latest turn.
    last: Option<LaneId>,
}

/// Returns whether a command without large arguments takes little time and memory.
#[inline]
pub(super) fn is_light(entry: &Entry, argv: &[&[u8]]) -> bool {
    let spec = entry.spec;
    // `SET` lacks the flag only because it may free a large value.
    (spec.flags.has(Flags::FAST) || spec.name == "set")
        && spec.group != Group::Module
        && argv.len() <= 16
}

/// Returns the session whose suspects a ping follows, if `ping` is the number of such a ping.
pub(super) fn screened_session(ping: Session) -> Option<Session> {
    (PING_BIT..2 * PING_BIT)
        .contains(&ping.0)
        .then_some(Session(ping.0 & !PING_BIT))
}

fn screened_client(ex: &Executor, link: LinkId, ping: Session) -> Option<&Connection> {
    let id = ex
        .forwarding
        .forwarded_client(link, screened_session(ping)?)?;
    ex.core.conns.get(id)
}

/// On the primary, returns whether a ping follows a command that continues in later turns. The ping
/// then waits for [`answer_held_pings`].
pub(super) fn is_still_executing(ex: &Executor, link: LinkId, ping: Session) -> bool {
    screened_client(ex, link, ping).is_some_and(|c| match c.state {
        State::Scripting | State::Logging(_) => true,
        State::Parked(ref it) if it.wait.is_for_tiering() => true,
        State::Parked(_) | State::Deferred(_) => ex.queries.is_busy(),
        State::Ready | State::Blocked(_) | State::ShuttingDown => false,
    })
}

/// Answers the pings whose clients have blocked, or have finished all their commands.
pub(super) fn answer_held_pings(ex: &mut Executor) {
    let is_at_rest = |c: &Connection| match c.state {
        State::Blocked(_) => true,
        State::Ready => c.input.is_empty(),
        _ => false,
    };
    for (link, ping) in std::mem::take(&mut ex.forwarding.held_pings) {
        if !screened_client(ex, link, ping).is_none_or(is_at_rest) {
            ex.forwarding.held_pings.insert((link, ping));
        } else if let Some(out) = ex.forwarding.forwarder_out(link) {
            Recovered::Retry.put(out, ping);
        }
    }
}

/// Returns whether it is a lane's turn, and its prime suspects are unanswered.
pub(super) fn has_turn(lane: &Lane) -> bool {
    lane.blame == Blame::Sole
        && lane
            .commands
            .range(..lane.sent)
            .any(|it| it.is_prime_suspect())
}

/// Counts the loss of the link against the first `begun` commands of a lane.
pub(super) fn count_loss(lane: &mut Lane, begun: usize) {
    for command in lane.commands.iter_mut().take(begun) {
        command.strikes = match lane.blame {
            Blame::None if command.losses > 0 => command.strikes,
            Blame::Sole if command.is_prime_suspect() => STRIKES_MAX,
            _ => command.strikes.saturating_add(1),
        };
        command.losses = command.losses.saturating_add(1);
    }
}

impl Forwarding {
    /// Returns whether a lane may now repeat its interrupted commands among the first `upto`.
    #[cold]
    pub(super) fn admit_suspects(
        &mut self,
        core: &mut Core,
        at: LaneId,
        to: Option<NodeId>,
        upto: usize,
    ) -> bool {
        let now_ms = core.now.mono_ms();
        let Some((uplink, lane)) = self.uplinks.get_mut(&to).zip(at.get(core)) else {
            return true;
        };
        uplink
            .screening
            .take_if(|it| now_ms > it.used_ms + LAST_TURNS_MS);
        let screening = uplink.screening.get_or_insert_with(|| {
            if let Some(port) = self.ports.get_mut(&uplink.link) {
                put_ping(&mut port.out, NO_CLIENT);
            }
            Screening {
                began_ms: now_ms,
                used_ms: now_ms,
                is_link_alive: to.is_none(),
                last: None,
            }
        });
        screening.used_ms = now_ms;
        let suspects = lane.commands.range(lane.sent..upto);
        let strikes = suspects
            .filter(|it| it.is_prime_suspect())
            .map(|it| it.strikes)
            .next();
        let turns_ms = match strikes {
            Some(2..) => LAST_TURNS_MS,
            _ => FIRST_TURNS_MS,
        };
        let is_late = now_ms >= screening.began_ms + turns_ms;
        let blame = if !screening.is_link_alive {
            is_late.then_some(Blame::None)
        } else if has_turn(lane) {
            // The commands of other clients have arrived between these and the lane's earlier ones.
            Some(Blame::Sole)
        } else if strikes.is_none() || is_late {
            Some(Blame::Shared)
        } else if screening
            .last
            .and_then(|it| it.get(core))
            .is_some_and(has_turn)
        {
            None
        } else {
            screening.last = Some(at);
            Some(Blame::Sole)
        };
        if let Some(lane) = at.get_mut(core) {
            lane.blame = blame.unwrap_or(lane.blame);
            lane.awaited_turn = blame.is_none().then_some(to);
            if blame.is_none() && screening.is_link_alive {
                // The wait does not count against the timeout for finding a primary.
                lane.unsent_since_ms = now_ms;
            }
        }
        if blame.is_none() {
            self.list_sender(core, at.client);
        }
        blame.is_some()
    }

    /// Lets a lane wait for the [earlier writes](super::arrival) of other clients. If those are
    /// taking turns, it waits for a turn too.
    pub(super) fn await_turn(&mut self, core: &mut Core, at: LaneId, to: Option<NodeId>) {
        let now_ms = core.now.mono_ms();
        let screening = self.uplinks.get(&to).and_then(|it| it.screening.as_ref());
        if let Some((screening, lane)) = screening.zip(at.get_mut(core))
            && screening.is_link_alive
            && now_ms < screening.began_ms + LAST_TURNS_MS
        {
            lane.awaited_turn = Some(to);
            if screening.used_ms == now_ms {
                lane.unsent_since_ms = now_ms;
            }
        }
        self.list_sender(core, at.client);
    }

    /// Sends the ping that follows a lane's repeated commands.
    #[cold]
    pub(super) fn ask_for_survival(&mut self, core: &Core, at: LaneId) {
        if let Some(opened) = at.get(core).and_then(|it| it.session)
            && let Some(out) = self.uplink_out(opened.to)
        {
            put_ping(out, Session(opened.session.0 | PING_BIT));
        }
    }

    /// Handles the answer to that ping.
    pub(super) fn on_survived(&self, core: &mut Core, to: Option<NodeId>, session: Session) {
        if let Some(lane) = self
            .sessions
            .get(&(to, session))
            .and_then(|at| at.get_mut(core))
        {
            lane.blame = Blame::Shared;
            let blocked = lane.commands.range_mut(..lane.sent).filter(|it| it.blocks);
            blocked.for_each(|it| it.strikes = 0);
        }
    }

    /// Gives a strike to the prime suspects that were waiting when a node failed during a turn.
    /// Otherwise many clients with the same command would cause one crash each.
    pub(super) fn strike_waiting(&mut self, core: &mut Core, to: Option<NodeId>) {
        for id in self.listed.clone() {
            for at in lanes_of(core, id) {
                let waits = |it: &&mut Lane| {
                    it.is_unsent() && it.recovery.is_none() && it.awaited_turn == Some(to)
                };
                if let Some(lane) = at.get_mut(core).filter(waits) {
                    lane.awaited_turn = None;
                    let suspects = lane
                        .commands
                        .iter_mut()
                        .filter(|it| !it.is_light && it.strikes > 0);
                    suspects.for_each(|it| it.strikes += 1);
                    let outcomes = outcomes_of_strikes(lane);
                    self.settle(core, at, outcomes);
                }
            }
        }
    }
}
