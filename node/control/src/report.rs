//! Completes `HOLDFAST REPORT` with the cluster bus's view, a witness's logs, the progress of
//! migrations and the state of the files. The control loop only copies its state. A task does the
//! waiting. While the loop itself waits for the disk, reports use an earlier copy.

use crate::blocking::run_blocking;
use crate::bus::BusNode;
use crate::membership::Shards;
use crate::migration::jobs::{Jobs, Migration};
use crate::peers::Credentials;
use crate::reply::reply;
use crate::settings::Env;
use crate::sync_files::SyncFiles;
use crate::upgrade::Upgrade;
use holdfast_cluster_bus::{Membership, NodeView};
use holdfast_executor::config::{self, Config};
use holdfast_executor::executor::Executor;
use holdfast_executor::health::reporting::{OwnReport, ReportTo, Starting, Topology, log_report};
use holdfast_executor::mailbox::{ExecutorGone, ExecutorHandle};
use holdfast_executor::requests::{CheckPasswords, SetStarting};
use holdfast_ids::NodeId;
use holdfast_planner::report::{LinkFailure, LogReport, Peer};
use holdfast_planner::shared_view::abridge;
use holdfast_raft_log::{Group, RaftServer, spawn};
use holdfast_resp::write;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Timeout for querying the file system. On expiry, the report omits the result.
const DISK_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for querying the migration task, which may be waiting for a script to end.
const JOBS_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between the copies that stand in for a blocked control loop.
const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval grows with the cost of a copy, up to the maximum.
const COPY_INTERVAL_PER_PEER: Duration = Duration::from_millis(100);
const COPY_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// A loop that is blocked for longer must not look healthy, so its reports wait.
const COPY_AGE_MAX: Duration = Duration::from_secs(10);

/// The state that outlives a report.
pub(crate) struct Reports {
    /// The Valkey replicas that could be elected in place of this shard.
    pub electable: Vec<NodeId>,
    pub link_failures: Vec<LinkFailure>,
    files: Arc<dyn SyncFiles>,
    /// Held while a thread queries the free disk space.
    queries_disk: Arc<Mutex<()>>,
    /// Held while a thread reads the configuration files, which may be on another file system.
    reads_config: Arc<Mutex<()>>,
}

impl Reports {
    pub fn new(files: Arc<dyn SyncFiles>) -> Reports {
        Reports {
            electable: Vec::new(),
            link_failures: Vec::new(),
            files,
            queries_disk: Arc::default(),
            reads_config: Arc::default(),
        }
    }

    /// Returns the bus's view. Without a bus, returns only `name`, the ID of the node's log.
    fn topology(&self, node: Option<&BusNode>, name: Option<NodeId>) -> Option<Topology> {
        let Some(node) = node else {
            let mut topology = Topology::default();
            topology.me.id = name?.to_string();
            return Some(topology);
        };
        let (bus, now) = (&node.bus, node.now());
        let peer = |node: NodeView| Peer {
            id: node.id.to_string(),
            shard: node.shard.to_string(),
            ip: node.ip,
            hostname: node.hostname,
            port: node.port,
            tls_port: node.tls_port,
            bus_port: node.bus_port,
            zone: node.availability_zone,
            is_witness: node.witness,
            is_durable: node.quorum || node.witness,
            is_primary: !node.replica && !node.witness,
            is_electable: self.electable.contains(&node.id),
            // The reply to a handshake sets `membership`, but not `heard`.
            is_connected: node.connected
                && (node.heard || node.membership != Membership::Starting)
                && !node.suspect
                && !node.failed,
            silent_ms: bus.silent_ms(&node.id, now),
            slots: node.slots.ranges().collect(),
        };
        let others = bus
            .nodes()
            .into_iter()
            .filter(|it| !it.myself && !it.handshake);
        Some(Topology {
            me: peer(bus.myself()),
            peers: others.map(peer).collect(),
        })
    }

    /// Lets the executor of a durable node report on its own until the logs are open.
    pub async fn report_starting(
        &self,
        env: &Env,
        node: Option<&BusNode>,
        name: NodeId,
    ) -> Result<(), ExecutorGone> {
        let topology = self
            .topology(node, Some(name))
            .filter(|_| env.settings.quorum);
        let auth = env.settings.credentials.for_other_thread();
        let request = SetStarting(topology.map(|topology| Box::new(Starting { topology, auth })));
        env.executor.begin_now(request).await.map(drop)
    }

    pub fn reporter(
        &self,
        env: &Env,
        shards: &Shards,
        node: Option<&BusNode>,
        migration: Option<Migration>,
        is_leaving: bool,
        upgrade: &Upgrade,
    ) -> Reporter {
        let witness = shards.context.as_ref().filter(|_| env.settings.witness);
        Reporter {
            copied_at: Instant::now(),
            topology: self.topology(node, shards.context.as_ref().map(|it| it.name)),
            open_bus: node.and_then(BusNode::why_open),
            link_failures: self.link_failures.clone(),
            is_leaving,
            finalizes_at: upgrade.timer_end(env),
            is_new: upgrade.is_new(),
            witness: witness.map(|it| it.server.clone()),
            executor: env.executor.clone(),
            migration,
            credentials: env.settings.credentials.clone(),
            files: self.files.clone(),
            queries_disk: self.queries_disk.clone(),
            reads_config: self.reads_config.clone(),
            config: (!env.finalized.is_complete())
                .then(|| (Arc::new(env.config.clone()), env.finalized.reaches_1_0())),
            dir: match env.settings.quorum {
                true => env.settings.raft_dir.clone(),
                false => env.config.dir(),
            },
        }
    }
}

/// A copy of the control loop's part of a report, and the handles that lead to the other parts.
pub(crate) struct Reporter {
    copied_at: Instant,
    topology: Option<Topology>,
    open_bus: Option<String>,
    link_failures: Vec<LinkFailure>,
    is_leaving: bool,
    finalizes_at: Option<Instant>,
    is_new: bool,
    witness: Option<RaftServer>,
    executor: ExecutorHandle,
    migration: Option<Migration>,
    credentials: Credentials,
    files: Arc<dyn SyncFiles>,
    queries_disk: Arc<Mutex<()>>,
    reads_config: Arc<Mutex<()>>,
    /// The configuration, while a rollback is possible, and whether that leads to release 1.0.
    config: Option<(Arc<Config>, bool)>,
    dir: PathBuf,
}

impl Reporter {
    /// Returns whether it is time for a new copy.
    pub fn is_due(&self) -> bool {
        let peers = self.topology.as_ref().map_or(0, |it| it.peers.len());
        let interval = COPY_INTERVAL_PER_PEER * peers as u32;
        self.copied_at.elapsed() >= interval.clamp(COPY_INTERVAL, COPY_INTERVAL_MAX)
    }

    /// Returns whether the copy may stand in for a blocked control loop.
    pub fn is_recent(&self) -> bool {
        self.copied_at.elapsed() < COPY_AGE_MAX
    }

    pub fn report(&self, to: ReportTo) {
        let (topology, open_bus) = (self.topology.clone(), self.open_bus.clone());
        let witness_logs = self.witness_logs();
        let link_failures = self.link_failures.clone();
        let (files, dir) = (self.files.clone(), self.dir.clone());
        let disk = query_disk(self.queries_disk.clone(), move || files.space(&dir));
        let (config, reads_config) = (self.config.clone(), self.reads_config.clone());
        let (executor, migration) = (self.executor.clone(), self.migration.clone());
        let (credentials, is_leaving) = (self.credentials.clone(), self.is_leaving);
        let is_new = self.is_new;
        let time_left = self.finalizes_at.map(|at| at - Instant::now());
        spawn(async move {
            let disk = disk.await.unwrap_or_default();
            let edits = match config {
                Some((it, is_1_0)) => {
                    query_disk(reads_config, move || Ok(rollback_edits(&it, is_1_0))).await
                }
                None => None,
            };
            if let Ok(Some(read)) = executor.run_now(CheckPasswords()).await {
                // After a timeout, the report uses the files as last read.
                let _ = timeout(DISK_TIMEOUT, read).await;
            }
            // Read the jobs before the log, so that a job that ends in between is not missing from
            // a report that still has the old slots.
            let jobs = match migration {
                Some(it) => timeout(JOBS_TIMEOUT, it.jobs()).await.ok().flatten(),
                None => Some(Jobs::default()),
            };
            let Ok(mut report) = executor.read_now(Executor::partial_report).await else {
                return;
            };
            if let Some(log) = report.logs.first_mut() {
                add_jobs(log, jobs);
            }
            if let Some(topology) = topology {
                topology.add_to(&mut report);
            }
            (report.open_bus, report.is_leaving) = (open_bus, is_leaving);
            report.lacks_primaryauth &= credentials.fallback().is_none();
            report.link_failures = link_failures;
            report.logs.extend(witness_logs);
            report.is_new = is_new;
            report.rollback_edits = edits;
            report.finalizes_in_seconds = time_left.map(|it| it.as_secs());
            report.usage.disk_bytes = disk.size_bytes.saturating_sub(disk.reserved_bytes);
            report.usage.disk_available_bytes = disk.available_bytes;
            match to {
                ReportTo::Client(token, known, pending) => {
                    report.is_leaving |= pending.leave;
                    report.is_starting_migration = pending.migration;
                    abridge(&mut report, known.as_deref());
                    let mut bytes = Vec::new();
                    write::bulk(&mut bytes, report.encode().as_bytes());
                    reply(&executor, token, bytes);
                }
                ReportTo::Thread(sender) => {
                    abridge(&mut report, None);
                    let auth = credentials.for_other_thread();
                    // The receiver may have timed out.
                    let _ = sender.send(OwnReport { report, auth });
                }
            }
        });
    }

    /// Returns a witness's logs, including those of shards that it is joining or leaving.
    fn witness_logs(&self) -> Vec<LogReport> {
        let groups = self
            .witness
            .as_ref()
            .map(RaftServer::groups)
            .unwrap_or_default();
        let log = |group: &Group| log_report(group.shard(), &group.status());
        groups
            .iter()
            .filter(|it| !it.is_stopping())
            .map(log)
            .collect()
    }
}

/// Runs `query` on another thread. It can hang, so `turn` allows only one at a time.
async fn query_disk<T: Send + 'static>(
    turn: Arc<Mutex<()>>,
    query: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Option<T> {
    let query = async move {
        let turn = turn.lock_owned().await;
        let result = run_blocking(move || {
            let _turn = turn;
            query()
        });
        result.await.ok()
    };
    timeout(DISK_TIMEOUT, query).await.ok().flatten()
}

/// Returns the edits that a rollback needs, in the files that a restart would read.
fn rollback_edits(running: &Config, is_1_0: bool) -> Vec<String> {
    // Reading a pipe again would block.
    let read = |path: &Path| match path.metadata()?.is_file() {
        true => std::fs::read(path),
        false => Ok(Vec::new()),
    };
    let edits = |config: &Config| match is_1_0 {
        true => config.edits_for_1_0(read),
        false => config.rollback_edits(read),
    };
    match config::reread(running) {
        None => edits(running),
        Some(Ok(saved)) => edits(&saved),
        Some(Err(error)) => {
            let file = error.file.unwrap_or_else(|| "command line".into());
            // The reason for rejecting a line may quote a password.
            let edit = match error.line {
                0 => error.reason,
                line => format!("correct line {line}"),
            };
            vec![format!("{}: {edit}", file.display())]
        }
    }
}

/// Adds the progress of the jobs, and the jobs whose first record has not been committed yet.
fn add_jobs(log: &mut LogReport, jobs: Option<Jobs>) {
    let Some(jobs) = jobs else {
        // The list of migrations may be incomplete.
        log.is_serving = false;
        return;
    };
    log.migration_error = jobs.error;
    log.import_error = jobs.import_error;
    for job in jobs.running {
        let mut logged = log.migrations.iter_mut();
        match logged.find(|it| it.is_export == job.is_export && it.slots == job.slots) {
            Some(it) => (it.keys_sent, it.keys_total) = (job.keys_sent, job.keys_total),
            None => log.migrations.push(job),
        }
    }
}
