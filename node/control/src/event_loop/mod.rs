//! The control thread's event loop. The thread exists only on nodes that need the cluster bus, a
//! Raft log or slot migrations.
//!
//! The loop owns the state of each feature, routes events to the features, and lends each one the
//! other parts that it needs. Slow operations run as tasks, which report back over a channel.
//!
//! - `start`: creates the features.
//! - `loading`: runs instead of the loop while a data node loads its data.
//! - `inbox`, `messages`: receive and route the executor's messages.

mod inbox;
mod loading;
mod messages;
mod rescue;
mod start;

use crate::bus::{BusEvent, BusStartError};
use crate::cluster::{AsyncShard, ClusterHost, HostEvent};
use crate::error::ControlError;
use crate::forming::{self, Forming};
use crate::forwarding::Forwarding;
use crate::leadership::handover::{self, Handover};
use crate::leadership::plain_replicas::warn_of_electable;
use crate::leadership::watchdog::{self, Watchdog};
use crate::leadership::zone::ZonePreference;
use crate::membership::committed_slots::ShardReport;
use crate::membership::member::MemberEvent;
use crate::membership::{Shards, id_files};
use crate::migration::Migrations;
use crate::migration::sockets::Sockets;
use crate::peers::Credentials;
use crate::report::{Reporter, Reports};
use crate::requests::{self, Requests};
use crate::sentinel::Sentinel;
use crate::settings::Env;
use crate::shared_settings::Replicator;
use crate::startup::readiness;
use crate::sync_files::SyncFiles;
use crate::upgrade::Upgrade;
use holdfast_cluster_bus::Bus;
use holdfast_executor::config::Config;
use holdfast_executor::mailbox::{
    ControlInbox, ExecutorGone, ExecutorHandle, ToControl, ToExecutor,
};
use holdfast_executor::requests::{FollowSuccessor, SetStarting};
use holdfast_ids::SLOTS;
use holdfast_net::tls::Tls;
use holdfast_raft_log::Group;
use holdfast_raft_log::disk::Disk;
use inbox::Inbox;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;
use tracing::warn;

/// The dependencies of the control thread.
pub struct Parts {
    pub config: Config,
    pub executor: ExecutorHandle,
    pub disk: Arc<dyn Disk>,
    /// Storage for the snapshot that a replica under `durability async` receives from its primary.
    pub files: Arc<dyn SyncFiles>,
    /// Returns the Unix time in milliseconds.
    pub now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    pub tls: Tls,
    /// The endpoints used to create links for forwarding client commands.
    #[cfg(not(madsim))]
    pub links: Option<crate::forwarding::Ends>,
    /// Called once `nodes.conf` has been read and the ports are bound. Until then the control
    /// thread must not wait for the executor, which does not run yet.
    pub on_listening: fn(),
}

/// Returns whether the configuration needs the control thread at startup. A standalone node starts
/// it on demand, for example on its first `MIGRATE`.
pub fn is_needed(config: &Config) -> bool {
    config.yes("cluster-enabled") || config.get("durability") == "quorum"
}

/// Runs the control loop until the process shuts down.
///
/// # Errors
/// See [`ControlError`]. The process must exit on any error.
pub async fn run(parts: Parts, inbox: ControlInbox) -> Result<(), ControlError> {
    let executor = parts.executor.clone();
    let mut inbox = Inbox::new(inbox);
    if parts.config.get("durability") == "quorum" {
        readiness::hold(&executor).await?;
    }
    // Allow shutdown during startup, which may be replaying a long log or waiting for disk space.
    // Abandoning startup is equivalent to a crash.
    let started = tokio::select! {
        biased;
        started = Control::start(parts) => Some(started?),
        () = inbox.end_of_start(&executor) => None,
    };
    let loaded = match started {
        Some((control, Some(pending))) => Box::pin(control.load(pending, &mut inbox)).await?,
        started => started.map(|(control, _)| control),
    };
    let Some(mut control) = loaded else {
        // The executor may already have stopped.
        let _ = executor.send(ToExecutor::Exit).await;
        return Ok(());
    };
    if control.env.settings.quorum {
        // The executor may already have stopped.
        let _ = executor.begin_now(SetStarting(None)).await;
        control.start_replicator();
        control.start_standby_link();
        tokio::spawn(readiness::announce(
            control.shards.groups(),
            control.settings_catch_up.take(),
            executor.clone(),
        ));
    }
    let served = control.serve(inbox).await;
    if served.is_err() && rescue::is_needed(control.shards.own_group()).await {
        rescue::save(&executor).await;
    }
    drop(control);
    match served {
        Err(ControlError::Executor(ExecutorGone)) => Ok(()),
        Err(error) => Err(error),
        Ok(()) => {
            // The executor may already have stopped.
            let _ = executor.send(ToExecutor::Exit).await;
            Ok(())
        }
    }
}

struct Control {
    env: Env,
    /// The cluster component, or `None` on a standalone node.
    host: Option<ClusterHost>,
    shards: Shards,
    requests: Requests,
    migrations: Migrations,
    /// Connections cached by `MIGRATE`.
    sockets: Arc<Sockets>,
    handover: Handover,
    zone: ZonePreference,
    watchdog: Watchdog,
    /// Set on a node of a durable server.
    forming: Option<Forming>,
    forwarding: Option<Forwarding>,
    /// Set on a node of a durable server that has a `sentinel-port`.
    sentinel: Option<Sentinel>,
    /// Set on a durable node that has a bus.
    replicator: Option<Arc<Replicator>>,
    /// The task in which `replicator` fetches the changes that this node has missed.
    settings_catch_up: Option<tokio::task::JoinHandle<()>>,
    /// Set on a durable data node. Dropping it ends the standby link.
    standby_credentials: Option<watch::Sender<Credentials>>,
    upgrade: Upgrade,
    reports: Reports,
    #[cfg(not(madsim))]
    link_checks: Option<crate::link_checks::LinkChecks>,
    /// The task that replicates from this node's primary.
    following: Option<tokio::task::JoinHandle<()>>,
    files: Arc<dyn SyncFiles>,
}

impl Control {
    async fn serve(&mut self, mut inbox: Inbox) -> Result<(), ControlError> {
        self.show_members();
        // A message from the executor that is postponed by one iteration, so that the bus can first
        // publish its pending changes and the message is handled with an up-to-date view.
        let mut held: Option<ToControl> = None;
        let mut reporter = None;
        loop {
            // A durable node serves clients while this loop is blocked, so it must keep reporting.
            if self.env.settings.quorum && reporter.as_ref().is_none_or(Reporter::is_due) {
                reporter = Some(self.reporter());
            }
            let without_log = self.host.as_ref().filter(|_| !self.env.settings.quorum);
            let watched =
                without_log.and_then(|host| Some((host.table()?, host.node.absence_limit())));
            let stand_down = watchdog::stand_down(self.env.executor.clone(), watched);
            let settled = tokio::select! {
                biased;
                settled = self.settle() => Some(settled),
                () = inbox.end(reporter.as_ref()) => None,
                never = stand_down => match never {},
            };
            let Some(settled) = settled else {
                self.shut_down().await;
                return Ok(());
            };
            settled?;
            if let Some(message) = held.take() {
                self.on_message(message);
                continue;
            }
            tokio::select! {
                biased;
                event = self.shards.events.recv(), if self.shards.context.is_some() => {
                    if let Some(event) = event {
                        // Restarting the group empties the keyspace.
                        if let MemberEvent::Damaged(group, _) = &event
                            && rescue::is_needed(Some(group)).await
                        {
                            rescue::save(&self.env.executor).await;
                        }
                        let node = self.host.as_mut().map(|host| &mut host.node);
                        let handled = self.shards.on_event(event, &self.env.config, node);
                        handled.map_err(ControlError::Failed)?;
                    }
                }
                changes = self.shards.news.next() => {
                    let bus = self.host.as_mut().map(|host| &mut host.node.bus);
                    Migrations::on_changes(changes, &mut self.shards, bus);
                }
                completion = self.requests.completions.recv() => {
                    if let Some(completion) = completion {
                        self.request_handler().on_completion(completion).await?;
                    }
                }
                answer = self.shards.committed.next() => {
                    let (number, report) = answer?;
                    self.on_committed(number, report).await?;
                }
                Some(silent) = self.watchdog.silence.recv() => {
                    let is_durable = self.env.settings.quorum;
                    self.watchdog.on_silence(silent, is_durable, self.shards.own_group());
                }
                request = self.migrations.next_request() => {
                    if let Some(host) = &mut self.host {
                        self.migrations.on_request(request, host);
                    }
                }
                () = self.upgrade.until_due() => {}
                event = next_host_event(&mut self.host) => self.on_host_event(event),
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
                            false => self.on_message(message),
                        }
                    }
                },
            }
        }
    }

    /// Starts exchanging users and settings, unless that has begun during the load.
    fn start_replicator(&mut self) {
        if self.settings_catch_up.is_none() {
            self.settings_catch_up = self.replicator.clone().map(|it| tokio::spawn(it.start()));
        }
    }

    fn start_standby_link(&mut self) {
        if self.env.settings.witness {
            return;
        }
        let (sender, credentials) = watch::channel(self.env.settings.credentials.clone());
        self.standby_credentials = Some(sender);
        holdfast_raft_log::spawn(crate::standby::run(
            self.env.executor.clone(),
            credentials,
            self.migrations.directory.clone(),
            self.replicator.clone(),
            self.files.clone(),
        ));
    }

    fn request_handler(&mut self) -> requests::Handler<'_> {
        requests::Handler {
            requests: &mut self.requests,
            env: &self.env,
            shards: &mut self.shards,
            host: self.host.as_mut(),
            migrations: &self.migrations,
        }
    }

    fn reporter(&self) -> Reporter {
        let node = self.host.as_ref().map(|host| &host.node);
        let migration = self.migrations.durable.clone();
        let is_leaving = self.shards.changing.is_some() || self.requests.is_witness_leaving();
        self.reports.reporter(
            &self.env,
            &self.shards,
            node,
            migration,
            is_leaving,
            &self.upgrade,
        )
    }

    fn show_members(&mut self) {
        if let Some(host) = &mut self.host {
            self.shards.show_members(&mut host.node.bus);
        }
    }

    fn on_host_event(&mut self, event: HostEvent) {
        if matches!(event, HostEvent::Bus(BusEvent::Tick)) {
            self.on_tick();
        }
        let Some(host) = &mut self.host else { return };
        self.shards.show_lease(&mut host.node);
        match self.env.settings.quorum {
            true => host.on_event(event, &mut self.shards),
            false => host.on_event(event, &mut AsyncShard),
        }
    }

    /// Runs the features' periodic work, on every tick of the bus.
    fn on_tick(&mut self) {
        let Some(host) = &mut self.host else { return };
        let (env, shards, handover) = (&self.env, &mut self.shards, &self.handover);
        let is_sweep = host.node.is_sweep_due();
        // Only a witness can have many members.
        let visits_members = is_sweep || !env.settings.witness;
        if visits_members {
            shards.show_members(&mut host.node.bus);
        }
        if let Some(forming) = &mut self.forming {
            forming::Handler {
                env,
                shards,
                host,
                handover,
            }
            .on_tick(forming);
        }
        if let Some(forwarding) = self.forwarding.as_ref().filter(|_| !env.settings.cluster) {
            forwarding.on_group(shards.server_group());
        }
        if let Some(sentinel) = &mut self.sentinel {
            let has_conflict = self.forming.as_ref().is_some_and(Forming::has_conflict);
            sentinel.show(&host.node.bus, shards.server_group(), has_conflict);
            sentinel.report(&env.executor);
        }
        if let Some(group) = shards.own_group() {
            handover.start_if_slow(group);
        }
        self.zone.on_tick(env, shards, &host.node, handover);
        #[cfg(not(madsim))]
        if let Some(checks) = self.link_checks.as_mut().filter(|_| visits_members) {
            let now = std::time::Instant::now();
            checks.on_tick(&host.node.bus, &env.config, now);
            self.reports.link_failures = checks.failures(now);
        }
        if is_sweep {
            warn_of_electable(&host.node.bus, &mut self.reports.electable);
        }
    }

    /// Handles the executor's report of the shard's committed state.
    async fn on_committed(&mut self, number: u64, report: ShardReport) -> Result<(), ControlError> {
        let due = self.request_handler().answer_due(number);
        // Ignore a report that was requested before the last leadership change, since it may list
        // the slots as they were under an earlier leader.
        let shard = self.shards.own_group().map(Group::shard);
        let ours = shard.is_some() && report.shard == shard;
        if ours && self.shards.committed.is_current(number) {
            let owned = report.owned.len();
            if self.forming.is_some() && owned != 0 && owned != usize::from(SLOTS) {
                // The shard owns only some of the slots, so it has become part of a cluster. This
                // node is not in cluster mode, so if elected it would serve all keys instead of
                // only those slots.
                return Err(ControlError::Config(
                    "This node's shard is now one of several in a cluster: start it with \
                     'cluster-enabled yes'"
                        .into(),
                ));
            }
            if self.shards.leads() {
                self.migrations.warn_of_quarantine(&report.aside);
            }
            if let Some(links) = self.env.links() {
                links.set_empty_shard(shard.filter(|_| !report.has_slots));
            }
            self.shards.committed.accept(number, report.has_data);
            let node = self.host.as_mut().map(|host| &mut host.node);
            self.shards.publish(report, node);
            self.follow_successor();
        }
        for outcome in due {
            self.request_handler().conclude(outcome).await?;
        }
        Ok(())
    }

    /// Starts queued requests and executes the bus's pending actions.
    async fn settle(&mut self) -> Result<(), ControlError> {
        if std::mem::take(&mut self.watchdog.serves_nobody) {
            watchdog::serves(&self.env.executor).await?;
            // The executor is responsive again. Discard any watchdog report that was queued during
            // the stall.
            let _ = self.watchdog.silence.try_recv();
            if let Some(host) = &mut self.host {
                host.node.end_wait();
            }
        }
        let node = self.host.as_mut().map(|host| &mut host.node);
        self.upgrade.advance(
            &self.env,
            self.shards.own_group(),
            node,
            self.replicator.as_ref(),
        );
        if let Some(host) = &mut self.host {
            self.shards.ask_for_line(&host.node.bus);
            self.shards.give_way(&host.node.bus);
            self.migrations
                .settle_claims(&self.env, &self.shards, &host.node);
            self.migrations.make_claims(host).await;
            self.migrations.begin_pauses(host);
        }
        while let Some((token, request)) = self.shards.queue.pop_front() {
            self.request_handler().begin(token, request);
        }
        if let Some(host) = &mut self.host {
            let failed = |error| BusStartError::Io(self.env.settings.nodes_conf.clone(), error);
            let changed = host.settle().await.map_err(failed)?;
            if changed && let Some(links) = self.env.links() {
                links.on_view(&host.node.bus);
            }
            let is_claimed = &self.handover.is_claimed_by_successor;
            is_claimed.store(host.node.bus.has_heard_leader(), Ordering::Relaxed);
            self.migrations.on_view(host, changed);
            if let (Some(replica), Some(group)) = (host.take_failover(), self.shards.own_group()) {
                self.handover.start(group, replica);
            }
            if changed {
                self.follow_successor();
            }
        }
        if self.requests.renamed
            && let Some(context) = &self.shards.context
        {
            // Record the new node ID next to the logs only now that it is in `nodes.conf`. In this
            // order, the node can still start after a crash between the two writes.
            id_files::write(&*self.env.disk, &self.env.settings.name_file, context.name).await?;
            self.requests.renamed = false;
            if let Some(host) = &self.host {
                self.migrations
                    .start_durable(&self.env, &self.shards, &host.node)
                    .await?;
            }
        }
        Ok(())
    }

    /// If this shard replicates an external primary that has been failed over, switches replication
    /// to the new primary.
    fn follow_successor(&mut self) {
        let followed = self.shards.followed.clone();
        let (Some(host), Some(from)) = (&self.host, followed.filter(|_| self.shards.leads()))
        else {
            return;
        };
        if let Some(to) = host.node.bus.successor_of(&from.0, from.1) {
            self.shards.followed = Some(to.clone());
            let executor = self.env.executor.clone();
            tokio::spawn(async move {
                // If the executor has stopped, replication has stopped too.
                let _ = executor.run(FollowSuccessor(from, to)).await;
            });
        }
    }

    /// Transfers leadership, closes the groups and saves `nodes.conf`.
    async fn shut_down(&mut self) {
        if let Some(group) = self.shards.own_group().cloned() {
            handover::at_exit(&group).await;
        }
        if rescue::is_needed(self.shards.own_group()).await {
            rescue::save(&self.env.executor).await;
        }
        self.shards.stop().await;
        if let Some(host) = &mut self.host
            && let Err(error) = host.node.save_conf().await
        {
            warn!("error saving the cluster node config: {error}");
        }
    }
}

/// Waits for the next cluster event. Never completes on a standalone node.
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
    use holdfast_executor::mailbox::{Wake, control_queue, executor_queue};
    use holdfast_executor::persistence::{LoadRequest, RdbIn};
    use holdfast_ids::NodeId;
    use holdfast_raft_log::disk::MemDisk;
    use std::io;
    use std::path::{Path, PathBuf};
    use std::time::Duration;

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

    /// A cluster node must refuse to start without `cluster-enabled`, which is easily omitted from
    /// a command line. It would accept writes for other nodes' slots, and those keys would be
    /// hidden once it rejoins its cluster.
    #[tokio::test]
    async fn cluster_node_refuses_to_start_standalone() {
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

    /// A shutdown request must interrupt startup. Startup may be replaying a long log or waiting
    /// for disk space, while the service manager waits for the process to exit.
    #[tokio::test]
    async fn shutdown_interrupts_startup() {
        let config = holdfast_executor::config::from_args(&["--durability", "quorum"])
            .expect("a configuration");
        // No executor runs, so startup never completes.
        let (executor, mut told) = executor_queue(Wake::Channel);
        let (mut out, inbox) = control_queue();
        let parts = parts_on(MemDisk::new(), config, executor);
        out.send(ToControl::Shutdown);
        let ended = tokio::time::timeout(Duration::from_secs(10), run(parts, inbox)).await;
        ended.expect("it ends").expect("it does so in order");
        let mut told = std::iter::from_fn(|| told.try_next());
        assert!(told.any(|it| matches!(it, ToExecutor::Exit)));
    }
}
