//! Tests of the snapshot store.

use std::task::{Context, Waker};

use super::*;
use crate::disk::OpenMode;
use crate::disk::{Crash, MemDisk};
use crate::raft::log_id;
use holdfast_ids::MemberId;

async fn written(snapshots: &Snapshots, index: u64) -> Stored {
    let path = snapshots.new_path();
    let file = snapshots.disk().open(&path, OpenMode::CreateNew).await;
    let file = file.unwrap();
    file.write_at(0, Bytes::from_static(b"state"))
        .await
        .unwrap();
    file.sync().await.unwrap();
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, MemberId([1; 20]), index)),
        ..SnapshotMeta::default()
    };
    let checksum = crc32c::crc32c(b"state");
    snapshots
        .complete(meta, path, checksum, Default::default())
        .await
        .unwrap()
}

#[tokio::test]
async fn a_kept_snapshot_survives_power_failures_until_it_is_released() {
    let disk = MemDisk::new();
    let reopen = || async {
        disk.crash(Crash::LoseUnsynced);
        let opened = Snapshots::open(Arc::new(disk.clone()), Path::new("/group")).await;
        opened.unwrap()
    };
    for index in [5, 6, 7] {
        let snapshots = reopen().await;
        snapshots
            .adopt(written(&snapshots, index).await)
            .await
            .unwrap();
        snapshots.keep(&[5]).await;
    }
    let snapshots = reopen().await;
    assert!(snapshots.all().iter().map(Stored::index).eq([5, 7]));
    snapshots.keep(&[]).await;
    snapshots.clean().await;
    assert_eq!(disk.list(&snapshots.dir).await.unwrap().len(), 2);
}

/// A closed snapshot store must remove no files. A transfer that began before the group stopped
/// may fail and clean up much later, when a new group already uses the same file name.
#[tokio::test]
async fn closed_store_removes_no_files() {
    let disk = MemDisk::new();
    let dir = Path::new("/group");
    let open = || Snapshots::open(Arc::new(disk.clone()), dir);
    let stopped = open().await.unwrap();
    let path = stopped.new_path();
    let unfinished = stopped.unfinished(&path);
    stopped.close().await;
    let next = open().await.unwrap();
    next.adopt(written(&next, 5).await).await.unwrap();
    drop(unfinished);
    stopped.clean().await;
    stopped.discard(&path).await;
    assert!(disk.content(&path).is_some());
    assert!(open().await.is_ok());
}

/// The path of a snapshot that is still being sent must not be reused. An old snapshot is
/// removed by path once its last reader is done, which must not delete a newer file.
#[tokio::test]
async fn path_of_a_snapshot_in_transfer_is_not_reused() {
    let disk = MemDisk::new();
    let open = || Snapshots::open(Arc::new(disk.clone()), Path::new("/group"));
    let before = open().await.unwrap();
    for index in [5, 6] {
        before.adopt(written(&before, index).await).await.unwrap();
    }
    drop(before);
    let snapshots = open().await.unwrap();
    let sent = snapshots.current().unwrap();
    for index in 7..10 {
        let next = written(&snapshots, index).await;
        snapshots.adopt(next).await.unwrap();
    }
    drop(sent);
    snapshots.clean().await;
    drop(snapshots);
    let found = open().await.unwrap().current();
    assert_eq!(found.map(|it| it.index()), Some(9));
}

/// If a write of the `current` pointer file fails, it may still have taken effect, so the new
/// snapshot file must be kept until the next startup. A snapshot that has definitely been
/// replaced is removed at once.
#[tokio::test]
async fn a_file_that_current_may_name_is_kept() {
    let disk = MemDisk::new();
    let dir = Path::new("/group");
    let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
    let first = snapshots.adopt(written(&snapshots, 5).await).await.unwrap();
    let second = written(&snapshots, 9).await;
    let doubtful = second.file.as_ref().unwrap().path.clone();
    disk.fail_syncs(true);
    assert!(snapshots.adopt(second).await.is_err());
    disk.fail_syncs(false);
    assert_eq!(snapshots.current().map(|it| it.index()), Some(5));
    let old = first.file.as_ref().unwrap().path.clone();
    drop(first);
    let third = written(&snapshots, 12).await;
    assert_eq!(snapshots.adopt(third).await.unwrap().index(), 12);
    assert!(disk.content(&doubtful).is_some(), "only a start may tell");
    assert!(disk.content(&old).is_none());
    drop(snapshots);
    let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
    assert_eq!(snapshots.current().map(|it| it.index()), Some(12));
    snapshots.clean().await;
    assert!(disk.content(&doubtful).is_none(), "it was not the one");
}

/// A snapshot must be removed if adopting it fails on a full disk. It may be what fills the
/// disk, and the log would then wait for space until the node is restarted.
#[tokio::test]
async fn snapshot_is_removed_if_adoption_fails_on_a_full_disk() {
    let disk = MemDisk::new();
    let dir = Path::new("/group");
    let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
    // First without an existing `current` file, then with one.
    for index in [5, 9] {
        let stored = written(&snapshots, index).await;
        let path = stored.file.as_ref().unwrap().path.clone();
        disk.set_capacity(Some(0));
        assert!(snapshots.adopt(stored).await.is_err());
        snapshots.clean().await;
        assert!(disk.content(&path).is_none());
        disk.set_capacity(None);
        let next = written(&snapshots, index).await;
        snapshots.adopt(next).await.unwrap();
    }
}

/// The snapshot found at startup must survive a power failure, even if the previous process was
/// killed while replacing `current`, because the log is then compacted up to it.
#[tokio::test]
async fn snapshot_found_at_startup_survives_a_crash() {
    let dir = Path::new("/group");
    for steps in 0.. {
        let disk = MemDisk::new();
        let open = async || {
            let opened = Snapshots::open(Arc::new(disk.clone()), dir).await;
            opened.unwrap()
        };
        let snapshots = open().await;
        snapshots.adopt(written(&snapshots, 5).await).await.unwrap();
        let next = written(&snapshots, 9).await;
        disk.power_off_after(steps);
        let is_over = snapshots.adopt(next).await.is_ok();
        disk.kill();
        let found = open().await.current().map(|it| it.index());
        disk.crash(Crash::LoseUnsynced);
        let left = open().await.current().map(|it| it.index());
        assert_eq!(left, found, "after {steps} steps");
        if is_over {
            assert_eq!(found, Some(9));
            return;
        }
    }
}

/// After a power failure while one snapshot replaces another, the `current` file must still
/// point to an intact snapshot. The log is compacted up to that snapshot, so losing it would
/// lose data.
#[tokio::test]
async fn a_power_failure_leaves_the_file_that_current_names() {
    let dir = Path::new("/group");
    for steps in 0.. {
        let mut is_over = true;
        for seed in 0..16 {
            let disk = MemDisk::new();
            let open = async || Snapshots::open(Arc::new(disk.clone()), dir).await;
            let snapshots = open().await.unwrap();
            snapshots.adopt(written(&snapshots, 5).await).await.unwrap();
            let next = written(&snapshots, 9).await;
            disk.power_off_after(steps);
            is_over = snapshots.adopt(next).await.is_ok();
            disk.crash(Crash::Torn(seed));
            let found = open().await;
            let found = found.unwrap_or_else(|e| panic!("{steps} {seed}: {e}"));
            let found = found.current().expect("a snapshot");
            assert!(found.index() == 9 || found.index() == 5 && !is_over);
            let content = disk.content(&found.file.unwrap().path);
            assert_eq!(content.as_deref(), Some(&b"state"[..]));
        }
        if is_over {
            return;
        }
    }
}

/// A damaged snapshot must be replaced only by one that covers at least as much. The log is
/// compacted up to the damaged snapshot, so an older replacement would leave a gap.
#[tokio::test]
async fn damaged_snapshot_is_replaced_only_by_one_that_covers_as_much() {
    let disk = Arc::new(MemDisk::new());
    let snapshots = Snapshots::open(disk, Path::new("/group")).await.unwrap();
    let path = |stored: &Stored| stored.file.as_ref().unwrap().path.clone();
    let damaged = snapshots.adopt(written(&snapshots, 9).await).await.unwrap();
    assert!(!damaged.file.as_ref().unwrap().check(0));
    for (index, is_taken) in [(5, false), (9, true), (9, false), (12, true)] {
        let next = written(&snapshots, index).await;
        let offered = path(&next);
        let used = snapshots.adopt(next).await.unwrap();
        assert_eq!(path(&used) == offered, is_taken, "{index}");
    }
}

/// A snapshot's file must be kept if the receiving RPC is cancelled while `current` is being
/// replaced, because the replacement may still complete.
#[tokio::test]
async fn file_is_kept_if_adoption_is_cancelled() {
    let disk = MemDisk::new();
    let dir = Path::new("/group");
    let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
    let received = written(&snapshots, 5).await;
    let path = received.file.as_ref().unwrap().path.clone();
    disk.hold_syncs(true);
    let mut adopted = Box::pin(snapshots.adopt(received));
    let mut cx = Context::from_waker(Waker::noop());
    assert!(adopted.as_mut().poll(&mut cx).is_pending());
    drop(adopted);
    disk.hold_syncs(false);
    snapshots.clean().await;
    assert!(disk.content(&path).is_some());
}

/// Opening the store must fail if its snapshot is truncated or missing. The log is compacted up
/// to the snapshot, so starting without it would lose data.
#[tokio::test]
async fn open_fails_on_a_truncated_or_missing_snapshot() {
    let disk = MemDisk::new();
    let open = async || Snapshots::open(Arc::new(disk.clone()), Path::new("/group")).await;
    let snapshots = open().await.unwrap();
    let stored = snapshots.adopt(written(&snapshots, 5).await).await;
    let path = stored.unwrap().file.unwrap().path.clone();
    drop(snapshots);
    disk.set_content(&path, b"stat".to_vec());
    assert!(matches!(open().await, Err(StartError::Corrupt { .. })));
    disk.remove(&path).await.unwrap();
    assert!(matches!(open().await, Err(StartError::Corrupt { .. })));
}
