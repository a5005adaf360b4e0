//! The role that this node reports to clients and to the operating system.

use crate::executor::Executor;
use holdfast_ids::ShardRole;

/// Returns the role that a node reports: `master` or `slave`. Proxies and clients look for a
/// `master` to write to, so witnesses and non-leaders of a durable shard report `slave`.
pub fn role_name(ex: &Executor) -> &'static str {
    let is_copy = ex.core.shard.routing.as_ref().is_some_and(|routing| {
        // Check the Raft state too. The routing table learns late that this node has lost
        // leadership, and at startup it does not know the role yet. A forwarded client reaches a
        // leader by its log alone, and must not see that delay.
        let core = &ex.core;
        let client = (core.current.client()).and_then(|id| core.conns.get(core.client_behind(id)));
        let is_their_primary = core.leads() && client.is_some_and(|c| c.is_forwarded_client());
        routing.role != ShardRole::Primary && !is_their_primary || core.follows_log()
    });
    match ex.core.role().has_primary() || is_copy {
        true => "slave",
        false => "master",
    }
}

pub(crate) fn show_role(ex: &Executor) {
    let replica = role_name(ex) == "slave";
    ex.core.host.show_as_replica(replica);
    // The host has already logged any failure.
    let _refused = ex.core.host.set_oom_score(&ex.core.config, replica);
}

/// Returns the host and port of this replica's primary.
pub(crate) fn primary_endpoint(ex: &Executor) -> Option<(String, u16)> {
    let routing = ex.core.shard.routing.as_ref()?;
    let primary = match routing.primary? {
        // This node is listed as its own primary, which marks a witness (a Raft voter without
        // data). Cluster mode reports that unchanged, so that clients do not read from the witness.
        // Outside cluster mode, report the real primary, which owns every slot.
        me if me == routing.me && !ex.core.settings.mode.is_cluster() => routing.owner(0)?,
        primary => routing.endpoint(&primary)?,
    };
    Some(primary.place())
}
