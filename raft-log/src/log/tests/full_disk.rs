//! The log on a disk that is full or fails.

use super::*;

#[test]
fn a_failed_sync_is_final_and_a_full_disk_is_waited_for() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        assert!(append(&mut log, vec![entry(1, 0)]).await);
        disk.set_capacity(Some(0));
        let (tx, mut rx) = Types::oneshot();
        log.append(vec![entry(1, 1)], IOFlushed::signal(tx))
            .await
            .unwrap();
        while log.stalled().is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        assert!((&mut rx).now_or_never().is_none(), "it is not written");
        assert_eq!(log.watch_flushed().get(), Some(0));
        disk.set_capacity(None);
        assert!(matches!(rx.await, Ok(Ok(()))));
        assert!(log.stalled().is_none());

        disk.fail_syncs(true);
        assert!(!append(&mut log, vec![entry(1, 2)]).await);
        disk.fail_syncs(false);
        assert!(
            !append(&mut log, vec![entry(1, 3)]).await,
            "never trusted again"
        );
        assert!(log.save_vote(&vote(1)).await.is_err());
        assert!(log.watch_failed().get().is_some());
    });
}

/// A log that is stalled on a full disk must release its preallocated space, because the task that
/// would free more space may first need a little itself.
#[test]
fn stalled_log_releases_preallocated_space() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        assert!(append(&mut log, vec![entry(1, 0)]).await);
        let segment = Path::new("/log/0000000000000000.log");
        let len = || disk.content(segment).unwrap().len();
        let with_room_ahead = len();
        disk.set_capacity(Some(0));
        let (tx, rx) = Types::oneshot();
        log.append(vec![entry(1, 1)], IOFlushed::signal(tx))
            .await
            .unwrap();
        while log.stalled().is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        assert!(len() < with_room_ahead);
        disk.set_capacity(None);
        assert!(matches!(rx.await, Ok(Ok(()))));
        log.close().await;
        let (log, _) = open(&disk).await.unwrap();
        assert_eq!(log.last(), Some(log_id(1, ME, 1)));
    });
}

/// A log that is stalled on a full disk must still purge, because the disk may be filled by entries
/// retained for an absent member that has now caught up.
#[test]
fn stalled_log_purges_to_free_space() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        for index in 0..40 {
            assert!(append(&mut log, vec![entry(1, index)]).await);
        }
        log.settle().await.unwrap();
        let files = disk.files();
        let used = files.iter().filter_map(|path| disk.content(path));
        let used: usize = used.map(|content| content.len()).sum();
        // Leave enough space for one short record.
        disk.set_capacity(Some(used as u64 + 100));
        let (tx, rx) = Types::oneshot();
        let entries: Vec<Entry> = (40..60).map(|index| entry(1, index)).collect();
        log.append(entries, IOFlushed::signal(tx)).await.unwrap();
        while log.stalled().is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        log.purge(log_id(1, ME, 35)).await.unwrap();
        let limit = std::time::Duration::from_secs(10);
        let written = tokio::time::timeout(limit, rx).await;
        assert!(matches!(written, Ok(Ok(Ok(())))));
        let excess = log.purge_point_retaining(59, log.bytes());
        assert_eq!(excess, None, "the entries are no larger than their files");
        disk.set_capacity(None);
        assert!(append(&mut log, vec![entry(1, 60)]).await);
        log.purge(log_id(1, ME, 50)).await.unwrap();
        let before = seen(&mut log).await;
        assert!(before.entries.keys().copied().eq(51..=60));
        log.close().await;
        let (mut log, _) = open(&disk).await.unwrap();
        assert_eq!(seen(&mut log).await, before);
    });
}

/// A log must be able to purge when the disk fills up just as a segment ends, leaving no space for
/// the next segment or the identity file update. It must survive a power failure at any point of
/// that purge.
#[test]
fn log_without_space_for_a_new_segment_purges_to_free_space() {
    async fn begin(disk: &MemDisk) -> LogStore {
        let (mut log, _) = open(disk).await.unwrap();
        for index in 0..40 {
            assert!(append(&mut log, vec![entry(1, index)]).await);
        }
        log.settle().await.unwrap();
        log
    }

    async fn end_segment(log: &mut LogStore) {
        let long = Entry {
            id: log_id(1, ME, 40),
            payload: normal(vec![b'x'; 800].into()),
        };
        assert!(append(log, vec![long]).await);
    }

    /// A failed update deletes this file. The space would end the stall after one retry.
    async fn remove_identity_copy(disk: &MemDisk) {
        let copy = crate::checksummed::copy_of(&crate::log::identity::path(&owner().dir));
        crate::disk::remove_if_present(disk, &copy).await.unwrap();
    }

    /// Fills the disk to `capacity`, purges the log, and cuts the power after `changes` disk
    /// mutations. Then checks the recovered log.
    async fn check(capacity: u64, changes: u64, crash: Crash) {
        let what = format!("{capacity} {changes} {crash:?}");
        let disk = MemDisk::new();
        let mut log = begin(&disk).await;
        remove_identity_copy(&disk).await;
        disk.set_capacity(Some(capacity));
        end_segment(&mut log).await;
        while log.stalled().is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        log.purge(log_id(1, ME, 35)).await.unwrap();
        disk.power_off_after(changes);
        let limit = std::time::Duration::from_secs(10);
        let settled = tokio::time::timeout(limit, log.settle()).await;
        let is_cut = settled.expect("it does not wait for itself").is_ok();
        assert!(is_cut || changes < 1000, "{what}");
        disk.set_capacity(None);
        disk.crash(crash);
        let reopened = open(&disk).await;
        let (mut log, _) = reopened.unwrap_or_else(|e| panic!("{what}: {e}"));
        let found = seen(&mut log).await;
        let purged = found.purged.map(|id| id.index);
        assert!(purged == Some(35) || purged.is_none() && !is_cut, "{what}");
        let first = purged.map_or(0, |index| index + 1);
        assert!(found.entries.keys().copied().eq(first..=40), "{what}");
        assert!(append(&mut log, vec![entry(1, 41)]).await, "{what}");
    }

    run(async {
        let disk = MemDisk::new();
        let mut log = begin(&disk).await;
        end_segment(&mut log).await;
        log.settle().await.unwrap();
        remove_identity_copy(&disk).await;
        let len = |path: &PathBuf| disk.content(path).unwrap().len() as u64;
        let all: u64 = disk.files().iter().map(len).sum();
        let next = len(&newest_segment(&disk));
        // Leave enough space for one more short record.
        for capacity in [all - next + 100, all + 100] {
            let mut checks = Vec::new();
            for changes in (0..32).chain([1000]) {
                for crash in [Crash::LoseUnsynced, Crash::KeepAll, Crash::Torn(changes)] {
                    checks.push(check(capacity, changes, crash));
                }
            }
            // Run the checks concurrently, because each one sleeps briefly.
            futures_util::future::join_all(checks).await;
        }
    });
}

/// A log that is stalled on a full disk must not purge entries that a pending truncation will
/// replace. Here the disk holds uncommitted entries of term 3. A later leader has since committed
/// entries of term 2 at the same indices, and those are still waiting to be written.
#[test]
fn stalled_log_does_not_purge_past_a_pending_truncation() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        for index in 0..20 {
            let term = if index < 10 { 1 } else { 3 };
            assert!(append(&mut log, vec![entry(term, index)]).await);
        }
        log.settle().await.unwrap();
        // Block the writer on this append, so that the following operations form one batch.
        disk.hold_syncs(true);
        let (tx, _first) = Types::oneshot();
        let first = vec![entry(3, 20)];
        log.append(first, IOFlushed::signal(tx)).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        let files = disk.files();
        let used = files.iter().filter_map(|path| disk.content(path));
        let used: usize = used.map(|content| content.len()).sum();
        // Leave enough space for one short record.
        disk.set_capacity(Some(used as u64 + 100));
        log.truncate_after(Some(log_id(1, ME, 9))).await.unwrap();
        let (tx, _rest) = Types::oneshot();
        let rest: Vec<Entry> = (10..40).map(|index| entry(2, index)).collect();
        log.append(rest, IOFlushed::signal(tx)).await.unwrap();
        disk.hold_syncs(false);
        while log.stalled().is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        log.purge(log_id(2, ME, 15)).await.unwrap();
        tokio::time::sleep(FULL_RETRY * 2).await;
        disk.set_capacity(None);
        log.settle().await.unwrap();
        let before = seen(&mut log).await;
        assert!(before.entries.keys().copied().eq(16..40));
        log.close().await;
        let (mut log, _) = open(&disk).await.unwrap();
        assert_eq!(seen(&mut log).await, before);
    });
}

/// A log that is stalled on a full disk must close without waiting for space, so that a node that
/// leaves its shard can free the space used by its log.
#[test]
fn stalled_log_can_be_closed() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        assert!(append(&mut log, vec![entry(1, 0)]).await);
        disk.set_capacity(Some(0));
        let (tx, rx) = Types::oneshot();
        log.append(vec![entry(1, 1)], IOFlushed::signal(tx))
            .await
            .unwrap();
        let limit = std::time::Duration::from_secs(10);
        let closed = tokio::time::timeout(limit, log.close()).await;
        closed.expect("it does not wait for room");
        assert!(!matches!(rx.await, Ok(Ok(()))), "it is not on the disk");
        disk.set_capacity(None);
        let opened = open_with(&disk, owner(), 64).await;
        let (log, _) = opened.expect("nobody has it open");
        assert_eq!(log.last(), Some(log_id(1, ME, 0)));
    });
}

#[test]
fn probe_finds_that_the_disk_of_an_idle_log_fails() {
    run(async {
        let disk = MemDisk::new();
        let (log, _) = open(&disk).await.unwrap();
        log.probe();
        log.settle().await.unwrap();
        disk.fail_syncs(true);
        log.probe();
        assert!(log.settle().await.is_err());
    });
}

/// The file system of pipes reports zero blocks, like some network file systems.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn file_system_without_statistics_does_not_count_as_full() {
    use std::os::fd::AsRawFd;

    use crate::disk::{OpenMode, StdDisk};

    let (reader, _writer) = std::io::pipe().unwrap();
    let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
    let disk = StdDisk::new();
    let file = disk.open(&path, OpenMode::Read).await;
    assert_eq!(file.unwrap().room().await.unwrap(), None);
}
