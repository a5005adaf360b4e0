//! Detects a forwarding link whose other end has fallen silent.
//!
//! A missing reply proves nothing, because a command may block or run for any time. A link with
//! unanswered commands therefore looks for other signs of life:
//!
//! 1. It sends a ping, which the other executor answers unless it is busy with a long command.
//! 2. It dials *probe* links, which the other node's control thread accepts even then.
//!
//! After `durability-timeout` without any sign, the link is closed. Whatever closes a silent link,
//! its commands' timeout counts from the start of the silence.

use super::frames::{NO_CLIENT, Offer, Recover, Ticket};
use super::links::{Forwarding, dial, sessions_of};
use super::messages::FIRST_PROBE_LINK;
use crate::connection::forward_queue::lane::Lane;
use crate::connection::forwarded_client::{LinkId, Session};
use crate::core::Core;
use holdfast_ids::{NodeId, ShardId};

/// The silence before the ping, and again before the first probe, is this fraction of the timeout.
const STEPS: u64 = 8;
const STEP_MS_MAX: u64 = 500;
/// The silence before a proxy pings a replica, and then before its reads go to the primary instead.
const REPLICA_STEPS_MS: (u64, u64) = (80, 180);

/// The signs of life of one link's other end. Times are monotonic.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// The last sign of life, or the last time at which none was expected.
    pub since_ms: u64,
    pinged_ms: Option<u64>,
    /// When the first probe of this silence was dialled.
    probed_ms: Option<u64>,
    /// The probe that is being dialled.
    probe: Option<LinkId>,
}

impl Silence {
    fn starting(since_ms: u64) -> Silence {
        Silence {
            since_ms,
            ..Silence::default()
        }
    }
}

/// Asks for the recovery of a session that cannot exist, which has an answer and no effect.
pub(super) fn put_ping(out: &mut Vec<u8>, session: Session) {
    let ticket = Ticket {
        shard: ShardId::default(),
        index: 0,
        nonce: 0,
    };
    let (answered, user) = (0, Box::default());
    let request = Recover {
        ticket,
        answered,
        user,
    };
    request.put(out, session);
}

impl Forwarding {
    /// Records that a link has opened or delivered bytes. A probe is closed again.
    pub(crate) fn on_sign_of_life(&mut self, link: LinkId, now_ms: u64) {
        let mut uplinks = self.uplinks.values_mut();
        if let Some(uplink) = uplinks.find(|it| it.link == link || it.silence.probe == Some(link)) {
            uplink.silence = Silence::starting(now_ms);
            if let Some(screening) = &mut uplink.screening {
                screening.is_link_alive |= uplink.link == link;
            }
        }
        if link.is_probe() {
            self.hang_up(link);
        }
    }

    pub(crate) fn on_probe_lost(&mut self, link: LinkId) {
        for uplink in self.uplinks.values_mut() {
            uplink.silence.probe.take_if(|it| *it == link);
        }
    }

    /// Returns when the link to a node fell silent, if a ping is unanswered.
    pub(crate) fn silent_since_ms(&self, to: Option<NodeId>) -> Option<u64> {
        let silence = &self.uplinks.get(&to)?.silence;
        silence.pinged_ms.map(|_| silence.since_ms)
    }

    /// Sends the pings and probes that are due, and returns the nodes whose links must be closed.
    /// Called periodically.
    pub(crate) fn silent_nodes(&mut self, core: &Core) -> Vec<NodeId> {
        let (now_ms, limit_ms) = (core.now.mono_ms(), core.settings.durability_timeout_ms);
        let step_ms = (limit_ms / STEPS).min(STEP_MS_MAX);
        // Each stage gets its own time, because this process may itself have been stalled.
        let is_over = |began_ms: u64| now_ms >= began_ms + step_ms;
        let (mut silent, uses_replicas) = (Vec::new(), self.uses_replicas());
        for (to, uplink) in &mut self.uplinks {
            let silence = &mut uplink.silence;
            let (Some(node), Some(port)) = (*to, self.ports.get_mut(&uplink.link)) else {
                continue;
            };
            let is_replica = uses_replicas && uplink.offer == Offer::Wait;
            let quiet_ms = if is_replica {
                REPLICA_STEPS_MS.0
            } else {
                step_ms
            };
            if now_ms < silence.since_ms + quiet_ms {
                continue;
            }
            let mut lanes = self.sessions.range(sessions_of(*to));
            if !lanes.any(|(_, at)| at.get(core).is_some_and(Lane::is_busy)) {
                *silence = Silence::starting(now_ms);
            } else if silence.probed_ms.is_some_and(is_over)
                && now_ms >= silence.since_ms + limit_ms
                || is_replica
                    && silence
                        .pinged_ms
                        .is_some_and(|at| now_ms >= at + REPLICA_STEPS_MS.1)
            {
                silent.push(node);
            } else if silence.pinged_ms.is_none() {
                silence.pinged_ms = Some(now_ms);
                put_ping(&mut port.out, NO_CLIENT);
            } else if silence.pinged_ms.is_some_and(is_over)
                && silence.probe.is_none()
                && self.links.is_some()
            {
                self.dialled += 1;
                silence.probe = dial(&self.links, FIRST_PROBE_LINK + self.dialled, node);
                silence.probed_ms.get_or_insert(now_ms);
            }
        }
        silent
    }
}
