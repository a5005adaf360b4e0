//! Compatibility tests against the replies and `DUMP` payloads of RedisTimeSeries 1.12.2 (Redis
//! Stack 7.4.1).

use holdfast_engine::{Call, Engine, Mode};
use holdfast_fixtures::Node;
use holdfast_modules as _;
use holdfast_rdb::DumpCodec;
use holdfast_resp::Proto;
use holdfast_resp::reply::{self, Reply};

/// Returns a codec that accepts payloads with Redis' RDB versions.
fn codec() -> DumpCodec {
    DumpCodec {
        compress: false,
        ..DumpCodec::default().lenient()
    }
}

fn node() -> Node {
    let mut node = Node::new(false, 1);
    node.engine.set_codec(Box::new(codec()));
    node
}

fn bytes(hex: &str) -> Vec<u8> {
    let digit = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
    (0..hex.len()).step_by(2).map(digit).collect()
}

fn dump(node: &mut Node, key: &[u8]) -> Vec<u8> {
    let raw = node.raw(&[b"DUMP", key]);
    match reply::parse(&raw) {
        Ok(Some((Reply::Bulk(payload), _))) => payload.to_vec(),
        other => panic!("{other:?}"),
    }
}

/// A series with two compressed chunks (one with an out-of-order sample), labels, a duplicate
/// policy and a retention period.
const PACKED: &str = "07814d20c1f9360f100805065041434b45440280000186a0024080020202800008aa50040000000000001040022a02050200020304000000\
    000000f83f02020505706c616365050663656c6c61720504756e69740501430200020202408002160243dd02814003333333333334028000\
    055fa3028000089e28020a0281403480000000000002020200054080ad855e8d66761fae69fc4bcfa03feb001079c87b7c75d60120f290f7\
    f8eaac0340e4215ff0390bcf88d85e19f97b4ffa8fef210060f0fc007e84f0feff03a80fe0c7f71000d03a006902f834ddfdff8b03a03440\
    6d952800b7eb0398f905f757753333333333735958f451b9cc44f028277e3ace3a00441eb201bf020000000002408002140243cd0281c00a\
    000000000000028000089e3302800008aa5002419002814010000000000000020b0233054080479fc1dfcccccccccc8c01a8666666666666\
    2d80b3709a99999999995b0056743333333333e3c4623feb001079c8067ca94633bb0fd722be9a99999999d910a03d80fa005618f4671d00\
    220f798f6fbfb30e0091877cc4a77c600a60e3c09f7500883ce437fe5b4c671d00220ff98ddf22f9df41f9bf19d02b18000000000000000c\
    000be0733ccdc0ccac";
/// A series with two uncompressed chunks.
const PLAIN: &str = "07814d20c1f9360f10080505504c41494e020002404002010205040000000000001e40020602000200020004000000000000000002000200\
    020202000204024040054040000000000000000000000000000000000100000000000000000000000000f83f020000000000000000000000\
    0000084003000000000000000000000000001240020402020240400540400400000000000000000000000000184005000000000000000000\
    000000001e400000000000000000000000000000000000000000000000000000000000000000000c0058ade19146a26338";

/// Length of a payload's trailer: the RDB version and the checksum.
const END: usize = 10;

#[test]
fn payloads_round_trip() {
    let mut node = node();
    for (key, payload) in [(&b"PACKED"[..], bytes(PACKED)), (b"PLAIN", bytes(PLAIN))] {
        assert_eq!(node.raw(&[b"RESTORE", key, b"0", &payload]), b"+OK\r\n");
        let own = dump(&mut node, key);
        let content = |payload: &[u8]| payload[..payload.len() - END].to_vec();
        assert_eq!(content(&own), content(&payload));
    }
    node.script(
        "RENAME PACKED a => OK
        RENAME PLAIN u => OK
        TS.GET a => [567888 4]
        TS.RANGE a 565862 565888 => [[565862 -3.25] [565872 1E300] [565881 5] [565883 0] [565888 1E300]]
        TS.RANGE u - + => [[0 0] [1 1.5] [2 3] [3 4.5] [4 6] [5 7.5]]
        TS.QUERYINDEX place=cellar unit=C => [\"a\"]
        TS.ADD a 567900 5 => 567900
        TS.RANGE a 567888 + => [[567888 4] [567900 5]]",
    );
}

#[test]
fn corrupted_payloads_are_rejected_or_usable() {
    let payload = bytes(PACKED);
    let mut refused = 0;
    for at in 0..payload.len() - END {
        for bit in [1, 16, 128] {
            let mut lie = payload.clone();
            lie[at] ^= bit;
            // Any corrupted payload that loads must be safe to use.
            let mut node = node();
            match codec().decode(&lie) {
                Ok(value) => {
                    assert!(node.engine.load_key(0, b"a", None, value));
                    for command in [
                        "TS.RANGE a - + AGGREGATION twa 1000 EMPTY COUNT 10",
                        "TS.ADD a * 1 ON_DUPLICATE LAST",
                        "TS.ADD a 565000 1 ON_DUPLICATE LAST",
                        "TS.INFO a DEBUG",
                        "TS.DEL a 564700 564800",
                    ] {
                        node.run(command);
                    }
                }
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > 100, "{refused}");
}

#[test]
fn samples() {
    node().script(
        "TS.ADD a 5 1.5 => 5
        TS.ADD a 5 2 => (error) ERR TSDB: Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK mode
        TS.ADD a 5 2 ON_DUPLICATE sum => 5
        TS.ADD a 3 -1 => 3
        TS.RANGE a - + => [[3 -1] [5 3.5]]
        TS.REVRANGE a - + => [[5 3.5] [3 -1]]
        TS.GET a => [5 3.5]
        TS.ADD a x 1 => (error) ERR TSDB: invalid timestamp
        TS.ADD a -1 1 => (error) ERR TSDB: invalid timestamp, must be a nonnegative integer
        TS.ADD a 9223372036854775808 1 => (error) ERR TSDB: invalid timestamp
        TS.ADD a 6 inf => (error) ERR TSDB: invalid value
        TS.ADD a 6 1e400 => (error) ERR TSDB: invalid value
        TS.ADD a 6 1x => (error) ERR TSDB: invalid value
        TS.INCRBY a 1 TIMESTAMP 4 => (error) TSDB: timestamp must be equal to or higher than the maximum existing timestamp
        TS.INCRBY a 1.5 TIMESTAMP 5 => 5
        TS.DECRBY a 2 TIMESTAMP 9 => 9
        TS.INCRBY a inf => (error) ERR TSDB: invalid increase/decrease value
        TS.MADD a 10 1 none 1 1 a 10 2 a 11 x a 12 2 => [10 (error) ERR TSDB: the key is not a TSDB key (error) ERR TSDB: Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK mode (error) ERR TSDB: invalid value 12]
        TS.RANGE a 5 + => [[5 5] [9 3] [10 1] [12 2]]
        TS.DEL a 6 11 => 2
        TS.DEL a 11 6 => 0
        TS.RANGE a - + COUNT 2 => [[3 -1] [5 5]]
        TS.GET none => (error) ERR TSDB: the key does not exist
        SET s v => OK
        TS.GET s => (error) ERR WRONGTYPE Operation against a key holding the wrong kind of value
        TS.ADD s 1 1 => (error) ERR TSDB: the key is not a TSDB key
        TYPE a => TSDB-TYPE",
    );
}

#[test]
fn aggregations() {
    let mut node = node();
    for (time, value) in [(15, 1), (17, 4), (51, 3), (73, 5), (75, 3)] {
        node.run(&format!("TS.ADD a {time} {value}"));
    }
    node.script(
        "TS.RANGE a - + AGGREGATION max 10 => [[10 4] [50 3] [70 5]]
        TS.RANGE a - + AGGREGATION max 10 BUCKETTIMESTAMP ~ => [[15 4] [55 3] [75 5]]
        TS.RANGE a 0 100 AGGREGATION last 10 EMPTY => [[10 4] [20 4] [30 4] [40 4] [50 3] [60 3] [70 3]]
        TS.REVRANGE a 0 100 AGGREGATION last 10 EMPTY => [[70 5] [60 5] [50 3] [40 3] [30 3] [20 3] [10 1]]
        TS.RANGE a 0 100 AGGREGATION sum 10 EMPTY COUNT 3 => [[10 5] [20 0] [30 0]]
        TS.RANGE a 0 100 ALIGN 5 AGGREGATION count 60 => [[5 3] [65 2]]
        TS.RANGE a 15 60 ALIGN - AGGREGATION count 30 => [[15 2] [45 1]]
        TS.RANGE a - + AGGREGATION twa 100 => [[0 3.6666666666666665]]
        TS.RANGE a 16 55 AGGREGATION twa 20 EMPTY => [[0 3.7794117647058822] [20 3.617647058823529] [40 3.1671122994652405]]
        TS.RANGE a - + AGGREGATION avg 0 => (error) ERR TSDB: bucketDuration must be greater than zero
        TS.RANGE a - + AGGREGATION most 10 => (error) ERR TSDB: Unknown aggregation type
        TS.RANGE a - + ALIGN start AGGREGATION avg 10 => (error) ERR TSDB: start alignment can only be used with explicit start timestamp
        TS.ADD a 9223372036854775807 1 => 9223372036854775807
        TS.RANGE a - + AGGREGATION avg 1 EMPTY => (error) ERR TSDB: EMPTY would return more than 10000000 empty buckets
        TS.ADD gaps 0 1 => 0
        TS.ADD gaps 6000000 1 => 6000000
        TS.ADD gaps 12000000 1 => 12000000
        TS.RANGE gaps - + AGGREGATION avg 1 EMPTY => (error) ERR TSDB: EMPTY would return more than 10000000 empty buckets
        TS.RANGE a - + AGGREGATION avg 9223372036854775807 => [[0 3.2] [9223372036854775807 1]]
        TS.RANGE a - + FILTER_BY_TS 17 15 99 FILTER_BY_VALUE 2 9 => [[17 4]]",
    );
}

/// Interpolation for empty buckets ignores filtered-out samples. RedisTimeSeries 1.12 interpolates
/// through them, and returns 72 and 44 for the middle buckets.
#[test]
fn filters_apply_to_empty_bucket_interpolation() {
    node().script(
        "TS.CREATE line => OK
        TS.MADD line 0 0 line 5 100 line 30 30 => [0 5 30]
        TS.RANGE line - + FILTER_BY_VALUE 0 50 AGGREGATION twa 10 EMPTY => [[0 5] [10 15] [20 25] [30 30]]",
    );
}

#[test]
fn commands_that_were_renamed() {
    let mut node = node();
    node.run("TS.ADD a 1 10");
    let command = Engine::command(b"ts.decrby").expect("a command");
    node.engine.execute(
        command,
        &mut Call {
            argv: &[b"minus", b"a", b"3", b"TIMESTAMP", b"2"],
            db: 0,
            slot: None,
            proto: Proto::Resp2,
            now_ms: node.now_ms,
            mode: Mode::Primary,
            may_block: false,
            rng: &mut node.rng,
            reply: (&mut Vec::new()).into(),
            blobs: None,
            fx: &mut node.fx,
        },
    );
    node.script("TS.GET a => [2 7]");
}

/// Checks that chunks end at the same samples after a series is loaded. Otherwise a node that
/// loaded the series would drop old samples at different times than the other nodes.
#[test]
fn chunks_end_at_the_same_samples_after_a_load() {
    let (mut node, mut copy) = (node(), node());
    node.script(
        "TS.CREATE a CHUNK_SIZE 48 => OK
        TS.ALTER a CHUNK_SIZE 4096 => OK",
    );
    let payload = dump(&mut node, b"a");
    assert_eq!(copy.raw(&[b"RESTORE", b"a", b"0", &payload]), b"+OK\r\n");
    for time in 0..100 {
        let add = format!("TS.ADD a {time} {}", time * time);
        assert_eq!(node.run(&add), copy.run(&add));
    }
    let info = "TS.INFO a DEBUG";
    assert_eq!(node.run(info), copy.run(info));
}

#[test]
fn labels() {
    let mut node = node();
    node.script(
        "TS.CREATE a LABELS name x class top => OK
        TS.CREATE b LABELS name y class top => OK
        TS.ADD c 5 1 LABELS name x => 5
        TS.QUERYINDEX name=x => [\"a\" \"c\"]
        TS.QUERYINDEX name=(x,y) class=top => [\"a\" \"b\"]
        TS.QUERYINDEX name=x class= => [\"c\"]
        TS.QUERYINDEX name=x class!= => [\"a\"]
        TS.QUERYINDEX name=(x,y) name!=x => [\"b\"]
        TS.QUERYINDEX name!=x => (error) ERR TSDB: please provide at least one matcher
        TS.QUERYINDEX name=(x, => (error) ERR TSDB: failed parsing labels
        RENAME a d => OK
        COPY d e => 1
        TS.ALTER b LABELS name x => OK
        TS.QUERYINDEX name=x => [\"b\" \"c\" \"d\" \"e\"]
        SET b v => OK
        DEL d => 1
        MOVE e 1 => 1
        TS.QUERYINDEX name=x => [\"c\"]
        SWAPDB 0 1 => OK
        TS.QUERYINDEX name=x => [\"e\"]
        SWAPDB 0 1 => OK
        TS.MGET SELECTED_LABELS name class FILTER name=x => [[\"c\" [[\"name\" \"x\"] [\"class\" nil]] [5 1]]]
        PEXPIREAT c 1000001 => 1",
    );
    node.now_ms += 5;
    node.script(
        "TS.QUERYINDEX name=x => []
        EXISTS c => 0",
    );
}

#[test]
fn groups() {
    node().script(
        "TS.ADD a 1 1 LABELS host x => 1
        TS.ADD b 1 3 LABELS host x => 1
        TS.ADD b 2 5 => 2
        TS.ADD c 2 9 LABELS host y => 2
        TS.MRANGE - + FILTER host=(x,y) GROUPBY host REDUCE max => [[\"host=x\" [] [[1 3] [2 5]]] [\"host=y\" [] [[2 9]]]]
        TS.MREVRANGE - + WITHLABELS COUNT 1 FILTER host=x GROUPBY host REDUCE sum => [[\"host=x\" [[\"host\" \"x\"] [\"__reducer__\" \"sum\"] [\"__source__\" \"a,b\"]] [[2 5]]]]
        TS.MRANGE 2 + EXCLUDEEMPTY FILTER host=x => [[\"b\" [] [[2 5]]]]
        TS.MRANGE - + EXCLUDEEMPTY FILTER host=x GROUPBY host REDUCE max => (error) ERR TSDB: EXCLUDEEMPTY is not allowed with GROUPBY
        TS.MRANGE - + FILTER host=x GROUPBY host REDUCE last => (error) ERR TSDB: Invalid reducer type",
    );
}

/// `GROUPBY` must give correct results for series with more samples than fit in one read batch.
#[test]
fn long_groups() {
    let mut node = node();
    node.script(
        "TS.CREATE a LABELS side x => OK
        TS.CREATE b LABELS side x => OK",
    );
    for time in 0..200 {
        for (key, step) in [("a", 2), ("b", 3)] {
            if time % step == 0 {
                node.run(&format!("TS.ADD {key} {time} {step}"));
            }
        }
    }
    node.script(
        "TS.MRANGE 90 + COUNT 3 FILTER side=x GROUPBY side REDUCE sum => [[\"side=x\" [] [[90 5] [92 2] [93 3]]]]
        TS.MREVRANGE - + COUNT 3 FILTER side=x GROUPBY side REDUCE count => [[\"side=x\" [] [[198 2] [196 1] [195 1]]]]
        TS.MRANGE - + AGGREGATION count 100 FILTER side=x GROUPBY side REDUCE sum => [[\"side=x\" [] [[0 84] [100 83]]]]
        TS.DEL b 10 190 => 60
        TS.MRANGE 0 + AGGREGATION last 50 EMPTY FILTER side=x GROUPBY side REDUCE min => [[\"side=x\" [] [[0 2] [50 2] [100 2] [150 2]]]]
        TS.DEL a 10 190 => 91
        TS.MRANGE 0 + AGGREGATION last 50 EMPTY FILTER side=x GROUPBY side REDUCE max => [[\"side=x\" [] [[0 3] [50 3] [100 3] [150 3]]]]
        TS.MRANGE 0 + AGGREGATION avg 1 EMPTY COUNT 1 FILTER side=x GROUPBY side REDUCE max => [[\"side=x\" [] [[0 3]]]]
        TS.ADD a 90000000 1 => 90000000
        TS.MRANGE 0 + AGGREGATION avg 1 EMPTY FILTER side=x GROUPBY side REDUCE max => (error) ERR TSDB: EMPTY would return more than 10000000 empty buckets",
    );
}

#[test]
fn rules() {
    let mut node = node();
    node.script(
        "TS.CREATE a => OK
        TS.CREATE b => OK
        TS.CREATERULE a b AGGREGATION sum 10 => OK
        TS.CREATERULE b a AGGREGATION sum 10 => (error) ERR TSDB: the source key already has a source rule
        TS.MADD a 1 1 a 3 3 a 11 7 a 13 1 => [1 3 11 13]
        TS.RANGE b - + => [[0 4]]
        TS.RANGE b - + LATEST => [[0 4] [10 8]]
        TS.GET b LATEST => [10 8]
        TS.ADD a 4 10 => 4
        TS.RANGE b - + => [[0 14]]
        RENAME b c => OK
        RENAME a d => OK
        TS.ADD d 25 1 => 25
        TS.RANGE c - + => [[0 14] [10 8]]
        TS.DEL d 25 25 => 1
        TS.RANGE c - + => [[0 14]]
        TS.DEL d 0 3 => 2
        TS.RANGE c - + LATEST => [[0 10] [10 8]]
        DEL c => 1
        TS.ADD d 31 1 => 31
        TS.CREATE c => OK
        TS.ADD d 41 1 => 41
        TS.GET c => []
        TS.DELETERULE d c => (error) ERR TSDB: compaction rule does not exist
        TS.CREATERULE d c AGGREGATION sum 10 => OK
        TS.DELETERULE d c => OK",
    );
}

#[test]
fn renaming_over_a_linked_series_drops_its_rules() {
    node().script(
        "TS.CREATE a => OK
        TS.CREATE b => OK
        TS.CREATE c => OK
        TS.CREATERULE a c AGGREGATION max 10 => OK
        TS.CREATERULE a b AGGREGATION avg 10 => OK
        RENAME c b => OK
        TS.MADD a 1 1 a 5 3 a 11 1 => [1 5 11]
        TS.RANGE b - + => [[0 3]]
        TS.CREATE d => OK
        TS.CREATE e => OK
        TS.CREATERULE d e AGGREGATION max 10 => OK
        DEL e => 1
        TS.CREATE e => OK
        TS.CREATE f => OK
        TS.CREATERULE f e AGGREGATION max 10 => OK
        RENAME d f => OK
        TS.MADD f 1 1 f 11 1 => [1 11]
        TS.GET e => []",
    );
}

/// In a cluster, a compaction rule whose keys are in different slots has no effect. Such rules can
/// arrive with data from a standalone server.
#[test]
fn cross_slot_rules_are_inactive() {
    Node::new(true, 1).script(
        "TS.CREATE {a} => OK
        TS.CREATE {a}:max => OK
        TS.CREATE b => OK
        TS.CREATERULE {a} {a}:max AGGREGATION max 10 => OK
        TS.CREATERULE {a} b AGGREGATION max 10 => OK
        TS.MADD {a} 1 1 {a} 11 1 => [1 11]
        TS.GET b => []
        TS.GET {a}:max => [0 1]",
    );
}

/// A replica must not mistake a label for an option of the same name.
#[test]
fn replicas_distinguish_labels_from_options() {
    let (mut node, mut copy) = (node(), node());
    node.engine.config_mut().series.compactions = "max:1M:1h".into();
    node.script(
        "TS.ADD a 1 1 DUPLICATE_POLICY last LABELS duplicate_policy x => 1
        TS.ADD b 1 1 LABELS x y DUPLICATE_POLICY last => 1
        TS.CREATE c DUPLICATE_POLICY none => (error) ERR TSDB: Unknown DUPLICATE_POLICY",
    );
    copy.mode = Mode::Apply;
    for effect in node.effects() {
        if effect.starts_with("TS.") {
            let reply = copy.run(&effect);
            assert!(!reply.starts_with("(error)"), "{effect}: {reply}");
        }
    }
    for key in ["a", "b", "a_MAX_60000", "b_MAX_60000"] {
        let info = format!("TS.INFO {key}");
        assert_eq!(copy.run(&info), node.run(&info));
    }
}

/// Replicas receive explicit results that do not depend on their own configuration.
#[test]
fn effects() {
    let mut node = node();
    node.engine.config_mut().series.compactions = "max:1s:1M".into();
    node.script(
        "TS.ADD a * 1 LABELS x y => 1000000
        TS.ADD a * 2 ON_DUPLICATE sum => 1000000
        TS.ADD a 1000500 7 => 1000500
        TS.INCRBY a 1 TIMESTAMP 1001000 => 1001000
        TS.MADD a 1001001 1 a 1001002 2 => [1001001 1001002]
        TS.ADD a 1000100 1 => 1000100",
    );
    let effects = [
        "MULTI",
        "SELECT 0",
        "TS.CREATE a RETENTION 0 ENCODING compressed CHUNK_SIZE 4096 IGNORE 0 0 LABELS x y",
        "TS.CREATE a_MAX_1000 RETENTION 60000 ENCODING compressed CHUNK_SIZE 4096 IGNORE 0 0 LABELS x y aggregation MAX time_bucket 1000",
        "TS.CREATERULE a a_MAX_1000 AGGREGATION max 1000 0",
        "TS.ADD a 1000000 1",
        "EXEC",
        "TS.ADD a 1000000 3 ON_DUPLICATE LAST",
        "TS.ADD a 1000500 7",
        "MULTI",
        "TS.ADD a 1001000 8",
        "TS.ADD a_MAX_1000 1000000 7 ON_DUPLICATE LAST",
        "EXEC",
        "TS.MADD a 1001001 1 a 1001002 2",
        "MULTI",
        "TS.ADD a 1000100 1 ON_DUPLICATE LAST",
        "TS.ADD a_MAX_1000 1000000 7 ON_DUPLICATE LAST",
        "EXEC",
    ];
    assert_eq!(node.effects(), effects);
}

/// A replica accepts whatever its primary accepted, regardless of the settings of either.
#[test]
fn replicated_samples_are_never_rejected() {
    let mut node = node();
    node.script("TS.ADD a 100000 1 RETENTION 10 => 100000");
    node.mode = Mode::Apply;
    node.script(
        "TS.ADD a 100000 2 => 100000
        TS.ADD a 5 1 => 5
        TS.ADD a 100001 1x => 100001
        TS.ADD a 100002 nan => 100002
        TS.INCRBY a 1 TIMESTAMP 7 => 7",
    );
}

#[test]
fn only_countnan_and_countall_consider_nan() {
    node().script(
        "TS.ADD a 0 2 => 0
        TS.MADD a 1 NaN a 2 4 a 11 -nan a 20 4 => [1 2 11 20]
        TS.RANGE a 1 2 => [[1 NaN] [2 4]]
        TS.RANGE a - + AGGREGATION avg 10 => [[0 3] [20 4]]
        TS.RANGE a - + AGGREGATION count 10 EMPTY => [[0 2] [10 0] [20 1]]
        TS.RANGE a 2 9 AGGREGATION twa 10 => [[0 4]]
        TS.RANGE a - + AGGREGATION countnan 10 => [[0 1] [10 1]]
        TS.REVRANGE a - + AGGREGATION countall 10 => [[20 1] [10 1] [0 3]]
        TS.ADD a 1 5 ON_DUPLICATE SUM => (error) ERR TSDB: Error at upsert, the MIN, MAX and SUM policies cannot combine NaN with a number",
    );
}

#[test]
fn rules_skip_buckets_without_samples_that_count() {
    node().script(
        "TS.CREATE a => OK
        TS.CREATE sum => OK
        TS.CREATE nans => OK
        TS.CREATERULE a sum AGGREGATION sum 10 => OK
        TS.CREATERULE a nans AGGREGATION countnan 10 => OK
        TS.MADD a 0 2 a 1 nan a 11 nan => [0 1 11]
        TS.RANGE sum - + LATEST => [[0 2]]
        TS.RANGE nans - + LATEST => [[0 1] [10 1]]
        TS.DEL a 11 11 => 1
        TS.MADD a 2 3 a 11 nan a 20 1 => [2 11 20]
        TS.RANGE sum - + LATEST => [[0 5] [20 1]]
        TS.ADD a 11 7 ON_DUPLICATE LAST => 11
        TS.RANGE sum - + => [[0 5] [10 7]]
        TS.RANGE nans - + LATEST => [[0 1]]",
    );
}
