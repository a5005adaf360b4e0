//! Tests of schema and query parsing.

use holdfast_index::{Index, Query, Schema, Scratch, Search, Summary, Syntax};

use crate::{Random, index, parse, schema};

const SCHEMA: &str = "SCHEMA t TEXT u TEXT INDEXEMPTY g TAG INDEXMISSING n NUMERIC l GEO v VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";

/// Returns the `FT.EXPLAIN` output on one line, or the error message.
fn explain(index: &Index, text: &str, dialect: u8) -> String {
    let syntax = Syntax {
        dialect,
        params: &[(b"p", b"-1.5")],
        no_stopwords: false,
    };
    let query = Query::parse(index.schema(), text.as_bytes(), &syntax);
    match query.and_then(|query| {
        index.explain(
            &query,
            &Search {
                verbatim: true,
                ..Search::default()
            },
        )
    }) {
        Ok(text) => String::from_utf8(text)
            .unwrap()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" "),
        Err(error) => error.0,
    }
}

#[test]
fn queries_parse_according_to_their_dialect() {
    let index = index(SCHEMA, &[]);
    for (dialect, text, expected) in [
        (
            1,
            "x y|z w",
            "UNION { INTERSECT { x y } INTERSECT { z w } }",
        ),
        (1, "-x y", "NOT{ INTERSECT { x y } }"),
        (2, "-x y", "INTERSECT { NOT{ x } y }"),
        (1, "@t:x|y", "@t:UNION { @t:x @t:y }"),
        (2, "@t:x|y", "UNION { @t:x y }"),
        (1, "x|y -z", "INTERSECT { UNION { x y } NOT{ z } }"),
        (2, "x|y -z", "UNION { x INTERSECT { y NOT{ z } } }"),
        (2, "@t:x y*", "@t:INTERSECT { @t:x @t:PREFIX{y*} }"),
        (2, "@t|u:(X\\-Y) the", "@t|u:x-y"),
        (2, "@other:x", "@NULL:x"),
        (
            2,
            "(x y)=>{$slop:1}",
            "INTERSECT { x y } => { $slop: 1; $inorder: false; }",
        ),
        (2, "@n:[(-$p +inf]", "NUMERIC {1.500000 < @n <= inf}"),
        (
            2,
            "@n != $p",
            "NOT{ NUMERIC {-1.500000 <= @n <= -1.500000} }",
        ),
        (
            2,
            "@g:{\"A-b\" | c* | $p}",
            "TAG:@g { a-b PREFIX{c*} -1.5 }",
        ),
        (2, "((*))", "<WILDCARD>"),
        (2, "the", "<empty>"),
        (1, "$p", "Syntax error at offset 0 near p"),
        (2, "$q", "No such parameter `q`"),
        (2, "x y)", "Syntax error at offset 3 near y"),
        (2, "@t:(x|@u:y)", "Syntax error at offset 6 near u"),
        (2, "@l:[1 2 3 yards]", "Invalid GeoFilter unit"),
        (2, "x=>{$weight:-1}", "Invalid value (-1) for `weight`"),
        (
            2,
            "*=>[KNN 1 @v $p AS n]",
            "Property `n` already exists in schema",
        ),
    ] {
        assert_eq!(explain(&index, text, dialect), expected, "{text}");
    }
}

#[test]
fn parameters_are_unescaped_and_may_be_empty() {
    let index = index(SCHEMA, &[&["x\\ y", "", "x-y"]]);
    let total = |text, param: &str| {
        crate::run(&index, text, param.as_bytes(), &Search::default()).map(|found| found.total)
    };
    assert_eq!(total("@t:$p", "X\\ y"), Ok(1));
    assert_eq!(
        [total("@g:{$p}", "x-y"), total("@g:{$p}", "x\\-y")],
        [Ok(1), Ok(1)]
    );
    assert_eq!([total("@u:$p", ""), total("@t:$p", "")], [Ok(1), Ok(0)]);
    assert!(total("@t:\"\"", "").unwrap_err().0.contains("INDEXEMPTY"));
    assert_eq!(
        total("@n:[1 $p]", "-inf").unwrap_err().0,
        "Bad upper range: -inf"
    );
}

#[test]
fn a_deep_query_runs() {
    let index = index(SCHEMA, &[&["x y"]]);
    let text = format!("{}y{}", "x (z|".repeat(84), ")".repeat(84));
    assert_eq!(
        crate::run(&index, &text, b"", &Search::default())
            .unwrap()
            .total,
        1
    );
}

#[test]
fn depth_is_bounded_and_length_does_not_count_as_depth() {
    let index = index(SCHEMA, &[]);
    for opening in ["(", "-", "~", "(x|", "x -("] {
        assert!(
            parse(&index, &opening.repeat(10_000), b"")
                .unwrap_err()
                .0
                .contains("nested")
        );
    }
    for operand in ["x ", "1 ", "x* ", "x|", "-x ", "x=>{$weight:2} ", "@t:x 1|"] {
        parse(&index, &(operand.repeat(5000) + "x"), b"").unwrap();
    }
}

#[test]
fn no_query_panics() {
    let text = "x, \u{e9}y\\ z running\\";
    let index = index(SCHEMA, &[&[text, "", "x,y", "1", "1,1", "aaaa"], &["y x"]]);
    let pieces = "x y z \u{e9} 1 -1 1e999 inf km ( ) ( ) [ ] { } | - ~ * % \" ' w' \\ : ; $p $q $slop $weight @t: @u: @g:{ @n:[ @l:[ \
                  @v:[ @v @n >= => =>{ =>[KNN VECTOR_RANGE AS ismissing(@g) ? \"\"";
    let pieces: Vec<_> = pieces.split(' ').collect();
    let (mut random, mut scratch, mut answered) = (Random(3), Scratch::default(), 0);
    for _ in 0..100_000 {
        let mut query = Vec::new();
        for _ in 0..random.below(9) {
            query.extend(random.pick(&pieces).bytes());
            match random.below(8) {
                0 => query.push(random.below(256) as u8),
                1..5 => query.push(b' '),
                _ => {}
            }
        }
        let params: [(&[u8], &[u8]); 2] = [
            (b"p", b"1234"),
            (b"q", &random.some(5, |random| random.below(256) as u8)),
        ];
        let syntax = Syntax {
            dialect: random.pick(&[1, 2]),
            params: &params,
            no_stopwords: false,
        };
        let Ok(query) = Query::parse(index.schema(), &query, &syntax) else {
            continue;
        };
        let search = Search {
            slop: random.pick(&[None, Some(0)]),
            min_prefix: 0,
            ..Search::default()
        };
        answered += usize::from(index.search(&query, &search, &mut scratch).is_ok());
        index.explain(&query, &search).unwrap();
        index
            .spellcheck(&query, 2, &[], &[], usize::MAX, &|| false)
            .unwrap();
        let summary = Summary {
            fragments: random.below(3),
            len: random.pick(&[0, 2, usize::MAX]),
            separator: b"",
        };
        index.highlighter(&query, &search).unwrap().render(
            0,
            text.as_bytes(),
            None,
            Some(&summary),
        );
    }
    assert!(answered > 10_000, "{answered}");
}

#[test]
fn schema_round_trips_through_arguments() {
    let all = "on json prefix 2 a: b: filter @n>1 language french score 0.5 score_field s stopwords 2 Le la nooffsets schema \
               $.t as t text weight 2.5 nostem withsuffixtrie sortable $.g as g tag separator ; casesensitive indexempty \
               $.n numeric sortable noindex $.l geo indexmissing $.v vector hnsw 8 type int8 dim 3 distance_metric cosine m 4";
    for args in [SCHEMA, all] {
        let schema = schema(args).unwrap();
        assert_eq!(Schema::from_lists(&schema.to_lists()).unwrap(), schema);
    }
}

#[test]
fn bad_schemas_are_refused() {
    for (args, error) in [
        ("ON HASH", "No schema found"),
        (
            "PREFIX 9 a",
            "Bad arguments for PREFIX: Expected an argument, but none provided",
        ),
        ("SCHEMA a TEXT a TAG", "Duplicate field in schema - a"),
        ("SCHEMA a TEXT b", "Field `b` does not have a type"),
        (
            "SCHEMA a VECTOR FLAT 2 DIM 99999",
            "Bad arguments for vector similarity FLAT index dim: Value is outside acceptable bounds",
        ),
    ] {
        assert_eq!(schema(args).unwrap_err().0, error);
    }
    let texts: String = (0..129).map(|at| format!(" f{at} TEXT")).collect();
    assert_eq!(
        schema(&format!("SCHEMA{texts}")).unwrap_err().0,
        "Schema is limited to 128 TEXT fields"
    );
}
