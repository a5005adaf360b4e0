//! Tests of the RDB and `DUMP` format.

use std::collections::BTreeSet;

use holdfast_engine::Rng;
use holdfast_engine::boxed::SaveItems;
use holdfast_engine::value::ValueRef;
use holdfast_rdb::DumpCodec;
use holdfast_resp::reply::Reply;

use crate::{ask, fill, node, vector};
use holdfast_fixtures::Node;

/// Payloads dumped by Redis 8.0.2 and 8.8.0 after the commands in [`add`].
const PAYLOADS: [(&str, &str, &str); 3] = [
    (
        "",
        "Q8",
        "0781bde72da2bb1eb400020302020250010202050162050005039a7f0d02060203020002010220020102813f474bb540\
         cd861305016105077b226e223a317d05032a557f02060201020002010220020302813f4d41b2406f7751000c008364a1\
         82cb139ac1",
    ),
    (
        "REDUCE 2",
        "NOQUANT",
        "0781bde72da2bb1eb400020202020250000203020305c30f18043acd133f3ae0050300bf200f003f05016205000508c8\
         f4313ec71a7cbf020b020302800100000102010220020102813f92c21b0000000002010210020102813f92c21b000000\
         000280409f773c05016105077b226e223a317d0508e8dc723f9be8a13e020b020102800100000102010220020302813f\
         92c21b0000000002010210020302813f92c21b0000000002804069b1e9000e0028ef76df8a979478",
    ),
    (
        "",
        "BIN",
        "0781bde72da2bb1eb4000203020202500202020501620500050806000000000000000207020302800100000002010220\
         020102813f2aaaab00000000028040cd861305016105077b226e223a317d050807000000000000000207020102800100\
         000002010220020302813f2aaaab000000000280406f7751000e00473b37cf4e7dfe43",
    ),
];

fn add(node: &mut Node, reduce: &str, quantization: &str) {
    node.script(&format!(
        "VADD k {reduce} VALUES 3 1 2 3 a {quantization} SETATTR '{{\"n\":1}}' => 1
        VADD k {reduce} VALUES 3 0 0 1 gone {quantization} => 1
        VADD k {reduce} VALUES 3 -4 5 0.5 b {quantization} => 1
        VREM k gone => 1"
    ));
}

fn bytes(hex: &str) -> Vec<u8> {
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("digits");
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn dump(node: &mut Node, key: &str) -> Vec<u8> {
    match ask(node, &format!("DUMP {key}")) {
        Reply::Bulk(payload) => payload.to_vec(),
        other => panic!("DUMP has failed: {other:?}"),
    }
}

/// Restores the payload as the set `k`. Returns whether it succeeded.
fn restore(node: &mut Node, payload: &[u8]) -> bool {
    node.raw(&[b"RESTORE", b"k", b"0", payload, b"REPLACE"]) == b"+OK\r\n"
}

#[test]
fn redis_payloads_equal_locally_built_sets() {
    for (reduce, quantization, payload) in PAYLOADS {
        let (mut ours, mut theirs) = (node(1), node(2));
        add(&mut ours, reduce, quantization);
        assert!(restore(&mut theirs, &bytes(payload)), "{quantization}");
        assert!(
            ours.engine.digest() == theirs.engine.digest(),
            "{quantization}"
        );
        assert!(theirs.run("VLINKS k a").ends_with("[\"b\"]]"));
        assert!(
            theirs
                .run("VINFO k")
                .ends_with("attributes-count 1 vset-uid 0 hnsw-max-node-uid 3]")
        );
    }
}

/// Builds a set of 700 elements that has free node ids and one-way links.
fn set_after_removals() -> Node {
    let (mut node, mut rng) = (node(1), Rng::new(2));
    fill(&mut node, &mut rng, (1000, 24), "M 4 EF 30");
    for n in 0..300 {
        node.run(&format!("VREM k e{}", n * 3));
    }
    node
}

#[test]
fn dump_and_restore_preserve_all_links() {
    let (mut before, mut after) = (set_after_removals(), node(5));
    assert!(restore(&mut after, &dump(&mut before, "k")));
    assert!(before.engine.digest() == after.engine.digest());
    for n in 0..1000 {
        let links = |node: &mut Node| {
            let text = node.run(&format!("VLINKS k e{n}"));
            let level = |it: &str| it.split(['[', ' ']).map(String::from).collect();
            text.split(']')
                .map(level)
                .collect::<Vec<BTreeSet<String>>>()
        };
        assert_eq!(links(&mut before), links(&mut after));
    }
}

#[test]
fn large_projection_round_trips() {
    let (mut before, mut after) = (node(1), node(2));
    let line = format!("VADD k REDUCE 70 {} a", vector(&mut Rng::new(1), 300));
    assert_eq!(before.run(&line), "1");
    assert!(restore(&mut after, &dump(&mut before, "k")));
    assert!(before.engine.digest() == after.engine.digest());
}

/// Collects the integers of a serialized value.
#[derive(Default)]
struct Integers(Vec<u64>);

impl SaveItems for Integers {
    fn integer(&mut self, value: u64) {
        self.0.push(value);
    }
    fn float(&mut self, _: f32) {}
    fn double(&mut self, _: f64) {}
    fn string(&mut self, _: &[u8]) {}
    fn begin_string(&mut self, _: usize) {}
    fn piece(&mut self, _: &[u8]) {}
}

/// Every link in a saved vector set must be bidirectional. Redis rejects one-way links, or crashes
/// when it removes their elements.
#[test]
fn links_read_by_redis_are_bidirectional() {
    let value = DumpCodec::default()
        .decode(&dump(&mut set_after_removals(), "k"))
        .expect("a set");
    let ValueRef::Boxed(set) = value.as_ref() else {
        panic!("another type");
    };
    let (mut integers, mut from, mut parts) = (Integers::default(), Some(0), 0);
    while let Some(at) = from {
        from = set.save_part(at, &mut integers);
        parts += 1;
    }
    assert!((20..200).contains(&parts), "{parts}");
    let (mut rest, mut links) = (&integers.0[4..], BTreeSet::new());
    while let [count, behind @ ..] = rest {
        let (id, mut levels) = (behind[0], &behind[2..]);
        for level in 0..=behind[1] {
            assert!(levels[0] <= levels[1]);
            let ids;
            (ids, levels) = levels[2..].split_at(levels[0] as usize);
            assert!(
                ids.iter()
                    .all(|to| *to != id && links.insert((level, id, *to)))
            );
        }
        rest = &behind[*count as usize..];
    }
    assert!(links.len() > 700 * 3, "{}", links.len());
    assert!(
        links
            .iter()
            .all(|(level, a, b)| links.contains(&(*level, *b, *a)))
    );
}

#[test]
fn a_damaged_payload_is_refused_or_makes_a_set_that_works() {
    let (mut rng, mut node, mut restored) = (Rng::new(1), node(1), 0);
    fill(&mut node, &mut rng, (12, 3), "M 4");
    let mut payloads = PAYLOADS.map(|(.., payload)| bytes(payload)).to_vec();
    payloads.push(dump(&mut node, "k"));
    for _ in 0..20_000 {
        let mut payload = payloads[rng.index(4)].clone();
        let at = 10 + rng.index(payload.len() - 20);
        let bound = [4, 16, 256][rng.index(3)];
        payload[at] = rng.below(bound) as u8;
        if !restore(&mut node, &payload) {
            continue;
        }
        restored += 1;
        let (digest, again) = (node.engine.digest(), dump(&mut node, "k"));
        assert!(restore(&mut node, &again) && node.engine.digest() == digest);
        for line in [
            "VREM k e3",
            "VADD k VALUES 3 1 1 1 e5 M 4",
            "VADD k VALUES 3 1 1 1 b",
        ] {
            node.run(line);
        }
        for line in [
            "VSIM k VALUES 3 1 0 1 WITHSCORES",
            "VLINKS k a WITHSCORES",
            "VEMB k a",
        ] {
            assert!(!node.run(line).contains("nan"), "{line}");
        }
        node.fx.take_bytes();
    }
    assert!((2000..15_000).contains(&restored), "{restored}");
}
