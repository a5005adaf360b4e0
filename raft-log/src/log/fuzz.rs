//! Builds a log from fuzzer input, then damages, recovers and salvages it.
//!
//! ```text
//! input    flags 1 | offset of the damage 2 | bits to flip 1 | record*
//! record   kind 1 | length 1 | body
//! ```
//!
//! Records get valid checksums, and each segment header starts a file. The bytes from the first
//! invalid record on are appended as they are.

use std::sync::Arc;

use bytes::Bytes;

use super::format::{self, Record, Salt, SegmentHead, State};
use super::recover::{self, Owner, segment_path};
use super::{DamagedLog, Offline};
use crate::disk::{Disk, MemDisk};
use crate::error::StartError;
use crate::fuzz::{ME, SHARD, entries, finish};
use crate::raft::{Vote, log_id};
use crate::types::Role;

/// The watermark confirms the whole log before the damage.
const SYNCED: u8 = 1;
/// The damage also cuts the file.
const CUT: u8 = 2;

fn owner() -> Owner {
    Owner {
        dir: "/log".into(),
        shard: SHARD,
        node: ME,
        role: Role::Data,
        must_exist: false,
    }
}

fn files(mut input: &[u8]) -> Vec<Vec<u8>> {
    let (mut files, mut file) = (Vec::new(), Vec::new());
    let (mut running, mut salt) = (0, Salt::NONE);
    while let [kind, len, rest @ ..] = input
        && let Some((body, rest)) = rest.split_at_checked(usize::from(*len))
        && let Ok(mut record) = format::decode(*kind, Bytes::copy_from_slice(body))
    {
        let mut own_salt = salt;
        if let Record::Segment(head) = &mut record {
            files.extend(Some(std::mem::take(&mut file)).filter(|it| !it.is_empty()));
            (head.running, salt, own_salt) = (running, head.salt, Salt::NONE);
        }
        let synced = file.len() as u64 / 2;
        running = format::encode(&mut file, &record, synced, running, own_salt);
        input = rest;
    }
    file.extend_from_slice(input);
    files.push(file);
    files
}

/// Recovers the log, whose entries must then be readable.
fn open(disk: &MemDisk) -> Option<Offline> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let log = match finish(Offline::open(&disk, &owner().dir)) {
        Err(StartError::Corrupt { .. }) => return None,
        result => result.unwrap(),
    };
    let first = log.state().purged.map_or(0, |id| id.index + 1);
    finish(log.read_from(first)).unwrap();
    Some(log)
}

pub fn segments(data: &[u8]) {
    let [flags, low, high, bits, records @ ..] = data else {
        return;
    };
    let (disk, owner, files) = (MemDisk::new(), owner(), files(records));
    drop(finish(recover::open(&disk, &owner)).unwrap());
    for (number, file) in (0..).zip(files) {
        disk.set_content(&segment_path(&owner.dir, number), file);
    }
    if let Some(log) = open(&disk) {
        let (state, newest) = (log.state().clone(), log.identity().segment);
        match flags & SYNCED {
            0 => drop(log),
            _ => finish(log.append(&[])).unwrap(),
        }
        let path = segment_path(&owner.dir, u64::from(flags >> 2) % (newest + 1));
        let mut file = disk.content(&path).unwrap();
        let at = usize::from(u16::from_le_bytes([*low, *high])) % file.len();
        file[at] ^= bits;
        if flags & CUT != 0 {
            file.truncate(at);
        }
        disk.set_content(&path, file);
        let is_intact = *bits == 0 && flags & CUT == 0;
        match open(&disk) {
            Some(log) if is_intact => return assert_eq!(*log.state(), state),
            Some(_) => return assert!(flags & SYNCED == 0, "synced records were lost silently"),
            None => assert!(!is_intact, "a recovered log does not open again"),
        }
    }
    let damaged = finish(DamagedLog::open(&disk, &owner)).unwrap();
    finish(damaged.final_state()).unwrap();
    finish(damaged.truncate(None)).unwrap();
    assert!(open(&disk).is_some(), "a salvaged log does not open");
}

pub fn segment_seeds() -> Vec<Vec<u8>> {
    let id = |index| log_id(1, ME, index);
    let head = |number, last, salt| {
        Record::Segment(SegmentHead {
            shard: SHARD,
            node: ME,
            number,
            running: 0,
            state: State {
                last,
                ..State::default()
            },
            salt,
        })
    };
    let mut records = vec![head(0, None, Salt::NONE)];
    records.extend(entries().map(Record::Entry));
    records.extend([
        head(1, Some(id(2)), Salt::draw()),
        Record::Vote(Vote::new(2, ME)),
        Record::Committed(id(1)),
        Record::Truncate(Some(id(1))),
        Record::Purge(id(0)),
    ]);
    records.extend(entries().skip(2).map(Record::Entry));
    let (mut seeds, mut input) = (Vec::new(), Vec::new());
    for record in records {
        let mut bytes = Vec::new();
        format::encode(&mut bytes, &record, 0, 0, Salt::NONE);
        let frame = format::frame(&bytes, Salt::NONE).unwrap();
        input.extend([frame.kind, u8::try_from(frame.body.len()).unwrap()]);
        input.extend_from_slice(&bytes[frame.body]);
        seeds.extend([SYNCED, CUT | 4].map(|flags| [&[flags, 200, 0, 1][..], &input].concat()));
    }
    seeds
}
