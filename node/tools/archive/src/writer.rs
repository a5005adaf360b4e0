//! Writes an archive.
//!
//! An object is stored first, then entered in the catalog in memory, and becomes visible with the
//! next [`Writer::commit`]. It is deleted only after a commit without it. A crash at any point
//! therefore leaves at most unreferenced objects, which [`Writer::sweep`] deletes.

mod checks;
mod claim;

use crate::manifest::Manifest;
use crate::moves::Moves;
use crate::names::{self, Name};
use crate::reader::Objects;
use crate::store::{Store, Version};
use crate::{Backup, Catalog, Chain, ChainState, Error, Kind, Location, Mark, Patience};
use crate::{FormerServer, ReadTime, SettingsVersion, Snapshot, Tally, Timeline, Upload};
use crate::{recovery, segment};
use holdfast_feed::{Batch, Body, Position};
use holdfast_ids::SlotRanges;
use holdfast_raft_log::injected_bugs::injected;
use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub use claim::{Claim, TAKEOVER_DELAY};

/// A writer must call [`Writer::keep_alive`] at least this often, to show that it is running.
pub const HEARTBEAT: Duration = Duration::from_secs(2);
/// An idle writer of a bucket pauses for this fraction of its idle time, within these limits. The
/// lower one is below [`TAKEOVER_DELAY`], for writers that do not read the announced pause.
const PAUSE_RATIO: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(9);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The limit of S3 for one request.
const DELETE_BATCH: usize = 1000;

/// The only writer of an archive. Each chain must be changed by one thread at a time.
pub struct Writer {
    objects: Objects,
    generation: u64,
    fault: Option<String>,
    /// Held while the manifest is written, and acquired before `draft`.
    stored: Mutex<Stored>,
    /// Never held during I/O.
    draft: Mutex<Draft>,
    _lock: Option<File>,
}

struct Stored {
    manifest: Manifest,
    version: Version,
    /// The [`Draft::revision`] of the manifest's base.
    revision: u64,
    /// By the clock of [`Writer::keep_alive`]: the last change, and the end of the pause.
    changed: Duration,
    due: Duration,
    is_replaced: bool,
}

struct Draft {
    catalog: Catalog,
    /// Counts the changes that need a new base.
    revision: u64,
    /// The last manifest that is known to be durable.
    committed: Manifest,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread has panicked")
}

impl Writer {
    /// Opens or creates an archive. If the previous writer of a bucket has not closed it, calls
    /// `on_wait` and watches the manifest for at least [`TAKEOVER_DELAY`].
    ///
    /// # Errors
    /// [`Error::Busy`] if another writer is running. An archive whose catalog cannot be rebuilt
    /// completely, or that does not fit the location's key, is left unchanged.
    pub fn open(location: &Location, on_wait: impl FnOnce()) -> Result<Writer, Error> {
        Writer::open_with(location, Box::new(()), |_| on_wait())
    }

    /// Like [`Writer::open`], for a writer that waits during outages. `on_wait` gets the delay.
    ///
    /// # Errors
    /// Those of [`Writer::open`].
    pub fn open_with(
        location: &Location,
        patience: Box<dyn Patience>,
        on_wait: impl FnOnce(Duration),
    ) -> Result<Writer, Error> {
        let (mut claim, mut waited) = (Claim::with(location, patience)?, Duration::ZERO);
        if !claim.is_granted(waited) {
            on_wait(claim.delay());
        }
        // The time in requests does not count, because an outage also silences the other writer.
        while !claim.is_granted(waited) {
            std::thread::sleep(HEARTBEAT / 4);
            waited += HEARTBEAT / 4;
            claim.watch(waited)?;
        }
        claim.into_writer(RandomState::new().hash_one(std::process::id()))
    }

    /// Describes the damage to the manifest or the catalog that the first commit repairs.
    pub fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    /// Returns `false` if the service has no conditional writes.
    pub fn is_fenced(&self) -> bool {
        self.objects.store.is_fenced()
    }

    /// Returns a random number that is constant for the life of the archive.
    pub fn archive_id(&self) -> u64 {
        self.objects.archive
    }

    /// Inspects the catalog, including uncommitted changes. `read` must not use the writer.
    pub fn view<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        read(&lock(&self.draft).catalog)
    }

    /// Like [`Writer::view`], for a chain that is not closed.
    pub fn view_chain<T>(&self, chain: u64, read: impl FnOnce(&Chain) -> T) -> T {
        read(lock(&self.draft).catalog.chain_mut(chain))
    }

    fn edit<T>(&self, change: impl FnOnce(&mut Catalog) -> T) -> T {
        let mut draft = lock(&self.draft);
        draft.revision += 1;
        change(&mut draft.catalog)
    }

    /// Records the source's mode, before any data is read in that mode. Once its shards have had
    /// slots, an archive stays in cluster mode, whose checks also hold for a server with all slots.
    pub fn set_cluster(&self, is_cluster: bool) {
        let draft = &mut *lock(&self.draft);
        let catalog = &mut draft.catalog;
        let has_slots = catalog.chains.iter().any(has_had_slots);
        if catalog.is_cluster != is_cluster
            && (is_cluster || !has_slots || catalog.backups.is_empty())
        {
            catalog.is_cluster = is_cluster;
            let chains = catalog.chains.iter().filter(|_| is_cluster);
            let last = chains.max_by_key(|it| (it.end.position.index, it.end.time_ms));
            catalog.server = last.map(|it| FormerServer {
                shard: it.shard,
                until_ms: it.end.time_ms,
            });
            draft.revision += 1;
        }
    }

    /// Starts a chain at the position of its first snapshot, which is added once it is stored.
    pub fn start_chain(&self, state: ChainState, start: Mark) -> u64 {
        let mut timeline = Timeline::default();
        timeline.on_tag(start.position.tag);
        timeline.on_mark(start.position.index, start.time_ms);
        (timeline.since, timeline.measured_ms) = (Some(start.position.index), Some(0));
        self.edit(|catalog| {
            timeline.keyless_until = timeline.since.filter(|_| !catalog.serves_keys(&start));
            catalog
                .chains
                .iter_mut()
                .for_each(|it| it.complete_reads = 0);
            catalog.last_chain_id += 1;
            catalog.chains.push(Chain {
                id: catalog.last_chain_id,
                shard: start.position.shard,
                state,
                snapshots: Vec::new(),
                end: start,
                next_segment: 0,
                log_bytes: 0,
                writers: BTreeMap::new(),
                moves: Moves::default(),
                fault: None,
                timeline,
                added_ms: Vec::new(),
                complete_reads: 0,
            });
            catalog.last_chain_id
        })
    }

    /// Stores the batch that was read from the end of a chain. The batch is ignored if
    /// [`Writer::finish_backup`] has closed the chain.
    ///
    /// # Errors
    /// The storage fails. The caller must then retry with the same batch or stop extending the
    /// chain, because the failed request can still take effect.
    pub fn append(&self, chain: u64, batch: &Batch, read: ReadTime) -> Result<(), Error> {
        let (end, number) = self.view_chain(chain, |it| (it.end.position, it.next_segment));
        assert!(batch.next.shard == end.shard && batch.next.index >= end.index);
        // A restore asks what the clock showed, which constant commit times do not tell.
        let batch = &batch.with_clock_times();
        let mut bytes = 0;
        if let Some(first) = batch.records.first() {
            assert!(first.index > end.index, "a record is archived only once");
            let name = names::segment(&end.shard.to_string(), chain, number, self.generation);
            let segment = segment::encode(self.objects.archive, &name, &batch.records);
            let mut upload = self.start_upload(name, segment.len() as u64);
            upload.write(&segment)?;
            bytes = upload.finish()?.bytes;
        }
        let draft = &mut *lock(&self.draft);
        let chain = draft.catalog.chain_mut(chain);
        if chain.state == ChainState::Closed {
            return Ok(());
        }
        if bytes > 0 {
            if chain.writers.values().next_back() != Some(&self.generation) {
                chain.writers.insert(number, self.generation);
                draft.revision += 1;
            }
            chain.next_segment += 1;
            chain.log_bytes += bytes;
        }
        let (shard, had_slots) = (chain.shard, has_had_slots(chain));
        let jumps = Vec::from_iter(chain.timeline.jumps().cloned());
        advance(chain, batch, read);
        // A catalog that is rebuilt from the segments would lack most jumps.
        if chain.timeline.jumps().ne(&jumps) {
            draft.revision += 1;
        }
        // A server of one node gets its slots only when it becomes a cluster.
        if let Some(server) = &mut draft.catalog.server
            && server.shard == shard
            && !had_slots
            && let Some((time_ms, change)) = batch.records.iter().find_map(|it| match &it.body {
                Body::Slots(change) => Some((it.time_ms?, change)),
                Body::Effects(_) => None,
            })
            && change.peer.is_none()
            && change.gained == SlotRanges::all()
        {
            server.until_ms = time_ms;
            draft.revision += 1;
        }
        Ok(())
    }

    /// Starts to store a snapshot of about `expected_bytes`.
    pub fn upload(&self, chain: u64, position: Position, expected_bytes: u64) -> Upload<'_> {
        let shard = position.shard.to_string();
        let name = names::snapshot(&shard, chain, position.index, self.generation);
        self.start_upload(name + self.file_suffix(), expected_bytes)
    }

    /// Marks the objects that people may want to decrypt with other tools.
    fn file_suffix(&self) -> &'static str {
        self.objects.key.as_ref().map_or("", |_| ".age")
    }

    fn start_upload(&self, name: String, expected_bytes: u64) -> Upload<'_> {
        let Objects { store, key, .. } = &self.objects;
        Upload::new(store, key.as_ref(), name, expected_bytes)
    }

    /// Adds a stored snapshot, which must lie after the previous one and not after the chain's end.
    pub fn add_snapshot(&self, chain: u64, snapshot: Snapshot) {
        self.edit(|catalog| {
            let serves_keys = catalog.serves_keys(&snapshot.mark);
            let chain = catalog.chain_mut(chain);
            let index = snapshot.mark.position.index;
            let previous = chain.snapshots.last().map(|it| it.mark.position.index);
            assert!(previous < Some(index) && index <= chain.end.position.index);
            chain.snapshots.push(snapshot);
            chain
                .added_ms
                .push((index, chain.timeline.on_snapshot(index)));
            chain.fault = None;
            if previous.is_none() && serves_keys && chain.state == ChainState::Following {
                catalog.record_gap();
            }
        });
    }

    /// Stores the users and settings that were read at `time_ms`.
    ///
    /// # Errors
    /// The storage fails.
    pub fn add_settings(
        &self,
        text: &[u8],
        time_ms: u64,
        has_password_hashes: bool,
    ) -> Result<(), Error> {
        // Each attempt has its own name, because a failed request can still take effect.
        self.edit(|_| {});
        let name = names::settings(lock(&self.draft).revision, self.generation);
        let mut upload = self.start_upload(name + self.file_suffix(), text.len() as u64);
        upload.write(text)?;
        let object = upload.finish()?;
        self.edit(|catalog| {
            catalog.add_settings(SettingsVersion {
                object,
                time_ms,
                last_chain_id: catalog.last_chain_id,
                has_password_hashes,
            });
        });
        Ok(())
    }

    /// Ends a chain. If its shard still owned slots, this also ends the open backup.
    pub fn close_chain(&self, id: u64) {
        self.edit(|catalog| {
            catalog.extend_backup();
            let chain = catalog.chain_mut(id);
            chain.state = ChainState::Closed;
            let end = chain.end.clone();
            let is_used = catalog
                .open_backup()
                .is_some_and(|it| it.chains.contains(&id));
            if is_used && catalog.serves_keys(&end) {
                catalog.record_gap();
            }
            catalog.drop_unused_chains(|it| it.state != ChainState::Closed);
        });
    }

    /// Closes the [`ChainState::Copying`] chains with a snapshot, if they form a backup. Unless
    /// their ends are an exact cut, all must have reached `start_ms`.
    pub fn finish_backup(&self, kind: Kind, start_ms: u64) -> Option<Backup> {
        let mut draft = lock(&self.draft);
        let mut backup = draft.catalog.coverage(kind)?;
        if !backup.is_exact && backup.until_ms < start_ms.max(backup.from_ms) {
            return None;
        }
        backup.from_ms = backup.from_ms.min(backup.until_ms);
        for id in &backup.chains {
            draft.catalog.chain_mut(*id).state = ChainState::Closed;
        }
        draft.catalog.backups.push(backup.clone());
        draft.revision += 1;
        Some(backup)
    }

    /// Discards all chains that belong to no backup. No thread may be extending one.
    pub fn discard_unused(&self) {
        self.edit(|catalog| catalog.drop_unused_chains(|_| false));
    }

    /// Returns the committed end of a chain that is not closed. During a pause, its time advances
    /// without a commit, because the archive has every write up to then.
    pub fn committed_end(&self, chain: u64) -> Option<Mark> {
        let draft = lock(&self.draft);
        let committed = &draft.committed.tips.get(&chain)?.end;
        let current = draft.catalog.chain(chain).map(|it| &it.end);
        let is_idle =
            |it: &&Mark| draft.committed.pause_ms > 0 && it.position == committed.position;
        Some(current.filter(is_idle).unwrap_or(committed).clone())
    }

    /// Returns the open backup as it was last committed.
    pub fn committed_backup(&self) -> Option<Backup> {
        lock(&self.draft).committed.open_backup.clone()
    }

    /// Returns whether there are followed chains, and all have advanced since the last commit.
    pub fn have_all_advanced(&self) -> bool {
        let draft = lock(&self.draft);
        let tips = &draft.committed.tips;
        let chains = draft.catalog.chains.iter();
        let mut chains = chains
            .filter(|it| it.state == ChainState::Following)
            .peekable();
        chains.peek().is_some()
            && chains.all(|it| tips.get(&it.id).is_none_or(|tip| tip.end != it.end))
    }

    /// Makes all changes durable and visible, atomically.
    ///
    /// # Errors
    /// [`Error::Busy`] if another writer has taken over. After a failure of the storage, the commit
    /// may have taken effect, and can be retried.
    pub fn commit(&self) -> Result<(), Error> {
        self.write_manifest(&mut lock(&self.stored), Duration::ZERO)
    }

    /// Like [`Writer::commit`], but makes few requests to a bucket while only the time advances.
    /// `now` is from a monotonic clock.
    ///
    /// # Errors
    /// Those of [`Writer::commit`].
    pub fn keep_alive(&self, now: Duration) -> Result<(), Error> {
        let stored = &mut *lock(&self.stored);
        let is_directory = matches!(self.objects.store.location, Location::Directory(_));
        let mut pause = Duration::ZERO;
        if is_directory || self.has_changes(stored) {
            stored.changed = now;
        } else if now < stored.due {
            return Ok(());
        } else {
            pause = (now.saturating_sub(stored.changed) / PAUSE_RATIO).clamp(PAUSE_MIN, PAUSE_MAX);
        }
        self.write_manifest(stored, pause)?;
        stored.due = now + pause;
        Ok(())
    }

    fn has_changes(&self, stored: &Stored) -> bool {
        let draft = &mut *lock(&self.draft);
        draft.revision += u64::from(draft.catalog.extend_backup());
        let has_moved = |chain: &Chain| {
            let tip = stored.manifest.tips.get(&chain.id);
            tip.is_some_and(|it| it.end.position != chain.end.position)
        };
        draft.revision != stored.revision || draft.catalog.chains.iter().any(has_moved)
    }

    /// Commits for the last time, so that the next writer does not have to wait.
    ///
    /// # Errors
    /// Those of [`Writer::commit`].
    pub fn close(self) -> Result<(), Error> {
        lock(&self.stored).manifest.is_closed = true;
        self.commit()
    }

    fn write_manifest(&self, stored: &mut Stored, pause: Duration) -> Result<(), Error> {
        let store = &self.objects.store;
        if stored.is_replaced {
            return Err(Error::Busy(store.location.to_string()));
        }
        stored.manifest.serial += 1;
        stored.due = Duration::ZERO;
        let mut manifest = stored.manifest.clone();
        manifest.pause_ms = pause.as_millis() as u64;
        let revision = {
            let mut draft = lock(&self.draft);
            draft.revision += u64::from(draft.catalog.extend_backup());
            manifest.record_progress(&draft.catalog);
            manifest.catalog = (draft.revision != stored.revision).then(|| draft.catalog.clone());
            draft.revision
        };
        let mut old_bases = [None, None];
        if manifest.catalog.is_some() {
            old_bases = [manifest.base.take(), manifest.copy.take()];
            let base = names::catalog(manifest.serial, self.generation);
            let copy = names::catalog_copy(manifest.serial, self.generation);
            let content = manifest.encode();
            store.put(&base, content.clone())?;
            store.put(&copy, content)?;
            (manifest.catalog, manifest.base, manifest.copy) = (None, Some(base), Some(copy));
        }
        // Without conditional writes, the request of a replaced writer can arrive late.
        let is_outdated = |it: &Manifest| {
            !store.is_fenced() && it.archive == manifest.archive && it.generation < self.generation
        };
        let result = replace(store, &manifest, Some(&stored.version), is_outdated);
        stored.is_replaced = matches!(result, Err(Error::Busy(_)));
        stored.version = result?;
        lock(&self.draft).committed = manifest.clone();
        (stored.manifest, stored.revision) = (manifest, revision);
        for name in old_bases.into_iter().flatten() {
            // If this fails, the next sweep deletes it.
            let _ = store.delete(vec![name]);
        }
        Ok(())
    }

    /// Commits, and deletes the objects that no later manifest can refer to. Other threads can keep
    /// writing. Returns early once `is_cancelled`.
    ///
    /// # Errors
    /// Those of [`Writer::commit`].
    pub fn sweep(&self, is_cancelled: impl Fn() -> bool) -> Result<Tally, Error> {
        // The copy precedes the commit, so whatever was removed from it has been removed durably.
        let catalog = self.view(Catalog::clone);
        self.commit()?;
        let committed = lock(&self.draft).committed.clone();
        let (mut deleted, mut batch) = (Tally::default(), Vec::new());
        let store = &self.objects.store;
        let objects = store.list(names::CATALOGS).chain(store.list(names::SHARDS));
        for object in objects.take_while(|_| !is_cancelled()) {
            let (name, bytes) = object?;
            if is_garbage(&name, &catalog, &committed) {
                deleted.add(bytes);
                batch.push(name);
            }
            if batch.len() == DELETE_BATCH {
                store.delete(std::mem::take(&mut batch))?;
            }
        }
        store.delete(batch).map(|()| deleted)
    }
}

fn has_had_slots(chain: &Chain) -> bool {
    let mut marks = chain.snapshots.iter().map(|it| &it.mark);
    let owns = |mark: &Mark| !mark.slots.owned().is_empty();
    !chain.moves.gains_ms.is_empty() || owns(&chain.end) || marks.any(owns)
}

/// Moves the end of a chain past a stored batch.
pub(crate) fn advance(chain: &mut Chain, batch: &Batch, read: ReadTime) {
    let timeline = &mut chain.timeline;
    timeline.since.get_or_insert(chain.end.position.index);
    if timeline.keyless_until == Some(chain.end.position.index) {
        let change = (batch.records.iter()).find(|it| matches!(it.body, Body::Slots(_)));
        timeline.keyless_until =
            Some(change.map_or(batch.next.index, |it| it.index.saturating_sub(1)));
    }
    let mut notes = batch.clocks.iter().peekable();
    for record in &batch.records {
        timeline.on_tag(record.tag);
        while let Some(note) = notes.next_if(|it| it.index <= record.index) {
            timeline.on_note(note);
        }
        if let Some(time_ms) = record.time_ms {
            timeline.on_record(record.index, time_ms);
        }
    }
    timeline.on_tag(batch.next.tag);
    notes.for_each(|note| timeline.on_note(note));
    if let Some(time_ms) = batch.complete_ms {
        timeline.on_marker(batch.next.index, time_ms, read);
        chain.complete_reads = chain.complete_reads.saturating_add(1);
    }
    // Without a progress marker, more records with the same time can follow.
    let last_ms = batch.records.iter().rev().find_map(|it| it.time_ms);
    let reached_ms = chain.end.time_ms.min(timeline.time_ms);
    let partial_ms = last_ms.map_or(chain.end.time_ms, |ms| reached_ms.max(ms - 1));
    chain.end.time_ms = batch.complete_ms.unwrap_or(partial_ms);
    chain.end.position = batch.next;
    for record in &batch.records {
        if let Body::Slots(change) = &record.body {
            let time_ms = record.time_ms.unwrap_or(chain.end.time_ms);
            chain.moves.on_change(&chain.end.slots, change, time_ms);
            chain.end.slots = Arc::clone(&change.state);
        }
    }
}

/// Replaces the manifest, unless another writer has done so since it had the `expected` version.
fn replace(
    store: &Store,
    new: &Manifest,
    expected: Option<&Version>,
    is_outdated: impl Fn(&Manifest) -> bool,
) -> Result<Version, Error> {
    let busy = || Error::Busy(store.location.to_string());
    let put = |expected: Option<&Version>| store.put_if(names::MANIFEST, new.encode(), expected);
    let mut version = put(expected)?;
    if version.is_none() {
        // An earlier request of this writer may have succeeded, although its reply was lost.
        let (found, current) = match Manifest::read(store, names::MANIFEST) {
            // Other objects may be gone too, which only a new writer checks.
            Err(error) if error.is_damage() => {
                return Err(Error::Invalid(format!(
                    "{error}. Start the backup again to rebuild it"
                )));
            }
            read => read?,
        };
        let is_own = found.writer == new.writer || is_outdated(&found);
        if !is_own && !injected("archive_takeover_ignored") {
            return Err(busy());
        }
        version = put(Some(&current))?;
    }
    // Another writer may have taken over between the check and the write.
    if !store.is_fenced() && recovery::last_generation(store)? > new.generation {
        return Err(busy());
    }
    version.ok_or_else(|| Error::Unavailable {
        object: store.location.describe(names::MANIFEST),
        reason: "a conditional write was rejected".into(),
    })
}

/// An earlier writer's object is garbage unless it is referenced. The current writer may be about
/// to refer to one of its own, so those are garbage only if the catalog has moved past them.
fn is_garbage(name: &str, catalog: &Catalog, committed: &Manifest) -> bool {
    let parsed = names::parse(name).filter(|(_, writer)| *writer <= committed.generation);
    let Some((parsed, writer)) = parsed else {
        return false;
    };
    let is_earlier = writer < committed.generation;
    let is_dropped = |chain| is_earlier || chain <= catalog.last_chain_id;
    match parsed {
        Name::Catalog { serial } => {
            let used = [&committed.base, &committed.copy].map(Option::as_deref);
            !used.contains(&Some(name)) && (is_earlier || serial < committed.serial)
        }
        Name::Settings { number } => {
            catalog.settings.iter().all(|it| it.object.name != name)
                && (is_earlier || catalog.has_settings_after(number, writer))
        }
        Name::Snapshot { chain, index } => catalog.chain(chain).map_or(is_dropped(chain), |it| {
            let is_passed = it.snapshots.last().map(|it| it.mark.position.index) > Some(index);
            it.snapshots.iter().all(|it| it.object.name != name)
                && (is_earlier || is_passed || it.state == ChainState::Closed)
        }),
        Name::Segment { chain, number } => catalog.chain(chain).map_or(is_dropped(chain), |it| {
            let is_listed = it.segments().contains(&number) && it.segment_name(number) == name;
            !is_listed && (is_earlier || number < it.next_segment || it.state == ChainState::Closed)
        }),
    }
}
