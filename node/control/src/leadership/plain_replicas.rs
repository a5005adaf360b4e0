//! Warns of Valkey replicas that could replace a durable shard while it is down.
//!
//! The election would be held among Valkey nodes alone, so this node cannot prevent it.

use crate::event_loop::Control;
use tracing::warn;

impl Control {
    /// Logs each replica when it becomes electable. `status` reports it for as long as it is.
    pub(crate) fn warn_of_electable_replicas(&mut self) {
        let Some(host) = &self.host else { return };
        let replicas = host.node.bus.electable_replicas();
        for id in replicas.iter().filter(|it| !self.electable.contains(it)) {
            warn!(
                "Node {id} replicates this shard without its log. The cluster's Valkey nodes can \
                 elect it while the shard is down, although it may lack acknowledged writes. Set \
                 'cluster-replica-no-failover yes' on it"
            );
        }
        self.electable = replicas;
    }
}
