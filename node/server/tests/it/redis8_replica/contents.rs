//! Reads all data of a server in a form that does not depend on the implementation.

use crate::harness::Client;
use crate::harness::client::{Reply, words};
use holdfast_testkit::notation::show;
use std::collections::BTreeMap;

/// The value and the expiry of each key, by database and name.
pub type Contents = BTreeMap<(u8, String), String>;

/// Fields of `XINFO STREAM` that describe the encoding, or that Redis does not replicate.
const LOCAL_FIELDS: [&str; 5] = [
    "radix-tree-keys",
    "radix-tree-nodes",
    "seen-time",
    "active-time",
    "iids-duplicates",
];

/// Trimming with `ACKED` can raise this field from 0-0 to 0-1, unlike in Redis, so it is not
/// compared for the key `acked`.
const GAP_FIELD: &str = "max-deleted-entry-id";

/// Holdfast must run with `extended-redis-compatibility yes`, so that it reports Redis's fields.
pub fn contents(mut client: Client) -> Contents {
    client.run("HELLO 3");
    let mut all = Contents::new();
    for db in 0..2 {
        client.ok(&format!("SELECT {db}"));
        for key in words(&client.run("KEYS *")).split_whitespace() {
            if let Some(value) = value(&mut client, key) {
                let expiry = client.ask(&format!("PEXPIRETIME {key}"));
                all.insert((db, key.to_owned()), format!("{value} expires {expiry}"));
            }
        }
    }
    all
}

fn value(client: &mut Client, key: &str) -> Option<String> {
    let kind = client.ask(&format!("TYPE {key}"));
    let mut read = |command: &str, rest: &str| match client.run(&format!("{command} {key} {rest}"))
    {
        error @ Reply::Error(_) => panic!("{command} {key}: {}", show(&error)),
        reply => reply,
    };
    let reply = match kind.as_str() {
        "string" => read("GET", ""),
        "list" => read("LRANGE", "0 -1"),
        "set" => read("SMEMBERS", ""),
        "zset" => read("ZRANGE", "0 -1 WITHSCORES"),
        "stream" => read("XINFO STREAM", "FULL COUNT 0"),
        "vectorset" => read("VSIM", "VALUES 2 1 1 COUNT 99 TRUTH WITHATTRIBS"),
        "hash" => {
            let Reply::Map(mut fields) = read("HGETALL", "") else {
                panic!("not a map")
            };
            for (field, value) in &mut fields {
                let expiry = read("HPEXPIRETIME", &format!("FIELDS 1 {}", words(field)));
                *value = Reply::Array(vec![value.clone(), expiry]);
            }
            // The key remains for a while after its last field has expired.
            (!fields.is_empty()).then_some(Reply::Map(fields))?
        }
        "none" => return None,
        other => panic!("{key} has the type {other}"),
    };
    let is_ignored =
        |name: &str| LOCAL_FIELDS.contains(&name) || key == "acked" && name == GAP_FIELD;
    Some(format!("{kind} {}", canonical(&reply, &is_ignored)))
}

fn canonical(reply: &Reply, is_ignored: &dyn Fn(&str) -> bool) -> String {
    let canonical = |part| canonical(part, is_ignored);
    let mut parts: Vec<String> = match reply {
        Reply::Array(items) | Reply::Set(items) => items.iter().map(canonical).collect(),
        Reply::Map(pairs) => pairs
            .iter()
            .filter(|(name, _)| !is_ignored(&words(name)))
            .map(|(name, value)| format!("{}:{}", words(name), canonical(value)))
            .collect(),
        // Whether a score keeps the sign of zero depends on the encoding.
        Reply::Double(score) => return (score + 0.0).to_string(),
        other => return show(other),
    };
    if !matches!(reply, Reply::Array(_)) {
        parts.sort();
    }
    format!("[{}]", parts.join(" "))
}
