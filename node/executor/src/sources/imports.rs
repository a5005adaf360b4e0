//! Starts and ends incoming slot migrations. `path/imports.rs` executes their data.

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::migrate::plain::{Dropping, moves_plainly};
use holdfast_ids::{JobId, NodeId, ShardRole, SlotRanges};
use holdfast_slot_migration::{ImportNotice, SlotError};

/// Keys that one step deletes at most.
const DROPPED_AT_ONCE: usize = 500;

impl Executor {
    /// A connection is a job's link from now on: what it sends is data. Not if this node has lost its leadership meanwhile, which
    /// the control thread may not know yet.
    pub fn begin_import(&mut self, conn: ConnId, job: JobId, slots: &SlotRanges) -> bool {
        if !self.migrate.begin_import(&mut self.core, conn, job, slots) {
            return false;
        }
        self.encode_effects();
        true
    }

    /// Closes a job's link, once what was said has left.
    pub fn close_import(&mut self, job: JobId) {
        if self.migrate.close_import(&mut self.core, job) {
            self.encode_effects();
        }
    }

    /// Whether slots may be given to another node now. Not while a replica is about to lead with the same slots: it may
    /// not hear of their new owner in time.
    pub fn may_grant_slots(&self) -> bool {
        moves_plainly(&self.core) && !self.following.makes_way() && !self.is_stopping()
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
        self.migrate.hide_import(&mut self.core, job, slots.clone());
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
        if self.migrate.show_import(&mut self.core, job) {
            self.tell_stream(&ImportNotice::Ended {
                job,
                well: true,
                message: String::new(),
            });
        }
    }

    /// Deletes some keys of a job that has failed, for this reason. No more of its data is executed.
    pub fn drop_plain_import(&mut self, job: JobId, message: &str) -> Dropping {
        self.migrate.end_import_data(job);
        if !self.migrate.plain().has(job) && !self.persist.is_loading() {
            // It was refused here, or is over. No primary will say what becomes of it.
            return Dropping::Done;
        }
        if self.core.shard.leadership.role() == ShardRole::Replica {
            return Dropping::NotOurs;
        }
        if self.persist.is_loading() || self.following.makes_way() {
            return Dropping::Later;
        }

        if let Some(slot) = self.migrate.next_to_drop(&self.core, job) {
            self.drop_some_keys(slot);
            return Dropping::More;
        }
        self.migrate.show_import(&mut self.core, job);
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
    pub(super) fn leave_plain_jobs(&mut self) {
        if self.migrate.migrates() || self.core.shard.served.is_paused() {
            self.drop_migrations();
        }
    }

    fn tell_stream(&mut self, notice: &ImportNotice) {
        let words = notice.words();
        let argv: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        self.append_to_stream(&argv);
    }
}
