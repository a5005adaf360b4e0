//! Saves the writes of a fenced shard that the promoted site never received.

use super::site::{Shard, short};
use crate::common::age::now_ms;
use crate::common::log_client::{LogClient, LogError};
use crate::common::screen::counted;
use crate::log::written_keys;
use holdfast_engine::{KEYS_EFFECT, key_slot};
use holdfast_feed::{Body, FeedError, Position, Read, Request, Start, Which};
use holdfast_ids::{ShardId, SlotRanges, SlotSet};
use holdfast_planner::report::format_ranges;
use holdfast_rdb::Checksum;
use holdfast_replay::each_effect;
use holdfast_resp::write;
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Saves the writes after `fork`, or else all data, to a synced file in `dir`. Returns a
/// description of the result for the operator.
pub fn save(shard: &Shard, fork: Option<Position>, dir: &Path) -> Outcome<String> {
    let mut client = LogClient::connect(&shard.connect(&shard.nodes[0])?.2)?;
    let last = client.info()?.last.index;
    fs::create_dir_all(dir)?;
    let (mut file, mut extension) = (NamedTempFile::new_in(dir)?, "resp");
    let writes = fork.map_or(Ok(None), |it| copy_log(&mut client, it, file.as_file()))?;
    if writes.is_none() {
        (file, extension) = (NamedTempFile::new_in(dir)?, "rdb");
        copy_snapshot(&mut client, last, file.as_file())?;
    }
    // A node that has restarted meanwhile may not have served its whole log.
    if !client.info()?.is_primary {
        return Err("its primary has changed".into());
    }
    let name = short(shard.id);
    if writes.as_ref().is_some_and(|it| it.count == 0) {
        return Ok(format!("Shard {name} has no unshipped writes."));
    }
    let path = dir.join(format!("unshipped-{name}-{}.{extension}", now_ms()));
    file.as_file().sync_all()?;
    file.persist_noclobber(&path)?;
    File::open(dir)?.sync_all()?;
    let path = path.display();
    let Some(Writes { count, moved, .. }) = writes else {
        return Ok(format!(
            "The log of shard {name} does not show which writes are unshipped. Saved ALL its data \
             to {path}. Restore only selected keys from it, because the rest may be outdated."
        ));
    };
    let count = counted(count, "unshipped command");
    let mut text = format!("Saved {count} of shard {name} to {path}.");
    for (peer, slots) in moved {
        let (peer, slots) = (short(peer), format_ranges(slots.ranges()));
        text += &format!(" Its writes to slots {slots} continue in the file of shard {peer}.");
    }
    Ok(text)
}

/// What a file of commands holds so far.
#[derive(Default)]
struct Writes {
    count: u64,
    /// The slots that were written, and have not moved since.
    slots: SlotSet,
    /// The written slots that have moved, by their next owner.
    moved: BTreeMap<ShardId, SlotSet>,
}

/// Returns `None` if the log does not continue from `position`.
fn copy_log(
    client: &mut LogClient,
    mut position: Position,
    file: &File,
) -> Outcome<Option<Writes>> {
    let (mut out, mut writes) = (BufWriter::new(file), Writes::default());
    loop {
        let batch = match client.read(Read::new(Start::At(position))) {
            Err(LogError::Feed(FeedError::TooOld(_) | FeedError::OtherHistory(_))) => {
                return Ok(None);
            }
            batch => batch?,
        };
        let mut hidden = batch.slots.hidden();
        for record in &batch.records {
            match &record.body {
                Body::Effects(effects) => out.write_all(&writes.add(effects, &hidden)?)?,
                Body::Slots(change) => {
                    hidden = change.state.hidden();
                    if let Some(peer) = change.peer {
                        writes.on_moved(&change.lost, peer);
                    }
                }
            }
        }
        if !batch.has_more {
            out.flush()?;
            return Ok(Some(writes));
        }
        position = batch.next;
    }
}

impl Writes {
    /// Returns a record's commands without the imports of slot moves, which repeat older writes.
    fn add(&mut self, effects: &[u8], hidden: &SlotSet) -> Outcome<Vec<u8>> {
        let (mut out, mut db, before) = (Vec::new(), None, self.count);
        each_effect(effects, |effect| {
            let slot = written_keys(effect).first().map(|key| key_slot(key));
            if !effect.is(KEYS_EFFECT) && slot.is_none_or(|it| !hidden.contains(it)) {
                if db.replace(effect.db) != Some(effect.db) {
                    write::command(&mut out, &["SELECT", effect.db.to_string().as_str()]);
                }
                out.extend_from_slice(effect.bytes);
                // A transaction that fails or is edited out takes its `SELECT` with it.
                db.take_if(|_| effect.is("exec"));
                self.count += u64::from(!effect.is("multi") && !effect.is("exec"));
                if let Some(slot) = slot {
                    self.slots.insert(slot);
                }
            }
            Ok(())
        })?;
        Ok(if self.count > before { out } else { Vec::new() })
    }

    fn on_moved(&mut self, lost: &SlotRanges, peer: ShardId) {
        for slot in lost.iter() {
            if self.slots.contains(slot) {
                self.slots.remove(slot);
                self.moved.entry(peer).or_default().insert(slot);
            }
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_client::{Place, Target};
    use holdfast_feed::{LogInfo, Snapshot, Tag};
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;
    use std::sync::Arc;

    fn resp(commands: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for command in commands.split_terminator(';') {
            write::command(&mut out, &Vec::from_iter(command.split(' ')));
        }
        out
    }

    #[test]
    fn imports_are_omitted_and_databases_are_kept() {
        let (mut hidden, mut writes) = (SlotSet::new(), Writes::default());
        hidden.insert(key_slot(b"h"));
        for (effects, expected) in [
            ("MULTI;SET h 1;EXEC;LOADKEYS chunk", ""),
            (
                "DEL a;SELECT 2;SET h 1;DEL b",
                "SELECT 0;DEL a;SELECT 2;DEL b",
            ),
            (
                "MULTI;SELECT 2;DEL a;EXEC;DEL b",
                "SELECT 0;MULTI;SELECT 2;DEL a;EXEC;SELECT 2;DEL b",
            ),
        ] {
            assert_eq!(writes.add(&resp(effects), &hidden).unwrap(), resp(expected));
        }
        assert_eq!(writes.count, 4);
    }

    #[test]
    fn only_written_slots_are_reported_as_moved() {
        let (mut writes, peer) = (Writes::default(), ShardId([1; 20]));
        writes.on_moved(&SlotRanges::single(key_slot(b"b")), peer);
        writes.add(&resp("DEL a;DEL b"), &SlotSet::new()).unwrap();
        writes.on_moved(&SlotRanges::new(&[(10_000, 16_383)]).unwrap(), peer);
        assert_eq!(Vec::from_iter(writes.moved[&peer].iter()), [key_slot(b"a")]);
    }

    /// Connects to a node that has `file` as its snapshot from the second request on.
    fn node_with_late_snapshot(is_primary: bool, file: &[u8]) -> LogClient {
        let position = Position::after(ShardId([1; 20]), 1, Tag::default());
        let info = LogInfo {
            first: position,
            last: position,
            oldest_snapshot: None,
            is_primary,
            is_cluster: false,
            now_ms: 1,
        };
        let snapshot = Snapshot {
            id: 1,
            len: file.len() as u64,
            position,
            time_ms: None,
            slots: Arc::default(),
            emptied: SlotRanges::default(),
            clock_ms: None,
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let place = Place::parse(&listener.local_addr().unwrap().to_string()).unwrap();
        let file = file.to_vec();
        std::thread::spawn(move || {
            let (stream, mut is_ready) = (listener.accept().unwrap().0, false);
            for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                let mut out = Vec::new();
                match line.as_str() {
                    "SNAPSHOT" if is_ready => write::bulk(&mut out, &snapshot.encode()),
                    "SNAPSHOT" => (out, is_ready) = (b"-TRYAGAIN not ready\r\n".to_vec(), true),
                    "INFO" => write::bulk(&mut out, &info.encode()),
                    "FETCH" => write::bulk(&mut out, &file),
                    "RELEASE" => out.extend(b"+OK\r\n"),
                    _ => {}
                }
                (&stream).write_all(&out).unwrap();
            }
        });
        LogClient::connect(&Target::plain(place.into())).unwrap()
    }

    #[test]
    fn a_snapshot_is_awaited_only_while_the_node_is_the_primary() {
        let data = b"keys\0\0\0\0\0\0\0\0";
        for (is_primary, expected) in [(true, &data[..]), (false, &[])] {
            let mut client = node_with_late_snapshot(is_primary, data);
            let file = NamedTempFile::new().unwrap();
            let result = copy_snapshot(&mut client, 1, file.as_file());
            assert_eq!(result.is_ok(), is_primary, "{result:?}");
            assert_eq!(fs::read(file.path()).unwrap(), expected);
        }
    }
}
