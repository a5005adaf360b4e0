//! Model-based tests of documents.

use holdfast_json::{
    Dialect, Document, MAX_DEPTH, NewItem, Node, ParseErrorKind, Parser, Path, Purpose, Rules,
    Source, Value, parse, select,
};

use crate::random::Random;

const RULES: Rules = Rules {
    source: Source::Valkey,
    depth: 128,
};

fn read(text: &[u8]) -> Document {
    parse(text, RULES)
        .unwrap_or_else(|error| panic!("{error:?}"))
        .0
}

/// A naive tree representation of JSON, used as the reference model.
#[derive(Clone, Debug, PartialEq)]
enum Model {
    Null,
    Bool(bool),
    Int(i64),
    Number(String),
    String(String),
    Array(Vec<Model>),
    Object(Vec<(String, Model)>),
}

impl Model {
    fn write(&self, out: &mut String) {
        match self {
            Model::Null => out.push_str("null"),
            Model::Bool(value) => out.push_str(&value.to_string()),
            Model::Int(value) => out.push_str(&value.to_string()),
            Model::Number(text) => out.push_str(text),
            Model::String(text) => write_string(text, out),
            Model::Array(items) => {
                out.push('[');
                for (number, item) in items.iter().enumerate() {
                    out.push_str(if number > 0 { "," } else { "" });
                    item.write(out);
                }
                out.push(']');
            }
            Model::Object(members) => {
                out.push('{');
                for (number, (name, value)) in members.iter().enumerate() {
                    out.push_str(if number > 0 { "," } else { "" });
                    write_string(name, out);
                    out.push(':');
                    value.write(out);
                }
                out.push('}');
            }
        }
    }

    fn text(&self) -> String {
        let mut out = String::new();
        self.write(&mut out);
        out
    }

    fn items(&mut self) -> usize {
        match self {
            Model::Array(items) => items.len(),
            Model::Object(members) => members.len(),
            _ => 0,
        }
    }

    fn item(&mut self, at: usize) -> &mut Model {
        match self {
            Model::Array(items) => &mut items[at],
            Model::Object(members) => &mut members[at].1,
            _ => unreachable!("a scalar has no items"),
        }
    }
}

fn write_string(text: &str, out: &mut String) {
    out.push('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => out.extend(['\\', char]),
            '\u{8}' => out.push_str("\\b"),
            '\t' => out.push_str("\\t"),
            '\n' => out.push_str("\\n"),
            '\u{c}' => out.push_str("\\f"),
            '\r' => out.push_str("\\r"),
            '\0'..' ' => out.push_str(&format!("\\u{:04X}", u32::from(char))),
            _ => out.push(char),
        }
    }
    out.push('"');
}

fn string(random: &mut Random) -> String {
    match random.below(14) {
        0 => (0..random.below(9))
            .map(|_| *random.one_of(&['é', '😀', '"', '\\', '\n', '\u{1}', '/', 'x', '\u{7f}']))
            .collect(),
        1 => "long ".repeat(random.below(60)),
        2 if random.below(10) == 0 => "x".repeat(random.below(9000)),
        _ => (0..random.below(12))
            .map(|_| *random.one_of(&['a', 'b', 'c', 'd', 'e']))
            .collect(),
    }
}

fn model(random: &mut Random, depth: usize) -> Model {
    let sizes = [0, 1, 2, 3, 5, 8, 20, 60, 200];
    match random.below(if depth == 0 { 7 } else { 11 }) {
        0 => Model::Null,
        1 => Model::Bool(random.below(2) == 0),
        2 => Model::Int(random.next() as i64 >> random.below(64)),
        3 => {
            let digits = random.next().to_string();
            let (whole, rest) = digits.split_at(1 + random.below(digits.len() - 1));
            let whole = if random.below(2) == 0 { "0" } else { whole };
            let sign = if random.below(2) == 0 { "-" } else { "" };
            Model::Number(format!(
                "{sign}{whole}.{}",
                &rest[..1 + random.below(rest.len())]
            ))
        }
        4 => Model::Number(format!("{}e-{}", 1 + random.below(9), random.below(99))),
        5 | 6 => Model::String(string(random)),
        7 | 8 => {
            let len = *random.one_of(&sizes);
            Model::Array((0..len).map(|_| model(random, depth - 1)).collect())
        }
        _ => {
            let len = *random.one_of(&sizes);
            let members = (0..len).map(|at| {
                let name = format!("{}{at}", string(random));
                (name, model(random, depth - 1))
            });
            Model::Object(members.collect())
        }
    }
}

/// Checks every accessor of `node` against the model.
fn check(node: Node<'_>, model: &Model) {
    match (node.value(), model) {
        (Value::Null, Model::Null) => {}
        (Value::Bool(a), Model::Bool(b)) => assert_eq!(a, *b),
        (Value::Int(a), Model::Int(b)) => assert_eq!(a, *b),
        (Value::Number(a), Model::Number(b)) => {
            assert_eq!((&*a.text(), a.text_len()), (b.as_bytes(), b.len()));
            assert_eq!(a.to_double(), b.parse().unwrap());
        }
        (Value::String(a), Model::String(b)) => assert_eq!(a, b.as_bytes()),
        (Value::Array(a), Model::Array(b)) => {
            assert_eq!((a.len(), a.is_empty()), (b.len(), b.is_empty()));
            assert_eq!(a.iter().count(), b.len());
            for (number, ((_, item), other)) in a.iter().zip(b).enumerate() {
                check(item, other);
                assert!(a.get(number).is_some_and(|again| again == item));
            }
            assert!(a.get(b.len()).is_none());
        }
        (Value::Object(a), Model::Object(b)) => {
            assert_eq!((a.len(), a.is_empty()), (b.len(), b.is_empty()));
            assert_eq!(a.iter().count(), b.len());
            for (number, ((name, item), (other_name, other))) in a.iter().zip(b).enumerate() {
                assert_eq!(name, other_name.as_bytes());
                check(item, other);
                assert_eq!(a.member(name).map(|(at, _)| at), Some(number));
            }
            assert!(a.member(b"no member has this name").is_none());
        }
        (value, _) => panic!("{value:?} instead of {model:?}"),
    }
}

/// Checks a document against the model, including its cached text length and its incremental
/// serialization.
fn check_document(document: &Document, model: &Model) {
    let text = model.text();
    check(document.root(), model);
    assert_eq!(document.to_text(), text.as_bytes());
    assert_eq!(document.text_len(), text.len());
    let mut parts = Vec::new();
    let mut from = Some(0);
    while let Some(at) = from {
        let before = parts.len();
        from = document.write_part(&mut parts, at, before + 1);
        assert!(parts.len() > before);
        assert!(from.is_none_or(|from| from == parts.len()));
    }
    assert_eq!(parts, text.as_bytes());
}

#[test]
fn text_round_trips() {
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let model = model(&mut random, 3);
        let text = model.text();
        let document = read(text.as_bytes());
        check_document(&document, &model);
        let mut parser = Parser::new(RULES);
        let step = 1 + random.below(5000);
        while !parser.step(text.as_bytes(), step).unwrap() {}
        assert_eq!(parser.finish().0, document);
    }
}

#[test]
fn invalid_utf8_is_reported_at_the_same_offset_for_every_step_size() {
    let text = b"\"\xdc\xac\xac\xac\xac\xac\xac\xac\xac\xac$\t";
    for step in 1..text.len() {
        let mut parser = Parser::new(RULES);
        let error = text.iter().find_map(|_| parser.step(text, step).err());
        let found = error.map(|it| (it.kind, it.at));
        assert_eq!(found, Some((ParseErrorKind::Utf8, 3)), "steps of {step}");
    }
}

/// Checks that random splices agree with the model and leave earlier clones unaffected.
#[test]
fn splices_agree_with_the_model() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut model = model(&mut random, 3);
        let mut document = read(model.text().as_bytes());
        let mut copies = Vec::new();
        for change in 0..12 {
            copies.push((document.clone(), model.text()));
            let (mut place, mut at) = (Vec::new(), &mut model);
            while random.below(4) > 0 && at.items() > 0 {
                let item = random.below(at.items());
                if !matches!(at.item(item), Model::Array(_) | Model::Object(_)) {
                    break;
                }
                place.push(item as u32);
                at = at.item(item);
            }
            let len = at.items();
            let from = random.below(len + 1);
            let to = (from + random.below(40)).min(len);
            let new = (0..random.below(4)).map(|_| self::model(&mut random, 2));
            let new: Vec<_> = new.collect();
            let mut items = Vec::new();
            match at {
                Model::Array(old) => {
                    items.extend(
                        new.iter()
                            .map(|new| NewItem::element(&read(new.text().as_bytes()))),
                    );
                    old.splice(from..to, new);
                }
                Model::Object(old) => {
                    let names = (0..).map(|number| format!("new {change} {number}"));
                    let new: Vec<_> = names.zip(new).collect();
                    items.extend(new.iter().map(|(name, new)| {
                        NewItem::member(name.as_bytes(), &read(new.text().as_bytes()))
                    }));
                    old.splice(from..to, new);
                }
                _ => continue,
            }
            document.splice(&place, from..to, &items);
            check_document(&document, &model);
        }
        for (copy, text) in copies {
            assert_eq!(copy.to_text(), text.into_bytes());
        }
        while !document.free_some(3) {}
    }
}

#[test]
fn parser_handles_arbitrary_input() {
    let mut random = Random::new(1);
    for _ in 0..50_000 {
        let parts = [
            "[",
            "]",
            "{",
            "}",
            ",",
            ":",
            "\"",
            "\"a\"",
            "\\",
            "u00e9",
            "\\ud83d",
            "1",
            "0",
            "-",
            ".",
            "e",
            "+",
            "true",
            "nul",
            " ",
            "\u{1}",
            "é",
            "[1,2]",
            "{\"a\":1}",
        ];
        let text: String = (0..random.below(12))
            .map(|_| *random.one_of(&parts))
            .collect();
        let mut text = text.into_bytes();
        if random.below(4) == 0 && !text.is_empty() {
            let at = random.below(text.len());
            text[at] = random.next() as u8;
        }
        if let Ok((document, _)) = parse(&text, RULES) {
            assert_eq!(read(&document.to_text()), document);
        }
    }
}

#[test]
fn parse_errors_report_kind_and_offset() {
    use ParseErrorKind::{Depth, End, Number, Syntax, Utf8};
    for (text, kind, at) in [
        (&b""[..], End, 0),
        (b"  ", End, 2),
        (b"[1,2", End, 4),
        (b"[1 2]", Syntax, 3),
        (b"[1,]", Syntax, 3),
        (b"{\"a\":1,}", Syntax, 7),
        (b"{\"a\" 1}", Syntax, 5),
        (b"{a:1}", Syntax, 1),
        (b"[1}", Syntax, 2),
        (b"1 1", Syntax, 2),
        (b"01", Syntax, 1),
        (b"-", End, 1),
        (b"+1", Syntax, 0),
        (b"1.", End, 2),
        (b".5", Syntax, 0),
        (b"1e", End, 2),
        (b"1e400", Number, 0),
        (b"NaN", Syntax, 0),
        (b"Infinity", Syntax, 0),
        (b"nul", End, 3),
        (b"tru ", Syntax, 3),
        (b"\"a", End, 2),
        (b"\"a\nb\"", Syntax, 2),
        (b"\"\\x\"", Syntax, 1),
        (b"\"\\u12\"", Syntax, 1),
        (b"\"\\ud800\"", Syntax, 1),
        (b"\"\\udc00\"", Syntax, 1),
        (b"\"ab\xff\"", Utf8, 3),
        (b"\"\xc0\x80\"", Utf8, 1),
        (b"{\"\xed\xa0\x80\":1}", Utf8, 2),
        (b"'a'", Syntax, 0),
        (b"1\x01", Syntax, 1),
        (b"0e999", Number, 0),
        (b"-0.00e311", Number, 0),
    ] {
        let error = parse(text, RULES).expect_err("this is no JSON");
        assert_eq!(
            (error.kind, error.at),
            (kind, at),
            "{}",
            text.escape_ascii()
        );
    }
    let nested = |depth: usize| ["[".repeat(depth), "]".repeat(depth)].concat();
    assert_eq!(parse(nested(128).as_bytes(), RULES).unwrap().1, 128);
    let error = parse(nested(129).as_bytes(), RULES).unwrap_err();
    assert_eq!((error.kind, error.at), (Depth, 128));
}

#[test]
fn texts_are_normalised() {
    for (text, written) in [
        (r#" { "a" : [ 1 , 2 ] } "#, r#"{"a":[1,2]}"#),
        (
            r#""\u00e9\ud83d\ude00\/\u0001\u001F\n""#,
            "\"é😀/\\u0001\\u001F\\n\"",
        ),
        ("\u{feff}[1]\0, and more", "[1]"),
        ("-0", "0"),
        ("0.00e310", "0.00e310"),
        ("1E5", "1E5"),
        ("9223372036854775808", "9223372036854775808"),
        (r#"{"a":1,"b":2,"a":3}"#, r#"{"a":3,"b":2}"#),
        (r#"{"a":{"x":1,"x":{}},"a":[1]}"#, r#"{"a":[1]}"#),
    ] {
        assert_eq!(read(text.as_bytes()).to_text(), written.as_bytes());
    }
}

#[test]
fn repeated_names_of_large_objects_keep_the_last_value() {
    let members: Vec<_> = (0..30_000)
        .map(|at| format!("\"name {}\":{at}", at % 10_000))
        .collect();
    let unique: Vec<_> = (0..10_000)
        .map(|at| format!("\"name {at}\":{}", at + 20_000))
        .collect();
    let document = read(format!("{{{}}}", members.join(",")).as_bytes());
    assert_eq!(
        document.to_text(),
        format!("{{{}}}", unique.join(",")).as_bytes()
    );
}

/// A document's memory usage must not exceed the length of its JSON text.
#[test]
fn documents_take_no_more_than_their_text() {
    let user = |id: usize| {
        format!(
            r#"{{"id":{id},"login":"user{id}","url":"https://api.example.org/users/{id}","score":{}.5,"admin":false,"tags":["a","b"]}}"#,
            id % 100
        )
    };
    let users: Vec<_> = (0..1000).map(user).collect();
    let numbers: Vec<_> = (0..20_000)
        .map(|at| (at * 7919 % 100_000).to_string())
        .collect();
    let floats: Vec<_> = (0..20_000)
        .map(|at| format!("0.{:07}", at * 7919 % 10_000_000))
        .collect();
    for text in [
        format!(r#"{{"total":8,"items":[{}]}}"#, users[..8].join(",")),
        format!("[{}]", users.join(",")),
        format!("[{}]", numbers.join(",")),
        format!("[{}]", floats.join(",")),
    ] {
        let document = read(text.as_bytes());
        let (memory, text) = (document.memory(), text.len());
        assert!(memory <= text, "{memory} bytes for a text of {text}");
    }
}

/// A document of the maximum depth must not overflow the stack, although several functions recurse
/// once per nesting level.
#[test]
fn the_deepest_documents_fit_the_stack() {
    let rules = Rules {
        depth: usize::MAX,
        ..RULES
    };
    for (begin, end) in [("[", "]"), ("{\"a\":", "}")] {
        for filling in ["1".to_owned(), format!("\"{}\"", "x".repeat(5000))] {
            let text = [
                &begin.repeat(MAX_DEPTH),
                &filling[..],
                &end.repeat(MAX_DEPTH),
            ]
            .concat();
            let (mut document, depth) = parse(text.as_bytes(), rules).unwrap();
            assert_eq!((depth, document.root().depth()), (MAX_DEPTH, MAX_DEPTH));
            assert_eq!(document.to_text(), text.as_bytes());
            for (path, dialect) in [("$..*", Dialect::Valkey), ("$..*", Dialect::Redis)] {
                let path = Path::parse(path.as_bytes(), dialect).unwrap();
                let (selection, result) = select(document.root(), &path, Purpose::Change);
                result.unwrap();
                assert_eq!(selection.found.len(), MAX_DEPTH);
            }
            let copy = document.clone();
            document.set(
                &[0; MAX_DEPTH],
                &copy.at(&[0; MAX_DEPTH]).unwrap().to_document(),
            );
            assert!(document == copy);
            document.set(&[0; MAX_DEPTH], &read(b"2"));
            assert!(document != copy);
        }
    }
    let text = "[".repeat(MAX_DEPTH + 1);
    assert_eq!(
        parse(text.as_bytes(), rules).unwrap_err().kind,
        ParseErrorKind::Depth
    );
}

#[test]
fn leading_zeros_are_rejected() {
    for source in [Source::Valkey, Source::Redis, Source::Copy] {
        for text in ["0150", "-012.5", "00", "[1,01]"] {
            let error = parse(text.as_bytes(), Rules { source, ..RULES }).expect_err(text);
            assert_eq!(error.kind, ParseErrorKind::Syntax, "{text}");
        }
    }
}

#[test]
fn text_above_the_limit_is_not_written() {
    let long = [b'x'; 100_000];
    for (name, value) in [(&long[..], &b"v"[..]), (&b"n"[..], &long[..])] {
        let mut builder = holdfast_json::Builder::new();
        builder.begin(true);
        builder.name(name);
        builder.string(value);
        builder.end();
        let document = builder.build();
        for space in [&b""[..], b" "] {
            let (format, mut out) = (
                holdfast_json::Format {
                    space,
                    ..Default::default()
                },
                Vec::new(),
            );
            assert!(!document.root().write_formatted(&mut out, &format, 0, 1000));
            assert!(out.capacity() < 1000);
        }
    }
}

#[test]
fn a_name_and_its_string_are_measured_separately() {
    for (name_len, len, is_above) in [(900, 900, false), (1100, 1, true), (1, 1100, true)] {
        let (name, string) = ("n".repeat(name_len), "s".repeat(len));
        let padding = "1,".repeat(5000);
        let text = format!(r#"{{"{name}":"{string}","padding":[{padding}1]}}"#);
        let document = read(text.as_bytes());
        assert_eq!(
            document.has_string_above(1000),
            is_above,
            "{name_len} {len}"
        );
    }
}
