//! Tests of snapshots that have attachments.

use std::time::Duration;

use holdfast_raft_log::disk::{Disk, MemDisk};
use holdfast_raft_log::{Condition, GroupConfig, Role};

use crate::common::cluster::*;
use crate::common::*;

/// Adds a file to the node's state, in which every byte is `id`.
async fn attach(node: &Node, id: u8, len: usize) {
    let mut writer = node.group.attachments().create(id.into()).await.unwrap();
    writer.append(vec![id; len].into()).await.unwrap();
    let attachment = writer.finish().await.unwrap();
    node.list.lock().unwrap().attached.push(attachment);
}

fn without_scrub(config: &mut GroupConfig) {
    compact_early(config);
    config.scrub_rate = 0;
}

fn path(node: &Node, id: u128) -> std::path::PathBuf {
    node.group.attachments().get(id).unwrap().path()
}

async fn rewrite(node: &Node) {
    let path = || node.group.latest_snapshot().map(|it| it.path);
    let before = path();
    node.group.request_snapshot_rewrite();
    until("a new snapshot", LONG, || path() != before).await;
}

/// Writes until `compacted` has purged entries that do not exist yet.
async fn outrun(leader: &Node, compacted: &Node) {
    let (end, began) = (leader.applied_end(), std::time::Instant::now());
    while compacted.group.status().purged <= Some(end) {
        assert!(began.elapsed() < LONG);
        leader
            .write(&format!("{:4000}", leader.applied_end()))
            .await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn garbage_is_freed_without_new_entries() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let a = cluster.one().await;
        rewrite(&a).await;
        attach(&a, 1, 32 << 10).await;
        rewrite(&a).await;
        a.stop().await;
        let a = cluster.start(0, Role::Data).await;
        until("it leads", LONG, || a.leadership().is_some()).await;
        rewrite(&a).await;
        let file = path(&a, 1);
        assert!(cluster.disk.content(&file).is_some());
        a.list.lock().unwrap().attached.clear();
        until("it is removed", LONG, || {
            cluster.disk.content(&file).is_none()
        })
        .await;
        a.stop().await;
    });
}

#[test]
fn an_oversized_file_is_replaced_after_its_data_is_moved_or_deleted() {
    for is_moved in [true, false] {
        run(async move {
            let cluster = Cluster::new(|config| config.segment_bytes = 16 << 10);
            let a = cluster.one().await;
            a.write_many(50, 4000).await;
            rewrite(&a).await;
            let attachments = a.group.attachments();
            cluster.disk.set_capacity(Some(1 << 20));
            a.list.lock().unwrap().items.clear();
            match is_moved {
                true => attach(&a, 1, 150_000).await,
                false => assert!(a.write("deletion").await),
            }
            let path = || a.group.latest_snapshot().map(|it| it.path);
            let before = path();
            attachments.set_resident_bytes(10_000);
            until("a new snapshot", LONG, || path() != before).await;
            a.stop().await;
        });
    }
}

#[test]
fn a_small_disk_shortens_the_log_only_if_attachments_may_fill_it() {
    run(async {
        let cluster = Cluster::new(|config| {
            steady(config);
            config.segment_bytes = 16 << 10;
        });
        cluster.disk.set_capacity(Some(8 << 20));
        let a = cluster.one().await;
        rewrite(&a).await;
        let path = || a.group.latest_snapshot().map(|it| it.path);
        let before = path();
        // The log may take a quarter of the disk, and a snapshot is due at a sixth of that.
        a.write_many(150, 4000).await;
        assert_eq!(path(), before);
        a.group.attachments().set_resident_bytes(1 << 20);
        until("a new snapshot", LONG, || path() != before).await;
        a.stop().await;
    });
}

#[test]
fn a_member_receives_only_what_it_lacks_even_if_that_is_damaged() {
    run(async {
        let cluster = Cluster::new(without_scrub);
        let (a, disk) = (cluster.one().await, &cluster.disk);
        let w = cluster.join(2, Role::Witness).await;
        attach(&a, 1, 4).await;
        outrun(&a, &a).await;
        let b = cluster.join(1, Role::Data).await;
        b.stop().await;
        attach(&a, 2, 4).await;
        attach(&a, 3, 4).await;
        disk.set_content(&path(&a, 2), vec![2, 2]);
        disk.remove(&path(&a, 3)).await.unwrap();
        outrun(&a, &a).await;
        // A second transfer would overwrite this.
        let name = path(&a, 1).file_name().unwrap().to_owned();
        disk.set_content(
            &config(1, Role::Data).dir.join("attachments").join(name),
            vec![9; 4],
        );
        let b = cluster.start(1, Role::Data).await;
        until("b catches up", LONG, || b.items() == a.items()).await;
        let contents = [1, 2, 3].map(|id| disk.content(&path(&b, id)).unwrap());
        assert_eq!(contents, [[9; 4], [2, 2, 0, 0], [0; 4]]);
        assert_eq!(
            [&a, &b].map(|it| it.group.attachments().damaged().len()),
            [2, 2]
        );
        for node in [a, b, w] {
            node.stop().await;
        }
    });
}

#[test]
fn a_member_keeps_its_own_data_while_what_it_received_is_damaged() {
    run(async {
        let cluster = Cluster::new(without_scrub);
        let ([a, b, w], disk) = (cluster.three(Role::Witness).await, &cluster.disk);
        assert!(a.write("early").await);
        until("b applies it", LONG, || b.items() == a.items()).await;
        attach(&b, 1, 4).await;
        rewrite(&b).await;
        let own = path(&b, 1);
        b.stop().await;
        attach(&a, 2, 4).await;
        disk.set_content(&path(&a, 2), vec![7; 4]);
        outrun(&a, &a).await;
        let b = cluster.start(1, Role::Data).await;
        until("b catches up", LONG, || b.items() == a.items()).await;
        b.stop().await;
        let b = cluster.start(1, Role::Data).await;
        rewrite(&b).await;
        b.group.attachments().remove_unused().await;
        assert_eq!(disk.content(&own).unwrap(), [1; 4]);
        b.list.lock().unwrap().attached.clear();
        until("it is removed", LONG, || disk.content(&own).is_none()).await;
        for node in [a, b, w] {
            node.stop().await;
        }
    });
}

#[test]
fn an_interrupted_transfer_resumes() {
    run(async {
        let cluster = Cluster::new(without_scrub);
        let ([a, b, w], disk) = (cluster.three(Role::Witness).await, &cluster.disk);
        let relay = cluster.relay(1, 200_000).await;
        b.stop().await;
        attach(&a, 1, 4).await;
        attach(&a, 2, 2 << 20).await;
        outrun(&a, &a).await;
        let b = cluster.start(1, Role::Data).await;
        let has = |id| b.group.attachments().get(id).is_some();
        until("the first file arrives", LONG, || has(1)).await;
        relay.abort();
        assert!(!has(2));
        // A second transfer would overwrite this.
        disk.set_content(&path(&b, 1), vec![9; 4]);
        cluster.heal(1);
        until("b catches up", LONG, || b.items() == a.items()).await;
        assert_eq!(disk.content(&path(&b, 1)).unwrap(), [9; 4]);
        assert!(disk.content(&path(&b, 2)) == disk.content(&path(&a, 2)));
        for node in [a, b, w] {
            node.stop().await;
        }
    });
}

#[test]
fn a_member_reports_that_it_has_no_room_for_the_attachments() {
    run(async {
        let (cluster, small) = (Cluster::new(without_scrub), MemDisk::new());
        let a = cluster.one().await;
        let w = cluster.join(2, Role::Witness).await;
        let start = || cluster.start_on(&small, 1, Role::Data, id(1));
        let b = start().await.unwrap();
        b.group.join(&[name(0)]).await.unwrap();
        b.stop().await;
        attach(&a, 1, 2 << 20).await;
        outrun(&a, &a).await;
        small.set_capacity(Some(2 << 20));
        let b = start().await.unwrap();
        let is_full = || b.group.status().condition == Condition::StorageFull;
        until("b refuses", LONG, is_full).await;
        small.set_capacity(None);
        until("b catches up", LONG, || b.items() == a.items()).await;
        assert!(!is_full());
        for node in [a, b, w] {
            node.stop().await;
        }
    });
}

#[test]
fn a_witness_stores_and_forwards_attachments() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let [a, b, w] = cluster.three(Role::Witness).await;
        b.stop().await;
        attach(&a, 1, 4).await;
        outrun(&a, &w).await;
        a.stop().await;
        w.stop().await;
        let w = cluster.start(2, Role::Witness).await;
        let b = cluster.start(1, Role::Data).await;
        until("b leads", LONG, || b.leadership().is_some()).await;
        assert_eq!(cluster.disk.content(&path(&b, 1)).unwrap(), [1; 4]);
        b.stop().await;
        w.stop().await;
    });
}

#[test]
fn a_short_absence_needs_no_snapshot() {
    run(async {
        let cluster = Cluster::new(|config| {
            compact_early(config);
            steady(config);
        });
        cluster.disk.set_capacity(Some(1 << 30));
        let [a, b, w] = cluster.three(Role::Witness).await;
        attach(&a, 1, 2 << 20).await;
        let end = a.applied_end();
        b.stop().await;
        a.write_many(50, 4000).await;
        for _ in 0..3 {
            rewrite(&a).await;
        }
        assert!(a.group.status().purged <= Some(end));
        a.stop().await;
        w.stop().await;
    });
}

#[test]
fn the_scrub_reports_damage_to_the_application() {
    run(async {
        let cluster = Cluster::new(|config| config.scrub_pause = Duration::from_millis(20));
        let a = cluster.one().await;
        attach(&a, 1, 4).await;
        attach(&a, 2, 4).await;
        cluster.disk.set_content(&path(&a, 2), vec![2, 2, 7, 2]);
        until("it is found", LONG, || {
            a.group.status().scrub.damaged_files == 1
        })
        .await;
        let damaged = a.group.attachments().damaged();
        assert!(damaged.iter().map(|it| it.meta().id).eq([2]));
        assert!(a.write("more").await);
        a.stop().await;
    });
}
