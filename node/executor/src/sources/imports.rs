//! Starts and ends incoming slot migrations. `path/imports.rs` executes their data.

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::migrate::plain::{Dropping, moves_plainly};
use holdfast_ids::{JobId, NodeId, ShardRole, SlotRanges};
use holdfast_slot_migration::{ImportNotice, SlotError};

/// Maximum number of keys deleted per step.
const DROPPED_AT_ONCE: usize = 500;

impl Executor {
    /// Makes `conn` the link of a migration job, so that its input is treated as import data.
    /// Returns `false` if this node has lost leadership, which the control thread may not know yet.
    pub fn begin_import(&mut self, conn: ConnId, job: JobId, slots: &SlotRanges) -> bool {
        if !self.migrate.begin_import(&mut self.core, conn, job, slots) {
            return false;
        }
        self.encode_effects();
        true
    }

    /// Closes a job's link after its pending output has been sent.
    pub fn close_import(&mut self, job: JobId) {
        if self.migrate.close_import(&mut self.core, job) {
            self.encode_effects();
        }
    }

    /// Returns whether this primary, which runs without Raft, may give slots to another node now.
    /// It may not while a replica is about to take over, because that replica might not learn of
    /// the new owner in time.
    pub fn may_grant_slots(&self) -> bool {
        moves_plainly(&self.core) && !self.following.is_being_replaced() && !self.is_stopping()
    }

    /// Starts importing slots on a node without Raft. Makes `conn` the link of the migration job,
    /// and hides the job's slots from clients.
    ///
    /// # Errors
    /// Returns an error text for the source if this node is no longer a primary, is in a failover,
    /// or has keys in the slots. Such keys may be the only copies, and would be deleted if the job
    /// failed.
    pub fn begin_plain_import(
        &mut self,
        conn: ConnId,
        job: JobId,
        source: NodeId,
        slots: &SlotRanges,
    ) -> Result<(), String> {
        self.flush_effects();
        if self.following.is_being_replaced() {
            // The replica that is taking over has been given the final offset, so the replication
            // stream must not grow.
            return Err("A failover is in progress".into());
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

    /// Takes ownership of a job's slots. Must be called before the routing table assigns them to
    /// this node.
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

    /// Stops a failed job's import and deletes one batch of its keys. `message` is the reason for
    /// the failure.
    pub fn drop_plain_import(&mut self, job: JobId, message: &str) -> Dropping {
        self.migrate.end_import_data(job);
        if !self.migrate.plain().has(job) && !self.persist.is_loading() {
            // This node never accepted the job, or the job has already ended. There is nothing to
            // delete, and nothing to wait for even if this node is now a replica.
            return Dropping::Done;
        }
        if self.core.shard.leadership.role() == ShardRole::Replica {
            return Dropping::NotOurs;
        }
        if self.persist.is_loading() || self.following.is_being_replaced() {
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
        // A former primary may have used more databases than are configured here.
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

    /// Aborts all slot migrations when this node becomes a replica. Slots that were being imported
    /// stay hidden until the primary reports the outcome.
    ///
    /// This also keeps a running `MIGRATE` from deleting its keys later. Its write pause ends here,
    /// so if this node becomes the primary again before the target replies, the keys may have newer
    /// values.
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
