//! Tests of JSON documents in a durable shard with an older member that could not apply them.

use super::Test;
use super::logged::{LINK, ask, leader, take};
use crate::core::files::Loaded;
use crate::core::format_levels::RAISING;
use crate::core::format_levels::modules::NOT_YET;
use crate::journal::mock_group::Group;
use crate::migration::exec::ExecEvent;
use crate::persistence::rdb::load::SyncEnd;
use crate::replication::replica::Taken;
use crate::texts::LOADING;
use holdfast_engine::{Flags, LoadBatch, LoadHead, Value, boxed, key_slot};
use holdfast_ids::{JobId, ShardId, SlotRanges};
use holdfast_modules as _;
use holdfast_raft_log::Leadership;
use holdfast_rdb::{DumpCodec, KeyChunk};
use holdfast_resp::write;
use holdfast_shard::entry::Level;
use holdfast_slot_migration::ShardSlots;

/// Returns the `DUMP` payload of a JSON document.
fn payload() -> Vec<u8> {
    let mut t = Test::new(false);
    let id = t.connect();
    t.send(id, "JSON.SET d . [1,2]\n");
    assert_eq!(t.read(id), "+OK\n");
    t.send(id, "DUMP d\n");
    let parts: Vec<&[u8]> = t.ex.core.conns[id].out.ready().collect();
    let reply = parts.concat();
    let payload = reply.splitn(2, |byte| *byte == b'\n').nth(1);
    let payload = payload.and_then(|bytes| bytes.strip_suffix(b"\r\n"));
    payload.expect("a string").to_vec()
}

fn document() -> Value {
    let value = DumpCodec::default().decode(&payload());
    value.expect("a document")
}

fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    write::command(&mut bytes, words);
    bytes
}

#[test]
fn clients_write_documents_once_all_members_know_them() {
    let mut t = Test::new(true);
    let id = t.connect();
    let payload = payload();
    let script = b"return redis.call('json.set', KEYS[1], '.', '1')";
    let writes = [
        command(&[b"JSON.SET", b"d", b".", b"1"]),
        command(&[b"RESTORE", b"r", b"0", &payload]),
        command(&[b"EVAL", script, b"1", b"s"]),
    ];
    let say = |t: &mut Test, bytes: &[u8]| {
        t.send_bytes(id, bytes);
        t.commit_all();
        t.read(id)
    };
    t.journal().lacks_modules = true;
    for write in &writes {
        let told = say(&mut t, write);
        assert!(told.starts_with(&format!("-{NOT_YET}")), "{told}");
    }
    let told = say(&mut t, b"MULTI\r\nJSON.SET d . 1\r\nEXEC\r\n");
    assert!(told.contains(NOT_YET), "{told}");
    assert!(told.contains("\n-EXECABORT"), "{told}");
    assert_eq!(say(&mut t, b"JSON.GET d\r\n"), "$-1\n");
    assert!(t.journal().entries.is_empty());
    t.journal().lacks_modules = false;
    for write in &writes {
        assert_eq!(say(&mut t, write), "+OK\n");
    }
}

#[test]
fn log_accepts_documents_from_the_modules_level() {
    for (level, takes) in [(Level::PASSWORDS, false), (Level::MODULES, true)] {
        assert_eq!(
            leader(level).ex.core.shard.journal.logs_modules(),
            takes,
            "{level}"
        );
    }
}

/// A node that has just joined has not applied the entry that raises the level.
#[test]
fn a_follower_does_not_refuse_writes_by_its_own_level() {
    let mut t = leader(Level::FIRST);
    let gated = ["JSON.SET d . 1\n", "XCFGSET s IDMP-MAXSIZE 5\n"];
    for write in gated {
        assert!(ask(&mut t, write).contains("older version"), "{write}");
    }
    let (leader, term) = (None, 2);
    crate::durability::take_leadership(&mut t.ex, Leadership::Follower { leader, term });
    for write in gated {
        assert_eq!(ask(&mut t, write), format!("-{LOADING}\n"), "{write}");
    }
}

#[test]
fn a_script_that_has_written_gets_no_retryable_error_for_a_pending_level() {
    let mut t = leader(Level::FIRST);
    ask(&mut t, "PING\n");
    let cell = t.ex.core.shard.journal.quorum().unwrap().group_cell();
    cell.set(Group::default()).unwrap();
    let script = "redis.call('INCR','n') redis.call('JSON.SET','d','.','1')";
    ask(&mut t, &format!("EVAL \"{script}\" 0\n"));
    let errors = ask(&mut t, "INFO errorstats\n");
    assert!(errors.contains("errorstat_ERR:count=1"), "{errors}");
}

#[test]
fn a_pending_level_is_not_reported_as_an_older_member() {
    // The group is attached after the first turn, so the raise has not been proposed.
    let (mut t, group) = (leader(Level::FIRST), Group::default());
    assert!(ask(&mut t, "FUNCTION FLUSH\n").contains("older version"));
    let cell = t.ex.core.shard.journal.quorum().unwrap().group_cell();
    cell.set(group.clone()).unwrap();
    for (level, line) in [
        (Level::FUNCTIONS, "FUNCTION FLUSH\n"),
        (Level::ORIGINS, "REPLICAOF 127.0.0.1 21500\n"),
        (Level::MODULES, "JSON.SET d . 1\n"),
        (Level::REDIS_8, "XCFGSET s IDMP-MAXSIZE 5\n"),
    ] {
        group.play().oldest_level = level.0 - 1;
        assert!(ask(&mut t, line).ends_with(" version\n"), "{line}");
        group.play().oldest_level = level.0;
        assert_eq!(ask(&mut t, line), format!("-{RAISING}\n"), "{line}");
    }
    let replica = t.ex.core.shard.journal.quorum_mut().unwrap().replica_mut();
    assert!(replica.propose_level(Level::NEWEST).is_some());
    let reply = ask(&mut t, "REPLICAOF 127.0.0.1 1\n");
    assert_eq!(reply, format!("-{RAISING}\n"));
    assert_eq!(ask(&mut t, "FUNCTION FLUSH\n"), "");
    assert!(t.ex.core.awaits_commit());
}

/// A member that supports log format [`Level::MODULES`] can apply exactly these data types, and
/// stops at a log entry with any other type. A type that is added after a release therefore needs a
/// new format level, and `core/format_levels/modules.rs` must reject it until the shard uses that
/// level.
#[test]
fn the_level_of_modules_stands_for_these_types() {
    use holdfast_example_type as _;
    let mut types: Vec<_> = boxed::types().map(|row| row.name).collect();
    types.retain(|name| *name != "holdtrail");
    types.sort_unstable();
    let known = "CMSk-TYPE MBbloom-- MBbloomCF ReJSON-RL TDIS-TYPE TSDB-TYPE TopK-TYPE bloomfltr \
                 trietype0 vectorset";
    assert_eq!(types.join(" "), known);
}

/// Only the listed read-only module commands may have no key specification. A command that finds
/// its keys through a search index must declare one with `Begin::Unknown`. Otherwise it would
/// bypass ACL key permissions, and would not wait for the index to be up to date.
#[test]
fn commands_of_modules_without_keys_show_none() {
    let tables = boxed::modules().iter().flat_map(|module| module.commands);
    let specs = tables.copied().flatten().map(|command| &command.spec);
    let reads = specs.filter(|spec| spec.keys.is_empty() && !spec.flags.has(Flags::WRITE));
    let mut names: Vec<_> = reads.map(|spec| spec.name).collect();
    names.sort_unstable();
    assert_eq!(
        names.join(" "),
        "ft._export ft._list ft.aliaslist ft.config ft.debug ft.dictdump ft.syndump json.debug timeseries.refreshcluster"
    );
}

#[test]
fn slots_with_documents_come_once_all_members_know_them() {
    let mut chunk = KeyChunk::default();
    chunk.push(b"d", None, document().as_ref());
    let payload = payload();
    for data in [
        command(&[b"LOADKEYS", chunk.as_bytes()]),
        command(&[b"RESTORE", b"d", b"0", &payload, b"REPLACE", b"ABSTTL"]),
        command(&[b"JSON.SET", b"d", b".", b"1"]),
    ] {
        for lacks_modules in [true, false] {
            let directives = [("cluster-enabled", "yes"), ("durability", "quorum")];
            let mut t = Test::with(true, &directives);
            let link = t.connect();
            t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
            let (tx, events) = std::sync::mpsc::channel();
            let tell = move |event: ExecEvent| drop(tx.send(event));
            t.ex.migrate.connect(Box::new(tell));
            crate::migration::migrate_on_leadership(&mut t.ex);
            t.journal().lacks_modules = lacks_modules;
            let slots = SlotRanges::single(key_slot(b"d"));
            assert!(crate::migration::begin_import(
                &mut t.ex,
                link,
                JobId([1; 20]),
                &slots
            ));
            t.send_bytes(link, &data);
            assert_eq!(t.ex.core.key_exists(0, b"d"), !lacks_modules);
            assert_eq!(t.journal().entries.is_empty(), lacks_modules);
            let is_refusal =
                |event| matches!(event, ExecEvent::DataError(_, why) if why == NOT_YET);
            assert_eq!(events.try_iter().any(is_refusal), lacks_modules);
        }
    }
}

/// If a shard's log format level does not support modules yet, the shard applies an external
/// primary's stream only up to the first JSON command. It then drops the connection and retries
/// until all members are upgraded, so no command is skipped.
#[test]
fn a_primary_is_followed_up_to_its_first_document() {
    let set = command(&[b"SET", b"k", b"v"]);
    let json_set = command(&[b"JSON.SET", b"d", b".", b"1"]);
    for (level, takes) in [(Level::PASSWORDS, false), (Level::MODULES, true)] {
        let mut t = leader(level);
        ask(&mut t, "REPLICAOF primary 6379\n");
        take(&mut t, Loaded::Accepted);
        take(&mut t, Loaded::End);
        let applied =
            crate::replication::apply_stream(&mut t.ex, LINK, &[&set[..], &json_set].concat());
        assert_eq!(applied.is_some(), takes);
        let known = set.len() + if takes { json_set.len() } else { 0 };
        assert_eq!(
            t.ex.upstream.executed_offset(&t.ex.core),
            100 + known as u64
        );
        assert_eq!(t.ex.core.key_exists(0, b"d"), takes);
    }
}

#[test]
fn a_primarys_file_with_documents_is_taken_once_all_members_know_them() {
    for (level, takes) in [(Level::PASSWORDS, false), (Level::MODULES, true)] {
        let mut t = leader(level);
        ask(&mut t, "REPLICAOF primary 6379\n");
        take(&mut t, Loaded::Accepted);
        let mut batch = LoadBatch::new(t.ex.core.engine.placer());
        let head = LoadHead {
            db: 0,
            key: b"d",
            expire_at_ms: None,
            access: None,
        };
        batch.push(&head, document());
        match take(&mut t, Loaded::Keys(batch)) {
            Taken::Piece(_) => assert!(takes),
            Taken::End(SyncEnd::Failed) => assert!(!takes),
            other => panic!("{other:?}"),
        }
        assert_eq!(t.ex.core.key_exists(0, b"d"), takes);
    }
}
