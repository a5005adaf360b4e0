//! Search queries, schemas and field values, aggregation steps and expressions, and the filters of
//! vector sets. Accepted queries and expressions are also executed.
#![no_main]

#[path = "../../../../modules/vector-sets/src/filter/mod.rs"]
mod filter;
mod harness;

use harness::{Parser, Seeds, texts, words};
use holdfast_aggregate::{self as aggregate, Args, Expression, Steps};
use holdfast_index::{Document, Index, Query, Schema, Scratch, Search, Syntax, Value};

const PARSERS: &[Parser] = &[
    (query, query_seeds),
    (schema, || texts(&[SCHEMA])),
    (document, || texts(&DOCUMENTS)),
    (expression, expression_seeds),
    (steps, step_seeds),
    (vector_filter, filter_seeds),
];

const SCHEMA: &str = "ON HASH PREFIX 1 a LANGUAGE english STOPWORDS 1 the SCHEMA \
    t TEXT WEIGHT 2 PHONETIC dm:en g TAG SEPARATOR , INDEXMISSING INDEXEMPTY n NUMERIC SORTABLE \
    p GEO s GEOSHAPE FLAT v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";
const DOCUMENTS: [&str; 3] = [
    "red running shoes;a,b c;1;1,2;POINT(1 1);aaa?bbb?",
    "the shoe is réd 中文;b;-2.5;1.1,2;POLYGON((0 0,0 4,4 4,0 0));ccc@ddd?",
    "blue;;1e9;-170,80;POINT(20 20);eee?fff@",
];

fn put(index: &mut Index, fields: &[u8]) -> bool {
    let mut values = Vec::from_iter(words(fields, b';').into_iter().map(Value::from));
    values.resize_with(6, Value::default);
    index.put(fields, &Document::new(&values)).is_ok()
}

fn empty_index() -> Index {
    Index::new(Schema::parse(&words(SCHEMA.as_bytes(), b' ')).unwrap(), 1)
}

thread_local! {
    static INDEX: Index = {
        let mut index = empty_index();
        assert!(DOCUMENTS.iter().all(|it| put(&mut index, it.as_bytes())));
        index
    };
}

/// The input is a query, optionally followed by a line with the value of `$p`.
fn query(data: &[u8]) {
    let lines = words(data, b'\n');
    let params = [(&b"p"[..], *lines.get(1).unwrap_or(&&b"aaa?bbb?"[..]))];
    INDEX.with(|index| {
        for dialect in [1, 2] {
            let syntax = Syntax {
                dialect,
                params: &params,
                no_stopwords: false,
            };
            let Ok(query) = Query::parse(index.schema(), lines[0], &syntax) else {
                continue;
            };
            let _ = index.explain(&query, &Search::default());
            if let Ok(found) = index.search(&query, &Search::default(), &mut Scratch::default()) {
                assert!(found.hits.len() <= found.total && found.total <= index.len());
            }
        }
    });
}

fn query_seeds() -> Seeds {
    texts(&[
        "red (shoe|-blue) ~the \"running shoes\" 中文",
        "@t|g:(ru* *oes *nn* %%rad%% w'r?d*')",
        "(red shoes)=>{$weight:2;$slop:1;$inorder:true;$phonetic:false}",
        "@g:{a|b\\ c|bb*|\"\"} | ismissing(@g)",
        "@n:[(0 +inf] @n!=$p @n>=1\n5",
        "@p:[1 2 50 km]",
        "@s:[WITHIN $p]|@s:[CONTAINS $p]\nPOLYGON((0 0,0 9,9 9,9 0,0 0),(5 5,5 6,6 6,5 5))",
        "*=>[KNN 2 @v $p EF_RUNTIME 5 AS d]",
        "(red)=>[KNN 1 @v $p HYBRID_POLICY BATCHES BATCH_SIZE 2]",
        "@v:[VECTOR_RANGE 5 $p]=>{$yield_distance_as:d;$epsilon:0.1}",
        &format!("{}red{}", "-(".repeat(120), ")".repeat(120)),
    ])
}

fn schema(data: &[u8]) {
    if let Ok(schema) = Schema::parse(&words(data, b' ')) {
        let lists = schema.to_lists();
        assert_eq!(Schema::from_lists(&lists).unwrap().to_lists(), lists);
    }
}

fn document(data: &[u8]) {
    let mut index = empty_index();
    assert_eq!(put(&mut index, data), index.remove(data));
}

fn expression(data: &[u8]) {
    let values = [
        aggregate::Value::Number(1.7e9),
        aggregate::Value::text(b"1,2"),
        aggregate::Value::Null,
    ];
    if let Ok(expression) = Expression::parse(data) {
        let _ = expression.evaluate(&|at| values.get(at).cloned());
    }
}

fn expression_seeds() -> Seeds {
    texts(&[
        "!(@a+1.5e3*-2^3%4/5>=6)&&@b!='x'||exists(@c)==NULL",
        "format('%s%%%s',to_str(@a),substr(upper(lower(@b)),-1,2))",
        "parsetime(timefmt(@a,'%F %T %z'),'%Y-%m-%d %H:%M:%S %z')",
        "month(@a)+day(@a)+dayofweek(@a)+sqrt(abs(log(@a)))+geodistance(@b,3,4)",
        "case(contains('aa','a'),split('a, b',',',' '),to_number(strlen(matched_terms(1))))",
    ])
}

fn steps(data: &[u8]) {
    let words = words(data, b' ');
    let (mut steps, mut args) = (Steps::default(), Args::new(&words));
    while steps.parse(&mut args) == Ok(true) {}
    steps.largest_limit();
}

fn step_seeds() -> Seeds {
    texts(&[
        "LOAD 3 @a AS b APPLY @b+1 AS c FILTER @c>1 SORTBY 2 @c DESC MAX 5 LIMIT 1 2",
        "GROUPBY 1 @a REDUCE QUANTILE 2 @b 0.5 AS q REDUCE FIRST_VALUE 4 @a BY @b ASC",
    ])
}

/// The input is a filter, followed by lines of attributes.
fn vector_filter(data: &[u8]) {
    let lines = words(data, b'\n');
    if let Ok(filter) = filter::Filter::parse(lines[0]) {
        let mut reused = filter.matcher();
        for attributes in &lines[1..] {
            assert_eq!(
                reused.accepts(attributes),
                filter.matcher().accepts(attributes)
            );
        }
    }
}

fn filter_seeds() -> Seeds {
    let attributes = r#"{"x":{"y":["]"]},"a":-1.5e2,"b":"\u00e9\n","c":[1,"b",true,null]}"#;
    let filters = [
        ".a ** 2 % 7 >= 1 and not (.b == 'x' || false)",
        ".b in [\"a\", 1] or 1 in .c",
    ];
    filters
        .map(|it| format!("{it}\n{attributes}").into())
        .into()
}
