//! What clients and tools see at a former primary while it loads its data.

use crate::harness::client::{Client, words};
use crate::harness::{Cluster, NodeRef};
use crate::{standby, tools};
use holdfast_feed::Which;
use std::fs;

/// Blocks the thread that decodes a snapshot for as long as the file named by `HOLD_FILE` exists.
const SHIM: &str = r#"
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int pthread_setname_np(unsigned long thread, const char *name) {
    while (!strcmp(name, "snapshot-decode") && !access(getenv("HOLD_FILE"), F_OK)) usleep(10000);
    return 0;
}
"#;

/// Kills the primary `old`, and runs `check` while it loads again.
fn while_loading(cluster: &mut Cluster, [old, new]: [NodeRef; 2], check: impl Fn(&mut Cluster)) {
    let mut client = cluster.client(old);
    client.ok("SET k 1");
    crate::log_reader::pin(&mut client, Which::Since(1));
    cluster.kill(old);
    cluster.wait("the failover", |it| it.client(new).run("SET k 2").is_ok());

    let [shim, hold] = ["hold.so", "hold"].map(|name| cluster.dir().join(name));
    tools::build_shim(&shim, SHIM);
    fs::write(&hold, "").expect("written");
    let mut command = cluster.command(old);
    command.env("LD_PRELOAD", &shim).env("HOLD_FILE", &hold);
    cluster.spawn_by(old, command);
    cluster.wait("the node to listen", |it| {
        Client::connect(it.port(old)).is_ok()
    });
    check(cluster);
    assert!(cluster.client(old).error("PING").starts_with("LOADING"));
    fs::remove_file(hold).expect("removed");
    cluster.wait_answers(old);
}

#[test]
fn a_cluster_node_redirects_and_describes_the_topology() {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    let old = cluster.primary_of(0);
    let new = nodes[usize::from(old == nodes[0])];
    let (old_id, new_id) = (cluster.id(old), cluster.id(new));
    while_loading(&mut cluster, [old, new], |cluster| {
        for node in [old, new] {
            cluster.wait("a loading replica", |it| {
                words(&it.client(node).run("CLUSTER SHARDS")).contains("health loading")
            });
            let slots = words(&cluster.client(node).run("CLUSTER SLOTS"));
            assert!(
                slots.contains(&new_id) && !slots.contains(&old_id),
                "{slots}"
            );
        }
        let mut client = cluster.client(old);
        client.ok("READONLY");
        let moved = format!("MOVED 7629 127.0.0.1:{}", cluster.port(new));
        for line in ["INCR k", "GET k"] {
            assert_eq!(client.error(line), moved);
        }
    });
}

#[test]
fn a_node_of_a_durable_server_forwards_and_learns_new_users() {
    let (mut cluster, nodes) = Cluster::durable_server();
    let old = cluster.primary();
    let new = nodes[usize::from(old == nodes[0])];
    while_loading(&mut cluster, [old, new], |cluster| {
        let mut client = cluster.client(old);
        cluster.wait("a forwarded read", |_| words(&client.run("GET k")) == "2");
        cluster.client(new).ok("ACL SETUSER u on >secret +@all ~*");
        cluster.wait("the user", |_| client.run("AUTH u secret").is_ok());
        assert_eq!(client.ask("INCR k"), "3");
    });
}

#[test]
fn a_loading_replica_prevents_neither_a_standby_nor_a_switchover() {
    let (_east, from) = standby::lone_server();
    let (mut west, nodes) = Cluster::durable_server();
    let old = west.primary();
    let new = nodes[usize::from(old == nodes[0])];
    while_loading(&mut west, [old, new], |west| {
        let to = west.port(new);
        let output = standby::succeed(&format!("create --from {from} --to {to} --replace"));
        let warning = format!(":{} is stopped or loading", west.port(old));
        assert!(output.contains(&warning), "{output}");
        assert_eq!(output.matches("stopped or loading").count(), 1, "{output}");
        standby::succeed(&format!("switchover --to {to}"));
        west.client(new).ok("SET k 3");
    });
}
