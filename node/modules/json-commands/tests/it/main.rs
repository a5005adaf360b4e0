//! Tests of JSON documents as key values.

use holdfast_engine::Mode;
use holdfast_engine::compare::{Budget, Cursor, Range};
use holdfast_fixtures::Node;
use holdfast_json_commands as _;
use holdfast_rdb::DumpCodec;
use holdfast_resp::reply::{self, Reply};

fn node() -> Node {
    let mut node = Node::new(false, 1);
    node.engine.set_codec(Box::new(DumpCodec::default()));
    node
}

#[test]
fn commands_on_keys() {
    node().script(
        r#"SET s v => OK
        JSON.SET d . '{"a":[1,2.50],"b":null}' => OK
        JSON.GET d => "{\"a\":[1,2.50],\"b\":null}"
        JSON.GET none => nil
        JSON.NUMINCRBY d .a[0] 2 => "3"
        JSON.ARRAPPEND d $.a 4 => [3]
        JSON.TYPE d => object
        JSON.SET s . 1 => (error) WRONGTYPE Not a JSON document key
        GET d => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        JSON.GET d indent => (error) SYNTAXERR Command syntax error
        JSON.TYPE d . more => (error) ERR wrong number of arguments for 'json.type' command
        TYPE d => ReJSON-RL
        COPY d e => 1
        JSON.DEL d .a => 1
        JSON.MGET d e none .a[0] => [nil "3" nil]
        JSON.MSET d . 1 e .b 2 => OK
        JSON.MSET d . 2 new .b 2 => (error) SYNTAXERR Command syntax error
        JSON.GET d => "1"
        JSON.GET e .b => "2"
        JSON.DEBUG DEPTH e => 2
        JSON.DEL d => 1
        EXISTS d => 0"#,
    );
}

/// Replicas receive the computed results, addressed by concrete paths that need no search.
#[test]
fn effects_carry_computed_results() {
    let mut node = node();
    node.script(
        r#"JSON.SET d . '[1,{"x":5}]' => OK
        JSON.NUMINCRBY d $..x 2 => "[7]"
        JSON.DEL d $..nothing => 0
        JSON.DEL d => 1"#,
    );
    let effects = [
        "SELECT 0",
        r#"Json.SET d . [1,{"x":5}]"#,
        "Json.SET d $[1]['x'] 7",
        "Json.DEL d",
    ];
    assert_eq!(node.effects(), effects);
}

/// A replicated command is executed as an ordinary command even if its name has the capitalization
/// that marks effects (`Json.SET`). A client of another server may happen to spell it that way.
#[test]
fn foreign_commands_are_not_treated_as_effects() {
    let mut node = node();
    node.mode = Mode::Apply;
    node.script(
        r#"Json.SET d $ '{"b":[1,2]}' => OK
        Json.SET d .a 1 => OK
        Json.NUMINCRBY d .a 1 => "2"
        Json.ARRTRIM d .b -1 -1 => 0
        JSON.GET d => "{\"b\":[],\"a\":2}"
        Json.DEL d $ => 1
        EXISTS d => 0"#,
    );
}

/// Replacing a document clears its TTL in the Valkey dialect only. valkey-json treats a replaced
/// document as a new key, whereas RedisJSON keeps the TTL.
#[test]
fn replacing_a_document_clears_its_ttl() {
    let mut node = node();
    node.script(
        "JSON.SET d . 1 => OK
        EXPIRE d 100 => 1
        JSON.SET d . 2 => OK
        TTL d => -1
        EXPIRE d 100 => 1
        JSON.MSET d $ 3 => OK
        TTL d => -1
        EXPIRE d 100 => 1",
    );
    assert!(node.effects().contains(&"PERSIST d".to_owned()));
    node.script(
        "JSON.NUMINCRBY d $ 3 => \"[6]\"
        TTL d => 100",
    );
    let effects = node.effects();
    assert!(
        effects.iter().any(|it| it.starts_with("PEXPIREAT d ")),
        "{effects:?}"
    );
    node.engine.config_mut().names_redis = true;
    node.script(
        "JSON.SET d $ 2 => OK
        TTL d => 100",
    );
}

/// Argument errors take precedence over a wrong key type.
#[test]
fn arguments_are_read_before_the_key() {
    node().script(
        "SET s v => OK
        JSON.ARRTRIM s . x 1 => (error) WRONGTYPE Value is not an integer
        JSON.NUMINCRBY s . x => (error) WRONGTYPE Value is not a number
        JSON.SET s . 1 maybe => (error) SYNTAXERR Command syntax error
        JSON.GET s indent => (error) SYNTAXERR Command syntax error
        JSON.GET s => (error) WRONGTYPE Not a JSON document key",
    );
}

/// The configuration determines the JSON limits and dialect. Limits are not enforced on commands
/// that another node has already accepted.
#[test]
fn config_controls_limits_and_dialect() {
    let mut node = node();
    let config = node.engine.config_mut();
    (config.json_depth_max, config.json_bytes_max) = (1, 100);
    let long = format!("JSON.SET d . [1{}]", ",1".repeat(200));
    node.script(
        "SET s v => OK
        JSON.SET d . [1] => OK
        JSON.SET d . [[1]] => (error) LIMIT Document path nesting limit is exceeded
        JSON.SET s . 1 => (error) WRONGTYPE Not a JSON document key",
    );
    let too_long = "(error) LIMIT Document size limit is exceeded";
    assert_eq!(node.run(&long), too_long);
    node.mode = Mode::Apply;
    assert_eq!(node.run(&long), "OK");
    assert_eq!(node.run("JSON.SET d . [[1]]"), "OK");
    node.mode = Mode::Primary;
    node.engine.config_mut().names_redis = true;
    node.script("JSON.SET s . 1 => (error) ERR Existing key has wrong Redis type");
}

#[test]
fn large_documents_are_saved_and_freed_in_steps() {
    let mut node = node();
    let items: Vec<_> = (0..50_000).map(|at| format!("{{\"id\":{at}}}")).collect();
    let text = format!("[{}]", items.join(","));
    node.raw(&[b"JSON.SET", b"d", b".", text.as_bytes()]);
    let raw = node.raw(&[b"DUMP", b"d"]);
    let Ok(Some((Reply::Bulk(payload), _))) = reply::parse(&raw) else {
        panic!("DUMP has failed");
    };
    assert_eq!(node.raw(&[b"RESTORE", b"e", b"0", &payload]), b"+OK\r\n");
    assert!(
        node.raw(&[b"JSON.GET", b"e"])
            .ends_with(format!("{text}\r\n").as_bytes())
    );
    assert_eq!(node.run("DEL d e"), "2");
    let mut steps = 0;
    while node.engine.pending_free() > 0 {
        node.engine.free_step(10);
        steps += 1;
    }
    assert!(steps > 10, "{steps}");
}

const TOO_MANY: &str = "(error) LIMIT Path matches too many values";

fn nested(depth: usize) -> String {
    format!("{}1{}", "[".repeat(depth), "]".repeat(depth))
}

#[test]
fn explosive_paths_fail_and_change_nothing() {
    // The path has 142,506 matches, in a document with 31 values.
    let (document, path) = (nested(30), "$..*..*..*..*..*");
    for names_redis in [false, true] {
        let mut node = node();
        node.engine.config_mut().names_redis = names_redis;
        node.run(&format!("JSON.SET d $ {document}"));
        node.run("JSON.SET e $ [[[[[0]]]]]");
        node.effects();
        for command in [
            format!("GET d {path}"),
            format!("MGET d {path}"),
            format!("TYPE d {path}"),
            format!("DEL d {path}"),
            format!("SET d {path} 2"),
            format!("ARRAPPEND d {path} 2"),
            format!("MSET e $ {document} e {path} 2"),
            // Each of these evaluations would be within the limits on its own.
            "MGET d d d d d $..*..*..*..*".into(),
        ] {
            assert_eq!(node.run(&format!("JSON.{command}")), TOO_MANY, "{command}");
        }
        assert!(node.effects().is_empty());
        assert_eq!(
            node.run("JSON.MGET d e ."),
            format!(r#"["{document}" "[[[[[0]]]]]"]"#)
        );

        // A command that a primary has executed is applied whatever it costs.
        node.mode = Mode::Apply;
        node.run(&format!("JSON.DEL d {path}"));
        node.script(r#"JSON.GET d => "[[[[[]]]]]""#);
    }
}

#[test]
fn path_limits_grow_with_the_document() {
    let mut node = node();
    let document = format!("{{\"a\":[{}0]}}", "0,".repeat(120_000));
    node.raw(&[b"JSON.SET", b"d", b"$", document.as_bytes()]);
    for path in ["$..a..*", "$.a[?(@<1)]"] {
        let reply = node.raw(&[b"JSON.TYPE", b"d", path.as_bytes()]);
        assert!(reply.starts_with(b"*120001\r\n"), "{path}");
    }
    // There are few matches, but the command would have to search each of them.
    let repeated = ["'a'"; 1000].join(",");
    assert_eq!(
        node.run(&format!("JSON.ARRINDEX d \"$[{repeated}]\" 1")),
        TOO_MANY
    );
}

#[test]
fn fpha_rounds_numeric_arrays() {
    let mut node = node();
    node.script(
        r#"JSON.SET d . '{"a":[[0.1,3.14159265,2049,1e-9]],"b":[3.14159265,null]}' FPHA fp16 => OK
        JSON.GET d => "{\"a\":[[0.1,3.14,2048.0,0.0]],\"b\":[3.14159265,null]}"
        JSON.SET d . [3.14159265358] FPHA FP32 XX => OK
        JSON.SET d . [1] NX FPHA FP64 => nil
        JSON.SET d . [65520] FPHA FP16 => (error) ERR value out of range for F16
        JSON.SET d . [1] FPHA => (error) ERR invalid FPHA type
        JSON.GET d => "[3.1415927]"
        JSON.SET d . [-257,0.3] FPHA BF16 => OK"#,
    );
    let effect = node.effects().pop().expect("an effect");
    assert!(effect.ends_with("[-256.0,0.3]"), "{effect}");
}

#[test]
fn mset_applies_all_regular_expression_filters_or_none() {
    let mut node = node();
    node.engine.config_mut().names_redis = true;
    node.script(
        r#"JSON.MSET d $ '["É","e"]' e $ '["é"]' f $ '["e"]' => OK
        JSON.MSET d '$[?(@=~"(?i)é")]' 1 e '$[?(@=~"(?i)é")]' 2 => OK
        JSON.MSET f $[0] '"é"' f '$[?(@=~"e|.{50000}")]' 3 => (error) LIMIT Regular expression is too large: repeat less, or use ASCII classes
        JSON.MGET d e f $[0] => ["[1]" "[2]" "[\"e\"]"]"#,
    );
}

/// Serializing takes several nanoseconds per byte, and clients wait during a step.
#[test]
fn a_comparison_step_is_charged_for_serializing_a_document() {
    let mut node = node();
    let text = format!("[{}0]", "1234567,".repeat(50_000));
    let reply = node.raw(&[b"JSON.SET", b"d", b".", text.as_bytes()]);
    assert_eq!(reply, b"+OK\r\n");
    let range = Range {
        from: Cursor::START,
        to: Cursor::END,
        now_ms: node.now_ms,
        has_member_order: true,
    };
    let finishes_at = |ns_per_byte: usize| {
        let budget = Budget {
            ns: ns_per_byte * text.len(),
            keys: usize::MAX,
        };
        node.engine.digest_range(&range, budget).1 == Cursor::END
    };
    assert!(!finishes_at(3));
    assert!(finishes_at(12));
}
