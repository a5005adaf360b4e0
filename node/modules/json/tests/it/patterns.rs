//! Tests of the regular expressions in RedisJSON's filters.

use holdfast_json::{Budget, Command, Context, Dialect, Reply, run};

use crate::commands::context;

const LIMIT: &str = "LIMIT Path matches too many values";

/// Returns the reply of `JSON.GET` for `path`, or its error, with `room` bytes of memory left.
fn get_within(room: usize, json: &str, path: &str) -> String {
    let (redis, mut document) = (context(Dialect::Redis), None);
    let args = [b"$", json.as_bytes()];
    run(Command::Set, &redis, &mut document, &args).unwrap();
    let redis = Context {
        budget: Budget::within(room, [].into_iter()),
        ..redis
    };
    match run(Command::Get, &redis, &mut document, &[path.as_bytes()]).map(|it| it.reply) {
        Ok(Reply::Text(text)) => String::from_utf8(text.to_vec()).unwrap(),
        Ok(other) => panic!("{other:?}"),
        Err(fault) => fault.text().to_owned(),
    }
}

fn filter(pattern: &str) -> String {
    format!("$[?(@=~\"{}\")]", pattern.replace('\\', "\\\\"))
}

fn matching(json: &str, pattern: &str) -> String {
    get_within(usize::MAX, json, &filter(pattern))
}

#[test]
fn patterns_follow_unicode_rules() {
    let json = r#"["def","déf","DÉF","d1f","d٣f","K"]"#;
    for (pattern, expected) in [
        ("(?i)déf", r#"["déf","DÉF"]"#),
        (r"^d\wf$", r#"["def","déf","d1f","d٣f"]"#),
        (r"\d", r#"["d1f","d٣f"]"#),
        (r"\W", "[]"),
        (r"\bf", "[]"),
        (r"\p{Lu}", r#"["DÉF","K"]"#),
        (r"^[\p{Ll}--e]+$", r#"["déf"]"#),
        (r"(?i)\x{212A}", r#"["K"]"#),
        (r"^d(?-u:\w)f$", r#"["def","d1f"]"#),
        ("^d.f$", r#"["def","déf","d1f","d٣f"]"#),
        ("(", "[]"),
        (r"\p{Nonsense}", "[]"),
    ] {
        assert_eq!(matching(json, pattern), expected, "{pattern}");
    }
}

#[test]
fn each_pattern_is_compiled_once_for_a_large_array() {
    let json = format!("[{}\"é@é\"]", "\"e\",\"é\",".repeat(5000));
    let path = r#"$[?(@=~"^\\w" && @=~"^\\w{1,64}@\\w+$")]"#;
    assert_eq!(get_within(usize::MAX, &json, path), r#"["é@é"]"#);
}

#[test]
fn costly_patterns_are_refused() {
    for pattern in [
        r"\w".repeat(10_000),
        r"\w{5000}".into(),
        format!("(?i){}", r"[\s\S]".repeat(200)),
        format!(r"(?i){}\S{}", "[a".repeat(80), "]".repeat(80)),
        "a{1000}{1000}{1000}".into(),
    ] {
        assert_eq!(matching(r#"["é"]"#, &pattern), LIMIT, "{pattern:.40}");
    }
    let costly = format!("(?iu){}", r"[\s\S]".repeat(200));
    assert_eq!(matching(r#"["e"]"#, &costly), LIMIT);
    let error = get_within(1 << 20, r#"["é"]"#, &filter(r"\w{100}"));
    assert!(error.starts_with("OOM"), "{error}");
}

#[test]
fn ascii_text_needs_no_unicode_classes() {
    let json = format!("[\"{}\"]", "a".repeat(5000));
    assert_eq!(matching(&json, r"^\w{5000}$"), json);
}

#[test]
fn deep_nesting_does_not_overflow_the_stack() {
    let nested = |depth| format!("{}é{}", "(a|".repeat(depth), ")+".repeat(depth));
    assert_eq!(matching(r#"["é"]"#, &nested(80)), r#"["é"]"#);
    assert_eq!(matching(r#"["é"]"#, &nested(5000)), "[]");
}
