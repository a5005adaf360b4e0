//! Write latency and failover time of Holdfast and etcd, with delays between the nodes.

use std::io;
use std::sync::mpsc::channel;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use super::etcd::Etcd;
use super::{relay, wait};
use crate::support::harness::cluster::TIME_LIMIT;
use crate::support::harness::{Client, Cluster, NodeRef, text};
use crate::support::report::{Metric, Report, millis};
use crate::support::servers::new_cluster;
use crate::support::{ms, percentile, round_duration, setting};

pub const VALUE: [u8; 100] = [b'x'; 100];
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between the starts of writes during a failover.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Duration of the writes before a kill. A restarted node may vote again by then.
const LOAD_BEFORE_KILL: Duration = Duration::from_millis(700);

/// Three running nodes, of which at least the first two hold data.
pub trait Store {
    type Writer: Writer;

    /// Waits until all nodes take part, and returns the leader.
    fn settle(&mut self) -> usize;
    fn port(&self, node: usize) -> u16;
    fn kill(&mut self, node: usize);
    fn start(&mut self, node: usize);
}

/// A client connection.
pub trait Writer: Sized + Send + 'static {
    fn connect(port: u16) -> io::Result<Self>;
    /// Writes [`VALUE`], and waits for the acknowledgement.
    fn put(&mut self) -> io::Result<()>;
}

pub fn run(report: &mut Report) {
    let method = "The nodes reach each other through relays. One client writes to the leader.";
    let columns = ["Holdfast", "etcd", "etcd, 450 ms timeout"];
    report.table("Delayed links", method, &columns);
    let metrics = [
        "median write",
        "p99 write",
        "median failover",
        "longest failover",
    ];
    let measured = [0, 1, 10].map(Duration::from_millis).map(|round_trip| {
        let figures = [
            measure(holdfast(round_trip)),
            measure(Etcd::new(round_trip, 1000)),
            measure(Etcd::new(round_trip, 450)),
        ];
        let case = format!("{} ms round trip", round_trip.as_millis());
        let metrics = metrics.map(|name| Metric(name, "ms"));
        report.rows(&case, metrics, &figures.map(|times| times.map(millis)));
        ms(relay::measure(round_trip).expect("an echo"))
    });
    println!("\nMeasured round trips: {}.", measured.join(", "));
}

fn measure<S: Store>(mut store: S) -> [Duration; 4] {
    let leader = store.settle();
    let mut writer = S::Writer::connect(store.port(leader)).expect("the leader listens");
    let (mut writes, end) = (Vec::new(), Instant::now() + round_duration() * 2);
    while Instant::now() < end {
        let begin = Instant::now();
        writer.put().expect("the leader accepts writes");
        writes.push(begin.elapsed());
    }
    let kills = 0..setting("KILLS", 3);
    let mut gaps: Vec<Duration> = kills.map(|_| fail_over(&mut store)).collect();
    writes.sort();
    gaps.sort();
    [
        (&writes, 50.0),
        (&writes, 99.0),
        (&gaps, 50.0),
        (&gaps, 100.0),
    ]
    .map(|(times, percent)| percentile(times, percent))
}

/// Kills the leader under load, and returns the time until another node acknowledges a write.
fn fail_over<S: Store>(store: &mut S) -> Duration {
    let leader = store.settle();
    let mut writer = S::Writer::connect(store.port(leader)).expect("the leader listens");
    let load = spawn(move || while writer.put().is_ok() {});
    sleep(LOAD_BEFORE_KILL);
    assert!(!load.is_finished(), "a write failed before the kill");
    let killed = Instant::now();
    store.kill(leader);
    let survivor = store.port(usize::from(leader == 0));
    let (acknowledge, acknowledged) = channel();
    // A write that is forwarded to the dead leader may hang, so none waits for an earlier one.
    let resumed = loop {
        let acknowledge = acknowledge.clone();
        spawn(move || {
            S::Writer::connect(survivor).ok()?.put().ok()?;
            acknowledge.send(Instant::now()).ok()
        });
        if let Ok(at) = acknowledged.recv_timeout(PROBE_INTERVAL) {
            break at;
        }
        assert!(killed.elapsed() < TIME_LIMIT, "no failover");
    };
    store.start(leader);
    resumed - killed
}

/// Starts a durable server whose nodes reach each other only through relays.
pub fn holdfast(round_trip: Duration) -> Cluster {
    let mut cluster = new_cluster();
    plan_holdfast(&mut cluster, round_trip);
    cluster.start_all();
    cluster
}

/// Adds the nodes of [`holdfast`] without starting them.
pub fn plan_holdfast(cluster: &mut Cluster, round_trip: Duration) {
    let nodes = cluster.plan_durable_server();
    let addresses = nodes.map(|node| {
        let relay = relay::delayed(cluster.cluster_port(node), round_trip);
        cluster.configure(node, &format!("cluster-announce-bus-port {relay}"));
        format!("127.0.0.1:{}@{relay}", cluster.port(node))
    });
    for node in nodes {
        cluster.configure(
            node,
            &format!("cluster-port {}", cluster.cluster_port(node)),
        );
        cluster.configure(node, &format!("durable-nodes {}", addresses.join(" ")));
    }
}

impl Store for Cluster {
    type Writer = Client;

    fn settle(&mut self) -> usize {
        self.wait_complete(3);
        wait("a voter to spare", || {
            let primary = self.primary();
            let spare = self
                .client(primary)
                .info("durability", "durability_voters_to_spare")?;
            (spare == "1").then_some(primary.0)
        })
    }

    fn port(&self, node: usize) -> u16 {
        Cluster::port(self, NodeRef(node))
    }

    fn kill(&mut self, node: usize) {
        Cluster::kill(self, NodeRef(node));
    }

    fn start(&mut self, node: usize) {
        Cluster::start(self, NodeRef(node));
    }
}

impl Writer for Client {
    fn connect(port: u16) -> io::Result<Client> {
        Client::connect_within(port, WRITE_TIMEOUT)
    }

    fn put(&mut self) -> io::Result<()> {
        let reply = self.try_call(&[b"SET", b"key", &VALUE])?;
        match text(&reply).as_deref() {
            Some("OK") => Ok(()),
            _ => Err(io::Error::other(format!("{reply:?}"))),
        }
    }
}
