//! `CLUSTER REPLICATE ALL`: makes a witness join every durable shard that owns slots.

use super::changes::INTRODUCTION_MS;
use super::command::{Then, error, refusal};
use super::{ClusterCtl, Completed, Outcome, ShardControl, ShardError, ShardRequest, Token};
use holdfast_cluster_bus::{Bus, NodeView, Now};
use holdfast_ids::SLOTS;
use holdfast_resp::write;
use std::collections::BTreeSet;

/// Error text: there is no shard to join.
const KNOWS_NONE: &str = "This witness does not know any durable shard with slots. Connect it to \
     a cluster node with CLUSTER MEET";

/// A pending `REPLICATE ALL` command.
#[derive(Debug)]
pub(super) struct Everywhere {
    token: Token,
    /// Deadline for discovering shards. After it, the command proceeds with those that are known.
    until_ms: u64,
    /// The outstanding join requests. Empty until they are submitted.
    asked: BTreeSet<Token>,
    /// The first error from a shard that did not admit this node.
    first_error: Option<ShardError>,
}

/// Returns the other primaries that own slots.
fn owners(bus: &Bus) -> impl Iterator<Item = NodeView> {
    let nodes = bus.nodes().into_iter();
    nodes.filter(|node| !node.slots.is_empty() && !node.replica && !node.myself)
}

/// Returns whether every slot has an owner that has reported whether it is durable. This is false
/// right after a `MEET`.
fn knows_all(bus: &Bus) -> bool {
    let slots: usize = owners(bus).map(|node| node.slots.len()).sum();
    slots == usize::from(SLOTS) && owners(bus).all(|node| bus.has_log(&node.id).is_some())
}

impl ClusterCtl {
    pub(super) fn replicate_all(&mut self, now: Now) -> Outcome {
        let token = self.new_token();
        self.everywhere.push(Everywhere {
            token,
            until_ms: now.mono_ms + INTRODUCTION_MS,
            asked: BTreeSet::new(),
            first_error: None,
        });
        Outcome::Pending(token)
    }

    /// Submits the join requests of each pending `REPLICATE ALL`, once the shards are known.
    pub(super) fn join_everywhere(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        now: Now,
    ) -> Vec<Completed> {
        let mut completed = Vec::new();
        for mut it in std::mem::take(&mut self.everywhere) {
            if it.asked.is_empty() && !knows_all(bus) && now.mono_ms < it.until_ms {
                // Ping now, since regular gossip could take many seconds.
                for node in bus.nodes().iter().filter(|node| !node.myself) {
                    bus.ping(&node.id, now);
                }
            } else if it.asked.is_empty() {
                for node in owners(bus).filter(|node| node.quorum) {
                    let (token, shard_id) = (self.new_token(), node.shard);
                    let request = ShardRequest::Join {
                        shard: shard_id,
                        primary: node.id,
                    };
                    match shard.request(token, request) {
                        Ok(()) => {
                            self.pending.insert(token, Then::Everywhere(it.token));
                            it.asked.insert(token);
                        }
                        Err(refused) => it.first_error = it.first_error.or(Some(refused)),
                    }
                }
                if it.asked.is_empty() {
                    let mut reply = Vec::new();
                    match &it.first_error {
                        Some(refused) => refusal(refused, &mut reply),
                        None => error(&mut reply, KNOWS_NONE),
                    }
                    completed.push(Completed {
                        token: it.token,
                        reply,
                    });
                    continue;
                }
            }
            self.everywhere.push(it);
        }
        completed
    }

    /// Records one shard's response. The last response completes the command identified by `whole`.
    pub(super) fn joined_one(
        &mut self,
        (token, whole): (Token, Token),
        result: Result<(), ShardError>,
    ) -> Option<Completed> {
        let at = self.everywhere.iter().position(|it| it.token == whole)?;
        let it = &mut self.everywhere[at];
        it.asked.remove(&token);
        it.first_error = it.first_error.take().or(result.err());
        if !it.asked.is_empty() {
            return None;
        }
        let mut reply = Vec::new();
        match self.everywhere.remove(at).first_error {
            Some(refused) => refusal(&refused, &mut reply),
            None => write::ok(&mut reply),
        }
        Some(Completed {
            token: whole,
            reply,
        })
    }
}
