//! Establishes the links that forward client commands to a primary and carry its replies back. The
//! protocol on these links belongs to the executor ([`holdfast_executor::forwarding`]).

#[cfg(not(madsim))]
mod connect;
#[cfg(madsim)]
mod simulated;

#[cfg(not(madsim))]
pub use connect::{Ends, Made};

use crate::bus::NodeLinks;
use holdfast_executor::config::Config;
use holdfast_executor::forwarding::{LinkId, ShardView};
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::{SetLogsView, SetShardView};
use holdfast_ids::NodeId;
use holdfast_raft_log::{Dialing, Group, RaftServer, Transport};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

/// The Raft group through which this node connects to the other nodes of a durable server (a single
/// shard outside a cluster).
#[derive(Clone, Default)]
struct SharedGroup(Arc<Mutex<Option<Group>>>);

impl SharedGroup {
    fn get(&self) -> Option<Group> {
        let group = self.0.lock();
        group.unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Where the addresses of other nodes come from.
#[derive(Clone)]
pub(crate) enum Addresses {
    Bus(NodeLinks),
    /// A proxy, which opens its links with this function.
    Proxy(Arc<dyn Fn(RaftServer, NodeId) -> Dialing + Send + Sync>),
}

/// Opens connections to other nodes.
#[derive(Clone)]
struct Nodes {
    group: SharedGroup,
    server: RaftServer,
    links: Addresses,
}

impl Nodes {
    fn new(server: RaftServer, links: Addresses) -> Nodes {
        Nodes {
            group: SharedGroup::default(),
            server,
            links,
        }
    }

    /// Gives the executor callbacks for reading the status of this node's Raft groups.
    async fn show_shard(&self, executor: &ExecutorHandle) {
        let group = self.group.clone();
        let view = ShardView::new(move || group.get().as_ref().map(Group::status));
        // Fails only if the executor has exited.
        let _ = executor.run_now(SetShardView(view)).await;
        let server = self.server.clone();
        let logs = move || server.groups().iter().map(Group::status).collect();
        let _ = executor.run_now(SetLogsView(Box::new(logs))).await;
    }

    async fn connect(&self, link: LinkId, node: NodeId) -> io::Result<Transport> {
        let links = match &self.links {
            Addresses::Bus(links) => links,
            Addresses::Proxy(dial) => return dial(self.server.clone(), node).await,
        };
        if link.is_for_reads() {
            let groups = self.server.groups();
            let group = groups.iter().find(|it| it.has_member(node));
            let group = group.ok_or(io::ErrorKind::NotConnected)?;
            return group.connect_for_reads(node).await;
        }
        if link.is_for_asking() {
            return self.server.connect(RaftServer::CLUSTER, node).await;
        }
        let is_plain =
            || io::Error::new(io::ErrorKind::Unsupported, "it is not in a durable shard");
        if let Some(group) = self.group.get() {
            return group.connect(node).await;
        }
        let shard = links.shard_of(&node).ok_or_else(is_plain)?;
        self.server.connect(shard, node).await
    }
}

pub struct Forwarding {
    nodes: Nodes,
}

impl Forwarding {
    /// Configures which incoming links are accepted:
    ///
    /// - Links that forward client commands to a primary are always accepted outside a cluster. In
    ///   a cluster they require `cluster-pass-on`.
    /// - Links for commands that query several nodes at once are always accepted in a cluster.
    pub fn on_config(&self, config: &Config) {
        let takes = !config.yes("cluster-enabled") || config.forwards_commands();
        self.nodes.server.take_clients(takes);
        if config.yes("cluster-enabled") {
            self.nodes.server.take_cluster();
        }
    }

    /// Updates the Raft group through which other nodes are reached.
    pub fn on_group(&self, group: Option<&Group>) {
        let shared = self.nodes.group.0.lock();
        *shared.unwrap_or_else(PoisonError::into_inner) = group.cloned();
    }
}
