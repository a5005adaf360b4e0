//! Tests for nodes whose disk does not complete its syncs.

use crate::harness::client::{Reply, words};
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, NodeRef};
use crate::status::holdfast;
use crate::tools;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// Blocks every sync for as long as the file named by `HANG_FILE` exists.
const SHIM: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static void hang(void) { while (access(getenv("HANG_FILE"), F_OK) == 0) usleep(10000); }
int fsync(int file) { hang(); return syscall(SYS_fsync, file); }
int fdatasync(int file) { hang(); return syscall(SYS_fdatasync, file); }
"#;

fn hang_file(cluster: &Cluster, node: NodeRef) -> PathBuf {
    cluster.dir().join(format!("hang-{}", cluster.port(node)))
}

#[track_caller]
fn wait_field(cluster: &mut Cluster, node: NodeRef, field: &str, value: &str) {
    cluster.wait(&format!("{field}:{value}"), |cluster| {
        cluster.client(node).info("durability", field).as_deref() == Some(value)
    });
}

fn spawn_with_shim(cluster: &mut Cluster, nodes: &[NodeRef]) {
    let shim = cluster.dir().join("hang.so");
    tools::build_shim(&shim, SHIM);
    for &node in nodes {
        let mut command = cluster.command(node);
        command.env("LD_PRELOAD", &shim);
        command.env("HANG_FILE", hang_file(cluster, node));
        cluster.spawn_by(node, command);
    }
}

#[test]
fn an_idle_primary_with_a_hung_disk_hands_over_and_recovers() {
    let mut cluster = Cluster::new();
    let nodes = cluster.plan_durable_server();
    spawn_with_shim(&mut cluster, &nodes);
    cluster.wait_complete(3);
    let old = cluster.primary();
    let new = nodes[usize::from(old == nodes[0])];
    wait_field(&mut cluster, old, "durability_voters_to_spare", "1");

    fs::write(hang_file(&cluster, old), "").expect("written");
    wait_field(&mut cluster, old, "durability_health", "disk_hung");
    wait_field(&mut cluster, new, "durability_role", "leader");
    wait_field(&mut cluster, new, "durability_voters_to_spare", "0");
    let mut client = cluster.client(old);
    let state = client.info("durability", "durability_log_state");
    assert!(state.is_some_and(|it| it.contains("disk")));
    // The former primary cannot persist its vote, but must still forward commands.
    client.ok("SET key value");
    cluster.wait_log(old, "The disk hangs");
    // It cannot save users either, but must apply every change.
    for (change, has_user) in [("ACL SETUSER u", true), ("ACL DELUSER u", false)] {
        assert!(!matches!(cluster.client(new).run(change), Reply::Error(_)));
        cluster.wait(change, |_| {
            words(&client.run("ACL USERS")).ends_with(" u") == has_user
        });
    }
    assert_eq!(client.ask("PING"), "PONG");

    fs::remove_file(hang_file(&cluster, old)).expect("removed");
    wait_field(&mut cluster, old, "durability_health", "ready");
    wait_field(&mut cluster, new, "durability_voters_to_spare", "1");
}

#[test]
fn a_primary_whose_disk_hangs_during_a_finalization_hands_over() {
    let mut cluster = Cluster::new().common("debug-format-level 10");
    let nodes = cluster.add_durable_server();
    for node in nodes {
        cluster.stop(node);
        cluster.configure(node, "debug-format-level 0");
    }
    spawn_with_shim(&mut cluster, &nodes);
    cluster.wait_complete(3);
    let old = cluster.primary();
    let new = nodes[usize::from(old == nodes[0])];
    wait_field(&mut cluster, old, "durability_voters_to_spare", "1");

    fs::write(hang_file(&cluster, old), "").expect("written");
    let mut operator = cluster.client(old);
    let finalize = |client: &mut Client| client.send(&[b"HOLDFAST", b"FINALIZE"]).expect("sent");
    finalize(&mut operator);
    let raft_dir = cluster.node_dir(old).join("raft");
    cluster.wait("the new stage to reach the disk", |_| {
        // The node refuses until it knows the releases of the others.
        if operator.has_input() {
            assert!(matches!(operator.receive(), Ok(Reply::Error(_))));
            finalize(&mut operator);
        }
        let mut files = fs::read_dir(&raft_dir).expect("listed").flatten();
        files.any(|it| it.file_name().to_string_lossy().starts_with("upgrade-11."))
    });
    wait_field(&mut cluster, new, "durability_role", "leader");
    wait_field(&mut cluster, old, "durability_health", "disk_hung");
    wait_field(&mut cluster, new, "durability_log_level", "10");

    fs::remove_file(hang_file(&cluster, old)).expect("removed");
    wait_field(&mut cluster, new, "durability_log_level", "11");
}

#[test]
fn a_node_whose_disk_has_just_hung_reports_and_is_replaced() {
    let cluster = &mut Cluster::new();
    let [primary, old, new] = [(); 3].map(|()| cluster.add_node(&["durability quorum"]));
    let witness = cluster.add_witness();
    // The control loop waits for `nodes.conf` for a quarter of this time.
    cluster.configure(old, "cluster-node-timeout 32000");
    spawn_with_shim(cluster, &[old]);
    cluster.wait_answers(old);
    cluster.start_all();
    let (code, text) = holdfast(cluster, "form", &[primary, old, witness]);
    assert_eq!(code, Some(0), "{text}");

    fs::write(hang_file(cluster, old), "").expect("written");
    let mut saver = cluster.client(old);
    saver.send(&[b"CLUSTER", b"SAVECONFIG"]).expect("sent");
    let mut client = cluster.client(old);
    // A report that waited for the control loop would arrive only after the error.
    let mut reports = 0;
    while !saver.has_input() {
        assert!(client.ask("HOLDFAST REPORT").contains(&cluster.id(primary)));
        reports += 1;
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(reports > 4, "{reports} reports");
    assert!(matches!(saver.receive(), Ok(Reply::Error(_))));

    let [old_port, new_port] = [old, new].map(|it| cluster.port(it));
    let line = format!("node replace {old_port} --with {new_port} --yes --node");
    let (code, text) = holdfast(cluster, &line, &[old]);
    assert!(code == Some(0) && text.contains("Healthy"), "{text}");
}

#[test]
fn a_replica_aborts_an_rdb_file_that_hangs_instead_of_buffering_for_it() {
    let mut cluster = Cluster::steady().common("maxmemory 200mb");
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = nodes[usize::from(primary == nodes[0])];
    let overwrite = |cluster: &mut Cluster, letter: &str| {
        let (mut writer, mut reader) = (cluster.client(primary), cluster.client(replica));
        let value = letter.repeat(100_000);
        (0..320).for_each(|n| writer.ok(&format!("SET {n} {value}")));
        reader.ok("READONLY");
        cluster.wait("the last write", |_| {
            reader.ask("GETRANGE 319 0 0") == letter
        });
    };
    overwrite(&mut cluster, "a");
    // Opening a pipe blocks until it has a reader.
    let file = format!("temp-{}-1.rdb", cluster.pid(replica));
    let file = cluster.node_dir(replica).join(file);
    assert!(tools::run(Command::new("mkfifo").arg(file), TIME_LIMIT).0);
    cluster.wait("the save to start", |it| {
        words(&it.client(replica).run("BGSAVE")) == "Background saving started"
    });
    overwrite(&mut cluster, "b");
    cluster.wait("the save to be aborted", |it| {
        it.log(replica).contains("Background saving aborted")
    });
}
