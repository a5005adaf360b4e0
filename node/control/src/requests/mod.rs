//! What CLUSTER commands ask of the shard, started as tasks.

pub(crate) mod outcomes;
pub mod quorum;

use crate::cluster::{ShardError, ShardRequest, Token};
use crate::event_loop::Control;
use crate::leadership::takeover;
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

/// How long `SETSLOT … NODE` waits for both shards. Longer than one question to the other shard takes.
const TAKE_LIMIT: Duration = Duration::from_secs(15);
/// Both go on with it, whoever asked for it.
const NOT_TAKEN: &str = "the slot has not been taken over in time, and may still be: one of the \
                         two shards does not answer";

/// Two changes at once would be mixed up.
const UNDER_WAY: &str = "A change of shard is under way";

/// What a witness is doing about its shards. It joins several at once. But it leaves all of them
/// alone: one that it joined meanwhile would go on to count on it, under a name that may be gone.
#[derive(Default)]
pub(crate) struct WitnessChanges {
    joining: BTreeSet<Token>,
    leaving: Option<Token>,
}

impl WitnessChanges {
    /// Whether a request may be carried out now. If so, it is under way.
    fn begin(&mut self, token: Token, request: &ShardRequest) -> bool {
        let stays = self.leaving.is_none();
        match request {
            ShardRequest::Join { .. } => stays && self.joining.insert(token),
            ShardRequest::LeaveAndReset { .. } => {
                let may_leave = stays && self.joining.is_empty();
                if may_leave {
                    self.leaving = Some(token);
                }
                may_leave
            }
            // Its shards are not at hand meanwhile, and nobody would be removed from them.
            ShardRequest::RemoveMember(_) => stays,
            _ => true,
        }
    }

    /// A request has been carried out, or refused.
    pub(crate) fn end(&mut self, token: Token) {
        self.joining.remove(&token);
        self.leaving.take_if(|leaving| *leaving == token);
    }
}

/// Whether a node has failed. If too many are lost, the cluster cannot agree on that: then it is
/// enough that this node suspects it.
pub(crate) fn has_failed(bus: &Bus, node: &NodeView) -> bool {
    node.failed || (node.suspect && !bus.reaches_majority())
}

fn refusal(why: &str) -> Result<(), ShardError> {
    Err(ShardError::Refused(why.into()))
}

/// Whether `node` leads the shard, and was heard lately.
fn is_led_by(group: &Group, node: &NodeId) -> bool {
    let status = group.status();
    let mut members = status.members.iter();
    let leader = members.find(|m| Some(m.node) == status.leader);
    leader.is_some_and(|m| m.member.name == *node)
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
            // The loop ends before its tasks do; then nobody waits.
            let _ = completed.send(completion).await;
        });
    }

    /// Completes a request with a refusal.
    fn refuse(&self, token: Token, why: &str) {
        self.spawn(std::future::ready(Completion::plain(token, refusal(why))));
    }
}

impl Control {
    /// Whether a member has left a shard, by its own word. Where the last data node has, nobody is
    /// left to tell the witness that the shard has ended.
    fn has_left(&self, member: &NodeId, group: &Group) -> bool {
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        bus.is_some_and(|bus| bus.is_elsewhere(member, &group.shard()))
    }

    /// Whether this witness is all that is left of a shard: nobody could remove a member from it. A node of such a shard is
    /// forgotten on the bus alone. Should the shard come back, it has its members as before.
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

    /// Whether this witness is no member of a shard any more. Or it hears no leader, and each
    /// data node has left the shard, or was to be forgotten here. One that is only out of reach
    /// needs this witness when it is back.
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

    /// Whether a data node of a shard does not answer, as far as the bus knows.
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

    /// Whether `node` is the last data node of a shard that owns no slots any more, for which this node votes. Nobody else
    /// could go on with the shard: it ends when the node leaves it, which takes its leave of the witnesses then.
    fn ends_with(&self, group: &Group, node: &NodeId) -> bool {
        let (Some(host), true) = (&self.host, self.settings.witness) else {
            return false;
        };
        let members = group.status().members;
        let mut data = members.iter().filter(|m| m.member.role == Role::Data);
        data.all(|member| member.member.name == *node)
            && host.node.bus.node(node).is_some_and(|n| n.slots.is_empty())
    }

    /// The groups of this node that are to remove another node.
    ///
    /// # Errors
    /// Why none may be asked.
    pub(crate) fn groups_to_leave(&self, node: &NodeId) -> Result<Vec<Group>, ShardError> {
        if !self.settings.witness && self.own_group().is_none() {
            // The old log is closed, and the new one is not at hand yet: nobody would be removed.
            return Err(ShardError::Refused(UNDER_WAY.into()));
        }
        // A log that names nobody yet does not tell who is left.
        let has_others = |group: &Group| {
            let is_last = self.is_deserted(group) || self.ends_with(group, node);
            group.is_being_taken_in() || !is_last
        };
        // Whoever was removed itself has no say there.
        let mut groups = self.groups();
        groups.retain(|group| !group.removed().get() && has_others(group));
        // The bus knows the primary of a replica. A witness may have several. One without slots can
        // go: its replica takes its place.
        let host = self.host.as_ref();
        let view = host.and_then(|host| host.node.bus.node(node));
        let serves = view.is_some_and(|view| !view.slots.is_empty());
        match serves && groups.iter().any(|group| is_led_by(group, node)) {
            true => Err(ShardError::Refused("Can't forget my master!".into())),
            false => Ok(groups),
        }
    }

    /// Where a node listens for its replicas.
    fn client_place(&self, node: &NodeId) -> Option<(String, u16)> {
        let node = self.host.as_ref()?.node.bus.node(node)?;
        let port = match self.settings.credentials.tls.is_for(Link::Replication) {
            true => node.tls_port,
            false => node.port,
        };
        (!node.ip.is_empty() && port != 0).then_some((node.ip, port))
    }

    /// Starts a request; its outcome comes as a [`Completion`].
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
                let place = self.client_place(&node);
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
            // The log alone decides these; see above.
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
        if let Some(group) = left.iter().find(|group| !group.status().is_led()) {
            let why = format!(
                "Shard {} does not answer, and has to let this witness go. If it is lost for good, say \
                 CLUSTER FORGET for its nodes here first",
                group.shard()
            );
            self.requests.refuse(token, &why);
            return;
        }
        // A shard that lacks a node may need this witness, and refuse. It is asked first.
        // Otherwise the others would have lost theirs by then, and nobody would know.
        left.sort_by_cached_key(|group| !self.lacks_a_node(group));
        // They serve on until each is let go.
        self.witness.clear();
        // What is given up goes first, also if a shard refuses then: that one may wait for
        // the room on this witness's disk.
        let groups = given_up.into_iter().map(|group| (group, false));
        let groups = groups
            .chain(left.into_iter().map(|group| (group, true)))
            .collect();
        self.requests
            .spawn(async move { quorum::witness_leaves(context, groups, node, token).await });
    }

    /// Moves this data node to another shard, or to a new one of its own.
    fn change_shard(&mut self, context: Context, token: Token, request: ShardRequest) {
        // Its files are seen to with its answer. Those of two changes would be mixed up.
        let is_over = !self.committed.defers_shard_change();
        let Some(old) = self.member.take_if(|_| is_over) else {
            self.requests.refuse(token, UNDER_WAY);
            return;
        };
        self.changing = Some(old.group.clone());
        self.requests.spawn(async move {
            match request {
                ShardRequest::Join { shard, primary } => {
                    quorum::join_shard(context, old, shard, primary, token).await
                }
                ShardRequest::LeaveAndReset { node, shard } => {
                    quorum::leave_and_reset(context, old, node, shard, token).await
                }
                _ => Completion {
                    member: Some(old),
                    ..Completion::plain(token, refusal("Not a change of shard"))
                },
            }
        });
    }

    /// Makes the shard replace the primary that it follows.
    fn succeed_primary(&self, token: Token) {
        let (executor, waiters) = (self.executor.clone(), self.news.waiters.clone());
        let succeeding = self.running.succeeding.clone();
        if succeeding.swap(true, Ordering::Relaxed) {
            // It would fail as soon as the first one succeeds, and let the old primary's
            // clients go on before that has heard who has its slots.
            self.requests.refuse(
                token,
                "This shard is about to take its primary's place already",
            );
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
        let asked = self
            .host
            .as_mut()
            .is_some_and(|host| host.node.bus.request_failover());
        let group = self.member.as_ref().map(|member| member.group.clone());
        match group.filter(|_| asked || force) {
            Some(group) => {
                self.requests.spawn(async move {
                    let result = match force {
                        true => quorum::campaign(&group).await,
                        false => quorum::until_leading(&group).await,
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
