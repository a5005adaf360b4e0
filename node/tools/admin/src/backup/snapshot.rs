//! Copies a snapshot file from a member of a shard to the archive.

use super::Error;
use super::output::RetryLog;
use super::session::{Flag, Permit, RETRY_DELAY, Session};
use super::shard::Context;
use crate::common::log_client::{LogClient, LogError, older_member};
use holdfast_archive::{Object, Upload};
use holdfast_feed::{FeedError, Request, Snapshot, Which};
use holdfast_rdb::Checksum;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// A node is expected to write a snapshot in this time, plus the time for its memory at this rate.
const WRITE_TIME_MIN: Duration = Duration::from_secs(10);
const WRITE_BYTES_PER_SECOND_MIN: u64 = 2 << 20;
/// How long to wait for an overdue snapshot before other shards get their turn.
const OVERDUE_TIMEOUT: Duration = Duration::from_secs(600);
/// An RDB file ends with this opcode and an 8-byte checksum.
const END_OPCODE: u8 = 0xff;
const END_BYTES: usize = 9;

/// A snapshot that the node keeps until this value is dropped.
pub struct Pinned<'a> {
    pub snapshot: Snapshot,
    /// The node's time after it pinned the snapshot.
    pub now_ms: u64,
    session: &'a Session,
    client: LogClient,
    _permit: Permit<'a>,
}

impl<'a> Pinned<'a> {
    /// Pins the oldest snapshot of any member, or else one with all writes so far, which the
    /// primary may first have to write.
    pub fn new(context: Context<'a>, is_oldest: bool, cancel: &Flag) -> Result<Pinned<'a>, Error> {
        let session = context.session;
        let permit = session.permit(cancel)?;
        let (mut client, info) = context.connect()?;
        if is_oldest && let Some((member, _)) = older_member(&info, &context.nodes()) {
            client = member;
        }
        let which = match is_oldest {
            true => Which::Oldest,
            false => Which::Since(info.last.index),
        };
        let seconds = context.control.memory_bytes.load(SeqCst) / WRITE_BYTES_PER_SECOND_MIN;
        let due = Instant::now() + WRITE_TIME_MIN + Duration::from_secs(seconds);
        let mut retries = RetryLog::new(context.name());
        let snapshot = loop {
            match client.snapshot(which) {
                Err(error @ LogError::Feed(FeedError::TryAgain(_)))
                    if due.elapsed() < OVERDUE_TIMEOUT && client.info()?.is_primary =>
                {
                    match Instant::now() < due {
                        true => session.on_progress(),
                        false => session.on_failure(&mut retries, &error.into()),
                    }
                    cancel.sleep(RETRY_DELAY)?;
                }
                result => break result?,
            }
        };
        let mut it = Pinned {
            snapshot,
            now_ms: info.now_ms,
            session,
            client,
            _permit: permit,
        };
        // A time in the future comes from a clock that has since been corrected.
        it.now_ms = it.client.info()?.now_ms;
        it.snapshot.time_ms = it.snapshot.time_ms.map(|ms| ms.min(it.now_ms));
        Ok(it)
    }

    pub fn copy(mut self, chain: u64, cancel: &Flag) -> Result<(Snapshot, Object), Error> {
        let Snapshot {
            id, len, position, ..
        } = self.snapshot;
        let mut upload = RdbUpload::new(self.session.writer.upload(chain, position, len));
        let mut offset = 0;
        while offset < len {
            cancel.check()?;
            let chunk = self.client.fetch(id, offset)?;
            if chunk.is_empty() {
                return Err(Error::Failed("the node's snapshot is truncated".into()));
            }
            upload.write(&chunk)?;
            offset += chunk.len() as u64;
            self.session.on_progress();
        }
        Ok((self.snapshot.clone(), upload.finish()?))
    }
}

impl Drop for Pinned<'_> {
    fn drop(&mut self) {
        // If this fails, the pin expires.
        let _ = self.client.set_timeout(RETRY_DELAY);
        let _ = self.client.call(&Request::Release {
            id: self.snapshot.id,
        });
    }
}

/// An upload that completes only if the RDB file's own checksum is right, so that damage on a
/// node's disk does not enter the archive.
pub struct RdbUpload<'a> {
    upload: Upload<'a>,
    checksum: Checksum,
    /// The last [`END_BYTES`] bytes.
    tail: Vec<u8>,
}

impl<'a> RdbUpload<'a> {
    pub fn new(upload: Upload<'a>) -> RdbUpload<'a> {
        RdbUpload {
            upload,
            checksum: Checksum::new(),
            tail: Vec::new(),
        }
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.checksum.update(bytes);
        self.tail
            .extend(&bytes[bytes.len().saturating_sub(END_BYTES)..]);
        self.tail.drain(..self.tail.len().saturating_sub(END_BYTES));
        Ok(self.upload.write(bytes)?)
    }

    pub fn finish(self) -> Result<Object, Error> {
        // The CRC of data followed by its own CRC is zero. `rdbchecksum no` stores zeros instead.
        match &self.tail[..] {
            [END_OPCODE, stored @ ..] if self.checksum.value() == 0 || stored == [0; 8] => {
                Ok(self.upload.finish()?)
            }
            _ => Err(Error::Failed(
                "the node's snapshot is damaged: its checksum is wrong".into(),
            )),
        }
    }
}
