//! Asks a shard which commands of an interrupted session it has committed. Those get their recorded
//! replies, and the others are sent again. `docs/internals/forwarding.md` describes the protocol.

use super::frames::{self, Kind, Offer, Recover, Recovered};
use super::links::{Forwarding, known_primary, primary_of};
use super::outcomes::{RESEND_DELAY_MS, outcomes_in_doubt, outcomes_of_recovery};
use super::relay::{LaneId, break_watches};
use super::scripts::keep_recovered_scripts;
use crate::acl::Access;
use crate::connection::forward_queue::lane::{Lane, Recovery};
use crate::core::Core;
use crate::migration::exec::ExecMigrations;
use crate::scripts::Cache;
use holdfast_ids::NodeId;

/// Interval at which the replies of idle sessions are acknowledged.
const ACKNOWLEDGE_MS: u64 = 1000;

/// Idle time after which a client's forwarding buffers are freed.
const IDLE_MS: u64 = 5000;

/// Tells the primary which replies it no longer has to keep for a recovery.
pub(super) fn acknowledge(out: &mut Vec<u8>, lane: &mut Lane) {
    if let Some(opened) = lane.session.as_ref().filter(|it| it.ticket.is_some())
        && lane.acknowledged < lane.answered
    {
        frames::put_number(out, Kind::Answered, opened.session, lane.answered);
        lane.acknowledged = lane.answered;
    }
}

impl Forwarding {
    /// Periodically acknowledges the replies that no further command has followed, and frees the
    /// buffers of idle clients.
    pub(super) fn acknowledge_and_shrink(&mut self, core: &mut Core) {
        if core.now.mono_ms() < self.next_acknowledgement_ms {
            return;
        }
        self.next_acknowledgement_ms = core.now.mono_ms() + ACKNOWLEDGE_MS;
        let sessions = std::mem::take(&mut self.sessions);
        for ((to, _), at) in &sessions {
            if let Some(lane) = at.get_mut(core).filter(|it| it.acknowledged < it.answered)
                && let Some(out) = self.uplink_out(*to)
            {
                acknowledge(out, lane);
            }
            if let Some(c) = core.conns.get_mut(at.client)
                && c.activity.idle_ms(core.now.mono_ms()) >= IDLE_MS
                && let Some(queue) = c.forward_queue_mut()
            {
                queue.shrink();
            }
        }
        self.sessions = sessions;
    }

    /// Returns the reachable primary of the shard that executed a lane's interrupted session.
    fn recovering_node(
        &mut self,
        core: &Core,
        migrate: &ExecMigrations,
        lane: &Lane,
        recovery: &Recovery,
    ) -> Option<Option<NodeId>> {
        let (routing, shard) = (core.shard.routing.as_deref()?, recovery.ticket.shard);
        if let Some(proxy) = self.proxy().filter(|it| it.sites.has_standby) {
            let to = Some(proxy.primary_of_shard(shard)?);
            return (self.offer_of(to) != Offer::Wait).then_some(to);
        }
        let is_foreign =
            |it: &NodeId| core.settings.mode.is_cluster() && !routing.shard.contains(it);
        let Some(old) = recovery.lost.to.filter(is_foreign) else {
            return known_primary(core).filter(|to| self.offer_of(*to) != Offer::Wait);
        };
        // The routing table may be outdated, and the slot may have moved to another shard. The
        // candidates' own tickets show which of them leads the shard, and since when.
        let owner = primary_of(core, migrate, lane.commands.front()?.slot).flatten();
        let successor = routing.primaries.get(&old).copied().unwrap_or(old);
        let listed = routing.shard_primaries.iter().filter(|it| it.0 == shard);
        let candidates = listed.map(|it| it.1).chain([successor]).chain(owner);
        let leaders = candidates.filter_map(|node| match self.offer_of(Some(node)) {
            Offer::Ticket(ticket) if ticket.shard == shard => Some((ticket.index, Some(node))),
            _ => None,
        });
        leaders.max_by_key(|it| it.0).map(|it| it.1)
    }

    /// Sends a lane's recovery request, unless the shard's current primary already has it. Returns
    /// whether the lane is recovering.
    pub(super) fn continue_recovery(
        &mut self,
        core: &mut Core,
        access: &Access,
        migrate: &ExecMigrations,
        at: LaneId,
    ) -> bool {
        let lane = at.get(core);
        let Some((lane, recovery)) = lane.zip(lane.and_then(|it| it.recovery.as_deref())) else {
            return false;
        };
        if (self.proxy()).is_some_and(|it| it.is_superseded(recovery.ticket.shard)) {
            self.abandon_recovery(core, at);
            return true;
        }
        let to = self.recovering_node(core, migrate, lane, recovery);
        let is_due = |to: &_| recovery.asked != Some(*to) && !lane.avoids(*to, core.now.mono_ms());
        if let Some(to) = to.filter(is_due)
            && let Some(recovery) = at.get_mut(core).and_then(|it| it.recovery.as_deref_mut())
            && let Some(out) = self.uplink_out(to)
        {
            let user = access.users.get(recovery.lost.chosen.user);
            let request = Recover {
                ticket: recovery.ticket,
                answered: recovery.answered,
                user: user.map(|user| user.name().into()).unwrap_or_default(),
            };
            request.put(out, recovery.lost.session);
            self.withdraw_request(recovery);
            recovery.asked = Some(to);
            self.sessions.insert((to, recovery.lost.session), at);
        }
        // Keep polling, because the node that was asked may be replaced and never answer.
        self.list_sender(core, at.client);
        true
    }

    /// Stops waiting for the answer of the node that was asked.
    pub(super) fn withdraw_request(&mut self, recovery: &mut Recovery) {
        if let Some(asked) = recovery.asked.take() {
            self.sessions.remove(&(asked, recovery.lost.session));
        }
    }

    /// Handles the answer to a lane's recovery request.
    pub(super) fn on_recovered(
        &mut self,
        core: &mut Core,
        cache: &mut Cache,
        at: LaneId,
        rest: &[u8],
    ) {
        let (now_ms, table) = (core.now.mono_ms(), core.table);
        let shares_scripts = core.settings.mode.is_durable_server();
        let Some(lane) = at.get_mut(core) else {
            return;
        };
        let Some(recovery) = lane.recovery.as_deref_mut() else {
            return;
        };
        let begun = recovery.begun;
        let outcomes = match Recovered::decode(rest) {
            Ok(Recovered::Retry) => {
                lane.again = recovery.asked.map(|node| (node, now_ms + RESEND_DELAY_MS));
                return self.withdraw_request(recovery);
            }
            Ok(Recovered::Executed(replies)) if replies.len() <= begun => {
                if shares_scripts {
                    for (reply, command) in replies.iter().zip(lane.encoded()) {
                        keep_recovered_scripts(table, cache, &command, reply);
                    }
                }
                outcomes_of_recovery(lane, begun, &replies)
            }
            Ok(Recovered::Executed(_) | Recovered::Unknown) | Err(_) => {
                outcomes_in_doubt(lane, begun, true)
            }
        };
        lane.unsent_since_ms = now_ms;
        self.close_session(lane);
        self.settle(core, at, outcomes);
        // One of the recovered replies may be that of a `WATCH`.
        break_watches(core, at);
    }

    /// Abandons a lane's recovery, if it has one, because no primary has answered in time.
    pub(super) fn abandon_recovery(&mut self, core: &mut Core, at: LaneId) {
        if let Some(lane) = at.get_mut(core)
            && let Some(recovery) = &lane.recovery
        {
            let outcomes = outcomes_in_doubt(lane, recovery.begun, true);
            self.close_session(lane);
            self.settle(core, at, outcomes);
        }
    }
}
