//! What a damaged log reveals and preserves, and the floor that its member adopts.

use super::*;
use crate::clock::Moment;
use crate::raft::{Membership, StoredMembership};
use crate::repair::{Damage, Floor, Repair, UNVERIFIED};
use crate::types::Member;

/// Returns a disk with a closed log of `count` entries. Each has a marker and `len` more bytes.
async fn written(count: u64, len: usize, segment_bytes: u64) -> MemDisk {
    let disk = MemDisk::new();
    let limits = Limits {
        segment_bytes,
        cache_bytes: 0,
    };
    let opened = LogStore::open(Arc::new(disk.clone()), owner(), limits).await;
    let (mut log, _) = opened.unwrap();
    for index in 0..count {
        let id = log_id(1, ME, index);
        let payload = normal(format!("<entry {index}>{}", "x".repeat(len)).into());
        assert!(append(&mut log, vec![Entry { id, payload }]).await);
    }
    log.close().await;
    disk
}

/// Calls `change` with the content of the segment that has entry `index`, and its marker's offset.
fn damage(disk: &MemDisk, index: u64, change: fn(&mut Vec<u8>, usize)) {
    let marker = format!("<entry {index}>");
    let found = disk.files().into_iter().find_map(|path| {
        let content = disk.content(&path)?;
        let mut windows = content.windows(marker.len());
        let at = windows.position(|it| it == marker.as_bytes())?;
        Some((path, content, at))
    });
    let (path, mut content, at) = found.expect("the log has the entry");
    change(&mut content, at);
    disk.set_content(&path, content);
}

#[tokio::test]
async fn last_entry_is_unknown_if_the_end_of_the_segment_is_lost() {
    async fn last_after(change: fn(&mut Vec<u8>, usize)) -> Option<Option<LogId>> {
        let (disk, owner) = (written(5, 100, 4096).await, owner());
        damage(&disk, 4, change);
        let log = DamagedLog::open(&disk, &owner).await.unwrap();
        log.final_state().await.unwrap().map(|state| state.last)
    }

    let last = Some(log_id(1, ME, 4));
    assert_eq!(last_after(|it, at| it[at] ^= 1).await, Some(last));
    assert_eq!(last_after(|it, at| it[at..].fill(0)).await, None);
    assert_eq!(last_after(|it, at| it.truncate(at)).await, None);
    assert_eq!(last_after(|it, at| it.truncate(at + 100)).await, None);
}

#[tokio::test]
async fn damage_is_harmless_only_if_the_snapshot_covers_it() {
    async fn is_intact_after(disk: &MemDisk, term: u64) -> bool {
        let (owner, covered) = (owner(), Some(log_id(term, ME, 15)));
        let log = DamagedLog::open(disk, &owner).await.unwrap();
        log.is_intact_after(covered).await.unwrap()
    }

    let disk = written(30, 100, 700).await;
    damage(&disk, 1, |it, at| it[at] ^= 1);
    assert!(is_intact_after(&disk, 1).await);
    assert!(!is_intact_after(&disk, 2).await, "another history");
    damage(&disk, 22, |it, at| it[at] ^= 1);
    assert!(!is_intact_after(&disk, 1).await);

    let disk = written(30, 100, 700).await;
    disk.remove(&newest_segment(&disk)).await.unwrap();
    assert!(!is_intact_after(&disk, 1).await);
}

#[tokio::test]
async fn truncation_preserves_the_removed_bytes() {
    let (disk, owner) = (written(5, 50_000, 300_000).await, owner());
    damage(&disk, 1, |it, at| it[at] ^= 1);
    let segment = newest_segment(&disk);
    let before = disk.content(&segment).unwrap();
    let log = DamagedLog::open(&disk, &owner).await.unwrap();
    log.truncate(None).await.unwrap();

    let kept = disk.content(&segment).unwrap();
    let tail = segment.with_added_extension(format!("{}.quarantined", kept.len()));
    assert!([kept, disk.content(&tail).unwrap()].concat() == before);
    let (log, _) = open(&disk).await.unwrap();
    assert_eq!(log.last(), Some(log_id(1, ME, 0)));
}

fn floor(term: u64, index: u64) -> Floor {
    Floor {
        vote: vote(term).leader_id,
        last: Some(log_id(1, ME, index)),
    }
}

/// Returns the floor to adopt after two rounds in which each other voter has made its report.
fn adopted(what: &str, floor: Option<Floor>, reports: &[Floor]) -> Option<Floor> {
    let what = what.to_owned();
    let repair = Repair::new(Some(Damage { what, floor }));
    let others = || (2..).map(|n| MemberId([n; 20])).take(reports.len());
    let voters = || others().chain([ME]);
    let nodes: BTreeMap<_, _> = voters().map(|id| (id, Member::default())).collect();
    let members = Membership::new(vec![voters().collect()], nodes).unwrap();
    let members = StoredMembership::new(None, members);
    let round = |now| {
        for (from, floor) in others().zip(reports) {
            let report = Repair::new(None).report(*floor, None);
            assert!(repair.on_report(from, now, report).is_ok());
        }
        repair.poll_floor(ME, &members, now)
    };
    assert_eq!(round(Moment::of_nanos(1)), None);
    round(Moment::of_nanos(2))
}

/// A member that waited for an entry that no other member has would never vote again.
#[test]
fn known_floor_is_lowered_to_the_entries_that_others_have() {
    let known = Some(floor(3, 9));
    let shorter = [floor(2, 5), floor(2, 7)];
    assert_eq!(adopted("", known, &shorter), Some(floor(3, 7)));
    assert_eq!(adopted("", known, &[floor(4, 12); 2]), known);
}

/// The log may have lost the entries that added the other members.
#[test]
fn unverified_log_without_other_members_does_not_verify_itself() {
    assert_eq!(adopted(UNVERIFIED, None, &[]), None);
    assert_eq!(adopted(UNVERIFIED, None, &[floor(2, 5)]), Some(floor(2, 5)));
}

/// The damage reveals how far the log is read. A member that lags by a gigabyte must not make its
/// leader load all of it.
#[tokio::test]
async fn a_limited_read_does_not_reach_later_segments() {
    let disk = written(30, 100, 700).await;
    let (log, _) = open(&disk).await.unwrap();
    damage(&disk, 22, |it, at| it[at] ^= 1);
    assert!(log.read(0, 30, 1000).await.unwrap().len() > 1);
    assert!(log.read(0, 30, 10_000).await.is_err());
}

#[test]
fn a_flipped_bit_is_recognized_only_within_the_record() {
    let (mut intact, record) = (Vec::new(), Record::Entry(entry(1, 1)));
    format::encode(&mut intact, &record, 0, 0, Salt::NONE);
    let end = format::unpadded_len(&intact);
    // The checksum, at 20..24, covers the bytes before it and the body.
    for bit in (0..24 * 8).chain(format::HEADER * 8..end * 8) {
        let mut flipped = intact.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(format::is_one_bit_away(&flipped, Salt::NONE), "{bit}");
    }
    // Change the checksum as a flip of the bit just before the record would.
    let zeros = vec![0; 20 + end - format::HEADER];
    let crc = |first: u8| crc32c::crc32c_append(crc32c::crc32c(&[first]), &zeros);
    let change = (crc(0x80) ^ crc(0)).to_le_bytes();
    let mut torn = intact;
    for (byte, change) in torn[20..24].iter_mut().zip(change) {
        *byte ^= change;
    }
    assert!(!format::is_one_bit_away(&torn, Salt::NONE));
}
