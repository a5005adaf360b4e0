//! Starts a task for each shard request made by a `CLUSTER` command.

pub mod dissolve;
pub(crate) mod leave;
pub(crate) mod outcomes;
pub mod quorum;

use crate::cluster::{ShardError, ShardRequest, Token};
use crate::event_loop::Control;
use crate::leadership::{takeover, transfer};
use crate::membership::member::Context;
use holdfast_cluster_bus::{Bus, NodeView};
use holdfast_ids::NodeId;
use holdfast_net::tls::Link;
use holdfast_raft_log::{Group, MemberStatus, Role, spawn};
use quorum::Completion;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long `SETSLOT … NODE` waits for both shards. Longer than the timeout of a single request to
/// the other shard.
const TAKE_LIMIT: Duration = Duration::from_secs(15);
/// Error text for that timeout. Both shards continue the hand-off regardless.
const NOT_TAKEN: &str =
    "the slot takeover timed out and may still complete: one of the two shards does not answer";

/// Error text: only one change of shard may run at a time.
const UNDER_WAY: &str = "A change of shard is in progress";

/// A witness's membership changes in progress.
///
/// Several joins may run concurrently, but nothing may overlap with leaving all shards
/// (`CLUSTER RESET`). A reset can change the node's ID, so a shard joined at the same time could be
/// left with a voter that no longer exists.
#[derive(Default)]
pub(crate) struct WitnessChanges {
    joining: BTreeSet<Token>,
    leaving: Option<Token>,
}

impl WitnessChanges {
    /// Returns whether the request may start now, and if so records it as in progress.
    fn begin(&mut self, token: Token, request: &ShardRequest) -> bool {
        let stays = self.leaving.is_none();
        match request {
            ShardRequest::Join { .. } => stays && self.joining.insert(token),
            ShardRequest::LeaveAndReset { .. } => self.begin_leaving(token),
            // Refuse while the witness is leaving its shards. The task that does so has taken over
            // the Raft groups, so the removal would find no group and silently do nothing.
            ShardRequest::RemoveMember(_) => stays,
            _ => true,
        }
    }

    /// Like [`WitnessChanges::begin`], for leaving one shard or all.
    fn begin_leaving(&mut self, token: Token) -> bool {
        let may_leave = self.leaving.is_none() && self.joining.is_empty();
        if may_leave {
            self.leaving = Some(token);
        }
        may_leave
    }

    /// Records that a request has completed or was refused.
    pub(crate) fn end(&mut self, token: Token) {
        self.joining.remove(&token);
        self.leaving.take_if(|leaving| *leaving == token);
    }
}

/// Returns whether a node has failed. Without a majority the cluster cannot agree on failures, so
/// this node's own suspicion is then enough.
pub(crate) fn has_failed(bus: &Bus, node: &NodeView) -> bool {
    node.failed || (node.suspect && !bus.reaches_majority())
}

fn refusal(why: &str) -> Result<(), ShardError> {
    Err(ShardError::Refused(why.into()))
}

/// Returns whether `node` is the shard's current leader, as far as this node knows.
fn is_led_by(group: &Group, node: &NodeId) -> bool {
    let status = group.status();
    let mut members = status.members.iter();
    let leader = members.find(|m| Some(m.node) == status.leader);
    leader.is_some_and(|m| m.member.name == *node)
}

/// Checks that the shard has a leader that can remove this witness.
fn check_led(group: &Group) -> Result<(), String> {
    match group.status().is_led() {
        true => Ok(()),
        false => Err(format!(
            "Shard {} does not answer, but must remove this witness first. If it is lost \
             permanently, run CLUSTER FORGET for its nodes here first",
            group.shard()
        )),
    }
}

/// Shard requests in progress, and the channel on which their tasks report.
pub(crate) struct Requests {
    pub completions: mpsc::Receiver<Completion>,
    pub completed: mpsc::Sender<Completion>,
    pub witness_changes: WitnessChanges,
}

impl Requests {
    /// `capacity` bounds the completions that wait for the control loop.
    pub fn new(capacity: usize) -> Requests {
        let (completed, completions) = mpsc::channel(capacity);
        Requests {
            completions,
            completed,
            witness_changes: WitnessChanges::default(),
        }
    }

    /// Runs `work` as a task, and reports its completion to the control loop.
    fn spawn(&self, work: impl Future<Output = Completion> + Send + 'static) {
        let completed = self.completed.clone();
        spawn(async move {
            let completion = work.await;
            // The receiver is gone if the control loop has exited.
            let _ = completed.send(completion).await;
        });
    }

    /// Completes a request with a refusal.
    fn refuse(&self, token: Token, why: &str) {
        self.spawn(std::future::ready(Completion::plain(token, refusal(why))));
    }
}

impl Control {
    /// Returns whether a member has announced on the bus that it left the shard. When the last data
    /// node leaves, this is how the witness learns that the shard is dissolved.
    fn has_left(&self, member: &NodeId, group: &Group) -> bool {
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        bus.is_some_and(|bus| bus.is_elsewhere(member, &group.shard()))
    }

    /// Returns whether this node is a witness and all data nodes of the shard have failed, left or
    /// been forgotten.
    ///
    /// Such a shard has no leader that could commit the removal of a member. `CLUSTER FORGET`
    /// therefore only removes its nodes from the cluster bus, and the shard's membership is
    /// unchanged if they come back.
    fn is_deserted(&self, group: &Group) -> bool {
        let (Some(host), true) = (&self.host, self.settings.witness) else {
            return false;
        };
        let members = group.status().members;
        let mut data = members.iter().filter(|m| m.member.role == Role::Data);
        let bus = &host.node.bus;
        let is_gone = |node: NodeView| has_failed(bus, &node);
        data.all(|member| {
            let id = member.member.name;
            bus.node(&id).is_none_or(is_gone) || self.has_left(&id, group)
        })
    }

    /// Returns whether this witness may drop a shard's log without asking the shard: either the
    /// witness was removed, or there is no leader and every data node has left or been forgotten
    /// here. A data node that is merely unreachable will need the witness when it returns.
    fn is_given_up(&self, group: &Group) -> bool {
        let status = group.status();
        let is_known = |member: &MemberStatus| {
            let id = member.member.name;
            let host = self.host.as_ref();
            let is_there = host.is_some_and(|host| host.node.bus.node(&id).is_some());
            is_there && !self.has_left(&id, group)
        };
        let mut data = status
            .members
            .iter()
            .filter(|m| m.member.role == Role::Data);
        status.removed || (!status.is_led() && !data.any(is_known))
    }

    /// Returns whether any of the shard's data nodes is unresponsive, according to the bus.
    fn lacks_a_node(&self, group: &Group) -> bool {
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        let answers = |member: &MemberStatus| {
            let id = member.member.name;
            let node = bus.and_then(|bus| bus.node(&id));
            node.is_some_and(|node| !node.failed && !node.suspect)
        };
        let members = group.status().members;
        let mut data = members.iter().filter(|m| m.member.role == Role::Data);
        !data.all(answers)
    }

    /// Returns whether this node is a witness of the shard, and `node` is its last data node and
    /// owns no slots. Such a shard is dissolved when `node` leaves, at which point `node` removes
    /// the witnesses itself.
    fn ends_with(&self, group: &Group, node: &NodeId) -> bool {
        let (Some(host), true) = (&self.host, self.settings.witness) else {
            return false;
        };
        let members = group.status().members;
        let mut data = members.iter().filter(|m| m.member.role == Role::Data);
        data.all(|member| member.member.name == *node)
            && host.node.bus.node(node).is_some_and(|n| n.slots.is_empty())
    }

    /// Returns this node's groups from which `node` should be removed.
    ///
    /// # Errors
    /// Fails during a change of shard, or if `node` leads one of the groups and serves slots.
    pub(crate) fn groups_to_leave(&self, node: &NodeId) -> Result<Vec<Group>, ShardError> {
        if !self.settings.witness && self.own_group().is_none() {
            // The old log is closed and the new one is not available yet, so the removal would have
            // no effect.
            return Err(ShardError::Refused(UNDER_WAY.into()));
        }
        // Skip shards that cannot commit the removal because their data nodes are gone, or that
        // dissolve when `node` leaves. A group that is still joining is always kept, because its
        // log does not list the members yet.
        let has_others = |group: &Group| {
            let is_last = self.is_deserted(group) || self.ends_with(group, node);
            group.is_being_admitted() || !is_last
        };
        // This node cannot change a group from which it was removed.
        let mut groups = self.groups();
        groups.retain(|group| !group.removed().get() && has_others(group));
        // Refuse to remove a leader that serves slots. For a replica, the bus already checks this,
        // but not for a witness, which may have several primaries. A leader without slots may be
        // removed, and its replica takes over.
        let host = self.host.as_ref();
        let view = host.and_then(|host| host.node.bus.node(node));
        let serves = view.is_some_and(|view| !view.slots.is_empty());
        match serves && groups.iter().any(|group| is_led_by(group, node)) {
            true => Err(ShardError::Refused("Can't forget my master!".into())),
            false => Ok(groups),
        }
    }

    /// Returns the address at which `node` accepts replicas.
    fn replication_address(&self, node: &NodeId) -> Option<(String, u16)> {
        let node = self.host.as_ref()?.node.bus.node(node)?;
        let port = match self.settings.credentials.tls.is_for(Link::Replication) {
            true => node.tls_port,
            false => node.port,
        };
        (!node.ip.is_empty() && port != 0).then_some((node.ip, port))
    }

    /// Starts a request. Its outcome is delivered as a [`Completion`].
    pub(crate) fn begin(&mut self, token: Token, request: ShardRequest) {
        let Some(context) = self.context.clone() else {
            return;
        };
        let executor = self.executor.clone();
        let waiters = self.news.waiters.clone();
        if let Err(why) = self.check_min_voters(&request) {
            self.requests.refuse(token, &why);
            return;
        }
        if let Some(record) = quorum::record_of(&request) {
            let targets = match request {
                ShardRequest::SetMigrating { to, .. } => self.targets(&[to]),
                _ => None,
            };
            self.requests.spawn(async move {
                let committed = async {
                    if let Some(targets) = targets {
                        targets.check().await.map_err(ShardError::Refused)?;
                    }
                    quorum::commit(&executor, &waiters, record?).await
                };
                Completion::plain(token, committed.await)
            });
            return;
        }
        if self.settings.witness && !self.requests.witness_changes.begin(token, &request) {
            self.requests.refuse(token, UNDER_WAY);
            return;
        }
        match request {
            ShardRequest::Join { shard, primary } if self.settings.witness => {
                let known = self.witness.get(&shard).cloned();
                self.requests.spawn(async move {
                    quorum::join_as_witness(context, known, shard, primary, token).await
                });
            }
            ShardRequest::LeaveAndReset { node, .. } if self.settings.witness => {
                self.leave_as_witness(context, token, node)
            }
            ShardRequest::Join { .. } | ShardRequest::LeaveAndReset { .. } => {
                self.change_shard(context, token, request)
            }
            ShardRequest::Follow(node) => {
                let place = self.replication_address(&node);
                self.requests.spawn(async move {
                    let result = match place {
                        Some((host, port)) => takeover::follow(&executor, host, port).await,
                        None => refusal("The primary's address is not known yet"),
                    };
                    Completion::plain(token, result)
                });
            }
            ShardRequest::Succeed => self.succeed_primary(token),
            ShardRequest::DropSlots(slots) => {
                self.requests.spawn(async move {
                    let result = quorum::drop_slots(&executor, &waiters, slots).await;
                    Completion::plain(token, result)
                });
            }
            ShardRequest::RemoveMember(node) => self.forget(token, node),
            ShardRequest::TakeLeadership { force } => self.take_leadership(token, force),
            ShardRequest::TakeSlot { .. } | ShardRequest::GiveSlot { .. } => {
                self.move_slot(token, request)
            }
            // Handled above by committing a single record.
            ShardRequest::OwnSlots { .. }
            | ShardRequest::SetMigrating { .. }
            | ShardRequest::SetImporting { .. }
            | ShardRequest::SetStable(_) => {}
        }
    }

    /// Makes this witness leave all of its shards.
    fn leave_as_witness(&mut self, context: Context, token: Token, node: NodeId) {
        let (given_up, mut left): (Vec<Group>, Vec<Group>) = self
            .witness
            .values()
            .cloned()
            .partition(|group| self.is_given_up(group));
        if let Err(why) = left.iter().try_for_each(check_led) {
            self.requests.refuse(token, &why);
            return;
        }
        // Start with the shards that have an unresponsive data node, since they are the ones that
        // may refuse to release this witness. If such a refusal came last, the command would fail
        // after the other shards had already lost their witness.
        left.sort_by_cached_key(|group| !self.lacks_a_node(group));
        // This only hands the Raft groups over to the task below. They keep running until their
        // shards have removed this witness.
        self.witness.clear();
        // Put first the shards that this witness may leave without asking (`given_up`), so that
        // their logs are deleted even if another shard then refuses. That other shard may be
        // waiting for space on this witness's disk.
        let groups = given_up.into_iter().map(|group| (group, false));
        let groups = groups
            .chain(left.into_iter().map(|group| (group, true)))
            .collect();
        self.requests
            .spawn(async move { quorum::witness_leaves(context, groups, node, token).await });
    }

    /// Moves this data node to another shard, or to a new one of its own.
    fn change_shard(&mut self, context: Context, token: Token, request: ShardRequest) {
        // Refuse until the previous change of shard has been replied to. The files that record that
        // change are only finalized along with the reply, and a new change would interfere with
        // them.
        let is_over = !self.committed.defers_shard_change();
        let Some(old) = self.member.take_if(|_| is_over) else {
            self.requests.refuse(token, UNDER_WAY);
            return;
        };
        self.changing = Some(old.group.clone());
        let witnesses = self.witnesses_of(&old.group);
        self.requests.spawn(async move {
            match request {
                ShardRequest::Join { shard, primary } => {
                    quorum::join_shard(context, old, &witnesses, shard, primary, token).await
                }
                ShardRequest::LeaveAndReset { node, shard } => {
                    quorum::leave_and_reset(context, old, &witnesses, node, shard, token).await
                }
                _ => Completion {
                    member: Some(old),
                    ..Completion::plain(token, refusal("Not a change of shard"))
                },
            }
        });
    }

    /// Makes this durable shard take over from the non-durable primary that it replicates.
    fn succeed_primary(&self, token: Token) {
        let (executor, waiters) = (self.executor.clone(), self.news.waiters.clone());
        let succeeding = self.running.succeeding.clone();
        if succeeding.swap(true, Ordering::Relaxed) {
            // Allow only one takeover at a time. A second attempt would fail as soon as the first
            // succeeds. Its cleanup would then unpause the old primary's clients before that node
            // knows the slots' new owner.
            self.requests
                .refuse(token, "This shard is already taking over from its primary");
            return;
        }
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        let taken = bus.map_or(0, |bus| bus.next_slot_epoch());
        let credentials = self.settings.credentials.clone();
        let directory = self.directory.clone();
        self.requests.spawn(async move {
            let (executor, waiters) = (&executor, &waiters);
            let result =
                takeover::succeed(executor, waiters, &credentials, &directory, taken).await;
            succeeding.store(false, Ordering::Relaxed);
            Completion::plain(token, result)
        });
    }

    /// Makes this node the leader: by a transfer, or with `force` by an election.
    fn take_leadership(&mut self, token: Token, force: bool) {
        if !force && let Some(group) = self.own_group().filter(|it| transfer::is_indexing(it)) {
            return self
                .requests
                .spawn(transfer::until_indexed(group.clone(), token));
        }
        let asked = self
            .host
            .as_mut()
            .is_some_and(|host| host.node.bus.request_failover());
        let group = self.member.as_ref().map(|member| member.group.clone());
        match group.filter(|_| asked || force) {
            Some(group) => {
                self.requests.spawn(async move {
                    let result = match force {
                        true => transfer::campaign(&group).await,
                        false => transfer::until_leading(&group).await,
                    };
                    Completion::plain(token, result)
                });
            }
            None => {
                self.requests.refuse(token, "The primary cannot be reached");
            }
        }
    }

    /// Takes or gives a slot for `CLUSTER SETSLOT … NODE`.
    fn move_slot(&self, token: Token, request: ShardRequest) {
        let migration = self.migration.clone();
        self.requests.spawn(async move {
            let moved = async {
                match (migration, request) {
                    (Some(it), ShardRequest::TakeSlot { slot, from }) => {
                        it.take_slot(slot, from).await
                    }
                    (Some(it), ShardRequest::GiveSlot { slot, .. }) => it.give_slot(slot).await,
                    _ => Err("Slots cannot be moved here".into()),
                }
            };
            let result = match tokio::time::timeout(TAKE_LIMIT, moved).await {
                Ok(result) => result.map_err(ShardError::Refused),
                Err(_) => Err(ShardError::Uncertain(NOT_TAKEN.into())),
            };
            Completion::plain(token, result)
        });
    }
}
