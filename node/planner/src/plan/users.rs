//! Keeps slots away from nodes at which the cluster's clients could not log in.
//!
//! A new node receives the replicated users when it joins, so only the others are checked. The
//! result is therefore known before the first step.

use crate::cluster::{Cluster, Node};
use crate::differences::USER_PREFIX;
use crate::{Shape, Step};
use std::fmt;

/// An unreplicated user of `primary` that `node` lacks, or has with other rules.
pub(super) struct Mismatch<'a> {
    node: &'a str,
    primary: &'a str,
    user: &'a str,
    pub is_missing: bool,
}

impl fmt::Display for Mismatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match self.is_missing {
            true => "lacks",
            false => "has other rules for",
        };
        let (node, user) = (self.node, self.user.escape_debug());
        write!(f, "{node} {fault} the user '{user}'")
    }
}

impl Mismatch<'_> {
    pub fn with_remedy(&self) -> String {
        let (user, primary) = (self.user.escape_debug(), self.primary);
        format!(
            "{self}. Define it there as on {primary}, replicate it by sending 'ACL SETUSER {user}' \
             to {primary} only (once it has joined), or pass --force"
        )
    }
}

/// Compares `node` with the unreplicated users of `primaries`. It must have each of them, with the
/// same rules as on one of the primaries.
pub(super) fn mismatches<'a>(node: &'a Node, primaries: &[&'a Node]) -> Vec<Mismatch<'a>> {
    let report = node.report.as_ref();
    let Some(report) = report.filter(|it| !it.settings.is_empty() && !it.me.is_witness) else {
        return Vec::new();
    };
    let primaries: Vec<_> = primaries
        .iter()
        .filter_map(|it| Some((&it.name, it.report.as_ref()?)))
        .collect();
    let mut found = Vec::new();
    for (primary, own) in &primaries {
        for user in &own.local_users {
            let key = format!("{USER_PREFIX}{user}");
            let is_missing = match report.settings.get(&key) {
                None => true,
                // The default user's passwords differ during a rotation.
                Some(_) if user == "default" => continue,
                rules if primaries.iter().any(|it| it.1.settings.get(&key) == rules) => continue,
                Some(_) => false,
            };
            found.push(Mismatch {
                node: &node.name,
                primary,
                user,
                is_missing,
            });
        }
    }
    found
}

/// Predicts that a node does not publish its own users when it joins a cluster that has slots.
/// Until it knows an owner, it reports them as replicated, because it might found a cluster.
pub(super) fn keep_local(cluster: &mut Cluster, id: &str) {
    let owner = cluster.owners().find_map(|it| cluster.primary_report(it));
    let (Some(owner), Some(report)) = (owner, cluster.report(id)) else {
        return;
    };
    if report.peers.iter().any(|it| !it.slots.is_empty()) || !report.me.slots.is_empty() {
        return;
    }
    let own = (report.settings.keys())
        .filter(|key| !owner.settings.contains_key(*key))
        .filter_map(|key| key.strip_prefix(USER_PREFIX))
        .filter(|user| !report.local_users.iter().any(|it| it == user));
    let own = Vec::from_iter(own.map(str::to_owned));
    if let Some(report) = cluster.nodes.get_mut(id).and_then(|it| it.report.as_mut()) {
        report.local_users.extend(own);
    }
}

/// Checks `node` against the users of the primaries with slots.
pub(super) fn check(shape: &Shape, cluster: &Cluster, node: &Node) -> Result<(), String> {
    let primaries = Vec::from_iter(cluster.owners().filter_map(|it| cluster.primary(it)));
    match mismatches(node, &primaries).first() {
        Some(mismatch) if !shape.force => Err(mismatch.with_remedy()),
        _ => Ok(()),
    }
}

/// Checks the users of the nodes that `steps` add to shards or promote. The planner itself does
/// not, so that a missing user cannot hold up an unattended repair.
///
/// # Errors
/// Names a missing user.
pub fn check_joining_users(shape: &Shape, cluster: &Cluster, steps: &[Step]) -> Result<(), String> {
    steps.iter().try_for_each(|step| match step {
        Step::Join { node, .. } => check(shape, cluster, &cluster.nodes[node]),
        // A rolling restart checks each successor after it has restarted.
        Step::Promote { node, .. } if shape.restarts.is_empty() => {
            check(shape, cluster, &cluster.nodes[node])
        }
        // The new node of a durable server is started with the new list.
        Step::SetNodeList { list, .. } => cluster
            .running()
            .filter(|node| node.reports(|it| it.durable_nodes == *list))
            .try_for_each(|node| check(shape, cluster, node)),
        _ => Ok(()),
    })
}
