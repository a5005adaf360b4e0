//! Changes of the group: joining and leaving. Who leads next is in [`handover`].
//!
//! A change that adds or removes one voter is one entry of the log. A learner that takes over
//! another member's vote ([`seats`]) needs two: a joint configuration, and the final one. Whatever
//! takes several entries is driven by the current leader from what the log says ([`tend`]), so a
//! new leader completes it. The node that asked is only notified of the result.

mod absence;
mod changes;
mod handover;
mod records;
mod rehearsal;
mod seats;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_proto::raft as wire;
use openraft::ChangeMembers;
use openraft::ServerState;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::time::{sleep, timeout};

use crate::clock::Moment;
use crate::error::ChangeError;
use crate::group::{Core, Metrics, SharedState};
use crate::net::Callee;
use crate::planted::planted;
use crate::raft::{
    LogId, Membership, Payload, StoredMembership, Types, id_bytes, log_id_to_wire, mark_to_wire,
    member_to_wire,
};
use crate::types::{Member, Role};
use absence::Missed;
pub use changes::Changes;
use holdfast_ids::{MemberId, NodeId};
pub use records::MemberRecords;
use seats::{CaughtUp, NEEDS_DATA_NODE, Seat};

/// A learner may become a voter when it lacks no more entries than this.
const LEVEL: u64 = 64;
/// One step of a change may take this long.
const STEP: Duration = Duration::from_secs(5);
/// One call of another node for such a step.
const CALL: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_millis(100);
/// Whoever answers nothing that is sent in this time does not run. Heartbeats come twice in it.
const ALIVE: Duration = Duration::from_secs(2);
/// Nobody has answered for this long.
const SILENCE: Duration = Duration::from_secs(30);
/// A change as a whole, on the leader.
const CHANGE: Duration = Duration::from_secs(60);
/// A request to join may be carried out so much later. The node has given up waiting by then, but
/// its system goes on sending what a broken network has held up.
const STRAY: Duration = Duration::from_secs(120);

/// Why a node is not removed: the member that was meant is gone already.
const REJOINED: &str = "the node has joined the shard again meanwhile";
/// Why a change has to wait.
const WITNESS_LEADS: &str = "a witness leads until a data node can";

type WriteError = RaftError<Types, ClientWriteError<Types>>;

/// What this node knows of whether another one is a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is one, or this node may not have heard of it yet.
    Member,
    /// It was one, by a membership that it has not heard of.
    Removed,
}

/// Where the log of this node ended lately, while it leads.
#[derive(Debug, Default)]
pub struct Ends(VecDeque<(Moment, u64)>);

impl Ends {
    /// Whoever has what was there before so long is not far behind.
    const MOMENT: Duration = Duration::from_secs(1);

    fn note(&mut self, now: Moment, end: u64) {
        self.0.push_back((now, end));
        let is_old = |(at, _): &(Moment, u64)| now.since(*at) >= Ends::MOMENT;
        while self.0.get(1).is_some_and(is_old) {
            self.0.pop_front();
        }
    }

    /// `None` if that is not known, or only of a time long gone.
    fn a_moment_ago(&self, now: Moment) -> Option<u64> {
        let (at, end) = *self.0.front()?;
        let age = now.since(at);
        (Ends::MOMENT..Ends::MOMENT * 2)
            .contains(&age)
            .then_some(end)
    }
}

/// The members as they are to be.
struct Draft {
    from: StoredMembership,
    voters: BTreeSet<MemberId>,
    nodes: BTreeMap<MemberId, Member>,
}

impl Draft {
    /// Begins with the members as they are, once the last change is committed.
    fn of(metrics: &Metrics) -> Result<Draft, ChangeError> {
        let from = StoredMembership::clone(&metrics.membership_config);
        let membership = from.membership();
        let settled = metrics.membership_config == metrics.committed_membership_config
            && membership.get_joint_config().len() == 1;
        if !settled {
            return Err(ChangeError::Busy("another change is under way".into()));
        }
        Ok(Draft {
            voters: membership.voter_ids().collect(),
            nodes: membership.nodes().map(|(id, m)| (*id, m.clone())).collect(),
            from,
        })
    }
}

/// Looks after the members while this node leads: completes what anybody has begun.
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
                "the shard has {voters} voters and can lose {}: no more than with one voter less",
                voters / 2 - 1
            );
        }
        if let Err(error) = core.tend_once(&mut missed, &mut caught_up).await {
            tracing::debug!(shard = %core.config.shard, "the members stay as they are: {error}");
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

    /// Whether this node speaks for the group: it leads, and a quorum has followed it lately. One that is cut off from the
    /// others goes on leading by its own account, while they may have another leader and other members.
    /// Once it lets them go, nothing that they have promised keeps them from that.
    ///
    /// An entry of its own must be committed, too. Before that another node may come to lead, and
    /// commit a change of the members that this one does not know.
    fn speaks(&self) -> Result<(), ChangeError> {
        self.leads()?;
        let metrics = self.metrics();
        let leader_term = metrics.vote.leader_id;
        let committed = metrics.local_committed;
        if committed.is_none_or(|id| id.leader_id != leader_term) {
            return Err(ChangeError::Busy("the leader has just been elected".into()));
        }
        if SharedState::lock(&self.shared).leaving == Some(leader_term) {
            return Err(ChangeError::Busy("another node is to lead".into()));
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
                // It leads without a quorum, or hands over.
                Ok(()) => ChangeError::Busy("no quorum answers".into()),
                Err(e) => e,
            },
            RaftError::APIError(e) => ChangeError::Busy(e.to_string()),
        }
    }

    /// Makes the draft the group's membership, by one entry. If more than one voter differs, that
    /// is a joint configuration, which [`Core::leave_joint`] completes.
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
            // The entry could never be committed, nor anything behind it.
            return Err(ChangeError::Busy(format!(
                "the shard would be left without a majority that answers and is level; the others: {}",
                missing.join(", ")
            )));
        }
        let before: BTreeSet<MemberId> = draft.from.membership().voter_ids().collect();
        let configs = match before.symmetric_difference(&draft.voters).count() {
            0 | 1 => vec![draft.voters],
            _ => vec![before, draft.voters],
        };
        let proposed = Membership::new(configs, draft.nodes)
            .map_err(|e| ChangeError::Refused(e.to_string()))?;
        let only_if = Precondition::LastMembershipLogId {
            last_membership_log_id: *draft.from.log_id(),
        };
        // From here on this node may not be the only voter any more.
        let _changing = self.changes.begin();
        let append = self
            .raft
            .append_membership(proposed, Payload::Blank, [only_if]);
        match timeout(STEP, append).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(self.change_error(e)),
            Err(_) => Err(ChangeError::Busy("the change is not committed yet".into())),
        }
    }

    /// On the leader: whether a member answers, takes entries, and lacks only a few.
    fn follows(&self, metrics: &Metrics, member: &MemberId) -> bool {
        self.answers(metrics, member) && self.keeps_up(metrics, member)
    }

    /// On the leader: whether a member takes entries and lacks only a few, as far as it was heard.
    /// One whose disk is full answers, and takes none. This node may be such a one.
    pub fn keeps_up(&self, metrics: &Metrics, member: &MemberId) -> bool {
        match *member == self.config.me {
            true => self.log.stalled().is_none() && self.is_near(metrics, self.log.durable().end),
            false => self.is_level(metrics, member) && !self.context.acks.is_full(member),
        }
    }

    /// On the leader: whether a member has answered lately.
    fn answers(&self, metrics: &Metrics, member: &MemberId) -> bool {
        let heard = self.context.acks.heard(member, metrics.vote.leader_id);
        *member == self.config.me
            || heard.is_some_and(|at| self.clock.now().since(at) < self.config.election_max * 2)
    }

    /// On the leader: whether a member answers anything that it is sent from now on. What was heard
    /// of it before does not tell: one that was just taken in has not answered yet, and none has
    /// when a leader was just elected.
    async fn runs(&self, member: &MemberId) -> bool {
        let began = self.clock.now();
        while self.clock.now().since(began) < ALIVE {
            let leader_term = self.metrics().vote.leader_id;
            if self.context.acks.heard(member, leader_term) > Some(began) {
                return true;
            }
            sleep(PAUSE).await;
        }
        false
    }

    /// On the leader: whether a member lacks only a few entries, and holds the one that admitted it. Without that it
    /// would not know after a restart that it is one.
    fn is_level(&self, metrics: &Metrics, member: &MemberId) -> bool {
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|r| r.get(member).copied().flatten());
        matched >= *metrics.membership_config.log_id()
            && self.is_near(metrics, matched.map_or(0, |id| id.index + 1))
    }

    /// On the leader: whether a log that ends there lacks only a few entries, or only those of the last moment. Where
    /// commits take long, everybody always lacks many.
    fn is_near(&self, metrics: &Metrics, end: u64) -> bool {
        let last = metrics.last_log_index.map_or(0, |last| last + 1);
        let recent = self.records.ends().a_moment_ago(self.clock.now());
        end + LEVEL >= last || recent.is_some_and(|recent| end >= recent)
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
        if let Some((node, member)) = self.news_of(membership) {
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
        let ready = ready.filter(|_| is_own || !planted("joining_left_unfinished"));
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

    /// Gives a learner a vote: an additional one, or that of `replaced`.
    async fn seat(
        &self,
        learner: MemberId,
        replaced: Option<MemberId>,
        mut draft: Draft,
    ) -> Result<(), ChangeError> {
        draft.voters.insert(learner);
        if let Some(replaced) = replaced {
            self.speaks()?;
            draft.voters.remove(&replaced);
        }
        let promoted = self.promote(learner, draft).await;
        self.cuts().joining = None;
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

    /// Replaces a committed joint configuration by its new voters.
    async fn leave_joint(&self) -> Result<(), ChangeError> {
        // A voter that was replaced stays a member. Early builds also removed members by a joint
        // configuration, in which case the new voters are fewer.
        let membership = self.membership();
        let configs = membership.get_joint_config();
        let retain = configs.first().map(BTreeSet::len) == configs.last().map(BTreeSet::len);
        let _changing = self.changes.begin();
        let finish = ChangeMembers::AddVoterIds(BTreeSet::new());
        match timeout(STEP, self.raft.change_membership(finish, retain)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(self.change_error(e)),
            Err(_) => Err(ChangeError::Busy("the change is not committed yet".into())),
        }
    }

    /// Makes a learner a voter once it holds all that the witnesses may have cut. Should this node be lost then, nobody
    /// else could give it what it lacks, though a majority is left.
    async fn promote(&self, learner: MemberId, draft: Draft) -> Result<(), ChangeError> {
        // From here on they keep what it lacks.
        self.cuts().joining = Some(learner);
        let deadline = Instant::now() + STEP;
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
                    "the new member's log is not level".into(),
                ));
            }
            sleep(Duration::from_millis(2)).await;
        }
    }

    /// On the leader: the index behind the last entry that a member is known to hold.
    fn matched(metrics: &Metrics, member: &MemberId) -> u64 {
        let replication = metrics.replication.as_ref();
        let matched = replication.and_then(|r| r.get(member).copied().flatten());
        matched.map_or(0, |id| id.index + 1)
    }

    /// A member that is not what the log says of it: it was started with another version since.
    fn news_of(&self, membership: &Membership) -> Option<(MemberId, Member)> {
        let (me, own) = (self.config.me, self.self_member());
        let told = self.records.told();
        membership.nodes().find_map(|(id, known)| {
            let now = if *id == me { &own } else { told.get(id)? };
            (now != known && now.role == known.role).then(|| (*id, now.clone()))
        })
    }

    /// A member has said what it is. Whoever leads, now or later, sees to it that the log says so, too.
    pub fn on_told(&self, from: MemberId, member: Member) {
        let membership = self.membership();
        let mut told = self.records.told();
        told.insert(from, member);
        told.retain(|id, _| membership.get_node(id).is_some());
    }

    /// One step towards `node` being a voter. True once it is. `has_log`: it has been a member already.
    pub async fn step_add(
        &self,
        node: MemberId,
        member: Member,
        has_log: bool,
    ) -> Result<bool, ChangeError> {
        if self.excluded.0.contains(&node) {
            return Err(ChangeError::Removed);
        }
        self.speaks()?;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        match membership.get_node(&node) {
            // Whoever hears this deletes its log. Until the removal is committed, that may be needed.
            None if has_log => Draft::of(&metrics).and(Err(ChangeError::Removed)),
            // It never hears which format level is in force. The node might not read the log.
            None if self.config.role == Role::Witness => {
                Err(ChangeError::Busy(WITNESS_LEADS.into()))
            }
            None => {
                let mut draft = Draft::of(&metrics)?;
                // The node has begun anew: what it was before has no log any more.
                let before = draft.nodes.iter().find(|(_, m)| m.name == member.name);
                if let Some((before, _)) = before {
                    let before = *before;
                    if before == self.config.me {
                        return Err(ChangeError::Refused(
                            "a node of this name leads the shard".into(),
                        ));
                    }
                    if self.runs(&before).await {
                        let why = "a node of this name is a member, and answers. If two run \
                                   with copies of one directory, empty that of this one, and \
                                   join it as a new node";
                        return Err(ChangeError::Refused(why.into()));
                    }
                    draft.nodes.remove(&before);
                    draft.voters.remove(&before);
                } else {
                    let reads = member.level;
                    draft.nodes.insert(node, member);
                    // In this order: see `Group::level`.
                    let _changing = self.changes.begin();
                    let level = self.level.load(Ordering::SeqCst);
                    if reads < level {
                        return Err(ChangeError::Refused(format!(
                            "the shard's log has format level {level}, and this node's version knows levels up to \
                             {reads}: start it with the version that the other nodes of the shard have"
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
            // Once it has the log, `tend` makes it a voter. One that was away may be one before.
            Some(_) => {
                let votes = membership.voter_ids().any(|voter| voter == node);
                let has_all = node == self.config.me || self.is_level(&metrics, &node);
                Ok(votes && has_all && Draft::of(&metrics).is_ok())
            }
        }
    }

    /// Changes what the log says of a member.
    async fn describe(&self, node: MemberId, member: Member) -> Result<(), ChangeError> {
        let change = ChangeMembers::SetNodes([(node, member)].into());
        match timeout(STEP, self.raft.change_membership(change, false)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(self.change_error(e)),
            Err(_) => Err(ChangeError::Busy("the change is not committed yet".into())),
        }
    }

    /// One step towards the node being no member, as member `asker` wants. True once it is none.
    /// `meant` is the member that had the name when this was asked, if that is known.
    pub async fn step_remove(
        self: &Arc<Self>,
        name: NodeId,
        meant: Option<MemberId>,
        asker: MemberId,
    ) -> Result<bool, ChangeError> {
        self.speaks()?;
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
            // It may have asked to leave, long ago. By now its node has joined again, and is
            // another member of the same name.
            return Err(ChangeError::Removed);
        }
        if meant.is_some_and(|meant| meant != gone) {
            return Err(match asker == self.config.me {
                true => ChangeError::Refused(REJOINED.into()),
                // The request of another member has come late. Or that one has yet to hear of this.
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
                .ok_or_else(|| ChangeError::Busy("no other data node that votes answers".into()))?;
            self.hand_over(next).await?;
            return Err(ChangeError::Busy(
                "handed over to another node first".into(),
            ));
        }
        let leaves_two = voted && draft.voters.len() == 2 && draft.nodes.len() > 2;
        self.change(draft).await?;
        if leaves_two && let Err(error) = self.restore_third_voter().await {
            // The removal stands, and `tend` tries again.
            tracing::debug!(shard = %self.config.shard, "two voters are left: {error}");
        }
        Ok(true)
    }

    /// Refuses a draft with fewer voters than the operator requires.
    fn check_min_voters(&self, draft: &Draft) -> Result<(), ChangeError> {
        let shard = self.config.shard;
        let (min, left) = (self.context.links.min_voters(&shard), draft.voters.len());
        match self.config.role {
            _ if left >= min => Ok(()),
            // It does not know whether the shard has data.
            Role::Witness => Err(ChangeError::Busy(WITNESS_LEADS.into())),
            Role::Data => Err(ChangeError::Refused(format!(
                "'durability-min-voters' is {min}, and the voters of shard {shard} would be \
                 {left}. Add a replacement first"
            ))),
        }
    }

    /// What this node knows of the standing of `member`, whose newest membership is that of entry `known`.
    pub fn standing(&self, member: &MemberId, known: Option<LogId>) -> Standing {
        let metrics = self.metrics();
        // A change that is not committed may never have been.
        let mine = &metrics.committed_membership_config;
        let coming = metrics.membership_config.membership().get_node(member);
        match mine.membership().get_node(member).or(coming) {
            None if *mine.log_id() > known => Standing::Removed,
            _ => Standing::Member,
        }
    }

    /// Repeats a step until it is done.
    pub async fn until_done<F>(&self, mut step: impl FnMut() -> F) -> Result<(), ChangeError>
    where
        F: Future<Output = Result<bool, ChangeError>>,
    {
        let deadline = Instant::now() + CHANGE;
        loop {
            match step().await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(ChangeError::Busy(_)) if Instant::now() < deadline => {}
                Err(e) => return Err(e),
            }
            if Instant::now() >= deadline {
                return Err(ChangeError::Busy("not done within a minute".into()));
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks whoever answers, until it is done.
    async fn ask<F>(
        &self,
        mut nodes: Vec<NodeId>,
        mut call: impl FnMut(NodeId) -> F,
    ) -> Result<(), ChangeError>
    where
        F: Future<Output = Result<wire::MemberReply, String>>,
    {
        use wire::member_reply::Outcome;
        if nodes.is_empty() {
            return Err(ChangeError::Refused("no member is known".into()));
        }
        let mut heard = Instant::now();
        let mut turn = 0;
        while !self.stopping.load(Ordering::Relaxed) {
            let node = nodes[turn % nodes.len()];
            turn += 1;
            let problem = match timeout(CALL, call(node)).await {
                Ok(Ok(reply)) => match reply.outcome() {
                    Outcome::Done => return Ok(()),
                    Outcome::Refused => return Err(ChangeError::Refused(reply.error)),
                    Outcome::Removed => return Err(ChangeError::Removed),
                    Outcome::InProgress => {
                        heard = Instant::now();
                        // The same one again.
                        turn -= 1;
                        reply.error
                    }
                    Outcome::NotLeader | Outcome::Unspecified => {
                        if let Ok(leader) = NodeId::from_slice(&reply.leader) {
                            let known = nodes.iter().position(|known| *known == leader);
                            turn = known.unwrap_or(nodes.len());
                            if known.is_none() {
                                nodes.push(leader);
                            }
                        }
                        "no leader answers".into()
                    }
                },
                Ok(Err(e)) => e,
                Err(_) => "no answer".into(),
            };
            if heard.elapsed() > SILENCE {
                return Err(ChangeError::Busy(problem));
            }
            sleep(PAUSE).await;
        }
        Err(ChangeError::Stopped)
    }

    /// Learns the shard's secret from any of the nodes, and keeps it.
    #[cfg(not(madsim))]
    pub async fn enroll(&self, via: &[NodeId]) -> Result<(), ChangeError> {
        let since = Instant::now();
        let mut next = via.iter().cycle();
        while self.context.secrets.get().is_none() {
            let Some(node) = next.next() else {
                return Err(ChangeError::Refused("no member is known".into()));
            };
            match crate::connector::ask_secrets(&self.context, node).await {
                Ok(Ok(secrets)) => {
                    let written = secrets.write(&*self.context.disk, &self.config.dir).await;
                    written.map_err(|e| ChangeError::Refused(e.to_string()))?;
                    // Another attempt may have been as fast; they are the same.
                    let _ = self.context.secrets.set(secrets);
                }
                Ok(Err(refusal)) => return Err(ChangeError::Refused(refusal.to_string())),
                Err(silent) if since.elapsed() > SILENCE => return Err(ChangeError::Busy(silent)),
                Err(_) => sleep(PAUSE).await,
            }
        }
        Ok(())
    }

    /// Whether the shard has another secret than this node's log. It was rebuilt without this node
    /// then, and those that have joined since do not even understand it.
    ///
    /// If that secret is known to have ended, it is the others who were given up. This log may be
    /// all that is left of the shard then.
    #[cfg(not(madsim))]
    async fn is_disowned(&self, via: &[NodeId]) -> bool {
        for node in via {
            let told = crate::connector::ask_secrets(&self.context, node).await;
            if let Ok(Ok(secrets)) = told {
                return !self.lines().contains(&secrets.present.line());
            }
        }
        false
    }

    pub async fn join(&self, via: &[NodeId]) -> Result<(), ChangeError> {
        if self.stopping.load(Ordering::Relaxed) {
            return Err(ChangeError::Stopped);
        }
        #[cfg(not(madsim))]
        self.enroll(via).await?;
        // Whoever hears a leader is counted on. The node that is asked may itself be given up. Also
        // without a log: the secret may be left from an attempt before the shard was rebuilt.
        #[cfg(not(madsim))]
        if !self.status().is_led() && self.is_disowned(via).await {
            return Err(ChangeError::Removed);
        }
        self.ask_to_join(via.to_vec()).await
    }

    /// Goes by the leader's word, whoever is asked.
    async fn ask_to_join(&self, via: Vec<NodeId>) -> Result<(), ChangeError> {
        self.ask(via, |name| async move {
            let mut client = self.context.client(Callee { name, id: None })?;
            if !self.has_log() {
                self.records.on_asked_without_log(self.clock.now());
            }
            let request = wire::JoinRequest {
                route: Some(self.context.route(None)),
                member: Some(member_to_wire(&self.config.me, &self.self_member())),
                has_log: self.has_log(),
                past: self.context.incarnations.past().to_vec(),
                started: Some(mark_to_wire(self.context.incarnations.started)),
                committed: self.committed_membership(),
            };
            match client.join(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                // Given up when the shard was rebuilt without it.
                Err(status) if status.code() == tonic::Code::PermissionDenied => {
                    let outcome = wire::member_reply::Outcome::Removed as i32;
                    Ok(wire::MemberReply {
                        outcome,
                        ..wire::MemberReply::default()
                    })
                }
                Err(status) => Err(format!("{name}: {status}")),
            }
        })
        .await
    }

    /// The entry with the newest membership that this node knows to be committed. Every leader has
    /// it.
    fn committed_membership(&self) -> Option<wire::LogId> {
        let members = self.metrics().committed_membership_config;
        members.log_id().as_ref().map(log_id_to_wire)
    }

    /// Whether the leader says that this node is no member. `via` are members that say so, too. But
    /// they may have yet to hear that it was admitted.
    pub async fn is_turned_away(&self, via: &[NodeId]) -> bool {
        if !self.is_refusal_final() {
            return false;
        }
        let answer = timeout(STEP, self.join(via)).await;
        matches!(answer, Ok(Err(ChangeError::Removed)))
    }

    /// The same, where no leader speaks to this node. Nobody may be left of those that its log names. So
    /// it also asks those that the cluster takes for nodes of this shard.
    ///
    /// Members are greeted, but may know no better: if the leader that took this node in was lost
    /// before the others had that entry, they have no later membership.
    pub async fn is_left_behind(&self) -> bool {
        let mut asked = self.context.links.nodes_of(&self.config.shard);
        let (own, known) = (self.self_member().name, self.known_members());
        let named = known.into_iter().map(|(_, member)| member.name);
        for name in named.filter(|name| *name != own) {
            if !asked.contains(&name) {
                asked.push(name);
            }
        }
        if asked.is_empty() || !self.is_refusal_final() {
            return false;
        }
        let answer = timeout(STEP, self.ask_to_join(asked)).await;
        matches!(answer, Ok(Err(ChangeError::Removed)))
    }

    /// Whether this node is no member if the leader does not take it in.
    ///
    /// A node that has a log is not admitted anew. Without one it could be, also by a request that
    /// is still under way.
    fn is_refusal_final(&self) -> bool {
        if !self.has_log() {
            return false;
        }
        // In this order: see `Core::ask_to_join`.
        let asked = self.records.asked_without_log();
        asked.is_none_or(|at| self.clock.now().since(at) >= STRAY)
    }

    /// The members that this node's log names, and those that others have told of if it does not
    /// reach so far.
    fn known_members(&self) -> Vec<(MemberId, Member)> {
        let (own, newer) = (self.membership(), self.newer_membership());
        let members = own.nodes().chain(newer.iter().flat_map(Membership::nodes));
        members.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Whether a leader counts this node among the members though its log names nobody yet. The
    /// first snapshot is on its way then.
    pub fn is_being_taken_in(&self) -> bool {
        let newer = self.newer_membership();
        let is_member = newer.is_some_and(|newer| newer.get_node(&self.config.me).is_some());
        is_member && self.log.last().is_none() && self.status().is_led()
    }

    pub async fn leave(self: &Arc<Self>) -> Result<(), ChangeError> {
        let me = self.config.name;
        let others: Vec<NodeId> = self
            .known_members()
            .into_iter()
            .map(|(_, member)| member.name)
            .filter(|name| *name != me)
            .collect();
        // A leader first hands over; a lone node has nobody to leave.
        if self.leads().is_ok() && !others.is_empty() {
            match self.step_remove(me, None, self.config.me).await {
                Ok(_) | Err(ChangeError::Busy(_) | ChangeError::NotLeader { .. }) => {}
                Err(e) => return Err(e),
            }
        }
        match self.ask_removal(me, Some(self.config.me), others).await {
            // It is no member, and another one has its name by now.
            Err(ChangeError::Removed) => Ok(()),
            result => result,
        }
    }

    /// Removes a node: here if this node leads, else by asking whoever does. That may take several
    /// attempts. They mean the member that has the name now, and none that joins under it later.
    pub async fn remove(self: &Arc<Self>, name: NodeId) -> Result<(), ChangeError> {
        let meant = self.member_named(name);
        if self.leads().is_ok() {
            let me = self.config.me;
            match self.until_done(|| self.step_remove(name, meant, me)).await {
                Err(ChangeError::NotLeader { .. }) => {}
                result => return result,
            }
        }
        let leader = self.leader_name();
        let mut others: Vec<NodeId> = self
            .known_members()
            .into_iter()
            .map(|(_, member)| member.name)
            .filter(|other| *other != self.config.name && *other != name)
            .collect();
        others.sort_by_key(|other| Some(*other) != leader);
        self.ask_removal(name, meant, others).await
    }

    /// The member of that name, as far as this node knows.
    pub fn member_named(&self, name: NodeId) -> Option<MemberId> {
        if name == self.config.name {
            // Its log may not reach beyond an earlier member of its name.
            return Some(self.config.me);
        }
        let mut members = self.known_members().into_iter();
        let found = members.find(|(_, member)| member.name == name);
        found.map(|(id, _)| id)
    }

    async fn ask_removal(
        &self,
        gone: NodeId,
        meant: Option<MemberId>,
        nodes: Vec<NodeId>,
    ) -> Result<(), ChangeError> {
        self.ask(nodes, |name| async move {
            let present = self.member_named(gone);
            if meant.is_some() && present.is_some() && present != meant {
                return Ok(wire::MemberReply {
                    outcome: wire::member_reply::Outcome::Refused as i32,
                    error: REJOINED.into(),
                    ..wire::MemberReply::default()
                });
            }
            let mut client = self.context.client(Callee { name, id: None })?;
            let request = wire::LeaveRequest {
                route: Some(self.context.route(None)),
                name: Bytes::copy_from_slice(&gone.0),
                node: meant.as_ref().map(id_bytes).unwrap_or_default(),
                committed: self.committed_membership(),
            };
            let reply = client.leave(request).await;
            Ok(reply
                .map_err(|status| format!("{name}: {status}"))?
                .into_inner())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Where commits take long, everybody always lacks many entries. No member would get a vote.
    #[test]
    fn who_has_the_log_of_a_moment_ago_is_not_far_behind() {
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

    /// The one before may never have been. Two leaders could each count a majority of their own.
    #[test]
    fn the_members_change_once_the_last_change_is_committed() {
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
