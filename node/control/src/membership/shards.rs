//! This node's Raft groups, and its role in them.

use super::committed_slots::CommittedSlots;
use super::member::{Context, Member, MemberEvent, close_in_time};
use crate::cluster::{ShardControl, ShardError, ShardRequest, Token};
use crate::durable::changes::News;
use crate::settings::Env;
use holdfast_executor::config::Config;
use holdfast_ids::{NodeId, ShardId};
use holdfast_raft_log::{Group, Leadership};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::mpsc;

/// The shard of a data node, or the shards of a witness. A plain node has none.
pub(crate) struct Shards {
    pub(super) is_witness: bool,
    /// Set under `durability quorum`.
    pub context: Option<Context>,
    pub member: Option<Member>,
    /// The Raft group of `member`. Set only while a task that moves this node to another shard has
    /// taken `member`, so that the loop can still reach the group.
    pub changing: Option<Group>,
    pub witness: BTreeMap<ShardId, Group>,
    /// This node's role in its shard, as its Raft group last reported it.
    pub(super) leadership: Leadership,
    /// Whether this node has been removed from its shard.
    pub(super) removed: bool,
    /// Whether this process is about to exit because the shard was rebuilt twice, on different
    /// nodes, and the other node's copy takes precedence.
    pub(super) gives_way: bool,
    /// Whether a task is verifying another node's report that this shard was rebuilt after a loss
    /// of quorum.
    pub(super) asks_for_line: Arc<AtomicBool>,
    /// Host and port of the non-durable primary that the shard follows. Only set on the leader.
    pub followed: Option<(String, u16)>,
    /// The requests of `CLUSTER` commands that have not been started yet.
    pub queue: VecDeque<(Token, ShardRequest)>,
    pub events: mpsc::Receiver<MemberEvent>,
    pub news: News,
    pub committed: CommittedSlots,
}

impl Shards {
    /// Starts without groups, as a follower that knows no leader.
    pub fn new(env: &Env, events: mpsc::Receiver<MemberEvent>) -> Shards {
        Shards {
            is_witness: env.settings.witness,
            context: None,
            member: None,
            changing: None,
            witness: BTreeMap::new(),
            leadership: Leadership::Follower {
                leader: None,
                term: 0,
            },
            removed: false,
            gives_way: false,
            asks_for_line: Arc::default(),
            followed: None,
            queue: VecDeque::new(),
            events,
            news: News::default(),
            committed: CommittedSlots::new(env.executor.clone()),
        }
    }

    /// Returns whether this node leads its shard.
    pub fn leads(&self) -> bool {
        matches!(self.leadership, Leadership::Leader(_))
    }

    /// Returns the group of this node's shard, even while the node is about to leave or rejoin it.
    /// The node can still be elected during that time, and other nodes must learn of it.
    pub(crate) fn own_group(&self) -> Option<&Group> {
        let member = self.member.as_ref().map(|member| &member.group);
        let changing = self.changing.as_ref();
        member.or(changing.filter(|group| !group.is_stopping()))
    }

    pub(crate) fn groups(&self) -> Vec<Group> {
        let data = self.own_group().into_iter();
        data.chain(self.witness.values()).cloned().collect()
    }

    /// Returns the Raft group of this node's durable server, on both data nodes and witnesses.
    pub fn server_group(&self) -> Option<&Group> {
        self.own_group().or_else(|| self.witness.values().next())
    }

    /// Takes the membership, for a task that moves this node to another shard.
    pub fn begin_change(&mut self) -> Option<Member> {
        let old = self.member.take()?;
        self.changing = Some(old.group.clone());
        Some(old)
    }

    /// Installs the membership that such a task returns.
    pub fn end_change(&mut self, member: Member) {
        self.leadership = member.group.leadership().get();
        self.removed = member.group.status().removed;
        (self.member, self.changing) = (Some(member), None);
    }

    /// Applies the current values of the directives that can change at run time to all Raft groups.
    /// Also needed after a group starts, because it begins with the values from process startup.
    pub(crate) fn tune_groups(&self, config: &Config) {
        for group in self.groups() {
            group.set_log_bytes_max(config.size("raft-log-max-bytes") as u64);
            group.set_scrub_rate(config.size("raft-scrub-rate") as u64);
        }
    }

    /// Restarts this witness's groups whose logs have failed. A group that is held by a task, such
    /// as a join, is handled once the task returns it.
    pub(crate) fn replace_failed(&mut self) -> Result<(), String> {
        let Some(context) = &self.context else {
            return Ok(());
        };
        context.replace_failed(&mut self.witness)
    }

    /// Closes the groups.
    pub async fn stop(&mut self) {
        // `member` may be `None` here. That is the case while a task is moving this node to another
        // shard, which closes the old Raft group and starts a new one.
        if let Some(member) = self.member.take() {
            close_in_time(member.stop()).await;
        }
        for group in std::mem::take(&mut self.witness).into_values() {
            close_in_time(group.stop()).await;
        }
    }
}

impl ShardControl for Shards {
    fn is_quorum(&self) -> bool {
        true
    }

    fn is_leader(&self) -> bool {
        self.leads()
    }

    fn follows(&self) -> bool {
        self.leads() && self.followed.is_some()
    }

    fn has_member(&self, node: &NodeId) -> bool {
        self.groups().iter().any(|group| group.has_member(*node))
    }

    fn request(&mut self, token: Token, request: ShardRequest) -> Result<(), ShardError> {
        self.queue.push_back((token, request));
        Ok(())
    }
}
