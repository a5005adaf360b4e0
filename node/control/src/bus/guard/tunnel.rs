//! Carries a client connection to another node through its cluster port, so that both ends are
//! authenticated and `AUTH` is encrypted. The receiver treats it like any other client.

use super::{Guard, lock};
use crate::bus::reset_on_close;
use holdfast_ids::NodeId;
use holdfast_net::tls::peer::set_low_latency;
use holdfast_net::tls::{Link, Tls};
use holdfast_raft_log::node_channel::{Keyring, NodeChannel, NodeFailure, Service};
use holdfast_raft_log::{Links, Place, Transport};
use std::time::Duration;
use tokio::time::timeout;

/// Size of the buffer for each direction.
#[cfg(not(madsim))]
const RELAY_BYTES: usize = 64 << 10;

impl Guard {
    /// Opens a tunnel to `node`. Returns `None` if the node must be reached on its client port,
    /// which is never the case while the bus is closed.
    ///
    /// # Errors
    /// Returns a user-facing message.
    pub async fn tunnel(
        &self,
        node: NodeId,
        tls: &Tls,
        limit: Duration,
    ) -> Result<Option<Transport>, String> {
        let is_known = match node == self.me() {
            true => lock(&self.state).has_tickets(),
            false => self.has_ticket(node),
        };
        if !is_known && !self.is_closed() {
            return Ok(None);
        }
        let mut failure = "its address is unknown".to_owned();
        for place in self.node.links.places(&node) {
            failure = match timeout(limit, self.dial_tunnel(&place, tls)).await {
                Ok(Ok(channel)) if channel.peer == node => return Ok(Some(channel.stream)),
                Ok(Ok(_)) => "another node has its address".into(),
                // The node has been rolled back.
                Ok(Err(NodeFailure::Unsupported))
                    if !self.node.finalized.reaches_1_0() && !self.is_closed() =>
                {
                    return Ok(None);
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out".into(),
            };
        }
        Err(failure)
    }

    async fn dial_tunnel(&self, place: &Place, tls: &Tls) -> Result<NodeChannel, NodeFailure> {
        let stream = tls.reach(&place.host, place.port).await?;
        set_low_latency(&stream);
        reset_on_close(&stream);
        let stream = tls.connect(Link::Cluster, stream).await?;
        self.call(stream.into(), Service::Commands).await
    }

    /// Hands the executor a client, and relays its traffic until either side closes.
    #[cfg(not(madsim))]
    pub(in crate::bus) async fn serve_tunnel(
        &self,
        mut stream: Transport,
        peer: std::net::SocketAddr,
    ) -> std::io::Result<()> {
        use holdfast_executor::mailbox::ToExecutor;
        let (mut ours, theirs) = tokio::net::UnixStream::pair()?;
        let client = ToExecutor::Client(theirs.into_std()?, peer);
        let sent = self.node.executor.send(client).await;
        sent.map_err(std::io::Error::other)?;
        tokio::spawn(async move {
            let (a, b, size) = (&mut stream, &mut ours, RELAY_BYTES);
            // Both ends notice a failure, because their connections close.
            let _ = tokio::io::copy_bidirectional_with_sizes(a, b, size, size).await;
        });
        Ok(())
    }
}
