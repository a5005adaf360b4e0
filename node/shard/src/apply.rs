//! Applies committed log entries to the engine and the slot state, identically on every member.

use super::replica::{Broken, RecordId, Replica, Step};
use crate::JournalPos;
use holdfast_engine::{ApplyError, ApplyState, Engine};
use holdfast_ids::SlotRanges;
use holdfast_raft_log::Committed;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_slot_migration::{Applied, SlotError, SlotRecord};

/// A slot record (a log entry that changes the shard's slots) that has been applied. Each one is
/// reported to the control thread.
#[derive(Clone, Debug)]
pub struct AppliedRecord {
    /// The record's id, if this node proposed it.
    pub mine: Option<RecordId>,
    pub record: SlotRecord,
    /// The result of applying the record.
    pub outcome: Result<Applied, SlotError>,
}

/// The result of applying one entry.
#[derive(Debug)]
pub enum Effect {
    /// The caller has nothing to act on.
    Nothing,
    /// The entry holds writes that this node has already executed. They are now committed up to
    /// this position.
    Mine(JournalPos),
    /// This node is logging a large write in several parts, and one part was committed. The fields
    /// are the write's unit id and the part's length.
    MyPart(u64, usize),
    /// A slot record was applied or rejected.
    Record(Box<AppliedRecord>),
    /// The entry was not applied, because memory holds writes that will never commit. The caller
    /// must rebuild the in-memory state and retry; see [`Step::Rebuild`].
    Rebuild,
}

/// A fatal error while applying an entry. The node must stop.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The log contradicts this node's data.
    #[error("{0}")]
    Broken(#[from] Broken),
    /// The engine rejected the effects, so its state differs from that of the node that produced
    /// them.
    #[error(
        "log entry {index} cannot be applied here: {error}. Run 'holdfast-server log-entry' to \
         inspect it and see the recovery options"
    )]
    Effects { index: u64, error: String },
    /// The entry is valid, so it must not be skipped.
    #[error(
        "log entry {index} needs a cold value: {error}. Check the disk and restart this node, or \
         replace it"
    )]
    Unreadable { index: u64, error: String },
}

/// Applies one committed entry.
///
/// `now_ms` is the Unix time, used only for state that the entry does not determine, such as access
/// times. `state` must be fresh, and collects the changes that the caller wants reported.
///
/// # Errors
/// See [`Fault`]. The node must stop.
pub fn apply(
    engine: &mut Engine,
    replica: &mut Replica,
    entry: &Committed,
    now_ms: u64,
    state: &mut ApplyState,
) -> Result<Effect, Fault> {
    let refused = |cause: ApplyError| {
        let (index, error) = (entry.index, cause.to_string());
        match cause {
            ApplyError::Unreadable(_) => Fault::Unreadable { index, error },
            _ => Fault::Effects { index, error },
        }
    };
    state.may_lose_keys = true;
    Ok(match replica.on_committed(entry)? {
        Step::Nothing => Effect::Nothing,
        Step::Mine(upto) => Effect::Mine(upto),
        Step::MyPart(unit, len) => Effect::MyPart(unit, len),
        Step::Effects(effects) => {
            engine.apply(&effects, state, now_ms).map_err(refused)?;
            Effect::Nothing
        }
        Step::Unit(effects) => {
            let applied = engine.apply_outline(&effects, state, now_ms);
            applied.map_err(refused)?;
            Effect::Nothing
        }
        Step::Record {
            mine,
            record,
            outcome,
        } => {
            if let Ok(applied) = &outcome {
                follow(engine, replica, applied);
            }
            Effect::Record(Box::new(AppliedRecord {
                mine,
                record: *record,
                outcome,
            }))
        }
        Step::Rebuild => Effect::Rebuild,
    })
}

/// Updates the keyspace to reflect an applied slot record.
fn follow(engine: &mut Engine, replica: &Replica, applied: &Applied) {
    if let Some(slots) = emptied(applied) {
        engine.flush_slots(&slots.to_set());
    }
    if let Some(slots) = given_up(applied) {
        engine.note_lost_slots(&slots.to_set());
    }
    match applied {
        Applied::StagingBegun(..)
        | Applied::StagingDropped(..)
        | Applied::AsideDropped(..)
        | Applied::Adopted(..)
        | Applied::PutAside(..) => hide_staged(engine, replica),
        Applied::HandedOff(..)
        | Applied::Assigned(_)
        | Applied::Unassigned(_)
        | Applied::Exported(_)
        | Applied::ExportAborted(..)
        | Applied::Staged(_)
        | Applied::Claimed(_)
        | Applied::ClaimDropped(..)
        | Applied::Forgotten(..)
        | Applied::Rebuilt
        | Applied::SlotMarked(_) => {}
    }
}

/// Returns the slots whose keys a slot record deletes. All other slots keep their keys, regardless
/// of ownership.
pub fn emptied(applied: &Applied) -> Option<&SlotRanges> {
    match applied {
        Applied::HandedOff(..) if injected("source_keeps_serving") => None,
        Applied::HandedOff(_, job) => Some(&job.slots),
        // Leftover keys in a slot that this shard does not own must not mix with imported ones.
        Applied::StagingBegun(_, job) | Applied::StagingDropped(_, job) => Some(&job.slots),
        Applied::AsideDropped(_, aside) => Some(&aside.slots),
        Applied::Adopted(..)
        | Applied::PutAside(..)
        | Applied::Assigned(_)
        | Applied::Unassigned(_)
        | Applied::Exported(_)
        | Applied::ExportAborted(..)
        | Applied::Staged(_)
        | Applied::Claimed(_)
        | Applied::ClaimDropped(..)
        | Applied::Forgotten(..)
        | Applied::Rebuilt
        | Applied::SlotMarked(_) => None,
    }
}

/// Returns the slots that other shards may write to from now on, whether or not their keys are
/// still stored here.
fn given_up(applied: &Applied) -> Option<&SlotRanges> {
    match applied {
        Applied::HandedOff(_, job) => Some(&job.slots),
        Applied::PutAside(_, aside) => Some(&aside.slots),
        Applied::Unassigned(slots) => Some(slots),
        Applied::StagingBegun(..)
        | Applied::StagingDropped(..)
        | Applied::AsideDropped(..)
        | Applied::Adopted(..)
        | Applied::Assigned(_)
        | Applied::Exported(_)
        | Applied::ExportAborted(..)
        | Applied::Staged(_)
        | Applied::Claimed(_)
        | Applied::ClaimDropped(..)
        | Applied::Forgotten(..)
        | Applied::Rebuilt
        | Applied::SlotMarked(_) => None,
    }
}

/// Updates which slots are hidden from clients: those that are still being imported, and those that
/// another shard has taken over but whose keys are kept here for recovery.
pub fn hide_staged(engine: &mut Engine, replica: &Replica) {
    engine.set_hidden_slots(replica.slots().hidden());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Body, Entry, Level};
    use bytes::Bytes;
    use holdfast_engine::{BadPayload, EngineConfig, Value, ValueCodec, ValueRef, key_slot};
    use holdfast_ids::{JobId, MemberId, NodeId, ShardId, SlotEpoch};
    use holdfast_slot_migration::{ShardSlots, SlotEpochs};

    struct NoCodec;

    impl ValueCodec for NoCodec {
        fn dump(&self, _: ValueRef<'_>) -> Vec<u8> {
            Vec::new()
        }

        fn load(&self, _: &[u8]) -> Result<Value, BadPayload> {
            Err(BadPayload::VersionOrChecksum)
        }
    }

    const ME: ShardId = ShardId([9; 20]);
    const OTHER: ShardId = ShardId([3; 20]);
    const JOB: JobId = JobId([1; 20]);

    fn slots() -> SlotRanges {
        SlotRanges::single(key_slot(b"k"))
    }

    /// A member that applies entries logged by another.
    struct Member {
        engine: Engine,
        replica: Replica,
        index: u64,
    }

    impl Member {
        fn new() -> Member {
            let config = EngineConfig {
                cluster: true,
                ..EngineConfig::default()
            };
            Member {
                engine: Engine::new(config, Box::new(NoCodec)),
                replica: Replica::new(MemberId([1; 20]), ShardSlots::new(ME))
                    .at_level(Level::NEWEST),
                index: 0,
            }
        }

        fn read(&mut self, body: Body) -> Result<Effect, Fault> {
            let entry = Entry::new(self.replica.position().0, body);
            let payload = entry.encode(Level::NEWEST);
            self.index += 1;
            let entry = Committed {
                index: self.index,
                term: 1,
                leader: MemberId([2; 20]),
                payload: Some(payload.expect("the newest level")),
            };
            let state = &mut ApplyState::default();
            apply(&mut self.engine, &mut self.replica, &entry, 0, state)
        }

        fn set(&mut self) {
            let effects = Bytes::from_static(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n");
            assert!(self.read(Body::Effects(effects)).is_ok());
        }

        fn record(&mut self, record: SlotRecord) {
            let done = self.read(Body::Record(record));
            let is_done = matches!(&done, Ok(Effect::Record(it)) if it.outcome.is_ok());
            assert!(is_done, "{done:?}");
        }

        /// Returns the number of keys in the slot, as `[stored, visible to clients]`.
        fn keys(&self) -> [usize; 2] {
            let slot = key_slot(b"k");
            let engine = &self.engine;
            [engine.slot_len_in(0, slot), engine.slot_count_in(0, slot)]
        }
    }

    /// Returns a member that owns the slot and has one key in it.
    fn owner() -> Member {
        let (mut member, slots) = (Member::new(), slots());
        member.record(SlotRecord::Assign { slots, taken: 1 });
        member.set();
        assert_eq!(member.keys(), [1, 1]);
        member
    }

    fn stage() -> SlotRecord {
        SlotRecord::Stage {
            job: JOB,
            slots: slots(),
            source: OTHER,
            source_node: NodeId([3; 20]),
            epochs: SlotEpochs::uniform(&slots(), SlotEpoch::taken(1, OTHER)),
        }
    }

    #[test]
    fn only_hand_off_deletes_a_slots_keys() {
        let mut member = owner();
        member.record(SlotRecord::Export {
            job: JOB,
            slots: slots(),
            target: OTHER,
            target_node: NodeId([3; 20]),
        });
        assert_eq!(member.keys(), [1, 1]);
        member.record(SlotRecord::HandOff { job: JOB });
        assert_eq!(member.keys(), [0, 0]);
        let mut member = owner();
        member.record(SlotRecord::Unassign { slots: slots() });
        assert_eq!(member.keys(), [1, 1], "they may be the only ones");
    }

    #[test]
    fn held_keys_are_hidden_until_dropped_or_taken() {
        for is_taken in [false, true] {
            let mut member = owner();
            member.record(SlotRecord::PutAside {
                job: JOB,
                slots: slots(),
                owner: OTHER,
                epochs: SlotEpochs::uniform(&slots(), SlotEpoch::taken(2, OTHER)),
            });
            assert_eq!(member.keys(), [1, 0]);
            let (job, taken) = (JOB, 3);
            let (end, left) = match is_taken {
                true => (SlotRecord::Take { job, taken }, [1, 1]),
                false => (SlotRecord::Abort { job }, [0, 0]),
            };
            member.record(end);
            assert_eq!(member.keys(), left);
        }
    }

    /// Staging empties a slot, and hides its imported keys until adoption. Keys left by an earlier
    /// migration must not mix with the imported keys.
    #[test]
    fn staging_empties_the_slot_and_hides_keys_until_adoption() {
        for is_adopted in [false, true] {
            let mut member = Member::new();
            member.set();
            member.record(stage());
            assert_eq!(member.keys(), [0, 0]);
            member.set();
            assert_eq!(member.keys(), [1, 0]);
            let job = JOB;
            if is_adopted {
                member.record(SlotRecord::Staged { job, position: 1 });
                member.record(SlotRecord::Adopt { job });
                assert_eq!(member.keys(), [1, 1]);
            } else {
                member.record(SlotRecord::Abort { job });
                assert_eq!(member.keys(), [0, 0]);
                member.set();
                assert_eq!(member.keys(), [1, 1], "the slot is no longer hidden");
            }
        }
    }

    /// A member must stop at effects that it cannot apply. Continuing would make its data diverge
    /// from the other members'.
    #[test]
    fn a_member_stops_at_effects_that_it_cannot_apply() {
        let effects = Bytes::from_static(b"*1\r\n$6\r\nNOSUCH\r\n");
        let refused = owner().read(Body::Effects(effects));
        let is_named = matches!(refused, Err(Fault::Effects { index: 3, .. }));
        assert!(is_named, "{refused:?}");
    }
}
