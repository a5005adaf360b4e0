//! Tests of word boundaries, case folding, punctuation in tags, and the digits of numbers.

use holdfast_fixtures::Node;
use holdfast_resp::Proto;

/// Creates the index `i`, and one hash per text, whose key is its position and whose field is `t`.
fn indexed(definition: &str, texts: &[&str]) -> Node {
    let mut node = Node::new(false, 1);
    assert_eq!(node.run(&format!("FT.CREATE i {definition}")), "OK");
    for (at, text) in texts.iter().enumerate() {
        node.raw(&[b"HSET", at.to_string().as_bytes(), b"t", text.as_bytes()]);
    }
    node
}

#[track_caller]
fn finds(node: &mut Node, options: &str, cases: &[(&str, &[usize])]) {
    for (query, wanted) in cases {
        let escaped = query.as_bytes().escape_ascii();
        let reply = node.run(&format!("FT.SEARCH i \"{escaped}\" NOCONTENT {options}"));
        assert!(reply.starts_with('['), "{query} {options}: {reply}");
        let mut keys: Vec<usize> = reply.split('"').filter_map(|it| it.parse().ok()).collect();
        keys.sort_unstable();
        assert_eq!(keys, *wanted, "{query} {options}");
    }
}

/// Returns the raw reply to a search, which must be valid UTF-8.
fn rendered(node: &mut Node, arguments: &str) -> String {
    let line = format!("FT.SEARCH i {arguments}");
    let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
    String::from_utf8(node.raw(&words)).expect("whole characters")
}

#[test]
fn the_pieces_of_a_term_use_no_slop() {
    let texts = ["read John’s book", "read John’s new book"];
    let node = &mut indexed("SCHEMA t TEXT", &texts);
    let cases: &[(_, &[_])] = &[("read John’s book", &[0]), ("read *ohn’s book", &[0])];
    finds(node, "SLOP 0 INORDER DIALECT 1", cases);
    finds(node, "SLOP 0 DIALECT 2", cases);
}

#[test]
fn synonyms_can_contain_unicode_punctuation() {
    let texts = [
        "col·lecció",
        "recull",
        "l’aplec",
        "col",
        "lecció",
        "aplec l",
    ];
    let node = &mut indexed("SCHEMA t TEXT u TEXT", &texts);
    let update = ["FT.SYNUPDATE", "i", "1", texts[0], texts[1], texts[2]];
    node.raw(&update.map(str::as_bytes));
    let cases: &[(_, &[_])] = &[
        ("recull", &[0, 1, 2]),
        ("@t:col·lecció", &[0, 1, 2]),
        ("@u:recull", &[]),
        ("col", &[0, 3]),
    ];
    finds(node, "DIALECT 1", cases);
    finds(node, "DIALECT 2", cases);
    finds(node, "VERBATIM", &[("recull", &[1]), ("col·lecció", &[0])]);
}

#[test]
fn words_end_at_unicode_punctuation_and_spaces() {
    let texts = [
        "a “harbour” view",
        "Maria’s bicycle",
        "hills—the—rivers…",
        "20\u{a0}tickets",
        "كتاب، قلم",
        "यह किताब।",
        "l’avion de Maria",
        "left\\’right x\\-y",
    ];
    let node = &mut indexed("SCHEMA t TEXT", &texts);
    node.raw(&[b"HSET", b"8", b"t", b"\xff\xe2\x80 bytes \xe2"]);
    let cases: &[(_, &[_])] = &[
        ("harbour", &[0]),
        ("«harbours» — view", &[0]),
        ("“harb*", &[0]),
        ("maria", &[1, 6]),
        ("@t:Maria’s", &[1]),
        ("maria -Maria’s", &[6]),
        ("\"Maria’s bicycle\"", &[1]),
        ("*ria’s", &[1]),
        ("hills—the—river", &[2]),
        ("tickets\u{3000}20", &[3]),
        ("كتاب", &[4]),
        ("किताब", &[5]),
        ("l’a*", &[6]),
        ("*l’avi*", &[6]),
        ("%l’avian%", &[6]),
        ("left’right left\\’right x\\-y", &[7]),
        ("bytes", &[8]),
        ("…", &[]),
    ];
    finds(node, "DIALECT 1", cases);
    finds(node, "DIALECT 2", cases);
    let cases: &[(_, &[_])] = &[("$a", &[1]), ("maria $b", &[]), ("w'l’av?on'", &[6])];
    finds(node, "DIALECT 2 PARAMS 4 a Maria’s b …", cases);
    assert!(rendered(node, "harbour HIGHLIGHT").contains("a “<b>harbour</b>” view"));
}

#[test]
fn summaries_end_between_characters() {
    let text = "один—два……три\u{a0}«цель»—четыре……пять—шесть";
    let node = &mut indexed("SCHEMA t TEXT", &[text]);
    for len in 1..12 {
        assert!(rendered(node, &format!("цель SUMMARIZE LEN {len}")).contains("цель"));
        assert!(rendered(node, &format!("* SUMMARIZE FRAGS 1 LEN {len}")).contains("один"));
    }
}

#[test]
fn case_folding_follows_the_language_of_the_index() {
    let texts = ["ILIK", "İLİK", "ılık", "I\u{307}lik", "Straße"];
    let node = &mut indexed("STOPWORDS 1 MI LANGUAGE turkish SCHEMA t TEXT", &texts);
    for query in ["ılık", "ILIK", "IL*", "\"ILIK\"", "ılık mı"] {
        finds(node, "", &[(query, &[0, 2])]);
    }
    finds(node, "", &[("ilik", &[1, 3]), ("İLİK", &[1, 3])]);
    assert!(rendered(node, "ılık HIGHLIGHT").contains("<b>ILIK</b>"));
    let node = &mut indexed("LANGUAGE german SCHEMA t TEXT", &texts);
    finds(node, "", &[("ilik", &[0, 1, 3]), ("STRASSE", &[4])]);
}

#[test]
fn punctuation_around_the_words_of_a_tag_is_literal() {
    let tags = [
        "C", "C++", "C#", "NET", ".NET", "50", "50%", "US", "US$", "C dev", "C++ dev", "90s",
        "'90s", "it's", "bob's", "“C”", "A-", "(C)",
    ];
    let node = &mut indexed("SCHEMA t TAG", &tags);
    for dialect in ["DIALECT 1", "DIALECT 2"] {
        for (at, tag) in tags.iter().enumerate() {
            finds(node, dialect, &[(&format!("@t:{{{tag}}}"), &[at])]);
        }
        let cases: &[(_, &[_])] = &[
            ("@t:{ C++ | 50% | C  dev }", &[1, 6, 9]),
            ("@t:{C.dev | C#}", &[2, 9]),
            ("@t:{C\\+\\+}", &[1]),
            ("@t:{C++*}", &[1, 10]),
            ("@t:{.NE*}", &[4]),
            ("@t:{*US$}", &[8]),
            ("@t:{'NET'}", &[3]),
            ("@t:{it's | bob's}", &[13, 14]),
        ];
        finds(node, dialect, cases);
    }
    let mixed = "@t:{$p | C++ | \"US\" | w'5?'}";
    finds(node, "DIALECT 2 PARAMS 2 p C#", &[(mixed, &[1, 2, 5, 7])]);
}

#[test]
fn stored_numbers_keep_their_digits() {
    for schema in ["SCHEMA n", "ON JSON SCHEMA $.n AS n"] {
        for option in ["", "SORTABLE"] {
            let mut node = indexed(&format!("{schema} NUMERIC {option}"), &[]);
            for (stored, shown) in [
                ("1767225600.654321", None),
                ("-0.1234567890123", None),
                ("18446744073709551615", None),
                ("80.500000000000000", Some("80.5")),
                ("1767225600123.0", Some("1767225600123")),
                ("1e3", Some("1000")),
                ("912345678901234567", None),
            ] {
                node.run(&format!("HSET h n {stored}"));
                node.run(&format!("JSON.SET j $ '{{\"n\":{stored}}}'"));
                for query in [
                    "FT.SEARCH i * RETURN 1 n",
                    "FT.SEARCH i * SORTBY n RETURN 1 n",
                    "FT.AGGREGATE i * LOAD 1 n FILTER @n*2!=0",
                    "FT.AGGREGATE i * SORTBY 1 @n",
                    "FT.AGGREGATE i * GROUPBY 1 @n",
                ] {
                    let reply = node.run(query);
                    let field = format!("\"n\" \"{}\"", shown.unwrap_or(stored));
                    assert!(
                        reply.contains(&field),
                        "{schema} {option}: {query}: {reply}"
                    );
                }
                let reply = node.run("FT.SEARCH i * SORTBY n");
                assert!(shown.is_some() || reply.contains(&format!("\"n\" \"{stored}\"")));
            }
            node.script(
                r#"HSET h2 n 912345678901234566 => 1
                JSON.SET j2 $ '{"n":912345678901234566}' => OK
                FT.AGGREGATE i * GROUPBY 1 @n SORTBY 1 @n => [2 ["n" "912345678901234566"] ["n" "912345678901234567"]]"#,
            );
        }
    }
}

#[test]
fn expanded_numbers_keep_their_type() {
    let mut node = indexed("ON JSON SCHEMA $.t AS t NUMERIC SORTABLE", &[]);
    node.run(r#"JSON.SET j $ '{"n":912345678901234567,"t":1767225600.654321}'"#);
    node.proto = Proto::Resp3;
    let reply = node.run("FT.SEARCH i * RETURN 2 $.n t FORMAT EXPAND DIALECT 3");
    let fields = r#""$.n":[912345678901234567] "t":1767225600.654321"#;
    assert!(reply.contains(fields), "{reply}");
}

#[test]
fn paths_of_indexes_and_queries_are_bounded() {
    let mut node = indexed("ON JSON SCHEMA $.n NUMERIC", &[]);
    node.run(&format!(
        "JSON.SET j $ {}{}",
        "[".repeat(30),
        "]".repeat(30)
    ));
    node.script(
        "FT.SEARCH i * RETURN 1 $..*..*..*..* => (error) LIMIT Path matches too many values
        FT.AGGREGATE i * LOAD 1 $..*..*..*..* => (error) LIMIT Path matches too many values
        FT.CREATE deep ON JSON SCHEMA $..*..*..*..*..*.n NUMERIC => OK
        FT.SEARCH deep * => [0]",
    );
}
