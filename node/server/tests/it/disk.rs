//! Tests behaviour when the disk is full.

use std::path::PathBuf;
use std::process::Command;

use crate::harness::client::words;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::router::Outcome;
use crate::harness::{Cluster, Load};
use crate::tiering_durable::bulky;
use crate::tools;

/// Names the small file system in the process that [`small_disk`] starts.
const DISK_VARIABLE: &str = "HOLDFAST_TEST_SMALL_DISK";

/// Repeats the calling test in a process that has its own mount namespace, with a tmpfs of `mib`
/// MiB. Returns the mount point in that process, and `None` in the original one.
///
/// An ordinary user can mount a tmpfs there, and it is freed even if the test is killed.
fn small_disk(mib: u32) -> Option<PathBuf> {
    if let Some(path) = std::env::var_os(DISK_VARIABLE) {
        return Some(path.into());
    }
    let unshare = tools::require("unshare")?;
    let dir = tempfile::tempdir().expect("a mount point");
    let script = format!("mount -t tmpfs -o size={mib}m tmpfs \"${DISK_VARIABLE}\" && exec \"$@\"");
    let isolated = |options: &[&str]| {
        let mut command = Command::new(&unshare);
        command.args(options).args(["sh", "-c", &script, "sh"]);
        command.env(DISK_VARIABLE, dir.path());
        command
    };
    // Root needs no user namespace, which some systems disable.
    let choices = [&["--mount"][..], &["--mount", "--map-root-user"]];
    let works = |options: &&[&str]| tools::run(isolated(options).arg("true"), TIME_LIMIT).0;
    let Some(options) = choices.into_iter().find(works) else {
        let why = "a tmpfs needs user namespaces or CAP_SYS_ADMIN";
        tools::skipped("a full disk", why);
        return None;
    };
    let thread = std::thread::current();
    let output = isolated(options)
        .arg(std::env::current_exe().expect("the path of this program"))
        .args(["--exact", thread.name().expect("the name of the test")])
        .output()
        .expect("started");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    // A name that selects no test would also succeed.
    let passed = output.status.success() && text.contains(" 1 passed;");
    assert!(passed, "{text}");
    None
}

/// When the disk of a single-node shard fills up, writes fail with a clear error and no
/// acknowledged write is lost. The node recovers once space is freed.
#[test]
fn a_full_disk_refuses_writes_and_loses_nothing() {
    let Some(disk) = small_disk(24) else {
        return;
    };
    let mut cluster = Cluster::in_dir(&disk);
    // A ballast file that is deleted later to free space.
    let ballast = disk.join("ballast");
    std::fs::write(&ballast, vec![0; 8 << 20]).expect("a ballast of 8 MiB");
    let node = cluster.add_node(&[
        "durability quorum",
        "raft-segment-bytes 1mb",
        "durability-timeout 1000",
    ]);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    cluster.wait_healthy();
    cluster.router().run("SET first 1");

    let load = Load::start(&cluster, "k", 2);
    load.wait_for(10, TIME_LIMIT);
    let mut router = cluster.router();

    let big = vec![b'x'; 64 * 1024];
    let mut refusal = None;
    for n in 0..2000 {
        match router.once(&[b"SET", format!("big:{}", n % 16).as_bytes(), &big]) {
            Outcome::Done(_) => {}
            other => {
                refusal = Some(other);
                break;
            }
        }
    }
    let report = load.finish();
    let refusal = refusal.expect("24 MiB were never full");
    eprintln!("on a full disk: {refusal:?}");

    std::fs::remove_file(&ballast).expect("removed");
    if cluster.ended(node).is_some() {
        // The process may exit if its log is no longer reliable, but must state the reason.
        let log = cluster.log(node);
        assert!(!log.contains("panicked"), "{log}");
        assert!(
            log.to_lowercase().contains("space") || log.to_lowercase().contains("disk"),
            "{log}"
        );
    }
    cluster.kill(node);
    cluster.start(node);
    cluster.wait_healthy();
    report.assert_nothing_lost(&mut cluster.router());
    assert!(cluster.router().run("SET after 1").is_ok());
}

#[test]
fn every_node_of_a_durable_server_names_full_disks_as_the_cause() {
    let Some(disk) = small_disk(32) else {
        return;
    };
    let mut cluster = Cluster::in_dir(&disk)
        .common("raft-election-timeout 1000")
        .common("raft-segment-bytes 1mb")
        .common("durability-timeout 1000");
    let nodes = cluster.add_durable_server();
    let ballast = disk.join("ballast");
    std::fs::write(&ballast, vec![0; 32 << 20]).expect_err("it takes all the room");

    let value = vec![b'x'; 256 << 10];
    for node in nodes {
        cluster.wait("a write and PING to name the full disks", |cluster| {
            let mut client = cluster.client(node);
            let replies = [
                client.try_call(&[b"SET", b"k", &value]),
                client.try_run("PING"),
            ];
            let mut texts = replies.iter().map(|reply| reply.as_ref().map(words));
            texts.all(|text| text.is_ok_and(|text| text.contains("has a full disk")))
        });
    }
    let of_witness = |cluster: &Cluster, field| cluster.client(nodes[2]).info("durability", field);
    cluster.wait("the witness to report its log", |cluster| {
        of_witness(cluster, "durability_witness_shards_unwritable").as_deref() == Some("1")
            && of_witness(cluster, "durability_health").as_deref() == Some("disk_full")
    });

    std::fs::remove_file(&ballast).expect("removed");
    for node in nodes {
        cluster.wait_answers(node);
    }
}

#[test]
fn a_disk_full_of_cold_values_serves_reads_and_recovers_after_deletions() {
    let Some(disk) = small_disk(64) else {
        return;
    };
    let mut cluster = Cluster::in_dir(&disk);
    let node = cluster.add_node(&[
        "durability quorum",
        "raft-segment-bytes 1mb",
        "ext-storage-enabled yes",
        "maxmemory 12mb",
        "raft-log-max-bytes 4mb",
    ]);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    cluster.wait_healthy();
    let mut client = cluster.client(node);
    cluster.wait("tiering", |_| {
        client.info("all", "ext_storage_state").as_deref() == Some("on")
    });
    let set = |n: u64| format!("SET {n} {}", bulky(n));
    let count = (0..2000).find(|n| !client.run(&set(*n)).is_ok());
    let count = count.expect("a refusal");
    assert!(count > 192, "only {count} values fit");
    for n in 0..count {
        assert!(client.ask(&format!("GET {n}")) == bulky(n), "value {n}");
        assert_eq!(client.ask(&format!("DEL {n}")), "1");
    }
    for n in 0..192 {
        cluster.wait("room", |_| client.run(&set(n)).is_ok());
    }
}
