//! Model-based tests: random writes and queries, checked against a brute-force scan of all
//! documents.

use std::collections::BTreeMap;

use holdfast_index::{Document, Index, Order, Scorer, Search, Value};

use crate::{Random, index, keys, number, run};

const SCHEMA: &str =
    "STOPWORDS 0 SCHEMA t TEXT NOSTEM u TEXT WEIGHT 9 NOSTEM g TAG INDEXMISSING n NUMERIC l GEO";

#[derive(Clone)]
struct Doc {
    texts: [Vec<String>; 2],
    tags: Vec<String>,
    numbers: Vec<f64>,
    place: (f64, f64),
    written: usize,
}

/// Generates a word. Each short word occurs often, and each long word rarely.
fn word(random: &mut Random) -> String {
    (0..1 + random.below(5))
        .map(|_| random.pick(&['x', 'y', 'z', 'é']))
        .collect()
}

/// Generates a location near the antimeridian.
fn place(random: &mut Random) -> (f64, f64) {
    let longitude = 175.0 + random.below(1000) as f64 / 100.0;
    (
        if longitude > 180.0 {
            longitude - 360.0
        } else {
            longitude
        },
        50.0 + random.below(500) as f64 / 100.0,
    )
}

impl Doc {
    fn new(random: &mut Random, written: usize) -> Doc {
        Doc {
            texts: [random.some(12, word), random.some(3, word)],
            tags: random.some(2, word),
            numbers: random.some(2, |random| random.below(200) as f64 - 100.0),
            place: place(random),
            written,
        }
    }

    fn put(&self, index: &mut Index, key: usize) {
        let text = |text: String| Value::Bytes(text.into_bytes().into());
        let values = [
            text(self.texts[0].join(" ").to_uppercase()),
            text(self.texts[1].join(", ")),
            if self.tags.is_empty() {
                Value::Missing
            } else {
                text(self.tags.join(" ,"))
            },
            Value::Numbers(self.numbers.clone()),
            text(format!("{},{}", self.place.0, self.place.1)),
        ];
        index
            .put(key.to_string().as_bytes(), &Document::new(&values))
            .unwrap();
    }
}

fn edits(a: &[char], b: &[char]) -> usize {
    match (a, b) {
        ([], rest) | (rest, []) => rest.len(),
        ([x, a_rest @ ..], [y, b_rest @ ..]) if x == y => edits(a_rest, b_rest),
        ([_, a_rest @ ..], [_, b_rest @ ..]) => {
            1 + edits(a_rest, b)
                .min(edits(a, b_rest))
                .min(edits(a_rest, b_rest))
        }
    }
}

fn fits(pattern: &[char], word: &[char]) -> bool {
    match (pattern, word) {
        (['*', rest @ ..], _) => (0..=word.len()).any(|at| fits(rest, &word[at..])),
        ([own, rest @ ..], [letter, later @ ..]) => {
            (own == letter || *own == '?') && fits(rest, later)
        }
        _ => pattern.is_empty() && word.is_empty(),
    }
}

/// Computes the great-circle distance from the chord between two points.
fn kilometres(a: (f64, f64), b: (f64, f64)) -> f64 {
    let point = |(longitude, latitude): (f64, f64)| {
        let (longitude, latitude) = (longitude.to_radians(), latitude.to_radians());
        [
            latitude.cos() * longitude.cos(),
            latitude.cos() * longitude.sin(),
            latitude.sin(),
        ]
    };
    let chord = point(a)
        .iter()
        .zip(point(b))
        .map(|(a, b)| (a - b).powi(2))
        .sum::<f64>()
        .sqrt();
    2.0 * (chord / 2.0).asin() * 6372.797560856
}

/// Query text and the equivalent predicate.
type Condition<T> = (String, Box<dyn Fn(&T) -> bool>);

fn term(random: &mut Random, may_be_fuzzy: bool) -> Condition<String> {
    let own = word(random);
    let letters = |text: &str| text.chars().collect::<Vec<_>>();
    let pattern = match random.below(8) {
        0 => format!("{own}*"),
        1 => format!("*{own}"),
        2 => format!("*{own}*"),
        3 => {
            let pattern: Vec<_> = (0..4).map(|_| random.pick(&['x', 'é', '?', '*'])).collect();
            return (
                format!("w'{}'", String::from_iter(&pattern)),
                Box::new(move |word| fits(&pattern, &letters(word))),
            );
        }
        4 if may_be_fuzzy => {
            return (
                format!("%{own}%"),
                Box::new(move |word| edits(&letters(&own), &letters(word)) <= 1),
            );
        }
        _ => own,
    };
    (
        pattern.clone(),
        Box::new(move |word| fits(&letters(&pattern), &letters(word))),
    )
}

fn leaf(random: &mut Random) -> Condition<Doc> {
    match random.below(9) {
        0 | 1 => {
            let (text, holds) = term(random, true);
            (
                text,
                Box::new(move |doc| doc.texts.iter().flatten().any(&holds)),
            )
        }
        2 => {
            let ((text, holds), field) = (term(random, true), random.below(2));
            (
                format!("@{}:{text}", ["t", "u"][field]),
                Box::new(move |doc| doc.texts[field].iter().any(&holds)),
            )
        }
        3 => {
            let words: Vec<String> = (0..2 + random.below(2))
                .map(|_| random.pick(&["x", "y", "z", "xy", "zé"]).into())
                .collect();
            let text = format!("@t:\"{}\"", words.join(" "));
            (
                text,
                Box::new(move |doc| {
                    doc.texts[0]
                        .windows(words.len())
                        .any(|window| window == words)
                }),
            )
        }
        4 => {
            let ((text, first), slop, in_order) =
                (term(random, true), random.below(3), random.below(2) == 0);
            let holds = move |doc: &Doc| {
                let words = || doc.texts[0].iter().enumerate();
                let near = |a: usize, b: usize| {
                    a != b && a.abs_diff(b) <= slop + 1 && (a < b || !in_order)
                };
                words().any(|(a, word)| {
                    first(word) && words().any(|(b, word)| word == "y" && near(a, b))
                })
            };
            (
                format!("@t:({text} y)=>{{$slop:{slop};$inorder:{in_order}}}"),
                Box::new(holds),
            )
        }
        5 => {
            let tags: Vec<_> = (0..random.pick(&[1, 2, 12]))
                .map(|_| term(random, false))
                .collect();
            let text = tags
                .iter()
                .map(|(text, _)| &text[..])
                .collect::<Vec<_>>()
                .join(" | ");
            (
                format!("@g:{{{text}}}"),
                Box::new(move |doc| tags.iter().any(|(_, holds)| doc.tags.iter().any(holds))),
            )
        }
        6 => {
            let low = random.below(220) as f64 - 110.0;
            let high = low + random.pick(&[0.0, 1.0, 9.0, 150.0]);
            (
                format!("@n:[({low} {high}]"),
                Box::new(move |doc| doc.numbers.iter().any(|own| low < *own && *own <= high)),
            )
        }
        7 => {
            let (centre, radius) = (place(random), random.pick(&[20.0, 150.0, 9000.0]));
            let text = format!("@l:[{} {} {radius} km]", centre.0, centre.1);
            (
                text,
                Box::new(move |doc| kilometres(doc.place, centre) <= radius),
            )
        }
        _ => ("ismissing(@g)".into(), Box::new(|doc| doc.tags.is_empty())),
    }
}

fn condition(random: &mut Random, depth: usize) -> Condition<Doc> {
    let choice = if depth == 0 { 9 } else { random.below(9) };
    let count = match choice {
        0 | 1 => 1,
        2..=5 => 2 + random.below(2),
        6 if depth < 3 => 10,
        _ => return leaf(random),
    };
    let operands: Vec<_> = (0..count).map(|_| condition(random, depth - 1)).collect();
    let texts: Vec<_> = operands
        .iter()
        .map(|(text, _)| format!("({text})"))
        .collect();
    match choice {
        0 => (
            format!("-{}", texts[0]),
            Box::new(move |doc| !operands[0].1(doc)),
        ),
        1 => (format!("~{}", texts[0]), Box::new(|_| true)),
        2..=4 => (
            texts.join(" "),
            Box::new(move |doc| operands.iter().all(|(_, holds)| holds(doc))),
        ),
        _ => (
            texts.join("|"),
            Box::new(move |doc| operands.iter().any(|(_, holds)| holds(doc))),
        ),
    }
}

fn check(random: &mut Random, index: &Index, rebuilt: &Index, model: &BTreeMap<usize, Doc>) {
    let (text, holds) = condition(random, 3);
    let hides = random.below(4) == 0;
    let accept = |key: &[u8]| !number(key).is_multiple_of(3);
    let search = Search {
        min_prefix: 1,
        accept: hides.then_some(&accept),
        ..Search::default()
    };
    let find = |search: Search<'_>| run(index, &text, b"", &search).unwrap();
    let mut expected: Vec<usize> = model
        .keys()
        .copied()
        .filter(|key| holds(&model[key]) && !(hides && key % 3 == 0))
        .collect();
    expected.sort_by_key(|key| model[key].written);
    assert_eq!(
        keys(
            index,
            &find(Search {
                order: Order::Written,
                ..search
            })
        ),
        expected,
        "{text}"
    );
    assert_eq!(
        find(Search { limit: 0, ..search }).total,
        expected.len(),
        "{text}"
    );

    let ascending = random.below(2) == 0;
    if !ascending {
        expected.reverse();
    }
    let rank = |key: &usize| {
        model[key]
            .numbers
            .first()
            .map_or(i64::MAX, |own| *own as i64 * if ascending { 1 } else { -1 })
    };
    expected.sort_by_key(rank);
    let first = find(Search {
        order: Order::Field {
            field: 3,
            ascending,
        },
        limit: 7,
        ..search
    });
    assert_eq!(
        (first.total, keys(index, &first)),
        (expected.len(), expected[..expected.len().min(7)].to_vec()),
        "{text}"
    );

    // A limited search returns a prefix of the full ranking, and scores do not depend on the
    // index's history.
    let search = Search {
        scorer: random.pick(&[Scorer::Bm25Std, Scorer::DisMax, Scorer::TfIdf]),
        ..search
    };
    let all = find(search);
    assert_eq!(
        find(Search { limit: 5, ..search }).hits,
        all.hits[..all.total.min(5)],
        "{text}"
    );
    assert!(all.hits.is_sorted_by(|a, b| a.score >= b.score), "{text}");
    if search.scorer != Scorer::TfIdf && !text.contains("@n") && !text.contains("@l") {
        assert_eq!(
            keys(rebuilt, &run(rebuilt, &text, b"", &search).unwrap()),
            keys(index, &all),
            "{text}"
        );
    }
}

#[test]
fn queries_agree_with_the_model_while_the_index_grows_and_shrinks() {
    let mut random = Random(1);
    let (mut own, mut model, mut written) = (index(SCHEMA, &[]), BTreeMap::new(), 0);
    for (writes, removals) in [(20, 1), (2500, 0), (2500, 5), (6000, 9), (1500, 1)] {
        for _ in 0..writes {
            let key = random.below(1500);
            written += 1;
            if random.below(10) < removals {
                assert_eq!(
                    own.remove(key.to_string().as_bytes()),
                    model.remove(&key).is_some()
                );
                continue;
            }
            let mut doc = Doc::new(&mut random, written);
            if let Some(Doc { texts, .. }) = model.get(&key)
                && random.below(2) == 0
            {
                doc.texts[0].clone_from(&texts[0]);
            }
            doc.put(&mut own, key);
            model.insert(key, doc);
        }
        let mut rebuilt = index(SCHEMA, &[]);
        let mut docs: Vec<_> = model.iter().collect();
        docs.sort_by_key(|(_, doc)| doc.written);
        docs.iter()
            .for_each(|(key, doc)| doc.put(&mut rebuilt, **key));
        let counts = |index: &Index| {
            (
                index.len(),
                index.stats().terms,
                index.stats().records,
                index.stats().positions,
            )
        };
        assert_eq!(counts(&own), counts(&rebuilt));
        (0..100).for_each(|_| check(&mut random, &own, &rebuilt, &model));
    }
}

#[test]
fn memory_is_stable_under_updates_and_freed_by_removals() {
    let (mut random, mut index) = (Random(2), index(SCHEMA, &[]));
    let empty = index.memory();
    let mut write_all = |index: &mut Index| {
        (0..4000).for_each(|key| Doc::new(&mut random, 0).put(index, key));
        index.memory()
    };
    let first = write_all(&mut index);
    let later = (0..4).map(|_| write_all(&mut index)).max().unwrap();
    assert!(later < first * 5 / 4, "{first} {later}");
    (0..4000).for_each(|key| assert!(index.remove(key.to_string().as_bytes())));
    assert_eq!(index.memory(), empty);
}

#[test]
fn rejected_document_is_removed_from_the_index() {
    let mut index = index("SCHEMA t TEXT n NUMERIC", &[&["word", "1"]]);
    let rejected = index
        .put(b"0", &Document::new(&["word".into(), "one".into()]))
        .unwrap_err();
    assert_eq!(
        (rejected.field, &rejected.message[..]),
        (1, "Invalid numeric value: 'one'")
    );
    assert_eq!((index.len(), index.stats().records), (0, 0));
}
