//! Serves snapshot files, so that a slow reader costs no memory.

use super::flat::{Flat, new_charge};
use super::positions::STEP_BYTES;
use super::recovery::has_damage;
use super::{Feed, POLL, Result, WAIT, check_room, try_again, unreadable};
use crate::blocking::run_blocking;
use holdfast_feed::{FETCH_BYTES, FeedError, Snapshot, Which};
use holdfast_ids::SlotRanges;
use holdfast_raft_log::SnapshotInfo;
use holdfast_raft_log::disk::OpenMode;
use holdfast_rdb::{Event, RdbReader, RdbVersion, RdbWriter, ReadOptions, crc64};
use holdfast_shard::fields::{
    AUX_CONTAINS, AUX_EMPTIED, AUX_PAIRING, AUX_POSITION, AUX_SETTINGS, AUX_SLOTS, from_hex,
    ranges_from_text,
};
use holdfast_shard::replica::Replica;
use holdfast_shard::state::{AUX_RECEIPTS, ShardState};
use holdfast_slot_migration::ShardSlots;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// How many KiB at a file's end are searched for its trailer, in successive attempts.
const TAIL_KIB: [u64; 8] = [
    16,
    256,
    4 << 10,
    16 << 10,
    32 << 10,
    64 << 10,
    128 << 10,
    256 << 10,
];
/// Parsing holds the end of the file, the reader's copy of it, and one field.
const TAIL_COPIES: u64 = 3;
/// The RDB opcode of an auxiliary field.
const AUX: u8 = 0xfa;
const EOF: u8 = 0xff;

/// A snapshot's file, or `None` for the empty data with which the log began.
pub type Content = Option<(SnapshotInfo, Mask)>;

/// Blanks the last fields of a file, the pairing and the settings, so that the link's key and
/// password hashes stay out of archives. A field of the same length with zeros takes their place.
#[derive(Clone, Default)]
pub struct Mask {
    /// The number of bytes that it replaces at the end of the file.
    len: u64,
    /// The bytes before and after the zeros.
    head: Vec<u8>,
    end: Vec<u8>,
}

impl Mask {
    fn of(trailer: &[u8], first: &[u8]) -> Option<Mask> {
        let mut head = [&[AUX, first.len() as u8], first].concat();
        let start = trailer.windows(head.len()).position(|it| it == head)?;
        let (old, checksum) = trailer[start..].split_last_chunk()?;
        // The name `-`, and the marker of a length with 32 bits.
        head = vec![AUX, 1, b'-', 0x80];
        head.extend(((old.len() - head.len() - 5) as u32).to_be_bytes());
        let mut new = head.clone();
        new.resize(old.len() - 1, 0);
        new.push(EOF);
        // The CRC is linear, and 0 stands for none.
        let checksum = match u64::from_le_bytes(*checksum) {
            0 => 0,
            sum => sum ^ crc64(old) ^ crc64(&new),
        };
        let end = [&[EOF][..], &checksum.to_le_bytes()].concat();
        Some(Mask {
            len: (trailer.len() - start) as u64,
            head,
            end,
        })
    }

    /// Masks `bytes`, which `rest` further bytes follow in the file.
    fn apply(&self, bytes: &mut [u8], rest: u64) {
        for (byte, from_end) in bytes.iter_mut().rev().zip(rest..self.len) {
            let in_head = self.head.get((self.len - 1 - from_end) as usize);
            *byte = *in_head
                .or(self.end.iter().nth_back(from_end as usize))
                .unwrap_or(&0);
        }
    }
}

fn empty_file() -> Vec<u8> {
    let mut writer = RdbWriter::new(RdbVersion::V80);
    writer.aux(
        "valkey-ver",
        holdfast_executor::COMPATIBLE_VALKEY_VERSION.as_bytes(),
    );
    writer.finish();
    writer.take()
}

/// The auxiliary fields that follow a snapshot's keys.
#[derive(Default)]
struct Trailer {
    contains: Option<u64>,
    slots: Option<ShardSlots>,
    emptied: Option<SlotRanges>,
    state: ShardState,
    mask: Mask,
}

impl Trailer {
    /// Parses the end of a file. The trailer starts with [`AUX_POSITION`], and its values are
    /// digits, so the last occurrence of that name cannot be part of a key or a value.
    fn parse(tail: &[u8]) -> Option<Trailer> {
        let marker = [&[AUX, AUX_POSITION.len() as u8], AUX_POSITION.as_bytes()].concat();
        let start = tail.windows(marker.len()).rposition(|it| it == marker)?;
        let mut reader = RdbReader::with_options(ReadOptions {
            checksum: false,
            ..ReadOptions::default()
        });
        reader.feed(&RdbWriter::new(RdbVersion::V80).take());
        let _version = reader.poll().ok()??;
        reader.feed(&tail[start..]);
        let mut trailer = Trailer::default();
        while let Event::Aux { name, value } = reader.poll().ok()?? {
            match str::from_utf8(&name).ok()? {
                AUX_CONTAINS => trailer.contains = Some(str::from_utf8(&value).ok()?.parse().ok()?),
                AUX_SLOTS => trailer.slots = ShardSlots::decode(&from_hex(&value)?).ok(),
                AUX_EMPTIED => trailer.emptied = ranges_from_text(&value),
                AUX_PAIRING | AUX_SETTINGS if trailer.mask.len > 0 => {}
                AUX_PAIRING | AUX_SETTINGS => trailer.mask = Mask::of(&tail[start..], &name)?,
                // Readers do not need them, and they can take tens of megabytes.
                AUX_RECEIPTS => {}
                _ => trailer.state.load_field(&name, &value).ok()?,
            }
        }
        reader.is_finished().then_some(trailer)
    }
}

impl Feed {
    pub async fn pin_snapshot(&self, which: Which) -> Result<Snapshot> {
        let (readers, began) = (&self.shard.readers, Instant::now());
        let snapshot = match readers.claim(which) {
            Some(snapshot) => snapshot,
            None => self.pin_file(which).await?,
        };
        while let Some((_, flat)) = readers.renew(snapshot.id) {
            if let Some(len) = flat.map_or(Some(Ok(snapshot.len)), |it| it.length()) {
                let len = len.inspect_err(|_| readers.release(snapshot.id))?;
                return Ok(Snapshot { len, ..snapshot });
            }
            if began.elapsed() > WAIT {
                readers.leave(which, snapshot);
                break;
            }
            sleep(POLL).await;
        }
        Err(try_again("The snapshot is not ready yet"))
    }

    async fn pin_file(&self, which: Which) -> Result<Snapshot> {
        let since = match which {
            Which::Since(index) => index,
            Which::Latest | Which::Oldest => 0,
        };
        self.reach(since).await?;
        let began = Instant::now();
        let latest = || self.group.latest_snapshot().map(|it| it.last.index);
        loop {
            let before = latest();
            let mut usable = self.snapshots().await?.into_iter();
            let found = match which {
                Which::Oldest => usable.next(),
                Which::Latest | Which::Since(_) => {
                    usable.rfind(|(it, _)| it.position.index >= since)
                }
            };
            if let Some((snapshot, content)) = found {
                let key_file = content
                    .clone()
                    .filter(|it| it.0.attached_bytes() > 0 || it.0.is_incomplete());
                if key_file.is_some() && self.shard.readers.is_recovering() {
                    return Err(try_again("Damaged cold values are being repaired"));
                }
                let flat = key_file.map(|(info, mask)| Flat::start(self.clone(), info, mask));
                let id = self.shard.readers.pin(content, flat);
                return Ok(Snapshot { id, ..snapshot });
            }
            self.group
                .request_snapshot_covering(since.max(before.unwrap_or(0) + 1));
            while latest() == before {
                if began.elapsed() > WAIT {
                    return Err(try_again("The snapshot is not ready yet"));
                }
                sleep(POLL).await;
            }
        }
    }

    /// Returns the snapshots from which this node's log continues, oldest first.
    pub async fn snapshots(&self) -> Result<Vec<(Snapshot, Content)>> {
        let limits = |it: &Replica| (it.history().first_index(), it.history().rebuilt);
        let (first, rebuilt) = self.with_replica(self.applied()?, limits).await?;
        let floor = self.group.purged().map_or(0, |id| id.index).max(rebuilt);
        let mut usable = Vec::new();
        for content in [None]
            .into_iter()
            .chain(self.group.snapshots().into_iter().map(Some))
        {
            let described = match &content {
                None if floor == 0 => self.describe_empty().await.map(|it| Some((it, None))),
                Some(info) if self.is_superseded_damage(info) => continue,
                Some(info) if info.last.index >= floor => self.describe(info).await,
                _ => continue,
            };
            match described {
                Ok(Some(it)) if it.0.position.index >= first => usable.push(it),
                Ok(_) | Err(FeedError::TooOld(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(usable)
    }

    /// Returns whether an older snapshot has damaged values. Only newer ones get repaired values.
    fn is_superseded_damage(&self, info: &SnapshotInfo) -> bool {
        self.group
            .latest_snapshot()
            .is_some_and(|it| it.path != info.path)
            && has_damage(info)
    }

    async fn describe_empty(&self) -> Result<Snapshot> {
        let last = self.applied()?;
        let entries = match last {
            0 => Vec::new(),
            _ => self.entries(1, last, STEP_BYTES).await?,
        };
        // The entries from before a server is formed have no time, and no writes.
        let time_of = |it| Ok(self.decode(it)?.and_then(|it| it.metadata.time_ms));
        let first: Option<Result<u64>> = entries.iter().find_map(|it| time_of(it).transpose());
        let is_complete = entries.last().is_some_and(|it| it.index == last);
        Ok(Snapshot {
            id: 0,
            len: empty_file().len() as u64,
            position: self.end_of(0).await?,
            time_ms: first.transpose()?.or(is_complete.then(|| self.now_ms())),
            slots: Arc::new(ShardSlots::new(self.shard.shard)),
            emptied: SlotRanges::default(),
            clock_ms: None,
        })
    }

    /// Returns `None` if the file is unreadable, or an early version wrote it without all fields.
    async fn describe(&self, info: &SnapshotInfo) -> Result<Option<(Snapshot, Content)>> {
        let Some(Trailer {
            contains,
            slots: Some(slots),
            emptied: Some(emptied),
            state,
            mask,
        }) = self.trailer(info).await?
        else {
            return Ok(None);
        };
        let index = contains.unwrap_or(info.last.index);
        self.reach(index).await?;
        let snapshot = Snapshot {
            id: 0,
            len: info.len,
            position: self.end_of(index).await?,
            time_ms: state.history.as_ref().and_then(|it| it.time_ms),
            clock_ms: state.history.and_then(|it| it.clock_ms),
            slots: Arc::new(slots),
            emptied,
        };
        Ok(Some((snapshot, Some((info.clone(), mask)))))
    }

    async fn trailer(&self, info: &SnapshotInfo) -> Result<Option<Trailer>> {
        let mut charge = new_charge(self).await?;
        for len in TAIL_KIB.map(|kib| (kib << 10).min(info.len)) {
            check_room(TAIL_COPIES * len)
                .map_err(|_| try_again("This node lacks the memory to open its snapshot"))?;
            charge.resize((TAIL_COPIES * len) as usize);
            let Ok(tail) = self.read_file(info, info.len - len, len).await else {
                break;
            };
            let trailer = run_blocking(move || Ok(Trailer::parse(&tail))).await;
            let trailer = trailer.ok().flatten();
            if trailer.is_some() || len == info.len {
                return Ok(trailer);
            }
        }
        Ok(None)
    }

    pub async fn fetch(&self, id: u64, offset: u64) -> Result<Vec<u8>> {
        match self.shard.readers.renew(id) {
            Some((_, Some(flat))) => flat.fetch(self, offset).await,
            Some((Some((info, mask)), None)) => self.read_masked(&info, &mask, offset).await,
            Some((None, None)) => {
                let mut file = empty_file();
                Ok(file.split_off(offset.min(file.len() as u64) as usize))
            }
            None => Err(FeedError::NoSnapshot(format!(
                "Snapshot {id} is not pinned on this node"
            ))),
        }
    }

    pub async fn read_masked(
        &self,
        info: &SnapshotInfo,
        mask: &Mask,
        offset: u64,
    ) -> Result<Vec<u8>> {
        let mut bytes = self.read_file(info, offset, FETCH_BYTES).await?;
        mask.apply(
            &mut bytes,
            info.len.saturating_sub(offset).saturating_sub(FETCH_BYTES),
        );
        Ok(bytes)
    }

    async fn read_file(&self, info: &SnapshotInfo, offset: u64, len: u64) -> Result<Vec<u8>> {
        let offset = offset.min(info.len);
        let len = len.min(info.len - offset) as usize;
        let file = self
            .shard
            .disk
            .open(&info.path, OpenMode::Read)
            .await
            .map_err(unreadable)?;
        let bytes = file.read_at(offset, len).await.map_err(unreadable)?;
        if bytes.len() < len {
            return Err(unreadable(format!("{} is truncated", info.path.display())));
        }
        Ok(bytes)
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[test]
    fn readers_get_a_valid_file_without_secrets() {
        let mut writer = RdbWriter::new(RdbVersion::V80);
        writer.aux(AUX_POSITION, b"5");
        writer.aux(AUX_PAIRING, b"secret");
        writer.aux(AUX_SETTINGS, b"secret");
        writer.finish();
        let mut file = writer.take();
        let mask = Trailer::parse(&file).unwrap().mask;
        for (chunk, rest) in file.rchunks_mut(7).zip((0..).step_by(7)) {
            mask.apply(chunk, rest);
        }
        assert!(!file.windows(6).any(|it| it == b"secret"));
        assert_eq!(Trailer::parse(&file).unwrap().mask.len, 0);
        let (body, checksum) = file.split_last_chunk().unwrap();
        assert_eq!(crc64(body), u64::from_le_bytes(*checksum));
    }

    #[test]
    fn only_the_last_and_complete_trailer_counts() {
        let file = |decoy: &[u8], contains: &str| {
            let mut writer = RdbWriter::new(RdbVersion::V80);
            writer.aux("data", decoy);
            writer.aux(AUX_POSITION, b"5");
            writer.aux(AUX_EMPTIED, b"3-3");
            writer.aux(AUX_CONTAINS, contains.as_bytes());
            writer.finish();
            writer.take()
        };
        let file = file(&file(b"", "1"), "77");
        let trailer = Trailer::parse(&file).unwrap();
        assert_eq!(
            (trailer.contains, trailer.emptied),
            (Some(77), Some(SlotRanges::single(3)))
        );
        assert!(Trailer::parse(&file[..file.len() - 10]).is_none());
    }
}
