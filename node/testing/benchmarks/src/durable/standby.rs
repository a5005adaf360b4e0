//! A durable server and its standby, which reach each other through delaying relays.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::{ROUNDS, rates, relay, wait};
use crate::support::harness::client::encode;
use crate::support::harness::cluster::TIME_LIMIT;
use crate::support::harness::{Cluster, text};
use crate::support::load::{self, while_loaded};
use crate::support::probe::{self, Probe};
use crate::support::report::{Metric, P99, Report, millis};
use crate::support::servers::{connect, holdfast_tool, new_cluster};
use crate::support::{WARM_UP, data_sets, percentile, pipe, round_duration, scaled, setting};
use holdfast_bench::plan::Plan;

const ROUND_TRIP: Duration = Duration::from_millis(70);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);
/// How much `transfer` writes before it waits for the replies.
const PIPELINE_BYTES: u64 = 8_000_000;

/// The p99 of one round varies by more than the effect of a standby.
const LATENCY_ROUNDS: u64 = 11;

struct Site {
    cluster: Cluster,
    /// The primary's own port, which has no delay.
    port: u16,
    /// A relay to one of the data nodes.
    address: String,
}

impl Site {
    fn start() -> Site {
        Site::start_in(new_cluster())
    }

    /// Starts a site that leaves the disk and the cores to the others, as if it had its own machines.
    fn start_apart() -> Site {
        let site = Site::start_in(Cluster::in_dir(Path::new("/dev/shm")));
        for node in site.cluster.nodes() {
            let status = Command::new("chrt")
                .args(["--idle", "--all-tasks", "--pid", "0"])
                .arg(site.cluster.pid(node).to_string())
                .status();
            assert!(status.expect("chrt is installed").success());
        }
        site
    }

    /// Starts a durable server whose nodes announce relays as their client ports.
    fn start_in(mut cluster: Cluster) -> Site {
        let nodes = cluster.plan_durable_server();
        let relays = nodes.map(|node| relay::delayed(cluster.port(node), ROUND_TRIP));
        let list =
            nodes.map(|it| format!("127.0.0.1:{}@{}", relays[it.0], cluster.cluster_port(it)));
        for node in nodes {
            let bus = cluster.cluster_port(node);
            cluster.configure(node, &format!("cluster-announce-port {}", relays[node.0]));
            cluster.configure(node, &format!("cluster-announce-bus-port {bus}"));
            cluster.configure(node, &format!("durable-nodes {}", list.join(" ")));
        }
        cluster.start_all();
        cluster.wait_complete(3);
        cluster.wait_settled([nodes[0], nodes[1]], nodes[2]);
        let primary = cluster.primary();
        Site {
            port: cluster.port(primary),
            address: format!("127.0.0.1:{}", relays[0]),
            cluster,
        }
    }

    fn freeze(&self, is_frozen: bool) {
        self.cluster
            .nodes()
            .for_each(|node| self.cluster.pause(node, is_frozen));
    }
}

fn run_tool(arguments: &[&str]) {
    let mut command = Command::new(holdfast_tool());
    command.arg("standby").args(arguments).arg("--yes");
    let status = command
        .stdout(Stdio::null())
        .status()
        .expect("holdfast starts");
    assert!(status.success(), "holdfast standby {arguments:?}: {status}");
}

fn addresses(sites: &[Site; 2]) -> [&str; 2] {
    sites.each_ref().map(|it| it.address.as_str())
}

fn create([from, to]: &[&str; 2]) {
    run_tool(&["create", "--from", from, "--to", to]);
}

/// Starts a source for `standby`, and returns both.
fn start_pair(standby: Site) -> [Site; 2] {
    let sites = [Site::start(), standby];
    create(&addresses(&sites));
    catch_up(&sites);
    sites
}

/// Waits until the standby has all writes so far.
fn catch_up([source, standby]: &[Site; 2]) {
    let (mark, mut client) = (connect(source.port).ask("INCR mark"), connect(standby.port));
    wait("the standby", || {
        text(&client.run("GET mark")).filter(|it| *it == mark)
    });
}

fn write_rate() -> u64 {
    scaled(10_000)
}

fn writes(port: u16) -> Plan {
    let load = load::paced(50, 16, WARM_UP, write_rate() as f64);
    load::plan(port, &load, &load::work(&[("set", 1)], 100, 100_000))
}

fn case() -> String {
    format!("{} writes per second", write_rate())
}

pub fn lag(report: &mut Report) {
    let method = "The age of the newest write that the standby returns, at a round trip of 70 ms.";
    report.table("Standby lag", method, &["Holdfast"]);
    let ([source, standby], begin) = (start_pair(Site::start()), Instant::now());
    let stamp = |out: &mut Vec<u8>, _| {
        let now = begin.elapsed().as_micros().to_string();
        encode(out, &[b"SET", b"time", now.as_bytes()]);
    };
    let writer = Probe {
        port: source.port,
        command: &stamp,
        interval: SAMPLE_INTERVAL,
        timeout: TIME_LIMIT,
    };
    let (mut client, mut ages) = (connect(standby.port), Vec::new());
    while_loaded(&writes(source.port), || {
        probe::during(&[writer], || {
            let end = Instant::now() + round_duration() * 15;
            while Instant::now() < end {
                let sent = wait("a write", || text(&client.run("GET time"))?.parse().ok());
                ages.push(begin.elapsed() - Duration::from_micros(sent));
                sleep(SAMPLE_INTERVAL);
            }
        })
    });
    ages.sort();
    assert!(ages[0] >= ROUND_TRIP / 2, "the link bypasses the relays");
    let metrics = ["median lag", "p99 lag", "highest lag"].map(|name| Metric(name, "ms"));
    report.rows(
        &case(),
        metrics,
        &[[50.0, 99.0, 100.0].map(|it| millis(percentile(&ages, it)))],
    );
}

/// Writes `bytes` in values of `len`, which cycle through `keys`.
fn fill(port: u16, bytes: u64, len: u64, keys: u64) {
    let depth = PIPELINE_BYTES / len;
    let values = Vec::from_iter((0..depth).map(|seed| data_sets::text(seed, len as usize)));
    let writes = (0..bytes.div_ceil(len)).zip(values.iter().cycle());
    pipe::send_all(port, depth as usize, writes, |pipe, (n, value)| {
        pipe.push(&[b"SET", data_sets::key(n % keys).as_bytes(), value]);
    });
}

pub fn transfer(report: &mut Report) {
    let method = "Pipelined writes, until each site has them all, at a round trip of 70 ms. The \
        first copy counts from its first megabyte.";
    report.table("Transfer to a standby", method, &["standby", "source"]);
    let (sites, bytes) = ([Site::start(), Site::start()], scaled(500_000_000));
    let rate = |bytes, begin: Instant| bytes as f64 / 1e6 / begin.elapsed().as_secs_f64();
    let metric = Metric("throughput", "MB/s");
    fill(sites[0].port, bytes / 2, 10_000, u64::MAX);
    let (before, addresses) = (relay::bytes(), addresses(&sites));
    scope(|scope| {
        scope.spawn(|| create(&addresses));
        wait("the copy", || {
            (relay::bytes() > before + 1_000_000).then_some(())
        });
        let begin = Instant::now();
        catch_up(&sites);
        report.row("first copy", metric, &[rate(bytes / 2, begin)]);
    });
    for (case, len) in [("values of 10 kB", 10_000), ("values of 2 MB", 2_000_000)] {
        let (begin, relayed) = (Instant::now(), relay::bytes());
        fill(sites[0].port, bytes, len, PIPELINE_BYTES / len);
        let committed = rate(bytes, begin);
        catch_up(&sites);
        assert!(
            relay::bytes() - relayed >= bytes,
            "the link bypasses the relays"
        );
        report.row(case, metric, &[rate(bytes, begin), committed]);
    }
}

pub fn latency(report: &mut Report) {
    let method = "`SET` of 100 bytes at the source. The standby has its files in memory, and uses only \
        idle CPU time.";
    report.table(
        "Write latency with a standby",
        method,
        &["with a standby", "without"],
    );
    let (sites, alone) = (start_pair(Site::start_apart()), Site::start());
    for (state, is_frozen) in [("healthy", false), ("frozen", true)] {
        sites[1].freeze(is_frozen);
        let metrics = [Metric("median latency", "ms"), P99];
        report.medians(
            &format!("{state}, {}", case()),
            metrics,
            LATENCY_ROUNDS,
            |side| {
                let plan = writes([sites[0].port, alone.port][side]);
                let ((), outcome) = while_loaded(&plan, || sleep(round_duration() * 3));
                [50.0, 99.0].map(|it| outcome.tally.total().percentile(it) / 1e6)
            },
        );
    }
    sites[1].freeze(false);
}

pub fn switchover(report: &mut Report) {
    let method = "The slowest write through a proxy. The sites and the tool are 70 ms apart.";
    report.table("Switchover", method, &["Holdfast"]);
    let sites = start_pair(Site::start());
    let [first, second] = addresses(&sites).map(String::from);
    let (_proxy, port) = rates::start_proxy(&[first, "--standby".into(), second]);
    let increment = |out: &mut Vec<u8>, _| encode(out, &[b"INCR", b"count"]);
    let writer = [Probe {
        port,
        command: &increment,
        interval: SAMPLE_INTERVAL,
        timeout: TIME_LIMIT,
    }];
    let (mut pauses, mut count) = (Vec::new(), 0);
    for target in sites
        .iter()
        .rev()
        .cycle()
        .take(setting("ROUNDS", ROUNDS) as usize)
    {
        let switch = || run_tool(&["switchover", "--to", &target.address]);
        let (samples, _) = while_loaded(&writes(port), || probe::during(&writer, switch));
        assert!(
            samples.iter().all(|it| it.error.is_none()),
            "{}",
            probe::failures(&samples)
        );
        count += samples.len();
        assert_eq!(connect(target.port).ask("GET count"), count.to_string());
        pauses.push(probe::longest(&samples));
    }
    pauses.sort();
    let metrics = ["median pause", "longest pause"].map(|name| Metric(name, "ms"));
    report.rows(
        &case(),
        metrics,
        &[[50.0, 100.0].map(|it| millis(percentile(&pauses, it)))],
    );
}
