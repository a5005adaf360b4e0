//! Tests of `FILTER` expressions.

use holdfast_engine::Rng;

use crate::node;
use holdfast_fixtures::Node;

const FILM: &str = r#" {"skip": {"year": 1, "a": ["]}\"", {}]}, "year": 1984, "year": 2, "rating": -7.5e0,
    "title": "K\u00f6ln \"\ud83c\udfac\"", "code": "12", "empty": "", "seen": true, "new": false,
    "none": null, "tags": ["a", 3, [4], "b\n"], "no-tags": [], "cast": {"lead": 1}, "bad": 1.2.3}"#;

/// Returns whether `attributes` match `filter`, or the error reply.
fn matches(node: &mut Node, attributes: &[u8], filter: &[u8]) -> Result<bool, String> {
    node.raw(&[
        b"VADD", b"k", b"VALUES", b"1", b"1", b"a", b"SETATTR", attributes,
    ]);
    match &node.raw(&[b"VSIM", b"k", b"ELE", b"a", b"FILTER", filter])[..] {
        b"*0\r\n" => Ok(false),
        b"*1\r\n$1\r\na\r\n" => Ok(true),
        error => Err(String::from_utf8_lossy(error).into_owned()),
    }
}

#[test]
fn expressions() {
    let true_ones = r#".year == 1984
        .year>=1984&&.year<=1984
        .year > 1 or .year < 1 and 0
        (.year - 1980) ** 2 / 8 % 3 == 2
        2 ** 3 ** 2 == 512
        10 - 3 - 2 == 5 and 1 + 2 * 3 == 7 and 5 -3 == 2
        .rating == -7.5 and 1e-3 < 1
        .title == 'Köln "🎬"' and .title == "Köln \"🎬\""
        'ln' in .title and '' in .title
        .code == 12 and .code != '12.0' and .code + 1 == 13
        .seen and !.new and not .empty and not .none and .tags
        .seen == true and .new == false
        not not .year
        .none == null and .new != null
        .year in [3, 1984, 'x'] and .year in ['1984'] and .code in [12] and 0 in [-0]
        'a' in .tags and 3 in .tags and 'b\n' in .tags"#;
    let false_ones = r#".year != 1984
        not .year == 1
        .missing or 1
        .cast or 1
        .lead == 1
        .bad or 1
        .none in [0, '']
        .code in ['1', '123'] or .year in []
        4 in .tags or 0 in .no-tags or 1 in .year
        0 / 0 == 0 / 0"#;
    let mut node = node(1);
    for (lines, expected) in [(true_ones, true), (false_ones, false)] {
        for line in lines.lines() {
            let matches = matches(&mut node, FILM.as_bytes(), line.as_bytes());
            assert_eq!(matches, Ok(expected), "{line}");
        }
    }
    for attributes in ["", "[1]", "{", "{\"a\"", "{\"a\":", "{\"b\":\"\\", "{a:1}"] {
        assert_eq!(matches(&mut node, attributes.as_bytes(), b".a"), Ok(false));
    }
}

#[test]
fn errors_show_location_and_sizes_are_limited() {
    let mut node = node(1);
    let mut error = |filter: &str| matches(&mut node, b"{}", filter.as_bytes()).unwrap_err();
    for (filter, near) in [
        (".x > 1 $\r\n2", "$  2"),
        (".x >", ".x >"),
        ("(.x", "(.x"),
        (".x == 'a", "'a"),
        (".x in [.y]", ".y]"),
        ("1.2.3", "1.2.3"),
        ("", ""),
    ] {
        let expected = format!("-ERR syntax error in FILTER expression near: {near}\r\n");
        assert_eq!(error(filter), expected);
    }
    for part in ["(", "!", "1**", "1+", "\n\n\n\n"] {
        let refused = error(&part.repeat(70_000));
        assert_eq!(refused, "-ERR FILTER expression is too large\r\n");
    }
    let numbers: String = (0..30_000).map(|n| format!("{n},")).collect();
    let filter = format!(".n in [{numbers}]");
    assert_eq!(
        matches(&mut node, b"{\"n\":29999}", filter.as_bytes()),
        Ok(true)
    );
    let deep = format!("{{\"a\":{}{}}}", "[".repeat(500_000), "]".repeat(500_000));
    assert_eq!(matches(&mut node, deep.as_bytes(), b"1 in .a"), Ok(false));
}

#[test]
fn corrupted_expressions_and_attributes_are_handled() {
    let filter = br#"not (.year - 1e3) ** 2 < 5 and ("\u00f6" in .title || 3 in .tags or .code in ['a', -1])"#;
    let (mut node, mut rng, mut matched) = (node(1), Rng::new(1), 0);
    for _ in 0..20_000 {
        let mut texts = [FILM.as_bytes().to_vec(), filter.to_vec()];
        for _ in 0..2 {
            let text = &mut texts[rng.index(2)];
            let at = rng.index(text.len());
            match rng.below(8) {
                0 => text.truncate(at + 1),
                _ => text[at] = b"\\\"'[]{}(),.-e1u \xff"[rng.index(17)],
            }
        }
        match matches(&mut node, &texts[0], &texts[1]) {
            Ok(matches) => matched += usize::from(matches),
            Err(error) => assert!(error.starts_with("-ERR syntax error in FILTER"), "{error}"),
        }
    }
    assert!(matched > 1000, "{matched}");
}
