//! Tests of dual-channel full synchronization, driven as a replica would drive it.

use super::Test;
use crate::connection::{Close, ConnId};
use crate::core::RunState;
use crate::core::files::{RdbOut, SaveRequest};
use crate::core::host::Host;
use crate::replication::primary::listing::replicas;
use crate::shutdown::ShutdownOptions;
use holdfast_ids::{ShardId, ShardRole};
use holdfast_rdb::Draft;
use holdfast_slot_migration::ShardSlots;
use std::io;
use std::time::Duration;

/// A host whose RDB files for replicas consist of the single word `FILE`.
struct OneWord;

impl Host for OneWord {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn create_rdb(&self, _: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        Ok(Box::new(Word {
            bytes: Some(b"FILE".to_vec()),
            is_over: false,
        }))
    }

    fn seed(&self) -> u64 {
        7
    }
}

struct Word {
    bytes: Option<Vec<u8>>,
    is_over: bool,
}

impl RdbOut for Word {
    fn offer(&mut self, _: Draft) -> Result<(), Draft> {
        Ok(())
    }

    fn give(&mut self, _: Draft) {}

    fn finish(&mut self) {
        self.is_over = true;
    }

    fn outcome(&mut self) -> Option<Result<(), String>> {
        self.is_over.then_some(Ok(()))
    }

    fn take_bytes(&mut self) -> Option<Vec<u8>> {
        self.bytes.take()
    }

    fn wait(&mut self) -> Result<(), String> {
        Ok(())
    }
}

/// Starts a dual-channel sync with the given `rdb-key-save-delay`. Returns, in order: the primary,
/// the replica's main connection, the replica's connection for the RDB file, the replication id,
/// and the client id of that RDB connection.
fn file_is_begun(delay: &str) -> (Test, ConnId, ConnId, String, String) {
    let directives = [
        ("dual-channel-replication-enabled", "yes"),
        ("rdb-key-save-delay", delay),
    ];
    let mut t = Test::with(false, &directives);
    t.ex.core.host = Box::new(OneWord);
    let (main, file) = (t.connect(), t.connect());
    t.send(main, "REPLCONF capa eof capa psync2 capa dual-channel\n");
    assert_eq!(t.read(main), "+OK\n");
    t.send(main, "PSYNC ? -1\n");
    assert_eq!(t.read(main), "+DUALCHANNELSYNC\n");
    t.send(
        file,
        "REPLCONF capa eof rdb-only 1 rdb-channel 1 version 9.1.0\n",
    );
    assert_eq!(t.read(file), "+OK\n");
    t.send(file, "SYNC\n");
    for _ in 0..100 {
        t.pass(10);
    }
    let sent = t.read(file);
    let (line, rest) = sent.split_once('\n').expect("a line");
    assert_eq!(rest, "FILE");
    let words: Vec<&str> = line.split(' ').collect();
    assert_eq!((words[0], words[2]), ("$ENDOFF:0", "0"));
    let names = (words[1].to_owned(), words[3].to_owned());
    (t, main, file, names.0, names.1)
}

/// Like [`file_is_begun`], but the RDB channel has received the whole file and closed.
fn file_is_sent() -> (Test, ConnId, ConnId, String, String) {
    let (mut t, main, file, stream, client) = file_is_begun("0");
    assert!(t.ex.core.conns[file].close == Close::AfterReplies);
    t.ex.on_closed(file);
    (t, main, file, stream, client)
}

/// A replica's RDB channel is listed before its main channel, as in Valkey. Tools that wait for a
/// replica's RDB transfer check the first entry.
#[test]
fn replicas_are_listed_in_the_order_in_which_they_have_begun() {
    let (mut t, main, _, stream, client) = file_is_begun("1000000000");
    t.send(main, &format!("REPLCONF set-rdb-client-id {client}\n"));
    assert_eq!(t.read(main), "+OK\n");
    t.send(main, &format!("PSYNC {stream} 1\n"));
    let listed = replicas(&t.ex.core, &t.ex.replicas);
    let listed: Vec<_> = listed.iter().map(|it| (it.state, it.channel)).collect();
    let wanted = [
        ("wait_bgsave", "rdb-channel"),
        ("bg_transfer", "main-channel"),
    ];
    assert_eq!(listed, wanted);
}

#[test]
fn the_stream_is_kept_until_the_main_connection_asks_for_it() {
    let (mut t, main, _, stream, client) = file_is_sent();
    let writer = t.connect();
    t.send(writer, "SET early 1\n");
    t.send(main, "REPLCONF set-rdb-client-id 999\n");
    assert_eq!(t.read(main), "-ERR Unrecognized RDB client id 999\n");
    assert_eq!(t.ex.replicas.expected(), 1);
    t.send(main, &format!("REPLCONF set-rdb-client-id {client}\n"));
    assert_eq!(t.read(main), "+OK\n");

    // The replica is loading the RDB file in the meantime.
    t.send(main, &format!("PSYNC {stream} 1\n"));
    let sent = t.read(main);
    assert!(sent.starts_with(&format!("+CONTINUE {stream}\n")), "{sent}");
    assert!(sent.contains("early"), "{sent}");
    assert_eq!(t.ex.replicas.expected(), 0);
    let listed = &replicas(&t.ex.core, &t.ex.replicas)[0];
    assert_eq!(
        (listed.state, listed.channel),
        ("bg_transfer", "main-channel")
    );
    t.send(writer, "SET late 1\n");
    assert!(t.read(main).contains("late"));
    t.send(main, "REPLCONF ACK 0\n");
    let listed = &replicas(&t.ex.core, &t.ex.replicas)[0];
    assert_eq!((listed.state, listed.channel), ("online", "replica"));
    t.send(writer, "SET last 1\n");
    assert_eq!(t.read(main).matches("last").count(), 1);
}

#[test]
fn a_replica_that_never_asks_is_not_expected_for_long() {
    let (mut t, main, _, _, client) = file_is_sent();
    t.pass(1000);
    t.pass(4000);
    assert_eq!(t.ex.replicas.expected(), 1);
    t.pass(3000);
    assert_eq!(t.ex.replicas.expected(), 0);
    t.send(main, &format!("REPLCONF set-rdb-client-id {client}\n"));
    assert!(t.read(main).starts_with("-ERR Unrecognized RDB client id"));
}

#[test]
fn shutdown_waits_for_a_replica_that_has_not_requested_the_stream() {
    let (mut t, main, _, stream, client) = file_is_sent();
    crate::shutdown::begin_shutdown(&mut t.ex, ShutdownOptions::default(), None);
    t.pass(1);
    assert_eq!(t.ex.core.run_state(), RunState::Running);
    t.send(main, &format!("REPLCONF set-rdb-client-id {client}\n"));
    assert_eq!(t.read(main), "+OK\n");
    t.send(main, &format!("PSYNC {stream} 1\n"));
    t.send(main, "REPLCONF ACK 0\n");
    assert_eq!(t.ex.core.run_state(), RunState::Running);
    let end = t.ex.core.shard.journal.position().0;
    t.send(main, &format!("REPLCONF ACK {end}\n"));
    assert_eq!(t.ex.core.run_state(), RunState::Done);
}

#[test]
fn a_transaction_sees_one_state_of_clients_memory() {
    let mut t = Test::new(false);
    let c = t.connect();
    t.send(c, "MULTI\nINFO memory\nMEMORY STATS\nEXEC\n");
    let text = t.read(c);
    let info = text
        .lines()
        .find_map(|line| line.strip_prefix("mem_clients_normal:"));
    let mut stats = text.lines().skip_while(|line| *line != "clients.normal");
    let stats = stats.nth(1).and_then(|line| line.strip_prefix(':'));
    assert!(info.is_some(), "{text}");
    assert_eq!(info, stats);
}

#[test]
fn a_new_stream_begins_with_its_first_file() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(OneWord);
    let (replica, writer) = (t.connect(), t.connect());
    t.ex.begin_turn(t.now);
    t.ex.on_bytes(replica, b"SYNC\r\n");
    t.ex.on_bytes(writer, b"SET early 1\r\n");
    t.ex.end_turn();
    let (first, bytes) = t.ex.replicas.backlog().expect("a backlog");
    assert!(first > 1);
    assert_eq!(bytes, 0);
}

#[test]
fn a_follower_that_wants_replies_is_closed() {
    for line in ["PING", "GET k", "SET k v", "XINFO HELP", "NOTHING"] {
        let mut t = Test::new(false);
        t.ex.core.host = Box::new(OneWord);
        let (follower, other) = (t.connect(), t.connect());
        t.send(follower, "SYNC\n");
        t.send(follower, "REPLCONF ACK 0\n");
        assert!(t.ex.core.conns[follower].close == Close::Open);
        t.send(follower, &format!("{line}\n"));
        assert!(t.ex.core.conns[follower].close == Close::Now, "{line}");
        t.send(other, "EXISTS k\n");
        assert_eq!(t.read(other), ":0\n");
    }
}

#[test]
fn flushall_aborts_a_full_sync() {
    let mut t = Test::with(false, &[("rdb-key-save-delay", "1000000")]);
    t.ex.core.host = Box::new(OneWord);
    t.ex.persist.enable();
    let (follower, writer) = (t.connect(), t.connect());
    t.send(writer, "MSET a 1 b 2\n");
    t.send(follower, "SYNC\n");
    assert!(t.ex.replicas.transfer().is_some());
    t.send(writer, "FLUSHALL\n");
    assert!(t.ex.replicas.transfer().is_none());
    assert!(t.ex.core.conns[follower].close == Close::Now);
}

/// A backup client sends `SYNC` like a replica does, but needs only the RDB file. Its transfer must
/// therefore continue even if the replication stream that would follow the file ends or exceeds the
/// output buffer limit.
#[test]
fn a_backup_goes_on_although_the_stream_ends_or_grows_too_long() {
    for stream_ends in [true, false] {
        let directives = [
            ("durability", "quorum"),
            ("rdb-key-save-delay", "1000000000"),
            ("repl-backlog-size", "16384"),
            ("client-output-buffer-limit", "replica 16384 0 0"),
        ];
        let mut t = Test::with(true, &directives);
        t.ex.core.host = Box::new(OneWord);
        t.journal().slots = Some(ShardSlots::new(ShardId([9; 20])));
        let (backup, writer) = (t.connect(), t.connect());
        t.send(writer, "SET k v\n");
        t.commit_all();
        t.send(backup, "SYNC\n");
        assert!(t.ex.replicas.transfer().is_some() && t.ex.replicas.is_active());
        t.send(writer, &format!("SET long {}\n", "x".repeat(20_000)));
        t.commit_all();
        if stream_ends {
            t.ex.on_role(ShardRole::Replica, 2);
        }
        t.pass(1000);
        assert!(t.ex.core.conns[backup].close == Close::Open);
        t.ex.core
            .config
            .force("rdb-key-save-delay", "0")
            .expect("valid");
        for _ in 0..100 {
            t.pass(10);
        }
        assert!(t.ex.core.conns[backup].close == Close::AfterReplies);
        assert_eq!(t.read(backup), "FILE");
    }
}

#[test]
fn rdb_chunks_are_exempt_from_the_replica_output_limit() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(OneWord);
    let (follower, other) = (t.connect(), t.connect());
    t.send(other, "CONFIG SET repl-backlog-size 16384\n");
    t.send(
        other,
        "CONFIG SET client-output-buffer-limit \"replica 16384 0 0\"\n",
    );
    assert_eq!(t.read(other), "+OK\n+OK\n");
    t.send(follower, "REPLCONF capa eof\n");
    assert_eq!(t.read(follower), "+OK\n");
    t.send(follower, "SYNC\n");
    let piece = vec![0; 100_000];
    t.ex.core.conns[follower].out.buf.extend_from_slice(&piece);
    assert!(!t.ex.check_output_limit(follower));
    for _ in 0..100 {
        t.pass(10);
    }
    // RDB data that is still in the output buffer stays exempt from the limit after the replica has
    // sent `REPLCONF ACK`.
    t.send(follower, "REPLCONF ACK 0\n");
    assert!(!t.ex.check_output_limit(follower));
    t.read(follower);
    t.pass(1);
    t.ex.core.conns[follower].out.buf.extend_from_slice(&piece);
    assert!(t.ex.check_output_limit(follower));
}

#[test]
fn replica_output_buffers_do_not_cause_eviction() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(OneWord);
    let (follower, other) = (t.connect(), t.connect());
    t.send(follower, "SYNC\n");
    // This host does not count buffers as used memory, so the others must stay small.
    let sets: Vec<_> = (0..5000).map(|n| format!("SET key:{n} 1\n")).collect();
    for batch in sets.chunks(100) {
        t.send(other, &batch.concat());
        t.read(other);
    }
    let waiting = vec![0; 10 << 20];
    t.ex.core.conns[follower]
        .out
        .buf
        .extend_from_slice(&waiting);
    t.send(
        other,
        "CONFIG SET maxmemory-policy allkeys-random maxmemory 1\n",
    );
    t.send(other, "PING\nDBSIZE\n");
    assert_eq!(t.read(other), "+OK\n+PONG\n:5000\n");
    t.read(follower);
    t.send(other, "PING\nDBSIZE\n");
    assert_ne!(t.read(other), "+PONG\n:5000\n");
}
