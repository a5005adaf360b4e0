//! This node's place in its shard and its cluster: the journal, its role, and the slots that it serves.

use super::commits::Commits;
use super::leadership::Leadership;
use super::served::Served;
use crate::gate::Gate;
use crate::health::HealthState;
use crate::journal::{AsyncJournal, Journal};
use crate::routing::Routing;
use holdfast_config::Settings;
use holdfast_ids::NodeId;
use std::sync::Arc;

/// See the module's description.
pub struct Shard {
    pub journal: Box<dyn Journal>,
    /// What replies depend on, while they are gated.
    pub gate: Gate,
    /// Replies wait for the shard's log: on every data node of a durable shard, and nowhere else.
    ///
    /// This caches [`Journal::gates_replies`] to keep a virtual call off the command path. It is a
    /// property of the installed journal, not of the node's mode: a witness has no such journal.
    pub(crate) gated: bool,
    /// What this node is to its shard, and who leads that.
    pub leadership: Leadership,
    /// Who serves which slot; `None` when this node is not part of a cluster.
    pub routing: Option<Arc<Routing>>,
    /// The slots that the shard serves, and those whose writes wait.
    pub served: Served,
    /// How long writes wait for the quorum.
    pub commits: Commits,
    /// Since it was started, this node has yet to get what its shard had committed without it.
    pub catches_up: bool,
    pub(crate) health: HealthState,
    /// Clients that have said `READONLY`.
    pub(crate) readers: usize,
}

impl Shard {
    pub(crate) fn new(settings: &Settings) -> Shard {
        // Under `durability quorum` nothing is served before the shard's log has spoken.
        let leadership = Leadership::new(settings.mode.is_durable());
        // Nor by one of several nodes before the bus has told who owns what.
        let routing = settings
            .mode
            .has_bus()
            .then(|| Arc::new(Routing::empty(NodeId([0; 20]))));
        Shard {
            journal: Box::new(AsyncJournal::default()),
            gate: Gate::default(),
            gated: false,
            leadership,
            routing,
            served: Served::default(),
            commits: Default::default(),
            catches_up: false,
            health: HealthState::default(),
            readers: 0,
        }
    }
}

impl std::fmt::Debug for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard")
            .field("gated", &self.gated)
            .finish_non_exhaustive()
    }
}
