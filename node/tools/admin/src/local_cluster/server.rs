//! The output of `holdfast local-server`, whose clients see a standalone server.

use super::LocalCluster;
use super::plan::{Part, SENTINEL_PORT_OFFSET};
use super::primary::Primary;
use holdfast_planner::Cluster;

impl LocalCluster {
    /// Returns the node that serves as the primary.
    pub(super) fn primary(&self, cluster: &Cluster) -> Option<Primary> {
        let primary = cluster.shards.iter().find_map(|it| cluster.primary(it))?;
        let node = self
            .nodes
            .iter()
            .find(|it| it.plan.address() == primary.name)?;
        Some((node.plan.port, node.process.as_ref()?.pid()))
    }

    /// Prints how to use the server, and returns its line of JSON.
    pub(super) fn announce_server(&mut self, primary: Option<Primary>) -> String {
        let port = primary.map_or(self.shape.port, |(port, _)| port);
        let kill = primary.map_or(String::new(), |(_, pid)| {
            format!("  test     kill -9 {pid}      kills the primary; the others take over\n")
        });
        let (mut nodes, mut objects) = (Vec::new(), Vec::new());
        for node in &self.nodes {
            let (port, pid) = (node.plan.port, node.pid());
            // An unreachable node will be restarted and rejoin as a replica.
            let role = node.role(primary == Some((port, pid))).as_str();
            let is_unknown = primary.is_none() && node.plan.part != Part::Witness;
            nodes.push(format!("{} {port}", if is_unknown { "data" } else { role }));
            objects.push(format!(r#"{{"role":"{role}","port":{port},"pid":{pid}}}"#));
        }
        let (nodes, objects, page) = (nodes.join("   "), objects.join(","), self.page_line());
        let sentinel = self.shape.port + SENTINEL_PORT_OFFSET;
        self.screen.line(&format!(
            "\n  nodes    {nodes}\n  \
             connect  valkey-cli -p {port}      any Valkey or Redis client: redis://127.0.0.1:{port}\n           \
             Each node's address works. By Sentinel: 127.0.0.1:{sentinel}, name mymaster\n  \
             look     valkey-cli -p {port} info replication      valkey-cli -p {port} info durability\n\
             {page}{kill}  stop     Ctrl-C; the same command brings it back with its data\n"
        ));
        format!(r#"{{"address":"127.0.0.1:{port}","nodes":[{objects}]}}"#)
    }
}
