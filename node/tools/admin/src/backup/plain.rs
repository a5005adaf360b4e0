//! Backs up servers without a readable log, including Valkey and Redis, through `SYNC`.
//!
//! The shards' snapshots are taken at different times. They form a backup only if no slot moved in
//! between, so each primary's slots are compared before and after.

use super::options::Options;
use super::output::{RetryLog, log, short};
use super::session::{RETRY_DELAY, Session};
use super::snapshot::RdbUpload;
use super::source::{Source, SourceShard, Topology};
use super::{Error, once};
use crate::common::age::now_ms;
use crate::common::log_client::LogError;
use crate::common::screen::bytes;
use holdfast_archive::{Backup, ChainState, Kind, Mark, Snapshot};
use holdfast_client::{ClientError, Connection, NodeLine};
use holdfast_feed::{Position, ShardSlots, Tag};
use holdfast_ids::{SLOTS, SlotRanges, SlotSet};
use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::time::Duration;

const ATTEMPTS_MAX: u32 = 5;
const CHUNK_BYTES: usize = 256 << 10;
const HEADER_BYTES_MAX: u64 = 1024;

pub fn copy(session: &Session, options: &Options, mut source: Source) -> Result<Backup, Error> {
    let (mut attempts, mut retries) = (0, RetryLog::new("source"));
    loop {
        let topology = once::wait_complete(&mut source, options, &session.stop)?;
        let result = ownership(&topology).and_then(|before| {
            attempts += 1;
            for shard in topology.owners() {
                copy_shard(session, shard, options.timeout)?;
            }
            match ownership(&topology)? == before {
                true => Ok(()),
                false => Err(Error::NotReady("slots moved during the backup".into())),
            }
        });
        match result {
            Ok(()) => {
                let backup = session.writer.finish_backup(Kind::Plain, 0);
                return Ok(backup.expect("every shard has a snapshot"));
            }
            Err(
                error @ (Error::NotReady(_) | Error::Node(LogError::Client(ClientError::Io(_)))),
            ) if attempts < ATTEMPTS_MAX => {
                session.writer.discard_unused();
                session.on_failure(&mut retries, &error);
                session.check_progress(options.timeout)?;
                session.stop.sleep(RETRY_DELAY * (1 << attempts))?;
            }
            Err(error) => return Err(error),
        }
    }
}

fn connect(shard: &SourceShard, timeout: Duration) -> Result<Connection, Error> {
    let primary = shard
        .nodes
        .first()
        .expect("a shard that serves slots has answered");
    let mut connection = primary.connect()?;
    connection.set_timeout(timeout)?;
    Ok(connection)
}

/// Returns each primary's config epoch and slots. The epoch reveals a slot that moved and returned.
fn ownership(topology: &Topology) -> Result<Vec<(String, SlotSet)>, Error> {
    let mut owners = Vec::new();
    if !topology.is_cluster {
        return Ok(owners);
    }
    let moving = || Error::NotReady("slots are moving".into());
    let mut owned = SlotSet::new();
    for shard in topology.owners() {
        let nodes = connect(shard, Duration::from_secs(10))?.text(&["CLUSTER", "NODES"])?;
        let mut lines = nodes
            .lines()
            .filter_map(|it| Some((it, NodeLine::parse(it)?)));
        let (text, own) = lines.find(|it| it.1.has("myself")).ok_or_else(moving)?;
        let slots = SlotRanges::new(&own.slots).map_err(|_| moving())?.to_set();
        if text.contains("->-") || text.contains("-<-") || owned.intersects(&slots) {
            return Err(moving());
        }
        owned.extend(&slots);
        owners.push((text.split(' ').nth(6).unwrap_or_default().into(), slots));
    }
    (owned.len() == usize::from(SLOTS))
        .then_some(owners)
        .ok_or_else(moving)
}

fn copy_shard(session: &Session, shard: &SourceShard, timeout: Duration) -> Result<(), Error> {
    let (writer, name) = (&session.writer, short(shard.id));
    log(format!("shard {name}: requesting a snapshot with SYNC"));
    let mut connection = connect(shard, timeout)?;
    // Older servers reject these. Without a version, Valkey refuses to send hash field expiry.
    for [option, value] in [["capa", "eof"], ["rdb-only", "1"], ["version", "9.1.0"]] {
        connection.call(&["REPLCONF", option, value])?;
    }
    // Retention compares the server's clock with this machine's, so that one wrong clock is harmless.
    let info = connection.info("server").ok();
    let server_ms = info.and_then(|it| Some(it.number("server_time_usec")? / 1000));
    connection.send(&["SYNC"])?;
    let mut input = BufReader::with_capacity(CHUNK_BYTES, connection.into_stream());
    let mut header = String::new();
    // The server sends empty lines until the file is ready.
    while header.trim().is_empty() {
        session.stop.check()?;
        header.clear();
        available(&mut input)?;
        (&mut input)
            .take(HEADER_BYTES_MAX)
            .read_line(&mut header)
            .map_err(ClientError::from)?;
    }
    let mark = Mark {
        position: Position::after(shard.id, 0, Tag(0)),
        time_ms: server_ms.unwrap_or_else(now_ms),
        slots: Arc::new(ShardSlots::new(shard.id)),
    };
    let chain = writer.start_chain(ChainState::Copying, mark.clone());
    let mut upload = RdbUpload::new(writer.upload(chain, mark.position, 2 * shard.memory_bytes));
    receive(header.trim(), &mut input, |chunk| {
        session.stop.check()?;
        session.on_progress();
        upload.write(chunk)
    })?;
    let object = upload.finish()?;
    log(format!(
        "shard {name}: stored {} ({})",
        object.name,
        bytes(object.bytes)
    ));
    let snapshot = Snapshot {
        object,
        mark,
        emptied: SlotRanges::default(),
        segment: 0,
        log_bytes: 0,
    };
    writer.add_snapshot(chain, snapshot);
    Ok(())
}

fn available(input: &mut impl BufRead) -> Result<&[u8], ClientError> {
    match input.fill_buf()? {
        [] => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        bytes => Ok(bytes),
    }
}

/// Copies the file that follows `$LENGTH`, or follows `$EOF:MARKER` and precedes the marker.
fn receive(
    header: &str,
    input: &mut impl BufRead,
    mut write: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    if let Some(marker) = header.strip_prefix("$EOF:") {
        let mut held = Vec::new();
        while held != marker.as_bytes() {
            let before = held.len();
            held.extend_from_slice(available(input)?);
            input.consume(held.len() - before);
            write(
                held.drain(..held.len().saturating_sub(marker.len()))
                    .as_slice(),
            )?;
        }
        return Ok(());
    }
    let Some(Ok(mut left)) = header.strip_prefix('$').map(str::parse::<usize>) else {
        let reason = format!("SYNC failed: {}", header.trim_start_matches('-'));
        let is_temporary = header.starts_with("-NOMASTERLINK") || header.starts_with("-LOADING");
        return Err(if is_temporary {
            Error::NotReady(reason)
        } else {
            Error::Failed(reason)
        });
    };
    while left > 0 {
        let chunk = available(input)?;
        let len = chunk.len().min(left);
        write(&chunk[..len])?;
        input.consume(len);
        left -= len;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_framings_are_received_in_pieces_of_any_size() {
        for (header, input, expected) in [
            ("$EOF:abcd", "file abc abcd", Some("file abc ")),
            ("$EOF:abcd", "file abc", None),
            ("$4", "file and commands", Some("file")),
            ("$5", "file", None),
            ("-NOPERM", "", None),
        ] {
            for size in 1..20 {
                let mut file = Vec::new();
                let mut input = BufReader::with_capacity(size, input.as_bytes());
                let result = receive(header, &mut input, |chunk| {
                    file.extend(chunk);
                    Ok(())
                });
                assert_eq!(result.ok().map(|()| &file[..]), expected.map(str::as_bytes));
            }
        }
    }
}
