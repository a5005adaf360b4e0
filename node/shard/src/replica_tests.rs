//! Tests for [`super::replica`].

use super::entry::{Body, Entry, EntryError, Level};
use super::origin::{Origin, Reached};
use super::replica::*;
use super::state::ShardState;
use super::unit::Piece;
use crate::JournalPos;
use bytes::Bytes;
use holdfast_ids::{JobId, MemberId, NodeId, ShardId, SlotEpoch, SlotRanges};
use holdfast_raft_log::{Committed, EntryId, Leadership, LeadershipId};
use holdfast_slot_migration::{Applied, ShardSlots, SlotEpochs, SlotRecord};
use proptest::prelude::*;
use std::collections::VecDeque;

const ME: MemberId = MemberId([1; 20]);
const OTHER: MemberId = MemberId([2; 20]);

fn replica() -> Replica {
    Replica::new(ME, ShardSlots::new(ShardId([9; 20])))
}

fn leadership(term: u64, first_index: u64) -> Leadership {
    Leadership::Leader(LeadershipId { term, first_index })
}

fn entry(index: u64, term: u64, leader: MemberId, payload: Option<Bytes>) -> Committed {
    Committed {
        index,
        term,
        leader,
        payload,
    }
}

fn effects(start: u64, bytes: &'static [u8]) -> Bytes {
    Entry::new(start, Body::Effects(Bytes::from_static(bytes)))
        .encode(Level::FIRST)
        .unwrap()
}

/// Returns a leader of term 1 (from index 0) with two pending proposals of 3 and 2 bytes.
fn leading() -> (Replica, Vec<Proposal>) {
    let mut replica = replica();
    assert!(!replica.on_leadership(leadership(1, 0)));
    assert!(matches!(
        replica.on_committed(&entry(0, 1, ME, None)),
        Ok(Step::Nothing)
    ));
    let one = replica.propose_effects(b"abc").unwrap();
    let two = replica.propose_effects(b"de").unwrap();
    (replica, vec![one, two])
}

#[test]
fn a_leaders_own_entries_commit_in_order() {
    let (mut replica, proposals) = leading();
    assert_eq!(
        (replica.position(), replica.committed()),
        (JournalPos(5), JournalPos(0))
    );
    let mark = replica.mark();
    for (i, (proposal, end)) in proposals.into_iter().zip([3, 5]).enumerate() {
        assert!(!replica.is_settled(mark));
        let step = replica.on_committed(&entry(i as u64 + 1, 1, ME, Some(proposal.payload)));
        assert!(
            matches!(step, Ok(Step::Mine(at)) if at == JournalPos(end)),
            "{step:?}"
        );
    }
    assert!(replica.is_settled(mark));
    assert_eq!(replica.committed(), JournalPos(5));
}

#[test]
fn own_effects_are_recognized() {
    let (mut replica, proposals) = leading();
    let job = JobId([1; 20]);
    let (_, record) = replica.propose_record(SlotRecord::HandOff { job }).unwrap();
    let is_own = |payloads: &[Option<&Bytes>], term, leader| {
        let entries = payloads.iter().zip(1..);
        let entries = entries.map(|(payload, at)| entry(at, term, leader, payload.cloned()));
        replica.are_own_effects(&entries.collect::<VecDeque<_>>())
    };
    let [one, two] = [0, 1].map(|at: usize| Some(&proposals[at].payload));
    assert!(is_own(&[one], 1, ME));
    assert!(is_own(&[one, two], 1, ME));
    assert!(!is_own(&[one, two, Some(&record.payload)], 1, ME));
    assert!(!is_own(&[None], 1, ME));
    assert!(!is_own(&[one], 1, OTHER));
    assert!(!is_own(&[one], 2, ME));
}

#[test]
fn the_entry_of_a_position_is_known_once_it_is_committed() {
    let (mut replica, proposals) = leading();
    assert_eq!(replica.entry_of(JournalPos(0)), Some(0));
    assert_eq!(replica.entry_of(JournalPos(3)), None);
    for (i, proposal) in proposals.into_iter().enumerate() {
        let committed = entry(i as u64 + 1, 1, ME, Some(proposal.payload));
        assert!(replica.on_committed(&committed).is_ok());
    }
    for (position, index) in [(1, 1), (3, 1), (4, 2), (5, 2)] {
        assert_eq!(replica.entry_of(JournalPos(position)), Some(index));
    }
    assert_eq!(replica.entry_of(JournalPos(6)), None);
    for i in 0..ENDS_MAX as u64 {
        let effects = replica.propose_effects(b"x").unwrap();
        let committed = entry(i + 3, 1, ME, Some(effects.payload));
        assert!(replica.on_committed(&committed).is_ok());
    }
    // A forgotten position maps to a later entry. That is safe, because a log with the later entry
    // also has the earlier one.
    assert_eq!(replica.entry_of(JournalPos(3)), Some(3));
}

#[test]
fn skipped_proposal_is_fatal() {
    let (mut replica, proposals) = leading();
    let step = replica.on_committed(&entry(1, 1, ME, Some(proposals[1].payload.clone())));
    assert_eq!(
        step.unwrap_err(),
        Broken::NotMine {
            index: 1,
            start: 3,
            expected: 0
        }
    );
}

#[test]
fn deposed_leader_keeps_committed_writes_and_rebuilds() {
    let (mut replica, proposals) = leading();
    assert!(!replica.on_leadership(Leadership::Follower {
        leader: None,
        term: 2
    }));
    assert_eq!(replica.serving(), None);
    assert_eq!(replica.propose_effects(b"x"), Err(NotServing));
    let first = replica.on_committed(&entry(1, 1, ME, Some(proposals[0].payload.clone())));
    assert!(matches!(first, Ok(Step::Mine(JournalPos(3)))));
    // The new leader's first entry proves that the second proposal will never commit.
    assert!(matches!(
        replica.on_committed(&entry(2, 2, OTHER, None)),
        Ok(Step::Rebuild)
    ));
    assert_eq!(replica.last_applied().map(|last| last.index), Some(1));
}

#[test]
fn a_later_leader_of_the_same_term_takes_over_as_well() {
    let (mut replica, _) = leading();
    let step = replica.on_committed(&entry(1, 1, OTHER, Some(effects(0, b"zz"))));
    assert!(matches!(step, Ok(Step::Rebuild)), "{step:?}");
    assert_eq!(replica.last_applied().map(|last| last.index), Some(0));
}

#[test]
fn all_committed_means_nothing_to_rebuild() {
    let (mut replica, proposals) = leading();
    assert!(!replica.on_leadership(Leadership::Follower {
        leader: None,
        term: 1
    }));
    for (i, proposal) in proposals.into_iter().enumerate() {
        replica
            .on_committed(&entry(i as u64 + 1, 1, ME, Some(proposal.payload)))
            .unwrap();
    }
    let step = replica.on_committed(&entry(3, 2, OTHER, Some(effects(5, b"zz"))));
    assert!(matches!(step, Ok(Step::Effects(ref e)) if e.as_ref() == b"zz"));
    assert_eq!(replica.position(), JournalPos(7));
}

#[test]
fn a_new_leadership_with_something_pending_serves_only_after_a_rebuild() {
    let (mut replica, _) = leading();
    assert!(replica.on_leadership(leadership(1, 7)));
    assert_eq!(replica.serving(), None);
}

/// Checks that a stale leadership notification is ignored. Otherwise the node would execute writes
/// that are never logged, and answer no reads until the next write.
#[test]
fn stale_leadership_notification_is_ignored() {
    for term in [1, 2] {
        let mut replica = replica();
        let first = replica.on_committed(&entry(3, term, OTHER, None));
        assert!(matches!(first, Ok(Step::Nothing)), "{first:?}");
        assert!(!replica.on_leadership(leadership(1, 2)));
        assert_eq!(replica.serving(), None);
        let (leader, term) = (None, term);
        assert_eq!(*replica.leadership(), Leadership::Follower { leader, term });
        assert!(!replica.on_leadership(leadership(3, 4)));
        assert!(replica.serving().is_some());
    }
}

#[test]
fn own_entries_from_before_a_restart_are_applied() {
    let mut replica = replica();
    let step = replica.on_committed(&entry(4, 1, ME, Some(effects(0, b"abc"))));
    assert!(matches!(step, Ok(Step::Effects(_))));
    assert_eq!(replica.committed(), JournalPos(3));
}

#[test]
fn gaps_and_reordering_are_fatal() {
    let mut replica = replica();
    replica
        .on_committed(&entry(4, 1, OTHER, Some(effects(0, b"abc"))))
        .unwrap();
    let gap = replica.on_committed(&entry(5, 1, OTHER, Some(effects(4, b"x"))));
    assert_eq!(
        gap.unwrap_err(),
        Broken::Gap {
            index: 5,
            start: 4,
            at: 3
        }
    );
    let again = replica.on_committed(&entry(4, 1, OTHER, None));
    assert_eq!(again.unwrap_err(), Broken::Order { index: 4, last: 4 });
}

#[test]
fn records_take_effect_when_committed() {
    let (mut replica, proposals) = leading();
    let slots = SlotRanges::new(&[(0, 99)]).unwrap();
    let (id, proposal) = replica
        .propose_record(SlotRecord::Assign { slots, taken: 1 })
        .unwrap();
    assert!(!replica.slots().owns(7));
    assert_eq!(replica.pending_records(), [id]);
    for (i, proposal) in proposals.into_iter().enumerate() {
        replica
            .on_committed(&entry(i as u64 + 1, 1, ME, Some(proposal.payload)))
            .unwrap();
    }
    match replica
        .on_committed(&entry(3, 1, ME, Some(proposal.payload)))
        .unwrap()
    {
        Step::Record { mine, outcome, .. } => {
            assert_eq!(mine, Some(id));
            assert!(matches!(outcome, Ok(Applied::Assigned(_))));
        }
        step => panic!("{step:?}"),
    }
    assert!(replica.slots().owns(7));
    assert_eq!(replica.pending_len(), 0);
}

fn leader(level: Level) -> Replica {
    let mut replica = replica().at_level(level);
    assert!(!replica.on_leadership(leadership(1, 0)));
    replica
        .on_committed(&entry(0, 1, ME, None))
        .expect("the entry that opens the leadership");
    replica
}

fn follower(level: Level) -> Replica {
    let mut replica = Replica::new(OTHER, ShardSlots::new(ShardId([9; 20]))).at_level(level);
    replica
        .on_committed(&entry(0, 1, ME, None))
        .expect("the entry that opens the leadership");
    replica
}

#[test]
fn reassigning_exported_slots_waits_for_epochs() {
    let slots = |from, to| SlotRanges::new(&[(from, to)]).expect("slots");
    let assign = |slots| SlotRecord::Assign { slots, taken: 3 };
    let job = JobId([4; 20]);
    let export = SlotRecord::Export {
        job,
        slots: slots(5, 6),
        target: ShardId([8; 20]),
        target_node: NodeId([7; 20]),
    };
    for (level, waits) in [(Level::FIRST, Some(5)), (Level::UNITS, None)] {
        let mut leader = leader(level);
        let records = [
            assign(slots(0, 9)),
            export.clone(),
            SlotRecord::HandOff { job },
        ];
        for (at, record) in records.into_iter().enumerate() {
            let (_, proposal) = leader.propose_record(record).expect("it leads");
            let entry = entry(at as u64 + 1, 1, ME, Some(proposal.payload));
            let step = leader.on_committed(&entry);
            assert!(
                matches!(step, Ok(Step::Record { outcome: Ok(_), .. })),
                "{step:?}"
            );
            // From the `Export` record on, reassigning the slot must wait, because the `HandOff`
            // record that gives the slot away may already have been proposed.
            let expected = waits.filter(|_| at > 0);
            assert_eq!(leader.waits_for_epochs(&assign(slots(5, 5))), expected);
        }
        assert_eq!(leader.waits_for_epochs(&assign(slots(10, 12))), None);
    }
}

/// Returns the effects that an entry yields on a node that did not propose it.
fn applied(step: Result<Step, Broken>) -> Option<Bytes> {
    match step.expect("an entry that fits") {
        Step::Effects(effects) => Some(effects),
        Step::Unit(effects) => Some(effects.to_vec().into()),
        Step::Nothing => None,
        step => panic!("{step:?}"),
    }
}

/// Proposes a large write and returns its log entries 1 to 4: the first part, an unrelated write,
/// the second part, and the final entry.
fn a_unit(leader: &mut Replica) -> Vec<Bytes> {
    let unit = leader.begin_unit().expect("units are known");
    let mut log = Vec::new();
    let (from, part) = leader
        .propose_part(unit, Bytes::from_static(b"0123"))
        .expect("as the leader");
    assert_eq!(from, 0);
    log.push(part.payload);
    let between = leader.propose_effects(b"between");
    log.push(between.expect("as the leader").payload);
    let (from, part) = leader
        .propose_part(unit, Bytes::from_static(b"4567"))
        .expect("as the leader");
    assert_eq!(from, 4);
    log.push(part.payload);
    let pieces = vec![
        Piece::Literal(Bytes::from_static(b"SET ")),
        Piece::Logged { from: 2, len: 5 },
    ];
    let end = leader.propose_unit(unit, pieces).expect("as the leader");
    log.push(end.payload);
    log
}

#[test]
fn a_unit_takes_effect_with_its_last_entry() {
    let (mut leader, mut follower) = (leader(Level::UNITS), follower(Level::UNITS));
    let log = a_unit(&mut leader);
    assert_eq!(leader.position(), JournalPos(16));
    let mut effects = Vec::new();
    for (payload, index) in log.into_iter().zip(1..) {
        let entry = entry(index, 1, ME, Some(payload));
        leader.on_committed(&entry).expect("its own entry");
        effects.push(applied(follower.on_committed(&entry)));
        assert_eq!(leader.committed(), follower.committed());
    }
    let seen: Vec<Option<&[u8]>> = effects.iter().map(Option::as_deref).collect();
    assert_eq!(
        seen,
        [None, Some(&b"between"[..]), None, Some(b"SET 23456")]
    );
    assert_eq!(leader.pending_bytes(), (0, 0));
    assert_eq!(follower.unit_bytes(), 0);
}

#[test]
fn new_term_discards_open_units() {
    let (mut leader, mut follower) = (leader(Level::UNITS), follower(Level::UNITS));
    let mut log = a_unit(&mut leader);
    let end = log.pop();
    for (payload, index) in log.into_iter().zip(1..) {
        follower
            .on_committed(&entry(index, 1, ME, Some(payload)))
            .expect("an entry that fits");
    }
    assert_eq!(follower.unit_bytes(), 8);
    assert_eq!(
        applied(follower.on_committed(&entry(4, 2, OTHER, None))),
        None
    );
    assert_eq!(
        (follower.unit_bytes(), follower.position()),
        (0, JournalPos(7))
    );
    // The new term discarded the parts, so the write's final entry must now fail. A valid log never
    // contains this sequence.
    let late = follower.on_committed(&entry(5, 2, OTHER, end));
    assert!(
        matches!(late, Err(Broken::Unit { index: 5, .. })),
        "{late:?}"
    );
}

#[test]
fn new_leadership_in_same_term_aborts_stale_units() {
    let mut leader = leader(Level::UNITS);
    let unit = leader.begin_unit().expect("units are known");
    let part = leader.propose_part(unit, Bytes::from_static(b"x"));
    let payload = part.expect("as the leader").1.payload;
    leader
        .on_committed(&entry(1, 1, ME, Some(payload)))
        .expect("its own entry");
    assert_eq!(leader.stale_units(), [0u64; 0]);
    assert!(!leader.on_leadership(Leadership::Follower {
        leader: None,
        term: 1
    }));
    assert!(!leader.on_leadership(leadership(1, 2)));
    assert_eq!(leader.stale_units(), [unit]);
    let abort = leader.propose_abort(unit).expect("as the leader");
    assert_eq!(leader.stale_units(), [0u64; 0], "once is enough");
    leader
        .on_committed(&entry(3, 1, ME, Some(abort.payload)))
        .expect("its own entry");
    let at = EntryId {
        term: 1,
        leader: ME,
        index: 3,
    };
    assert_eq!(leader.covers(), Some((at, at)));
}

/// A leader cannot complete a multi-part write that it began in an earlier period of leadership.
/// Some parts may be missing from the log, and an entry that referred to them would stop every
/// member.
#[test]
fn a_unit_of_an_earlier_leadership_takes_no_effect() {
    let mut leader = leader(Level::UNITS);
    let unit = leader.begin_unit().expect("units are known");
    let part = leader.propose_part(unit, Bytes::from_static(b"x"));
    assert!(part.is_ok());
    assert!(!leader.on_leadership(leadership(1, 2)));
    let pieces = vec![Piece::Logged { from: 0, len: 1 }];
    assert_eq!(leader.propose_unit(unit, pieces), Err(NotServing));
}

/// Parts of a command that was never executed do not change memory, so losing them needs no
/// rebuild.
#[test]
fn lost_parts_need_no_rebuild() {
    let begun = || {
        let mut leader = leader(Level::UNITS);
        let unit = leader.begin_unit().expect("units are known");
        let part = leader.propose_part(unit, Bytes::from_static(b"x"));
        assert!(part.is_ok());
        leader
    };
    let mut deposed = begun();
    let mark = deposed.mark();
    let later = deposed.on_committed(&entry(1, 2, OTHER, Some(effects(0, b"abc"))));
    assert_eq!(applied(later).as_deref(), Some(&b"abc"[..]));
    assert!(deposed.is_settled(mark));

    let mut again = begun();
    assert!(!again.on_leadership(leadership(1, 5)));
    assert!(again.serving().is_some());
    let effects = again.propose_effects(b"abc");
    let payload = effects.expect("as the leader").payload;
    let mine = again.on_committed(&entry(6, 1, ME, Some(payload)));
    assert!(matches!(mine, Ok(Step::Mine(JournalPos(3)))), "{mine:?}");
}

#[test]
fn units_wait_for_their_level() {
    let (mut leader, mut follower) = (leader(Level::FIRST), follower(Level::FIRST));
    assert_eq!(leader.begin_unit(), None);
    let raise = leader.propose_level(Level::NEWEST).expect("a higher one");
    assert_eq!(leader.propose_level(Level::NEWEST), None, "once is enough");
    assert_eq!(leader.begin_unit(), None, "it is not in force yet");
    assert_eq!(leader.next_level(), Level::NEWEST);
    let entry = entry(1, 1, ME, Some(raise.payload));
    for replica in [&mut leader, &mut follower] {
        assert!(matches!(replica.on_committed(&entry), Ok(Step::Nothing)));
        assert_eq!(replica.level(), Level::NEWEST);
    }
    assert!(leader.begin_unit().is_some());
    assert_eq!(leader.propose_level(Level::NEWEST), None);
}

/// Applying a `Rebuilt` record marks all slot imports in progress as rebuilt and raises the format
/// level. This must work although the offline tool that writes the record knows neither the stream
/// position nor the slots.
#[test]
fn rebuilt_record_marks_stagings_and_raises_the_level() {
    let mut replica = follower(Level::FUNCTIONS);
    let job = JobId([1; 20]);
    let stage = SlotRecord::Stage {
        job,
        slots: SlotRanges::single(7),
        source: ShardId([3; 20]),
        source_node: NodeId([3; 20]),
        epochs: Default::default(),
    };
    let record = |start, record, level| Entry::new(start, Body::Record(record)).encode(level).ok();
    let log = [
        Some(effects(0, b"abc")),
        record(3, stage, Level::FIRST),
        record(0, SlotRecord::Rebuilt, Level::REBUILT),
        Some(effects(3, b"de")),
    ];
    for (index, payload) in (1..).zip(log) {
        let step = replica.on_committed(&entry(index, 1, ME, payload));
        assert!(step.is_ok(), "{index}: {step:?}");
    }
    assert!(replica.slots().stagings()[&job].was_rebuilt());
    assert_eq!(replica.position(), JournalPos(5));
    assert_eq!(replica.level(), Level::REBUILT);
}

#[test]
fn too_new_entry_is_reported_with_its_index() {
    let later = Level(Level::NEWEST.0 + 1);
    let entry_of = Entry::new(0, Body::Raise(later));
    let payload = entry_of.encode(later).expect("that level");
    let error = follower(Level::FIRST).on_committed(&entry(1, 1, ME, Some(payload)));
    let error = error.expect_err("it cannot be read");
    assert!(matches!(
        &error,
        Broken::Entry {
            error: EntryError::TooNew { .. },
            ..
        }
    ));
    assert!(error.to_string().contains("log entry 1"), "{error}");
}

/// The offset in the external primary's stream is committed together with the effects. The next
/// leader must resume that stream exactly where the committed effects end.
#[test]
fn origin_offset_commits_with_the_effects() {
    let at = |offset| Origin {
        host: "primary".into(),
        port: 6379,
        reached: Reached::Place {
            stream: "s".into(),
            offset,
            db: 0,
            refused: 0,
        },
        is_unrelated: false,
    };
    let mut leader = leader(Level::NEWEST);
    let mut propose = |offset, effects: &'static [u8]| {
        leader.next_metadata().origin = Some(Some(at(offset)));
        let proposal = leader.propose_effects(effects);
        proposal.expect("as the leader").payload
    };
    let (first, second) = (propose(10, b"abc"), propose(20, b"de"));
    assert_eq!(leader.state().origin.as_ref(), None);
    let mut follower = follower(Level::NEWEST);
    for replica in [&mut leader, &mut follower] {
        let step = replica.on_committed(&entry(1, 1, ME, Some(first.clone())));
        assert!(step.is_ok(), "{step:?}");
        assert_eq!(replica.state().origin.as_ref(), Some(&at(10)));
    }
    let restored = replica().with_state(ShardState {
        origin: Some(at(10)),
        ..ShardState::default()
    });
    assert_eq!(restored.state().origin.as_ref(), Some(&at(10)));
    // An entry without an origin leaves it unchanged.
    let own = leader.propose_effects(b"f");
    leader.next_metadata().origin = Some(None);
    let last = leader.propose_effects(b"g");
    let [own, last] = [own, last].map(|proposal| proposal.expect("as the leader").payload);
    for (index, payload, origin) in [
        (2, second, Some(at(20))),
        (3, own, Some(at(20))),
        (4, last, None),
    ] {
        for replica in [&mut leader, &mut follower] {
            let step = replica.on_committed(&entry(index, 1, ME, Some(payload.clone())));
            assert!(step.is_ok(), "{step:?}");
            assert_eq!(replica.state().origin.as_ref(), origin.as_ref());
        }
    }
}

/// A shard must take over the slots and stop replicating from its primary in one entry. Otherwise
/// the next leader could serve stale data or keep replicating forever.
#[test]
fn slot_takeover_and_end_of_replication_are_atomic() {
    let followed = Origin {
        host: "primary".into(),
        port: 6379,
        reached: Reached::Nothing,
        is_unrelated: false,
    };
    let following = |replica: Replica| {
        replica.with_state(ShardState {
            origin: Some(followed.clone()),
            ..ShardState::default()
        })
    };
    let mut leader = following(leader(Level::NEWEST));
    let mut follower = following(follower(Level::NEWEST));
    leader.next_metadata().origin = Some(None);
    let record = SlotRecord::Assign {
        slots: SlotRanges::single(7),
        taken: 9,
    };
    let (_, proposal) = leader.propose_record(record).expect("as the leader");
    let committed = entry(1, 1, ME, Some(proposal.payload));
    for replica in [&mut leader, &mut follower] {
        let step = replica.on_committed(&committed);
        assert!(
            matches!(&step, Ok(Step::Record { outcome: Ok(_), .. })),
            "{step:?}"
        );
        assert_eq!(replica.state().origin.as_ref(), None);
        assert!(replica.slots().owns(7));
    }
}

#[test]
fn operator_can_skip_effects() {
    let skipped = std::sync::Arc::new([1].into());
    let mut replica = follower(Level::FIRST).skipping(skipped);
    let first = replica.on_committed(&entry(1, 1, ME, Some(effects(0, b"bad"))));
    assert_eq!(applied(first), None);
    let next = replica.on_committed(&entry(2, 1, ME, Some(effects(3, b"good"))));
    assert_eq!(applied(next).as_deref(), Some(&b"good"[..]));
}

#[derive(Clone, Debug)]
enum Event {
    Effects,
    Begin,
    Part(prop::sample::Index),
    End(prop::sample::Index),
    Abort(prop::sample::Index),
    OtherLeader,
}

fn event() -> impl Strategy<Value = Event> {
    let unit = any::<prop::sample::Index>;
    prop_oneof![
        3 => Just(Event::Effects),
        2 => Just(Event::Begin),
        6 => unit().prop_map(Event::Part),
        2 => unit().prop_map(Event::End),
        1 => unit().prop_map(Event::Abort),
        1 => Just(Event::OtherLeader),
    ]
}

/// Builds a log from `events`. The parts of several large writes may be interleaved in it.
fn log_of(events: Vec<Event>) -> Vec<Committed> {
    let (mut term, mut log) = (1, vec![entry(0, 1, ME, None)]);
    let mut leader = leader(Level::UNITS);
    let mut open: Vec<(u64, u64)> = Vec::new();
    for (event, byte) in events.into_iter().zip(b'a'..) {
        let content = Bytes::from(vec![byte; 3]);
        let pick =
            |index: &prop::sample::Index| (!open.is_empty()).then(|| index.index(open.len()));
        let proposal = match event {
            Event::Effects => leader.propose_effects(&content),
            Event::Begin => {
                open.extend(leader.begin_unit().map(|unit| (unit, 0)));
                continue;
            }
            Event::Part(index) => {
                let Some(at) = pick(&index) else { continue };
                open[at].1 += 3;
                leader.propose_part(open[at].0, content).map(|(_, p)| p)
            }
            Event::End(index) => {
                let Some(at) = pick(&index) else { continue };
                let (unit, len) = open.remove(at);
                let all = Piece::Logged { from: 0, len };
                leader.propose_unit(unit, vec![Piece::Literal(content), all])
            }
            Event::Abort(index) => {
                let Some(at) = pick(&index) else { continue };
                leader.propose_abort(open.remove(at).0)
            }
            Event::OtherLeader => {
                term += 1;
                open.clear();
                log.push(entry(log.len() as u64, term, ME, None));
                let first_index = log.len() as u64 - 1;
                let _ = leader.on_committed(&log[log.len() - 1]);
                assert!(!leader.on_leadership(leadership(term, first_index)));
                continue;
            }
        };
        let payload = proposal.expect("as the leader").payload;
        log.push(entry(log.len() as u64, term, ME, Some(payload)));
        leader
            .on_committed(&log[log.len() - 1])
            .expect("its own entry");
    }
    log
}

fn all_effects(replica: &mut Replica, log: &[Committed]) -> Vec<u8> {
    let steps = log.iter().filter_map(|e| applied(replica.on_committed(e)));
    steps.collect::<Vec<_>>().concat()
}

proptest! {
    /// Loading a snapshot and replaying the rest of the log yields the same data as applying the
    /// whole log. This holds for a snapshot taken at any point, even between the parts of a large
    /// write.
    #[test]
    fn snapshot_plus_log_tail_equals_full_log(
        events in prop::collection::vec(event(), 0..60),
        cut in any::<prop::sample::Index>(),
    ) {
        let log = log_of(events);
        let new = || Replica::new(OTHER, ShardSlots::new(ShardId([9; 20]))).at_level(Level::UNITS);
        let mut reader = new();
        let whole = all_effects(&mut reader, &log);
        prop_assert_eq!(reader.position().0, whole.len() as u64);

        let (before, _) = log.split_at(cut.index(log.len()) + 1);
        let mut taken_from = new();
        let mut data = all_effects(&mut taken_from, before);
        let (covers, contains) = taken_from.covers().expect("an entry was applied");
        let slots = taken_from.slots().clone();
        let mut started = Replica::restored(OTHER, slots, taken_from.position(), Some(covers))
            .at_level(taken_from.level())
            .containing(contains.index);
        // The log is compacted up to the last entry that the snapshot covers.
        data.extend(all_effects(&mut started, &log[covers.index as usize + 1..]));
        prop_assert_eq!(data, whole);
        prop_assert_eq!(started.position(), reader.position());
        prop_assert_eq!(started.unit_bytes(), reader.unit_bytes());
    }
}

/// Returns a replica restored from a snapshot. Log replay resumes after entry 3, but the snapshot
/// already includes the writes up to entry `upto`.
fn from_snapshot(upto: u64) -> Replica {
    let slots = ShardSlots::new(ShardId([9; 20]));
    let last = entry(3, 1, OTHER, None).id();
    Replica::restored(ME, slots, JournalPos(5), Some(last)).containing(upto)
}

/// Replay skips entries that the snapshot already includes only if the log resumes with a part of
/// an unfinished large write. Otherwise the shard was rebuilt from the snapshot alone. It then
/// reuses those indices for new entries, which must be applied.
#[test]
fn contained_entries_are_skipped_only_while_a_unit_is_open() {
    for upto in [3, 5] {
        assert_eq!(from_snapshot(upto).is_ahead(), upto > 3);
        let mut replica = from_snapshot(upto);
        let step = replica.on_committed(&entry(4, 2, OTHER, Some(effects(5, b"new"))));
        assert_eq!(applied(step).as_deref(), Some(&b"new"[..]));
        assert!(!replica.is_ahead());
    }
    let mut replica = from_snapshot(5);
    let part = Entry::new(
        5,
        Body::Part {
            unit: 1,
            content: Bytes::from_static(b"part"),
        },
    );
    let part = part.encode(Level::NEWEST).expect("units are known");
    assert_eq!(
        applied(replica.on_committed(&entry(4, 1, OTHER, Some(part)))),
        None
    );
    let known = replica.on_committed(&entry(5, 1, OTHER, Some(effects(2, b"old"))));
    assert_eq!(applied(known), None, "the snapshot has it");
    let next = replica.on_committed(&entry(6, 1, OTHER, Some(effects(5, b"new"))));
    assert_eq!(applied(next).as_deref(), Some(&b"new"[..]));
}

/// Unit and record ids must not be reused after the replica is replaced. Otherwise a waiter could
/// mistake another proposal's outcome for its own.
#[test]
fn ids_are_not_reused_after_replacing_a_replica() {
    let name = |replica: &mut Replica| {
        let slots = SlotRanges::single(1);
        let record = replica.propose_record(SlotRecord::Unassign { slots });
        (replica.begin_unit(), record.expect("as the leader").0)
    };
    let mut before = leader(Level::NEWEST).knowing(Level::UNITS);
    let names = [name(&mut before), name(&mut before)];
    let mut after = leader(Level::NEWEST);
    after.replace(&before);
    assert_eq!(after.knows(), Level::UNITS);
    let names = [names[0], names[1], name(&mut after)];
    assert!(
        names.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1),
        "{names:?}"
    );
}

/// Checks that a leader detects entries written by a later leader. Otherwise the old leader would
/// keep serving, and apply the new leader's writes on top of its own uncommitted ones.
#[test]
fn leader_detects_entries_of_a_later_leader() {
    let (mut replica, _) = leading();
    for (term, leader, is_later) in [
        (0, OTHER, false),
        (1, ME, false),
        (1, OTHER, true),
        (2, ME, true),
    ] {
        let entry = entry(1, term, leader, None);
        assert_eq!(replica.is_succeeded_by(&entry), is_later, "{term}");
    }
    let (leader, term) = (None, 1);
    assert!(!replica.on_leadership(Leadership::Follower { leader, term }));
    assert!(!replica.is_succeeded_by(&entry(1, 2, OTHER, None)));
}

#[test]
fn position_at_maps_log_index_to_position() {
    let (mut replica, proposals) = leading();
    for (index, proposal) in (1..).zip(proposals) {
        assert!(
            replica
                .on_committed(&entry(index, 1, ME, Some(proposal.payload)))
                .is_ok()
        );
    }
    assert!(replica.on_committed(&entry(3, 1, ME, None)).is_ok());
    for (index, end) in [(0, 0), (1, 3), (2, 5), (3, 5), (9, 5)] {
        assert_eq!(replica.position_at(index), JournalPos(end), "{index}");
    }
}

/// A shard at format level 1 refuses to import slots that have an epoch (ownership version). Its
/// members cannot store the epoch. Without it, the shard could lose the slots to another shard's
/// older claim.
#[test]
fn slots_that_have_an_epoch_are_not_staged_without_it() {
    let (source, slots) = (ShardId([3; 20]), SlotRanges::single(7));
    let stage = |epochs| SlotRecord::Stage {
        job: JobId([1; 20]),
        slots: slots.clone(),
        source,
        source_node: NodeId([3; 20]),
        epochs,
    };
    let newer = SlotEpochs::uniform(&slots, SlotEpoch::taken(2, source));
    let mut leader = leader(Level::FIRST);
    assert_eq!(leader.propose_record(stage(newer)).err(), Some(NotServing));
    let least = SlotEpochs::uniform(&slots, SlotEpoch::default());
    assert!(leader.propose_record(stage(least)).is_ok());
}

#[test]
fn borrowed_effects_have_the_same_encoding() {
    for (start, len) in [(0, 0), (7, 1), (1 << 40, 70_000)] {
        let effects = vec![b'x'; len];
        let mut entry = Entry::new(start, Body::Effects(effects.clone().into()));
        entry.metadata.time_ms = Some(start);
        let borrowed = entry.encode_with_effects(Level::SETTINGS, &effects);
        assert_eq!(borrowed.unwrap(), entry.encode(Level::SETTINGS).unwrap());
    }
}

#[test]
fn a_demotion_stops_writes_when_proposed_and_lasts_only_if_committed() {
    use holdfast_standby::{Action, Change, Key, READER, Refusal, Terms};
    let terms = Terms {
        key: Key {
            id: 1,
            secret: [1; 32],
        },
        pairs: vec![(ShardId([9; 20]), ShardId([8; 20]))],
        ..Terms::default()
    };
    let change = |generation, action| Change {
        id: 1,
        generation,
        action,
    };
    let pair = change(
        0,
        Action::Pair {
            generation: 1,
            copy: 1,
            terms,
        },
    );
    assert_eq!(
        leader(Level::FINALIZED).check_change(&pair),
        Err(Refusal::NotFinalized)
    );
    let (mut leader, mut follower) = (leader(Level::NEWEST), follower(Level::NEWEST));
    for (index, change) in [(1, pair), (2, change(1, Action::Copied))] {
        let (id, proposal) = leader.propose_change(change).unwrap();
        assert_eq!(leader.change_outcome(id), None);
        let committed = entry(index, 1, ME, Some(proposal.payload));
        leader.on_committed(&committed).unwrap();
        follower.on_committed(&committed).unwrap();
        assert_eq!(leader.change_outcome(id), Some(Ok(())));
    }
    assert_eq!(follower.history().readers[READER].index, 1);
    let (id, demote) = leader.propose_change(change(1, Action::Demote)).unwrap();
    assert!(leader.is_passive() && !follower.is_passive());

    leader.on_committed(&entry(3, 2, OTHER, None)).unwrap();
    assert_eq!(leader.change_outcome(id), Some(Err(Refusal::NotLeader)));
    assert!(!leader.is_passive());

    follower
        .on_committed(&entry(3, 1, ME, Some(demote.payload)))
        .unwrap();
    let mut state = ShardState::default();
    for (name, value) in follower.state().snapshot_fields() {
        state.load_field(name.as_bytes(), value.as_bytes()).unwrap();
    }
    assert_eq!(&state, follower.state());
    assert!(replica().with_state(state).is_passive());
}
