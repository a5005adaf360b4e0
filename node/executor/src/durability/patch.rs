//! Encodes and decodes *patches*: the committed values of the keys that another member has
//! requested for its [repair](super::repair).
//!
//! A patch is an RDB file with all definitions and those of the requested keys that exist. Its
//! auxiliary fields state the log entry and journal position that it reflects, and how many keys
//! the sender had in total. They also name the keys whose cold values it cannot read.

mod sink;

use crate::core::Core;
use crate::durability::snapshot::{SNAPSHOT_STEP_KEYS, SnapshotStep};
use crate::journal::JournalPos;
use holdfast_engine::repair::KeyNames;
use holdfast_engine::{AccessNote, Engine, SnapshotId, SnapshotProgress};
use holdfast_raft_log::EntryId;
use holdfast_rdb::{Event, RdbReader, RdbSink, RdbVersion, RdbWriter};
use holdfast_shard::fields::{AUX_CONTAINS, AUX_KEY_COUNT, AUX_POSITION, AUX_UNREADABLE};
use sink::PatchSink;
use std::collections::BTreeMap;

/// Maximum number of patches that a node sends at the same time.
const EXPORTS_MAX: usize = 4;

/// A decoded patch.
pub struct Patch {
    /// Holds the keys and definitions.
    pub(crate) engine: Engine,
    /// The last log entry that the patch reflects.
    pub(crate) index: u64,
    pub(crate) position: JournalPos,
    /// The number of keys in the sender's whole keyspace.
    pub(crate) key_count: u64,
    /// The names that are missing from `engine`, in some database, because of damage.
    pub(crate) unreadable: KeyNames,
}

/// Decodes a patch as its bytes arrive.
pub struct PatchReader {
    reader: RdbReader,
    engine: Engine,
    numbers: BTreeMap<&'static str, u64>,
    unreadable: KeyNames,
}

impl PatchReader {
    /// Creates a reader that loads the keys into the empty `engine`.
    pub fn new(engine: Engine) -> PatchReader {
        PatchReader {
            reader: RdbReader::new(engine.limits()),
            engine,
            numbers: BTreeMap::new(),
            unreadable: KeyNames::new(),
        }
    }

    /// Decodes the next bytes. `now_ms` is the Unix time, for the keys' access times.
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn feed(&mut self, bytes: &[u8], now_ms: u64) -> Result<(), String> {
        self.reader.feed(bytes);
        while let Some(event) = self.reader.poll().map_err(|e| e.reason.to_string())? {
            match event {
                Event::Key {
                    db,
                    key,
                    expire_at_ms,
                    idle_s,
                    frequency,
                    value,
                } => {
                    let db = u16::try_from(db).map_err(|_| "database out of range")?;
                    self.engine.make_database(db);
                    self.engine.load_key(db, &key, expire_at_ms, value);
                    let idle = AccessNote::IdleSeconds(idle_s.unwrap_or(0));
                    let access = frequency.map_or(idle, AccessNote::Frequency);
                    self.engine.set_access(db, &key, access, now_ms);
                }
                Event::Definition(kind, text) => {
                    let put = self.engine.catalog.put(kind, &text);
                    put.map_err(|_| "a definition has no name")?;
                }
                Event::Aux { name, value } if name == AUX_UNREADABLE.as_bytes() => {
                    self.unreadable.insert(value[..].into());
                }
                Event::Aux { name, value } => {
                    let mut known = [AUX_CONTAINS, AUX_POSITION, AUX_KEY_COUNT].into_iter();
                    let name = known.find(|known| name == known.as_bytes());
                    let number = String::from_utf8_lossy(&value).parse::<u64>().ok();
                    self.numbers.extend(name.zip(number));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the patch, or `None` if it is incomplete.
    pub fn finish(self) -> Option<Patch> {
        self.reader.is_finished().then_some(Patch {
            index: *self.numbers.get(AUX_CONTAINS)?,
            position: JournalPos(*self.numbers.get(AUX_POSITION)?),
            key_count: *self.numbers.get(AUX_KEY_COUNT)?,
            engine: self.engine,
            unreadable: self.unreadable,
        })
    }
}

fn patch_sink(engine: &mut Engine, id: SnapshotId) -> Option<&mut PatchSink> {
    engine.snapshot_sink(id)?.as_any_mut().downcast_mut()
}

fn patch_writer(engine: &mut Engine, id: SnapshotId) -> Option<&mut RdbWriter> {
    Some(&mut patch_sink(engine, id)?.rdb.writer)
}

/// A patch that this node is encoding.
#[derive(Debug)]
struct Export {
    /// Identifies the writes that this node had proposed when it captured the keys. The patch
    /// cannot be completed until they are committed.
    mark: u64,
    /// The last applied entry at the moment when those writes had committed.
    last: Option<EntryId>,
}

/// The patches that this node is sending to other members.
#[derive(Debug, Default)]
pub(crate) struct PatchExports(BTreeMap<SnapshotId, Export>);

impl PatchExports {
    /// Captures the keys in `names`, provided that this node has applied entry `applied`. All
    /// effects so far must already be in the journal.
    pub(crate) fn begin(
        &mut self,
        core: &mut Core,
        names: KeyNames,
        applied: u64,
    ) -> Result<SnapshotId, &'static str> {
        let journal = core.shard.journal.quorum().filter(|it| it.readable());
        let replica = journal.ok_or("it is rebuilding its own data")?.replica();
        if replica.is_ahead() || replica.last_applied().is_none_or(|it| it.index < applied) {
            return Err("it has not applied enough of the log");
        }
        if self.0.len() >= EXPORTS_MAX {
            return Err("it is serving too many other repairs");
        }
        let mark = replica.mark();
        let mut sink = RdbSink::new(RdbVersion::V80);
        sink.access = Some((core.engine.config().eviction, core.now.unix_ms()));
        let (position, count) = (replica.position(), core.engine.stored_len());
        let writer = &mut sink.writer;
        writer.aux(AUX_POSITION, position.to_string().as_bytes());
        writer.aux(AUX_KEY_COUNT, count.to_string().as_bytes());
        writer.preamble(Vec::new(), &core.engine.catalog);
        sink.writer.set_reserve(core.host.snapshot_reserve());
        let id = core
            .engine
            .snapshot_begin_keys(names, Box::new(PatchSink::new(sink)));
        self.0.insert(id, Export { mark, last: None });
        self.settle(core);
        Ok(id)
    }

    /// Records the last applied entry in each patch whose writes have just committed. Must be
    /// called after every entry.
    pub(crate) fn settle(&mut self, core: &Core) {
        for export in self.0.values_mut().filter(|export| export.last.is_none()) {
            let replica = core.shard.journal.quorum().map(|it| it.replica());
            let settled = replica.filter(|replica| replica.is_settled(export.mark));
            export.last = settled.and_then(|replica| replica.last_applied());
        }
    }

    /// Returns the next bytes of a patch.
    pub(crate) fn step(&mut self, core: &mut Core, id: SnapshotId) -> SnapshotStep {
        let (Some(export), Some(writer)) = (self.0.get(&id), patch_writer(&mut core.engine, id))
        else {
            return SnapshotStep::Aborted(core.engine.snapshot_failure(id));
        };
        if writer.ready_bytes() > 0 {
            return SnapshotStep::Bytes(core.budget.buffers.adopt(writer.take_part()));
        }
        let progress = core.engine.snapshot_step(id, SNAPSHOT_STEP_KEYS);
        let Some(sink) = patch_sink(&mut core.engine, id) else {
            return SnapshotStep::Aborted(core.engine.snapshot_failure(id));
        };
        if progress != SnapshotProgress::More
            && let Some(store) = core.tier.store_mut()
        {
            sink.write_cold(store);
        }
        let (has_cold, writer) = (sink.has_cold(), &mut sink.rdb.writer);
        if writer.has_overflowed() {
            return SnapshotStep::Aborted("it is short of memory");
        }
        if progress == SnapshotProgress::More || writer.ready_bytes() > 0 {
            return SnapshotStep::Bytes(core.budget.buffers.adopt(writer.take_part()));
        }
        let Some(last) = export.last.filter(|_| !has_cold) else {
            return SnapshotStep::Waits;
        };
        writer.aux(AUX_CONTAINS, last.index.to_string().as_bytes());
        writer.finish();
        let bytes = core.budget.buffers.adopt(writer.take());
        self.end(core, id);
        SnapshotStep::Done(bytes, last, Vec::new())
    }

    /// Releases a patch, whether or not it is complete.
    pub(crate) fn end(&mut self, core: &mut Core, id: SnapshotId) {
        self.0.remove(&id);
        core.engine.snapshot_abort(id);
    }

    pub(crate) fn abort_all(&mut self, core: &mut Core) {
        for id in std::mem::take(&mut self.0).into_keys() {
            core.engine.snapshot_abort(id);
        }
    }
}
