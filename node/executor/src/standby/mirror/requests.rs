//! [Requests](crate::requests) of the link from a mirror to its source. An error ends the session,
//! and `false` means that the request must be repeated after a short delay.

use super::{MirrorError, MirrorPlan, Mirrored, Records, copy, in_session, records};
use crate::core::files::Loaded;
use crate::mailbox::requests;
use crate::replication::replica::Taken;
use holdfast_feed::{Position, Snapshot};
use holdfast_slot_migration::SlotRecord;

requests! { ex:
    /// Ends the previous session, and starts another if the mirror can read now.
    BeginMirror() -> Option<MirrorPlan> { super::begin(ex) }
    /// Starts the initial copy, and deletes what an earlier attempt has left.
    BeginCopy(session: u64, snapshot: Box<Snapshot>) -> Result<bool, MirrorError> {
        in_session(ex, session, |ex, it| copy::begin(ex, it, *snapshot))
    }
    /// Logs the next item of the snapshot. [`Taken::End`] means that the copy has succeeded.
    CopyPiece(session: u64, piece: Loaded) -> Result<Taken, MirrorError> {
        in_session(ex, session, |ex, it| copy::log_piece(ex, it, piece))
    }
    /// Applies and logs records for one time slice.
    MirrorRecords(session: u64, batch: Records) -> Result<Mirrored, MirrorError> {
        in_session(ex, session, |ex, it| records::advance(ex, it, batch))
    }
    /// Proposes slot records, of which the last advances the mirror to `position`.
    MirrorSlots(session: u64, slots: Vec<SlotRecord>, position: Option<Position>) -> Result<bool, MirrorError> {
        in_session(ex, session, |ex, it| records::log_slots(ex, it, slots, position))
    }
}
