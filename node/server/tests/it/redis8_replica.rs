//! Tests of Holdfast as a replica of Redis 8.8, and of migrations from it.

mod contents;
mod differential;
mod incomplete;
mod migrate;
pub mod writes;

use crate::harness::client::Reply;
use crate::harness::{Client, Cluster, NodeRef};
use crate::replication::wait_files_written;
use crate::tools;
use holdfast_testkit::notation;

const ALONE: [&str; 4] = [
    "cluster-enabled no",
    "save \"\"",
    "enable-debug-command yes",
    "repl-diskless-sync-delay 0",
];
const LIKE_REDIS: &str = "extended-redis-compatibility yes";

fn start_redis(cluster: &mut Cluster, config: &[&str]) -> Option<NodeRef> {
    let node = cluster.add_program(tools::redis8_server()?, &[&ALONE, config].concat(), false);
    cluster.start(node);
    Some(node)
}

fn start_holdfast(cluster: &mut Cluster, config: &[&str]) -> NodeRef {
    let node = cluster.add_node(&[&ALONE, config].concat());
    cluster.start(node);
    node
}

fn info(cluster: &Cluster, node: NodeRef, field: &str) -> String {
    cluster
        .client(node)
        .info("replication durability", field)
        .unwrap_or_default()
}

#[track_caller]
fn wait_info(cluster: &mut Cluster, node: NodeRef, field: &str, value: &str) {
    cluster.wait(&format!("{field}:{value}"), |it| {
        info(it, node, field) == value
    });
}

fn follow(cluster: &mut Cluster, replica: NodeRef, primary: NodeRef) {
    let line = format!("REPLICAOF 127.0.0.1 {}", cluster.port(primary));
    cluster.wait(&line, |it| it.client(replica).run(&line).is_ok());
    catch_up(cluster, replica, primary);
}

fn catch_up(cluster: &mut Cluster, replica: NodeRef, primary: NodeRef) {
    wait_info(cluster, replica, "master_link_status", "up");
    cluster.wait("the replica to catch up", |it| {
        info(it, replica, "slave_repl_offset") == info(it, primary, "master_repl_offset")
    });
}
