//! Tests the change stream, `XREAD` on `__changes__`.

use crate::clients::{python_with, script};
use crate::exactly_once::LONG_TIMEOUT;
use crate::harness::client::words;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, Load, NodeRef};
use crate::proxy::Proxy;
use crate::tools;
use holdfast_resp::reply::Reply;
use std::collections::BTreeMap;
use std::process::Command;

const STREAM: &str = "__changes__";

struct Entry(BTreeMap<String, Vec<u8>>);

impl Entry {
    fn get(&self, field: &str) -> String {
        String::from_utf8_lossy(self.0.get(field).map_or(&[], |it| it)).into_owned()
    }

    fn argv(&self) -> Vec<&[u8]> {
        let arguments =
            (1..=self.get("argc").parse().unwrap_or(0)).map(|i| &self.0[&format!("arg{i}")]);
        self.0
            .get("command")
            .into_iter()
            .chain(arguments)
            .map(|it| &it[..])
            .collect()
    }

    /// Returns the event with its command, key or slots, and `+` if a transaction continues.
    fn summary(&self) -> String {
        let what = match self.0.contains_key("command") {
            true => String::from_utf8_lossy(&self.argv().join(&b' ')).into_owned(),
            false => self.get("key") + &self.get("slots"),
        };
        let more = if self.get("more") == "1" { " +" } else { "" };
        format!("{} {what}{more}", self.get("event"))
    }
}

struct Reader {
    client: Client,
    name: String,
    id: String,
}

fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) => items,
        other => panic!("{}", words(other)),
    }
}

impl Reader {
    fn at(client: Client, name: &str, id: &str) -> Reader {
        let (name, id) = (name.into(), id.into());
        Reader { client, name, id }
    }

    fn from_now(client: Client, name: &str) -> Reader {
        let mut reader = Reader::at(client, name, "$");
        assert_eq!(reader.read("BLOCK 0")[0].get("event"), "progress");
        reader
    }

    fn send(&mut self, options: &str) {
        let line = format!("XREAD {options} STREAMS {} {}", self.name, self.id);
        let argv: Vec<_> = line.split_whitespace().map(str::as_bytes).collect();
        self.client.send(&argv).expect("an open connection");
    }

    fn receive(&mut self) -> Vec<Entry> {
        let reply = self.client.receive().expect("a reply");
        let (name, entries) = match &reply {
            Reply::Null => return Vec::new(),
            Reply::Map(streams) => (&streams[0].0, &streams[0].1),
            streams => (&items(&items(streams)[0])[0], &items(&items(streams)[0])[1]),
        };
        assert_eq!(words(name), self.name);
        let numbers = |id: &str| {
            id.split('-')
                .map(|it| it.parse::<i64>().ok())
                .collect::<Vec<_>>()
        };
        let entries = items(entries).iter().map(items).map(|entry| {
            let previous = std::mem::replace(&mut self.id, words(&entry[0]));
            assert!(
                numbers(&previous) < numbers(&self.id),
                "{previous} {}",
                self.id
            );
            let field = |it: &[Reply]| (words(&it[0]), it[1].as_bytes().expect("a string").into());
            Entry(items(&entry[1]).chunks(2).map(field).collect())
        });
        entries.collect()
    }

    fn read(&mut self, options: &str) -> Vec<Entry> {
        self.send(options);
        self.receive()
    }

    fn error(&mut self) -> String {
        self.client
            .error(&format!("XREAD STREAMS {} {}", self.name, self.id))
    }

    /// Reads to the end of the stream, and returns the entries other than `progress`.
    fn drain(&mut self) -> Vec<Entry> {
        let pages = std::iter::repeat_with(|| self.read("")).take_while(|it| !it.is_empty());
        pages
            .flatten()
            .filter(|it| it.get("event") != "progress")
            .collect()
    }

    fn summaries(&mut self) -> Vec<String> {
        self.drain().iter().map(Entry::summary).collect()
    }

    /// Receives the reply to a blocked read, and returns the first entry other than `progress`.
    fn first_change(&mut self) -> Entry {
        loop {
            let entry = self.receive().remove(0);
            if entry.get("event") != "progress" {
                return entry;
            }
            self.send("COUNT 1 BLOCK 0");
        }
    }

    /// Returns whether a write has begun to arrive, without receiving it. Reads on after `progress`,
    /// which is the reply if the server takes a second to skip the parts of a large write.
    fn has_unread_change(&mut self) -> bool {
        let mut head = [0; 256];
        if self.client.has_input() {
            self.client.socket().peek(&mut head).expect("input");
        }
        let head = String::from_utf8_lossy(&head);
        if head.contains("progress") {
            self.receive();
            self.send("");
        }
        head.contains("write")
    }
}

/// Runs commands that are separated by `; `.
#[track_caller]
fn run_all(client: &mut Client, commands: &str) {
    for command in commands.split("; ") {
        let reply = client.run(command);
        assert!(
            !matches!(reply, Reply::Error(_)),
            "{command}: {}",
            words(&reply)
        );
    }
}

fn wait_blocked(cluster: &mut Cluster, node: NodeRef, clients: &str) {
    let mut c = cluster.client(node);
    cluster.wait("blocked readers", |_| {
        c.info("clients", "blocked_clients").as_deref() == Some(clients)
    });
}

fn check_redis_py(port: u16, ids: &[&str], expected: &str) {
    match python_with("redis") {
        Err(why) => tools::skipped("redis-py", &why),
        Ok(python) => {
            let mut command = Command::new(python);
            command
                .arg(script("change_stream.py"))
                .arg(port.to_string())
                .args(ids);
            assert_eq!(
                tools::run(&mut command, TIME_LIMIT),
                (true, expected.into())
            );
        }
    }
}

fn check_node_redis(port: u16, id: &str, expected: &str) {
    let modules = tools::tools_dir().join("node_modules");
    let Some(node) = tools::find("node").filter(|_| modules.join("redis").is_dir()) else {
        return tools::skipped("node-redis", "it is not installed");
    };
    let mut command = Command::new(node);
    command
        .env("NODE_PATH", modules)
        .arg(script("change_stream.js"))
        .args([&port.to_string(), id]);
    assert_eq!(
        tools::run(&mut command, TIME_LIMIT),
        (true, expected.into())
    );
}

#[test]
fn every_node_and_library_reads_the_same_changes() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let proxy = Proxy::start(&cluster, primary, "");
    let mut c = cluster.client(primary);
    let mut reader = Reader::from_now(cluster.client(primary), STREAM);
    let first = Reader::at(cluster.client(primary), STREAM, "0").read("BLOCK 0");
    assert_eq!(first[0].get("event"), "progress");
    run_all(
        &mut c,
        "sadd s a; MULTI; SPOP s; SELECT 3; MSET a 1 b 2; EXEC; FLUSHDB; SET end 1",
    );
    let expected = [
        "write SADD s a",
        "write SREM s a +",
        "write MSET a 1 b 2",
        "flush FLUSHDB",
        "write SET end 1",
    ];
    for hello in ["HELLO 2", "HELLO 3"] {
        for mut client in nodes
            .map(|it| cluster.client(it))
            .into_iter()
            .chain([proxy.client()])
        {
            client.run(hello);
            assert_eq!(Reader::at(client, STREAM, "0").summaries(), expected);
        }
    }
    let printed = "SADD s a\nSREM s a\nMSET a 1 b 2\nFLUSHDB\n";
    check_redis_py(cluster.port(nodes[1]), &[&reader.id], printed);
    check_node_redis(cluster.port(nodes[2]), &reader.id, printed);
    let entry = &reader.drain()[2];
    assert_eq!(
        ["db", "key", "key2"].map(|it| entry.get(it)),
        ["3", "a", "b"]
    );
    assert!(entry.get("time").parse::<u64>().is_ok());
    cluster.wait("a timeout", |_| reader.read("BLOCK 10").is_empty());

    check_causes(&mut cluster, &mut reader, &mut c);
    check_refusals(&mut reader, &mut cluster.client(primary));
    reader.send("BLOCK 0");
    wait_blocked(&mut cluster, primary, "1");
    drop(reader);
    wait_blocked(&mut cluster, primary, "0");
}

fn check_causes(cluster: &mut Cluster, reader: &mut Reader, c: &mut Client) {
    run_all(c, "UNLINK end; SET t 1 PX 1");
    cluster.wait("active expiry", |_| c.ask("DBSIZE") == "0");
    run_all(
        c,
        "DEBUG SET-ACTIVE-EXPIRE 0; SET t 1 PX 1; DEBUG SLEEP 0.01; INCR t",
    );
    c.ok("CONFIG SET maxmemory-policy allkeys-lru maxmemory 1");
    cluster.wait("eviction", |_| c.ask("DBSIZE") == "0");
    c.ok("CONFIG SET maxmemory 0");
    let mut seen = reader.summaries();
    seen.retain(|it| !it.starts_with("write SET t 1 PXAT"));
    assert_eq!(
        seen,
        [
            "write UNLINK end",
            "expire UNLINK t",
            "expire UNLINK t +",
            "write INCR t",
            "evict UNLINK t"
        ]
    );
}

fn check_refusals(reader: &mut Reader, c: &mut Client) {
    for (command, expected) in [
        ("XREAD STREAMS __changes__ 17", "Invalid change stream ID"),
        ("XREAD STREAMS __changes__ 3-5", "LOGHISTORY"),
        (
            "XREAD BLOCK 0 STREAMS __changes__ 1700000000000-0",
            "LOGHISTORY",
        ),
        ("XREAD BLOCK -1 STREAMS __changes__ 0", "negative"),
        ("XREAD COUNT STREAMS __changes__ 0", "syntax"),
        ("XREAD MAXSIZE 0 STREAMS __changes__ 0", "positive"),
        ("XREAD MAXCOUNT 1 COUNT 2 STREAMS __changes__ 0", "or equal"),
        ("XREAD STREAMS other __changes__ 0 0", "only XREAD"),
        ("XGROUP CREATE __changes__ g $ MKSTREAM", "only XREAD"),
        ("XINFO STREAM __changes__", "only XREAD"),
        (
            "EVAL return(redis.call('xread','streams',KEYS[1],0)) 1 __changes__",
            "a script",
        ),
    ] {
        let error = c.error(command);
        assert!(error.contains(expected), "{command}: {error}");
    }
    run_all(c, "MULTI; XREAD STREAMS __changes__ 0");
    assert!(words(&c.run("EXEC")).contains("in a transaction"));

    reader.send("BLOCK 0");
    c.run("XADD __changes__ 1-1 f v");
    assert_eq!(
        words(&c.run("XREAD STREAMS __changes__ 0")),
        "__changes__ 1-1 f v"
    );
    assert_eq!(
        reader.first_change().summary(),
        "write XADD __changes__ 1-1 f v"
    );
    c.run("INCR n");
    assert_eq!(reader.summaries(), ["write INCR n"]);
}

#[test]
fn maxcount_and_maxsize_limit_a_reply() {
    let (mut cluster, _) = Cluster::durable_server();
    let primary = cluster.primary();
    let mut reader = Reader::from_now(cluster.client(primary), STREAM);
    let mut c = cluster.client(primary);
    run_all(&mut c, "MULTI; INCR a; INCR b; INCR c; INCR d; EXEC");
    assert_eq!(reader.read("MAXCOUNT 2").len(), 2);
    assert_eq!(reader.read("MAXSIZE 1").len(), 1);
    assert_eq!(reader.summaries(), ["write INCR d"]);
}

#[test]
fn readers_continue_through_a_failover_and_a_restart() {
    let mut cluster = Cluster::new().common(LONG_TIMEOUT);
    let [a, b, witness] = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = if primary == a { b } else { a };
    let proxy = Proxy::start(&cluster, witness, "");
    let mut direct = Reader::from_now(cluster.client(primary), STREAM);
    let mut c = cluster.client(witness);
    run_all(&mut c, "MULTI; SELECT 1; INCR a; INCR b; INCR c; EXEC");
    assert_eq!(direct.read("COUNT 1")[0].summary(), "write INCR a +");
    let within = direct.id;

    let mut blocked = [
        cluster.client(replica),
        cluster.client(witness),
        proxy.client(),
    ]
    .map(|it| Reader::from_now(it, STREAM));
    blocked.iter_mut().for_each(|it| it.send("BLOCK 0"));
    wait_blocked(&mut cluster, primary, "3");
    cluster.kill(primary);
    c.ask("INCR d");
    for reader in &mut blocked {
        assert_eq!(reader.first_change().summary(), "write INCR d");
    }
    let rest = ["write INCR b +", "write INCR c", "write INCR d"];
    assert_eq!(Reader::at(c, STREAM, &within).summaries(), rest);

    cluster.start(primary);
    cluster.wait_complete(3);
    let mut local = Reader::at(cluster.client(primary), STREAM, &within);
    local.client.ok("READONLY");
    cluster.wait("the replica to load", |_| {
        local.client.run("GET a") == Reply::Null
    });
    for expected in rest {
        local.send("COUNT 1 BLOCK 0");
        let entry = local.first_change();
        assert_eq!([entry.summary(), entry.get("db")], [expected, "1"]);
    }
}

#[test]
fn acl_rules_filter_the_changes() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_server();
    let primary = cluster.primary();
    let (mut c, mut client) = (cluster.client(primary), cluster.client(primary));
    c.ok("ACL SETUSER u on >p +@stream %R~__changes__* %R~a* %W~x db=0,1");
    client.ok("AUTH u p");
    assert!(
        client
            .error("XREAD STREAMS __changes__ 0")
            .starts_with("NOPERM")
    );
    c.ok("ACL SETUSER u +@read");
    let mut reader = Reader::from_now(client, STREAM);
    for (commands, expected) in [
        ("MSET x 1 a 2 y 3; DEL y a", "write MSET a 2; write DEL a"),
        (
            "MULTI; INCR a; INCR x; INCR a; INCR x; EXEC",
            "write INCR a +; write INCR a",
        ),
        (
            "RENAME x a; COPY a x; RENAME a ab",
            "redacted a; write RENAME a ab",
        ),
        (
            "COPY ab a DB 2; COPY ab a DB 1; MOVE ab 2",
            "write COPY ab a DB 1; redacted ab",
        ),
        (
            "SELECT 2; INCR a; MOVE a 0; FLUSHDB; SELECT 0",
            "redacted a",
        ),
        (
            "SADD as 1; SORT as GET x* STORE a",
            "write SADD as 1; write DEL a +; write RPUSH a ",
        ),
        (
            "SWAPDB 2 3; SWAPDB 1 2; FLUSHALL",
            "write SWAPDB 1 2; flush FLUSHALL",
        ),
        (
            "FUNCTION FLUSH; FT.CREATE i PREFIX 1 x SCHEMA n NUMERIC",
            "",
        ),
    ] {
        run_all(&mut c, commands);
        assert_eq!(reader.summaries().join("; "), expected);
    }

    run_all(&mut c, "MULTI; INCR a; INCR ab; EXEC");
    assert_eq!(reader.read("COUNT 1")[0].summary(), "write INCR a +");
    run_all(&mut c, "ACL SETUSER u resetkeys ~__changes__ ~a; DEL a");
    assert_eq!(reader.summaries(), ["redacted ", "write DEL a"]);

    reader.send("BLOCK 0");
    wait_blocked(&mut cluster, primary, "1");
    run_all(&mut c, "ACL SETUSER u resetkeys ~__changes__; INCR a");
    assert_eq!(reader.receive()[0].get("event"), "progress");
    assert!(reader.drain().is_empty());
    reader.send("BLOCK 0");
    wait_blocked(&mut cluster, primary, "1");
    run_all(&mut c, "ACL SETUSER u resetkeys ~a; INCR a");
    assert!(words(&reader.client.receive().unwrap()).starts_with("NOPERM"));
}

#[test]
fn large_writes_arrive_whole_and_a_slow_reader_is_cut_off() {
    let mut cluster = Cluster::steady().common("raft-segment-bytes 1mb");
    let [.., witness] = cluster.add_durable_server();
    let primary = cluster.primary();
    let mut c = cluster.client(primary);
    let mut readers = [primary, witness].map(|it| Reader::from_now(cluster.client(it), STREAM));
    let value: Vec<u8> = (0..10_000_000_u32).map(|i| (i % 251) as u8).collect();
    let argv: [&[u8]; 5] = [b"MSET", b"\r\n\xff", &value, b"t", b""];
    run_all(
        &mut c,
        "DEBUG SET-ACTIVE-EXPIRE 0; SET t 1 PX 1; DEBUG SLEEP 0.01",
    );
    assert!(c.try_call(&argv).unwrap().is_ok());
    c.try_call(&[
        b"EVAL",
        b"for i = 1, 3000 do redis.call('SET', 'k', i) end",
        b"0",
    ])
    .unwrap();
    for reader in &mut readers {
        let entries = reader.drain();
        assert_eq!(entries[1].summary(), "expire UNLINK t +");
        assert!(entries[2].argv() == argv);
        let expected =
            (1..=3000).map(|i| format!("write SET k {i}{}", if i < 3000 { " +" } else { "" }));
        assert!(entries[3..].iter().map(Entry::summary).eq(expected));
    }

    c.try_call(&[b"DEL", argv[1]]).unwrap();
    c.ok("CONFIG SET raft-log-max-bytes 1mb");
    let read = format!("XREAD COUNT 1 STREAMS {STREAM} {}", readers[0].id);
    cluster.wait("the log to be compacted", |_| {
        c.try_call(&[b"SET", b"k", &value[..500_000]]).unwrap();
        words(&c.run(&read)).starts_with("LOGTRIMMED")
    });
}

#[test]
fn stalled_readers_neither_evict_keys_nor_starve_others() {
    const MIB: usize = 1 << 20;
    let mut cluster = Cluster::steady();
    cluster.add_durable_server();
    let primary = cluster.primary();
    let mut c = cluster.client(primary);
    let memory = |c: &mut Client, field| c.info("memory", field).unwrap().parse::<usize>().unwrap();
    let mut reader = Reader::from_now(cluster.client(primary), STREAM);
    let value = vec![b'v'; 20 * MIB];
    assert!(c.try_call(&[b"SET", b"big", &value]).unwrap().is_ok());
    let limit = memory(&mut c, "used_memory") + 12 * MIB;
    c.ok(&format!(
        "CONFIG SET maxmemory-policy allkeys-lru maxmemory {limit}"
    ));

    let xread = format!("XREAD STREAMS {STREAM} {}", reader.id);
    let stall = |mut client: Client, line: &str, calls| {
        let argv: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        (0..calls).for_each(|_| client.send(&argv).unwrap());
        client
    };
    let mut stalled = [(); 2].map(|()| Reader::at(cluster.client(primary), STREAM, &reader.id));
    stalled.iter_mut().for_each(|it| it.send(""));
    cluster.wait("the replies to pile up", |_| {
        c.ok("SET small 1");
        stalled.iter_mut().all(Reader::has_unread_change)
            && memory(&mut c, "mem_clients_normal") > 24 * MIB
    });
    // An archiver does not have to wait until these clients are disconnected.
    let log_read = "HOLDFAST LOG READ FIRST";
    assert!(c.run(log_read).as_bytes().unwrap().len() > value.len());
    assert_eq!(c.ask("CLIENT LIST").matches("cmd=xread").count(), 3);

    let _pipelined = [&xread, log_read].map(|line| stall(cluster.client(primary), line, 8));
    reader.send("COUNT 1");
    assert!(reader.first_change().argv()[2] == value);
    c.ok("SET small 1");
    assert_eq!(c.info("stats", "evicted_keys").unwrap(), "0");
    // Each of the two budgets allows a full pool, a record and its copy.
    assert!(memory(&mut c, "used_memory_peak") < limit + 2 * 80 * MIB);
}

#[test]
fn slot_moves_order_the_shards_of_a_cluster() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_shards(2);
    // The key `b` is in slot 3300, and `a` in the other shard.
    let nodes @ [first, second] = [0, 16383].map(|slot| cluster.primary_of(slot));
    let shards = nodes.map(|it| cluster.client(it).ask("CLUSTER MYSHARDID"));
    let [mut source, mut target] = [0, 1]
        .map(|i| Reader::from_now(cluster.client(nodes[i]), &format!("{STREAM}:{}", shards[i])));
    let start = [
        format!("{}={}", shards[1], target.id),
        format!("{}={}", shards[0], source.id),
    ];
    let proxy = Proxy::start(&cluster, first, "");
    let mut tagged = Reader::from_now(proxy.client(), "__changes__{b}");
    let mut c = proxy.client();
    assert!(
        c.error("XREAD STREAMS __changes__ 0")
            .contains("Each shard")
    );
    assert!(
        Reader::at(cluster.client(second), &source.name, "0")
            .error()
            .starts_with("NOLOG")
    );
    let short = format!("XREAD STREAMS {} 0", &source.name[..20]);
    assert!(c.error(&short).contains("full shard ID"));

    run_all(&mut c, "SET b 1; SET b 2");
    assert_eq!(tagged.summaries(), ["write SET b 1", "write SET b 2"]);
    let [first_id, second_id] = nodes.map(|it| cluster.id(it));
    source.client.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 0 8191 NODE {second_id}"
    ));
    target.send("COUNT 1 BLOCK 0");
    let mut writes = 2;
    cluster.wait("the slots to move", |cluster| {
        let has_moved = cluster.primary_of(3300) == second;
        writes += 1;
        c.ok(&format!("SET b {writes}"));
        has_moved
    });
    c.ok("SET end{b} 1");
    assert_eq!(target.first_change().summary(), "slot-clear 0-8191");
    target.send("COUNT 1 BLOCK 0");
    let (slot_in, slot_out) = (target.first_change(), source.drain().pop().unwrap());
    assert_eq!(
        [slot_out.summary(), slot_in.summary()],
        ["slot-out 0-8191", "slot-in 0-8191"]
    );
    assert_eq!([slot_in.get("peer"), slot_out.get("peer")], shards);
    assert_eq!([slot_out.get("drained"), slot_in.get("drained")], ["1", ""]);
    assert_eq!(slot_in.0["move"], slot_out.0["move"]);
    let error = tagged.error();
    assert!(error.starts_with("LOGHISTORY") && error.contains("slot has moved"));
    let printed: String = (1..=writes).map(|i| format!("SET b {i}\n")).collect();
    check_redis_py(cluster.port(second), &[&start[0], &start[1]], &printed);
    check_redis_py(cluster.port(second), &[&start[1]], &printed);

    // Move one slot back, key by key.
    let (mut source, mut target) = (target, source);
    c.run("DEL end{b}");
    source.drain();
    tagged.id.clone_from(&source.id);
    let importing = format!("CLUSTER SETSLOT 3300 IMPORTING {second_id}");
    cluster.wait("the migration to end", |_| {
        target.client.run(&importing).is_ok()
    });
    source
        .client
        .ok(&format!("CLUSTER SETSLOT 3300 MIGRATING {first_id}"));
    source.client.ok(&format!(
        "MIGRATE 127.0.0.1 {} b 0 60000",
        cluster.port(first)
    ));
    assert_eq!(tagged.summaries(), ["migrate DEL b"]);
    let restored = target.drain().remove(0);
    assert_eq!([restored.get("key"), restored.get("importing")], ["b", "1"]);
    for reader in [&mut target, &mut source] {
        reader
            .client
            .ok(&format!("CLUSTER SETSLOT 3300 NODE {first_id}"));
    }
    target.send("COUNT 1 BLOCK 0");
    assert_eq!(
        target.first_change().0["move"],
        source.drain().pop().unwrap().0["move"]
    );
    source.client.ok("FLUSHALL");
    assert_eq!(source.drain()[0].get("slots"), "0-3299,3301-16383");
    check_redis_py(cluster.port(second), &["moves"], "");
}

#[test]
fn a_snapshot_and_the_stream_reproduce_the_data() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let (mut c, name) = (cluster.client(primary), "__changes__{a}");
    let from = format!("127.0.0.1:{}", cluster.port(primary));
    let archive = cluster.dir().join("archive");
    let backup = |options: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
        let (is_ok, output) = tools::run(
            command.arg("backup").args(options).arg(&archive),
            TIME_LIMIT,
        );
        assert!(is_ok, "{output}");
        output
    };
    Reader::from_now(cluster.client(primary), name);
    let load = Load::start(&cluster, "k", 2);
    run_all(&mut c, "RPUSH l a b c; SADD s a b c");
    backup(&["--from", &from]);
    run_all(
        &mut c,
        "LPOP l; SPOP s; EXPIRE s 9999; XADD x * f v; JSON.SET j $ [1]",
    );
    load.finish();

    let listing = backup(&["list", "--json"]);
    let field = |name| {
        listing
            .split('"')
            .skip_while(|it| *it != name)
            .nth(2)
            .unwrap()
    };
    let copy = cluster.add_node(&["cluster-enabled no", "durability async"]);
    std::fs::create_dir_all(cluster.node_dir(copy)).unwrap();
    std::fs::copy(field("file"), cluster.node_dir(copy).join("dump.rdb")).unwrap();
    cluster.start(copy);
    let mut copy = cluster.client(copy);
    cluster.wait("the snapshot to load", |_| {
        words(&copy.run("LLEN l")) == "3"
    });
    for entry in Reader::at(cluster.client(primary), name, field("stream_id")).drain() {
        copy.try_call(&entry.argv()).unwrap();
    }
    assert_eq!(copy.ask("DEBUG DIGEST"), c.ask("DEBUG DIGEST"));
    assert!(
        copy.error("XREAD STREAMS __changes__ 0")
            .contains("durability quorum")
    );
}
