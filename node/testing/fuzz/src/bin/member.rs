//! What nodes send to each other: Raft frames, handshakes, encrypted records, forwarding frames,
//! replicated settings and migration messages.
#![no_main]

mod harness;

use harness::{Parser, Seeds, round_trip, texts, words, written};
use holdfast_executor::forwarding::fuzz as forwarding;
use holdfast_executor::settings::Map;
use holdfast_raft_log::fuzz as raft;
use holdfast_resp::{Limits, RequestParser};
use holdfast_slot_migration::{ImportNotice, LinkMessage, SlotEpochs};

const PARSERS: &[Parser] = &[
    (raft::appends, raft::append_seeds),
    (raft::handshakes, raft::handshake_seeds),
    (raft::records, raft::append_seeds),
    (forwarding::stream, forwarding::seeds),
    (settings, settings_seeds),
    (migration, migration_seeds),
];

fn settings(data: &[u8]) {
    let decode = |it: &[u8]| Map::decode(str::from_utf8(it).ok()?.lines());
    round_trip(data, decode, |it| it.encode().into());
}

fn settings_seeds() -> Seeds {
    texts(&["\"user a\" 7 1 \"1 2\" \"on nopass ~* +get\" 50\n\"user b\" 8 0 \"\"\n"])
}

fn migration(data: &[u8]) {
    if let Some(message) = LinkMessage::parse(&words(data, b' ')) {
        let (bytes, mut parser) = (written(|out| message.encode(out)), RequestParser::new());
        parser.parse(&bytes, &Limits::default()).unwrap();
        let args = Vec::from_iter(parser.args(&bytes).skip(2));
        assert_eq!(LinkMessage::parse(&args), Some(message));
    }
    let notice = |it: &[u8]| ImportNotice::parse(&words(it, b' '));
    round_trip(data, notice, |it| it.words()[2..].join(" ").into());
    round_trip(data, SlotEpochs::parse, |it| it.to_string().into());
}

fn migration_seeds() -> Seeds {
    let id = "1".repeat(40);
    let epochs = SlotEpochs::from_runs([0, 5].map(|it| (it, it + 2, Default::default())));
    texts(&[
        "ACK 7",
        "SNAPSHOT-EOF",
        "REQUEST-PAUSE",
        "FAILOVER-GRANTED",
        "ADOPTED",
        &format!("PAUSED 7 {id}"),
        &format!("REQUEST-FAILOVER 0 {id}"),
        &format!("ESTABLISH SOURCE {id} NAME {id} SLOTSRANGE 0 5 9 9"),
        &format!("FINISH STATE failed NAME {id} MESSAGE success"),
        &epochs.unwrap().to_string(),
    ])
}
