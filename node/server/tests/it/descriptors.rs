//! Tests that all listeners share one budget of file descriptors.

use crate::harness::client::words;
use crate::harness::cluster::free_port;
use crate::harness::{Client, Cluster};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

const FILES: u64 = 256;

/// Opens connections until one is refused.
fn fill(port: u16) -> Vec<Client> {
    let connect = || {
        let mut client = Client::connect(port).ok()?;
        let reply = words(&client.try_run("PING").ok()?);
        (reply == "PONG").then_some(client)
    };
    std::iter::from_fn(connect).collect()
}

#[test]
fn full_listeners_leave_descriptors_for_files_peers_and_probes() {
    let mut cluster = Cluster::steady();
    let all = cluster.plan_durable_server();
    let ports = all.map(|node| {
        let (sentinel, metrics) = (free_port(), free_port());
        cluster.configure(
            node,
            &format!("sentinel-port {sentinel}\nmetrics-port {metrics}"),
        );
        cluster.spawn(node);
        (node, sentinel, metrics)
    });
    cluster.wait_joined(&all);
    let primary = cluster.primary();
    let (_, sentinel, metrics) = *ports.iter().find(|it| it.0 == primary).unwrap();
    let limit = Rlimit {
        current: Some(FILES),
        maximum: Some(FILES),
    };
    prlimit(
        Pid::from_raw(cluster.pid(primary) as i32),
        Resource::Nofile,
        limit,
    )
    .unwrap();

    let sentinels = fill(sentinel);
    let mut clients = fill(cluster.port(primary));
    assert!(sentinels.len() > 50 && clients.len() > 10);
    let (bus, mut idle) = (cluster.cluster_port(primary), Vec::new());
    for (port, head) in [(bus, ""), (bus, "RCmb"), (metrics, "")].repeat(70) {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        // The node may have closed it already.
        let _ = stream.write_all(head.as_bytes());
        idle.push(stream);
    }
    crate::metrics::scrape(metrics);
    clients[0].ok("SAVE");
    clients[0].ok("SET key value");

    // A restarted replica needs new links in both directions.
    let replica = all[usize::from(all[0] == primary)];
    cluster.kill(replica);
    cluster.start(replica);
    cluster.wait("a forwarded write", |it| {
        words(&it.client(replica).run("SET key new")) == "OK"
    });
    assert!(!cluster.log(primary).contains("Too many open files"));
}

#[test]
fn a_node_without_room_for_clients_does_not_start() {
    for (files, directive) in [(64, "durability quorum"), (128, "io-threads 32")] {
        let mut cluster = Cluster::new();
        let node = cluster.add_node(&[directive]);
        let (server, mut shell) = (cluster.command(node), Command::new("sh"));
        shell
            .arg("-c")
            .arg(format!("ulimit -n {files} && exec \"$0\" \"$@\""));
        shell.arg(server.get_program()).args(server.get_args());
        let (is_ok, output) = crate::tools::run(&mut shell, Duration::from_secs(60));
        assert!(!is_ok && output.contains("no room for clients"), "{output}");
    }
}
