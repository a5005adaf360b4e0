//! Tells a broken path from a failed node, by comparing what different nodes reach.

use crate::Condition;
use crate::cluster::{Cluster, Node, Shard};
use crate::report::NodeReport;

/// The error of a query that has had no answer in time.
pub const TIMED_OUT: &str = "timed out";

/// Two running members, of which one cannot open a new link to the other.
pub(crate) struct BrokenLink<'a> {
    pub from: &'a str,
    pub to: &'a str,
    pub error: &'a str,
    /// Whether the shard's replication needs the link, and not only forwarding.
    pub replicates: bool,
}

impl BrokenLink<'_> {
    pub fn describe(&self, cluster: &Cluster) -> String {
        let (from, to) = (cluster.name(self.from), cluster.name(self.to));
        format!("{from} cannot open a new link to {to} ({})", self.error)
    }
}

/// Omits the failures that a stopped, starting or recently restarted peer explains.
pub(crate) fn broken_links<'a>(cluster: &'a Cluster, shard: &Shard) -> Vec<BrokenLink<'a>> {
    let running = |id: &str| {
        let is_member = if shard.is_durable {
            shard.has_voter(id)
        } else {
            shard.member(id).is_some()
        };
        let has_log = |it: &NodeReport| it.log(&shard.id).is_some_and(|it| !it.members.is_empty());
        let report = cluster
            .report(id)
            .filter(|it| is_member && it.condition != Condition::Stopping);
        report.filter(|it| !shard.is_durable || has_log(it))
    };
    let mut links = Vec::new();
    for report in shard.members().filter_map(|it| running(&it.id)) {
        for failure in &report.link_failures {
            if running(&failure.peer)
                .is_some_and(|it| it.usage.uptime_s > failure.age_ms.div_ceil(1000))
            {
                links.push(BrokenLink {
                    from: &report.me.id,
                    to: &failure.peer,
                    error: &failure.error,
                    replicates: !(shard.is_durable && failure.is_login),
                });
            }
        }
    }
    links
}

/// Returns whether the nodes that answer are in contact with `node`. The members of a log notice a
/// failure sooner than the cluster bus, so they decide if there are any.
pub fn is_heard_by_peers(cluster: &Cluster, node: &Node) -> bool {
    let logs = cluster.reports().flat_map(|it| &it.logs);
    let members = logs.filter(|it| !it.is_removed).flat_map(|it| &it.members);
    let mut views = members.filter(|it| it.id == node.id());
    node.peer.is_connected && views.all(|it| it.condition != Condition::Down)
}

/// Returns whether the node with this name runs, but has refused the connection at `maxclients`.
pub(crate) fn is_at_maxclients(cluster: &Cluster, name: &str) -> bool {
    let error = cluster.errors.get(name);
    error.is_some_and(|it| it.contains("max number of clients"))
}

/// Returns the shard's primary if it is too slow or has too many clients to answer, unless the
/// other nodes show that it does not serve.
pub(crate) fn overloaded_primary<'a>(cluster: &'a Cluster, shard: &Shard) -> Option<&'a Node> {
    if shard.primary.is_some() {
        return None;
    }
    let is_full = |id: &str| is_at_maxclients(cluster, cluster.name(id));
    let node = shard.data_members().find_map(|member| {
        let node = &cluster.nodes[&member.id];
        let is_slow = member.condition == Condition::Ready
            && cluster
                .errors
                .get(&node.name)
                .is_some_and(|it| it == TIMED_OUT);
        let leads = || node.peer.is_primary && is_heard_by_peers(cluster, node);
        ((is_slow || is_full(&member.id)) && leads()).then_some(node)
    })?;
    let others = shard.voters().filter(|it| it.id != node.id());
    let followers = others.filter(|it| cluster.is_ready_voter(shard, &it.id) || is_full(&it.id));
    (followers.count() >= shard.voters().count() / 2).then_some(node)
}
