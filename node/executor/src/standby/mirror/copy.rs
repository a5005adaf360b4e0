//! Writes a snapshot of the source to the mirror's log, key by key, like the RDB file of an external
//! primary. Only the last entry has a position, so an interrupted copy starts again.

use super::{MirrorError, Session, delete_data, has_data, must_wait};
use crate::core::files::Loaded;
use crate::executor::Executor;
use crate::persistence::rdb::load::{SyncEnd, put_definition};
use crate::replication::replica::Taken;
use crate::replication::replica::logged::LACKS_MEMORY;
use crate::replication::replica::logged_file::{admit_piece, log_keys};
use holdfast_engine::key_slot;
use holdfast_feed::Snapshot;

pub(super) fn begin(
    ex: &mut Executor,
    session: &mut Session,
    snapshot: Snapshot,
) -> Result<bool, MirrorError> {
    if session.reached.is_some() || session.snapshot.is_some() {
        return Err(MirrorError::Ended);
    }
    if must_wait(ex) {
        return Ok(false);
    }
    if ex.core.shard.journal.slots().map(|it| it.hidden()) != Some(snapshot.slots.hidden()) {
        return Err(failure(
            "The source's snapshot has held keys or an unfinished slot move",
        ));
    }
    if has_data(&ex.core) {
        delete_data(ex);
        ex.flush_effects();
    }
    session.snapshot = Some(snapshot);
    Ok(true)
}

pub(super) fn log_piece(
    ex: &mut Executor,
    session: &mut Session,
    piece: Loaded,
) -> Result<Taken, MirrorError> {
    let snapshot = session.snapshot.as_ref().ok_or(MirrorError::Ended)?;
    if must_wait(ex) || !admit_piece(ex, &mut session.long, &piece).map_err(failure)? {
        return Ok(Taken::Later(piece));
    }
    match piece {
        Loaded::Definition(kind, text) => {
            put_definition(&mut ex.core, kind, &text)
                .map_err(|()| failure("A definition in the source's snapshot has no name"))?;
            ex.core.fx.propagate(0, &kind.load(&text));
        }
        Loaded::Keys(mut batch) => {
            let is_wanted = |key: &[u8]| !snapshot.emptied.contains(key_slot(key));
            let long = log_keys(&mut ex.core, &mut batch, is_wanted);
            session.long.extend(long.map_err(|text| failure(&text))?);
            return Ok(Taken::Piece(Some(batch)));
        }
        Loaded::Failed(it) => return Err(failure(&it.lines.join(". "))),
        Loaded::End => {
            let (position, time_ms) = (snapshot.position, snapshot.clock_ms.or(snapshot.time_ms));
            session.snapshot = None;
            session.log_progress(ex, position, time_ms);
            ex.core.engine.note_replaced();
            ex.blocked.signal_exchanged(&mut ex.core, &[None]);
            ex.note_background_writes();
            return Ok(Taken::End(SyncEnd::Loaded));
        }
        Loaded::Accepted
        | Loaded::Aux(..)
        | Loaded::Expect { .. }
        | Loaded::EmptyKey(_)
        | Loaded::SlotImport(..) => {}
    }
    Ok(Taken::Piece(None))
}

fn failure(text: &str) -> MirrorError {
    match text {
        LACKS_MEMORY => MirrorError::Memory,
        _ => MirrorError::Failed(text.into()),
    }
}
