//! Replaces cold values that cannot be read, and [lost keys](holdfast_engine::repair), with another
//! member's copies. The node keeps serving all other keys.
//!
//! Every reader that finds damage retires the segment. A *pass* over the keyspace lists the keys in
//! such segments, in batches, and keys that clients wait for come first. The control thread reads
//! each value again, and requests a [`Patch`] for those that fail. A plain node only reads them
//! again, and reports the rest.
//!
//! A patch reflects a committed position that includes all writes that this node had executed at
//! its request. Once this node has applied that position, it may use the patch for a key if either:
//!
//! 1. it is exactly at that position, or
//! 2. the key still has the location that it had at the request, and the
//!    [epoch](holdfast_engine::Engine::damage_epoch) is the same. The key was then unchanged
//!    throughout a period that contains the position.
//!
//! A rollback or a reload cancels the request, because it reuses positions.

use super::patch::Patch;
use crate::blocking;
use crate::connection::Wait;
use crate::core::Core;
use crate::executor::Executor;
use crate::journal::JournalPos;
use bytes::Bytes;
use holdfast_engine::repair::is_lost;
use holdfast_engine::tier::{ColdKey, Cursor, ReadError, SegmentState};
use holdfast_engine::{Engine, Value};
use holdfast_raft_log::KeyRequest;
use holdfast_shard::comparison::last_proposed;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use tracing::{error, info};

/// The number of entries that one step of a pass visits.
const STEP_ENTRIES: usize = 10_000;
/// The number of steps that a plain node takes per tick.
const TICK_STEPS: usize = 4;
const BATCH_KEYS: usize = 1024;
/// A batch ends with the value that reaches this size.
const BATCH_BYTES: u32 = 4 << 20;
/// The assumed size of a lost key's value.
const LOST_BYTES: u32 = 16 << 10;
/// The minimum time between two passes, and between two attempts for a client.
const RETRY_MS: u64 = 1000;
/// Each step of a pass adds this to the pause after it.
const PAUSE_MS_PER_STEP: u64 = 10;
/// Limits on the names of keys in the log. Further keys are named once these are gone.
const NAMES_MAX: usize = 1000;
const NAMES_PER_LINE: usize = 10;
const NAME_BYTES_MAX: usize = 1024;

type Name = (u16, Box<[u8]>);

#[derive(Default)]
struct Pass {
    /// `None` after the last step.
    cursor: Option<Cursor>,
    found: Vec<ColdKey>,
    steps: u64,
    unrepaired: usize,
    /// Some of the unrepaired keys, unless the log must hide them.
    names: Vec<String>,
}

/// This node's state when it requested a patch.
struct Request {
    epoch: u64,
    position: JournalPos,
    patch: Option<Patch>,
}

#[derive(Default)]
pub(crate) struct Damage {
    /// The number of values that other members have replaced.
    pub repaired: u64,
    unrepaired: usize,
    /// Notifies the control thread of work.
    pub(super) work: Arc<Notify>,
    /// The keys that clients wait for.
    wanted: BTreeSet<Name>,
    /// Those whose repair has failed, with the time of their next attempt.
    failed: BTreeMap<Name, u64>,
    pass: Option<Pass>,
    next_pass_ms: u64,
    batch: Vec<ColdKey>,
    is_batch_wanted: bool,
    request: Option<Request>,
    /// Whether the last patch came too late for some key.
    is_outrun: bool,
    /// The value of `repaired` when a snapshot was last requested.
    saved: u64,
    /// Whether the snapshot may have lost keys, which make backups fail.
    pub(super) has_saved_lost: bool,
    /// The names that the last pass has found.
    names: BTreeSet<String>,
    /// A plain node's pending reads of the batch.
    reads: Vec<(ColdKey, Receiver<Result<Value, ReadError>>)>,
}

impl std::fmt::Debug for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Damage").finish_non_exhaustive()
    }
}

fn has_damage(engine: &Engine) -> bool {
    (engine.segments()).any(|it| it.handle.state() == SegmentState::Retired)
}

fn take_batch(mut keys: impl Iterator<Item = ColdKey>) -> Vec<ColdKey> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_KEYS
        && bytes < BATCH_BYTES
        && let Some(key) = keys.next()
    {
        bytes += match is_lost(&key.cold) {
            true => LOST_BYTES,
            false => key.cold.len,
        };
        batch.push(key);
    }
    batch
}

impl Damage {
    /// Returns the number of values for which the last pass has found no good copy.
    pub(crate) fn unrepaired(&self) -> usize {
        self.unrepaired
    }

    /// Forgets all progress, because the data is about to be replaced or rolled back.
    pub(super) fn cancel(&mut self) {
        (self.pass, self.request, self.next_pass_ms) = (None, None, 0);
        self.batch.clear();
    }

    /// Starts a pass if one is due. Called periodically.
    pub(crate) fn tick(&mut self, core: &Core) {
        let now_ms = core.now.mono_ms();
        self.failed.retain(|_, retry_ms| *retry_ms > now_ms);
        if self.pass.is_none() && core.shard.journal.is_whole() {
            self.save_repairs(core);
            if !has_damage(&core.engine) {
                (self.unrepaired, self.next_pass_ms) = (0, 0);
                self.names.clear();
            } else if now_ms >= self.next_pass_ms {
                self.pass.insert(Pass::default()).cursor = Some(Cursor::default());
            }
        }
        if self.pass.is_some() || !self.wanted.is_empty() {
            self.work.notify_one();
        }
    }

    /// Like [`Self::tick`], for a plain node, which also does the control thread's part.
    pub(crate) fn tick_plain(&mut self, core: &mut Core) {
        self.tick(core);
        self.reads.retain_mut(|(key, read)| match read.try_recv() {
            Ok(Ok(value)) => {
                core.engine.replace(key, value);
                false
            }
            Ok(Err(_)) | Err(TryRecvError::Closed) => false,
            Err(TryRecvError::Empty) => true,
        });
        for _ in 0..TICK_STEPS {
            if self.reads.is_empty()
                && let Some(keys) = self.next_batch(core)
                && let Some(store) = core.tier.store_mut()
            {
                self.reads
                    .extend(keys.into_iter().map(|it| (it.clone(), store.read(it))));
                store.submit();
            }
        }
    }

    /// Requests a snapshot after a repair, which changes only memory, or once no key is lost.
    fn save_repairs(&mut self, core: &Core) {
        let count = self.repaired - std::mem::replace(&mut self.saved, self.repaired);
        if count > 0 {
            info!("Repaired {count} damaged values with another member's copies");
        }
        let is_outdated = !core.engine.has_lost() && std::mem::take(&mut self.has_saved_lost);
        if (count > 0 || is_outdated)
            && let Some(group) = core.shard.journal.quorum().and_then(|it| it.group())
        {
            group.request_snapshot_rewrite();
        }
    }

    /// Ends the previous batch and returns the next, which may be empty. Returns `None` if there is
    /// nothing to do for now.
    pub(super) fn next_batch(&mut self, core: &mut Core) -> Option<Vec<ColdKey>> {
        self.end_batch(core);
        if !core.shard.journal.is_whole() {
            return None;
        }
        self.is_batch_wanted = !self.wanted.is_empty();
        self.batch = if self.is_batch_wanted {
            let names = std::iter::from_fn(|| self.wanted.pop_first());
            take_batch(names.filter_map(|(db, key)| core.engine.cold_key(db, &key)))
        } else {
            self.step(core)?
        };
        Some(self.batch.clone())
    }

    fn step(&mut self, core: &mut Core) -> Option<Vec<ColdKey>> {
        let pass = self.pass.as_mut()?;
        if let Some(cursor) = pass.cursor.filter(|_| pass.found.len() < BATCH_KEYS) {
            pass.steps += 1;
            pass.cursor = (core.engine).damage_step(cursor, STEP_ENTRIES, &mut pass.found);
            return Some(Vec::new());
        }
        if !pass.found.is_empty() {
            // Repaired values stay in memory until they spill again.
            if core.tier.holds_writes() || core.tier.is_disk_full() {
                return None;
            }
            pass.steps += 1;
            return Some(take_batch(std::iter::from_fn(|| pass.found.pop())));
        }
        if pass.unrepaired > self.unrepaired {
            error!(
                "{} cold values are damaged, and no good copy was found. Commands on their keys \
                 fail until one is, or until the keys are overwritten or deleted. \
                 Set 'hide-user-data-from-log no' to log their names",
                pass.unrepaired
            );
        }
        let logged = std::mem::replace(&mut self.names, pass.names.iter().cloned().collect());
        pass.names.retain(|it| !logged.contains(it));
        for names in pass.names.chunks(NAMES_PER_LINE) {
            error!("The damaged keys include {}", names.join(", "));
        }
        self.unrepaired = pass.unrepaired;
        self.next_pass_ms = core.now.mono_ms() + RETRY_MS + pass.steps * PAUSE_MS_PER_STEP;
        self.pass = None;
        None
    }

    fn end_batch(&mut self, core: &mut Core) {
        self.request = None;
        self.refresh_batch(&core.engine);
        let left = std::mem::take(&mut self.batch);
        if std::mem::take(&mut self.is_batch_wanted) {
            let retry_ms = core.now.mono_ms() + RETRY_MS;
            for name in left.into_iter().map(|it| (it.db, it.key)) {
                self.wanted.remove(&name);
                self.failed.insert(name, retry_ms);
            }
            core.wake(Wait::Repair);
        } else if let Some(pass) = &mut self.pass {
            pass.unrepaired += left.len();
            if !core.config.yes("hide-user-data-from-log") {
                for ColdKey { db, key, .. } in left.iter().take(NAMES_MAX - pass.names.len()) {
                    let name = key[..key.len().min(NAME_BYTES_MAX)].escape_ascii();
                    pass.names.push(format!("'{name}' in database {db}"));
                }
            }
        }
    }

    /// Drops the keys that no longer need a repair, and updates those that were lost again.
    fn refresh_batch(&mut self, engine: &Engine) {
        let current = |old: &ColdKey| {
            let key = engine.cold_key(old.db, &old.key);
            key.filter(|key| key == old || is_lost(&key.cold))
        };
        self.batch = self.batch.iter().filter_map(current).collect();
    }

    /// Installs the values of the batch that this node's own disk has supplied.
    pub(super) fn salvage(core: &mut Core, values: Vec<(ColdKey, Value)>) {
        for (key, value) in values {
            core.engine.replace(&key, value);
        }
    }

    /// Returns the request for the rest of the batch. All effects must already be in the journal.
    pub(super) fn request(&mut self, core: &Core) -> Option<KeyRequest> {
        (self.request, self.is_outrun) = (None, false);
        self.refresh_batch(&core.engine);
        let journal = core.shard.journal.quorum().filter(|it| it.readable());
        let replica = journal.filter(|_| !self.batch.is_empty())?.replica();
        let applied = last_proposed(replica).or(replica.last_applied())?.index;
        self.request = Some(Request {
            epoch: core.engine.damage_epoch(),
            position: replica.position(),
            patch: None,
        });
        let keys = self.batch.iter().map(|it| Bytes::copy_from_slice(&it.key));
        let keys = keys.collect();
        Some(KeyRequest { applied, keys })
    }

    /// Uses the patch if this node has reached its position. Returns whether it has.
    fn install_if_due(&mut self, core: &mut Core) -> bool {
        let (Some(request), Some(journal)) = (&mut self.request, core.shard.journal.quorum())
        else {
            return false;
        };
        let replica = journal.replica();
        let index = replica.last_applied().map_or(0, |it| it.index);
        let Some(mut patch) = request.patch.take_if(|patch| patch.index <= index) else {
            return false;
        };
        if !journal.readable() || replica.is_ahead() || patch.position < request.position {
            return false;
        }
        let is_exact =
            !core.leads() && (patch.index, patch.position) == (index, replica.position());
        let is_same_epoch = request.epoch == core.engine.damage_epoch();
        for old in &self.batch {
            let Some(key) = core.engine.cold_key(old.db, &old.key) else {
                continue;
            };
            if is_exact || is_same_epoch && key == *old {
                let is_complete = !patch.unreadable.contains(&key.key);
                let is_repaired = (core.engine).repair_value(&key, &mut patch.engine, is_complete);
                self.repaired += u64::from(is_repaired);
            } else {
                self.is_outrun = true;
            }
        }
        true
    }
}

/// Reports that a client needs a value that cannot be read. Returns whether it should wait for
/// [`Wait::Repair`], instead of getting an error.
pub(crate) fn report_damage(ex: &mut Executor, db: u16, key: &[u8]) -> bool {
    let (damage, name): (_, Name) = (&mut ex.snapshot.damage, (db, key.into()));
    if damage.failed.contains_key(&name) {
        return false;
    }
    // A client that finds the set full reports its key again after the next batch.
    if damage.wanted.len() < BATCH_KEYS {
        damage.wanted.insert(name);
    }
    damage.work.notify_one();
    true
}

/// Uses the requested patch if it is due. Must be called after every entry.
pub(super) fn install_if_due(ex: &mut Executor) {
    if !ex.scripts.is_paused() && ex.snapshot.damage.install_if_due(&mut ex.core) {
        ex.notify_changes(None);
        ex.blocked.signal_exchanged(&mut ex.core, &[None]);
    }
}

/// Accepts the requested patch, if given. Returns `None` while that waits for entries, and then
/// whether it came too late for some key.
pub(super) fn advance(ex: &mut Executor, patch: Option<Patch>) -> Option<bool> {
    if let (Some(request), Some(patch)) = (&mut ex.snapshot.damage.request, patch) {
        request.patch = Some(patch);
    }
    install_if_due(ex);
    blocking::serve_ready(ex);
    let damage = &ex.snapshot.damage;
    let waits = damage.request.as_ref().is_some_and(|it| it.patch.is_some());
    (!waits).then_some(damage.is_outrun)
}
