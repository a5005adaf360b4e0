//! Tests of the commands. The expected replies are those of the real JSON modules.

use holdfast_json::{
    Budget, Change, Command, Context, Dialect, Document, MAX_DEPTH, Reply, Rules, Source, apply,
    is_effect, parse, run,
};

use crate::random::Random;

const COMMANDS: [(&str, Command); 23] = [
    ("ARRAPPEND", Command::ArrAppend),
    ("ARRINDEX", Command::ArrIndex),
    ("ARRINSERT", Command::ArrInsert),
    ("ARRLEN", Command::ArrLen),
    ("ARRPOP", Command::ArrPop),
    ("ARRTRIM", Command::ArrTrim),
    ("CLEAR", Command::Clear),
    ("DEBUG", Command::Debug),
    ("DEL", Command::Del),
    ("FORGET", Command::Del),
    ("GET", Command::Get),
    ("MERGE", Command::Merge),
    ("NUMINCRBY", Command::NumIncrBy),
    ("NUMMULTBY", Command::NumMultBy),
    ("NUMPOWBY", Command::NumPowBy),
    ("OBJKEYS", Command::ObjKeys),
    ("OBJLEN", Command::ObjLen),
    ("RESP", Command::Resp),
    ("SET", Command::Set),
    ("STRAPPEND", Command::StrAppend),
    ("STRLEN", Command::StrLen),
    ("TOGGLE", Command::Toggle),
    ("TYPE", Command::Type),
];

fn named(name: &str) -> Command {
    let row = COMMANDS.iter().find(|(other, _)| *other == name);
    row.unwrap_or_else(|| panic!("no command {name}")).1
}

pub fn context(dialect: Dialect) -> Context {
    Context {
        dialect,
        resp3: false,
        is_foreign: false,
        has_copies: true,
        max_size: 0,
        max_depth: 128,
        max_answer: 512 << 20,
        max_output: usize::MAX,
        budget: Budget::default(),
    }
}

fn show(reply: &Reply) -> String {
    match reply {
        Reply::Null => "null".to_owned(),
        Reply::Int(value) => value.to_string(),
        Reply::Double(value) => format!("{value:?}"),
        Reply::Bool(value) => format!("#{value}"),
        Reply::Simple(text) => format!("+{text}"),
        Reply::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Reply::Array(items) => {
            let items: Vec<_> = items.iter().map(show).collect();
            format!("({})", items.join(" "))
        }
        Reply::Map(items) => {
            let items = items.iter();
            let items: Vec<_> = items
                .map(|(name, item)| format!("{}: {}", String::from_utf8_lossy(name), show(item)))
                .collect();
            format!("{{{}}}", items.join(" "))
        }
    }
}

/// Executes a command, and checks that its effects reproduce the result both through `apply` and as
/// ordinary commands, as on a replica that runs the real module.
fn execute(
    context: &Context,
    document: &mut Option<Document>,
    command: Command,
    args: &[&[u8]],
) -> String {
    let context = &Context {
        budget: Budget::default(),
        ..*context
    };
    let before = document.clone();
    let text = |document: &Option<Document>| document.as_ref().map(Document::to_text);
    let outcome = match run(command, context, document, args) {
        Err(fault) => {
            assert_eq!(text(document), text(&before));
            return format!("(error) {}", fault.text());
        }
        Ok(outcome) => outcome,
    };
    match outcome.change {
        Change::None | Change::Unchanged => assert_eq!(text(document), text(&before)),
        Change::Deleted => *document = None,
        Change::Changed(effects) | Change::Replaced(effects, _) => {
            let (mut copy, mut replica) = (before.clone(), before);
            for effect in &effects {
                let args: Vec<_> = effect.args.iter().map(|arg| &arg[..]).collect();
                let command = named(effect.command.strip_prefix("Json.").unwrap());
                assert!(is_effect(effect.command.as_bytes(), &args), "{effect:?}");
                apply(effect.command.as_bytes(), &mut copy, &args).unwrap();
                let mut others = Context {
                    is_foreign: true,
                    ..self::context(context.dialect)
                };
                others.has_copies = false;
                run(command, &others, &mut replica, &args).unwrap();
            }
            assert_eq!(text(&copy), text(document), "{effects:?}");
            assert_eq!(text(&replica), text(document), "{effects:?}");
        }
    }
    show(&outcome.reply)
}

/// Runs a script. Each line is a command, with arguments separated by two spaces, followed by its
/// expected reply.
fn script(dialect: Dialect, lines: &str) {
    let (mut document, mut wrong) = (None, Vec::new());
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command, expected) = line.rsplit_once(" => ").expect("a line has an answer");
        let mut words = command.split("  ");
        let command = named(words.next().unwrap());
        let args: Vec<_> = words.map(str::as_bytes).collect();
        let answer = execute(&context(dialect), &mut document, command, &args);
        if answer != expected {
            wrong.push(format!("{line}\n    but {answer}"));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

const STORE: &str = r#"{"books":[{"title":"A","price":8.95},{"title":"B","price":12.99,"isbn":"1"},{"title":"C","price":9,"isbn":"2"}],"bicycle":{"color":"red","price":19.95}}"#;

#[test]
fn valkey_json_reads() {
    script(
        Dialect::Valkey,
        &format!(
            r#"
            GET => null
            ARRINDEX  .  1 => (error) NONEXISTENT Document key does not exist
            SET  .a  1 => (error) SYNTAXERR A new Valkey key's path must be root
            SET  .  {STORE} => +OK
            GET => {STORE}
            GET  $ => [{STORE}]
            GET  .books[0].title => "A"
            GET  $.books[*].title => ["A","B","C"]
            GET  $.books[-1,0].title => ["C","A"]
            GET  $.books[0:2].title => ["A","B"]
            GET  $.books[::2].title => ["A","C"]
            GET  $.books[2:0:-1].title => ["C","B"]
            GET  $.books[?(@.isbn)].price => [12.99,9]
            GET  $.books[?(@.price<9 || @.isbn=='2')].title => ["A","C"]
            GET  $.books[?(@.isbn=='2' || @.price<9)].title => ["C","A"]
            GET  $.books[?(@.price>=$.books[2].price && @.isbn)].title => ["B","C"]
            GET  $..price => [8.95,12.99,9,19.95]
            GET  $..[?(@.price>10)].price => [12.99,19.95]
            GET  $.bicycle["color","price"] => ["red",19.95]
            GET  $.books[9] => []
            GET  .books[9] => (error) OUTOFBOUNDARIES Array index is out of bounds
            GET  .bicycle[0] => (error) WRONGTYPE JSON element is not an array
            GET  .nothing => (error) NONEXISTENT JSON path does not exist
            GET  $.books[x] => (error) SYNTAXERR Array index is not a number
            GET  $.books[0,] => (error) SYNTAXERR Invalid JSON path
            GET  $.nothing[x => []
            GET  .bicycle.color  .books[0].price => {{".bicycle.color":"red",".books[0].price":8.95}}
            GET  .nothing  $.bicycle.color => {{".nothing":[],"$.bicycle.color":["red"]}}
            GET  indent  -  space  _  .bicycle => {{-"color":_"red",-"price":_19.95}}
            GET  indent  -  $.bicycle => [-{{--"color":"red",--"price":19.95-}}]
            GET  indent => (error) SYNTAXERR Command syntax error
            TYPE  $.books[0].* => (+string +number)
            TYPE  .nothing => null
            OBJKEYS  .bicycle => (color price)
            OBJLEN  $.* => (null 2)
            ARRLEN  .books => 3
            ARRLEN  .bicycle => (error) WRONGTYPE JSON element is not an array
            STRLEN  $.bicycle.* => (3 null)
            RESP  .bicycle => (+{{ (color red) (price 19.95))
            DEBUG  depth => 3
            DEBUG  fields => 15
            DEBUG  nothing => (error) SYNTAXERR Unknown subcommand
            ARRINDEX  .books  {{"title":"A","price":8.95}} => 0
            ARRLEN  .  more => (error) ERR wrong number of arguments
            "#
        ),
    );
}

#[test]
fn valkey_json_writes() {
    script(
        Dialect::Valkey,
        r#"
        SET  .  {"a":1,"a":2}  XX => null
        SET  .  {"n":1,"f":2.50000,"s":"x","b":true,"l":[1,[2],{"m":3}],"o":{}} => +OK
        SET  .  1  NX => null
        SET  .  nonsense => (error) SYNTAXERR Failed to parse JSON string due to syntax error
        SET  .o.x  1  XX => null
        SET  .o.x  1  NX => +OK
        SET  .o.y.z  1 => (error) NONEXISTENT JSON path does not exist
        SET  .n.z  1 => (error) ERROR Cannot insert a member into a non-object value
        SET  .l[7]  1 => (error) OUTOFBOUNDARIES Array index is out of bounds
        SET  $.o["a b"]  "é\u0001" => +OK
        GET  .o => {"x":1,"a b":"é\u0001"}
        NUMINCRBY  .n  1 => 2
        NUMINCRBY  .n  0.5 => 2.5
        NUMINCRBY  .n  0.5 => 3
        NUMMULTBY  .f  1 => 2.5
        NUMMULTBY  .f  1e400 => (error) WRONGTYPE Value is not a number
        NUMMULTBY  $.*  2 => [6,5,null,null,null,null]
        NUMINCRBY  .n  9223372036854775807 => 9.2233720368547758e+18
        NUMINCRBY  .s  1 => (error) WRONGTYPE JSON element is not a number
        NUMINCRBY  .x  1 => (error) NONEXISTENT JSON path does not exist
        SET  .n  1.79e308 => +OK
        NUMMULTBY  .n  2 => (error) OVERFLOW Multiplication would overflow
        TOGGLE  .b => false
        TOGGLE  $.* => (null null null 1 null null)
        STRAPPEND  .s  "yz" => 3
        STRAPPEND  .s  1 => (error) WRONGTYPE Value is not a string
        ARRAPPEND  .l  4  "5" => 5
        ARRINSERT  .l  -1  0 => 6
        ARRINSERT  .l  7  0 => (error) OUTOFBOUNDARIES Array index is out of bounds
        ARRINSERT  .l  x  0 => (error) WRONGTYPE Value is not an integer
        GET  .l => [1,[2],{"m":3},4,0,"5"]
        ARRPOP  .l => "5"
        ARRPOP  .l  0 => 1
        ARRPOP  $..m => (null)
        ARRTRIM  .l  1  2 => 2
        ARRTRIM  .l  5  9 => 0
        ARRPOP  .l => null
        DEL  $.o.* => 2
        CLEAR  $.* => 4
        GET => {"n":0.0,"f":0,"s":"","b":false,"l":[],"o":{}}
        MERGE  .  {"n":null,"o":{"p":{"q":1,"r":null}},"l":2} => +OK
        GET => {"f":0,"s":"","b":false,"l":2,"o":{"p":{"q":1}}}
        SET  $..q  {"q":{"q":2}} => +OK
        SET  $..q  [0] => +OK
        DEL  .nothing => 0
        DEL  $..q => 1
        DEL => 1
        GET => null
        SET  .  {"a":{"a":{"a":1}}} => +OK
        DEL  $..a => 3
        GET => {}
        SET  .  [0,1,2,3,4,5,6,7,8,9] => +OK
        DEL  $[1,4,7,0,0,3,3] => 5
        NUMINCRBY  $[0,0]  10 => [12]
        GET => [12,5,6,8,9]
        "#,
    );
}

#[test]
fn redis_json_reads() {
    script(
        Dialect::Redis,
        &format!(
            r#"
            GET => null
            SET  $.a  1 => (error) ERR new objects must be created at the root
            SET  $  {STORE} => +OK
            GET  books[0].title => "A"
            GET  $..price => [8.95,12.99,9,19.95]
            GET  $.books[?(@.price>9)].title => ["B"]
            GET  $.books[?(@.title=~"[AB]" && !(@.isbn))] => (error) Error occurred on position 29, "$.books[?(@.title=~"[AB]" &&  ---->>>> !(@.isbn))]", expected one of the following: a value, a path.
            GET  $.books[?(@.title=~"[AB]")].price => [8.95,12.99]
            GET  $.books[?(@.isbn!="2")].title => ["A","B"]
            GET  $.books[1,2].price => [12.99,9]
            GET  format  EXPAND  $ => (error) ERR FORMAT argument is not supported on RESP2
            GET  .books[0].title  format  EXPAND => "A"
            GET  .nothing => (error) ERR Path '$.nothing' does not exist
            GET  $.nothing => []
            GET  .bicycle.color  $.bicycle.price => {{".bicycle.color":["red"],"$.bicycle.price":[19.95]}}
            TYPE  $.books[2].* => (string integer string)
            OBJLEN  .books => (error) WRONGTYPE wrong type of path value - expected object but found array
            OBJKEYS  $.* => (null (color price))
            ARRLEN  .bicycle => (error) ERR Path '.bicycle' does not exist or not an array
            ARRINDEX  $.books[*]  1 => (null null null)
            STRLEN  $.bicycle.color => (3)
            RESP  $.bicycle => ((+{{ color red price 19.95))
            "#
        ),
    );
}

#[test]
fn redis_json_calculates_for_resp3() {
    let context = Context {
        resp3: true,
        ..context(Dialect::Redis)
    };
    let mut document = None;
    execute(
        &context,
        &mut document,
        Command::Set,
        &[b"$", br#"{"n":1,"s":"x"}"#],
    );
    for (path, wanted) in [
        (".n", "(3)"),
        ("$.n", "(5)"),
        (".s", "(null)"),
        (".x", "()"),
    ] {
        let args: &[&[u8]] = &[path.as_bytes(), b"2"];
        let reply = execute(&context, &mut document, Command::NumIncrBy, args);
        assert_eq!(reply, wanted, "{path}");
    }
}

#[test]
fn redis_json_writes() {
    script(
        Dialect::Redis,
        r#"
        SET  $  {"n":1,"f":1e5,"s":"x","b":true,"l":[1,[2],{"m":3}],"o":{}} => +OK
        GET  $.f => [100000.0]
        SET  $.o.x  1  XX => null
        SET  $.o.x  1 => +OK
        SET  $.o.x  1  NX => null
        SET  $..y  1 => (error) Err wrong static path
        SET  $.l[9]  1 => (error) ERR array index out of range
        SET  $.o.y.z  1 => null
        SET  $.o.x  1  maybe => (error) ERR syntax error
        NUMINCRBY  .n  1.5 => 2.5
        NUMINCRBY  $.n  1.5 => [4.0]
        NUMMULTBY  $.*  2 => [8.0,200000.0,null,null,null,null]
        NUMPOWBY  .o.x  3 => 1
        NUMINCRBY  .s  1 => (error) ERR Path '$.s' does not exist or does not contains a number
        TOGGLE  .b => false
        TOGGLE  $.b => (1)
        STRAPPEND  .s  "yz" => 3
        ARRAPPEND  $.l  4  "5" => (5)
        ARRINSERT  .l  1  0 => 6
        ARRINSERT  .l  9  0 => (error) ERR index out of bounds
        ARRPOP  .l => "5"
        ARRPOP  .l  0 => 1
        ARRTRIM  .l  -2  -1 => 2
        GET  .l => [{"m":3},4]
        CLEAR  $.* => 4
        GET => {"n":0,"f":0,"s":"xyz","b":true,"l":[],"o":{}}
        MERGE  $  {"n":null,"o":{"p":1}} => +OK
        MERGE  $.o.q  {"r":null} => +OK
        GET => {"o":{"p":1,"q":{"r":null}},"f":0,"s":"xyz","b":true,"l":[]}
        SET  $  {"a":1,"b":{"c":1,"d":2,"e":3},"f":4} => +OK
        DEL  $.a => 1
        MERGE  $.b  {"c":null} => +OK
        GET => {"f":4,"b":{"e":3,"d":2}}
        SET  $  {"a":{"a":{"a":1}}}} and more => +OK
        DEL  $..a => 1
        GET => {}
        "#,
    );
}

/// Equal values may share memory, but must still be treated as distinct.
#[test]
fn equal_values_remain_distinct() {
    let long = format!("[\"{}\"]", "x".repeat(5000));
    let dialect = Dialect::Valkey;
    script(
        dialect,
        &format!(
            r#"
            SET  .  {{"a":0,"b":0}} => +OK
            SET  $.*  {long} => +OK
            ARRAPPEND  $.*  1 => (2 2)
            GET  $..[1] => [1,1]
            "#
        ),
    );
}

#[test]
fn special_member_names_are_preserved() {
    script(
        Dialect::Valkey,
        r#"
        SET  .  {} => +OK
        MERGE  .  {"a~1b":{"b":1}} => +OK
        SET  $.a~1b.b  2 => +OK
        SET  $.a~1b  3 => +OK
        SET  $.c~1d  4 => +OK
        GET => {"a~1b":3,"c/d":4}
        SET  $["x~01"]  5 => +OK
        SET  $["x~1"]  6 => +OK
        SET  $["x~01"]  7 => +OK
        GET => {"a~1b":3,"c/d":4,"x~1":7}
        "#,
    );
    script(
        Dialect::Redis,
        r#"
        SET  $  {} => +OK
        SET  $["a~1b"]  1 => +OK
        SET  $["a/b"]  2 => +OK
        GET => {"a~1b":1,"a/b":2}
        "#,
    );
    // A name that exceeds the maximum path length.
    let long = "x".repeat(131_100);
    for context in [context(Dialect::Valkey), context(Dialect::Redis)] {
        let mut document = None;
        let nested = format!("{{\"{long}\":1,\"y\":[{{\"{long}\":[2]}}]}}");
        for (command, args, answer) in [
            (Command::Set, &[&b"$"[..], nested.as_bytes()][..], "+OK"),
            (Command::NumIncrBy, &[b"$.*", b"1"], "[2,null]"),
            (Command::ArrAppend, &[b"$.y[0].*", b"1"], "(2)"),
            (Command::Del, &[b"$.y[0].*"], "1"),
        ] {
            assert_eq!(execute(&context, &mut document, command, args), answer);
        }
    }
}

#[test]
fn the_whole_document_is_a_dollar_or_a_dot() {
    script(
        Dialect::Valkey,
        "
        SET  .  [1] => +OK
        DEL   => 0
        GET => [1]
        DEL  $ => 1
        ",
    );
}

/// After an outer value is replaced, nested targets are resolved by name, not by their old index.
#[test]
fn nested_targets_are_set_by_name() {
    for dialect in [Dialect::Valkey, Dialect::Redis] {
        script(
            dialect,
            r#"
            SET  $  {"a":{"a":1}} => +OK
            SET  $..a  [0] => +OK
            GET => {"a":[0]}
            SET  $  {"a":{"a":1}} => +OK
            SET  $..a  {"b":5} => +OK
            GET => {"a":{"b":5}}
            SET  $  {"a":{"a":{"a":1}}} => +OK
            SET  $..a  {"a":5} => +OK
            GET  $.a => [{"a":{"a":{"a":5}}}]
            SET  $..a  7 => +OK
            GET => {"a":7}
            "#,
        );
    }
}

/// The Redis dialect modifies a value once for each time the path selects it, as RedisJSON does.
#[test]
fn value_selected_twice_changes_twice() {
    script(
        Dialect::Redis,
        r#"
        SET  $  {"s":"a","n":1,"b":true,"l":[]} => +OK
        STRAPPEND  $["s","s"]  "x" => (2 3)
        NUMINCRBY  $["n","n"]  2 => [3,5]
        TOGGLE  $["b","b"] => (0 1)
        ARRAPPEND  $["l","l"]  1 => (1 2)
        GET => {"s":"axx","n":5,"b":true,"l":[1,1]}
        "#,
    );
}

#[test]
fn valkey_json_edge_cases() {
    script(
        Dialect::Valkey,
        r#"
        SET  .  {"n":1000000000,"a":{"b":[2],"x":3},"l":[{"t":"x","b":[1]}],"s":5} => +OK
        NUMMULTBY  .n  1000000000 => 1000000000000000000
        TYPE  .n => +integer
        GET  $.*[?(@.x>1)] => (error) SYNTAXERR Invalid JSON path
        GET  $.s[?(@.b)] => (error) SYNTAXERR Invalid JSON path
        GET  $.a[?(@.x>1)] => [{"b":[2],"x":3}]
        GET  $.a[?(@.b[0]==2)] => []
        GET  $.l[?(@.b[0]==1)].t => ["x"]
        GET  $.l[?(@.b[?(@==1)])].t => ["x"]
        GET  $.l[?(@.t[?(@=="x")])] => []
        GET  $.l[?(@.b[0]<$.s)].t => ["x"]
        GET  $.l[?(@.b[0]<$.a)].t => (error) SYNTAXERR Invalid JSON path
        GET  $[0,0]..a => []
        GET  $["a","a"]..x => [3]
        SET  .new.  1 => +OK
        SET  .new.  1 => (error) SYNTAXERR Invalid object member name
        GET  .new => 1
        GET  newline  |  indent  -  $.none  $.new => {|-"$.none":[|-],|-"$.new":[|--1|-]|}
        "#,
    );
}

/// Inserting into an array at the depth limit must fail.
#[test]
fn inserted_elements_respect_the_depth_limit() {
    let nested = |depth: usize| ["[".repeat(depth), "]".repeat(depth)].concat();
    let inner = |depth: usize| ["$".to_owned(), "[0]".repeat(depth - 1)].concat();
    let valkey = context(Dialect::Valkey);
    let (text, path) = (nested(128), inner(128));
    for (command, args) in [
        (Command::ArrAppend, &[path.as_bytes(), b"[]"][..]),
        (Command::ArrInsert, &[path.as_bytes(), b"0", b"[]"]),
    ] {
        let mut document = None;
        let set = [&b"$"[..], text.as_bytes()];
        execute(&valkey, &mut document, Command::Set, &set);
        let answer = execute(&valkey, &mut document, command, args);
        assert!(answer.contains("nesting limit"), "{answer}");
    }
    // RedisJSON applies the limit only to each supplied value.
    let redis = context(Dialect::Redis);
    let (text, path) = (nested(127), inner(127));
    let mut document = None;
    let set = [&b"$"[..], text.as_bytes()];
    execute(&redis, &mut document, Command::Set, &set);
    let append = [path.as_bytes(), text.as_bytes()];
    let answer = execute(&redis, &mut document, Command::ArrAppend, &append);
    assert_eq!(answer, "(1)");
}

/// An object selected by several indexes is patched only once.
#[test]
fn a_patch_adds_a_member_once() {
    script(
        Dialect::Valkey,
        r#"
        SET  .  [{}] => +OK
        MERGE  $[0,-1].a  1 => +OK
        GET => [{"a":1}]
        "#,
    );
}

/// Executes a command and returns the total size of its effects' arguments.
fn noted(document: &mut Option<Document>, command: Command, args: &[&str]) -> usize {
    let args: Vec<_> = args.iter().map(|arg| arg.as_bytes()).collect();
    let outcome = run(command, &context(Dialect::Valkey), document, &args).unwrap();
    let (Change::Changed(effects) | Change::Replaced(effects, _)) = outcome.change else {
        panic!("nothing has changed");
    };
    let args = effects.iter().flat_map(|effect| &effect.args);
    args.map(|arg| arg.len()).sum()
}

/// A changed member whose name has a leading space is replicated by setting the whole parent
/// object, because other servers cannot parse that name in a path. This must not be repeated for
/// every such member.
#[test]
fn effects_are_bounded_by_document_size() {
    let long = "x".repeat(1000);
    let members = |first: usize, value: &str| {
        let members: Vec<_> = (first..first + 90)
            .map(|at| format!("\" {at}\":{value}"))
            .collect();
        format!("{{{}}}", members.join(","))
    };
    let (text, patch) = (members(0, &format!("\"{long}\"")), members(90, "1"));
    for (command, args) in [
        (Command::Merge, [".", &patch]),
        (Command::Set, ["$.*", "1"]),
    ] {
        let document = &mut None;
        noted(document, Command::Set, &[".", &text]);
        let noted = noted(document, command, &args);
        assert!(noted < 3 * text.len(), "{command:?}: {noted}");
    }
    // Values nested in a replaced value produce no effects of their own.
    let document = &mut None;
    let text = format!("[{}]", vec!["[0]"; 1000].join(","));
    noted(document, Command::Set, &[".", &text]);
    assert!(noted(document, Command::Set, &["$..*", "[]"]) < text.len());
}

/// An impossible effect must fail and leave the document unchanged. Files and other servers can
/// contain arbitrary commands that look like effects.
#[test]
fn impossible_effects_are_refused() {
    let path = ["$".to_owned(), "[0]".repeat(MAX_DEPTH - 1)].concat();
    let nested = ["[".repeat(MAX_DEPTH), "]".repeat(MAX_DEPTH)].concat();
    let rules = Rules {
        source: Source::Copy,
        depth: MAX_DEPTH,
    };
    let (document, _) = parse(nested.as_bytes(), rules).unwrap();
    for (effect, args) in [
        ("Json.FORGET", &["."][..]),
        ("Json.DEL", &["$"]),
        ("Json.ARRTRIM", &[".", "0", "18446744073709551615"]),
        ("Json.SET", &[&path, "[[]]"]),
        ("Json.ARRINSERT", &[&path, "0", "[]"]),
    ] {
        let args: Vec<_> = args.iter().map(|arg| arg.as_bytes()).collect();
        let mut copy = Some(document.clone());
        let result = apply(effect.as_bytes(), &mut copy, &args);
        assert!(result.is_err(), "{effect}");
        assert_eq!(copy.unwrap().to_text(), nested.as_bytes());
    }
}

#[test]
fn effects_are_distinguished_from_client_commands() {
    for (name, args, expected) in [
        ("Json.SET", &["$['a'][0][\"b~1\"]", "1"][..], true),
        ("JSON.SET", &["$['a']", "1"], false),
        ("Json.SET", &["$['a']", "1", "NX"], false),
        ("Json.SET", &["$", "1"], false),
        ("Json.SET", &[".a", "1"], false),
        ("Json.SET", &["$['a','b']", "1"], false),
        ("Json.SET", &["$[\"a\",\"b\"]", "1"], false),
        ("Json.SET", &["$[*]", "1"], false),
        ("Json.DEL", &["$"], false),
        ("Json.DEL", &["."], false),
        ("Json.ARRTRIM", &[".", "0", "-1"], false),
        ("Json.NUMINCRBY", &[".", "1"], false),
    ] {
        let args: Vec<_> = args.iter().map(|arg| arg.as_bytes()).collect();
        assert_eq!(
            is_effect(name.as_bytes(), &args),
            expected,
            "{name} {args:?}"
        );
    }
}

/// Pathological commands must be bounded. Without limits, each would take minutes, exhaust memory
/// or overflow the stack.
#[test]
fn adversarial_commands_are_bounded() {
    let valkey = context(Dialect::Valkey);
    let redis = context(Dialect::Redis);
    let run = |context, document: &mut Option<Document>, command, args: &[&str]| {
        let args: Vec<_> = args.iter().map(|arg| arg.as_bytes()).collect();
        execute(context, document, command, &args)
    };
    let list = |item: &str, times: usize| format!("[{}]", vec![item; times].join(","));
    let document = &mut None;
    run(&valkey, document, Command::Set, &[".", "5"]);
    let filters = "[?(1<@)]".repeat(16_000);
    let answer = run(&valkey, document, Command::Get, &[&format!("${filters}")]);
    assert_eq!(answer, "(error) LIMIT Parser recursion depth is exceeded");
    let filters = "[?@]".repeat(32_000);
    let answer = run(&redis, document, Command::Get, &[&format!("${filters}")]);
    assert_eq!(answer, "(error) LIMIT Parser recursion depth is exceeded");

    run(
        &valkey,
        document,
        Command::Set,
        &[".", &list("[0,0]", 20_000)],
    );
    let answer = run(&valkey, document, Command::Get, &["$[*]..*"]);
    assert_eq!(answer, list("0", 40_000));
    let members = |format: fn(usize) -> String| (0..50_000).map(format).collect::<Vec<_>>();
    let names = members(|at| format!("\"{at}\":0"));
    run(
        &valkey,
        document,
        Command::Set,
        &[".", &format!("{{{}}}", names.join(","))],
    );
    let names = list("\"49999\"", 16_000);
    let answer = run(&valkey, document, Command::Get, &[&format!("${names}")]);
    assert_eq!(answer, "(error) LIMIT Path matches too many values");
    let mut names = members(|at| format!("\"{at}\":0"));
    let object = format!("{{{}}}", names.join(","));
    names.reverse();
    let other = format!("{{{}}}", names.join(","));
    run(
        &valkey,
        document,
        Command::Set,
        &[".", &format!("[{object}]")],
    );
    assert_eq!(
        run(&valkey, document, Command::ArrIndex, &[".", &other]),
        "0"
    );

    run(&valkey, document, Command::Set, &[".", &list("1", 100_000)]);
    let answer = run(&valkey, document, Command::NumIncrBy, &["$[*]", "1"]);
    assert_eq!(answer, list("2", 100_000));
    let long = format!("\"{}\"", "x".repeat(100_000));
    for (command, args) in [
        (Command::Set, &["$[*]", &long][..]),
        (Command::Get, &["indent", &long]),
    ] {
        let answer = run(&valkey, document, command, args);
        assert!(answer.starts_with("(error)"), "{}", &answer[..99]);
    }
    let answer = run(&valkey, document, Command::Get, &["$[99999:0:-1]"]);
    assert_eq!(answer, list("2", 99_999));
    assert_eq!(run(&valkey, document, Command::Del, &["$[1:]"]), "99999");

    let too_long = "(error) ERR string exceeds maximum allowed size (proto-max-bulk-len)";
    let nested = ["[".repeat(120), "]".repeat(120)].concat();
    run(&valkey, document, Command::Set, &[".", &nested]);
    let indent = "x".repeat(10_000_000);
    let get = ["indent", &indent, "."];
    assert_eq!(run(&valkey, document, Command::Get, &get), too_long);
    let get = [&["indent", &indent][..], &["$.none"; 1000]].concat();
    assert_eq!(run(&valkey, document, Command::Get, &get), too_long);
    let resp3 = Context {
        resp3: true,
        ..redis.clone()
    };
    let get = ["format", "EXPAND1", "indent", &indent, "$..*"];
    assert_eq!(run(&resp3, document, Command::Get, &get), too_long);

    let text = format!("[\"{}\"]", "a".repeat(1_000_000));
    run(&redis, document, Command::Set, &["$", &text]);
    let answer = run(&redis, document, Command::Get, &["$[?(@=~\"a{0,5000}b\")]"]);
    assert_eq!(answer, "(error) LIMIT Path matches too many values");

    let answer = run(&redis, document, Command::Get, &["$[?@=~$[0]]"]);
    assert_eq!(answer, "[]");

    let chain = ["{\"a\":".repeat(1000), "{\"b\":1}".into(), "}".repeat(1000)].concat();
    let rules = Rules {
        source: Source::Copy,
        depth: MAX_DEPTH,
    };
    *document = Some(parse(chain.as_bytes(), rules).unwrap().0);
    let path = ["$..[?@.b&&".repeat(20), "@.b".into(), "]".repeat(20)].concat();
    let answer = run(&redis, document, Command::Get, &[&path]);
    assert_eq!(answer, "(error) LIMIT Parser recursion depth is exceeded");

    let elements = list("{\"p\":1}", 4_000);
    let both = format!("{{\"a\":{elements},\"max\":2}}");
    run(&valkey, document, Command::Set, &[".", &both]);
    let answer = run(&valkey, document, Command::Get, &["$.a[?(@.p<$..max)].p"]);
    assert_eq!(answer, list("1", 4_000));
}

/// A reply with many values must respect the reply size limit. A value often needs more memory in a
/// reply than in the document, and a path can select it many times.
#[test]
fn replies_with_many_values_are_limited() {
    let members: Vec<_> = (0..1000).map(|at| format!("\"{at}\":0")).collect();
    let text = format!("[{{{}}}]", members.join(","));
    let often = format!("$[{}]", vec!["0"; 100].join(","));
    for (dialect, command, options) in [
        (Dialect::Valkey, Command::Resp, &[][..]),
        (Dialect::Valkey, Command::ObjKeys, &[]),
        (Dialect::Redis, Command::Resp, &[]),
        (Dialect::Redis, Command::ObjKeys, &[]),
        (Dialect::Redis, Command::Get, &[&b"format"[..], b"EXPAND"]),
    ] {
        let context = Context {
            resp3: true,
            max_answer: 1 << 20,
            ..context(dialect)
        };
        let document = &mut None;
        execute(&context, document, Command::Set, &[b".", text.as_bytes()]);
        for (path, fits) in [("$[0]", true), (often.as_str(), false)] {
            let args = [options, &[path.as_bytes()]].concat();
            let answer = execute(&context, document, command, &args);
            let is_too_long = answer.starts_with("(error) ERR string exceeds");
            assert_eq!(!is_too_long, fits, "{command:?} {path}");
        }
    }
}

#[test]
fn large_patches_apply_correctly() {
    let valkey = context(Dialect::Valkey);
    let object = |members: &mut dyn Iterator<Item = String>| {
        format!("{{{}}}", members.collect::<Vec<_>>().join(","))
    };
    let old = object(&mut (0..3000).map(|at| format!("\"{at}\":0")));
    let patch = object(&mut (1000..4000).rev().map(|at| match at % 2 {
        0 => format!("\"{at}\":null"),
        _ => format!("\"{at}\":{at}"),
    }));
    let kept = (0..1000).map(|at| format!("\"{at}\":0"));
    let changed = (1001..3000).step_by(2);
    let added = (3001..4000).step_by(2).rev();
    let changed = changed.chain(added).map(|at| format!("\"{at}\":{at}"));
    let new = object(&mut kept.chain(changed));
    let document = &mut None;
    execute(&valkey, document, Command::Set, &[b".", old.as_bytes()]);
    execute(&valkey, document, Command::Merge, &[b".", patch.as_bytes()]);
    assert_eq!(execute(&valkey, document, Command::Get, &[]), new);
}

#[test]
fn patches_respect_the_size_limit() {
    let redis = Context {
        max_size: 1000,
        ..context(Dialect::Redis)
    };
    let member = |name: &str| format!("{{\"{name}\":\"{}\"}}", "x".repeat(600));
    let document = &mut None;
    for (name, expected) in [
        ("a", "+OK"),
        ("b", "(error) LIMIT Document size limit is exceeded"),
    ] {
        let patch = member(name);
        let args = [&b"$"[..], patch.as_bytes()];
        let answer = execute(&redis, document, Command::Merge, &args);
        assert_eq!(answer, expected);
    }
}

/// For any command sequence, a failed command leaves the document unchanged, and the effects
/// reproduce every change on a replica.
#[test]
fn random_commands() {
    let paths = [
        ".",
        "$",
        "$.a",
        ".a",
        "$..a",
        "$.*",
        "$..*",
        "$.b[0]",
        ".b[-1]",
        "$.b[1:3]",
        "$.b[0,0,2]",
        "$['a','b']",
        "$..b[?(@>1)]",
        "$.c.d",
        ".c.new",
        "$..[?(@.a)]",
        "$[",
        "$..",
        "a b",
        "$.b[?(@.a==1||@.b!='x')].a",
        "$['it\\'s \"']",
        "$['a/b']",
        "$['~0']",
        ".a~1b",
        "$['~','new~']",
        "",
    ];
    let values = [
        "1",
        "-2.50",
        "\"x\"",
        "null",
        "true",
        "[]",
        "[1,[2,3],{\"a\":1}]",
        "{\"a\":{\"b\":[1,2.5,\"x\"]}}",
        "{\"it's \\\"\":1}",
        "{\"a\":{\"~\":{\"a/b\":1,\"~0\":2},\"~0\":\"x\",\"a~1b\":[1],\"\":{\"a\":[]}}}",
        "{\"\\u0000\":{\"a\":[1]},\"b\\\\\":{\"b\":[1,2]},\" a\":{\"a\":1},\"\\n'\":{\"a\":[0]},\"a\":[[[[2]]]]}",
        "{\"a\":1,\"b\":[1,2,3,4],\"c\":{\"a\":null,\"d\":\"y\"}}",
        "x",
        "9223372036854775807",
        "1e300",
        "0",
        "-1",
        "2",
        "NX",
        "XX",
    ];
    let long = format!(
        "[{}]",
        vec!["{\"a\":[1,2,3],\"b\":\"some text\"}"; 300].join(",")
    );
    // Data that valkey-json may have in its RDB files, but that clients cannot set here.
    let name = [&b"long"[..], &[b'x'; 131_100]].concat();
    let foreign = [
        &b"{\"\xff/~\":[1e999,{\"\xfe'\":\"\xfd\"}],\"a\":{\"b\":-1e400,\"a\":{\"\xff\":[1]}},\"b\":[1,\"\xff\"],\""[..],
        &name,
        b"\":{\"a\":[1,{\"b\":1}]}}",
    ]
    .concat();
    let rules = Rules {
        source: Source::Copy,
        depth: MAX_DEPTH,
    };
    let (foreign, _) = parse(&foreign, rules).unwrap();
    for dialect in [Dialect::Valkey, Dialect::Redis] {
        for seed in 0..40 {
            let mut random = Random::new(seed);
            let (mut document, mut done) = (None, 0);
            for _ in 0..300 {
                let (_, command) = *random.one_of(&COMMANDS);
                let mut args = vec![random.one_of(&paths).as_bytes()];
                for _ in 0..random.below(4) {
                    args.push(match random.below(40) {
                        0 => long.as_bytes(),
                        _ => random.one_of(&values).as_bytes(),
                    });
                }
                if dialect == Dialect::Valkey && random.below(50) == 0 {
                    document = Some(foreign.clone());
                } else if document.is_none() || random.below(20) == 0 {
                    execute(
                        &context(dialect),
                        &mut document,
                        Command::Set,
                        &[b".", random.one_of(&values).as_bytes()],
                    );
                }
                let answer = execute(&context(dialect), &mut document, command, &args);
                done += usize::from(!answer.starts_with("(error)"));
                if document
                    .as_ref()
                    .is_some_and(|document| document.memory() > 1 << 20)
                {
                    document = None;
                }
            }
            assert!(done > 30, "only {done} commands did anything");
        }
    }
}
