//! A member that has started shows itself to the others, and asks whether it still is one.
//!
//! Until enough of them have answered it does not vote; see [`crate::incarnations`]. Then it tells them now and again how
//! far its log reaches, so that they know an old copy of it.
//!
//! It asks all of them again every few seconds, and more often while no leader is heard. A node that was removed while
//! it was away learns of it nowhere else, since nobody sends it entries any more. And a copy of its directory may have
//! been started meanwhile: if some members take that one for the member, this node must not go on with the others.
//!
//! All members that its log names may have been replaced since. Then it asks those that the cluster
//! takes for nodes of the shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft as wire;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::clock::Moment;
use crate::drive::is_alone;
use crate::group::Core;
use crate::incarnations::{Incarnation, Mark, OLD_COPY, Rejection, Shown};
use crate::net::within;
use crate::planted::planted;
use crate::raft::{
    LeaderId, LogId, Membership, StoredMembership, log_id_to_wire, mark_to_wire, member_from_wire,
    member_to_wire, membership_to_wire,
};
use crate::server::is_superseded;
use crate::types::{Greeting, Member};

/// Between two rounds while somebody has not been met.
const ROUND: Duration = Duration::from_millis(50);
/// The pause grows to this while members stay silent.
const ROUND_MAX: Duration = Duration::from_secs(1);
/// How often the others hear how far this node's log reaches, while it grows.
const MARK_PAUSE: Duration = Duration::from_secs(1);
/// How often they are asked again while nothing has changed.
const ASKED_AGAIN: Duration = Duration::from_secs(2);
/// After so long without a leader nodes are asked that the log does not name; and then so often.
const SOUGHT: Duration = Duration::from_secs(5);
/// How often what they say of theirs is written down.
const MARKS_SAVED: Duration = Duration::from_secs(60);
/// How long a member's earlier incarnation may take to say that it runs. A later one waits for that, and
/// is to have its own answer in twice this time. Both have longer where members are far from each
/// other: see `Context::patience`.
const STILL_RUNS: Duration = Duration::from_millis(500);

/// How long members are asked for a secret that is lost, before the members are looked at again.
#[cfg(not(madsim))]
const SECRET: Duration = Duration::from_secs(5);

/// What this node has learned by greeting the other members.
#[derive(Default)]
pub(crate) struct Introductions {
    /// Members that know of this start of the node.
    met: Mutex<BTreeSet<MemberId>>,
    /// The newest membership that a member has told of.
    heard: Mutex<StoredMembership>,
    /// When members have last greeted this node, and what they said.
    greetings: Mutex<BTreeMap<MemberId, (Moment, Greeting)>>,
}

impl Introductions {
    pub fn greetings(&self) -> MutexGuard<'_, BTreeMap<MemberId, (Moment, Greeting)>> {
        let greetings = self.greetings.lock();
        greetings.unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

enum Answer {
    Met,
    Removed,
    Superseded,
    Silent,
}

/// Greets the members until each has answered, and again while there is no leader.
pub async fn greet(core: Arc<Core>) {
    let mut pause = ROUND;
    let mut led = Instant::now();
    let (mut told, mut told_at, mut saved_at) = (Mark::default(), led, led);
    let (mut asked_at, mut sought_at) = (led, led);
    let mut told_condition = None;
    // Whether this node still is a member. The answer may take seconds, and members that start
    // meanwhile wait for a greeting.
    let mut asking: Option<JoinHandle<()>> = None;
    while !core.stopping.load(Ordering::Relaxed) {
        let metrics = core.metrics();
        if core.present_leader(&metrics).is_some() {
            led = Instant::now();
        }
        let leaderless = led.elapsed() > core.config.election_max * 2;
        if saved_at.elapsed() > MARKS_SAVED {
            saved_at = Instant::now();
            core.context.incarnations.settle().await;
            // Members may live elsewhere by now, and copies of them where they were.
            core.context.kept.renew();
        }
        let is_settled = metrics.membership_config == metrics.committed_membership_config;
        let members = metrics.membership_config.membership().nodes().count();
        let leads = metrics.current_leader == Some(core.config.me) && !core.repair.is_pending();
        if leads && is_settled && members == 1 {
            core.context.incarnations.forget_others().await;
        }
        let held = core.held();
        let grown = !told.covers(held) && told_at.elapsed() > MARK_PAUSE;
        let condition = Some(core.condition(&metrics));
        let changed = std::mem::replace(&mut told_condition, condition) != condition;
        let again = leaderless || grown || changed || asked_at.elapsed() > ASKED_AGAIN;
        let met = core.met();
        let membership = metrics.membership_config.membership();
        let newer = core.newer_membership();
        let mut due: BTreeMap<MemberId, Member> = membership
            .nodes()
            .chain(newer.iter().flat_map(Membership::nodes))
            .map(|(id, member)| (*id, member.clone()))
            .collect();
        core.context.kept.retain(|id| due.contains_key(id));
        due.retain(|id, _| *id != core.config.me && (again || !met.contains(id)));
        #[cfg(not(madsim))]
        if core.context.secrets.get().is_none() && !due.is_empty() {
            learn_secret(&core, &due).await;
            continue;
        }
        if due.is_empty() {
            pause = ROUND;
            let rest = core.config.election_max / 2;
            core.doze(rest.min(MARK_PAUSE)).await;
            continue;
        }
        if again {
            asked_at = Instant::now();
        }
        if grown {
            (told, told_at) = (told.max(held), Instant::now());
        }
        let mut round = Vec::with_capacity(due.len());
        for (id, member) in &due {
            round.push(one(&core, *id, member.name));
        }
        let mut answers = Vec::with_capacity(round.len());
        let mut deniers = Vec::new();
        for (id, answer) in futures_util::future::join_all(round).await {
            if matches!(answer, Answer::Removed) {
                deniers.extend(due.get(&id).map(|member| member.name));
            }
            answers.push(answer);
        }
        if answers
            .iter()
            .any(|answer| matches!(answer, Answer::Superseded))
        {
            core.end_as_copy().await;
            return;
        }
        // A voter's log has the entry that admitted it, so whatever denies it is later. One that
        // learns the log may lack that entry, and so may those that deny it. The leader does not.
        let votes = membership.voter_ids().any(|id| id == core.config.me);
        let is_denied = !deniers.is_empty() && !core.removed.get();
        if is_denied && votes {
            core.note_removal();
        }
        let seeks = led.elapsed() > SOUGHT && sought_at.elapsed() > SOUGHT;
        let may_ask = !core.removed.get() && asking.as_ref().is_none_or(JoinHandle::is_finished);
        if may_ask && (is_denied || seeks) {
            if seeks {
                sought_at = Instant::now();
            }
            let core = core.clone();
            asking = Some(tokio::task::spawn(async move {
                let is_removed = (is_denied && core.is_turned_away(&deniers).await)
                    || (seeks && core.is_left_behind().await);
                if is_removed {
                    core.note_removal();
                }
            }));
        }
        let silent = answers
            .iter()
            .any(|answer| matches!(answer, Answer::Silent));
        if silent {
            pause = (pause * 2).min(ROUND_MAX);
            sleep(pause).await;
        } else {
            pause = ROUND;
            core.doze(pause).await;
        }
    }
}

/// Asks the members for the shard's secret, which this node lacks.
#[cfg(not(madsim))]
async fn learn_secret(core: &Arc<Core>, due: &BTreeMap<MemberId, Member>) {
    let via: Vec<NodeId> = due.values().map(|member| member.name).collect();
    match timeout(SECRET, core.enroll(&via)).await {
        Ok(Ok(())) => {
            tracing::info!(shard = %core.config.shard, "learnt the shard's secret")
        }
        Ok(Err(error)) => {
            tracing::warn!(shard = %core.config.shard, "no member tells the shard's secret: {error}");
            sleep(SECRET).await;
        }
        Err(_) => {}
    }
}

/// Greets one member. A connection without an answer is not used again.
async fn one(core: &Arc<Core>, id: MemberId, name: NodeId) -> (MemberId, Answer) {
    let answer = greeted(core, id, name).await;
    if matches!(answer, Answer::Silent) {
        core.context.kept.forget(&id);
    }
    (id, answer)
}

async fn greeted(core: &Core, id: MemberId, name: NodeId) -> Answer {
    let Ok(mut client) = core.context.client_to_greet(id, name) else {
        return Answer::Silent;
    };
    let members = core.metrics().membership_config;
    let request = wire::GreetRequest {
        route: Some(core.context.route(Some(&id))),
        member: Some(member_to_wire(&core.config.me, &core.self_member())),
        membership: members.log_id().as_ref().map(log_id_to_wire),
        past: core.context.incarnations.past().to_vec(),
        started: Some(mark_to_wire(core.context.incarnations.started)),
        held: Some(mark_to_wire(core.held())),
        members: Some(membership_to_wire(members.membership())),
        condition: core.condition(&core.metrics()) as u32,
        repairing: core.repair.is_pending(),
    };
    let limit = core.context.patience(STILL_RUNS) * 2;
    let answer = timeout(limit, client.greet(request)).await;
    match answer {
        Ok(Ok(reply)) => {
            core.context.kept.keep_greeted(id, client);
            let reply = reply.into_inner();
            // Before this node may vote: it could be the last one that is left of the shard.
            core.on_ended_lines(&reply.ended_lines).await;
            core.note_met(id);
            if let Some(log) = reply.log.clone()
                && let Err(malformed) = core.repair.on_report(id, log)
            {
                core.complain(&malformed);
            }
            if let Some((_, member)) = reply.member.clone().and_then(|m| member_from_wire(m).ok()) {
                core.on_told(id, member);
            }
            match reply.standing() {
                wire::greet_reply::Standing::Removed => Answer::Removed,
                _ => Answer::Met,
            }
        }
        Ok(Err(status)) if is_superseded(&status) => Answer::Superseded,
        // Given up when the shard was rebuilt without this node.
        Ok(Err(status)) if status.code() == Code::PermissionDenied => {
            core.context.kept.keep_greeted(id, client);
            core.note_met(id);
            Answer::Removed
        }
        Ok(Err(_)) | Err(_) => Answer::Silent,
    }
}

impl Core {
    /// The shard has gone on without this node. For good: this identity does not become a member
    /// again.
    pub fn note_removal(&self) {
        if !planted("removal_unnoticed") && self.removed.set(true) {
            self.raft.runtime_config().elect(false);
            tracing::warn!(
                shard = %self.config.shard,
                "this node was removed from its shard: it serves nothing until it has joined again"
            );
        }
    }

    /// This directory is an old copy, or another process runs with a copy of it. For good.
    pub async fn end_as_copy(&self) {
        self.context.incarnations.end(OLD_COPY).await;
        self.log.fail(OLD_COPY.into());
    }

    /// Whether this node is an old copy, since there is this leader. By its log it votes alone, and
    /// it has voted for nobody else. So the log is from before others came to vote.
    ///
    /// Such a copy needs nobody to recognise it: it leads by itself. If its term was the greater
    /// one, it would end the leader's.
    pub fn is_disproved_by(&self, leader: LeaderId) -> bool {
        let metrics = self.metrics();
        let since = metrics.membership_config.log_id().map(|id| id.leader_id);
        let elected = self.log.leader().map(|elected| elected.node_id);
        // An earlier leader's words may come late. A damaged log may end where this node was alone.
        let is_alone = is_alone(self, &metrics) && !self.repair.is_pending();
        is_alone && elected == Some(self.config.me) && Some(leader) > since
    }

    /// A member shows itself. A later incarnation than the known one is refused while that one runs: it
    /// was made from a copy, however young.
    ///
    /// # Errors
    /// [`Rejection::Superseded`].
    pub async fn meet(
        &self,
        member: MemberId,
        incarnation: Incarnation,
        shown: Shown<'_>,
    ) -> Result<(), Rejection> {
        let incarnations = &self.context.incarnations;
        if let Some(before) = incarnations.before(&member, incarnation)
            && self.still_runs(member, before).await
        {
            return Err(Rejection::Superseded);
        }
        incarnations.meet(member, incarnation, shown).await
    }

    /// Whether a member answers as this incarnation of it.
    ///
    /// A process that has ended does not. So no member is refused because it was started again, and
    /// it waits only where nothing says that the earlier process is gone.
    async fn still_runs(&self, member: MemberId, incarnation: Incarnation) -> bool {
        let members = self.metrics().membership_config;
        let Some(name) = members.membership().get_node(&member).map(|it| it.name) else {
            return false;
        };
        let Ok(mut client) = self.context.kept_client(member, name) else {
            return false;
        };
        let call = client.which_start(self.context.route(Some(&member)));
        let answer = within(self.context.patience(STILL_RUNS), call).await;
        match answer {
            Ok(route) => {
                self.context.kept.keep(member, client);
                (route.incarnation, route.nonce) == (incarnation.count, incarnation.nonce)
            }
            Err(_) => {
                self.context.kept.forget(&member);
                false
            }
        }
    }

    /// Members that know of this incarnation.
    fn met(&self) -> BTreeSet<MemberId> {
        self.introductions
            .met
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
            .clone()
    }

    pub fn note_met(&self, member: MemberId) {
        self.introductions
            .met
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
            .insert(member);
    }

    fn heard(&self) -> MutexGuard<'_, StoredMembership> {
        self.introductions
            .heard
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// A member has told of a membership.
    pub fn on_membership(&self, id: Option<LogId>, membership: Membership) {
        let mut heard = self.heard();
        if id > *heard.log_id() {
            *heard = StoredMembership::new(id, membership);
        }
    }

    /// The membership that others have told of, if this node's own log does not reach so far. Of
    /// those that its log names none may be left.
    pub fn newer_membership(&self) -> Option<Membership> {
        let heard = self.heard();
        let is_newer = *heard.log_id() > self.context.membership_id();
        is_newer.then(|| heard.membership().clone())
    }

    /// The newest membership in the log, or that others have reported.
    pub fn newest_membership(&self) -> StoredMembership {
        let (own, heard) = (self.metrics().membership_config, self.heard());
        match heard.log_id() > own.log_id() {
            true => heard.clone(),
            false => StoredMembership::clone(&own),
        }
    }

    /// Whether so many voters know of this incarnation that they are a majority with this node: by what its log says of the
    /// members, or by something newer.
    ///
    /// One that joins goes by its own log. A member's vote may have been taken while it was away, and it gets no entry
    /// that says so before it is recognised. So it goes by what others have told, and needs a majority without itself.
    pub fn is_introduced(&self) -> bool {
        let met = self.met();
        let me = self.config.me;
        let votes = |membership: &Membership| membership.voter_ids().any(|id| id == me);
        let is_known = |membership: &Membership, own_vote: usize| {
            // A joint configuration needs a majority of each of its voter sets.
            membership.get_joint_config().iter().all(|voters| {
                let others = voters.iter().copied().filter(|id| *id != me);
                let others: BTreeSet<MemberId> = others.collect();
                let knowing = others.intersection(&met).count();
                knowing + own_vote > (others.len() + own_vote) / 2
            })
        };
        let own = self.membership();
        // A damaged log may have lost the entries that admitted the other voters.
        let is_outdated = self.repair.is_pending() && own.voter_ids().all(|id| id == me);
        if !is_outdated && is_known(&own, 1) {
            return true;
        }
        let Some(newer) = self.newer_membership() else {
            return false;
        };
        let is_member = newer.get_node(&me).is_some();
        is_member && (votes(&newer) || votes(&own)) && is_known(&newer, votes(&newer).into())
    }
}
