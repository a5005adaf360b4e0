//! Sends the writes of all clients in the order of their arrival.
//!
//! A client that gives up on a write sends its next one on another connection. If the first were
//! executed later, it would undo an acknowledged write. Commands are therefore numbered, and a
//! write waits while an earlier one for its slot is *held*:
//!
//! - unsent, for example during a recovery, a resend delay or another suspect's turn;
//! - or *stranded* at a node that no longer serves the slot, and may return it.
//!
//! [`super::claims`] and [`super::lane_claims`] also order the writes of closed connections, by key.
//!
//! A durable server counts as one slot. A blocking command and those after it hold nothing up,
//! because they may be waiting for a later write.

use super::frames::Offer;
use super::lane_claims::LaneClaims;
use super::links::{Forwarding, known_primary, primary_of};
use super::relay::{LaneId, lanes_of, queue_of};
use crate::acl::Access;
use crate::connection::forward_queue::lane::{Command, Lane};
use crate::connection::{ConnId, Wait};
use crate::core::Core;
use crate::migration::exec::ExecMigrations;
use crate::scripts::Cache;
use holdfast_ids::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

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
    claims: LaneClaims,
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
    /// The clients that wait for a claim. They are listed after the pass, and so hold no slots.
    claimed: Vec<ConnId>,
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
pub(super) fn unless_unread(core: &Core, at: LaneId) -> Option<&Lane> {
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
        let is_sorted = !std::mem::take(&mut self.arrivals.is_disturbed)
            && pass.held.is_empty()
            && self.arrivals.claims.is_empty();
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
                && let Some(last) = self.last_due(core, migrate, at, last, &mut pass)
            {
                let is_due = |it: &Command| it.arrival <= last && !pass.delays(it);
                self.send_forwarded(core, (cache, access, migrate), at, is_due);
            }
            match at.get(core).filter(|it| it.sent < it.commands.len()) {
                Some(lane) if lane.sent > sent => lanes.push(next_of(core, at)),
                Some(_) => self.hold_unsent(core, migrate, at, &mut pass),
                None => {}
            }
        }
        for id in pass.claimed {
            self.list_sender(core, id);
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
        arrivals.claims.update(core, &self.listed);
        arrivals
            .inherited
            .retain(|at| is_inherited(core, migrate, *at, arrivals.collected_latest));
        if arrivals.inherited.is_empty() {
            core.wake(Wait::InheritedWrites);
        }
        pass
    }

    /// Returns the number up to which the commands of other clients let a lane send, which is at most
    /// `last`. Returns `None` if the lane must wait.
    fn last_due(
        &mut self,
        core: &mut Core,
        migrate: &ExecMigrations,
        at: LaneId,
        last: u64,
        pass: &mut Pass,
    ) -> Option<u64> {
        // A lane to a replica has no writes, and does not need the link to the primary.
        let lane = at.get(core).filter(|it| !it.replica.is_at_replica());
        let next = lane.and_then(|it| it.commands.get(it.sent));
        let Some((next, to)) = next.zip(next.and_then(|it| primary_of(core, migrate, it.slot)))
        else {
            return Some(last);
        };
        if pass.stopped.contains(&to) || pass.delays(next) {
            self.await_turn(core, at, to);
            return None;
        }
        let is_due = |it: &Command| it.arrival <= last && !pass.delays(it);
        let Some((claimed, by)) = self.arrivals.claims.first_claimed(core, at, is_due) else {
            return Some(last);
        };
        if claimed > next.arrival {
            return Some(claimed - 1);
        }
        pass.claimed.push(at.client);
        // The write does not time out while the claimant makes progress.
        let since_ms = by
            .get(core)
            .map(|it| it.sent_since_ms.max(it.unsent_since_ms))?;
        let lane = at.get_mut(core)?;
        lane.unsent_since_ms = lane.unsent_since_ms.max(since_ms);
        // The primary may still have to learn that the client's input has ended.
        (lane.sent > 0).then_some(claimed - 1)
    }

    /// Makes later writes wait for those that a lane could not send.
    fn hold_unsent(
        &mut self,
        core: &mut Core,
        migrate: &ExecMigrations,
        at: LaneId,
        pass: &mut Pass,
    ) {
        // A client that is not listed again only waits for its own replies, or for a claim.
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
        match is_open {
            true => pass.hold_all(core, writes(lane, lane.sent)),
            false => pass.stopped.push(to),
        }
    }
}
