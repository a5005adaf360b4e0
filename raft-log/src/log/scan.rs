//! Reads and verifies the records of one segment file.

use std::io;
use std::path::Path;

use bytes::{Buf, Bytes};

use super::format::{self, Bad, Frame, Record, Salt, SegmentHead};
use super::index::Run;
use crate::disk::{self, Disk, DiskFile, OpenMode};
use crate::raft::Entry;

pub const OUT_OF_ORDER: &str = "a record that does not follow the previous record";
/// Upper bound on the size of a segment head in bytes.
pub const HEAD_MAX: usize = 256;
/// Number of bytes read at a time.
const CHUNK: usize = 1 << 20;
/// A record of at least this size is read on its own, with only the header of the next one.
const LARGE_RECORD: usize = CHUNK / 8;
/// The smallest unit that a disk writes atomically.
const SECTOR: usize = 512;

/// A sequential reader of a segment's records.
pub struct Scanner<'a> {
    file: &'a dyn DiskFile,
    len: u64,
    /// Offset of the next record.
    pub offset: u64,
    /// The salt used to validate the next record.
    pub salt: Salt,
    buf: Bytes,
}

pub enum Next {
    Record(Frame, Bytes),
    End,
    Bad(Bad),
}

impl<'a> Scanner<'a> {
    pub fn new(file: &'a dyn DiskFile, offset: u64, len: u64) -> Self {
        Scanner {
            file,
            len,
            offset,
            salt: Salt::NONE,
            buf: Bytes::new(),
        }
    }

    /// Reads until the buffer holds at least `want` bytes or the file ends.
    async fn fill(&mut self, want: usize) -> io::Result<()> {
        let left = usize::try_from(self.len.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        if self.buf.len() < want.min(left) {
            let ask = match want {
                ..LARGE_RECORD => CHUNK,
                _ => want + format::HEADER,
            };
            // Reading the buffered part of a record again is cheaper than copying every chunk.
            self.buf = Bytes::new();
            self.buf = self.file.read_at(self.offset, ask.min(left)).await?.into();
        }
        Ok(())
    }

    pub async fn next(&mut self) -> io::Result<Next> {
        if self.offset >= self.len {
            return Ok(Next::End);
        }
        self.fill(format::HEADER).await?;
        let len = match format::peek_len(&self.buf) {
            Ok(len) => len,
            Err(bad) => return Ok(Next::Bad(bad)),
        };
        if self.offset + len as u64 > self.len {
            return Ok(Next::Bad(Bad::Short));
        }
        self.fill(len).await?;
        match format::frame(&self.buf, self.salt) {
            Ok(frame) => {
                let whole = self.buf.split_to(frame.len);
                self.offset += frame.len as u64;
                let body = whole.slice(frame.body.clone());
                Ok(Next::Record(frame, body))
            }
            Err(bad) => Ok(Next::Bad(bad)),
        }
    }

    /// Returns whether the file contains only zeros from the current offset on.
    pub async fn is_blank(&mut self) -> io::Result<bool> {
        let mut at = self.offset;
        let blank = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        if !blank(&self.buf) {
            return Ok(false);
        }
        at += self.buf.len() as u64;
        while at < self.len {
            let data = self.file.read_at(at, CHUNK).await?;
            if data.is_empty() {
                break;
            }
            if !blank(&data) {
                return Ok(false);
            }
            at += data.len() as u64;
        }
        Ok(true)
    }

    /// Returns whether the invalid record at the current offset is consistent with an interrupted
    /// write.
    ///
    /// Records are written over zeros or past the end of the file, so an interrupted write leaves a
    /// short file, zeroed sectors, or zeros up to the record's end. A value can also contain such
    /// zeros, so a record that is one bit flip away from a valid one counts as torn only if it
    /// [lacks its last sectors](Self::lacks_last_sectors).
    pub async fn looks_torn(&mut self) -> io::Result<bool> {
        self.fill(format::HEADER).await?;
        let Some(header) = self.buf.get(..format::HEADER) else {
            return Ok(true);
        };
        if header.iter().map(|byte| byte.count_ones()).sum::<u32>() <= 1 {
            return Ok(true);
        }
        let len = format::peek_len(header).unwrap_or(format::HEADER);
        let left = self.len - self.offset;
        let lengths = format::lengths_one_bit_away(header).filter(|len| *len as u64 <= left);
        self.fill(lengths.fold(len, usize::max) + SECTOR).await?;
        if self.lacks_last_sectors(len) {
            // A flipped length can extend an intact record into the zeros after it.
            return Ok(!format::has_flipped_length(&self.buf, self.salt));
        }
        if format::is_one_bit_away(&self.buf, self.salt) {
            return Ok(false);
        }
        if len > self.buf.len() {
            return Ok(true);
        }
        let is_zero = |from: usize, to: usize| {
            let bytes = &self.buf[from..to.min(self.buf.len())];
            bytes.iter().all(|byte| *byte == 0)
        };
        let first_end = SECTOR - (self.offset % SECTOR as u64) as usize;
        let mut later_sectors = (first_end..len).step_by(SECTOR);
        let lacks_end = match format::peek_len(&self.buf) {
            Ok(_) => self.buf[format::unpadded_len(&self.buf) - 1] == 0,
            Err(_) => is_zero(size_of::<u32>(), format::HEADER),
        };
        Ok(lacks_end
            || is_zero(0, first_end)
            || later_sectors.any(|start| is_zero(start, start + SECTOR)))
    }

    /// Returns whether the buffered record of `len` bytes has data up to a sector boundary, and then
    /// only zeros, for at least a sector. No complete record does, because a shard's entries end
    /// with metadata rather than with a client's value.
    fn lacks_last_sectors(&self, len: usize) -> bool {
        let record = self.buf.get(..len).unwrap_or_default();
        let mut words = record.chunks(format::ALIGN).enumerate();
        let last = words.rfind(|(_, word)| word.iter().any(|byte| *byte != 0));
        last.is_some_and(|(at, word)| {
            let end = (at + 1) * format::ALIGN;
            // A lone bit among zeros may be the flipped one.
            word.iter().map(|byte| byte.count_ones()).sum::<u32>() > 1
                && (self.offset + end as u64).is_multiple_of(SECTOR as u64)
                && len - end >= SECTOR
        })
    }

    /// Returns whether a later valid record states that the file had been synced past offset `bad`.
    /// If so, the invalid record at `bad` is damage, not an interrupted write.
    pub async fn vouched_for(&mut self, bad: u64) -> io::Result<bool> {
        loop {
            self.fill(format::HEADER).await?;
            if self.buf.len() < format::HEADER {
                return Ok(false);
            }
            if self.offset > bad
                && let Ok(len) = format::peek_len(&self.buf)
                && self.offset + len as u64 <= self.len
            {
                self.fill(len).await?;
                // A genuine record's `synced` never exceeds its own offset. In an unsalted segment,
                // client data may look like a record, but usually fails this check.
                let vouches =
                    |frame: format::Frame| (bad + 1..=self.offset).contains(&frame.synced);
                if format::frame(&self.buf, self.salt).is_ok_and(vouches) {
                    return Ok(true);
                }
            }
            self.buf.advance(format::ALIGN);
            self.offset += format::ALIGN as u64;
        }
    }
}

/// Reads the head of a segment file and its `synced` field. Returns `None` if the head is invalid.
pub async fn read_head(disk: &dyn Disk, path: &Path) -> io::Result<Option<(SegmentHead, u64)>> {
    let file = disk.open(path, OpenMode::Read).await?;
    let data = match file.read_at(0, HEAD_MAX).await {
        Err(error) if disk::is_unreadable(&error) => return Ok(None),
        data => Bytes::from(data?),
    };
    let Ok(frame) = format::frame(&data, Salt::NONE) else {
        return Ok(None);
    };
    match format::decode(frame.kind, data.slice(frame.body)) {
        Ok(Record::Segment(head)) => Ok(Some((head, frame.synced))),
        _ => Ok(None),
    }
}

/// Verifies the first `len` bytes of a segment, record by record.
pub struct Verifier<'a> {
    scanner: Scanner<'a>,
    /// The running checksum, or `None` until the segment's head has been read.
    running: Option<u32>,
}

impl<'a> Verifier<'a> {
    pub fn new(file: &'a dyn DiskFile, len: u64) -> Self {
        Verifier {
            scanner: Scanner::new(file, 0, len),
            running: None,
        }
    }

    /// Verifies about `bytes` more bytes. Returns the number of bytes verified, which is 0 at the
    /// end.
    ///
    /// # Errors
    /// Returns a description of the damage, including its offset.
    pub async fn advance(&mut self, bytes: u64) -> Result<u64, String> {
        let start = self.scanner.offset;
        while self.scanner.offset < start + bytes {
            let offset = self.scanner.offset;
            let damaged = |what: &str| format!("damaged at offset {offset}: {what}");
            let (frame, body) = match self.scanner.next().await {
                Ok(Next::Record(frame, body)) => (frame, body),
                Ok(Next::End) => break,
                Ok(Next::Bad(bad)) => return Err(damaged(bad.describe())),
                Err(error) => return Err(damaged(&error.to_string())),
            };
            let before = match self.running {
                Some(running) => running,
                None => match format::decode(frame.kind, body).map_err(damaged)? {
                    Record::Segment(head) => {
                        self.scanner.salt = head.salt;
                        head.running
                    }
                    _ => return Err(damaged("missing segment header")),
                },
            };
            if frame.running != format::chain(before, frame.crc) {
                return Err(damaged(OUT_OF_ORDER));
            }
            self.running = Some(frame.running);
        }
        Ok(self.scanner.offset - start)
    }
}

/// Decodes the entries `from..=to` and appends them to `out`. `run` locates the group of
/// consecutive entries in `file` that contains them, and `salt` is the segment's salt.
///
/// # Errors
/// Returns a description of the damage, including its offset.
pub async fn read_run(
    file: &dyn DiskFile,
    salt: Salt,
    run: Run,
    from: u64,
    to: u64,
    out: &mut Vec<Entry>,
) -> Result<(), String> {
    let len = (run.end - run.start) as usize;
    let mut buf = Bytes::from(
        file.read_at(run.start, len)
            .await
            .map_err(|e| e.to_string())?,
    );
    let mut next = run.first;
    let mut offset = run.start;
    while next <= run.last.min(to) {
        let damaged = |what: &str| format!("damaged at offset {offset}: {what}");
        let frame = match format::frame(&buf, salt) {
            Ok(frame) => frame,
            Err(Bad::Short) => return Err(damaged("the record is truncated")),
            Err(Bad::Damaged(what)) => return Err(damaged(what)),
        };
        let body = buf.slice(frame.body.clone());
        let record = format::decode(frame.kind, body).map_err(damaged)?;
        if let Record::Entry(entry) = record {
            if entry.id.index != next {
                return Err(damaged(
                    "the entry differs from the one written at this position",
                ));
            }
            if next >= from {
                out.push(entry);
            }
            next += 1;
        }
        buf.advance(frame.len);
        offset += frame.len as u64;
    }
    Ok(())
}
