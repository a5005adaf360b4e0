//! Starts and ends the replication of an external primary into a durable shard, and lets the shard
//! take over from that primary. See [`super::logged`].

use super::link::begin_link;
use super::logged::has_room_in_log;
use super::logged_file::empty_logged_data;
use super::sync::{replica_of, unblock_for_replica};
use super::{PrimaryConn, StreamAt};
use crate::connection::ConnId;
use crate::core::format_levels;
use crate::core::routing::{NOT_LEADING, is_local};
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::migration;
use crate::migration::slots::{has_jobs, has_pending_records};
use crate::persistence::pressure::holds_all_writes;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::replication::role::show_role;
use holdfast_ids::{SLOTS, SlotRanges};
use holdfast_raft_log::{Clock, Moment};
use holdfast_shard::entry::Level;
use holdfast_shard::origin::{Origin, Reached};
use holdfast_shard::replica::RecordId;
use holdfast_slot_migration::{ShardSlots, SlotRecord};

/// Error for a primary with a local address. The address is stored in the log, so a leader on
/// another machine would replicate from the wrong server.
const IS_LOCAL: &str = "ERR The nodes of this shard run on several machines, and any of them may \
     have to continue the replication. Specify an address that all of them can reach";

/// Error for an empty host name. In the log an empty host means "no primary", so the next leader
/// would accept writes, possibly with only some of the keys.
const NO_HOST: &str = "ERR Invalid master host";

/// Error for `REPLICAOF host port` on a shard that has keys.
const IN_USE: &str = "ERR This shard serves clients, and its keys would be replaced. If they can \
     be discarded, run FLUSHALL first";

/// Prefix of the client name that `holdfast migrate` uses on a server whose clients are about to be
/// moved to another server.
const MOVES_CLIENTS: &[u8] = b"holdfast-migrate-";

/// Like `NOT_EQUAL` in [`super::logged`], for `CLUSTER FAILOVER`.
const NOT_SUCCESSOR: &str = "Some of the primary's commands were refused here (see the server \
     log). To start over, run REPLICAOF NO-ONE FORCE, FLUSHALL and CLUSTER REPLICATE";

/// A primary that has paused its clients until this shard takes over.
#[derive(Clone, Debug)]
pub struct PausedPrimary {
    /// The primary's host and port.
    pub place: (String, u16),
    /// The end of the primary's replication stream.
    pub end: StreamStart,
    /// The time, on this node's clock, at which the pause is close to expiring.
    pub until: Moment,
}

/// Returns the error text if `REPLICAOF` is not allowed under `durability quorum`. `host` is
/// the new primary, or `None` for `REPLICAOF NO ONE`.
pub(crate) fn follow_refusal(ex: &mut Executor, host: Option<&str>) -> Option<&'static str> {
    let core = &ex.core;
    // Refuse until this node is fully serving as the leader. A client that waited for a rebuild
    // can get here slightly earlier. When serving starts, the node takes its external primary
    // from the log, which would undo this `REPLICAOF`.
    if !core.leads() || core.shard.journal.serving().is_none() {
        return Some(NOT_LEADING);
    }
    if core.is_executing_transaction() {
        return Some("ERR REPLICAOF is not allowed in a transaction under durability quorum");
    }
    if host == Some("") {
        return Some(NO_HOST);
    }
    let is_spread = core.shard.routing.as_ref().is_some_and(|it| it.is_spread());
    if is_spread && host.is_some_and(is_local) {
        return Some(IS_LOCAL);
    }
    if host.is_none() || ex.core.role().has_primary() {
        return None;
    }
    let replica = core.shard.journal.quorum().map(|it| it.replica());
    if replica.is_some_and(|it| it.pairing().is_some() || it.pending_change().is_some()) {
        return Some("ERR This shard is or has a standby. Run 'holdfast standby remove' first");
    }
    if core.shard.journal.level() < Some(Level::ORIGINS) {
        let older = "ERR This shard can follow a primary only when all of its members run the \
             newest version";
        return Some(format_levels::refusal(core, Level::ORIGINS, older));
    }
    if let Some(text) = ex.migrate.flush_refusal(core) {
        return Some(text);
    }
    let slots = core.shard.journal.slots()?;
    // An uncommitted slot record may start an import, which would delete keys received from the
    // primary.
    let moves = has_pending_records(core) || has_jobs(slots)
        // A manual slot import counts too. The keys that it has already moved here have no
        // other copy, and replicating would delete them.
        || slots.all_importing().next().is_some()
        || slots.handed_off().values().any(|job| !job.slots.is_empty());
    if moves {
        return Some("ERR Slots are being migrated to or from this shard");
    }
    // Without cluster mode there are no slots, and all keys are in use.
    let is_used = !slots.owned().is_empty() || !core.settings.mode.is_cluster();
    (is_used && !core.is_known_empty()).then_some(IN_USE)
}

/// Returns whether `REPLICAOF` may proceed although it was refused for `reason`.
///
/// The one exception is for the `holdfast migrate` tool, when the only objection is that the
/// shard has keys, which replicating would discard. The tool has verified those keys against
/// the new primary, and client writes must be paused.
pub(crate) fn may_discard_keys(ex: &mut Executor, id: ConnId, reason: &str) -> bool {
    let core = &ex.core;
    let moves = (core.conns.get(id)).is_some_and(|c| c.identity.name().starts_with(MOVES_CLIENTS));
    // The shard must own all slots. Otherwise other shards would have keys that the new primary
    // lacks.
    let slots = core.shard.journal.slots().map(|slots| slots.owned().len());
    let has_all = !core.settings.mode.is_cluster() || slots == Some(SLOTS.into());
    reason == IN_USE && moves && has_all && ex.is_paused_by_clients()
}

/// Handles `REPLICAOF host port` under `durability quorum`, by recording the external primary
/// in the Raft log. The offset reached with an earlier primary is kept, to allow a partial
/// resync. `is_unrelated` means that the new primary is not yet known to share that earlier
/// primary's history.
pub(super) fn follow_by_log(ex: &mut Executor, host: String, port: u16, is_unrelated: bool) {
    ex.upstream.drop_long_keys(&mut ex.core);
    ex.core.expect_flushed();
    let before = ex.upstream.replace_primary(&mut ex.core, None);
    let origin = Origin {
        host,
        port,
        reached: before.map_or(Reached::Nothing, |up| up.reached),
        is_unrelated,
    };
    link_to(ex, origin);
    unblock_for_replica(ex);
    log_origin(ex);
    migration::migrate_on_leadership(ex);
}

/// Handles `REPLICAOF NO ONE`, after which the shard continues with its current data. Returns
/// whether it was following a primary.
pub(super) fn lead_by_log(ex: &mut Executor) -> bool {
    ex.upstream.drop_long_keys(&mut ex.core);
    // What has been executed from the stream must be in the log, together with its offset.
    ex.core.expect_flushed();
    let Some(up) = ex.upstream.unlink(&mut ex.core) else {
        return false;
    };
    if let Reached::Place { refused: 1.., .. } = up.reached {
        tracing::warn!(
            "Some of the primary's commands were refused: data is missing on this shard"
        );
    }
    if up.is_partial() {
        empty_logged_data(ex);
    }
    ex.core.shard.journal.note_origin(None);
    log_origin(ex);
    ex.upstream.show_upstream(&mut ex.core);
    show_role(ex);
    migration::migrate_on_leadership(ex);
    ex.core.reroute_parked();
    true
}

/// Handles `CLUSTER REPLICATE` on the leader of an empty shard, which then replicates a primary
/// that runs without Raft. Returns the journal position that must be committed for this to take
/// effect.
///
/// # Errors
/// Returns the error text if the shard cannot follow that primary.
pub(crate) fn replicate_by_log(
    ex: &mut Executor,
    host: String,
    port: u16,
) -> Result<JournalPos, &'static str> {
    if let Some(text) = follow_refusal(ex, Some(&host)) {
        return Err(text);
    }
    let owns_slots = |slots: &ShardSlots| !slots.owned().is_empty();
    let is_used = ex.core.shard.journal.slots().is_some_and(owns_slots)
        || !ex.core.role().has_primary() && !ex.core.is_known_empty();
    if is_used {
        return Err("ERR To set a master the node must be empty and without assigned slots.");
    }
    if ex.upstream.followed(&ex.core).as_ref() != Some(&(host.clone(), port)) {
        tracing::info!("This shard follows the primary at {host}:{port}");
        replica_of(ex, host, port);
    }
    Ok(ex.core.shard.journal.position())
}

/// Called when the external primary that this shard replicates, at `from`, has failed over to
/// the node at `to`. Switches replication to that node.
pub(crate) fn follow_successor(ex: &mut Executor, from: &(String, u16), to: (String, u16)) {
    if ex.upstream.followed(&ex.core).as_ref() == Some(from) {
        let (host, port) = to;
        tracing::info!("The primary at {}:{} has been replaced", from.0, from.1);
        tracing::info!("This shard follows the primary at {host}:{port}");
        // The new primary has the same data as the old one.
        let is_unrelated = ex.upstream.primary().is_some_and(PrimaryConn::is_unrelated);
        follow_by_log(ex, host, port, is_unrelated);
    }
}

/// Returns whether this shard is ready to take over from the external primary that it
/// replicates. That primary's stream ends at `end`. `false` means that this node must first
/// execute the rest of the stream, or wait for pending slot changes.
///
/// # Errors
/// Returns an error text if the takeover can never succeed.
fn may_succeed_primary(ex: &mut Executor, end: &StreamStart) -> Result<bool, String> {
    ex.core.expect_flushed();
    let core = &ex.core;
    if core.shard.journal.serving().is_none() {
        return Err(NOT_LEADING.into());
    }
    let reached = ex.upstream.primary().map(|up| &up.reached);
    let Some(Reached::Place {
        stream,
        offset,
        refused,
        ..
    }) = reached
    else {
        return Err("This shard does not have a primary's data".into());
    };
    if *refused > 0 {
        return Err(NOT_SUCCESSOR.into());
    }
    if *stream != end.id {
        return Err("The primary has started a new replication history".into());
    }
    // Wait until no other slot change is uncommitted. It could make the takeover's slot
    // assignment fail, and the shard would then have stopped replicating without getting the
    // slots.
    Ok(*offset >= end.offset && !core.shard.served.is_paused() && !has_pending_records(core))
}

/// Returns whether this shard is ready to take over from the external primary `old`. It must
/// have executed that primary's whole stream, the primary must still be paused, and this node's
/// leader lease must be valid.
///
/// # Errors
/// Fails if another node has replaced the primary, or if [`may_succeed_primary`]
/// fails.
pub(crate) fn may_succeed_paused(ex: &mut Executor, old: &PausedPrimary) -> Result<bool, String> {
    if (ex.upstream.followed(&ex.core)).is_some_and(|followed| followed != old.place) {
        return Err("Another node has replaced the primary. Try again".into());
    }
    // Check that the old primary's pause has not ended and that this node still has a lease.
    // This node may have been stalled for a long time, or partitioned from its shard.
    let is_paused = Clock::here().now() < old.until;
    Ok(is_paused && ex.core.shard.journal.lease_valid() && may_succeed_primary(ex, &old.end)?)
}

/// Takes over from the followed primary, which has stopped accepting writes. A single log entry
/// both assigns the slots and ends replication. If that entry is lost with this node, the next
/// leader keeps following the primary. Returns `None` if the takeover must wait. See
/// [`may_succeed_primary`].
///
/// # Errors
/// Returns an error text if the takeover is impossible.
pub(crate) fn succeed_primary(
    ex: &mut Executor,
    end: &StreamStart,
    slots: &SlotRanges,
    taken: u64,
) -> Result<Option<RecordId>, String> {
    if !may_succeed_primary(ex, end)? {
        return Ok(None);
    }
    let slots = slots.clone();
    let record = SlotRecord::Assign { slots, taken };
    if let Some(slots) = ex.core.shard.journal.slots() {
        slots.check(&record).map_err(|error| error.to_string())?;
    }
    ex.upstream.unlink(&mut ex.core);
    ex.core.shard.journal.note_origin(None);
    let Some(proposed) = migration::propose_record(ex, record) else {
        follow_as_logged(ex);
        return Err(NOT_LEADING.into());
    };
    ex.upstream.show_upstream(&mut ex.core);
    show_role(ex);
    migration::migrate_on_leadership(ex);
    Ok(Some(proposed))
}

/// Updates the replication link after a leadership change. A leader follows the primary
/// recorded in the log, starting at the last committed offset. Any other node, including a
/// removed leader, follows no primary.
pub(crate) fn follow_as_logged(ex: &mut Executor) {
    if !ex.core.settings.mode.is_durable() {
        return;
    }
    let leads = ex.core.shard.journal.serving().is_some();
    let origin = ex.core.shard.journal.origin().filter(|_| leads).cloned();
    if let Some(origin) = origin {
        link_to(ex, origin);
    } else if ex.upstream.unlink(&mut ex.core).is_some() {
        ex.upstream.show_upstream(&mut ex.core);
    }
}

fn link_to(ex: &mut Executor, origin: Origin) {
    // While this shard replicates an external primary, it serves no replication stream of its
    // own. Disconnect the replicas that use one. The `SYNC` command refuses new ones.
    ex.break_stream();
    ex.upstream.links += 1;
    let (link, now_ms) = (ex.upstream.links, ex.core.now.mono_ms());
    let mut up = PrimaryConn::new(origin.host, origin.port, link, now_ms);
    if let Reached::Place { db, .. } = &origin.reached {
        up.stream.db = *db;
    }
    up.journaled = origin.reached.offset();
    (up.reached, up.is_unrelated) = (origin.reached, origin.is_unrelated);
    ex.upstream.replace_primary(&mut ex.core, Some(up));
    ex.upstream.show_upstream(&mut ex.core);
    show_role(ex);
    begin_link(ex);
}

/// Writes the external primary's address and the replication offset to the Raft log, without
/// changing data. That information is attached to log entries with writes, so this logs a
/// `PING`, which does nothing when it is applied.
pub(super) fn log_origin(ex: &mut Executor) {
    ex.core.fx.propagate_bare(&[b"PING"]);
    ex.note_background_writes();
    ex.flush_effects();
}

/// Returns the replication progress to report to the link.
pub(super) fn place_in_stream(ex: &mut Executor, is_asked_for: bool) -> StreamAt {
    let offset = (ex.aof).kept_offset(&ex.core, ex.upstream.stream_offset(&ex.core));
    StreamAt {
        offset,
        executed: ex.upstream.executed_offset(&ex.core),
        synced: match ex.core.settings.mode.is_durable() {
            // Committed data is on the disks of a majority.
            true => Some(offset),
            false => ex.aof.synced().map(|synced| synced.0),
        },
        is_asked_for,
        is_held: ex.scripts.is_paused()
            || ex.is_paused_by_clients()
            || holds_all_writes(&ex.core)
            || ex.core.awaits_spilling()
            || match ex.core.settings.mode.is_durable() {
                true => !has_room_in_log(&ex.core),
                false => ex.aof.holds_stream(&ex.core),
            },
    }
}
