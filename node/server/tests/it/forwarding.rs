//! Tests command forwarding. In a durable server, nodes other than the primary forward their
//! clients' commands. Cluster nodes do the same with `cluster-pass-on`.

mod failover;
mod suspects;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::exactly_once::LONG_TIMEOUT;
use crate::harness::client::{Reply, words};
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, NodeRef};

#[test]
fn every_node_serves_every_client() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let others = nodes.into_iter().filter(|node| *node != primary);
    for (n, node) in others.enumerate() {
        let mut c = cluster.client(node);
        let mut direct = cluster.client(primary);
        let mut ask = |line: &str| words(&c.run(line));
        assert_eq!(ask("PING"), "PONG");
        assert!(ask("ROLE").starts_with("slave "));
        assert_eq!(ask(&format!("MSET a {n} b 2")), "OK");
        assert_eq!(words(&direct.run("MGET a b")), format!("{n} 2"));
        assert_eq!(ask("SELECT 3"), "OK");
        assert_eq!(ask("SET three 3"), "OK");
        assert_eq!(ask("SELECT 0"), "OK");
        assert_eq!(ask("EXISTS three"), "0");

        // `WATCH` works per forwarded client.
        ask("WATCH b");
        direct.ok("SET b 3");
        ask("MULTI");
        ask("INCR b");
        assert_eq!(c.run("EXEC"), Reply::Null);
        for line in ["MULTI", "INCR b", "SELECT 3", "GET three"] {
            c.run(line);
        }
        assert_eq!(words(&c.run("EXEC")), "4 OK 3");
        assert_eq!(c.ask("GET three"), "3");
        c.ok("SELECT 0");

        let mut waiting = cluster.client(node);
        waiting.send(&[b"BLPOP", b"queue", b"0"]).expect("sent");
        cluster.wait("a client to wait", |cluster| {
            let mut client = cluster.client(primary);
            client.info("clients", "blocked_clients").as_deref() == Some("1")
        });
        assert_eq!(c.ask("RPUSH queue job"), "1");
        assert_eq!(words(&waiting.receive().expect("an element")), "queue job");

        // A message published on one node reaches subscribers on the others.
        let mut subscriber = cluster.client(node);
        subscriber.run("SUBSCRIBE news");
        direct.run("PUBLISH news all");
        assert_eq!(
            words(&subscriber.receive().expect("a message")),
            "message news all"
        );
        // Keyspace events also reach them. This node receives the expiry as a replicated deletion.
        direct.ok("CONFIG SET notify-keyspace-events Ex");
        cluster.wait("the setting to arrive", |_| {
            words(&c.run("CONFIG GET notify-keyspace-events")).ends_with("xE")
        });
        subscriber.run("SUBSCRIBE __keyevent@0__:expired");
        c.ok("SET short x PX 1");
        assert_eq!(
            words(&subscriber.receive().expect("an event")),
            "message __keyevent@0__:expired short"
        );

        let value = "x".repeat(5 << 20);
        assert!(
            c.try_call(&[b"SET", b"big", value.as_bytes()])
                .expect("an answer")
                .is_ok()
        );
        assert_eq!(c.ask("GET big").len(), value.len());
    }
}

/// The outcomes of the jobs that a client pushed to its list.
#[derive(Default)]
struct Jobs {
    /// Numbers of the acknowledged jobs.
    done: Vec<u64>,
    unknown: Vec<u64>,
    refused: Vec<u64>,
}

struct Worker {
    list: String,
    thread: JoinHandle<Jobs>,
}

/// Stops the workers on drop, so that they do not outlast a failed test or keep it from ending.
struct Stopper<'a>(&'a AtomicBool);

impl Drop for Stopper<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Pushes consecutive numbers to a list until stopped, and checks that each reply matches its
/// request.
fn work(port: u16, list: &str, stop: &AtomicBool, done: &AtomicU64) -> Jobs {
    let mut jobs = Jobs::default();
    let mut client = None;
    let script = b"redis.call('RPUSH', KEYS[1], ARGV[1]) return KEYS[1] .. ' ' .. ARGV[1]";
    for job in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let mut connected = match client.take() {
            Some(client) => client,
            None => match Client::connect_within(port, TIME_LIMIT) {
                Ok(client) => client,
                Err(_) => {
                    std::thread::sleep(Duration::from_millis(20));
                    continue;
                }
            },
        };
        let number = job.to_string();
        match connected.try_call(&[b"EVAL", script, b"1", list.as_bytes(), number.as_bytes()]) {
            Ok(Reply::Error(text)) => {
                let text = String::from_utf8_lossy(&text).into_owned();
                match text.starts_with("UNCERTAIN ") {
                    true => jobs.unknown.push(job),
                    false => {
                        assert!(text.starts_with("LOADING "), "{text}");
                        jobs.refused.push(job);
                        std::thread::sleep(Duration::from_millis(10));
                    }
                }
            }
            Ok(answer) => {
                assert_eq!(
                    words(&answer),
                    format!("{list} {job}"),
                    "another one's answer"
                );
                jobs.done.push(job);
                done.fetch_add(1, Ordering::Relaxed);
            }
            Err(_) => {
                jobs.unknown.push(job);
                continue;
            }
        }
        client = Some(connected);
    }
    jobs
}

/// Kills a primary repeatedly while clients write through all nodes. No job may be lost or
/// duplicated.
fn kill_primaries(mut cluster: Cluster, primary: impl Fn(&mut Cluster, u16) -> NodeRef) {
    let nodes: Vec<NodeRef> = cluster.nodes().collect();
    let (stop, done) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicU64::new(0)),
    );
    let stopper = Stopper(&stop);
    let start = |(n, node): (usize, NodeRef)| {
        let (port, list) = (cluster.port(node), format!("list{n}"));
        let (stop, done, name) = (stop.clone(), done.clone(), list.clone());
        let thread = std::thread::spawn(move || work(port, &name, &stop, &done));
        Worker { list, thread }
    };
    let places = nodes.into_iter().cycle().take(10).enumerate();
    let workers: Vec<Worker> = places.map(start).collect();
    let wait_for = |cluster: &mut Cluster, more: u64| {
        let upto = done.load(Ordering::Relaxed) + more;
        cluster.wait("clients to go on", |_| done.load(Ordering::Relaxed) >= upto);
    };
    for round in 0..4 {
        wait_for(&mut cluster, 100);
        let killed = primary(&mut cluster, round);
        cluster.kill(killed);
        wait_for(&mut cluster, 100);
        cluster.start(killed);
        cluster.wait("all members to vote", |cluster| {
            let next = primary(cluster, round);
            let mut client = cluster.client(next);
            let voters = client.info("durability", "durability_voters_reachable");
            voters.as_deref() == Some("3")
        });
    }
    drop(stopper);
    let primary = primary(&mut cluster, 0);
    let mut client = cluster.client(primary);
    for worker in workers {
        let jobs = worker.thread.join().expect("right answers");
        let listed = words(&client.run(&format!("LRANGE {} 0 -1", worker.list)));
        let listed: Vec<u64> = listed
            .split(' ')
            .map(|job| job.parse().expect("a job"))
            .collect();
        assert!(listed.is_sorted_by(|a, b| a < b), "in order, and each once");
        let is_there = |job: &u64| listed.binary_search(job).is_ok();
        assert!(
            jobs.done.iter().all(is_there),
            "{} lacks a job",
            worker.list
        );
        assert!(
            !jobs.refused.iter().any(is_there),
            "{} has one too many",
            worker.list
        );
        let known = jobs.done.len() + jobs.unknown.len();
        assert!(listed.len() <= known && jobs.unknown.len() < 30);
    }
}

#[test]
fn the_primary_is_killed_while_clients_of_all_nodes_write() {
    let mut cluster = Cluster::new().common(LONG_TIMEOUT);
    cluster.add_durable_server();
    kill_primaries(cluster, |cluster, _| cluster.primary());
}

/// Clients must see no errors during a `FAILOVER`, which rolling restarts use. No forwarded command
/// is in flight when leadership is transferred.
#[test]
fn clients_do_not_notice_a_failover_that_was_asked_for() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let (stop, done) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let stopper = Stopper(&stop);
        let workers = nodes.map(|node| {
            let (port, stop, done) = (cluster.port(node), &stop, &done);
            scope.spawn(move || work(port, &format!("list{}", node.0), stop, done))
        });
        for _ in 0..4 {
            let upto = done.load(Ordering::Relaxed) + 100;
            cluster.wait("clients to go on", |_| done.load(Ordering::Relaxed) >= upto);
            let primary = cluster.primary();
            cluster.client(primary).ok("FAILOVER");
            assert_ne!(cluster.primary(), primary);
        }
        drop(stopper);
        for worker in workers {
            let jobs = worker.join().expect("right answers");
            assert_eq!((jobs.unknown, jobs.refused), (vec![], vec![]));
        }
    });
}

/// Starts two shards whose nodes forward commands.
fn spread(cluster: Cluster) -> (Cluster, Vec<NodeRef>) {
    let mut cluster = cluster.common("cluster-pass-on yes");
    cluster.add_durable_shards(2);
    let nodes = cluster.nodes().collect();
    (cluster, nodes)
}

/// Clients such as ioredis send the text of a script only once per connection.
#[test]
fn a_script_sent_once_runs_on_every_primary_of_a_cluster() {
    const SHA: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let mut cluster = Cluster::steady().common("cluster-pass-on yes");
    let (shards, witness) = cluster.add_durable_shards(2);
    let [_, replica] = shards[0];
    let mut clients = [witness, replica].map(|node| cluster.client(node));
    let eval = |c: &mut Client, n: usize| {
        let body = format!("return {n}");
        let reply = c.try_call(&[b"EVAL", body.as_bytes(), b"1", b"b"]);
        assert_eq!(words(&reply.expect("a reply")), n.to_string());
    };
    clients.iter_mut().for_each(|c| eval(c, 1));
    // A script that is in use stays cached while 500 others fill the cache.
    for n in 2..=510 {
        eval(&mut clients[0], n);
        if n == 250 {
            assert_eq!(clients[0].ask(&format!("EVALSHA {SHA} 1 b")), "1");
        }
    }
    cluster.request_failover(replica);
    cluster.wait("the replica leads", |it| it.primary_of(3300) == replica);
    for c in &mut clients {
        for key in ["a", "b"] {
            assert_eq!(c.ask(&format!("EVALSHA {SHA} 1 {key}")), "1");
        }
    }
}

#[test]
fn a_forwarded_evalsha_does_not_need_eval() {
    let mut cluster = Cluster::steady()
        .common("cluster-pass-on yes")
        .common("rename-command eval_ro hidden");
    let (shards, witness) = cluster.add_durable_shards(1);
    let mut c = cluster.client(witness);
    assert!(c.error("EVAL ( 1 b").contains("Error compiling"));
    assert_eq!(
        words(&c.run("SCRIPT EXISTS 28ed3a797da3c48c309a4ef792147f3c56cfec40")),
        "0"
    );

    let [one, two, three] = [1, 2, 3].map(|n| c.ask(&format!("SCRIPT LOAD return({n})")));
    for node in shards[0].into_iter().chain([witness]) {
        cluster
            .client(node)
            .ok("ACL SETUSER app on >p ~* +@all -eval");
    }
    c.ok("AUTH app p");
    assert_eq!(c.ask(&format!("EVALSHA {one} 1 b")), "1");
    assert_eq!(c.ask(&format!("EVALSHA_RO {two} 1 b")), "2");
    c.ok("MULTI");
    c.run(&format!("EVALSHA {three} 1 b"));
    assert_eq!(words(&c.run("EXEC")), "3");
    assert!(c.error("EVAL return(1) 1 b").starts_with("NOPERM"));
}

/// With forwarding, every node must serve keys of every shard. Key `b` hashes to slot 3300 and `a`
/// to slot 15495.
#[test]
fn every_node_of_a_cluster_serves_every_client() {
    let (mut cluster, nodes) = spread(Cluster::steady());
    let primary = cluster.primary_of(3300);
    let mut direct = cluster.client(primary);
    for (n, node) in nodes.into_iter().enumerate() {
        let mut c = cluster.client(node);
        for key in ["a", "b"] {
            assert_eq!(c.ask(&format!("SET {key} {n}")), "OK");
            assert_eq!(c.ask(&format!("GET {key}")), n.to_string());
        }
        assert!(c.error("MGET a b").starts_with("CROSSSLOT "));
        for line in ["MULTI", "INCR b", "INCR a"] {
            c.run(line);
        }
        assert!(c.error("EXEC").starts_with("CROSSSLOT "));

        c.ok("WATCH b");
        direct.ok("SET b 7");
        c.run("MULTI");
        c.run("INCR b");
        assert_eq!(c.run("EXEC"), Reply::Null);
        c.run("MULTI");
        c.run("INCR b");
        assert_eq!(words(&c.run("EXEC")), "8");

        let script = c.try_call(&[b"SCRIPT", b"LOAD", b"return redis.call('GET', KEYS[1])"]);
        let sha = words(&script.expect("an answer"));
        assert_eq!(c.ask(&format!("EVALSHA {sha} 1 a")), n.to_string());
        let mut waiting = cluster.client(node);
        waiting.send(&[b"BLPOP", b"b:queue", b"0"]).expect("sent");
        assert_eq!(c.ask("RPUSH b:queue job"), "1");
        assert_eq!(
            words(&waiting.receive().expect("an element")),
            "b:queue job"
        );

        // A client that sends `READONLY` is cluster-aware, so it is redirected instead.
        c.ok("READONLY");
        let told = ["SET a 1", "SET b 1"].map(|line| c.run(line));
        assert!(told.iter().any(|reply| !reply.is_ok()), "{told:?}");
    }
}

/// A client must be redirected if the slot's owner does not accept forwarded commands. That applies
/// to plain nodes and to nodes without `cluster-pass-on`, such as those of earlier versions.
#[test]
fn clients_are_redirected_to_nodes_without_forwarding() {
    let mut cluster = Cluster::new().common("cluster-pass-on yes");
    let nodes = [
        cluster.add_node(&["durability quorum"]),
        cluster.add_node(&["durability quorum", "cluster-pass-on no"]),
        cluster.add_node(&["durability async"]),
    ];
    cluster.start_all();
    for (n, node) in (0..).zip(nodes) {
        cluster.add_slots(node, n * 5461, n * 5461 + 5460 + n / 2);
    }
    cluster.meet_all();
    cluster.wait_healthy();
    // Each key with its slot.
    let keys = [("b", 3300), ("k", 7629), ("a", 15495)];
    for (from, node) in nodes.into_iter().enumerate() {
        let mut client = cluster.client(node);
        for (owner, (key, slot)) in keys.into_iter().enumerate() {
            let port = cluster.port(nodes[owner]);
            match owner == from {
                true => assert_eq!(client.run(&format!("GET {key}")), Reply::Null),
                false => assert_eq!(
                    client.error(&format!("GET {key}")),
                    format!("MOVED {slot} 127.0.0.1:{port}")
                ),
            }
        }
    }
}

#[test]
fn primaries_of_a_cluster_are_killed_while_clients_of_all_nodes_write() {
    let (cluster, _) = spread(Cluster::new().common(LONG_TIMEOUT));
    kill_primaries(cluster, |cluster, round| {
        cluster.primary_of(16383 * (round % 2))
    });
}

#[test]
fn clients_do_not_notice_that_slots_move() {
    let (mut cluster, nodes) = spread(Cluster::steady());
    let (stop, done) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let stopper = Stopper(&stop);
        let workers: Vec<_> = nodes
            .iter()
            .map(|node| {
                let (port, stop, done) = (cluster.port(*node), &stop, &done);
                scope.spawn(move || work(port, "{b}list", stop, done))
            })
            .collect();
        for _ in 0..2 {
            let upto = done.load(Ordering::Relaxed) + 100;
            cluster.wait("clients to go on", |_| done.load(Ordering::Relaxed) >= upto);
            let (from, to) = (cluster.primary_of(3300), cluster.primary_of(16383));
            let to = if from == to {
                cluster.primary_of(0)
            } else {
                to
            };
            let id = cluster.id(to);
            let migrate = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {id}");
            // The previous migration may not have ended on both shards.
            cluster.wait("the migration to start", |it| {
                it.client(from).run(&migrate).is_ok()
            });
            cluster.wait("the slot to move", |cluster| cluster.primary_of(3300) == to);
        }
        drop(stopper);
        for worker in workers {
            let jobs = worker.join().expect("right answers");
            assert_eq!((jobs.unknown, jobs.refused), (vec![], vec![]));
        }
    });
}

#[test]
fn keys_are_found_while_their_slot_moves_by_hand() {
    let (mut cluster, nodes) = spread(Cluster::steady());
    let (from, to) = (cluster.primary_of(3300), cluster.primary_of(16383));
    let ids = [from, to].map(|node| cluster.id(node));
    let (mut source, mut target) = (cluster.client(from), cluster.client(to));
    source.ok("MSET {b}1 1 {b}2 2");
    target.ok(&format!("CLUSTER SETSLOT 3300 IMPORTING {}", ids[0]));
    source.ok(&format!("CLUSTER SETSLOT 3300 MIGRATING {}", ids[1]));
    let port = cluster.port(to);
    source.ok(&format!("MIGRATE 127.0.0.1 {port} {{b}}1 0 60000"));
    let mut clients: Vec<_> = nodes.iter().map(|node| cluster.client(*node)).collect();
    let mut find_all = || {
        for (n, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.ask("GET {b}1"), "1");
            assert_eq!(client.ask("GET {b}2"), "2");
            client.ok(&format!("SET {{b}}new {n}"));
            assert_eq!(client.ask("GET {b}new"), n.to_string());
            client.ok(&format!("MSET {{b}}one{n} 1 {{b}}two{n} 2"));
        }
    };
    find_all();
    source.ok(&format!("MIGRATE 127.0.0.1 {port} {{b}}2 0 60000"));
    find_all();
    for side in [&mut target, &mut source] {
        side.ok(&format!("CLUSTER SETSLOT 3300 NODE {}", ids[1]));
    }
    find_all();
}
