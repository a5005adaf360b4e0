//! Saves the writes of a fenced shard that the promoted site never received.

use super::site::{Shard, short};
use crate::common::age::now_ms;
use crate::common::log_client::{LogClient, LogError};
use holdfast_feed::{Body, FeedError, Position, Read, Request, Start, Which};
use holdfast_rdb::Checksum;
use std::error::Error;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;

const SELECT: &[u8] = b"*2\r\n$6\r\nSELECT\r\n";
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Saves the writes after `fork`, or else all data, to a synced file in `dir`. Returns its path, or
/// `None` if there are no such writes.
pub fn save(shard: &Shard, fork: Option<Position>, dir: &Path) -> Outcome<Option<PathBuf>> {
    let mut client = LogClient::connect(&shard.connect(&shard.nodes[0])?.2)?;
    let last = client.info()?.last.index;
    fs::create_dir_all(dir)?;
    let (mut file, mut extension) = (NamedTempFile::new_in(dir)?, "resp");
    if !fork.map_or(Ok(false), |it| copy_log(&mut client, it, file.as_file()))? {
        (file, extension) = (NamedTempFile::new_in(dir)?, "rdb");
        copy_snapshot(&mut client, last, file.as_file())?;
    }
    // A node that has restarted meanwhile may not have served its whole log.
    if !client.info()?.is_primary {
        return Err("its primary has changed".into());
    }
    if file.as_file().metadata()?.len() == 0 {
        return Ok(None);
    }
    let path = dir.join(format!(
        "unshipped-{}-{}.{extension}",
        short(shard.id),
        now_ms()
    ));
    file.as_file().sync_all()?;
    file.persist_noclobber(&path)?;
    File::open(dir)?.sync_all()?;
    Ok(Some(path))
}

/// Returns `false` if the log does not continue from `position`.
fn copy_log(client: &mut LogClient, mut position: Position, file: &File) -> Outcome<bool> {
    let mut out = BufWriter::new(file);
    loop {
        let batch = match client.read(Read::new(Start::At(position))) {
            Err(LogError::Feed(FeedError::TooOld(_) | FeedError::OtherHistory(_))) => {
                return Ok(false);
            }
            batch => batch?,
        };
        for record in &batch.records {
            if let Body::Effects(effects) = &record.body {
                // Each record starts in database 0.
                if !effects.is_empty() && !effects.starts_with(SELECT) {
                    out.write_all(SELECT)?;
                    out.write_all(b"$1\r\n0\r\n")?;
                }
                out.write_all(effects)?;
            }
        }
        if !batch.has_more {
            out.flush()?;
            return Ok(true);
        }
        position = batch.next;
    }
}

fn copy_snapshot(client: &mut LogClient, index: u64, mut file: &File) -> Outcome<()> {
    let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
    let snapshot = loop {
        match client.snapshot(Which::Since(index)) {
            Err(LogError::Feed(FeedError::TryAgain(_)))
                if Instant::now() < deadline && client.info()?.is_primary =>
            {
                sleep(RETRY_DELAY)
            }
            snapshot => break snapshot?,
        }
    };
    let (mut offset, mut checksum, mut stored) = (0, Checksum::new(), [0; 8]);
    while offset < snapshot.len {
        let chunk = client.fetch(snapshot.id, offset)?;
        if chunk.is_empty() {
            return Err("its snapshot is truncated".into());
        }
        checksum.update(&chunk);
        file.write_all(&chunk)?;
        offset += chunk.len() as u64;
    }
    client.call(&Request::Release { id: snapshot.id })?;
    // The CRC of data followed by its own CRC is zero. `rdbchecksum no` stores zeros instead.
    file.read_exact_at(&mut stored, offset.saturating_sub(8))?;
    match checksum.value() == 0 || stored == [0; 8] {
        true => Ok(()),
        false => Err("its snapshot is damaged".into()),
    }
}
