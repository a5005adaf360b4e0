//! The segments of cold values, and the values in their records.
#![no_main]

mod harness;
mod parts {
    pub mod engine;
}

use bytes::Bytes;
use harness::{Parser, Seeds, words, written};
use holdfast_engine::TypeLimits;
use holdfast_rdb::record::{decode, encode};
use holdfast_store::{Scanned, Scanner, record};
use parts::engine::engine_after;

const PARSERS: &[Parser] = &[(raw, segments), (damaged, payloads), (payload, payloads)];
const ID: u128 = 7;

fn scan(file: &[u8], chunk_bytes: usize) -> Vec<Scanned> {
    let mut scanner = Scanner::new(ID, file.len() as u32, chunk_bytes);
    let mut found = Vec::new();
    while let Some((offset, len)) = scanner.wanted() {
        found.extend(scanner.feed(&Bytes::copy_from_slice(&file[offset as usize..][..len])));
    }
    found
}

fn raw(data: &[u8]) {
    assert_eq!(scan(data, 40), scan(data, data.len()));
}

/// Builds a segment with valid checksums, and checks that a changed byte costs exactly its record.
fn damaged(data: &[u8]) {
    let [low, high, mask, chunk_bytes, rest @ ..] = data else {
        return;
    };
    let mut file = Vec::new();
    for word in words(rest, 0) {
        let (key, payload) = word.split_at(word.len() / 2);
        record::append(ID, key, &[payload, &[0][..]].concat(), &mut file);
    }
    let mut expected = scan(&file, file.len());
    assert_eq!(expected.len(), words(rest, 0).len());
    let at = usize::from(u16::from_le_bytes([*low, *high])) % file.len();
    file[at] ^= (*mask).max(1);
    expected.remove(expected.partition_point(|it| it.offset as usize <= at) - 1);
    assert_eq!(scan(&file, usize::from(*chunk_bytes)), expected);
}

fn payload(data: &[u8]) {
    let _ = decode(data, &TypeLimits::default());
}

fn payloads() -> Seeds {
    let commands = [
        "SET k value",
        "HSET k a 1 b two",
        "RPUSH k a 2",
        "SADD k 1 2",
        "SADD k a b",
        "ZADD k 1 a 2.5 b",
        "XADD k 1-1 a b",
        "JSON.SET k $ [1,{}]",
    ];
    Vec::from(commands.map(|command| {
        let (engine, _) = engine_after(command);
        let (stored, _) = engine.stored(0, b"k").unwrap();
        written(|out| encode(stored.resident().unwrap(), out))
    }))
}

fn segments() -> Seeds {
    let mut file = Vec::new();
    for payload in payloads() {
        record::append(ID, b"key", &payload, &mut file);
    }
    vec![file]
}
