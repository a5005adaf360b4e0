//! Slots that come to a node without a log (`durability async`), as in Valkey.
//!
//! Clients do not see the keys of a slot before it is this shard's. Replicas and the append-only file learn
//! from notices in the stream ([`ImportNotice`]) between which effects a slot is hidden, RDB files have a
//! record of it. So whoever takes this node's place knows which keys nobody has acknowledged, and deletes
//! them.

use super::exec::ExecEvent;
use crate::connection::ConnId;
use crate::executor::Executor;
use holdfast_ids::{JobId, NodeId, ShardRole, SlotRanges};
use holdfast_slot_migration::{ImportNotice, SlotError};
use std::collections::BTreeMap;

/// Keys that one step deletes at most.
const DROPPED_AT_ONCE: usize = 500;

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

impl Executor {
    /// Whether this node, as a primary without a log, may give slots away and take some.
    pub(super) fn moves_plainly(&self) -> bool {
        self.core.shard.routing.is_some()
            && !self.core.settings.quorum
            && self.core.shard.leadership.stands_alone()
    }

    /// Whether writes wait since their slots are about to be another node's, and no log decides that.
    pub(crate) fn pauses_plainly(&self) -> bool {
        self.moves_plainly() && self.is_paused_for_jobs()
    }

    /// Whether slots may be given to another node now. Not while a replica is about to lead with the same slots: it may
    /// not hear of their new owner in time.
    pub fn may_grant_slots(&self) -> bool {
        self.moves_plainly() && !self.following.makes_way() && !self.is_stopping()
    }

    /// Whether slots may change their owner at any moment, away from this node or to it. A replica
    /// that takes over just then would claim the former, and delete the keys of the latter.
    pub(crate) fn awaits_claim(&self) -> bool {
        self.pauses_plainly() || self.moves_plainly() && self.migrate.plain.has_complete()
    }

    /// Imports under way, as somebody would be told of them.
    pub fn known_imports(&self) -> Vec<ImportNotice> {
        let known = self.migrate.plain.iter();
        known
            .map(|(job, slots)| ImportNotice::Begun {
                job,
                source: None,
                slots: slots.clone(),
            })
            .collect()
    }

    /// A connection is a job's link from now on, and the slots are hidden.
    ///
    /// # Errors
    /// A text for the source: this node is no primary any more, or soon will be none, or has keys of the slots.
    /// Those may be the only copies, and would go with the job if it fails.
    pub fn begin_plain_import(
        &mut self,
        conn: ConnId,
        job: JobId,
        source: NodeId,
        slots: &SlotRanges,
    ) -> Result<(), String> {
        self.flush_effects();
        if self.following.makes_way() {
            // Whoever takes over was told where the stream ends.
            return Err("A failover is under way".into());
        }
        if let Some(slot) = slots
            .iter()
            .find(|slot| self.core.engine.slot_count(*slot) > 0)
        {
            return Err(SlotError::HasKeys(slot).to_string());
        }
        if !self.begin_import(conn, job, slots) {
            return Err("Slot migration can only be used on primary nodes.".into());
        }
        self.break_watches_in(|slot| slots.contains(slot));
        self.hide_import(job, slots.clone());
        self.tell_stream(&ImportNotice::Begun {
            job,
            source: Some(source),
            slots: slots.clone(),
        });
        Ok(())
    }

    /// The slots of a job are this node's. Before the routing table that says so.
    pub fn adopt_plain_import(&mut self, job: JobId) {
        self.flush_effects();
        if self.migrate.plain.0.remove(&job).is_some() {
            self.show_hidden();
            self.tell_stream(&ImportNotice::Ended {
                job,
                well: true,
                message: String::new(),
            });
        }
    }

    /// Deletes some keys of a job that has failed, for this reason. No more of its data is executed.
    pub fn drop_plain_import(&mut self, job: JobId, message: &str) -> Dropping {
        self.end_import_data(job);
        if !self.migrate.plain.0.contains_key(&job) && !self.is_loading() {
            // It was refused here, or is over. No primary will say what becomes of it.
            return Dropping::Done;
        }
        if self.core.shard.leadership.role() == ShardRole::Replica {
            return Dropping::NotOurs;
        }
        if self.is_loading() || self.following.makes_way() {
            return Dropping::Later;
        }
        let routing = self.core.shard.routing.clone();
        let is_ours = |slot: u16| {
            let routing = routing.as_deref();
            routing.is_some_and(|it| it.owner(slot).is_some_and(|owner| owner.node == it.me))
        };
        let Some(import) = self.migrate.plain.0.get_mut(&job) else {
            return Dropping::Done;
        };
        let has_keys = |slot: &u16| self.core.engine.slot_count(*slot) > 0 && !is_ours(*slot);
        // Nobody will claim them: databases may be emptied again.
        import.is_complete = false;
        let from = import.emptied;
        let next = import
            .slots
            .iter()
            .find(|slot| *slot >= from && has_keys(slot));
        if let Some(slot) = next {
            import.emptied = slot;
            self.drop_some_keys(slot);
            return Dropping::More;
        }
        self.migrate.plain.0.remove(&job);
        self.show_hidden();
        self.tell_stream(&ImportNotice::Ended {
            job,
            well: false,
            message: message.to_owned(),
        });
        Dropping::Done
    }

    fn drop_some_keys(&mut self, slot: u16) {
        // A primary may have had more of them than are configured here.
        for db in (0..=u16::MAX).take(self.core.engine.databases_len()) {
            let keys = self.core.engine.all_slot_keys(db, slot, DROPPED_AT_ONCE);
            if keys.is_empty() {
                continue;
            }
            let mut argv: Vec<&[u8]> = vec![b"UNLINK"];
            argv.extend(keys.iter().map(|key| &key[..]));
            self.core.execute_quietly(db, &argv);
            break;
        }
        self.note_background_writes();
        self.flush_effects();
    }

    /// This node has a primary from now on. What it was sending or taking in ends; slots that come in stay hidden
    /// until the primary says what has become of them.
    ///
    /// A `MIGRATE` under way deletes nothing any more. Others may write to the key now, and this
    /// node may lead again before the other side answers.
    pub(crate) fn leave_plain_jobs(&mut self) {
        if self.migrates() || self.core.shard.served.is_paused() {
            self.drop_migrations();
        }
    }

    /// A `CLUSTER SYNCSLOTS` of this node's primary, or of a file.
    pub(crate) fn on_import_notice(&mut self, argv: &[&[u8]]) {
        // Where a log decides, it also says which slots are hidden.
        if !self.core.settings.cluster_enabled || self.core.settings.quorum {
            return;
        }
        let Some(notice) = argv.get(2..).and_then(ImportNotice::parse) else {
            return;
        };
        match &notice {
            ImportNotice::Begun { job, slots, .. } => self.hide_import(*job, slots.clone()),
            ImportNotice::Ended { job, .. } => {
                self.migrate.plain.0.remove(job);
                self.show_hidden();
            }
        }
        self.migrate.tell(ExecEvent::Notice(notice));
    }

    /// A file says that slots were coming in when it was written.
    pub(crate) fn on_import_in_file(&mut self, job: &[u8], ranges: &[(u16, u16)]) {
        let (Some(job), Ok(slots)) = (JobId::parse(job), SlotRanges::new(ranges)) else {
            return;
        };
        if !self.core.settings.cluster_enabled || self.core.settings.quorum {
            return;
        }
        self.hide_import(job, slots.clone());
        let source = None;
        let notice = ImportNotice::Begun { job, source, slots };
        self.migrate.tell(ExecEvent::Notice(notice));
    }

    /// The data are about to be replaced by the primary's.
    pub(crate) fn forget_imports(&mut self) {
        if !self.migrate.plain.0.is_empty() {
            self.migrate.plain.0.clear();
            self.show_hidden();
        }
        self.migrate.tell(ExecEvent::Resynced);
    }

    /// The keys are in another engine from now on.
    pub(crate) fn hide_imports_again(&mut self) {
        if !self.migrate.plain.0.is_empty() {
            self.show_hidden();
        }
    }

    fn hide_import(&mut self, job: JobId, slots: SlotRanges) {
        let import = Import {
            slots,
            emptied: 0,
            is_complete: false,
        };
        self.migrate.plain.0.insert(job, import);
        self.show_hidden();
    }

    fn show_hidden(&mut self) {
        let slots = self
            .migrate
            .plain
            .iter()
            .flat_map(|(_, slots)| slots.iter());
        self.core.engine.set_hidden_slots(slots.collect());
    }

    fn tell_stream(&mut self, notice: &ImportNotice) {
        let words = notice.words();
        let argv: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        self.append_to_stream(&argv);
    }
}
