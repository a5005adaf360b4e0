//! Starts serving the connections on the cluster port that need authentication.

use crate::bus::guard::{Guard, GuardParts};
use crate::event_loop::Control;
use crate::membership::NodeLinks;
use holdfast_raft_log::RaftServer;
use std::io;

impl Control {
    pub(super) async fn serve_cluster_port(
        &mut self,
        server: &RaftServer,
        links: &NodeLinks,
    ) -> io::Result<()> {
        let Some(host) = &mut self.host else {
            return Ok(());
        };
        if self.settings.quorum {
            self.sockets.set_links(links.clone());
        }
        let mut guard = None;
        // Plain nodes behave like Valkey, and simulated connections are not authenticated.
        if self.settings.quorum && !cfg!(madsim) {
            let parts = GuardParts {
                links: links.clone(),
                server: server.clone(),
                executor: self.executor.clone(),
                finalized: self.finalized.clone(),
            };
            let (disk, dir) = (self.disk.clone(), self.settings.raft_dir.clone());
            let started = Guard::start(parts, &host.node.bus, disk, dir).await?;
            links.set_guard(started.clone());
            if let Some(sentinel) = &self.server.sentinel {
                sentinel.set_guard(started.clone());
            }
            guard = Some(started);
        }
        host.node.serve_nodes(server.clone(), guard);
        Ok(())
    }
}
