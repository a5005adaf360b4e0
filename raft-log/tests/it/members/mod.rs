//! Integration tests of membership: members that lose their logs, are removed while offline, or run
//! twice. This file holds the shared helpers.

mod clients;
mod copies;
mod handover;
mod joining;
mod removal;
mod returning;
mod votes;

use crate::common::cluster::*;
use crate::common::*;
use holdfast_ids::MemberId;
use holdfast_raft_log::{ChangeError, Role};
use tokio::task::JoinHandle;

fn ids(node: &Node) -> Vec<MemberId> {
    node.group.status().members.iter().map(|m| m.node).collect()
}

fn voters(node: &Node) -> Vec<MemberId> {
    let status = node.group.status();
    status.all_voters().map(|m| m.node).collect()
}

/// Creates a shard with `data` KB of data, and a node that is joining it. The node is loading a
/// snapshot that does not list it as a member yet, and stays blocked while `is_loading` is set.
async fn newcomer(
    cluster: &Cluster,
    data: u32,
) -> ([Node; 3], Node, JoinHandle<Result<(), ChangeError>>) {
    let shard = cluster.three(Role::Witness).await;
    let a = &shard[0];
    a.write_many(data, 1000).await;
    a.group.request_snapshot();
    // Wait for this snapshot, which must not list the new node. Compaction alone could be due to an
    // earlier one.
    until("a's log is cut, and no snapshot is due", LONG, || {
        let status = a.group.status();
        status.snapshot == status.appended && status.purged.is_some() && status.log_bytes < 64 << 10
    })
    .await;
    let d = cluster.start(3, Role::Data).await;
    d.list.lock().unwrap().is_loading = true;
    let group = d.group.clone();
    let joining = tokio::spawn(async move { group.join(&[name(0)]).await });
    until("d loads a snapshot", LONG, || {
        ids(&d) == [id(0), id(1), id(2)]
    })
    .await;
    (shard, d, joining)
}
