//! The control thread: bus, log, migrations. It is there only where one of them is.
//!
//! One loop owns the bus, this node's groups and whatever is under way; everything that takes longer than a moment is a
//! task whose outcome comes back to the loop as a [`Completion`].
//!
//! The loop is in this file. Its parts:
//!
//! - `inbox`, `messages`: messages from the executor, and their handlers.
//! - `committed_slots`: queries the executor for the slot state that the shard's log has committed.
//! - `slot_ownership`: keeps the slot owners on the bus and in the log consistent.
//! - `settings`: the directives that the control thread uses.
//!
//! The handlers for other events are in the crate's `startup`, `membership`, `leadership` and
//! `requests` modules.

pub(crate) mod committed_slots;
mod inbox;
pub(crate) mod messages;
pub(crate) mod settings;
pub(crate) mod slot_ownership;

use crate::bus::{BusEvent, BusStartError};
use crate::cluster::{AsyncShard, ClusterHost, HostEvent};
use crate::durable::news::News;
use crate::leadership::handover::Handover;
use crate::leadership::role::OwnRole;
use crate::leadership::watchdog::{self, Watchdog};
use crate::membership::forming::DurableServer;
use crate::membership::id_files;
use crate::membership::member::{self, Context, Member, MemberEvent};
use crate::membership::node_links::NodeLinks;
use crate::migration;
use crate::migration::directory::{Directory, SharedDirectory};
use crate::migration::jobs::Migration;
use crate::requests::Requests;
use crate::requests::quorum::{self, QuorumShard};
use crate::startup::readiness;
use crate::sync_files::SyncFiles;
use committed_slots::{CommittedSlots, Spoken};
use holdfast_cluster_bus::Bus;
use holdfast_executor::config::Config;
use holdfast_executor::requests::FollowSuccessor;
use holdfast_executor::seam::{ControlInbox, ExecutorGone, ExecutorHandle, ToControl, ToExecutor};
use holdfast_ids::{SLOTS, ShardId};
use holdfast_net::tls::Tls;
use holdfast_raft_log as raft;
use holdfast_raft_log::Group;
use holdfast_raft_log::disk::Disk;
use inbox::Inbox;
use settings::Settings;
use slot_ownership::PlainMoves;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tracing::{info, warn};

/// How long a stopping primary tries to hand its leadership over.
pub(crate) const HANDOVER_LIMIT: Duration = Duration::from_secs(2);
/// How long a log may take to be closed when the process ends.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);

/// What the control thread is made of.
pub struct Parts {
    pub config: Config,
    pub executor: ExecutorHandle,
    pub disk: Arc<dyn Disk>,
    /// Where a replica under `durability async` keeps its primary's file.
    pub files: Arc<dyn SyncFiles>,
    /// Unix time in milliseconds.
    pub now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    pub tls: Tls,
    /// What makes links for clients' commands.
    #[cfg(not(madsim))]
    pub links: Option<crate::forwarding::Ends>,
    /// Called once `nodes.conf` has been read and the ports are bound. Until then the control
    /// thread must not wait for the executor, which does not run yet.
    pub on_listening: fn(),
}

/// Why the control thread ended before it was told to. The process must end with it.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The bus did not start.
    #[error("{0}")]
    Bus(#[from] BusStartError),
    /// A group did not start.
    #[error("{0}")]
    Member(#[from] member::MemberError),
    /// The Raft server did not start.
    #[error("{0}")]
    Raft(#[from] raft::StartError),
    /// The configuration makes no sense.
    #[error("{0}")]
    Config(String),
    /// Files of the node contradict each other, or one is gone that must not be.
    #[error("{0}")]
    Files(String),
    /// `nodes.conf` cannot be written, or another file cannot be read or written.
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// A group has failed.
    #[error("{0}")]
    Failed(String),
    /// The executor has ended.
    #[error("{0}")]
    Executor(#[from] ExecutorGone),
}

/// Whether a configuration needs the control thread from the start. A node that stands alone gets one with its first `MIGRATE`.
pub fn is_needed(config: &Config) -> bool {
    config.yes("cluster-enabled") || config.get("durability") == "quorum"
}

/// The control thread's work, as a task. Returns when the process is to end.
///
/// # Errors
/// See [`ControlError`]; the process must end.
pub async fn run(parts: Parts, inbox: ControlInbox) -> Result<(), ControlError> {
    let executor = parts.executor.clone();
    let mut inbox = Inbox::new(inbox);
    if parts.config.get("durability") == "quorum" {
        readiness::hold(&executor).await?;
    }
    let control = tokio::select! {
        biased;
        control = Control::start(parts) => control?,
        // It may have much to read, or wait for room. What it leaves is as after a crash.
        () = inbox.end_of_start(&executor) => {
            // If the executor has gone already, so be it.
            let _ = executor.send(ToExecutor::Exit).await;
            return Ok(());
        }
    };
    if control.settings.quorum {
        tokio::spawn(readiness::announce(control.groups(), executor.clone()));
    }
    match control.serve(inbox).await {
        Err(ControlError::Executor(ExecutorGone)) => Ok(()),
        Err(error) => Err(error),
        Ok(()) => {
            // If the executor has gone already, so be it.
            let _ = executor.send(ToExecutor::Exit).await;
            Ok(())
        }
    }
}

/// Flags that keep a second task of the same kind from starting.
#[derive(Default)]
pub(crate) struct RunningTasks {
    /// A task asks a node for the line of its shard.
    pub asks_for_line: Arc<AtomicBool>,
    /// A task has the log follow what the bus has heard about slots.
    pub settling: Arc<AtomicBool>,
    /// A task has the shard take the place of the primary that it follows.
    pub succeeding: Arc<AtomicBool>,
}

pub(crate) struct Control {
    /// As it is now.
    pub config: Config,
    pub settings: Settings,
    pub executor: ExecutorHandle,
    /// The cluster's part, unless this node stands alone.
    pub host: Option<ClusterHost>,
    /// Under `durability quorum`.
    pub context: Option<Context>,
    pub shard: QuorumShard,
    pub member: Option<Member>,
    /// The group of `member` while a task has that, which changes this node's shard.
    pub changing: Option<Group>,
    pub role: OwnRole,
    pub witness: BTreeMap<ShardId, Group>,
    pub news: News,
    /// Slot migrations, on a data node of a cluster.
    pub migration: Option<Migration>,
    pub directory: SharedDirectory,
    pub plain: PlainMoves,
    /// Under `durability quorum`: what the groups know of the cluster.
    pub links: Option<NodeLinks>,
    pub server: DurableServer,
    pub running: RunningTasks,
    pub handover: Handover,
    /// The link to this node's primary, under `durability async`.
    pub following: Option<tokio::task::JoinHandle<()>>,
    /// What `MIGRATE` keeps.
    pub sockets: Arc<migration::sockets::Sockets>,
    pub members: mpsc::Receiver<MemberEvent>,
    pub requests: Requests,
    pub committed: CommittedSlots,
    pub watchdog: Watchdog,
    pub disk: Arc<dyn Disk>,
    pub files: Arc<dyn SyncFiles>,
}

impl Control {
    async fn serve(mut self, mut inbox: Inbox) -> Result<(), ControlError> {
        self.show_members();
        // It waits until the bus has shown what it has heard.
        let mut held: Option<ToControl> = None;
        loop {
            let without_log = self.host.as_ref().filter(|_| !self.settings.quorum);
            let watched =
                without_log.and_then(|host| Some((host.table()?, host.node.absence_limit())));
            let stand_down = watchdog::stand_down(self.executor.clone(), watched);
            let settled = tokio::select! {
                biased;
                settled = self.settle() => Some(settled),
                () = inbox.end() => None,
                never = stand_down => match never {},
            };
            let Some(settled) = settled else {
                self.shut_down().await;
                return Ok(());
            };
            settled?;
            if let Some(message) = held.take() {
                self.on_message(message)?;
                continue;
            }
            tokio::select! {
                biased;
                event = self.members.recv(), if self.context.is_some() => {
                    if let Some(event) = event {
                        self.on_member(event).await?;
                    }
                }
                changes = self.news.next() => self.on_changes(changes),
                completion = self.requests.completions.recv() => {
                    if let Some(completion) = completion {
                        self.on_completion(completion).await?;
                    }
                }
                answer = self.committed.truth.next() => {
                    let (number, spoken) = answer?;
                    self.on_truth(number, spoken).await?;
                }
                Some(silent) = self.watchdog.silence.recv() => self.on_silence(silent),
                wish = self.plain.next_wish() => self.on_wish(wish),
                event = next_host_event(&mut self.host) => {
                    if matches!(event, HostEvent::Bus(BusEvent::Tick)) {
                        self.show_members();
                        self.show_server();
                    }
                    self.show_standing();
                    if let Some(host) = &mut self.host {
                        match self.settings.quorum {
                            true => host.on_event(event, &mut self.shard),
                            false => host.on_event(event, &mut AsyncShard),
                        }
                    }
                }
                message = inbox.next() => match message {
                    None => return Ok(()),
                    Some(ToControl::Shutdown) => {
                        self.shut_down().await;
                        return Ok(());
                    }
                    Some(message) => {
                        let bus = self.host.as_mut().map(|host| &mut host.node.bus);
                        match bus.is_some_and(Bus::show_news) {
                            true => held = Some(message),
                            false => self.on_message(message)?,
                        }
                    }
                },
            }
        }
    }

    /// The executor has said what the shard's log says.
    async fn on_truth(&mut self, number: u64, spoken: Spoken) -> Result<(), ControlError> {
        let due = self.committed.take_due(number);
        for outcome in &due {
            self.answer(outcome);
        }
        // What it said before the leadership began may be what only an earlier leader's slots were.
        let shard = self.own_group().map(Group::shard);
        let ours = shard.is_some() && spoken.shard == shard;
        if ours && self.committed.is_current(number) {
            let owned = spoken.owned.len();
            if self.server.forming.is_some() && owned != 0 && owned != usize::from(SLOTS) {
                // It would serve all keys if it were elected.
                return Err(ControlError::Config(
                    "The shard of this node is one of several in a cluster by now: start it with \
                     'cluster-enabled yes'"
                        .into(),
                ));
            }
            self.warn_of_aside(&spoken.aside);
            if let Some(links) = &self.links {
                links.set_empty_shard(shard.filter(|_| !spoken.has_slots));
            }
            self.committed.accept(number, spoken.has_data);
            self.tell_bus(spoken);
            self.follow_successor();
        }
        for outcome in due {
            self.conclude(outcome).await?;
        }
        Ok(())
    }

    /// Starts what was asked for, and carries out what the bus wants.
    async fn settle(&mut self) -> Result<(), ControlError> {
        if std::mem::take(&mut self.watchdog.serves_nobody) {
            watchdog::serves(&self.executor).await?;
            // What was said of it meanwhile is over.
            let _ = self.watchdog.silence.try_recv();
            if let Some(host) = &mut self.host {
                host.node.end_wait();
            }
        }
        self.ask_for_line();
        self.give_way();
        self.settle_claims();
        self.make_claims().await;
        self.begin_pauses();
        while let Some((token, request)) = self.shard.queue.pop_front() {
            self.begin(token, request);
        }
        let mut is_news = false;
        let mut successor = None;
        if let Some(host) = &mut self.host {
            let file = &self.settings.nodes_conf;
            let changed = host
                .settle()
                .await
                .map_err(|error| BusStartError::Io(file.clone(), error))?;
            if changed && let Some(links) = &self.links {
                links.on_view(&host.node.bus);
            }
            if (changed || self.directory.take_wish()) && self.migration.is_some() {
                let now = host.node.now();
                self.directory.set(Directory::of(&host.node.bus, now));
            }
            self.plain.view_is_news |= changed;
            is_news = changed;
            let is_claimed = host.node.bus.has_heard_leader();
            self.handover
                .is_claimed_by_successor
                .store(is_claimed, Ordering::Relaxed);
            // Writes that wait for a new owner may go on only behind the table that names it.
            if let Some(plain) = &self.plain.migration
                && self.plain.view_is_news
                && host.is_routed()
            {
                let me = host.node.bus.my_id();
                plain.on_view(me, Directory::of(&host.node.bus, host.node.now()));
                self.plain.view_is_news = false;
            }
            successor = host.take_failover();
        }
        if let Some(replica) = successor
            && let Some(group) = self.own_group().cloned()
        {
            let (executor, turn) = (self.executor.clone(), self.handover.handing_over.clone());
            tokio::spawn(async move {
                match quorum::hand_over(&executor, &turn, &group, replica).await {
                    Ok(()) => info!("Handed the shard over to {replica}"),
                    Err(error) => warn!("The shard was not handed over to {replica}: {error}"),
                }
            });
        }
        if is_news {
            self.follow_successor();
        }
        if self.role.renamed
            && let Some(context) = &self.context
        {
            // Behind `nodes.conf`: a crash in between leaves a node that starts.
            id_files::write(&*self.disk, &self.settings.name_file, context.name).await?;
            self.role.renamed = false;
            if !self.settings.witness {
                self.start_migrations().await?;
            }
        }
        Ok(())
    }

    /// Has the shard follow the node that has taken its primary's place.
    fn follow_successor(&mut self) {
        let followed = self.shard.followed.clone();
        let (Some(host), Some(from)) = (&self.host, followed.filter(|_| self.shard.leads)) else {
            return;
        };
        if let Some(to) = host.node.bus.successor_of(&from.0, from.1) {
            self.shard.followed = Some(to.clone());
            let executor = self.executor.clone();
            tokio::spawn(async move {
                // Without an executor nobody follows.
                let _ = executor.run(FollowSuccessor(from, to)).await;
            });
        }
    }

    /// The group of this node's shard. Also while the node is about to leave it, or to join it
    /// again: until then it may be elected, and others have to hear of that.
    pub(crate) fn own_group(&self) -> Option<&Group> {
        let member = self.member.as_ref().map(|member| &member.group);
        let changing = self.changing.as_ref();
        member.or(changing.filter(|group| !group.is_stopping()))
    }

    pub(crate) fn groups(&self) -> Vec<Group> {
        let data = self.own_group().into_iter();
        data.chain(self.witness.values()).cloned().collect()
    }

    /// Hands the leadership over if there is somebody to take it, so that the shard need not wait for an election.
    /// Mostly that has been done before: see [`ToControl::HandOver`].
    async fn shut_down(&mut self) {
        if let Some(group) = self.own_group().cloned() {
            let handing_over = async {
                let next = group.next_leader().await?;
                Some((next, group.transfer_to(next).await))
            };
            match tokio::time::timeout(HANDOVER_LIMIT, handing_over).await {
                // Nobody could lead instead, or this node leads no longer.
                Ok(None | Some((_, Err(raft::ChangeError::NotLeader { .. })))) => {}
                Ok(Some((next, Ok(())))) => info!("Handed the shard over to {next}"),
                Ok(Some((_, Err(error)))) => warn!("The shard was not handed over: {error}"),
                Err(_) => warn!("The shard was not handed over in time"),
            }
        }
        // A task that changes this node's shard may be closing its group, and making another one.
        if let Some(member) = self.member.take() {
            close_in_time(member.stop()).await;
        }
        for group in std::mem::take(&mut self.witness).into_values() {
            close_in_time(group.stop()).await;
        }
        if let Some(host) = &mut self.host
            && let Err(error) = host.node.save_conf().await
        {
            warn!("error saving the cluster node config: {error}");
        }
    }
}

/// Waits until a log is closed, but not for ever: while its disk hangs it cannot be. What is not
/// closed is as after a crash, and may still be written to. Returns whether it is closed.
pub(crate) async fn close_in_time(closed: impl Future<Output = ()>) -> bool {
    let is_closed = tokio::time::timeout(CLOSE_LIMIT, closed).await.is_ok();
    if !is_closed {
        warn!("The log was not closed in time. Does its disk hang?");
    }
    is_closed
}

/// The next event of the cluster's part; never, without one.
async fn next_host_event(host: &mut Option<ClusterHost>) -> HostEvent {
    match host {
        Some(host) => host.next_event().await,
        None => std::future::pending().await,
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::sync_files::{Kept, Pieces};
    use holdfast_executor::persist::{LoadRequest, RdbIn};
    use holdfast_executor::seam::{Wake, control_queue, executor_queue};
    use holdfast_ids::NodeId;
    use holdfast_raft_log::disk::MemDisk;
    use std::path::{Path, PathBuf};

    /// These tests never replicate from a primary.
    struct NoFiles;

    impl SyncFiles for NoFiles {
        fn keep(&self, _: &[PathBuf; 2]) -> io::Result<Kept> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn open(&self, _: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn unlink(&self, _: &Path) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn open_fed(&self, _: LoadRequest, _: Option<u64>) -> io::Result<(Box<dyn RdbIn>, Pieces)> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    fn parts_on(disk: MemDisk, config: Config, executor: ExecutorHandle) -> Parts {
        Parts {
            config,
            executor,
            disk: Arc::new(disk),
            files: Arc::new(NoFiles),
            now_ms: Arc::new(|| 0),
            tls: Tls::default(),
            links: None,
            on_listening: || (),
        }
    }

    /// The directive may stand on the command line, where it is soon left out. The node would take
    /// writes for slots of other nodes, and hide them once it is back in its cluster.
    #[tokio::test]
    async fn a_node_of_a_cluster_does_not_start_alone() {
        let args = ["--durability", "quorum", "--dir", "/node"];
        let config = holdfast_executor::config::from_args(&args).expect("a configuration");
        let (disk, name) = (MemDisk::new(), NodeId([9; 20]));
        for file in ["/node/raft/node", "/node/nodes.conf"] {
            let written = id_files::write(&disk, Path::new(file), name).await;
            written.expect("there is room");
        }
        let (executor, _told) = executor_queue(Wake::Channel);
        let (_out, inbox) = control_queue();
        let refused = run(parts_on(disk, config, executor), inbox).await;
        let text = refused.expect_err("it is in a cluster").to_string();
        assert!(text.contains("'cluster-enabled yes'"), "{text}");
    }

    /// It may have much to read, or wait for room on its disk. Its service manager waits for it.
    #[tokio::test]
    async fn a_node_that_is_being_started_ends_when_it_is_told_to() {
        let config = holdfast_executor::config::from_args(&["--durability", "quorum"])
            .expect("a configuration");
        // Nobody answers it.
        let (executor, mut told) = executor_queue(Wake::Channel);
        let (mut out, inbox) = control_queue();
        let parts = parts_on(MemDisk::new(), config, executor);
        out.send(ToControl::Shutdown);
        let ended = tokio::time::timeout(CLOSE_LIMIT, run(parts, inbox)).await;
        ended.expect("it ends").expect("it does so in order");
        let mut told = std::iter::from_fn(|| told.try_next());
        assert!(told.any(|it| matches!(it, ToExecutor::Exit)));
    }
}
