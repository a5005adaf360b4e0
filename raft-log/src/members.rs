//! Membership changes: the leader's side of joining and leaving a group. The other side is in
//! [`requests`], and leadership transfer in [`handover`].
//!
//! Adding or removing one voter takes one log entry. A learner that takes over another member's
//! vote ([`promotion`]) needs two: a joint configuration, and the final one. The current leader
//! drives multi-entry changes from the log's contents ([`tend`]), so a new leader completes them.
//! The requesting node is only notified of the result.

mod absence;
mod changes;
mod handover;
pub(crate) mod promotion;
mod records;
mod requests;
mod trial_election;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::ChangeMembers;
use openraft::ServerState;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::time::{sleep, timeout};

use crate::clock::Moment;
use crate::error::ChangeError;
use crate::group::{Core, Metrics, SharedState};
use crate::injected_bugs::injected;
use crate::raft::{LogId, Membership, Payload, StoredMembership, Types};
use crate::types::{Member, Role};
use absence::Missed;
pub use changes::{Changes, JoinsSuspended};
use holdfast_ids::{MemberId, NodeId};
use promotion::{CaughtUp, NEEDS_DATA_NODE, Seat};
pub use records::MemberRecords;

/// Maximum number of entries that a member may lag behind and still count as caught up.
const CAUGHT_UP_LAG_MAX: u64 = 64;
/// Timeout for one step of a membership change.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);
/// A member that responds to no request within this time is considered down. It is long enough for
/// two heartbeats to be sent.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a whole membership change on the leader.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Error text for a removal request that is out of date: the node has since rejoined the shard as a
/// new member with the same name.
const REJOINED: &str = "the node has rejoined the shard in the meantime";
/// Error text for a change that must wait until a data node is leader.
const WITNESS_LEADS: &str = "a witness is leading until a data node can take over";

type WriteError = RaftError<Types, ClientWriteError<Types>>;

/// Another node's membership status, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The node is a member, or may have been added by an entry that this node has not received
    /// yet.
    Member,
    /// The node was removed by a membership change that it has not seen.
    Removed,
}

/// Recent end positions of this node's log, sampled while it is leader.
#[derive(Debug, Default)]
pub struct Ends(VecDeque<(Moment, u64)>);

impl Ends {
    /// A member counts as caught up if it has the entries that the log had this long ago.
    const MOMENT: Duration = Duration::from_secs(1);

    fn note(&mut self, now: Moment, end: u64) {
        self.0.push_back((now, end));
        let is_old = |(at, _): &(Moment, u64)| now.since(*at) >= Ends::MOMENT;
        while self.0.get(1).is_some_and(is_old) {
            self.0.pop_front();
        }
    }

    /// Returns the end of the log about [`Ends::MOMENT`] ago, or `None` if there is no sample of
    /// that age.
    fn a_moment_ago(&self, now: Moment) -> Option<u64> {
        let (at, end) = *self.0.front()?;
        let age = now.since(at);
        (Ends::MOMENT..Ends::MOMENT * 2)
            .contains(&age)
            .then_some(end)
    }
}

/// A proposed membership.
pub struct Draft {
    from: StoredMembership,
    pub voters: BTreeSet<MemberId>,
    nodes: BTreeMap<MemberId, Member>,
}

impl Draft {
    /// Creates a draft from the current membership. Fails if the last change is not committed or is
    /// a joint configuration.
    pub fn of(metrics: &Metrics) -> Result<Draft, ChangeError> {
        let from = StoredMembership::clone(&metrics.membership_config);
        let membership = from.membership();
        let settled = metrics.membership_config == metrics.committed_membership_config
            && membership.get_joint_config().len() == 1;
        if !settled {
            return Err(ChangeError::Busy("another change is in progress".into()));
        }
        Ok(Draft {
            voters: membership.voter_ids().collect(),
            nodes: membership.nodes().map(|(id, m)| (*id, m.clone())).collect(),
            from,
        })
    }

    /// Returns the membership to append, which is joint if more than one voter differs.
    pub fn into_membership(self) -> Result<Membership, ChangeError> {
        let before: BTreeSet<MemberId> = self.from.membership().voter_ids().collect();
        let configs = match before.symmetric_difference(&self.voters).count() {
            0 | 1 => vec![self.voters],
            _ => vec![before, self.voters],
        };
        Membership::new(configs, self.nodes).map_err(|e| ChangeError::Refused(e.to_string()))
    }
}

/// Maintains the membership while this node is leader, and completes changes that any leader has
/// started.
pub async fn tend(core: Arc<Core>) {
    let mut told = 0;
    let mut missed = Missed::default();
    let mut caught_up = CaughtUp::default();
    while !core.stopping.load(Ordering::Relaxed) {
        core.doze(PAUSE).await;
        match core.leads() {
            Ok(()) => {
                let end = core.log.last().map_or(0, |last| last.index + 1);
                core.records.ends().note(core.clock.now(), end);
            }
            Err(_) => core.records.ends().0.clear(),
        }
        let membership = core.membership();
        let voters = membership.get_joint_config().last();
        let voters = voters.map_or(0, BTreeSet::len);
        if core.leads().is_ok()
            && std::mem::replace(&mut told, voters) != voters
            && voters.is_multiple_of(2)
        {
            tracing::warn!(
                shard = %core.config.shard,
                "the shard has {voters} voters and can lose {}, the same as with one voter fewer",
                voters / 2 - 1
            );
        }
        if let Err(error) = core.tend_once(&mut missed, &mut caught_up).await {
            tracing::debug!(shard = %core.config.shard, "membership unchanged: {error}");
        }
    }
}

impl Core {
    fn leads(&self) -> Result<(), ChangeError> {
        if self.metrics().state == ServerState::Leader {
            return Ok(());
        }
        let leader = self.leader_name();
        Err(ChangeError::NotLeader { leader })
    }

    /// Checks that this node is still entitled to decide on membership. Being leader in its own
    /// view is not enough. These must also hold:
    ///
    /// - It has committed an entry in its own term. Until then, another node could become leader
    ///   and commit a membership change that this one does not know of.
    /// - It is not transferring leadership, which allows the others to elect a new leader at once.
    /// - A quorum has acknowledged it recently. If it is partitioned, the others may already have a
    ///   new leader and a new membership.
    fn check_authority(&self) -> Result<(), ChangeError> {
        self.leads()?;
        let metrics = self.metrics();
        let leader_term = metrics.vote.leader_id;
        let committed = metrics.local_committed;
        if committed.is_none_or(|id| id.leader_id != leader_term) {
            return Err(ChangeError::Busy("the leader has just been elected".into()));
        }
        if SharedState::lock(&self.shared).leaving == Some(leader_term) {
            return Err(ChangeError::Busy(
                "leadership is being transferred to another node".into(),
            ));
        }
        let length = self
            .config
            .lease_under(self.context.acks.promise(leader_term));
        let since = self.leases.followed.followed_since(leader_term.term);
        match since.is_some_and(|since| self.clock.now() < since.after(length)) {
            true => Ok(()),
            false => Err(ChangeError::Busy("no quorum answers".into())),
        }
    }

    fn change_error(&self, e: WriteError) -> ChangeError {
        match e {
            RaftError::Fatal(_) => ChangeError::Stopped,
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => match self.leads() {
                // This node is leader, but has no quorum or is transferring leadership.
                Ok(()) => ChangeError::Busy("no quorum answers".into()),
                Err(e) => e,
            },
            RaftError::APIError(e) => ChangeError::Busy(e.to_string()),
        }
    }

    /// Appends the draft as one membership entry. If more than one voter differs, the entry is a
    /// joint configuration, which [`Core::leave_joint`] completes.
    async fn change(&self, draft: Draft) -> Result<(), ChangeError> {
        let metrics = self.metrics();
        let silent = |voter: &&MemberId| !self.follows(&metrics, voter);
        let missing: Vec<String> = draft
            .voters
            .iter()
            .filter(silent)
            .filter_map(|id| draft.nodes.get(id))
            .map(|member| member.name.to_string())
            .collect();
        if missing.len() * 2 >= draft.voters.len() {
            // Without a responsive majority, neither this entry nor any later one could be
            // committed.
            return Err(ChangeError::Busy(format!(
                "the shard would be left without a responsive, caught-up majority; the others: {}",
                missing.join(", ")
            )));
        }
        let only_if = Precondition::LastMembershipLogId {
            last_membership_log_id: *draft.from.log_id(),
        };
        let proposed = draft.into_membership()?;
        // Register the change, so that a sole voter stops granting itself a lease. It may no longer
        // be the only voter once the entry is appended.
        let _changing = self.changes.begin();
        let append = self
            .raft
            .append_membership(proposed, Payload::Blank, [only_if]);
        match timeout(STEP_TIMEOUT, append).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(self.change_error(e)),
            Err(_) => Err(ChangeError::Busy("the change is not committed yet".into())),
        }
    }

    /// Returns whether a member responds, accepts entries and is caught up. Leader only.
    fn follows(&self, metrics: &Metrics, member: &MemberId) -> bool {
        self.answers(metrics, member) && self.keeps_up(metrics, member)
    }

    /// Returns whether a member was last known to accept entries and to be caught up. A member with
    /// a full disk, which may be this node, still responds but accepts no entries. Leader only.
    pub fn keeps_up(&self, metrics: &Metrics, member: &MemberId) -> bool {
        match *member == self.config.me {
            true => self.log.stalled().is_none() && self.is_near(metrics, self.log.durable().end),
            false => self.is_caught_up(metrics, member) && !self.context.acks.is_full(member),
        }
    }

    /// Returns whether a member has responded recently. Leader only.
    pub fn answers(&self, metrics: &Metrics, member: &MemberId) -> bool {
        let heard = self.context.acks.heard(member, metrics.vote.leader_id);
        *member == self.config.me
            || heard.is_some_and(|at| self.clock.now().since(at) < self.config.election_max * 2)
    }

    /// Waits up to [`LIVENESS_TIMEOUT`] for a member to respond to a new request, and returns
    /// whether it did. Checking past responses is not enough, because there are none from a member
    /// that was just added, and none at all right after an election. Leader only.
    async fn runs(&self, member: &MemberId) -> bool {
        let began = self.clock.now();
        while self.clock.now().since(began) < LIVENESS_TIMEOUT {
            let leader_term = self.metrics().vote.leader_id;
            if self.context.acks.heard(member, leader_term) > Some(began) {
                return true;
            }
            sleep(PAUSE).await;
        }
        false
    }

    /// Returns whether a member is caught up and has the latest membership entry. That entry is
    /// required because a member without it might not know, after a restart, that it belongs to the
    /// shard. Leader only.
    fn is_caught_up(&self, metrics: &Metrics, member: &MemberId) -> bool {
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|r| r.get(member).copied().flatten());
        matched >= *metrics.membership_config.log_id()
            && self.is_near(metrics, matched.map_or(0, |id| id.index + 1))
    }

    /// Returns whether a log that ends at `end` lacks only a few entries, or only very recent ones.
    /// The second condition is needed because with slow commits, every member always lags by many
    /// entries. Leader only.
    fn is_near(&self, metrics: &Metrics, end: u64) -> bool {
        let last = metrics.last_log_index.map_or(0, |last| last + 1);
        let recent = self.records.ends().a_moment_ago(self.clock.now());
        end + CAUGHT_UP_LAG_MAX >= last || recent.is_some_and(|recent| end >= recent)
    }

    async fn tend_once(
        &self,
        missed: &mut Missed,
        caught_up: &mut CaughtUp,
    ) -> Result<(), ChangeError> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader || self.config.role == Role::Witness {
            *missed = Missed::default();
            *caught_up = CaughtUp::default();
            self.changes.set_refused(BTreeSet::new());
            return Ok(());
        }
        let spare = self.spare_voter(&metrics, missed);
        let third = self.third_voter(&metrics, missed);
        let stored = &metrics.membership_config;
        let membership = stored.membership();
        if membership.get_joint_config().len() > 1 {
            return match *stored == metrics.committed_membership_config {
                true => self.leave_joint().await,
                false => Ok(()),
            };
        }
        if let Some((node, member)) = self.outdated_member(membership) {
            Draft::of(&metrics)?;
            return self.describe(node, member).await;
        }
        let seats = self.seats(&metrics, caught_up);
        let refused = seats.iter().filter(|it| it.1 == Seat::NeedsDataNode);
        for witness in self.changes.set_refused(refused.map(|it| it.0).collect()) {
            let node = self.name_of(&witness);
            tracing::warn!(shard = %self.config.shard, %node, "{NEEDS_DATA_NODE}");
        }
        let ready = seats.into_iter().find_map(|(learner, seat)| match seat {
            Seat::New => Some((learner, None)),
            Seat::Of(voter) => Some((learner, Some(voter))),
            Seat::Wait | Seat::NeedsDataNode => None,
        });
        let leader_term = metrics.vote.leader_id;
        let is_own = stored
            .log_id()
            .is_some_and(|id| id.leader_id == leader_term);
        let ready = ready.filter(|_| is_own || !injected("joining_left_unfinished"));
        let is_even = membership.voter_ids().count().is_multiple_of(2);
        match (ready, spare.filter(|_| is_even), third) {
            (Some((learner, replaced)), ..) => {
                self.seat(learner, replaced, Draft::of(&metrics)?).await
            }
            (None, Some(voter), _) => self.take_vote(voter, Draft::of(&metrics)?).await,
            (None, None, Some(absent)) => self.give_vote(absent, Draft::of(&metrics)?).await,
            (None, None, None) => Ok(()),
        }
    }

    /// Promotes a learner to voter, either as an additional voter or in place of `replaced`.
    async fn seat(
        &self,
        learner: MemberId,
        replaced: Option<MemberId>,
        mut draft: Draft,
    ) -> Result<(), ChangeError> {
        // Read the new voter's clock, which must count as soon as it votes.
        if let Some(name) = self.membership().get_node(&learner).map(|it| it.name) {
            crate::greet::one(self, learner, name).await;
        }
        draft.voters.insert(learner);
        if let Some(replaced) = replaced {
            self.check_authority()?;
            draft.voters.remove(&replaced);
        }
        let promoted = self.promote(learner, draft).await;
        self.cuts().joining = None;
        self.compare_clocks();
        promoted?;
        let (shard, node) = (self.config.shard, self.name_of(&learner));
        let Some(replaced) = replaced else {
            tracing::info!(%shard, %node, "a member votes from now on");
            return Ok(());
        };
        let replaced = self.name_of(&replaced);
        tracing::info!(%shard, %node, "a member votes from now on, in place of node {replaced}");
        self.leave_joint().await
    }

    /// Replaces a committed joint configuration with its new voter set.
    async fn leave_joint(&self) -> Result<(), ChangeError> {
        // Decide whether a voter that is missing from the new set stays as a learner. It does if
        // both sets have the same size, which means that it is being replaced. A smaller new set
        // comes from early builds, which removed members this way, so the voter is dropped.
        let membership = self.membership();
        let configs = membership.get_joint_config();
        let retain = configs.first().map(BTreeSet::len) == configs.last().map(BTreeSet::len);
        let _changing = self.changes.begin();
        let finish = ChangeMembers::AddVoterIds(BTreeSet::new());
        match timeout(STEP_TIMEOUT, self.raft.change_membership(finish, retain)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(self.change_error(e)),
            Err(_) => Err(ChangeError::Busy("the change is not committed yet".into())),
        }
    }

    /// Promotes a learner, after waiting until it has every entry that the witnesses may have
    /// discarded. If it were promoted earlier and this leader then failed, a surviving witness
    /// could not send it those entries, although the two might form a majority.
    async fn promote(&self, learner: MemberId, draft: Draft) -> Result<(), ChangeError> {
        // From here on, the witnesses retain the entries that the learner lacks.
        self.cuts().joining = Some(learner);
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let metrics = self.metrics();
            let began = self.applied.first_index_of(metrics.vote.leader_id);
            let held = Self::matched(&metrics, &learner);
            if self.cuts().are_held(held, began) {
                return self.change(draft).await;
            }
            self.leads()?;
            if Instant::now() > deadline {
                return Err(ChangeError::Busy(
                    "the new member's log has not caught up".into(),
                ));
            }
            sleep(Duration::from_millis(2)).await;
        }
    }

    /// Returns the index after the last entry that a member is known to have. Leader only.
    fn matched(metrics: &Metrics, member: &MemberId) -> u64 {
        let replication = metrics.replication.as_ref();
        let matched = replication.and_then(|r| r.get(member).copied().flatten());
        matched.map_or(0, |id| id.index + 1)
    }

    /// Returns a member whose self-reported attributes differ from those in the log, because it was
    /// restarted with another version.
    fn outdated_member(&self, membership: &Membership) -> Option<(MemberId, Member)> {
        let (me, own) = (self.config.me, self.self_member());
        let told = self.records.told();
        membership.nodes().find_map(|(id, known)| {
            let now = if *id == me { &own } else { told.get(id)? };
            (now != known && now.role == known.role).then(|| (*id, now.clone()))
        })
    }

    /// Records a member's self-reported attributes. This node writes them to the log if it is
    /// leader or later becomes leader.
    pub fn on_told(&self, from: MemberId, member: Member) {
        let membership = self.membership();
        let mut told = self.records.told();
        told.insert(from, member);
        told.retain(|id, _| membership.get_node(id).is_some());
    }

    /// Performs one step towards making `node` a voter. Returns `true` once it is one. `has_log`
    /// means that the node has been a member before.
    pub async fn step_add(
        &self,
        node: MemberId,
        member: Member,
        has_log: bool,
    ) -> Result<bool, ChangeError> {
        if self.excluded.0.contains(&node) {
            return Err(ChangeError::Removed);
        }
        self.check_authority()?;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        match membership.get_node(&node) {
            // A node that has a log but is not in the membership was removed. Reply `Removed` only
            // once that removal is committed, because the node then deletes its log, and the shard
            // may need that log until then.
            None if has_log => Draft::of(&metrics).and(Err(ChangeError::Removed)),
            // A witness does not know the active format level, so it cannot check that the node can
            // read the log.
            None if self.config.role == Role::Witness => {
                Err(ChangeError::Busy(WITNESS_LEADS.into()))
            }
            None => {
                let mut draft = Draft::of(&metrics)?;
                // If a member with this node's name already exists, the node has lost its log and
                // is rejoining under a new member id. The old member must be removed first.
                let before = draft.nodes.iter().find(|(_, m)| m.name == member.name);
                if let Some((before, _)) = before {
                    let before = *before;
                    if before == self.config.me {
                        return Err(ChangeError::Refused(
                            "a node with this ID leads the shard".into(),
                        ));
                    }
                    if self.runs(&before).await {
                        let why = "a node with this ID is a member, and answers. If two nodes run \
                             with copies of the same directory, empty this node's directory and \
                             join it as a new node";
                        return Err(ChangeError::Refused(why.into()));
                    }
                    draft.nodes.remove(&before);
                    draft.voters.remove(&before);
                } else {
                    let reads = member.level;
                    draft.nodes.insert(node, member);
                    // Register the change before reading the format level. `Group::level` does the
                    // reverse when it raises the level, so at least one side sees the other. A node
                    // that cannot read the new level is thus never added.
                    let _changing = self.changes.begin();
                    if self.changes.are_joins_suspended() {
                        return Err(ChangeError::Busy("the leader is leaving the shard".into()));
                    }
                    let level = self.level.load(Ordering::SeqCst);
                    if reads < level {
                        return Err(ChangeError::Refused(format!(
                            "the shard's log has format level {level}, but this node's version \
                             supports levels up to {reads}: start it with the version that the \
                             other nodes of the shard run"
                        )));
                    }
                    return self.change(draft).await.map(|()| false);
                }
                self.change(draft).await?;
                Ok(false)
            }
            Some(known) if known.role != member.role => Err(ChangeError::Refused(
                "a member cannot change its role".into(),
            )),
            Some(known) if *known != member => {
                self.on_told(node, member.clone());
                Draft::of(&metrics)?;
                self.describe(node, member).await?;
                Ok(false)
            }
            Some(_) if self.changes.is_refused(&node) => {
                Err(ChangeError::Refused(NEEDS_DATA_NODE.into()))
            }
            // The node is already a member, and `tend` promotes it in the background. Report
            // success only once it votes and has caught up. Both checks are needed, because a
            // member can also be promoted while it is offline.
            Some(_) => {
                let votes = membership.voter_ids().any(|voter| voter == node);
                let has_all = node == self.config.me || self.is_caught_up(&metrics, &node);
                Ok(votes && has_all && Draft::of(&metrics).is_ok())
            }
        }
    }

    /// Updates a member's attributes in the log.
    async fn describe(&self, node: MemberId, member: Member) -> Result<(), ChangeError> {
        let change = ChangeMembers::SetNodes([(node, member)].into());
        match timeout(STEP_TIMEOUT, self.raft.change_membership(change, false)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(self.change_error(e)),
            Err(_) => Err(ChangeError::Busy("the change is not committed yet".into())),
        }
    }

    /// Performs one step towards removing node `name`, at the request of member `asker`. Returns
    /// `true` once the node is no longer a member. `meant` is the member that had this name when
    /// the request was made, if known.
    pub async fn step_remove(
        self: &Arc<Self>,
        name: NodeId,
        meant: Option<MemberId>,
        asker: MemberId,
    ) -> Result<bool, ChangeError> {
        self.check_authority()?;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let gone = membership
            .nodes()
            .find(|(_, member)| member.name == name)
            .map(|(id, _)| *id);
        let Some(gone) = gone else {
            return Ok(Draft::of(&metrics).is_ok());
        };
        let mut draft = Draft::of(&metrics)?;
        if membership.get_node(&asker).is_none() {
            // The requester is no longer a member, so reject the request. It may be a delayed leave
            // request from a node that has since rejoined under the same name, and would remove the
            // new member.
            return Err(ChangeError::Removed);
        }
        if meant.is_some_and(|meant| meant != gone) {
            return Err(match asker == self.config.me {
                true => ChangeError::Refused(REJOINED.into()),
                // Either the other member's request was delayed, or that member has not seen the
                // rejoin yet.
                false => ChangeError::Busy(REJOINED.into()),
            });
        }
        let voted = draft.voters.remove(&gone);
        draft.nodes.remove(&gone);
        let keeps_data = |id: &&MemberId| {
            let member = draft.nodes.get(id);
            member.is_some_and(|member| member.role == Role::Data)
        };
        if !draft.voters.iter().any(|id| keeps_data(&id)) {
            return Err(ChangeError::Refused(
                "it is the last data node of the shard".into(),
            ));
        }
        if voted {
            self.check_min_voters(&draft)?;
        }
        if gone == self.config.me {
            let next = self
                .next_leader()
                .await
                .ok_or_else(|| ChangeError::Busy("no other voting data node responds".into()))?;
            self.hand_over(next).await?;
            return Err(ChangeError::Busy(
                "leadership was transferred to another node first".into(),
            ));
        }
        let leaves_two = voted && draft.voters.len() == 2 && draft.nodes.len() > 2;
        self.change(draft).await?;
        if leaves_two && let Err(error) = self.restore_third_voter().await {
            // The removal has succeeded regardless, and `tend` retries this step.
            tracing::debug!(shard = %self.config.shard, "two voters remain: {error}");
        }
        Ok(true)
    }

    /// Rejects a draft with fewer voters than `durability-min-voters` requires.
    fn check_min_voters(&self, draft: &Draft) -> Result<(), ChangeError> {
        let shard = self.config.shard;
        let (min, left) = (self.context.links.min_voters(&shard), draft.voters.len());
        match self.config.role {
            _ if left >= min => Ok(()),
            // A witness does not know whether the shard has data, so it leaves the decision to a
            // data node.
            Role::Witness => Err(ChangeError::Busy(WITNESS_LEADS.into())),
            Role::Data => Err(ChangeError::Refused(format!(
                "'durability-min-voters' is {min}, and the voters of shard {shard} would be \
                 {left}. Add a replacement first"
            ))),
        }
    }

    /// Returns the membership status of `member`, whose newest membership entry is `known`.
    pub fn standing(&self, member: &MemberId, known: Option<LogId>) -> Standing {
        let metrics = self.metrics();
        // Only a committed removal counts, because an uncommitted change may still be discarded.
        let mine = &metrics.committed_membership_config;
        let coming = metrics.membership_config.membership().get_node(member);
        match mine.membership().get_node(member).or(coming) {
            None if *mine.log_id() > known => Standing::Removed,
            _ => Standing::Member,
        }
    }

    /// Repeats `step` until it returns `true`, fails permanently, or [`CHANGE_TIMEOUT`] elapses.
    pub async fn until_done<F>(&self, mut step: impl FnMut() -> F) -> Result<(), ChangeError>
    where
        F: Future<Output = Result<bool, ChangeError>>,
    {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            match step().await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(ChangeError::Busy(_)) if Instant::now() < deadline => {}
                Err(e) => return Err(e),
            }
            if Instant::now() >= deadline {
                return Err(ChangeError::Busy("not completed within a minute".into()));
            }
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `Ends` must report where the log ended one second ago. With slow commits, every member
    /// always lags by many entries, so a limit on the entry count alone would never promote a
    /// learner.
    #[test]
    fn ends_reports_the_log_end_of_one_second_ago() {
        let at = |ms| Moment::default().after(Duration::from_millis(ms));
        let mut ends = Ends::default();
        for tenths in 0..=30 {
            let now = at(tenths * 100);
            ends.note(now, tenths);
            assert_eq!(ends.a_moment_ago(now), tenths.checked_sub(10));
        }
        assert_eq!(ends.a_moment_ago(at(3900)), Some(20));
        assert_eq!(ends.a_moment_ago(at(4000)), None, "that is long ago");
    }

    /// A membership change must wait until the previous one is committed. An uncommitted change may
    /// still be discarded, and building on it could give two leaders disjoint majorities.
    #[test]
    fn membership_change_requires_the_previous_one_to_be_committed() {
        let [a, b] = [1, 2].map(|n| MemberId([n; 20]));
        let (one, both) = (BTreeSet::from([a]), BTreeSet::from([a, b]));
        let stored = |index, configs: &[&BTreeSet<MemberId>]| {
            let configs = configs.iter().map(|voters| (*voters).clone()).collect();
            let nodes = BTreeMap::from([a, b].map(|id| (id, Member::default())));
            let membership = Membership::new(configs, nodes).expect("all have nodes");
            let entry = Some(crate::raft::log_id(1, a, index));
            Arc::new(StoredMembership::new(entry, membership))
        };
        let may_change = |newest: &Arc<StoredMembership>, committed: &Arc<StoredMembership>| {
            let mut metrics = Metrics::new_initial(a);
            metrics.membership_config = newest.clone();
            metrics.committed_membership_config = committed.clone();
            Draft::of(&metrics).is_ok()
        };
        let (first, next) = (stored(0, &[&one]), stored(5, &[&both]));
        assert!(may_change(&first, &first) && may_change(&next, &next));
        assert!(!may_change(&next, &first));
        // A joint configuration.
        let half = stored(7, &[&one, &both]);
        assert!(!may_change(&half, &half));
    }
}
