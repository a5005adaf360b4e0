//! Sends the writes of all clients in the order of their arrival.
//!
//! A client that gives up on a write sends its next one on another connection. If the first were
//! executed later, it would undo an acknowledged write. Commands are therefore numbered, and a
//! write waits while an earlier one for its slot is *held*:
//!
//! - unsent, for example during a recovery, a resend delay or another suspect's turn;
//! - or *stranded* at a node that no longer serves the slot, and may return it.
//!
//! [`super::claims`] covers the writes that are still in the input of a closed connection.
//!
//! A durable server counts as one slot. A blocking command and those after it hold nothing up,
//! because they may be waiting for a later write.
//!
//! A primary can also return one write and execute the next. Their order is then lost, so the first
//! is dropped if its connection is closed.

use super::frames::Offer;
use super::links::{Forwarding, known_primary, primary_of, sessions_of};
use super::relay::{LaneId, lanes_of, queue_of};
use crate::acl::Access;
use crate::connection::forward_queue::lane::{Command, Lane};
use crate::connection::load::IMPATIENT_MS;
use crate::connection::{Close, Wait};
use crate::core::Core;
use crate::migration::exec::ExecMigrations;
use crate::scripts::Cache;
use holdfast_ids::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

/// The order of arrival, and what is held in it.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// The number of the latest command.
    latest: u64,
    /// Whether a listed client has commands from an earlier turn.
    pub is_disturbed: bool,
    /// The routing table's version and the shard's primary when `stranded` was collected.
    view: (u64, Option<Option<NodeId>>),
    /// When `stranded` and `inherited` were collected.
    collected_ms: u64,
    /// The number of the latest command at that time.
    collected_latest: u64,
    stranded: Vec<LaneId>,
    /// The lanes with held writes for which this node has become the primary.
    inherited: Vec<LaneId>,
    /// Whether this node has forwarded commands that it has inherited, or could inherit.
    may_inherit: bool,
    /// By slot, the number of the latest write that has been answered.
    answered: Vec<u64>,
}

impl Arrivals {
    /// Numbers a command.
    #[inline]
    pub fn number(&mut self) -> u64 {
        self.latest += 1;
        self.latest
    }
}

/// The state of one pass over the unsent commands.
#[derive(Default)]
struct Pass {
    /// The number of each slot's earliest held write.
    held: BTreeMap<Option<u16>, u64>,
    /// The nodes that took no commands. They get none in this pass, even if their links drain.
    stopped: Vec<Option<NodeId>>,
    /// The number of the latest write that a node may be executing, by slot. Filled on demand.
    in_flight: BTreeMap<Option<NodeId>, BTreeMap<Option<u16>, u64>>,
    /// The number of each slot's earliest unanswered write whose client timed out. Filled on demand.
    abandoned: Option<BTreeMap<Option<u16>, u64>>,
    /// The reachable nodes for which held writes only await the replies of their own lanes.
    draining: BTreeSet<Option<NodeId>>,
}

impl Pass {
    fn hold(&mut self, slot: Option<u16>, arrival: u64) {
        let earliest = self.held.entry(slot).or_insert(arrival);
        *earliest = arrival.min(*earliest);
    }

    fn hold_all<'a>(&mut self, core: &Core, writes: impl Iterator<Item = &'a Command>) {
        let count = if core.settings.mode.is_cluster() {
            usize::MAX
        } else {
            1
        };
        writes
            .take(count)
            .for_each(|it| self.hold(it.slot, it.arrival));
    }

    /// Adds a lane to `abandoned`, if that is in use and the lane's client has timed out.
    fn note_abandoned(&mut self, core: &Core, at: LaneId) {
        if let Some(abandoned) = &mut self.abandoned
            && let Some(lane) = unless_unread(core, at)
            && core.conns[at.client].load.has_timed_out
        {
            for write in writes(lane, 0) {
                let earliest = abandoned.entry(write.slot).or_insert(write.arrival);
                *earliest = write.arrival.min(*earliest);
            }
        }
    }

    fn delays(&self, command: &Command) -> bool {
        command.writes()
            && self
                .held
                .get(&command.slot)
                .is_some_and(|it| *it < command.arrival)
    }
}

/// Returns a lane's writes from index `from` up to its first blocking command.
fn writes(lane: &Lane, from: usize) -> impl Iterator<Item = &Command> {
    let commands = lane.commands.iter().take_while(|it| !it.blocks);
    commands.skip(from).filter(|it| it.writes())
}

/// Returns a lane, unless its client reads no replies and so could hold up the others forever.
fn unless_unread(core: &Core, at: LaneId) -> Option<&Lane> {
    let queue = core.conns.get(at.client)?.forward_queue()?;
    at.get(core).filter(|_| !queue.is_owing)
}

/// Returns the commands of a lane that is in flight at a node other than their primary.
fn stranded<'a>(
    core: &'a Core,
    migrate: &'a ExecMigrations,
    at: LaneId,
) -> impl Iterator<Item = &'a Command> {
    let lane = unless_unread(core, at).filter(|it| it.sent > 0 && it.asked.is_none());
    let node = lane.and_then(|it| it.session).map(|it| it.to);
    let commands = lane
        .into_iter()
        .flat_map(|it| &it.commands)
        .take_while(|it| !it.blocks);
    commands.filter(move |it| primary_of(core, migrate, it.slot).is_some_and(|to| Some(to) != node))
}

/// Returns whether this node must execute a lane's next write, and its number is at most `latest`.
/// Only the reply proves that it has been executed, because it can be parked like any other.
fn is_inherited(core: &Core, migrate: &ExecMigrations, at: LaneId, latest: u64) -> bool {
    unless_unread(core, at).is_some_and(|lane| {
        let next = writes(lane, 0).next().filter(|it| it.arrival <= latest);
        next.is_some_and(|it| primary_of(core, migrate, it.slot) == Some(None))
    })
}

impl Forwarding {
    /// Returns whether [`Self::delays_local_write`] may return `true`.
    #[inline]
    pub(super) fn may_inherit(&self) -> bool {
        self.arrivals.may_inherit
    }

    /// Returns whether a write must be parked, because this node has just become the primary for
    /// earlier writes that it holds.
    pub(super) fn delays_local_write(&mut self, core: &Core, migrate: &ExecMigrations) -> bool {
        self.follow_primaries(core, migrate);
        let mut lanes = self.arrivals.inherited.iter().filter_map(|at| at.get(core));
        lanes.any(|lane| writes(lane, 0).next().is_some())
    }

    /// Collects the stranded and the inherited lanes if any slot may have a new primary.
    fn follow_primaries(&mut self, core: &Core, migrate: &ExecMigrations) {
        let version = core.shard.routing.as_ref().map_or(0, |it| it.version);
        let view = (version, known_primary(core));
        if std::mem::replace(&mut self.arrivals.view, view) == view {
            // A lane can also be stuck behind its client's commands for a failed shard.
            let limit_ms = core.settings.durability_timeout_ms;
            if core
                .now
                .mono_ms()
                .saturating_sub(self.arrivals.collected_ms)
                > limit_ms
            {
                self.arrivals.stranded.clear();
                self.arrivals.inherited.clear();
            }
            return;
        }
        self.arrivals.collected_ms = core.now.mono_ms();
        let open = self.sessions.values().copied();
        let is_stranded = |at: &LaneId| stranded(core, migrate, *at).next().is_some();
        self.arrivals.stranded = open.clone().filter(is_stranded).collect();
        let all = open.chain(self.listed.iter().flat_map(|id| lanes_of(core, *id)));
        let latest = self.arrivals.latest;
        self.arrivals.collected_latest = latest;
        self.arrivals.inherited = all
            .filter(|at| is_inherited(core, migrate, *at, latest))
            .collect();
    }

    /// Sends the commands of the listed clients, as far as they need not wait.
    pub(super) fn send_listed(
        &mut self,
        core: &mut Core,
        cache: &Cache,
        access: &Access,
        migrate: &ExecMigrations,
    ) {
        if self.claims.is_active() {
            self.arrivals.is_disturbed = true;
            self.release_claims(core, migrate);
        }
        let mut pass = self.begin_pass(core, migrate);
        // Usually all commands are from this turn, and the clients are listed in their order.
        let is_sorted = !std::mem::take(&mut self.arrivals.is_disturbed) && pass.held.is_empty();
        let next_of = |core: &Core, at: LaneId| {
            let next = at.get(core).and_then(|it| it.commands.get(it.sent));
            Reverse((next.map_or(0, |it| it.arrival), at))
        };
        let mut lanes = BinaryHeap::new();
        for id in std::mem::take(&mut self.listed) {
            self.unlist_sender(core, id);
            for at in lanes_of(core, id) {
                if !is_sorted {
                    lanes.push(next_of(core, at));
                } else if !self.continue_recovery(core, access, migrate, at) {
                    self.send_forwarded(core, (cache, access, migrate), at, |_| true);
                }
            }
        }
        while let Some(Reverse((_, at))) = lanes.pop() {
            let last = lanes.peek().map_or(u64::MAX, |it| it.0.0);
            let sent = at.get(core).map_or(0, |it| it.sent);
            if !self.continue_recovery(core, access, migrate, at)
                && !self.awaits_others(core, migrate, at, &mut pass)
            {
                let is_due = |it: &Command| it.arrival <= last && !pass.delays(it);
                self.send_forwarded(core, (cache, access, migrate), at, is_due);
            }
            if sent == 0 {
                pass.note_abandoned(core, at);
            }
            match at.get(core).filter(|it| it.sent < it.commands.len()) {
                Some(lane) if lane.sent > sent => lanes.push(next_of(core, at)),
                Some(_) => self.hold_unsent(core, migrate, at, &mut pass),
                None => {}
            }
        }
        let forwards = !self.sessions.is_empty() || !self.listed.is_empty();
        self.arrivals.may_inherit = !self.arrivals.inherited.is_empty()
            || forwards && !core.settings.is_proxy && !(self.is_on && core.leads());
    }

    /// Starts a pass with the held writes that no listed client may have.
    fn begin_pass(&mut self, core: &mut Core, migrate: &ExecMigrations) -> Pass {
        let mut pass = Pass::default();
        self.follow_primaries(core, migrate);
        self.arrivals.stranded.retain(|at| {
            pass.hold_all(core, stranded(core, migrate, *at).filter(|it| it.writes()));
            stranded(core, migrate, *at).next().is_some()
        });
        let arrivals = &mut self.arrivals;
        arrivals
            .inherited
            .retain(|at| is_inherited(core, migrate, *at, arrivals.collected_latest));
        if arrivals.inherited.is_empty() {
            core.wake(Wait::InheritedWrites);
        }
        pass
    }

    /// Returns whether the commands of other clients keep a lane from sending its next one.
    fn awaits_others(
        &mut self,
        core: &mut Core,
        migrate: &ExecMigrations,
        at: LaneId,
        pass: &mut Pass,
    ) -> bool {
        // A lane to a replica has no writes, and does not need the link to the primary.
        let lane = at.get(core).filter(|it| !it.replica.is_at_replica());
        let next = lane.and_then(|it| it.commands.get(it.sent));
        let Some((next, to)) = next.zip(next.and_then(|it| primary_of(core, migrate, it.slot)))
        else {
            return false;
        };
        let is_stopped = pass.stopped.contains(&to);
        let is_redirected = lane.is_some_and(|it| it.asked.is_some() && it.sent == 0);
        let is_delayed =
            pass.delays(next) || is_redirected && self.follows_abandoned(core, next, pass);
        let waits = is_stopped || is_delayed || self.may_be_overtaken(core, migrate, at, pass);
        let now_ms = core.now.mono_ms();
        if is_delayed
            && !is_stopped
            && pass.draining.contains(&to)
            && let Some(lane) = at.get_mut(core)
        {
            // The write has a primary, which is busy with earlier ones.
            lane.unsent_since_ms = now_ms;
        }
        if waits {
            self.await_turn(core, at, to);
        }
        waits
    }

    /// Returns whether a timed-out client has an earlier, unanswered write for the slot of one that
    /// an `ASK` has redirected. That write may still be at the source, and be redirected later.
    fn follows_abandoned(&self, core: &Core, command: &Command, pass: &mut Pass) -> bool {
        if !command.writes() {
            return false;
        }
        if pass.abandoned.is_none() {
            pass.abandoned = Some(BTreeMap::new());
            self.sessions
                .values()
                .for_each(|at| pass.note_abandoned(core, *at));
        }
        let earliest = pass.abandoned.as_ref().and_then(|it| it.get(&command.slot));
        earliest.is_some_and(|it| *it < command.arrival)
    }

    /// Returns whether a primary has returned a closed connection's writes, and may have executed a
    /// later one for the same slot. Once that is answered, the connection's commands are dropped.
    ///
    /// The command that an `ASK` redirects is exempt, because later ones for its keys wait for it.
    fn may_be_overtaken(
        &mut self,
        core: &mut Core,
        migrate: &ExecMigrations,
        at: LaneId,
        pass: &mut Pass,
    ) -> bool {
        let is_closed = core.conns[at.client].is_peer_closed();
        let lane = at.get(core).filter(|it| is_closed && it.asked.is_none());
        let Some((lane, from)) = lane.and_then(|it| Some((it, it.returned_by?))) else {
            return false;
        };
        // A close without a wait may also follow a freeze of this node. Usually it does not, so only
        // the first write is examined.
        let has_timed_out = core.conns[at.client].load.has_timed_out;
        let is_old = |it: &Command| {
            core.now.mono_ms() >= it.since_ms + IMPATIENT_MS
                && primary_of(core, migrate, it.slot) == Some(from)
        };
        let count = match has_timed_out {
            true => usize::MAX,
            false => writes(lane, 0).next().is_some_and(is_old).into(),
        };
        let returned = || writes(lane, 0).take(count);
        let answered = |it: &Command| {
            self.arrivals
                .answered
                .get(usize::from(it.slot.unwrap_or(0)))
        };
        if returned().any(|it| answered(it) > Some(&it.arrival)) {
            self.disconnect(core, at.client, Close::AfterReplies);
            return true;
        }
        let in_flight = pass
            .in_flight
            .entry(from)
            .or_insert_with(|| self.latest_in_flight(core, from));
        returned().any(|it| {
            in_flight.get(&it.slot) > Some(&it.arrival)
                && primary_of(core, migrate, it.slot) == Some(from)
        })
    }

    /// Returns the number of the latest write for each slot that `node` may be executing.
    fn latest_in_flight(&self, core: &Core, node: Option<NodeId>) -> BTreeMap<Option<u16>, u64> {
        let mut latest = BTreeMap::new();
        for lane in self
            .sessions
            .range(sessions_of(node))
            .filter_map(|it| it.1.get(core))
        {
            let count = lane.recovery.as_ref().map_or(lane.sent, |it| it.begun);
            let started = lane.commands.iter().take(count).take_while(|it| !it.blocks);
            for write in started.filter(|it| it.writes()) {
                let known = latest.entry(write.slot).or_insert(0);
                *known = write.arrival.max(*known);
            }
        }
        latest
    }

    /// Makes later writes wait for those that a lane could not send.
    fn hold_unsent(
        &mut self,
        core: &mut Core,
        migrate: &ExecMigrations,
        at: LaneId,
        pass: &mut Pass,
    ) {
        let is_abandoned = unless_unread(core, at).is_some_and(|it| {
            core.conns[at.client].is_peer_closed() && writes(it, it.sent).next().is_some()
        });
        if is_abandoned {
            self.list_sender(core, at.client);
        }
        // A client that is not listed again only waits for its own replies, as on a primary.
        let is_listed = queue_of(core, at.client).is_some_and(|it| it.is_listed);
        let Some(lane) = unless_unread(core, at).filter(|_| is_listed) else {
            return;
        };
        let to = primary_of(core, migrate, lane.commands[lane.sent].slot);
        let Some(to) = to.filter(|to| !pass.stopped.contains(to)) else {
            return;
        };
        // This spares each turn a scan of everything that waits for a failed shard.
        let is_open = self.offer_of(to) != Offer::Wait
            && self
                .uplink_buffers(to)
                .is_some_and(|it| it.takes_commands());
        if is_abandoned && lane.sent > 0 && lane.session.is_some_and(|it| it.to == to) {
            pass.draining.insert(to);
        }
        match is_open {
            true => pass.hold_all(core, writes(lane, lane.sent)),
            false => pass.stopped.push(to),
        }
    }

    /// Records the writes that the latest replies of a lane have answered.
    pub(super) fn note_answered(&mut self, core: &Core, at: LaneId) {
        let answered = &mut self.arrivals.answered;
        for &(slot, arrival) in at.get(core).into_iter().flat_map(|it| &it.answered_writes) {
            let slot = usize::from(slot);
            if answered.len() <= slot {
                answered.resize((slot + 1).next_power_of_two(), 0);
            }
            answered[slot] = answered[slot].max(arrival);
        }
    }
}
