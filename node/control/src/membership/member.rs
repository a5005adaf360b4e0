//! This node's membership in its shard's group: starting it, joining another shard, leaving.

use super::id_files;
use super::witness_records;
use crate::durable::app::{Coming, Shard, ShardApp};
use crate::durable::journal::{GroupCell, QuorumJournal};
use crate::durable::news::News;
use holdfast_executor::requests::{
    Banish, EndLogRead, EndScriptOfOtherLeadership, EndScriptOfReplica, EnterShard, NoteFailedLog,
    TakeLeadership,
};
use holdfast_executor::seam::{ExecutorGone, ExecutorHandle};
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_raft_log::disk::{Disk, GONE};
use holdfast_raft_log::planted::planted;
use holdfast_raft_log::{
    ChangeError, Condition, Group, GroupConfig, Leadership, NoApp, RaftServer, Role, Skipped,
    StartError, spawn, ticks,
};
use holdfast_shard::entry::Level;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::{error, info, warn};

/// Pause between two attempts to join a shard.
const JOIN_RETRY: Duration = Duration::from_millis(300);

/// A witness begins anew with a log that has failed after this time, then after twice as long, and so on.
const WITNESS_RETRY: Duration = Duration::from_secs(5);
const WITNESS_RETRY_MAX: Duration = Duration::from_secs(600);

/// Delay before a group with a damaged file is started again.
pub const REPAIR_DELAY: Duration = Duration::from_millis(100);

/// So much data is loaded faster than another node takes the leadership.
const REBUILD_BYTES_MAX: u64 = 64 << 20;

/// How often it is looked whether this node was elected and has yet to serve.
const ELECTION_LOOK: Duration = Duration::from_millis(500);

/// So many committed entries may wait for a script of a replica's client. With twice as many
/// openraft waits, too (`state_machine_channel_size`): it answers nobody then, and does not vote.
const UNAPPLIED_MAX: u64 = 1 << 19;

/// What every group of this process needs.
#[derive(Clone)]
pub struct Context {
    /// This node's name in the cluster.
    pub name: NodeId,
    pub executor: ExecutorHandle,
    pub disk: Arc<dyn Disk>,
    /// Directory that has one directory for each group.
    pub raft_dir: PathBuf,
    pub server: RaftServer,
    /// Unix time in milliseconds.
    pub now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Settings that the configuration decides.
    pub tune: Arc<dyn Fn(&mut GroupConfig) + Send + Sync>,
    /// Elections and failures, for the control loop.
    pub events: mpsc::Sender<MemberEvent>,
    /// What the control loop hears of the replicated state.
    pub news: News,
    /// On a node of a durable server: whether that is formed.
    pub is_formed: Option<Arc<AtomicBool>>,
}

/// What the control thread hears of its groups.
pub enum MemberEvent {
    /// The leadership of the data group. If this node leads, its executor knows it already.
    Leadership(ShardId, Leadership),
    /// The shard has gone on without this node.
    Removed(ShardId),
    /// A group has failed: its disk, or its data contradicts the log. A data node must stop.
    Failed(ShardId, String),
    /// A data group has failed, and has a damaged file. Restarting it repairs the file.
    Damaged(Group, String),
    /// The data group was restarted for a repair.
    Restarted(Box<Member>),
    /// A node was asked which line its shard has there.
    Line {
        /// What it was here then.
        ours: u64,
        node: NodeId,
        /// What that node has proven, if anything.
        proven: Option<u64>,
    },
    /// This witness takes part again in a shard that it was missing from, under this name.
    Returned(Group, NodeId),
}

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The group did not.
    #[error("{0}")]
    Start(#[from] StartError),
    #[error("{0}")]
    Executor(#[from] ExecutorGone),
    /// A new group could not be formed.
    #[error("{0}")]
    Change(#[from] ChangeError),
}

/// This data node in its shard.
pub struct Member {
    pub shard: Shard,
    pub group: Group,
    watchers: [JoinHandle<()>; 7],
}

impl Context {
    /// Directory of a shard's group.
    pub fn dir(&self, shard: ShardId) -> PathBuf {
        self.raft_dir.join(shard.to_string())
    }

    /// The file that names the shard that this node is changing to.
    pub fn entering_file(&self) -> PathBuf {
        self.raft_dir.join("entering")
    }

    /// The file that names the shard that this node is in, or changes from. It is there once the
    /// node has changed its shard.
    pub fn home_file(&self) -> PathBuf {
        self.raft_dir.join("shard")
    }

    /// Notes that this node is about to change its shard. Should the process end before
    /// [`Context::arrive`], the next start finds where the node belongs. `nodes.conf` does not
    /// say so: it is written when the bus has heard of it, and not without room.
    ///
    /// # Errors
    /// Disk errors.
    pub async fn set_out(&self, from: ShardId, to: ShardId) -> std::io::Result<()> {
        id_files::write(&*self.disk, &self.home_file(), from).await?;
        id_files::write(&*self.disk, &self.entering_file(), to).await
    }

    /// Notes that a change of shard is over, and that this node is in this one.
    ///
    /// # Errors
    /// Disk errors.
    pub async fn arrive(&self, shard: ShardId) -> std::io::Result<()> {
        let entering = self.entering_file();
        match id_files::read::<ShardId>(&*self.disk, &entering).await? {
            Some(target) if target == shard => {
                id_files::replace(&*self.disk, &entering, &self.home_file()).await
            }
            _ => id_files::clear(&*self.disk, &entering).await,
        }
    }

    /// Whether a shard has begun to send this node its log, which is not in use. It does so for
    /// members only. The entry that says so may be among the last ones.
    ///
    /// # Errors
    /// The disk's. Nobody knows it then, and the shard may count on this node.
    pub async fn was_admitted(&self, shard: ShardId) -> Result<bool, StartError> {
        match holdfast_raft_log::inspect(&self.disk, &self.dir(shard)).await {
            Ok(found) => Ok(found.last.is_some()),
            Err(error @ (StartError::Disk(_) | StartError::InUse { .. })) => Err(error),
            // It is left of a start that was cut short, or is of no more use.
            Err(_) => Ok(false),
        }
    }

    /// The only one of these shards whose log, which is not in use, has this node's name as its own.
    pub async fn shard_of_name(&self, shards: &[ShardId]) -> Option<ShardId> {
        let mut found = None;
        for shard in shards {
            let log = holdfast_raft_log::inspect(&self.disk, &self.dir(*shard)).await;
            // What cannot be read is left of a start that was cut short.
            if log.is_ok_and(|log| log.name() == Some(self.name)) && found.replace(*shard).is_some()
            {
                return None;
            }
        }
        found
    }

    /// Settings of a group. A node that joins gets a new identity with its new log.
    async fn config(
        &self,
        shard: ShardId,
        role: Role,
        must_exist: bool,
    ) -> Result<GroupConfig, StartError> {
        let dir = self.dir(shard);
        let known = holdfast_raft_log::identity_of(&*self.disk, &dir).await?;
        let me = known.unwrap_or_else(|| match planted("identity_reused") {
            true => MemberId(self.name.0),
            false => MemberId(rand::random()),
        });
        let mut config = GroupConfig::new(shard, self.name, me, role, dir);
        (self.tune)(&mut config);
        config.must_exist = must_exist;
        Ok(config)
    }

    /// Starts the data group of `shard`; what the executor holds is replaced by what its log and snapshot hold.
    /// `must_exist`: the node has been a member, so that a log that is not there is lost.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn start_member(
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
                "Entries of shard {shard} are left out on this node: {:?}",
                skipped.0
            );
        }
        let skipped = Arc::new(skipped.0);
        let replica = Replica::new(me, ShardSlots::new(shard)).knowing(knows);
        let replica = replica.skipping(skipped.clone());
        let journal = QuorumJournal::new(replica, cell.clone())
            .loading(true)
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
            surprise: Arc::default(),
            coming: Coming::default(),
        };
        let app = ShardApp::new(state.clone(), self.dir(shard));
        let group = Group::start(config, self.disk.clone(), app, &self.server).await?;
        // The executor reports once it has the group, and may be busy until then.
        group.report(Condition::Loading);
        // Nobody else has the cell before this returns.
        let _ = cell.set(group.clone());
        self.executor.run(EndLogRead()).await?;
        let watchers = [
            spawn(watch_leadership(
                state.clone(),
                group.clone(),
                self.events.clone(),
            )),
            spawn(watch_failure(group.clone(), self.events.clone())),
            spawn(watch_outcomes(
                state.clone(),
                group.clone(),
                self.events.clone(),
            )),
            spawn(watch_removal(
                state.clone(),
                group.clone(),
                self.events.clone(),
            )),
            spawn(watch_rounds(group.clone(), self.executor.clone())),
            spawn(watch_scripts(state.clone(), group.clone())),
            spawn(super::quorum_alarm::watch(group.clone())),
        ];
        Ok(Member {
            shard: state,
            group,
            watchers,
        })
    }

    /// Starts this process's membership in a group as its witness. `must_exist` as for a data node.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn start_witness(
        &self,
        shard: ShardId,
        must_exist: bool,
    ) -> Result<Group, MemberError> {
        let config = self.config(shard, Role::Witness, must_exist).await?;
        let group = Group::start(config, self.disk.clone(), NoApp, &self.server).await?;
        spawn(watch_failure(group.clone(), self.events.clone()));
        Ok(group)
    }

    /// Ends those of this witness's groups whose logs have failed, and has it return to these
    /// shards.
    ///
    /// # Errors
    /// What has failed, if it is no repairable damage and no other group of this process works. The
    /// process must end.
    pub fn replace_failed(&self, groups: &mut BTreeMap<ShardId, Group>) -> Result<(), String> {
        let failure = |group: &Group| group.failed().get().filter(|_| !group.is_stopping());
        let failed: Vec<(Group, String)> = groups
            .values()
            .filter_map(|group| Some((group.clone(), failure(group)?)))
            .collect();
        for (group, why) in failed {
            let shard = group.shard();
            // The other shards need it all the same.
            let serves = |other: &Group| !other.is_stopping() && failure(other).is_none();
            let is_damaged = group.is_damaged();
            if !is_damaged && !self.server.groups().iter().any(serves) {
                return Err(format!("shard {shard}: {why}"));
            }
            error!("This witness is missing from shard {shard} for now: {why}");
            groups.remove(&shard);
            let context = self.clone();
            spawn(async move {
                // What it writes last would undo what the next one has written.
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

    /// Has this witness take part again in a shard whose log has failed, as a process does that is started again: the log is
    /// read anew from its disk. Nothing else would bring it back, since the witness goes on for its other shards.
    pub fn return_to(&self, shard: ShardId) {
        self.return_after(shard, WITNESS_RETRY);
    }

    fn return_after(&self, shard: ShardId, pause: Duration) {
        let context = self.clone();
        spawn(async move {
            // This fails only if the executor has ended.
            let _ = context.executor.begin_now(NoteFailedLog(shard, true)).await;
            context.reopen(shard, pause).await;
            let _ = context
                .executor
                .begin_now(NoteFailedLog(shard, false))
                .await;
        });
    }

    /// Returns when the log is open again, or no longer needed.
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
                         Run CLUSTER REPLICATE on this witness to join the shard again, or \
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
                Err(error) => warn!("This witness is still missing from shard {shard}: {error}"),
            }
            pause = (pause * 2).min(WITNESS_RETRY_MAX);
        }
    }

    /// Shards of which there is a group's directory.
    ///
    /// # Errors
    /// Disk errors.
    pub async fn known_shards(&self) -> std::io::Result<Vec<ShardId>> {
        if self.disk.stat(&self.raft_dir).await?.is_none() {
            return Ok(Vec::new());
        }
        let entries = self.disk.list(&self.raft_dir).await?;
        for entry in &entries {
            // Their removal was cut short.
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
    /// A node whose executor and control loop hear nothing.
    pub fn alone(disk: &holdfast_raft_log::disk::MemDisk, server: &RaftServer) -> Context {
        let (executor, _) =
            holdfast_executor::seam::executor_queue(holdfast_executor::seam::Wake::Channel);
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

/// Asks until the group has taken this node in.
///
/// # Errors
/// It was refused for good, or `limit` has passed; it may still happen then. The text says what the
/// user is to do.
pub async fn join(group: &Group, via: &[NodeId], limit: Duration) -> Result<(), ChangeError> {
    // An old log may say that this node leads others that were given up with it.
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
            // Whoever was asked may be lost, and does not say any more that this node is a member.
            // The bus has yet to hear that it leads, and clients look for the other one until then.
            () = until_elected(group), if is_new => Ok(()),
        }
    };
    match tokio::time::timeout(limit, joined).await {
        Ok(result) => result,
        Err(_) => Err(ChangeError::Busy(
            match is_member(group) {
                true => GOES_ON,
                false => "say CLUSTER REPLICATE again",
            }
            .into(),
        )),
    }
}

/// What a node is told whose shard needs longer to send it the data. The leader gives it a vote
/// without being asked again.
const GOES_ON: &str = "it goes on to send its data. INFO durability of its primary shows how much of \
                       the log this node has, and when it is a voter";

/// Whether the group counts this node as a member, as far as this one was told.
fn is_member(group: &Group) -> bool {
    let status = group.status();
    let is_named = status.members.iter().any(|it| it.node == group.me());
    group.is_being_taken_in() || is_named && !status.removed
}

/// Returns once this node leads the group.
pub async fn until_elected(group: &Group) {
    let mut leadership = group.leadership();
    while !matches!(leadership.get(), Leadership::Leader(_)) {
        if leadership.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// A log that has failed is not to be trusted again: the group or the process must restart.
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
    // The control loop ends before its tasks do.
    let _ = events.send(event).await;
}

/// Sees to entries that the executor was left alone with, if more has come of them than that they
/// were applied.
async fn watch_outcomes(state: Shard, group: Group, events: mpsc::Sender<MemberEvent>) {
    loop {
        state.surprise.notified().await;
        if let Err(error) = state.settle().await {
            if !group.is_stopping() {
                report_failure(group, error.to_string(), &events).await;
            }
            return;
        }
    }
}

/// A member that was removed while it was away has old data: the executor answers nothing from it.
async fn watch_removal(state: Shard, group: Group, events: mpsc::Sender<MemberEvent>) {
    if group.removed().wait_for(|removed| *removed).await.is_err() {
        return;
    }
    // The process ends before the executor does.
    let _ = state.run(Banish).await;
    let _ = events.send(MemberEvent::Removed(group.shard())).await;
}

/// Wakes the executor when a round of confirmations is complete that its reads wait for.
async fn watch_rounds(group: Group, executor: ExecutorHandle) {
    let mut rounds = group.confirmed();
    while rounds.changed().await.is_ok() {
        // Each message ends a turn, and with each turn what may leave does.
        if executor.read_now(|_| ()).await.is_err() {
            return;
        }
    }
}

/// Ends the scripts of a replica's clients that keep this node from serving once it is elected.
/// There may be nobody else who could lead.
///
/// It also ends those for which too much waits, or a snapshot. The shard would be without this member
/// otherwise, and its log could not be cut until the disk is full.
async fn watch_scripts(state: Shard, group: Group) {
    // In this leadership the executor serves. It need not be woken up again.
    let mut serves_in = None;
    let mut was_awaited = false;
    while !group.is_stopping() {
        ticks::doze(ELECTION_LOOK).await;
        let leadership = group.leadership().get();
        let is_awaited = serves_in != Some(leadership) && {
            let status = group.status();
            status.leader == Some(group.me())
                || status.snapshot_waits
                || is_far_behind(status.committed, status.applied)
        };
        // Most scripts are over, and most nodes serve, by the second look.
        if !std::mem::replace(&mut was_awaited, is_awaited) || !is_awaited {
            continue;
        }
        let ended = state.run_now(|group| EndScriptOfReplica(group, leadership));
        match ended.await {
            Ok(serves) => serves_in = serves.then_some(leadership),
            // The executor has ended, or this node has gone to another shard.
            Err(_) => return,
        }
    }
}

/// Whether more is committed and not applied than may wait for a script. Both are the last indexes.
fn is_far_behind(committed: Option<u64>, applied: Option<u64>) -> bool {
    let end = |last: Option<u64>| last.map_or(0, |last| last + 1);
    end(committed).saturating_sub(end(applied)) > UNAPPLIED_MAX
}

/// This node leads, and has to load all of its data before it can serve. Whether another one leads instead: not if there is
/// little to load, which is done sooner.
async fn has_handed_over(state: &Shard, group: &Group, leadership: Leadership) -> bool {
    let used = state.read(|executor| executor.core.used_memory()).await;
    let is_much = match leadership {
        // The simulator has little data, and is to see both.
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
            info!("Handed the shard over to {next}, since this node has to load its data anew");
            return true;
        }
        Err(error) => warn!("The shard was not handed over to {next}: {error}"),
    }
    false
}

/// Shows each change of leadership to the executor, then to the control thread.
async fn watch_leadership(state: Shard, group: Group, events: mpsc::Sender<MemberEvent>) {
    let mut leaderships = group.leadership();
    let mut leadership = leaderships.get();
    loop {
        // The control loop hears first that this node leads no longer, and last that it does: the
        // executor may be busy for long.
        let leads = matches!(leadership, Leadership::Leader(_));
        let event = MemberEvent::Leadership(group.shard(), leadership);
        if !leads && events.send(event).await.is_err() {
            return;
        }
        let ended = state.run_now(|group| EndScriptOfOtherLeadership(group, leadership));
        if ended.await.is_err() {
            return;
        }
        let taken = state.run(|group| TakeLeadership(group, leadership));
        match taken.await {
            Ok(false) => {}
            // Another member has all of it in memory, and the next leader's first entry has this one rebuild.
            Ok(true) if has_handed_over(&state, &group, leadership).await => {}
            Ok(true) => {
                if let Err(e) = state.rebuild().await {
                    error!("The keyspace cannot be rebuilt: {e}");
                    return report_failure(group, e.to_string(), &events).await;
                }
            }
            // The executor has ended, or this node has gone to another shard.
            Err(_) => return,
        }
        // All that may have taken longer than the leadership has lasted. What came next is told below.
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
    use crate::membership::node_links::NodeLinks;
    use holdfast_raft_log::disk::MemDisk;

    /// It would answer the other members no more, and not vote, until the script ends.
    #[test]
    fn no_script_keeps_a_replica_from_its_log_for_ever() {
        assert!(!is_far_behind(None, None));
        assert!(!is_far_behind(Some(UNAPPLIED_MAX - 1), None));
        assert!(is_far_behind(Some(UNAPPLIED_MAX), None));
        assert!(!is_far_behind(Some(UNAPPLIED_MAX + 7), Some(7)));
        assert!(is_far_behind(Some(UNAPPLIED_MAX + 8), Some(7)));
        // What is committed is noted a moment later.
        assert!(!is_far_behind(Some(3), Some(7)));
    }

    /// A task may have one of its groups, which joins that shard or leaves it.
    #[tokio::test]
    async fn a_witness_goes_on_while_one_of_its_logs_has_not_failed() {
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
        // The task has given it back.
        groups.insert(joining, other.clone());
        assert!(context.replace_failed(&mut groups).is_err());
        other.stop().await;
    }

    /// It would go back to its old shard, and the new one would wait for its vote.
    #[tokio::test]
    async fn a_log_that_cannot_be_read_is_not_taken_for_none() {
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

    /// Nobody else would hear who leads the shard for as long as it asks.
    #[tokio::test]
    async fn a_new_member_that_leads_asks_nobody_any_more() {
        let server = RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let shard = ShardId([1; 20]);
        let config = context.config(shard, Role::Data, false).await;
        let config = config.expect("no log yet");
        let group = Group::start(config, context.disk.clone(), NoApp, &server).await;
        let group = group.expect("an empty log");
        // As if the only other member had taken it in, and was lost just then.
        let lost = [NodeId([2; 20])];
        let limit = Duration::from_secs(10);
        let both = tokio::join!(join(&group, &lost, limit), group.initialize());
        assert_eq!(both, (Ok(()), Ok(())));
        group.stop().await;
    }
}
