//! The entry points for replicas that connect with `SYNC` or `PSYNC`, and the work for them in each
//! turn.

use super::transfer::{begin_transfer, is_transfer_due};
use crate::acl::Access;
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::core::describe::client_for_log;
use crate::executor::Executor;

/// Starts replication for `SYNC` or `PSYNC`. `asked` is the requested replication ID and the
/// 1-based offset of the next byte.
pub(crate) fn follow(ex: &mut Executor, id: ConnId, asked: Option<(&[u8], i64)>) {
    ex.core.expect_flushed();
    ex.replicas.follow(&mut ex.core, id, asked);
}

/// Resumes the replication history recorded in the file that this node loaded at startup.
pub(crate) fn resume_replication_history(ex: &mut Executor) {
    let Some((start, db)) = ex.persist.take_history() else {
        return;
    };
    ex.upstream.select_streamed_db(db);
    ex.replicas.resume_stream_at(&mut ex.core, start, db);
}

/// Does the work for replicas at the end of each event loop iteration: requests
/// acknowledgements, and starts or advances an RDB transfer.
pub(crate) fn primary_turn(ex: &mut Executor) {
    if !ex.upstream.is_stream_frozen(&ex.core)
        && std::mem::take(&mut ex.replicas.wants_acks)
        && ex.replicas.is_active()
        && ex.replicas.len() > 0
        && !ex.core.follows()
    {
        ex.append_to_stream(&[b"REPLCONF", b"GETACK", b"*"]);
    }
    if ex.replicas.transfer().is_none() && is_transfer_due(ex) {
        begin_transfer(ex);
    }
    if ex.replicas.transfer().is_some() && ex.replicas.transfer_turn(&mut ex.core, &mut ex.persist)
    {
        leave_offset_zero(ex);
    }
}

/// Ensures a nonzero replication offset when a replica starts receiving the stream.
fn leave_offset_zero(ex: &mut Executor) {
    // Redis sends no such `PING`, and only elections depend on it.
    let mode = ex.core.settings.mode;
    if ex.core.settings.names_redis && !mode.is_cluster() && !mode.is_durable() {
        return;
    }
    if ex.core.shard.journal.position().0 == 0 && !ex.core.follows() {
        // An offset of zero would mean that nothing was ever written.
        ex.append_to_stream(&[b"PING"]);
    }
}

/// Handles `REPLCONF ACK`.
pub(crate) fn on_replica_ack(ex: &mut Executor, id: ConnId, offset: u64, synced: Option<u64>) {
    if ex.replicas.note_ack(&mut ex.core, id, offset, synced) {
        leave_offset_zero(ex);
    }
}

/// Disconnects a replica whose command produced a reply, since a replication link cannot carry
/// replies.
#[cold]
pub(crate) fn on_reply_to_replica(core: &mut Core, access: &Access, id: ConnId, reply: &[u8]) {
    let name = match core.conns.get(id).map(|c| c.activity.last_command()) {
        None | Some(u16::MAX) => "<unknown>".to_owned(),
        Some(n) => core.table.entry(n).full_name.clone(),
    };
    if let Some(error) = reply.strip_prefix(b"-") {
        core.stats.unexpected_errors += 1;
        tracing::error!(
            "== CRITICAL == This primary is sending an error to its replica: '{}' after processing the command \
             '{name}'",
            String::from_utf8_lossy(error).trim_end()
        );
    }
    let client = client_for_log(core, &access.users, id);
    tracing::warn!("Replica generated a reply to command '{name}', disconnecting it: {client}");
    core.close_client(id, Close::Now);
}
