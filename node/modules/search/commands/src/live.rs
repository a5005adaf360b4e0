//! Keeps one index in sync with the keyspace: tracks its pending keys and indexes them
//! incrementally.
//!
//! Work is measured in estimated microseconds, because the engine has no clock.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use holdfast_engine::derived::{MemoryGauge, WalkCursor};
use holdfast_engine::tier::Stored;
use holdfast_engine::{Engine, Type};
use holdfast_index::{
    Algorithm, DocId, Document, GraphLoader, Index, Kind, Rejected, Schema, Value,
};

use crate::backlog::{Expiring, Key, Pending};
use crate::commands::indexes::DropBatches;
use crate::lifetime::Lifetime;
use crate::pace::Pace;
use crate::reader::Reader;
use crate::saved::{Lookup, VECTORS_MIN};
use crate::shortage::{BACKFILL_MARGIN_BYTES, Shortage};
use crate::source::Source;

/// Maximum number of hashes with expired fields that a query reindexes before it runs.
const DUE_MAX: usize = 1024;
/// Writes that cannot be delayed, such as those on a replica, can outpace indexing. Beyond these
/// limits of pending keys, the index is rebuilt.
const OVERFLOW_KEYS: usize = 1 << 20;
const OVERFLOW_BYTES: usize = 256 << 20;
/// The memory of a queued key, excluding its name.
const QUEUED_KEY_BYTES: usize = 96;
/// Indexing pauses while this many documents are being fetched from the disk.
const COLD_MAX: usize = 128;

const KEY_US: usize = 2;
const VALUE_BYTES_PER_US: usize = 16;
const GRAPH_US: usize = 300;
const REMOVAL_US: usize = 4;
/// Removing a text edits one posting list per word.
const TEXT_REMOVAL_US: usize = 32;
/// Number of unused nodes of a restored graph that are removed per microsecond.
const UNUSED_NODES_PER_US: usize = 4;
const WALKED_KEYS_PER_US: usize = 8;

/// Statistics on documents that could not be indexed.
#[derive(Clone, Default)]
pub(crate) struct Failures {
    pub count: u64,
    /// The error message and key of the latest failure.
    pub last: Option<(String, Key)>,
}

impl Failures {
    fn add(&mut self, message: &str, key: &Key) {
        self.count += 1;
        self.last = Some((message.into(), key.clone()));
    }
}

/// A scan over the keys that existed before the index was created or altered.
#[derive(Default)]
struct Backfill {
    /// The scan cursor. `None` once every key has been queued or indexed.
    next: Option<WalkCursor>,
    walked: usize,
    /// The keys of the last batch that have not been indexed yet.
    batch: VecDeque<Key>,
    /// Whether the scan goes next. It alternates with the pending keys, so that neither starves.
    has_turn: bool,
    /// Whether only documents with their own score or language need reindexing.
    is_for_options: bool,
}

impl Backfill {
    fn new() -> Backfill {
        Backfill {
            next: Some(WalkCursor::default()),
            ..Backfill::default()
        }
    }
}

/// The state of an index that is missing documents because it reached its `MAXMEMORY`.
#[derive(Clone, Copy)]
struct Overflow {
    /// Whether keys have changed since the limit was reached, so that all documents may fit now.
    may_fit: bool,
}

/// An index together with the state that keeps it in sync with the keyspace.
pub(crate) struct Live {
    pub db: u16,
    /// Shared with the running queries, which keep it *frozen*.
    pub index: Arc<Index>,
    reader: Reader,
    pending: Pending,
    /// The documents that cannot be indexed until they have been fetched.
    pub cold: BTreeSet<Key>,
    pub pace: Pace,
    pub lookup: Lookup,
    /// The first indexed field of each hash to expire. A replica hides it before it receives the
    /// deletion.
    expiring: Expiring,
    /// The last field of each hash that was left out as expired, but is still stored. It exists
    /// again if the time goes back, as when a restarted node learns its shard's time.
    omitted: Expiring,
    backfill: Option<Backfill>,
    /// Whether changes were missed, which invalidates the entire index.
    is_lost: bool,
    overflow: Option<Overflow>,
    pub memory: MemoryGauge,
    shortage: Shortage,
    /// Whether a cold document was postponed because of `maxmemory`, which is still exceeded.
    awaits_room: bool,
    pub failures: Failures,
    pub field_failures: Vec<Failures>,
    /// The number of commands that have used the index.
    pub uses: u64,
    /// A bit set of the query dialects that have been used.
    pub dialects: Cell<u8>,
    pub lifetime: Option<Lifetime>,
    pub drop_batches: DropBatches,
}

fn has_graph(kind: &Kind) -> bool {
    matches!(kind, Kind::Vector(options) if options.algorithm == Algorithm::Hnsw)
}

/// Estimates the work for a value, excluding insertions into a graph.
fn work_of(kind: &Kind, value: &Value<'_>) -> usize {
    let (count, bytes) = match value {
        Value::Missing => (0, 0),
        Value::Bytes(bytes) => (1, bytes.len()),
        Value::Strings(all) => (all.len(), all.iter().map(|it| it.len()).sum()),
        Value::Numbers(all) => (all.len(), 0),
        Value::Vectors(all) => (all.len(), all.iter().map(Vec::len).sum()),
    };
    match kind {
        _ if has_graph(kind) => count + bytes / 128,
        Kind::Vector(_) => count + bytes / 1024,
        _ => count + bytes / VALUE_BYTES_PER_US,
    }
}

impl Live {
    /// Creates an index and schedules its backfill. Returns `None` if the schema has a malformed
    /// path or filter.
    pub fn new(db: u16, schema: Schema, seed: u64, memory: MemoryGauge) -> Option<Live> {
        let mut live = Live {
            db,
            reader: Reader::new(&schema).ok()?,
            lifetime: schema.temporary.map(Lifetime::new),
            drop_batches: DropBatches::default(),
            dialects: Cell::default(),
            index: Arc::new(Index::new(schema, seed)),
            pending: Pending::default(),
            cold: BTreeSet::new(),
            pace: Pace::default(),
            lookup: Lookup::Done,
            expiring: Expiring::default(),
            omitted: Expiring::default(),
            backfill: None,
            is_lost: false,
            overflow: None,
            memory,
            shortage: Shortage::default(),
            awaits_room: false,
            failures: Failures::default(),
            field_failures: Vec::new(),
            uses: 0,
        };
        live.begin_backfill();
        Some(live)
    }

    /// Returns whether a paused query reads the index, which therefore must not change.
    pub fn is_frozen(&self) -> bool {
        Arc::strong_count(&self.index) > 1
    }

    /// # Panics
    ///
    /// Panics if the index is frozen.
    pub fn index_mut(&mut self) -> &mut Index {
        Arc::get_mut(&mut self.index).expect("no query reads an index that changes")
    }

    /// Returns whether the index is out of date until its paused queries have finished.
    pub fn awaits_queries(&self, now_ms: u64) -> bool {
        self.is_frozen() && (self.pending.len() > 0 || self.due(now_ms).next().is_some())
    }

    /// Returns the size of the backlog as a share of the size at which the index is rebuilt.
    pub fn backlog_share(&self) -> f64 {
        let keys = self.pending.len() as f64 / OVERFLOW_KEYS as f64;
        keys.max(self.pending.bytes() as f64 / OVERFLOW_BYTES as f64)
    }

    fn has_graph(&self) -> bool {
        let mut fields = self.index.schema().fields.iter();
        fields.any(|field| has_graph(&field.kind))
    }

    /// Lets a new index wait for its saved graphs before it reads any key.
    pub fn expect_saved_graphs(&mut self) {
        if self.has_graph() {
            self.lookup = Lookup::Possible;
        }
    }

    /// Ends the wait for saved graphs. Returns the number of restored vectors.
    pub fn restore(&mut self, loader: Option<&mut GraphLoader>) -> usize {
        self.lookup = Lookup::Done;
        loader.map_or(0, |it| self.index_mut().restore_graphs(it))
    }

    /// Returns whether indexing waits for saved graphs. A caller with an unlimited budget cannot
    /// wait.
    fn awaits_graphs(&mut self, engine: &Engine, budget_us: usize) -> bool {
        if budget_us == usize::MAX {
            self.lookup = Lookup::Done;
        } else if self.lookup == Lookup::Possible {
            let keys = match self.backfill {
                Some(_) => engine.dbsize(self.db),
                None => self.pending.len(),
            };
            self.lookup = match keys < VECTORS_MIN {
                true => Lookup::Done,
                false => Lookup::Wanted,
            };
        }
        self.lookup != Lookup::Done
    }

    fn begin_backfill(&mut self) {
        self.pace = Pace::new(if self.has_graph() { GRAPH_US } else { KEY_US });
        let fields = &self.index.schema().fields;
        self.field_failures
            .resize(fields.len(), Failures::default());
        self.overflow = None;
        self.backfill = Some(Backfill::new());
    }

    /// Cancels the backfill, so that existing keys are not indexed.
    pub fn skip_backfill(&mut self) {
        self.backfill = None;
    }

    /// Switches in place to a schema that only adds fields or changes options. Returns `false` if
    /// the index must be rebuilt instead, because the schema differs otherwise or the index exceeds
    /// the new memory limit.
    pub fn extend(&mut self, schema: &Schema) -> bool {
        let mut before = schema.clone();
        let known = self.index.schema().fields.len();
        let added = before.fields.split_off(known.min(schema.fields.len()));
        before.adopt_options(self.index.schema());
        let Some(reader) = (before == *self.index.schema())
            .then(|| Reader::new(schema).ok())
            .flatten()
        else {
            return false;
        };
        self.reader = reader;
        let is_for_options = added.is_empty() && self.overflow.is_none() && self.backfill.is_none();
        let own = self.index.schema();
        let loses_options = own.score_field.is_some() && own.score_field != schema.score_field
            || own.language_field.is_some() && own.language_field != schema.language_field;
        self.index_mut().adopt_options(schema);
        self.index_mut().add_fields(added);
        self.begin_backfill();
        if let Some(backfill) = &mut self.backfill {
            backfill.is_for_options = is_for_options && !loses_options;
        }
        !self.exceeds_limit()
    }

    /// Estimates the memory held for documents that were deleted or replaced. Each pending key
    /// counts as a document of average size.
    pub fn reusable_memory(&self) -> usize {
        self.vacant_memory() + self.pending_memory()
    }

    fn vacant_memory(&self) -> usize {
        self.index.stats().vacant_size + self.index.reusable_memory()
    }

    /// Estimates the memory of the documents whose keys have changed since they were indexed.
    pub fn pending_memory(&self) -> usize {
        if self.pending.len() == 0 {
            return 0;
        }
        let docs = self.index.len();
        let per_doc = self.index.memory().saturating_sub(self.vacant_memory()) / docs.max(1);
        per_doc * self.pending.len().min(docs)
    }

    /// Returns the mean memory per document if `key` is indexed, and 0 otherwise.
    pub fn memory_of(&self, key: &[u8]) -> usize {
        let index = &self.index;
        if index.find(key).is_none() {
            return 0;
        }
        index.memory().saturating_sub(self.vacant_memory()) / index.len()
    }

    fn exceeds_limit(&self) -> bool {
        let limit = self.index.schema().max_memory;
        limit.is_some_and(|bytes| {
            (self.index.memory() - self.index.reusable_memory()) as u64 > bytes
        })
    }

    /// Returns whether documents are missing because the index reached its `MAXMEMORY`.
    pub fn is_over_limit(&self) -> bool {
        self.overflow.is_some()
    }

    /// Returns whether documents are missing because the host has no memory for them.
    pub fn lacks_memory(&self) -> bool {
        self.shortage.len() > 0
    }

    /// Returns how many bytes the next document may take.
    fn room(&self) -> usize {
        let margin = self.backfill.as_ref().map_or(0, |_| BACKFILL_MARGIN_BYTES);
        self.memory.room().saturating_sub(margin)
    }

    /// Leaves a document out of the index until the host has `needed` bytes for it.
    fn postpone(&mut self, key: &Key, needed: usize) {
        self.index_mut().remove(key);
        self.expiring.set(key, None);
        self.omitted.set(key, None);
        if !self.lacks_memory() {
            let message = "The node does not have enough memory to index the document";
            self.failures.add(message, key);
        }
        if !self.shortage.add(key, needed) {
            self.backfill = Some(Backfill::new());
        }
    }

    /// Queues the postponed documents if the host has memory again.
    fn resume(&mut self) {
        if self.lacks_memory()
            && !self.awaits_room
            && let Some(keys) = self.shortage.take_if_fits(self.room())
        {
            keys.for_each(|key| _ = self.pending.push(&key));
        }
    }

    /// Invalidates the index if its queues exceed `allowed` bytes and have no room to double.
    pub fn limit_queues(&mut self, allowed: usize) {
        let keys = self.pending.len() + self.shortage.len();
        let bytes = keys * QUEUED_KEY_BYTES + self.pending.bytes();
        self.is_lost |= bytes > allowed && bytes > self.memory.room();
    }

    /// Continues with the missing documents if they may fit now.
    pub fn retry(&mut self) {
        self.resume();
        if self.overflow.is_some_and(|it| it.may_fit) {
            self.begin_backfill();
        }
    }

    /// Returns whether the index is empty and about to scan all keys, so that changes need not be
    /// tracked.
    fn is_fresh(&self) -> bool {
        let start = Some(WalkCursor::default());
        let reads_all = |it: &Backfill| it.next == start && !it.is_for_options;
        self.backfill.as_ref().is_some_and(reads_all)
            && self.index.is_empty()
            && !self.lacks_memory()
    }

    /// Queues a changed key, which the index must cover.
    pub fn on_key(&mut self, key: &[u8]) {
        if self.is_lost || self.is_fresh() {
            return;
        }
        if let Some(overflow) = &mut self.overflow {
            overflow.may_fit = true;
        }
        self.lifetime.iter_mut().for_each(|it| it.on_key(key));
        if self.pending.push(key) {
            self.pace.on_pending(self.is_frozen());
        }
        self.is_lost = self.pending.len() > OVERFLOW_KEYS || self.pending.bytes() > OVERFLOW_BYTES;
    }

    pub fn has_used(&self, dialect: u8) -> bool {
        self.dialects.get() >> dialect & 1 == 1
    }

    /// Returns whether this is a temporary index whose documents are being deleted.
    pub fn is_expiring(&self) -> bool {
        self.lifetime.as_ref().is_some_and(|it| it.is_over)
    }

    /// See [`Lifetime::restart_if_unchecked`].
    pub fn restart_unchecked_lifetime(&mut self, now_ms: u64) {
        let spared = self
            .lifetime
            .as_mut()
            .map(|it| it.restart_if_unchecked(now_ms));
        spared
            .into_iter()
            .flatten()
            .for_each(|key| self.on_key(&key));
    }

    /// If a temporary index has expired, returns the command that deletes its next document or,
    /// when none is left, drops the index.
    pub fn expired(&mut self, name: &[u8], engine: &Engine, now_ms: u64) -> Option<Vec<Vec<u8>>> {
        self.restart_unchecked_lifetime(now_ms);
        if !self.lifetime.as_mut()?.check(now_ms) {
            return None;
        }
        if self.index.is_empty() {
            self.retry();
        }
        if !self.advance(engine, now_ms, &mut { GRAPH_US }) {
            return None;
        }
        // After a rebuild, the index may contain pre-existing keys that `SKIPINITIALSCAN` was meant
        // to exclude, so keep all keys.
        let keeps_keys = self.index.schema().skip_initial_scan;
        let next = self.index.docs(DocId(0)).next().filter(|_| !keeps_keys);
        let next = next.map(|doc| self.index.key(doc).to_vec());
        if next.is_none() && !keeps_keys && self.lacks_memory() {
            // Documents remain that could not be indexed yet.
            return None;
        }
        if next.is_none() && !crate::commands::indexes::can_remove(engine, self.db, name) {
            // Clients wait for an expired index, so it lives for another period instead.
            self.restart_unchecked_lifetime(u64::MAX);
            return None;
        }
        self.lifetime.as_mut()?.deleting.clone_from(&next);
        Some(match next {
            Some(key) => vec![b"UNLINK".to_vec(), key],
            None => vec![b"FT.DROPINDEX".to_vec(), name.to_vec()],
        })
    }

    /// Invalidates the index because any key may have changed.
    pub fn lose(&mut self) {
        self.is_lost = true;
    }

    /// Returns whether the index is invalid and must be rebuilt.
    pub fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Returns whether a query should wait for background steps to index the pending keys.
    pub fn is_full(&self) -> bool {
        self.pace.is_full(self.pending.len()) && !self.is_frozen()
    }

    /// Returns whether a write to a covered key should wait for background steps.
    pub fn holds_write(&mut self) -> bool {
        match self.is_frozen() {
            _ if self.is_expiring() => true,
            true => !self.pace.admits_frozen(self.pending.len()),
            false => !self.pace.admit(self.pending.len()),
        }
    }

    /// Returns whether the index has been built, but has since fallen far behind the writes or
    /// keeps a query waiting.
    pub fn lags(&self) -> bool {
        let delays_query = self.pace.is_awaited && self.is_full();
        self.backfill.is_none() && (delays_query || self.pace.is_behind(self.pending.len()))
    }

    /// Returns whether the index is being built, and the build is not paused.
    fn is_building(&self) -> bool {
        (self.backfill.is_some() || self.index.is_restoring() || !self.cold.is_empty())
            && !self.lacks_memory()
    }

    /// Returns whether values of this type can be documents.
    pub fn reads(&self, ty: Type) -> bool {
        ty == match self.index.schema().on {
            holdfast_index::Source::Hash => Type::Hash,
            holdfast_index::Source::Json => Type::Boxed(holdfast_json::rdb::NAME),
        }
    }

    /// Returns whether indexing cannot continue until cold documents have been fetched.
    pub fn awaits_values(&self) -> bool {
        self.cold.len() >= COLD_MAX
            || !self.cold.is_empty() && self.backfill.is_none() && self.pending.len() == 0
    }

    /// Returns whether the backlog is too large even for a query that cannot wait.
    pub fn is_behind(&self, now_ms: u64) -> bool {
        self.is_building()
            || self.pace.is_behind(self.pending.len())
            || self.due(now_ms).count() > DUE_MAX
    }

    /// Iterates over the hashes with an indexed field that has expired, or an omitted one that has
    /// not. The list is complete unless the index is behind.
    pub fn due(&self, now_ms: u64) -> impl Iterator<Item = &Key> {
        let expired = self.expiring.expired(now_ms);
        let due = expired.chain(self.omitted.unexpired(now_ms));
        due.take(DUE_MAX + 1)
    }

    /// Returns the time at which to index changes while expiring as few fields as possible: the
    /// earliest that brings no expired field back.
    pub fn settled_ms(&self, now_ms: u64) -> u64 {
        self.omitted.last_ms().map_or(0, |it| now_ms.min(it + 1))
    }

    /// Returns a time up to which expired fields cannot put the index behind, if they ever can.
    pub fn mass_expiry_ms(&self) -> Option<u64> {
        self.expiring
            .first_ms()
            .filter(|_| self.expiring.len() > DUE_MAX)
    }

    /// Returns whether an index that is up to date has other work, or waits for something.
    pub fn needs_steps(&mut self, now_ms: u64) -> bool {
        self.is_frozen()
            || self.lacks_memory()
            || !self.cold.is_empty()
            || self.is_expiring()
            || self.mass_expiry_ms().is_some_and(|it| it < now_ms)
            || self.repair(&mut 0)
    }

    /// Estimates the fraction of keys indexed, from 0 to 1. Only a complete index reports 1.
    pub fn progress(&self, engine: &Engine, now_ms: u64) -> f64 {
        let all = engine.dbsize(self.db).max(1);
        if self.is_over_limit() || self.lacks_memory() {
            return (self.index.len() as f64 / all as f64).min(0.99);
        } else if !self.is_behind(now_ms) {
            return 1.0;
        }
        let walked = self.backfill.as_ref().map_or(all, |it| it.walked);
        (walked.saturating_sub(self.pending.len()) as f64 / all as f64).min(0.99)
    }

    /// Repairs the graphs until the budget is spent. Returns whether work remains.
    pub fn repair(&mut self, budget_us: &mut usize) -> bool {
        !self.is_frozen() && self.index_mut().repair(budget_us)
    }

    /// Indexes keys until the budget is spent. Returns whether the index is up to date, except for
    /// documents that do not fit.
    pub fn advance(&mut self, engine: &Engine, now_ms: u64, budget_us: &mut usize) -> bool {
        if self.is_frozen() {
            return !self.awaits_queries(now_ms);
        }
        self.pace.on_unfrozen();
        if self.awaits_graphs(engine, *budget_us) {
            return false;
        }
        self.awaits_room &= engine.is_memory_full();
        self.resume();
        let fetched = self
            .cold
            .extract_if(.., |key| engine.cold_key(self.db, key).is_none());
        fetched.for_each(|key| _ = self.pending.push(&key));
        loop {
            self.backfill
                .take_if(|it| it.next.is_none() && it.batch.is_empty());
            if self.pending.len() == 0 {
                self.pace.on_drained();
                if !self.is_building() && self.due(now_ms).next().is_none() {
                    return true;
                }
            }
            if *budget_us == 0 || self.awaits_values() {
                return false;
            }
            *budget_us = budget_us.saturating_sub(self.work(engine, now_ms));
        }
    }

    /// Does the next unit of work, and returns its estimate in microseconds.
    fn work(&mut self, engine: &Engine, now_ms: u64) -> usize {
        if !self.lacks_memory()
            && let Some(backfill) = &mut self.backfill
        {
            backfill.has_turn = !backfill.has_turn || self.pending.len() == 0;
            if backfill.has_turn {
                return match backfill.batch.pop_front() {
                    Some(key) => self.read(engine, &key, now_ms),
                    None => self.walk(engine),
                };
            }
        }
        let next = self.pending.pop();
        let Some(key) = next.or_else(|| self.due(now_ms).next().cloned()) else {
            self.index_mut().end_restore(UNUSED_NODES_PER_US);
            return 1;
        };
        let work_us = self.read(engine, &key, now_ms);
        self.pace.on_indexed(work_us);
        work_us
    }

    /// Queues the next batch of backfill keys. Returns the estimated work in microseconds.
    fn walk(&mut self, engine: &Engine) -> usize {
        let Some(Backfill {
            next,
            walked,
            is_for_options,
            batch,
            ..
        }) = &mut self.backfill
        else {
            return 1;
        };
        let before = *walked;
        let has_options = |key: &[u8]| {
            let source = engine
                .resident(self.db, key)
                .and_then(|it| Source::of(it.0, 0));
            let is_large = |it| self.reader.check_room(it, self.memory.room()).is_err();
            self.index.find(key).is_some()
                && source.is_some_and(|it| is_large(it) || self.reader.finds_options(it))
        };
        let mut each = |key: &[u8]| {
            *walked += 1;
            if self.index.schema().covers(key) && (!*is_for_options || has_options(key)) {
                batch.push_back(key.into());
            }
        };
        *next = next.and_then(|from| engine.walk_stored(self.db, from, &mut each));
        1 + (*walked - before) / WALKED_KEYS_PER_US
    }

    /// Reindexes one key. Returns the estimated work in microseconds.
    fn read(&mut self, engine: &Engine, key: &Key, now_ms: u64) -> usize {
        self.shortage.remove(key);
        let is_spared = self.lifetime.as_ref().is_some_and(|it| it.spares(key));
        let stored = engine.stored(self.db, key).filter(|_| !is_spared);
        if let Some((Stored::Cold(cold), _)) = &stored
            && self.reads(cold.ty())
        {
            // Allow for the decoded value, and for the others that are being fetched.
            let needed = (self.cold.len() + 4) * cold.len as usize;
            self.awaits_room = engine.is_memory_full();
            match needed <= self.room() && !self.awaits_room {
                true => _ = self.cold.insert(key.clone()),
                false => self.postpone(key, 4 * cold.len as usize),
            }
            return KEY_US;
        }
        let source = stored.and_then(|(value, _)| Source::of(value.resident()?, now_ms));
        let omitted = source.and_then(|source| self.reader.last_expired(source));
        self.omitted.set(key, omitted);
        // A hash whose fields have all expired is about to be deleted.
        let source =
            source.filter(|it| !matches!(it, Source::Hash(it) if it.iter().next().is_none()));
        let room_before = self.room();
        let accepted = source.map_or(Ok(false), |it| {
            self.reader.check_room(it, room_before)?;
            self.reader.accepts(key, it, room_before)
        });
        if let Err(needed) = accepted {
            self.postpone(key, needed);
            return TEXT_REMOVAL_US;
        }
        let expiry = source.and_then(|source| self.reader.first_expiry(source));
        self.expiring.set(key, expiry);
        let Some(source) = source.filter(|_| accepted == Ok(true)) else {
            let was_indexed = self.index_mut().remove(key);
            let mut fields = self.index.schema().fields.iter();
            return match was_indexed {
                true if fields.any(|it| matches!(it.kind, Kind::Text { .. })) => TEXT_REMOVAL_US,
                true => REMOVAL_US,
                false => KEY_US,
            };
        };
        if self.is_over_limit() && self.index.find(key).is_none() {
            return KEY_US;
        }
        let (mut work_us, insertions) = (KEY_US, self.index.graph_counts().insertions);
        let values = self.reader.values(self.index.schema(), source);
        let put = values.and_then(|values| {
            let fields = self.index.schema().fields.iter().zip(&values);
            work_us += fields.map(|(it, v)| work_of(&it.kind, v)).sum::<usize>();
            let document = Document {
                values: &values,
                score: self.reader.score(source),
                language: self.reader.language(source),
            };
            let room = self.room();
            let mut fits = self.index.check_put(key, &document, room);
            // Adding a document takes less memory than comparing it with its previous version.
            if fits.is_err() && self.index_mut().remove(key) {
                fits = self.index.check_put(key, &document, room);
            }
            let Err(needed) = fits else {
                return self.index_mut().put(key, &document);
            };
            // The next attempt must have room for `values` too.
            self.postpone(key, needed + room_before.saturating_sub(room));
            Ok(())
        });
        if let Err(Rejected { field, message }) = put {
            self.index_mut().remove(key);
            self.failures.add(&message, key);
            if let Some(failures) = self.field_failures.get_mut(field) {
                failures.add(&message, key);
            }
        } else if self.exceeds_limit() {
            self.index_mut().remove(key);
            self.failures
                .add("The index has reached its MAXMEMORY", key);
            // Pending changes may still free enough memory.
            let may_fit = self.backfill.take().is_none() && self.pending.len() > 0;
            self.overflow.get_or_insert(Overflow { may_fit });
        }
        work_us + (self.index.graph_counts().insertions - insertions) as usize * GRAPH_US
    }
}
