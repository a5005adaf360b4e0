//! Starts the real server on a simulated machine.

use super::cluster_client::PORT;
use super::files::{Files, SlowRdb};
use super::logins;
use super::looks::Looks;
use super::memory::{self, Heap};
use super::server_subject::SENTINEL_PORT;
use super::tiering;
use super::watch::Watch;
use super::world::Machine;
use crate::disk::{INJECTED_ERROR, SimDisk};
use crate::plan::{Fault, Plan, Subject, Target, Thread};
use crate::record::Recorder;
use crate::rng::Rng;
use holdfast_control::clock::Clock;
use holdfast_control::proxy;
use holdfast_executor::config::{self, Config, Settings};
use holdfast_executor::executor::{Executor, Host, TierIo, engine_config};
use holdfast_executor::mailbox::{
    ControlOut, ExecutorHandle, ExecutorInbox, ToExecutor, Wake, control_queue, executor_queue,
};
use holdfast_executor::persistence::{
    LoadRequest, LogIn, LogOut, RdbIn, RdbOut, SaveRequest, SyncPolicy,
};
use holdfast_raft_log::disk::Disk;
use holdfast_rdb::DumpCodec;
use holdfast_shard::entry::Level;
use holdfast_shard::finalized::Finalized;
use madsim::task::NodeId;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};

/// The nodes whose control plane does not listen yet. Dropping a sender starts the executor.
static STARTING: Mutex<BTreeMap<NodeId, oneshot::Sender<()>>> = Mutex::new(BTreeMap::new());

/// The simulator's implementation of the executor's `Host` interface.
struct SimHost {
    /// File access, only available under `durability async`.
    files: Option<Files>,
    /// Simulated time to load an RDB file.
    load: Duration,
    heap: Arc<Heap>,
    disk: SimDisk,
    /// Notified when the store for cold values needs a turn.
    tier_wake: Arc<Notify>,
}

impl SimHost {
    /// Returns a host without persistence files.
    fn new(machine: &Machine) -> SimHost {
        SimHost {
            files: None,
            load: Duration::ZERO,
            heap: machine.heap.clone(),
            disk: machine.disk.clone(),
            tier_wake: Arc::default(),
        }
    }

    fn files(&self) -> io::Result<&Files> {
        self.files
            .as_ref()
            .ok_or_else(|| io::ErrorKind::Unsupported.into())
    }
}

impl Host for SimHost {
    fn sleep(&self, _time: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (1 << 20, 1 << 20)
    }

    fn used_memory(&self) -> u64 {
        self.heap.used_bytes()
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        madsim::rand::random()
    }

    fn tier_io(&self) -> Option<TierIo> {
        let wake = self.tier_wake.clone();
        Some(TierIo {
            disk: Arc::new(self.disk.clone()),
            wake: Arc::new(move || wake.notify_one()),
        })
    }

    fn claim_tier_dir(&self, parent: &Path) -> io::Result<PathBuf> {
        let dir = parent.join("ext-storage");
        self.disk.core().remove_dir_all(&dir)?;
        Ok(dir)
    }

    fn create_rdb(&self, request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        self.files()?.create_rdb(request)
    }

    fn open_rdb(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        let file = self.files()?.open_rdb(request)?;
        Ok(Box::new(SlowRdb::new(file, self.load, Duration::ZERO)))
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.files()?.read(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        self.files()?.make_dir(path)
    }

    fn file_head(&self, path: &Path) -> io::Result<(u64, Vec<u8>)> {
        self.files()?.head(path)
    }

    fn truncate_file(&self, path: &Path, len: u64) -> io::Result<()> {
        self.files()?.cut(path, len)
    }

    fn write_back(&self, path: &Path, from: u64) -> io::Result<()> {
        self.files()?.write_back(path, from)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.files()?.sync_dir(path)
    }

    fn rename_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.files()?.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.files()?.remove(path)
    }

    fn open_log_out(&self, path: &Path, policy: SyncPolicy) -> io::Result<Box<dyn LogOut>> {
        self.files()?.open_log_out(path, policy)
    }

    fn open_log_in(&self, path: &Path, from: u64) -> io::Result<Box<dyn LogIn>> {
        self.files()?.open_log_in(path, from)
    }

    fn replace_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.files()?.replace(path, content)
    }
}

/// Starts one turn for each burst of notifications. A simulated timer fires once for every poll, so
/// a turn for each notification would multiply them.
async fn forward_wakes(wake: Arc<Notify>, executor: ExecutorHandle) -> Infallible {
    loop {
        wake.notified().await;
        // A full queue causes a turn anyway.
        let _ = executor.try_send(ToExecutor::Wake);
    }
}

/// Creates the executor of a simulated process.
fn executor(
    config: Config,
    control: ControlOut,
    clock: Clock,
    host: SimHost,
) -> io::Result<Executor> {
    let settings = Settings::of(&config);
    let limits = engine_config(&config, &settings, [0; 2]).limits;
    let codec = Box::new(DumpCodec {
        limits,
        ..DumpCodec::default()
    });
    Executor::new(config, codec, control, Box::new(host), clock.now()).map_err(io::Error::other)
}

async fn serve(
    machine: &Machine,
    executor: Executor,
    inbox: ExecutorInbox,
    clock: Clock,
) -> io::Result<()> {
    let listener = TcpListener::bind((machine.ip(), PORT)).await?;
    let driver = super::driver::run(executor, inbox, listener, clock, &machine.heap);
    let executor = machine
        .stalls
        .run(Thread::Executor, Box::pin(driver))
        .await?;
    match executor.fatal() {
        Some(reason) => Err(io::Error::other(reason)),
        None => Ok(()),
    }
}

/// Runs a standalone server without a log or cluster.
///
/// # Errors
///
/// Returns the error that stopped the server.
pub async fn standalone(machine: Machine) -> io::Result<()> {
    let config = config::from_args(&["--port", "7000", "--dir", "/data", "--protected-mode", "no"])
        .map_err(io::Error::other)?;
    let clock = Clock::skewed(machine.skew_ms);
    let (_handle, inbox) = executor_queue(Wake::Channel);
    let host = SimHost::new(&machine);
    let executor = executor(config, ControlOut::default(), clock, host)?;
    serve(&machine, executor, inbox, clock).await
}

fn arguments(plan: &Plan, machine: &Machine, level: Level) -> Vec<String> {
    let witness = plan.witness_machines().contains(&machine.index);
    let ip = machine.ip().to_string();
    let mut rng = Rng::new(plan.seed).derive("sizes", 1);
    let segment_bytes = rng.range(4, 32) * 1024;
    let log_bytes = match plan.has_long_log() {
        true => 2 << 20,
        false => segment_bytes * rng.range(4, 10),
    };
    let repl_timeout = match plan.subject {
        // Use a short timeout, because the connection to the external server can die silently.
        Subject::Following => "3",
        _ => "60",
    };
    let mut reads = Rng::new(plan.seed).derive("reads", 0);
    let reads = *reads.pick(&["lease", "lease", "lease", "quorum"]);
    let is_server = plan.is_server();
    let durability_timeout = plan.stress.durability_timeout_ms.to_string();
    let sentinel_port = if is_server { SENTINEL_PORT } else { 0 }.to_string();
    let places = (0..plan.nodes()).map(|n| format!("{}:{PORT}", plan.ip(n)));
    let places: Vec<String> = places.filter(|_| is_server).collect();
    [
        ("port", "7000"),
        ("bind", ip.as_str()),
        ("dir", "/data"),
        ("protected-mode", "no"),
        ("cluster-enabled", if is_server { "no" } else { "yes" }),
        (
            "cluster-pass-on",
            if plan.forwards_commands() {
                "yes"
            } else {
                "no"
            },
        ),
        ("durable-nodes", &places.join(" ")),
        ("sentinel-port", &sentinel_port),
        (
            "cluster-node-timeout",
            &plan.stress.node_timeout_ms.to_string(),
        ),
        (
            "raft-election-timeout",
            &plan.stress.election_ms.to_string(),
        ),
        // Keep the blacklist short, because the simulated operator forgets members and rejoins them
        // within seconds.
        ("cluster-blacklist-ttl", "5"),
        ("durability", "quorum"),
        ("durability-timeout", &durability_timeout),
        (
            "availability-zone",
            &format!("z{}", machine.index / plan.shards),
        ),
        ("durability-reads", reads),
        (
            "replica-serve-stale-data",
            if plan.reads_at_replicas() {
                "no"
            } else {
                "yes"
            },
        ),
        ("enable-debug-command", "yes"),
        // Simulated members do not exchange the shard's secret, which would give them one seed.
        ("hash-seed", &plan.seed.to_string()),
        ("debug-format-level", &level.to_string()),
        ("witness", if witness { "yes" } else { "no" }),
        // Small limits, so that snapshots and log compaction happen many times per run.
        ("raft-segment-bytes", &segment_bytes.to_string()),
        ("raft-log-max-bytes", &log_bytes.to_string()),
        ("repl-timeout", repl_timeout),
    ]
    .iter()
    .flat_map(|(name, value)| [format!("--{name}"), (*value).to_string()])
    .chain(logins::arguments(plan))
    .chain(memory::arguments(plan))
    .chain(tiering::arguments(plan))
    .collect()
}

/// Returns the command-line arguments of a node under `durability async`.
fn plain_arguments(plan: &Plan, machine: &Machine) -> Vec<String> {
    let ip = machine.ip().to_string();
    let mut rng = Rng::new(plan.seed).derive("sizes", 2);
    let load = *rng.pick(&["disabled", "disabled", "swapdb", "flush-before-load"]);
    // Vary the backlog size to cover both partial and full resynchronization.
    let backlog = *rng.pick(&["16384", "10485760"]);
    let has_two_channels = *rng.pick(&["no", "yes"]);
    let yes_if = |condition| if condition { "yes" } else { "no" };
    [
        ("port", "7000"),
        ("bind", ip.as_str()),
        ("dir", "/data"),
        ("protected-mode", "no"),
        ("cluster-enabled", "yes"),
        (
            "cluster-node-timeout",
            &plan.stress.node_timeout_ms.to_string(),
        ),
        // Keep the blacklist short, because the simulated operator forgets nodes and re-adds them
        // within seconds.
        ("cluster-blacklist-ttl", "2"),
        ("cluster-replica-no-failover", yes_if(!plan.elects)),
        // The simulator derives a machine's shard from its index, so replicas must not change
        // shards.
        ("cluster-allow-replica-migration", "no"),
        ("durability", "async"),
        ("enable-debug-command", "yes"),
        ("appendonly", yes_if(plan.logs)),
        ("appendfsync", "always"),
        // A small limit, so that the append-only file is rewritten during a run.
        ("auto-aof-rewrite-min-size", "8192"),
        ("save", if plan.logs { "" } else { "1 1" }),
        ("repl-diskless-load", load),
        ("repl-backlog-size", backlog),
        ("dual-channel-replication-enabled", has_two_channels),
        // Use a short timeout, because connections can die silently.
        ("repl-timeout", "3"),
        ("repl-ping-replica-period", "1"),
    ]
    .iter()
    .flat_map(|(name, value)| [format!("--{name}"), (*value).to_string()])
    .chain(logins::arguments(plan))
    .chain(memory::arguments(plan))
    .chain(tiering::arguments(plan))
    .collect()
}

/// Returns the command-line arguments of the external server that a durable shard replicates.
fn outside_arguments(plan: &Plan, machine: &Machine) -> Vec<String> {
    let ip = machine.ip().to_string();
    let mut rng = Rng::new(plan.seed).derive("sizes", 3);
    // With a small backlog, most new leaders of the shard need a full resynchronization.
    let backlog = *rng.pick(&["16384", "10485760", "10485760"]);
    [
        ("port", "7000"),
        ("bind", ip.as_str()),
        ("dir", "/data"),
        ("protected-mode", "no"),
        ("save", ""),
        ("repl-backlog-size", backlog),
        (
            "cluster-enabled",
            if plan.takes_over_slots() { "yes" } else { "no" },
        ),
        ("repl-timeout", "3"),
        ("repl-ping-replica-period", "1"),
    ]
    .iter()
    .flat_map(|(name, value)| [format!("--{name}"), (*value).to_string()])
    .chain(logins::arguments(plan))
    .chain(memory::arguments(plan))
    .collect()
}

/// Runs one process of a durable node from start to exit, and records an unexpected exit as a
/// problem. `since` is the start time of the run.
pub async fn process(plan: Plan, record: Recorder, machine: Machine, since: Instant, watch: Watch) {
    let words = arguments(&plan, &machine, machine.release.launch());
    let load = Duration::from_micros(plan.load_us);
    let ended = run(&machine, &words, load, |handle| {
        watch.over(machine.clone(), handle)
    })
    .await;
    let is_injected = |error: &io::Error| error.to_string().contains(INJECTED_ERROR);
    let may_end = may_end(&plan) || ended.as_ref().is_err_and(is_injected);
    note_end(ended, &record, &machine, since, may_end);
}

/// Runs one process of a node under `durability async` from start to exit, and records an
/// unexpected exit as a problem.
pub async fn plain_process(
    plan: Plan,
    record: Recorder,
    machine: Machine,
    since: Instant,
    looks: Looks,
) {
    let (words, looked_at) = (plain_arguments(&plan, &machine), machine.clone());
    let load = Duration::from_micros(plan.load_us);
    let looking = |handle| looks.over(looked_at, handle);
    let ended = run(&machine, &words, load, looking).await;
    note_end(ended, &record, &machine, since, true);
}

/// Runs one process of the external server that a durable shard replicates, and records an
/// unexpected exit as a problem.
pub async fn outside_process(plan: Plan, record: Recorder, machine: Machine, since: Instant) {
    let words = outside_arguments(&plan, &machine);
    let load = Duration::ZERO;
    let ended = run(&machine, &words, load, |_| std::future::pending()).await;
    note_end(ended, &record, &machine, since, true);
}

/// Runs a proxy in front of the plan's nodes, and records its exit as a problem.
pub async fn proxy_process(plan: Plan, record: Recorder, machine: Machine, since: Instant) {
    let ended = run_proxy(&plan, &machine).await;
    note_end(ended, &record, &machine, since, false);
}

async fn run_proxy(plan: &Plan, machine: &Machine) -> io::Result<()> {
    let arguments = [
        ["--port", "7000"],
        ["--protected-mode", "no"],
        ["--save", ""],
        ["--durability-timeout", "30000"],
    ];
    let config = config::from_args(arguments.as_flattened()).map_err(io::Error::other)?;
    let clock = Clock::skewed(machine.skew_ms);
    let (handle, inbox) = executor_queue(Wake::Channel);
    machine.serves(handle.clone());
    let (out, control_inbox) = control_queue();
    let host = SimHost::new(machine);
    let mut executor = executor(config, out, clock, host)?;
    executor.become_proxy(true, plan.reads_at_replicas().then(String::new));
    let seeds = |it: &Plan| Vec::from_iter((0..it.nodes()).map(|n| (it.ip(n).to_string(), PORT)));
    let login = logins::of_proxy(plan);
    let parts = proxy::Parts {
        login: Arc::new(move || login.clone()),
        standby_seeds: match plan.subject {
            Subject::Standby => seeds(&plan.second_site()),
            _ => Vec::new(),
        },
        ..proxy::Parts::simulated(seeds(plan), handle)
    };
    tokio::select! {
        biased;
        ended = proxy::run(parts, control_inbox) => ended.map_err(io::Error::other),
        served = serve(machine, executor, inbox, clock) => served,
    }
}

/// Returns whether a node is allowed to exit with an error, because its disk may fail or it may be
/// removed from its shard.
fn may_end(plan: &Plan) -> bool {
    let fails = |(_, fault): &(u64, Fault)| match fault {
        Fault::Disk { faults, .. } => faults.fsync_error > 0.0 || faults.capacity_bytes.is_some(),
        Fault::Rot(rot) => rot.target == Target::SmallFile,
        _ => false,
    };
    let keeps_running = matches!(
        plan.subject,
        Subject::Node | Subject::Server | Subject::Shapes | Subject::Forwarding | Subject::Standby
    );
    !keeps_running || plan.faults.iter().any(fails)
}

fn note_end(
    ended: io::Result<()>,
    record: &Recorder,
    machine: &Machine,
    since: Instant,
    may_end: bool,
) {
    let Err(error) = ended else { return };
    let (name, text) = (format!("n{}", machine.index), error.to_string());
    let now_us = since.elapsed().as_micros() as u64;
    // Errors that contain these words always indicate a bug, even in runs where a node may exit.
    // They report damaged or inconsistent data, and a node must be able to repair any damage that
    // the simulator causes.
    let own = [
        "corrupt",
        "log entry",
        "contradict",
        "is gone",
        "format level",
        "Fatal error loading",
    ];
    // After a simulated power failure, synchronous disk operations fail, so the process may exit
    // before the machine is stopped.
    let has_power = !machine.disk.core().is_dead();
    if has_power && (!may_end || own.iter().any(|words| text.contains(words))) {
        record.problem(now_us, format!("{name} stops: {text}"));
    }
    record.note_of(now_us, &name, format_args!("stops: {text}"));
}

/// Runs a node until it stops.
///
/// `load` is the time to load its RDB file or, for a durable shard, each chunk of an external
/// server's file. `watch` creates a future that monitors the executor for as long as it runs.
pub(super) async fn run<W: Future<Output = ()>>(
    machine: &Machine,
    arguments: &[String],
    load: Duration,
    watch: impl FnOnce(ExecutorHandle) -> W,
) -> io::Result<()> {
    let config = config::from_args(arguments).map_err(io::Error::other)?;
    let clock = Clock::skewed(machine.skew_ms);
    let disk: Arc<dyn Disk> = Arc::new(machine.disk.clone());
    disk.create_dir_all(Path::new("/data")).await?;
    let (handle, inbox) = executor_queue(Wake::Channel);
    machine.serves(handle.clone());
    let (out, control_inbox) = control_queue();
    let mut files = Files::new(machine.disk.clone(), handle.clone());
    let keeps_files = config.get("durability") != "quorum";
    if !keeps_files {
        files = files.reading_slowly(load);
    }
    let host = SimHost {
        files: keeps_files.then(|| files.clone()),
        load,
        ..SimHost::new(machine)
    };
    let waking = forward_wakes(host.tier_wake.clone(), handle.clone());
    let mut executor = executor(config.clone(), out, clock, host)?;
    executor.core.finalized = Finalized::new(keeps_files);
    if keeps_files {
        machine.disk.core().keep_order();
        executor.begin_persistence().map_err(io::Error::other)?;
        executor.follow_as_configured();
    }
    let watching = watch(handle.clone());
    let parts = holdfast_control::Parts {
        on_listening: || drop(STARTING.lock().unwrap().remove(&madsim::plugin::node())),
        config,
        executor: handle,
        disk,
        files: Arc::new(files.clone()),
        now_ms: Arc::new(move || clock.now().unix_ms()),
        tls: Default::default(),
    };
    let controls = Box::pin(holdfast_control::run(parts, control_inbox));
    let controls = machine.stalls.run(Thread::Control, controls);
    let (starting, started) = oneshot::channel();
    STARTING
        .lock()
        .unwrap()
        .insert(madsim::plugin::node(), starting);
    let mut serving = pin!(async {
        // As in a real process, no client precedes a durable node's saved users and settings.
        if !keeps_files {
            let _ = started.await;
        }
        serve(machine, executor, inbox, clock).await
    });
    tokio::select! {
        biased;
        ended = controls => match ended {
            // The control loop has asked the executor to stop. Let the executor finish the last
            // iteration of its event loop.
            Ok(()) => serving.await,
            Err(error) => Err(io::Error::other(error.to_string())),
        },
        served = serving.as_mut() => served,
        () = watching => Err(io::Error::other("the executor has ended")),
        never = waking => match never {},
        () = files.broken() => Err(io::Error::other("the append-only file cannot be written")),
    }
}
