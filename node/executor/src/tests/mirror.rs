//! Tests how a mirror's leader applies and logs its source's data. A follower replays each entry,
//! and must end up with the same data and position.

use super::Test;
use super::tiering::DiskHost;
use crate::core::files::Loaded;
use crate::durability::{apply_committed, take_leadership};
use crate::journal::mock_group::{Group, ME};
use crate::journal::quorum::QuorumJournal;
use crate::replication::replica::Taken;
use crate::requests::{BeginCopy, BeginMirror, CopyPiece, MirrorRecords, MirrorSlots};
use crate::standby::mirror::{MirrorError, Mirrored, Records};
use holdfast_engine::catalog::Kind;
use holdfast_engine::{ApplyState, Engine, LoadBatch, LoadHead, key_slot};
use holdfast_feed::{Batch, Body, Position, Record, SlotChange, Snapshot, Tag};
use holdfast_ids::{MemberId, ShardId, SlotRanges};
use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{Attachments, Committed, Leadership, LeadershipId};
use holdfast_shard::entry::{Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_shard::state::ShardState;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use holdfast_standby::{Pairing, Progress, Role, Terms};
use std::sync::Arc;

const SOURCE: ShardId = ShardId([5; 20]);

fn at(index: u64) -> Position {
    Position::after(SOURCE, index, Tag(1))
}

/// Returns consecutive records from index `first`. Semicolons separate a record's commands.
fn records(first: u64, texts: &[&str]) -> Records {
    let record = |(text, index): (&&str, u64)| {
        let mut effects = Vec::new();
        for command in text.split("; ") {
            holdfast_resp::write::command(&mut effects, &command.split(' ').collect::<Vec<_>>());
        }
        Record {
            index,
            tag: Tag(1),
            time_ms: Some(index),
            body: Body::Effects(effects.into()),
            causes: Default::default(),
        }
    };
    Records::from(Batch {
        slots: Arc::new(ShardSlots::new(SOURCE)),
        records: texts.iter().zip(first..).map(record).collect(),
        next: at(first + texts.len() as u64 - 1),
        has_more: false,
        complete_ms: None,
        clocks: Vec::new(),
    })
}

struct Shard {
    t: Test,
    group: Group,
    follower: (Engine, Replica),
    index: u64,
    session: u64,
}

impl Shard {
    fn new(progress: Progress) -> Shard {
        let directives = [
            ("durability", "quorum"),
            ("enable-debug-command", "yes"),
            ("maxmemory", "100mb"),
        ];
        let (mut t, group) = (Test::with(false, &directives), Group::default());
        let replica = |me| {
            let pairing = Some(Box::new(Pairing {
                id: 1,
                generation: 1,
                copy: 1,
                role: Role::Mirror(progress),
                stopped: None,
                peer: SOURCE,
                terms: Terms::default(),
                admitted: Vec::new(),
                learned: Vec::new(),
            }));
            let state = ShardState {
                pairing,
                ..ShardState::default()
            };
            Replica::new(me, ShardSlots::new(group.shard()))
                .at_level(Level::NEWEST)
                .with_state(state)
        };
        let follower = (t.ex.core.new_engine(), replica(MemberId([2; 20])));
        t.ex.set_journal(QuorumJournal::new(replica(ME), Arc::new(group.clone().into())).into());
        let mut shard = Shard {
            t,
            group,
            follower,
            index: 0,
            session: 0,
        };
        assert!(!shard.lead(1));
        shard.begin();
        shard
    }

    fn copied() -> Shard {
        Shard::new(Progress::At {
            position: at(10),
            complete_ms: 0,
        })
    }

    /// Returns whether the node must roll back first.
    fn lead(&mut self, term: u64) -> bool {
        let leadership = Leadership::Leader(LeadershipId {
            term,
            first_index: 0,
        });
        self.group.play().leadership = leadership;
        self.group.play().lease = Some(term);
        take_leadership(&mut self.t.ex, leadership)
    }

    fn begin(&mut self) -> Option<Position> {
        self.commit();
        let plan = self.t.request(BeginMirror()).unwrap();
        self.session = plan.session;
        plan.position
    }

    fn commit(&mut self) {
        self.t.ex.flush_effects();
        let proposed = std::mem::take(&mut self.group.play().proposed);
        let (engine, replica) = &mut self.follower;
        for payload in proposed {
            self.index += 1;
            let entry = Committed {
                index: self.index,
                term: 1,
                leader: ME,
                payload: Some(payload),
            };
            let (now_ms, state) = (self.t.now.unix_ms(), &mut ApplyState::default());
            holdfast_shard::apply::apply(engine, replica, &entry, now_ms, state).unwrap();
            assert!(
                apply_committed(&mut self.t.ex, [entry].into())
                    .fault
                    .is_none()
            );
        }
        assert_eq!(engine.digest(), self.t.ex.core.engine.digest());
        assert_eq!(replica.pairing(), self.t.ex.core.pairing());
    }

    fn offer(&mut self, records: Records) -> Result<Mirrored, MirrorError> {
        self.t.request(MirrorRecords(self.session, records))
    }

    /// Proposes all records, and commits only if they have to wait.
    fn mirror(&mut self, mut records: Records) {
        for _ in 0..1000 {
            records = match self.offer(records).unwrap() {
                Mirrored::Done => return,
                Mirrored::More(rest) => rest,
                Mirrored::Later(rest) => {
                    self.t.drive(1, 1);
                    self.commit();
                    rest
                }
                Mirrored::Slots(..) => break,
            };
        }
        panic!("the records are not applied");
    }

    fn copy(&mut self, mut piece: Loaded) {
        while let Taken::Later(rest) = self.t.request(CopyPiece(self.session, piece)).unwrap() {
            assert!(!self.group.play().proposed.is_empty());
            self.commit();
            piece = rest;
        }
    }

    fn copy_key(&mut self, key: &[u8], bytes: usize, expire_at_ms: Option<u64>) {
        let mut batch = LoadBatch::new(self.t.ex.core.engine.placer());
        batch.push_str(
            &LoadHead {
                db: 0,
                key,
                expire_at_ms,
                access: None,
            },
            &vec![b'v'; bytes],
        );
        self.copy(Loaded::Keys(batch));
    }

    fn ask(&mut self, lines: &str) -> String {
        super::logged::ask(&mut self.t, lines)
    }
}

#[test]
fn records_commit_with_their_position_and_apply_once() {
    let mut shard = Shard::copied();
    let reader = shard.t.connect();
    shard.t.send(reader, "XREAD BLOCK 0 STREAMS s 0\n");
    shard.mirror(records(11, &["SELECT 1; INCR n", "INCR n; XADD s 1-1 f v"]));
    shard.t.pass(0);
    assert_eq!(shard.t.read(reader), "", "not committed");
    assert!(shard.t.request(BeginMirror()).is_none());
    assert_eq!(
        shard.offer(records(13, &["INCR n"])).err(),
        Some(MirrorError::Ended)
    );
    assert_eq!(shard.begin(), Some(at(12)));
    assert!(shard.t.read(reader).contains("1-1"));
    assert!(shard.offer(records(12, &["INCR n"])).is_err());
    assert_eq!(shard.ask("GET n\n"), "$1\n1\n");

    // Entries without records, such as a demotion, also advance the position.
    shard.begin();
    shard.mirror(records(21, &[]));
    assert_eq!(shard.begin(), Some(at(20)));
}

#[test]
fn an_interrupted_large_record_leaves_nothing() {
    let mut shard = Shard::copied();
    let large = format!("INCR n; SET k {}", "v".repeat(9 << 20));
    assert!(matches!(
        shard.offer(records(11, &[&large])),
        Ok(Mirrored::Later(_))
    ));
    assert!(shard.t.request(BeginMirror()).is_none());
    assert_eq!(shard.begin(), Some(at(10)));
    assert_eq!(shard.follower.1.unit_bytes(), 0);
    shard.mirror(records(11, &[&large, "APPEND n 0; DEL k"]));
    assert_eq!(shard.begin(), Some(at(12)));
    assert_eq!(shard.ask("GET n\n"), "$2\n10\n");
}

#[test]
fn a_record_that_fails_midway_is_rolled_back() {
    let mut shard = Shard::copied();
    let failed = shard.offer(records(11, &["SET k v; LPUSH k v"]));
    assert!(matches!(failed, Err(MirrorError::Diverged(_))));
    assert!(shard.group.play().proposed.is_empty());
    assert_eq!(shard.ask("GET k\n"), "");
    assert!(shard.lead(2));
}

#[test]
fn a_restarted_mirror_is_stale_until_it_makes_progress() {
    let mut shard = Shard::copied();
    assert_eq!(
        shard.ask("CONFIG SET replica-serve-stale-data no\n"),
        "+OK\n"
    );
    assert!(shard.ask("GET n\n").starts_with("-MASTERDOWN"));
    shard.mirror(records(11, &["INCR n"]));
    shard.commit();
    assert_eq!(shard.ask("GET n\n"), "$1\n1\n");
}

#[test]
fn records_wait_for_slot_records() {
    let mut shard = Shard::copied();
    let assign = SlotRecord::Assign {
        slots: SlotRanges::all(),
        taken: 1,
    };
    let request = MirrorSlots(shard.session, vec![assign], Some(at(11)));
    assert_eq!(shard.t.request(request), Ok(true));
    assert!(matches!(
        shard.offer(records(12, &["INCR n"])),
        Ok(Mirrored::Later(_))
    ));
    assert_eq!(shard.begin(), Some(at(11)));
    let unknown = SlotRecord::Adopt {
        job: Default::default(),
    };
    let request = MirrorSlots(shard.session, vec![unknown], Some(at(12)));
    assert!(shard.t.request(request).is_err());
    assert_eq!(shard.begin(), Some(at(11)));
}

#[test]
fn a_slot_record_has_the_time_of_its_source() {
    let (mut shard, slots) = (Shard::copied(), Arc::new(ShardSlots::new(SOURCE)));
    let change = SlotChange {
        gained: SlotRanges::all(),
        lost: SlotRanges::default(),
        emptied: SlotRanges::default(),
        state: slots.clone(),
        peer: None,
        job: None,
    };
    let record = Record {
        index: 11,
        tag: Tag(1),
        time_ms: Some(5),
        body: Body::Slots(change),
        causes: Default::default(),
    };
    let offered = shard.offer(Records::from(Batch {
        slots,
        records: vec![record],
        next: at(11),
        has_more: false,
        complete_ms: None,
        clocks: Vec::new(),
    }));
    assert!(matches!(offered, Ok(Mirrored::Slots(..))));
    let assign = SlotRecord::Assign {
        slots: SlotRanges::all(),
        taken: 1,
    };
    let request = MirrorSlots(shard.session, vec![assign], None);
    assert_eq!(shard.t.request(request), Ok(true));
    let payload = shard.group.play().proposed.last().cloned().unwrap();
    let mut metadata = Entry::decode(payload, Level::NEWEST).unwrap().metadata;
    metadata.time_ms = Some(9000);
    assert_eq!(metadata.write_time_ms(), Some(5));
    assert_eq!(shard.begin(), Some(at(10)));
}

#[test]
fn a_repeated_copy_has_exactly_the_snapshot() {
    let mut shard = Shard::new(Progress::Copying);
    let snapshot = Box::new(Snapshot {
        id: 1,
        len: 0,
        position: at(10),
        time_ms: None,
        slots: Arc::new(ShardSlots::new(SOURCE)),
        emptied: SlotRanges::single(key_slot(b"moved")),
        clock_ms: None,
    });
    for key in [&b"stale"[..], b"moved"] {
        assert_eq!(shard.begin(), None);
        assert_eq!(
            shard.t.request(BeginCopy(shard.session, snapshot.clone())),
            Ok(true)
        );
        shard.copy_key(key, 1, None);
    }
    shard.copy(Loaded::Definition(
        Kind::Library,
        b"#!lua name=lib\n".to_vec(),
    ));
    shard.copy_key(b"expired", 3, Some(1));
    shard.copy(Loaded::End);
    shard.t.drive(3, 100);
    shard.mirror(records(11, &["PERSIST expired"]));
    assert_eq!(shard.begin(), Some(at(11)));
    assert_eq!(shard.ask("DBSIZE\nGET expired\n"), ":1\n$3\nvvv\n");
    assert!(shard.follower.0.catalog.of(Kind::Library).has(b"lib"));
}

#[test]
fn records_wait_for_cold_values() {
    let (mut shard, disk) = (Shard::copied(), Arc::new(MemDisk::new()));
    shard.t.ex.core.host = Box::new(DiskHost(disk.clone()));
    let directory = Attachments::new(disk.clone(), std::path::PathBuf::from("/cold"));
    shard.t.ex.core.set_attachments(directory);
    shard
        .t
        .ex
        .core
        .config
        .force("ext-storage-enabled", "yes")
        .unwrap();
    crate::memory::spilling::configure(&mut shard.t.ex);
    shard.mirror(records(11, &[&format!("SET k {:0200}", 0)]));
    shard.commit();
    shard.ask("DEBUG EXT-STORAGE SPILL\n");
    shard.t.drive(50, 10);
    assert!(shard.t.ex.core.engine.has_cold());
    disk.hold_reads(true);
    let Ok(Mirrored::Later(rest)) = shard.offer(records(12, &["APPEND k v"])) else {
        panic!("the record did not wait");
    };
    disk.hold_reads(false);
    shard.mirror(rest);
    shard.commit();
    assert_eq!(shard.ask("STRLEN k\n"), ":201\n");
}
