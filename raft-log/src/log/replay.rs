//! Derives the state of a log from its segments, without changing any file.
//!
//! After an error, a [`Replay`] describes the valid records before the damage.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::format::{self, Bad, Record, Salt, SegmentHead, State};
use super::identity::Identity;
use super::index::Index;
use super::recover::{Owner, Segment, segment_path};
use super::scan::{Next, OUT_OF_ORDER, Scanner};
use super::watermark::Watermark;
use crate::disk::{self, Disk, OpenMode};
use crate::error::StartError;
use crate::injected_bugs::injected;
use crate::raft::{LogId, Payload};

/// How the last segment ends.
pub enum Tail {
    Records {
        /// The offset up to which the records report the file as durable.
        synced: u64,
        /// Description of the torn record after the valid ones, if any.
        torn: Option<&'static str>,
    },
    /// A crash interrupted the creation of this segment, so it contains no records.
    TornHead(PathBuf),
}

pub struct Replay<'a> {
    pub owner: &'a Owner,
    pub state: State,
    pub index: Index,
    /// The segments read so far. Each `len` covers only the valid records.
    pub segments: BTreeMap<u64, Segment>,
    /// Running checksum of the last valid record.
    pub running: u32,
    /// Number of the newest segment that the identity file lists as used. Later segments have never
    /// held entries.
    used: u64,
    watermark: Option<Watermark>,
    /// Whether reading starts at the watermark, the last position recorded as synced, instead of at
    /// the start of that segment.
    resumes: bool,
}

fn corrupt(file: &Path, offset: u64, what: impl Into<String>) -> StartError {
    StartError::Corrupt {
        file: file.to_path_buf(),
        offset,
        what: what.into(),
    }
}

impl<'a> Replay<'a> {
    pub fn new(owner: &'a Owner, identity: &Identity, watermark: Option<Watermark>) -> Self {
        Replay {
            owner,
            state: State::default(),
            index: Index::default(),
            segments: BTreeMap::new(),
            running: 0,
            used: identity.segment,
            watermark: watermark.filter(|_| !injected("damage_taken_for_torn_tail")),
            resumes: false,
        }
    }

    /// Creates a replay that starts at `watermark`, a position that was recorded as synced, and
    /// takes the log's state from it. The first segment read must be the one that contains that
    /// position.
    pub fn resuming(owner: &'a Owner, identity: &Identity, watermark: Watermark) -> Self {
        Replay {
            state: watermark.head.state.clone(),
            running: watermark.head.running,
            resumes: true,
            watermark: Some(watermark),
            ..Replay::new(owner, identity, None)
        }
    }

    /// Reads consecutive segments. The last one may have a torn tail.
    ///
    /// # Errors
    /// Returns [`StartError::Corrupt`] or any disk error.
    pub async fn read(&mut self, disk: &dyn Disk, numbers: &[u64]) -> Result<Tail, StartError> {
        let mut tail = Tail::Records {
            synced: 0,
            torn: None,
        };
        for number in numbers {
            let path = segment_path(&self.owner.dir, *number);
            let mut segment = Segment {
                file: disk.open(&path, OpenMode::ReadWrite).await?.into(),
                path,
                len: 0,
                salt: Salt::NONE,
            };
            let is_last = Some(number) == numbers.last();
            let read = match self.read_segment(&mut segment, *number, is_last).await {
                Err(StartError::Disk(error)) if disk::is_unreadable(&error) => {
                    Err(corrupt(&segment.path, segment.len, error.to_string()))
                }
                read => read,
            };
            if segment.len > 0 {
                self.segments.insert(*number, segment);
            }
            tail = read?;
        }
        Ok(tail)
    }

    /// Replays one segment, advancing `segment.len` past each valid record.
    async fn read_segment(
        &mut self,
        segment: &mut Segment,
        number: u64,
        is_last: bool,
    ) -> Result<Tail, StartError> {
        let watermark = self.watermark.as_ref();
        let watermark = watermark.filter(|it| it.head.number == number);
        let watermark_offset = watermark.map_or(0, |it| it.offset);
        if let Some(watermark) = watermark.filter(|_| self.resumes) {
            (segment.len, segment.salt) = (watermark.offset, watermark.head.salt);
        }
        let file = segment.file.clone();
        let mut scanner = Scanner::new(file.as_ref(), segment.len, file.len().await?);
        let mut synced = 0;
        let bad = loop {
            scanner.salt = segment.salt;
            let (frame, body) = match scanner.next().await? {
                Next::Record(frame, body) => (frame, body),
                Next::End => break None,
                Next::Bad(bad) => break Some(bad),
            };
            let offset = segment.len;
            let damaged = |what| corrupt(&segment.path, offset, what);
            let record = format::decode(frame.kind, body).map_err(damaged)?;
            let before = match &record {
                Record::Segment(head) if offset == 0 => head.running,
                _ => self.running,
            };
            if frame.running != format::chain(before, frame.crc) {
                return Err(damaged(OUT_OF_ORDER));
            }
            match record {
                Record::Segment(head) if offset == 0 => {
                    self.begin(&head, number).map_err(damaged)?;
                    segment.salt = head.salt;
                }
                _ if offset == 0 => return Err(damaged("missing segment header")),
                record => {
                    let applied = self.apply(record, number, offset, scanner.offset);
                    applied.map_err(damaged)?;
                }
            }
            self.running = frame.running;
            segment.len = scanner.offset;
            synced = frame.synced.max(synced);
        };
        let what = bad.map_or("the file ends before its last synced record", Bad::describe);
        let damage = || corrupt(&segment.path, segment.len, what);
        let lacks_head = segment.len == 0;
        let is_new = is_last && number > self.used;
        if segment.len < watermark_offset || lacks_head && !is_new || bad.is_some() && !is_last {
            return Err(damage());
        }
        let is_blank = bad.is_none() || scanner.is_blank().await?;
        // Invalid data must be the remains of an interrupted write, or else it is damage. If the
        // header is invalid (`lacks_head`), the segment was never used and holds no entries, so it
        // need not look like an interrupted write.
        if !is_blank && !is_torn(&mut scanner, lacks_head).await? {
            return Err(damage());
        }
        Ok(match lacks_head {
            true => Tail::TornHead(segment.path.clone()),
            false => Tail::Records {
                synced,
                torn: (!is_blank).then_some(what),
            },
        })
    }

    fn begin(&mut self, head: &SegmentHead, number: u64) -> Result<(), &'static str> {
        if head.node != self.owner.node || head.shard != self.owner.shard {
            return Err("the segment belongs to another node or shard");
        }
        if head.number != number {
            return Err("the segment number does not match its file name");
        }
        if self.segments.is_empty() {
            // This is the first segment read, so take the log's state from its header. The header
            // summarizes the earlier segments but does not contain their entries. `check_complete`
            // later verifies that those entries were compacted.
            self.state = head.state.clone();
        } else if head.running != self.running || head.state != self.state {
            return Err("the segment does not follow the previous segment");
        }
        Ok(())
    }

    /// Checks that the log has every entry after its compaction point.
    pub fn check_complete(&self) -> Result<(), StartError> {
        let first = self.state.purged.map_or(0, |purged| purged.index + 1);
        let has_entries = self.state.last.is_some_and(|last| last.index >= first);
        match self.segments.values().next() {
            Some(lowest) if has_entries && self.index.find(first).is_none() => {
                let what = format!("the previous segment is missing: no entry {first}");
                Err(corrupt(&lowest.path, 0, what))
            }
            _ => Ok(()),
        }
    }

    fn apply(
        &mut self,
        record: Record,
        segment: u64,
        start: u64,
        end: u64,
    ) -> Result<(), &'static str> {
        match record {
            Record::Segment(_) => return Err("a segment header within a segment"),
            Record::Entry(entry) => {
                let expected = self.state.last.as_ref().map_or(0, |last| last.index + 1);
                let indexed = self.index.last_up_to_segment(segment);
                if entry.id.index != expected || indexed.is_some_and(|it| it + 1 != expected) {
                    return Err("an entry with the wrong index");
                }
                if self.state.last.as_ref() >= Some(&entry.id) {
                    return Err("an entry with an older term than the previous entry");
                }
                self.index.push(entry.id.index, segment, start, end);
                if matches!(entry.payload, Payload::Membership(_)) {
                    self.index.recovered_memberships.insert(entry.id.index);
                }
                self.state.last = Some(entry.id);
            }
            Record::Vote(vote) => self.state.vote = Some(vote),
            Record::Committed(id) => self.state.committed = Some(id),
            Record::Truncate(after) => truncate(&mut self.state, &mut self.index, after)?,
            Record::Purge(upto) => purge(&mut self.state, &mut self.index, &upto),
        }
        Ok(())
    }
}

/// Returns whether the invalid record at the scanner's offset is a torn tail. See
/// [`super::recover`].
async fn is_torn(scanner: &mut Scanner<'_>, is_unused: bool) -> io::Result<bool> {
    let offset = scanner.offset;
    let looks_torn =
        is_unused || injected("damage_taken_for_torn_tail") || scanner.looks_torn().await?;
    Ok(looks_torn && !scanner.vouched_for(offset).await?)
}

/// Removes the entries after `after`.
fn truncate(
    state: &mut State,
    index: &mut Index,
    after: Option<LogId>,
) -> Result<(), &'static str> {
    if after < state.purged {
        return Err("a truncation of entries that were already compacted");
    }
    index.truncate_from(after.as_ref().map_or(0, |id| id.index + 1));
    state.last = after;
    Ok(())
}

/// Removes the entries up to and including `upto`.
fn purge(state: &mut State, index: &mut Index, upto: &LogId) {
    if state.purged.as_ref() >= Some(upto) {
        return;
    }
    index.purge_upto(upto.index);
    state.purged = Some(*upto);
    if state
        .last
        .as_ref()
        .is_none_or(|last| last.index <= upto.index)
    {
        index.clear();
        state.last = Some(*upto);
    }
}
