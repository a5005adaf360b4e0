//! [`Group`]: what the program asks of a shard's log, and has it do.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};
use openraft::async_runtime::watch::WatchReceiver;

use super::{Core, SharedState};
use crate::app::{App, DynApp};
use crate::clock::{Clock, Moment};
use crate::disk::Disk;
use crate::error::{ChangeError, ProposeError, ReadError, StartError};
use crate::health::Condition;
use crate::links::{Carried, Speech};
use crate::net::{Callee, MESSAGE_MAX};
use crate::propose::Pending;
use crate::secret::{Secret, Secrets};
use crate::server::RaftServer;
use crate::types::{
    Committed, GroupConfig, GroupStatus, Leadership, LeadershipId, Role, SnapshotInfo,
};
use crate::watch;

/// A longer proposal ends the leadership. Whoever proposes should split what is longer than a MiB or two: an entry is sent, written and
/// applied in one piece, and everything else waits for that.
const PROPOSAL_MAX: u64 = 64 << 20;
const _: () = assert!(PROPOSAL_MAX < MESSAGE_MAX as u64);

/// What openraft sets aside at its start for commands that are to come.
const QUEUES_BYTES: u64 = 2_400_000;

/// The settings of a group that can be changed while it runs.
pub(crate) struct Tuning {
    /// Clients may read here: commits are to be heard of at once.
    pub is_read: AtomicBool,
    pub log_bytes_max: AtomicU64,
    /// See [`GroupConfig::scrub_rate`].
    pub scrub_rate: AtomicU64,
}

impl Tuning {
    pub(super) fn new(config: &GroupConfig) -> Tuning {
        Tuning {
            is_read: AtomicBool::new(config.role == Role::Data),
            log_bytes_max: AtomicU64::new(config.log_bytes_max),
            scrub_rate: AtomicU64::new(config.scrub_rate),
        }
    }
}

/// One shard's replicated log at this node. A handle, for any thread; clones are the same group.
#[derive(Clone)]
pub struct Group {
    core: Arc<Core>,
}

impl Group {
    /// Opens the log in `config.dir` and takes part in the group: gives what is known to be committed
    /// to `app`, then follows, or stands for election.
    ///
    /// A node that was never in the group does nothing until [`Group::initialize`] or
    /// [`Group::join`]. Runs on the runtime that calls it; on a real machine the disk is used on a
    /// thread of the log's own.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start<A: App>(
        config: GroupConfig,
        disk: Arc<dyn Disk>,
        app: A,
        server: &RaftServer,
    ) -> Result<Group, StartError> {
        Group::start_any(config, disk, Box::new(app), server).await
    }

    /// As [`Group::start`]. Whoever calls a generic function compiles it, and everything that it
    /// uses. This keeps openraft in this crate, where it is compiled once.
    #[inline(never)]
    fn start_any(
        config: GroupConfig,
        disk: Arc<dyn Disk>,
        app: Box<dyn DynApp>,
        server: &RaftServer,
    ) -> Pin<Box<dyn Future<Output = Result<Group, StartError>> + Send + '_>> {
        Box::pin(Group::begin(config, disk, app, server))
    }

    pub(crate) fn from_core(core: Arc<Core>) -> Group {
        Group { core }
    }

    pub fn shard(&self) -> ShardId {
        self.core.config.shard
    }

    pub fn me(&self) -> MemberId {
        self.core.config.me
    }

    /// How long a member is bound by a promise to the leader that it hears (`GroupConfig::election_max`).
    pub fn election_timeout(&self) -> Duration {
        self.core.config.election_max
    }

    /// What this node keeps.
    pub fn role(&self) -> Role {
        self.core.config.role
    }

    /// Whether this node has ever been told of the group's members.
    pub fn is_initialized(&self) -> bool {
        self.core.has_log()
    }

    /// Whether the log lost entries to damage, and the leader has yet to resend them.
    pub fn is_repairing(&self) -> bool {
        self.core.repair.is_pending()
    }

    /// Whether a segment or the snapshot is known to be damaged. If the group has failed, starting
    /// it again repairs them from the other members.
    pub fn is_damaged(&self) -> bool {
        self.core.damage().is_some()
    }

    /// As [`Group::is_damaged`], but verifies the snapshot first, which the [`App`] reads by itself.
    pub async fn finds_damage(&self) -> bool {
        // The outcome is recorded in the snapshot.
        let _ = self.core.snapshots.verify().await;
        self.is_damaged()
    }

    /// Changes [`GroupConfig::scrub_rate`].
    pub fn set_scrub_rate(&self, bytes_per_s: u64) {
        self.core
            .tuning
            .scrub_rate
            .store(bytes_per_s, Ordering::Relaxed);
    }

    /// Whether a leader has taken this node in, and its first snapshot is still on its way. The log
    /// names no members until then.
    pub fn is_being_taken_in(&self) -> bool {
        self.core.is_being_taken_in()
    }

    /// Makes this node the only voter of a new group. Once in the life of a shard.
    ///
    /// # Errors
    /// [`ChangeError::Refused`] if the group exists already, or this is a witness.
    pub async fn initialize(&self) -> Result<(), ChangeError> {
        let core = &self.core;
        if core.config.role == Role::Witness {
            return Err(ChangeError::Refused(
                "a witness cannot begin a shard".into(),
            ));
        }
        if core.context.secrets.get().is_none() {
            let secrets = Secrets::first(Secret::draw());
            let written = secrets.write(&*core.context.disk, &core.config.dir).await;
            written.map_err(|e| ChangeError::Refused(e.to_string()))?;
            let _ = core.context.secrets.set(secrets);
        }
        let me = BTreeMap::from([(core.config.me, core.self_member())]);
        match core.raft.initialize(me).await {
            Ok(()) => Ok(()),
            Err(openraft::errors::RaftError::APIError(e)) => {
                Err(ChangeError::Refused(e.to_string()))
            }
            Err(openraft::errors::RaftError::Fatal(_)) => Err(ChangeError::Stopped),
        }
    }

    /// Asks the members on the nodes `via` to take this node in, until it is a voter, with its log level.
    ///
    /// # Errors
    /// [`ChangeError`]. [`ChangeError::Busy`] when nobody answers for a while: it may be called again.
    /// [`ChangeError::Removed`] when this node was a member: it must begin with an empty directory.
    pub async fn join(&self, via: &[NodeId]) -> Result<(), ChangeError> {
        self.core.join(via).await
    }

    /// Asks the other members to remove this node. It may be stopped then, and its files removed.
    ///
    /// # Errors
    /// [`ChangeError`]; [`ChangeError::Busy`] when nobody answers for a while: it may be called again.
    pub async fn leave(&self) -> Result<(), ChangeError> {
        self.core.leave().await
    }

    /// Connects to a member's node, which takes the connection from [`RaftServer::clients`]. It is for what clients say:
    /// their commands one way, the replies the other.
    ///
    /// # Errors
    /// It is not there, or refuses. [`std::io::ErrorKind::Unsupported`]: it takes no such connections.
    pub async fn connect(&self, node: NodeId) -> std::io::Result<Carried> {
        let callee = Callee {
            name: node,
            id: None,
        };
        self.core.context.connect(callee, Speech::Clients).await
    }

    /// Removes a node, on whichever member it is asked: it is passed on to the leader. Returns once that is
    /// committed. The node may join again, as a new member.
    ///
    /// # Errors
    /// [`ChangeError`]; [`ChangeError::Busy`] when no leader answers for a while: it may be called again.
    pub async fn remove_member(&self, node: NodeId) -> Result<(), ChangeError> {
        self.core.remove(node).await
    }

    /// On the leader: waits until a majority would elect `node` at once if this node let go.
    /// Nothing changes meanwhile.
    ///
    /// # Errors
    /// [`ChangeError`]; [`ChangeError::Busy`] when it is not so within `limit`.
    pub async fn until_ready(&self, node: NodeId, limit: Duration) -> Result<(), ChangeError> {
        let node = self.core.id_of(node)?;
        self.core.until_ready(node, limit).await
    }

    /// On the leader: waits until `node` is level and could be elected, then hands the leadership over.
    /// Returns when another data node leads. What was proposed before is committed first; what is
    /// proposed meanwhile is refused.
    ///
    /// # Errors
    /// [`ChangeError`]; after [`ChangeError::Busy`] this node may lead again, in another leadership.
    pub async fn transfer_to(&self, node: NodeId) -> Result<(), ChangeError> {
        self.core.transfer_to(node).await
    }

    /// While this node leads: the data node that is best to have the leadership instead, if one answers.
    /// Several are asked first whether they could be elected, which may take seconds.
    pub async fn next_leader(&self) -> Option<NodeId> {
        self.core.next_leader_name().await
    }

    /// Stands for election at once, without asking the present leader and without waiting for the time after
    /// which a follower stands by itself; again and again until this node leads, at most for `limit`. It
    /// wins with a majority only, and only once a majority is not bound by a promise to a living leader.
    ///
    /// # Errors
    /// [`ChangeError::Refused`] if somebody else is elected or this node may not lead,
    /// [`ChangeError::Busy`] after `limit`; it may still come to lead then.
    pub async fn campaign(&self, limit: Duration) -> Result<(), ChangeError> {
        self.core.campaign(limit).await
    }

    /// Appends `payload` to the log if `leadership` still lasts; does not wait. Proposals of one leadership
    /// enter the log in the order of the calls, and if one does not, none after it does.
    ///
    /// # Errors
    /// See [`ProposeError`]. That a proposal was taken promises nothing: it is in the log when it
    /// comes to [`App::apply`].
    pub fn propose(&self, leadership: LeadershipId, payload: Bytes) -> Result<(), ProposeError> {
        let core = &self.core;
        let mut shared = SharedState::lock(&core.shared);
        let seat = shared
            .seat
            .as_mut()
            .filter(|seat| seat.id == leadership && !seat.fence.is_broken());
        let seat = seat.ok_or(ProposeError::NotLeader)?;
        let len = payload.len() as u64;
        let waiting = seat.backlog.load(Ordering::Relaxed).saturating_add(len);
        if waiting > core.config.backlog_bytes_max || len > PROPOSAL_MAX {
            seat.fence.break_off();
            core.wake.notify_one();
            return Err(ProposeError::Backlog);
        }
        seat.backlog.fetch_add(len, Ordering::Relaxed);
        let number = seat.next;
        seat.next += 1;
        let pending = Pending {
            leader: seat.leader,
            fence: seat.fence.clone(),
            number,
            data: payload,
        };
        // Within the lock: the order of the numbers is the order of the queue.
        core.pump
            .send(Some(pending))
            .map_err(|_| ProposeError::Stopped)
    }

    /// On the leader: how many other voters are known to hold the entry on their disks, witnesses among them. Zero on
    /// others.
    pub fn copies(&self, index: u64) -> usize {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else {
            return 0;
        };
        let holds = |voter: &MemberId| {
            let matched = replication.get(voter).copied().flatten();
            *voter != self.core.config.me && matched.is_some_and(|id| id.index >= index)
        };
        let membership = metrics.membership_config.membership();
        membership.voter_ids().filter(holds).count()
    }

    /// Whether this node's own disk has the entry. It may be committed without that.
    pub fn has_flushed(&self, index: u64) -> bool {
        let flushed = self.core.log.watch_flushed().get();
        flushed.is_some_and(|upto| upto >= index)
    }

    /// The nodes that are members, as the newest such entry in this node's log says.
    pub fn member_names(&self) -> Vec<NodeId> {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members.map(|(_, member)| member.name).collect()
    }

    /// Whether a node is a member, as far as this one knows. Others may have told it what its log
    /// does not say yet.
    pub fn has_member(&self, node: NodeId) -> bool {
        self.core.member_named(node).is_some()
    }

    /// Bytes proposed here and not yet applied.
    pub fn backlog_bytes(&self) -> u64 {
        let shared = SharedState::lock(&self.core.shared);
        shared
            .seat
            .as_ref()
            .map_or(0, |seat| seat.backlog.load(Ordering::Relaxed))
    }

    /// Whether no other node can be leader now, nor have been since this node took `leadership`. To be asked after a
    /// read was executed in that leadership. Cheap, and free of locks.
    ///
    /// The lease is what a quorum has promised, counted from when it was asked, shortened by `lease_margin`. What it
    /// relies on stands in the crate's description, under "Why a lease is safe".
    pub fn lease_valid(&self, leadership: LeadershipId) -> bool {
        self.core
            .leases
            .read
            .valid(leadership.term, self.core.clock.now())
    }

    /// Whether the shard was rebuilt from this node's log ([`crate::rebuild`]): it may lack what others had committed.
    pub fn is_rebuilt(&self) -> bool {
        !self.core.excluded.0.is_empty()
    }

    /// A number for the shard's history, and behind it those of histories that ended when the shard was
    /// rebuilt, as far as this node knows. All members have the first one in common. Each has 56 bits and
    /// is not 0. Empty while this node does not know the shard's secret.
    pub fn lines(&self) -> Vec<u64> {
        self.core.lines()
    }

    /// Asks a node which of these histories the shard has there. It has to know a secret that the shard
    /// has here, or has had before it was rebuilt: anybody can say on the cluster bus that a shard was
    /// rebuilt. None if the node does not answer, or proves nothing.
    #[cfg(not(madsim))]
    pub async fn line_at(&self, node: &NodeId) -> Option<u64> {
        crate::connector::ask_line(&self.core.context, node).await
    }

    /// The simulator's shards have no secrets.
    #[cfg(madsim)]
    pub async fn line_at(&self, _node: &NodeId) -> Option<u64> {
        None
    }

    /// Ends this node's part in the group, since another one serves the shard with another history. It does
    /// not start again with this directory before the shard is rebuilt from it.
    pub async fn give_way(&self, why: &str) {
        self.core.context.incarnations.end(why).await;
        self.core.log.fail(why.to_owned());
    }

    /// The shard was rebuilt without this node, as one of its present members has said. This
    /// node's log may name none of them. It serves nothing until it has joined again.
    pub fn note_removal(&self) {
        self.core.note_removal();
    }

    /// Since when a quorum is known to follow this node in `leadership`. What was read in that leadership before this moment
    /// was not out of date when it was read, whatever any clock says.
    pub fn followed_since(&self, leadership: LeadershipId) -> Option<Moment> {
        self.core.leases.read.followed_since(leadership.term)
    }

    /// This machine's clock, which [`Group::followed_since`] speaks of.
    pub fn clock(&self) -> Clock {
        self.core.clock
    }

    /// Has the others confirm at once that they follow: [`Group::confirmed`] changes when [`Group::followed_since`] is
    /// later than `moment`. Does not wait.
    pub fn confirm(&self, moment: Moment) {
        self.core.context.acks.want(moment);
    }

    /// Changes with each round that [`Group::confirm`] has asked for.
    pub fn confirmed(&self) -> watch::Receiver<Option<Moment>> {
        self.core.leases.confirmed.subscribe()
    }

    /// Whether the shard has gone on without this node; see [`GroupStatus::removed`].
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.core.removed.subscribe()
    }

    /// Whether this node leads.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.core.leadership.subscribe()
    }

    /// Index up to which this node's own log is durable.
    pub fn flushed(&self) -> watch::Receiver<Option<u64>> {
        self.core.log.watch_flushed()
    }

    /// Index up to which the [`App`] has applied.
    pub fn applied(&self) -> watch::Receiver<Option<u64>> {
        self.core.applied.index.subscribe()
    }

    /// Why the group has stopped for good, once it has: its disk failed, or an entry could not be applied.
    pub fn failed(&self) -> watch::Receiver<Option<String>> {
        self.core.log.watch_failed()
    }

    /// Whether anybody reads this node's copy. While nobody does, a follower hears of commits with
    /// heartbeats and some of the entries, and not by messages of their own. Until this is called
    /// somebody does, but for a witness.
    pub fn set_read(&self, is_read: bool) {
        self.core.tuning.is_read.store(is_read, Ordering::Relaxed);
    }

    /// Changes [`GroupConfig::log_bytes_max`]. The log is cut accordingly from its next snapshot on.
    pub fn set_log_bytes_max(&self, bytes: u64) {
        self.core
            .tuning
            .log_bytes_max
            .store(bytes, Ordering::Relaxed);
    }

    /// The newest format level, from `in_force` up to `newest`, that every member reads. On the leader
    /// entries of this level may be written: from now on no node joins that does not read them.
    pub fn level(&self, in_force: u32, newest: u32) -> u32 {
        let known = || self.core.known_level();
        let noted = &self.core.level;
        let level = known().unwrap_or(0).min(newest).max(in_force);
        noted.store(level, Ordering::SeqCst);
        // Whoever lets a node join says so first, and looks at the level then (`Core::step_add`): one of
        // the two sees the other.
        if self.core.changes.are_under_way() || known() < Some(level) {
            noted.store(in_force, Ordering::SeqCst);
            return in_force;
        }
        level
    }

    /// On a follower: how long ago it heard a leader that a quorum follows, and how many entries
    /// were committed then. It may have yet to get some of them. `None`: it has heard none.
    pub fn told_commits(&self) -> Option<(Duration, u64)> {
        self.core.told_commits()
    }

    /// About how many bytes of memory the log takes, most of them for its newest entries.
    pub fn cached_bytes(&self) -> u64 {
        QUEUES_BYTES + self.core.log.cached_bytes()
    }

    /// Reports the application's part of this node's health. After the first call the application
    /// must repeat it at least every two seconds, or the node counts as [`Condition::Busy`].
    pub fn report(&self, condition: Condition) {
        let now = self.core.clock.now();
        self.core.context.health.lock().app = Some((condition, now));
    }

    /// Everything at once, for people.
    pub fn status(&self) -> GroupStatus {
        self.core.status()
    }

    /// The newest snapshot of this node, kept from removal as long as the value lives.
    pub fn latest_snapshot(&self) -> Option<SnapshotInfo> {
        self.core
            .snapshots
            .current()
            .and_then(|stored| stored.info())
    }

    /// Committed entries from `from` on and below `end`, as many as have about `max_bytes` (at least one if there is
    /// any). For rebuilding the state: everything below `end` must have been given to [`App::apply`], be it in the call
    /// that has not returned yet.
    ///
    /// # Errors
    /// [`ReadError::Purged`] when `from` was cut.
    pub async fn read_committed(
        &self,
        from: u64,
        end: u64,
        max_bytes: u64,
    ) -> Result<Vec<Committed>, ReadError> {
        let core = &self.core;
        let read = core.log.read(from, end, max_bytes).await;
        // Looked at after the read: what was cut meanwhile would be missing at the front.
        if let Some(purged) = core.log.purged()
            && purged.index >= from
        {
            return Err(ReadError::Purged { upto: purged.index });
        }
        let committed = |entry: crate::raft::Entry| Committed {
            index: entry.id.index,
            term: entry.id.leader_id.term,
            leader: entry.id.leader_id.node_id,
            payload: entry.data().cloned(),
        };
        Ok(read?.into_iter().map(committed).collect())
    }

    /// Takes a snapshot soon, and cuts the log behind it.
    pub fn request_snapshot(&self) {
        self.core
            .compaction
            .snapshot_wanted
            .store(true, Ordering::Relaxed);
    }

    /// Stops taking part. Everything that was flushed stays flushed.
    pub async fn stop(&self) {
        self.core.stop().await;
    }

    /// Whether [`Group::stop`] was called: what fails from then on is no failure.
    pub fn is_stopping(&self) -> bool {
        self.core.stopping.load(Ordering::Relaxed)
    }
}
