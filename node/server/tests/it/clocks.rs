//! Tests for the time that commands see, and for nodes whose wall clock is wrong.

use crate::backup::Archive;
use crate::harness::client::words;
use crate::harness::{Cluster, NodeRef};
use crate::log_reader::{info, records_after};
use crate::status::expect;
use crate::tools;
use holdfast_archive::format_time;
use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

/// Adds an hour to the wall clock while the file `$AHEAD` exists, and subtracts one for `$BEHIND`.
const SHIM: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int has(const char *name) { return access(getenv(name), F_OK) == 0; }
int clock_gettime(clockid_t clock, struct timespec *time) {
    int shift = clock == CLOCK_REALTIME ? has("AHEAD") - has("BEHIND") : 0;
    int result = syscall(SYS_clock_gettime, clock, time);
    time->tv_sec += 3600 * shift;
    return result;
}
"#;
const HOUR_MS: i64 = 3_600_000;

fn flag(cluster: &Cluster, node: NodeRef, name: &str) -> PathBuf {
    cluster.dir().join(format!("{name}-{}", cluster.port(node)))
}

/// Sets a node's clock `hours` ahead: -1, 0 or 1.
fn shift(cluster: &Cluster, node: NodeRef, hours: i64) {
    for (name, is_set) in [("AHEAD", hours > 0), ("BEHIND", hours < 0)] {
        match is_set {
            true => fs::write(flag(cluster, node, name), "").expect("written"),
            false => drop(fs::remove_file(flag(cluster, node, name))),
        }
    }
}

fn spawn(cluster: &mut Cluster, node: NodeRef) {
    let mut command = cluster.command(node);
    command.env("LD_PRELOAD", cluster.dir().join("clock.so"));
    command.envs(["AHEAD", "BEHIND"].map(|name| (name, flag(cluster, node, name))));
    cluster.spawn_by(node, command);
}

fn cluster_with_shim() -> Cluster {
    let cluster = Cluster::new();
    tools::build_shim(&cluster.dir().join("clock.so"), SHIM);
    cluster
}

/// Returns a durable server, with its primary, replica and witness. The clock of the first listed
/// node, which founds it, starts `hours` ahead.
fn server(hours: i64) -> (Cluster, [NodeRef; 3]) {
    let mut cluster = cluster_with_shim();
    let nodes = cluster.plan_durable_server();
    shift(&cluster, nodes[0], hours);
    nodes.into_iter().for_each(|node| spawn(&mut cluster, node));
    cluster.wait_complete(3);
    cluster.wait_settled([nodes[0], nodes[1]], nodes[2]);
    let primary = cluster.primary();
    let replica = nodes[usize::from(primary == nodes[0])];
    (cluster, [primary, replica, nodes[2]])
}

fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("a time").as_millis() as i64
}

/// Takes a lock for ten minutes. Returns by how many hours its start is ahead of the true time.
fn lock(cluster: &mut Cluster, key: &str) -> i64 {
    let primary = cluster.primary();
    let mut client = cluster.client(primary);
    client.ok(&format!("SET {key} 1 EX 600"));
    let start_ms = client.ask(&format!("PEXPIRETIME {key}"));
    let start_ms = start_ms.parse::<i64>().expect("a time") - 600_000;
    (start_ms - now_ms() + HOUR_MS / 2).div_euclid(HOUR_MS)
}

fn exists(cluster: &mut Cluster, key: &str) -> bool {
    let primary = cluster.primary();
    cluster.client(primary).ask(&format!("EXISTS {key}")) == "1"
}

#[test]
fn a_command_sees_the_time_at_which_it_executes() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(node);
    let mut client = cluster.client(node);
    let pipeline = b"SET token 1 PX 10\r\nDEBUG SLEEP 0.05\r\nEXISTS token\r\n";
    client.socket().write_all(pipeline).expect("sent");
    let replies = [(); 3].map(|()| words(&client.receive().expect("a reply")));
    assert_eq!(replies, ["OK", "OK", "0"]);

    // That includes a blocked command that a transaction wakes.
    client.send(&[b"BLPOP", b"queue", b"0"]).expect("sent");
    let mut other = cluster.client(node);
    cluster.wait("the client to block", |_| {
        other.info("clients", "blocked_clients") == Some("1".into())
    });
    let slow = "MULTI; RPUSH queue expired; PEXPIRE queue 10; DEBUG SLEEP 0.05; EXEC";
    for line in slow.split("; ").chain(["RPUSH queue live"]) {
        other.run(line);
    }
    assert_eq!(words(&client.receive().expect("a reply")), "queue live");
}

#[test]
fn one_wrong_clock_is_reported_and_ends_no_lock() {
    let (mut cluster, [primary, replica, witness]) = server(0);
    shift(&cluster, primary, -1);
    assert_eq!(lock(&mut cluster, "lock"), 0);
    expect(
        &mut cluster,
        "status",
        witness,
        1,
        "s behind the other voters",
    );
    shift(&cluster, primary, 0);
    expect(&mut cluster, "status", witness, 0, "HEALTHY");

    shift(&cluster, replica, 1);
    expect(
        &mut cluster,
        "status",
        witness,
        1,
        "s ahead of the other voters",
    );
    cluster.kill(primary);
    assert!(exists(&mut cluster, "lock"));
    assert_eq!(lock(&mut cluster, "lock"), 0);

    // After a restart of both, nothing shows which of the two clocks is right.
    for node in [replica, witness] {
        cluster.kill(node);
    }
    for node in [replica, witness] {
        spawn(&mut cluster, node);
    }
    assert!(exists(&mut cluster, "lock"));
    assert_eq!(lock(&mut cluster, "disputed"), 1);
    spawn(&mut cluster, primary);
    cluster.wait("the third clock to decide", |it| lock(it, "other") == 0);
}

#[test]
fn a_change_of_two_clocks_is_followed_and_commit_times_do_not_decrease() {
    let (mut cluster, [primary, replica, witness]) = server(0);
    let first = info(&mut cluster.client(primary)).last;
    for hours in [1, 0] {
        for node in [replica, witness] {
            shift(&cluster, node, hours);
        }
        cluster.wait("the majority's time", |it| lock(it, "lock") == hours);
    }
    let primary = cluster.primary();
    let records = records_after(&mut cluster.client(primary), first);
    let times: Vec<u64> = records.iter().filter_map(|it| it.time_ms).collect();
    assert!(times.len() > 1 && times.is_sorted(), "{times:?}");
}

#[test]
fn the_wrong_clock_of_a_founder_sets_no_commit_time() {
    let (mut cluster, [primary, ..]) = server(1);
    let first = info(&mut cluster.client(primary)).last;
    cluster.wait("the third clock to decide", |it| lock(it, "lock") == 0);
    let primary = cluster.primary();
    let records = records_after(&mut cluster.client(primary), first);
    let time_ms = records.last().and_then(|it| it.time_ms).expect("a write");
    assert!(time_ms as i64 <= now_ms() + HOUR_MS / 2, "{time_ms}");
}

#[test]
fn a_restore_knows_of_a_jump_that_no_archiver_has_watched() {
    let mut cluster = cluster_with_shim();
    let node = cluster.add_node(&["cluster-enabled no", "durability quorum"]);
    let target = cluster.add_node(&["cluster-enabled no"]);
    spawn(&mut cluster, node);
    cluster.start(target);
    let primary = cluster.primary();
    let (archive, mut client) = (Archive::new(&cluster, "a"), cluster.client(primary));
    let mut archiver = archive.follow(cluster.port(node), "");
    archiver.wait_for("can be restored from");
    archiver.stop();
    let first = info(&mut client).last;

    // Each step returns a time between its write and the next step.
    let mut step = |hours, write| {
        shift(&cluster, node, hours);
        client.ok(write);
        let time_ms = now_ms();
        while now_ms() < time_ms + 5 {}
        format_time(time_ms as u64 + 2)
    };
    step(0, "SET key before");
    let during = step(1, "SET ahead 1");
    let after = step(0, "SET key after");
    step(0, "SET key last");
    let mut archiver = archive.follow(cluster.port(node), "");
    archiver.catch_up(cluster.client(node));

    let restore = format!("restore --to {} --until", cluster.port(target));
    archive.fails(&format!("{restore} {during}"), "jumped forward");
    let records = records_after(&mut client, first);
    let candidate = format!("--before {} ", records[records.len() - 2].end(first.shard));
    archive.fails(&format!("{restore} {after}"), &candidate);
    archive.ok(&restore.replace("--until", &candidate));
    assert_eq!(cluster.client(target).ask("GET key"), "after");
    assert_eq!(cluster.client(target).ask("GET ahead"), "1");
}
