//! Integration tests of vector sets as key values.

mod commands;
mod files;
mod filters;

use holdfast_engine::Rng;
use holdfast_fixtures::Node;
use holdfast_rdb::DumpCodec;
use holdfast_resp::reply::{self, Reply};

fn node(seed: u64) -> Node {
    let mut node = Node::new(false, seed);
    node.engine.set_codec(Box::new(DumpCodec {
        ignore_checksum: true,
        relaxed: true,
        ..DumpCodec::default()
    }));
    node
}

fn ask(node: &mut Node, line: &str) -> Reply {
    let words = holdfast_testkit::notation::words(line);
    let raw = node.raw(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
    reply::parse(&raw).expect(line).expect(line).0
}

/// Runs a command and returns the strings in its array reply.
fn names(node: &mut Node, line: &str) -> Vec<String> {
    let Reply::Array(items) = ask(node, line) else {
        panic!("{line}: no array");
    };
    let text = |item: &Reply| String::from_utf8_lossy(item.as_bytes().expect(line)).into_owned();
    items.iter().map(text).collect()
}

/// Returns a random vector as `VALUES` arguments.
fn vector(rng: &mut Rng, dims: usize) -> String {
    let numbers = (0..dims).map(|_| format!(" {:.3}", rng.unit() - 0.5));
    format!("VALUES {dims}{}", numbers.collect::<String>())
}

/// Adds the elements `e0`, `e1` and so on to the set `k`, each with its number as the attribute
/// `n`.
fn fill(node: &mut Node, rng: &mut Rng, (len, dims): (usize, usize), options: &str) {
    for n in 0..len {
        let vector = vector(rng, dims);
        let line = format!("VADD k {vector} e{n} SETATTR '{{\"n\":{n}}}' {options}");
        assert_eq!(node.run(&line), "1");
    }
}
