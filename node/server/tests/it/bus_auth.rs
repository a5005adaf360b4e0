//! Tests for the authentication of the cluster bus and slot migration.

use crate::harness::{Cluster, NodeRef};
use crate::shared_settings::{check, reply, wait};
use holdfast_planner::NodeReport;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

const REFUSED: &str = "Refused a cluster bus connection from 127.0.0.1";

/// Waits until each node gives a reason that contains `why`, or with `None` until it gives none.
#[track_caller]
fn wait_open(cluster: &mut Cluster, nodes: &[NodeRef], why: Option<&str>) {
    cluster.wait(&format!("the bus to be open for {why:?}"), |cluster| {
        nodes.iter().all(|node| {
            let report = reply(cluster, *node, "AUTH pw; HOLDFAST REPORT");
            NodeReport::decode(report.as_bytes()).is_ok_and(|it| match (it.open_bus, why) {
                (Some(reason), Some(why)) => reason.contains(why),
                (reason, why) => {
                    reason.is_none() && why.is_none() && it.condition.name() != "loading"
                }
            })
        })
    });
}

#[track_caller]
fn wait_log(cluster: &mut Cluster, node: NodeRef, text: &str) {
    cluster.wait(text, |cluster| cluster.log(node).contains(text));
}

fn meet(cluster: &mut Cluster, node: NodeRef, other: NodeRef) {
    let meet = format!("CLUSTER MEET 127.0.0.1 {}", cluster.port(other));
    wait(cluster, &[node], &format!("AUTH pw; {meet}"), "OK");
}

/// Starts two durable shards of one node each. `a` has slot 3300, which holds the key `b`.
fn two_shards(cluster: &mut Cluster, [a, b]: [NodeRef; 2]) {
    for (node, slots) in [(a, "0 8191"), (b, "8192 16383")] {
        cluster.spawn(node);
        let add = format!("AUTH pw; CLUSTER ADDSLOTSRANGE {slots}");
        wait(cluster, &[node], &add, "OK");
    }
    meet(cluster, b, a);
    wait(cluster, &[a, b], "AUTH pw; CLUSTER INFO", "state:ok");
    wait(cluster, &[a], "AUTH pw; SET b value", "OK");
}

#[test]
fn a_closed_bus_admits_only_the_password_and_invited_nodes() {
    let mut cluster = Cluster::new();
    let config = [
        "durability quorum",
        "requirepass pw",
        "replicate-settings no",
    ];
    let both @ [a, b] = [(); 2].map(|()| cluster.add_node(&config));
    let wrong = cluster.add_node(&["durability quorum", "requirepass other"]);
    let plain = cluster.add_node(&[]);
    two_shards(&mut cluster, both);
    wait_open(&mut cluster, &both, None);

    cluster.start(plain);
    meet(&mut cluster, plain, a);
    wait_log(&mut cluster, a, "it does not authenticate");
    cluster.spawn(wrong);
    meet(&mut cluster, b, wrong);
    wait_log(&mut cluster, b, "no password in common");
    for node in both {
        let nodes = reply(&cluster, node, "AUTH pw; CLUSTER NODES");
        let known = nodes.lines().filter(|it| !it.contains("handshake"));
        assert_eq!(known.count(), 2, "{nodes}");
    }
    assert_eq!(cluster.log(a).matches(REFUSED).count(), 1);
    cluster.kill(wrong);

    meet(&mut cluster, b, plain);
    wait_open(
        &mut cluster,
        &both,
        Some("is a Valkey node or is not durable"),
    );
    let forget = format!("AUTH pw; CLUSTER FORGET {}", cluster.id(plain));
    cluster.kill(plain);
    check(&cluster, &both, &forget, "OK");
    wait_open(&mut cluster, &both, None);

    // The nodes have neither a password nor a shard in common after this restart.
    cluster.wait("the files to be saved", |cluster| {
        let file = |node| std::fs::read_to_string(cluster.node_dir(node).join("raft/bus"));
        both.iter()
            .all(|it| file(*it).is_ok_and(|it| it.contains("closed")))
    });
    cluster.configure(b, "requirepass new");
    both.iter().for_each(|node| cluster.kill(*node));
    both.iter().for_each(|node| cluster.spawn(*node));
    cluster.wait("the nodes to find each other", |cluster| {
        let report = reply(cluster, a, "AUTH pw; HOLDFAST REPORT");
        let report = NodeReport::decode(report.as_bytes());
        report.is_ok_and(|it| it.open_bus.is_none() && it.peers.iter().any(|it| it.is_connected))
    });
}

#[test]
fn the_bus_is_closed_when_finalize_replies() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[
        "durability quorum",
        "requirepass pw",
        "debug-format-level 9",
    ]);
    cluster.spawn(node);
    let add = "AUTH pw; CLUSTER ADDSLOTSRANGE 0 16383";
    wait(&mut cluster, &[node], add, "OK");
    cluster.kill(node);
    cluster.configure(node, "debug-format-level 0");
    cluster.spawn(node);
    let plain = cluster.add_node(&[]);
    cluster.start(plain);
    wait(&mut cluster, &[node], "AUTH pw; SET k v", "OK");
    wait_open(&mut cluster, &[node], Some("not finalized"));

    let finalize = "AUTH pw; HOLDFAST FINALIZE; HOLDFAST REPORT";
    check(&cluster, &[node], finalize, "\"open_bus\":null");
    meet(&mut cluster, plain, node);
    wait_log(&mut cluster, node, "it does not authenticate");
}

#[test]
fn a_new_node_brings_no_stranger_into_a_closed_cluster() {
    join_after_a_stranger(&[], meet);
    join_after_a_stranger(&[], |cluster, a, new| meet(cluster, new, a));
    join_after_a_stranger(&["durability quorum"], |cluster, a, new| {
        let other = cluster.add_node(&["durability quorum", "requirepass pw"]);
        cluster.spawn(other);
        meet(cluster, other, new);
        wait(cluster, &[other], "AUTH pw; CLUSTER NODES", "0-16383");
        cluster.kill(new);
        cluster.spawn(new);
        meet(cluster, a, new);
        wait(cluster, &[other], "AUTH pw; CLUSTER NODES", "8192-16383");
    });
}

fn join_after_a_stranger(config: &[&str], join: impl FnOnce(&mut Cluster, NodeRef, NodeRef)) {
    let mut cluster = Cluster::new();
    let [a, b, new] = [(); 3].map(|()| cluster.add_node(&["durability quorum", "requirepass pw"]));
    let stranger = cluster.add_node(config);
    two_shards(&mut cluster, [a, b]);
    wait_open(&mut cluster, &[a, b], None);
    cluster.start(stranger);
    cluster.client(stranger).ok("CLUSTER SET-CONFIG-EPOCH 999");
    let claim = "CLUSTER ADDSLOTSRANGE 0 16383";
    wait(&mut cluster, &[stranger], claim, "OK");
    cluster.spawn(new);
    wait_open(&mut cluster, &[new], Some("not finalized"));
    let command = format!("CLUSTER MEET 127.0.0.1 {}", cluster.port(new));
    cluster.client(stranger).ok(&command);
    wait(&mut cluster, &[new], "AUTH pw; CLUSTER NODES", "0-16383");

    join(&mut cluster, a, new);
    wait(&mut cluster, &[new], "AUTH pw; CLUSTER NODES", "8192-16383");
    for node in [a, b, new] {
        let nodes = reply(&cluster, node, "AUTH pw; CLUSTER NODES");
        assert!(
            !nodes.contains(&cluster.id(stranger).to_string()),
            "{nodes}"
        );
    }
}

#[test]
fn a_running_server_closes_its_bus_when_it_gets_a_password() {
    let (mut cluster, all @ [a, _, witness]) = Cluster::durable_server();
    check(&cluster, &[a], "CONFIG SET requirepass pw", "OK");
    for node in all {
        wait_log(&mut cluster, node, "accepts only nodes that authenticate");
    }
    cluster.kill(witness);
    cluster.wipe(witness);
    cluster.spawn(witness);
    wait_log(&mut cluster, a, REFUSED);
    cluster.kill(witness);
    cluster.configure(witness, "requirepass pw");
    cluster.spawn(witness);
    wait(&mut cluster, &all, "AUTH pw; SET k v", "OK");
    wait_open(&mut cluster, &all, None);
}

#[test]
fn slots_and_keys_migrate_without_the_client_port() {
    let mut cluster = Cluster::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let config = ["durability quorum", "requirepass pw", "primaryauth pw"];
    let both @ [a, b] = [(); 2].map(|()| cluster.add_node(&config));
    cluster.configure(b, &format!("cluster-announce-port {port}"));
    two_shards(&mut cluster, both);
    wait_open(&mut cluster, &both, None);
    let [source, target] = both.map(|it| reply(&cluster, it, "AUTH pw; CLUSTER MYID"));

    let migrate = format!("AUTH pw; CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target}");
    wait(&mut cluster, &[a], &migrate, "OK");
    wait(&mut cluster, &[b], "AUTH pw; GET b", "value");

    // The key `c` is in slot 7365.
    check(&cluster, &[a], "AUTH pw; SET c other", "OK");
    let open = |state, id| format!("AUTH pw; CLUSTER SETSLOT 7365 {state} {id}");
    wait(&mut cluster, &[b], &open("IMPORTING", &source), "OK");
    wait(&mut cluster, &[a], &open("MIGRATING", &target), "OK");
    let migrate = format!("AUTH pw; MIGRATE 127.0.0.1 {port} c 0 10000 AUTH pw");
    check(&cluster, &[a], &migrate, "OK");
    check(&cluster, &[b], "AUTH pw; ASKING; GET c", "other");

    listener.set_nonblocking(true).expect("an option");
    listener.accept().expect_err("no node has connected");
}

/// Relays one connection to `port`, but holds each `RESTORE-ASKING` until `hold` returns. Sends the
/// target's replies to the returned channel too.
fn relay(port: u16, hold: impl Fn() + Send + 'static) -> (u16, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let own = listener.local_addr().expect("an address").port();
    let (replies, seen) = mpsc::channel();
    std::thread::spawn(move || -> io::Result<()> {
        let (mut source, _) = listener.accept()?;
        let mut target = TcpStream::connect(("127.0.0.1", port))?;
        let (mut from, mut to) = (target.try_clone()?, source.try_clone()?);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(len @ 1..) = from.read(&mut bytes) {
                let _ = replies.send(String::from_utf8_lossy(&bytes[..len]).into_owned());
                let _ = to.write_all(&bytes[..len]);
            }
        });
        let mut bytes = [0; 4096];
        while let Ok(len @ 1..) = source.read(&mut bytes) {
            if String::from_utf8_lossy(&bytes[..len]).contains("RESTORE-ASKING") {
                hold();
            }
            target.write_all(&bytes[..len])?;
        }
        target.shutdown(Shutdown::Write)
    });
    (own, seen)
}

#[test]
fn a_failed_migrate_does_not_execute_later() {
    let mut cluster = Cluster::new();
    let both @ [a, b] = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    two_shards(&mut cluster, both);
    let open = |state, id| format!("CLUSTER SETSLOT 3300 {state} {id}");
    let (source, target) = (cluster.id(a), cluster.id(b));
    wait(&mut cluster, &[b], &open("IMPORTING", source), "OK");
    wait(&mut cluster, &[a], &open("MIGRATING", target), "OK");

    let (release, released) = mpsc::channel::<()>();
    let (port, replies) = relay(cluster.port(b), move || released.recv().unwrap_or_default());
    let migrate = format!("MIGRATE 127.0.0.1 {port} b 0 1000 REPLACE");
    check(&cluster, &[a], &migrate, "IOERR");
    drop(release);
    // The channel ends when the target has handled everything and closed the connection.
    replies.iter().for_each(drop);
    check(&cluster, &[b], "ASKING; EXISTS b", "0");

    // A delay within the timeout only costs further attempts.
    let delay = || std::thread::sleep(Duration::from_millis(300));
    let (port, replies) = relay(cluster.port(b), delay);
    let migrate = format!("MIGRATE 127.0.0.1 {port} b 0 10000");
    check(&cluster, &[a], &migrate, "OK");
    assert!(replies.try_iter().any(|it| it.contains("deadline")));
    check(&cluster, &[b], "ASKING; GET b", "value");
}

#[test]
fn nodes_that_restart_on_each_others_addresses_find_each_other() {
    let mut cluster = Cluster::new();
    let config = ["durability quorum", "requirepass pw", "primaryauth pw"];
    let all @ [a, b, c] = [(); 3].map(|()| cluster.add_node(&config));
    two_shards(&mut cluster, [a, b]);
    cluster.spawn(c);
    meet(&mut cluster, c, a);
    cluster.wait("all links", |cluster| {
        all.iter().all(|node| {
            let nodes = reply(cluster, *node, "AUTH pw; CLUSTER NODES");
            nodes.matches(" connected").count() == 3 && !nodes.contains("handshake")
        })
    });
    wait_open(&mut cluster, &all, None);
    for node in all {
        cluster.stop(node);
    }
    let [of_a, of_b, of_c] = all.map(|it| cluster.node_dir(it));
    let spare = &*cluster.dir().join("spare");
    for (from, to) in [(of_c, spare), (of_b, of_c), (of_a, of_b), (spare, of_a)] {
        std::fs::rename(from, to).expect("moved");
    }
    all.into_iter().for_each(|node| cluster.spawn(node));
    let moved = format!("MOVED 3300 127.0.0.1:{}", cluster.port(b));
    wait(&mut cluster, &[a, c], "AUTH pw; GET b", &moved);
}

#[test]
fn a_node_can_be_invited_after_a_command_has_changed_the_password() {
    let mut cluster = Cluster::new();
    let config = ["durability quorum", "requirepass pw", "primaryauth pw"];
    let both @ [a, _] = [(); 2].map(|()| cluster.add_node(&config));
    two_shards(&mut cluster, both);
    wait_open(&mut cluster, &both, None);
    check(
        &cluster,
        &[a],
        "AUTH pw; ACL SETUSER default >new <pw",
        "OK",
    );
    let new = cluster.add_node(&["durability quorum", "requirepass new", "primaryauth new"]);
    cluster.spawn(new);
    let meet = format!("AUTH new; CLUSTER MEET 127.0.0.1 {}", cluster.port(new));
    wait(&mut cluster, &[new], "AUTH new", "OK");
    check(&cluster, &[a], &meet, "OK");
    let all = [both[0], both[1], new];
    wait(
        &mut cluster,
        &all,
        "AUTH new; CLUSTER INFO",
        "known_nodes:3",
    );
    wait(
        &mut cluster,
        &all,
        "AUTH new; HOLDFAST REPORT",
        "\"open_bus\":null",
    );
}
