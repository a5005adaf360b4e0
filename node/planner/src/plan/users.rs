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
    let primaries = owners.filter_map(|it| cluster.primary(it));
    let primaries: Vec<_> = primaries
        .filter_map(|it| Some((&it.name, it.report.as_ref()?)))
        .collect();
    for (primary, own) in &primaries {
        for user in &own.local_users {
            let key = format!("{USER_PREFIX}{user}");
            let fault = match report.settings.get(&key) {
                None => "lacks",
                // The default user's passwords differ during a rotation.
                Some(_) if user == "default" => continue,
                rules if primaries.iter().any(|it| it.1.settings.get(&key) == rules) => continue,
                Some(_) => "has other rules for",
            };
            let user = user.escape_debug();
            return Err(format!(
                "{} {fault} the user '{user}'. Correct its file, replicate the user by sending \
                 'ACL SETUSER {user}' to {primary} only, or pass --force",
                node.name
            ));
        }
    }
    Ok(())
}

/// Checks the users of the nodes that `steps` add to shards or promote. The planner itself does
/// not, so that a missing user cannot hold up an unattended repair.
///
/// # Errors
/// Names a missing user.
pub fn check_joining_users(shape: &Shape, cluster: &Cluster, steps: &[Step]) -> Result<(), String> {
    steps.iter().try_for_each(|step| match step {
        Step::Join { node, .. } => check(shape, cluster, &cluster.nodes[node]),
        // A rolling restart may be meant to change the users.
        Step::Promote { node, .. } if shape.restarts.is_empty() => {
            check(shape, cluster, &cluster.nodes[node])
        }
        // The new node of a durable server is started with the new list.
        Step::SetNodeList { list, .. } => (cluster.nodes.values())
            .filter(|node| {
                node.report
                    .as_ref()
                    .is_some_and(|it| it.durable_nodes == *list)
            })
            .try_for_each(|node| check(shape, cluster, node)),
        _ => Ok(()),
    })
}
