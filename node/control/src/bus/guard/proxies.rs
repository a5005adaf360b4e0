//! Accepts the tunnels through which proxies log in. A proxy is not a node: it gets no ticket, and
//! cannot use the bus.

use super::Guard;
use holdfast_executor::executor::Executor;
use holdfast_executor::forwarding::Gate;
use holdfast_ids::NodeId;
use holdfast_raft_log::node_channel::{Claim, IncomingCall, Key, Keyring, Proof, Service};
use std::io;
use std::net::SocketAddr;

/// The passwords of the users that may run a proxy.
struct ProxyKeys(NodeId, Gate);

impl Keyring for ProxyKeys {
    fn me(&self) -> NodeId {
        self.0
    }

    fn keys(&self, _peer: NodeId, claim: &Claim) -> Vec<Key> {
        match claim {
            Claim::Password(user) => self.1.proxy_passwords(user),
            Claim::Ticket | Claim::Shard(_) => Vec::new(),
        }
    }

    fn proofs(&self, _peer: NodeId) -> Vec<Proof> {
        Vec::new()
    }
}

impl Guard {
    /// Authenticates a proxy, and hands it to the executor as a client.
    pub(in crate::bus) async fn serve_proxy(
        &self,
        call: IncomingCall,
        from: SocketAddr,
    ) -> io::Result<()> {
        // The proxy's user may have been created a moment ago.
        let gate = self.node.executor.read_now(Executor::gate).await;
        let keys = ProxyKeys(self.me(), gate.map_err(io::Error::other)?);
        let channel = call.answer(&keys).await.map_err(io::Error::other)?;
        match channel.service {
            Service::Commands => self.serve_tunnel(channel.stream, from).await,
            Service::Tickets | Service::Bus => Err(io::Error::other("a proxy is not a node")),
        }
    }
}
