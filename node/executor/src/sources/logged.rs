//! Replication from an external primary into a durable shard, performed by the shard's leader. See
//! `upstream/logged.rs`.

use crate::connection::ConnId;
use crate::core::files::Loaded;
use crate::durable::modules;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persist::load::{SyncEnd, put_definition};
use crate::routing::NOT_LEADING;
use crate::upstream::logged::{
    PausedPrimary, Taken, end_long_key, has_room_in_log, is_moving_clients, log_long_key,
};
use crate::upstream::{
    SCRIPT_FIELD, StreamAt, StreamStart, UNAPPLIED_FIELD, Upstream, parse_unapplied,
};
use holdfast_engine::catalog::Kind;
use holdfast_ids::SlotRanges;
use holdfast_raft_log::Clock;
use holdfast_shard::origin::Origin;
use holdfast_shard::replica::RecordId;
use holdfast_slot_migration::{ShardSlots, SlotRecord};

impl Executor {
    /// Returns the error text if `REPLICAOF` is not allowed under `durability quorum`. `host` is
    /// the new primary, or `None` for `REPLICAOF NO ONE`.
    pub(crate) fn follow_refusal(&mut self, host: Option<&str>) -> Option<&'static str> {
        let flush_refusal = self.migrate.flush_refusal(&self.core);
        self.following
            .follow_refusal(&self.core, host, flush_refusal)
    }

    /// Returns whether `REPLICAOF` may proceed although it was refused for `reason`.
    ///
    /// The one exception is for the `holdfast migrate` tool, when the only objection is that the
    /// shard has keys, which replicating would discard. The tool has verified those keys against
    /// the new primary, and client writes must be paused.
    pub(crate) fn gives_keys_up(&mut self, id: ConnId, reason: &str) -> bool {
        is_moving_clients(&self.core, id, reason) && self.is_paused_by_clients()
    }

    /// Handles `REPLICAOF host port` under `durability quorum`, by recording the external primary
    /// in the Raft log. The offset reached with an earlier primary is kept, to allow a partial
    /// resync. `is_unrelated` means that the new primary is not yet known to share that earlier
    /// primary's history.
    pub(super) fn follow_by_log(&mut self, host: String, port: u16, is_unrelated: bool) {
        self.following.drop_long_keys(&mut self.core);
        self.flush_effects();
        let reached = self.following.take_reached();
        self.link_to(Origin {
            host,
            port,
            reached,
            is_unrelated,
        });
        self.unblock_for_replica();
        self.log_origin();
        self.migrate_on_leadership();
    }

    /// Handles `REPLICAOF NO ONE`, after which the shard continues with its current data. Returns
    /// whether it was following a primary.
    pub(super) fn lead_by_log(&mut self) -> bool {
        self.following.drop_long_keys(&mut self.core);
        // Log what has been executed from the stream, together with its offset.
        self.flush_effects();
        let Some(is_partial) = self.following.stop_following(&mut self.core) else {
            return false;
        };
        if is_partial {
            self.empty_logged_data();
        }
        self.core.shard.journal.note_origin(None);
        self.log_origin();
        self.following.show_upstream(&mut self.core);
        self.show_role();
        self.migrate_on_leadership();
        self.retry_parked();
        true
    }

    /// Handles `CLUSTER REPLICATE` on the leader of an empty shard, which then replicates a primary
    /// that runs without Raft. Returns the journal position that must be committed for this to take
    /// effect.
    ///
    /// # Errors
    /// Returns the error text if the shard cannot follow that primary.
    pub fn replicate_by_log(
        &mut self,
        host: String,
        port: u16,
    ) -> Result<JournalPos, &'static str> {
        if let Some(text) = self.follow_refusal(Some(&host)) {
            return Err(text);
        }
        let owns_slots = |slots: &ShardSlots| !slots.owned().is_empty();
        let is_used = self.core.shard.journal.slots().is_some_and(owns_slots)
            || !self.following.has_primary() && !self.core.is_known_empty();
        if is_used {
            return Err("ERR To set a master the node must be empty and without assigned slots.");
        }
        if self.following.followed(&self.core).as_ref() != Some(&(host.clone(), port)) {
            tracing::info!("This shard follows the primary at {host}:{port}");
            self.replica_of(host, port);
        }
        Ok(self.core.shard.journal.position())
    }

    /// Called when the external primary that this shard replicates, at `from`, has failed over to
    /// the node at `to`. Switches replication to that node.
    pub fn follow_successor(&mut self, from: &(String, u16), to: (String, u16)) {
        if self.following.followed(&self.core).as_ref() == Some(from) {
            let (host, port) = to;
            tracing::info!("The primary at {}:{} has been replaced", from.0, from.1);
            tracing::info!("This shard follows the primary at {host}:{port}");
            // The new primary has the same data as the old one.
            let is_unrelated = self.following.primary().is_some_and(Upstream::is_unrelated);
            self.follow_by_log(host, port, is_unrelated);
        }
    }

    /// Returns whether this shard is ready to take over from the external primary that it
    /// replicates. That primary's stream ends at `end`. `false` means that this node must first
    /// execute the rest of the stream, or wait for pending slot changes.
    ///
    /// # Errors
    /// Returns an error text if the takeover can never succeed.
    pub fn may_succeed_primary(&mut self, end: &StreamStart) -> Result<bool, String> {
        self.flush_effects();
        self.following.has_reached(&self.core, end)
    }

    /// Returns whether this shard is ready to take over from the external primary `old`. It must
    /// have executed that primary's whole stream, the primary must still be paused, and this node's
    /// leader lease must be valid.
    ///
    /// # Errors
    /// Fails if another node has replaced the primary, or if [`Executor::may_succeed_primary`]
    /// fails.
    pub(crate) fn may_succeed_paused(&mut self, old: &PausedPrimary) -> Result<bool, String> {
        if self
            .following
            .followed(&self.core)
            .is_some_and(|followed| followed != old.place)
        {
            return Err("Another node has replaced the primary. Try again".into());
        }
        // Check that the old primary's pause has not ended and that this node still has a lease.
        // This node may have been stalled for a long time, or partitioned from its shard.
        let is_paused = Clock::here().now() < old.until;
        Ok(is_paused
            && self.core.shard.journal.lease_valid()
            && self.may_succeed_primary(&old.end)?)
    }

    /// Takes over from the followed primary, which has stopped accepting writes. A single log entry
    /// both assigns the slots and ends replication. If that entry is lost with this node, the next
    /// leader keeps following the primary. Returns `None` if the takeover must wait. See
    /// [`Executor::may_succeed_primary`].
    ///
    /// # Errors
    /// Returns an error text if the takeover is impossible.
    pub fn succeed_primary(
        &mut self,
        end: &StreamStart,
        slots: &SlotRanges,
        taken: u64,
    ) -> Result<Option<RecordId>, String> {
        if !self.may_succeed_primary(end)? {
            return Ok(None);
        }
        let slots = slots.clone();
        let record = SlotRecord::Assign { slots, taken };
        let checked = self
            .core
            .shard
            .journal
            .slots()
            .map(|slots| slots.check(&record));
        if let Some(Err(error)) = checked {
            return Err(error.to_string());
        }
        self.following.drop_primary(&mut self.core);
        self.core.shard.journal.note_origin(None);
        let Some(proposed) = self.propose_record(record) else {
            self.follow_as_logged();
            return Err(NOT_LEADING.into());
        };
        self.following.show_upstream(&mut self.core);
        self.show_role();
        self.migrate_on_leadership();
        Ok(Some(proposed))
    }

    /// Updates the replication link after a leadership change. A leader follows the primary
    /// recorded in the log, starting at the last committed offset. Any other node, including a
    /// removed leader, follows no primary.
    pub(crate) fn follow_as_logged(&mut self) {
        if !self.core.settings.mode.is_durable() {
            return;
        }
        let leads = self.core.shard.journal.serving().is_some();
        let origin = self.core.shard.journal.origin().filter(|_| leads).cloned();
        if let Some(origin) = origin {
            self.link_to(origin);
        } else if self.following.drop_primary(&mut self.core) {
            self.following.show_upstream(&mut self.core);
        }
    }

    fn link_to(&mut self, origin: Origin) {
        // While this shard replicates an external primary, it serves no replication stream of its
        // own. Disconnect the replicas that use one. The `SYNC` command refuses new ones.
        self.break_stream();
        self.following.set_origin(&mut self.core, origin);
        self.show_role();
        self.begin_link();
    }

    /// Writes the external primary's address and the replication offset to the Raft log, without
    /// changing data. That information is attached to log entries with writes, so this logs a
    /// `PING`, which does nothing when it is applied.
    pub(super) fn log_origin(&mut self) {
        self.core.fx.propagate_bare(&[b"PING"]);
        self.note_background_writes();
        self.flush_effects();
    }

    /// Returns the replication progress to report to the link.
    pub(super) fn place_in_stream(&mut self, is_asked_for: bool) -> StreamAt {
        let offset = self.aof.kept_offset(&self.core, &self.following);
        StreamAt {
            offset,
            executed: self.following.executed_offset(&self.core),
            synced: match self.core.settings.mode.is_durable() {
                // Committed data is on the disks of a majority.
                true => Some(offset),
                false => self.aof.synced().map(|synced| synced.0),
            },
            is_asked_for,
            is_held: self.scripts.is_paused()
                || self.is_paused_by_clients()
                || match self.core.settings.mode.is_durable() {
                    true => !has_room_in_log(&self.core),
                    false => self.aof.holds_stream(&self.core),
                },
        }
    }

    /// Writes one chunk of the primary's RDB file to the shard's log. `start` is where the stream
    /// resumes after the file.
    pub fn log_file_piece(&mut self, link: u64, piece: Loaded, start: &StreamStart) -> Taken {
        if self.following.link(link).is_none() {
            return Taken::End(SyncEnd::GivenUp);
        }
        if !self.log_long_keys() || !has_room_in_log(&self.core) {
            return Taken::Later(piece);
        }
        if !self.following.note_piece(&self.core, link) {
            return Taken::End(SyncEnd::GivenUp);
        }
        match piece {
            Loaded::Accepted => {
                tracing::info!("PRIMARY <-> REPLICA sync: Flushing old data");
                self.following.begin_logged_file();
                self.empty_logged_data();
            }
            Loaded::Aux(name, value) if name == b"repl-stream-db" => {
                let db = std::str::from_utf8(&value).ok();
                self.following
                    .select_streamed_db(db.and_then(|n| n.parse().ok()).unwrap_or(0));
            }
            Loaded::Aux(name, count) if name == UNAPPLIED_FIELD.as_bytes() => {
                self.following.set_unapplied(parse_unapplied(&count));
            }
            Loaded::Aux(name, body) if name == SCRIPT_FIELD.as_bytes() => {
                self.keep_script_of_file(&body);
            }
            Loaded::Definition(kind, _)
                if modules::is_of_module(kind) && !self.core.shard.journal.logs_modules() =>
            {
                tracing::error!(
                    "The primary's RDB file cannot be loaded: {}",
                    modules::NOT_YET
                );
                return self.fail_logged_file(modules::NOT_YET);
            }
            Loaded::Definition(kind, text) => {
                if put_definition(&mut self.core, kind, &text).is_err() {
                    return self.fail_logged_file("a definition has no name");
                }
                self.core.fx.propagate(0, &kind.load(&text));
            }
            Loaded::Keys(mut batch) => {
                if let Err(error) = self.following.log_keys(&mut self.core, &mut batch) {
                    tracing::error!("The primary's RDB file cannot be loaded: {error}");
                    return self.fail_logged_file(&error);
                }
                return Taken::Piece(Some(batch));
            }
            Loaded::Failed(failure) => {
                failure.log();
                return self.fail_logged_file(failure.lines.last().map_or("", String::as_str));
            }
            Loaded::End => {
                self.following.end_logged_file(start);
                // Treat this as a write to every key. The whole keyspace has been replaced, and
                // reads must wait until that is committed.
                self.core.engine.note_replaced();
                self.core.fx.note_flush_all();
                // Blocked readers may be waiting for stream keys that came with the file.
                self.listeners
                    .waiting
                    .signal_exchanged(&mut self.core, &[None]);
                self.log_origin();
                self.following.note_logged_place(&self.core, link);
                tracing::info!("PRIMARY <-> REPLICA sync: Finished with success");
                return Taken::End(SyncEnd::Loaded);
            }
            // Ignore the remaining items. A slot import recorded in the file concerns only the
            // primary.
            Loaded::Aux(..)
            | Loaded::Expect { .. }
            | Loaded::EmptyKey(_)
            | Loaded::SlotImport(..) => {}
        }
        Taken::Piece(None)
    }

    fn fail_logged_file(&self, reason: &str) -> Taken {
        self.following.note_load_failure(reason);
        Taken::End(SyncEnd::Failed)
    }

    /// Deletes all of the shard's keys and definitions.
    fn empty_logged_data(&mut self) {
        self.core.execute_quietly(0, &[b"FLUSHALL"]);
        self.core.engine.catalog.clear_all();
        self.scripts.forget_functions();
        // Propagate a flush only for the function libraries. `FLUSHALL` has already removed the
        // search definitions, and older members do not support effects for those.
        self.core.fx.propagate(0, &Kind::Library.flush());
        self.note_background_writes();
    }

    /// Logs the keys from the primary's RDB file that are too large for one log entry, in parts, as
    /// far as the log has capacity. Returns whether all of them were logged.
    fn log_long_keys(&mut self) -> bool {
        while let Some(mut key) = self.following.pop_long_key() {
            let Some(unit) = log_long_key(&mut self.core, &mut key) else {
                self.following.put_back_long_key(key);
                return false;
            };
            // The next entry must contain only this effect.
            self.flush_effects();
            let spans = end_long_key(&mut self.core, &key);
            self.append_effects(Some((unit, &spans[..])));
        }
        true
    }
}
