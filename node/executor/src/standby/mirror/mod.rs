//! Lets a mirror's leader apply its source's data and write it to its own log.
//!
//! An entry carries the source's position after its effects. The link works in *sessions*, each of
//! which starts at the committed position, so no record is applied twice or skipped.
//!
//! Like a replica, a mirror ignores `maxmemory`. It stops before it exhausts the host's memory.

mod cold;
mod copy;
mod records;
pub(crate) mod requests;

pub(crate) use crate::replication::replica::logged_file::empty_logged_data as delete_data;
pub use records::{Mirrored, Records};

use crate::core::Core;
use crate::core::files::{Databases, LoadRequest};
use crate::executor::Executor;
use crate::persistence::pressure::{holds_all_writes, pending_limit};
use crate::persistence::rdb::load::load_request;
use crate::replication::replica::logged::has_room_in_log;
use crate::replication::replica::logged_file::LongKey;
use holdfast_feed::{Position, Snapshot};
use holdfast_raft_log::LeadershipId;
use holdfast_shard::replica::Replica;
use holdfast_standby::{Progress, Role};
use std::collections::VecDeque;

/// Why a session has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MirrorError {
    /// Not a fault.
    #[error("The standby's leader or role has changed")]
    Ended,
    #[error("The standby lacks the memory for its source's data")]
    Memory,
    /// A later session may succeed.
    #[error("{0}")]
    Failed(String),
    /// The mirror needs a new copy.
    #[error("{0}")]
    Diverged(String),
}

/// The start of a session.
#[derive(Debug)]
pub struct MirrorPlan {
    pub session: u64,
    /// Where to read on, or `None` if the mirror needs a snapshot first.
    pub position: Option<Position>,
    /// How to decode that snapshot.
    pub request: LoadRequest,
}

#[derive(Default)]
pub(crate) struct Mirror {
    /// The number of the latest session.
    number: u64,
    session: Option<Box<Session>>,
    refusal: Option<Refusal>,
}

/// A record that this node has rolled back, and does not retry before a monotonic time.
struct Refusal {
    position: Position,
    error: MirrorError,
    until_ms: u64,
}

struct Session {
    leadership: LeadershipId,
    /// The pairing's `id` and `copy`.
    order: (u64, u64),
    /// The progress in the latest proposal, and its monotonic time.
    reached: Option<Position>,
    complete_ms: u64,
    logged_ms: u64,
    /// The snapshot that is being copied, and its large keys that have yet to be logged.
    snapshot: Option<Snapshot>,
    long: VecDeque<LongKey>,
    /// The unit of the next record, if that is large, and the number of bytes proposed so far.
    unit: Option<(u64, usize)>,
    prefetch: Option<cold::Prefetch>,
}

impl Mirror {
    /// Releases the memory and the open units of a session that can no longer continue.
    pub(crate) fn end_stale_session(&mut self, core: &mut Core) {
        if let Some(session) = self.session.take_if(|it| !it.is_current(core)) {
            session.abort_units(core);
        }
    }

    fn refusal_of(&self, core: &Core, position: Position) -> Option<&MirrorError> {
        let it = self.refusal.as_ref()?;
        (it.position == position && core.now.mono_ms() < it.until_ms).then_some(&it.error)
    }
}

impl Session {
    fn is_current(&self, core: &Core) -> bool {
        let replica = leader(core).filter(|it| it.serving() == Some(self.leadership));
        replica.and_then(Replica::pairing).is_some_and(|it| {
            // The committed position is ahead if the shard has been the source in the meantime.
            it.is_reading() && (it.id, it.copy) == self.order && it.role.position() <= self.reached
        })
    }

    /// The log cannot be compacted past an open unit.
    fn abort_units(&self, core: &mut Core) {
        let of_keys = self.long.iter().filter_map(|it| it.unit);
        for unit in of_keys.chain(self.unit.map(|(unit, _)| unit)) {
            core.shard.journal.abort_unit(unit);
        }
    }

    fn reach(&mut self, core: &Core, position: Position, time_ms: Option<u64>) -> Progress {
        let complete_ms = time_ms.unwrap_or(self.complete_ms);
        (self.reached, self.complete_ms) = (Some(position), complete_ms);
        self.logged_ms = core.now.mono_ms();
        Progress::At {
            position,
            complete_ms,
        }
    }

    /// Adds the progress to the next entry, which the caller must propose at once.
    fn attach_progress(&mut self, core: &mut Core, position: Position, time_ms: Option<u64>) {
        let progress = self.reach(core, position, time_ms);
        if let Some(metadata) = core.shard.journal.next_metadata() {
            metadata.mirrored = Some(progress);
        }
    }

    /// Logs the progress in an entry of its own, after all effects so far.
    fn log_progress(&mut self, ex: &mut Executor, position: Position, time_ms: Option<u64>) {
        ex.flush_effects();
        let progress = self.reach(&ex.core, position, time_ms);
        if let Some(journal) = ex.core.shard.journal.quorum_mut()
            && let Ok(proposal) = journal.replica_mut().propose_progress(progress)
        {
            journal.send(proposal);
        }
    }
}

/// Returns whether the shard has any keys, even hidden or expired ones, functions or indexes.
pub(crate) fn has_data(core: &Core) -> bool {
    core.engine.stored_len() > 0 || !core.engine.catalog.is_empty()
}

/// Returns the replica if this node serves as the shard's leader.
fn leader(core: &Core) -> Option<&Replica> {
    let journal = &core.shard.journal;
    journal.serving().filter(|_| journal.is_whole())?;
    Some(journal.quorum()?.replica())
}

/// Returns whether nothing may be logged now. Slot records take effect when they commit, and must
/// not delete the keys of later records.
fn must_wait(ex: &mut Executor) -> bool {
    let core = &ex.core;
    if holds_all_writes(core) {
        ex.huge_values.await_one(core);
        return true;
    }
    !leader(core).is_some_and(|it| it.may_mirror() && it.pending_records().is_empty())
        || !has_room_in_log(core)
        || core.engine.snapshot_writable_bytes() > pending_limit(core)
        || core.pause().is_some()
}

fn begin(ex: &mut Executor) -> Option<MirrorPlan> {
    let (core, mirror) = (&mut ex.core, &mut ex.standby.mirror);
    if let Some(session) = mirror.session.take() {
        session.abort_units(core);
    }
    // Pending entries may advance the position.
    let replica = leader(core).filter(|it| it.may_mirror() && it.pending_len() == 0)?;
    let pairing = replica.pairing()?;
    mirror.number += 1;
    mirror.session = Some(Box::new(Session {
        leadership: replica.serving()?,
        order: (pairing.id, pairing.copy),
        reached: pairing.role.position(),
        complete_ms: match pairing.role {
            Role::Mirror(Progress::At { complete_ms, .. }) => complete_ms,
            _ => 0,
        },
        logged_ms: 0,
        snapshot: None,
        long: VecDeque::new(),
        unit: None,
        prefetch: None,
    }));
    Some(MirrorPlan {
        session: mirror.number,
        position: pairing.role.position(),
        request: LoadRequest {
            checksum: true,
            databases: Some(Databases::of(&core.settings)),
            memory: core.host.snapshot_reserve(),
            ..load_request(core)
        },
    })
}

/// Runs a step of the session `number`, and ends the session if it fails.
fn in_session<T>(
    ex: &mut Executor,
    number: u64,
    step: impl FnOnce(&mut Executor, &mut Session) -> Result<T, MirrorError>,
) -> Result<T, MirrorError> {
    ex.core.expect_flushed();
    let mirror = &mut ex.standby.mirror;
    mirror.end_stale_session(&mut ex.core);
    let session = mirror.session.take_if(|_| mirror.number == number);
    let mut session = session.ok_or(MirrorError::Ended)?;
    let result = step(ex, &mut session);
    match result {
        Ok(_) => ex.standby.mirror.session = Some(session),
        Err(_) => session.abort_units(&mut ex.core),
    }
    result
}
