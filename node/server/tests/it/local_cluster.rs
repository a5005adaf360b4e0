//! End-to-end tests of `holdfast local-cluster`.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::client::Reply;
use crate::harness::cluster::{free_port, server_program};
use crate::harness::{Client, Cluster, Router};
use crate::tools;

const TIME_LIMIT: Duration = Duration::from_secs(90);

/// A node as listed in the JSON output.
#[derive(Debug)]
struct Node {
    id: String,
    role: String,
    port: u16,
    pid: u32,
}

struct Running {
    child: Child,
    dir: std::path::PathBuf,
    nodes: Vec<Node>,
}

/// Reserves seven consecutive ports, with their status, bus and Sentinel ports, and returns the
/// first.
fn base_port() -> u16 {
    loop {
        let ports: Vec<u16> = (0..7)
            .map(|_| holdfast_testkit::ports::free_port(&[3000, 10_000, 20_000]))
            .collect();
        if ports.windows(2).all(|pair| pair[1] == pair[0] + 1) {
            return ports[0];
        }
    }
}

fn start(dir: &Path, port: u16, more: &[&str]) -> Running {
    start_program(env!("CARGO_BIN_EXE_holdfast").as_ref(), dir, port, more)
}

fn start_program(program: &Path, dir: &Path, port: u16, more: &[&str]) -> Running {
    let out = dir.with_extension("out");
    let err = dir.with_extension("err");
    let mut child = Command::new(program)
        .args([
            "local-cluster",
            "--json",
            "--port",
            &port.to_string(),
            "--dir",
        ])
        .arg(dir)
        .args(more)
        .stdin(Stdio::null())
        .stdout(File::create(&out).expect("a file"))
        .stderr(File::create(&err).expect("a file"))
        .spawn()
        .expect("started");
    let deadline = Instant::now() + TIME_LIMIT;
    loop {
        let line = std::fs::read_to_string(&out).unwrap_or_default();
        if line.ends_with('\n') {
            assert_eq!(line.lines().count(), 1, "{line}");
            return Running {
                child,
                dir: dir.to_owned(),
                nodes: parse(line.trim()),
            };
        }
        let said = std::fs::read_to_string(&err).unwrap_or_default();
        if let Some(status) = child.try_wait().expect("waitpid") {
            panic!("ended with {status}:\n{said}");
        }
        if Instant::now() > deadline {
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            panic!("not ready:\n{said}");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A `local-server` run by the server binary in an otherwise empty directory.
struct LocalServer {
    child: Child,
    directory: std::path::PathBuf,
    /// The JSON line that it printed.
    line: String,
}

impl LocalServer {
    fn start(directory: &Path, port: &str) -> LocalServer {
        LocalServer::start_with_password(directory, port, "")
    }

    fn start_with_password(directory: &Path, port: &str, password: &str) -> LocalServer {
        let [out, err] = ["out", "err"].map(|name| directory.with_extension(name));
        let mut command = Command::new(server_program());
        command.args(["local-server", "--json", "--port", port]);
        command.env("HOLDFAST_PASSWORD", password);
        command.current_dir(directory).stdin(Stdio::null());
        command.stdout(File::create(&out).expect("a file"));
        command.stderr(File::create(&err).expect("a file"));
        let mut server = LocalServer {
            child: command.spawn().expect("started"),
            directory: directory.to_owned(),
            line: String::new(),
        };
        server.wait("it is not ready", || {
            std::fs::read_to_string(&out).is_ok_and(|line| line.ends_with('\n'))
        });
        server.line = std::fs::read_to_string(&out).expect("a line");
        server
    }

    fn wait(&mut self, what: &str, mut is_done: impl FnMut() -> bool) {
        let deadline = Instant::now() + TIME_LIMIT;
        while !is_done() {
            let ended = self.child.try_wait().expect("waitpid");
            let said = std::fs::read_to_string(self.directory.with_extension("err"));
            let is_healthy = ended.is_none() && Instant::now() < deadline;
            assert!(is_healthy, "{what}:\n{}", said.unwrap_or_default());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn primary(&self) -> u16 {
        let address = field(&self.line, "address");
        let port = address.rsplit(':').next();
        port.and_then(|port| port.parse().ok()).expect(&self.line)
    }

    fn interrupt(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("it runs");
        assert!(self.child.wait().expect("waitpid").success());
    }
}

impl Drop for LocalServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the value of the first JSON field called `name`.
fn field(line: &str, name: &str) -> String {
    let value = line.split_once(&format!("\"{name}\":")).expect(name).1;
    let end = value.find([',', '}']).expect("an end");
    value[..end].trim_matches('"').to_owned()
}

/// A standalone durable server survives the loss of its primary, including the primary's disk. The
/// same command restarts it, although a directory named `local-server` now exists.
#[test]
fn local_server_survives_primary_loss_and_restarts() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let directory = parent.path().join("folder");
    std::fs::create_dir(&directory).expect("made");
    let port = base_port().to_string();
    let mut server = LocalServer::start(&directory, &port);
    let primary = server.primary();
    let mut client = Client::connect(primary).expect("it answers");
    client.ok("SELECT 7");
    client.ok("MSET a 1 b 2");

    let said = std::fs::read_to_string(directory.with_extension("err")).expect("its output");
    let page = said
        .split_once("status   http://127.0.0.1:")
        .expect(&said)
        .1;
    let page = page.split('/').next().and_then(|port| port.parse().ok());
    let page = crate::health::http(page.expect(&said), "GET", "/");
    assert!(page.starts_with("200 <!doctype html>"), "{page}");

    let node = server.line.split_once("\"role\":\"primary\"");
    let node = node.expect("a primary").1;
    assert_eq!(field(node, "port"), primary.to_string());
    let pid = field(node, "pid").parse().ok();
    let pid = pid.and_then(Pid::from_raw).expect("a process");
    kill_process(pid, Signal::KILL).expect("it runs");
    let lost = format!("local-server/node-{primary}");
    std::fs::remove_dir_all(directory.join(lost)).expect("its folder");
    // The node restarts empty and gets all data from the other one.
    server.wait("the lost node is not back", || {
        let Ok(mut client) = Client::connect(primary) else {
            return false;
        };
        let role = client.info("replication", "role");
        let keys = client.info("keyspace", "db7");
        role.as_deref() == Some("slave") && keys.is_some_and(|keys| keys.starts_with("keys=2,"))
    });
    server.interrupt();

    let again = LocalServer::start(&directory, &port);
    let mut client = Client::connect(again.primary()).expect("it answers");
    client.ok("SELECT 7");
    assert_eq!(client.ask("GET b"), "2");
    again.interrupt();
}

#[test]
fn local_server_restarts_after_a_command_has_set_a_password() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let directory = parent.path().join("server");
    std::fs::create_dir(&directory).expect("made");
    let port = base_port().to_string();
    let output = || std::fs::read_to_string(directory.with_extension("err")).expect("its output");
    let mut server = LocalServer::start_with_password(&directory, &port, "secret");
    let mut client = Client::connect(server.primary()).expect("it answers");
    client.ok("CONFIG SET requirepass secret");
    let first: u16 = port.parse().expect("a port");
    server.wait("a node lacks the password", || {
        let is_refusal = |reply| matches!(reply, Reply::Error(text) if text.starts_with(b"NOAUTH"));
        let needs_login = |mut client: Client| is_refusal(client.run("PING"));
        (first..first + 3).all(|port| Client::connect(port).is_ok_and(needs_login))
    });
    server.interrupt();

    LocalServer::start_with_password(&directory, &port, "wrong").interrupt();
    let said = output();
    assert!(said.contains("refuse this program's login"), "{said}");
    assert!(said.contains(&format!("data {port}")), "{said}");
    LocalServer::start_with_password(&directory, &port, "secret").interrupt();
    assert!(output().contains("s  ready"), "{}", output());
}

/// `local-server` must report each new primary and restart killed nodes without backoff. The test
/// parses its JSON line, which is a single list of flat objects without escapes.
#[test]
fn a_local_server_names_each_new_primary_and_restarts_killed_nodes_without_backoff() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let dir = parent.path().join("server");
    std::fs::create_dir(&dir).expect("made");
    let mut server = LocalServer::start(&dir, &base_port().to_string());
    let output = || std::fs::read_to_string(dir.with_extension("err")).expect("its output");
    // The last word before and the first word after the last occurrence of `text`.
    let around = |text: &str| {
        let output = output();
        let (before, after) = output.rsplit_once(text).expect(text);
        [before.rsplit(' ').next(), after.split(' ').next()]
            .map(|it| it.expect("a word").to_owned())
    };
    const NEW_PRIMARY: &str = " is now the primary; kill -9 ";
    for round in 1..=3 {
        let [_, pid] = around(" kill -9 ");
        let pid = pid.parse().ok().and_then(Pid::from_raw).expect("a process");
        let reported = output().matches(NEW_PRIMARY).count();
        kill_process(pid, Signal::KILL).expect("it runs");
        server.wait("no new primary and restart", || {
            output().matches(NEW_PRIMARY).count() > reported
                && output().matches("was started again").count() == round
        });
        assert_eq!(
            output().matches("restarting it in 3 s").count(),
            round,
            "{}",
            output()
        );
        let [port, _] = around(NEW_PRIMARY);
        let mut client = Client::connect(port.parse().expect("a port")).expect("it answers");
        assert_eq!(
            client.info("replication", "role").as_deref(),
            Some("master")
        );
        server.wait("the killed node does not catch up", || {
            client
                .info("durability", "durability_voters_to_spare")
                .as_deref()
                == Some("1")
        });
    }

    // A planned failover ends no process.
    let [old, _] = around(NEW_PRIMARY);
    let mut client = Client::connect(old.parse().expect("a port")).expect("it answers");
    client.ok("FAILOVER");
    server.wait("the planned failover is not reported", || {
        around(NEW_PRIMARY)[0] != old
    });
    server.interrupt();
}

fn parse(line: &str) -> Vec<Node> {
    let list = line
        .strip_prefix("{\"nodes\":[{")
        .and_then(|l| l.strip_suffix("}]}"))
        .expect("the outer form");
    list.split("},{")
        .map(|object| {
            let get = |name: &str| {
                let (key, value) = object
                    .split(',')
                    .filter_map(|pair| pair.split_once(':'))
                    .find(|(key, _)| key.trim_matches('"') == name)
                    .unwrap_or_else(|| panic!("no {name} in {object}"));
                assert!(key.starts_with('"'));
                value.trim_matches('"').to_owned()
            };
            assert!(!get("shard").is_empty());
            Node {
                id: get("id"),
                role: get("role"),
                port: get("port").parse().expect("a port"),
                pid: get("pid").parse().expect("a process id"),
            }
        })
        .collect()
}

impl Running {
    fn router(&self) -> Router {
        Router::new(
            self.nodes
                .iter()
                .filter(|n| n.role != "witness")
                .map(|n| n.port)
                .collect(),
        )
    }

    fn interrupt(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("SIGINT");
        let deadline = Instant::now() + TIME_LIMIT;
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("waitpid") {
                break status;
            }
            assert!(Instant::now() < deadline, "does not stop");
            std::thread::sleep(Duration::from_millis(20));
        };
        let said = std::fs::read_to_string(self.dir.with_extension("err")).unwrap_or_default();
        assert!(status.success(), "{status}:\n{said}");
        assert!(said.contains("all nodes have stopped"), "{said}");
        self.assert_no_process_left();
    }

    fn assert_no_process_left(&self) {
        let deadline = Instant::now() + TIME_LIMIT;
        for node in &self.nodes {
            while Client::connect_within(node.port, Duration::from_secs(1)).is_ok() {
                assert!(
                    Instant::now() < deadline,
                    "port {} still answers",
                    node.port
                );
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn forms_survives_a_kill_stops_and_comes_back() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("a cluster");
    let port = base_port();
    let running = start(&dir, port, &[]);
    let roles: Vec<&str> = running.nodes.iter().map(|n| n.role.as_str()).collect();
    assert_eq!(
        roles.iter().filter(|r| **r == "primary").count(),
        3,
        "{roles:?}"
    );
    assert_eq!(
        roles.iter().filter(|r| **r == "replica").count(),
        3,
        "{roles:?}"
    );
    assert_eq!(
        roles.iter().filter(|r| **r == "witness").count(),
        1,
        "{roles:?}"
    );
    assert!(running.nodes.iter().all(|n| n.id.len() == 40));

    let mut router = running.router();
    for n in 0..100 {
        router.run(&format!("SET key:{n} {n}"));
    }
    // Kill one process. The cluster keeps working and the process is restarted.
    let victim = running
        .nodes
        .iter()
        .find(|n| n.role == "primary")
        .expect("a primary");
    let pid = Pid::from_raw(victim.pid as i32).expect("a process id");
    kill_process(pid, Signal::KILL).expect("SIGKILL");
    for n in 0..100 {
        router.run(&format!("SET key:{n} again-{n}"));
    }
    let deadline = Instant::now() + TIME_LIMIT;
    while Client::connect_within(victim.port, Duration::from_secs(1)).is_err() {
        assert!(Instant::now() < deadline, "it was not started again");
        std::thread::sleep(Duration::from_millis(50));
    }
    running.interrupt();

    let again = start(&dir, port, &[]);
    let mut router = again.router();
    for n in 0..100 {
        let reply = router.run(&format!("GET key:{n}"));
        assert_eq!(reply.as_bytes(), Some(format!("again-{n}").as_bytes()));
    }
    again.interrupt();
}

/// A local cluster must start even if a node's directory is lost, because an operator can replace
/// that node only while the others are running.
#[test]
fn cluster_restarts_with_a_lost_node_directory() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("cluster");
    let port = base_port();
    let running = start(&dir, port, &["--shards", "1"]);
    running.router().run("SET k v");
    let replica = running.nodes.iter().find(|n| n.role == "replica");
    let lost = replica.expect("a replica").port;
    running.interrupt();
    std::fs::remove_dir_all(dir.join(format!("node-{lost}"))).expect("removed");

    let again = start(&dir, port, &[]);
    let said = std::fs::read_to_string(dir.with_extension("err")).unwrap_or_default();
    // The recreated node is empty and not part of the cluster.
    assert!(said.contains("s  ready"), "{said}");
    let others = again.nodes.iter().filter(|n| n.role != "witness");
    let others = others.map(|n| n.port).filter(|port| *port != lost);
    let reply = Router::new(others.collect()).run("GET k");
    assert_eq!(reply.as_bytes(), Some(&b"v"[..]));
    again.interrupt();
}

#[test]
fn a_cluster_comes_back_with_a_shard_that_was_added_by_hand() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("cluster");
    let port = base_port();
    let one_node = ["--shards", "1", "--replicas", "0", "--witnesses", "0"];
    let running = start(&dir, port, &one_node);
    let mut by_hand = Cluster::new();
    let added = by_hand.add_node(&["durability quorum"]);
    by_hand.start(added);
    let meet = format!("CLUSTER MEET 127.0.0.1 {port}");
    by_hand.client(added).ok(&meet);
    let to = by_hand.id(added);
    let migrate = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 99 NODE {to}");
    let mut client = Client::connect(port).expect("connected");
    by_hand.wait("the slots to set out", |_| client.run(&migrate).is_ok());
    assert_eq!(by_hand.primary_of(0), added);
    running.interrupt();

    let again = start(&dir, port, &[]);
    let said = std::fs::read_to_string(dir.with_extension("err")).unwrap_or_default();
    assert!(said.contains("s  ready"), "{said}");
    again.interrupt();
}

#[test]
fn a_cluster_comes_back_whose_nodes_were_given_a_password() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("cluster");
    let port = base_port();
    let one_node = ["--shards", "1", "--replicas", "0", "--witnesses", "0"];
    start(&dir, port, &one_node).interrupt();
    let file = dir.join(format!("node-{port}/holdfast.conf"));
    let text = std::fs::read_to_string(&file).expect("a configuration file");
    std::fs::write(&file, text + "requirepass secret\n").expect("written");

    let again = start(&dir, port, &[]);
    let said = std::fs::read_to_string(dir.with_extension("err")).unwrap_or_default();
    assert!(said.contains("s  ready"), "{said}");
    again.interrupt();
}

#[test]
fn its_nodes_do_not_outlive_it() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("cluster");
    let mut running = start(&dir, base_port(), &["--shards", "1"]);
    running.child.kill().expect("SIGKILL");
    running.child.wait().expect("waited for");
    running.assert_no_process_left();
}

/// With the binary deleted and one node's configuration broken, the other nodes keep running, and
/// that node is restarted once its configuration is fixed.
#[test]
fn a_node_that_cannot_start_is_tried_again() {
    // Only the link must be on the build's file system, where syncs can be slow.
    let links = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary folder");
    let program = links.path().join("holdfast");
    std::fs::hard_link(server_program(), &program).expect("a second name");
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("cluster");
    let running = start_program(&program, &dir, base_port(), &["--shards", "1"]);
    std::fs::remove_file(&program).expect("removed");
    let replica = running.nodes.iter().find(|n| n.role == "replica");
    let replica = replica.expect("a replica");
    let file = dir.join(format!("node-{}/holdfast.conf", replica.port));
    let text = std::fs::read_to_string(&file).expect("a configuration file");
    std::fs::write(&file, format!("{text}nonsense 1\n")).expect("written");
    let pid = Pid::from_raw(replica.pid as i32).expect("a process id");
    kill_process(pid, Signal::KILL).expect("SIGKILL");

    let deadline = Instant::now() + TIME_LIMIT;
    let wait = |what: &str, is_done: &dyn Fn(&str) -> bool| loop {
        let said = std::fs::read_to_string(dir.with_extension("err")).unwrap_or_default();
        if is_done(&said) {
            break;
        }
        assert!(Instant::now() < deadline, "not seen: {what}\n{said}");
        std::thread::sleep(Duration::from_millis(50));
    };
    wait("what is wrong", &|said| said.contains("nonsense 1"));
    running.router().run("SET k v");
    // A restart must not find the file empty.
    let repaired = file.with_extension("repaired");
    std::fs::write(&repaired, text).expect("written");
    std::fs::rename(&repaired, &file).expect("renamed");
    wait("the node to answer", &|_| {
        Client::connect_within(replica.port, Duration::from_secs(1)).is_ok()
    });
    running.interrupt();
}

fn refusal(args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let (success, output) = tools::run(command.arg("local-cluster").args(args), TIME_LIMIT);
    assert!(!success, "{output}");
    assert!(!output.contains("panicked"), "{output}");
    output
}

#[test]
fn refusals_say_what_to_do() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("cluster").display().to_string();
    assert!(refusal(&["--shards", "many"]).contains("--shards"));
    assert!(
        refusal(&["--durability", "async", "--replicas", "1", "--dir", &dir])
            .contains("--replicas")
    );

    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = free_port().to_string();
    let bus =
        std::net::TcpListener::bind(("127.0.0.1", port.parse::<u16>().expect("a port") + 10_000))
            .expect("free");
    let text = refusal(&["--port", &port, "--dir", &dir]);
    assert!(text.contains("choose another --port"), "{text}");
    drop((taken, bus));

    std::fs::create_dir(&dir).expect("made");
    std::fs::write(Path::new(&dir).join("letter.txt"), "dear").expect("written");
    assert!(refusal(&["--dir", &dir]).contains("choose another --dir"));
    let shape = "shards 3\nreplicas 1\nwitnesses 1\nport 7000\ndurability quorum\nformed yes\n";
    std::fs::write(Path::new(&dir).join("local-cluster.conf"), shape).expect("written");
    assert!(refusal(&["--dir", &dir, "--shards", "4"]).contains("--shards 3, not 4"));
}

#[test]
fn misspelt_command_gets_a_suggestion() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let output = command.arg("local-clustr").output().expect("started");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(said.contains("'local-clustr'"), "{said}");
    assert!(said.contains("'local-cluster'"), "{said}");
}

/// Without a log, only saved data survives a restart, and the output must not promise more.
#[test]
fn an_async_cluster_comes_back_with_what_was_saved_and_says_so() {
    let parent = tempfile::tempdir().expect("a temporary folder");
    let dir = parent.path().join("cluster");
    let port = base_port();
    let more = ["--durability", "async", "--shards", "2"];
    for kept in ["0", "1"] {
        let running = start(&dir, port, &more);
        assert_eq!(running.nodes.len(), 2);
        let said = std::fs::read_to_string(dir.with_extension("err")).unwrap_or_default();
        assert!(
            said.contains("the same command brings it back, with what was last saved"),
            "{said}"
        );
        let mut router = running.router();
        assert_eq!(
            crate::harness::text(&router.run("EXISTS k")).as_deref(),
            Some(kept)
        );
        router.run("SET k v");
        running.interrupt();
    }
}
