//! Tests of queries, aggregations, cursors and suggestions. Each script line is a command and its
//! expected reply.

use std::borrow::Cow;

use holdfast_engine::boxed::{self, Item, LoadItems, SaveItems};
use holdfast_engine::{Mode, ValueRef};
use holdfast_fixtures::Node;
use holdfast_resp::Proto;

/// Like [`Node::script`], but uses `->` as the separator because queries contain `=>`.
#[track_caller]
fn check(node: &mut Node, script: &str) {
    for line in script.lines().map(str::trim).filter(|it| !it.is_empty()) {
        let (command, wanted) = line.split_once(" -> ").expect(line);
        assert_eq!(node.run(command), wanted, "{command}");
    }
}

fn shop() -> Node {
    let mut node = Node::new(false, 1);
    let script = "
        FT.CREATE h PAYLOAD_FIELD pay SCHEMA title TEXT SORTABLE body TEXT kind TAG price NUMERIC place GEO -> OK
        HSET a title 'Red Shoes' body 'shoes for running far' kind b price 80.50 place 13.4,52.5 pay p -> 6
        HSET b title 'blue shoes' body walking kind A price 9 place 2.35,48.85 -> 5
        HSET c title 'Green hat' kind c -> 2";
    check(&mut node, script);
    node
}

#[test]
fn search_options_shape_the_reply() {
    let script = r##"
        FT.SEARCH h hat -> [1 "c" ["title" "Green hat" "kind" "c"]]
        FT.SEARCH h shoes NOCONTENT -> [2 "a" "b"]
        FT.SEARCH h * LIMIT 0 0 -> [3]
        FT.SEARCH h * LIMIT 9 5 -> [3]
        FT.SEARCH h running RETURN 6 title AS t price nothing __key -> [1 "a" ["t" "Red Shoes" "price" "80.5" "__key" "a"]]
        FT.SEARCH h running RETURN 1 pay WITHPAYLOADS WITHSCORES -> [1 "a" "2" "p" []]
        FT.SEARCH h * SORTBY price DESC RETURN 0 WITHSORTKEYS -> [3 "a" "#80.5" "b" "#9" "c" nil]
        FT.SEARCH h * SORTBY title LIMIT 1 1 NOCONTENT WITHSORTKEYS -> [3 "c" "$green hat"]
        FT.SEARCH h * SORTBY kind DESC LIMIT 1 2 NOCONTENT -> [3 "a" "b"]
        FT.SEARCH h hat SORTBY kind -> [1 "c" ["kind" "c" "title" "Green hat"]]
        FT.SEARCH h * NOCONTENT FILTER price 0 (80.5 -> [1 "b"]
        FT.SEARCH h * NOCONTENT GEOFILTER place 13 52 100 km -> [1 "a"]
        FT.SEARCH h shoes NOCONTENT INKEYS 2 b c -> [1 "b"]
        FT.SEARCH h shoes NOCONTENT INFIELDS 1 body -> [1 "a"]
        FT.SEARCH h run VERBATIM -> [0]
        FT.SEARCH h '@price:[$low 10]' NOCONTENT PARAMS 2 low 5 DIALECT 2 -> [1 "b"]
        FT.SEARCH h hat HIGHLIGHT -> [1 "c" ["title" "Green <b>hat</b>" "kind" "c"]]
        FT.SEARCH h 'red shoes' RETURN 2 title body HIGHLIGHT FIELDS 1 body TAGS < > -> [1 "a" ["body" "<shoes> for running far" "title" "Red Shoes"]]
        FT.EXPLAIN h '@price:[1 2]' -> "NUMERIC {1.000000 <= @price <= 2.000000}\n"
        FT.EXPLAINCLI h '@price:[1 2]' LOAD 1 a -> [NUMERIC {1.000000 <= @price <= 2.000000} ]
        FT.SPELLCHECK h 'hat gren' -> [[TERM "gren" [["0.3333333333333333" "green"]]]]"##;
    check(&mut shop(), script);
}

#[test]
fn bad_arguments_are_refused() {
    let script = "
        FT.SEARCH h * SORTBY x -> (error) Property `x` not loaded nor in schema
        FT.SEARCH h * PARAMS 4 a 1 a 2 -> (error) Duplicate parameter `a`
        FT.SEARCH h * HIGHLIGHT FIELDS 1 x -> (error) No such property `x`
        FT.SEARCH h * LIMIT 0 1000001 -> (error) LIMIT exceeds maximum of 1000000
        FT.SEARCH h * LIMIT 0 -1 -> (error) LIMIT needs two numeric arguments
        FT.SEARCH h * RETURN 9999999999 a -> (error) Bad arguments for RETURN: Expected an argument, but none provided
        FT.SEARCH h * NOCONTENT WHAT -> (error) Unknown argument `WHAT` at position 2 for <main>
        FT.SEARCH h * DIALECT 5 -> (error) DIALECT requires a non negative integer >=1 and <= 4
        FT.SEARCH h * FORMAT EXPAND -> (error) EXPAND format is only supported with RESP3
        FT.AGGREGATE h * RETURN 1 a -> (error) RETURN is not supported on FT.AGGREGATE
        FT.PROFILE h AGGREGATE QUERY * WITHCURSOR -> (error) FT.PROFILE does not support cursor
        FT.SPELLCHECK h gren TERMS INCLUDE x -> (error) Dict does not exist: x";
    check(&mut shop(), script);
}

#[test]
fn queries_fail_instead_of_returning_partial_results() {
    let mut node = shop();
    let script = "
        FT.AGGREGATE h * LOAD 1 price FILTER @price>0 -> (error) price: has no value, consider using EXISTS if applicable
        FT.CONFIG SET MAXAGGREGATERESULTS 2 -> OK
        FT.AGGREGATE h * -> (error) The number of results exceeds maximum of 2";
    check(&mut node, script);
    let large = "x".repeat(1 << 20);
    node.raw(&[b"JSON.SET", b"j", b"$", format!("[\"{large}\"]").as_bytes()]);
    let repeated = format!("FT.SEARCH j * DIALECT 3 RETURN 1 $[0{}]", ",0".repeat(70));
    check(&mut node, "FT.CREATE j ON JSON SCHEMA $.n NUMERIC -> OK");
    assert_eq!(
        node.run(&repeated),
        "(error) The matches of a JSON path are too large"
    );
    node.engine.config_mut().reply_bytes_max = 150;
    let script = "
        FT.SEARCH h * -> (error) ERR reply exceeds the output buffer limit
        FT.AGGREGATE h shoes LOAD * -> (error) The query needs more than 150 bytes of memory";
    check(&mut node, script);
}

#[test]
fn aggregations_read_documents() {
    let script = r#"
        FT.AGGREGATE h * LIMIT 0 0 -> [3]
        FT.AGGREGATE h * LIMIT 1 1 LOAD 1 __key -> [2 ["__key" "b"]]
        FT.AGGREGATE h hat LOAD * -> [1 ["title" "Green hat" "kind" "c"]]
        FT.AGGREGATE h * LOAD * SORTBY 1 @price GROUPBY 0 REDUCE TOLIST 1 @price AS p -> [1 ["p" ["9" "80.50"]]]
        FT.AGGREGATE h running ADDSCORES LOAD 3 @__score AS s -> [1 ["__score" "2" "s" "2"]]
        FT.AGGREGATE h * APPLY upper(@title) AS t SORTBY 1 @t MAX 1 -> [3 ["title" "blue shoes" "t" "BLUE SHOES"]]
        FT.AGGREGATE h * GROUPBY 0 REDUCE SUM 1 @price AS s REDUCE COUNT 0 AS n -> [1 ["s" "89.5" "n" "3"]]
        FT.AGGREGATE h 'red shoes' APPLY matched_terms() AS m -> [1 ["m" ["red" "shoes"]]]"#;
    check(&mut shop(), script);
}

#[test]
fn json_values_depend_on_the_dialect() {
    let mut node = Node::new(false, 1);
    let script = r#"
        FT.CREATE j ON JSON SCHEMA $.name AS name TEXT SORTABLE $.tags[*] AS tags TAG $.n AS n NUMERIC -> OK
        JSON.SET a $ '{"name":"Ann","tags":["x","y"],"n":1.5,"o":{"a":null,"b":true}}' -> OK
        FT.SEARCH j * RETURN 6 name tags $.o.a $.o.b $.x o -> [1 "a" ["name" "Ann" "tags" "x" "$.o.a" nil "$.o.b" "1"]]
        FT.SEARCH j * RETURN 3 name tags n DIALECT 3 -> [1 "a" ["name" "Ann" "tags" "[\"x\",\"y\"]" "n" "[1.5]"]]
        FT.AGGREGATE j * LOAD 1 @n APPLY @n*2 AS d DIALECT 3 -> [1 ["n" "[1.5]" "d" "3"]]
        JSON.SET a $.o 1 -> OK
        FT.SEARCH j * -> [1 "a" ["$" "{\"name\":\"Ann\",\"tags\":[\"x\",\"y\"],\"n\":1.5,\"o\":1}"]]"#;
    check(&mut node, script);
    node.proto = Proto::Resp3;
    let result = r#"{id:"a" extra_attributes:{"tags":["x" "y"] "n":[1.5] "$.o":[1]} values:[]}"#;
    assert_eq!(
        node.run("FT.SEARCH j * RETURN 3 tags n $.o FORMAT EXPAND"),
        format!("{{attributes:[] total_results:1 format:EXPAND results:[{result}] warning:[]}}")
    );
}

/// Vector queries report each document's distance. The test's documents are at distances 9, 4 and 0
/// from the parameter `q`.
#[test]
fn vector_queries_yield_distances() {
    let mut node = Node::new(false, 1);
    let script = r#"
        FT.CREATE v SCHEMA t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 -> OK
        HSET a t one v "\x00\x00\x40\x40" -> 2
        HSET b t 'one two' v "\x00\x00\x00\x40" -> 2
        HSET c t three v "\x00\x00\x00\x00" -> 2
        FT.SEARCH v '*=>[KNN 2 @v $q AS d]' SORTBY d RETURN 2 t d Q -> [2 "c" ["d" "0" "t" "three"] "b" ["d" "4" "t" "one two"]]
        FT.SEARCH v '*=>[KNN 2 @v $q AS t]' Q -> (error) Property `t` already exists in schema
        FT.AGGREGATE v 'one=>[KNN 5 @v $q]' Q -> [1 ["__v_score" "4"] ["__v_score" "9"]]"#;
    let params = r#" PARAMS 2 q "\x00\x00\x00\x00" DIALECT 2"#;
    check(&mut node, &script.replace(" Q ", &format!("{params} ")));
    let profile = node.run(&format!(
        "FT.PROFILE v SEARCH QUERY '*=>[KNN 2 @v $q]'{params}"
    ));
    assert!(profile.contains("[Type VECTOR Time "), "{profile}");
    for (arguments, total, rows) in [
        (
            "SEARCH one VSIM @v $q KNN 2 K 2 COMBINE RRF 2 CONSTANT 0 LIMIT 0 3",
            3,
            r#"["__key" "a" "__score" "1"] ["__key" "b" "__score" "1"] ["__key" "c" "__score" "1"]"#,
        ),
        (
            "SEARCH two VSIM @v $q RANGE 2 RADIUS 5 YIELD_SCORE_AS s COMBINE LINEAR 4 ALPHA 0 BETA 1 LOAD 1 @t",
            2,
            r#"["s" "1" "t" "three"] ["s" "0.2" "t" "one two"]"#,
        ),
        (
            "SEARCH two VSIM @v $q FILTER one LOAD 1 @__key LIMIT 0 1",
            2,
            r#"["__key" "b"]"#,
        ),
        (
            "SEARCH one VSIM @v $q LOAD 1 @t SORTBY 2 @t DESC MAX 1",
            3,
            r#"["t" "three"]"#,
        ),
    ] {
        let reply = node.run(&format!("FT.HYBRID v {arguments}{params}"));
        let wanted = format!("[total_results {total} results [{rows}] warnings [] execution_time ");
        assert!(reply.starts_with(&wanted), "{arguments}: {reply}");
    }
}

#[test]
fn a_profile_counts_the_rows_of_each_step() {
    let reply = shop().run("FT.PROFILE h AGGREGATE QUERY * FILTER strlen(@title)>9");
    let steps = "[Type Index Counter 3] [Type Loader Counter 3] [Type Filter Counter 1]]]]";
    assert!(
        reply.starts_with(r#"[[2 ["title" "blue shoes"]] [[Total"#),
        "{reply}"
    );
    assert!(reply.ends_with(steps), "{reply}");
}

fn open_cursor(node: &mut Node, options: &str) -> String {
    let reply = node.run(&format!(
        "FT.AGGREGATE h * LOAD 1 kind WITHCURSOR COUNT 1 {options}"
    ));
    let id = reply.strip_prefix(r#"[[1 ["kind" "b"]] "#).expect(&reply);
    id.trim_end_matches(']').into()
}

#[test]
fn cursor_is_a_snapshot_visible_only_to_its_user() {
    let mut node = shop();
    let id = open_cursor(&mut node, "");
    node.engine.finding.user = b"other".to_vec();
    let script = "
        FT.CURSOR READ h ID -> (error) Cursor not found
        FT.CURSOR DEL h ID -> (error) Cursor does not exist
        DEL b c -> 2";
    check(&mut node, &script.replace("ID", &id));
    node.engine.finding.user.clear();
    let script = r#"
        FT.CURSOR READ h ID -> [[1 ["kind" "A"]] ID]
        FT.CURSOR READ h ID COUNT 5 -> [[1 ["kind" "c"]] 0]
        FT.CURSOR READ h ID -> (error) Cursor not found"#;
    check(&mut node, &script.replace("ID", &id));
}

#[test]
fn cursors_are_limited_in_number_and_time() {
    let mut node = shop();
    let short = open_cursor(&mut node, "MAXIDLE 10");
    let ids: Vec<String> = (1..128).map(|_| open_cursor(&mut node, "")).collect();
    let refused = "FT.AGGREGATE h * WITHCURSOR -> (error) Too many cursors allocated for index";
    check(&mut node, refused);
    node.now_ms += 10;
    check(
        &mut node,
        &format!("FT.CURSOR READ h {short} -> (error) Cursor not found"),
    );
    open_cursor(&mut node, "");
    check(&mut node, &format!("FT.CURSOR DEL h {} -> OK", ids[0]));
    check(&mut node, "FT.DROPINDEX h -> OK");
    check(
        &mut node,
        &format!("FT.CURSOR READ h {} -> (error) Cursor not found", ids[1]),
    );
}

#[test]
fn hidden_and_expired_keys_are_not_counted() {
    let mut node = shop();
    node.run("PEXPIRE b 5");
    (node.now_ms, node.mode) = (node.now_ms + 10, Mode::Replica);
    node.engine.show_only(Some(Box::new(|key| key != b"a")));
    let script = r#"
        FT.SEARCH h * NOCONTENT LIMIT 0 1 -> [1 "c"]
        FT.SEARCH h * NOCONTENT SORTBY kind -> [1 "c"]
        FT.AGGREGATE h * GROUPBY 0 REDUCE TOLIST 1 @kind AS k -> [1 ["k" ["c"]]]
        FT.SPELLCHECK h runing -> (error) NOPERM No permissions to access all keys of the index"#;
    check(&mut node, script);
}

#[test]
fn phrase_positions_are_bounded() {
    let mut node = Node::new(false, 1);
    node.run("FT.CREATE long SCHEMA t TEXT");
    node.raw(&[b"HSET", b"k", b"t", &b"foo ".repeat(20_000)]);
    let phrase = format!("\"{}\"", "foo ".repeat(100));
    let reply = node.raw(&[b"FT.SEARCH", b"long", phrase.as_bytes(), b"NOCONTENT"]);
    let reply = String::from_utf8_lossy(&reply);
    assert!(reply.contains("needs too much memory"), "{reply}");
}

#[test]
fn memory_of_many_sparse_patterns_is_bounded() {
    let mut node = Node::new(false, 1);
    node.run("FT.CREATE i SCHEMA t TEXT");
    for n in 0..20_000 {
        let word = ["rare1", "rare2"].get(n % 40).unwrap_or(&"other");
        node.run(&format!("HSET {n} t {word}"));
    }
    let mut search = |times| node.run(&format!("FT.SEARCH i '{}'", "rare* ".repeat(times)));
    assert!(search(10).starts_with("[1000 "));
    assert_eq!(search(5000), "(error) The query needs too much memory");
}

#[test]
fn suggestions() {
    let script = r#"
        FT.SUGGET s he -> nil
        FT.SUGADD s Hello 1 PAYLOAD p -> 1
        FT.SUGADD s help 3 -> 2
        FT.SUGADD s hallo 2 -> 3
        FT.SUGADD s Hello 4 INCR -> 3
        FT.SUGGET s HE WITHSCORES WITHPAYLOADS -> ["Hello" "2.5" "p" "help" "1.7320507764816284" nil]
        FT.SUGGET s hal FUZZY -> ["hallo" "Hello" "help"]
        FT.SUGGET s hal FUZZY TRIM MAX 2 -> ["hallo" "Hello"]
        FT.SUGGET s help WITHSCORES -> ["help" "2147483648"]
        FT.SUGADD s help inf -> 3
        FT.SUGADD s help -inf INCR -> (error) ERR invalid score
        FT.SUGDEL s hello -> 0
        FT.SUGDEL s Hello -> 1
        FT.SUGLEN s -> 2
        TYPE s -> trietype0"#;
    check(&mut Node::new(false, 1), script);
}

#[derive(Default)]
struct Items(Vec<Item<'static>>);

impl SaveItems for Items {
    fn integer(&mut self, value: u64) {
        self.0.push(Item::Integer(value));
    }
    fn float(&mut self, value: f32) {
        self.0.push(Item::Float(value));
    }
    fn double(&mut self, value: f64) {
        self.0.push(Item::Double(value));
    }
    fn string(&mut self, bytes: &[u8]) {
        self.0.push(Item::String(Cow::Owned(bytes.to_vec())));
    }
    fn begin_string(&mut self, _: usize) {
        unreachable!()
    }
    fn piece(&mut self, _: &[u8]) {
        unreachable!()
    }
}

impl LoadItems for Items {
    fn next(&mut self) -> Result<Option<Item<'_>>, String> {
        Ok((!self.0.is_empty()).then(|| self.0.remove(0)))
    }
}

#[test]
fn suggestions_are_saved_in_redisearch_format() {
    let mut node = Node::new(false, 1);
    (0..300).for_each(|at| drop(node.run(&format!("FT.SUGADD s w{at} 1.5 PAYLOAD p"))));
    let save = |value: ValueRef<'_>| {
        let (ValueRef::Boxed(value), mut items, mut from) = (value, Items::default(), Some(0))
        else {
            panic!("another type");
        };
        while let Some(at) = from {
            from = value.save_part(at, &mut items);
        }
        items.0
    };
    let items = save(node.engine.resident(0, b"s").expect("the key").0);
    let string = |bytes: &'static [u8]| Item::String(bytes.into());
    let first = [
        Item::Integer(300),
        string(b"w0\0"),
        Item::Double(1.5),
        string(b"p\0"),
    ];
    assert_eq!(items[..4], first);
    let load = boxed::types()
        .find(|it| it.name == "trietype0")
        .expect("the type")
        .load;
    let loaded = load(1, &mut Items(items.clone())).expect("a value");
    assert_eq!(save(loaded.as_ref()), items);
    assert!(load(1, &mut Items(items[..9].to_vec())).is_err());
}
