//! Keeps slots away from nodes at which the cluster's clients could not log in.
//!
//! A new node receives the replicated users when it joins, so only the others are checked. The
//! result is therefore known before the first step.

use crate::cluster::{Cluster, Node};
use crate::differences::USER_PREFIX;
use crate::{Shape, Step};

/// Checks that `node` has the unreplicated users of the primaries with slots, each with the same
/// rules as on one of them.
pub(super) fn check(shape: &Shape, cluster: &Cluster, node: &Node) -> Result<(), String> {
    let report = node.report.as_ref().filter(|it| !it.settings.is_empty());
    let Some(report) = report.filter(|it| !shape.force && !it.me.is_witness) else {
        return Ok(());
    };
    let owners = cluster.shards.iter().filter(|it| !it.slots.is_empty());
    let primaries = owners.filter_map(|it| cluster.primary(it)?.report.as_ref());
    let primaries: Vec<_> = primaries.collect();
    let mut users = primaries.iter().flat_map(|it| &it.local_users);
    let missing = users.find(|user| {
        let key = format!("{USER_PREFIX}{user}");
        let rules = report.settings.get(&key);
        // The default user's passwords differ during a rotation.
        let is_same =
            *user == "default" || primaries.iter().any(|it| it.settings.get(&key) == rules);
        rules.is_none() || !is_same
    });
    match missing.map(|user| user.escape_debug()) {
        Some(user) => Err(format!(
            "{} lacks the user '{user}' or has other rules for it. To replicate the user, send \
             'ACL SETUSER {user}' to an existing primary. Or correct the node's file, or pass \
             --force",
            node.name
        )),
        None => Ok(()),
    }
}

/// Checks the users of the nodes that `steps` add to shards. The planner itself does not, so that a
/// missing user cannot hold up an unattended repair.
///
/// # Errors
/// Names a missing user.
pub fn check_joining_users(shape: &Shape, cluster: &Cluster, steps: &[Step]) -> Result<(), String> {
    steps.iter().try_for_each(|step| match step {
        Step::Join { node, .. } => check(shape, cluster, &cluster.nodes[node]),
        _ => Ok(()),
    })
}
