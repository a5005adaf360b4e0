//! Sends generated commands with large results through a proxy to nodes with little memory and
//! default settings. `PROPTEST_RNG_SEED` selects their sizes, order and wrapping.

mod caches;
mod fan_out;

use crate::harness::client::{encode, words};
use crate::harness::cluster::server_program;
use crate::harness::{Client, Cluster};
use crate::proxy::Proxy;
use crate::rollback::lose_writes;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

const CAP_BYTES: u64 = 160 << 20;
/// The length of the elements that the commands multiply.
const PAGE_BYTES: usize = 12_000;

/// In a template, `PAGE` is an element, and `TIMES` of them do not fit into a node. `BYTES` is their
/// size. The words between `<` and `>` are repeated that often, with `NTH` counting up.
const SETUP: &[&str] = &[
    "SET string PAGE",
    "HSET hash f PAGE",
    "SADD set PAGE",
    "ZADD zset 1 PAGE",
    "RPUSH list 1",
    "SET weight:1 PAGE",
    "XADD stream 1-1 f PAGE",
    "XGROUP CREATE stream g 0",
    "XREADGROUP GROUP g c STREAMS stream >",
    "JSON.SET json $ \"PAGE\"",
    "JSON.SET strings $ []",
    "JSON.ARRAPPEND strings $ < \"\" >",
    "JSON.SET arrays $ []",
    "JSON.ARRAPPEND arrays $ < [] >",
    "RPUSH ones < 1 >",
    "VADD vectors VALUES 2 1 1 PAGE",
    "TS.ADD series 1 1 LABELS a b",
    "TS.ADD series 9000000 1",
    "BF.RESERVE bloom 0.01 110000000",
    "CF.RESERVE cuckoo 250000000",
    "CMS.INITBYDIM cms 4000000 8",
    "TOPK.RESERVE topk 10 2000000 8 0.9",
    "FT.CREATE index PREFIX 1 hash SCHEMA f TAG",
];

const OVERSIZED: &[&str] = &[
    "MGET < string >",
    "SETRANGE new BYTES x",
    "SETBIT new 4000000000 1",
    "BITFIELD new SET u8 #BYTES 1",
    "HMGET hash < f >",
    "HGETEX hash PERSIST FIELDS TIMES < f >",
    "HRANDFIELD hash -TIMES WITHVALUES",
    "SRANDMEMBER set -TIMES",
    "ZRANDMEMBER zset -TIMES WITHSCORES",
    "SORT list < GET weight:* >",
    "SORT ones BY weight:* ALPHA",
    "SORT ones GET weight:* STORE new",
    "XREAD STREAMS < stream > < 0 >",
    "XCLAIM stream g c 0 < 1-1 >",
    "JSON.MGET < json > $",
    "JSON.GET strings INDENT PAGE $",
    "JSON.SET strings $[*] \"PAGE\"",
    "JSON.MSET new $ 1 strings $[*] \"PAGE\"",
    "JSON.MERGE strings $[*] \"PAGE\"",
    "JSON.STRAPPEND strings $[*] \"PAGE\"",
    "JSON.ARRAPPEND arrays $[*] \"PAGE\"",
    "VRANDMEMBER vectors -TIMES",
    "TS.RANGE series - + AGGREGATION sum 1 EMPTY",
    "TS.MRANGE - + AGGREGATION sum 1 EMPTY FILTER a=b",
    "BF.MADD bloom < NTH >",
    "CF.INSERT cuckoo ITEMS < NTH >",
    "CMS.INCRBY cms < NTH 1 >",
    "TOPK.ADD topk < NTH >",
    "BF.RESERVE new 0.01 110000000",
    "CF.RESERVE new 250000000",
    "CMS.INITBYDIM new 4000000 8",
    "TOPK.RESERVE new 10 2000000 8 0.9",
    "DUMP cuckoo",
    "FT.MGET index < hash >",
    "EVAL local\tt={};for\ti=1,TIMES\tdo\tt[i]=ARGV[1]end;return(t) 0 PAGE",
    "EVAL return(redis.call('SRANDMEMBER','set',-TIMES)) 0",
    "EVAL for\ti=1,TIMES\tdo\tredis.call('PUBLISH','c',ARGV[1])end 0 PAGE",
    "FUNCTION LOAD #!lua\tname=l\nlocal\ts='PAGE';for\ti=1,8\tdo\ts=s..s\tend;for\ti=1,TIMES\tdo\t\
     server.register_function{function_name='f'..i,description=s,callback=function()end}end",
    "EVAL return(#string.rep(ARGV[1],TIMES)) 0 PAGE",
];

/// A linear congruential generator.
struct Rng(u64);

impl Rng {
    fn index(&mut self, len: usize) -> usize {
        self.0 = (self.0.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1);
        (self.0 >> 33) as usize % len
    }
}

fn expand(template: &str, times: usize) -> Vec<u8> {
    let text = (template.replace("TIMES", &times.to_string()))
        .replace("BYTES", &(times * PAGE_BYTES).to_string())
        .replace("PAGE", &"p".repeat(PAGE_BYTES));
    let mut parts = text.split(" <");
    let mut line = parts.next().unwrap_or_default().to_owned();
    for (repeated, rest) in parts.filter_map(|it| it.split_once(" >")) {
        line.extend((0..times).map(|nth| repeated.replace("NTH", &nth.to_string())));
        line += rest;
    }
    let mut bytes = Vec::new();
    encode(
        &mut bytes,
        &Vec::from_iter(line.split(' ').map(str::as_bytes)),
    );
    bytes
}

/// Pipelines commands, and returns the start of the last reply.
fn send(client: &mut Client, templates: &[&str], times: usize) -> io::Result<String> {
    let commands: Vec<_> = templates.iter().map(|it| expand(it, times)).collect();
    client.socket().write_all(&commands.concat())?;
    let mut last = String::new();
    for _ in templates {
        last = words(&client.receive()?).chars().take(200).collect();
    }
    Ok(last)
}

fn cap(pid: u32) {
    let limit = Rlimit {
        current: Some(CAP_BYTES),
        maximum: Some(CAP_BYTES),
    };
    prlimit(Pid::from_raw(pid as i32), Resource::Data, limit).expect("a limit can be lowered");
}

/// Sends each oversized command, and checks that it ends with an error or with its connection.
fn send_oversized(proxy: &Proxy, rng: &mut Rng) {
    let (mut templates, mut increments) = (OVERSIZED.to_vec(), 0);
    while !templates.is_empty() {
        let template = templates.swap_remove(rng.index(templates.len()));
        let hello = ["HELLO 2", "HELLO 3"][rng.index(2)];
        let commands = match rng.index(2) {
            0 => vec![hello, "INCR n", template],
            _ => vec![hello, "MULTI", template, "INCR n", "EXEC"],
        };
        match send(&mut proxy.client(), &commands, 15_000 + rng.index(20_000)) {
            Ok(reply) => assert!(
                reply.contains("memory") || reply.contains("output buffer limit"),
                "{commands:?}: {reply}"
            ),
            Err(e) => assert!(
                !matches!(e.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock),
                "{commands:?}: {e}"
            ),
        }
        increments += 1;
        let mut client = proxy.client();
        assert_eq!(client.ask("GET n"), increments.to_string(), "{commands:?}");
        assert_eq!(client.ask("EXISTS new"), "0", "{commands:?}");
    }
}

#[test]
fn oversized_commands_harm_only_their_client() {
    let seed = std::env::var("PROPTEST_RNG_SEED").ok();
    let mut rng = Rng(seed.and_then(|it| it.parse().ok()).unwrap_or(1));
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let proxy = Proxy::start(&cluster, nodes[0], "");
    cap(proxy.pid());
    let mut other = proxy.client();
    for template in SETUP {
        let reply = send(&mut other, &[template], 20_000).expect("a reply");
        assert!(!reply.contains("ERR"), "{template}: {reply}");
    }
    nodes.iter().for_each(|node| cap(cluster.pid(*node)));
    // A node notices a new limit a moment later.
    cluster.wait("the limit to apply", |_| {
        let reply = words(&other.run("CF.RESERVE probe 250000000"));
        other.run("DEL probe");
        reply.contains("memory")
    });
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for count in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                assert_eq!(other.ask("INCR other"), u64::to_string(&count));
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        });
        let sent = scope.spawn(|| send_oversized(&proxy, &mut rng)).join();
        is_done.store(true, Ordering::Relaxed);
        sent.expect("all commands have ended as they should");
    });
    for node in nodes {
        assert_eq!(cluster.ended(node), None, "{}", cluster.log(node));
    }
    cluster.wait_same_data(&nodes[..2]);
}

#[test]
fn an_index_that_does_not_fit_stops_no_node() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    nodes.iter().for_each(|node| cap(cluster.pid(*node)));
    let proxy = Proxy::start(&cluster, nodes[0], "");
    let mut client = proxy.client();
    let page = "a".repeat(120_000);
    for key in 0..40 {
        assert_eq!(client.ask(&format!("HSET {key} f {page}")), "1");
    }
    let create = "FT.CREATE i SCHEMA < f AS fNTH TAG SORTABLE UNF NOINDEX >";
    assert_eq!(send(&mut client, &[create], 40).expect("a reply"), "OK");
    for node in &nodes[..2] {
        cluster.wait("the build to pause", |it| {
            it.log(*node).contains("to complete search index 'i'")
        });
    }
    let count = "FT.SEARCH i * LIMIT 0 0";
    assert!(words(&client.run(count)).contains("OOM"));
    assert_eq!(
        send(&mut client, &["DEL < NTH >"], 38).expect("a reply"),
        "38"
    );
    cluster.wait("the build to finish", |_| words(&client.run(count)) == "2");
}

/// Each write fits into the primary, but not into the shard that replicates it.
#[test]
fn oversized_writes_of_an_external_primary_stop_only_the_replication() {
    let mut cluster = Cluster::steady();
    let [a, b, _] = cluster.add_durable_shard();
    let plain = cluster.add_node(&crate::following::PLAIN);
    cluster.start(plain);
    [a, b].into_iter().for_each(|it| cap(cluster.pid(it)));
    let follow = format!("REPLICAOF 127.0.0.1 {}", cluster.port(plain));
    let mut primary = cluster.client(plain);
    let field = |cluster: &Cluster, name| cluster.client(a).info("replication", name);
    for write in [
        "SETRANGE k 200000000 x",
        "EVAL redis.call('SET','k',string.rep(ARGV[1],17000)) 0 PAGE",
        "EVAL for\ti=1,200\tdo\tredis.call('SETRANGE',i,1000000,'x')end 0",
    ] {
        primary.ok("FLUSHALL");
        cluster.client(a).ok(&follow);
        cluster.wait("the copy", |cluster| {
            field(cluster, "master_link_status").as_deref() == Some("up")
        });
        send(&mut primary, &[write], 0).expect("a reply");
        cluster.wait("the refusal", |cluster| {
            field(cluster, "unapplied_writes").is_some_and(|it| it != "0")
        });
        cluster.client(a).ok("REPLICAOF NO-ONE FORCE");
        cluster.client(a).ok("FLUSHALL");
    }

    primary.ok("FLUSHALL");
    primary.run("SETRANGE k 200000000 x");
    cluster.client(a).ok(&follow);
    cluster.wait("the refusal of the file", |cluster| {
        cluster.log(a).contains("lacks the memory for a key")
    });
    for node in [a, b] {
        assert_eq!(words(&cluster.client(node).run("PING")), "PONG");
    }
}

/// No other node would supply a smaller patch, so the former primary must not wait for one.
#[test]
fn a_former_primary_reloads_if_the_keys_of_its_lost_writes_are_too_large_to_fetch() {
    let mut cluster = Cluster::new();
    let data = ["cluster-enabled no", "durability quorum"];
    let witness = [&data[..], &["witness yes"]].concat();
    let mut nodes = Vec::from_iter((0..3).map(|_| cluster.add_node(&data)));
    nodes.extend((0..2).map(|_| cluster.add_program(server_program(), &witness, true)));
    let address = |node: &_| format!("127.0.0.1:{}", cluster.port(*node));
    let addresses = Vec::from_iter(nodes.iter().map(address)).join(" ");
    for node in &nodes {
        cluster.configure(*node, &format!("durable-nodes {addresses}"));
    }
    cluster.start_all();
    cluster.wait_complete(5);
    cluster.wait("all members to be ready", |it| {
        let ready = |node: &_| it.client(*node).info("durability", "durability_ready");
        nodes.iter().all(|it| ready(it).as_deref() == Some("1"))
    });
    let old = cluster.primary();
    nodes.retain(|it| *it != old);
    let (new, silent) = (nodes[0], nodes[1]);
    cap(cluster.pid(old));
    cluster.pause(silent, true);
    cluster.client(old).ok("SET key kept");

    lose_writes(&mut cluster, old, new, "redis.call('SET', 'key', 'lost')");
    let reply = cluster.client(new).ask("SETRANGE key 59999999 x");
    assert_eq!(reply, "60000000");
    cluster.pause(old, false);
    cluster.wait_log(old, "Reloading the keyspace");
    let log = cluster.log(old);
    let reason = log.lines().find(|it| it.contains("Reloading the keyspace"));
    assert!(
        reason.is_some_and(|it| it.ends_with("out of memory")),
        "{log}"
    );
    cluster.wait_same_data(&[old, new]);
}

/// Copies that shared their memory would not fit when the snapshot is loaded.
#[test]
fn copies_take_their_own_memory() {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    let mut client = cluster.client(node);
    let used = |client: &mut Client| {
        let bytes = client.info("memory", "used_memory").expect("a field");
        bytes.parse::<usize>().expect("a number")
    };
    let pages = format!("[{}0]", "\"PAGE\",".repeat(100));
    let copy = "EVAL for\ti=1,20\tdo\tredis.call('COPY','k',i)end 0";
    for (db, (setup, copy)) in [
        (format!("JSON.SET k $ {pages}"), copy.into()),
        (format!("HSET k f {pages}"), copy.into()),
        (format!("XADD k IDMP p {pages} * f v"), copy.into()),
        (format!("VADD k VALUES 1 1 {pages}"), copy.into()),
        (
            format!("JSON.SET k $ {:?}", [0; 20]).replace(", ", ","),
            format!("JSON.SET k $[*] {pages}"),
        ),
    ]
    .into_iter()
    .enumerate()
    {
        client.ok(&format!("SELECT {db}"));
        send(&mut client, &[&setup], 0).expect("a reply");
        let before = used(&mut client);
        let reply = send(&mut client, &[&copy], 0).expect("a reply");
        assert!(
            used(&mut client) > before + 1500 * PAGE_BYTES,
            "{db}: {reply}"
        );
    }
}

#[test]
fn scripts_and_libraries_of_a_full_server_stop_no_node() {
    let mut cluster = Cluster::steady();
    let mut nodes = cluster.add_durable_server();
    if cluster.primary() != nodes[0] {
        nodes.swap(0, 1);
    }
    nodes[..2].iter().for_each(|it| cap(cluster.pid(*it)));
    let mut client = cluster.client(nodes[0]);
    let library = "FUNCTION LOAD #!lua\tname=l\nlocal\ts='PAGE';for\ti=1,10\tdo\ts=s..s\tend;\
                   server.register_function('f',function()return#s\tend)";
    assert_eq!(send(&mut client, &[library], 0).expect("a reply"), "l");
    for nth in 0..240 {
        client.run(&format!("SCRIPT LOAD --{nth}{}", "x".repeat(100_000)));
    }
    let mut keys = 0..;
    keys.find(|key| words(&client.run(&format!("SETRANGE {key} 500000 x"))).contains("OOM"));

    cluster.kill(nodes[2]);
    cluster.start(nodes[2]);
    cluster.wait("the witness's link", |it| {
        it.log(nodes[0]).contains("of its cached scripts")
    });
    // The successor has not loaded the library yet.
    cluster.kill(nodes[0]);
    let mut client = cluster.client(nodes[1]);
    cluster.wait("the successor to be full", |_| {
        let key = keys.next().expect("a number");
        words(&client.run(&format!("SETRANGE {key} 500000 x"))).contains("OOM")
    });
    assert!(words(&client.run("FCALL f 0")).contains("its function libraries"));
    // Loading takes 36 MB, and gets half of the free memory. The keys alone may not free enough.
    client.ok("FLUSHALL");
    client.ok("SCRIPT FLUSH");
    cluster.wait("the library", |_| {
        words(&client.run("FCALL f 0")) == "12288000"
    });
}

#[test]
fn parsing_or_quoting_a_huge_argument_stops_no_node() {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    cap(cluster.pid(node));
    let binary = vec![0xff; 18 << 20];
    let engine = [b"#!", &binary[..], b" name=a\n"].concat();
    let filter = format!("a=({})", ",".repeat(9 << 20));
    let spaces = vec![b' '; (4 << 20) + 1];
    let shebang = format!("#!lua{}\n", " a".repeat(4 << 20));
    let code = format!("a=function() {}end ", "a=function()end ".repeat(1000)).repeat(900);
    for (command, argument, error) in [
        ("HELLO 2", &binary[..], "OOM"),
        ("CONFIG SET save", &spaces, "OOM"),
        ("TS.MGET FILTER", filter.as_bytes(), "OOM"),
        (
            "EVAL return(redis.call('TS.MGET','FILTER',ARGV[1])) 0",
            filter.as_bytes(),
            "OOM",
        ),
        ("FT.CREATE i SCHEMA f TAG", &binary, "OOM"),
        ("FT.SUGDEL k", &binary, "OOM"),
        ("EVAL return{big_number=ARGV[1]} 0", &binary, "\u{fffd}"),
        ("CLIENT", &binary, "unknown subcommand"),
        ("SCAN 0 TYPE", &binary, "unknown type"),
        ("EXPIRE k 1", &binary, "Unsupported option"),
        ("FUNCTION LIST", &binary, "Unknown argument"),
        ("FUNCTION LOAD", &engine, "not found"),
        (
            "FUNCTION LOAD",
            shebang.as_bytes(),
            "Invalid library metadata",
        ),
        ("SCRIPT LOAD", shebang.as_bytes(), "Invalid script shebang"),
        ("SCRIPT LOAD", code.as_bytes(), "OOM Error compiling"),
    ] {
        let (mut client, mut bytes) = (cluster.client(node), Vec::new());
        let argv = command.split(' ').map(str::as_bytes).chain([argument]);
        encode(&mut bytes, &Vec::from_iter(argv));
        client.socket().write_all(&bytes).expect(command);
        let reply = words(&client.receive().expect(command));
        assert!(
            reply.contains(error) && reply.len() < 1 << 20,
            "{command}: {reply:.200}"
        );
    }
}

#[test]
fn names_denials_and_error_codes_evict_no_keys() {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("SET k v");
    client.ok("ACL SETUSER u on nopass +@all ~a");
    let used = client.info("memory", "used_memory").expect("a field");
    let limit = used.parse::<usize>().expect("a number") + (2 << 20);
    client.ok(&format!(
        "CONFIG SET maxmemory {limit} maxmemory-policy allkeys-lru"
    ));
    let mut others = Vec::new();
    for command in [
        "GET",
        "CLIENT SETNAME",
        "CLIENT SETINFO LIB-NAME",
        "EVAL_RO return{err=ARGV[1]} 0",
    ] {
        for nth in 0..60 {
            let mut other = cluster.client(node);
            other.ok("AUTH u any");
            other.run(&format!("{command} {nth}{}", "x".repeat(65_000)));
            others.push(other);
        }
        client.ok("SET other v");
        assert_eq!(client.ask("GET k"), "v", "{command}");
    }
}

#[test]
fn cached_regular_expressions_evict_no_keys() {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("CONFIG SET extended-redis-compatibility yes");
    client.ok(r#"JSON.SET k $ ["é"]"#);
    let used = client.info("memory", "used_memory").expect("a field");
    let limit = used.parse::<usize>().expect("a number") + (2 << 20);
    client.ok(&format!(
        "CONFIG SET maxmemory {limit} maxmemory-policy allkeys-lru"
    ));
    for _ in 0..2 {
        assert_eq!(
            client.ask(r#"JSON.GET k $[?(@=~"\\w{1,255}")]"#),
            r#"["é"]"#
        );
        client.ok("SET other v");
    }
}

#[test]
fn eviction_during_a_snapshot_takes_only_what_a_write_needs() {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("CONFIG SET maxmemory 48mb maxmemory-policy allkeys-lru rdb-key-save-delay 1000000");
    for key in 0..70 {
        if key == 60 {
            client.run("BGSAVE");
        }
        client.run(&format!("SETRANGE {key} 1048576 x"));
        let keys: usize = client.ask("DBSIZE").parse().expect("a number");
        assert!(keys >= key.min(35), "{keys} keys after {key} writes");
    }
}

#[test]
fn eviction_of_values_in_an_unread_reply_takes_only_what_a_write_needs() {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    let [mut client, mut reader] = [(); 2].map(|()| cluster.client(node));
    client.ok("CONFIG SET maxmemory 48mb maxmemory-policy allkeys-lru");
    for key in 0..70 {
        if key == 60 {
            // The repeated key fills the socket.
            let read = expand("MGET < 59 > < NTH >", 60);
            reader.socket().write_all(&read).expect("a connection");
            cluster.wait("the read", |_| {
                client.info("commandstats", "cmdstat_mget").is_some()
            });
        }
        client.run(&format!("SETRANGE {key} 1000000 x"));
        let keys: usize = client.ask("DBSIZE").parse().expect("a number");
        assert!(keys >= key.min(35), "{keys} keys after {key} writes");
    }
}

/// Replicas cannot refuse these commands, so they must not copy what they change.
#[test]
fn a_full_node_removes_renames_and_expires_large_values() {
    let push = "EVAL for\ti=1,4000\tdo\tredis.call('RPUSH','k',ARGV[1],'x')end 0 PAGE";
    let set = format!("HSET k f {}", "v".repeat(25 << 20));
    for (setup, commands) in [
        (push, [("LREM k -3999 x", "3999"), ("LINDEX k 1", "x")]),
        (
            "SETRANGE k 49999999 x",
            [("RENAME k j", "OK"), ("STRLEN j", "50000000")],
        ),
        (
            &set,
            [
                ("HEXPIRE k 9999 FIELDS 1 f", "1"),
                ("HSTRLEN k f", "26214400"),
            ],
        ),
    ] {
        let (mut cluster, node) = fan_out::plain();
        let [mut client, mut reader] = [(); 2].map(|()| cluster.client(node));
        send(&mut client, &[setup], 0).expect("a reply");
        fan_out::fill(&mut client, 8);
        reader.socket().write_all(b"GET k\n").expect("sent");
        cluster.wait("the read", |_| {
            client.info("commandstats", "cmdstat_get").is_some()
        });
        for (command, reply) in commands {
            assert_eq!(words(&client.run(command)), reply, "{command}");
        }
    }
}
