//! Slots that come to a node without a log (`durability async`), as in Valkey.
//!
//! Clients do not see the keys of a slot before it is this shard's. Replicas and the append-only file learn
//! from notices in the stream ([`ImportNotice`]) between which effects a slot is hidden, RDB files have a
//! record of it. So whoever takes this node's place knows which keys nobody has acknowledged, and deletes
//! them.

use super::exec::{ExecEvent, ExecMigrations};
use crate::core::Core;
use holdfast_config::NodeMode;
use holdfast_ids::{JobId, SlotRanges};
use holdfast_slot_migration::ImportNotice;
use std::collections::BTreeMap;

/// Slots that come in: here, or at this node's primary.
#[derive(Debug, Default)]
pub(crate) struct PlainImports(BTreeMap<JobId, Import>);

#[derive(Debug)]
struct Import {
    slots: SlotRanges,
    /// The slots before this one have been emptied.
    emptied: u16,
    /// All data have come here. The source may give the slots away at any moment, and has no other copy then.
    is_complete: bool,
}

impl PlainImports {
    /// The jobs and their slots.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (JobId, &SlotRanges)> {
        self.0.iter().map(|(job, it)| (*job, &it.slots))
    }

    /// The last of a job's data has come.
    pub(super) fn complete(&mut self, job: JobId) {
        if let Some(import) = self.0.get_mut(&job) {
            import.is_complete = true;
        }
    }

    /// Whether keys are here that may be the only copies soon.
    pub(super) fn has_complete(&self) -> bool {
        self.0.values().any(|import| import.is_complete)
    }

    /// Whether a job brings the slot in.
    pub(crate) fn contains(&self, slot: u16) -> bool {
        self.0.values().any(|import| import.slots.contains(slot))
    }

    pub(crate) fn has(&self, job: JobId) -> bool {
        self.0.contains_key(&job)
    }
}

/// How far the keys of a job are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dropping {
    More,
    /// Nothing may be written just now.
    Later,
    /// All are gone, and the replicas know it.
    Done,
    /// This node has a primary, which says what becomes of them.
    NotOurs,
}

impl ExecMigrations {
    /// Whether writes wait since their slots are about to be another node's, and no log decides that.
    pub(crate) fn pauses_plainly(&self, core: &Core) -> bool {
        moves_plainly(core) && self.is_paused_for_jobs()
    }

    /// Whether slots may change their owner at any moment, away from this node or to it. A replica
    /// that takes over just then would claim the former, and delete the keys of the latter.
    pub(crate) fn awaits_claim(&self, core: &Core) -> bool {
        self.pauses_plainly(core) || moves_plainly(core) && self.plain.has_complete()
    }

    /// Imports under way, as somebody would be told of them.
    pub(crate) fn known_imports(&self) -> Vec<ImportNotice> {
        let known = self.plain.iter();
        known
            .map(|(job, slots)| ImportNotice::Begun {
                job,
                source: None,
                slots: slots.clone(),
            })
            .collect()
    }

    /// Hides the slots of a job no longer. Returns whether they were hidden.
    pub(crate) fn show_import(&mut self, core: &mut Core, job: JobId) -> bool {
        let was_hidden = self.plain.0.remove(&job).is_some();
        if was_hidden {
            self.show_hidden(core);
        }
        was_hidden
    }

    /// The next slot of a failed job that has keys to be deleted.
    pub(crate) fn next_to_drop(&mut self, core: &Core, job: JobId) -> Option<u16> {
        let routing = core.shard.routing.clone();
        let is_ours = |slot: u16| {
            let routing = routing.as_deref();
            routing.is_some_and(|it| it.owner(slot).is_some_and(|owner| owner.node == it.me))
        };
        let import = self.plain.0.get_mut(&job)?;
        let has_keys = |slot: &u16| core.engine.slot_count(*slot) > 0 && !is_ours(*slot);
        // Nobody will claim them: databases may be emptied again.
        import.is_complete = false;
        let from = import.emptied;
        let next = import
            .slots
            .iter()
            .find(|slot| *slot >= from && has_keys(slot));
        import.emptied = next?;
        next
    }

    /// A `CLUSTER SYNCSLOTS` of this node's primary, or of a file.
    pub(crate) fn on_import_notice(&mut self, core: &mut Core, argv: &[&[u8]]) {
        // Where a log decides, it also says which slots are hidden.
        if core.settings.mode != NodeMode::Cluster {
            return;
        }
        let Some(notice) = argv.get(2..).and_then(ImportNotice::parse) else {
            return;
        };
        match &notice {
            ImportNotice::Begun { job, slots, .. } => self.hide_import(core, *job, slots.clone()),
            ImportNotice::Ended { job, .. } => {
                self.plain.0.remove(job);
                self.show_hidden(core);
            }
        }
        self.tell(ExecEvent::Notice(notice));
    }

    /// A file says that slots were coming in when it was written.
    pub(crate) fn on_import_in_file(&mut self, core: &mut Core, job: &[u8], ranges: &[(u16, u16)]) {
        let (Some(job), Ok(slots)) = (JobId::parse(job), SlotRanges::new(ranges)) else {
            return;
        };
        if core.settings.mode != NodeMode::Cluster {
            return;
        }
        self.hide_import(core, job, slots.clone());
        let source = None;
        let notice = ImportNotice::Begun { job, source, slots };
        self.tell(ExecEvent::Notice(notice));
    }

    /// The data are about to be replaced by the primary's.
    pub(crate) fn forget_imports(&mut self, core: &mut Core) {
        if !self.plain.0.is_empty() {
            self.plain.0.clear();
            self.show_hidden(core);
        }
        self.tell(ExecEvent::Resynced);
    }

    /// The keys are in another engine from now on.
    pub(crate) fn hide_imports_again(&self, core: &mut Core) {
        if !self.plain.0.is_empty() {
            self.show_hidden(core);
        }
    }

    pub(crate) fn hide_import(&mut self, core: &mut Core, job: JobId, slots: SlotRanges) {
        let import = Import {
            slots,
            emptied: 0,
            is_complete: false,
        };
        self.plain.0.insert(job, import);
        self.show_hidden(core);
    }

    fn show_hidden(&self, core: &mut Core) {
        let slots = self.plain.iter().flat_map(|(_, slots)| slots.iter());
        core.engine.set_hidden_slots(slots.collect());
    }
}

/// Whether this node, as a primary without a log, may give slots away and take some.
pub(crate) fn moves_plainly(core: &Core) -> bool {
    core.shard.routing.is_some()
        && !core.settings.mode.is_durable()
        && core.shard.leadership.stands_alone()
}
