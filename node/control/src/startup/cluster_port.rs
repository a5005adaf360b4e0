//! Starts serving the connections on the cluster port that need authentication.

use crate::event_loop::Control;
use crate::membership::NodeLinks;
use holdfast_raft_log::RaftServer;
use std::io;

impl Control {
    pub(super) async fn serve_cluster_port(
        &mut self,
        server: &RaftServer,
        _links: &NodeLinks,
    ) -> io::Result<()> {
        if let Some(host) = &self.host {
            host.node.serve_shards(server.clone());
        }
        Ok(())
    }
}
