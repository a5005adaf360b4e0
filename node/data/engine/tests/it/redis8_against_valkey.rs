//! Redis 8's commands must reply as Redis 8.8 does, and have effects that Valkey 9.1 can apply.

use holdfast_engine::{Mode, Rng};
use holdfast_fixtures::Node;
use holdfast_resp::reply::{self, Reply};
use holdfast_testkit::valkey::Valkey;

/// Command templates. Each word lists alternatives separated by `|`, in which `,` stands for a
/// space. `K` is a key, `I` an integer and `F` a float.
const TEMPLATES: &[&str] = &[
    "SET K v|I|F ||IFNE,v|IFEQ,v|IFDEQ,F7042BE43FB80714|IFDNE,f7042be43fb80714 ||GET|KEEPTTL",
    "DELEX K |IFEQ,v|IFNE,v|IFDEQ,f7042be43fb80714|IFDNE,0|IFEQ|NO,v",
    "DIGEST|PEXPIRETIME K",
    "INCREX K |BYINT,I |LBOUND,I |UBOUND,I |SATURATE |PERSIST|PXAT,1|EXAT,9000000000 ||ENX",
    "INCREX f BYFLOAT F ||LBOUND,F ||UBOUND,F |SATURATE",
    "SETRANGE K 1|2000|8190|17000 I",
    "BITOP DIFF|DIFF1|ANDOR|ONE K K |K|K |K |K",
    "ZADD y|z 1|2|3 I",
    "ZUNIONSTORE|ZINTERSTORE x|y 2 y|no z |WEIGHTS,2,-3 AGGREGATE COUNT ||AGGREGATE,MAX",
    "ZUNION|ZINTER 3 x y z AGGREGATE COUNT WITHSCORES",
    "HSETEX h ||FNX|FXX FIELDS 1|1|1|0|9 p|q|EX v |KEEPTTL|PXAT,9000000000001|PXAT,1|EX,-1|FXX",
    "HGETEX h ||PERSIST FIELDS 1|1|9 p|q|EX |EXAT,9000000000|EX|no",
    "HPEXPIREAT h 1|9000000000002|90000000000000 ||NX FIELDS 1|1|0 p|q |XX|GT|NX",
    "HEXPIRETIME|HPERSIST|HGETDEL h FIELDS|FIELDS|no 1|1|0|2 p|q",
    "SCAN 0 TYPE nosuch COUNT 1000",
];

fn random_command(rng: &mut Rng) -> String {
    let pick = |rng: &mut Rng, choices: &'static str| {
        let choices: Vec<_> = choices.split('|').collect();
        choices[rng.index(choices.len())]
    };
    let mut words = Vec::new();
    for choices in TEMPLATES[rng.index(TEMPLATES.len())].split(' ') {
        for word in pick(rng, choices).split_terminator(',') {
            words.push(match word {
                "K" => pick(rng, "a|b|c|d|e"),
                "I" => pick(rng, "0|1|-7|100|9223372036854775807|-9223372036854775808"),
                // Redis's precision depends on the platform's `long double`.
                "F" if cfg!(target_arch = "x86_64") => {
                    pick(rng, "0|0.1|-0.3|1234.5678|1e-9|-7e18|7e18|inf")
                }
                "F" => pick(rng, "0|0.5|-2.25"),
                word => word,
            });
        }
    }
    words.join(" ")
}

#[test]
fn replies_match_redis_and_valkey_applies_the_effects() {
    let (Some(mut redis), Some(mut valkey)) = (Valkey::start_redis8(&[]), Valkey::start(&[]))
    else {
        return;
    };
    let (mut node, mut rng) = (Node::new(false, 1), Rng::new(1));
    node.engine.config_mut().names_redis = true;
    for _ in 0..3000 {
        let line = random_command(&mut rng);
        assert_eq!(node.run(&line), redis.run(&line), "{line}");
        if line.starts_with("BITOP") {
            let check = format!("DIGEST {}", line.split(' ').nth(2).expect("a key"));
            assert_eq!(node.run(&check), redis.run(&check), "{line}");
        }
        let effects = node.fx.take_bytes();
        let mut rest = &effects[..];
        while let Ok(Some((Reply::Array(words), used))) = reply::parse(rest) {
            let argv: Vec<_> = words.iter().filter_map(Reply::as_bytes).collect();
            assert!(!matches!(valkey.call(&argv), Reply::Error(_)), "{line}");
            rest = &rest[used..];
        }
        if !effects.is_empty() {
            let digest = node.engine.digest().map(|b| format!("{b:02x}")).concat();
            assert_eq!(digest, valkey.run("DEBUG DIGEST"), "{line}");
        }
    }
}

#[test]
fn valkeys_behavior_is_the_default() {
    Node::new(false, 1).script(
        r#"
        INCREX n XX => [nil 0]
        INCREX n NX BYINT 5 => [5 5]
        INCREX n NX => [5 0]
        INCREX n XX BYFLOAT 0.5 => ["5.5" "0.5"]
        INCREX n NX XX => (error) ERR syntax error
        HSETEX h FIELDS 1 f v EX 100 => 1
        HEXPIRE h 50 FIELDS 1 f GT => [0]
        HTTL h FIELDS 1 f => [100]
        HTTL h FIELDS 2 f => (error) ERR syntax error
        DELEX h IFEQ v => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        DELEX h => 1
        "#,
    );
}

#[test]
fn effects_of_both_servers_apply_with_either_setting() {
    for names_redis in [false, true] {
        let mut node = Node::new(false, 1);
        node.engine.config_mut().names_redis = names_redis;
        node.mode = Mode::Apply;
        node.script(
            "
            HSETEX h FIELDS 1 f v PXAT 5 FNX => 1
            HPEXPIREAT h 6 FIELDS 1 f GT => [1]
            HPEXPIREAT h 281474976710656 XX GT FIELDS 1 f => [1]
            SET k v IFNE a IFNE b NX => OK
            ",
        );
    }
}
