//! `BF.LOADCHUNK`, `CF.LOADCHUNK` and `BF.LOAD`. Accepted filters are also used.

use super::engine::{engine_after, execute};
use crate::harness::{Seeds, words};
use holdfast_engine::Engine;
use holdfast_resp::reply::{self, Reply};
use std::cell::RefCell;

const BLOOM: &str = "BF.MADD k a b c;BF.INFO k;BF.DEBUG k;BF.SCANDUMP k 0";
const CUCKOO: &str = "CF.INSERT k ITEMS a b;CF.COUNT k a;CF.DEL k a;CF.COMPACT k;CF.INFO k";

/// The commands that load the header, load a chunk, and use the filter.
const KINDS: [(&str, &str, &str); 3] = [
    ("BF.LOADCHUNK k 1", "BF.LOADCHUNK", BLOOM),
    ("CF.LOADCHUNK k 1", "CF.LOADCHUNK", CUCKOO),
    ("BF.LOAD k", "BF.LOADCHUNK", BLOOM),
];

thread_local! {
    static ENGINE: RefCell<Engine> = {
        let (mut engine, _) = engine_after("DEL k");
        // `BF.INFO` takes time in proportion to this limit.
        engine.config_mut().bloom.bytes_max = 1 << 17;
        RefCell::new(engine)
    };
}

fn run(engine: &mut Engine, command: &str, last: Option<&[u8]>) -> Vec<u8> {
    let mut argv = words(command.as_bytes(), b' ');
    argv.extend(last);
    execute(engine, &argv)
}

/// Returns the reply to the chunk, if the header is accepted.
fn load_and_use(data: &[u8]) -> Option<Vec<u8>> {
    let (&[kind, len, end @ ..], rest) = data.split_first_chunk::<10>()?;
    let (chunk, header) = rest.split_at_checked(len.into())?;
    let (create, append, uses) = KINDS[usize::from(kind) % KINDS.len()];
    ENGINE.with_borrow_mut(|engine| {
        if run(engine, create, Some(header))[0] == b'-' {
            return None;
        }
        let append = format!("{append} k {}", i64::from_le_bytes(end));
        let reply = run(engine, &append, Some(chunk));
        for command in uses.split(';').chain(["DEL k"]) {
            run(engine, command, None);
        }
        Some(reply)
    })
}

/// The input is `kind: u8 | chunk length: u8 | iterator: i64 LE | chunk | header`.
pub fn load(data: &[u8]) {
    load_and_use(data);
}

fn header(names_redis: bool, commands: &str) -> Vec<u8> {
    let (mut engine, _) = engine_after("DEL k");
    engine.config_mut().names_redis = names_redis;
    let replies = Vec::from_iter(commands.split(';').map(|it| run(&mut engine, it, None)));
    match reply::parse(replies.last().unwrap()) {
        Ok(Some((Reply::Array(pair), _))) => pair[1].as_bytes().unwrap().to_vec(),
        other => panic!("{commands}: {other:?}"),
    }
}

/// Returns a payload of `BF.LOAD` that has one layer of two bytes.
fn valkey_payload() -> Vec<u8> {
    let numbers = |all: &[u64]| Vec::from_iter(all.iter().flat_map(|it| it.to_le_bytes()));
    let layer = [vec![1], numbers(&[2]), vec![3, 0, 0, 0], vec![0; 32 + 2]].concat();
    let rates = numbers(&[0.1, 0.5].map(f64::to_bits));
    let lengths = numbers(&[1, layer.len() as u64]);
    let head = [vec![1, 2, 0, 0, 0], rates, vec![0], lengths].concat();
    [head, layer, numbers(&[0, 2])].concat()
}

pub fn seeds() -> Seeds {
    let bloom = "BF.RESERVE k 0.1 2;BF.MADD k a b c d;BF.SCANDUMP k 0";
    let cuckoo = "CF.RESERVE k 4;CF.INSERT k ITEMS a b c d e;CF.SCANDUMP k 0";
    let headers = [
        (0, header(false, bloom)),
        (0, header(true, bloom)),
        (1, header(true, cuckoo)),
        (2, valkey_payload()),
    ];
    let seed = |(kind, header): (u8, Vec<u8>)| {
        let seed = [&[kind, 2][..], &3_i64.to_le_bytes(), b"ab", &header].concat();
        assert_eq!(load_and_use(&seed).unwrap(), b"+OK\r\n");
        seed
    };
    headers.map(seed).into()
}
