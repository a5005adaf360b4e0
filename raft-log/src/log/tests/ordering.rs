//! The order in which entries and votes become readable, durable and committed.

use super::*;

/// The cache must keep unflushed entries, which exist nowhere else on this node. Followers need
/// them, because the shard can commit without this node's disk.
#[test]
fn entries_stay_in_memory_until_they_are_on_the_disk() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open_with(&disk, owner(), 0).await.unwrap();
        disk.hold_syncs(true);
        let (tx, first) = Types::oneshot();
        log.append(vec![entry(1, 0)], IOFlushed::signal(tx))
            .await
            .unwrap();
        // Wait until the first entry is being written. The later entries will hit a full disk.
        while disk.content(&newest_segment(&disk)).unwrap().len() < 700 {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        let mut later = Vec::new();
        for index in 1..5 {
            let (tx, rx) = Types::oneshot();
            log.append(vec![entry(1, index)], IOFlushed::signal(tx))
                .await
                .unwrap();
            later.push(rx);
        }
        disk.set_capacity(Some(0));
        disk.hold_syncs(false);
        assert!(matches!(first.await, Ok(Ok(()))));
        for _ in 0..2 {
            let read = log.read(0, 5, u64::MAX).await.unwrap();
            assert!(read.iter().map(|entry| entry.id.index).eq(0..5));
            while log.stalled().is_none() {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        }
        disk.set_capacity(None);
        for rx in later {
            assert!(matches!(rx.await, Ok(Ok(()))));
        }
        assert_eq!(seen(&mut log).await.entries.len(), 5);
    });
}

#[test]
fn a_replaced_tail_is_not_read_before_the_truncation_is_durable() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open_with(&disk, owner(), 0).await.unwrap();
        assert!(append(&mut log, (0..8).map(|i| entry(1, i)).collect()).await);
        let _ = log.settle().await;
        // Stall the writer, so that the following operations exist only in memory.
        disk.set_capacity(Some(0));
        log.truncate_after(Some(log_id(1, ME, 5))).await.unwrap();
        let ids = |entries: Vec<Entry>| entries.iter().map(|e| e.id).collect::<Vec<_>>();
        let read = log.read(4, 10, u64::MAX).await.unwrap();
        assert_eq!(ids(read), [log_id(1, ME, 4), log_id(1, ME, 5)]);
        let (tx, rx) = Types::oneshot();
        log.append(vec![entry(2, 6), entry(2, 7)], IOFlushed::signal(tx))
            .await
            .unwrap();
        let replaced = [4, 5, 6, 7].map(|i| log_id(if i < 6 { 1 } else { 2 }, ME, i));
        assert_eq!(ids(log.read(4, 10, u64::MAX).await.unwrap()), replaced);
        disk.set_capacity(None);
        assert!(matches!(rx.await, Ok(Ok(()))));
        assert_eq!(ids(log.read(4, 10, u64::MAX).await.unwrap()), replaced);
    });
}

#[test]
fn committed_id_is_limited_to_entries_in_this_log() {
    let state = |committed: (u64, u64), last: (u64, u64)| State {
        purged: Some(log_id(1, ME, 10)),
        committed: Some(log_id(committed.0, ME, committed.1)),
        last: Some(log_id(last.0, ME, last.1)),
        ..State::default()
    };
    let here = |committed, last| state(committed, last).committed_here();
    assert_eq!(here((2, 20), (2, 25)), Some(log_id(2, ME, 20)));
    assert_eq!(here((2, 20), (3, 25)), Some(log_id(2, ME, 20)));
    assert_eq!(here((2, 20), (2, 15)), Some(log_id(2, ME, 15)));
    // The commit id is from term 3, but the log ends in term 2. Whether the log is longer or
    // shorter than the commit index, its tail may have been replaced. Only the purged prefix is
    // then known to be committed.
    assert_eq!(here((3, 20), (2, 25)), Some(log_id(1, ME, 10)));
    assert_eq!(here((3, 20), (2, 15)), Some(log_id(1, ME, 10)));
    assert_eq!(State::default().committed_here(), None);
}

#[test]
fn gaps_are_neither_appended_nor_returned() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        assert!(append(&mut log, (0..8).map(|i| entry(1, i)).collect()).await);
        assert!(!append(&mut log, vec![entry(1, 9)]).await);
        assert!(!append(&mut log, vec![entry(1, 8), entry(1, 10)]).await);
        assert!(!append(&mut log, vec![entry(1, 7)]).await);
        assert!(append(&mut log, vec![entry(1, 8), entry(1, 9)]).await);
        log.purge(log_id(1, ME, 4)).await.unwrap();
        let limited = log.limited_get_log_entries(3, 8).await.unwrap();
        assert!(limited.is_empty(), "{limited:?}");
        let limited = log.limited_get_log_entries(5, 8).await.unwrap();
        assert_eq!(limited.len(), 3);
    });
}

#[test]
fn partially_purged_range_is_not_replicated() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open_with(&disk, owner(), 0).await.unwrap();
        assert!(append(&mut log, (0..8).map(|i| entry(1, i)).collect()).await);
        let mut missed = log.watch_missed();
        let sent = log.limited_get_log_entries(3, 8).await.unwrap();
        assert_eq!(sent.len(), 5);
        log.purge(log_id(1, ME, 4)).await.unwrap();
        let _ = log.settle().await;
        assert_eq!(missed.get(), 0);
        assert!(log.limited_get_log_entries(3, 8).await.unwrap().is_empty());
        assert_eq!(missed.changed().await, Ok(1));
        let sent = log.limited_get_log_entries(5, 8).await.unwrap();
        assert_eq!(sent[0].id, log_id(1, ME, 5));
        assert_eq!(missed.get(), 1);
    });
}

#[test]
fn many_appends_share_a_sync() {
    run(async {
        let disk = MemDisk::new();
        let limits = Limits {
            segment_bytes: 1 << 20,
            cache_bytes: 0,
        };
        let (mut log, _) = LogStore::open(Arc::new(disk.clone()), owner(), limits)
            .await
            .unwrap();
        let before = disk.syncs();
        let mut waits = Vec::new();
        for i in 0..500 {
            let (tx, rx) = Types::oneshot();
            log.append(vec![entry(1, i)], IOFlushed::signal(tx))
                .await
                .unwrap();
            waits.push(rx);
        }
        for wait in waits {
            assert!(matches!(wait.await, Ok(Ok(()))));
        }
        assert!(
            disk.syncs() - before < 400,
            "{} syncs",
            disk.syncs() - before
        );
    });
}

/// `save_vote` must wait for the disk for a new vote, but not when it saves that vote again after
/// the election is won. A new leader sends no heartbeats while it waits, so other members would
/// start another election.
#[test]
fn save_vote_waits_for_a_new_vote_but_not_for_its_commit() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        let seen = log.clone();
        let [none, soon, long] = [0, 50, 10_000].map(std::time::Duration::from_millis);
        assert!(!seen.has_just_voted(long));
        let elected = vote(1);
        let asked_for = Vote {
            committed: false,
            ..elected
        };
        log.save_vote(&asked_for).await.unwrap();
        assert!(seen.has_just_voted(long) && !seen.has_just_voted(none));
        disk.hold_syncs(true);
        let saved = tokio::time::timeout(long, log.save_vote(&elected)).await;
        saved.expect("at once").unwrap();
        let next = vote(2);
        let mut saved = Box::pin(log.save_vote(&next));
        assert!(tokio::time::timeout(soon, saved.as_mut()).await.is_err());
        assert!(seen.has_just_voted(none), "it is being written");
        assert!(seen.is_voting());
        disk.hold_syncs(false);
        saved.await.unwrap();
        assert!(!seen.is_voting());
        log.close().await;
        let (mut log, _) = open(&disk).await.unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(next));
    });
}

/// `save_vote` must wait until earlier appends are durable. Once it returns, openraft treats the
/// previous leader's entries as durable, and acknowledges them to the new leader.
#[test]
fn save_vote_waits_for_earlier_appends() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        let elected = vote(1);
        let asked_for = Vote {
            committed: false,
            ..elected
        };
        log.save_vote(&asked_for).await.unwrap();
        disk.hold_syncs(true);
        let unheard = IOFlushed::noop();
        log.append(vec![entry(1, 0)], unheard).await.unwrap();
        let soon = std::time::Duration::from_millis(50);
        let mut saved = Box::pin(log.save_vote(&elected));
        assert!(tokio::time::timeout(soon, saved.as_mut()).await.is_err());
        disk.hold_syncs(false);
        saved.await.unwrap();
    });
}

/// Compile-time check that `LogStore` implements openraft's storage trait.
const _: fn() = || {
    fn is_storage<C: RaftTypeConfig, S: RaftLogStorage<C>>() {}
    is_storage::<Types, LogStore>();
};

#[test]
fn entries_being_replaced_are_not_reported_as_durable() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        let entries =
            |term, indices: std::ops::Range<u64>| indices.map(move |i| entry(term, i)).collect();
        assert!(append(&mut log, entries(1, 0..10)).await);
        assert_eq!(log.durable().end, 10);
        // Until the next sync, the ten old entries remain on disk.
        disk.hold_syncs(true);
        log.truncate_after(Some(log_id(1, ME, 4))).await.unwrap();
        assert_eq!(log.durable().end, 0);
        let (tx, rx) = Types::oneshot();
        let new: Vec<Entry> = entries(2, 5..8);
        log.append(new, IOFlushed::signal(tx)).await.unwrap();
        assert_eq!(log.durable().end, 0);
        disk.hold_syncs(false);
        assert!(matches!(rx.await, Ok(Ok(()))));
        assert_eq!(log.durable().end, 8);
        log.close().await;
        let (log, _) = open(&disk).await.unwrap();
        assert_eq!(log.durable().end, 8);
    });
}

#[test]
fn flush_notification_is_deferred_until_a_member_responds() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        log.defer_flush_notifications(true);
        let (tx, mut first) = Types::oneshot();
        let done = IOFlushed::<Types>::signal(tx);
        log.append(vec![entry(1, 0)], done).await.unwrap();
        log.settle().await.unwrap();
        assert!(first.try_recv().is_err(), "nobody else has it");
        log.on_copied(Some(0));
        assert!(matches!(first.await, Ok(Ok(()))));
        // The member's response arrives before the local flush completes. No further response may
        // come, so the flush notification must be delivered at once.
        disk.hold_syncs(true);
        let (tx, second) = Types::oneshot();
        let done = IOFlushed::<Types>::signal(tx);
        log.append(vec![entry(1, 1)], done).await.unwrap();
        log.on_copied(Some(1));
        disk.hold_syncs(false);
        assert!(matches!(second.await, Ok(Ok(()))));
        // The leader becomes the only voter, so no response will arrive.
        let (tx, mut third) = Types::oneshot();
        let done = IOFlushed::<Types>::signal(tx);
        log.append(vec![entry(1, 2)], done).await.unwrap();
        log.settle().await.unwrap();
        assert!(third.try_recv().is_err(), "nobody else has it");
        log.defer_flush_notifications(false);
        assert!(matches!(third.await, Ok(Ok(()))));
    });
}

/// After a crash, recovery must not report an entry as committed if it was about to be replaced.
/// Here one leader's large entry fills a write batch while the disk is stalled. A later leader then
/// replaces that entry and commits the replacement.
#[test]
fn entries_about_to_be_replaced_are_not_recovered_as_committed() {
    run(async {
        let long = Entry {
            id: log_id(3, ME, 2),
            payload: normal(vec![b'x'; 1 << 20].into()),
        };
        for changes in 0.. {
            let disk = MemDisk::new();
            let (mut log, _) = open(&disk).await.unwrap();
            assert!(append(&mut log, vec![entry(1, 0)]).await);
            disk.hold_syncs(true);
            let before = disk.changes();
            let unheard = IOFlushed::noop;
            log.append(vec![entry(1, 1)], unheard()).await.unwrap();
            while disk.changes() == before {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            log.append(vec![long.clone()], unheard()).await.unwrap();
            log.truncate_after(Some(log_id(1, ME, 1))).await.unwrap();
            // An entry from an earlier term, which the later leader has in its log.
            log.append(vec![entry(2, 2)], unheard()).await.unwrap();
            log.save_committed(Some(log_id(2, ME, 2))).await.unwrap();
            disk.power_off_after(changes);
            disk.hold_syncs(false);
            let is_all_written = log.settle().await.is_ok();
            disk.crash(Crash::LoseUnsynced);
            let (mut log, _) = open(&disk).await.unwrap();
            if let Some(id) = log.read_committed().await.unwrap() {
                let found = log.try_get_log_entries(id.index..=id.index).await.unwrap();
                let found: Vec<LogId> = found.iter().map(|entry| entry.id).collect();
                assert_eq!(found, [id], "after {changes} changes");
            }
            if is_all_written {
                return;
            }
        }
    });
}

/// `has_flushed` must exclude entries with a pending append or truncation. A snapshot may be
/// adopted based on it, and nothing on disk may conflict with that snapshot.
#[test]
fn has_flushed_excludes_pending_appends_and_truncations() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        let entries = |indices: std::ops::Range<u64>| -> Vec<Entry> {
            indices.map(|index| entry(1, index)).collect()
        };
        let seen = log.clone();
        let held = || {
            let is_there = |index: &u64| seen.has_flushed(&log_id(1, ME, *index));
            (0..9).filter(is_there).count()
        };
        assert!(append(&mut log, entries(0..5)).await);
        assert_eq!(held(), 5);
        disk.hold_syncs(true);
        let unheard = IOFlushed::noop();
        log.append(entries(5..8), unheard).await.unwrap();
        assert_eq!(held(), 5);
        log.truncate_after(Some(log_id(1, ME, 2))).await.unwrap();
        assert_eq!(held(), 3);
        disk.hold_syncs(false);
        log.settle().await.unwrap();
        assert_eq!(held(), 3);
    });
}

/// `overdue_bytes` must count entries that are committed but not yet flushed. A leader with a slow
/// disk uses it to hold proposals back, or its memory would fill up.
#[test]
fn overdue_bytes_counts_committed_unflushed_entries() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        assert!(append(&mut log, vec![entry(1, 0)]).await);
        log.save_committed(Some(log_id(1, ME, 0))).await.unwrap();
        assert_eq!(log.overdue_bytes(), 0);
        disk.hold_syncs(true);
        let late: Vec<Entry> = (1..5).map(|index| entry(1, index)).collect();
        let committed: u64 = late[..3].iter().map(Entry::bytes).sum();
        let unheard = IOFlushed::noop();
        log.append(late, unheard).await.unwrap();
        assert_eq!(log.overdue_bytes(), 0, "nobody has them yet");
        log.save_committed(Some(log_id(1, ME, 3))).await.unwrap();
        assert_eq!(log.overdue_bytes(), committed);
        disk.hold_syncs(false);
        log.settle().await.unwrap();
        assert_eq!(log.overdue_bytes(), 0);
    });
}

/// Checks that durable entries are evicted from the cache. Otherwise memory usage would grow with
/// every write.
#[test]
fn durable_entries_are_evicted_from_the_cache() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open_with(&disk, owner(), 300).await.unwrap();
        for index in 0..200 {
            assert!(append(&mut log, vec![entry(1, index)]).await);
        }
        assert!(log.cached_bytes() < 8000, "{}", log.cached_bytes());
    });
}

#[test]
fn cache_stays_near_its_limit_after_a_burst() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open_with(&disk, owner(), 50_000).await.unwrap();
        let long = |index| Entry {
            id: log_id(1, ME, index),
            payload: normal(vec![b'x'; 10_000].into()),
        };
        assert!(append(&mut log, (0..20).map(long).collect()).await);
        let cached = log.cached_bytes();
        assert!((40_000..60_000).contains(&cached), "{cached}");
    });
}

/// openraft holds the entries that wait to be applied in memory, without a limit on their size.
#[test]
fn entries_that_wait_to_be_applied_have_no_data() {
    use futures_util::TryStreamExt;

    run(async {
        let (mut log, _) = open(&MemDisk::new()).await.unwrap();
        assert!(append(&mut log, (0..3).map(|at| entry(1, at)).collect()).await);
        let read: Vec<_> = log.entries_stream(1..3).await.try_collect().await.unwrap();
        assert!(read.iter().map(|entry| entry.id.index).eq(1..3));
        assert!(read.iter().all(|entry| entry.data().is_none()));
    });
}

/// No further purge is due if the last live entries of a damaged segment are truncated.
#[test]
fn truncation_removes_a_damaged_segment_without_live_entries() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        assert!(append(&mut log, (0..3).map(|at| entry(1, at)).collect()).await);
        log.note_damage(log.extents()[0].number, "damaged".into());
        log.settle().await.unwrap();
        let committed = entry(1, 1).id;
        log.purge(committed).await.unwrap();
        log.settle().await.unwrap();
        assert!(log.damage().is_some());
        log.truncate_after(Some(committed)).await.unwrap();
        assert!(append(&mut log, vec![entry(2, 2)]).await);
        log.close().await;
        assert_eq!(log.damage(), None);
        let (log, _) = open(&disk).await.unwrap();
        assert_eq!(log.last(), Some(entry(2, 2).id));
    });
}

#[test]
fn a_damaged_segment_that_has_outlived_its_purge_is_removed() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        assert!(append(&mut log, (0..3).map(|at| entry(1, at)).collect()).await);
        // This makes the writer begin a second segment.
        let first = log.extents().remove(0);
        log.note_damage(first.number, "damaged".into());
        log.settle().await.unwrap();
        assert!(append(&mut log, vec![entry(1, 3)]).await);
        let content = disk.content(&first.path).unwrap();
        log.purge(entry(1, 2).id).await.unwrap();
        log.close().await;
        assert_eq!(disk.content(&first.path), None);

        disk.set_content(&first.path, content);
        let (log, _) = open(&disk).await.unwrap();
        log.note_damage(first.number, "damaged".into());
        assert!(log.take_new_damage().is_some());
        log.close().await;
        assert_eq!(log.damage(), None);
        assert_eq!(disk.content(&first.path), None);
    });
}
