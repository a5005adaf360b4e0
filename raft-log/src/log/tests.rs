#![cfg(not(madsim))]

mod full_disk;
mod ordering;
mod salvage;
mod torn;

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
    open_as(disk, owner()).await
}

async fn open_as(disk: &MemDisk, owner: Owner) -> Result<(LogStore, bool), StartError> {
    // Retry, because the writer of a dropped log releases the lock asynchronously.
    for _ in 0..60_000 {
        match open_with(disk, owner.clone(), 64).await {
            Err(StartError::InUse { .. }) => {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            other => return other,
        }
    }
    open_with(disk, owner, 64).await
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

/// The observable state of a log, as plain values.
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

/// Returns a sequence with every type of operation, spanning several segments.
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
    // Simulates installing a snapshot far beyond the end of the log.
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
fn written_state_is_readable_with_any_cache_size() {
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
fn crash_at_any_point_recovers_a_past_state_with_all_acknowledged_writes() {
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
                        // Truncations and purges return before they are durable. The next append or
                        // vote makes them durable.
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
                // The recovered log must accept new appends.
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

/// Wherever the process is killed, the state that the next process recovers and appends to must
/// survive a later power failure.
#[test]
fn recovered_state_survives_a_later_power_failure() {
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
fn startup_removes_leftover_temporary_files() {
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
    let removed = crate::checksummed::remove(disk, Path::new("/log"), IDENTITY_FILE);
    removed.await.unwrap();
}

fn newest_segment(disk: &MemDisk) -> PathBuf {
    disk.files()
        .into_iter()
        .rfind(|path| path.extension().is_some_and(|e| e == "log"))
        .unwrap()
}

/// Simulates a power failure in a closed log. Replaces a segment's content, and empties the
/// `synced` file that records how much of the log was durable.
fn lose_power(disk: &MemDisk, segment: &Path, content: Vec<u8>) {
    disk.set_content(segment, content);
    disk.set_content(Path::new("/log/synced"), Vec::new());
}

#[test]
fn torn_tail_is_truncated_and_corruption_fails_startup() {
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
        // Collect the start offset of each record.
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

/// Writes two entries, the second with `payload`, and closes the log. Returns the segment's path
/// and content.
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
fn watermark_distinguishes_a_lost_tail_from_a_torn_one() {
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

#[test]
fn no_entry_is_acknowledged_behind_a_stale_watermark() {
    use std::io::ErrorKind::{Other, StorageFull};
    run(async {
        let synced = owner().dir.join("synced");
        for error in [Other, StorageFull] {
            let disk = MemDisk::new();
            let (mut log, _) = open(&disk).await.unwrap();
            assert!(append(&mut log, vec![entry(1, 0)]).await);
            disk.fail_writes(&synced, Some(error));
            let is_acknowledged = append(&mut log, vec![entry(1, 1)]).await;
            let is_empty = disk.content(&synced).unwrap().is_empty();
            assert_eq!([is_acknowledged, is_empty], [error == StorageFull; 2]);
            log.close().await;

            // A member also acknowledges the entries that it has recovered.
            disk.kill();
            assert_eq!(open(&disk).await.is_ok(), error == StorageFull);
        }
    });
}

/// Recovery must ignore bytes in a torn entry's payload that look like a later record.
#[test]
fn record_forged_in_a_payload_is_ignored_by_recovery() {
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
        // Each copy is shifted by one byte, so one of the eight is aligned like a record.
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

/// Checks that the salt defeats records forged by a client that knows the record format and the
/// entry's approximate offset.
#[test]
fn salt_defeats_records_forged_with_a_plausible_offset() {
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
            // Wait until the next segment has been created.
            log.settle().await.unwrap();
            let mut forged = BytesMut::new();
            let record = format::Record::Vote(vote(1));
            format::encode(&mut forged, &record, 2048, 0, Salt::NONE);
            // Each copy is shifted by one byte, so one of the eight is aligned like a record.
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

/// A log that starts with unsalted segments and continues with salted ones must read back as one
/// log.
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
fn incomplete_or_foreign_log_fails_to_open() {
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
            let result = open_as(&disk, wrong).await;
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
        let error = open_as(&disk, lost).await.err().unwrap();
        assert!(error.to_string().contains("must not vote again"), "{error}");
    });
}

/// A log without its identity file must fail to open and stay untouched. Creating a new log in its
/// place would lose acknowledged entries and let the node vote twice.
#[test]
fn log_without_its_identity_file_is_left_untouched() {
    // Test with one segment and with several.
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

/// Checks that the log's owner is read from the identity file. Otherwise the node would choose a
/// new identity at each start, and its shard would lose a member.
#[test]
fn owner_is_read_from_the_identity_file() {
    run(async {
        let (disk, dir) = (MemDisk::new(), owner().dir);
        assert_eq!(identity_of(&disk, &dir).await.unwrap(), None);
        assert_eq!(role_of(&disk, &dir).await.unwrap(), None);
        drop(open(&disk).await.unwrap());
        assert_eq!(identity_of(&disk, &dir).await.unwrap(), Some(ME));
        assert_eq!(role_of(&disk, &dir).await.unwrap(), Some(Role::Data));
    });
}

/// Removing a log must fail while the log is open. It may be stuck on a hung disk, and on recovery
/// would write into the next log's directory.
#[test]
fn log_can_be_removed_only_after_it_is_closed() {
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

#[test]
fn impossible_indexes_with_valid_checksums_are_damage() {
    let truncate = |index| Record::Truncate(Some(log_id(1, ME, index)));
    let append = |index| Record::Entry(entry(1, index));
    for records in [
        vec![append(0), truncate(5), append(6)],
        vec![append(0), truncate(u64::MAX)],
        vec![Record::Purge(log_id(1, ME, u64::MAX))],
    ] {
        run(async {
            let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
            drop(recover::open(&*disk, &owner()).await.unwrap());
            let log = Offline::open(&disk, &owner().dir).await.unwrap();
            log.append(&records).await.unwrap();
            let error = recover::open(&*disk, &owner()).await.err();
            let is_damage = matches!(error, Some(StartError::Corrupt { .. }));
            assert!(is_damage, "{records:?}: {error:?}");
        });
    }
}

/// A run for each entry would make the index of a large log take hundreds of megabytes.
#[test]
fn small_entries_share_a_run_at_any_offset() {
    let mut runs = index::Index::default();
    for at in 0..10 {
        let start = (32 << 20) + at * 100;
        runs.push(at, 0, start, start + 100);
    }
    assert_eq!(runs.find(9).unwrap().first, 0);
}
