//! Tests with the files and `DUMP` payloads of a real Redis 8.

use crate::harness::client::words;
use crate::harness::{Client, Cluster};
use holdfast_resp::reply::Reply;
use holdfast_testkit::tools::redis8_server;

const ALONE: [&str; 2] = ["cluster-enabled no", "save \"\""];
const HASHES: [&str; 2] = ["small", "large"];
/// The keys of the vector sets, which are also their quantizations.
const VECTOR_SETS: [&str; 3] = ["Q8", "NOQUANT", "BIN"];

fn fill(c: &mut Client) {
    for (key, len) in HASHES.into_iter().zip([1, 100]) {
        assert_eq!(c.ask(&format!("HSET {key} a 1 b {}", "x".repeat(len))), "2");
        c.run(&format!("HPEXPIREAT {key} 4102444800000 FIELDS 1 a"));
    }
    for key in VECTOR_SETS {
        for n in 0..32 {
            let values = [0, 1, 2, 3, 4]
                .map(|bit| ["-1", "1"][n >> bit & 1])
                .join(" ");
            assert_eq!(
                c.ask(&format!("VADD {key} VALUES 5 {values} e{n} {key} M 4")),
                "1"
            );
        }
        c.run(&format!("VSETATTR {key} e3 {{}}"));
        c.run(&format!("VREM {key} e7"));
    }
}

fn replies(c: &mut Client) -> Vec<String> {
    let hashes = HASHES
        .map(|key| ["HMGET # a b", "HPEXPIRETIME # FIELDS 2 a b"].map(|it| it.replace('#', key)));
    let queries = [
        "VCARD #",
        "VGETATTR # e3",
        "VSIM # VALUES 5 1 -1 1 -1 1 COUNT 1",
    ];
    let sets = VECTOR_SETS.map(|key| queries.map(|it| it.replace('#', key)));
    let all = hashes.iter().flatten().chain(sets.iter().flatten());
    all.map(|query| words(&c.run(query))).collect()
}

fn copy(keys: &[&str], from: &mut Client, to: &mut Client) {
    for key in keys {
        let Reply::Bulk(payload) = from.run(&format!("DUMP {key}")) else {
            panic!("{key} is missing")
        };
        let reply = to.try_call(&[b"RESTORE", key.as_bytes(), b"0", &payload, b"REPLACE"]);
        assert_eq!(words(&reply.expect("a reply")), "OK", "{key}");
    }
}

#[test]
fn files_and_payloads_load_without_a_setting() {
    let Some(program) = redis8_server() else {
        return;
    };
    let mut cluster = Cluster::new();
    let (redis, node) = (
        cluster.add_program(program, &ALONE, false),
        cluster.add_node(&ALONE),
    );
    cluster.start(redis);
    let mut r = cluster.client(redis);
    fill(&mut r);
    let expected = replies(&mut r);
    r.ok("SAVE");
    let [from, to] = [redis, node].map(|it| cluster.node_dir(it).join("dump.rdb"));
    std::fs::create_dir_all(cluster.node_dir(node)).expect("the directory is created");
    std::fs::copy(from, to).expect("the file is copied");
    cluster.start(node);
    let mut c = cluster.client(node);
    assert_eq!(replies(&mut c), expected);

    c.ok("FLUSHALL");
    copy(&[&HASHES[..], &VECTOR_SETS].concat(), &mut r, &mut c);
    assert_eq!(replies(&mut c), expected);
    copy(&VECTOR_SETS, &mut c, &mut r);
    assert_eq!(replies(&mut r), expected);
}
