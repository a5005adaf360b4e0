//! Tests of scoring, stemming, synonyms, sorting, highlighting and spell checking. The expected
//! scores match RediSearch 2.10.

use holdfast_index::{Document, Index, Language, Order, Scorer, Search, Summary, Value};

use crate::{index, keys, parse, run};

fn find(index: &Index, text: &str, search: &Search<'_>) -> Vec<usize> {
    keys(index, &run(index, text, b"", search).unwrap())
}

#[test]
fn scores() {
    let docs: [&[&str]; 5] = [
        &["hello big world running", "", "a,b"],
        &["hello hello there you", "world", "a"],
        &["", "", "c"],
        &["now run"],
        &["cats"],
    ];
    let index = index("SCHEMA t TEXT u TEXT WEIGHT 2 g TAG", &docs);
    for (scorer, text, expected) in [
        (Scorer::TfIdf, "hello", &[(0, 2.0), (1, 2.0)][..]),
        (Scorer::TfIdf, "hello world", &[(0, 2.0), (1, 2.0)]),
        (Scorer::TfIdf, "hello ~big", &[(0, 4.0), (1, 2.0)]),
        (
            Scorer::TfIdfDocNorm,
            "hello=>{$weight:3}",
            &[(1, 2.4), (0, 1.5)],
        ),
        (Scorer::DisMax, "hello|world", &[(1, 2.0), (0, 1.0)]),
        (
            Scorer::Bm25Std,
            "hello",
            &[(1, 1.000_535_747_827_760_1), (0, 0.740_781_270_864_124_3)],
        ),
        (
            Scorer::Bm25Std,
            "@g:{b} @g:{a}",
            &[(0, 1.913_799_573_167_558_8)],
        ),
        (Scorer::DocScore, "cat", &[(4, 1.0)]),
    ] {
        let found = run(
            &index,
            text,
            b"",
            &Search {
                scorer,
                ..Search::default()
            },
        )
        .unwrap();
        assert_eq!(found.total, expected.len(), "{text}");
        for ((key, hit), (expected_key, score)) in
            keys(&index, &found).iter().zip(&found.hits).zip(expected)
        {
            assert!(
                key == expected_key && (hit.score - score).abs() < 1e-6,
                "{text}: {key} {hit:?}"
            );
        }
    }
}

#[test]
fn words_match_their_stems_and_synonyms() {
    let mut index = index(
        "SCHEMA t TEXT",
        &[
            &["running"],
            &["runs"],
            &["Run"],
            &["jog"],
            &["the end\nof it"],
        ],
    );
    let search = Search {
        order: Order::Written,
        ..Search::default()
    };
    assert_eq!(find(&index, "runs", &search), [0, 1, 2]);
    assert_eq!(find(&index, "\"runs\"", &search), [1]);
    assert_eq!(
        find(
            &index,
            "runs",
            &Search {
                verbatim: true,
                ..search
            }
        ),
        [1]
    );
    assert_eq!(find(&index, "\"the end of\"", &search), [4]);
    index.add_synonyms(b"move", &["JOG", "run"]);
    assert_eq!(find(&index, "jog", &search), [2, 3]);

    let language = Language::parse(b"German");
    index
        .put(
            b"5",
            &Document {
                language,
                ..Document::new(&["Häuser".into()])
            },
        )
        .unwrap();
    assert_eq!(find(&index, "hauses", &Search { language, ..search }), [5]);
}

#[test]
fn options_restrict_fields_and_keys_and_sort_by_text() {
    let docs: [&[&str]; 3] = [
        &["Long beginning b", "x"],
        &["long beginning A", "y"],
        &["x", "x"],
    ];
    let mut index = index("SCHEMA t TEXT SORTABLE u TEXT", &docs);
    index
        .put(
            b"3",
            &Document::new(&[
                Value::Missing,
                Value::Strings(vec![b"x".into(), b"y".into()]),
            ]),
        )
        .unwrap();
    let by_text = |ascending| Search {
        order: Order::Field {
            field: 0,
            ascending,
        },
        ..Search::default()
    };
    assert_eq!(find(&index, "*", &by_text(true)), [1, 0, 2, 3]);
    assert_eq!(find(&index, "*", &by_text(false)), [2, 0, 1, 3]);
    assert_eq!(
        find(
            &index,
            "x",
            &Search {
                in_fields: Some(&[b"t"]),
                ..by_text(true)
            }
        ),
        [2]
    );
    assert_eq!(
        find(
            &index,
            "x",
            &Search {
                in_keys: Some(&[b"3", b"1", b"0", b"9"]),
                ..by_text(true)
            }
        ),
        [0, 3]
    );
    assert_eq!(find(&index, "\"x y\"", &by_text(true)), []);
}

#[test]
fn phrases_are_found_among_stems_and_in_a_large_dictionary() {
    let words: Vec<_> = (0..10_000).map(|at| format!("w{at}dogs")).collect();
    let index = index("SCHEMA t TEXT", &[&[&words.join(" ")]]);
    for at in [0, 61, 62, 63, 8189, 8190, 8191, 9997] {
        let phrase = |next: usize| format!("\"{} {}\"", words[at], words[next]);
        assert_eq!(find(&index, &phrase(at + 1), &Search::default()), [0]);
        assert_eq!(find(&index, &phrase(at + 2), &Search::default()), []);
    }
}

#[test]
fn exceeding_a_limit_is_an_error() {
    let words: Vec<_> = (0..20_000).map(|at| format!("word{at}")).collect();
    let index = index("SCHEMA t TEXT", &[&[&words.join(" ")]]);
    let error = |search| run(&index, "wo*", b"", &search).unwrap_err().0;
    assert!(
        error(Search {
            max_expansions: 100,
            ..Search::default()
        })
        .contains("more than 100 terms")
    );
    assert_eq!(
        error(Search {
            timed_out: Some(&|| true),
            ..Search::default()
        }),
        "Timeout limit was reached"
    );
}

#[test]
fn highlights_and_summaries() {
    let text = "Dogs bark.  One two three four five six seven eight nine ten, and a cat naps on the warm mat";
    let index = index("SCHEMA t TEXT", &[&[text]]);
    let render = |query, tags, summary| {
        let highlighter = index
            .highlighter(&parse(&index, query, b"").unwrap(), &Search::default())
            .unwrap();
        String::from_utf8(highlighter.render(0, text.as_bytes(), tags, summary)).unwrap()
    };
    let (tags, summary) = (
        Some((&b"<"[..], &b">"[..])),
        Summary {
            fragments: 2,
            len: 4,
            separator: b"|",
        },
    );
    assert_eq!(
        render("dog ma* -bark", tags, None),
        text.replace("Dogs", "<Dogs>").replace("mat", "<mat>")
    );
    assert_eq!(
        render("dog cat", tags, Some(&summary)),
        "<Dogs> bark. One|ten, and a <cat> naps on the|"
    );
    assert_eq!(
        render("bird", None, Some(&summary)),
        "Dogs bark. One two three four five six seven eight"
    );
}

#[test]
fn spelling() {
    let index = index("SCHEMA t TEXT", &[&["hello help"], &["hello"]]);
    let query = parse(&index, "helo hello wrld", b"").unwrap();
    let found = index
        .spellcheck(
            &query,
            1,
            &[b"halo", b"other"],
            &[b"WRLD"],
            1 << 20,
            &|| false,
        )
        .unwrap();
    assert!(
        index
            .spellcheck(&query, 1, &[], &[], 1 << 20, &|| true)
            .is_err()
    );
    assert!(
        index
            .spellcheck(&query, 1, &[b"halo"], &[], 0, &|| false)
            .is_err()
    );
    assert_eq!(found.len(), 1);
    assert_eq!(
        found[0].suggestions,
        [
            (1.0, b"hello".to_vec()),
            (0.5, b"help".to_vec()),
            (0.0, b"halo".to_vec())
        ]
    );
}
