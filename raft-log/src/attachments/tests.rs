//! Tests of attachments and the snapshots that list them.

use std::time::{Duration, Instant};

use holdfast_ids::MemberId;

use super::*;
use crate::disk::{Crash, MemDisk};
use crate::raft::{SnapshotMeta, log_id};
use crate::snapshots::{Snapshots, Stored};

async fn start(disk: &MemDisk) -> Snapshots {
    let opened = Snapshots::open(Arc::new(disk.clone()), Path::new("/group")).await;
    let snapshots = opened.unwrap();
    snapshots.attachments().remove_unused().await;
    snapshots
}

async fn begin(home: &Attachments, id: u128, text: &'static str) -> io::Result<AttachmentWriter> {
    let mut writer = home.create(id).await?;
    writer.append(text.into()).await?;
    Ok(writer)
}

async fn write(home: &Attachments, id: u128) -> io::Result<Attachment> {
    begin(home, id, "value").await?.finish().await
}

async fn complete(snapshots: &Snapshots, index: u64, attached: List) -> io::Result<Stored> {
    let path = snapshots.new_path();
    snapshots
        .disk()
        .open(&path, OpenMode::CreateNew)
        .await?
        .sync()
        .await?;
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, MemberId([1; 20]), index)),
        ..SnapshotMeta::default()
    };
    snapshots.complete(meta, path, 0, attached).await
}

/// Returns a snapshot with one attachment, whose ID is `index`.
async fn prepare(snapshots: &Snapshots, index: u64) -> io::Result<Stored> {
    let attached = [write(snapshots.attachments(), index.into()).await?];
    complete(snapshots, index, attached[..].into()).await
}

async fn take(snapshots: &Snapshots, index: u64) -> io::Result<Stored> {
    snapshots.adopt(prepare(snapshots, index).await?).await
}

async fn remaining(home: &Attachments) -> Vec<u128> {
    home.remove_unused().await;
    home.lengths().await.unwrap().into_keys().collect()
}

#[tokio::test]
async fn a_file_lasts_as_long_as_its_handles() {
    let disk = MemDisk::new();
    let home = Attachments::new(Arc::new(disk.clone()), "/values".into());
    home.disk().create_dir_all(home.dir()).await.unwrap();
    let foreign = Path::new("/values/1.segment");
    disk.set_content(foreign, vec![1]);
    disk.set_content(&home.path(9), vec![1]);
    home.remove_leftovers().await.unwrap();
    let first = write(&home, 1).await.unwrap();
    drop((first.clone(), begin(&home, 2, "partial").await.unwrap()));
    assert_eq!((remaining(&home).await, home.disk_bytes()), (vec![1], 5));
    drop(first);
    assert_eq!((remaining(&home).await, home.disk_bytes()), (vec![], 0));
    assert!(disk.content(foreign).is_some());

    let last = write(&home, 3).await.unwrap();
    home.close().await;
    drop(last);
    assert!(write(&home, 4).await.is_err());
    assert_eq!(remaining(&home).await, [3]);
}

#[tokio::test]
async fn a_power_failure_leaves_exactly_the_files_of_the_current_snapshot() {
    for steps in 0.. {
        let mut is_over = false;
        for seed in 0..8 {
            let disk = MemDisk::new();
            let before = start(&disk).await;
            take(&before, 5).await.unwrap();
            disk.power_off_after(steps);
            let is_taken = take(&before, 9).await.is_ok();
            before.attachments().remove_unused().await;
            is_over = is_taken && disk.content(&before.attachments().path(5)).is_none();
            disk.crash(Crash::Torn(seed));
            let after = start(&disk).await;
            let id = u128::from(after.current().unwrap().index());
            assert!(id == 9 || !is_taken);
            assert_eq!(remaining(after.attachments()).await, [id]);
            assert_eq!(
                disk.content(&after.attachments().path(id)).unwrap(),
                b"value"
            );
        }
        if is_over {
            return;
        }
    }
}

#[tokio::test]
async fn kept_pinned_and_doubtful_snapshots_hold_their_files() {
    let disk = MemDisk::new();
    let snapshots = start(&disk).await;
    take(&snapshots, 1).await.unwrap();
    snapshots.keep(&[1]).await;
    let _pinned = take(&snapshots, 2).await.unwrap().info();
    let doubtful = prepare(&snapshots, 3).await.unwrap();
    disk.fail_syncs(true);
    assert!(snapshots.adopt(doubtful).await.is_err());
    disk.fail_syncs(false);
    assert_eq!(remaining(snapshots.attachments()).await, [1, 2, 3]);
    take(&snapshots, 4).await.unwrap();
    assert_eq!(remaining(snapshots.attachments()).await, [1, 2, 4]);
    let _used = snapshots.attachments().get(4);
    assert_eq!(snapshots.attachments().snapshot_only_bytes(), 10);
    assert_eq!(remaining(start(&disk).await.attachments()).await, [1, 4]);
}

#[tokio::test]
async fn a_snapshot_outlives_an_incomplete_successor_across_power_failures() {
    for steps in 0.. {
        let disk = MemDisk::new();
        let before = start(&disk).await;
        take(&before, 1).await.unwrap();
        before.keep(&[1]).await;
        let mut attached = List::default();
        attached.is_incomplete = true;
        let received = complete(&before, 5, attached).await.unwrap();
        disk.power_off_after(steps);
        let is_adopted = before.replace_current(received, true).await.is_ok();
        disk.crash(Crash::Torn(steps));
        let after = start(&disk).await;
        after.keep(&[]).await;
        assert_eq!(remaining(after.attachments()).await, [1]);
        assert!(after.current().unwrap().lacks_data() || !is_adopted);
        take(&after, 9).await.unwrap();
        assert_eq!(remaining(after.attachments()).await, [9]);
        if is_adopted {
            return;
        }
    }
}

#[tokio::test]
async fn several_snapshots_outlive_their_incomplete_successors() {
    let disk = MemDisk::new();
    let before = start(&disk).await;
    for index in 1..=5_u64 {
        let files = [write(before.attachments(), index.into()).await.unwrap()];
        let mut attached = List::from(&files[..]);
        attached.is_incomplete = true;
        let received = complete(&before, index, attached).await.unwrap();
        before.replace_current(received, true).await.unwrap();
    }
    let after = start(&disk).await;
    assert_eq!(remaining(after.attachments()).await, [1, 2, 3, 5]);
    take(&after, 9).await.unwrap();
    assert_eq!(remaining(after.attachments()).await, [9]);
}

#[tokio::test]
async fn a_quarantined_snapshot_holds_its_files_until_the_repair_ends() {
    let disk = MemDisk::new();
    take(&start(&disk).await, 1).await.unwrap();
    Snapshots::quarantine(&disk, Path::new("/group"))
        .await
        .unwrap();
    let snapshots = start(&disk).await;
    assert_eq!(remaining(snapshots.attachments()).await, [1]);
    snapshots.remove_quarantined().await.unwrap();
    assert!(remaining(snapshots.attachments()).await.is_empty());
}

#[tokio::test]
async fn a_crash_after_a_repair_does_not_bring_back_a_quarantined_snapshot() {
    let disk = MemDisk::new();
    take(&start(&disk).await, 1).await.unwrap();
    Snapshots::quarantine(&disk, Path::new("/group"))
        .await
        .unwrap();
    start(&disk).await.remove_quarantined().await.unwrap();
    disk.crash(Crash::LoseUnsynced);
    assert!(remaining(start(&disk).await.attachments()).await.is_empty());
}

#[tokio::test]
async fn a_snapshot_opens_with_100_000_missing_files() {
    let disk = MemDisk::new();
    let snapshots = start(&disk).await;
    let meta = |id| AttachmentMeta {
        id,
        len: 1,
        checksum: 0,
    };
    let files = (0..100_000).map(|id| File::register(snapshots.attachments(), meta(id)));
    let stored = complete(&snapshots, 1, files.collect()).await.unwrap();
    snapshots.adopt(stored).await.unwrap();
    let current = start(&disk).await.current().unwrap();
    assert_eq!(current.damaged_attachments(), 100_000);
    assert!(!current.is_damaged());
}

#[tokio::test]
async fn foreign_files_and_malformed_lists_are_refused() {
    let disk = MemDisk::new();
    let stale = [write(start(&disk).await.attachments(), 1).await.unwrap()];
    assert!(
        complete(&start(&disk).await, 1, stale[..].into())
            .await
            .is_err()
    );
    let twice = AttachmentMeta::encode_all([stale[0].meta(); 2]);
    for data in [&twice[..], &twice[..29], &[0xff; 28]] {
        assert!(AttachmentMeta::decode_all(data).is_err());
    }
}

#[tokio::test]
async fn a_copy_outlives_a_pending_removal_and_never_makes_a_file_worse() {
    let disk = MemDisk::new();
    let home = Attachments::new(Arc::new(disk.clone()), "/values".into());
    let meta = write(&home, 1).await.unwrap().meta();
    let mut held = Vec::new();
    for (id, sent, stored) in [
        (2, "vXlue", "vXlue"),
        (3, "value", "value"),
        (4, "vXlue", "value"),
    ] {
        let copy = begin(&home, id, sent).await.unwrap();
        held.push(copy.finish_as(meta).await.unwrap());
        assert_eq!((remaining(&home).await, home.disk_bytes()), (vec![1], 5));
        assert_eq!(disk.content(&home.path(1)).unwrap(), stored.as_bytes());
        assert_eq!(held[0].is_damaged(), stored != "value");
    }
}

#[tokio::test]
async fn staged_files_last_until_an_offer_omits_them_or_they_expire() {
    let home = Attachments::new(Arc::new(MemDisk::new()), "/values".into());
    let (staging, now) = (Staging::default(), Instant::now());
    staging.on_offer(now, &List::default());
    for id in [1, 2] {
        staging.on_received(now, write(&home, id).await.unwrap().0.clone());
    }
    staging.expire(now, false);
    assert_eq!(remaining(&home).await, [1, 2]);
    staging.on_offer(now, &home.file(2).into_iter().collect());
    assert_eq!(remaining(&home).await, [2]);
    staging.expire(now + Duration::from_secs(3600), false);
    assert!(remaining(&home).await.is_empty());
}
