//! Delays the writes at a former primary until its Sentinel clients have left.
//!
//! On `+switch-master`, such a client closes its connections and repeats its unanswered commands at
//! the new primary. A write that this node had forwarded would then take effect twice. Sentinel
//! clients look like all others, so every write waits, and is dropped if its client disconnects.
//!
//! Each node announces the change when its own cluster bus has learned of it, which can be much
//! later than on this node. The wait therefore lasts until all report that they have done so.

use super::links::Forwarding;
use super::relay::wait_for_answers;
use crate::connection::{Close, ConnId, Wait};
use crate::core::Core;

/// Time for clients to react to the last announcement.
const GRACE_MS: u64 = 500;
/// Limit on the delay if a node announces no new primary, for example because it hangs.
const DELAY_MS_MAX: u64 = 2000;

#[derive(Debug)]
pub(super) struct SentinelGrace {
    pub until_ms: u64,
    clients: Vec<ConnId>,
}

impl Forwarding {
    /// Called when this node stops being the primary.
    pub(crate) fn begin_sentinel_grace(&mut self, core: &Core) {
        if self.is_on && core.config.int("sentinel-port") != 0 {
            let clients = self.sentinel_grace.take().map(|it| it.clients);
            self.sentinel_grace = Some(SentinelGrace {
                until_ms: core.now.mono_ms() + DELAY_MS_MAX,
                clients: clients.unwrap_or_default(),
            });
        }
    }

    /// Parks a command if the delay is in effect. Returns whether it is.
    pub(super) fn await_sentinel_grace(
        &mut self,
        core: &mut Core,
        id: ConnId,
        argv: &[&[u8]],
    ) -> bool {
        let Some(grace) = &mut self.sentinel_grace else {
            return false;
        };
        if core.conns[id].awaits_primary() {
            wait_for_answers(core, id, argv);
        } else {
            core.park(id, Wait::SentinelGrace, argv);
        }
        grace.clients.push(id);
        true
    }

    /// Ends the delay when it is due, and resumes the clients that are still connected.
    pub(super) fn advance_sentinel_grace(&mut self, core: &mut Core) {
        let (Some(grace), now_ms) = (&mut self.sentinel_grace, core.now.mono_ms()) else {
            return;
        };
        let others = self.peers.nodes.values().map(|it| it.announced);
        let mut announced = others.chain([self.peers.announced]);
        if let Some(routing) = core.shard.routing.as_deref()
            && routing.owner(0).is_some_and(|it| it.node != routing.me)
            && announced.all(|it| it != Some(routing.me))
        {
            grace.until_ms = grace.until_ms.min(now_ms + GRACE_MS);
        }
        let is_over = |it: &mut SentinelGrace| now_ms >= it.until_ms || core.leads();
        let over = self.sentinel_grace.take_if(is_over);
        for id in over.into_iter().flat_map(|it| it.clients) {
            match core.conns.get(id).is_some_and(|c| !c.input.is_over()) {
                true => core.wake_client(id, Wait::SentinelGrace),
                false => core.close_client(id, Close::AfterReplies),
            }
        }
    }
}
