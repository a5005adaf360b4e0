//! Tests of snapshots that have attachments.

use std::time::Duration;

use holdfast_raft_log::Role;
use holdfast_raft_log::disk::Disk;

use crate::common::cluster::*;
use crate::common::*;

/// Adds a file to the node's state, in which every byte is `id`.
async fn attach(node: &Node, id: u8, len: usize) {
    let mut writer = node.group.attachments().create(id.into()).await.unwrap();
    writer.append(vec![id; len].into()).await.unwrap();
    let attachment = writer.finish().await.unwrap();
    node.list.lock().unwrap().attached.push(attachment);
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
fn a_member_receives_only_what_it_lacks_even_if_that_is_damaged() {
    run(async {
        let cluster = Cluster::new(|config| {
            compact_early(config);
            config.scrub_rate = 0;
        });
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
