//! Tests `CLIENT MAINT_NOTIFICATIONS`, on the wire and with the libraries that send it.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use crate::clients::{python_with, script};
use crate::harness::client::words;
use crate::harness::cluster::free_port;
use crate::harness::{Client, Cluster, NodeRef};
use crate::steady;
use crate::tools;

/// Connects as `library` would, and enables notifications.
fn notified(cluster: &Cluster, node: NodeRef, library: &str, endpoint_type: &str) -> Client {
    let mut c = cluster.client(node);
    c.run("HELLO 3");
    c.ok(&format!(
        "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type {endpoint_type}"
    ));
    c.ok(&format!("CLIENT SETINFO lib-name {library}"));
    c
}

/// Returns the next message without its sequence number, or `None` if the connection is closed.
fn next_push(c: &mut Client) -> Option<String> {
    let message = words(&c.receive().ok()?);
    let mut words: Vec<&str> = message.split_whitespace().collect();
    assert!(words.remove(1).parse::<u64>().is_ok(), "{message}");
    Some(words.join(" "))
}

fn all_pushes(mut c: Client) -> Vec<String> {
    std::iter::from_fn(|| next_push(&mut c)).collect()
}

/// A TCP load balancer that sends new connections to one node.
pub struct Balancer {
    pub port: u16,
    target: Arc<AtomicU16>,
}

impl Balancer {
    pub fn start(target: u16) -> Balancer {
        Balancer::start_with_first(target, target)
    }

    /// Sends only the first connection to `first`.
    pub fn start_with_first(first: u16, target: u16) -> Balancer {
        let (port, target) = (free_port(), Arc::new(AtomicU16::new(target)));
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
        let current = target.clone();
        std::thread::spawn(move || {
            let mut first = Some(first);
            for client in listener.incoming().flatten() {
                let port = first.take().unwrap_or(current.load(Ordering::Relaxed));
                let address = ("127.0.0.1", port);
                let server = Arc::new(TcpStream::connect(address).expect("a running node"));
                let client = Arc::new(client);
                for (from, to) in [(client.clone(), server.clone()), (server, client)] {
                    std::thread::spawn(move || {
                        // An error means that one side has closed its connection.
                        let _ = std::io::copy(&mut &*from, &mut &*to);
                        let _ = to.shutdown(Shutdown::Both);
                    });
                }
            }
        });
        Balancer { port, target }
    }
}

/// Processes that each increment a counter, and exit at the first error or unexpected value.
struct Counters(Vec<(&'static str, Child)>);

impl Counters {
    fn start(libraries: &[&'static str], port: u16, mode: &str) -> Counters {
        let mut counters = Counters(Vec::new());
        for library in libraries {
            match Counters::command(library) {
                Ok(mut command) => {
                    let child = command.args([&port.to_string(), mode, library]).spawn();
                    counters
                        .0
                        .push((library, child.expect("the client starts")));
                }
                Err(why) => tools::skipped(library, &why),
            }
        }
        counters
    }

    fn command(library: &str) -> Result<Command, String> {
        if library == "redis-py" {
            let mut command = Command::new(python_with("redis")?);
            command.arg(script("maintenance.py"));
            return Ok(command);
        }
        let modules = tools::tools_dir().join("node_modules");
        if !modules.join(library.trim_start_matches("node-")).is_dir() {
            return Err(format!("it is not in {}", modules.display()));
        }
        let mut command = Command::new(tools::find("node").ok_or("there is no `node`")?);
        command
            .env("NODE_PATH", modules)
            .arg(script("maintenance.js"));
        Ok(command)
    }

    /// Waits until every counter has advanced, as seen at `node`.
    fn advance(&mut self, cluster: &mut Cluster, node: NodeRef) {
        let mut c = cluster.client(node);
        for (library, child) in &mut self.0 {
            let mut count = || {
                words(&c.run(&format!("GET {{n}}{library}")))
                    .parse()
                    .unwrap_or(0_u64)
            };
            let before = count();
            cluster.wait("a counter to advance", |_| {
                assert_eq!(child.try_wait().expect("waitpid"), None, "{library}");
                count() > before + 3
            });
        }
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        for (_, child) in &mut self.0 {
            // The process may have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn shutdown_is_announced_only_to_clients_that_can_follow() {
    let (mut cluster, _) = Cluster::durable_server();
    let primary = cluster.primary();
    let mut plain = cluster.client(primary);
    assert!(
        plain
            .error("CLIENT MAINT_NOTIFICATIONS ON")
            .contains("RESP3")
    );
    plain.run("HELLO 3");
    for bad in [
        "maybe",
        "ON moving-endpoint-type",
        "ON moving-endpoint-type x",
        "ON x none",
    ] {
        plain.error(&format!("CLIENT MAINT_NOTIFICATIONS {bad}"));
    }
    for bad in ["db", ":1", "db:0", "db:x", "[::1]:1"] {
        plain.error(&format!("CONFIG SET moving-endpoint {bad}"));
    }
    let mut silent = vec![plain];
    for line in [
        "CLIENT MAINT_NOTIFICATIONS OFF",
        "RESET",
        "HELLO 2",
        "SUBSCRIBE a",
        "BLPOP a 0.001",
    ] {
        let mut c = notified(&cluster, primary, "redis-py", "none");
        c.run(line);
        silent.push(c);
    }
    let clients = [
        ("redis-py", "internal-ip", "PING", true),
        ("other", "none", "PING", true),
        ("other", "internal-ip", "PING", false),
        ("node-redis", "none", "PING", false),
        ("redis-py", "none", "CLIENT TRACKING ON", false),
    ]
    .map(|(library, endpoint_type, line, moves)| {
        let mut c = notified(&cluster, primary, library, endpoint_type);
        c.run(line);
        (c, moves)
    });

    // A client that keeps using its connection does not prevent the shutdown.
    let mut stubborn = notified(&cluster, primary, "other", "none");
    cluster.terminate(primary);
    cluster.wait("the node to stop", |_| stubborn.try_run("ECHO a").is_err());
    assert!(cluster.wait_end(primary).success());

    for c in silent {
        assert_eq!(all_pushes(c), [""; 0]);
    }
    for (c, moves) in clients {
        let pushes = all_pushes(c);
        assert_eq!(
            pushes[..2],
            [r#"FAILING_OVER 0 ["1"]"#, r#"FAILED_OVER ["1"]"#]
        );
        assert_eq!(pushes.len(), 2 + usize::from(moves), "{pushes:?}");
        assert!(
            pushes[2..]
                .iter()
                .all(|it| it.starts_with("MOVING 2") && !it.contains(':'))
        );
    }
}

#[test]
fn libraries_do_not_notice_a_rolling_restart() {
    let (mut cluster, [.., witness]) = Cluster::durable_server();
    let primary = cluster.primary();
    let balancer = Balancer::start(cluster.port(primary));
    let mut counters = Counters::start(&["redis-py", "ioredis"], balancer.port, "server");
    counters.advance(&mut cluster, primary);
    // The first `MOVING` has no address, and the second has this one.
    let endpoint = format!("127.0.0.1:{}", balancer.port);
    cluster
        .client(witness)
        .ok(&format!("CONFIG SET moving-endpoint {endpoint}"));
    let other = notified(&cluster, witness, "other", "internal-ip");
    for (node, next) in [(primary, witness), (witness, primary)] {
        balancer.target.store(cluster.port(next), Ordering::Relaxed);
        assert!(cluster.stop(node).success());
        cluster.start(node);
        cluster.wait_complete(3);
        counters.advance(&mut cluster, next);
    }
    assert_eq!(
        all_pushes(other).pop(),
        Some(format!("MOVING 2 {endpoint}"))
    );
}

#[test]
fn libraries_follow_a_slot_migration_and_a_failover() {
    let (mut cluster, shards, _) = steady::shards(2);
    let (source, target) = (cluster.primary_of(0), cluster.primary_of(16383));
    let slot = cluster.client(source).ask("CLUSTER KEYSLOT n");
    let libraries = ["redis-py", "ioredis", "node-redis"];
    let mut counters = Counters::start(&libraries, cluster.port(source), "cluster");
    counters.advance(&mut cluster, source);
    let mut c = notified(&cluster, source, "other", "none");
    let mut go_redis = notified(&cluster, source, "go-redis(,go1.26.3)", "none");
    let mut unnamed = cluster.client(source);
    unnamed.run("HELLO 3");
    unnamed.ok("CLIENT MAINT_NOTIFICATIONS ON");
    let id = cluster.id(target);
    cluster.client(source).ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 1 3 {slot} {slot} NODE {id}"
    ));
    for (client, ends) in [
        (&mut c, &["SMIGRATED"][..]),
        (&mut unnamed, &["SMIGRATED", r#"MIGRATED ["1"]"#]),
    ] {
        assert_eq!(next_push(client), Some(format!("SMIGRATING 1-3,{slot}")));
        for end in ends {
            assert_eq!(next_push(client).as_deref(), Some(*end));
        }
        assert_eq!(client.ask("PING"), "PONG");
    }
    assert!(!go_redis.has_input());
    counters.advance(&mut cluster, target);

    let replica = shards[1][usize::from(shards[1][0] == target)];
    cluster.wait("the replica to see its primary", |it| {
        it.client(replica).run("CLUSTER FAILOVER").is_ok()
    });
    cluster.wait("the failover", |it| it.primary_of(16383) == replica);
    counters.advance(&mut cluster, replica);
}
