//! What the cluster needs to know of a primary's replicas.

use super::{Follower, Followers, Stage};
use crate::connection::State;
use crate::core::Core;
use crate::core::control::DeferredToken;
use holdfast_ids::NodeId;

/// The last version whose replicas do not take `CLUSTER SETSLOT` from their primary: 7.2.
const LAST_WITHOUT: u32 = 0x702ff;

/// The first version whose replicas take over when their primary says so: 9.0.
const FIRST_WITH_REPLICAID: u32 = 9 << 16;

/// The first version that has `CLUSTER FLUSHSLOT`: 9.0.
const FIRST_WITH_FLUSHSLOT: u32 = 9 << 16;

impl Followers {
    /// How many of those followers have acknowledged everything up to there. `None`: nobody wants
    /// to know any more, since the client is gone or this node follows itself.
    pub(crate) fn have_setslot(
        &self,
        core: &Core,
        upto: u64,
        client: DeferredToken,
    ) -> Option<usize> {
        let state = core.conns.get(client.conn).map(|c| &c.state);
        let waits = matches!(state, Some(State::Deferred(seq)) if *seq == client.seq);
        if !waits || core.follows() {
            return None;
        }
        Some(self.know_setslot().filter(|f| f.acked >= upto).count())
    }

    pub(crate) fn know_setslot(&self) -> impl Iterator<Item = &Follower> {
        let knows = |f: &&Follower| f.stage == Stage::Online && f.version > LAST_WITHOUT;
        self.iter().map(|(_, f)| f).filter(knows)
    }

    /// Whether all replicas know `CLUSTER FLUSHSLOT`.
    pub(crate) fn know_flushslot(&self) -> bool {
        // Whoever came by `SYNC` does not say what it is. It is no replica of our time.
        let mut replicas = self.iter().map(|(_, f)| f).filter(|f| !f.silent);
        !replicas.any(|f| f.version < FIRST_WITH_FLUSHSLOT)
    }

    /// The replica that can take over at once. If there is none, the log says why.
    pub(crate) fn choose_successor(&self, core: &Core) -> Option<NodeId> {
        let end = core.shard.journal.position().0;
        let all = self.iter().map(|(_, f)| f);
        if all.clone().any(|f| f.version < FIRST_WITH_REPLICAID) {
            tracing::info!(
                "Unable to perform auto failover on shutdown since there are legacy replicas."
            );
            return None;
        }
        let is_level = |f: &&Follower| f.stage == Stage::Online && f.acked == end;
        let best = all.filter(is_level).filter_map(|f| f.node).next_back();
        let Some(best) = best else {
            tracing::info!("Unable to find a replica to perform the auto failover on shutdown.");
            return None;
        };
        Some(best)
    }
}
