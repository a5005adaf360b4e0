//! Tests how commands wait for cold values and for spilling, on a disk in memory.

use super::Test;
use crate::connection::ConnId;
use crate::core::host::Host;
use crate::durability::apply_committed;
use crate::executor::{TierIo, TierState, TierStats};
use crate::journal::quorum::QuorumJournal;
use crate::persistence::command_stream::{FileEnd, FileStream};
use crate::replication::replica::Stage;
use crate::replication::{apply_stream, execute_file, replica_of};
use crate::settings::config_command::set_directives;
use holdfast_ids::{MemberId, ShardId, ShardRole};
use holdfast_raft_log::Committed;
use holdfast_raft_log::disk::MemDisk;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot::error::TryRecvError;

/// Its used memory is that of the engine's entries.
pub(super) struct DiskHost(pub Arc<MemDisk>);

impl Host for DiskHost {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }

    fn tier_io(&self) -> Option<TierIo> {
        Some(TierIo {
            disk: self.0.clone(),
            wake: Arc::new(|| ()),
        })
    }
}

struct Node {
    t: Test,
    disk: Arc<MemDisk>,
    admin: ConnId,
}

fn value(n: usize) -> String {
    format!("{n:0200}")
}

fn bulk(n: usize) -> String {
    format!("$200\n{}\n", value(n))
}

fn encode(commands: &[&[&str]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for &argv in commands {
        holdfast_resp::write::command(&mut bytes, argv);
    }
    bytes
}

impl Node {
    /// Creates a node whose memory holds about 400 values.
    fn new() -> Node {
        let directives = [("enable-debug-command", "yes"), ("maxmemory", "100000")];
        let (mut t, disk) = (Test::with(false, &directives), Arc::new(MemDisk::new()));
        t.ex.core.host = Box::new(DiskHost(disk.clone()));
        let admin = t.connect();
        let mut node = Node { t, disk, admin };
        node.ok("CONFIG SET ext-storage-enabled yes");
        node
    }

    fn with_cold(keys: usize) -> Node {
        let mut node = Node::new();
        node.fill(0..keys);
        node.ok("DEBUG EXT-STORAGE SPILL");
        assert_eq!(node.stats().cold_keys, keys as u64);
        node
    }

    /// Makes the node a connected replica, and returns its link.
    fn follow(&mut self) -> u64 {
        replica_of(&mut self.t.ex, "primary".into(), 6379);
        super::replication::adopt_stream(&mut self.t);
        let ex = &mut self.t.ex;
        let link = ex.upstream.last_link();
        ex.upstream.note_link(&ex.core, link, Stage::Connected);
        link
    }

    /// Passes bytes of the primary's stream, and waits until they are executed.
    fn apply(&mut self, link: u64, mut bytes: Vec<u8>) {
        self.until(|it| {
            let at = apply_stream(&mut it.t.ex, link, &std::mem::take(&mut bytes));
            !at.expect("the link is wanted").is_held
        });
        self.t.pass(1);
    }

    fn stats(&self) -> TierStats {
        self.t.ex.tier_stats()
    }

    #[track_caller]
    fn until(&mut self, mut is_done: impl FnMut(&mut Node) -> bool) {
        for _ in 0..10_000 {
            if is_done(self) {
                return;
            }
            self.t.drive(1, 10);
        }
        panic!("no progress: {:?}", self.stats());
    }

    /// Sends commands on a new connection.
    fn begin(&mut self, lines: &str) -> ConnId {
        let id = self.t.connect();
        self.t.send(id, lines);
        id
    }

    fn replies(&mut self, id: ConnId) -> String {
        self.until(|it| it.t.ex.core.conns[id].is_ready());
        self.t.read(id)
    }

    fn ask(&mut self, lines: &str) -> String {
        self.t.send(self.admin, &format!("{lines}\n"));
        self.replies(self.admin)
    }

    #[track_caller]
    fn ok(&mut self, line: &str) {
        assert_eq!(self.ask(line), "+OK\n");
    }

    fn set(&mut self, n: usize) -> String {
        self.ask(&format!("SET {n} {}", value(n)))
    }

    fn fill(&mut self, keys: Range<usize>) {
        keys.for_each(|n| assert_eq!(self.set(n), "+OK\n", "{n}"));
    }

    /// Returns the number of keys that fit.
    fn fill_up(&mut self) -> usize {
        let refused = (0..20_000).find(|n| self.set(*n).starts_with("-OOM"));
        refused.expect("a write is refused")
    }

    fn verify(&mut self, keys: Range<usize>) {
        keys.for_each(|n| assert_eq!(self.ask(&format!("GET {n}")), bulk(n)));
    }
}

#[test]
fn a_pipeline_reads_in_parallel_and_delays_only_its_client() {
    let mut node = Node::with_cold(20);
    node.verify(0..1);
    node.disk.hold_reads(true);
    let reader = node.begin(&String::from_iter((1..17).map(|n| format!("GET {n}\n"))));
    assert_eq!(node.t.ex.core.tier.store().unwrap().pending_reads(), 16);
    node.verify(0..1);
    let replies = node.ask("TYPE 17\nEXPIRE 17 99\nDEL 18\nSET 19 x");
    assert_eq!(replies, "+string\n:1\n:1\n+OK\n");
    assert_eq!(node.stats().waiting_clients, 1);
    node.disk.hold_reads(false);
    assert_eq!(node.replies(reader), String::from_iter((1..17).map(bulk)));
    let stats = node.stats();
    assert_eq!((stats.reads, stats.sync_reads), (17, 0));
    assert_eq!(stats.waiting_clients, 0);
}

#[test]
fn a_fetch_does_not_undo_a_later_write() {
    for (write, reply) in [("SET 0 x", "$1\nx\n"), ("FLUSHALL", "$-1\n")] {
        let mut node = Node::with_cold(2);
        node.disk.hold_reads(true);
        let (gone, reader) = (node.begin("GET 0\n"), node.begin("GET 0\n"));
        node.t.ex.on_closed(gone);
        node.ok(write);
        node.disk.hold_reads(false);
        assert_eq!(node.replies(reader), reply);
    }
}

#[test]
fn only_undeclared_keys_are_read_synchronously() {
    let mut node = Node::with_cold(3);
    node.ok("SWAPDB 0 1");
    let replies = node.ask("MULTI\nSELECT 1\nSTRLEN 0\nEXEC");
    assert!(replies.ends_with("*2\n+OK\n:200\n"), "{replies}");
    let script = "EVAL \"return redis.call('GET', KEYS[1] or '2')\"";
    assert_eq!(node.ask(&format!("{script} 1 1")), bulk(1));
    assert_eq!(node.stats().sync_reads, 0);
    assert_eq!(node.ask(&format!("{script} 0")), bulk(2));
    assert_eq!(node.stats().sync_reads, 1);
}

#[test]
fn commands_that_exceed_the_memory_and_the_budget_take_turns() {
    let mut node = Node::with_cold(1600);
    let keys = String::from_iter((0..1600).map(|n| format!(" {n}")));
    let expected = format!("*1600\n{}", String::from_iter((0..1600).map(bulk)));
    node.disk.hold_reads(true);
    let readers = [(); 3].map(|()| node.begin(&format!("MGET{keys}\n")));
    node.disk.hold_reads(false);
    for reader in readers {
        assert!(node.replies(reader) == expected);
    }
    assert_eq!(node.stats().sync_reads, 0);
}

#[test]
fn a_slow_disk_delays_only_writers() {
    let mut node = Node::new();
    node.ok("CONFIG SET maxmemory-policy allkeys-lru");
    node.disk.hold_syncs(true);
    let writes = (0..1000).map(|n| format!("SET {n} {}\n", value(n)));
    let writer = node.t.connect();
    writes.for_each(|it| node.t.send(writer, &it));
    assert_eq!(node.stats().waiting_clients, 1);
    node.verify(0..2);
    assert_eq!(node.ask("DEL 0\nGETDEL 1"), format!(":1\n{}", bulk(1)));
    node.disk.hold_syncs(false);
    assert_eq!(node.replies(writer), "+OK\n".repeat(1000));
    assert_eq!(node.ask("DBSIZE"), ":998\n");
    node.verify(2..1000);
}

#[test]
fn keys_that_are_flushed_or_expire_during_a_spill_stay_deleted() {
    for flushes in [true, false] {
        let mut node = Node::new();
        node.ok("CONFIG SET maxmemory 0");
        (0..600).for_each(|n| node.ok(&format!("SET {n} {} EX 50", value(n))));
        node.disk.hold_syncs(true);
        node.ok("CONFIG SET maxmemory 100000");
        node.until(|it| it.stats().cached_keys > 0);
        match flushes {
            true => node.ok("FLUSHALL ASYNC"),
            false => node.t.pass(50_001),
        }
        node.until(|it| it.stats().live_bytes == 0);
        node.disk.hold_syncs(false);
        node.t.drive(20, 100);
        node.until(|it| it.stats().disk_bytes == 0);
        assert_eq!(node.ask("DBSIZE"), ":0\n");
    }
}

#[test]
fn full_storage_allows_reads_and_deletions_and_recovers() {
    for is_disk in [true, false] {
        let mut node = Node::with_cold(300);
        match is_disk {
            true => node.disk.set_capacity(Some(200_000)),
            false => node.ok("CONFIG SET ext-storage-capacity 200000"),
        }
        let keys = node.fill_up();
        assert_eq!(node.stats().state, TierState::Full);
        node.verify(0..keys);
        (0..keys).for_each(|n| assert_eq!(node.ask(&format!("DEL {n}")), ":1\n"));
        node.until(|it| it.stats().disk_bytes == 0 && it.stats().state == TierState::On);
        (0..600).for_each(|n| node.until(|it| it.set(n) == "+OK\n"));
    }
}

#[test]
fn a_full_disk_shows_before_memory_runs_out() {
    let mut node = Node::with_cold(10);
    for (capacity, state) in [(1, TierState::Full), (1 << 20, TierState::On)] {
        node.disk.set_capacity(Some(capacity));
        node.until(|it| it.stats().state == state);
    }
}

#[test]
fn the_reported_capacity_can_fall_below_the_stored_values() {
    let mut node = Node::with_cold(300);
    node.ok("CONFIG SET ext-storage-capacity 1000");
    node.until(|it| it.stats().capacity_bytes == 1000);
    assert!(node.stats().live_bytes > 1000);
}

#[test]
fn memory_that_cannot_spill_is_estimated_from_the_average_key() {
    let mut node = Node::new();
    for n in 0..100 {
        node.ok(&format!("SET {n:0100} {}", value(n)));
    }
    let usage = node.t.ex.partial_report().usage;
    // Each key takes its name and 32 bytes.
    assert_eq!(usage.unspillable_bytes, 100 * (100 + 32));
}

#[test]
fn a_cache_evicts_only_at_the_capacity() {
    let mut node = Node::new();
    node.ok("CONFIG SET ext-storage-capacity 200000 maxmemory-policy allkeys-random");
    node.fill(0..800);
    assert_eq!(node.ask("DBSIZE"), ":800\n");
    node.fill(800..3000);
    assert!((800..1500).contains(&node.t.ex.core.engine.dbsize(0)));
}

#[test]
fn writes_are_refused_when_keys_alone_fill_the_memory() {
    let mut node = Node::new();
    let keys = node.fill_up();
    assert!(keys > 1500, "{keys}");
    node.verify(0..10);
    node.until(|it| !it.t.ex.memory.spilling.is_busy());
    node.ok("FLUSHALL");
    node.fill(0..10);
}

#[test]
fn an_unreadable_value_fails_its_whole_transaction() {
    let mut node = Node::with_cold(2);
    node.disk.hold_reads(true);
    assert!(node.ask("GET 1").starts_with("-IOERR"));
    node.disk.hold_reads(false);
    node.verify(1..2);
    for path in node.disk.files() {
        node.disk.set_content(&path, vec![0; 1000]);
    }
    assert!(node.ask("GET 0").starts_with("-IOERR"));
    assert!(node.ask("DEBUG DIGEST").starts_with("-IOERR"));
    let replies = node.ask("MULTI\nSET new 1\nAPPEND 0 x\nEXEC");
    assert!(replies.contains("-EXECABORT"), "{replies}");
    let script = "EVAL \"redis.call('SET', 'kept', 1) redis.call('GET', '0')\" 0";
    assert!(node.ask(script).contains("IOERR"));
    assert_eq!(node.ask("EXISTS kept"), ":1\n");
    assert_eq!(node.ask("EXISTS new\nDEL 0"), ":0\n:1\n");
}

#[test]
fn a_plain_node_counts_the_damaged_keys_that_prevent_draining() {
    let mut node = Node::with_cold(3);
    let cold = node.t.ex.core.engine.cold_key(0, b"1").unwrap().cold;
    let path = holdfast_store::attachment_of(&cold.segment).unwrap().path();
    let mut bytes = node.disk.content(&path).unwrap();
    bytes[(cold.offset + cold.len - 1) as usize] ^= 1;
    node.disk.set_content(&path, bytes);
    assert!(node.ask("GET 1").starts_with("-IOERR"));
    node.until(|it| it.stats().damaged_values == 1);
    node.ok("CONFIG SET ext-storage-enabled no");
    node.until(|it| it.stats().state == TierState::Draining);
    assert_eq!(node.ask("DEL 1"), ":1\n");
    node.until(|it| it.stats().state == TierState::Off && it.stats().damaged_values == 0);
    node.verify(2..3);
}

#[test]
fn tiering_ends_only_when_the_data_fits() {
    let mut node = Node::with_cold(1000);
    let refusal = node.ask("CONFIG SET ext-storage-enabled no");
    assert!(refusal.contains("the data needs about"), "{refusal}");
    // A node with more memory has accepted the change.
    set_directives(&mut node.t.ex, &[("ext-storage-enabled", "no")], None).unwrap();
    node.verify(0..1000);
    assert_eq!(node.stats().state, TierState::Draining);
    node.until(|it| it.t.ex.core.used_memory() <= 100_000);
    node.ok("CONFIG SET maxmemory 1mb");
    node.until(|it| it.stats().state == TierState::Off && it.stats().disk_bytes == 0);
    node.verify(0..1000);
}

#[test]
fn nothing_spills_before_the_upgrade_is_finalized() {
    let mut node = Node::new();
    node.t.ex.core.finalized = holdfast_shard::finalized::Finalized::new(false);
    let keys = node.fill_up();
    assert_eq!(node.stats().state, TierState::WaitingForUpgrade);
    assert_eq!(node.stats().spilled_values, 0);
    node.t.ex.core.finalized = Default::default();
    node.t.pass(1);
    node.fill(keys..2 * keys);
}

#[test]
fn a_new_index_fetches_its_documents() {
    let mut node = Node::new();
    node.ok("DEBUG EXT-STORAGE EAGER 1");
    assert_eq!(node.ask("HSET d1 n 1\nHSET d2 n 2"), ":1\n:1\n");
    assert_eq!(node.stats().cold_keys, 2);
    node.ok("FT.CREATE i PREFIX 1 d SCHEMA n NUMERIC");
    assert_eq!(node.ask("FT.SEARCH i * LIMIT 0 0"), "*1\n:2\n");
    assert_eq!((node.stats().cold_keys, node.stats().sync_reads), (0, 0));
}

#[test]
fn writers_continue_while_memory_falls_to_a_new_limit() {
    let mut node = Node::new();
    node.ok("CONFIG SET maxmemory 0 maxmemory-policy allkeys-random");
    node.fill(0..12_000);
    node.ok("CONFIG SET maxmemory 1000000");
    node.fill(12_000..12_003);
    assert!(node.t.ex.core.used_memory() > 1_200_000);
    node.fill(12_003..13_000);
    node.until(|it| it.t.ex.core.used_memory() <= 1_000_000);
    assert_eq!(node.ask("DBSIZE"), ":13000\n");
}

#[test]
fn reads_evict_nothing_at_the_capacity() {
    let mut node = Node::new();
    node.ok("CONFIG SET ext-storage-capacity 200000");
    let keys = node.fill_up();
    node.ok("CONFIG SET maxmemory 101000 maxmemory-policy allkeys-random");
    node.verify(0..keys);
    assert_eq!(node.ask("DBSIZE"), format!(":{keys}\n"));
}

#[test]
fn a_file_fails_to_load_rather_than_skip_a_write_to_an_unreadable_value() {
    let script = "redis.pcall('APPEND', '0', 'x')";
    let writes: [&[&str]; 2] = [&["APPEND", "0", "x"], &["EVAL", script, "0"]];
    for write in writes {
        let (file, mut node) = (encode(&[write]), Node::with_cold(1));
        node.disk.hold_reads(true);
        let loaded = execute_file(&mut node.t.ex, &mut FileStream::default(), &file);
        assert!(matches!(loaded, Err(FileEnd::Refused(_))), "{write:?}");
        assert!(node.stats().sync_reads > 10, "the read is repeated");
        node.disk.hold_reads(false);
        assert!(execute_file(&mut node.t.ex, &mut FileStream::default(), &file).is_ok());
        assert_eq!(node.ask("STRLEN 0"), ":201\n");
    }
}

#[test]
fn a_closed_client_writes_unless_it_has_timed_out() {
    for (waited_ms, len) in [(0, ":201\n"), (1000, ":200\n")] {
        let mut node = Node::with_cold(1);
        node.disk.hold_reads(true);
        let writer = node.begin("APPEND 0 x\n");
        node.t.pass(waited_ms);
        node.t.ex.on_input_over(writer);
        node.disk.hold_reads(false);
        node.until(|it| it.stats().waiting_clients == 0);
        assert_eq!(node.ask("STRLEN 0"), len);
    }
}

#[test]
fn a_later_write_follows_an_abandoned_one_that_waits_for_the_disk() {
    let mut node = Node::with_cold(1);
    node.disk.hold_reads(true);
    let gone = node.begin("APPEND 0 x\n");
    node.t.ex.on_input_over(gone);
    let later = node.begin("SET 0 new\n");
    node.disk.hold_reads(false);
    assert_eq!(node.replies(later), "+OK\n");
    assert_eq!(node.replies(gone), ":201\n");
    assert_eq!(node.ask("GET 0"), "$3\nnew\n");

    let mut node = Node::new();
    node.disk.hold_syncs(true);
    let writer = node.t.connect();
    (0..1000).for_each(|n| node.t.send(writer, &format!("SET {n} {}\n", value(n))));
    let gone = node.begin("SET k old\n");
    assert_eq!(node.stats().waiting_clients, 2);
    node.t.ex.on_input_over(gone);
    let later = node.begin("DEL k\n");
    node.disk.hold_syncs(false);
    assert_eq!(node.replies(later), ":1\n");
}

#[test]
fn a_replica_with_a_full_disk_applies_the_deletions_that_free_it() {
    let mut node = Node::with_cold(300);
    node.disk.set_capacity(Some(200_000));
    let link = node.follow();
    let apply = |node: &mut Node, argv: &[&str]| node.apply(link, encode(&[argv]));
    for n in 300..2000 {
        apply(&mut node, &["SET", &n.to_string(), &value(n)]);
    }
    node.until(|it| it.t.ex.core.tier.is_disk_full());
    apply(&mut node, &["FLUSHALL"]);
    node.until(|it| it.stats().disk_bytes == 0);
    assert_eq!(node.t.ex.core.engine.dbsize(0), 0);
}

#[test]
fn a_backlog_that_can_displace_the_keys_is_noticed() {
    let mut node = Node::new();
    node.ok("CONFIG SET repl-backlog-size 100000");
    node.t.drive(20, 100);
    assert!(!node.t.ex.memory.has_large_backlog);
    super::replication::adopt_stream(&mut node.t);
    node.until(|it| it.t.ex.memory.has_large_backlog);
    node.ok("CONFIG SET repl-backlog-size 20000");
    node.until(|it| !it.t.ex.memory.has_large_backlog);
}

#[test]
fn a_replica_waits_for_the_values_of_a_transaction_that_selects_their_database() {
    let mut node = Node::with_cold(1);
    let link = node.follow();
    node.apply(link, encode(&[&["SELECT", "1"]]));
    node.disk.hold_reads(true);
    let unit = encode(&[
        &["MULTI"],
        &["SELECT", "0"],
        &["APPEND", "0", "x"],
        &["EXEC"],
    ]);
    assert!(apply_stream(&mut node.t.ex, link, &unit).is_some_and(|it| it.is_held));
    node.disk.hold_reads(false);
    node.apply(link, Vec::new());
    assert_eq!(node.ask("STRLEN 0"), ":201\n");
    assert_eq!(node.stats().sync_reads, 0);
}

#[test]
fn a_replica_reports_a_script_that_cannot_read_a_value() {
    let mut node = Node::with_cold(1);
    let link = node.follow();
    node.disk.hold_reads(true);
    let script = "redis.pcall('APPEND', '0', 'x')";
    node.apply(link, encode(&[&["EVAL", script, "0"]]));
    assert_eq!(node.t.ex.upstream.unapplied(&node.t.ex.core), 1);
}

const SORT_BY_COLD_KEY: &[&str] = &["SORT", "ids", "BY", "nosort", "GET", "*", "STORE", "out"];

#[test]
fn a_replica_requests_a_command_again_if_an_undeclared_value_cannot_be_read() {
    let mut node = Node::with_cold(1);
    let link = node.follow();
    node.apply(link, encode(&[&["RPUSH", "ids", "0"]]));
    node.disk.hold_reads(true);
    let sort = encode(&[SORT_BY_COLD_KEY]);
    assert!(apply_stream(&mut node.t.ex, link, &sort).is_none());
    assert_eq!(node.stats().sync_reads, 1);
    assert_eq!(node.t.ex.upstream.unapplied(&node.t.ex.core), 0);
    assert_eq!(node.ask("EXISTS out"), ":0\n");

    node.disk.hold_reads(false);
    node.apply(link, sort);
    assert_eq!(node.ask("LINDEX out 0"), bulk(0));
}

#[test]
fn only_the_first_write_that_a_stalled_disk_fails_blocks_a_replica() {
    let script = "for i = 1, 3 do redis.pcall('APPEND', '0', 'x') end";
    let sort = SORT_BY_COLD_KEY;
    let units: [&[&[&str]]; 2] = [
        &[&["EVAL", script, "0"]],
        &[&["MULTI"], sort, sort, sort, &["EXEC"]],
    ];
    for unit in units {
        let mut node = Node::with_cold(1);
        node.ok("CONFIG SET propagation-error-behavior ignore");
        let link = node.follow();
        node.apply(link, encode(&[&["RPUSH", "ids", "0"]]));
        node.disk.hold_reads(true);
        node.apply(link, encode(unit));
        assert_eq!(node.stats().sync_reads, 32, "{unit:?}");
    }
}

#[test]
fn a_follower_is_woken_when_the_cold_value_of_its_next_entry_arrives() {
    let mut node = Node::with_cold(1);
    let replica = Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([3; 20])));
    let journal = QuorumJournal::new(replica, Default::default());
    node.t.ex.set_journal(journal.into());
    node.t.ex.on_role(ShardRole::Replica, 1);
    let effects = encode(&[&["APPEND", "0", "x"]]);
    let entry = Entry::new(0, Body::Effects(effects.into()));
    let entry = Committed {
        index: 1,
        term: 1,
        leader: MemberId([2; 20]),
        payload: entry.encode(Level::FIRST).ok(),
    };
    node.disk.hold_reads(true);
    let batch = apply_committed(&mut node.t.ex, [entry].into());
    let mut ready = batch.ready.expect("the entry waits");
    node.t.drive(3, 10);
    assert_eq!(ready.try_recv(), Err(TryRecvError::Empty));

    node.disk.hold_reads(false);
    node.until(|_| ready.try_recv() == Err(TryRecvError::Closed));
    assert!(apply_committed(&mut node.t.ex, batch.rest).is_plain());
    assert_eq!(node.stats().sync_reads, 0);
}
