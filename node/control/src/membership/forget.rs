//! `CLUSTER FORGET`: removes the node from every shard that has it as a member, whichever node
//! received the command.
//!
//! The bus gossips that a node is forgotten, but a shard never changes its membership based on
//! gossip. The node that received the command therefore sends this request to the other shards,
//! authenticating with the password as an operator would:
//!
//! ```text
//! CLUSTER SYNCSLOTS FORGET <node>      +OK
//! ```
//!
//! A shard that gets this request only removes a member that has failed. A briefly unreachable
//! member will return with its data, which may be the only other copy. The shard decides from its
//! own view, since the requesting node may be partitioned.

use super::forming;
use super::min_voters;
use crate::cluster::{ShardError, Token};
use crate::event_loop::Control;
use crate::event_loop::messages::reply;
use crate::migration::directory::{Directory, Peer};
use crate::migration::peer::{Credentials, call_shard};
use crate::requests::has_failed;
use crate::requests::quorum::{self, Completion};
use bytes::Bytes;
use holdfast_executor::mailbox::DeferredToken;
use holdfast_ids::{NodeId, ShardId};
use holdfast_raft_log::Group;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tracing::warn;

/// The error returned by older versions, which do not support the request.
const UNKNOWN: &str = "syntax error";
/// The error returned by a shard that does not consider the node failed.
const NOT_FAILED: &str = "wait until CLUSTER NODES shows it as 'fail'";

/// How much later than the requesting node a shard may learn that a node has failed.
const FAILURE_GOSSIP_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry interval within `FAILURE_GOSSIP_TIMEOUT`.
const FAILURE_GOSSIP_POLL: Duration = Duration::from_millis(100);

/// Parses `CLUSTER SYNCSLOTS FORGET <node>` and returns the node to remove.
pub(crate) fn asked(argv: &[Bytes]) -> Option<NodeId> {
    let [cluster, syncslots, forget, node] = argv else {
        return None;
    };
    let words = [
        (cluster, "cluster"),
        (syncslots, "syncslots"),
        (forget, "forget"),
    ];
    let is_it = words
        .iter()
        .all(|(arg, word)| arg.eq_ignore_ascii_case(word.as_bytes()));
    NodeId::parse(node).filter(|_| is_it)
}

impl Control {
    /// Removes a node from all shards, for an operator's `CLUSTER FORGET`.
    pub(crate) fn forget(&mut self, token: Token, node: NodeId) {
        let groups = self.groups_to_leave(&node);
        let others = match groups {
            Ok(_) => self.other_shards_of(&node).into_iter(),
            Err(_) => BTreeMap::new().into_iter(),
        };
        let begin = |(shard, peers): (ShardId, Vec<Peer>)| {
            let credentials = self.settings.credentials.clone();
            tokio::spawn(async move { ask(shard, &peers, &credentials, node).await })
        };
        // Send the requests concurrently, since each may take seconds.
        let asked: Vec<_> = others.map(begin).collect();
        let completed = self.requests.completed.clone();
        tokio::spawn(async move {
            let mut result = remove_from(groups, node).await;
            for shard in asked {
                result = result.and(shard.await.unwrap_or(Ok(())));
            }
            // The receiver is gone if the control loop has exited.
            let _ = completed.send(Completion::plain(token, result)).await;
        });
    }

    /// Removes a failed node from this node's shards only, on behalf of the node that received
    /// `CLUSTER FORGET`.
    pub(crate) fn forget_for_other(&mut self, token: DeferredToken, node: NodeId) {
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        let view = bus.and_then(|bus| Some((bus, bus.node(&node)?)));
        let is_lost = view.is_some_and(|(bus, view)| has_failed(bus, &view));
        let is_member = |group: &Group| group.has_member(node);
        let groups = match is_lost || !self.groups().iter().any(is_member) {
            true => self.groups_to_leave(&node),
            false => Err(ShardError::Refused(NOT_FAILED.into())),
        };
        let executor = self.executor.clone();
        tokio::spawn(async move {
            let bytes = match remove_from(groups, node).await {
                Ok(()) => b"+OK\r\n".to_vec(),
                Err(why) => format!("-ERR {why}\r\n").into_bytes(),
            };
            reply(&executor, token, bytes);
        });
    }

    /// Returns the other durable shards that may have `node` as a member, each with its responsive
    /// nodes.
    ///
    /// A witness may be a member of any shard. A shard without responsive nodes is considered lost
    /// and is skipped.
    fn other_shards_of(&self, node: &NodeId) -> BTreeMap<ShardId, Vec<Peer>> {
        let host = self.host.as_ref().filter(|_| self.settings.cluster);
        let known = host.and_then(|host| Some((host, host.node.bus.node(node)?)));
        let Some((host, view)) = known else {
            return BTreeMap::new();
        };
        if forming::answers(&view) {
            return BTreeMap::new();
        }
        let own: Vec<ShardId> = self.groups().iter().map(Group::shard).collect();
        let bus = &host.node.bus;
        let mut shards = BTreeMap::<ShardId, Vec<Peer>>::new();
        for peer in Directory::of(bus, host.node.now()).into_peers() {
            let id = peer.node;
            let may_have = view.witness || view.shard == peer.shard;
            let is_asked = may_have && peer.has_log == Some(true) && !own.contains(&peer.shard);
            if is_asked && id != *node && bus.node(&id).as_ref().is_some_and(forming::answers) {
                shards.entry(peer.shard).or_default().push(peer);
            }
        }
        for peers in shards.values_mut() {
            peers.sort_by_key(|peer| !peer.primary);
        }
        shards
    }
}

/// Asks another shard to remove a member.
async fn ask(
    shard: ShardId,
    peers: &[Peer],
    credentials: &Credentials,
    node: NodeId,
) -> Result<(), ShardError> {
    let argv = ["CLUSTER", "SYNCSLOTS", "FORGET", &node.to_string()].map(Vec::from);
    let began = Instant::now();
    while let Err(why) = call_shard(peers, credentials, &argv).await {
        match why.strip_prefix("ERR ").unwrap_or(&why) {
            UNKNOWN => {
                warn!(
                    "Shard {shard} runs an earlier version: run CLUSTER FORGET {node} there, too"
                );
                break;
            }
            NOT_FAILED if began.elapsed() < FAILURE_GOSSIP_TIMEOUT => {
                tokio::time::sleep(FAILURE_GOSSIP_POLL).await
            }
            // The removal would leave the shard with fewer voters than `durability-min-voters`, so
            // retrying would not help.
            why if why.contains(min_voters::DIRECTIVE) => {
                return Err(ShardError::Refused(why.to_owned()));
            }
            why => {
                return Err(ShardError::Uncertain(format!(
                    "shard {shard} has not removed the node yet ({why}); run CLUSTER FORGET again"
                )));
            }
        }
    }
    Ok(())
}

async fn remove_from(
    groups: Result<Vec<Group>, ShardError>,
    node: NodeId,
) -> Result<(), ShardError> {
    let mut result = Ok(());
    for group in groups? {
        result = result.and(quorum::remove_member(group, node).await);
    }
    result
}
