//! Tests of expressions and pipelines over a few fixed documents. Rows are compared as text.

use holdfast_aggregate::{
    Args, Attribute, Budget, Documents, Expression, Plan, Result, Run, Schema, Source, Steps, Text,
    Top, Value, format_general, format_number,
};

fn show(value: &Value) -> String {
    match value {
        Value::Number(number) => format_number(*number),
        Value::Text(text) => String::from_utf8_lossy(text).into(),
        Value::List(items) => format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join("|")),
        _ => "null".into(),
    }
}

/// Evaluates an expression where `@n` is 7, `@t` and `@a\-b` are "Hello", and other properties are
/// missing.
fn evaluate(text: &str) -> String {
    let value = Expression::parse(text.as_bytes()).and_then(|expression| {
        expression.evaluate(&|at| match &expression.properties()[at][..] {
            b"n" => Some(Value::Number(7.0)),
            b"t" | b"a-b" => Some(Value::text(b"Hello")),
            _ => None,
        })
    });
    value.map_or_else(|error| error, |it| show(&it))
}

#[track_caller]
fn check_expressions(cases: &[(&str, &str)]) {
    for (text, wanted) in cases {
        assert_eq!(evaluate(text), *wanted, "{text}");
    }
}

#[test]
fn operators() {
    check_expressions(&[
        ("1+2*3", "7"),
        ("(1+2)*3", "9"),
        ("@n-1-1", "5"),
        ("-@n", "-7"),
        ("2*2^3^2", "1024"),
        ("7.9%3", "1"),
        ("1%0.5", "nan"),
        ("1/0", "nan"),
        ("1/3", "0.333333333333"),
        ("1e20", "1e+20"),
        ("1 || 0 && 0", "1"),
        ("!1 == 2", "1"),
        ("!0 && 0", "0"),
        ("'10' > 9", "1"),
        ("'10' > '9'", "0"),
        ("@t == 1", "0"),
        ("NULL < -inf", "1"),
        ("@t < 1", "Error converting string 'Hello' to number"),
        ("@t + 1", "Could not convert value to a number"),
        ("exists(@x) && @x > 1", "0"),
        ("case(exists(@x), @x, 'none')", "none"),
        ("@x", "x: has no value, consider using EXISTS if applicable"),
    ]);
}

#[test]
fn functions() {
    check_expressions(&[
        ("floor(sqrt(@n)) + CEIL(0.1) + abs(-1) + log2(8)", "7"),
        ("abs(@t)", "nan"),
        ("log(-1)", "-nan"),
        ("log2(-1)", "-nan"),
        ("upper(@a\\-b)", "HELLO"),
        ("lower(1)", "null"),
        ("substr(@t, 1, -1)", "ell"),
        ("substr(@t, -2, 9)", "lo"),
        ("substr(@t, 9, 9)", ""),
        ("contains('aaa', 'aa') + contains('ab', '')", "5"),
        ("startswith(@t, 'He') + strlen('a\\'b')", "4"),
        ("split(' a, b ,,c')", "[a|b|c]"),
        ("split('-a-;b', ';', '-')", "[a|b]"),
        ("format('%s%% %s %s', @n, @t, NULL)", "7% Hello (null)"),
        ("format('%s')", "Not enough arguments for format"),
        ("to_number('1.5') + strlen(to_str(100))", "4.5"),
        ("timefmt(1517417144)", "2018-01-31T16:45:44Z"),
        ("timefmt(1517417144, '%d.%m.%y')", "31.01.18"),
        ("timefmt(1e300)", "null"),
        ("parsetime('2018-01-31T16:45:44Z', '%FT%TZ')", "1517417144"),
        ("parsetime('2018-01-31', '%Y-%m-%d')", "1517356800"),
        ("parsetime('x', '%Y')", "null"),
        ("minute(1517417144)", "1517417100"),
        ("hour(1517417144)", "1517414400"),
        ("day(1517417144)", "1517356800"),
        ("month(1517417144)", "1514764800"),
        ("dayofweek(1517417144)", "3"),
        ("dayofyear(1517417144) + monthofyear(1517417144)", "30"),
        ("year(-1)", "null"),
        ("geodistance('0,0', 0, 1)", "111226.3"),
        ("geodistance(1, 2)", "nan"),
    ]);
}

#[test]
fn bad_expressions_are_refused() {
    let grown = |inner: String| format!("format('%s%s%s%s', {inner}, {inner}, {inner}, {inner})");
    let deep = format!("{}'x'{}", "upper(".repeat(64), ")".repeat(64));
    check_expressions(&[
        ("", "Syntax error at offset 0 near ''"),
        ("1 two", "Syntax error at offset 2 near 'two'"),
        ("'open", "Syntax error at offset 4 near 'open'"),
        ("foo", "Unknown symbol 'foo'"),
        ("foo bar", "Syntax error at offset 4 near 'bar'"),
        ("foo(1)", "Unknown function name 'foo'"),
        ("substr(@t)", "Invalid arguments for function 'substr'"),
        (&"(".repeat(100_000), "Expression is nested too deeply"),
        (&"!".repeat(100_000), "Expression is nested too deeply"),
        (&"-".repeat(100_000), "Expression is nested too deeply"),
        (&"2^".repeat(100_000), "Expression is nested too deeply"),
        (&format!("{}1", "1+".repeat(100_000)), "100001"),
        (&format!("strlen({})", grown(grown("@t".into()))), "80"),
        (&deep, "X"),
    ]);
    let big = Value::text(&vec![b'x'; 20 << 20]);
    let expression = Expression::parse(grown("@t".into()).as_bytes()).unwrap();
    let error = expression.evaluate(&|_| Some(big.clone())).unwrap_err();
    assert_eq!(error, "Expression handles too much text");
}

#[test]
fn numbers_are_formatted_as_in_c() {
    for (value, digits, wanted) in [
        (0.1, 17, "0.10000000000000001"),
        (0.0001, 12, "0.0001"),
        (0.00001, 12, "1e-05"),
        (999_999.5, 6, "1e+06"),
        (100.0, 6, "100"),
        (0.0, 17, "0"),
    ] {
        assert_eq!(format_general(value, digits), wanted);
    }
}

#[test]
fn top_keeps_the_smallest_items() {
    let items: Vec<u32> = (0..500).map(|it| it * 7919 % 503).collect();
    let mut sorted = items.clone();
    sorted.sort_unstable();
    for limit in [0, 1, 2, 10, 499, 500, usize::MAX] {
        let (mut top, mut dropped) = (Top::new(limit), 0);
        (items.iter()).for_each(|it| top.offer(*it, u32::cmp, |_| dropped += 1));
        let kept = top.take(u32::cmp, |_| dropped += 1);
        assert_eq!(kept, sorted[..limit.min(500)]);
        assert_eq!(kept.len() + dropped, 500);
    }
}

/// Schema and documents of a small product catalog. Only `brand` is sortable.
struct Shop;

const ATTRIBUTES: [&str; 3] = ["brand", "price", "tags"];
const PRODUCTS: [(&str, Option<f64>, &str); 5] = [
    ("Acme", Some(10.0), "a,b"),
    ("Bolt", Some(5.0), "b"),
    ("Acme", Some(30.0), "c"),
    ("Bolt", None, ""),
    ("Acme", Some(20.0), "a"),
];

impl Schema for Shop {
    fn attribute(&self, name: &[u8]) -> Option<Attribute> {
        let id = ATTRIBUTES.iter().position(|it| it.as_bytes() == name)?;
        let sortable = id == 0;
        Some(Attribute { id, sortable })
    }
}

impl Documents for Shop {
    fn load(&mut self, document: usize, source: &Source) -> Result<Option<Value>> {
        let (brand, price, tags) = PRODUCTS[document];
        Ok(match source {
            Source::Sortable(_) => Some(Value::text(brand.to_lowercase().as_bytes())),
            Source::Attribute(0) => Some(Value::text(brand.as_bytes())),
            Source::Attribute(1) => price.map(Value::Number),
            Source::Attribute(_) => Some(Value::text(tags.as_bytes())),
            Source::Path(path) if &path[..] == b"__key" => Some(Value::Number(document as f64)),
            _ => None,
        })
    }

    fn load_all(&mut self, document: usize) -> Result<Vec<(Text, Value)>> {
        let field = |(id, name): (usize, &str)| {
            let value = self.load(document, &Source::Attribute(id)).ok()??;
            Some((name.as_bytes().into(), value))
        };
        Ok(ATTRIBUTES
            .into_iter()
            .enumerate()
            .filter_map(field)
            .collect())
    }

    fn random(&mut self, bound: usize) -> usize {
        bound - 1
    }
}

fn aggregate(command: &str, bytes_max: usize) -> Result<String> {
    let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
    let (mut args, mut steps) = (Args::new(&words), Steps::default());
    while steps.parse(&mut args)? {}
    assert!(args.is_done(), "{command}");
    let plan = Plan::new(&steps, &Shop, &[])?;
    let wanted = plan.documents_wanted().min(PRODUCTS.len());
    let mut run = Run::new(plan, Budget::new(bytes_max));
    for document in 0..wanted {
        if run.wants_more() {
            run.add(document, &mut Shop)?;
        }
    }
    let output = run.finish(&mut Shop)?;
    let field = |(name, value)| format!("{}={}", String::from_utf8_lossy(name), show(value));
    let row = |row| output.fields(row).map(field).collect::<Vec<_>>().join(" ");
    Ok(output.rows.iter().map(row).collect::<Vec<_>>().join("; "))
}

#[track_caller]
fn check(command: &str, wanted: &str) {
    let got = aggregate(command, 1 << 20).unwrap_or_else(|error| error);
    assert_eq!(got, wanted, "{command}");
}

#[test]
fn loading() {
    check("LOAD 4 @brand AS b nothing LIMIT 1 2", "b=Bolt; b=Acme");
    check("APPLY @brand AS b LIMIT 0 1", "brand=acme b=acme");
    check("FILTER @brand!='' LOAD 1 @brand LIMIT 0 1", "brand=Acme");
    check(
        "LOAD * APPLY @price*2 AS price LIMIT 0 1",
        "price=20 brand=Acme tags=a,b",
    );
    check(
        "APPLY 1 AS tags LOAD * LIMIT 0 1",
        "tags=1 brand=Acme price=10",
    );
    check(
        "APPLY @price AS p",
        "Property `price` not loaded nor in pipeline",
    );
    check(
        "GROUPBY 0 LOAD *",
        "LOAD cannot be applied after projectors or reducers",
    );
    check(
        "LOAD 1 price FILTER @price>0",
        "price: has no value, consider using EXISTS if applicable",
    );
}

#[test]
fn sorting() {
    check("SORTBY 1 @price", "price=5; price=10; price=20; price=30; ");
    check("SORTBY 2 @price DESC MAX 2", "price=30; price=20");
    check("LIMIT 1 1 SORTBY 3 @brand DESC @price", "brand=bolt");
    check(
        "SORTBY 2 @brand DESC LIMIT 0 1 LOAD 1 __key",
        "brand=bolt __key=3",
    );
    check("SORTBY 1 @price LIMIT 0 0", "");
    check("SORTBY 1 @x", "Property `x` not loaded nor in schema");
    check(
        "SORTBY 1 DESC",
        "MISSING ASC or DESC after sort field (DESC)",
    );
}

#[test]
fn reducing() {
    for (reducer, acme, bolt) in [
        ("COUNT 0", "3", "2"),
        ("SUM 1 @price", "60", "5"),
        ("AVG 1 price", "20", "5"),
        ("MIN 1 @price", "10", "5"),
        ("MAX 1 @price", "30", "5"),
        ("STDDEV 1 @price", "10", "0"),
        ("QUANTILE 2 @price 0.5", "20", "5"),
        ("QUANTILE 2 @price 0", "10", "5"),
        ("COUNT_DISTINCT 1 @price", "3", "1"),
        ("COUNT_DISTINCTISH 1 @brand", "1", "1"),
        ("TOLIST 1 @price", "[10|30|20]", "[5]"),
        ("FIRST_VALUE 1 @tags", "a,b", "b"),
        ("FIRST_VALUE 4 @tags BY @price DESC", "c", "b"),
        ("RANDOM_SAMPLE 2 @price 2", "[10|30]", "[5]"),
    ] {
        let wanted = format!("brand=acme r={acme}; brand=bolt r={bolt}");
        check(&format!("GROUPBY 1 @brand REDUCE {reducer} AS r"), &wanted);
    }
    check(
        "GROUPBY 0 REDUCE SUM 1 @price",
        "__generated_aliassumprice=65",
    );
    check("GROUPBY 0 REDUCE SUM 0", "Missing arguments for SUM");
    check("GROUPBY 0 REDUCE MEDIAN 0", "No such reducer: MEDIAN");
    check(
        "GROUPBY 2 @tags @tags",
        "Property `tags` specified more than once",
    );
}

#[test]
fn lists_are_grouped_by_their_items() {
    let by_tag = "LOAD 1 tags APPLY split(@tags) AS t GROUPBY 1 @t REDUCE COUNT 0 AS n";
    check(by_tag, "t=a n=2; t=b n=2; t=c n=1; t=null n=1");
    let again = format!("{by_tag} FILTER @t GROUPBY 1 @n REDUCE TOLIST 1 @t AS t SORTBY 1 @n");
    check(&again, "n=1 t=[c]; n=2 t=[a|b]");
    check("LIMIT 0 2 GROUPBY 0 REDUCE COUNT 0 AS n", "n=2");
    let many = format!("APPLY split('{}') AS a", "x,".repeat(300));
    let wanted = "A row cannot belong to more than 65536 groups";
    check(&format!("{many} APPLY @a AS b GROUPBY 2 @a @b"), wanted);
}

#[test]
fn pipeline_respects_its_memory_budget() {
    let error = Err("The query needs more than 400 bytes of memory".into());
    assert_eq!(aggregate("LOAD *", 400), error);
    assert_eq!(aggregate("GROUPBY 1 @tags", 400), error);
    assert_eq!(
        aggregate(&format!("APPLY 1 AS {} LIMIT 0 1", "a".repeat(400)), 400),
        error
    );
    let doubling = " APPLY format('%s%s',@a,@a) AS a".repeat(40);
    assert_eq!(
        aggregate(&format!("APPLY 1 AS a{doubling} GROUPBY 0"), 400),
        error
    );
    assert_eq!(
        aggregate("SORTBY 1 @price MAX 1", 400),
        Ok("price=5".into())
    );
    // The budget must cover a set's own allocation, which is much larger than its first value.
    let needed = |reducer: &str| {
        let command = format!("GROUPBY 1 @price REDUCE {reducer} 1 @price AS r");
        let mut budgets = (0..100_000).step_by(50);
        budgets.find(|it| aggregate(&command, *it).is_ok()).unwrap()
    };
    assert!(needed("COUNT_DISTINCT") > needed("SUM") + PRODUCTS.len() * 120);
}
