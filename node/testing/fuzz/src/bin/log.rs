//! A node's files: log segments, their entries, the headers and fields of snapshots, and the
//! manifest of the append-only file.
#![no_main]

mod harness;
#[allow(dead_code, reason = "no file is rewritten")]
#[path = "../../../../executor/src/persistence/aof/manifest.rs"]
mod manifest;

use harness::{Parser, Seeds, round_trip, texts};
use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_proto::{Message, journal::History};
use holdfast_raft_log::fuzz as raft;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::fields::to_hex;
use holdfast_shard::origin::{Origin, Reached};
use holdfast_shard::receipts::{Changes, Receipt, Run, SessionId, TicketId};
use holdfast_shard::state::ShardState;
use holdfast_shard::unit::Piece;
use holdfast_slot_migration::{ShardSlots, SlotEpochs, SlotRecord};
use manifest::Manifest;

const PARSERS: &[Parser] = &[
    (raft::segments, raft::segment_seeds),
    (raft::snapshot_header, raft::snapshot_seeds),
    (entry, entry_seeds),
    (fields, field_seeds),
    (aof_manifest, manifest_seeds),
];

fn entry(data: &[u8]) {
    let any = Level(u32::MAX);
    if let Ok(entry) = Entry::decode(data.to_vec().into(), any) {
        let _ = entry.metadata.to_string();
        assert_eq!(Entry::decode(entry.encode(any).unwrap(), any), Ok(entry));
    }
}

fn slot_records() -> [SlotRecord; 5] {
    let slots = |first, last| SlotRanges::new(&[(first, last)]).unwrap();
    let (job, shard, node) = (JobId([1; 20]), ShardId([2; 20]), NodeId([3; 20]));
    [
        SlotRecord::Assign {
            slots: slots(0, 9),
            taken: 5,
        },
        SlotRecord::SetMigrating { slot: 9, node },
        SlotRecord::Export {
            job,
            slots: slots(0, 3),
            target: shard,
            target_node: node,
        },
        SlotRecord::HandOff { job },
        SlotRecord::Stage {
            job: JobId([4; 20]),
            slots: slots(20, 29),
            source: shard,
            source_node: node,
            epochs: SlotEpochs::uniform(&slots(20, 29), Default::default()),
        },
    ]
}

fn origin() -> Origin {
    Origin {
        host: "primary".into(),
        port: 1,
        reached: Reached::Part,
        is_unrelated: false,
    }
}

fn receipts() -> Vec<u8> {
    let ticket = TicketId { index: 1, nonce: 2 };
    let session = SessionId { ticket, number: 3 };
    let (mut changes, mut run) = (Changes::default(), Run::default());
    run.push(0, Receipt::default());
    run.push(1, Receipt::default());
    changes.enter(ticket);
    changes.record(session, b"default", &run);
    changes.acknowledge(session, 1);
    changes.mark_watching(ticket);
    changes.take().into()
}

fn entry_seeds() -> Seeds {
    let pieces = vec![
        Piece::Literal("a".into()),
        Piece::Logged { from: 0, len: 1 },
    ];
    let bodies = [
        Body::Effects("effects".into()),
        Body::Unit { unit: 1, pieces },
        Body::Raise(Level::NEWEST),
    ];
    let encode = |body| {
        let mut entry = Entry::new(7, body);
        entry.metadata.origin = Some(Some(origin()));
        entry.metadata.receipts = receipts().into();
        entry.encode(Level::NEWEST).unwrap().into()
    };
    bodies
        .into_iter()
        .chain(slot_records().map(Body::Record))
        .map(encode)
        .collect()
}

fn fields(data: &[u8]) {
    round_trip(data, |it| ShardSlots::decode(it).ok(), ShardSlots::encode);
    let hex = to_hex(data);
    for name in ["holdfast-origin", "holdfast-receipts", "holdfast-history"] {
        let (mut state, mut again) = (ShardState::default(), ShardState::default());
        if state.load_field(name.as_bytes(), hex.as_bytes()).is_ok() {
            for (name, value) in state.snapshot_fields() {
                again.load_field(name.as_bytes(), value.as_bytes()).unwrap();
            }
            assert_eq!(state.snapshot_fields(), again.snapshot_fields());
        }
    }
}

fn field_seeds() -> Seeds {
    let mut seeds = vec![origin().encode(), receipts()];
    let mut slots = ShardSlots::new(ShardId([9; 20]));
    for record in slot_records() {
        let _ = slots.apply(&record).unwrap();
        seeds.push(slots.encode());
    }
    let history = History {
        base_slots: slots.encode().into(),
        readers: vec![Default::default()],
        flushes: vec![Default::default()],
        ..History::default()
    };
    seeds.push(history.encode_to_vec());
    seeds
}

fn aof_manifest(data: &[u8]) {
    // Quoting can make a line four times as long, and a longer one would exceed the limit.
    let fits = data.split(|it| *it == b'\n').all(|it| it.len() < 256);
    if let Ok(manifest) = Manifest::parse(data)
        && !manifest.is_empty()
        && fits
    {
        assert_eq!(Manifest::parse(&manifest.text()), Ok(manifest));
    }
}

fn manifest_seeds() -> Seeds {
    texts(&[
        "# The RDB file is newer\nfile a.1.base.rdb seq 1 type b\n",
        "file a.1.incr.aof seq 1 type h\nfile \"a b\" seq 2 type i\n",
    ])
}
