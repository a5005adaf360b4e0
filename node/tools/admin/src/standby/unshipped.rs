//! Saves the writes of a fenced shard that the promoted site never received.

use super::site::{Shard, short};
use crate::common::age::now_ms;
use crate::common::log_client::{LogClient, LogError};
use crate::log::written_keys;
use holdfast_engine::{KEYS_EFFECT, key_slot};
use holdfast_feed::{Body, FeedError, Position, Read, Request, Start, Which};
use holdfast_ids::SlotSet;
use holdfast_rdb::Checksum;
use holdfast_replay::each_effect;
use holdfast_resp::write;
use std::error::Error;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;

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
        let mut hidden = batch.slots.hidden();
        for record in &batch.records {
            match &record.body {
                Body::Effects(effects) => out.write_all(&visible_writes(effects, &hidden)?)?,
                Body::Slots(change) => hidden = change.state.hidden(),
            }
        }
        if !batch.has_more {
            out.flush()?;
            return Ok(true);
        }
        position = batch.next;
    }
}

/// Returns a record's commands without the imports of slot moves, which repeat older writes.
fn visible_writes(effects: &[u8], hidden: &SlotSet) -> Outcome<Vec<u8>> {
    let (mut out, mut db, mut has_writes) = (Vec::new(), None, false);
    each_effect(effects, |effect| {
        if !effect.is(KEYS_EFFECT)
            && written_keys(effect)
                .first()
                .is_none_or(|key| !hidden.contains(key_slot(key)))
        {
            if db.replace(effect.db) != Some(effect.db) {
                write::command(&mut out, &["SELECT", effect.db.to_string().as_str()]);
            }
            out.extend_from_slice(effect.bytes);
            has_writes |= !effect.is("multi") && !effect.is("exec");
        }
        Ok(())
    })?;
    Ok(if has_writes { out } else { Vec::new() })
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

#[cfg(test)]
mod tests {
    use super::*;

    fn resp(commands: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for command in commands.split_terminator(';') {
            write::command(&mut out, &Vec::from_iter(command.split(' ')));
        }
        out
    }

    #[test]
    fn imports_are_omitted_and_databases_are_kept() {
        let mut hidden = SlotSet::new();
        hidden.insert(key_slot(b"h"));
        for (effects, expected) in [
            ("MULTI;SET h 1;EXEC;LOADKEYS chunk", ""),
            (
                "DEL a;SELECT 2;SET h 1;DEL b",
                "SELECT 0;DEL a;SELECT 2;DEL b",
            ),
        ] {
            assert_eq!(
                visible_writes(&resp(effects), &hidden).unwrap(),
                resp(expected)
            );
        }
    }
}
