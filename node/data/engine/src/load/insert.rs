//! Inserts batches of keys into the engine.

use super::{Content, LoadBatch, LoadCounts, LoadError, LoadKey, LoadMode, Placer, ShowKey};
use crate::codec::BadPayload;
use crate::engine::Engine;
use crate::evict;
use crate::injected::injected;
use crate::keyspace::entry::Entry;
use crate::keyspace::table::Table;
use crate::keyspace::{Place, slabs};
use crate::tier::Handle;
use crate::value::{Type, ValueRef};
use holdfast_ids::SLOTS;

/// Prefetch distance, in keys.
const AHEAD: usize = 12;

/// Prefetches the part of a batch that follows key `at`. Another thread has usually written it, so
/// it is not in this core's cache.
#[inline]
fn prefetch_batch(bytes: &[u8], keys: &[LoadKey], at: usize) {
    let record = keys.as_ptr().wrapping_add(at + 4 * AHEAD).cast::<u8>();
    slabs::prefetch(record);
    slabs::prefetch(record.wrapping_add(size_of::<LoadKey>() / 2));
    if let Some([key, next, ..]) = keys.get(at + AHEAD..) {
        for offset in (key.at..next.at).step_by(64).take(8) {
            slabs::prefetch(bytes.as_ptr().wrapping_add(offset as usize));
        }
    }
}

impl BadPayload {
    /// Returns the reason why a chunk of keys cannot be loaded.
    pub fn into_chunk_error(self) -> String {
        match self {
            BadPayload::NoMemory => "Ran out of memory (OOM) for a key".into(),
            BadPayload::Malformed(reason) => reason,
            BadPayload::VersionOrChecksum => "keys of another version".into(),
        }
    }
}

impl Engine {
    /// Returns a `Placer` for building batches for this engine.
    pub fn placer(&self) -> Placer {
        Placer {
            hasher: self.hasher,
            cluster: self.config.cluster,
        }
    }

    /// Presizes an empty database, or one of its slots in cluster mode, for `keys` keys. Call this
    /// until it returns `false`, and call [`load_settle`](Self::load_settle) after loading.
    pub fn load_reserve(&mut self, db: u32, slot: Option<u16>, keys: usize) -> bool {
        let slot = match (slot, self.config.cluster) {
            (Some(slot), true) => slot,
            (None, false) => 0,
            _ => return false,
        };
        match self.dbs.get_mut(db as usize) {
            Some(db) if slot < SLOTS => db.reserve(usize::from(slot), keys),
            _ => false,
        }
    }

    /// Incrementally releases reserved capacity that the load did not use. Returns whether work
    /// remains.
    pub fn load_settle(&mut self) -> bool {
        self.slabs.next_chunk = None;
        self.dbs.iter_mut().any(|db| {
            (0..db.tables_len()).any(|slot| {
                db.table_mut(slot)
                    .is_some_and(|t| t.settle(&mut self.slabs))
            })
        })
    }

    /// Inserts the keys of a batch and clears it, without generating effects. Creates missing
    /// databases; see [`make_database`](Self::make_database).
    ///
    /// # Errors
    ///
    /// Fails at the first key that cannot be inserted. Earlier keys remain.
    pub fn load(&mut self, batch: &mut LoadBatch, how: LoadMode) -> Result<LoadCounts, LoadError> {
        let mut counts = LoadCounts::default();
        self.slabs.is_loading = true;
        batch.wants_memory = self.slabs.populates();
        if self.slabs.next_chunk.is_none() {
            self.slabs.next_chunk = batch.memory.take();
        }
        let result = self.load_all(batch, how, &mut counts);
        self.slabs.is_loading = false;
        batch.clear();
        result.map(|()| counts)
    }

    /// Like [`load`](Self::load), for data that must also reach other nodes. Calls `show` with the
    /// database, name, expiry and value of each inserted key, and removes the key again if `show`
    /// returns `false`.
    ///
    /// # Errors
    ///
    /// Fails if a key already exists. Earlier keys remain.
    pub fn load_shown(
        &mut self,
        batch: &mut LoadBatch,
        mut show: impl FnMut(u16, &[u8], Option<u64>, ValueRef<'_>) -> bool,
    ) -> Result<u64, LoadError> {
        assert!(batch.placer == self.placer(), "a batch for another engine");
        assert!(batch.segments.is_none(), "cold values cannot be shown");
        let how = LoadMode {
            now_ms: 0,
            keeps_expired: true,
            merge: false,
        };
        let mut loaded = 0;
        let mut result = Ok(());
        for item in &mut batch.keys {
            let Ok(db) = u16::try_from(item.db) else {
                result = Err(LoadError::Database(item.db));
                break;
            };
            result = self.load_one(&batch.bytes, &[], item, how);
            if result.is_err() {
                break;
            }
            let key = &batch.bytes[item.at as usize..(item.at + item.len) as usize];
            let place = Place {
                slot: item.slot,
                hash: item.hash,
            };
            let entry = self.dbs[usize::from(db)].find(place, key);
            if let Some(entry) = entry
                && entry
                    .value()
                    .is_ok_and(|value| show(db, key, entry.expiry(), value))
            {
                loaded += 1;
            } else {
                self.remove(db, place, key);
            }
        }
        batch.clear();
        result.map(|()| loaded)
    }

    /// Loads a chunk of keys from another node
    /// ([`ValueCodec::load_keys`](crate::ValueCodec::load_keys)) into database `db`, without
    /// generating effects. Returns the number of keys.
    ///
    /// Existing keys are replaced. Expired keys are loaded too, because the source node decides
    /// when they are deleted.
    ///
    /// # Errors
    ///
    /// Fails without inserting anything if the chunk is malformed or `judge` rejects a key's slot
    /// or value type.
    pub fn load_chunk(
        &mut self,
        db: u16,
        chunk: &[u8],
        now_ms: u64,
        judge: impl Fn(u16, Type) -> Result<(), String>,
        show: Option<ShowKey<'_>>,
    ) -> Result<u64, String> {
        self.load_chunk_within(db, chunk, now_ms, &|| usize::MAX, judge, show)
    }

    /// Like [`load_chunk`](Self::load_chunk), but allocates no more than `room` reports at the time.
    ///
    /// # Errors
    ///
    /// Also fails if the values do not fit.
    pub fn load_chunk_within(
        &mut self,
        db: u16,
        chunk: &[u8],
        now_ms: u64,
        room: &dyn Fn() -> usize,
        judge: impl Fn(u16, Type) -> Result<(), String>,
        show: Option<ShowKey<'_>>,
    ) -> Result<u64, String> {
        let placer = self.placer();
        let kept = self.chunk.take().filter(|batch| batch.placer == placer);
        let mut batch = kept.unwrap_or_else(|| LoadBatch::new(placer));
        let decoded = self
            .decoded
            .take_if(|it| std::ptr::eq(&it.0[..], chunk) && it.1.placer == placer);
        let is_offered = decoded.is_some();
        let read = match decoded.map(|it| it.1) {
            Some(decoded) => {
                batch = decoded;
                batch.keys.iter_mut().for_each(|key| key.db = db.into());
                Ok(())
            }
            None => self.codec.load_keys(u32::from(db), chunk, &mut batch, room),
        };
        let mut keys = batch.keys.iter();
        let result = match read {
            Err(error) => Err(error.into_chunk_error()),
            Ok(()) => keys.try_for_each(|key| judge(key.slot, key.content.ty())),
        };
        let result = result.and_then(|()| self.load_moved(db, &mut batch, now_ms, show));
        if is_offered && result.is_err() {
            self.free_elsewhere(batch);
        } else {
            batch.clear();
            self.chunk = Some(batch);
        }
        result
    }

    fn load_moved(
        &mut self,
        db: u16,
        batch: &mut LoadBatch,
        now_ms: u64,
        mut show: Option<ShowKey<'_>>,
    ) -> Result<u64, String> {
        let how = LoadMode {
            now_ms,
            keeps_expired: true,
            merge: true,
        };
        let LoadBatch { bytes, keys, .. } = batch;
        for at in 0..keys.len() {
            self.prefetch_ahead(keys, at);
            let item = &mut keys[at];
            let loaded = self.load_one(bytes, &[], item, how);
            loaded.map_err(|error| format!("{error:?}"))?;
            let Some(show) = &mut show else { continue };
            let key = &bytes[item.at as usize..(item.at + item.len) as usize];
            let (slot, hash) = (item.slot, item.hash);
            if let Some(entry) = self.dbs[usize::from(db)].find(Place { slot, hash }, key)
                && let Ok(value) = entry.value()
            {
                show(key, entry.expiry(), value);
            }
        }
        Ok(keys.len() as u64)
    }

    /// Prefetches table memory for the keys a fixed distance after `at`.
    #[inline]
    fn prefetch_ahead(&self, keys: &[LoadKey], at: usize) {
        if let Some((table, hash)) = keys.get(at + 2 * AHEAD).and_then(|k| self.table_of(k)) {
            table.prefetch_word(hash);
        }
        if let Some((table, hash)) = keys.get(at + AHEAD).and_then(|k| self.table_of(k)) {
            table.prefetch_group(hash);
        }
    }

    fn load_all(
        &mut self,
        batch: &mut LoadBatch,
        how: LoadMode,
        counts: &mut LoadCounts,
    ) -> Result<(), LoadError> {
        let LoadBatch {
            placer,
            bytes,
            keys,
            segments,
            ..
        } = batch;
        assert!(*placer == self.placer(), "a batch for another engine");
        let segments = segments.as_deref().map_or(&[][..], Vec::as_slice);
        let expired_by_ms = if how.keeps_expired { 0 } else { how.now_ms };
        for at in 0..keys.len() {
            prefetch_batch(bytes, keys, at);
            self.prefetch_ahead(keys, at);
            let item = &mut keys[at];
            if item.expire_at_ms < expired_by_ms {
                counts.expired += 1;
                continue;
            }
            if let Content::Other(value) = &mut item.content
                && !value.drop_expired_fields(expired_by_ms)
            {
                counts.hashes_expired += 1;
                continue;
            }
            self.load_one(bytes, segments, item, how)?;
            counts.loaded += 1;
        }
        Ok(())
    }

    fn table_of(&self, item: &LoadKey) -> Option<(&Table, u64)> {
        let db = self.dbs.get(item.db as usize)?;
        Some((db.table(usize::from(item.slot))?, item.hash))
    }

    fn load_one(
        &mut self,
        bytes: &[u8],
        segments: &[Handle],
        item: &mut LoadKey,
        how: LoadMode,
    ) -> Result<(), LoadError> {
        let db = u16::try_from(item.db).map_err(|_| LoadError::Database(item.db))?;
        self.make_database(db);
        let place = Place {
            slot: item.slot,
            hash: item.hash,
        };
        let behind = (item.at + item.len) as usize;
        let key = &bytes[item.at as usize..behind];
        if self.dbs[usize::from(db)].find(place, key).is_some() {
            if !how.merge {
                return Err(LoadError::Duplicate {
                    db,
                    key: key.to_vec(),
                });
            }
            self.remove(db, place, key);
        }
        let (slabs, epoch, until) = (&mut self.slabs, self.snapshots.epoch(), item.expire_at_ms);
        let mut entry = match std::mem::replace(&mut item.content, Content::Int(0)) {
            Content::Bytes(len) => {
                let text = &bytes[behind..behind + len as usize];
                Entry::new_str_until(slabs, key, text, epoch, until)
            }
            Content::Int(value) => Entry::new_int_until(slabs, key, value, epoch, until),
            Content::Other(value) => Entry::new_until(slabs, key, value, epoch, until),
            Content::Cold(location) => {
                let record = (&segments[location.segment as usize], location);
                Entry::new_cold_until(slabs, key, record, epoch, until)
            }
        };
        evict::noted(&self.config.eviction, item.access, how.now_ms, &mut entry);
        self.uncommitted.note(key);
        self.tier.touch(key);
        self.dbs[usize::from(db)].insert(place, entry, &mut self.slabs);
        if !(injected("index_misses_slot") && self.is_hidden(place.slot)) {
            self.feed.loaded(db, key);
        }
        Ok(())
    }
}
