//! `CLUSTER REPLICATE`, and other commands that must wait for information about another node.

use super::changes::{INTRODUCTION_MS, done, fail};
use super::command::{Aim, Introduction, Then, Unknown, error, refusal, text};
use super::{Call, ClusterCtl, Completed, Outcome, ShardControl, ShardRequest};
use holdfast_cluster_bus::{Bus, NodeView, Now};
use holdfast_ids::NodeId;
use holdfast_resp::write;

/// Error text: the node did not report its durability mode in time.
const NOT_INTRODUCED: &str = "did not report in time whether it is under 'durability quorum': try \
     again, and if the error persists, check that it is reachable";
/// Error text: a slot cannot migrate to a non-durable node.
const NO_LOG: &str = "is not under 'durability quorum', so it could not keep the slot";

/// Interval between pings to all nodes while looking for an unknown node.
const ASK_MS: u64 = 500;

fn is_no_one(no: &[u8], one: &[u8]) -> bool {
    no.eq_ignore_ascii_case(b"no") && one.eq_ignore_ascii_case(b"one")
}

impl ClusterCtl {
    pub(super) fn replicate(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        call: &Call<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let args = call.argv.get(2..).unwrap_or_default();
        let me = bus.myself();
        let quorum = shard.is_quorum();
        let name = match args {
            [no, one] if !quorum && is_no_one(no, one) => {
                bus.replicate_no_one();
                return done(reply);
            }
            [no, one] if is_no_one(no, one) && shard.follows() => {
                let why = "Use REPLICAOF NO ONE to stop a durable shard from following a primary. \
                     It keeps the data until FLUSHALL";
                return fail(reply, why);
            }
            [no, one] if is_no_one(no, one) => {
                if !me.replica {
                    return done(reply);
                }
                let request = ShardRequest::LeaveAndReset {
                    node: me.id,
                    shard: bus.new_shard_id(),
                };
                return self.ask(shard, request, Then::Ok, reply);
            }
            [all] if me.witness && all.eq_ignore_ascii_case(b"all") => {
                return self.replicate_all(call.now);
            }
            [name] => name,
            _ => {
                let why = "unknown subcommand or wrong number of arguments for 'replicate'. Try CLUSTER HELP.";
                return fail(reply, why);
            }
        };
        let Some(id) = NodeId::parse(name) else {
            return fail(reply, format_args!("Unknown node {}", text(name)));
        };
        let Some(node) = bus.node(&id) else {
            let token = self.new_token();
            self.unknown.push(Unknown {
                token,
                primary: id,
                keyspace_empty: call.keyspace_empty,
                ask_ms: call.now.mono_ms,
                until_ms: call.now.mono_ms + INTRODUCTION_MS,
            });
            return Outcome::Pending(token);
        };
        match replicated(bus, shard, &node, call.keyspace_empty) {
            Some(Ok(())) => done(reply),
            Some(Err(why)) => fail(reply, why),
            None => self.once_introduced(bus, shard, (&node, Aim::Join), call.now, reply),
        }
    }

    /// Resumes each pending `REPLICATE` whose target node has become known. Such commands wait
    /// because the `MEET` that adds the target to the cluster may still be in progress, on this
    /// node or another.
    fn replicate_unknown(
        &mut self,
        bus: &mut Bus,
        shard: &dyn ShardControl,
        now: Now,
    ) -> Vec<Completed> {
        let mut completed = Vec::new();
        for mut waiting in std::mem::take(&mut self.unknown) {
            let (token, primary) = (waiting.token, waiting.primary);
            let node = bus.node(&primary);
            if node.is_none() && now.mono_ms < waiting.until_ms {
                if now.mono_ms >= waiting.ask_ms {
                    waiting.ask_ms = now.mono_ms + ASK_MS;
                    // Ping every node, since the gossip in their replies may mention the target.
                    for other in bus.nodes().iter().filter(|other| !other.myself) {
                        bus.ping(&other.id, now);
                    }
                }
                self.unknown.push(waiting);
                continue;
            }
            let mut reply = Vec::new();
            match node.map(|node| replicated(bus, shard, &node, waiting.keyspace_empty)) {
                None => error(&mut reply, format_args!("Unknown node {primary}")),
                Some(Some(Ok(()))) => write::ok(&mut reply),
                Some(Some(Err(why))) => error(&mut reply, why),
                Some(None) => {
                    bus.ping(&primary, now);
                    self.introductions.push(Introduction {
                        token,
                        primary,
                        aim: Aim::Join,
                        until_ms: now.mono_ms + INTRODUCTION_MS,
                    });
                    continue;
                }
            }
            completed.push(Completed { token, reply });
        }
        completed
    }

    /// Submits the shard request that carries out `aim`. The request depends on whether `primary`
    /// is durable, which is unknown right after a `MEET` or a restart of this node. In that case
    /// the command stays pending until the primary has reported it.
    pub(super) fn once_introduced(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        (primary, aim): (&NodeView, Aim),
        now: Now,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        match introduced(bus, shard.is_leader(), primary, aim) {
            Some(Ok((request, then))) => self.ask(shard, request, then, reply),
            Some(Err(why)) => fail(reply, why),
            None => {
                // Ping now, since regular gossip could take many seconds.
                bus.ping(&primary.id, now);
                let token = self.new_token();
                self.introductions.push(Introduction {
                    token,
                    primary: primary.id,
                    aim,
                    until_ms: now.mono_ms + INTRODUCTION_MS,
                });
                Outcome::Pending(token)
            }
        }
    }

    /// Advances the commands that are waiting for other nodes.
    pub(super) fn introduce(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        now: Now,
    ) -> Vec<Completed> {
        let mut completed = self.replicate_unknown(bus, shard, now);
        for waiting in std::mem::take(&mut self.introductions) {
            let (token, primary) = (waiting.token, waiting.primary);
            let (node, leads) = (bus.node(&primary), shard.is_leader());
            let mut reply = Vec::new();
            match node.map(|node| introduced(bus, leads, &node, waiting.aim)) {
                None => error(&mut reply, format_args!("Unknown node {primary}")),
                Some(Some(Ok((request, then)))) => match shard.request(token, request) {
                    Ok(()) => {
                        self.pending.insert(token, then);
                        continue;
                    }
                    Err(refused) => refusal(&refused, &mut reply),
                },
                Some(Some(Err(why))) => error(&mut reply, why),
                Some(None) if now.mono_ms < waiting.until_ms => {
                    self.introductions.push(waiting);
                    continue;
                }
                Some(None) => {
                    let why = match bus.has_no_log(&primary) {
                        true => "is not under 'durability quorum'",
                        false => NOT_INTRODUCED,
                    };
                    error(&mut reply, format_args!("Node {primary} {why}"));
                }
            }
            completed.push(Completed { token, reply });
        }
        completed
    }
}

/// Handles `REPLICATE` with the target `node`. On a non-durable node, makes this node a replica of
/// the target and returns the result. On a durable node, only validates the command: returns an
/// error if it is refused, or `None` if the caller should submit a shard request next.
fn replicated(
    bus: &mut Bus,
    shard: &dyn ShardControl,
    node: &NodeView,
    keyspace_empty: bool,
) -> Option<Result<(), String>> {
    if !shard.is_quorum() {
        let result = bus.replicate(&node.id, keyspace_empty);
        return Some(result.map_err(|refused| refused.to_string()));
    }
    let me = bus.myself();
    let refused = |why: &str| Some(Err(why.to_owned()));
    if node.myself {
        return refused("Can't replicate myself");
    }
    if node.replica {
        return refused("I can only replicate a master, not a replica.");
    }
    if !me.witness && bus.has_no_log(&node.id) {
        return None;
    }
    // A primary must have no slots or keys, unless it is marked as failed. In that case its shard
    // has continued without it, so its slots and keys are stale, even if it was the leader.
    let counts = !me.replica && !me.witness && !me.failed;
    if counts && (!me.slots.is_empty() || !keyspace_empty) {
        return refused("To set a master the node must be empty and without assigned slots.");
    }
    if node.witness {
        return Some(Err(format!(
            "Node {} is a witness and does not lead a shard",
            node.id
        )));
    }
    None
}

/// Returns the shard request for `aim`, or why it is refused. Returns `None` if the primary has not
/// yet reported whether it is durable.
fn introduced(
    bus: &Bus,
    leads: bool,
    primary: &NodeView,
    aim: Aim,
) -> Option<Result<(ShardRequest, Then), String>> {
    let to = primary.id;
    match aim {
        Aim::Join if primary.quorum => {
            let shard = primary.shard;
            Some(Ok((ShardRequest::Join { shard, primary: to }, Then::Ok)))
        }
        Aim::Join => {
            let may_follow = !bus.myself().witness && bus.has_no_log(&to);
            may_follow.then(|| follow_plainly(bus, leads, to))
        }
        Aim::Open(slot) => Some(match bus.has_log(&to)? {
            true => {
                let request = ShardRequest::SetMigrating { slot, to };
                Ok((request, Then::Migrating(slot, to)))
            }
            // A non-durable target could never take over the slot, because this shard's Raft log
            // would still own it. The target would then delete the keys that it had received.
            false => Err(format!(
                "Node {to} {NO_LOG}. If the slot is open there, run CLUSTER SETSLOT {slot} STABLE \
                 on that node"
            )),
        }),
    }
}

/// Builds the request that makes this durable shard replicate the non-durable primary `to`. A
/// single member cannot do this on its own, so the command is only accepted on the shard's leader.
fn follow_plainly(bus: &Bus, leads: bool, to: NodeId) -> Result<(ShardRequest, Then), String> {
    if !leads {
        return Err(format!(
            "Node {to} is not under 'durability quorum'. Only a whole durable shard can follow \
             it: run this command on the shard's primary"
        ));
    }
    if !bus.myself().slots.is_empty() {
        let why = "To set a master the node must be empty and without assigned slots.";
        return Err(why.to_owned());
    }
    Ok((ShardRequest::Follow(to), Then::Ok))
}
