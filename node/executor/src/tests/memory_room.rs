//! Tests that input, replies and writes stop at their limits before the memory is used.

use super::Test;
use super::durable_server::Server;
use crate::connection::{Close, ConnId};
use crate::core::control::DeferredToken;
use crate::core::host::Host;
use crate::migration::migrate_keys::MigrateFailure;
use holdfast_resp::write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const MIB: usize = 1 << 20;

/// A host that always has this many bytes left.
pub(super) struct Tight(pub usize);

impl Host for Tight {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn memory_room(&self) -> u64 {
        self.0 as u64
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }
}

fn encode(lines: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in lines.lines() {
        write::command(&mut bytes, &line.split(' ').collect::<Vec<_>>());
    }
    bytes
}

/// Sends commands on a new connection.
fn run(t: &mut Test, lines: &str) -> ConnId {
    let id = t.connect();
    t.send_bytes(id, &encode(lines));
    t.finish_scripts();
    id
}

fn ask(t: &mut Test, lines: &str) -> String {
    let id = run(t, lines);
    t.commit_all();
    t.read(id)
}

fn is_closed(t: &Test, id: ConnId) -> bool {
    t.ex.core.conns[id].close == Close::Now
}

#[test]
fn reply_stops_at_each_limit_and_its_writes_stay() {
    let read = format!("MGET{}", " page".repeat(3000));
    let script = "redis.call('INCR','n');local\tt={};for\ti=1,3000\tdo\tt[i]=ARGV[1]end;return(t)";
    let commands = [
        format!("INCR n\n{read}\nINCR n"),
        format!("MULTI\n{read}\n{read}\nINCR n\nEXEC"),
        format!("MULTI\n{}INCR n\nEXEC", "GET page\n".repeat(3000)),
        format!("INCR n\nCOMMAND DOCS{}", " set".repeat(30_000)),
        format!("EVAL {script} 0 {}", "x".repeat(10_000)),
    ];
    for limit in [
        Some(("client-output-buffer-limit", "normal 2mb 0 0")),
        Some(("maxmemory-clients", "2mb")),
        None,
    ] {
        for command in &commands {
            let mut t = Test::with(true, limit.as_slice());
            if limit.is_none() {
                t.ex.core.host = Box::new(Tight(5 * MIB));
            }
            ask(&mut t, "SETRANGE page 9999 x");
            let (id, name) = (run(&mut t, command), (limit, &command[..20]));
            assert!(is_closed(&t, id), "{name:?}");
            assert!(t.ex.core.conns[id].out.room() < 6 * MIB, "{name:?}");
            assert_eq!(ask(&mut t, "GET n"), "$1\n1\n", "{name:?}");
            assert_eq!(t.entries().concat().matches("INCR").count(), 1);
        }
    }
}

#[test]
fn listing_of_server_state_stops_at_the_limit() {
    for (add, list) in [
        (
            "CLIENT TRACKING ON BCAST PREFIX NAME",
            "CLIENT TRACKINGINFO",
        ),
        ("SUBSCRIBE NAME", "PUBSUB CHANNELS"),
        ("SUBSCRIBE NAME", "UNSUBSCRIBE"),
        ("ACL SETUSER NAME", "ACL LIST"),
    ] {
        let mut t = Test::new(false);
        let id = run(&mut t, "HELLO 3");
        for n in 0..100 {
            t.send_bytes(id, &encode(&add.replace("NAME", &format!("{n:_<60000}"))));
            t.read(id);
        }
        let limit = "CONFIG SET client-output-buffer-limit \"normal 2mb 0 0 pubsub 2mb 0 0\"\n";
        t.send(id, limit);
        assert_eq!(t.read(id), "+OK\n");
        t.send_bytes(id, &encode(list));
        assert!(is_closed(&t, id), "{list}");
        assert!(t.ex.core.conns[id].out.room() < 5 * MIB, "{list}");
    }
}

#[test]
fn pop_whose_reply_is_cut_is_logged_whole() {
    let mut t = Test::with(true, &[("client-output-buffer-limit", "normal 2mb 0 0")]);
    ask(
        &mut t,
        &format!("RPUSH l {}\n", "x".repeat(10_000)).repeat(500),
    );
    t.entries();
    let id = run(&mut t, "LPOP l 400");
    assert!(is_closed(&t, id));
    assert_eq!(ask(&mut t, "LLEN l"), ":100\n");
    assert!(
        t.entries()
            .concat()
            .as_bytes()
            .ends_with(&encode("LPOP l 400"))
    );
}

#[test]
fn complete_command_above_the_query_limit_is_not_executed() {
    let half = "x".repeat(MIB / 2);
    for lines in [
        format!("SET k {half}{half}"),
        format!("MULTI\nSET k {half}\nSET k {half}\nEXEC"),
    ] {
        let mut t = Test::with(false, &[("client-query-buffer-limit", "1mb")]);
        let id = run(&mut t, &lines);
        assert!(is_closed(&t, id) && !t.ex.core.key_exists(0, b"k"));
        assert_eq!(t.ex.core.stats.query_limit_disconnections, 1);
    }
}

#[test]
fn argument_that_cannot_fit_is_not_awaited() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(Tight(16 * MIB));
    for (announced, fits) in [(8 * MIB, true), (100 * MIB, false)] {
        let id = t.connect();
        t.send(id, &format!("*3\n$3\nSET\n$1\nk\n${announced}\n"));
        t.send_bytes(id, &vec![b'x'; 2 * MIB]);
        assert_eq!(is_closed(&t, id), !fits);
    }
}

#[test]
fn node_without_memory_reads_and_deletes_but_adds_nothing() {
    let mut t = Test::new(false);
    ask(&mut t, "SET k v");
    t.ex.core.host = Box::new(Tight(0));
    assert!(ask(&mut t, "SET n v").starts_with("-OOM "));
    assert!(ask(&mut t, "MULTI\nDEL k\nSET n v\nEXEC").contains("-EXECABORT "));
    assert_eq!(ask(&mut t, "GET k\nDEL k"), "$1\nv\n:1\n");
    t.ex.core.host = Box::new(Tight(16 * MIB));
    assert_eq!(ask(&mut t, "SET n v"), "+OK\n");
}

#[test]
fn shortage_closes_the_largest_clients() {
    let mut t = Test::new(false);
    ask(&mut t, "SETRANGE page 9999 x");
    let clients = [1, 100, 1000].map(|n| run(&mut t, &"GET page\n".repeat(n)));
    t.ex.core.host = Box::new(Tight(3 * MIB));
    assert_eq!(ask(&mut t, "SET k v"), "+OK\n");
    assert_eq!(clients.map(|id| is_closed(&t, id)), [false, false, true]);
}

/// A host that has 128 KiB less room each time that it is asked.
struct Filling(AtomicU64);

impl Host for Filling {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn memory_room(&self) -> u64 {
        64_u64.saturating_sub(self.0.fetch_add(1, Ordering::Relaxed)) << 17
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }
}

#[test]
fn pipeline_that_fills_the_memory_leaves_no_partial_transaction() {
    for unit in [
        "MULTI\nINCR a\nINCR b\nEXEC\n",
        "EVAL redis.call('INCR','a');redis.call('INCR','b') 0\n",
    ] {
        for asked in 0..6 {
            let mut t = Test::new(false);
            t.ex.core.host = Box::new(Filling(AtomicU64::new(asked)));
            assert!(ask(&mut t, &unit.repeat(40)).contains("OOM "));
            assert!(t.ex.core.key_exists(0, b"a"));
            assert_eq!(ask(&mut t, "GET a"), ask(&mut t, "GET b"), "{unit}");
        }
    }
}

#[test]
fn forwarded_transaction_that_cannot_fit_is_not_collected() {
    let sets = format!("SET k {}\n", "x".repeat(10_000)).repeat(200);
    for (room, fits) in [(64 * MIB, true), (5 * MIB, false)] {
        let mut server = Server::new();
        let (client, other) = (server.connect(1), server.connect(1));
        server.nodes[0].t.ex.core.host = Box::new(Tight(room));
        server.piece = 64 << 10;
        server.ask(client, &format!("MULTI\n{sets}EXEC\n"));
        assert_eq!(server.is_closed(client), !fits);
        let primary = &mut server.nodes[0].t.ex.core;
        assert_eq!(primary.key_exists(0, b"k"), fits);
        // The link skips the rest of the frame, and stays usable.
        assert_eq!(server.ask(other, "INCR n\n"), ":1\n");
    }
}

#[test]
fn restore_and_migrate_refuse_a_value_whose_copies_cannot_fit() {
    let mut t = Test::new(false);
    ask(&mut t, &format!("SETRANGE k {} x", 3 * MIB));
    // A string of 3 MiB in LZF: one literal byte, and references that each repeat it 264 times.
    let lzf = [&[0, b'x'][..], &[0xe0, 255, 0].repeat(12_000)].concat();
    let [packed, len] = [lzf.len() as u32, 1 + 264 * 12_000].map(u32::to_be_bytes);
    let mut payload = [&[0, 0xc3, 0x80][..], &packed, &[0x80], &len, &lzf, &[10, 0]].concat();
    payload.extend(holdfast_rdb::crc64(&payload).to_le_bytes());
    let mut restore = Vec::new();
    write::command(&mut restore, &[&b"RESTORE"[..], b"copy", b"0", &payload]);
    let conn = t.connect();
    for (room, reply, failure) in [
        (5 * MIB, "-OOM ", Some(MigrateFailure::NoMemory)),
        (64 * MIB, "+OK", None),
    ] {
        t.ex.core.host = Box::new(Tight(room));
        t.send_bytes(conn, &restore);
        assert!(t.read(conn).starts_with(reply), "{reply}");
        let token = DeferredToken { conn, seq: 1 };
        let sent = crate::migration::collect_keys(&mut t.ex, token, 0, &[b"k".to_vec()]);
        assert_eq!(sent.err(), failure);
    }
}

/// A host whose process may use this many bytes.
struct Limited(usize);

impl Host for Limited {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn memory_limit(&self) -> u64 {
        self.0 as u64
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }
}

#[test]
fn cache_evicts_earlier_near_the_limit_of_its_host() {
    let sets: Vec<_> = (0..1800).map(|n| format!("SET {n} {n:0500}")).collect();
    for (limit, policy, evicts) in [
        (MIB, "allkeys-lru", true),
        (2 * MIB, "allkeys-lru", false),
        (MIB, "noeviction", false),
    ] {
        let mut t = Test::with(false, &[("maxmemory", "1mb"), ("maxmemory-policy", policy)]);
        t.ex.core.host = Box::new(Limited(limit));
        t.pass(1000);
        let id = t.connect();
        for lines in sets.chunks(10) {
            t.send_bytes(id, &encode(&lines.join("\n")));
            assert_eq!(t.read(id), "+OK\n".repeat(10));
        }
        let kept = t.ex.core.engine.stored_len();
        assert!(
            if evicts {
                (1400..1600).contains(&kept)
            } else {
                kept == 1800
            },
            "{kept}"
        );
    }
}

#[test]
fn shortage_closes_clients_that_wait_for_many_names() {
    let names: Vec<_> = (0..20_000).map(|n| format!("{n:0150}")).collect();
    for command in ["WATCH", "SUBSCRIBE", "BLPOP"] {
        let (mut t, line) = (Test::new(false), format!("{command} {} 0", names.join(" ")));
        let id = run(&mut t, &line);
        t.read(id);
        t.ex.core.host = Box::new(Tight(12 * MIB));
        assert!(ask(&mut t, &line).starts_with("-OOM "), "{command}");
        t.ex.core.host = Box::new(Tight(3 * MIB));
        t.pass(0);
        assert!(is_closed(&t, id), "{command}");
    }
}

#[test]
fn tracked_keys_and_scripts_stay_within_the_memory() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(Tight(5 * MIB));
    let id = run(&mut t, "HELLO 3\nCLIENT TRACKING on");
    let text = "x".repeat(MIB / 2);
    let mut repeat = |command: &str, rest: &str, count| {
        (0..count).for_each(|n| t.send_bytes(id, &encode(&format!("{command} --{n}{text}{rest}"))));
        t.read(id)
    };
    assert_eq!(repeat("GET", "", 11).matches("invalidate\n*1").count(), 7);
    assert_eq!(repeat("SCRIPT LOAD", "", 11).matches("-OOM ").count(), 2);
    assert!(!repeat("EVAL", " 0", 44).contains('-'));
    assert_eq!(t.ex.core.stats.evicted_scripts, 3);
    // Single keys cannot be invalidated while a script runs.
    let script = "EVAL for\ti=1,11\tdo\tredis.call('GET',i..ARGV[1])end 0";
    t.send_bytes(id, &encode(&format!("{script} {text}")));
    t.finish_scripts();
    assert!(t.read(id).ends_with(">2\n$10\ninvalidate\n_\n"));
}

#[test]
fn consumer_gets_a_large_backlog_in_parts() {
    let mut t = Test::new(true);
    ask(&mut t, "XGROUP CREATE s g 0 MKSTREAM");
    ask(&mut t, &"XADD s * field v\n".repeat(300));
    t.ex.core.host = Box::new(Tight(10 * MIB));
    let name = "c".repeat(10_000);
    let mut count = |command: &str| ask(&mut t, command).matches("field").count();
    let read = format!("XREADGROUP GROUP g {name} STREAMS s");
    let first = count(&format!("{read} >"));
    assert!((150..300).contains(&first), "{first}");
    assert_eq!(count(&format!("{read} >")), 300 - first);
    assert_eq!(count(&format!("{read} 0")), first);
    assert_eq!(
        count(&format!("XAUTOCLAIM s g {name} 0 0 COUNT 300")),
        first
    );
    let claim = format!("XCLAIM s g {name} 0{}", " 1-1".repeat(300));
    assert!(ask(&mut t, &claim).starts_with("-OOM "));
}

#[test]
fn monitor_leaves_out_arguments_that_do_not_fit() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(Tight(16 * MIB));
    let monitor = run(&mut t, "MONITOR");
    assert_eq!(
        ask(&mut t, &format!("SET k {}", "x".repeat(2 * MIB))),
        "+OK\n"
    );
    assert!(
        t.read(monitor)
            .ends_with("\"k\" \"... (1 more arguments)\"\n")
    );
}

#[test]
fn command_log_stops_growing_when_memory_is_short() {
    let mut t = Test::with(false, &[("slowlog-max-len", "10000")]);
    t.ex.core.host = Box::new(Tight(4 * MIB));
    ask(&mut t, "CONFIG SET slowlog-log-slower-than 0");
    // Each entry keeps 3 KiB of arguments, and the log may take a quarter of the room.
    let command = format!("EXISTS{}", format!(" {:0128}", 0).repeat(24));
    for _ in 0..2 {
        let id = t.connect();
        for _ in 0..500 {
            t.send_bytes(id, &encode(&command));
        }
        let reply = ask(&mut t, "SLOWLOG LEN\nSLOWLOG RESET");
        let len = reply.strip_suffix("\n+OK\n").unwrap();
        let len: usize = len.trim_start_matches(':').parse().unwrap();
        assert!((200..350).contains(&len), "{len}");
    }
}

#[test]
fn export_fails_if_a_key_cannot_be_copied() {
    use crate::requests::{BeginExport, StepExport};
    use holdfast_ids::{JobId, ShardId, SlotRanges};

    for (room, fits) in [(5 * MIB, false), (16 * MIB, true)] {
        let mut t = Test::new(true);
        t.take_leadership(Some(holdfast_slot_migration::ShardSlots::new(ShardId(
            [2; 20],
        ))));
        ask(&mut t, "SETRANGE k 2000000 x");
        t.ex.core.host = Box::new(Tight(room));
        let (job, form) = (JobId([1; 20]), crate::migration::stream::KeyForm::Chunks);
        let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
        t.request(BeginExport(
            job,
            SlotRanges::all(),
            form,
            out,
            Default::default(),
        ))
        .expect("the node leads");
        let mut steps = std::iter::from_fn(|| t.request(StepExport(job))).take(100_000);
        assert_eq!(steps.any(|it| it.done), fits);
    }
}

#[test]
fn budget_for_waiting_work_fits_into_the_free_memory() {
    let mut t = Test::new(true);
    t.ex.core.host = Box::new(Tight(30 * MIB));
    t.pass(1000);
    assert!(t.ex.core.budget.waiting_bytes_max() < 10 * MIB as u64);
}

#[test]
fn large_replies_to_blocked_clients_are_built_in_steps() {
    let mut t = Test::new(false);
    let readers = [(); 30].map(|()| run(&mut t, "XREAD BLOCK 0 STREAMS s $"));
    let served = |t: &Test| {
        readers
            .iter()
            .filter(|id| !t.ex.core.conns[**id].out.is_empty())
            .count()
    };
    run(&mut t, &format!("XADD s * f {}", "x".repeat(900_000)));
    assert!((1..15).contains(&served(&t)));
    (0..10).for_each(|_| t.pass(0));
    assert_eq!(served(&t), readers.len());
}

#[test]
fn element_that_cannot_be_copied_is_not_moved() {
    let mut t = Test::new(false);
    ask(&mut t, &format!("RPUSH a {}", "x".repeat(2 * MIB)));
    t.ex.core.host = Box::new(Tight(5 * MIB));
    assert!(ask(&mut t, "LMOVE a b LEFT LEFT").starts_with("-OOM "));
    assert_eq!(ask(&mut t, "LLEN a\nLLEN b"), ":1\n:0\n");
}

#[test]
fn shortage_spares_a_sender_among_smaller_clients_that_do_not_read() {
    let mut t = Test::new(false);
    ask(&mut t, "SETRANGE page 9999 x");
    let readers = [30; 60].map(|n| run(&mut t, &"GET page\n".repeat(n)));
    let sender = run(&mut t, &format!("MULTI\nSET k {}", "x".repeat(MIB)));
    t.ex.core.host = Box::new(Tight(3 * MIB));
    ask(&mut t, "PING");
    assert!(readers.iter().any(|id| is_closed(&t, *id)));
    assert!(!is_closed(&t, sender));
}

/// A host whose margin is 128 KiB smaller each time that it is asked.
pub(super) struct Overdrawn(pub AtomicU64);

impl Host for Overdrawn {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn memory_margin(&self) -> u64 {
        32_u64.saturating_sub(self.0.fetch_add(1, Ordering::Relaxed)) << 17
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }
}

#[test]
fn every_kind_of_growth_stops_at_the_margin() {
    for commands in [
        "SETBIT k 8000 1\n".repeat(40),
        "EXPIRE k 100\n".repeat(40),
        format!("MULTI\n{}EXEC\n", "EXPIRE k 100\n".repeat(10)).repeat(2),
        "EVAL for\ti=1,40\tdo\tredis.call('EXPIRE','k',100)end 0".into(),
        "EVAL redis.call('DEL','k');redis.call('SET','k',1) 0\n".repeat(40),
    ] {
        let mut t = Test::new(false);
        ask(&mut t, "SET k v");
        t.ex.core.host = Box::new(Overdrawn(AtomicU64::new(0)));
        assert!(ask(&mut t, &commands).contains("-OOM "), "{commands}");
        assert_eq!(ask(&mut t, "MULTI\nDEL k\nEXEC"), "+OK\n+QUEUED\n*1\n:1\n");
    }
}

#[test]
fn only_pops_from_compressed_lists_stop_at_the_margin() {
    for (depth, reply) in [("0", "$1\na\n"), ("1", "-OOM ")] {
        let mut t = Test::with(false, &[("list-compress-depth", depth)]);
        ask(&mut t, "RPUSH k a b\nCONFIG SET list-compress-depth 0");
        t.ex.core.host = Box::new(Overdrawn(AtomicU64::new(32)));
        assert!(ask(&mut t, "LPOP k").starts_with(reply), "{depth}");
        assert_eq!(ask(&mut t, "DEL k"), ":1\n");
    }
}

#[test]
fn transaction_stops_growing_at_the_margin() {
    let mut t = Test::new(false);
    let id = run(&mut t, &format!("MULTI\n{}", "INCR n\n".repeat(40)));
    t.ex.core.host = Box::new(Overdrawn(AtomicU64::new(0)));
    t.send(id, "EXEC\n");
    assert!(t.read(id).contains(":31\n-OOM "));
}

#[test]
fn subscriber_is_closed_within_the_command_that_uses_up_the_margin() {
    let mut t = Test::new(false);
    let subscriber = run(&mut t, "SUBSCRIBE c");
    t.ex.core.host = Box::new(Overdrawn(AtomicU64::new(32)));
    assert!(ask(&mut t, "PUBLISH c m").starts_with("-OOM "));
    let script = "EVAL for\ti=1,ARGV[1]do\tredis.call('PUBLISH','c',i)end 0";
    ask(&mut t, &format!("{script} 1"));
    assert!(!is_closed(&t, subscriber));
    ask(&mut t, &format!("{script} 3000"));
    assert!(is_closed(&t, subscriber));
}

#[test]
fn effects_that_repeat_a_long_name_are_checked_beforehand() {
    let (mut t, long) = (Test::new(true), "n".repeat(200_000));
    let list = |n: usize| Vec::from_iter((1..=n).map(|it| it.to_string())).join(" ");
    ask(
        &mut t,
        &format!("SADD s{long} {}\nZUNIONSTORE z 1 s{long}", list(5000)),
    );
    for n in 1..=8 {
        ask(
            &mut t,
            &format!("XADD x {n} f v\nXADD y {n} f v\nXGROUP CREATE x {n} 0"),
        );
        ask(&mut t, &format!("XREADGROUP GROUP {n} c STREAMS x >"));
    }
    ask(&mut t, &format!("RENAME x {long}\nXGROUP CREATE y g 0"));
    ask(
        &mut t,
        &format!("XREADGROUP GROUP g {long} STREAMS y >\nXTRIM y MAXLEN 0"),
    );
    ask(&mut t, "CONFIG SET notify-keyspace-events Em");
    ask(&mut t, "SUBSCRIBE __keyevent@0__:del");
    t.ex.core.host = Box::new(Tight(4 * MIB));
    for command in [
        "SORT z LIMIT 0 20 GET @*",
        "SPOP s@ 4999",
        "SORT z STORE @",
        "ZUNIONSTORE @ 1 z AGGREGATE COUNT",
        "GEOSEARCHSTORE @ z FROMMEMBER 1 BYRADIUS 1 km",
        "XNACK @ 8 FAIL IDS 5 1 2 3 4 5",
        "XDELEX @ DELREF IDS 1 1",
        "XACKDEL @ 1 DELREF IDS 1 1",
        "XTRIM @ MAXLEN 0 DELREF",
        "XADD @ DELREF MAXLEN 0 * f v",
        "XCLAIM y g c 0 1 2 3 4 5",
        "XREADGROUP GROUP g @ STREAMS y y y y 0 0 0 0",
    ] {
        let reply = ask(&mut t, &command.replace('@', &long));
        assert!(reply.starts_with("-OOM"), "{command}: {reply:.80}");
    }
    assert_eq!(
        ask(&mut t, &format!("XLEN {long}\nSCARD s{long}")),
        ":8\n:5000\n"
    );
    let reply = ask(&mut t, "XAUTOCLAIM y g c 0 0");
    assert!(reply.contains("1-0") && !reply.contains("8-0"), "{reply}");
}

#[test]
fn positions_that_do_not_fit_are_not_collected() {
    let mut t = Test::new(false);
    ask(&mut t, &format!("RPUSH l{}", " 0".repeat(50_000)));
    t.ex.core.host = Box::new(Tight(0));
    assert!(ask(&mut t, "LPOS l 0 COUNT 0").starts_with("-OOM "));
    assert_eq!(ask(&mut t, "LPOS l 0 COUNT 1"), "*1\n:0\n");
}

#[test]
fn a_full_forwarder_queues_a_transaction_for_its_primary() {
    let mut server = Server::new();
    let client = server.connect(1);
    server.nodes[1].t.ex.core.host = Box::new(Overdrawn(32.into()));
    let replies = server.ask(client, "MULTI\nINCR n\nEXEC\n");
    assert_eq!(replies, "+OK\n+QUEUED\n*1\n:1\n");
}

#[test]
fn small_commands_that_copy_a_large_value_are_refused() {
    let mut t = Test::with(true, &[("list-compress-depth", "1")]);
    let long = "x".repeat(MIB);
    let document = format!(r#"{{"a":{{"s":"{long}"}},"b":["{long}"],"c\\":1}}"#);
    assert_eq!(ask(&mut t, &format!("JSON.SET j $ {document}")), "+OK\n");
    ask(&mut t, &format!("RPUSH l {}\n", &long[..5000]).repeat(500));
    ask(
        &mut t,
        &format!(r#"JSON.SET blob $ {{"a":1,"s":"{long}{long}{long}"}}"#),
    );
    let members = Vec::from_iter((0..2000).map(|n| format!(r#""{n}":1"#)));
    t.ex.core.host = Box::new(Tight(5 * MIB));
    for command in [
        r#"JSON.MERGE j $['a','b'] {"v":2}"#,
        &format!("JSON.MERGE j $ {{{}}}", members.join(",")),
        r#"JSON.MERGE j $ {"c\\":2}"#,
        r#"JSON.STRAPPEND j $.a.s "y""#,
        "JSON.ARRPOP j $.b",
        "JSON.SET blob $.x 1",
        "DUMP l",
    ] {
        assert!(ask(&mut t, command).starts_with("-OOM"), "{command:.40}");
    }
    assert_eq!(ask(&mut t, r#"JSON.MERGE j $.a {"v":2}"#), "+OK\n");
    ask(&mut t, "CONFIG SET extended-redis-compatibility yes");
    assert_eq!(ask(&mut t, "JSON.DEL blob $"), ":1\n");
}

#[test]
fn reads_that_collect_many_elements_are_refused() {
    let repeat =
        |times: usize, call: &str| format!("EVAL for\ti=1,{times}\tdo\tredis.call({call})end 0");
    let array = format!("JSON.SET k $ [{}1]", "1,".repeat(40_000));
    let words = repeat(4000, "'FT.DICTADD','d',i") + "\nFT.CREATE i SCHEMA t TEXT";
    for (setup, read) in [
        (&array, "JSON.GET k $[?(@>5)]"),
        (&array, "JSON.GET k $[39999:0:-9999]"),
        (
            &repeat(6000, "'TS.CREATE',i,'LABELS','a','b'"),
            "TS.QUERYINDEX a=b",
        ),
        (&words, "FT.SPELLCHECK i word TERMS INCLUDE d"),
        (
            &repeat(17_000, "'FT.SUGADD','k',i,1"),
            "FT.SUGGET k 1 MAX 20000",
        ),
    ] {
        let mut t = Test::new(false);
        ask(&mut t, setup);
        assert!(!ask(&mut t, read).starts_with('-'), "{read}");
        t.ex.core.host = Box::new(Tight(MIB));
        let reply = ask(&mut t, read);
        assert!(reply.contains("OOM "), "{read}: {reply:.100}");
    }
}

#[test]
fn a_full_node_trims_acknowledged_entries_in_several_calls() {
    let mut t = Test::new(false);
    ask(&mut t, &"XADD s * f v\n".repeat(12_000));
    ask(
        &mut t,
        "XGROUP CREATE s g 0\nXREADGROUP GROUP g c COUNT 1 STREAMS s >\nXGROUP SETID s g $",
    );
    t.ex.core.host = Box::new(Tight(0));
    let trim = "XTRIM s MAXLEN 0 ACKED\nXLEN s";
    assert!(!ask(&mut t, trim).ends_with("\n:1\n"));
    assert!(ask(&mut t, trim).ends_with("\n:1\n"));
}

#[test]
fn a_large_chunk_of_samples_is_read_in_batches() {
    let mut t = Test::new(false);
    let samples: String = (1..=70_000).map(|time| format!(" s {time} 1")).collect();
    ask(
        &mut t,
        &format!("TS.CREATE s CHUNK_SIZE 1048576\nTS.MADD{samples}"),
    );
    let times = |t: &mut Test, command: &str| -> Vec<u64> {
        let reply = ask(t, command);
        reply
            .lines()
            .filter_map(|it| it.strip_prefix(':')?.parse().ok())
            .collect()
    };
    assert!(
        times(&mut t, "TS.RANGE s 3 69990")
            .into_iter()
            .eq(3..=69_990)
    );
    assert!(
        times(&mut t, "TS.REVRANGE s 3 69990")
            .into_iter()
            .rev()
            .eq(3..=69_990)
    );
    t.ex.core.host = Box::new(Tight(5 * MIB));
    assert_eq!(times(&mut t, "TS.RANGE s - + COUNT 1"), [1]);
}

#[test]
fn libraries_that_do_not_fit_are_refused_unless_already_acknowledged() {
    let load = |name: &str| {
        format!("#!lua name={name}\nserver.register_function('{name}', function() return 1 end)")
    };
    let mut t = Test::new(false);
    let replay = |t: &mut Test, name| {
        let mut bytes = Vec::new();
        write::command(&mut bytes, &["FUNCTION", "LOAD", &load(name)]);
        let mut file = crate::persistence::command_stream::FileStream::default();
        assert!(crate::replication::execute_file(&mut t.ex, &mut file, &bytes).is_ok());
    };
    replay(&mut t, "a");
    t.ex.scripts.forget_functions();
    t.ex.core.host = Box::new(Overdrawn(32.into()));
    assert!(ask(&mut t, "FUNCTION LIST").starts_with("-OOM"));
    replay(&mut t, "b");
    assert_eq!(
        ask(&mut t, "FUNCTION LIST").matches("library_name").count(),
        2
    );
}

#[test]
fn search_commands_that_copy_stored_text_need_room() {
    let (mut t, long) = (Test::new(false), "x".repeat(100_000));
    let words: String = (0..20).map(|n| format!(" w{n}")).collect();
    ask(&mut t, "FT.CREATE i SCHEMA t TEXT");
    ask(&mut t, &format!("FT.SYNUPDATE i {long}{words}"));
    ask(&mut t, &format!("FT.DICTADD {long}{words}"));
    ask(&mut t, &format!("HSET h a {}", long.repeat(20)));
    for (command, reply) in [
        (format!("FT.DICTDEL {long}{words}"), ":20"),
        ("FT.ADD i h 1 REPLACE IF @a FIELDS t x".into(), "+OK"),
        ("FT.DROPINDEX i".into(), "+OK"),
    ] {
        t.ex.core.host = Box::new(Tight(3 * MIB / 2));
        assert!(ask(&mut t, &command).starts_with("-OOM"), "{command:.20}");
        t.ex.core.host = Box::new(Tight(100 * MIB));
        assert_eq!(ask(&mut t, &command).trim_end(), reply);
    }
}
