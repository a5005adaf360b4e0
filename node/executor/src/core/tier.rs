//! The store for cold values, and the state of tiering that all features may consult.
//!
//! `memory/spilling.rs` decides what the store does, and `tiering/` lets clients wait for it.

use super::Core;
use crate::table::Entry;
use holdfast_engine::tier::{ColdKey, Pin};
use holdfast_engine::{Engine, Mode};
use holdfast_raft_log::Attachments;
use holdfast_raft_log::disk::Disk;
use holdfast_shard::entry::Level;
use holdfast_store::{Mode as StoreMode, Settings, Store, Verdict};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Values that are read for waiting commands take about this fraction of the memory limit, within
/// the range below.
const FETCH_DIVISOR: u64 = 16;
const FETCH_BYTES_MIN: u64 = 1 << 20;
const FETCH_BYTES_MAX: u64 = 64 << 20;
/// The approximate memory for the bookkeeping of one read.
const READ_OVERHEAD_BYTES: u64 = 512;
/// How long prefetched values stay pinned, and failed reads are not repeated.
const PREFETCH_MS: u64 = 1000;
/// The number of flushed keys that are freed before a blocking spill.
const FREE_KEYS: usize = 10_000;
/// With a full disk, replicated writes are applied until the host has only this much memory left.
const ROOM_BYTES_MIN: u64 = 8 << 20;

/// What the store needs from the host.
pub struct TierIo {
    /// The disk of a plain node. A durable node uses that of its log.
    pub disk: Arc<dyn Disk>,
    /// Starts a turn of the executor. Called from any thread.
    pub wake: Arc<dyn Fn() + Send + Sync>,
}

impl std::fmt::Debug for TierIo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TierIo")
    }
}

/// The value of `ext_storage_state`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TierState {
    #[default]
    Off,
    /// Enabled, but the previous release could not read the files.
    WaitingForUpgrade,
    On,
    /// The capacity or the disk is used up.
    Full,
    /// Disabled, but values are still on disk.
    Draining,
}

impl TierState {
    pub fn name(self) -> &'static str {
        match self {
            TierState::Off => "off",
            TierState::WaitingForUpgrade => "waiting-for-upgrade",
            TierState::On => "on",
            TierState::Full => "full",
            TierState::Draining => "draining",
        }
    }
}

/// A record's segment and offset.
pub(crate) type RecordId = (u128, u32);

pub(crate) fn record_id(key: &ColdKey) -> RecordId {
    (key.cold.segment.id(), key.cold.offset)
}

/// Returns what reading a value counts against [`Tier::fetch_bytes_max`].
pub(crate) fn fetch_cost(key: &ColdKey) -> u64 {
    u64::from(key.cold.len) + READ_OVERHEAD_BYTES
}

/// The values that were requested for a log or a replication stream.
#[derive(Default)]
struct Prefetched {
    pin: Pin,
    records: BTreeSet<RecordId>,
    /// The records that have not arrived.
    pending: BTreeSet<RecordId>,
    bytes: u64,
}

/// The state of tiering.
#[derive(Default)]
pub struct Tier {
    /// A plain node opens it when tiering is first enabled, and a durable node with its log.
    pub(crate) store: Option<Store>,
    /// The configured limits. The store's own settings also depend on the node's state.
    pub(crate) settings: Settings,
    pub(crate) is_enabled: bool,
    /// Whether every turn spills all values that it has used, for tests.
    pub(crate) is_eager: bool,
    pub(crate) is_active: bool,
    pub(crate) state: TierState,
    pub(crate) holds_writes: bool,
    pub(crate) is_disk_full: bool,
    /// The used memory that was not data at the last measurement.
    pub(crate) exempt_bytes: u64,
    /// The records whose reads have failed recently.
    pub(crate) unreadable: BTreeSet<RecordId>,
    /// When an unreadable value may next make this node step down.
    pub(crate) next_step_down_ms: u64,
    prefetched: Option<Prefetched>,
    next_expiry_ms: u64,
}

impl std::fmt::Debug for Tier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.state.name())
    }
}

impl Tier {
    /// Returns whether tiering is enabled, or values are still on disk.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    pub fn state(&self) -> TierState {
        self.state
    }

    /// Returns whether writes must wait until spilling has made room.
    #[inline]
    pub fn holds_writes(&self) -> bool {
        self.holds_writes
    }

    /// Returns whether memory is over its limit, and the disk is full or failing.
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    pub fn store(&self) -> Option<&Store> {
        self.store.as_ref()
    }

    pub fn store_mut(&mut self) -> Option<&mut Store> {
        self.store.as_mut()
    }

    /// Returns what spilling can do about a shortage of memory, or `None` if it is off.
    pub(crate) fn verdict(&self, engine: &Engine) -> Option<Verdict> {
        let store = self.store.as_ref().filter(|_| self.is_active)?;
        match store.settings.mode {
            StoreMode::Spill => Some(store.verdict(engine)),
            // A shortage ends the draining.
            StoreMode::Drain => Some(Verdict::Progressing),
            StoreMode::Hold => None,
        }
    }

    /// Returns whether spilling takes the place of eviction and of `OOM` errors.
    #[inline]
    pub(crate) fn makes_room(&self, engine: &Engine) -> bool {
        self.is_active && self.verdict(engine) == Some(Verdict::Progressing)
    }

    /// Returns the size of the values in flight from which no further reads start.
    pub(crate) fn fetch_bytes_max(&self) -> u64 {
        (self.settings.memory_bytes / FETCH_DIVISOR).clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX)
    }

    pub(crate) fn on_fetched(&mut self, record: RecordId, is_readable: bool) {
        if let Some(prefetched) = &mut self.prefetched {
            prefetched.pending.remove(&record);
        }
        if !is_readable {
            self.unreadable.insert(record);
        }
    }

    /// Releases the values of a stream that has stopped, and lets failed reads be repeated.
    pub(crate) fn expire_prefetched(&mut self, now_ms: u64) {
        if now_ms >= self.next_expiry_ms {
            self.next_expiry_ms = now_ms + PREFETCH_MS;
            self.prefetched = None;
            self.unreadable.clear();
        }
    }
}

impl Core {
    /// Sets the directory for new segments.
    pub fn set_attachments(&mut self, dir: Attachments) {
        match &mut self.tier.store {
            Some(store) => store.set_directory(dir),
            None => self.tier.store = self.host.tier_io().map(|io| Store::new(dir, io.wake)),
        }
    }

    /// Opens the store of a plain node, unless it is open.
    ///
    /// # Errors
    /// Fails if its directory cannot be used.
    pub(crate) fn open_plain_store(&mut self) -> Result<(), String> {
        if self.tier.store.is_none()
            && !self.settings.mode.is_durable()
            && self.holds_keys()
            && let Some(io) = self.host.tier_io()
        {
            let parent = self.config.path(self.config.get("ext-storage-path"));
            let dir = (self.host.claim_tier_dir(&parent))
                .map_err(|e| format!("Can't store cold values in '{}': {e}", parent.display()))?;
            self.tier.store = Some(Store::new(Attachments::new(io.disk, dir), io.wake));
        }
        Ok(())
    }

    pub(crate) fn holds_keys(&self) -> bool {
        !self.settings.is_proxy && !self.config.yes("witness")
    }

    /// Returns whether tiering is enabled, and no rollback to a release without it is promised.
    pub(crate) fn may_spill(&self) -> bool {
        self.tier.is_enabled
            && (self.finalized.level() >= Level::SETTINGS
                || self.shard.journal.level() >= Some(Level::SETTINGS))
    }

    /// Returns whether the log or a primary's stream must wait until values have spilled.
    ///
    /// A full disk is no reason while the host has memory. Space is freed only by later deletions,
    /// and by a snapshot, which cannot begin while an entry waits.
    pub(crate) fn awaits_spilling(&self) -> bool {
        self.tier.holds_writes || self.tier.is_disk_full && self.host.memory_room() < ROOM_BYTES_MIN
    }

    /// Returns a store for an engine that is being loaded in addition to the executor's.
    pub fn loader_store(&self) -> Option<Store> {
        let mut store = self.tier.store.as_ref()?.for_loader();
        store.settings = self.tier.settings;
        store.settings.capacity_bytes = 0;
        if !self.may_spill() {
            // Only the loaded data may show that the upgrade is finalized. Data from before that
            // is close to the limit at most, and should stay in memory.
            let limit = store.settings.memory_bytes;
            store.settings.memory_bytes = limit.saturating_add(limit / 8);
        }
        Some(store)
    }

    /// Spills until memory is within its limit, for commands that block the executor anyway.
    pub(crate) fn spill_blocking(&mut self) {
        let (tier, host) = (&mut self.tier, &self.host);
        let spills = |it: &&mut Store| it.settings.mode == StoreMode::Spill;
        if let Some(store) = tier.store.as_mut().filter(spills) {
            self.engine.free_step(FREE_KEYS);
            let exempt = tier.exempt_bytes;
            let used =
                |it: &Engine| (host.used_memory() + it.entry_bytes() as u64).saturating_sub(exempt);
            let now_ms = host.now().unwrap_or(self.now).mono_ms();
            store.make_room_blocking(&mut self.engine, used, now_ms);
        }
    }

    /// Starts reading a value that a replicated write needs, and pins it until
    /// [`Core::release_prefetched`]. Returns `false` while the write should wait.
    pub(crate) fn prefetch_key(&mut self, db: u16, key: &[u8]) -> bool {
        (self.engine.cold_key(db, key)).is_none_or(|it| self.prefetch(it))
    }

    /// Like [`Core::prefetch_key`], for all values that a command reads.
    pub(crate) fn prefetch_command(&mut self, db: u16, entry: &Entry, argv: &[&[u8]]) -> bool {
        let (mut needs, mut is_ready) = (Vec::new(), true);
        if self.engine.has_cold() && entry.spec.arity_ok(argv.len()) {
            (self.engine).cold_needs(entry.spec, argv, db, 0, Mode::Apply, &mut needs);
        }
        for key in needs {
            is_ready &= self.prefetch(key);
        }
        is_ready
    }

    fn prefetch(&mut self, key: ColdKey) -> bool {
        // The other half is left for clients.
        let (bytes_max, record) = (self.tier.fetch_bytes_max() / 2, record_id(&key));
        let is_readable = !self.tier.unreadable.contains(&record);
        let Some(store) = self.tier.store.as_mut().filter(|_| is_readable) else {
            return true;
        };
        let prefetched = self.tier.prefetched.get_or_insert_default();
        if !prefetched.records.contains(&record) {
            if prefetched.bytes >= bytes_max {
                // The budget is released only by executing, so the rest is read synchronously.
                return prefetched.pending.is_empty();
            }
            prefetched.records.insert(record);
            prefetched.bytes += fetch_cost(&key);
            self.engine.pin(&prefetched.pin, &key.key);
        }
        prefetched.pending.insert(record);
        store.fetch(key);
        false
    }

    /// Unpins the prefetched values.
    pub(crate) fn release_prefetched(&mut self) {
        self.tier.prefetched = None;
    }
}
