//! Streams one segment to disk. The engine's thread encodes records into pieces, and a task adds the
//! checksums and writes them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::Waker;

use bytes::Bytes;
use holdfast_engine::tier::{Record, SegmentHandle};
use holdfast_raft_log::{Attachment, Attachments};
use tokio::sync::mpsc;

use crate::env::{Env, Task};
use crate::record;
use crate::segment::Segment;
use crate::stats::Counters;

const PIECE_BYTES_MAX: usize = 256 << 10;
/// No record is accepted while this many pieces' worth of bytes is unwritten.
const QUEUED_PIECES_MAX: usize = 8;
/// Spare capacity for the record that fills a piece.
const PIECE_SLACK_BYTES: usize = 8 << 10;

struct Piece {
    drafts: Vec<u8>,
    /// The end of the last record, which is shared rather than copied.
    tail: Bytes,
    is_last: bool,
}

#[derive(Default)]
struct Progress {
    written_bytes: AtomicU32,
    is_urgent: AtomicBool,
}

/// Dropping an unfinished writer retires its segment.
pub(crate) struct Writer {
    segment: Arc<Segment>,
    len: u32,
    records: u64,
    drafts: Vec<u8>,
    piece_bytes: usize,
    pieces: mpsc::UnboundedSender<Piece>,
    is_closed: bool,
    progress: Arc<Progress>,
    task: Task<Attachment>,
}

impl Writer {
    pub fn new(env: &Env) -> Writer {
        let segment = Segment::new(Attachments::new_id());
        let (pieces, queue) = mpsc::unbounded_channel();
        let progress = Arc::<Progress>::default();
        let (dir, counters, waker) = (env.dir.clone(), env.counters.clone(), env.waker.clone());
        Writer {
            task: Task::start(
                env,
                write(dir, segment.id(), queue, progress.clone(), counters, waker),
            ),
            segment,
            len: 0,
            records: 0,
            drafts: Vec::new(),
            piece_bytes: (env.segment_bytes as usize / 16).min(PIECE_BYTES_MAX),
            pieces,
            is_closed: false,
            progress,
        }
    }

    pub fn bytes(&self) -> u64 {
        self.len.into()
    }

    pub fn records(&self) -> u64 {
        self.records
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns whether a record may be appended. The store is woken when that may have changed.
    pub fn has_room(&self) -> bool {
        let queued = self.len - self.progress.written_bytes.load(Ordering::Acquire);
        (queued as usize) < QUEUED_PIECES_MAX * self.piece_bytes
    }

    /// An urgent segment does not yield to the log.
    pub fn set_urgent(&self, is_urgent: bool) {
        self.progress.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    /// Appends a record whose payload is what `encode` appends, followed by `tail`.
    pub fn append(&mut self, key: &[u8], encode: impl FnOnce(&mut Vec<u8>), tail: Bytes) -> Record {
        assert!(!self.is_closed, "the segment is closed");
        if self.drafts.is_empty() && tail.is_empty() {
            self.drafts.reserve(self.piece_bytes + PIECE_SLACK_BYTES);
        }
        let len = record::draft(key, encode, tail.len(), &mut self.drafts);
        let offset = self.len;
        self.len = u32::try_from(offset as usize + len).expect("records and segments are bounded");
        self.records += 1;
        if self.drafts.len() >= self.piece_bytes || !tail.is_empty() {
            self.send(tail);
        }
        Record {
            segment: self.segment.clone(),
            offset,
            len: len as u32,
        }
    }

    /// Ends the segment, which is then synced.
    pub fn close(&mut self) {
        if !std::mem::replace(&mut self.is_closed, true) {
            self.send(Bytes::new());
        }
    }

    fn send(&mut self, tail: Bytes) {
        let (drafts, is_last) = (std::mem::take(&mut self.drafts), self.is_closed);
        // If the task has failed, `poll` reports it.
        let _ = self.pieces.send(Piece {
            drafts,
            tail,
            is_last,
        });
    }

    /// Returns the outcome, once the segment is durable or has failed.
    pub fn poll(&mut self, env: &Env) -> Option<io::Result<()>> {
        let result = self.task.poll(env)?;
        match result {
            Ok(_) => env.counters.written_bytes.add(self.bytes()),
            Err(_) => env.counters.write_errors.add(1),
        }
        Some(result.map(|file| self.segment.on_durable(file, env.counters.clone())))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.segment.abandon();
    }
}

async fn write(
    dir: Attachments,
    id: u128,
    mut queue: mpsc::UnboundedReceiver<Piece>,
    progress: Arc<Progress>,
    counters: Arc<Counters>,
    waker: Waker,
) -> io::Result<Attachment> {
    let mut file = dir.create(id).await?;
    let mut offset = 0;
    while let Some(mut piece) = queue.recv().await {
        record::add_checksums(id, offset, &mut piece.drafts, &piece.tail);
        for mut bytes in [Bytes::from(piece.drafts), piece.tail] {
            offset += bytes.len() as u32;
            while !bytes.is_empty() {
                file.set_urgent(progress.is_urgent.load(Ordering::Relaxed));
                let part = bytes.split_to(bytes.len().min(2 * PIECE_BYTES_MAX));
                file.append(part).await?;
                counters.disk_writes.add(1);
            }
        }
        if piece.is_last {
            return file.finish().await;
        }
        progress.written_bytes.store(offset, Ordering::Release);
        waker.wake_by_ref();
    }
    Err(io::Error::other("the segment was abandoned"))
}

#[cfg(all(test, not(madsim)))]
impl Writer {
    pub fn is_urgent(&self) -> bool {
        self.progress.is_urgent.load(Ordering::Relaxed)
    }
}
