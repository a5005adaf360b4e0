//! The records of RediSearch and valkey-search in RDB files, and the records of the graph file.

use crate::harness::{Seeds, words, written};
use holdfast_engine::boxed::NAME_LETTERS;
use holdfast_index::{Document, Index, Query, SaveCursor, Schema, Scratch, Search, Syntax, Value};
use holdfast_rdb::{Event, RdbReader};
use std::sync::LazyLock;

const MODULES: [&str; 3] = ["ft_index0", "scdtype00", "Vk-Search"];

fn length(number: u64) -> Vec<u8> {
    match number {
        ..64 => vec![number as u8],
        _ => [&[0x81][..], &number.to_be_bytes()].concat(),
    }
}

fn count_definitions(data: &[u8]) -> Option<usize> {
    let (&[module, version], items) = data.split_first_chunk()?;
    let code = |letter| NAME_LETTERS.iter().position(|it| *it == letter).unwrap() as u64;
    let name = MODULES[usize::from(module) % MODULES.len()];
    let id = name.bytes().fold(0, |id, letter| id << 6 | code(letter));
    let id = length(id << 10 | u64::from(version));
    let (mut reader, mut count) = (RdbReader::default(), 0);
    // A checksum of zero is not verified.
    reader.feed(&[&b"REDIS0011\xf7"[..], &id, items, b"\0\xff", &[0; 8]].concat());
    while let Some(event) = reader.poll().ok()? {
        count += usize::from(matches!(event, Event::Definition(..)));
    }
    Some(count)
}

/// The first two bytes select a module and its version. The rest are the items of its record.
pub fn definitions(data: &[u8]) {
    count_definitions(data);
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&[5][..], &length(bytes.len() as u64), bytes].concat()
}

/// Encodes each word as an integer, a double or a terminated string.
fn items(words: &str) -> Vec<u8> {
    let item = |word: &str| match (word.parse(), word.parse::<f64>()) {
        (Ok(number), _) => [vec![2], length(number)].concat(),
        (_, Ok(number)) => [&[4][..], &number.to_le_bytes()].concat(),
        _ => string(format!("{word}\0").as_bytes()),
    };
    words.split(' ').flat_map(item).collect()
}

/// Returns a record of valkey-search with one index, which has one attribute and a supplement.
fn valkey_items(kind: u8, options: &[u8]) -> Vec<u8> {
    let nested = |before: &[u8], tag: u8, inner: &[u8]| {
        [before, &[tag << 3 | 2, inner.len() as u8], inner].concat()
    };
    let attribute = nested(b"\x0a\x01f\x12\x01f", 3, &nested(b"", kind, options));
    let index = b"\x0a\x01i\x12\x01p\x18\x01\x40\x02\x4a\x01,\x50\x01\x5a\x01x\x60\x06";
    let section = nested(b"\x08\x01\x10\x01", 3, &nested(index, 6, &attribute));
    let strings = [&section[..], b"header", b"graph", b""].map(string);
    [items("2 1 1"), strings.concat()].concat()
}

pub fn definition_seeds() -> Seeds {
    let index = |field| {
        items(&format!(
            "1 1 i 83 1 f 0 {field} HASH 1 p 0 0 0 0 1.0 0 1 0 0"
        ))
    };
    let full = "1 1 i 859 1 f 1 $.f 1 9 0 0 2.0 JSON 1 p 1 @f>1 1 $.l 1 $.s 0 1.0 9 \
        1 the 1 word 1 group 5000 1 alias";
    let vector = b"\x08\x02\x18\x03\x20\x01\x32\x06\x08\x08\x10\x09\x18\x07";
    let records = [
        (0, 20, items(full)),
        (0, 24, index("2 1 0")),
        (0, 24, index("8 0 0 1 ")),
        (0, 24, index("32 0 0 1")),
        (0, 25, index("16 0 0 8 0 0 2 1 0")),
        (0, 26, index("16 0 0 8 2 3 0 0 2 1 0 8 16 9 0 7 0.01")),
        (0, 27, index("16 0 0 8 2 1 0 0 2 1 0 8 9 7 0.5 1")),
        (1, 1, items("1 1 d 2 a 1.0 b 1.0")),
        (2, 1, valkey_items(1, vector)),
        (2, 1, valkey_items(3, b"\x0a\x01;\x10\x01")),
        (2, 1, valkey_items(4, b"\x10\x01")),
    ];
    let seed = |(module, version, items): (u8, u8, Vec<u8>)| {
        let seed = [vec![module, version], items].concat();
        assert!(
            count_definitions(&seed) > Some(0),
            "{}",
            seed.escape_ascii()
        );
        seed
    };
    records.map(seed).into()
}

/// With one dimension, a node has the same size whether or not it is quantized.
static SCHEMAS: LazyLock<[Schema; 2]> = LazyLock::new(|| {
    ["L2", "IP"].map(|metric| {
        let text = format!("SCHEMA v VECTOR HNSW 8 M 2 TYPE UINT8 DIM 1 DISTANCE_METRIC {metric}");
        Schema::parse(&words(text.as_bytes(), b' ')).unwrap()
    })
});

fn put(index: &mut Index, keys: &[u8]) {
    for key in keys.chunks(1) {
        index.put(key, &Document::new(&[Value::from(key)])).unwrap();
    }
}

fn save(index: &Index) -> Vec<u8> {
    written(|out| assert!(index.save_graphs(&mut SaveCursor::default(), out)))
}

/// Restores a graph, then changes, searches and saves it.
fn restore(data: &[u8]) -> Option<Vec<u8>> {
    let (&[schema, split], records) = data.split_first_chunk()?;
    let (first, second) = records.split_at_checked(split.into())?;
    let mut index = Index::new(SCHEMAS[usize::from(schema) % SCHEMAS.len()].clone(), 1);
    let mut loader = index.graph_loader();
    loader.read(first, &|| usize::MAX);
    loader.read(second, &|| usize::MAX);
    if index.restore_graphs(&mut loader) == 0 {
        return None;
    }
    put(&mut index, b"abcz");
    index.end_restore(usize::MAX);
    let syntax = Syntax {
        dialect: 2,
        params: &[(b"p", b"b")],
        no_stopwords: false,
    };
    let query = Query::parse(index.schema(), b"*=>[KNN 2 @v $p]", &syntax).unwrap();
    let found = index.search(&query, &Search::default(), &mut Scratch::default());
    assert_eq!((found.unwrap().total, index.graph_len()), (2, 4));
    index.repair(&mut { usize::MAX });
    Some(save(&index))
}

/// The input is `schema: u8 | length of the first record: u8 | two records`.
pub fn graph(data: &[u8]) {
    restore(data);
}

pub fn graph_seeds() -> Seeds {
    let mut seeds = Vec::new();
    for (selector, schema) in (0..).zip(&*SCHEMAS) {
        // The seed of the hash decides which nodes have upper levels.
        for hash_seed in 0..8 {
            let mut index = Index::new(schema.clone(), hash_seed);
            put(&mut index, b"abcde");
            let seed = [vec![selector, 0], save(&index)].concat();
            let with_free_nodes = [vec![selector, 0], restore(&seed).unwrap()].concat();
            seeds.extend([seed, with_free_nodes]);
        }
    }
    seeds
}
