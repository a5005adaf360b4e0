//! The parts of `holdfast local-server` that differ from `local-cluster`: the nodes form the server
//! automatically, and clients see a standalone server.

use std::io::Write;

use super::node::connect;
use super::plan::{NodePlan, SENTINEL_PORT_OFFSET};
use super::primary::Primary;
use super::view::Role;
use super::{LocalCluster, form};
use crate::common::formation::{Failure, Part};
use crate::common::process::Process;
use holdfast_client::ClientError;

/// Queries a node's current role. A witness is not queried, since its role is fixed.
fn role_of(node: &NodePlan) -> Result<Role, ClientError> {
    if node.part == Part::Witness {
        return Ok(Role::Witness);
    }
    let info = connect(node)?.info("replication")?;
    Ok(match info.get("role") {
        Some("master") => Role::Primary,
        _ => Role::Replica,
    })
}

/// Returns why the server is not ready yet, or `None` if it is. `nodes` must list all nodes.
fn lack(nodes: &[NodePlan]) -> Result<Option<String>, ClientError> {
    let voters = nodes.len() as u64;
    let mut has = 0;
    for node in nodes.iter().filter(|node| node.part != Part::Witness) {
        if role_of(node)? != Role::Primary {
            continue;
        }
        let mut client = connect(node)?;
        has = client
            .info("durability")?
            .number("durability_voters")
            .unwrap_or(0);
        // A key command succeeds only once the node is serving as the primary.
        if has == voters && client.query(&["EXISTS", "k"]).is_ok() {
            return Ok(None);
        }
    }
    Ok(Some(format!("{has} of {voters} nodes are members")))
}

/// Waits until all nodes are members. If the server was formed by an earlier run, a missing node is
/// reported but is not an error.
pub fn come_up(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let nodes: Vec<NodePlan> = cluster.places.iter().map(|it| it.plan.clone()).collect();
    let lacks = || Ok(lack(&nodes).unwrap_or_else(|error| Some(error.to_string())));
    match form::wait_for(cluster, form::STEP_MAX, "the server to be complete", lacks) {
        Err(Failure::Said(lack) | Failure::Ended(lack)) if cluster.formed => {
            let text = format!("the nodes keep running, but are not fully healthy: {lack}");
            cluster.progress.step(&text);
        }
        other => {
            other?;
            cluster.progress.step("ready");
        }
    }
    Ok(())
}

/// Prints how to use the server. Returns the primary that was shown to the user, if there is one.
pub fn announce(cluster: &LocalCluster) -> Option<Primary> {
    let roles: Vec<(&NodePlan, u32, Role)> = cluster
        .places
        .iter()
        .map(|place| {
            let pid = place.process.as_ref().map_or(0, Process::pid);
            // An unreachable node will be restarted and rejoin as a replica.
            let role = role_of(&place.plan).unwrap_or(Role::Replica);
            (&place.plan, pid, role)
        })
        .collect();
    let is_primary = |(_, _, role): &&(&NodePlan, u32, Role)| *role == Role::Primary;
    let primary = roles.iter().find(is_primary);
    let port = primary.map_or(cluster.shape.port, |(node, ..)| node.port);
    let kill = primary.map_or(String::new(), |(_, pid, _)| {
        format!("  test     kill -9 {pid}      kills the primary; the others take over\n")
    });
    let nodes = roles
        .iter()
        .map(|(node, _, role)| format!("{} {}", role.as_str(), node.port));
    let page = cluster.page_line();
    let sentinel = cluster.shape.port + SENTINEL_PORT_OFFSET;
    cluster.progress.line(&format!(
        "\n  nodes    {}\n  \
         connect  valkey-cli -p {port}      any Valkey or Redis client: redis://127.0.0.1:{port}\n           \
         Each node's address works. By Sentinel: 127.0.0.1:{sentinel}, name mymaster\n  \
         look     valkey-cli -p {port} info replication      valkey-cli -p {port} info durability\n\
         {page}{kill}  stop     Ctrl-C; the same command brings it back with its data\n",
        nodes.collect::<Vec<_>>().join("   ")
    ));
    if cluster.json {
        let nodes = roles.iter().map(|(node, pid, role)| {
            let (role, port) = (role.as_str(), node.port);
            format!(r#"{{"role":"{role}","port":{port},"pid":{pid}}}"#)
        });
        let nodes = nodes.collect::<Vec<_>>().join(",");
        let mut out = std::io::stdout().lock();
        let line = format!(r#"{{"address":"127.0.0.1:{port}","nodes":[{nodes}]}}"#);
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
    primary.map(|(node, pid, _)| (node.port, *pid))
}
