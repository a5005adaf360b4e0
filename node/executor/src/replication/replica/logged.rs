//! Lets the leader of a durable shard replicate from an external primary, writing what it receives
//! to the shard's log.
//!
//! The replication link is the same as for any replica. The leader executes the received commands
//! and logs their effects like those of client commands, so every member gets them. Each entry also
//! records the offset in the primary's stream that its effects correspond to
//! ([`holdfast_shard::origin`]). Three rules follow:
//!
//! 1. The next leader resumes from the offset of the last committed entry, so no command is applied
//!    twice or skipped.
//! 2. Only the committed offset is acknowledged to the primary.
//! 3. The primary's RDB file replaces the shard's data key by key. While the log has only some of
//!    its keys, reads are refused, and a new leader starts over with a full sync.
//!
//! While the shard replicates, client writes are refused, and keys are not expired, evicted or
//! migrated automatically: only the primary changes the data.
//!
//! This module tracks the offsets. [`super::logged_sync`] starts and ends the replication, and
//! [`super::logged_file`] logs the RDB file.

use super::failed_writes::BLOCKED;
use super::{PrimaryConn, Stage, Upstream};
use crate::core::Core;
use crate::journal::JournalPos;
use holdfast_ids::SLOTS;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_shard::origin::{Origin, Reached};
use holdfast_shard::replica::RecordId;
use holdfast_slot_migration::{ShardSlots, SlotRecord};

/// Limit on proposed but uncommitted bytes. At the limit, reading from the primary pauses.
const IN_FLIGHT_BYTES_MAX: u64 = if cfg!(madsim) { 32 << 10 } else { 8 << 20 };

/// Error for `REPLICAOF NO ONE` before the initial sync is complete. The override has a different
/// spelling, so that simply retrying the command cannot trigger it.
const NOT_COPIED: &str = "ERR This shard does not have its primary's data yet. A server that \
     followed it now would lose its keys. Wait for master_link_status:up, or run REPLICAOF NO-ONE \
     FORCE to continue without the data";
/// Error for `REPLICAOF NO ONE` if the shard has refused some of the primary's commands.
const NOT_EQUAL: &str = "ERR This shard has refused some of its primary's commands (see the \
     server log). A server that followed it now would lose those writes. Remove the cause and copy \
     the data again with holdfast migrate --replace, or run REPLICAOF NO-ONE FORCE to continue \
     without them";
/// Like [`NOT_EQUAL`], under `durability async`.
const INCOMPLETE: &str = "ERR This replica lacks writes that it could not apply (see the server \
     log). Remove the cause and copy the data again with CLIENT KILL TYPE primary, or run \
     REPLICAOF NO-ONE FORCE to continue without them";
/// Error for `REPLICAOF NO ONE` if the shard has replicated keys in slots that it does not own.
const NOT_SHOWN: &str = "ERR This shard has keys from its primary in slots that it does not own. \
     Clients would not find them, and a server that followed the shard now would lose them. Keep \
     using the primary and copy it to a shard that owns all of its slots, or run \
     REPLICAOF NO-ONE FORCE to continue and hide them";

/// Error for `REPLICAOF host port` on a shard without slots.
const NO_SLOTS: &str = "ERR This shard has no slots: it would refuse all clients when it stops \
     following. Run FLUSHALL and CLUSTER ADDSLOTSRANGE 0 16383 first. To replace a primary of its \
     cluster, run CLUSTER REPLICATE instead";

impl PrimaryConn {
    /// Returns the replication state to record in the log.
    pub fn origin(&self) -> Origin {
        Origin {
            host: self.host.clone(),
            port: self.port,
            reached: self.reached.clone(),
            is_unrelated: self.is_unrelated,
        }
    }

    /// Returns the stage to report. A sync lasts until the RDB file is committed, because equal
    /// offsets prove nothing while the primary's is 0.
    pub(crate) fn shown_stage(&self, core: &Core) -> Stage {
        match self.stage {
            Stage::Connected if core.shard.journal.durable() < self.named_from => Stage::Sync,
            stage => stage,
        }
    }

    /// Whether only a part of the primary's RDB file has been loaded.
    pub fn is_partial(&self) -> bool {
        self.reached == Reached::Part
    }
}

impl Upstream {
    /// Returns the error text if `REPLICAOF NO ONE` must be refused unless forced, because this
    /// node lacks some of its primary's data or cannot serve it.
    ///
    /// Clients would not find that data. Worse, an operator usually makes the old primary a replica
    /// of this shard next, which would destroy the only complete copy.
    pub(crate) fn promotion_refusal(&self, core: &Core) -> Option<&'static str> {
        let up = self.primary()?;
        let is_incomplete = self.unapplied(core) > 0;
        if !core.settings.mode.is_durable() {
            return is_incomplete.then_some(INCOMPLETE);
        }
        match up.reached {
            Reached::Nothing | Reached::Part => Some(NOT_COPIED),
            // The data is from another replication history, or the primary has not yet confirmed
            // the history.
            _ if up.is_unrelated || up.stage == Stage::Handshake => Some(NOT_COPIED),
            Reached::Place { .. } if is_incomplete => Some(NOT_EQUAL),
            Reached::Place { .. } => has_keys_of_others(core).then_some(NOT_SHOWN),
        }
    }

    /// Returns the address of the external primary that this shard replicates, if this node is the
    /// shard's leader.
    pub(crate) fn followed(&self, core: &Core) -> Option<(String, u16)> {
        let up = self.primary_conn.as_deref();
        up.filter(|_| core.settings.mode.is_durable())
            .map(|up| (up.host.clone(), up.port))
    }

    /// Returns the error text if `record` adds or removes slots while the shard replicates from a
    /// primary.
    pub(crate) fn slot_change_refusal(&self, core: &Core, record: &SlotRecord) -> Option<String> {
        let way = match record {
            SlotRecord::Assign { .. }
            | SlotRecord::Take { .. }
            | SlotRecord::SetImporting { .. } => {
                "To replace that primary, run CLUSTER FAILOVER here. If it is lost permanently, \
                 run REPLICAOF NO ONE first"
            }
            SlotRecord::Unassign { .. } => {
                "Without its slots, this shard could not serve that primary's keys: run REPLICAOF \
                 NO ONE first"
            }
            _ => return None,
        };
        let (host, port) = self.followed(core)?;
        Some(format!(
            "This shard follows the primary at {host}:{port}. {way}"
        ))
    }

    /// Records that `bytes` more bytes of the primary's stream were executed. Their effects must
    /// not be in the journal yet.
    #[inline]
    pub(crate) fn note_streamed(&mut self, bytes: usize, selected: u16) {
        if let Some(up) = self.primary_conn.as_deref_mut()
            && let Reached::Place {
                offset,
                db,
                refused,
                ..
            } = &mut up.reached
        {
            *offset += bytes as u64;
            *db = selected;
            *refused &= !BLOCKED;
        }
    }

    /// Attaches the current offset in the primary's stream to the next journal entry. Called just
    /// before effects are journaled.
    pub(crate) fn note_origin(&mut self, core: &mut Core) {
        if let Some(up) = self.primary_conn.as_deref_mut() {
            let before = std::mem::replace(&mut up.journaled, up.reached.offset());
            let mut origin = up.origin();
            if let Reached::Place { offset, .. } = &mut origin.reached
                && before > 0
                && injected("place_logged_late")
            {
                // Injected bug: the offset is recorded one entry late.
                *offset = before;
            }
            core.shard.journal.note_origin(Some(origin));
        }
    }

    /// Logs a `PING` if the stream advanced without effects, so that the new offset is still
    /// committed and acknowledged.
    pub(crate) fn log_progress(&self, core: &mut Core) {
        let up = self.primary_conn.as_deref();
        let is_news = up.is_some_and(|up| up.reached.offset() != up.journaled);
        if core.settings.mode.is_durable() && is_news && core.fx.is_empty() {
            core.fx.propagate_bare(&[b"PING"]);
        }
    }

    /// Returns this node's offset in the primary's stream. Under `durability quorum` this is the
    /// committed offset.
    pub(crate) fn stream_offset(&self, core: &Core) -> u64 {
        if !core.settings.mode.is_durable() {
            return core.shard.journal.position().0;
        }
        if injected("copied_before_commit") {
            return self.executed_offset(core);
        }
        let durable = core.shard.journal.durable();
        let is_of_another = |up: &PrimaryConn| durable < up.named_from;
        if self.primary_conn.as_deref().is_some_and(is_of_another) {
            return 0;
        }
        let origin = core.shard.journal.origin();
        origin.map_or(0, |origin| origin.reached.offset())
    }

    /// Returns the offset up to which the primary's stream has been executed.
    pub(crate) fn executed_offset(&self, core: &Core) -> u64 {
        match self.primary_conn.as_deref() {
            Some(up) if core.settings.mode.is_durable() => up.reached.offset(),
            _ => core.shard.journal.position().0,
        }
    }
}

/// Returns the error text for `REPLICAOF host port` if the shard has no slots. Such a shard may
/// replicate only from a primary in its own cluster (`replicate_by_log`), whose slots it
/// later takes over.
pub(crate) fn no_slots_refusal(core: &Core) -> Option<&'static str> {
    let has_none = |slots: &ShardSlots| slots.owned().is_empty();
    let lacks = core.settings.mode.is_cluster() && core.shard.journal.slots().is_some_and(has_none);
    lacks.then_some(NO_SLOTS)
}

/// Returns whether the shard has keys in slots that it does not own.
///
/// Always `false` for a shard without any slots. Such a shard replicates a primary in its own
/// cluster, and if that primary is lost, an operator assigns the slots afterwards.
fn has_keys_of_others(core: &Core) -> bool {
    let slots = core.shard.journal.slots();
    let slots = slots.filter(|it| core.settings.mode.is_cluster() && !it.owned().is_empty());
    slots.is_some_and(|slots| {
        let mut others = (0..SLOTS).filter(|slot| !slots.owns(*slot));
        others.any(|slot| core.engine.slot_count(slot) > 0)
    })
}

/// Returns whether the log is committed up to `upto` and records that this shard replicates the
/// external primary `host:port`. Checking the position alone is not enough, because a new leader
/// may have committed different entries up to that position.
pub(crate) fn is_logged_to_follow(core: &Core, host: &str, port: u16, upto: JournalPos) -> bool {
    let origin = core.shard.journal.origin();
    let is_it = origin.is_some_and(|it| it.host == host && it.port == port);
    is_it && core.shard.journal.durable() >= upto
}

/// Returns whether this node will still be notified of whether `record` committed. `record` is a
/// log entry about slot ownership that this node proposed. No notification comes if another node
/// has been the leader since then, even if this node is the leader again.
pub(crate) fn awaits_outcome(core: &Core, record: RecordId) -> bool {
    let journal = core.shard.journal.quorum();
    let replica = journal.map(|journal| journal.replica());
    replica.is_some_and(|it| it.serving().is_some() && it.pending_records().contains(&record))
}

/// All members would run out of memory together, so replication stops instead.
pub(crate) const LACKS_MEMORY: &str = "This shard lacks the memory for its primary's data";

/// Returns whether the log can accept more data from the primary. It cannot while writes are paused
/// for a leadership transfer.
pub(crate) fn has_room_in_log(core: &Core) -> bool {
    let journal = core.shard.journal.quorum();
    let in_flight = journal.map_or(0, |journal| journal.replica().pending_bytes().0);
    // Entries are copied to the disk and to each member.
    let fitting = (core.host.memory_room() / 4).max(1);
    !core.shard.served.is_paused() && in_flight < IN_FLIGHT_BYTES_MAX.min(fitting)
}
