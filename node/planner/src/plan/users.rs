//! Keeps slots away from nodes at which the cluster's clients could not log in.
//!
//! A new node receives the replicated users when it joins, so only the others are checked. The
//! result is therefore known before the first step.

use crate::cluster::{Cluster, Node};
use crate::differences::USER_PREFIX;
use crate::{Shape, Step};

/// Checks that `node` has each user that is local to every data node with slots.
pub(super) fn check(shape: &Shape, cluster: &Cluster, node: &Node) -> Result<(), String> {
    let report = node.report.as_ref().filter(|it| !it.settings.is_empty());
    let Some(report) = report.filter(|it| !shape.force && !it.me.is_witness) else {
        return Ok(());
    };
    let owners = cluster.shards.iter().filter(|it| !it.slots.is_empty());
    let members = owners.flat_map(|it| it.data_members());
    let reports = members.filter_map(|it| cluster.report(&it.id));
    let lists: Vec<_> = reports.map(|it| &it.local_users).collect();
    let missing = lists.iter().take(1).copied().flatten().find(|user| {
        !report
            .settings
            .contains_key(&format!("{USER_PREFIX}{user}"))
            && lists.iter().all(|it| it.contains(user))
    });
    match missing.map(|user| user.escape_debug()) {
        Some(user) => Err(format!(
            "{} lacks the user '{user}', which is not replicated. Add it there, send \
             'ACL SETUSER {user}' to a primary to replicate it, or pass --force",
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
