//! Search in a cluster of several shards.

use crate::harness::client::words;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, NodeRef};
use crate::tools;
use holdfast_resp::reply::Reply;
use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const CREATE: &str = "FT.CREATE items PREFIX 1 item: SCHEMA name TEXT colour TAG price NUMERIC \
     v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
const ITEMS: usize = 60;
/// Slot of the hash tag `{b}`, which every third key has.
const SLOT: u16 = 3300;

/// Returns the commands that write the documents. Each four-character `v` value is a
/// one-dimensional `FLOAT32` vector.
fn items() -> impl Iterator<Item = String> {
    (0..ITEMS).map(|n| {
        let (tag, name) = [("{b}", "boot"), ("", "shoe"), ("", "sandal")][n % 3];
        let (price, letter) = (n * 7 % ITEMS, char::from(b'0' + n as u8));
        format!(
            "HSET item:{tag}{n} name {name} colour c{} price {price} v 00{letter}A",
            n % 4
        )
    })
}

fn fill(cluster: &Cluster) {
    let mut router = cluster.router();
    items().for_each(|line| assert_eq!(words(&router.run(&line)), "4"));
}

/// Starts two primaries with half of the slots each, and a third with none.
fn two_shards_and_a_spare(durability: &str) -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::new().common("cluster-allow-replica-migration no");
    let nodes = [(); 3].map(|()| cluster.add_node(&[durability]));
    cluster.start_all();
    cluster.add_slots(nodes[0], 0, 8191);
    cluster.add_slots(nodes[1], 8192, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    cluster.client(nodes[1]).ok(CREATE);
    fill(&cluster);
    (cluster, nodes)
}

/// Runs a command, asserts that it succeeds and returns the flattened reply. A `^` in `line` stands
/// for a space within an argument.
fn say(c: &mut Client, line: &str) -> String {
    let args = line.split_ascii_whitespace().map(|it| it.replace('^', " "));
    let args: Vec<String> = args.collect();
    let args: Vec<&[u8]> = args.iter().map(String::as_bytes).collect();
    let reply = c.try_call(&args).expect("a reply");
    assert!(
        !matches!(reply, Reply::Error(_)),
        "{line}: {}",
        words(&reply)
    );
    words(&reply)
}

fn calls(cluster: &Cluster, node: NodeRef) -> Option<String> {
    let stats = cluster
        .client(node)
        .info("commandstats", "cmdstat_ft.tagvals");
    stats.and_then(|it| it.split(',').next().map(str::to_owned))
}

/// The aggregation is long enough to pause on the shards and on the coordinating node.
#[test]
fn long_aggregations_read_one_state_of_each_shard() {
    let (cluster, nodes) = two_shards_and_a_spare("durability quorum");
    let (mut writer, mut reader) = (cluster.client(nodes[0]), cluster.client(nodes[1]));
    let fill = "for^n=1,5000^do^redis.call('hset',KEYS[1]..n,'name','sock','price',1)^end";
    say(&mut writer, &format!("EVAL {fill} 1 item:{{b}}:"));
    let transfer =
        "redis.call('hincrby',KEYS[1],'price',1)^redis.call('hincrby',KEYS[2],'price',-1)";
    let sum = "FT.AGGREGATE items sock LOAD 1 @price GROUPBY 0 REDUCE SUM 1 @price AS sum";
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            for _ in 0..5 {
                assert_eq!(say(&mut reader, sum), "1 sum 5000");
            }
            assert_eq!(
                say(&mut reader, &format!("{sum} WITHCURSOR")),
                "1 sum 5000 0"
            );
        });
        for n in (1..2500).cycle().take_while(|_| !reading.is_finished()) {
            say(
                &mut writer,
                &format!("EVAL {transfer} 2 item:{{b}}:{n} item:{{b}}:{}", n + 2500),
            );
        }
    });
}

#[test]
fn every_node_answers_as_a_single_server() {
    let (mut cluster, shards, _) = Cluster::durable_shards(2);
    let mut alone = Cluster::new();
    let server = alone.add_node(&["cluster-enabled no"]);
    alone.start_all();
    let mut single = alone.client(server);
    let nodes = shards.concat();
    let mut clients: Vec<Client> = nodes.iter().map(|it| cluster.client(*it)).collect();
    fill(&cluster);
    items().for_each(|line| drop(single.run(&line)));
    let changes = [
        CREATE,
        "FT.ALTER items SCHEMA ADD size TAG",
        "FT.ALIASADD shop items",
        "FT.SYNUPDATE items feet shoe boot",
        "FT.DICTADD brands acme zenith",
        "FT.DICTDEL brands zenith",
    ];
    for (n, line) in changes.into_iter().enumerate() {
        let c = &mut clients[n % nodes.len()];
        assert_eq!(say(c, line), say(&mut single, line), "{line}");
    }
    let near = "PARAMS 2 q 00/A DIALECT 2";
    for line in [
        "FT.SEARCH shop shoe SORTBY price DESC LIMIT 3 5",
        "FT.SEARCH items sandal LIMIT 0 0",
        &format!("FT.SEARCH items *=>[KNN^5^@v^$q^AS^d] SORTBY d RETURN 1 d {near}"),
        &format!("FT.SEARCH items boot=>[KNN^7^@v^$q] SORTBY price LIMIT 1 3 NOCONTENT {near}"),
        "FT.AGGREGATE items * GROUPBY 1 @colour REDUCE SUM 1 @price AS s SORTBY 1 @colour",
        "FT.AGGREGATE items * LOAD * FILTER @price>9 SORTBY 1 @price LIMIT 2 3",
        &format!("FT.AGGREGATE items *=>[KNN^4^@v^$q^AS^d] LOAD 1 price {near}"),
        "FT.TAGVALS items colour",
        "FT.MGET items item:1 nothing item:{b}3 item:2",
        "FT.SPELLCHECK items sandel^boot",
        "FT.SYNDUMP items",
        "FT.DICTDUMP brands",
    ] {
        let expected = say(&mut single, line);
        for c in &mut clients {
            assert_eq!(say(c, line), expected, "{line}");
        }
    }
    let c = &mut clients[1];
    assert_eq!(c.error(CREATE), "Index already exists");
    assert_eq!(c.error("FT.SEARCH nothing *"), "nothing: no such index");
    let refusal = c.error("FT.SEARCH items * LOCALONLY");
    assert_eq!(refusal, "LOCALONLY needs a node that has all slots");
    let hybrid = "FT.HYBRID items SEARCH nothing VSIM @v 00/A KNN 2 K 3 LOAD 1 @price";
    let best = "total_results 3 results price 0 price 7 price 14 ";
    let found = say(c, hybrid);
    assert!(found.starts_with(best), "{found}");
    assert!(say(c, "FT.INFO items").contains(&format!(" num_docs {ITEMS} ")));
    let page = say(
        c,
        "FT.AGGREGATE items * SORTBY 1 @price MAX 3 WITHCURSOR COUNT 2",
    );
    let cursor = page.strip_prefix("60 price 0 price 1 ").expect(&page);
    assert!(say(c, &format!("FT.CURSOR READ items {cursor}")).ends_with(" price 2 0"));
    c.ok("MULTI");
    c.run("FT.SEARCH items *");
    assert!(say(c, "EXEC").contains("needs all shards"));

    let [primary, replica] = shards[1];
    c.ok("READONLY");
    // Retry, because the primary answers while the replica lags or is not yet known as a replica.
    cluster.wait("an answer of the replica alone", |it| {
        let before = [primary, replica].map(|node| calls(it, node));
        assert_eq!(say(c, "FT.TAGVALS items colour"), "c0 c1 c2 c3");
        calls(it, primary) == before[0] && calls(it, replica) != before[1]
    });

    for c in clients.iter_mut().chain([&mut single]) {
        c.ok("ACL SETUSER reader on >secret ~item:1* +@all");
    }
    for c in [&mut clients[0], &mut single] {
        c.ok("AUTH reader secret");
        let found = say(c, "FT.SEARCH items * NOCONTENT SORTBY price LIMIT 1 3");
        assert_eq!(found, "8 item:10 item:19 item:11");
        assert!(c.error("FT.DROPINDEX items DD").starts_with("NOPERM"));
    }
    clients[2].ok("ACL SETUSER reader -ft.search");
    assert!(clients[0].error("FT.SEARCH items *").starts_with("NOPERM"));

    clients[3].ok("FT.DROPINDEX items DD");
    for at in [0, 2] {
        assert_eq!(clients[at].ask("DBSIZE"), "0");
    }
}

#[test]
fn a_large_index_is_dropped_with_its_documents_in_batches() {
    for shards in [1, 2] {
        let mut cluster = Cluster::new();
        let nodes: Vec<_> = (0..shards)
            .map(|_| cluster.add_node(&["durability quorum"]))
            .collect();
        cluster.start_all();
        for (n, node) in (0..).zip(&nodes) {
            cluster.add_slots(*node, n * 16384 / shards, (n + 1) * 16384 / shards - 1);
        }
        cluster.meet_all();
        cluster.wait_healthy();
        let mut owner = cluster.client(nodes[0]);
        let mut c = cluster.client(nodes[nodes.len() - 1]);
        c.ok(CREATE);
        fill(&cluster);
        let more = "for^n=1,1000^do^redis.call('hset',KEYS[1]..n,'price',1)^end";
        say(&mut owner, &format!("EVAL {more} 1 item:{{b}}:"));
        owner.ok("SET {b}other 1");
        c.ok("FT.DROPINDEX items DD");
        assert_eq!(owner.ask("DBSIZE"), "1");
        assert_eq!(say(&mut c, "KEYS item:*"), "");
        assert_eq!(c.error("FT.SEARCH items *"), "items: no such index");
        let stats = owner.info("commandstats", "cmdstat_ft.dropindex").unwrap();
        let calls: u32 = stats.split(['=', ',']).nth(1).unwrap().parse().unwrap();
        assert!(calls >= 8, "{stats}");

        // Once the deletion has begun, a change of the alias does not affect it.
        c.ok("FT.CREATE other PREFIX 1 other: SCHEMA price NUMERIC");
        for change in ["FT._ALIASDELIFX alias", "FT.ALIASUPDATE alias other"] {
            c.ok(CREATE);
            c.ok("FT.ALIASADD alias items");
            let more = more.replace("1000", "3000");
            say(&mut owner, &format!("EVAL {more} 1 item:{{b}}:"));
            c.send(&[b"FT._DROPINDEXIFX", b"alias", b"DD"])
                .expect("sent");
            assert!((0..1_000_000).any(|_| owner.ask("DBSIZE") != "3001"));
            owner.ok(change);
            assert_eq!(words(&c.receive().expect("a reply")), "OK");
            assert_eq!(owner.ask("DBSIZE"), "1");
            assert_eq!(say(&mut c, "FT._LIST"), "other");
        }
    }
}

fn move_at_once(cluster: &mut Cluster, (first, last): (u16, u16), from: NodeRef, to: NodeRef) {
    let id = cluster.id(to);
    let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {first} {last} NODE {id}");
    cluster.client(from).ok(&line);
    wait_for_owner(cluster, last, to);
}

/// Waits until all nodes know that a range of `owner` ends at the slot `last`.
fn wait_for_owner(cluster: &mut Cluster, last: u16, owner: NodeRef) {
    let run = format!(" {last} 127.0.0.1 {}", cluster.port(owner));
    let knows = |it: &Cluster, node| words(&it.client(node).run("CLUSTER SLOTS")).contains(&run);
    cluster.wait("the move", |it| it.nodes().all(|node| knows(it, node)));
}

fn each_document_is_found_once_while_slots_move(durability: &str) {
    let (mut cluster, [a, b, spare]) = two_shards_and_a_spare(durability);
    let (is_over, queries) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicUsize::new(0)),
    );
    let reader = std::thread::spawn({
        let (mut c, is_over, queries) = (cluster.client(b), is_over.clone(), queries.clone());
        move || {
            while !is_over.load(Ordering::Relaxed) {
                let found = say(&mut c, "FT.SEARCH items * NOCONTENT LIMIT 0 1000");
                let keys = found.strip_prefix("60 ").expect(&found).split(' ');
                assert_eq!(keys.clone().count(), ITEMS, "{found}");
                assert_eq!(keys.collect::<BTreeSet<_>>().len(), ITEMS, "{found}");
                queries.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    let await_query = |cluster: &mut Cluster| {
        let next = queries.load(Ordering::Relaxed) + 2;
        let is_done = || queries.load(Ordering::Relaxed) >= next || reader.is_finished();
        cluster.wait("a query", |_| is_done());
    };
    let (mut source, mut target) = (cluster.client(a), cluster.client(spare));
    let (from, to) = (cluster.id(a), cluster.id(spare));
    target.ok(&format!("CLUSTER SETSLOT {SLOT} IMPORTING {from}"));
    source.ok(&format!("CLUSTER SETSLOT {SLOT} MIGRATING {to}"));
    let keys = source.ask(&format!("CLUSTER COUNTKEYSINSLOT {SLOT}"));
    assert_eq!(keys, "20");
    for _ in 0..4 {
        let keys = words(&source.run(&format!("CLUSTER GETKEYSINSLOT {SLOT} 5")));
        let port = cluster.port(spare);
        for key in keys.split(' ') {
            source.ok(&format!("MIGRATE 127.0.0.1 {port} {key} 0 60000"));
        }
        await_query(&mut cluster);
    }
    for c in [&mut target, &mut source] {
        c.ok(&format!("CLUSTER SETSLOT {SLOT} NODE {to}"));
    }
    await_query(&mut cluster);
    move_at_once(&mut cluster, (8192, 16383), b, spare);
    await_query(&mut cluster);
    is_over.store(true, Ordering::Relaxed);
    reader.join().expect("complete answers");
}

#[test]
fn slots_move_between_durable_shards() {
    each_document_is_found_once_while_slots_move("durability quorum");
}

#[test]
fn slots_move_between_plain_shards() {
    each_document_is_found_once_while_slots_move("durability async");
}

#[test]
fn definitions_reach_new_shards_and_end_with_a_flush() {
    let (mut cluster, [a, b, spare]) = two_shards_and_a_spare("durability async");
    move_at_once(&mut cluster, (8192, 16383), b, spare);
    let knows = |it: &mut Cluster| words(&it.client(spare).run("FT.INFO items LOCAL"));
    cluster.wait("the index", |it| knows(it).starts_with("index_name items"));

    let mut c = cluster.client(b);
    for node in [spare, a] {
        cluster.client(node).ok("FLUSHALL");
        assert_eq!(words(&c.run("FT._LIST")), "");
    }
    let creators = [a, b, spare].map(|node| {
        let (mut c, port) = (cluster.client(node), cluster.port(node));
        std::thread::spawn(move || {
            c.ok(&format!("FT.CREATE of{port} SCHEMA name TEXT"));
            c.run(CREATE).is_ok()
        })
    });
    let created = creators.map(|it| it.join().expect("no error"));
    assert_eq!(created.iter().filter(|it| **it).count(), 1);
    assert_eq!(words(&c.run("FT._LIST")).split(' ').count(), 4);
}

/// Returns a node's local `FT.INFO` for an index at the moment it first serves a slot that is
/// migrating to it.
fn first_info(cluster: &Cluster, node: NodeRef, index: &str) -> String {
    let mut c = cluster.client(node);
    let until = Instant::now() + TIME_LIMIT;
    loop {
        c.ok("MULTI");
        c.run("EXISTS item:1");
        c.run(&format!("FT.INFO {index} LOCAL"));
        match c.run("EXEC") {
            Reply::Error(_) => assert!(Instant::now() < until, "the slots do not come"),
            reply => return words(&reply),
        }
    }
}

#[test]
fn definitions_that_change_during_a_move_are_sent_again() {
    let (mut cluster, [a, b, spare]) = two_shards_and_a_spare("durability async");
    move_at_once(&mut cluster, (8192, 16383), b, a);
    let (mut c, id) = (cluster.client(a), cluster.id(spare));
    c.ok("DEBUG SLOTMIGRATION PREVENT-PAUSE 1");
    c.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 0 16383 NODE {id}"
    ));
    let knows = |it: &mut Cluster| words(&it.client(spare).run("FT.INFO items LOCAL"));
    cluster.wait("the index", |it| knows(it).starts_with("index_name items"));
    c.ok("FT.CREATE late PREFIX 1 item: SCHEMA name TEXT");
    c.ok("DEBUG SLOTMIGRATION PREVENT-PAUSE 0");
    let info = first_info(&cluster, spare, "late");
    assert!(info.starts_with("1 index_name late"), "{info}");
}

fn definitions_move_with_all_slots(durability: &str) {
    let (mut cluster, [a, b, spare]) = two_shards_and_a_spare(durability);
    move_at_once(&mut cluster, (8192, 16383), b, a);
    for (n, (from, to)) in [(a, spare), (spare, b)].into_iter().enumerate() {
        wait_for_owner(&mut cluster, 16383, from);
        let mut c = cluster.client(from);
        c.ok(&format!("FT.CREATE new{n} PREFIX 1 item: SCHEMA name TEXT"));
        let id = cluster.id(to);
        c.ok(&format!(
            "CLUSTER MIGRATESLOTS SLOTSRANGE 0 16383 NODE {id}"
        ));
        let info = first_info(&cluster, to, &format!("new{n}"));
        assert!(info.starts_with(&format!("1 index_name new{n}")), "{info}");
        cluster.wait_healthy();
    }
    cluster.kill(spare);
    let mut c = cluster.client(b);
    assert_eq!(words(&c.run("FT._LIST")), "items new0 new1");
    assert_eq!(say(&mut c, "FT.SEARCH new1 * LIMIT 0 0"), "60");
}

#[test]
fn a_durable_shard_has_the_definitions_before_the_slots() {
    definitions_move_with_all_slots("durability quorum");
}

#[test]
fn a_plain_shard_has_the_definitions_before_the_slots() {
    definitions_move_with_all_slots("durability async");
}

#[test]
fn a_node_that_joins_gives_up_its_own_definitions() {
    let mut cluster = Cluster::new().common("cluster-require-full-coverage no");
    let [owner, other] = [(); 2].map(|()| cluster.add_node(&["durability async"]));
    cluster.start_all();
    for (node, names) in [(owner, &["ours"][..]), (other, &["a", "b", "c"])] {
        cluster.add_slots(node, 0, 16383);
        for name in names {
            let create = format!("FT.CREATE {name} SCHEMA name TEXT");
            cluster.wait("an index", |it| it.client(node).run(&create).is_ok());
        }
    }
    cluster.client(other).ok("CLUSTER FLUSHSLOTS");
    // The definitions of one slot owner are enough, even if some slots are unassigned.
    cluster.client(owner).ok("CLUSTER DELSLOTS 0");
    cluster.meet_all();
    let knows = |it: &mut Cluster| words(&it.client(other).run("FT.INFO ours LOCAL"));
    cluster.wait("the index", |it| knows(it).starts_with("index_name ours"));
    cluster.add_slots(other, 0, 0);
    assert_eq!(words(&cluster.client(owner).run("FT._LIST")), "ours");
}

#[test]
fn nodes_from_the_files_of_single_servers_keep_the_definitions_of_the_first_owner() {
    let mut cluster = Cluster::new();
    let [owner, other] = [(); 2].map(|()| cluster.add_node(&["durability async"]));
    for (node, names) in [(owner, &["ours"][..]), (other, &["a", "b", "c"])] {
        let mut alone = Cluster::new();
        let server = alone.add_node(&["cluster-enabled no"]);
        alone.start_all();
        let mut c = alone.client(server);
        for name in names {
            c.ok(&format!("FT.CREATE {name} SCHEMA name TEXT"));
        }
        c.ok("SAVE");
        let [from, to] = [alone.node_dir(server), cluster.node_dir(node)];
        std::fs::create_dir_all(to).expect("a folder");
        std::fs::copy(from.join("dump.rdb"), to.join("dump.rdb")).expect("a copy");
    }
    cluster.start_all();
    cluster.add_slots(owner, 0, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    let knows = |it: &mut Cluster| words(&it.client(other).run("FT.INFO ours LOCAL"));
    cluster.wait("the index", |it| knows(it).starts_with("index_name ours"));
    move_at_once(&mut cluster, (0, 99), owner, other);
    assert_eq!(words(&cluster.client(owner).run("FT._LIST")), "ours");
}

#[test]
fn replica_of_a_new_shard_indexes_migrated_keys() {
    let (mut cluster, [a, b, spare]) = two_shards_and_a_spare("durability async");
    let replica = cluster.add_node(&["durability async"]);
    cluster.start(replica);
    cluster.meet_all();
    let follow = format!("CLUSTER REPLICATE {}", cluster.id(spare));
    cluster.wait("a replica", |it| it.client(replica).run(&follow).is_ok());
    let link = |it: &mut Cluster| it.client(replica).info("replication", "master_link_status");
    cluster.wait("its link", |it| link(it).as_deref() == Some("up"));
    let mut c = cluster.client(a);
    c.ok("FT.CREATE late PREFIX 1 late: SKIPINITIALSCAN SCHEMA name TEXT");
    // This key is in slot 15495.
    cluster.client(b).ask("HSET late:{a} name boot");
    move_at_once(&mut cluster, (8192, 16383), b, spare);
    assert_eq!(say(&mut c, "FT.SEARCH late * LIMIT 0 0"), "1");
    let info = |it: &mut Cluster| words(&it.client(replica).run("FT.INFO late LOCAL"));
    cluster.wait("the document", |it| info(it).contains("num_docs 1 "));
}

#[test]
fn restored_definitions_reach_all_shards_while_queries_run() {
    let mut alone = Cluster::new();
    let server = alone.add_node(&["cluster-enabled no"]);
    alone.start_all();
    let mut single = alone.client(server);
    (0..20).for_each(|n| single.ok(&format!("FT.CREATE saved{n} PREFIX 1 s: SCHEMA name TEXT")));
    single.ok("SAVE");

    let (cluster, [a, b, _]) = two_shards_and_a_spare("durability async");
    let mut restore = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let to = format!("127.0.0.1:{}", cluster.port(a));
    let file = alone.node_dir(server).join("dump.rdb");
    restore.arg("restore").arg(file).args(["--to", &to]);
    let restoring = std::thread::spawn(move || tools::run(&mut restore, Duration::from_secs(60)));
    let mut c = cluster.client(b);
    while !restoring.is_finished() {
        assert_eq!(say(&mut c, "FT.SEARCH items * LIMIT 0 0"), "60");
    }
    let (success, output) = restoring.join().expect("it ends");
    assert!(success, "{output}");
    for (node, n) in [a, b]
        .into_iter()
        .flat_map(|it| (0..20).map(move |n| (it, n)))
    {
        say(
            &mut cluster.client(node),
            &format!("FT.INFO saved{n} LOCAL"),
        );
    }
    assert!(c.error("FT._DEFINE FLUSH").starts_with("ERR In a cluster"));
}

#[test]
fn error_names_the_unavailable_slots() {
    let (mut cluster, [a, b, _]) = two_shards_and_a_spare("durability quorum");
    let mut c = cluster.client(a);
    let (here, port) = (c.ask("DBSIZE"), cluster.port(b));
    let missing = format!("CLUSTERDOWN No answer for slots 8192-16383: 127.0.0.1:{port} ");
    cluster.pause(b, true);
    let error = c.error("FT.SEARCH items * TIMEOUT 500");
    assert!(error.ends_with("does not answer in time"), "{error}");
    cluster.kill(b);
    assert_eq!(say(&mut c, "FT.SEARCH items * LIMIT 0 0 SOMESHARDS"), here);
    c.ok("CONFIG SET durability-timeout 500");
    for line in ["FT.SEARCH items *", "FT.DROPINDEX items"] {
        assert_eq!(c.error(line), format!("{missing}cannot be reached"));
    }
    c.ok("CONFIG SET durability-timeout 30000");
    cluster.start(b);
    assert_eq!(say(&mut c, "FT.SEARCH items * LIMIT 0 0"), "60");
}

#[test]
fn label_queries_reply_as_one_server_does() {
    let (cluster, nodes) = two_shards_and_a_spare("durability async");
    let mut single = Cluster::new();
    let alone = single.add_node(&["cluster-enabled no"]);
    single.start_all();
    let (mut router, mut reference) = (cluster.router(), single.client(alone));
    for n in 0..40 {
        let key = ["a", "{b}1", "{b}2", "c", "d"][n % 5];
        let line = format!("TS.ADD {key} {} 0.{n} LABELS all y odd {}", n / 3, n % 2);
        assert_eq!(router.run(&line), reference.run(&line));
    }
    // The keys of this slot are on two shards.
    let [from, to, _] = nodes;
    for (node, mark, other) in [(to, "IMPORTING", from), (from, "MIGRATING", to)] {
        let line = format!("CLUSTER SETSLOT {SLOT} {mark} {}", cluster.id(other));
        cluster.client(node).ok(&line);
    }
    let line = format!("MIGRATE 127.0.0.1 {} {{b}}1 0 60000", cluster.port(to));
    cluster.client(from).ok(&line);
    for (node, hello) in nodes.into_iter().zip(["HELLO 2", "HELLO 3", "HELLO 2"]) {
        let mut client = cluster.client(node);
        client.run(hello);
        reference.run(hello);
        for query in [
            "TS.QUERYINDEX all=y",
            "TS.QUERYINDEX all!=y",
            "TS.MGET WITHLABELS FILTER all=y",
            "TS.MRANGE - + FILTER all=n",
            "TS.MREVRANGE - + AGGREGATION avg 4 FILTER odd=0",
            "TS.MRANGE - + COUNT 5 WITHLABELS FILTER all=y GROUPBY odd REDUCE avg",
            "TS.MREVRANGE - + COUNT 3 FILTER all=y GROUPBY all REDUCE std.p",
        ] {
            assert_eq!(client.run(query), reference.run(query), "{query}");
        }
        let error = client.error("EVAL return(redis.call('TS.QUERYINDEX','all=y')) 0");
        assert!(error.contains("needs all shards"), "{error}");
    }
}
