//! Asks other members for advice on a snapshot. Safety never depends on their answers.

use std::time::Duration;

use futures_util::future::join_all;
use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft::raft_service_client::RaftServiceClient;
use holdfast_proto::raft::{SnapshotAdvice, SnapshotQuery};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::group::Core;
use crate::net::Callee;
use crate::types::Role;

const TIMEOUT: Duration = Duration::from_secs(1);

pub struct Peer {
    pub id: MemberId,
    pub name: NodeId,
    pub client: RaftServiceClient<Channel>,
}

impl Peer {
    /// Returns the other members with this role. Each is connected on first use.
    pub fn all(core: &Core, role: Role) -> Vec<Peer> {
        let members = core.stored_membership();
        let members = members.membership().nodes();
        let others = members.filter(|(id, it)| **id != core.config.me && it.role == role);
        let peers = others.filter_map(|(&id, member)| {
            let name = member.name;
            let client = core.context.client(Callee { name, id: Some(id) }).ok()?;
            Some(Peer { id, name, client })
        });
        peers.collect()
    }

    /// A member that does not answer counts as having neither the turn nor free space.
    pub async fn ask(&mut self, core: &Core) -> SnapshotAdvice {
        let call = self.client.plan_snapshot(SnapshotQuery {
            route: Some(core.context.route(Some(&self.id))),
            snapshot_bytes: core.snapshots.current().map_or(0, |it| it.total_bytes()),
        });
        match timeout(TIMEOUT, call).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(_)) | Err(_) => SnapshotAdvice::default(),
        }
    }
}

pub async fn ask_all(core: &Core, peers: &mut [Peer]) -> Vec<SnapshotAdvice> {
    join_all(peers.iter_mut().map(|peer| peer.ask(core))).await
}
