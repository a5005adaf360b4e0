//! The first stage of loading a snapshot: reads the file, verifies it and decodes its keys.

use super::{QUEUE, corrupt};
use holdfast_engine::repair::{LOST_SEGMENT, lost_segment};
use holdfast_engine::tier::{Handle, SegmentInfo};
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{LoadBatch, Placer};
use holdfast_raft_log::SnapshotInfo;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::disk::DiskFile;
use holdfast_rdb::{BatchSize, Event, RdbError, RdbReader};
use std::io;
use tokio::sync::mpsc;

/// Read size in bytes.
const CHUNK: usize = 256 << 10;
/// A batch is large enough that waking the other stage costs little, and fits in the CPU's cache.
const BATCH: BatchSize = BatchSize {
    keys: 2048,
    bytes: CHUNK as u64,
};

/// Consecutive keys, and the event that follows them in the file.
pub(super) struct Part {
    pub keys: LoadBatch,
    pub event: Event,
    /// The file offset after the event.
    pub offset: u64,
}

type OpenSegment = Box<dyn FnMut(SegmentInfo) -> Result<Handle, String> + Send>;

pub(super) struct Decoder {
    pub file: Box<dyn DiskFile>,
    pub info: SnapshotInfo,
    pub open_segment: Option<OpenSegment>,
    pub limits: TypeLimits,
    pub placer: Placer,
    pub parts: mpsc::Sender<io::Result<Part>>,
    /// Emptied batches, whose buffers are reused.
    pub emptied: mpsc::Receiver<LoadBatch>,
}

impl Decoder {
    /// Sends the file's parts, up to [`Event::End`] or an error. Stops if the receiver is dropped.
    pub async fn run(mut self) {
        if let Err(error) = self.decode().await {
            // The receiver may have found an earlier error.
            let _ = self.parts.send(Err(error)).await;
        }
    }

    async fn decode(&mut self) -> io::Result<()> {
        let damaged = |e: RdbError| corrupt(&self.info, e.offset, &e.reason);
        let mut reader = RdbReader::new(self.limits);
        if let Some(mut open) = self.open_segment.take() {
            reader.accept_locations(Box::new(move |segment: SegmentInfo| match segment.id {
                LOST_SEGMENT => Ok(lost_segment()),
                _ => open(segment),
            }));
        }
        let mut keys = LoadBatch::new(self.placer);
        let mut read = 0;
        while !reader.is_finished() {
            let chunk = self.file.read_at(read, varied(CHUNK, 64)).await?;
            if chunk.is_empty() {
                break;
            }
            read += chunk.len() as u64;
            reader.feed(&chunk);
            while let Some(event) = reader.poll_batch(&mut keys, BATCH).map_err(damaged)? {
                // Take over the page faults only while the other stage is the slower one.
                if self.parts.capacity() <= QUEUE / 2 {
                    keys.prefault();
                }
                let offset = reader.offset();
                let part = Part {
                    keys,
                    event,
                    offset,
                };
                if self.parts.send(Ok(part)).await.is_err() {
                    return Ok(());
                }
                let emptied = self.emptied.try_recv();
                keys = emptied.unwrap_or_else(|_| LoadBatch::new(self.placer));
            }
            tokio::task::yield_now().await;
        }
        reader.end_of_input().map_err(damaged)
    }
}
