//! Clients of the surviving nodes see only a pause when the primary fails.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::harness::client::{Reply, encode, words};
use crate::harness::{Client, Cluster, NodeRef};

/// Clients must outwait an election even on an overloaded machine.
const TIMEOUT: &str = "durability-timeout 60000";

fn send(client: &mut Client, lines: &[impl AsRef<str>]) {
    let mut bytes = Vec::new();
    for line in lines {
        let args: Vec<_> = line.as_ref().split(' ').map(str::as_bytes).collect();
        encode(&mut bytes, &args);
    }
    client.socket().write_all(&bytes).expect("sent");
}

fn receive(client: &mut Client) -> String {
    words(&client.receive().expect("a reply"))
}

/// Returns commands that advance a counter from `n` to `n + 1`, and their replies.
fn step(kind: usize, key: &str, n: u64) -> Vec<(String, String)> {
    let (incr, next) = (format!("INCR {key}"), (n + 1).to_string());
    let script = format!("EVAL return(redis.call('incr',KEYS[1])) 1 {key}");
    match kind {
        0 => vec![(format!("GET {key}"), n.to_string()), (incr, next)],
        1 => vec![(script, next)],
        2 => vec![
            ("MULTI".into(), "OK".into()),
            (incr, "QUEUED".into()),
            ("EXEC".into(), next),
        ],
        _ => vec![
            (format!("RPUSH {key}:jobs {n}"), "1".into()),
            (format!("BLPOP {key}:jobs 0"), format!("{key}:jobs {n}")),
        ],
    }
}

/// Sends pipelines for two slots until stopped, and checks every reply.
fn count(mut client: Client, name: usize, stop: &AtomicBool, done: &AtomicU64) {
    let keys = ["a", "b"].map(|tag| format!("{{{tag}}}{name}"));
    for key in &keys {
        client.ok(&format!("SET {key} 0"));
    }
    while !stop.load(Ordering::Relaxed) {
        let first = done.load(Ordering::Relaxed) * 4;
        let steps = (first..first + 4)
            .flat_map(|n| keys.iter().flat_map(move |key| step(name % 4, key, n)));
        let (lines, replies): (Vec<_>, Vec<_>) = steps.unzip();
        send(&mut client, &lines);
        for (line, reply) in lines.iter().zip(replies) {
            assert_eq!(receive(&mut client), reply, "{line}");
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
}

/// Kills, freezes and shuts down the primary, while clients of all other nodes count.
fn count_through_faults(mut cluster: Cluster, primary: fn(&mut Cluster) -> NodeRef) {
    type Action = fn(&mut Cluster, NodeRef);
    let faults: [(Action, Action); 3] = [
        (Cluster::kill, Cluster::start),
        (
            |it, node| it.pause(node, true),
            |it, node| it.pause(node, false),
        ),
        (|it, node| assert!(it.stop(node).success()), Cluster::start),
    ];
    for (fail, repair) in faults {
        let (victim, stop) = (primary(&mut cluster), Arc::new(AtomicBool::new(false)));
        let nodes = cluster.nodes().filter(|node| *node != victim);
        let start = |(name, node)| {
            let done = Arc::new(AtomicU64::new(0));
            let (client, stop, progress) = (cluster.client(node), stop.clone(), done.clone());
            (
                std::thread::spawn(move || count(client, name, &stop, &progress)),
                done,
            )
        };
        let workers: Vec<_> = nodes
            .flat_map(|node| [node; 4])
            .enumerate()
            .map(start)
            .collect();
        let await_progress = |cluster: &mut Cluster| {
            let goals: Vec<_> = workers
                .iter()
                .map(|it| it.1.load(Ordering::Relaxed) + 2)
                .collect();
            for ((thread, done), goal) in workers.iter().zip(goals) {
                cluster.wait("a client to go on", |_| {
                    thread.is_finished() || done.load(Ordering::Relaxed) >= goal
                });
            }
        };
        await_progress(&mut cluster);
        for action in [fail, repair] {
            action(&mut cluster, victim);
            await_progress(&mut cluster);
        }
        stop.store(true, Ordering::Relaxed);
        for (thread, _) in workers {
            thread.join().expect("correct replies");
        }
        cluster.wait("all members to catch up", |cluster| {
            let next = primary(cluster);
            let spare = cluster
                .client(next)
                .info("durability", "durability_voters_to_spare");
            spare.as_deref() == Some("1")
        });
    }
}

#[test]
fn pipelines_of_a_server_take_effect_exactly_once() {
    let mut cluster = Cluster::new().common(TIMEOUT);
    cluster.add_durable_server();
    count_through_faults(cluster, Cluster::primary);
}

#[test]
fn pipelines_across_shards_take_effect_exactly_once() {
    let mut cluster = Cluster::new().common(TIMEOUT).common("cluster-pass-on yes");
    cluster.add_durable_shards(2);
    count_through_faults(cluster, |it| it.primary_of(3300));
}

#[test]
fn clients_are_unblocked_while_the_primary_is_frozen() {
    let mut cluster = Cluster::new().common(TIMEOUT);
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let block = |node| {
        let mut client = cluster.client(node);
        let id = client.ask("CLIENT ID");
        send(&mut client, &["BLPOP jobs 0", &format!("INCR {id}")]);
        (client, id, cluster.client(node))
    };
    let survivors = nodes.into_iter().filter(|it| *it != primary);
    let mut clients: Vec<_> = survivors.map(block).collect();
    cluster.wait("clients to block", |it| {
        let blocked = it.client(primary).info("clients", "blocked_clients");
        blocked.as_deref() == Some("2")
    });
    cluster.pause(primary, true);
    for (_, id, other) in &mut clients {
        assert_eq!(other.ask(&format!("CLIENT UNBLOCK {id} ERROR")), "1");
    }
    for (client, ..) in &mut clients {
        assert!(receive(client).contains("UNBLOCKED"));
        assert_eq!(receive(client), "1");
    }
}

/// One survivor becomes the primary, and the other is the witness.
#[test]
fn connections_keep_their_state() {
    let mut cluster = Cluster::new().common(TIMEOUT);
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let mut direct = cluster.client(primary);
    direct.ok("ACL SETUSER app on >p ~k* &* +@all");
    let prepare = |node: NodeRef| {
        cluster.wait("the user", |it| it.client(node).run("AUTH app p").is_ok());
        let mut clients = [(); 7].map(|()| cluster.client(node));
        for client in &mut clients {
            client.run("HELLO 3 AUTH app p");
            client.ok(&format!("SELECT {}", node.0 + 1));
        }
        let [plain, popping, reading, watching, queueing, subscriber, _] = &mut clients;
        plain.run("XADD ks 1 old entry");
        reading.run("HELLO 2");
        let sha = plain.ask("SCRIPT LOAD return(redis.call('get','other'))");
        send(popping, &["BLPOP kl 0"]);
        send(reading, &["XREAD BLOCK 0 STREAMS ks $"]);
        watching.ok("WATCH kw");
        queueing.ok("MULTI");
        queueing.run("INCR kn");
        subscriber.run(&format!("SUBSCRIBE {}", node.0));
        (node, clients, sha)
    };
    let mut survivors: Vec<_> = nodes
        .into_iter()
        .filter(|it| *it != primary)
        .map(prepare)
        .collect();
    cluster.wait("clients to block", |_| {
        direct.info("clients", "blocked_clients").as_deref() == Some("4")
    });
    for (_, [plain, ..], _) in &mut survivors {
        // The reply follows the stream's position on the link.
        plain.ok("SET k 1");
    }
    cluster.pause(primary, true);
    for (_, [plain, .., silent], _) in &mut survivors {
        send(plain, &["XADD ks 2 new entry"]);
        send(
            silent,
            &[
                "CLIENT REPLY OFF",
                "INCR k",
                "CLIENT REPLY ON",
                "GET k",
                "WAITAOF 1 0 0",
            ],
        );
    }
    cluster.kill(primary);
    for (node, clients, sha) in &mut survivors {
        let [
            plain,
            popping,
            reading,
            watching,
            queueing,
            subscriber,
            silent,
        ] = clients;
        assert_eq!(receive(plain), "2-0");
        assert_eq!(receive(reading), "ks 2-0 new entry");
        assert_eq!([receive(silent), receive(silent)], ["OK", "2"]);
        assert!(receive(silent).starts_with("1 "));
        assert_eq!(plain.ask("RPUSH kl job"), "1");
        assert_eq!(receive(popping), "kl job");
        assert!(
            plain
                .error(&format!("EVALSHA {sha} 0"))
                .contains("No permissions")
        );
        assert!(matches!(plain.run("HGETALL kh"), Reply::Map(_)));
        plain.ok("SET kw changed");
        watching.ok("MULTI");
        watching.run("INCR kn");
        assert_eq!(watching.run("EXEC"), Reply::Null);
        assert_eq!(words(&queueing.run("EXEC")), "1");
        plain.run(&format!("PUBLISH {} m", node.0));
        assert_eq!(receive(subscriber), format!("message {} m", node.0));
    }
}
