//! End-to-end tests of `holdfast bench`.

use std::collections::BTreeMap;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::harness::cluster::free_port;
use crate::harness::router::slot_of;
use crate::harness::wait_until;
use crate::harness::{Cluster, NodeRef};

fn bench(args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command
        .arg("bench")
        .args(args.split(' ').filter(|a| !a.is_empty()))
        .stdin(Stdio::null());
    command
}

fn output(args: &str) -> Output {
    bench(args).output().expect("the program runs")
}

/// Runs a benchmark, which must succeed, and returns its JSON report.
fn figures(args: &str) -> Json {
    let output = output(&format!("{args} --json -q"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "bench {args}: {errors}");
    Json::read(&String::from_utf8_lossy(&output.stdout))
}

fn lone(config: &[&str]) -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new();
    let mut lines = vec!["cluster-enabled no", "save \"\""];
    lines.extend_from_slice(config);
    let node = cluster.add_node(&lines);
    cluster.start_all();
    (cluster, node)
}

/// Returns how many times the server has executed a command.
fn calls(cluster: &Cluster, node: NodeRef, command: &str) -> u64 {
    let mut client = cluster.client(node);
    let line = client.info("commandstats", &format!("cmdstat_{command}"));
    let calls = line.and_then(|l| {
        let calls = l.strip_prefix("calls=")?.split(',').next()?;
        calls.parse().ok()
    });
    calls.unwrap_or(0)
}

/// Returns the number of clients whose last command was `GET` or `SET`.
fn senders(cluster: &Cluster, node: NodeRef) -> usize {
    let list = cluster.client(node).ask("CLIENT LIST");
    list.matches(" cmd=get ").count() + list.matches(" cmd=set ").count()
}

#[test]
fn runs_exactly_the_requested_commands() {
    let (cluster, node) = lone(&[]);
    let port = cluster.port(node);
    let value = figures(&format!(
        "-p {port} -n 5003 -c 7 --threads 3 -P 4 -r 400 --preload --mix get=3,set=1,hgetall=1 -d 10..20 --seed 5"
    ));
    assert_eq!(value.at("total.count").number(), 5003.0);
    let by_name: BTreeMap<String, f64> = value
        .at("commands")
        .list()
        .iter()
        .map(|c| (c.at("command").text(), c.at("count").number()))
        .collect();
    let (get, set, hgetall) = (by_name["GET"], by_name["SET"], by_name["HGETALL"]);
    assert_eq!(get + set + hgetall, 5003.0);
    assert!((2700.0..3300.0).contains(&get), "{get}");
    assert_eq!(calls(&cluster, node, "get") as f64, get);
    assert_eq!(calls(&cluster, node, "set") as f64, set + 400.0);
    assert_eq!(calls(&cluster, node, "hset"), 40);
    // Every key that is read was preloaded.
    assert_eq!(value.at("total.nils").number(), 0.0);
    assert_eq!(value.at("total.errors").number(), 0.0);
    assert_eq!(cluster.client(node).ask("DBSIZE"), "440");
    let length = cluster.client(node).ask("STRLEN key:000000000399");
    assert!((10..=20).contains(&length.parse::<u32>().expect("a number")));
    assert!(value.at("server_cpu_us").number() > 0.0);
}

#[test]
fn every_named_command_is_accepted() {
    let (cluster, node) = lone(&[]);
    let port = cluster.port(node);
    for more in ["", "-3 --db 3 --ttl 1000..2000"] {
        let values = figures(&format!(
            "-p {port} -t all -n 300 -c 3 -r 200 --preload {more}"
        ));
        assert_eq!(values.list().len(), 18);
        for value in values.list() {
            let errors = value.at("errors");
            assert_eq!(errors, &Json::Object(BTreeMap::new()), "{value:?}");
            assert_eq!(value.at("total.count").number(), 300.0);
        }
    }
    let mut client = cluster.client(node);
    client.ok("SELECT 3");
    let ttl: i64 = client.ask("TTL key:000000000001").parse().expect("seconds");
    assert!((500..=4000).contains(&ttl), "{ttl}");
}

#[test]
fn latency_includes_time_queued_during_a_stall() {
    let (cluster, node) = lone(&[]);
    let port = cluster.port(node);
    let mut client = cluster.client(node);
    client.ok("CLIENT PAUSE 600000 WRITE");
    let child = bench(&format!(
        "-p {port} --rate 1000 -n 1500 -c 4 --json -q INCR n"
    ))
    .stdout(Stdio::piped())
    .spawn()
    .expect("the program runs");
    wait_until("four stalled commands", || {
        client.info("clients", "blocked_clients").as_deref() == Some("4")
    });
    std::thread::sleep(Duration::from_millis(800));
    client.ok("CLIENT UNPAUSE");
    let output = child.wait_with_output().expect("it ends");
    let value = Json::read(&String::from_utf8_lossy(&output.stdout));
    // The server was stalled for 0.8 of 1.5 seconds. Measured from the scheduled send time, p90 is
    // therefore high, although only four commands were in flight during the stall.
    let p90 = value.at("total.p90_us").number();
    let sent = value.at("total.once_sent_p90_us").number();
    assert!(p90 > 200_000.0, "{p90}");
    assert!(sent < p90 / 2.0, "{sent} {p90}");
    assert!(value.at("total.once_sent_p99.99_us").number() > 500_000.0);

    // A timed run accounts for every command that was due.
    let value = figures(&format!(
        "-p {port} --rate 2000 --time 1s --warm-up 0s -c 4 -t get"
    ));
    let all: f64 = ["total.count", "unsent", "unanswered"]
        .iter()
        .map(|it| value.at(it).number())
        .sum();
    assert!((1990.0..=2001.0).contains(&all), "{value:?}");
}

#[test]
fn cluster_mode_follows_slot_moves() {
    let mut cluster = Cluster::steady();
    let (shards, _) = cluster.add_durable_shards(2);
    let port = cluster.port(shards[0][0]);
    let slot = slot_of(b"key:000000000001");
    let source = cluster.primary_of(slot);
    let target = shards.iter().map(|s| s[0]).find(|n| *n != source);
    let target = target.expect("another shard");
    let child = bench(&format!(
        "-p {port} --cluster --mix get=1,set=1,mset=1 -r 100 -c 4 -P 2 --preload --time 90s --warm-up 0s --json -q"
    ))
    .stdout(Stdio::piped())
    .spawn()
    .expect("the program runs");
    let mut client = cluster.client(source);
    cluster.wait("the load", |_| {
        client.info("commandstats", "cmdstat_get").is_some()
    });
    let redirects = client.info("errorstats", "errorstat_MOVED");
    let id = cluster.id(target);
    cluster.client(source).ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"
    ));
    cluster.wait("the slot to be on the target", |cluster| {
        cluster.primary_of(slot) == target
    });
    cluster.wait("a redirect", |_| {
        client.info("errorstats", "errorstat_MOVED") != redirects
    });
    let value = interrupt(child, &cluster, target);
    assert_eq!(value.at("total.errors").number(), 0.0, "{value:?}");
    assert_eq!(value.at("total.nils").number(), 0.0);
    // Each thread is redirected to the slot's new owner and remembers it.
    let redirected = value.at("redirected").number();
    assert!((1.0..=8.0).contains(&redirected), "{value:?}");
    cluster.wait("each key to be on one shard", |cluster| {
        let sizes = shards.iter().map(|s| cluster.client(s[0]).ask("DBSIZE"));
        let keys: u64 = sizes.map(|n| n.parse::<u64>().expect("a number")).sum();
        keys == 200
    });

    // Without `--cluster`, the error suggests that option.
    let lone = output_text(&format!("-p {port} -q -n 100 -r 100 --mix get"));
    assert!(lone.contains("use --cluster"), "{lone}");
}

/// Waits until `node` has served more of a benchmark's commands, sends SIGINT, and returns the
/// report. Asserts that its time series has these commands.
fn interrupt(child: Child, cluster: &Cluster, node: NodeRef) -> Json {
    // This pause keeps the commands apart from the points of the series before and after them.
    let pause = || std::thread::sleep(Duration::from_millis(300));
    pause();
    let (since, goal) = (Instant::now(), calls(cluster, node, "get") + 100);
    wait_until("more commands", || calls(cluster, node, "get") > goal);
    pause();
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("a signal");
    let output = child.wait_with_output().expect("it ends");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let value = Json::read(&String::from_utf8_lossy(&output.stdout));
    let series = value.at("series").list();
    let end_s = series.last().expect("a point").at("at_s").number();
    let start_s = end_s - since.elapsed().as_secs_f64();
    let mut recent = series.iter().filter(|p| p.at("at_s").number() > start_s);
    assert!(
        recent.any(|p| p.at("per_second").number() > 0.0),
        "{value:?}"
    );
    value
}

fn output_text(args: &str) -> String {
    let output = output(args);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text + &String::from_utf8_lossy(&output.stderr)
}

#[test]
fn compares_two_servers() {
    let (mut cluster, first) = lone(&[]);
    let second = cluster.add_node(&["cluster-enabled no", "save \"\""]);
    cluster.start(second);
    let (a, b) = (cluster.port(first), cluster.port(second));
    let svg = cluster.dir().join("chart.svg");
    let args = format!("-p {a} --compare 127.0.0.1:{b} --rounds 3 -n 10000 --preload -r 100 -P 4");
    let value = figures(&format!("{args} --svg {}", svg.display()));
    assert_eq!(value.at("rounds").number(), 3.0);
    let figures: BTreeMap<String, &Json> = value
        .at("figures")
        .list()
        .iter()
        .map(|f| (f.at("figure").text(), f))
        .collect();
    for name in ["per second", "p50", "p99", "p99.9", "server CPU", "GET p50"] {
        let figure = figures[name];
        let [least, median, greatest] =
            ["ratio.min", "ratio.median", "ratio.max"].map(|p| figure.at(p).number());
        assert!(
            0.0 < least && least <= median && median <= greatest,
            "{figure:?}"
        );
        assert!(figure.at("a.median").number() > 0.0);
    }
    let chart = std::fs::read_to_string(svg).expect("a chart");
    assert!(chart.starts_with("<svg") && chart.matches("<path").count() == 2);
    // Both servers were preloaded and benchmarked.
    for node in [first, second] {
        assert!(calls(&cluster, node, "get") > 100);
        assert_eq!(cluster.client(node).ask("DBSIZE"), "100");
    }
    let table = output_text(&args);
    for part in [
        "per second",
        "server CPU",
        "ratio",
        "CPU per command by thread",
    ] {
        assert!(table.contains(part), "{part}: {table}");
    }
    assert!(table.contains("round 3 of 3"), "{table}");
}

#[test]
fn a_unix_socket_and_a_closed_port() {
    let mut cluster = Cluster::new();
    let path = cluster.dir().join("s");
    let line = format!("unixsocket {}", path.display());
    let node = cluster.add_node(&["cluster-enabled no", &line]);
    cluster.start(node);
    let text = output_text(&format!("-s {} -n 500 -q PING", path.display()));
    assert!(text.contains("500 commands in"), "{text}");
    assert!(text.contains("server CPU"), "{text}");

    cluster.kill(node);
    let refused = output(&format!("-p {} -q", cluster.port(node)));
    assert_eq!(refused.status.code(), Some(1));
    let text = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(text.contains("connecting to 127.0.0.1:"), "{text}");
    assert_eq!(output("--nonsense").status.code(), Some(2));
    let help = output("--help");
    assert!(String::from_utf8_lossy(&help.stdout).contains("zrangebyscore"));
}

#[test]
fn reconnects_only_if_requested() {
    let (mut cluster, node) = lone(&[]);
    let port = cluster.port(node);
    let start = |more: &str| {
        bench(&format!(
            "-p {port} --time 90s --warm-up 0s -c 6 -P 2 -r 100 --json -q {more}"
        ))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program runs")
    };
    let (ends, comes_back) = (start(""), start("--reconnect"));

    wait_until("both runs to begin", || senders(&cluster, node) == 12);
    cluster.kill(node);
    cluster.start(node);
    let ended = ends.wait_with_output().expect("it ends");
    let text = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert!(!ended.status.success() && text.contains("closed"), "{text}");
    // Wait until all clients have reconnected and no more commands fail.
    wait_until("the clients to reconnect", || senders(&cluster, node) == 6);
    let value = interrupt(comes_back, &cluster, node);
    // Up to 12 commands were in flight at the kill, two for each of the six clients. Up to 12 more
    // fail each time the clients reconnect to the dying process's listening socket.
    let errors = value.at("total.errors").number();
    assert!((1.0..=120.0).contains(&errors), "{value:?}");
    assert!(value.at("total.max_us").number() > 10_000.0);
    // An interrupted run does not wait for commands in flight.
    assert!(value.at("unanswered").number() <= 12.0, "{value:?}");
}

#[test]
fn the_load_follows_a_failover() {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    let port = cluster.port(nodes[0]);
    let child = bench(&format!(
        "-p {port} --cluster --reconnect --time 90s --warm-up 0s -c 4 -r 100 --json -q"
    ))
    .stdout(Stdio::piped())
    .spawn()
    .expect("the program runs");
    wait_until("the load", || calls(&cluster, nodes[0], "get") > 100);
    // The load misses the election, so no redirection names the new primary.
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).expect("a signal");
    cluster.kill(nodes[0]);
    cluster.wait("the other node to be primary", |cluster| {
        let role = cluster.client(nodes[1]).info("replication", "role");
        role.as_deref() == Some("master")
    });
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).expect("a signal");
    wait_until("the load", || calls(&cluster, nodes[1], "get") > 100);

    cluster.start(nodes[0]);
    interrupt(child, &cluster, nodes[1]);
    let gets = cluster.client(nodes[0]).info("commandstats", "cmdstat_get");
    assert_eq!(gets, None, "the load still tries the old primary first");
}

#[test]
fn tls_with_values_of_any_size() {
    let mut cluster = Cluster::new();
    let [certificate, key] = ["cert.pem", "key.pem"].map(|f| cluster.dir().join(f));
    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]);
    let made = made.expect("a certificate");
    std::fs::write(&certificate, made.cert.pem()).expect("written");
    std::fs::write(&key, made.signing_key.serialize_pem()).expect("written");
    let port = free_port();
    let node = cluster.add_node(&[
        "cluster-enabled no",
        "tls-auth-clients no",
        &format!("tls-port {port}"),
        &format!("tls-cert-file {}", certificate.display()),
        &format!("tls-key-file {}", key.display()),
        &format!("tls-ca-cert-file {}", certificate.display()),
    ]);
    cluster.start(node);
    let trust = format!("-p {port} --tls --cacert {}", certificate.display());
    for (data, more) in [("64", "-P 32"), ("1..300k", "-P 3")] {
        let value = figures(&format!(
            "{trust} -n 2000 -c 5 -r 50 -d {data} {more} --preload"
        ));
        assert_eq!(value.at("total.count").number(), 2000.0);
        assert_eq!(value.at("total.errors").number(), 0.0);
        assert_eq!(value.at("total.nils").number(), 0.0);
    }
    assert!(calls(&cluster, node, "get") > 2500);

    let outsider = output_text(&format!("{trust} --sni example.org -n 1 -q PING"));
    assert!(outsider.contains("certificate"), "{outsider}");
    let anyone = output_text(&format!("-p {port} --tls --insecure -n 50 -q PING"));
    assert!(anyone.contains("50 commands in"), "{anyone}");
}

/// The subset of JSON used in reports.
#[derive(Clone, Debug, PartialEq)]
enum Json {
    Null,
    Bool(bool),
    Number(f64),
    Text(String),
    List(Vec<Json>),
    Object(BTreeMap<String, Json>),
}

impl Json {
    fn read(text: &str) -> Json {
        let mut rest = text;
        let value = Json::value(&mut rest).unwrap_or_else(|| panic!("no JSON: {text}"));
        assert_eq!(rest.trim(), "", "behind the JSON");
        value
    }

    fn take<'a>(rest: &mut &'a str, token: &str) -> Option<&'a str> {
        let after = rest.trim_start().strip_prefix(token)?;
        *rest = after;
        Some(after)
    }

    fn value(rest: &mut &str) -> Option<Json> {
        if Json::take(rest, "{").is_some() {
            let mut pairs = BTreeMap::new();
            while Json::take(rest, "}").is_none() {
                if !pairs.is_empty() {
                    Json::take(rest, ",")?;
                }
                let name = Json::string(rest)?;
                Json::take(rest, ":")?;
                pairs.insert(name, Json::value(rest)?);
            }
            return Some(Json::Object(pairs));
        }
        if Json::take(rest, "[").is_some() {
            let mut all = Vec::new();
            while Json::take(rest, "]").is_none() {
                if !all.is_empty() {
                    Json::take(rest, ",")?;
                }
                all.push(Json::value(rest)?);
            }
            return Some(Json::List(all));
        }
        for (token, value) in [
            ("null", Json::Null),
            ("true", Json::Bool(true)),
            ("false", Json::Bool(false)),
        ] {
            if Json::take(rest, token).is_some() {
                return Some(value);
            }
        }
        if rest.trim_start().starts_with('"') {
            return Json::string(rest).map(Json::Text);
        }
        let text = rest.trim_start();
        let end = text.find(|c: char| !"+-.eE".contains(c) && !c.is_ascii_digit());
        let (number, after) = text.split_at(end.unwrap_or(text.len()));
        *rest = after;
        number.parse().ok().map(Json::Number)
    }

    fn string(rest: &mut &str) -> Option<String> {
        let inner = Json::take(rest, "\"")?;
        let mut out = String::new();
        let mut chars = inner.char_indices();
        while let Some((at, c)) = chars.next() {
            match c {
                '"' => {
                    *rest = &inner[at + 1..];
                    return Some(out);
                }
                '\\' => out.push(chars.next()?.1),
                c => out.push(c),
            }
        }
        None
    }

    /// Looks up a dot-separated path. A key may itself contain a dot.
    fn at(&self, path: &str) -> &Json {
        let Json::Object(pairs) = self else {
            panic!("{path}: {self:?}")
        };
        if let Some(value) = pairs.get(path) {
            return value;
        }
        let (name, rest) = path.split_once('.').unwrap_or_else(|| panic!("no {path}"));
        pairs
            .get(name)
            .unwrap_or_else(|| panic!("no {name}"))
            .at(rest)
    }

    fn number(&self) -> f64 {
        match self {
            Json::Number(value) => *value,
            other => panic!("{other:?} is no number"),
        }
    }

    fn text(&self) -> String {
        match self {
            Json::Text(value) => value.clone(),
            other => panic!("{other:?} is no text"),
        }
    }

    fn list(&self) -> &[Json] {
        match self {
            Json::List(all) => all,
            other => panic!("{other:?} is no list"),
        }
    }
}
