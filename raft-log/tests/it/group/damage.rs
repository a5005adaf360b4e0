//! Tests of damaged files, detected at startup or by the scrub, and repaired from memory or from
//! other members.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_raft_log::disk::{Disk, MemDisk};
use holdfast_raft_log::{
    Amendments, Group, GroupConfig, Role, StartError, find_damage, rebuild, salvage,
};

use crate::common::cluster::{Cluster, LONG, compact_early, run, steady};
use crate::common::{ListApp, Node, config, id, until};

fn files(disk: &MemDisk, node: u8, extension: &str) -> Vec<PathBuf> {
    let mut files = disk.files();
    files.retain(|path| path.starts_with(format!("/node{node}")));
    files.retain(|path| path.extension().is_some_and(|it| it == extension));
    files
}

fn flip_at(disk: &MemDisk, path: &Path, offset: usize) {
    let mut content = disk.content(path).unwrap();
    content[offset] ^= 2;
    disk.set_content(path, content);
}

/// Flips one bit of `text` in a node's log.
fn flip(disk: &MemDisk, node: u8, text: &str) {
    let found = files(disk, node, "log").into_iter().find_map(|path| {
        let content = disk.content(&path)?;
        let mut windows = content.windows(text.len());
        Some((windows.position(|it| it == text.as_bytes())?, path))
    });
    let (offset, path) = found.expect("the log has the text");
    flip_at(disk, &path, offset);
}

fn lose_watermark(disk: &MemDisk, node: u8) {
    disk.set_content(Path::new(&format!("/node{node}/synced")), Vec::new());
}

async fn until_repaired(node: &Node, items: &[String]) {
    until("the node is repaired", LONG, || {
        !node.group.is_repairing() && node.items() == items
    })
    .await;
}

fn scrub_often(config: &mut GroupConfig) {
    compact_early(config);
    config.scrub_pause = Duration::from_millis(50);
}

/// While only the stopped leader has an intact copy of an acknowledged write, no other node may
/// become leader.
#[test]
fn a_damaged_last_entry_is_not_lost_in_an_election() {
    for damage in 0..4 {
        run(async {
            let cluster = Cluster::new(|_| {});
            let [a, b, witness] = cluster.three(Role::Witness).await;
            witness.stop().await;
            assert!(a.write("acknowledged").await);
            let items = a.items();
            b.stop().await;
            a.stop().await;
            flip(&cluster.disk, 1, "acknowledged");
            match damage {
                0 => {}
                1 => lose_watermark(&cluster.disk, 1),
                // Make the damage look like a torn write.
                _ => {
                    let segment = files(&cluster.disk, 1, "log").pop().unwrap();
                    let mut content = cluster.disk.content(&segment).unwrap();
                    let at = content.windows(5).position(|it| it == b"cckno").unwrap();
                    content[at..].fill(0);
                    cluster.disk.set_content(&segment, content);
                    match damage {
                        2 => flip_at(&cluster.disk, Path::new("/node1/synced"), 50),
                        _ => lose_watermark(&cluster.disk, 1),
                    }
                }
            }

            // The pending repair must survive a restart, after which the log looks intact.
            cluster.start(1, Role::Data).await.stop().await;
            let b = cluster.start(1, Role::Data).await;
            let witness = cluster.start(2, Role::Witness).await;
            tokio::time::sleep(b.group.election_timeout() * 8).await;
            assert!(b.group.is_repairing());
            assert_eq!(b.group.status().leader, None);
            assert_eq!(witness.group.status().leader, None);
            // A torn write is not kept.
            assert!(damage == 3 || !files(&cluster.disk, 1, "quarantined").is_empty());

            let a = cluster.start(0, Role::Data).await;
            until_repaired(&b, &items).await;
            assert!(files(&cluster.disk, 1, "quarantined").is_empty());
            a.stop().await;
            until("the repaired node leads", LONG, || b.leadership().is_some()).await;
            assert_eq!(b.items(), items);
        });
    }
}

#[test]
fn members_that_all_lost_their_watermarks_verify_each_other() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, witness] = cluster.three(Role::Witness).await;
        b.stop().await;
        assert!(a.write("kept").await);
        witness.stop().await;
        a.stop().await;
        (0..3).for_each(|node| lose_watermark(&cluster.disk, node));
        let a = cluster.start(0, Role::Data).await;
        assert!(a.group.is_repairing());
        let b = cluster.start(1, Role::Data).await;
        let _witness = cluster.start(2, Role::Witness).await;
        for node in [&a, &b] {
            until_repaired(node, &["kept".to_owned()]).await;
        }
    });
}

#[test]
fn a_sole_member_and_a_member_of_an_earlier_release_need_no_watermark() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        assert!(a.write("kept").await);
        a.stop().await;
        lose_watermark(&cluster.disk, 0);
        let a = cluster.start(0, Role::Data).await;
        until("it leads", LONG, || a.leadership().is_some()).await;
        assert_eq!(a.items(), ["kept"]);

        cluster.join(1, Role::Data).await.stop().await;
        a.stop().await;
        for name in ["/node0/synced", "/node0/lives.copy"] {
            cluster.disk.remove(Path::new(name)).await.unwrap();
        }
        assert!(!cluster.start(0, Role::Data).await.group.is_repairing());
    });
}

/// A damaged snapshot or segment must be repaired even while the witness is down, because a member
/// that knows which entries it has lost still votes for a candidate that has them.
#[test]
fn a_damaged_snapshot_or_segment_is_repaired_while_the_witness_is_away() {
    for extension in ["snapshot", "log"] {
        run(async {
            let cluster = Cluster::new(compact_early);
            let [a, b, witness] = cluster.three(Role::Witness).await;
            a.write_many(150, 1000).await;
            until("the log is compacted", LONG, || {
                b.group.status().purged.is_some()
            })
            .await;
            witness.stop().await;
            assert!(a.write("last").await);
            let items = a.items();
            b.stop().await;
            a.stop().await;
            for path in files(&cluster.disk, 1, extension) {
                flip_at(&cluster.disk, &path, 100);
            }
            let b = cluster.start(1, Role::Data).await;
            assert!(b.group.is_repairing());
            let _a = cluster.start(0, Role::Data).await;
            until_repaired(&b, &items).await;
            b.stop().await;
            assert!(!cluster.start(1, Role::Data).await.group.is_repairing());
        });
    }
}

/// The founding member must not lead with a damaged log, although the valid prefix of that log
/// lists it as the only voter.
#[test]
fn the_founder_does_not_lead_with_the_prefix_of_its_log() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        assert!(a.write("first").await && a.write("second").await);
        let b = cluster.join(1, Role::Data).await;
        let _witness = cluster.join(2, Role::Witness).await;
        assert!(a.write("third").await);
        let items = a.items();
        a.stop().await;
        flip(&cluster.disk, 0, "second");
        let a = cluster.start(0, Role::Data).await;
        until_repaired(&a, &items).await;
        until("the other node has all", LONG, || b.items() == items).await;
        assert_eq!(a.group.failed().get(), None);
    });
}

#[test]
fn the_only_member_refuses_to_start_until_it_is_rebuilt() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        assert!(a.write("first").await && a.write("second").await);
        a.stop().await;
        flip(&cluster.disk, 0, "second");
        let (server, door) = cluster.serve(0).await;
        let disk: Arc<dyn Disk> = Arc::new(cluster.disk.clone());
        let config = crate::common::config(0, Role::Data);
        let (dir, app) = (config.dir.clone(), holdfast_raft_log::NoApp);
        let started = Group::start(config, disk.clone(), app, &server).await;
        assert!(matches!(started, Err(StartError::Corrupt { .. })));
        assert!(files(&cluster.disk, 0, "quarantined").is_empty());
        door.0.abort();
        let _ = door.0.await;
        server.stop().await;

        assert!(find_damage(&disk, &dir).await.unwrap().is_some());
        salvage(&disk, &dir).await.unwrap();
        rebuild(&disk, &dir, &Amendments::default()).await.unwrap();
        let a = cluster.start(0, Role::Data).await;
        until("it leads", LONG, || a.leadership().is_some()).await;
        assert_eq!(a.items(), ["first"]);
    });
}

#[test]
fn a_survivor_with_a_damaged_watermark_is_rebuilt() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        assert!(a.write("first").await);
        b.stop().await;
        a.stop().await;
        flip_at(&cluster.disk, Path::new("/node0/synced"), 30);
        let disk: Arc<dyn Disk> = Arc::new(cluster.disk.clone());
        let dir = Path::new("/node0");

        assert!(find_damage(&disk, dir).await.unwrap().is_some());
        salvage(&disk, dir).await.unwrap();
        rebuild(&disk, dir, &Amendments::default()).await.unwrap();
        let a = cluster.start(0, Role::Data).await;
        until("it leads", LONG, || a.leadership().is_some()).await;
        assert_eq!(a.items(), ["first"]);
    });
}

#[test]
fn damage_that_the_snapshot_covers_needs_no_peer() {
    run(async {
        let cluster = Cluster::new(|config| config.segment_bytes = 16 << 10);
        let a = cluster.one().await;
        assert!(a.write("covered").await);
        a.write_many(40, 1000).await;
        a.group.request_snapshot();
        until("a snapshot", LONG, || a.group.latest_snapshot().is_some()).await;
        assert!(a.write("later").await);
        let items = a.items();
        a.stop().await;
        flip(&cluster.disk, 0, "covered");
        let a = cluster.start(0, Role::Data).await;
        until_repaired(&a, &items).await;
        assert_eq!(a.group.status().scrub.damaged_files, 1);
    });
}

#[test]
fn a_member_whose_peers_were_removed_does_not_wait_for_them() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        b.group.leave().await.unwrap();
        b.stop().await;
        assert!(a.write("last").await);
        until("the peer is forgotten", LONG, || {
            let lives = cluster.disk.content(Path::new("/node0/lives")).unwrap();
            !String::from_utf8_lossy(&lives).contains(&id(1).to_string())
        })
        .await;
        a.stop().await;
        flip(&cluster.disk, 0, "last");
        let started = cluster.try_start(0, Role::Data).await;
        assert!(matches!(started, Err(StartError::Corrupt { .. })));
    });
}

/// When the scrub finds damaged files on a running data node, the node must replace them without a
/// peer and stay leader.
#[test]
fn the_scrub_replaces_damaged_files_of_a_running_data_node() {
    run(async {
        let cluster = Cluster::new(scrub_often);
        let (a, disk) = (cluster.one().await, &cluster.disk);
        let leadership = a.leadership();
        assert!(a.write("first").await && a.write("second").await);
        let found = || a.group.status().scrub.damaged_files;
        let until_replaced = async |count| {
            until("the damage is repaired", LONG, || {
                found() == count && !a.group.is_damaged()
            })
            .await;
        };
        flip(disk, 0, "first");
        until_replaced(1).await;
        flip_at(disk, &a.group.latest_snapshot().unwrap().path, 3);
        until_replaced(2).await;
        let small = ["identity", "secret.copy", "snapshots/current"];
        for name in small {
            flip_at(disk, &Path::new("/node0").join(name), 30);
        }
        until_replaced(5).await;
        disk.deny(&a.group.latest_snapshot().unwrap().path);
        until_replaced(6).await;
        disk.deny(files(disk, 0, "log").iter().max().unwrap());
        until_replaced(7).await;
        assert_eq!(a.leadership(), leadership);
        assert!(a.group.status().scrub.bytes > 0);
        a.stop().await;
        let a = cluster.start(0, Role::Data).await;
        assert_eq!(a.items(), ["first", "second"]);
        assert_eq!(a.group.status().scrub.damaged_files, 0);
    });
}

#[test]
fn a_leader_that_reads_a_damaged_entry_sends_a_snapshot_instead() {
    run(async {
        let cluster = Cluster::new(|config| (config.cache_bytes, config.scrub_rate) = (0, 0));
        let [a, b, _witness] = cluster.three(Role::Witness).await;
        b.stop().await;
        assert!(a.write("missed").await && a.write("later").await);
        flip(&cluster.disk, 0, "missed");
        let b = cluster.start(1, Role::Data).await;
        until_repaired(&b, &a.items()).await;
        assert_eq!(a.group.failed().get(), None);
    });
}

/// The node reopens a witness's log that has failed because of damage, and exits on other failures.
#[test]
fn a_failed_witness_reports_damage_after_the_damaged_segment_is_gone() {
    run(async {
        let cluster = Cluster::new(scrub_often);
        let witness = cluster.start(0, Role::Witness).await;
        // The writer replaces a segment without entries at once.
        let segment = files(&cluster.disk, 0, "log").remove(0);
        flip_at(&cluster.disk, &segment, 30);
        let has_failed = || witness.group.failed().get().is_some();
        until("the group fails", LONG, has_failed).await;
        witness.group.stop().await;
        assert!(!files(&cluster.disk, 0, "log").contains(&segment));
        assert!(witness.group.is_damaged());
    });
}

/// Returns a shard whose leader can commit only with the second node, which needs a damaged entry
/// that no snapshot can cover. The witness has that entry. It is stopped, and cut off from the leader.
async fn with_a_stalled_leader() -> (Cluster, [Node; 2]) {
    let cluster = Cluster::new(|config| {
        config.election_min = Duration::from_secs(1);
        config.election_max = Duration::from_secs(2);
        (config.cache_bytes, config.scrub_rate) = (0, 0);
    });
    let of_leader = cluster.apart();
    let a = of_leader.one().await;
    let b = cluster.join(1, Role::Data).await;
    let witness = cluster.join(2, Role::Witness).await;
    a.list.lock().unwrap().is_mid_write = true;
    b.stop().await;
    assert!(a.write("missed").await && a.write("later").await);
    flip(&cluster.disk, 0, "missed");
    let b = cluster.start(1, Role::Data).await;
    until("the damage is found", LONG, || a.group.is_damaged()).await;
    of_leader.cut(2);
    witness.stop().await;
    until("the leader accepts a write", LONG, || {
        let leadership = a.leadership();
        leadership.is_some_and(|it| a.group.propose(it, "stalled".into()).is_ok())
    })
    .await;
    (cluster, [a, b])
}

#[test]
fn a_leader_that_cannot_commit_because_of_damage_is_replaced() {
    run(async {
        let (cluster, [a, b]) = with_a_stalled_leader().await;
        let _witness = cluster.start(2, Role::Witness).await;
        // Only the witness can send these entries, as the leader.
        until_repaired(&b, &["missed", "later"].map(String::from)).await;
        let is_served = || a.leadership().or(b.leadership()).is_some();
        until("a data node leads", LONG, is_served).await;
        assert_eq!(a.group.failed().get(), None);
    });
}

#[test]
fn a_leader_keeps_the_only_reachable_copy_of_damaged_entries_in_memory() {
    run(async {
        let (_cluster, [a, b]) = with_a_stalled_leader().await;
        let limit = a.group.snapshot_failures() + 3;
        let has_waited = || a.group.snapshot_failures() >= limit;
        until("three more snapshots fail", LONG, has_waited).await;
        assert_eq!(a.group.failed().get(), None);
        a.list.lock().unwrap().is_mid_write = false;
        until_repaired(&b, &["missed", "later", "stalled"].map(String::from)).await;
    });
}

#[test]
fn a_damaged_small_file_is_restored_from_its_copy_at_a_start() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        assert!(a.write("kept").await);
        a.stop().await;
        let names = ["identity", "lives", "promises", "secret", "synced"];
        for name in names {
            let path = Path::new("/node0").join(name);
            let len = cluster.disk.content(&path).unwrap().len();
            cluster.disk.set_content(&path, vec![0; len]);
        }
        let a = cluster.start(0, Role::Data).await;
        until("it has its data", LONG, || a.items() == ["kept"]).await;
        assert_eq!(a.group.status().scrub.damaged_files, 4);
        a.stop().await;
        for name in &names[..4] {
            let path = Path::new("/node0").join(name);
            cluster.disk.remove(&path).await.unwrap();
        }
        let a = cluster.start(0, Role::Data).await;
        until("it has its data", LONG, || a.items() == ["kept"]).await;
        assert_eq!(a.group.status().scrub.damaged_files, 4);
    });
}

#[test]
fn an_unreadable_watermark_is_reported_as_a_disk_error() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let dir = Path::new("/node0");
        cluster.disk.create_dir_all(dir).await.unwrap();
        cluster.disk.set_content(&dir.join("synced"), vec![1]);
        cluster.disk.deny(&dir.join("synced"));
        let error = cluster.try_start(0, Role::Data).await.err();
        assert!(matches!(error, Some(StartError::Disk(_))), "{error:?}");
    });
}

#[test]
fn the_scrub_restores_a_deleted_watermark() {
    run(async {
        let cluster = Cluster::new(scrub_often);
        let a = cluster.one().await;
        assert!(a.write("first").await);
        let path = Path::new("/node0/synced");
        cluster.disk.remove(path).await.unwrap();
        let content = || cluster.disk.content(path).unwrap_or_default();
        until("the watermark is back", LONG, || !content().is_empty()).await;
        assert!(a.group.status().scrub.damaged_files > 0);
        let before = content();
        assert!(a.write("second").await);
        assert_ne!(content(), before);
    });
}

#[test]
fn damage_of_a_whole_file_is_reported_without_an_offset() {
    for (offset, text) in [(0, "f: corrupt: why"), (8, "f: corrupt at offset 8: why")] {
        let (file, what) = ("f".into(), "why".into());
        assert_eq!(StartError::Corrupt { file, offset, what }.to_string(), text);
    }
}

#[test]
fn the_scrub_reads_a_long_segment_to_its_end() {
    run(async {
        let cluster = Cluster::new(|config| config.scrub_pause = Duration::from_millis(50));
        let a = cluster.one().await;
        a.write_many(6, 100_000).await;
        assert!(a.write("near the end").await && a.write("last").await);
        flip(&cluster.disk, 0, "near the end");
        let scrub = || a.group.status().scrub;
        let before = scrub().passes;
        until("a whole pass", LONG, || scrub().passes > before + 1).await;
        assert!(a.group.is_damaged() || scrub().damaged_files > 0);
    });
}

#[test]
fn a_lack_of_file_descriptors_is_not_damage() {
    run(async {
        let cluster = Cluster::new(scrub_often);
        let a = cluster.one().await;
        assert!(a.write("kept").await);
        a.group.request_snapshot();
        until("a snapshot", LONG, || a.group.latest_snapshot().is_some()).await;
        cluster.disk.refuse_opening(true);
        assert!(!a.group.finds_damage().await);
        // Let the scrub attempt some passes.
        tokio::time::sleep(Duration::from_millis(400)).await;
        assert!(!a.group.is_damaged());
        assert_eq!(a.group.status().scrub.damaged_files, 0);
    });
}

#[test]
fn damage_is_counted_after_a_restart_until_it_is_repaired() {
    run(async {
        let cluster = Cluster::new(steady);
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        assert!(a.write("acknowledged").await);
        b.stop().await;
        a.stop().await;
        flip(&cluster.disk, 1, "acknowledged");
        for _ in 0..2 {
            let b = cluster.start(1, Role::Data).await;
            assert_eq!(b.group.status().scrub.damaged_files, 1);
            // The same process does not count it again when it restarts the group.
            b.group.stop().await;
            let disk = Arc::new(cluster.disk.clone());
            let app = ListApp {
                list: Default::default(),
                disk: disk.clone(),
            };
            let again = Group::start(config(1, Role::Data), disk, app, &b.server);
            let again = again.await.unwrap();
            assert_eq!(again.status().scrub.damaged_files, 1);
            again.stop().await;
            b.stop().await;
        }
    });
}
