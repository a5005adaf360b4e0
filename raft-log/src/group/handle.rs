//! [`Group`], the public handle to a shard's replicated log.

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
use crate::fetch::{Fetched, KeyRequest};
use crate::health::Condition;
use crate::links::{ConnectionKind, Transport};
use crate::net::{Callee, MESSAGE_MAX};
use crate::propose::Pending;
use crate::secret::{Secret, Secrets};
use crate::server::RaftServer;
use crate::slowness::SlowLeader;
use crate::types::{
    Committed, EntryId, GroupConfig, GroupStatus, Leadership, LeadershipId, Role, SnapshotInfo,
};
use crate::watch;

/// Maximum size of a proposal. A larger one ends the leadership. Callers should split payloads
/// above 1 to 2 MiB, because an entry is sent, written and applied as a unit and delays everything
/// else.
const PROPOSAL_MAX: u64 = 64 << 20;
const _: () = assert!(PROPOSAL_MAX < MESSAGE_MAX as u64);

/// The settings of a group that can be changed while it runs.
pub(crate) struct Tuning {
    /// Whether clients may read from this node, in which case it needs immediate commit
    /// notifications.
    pub is_read: AtomicBool,
    /// Whether the application holds the format level back, so that members can be rolled back.
    pub is_reversible: AtomicBool,
    pub log_bytes_max: AtomicU64,
    /// See [`GroupConfig::scrub_rate`].
    pub scrub_rate: AtomicU64,
}

impl Tuning {
    pub(super) fn new(config: &GroupConfig) -> Tuning {
        Tuning {
            is_read: AtomicBool::new(config.role == Role::Data),
            is_reversible: AtomicBool::new(false),
            log_bytes_max: AtomicU64::new(config.log_bytes_max),
            scrub_rate: AtomicU64::new(config.scrub_rate),
        }
    }
}

/// A handle to one shard's replicated log on this node. It can be used from any thread, and clones
/// refer to the same group.
#[derive(Clone)]
pub struct Group {
    core: Arc<Core>,
}

impl Group {
    /// Opens the log in `config.dir` and starts the group. Passes the entries known to be committed
    /// to `app`, and returns once it has them. Meanwhile, a voter already votes and stores a
    /// leader's entries, but does not stand for election.
    ///
    /// A node that has never been a member stays idle until [`Group::initialize`] or
    /// [`Group::join`] is called. The group runs on the caller's runtime. Outside the simulator,
    /// log I/O runs on a dedicated thread.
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

    /// The non-generic body of [`Group::start`]. It ensures that openraft is monomorphized once, in
    /// this crate, rather than in every calling crate.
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

    /// Returns how long a member refuses to vote after hearing from a leader
    /// (`GroupConfig::election_max`).
    pub fn election_timeout(&self) -> Duration {
        self.core.config.election_max
    }

    /// Returns whether this node is a data node or a witness.
    pub fn role(&self) -> Role {
        self.core.config.role
    }

    /// Returns whether this node has ever received the group's membership.
    pub fn is_initialized(&self) -> bool {
        self.core.has_log()
    }

    /// Returns whether the log has lost entries to corruption that the leader has not resent yet.
    pub fn is_repairing(&self) -> bool {
        self.core.repair.is_pending()
    }

    /// Returns whether a segment or the snapshot is known to be damaged, or such damage has failed
    /// the group. Restarting a failed group repairs them from the other members.
    pub fn is_damaged(&self) -> bool {
        let has_failed = &self.core.compaction.has_failed_for_damage;
        has_failed.load(Ordering::Relaxed) || self.core.damage().is_some()
    }

    /// Like [`Group::is_damaged`], but first verifies the snapshot, because the [`App`] reads that
    /// file directly.
    pub async fn finds_damage(&self) -> bool {
        // The outcome is recorded in the snapshot.
        let _ = self.core.snapshots.verify().await;
        self.is_damaged()
    }

    /// Returns whether a segment or the snapshot has been deleted while it is in use.
    pub async fn has_lost_files(&self) -> bool {
        self.core.has_lost_files().await
    }

    /// Changes [`GroupConfig::scrub_rate`].
    pub fn set_scrub_rate(&self, bytes_per_s: u64) {
        self.core
            .tuning
            .scrub_rate
            .store(bytes_per_s, Ordering::Relaxed);
    }

    /// Returns whether the leader has added this node to the shard, but the node is still waiting
    /// for its first snapshot. Until that arrives, the local log contains no membership.
    pub fn is_being_admitted(&self) -> bool {
        self.core.is_being_admitted()
    }

    /// Creates a new group with this node as its only voter. Must be called only once per shard.
    ///
    /// # Errors
    /// [`ChangeError::Refused`] if the group already exists or this node is a witness.
    pub async fn initialize(&self) -> Result<(), ChangeError> {
        let core = &self.core;
        if core.config.role == Role::Witness {
            return Err(ChangeError::Refused(
                "a witness cannot create a shard".into(),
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
            Err(openraft::errors::RaftError::Fatal(_)) => {
                let failure = core.log.watch_failed().get();
                Err(failure.map_or(ChangeError::Stopped, ChangeError::Refused))
            }
        }
    }

    /// Asks the members on the nodes in `via` to add this node to the shard. Returns once it has
    /// caught up and is a voter.
    ///
    /// # Errors
    /// See [`ChangeError`]. [`ChangeError::Busy`] means that no member responded in time, and the
    /// call can be retried. [`ChangeError::Removed`] means that this node is a former member and
    /// must restart with an empty directory.
    pub async fn join(&self, via: &[NodeId]) -> Result<(), ChangeError> {
        let links = &self.core.context.links;
        links.prepare_join(self.shard(), via).await;
        self.core.join(via).await
    }

    /// Stops admitting new members, and waits for admissions in progress. The last data node must
    /// hold the guard while it dissolves the shard: a late member could never reach a quorum.
    pub async fn suspend_joins(&self) -> crate::JoinsSuspended {
        crate::JoinsSuspended::new(self.core.clone()).await
    }

    /// Asks the other members to remove this node. Afterwards, the group can be stopped and its
    /// files deleted.
    ///
    /// # Errors
    /// See [`ChangeError`]. [`ChangeError::Busy`] means that no member responded in time, and the
    /// call can be retried.
    pub async fn leave(&self) -> Result<(), ChangeError> {
        self.core.leave().await
    }

    /// Opens a connection for forwarding client commands and replies to a member's node, which
    /// accepts it from [`RaftServer::clients`].
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the connection. The kind is
    /// [`std::io::ErrorKind::Unsupported`] if it does not accept this type of connection.
    pub async fn connect(&self, node: NodeId) -> std::io::Result<Transport> {
        self.connect_for(node, ConnectionKind::Clients).await
    }

    /// Like [`Group::connect`], for requests that the leader answers with [`Group::read_index`]. The
    /// node accepts it even if it takes no forwarded commands.
    ///
    /// # Errors
    /// Same as [`Group::connect`].
    pub async fn connect_for_reads(&self, node: NodeId) -> std::io::Result<Transport> {
        self.connect_for(node, ConnectionKind::Reads).await
    }

    /// Opens a connection that a member receives from [`RaftServer::settings`].
    ///
    /// # Errors
    /// Same as [`Group::connect`].
    pub async fn connect_for_settings(&self, node: NodeId) -> std::io::Result<Transport> {
        self.connect_for(node, ConnectionKind::Settings).await
    }

    /// Opens, authenticates and closes a connection to a member. It has the timeout of a real link.
    ///
    /// # Errors
    /// Returns the cause, as a message for the operator.
    #[cfg(not(madsim))]
    pub async fn verify_link(&self, name: NodeId) -> Result<(), String> {
        let id = self.core.id_of(name).ok();
        crate::connector::verify(&self.core.context, Callee { name, id }).await
    }

    async fn connect_for(&self, name: NodeId, kind: ConnectionKind) -> std::io::Result<Transport> {
        let callee = Callee { name, id: None };
        self.core.context.connect(callee, kind).await
    }

    /// Removes `node` from the group, and returns once the removal is committed. May be called on
    /// any member, which forwards the request to the leader. The node can rejoin as a new member.
    ///
    /// # Errors
    /// See [`ChangeError`]. [`ChangeError::Busy`] means that no leader responded in time, and the
    /// call can be retried.
    pub async fn remove_member(&self, node: NodeId) -> Result<(), ChangeError> {
        self.core.remove(node).await
    }

    /// On the leader, waits until a majority would immediately elect `node` if this node stepped
    /// down. Changes no state.
    ///
    /// # Errors
    /// See [`ChangeError`]. Returns [`ChangeError::Busy`] if `node` is not ready within `limit`.
    pub async fn until_ready(&self, node: NodeId, limit: Duration) -> Result<(), ChangeError> {
        let node = self.core.id_of(node)?;
        self.core.until_ready(node, limit).await
    }

    /// On the leader, waits until `node` has caught up and could win an election, then transfers
    /// leadership to it. Returns once another data node is leader. Earlier proposals are committed
    /// first, and proposals made during the transfer are rejected.
    ///
    /// # Errors
    /// See [`ChangeError`]. After [`ChangeError::Busy`], this node may become leader again under a
    /// new [`LeadershipId`].
    pub async fn transfer_to(&self, node: NodeId) -> Result<(), ChangeError> {
        self.core.transfer_to(node).await
    }

    /// On the leader, returns the responsive data node that is the best successor, if any. May take
    /// seconds, because several candidates are asked whether they could win an election.
    pub async fn next_leader(&self) -> Option<NodeId> {
        self.core.next_leader_name().await
    }

    /// Returns a successor if this node leads, its process rarely gets to run, and another member
    /// would do better. The caller must then attempt the transfer. Meant to be called periodically.
    pub fn poll_slow_leader(&self) -> Option<SlowLeader> {
        self.core.poll_slow_leader()
    }

    /// On the leader, returns whether `node` offers to take over from a slow leader: its process
    /// runs promptly, and it has not been a slow leader recently.
    pub fn can_relieve(&self, node: NodeId) -> bool {
        let (core, now) = (&self.core, self.core.clock.now());
        let reply = |id| core.context.health.lock().last_reply(&id, now);
        core.member_named(node)
            .and_then(reply)
            .is_some_and(|it| it.can_relieve)
    }

    /// Stands for election immediately, without consulting the current leader or waiting for an
    /// election timeout. Retries until this node is leader or `limit` expires. Winning still
    /// requires a majority that is not bound by promises to a live leader.
    ///
    /// # Errors
    /// [`ChangeError::Refused`] if another node is elected or this node may not lead.
    /// [`ChangeError::Busy`] if `limit` expires, in which case the node may still become leader
    /// later.
    pub async fn campaign(&self, limit: Duration) -> Result<(), ChangeError> {
        self.core.campaign(limit).await
    }

    /// Keeps this node from starting an election on its own, from the next tick until the returned
    /// guard is dropped. It still votes, and accepts a leadership transfer.
    #[must_use]
    pub fn defer_candidacy(&self) -> impl Send + '_ {
        self.core.candidacy.defer()
    }

    /// Queues `payload` for appending to the log, provided that `leadership` is still current. Does
    /// not block. Proposals of one leadership enter the log in call order and without gaps: if one
    /// is dropped, so are all later ones.
    ///
    /// # Errors
    /// See [`ProposeError`]. `Ok` is no guarantee: a proposal is committed only when it is passed
    /// to [`App::apply`].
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
        // Send while holding the lock, so that the queue order matches the sequence numbers.
        core.pump
            .send(Some(pending))
            .map_err(|_| ProposeError::Stopped)
    }

    /// Ends `leadership` at once, so that no later proposal of it can commit.
    pub fn resign(&self, leadership: LeadershipId) {
        let shared = SharedState::lock(&self.core.shared);
        if let Some(seat) = shared.seat.as_ref().filter(|seat| seat.id == leadership) {
            seat.fence.break_off();
            self.core.wake.notify_one();
        }
    }

    /// On the leader, returns how many other voters, including witnesses, are known to have the
    /// entry at `index` on disk. Returns 0 on other nodes.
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

    /// Returns whether the entry at `index` is durable on this node. An entry can be committed
    /// before that.
    pub fn has_flushed(&self, index: u64) -> bool {
        let flushed = self.core.log.watch_flushed().get();
        flushed.is_some_and(|upto| upto >= index)
    }

    /// Returns the node names in the newest membership entry of this node's log.
    pub fn member_names(&self) -> Vec<NodeId> {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members.map(|(_, member)| member.name).collect()
    }

    /// Returns whether `node` is known to be a member, from either the local log or newer reports
    /// by other members.
    pub fn has_member(&self, node: NodeId) -> bool {
        self.core.member_named(node).is_some()
    }

    /// Returns the number of bytes proposed on this node and not yet applied.
    pub fn backlog_bytes(&self) -> u64 {
        let shared = SharedState::lock(&self.core.shared);
        shared
            .seat
            .as_ref()
            .map_or(0, |seat| seat.backlog.load(Ordering::Relaxed))
    }

    /// Returns whether no other node can be leader now, or can have been since `leadership` began.
    /// Call this after executing a read under that leadership. It is cheap and lock-free.
    ///
    /// The lease is the duration promised by a quorum, measured from when the request was sent,
    /// minus `lease_margin`. For its assumptions, see "Why a lease is safe" in the crate
    /// documentation.
    pub fn lease_valid(&self, leadership: LeadershipId) -> bool {
        self.core
            .leases
            .read
            .valid(leadership.term, self.core.clock.now())
    }

    /// On the leader, returns the highest commit index that it has sent to any member, and so the
    /// last entry that a follower can have applied. The data nodes are then notified of commits
    /// without delay for a while, because their reads wait for them.
    pub fn read_index(&self) -> u64 {
        let now = self.core.clock.now();
        let (index, was_prompt) = self.core.context.read_index.request(now);
        if !was_prompt {
            // A heartbeat carries the commit index whose notification was omitted.
            self.confirm(now);
        }
        index
    }

    /// Returns the highest log format level that all members support, if any member is known.
    pub fn oldest_level(&self) -> Option<u32> {
        self.core.known_level()
    }

    /// Returns whether the shard was rebuilt from this node's log ([`crate::rebuild`]), in which
    /// case committed entries may have been lost.
    pub fn is_rebuilt(&self) -> bool {
        !self.core.excluded.0.is_empty()
    }

    /// Returns the ids of the shard's lineages. A lineage is one continuous history of the log.
    /// When an operator rebuilds the shard from a survivor, the shard starts a new lineage.
    ///
    /// The current id comes first and is the same on all members. The known earlier ids follow. Ids
    /// are non-zero 56-bit hashes of the shard's secret, so the list is empty while this node does
    /// not know the secret.
    pub fn lines(&self) -> Vec<u64> {
        self.core.lines()
    }

    /// Asks `node` for its lineage id, which identifies the shard's history and changes when an
    /// operator rebuilds the shard. Use this to verify a rebuild announced on the cluster bus,
    /// which is not authenticated.
    ///
    /// The node must prove that it knows the shard's current secret or one from before a rebuild.
    /// Returns `None` if it does not respond or fails the proof.
    #[cfg(not(madsim))]
    pub async fn lineage_at(&self, node: &NodeId) -> Option<u64> {
        crate::connector::query_lineage(&self.core.context, node).await
    }

    /// Always returns `None`, because simulated shards have no secrets.
    #[cfg(madsim)]
    pub async fn lineage_at(&self, _node: &NodeId) -> Option<u64> {
        None
    }

    /// Permanently stops this member, because another Raft group with a different history now
    /// serves the shard. The group cannot be started from this directory again, unless an operator
    /// rebuilds the shard from it.
    pub async fn give_way(&self, why: &str) {
        self.core.end(why).await;
    }

    /// Marks this node as removed, after a current member has reported that the shard was rebuilt
    /// without it. The group may be unable to detect this, because its log may name no current
    /// member to ask. The node serves nothing until it has rejoined.
    pub fn note_removal(&self) {
        self.core.note_removal();
    }

    /// Returns the latest time at which a quorum is known to have followed this node in
    /// `leadership`. Reads executed under that leadership before this time were not stale,
    /// regardless of clock errors.
    pub fn followed_since(&self, leadership: LeadershipId) -> Option<Moment> {
        self.core.leases.read.followed_since(leadership.term)
    }

    /// Returns the time that the voters agree on, given that this node's wall clock shows `own_ms`.
    pub fn time(&self, own_ms: u64) -> crate::ShardTime {
        self.core.shard_time(own_ms)
    }

    /// Returns the clock that [`Group::followed_since`] uses.
    pub fn clock(&self) -> Clock {
        self.core.clock
    }

    /// Requests an immediate leadership confirmation from the followers, without blocking.
    /// [`Group::confirmed`] changes once [`Group::followed_since`] is later than `moment`.
    pub fn confirm(&self, moment: Moment) {
        self.core.context.acks.want(moment);
    }

    /// Returns a receiver that changes whenever a round requested by [`Group::confirm`] completes.
    pub fn confirmed(&self) -> watch::Receiver<Option<Moment>> {
        self.core.leases.confirmed.subscribe()
    }

    /// Watches whether this node has been removed from the shard. See [`GroupStatus::removed`].
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.core.removed.subscribe()
    }

    /// Watches this node's leadership state.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.core.leadership.subscribe()
    }

    /// Watches the index up to which this node's log is durable.
    pub fn flushed(&self) -> watch::Receiver<Option<u64>> {
        self.core.log.watch_flushed()
    }

    /// Watches the index of the last entry applied by the [`App`].
    pub fn applied(&self) -> watch::Receiver<Option<u64>> {
        self.core.applied.index.subscribe()
    }

    /// Watches for a permanent failure of the group, such as a disk error or an entry that could
    /// not be applied. The value is the reason.
    pub fn failed(&self) -> watch::Receiver<Option<String>> {
        self.core.log.watch_failed()
    }

    /// Sets whether clients read from this node. If not, a follower learns of commits only from
    /// heartbeats and some appends, rather than from dedicated messages. Defaults to `true`, except
    /// on witnesses.
    pub fn set_read(&self, is_read: bool) {
        self.core.tuning.is_read.store(is_read, Ordering::Relaxed);
    }

    /// Changes [`GroupConfig::log_bytes_max`]. The new limit applies from the next snapshot on.
    pub fn set_log_bytes_max(&self, bytes: u64) {
        self.core
            .tuning
            .log_bytes_max
            .store(bytes, Ordering::Relaxed);
    }

    /// Returns the log format level that the leader may write: the highest one that all members
    /// support, but at least the current level `in_force` and at most `newest`.
    ///
    /// The result is also recorded, so that nodes that do not support it can no longer join.
    ///
    /// While both arguments are below this node's level, the log stays short, to allow a rollback.
    pub fn level(&self, in_force: u32, newest: u32) -> u32 {
        let is_reversible = in_force.max(newest) < self.core.config.level;
        let tuning = &self.core.tuning;
        tuning.is_reversible.store(is_reversible, Ordering::Relaxed);
        let known = || self.core.known_level();
        let noted = &self.core.level;
        let level = known().unwrap_or(0).min(newest).max(in_force);
        noted.store(level, Ordering::SeqCst);
        // Store the level before checking for membership changes. `Core::step_add` registers its
        // change before it reads the level, so at least one side observes the other.
        if self.core.changes.are_under_way() || known() < Some(level) {
            noted.store(in_force, Ordering::SeqCst);
            return in_force;
        }
        level
    }

    /// On a follower, returns the time since the last message from a leader with a quorum, and the
    /// number of entries committed at that time. Some of those entries may not have arrived yet.
    /// Returns `None` if there has been no such message.
    pub fn told_commits(&self) -> Option<(Duration, u64)> {
        self.core.told_commits()
    }

    /// Returns the log's approximate memory usage in bytes, which is mostly its cache of recent
    /// entries.
    pub fn cached_bytes(&self) -> u64 {
        self.core.log.cached_bytes()
    }

    /// Reports the application's part of this node's health. After the first call the application
    /// must repeat it at least every two seconds, or the node counts as [`Condition::Busy`].
    pub fn report(&self, condition: Condition) {
        let now = self.core.clock.now();
        self.core.context.health.lock().app = Some((condition, now));
    }

    /// Returns the group's status for display to operators.
    pub fn status(&self) -> GroupStatus {
        self.core.status()
    }

    /// Returns this node's newest snapshot. The file is not removed while the returned value
    /// exists.
    pub fn latest_snapshot(&self) -> Option<SnapshotInfo> {
        self.core
            .snapshots
            .current()
            .and_then(|stored| stored.info())
    }

    /// Returns this node's snapshots that are not known to be damaged, oldest first. See
    /// [`Retention`](crate::Retention).
    pub fn snapshots(&self) -> Vec<SnapshotInfo> {
        let all = self.core.snapshots.all();
        let intact = all.iter().filter(|stored| !stored.is_damaged());
        intact.filter_map(|stored| stored.info()).collect()
    }

    /// Returns the last entry that compaction has removed.
    pub fn purged(&self) -> Option<EntryId> {
        self.core.log.purged().as_ref().map(EntryId::from)
    }

    /// Reads committed entries in `from..end`, up to about `max_bytes` but at least one if the
    /// range is not empty. Used to rebuild the state. All entries below `end` must already have
    /// been passed to [`App::apply`], possibly in a call that is still running.
    ///
    /// # Errors
    /// [`ReadError::Purged`] if the entry at `from` has been compacted.
    pub async fn read_committed(
        &self,
        from: u64,
        end: u64,
        max_bytes: u64,
    ) -> Result<Vec<Committed>, ReadError> {
        let core = &self.core;
        let read = core.log.read(from, end, max_bytes).await;
        // Check after the read, because a concurrent purge could have removed the first entries.
        if let Some(purged) = core.log.purged()
            && purged.index >= from
        {
            return Err(ReadError::Purged { upto: purged.index });
        }
        Ok(read?.iter().map(Committed::from).collect())
    }

    /// Requests the committed values of some keys from `member`, which runs on node `name`. The
    /// caller must limit how long it waits.
    ///
    /// # Errors
    /// Fails if the member is unreachable. The kind is [`std::io::ErrorKind::Unsupported`] if it
    /// runs a version without this request.
    pub async fn fetch_keys(
        &self,
        member: MemberId,
        name: NodeId,
        request: KeyRequest,
    ) -> std::io::Result<Fetched> {
        self.core.fetch_keys(member, name, request).await
    }

    /// Returns a client for the application of `member`, which runs on node `name`.
    ///
    /// # Errors
    /// May fail if the node's address is unknown.
    pub fn caller(&self, member: MemberId, name: NodeId) -> std::io::Result<crate::Caller> {
        crate::Caller::new(self.core.context.clone(), member, name)
    }

    /// Schedules a snapshot, followed by log compaction.
    pub fn request_snapshot(&self) {
        self.core
            .compaction
            .snapshot_wanted
            .store(true, Ordering::Relaxed);
    }

    /// Like [`Group::request_snapshot`], even if the current snapshot covers every entry.
    pub fn request_snapshot_rewrite(&self) {
        let wanted = &self.core.compaction.rewrite_wanted;
        wanted.store(true, Ordering::Relaxed);
    }

    /// Returns the directory that was passed to [`App::use_attachments`].
    pub fn attachments(&self) -> crate::Attachments {
        self.core.snapshots.attachments().clone()
    }

    /// Schedules a snapshot, unless the current one or the one in progress covers `index`. The
    /// request is dropped if the snapshot fails.
    pub fn request_snapshot_covering(&self, index: u64) {
        let wanted = &self.core.compaction.cover_wanted;
        wanted.fetch_max(index, Ordering::Relaxed);
    }

    /// Returns how many snapshots and compactions have failed since the group started.
    pub fn snapshot_failures(&self) -> u64 {
        self.core.compaction.failures.load(Ordering::Relaxed)
    }

    /// Stops the group. Flushed entries remain durable.
    pub async fn stop(&self) {
        self.core.stop().await;
    }

    /// Returns whether [`Group::stop`] was called. Errors after that point are expected.
    pub fn is_stopping(&self) -> bool {
        self.core.stopping.load(Ordering::Relaxed)
    }
}
