//! `holdfast local-cluster`: runs a whole cluster on one machine, for evaluation and tests.
//!
//! Every node is a separate process (this executable with the `server` subcommand), with its own
//! directory and configuration file under `--dir`. The cluster is formed through public commands on
//! ordinary client connections, so this module knows nothing of a node's internals.
//!
//! `holdfast local-server` does the same for a durable server, whose nodes form their group
//! automatically.
//!
//! This module owns the child processes and the shape file, which records the topology. The nodes
//! own the contents of their directories.

mod node;
mod options;
mod page;
mod plan;
mod primary;
mod readiness;
mod server;
mod view;

use std::ffi::OsString;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::common::command_line::execute;
use crate::common::observer::Observer;
use crate::common::process::{self, Process};
use crate::common::screen::{Screen, Signals};
use holdfast_planner::Cluster;
use options::{Durability, Kind, Options};
use plan::{NodePlan, Part, Shape};
use primary::PrimaryWatch;
use view::{Member, Role};

/// Grace period between `SIGTERM` and `SIGKILL`.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before restarting a node that exited. Long enough for a user or test to kill a node and
/// then wipe its directory.
const RESTART_DELAY: Duration = Duration::from_secs(3);

/// Maximum restart delay. The delay doubles with each consecutive failure.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// Uptime after which a node's failure count is reset.
const STABLE_UPTIME: Duration = Duration::from_secs(30);

/// Polling interval for child exits and signals.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The command line of `holdfast local-cluster`.
pub fn command() -> holdfast_args::Command {
    Kind::Cluster.definition()
}

/// The command line of `holdfast local-server`.
pub fn server_command() -> holdfast_args::Command {
    Kind::Server.definition()
}

/// Runs `holdfast local-cluster` with the given arguments until it is interrupted.
///
/// The exit code is 0 after Ctrl-C, 1 after a failure and 2 for a usage error. Must be called on
/// the main thread, because the children are killed when the calling thread exits.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    run_kind(Kind::Cluster, args)
}

/// Like [`run`], for `holdfast local-server`.
pub fn run_server(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    run_kind(Kind::Server, args)
}

fn run_kind(kind: Kind, args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute(kind.command(), options::parse(kind, args), |options| {
        holdfast_os::umask::restrict_new_files();
        LocalCluster::prepare(options)?.run()
    })
}

/// The supervision state of one node: its plan, its process and its restart schedule.
struct ChildNode {
    plan: NodePlan,
    process: Option<Process>,
    started: Instant,
    /// Number of consecutive exits before reaching [`STABLE_UPTIME`] uptime.
    failures: u32,
    restart_at: Option<Instant>,
    /// Whether [`LocalCluster::check_all_running`] has reported the node's exit.
    is_exit_reported: bool,
    /// Whether the node's directory was missing when it was started.
    blank: bool,
    /// The port of its status page, or 0.
    metrics_port: u16,
}

impl ChildNode {
    /// Returns 0 if the node is not running.
    fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, Process::pid)
    }

    fn role(&self, is_primary: bool) -> Role {
        match self.plan.part {
            Part::Witness => Role::Witness,
            Part::Data(_) if is_primary => Role::Primary,
            Part::Data(_) => Role::Replica,
        }
    }

    /// Returns whether the node has been started and no exit has been observed.
    fn is_awaited(&self) -> bool {
        self.process.is_some() && !self.is_exit_reported
    }
}

struct LocalCluster {
    shape: Shape,
    dir: PathBuf,
    json: bool,
    restart: bool,
    formed: bool,
    nodes: Vec<ChildNode>,
    screen: Screen,
    signals: Signals,
}

impl LocalCluster {
    fn prepare(options: Options) -> Result<LocalCluster, String> {
        let dir = options.dir.clone().unwrap_or(options.kind.command().into());
        let dir = std::path::absolute(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        let found = plan::read(&dir)?;
        // A cluster whose formation was interrupted is not resumed. This check does not apply to
        // `local-server`, whose nodes automatically finish forming their group whenever they run.
        if found.is_some_and(|f| !f.formed && f.shape.kind == Kind::Cluster) {
            return Err(format!(
                "the cluster in {0} was stopped before it was ready. If nothing was written to \
                 it, remove the directory (rm -r {0}) and try again. Otherwise the data is \
                 intact: start its nodes manually",
                dir.display()
            ));
        }
        let shape = plan::settle(found.as_ref(), &options)?;
        let signals = Signals::new().map_err(|e| format!("cannot handle signals: {e}"))?;
        signals.hold(true);
        let mut screen = Screen::new();
        screen.uses_stderr = options.json;
        let now = Instant::now();
        let child = |plan| ChildNode {
            plan,
            process: None,
            started: now,
            failures: 0,
            restart_at: None,
            is_exit_reported: false,
            blank: false,
            metrics_port: 0,
        };
        let cluster = LocalCluster {
            nodes: shape.nodes(&dir).into_iter().map(child).collect(),
            shape,
            dir,
            json: options.json,
            restart: !options.no_restart,
            formed: found.is_some(),
            screen,
            signals,
        };
        cluster.check_ports()?;
        Ok(cluster)
    }

    /// Checks that all ports are free, which gives a clearer error than a node that fails to start.
    fn check_ports(&self) -> Result<(), String> {
        let offsets = self.shape.offsets();
        let ports = |plan: &NodePlan| Vec::from_iter(offsets.iter().map(|it| plan.port + it));
        for port in self.plans().flat_map(ports) {
            if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
                return Err(format!(
                    "port {port} cannot be used ({error}); choose another --port, from which all \
                     ports derive, or stop the process that uses it"
                ));
            }
        }
        Ok(())
    }

    fn run(mut self) -> Result<(), String> {
        let result = self.run_until_interrupted();
        // An error caused by Ctrl-C interrupting a call is not a failure.
        let error = result.err().filter(|_| !self.signals.have_come());
        let running = Vec::from_iter(self.nodes.iter_mut().filter_map(|it| it.process.take()));
        if !running.is_empty() {
            self.screen.step("stopping all nodes");
            let killed = process::stop_all(running.into_iter(), STOP_TIMEOUT);
            let seconds = STOP_TIMEOUT.as_secs();
            self.screen.step(&match killed {
                0 => "all nodes have stopped".to_owned(),
                n => format!("{n} nodes did not stop in {seconds} s and were killed"),
            });
        }
        error.map_or(Ok(()), Err)
    }

    fn run_until_interrupted(&mut self) -> Result<(), String> {
        self.introduce();
        std::fs::create_dir_all(&self.dir).map_err(|e| format!("{}: {e}", self.dir.display()))?;
        if !self.formed {
            self.remember(false)?;
        }
        let (count, first) = (self.nodes.len(), usize::from(self.shape.port));
        let last = first + count - 1;
        self.screen.step(&format!(
            "starting {count} processes on ports {first} to {last}"
        ));
        for index in 0..count {
            match self.start(index) {
                // In an existing cluster, retry this node later and start the others, since they
                // hold data.
                Err(error) if self.formed => self.schedule_restart(index, &error),
                other => other?,
            }
        }
        let cluster = match self.come_up() {
            // A degraded cluster is left running, because it can only be repaired while its nodes
            // are up, and the remaining nodes hold data.
            Err(lack) if self.formed && !self.signals.have_come() => {
                let text = format!("the nodes keep running, but may not be fully healthy: {lack}");
                self.screen.step(&text);
                self.observe(self.observer())
            }
            result => {
                let cluster = result?;
                if !self.formed {
                    self.remember(true)?;
                }
                self.screen.step("ready");
                cluster
            }
        };
        let primary = self.primary(&cluster);
        let (json, mut watch) = match self.shape.kind {
            Kind::Cluster => (self.announce(&cluster), None),
            Kind::Server => (
                self.announce_server(primary),
                Some(PrimaryWatch::new(primary)),
            ),
        };
        if self.json {
            let mut out = std::io::stdout().lock();
            let _ = writeln!(out, "{json}").and_then(|()| out.flush());
        }
        while !self.signals.have_come() {
            self.supervise_nodes();
            if let Some((port, pid)) = watch.as_mut().and_then(|it| it.poll(self)) {
                self.screen.step(&format!(
                    "the node on port {port} is now the primary; kill -9 {pid} terminates it"
                ));
            }
            sleep(WATCH_INTERVAL);
        }
        Ok(())
    }

    fn plans(&self) -> impl Iterator<Item = &NodePlan> {
        self.nodes.iter().map(|it| &it.plan)
    }

    /// Returns the addresses of the nodes that are expected to answer.
    fn addresses(&self) -> Vec<String> {
        let awaited = self.nodes.iter().filter(|it| it.is_awaited());
        awaited.map(|it| it.plan.address()).collect()
    }

    /// Returns an observer that uses each node's own login.
    fn observer(&self) -> Observer {
        let mut observer = Observer::new(node::target(&self.nodes[0].plan));
        observer.logins = self
            .plans()
            .map(|it| (it.address(), node::target(it)))
            .collect();
        observer
    }

    /// Queries all nodes once, and leaves no connection open.
    fn observe(&self, mut observer: Observer) -> Cluster {
        observer.observe(&Vec::from_iter(self.plans().map(NodePlan::address)))
    }

    fn introduce(&mut self) {
        if self.shape.kind == Kind::Server {
            return self.screen.line(&format!(
                "Holdfast: a durable server of two data nodes and a witness, in {}",
                self.dir.display()
            ));
        }
        let shape = self.shape;
        let plural =
            |n: u16, one: &str, many: &str| format!("{n} {}", if n == 1 { one } else { many });
        let witnesses = match shape.witnesses {
            0 => String::new(),
            n => format!(" + {}", plural(n, "witness", "witnesses")),
        };
        self.screen.line(&format!(
            "Holdfast: {} x {}{witnesses}, durability {}, in {}",
            plural(shape.shards, "shard", "shards"),
            plural(1 + shape.replicas, "data node", "data nodes"),
            shape.durability.as_str(),
            self.dir.display()
        ));
        if shape.durability == Durability::Quorum && shape.voters() < 3 {
            self.screen.line(
                "Note: with fewer than 3 voters per shard, no node may be lost; \
                 add replicas or a witness.",
            );
        }
    }

    fn remember(&mut self, formed: bool) -> Result<(), String> {
        self.formed = formed;
        let file = self.dir.join(plan::SHAPE_FILE);
        plan::write(&self.dir, &self.shape, formed).map_err(|e| format!("{}: {e}", file.display()))
    }

    fn start(&mut self, index: usize) -> Result<(), String> {
        let child = &mut self.nodes[index];
        child.started = Instant::now();
        child.restart_at = None;
        child.is_exit_reported = false;
        // Check before `node::start`, which writes the configuration file.
        child.blank = self.formed && !child.plan.config_file().exists();
        child.metrics_port = page::choose_port(&child.plan);
        child.process = Some(node::start(&self.shape, &child.plan, child.metrics_port)?);
        Ok(())
    }

    /// Fails if a node has exited, which is an error until the cluster is ready. Each exit is
    /// reported once.
    fn check_all_running(&mut self) -> Result<(), String> {
        if self.signals.have_come() {
            return Err("interrupted".into());
        }
        for child in self.nodes.iter_mut().filter(|it| it.is_awaited()) {
            let ended = child.process.as_mut().and_then(|p| p.ended().transpose());
            if let Some(status) = ended {
                child.is_exit_reported = true;
                let (port, log) = (child.plan.port, child.plan.log_file());
                let how = status.map_or_else(|e| e.to_string(), process::describe);
                return Err(format!(
                    "the node on port {port} {how}; its last output (full log in {}):\n{}",
                    log.display(),
                    process::tail(&log)
                ));
            }
        }
        Ok(())
    }

    /// Reports nodes that have exited and restarts those that are due.
    fn supervise_nodes(&mut self) {
        for index in 0..self.nodes.len() {
            let child = &mut self.nodes[index];
            let port = child.plan.port;
            let ended = child.process.as_mut().and_then(|p| p.ended().transpose());
            if let Some(status) = ended {
                child.process = None;
                let killed = status.as_ref().is_ok_and(|status| status.code().is_none());
                // Reset the backoff if the node was killed or shut down, as in a failover test. The
                // backoff is meant for a node that keeps crashing.
                if matches!(status, Ok(status) if process::was_stopped(status)) {
                    child.failures = 0;
                }
                let how = status.map_or_else(|e| e.to_string(), process::describe);
                let mut what = format!("the node on port {port} {how}");
                if !killed && !child.is_exit_reported {
                    let log = child.plan.log_file();
                    let (tail, log) = (process::tail(&log), log.display());
                    what += &format!("; it said last:\n{tail}           full log in {log}");
                }
                self.schedule_restart(index, &what);
            } else if child.restart_at.is_some_and(|at| Instant::now() >= at) {
                if let Err(error) = self.start(index) {
                    self.schedule_restart(index, &error);
                    continue;
                }
                let lost = match self.shape.durability {
                    Durability::Async => "; its unsaved data is lost",
                    Durability::Quorum => "",
                };
                self.screen
                    .step(&format!("the node on port {port} was started again{lost}"));
                // Only a cluster needs manual steps to replace a node that has lost its directory.
                // The nodes of `local-server` add the empty node to their group automatically.
                if self.nodes[index].blank && self.shape.kind == Kind::Cluster {
                    self.explain_replacement(index, &self.observe(self.observer()));
                }
            }
        }
    }

    /// Reports a node's failure and schedules its restart with backoff, unless `--no-restart` is
    /// set.
    fn schedule_restart(&mut self, index: usize, what: &str) {
        let child = &mut self.nodes[index];
        if child.started.elapsed() > STABLE_UPTIME {
            child.failures = 0;
        }
        let pause = RESTART_DELAY * 2_u32.pow(child.failures.min(16));
        let pause = pause.min(RESTART_DELAY_MAX);
        child.failures += 1;
        let next = if self.restart {
            child.restart_at = Some(Instant::now() + pause);
            format!("restarting it in {} s", pause.as_secs())
        } else {
            let file = child.plan.config_file();
            format!("start it again with: holdfast-server {}", file.display())
        };
        self.screen.step(&format!("{what}; {next}"));
    }

    /// Prints the commands that replace a node that has lost its directory. Such a node restarts
    /// with a new id and must be added as a new member. It cannot keep its old id, because it has
    /// forgotten the Raft votes and log entries that it acknowledged under that id.
    fn explain_replacement(&mut self, index: usize, cluster: &Cluster) {
        let new = self.nodes[index].plan.clone();
        // Find another node's view of the cluster. Also collect in `lost` the ports of all nodes
        // that have lost their data, because there may be more than one.
        let (mut known, mut lost) = (None, Vec::new());
        for child in &self.nodes {
            let port = child.plan.port;
            match cluster.find_running(&child.plan.address()) {
                Ok((_, report)) if !report.peers.is_empty() && port != new.port => {
                    known = known.or(Some((port, &report.peers)));
                }
                Err(_) if !child.blank && child.plan.config_file().exists() => {}
                _ => lost.push(port),
            }
        }
        let other = self.plans().map(|it| it.port).find(|it| *it != new.port);
        let (known, id) = match &known {
            Some((port, nodes)) => (Some(*port), view::lost_id(nodes, new.port)),
            None => (other, None),
        };

        let every = 0..self.shape.shards;
        let shards = new.part.shard().map_or(every, |shard| shard..shard + 1);
        let beyond: Vec<String> = shards
            .clone()
            .filter_map(|shard| self.beyond_replacement(shard, &lost, cluster))
            .collect();
        for text in &beyond {
            self.screen.line(&format!("           {text}"));
        }
        if beyond.len() == shards.len() {
            return;
        }
        self.screen.line(
            "           its directory was missing, so it is a new, empty node with a new ID. To \
             replace the lost node with it:",
        );
        for command in self.shape.replacement(&new, known, id) {
            self.screen.line(&format!("             {command}"));
        }
    }

    /// If the shard has lost so many nodes that adding an empty one cannot repair it, returns a
    /// message that names the relevant section of docs/recovery.md. `lost` holds the ports of the
    /// nodes that lost their directories.
    fn beyond_replacement(&self, shard: u16, lost: &[u16], cluster: &Cluster) -> Option<String> {
        let section = self.shape.section(shard, lost)?;
        let data = Vec::from_iter(self.plans().filter(|it| it.part == Part::Data(shard)));
        // No advice is needed if a remaining node is serving as leader, which means that an
        // operator has already rebuilt the shard without the lost nodes.
        let serves = |plan: &NodePlan| {
            let found = cluster.find_running(&plan.address());
            found.is_ok_and(|(_, it)| it.logs.iter().any(|log| log.is_serving))
        };
        let mut left = data.iter().filter(|n| !lost.contains(&n.port));
        if left.any(|node| serves(node)) {
            return None;
        }
        let ports: Vec<String> = data.iter().map(|n| n.port.to_string()).collect();
        Some(format!(
            "an empty node cannot recover the shard of the ports {}: see \"{section}\" in \
             docs/recovery.md",
            ports.join(", ")
        ))
    }

    /// Prints how to use the cluster, and returns its line of JSON.
    fn announce(&mut self, cluster: &Cluster) -> String {
        let mut members = Vec::new();
        for index in 0..self.nodes.len() {
            let port = self.nodes[index].plan.port;
            if self.nodes[index].blank {
                self.screen
                    .step(&format!("the node on port {port} was started"));
                self.explain_replacement(index, cluster);
            }
            match Member::of(&self.nodes[index], cluster) {
                Ok(member) => members.push(member),
                Err(error) => self
                    .screen
                    .step(&format!("the node on port {port}: {error}")),
            }
        }
        let map = view::draw(&members, &Vec::from_iter(cluster.nodes.values()));
        self.screen.line(&format!("\n{map}"));
        let (port, page) = (self.shape.port, self.page_line());
        let again = match self.shape.durability {
            Durability::Quorum => "the same command brings it back with its data",
            Durability::Async => {
                "the same command brings it back, with what was last saved: writes are in memory until then"
            }
        };
        self.screen.line(&format!(
            "  connect  valkey-cli -c -p {port}      any Valkey or Redis cluster client: 127.0.0.1:{port}\n  \
             look     valkey-cli -p {port} cluster nodes      valkey-cli -p {port} info durability\n\
             {page}  stop     Ctrl-C; {again}\n"
        ));
        view::json(&members)
    }

    fn page_line(&self) -> String {
        let running = self.nodes.iter().filter(|it| it.is_awaited());
        page::announcement(running.map(|it| it.metrics_port))
    }
}
