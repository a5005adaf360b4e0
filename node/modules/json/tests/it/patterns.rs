//! Tests of the regular expressions in RedisJSON's filters.

use holdfast_json::{
    Budget, Command, Context, Dialect, Document, Fault, Path, Reply, cached_pattern_bytes,
    get_for_many, run, select_nodes,
};

use crate::commands::context;

const LIMIT: &str = "LIMIT Regular expression is too large: repeat less, or use ASCII classes";

fn document(json: &str) -> Option<Document> {
    let (redis, mut document) = (context(Dialect::Redis), None);
    let args = [b"$", json.as_bytes()];
    run(Command::Set, &redis, &mut document, &args).unwrap();
    document
}

fn within(room: usize) -> Context {
    Context {
        budget: Budget::within(room, [].into_iter()),
        ..context(Dialect::Redis)
    }
}

/// Returns the reply of `JSON.GET` for `path`, or its error.
fn get(json: &str, path: &str) -> String {
    let (redis, mut document) = (within(usize::MAX), document(json));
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
    get(json, &filter(pattern))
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
        ("^[a-é]+$", r#"["def","déf"]"#),
        ("^d[eé]f$", r#"["def","déf"]"#),
        (r"^d(?-u:\w)f$", r#"["def","d1f"]"#),
        ("^d.f$", r#"["def","déf","d1f","d٣f"]"#),
        ("(", "[]"),
        ("(?-u:.)", "[]"),
        (r"\p{Nonsense}", "[]"),
    ] {
        assert_eq!(matching(json, pattern), expected, "{pattern}");
    }
}

#[test]
fn each_pattern_is_compiled_once_for_a_large_array() {
    let json = format!("[{}\"é@é\"]", "\"e\",\"é\",".repeat(5000));
    let path = r#"$[?(@=~"^\\w" && @=~"^\\w{1,64}@\\w+$")]"#;
    assert_eq!(get(&json, path), r#"["é@é"]"#);
}

#[test]
fn a_list_of_words_costs_the_same_in_any_script() {
    let word = |nth: u32| char::from_u32(0x4e00 + nth).unwrap().to_string().repeat(4);
    let words = Vec::from_iter((0..200).map(word)).join("|");
    let json = format!("[\"{}\"]", "é".repeat(50_000));
    assert_eq!(matching(&json, &words), "[]");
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
}

#[test]
fn mget_reports_a_lack_of_memory() {
    let (document, path) = (document(r#"["é"]"#), filter(r"\w{100}"));
    let reply = get_for_many(&within(1 << 20), document.as_ref(), path.as_bytes());
    assert_eq!(reply.unwrap_err(), Fault::NoMemory);
}

#[test]
fn a_later_command_does_not_compile_a_pattern_again() {
    let (document, path) = (document(r#"["é"]"#), filter(r"\w{101}"));
    get_for_many(&within(usize::MAX), document.as_ref(), path.as_bytes()).unwrap();
    // This one has no memory to compile it.
    get_for_many(&within(1 << 20), document.as_ref(), path.as_bytes()).unwrap();
}

#[test]
fn the_cache_is_bounded() {
    for copies in 250..256 {
        assert_eq!(matching(r#"["é"]"#, &format!(r"\w{{{copies}}}")), "[]");
        assert!((4 << 20..16 << 20).contains(&cached_pattern_bytes()));
    }
}

#[test]
fn a_command_is_charged_once_for_a_pattern() {
    let (redis, document) = (within(usize::MAX), document(r#"["José"]"#));
    let path = filter(r"^\w{3,30}$");
    for _ in 0..1000 {
        let reply = get_for_many(&redis, document.as_ref(), path.as_bytes());
        assert!(matches!(reply, Ok(Reply::Text(text)) if *text == *r#"["José"]"#.as_bytes()));
    }
}

#[test]
fn a_large_pattern_fits_the_budget_of_an_indexed_document() {
    let path = Path::parse(filter(r"^\w{1,255}$").as_bytes(), Dialect::Redis).unwrap();
    let document = document(r#"["José","Jose","?"]"#).unwrap();
    for _ in 0..5 {
        let nodes = select_nodes(document.root(), &path, usize::MAX);
        assert_eq!(nodes.map(|it| it.len()), Ok(2));
    }
}

#[test]
fn earlier_documents_do_not_change_whether_one_is_indexed() {
    let path = Path::parse(r#"$[?("é"=~@)]"#.as_bytes(), Dialect::Redis).unwrap();
    let count = |patterns: std::ops::Range<usize>| {
        let patterns = Vec::from_iter(patterns.map(|it| format!(r#""é|{it}""#)));
        let document = document(&format!("[{}]", patterns.join(","))).unwrap();
        select_nodes(document.root(), &path, usize::MAX).map(|it| it.len())
    };
    assert_eq!(count(0..700), Err(Fault::TooManyMatches));
    assert_eq!(count(0..350), Ok(350));
    assert_eq!(count(0..700), Err(Fault::TooManyMatches));
    assert_eq!(count(700..1050), Ok(350));
}

#[test]
fn an_empty_match_inside_a_character_ends_the_search() {
    assert_eq!(matching(r#"["aéa"]"#, r"(?-u:\B)"), r#"["aéa"]"#);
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
