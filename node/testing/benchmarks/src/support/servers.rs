//! The programs that are compared, and common ways to deploy them.

use std::path::{Path, PathBuf};

use holdfast_resp::reply::Reply;

use super::harness::client::words;
use super::harness::cluster::{TIME_LIMIT, server_program};
use super::harness::{Client, Cluster, NodeRef};
use super::{output_dir, until};

pub use holdfast_testkit::tools::valkey_server;

/// Directives of a standalone server without persistence.
pub const STANDALONE: [&str; 3] = ["cluster-enabled no", "save \"\"", "appendonly no"];
/// The names of the [`programs`].
pub const NAMES: [&str; 2] = ["Holdfast", "Valkey"];

pub fn programs() -> [PathBuf; 2] {
    [server_program(), valkey_server()]
}

/// Returns the path in an environment variable.
pub fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from)
}

/// Returns the server that is measured in the parts that accept `HOLDFAST_SERVER`.
pub fn holdfast_server() -> PathBuf {
    path_in("HOLDFAST_SERVER").unwrap_or_else(server_program)
}

/// Returns the program with the `holdfast` commands.
pub fn holdfast_tool() -> PathBuf {
    server_program().with_file_name("holdfast")
}

pub fn redis_server() -> PathBuf {
    path_in("HOLDFAST_REDIS").unwrap_or_else(|| "redis-server".into())
}

pub fn redis_stack() -> PathBuf {
    path_in("HOLDFAST_REDIS_STACK").unwrap_or_else(|| "/opt/redis-stack".into())
}

pub fn kvrocks() -> PathBuf {
    path_in("HOLDFAST_KVROCKS").unwrap_or_else(|| "kvrocks".into())
}

pub fn etcd() -> PathBuf {
    path_in("HOLDFAST_ETCD").unwrap_or_else(|| "etcd".into())
}

/// Returns an empty cluster with default timeouts, whose files are in the output directory.
pub fn new_cluster() -> Cluster {
    Cluster::in_dir(&output_dir())
}

/// Configures one standalone node of each program, without starting them. `config` adds or
/// overrides directives.
pub fn standalone<const N: usize>(
    programs: [PathBuf; N],
    config: &[&str],
) -> (Cluster, [NodeRef; N]) {
    let (mut cluster, config) = (new_cluster(), [&STANDALONE, config].concat());
    let nodes = programs.map(|program| cluster.add_program(program, &config, false));
    (cluster, nodes)
}

/// Starts the two data nodes and the witness of a durable server, in that order, without waiting for
/// an election. `config` adds directives.
pub fn start_durable(program: &Path, config: &[&str]) -> (Cluster, [NodeRef; 3]) {
    let mut cluster = new_cluster();
    let nodes = ["witness no", "witness no", "witness yes"].map(|role| {
        let config = [&["cluster-enabled no", "durability quorum", role], config].concat();
        cluster.add_program(program.into(), &config, role == "witness yes")
    });
    let addresses = nodes.map(|node| format!("127.0.0.1:{}", cluster.port(node)));
    for node in nodes {
        cluster.configure(node, &format!("durable-nodes {}", addresses.join(" ")));
    }
    cluster.start_all();
    (cluster, nodes)
}

pub fn pids(cluster: &Cluster) -> Vec<u32> {
    cluster.nodes().map(|node| cluster.pid(node)).collect()
}

/// Connects with a time limit that allows for slow commands.
pub fn connect(port: u16) -> Client {
    Client::connect_within(port, TIME_LIMIT * 2).expect("a connection")
}

/// Returns whether a field of `INFO` has the given value.
pub fn reports(client: &mut Client, section: &str, field: &str, value: &str) -> bool {
    client.info(section, field).as_deref() == Some(value)
}

/// Waits for a snapshot of all that a durable node has applied.
pub fn take_snapshot(client: &mut Client) {
    let index = client.info("durability", "durability_log_applied");
    let request = format!("HOLDFAST LOG SNAPSHOT SINCE {}", index.expect("a log"));
    until(|| match client.run(&request) {
        error @ Reply::Error(_) => {
            let error = words(&error);
            assert!(error.starts_with("TRYAGAIN"), "{request}: {error}");
            false
        }
        _ => true,
    });
}

/// Waits until the replica has finished synchronizing and its link to the primary is up.
pub fn wait_linked(replica: u16) {
    let mut client = connect(replica);
    until(|| reports(&mut client, "replication", "master_link_status", "up"));
}

/// Returns whether no rewrite of the append-only file is scheduled or running.
pub fn is_rewritten(client: &mut Client) -> bool {
    let mut is_over = |field| reports(client, "persistence", field, "0");
    is_over("aof_rewrite_scheduled") && is_over("aof_rewrite_in_progress")
}

/// Waits until a new replica receives and logs writes, which follows its first periodic
/// acknowledgement and a rewrite of its append-only file.
pub fn wait_streaming(ports: [u16; 2]) {
    let [mut primary, mut replica] = ports.map(connect);
    primary.ok("SET key:0 0");
    assert_eq!(primary.ask("WAIT 1 0"), "1");
    until(|| is_rewritten(&mut replica));
}

/// Two standalone servers: a primary and its replica.
pub struct Pair {
    pub cluster: Cluster,
    pub nodes: [NodeRef; 2],
}

impl Pair {
    /// Starts the servers without setting up replication.
    pub fn start(program: PathBuf, config: &[&str]) -> Pair {
        let config = [config, &["repl-diskless-sync-delay 0"]].concat();
        let (mut cluster, nodes) = standalone([program.clone(), program], &config);
        cluster.start_all();
        Pair { cluster, nodes }
    }

    pub fn ports(&self) -> [u16; 2] {
        self.nodes.map(|node| self.cluster.port(node))
    }

    /// Makes the second server a replica of the first and waits until the link is up.
    pub fn link(&self) {
        let [primary, replica] = self.ports();
        connect(replica).ok(&format!("REPLICAOF 127.0.0.1 {primary}"));
        wait_linked(replica);
    }
}
