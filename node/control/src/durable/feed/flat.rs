//! Serves a key file and its segments as one standard RDB file, which is never stored.
//!
//! Its length is computed by scanning the key file. Its bytes are produced on demand,
//! and from the start again if the reader goes back by more than [`FETCH_WINDOW`] requests.

use super::snapshots::Mask;
use super::{FETCH_WINDOW, Feed, Result, WAIT, try_again};
use crate::blocking::run_blocking;
use holdfast_engine::repair::lost_segment;
use holdfast_engine::tier::SegmentInfo;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::Charge;
use holdfast_feed::{FETCH_BYTES, FeedError};
use holdfast_heap::block_bytes;
use holdfast_raft_log::{SnapshotInfo, spawn};
use holdfast_store::flatten::{KeyFile, Source};
use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::io;
use std::sync::{Arc, OnceLock};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Covers what one step holds besides the window: its input, a span and the growing output.
const STEP_BYTES: usize = 4 * FETCH_BYTES as usize;

/// The state of one pinned key file.
pub struct Flat {
    info: SnapshotInfo,
    mask: Mask,
    /// The segments that were known to be damaged at the start.
    suspects: BTreeSet<u128>,
    len: OnceLock<Result<u64>>,
    cursor: Mutex<Option<Cursor>>,
}

fn failed(error: impl Display) -> FeedError {
    FeedError::Other(format!("Cannot export the snapshot: {error}"))
}

/// References do not count towards a reader pool: once they filled it, no fetch could release them.
pub(super) async fn new_charge(feed: &Feed) -> Result<Charge> {
    let charge = feed.shard.executor.read(Executor::export_charge).await;
    charge.map_err(|_| failed("the node is stopping"))
}

struct Cursor {
    charge: Charge,
    file: KeyFile,
    /// How much of the key file has been read.
    fed: u64,
    needs_input: bool,
    /// The output from `start` to `end`.
    pieces: VecDeque<Box<[u8]>>,
    /// The memory that those take.
    piece_bytes: usize,
    start: u64,
    end: u64,
}

impl Cursor {
    /// Charges what the cursor holds, plus `step_bytes`.
    fn recharge(&mut self, step_bytes: usize) {
        let window = self.piece_bytes + self.pieces.capacity() * size_of::<Box<[u8]>>();
        self.charge
            .resize(self.file.memory_bytes() + window + step_bytes);
    }

    /// Produces about one reply's worth of output, and drops what precedes the window.
    fn advance(&mut self, offset: u64) -> io::Result<()> {
        let until = self.end.min(offset) + FETCH_BYTES;
        let kept = offset.saturating_sub(FETCH_WINDOW * FETCH_BYTES);
        loop {
            while let Some(len) = self.pieces.front().map(|it| it.len() as u64)
                && self.start + len <= kept
            {
                self.start += len;
                self.piece_bytes -= block_bytes(len as usize);
                self.pieces.pop_front();
            }
            self.recharge(STEP_BYTES);
            if self.end >= until {
                return Ok(());
            }
            let Some(piece) = self.file.poll()? else {
                self.needs_input = true;
                return Ok(());
            };
            self.end += piece.len() as u64;
            self.piece_bytes += block_bytes(piece.len());
            self.pieces.push_back(piece.into_boxed_slice());
        }
    }

    fn copy(&self, offset: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity((self.end - offset).min(FETCH_BYTES) as usize);
        let mut skip = (offset - self.start) as usize;
        for piece in &self.pieces {
            let rest = piece.get(skip..).unwrap_or_default();
            skip = skip.saturating_sub(piece.len());
            out.extend_from_slice(&rest[..rest.len().min(FETCH_BYTES as usize - out.len())]);
        }
        out
    }
}

impl Flat {
    /// Starts to determine the length.
    pub(super) fn start(feed: Feed, info: SnapshotInfo, mask: Mask) -> Arc<Flat> {
        tracing::debug!("Flattening a key file");
        let files = info.attachments();
        let damaged = files.iter().filter(|it| it.is_damaged());
        let flat = Arc::new(Flat {
            suspects: damaged.map(|it| it.meta().id).collect(),
            info,
            mask,
            len: OnceLock::new(),
            cursor: Mutex::new(None),
        });
        let shared = flat.clone();
        spawn(async move {
            let len = shared.measure(&feed).await;
            shared.len.get_or_init(|| len);
        });
        flat
    }

    /// Returns the length of the output, once it is known.
    pub(super) fn length(&self) -> Option<Result<u64>> {
        self.len.get().cloned()
    }

    fn open(&self) -> KeyFile {
        let files = self.info.attachments();
        let open = move |segment: SegmentInfo| -> io::Result<Arc<dyn Source>> {
            let at = files.binary_search_by_key(&segment.id, |it| it.meta().id);
            let handle = at.map(|at| holdfast_store::handle_of(files[at].clone()));
            Ok(Arc::new(handle.unwrap_or_else(|_| lost_segment())))
        };
        let mut file = KeyFile::new(self.info.len, Box::new(open));
        file.suspects.clone_from(&self.suspects);
        file
    }

    async fn measure(self: &Arc<Self>, feed: &Feed) -> Result<u64> {
        let (mut file, mut fed, mut len) = (self.open(), 0, 0);
        let mut charge = new_charge(feed).await?;
        while !file.is_finished() {
            charge.resize(file.memory_bytes() + STEP_BYTES);
            if Arc::strong_count(self) == 1 {
                return Err(failed("it is no longer pinned"));
            }
            let input = feed.read_masked(&self.info, &self.mask, fed).await?;
            fed += input.len() as u64;
            let work = move || -> io::Result<(u64, KeyFile)> {
                file.feed(&input)?;
                Ok((len + file.measure()?, file))
            };
            (len, file) = run_blocking(work).await.map_err(failed)?;
        }
        Ok(len)
    }

    pub(super) async fn fetch(&self, feed: &Feed, offset: u64) -> Result<Vec<u8>> {
        let len = self
            .length()
            .ok_or_else(|| try_again("The snapshot is not ready yet"))??;
        if offset >= len {
            return Ok(Vec::new());
        }
        let (began, mut kept) = (Instant::now(), self.cursor.lock().await);
        let mut cursor = match kept.take() {
            Some(cursor) if cursor.start <= offset => cursor,
            _ => Cursor {
                charge: new_charge(feed).await?,
                file: self.open(),
                fed: 0,
                needs_input: true,
                pieces: VecDeque::new(),
                piece_bytes: 0,
                start: 0,
                end: 0,
            },
        };
        while cursor.end < offset + FETCH_BYTES && !cursor.file.is_finished() {
            if cursor.end > offset && began.elapsed() > WAIT {
                break;
            }
            if cursor.end < offset && began.elapsed() > WAIT {
                kept.insert(cursor).recharge(0);
                return Err(try_again("The snapshot is being read up to that offset"));
            }
            cursor.recharge(STEP_BYTES);
            if std::mem::take(&mut cursor.needs_input) {
                let input = feed.read_masked(&self.info, &self.mask, cursor.fed).await?;
                cursor.fed += input.len() as u64;
                cursor.file.feed(&input).map_err(failed)?;
            }
            let work = move || cursor.advance(offset).map(|()| cursor);
            cursor = run_blocking(work).await.map_err(|error| {
                feed.recover(&self.info, self.suspects.len());
                failed(error)
            })?;
        }
        if cursor.end > len || cursor.file.is_finished() != (cursor.end == len) {
            return Err(failed("its length differs from the announced one"));
        }
        cursor.recharge(0);
        Ok(kept.insert(cursor).copy(offset))
    }
}
