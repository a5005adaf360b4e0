//! Decides what becomes of the commands that a session has left unanswered, and of those that no
//! primary accepts.

use super::frames::Offer;
use super::links::{Forwarding, next_destination};
use super::relay::{LaneId, break_watches, lanes_of};
use super::suspects::{STRIKES_MAX, count_loss, has_turn};
use crate::caching::invalidation::{forget_stale, note_stale};
use crate::connection::forward_queue::LOST;
use crate::connection::forward_queue::lane::{Command, Effect, Lane, Recovery};
use crate::connection::forward_queue::state::Report;
use crate::connection::forwarded_client::End;
use crate::connection::side::Side;
use crate::connection::{Close, DurabilityChoice};
use crate::core::Core;
use crate::core::routing::{Endpoint, Route};
use crate::migration::exec::ExecMigrations;
use crate::texts::{READ_ONLY, Unserved, WRITE_LOST};
use holdfast_ids::NodeId;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::write;
use std::collections::BTreeSet;

/// Delay before commands are resent to a node that rejected them. During a slot migration, two
/// nodes may each have some of a command's keys, and would pass it back and forth in a tight loop.
pub(super) const RESEND_DELAY_MS: u64 = 20;

/// Maximum number of link failures that a read may be in flight for. At this count it fails instead
/// of being resent, because it could be what crashes one primary after another.
const LOSSES_MAX: u8 = 2;
/// The same limit for any command of a recorded session. [Strikes](super::suspects) end a command
/// earlier, unless the links were dead before it was sent.
const RECORDED_LOSSES_MAX: u8 = 5;

/// The reply to a command that no primary accepted in time. Client libraries know `LOADING` and
/// retry.
const NO_PRIMARY: &[u8] =
    b"-LOADING No primary answers at present. The command was not executed\r\n";

/// The reply to a command that may be what makes primaries fail. Client libraries do not retry it.
pub(crate) const SUSPECTED: &[u8] =
    b"-ERR The primary failed repeatedly while this command was in flight. \
    The command had no effect, and is not repeated because it may be the cause\r\n";

/// The reply to the commands ahead of such a command in its pipeline.
const BEFORE_SUSPECT: &[u8] = b"-ERR The primary failed repeatedly while this command was in \
    flight. The command had no effect. A later command of its pipeline may be the cause\r\n";

/// The reply to a [positional](Effect::Positions) read that was interrupted. Client libraries do
/// not retry it.
const POSITION_LOST: &[u8] = b"-ERR The primary changed or was disconnected during this read. \
    Repeating the command could skip data\r\n";

const UNSUPPORTED: &[u8] = b"-EXECABORT Transaction discarded because the primary runs an earlier \
    release, which lacks one of its commands or options\r\n";

/// The end of a command that is not sent again.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It was committed with this reply.
    Executed(Vec<u8>),
    /// It was not executed, and gets this error.
    Refused(Vec<u8>),
    /// It is a transaction whose watches were lost.
    Aborted,
    /// It is a transaction with a command that the primary lacks.
    Unsupported,
    /// It is a read that could see a later write of its client, or has been resent too often.
    ReadLost,
    PositionLost,
    /// It may have taken effect.
    Uncertain,
    /// It may have taken effect, and the connection is closed. Client libraries handle that, whereas
    /// an unfamiliar error can terminate a worker process.
    Disconnect,
}

impl Outcome {
    /// Returns the outcome of a command that had no effect.
    fn not_repeated(command: &Command, precedes_suspect: bool) -> Outcome {
        let error = match command.strikes {
            STRIKES_MAX.. => SUSPECTED,
            _ if precedes_suspect => BEFORE_SUSPECT,
            _ => NO_PRIMARY,
        };
        Outcome::Refused(error.to_vec())
    }

    /// Returns what the outcome says about the session's state.
    fn report(&self) -> Report {
        match self {
            // A receipt is the original reply, so an error means that the command was rejected.
            Outcome::Executed(reply) if reply.starts_with(b"-") => Report::Unchanged,
            Outcome::Refused(_) | Outcome::Aborted | Outcome::Unsupported => Report::Unchanged,
            Outcome::Executed(_)
            | Outcome::ReadLost
            | Outcome::PositionLost
            | Outcome::Uncertain
            | Outcome::Disconnect => Report::Missing,
        }
    }

    /// Returns the outcome of a command that may have been executed and has no reply.
    pub fn in_doubt(command: &Command, takes_error: bool) -> Outcome {
        match command.effect {
            Effect::Reads => Outcome::ReadLost,
            Effect::Positions => Outcome::PositionLost,
            // An element must never be popped for a client that receives an error.
            _ if command.blocks || !takes_error => Outcome::Disconnect,
            Effect::Publishes | Effect::Administers | Effect::Writes => Outcome::Uncertain,
        }
    }
}

/// Returns the outcomes if nothing is known except that the lane's first `begun` commands may have
/// started. They end with the last command that must not run again.
pub(super) fn outcomes_in_doubt(lane: &Lane, begun: usize, takes_error: bool) -> Vec<Outcome> {
    let fails = |it: &Command| it.effect != Effect::Reads || it.losses >= LOSSES_MAX && !it.blocks;
    let last = lane.commands.iter().take(begun).rposition(fails);
    let failed = lane.commands.iter().take(last.map_or(0, |last| last + 1));
    failed
        .map(|it| Outcome::in_doubt(it, takes_error))
        .collect()
}

/// Returns the outcomes if the lane's first `begun` commands may have started, and the log has only
/// those with `replies`. An empty reply was too large to be kept.
pub(super) fn outcomes_of_recovery(lane: &Lane, begun: usize, replies: &[&[u8]]) -> Vec<Outcome> {
    let fails = |it: &Command| {
        it.is_unlogged
            || it.strikes >= STRIKES_MAX
            || it.losses >= RECORDED_LOSSES_MAX && !it.blocks
    };
    let last = lane.commands.iter().take(begun).rposition(fails);
    let count = last.map_or(0, |last| last + 1).max(replies.len());
    let suspect = (lane.commands.iter().take(count)).rposition(|it| it.strikes >= STRIKES_MAX);
    let outcome = |(at, command): (usize, &Command)| match replies.get(at) {
        Some(reply) if !reply.is_empty() => Outcome::Executed(reply.to_vec()),
        None if !command.is_unlogged && command.effect != Effect::Publishes => {
            Outcome::not_repeated(command, Some(at) < suspect)
        }
        _ => Outcome::in_doubt(command, true),
    };
    let commands = lane.commands.iter().take(count);
    commands.enumerate().map(outcome).collect()
}

/// Returns the outcomes of a lane's unsent commands, up to the last one with too many strikes.
pub(super) fn outcomes_of_strikes(lane: &Lane) -> Vec<Outcome> {
    let last = lane
        .commands
        .iter()
        .rposition(|it| it.strikes >= STRIKES_MAX);
    outcomes_of_recovery(lane, last.map_or(0, |last| last + 1), &[])
}

impl Forwarding {
    /// Answers the first commands of a lane that has none in flight. The others are sent again.
    pub(super) fn settle(&mut self, core: &mut Core, at: LaneId, outcomes: Vec<Outcome>) {
        let Some(c) = core.conns.get_mut(at.client) else {
            return;
        };
        let Some(Side::Client(queue)) = c.forwarding.as_deref_mut() else {
            return;
        };
        let lane = &mut queue.lanes[at.index];
        if lane
            .commands
            .iter()
            .take(outcomes.len())
            .any(Command::ends_watches)
        {
            // The session's watches end although it never sees the command.
            self.close_session(lane);
        }
        let mut replies = Vec::new();
        for (outcome, command) in outcomes.iter().zip(&mut lane.commands) {
            command.report = outcome.report();
            match outcome {
                Outcome::Executed(reply) | Outcome::Refused(reply) => replies.extend(reply),
                Outcome::Aborted => write::null_array(&mut replies, c.proto),
                Outcome::Unsupported => replies.extend(UNSUPPORTED),
                Outcome::ReadLost => replies.extend(Unserved::IN_SERVER.read_lost),
                Outcome::PositionLost => replies.extend(POSITION_LOST),
                Outcome::Uncertain => replies.extend(WRITE_LOST),
                Outcome::Disconnect => return self.disconnect(core, at.client, Close::Now),
            }
            let is_lost = matches!(outcome, Outcome::Refused(_) | Outcome::Uncertain);
            if is_lost && command.is_silent && command.is_once() {
                // The next `CLIENT REPLY ON` reports the loss.
                c.last_write = LOST;
            }
        }
        let has_more = outcomes.len() < lane.commands.len();
        if c.is_peer_closed() && outcomes.iter().any(|it| matches!(it, Outcome::Refused(_))) {
            core.note_dropped(at.client, "no primary has accepted them");
        }
        if has_more {
            self.list_sender(core, at.client);
        }
        self.deliver(core, at, &replies);
    }

    /// Handles the report of node `from` that it has ended a lane's session.
    pub(super) fn on_ended(&mut self, core: &mut Core, at: LaneId, from: Option<NodeId>, end: End) {
        // `end.asked` redirects the rejected command, so it applies only if that command is first.
        let is_next = at.get(core).is_some_and(|it| it.answered == end.begun);
        self.on_session_over(core, at, Some(end));
        let me = core.shard.routing.as_deref().map(|routing| routing.me);
        let again_ms = core.now.mono_ms() + RESEND_DELAY_MS;
        if let Some(lane) = at.get_mut(core) {
            match end.asked.filter(|_| is_next && lane.is_busy()) {
                Some(node) => lane.asked = Some((Some(node) != me).then_some(node)),
                None => lane.again = Some((from, again_ms)),
            }
        }
    }

    /// Ends all sessions with a node that will send no more replies. If it has been
    /// [silent](super::silence), that time counts against the commands' timeout.
    pub(crate) fn end_sessions(
        &mut self,
        core: &mut Core,
        to: Option<NodeId>,
        silent_since_ms: Option<u64>,
    ) {
        let lost = self.sessions.extract_if(.., |(node, _), _| *node == to);
        let lost: Vec<LaneId> = lost.map(|(_, at)| at).collect();
        if lost.iter().any(|at| at.get(core).is_some_and(has_turn)) {
            self.strike_waiting(core, to);
        }
        for at in lost {
            self.on_session_over(core, at, None);
            if let Some((lane, since_ms)) = at.get_mut(core).zip(silent_since_ms) {
                lane.unsent_since_ms = (lane.unsent_since_ms).min(since_ms.max(lane.sent_since_ms));
            }
        }
    }

    /// Handles the end of a lane's session. `end` is `None` if the link was lost.
    fn on_session_over(&mut self, core: &mut Core, at: LaneId, end: Option<End>) {
        let now_ms = core.now.mono_ms();
        let Some(lane) = at.get_mut(core) else {
            return;
        };
        if let Some(recovery) = &mut lane.recovery {
            return self.withdraw_request(recovery);
        }
        let answered = lane.answered;
        let begun = end.map_or(u64::MAX, |end| end.begun.saturating_sub(answered));
        let begun = match injected("passed_twice") {
            true => 0,
            false => begun.min(lane.sent as u64) as usize,
        };
        let Some(opened) = lane.leave() else {
            return;
        };
        self.sessions.remove(&(opened.to, opened.session));
        lane.asked = None;
        lane.replica.give_up();
        if end.is_none() {
            count_loss(lane, begun);
        }
        if !end.is_some_and(|end| end.is_refused) {
            lane.unsent_since_ms = now_ms;
        } else if lane.commands.front().is_some_and(|it| it.blocks) {
            // Do not count the time spent blocked on the other node against the timeout for finding
            // a primary.
            let sent_ms = now_ms.saturating_sub(lane.sent_since_ms);
            lane.unsent_since_ms = now_ms.min(lane.unsent_since_ms + sent_ms);
        }
        let is_unreported = |it: &Command| it.caches_script && it.is_once();
        let has_unreported_reads = lane.commands.iter().take(begun).any(is_unreported);
        let outcomes = match opened.ticket {
            Some(ticket) if lane.commands.iter().take(begun).any(Command::is_once) => {
                lane.recovery = Some(Box::new(Recovery {
                    lost: opened,
                    ticket,
                    answered,
                    begun,
                    asked: None,
                }));
                lane.unsent_since_ms = now_ms;
                Vec::new()
            }
            Some(_) => outcomes_of_recovery(lane, begun, &[]),
            // A client that has sent `CLIENT DURABILITY quorum` expects `UNCERTAIN`.
            None => outcomes_in_doubt(
                lane,
                begun,
                opened.chosen.durability == DurabilityChoice::Quorum,
            ),
        };
        if lane.recovery.is_none() {
            self.release(opened);
        }
        let has_async_write = lane.async_write_at.take_if(|it| *it == opened.to).is_some();
        if has_async_write && !end.is_some_and(|end| end.is_committed) {
            core.conns[at.client].last_write = LOST;
        }
        break_watches(core, at);
        let tracking = core.conns[at.client].tracking.as_ref();
        if end.is_none() && (has_unreported_reads || tracking.is_some_and(|it| it.is_bcast())) {
            // The client may cache keys that this node cannot name. A recovered reply does not
            // report the keys that its script has read.
            note_stale(core, at.client, None);
            forget_stale(core, at.client, &BTreeSet::new());
        }
        self.settle(core, at, outcomes);
    }

    /// In a cluster, returns the destination of a lane's next command if that node refuses
    /// forwarded commands, for example because it runs an earlier version.
    fn refusing_node<'a>(
        &self,
        core: &'a Core,
        migrate: &ExecMigrations,
        lane: &Lane,
    ) -> Option<&'a Endpoint> {
        if core.settings.mode.is_durable_server() {
            return None;
        }
        let node = next_destination(core, migrate, lane)??;
        let endpoint = core.shard.routing.as_deref()?.endpoint(&node);
        endpoint.filter(|_| self.is_refused_by(&node))
    }

    /// Fails the commands that no primary has accepted or recovered in time. Called periodically.
    pub(crate) fn expire_unsent(&mut self, core: &mut Core, migrate: &ExecMigrations) {
        let (now_ms, limit_ms) = (core.now.mono_ms(), core.settings.durability_timeout_ms);
        // A node that is loading a large data set finds no primary for a long time. Fail at once
        // instead of letting each command time out.
        let since_start_ms = now_ms.saturating_sub(core.started().mono_ms());
        let is_starting = core.settings.mode.is_durable_server() && !self.knows_primary();
        let limit_ms = match is_starting && since_start_ms >= limit_ms {
            true => 0,
            false => limit_ms,
        };
        self.acknowledge_and_shrink(core);
        self.outages.forget_ended(now_ms);
        self.listed.retain(|id| core.conns.get(*id).is_some());
        for id in self.listed.clone() {
            for at in lanes_of(core, id) {
                self.expire_lane(core, migrate, at, limit_ms);
            }
        }
    }

    fn expire_lane(
        &mut self,
        core: &mut Core,
        migrate: &ExecMigrations,
        at: LaneId,
        limit_ms: u64,
    ) {
        let now_ms = core.now.mono_ms();
        let Some(lane) = at.get(core).filter(|it| it.is_unsent()) else {
            return;
        };
        let is_late = now_ms.saturating_sub(lane.unsent_since_ms) >= limit_ms;
        if lane.recovery.is_some() {
            if is_late {
                self.abandon_recovery(core, at);
            }
            return;
        }
        let refusing = self.refusing_node(core, migrate, lane);
        let uplink = next_destination(core, migrate, lane).and_then(|to| self.uplinks.get(&to));
        let owner = || {
            Some(
                core.shard
                    .routing
                    .as_ref()?
                    .owner(lane.commands.front()?.slot?)?
                    .node,
            )
        };
        let is_shed = !core.settings.mode.is_durable_server()
            && uplink.is_none_or(|it| it.offer == Offer::Wait)
            && self.outages.extend(owner(), now_ms)
            && core.budget.is_exhausted();
        if !is_late && !is_shed && refusing.is_none() {
            return;
        }
        let reach = core.conns[at.client].info.reach();
        let asks = refusing.is_some() && lane.asked.is_some();
        let refuse = |command: &Command| {
            let mut error = Vec::new();
            match (refusing, command.slot, &self.awaited) {
                (Some(to), Some(slot), _) if asks => {
                    Route::Ask(slot, to).write_error(reach, &mut error)
                }
                (Some(to), Some(slot), _) => Route::Moved(slot, to).write_error(reach, &mut error),
                (Some(_), ..) if command.is_once() => {
                    write::error(&mut error, READ_ONLY.as_bytes())
                }
                (.., Some(awaited)) => write::error(&mut error, awaited.as_bytes()),
                (.., None) => error.extend(NO_PRIMARY),
            }
            Outcome::Refused(error)
        };
        // An `ASK` redirection applies only to the first command.
        let count = if asks { 1 } else { lane.commands.len() };
        let outcomes = lane.commands.iter().take(count).map(refuse).collect();
        if let Some(lane) = at.get_mut(core) {
            lane.unsent_since_ms = now_ms;
        }
        self.settle(core, at, outcomes);
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::*;
    use super::*;

    /// Returns a lane with one command per letter: a read, a write, a blocking pop, an `XREAD` from
    /// `$`, a `MIGRATE`, a suspect, or a write that was in flight for too many link failures.
    fn lane(letters: &str) -> Lane {
        let mut lane = Lane::default();
        for letter in letters.bytes() {
            lane.bytes.push(letter);
            let command = Command {
                len: 1,
                shared: Box::default(),
                since_ms: 0,
                effect: match letter {
                    b'r' => Effect::Reads,
                    b'x' => Effect::Positions,
                    _ => Effect::Writes,
                },
                is_unlogged: letter == b'm',
                blocks: b"bx".contains(&letter),
                unblock: None,
                losses: if letter == b'!' {
                    RECORDED_LOSSES_MAX
                } else {
                    1
                },
                strikes: if letter == b's' { STRIKES_MAX } else { 1 },
                ..Command::default()
            };
            lane.push(command, 0);
        }
        (lane.sent, lane.sent_bytes) = (letters.len(), letters.len());
        lane
    }

    #[test]
    fn only_commands_that_certainly_had_no_effect_are_resent() {
        let check = |letters: &str, replies: &[&[u8]], expected: &[Outcome]| {
            assert_eq!(
                outcomes_of_recovery(&lane(letters), letters.len(), replies),
                expected
            );
        };
        let refused = || Refused(NO_PRIMARY.to_vec());
        check("rwbx", &[], &[]);
        check(
            "rww",
            &[b"1", b"2"],
            &[Executed(b"1".into()), Executed(b"2".into())],
        );
        check("rwbw", &[b"", b"", b""], &[ReadLost, Uncertain, Disconnect]);
        check("wmw", &[], &[refused(), Uncertain]);
        check("!w", &[], &[refused()]);
        check(
            "wsw",
            &[],
            &[BEFORE_SUSPECT, SUSPECTED].map(|it| Refused(it.into())),
        );
        assert_eq!(
            outcomes_in_doubt(&lane("rwrw"), 3, true),
            [ReadLost, Uncertain]
        );
    }

    #[test]
    fn a_rewritten_stream_read_is_resent_in_its_new_form() {
        let mut lane = lane("rrxr");
        assert_eq!(lane.receive(b":1\r\n", 0), Ok(()));
        assert_eq!(outcomes_in_doubt(&lane, 3, true), [ReadLost, PositionLost]);
        (0..5).for_each(|number| lane.rewrite(number, b"x 1-0"));
        assert!(lane.encoded().eq([&b"r"[..], b"x 1-0", b"r"]));
        assert_eq!(outcomes_in_doubt(&lane, 3, true), []);
    }
}
