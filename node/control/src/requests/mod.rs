//! Starts a task for each shard request made by a `CLUSTER` command.

mod dissolve;
pub(crate) mod forget;
pub(crate) mod leave;
mod min_voters;
mod outcomes;
pub(crate) mod quorum;

use crate::cluster::{ClusterHost, ShardError, ShardRequest, Token, UNDER_WAY, refused};
use crate::leadership::{takeover, transfer};
use crate::membership::Shards;
use crate::membership::member::Context;
use crate::membership::slot_records::commit;
use crate::migration::Migrations;
use crate::settings::Env;
use holdfast_cluster_bus::{Bus, NodeView};
use holdfast_ids::NodeId;
use holdfast_net::tls::Link;
use holdfast_raft_log::{Group, GroupStatus, Role, spawn};
use outcomes::Outcome;
use quorum::Completion;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// How long `SETSLOT … NODE` waits for both shards. Longer than the timeout of a single request to
/// the other shard.
const TAKE_LIMIT: Duration = Duration::from_secs(15);
/// Error text for that timeout. Both shards continue the hand-off regardless.
const NOT_TAKEN: &str =
    "the slot takeover timed out and may still complete: one of the two shards does not answer";

/// A witness's membership changes in progress.
///
/// Several joins may run concurrently, but nothing may overlap with leaving all shards
/// (`CLUSTER RESET`). A reset can change the node's ID, so a shard joined at the same time could be
/// left with a voter that no longer exists.
#[derive(Default)]
struct WitnessChanges {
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
    fn end(&mut self, token: Token) {
        self.joining.remove(&token);
        self.leaving.take_if(|leaving| *leaving == token);
    }
}

/// Returns whether a node has failed. Without a majority the cluster cannot agree on failures, so
/// this node's own suspicion is then enough.
fn has_failed(bus: &Bus, node: &NodeView) -> bool {
    node.failed || (node.suspect && !bus.reaches_majority())
}

/// Returns whether `node` is the shard's current leader, as far as this node knows.
fn is_led_by(group: &Group, node: &NodeId) -> bool {
    let status = group.status();
    let mut members = status.members.iter();
    let leader = members.find(|m| Some(m.node) == status.leader);
    leader.is_some_and(|m| m.member.name == *node)
}

/// Returns the data nodes of a shard.
fn data_nodes(status: GroupStatus) -> impl Iterator<Item = NodeId> {
    let members = status.members.into_iter().map(|it| it.member);
    members.filter(|it| it.role == Role::Data).map(|it| it.name)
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
    completed: mpsc::Sender<Completion>,
    witness_changes: WitnessChanges,
    /// Outcomes of completed requests that have not been replied to yet. Each waits for the report
    /// of the committed state with the given sequence number, so that the bus knows of the change
    /// before the client does.
    unanswered: Vec<(u64, Outcome)>,
    /// Whether a task is making this shard take over from the non-durable primary that it
    /// replicates.
    succeeding: Arc<AtomicBool>,
    /// Whether the node ID may have changed. The new ID is recorded next to the logs after it is
    /// written to `nodes.conf`.
    pub renamed: bool,
}

impl Requests {
    /// `capacity` bounds the completions that wait for the control loop.
    pub fn new(capacity: usize) -> Requests {
        let (completed, completions) = mpsc::channel(capacity);
        Requests {
            completions,
            completed,
            witness_changes: WitnessChanges::default(),
            unanswered: Vec::new(),
            succeeding: Arc::default(),
            renamed: false,
        }
    }

    pub fn is_witness_leaving(&self) -> bool {
        self.witness_changes.leaving.is_some()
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

    /// Like [`Requests::spawn`], for a request that changes nothing in this process.
    fn spawn_plain(
        &self,
        token: Token,
        work: impl Future<Output = Result<(), ShardError>> + Send + 'static,
    ) {
        self.spawn(async move { Completion::plain(token, work.await) });
    }

    /// Completes a request with a refusal.
    fn refuse(&self, token: Token, why: &str) {
        self.spawn(std::future::ready(Completion::plain(
            token,
            Err(refused(why)),
        )));
    }
}

/// Borrows the parts of the node that requests check and change.
pub(crate) struct Handler<'a> {
    pub requests: &'a mut Requests,
    pub env: &'a Env,
    pub shards: &'a mut Shards,
    pub host: Option<&'a mut ClusterHost>,
    pub migrations: &'a Migrations,
}

impl Handler<'_> {
    fn bus(&self) -> Option<&Bus> {
        self.host.as_ref().map(|host| &host.node.bus)
    }

    /// Returns a node as the bus knows it.
    fn node(&self, id: &NodeId) -> Option<NodeView> {
        self.bus()?.node(id)
    }

    /// Returns whether a member has announced on the bus that it left the shard. When the last data
    /// node leaves, this is how the witness learns that the shard is dissolved.
    fn has_left(&self, member: &NodeId, group: &Group) -> bool {
        self.bus()
            .is_some_and(|bus| bus.is_elsewhere(member, &group.shard()))
    }

    /// Returns whether this node is a witness and all data nodes of the shard have failed, left or
    /// been forgotten.
    ///
    /// Such a shard has no leader that could commit the removal of a member. `CLUSTER FORGET`
    /// therefore only removes its nodes from the cluster bus, and the shard's membership is
    /// unchanged if they come back.
    fn is_deserted(&self, group: &Group) -> bool {
        let Some(bus) = self.bus().filter(|_| self.env.settings.witness) else {
            return false;
        };
        let is_gone = |node: NodeView| has_failed(bus, &node);
        data_nodes(group.status())
            .all(|id| bus.node(&id).is_none_or(is_gone) || self.has_left(&id, group))
    }

    /// Returns whether this witness may drop a shard's log without asking the shard: either the
    /// witness was removed, or there is no leader and every data node has left or been forgotten
    /// here. A data node that is merely unreachable will need the witness when it returns.
    fn is_given_up(&self, group: &Group) -> bool {
        let status = group.status();
        let is_known = |id| self.node(&id).is_some() && !self.has_left(&id, group);
        status.removed || (!status.is_led() && !data_nodes(status).any(is_known))
    }

    /// Returns whether any of the shard's data nodes is unresponsive, according to the bus.
    fn lacks_a_node(&self, group: &Group) -> bool {
        let answers = |id| self.node(&id).is_some_and(|it| !it.failed && !it.suspect);
        !data_nodes(group.status()).all(answers)
    }

    /// Returns whether this node is a witness of the shard, and `node` is its last data node and
    /// owns no slots. Such a shard is dissolved when `node` leaves, at which point `node` removes
    /// the witnesses itself.
    fn ends_with(&self, group: &Group, node: &NodeId) -> bool {
        self.env.settings.witness
            && data_nodes(group.status()).all(|id| id == *node)
            && self.node(node).is_some_and(|it| it.slots.is_empty())
    }

    /// Returns this node's groups from which `node` should be removed.
    ///
    /// # Errors
    /// Fails during a change of shard, or if `node` leads one of the groups and serves slots.
    fn groups_to_leave(&self, node: &NodeId) -> Result<Vec<Group>, ShardError> {
        if !self.env.settings.witness && self.shards.own_group().is_none() {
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
        let mut groups = self.shards.groups();
        groups.retain(|group| !group.removed().get() && has_others(group));
        // Refuse to remove a leader that serves slots. For a replica, the bus already checks this,
        // but not for a witness, which may have several primaries. A leader without slots may be
        // removed, and its replica takes over.
        let serves = self.node(node).is_some_and(|view| !view.slots.is_empty());
        match serves && groups.iter().any(|group| is_led_by(group, node)) {
            true => Err(ShardError::Refused("Can't forget my master!".into())),
            false => Ok(groups),
        }
    }

    /// Returns the address at which `node` accepts replicas.
    fn replication_address(&self, node: &NodeId) -> Option<(String, u16)> {
        let node = self.node(node)?;
        let port = match self.env.settings.credentials.tls.is_for(Link::Replication) {
            true => node.tls_port,
            false => node.port,
        };
        (!node.ip.is_empty() && port != 0).then_some((node.ip, port))
    }

    /// Starts a request. Its outcome is delivered as a [`Completion`].
    pub(crate) fn begin(&mut self, token: Token, request: ShardRequest) {
        let Some(context) = self.shards.context.clone() else {
            return;
        };
        let executor = self.env.executor.clone();
        let waiters = self.shards.news.waiters.clone();
        if let Err(why) = self.check_min_voters(&request) {
            return self.requests.refuse(token, &why);
        }
        if let Some(record) = quorum::record_of(&request) {
            let targets = match request {
                ShardRequest::SetMigrating { to, .. } => self.targets(&[to]),
                _ => None,
            };
            return self.requests.spawn_plain(token, async move {
                if let Some(targets) = targets {
                    targets.check().await.map_err(ShardError::Refused)?;
                }
                commit(&executor, &waiters, record?).await
            });
        }
        if self.env.settings.witness && !self.requests.witness_changes.begin(token, &request) {
            return self.requests.refuse(token, UNDER_WAY);
        }
        match request {
            ShardRequest::Join { shard, primary } if self.env.settings.witness => {
                let known = self.shards.witness.get(&shard).cloned();
                let join = quorum::join_as_witness(context, known, shard, primary, token);
                self.requests.spawn(join);
            }
            ShardRequest::LeaveAndReset { node, .. } if self.env.settings.witness => {
                self.leave_as_witness(context, token, node)
            }
            ShardRequest::Join { .. } | ShardRequest::LeaveAndReset { .. } => {
                self.change_shard(context, token, request)
            }
            ShardRequest::Follow(node) => {
                let place = self.replication_address(&node);
                self.requests.spawn_plain(token, async move {
                    let unknown = || refused("The primary's address is not known yet");
                    let (host, port) = place.ok_or_else(unknown)?;
                    takeover::follow(&executor, host, port).await
                });
            }
            ShardRequest::Succeed => self.succeed_primary(token),
            ShardRequest::DropSlots(slots) => {
                let work = async move { quorum::drop_slots(&executor, &waiters, slots).await };
                self.requests.spawn_plain(token, work);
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
            .shards
            .witness
            .values()
            .cloned()
            .partition(|group| self.is_given_up(group));
        if let Err(why) = left.iter().try_for_each(check_led) {
            return self.requests.refuse(token, &why);
        }
        // Start with the shards that have an unresponsive data node, since they are the ones that
        // may refuse to release this witness. If such a refusal came last, the command would fail
        // after the other shards had already lost their witness.
        left.sort_by_cached_key(|group| !self.lacks_a_node(group));
        // This only hands the Raft groups over to the task below. They keep running until their
        // shards have removed this witness.
        self.shards.witness.clear();
        // Put first the shards that this witness may leave without asking (`given_up`), so that
        // their logs are deleted even if another shard then refuses. That other shard may be
        // waiting for space on this witness's disk.
        let groups = given_up.into_iter().map(|group| (group, false));
        let groups = groups
            .chain(left.into_iter().map(|group| (group, true)))
            .collect();
        self.requests
            .spawn(quorum::witness_leaves(context, groups, node, token));
    }

    /// Moves this data node to another shard, or to a new one of its own.
    fn change_shard(&mut self, context: Context, token: Token, request: ShardRequest) {
        // Refuse until the previous change of shard has been replied to. The files that record that
        // change are only finalized along with the reply, and a new change would interfere with
        // them.
        let is_over = !self.requests.unanswered.iter().any(|it| it.1.exchanged);
        let Some(old) = is_over.then(|| self.shards.begin_change()).flatten() else {
            return self.requests.refuse(token, UNDER_WAY);
        };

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
                    ..Completion::plain(token, Err(refused("Not a change of shard")))
                },
            }
        });
    }

    /// Makes this durable shard take over from the non-durable primary that it replicates.
    fn succeed_primary(&self, token: Token) {
        let (executor, waiters) = (self.env.executor.clone(), self.shards.news.waiters.clone());
        let succeeding = self.requests.succeeding.clone();
        if succeeding.swap(true, Ordering::Relaxed) {
            // Allow only one takeover at a time. A second attempt would fail as soon as the first
            // succeeds. Its cleanup would then unpause the old primary's clients before that node
            // knows the slots' new owner.
            return self
                .requests
                .refuse(token, "This shard is already taking over from its primary");
        }
        let taken = self.bus().map_or(0, Bus::next_slot_epoch);
        let credentials = self.env.settings.credentials.clone();
        let directory = self.migrations.directory.clone();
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
        if !force
            && let Some(group) = self
                .shards
                .own_group()
                .filter(|it| transfer::is_indexing(it))
        {
            let group = group.clone();
            return self.requests.spawn(async move {
                let indexed = transfer::until_indexed(&group).await;
                Completion {
                    retry: indexed
                        .is_ok()
                        .then_some(ShardRequest::TakeLeadership { force }),
                    ..Completion::plain(token, indexed)
                }
            });
        }
        let host = self.host.as_mut();
        let asked = host.is_some_and(|host| host.node.bus.request_failover());
        let Some(member) = self.shards.member.as_ref().filter(|_| asked || force) else {
            return self.requests.refuse(token, "The primary cannot be reached");
        };
        let group = member.group.clone();
        self.requests.spawn_plain(token, async move {
            match force {
                true => transfer::campaign(&group).await,
                false => transfer::until_leading(&group).await,
            }
        });
    }

    /// Takes or gives a slot for `CLUSTER SETSLOT … NODE`.
    fn move_slot(&self, token: Token, request: ShardRequest) {
        let migration = self.migrations.durable.clone();
        self.requests.spawn_plain(token, async move {
            let moved = async {
                match (migration, request) {
                    (Some(it), ShardRequest::TakeSlot { slot, from }) => {
                        it.take_slot(slot, from).await
                    }
                    (Some(it), ShardRequest::GiveSlot { slot, .. }) => it.give_slot(slot).await,
                    _ => Err("Slots cannot be moved here".into()),
                }
            };
            match tokio::time::timeout(TAKE_LIMIT, moved).await {
                Ok(result) => result.map_err(ShardError::Refused),
                Err(_) => Err(ShardError::Uncertain(NOT_TAKEN.into())),
            }
        });
    }
}
