//! The commands and options of Redis 8.10 and Valkey 9.2. No package has those servers, so the
//! replies follow their documentation.

use holdfast_engine::{EventClass, Rng};
use holdfast_fixtures::Node;
use holdfast_resp::reply::{self, Reply};
use holdfast_testkit::valkey::Valkey;

#[test]
fn sets_are_counted_and_missing_keys_are_distinguished() {
    Node::new(false, 1).script(
        r#"
        SADD a 1 2 3 => 3
        SADD b 3 4 x => 3
        SUNIONCARD 3 a no b => 5
        SUNIONCARD 2 a b APPROX LIMIT 4 => 4
        SUNIONCARD 2 a b LIMIT 0 APPROX => 5
        SDIFFCARD 3 a no b => 2
        SDIFFCARD 2 a b LIMIT 1 => 1
        SDIFFCARD 2 no a => 0
        SDIFFCARD 1 a APPROX => (error) ERR syntax error
        SISMEMBER no 1 XX => -1
        SISMEMBER no 1 => 0
        SISMEMBER a 1 xx => 1
        SISMEMBER a 4 XX => 0
        SISMEMBER a 1 2 => (error) ERR syntax error
        ZADD z 1 m => 1
        ZRANGE no 0 -1 XX => nil
        ZREVRANGEBYLEX no + - XX LIMIT 0 1 => nil
        ZRANGEBYSCORE z 5 6 XX => []
        ZREVRANGE z 0 -1 XX WITHSCORES => ["m" "1"]
        ZRANGESTORE d z 0 -1 XX => (error) ERR syntax error
        "#,
    );
}

#[test]
fn a_move_reports_the_value_that_it_replaces() {
    for (existing, expected) in [
        ("PING", &[][..]),
        ("SET k old", &[(1, "overwritten")]),
        ("RPUSH k old", &[(1, "overwritten"), (1, "type_changed")]),
    ] {
        let mut node = Node::new(false, 1);
        node.db = 1;
        node.run(existing);
        node.db = 0;
        node.run("SET k new");
        node.fx.set_wanted_events(EventClass::parse("Koc").unwrap());
        assert_eq!(node.run("MOVE k 1 REPLACE"), "1");
        let events = node.fx.take_events();
        let events = Vec::from_iter(events.iter().map(|(db, name, _)| (db, name)));
        assert_eq!(events, expected, "{existing}");
    }
}

#[test]
fn several_elements_are_moved() {
    Node::new(false, 1).script(
        r#"
        RPUSH s a b c d e f g h i j => 10
        LMOVEM s d LEFT LEFT COUNT 2 OBO => ["b" "a"]
        LMOVEM s d LEFT LEFT EXACTLY 2 BULK => ["c" "d"]
        LMOVEM s d RIGHT RIGHT COUNT 2 OBO => ["j" "i"]
        BLMOVEM s d RIGHT RIGHT 0 COUNT 2 BULK => ["g" "h"]
        LRANGE d 0 -1 => ["c" "d" "b" "a" "j" "i" "g" "h"]
        LMOVEM s d LEFT LEFT EXACTLY 3 BULK => nil
        LMOVEM s s LEFT LEFT COUNT 9 OBO => ["f" "e"]
        SET t 1 => OK
        LMOVEM s t LEFT LEFT => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        LMOVEM s d LEFT LEFT COUNT 0 OBO => (error) ERR count should be greater than 0
        LMOVEM s d LEFT LEFT COUNT 1 => (error) ERR syntax error
        LMOVEM s d LEFT LEFT COUNT 1 ANY => (error) ERR syntax error
        LMOVEM s d LEFT LEFT => ["f"]
        LMOVEM s d LEFT LEFT COUNT 9 BULK => ["e"]
        EXISTS s => 0
        LMOVEM s d LEFT LEFT => nil
        "#,
    );
}

#[test]
fn a_list_that_is_rotated_whole_keeps_its_expiry_on_a_replica() {
    for ends in ["LEFT LEFT", "LEFT RIGHT", "RIGHT LEFT", "RIGHT RIGHT"] {
        let (mut primary, mut replica) = (Node::new(false, 1), Node::new(false, 1));
        primary.script("RPUSH l a b c => 3\nEXPIRE l 100 => 1");
        primary.run(&format!("LMOVEM l l {ends} EXACTLY 3 OBO"));
        let effects = primary.fx.take_bytes();
        let applied = replica.engine.apply(&effects, &mut replica.apply, 1);
        assert_eq!(applied, Ok(()));
        assert_eq!(replica.run("TTL l"), "100", "{ends}");
        assert_eq!(replica.engine.digest(), primary.engine.digest(), "{ends}");
    }
}

#[test]
fn limits_cover_all_streams_of_a_read() {
    let mut node = Node::new(false, 1);
    for key in ["a", "b"] {
        for id in 1..=3 {
            node.run(&format!("XADD {key} {id}-0 f {}", "v".repeat(200)));
        }
        node.run(&format!("XGROUP CREATE {key} g 0"));
    }
    for (line, entries) in [
        ("XREAD MAXCOUNT 4 STREAMS a b 0 0", 4),
        ("XREAD COUNT 1 MAXCOUNT 4 STREAMS a b 0 0", 2),
        ("XREAD MAXSIZE 1 STREAMS a b 0 0", 1),
        ("XREAD MAXSIZE 900 STREAMS a b 0 0", 4),
        ("XREADGROUP GROUP g c MAXSIZE 1 STREAMS a b > >", 1),
        ("XREADGROUP GROUP g c MAXCOUNT 3 STREAMS a b > >", 3),
        ("XREADGROUP GROUP g c STREAMS a b 0 0", 4),
        ("XREADGROUP GROUP g c MAXSIZE 300 STREAMS a b 0 0", 2),
        ("XREADGROUP GROUP g c MAXCOUNT 3 STREAMS b a 0 0", 3),
        ("XREADGROUP GROUP g d CLAIM 0 MAXSIZE 1 STREAMS a b > >", 1),
        (
            "XREADGROUP GROUP g d CLAIM 0 MAXSIZE 300 STREAMS a b > >",
            2,
        ),
        ("XREADGROUP GROUP g d CLAIM 0 STREAMS a b > >", 6),
    ] {
        assert_eq!(node.run(line).matches("\"f\"").count(), entries, "{line}");
    }
    node.script(
        "XREAD MAXSIZE 0 STREAMS a 0 => (error) ERR MAXSIZE must be a positive integer
        XREAD MAXCOUNT 1 COUNT 2 STREAMS a 0 => (error) ERR MAXCOUNT must be greater than or equal to COUNT",
    );
}

#[test]
fn the_size_of_a_claimed_entry_includes_the_framing_of_its_fields() {
    let mut node = Node::new(false, 1);
    for id in 1..=9 {
        node.run(&format!("XADD s {id}-0{}", " f v".repeat(100)));
    }
    node.run("XGROUP CREATE s g 0");
    node.run("XREADGROUP GROUP g c STREAMS s >");
    let reply = node.run("XREADGROUP GROUP g d CLAIM 0 MAXSIZE 2000 STREAMS s >");
    assert_eq!(reply.matches("\"f\"").count(), 200);
}

/// Valkey 9.1 lacks the same commands and options as release 1.0.
#[test]
fn valkey_applies_the_effects() {
    const TEMPLATES: [&str; 5] = [
        "RPUSH a|b 1|2|3 x|y|z 4|5|6",
        "PEXPIREAT a|b 9000000000000",
        "LMOVEM a|b a|b LEFT|RIGHT LEFT|RIGHT COUNT|EXACTLY 1|2|3|9 OBO|BULK",
        "BLMOVEM a|b a|b LEFT|RIGHT LEFT|RIGHT 0 COUNT 2|99 OBO|BULK",
        "MOVE a|b 0|1 REPLACE",
    ];
    let Some(mut valkey) = Valkey::start(&[]) else {
        return;
    };
    let (mut node, mut rng) = (Node::new(false, 1), Rng::new(1));
    for _ in 0..1500 {
        node.db = rng.index(2) as u16;
        let template = TEMPLATES[rng.index(TEMPLATES.len())].split(' ');
        let choices = template.map(|it| Vec::from_iter(it.split('|')));
        let line = Vec::from_iter(choices.map(|it| it[rng.index(it.len())])).join(" ");
        node.run(&line);
        let effects = node.fx.take_bytes();
        let mut rest = &effects[..];
        while let Ok(Some((Reply::Array(words), used))) = reply::parse(rest) {
            let argv: Vec<_> = words.iter().filter_map(Reply::as_bytes).collect();
            assert!(!matches!(valkey.call(&argv), Reply::Error(_)), "{line}");
            rest = &rest[used..];
        }
        let digest = node.engine.digest().map(|b| format!("{b:02x}")).concat();
        assert_eq!(digest, valkey.run("DEBUG DIGEST"), "{line}");
    }
}
