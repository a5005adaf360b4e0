//! Tests `metrics-port` and the dashboard built on it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;

use crate::harness::cluster::TIME_LIMIT;
use crate::harness::cluster::free_port;
use crate::harness::{Cluster, NodeRef};

/// Sends a raw HTTP request and returns the response.
fn ask(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the port of the metrics");
    stream.set_read_timeout(Some(TIME_LIMIT)).expect("a limit");
    stream.write_all(request.as_bytes()).expect("room");
    let mut answer = String::new();
    // Ignore errors: the response is whatever arrived before the connection closed.
    let _ = stream.read_to_string(&mut answer);
    answer
}

/// Scrapes all samples, keyed by name and labels.
pub fn scrape(port: u16) -> BTreeMap<String, f64> {
    scrape_typed(port).0
}

/// Like `scrape`, but also returns the type of each metric.
fn scrape_typed(port: u16) -> (BTreeMap<String, f64>, BTreeMap<String, String>) {
    let answer = ask(port, "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
    assert!(
        head.contains(&format!("Content-Length: {}", body.len())),
        "{head}"
    );
    let mut samples = BTreeMap::new();
    let mut typed = BTreeMap::new();
    for line in body.lines() {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').expect("a name and a type");
            let other = typed.insert(name.to_owned(), kind.to_owned());
            assert_eq!(other, None, "two groups: {line}");
            continue;
        }
        let (name, value) = line.rsplit_once(' ').expect("a sample");
        let value = value.parse().unwrap_or_else(|_| panic!("{line}"));
        let base = name.split('{').next().expect("a name");
        let of = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|end| Some((base.strip_suffix(end)?, *end)));
        let of = of.filter(|(name, _)| typed.get(*name).is_some_and(|kind| kind == "histogram"));
        assert!(of.is_some() || typed.contains_key(base), "no type: {line}");
        assert!(
            samples.insert(name.to_owned(), value).is_none(),
            "twice: {line}"
        );
    }
    for (name, _) in typed.iter().filter(|(_, kind)| *kind == "histogram") {
        check_histogram(name, &samples);
    }
    (samples, typed)
}

/// Checks that the buckets, sum and count of each series of a histogram are consistent.
fn check_histogram(name: &str, samples: &BTreeMap<String, f64>) {
    let series = |end: &str| {
        let start = format!("{name}_{end}");
        let all = samples.iter().filter_map(move |(sample, value)| {
            let labels = sample.strip_prefix(&start)?;
            Some((labels.trim_matches(['{', '}']).to_owned(), *value))
        });
        all.collect::<Vec<_>>()
    };
    let mut buckets: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
    for (labels, upto) in series("bucket") {
        let (others, le) = labels.split_once("le=\"").expect("a bound");
        let le = le.trim_end_matches('"').parse().expect("a number");
        let others = others.trim_end_matches(',').to_owned();
        buckets.entry(others).or_default().push((le, upto));
    }
    let sums: BTreeMap<String, f64> = series("sum").into_iter().collect();
    let counts = series("count");
    assert_eq!((sums.len(), buckets.len()), (counts.len(), counts.len()));
    for (labels, count) in counts {
        let rows = buckets.get_mut(&labels).expect("buckets");
        rows.sort_by(|a, b| a.0.total_cmp(&b.0));
        assert_eq!(
            rows.last(),
            Some(&(f64::INFINITY, count)),
            "{name} {labels}"
        );
        let (mut least, mut most, mut before) = (0.0, 0.0, (0.0, 0.0));
        for (le, upto) in rows.iter().copied() {
            assert!(upto >= before.1, "{name} {labels}: fewer up to {le}");
            if upto > before.1 {
                least += (upto - before.1) * before.0;
                most += (upto - before.1) * le;
            }
            before = (le, upto);
        }
        let sum = sums[&labels];
        let fits = least <= sum * 1.001 && sum <= most * 1.001;
        assert!(fits, "{name} {labels}: {least} <= {sum} <= {most}");
    }
}

/// Returns the metrics used by the dashboard and the alert rules, except for TLS and standbys.
fn of_dashboard() -> BTreeSet<String> {
    let deploy = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/");
    let read = |name: &str| std::fs::read_to_string(format!("{deploy}{name}")).expect(name);
    let text = read("grafana.json") + &read("alerts.yaml");
    let part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    text.match_indices("holdfast_")
        .map(|(at, _)| {
            text[at..]
                .chars()
                .take_while(|c| part(*c))
                .collect::<String>()
        })
        .filter(|name| !name.starts_with("holdfast_tls_") && !name.starts_with("holdfast_standby_"))
        .collect()
}

fn durable_node() -> (Cluster, NodeRef, u16) {
    let mut cluster = Cluster::new();
    let port = free_port();
    let node = cluster.add_node(&[
        "durability quorum",
        "cluster-slot-stats-enabled yes",
        &format!("metrics-port {port}"),
    ]);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    cluster.wait("the node to serve", |c| {
        c.client(node).run("SET warm 1").is_ok()
    });
    (cluster, node, port)
}

#[test]
fn dashboard_metrics_exist_and_are_correct() {
    let (cluster, node, port) = durable_node();
    let mut client = cluster.client(node);
    client.ok("CONFIG RESETSTAT");
    for n in 0..20 {
        client.ok(&format!("SET {{a}}{n} v"));
    }
    client.ok("SET volatile 1 PX 1000000");
    client.error("LPUSH {a}1 x");
    let samples = scrape(port);
    let names: BTreeSet<&str> = samples
        .keys()
        .map(|name| name.split('{').next().expect("a name"))
        .collect();
    let wanted = of_dashboard();
    let missing: Vec<_> = wanted
        .iter()
        .filter(|n| !names.contains(n.as_str()))
        .collect();
    assert!(
        wanted.len() > 40 && missing.is_empty(),
        "missing: {missing:?}"
    );

    let at = |name: &str| *samples.get(name).unwrap_or_else(|| panic!("no {name}"));
    assert_eq!(at("holdfast_command_calls_total{command=\"set\"}"), 21.0);
    assert_eq!(at("holdfast_command_failed_total{command=\"lpush\"}"), 1.0);
    assert_eq!(at("holdfast_errors_total{error=\"WRONGTYPE\"}"), 1.0);
    assert_eq!(at("holdfast_db_keys{db=\"0\"}"), 22.0);
    assert_eq!(at("holdfast_durability_leading"), 1.0);
    assert!(at("holdfast_durability_durable") > 0.0);
    let histogram = "holdfast_command_duration_seconds";
    assert_eq!(at(&format!("{histogram}_count{{command=\"set\"}}")), 21.0);
    let buckets: Vec<f64> = samples
        .iter()
        .filter(|(name, _)| name.starts_with(&format!("{histogram}_bucket{{command=\"set\"")))
        .map(|(_, n)| *n)
        .collect();
    assert_eq!(buckets.len(), 22);
    assert_eq!(buckets.iter().copied().fold(0.0, f64::max), 21.0);
    let slot = client.ask("CLUSTER KEYSLOT {a}");
    assert_eq!(at(&format!("holdfast_slot_keys{{slot=\"{slot}\"}}")), 20.0);
    assert!(
        at(&format!(
            "holdfast_slot_received_bytes_total{{slot=\"{slot}\"}}"
        )) > 20.0 * 25.0
    );
    // Only slots that contain keys are listed.
    let listed = samples
        .keys()
        .filter(|n| n.starts_with("holdfast_slot_keys"));
    assert_eq!(listed.count(), 3);
}

/// Metrics that can decrease must not be exported as counters, because Prometheus interprets any
/// decrease of a counter as a reset.
#[test]
fn decreasing_metrics_are_not_counters() {
    let mut cluster = Cluster::new();
    let port = free_port();
    let port_of_metrics = format!("metrics-port {port}");
    let node = cluster.add_node(&["cluster-enabled no", "save \"\"", &port_of_metrics]);
    cluster.start(node);
    let mut client = cluster.client(node);
    let mut blocked = cluster.client(node);
    let mut watching = cluster.client(node);
    blocked.send(&[b"BLPOP", b"list", b"0"]).expect("sent");
    watching.ok("WATCH a b c");
    watching.ok("CLIENT TRACKING ON");
    watching.run("GET a");
    watching.run("SUBSCRIBE news");
    client.ok("SET large 1");
    client.ask("SETRANGE large 5000000 x");
    cluster.wait("the client to be blocked", |cluster| {
        cluster.client(node).info("clients", "blocked_clients") == Some("1".into())
    });
    let (before, types) = scrape_typed(port);
    client.ask("DEL large");
    drop((blocked, watching));
    cluster.wait("the clients to be gone", |cluster| {
        cluster.client(node).info("clients", "total_watched_keys") == Some("0".into())
    });
    let (after, _) = scrape_typed(port);
    let fallen = before.iter().filter(|(name, value)| {
        let kind = types.get(name.split('{').next().unwrap_or_default());
        kind.is_some_and(|kind| kind == "counter") && after.get(*name) < Some(*value)
    });
    assert_eq!(fallen.collect::<Vec<_>>(), []);

    for (kind, names) in [
        (
            "gauge",
            "total_blocking_keys total_blocking_keys_on_nokey total_watched_keys \
             total_system_memory used_memory connected_clients pubsub_channels tracking_total_keys \
             rdb_last_save_time instantaneous_ops_per_sec",
        ),
        (
            "counter",
            "total_commands_processed total_connections_received total_net_input_bytes total_forks \
             total_error_replies total_eviction_exceeded_time acl_access_denied_auth \
             acl_access_denied_cmd evicted_scripts unexpected_error_replies \
             io_threaded_reads_processed keyspace_hits used_cpu_sys used_cpu_sys_children",
        ),
    ] {
        for name in names.split_whitespace() {
            let is = types.get(&format!("holdfast_{name}"));
            assert_eq!(is.map(String::as_str), Some(kind), "{name}");
        }
    }
}

/// A histogram's count and sum both cover only the calls that were measured.
#[test]
fn histograms_fit_together_when_tracking_is_turned_off() {
    let (cluster, node, port) = durable_node();
    let mut client = cluster.client(node);
    client.ok("CONFIG SET latency-tracking no");
    for _ in 0..300 {
        client.ok("SET {a} v");
    }
    let samples = scrape(port);
    let set = |name: &str| samples[&format!("holdfast_command_{name}{{command=\"set\"}}")];
    let measured = set("duration_seconds_count");
    assert!(measured < 10.0 && set("calls_total") > 300.0);
    assert!(set("duration_seconds_sum") < set("seconds_total"));
}

#[test]
fn bad_requests_are_refused_and_idle_connections_are_harmless() {
    let (cluster, node, port) = durable_node();
    let silent: Vec<TcpStream> = (0..6)
        .map(|_| TcpStream::connect(("127.0.0.1", port)).expect("a connection"))
        .collect();
    for (request, status) in [
        ("GET /other HTTP/1.1\r\n\r\n", "404"),
        ("POST /metrics HTTP/1.1\r\n\r\n", "400"),
        ("nonsense\r\n\r\n", "400"),
        ("GET /metrics?x=1 HTTP/1.0\r\n\r\n", "200"),
    ] {
        let answer = ask(port, request);
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}: {answer}"
        );
    }
    let long = format!("GET /metrics HTTP/1.1\r\nX: {}\r\n", "x".repeat(90_000));
    assert!(ask(port, &long).starts_with("HTTP/1.1 431 "));
    drop(silent);
    assert_eq!(cluster.client(node).ask("GET warm"), "1");
}
