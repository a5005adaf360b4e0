//! Tests of the definitions, options and replicated commands of RediSearch and valkey-search.

use holdfast_engine::Mode;
use holdfast_engine::boxed::NAME_LETTERS;
use holdfast_fixtures::Node;
use holdfast_rdb::{DumpCodec, Event, RdbError, RdbReader, ReadOptions};
use holdfast_resp::reply::{self, Reply};

/// See `generate.py`.
const STACK_FILE: &[u8] = include_bytes!("../data/redis-stack.rdb");
const STACK_REPLIES: &str = include_str!("../data/redis-stack.txt");

fn events(file: &[u8], chunk: usize) -> Result<Vec<Event>, RdbError> {
    let (mut reader, mut events) = (RdbReader::with_options(ReadOptions::default()), Vec::new());
    for bytes in file.chunks(chunk) {
        reader.feed(bytes);
        while let Some(event) = reader.poll()? {
            events.push(event);
        }
    }
    reader.end_of_input().map(|()| events)
}

fn load(file: &[u8]) -> Node {
    let (mut node, codec) = (Node::new(false, 1), DumpCodec::default());
    node.engine.set_codec(Box::new(codec.clone()));
    for event in events(file, 1).unwrap() {
        let reply = match event {
            Event::Definition(kind, text) => node.raw(&kind.load(&text)),
            Event::Key { key, value, .. } => {
                node.raw(&[b"RESTORE", &key, b"0", &codec.encode(value.as_ref())])
            }
            _ => continue,
        };
        assert_eq!(reply, b"+OK\r\n");
    }
    node
}

/// Runs lines of the form `command -> reply`.
#[track_caller]
fn check(node: &mut Node, script: &str) {
    for (command, reply) in script.lines().map(|it| it.split_once(" -> ").expect(it)) {
        assert_eq!(node.run(command.trim()), reply, "{command}");
    }
}

#[track_caller]
fn assert_defines(node: &mut Node, command: &str) {
    let mut created = Node::new(false, 1);
    assert_eq!(created.run(command), "OK");
    assert_eq!(node.run("FT._EXPORT"), created.run("FT._EXPORT"));
}

fn length(n: u64) -> Vec<u8> {
    match n {
        ..64 => vec![n as u8],
        _ => [&[0x81][..], &n.to_be_bytes()].concat(),
    }
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&[5][..], &length(bytes.len() as u64), bytes].concat()
}

/// Encodes each word as an integer, a double or a terminated string.
fn items(words: &str) -> Vec<u8> {
    let item = |word: &str| match (word.parse(), word.parse::<f64>()) {
        (Ok(n), _) => [vec![2], length(n)].concat(),
        (_, Ok(x)) => [&[4][..], &x.to_le_bytes()].concat(),
        _ => string(format!("{word}\0").as_bytes()),
    };
    words.split_whitespace().flat_map(item).collect()
}

/// Returns a file with one record of a module, which starts with `head`.
fn file(head: &[u8], name: &str, version: u64, items: &[u8]) -> Vec<u8> {
    let number = |letter| NAME_LETTERS.iter().position(|it| *it == letter).unwrap() as u64;
    let id = name.bytes().fold(0, |id, letter| id << 6 | number(letter));
    [
        b"REDIS0014",
        head,
        &length(id << 10 | version),
        items,
        b"\0\xff",
        &[0; 8],
    ]
    .concat()
}

fn vector_file(version: u64, vector: &str) -> Vec<u8> {
    let index_all = if version >= 24 { "1" } else { "" };
    let words = format!("1 1 i 83 1 v 0 16 0 0 8 {vector} HASH 1 p 0 0 0 0 1.0 0 {index_all} 0 0");
    file(b"\xf7", "ft_index0", version, &items(&words))
}

/// Encodes a short, length-delimited field of a Protocol Buffers message.
fn field(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let bytes = parts.concat();
    assert!(bytes.len() < 128);
    [vec![tag << 3 | 2, bytes.len() as u8], bytes].concat()
}

const VALKEY_INDEX: &str = "FT.CREATE i PREFIX 1 p PUNCTUATION , STOPWORDS 1 x MINSTEMSIZE 6 \
    SCHEMA v VECTOR HNSW 12 TYPE FLOAT32 DIM 2 DISTANCE_METRIC COSINE M 8 EF_CONSTRUCTION 9 \
    EF_RUNTIME 7 n NUMERIC g TAG SEPARATOR ; CASESENSITIVE t TEXT NOSTEM";

/// Returns [`VALKEY_INDEX`] in database 2, as valkey-search encodes it.
fn valkey_index() -> Vec<u8> {
    let attribute = |name: &[u8], kind, options: &[u8]| {
        field(
            6,
            &[
                &field(1, &[name]),
                &field(2, &[name]),
                &field(3, &[&field(kind, &[options])]),
            ],
        )
    };
    [
        b"\x0a\x01i\x12\x01p\x18\x01\x40\x02\x4a\x01,\x50\x01\x5a\x01x\x60\x06".to_vec(),
        attribute(
            b"v",
            1,
            b"\x08\x02\x18\x03\x20\x01\x32\x06\x08\x08\x10\x09\x18\x07",
        ),
        attribute(b"n", 2, b""),
        attribute(b"g", 3, b"\x0a\x01;\x10\x01"),
        attribute(b"t", 4, b"\x10\x01"),
    ]
    .concat()
}

fn valkey_file() -> Vec<u8> {
    let section = [&b"\x08\x01\x10\x02"[..], &field(3, &[&valkey_index()])].concat();
    let strings = [
        &section[..],
        b"header",
        b"graph",
        b"",
        b"",
        b"",
        b"\x08\x02",
    ];
    let items = [items("2 65536 2"), strings.map(string).concat()].concat();
    file(b"\xf7", "Vk-Search", 1, &items)
}

#[test]
fn queries_have_the_replies_of_redis_stack() {
    let mut node = load(STACK_FILE);
    check(&mut node, STACK_REPLIES);
    check(
        &mut node,
        r#"FT.SYNDUMP books -> ["desert" ["sand"] "dune" ["sand"]]"#,
    );
    assert!(node.run("FT._EXPORT").contains(r#""TEMPORARY" "3600""#));
}

#[test]
fn exported_commands_recreate_the_definitions() {
    let (mut node, mut copy) = (load(STACK_FILE), Node::new(false, 1));
    node.script("FT.CREATE odd SCHEMA a TEXT => OK\nFT.ALTER odd SCHEMA ADD sortable TAG => OK");
    let Ok(Some((Reply::Array(lines), _))) = reply::parse(&node.raw(&[b"FT._EXPORT"])) else {
        panic!("no array")
    };
    for line in lines {
        let Reply::Array(words) = line else {
            panic!("{line:?}")
        };
        let words = words.iter().map(|word| match word {
            Reply::Bulk(word) => &word[..],
            _ => panic!("{word:?}"),
        });
        copy.raw(&words.collect::<Vec<_>>());
    }
    assert!(node.engine.catalog.iter().eq(copy.engine.catalog.iter()));
}

#[test]
fn vector_fields_of_each_version_are_read() {
    let graph = "HNSW 12 M 8 EF_CONSTRUCTION 9 EF_RUNTIME 7";
    let vamana = "SVS-VAMANA 14 COMPRESSION LVQ8 GRAPH_MAX_DEGREE 16 CONSTRUCTION_WINDOW_SIZE 9 \
        SEARCH_WINDOW_SIZE 7";
    for (version, stored, given) in [
        (20, "1 0 2 1 99 8 9 7", graph),
        (24, "2 1 0 0 2 1 0 99 8 9 7", graph),
        (25, "0 0 2 1 0", "FLAT 6"),
        (26, "2 1 0 0 2 1 0 8 9 7 0.0", graph),
        (26, "2 3 0 0 2 1 0 8 16 9 0 7 0.01", vamana),
        (
            27,
            "2 1 0 0 2 1 0 999 200 10 0.5 1",
            "HNSW 12 M 512 EPSILON 0.5 RERANK TRUE",
        ),
    ] {
        let vector = format!("{given} TYPE FLOAT32 DIM 2 DISTANCE_METRIC IP");
        let command = format!("FT.CREATE i PREFIX 1 p INDEXALL ENABLE SCHEMA v VECTOR {vector}");
        assert_defines(&mut load(&vector_file(version, stored)), &command);
    }
    let error = events(&vector_file(25, "0 9 2 1 0"), 1).unwrap_err();
    assert!(
        error.reason.starts_with("unsupported search index 'i'"),
        "{error}"
    );
}

#[test]
fn suggestions_of_version_2_are_read() {
    let mut node = load(&file(
        b"\x07\x01s",
        "trietype0",
        2,
        &items("2 ab 1.0 p 0 ac 2.0 q 0"),
    ));
    node.script(r#"FT.SUGGET s a WITHPAYLOADS => ["ac" "q" "ab" "p"]"#);
}

#[test]
fn indexes_of_valkey_search_arrive_in_their_database() {
    let mut node = load(&valkey_file());
    node.db = 2;
    assert_defines(&mut node, VALKEY_INDEX);
    let update = |node: &mut Node, entry: &[u8]| {
        (node.db, node.mode) = (0, Mode::Apply);
        assert_eq!(
            node.raw(&[b"FT.INTERNAL_UPDATE", b"{2}i", entry, b""]),
            b"+OK\r\n"
        );
        node.db = 2;
    };
    update(&mut node, b"\x08\x02");
    node.script("FT._LIST => []");
    update(&mut node, &field(4, &[&field(2, &[&valkey_index()])]));
    assert_defines(&mut node, VALKEY_INDEX);
}

#[test]
fn supplements_are_not_buffered() {
    let items = [
        items("2 65536 1"),
        string(b"\x08\x02\x10\x01"),
        string(b"h"),
        vec![5],
        length(1 << 30),
    ];
    let (file, mut reader) = (
        file(b"\xf7", "Vk-Search", 1, &items.concat()),
        RdbReader::default(),
    );
    reader.feed(&file);
    while reader.poll().unwrap().is_some() {}
    assert_eq!(reader.offset(), file.len() as u64);
}

#[test]
fn damaged_definitions_never_panic() {
    for good in [
        STACK_FILE,
        &valkey_file(),
        &vector_file(26, "2 3 0 0 2 1 0 8 16 9 0 7 0.01"),
    ] {
        for at in 0..good.len() {
            for byte in [0, 0x3f, 0x81, good[at] ^ 1] {
                let mut bytes = good.to_vec();
                bytes[at] = byte;
                let _ = events(&bytes, 100);
            }
        }
    }
}

#[test]
fn commands_of_a_redis_8_primary_are_applied() {
    let mut node = Node::new(false, 1);
    assert!(node.run("_FT.DICTADD d a").contains("only from a primary"));
    node.mode = Mode::Apply;
    node.script(
        r#"_FT._CREATEIFNX i SCHEMA t TEXT => OK
        _FT._ALTERIFNX i SCHEMA ADD n NUMERIC => OK
        _FT._ALIASADDIFNX a i => OK
        _FT.ALIASUPDATE b i => OK
        _FT._ALIASDELIFX a => OK
        _FT.SYNUPDATE i g x y => OK
        _FT.DICTADD d a b => 2
        _FT.DICTDEL d a => 1
        HSET k t x n 1 => 2
        FT.SEARCH b 'y @n:[1 1]' NOCONTENT => [1 "k"]
        _FT._DROPIFX i _FORCEKEEPDOCS => OK
        _FT._DROPINDEXIFX i _FORCEKEEPDOCS => OK
        FT._EXPORT => [["FT.DICTADD" "d" "b"]]"#,
    );
    assert!(!node.effects().iter().any(|it| it.starts_with('_')));
}

#[test]
fn punctuation_and_stem_size_apply_to_documents_and_queries() {
    check(
        &mut Node::new(false, 1),
        r#"FT.CREATE i PUNCTUATION ,_ MINSTEMSIZE 6 SCHEMA my_t TEXT n NUMERIC -> OK
        HSET k my_t 'x.y,e-mail one_two l’eau cats running u@v' n -1 -> 2
        FT.SEARCH i '@my_t:x.y e-mail -mail @n:[-1 +inf]' NOCONTENT DIALECT 2 -> [1 "k"]
        FT.SEARCH i '@n==-1 two_one x.* l’eau run u\@v' NOCONTENT DIALECT 2 -> [1 "k"]
        FT.SEARCH i '"e-mail one two l’eau"' NOCONTENT DIALECT 2 -> [1 "k"]
        FT.SEARCH i '"x.y e-mail"' NOCONTENT DIALECT 1 -> [1 "k"]
        FT.SEARCH i x|mail|eau|cat|u NOCONTENT -> [0]
        FT.CREATE j LANGUAGE malay SCHEMA m TEXT -> OK
        HSET l m makanan -> 1
        FT.SEARCH j makan NOCONTENT -> [1 "l"]"#,
    );
}
