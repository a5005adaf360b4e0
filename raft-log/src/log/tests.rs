#![cfg(not(madsim))]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use holdfast_ids::{MemberId, ShardId};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{RaftLogReader, RaftTypeConfig};

use super::format::{Salt, State};
use super::*;
use crate::disk::{Crash, Disk, MemDisk};
use crate::error::StartError;
use crate::raft::{Entry, LeaderId, LogId, Types, Vote, log_id, normal};
use crate::types::Role;

const ME: MemberId = MemberId([1; 20]);

fn owner() -> Owner {
    Owner {
        dir: PathBuf::from("/log"),
        shard: ShardId([7; 20]),
        node: ME,
        role: Role::Data,
        must_exist: false,
    }
}

async fn open(disk: &MemDisk) -> Result<(LogStore, bool), StartError> {
    // The writer of a log that was dropped lets go of the lock a moment later.
    for _ in 0..200 {
        match open_with(disk, owner(), 64).await {
            Err(StartError::InUse { .. }) => {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            other => return other,
        }
    }
    open_with(disk, owner(), 64).await
}

async fn open_with(
    disk: &MemDisk,
    owner: Owner,
    cache: u64,
) -> Result<(LogStore, bool), StartError> {
    let limits = Limits {
        segment_bytes: 700,
        cache_bytes: cache,
    };
    LogStore::open(Arc::new(disk.clone()), owner, limits).await
}

fn run<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(test)
}

fn entry(term: u64, index: u64) -> Entry {
    let data = format!("{term}:{index}:{}", "x".repeat((index % 7 * 20) as usize));
    Entry {
        id: log_id(term, ME, index),
        payload: normal(Bytes::from(data)),
    }
}

async fn append(log: &mut LogStore, entries: Vec<Entry>) -> bool {
    let (tx, rx) = Types::oneshot();
    log.append(entries, IOFlushed::signal(tx)).await.is_ok() && matches!(rx.await, Ok(Ok(())))
}

fn vote(term: u64) -> Vote {
    Vote {
        leader_id: LeaderId { term, node_id: ME },
        committed: true,
    }
}

/// What a log says, as plain values.
#[derive(Clone, Debug, Default, PartialEq)]
struct Seen {
    vote: Option<u64>,
    purged: Option<LogId>,
    last: Option<LogId>,
    entries: BTreeMap<u64, (u64, Bytes)>,
}

async fn seen(log: &mut LogStore) -> Seen {
    let state = log.get_log_state().await.unwrap();
    let entries = log.try_get_log_entries(..).await.unwrap();
    Seen {
        vote: log
            .read_vote()
            .await
            .unwrap()
            .map(|vote| vote.leader_id.term),
        purged: state.last_purged_log_id,
        last: state.last_log_id,
        entries: entries
            .into_iter()
            .map(|e| (e.id.index, (e.id.leader_id.term, e.data().unwrap().clone())))
            .collect(),
    }
}

#[derive(Clone, Debug)]
enum Op {
    Append(u64, u64),
    Vote(u64),
    Truncate(u64, u64),
    Purge(u64, u64),
}

/// One of everything, over several segments.
fn script() -> Vec<Op> {
    let mut ops = vec![Op::Vote(1)];
    ops.extend((0..8).map(|i| Op::Append(1, i)));
    ops.push(Op::Vote(2));
    ops.push(Op::Truncate(1, 5));
    ops.extend((6..14).map(|i| Op::Append(2, i)));
    ops.push(Op::Purge(1, 4));
    ops.push(Op::Truncate(2, 12));
    ops.push(Op::Vote(3));
    ops.extend((13..18).map(|i| Op::Append(3, i)));
    ops.push(Op::Purge(2, 11));
    // A snapshot far ahead was installed.
    ops.push(Op::Purge(4, 40));
    ops.extend((41..46).map(|i| Op::Append(4, i)));
    ops
}

fn step(seen: &mut Seen, op: &Op) {
    match *op {
        Op::Append(term, index) => {
            let entry = entry(term, index);
            seen.entries
                .insert(index, (term, entry.data().unwrap().clone()));
            seen.last = Some(entry.id);
        }
        Op::Vote(term) => seen.vote = Some(term),
        Op::Truncate(term, index) => {
            seen.entries.retain(|at, _| *at <= index);
            seen.last = Some(log_id(term, ME, index));
        }
        Op::Purge(term, index) => {
            let id = log_id(term, ME, index);
            seen.entries.retain(|at, _| *at > index);
            seen.purged = Some(id);
            if seen.entries.is_empty() {
                seen.last = Some(id);
            }
        }
    }
}

async fn perform(log: &mut LogStore, op: &Op) -> bool {
    match *op {
        Op::Append(term, index) => append(log, vec![entry(term, index)]).await,
        Op::Vote(term) => log.save_vote(&vote(term)).await.is_ok(),
        Op::Truncate(term, index) => log
            .truncate_after(Some(log_id(term, ME, index)))
            .await
            .is_ok(),
        Op::Purge(term, index) => log.purge(log_id(term, ME, index)).await.is_ok(),
    }
}

#[test]
fn what_was_written_is_there_with_and_without_cache() {
    for cache in [0, 300, 1 << 20] {
        run(async {
            let disk = MemDisk::new();
            let (mut log, fresh) = open_with(&disk, owner(), cache).await.unwrap();
            assert!(fresh);
            let mut model = Seen::default();
            for op in script() {
                assert!(perform(&mut log, &op).await, "{op:?}");
                step(&mut model, &op);
                assert_eq!(seen(&mut log).await, model, "after {op:?}");
            }
            let _ = log.settle().await;
            assert!(
                disk.files().len() < 6,
                "cut segments are removed: {:?}",
                disk.files()
            );
            let some = log.read(42, 100, 1).await.unwrap();
            assert_eq!(some.len(), 1, "at least one");
            drop(log);
            let (mut log, fresh) = open(&disk).await.unwrap();
            assert!(!fresh);
            assert_eq!(seen(&mut log).await, model);
        });
    }
}

#[test]
fn a_crash_at_any_moment_leaves_a_state_that_was_and_all_that_was_acknowledged() {
    let script = script();
    let total = run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        for op in &script {
            assert!(perform(&mut log, op).await);
        }
        let _ = log.settle().await;
        disk.changes()
    });
    let mut models = vec![Seen::default()];
    for op in &script {
        let mut next = models.last().unwrap().clone();
        step(&mut next, op);
        models.push(next);
    }
    let mut modes = vec![Crash::LoseUnsynced, Crash::KeepAll];
    modes.extend((0..6).map(Crash::Torn));
    for at in 0..total {
        for mode in &modes {
            run(async {
                let disk = MemDisk::new();
                disk.power_off_after(at);
                let (mut acknowledged, mut issued) = (0, 0);
                if let Ok((mut log, _)) = open(&disk).await {
                    if at % 2 == 1 {
                        log.use_salt();
                    }
                    for (number, op) in script.iter().enumerate() {
                        issued = number + 1;
                        if !perform(&mut log, op).await {
                            break;
                        }
                        // Truncations and purges are not waited for; what follows them is.
                        if matches!(op, Op::Append(..) | Op::Vote(_)) {
                            acknowledged = number + 1;
                        }
                    }
                    let _ = log.settle().await;
                }
                disk.crash(*mode);
                let (mut log, _) = open(&disk)
                    .await
                    .unwrap_or_else(|e| panic!("{at} {mode:?}: {e}"));
                let found = seen(&mut log).await;
                let fits = (acknowledged..=issued).any(|k| models[k] == found);
                assert!(fits, "{at} {mode:?}: {acknowledged}..={issued} {found:?}");
                // And it goes on from there.
                let next = found.last.map_or(0, |id| id.index + 1);
                assert!(append(&mut log, vec![entry(9, next)]).await);
                drop(log);
                let (mut log, _) = open(&disk).await.unwrap();
                assert_eq!(log.last(), Some(log_id(9, ME, next)));
                let again = seen(&mut log).await;
                assert_eq!(again.entries.len(), found.entries.len() + 1);
            });
        }
    }
}

/// The process is killed at any moment. The next one goes on from what it finds, and then the power
/// fails.
#[test]
fn what_a_start_goes_on_from_outlives_a_crash() {
    let script = script();
    for at in 0.. {
        let is_over = run(async {
            let disk = MemDisk::new();
            disk.power_off_after(at);
            let mut performed = 0;
            if let Ok((mut log, _)) = open(&disk).await {
                for op in &script {
                    if !perform(&mut log, op).await {
                        break;
                    }
                    performed += 1;
                }
                log.close().await;
            }
            disk.kill();
            let reopened = open(&disk).await;
            let (mut log, _) = reopened.unwrap_or_else(|e| panic!("{at}, killed: {e}"));
            let next = log.last().map_or(0, |id| id.index + 1);
            assert!(append(&mut log, vec![entry(9, next)]).await);
            let found = seen(&mut log).await;
            log.close().await;
            disk.crash(Crash::LoseUnsynced);
            let reopened = open(&disk).await;
            let (mut log, _) = reopened.unwrap_or_else(|e| panic!("{at}, without power: {e}"));
            assert_eq!(seen(&mut log).await, found, "{at}");
            performed == script.len()
        });
        if is_over {
            return;
        }
    }
}

#[test]
fn a_start_removes_what_was_to_replace_a_file() {
    run(async {
        let disk = MemDisk::new();
        drop(open(&disk).await.unwrap());
        let left = Path::new("/log/identity.7.tmp");
        disk.set_content(left, b"half of it".to_vec());
        drop(open(&disk).await.unwrap());
        assert!(disk.content(left).is_none());
    });
}

async fn lose_identity(disk: &MemDisk) {
    let removed = crate::sealed::remove(disk, Path::new("/log"), IDENTITY_FILE);
    removed.await.unwrap();
}

fn newest_segment(disk: &MemDisk) -> PathBuf {
    disk.files()
        .into_iter()
        .rfind(|path| path.extension().is_some_and(|e| e == "log"))
        .unwrap()
}

/// Replaces a segment of a closed log, as a power failure does that also loses the watermark.
fn lose_power(disk: &MemDisk, segment: &Path, content: Vec<u8>) {
    disk.set_content(segment, content);
    disk.set_content(Path::new("/log/synced"), Vec::new());
}

#[test]
fn a_torn_tail_is_cut_and_damage_inside_stops_the_start() {
    run(async {
        let disk = MemDisk::new();
        let limits = Limits {
            segment_bytes: 1 << 20,
            cache_bytes: 0,
        };
        let (mut log, _) = LogStore::open(Arc::new(disk.clone()), owner(), limits)
            .await
            .unwrap();
        for i in 0..6 {
            assert!(append(&mut log, vec![entry(1, i)]).await);
        }
        log.close().await;
        let path = newest_segment(&disk);
        let mut whole = disk.content(&path).unwrap();
        // Where each record begins.
        let mut starts = vec![];
        let mut at = 0;
        while let Ok(frame) = format::frame(&whole[at..], Salt::NONE) {
            starts.push(at);
            at += frame.len;
        }
        let room = whole.split_off(at);
        assert!(room.len() > 1000 && room.iter().all(|byte| *byte == 0));
        for cut in (starts[1]..whole.len()).step_by(3) {
            lose_power(&disk, &path, whole[..cut].to_vec());
            let (log, _) = open(&disk).await.unwrap();
            let kept = starts.iter().filter(|start| **start <= cut).count() - 2;
            let expect = kept.checked_sub(1).map(|last| last as u64);
            assert_eq!(log.last().map(|id| id.index), expect, "cut at {cut}");
            log.close().await;
        }
        for bit in 0..whole.len() * 8 {
            let mut bad = whole.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            if bit % 2 == 0 {
                bad.extend(&room[..1000]);
            }
            lose_power(&disk, &path, bad);
            let record = starts.iter().rposition(|start| *start <= bit / 8).unwrap();
            match open(&disk).await {
                Ok(_) => panic!("bit {bit} of record {record} was taken for a torn tail"),
                Err(StartError::Corrupt { file, offset, .. }) => {
                    assert_eq!(
                        (file.as_path(), offset),
                        (path.as_path(), starts[record] as u64)
                    );
                }
                Err(e) => panic!("bit {bit}: {e}"),
            }
        }
    });
}

/// Writes two entries, of which the second has `payload`. Returns the segment and its content.
async fn closed_log(disk: &MemDisk, payload: Vec<u8>) -> (PathBuf, Vec<u8>) {
    let limits = Limits {
        segment_bytes: 1 << 20,
        cache_bytes: 0,
    };
    let opened = LogStore::open(Arc::new(disk.clone()), owner(), limits).await;
    let (mut log, _) = opened.unwrap();
    let second = Entry {
        id: log_id(1, ME, 1),
        payload: normal(Bytes::from(payload)),
    };
    assert!(append(&mut log, vec![entry(1, 0)]).await);
    assert!(append(&mut log, vec![second]).await);
    log.close().await;
    let path = newest_segment(disk);
    let content = disk.content(&path).unwrap();
    (path, content)
}

#[test]
fn a_flipped_bit_in_a_value_of_zeros_is_not_a_torn_tail() {
    run(async {
        let disk = MemDisk::new();
        let (path, mut content) = closed_log(&disk, vec![0; 4096]).await;
        content.truncate(8192);
        for at in (1024..4096).step_by(97) {
            let mut bad = content.clone();
            bad[at] ^= 1 << (at % 8);
            lose_power(&disk, &path, bad);
            let opened = open(&disk).await;
            assert!(matches!(opened, Err(StartError::Corrupt { .. })), "{at}");
        }
    });
}

#[test]
fn the_watermark_tells_a_lost_tail_from_a_torn_one() {
    run(async {
        let disk = MemDisk::new();
        let (path, content) = closed_log(&disk, vec![b'x'; 4096]).await;
        let mut hole = content.clone();
        hole[1024..1536].fill(0);
        let mut zeroed = content.clone();
        zeroed[1024..].fill(0);
        let losses = [hole, zeroed, content[..1024].to_vec()];
        for bad in &losses {
            disk.set_content(&path, bad.clone());
            assert!(matches!(open(&disk).await, Err(StartError::Corrupt { .. })));
        }
        for bad in losses {
            lose_power(&disk, &path, bad);
            let (log, _) = open(&disk).await.unwrap();
            assert_eq!(log.last(), Some(log_id(1, ME, 0)));
            log.close().await;
        }
    });
}

/// A torn entry may hold what looks like a record that was written later.
#[test]
fn what_clients_write_vouches_for_nothing() {
    run(async {
        let disk = MemDisk::new();
        let limits = Limits {
            segment_bytes: 1 << 20,
            cache_bytes: 0,
        };
        let log = LogStore::open(Arc::new(disk.clone()), owner(), limits).await;
        let (mut log, _) = log.unwrap();
        assert!(append(&mut log, vec![entry(1, 0)]).await);
        let mut forged = BytesMut::new();
        let record = format::Record::Vote(vote(1));
        format::encode(&mut forged, &record, 1 << 40, 0, Salt::NONE);
        // One of them begins where records do.
        let mut data = [&forged[..], b"\0"].concat().repeat(8);
        data.extend([b'x'; 64]);
        let second = Entry {
            id: log_id(1, ME, 1),
            payload: normal(Bytes::from(data)),
        };
        assert!(append(&mut log, vec![second]).await);
        log.close().await;

        let path = newest_segment(&disk);
        let mut content = disk.content(&path).unwrap();
        let end = content.iter().rposition(|byte| *byte == b'x').unwrap();
        content[end - 30..=end].fill(0);
        lose_power(&disk, &path, content);
        let (log, _) = open(&disk).await.unwrap();
        assert_eq!(log.last(), Some(log_id(1, ME, 0)));
    });
}

/// The same by somebody who knows how records are written, and about where this one will stand.
#[test]
fn nobody_can_write_what_vouches_for_a_torn_entry_once_records_have_a_salt() {
    for salted in [false, true] {
        run(async {
            let disk = MemDisk::new();
            let limits = Limits {
                segment_bytes: 1 << 20,
                cache_bytes: 0,
            };
            let log = LogStore::open(Arc::new(disk.clone()), owner(), limits).await;
            let (mut log, _) = log.unwrap();
            if salted {
                log.use_salt();
            }
            assert!(append(&mut log, vec![entry(1, 0)]).await);
            // The next segment is there before this returns.
            log.settle().await.unwrap();
            let mut forged = BytesMut::new();
            let record = format::Record::Vote(vote(1));
            format::encode(&mut forged, &record, 2048, 0, Salt::NONE);
            // One of them begins where records do.
            let copies = [&forged[..], b"\0"].concat().repeat(8);
            let data = [&[b' '; 4096][..], &copies, &[b'x'; 64]].concat();
            let second = Entry {
                id: log_id(1, ME, 1),
                payload: normal(Bytes::from(data)),
            };
            assert!(append(&mut log, vec![second]).await);
            log.close().await;

            let path = newest_segment(&disk);
            let mut content = disk.content(&path).unwrap();
            let end = content.iter().rposition(|byte| *byte == b'x').unwrap();
            assert!((4096..7000).contains(&end));
            content[end - 30..=end].fill(0);
            lose_power(&disk, &path, content);
            match open(&disk).await {
                Ok((log, _)) => {
                    assert!(salted, "the test forges nothing");
                    assert_eq!(log.last(), Some(log_id(1, ME, 0)));
                }
                Err(error) => assert!(!salted, "{error}"),
            }
        });
    }
}

/// A log begins without a salt, and goes on with one.
#[test]
fn segments_with_and_without_salt_are_one_log() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        let mut model = Seen::default();
        let ops = script();
        let (before, after) = ops.split_at(ops.len() / 2);
        for op in before {
            assert!(perform(&mut log, op).await, "{op:?}");
            step(&mut model, op);
        }
        log.use_salt();
        for op in after {
            assert!(perform(&mut log, op).await, "{op:?}");
            step(&mut model, op);
            assert_eq!(seen(&mut log).await, model, "after {op:?}");
        }
        log.close().await;
        let (mut log, _) = open(&disk).await.unwrap();
        assert_eq!(seen(&mut log).await, model);
    });
}

#[test]
fn a_lost_log_does_not_start() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        for i in 0..30 {
            assert!(append(&mut log, vec![entry(1, i)]).await);
        }
        assert!(matches!(
            open_with(&disk, owner(), 0).await,
            Err(StartError::InUse { .. })
        ));
        drop(log);
        let (log, _) = open(&disk).await.unwrap();
        drop(log);
        for wrong in [
            Owner {
                node: MemberId([2; 20]),
                ..owner()
            },
            Owner {
                shard: ShardId([2; 20]),
                ..owner()
            },
            Owner {
                role: Role::Witness,
                ..owner()
            },
        ] {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            let result = open_with(&disk, wrong, 0).await;
            assert!(matches!(result, Err(StartError::Identity { .. })));
        }
        let logs: Vec<PathBuf> = disk
            .files()
            .into_iter()
            .filter(|p| p.extension().is_some_and(|e| e == "log"))
            .collect();
        assert!(logs.len() > 3);
        let content = disk.content(&logs[1]).unwrap();
        disk.remove(&logs[1]).await.unwrap();
        let result = open(&disk).await;
        assert!(matches!(result, Err(StartError::Corrupt { .. })), "a gap");
        disk.set_content(&logs[1], content);
        disk.remove(logs.last().unwrap()).await.unwrap();
        assert!(
            matches!(open(&disk).await, Err(StartError::Corrupt { .. })),
            "the newest is gone"
        );
        for path in &logs[..logs.len() - 1] {
            disk.remove(path).await.unwrap();
        }
        assert!(
            matches!(open(&disk).await, Err(StartError::Corrupt { .. })),
            "all are gone"
        );
        lose_identity(&disk).await;
        let lost = Owner {
            must_exist: true,
            ..owner()
        };
        let error = open_with(&disk, lost, 0).await.err().unwrap();
        assert!(error.to_string().contains("must not vote again"), "{error}");
    });
}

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

/// Whoever is about to make room for it may need a little of that first.
#[test]
fn a_log_that_waits_for_room_takes_none() {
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

/// A member was away, and has caught up. What was kept for it is what fills the disk.
#[test]
fn a_log_that_waits_for_room_is_cut_before_it_goes_on() {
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
        // Enough for a short record.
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

/// The disk is full when a segment has just ended. There is no room for the next one, or for the
/// note that it is in use. While that changes, the power may fail.
#[test]
fn a_log_without_room_for_a_segment_is_cut_before_it_goes_on() {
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

    /// The power fails after so many changes.
    async fn check(capacity: u64, changes: u64, crash: Crash) {
        let what = format!("{capacity} {changes} {crash:?}");
        let disk = MemDisk::new();
        let mut log = begin(&disk).await;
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
        let len = |path: &PathBuf| disk.content(path).unwrap().len() as u64;
        let all: u64 = disk.files().iter().map(len).sum();
        let next = len(&newest_segment(&disk));
        // Enough for a short record more.
        for capacity in [all - next + 100, all + 100] {
            let mut checks = Vec::new();
            for changes in (0..32).chain([1000]) {
                for crash in [Crash::LoseUnsynced, Crash::KeepAll, Crash::Torn(changes)] {
                    checks.push(check(capacity, changes, crash));
                }
            }
            // Each waits for a moment.
            futures_util::future::join_all(checks).await;
        }
    });
}

/// The disk has entries of a leader that was elected without those of an earlier one. A later leader
/// has committed these.
#[test]
fn a_log_that_waits_for_room_is_not_cut_where_its_entries_are_yet_to_be_replaced() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        for index in 0..20 {
            let term = if index < 10 { 1 } else { 3 };
            assert!(append(&mut log, vec![entry(term, index)]).await);
        }
        log.settle().await.unwrap();
        // What comes while the writer waits for this one is written at once.
        disk.hold_syncs(true);
        let (tx, _first) = Types::oneshot();
        let first = vec![entry(3, 20)];
        log.append(first, IOFlushed::signal(tx)).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        let files = disk.files();
        let used = files.iter().filter_map(|path| disk.content(path));
        let used: usize = used.map(|content| content.len()).sum();
        // Enough for a short record.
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

/// A node that leaves its shard gives back the room that its log takes.
#[test]
fn a_log_that_waits_for_room_can_be_closed() {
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

/// They are nowhere else. Followers need them, and the shard goes on without this disk.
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
        // The first one is being written when the others come, and there is no room for these.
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
        // The writer cannot write: everything that follows is in memory alone.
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
fn only_what_this_log_holds_is_taken_for_committed() {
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
    // A tail that leader 3 replaced, and a shorter log of an older leader: nothing is known of either.
    assert_eq!(here((3, 20), (2, 25)), Some(log_id(1, ME, 10)));
    assert_eq!(here((3, 20), (2, 15)), Some(log_id(1, ME, 10)));
    assert_eq!(State::default().committed_here(), None);
}

#[test]
fn a_log_has_no_gaps_and_shows_none() {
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
fn what_is_left_of_a_cut_range_is_not_sent() {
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

/// Others would stand for election if a new leader was silent until its disk knows that it leads.
#[test]
fn a_vote_is_waited_for_and_not_that_its_node_was_elected() {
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
        assert!(seen.is_voting_for(none) && !seen.is_voting_for(long));
        disk.hold_syncs(false);
        saved.await.unwrap();
        assert!(!seen.is_voting_for(none));
        log.close().await;
        let (mut log, _) = open(&disk).await.unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(next));
    });
}

/// openraft confirms to a leader what it was sent by an earlier one, once the vote is saved.
#[test]
fn no_vote_is_saved_before_the_entries_that_came_first() {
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

/// The type that openraft is given is the one meant.
const _: fn() = || {
    fn is_storage<C: RaftTypeConfig, S: RaftLogStorage<C>>() {}
    is_storage::<Types, LogStore>();
};

#[test]
fn what_another_leader_replaces_is_not_said_to_be_held() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        let entries =
            |term, indices: std::ops::Range<u64>| indices.map(move |i| entry(term, i)).collect();
        assert!(append(&mut log, entries(1, 0..10)).await);
        assert_eq!(log.durable().end, 10);
        // As long as nothing is synced, ten old entries are on the disk.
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
fn a_leader_hears_of_its_disk_with_the_answer_that_it_needs() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open(&disk).await.unwrap();
        log.tell_with_answers(true);
        let (tx, mut first) = Types::oneshot();
        let done = IOFlushed::<Types>::signal(tx);
        log.append(vec![entry(1, 0)], done).await.unwrap();
        log.settle().await.unwrap();
        assert!(first.try_recv().is_err(), "nobody else has it");
        log.on_copied(Some(0));
        assert!(matches!(first.await, Ok(Ok(()))));
        // This answer has come before, and there may be no other one.
        disk.hold_syncs(true);
        let (tx, second) = Types::oneshot();
        let done = IOFlushed::<Types>::signal(tx);
        log.append(vec![entry(1, 1)], done).await.unwrap();
        log.on_copied(Some(1));
        disk.hold_syncs(false);
        assert!(matches!(second.await, Ok(Ok(()))));
        // The others have gone.
        let (tx, mut third) = Types::oneshot();
        let done = IOFlushed::<Types>::signal(tx);
        log.append(vec![entry(1, 2)], done).await.unwrap();
        log.settle().await.unwrap();
        assert!(third.try_recv().is_err(), "nobody else has it");
        log.tell_with_answers(false);
        assert!(matches!(third.await, Ok(Ok(()))));
    });
}

/// The disk has stalled. Meanwhile one leader has sent much that was never committed, and a later
/// one has replaced it.
#[test]
fn what_is_about_to_be_replaced_is_not_taken_for_committed() {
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
            // What an earlier leader had appended, and the later one has.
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

/// A new one would take its place. What the node has acknowledged would be gone, and it would vote
/// a second time.
#[test]
fn a_log_that_has_lost_its_identity_stays_as_it_is() {
    // In one segment, and in several.
    for count in [1, 30] {
        run(async {
            let disk = MemDisk::new();
            let (mut log, _) = open(&disk).await.unwrap();
            for index in 0..count {
                assert!(append(&mut log, vec![entry(1, index)]).await);
            }
            log.close().await;
            lose_identity(&disk).await;
            let contents = || -> Vec<_> {
                let files = disk.files().into_iter();
                files.map(|path| disk.content(&path)).collect()
            };
            let before = contents();
            let opened = open(&disk).await;
            assert!(matches!(opened, Err(StartError::Identity { .. })));
            assert!(contents() == before, "{count} entries");
        });
    }
}

/// A node that does not find it would take a new one at each start, and its shard lose a member.
#[test]
fn a_start_finds_out_whose_log_it_is() {
    run(async {
        let (disk, dir) = (MemDisk::new(), owner().dir);
        assert_eq!(identity_of(&disk, &dir).await.unwrap(), None);
        assert_eq!(role_of(&disk, &dir).await.unwrap(), None);
        drop(open(&disk).await.unwrap());
        assert_eq!(identity_of(&disk, &dir).await.unwrap(), Some(ME));
        assert_eq!(role_of(&disk, &dir).await.unwrap(), Some(Role::Data));
    });
}

/// Its disk may hang. When that goes on, the log would write into the next one's directory.
#[test]
fn a_log_is_removed_once_it_is_closed() {
    run(async {
        let (disk, dir) = (MemDisk::new(), owner().dir);
        let (log, _) = open(&disk).await.unwrap();
        let files = disk.files();
        let removed = remove_log(&disk, &dir).await;
        assert!(matches!(removed, Err(StartError::InUse { .. })));
        assert_eq!(disk.files(), files);
        log.close().await;
        for _ in 0..2 {
            remove_log(&disk, &dir).await.unwrap();
            assert!(disk.files().is_empty());
        }
    });
}

/// A snapshot that ends with such an entry may be put to use. Nothing on the disk may contradict it.
#[test]
fn entries_on_their_way_to_the_disk_are_not_said_to_be_there() {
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

/// A leader whose disk is slow holds proposals back by it. Memory would fill up otherwise.
#[test]
fn what_others_have_committed_before_this_disk_has_it_is_counted() {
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

/// Each write would take memory for good otherwise.
#[test]
fn entries_leave_the_memory_once_they_are_on_the_disk() {
    run(async {
        let disk = MemDisk::new();
        let (mut log, _) = open_with(&disk, owner(), 300).await.unwrap();
        for index in 0..200 {
            assert!(append(&mut log, vec![entry(1, index)]).await);
        }
        assert!(log.cached_bytes() < 8000, "{}", log.cached_bytes());
    });
}
