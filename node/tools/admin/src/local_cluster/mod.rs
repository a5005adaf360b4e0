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

mod form;
mod node;
mod options;
mod page;
mod plan;
mod primary;
mod server;
mod view;

use std::ffi::OsString;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::common::formation::Failure;
use crate::common::process::{self, Process};
use options::{Durability, Kind, Options};
use plan::{NodePlan, Shape};
use primary::PrimaryWatch;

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
    let command = kind.command();
    let options = match options::parse(kind, args) {
        Ok(options) => options,
        Err(error) => return holdfast_args::report(&error),
    };
    holdfast_os::umask::restrict_new_files();
    match LocalCluster::prepare(options).and_then(LocalCluster::run) {
        Ok(()) | Err(Failure::Interrupted) => ExitCode::SUCCESS,
        Err(Failure::Said(reason) | Failure::Ended(reason)) => {
            eprintln!("holdfast {command}: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// Prints progress messages with the elapsed time.
struct Progress {
    begin: Instant,
    /// Set with `--json`, which reserves standard output for the JSON line.
    to_stderr: bool,
}

impl Progress {
    fn line(&self, text: &str) {
        // A closed output pipe must not stop the cluster.
        let _ = if self.to_stderr {
            writeln!(std::io::stderr(), "{text}")
        } else {
            writeln!(std::io::stdout(), "{text}")
        };
    }

    fn step(&self, text: &str) {
        self.line(&format!(
            "{:7.1} s  {text}",
            self.begin.elapsed().as_secs_f64()
        ));
    }
}

/// The supervision state of one node: its plan, its process and its restart schedule.
struct Place {
    plan: NodePlan,
    process: Option<Process>,
    started: Instant,
    /// Number of consecutive exits before reaching [`STABLE_UPTIME`] uptime.
    failures: u32,
    restart_at: Option<Instant>,
    /// Whether [`LocalCluster::check_all_running`] has reported the node's exit.
    told: bool,
    /// Whether the node's directory was missing when it was started.
    blank: bool,
    /// The port of its status page, or 0.
    metrics_port: u16,
}

impl Place {
    /// Returns whether the node has been started and no exit has been observed.
    fn is_awaited(&self) -> bool {
        self.process.is_some() && !self.told
    }
}

struct LocalCluster {
    shape: Shape,
    dir: PathBuf,
    json: bool,
    restart: bool,
    formed: bool,
    places: Vec<Place>,
    progress: Progress,
    interrupted: Arc<AtomicBool>,
}

impl LocalCluster {
    fn prepare(options: Options) -> Result<LocalCluster, Failure> {
        let dir = options
            .dir
            .clone()
            .unwrap_or_else(|| PathBuf::from(options.kind.command()));
        let dir = std::path::absolute(&dir)
            .map_err(|e| Failure::Said(format!("{}: {e}", dir.display())))?;
        let found = plan::read(&dir).map_err(Failure::Said)?;
        // A cluster whose formation was interrupted is not resumed. This check does not apply to
        // `local-server`, whose nodes automatically finish forming their group whenever they run.
        if found.is_some_and(|f| !f.formed && f.shape.kind == Kind::Cluster) {
            return Err(Failure::Said(format!(
                "the cluster in {0} was stopped before it was ready. If nothing was written to \
                 it, remove the directory (rm -r {0}) and try again. Otherwise the data is \
                 intact: start its nodes manually",
                dir.display()
            )));
        }
        let shape = plan::settle(found.as_ref(), &options).map_err(Failure::Said)?;
        let interrupted = Arc::new(AtomicBool::new(false));
        for signal in [
            signal_hook::consts::SIGINT,
            signal_hook::consts::SIGTERM,
            signal_hook::consts::SIGHUP,
        ] {
            signal_hook::flag::register(signal, interrupted.clone())
                .map_err(|e| Failure::Said(format!("cannot handle signals: {e}")))?;
        }
        let now = Instant::now();
        let places = shape
            .nodes(&dir)
            .into_iter()
            .map(|plan| Place {
                plan,
                process: None,
                started: now,
                failures: 0,
                restart_at: None,
                told: false,
                blank: false,
                metrics_port: 0,
            })
            .collect();
        let cluster = LocalCluster {
            shape,
            dir,
            json: options.json,
            restart: !options.no_restart,
            formed: found.is_some(),
            places,
            progress: Progress {
                begin: now,
                to_stderr: options.json,
            },
            interrupted,
        };
        cluster.check_ports()?;
        Ok(cluster)
    }

    /// Checks that all ports are free, which gives a clearer error than a node that fails to start.
    fn check_ports(&self) -> Result<(), Failure> {
        let offsets = self.shape.offsets();
        let ports = self
            .places
            .iter()
            .flat_map(|p| offsets.iter().map(|offset| p.plan.port + offset));
        for port in ports {
            if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
                return Err(Failure::Said(format!(
                    "port {port} cannot be used ({error}); choose another --port, or stop the \
                     process that listens on it"
                )));
            }
        }
        Ok(())
    }

    fn run(mut self) -> Result<(), Failure> {
        let result = self.run_until_interrupted();
        // An error caused by Ctrl-C interrupting a call is not a failure.
        let result = self.check_interrupted().and(result);
        let running: Vec<Process> = self
            .places
            .iter_mut()
            .filter_map(|p| p.process.take())
            .collect();
        if !running.is_empty() {
            self.progress.step("stopping all nodes");
            let killed = process::stop_all(running.into_iter(), STOP_TIMEOUT);
            self.progress.step(&match killed {
                0 => "all nodes have stopped".to_owned(),
                n => format!(
                    "{n} nodes did not stop in {} s and were killed",
                    STOP_TIMEOUT.as_secs()
                ),
            });
        }
        result
    }

    fn run_until_interrupted(&mut self) -> Result<(), Failure> {
        self.introduce();
        std::fs::create_dir_all(&self.dir)
            .map_err(|e| Failure::Said(format!("{}: {e}", self.dir.display())))?;
        if !self.formed {
            self.remember(false)?;
        }
        let (first, last) = (
            self.shape.port,
            u32::from(self.shape.port) + self.shape.node_count() - 1,
        );
        self.progress.step(&format!(
            "starting {} processes on ports {first} to {last}",
            self.places.len()
        ));
        for index in 0..self.places.len() {
            match self.start(index) {
                // In an existing cluster, retry this node later and start the others, since they
                // hold data.
                Err(error) if self.formed => self.schedule_restart(index, &error.to_string()),
                other => other?,
            }
        }
        if self.shape.kind == Kind::Server {
            server::come_up(self)?;
            self.remember(true)?;
        } else if self.formed {
            self.come_back()?;
        } else {
            form::form(self)?;
            self.remember(true)?;
            self.progress.step("ready");
        }
        let mut watch = match self.shape.kind {
            Kind::Cluster => {
                self.announce();
                None
            }
            Kind::Server => Some(PrimaryWatch::new(server::announce(self))),
        };
        loop {
            self.check_interrupted()?;
            self.supervise_nodes()?;
            if let Some((port, pid)) = watch.as_mut().and_then(|it| it.poll(&self.places)) {
                self.progress.step(&format!(
                    "the node on port {port} is now the primary; kill -9 {pid} terminates it"
                ));
            }
            sleep(WATCH_INTERVAL);
        }
    }

    /// Waits for a cluster formed by an earlier run. A degraded cluster is left running, because it
    /// can only be repaired while its nodes are up, and the remaining nodes hold data.
    fn come_back(&mut self) -> Result<(), Failure> {
        match form::come_back(self) {
            Err(Failure::Said(lack) | Failure::Ended(lack)) => {
                let text = format!("the nodes keep running, but are not fully healthy: {lack}");
                self.progress.step(&text);
            }
            other => {
                other?;
                self.progress.step("ready");
            }
        }
        for place in self.places.iter().filter(|place| place.blank) {
            let port = place.plan.port;
            let text = format!("the node on port {port} was started");
            self.progress.step(&text);
            self.explain_replacement(&place.plan);
        }
        Ok(())
    }

    fn introduce(&self) {
        if self.shape.kind == Kind::Server {
            return self.progress.line(&format!(
                "Holdfast: a durable server of two data nodes and a witness, in {}",
                self.dir.display()
            ));
        }
        let Shape {
            shards,
            replicas,
            witnesses,
            durability,
            ..
        } = self.shape;
        let plural =
            |n: u16, one: &str, many: &str| format!("{n} {}", if n == 1 { one } else { many });
        let witnesses = match witnesses {
            0 => String::new(),
            n => format!(" + {}", plural(n, "witness", "witnesses")),
        };
        self.progress.line(&format!(
            "Holdfast: {} x {}{witnesses}, durability {}, in {}",
            plural(shards, "shard", "shards"),
            plural(1 + replicas, "data node", "data nodes"),
            durability.as_str(),
            self.dir.display()
        ));
        if durability == Durability::Quorum && self.shape.voters() < 3 {
            self.progress.line(
                "Note: with fewer than 3 voters per shard, no node may be lost; \
                 add replicas or a witness.",
            );
        }
    }

    fn remember(&mut self, formed: bool) -> Result<(), Failure> {
        self.formed = formed;
        plan::write(&self.dir, &self.shape, formed).map_err(|e| {
            Failure::Said(format!(
                "{}: {e}",
                self.dir.join(plan::SHAPE_FILE).display()
            ))
        })
    }

    fn start(&mut self, index: usize) -> Result<(), Failure> {
        let place = &mut self.places[index];
        place.started = Instant::now();
        place.restart_at = None;
        place.told = false;
        // Check before `node::start`, which writes the configuration file.
        place.blank = self.formed && !place.plan.config_file().exists();
        place.metrics_port = page::choose_port(&place.plan);
        let process = node::start(&self.shape, &place.plan, place.metrics_port);
        place.process = Some(process.map_err(|e| Failure::Said(e.to_string()))?);
        Ok(())
    }

    fn check_interrupted(&self) -> Result<(), Failure> {
        match self.interrupted.load(Ordering::Relaxed) {
            true => Err(Failure::Interrupted),
            false => Ok(()),
        }
    }

    /// Fails if a node has exited, which is an error until the cluster is ready. Each exit is
    /// reported once.
    fn check_all_running(&mut self) -> Result<(), Failure> {
        self.check_interrupted()?;
        for place in self.places.iter_mut().filter(|place| !place.told) {
            let ended = place.process.as_mut().and_then(|p| p.ended().transpose());
            if let Some(status) = ended {
                place.told = true;
                let how = status.map_or_else(|e| e.to_string(), process::describe);
                return Err(Failure::Ended(format!(
                    "the node on port {} {how}; its last output (full log in {}):\n{}",
                    place.plan.port,
                    place.plan.log_file().display(),
                    node::log_tail(&place.plan)
                )));
            }
        }
        Ok(())
    }

    /// Reports nodes that have exited and restarts those that are due.
    fn supervise_nodes(&mut self) -> Result<(), Failure> {
        for index in 0..self.places.len() {
            let place = &mut self.places[index];
            let port = place.plan.port;
            let ended = place.process.as_mut().and_then(|p| p.ended().transpose());
            if let Some(status) = ended {
                place.process = None;
                let killed = status.as_ref().is_ok_and(|status| status.code().is_none());
                // Reset the backoff if the node was killed or shut down, as in a failover test. The
                // backoff is meant for a node that keeps crashing.
                if status
                    .as_ref()
                    .is_ok_and(|status| process::was_stopped(*status))
                {
                    place.failures = 0;
                }
                let how = status.map_or_else(|e| e.to_string(), process::describe);
                let mut what = format!("the node on port {port} {how}");
                if !killed && !place.told {
                    what.push_str("; it said last:\n");
                    what.push_str(&node::log_tail(&place.plan));
                    what.push_str("           full log in ");
                    what.push_str(&place.plan.log_file().to_string_lossy());
                }
                self.schedule_restart(index, &what);
            } else if place.restart_at.is_some_and(|at| Instant::now() >= at) {
                if let Err(error) = self.start(index) {
                    self.schedule_restart(index, &error.to_string());
                    continue;
                }
                let lost = match self.shape.durability {
                    Durability::Async => "; its unsaved data is lost",
                    Durability::Quorum => "",
                };
                self.progress
                    .step(&format!("the node on port {port} was started again{lost}"));
                // Only a cluster needs manual steps to replace a node that has lost its directory.
                // The nodes of `local-server` add the empty node to their group automatically.
                if self.places[index].blank && self.shape.kind == Kind::Cluster {
                    self.explain_replacement(&self.places[index].plan);
                }
            }
        }
        Ok(())
    }

    /// Reports a node's failure and schedules its restart with backoff, unless `--no-restart` is
    /// set.
    fn schedule_restart(&mut self, index: usize, what: &str) {
        let place = &mut self.places[index];
        if place.started.elapsed() > STABLE_UPTIME {
            place.failures = 0;
        }
        let pause = RESTART_DELAY * 2_u32.pow(place.failures.min(16));
        let pause = pause.min(RESTART_DELAY_MAX);
        place.failures += 1;
        let next = if self.restart {
            place.restart_at = Some(Instant::now() + pause);
            format!("restarting it in {} s", pause.as_secs())
        } else {
            let file = place.plan.config_file();
            format!("start it again with: holdfast-server {}", file.display())
        };
        self.progress.step(&format!("{what}; {next}"));
    }

    /// Prints the commands that replace a node that has lost its directory. Such a node restarts
    /// with a new id and must be added as a new member. It cannot keep its old id, because it has
    /// forgotten the Raft votes and log entries that it acknowledged under that id.
    fn explain_replacement(&self, new: &NodePlan) {
        // Ask the other nodes for their view of the cluster. Also collect in `lost` the ports of
        // all nodes that have lost their data, because there may be more than one.
        let (mut known, mut lost) = (None, Vec::new());
        for place in &self.places {
            let port = place.plan.port;
            let nodes = node::connect(&place.plan).and_then(|mut client| client.cluster_nodes());
            match nodes {
                Ok(nodes) if nodes.len() > 1 && port != new.port => {
                    known = known.or(Some((port, nodes)));
                }
                Err(_) if !place.blank && place.plan.config_file().exists() => {}
                _ => lost.push(port),
            }
        }
        let mut others = self.places.iter().map(|p| p.plan.port);
        let (known, id) = match &known {
            Some((port, nodes)) => (Some(*port), view::lost_id(nodes, new.port)),
            None => (others.find(|port| *port != new.port), None),
        };

        let every = 0..self.shape.shards;
        let shards = new.part.shard().map_or(every, |shard| shard..shard + 1);
        let beyond: Vec<String> = shards
            .clone()
            .filter_map(|shard| self.beyond_replacement(shard, &lost))
            .collect();
        for text in &beyond {
            self.progress.line(&format!("           {text}"));
        }
        if beyond.len() == shards.len() {
            return;
        }
        self.progress.line(
            "           its directory was missing, so it is a new, empty node with a new ID. To \
             replace the lost node with it:",
        );
        for command in self.shape.replacement(new, known, id) {
            self.progress.line(&format!("             {command}"));
        }
    }

    /// If the shard has lost so many nodes that adding an empty one cannot repair it, returns a
    /// message that names the relevant section of docs/recovery.md. `lost` holds the ports of the
    /// nodes that lost their directories.
    fn beyond_replacement(&self, shard: u16, lost: &[u16]) -> Option<String> {
        let section = self.shape.section(shard, lost)?;
        let plans = self.places.iter().map(|p| &p.plan);
        let data: Vec<&NodePlan> = plans.filter(|n| n.part.shard() == Some(shard)).collect();
        // No advice is needed if a remaining node is serving as leader, which means that an
        // operator has already rebuilt the shard without the lost nodes.
        let serves = |node: &NodePlan| {
            let info = node::connect(node).and_then(|mut c| c.info("durability"));
            info.is_ok_and(|info| info.get("durability_lease") == Some("valid"))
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

    fn announce(&self) {
        let (mut members, mut known) = (Vec::new(), Vec::new());
        for place in &self.places {
            let pid = place.process.as_ref().map_or(0, Process::pid);
            let member = node::connect(&place.plan).and_then(|mut client| {
                let nodes = client.cluster_nodes()?;
                let member = view::member(&mut client, &nodes, &place.plan, pid)?;
                // Keep the largest view, since a new node knows only itself.
                if nodes.len() > known.len() {
                    known = nodes;
                }
                Ok(member)
            });
            match member {
                Ok(member) => members.push(member),
                Err(e) => {
                    let port = place.plan.port;
                    self.progress.step(&format!("the node on port {port}: {e}"));
                }
            }
        }
        self.progress
            .line(&format!("\n{}", view::draw(&members, &known)));
        let (port, page) = (self.shape.port, self.page_line());
        let again = match self.shape.durability {
            Durability::Quorum => "the same command brings it back with its data",
            Durability::Async => {
                "the same command brings it back, with what was last saved: writes are in memory until then"
            }
        };
        self.progress.line(&format!(
            "  connect  valkey-cli -c -p {port}      any Valkey or Redis cluster client: 127.0.0.1:{port}\n  \
             look     valkey-cli -p {port} cluster nodes      valkey-cli -p {port} info durability\n\
             {page}  stop     Ctrl-C; {again}\n"
        ));
        if self.json {
            let mut out = std::io::stdout().lock();
            let _ = writeln!(out, "{}", view::json(&members)).and_then(|()| out.flush());
        }
    }

    fn page_line(&self) -> String {
        let running = self.places.iter().filter(|it| it.is_awaited());
        page::announcement(running.map(|it| it.metrics_port))
    }

    fn where_logs_are(&self) -> String {
        format!("the nodes' logs are in {}", self.dir.display())
    }
}
