//! Tests behaviour when the disk is full.

use std::path::PathBuf;
use std::process::Command;

use crate::harness::client::words;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::router::Outcome;
use crate::harness::{Cluster, Load};
use crate::tiering_durable::bulky;
use crate::tools;

/// A small tmpfs, unmounted on drop.
struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    fn mount(mib: u32) -> Result<SmallDisk, String> {
        let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
        let path = dir.keep();
        let size = format!("size={mib}m");
        let (success, output) = tools::run(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
                .arg(&path),
            TIME_LIMIT,
        );
        match success {
            true => Ok(SmallDisk { path }),
            false => {
                let _ = std::fs::remove_dir(&path);
                Err(format!(
                    "a small tmpfs cannot be mounted: {}",
                    output.trim()
                ))
            }
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = tools::run(Command::new("umount").arg(&self.path), TIME_LIMIT);
        let _ = std::fs::remove_dir(&self.path);
    }
}

/// When the disk of a single-node shard fills up, writes fail with a clear error and no
/// acknowledged write is lost. The node recovers once space is freed.
#[test]
fn a_full_disk_refuses_writes_and_loses_nothing() {
    if tools::require("mount").is_none() {
        return;
    }
    let disk = match SmallDisk::mount(24) {
        Ok(disk) => disk,
        Err(why) => return tools::skipped("a full disk", &why),
    };
    let mut cluster = Cluster::in_dir(&disk.path);
    // A ballast file that is deleted later to free space.
    let ballast = disk.path.join("ballast");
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
    if tools::require("mount").is_none() {
        return;
    }
    let disk = match SmallDisk::mount(32) {
        Ok(disk) => disk,
        Err(why) => return tools::skipped("full disks", &why),
    };
    let mut cluster = Cluster::in_dir(&disk.path)
        .common("raft-election-timeout 1000")
        .common("raft-segment-bytes 1mb")
        .common("durability-timeout 1000");
    let nodes = cluster.add_durable_server();
    let ballast = disk.path.join("ballast");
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
    if tools::require("mount").is_none() {
        return;
    }
    let disk = match SmallDisk::mount(64) {
        Ok(disk) => disk,
        Err(why) => return tools::skipped("a disk full of cold values", &why),
    };
    let mut cluster = Cluster::in_dir(&disk.path);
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
