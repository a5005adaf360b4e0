//! This node's membership in its shard's Raft group: starting the group, joining another shard and
//! leaving.

use super::id_files;
use super::witness_records;
use crate::durable::app::{PendingBatch, Shard, ShardApp};
use crate::durable::changes::News;
use crate::durable::feed::Readers;
use crate::durable::journal::{GroupCell, QuorumJournal};
use crate::durable::resync::Resync;
use crate::durable::{comparison, damage};
use holdfast_executor::mailbox::{ExecutorGone, ExecutorHandle};
use holdfast_executor::requests::{
    Banish, EndLogRead, EndScriptOfOtherLeadership, EndScriptOfReplica, EnterShard, NoteFailedLog,
    TakeLeadership,
};
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_raft_log::disk::{Disk, GONE};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_raft_log::{
    ChangeError, Condition, Group, GroupConfig, Leadership, NoApp, RaftServer, Role, Skipped,
    StartError, Survivor, find_damage, spawn, ticks,
};
use holdfast_shard::entry::Level;
use holdfast_shard::finalized::Finalized;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::{error, info, warn};

/// Timeout for closing a log at shutdown.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);

/// Delay between attempts to join a shard.
const JOIN_RETRY: Duration = Duration::from_millis(300);

/// Initial delay before a witness reopens a failed log. It doubles with each attempt.
const WITNESS_RETRY: Duration = Duration::from_secs(5);
const WITNESS_RETRY_MAX: Duration = Duration::from_secs(600);

/// Delay before a group with a damaged file is started again.
pub const REPAIR_DELAY: Duration = Duration::from_millis(100);

/// Maximum size of a data set that a new leader reloads from disk when it has to discard
/// uncommitted writes. With more data, it transfers leadership instead, because that is faster than
/// reloading.
const REBUILD_BYTES_MAX: u64 = 64 << 20;

/// Interval for checking whether this node has been elected but is not serving yet.
const ELECTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of committed entries that may wait to be applied while a client's script runs on
/// a replica. Beyond this, the script is aborted. If twice as many piled up
/// (`state_machine_channel_size`), openraft would block and stop responding and voting.
const UNAPPLIED_MAX: u64 = 1 << 19;

/// State shared by all Raft groups of this process.
#[derive(Clone)]
pub struct Context {
    /// This node's cluster ID.
    pub name: NodeId,
    pub executor: ExecutorHandle,
    pub disk: Arc<dyn Disk>,
    /// The parent directory of the groups' directories.
    pub raft_dir: PathBuf,
    pub server: RaftServer,
    /// Returns the Unix time in milliseconds.
    pub now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Applies the server configuration to a group's settings.
    pub tune: Arc<dyn Fn(&mut GroupConfig) + Send + Sync>,
    /// Reports elections and failures to the control loop.
    pub events: mpsc::Sender<MemberEvent>,
    /// Notifies the control loop of changes to the replicated state.
    pub news: News,
    /// Whether enough of the nodes in `durable-nodes` have joined for clients to be served. `None`
    /// if that directive is not set.
    pub is_formed: Option<Arc<AtomicBool>>,
    pub finalized: Finalized,
}

/// An event that a group reports to the control thread.
pub enum MemberEvent {
    /// The data group's leadership changed. If this node is now the leader, the executor has
    /// already been notified.
    Leadership(ShardId, Leadership),
    /// This node has been removed from the shard.
    Removed(ShardId),
    /// A group failed because of a disk error, or because its data contradicts the log. A data node
    /// must stop.
    Failed(ShardId, String),
    /// A data group failed and has a damaged file. Restarting the group repairs the file.
    Damaged(Group, String),
    /// The data group was restarted for a repair.
    Restarted(Box<Member>),
    /// The result of verifying another node's report that this shard was rebuilt. Each rebuild
    /// starts a new history of the shard, identified by a lineage ID.
    Line {
        /// This node's lineage ID at the time of the request.
        ours: u64,
        peer: NodeId,
        /// The other node's lineage ID, or `None` if it did not respond or could not prove the ID.
        proven: Option<u64>,
    },
    /// This witness has reopened its log for a shard, under the given node ID.
    Returned(Group, NodeId),
}

/// An error that prevented a member from starting.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The Raft group failed to start.
    #[error("{0}")]
    Start(#[from] StartError),
    #[error("{0}")]
    Executor(#[from] ExecutorGone),
    /// A new group could not be formed.
    #[error("{0}")]
    Change(#[from] ChangeError),
}

/// This data node's membership in its shard.
pub struct Member {
    pub shard: Shard,
    pub group: Group,
    watchers: [JoinHandle<()>; 9],
}

/// Inspects a closed log. Returns `None` if it is damaged, or left over from an interrupted start.
/// A disk error says nothing about the log, and is returned.
pub(crate) async fn usable_log(
    disk: &Arc<dyn Disk>,
    dir: &Path,
) -> Result<Option<Survivor>, StartError> {
    match holdfast_raft_log::inspect(disk, dir).await {
        Err(error @ (StartError::Disk(_) | StartError::InUse { .. })) => Err(error),
        found => Ok(found.ok()),
    }
}

impl Context {
    /// Returns the directory of a shard's group.
    pub fn dir(&self, shard: ShardId) -> PathBuf {
        self.raft_dir.join(shard.to_string())
    }

    /// Returns the path of the file that records which shard this node is moving to.
    pub fn entering_file(&self) -> PathBuf {
        self.raft_dir.join("entering")
    }

    /// Returns the path of the file that records this node's current shard, or the one that it is
    /// leaving. The file is created on the first change of shard.
    pub fn home_file(&self) -> PathBuf {
        self.raft_dir.join("shard")
    }

    /// Records that this node is about to move to another shard, so that a restart before
    /// [`Context::arrive`] can determine where the node belongs.
    ///
    /// `nodes.conf` is not enough, because it is only written after the bus learns of the change,
    /// and not while the disk is full.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn set_out(&self, from: ShardId, to: ShardId) -> std::io::Result<()> {
        id_files::write(&*self.disk, &self.home_file(), from).await?;
        id_files::write(&*self.disk, &self.entering_file(), to).await
    }

    /// Records that a change of shard is complete and that this node is in `shard`.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn arrive(&self, shard: ShardId) -> std::io::Result<()> {
        let entering = self.entering_file();
        match id_files::read::<ShardId>(&*self.disk, &entering).await? {
            Some(target) if target == shard => {
                id_files::replace(&*self.disk, &entering, &self.home_file()).await
            }
            _ => id_files::clear(&*self.disk, &entering).await,
        }
    }

    /// Returns whether `shard` has added this node as a member, judging by the local log. The log
    /// must not be open.
    ///
    /// A leader only sends entries to members, so any entry in the log is proof, even if the
    /// membership entry itself has not arrived yet.
    ///
    /// # Errors
    /// Fails if the disk fails or the log is in use. The caller must not treat that as `false`,
    /// because the shard may already need this node's vote.
    pub async fn was_admitted(&self, shard: ShardId) -> Result<bool, StartError> {
        let log = usable_log(&self.disk, &self.dir(shard)).await?;
        Ok(log.is_some_and(|log| log.last.is_some()))
    }

    /// Returns the shard whose log was written under this node's ID, if there is exactly one among
    /// `shards`. The logs must not be open.
    ///
    /// # Errors
    /// Fails if the disk fails or a log is in use.
    pub async fn shard_of_name(&self, shards: &[ShardId]) -> Result<Option<ShardId>, StartError> {
        let mut found = None;
        for shard in shards {
            let log = usable_log(&self.disk, &self.dir(*shard)).await?;
            if log.and_then(|log| log.name()) == Some(self.name) && found.replace(*shard).is_some()
            {
                return Ok(None);
            }
        }
        Ok(found)
    }

    /// Builds a group's settings. A node that joins with a new log gets a new member ID.
    async fn config(
        &self,
        shard: ShardId,
        role: Role,
        must_exist: bool,
    ) -> Result<GroupConfig, StartError> {
        let dir = self.dir(shard);
        let known = holdfast_raft_log::identity_of(&*self.disk, &dir).await?;
        let me = known.unwrap_or_else(|| match injected("identity_reused") {
            true => MemberId(self.name.0),
            false => MemberId(rand::random()),
        });
        let mut config = GroupConfig::new(shard, self.name, me, role, dir);
        (self.tune)(&mut config);
        config.must_exist = must_exist;
        config.wall_clock = Some(holdfast_raft_log::WallClock(self.now_ms.clone()));
        Ok(config)
    }

    /// Starts the data group of `shard`, replacing the executor's data with the contents of the
    /// snapshot and log.
    ///
    /// Set `must_exist` if the node has been a member, so that a missing log is treated as lost.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn start_member(
        &self,
        shard: ShardId,
        must_exist: bool,
    ) -> Result<Member, MemberError> {
        let start = || self.try_start_member(shard, must_exist);
        self.retry_if_damaged(shard, start).await
    }

    /// Starts a group again while it fails on new damage. A start repairs only the damage that it
    /// finds while it verifies the files, and reads them again later.
    async fn retry_if_damaged<T, F>(
        &self,
        shard: ShardId,
        start: impl Fn() -> F,
    ) -> Result<T, MemberError>
    where
        F: Future<Output = Result<T, MemberError>>,
    {
        const RETRIES_MAX: usize = 4;
        let mut previous = String::new();
        for _ in 0..RETRIES_MAX {
            let error = match start().await {
                Err(MemberError::Start(error)) if error.to_string() != previous => error,
                other => return other,
            };
            let Ok(Some(_)) = find_damage(&self.disk, &self.dir(shard)).await else {
                return Err(error.into());
            };
            warn!("Starting shard {shard} again because of a damaged file: {error}");
            previous = error.to_string();
        }
        start().await
    }

    async fn try_start_member(
        &self,
        shard: ShardId,
        must_exist: bool,
    ) -> Result<Member, MemberError> {
        let config = self.config(shard, Role::Data, must_exist).await?;
        let (me, knows) = (config.me, Level(config.level));
        let cell = GroupCell::default();
        let skipped = Skipped::read(&*self.disk, &self.dir(shard)).await?;
        if !skipped.0.is_empty() {
            warn!(
                "This node skips log entries of shard {shard}: {:?}",
                skipped.0
            );
        }
        let skipped = Arc::new(skipped.0);
        let replica = Replica::new(me, ShardSlots::new(shard)).knowing(knows);
        let replica = replica.skipping(skipped.clone());
        let journal = QuorumJournal::new(replica, cell.clone())
            .loading(true)
            .reversible_until(self.finalized.clone())
            .forming(self.is_formed.clone());
        self.executor.run(EnterShard(Box::new(journal))).await?;
        let state = Shard {
            me,
            shard,
            executor: self.executor.clone(),
            disk: self.disk.clone(),
            group: cell.clone(),
            now_ms: self.now_ms.clone(),
            skipped,
            knows,
            news: self.news.clone(),
            turn: Arc::default(),
            needs_settling: Arc::default(),
            pending_batch: PendingBatch::default(),
            readers: Readers::default(),
            resync: Resync::default(),
        };
        let app = ShardApp::new(state.clone(), self.dir(shard));
        let group = Group::start(config, self.disk.clone(), app, &self.server).await?;
        // Report "loading" until the executor reports this node's actual condition. It does that
        // once it has the group, which can take a while if it is busy.
        group.report(Condition::Loading);
        // This cannot fail, since only this function sets the cell.
        let _ = cell.set(group.clone());
        self.executor.run(EndLogRead()).await?;
        let events = &self.events;
        let watchers = [
            spawn(watch_leadership(
                state.clone(),
                group.clone(),
                events.clone(),
            )),
            spawn(watch_failure(group.clone(), events.clone())),
            spawn(watch_outcomes(state.clone(), group.clone(), events.clone())),
            spawn(watch_removal(state.clone(), group.clone(), events.clone())),
            spawn(watch_rounds(group.clone(), self.executor.clone())),
            spawn(watch_scripts(state.clone(), group.clone())),
            spawn(super::quorum_alarm::watch(group.clone())),
            spawn(damage::run(state.clone(), group.clone())),
            spawn(comparison::run(state.clone(), group.clone())),
        ];
        Ok(Member {
            shard: state,
            group,
            watchers,
        })
    }

    /// Starts this node's witness group for `shard`. Set `must_exist` if the node has been a member
    /// before, so that a missing log is treated as lost.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn start_witness(
        &self,
        shard: ShardId,
        must_exist: bool,
    ) -> Result<Group, MemberError> {
        let start = || async {
            let config = self.config(shard, Role::Witness, must_exist).await?;
            Ok(Group::start(config, self.disk.clone(), NoApp, &self.server).await?)
        };
        let group = self.retry_if_damaged(shard, start).await?;
        spawn(watch_failure(group.clone(), self.events.clone()));
        Ok(group)
    }

    /// Stops this witness's groups whose logs have failed, and schedules them to be reopened.
    ///
    /// # Errors
    /// Returns the failure if reopening cannot repair it and the witness has no healthy group left.
    /// The process must then exit.
    pub fn replace_failed(&self, groups: &mut BTreeMap<ShardId, Group>) -> Result<(), String> {
        let failure = |group: &Group| group.failed().get().filter(|_| !group.is_stopping());
        let failed: Vec<(Group, String)> = groups
            .values()
            .filter_map(|group| Some((group.clone(), failure(group)?)))
            .collect();
        for (group, why) in failed {
            let shard = group.shard();
            // Keep running if other shards still need this witness.
            let serves = |other: &Group| !other.is_stopping() && failure(other).is_none();
            let is_damaged = group.is_damaged();
            if !is_damaged && !self.server.groups().iter().any(serves) {
                return Err(format!(
                    "shard {shard}: {why}. This witness exits because it has no other working \
                     log. Fix the cause and start it again"
                ));
            }
            error!("This witness is temporarily not participating in shard {shard}: {why}");
            groups.remove(&shard);
            let context = self.clone();
            spawn(async move {
                // Stop the old group first, or its last writes could overwrite those of the new
                // one.
                group.stop().await;
                let pause = if is_damaged {
                    REPAIR_DELAY
                } else {
                    WITNESS_RETRY
                };
                context.return_after(shard, pause);
            });
        }
        Ok(())
    }

    /// Schedules reopening this witness's failed log for `shard` from disk, as a process restart
    /// would. The process itself does not restart, because it keeps serving its other shards.
    pub fn return_to(&self, shard: ShardId) {
        self.return_after(shard, WITNESS_RETRY);
    }

    fn return_after(&self, shard: ShardId, pause: Duration) {
        let context = self.clone();
        spawn(async move {
            // This fails only if the executor has stopped.
            let _ = context.executor.begin_now(NoteFailedLog(shard, true)).await;
            context.reopen(shard, pause).await;
            let _ = context
                .executor
                .begin_now(NoteFailedLog(shard, false))
                .await;
        });
    }

    /// Retries opening the log, with backoff, until it is open or no longer needed.
    async fn reopen(&self, shard: ShardId, mut pause: Duration) {
        let mut is_reported = false;
        loop {
            tokio::time::sleep(pause).await;
            if self.server.group(&shard).is_some() {
                // `CLUSTER REPLICATE` has started the group again.
                return;
            }
            if (self.known_shards().await).is_ok_and(|known| !known.contains(&shard)) {
                if (witness_records::lost(self).await).is_ok_and(|lost| !lost.contains(&shard)) {
                    return;
                }
                if !std::mem::replace(&mut is_reported, true) {
                    error!(
                        "This witness has no directory for shard {shard} and cannot vote in it. \
                         In a durable server, restart it with an empty directory. In a cluster, \
                         run CLUSTER REPLICATE on this witness to join the shard again, or \
                         CLUSTER RESET to leave all shards"
                    );
                }
                pause = WITNESS_RETRY;
                continue;
            }
            match self.start_witness(shard, true).await {
                Ok(group) => {
                    let returned = MemberEvent::Returned(group, self.name);
                    let _ = self.events.send(returned).await;
                    return;
                }
                // The witness of a durable server also rejoins on its own, and may be opening the
                // log right now. Report the conflict only if it lasts.
                Err(MemberError::Start(StartError::InUse { .. })) if pause < WITNESS_RETRY => {}
                Err(error) => {
                    warn!("This witness is still not participating in shard {shard}: {error}")
                }
            }
            pause = (pause * 2).min(WITNESS_RETRY_MAX);
        }
    }

    /// Returns the shards that have a group directory.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn known_shards(&self) -> std::io::Result<Vec<ShardId>> {
        if self.disk.stat(&self.raft_dir).await?.is_none() {
            return Ok(Vec::new());
        }
        let entries = self.disk.list(&self.raft_dir).await?;
        for entry in &entries {
            // Finish an interrupted removal.
            if entry.is_dir && entry.name.ends_with(&format!(".{GONE}")) {
                self.disk
                    .remove_dir_all(&self.raft_dir.join(&entry.name))
                    .await?;
            }
        }
        let shard = |name: &str| name.parse::<ShardId>().ok();
        Ok(entries
            .iter()
            .filter(|e| e.is_dir)
            .filter_map(|e| shard(&e.name))
            .collect())
    }
}

#[cfg(all(test, not(madsim)))]
impl Context {
    /// Creates a context that is not connected to an executor or control loop.
    pub fn alone(disk: &holdfast_raft_log::disk::MemDisk, server: &RaftServer) -> Context {
        let (executor, _) =
            holdfast_executor::mailbox::executor_queue(holdfast_executor::mailbox::Wake::Channel);
        let (events, _) = mpsc::channel(1);
        Context {
            name: NodeId([9; 20]),
            executor,
            disk: Arc::new(disk.clone()),
            raft_dir: "/raft".into(),
            server: server.clone(),
            now_ms: Arc::new(|| 0),
            tune: Arc::new(|_: &mut GroupConfig| {}),
            events,
            news: News::default(),
            is_formed: None,
            finalized: Finalized::default(),
        }
    }
}

impl Member {
    pub async fn stop(self) {
        for watcher in &self.watchers {
            watcher.abort();
        }
        self.group.stop().await;
    }
}

/// Waits for a log to close, with a timeout in case its disk hangs. Returns whether it closed. If
/// not, the log is left as after a crash and may still be written to.
pub(crate) async fn close_in_time(closed: impl Future<Output = ()>) -> bool {
    let is_closed = tokio::time::timeout(CLOSE_LIMIT, closed).await.is_ok();
    if !is_closed {
        warn!("Timed out closing the log. The disk may be stalled");
    }
    is_closed
}

/// Retries the join request until the group admits this node.
///
/// # Errors
/// Fails if the request is permanently refused or `limit` elapses. After a timeout the join may
/// still succeed, and the message tells the user what to do.
pub async fn join(group: &Group, via: &[NodeId], limit: Duration) -> Result<(), ChangeError> {
    // If the log is new, being elected leader proves that the join succeeded. An existing log
    // proves nothing, because it may show this node as the leader of a group that was abandoned.
    let is_new = !group.is_initialized();
    let asking = async {
        loop {
            match group.join(via).await {
                Err(ChangeError::Busy(why)) => info!("Joining shard {}: {why}", group.shard()),
                Err(ChangeError::NotLeader { .. }) => {}
                other => return other,
            }
            tokio::time::sleep(JOIN_RETRY).await;
        }
    };
    let joined = async {
        tokio::select! {
            biased;
            joined = asking => joined,
            // The leader may have added this node and then failed before replying. Stop retrying if
            // this node is elected. The cluster bus only learns of the new leader after this
            // function returns, and until then clients are sent to the failed node.
            () = until_elected(group), if is_new => Ok(()),
        }
    };
    match tokio::time::timeout(limit, joined).await {
        Ok(result) => result,
        Err(_) => Err(ChangeError::Busy(
            match is_member(group) {
                true => GOES_ON,
                false => "try again",
            }
            .into(),
        )),
    }
}

/// Error text: the shard is still sending its data. The leader will promote this node to voter
/// without another request.
const GOES_ON: &str = "it is still sending its data. INFO durability on its primary shows how \
     much of the log this node has and when it becomes a voter";

/// Returns whether this node is a member of the group, according to its local state.
fn is_member(group: &Group) -> bool {
    let status = group.status();
    let is_named = status.members.iter().any(|it| it.node == group.me());
    group.is_being_admitted() || is_named && !status.removed
}

/// Waits until this node leads the group.
pub async fn until_elected(group: &Group) {
    let mut leadership = group.leadership();
    while !matches!(leadership.get(), Leadership::Leader(_)) {
        if leadership.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Reports a log failure. A failed log cannot be trusted again, so the group or the process must
/// restart.
async fn watch_failure(group: Group, events: mpsc::Sender<MemberEvent>) {
    let failure = group.failed().wait_for(Option::is_some).await;
    if let Ok(Some(why)) = failure
        && !group.is_stopping()
    {
        report_failure(group, why, &events).await;
    }
}

async fn report_failure(group: Group, why: String, events: &mpsc::Sender<MemberEvent>) {
    let event = match group.role() == Role::Data && group.finds_damage().await {
        true => MemberEvent::Damaged(group, why),
        false => MemberEvent::Failed(group.shard(), why),
    };
    // The receiver is gone if the control loop has exited.
    let _ = events.send(event).await;
}

/// Handles the results of entry batches that were sent to the executor without waiting. The
/// executor signals only the results that need handling, such as a failure to apply an entry.
async fn watch_outcomes(state: Shard, group: Group, events: mpsc::Sender<MemberEvent>) {
    loop {
        state.needs_settling.notified().await;
        if let Err(error) = state.settle().await {
            if !group.is_stopping() {
                report_failure(group, error.to_string(), &events).await;
            }
            return;
        }
    }
}

/// Stops the executor from serving once this node is removed from the shard. A member that was
/// removed while offline has stale data.
async fn watch_removal(state: Shard, group: Group, events: mpsc::Sender<MemberEvent>) {
    if group.removed().wait_for(|removed| *removed).await.is_err() {
        return;
    }
    // The executor only stops when the process exits.
    let _ = state.run(Banish).await;
    let _ = events.send(MemberEvent::Removed(group.shard())).await;
}

/// Wakes the executor whenever a round of leadership confirmations completes, since reads may be
/// waiting for it.
async fn watch_rounds(group: Group, executor: ExecutorHandle) {
    let mut rounds = group.confirmed();
    while rounds.changed().await.is_ok() {
        // An empty request is enough. It makes the executor run one iteration of its event loop,
        // which sends the replies that were waiting for the confirmation.
        if executor.read_now(|_| ()).await.is_err() {
            return;
        }
    }
}

/// Aborts a client's script if it keeps this replica from serving after being elected, since no
/// other node may be able to lead.
///
/// Also aborts a script that blocks a snapshot, or that keeps too many committed entries from being
/// applied. Otherwise the shard would effectively lose this member, and the log could not be
/// compacted and would fill the disk.
async fn watch_scripts(state: Shard, group: Group) {
    // The leadership state in which the executor last confirmed that it is serving. As long as that
    // state does not change, there is no need to wake the executor for another check.
    let mut serves_in = None;
    let mut was_awaited = false;
    while !group.is_stopping() {
        ticks::doze(ELECTION_CHECK_INTERVAL).await;
        let leadership = group.leadership().get();
        let is_awaited = serves_in != Some(leadership) && {
            let status = group.status();
            status.leader == Some(group.me())
                || status.snapshot_waits
                || is_far_behind(status.committed, status.applied)
        };
        // Act only on the second consecutive check. By then most scripts have finished and most
        // nodes are serving.
        if !std::mem::replace(&mut was_awaited, is_awaited) || !is_awaited {
            continue;
        }
        let ended = state.run_now(|group| EndScriptOfReplica(group, leadership));
        match ended.await {
            Ok(serves) => serves_in = serves.then_some(leadership),
            // The executor has stopped, or this node has moved to another shard.
            Err(_) => return,
        }
    }
}

/// Returns whether more than `UNAPPLIED_MAX` entries are committed but not applied. Both arguments
/// are inclusive log indexes.
fn is_far_behind(committed: Option<u64>, applied: Option<u64>) -> bool {
    let end = |last: Option<u64>| last.map_or(0, |last| last + 1);
    end(committed).saturating_sub(end(applied)) > UNAPPLIED_MAX
}

/// Tries to transfer leadership when this leader must reload all of its data before serving.
/// Returns whether another node took over. A small data set is reloaded instead, since that is
/// faster.
async fn has_handed_over(state: &Shard, group: &Group, leadership: Leadership) -> bool {
    let used = state.read(|executor| executor.core.used_memory()).await;
    let is_much = match leadership {
        // Simulated data sets are always small, so alternate by term to exercise both paths.
        Leadership::Leader(leadership) if cfg!(madsim) => leadership.term.is_multiple_of(2),
        _ => used.is_ok_and(|used| used > REBUILD_BYTES_MAX),
    };
    if !is_much {
        return false;
    }
    let Some(next) = group.next_leader().await else {
        return false;
    };
    match group.transfer_to(next).await {
        Ok(()) => {
            info!("Handed the shard over to {next} because this node must reload its data");
            return true;
        }
        Err(error) => warn!("Failed to hand the shard over to {next}: {error}"),
    }
    false
}

/// Reports each leadership change to the executor and the control thread.
async fn watch_leadership(state: Shard, group: Group, events: mpsc::Sender<MemberEvent>) {
    let mut leaderships = group.leadership();
    let mut leadership = leaderships.get();
    let mut awaits_successor = false;
    loop {
        // The executor may be busy for a long time, so the order of notifications matters. A loss
        // of leadership goes to the control loop first, so that it is not delayed. A gain goes to
        // the executor first, so that clients are not routed here before it is ready.
        let leads = matches!(leadership, Leadership::Leader(_));
        let event = MemberEvent::Leadership(group.shard(), leadership);
        if !leads && events.send(event).await.is_err() {
            return;
        }
        let ended = state.run_now(|group| EndScriptOfOtherLeadership(group, leadership));
        if ended.await.is_err() {
            return;
        }
        // Defer only once per leadership, so that the delay stays bounded.
        awaits_successor =
            leads || (awaits_successor && !state.defer_to_successor(&group, leadership));
        let taken = state.run(|group| TakeLeadership(group, leadership));
        match taken.await {
            Ok(false) => {}
            // This node would have to reload its data before serving, so it has transferred
            // leadership to a member that does not. The reload happens later, when the new leader's
            // first entry is applied.
            Ok(true) if has_handed_over(&state, &group, leadership).await => {}
            Ok(true) => {
                if let Err(e) = state.rebuild().await {
                    error!("The keyspace cannot be rebuilt: {e}");
                    return report_failure(group, e.to_string(), &events).await;
                }
            }
            // The executor has stopped, or this node has moved to another shard.
            Err(_) => return,
        }
        // Leadership may have been lost in the meantime. The next iteration then reports the new
        // state.
        let leads = leads && leaderships.get() == leadership;
        let event = MemberEvent::Leadership(group.shard(), leadership);
        if leads && events.send(event).await.is_err() {
            return;
        }
        leadership = match leaderships.changed().await {
            Ok(leadership) => leadership,
            Err(_) => {
                warn!("The log of shard {} has stopped", group.shard());
                let lost = Leadership::Follower {
                    leader: None,
                    term: 0,
                };
                let _ = state.run(|group| TakeLeadership(group, lost)).await;
                let _ = events
                    .send(MemberEvent::Leadership(group.shard(), lost))
                    .await;
                return;
            }
        };
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::bus::NodeLinks;
    use holdfast_raft_log::disk::MemDisk;

    /// Checks that the backlog of unapplied entries behind a script is bounded. Otherwise the
    /// replica would stop responding to other members and voting until the script ends.
    #[test]
    fn unapplied_backlog_behind_a_script_is_bounded() {
        assert!(!is_far_behind(None, None));
        assert!(!is_far_behind(Some(UNAPPLIED_MAX - 1), None));
        assert!(is_far_behind(Some(UNAPPLIED_MAX), None));
        assert!(!is_far_behind(Some(UNAPPLIED_MAX + 7), Some(7)));
        assert!(is_far_behind(Some(UNAPPLIED_MAX + 8), Some(7)));
        // The commit index can briefly lag behind the applied index.
        assert!(!is_far_behind(Some(3), Some(7)));
    }

    /// A witness must keep running while any of its logs is healthy, even if that log's group is
    /// held by a task that is joining or leaving its shard.
    #[tokio::test]
    async fn witness_keeps_running_while_any_log_is_healthy() {
        let server = RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let [mine, joining] = [1, 2].map(|n| ShardId([n; 20]));
        let group = context.start_witness(mine, false).await;
        let group = group.expect("an empty log");
        let other = context.start_witness(joining, false).await;
        let other = other.expect("an empty log");
        let mut groups = BTreeMap::from([(mine, group.clone())]);
        assert_eq!(context.replace_failed(&mut groups), Ok(()));
        assert!(groups.contains_key(&mine));
        group.give_way("the disk is broken").await;
        assert_eq!(context.replace_failed(&mut groups), Ok(()));
        assert!(groups.is_empty());

        other.give_way("this one, too").await;
        assert_eq!(context.replace_failed(&mut groups), Ok(()));
        // Simulate the task finishing and handing its failed group back to the control loop.
        groups.insert(joining, other.clone());
        let exit = context
            .replace_failed(&mut groups)
            .expect_err("no log works");
        assert!(exit.contains("this one, too. This witness exits"), "{exit}");
        other.stop().await;
    }

    /// Checks that an unreadable log is not treated as missing. Otherwise the node would return to
    /// its old shard while the new one waits for its vote.
    #[tokio::test]
    async fn unreadable_log_is_not_treated_as_missing() {
        let server = RaftServer::new(Arc::new(NodeLinks::default()));
        let disk = MemDisk::new();
        let context = Context::alone(&disk, &server);
        let shard = ShardId([1; 20]);
        let group = context.start_witness(shard, false).await;
        group.expect("an empty log").stop().await;
        for fails in [true, false] {
            disk.fail_syncs(fails);
            let admitted = context.was_admitted(shard).await;
            assert_eq!(admitted.ok(), (!fails).then_some(false));
        }
    }

    /// Checks that a new member stops sending join requests once it is elected. Otherwise other
    /// nodes would not learn who leads the shard while the join keeps retrying.
    #[tokio::test]
    async fn new_member_stops_join_requests_once_elected() {
        let server = RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let shard = ShardId([1; 20]);
        let config = context.config(shard, Role::Data, false).await;
        let config = config.expect("no log yet");
        let group = Group::start(config, context.disk.clone(), NoApp, &server).await;
        let group = group.expect("an empty log");
        // Simulate that the only other member admitted this node and then failed.
        let lost = [NodeId([2; 20])];
        let limit = Duration::from_secs(10);
        let both = tokio::join!(join(&group, &lost, limit), group.initialize());
        assert_eq!(both, (Ok(()), Ok(())));
        group.stop().await;
    }
}
