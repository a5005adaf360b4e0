//! Greetings, by which a member announces its incarnation (the current run of its process) to the
//! other members and checks that it is still a member.
//!
//! A member does not vote until enough others have responded. See [`crate::incarnations`]. It then
//! periodically reports how far its log extends, so that they can recognize a stale copy of its
//! directory. The replies carry the members' clocks. See [`crate::shard_time`].
//!
//! It greets all members again every few seconds, and more often while there is no leader. This is
//! the only way for a node that was removed while offline to find out, since it no longer receives
//! entries. It also detects a process started from a copy of its directory: if some members have
//! accepted that process as the member, this node must not continue with the rest.
//!
//! If all members named in its log have been replaced, the node asks the nodes that the cluster
//! lists for the shard.

mod probe;
pub(crate) mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft as wire;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::clock::Moment;
use crate::drive::is_alone;
use crate::group::Core;
use crate::health::Condition;
use crate::incarnations::{Mark, OLD_COPY, REJECTED_LATE, Rejection};
use crate::injected_bugs::injected;
use crate::raft::{
    LeaderId, LogId, Membership, StoredMembership, log_id_to_wire, mark_to_wire, member_from_wire,
    member_to_wire, membership_to_wire,
};
use crate::rt::lock;
use crate::server::is_superseded;
use crate::types::{Greeting, Member};
use round::Round;

/// Initial delay between rounds while some member has not been greeted yet.
const ROUND: Duration = Duration::from_millis(50);
/// Maximum backoff between rounds while members do not respond.
const ROUND_MAX: Duration = Duration::from_secs(1);
/// Interval at which this node reports its log position while the log grows.
const POSITION_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The usual interval between greetings.
const GREET_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while the log does not grow, all members are ready and their clocks agree.
const IDLE_INTERVAL: Duration = Duration::from_secs(4);
/// After this long without a leader, nodes that are not named in the log are queried. Also the
/// interval between such queries.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for checking whether a restarted member's previous process is still running. A greeting
/// waits for this check on the receiver, so the greeting's own timeout is twice as long. Both are
/// extended on high-latency links. See `Context::time_limit`.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for fetching a lost shard secret from the members, after which the membership is read
/// again.
#[cfg(not(madsim))]
const SECRET_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// What this node has learned by greeting the other members.
#[derive(Default)]
pub(crate) struct Introductions {
    /// Members that have accepted this node's current process since it last started.
    met: Mutex<BTreeSet<MemberId>>,
    /// The newest membership reported by another member.
    heard: Mutex<StoredMembership>,
    /// The latest greeting from each member, with its time of arrival.
    greetings: Mutex<BTreeMap<MemberId, (Moment, Greeting)>>,
    addresses: probe::Addresses,
    /// Whether nothing has happened since the last round that shortens the [`IDLE_INTERVAL`].
    is_idle: AtomicBool,
}

impl Introductions {
    pub fn end_idle(&self) {
        self.is_idle.store(false, Ordering::Relaxed);
    }

    pub fn greetings(&self) -> MutexGuard<'_, BTreeMap<MemberId, (Moment, Greeting)>> {
        let greetings = self.greetings.lock();
        greetings.unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

#[derive(Clone, Copy, PartialEq)]
pub enum Answer {
    Met,
    Removed,
    Superseded,
    Silent,
}

impl Answer {
    /// Returns whether the member answered without rejecting this node as a copy.
    fn is_acceptance(self) -> bool {
        matches!(self, Answer::Met | Answer::Removed)
    }
}

/// Introduces this node's process to the other members until all have responded. The greeting is
/// then repeated periodically, when this node's log or health changes, and while there is no
/// leader.
pub async fn greet(core: Arc<Core>) {
    let mut pause = ROUND;
    let mut led = Instant::now();
    let (mut told, mut told_at, mut saved_at) = (Mark::default(), led, led);
    let (mut asked_at, mut sought_at) = (led, led);
    let mut told_condition = None;
    let mut failed_rounds = 0_u64;
    // The task that checks whether this node is still a member. It runs in the background because
    // it may take seconds, and members that start meanwhile wait for a greeting.
    let mut asking: Option<JoinHandle<()>> = None;
    while !core.stopping.load(Ordering::Relaxed) {
        let metrics = core.metrics();
        if core.present_leader(&metrics).is_some() {
            led = Instant::now();
        }
        let leaderless = led.elapsed() > core.config.election_max * 2;
        if saved_at.elapsed() > core.config.position_save_interval {
            saved_at = Instant::now();
            core.context.incarnations.settle().await;
            // Renew the cached connections: a member may have moved, and a copy of it may be
            // running at its old address.
            core.context.kept.renew();
        }
        let is_settled = metrics.membership_config == metrics.committed_membership_config;
        let members = metrics.membership_config.membership().nodes().count();
        let leads = metrics.current_leader == Some(core.config.me) && !core.repair.is_pending();
        if leads && is_settled && members == 1 {
            core.context.incarnations.forget_others().await;
        }
        core.compare_clocks();
        let held = core.held();
        let grown = !told.covers(held) && told_at.elapsed() > POSITION_REPORT_INTERVAL;
        let condition = Some(core.condition(&metrics));
        let changed = std::mem::replace(&mut told_condition, condition) != condition;
        let is_waiting = leaderless || core.repair.floor().is_err();
        let has_news = is_waiting || grown || changed;
        let rest = (core.config.election_max / 2).min(POSITION_REPORT_INTERVAL);
        let is_idle = &core.introductions.is_idle;
        let interval = match is_idle.load(Ordering::Relaxed) && core.do_clocks_agree() {
            true => IDLE_INTERVAL - rest,
            false => GREET_INTERVAL,
        };
        // Retry once without waiting, or a single lost greeting would make this node seem down.
        let again = has_news || failed_rounds == 1 || asked_at.elapsed() > interval;
        let met = core.met();
        let membership = metrics.membership_config.membership();
        let newer = core.newer_membership();
        let mut due: BTreeMap<MemberId, Member> = membership
            .nodes()
            .chain(newer.iter().flat_map(Membership::nodes))
            .map(|(id, member)| (*id, member.clone()))
            .collect();
        core.context.kept.retain(|id| due.contains_key(id));
        let addresses = &core.introductions.addresses;
        addresses.retain(|id| due.contains_key(id));
        due.retain(|id, _| *id != core.config.me && (again || !met.contains(id)));
        #[cfg(not(madsim))]
        if core.context.secrets.get().is_none() {
            let via = secret_sources(&core, &due);
            if !via.is_empty() {
                learn_secret(&core, &via).await;
                continue;
            }
        }
        if due.is_empty() {
            pause = ROUND;
            core.doze(rest).await;
            continue;
        }
        if again {
            asked_at = Instant::now();
            let is_ready = condition == Some(Condition::Ready);
            is_idle.store(is_ready && !has_news, Ordering::Relaxed);
        }
        if grown {
            (told, told_at) = (told.max(held), Instant::now());
        }
        let Ok(answers) = all(&core, &due).await else {
            core.end_as_copy().await;
            return;
        };
        let deniers = due
            .iter()
            .filter(|(id, _)| answers.get(*id) == Some(&Answer::Removed));
        let deniers: Vec<NodeId> = deniers.map(|(_, member)| member.name).collect();
        // Some members may have answered that this node is not a member. A voter can trust that: it
        // has the entry that added it to the shard, so the answer must stem from a later removal. A
        // learner must ask the leader, because the answering members may simply not have received
        // the entry that added it.
        let votes = membership.voter_ids().any(|id| id == core.config.me);
        let is_denied = !deniers.is_empty() && !core.removed.get();
        if is_denied && votes {
            core.note_removal();
        }
        let seeks = led.elapsed() > DISCOVERY_INTERVAL && sought_at.elapsed() > DISCOVERY_INTERVAL;
        let may_ask = !core.removed.get() && asking.as_ref().is_none_or(JoinHandle::is_finished);
        if may_ask && (is_denied || seeks) {
            if seeks {
                sought_at = Instant::now();
            }
            let core = core.clone();
            asking = Some(tokio::task::spawn(async move {
                let is_removed = (is_denied && core.is_rejected_by_leader(&deniers).await)
                    || (seeks && core.is_left_behind().await);
                if is_removed {
                    core.note_removal();
                }
            }));
        }
        if answers.values().any(|answer| *answer == Answer::Silent) {
            failed_rounds += 1;
            pause = (pause * 2).min(ROUND_MAX);
            sleep(pause).await;
        } else {
            failed_rounds = 0;
            pause = ROUND;
            core.doze(pause).await;
        }
    }
}

/// Returns the nodes to ask for the shard's secret.
#[cfg(not(madsim))]
fn secret_sources(core: &Core, due: &BTreeMap<MemberId, Member>) -> Vec<NodeId> {
    let mut via: BTreeSet<NodeId> = due.values().map(|member| member.name).collect();
    if core.has_log() {
        // A damaged log may have lost the entries that name the members.
        via.extend(core.context.links.nodes_of(&core.config.shard));
        via.remove(&core.config.name);
    }
    Vec::from_iter(via)
}

/// Asks the members for the shard's secret, which this node lacks.
#[cfg(not(madsim))]
async fn learn_secret(core: &Arc<Core>, via: &[NodeId]) {
    match timeout(SECRET_FETCH_TIMEOUT, core.enroll(via)).await {
        Ok(Ok(())) => {
            tracing::info!(shard = %core.config.shard, "received the shard's secret")
        }
        Ok(Err(error)) => {
            tracing::warn!(shard = %core.config.shard, "no member provided the shard's secret: {error}");
            sleep(SECRET_FETCH_TIMEOUT).await;
        }
        Err(_) => {}
    }
}

/// Greets `members` concurrently, and records which of them accept this node. After a restart, that
/// is delayed until the [`Round`] is over.
///
/// # Errors
/// Fails as soon as one member rejects this node as a copy.
async fn all(
    core: &Core,
    members: &BTreeMap<MemberId, Member>,
) -> Result<BTreeMap<MemberId, Answer>, Rejection> {
    let context = &core.context;
    let may_be_copy = context.incarnations.own.count > 1 && !core.is_introduced();
    let mut round = may_be_copy.then(|| Round::new(members.len(), core.config.election_max));
    context.awaits_round.store(may_be_copy, Ordering::Relaxed);
    let mut calls = FuturesUnordered::new();
    for (id, member) in members {
        calls.push(call(core, *id, member.name));
    }
    let (mut answers, mut accepting) = (BTreeMap::new(), Vec::new());
    while !calls.is_empty() {
        let left = round.and_then(|it| it.time_left(core.clock.now()));
        let next = match left {
            Some(left) => timeout(left, calls.next()).await.ok().flatten(),
            None => calls.next().await,
        };
        let now = core.clock.now();
        if let Some((id, answer)) = next {
            if answer == Answer::Superseded {
                return Err(Rejection::Superseded);
            }
            if let Some(round) = &mut round {
                round.on_answer(answer, now);
            }
            accepting.extend(answer.is_acceptance().then_some(id));
            answers.insert(id, answer);
        }
        round = round.filter(|it| !it.is_over(now));
        if round.is_none() {
            accepting.drain(..).for_each(|id| core.note_met(id));
            context.awaits_round.store(false, Ordering::Relaxed);
        }
    }
    Ok(answers)
}

/// Greets one member outside the regular rounds. Leader only.
pub async fn one(core: &Core, id: MemberId, name: NodeId) {
    let (_, answer) = call(core, id, name).await;
    if answer.is_acceptance() {
        core.note_met(id);
    }
}

/// Sends one greeting. If there is no response, the cached connection is dropped.
async fn call(core: &Core, id: MemberId, name: NodeId) -> (MemberId, Answer) {
    let answer = greeted(core, id, name).await;
    if matches!(answer, Answer::Silent) {
        core.context.kept.forget(&id);
        core.forget_clock(&id);
        core.introductions.end_idle();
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
    let limit = core.context.time_limit(PROBE_TIMEOUT) * 2;
    let sent = core.clock.now();
    let answer = timeout(limit, client.greet(request)).await;
    match answer {
        Ok(Ok(reply)) => {
            core.context.kept.keep_greeted(id, client);
            lock(&core.context.redial).on_contact(&id);
            core.note_address(id, name);
            let reply = reply.into_inner();
            core.on_clock_readings(id, sent, (reply.clock_ms, reply.agreed_ms));
            // The reply lists the ids of shard histories that were abandoned when an operator
            // rebuilt the shard. Persist them before this node may vote, because it could become
            // the last surviving member that knows them.
            core.on_ended_lineages(&reply.ended_lines).await;
            if let Some(log) = reply.log.clone()
                && let Err(malformed) = core.repair.on_report(id, sent, log)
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
        // This node was excluded when the shard was rebuilt without it.
        Ok(Err(status)) if status.code() == Code::PermissionDenied => {
            core.context.kept.keep_greeted(id, client);
            Answer::Removed
        }
        Ok(Err(_)) | Err(_) => Answer::Silent,
    }
}

/// Returns whether the members in `met` are a majority of each voter set. `own_vote` is 1 if `me`
/// counts too, and otherwise 0.
pub fn has_met_majority(
    me: MemberId,
    met: &BTreeSet<MemberId>,
    membership: &Membership,
    own_vote: usize,
) -> bool {
    membership.get_joint_config().iter().all(|voters| {
        let others = || voters.iter().filter(|id| **id != me);
        let accepting = others().filter(|id| met.contains(*id)).count();
        accepting + own_vote > (others().count() + own_vote) / 2
    })
}

impl Core {
    /// Records that this node was removed from the shard. This is permanent: its identity never
    /// becomes a member again.
    pub fn note_removal(&self) {
        if !injected("removal_unnoticed") && self.removed.set(true) {
            self.raft.runtime_config().elect(false);
            tracing::warn!(
                shard = %self.config.shard,
                "this node was removed from its shard: it serves no requests until it rejoins"
            );
        }
    }

    /// Permanently stops this member, because its directory is a stale copy or another process is
    /// running from a copy of it.
    pub async fn end_as_copy(&self) {
        let why = match self.votes() && self.is_introduced() {
            true => format!("{OLD_COPY}. {REJECTED_LATE}"),
            false => OLD_COPY.to_owned(),
        };
        self.end(&why).await;
    }

    /// Stops this member, and bars its directory from the group.
    pub async fn end(&self, why: &str) {
        self.context.incarnations.end(why).await;
        self.log.fail(why.to_owned());
    }

    /// Returns whether a message from `leader` proves that this node runs from a stale copy of its
    /// directory. It does if this node's log lists no other voter and this node has voted only for
    /// itself. Another node can then be leader only if voters were added after the copy was made.
    ///
    /// This needs its own check, because a sole voter elects itself without contacting any other
    /// member. If its term were higher, it would depose the real leader.
    pub fn is_disproved_by(&self, leader: LeaderId) -> bool {
        if self.log.leader().map(|elected| elected.node_id) != Some(self.config.me) {
            return false;
        }
        let metrics = self.metrics();
        let since = metrics.membership_config.log_id().map(|id| id.leader_id);
        // Exclude two cases in which this node is not a stale copy. First, its log may be damaged,
        // and now end at a point where it was the only voter. Second, the message may be a late one
        // from a leader that predates the current membership.
        is_alone(self, &metrics) && !self.repair.is_pending() && Some(leader) > since
    }

    /// Returns the members that have accepted this node's current process since it last started.
    fn met(&self) -> BTreeSet<MemberId> {
        lock(&self.introductions.met).clone()
    }

    pub fn note_met(&self, member: MemberId) {
        let met = self.introductions.met.lock();
        if met.unwrap_or_else(|it| it.into_inner()).insert(member) {
            // A leader may be waiting for this before it serves.
            self.wake.notify_one();
        }
    }

    fn heard(&self) -> MutexGuard<'_, StoredMembership> {
        lock(&self.introductions.heard)
    }

    /// Records a membership reported by another member, if it is the newest so far.
    pub fn on_membership(&self, id: Option<LogId>, membership: Membership) {
        let mut heard = self.heard();
        if id > *heard.log_id() {
            *heard = StoredMembership::new(id, membership);
        }
    }

    /// Returns the membership reported by other members, if it is newer than the one in this node's
    /// log. The members named in the log may all be gone.
    pub fn newer_membership(&self) -> Option<Membership> {
        let heard = self.heard();
        let is_newer = *heard.log_id() > self.context.membership_id();
        is_newer.then(|| heard.membership().clone())
    }

    /// Returns the newest membership, from either the local log or other members' reports.
    pub fn newest_membership(&self) -> StoredMembership {
        let (own, heard) = (self.metrics().membership_config, self.heard());
        match heard.log_id() > own.log_id() {
            true => heard.clone(),
            false => StoredMembership::clone(&own),
        }
    }

    /// Returns whether a majority of the voters has accepted this node's current process, that is,
    /// has not found it to be a stale copy. Until then, this node must not vote.
    ///
    /// The majority may be one of the membership in the local log, counting this node. A joining
    /// node relies on this case.
    ///
    /// It may also be one of a newer membership that another member has reported. A member that was
    /// demoted while offline needs this, because it receives the demotion entry only after it has
    /// been accepted. It is no longer a voter, so it does not count itself.
    pub fn is_introduced(&self) -> bool {
        let me = self.config.me;
        let votes = |membership: &Membership| membership.voter_ids().any(|id| id == me);
        let is_known = |it: &Membership, own_vote: usize| {
            has_met_majority(me, &lock(&self.introductions.met), it, own_vote)
        };
        let own = self.stored_membership();
        let own = own.membership();
        // Do not trust a damaged log that lists only this node as a voter. It may have lost the
        // entries that added the others.
        let is_outdated = self.repair.is_pending() && own.voter_ids().all(|id| id == me);
        if !is_outdated && is_known(own, 1) {
            return true;
        }
        let Some(newer) = self.newer_membership() else {
            return false;
        };
        let is_member = newer.get_node(&me).is_some();
        is_member && (votes(&newer) || votes(own)) && is_known(&newer, votes(&newer).into())
    }
}
