//! Starts a node in each mode and records its `INFO` fields and metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::harness::Cluster;
use crate::harness::client::words;
use crate::harness::cluster::free_port;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    PlainPrimary,
    PlainReplica,
    DurablePrimary,
    DurableReplica,
    Witness,
    PlainCluster,
    DurableCluster,
}

impl Mode {
    /// The `INFO` lines that identify a healthy node in this mode.
    fn markers(self) -> &'static [&'static str] {
        match self {
            Mode::PlainPrimary => &["role:master"],
            Mode::PlainReplica => &["master_link_status:up"],
            Mode::DurablePrimary => &["durability_role:leader", "durability_lease:valid"],
            Mode::DurableReplica => &["durability_role:follower", "master_link_status:up"],
            Mode::Witness => &["durability_witness_shards:1"],
            Mode::PlainCluster => &["cluster_state:ok"],
            Mode::DurableCluster => &["cluster_state:ok", "durability_lease:valid"],
        }
    }
}

/// What one node reports.
pub struct Sample {
    /// The `INFO` fields, as pairs of section title and name.
    pub fields: BTreeSet<(String, String)>,
    /// The response body of `/metrics`.
    pub metrics: String,
}

pub type Samples = BTreeMap<Mode, Sample>;

fn fields(info: &str) -> BTreeSet<(String, String)> {
    let mut section = "";
    let mut fields = BTreeSet::new();
    for line in info.lines() {
        if let Some(title) = line.strip_prefix("# ") {
            section = title;
        } else if let Some((name, _)) = line.split_once(':') {
            fields.insert((section.to_owned(), name.to_owned()));
        }
    }
    fields
}

/// Returns the raw text, because the page needs the `# TYPE` lines.
fn scrape(port: u16) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connect to metrics-port");
    let timeout = Some(Duration::from_secs(20));
    stream.set_read_timeout(timeout).expect("set the timeout");
    let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).expect("send the request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP header");
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    body.to_owned()
}

pub fn sample_all_modes() -> Samples {
    let mut cluster = Cluster::new();
    let plain = ["cluster-enabled no", "appendonly yes"];
    let primary = cluster.add_node(&plain);
    let replica = cluster.add_node(&plain);
    cluster.configure(primary, "repl-diskless-sync-delay 0");
    let replicaof = format!("replicaof 127.0.0.1 {}", cluster.port(primary));
    cluster.configure(replica, &replicaof);
    let plain_cluster = cluster.add_node(&["appendonly yes", "cluster-slot-stats-enabled yes"]);
    let durable_cluster = cluster.add_node(&["durability quorum"]);
    let mut server = Cluster::new();
    let [first, second, witness] = server.plan_durable_server();
    for nodes in [&mut cluster, &mut server] {
        for node in nodes.nodes() {
            nodes.configure(node, &format!("metrics-port {}", free_port()));
        }
        nodes.start_all();
    }
    server.wait_complete(3);
    for node in [plain_cluster, durable_cluster] {
        cluster.add_slots(node, 0, 16383);
    }
    // Some fields and metrics exist only after a write, an error or the creation of an index.
    for node in [primary, plain_cluster, durable_cluster] {
        cluster.wait("a successful write", |cluster| {
            cluster.client(node).run("SET key value EX 1000").is_ok()
        });
        cluster.client(node).error("GET");
    }
    cluster.client(primary).ok("FT.CREATE i SCHEMA title TEXT");

    let mut samples = Samples::new();
    for (mode, candidates) in [
        (Mode::PlainPrimary, &[primary][..]),
        (Mode::PlainReplica, &[replica]),
        (Mode::PlainCluster, &[plain_cluster]),
        (Mode::DurableCluster, &[durable_cluster]),
        (Mode::DurablePrimary, &[first, second]),
        (Mode::DurableReplica, &[first, second]),
        (Mode::Witness, &[witness]),
    ] {
        let nodes = match mode {
            Mode::DurablePrimary | Mode::DurableReplica | Mode::Witness => &mut server,
            _ => &mut cluster,
        };
        // The mode is read from the same reply as the fields, so an election cannot mix two modes.
        nodes.wait(&format!("a ready node in mode {mode:?}"), |nodes| {
            candidates.iter().any(|&node| {
                let mut client = nodes.client(node);
                let info = client.ask("INFO everything debug");
                let has = |marker: &&str| info.lines().any(|line| line == *marker);
                if !has(&"durability_ready:1") || !mode.markers().iter().all(has) {
                    return false;
                }
                let port = words(&client.run("CONFIG GET metrics-port"));
                let port = port.rsplit(' ').next().and_then(|port| port.parse().ok());
                let sample = Sample {
                    fields: fields(&info),
                    metrics: scrape(port.expect("a port number")),
                };
                samples.insert(mode, sample);
                true
            })
        });
    }
    samples
}
