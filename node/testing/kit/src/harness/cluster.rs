//! Starts and controls server processes for tests.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use holdfast_client::NodeLine;
use rustix::process::{Resource, getrlimit, setrlimit};

use super::client::{Client, text, words};
use super::router::Router;
use crate::notation::show;
use crate::ports;

const BUS: u16 = 10_000;
const TLS: u16 = 3_000;
const SENTINEL: u16 = 6_000;

/// Timeout for cluster operations, generous enough for a slow and busy machine.
pub const TIME_LIMIT: Duration = Duration::from_secs(60);

/// Returns the path of the server binary under test.
pub fn server_program() -> PathBuf {
    if let Some(program) = std::env::var_os("CARGO_BIN_EXE_holdfast-server") {
        return program.into();
    }
    // Cargo puts programs into the profile's directory, and tests further below it.
    let this = std::env::current_exe().expect("the path of this program");
    let mut candidates = this
        .ancestors()
        .map(|it| it.with_file_name("holdfast-server"));
    let found = candidates.find(|it| it.is_file());
    found.expect("holdfast-server is built")
}

/// A handle to a node of a [`Cluster`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRef(pub usize);

#[derive(Debug)]
struct Node {
    program: PathBuf,
    port: u16,
    dir: PathBuf,
    witness: bool,
    config: Vec<String>,
    child: Option<Child>,
}

/// A set of nodes and the directory that contains their data directories.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    nodes: Vec<Node>,
    common: Vec<String>,
    keep: bool,
}

impl Default for Cluster {
    fn default() -> Self {
        Cluster::new()
    }
}

impl Cluster {
    /// Creates an empty cluster with settings that make tests independent of the machine's speed.
    pub fn new() -> Cluster {
        Cluster::in_dir(&std::env::temp_dir())
            // A busy machine can stall a process for longer than the default.
            .common("raft-election-timeout 1000")
            // Otherwise slow commands cause snapshots.
            .common("raft-log-max-replay 0")
            .common("repl-diskless-sync-delay 0")
    }

    /// Like [`Cluster::new`], for a test that expects primaries to change only on request. A stalled
    /// node causes neither an election nor a failed write, but a killed primary is replaced slowly.
    pub fn steady() -> Cluster {
        Cluster::new()
            .common("raft-election-timeout 20000")
            .common("durability-timeout 60000")
    }

    /// Creates an empty cluster whose directory is under `parent`.
    pub fn in_dir(parent: &Path) -> Cluster {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        // The tests that run at the same time need more than the usual 1024 descriptors.
        let mut files = getrlimit(Resource::Nofile);
        files.current = files.maximum;
        setrlimit(Resource::Nofile, files).expect("the hard limit is allowed");
        let dir = loop {
            let number = NUMBER.fetch_add(1, Ordering::Relaxed);
            let dir = parent.join(format!("holdfast-test-{}-{number}", std::process::id()));
            // A failed test with the same process ID may have left its directory.
            if !dir.exists() {
                break dir;
            }
        };
        fs::create_dir_all(&dir).expect("a temporary folder");
        Cluster {
            dir,
            nodes: Vec::new(),
            common: Vec::new(),
            keep: std::env::var_os("HOLDFAST_TEST_KEEP").is_some(),
        }
    }

    /// Sets a directive for all nodes added from now on. `{tls-port}`, `{sentinel-port}` and
    /// `{bus-port}` are replaced with each node's ports.
    pub fn common(mut self, directive: &str) -> Cluster {
        self.common.push(directive.to_owned());
        self
    }

    /// Starts a healthy shard of two data nodes and a witness that owns all 16384 slots.
    pub fn one_durable_shard() -> (Cluster, [NodeRef; 3]) {
        let mut cluster = Cluster::new();
        let nodes = cluster.add_durable_shard();
        (cluster, nodes)
    }

    /// Like [`Cluster::one_durable_shard`], but in this cluster, which must be empty.
    pub fn add_durable_shard(&mut self) -> [NodeRef; 3] {
        let (shards, witness) = self.add_durable_shards(1);
        let [primary, replica] = shards[0];
        [primary, replica, witness]
    }

    /// Starts `shards` healthy shards of two data nodes each, with one shared witness.
    pub fn durable_shards(shards: u16) -> (Cluster, Vec<[NodeRef; 2]>, NodeRef) {
        let mut cluster = Cluster::new();
        let (nodes, witness) = cluster.add_durable_shards(shards);
        (cluster, nodes, witness)
    }

    /// Like [`Cluster::durable_shards`], but in this cluster, which must be empty.
    pub fn add_durable_shards(&mut self, shards: u16) -> (Vec<[NodeRef; 2]>, NodeRef) {
        let data: Vec<[NodeRef; 2]> = (0..shards)
            .map(|_| {
                [
                    self.add_node(&["durability quorum"]),
                    self.add_node(&["durability quorum"]),
                ]
            })
            .collect();
        let witness = self.add_witness();
        self.start_all();
        let at = |n: u16| u32::from(n) * 16384 / u32::from(shards);
        for (n, [primary, _]) in (0u16..).zip(&data) {
            self.client(*primary)
                .ok(&format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1));
            self.add_slots(*primary, at(n), at(n + 1) - 1);
        }
        self.meet_all();
        for [primary, replica] in &data {
            self.replicate(*replica, *primary);
            self.replicate(witness, *primary);
        }
        self.wait_voters(
            &data.iter().map(|[primary, _]| *primary).collect::<Vec<_>>(),
            3,
        );
        self.wait_healthy();
        for shard in &data {
            self.wait_settled(*shard, witness);
        }
        // Gossip spreads the roles later than the log does.
        self.wait("all nodes to know the replicas", |cluster| {
            data.iter().flatten().chain([&witness]).all(|node| {
                let nodes = text(&cluster.client(*node).run("CLUSTER NODES")).unwrap_or_default();
                let nodes = NodeLine::parse_all(&nodes);
                let owners = nodes.iter().filter(|line| !line.slots.is_empty()).count();
                let replicas = nodes.iter().filter(|line| line.has("slave")).count();
                owners == data.len() && replicas >= data.len()
            })
        });
        (data, witness)
    }

    /// Starts a durable server: two data nodes and a witness that appear to clients as a standalone
    /// server.
    pub fn durable_server() -> (Cluster, [NodeRef; 3]) {
        let mut cluster = Cluster::new();
        let nodes = cluster.add_durable_server();
        (cluster, nodes)
    }

    /// Like [`Cluster::durable_server`], but in addition to the existing nodes.
    pub fn add_durable_server(&mut self) -> [NodeRef; 3] {
        let nodes = self.plan_durable_server();
        self.start_all();
        self.wait_complete(3);
        self.wait_settled([nodes[0], nodes[1]], nodes[2]);
        nodes
    }

    /// Waits until all members of a new shard are ready and its replica could take over. The
    /// primary counts them as voters before they know of it.
    #[track_caller]
    pub fn wait_settled(&mut self, data: [NodeRef; 2], witness: NodeRef) {
        self.wait("all members to be ready", |cluster| {
            let reports =
                |node: &NodeRef, line| cluster.client(*node).ask("INFO durability").contains(line);
            data.iter()
                .chain([&witness])
                .all(|node| reports(node, "durability_ready:1"))
                && data
                    .iter()
                    .all(|node| reports(node, "durability_voters_to_spare:1"))
        });
    }

    /// Adds the nodes of a durable server without starting them. The last one is the witness.
    pub fn plan_durable_server(&mut self) -> [NodeRef; 3] {
        let alone = ["cluster-enabled no", "durability quorum"];
        let nodes = [
            self.add_node(&alone),
            self.add_node(&alone),
            self.add_program(
                server_program(),
                &[&alone[..], &["witness yes"]].concat(),
                true,
            ),
        ];
        let places = nodes.map(|node| format!("127.0.0.1:{}", self.port(node)));
        for node in nodes {
            self.configure(node, &format!("durable-nodes {}", places.join(" ")));
        }
        nodes
    }

    /// Waits for a node that reports being the primary of a durable server, and returns it.
    #[track_caller]
    pub fn primary(&mut self) -> NodeRef {
        let mut found = None;
        self.wait("a primary", |cluster| {
            found = cluster.running().into_iter().find(|node| {
                let place = &cluster.nodes[node.0];
                let client = Client::connect_within(place.port, Duration::from_secs(2));
                let voters = client
                    .ok()
                    .filter(|_| !place.witness)
                    .and_then(|mut client| {
                        // A node rejects clients until it has confirmed its membership.
                        let serves = client.info("replication", "role")? == "master"
                            && text(&client.try_run("PING").ok()?).as_deref() == Some("PONG");
                        serves.then(|| client.info("durability", "durability_lease"))?
                    });
                voters.is_some_and(|lease| lease == "valid")
            });
            found.is_some()
        });
        found.expect("found")
    }

    /// Waits until a durable server has a primary and `voters` reachable voters.
    #[track_caller]
    pub fn wait_complete(&mut self, voters: usize) {
        let voters = Some(voters.to_string());
        self.wait("all members to vote", |cluster| {
            let primary = cluster.primary();
            let mut client = cluster.client(primary);
            let mut count = |field| client.info("durability", field);
            count("durability_voters") == voters && count("durability_voters_reachable") == voters
        });
    }

    /// Adds a data node without starting it. `config` holds lines for its configuration file.
    pub fn add_node(&mut self, config: &[&str]) -> NodeRef {
        self.add_program(server_program(), config, false)
    }

    /// Adds a witness without starting it.
    pub fn add_witness(&mut self) -> NodeRef {
        self.add_program(
            server_program(),
            &["durability quorum", "witness yes"],
            true,
        )
    }

    /// Adds a node that runs another program with the same command line, such as `valkey-server`.
    pub fn add_program(&mut self, program: PathBuf, config: &[&str], witness: bool) -> NodeRef {
        let port = free_port();
        let dir = self.dir.join(format!("node-{port}"));
        let mut lines = vec![
            "bind 127.0.0.1".to_owned(),
            format!("port {port}"),
            format!("dir \"{}\"", dir.display()),
            "cluster-enabled yes".to_owned(),
            "cluster-config-file nodes.conf".to_owned(),
            "cluster-node-timeout 5000".to_owned(),
        ];
        if program == server_program() {
            lines.push("enable-debug-command yes".to_owned());
        }
        let ours = program == server_program();
        let common = self
            .common
            .iter()
            .filter(|line| ours || !(line.starts_with("raft-") || line.starts_with("durability-")));
        lines.extend(common.cloned());
        for line in config {
            // A directive replaces any earlier one with the same name.
            let name = line.split(' ').next().unwrap_or(line);
            lines.retain(|l| l.split(' ').next() != Some(name));
            lines.push((*line).to_owned());
        }
        for line in &mut lines {
            *line = line
                .replace("{tls-port}", &(port + TLS).to_string())
                .replace("{sentinel-port}", &(port + SENTINEL).to_string())
                .replace("{bus-port}", &(port + BUS).to_string());
        }
        self.nodes.push(Node {
            program,
            port,
            dir,
            witness,
            config: lines,
            child: None,
        });
        NodeRef(self.nodes.len() - 1)
    }

    /// Sets a directive that takes effect at the node's next start.
    pub fn configure(&mut self, node: NodeRef, line: &str) {
        let lines = &mut self.nodes[node.0].config;
        let name = line.split(' ').next();
        lines.retain(|l| l.split(' ').next() != name);
        lines.push(line.to_owned());
    }

    /// Iterates over all nodes in the order in which they were added.
    pub fn nodes(&self) -> impl Iterator<Item = NodeRef> + use<> {
        (0..self.nodes.len()).map(NodeRef)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn port(&self, node: NodeRef) -> u16 {
        self.nodes[node.0].port
    }

    /// Returns the port substituted for `{tls-port}`.
    pub fn tls_port(&self, node: NodeRef) -> u16 {
        self.port(node) + TLS
    }

    /// Returns the port substituted for `{sentinel-port}`.
    pub fn sentinel_port(&self, node: NodeRef) -> u16 {
        self.port(node) + SENTINEL
    }

    /// Returns the node's inter-node port.
    pub fn cluster_port(&self, node: NodeRef) -> u16 {
        self.port(node) + BUS
    }

    pub fn node_dir(&self, node: NodeRef) -> &Path {
        &self.nodes[node.0].dir
    }

    pub fn pid(&self, node: NodeRef) -> u32 {
        self.nodes[node.0]
            .child
            .as_ref()
            .expect("the node runs")
            .id()
    }

    /// Returns the CPU time that the node has used. Unlike elapsed time, it does not grow while
    /// other processes run.
    pub fn cpu_time(&self, node: NodeRef) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid(node))).expect("it runs");
        let (_, fields) = stat.rsplit_once(") ").expect("a command name");
        // `utime` and `stime`, in ticks of 10 ms.
        let ticks = fields.split(' ').skip(11).take(2);
        let ticks: u64 = ticks.map(|it| it.parse::<u64>().expect("a number")).sum();
        Duration::from_millis(ticks * 10)
    }

    /// Returns the node's log output so far.
    pub fn log(&self, node: NodeRef) -> String {
        let bytes = fs::read(self.log_path(node)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn log_path(&self, node: NodeRef) -> PathBuf {
        self.dir
            .join(format!("node-{}.log", self.nodes[node.0].port))
    }

    /// Starts a node and waits until it responds to `PING`.
    #[track_caller]
    pub fn start(&mut self, node: NodeRef) {
        self.spawn(node);
        self.wait_answers(node);
    }

    /// Starts a node without waiting.
    pub fn spawn(&mut self, node: NodeRef) {
        let command = self.command(node);
        self.spawn_by(node, command);
    }

    /// Like `spawn`, but with a customized [`Cluster::command`].
    pub fn spawn_by(&mut self, node: NodeRef, mut command: Command) {
        let place = &mut self.nodes[node.0];
        assert!(place.child.is_none(), "the node runs already");
        place.child = Some(command.spawn().expect("the server starts"));
    }

    /// Writes the node's configuration file and returns the command that starts it.
    pub fn command(&self, node: NodeRef) -> Command {
        let place = &self.nodes[node.0];
        fs::create_dir_all(&place.dir).expect("a folder for the node");
        let config = self.dir.join(format!("node-{}.conf", place.port));
        fs::write(&config, place.config.join("\n") + "\n").expect("a configuration file");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(node))
            .expect("a log file");
        let mut command = Command::new(&place.program);
        command
            .arg(config)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log);
        command
    }

    pub fn start_all(&mut self) {
        let stopped: Vec<NodeRef> = self
            .nodes()
            .filter(|n| self.nodes[n.0].child.is_none())
            .collect();
        for node in &stopped {
            self.spawn(*node);
        }
        for node in stopped {
            self.wait_answers(node);
        }
    }

    #[track_caller]
    pub fn wait_answers(&mut self, node: NodeRef) {
        let port = self.port(node);
        self.wait(&format!("port {port} to answer"), |cluster| {
            if let Some(status) = cluster.ended(node) {
                panic!(
                    "the node on port {port} ended ({status}):\n{}",
                    tail(&cluster.log(node))
                );
            }
            let answer = Client::connect_within(port, Duration::from_secs(2))
                .and_then(|mut c| c.try_run("PING"));
            answer.is_ok_and(|reply| text(&reply).is_some_and(|t| t == "PONG"))
        });
    }

    /// Returns the exit status of the node's process, if it has exited.
    pub fn ended(&mut self, node: NodeRef) -> Option<ExitStatus> {
        let child = self.nodes[node.0].child.as_mut()?;
        child.try_wait().expect("waitpid")
    }

    /// Kills the node with SIGKILL.
    pub fn kill(&mut self, node: NodeRef) {
        if let Some(mut child) = self.nodes[node.0].child.take() {
            child.kill().expect("SIGKILL");
            child.wait().expect("waitpid");
        }
    }

    /// Sends SIGTERM, waits, and returns the exit status.
    pub fn stop(&mut self, node: NodeRef) -> ExitStatus {
        self.terminate(node);
        self.wait_end(node)
    }

    /// Sends SIGTERM without waiting.
    pub fn terminate(&self, node: NodeRef) {
        let child = self.nodes[node.0].child.as_ref().expect("the node runs");
        let pid = rustix::process::Pid::from_child(child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("SIGTERM");
    }

    /// Waits for a node that is shutting down and returns its exit status.
    pub fn wait_end(&mut self, node: NodeRef) -> ExitStatus {
        let mut child = self.nodes[node.0].child.take().expect("the node runs");
        let deadline = Instant::now() + TIME_LIMIT;
        loop {
            if let Some(status) = child.try_wait().expect("waitpid") {
                return status;
            }
            if Instant::now() > deadline {
                let _ = child.kill();
                let _ = child.wait();
                panic!(
                    "did not stop within {TIME_LIMIT:?}:\n{}",
                    tail(&self.log(node))
                );
            }
            sleep(Duration::from_millis(10));
        }
    }

    /// Sends SIGINT without waiting.
    pub fn interrupt(&self, node: NodeRef) {
        let child = self.nodes[node.0].child.as_ref().expect("the node runs");
        let pid = rustix::process::Pid::from_child(child);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("a signal");
    }

    /// Suspends the process with SIGSTOP, or resumes it with SIGCONT.
    pub fn pause(&self, node: NodeRef, paused: bool) {
        let child = self.nodes[node.0].child.as_ref().expect("the node runs");
        let signal = if paused {
            rustix::process::Signal::STOP
        } else {
            rustix::process::Signal::CONT
        };
        rustix::process::kill_process(rustix::process::Pid::from_child(child), signal)
            .expect("a signal");
        // Wait until all threads have stopped. The signal takes effect only once one of them is
        // scheduled, which can take a while on a busy machine.
        let id = child.id();
        let deadline = Instant::now() + TIME_LIMIT;
        while paused && !is_stopped(id) {
            assert!(Instant::now() < deadline, "process {id} does not stop");
            sleep(Duration::from_millis(1));
        }
    }

    /// Simulates the loss of a disk by deleting the node's directory.
    pub fn wipe(&self, node: NodeRef) {
        fs::remove_dir_all(self.node_dir(node)).expect("the folder is removed");
    }

    #[track_caller]
    pub fn client(&self, node: NodeRef) -> Client {
        let port = self.port(node);
        Client::connect(port).unwrap_or_else(|e| panic!("connecting to port {port}: {e}"))
    }

    /// Returns a client that follows redirects.
    pub fn router(&self) -> Router {
        Router::new(self.data_ports())
    }

    /// Returns the ports of all data nodes.
    pub fn data_ports(&self) -> Vec<u16> {
        self.nodes
            .iter()
            .filter(|n| !n.witness)
            .map(|n| n.port)
            .collect()
    }

    #[track_caller]
    pub fn id(&self, node: NodeRef) -> String {
        self.client(node).ask("CLUSTER MYID")
    }

    #[track_caller]
    pub fn meet(&self, node: NodeRef, other: NodeRef) {
        self.client(node)
            .ok(&format!("CLUSTER MEET 127.0.0.1 {}", self.port(other)));
    }

    /// Introduces all running nodes and waits until they know each other. Every pair meets
    /// directly, because gossip would take seconds.
    pub fn meet_all(&mut self) {
        let running = self.running();
        for (n, node) in running.iter().enumerate() {
            for other in &running[n + 1..] {
                self.meet(*node, *other);
            }
        }
        self.wait_all_connected();
    }

    /// Runs `CLUSTER ADDSLOTSRANGE`, retrying while the node's shard has no leader.
    #[track_caller]
    pub fn add_slots(&mut self, node: NodeRef, first: u32, last: u32) {
        self.wait("CLUSTER ADDSLOTSRANGE to be accepted", |cluster| {
            cluster
                .client(node)
                .run(&format!("CLUSTER ADDSLOTSRANGE {first} {last}"))
                .is_ok()
        });
    }

    /// Runs `CLUSTER REPLICATE`, retrying while the primary is unknown to the node.
    #[track_caller]
    pub fn replicate(&mut self, node: NodeRef, primary: NodeRef) {
        let id = self.id(primary);
        self.wait("CLUSTER REPLICATE to be accepted", |cluster| {
            cluster
                .client(node)
                .run(&format!("CLUSTER REPLICATE {id}"))
                .is_ok()
        });
    }

    /// Runs `CLUSTER FAILOVER`, retrying while `replica` has no bus link to its primary. On a busy
    /// machine, a link is reopened after a late pong.
    #[track_caller]
    pub fn request_failover(&mut self, replica: NodeRef) {
        self.wait("CLUSTER FAILOVER to be accepted", |cluster| {
            let reply = cluster.client(replica).run("CLUSTER FAILOVER");
            let text = show(&reply);
            assert!(reply.is_ok() || text.contains("Master is down"), "{text}");
            reply.is_ok()
        });
    }

    fn running(&self) -> Vec<NodeRef> {
        self.nodes()
            .filter(|n| self.nodes[n.0].child.is_some())
            .collect()
    }

    /// Waits until all running nodes see each other as connected and healthy.
    #[track_caller]
    pub fn wait_all_connected(&mut self) {
        let running = self.running();
        self.wait("all nodes to know each other", |cluster| {
            running.iter().all(|node| {
                let nodes = text(&cluster.client(*node).run("CLUSTER NODES")).unwrap_or_default();
                let nodes = NodeLine::parse_all(&nodes);
                nodes.iter().filter(|line| line.is_healthy()).count() >= running.len()
            })
        });
    }

    /// Waits until the shard of each of `primaries` has `voters` voters.
    #[track_caller]
    pub fn wait_voters(&mut self, primaries: &[NodeRef], voters: usize) {
        self.wait(&format!("{voters} voters"), |cluster| {
            primaries.iter().all(|node| {
                let count = cluster
                    .client(*node)
                    .info("durability", "durability_voters");
                count.and_then(|v| v.parse::<usize>().ok()) == Some(voters)
            })
        });
    }

    /// Waits until every running data node reports `cluster_state:ok`.
    #[track_caller]
    pub fn wait_healthy(&mut self) {
        let running: Vec<NodeRef> = self
            .running()
            .into_iter()
            .filter(|n| !self.nodes[n.0].witness)
            .collect();
        self.wait("cluster_state:ok everywhere", |cluster| {
            running.iter().all(|node| {
                // A node that is loading replies with an error.
                words(&cluster.client(*node).run("CLUSTER INFO")).contains("cluster_state:ok")
            })
        });
    }

    /// Waits until `nodes` hold the same data.
    #[track_caller]
    pub fn wait_same_data(&mut self, nodes: &[NodeRef]) {
        self.wait("equal digests", |cluster| {
            // A node that is loading replies with an error.
            let digest = |node: &NodeRef| text(&cluster.client(*node).run("DEBUG DIGEST"));
            let digests: Vec<_> = nodes.iter().map(digest).collect();
            digests.iter().all(|it| it.is_some() && *it == digests[0])
        });
    }

    /// Waits for a node that reports being the primary of `slot`, and returns it.
    pub fn primary_of(&mut self, slot: u16) -> NodeRef {
        let mut found = None;
        self.wait(&format!("a primary of slot {slot}"), |cluster| {
            found = cluster.running().into_iter().find(|node| {
                let mut client = cluster.client(*node);
                let reply = client
                    .try_run("CLUSTER NODES")
                    .ok()
                    .and_then(|r| text(&r))
                    .unwrap_or_default();
                NodeLine::parse_all(&reply).iter().any(|line| {
                    let mut ranges = line.slots.iter();
                    line.has("myself")
                        && line.has("master")
                        && ranges.any(|&(first, last)| (first..=last).contains(&slot))
                })
            });
            found.is_some()
        });
        found.expect("found")
    }

    /// Polls until `done` returns `true`. Panics after [`TIME_LIMIT`].
    #[track_caller]
    pub fn wait(&mut self, what: &str, mut done: impl FnMut(&mut Cluster) -> bool) {
        if poll(|| done(self)) {
            return;
        }
        for node in self.nodes() {
            eprintln!(
                "--- node on port {}:\n{}",
                self.port(node),
                tail(&self.log(node))
            );
        }
        panic!(
            "waited {TIME_LIMIT:?} for {what}; the logs are in {}",
            self.dir.display()
        );
    }

    /// Waits until `nodes` have joined their durable server. Needs no password. A node forwards
    /// writes earlier than that.
    #[track_caller]
    pub fn wait_joined(&mut self, nodes: &[NodeRef]) {
        for node in nodes {
            self.wait_log(*node, "This node is a member of its durable server");
        }
    }

    /// Waits until the node's log contains `text`.
    #[track_caller]
    pub fn wait_log(&mut self, node: NodeRef, text: &str) {
        self.wait(&format!("the log line '{text}'"), |cluster| {
            cluster.log(node).contains(text)
        });
    }
}

/// Like [`Cluster::wait`], but without a cluster whose logs it could print.
#[track_caller]
pub fn wait_until(what: &str, done: impl FnMut() -> bool) {
    assert!(poll(done), "waited {TIME_LIMIT:?} for {what}");
}

/// Returns whether `done` returns `true` within [`TIME_LIMIT`].
fn poll(mut done: impl FnMut() -> bool) -> bool {
    let begin = Instant::now();
    while !done() {
        let waited = begin.elapsed();
        if waited > TIME_LIMIT {
            return false;
        }
        // Back off: most conditions are met quickly, and polling should not slow down the others.
        sleep((waited / 4).clamp(Duration::from_millis(2), Duration::from_millis(100)));
    }
    true
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes() {
            self.kill(node);
        }
        if self.keep || std::thread::panicking() {
            eprintln!("the nodes' folders are kept in {}", self.dir.display());
        } else {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// Returns the last lines of a log.
pub fn tail(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}

/// Returns a free port whose bus, TLS and Sentinel ports are also free.
pub fn free_port() -> u16 {
    ports::free_port(&[BUS, TLS, SENTINEL])
}

/// Returns `true` if all threads of a process are stopped.
fn is_stopped(id: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{id}/task")).expect("the process runs");
    threads.flatten().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        // The state follows the command name, which may itself contain parentheses.
        let state = stat.rsplit_once(") ").map(|(_, rest)| rest);
        state.is_none_or(|state| state.starts_with('T'))
    })
}
