//! Tests loads that are small for each client or command, but do not fit into a node together.

use super::{cap, expand, send};
use crate::harness::client::words;
use crate::harness::cluster::NodeRef;
use crate::harness::{Client, Cluster};
use crate::proxy::Proxy;
use std::io::Write;

/// Stores values of 1 MB, named by their numbers, until about `spare_mb` are left.
pub(super) fn fill(client: &mut Client, spare_mb: usize) {
    let is_full =
        |key: &usize| words(&client.run(&format!("SETRANGE {key} 999999 x"))).contains("OOM");
    let keys = (0..200).find(is_full).expect("the limit applies");
    for key in keys.saturating_sub(spare_mb).max(1)..keys {
        client.run(&format!("DEL {key}"));
    }
}

pub(super) fn plain() -> (Cluster, NodeRef) {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    limit(&mut cluster, node);
    (cluster, node)
}

fn durable() -> (Cluster, NodeRef) {
    let mut cluster = Cluster::steady();
    cluster.add_durable_server();
    let node = cluster.primary();
    limit(&mut cluster, node);
    (cluster, node)
}

/// Caps a node's memory, and waits until the node has noticed.
fn limit(cluster: &mut Cluster, node: NodeRef) {
    cap(cluster.pid(node));
    let mut client = cluster.client(node);
    cluster.wait("the limit to apply", |_| {
        let reply = words(&client.run("CF.RESERVE probe 250000000"));
        client.run("DEL probe");
        reply.contains("memory")
    });
}

#[test]
fn simultaneous_large_reads_through_a_proxy_all_succeed() {
    let (mut cluster, node) = durable();
    let proxy = Proxy::start(&cluster, node, "");
    let mut admin = cluster.client(node);
    admin.run("SETRANGE page 999999 x");
    let mut clients = Vec::from_iter((0..150).map(|_| proxy.client()));
    for client in &mut clients {
        let lines = b"XREAD BLOCK 0 STREAMS start 0\nGET page\n";
        client.socket().write_all(lines).expect("sent");
    }
    cluster.wait("all clients to block", |_| {
        admin.info("clients", "blocked_clients").as_deref() == Some("150")
    });
    admin.run("XADD start * f v");
    for client in &mut clients {
        client.receive().expect("the entry");
        assert_eq!(
            words(&client.receive().expect("the value")).len(),
            1_000_000
        );
    }
    assert_eq!(cluster.ended(node), None, "{}", cluster.log(node));
}

#[test]
fn a_proxy_refuses_a_command_whose_copies_for_all_shards_do_not_fit() {
    let mut cluster = Cluster::steady();
    let (_, witness) = cluster.add_durable_shards(2);
    let proxy = Proxy::start(&cluster, witness, "");
    cap(proxy.pid());
    cluster.wait("the limit to apply", |_| {
        let reply = send(&mut proxy.client(), &["SCRIPT EXISTS < PAGE >"], 1200);
        reply.expect("a reply").contains("OOM")
    });
    assert_eq!(proxy.client().ask("DBSIZE"), "0");
}

#[test]
fn dropping_many_subscriptions_at_once_stops_no_node() {
    let (mut cluster, node) = durable();
    let [mut admin, mut subscriber] = [(); 2].map(|()| cluster.client(node));
    let is_evicted = (0..1000).any(|batch| {
        let command = expand(&format!("SUBSCRIBE < {batch:01000}:NTH >"), 100);
        subscriber.socket().write_all(&command).is_err()
            || (0..100).any(|_| subscriber.receive().is_err())
    });
    assert!(is_evicted);
    let other = cluster.nodes().find(|it| *it != node).expect("a node");
    let mut other = cluster.client(other);
    cluster.wait("the other node to forget the channels", |_| {
        words(&other.run("PUBSUB CHANNELS *:99")).len() < 1000
    });
    assert_eq!(admin.ask("INCR n"), "1");
}

#[test]
fn pushes_that_one_script_causes_stop_no_node() {
    for (listen, calls) in [
        ("MONITOR", "redis.call('EXISTS',ARGV[1]..ARGV[1])"),
        (
            "CLIENT TRACKING ON BCAST",
            "redis.call('SET',ARGV[1]..i,1)redis.call('DEL',ARGV[1]..i)",
        ),
    ] {
        let (cluster, node) = plain();
        let [mut client, mut listener] = [(); 2].map(|()| cluster.client(node));
        fill(&mut client, 20);
        listener.run("HELLO 3");
        listener.ok(listen);
        let script = format!("EVAL for\ti=1,TIMES\tdo\t{calls}end 0 PAGE");
        send(&mut client, &[&script], 6000).expect(listen);
        assert_eq!(client.ask("STRLEN 0"), "1000000");
    }
}

#[test]
fn io_threads_do_not_read_ahead_of_a_full_node() {
    let mut cluster = Cluster::steady();
    let threads = ["io-threads 3", "io-threads-always-active yes"];
    let node = cluster.add_node(&[&crate::following::PLAIN[..], &threads].concat());
    cluster.start(node);
    limit(&mut cluster, node);
    let mut admin = cluster.client(node);
    fill(&mut admin, 0);
    let mut clients = Vec::from_iter((0..400).map(|_| cluster.client(node)));
    clients.iter_mut().for_each(|it| drop(it.run("PING")));
    admin.socket().write_all(b"DEBUG SLEEP 1\n").expect("sent");
    let command = expand(&format!("SET k {}", "x".repeat(100_000)), 0);
    // Each client is either refused or closed.
    clients.retain_mut(|it| it.socket().write_all(&command).is_ok());
    clients.iter_mut().for_each(|it| drop(it.receive()));
    admin.receive().expect("the node runs");
    assert_eq!(admin.ask("STRLEN 0"), "1000000");
}
