//! `HOLDFAST LOG`: reading committed changes and snapshots.

use std::time::{Duration, SystemTime};

use holdfast_feed::{
    Batch, Body, FeedError, LogInfo, Position, Read, Record, Request, SlotChange, Snapshot, Start,
    Tag, Which,
};
use holdfast_ids::{ShardId, SlotRanges};

use crate::harness::client::Reply;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::*;
use crate::steady;

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Sends a request until the reply is not `TRYAGAIN`.
pub fn call(client: &mut Client, request: Request) -> Result<Vec<u8>, FeedError> {
    let began = std::time::Instant::now();
    loop {
        match client.run(&request.words().join(" ")) {
            Reply::Error(text) => match FeedError::parse(&String::from_utf8_lossy(&text)) {
                FeedError::TryAgain(why) => assert!(began.elapsed() < TIME_LIMIT, "{why}"),
                error => return Err(error),
            },
            reply => return Ok(reply.as_bytes().unwrap_or_default().to_vec()),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn info(client: &mut Client) -> LogInfo {
    LogInfo::decode(call(client, Request::Info).unwrap().into()).unwrap()
}

fn read(client: &mut Client, from: Position) -> Result<Batch, FeedError> {
    let reply = call(client, Request::Read(Read::new(Start::At(from))))?;
    Ok(Batch::decode(reply.into()).unwrap())
}

#[track_caller]
pub fn records_after(client: &mut Client, mut from: Position) -> Vec<Record> {
    let mut records = Vec::new();
    loop {
        let batch = read(client, from).unwrap();
        records.extend(batch.records);
        if !batch.has_more {
            return records;
        }
        from = batch.next;
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

fn writes(record: &Record, text: &str) -> bool {
    matches!(&record.body, Body::Effects(effects) if contains(effects, text))
}

pub fn pin(client: &mut Client, which: Which) -> Snapshot {
    Snapshot::decode(call(client, Request::Snapshot(which)).unwrap().into()).unwrap()
}

/// Downloads and releases a snapshot.
pub fn download(client: &mut Client, &Snapshot { id, len, .. }: &Snapshot) -> Vec<u8> {
    let mut file = Vec::new();
    while (file.len() as u64) < len {
        let offset = file.len() as u64;
        file.extend(call(client, Request::Fetch { id, offset }).unwrap());
    }
    assert_eq!(
        call(
            client,
            Request::Fetch {
                id,
                offset: u64::MAX
            }
        ),
        Ok(Vec::new())
    );
    call(client, Request::Release { id }).unwrap();
    let gone = call(client, Request::Fetch { id, offset: 0 });
    assert!(matches!(gone, Err(FeedError::NoSnapshot(_))), "{gone:?}");
    file
}

fn acknowledge(client: &mut Client, position: Position, time_ms: u64) {
    let name = "main".into();
    call(
        client,
        Request::Ack {
            name,
            position,
            time_ms,
        },
    )
    .unwrap();
}

fn number(client: &mut Client, field: &str) -> Option<u64> {
    client
        .info("durability", &format!("durability_{field}"))?
        .parse()
        .ok()
}

fn small_logs() -> Cluster {
    Cluster::new()
        .common("raft-log-max-bytes 1mb")
        .common("raft-segment-bytes 64kb")
}

/// Logs `mib` MiB without adding data, and waits until `node` has a snapshot of some of it.
fn churn(cluster: &mut Cluster, primary: NodeRef, node: NodeRef, mib: usize) {
    let mut client = cluster.client(primary);
    let before = number(&mut client, "log_applied");
    let write = format!("SET filler {}", "x".repeat(128 << 10));
    (0..8 * mib).for_each(|_| client.ok(&write));
    cluster.wait("a snapshot", |cluster| {
        number(&mut cluster.client(node), "log_snapshot") > before
    });
}

/// Checks that a node serves a log that a release without commit times began.
pub(crate) fn assert_an_older_log_is_readable(client: &mut Client, last_write: &str) {
    let oldest = pin(client, Which::Oldest);
    let records = records_after(client, oldest.position);
    assert!(
        records
            .iter()
            .any(|it| writes(it, last_write) && it.time_ms.is_some())
    );
    assert!(records.is_sorted_by_key(|it| it.time_ms.is_some()));
}

#[test]
fn committed_writes_are_read_with_their_times_on_any_data_node() {
    let (mut cluster, [a, b, witness]) = steady::server();
    let primary = cluster.primary();
    let (mut client, mut blocked) = (cluster.client(primary), cluster.client(primary));
    let empty = pin(&mut client, Which::Latest);
    assert!(download(&mut client, &empty).starts_with(b"VALKEY"));
    let start = info(&mut client).last;
    let position = start.to_string();
    let wait = ["HOLDFAST", "LOG", "READ", &position, "BLOCK", "60000"];
    blocked.send(&wait.map(str::as_bytes)).unwrap();
    client.ok("SET first 1");
    let woken = blocked.receive().unwrap();
    assert!(contains(woken.as_bytes().unwrap(), "first"), "{woken:?}");

    // This write is logged in parts, and batches end between them.
    let large: String = (0..700_000).map(|n| format!("{n},")).collect();
    client.ok(&format!("SET large {large}"));
    let records = records_after(&mut client, start);
    assert!(records_after(&mut client, empty.position).ends_with(&records));
    let [first, second] = &records[..] else {
        panic!("{} records", records.len())
    };
    assert!(writes(first, "first") && writes(second, &large));
    assert!(second.index > first.index + 4);
    assert!(
        [
            Some(1),
            empty.time_ms,
            first.time_ms,
            second.time_ms,
            Some(now_ms())
        ]
        .is_sorted()
    );
    let end = second.end(start.shard);
    assert!(records_after(&mut client, end.at(0)) == records[1..]);

    // One round trip carries several such writes, and the small ones between them.
    let write = format!("SET large {}", &large[..1_100_000]);
    let lines = ["SET small 1", &write].repeat(2);
    lines.iter().for_each(|it| client.ok(it));
    let request = Request::Read(Read {
        bytes: 3 << 20,
        ..Read::new(Start::At(end))
    });
    let batch = Batch::decode(call(&mut client, request).unwrap().into()).unwrap();
    assert_eq!(batch.records.len(), lines.len());
    let (end, records) = (batch.next, [records, batch.records].concat());

    let (quiet_since, last) = (now_ms(), info(&mut client).last);
    cluster.wait("a progress marker", |_| {
        read(&mut client, end).unwrap().complete_ms > Some(quiet_since)
    });
    assert_eq!(info(&mut client).last, last, "reads log nothing");
    let mut replica = cluster.client(if primary == a { b } else { a });
    assert_eq!(read(&mut replica, end).unwrap().complete_ms, None);
    assert!(records_after(&mut replica, start) == records);

    let beyond = Position {
        index: u64::MAX,
        ..end
    };
    for foreign in [
        beyond,
        Position {
            tag: Tag(end.tag.0 ^ 1),
            ..end
        },
        Position {
            shard: ShardId([7; 20]),
            ..end
        },
    ] {
        let refused = read(&mut client, foreign);
        assert!(
            matches!(refused, Err(FeedError::OtherHistory(_))),
            "{refused:?}"
        );
    }
    assert!(
        replica
            .error(&format!("HOLDFAST LOG READ {beyond}"))
            .starts_with("TRYAGAIN")
    );
    assert!(
        replica
            .error("HOLDFAST LOG FORGET main")
            .starts_with("TRYAGAIN")
    );
    assert!(
        cluster
            .client(witness)
            .error("HOLDFAST LOG INFO")
            .starts_with("NOLOG")
    );
    assert_eq!(client.error("HOLDFAST LOG READ 7"), "ERR Invalid position");
    client.ok("ACL SETUSER operator on nopass +holdfast");
    client.ok("AUTH operator any");
    assert!(client.error("HOLDFAST LOG INFO").starts_with("NOPERM"));
}

/// Also covers a rolling upgrade: registering an archive needs no new format level.
#[test]
fn an_archive_outlives_restarts_and_holds_a_bounded_log() {
    let mut cluster = small_logs().common("debug-format-level 8");
    let [a, b, _] = cluster.add_durable_server();
    let old = cluster.primary();
    let new = if old == a { b } else { a };
    let mut client = cluster.client(old);
    let start = info(&mut client).last;
    let stale_ms = now_ms() - 600_000;
    acknowledge(&mut client, start, stale_ms);
    let logged = info(&mut client).last;
    acknowledge(&mut client, logged, stale_ms + 1);
    assert_eq!(
        info(&mut client).last,
        logged,
        "most acknowledgements are not logged"
    );
    let shown = client.info("durability", "durability_archive0").unwrap();
    assert!(
        shown.starts_with(&format!("name=main,index={},", logged.index)),
        "{shown}"
    );

    client.ok("SET unread 1");
    churn(&mut cluster, old, new, 3);
    cluster.kill(new);
    cluster.configure(new, "debug-format-level 0");
    cluster.start(new);
    cluster.wait_complete(3);
    cluster.kill(old);
    assert_eq!(cluster.primary(), new);
    let mut client = cluster.client(new);
    assert!(number(&mut client, "archive_lag_ms") >= Some(600_000));
    assert!(writes(&records_after(&mut client, start)[0], "unread"));

    churn(&mut cluster, new, new, 3);
    cluster.wait("the limit", |_| {
        matches!(read(&mut client, start), Err(FeedError::TooOld(_)))
    });
    let (first, last) = (info(&mut client).first, info(&mut client).last);
    assert!(first.index > start.index);
    acknowledge(&mut client, last, now_ms());
    assert!(number(&mut client, "archive_lag_ms") < Some(600_000));
    call(
        &mut client,
        Request::Forget {
            name: "main".into(),
        },
    )
    .unwrap();
    assert_eq!(client.ask("HOLDFAST LOG FORGET main"), "0");
    assert_eq!(number(&mut client, "archives"), Some(0));
}

#[test]
fn the_data_before_a_flush_is_kept_across_restarts_for_a_limited_time() {
    let mut cluster = small_logs().common(steady::NO_ELECTION);
    let [a, b, _] = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = if primary == a { b } else { a };
    let mut client = cluster.client(primary);
    client.ok("SET precious 1");
    churn(&mut cluster, primary, replica, 2);
    cluster.wait("compaction without readers", |cluster| {
        info(&mut cluster.client(replica)).first.index > 0
    });
    client.ok("EVAL return(redis.call('flushall')) 0");
    let flushed = info(&mut client).last;
    churn(&mut cluster, primary, replica, 2);
    cluster.kill(replica);
    cluster.start(replica);
    cluster.wait_complete(3);

    let mut reader = cluster.client(replica);
    let oldest = pin(&mut reader, Which::Oldest);
    assert_eq!(info(&mut reader).oldest_snapshot, Some(oldest.position));
    assert!(
        records_after(&mut reader, oldest.position)
            .iter()
            .any(|it| writes(it, "flushall"))
    );
    reader.ok("CONFIG SET raft-log-undo-seconds 0");
    cluster.wait("the end of the window", |_| {
        info(&mut reader).oldest_snapshot > Some(flushed)
    });
    assert!(
        contains(&download(&mut reader, &oldest), "precious"),
        "it was pinned"
    );
}

#[test]
fn no_snapshot_is_offered_from_before_the_remembered_slot_changes() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum"]);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    let mut client = cluster.client(node);
    // Scattered slots make large records, which soon displace the first ones.
    let slots = Vec::from_iter((0..16384).step_by(2).map(|it| it.to_string())).join(" ");
    cluster.wait("the first slot changes to be forgotten", |_| {
        client.run(&format!("CLUSTER DELSLOTS {slots}"));
        client.run(&format!("CLUSTER ADDSLOTS {slots}"));
        info(&mut client).first.index > 0
    });
    let oldest = pin(&mut client, Which::Oldest);
    assert_eq!(read(&mut client, oldest.position).err(), None);
}

fn ownership_changes(records: Vec<Record>) -> Vec<SlotChange> {
    let change = |record: Record| match record.body {
        Body::Slots(it) if !it.gained.is_empty() || !it.lost.is_empty() => Some(it),
        _ => None,
    };
    records.into_iter().filter_map(change).collect()
}

#[test]
fn slot_moves_are_resolved_after_a_snapshot_and_a_rebuild_ends_the_history() {
    let (mut cluster, _, _) = Cluster::durable_shards(2);
    let nodes = [0, 16383].map(|slot| cluster.primary_of(slot));
    let [mut source, mut target] = nodes.map(|node| cluster.client(node));
    source.ok("SET b moved");
    let (from, to) = (info(&mut source).last, info(&mut target).last);
    source.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {}",
        cluster.id(nodes[1])
    ));
    cluster.wait("the move", |_| {
        target.run("GET b").as_bytes() == Some(b"moved")
    });
    let moved = info(&mut target).last;
    let snapshot = pin(&mut target, Which::Since(moved.index));
    assert!(snapshot.slots.owns(3300) && snapshot.time_ms.is_some());
    cluster.kill(nodes[1]);
    cluster.start(nodes[1]);

    let mut target = cluster.client(nodes[1]);
    assert!(read(&mut target, moved).unwrap().slots.owns(3300));
    assert!(!read(&mut target, to).unwrap().slots.owns(3300));
    let imported = records_after(&mut target, to);
    let data = imported.iter().find(|it| writes(it, "moved")).unwrap();
    assert!(
        read(&mut target, data.end(to.shard))
            .unwrap()
            .slots
            .hidden()
            .contains(3300)
    );
    let out = ownership_changes(records_after(&mut source, from)).remove(0);
    let adopted = ownership_changes(imported).remove(0);
    assert_eq!(
        [&out.lost, &out.emptied, &adopted.gained],
        [&SlotRanges::single(3300); 3]
    );
    assert_eq!((out.peer, adopted.peer), (Some(to.shard), Some(from.shard)));
    assert!(out.job.is_some() && out.job == adopted.job);

    cluster.nodes().for_each(|node| cluster.kill(node));
    let (is_done, output) = crate::rebuild::rebuild(&cluster, nodes[1], &["--accept-data-loss"]);
    assert!(is_done, "{output}");
    cluster.start(nodes[1]);
    let mut target = cluster.client(nodes[1]);
    cluster.wait("the new history", |_| info(&mut target).is_primary);
    for foreign in [
        moved,
        Position {
            index: 1 << 40,
            ..moved
        },
    ] {
        let refused = read(&mut target, foreign);
        assert!(
            matches!(refused, Err(FeedError::OtherHistory(_))),
            "{refused:?}"
        );
    }
    let fresh = pin(&mut target, Which::Oldest);
    assert!(read(&mut target, fresh.position).is_ok());
    assert!(contains(&download(&mut target, &fresh), "moved"));
}
