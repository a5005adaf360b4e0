//! Tests of replication under `durability async` that need no real RDB transfer.

mod handover;

use super::Test;
use crate::connection::{Close, ConnId};
use crate::core::RunState;
use crate::core::control::{ToControl, control_queue};
use crate::core::files::{Loaded, RdbIn};
use crate::core::routing::Routing;
use crate::mailbox::ToExecutor;
use crate::persistence::command_stream::FileStream;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::persistence::rdb::load::{Purpose, SyncLoad};
use crate::replication::primary;
use crate::replication::replica::{Stage, StreamFacts};
use crate::shutdown::ShutdownOptions;
use bytes::Bytes;
use holdfast_engine::types::HashValue;
use holdfast_engine::{LoadBatch, LoadHead, StrValue, TypeLimits, Value, key_slot};
use holdfast_ids::NodeId;
use holdfast_resp::{Limits, write};
use std::collections::VecDeque;
use std::sync::Arc;

/// A mock RDB file that has already been parsed.
pub(crate) struct File(pub(crate) VecDeque<Loaded>);

impl RdbIn for File {
    fn poll(&mut self) -> Option<Loaded> {
        self.0.pop_front()
    }

    fn wait(&mut self) -> Loaded {
        self.0.pop_front().unwrap_or(Loaded::End)
    }

    fn progress(&self) -> (u64, u64) {
        (0, 0)
    }
}

/// Puts the node's data at offset 100 of a replication stream. Returns the replication id.
pub(super) fn adopt_stream(t: &mut Test) -> String {
    let id = "s".repeat(40);
    let start = StreamStart {
        id: id.clone(),
        offset: 100,
    };
    t.ex.replicas.adopt_stream(&mut t.ex.core, start);
    id
}

/// Starts loading an RDB file with these keys, saved at offset 100 of a replication stream. Returns
/// the replication id.
pub(crate) fn start_with(t: &mut Test, keys: LoadBatch) -> String {
    let stream = "s".repeat(40);
    let aux = |name: &str, value: &str| Loaded::Aux(name.into(), value.into());
    let file = [
        Loaded::Accepted,
        aux("repl-id", &stream),
        aux("repl-offset", "100"),
        Loaded::Keys(keys),
        Loaded::End,
    ];
    t.ex.persist.begin_loading(
        &t.ex.core,
        &t.ex.aof,
        Some(Box::new(File(file.into()))),
        Purpose::Start,
    );
    stream
}

#[test]
fn a_primary_advertises_its_replication_offset_to_the_cluster() {
    let mut t = Test::new(false);
    adopt_stream(&mut t);
    let (client, facts) = (t.connect(), Arc::<StreamFacts>::default());
    crate::replication::show_stream_in(&mut t.ex, facts.clone());
    assert_eq!(facts.offset(), 100);
    t.send(client, "SET k v\n");
    t.send(client, "INFO replication\n");
    let (offset, info) = (facts.offset(), t.read(client));
    assert!(offset > 100);
    let field = format!("master_repl_offset:{offset}\n");
    assert!(info.contains(&field), "{offset}: {info}");
}

/// A replica reports offset 0 once it learns that its data belongs to a different replication
/// history than its primary's. Otherwise Sentinel, which promotes the replica with the highest
/// offset, might choose it, and all other nodes would copy the unrelated data.
#[test]
fn a_replica_counts_nothing_of_another_history() {
    for (name, counted) in [("s", 100), ("t", 0)] {
        let mut t = Test::new(false);
        adopt_stream(&mut t);
        crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        assert_eq!(t.ex.replicas.shown_offset(&t.ex.core, &t.ex.upstream), 100);
        let start = StreamStart {
            id: name.repeat(40),
            offset: 200,
        };
        let link = t.ex.upstream.last_link();
        assert!(crate::replication::begin_sync(&mut t.ex, link, None, &start).is_some());
        t.ex.upstream
            .on_link_down(&mut t.ex.core, t.ex.upstream.last_link());
        assert_eq!(
            t.ex.replicas.shown_offset(&t.ex.core, &t.ex.upstream),
            counted
        );
        // The RDB load discards the old data, and then fails.
        crate::replication::empty_for_sync(&mut t.ex);
        assert_eq!(t.ex.replicas.shown_offset(&t.ex.core, &t.ex.upstream), 0);
    }
}

/// A replica does not replicate the cardinality that `PFCOUNT` caches, because its own replicas
/// must receive exactly the primary's stream.
#[test]
fn a_replica_keeps_an_estimate_for_itself() {
    let mut t = Test::new(false);
    let client = t.connect();
    t.send(client, "PFADD k a b c\n");
    assert_eq!(t.read(client), ":1\n");
    t.send(client, "GET k\n");
    let before = t.read(client);
    adopt_stream(&mut t);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    t.send(client, "PFCOUNT k\n");
    assert_eq!(t.read(client), ":3\n");
    t.send(client, "GET k\n");
    assert_ne!(t.read(client), before);
    assert_eq!(t.ex.core.shard.journal.position().0, 100);
}

/// If the link to the primary drops while an RDB file is loading, the replica reconnects and asks
/// to resume its old stream. If the load finishes before the primary accepts, the replica must not
/// resume after all, because that stream continues the data that was just replaced.
#[test]
fn partial_resync_requires_unchanged_data() {
    for is_loaded in [false, true] {
        let mut t = Test::new(false);
        crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        let stream = adopt_stream(&mut t);
        let link = t.ex.upstream.last_link();
        let start = StreamStart {
            id: "t".repeat(40),
            offset: 500,
        };
        let load = SyncLoad::new(start, true, Box::new(|_, _| {}));
        let file = File([Loaded::Accepted, Loaded::End].into());
        crate::replication::load_sync(&mut t.ex, link, Box::new(file), load);
        t.ex.upstream.on_link_down(&mut t.ex.core, link);
        let plan = crate::replication::plan_link(&mut t.ex, link).expect("the link is wanted");
        assert_eq!((&plan.stream, plan.next), (&stream, 101));
        while is_loaded && t.ex.is_loading() {
            t.pass(1);
        }
        assert!(
            crate::replication::continue_stream(&mut t.ex, link, None),
            "the link is wanted"
        );
        assert_eq!(t.ex.is_linked(), !is_loaded);
        while t.ex.is_loading() {
            t.pass(1);
        }
        assert_eq!(t.ex.replicas.id() == stream, !is_loaded);
    }
}

/// If the replication stream cannot be parsed, the replica first requests the same bytes again,
/// which repairs damage in transit. If they are still invalid, it requests a full sync instead of
/// retrying forever.
#[test]
fn persistently_garbled_stream_triggers_a_full_sync() {
    let mut t = Test::new(false);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let stream = adopt_stream(&mut t);
    let link = t.ex.upstream.last_link();
    let mut incr = Vec::new();
    write::command(&mut incr, &["INCR", "n"]);
    let end = 101 + incr.len() as i64;
    for (sent, asked) in [
        ([&incr[..], b"?\r\n"].concat(), (&stream[..], end)),
        (b"?\r\n".to_vec(), ("?", -1)),
    ] {
        t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
        assert!(crate::replication::apply_stream(&mut t.ex, link, &sent).is_none());
        t.ex.upstream.on_link_down(&mut t.ex.core, link);
        let plan = crate::replication::plan_link(&mut t.ex, link).expect("the link is wanted");
        assert_eq!((&plan.stream[..], plan.next), asked);
    }
    assert_eq!(t.ex.core.stats.unexpected_errors, 2);
}

/// A replica exits when a replicated command fails only if `propagation-error-behavior` says so. By
/// default it continues, as Valkey does.
#[test]
fn replica_exits_on_a_propagation_error_if_configured() {
    for (behavior, read_only, run_state) in [
        ("ignore", "yes", RunState::Running),
        ("panic-on-replicas", "yes", RunState::Done),
        ("panic", "yes", RunState::Done),
        ("panic", "no", RunState::Running),
    ] {
        let mut t = Test::with(false, &[("replica-read-only", read_only)]);
        t.ex.core
            .config
            .force("propagation-error-behavior", behavior)
            .expect("set");
        crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        adopt_stream(&mut t);
        let link = t.ex.upstream.last_link();
        t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
        let mut sent = Vec::new();
        write::command(&mut sent, &["SET", "k", "text"]);
        write::command(&mut sent, &["INCR", "k"]);
        write::command(&mut sent, &["SET", "later", "1"]);
        let continues = run_state == RunState::Running;
        assert_eq!(
            crate::replication::apply_stream(&mut t.ex, link, &sent).is_some(),
            continues
        );
        assert_eq!(t.ex.core.key_exists(0, b"later"), continues);
        assert_eq!(t.ex.core.run_state(), run_state, "{behavior}");
    }
}

#[test]
fn only_panic_stops_at_a_new_failure_in_a_file() {
    for (behavior, note, continues) in [
        ("panic-on-replicas", "", true),
        ("panic", "", false),
        ("panic", "#UNAPPLIED:1\r\n", true),
    ] {
        let mut t = Test::with(false, &[("propagation-error-behavior", behavior)]);
        let mut file = Vec::from(note);
        write::command(&mut file, &["SET", "k", "1", "FUTURE-OPTION"]);
        write::command(&mut file, &["SET", "later", "1"]);
        let result = crate::replication::execute_file(&mut t.ex, &mut Default::default(), &file);
        assert_eq!(result.is_ok(), continues, "{behavior} {note}");
        assert_eq!(t.ex.core.key_exists(0, b"later"), continues);
        assert_eq!(t.ex.fatal().is_none(), continues);
    }
}

/// A replica that is shutting down accepts no more data from its primary. Its files are already
/// closed, so anything acknowledged now would be lost on exit.
#[test]
fn a_replica_that_ends_takes_nothing_more() {
    let mut t = Test::new(false);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    adopt_stream(&mut t);
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let mut incr = Vec::new();
    write::command(&mut incr, &["INCR", "n"]);
    assert!(crate::replication::apply_stream(&mut t.ex, link, &incr).is_some());
    let end = t.ex.core.shard.journal.position();
    t.ex.core.set_run_state(RunState::Stopping);
    assert!(crate::replication::apply_stream(&mut t.ex, link, &incr).is_none());
    assert_eq!(t.ex.core.shard.journal.position(), end);
    assert!(crate::replication::plan_link(&mut t.ex, link).is_none());
}

/// While a replica replaces its data with its primary's RDB file, it reports to the cluster that it
/// is loading. It should not be promoted then, because that would abort the load and its old data
/// is already gone.
#[test]
fn the_cluster_hears_that_a_primarys_file_is_being_loaded() {
    for is_separate in [true, false] {
        let (mut t, facts) = about_to_load(is_separate);
        t.pass(1);
        assert_eq!(facts.is_loading(), !is_separate);
        crate::replication::fail_sync(&mut t.ex);
        t.pass(1);
        assert!(!facts.is_loading());
    }
}

/// Returns a replica in a cluster that has one key, and has begun a full sync.
fn about_to_load(is_separate: bool) -> (Test, Arc<StreamFacts>) {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    t.ex.core.execute_quietly(0, &[b"SET", b"k", b"v"]);
    t.ex.flush_effects();
    crate::replication::follow_in_cluster(&mut t.ex, "primary".into(), 6379, false);
    let facts = Arc::<StreamFacts>::default();
    crate::replication::show_stream_in(&mut t.ex, facts.clone());
    let start = StreamStart {
        id: "s".repeat(40),
        offset: 100,
    };
    let load = SyncLoad::new(start, is_separate, Box::new(|_, _| {}));
    // The rest of the file has not been read yet.
    let file = File([Loaded::Accepted].into());
    let link = t.ex.upstream.last_link();
    crate::replication::load_sync(&mut t.ex, link, Box::new(file), load);
    (t, facts)
}

/// The bus may have promoted the replica already, and the other nodes would copy its empty data.
#[test]
fn a_full_sync_keeps_the_data_while_the_bus_may_promote_the_replica() {
    for is_promoted in [true, false] {
        let (mut t, facts) = about_to_load(false);
        facts.set_reserved(true);
        t.pass(1);
        assert_eq!(t.ex.core.engine.dbsize(0), 1);
        match is_promoted {
            true => crate::replication::lead_in_cluster(&mut t.ex, false),
            false => facts.set_reserved(false),
        }
        t.pass(1);
        assert_eq!(t.ex.core.key_exists(0, b"k"), is_promoted);
    }
}

/// A synced replica reports to the cluster that it has data even if its offset is 0. The offset
/// alone cannot show this, because a primary's offset stays 0 until it replicates its first
/// command.
#[test]
fn the_cluster_hears_of_data_at_the_beginning_of_a_stream() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    crate::replication::follow_in_cluster(&mut t.ex, "primary".into(), 6379, false);
    let facts = Arc::<StreamFacts>::default();
    crate::replication::show_stream_in(&mut t.ex, facts.clone());
    let shown = || (facts.offset(), facts.has_data(), facts.can_take_over());
    assert_eq!(shown(), (0, false, false));
    let link = t.ex.upstream.last_link();
    t.ex.replicas.adopt_stream(
        &mut t.ex.core,
        StreamStart {
            id: "s".repeat(40),
            offset: 0,
        },
    );
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    t.pass(1);
    assert_eq!(shown(), (0, true, true));
    t.ex.upstream.on_link_down(&mut t.ex.core, link);
    t.pass(1);
    assert_eq!(shown(), (0, true, false));
    crate::replication::empty_for_sync(&mut t.ex);
    t.pass(1);
    assert_eq!(shown(), (0, false, false));
}

/// The replication id must change when the backlog expires, because `holdfast migrate` assumes that
/// equal offsets under one replication id mean equal data.
#[test]
fn replication_id_changes_when_the_backlog_expires() {
    let mut t = Test::with(false, &[("repl-backlog-ttl", "1")]);
    let stream = adopt_stream(&mut t);
    t.pass(2000);
    assert_ne!(t.ex.replicas.id(), stream);
}

/// A restarted primary sends deletions for hash fields that expired while it was down. Replicas
/// that resume the stream still have the hash, and the primary may next create that key with
/// another type.
#[test]
fn followers_hear_of_fields_that_have_expired_while_their_primary_was_down() {
    let mut t = Test::new(false);
    let (mut hash, limits) = (HashValue::new(), TypeLimits::default());
    hash.set(b"f", b"v", &limits);
    hash.set_expiry(b"f", 1);
    let head = LoadHead {
        db: 0,
        key: b"h",
        expire_at_ms: None,
        access: None,
    };
    let mut batch = LoadBatch::new(t.ex.core.engine.placer());
    batch.push(&head, Value::Hash(hash));
    let stream = start_with(&mut t, batch);
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert_eq!(t.ex.core.engine.dbsize(0), 0);
    let follower = t.connect();
    t.send(follower, &format!("PSYNC {stream} 101\n"));
    let told = t.read(follower);
    assert!(told.starts_with("+CONTINUE\n"), "{told}");
    assert!(told.ends_with("$4\nHDEL\n$1\nh\n$1\nf\n"), "{told}");
}

/// A restarted former primary may learn that it has lost its slots before it learns which node to
/// replicate from. It must not delete the keys of those slots. It will resume the new primary's
/// stream at its RDB file's offset, so those keys would never be sent again.
#[test]
fn a_primary_that_is_back_keeps_the_keys_of_its_file_for_its_successors_stream() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let head = LoadHead {
        db: 0,
        key: b"k",
        expire_at_ms: None,
        access: None,
    };
    let mut batch = LoadBatch::new(t.ex.core.engine.placer());
    batch.push(&head, Value::Str(StrValue::new(b"v")));
    let stream = start_with(&mut t, batch);
    let lost = || [key_slot(b"k")].into_iter().collect();
    crate::migration::lose_slots(&mut t.ex, lost());
    crate::replication::follow_in_cluster(&mut t.ex, "primary".into(), 6379, false);
    while t.ex.is_loading() {
        t.pass(1);
    }
    // The loss of the slots may also be reported after the new primary.
    crate::migration::lose_slots(&mut t.ex, lost());
    assert_eq!(t.ex.core.engine.dbsize(0), 1);
    let link = t.ex.upstream.last_link();
    let plan = crate::replication::plan_link(&mut t.ex, link).expect("the link is wanted");
    assert_eq!((&plan.stream, plan.next), (&stream, 101));
}

/// A restarted cluster replica learns of its role only some time after loading its data, and must
/// not expire keys until then. Otherwise its data would diverge from its primary's and need a full
/// sync, during which it could not be promoted.
#[test]
fn a_replica_that_is_back_goes_on_although_keys_have_expired() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let head = LoadHead {
        db: 0,
        key: b"k",
        expire_at_ms: Some(1),
        access: None,
    };
    let mut batch = LoadBatch::new(t.ex.core.engine.placer());
    batch.push(&head, Value::Str(StrValue::new(b"v")));
    let stream = start_with(&mut t, batch);
    while t.ex.is_loading() {
        t.pass(1);
    }
    t.pass(1000);
    crate::replication::follow_in_cluster(&mut t.ex, "primary".into(), 6379, false);
    let link = t.ex.upstream.last_link();
    let plan = crate::replication::plan_link(&mut t.ex, link).expect("the link is wanted");
    assert_eq!((&plan.stream, plan.next), (&stream, 101));

    // The key is deleted only once this node is a primary.
    assert_eq!(t.ex.core.engine.dbsize(0), 1);
    crate::replication::lead_in_cluster(&mut t.ex, false);
    let mut table = Routing::empty(NodeId([1; 20]));
    table.version = 1;
    t.ex.on_message(ToExecutor::Routing(Arc::new(table)));
    t.pass(1000);
    assert_eq!(t.ex.core.engine.dbsize(0), 0);
}

/// `CLUSTER FLUSHSLOT` is replicated as one command, except that older replicas receive a deletion
/// for each key.
#[test]
fn flushslot_is_replicated_as_one_command() {
    for (version, word) in [("9.0.0", "FLUSHSLOT"), ("8.1.0", "UNLINK")] {
        let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
        let stream = adopt_stream(&mut t);
        let (replica, client) = (t.connect(), t.connect());
        t.send(replica, &format!("REPLCONF version {version}\n"));
        assert_eq!(t.read(replica), "+OK\n");
        t.send(replica, &format!("PSYNC {stream} 101\n"));
        assert_eq!(t.read(replica), "+CONTINUE\n");
        let value = Value::Str(StrValue::new(b"v"));
        assert!(t.ex.core.engine.load_key(0, b"k", None, value));
        t.send(client, &format!("CLUSTER FLUSHSLOT {}\n", key_slot(b"k")));
        assert_eq!(
            (&t.read(client)[..], t.ex.core.engine.dbsize(0)),
            ("+OK\n", 0)
        );
        let told = t.read(replica);
        assert!(told.contains(word), "{told}");
    }
}

/// A primary processes its replicas' acknowledgements during `CLIENT PAUSE`. A shutdown waits for
/// acknowledgements, and `min-replicas-to-write` counts only replicas with recent ones.
#[test]
fn replicas_say_how_far_they_are_during_a_pause() {
    let mut t = Test::new(false);
    let stream = adopt_stream(&mut t);
    let (replica, client) = (t.connect(), t.connect());
    t.send(replica, &format!("PSYNC {stream} 101\n"));
    t.send(client, "CLIENT PAUSE 100000\n");
    t.send(replica, "REPLCONF ACK 100\n");
    let acked = t.ex.replicas.iter().map(|(_, follower)| follower.acked);
    assert_eq!(acked.collect::<Vec<u64>>(), [100]);
}

/// `FUNCTION LOAD` is replicated with `REPLACE` only if the client gave that option. A writable
/// replica may have its own library with the same name.
#[test]
fn replicas_replace_a_library_only_if_the_primary_has_done_so() {
    let mut t = Test::new(false);
    let stream = adopt_stream(&mut t);
    let (replica, client) = (t.connect(), t.connect());
    t.send(replica, &format!("PSYNC {stream} 101\n"));
    t.read(replica);
    let code = "#!lua name=lib\\nserver.register_function('f', function() end)";
    for (option, sent) in [("", "*3\n"), ("REPLACE ", "*4\n")] {
        t.send(client, &format!("FUNCTION LOAD {option}\"{code}\"\n"));
        assert_eq!(t.read(client), "$3\nlib\n");
        let told = t.read(replica);
        let sent = format!("{sent}$8\nFUNCTION\n$4\nLOAD\n");
        assert!(told.contains(&sent), "{told}");
    }
}

/// A standalone replica applies `CLUSTER FLUSHSLOT` from a primary that is in a cluster. The
/// command names no keys, so the replica must find the slot's keys itself. It must look in every
/// database that the primary has used, even beyond its own `databases` limit.
#[test]
fn replicas_without_a_cluster_empty_a_slot_like_their_primary() {
    let mut t = Test::new(false);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    adopt_stream(&mut t);
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let slot = key_slot(b"a").to_string();
    let mut stream = Vec::new();
    for line in [
        "SET {a}1 v",
        "SET b v",
        "SELECT 20",
        "SET {a}2 v",
        "CLUSTER FLUSHSLOT x",
        &format!("CLUSTER FLUSHSLOT {slot} ASYNC"),
    ] {
        write::command(&mut stream, &line.split(' ').collect::<Vec<_>>());
    }
    assert!(crate::replication::apply_stream(&mut t.ex, link, &stream).is_some());
    assert_eq!([0, 20].map(|db| t.ex.core.engine.dbsize(db)), [1, 0]);
    assert!(t.ex.core.key_exists(0, b"b"));
    assert_eq!(t.ex.core.stats.unexpected_errors, 1, "`x` is no slot");
    // Clients may not use the command outside a cluster.
    let client = t.connect();
    t.send(client, &format!("CLUSTER FLUSHSLOT {}\n", key_slot(b"b")));
    assert!(t.read(client).starts_with('-') && t.ex.core.key_exists(0, b"b"));
}

/// A stream must execute correctly wherever its input is split. Keys are prefetched for several
/// commands at a time, which must cope with incomplete input.
#[test]
fn a_stream_may_be_cut_anywhere() {
    let mut t = Test::new(false);
    let mut stream = Vec::new();
    // Enough keys to enable prefetching.
    for n in 0..3000 {
        write::command(&mut stream, &["SET", &n.to_string(), "v"]);
        write::command(&mut stream, &["INCR", "count"]);
    }
    let mut file = FileStream::default();
    for piece in stream.chunks(997) {
        assert!(crate::replication::execute_file(&mut t.ex, &mut file, piece).is_ok());
    }
    assert!(file.is_whole());
    let id = t.connect();
    t.send(id, "DBSIZE\nGET count\n");
    assert_eq!(t.read(id), ":3001\n$4\n3000\n");
    let cut = b"*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPI";
    assert_eq!(t.ex.fetch_ahead(0, cut, &Limits::default()), 14);
}

/// A writable replica expires the keys that its own clients wrote. The primary does not know these
/// keys, so it never sends their deletion.
#[test]
fn a_replica_expires_what_clients_have_written_there() {
    let mut t = Test::with(false, &[("replica-read-only", "no")]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let client = t.connect();
    let tracked = |t: &mut Test| -> usize {
        t.send(client, "INFO stats\n");
        let info = t.read(client);
        let mut figures = info.lines().filter_map(|line| line.split_once(':'));
        let found = figures.find(|(name, _)| *name == "slave_expires_tracked_keys");
        found.and_then(|(_, n)| n.parse().ok()).unwrap()
    };
    let writer = t.connect();
    t.send(writer, "SET a 1 PX 50\nSET b 1 PX 100000\nSET c 1\n");
    assert_eq!(tracked(&mut t), 2);
    t.pass(200);
    assert_eq!((tracked(&mut t), t.ex.core.engine.dbsize(0)), (1, 2));

    // After a promotion, the locally written keys are treated like any others.
    crate::replication::replica_of_no_one(&mut t.ex);
    t.ex.core.switches.active_expire = false;
    t.pass(200);
    assert_eq!(tracked(&mut t), 1);
    t.ex.core.switches.active_expire = true;
    t.pass(200);
    assert_eq!(tracked(&mut t), 0);

    // `FLUSHALL` also clears the list of locally written keys, because a later key with the same
    // name may come from the primary.
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    t.send(writer, "SET b 1 PX 100000\n");
    assert_eq!(tracked(&mut t), 1);
    t.send(writer, "FLUSHALL\n");
    assert_eq!(tracked(&mut t), 0);
}

/// `min-replicas-to-write` does not apply to a writable replica. Client writes on a replica reach
/// neither its primary nor its own replicas.
#[test]
fn a_replica_that_takes_writes_needs_no_replicas() {
    let directives = [("replica-read-only", "no"), ("min-replicas-to-write", "1")];
    let mut t = Test::with(false, &directives);
    let client = t.connect();
    t.send(client, "SET k v\n");
    let told = t.read(client);
    assert!(told.starts_with("-NOREPLICAS "), "{told}");
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    t.send(client, "SET k v\n");
    assert_eq!(t.read(client), "+OK\n");
}

/// A full sync must clear a writable replica's list of locally written keys. Otherwise the replica
/// would expire a key of the same name from the primary by its own clock, and the primary's next
/// command on that key would find it missing.
#[test]
fn no_key_of_a_primarys_file_is_taken_for_a_clients() {
    let mut t = Test::with(false, &[("replica-read-only", "no")]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let client = t.connect();
    t.send(client, "SET k 1 PX 100000\n");
    assert_eq!(t.ex.upstream.own_keys(), 1);
    let start = StreamStart {
        id: "s".repeat(40),
        offset: 100,
    };
    // Load the file alongside the existing data.
    let load = SyncLoad::new(start, true, Box::new(|_, _| {}));
    let file = File([Loaded::Accepted, Loaded::End].into());
    let link = t.ex.upstream.last_link();
    crate::replication::load_sync(&mut t.ex, link, Box::new(file), load);
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert_eq!(t.ex.upstream.own_keys(), 0);
}

/// A replica does not apply its primary's stream during `CLIENT PAUSE`. A client that pauses a
/// replica expects its data not to change.
#[test]
fn the_primarys_stream_waits_while_clients_do() {
    let mut t = Test::new(false);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    adopt_stream(&mut t);
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let client = t.connect();
    t.send(client, "CLIENT PAUSE 100 WRITE\n");
    let mut set = Vec::new();
    write::command(&mut set, &["SET", "k", "v"]);
    let at = crate::replication::apply_stream(&mut t.ex, link, &set).expect("the link is wanted");
    assert_eq!((at.executed, at.is_held), (100, true));
    t.pass(100);
    let at = crate::replication::apply_stream(&mut t.ex, link, b"").expect("the link is wanted");
    let end = 100 + set.len() as u64;
    assert_eq!((at.executed, at.is_held), (end, false));
}

#[test]
fn monitors_see_what_the_primary_sends() {
    let mut t = Test::new(false);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    adopt_stream(&mut t);
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let monitor = t.connect();
    let mut stream = Vec::new();
    for line in [
        "SELECT 2",
        "SET k v",
        "REPLCONF GETACK *",
        "MULTI",
        "INCR n",
        "EXEC",
    ] {
        write::command(&mut stream, &line.split(' ').collect::<Vec<_>>());
    }
    assert!(crate::replication::apply_stream(&mut t.ex, link, &stream).is_some());
    assert_eq!(t.read(monitor), "");
    t.send(monitor, "MONITOR\n");
    assert!(crate::replication::apply_stream(&mut t.ex, link, &stream).is_some());
    let expected = [
        "\"SELECT\" \"2\"",
        "\"SET\" \"k\" \"v\"",
        "\"MULTI\"",
        "\"INCR\" \"n\"",
        "\"EXEC\"",
    ]
    .map(|command| format!("+1000.000000 [2 primary:6379] {command}\n"));
    assert_eq!(t.read(monitor), format!("+OK\n{}", expected.concat()));
}

/// Checks that a restarted stream gets a new replication ID. Otherwise a replica of the earlier
/// stream would resume this one, and miss the writes in between.
#[test]
fn restarted_stream_has_a_new_replication_id() {
    let mut t = Test::new(false);
    let (replica, client) = (t.connect(), t.connect());
    t.send(replica, "PSYNC ? -1\n");
    let first = t.ex.replicas.id().to_owned();
    t.send(client, "SET a 1\n");
    let next = t.ex.core.shard.journal.position().0 + 1;
    t.ex.on_closed(replica);
    t.ex.end_stream();
    t.send(client, "SET b 1\n");
    let other = t.connect();
    t.send(other, "PSYNC ? -1\n");
    assert_ne!(t.ex.replicas.id(), first);
    let back = t.connect();
    t.send(back, &format!("PSYNC {first} {next}\n"));
    assert!(!t.read(back).contains("+CONTINUE"));
}
