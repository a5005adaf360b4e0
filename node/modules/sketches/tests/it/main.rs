//! Tests of filters and sketches as key values.

use holdfast_engine::boxed::module_in;
use holdfast_engine::compare::{Budget, Cursor, Range};
use holdfast_engine::{CuckooConfig, Mode, Rng};
use holdfast_fixtures::Node;
use holdfast_rdb::DumpCodec;
use holdfast_resp::Proto;
use holdfast_resp::reply::{self, Reply};
use holdfast_sketches as _;

fn node() -> Node {
    let mut node = Node::new(false, 1);
    node.engine.set_codec(Box::new(DumpCodec {
        ignore_checksum: true,
        relaxed: true,
        ..DumpCodec::default()
    }));
    node
}

fn redis() -> Node {
    let mut node = node();
    node.engine.config_mut().names_redis = true;
    node
}

fn dump(node: &mut Node, key: &str) -> Vec<u8> {
    let raw = node.raw(&[b"DUMP", key.as_bytes()]);
    match reply::parse(&raw) {
        Ok(Some((Reply::Bulk(payload), _))) => payload.to_vec(),
        other => panic!("DUMP has failed: {other:?}"),
    }
}

#[test]
fn bloom_filters_match_valkey_bloom() {
    node().script(
        "SET s v => OK
        BF.ADD b a => 1
        BF.ADD b a => 0
        BF.MADD b a c c => [0 1 0]
        BF.MEXISTS b a b c => [1 0 1]
        BF.CARD b => 2
        TYPE b => bloomfltr
        BF.INFO b => [Capacity 100 Size 384 Number of filters 1 Number of items inserted 2 Error rate \"0.01\" Expansion rate 2 Tightening ratio \"0.5\" Max scaled capacity 26214300]
        BF.INFO b size => 384
        BF.INFO b error => \"0.01\"
        BF.INFO b nothing => (error) ERR invalid information value
        BF.INFO none => (error) ERR not found
        BF.EXISTS none a => 0
        BF.CARD none => 0
        BF.EXISTS s a => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        BF.RESERVE b 0.1 10 => (error) ERR item exists
        BF.RESERVE n 0.0001 2 NONSCALING => OK
        BF.MADD n a b c d => [1 1 (error) ERR non scaling filter is full]
        BF.ADD n c => (error) ERR non scaling filter is full
        BF.INFO n expansion => nil
        BF.INFO n tightening => (error) ERR invalid information value
        BF.RESERVE r 0 10 => (error) ERR (0 < error rate range < 1)
        BF.RESERVE r nan 10 => (error) ERR (0 < error rate range < 1)
        BF.RESERVE r x 10 => (error) ERR bad error rate
        BF.RESERVE r 0.1 0 => (error) ERR (capacity should be larger than 0)
        BF.RESERVE r 0.1 -1 => (error) ERR bad capacity
        BF.RESERVE r 0.1 9223372036854775807 => (error) ERR operation exceeds bloom object memory limit
        BF.RESERVE r 0.1 10 EXPANSION 0 => (error) ERR bad expansion
        BF.RESERVE r 0.1 10 more => (error) ERROR
        BF.INSERT i => []
        BF.INSERT i2 CAPACITY 1000 ERROR 0.001 ITEMS a b => [1 1]
        BF.INFO i2 capacity => 1000
        BF.INSERT i3 NOCREATE ITEMS a => (error) ERR not found
        BF.INSERT i3 ITEMS => (error) ERR wrong number of arguments for 'bf.insert' command
        BF.INSERT i3 i a => (error) ERR unknown argument received
        BF.INSERT i3 SEED short ITEMS a => (error) ERR invalid seed
        BF.INSERT i3 VALIDATESCALETO 26214300 ITEMS a => [1]
        BF.INSERT i4 VALIDATESCALETO 26214301 => (error) ERR provided VALIDATESCALETO causes bloom object to exceed memory limit
        BF.INSERT i4 EXPANSION 1 VALIDATESCALETO 101601 => (error) ERR provided VALIDATESCALETO causes false positive to degrade to 0
        BF.LOAD l x => (error) ERR bloom object decoding failed. Unsupported version
        COPY b d => 1
        BF.ADD d e => 1
        BF.CARD b => 2",
    );
}

#[test]
fn bloom_filters_match_redisbloom() {
    let mut node = redis();
    node.script(
        "SET s v => OK
        BF.RESERVE b 0.001 100 => OK
        TYPE b => MBbloom--
        BF.INFO b => [Capacity 100 Size 296 Number of filters 1 Number of items inserted 0 Expansion rate 2]
        BF.INFO b size => [296]
        BF.DEBUG b => [\"size:0\" \"bytes:200 bits:1600 hashes:11 hashwidth:64 capacity:100 size:0 ratio:0.0005\"]
        BF.INSERT i ERROR 0.001 CAP 50000 EXPANSION 2 ITEMS foo => [1]
        BF.INFO i capacity => [50000]
        BF.INSERT i3 => (error) ERR wrong number of arguments for 'bf.insert' command
        BF.INSERT i3 SEED x ITEMS a => (error) Unknown argument received
        BF.EXISTS s a => 0
        BF.RESERVE r 0.1 1 NONSCALING EXPANSION 2 => (error) Nonscaling filters cannot expand
        BF.RESERVE r 0.1 1 EXPANSION => (error) ERR no expansion
        BF.RESERVE r 0.000001 30000000000 => (error) ERR Insufficient memory to create filter",
    );
    node.proto = Proto::Resp3;
    node.script(
        "BF.ADD b x => true
        BF.MEXISTS b x y => [true false]",
    );
}

/// Effects must not depend on the replica's settings: they specify the format and the seed, and
/// omit rejected items.
#[test]
fn effects_specify_filter_parameters() {
    let mut node = node();
    node.engine.config_mut().bloom.random_seed = false;
    node.script(
        "BF.RESERVE b 0.1 2 NONSCALING => OK
        BF.ADD b a => 1
        BF.ADD b a => 0
        BF.MADD b a b c d => [0 1 (error) ERR non scaling filter is full]
        BF.INSERT b CAPACITY 5 ITEMS a => [0]",
    );
    let effects = node.effects();
    assert!(effects[1].starts_with("BF.INSERT b CAPACITY 2 ERROR 0.1 TIGHTENING 0.5 SEED Y"));
    assert!(effects[1].ends_with(" NONSCALING"));
    assert_eq!(effects[2..], ["BF.ADD b a", "BF.MADD b a b"]);
    node.engine.config_mut().names_redis = true;
    node.script(
        "BF.RESERVE r 0.1 2 => OK
        BF.INSERT i ITEMS a => [1]",
    );
    let effects = [
        "BF.RESERVE r 0.1 2 EXPANSION 2",
        "BF.INSERT i CAPACITY 100 ERROR 0.01 EXPANSION 2 ITEMS a",
    ];
    assert_eq!(node.effects(), effects);
    // The replica has different settings.
    let mut copy = self::node();
    copy.mode = Mode::Apply;
    copy.engine.config_mut().bloom.bytes_max = 0;
    for effect in effects {
        copy.run(effect);
    }
    assert_eq!(copy.run("TYPE r"), "MBbloom--");
    for key in ["r", "i"] {
        assert_eq!(dump(&mut copy, key), dump(&mut node, key));
    }
}

/// Returns the `CF.*` effects, without wrappers such as `MULTI` and `EXEC`.
fn cuckoo_effects(node: &mut Node) -> Vec<String> {
    let effects = node.effects().into_iter();
    effects.filter(|it| it.starts_with("CF.")).collect()
}

#[test]
fn cuckoo_filters() {
    let mut node = node();
    node.script(
        "SET s v => OK
        CF.RESERVE c 1000 => OK
        CF.INFO c => [Size 1080 Number of buckets 512 Number of filters 1 Number of items inserted 0 Number of items deleted 0 Bucket size 2 Expansion rate 1 Max iterations 20]
        CF.ADD c a => 1
        CF.ADD c a => 1
        CF.ADDNX c a => 0
        CF.COUNT c a => 2
        CF.DEL c a => 1
        CF.MEXISTS c a b => [1 0]
        CF.DEL c a => 1
        CF.DEL c a => 0
        CF.DEL none a => (error) Not found
        CF.SCANDUMP c 0 => [0 nil]
        CF.EXISTS s a => 0
        CF.ADD s a => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        CF.RESERVE small 4 EXPANSION 0 => OK
        CF.INSERT small ITEMS 1 2 3 4 => [1 1 1 1]
        CF.INSERT small ITEMS 5 6 => [-1 -1]
        CF.ADD small 5 => (error) Filter is full
        CF.RESERVE big 9223372036854775807 => (error) ERR Insufficient memory to create filter
        CF.RESERVE c 10 BUCKETSIZE 256 => (error) BUCKETSIZE: value must be an integer between 1 and 255, inclusive.
        CF.INSERT new NOCREATE ITEMS a => (error) ERR not found",
    );
    let added = "CF.INSERT grown CAPACITY 4 ITEMS".to_owned();
    let items: String = (0..400).map(|n| format!(" {n}")).collect();
    node.effects();
    let answer = node.run(&(added + &items));
    assert!(answer.contains("-1"), "{answer}");
    assert_eq!(
        node.run("CF.ADD grown x"),
        "(error) Maximum expansions reached"
    );
    // A replica must be able to add all items that the primary accepted.
    let mut copy = self::node();
    copy.mode = Mode::Apply;
    let effects = cuckoo_effects(&mut node);
    assert_eq!(copy.run(&effects[0]), "OK");
    assert_eq!(
        copy.run(&effects[1]).matches('1').count(),
        effects[1].split(' ').count() - 3
    );
    assert_eq!(dump(&mut copy, "grown"), dump(&mut node, "grown"));
}

#[test]
fn cuckoo_settings_apply_and_appear_in_effects() {
    let mut node = node();
    node.engine.config_mut().cuckoo = CuckooConfig {
        capacity: 64,
        bucket_size: 1,
        iterations: u16::MAX,
        expansion: 4,
        layers_max: 2,
    };
    node.script(
        "CF.ADD a x => 1
        CF.RESERVE r 8 EXPANSION 0 => OK
        CF.INSERTNX i CAPACITY 2 ITEMS x x y => [1 0 1]
        CF.INSERT i CAPACITY 2 ITEMS z => [1]
        CF.ADD i z => (error) Maximum expansions reached
        CF.INSERT a CAPACITY 1 ITEMS x => (error) Capacity must be at least (BucketSize * 2)
        CF.DEBUG a => \"bktsize:1 buckets:64 items:1 deletes:0 filters:1 max_iterations:5000 expansion:4\"",
    );
    let effects = cuckoo_effects(&mut node);
    assert_eq!(
        effects[..3],
        [
            "CF.RESERVE a 64 BUCKETSIZE 1 MAXITERATIONS 5000 EXPANSION 4",
            "CF.INSERT a ITEMS x",
            "CF.RESERVE r 8 BUCKETSIZE 1 MAXITERATIONS 5000 EXPANSION 0",
        ]
    );
    // The replica has different settings.
    let mut copy = self::node();
    copy.mode = Mode::Apply;
    for effect in effects {
        copy.run(&effect);
    }
    for key in ["a", "r", "i"] {
        assert_eq!(dump(&mut copy, key), dump(&mut node, key), "{key}");
    }
    node.engine.config_mut().cuckoo.layers_max = 1;
    node.script(
        "CF.ADD none x => (error) Maximum expansions reached
        EXISTS none => 0",
    );
}

#[test]
fn sketches() {
    node().script(
        "SET s v => OK
        CMS.INITBYPROB c 0.001 0.01 => OK
        CMS.INFO c => [width 2000 depth 7 count 0]
        CMS.INCRBY c a 5 b 0 => [5 0]
        CMS.QUERY c a b => [5 0]
        CMS.INCRBY c a -1 => (error) CMS: Number cannot be negative
        CMS.INCRBY none a 1 => (error) CMS: key does not exist
        CMS.INITBYDIM s 1 1 => (error) CMS: key already exists
        CMS.INITBYDIM d 1000000 1000000 => (error) CMS: Insufficient memory to create the key
        CMS.INITBYDIM d 2000 7 => OK
        CMS.MERGE d 2 c c WEIGHTS 1 2 => OK
        CMS.QUERY d a => [15]
        CMS.MERGE d 3 c c c WEIGHTS 3 -4 2 => OK
        CMS.QUERY d a => [5]
        CMS.MERGE d 1 c WEIGHTS -1 => (error) CMS: MERGE overflow
        CMS.MERGE d 3 c => (error) CMS: wrong number of keys
        TOPK.RESERVE t 2 50 5 0.9 => OK
        TOPK.ADD t foo bar baz 42 foo bar baz foo baz 42 foo baz foo bar baz foo baz => [nil nil \"foo\" \"bar\" \"baz\" \"42\" \"foo\" \"bar\" nil nil nil nil nil nil nil nil nil]
        TOPK.LIST t WITHCOUNT => [\"foo\" 6 \"baz\" 6]
        TOPK.QUERY t foo bar => [1 0]
        TOPK.COUNT t foo bar => [6 3]
        TOPK.INCRBY t bar 4 x -1 => [\"foo\" (error) TopK: increment must be an integer greater or equal to 0 and smaller or equal to 100,000]
        TOPK.INFO t => [k 2 width 50 depth 5 decay \"0.9\"]
        TOPK.RESERVE u 4294967296 => (error) TopK: invalid k
        TDIGEST.CREATE q COMPRESSION 1000 => OK
        TDIGEST.MIN q => \"nan\"
        TDIGEST.ADD q 1 2 2 3 3 3 4 4 4 4 5 5 5 5 5 => OK
        TDIGEST.RANK q 0 1 2 3 4 5 6 => [-1 0 2 4 8 12 15]
        TDIGEST.REVRANK q 0 1 2 3 4 5 6 => [15 14 13 10 7 2 -1]
        TDIGEST.BYRANK q 0 3 14 15 => [\"1\" \"3\" \"5\" \"inf\"]
        TDIGEST.QUANTILE q 0 0.5 1 => [\"1\" \"4\" \"5\"]
        TDIGEST.MERGE r 2 q q => OK
        TDIGEST.INFO r => [Compression 1000 Capacity 6010 Merged nodes 30 Unmerged nodes 0 Merged weight 30 Unmerged weight 0 Observations 30 Total compressions 1 Memory usage 96168]
        TDIGEST.ADD q 1 inf => (error) ERR T-Digest: val parameter needs to be a finite number
        TDIGEST.CREATE v COMPRESSION 1000000000 => (error) ERR T-Digest: allocation failed",
    );
}

/// Extreme values must survive a dump and restore, whether a client or another node created them.
#[test]
fn extremes_can_be_loaded_again() {
    let mut node = node();
    node.script(
        "BF.RESERVE b 1e-310 100 => (error) ERR false positive degrades to 0 on scale out
        TDIGEST.CREATE t COMPRESSION 1 => OK
        TDIGEST.ADD t 0 => OK",
    );
    for _ in 0..53 {
        assert_eq!(node.run("TDIGEST.MERGE t 1 t"), "OK");
    }
    node.script("TDIGEST.MERGE t 1 t => (error) ERR T-Digest: overflow detected");
    node.mode = Mode::Apply;
    let seed = "0123456789abcdef".repeat(2);
    node.run(&format!(
        "BF.INSERT b CAPACITY 100 ERROR 1e-310 TIGHTENING 0.5 SEED {seed} EXPANSION 2 ITEMS a"
    ));
    assert_eq!(node.run("TYPE b"), "bloomfltr");
    for key in ["t", "b"] {
        let payload = dump(&mut node, key);
        let restored = node.raw(&[b"RESTORE", b"copy", b"0", &payload, b"REPLACE"]);
        assert_eq!(restored, b"+OK\r\n", "{key}");
        assert!(dump(&mut node, "copy") == payload, "{key}");
    }
}

/// Time and memory limits apply only to clients, not to replicated commands.
#[test]
fn limits_are_for_clients() {
    let mut node = node();
    let lines = [
        (
            "CMS.INITBYDIM a 1000000 100",
            "CMS: Insufficient memory to create the key",
        ),
        ("CMS.INITBYDIM b 1 129", "CMS: invalid depth"),
        (
            "TOPK.RESERVE c 1 100000000 5 1",
            "ERR Insufficient memory to create topk data structure",
        ),
        ("TOPK.RESERVE d 1 1 129 1", "TopK: invalid depth"),
        (
            "CF.RESERVE e 510 MAXITERATIONS 5001",
            "MAXITERATIONS: the highest value is 5000",
        ),
    ];
    for (line, error) in lines {
        assert_eq!(node.run(line), format!("(error) {error}"));
    }
    let head = |layers: u64| {
        let mut head: Vec<u8> = [0, 1, 0, layers].map(u64::to_le_bytes).concat();
        head.extend([2_u16, 20, 1].map(u16::to_le_bytes).concat());
        head
    };
    let load = |node: &mut Node, layers| {
        let reply = node.raw(&[b"CF.LOADCHUNK", b"f", b"1", &head(layers)]);
        node.run("DEL f");
        reply == b"+OK\r\n"
    };
    assert!(load(&mut node, 512) && !load(&mut node, 513));
    node.run("TDIGEST.CREATE q COMPRESSION 100000");
    let samples: String = (0..4000).map(|n| format!(" {n}")).collect();
    node.run(&format!("TDIGEST.ADD q{samples}"));
    assert_eq!(
        node.run(&format!("TDIGEST.MERGE r 1001{}", " q".repeat(1001))),
        "(error) ERR T-Digest: too many centroids to merge at once"
    );
    node.mode = Mode::Apply;
    for (line, _) in lines {
        assert_eq!(node.run(line), "OK");
    }
    assert!(load(&mut node, 513));
}

/// A configuration file that loads one of these module libraries resolves to the built-in module.
#[test]
fn module_library_names_resolve_to_the_builtin_module() {
    for file in ["libvalkey_bloom.so", "redisbloom.so", "bf.so"] {
        let module = module_in(&format!("/opt/lib/{file}")).expect(file);
        assert_eq!(module.names[0].0, "bf");
    }
    assert!(module_in("/opt/lib/redisgears.so").is_none());
}

/// Creates one value of each type, with several layers where applicable.
fn fill(node: &mut Node) -> Vec<String> {
    let items: String = (0..300).map(|n| format!(" {n}")).collect();
    for line in [
        "BF.RESERVE bf 0.01 50",
        "CF.RESERVE cf 64 EXPANSION 2",
        "CMS.INITBYDIM cms 10000 2",
        "TOPK.RESERVE topk 20",
        "TDIGEST.CREATE td COMPRESSION 20",
    ] {
        assert_eq!(node.run(line), "OK");
    }
    for command in [
        "BF.MADD bf",
        "CF.INSERT cf ITEMS",
        "TOPK.ADD topk",
        "TDIGEST.ADD td",
    ] {
        node.run(&format!("{command}{items}"));
    }
    node.run(&format!("CMS.INCRBY cms{items}"));
    ["bf", "cf", "cms", "topk", "td"].map(String::from).into()
}

#[test]
fn a_comparison_of_copies_finds_a_changed_sketch() {
    let digests = |node: &Node| {
        let range = Range {
            from: Cursor::START,
            to: Cursor::END,
            now_ms: node.now_ms,
            has_member_order: true,
        };
        let budget = Budget {
            ns: usize::MAX,
            keys: usize::MAX,
        };
        let (keys, _) = node.engine.digest_range(&range, budget);
        Vec::from_iter(keys.iter().map(|it| it.digest))
    };
    for (create, add) in [
        ("BF.RESERVE k 0.01 50", "BF.ADD k #"),
        ("CF.RESERVE k 64", "CF.ADD k #"),
        ("CMS.INITBYDIM k 100 2", "CMS.INCRBY k # 1"),
        ("TOPK.RESERVE k 20", "TOPK.ADD k #"),
        ("TDIGEST.CREATE k", "TDIGEST.ADD k #"),
    ] {
        let [original, same, changed] = ["1", "1", "2"].map(|item| {
            let mut node = node();
            assert_eq!(node.run(create), "OK");
            node.run(&add.replace('#', item));
            digests(&node)
        });
        assert_eq!(original, same, "{add}");
        assert_ne!(original, changed, "{add}");
    }
}

/// A restored key must behave exactly like the original under further commands.
#[test]
fn restored_values_behave_identically() {
    for mut node in [node(), redis()] {
        for key in fill(&mut node) {
            let payload = dump(&mut node, &key);
            let copy = format!("{key}2");
            let restored = node.raw(&[b"RESTORE", copy.as_bytes(), b"0", &payload]);
            assert_eq!(restored, b"+OK\r\n", "{key}");
            for n in 0..2000 {
                let n = n * 7 % 1000;
                let lines = match key.as_str() {
                    "bf" => format!("BF.ADD KEY {n}"),
                    "cf" if n % 3 == 0 => format!("CF.DEL KEY {n}"),
                    "cf" => format!("CF.ADD KEY {n}"),
                    "cms" => format!("CMS.INCRBY KEY {n} 2"),
                    "topk" => format!("TOPK.ADD KEY {n}"),
                    _ => format!("TDIGEST.ADD KEY {n}"),
                };
                let [a, b] = [&key, &copy].map(|key| node.run(&lines.replace("KEY", key)));
                assert_eq!(a, b, "{lines}");
            }
            assert!(dump(&mut node, &key) == dump(&mut node, &copy), "{key}");
        }
    }
}

/// A corrupted payload must either be rejected or yield a usable value.
#[test]
fn corrupted_payloads() {
    let mut rng = Rng::new(1);
    for mut node in [node(), redis()] {
        for key in fill(&mut node) {
            let payload = dump(&mut node, &key);
            let mut taken = 0;
            for _ in 0..3000 {
                let mut other = payload.clone();
                for _ in 0..=rng.below(3) {
                    // Bias towards the start, where most of the parameters are.
                    let within = [60, 200, other.len() - 10][rng.index(3)].min(other.len() - 10);
                    let at = 10 + rng.index(within - 10);
                    other[at] = [0, 1, 0x81, 255, rng.below(256) as u8][rng.index(5)];
                }
                let reply = node.raw(&[b"RESTORE", b"x", b"0", &other, b"REPLACE"]);
                if !reply.starts_with(b"+OK") {
                    continue;
                }
                taken += 1;
                for line in [
                    "BF.MADD x 1 a b c",
                    "BF.INFO x",
                    "BF.SCANDUMP x 1",
                    "CF.ADD x a",
                    "CF.DEL x 1",
                    "CF.DEL x 2",
                    "CF.SCANDUMP x 1",
                    "CMS.INCRBY x a 5",
                    "CMS.MERGE x 1 x",
                    "TOPK.INCRBY x a 5 b 100000",
                    "TOPK.LIST x",
                    "TDIGEST.ADD x 5",
                    "TDIGEST.QUANTILE x 0 0.3 1",
                    "TDIGEST.MERGE x 1 x",
                    "COPY x y REPLACE",
                    "DUMP y",
                ] {
                    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
                    node.raw(&words);
                }
            }
            assert!(taken > 100, "{key} {taken}");
        }
    }
}

#[test]
fn large_filters_take_no_memory_before_they_are_used_and_are_freed_in_steps() {
    let mut node = redis();
    node.script(
        "BF.RESERVE b 0.000001 300000000 => OK
        BF.INFO b size => [1132420232]
        BF.ADD b a => 1
        COPY b c => 1
        BF.ADD c b => 1
        BF.EXISTS b b => 0
        DEL b c => 2",
    );
    let mut steps = 0;
    while node.engine.pending_free() > 0 {
        node.engine.free_step(1000);
        steps += 1;
    }
    assert!(steps > 30, "{steps}");
}

/// A filter copied with `SCANDUMP` and `LOADCHUNK`, as clients do, must equal the original.
#[test]
fn scandump_and_loadchunk_copy_filters() {
    let mut node = redis();
    fill(&mut node);
    node.engine.config_mut().names_redis = false;
    node.run("BF.INSERT valkey CAPACITY 2 ITEMS a b c d e f g");
    for (family, key) in [("BF", "bf"), ("BF", "valkey"), ("CF", "cf")] {
        let mut at = 0;
        loop {
            let scan = format!("{family}.SCANDUMP");
            let reply = node.raw(&[scan.as_bytes(), key.as_bytes(), at.to_string().as_bytes()]);
            let Ok(Some((Reply::Array(pair), _))) = reply::parse(&reply) else {
                panic!("{}", reply.escape_ascii());
            };
            let (Reply::Int(next), Some(part)) = (&pair[0], pair[1].as_bytes()) else {
                break;
            };
            if *next == 0 {
                break;
            }
            at = *next;
            let load = format!("{family}.LOADCHUNK");
            let reply = node.raw(&[load.as_bytes(), b"copy", at.to_string().as_bytes(), part]);
            assert_eq!(reply, b"+OK\r\n");
        }
        assert!(dump(&mut node, key) == dump(&mut node, "copy"), "{key}");
        node.run("DEL copy");
    }
    let before = dump(&mut node, "valkey");
    let reply = node.raw(&[b"BF.LOADCHUNK", b"valkey", b"4", &[0; 3]]);
    assert_eq!(reply, b"-ERR item exists\r\n");
    assert!(dump(&mut node, "valkey") == before);
}

/// Payloads recorded from Redis Stack 7.4 must load and give the recorded replies, including the
/// false positives.
#[test]
fn values_of_redis_stack() {
    let mut node = redis();
    for (key, payload) in [
        (
            "bf",
            "07813016e5a289bef80402090202020502020204049a9999999999a93f0205044af7d49edef0184002404002000508149081103424618702\
             040208049a9999999999993f0206040bd81f7830b61e400240400200050815c209a01ba82bc60205000c00f97bb3ed6317a683",
        ),
        (
            "cf",
            "07813016e5a289821404020202020209020002020214020202020504dde465e302040508810a0000d46cad00000c002af7d19b806e8d70",
        ),
        (
            "cms",
            "078108c4a4f9360f100002080202020c05c31b4040010000e005000007a00e0005a0074000c0134000e0031720000000000c00a59c25e9\
             adb078fe",
        ),
        (
            "topk",
            "07814e8a4af9360f100002020204020204cdccccccccccec3f05c32840400c97eddf2a0200000010dea5ae0120070417f53cf2032007c0\
             00400f401f0097a027e0050001000005c327301097eddf2a01000000781814bf0d7f000002200b40000317f53cf240170070a01700034014\
             20000502620005026100000c00be260d3bf97cadcb",
        ),
        (
            "td",
            "07814c3212f9360f100004000000000000084004000000000000000004000000000032ab40021c020502000203040000000000004e4004\
             0000000000000000040000000000000000045655555555552e400400000000005a904004555555555516a84004000000000032ab4004000000\
             000000f03f04000000000000184004000000000000474004000000000000184004000000000000f03f000c000e63e8ba1ecd9d49",
        ),
    ] {
        let digits = payload.as_bytes().as_chunks::<2>().0.iter();
        let byte = |pair: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
        let payload: Option<Vec<u8>> = digits.map(byte).collect();
        let payload = payload.expect("hexadecimal digits");
        assert_eq!(
            node.raw(&[b"RESTORE", key.as_bytes(), b"0", &payload]),
            b"+OK\r\n"
        );
    }
    node.script(
        "BF.DEBUG bf => [\"size:9\" \"bytes:8 bits:64 hashes:5 hashwidth:64 capacity:4 size:4 ratio:0.05\" \"bytes:8 bits:64 hashes:6 hashwidth:64 capacity:8 size:5 ratio:0.025\"]
        BF.MEXISTS bf 1 2 3 4 5 6 7 8 9 10 => [1 1 1 1 1 1 1 1 1 0]
        CF.DEBUG cf => \"bktsize:2 buckets:2 items:9 deletes:0 filters:2 max_iterations:20 expansion:2\"
        CF.MEXISTS cf 1 2 3 4 5 6 7 8 9 10 17 18 19 => [1 1 1 1 1 1 1 1 1 0 0 1 0]
        CMS.QUERY cms a b c => [5 7 0]
        TOPK.LIST topk WITHCOUNT => [\"a\" 3 \"b\" 2]
        TOPK.COUNT topk a b => [3 2]
        TDIGEST.QUANTILE td 0 0.1 0.5 0.9 1 => [\"0\" \"94.5\" \"1046.5\" \"2926.5\" \"3481\"]
        TDIGEST.RANK td 0 100 1000 3481 => [0 6 29 59]
        TDIGEST.CDF td 100 1000 => [\"0.1023109243697479\" \"0.4804621848739496\"]
        TDIGEST.TRIMMED_MEAN td 0.1 0.5 => \"1003.5277777777778\"
        TDIGEST.BYRANK td 0 5 30 59 60 => [\"0\" \"54.833333333333336\" \"1046.5\" \"3481\" \"inf\"]",
    );
}

/// Loads the header of the filter `k` as `copy`, with `u64::MAX` at each of the offsets.
fn copy_with_largest_counts(node: &mut Node, family: &str, offsets: [usize; 2]) {
    let raw = node.raw(&[format!("{family}.SCANDUMP").as_bytes(), b"k", b"0"]);
    let Ok(Some((Reply::Array(pair), _))) = reply::parse(&raw) else {
        panic!("{}", raw.escape_ascii())
    };
    let mut head = pair[1].as_bytes().unwrap().to_vec();
    for at in offsets {
        head[at..at + 8].fill(0xff);
    }
    let load = format!("{family}.LOADCHUNK");
    assert_eq!(
        node.raw(&[load.as_bytes(), b"copy", b"1", &head]),
        b"+OK\r\n"
    );
}

#[test]
fn bloom_filters_work_with_the_largest_counts() {
    let mut node = redis();
    node.run("BF.ADD k a");
    copy_with_largest_counts(&mut node, "BF", [0, 36]);
    node.script("BF.ADD copy a => 1");
}

#[test]
fn cuckoo_filters_work_with_the_largest_counts() {
    let mut node = redis();
    node.run("CF.ADD k a");
    copy_with_largest_counts(&mut node, "CF", [0, 16]);
    node.script("CF.ADD copy a => 1\nCF.DEL copy a => 1");
}
