//! The replicated slot state of one shard.
//!
//! # When a job can be forgotten
//!
//! The source must remember outcomes: the target's query "was job J handed off?" must always get
//! the same answer. Three properties keep this state small.
//!
//! 1. *Unknown means aborted.* A job is in the source's log (`Export`) before the target is
//!    contacted, and `HandOff` requires a live export. Once `Abort` has removed the export, no
//!    handoff of that job can be committed, so "unknown" and "aborted" are the same answer. The
//!    source generates job IDs and never reuses them, so the job cannot be revived.
//! 2. *A handoff is kept until the target has adopted.* After adoption the target no longer
//!    queries, and it ignores the answer to a late duplicate query because it has no such open job.
//!    The source forgets the job when the target confirms (`Forget`), or when one of its slots
//!    returns with an epoch descended from the old one, which proves that the slot passed through
//!    the target. Any other epoch proves nothing: an operator reassigned the slot while the target
//!    was unreachable. The job is then kept without that slot, since the target may return and
//!    query it.
//! 3. *All retained entries have disjoint slots.* Live exports cover owned slots. A slot is handed
//!    off only while owned, and is removed from the earlier handoff when it is owned again.
//!    Stagings, claims and quarantine entries exclude each other. Each map below therefore has at
//!    most 16384 entries for the lifetime of the cluster. The exception is handoffs with no slots
//!    left: each requires an operator's action, and is removed when its target returns.

use std::collections::BTreeMap;

use holdfast_ids::{JobId, NodeId, ShardId, SlotEpoch, SlotRanges, SlotSet};

use crate::{Claimed, SlotEpochs, SlotRecord};

/// An undecided job for which this shard is the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    pub slots: SlotRanges,
    /// The shard that will own the slots.
    pub target: ShardId,
    /// The target node with which the job was started.
    pub target_node: NodeId,
}

/// A job that this shard has handed off and whose adoption is not confirmed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandedOff {
    /// Slots that the target owns.
    pub slots: SlotRanges,
    /// The shard that now owns the slots.
    pub target: ShardId,
    /// The target node with which the job was started; contacted first.
    pub target_node: NodeId,
    /// The slots' epochs at the time of the handoff.
    pub epochs: SlotEpochs,
}

/// An atomic migration into this shard that has not finished. Its keys are stored here as they
/// arrive, but stay hidden from clients until the shard owns the slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Staging {
    /// The slots being imported; hidden from clients here.
    pub slots: SlotRanges,
    /// The source shard, which decides the outcome.
    pub source: ShardId,
    /// The node that opened the link.
    pub source_node: NodeId,
    /// `Some(stream length)` once all of the data is in this shard's log. From then on the source
    /// may hand the slots over at any time, so this shard must not abort the job without the
    /// source's answer. A rebuild of the shard also sets this: see [`Staging::was_rebuilt`].
    pub staged: Option<u64>,
    /// The slots' epochs at the source.
    pub epochs: SlotEpochs,
}

/// A handoff that this shard has requested in a legacy (key-by-key) migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub slots: SlotRanges,
    /// The source shard, which decides the outcome.
    pub source: ShardId,
    /// The slots' epochs at the source.
    pub epochs: SlotEpochs,
}

/// A quarantine entry: slots that this shard owned until it learned that they were reassigned.
/// Their keys are kept but hidden.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Aside {
    pub slots: SlotRanges,
    /// The shard to which the slots were reassigned.
    pub owner: ShardId,
}

/// The outcome of a job, as known by its source shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum JobOutcome {
    /// The job has started, but is neither handed off nor aborted. This is never sent to a target,
    /// because it could still change. The source commits [`SlotRecord::Abort`] first and then
    /// checks again.
    Undecided,
    HandedOff,
    /// Aborted or unknown; the two are equivalent.
    Aborted,
}

/// The consequence of an applied record for this node's data and routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// This shard now owns the slots.
    Assigned(SlotRanges),
    /// The slots are now unassigned.
    Unassigned(SlotRanges),
    /// A job may connect to its target now.
    Exported(JobId),
    /// Reply `-MOVED` for the slots from now on, and drop their keys.
    HandedOff(JobId, HandedOff),
    /// An export was aborted; writes to its slots resume.
    ExportAborted(JobId, Export),
    /// An import has begun. Hide its slots from clients, because the keys that follow in the log
    /// must not be served yet.
    StagingBegun(JobId, Staging),
    /// All data of an import is in the log. Only the source can now decide whether the migration
    /// succeeds.
    Staged(JobId),
    /// This shard now owns the slots: make their keys visible and notify the bus.
    Adopted(JobId, SlotRanges),
    /// Drop the keys of the slots and stop hiding them.
    StagingDropped(JobId, Staging),
    /// This shard has logged its request for the slots of a key-by-key migration. The outcome is
    /// unknown until the source answers.
    Claimed(JobId),
    /// The claim was aborted; its keys are kept.
    ClaimDropped(JobId, Claim),
    /// Another shard owns the slots: hide their keys.
    PutAside(JobId, Aside),
    /// Drop the keys of the slots and stop hiding them.
    AsideDropped(JobId, Aside),
    /// The target has confirmed a handoff, so the slots can be advertised as belonging to it.
    Forgotten(JobId, HandedOff),
    /// The shard was rebuilt from a possibly truncated log, so the outcome of every import in
    /// progress is now unknown.
    Rebuilt,
    /// The migrating or importing state of one slot has changed.
    SlotMarked(u16),
}

/// Why a record is invalid in the current state. Such a record has no effect on any member. The
/// error is a reply to the proposer and does not indicate a corrupt log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SlotError {
    #[error("no slots named")]
    NoSlots,
    /// The shard does not own the slot.
    #[error("slot {0} is not owned by this shard")]
    NotOwned(u16),
    /// The shard owns the slot already.
    #[error("slot {0} is already owned by this shard")]
    AlreadyOwned(u16),
    /// An undecided job is exporting the slot.
    #[error("slot {0} is being migrated away")]
    BeingExported(u16),
    /// The slot is open for a legacy migration (`SETSLOT`), so its keys may be on two shards.
    #[error("slot {0} is being moved manually")]
    Open(u16),
    /// Another migration is already importing the slot.
    #[error(
        "slot {0} is already being imported: see CLUSTER GETSLOTMIGRATIONS and CLUSTER \
         GETHELDSLOTS on the target shard"
    )]
    BeingImported(u16),
    /// Source and target are the same shard.
    #[error("source and target are the same shard")]
    SameShard,
    /// The id belongs to another job of this shard.
    #[error("job {0} exists already")]
    DuplicateJob(JobId),
    /// The job does not exist or has finished.
    #[error("job {0} is unknown or has ended")]
    UnknownJob(JobId),
    /// The job has been handed off: it can no longer be aborted.
    #[error("job {0} has been handed off")]
    AlreadyHandedOff(JobId),
    /// The job's data is incomplete.
    #[error("job {0} is not completely staged")]
    NotStaged(JobId),
    /// The job was already marked as completely staged.
    #[error("job {0} is already completely staged")]
    AlreadyStaged(JobId),
    /// This shard has quarantined keys of the slot.
    #[error(
        "earlier keys of slot {0} are quarantined on this shard: CLUSTER GETHELDSLOTS \
         lists them"
    )]
    PutAside(u16),
    /// The shard has keys in the slot, although it does not own it.
    #[error(
        "the target has keys of slot {0} already, from an unfinished manual migration. \
         Reopen the slot with CLUSTER SETSLOT on both sides, and finish that migration"
    )]
    HasKeys(u16),
    /// The shard has keys in the slot, although it does not own it. Used instead of `HasKeys` on a
    /// Raft-replicated shard, where the message can point to `CLUSTER GETHELDSLOTS`.
    #[error(
        "the target has keys of slot {0} already. CLUSTER GETHELDSLOTS lists them there, \
         and CLUSTER DROPHELDSLOTS deletes them. If they are left from a manual \
         migration, they may be the only copy: reopen the slot with CLUSTER SETSLOT on \
         both sides, and finish that migration"
    )]
    HoldsKeys(u16),
    /// The competing epoch does not outrank this shard's epoch for the slot.
    #[error("no other shard has a newer claim to slot {0}")]
    NotOutranked(u16),
    /// The driver did not propose the record, for this reason.
    #[error("{0}")]
    Refused(&'static str),
}

/// Fails with `error` if a check has found an offending slot.
fn reject(slot: Option<u16>, error: fn(u16) -> SlotError) -> Result<(), SlotError> {
    slot.map(error).map_or(Ok(()), Err)
}

/// Work that a new primary must complete. See [`ShardSlots::unfinished`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unfinished {
    /// Propose `Abort`: the job is undecided, and the primary that drove it is gone.
    AbortExport(JobId),
    /// Notify the target shard until it confirms, then propose `Forget`.
    DeliverHandOff(JobId, HandedOff),
    /// Propose `Abort`: the data is incomplete, so the source cannot have handed off.
    AbortStaging(JobId),
    /// Query the source shard until it answers, then propose `Adopt` or `Abort`.
    ResolveStaging(JobId, Staging),
    /// For a key-by-key migration: query the source shard until it answers, then propose `Adopt` or
    /// `Abort`.
    ResolveClaim(JobId, Claim),
}

/// A shard's slot state, as decided by its log. It is identical on every member at the same log
/// position, and is included in every snapshot ([`ShardSlots::encode`]).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardSlots {
    pub(crate) me: ShardId,
    pub(crate) owned: SlotSet,
    /// The epochs of owned slots. Slots without an entry have the lowest epoch.
    pub(crate) epochs: SlotEpochs,
    pub(crate) exports: BTreeMap<JobId, Export>,
    pub(crate) handed_off: BTreeMap<JobId, HandedOff>,
    pub(crate) stagings: BTreeMap<JobId, Staging>,
    pub(crate) claims: BTreeMap<JobId, Claim>,
    pub(crate) aside: BTreeMap<JobId, Aside>,
    pub(crate) migrating: BTreeMap<u16, NodeId>,
    pub(crate) importing: BTreeMap<u16, NodeId>,
}

impl ShardSlots {
    /// Creates the state of a shard without slots.
    pub fn new(me: ShardId) -> Self {
        Self {
            me,
            ..Self::default()
        }
    }

    /// Returns the shard's ID.
    pub fn shard(&self) -> ShardId {
        self.me
    }

    /// Returns the slots that the shard owns.
    pub fn owned(&self) -> &SlotSet {
        &self.owned
    }

    /// Returns whether the shard owns `slot`.
    pub fn owns(&self, slot: u16) -> bool {
        self.owned.contains(slot)
    }

    /// Returns the epoch under which the shard owns `slot`, or the lowest epoch if it does not own
    /// it.
    pub fn epoch(&self, slot: u16) -> SlotEpoch {
        self.epochs.get(slot).unwrap_or_default()
    }

    /// Returns the owned slots that still have the low epoch from before the shard joined a
    /// cluster. The caller raises them to [`SETTLED`](holdfast_ids::SETTLED), so that a new node
    /// with the same slots cannot take them. Excludes slots that are being migrated away, because
    /// their epoch must not change.
    pub fn unsettled(&self) -> SlotRanges {
        let moving = |slot| self.exports.values().any(|e| e.slots.contains(slot));
        let early = |&slot: &u16| self.epoch(slot).taken < holdfast_ids::SETTLED && !moving(slot);
        self.owned
            .iter()
            .filter(early)
            .collect::<SlotSet>()
            .to_ranges()
    }

    /// Returns the epochs of owned slots, omitting slots with the lowest epoch.
    pub fn epochs(&self) -> &SlotEpochs {
        &self.epochs
    }

    /// Returns the epoch of each of `slots`.
    pub fn epochs_of(&self, slots: &SlotRanges) -> SlotEpochs {
        let mut epochs = SlotEpochs::default();
        for slot in slots.iter() {
            epochs.insert(slot, self.epoch(slot));
        }
        epochs
    }

    /// Returns the quarantine entries: hidden slots that were reassigned to another shard.
    pub fn aside(&self) -> &BTreeMap<JobId, Aside> {
        &self.aside
    }

    /// Returns the undecided jobs for which this shard is the source.
    pub fn exports(&self) -> &BTreeMap<JobId, Export> {
        &self.exports
    }

    /// Returns the jobs that are handed off but not yet confirmed.
    pub fn handed_off(&self) -> &BTreeMap<JobId, HandedOff> {
        &self.handed_off
    }

    /// Returns the jobs for which this shard is the target. Their slots are hidden.
    pub fn stagings(&self) -> &BTreeMap<JobId, Staging> {
        &self.stagings
    }

    /// Returns the claims of legacy migrations.
    pub fn claims(&self) -> &BTreeMap<JobId, Claim> {
        &self.claims
    }

    /// Returns the slots whose keys must be hidden from clients.
    pub fn hidden(&self) -> SlotSet {
        let mut set = SlotSet::default();
        for staging in self.stagings.values() {
            set.insert_all(&staging.slots);
        }
        for aside in self.aside.values() {
            set.insert_all(&aside.slots);
        }
        set
    }

    /// Returns the slots in which this shard should have no keys: all slots except those that it
    /// owns, has quarantined or is importing.
    pub fn foreign(&self) -> SlotSet {
        let mut known = self.hidden();
        for claim in self.claims.values() {
            known.insert_all(&claim.slots);
        }
        let is_foreign = |slot: &u16| {
            !self.owns(*slot) && !known.contains(*slot) && self.importing(*slot).is_none()
        };
        (0..holdfast_ids::SLOTS).filter(is_foreign).collect()
    }

    /// Returns the target node if `slot` is marked by `SETSLOT … MIGRATING`.
    pub fn migrating(&self, slot: u16) -> Option<NodeId> {
        self.migrating.get(&slot).copied()
    }

    /// Returns the source node if `slot` is marked by `SETSLOT … IMPORTING`.
    pub fn importing(&self, slot: u16) -> Option<NodeId> {
        self.importing.get(&slot).copied()
    }

    /// Iterates over the migrating slots in ascending order.
    pub fn all_migrating(&self) -> impl Iterator<Item = (u16, NodeId)> + '_ {
        self.migrating.iter().map(|(&slot, &node)| (slot, node))
    }

    /// Iterates over the importing slots in ascending order.
    pub fn all_importing(&self) -> impl Iterator<Item = (u16, NodeId)> + '_ {
        self.importing.iter().map(|(&slot, &node)| (slot, node))
    }

    /// Returns the outcome of a job for which this shard is the source.
    pub fn outcome(&self, job: JobId) -> JobOutcome {
        if self.handed_off.contains_key(&job) {
            JobOutcome::HandedOff
        } else if self.exports.contains_key(&job) {
            JobOutcome::Undecided
        } else {
            JobOutcome::Aborted
        }
    }

    /// Returns whether this shard, as the target, has finished a job that the source reports as
    /// handed off. That is the case if it no longer knows the job. The source hands off only after
    /// the target has all data, and from then on the target never aborts on its own, so it must
    /// have taken ownership.
    pub fn has_settled(&self, job: JobId) -> bool {
        !self.stagings.contains_key(&job) && !self.claims.contains_key(&job)
    }

    /// Returns the work that a new primary must complete, once it has applied all entries from
    /// earlier terms.
    pub fn unfinished(&self) -> Vec<Unfinished> {
        let mut out = Vec::new();
        out.extend(self.exports.keys().map(|&j| Unfinished::AbortExport(j)));
        out.extend(
            self.handed_off
                .iter()
                .map(|(&j, h)| Unfinished::DeliverHandOff(j, h.clone())),
        );
        for (&job, staging) in &self.stagings {
            out.push(match staging.staged {
                None => Unfinished::AbortStaging(job),
                Some(_) => Unfinished::ResolveStaging(job, staging.clone()),
            });
        }
        out.extend(
            self.claims
                .iter()
                .map(|(&j, c)| Unfinished::ResolveClaim(j, c.clone())),
        );
        out
    }

    fn check_new_job(&self, job: JobId) -> Result<(), SlotError> {
        let known = self.exports.contains_key(&job)
            || self.handed_off.contains_key(&job)
            || self.stagings.contains_key(&job)
            || self.claims.contains_key(&job)
            || self.aside.contains_key(&job);
        if known {
            Err(SlotError::DuplicateJob(job))
        } else {
            Ok(())
        }
    }

    fn check_owned(&self, slots: &SlotRanges) -> Result<(), SlotError> {
        if slots.is_empty() {
            return Err(SlotError::NoSlots);
        }
        reject(self.owned.first_missing(slots), SlotError::NotOwned)
    }

    fn check_not_exported(&self, slots: &SlotRanges) -> Result<(), SlotError> {
        let mut exports = self.exports.values();
        let slot = exports.find_map(|e| e.slots.first_common(slots));
        reject(slot, SlotError::BeingExported)
    }

    fn check_importable(&self, slots: &SlotRanges) -> Result<(), SlotError> {
        if slots.is_empty() {
            return Err(SlotError::NoSlots);
        }
        if let Some(slot) = self.owned.first_in(slots) {
            return Err(SlotError::AlreadyOwned(slot));
        }
        let mut aside = self.aside.values();
        if let Some(slot) = aside.find_map(|a| a.slots.first_common(slots)) {
            return Err(SlotError::PutAside(slot));
        }
        let stagings = self.stagings.values().map(|s| &s.slots);
        let mut all = stagings.chain(self.claims.values().map(|c| &c.slots));
        let slot = all.find_map(|s| s.first_common(slots));
        reject(slot, SlotError::BeingImported)
    }

    /// Checks whether [`ShardSlots::apply`] would accept the record now, so that a command can fail
    /// early. Only the result at the record's position in the log is authoritative.
    // Long because it has one independent arm per kind of record.
    pub fn check(&self, record: &SlotRecord) -> Result<(), SlotError> {
        // This is deliberately one long match, so that it reads as a table of each record's
        // preconditions.
        match record {
            SlotRecord::Assign { slots, taken } => {
                let raises = |slot| self.owns(slot) && self.epoch(slot).taken < *taken;
                if !slots.is_empty() && slots.iter().all(raises) {
                    // The record only raises the epochs of owned slots. Reject it during a
                    // migration of those slots, because the target has already been sent their
                    // current epochs.
                    return self.check_not_exported(slots);
                }
                self.check_importable(slots)
            }
            SlotRecord::Unassign { slots } => {
                self.check_owned(slots)?;
                self.check_not_exported(slots)
            }
            SlotRecord::Export {
                job,
                slots,
                target,
                target_node,
            } => {
                self.check_new_job(*job)?;
                if *target == self.me {
                    return Err(SlotError::SameShard);
                }
                self.check_owned(slots)?;
                self.check_not_exported(slots)?;
                // Reject a slot that a legacy migration is moving to a different node, which may
                // already have some of its keys. Slots without epochs are exempt: earlier releases
                // accepted such records, and their logs must replay to the same state.
                let open = |slot: &u16| {
                    let elsewhere = self.migrating(*slot).is_some_and(|to| to != *target_node);
                    elsewhere && self.epoch(*slot) != SlotEpoch::default()
                };
                reject(slots.iter().find(open), SlotError::Open)
            }
            SlotRecord::HandOff { job } => {
                if self.handed_off.contains_key(job) {
                    Err(SlotError::AlreadyHandedOff(*job))
                } else if self.exports.contains_key(job) {
                    Ok(())
                } else {
                    Err(SlotError::UnknownJob(*job))
                }
            }
            SlotRecord::Stage {
                job,
                slots,
                source,
                epochs,
                ..
            } => {
                self.check_new_job(*job)?;
                if *source == self.me {
                    return Err(SlotError::SameShard);
                }
                self.check_importable(slots)?;
                // Reject a slot that a legacy migration is importing. Some of its keys may already
                // be here, but a staging must start empty. Records without epochs are exempt,
                // because earlier releases accepted them.
                let open = |slot: &u16| self.importing(*slot).is_some() && !epochs.is_empty();
                reject(slots.iter().find(open), SlotError::Open)
            }
            SlotRecord::Claim {
                job, slots, source, ..
            } => {
                self.check_new_job(*job)?;
                if *source == self.me {
                    return Err(SlotError::SameShard);
                }
                self.check_importable(slots)
            }
            SlotRecord::Staged { job, .. } => match self.stagings.get(job) {
                None => Err(SlotError::UnknownJob(*job)),
                Some(staging) if staging.staged.is_some() => Err(SlotError::AlreadyStaged(*job)),
                Some(_) => Ok(()),
            },
            SlotRecord::Adopt { job } => match self.stagings.get(job) {
                Some(staging) if staging.staged.is_none() => Err(SlotError::NotStaged(*job)),
                Some(_) => Ok(()),
                None if self.claims.contains_key(job) => Ok(()),
                None => Err(SlotError::UnknownJob(*job)),
            },
            SlotRecord::Abort { job } => {
                if self.handed_off.contains_key(job) {
                    Err(SlotError::AlreadyHandedOff(*job))
                } else if self.check_new_job(*job).is_err() {
                    Ok(())
                } else {
                    Err(SlotError::UnknownJob(*job))
                }
            }
            SlotRecord::Forget { job } => {
                if self.handed_off.contains_key(job) {
                    Ok(())
                } else {
                    Err(SlotError::UnknownJob(*job))
                }
            }
            SlotRecord::PutAside {
                job,
                slots,
                owner,
                epochs,
            } => {
                self.check_new_job(*job)?;
                self.check_owned(slots)?;
                self.check_not_exported(slots)?;
                let outranked = |slot: &u16| {
                    let (slot, owner) = (*slot, *owner);
                    let claimed = |epoch| Claimed { slot, epoch, owner };
                    let theirs = epochs.get(slot).map(claimed);
                    theirs.is_some_and(|claimed| self.is_outranked_by(&claimed))
                };
                let slot = slots.iter().find(|slot| !outranked(slot));
                reject(slot, SlotError::NotOutranked)
            }
            SlotRecord::Take { job, .. } => match self.stagings.get(job) {
                Some(staging) if staging.staged.is_none() => Err(SlotError::NotStaged(*job)),
                Some(_) => Ok(()),
                None if self.claims.contains_key(job) || self.aside.contains_key(job) => Ok(()),
                None => Err(SlotError::UnknownJob(*job)),
            },
            SlotRecord::Rebuilt => Ok(()),
            SlotRecord::SetMigrating { slot, .. } => {
                let slots = checked_single(*slot)?;
                self.check_owned(&slots)?;
                self.check_not_exported(&slots)
            }
            SlotRecord::SetImporting { slot, .. } => self.check_importable(&checked_single(*slot)?),
            SlotRecord::SetStable { slot } => checked_single(*slot).map(|_| ()),
        }
    }

    /// Applies one committed record. Deterministic; an error leaves the state unchanged.
    // Long because it has one independent arm per kind of record.
    pub fn apply(&mut self, record: &SlotRecord) -> Result<Applied, SlotError> {
        // This is deliberately one long match, so that it reads as a table of each record's effect,
        // parallel to the one in `check`.
        self.check(record)?;
        let applied = match record {
            SlotRecord::Assign { slots, taken } => {
                let epoch = SlotEpoch::assigned(*taken, self.me);
                self.gain(slots, |_| epoch);
                Applied::Assigned(slots.clone())
            }
            SlotRecord::Unassign { slots } => {
                self.lose(slots);
                Applied::Unassigned(slots.clone())
            }
            SlotRecord::Export {
                job,
                slots,
                target,
                target_node,
            } => {
                let export = Export {
                    slots: slots.clone(),
                    target: *target,
                    target_node: *target_node,
                };
                self.exports.insert(*job, export);
                Applied::Exported(*job)
            }
            SlotRecord::HandOff { job } => {
                let Some(export) = self.exports.remove(job) else {
                    return Err(SlotError::UnknownJob(*job));
                };
                let mut epochs = SlotEpochs::default();
                for slot in export.slots.iter() {
                    if let Some(epoch) = self.epochs.get(slot) {
                        epochs.insert(slot, epoch);
                    }
                }
                self.lose(&export.slots);
                let handed_off = HandedOff {
                    epochs,
                    slots: export.slots,
                    target: export.target,
                    target_node: export.target_node,
                };
                self.handed_off.insert(*job, handed_off.clone());
                Applied::HandedOff(*job, handed_off)
            }
            SlotRecord::Stage {
                job,
                slots,
                source,
                source_node,
                epochs,
            } => {
                let staging = Staging {
                    slots: slots.clone(),
                    source: *source,
                    source_node: *source_node,
                    staged: None,
                    epochs: epochs.clone(),
                };
                self.stagings.insert(*job, staging.clone());
                Applied::StagingBegun(*job, staging)
            }
            SlotRecord::Staged { job, position } => {
                if let Some(staging) = self.stagings.get_mut(job) {
                    staging.staged = Some(*position);
                }
                Applied::Staged(*job)
            }
            SlotRecord::Claim {
                job,
                slots,
                source,
                epochs,
            } => {
                let claim = Claim {
                    slots: slots.clone(),
                    source: *source,
                    epochs: epochs.clone(),
                };
                self.claims.insert(*job, claim);
                Applied::Claimed(*job)
            }
            SlotRecord::Adopt { job } => {
                let staged = self.stagings.remove(job).map(|s| (s.slots, s.epochs));
                let job_was = staged.or_else(|| Some(self.claims.remove(job)?.into_parts()));
                let (slots, epochs) = job_was.ok_or(SlotError::UnknownJob(*job))?;
                self.gain(&slots, |slot| {
                    epochs.get(slot).map(SlotEpoch::moved).unwrap_or_default()
                });
                Applied::Adopted(*job, slots)
            }
            SlotRecord::PutAside {
                job, slots, owner, ..
            } => {
                self.lose(slots);
                let aside = Aside {
                    slots: slots.clone(),
                    owner: *owner,
                };
                self.aside.insert(*job, aside.clone());
                Applied::PutAside(*job, aside)
            }
            SlotRecord::Take { job, taken } => {
                let slots = (self.stagings.remove(job).map(|s| s.slots))
                    .or_else(|| self.claims.remove(job).map(|c| c.slots))
                    .or_else(|| self.aside.remove(job).map(|a| a.slots))
                    .ok_or(SlotError::UnknownJob(*job))?;
                let epoch = SlotEpoch::assigned(*taken, self.me);
                self.gain(&slots, |_| epoch);
                Applied::Adopted(*job, slots)
            }
            SlotRecord::Abort { job } => {
                if let Some(export) = self.exports.remove(job) {
                    Applied::ExportAborted(*job, export)
                } else if let Some(staging) = self.stagings.remove(job) {
                    Applied::StagingDropped(*job, staging)
                } else if let Some(claim) = self.claims.remove(job) {
                    Applied::ClaimDropped(*job, claim)
                } else if let Some(aside) = self.aside.remove(job) {
                    Applied::AsideDropped(*job, aside)
                } else {
                    return Err(SlotError::UnknownJob(*job));
                }
            }
            SlotRecord::Forget { job } => {
                let handed_off = self.handed_off.remove(job);
                Applied::Forgotten(*job, handed_off.ok_or(SlotError::UnknownJob(*job))?)
            }
            SlotRecord::Rebuilt => {
                self.mark_rebuilt();
                Applied::Rebuilt
            }
            SlotRecord::SetMigrating { slot, node } => {
                self.migrating.insert(*slot, *node);
                Applied::SlotMarked(*slot)
            }
            SlotRecord::SetImporting { slot, node } => {
                self.importing.insert(*slot, *node);
                Applied::SlotMarked(*slot)
            }
            SlotRecord::SetStable { slot } => {
                self.migrating.remove(slot);
                self.importing.remove(slot);
                Applied::SlotMarked(*slot)
            }
        };
        self.assert_invariants(record);
        Ok(applied)
    }

    fn gain(&mut self, slots: &SlotRanges, epoch: impl Fn(u16) -> SlotEpoch) {
        self.owned.insert_all(slots);
        for slot in slots.iter() {
            match epoch(slot) {
                epoch if epoch == SlotEpoch::default() => self.epochs.remove(slot),
                epoch => self.epochs.insert(slot, epoch),
            }
        }
        // Update unconfirmed handoffs whose slots this shard now owns again. If a slot returns with
        // an epoch from the same operator assignment, it came back by migration. The target must
        // then have taken ownership, so the handoff can be forgotten. Otherwise an operator
        // reassigned the slot, and the target may still ask about the job, so keep the job without
        // that slot.
        let now = &self.epochs;
        self.handed_off.retain(|_, job| {
            let of = |epochs: &SlotEpochs, slot| epochs.get(slot).unwrap_or_default();
            let is_back = |slot| slots.contains(slot);
            let was_adopted = (job.slots.iter().filter(|&slot| is_back(slot)))
                .any(|slot| of(now, slot).has_same_assignment(of(&job.epochs, slot)));
            if job.slots.first_common(slots).is_some() {
                job.slots = job.slots.without(slots);
            }
            !was_adopted
        });
        self.importing.retain(|&slot, _| !slots.contains(slot));
    }

    fn lose(&mut self, slots: &SlotRanges) {
        self.owned.remove_all(slots);
        for slot in slots.iter() {
            self.epochs.remove(slot);
        }
        self.migrating.retain(|&slot, _| !slots.contains(slot));
    }

    /// Asserts the invariants for this record's job. The checks are cheap and also run in release
    /// builds.
    fn assert_invariants(&self, record: &SlotRecord) {
        let Some(job) = record.job() else { return };
        if let Some(export) = self.exports.get(&job) {
            let missing = self.owned.first_missing(&export.slots);
            assert_eq!(missing, None, "job {job} exports a slot that is not owned");
        }
        if let Some(handed_off) = self.handed_off.get(&job) {
            let kept = self.owned.first_in(&handed_off.slots);
            assert_eq!(
                kept, None,
                "job {job} handed off a slot that is still owned"
            );
        }
        if let Some(staging) = self.stagings.get(&job) {
            let owned = self.owned.first_in(&staging.slots);
            assert_eq!(owned, None, "job {job} stages a slot that is already owned");
        }
    }
}

impl Claim {
    fn into_parts(self) -> (SlotRanges, SlotEpochs) {
        (self.slots, self.epochs)
    }
}

fn checked_single(slot: u16) -> Result<SlotRanges, SlotError> {
    SlotRanges::new(&[(slot, slot)]).map_err(|_| SlotError::NotOwned(slot))
}
