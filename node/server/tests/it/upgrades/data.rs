//! Writes and compares data of all types, users and directives.

use crate::harness::client::{Reply, words};
use crate::harness::{Client, wait_until};
use crate::redis8_replica::writes::Writes;
use holdfast_testkit::notation::show;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

/// The replies to reads, by database and command.
pub type Contents = BTreeMap<(u8, String), String>;

/// Fields of `XINFO STREAM` that describe the encoding, or are not replicated.
const LOCAL_FIELDS: [&str; 5] = [
    "radix-tree-keys",
    "radix-tree-nodes",
    "seen-time",
    "active-time",
    "iids-duplicates",
];
/// The random writes use databases 0 and 1, and cover the other types.
const MODULES_DB: u8 = 2;
const RANDOM_WRITES: usize = 300;
/// The errors that a random write may cause.
const MISTAKES: [&str; 6] = [
    "ERR",
    "WRONGTYPE",
    "NOGROUP",
    "BUSYGROUP",
    "CROSSSLOT",
    "EXECABORT",
];

const SETUP: [&str; 5] = [
    "JSON.SET json $ []",
    "CMS.INITBYDIM cms 50 3",
    "TOPK.RESERVE topk 3",
    "TDIGEST.CREATE digest",
    "TS.CREATE series LABELS room a",
];
/// A write, in which `#` is the round's number, and a read that shows its effect.
const MODULES: [(&str, &str); 8] = [
    (r#"JSON.ARRAPPEND json $ '{"n":#.5}'"#, "JSON.GET json"),
    ("BF.ADD bloom #", "BF.MEXISTS bloom 1 5 9 13"),
    ("CF.ADD cuckoo #", "CF.MEXISTS cuckoo 1 5 9 13"),
    ("CMS.INCRBY cms a # # 1", "CMS.QUERY cms a 1 9"),
    ("TOPK.INCRBY topk # #", "TOPK.LIST topk WITHCOUNT"),
    ("TDIGEST.ADD digest #", "TDIGEST.QUANTILE digest 0 0.5 1"),
    ("TS.ADD series # #.25", "TS.RANGE series - +"),
    ("FT.SUGADD words word# #", "FT.SUGGET words word MAX 99"),
];

/// Sends inline commands in one packet. Only errors with a code in `allowed` are accepted.
fn pipeline(client: &mut Client, lines: &[String], allowed: &[&str]) -> Vec<Reply> {
    let packet = lines.join("\r\n") + "\r\n";
    client.socket().write_all(packet.as_bytes()).unwrap();
    let receive = |line: &String| {
        let reply = client.receive().expect(line);
        let text = words(&reply);
        let is_allowed = allowed.iter().any(|it| text.starts_with(it));
        assert!(
            is_allowed || !matches!(reply, Reply::Error(_)),
            "{line}: {text}"
        );
        reply
    };
    lines.iter().map(receive).collect()
}

/// Rounds start at 1.
pub fn write(mut client: Client, round: u64) {
    let (mut writes, mut lines) = (Writes::new(round), Vec::new());
    lines.extend((0..RANDOM_WRITES).flat_map(|_| writes.generate()));
    // Idempotency records must not expire during the test.
    for db in 0..MODULES_DB {
        lines.push(format!("SELECT {db}"));
        lines.extend(["y0", "y1"].map(|key| format!("XCFGSET {key} IDMP-DURATION 80000")));
    }
    pipeline(&mut client, &lines, &MISTAKES);
    // Every TTL is either a millisecond or more than a day.
    std::thread::sleep(std::time::Duration::from_millis(3));

    let mut lines = vec![format!("SELECT {MODULES_DB}")];
    if round == 1 {
        lines.extend(SETUP.map(String::from));
    }
    lines.extend(MODULES.map(|it| it.0.replace('#', &round.to_string())));
    let library = format!("#!lua name=lib\\nredis.register_function('f{round}', function() end)");
    lines.push(format!("FUNCTION LOAD REPLACE \"{library}\""));
    pipeline(&mut client, &lines, &[]);
}

/// Returns the commands that read all keys of the selected database.
fn reads(client: &mut Client) -> Vec<String> {
    let mut keys = String::new();
    // A proxy may not know of a slot migration yet.
    wait_until("the keys", || {
        keys = words(&pipeline(client, &["KEYS *".into()], &["TRYAGAIN"])[0]);
        !keys.starts_with("TRYAGAIN")
    });
    // A hash remains for a while after its last field has expired, so all possible ones are read.
    let keys = BTreeSet::from_iter(keys.split_whitespace().chain(["h0", "h1", "h2"]));
    let read = |key: &str| {
        let value = match &key[..1] {
            "s" | "p" => format!("GET {key}"),
            "l" => format!("LRANGE {key} 0 -1"),
            "t" => format!("SMEMBERS {key}"),
            "z" => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            "v" => format!("VSIM {key} VALUES 2 1 1 COUNT 99 TRUTH WITHATTRIBS"),
            "h" => {
                let expiries = format!("HPEXPIRETIME {key} FIELDS 6 m0 m1 m2 m3 m4 m5");
                return [format!("HGETALL {key}"), expiries];
            }
            _ => format!("XINFO STREAM {key} FULL COUNT 0"),
        };
        [value, format!("PEXPIRETIME {key}")]
    };
    keys.into_iter().flat_map(read).collect()
}

fn canonical(reply: &Reply) -> String {
    let mut parts: Vec<String> = match reply {
        Reply::Array(items) | Reply::Set(items) => items.iter().map(canonical).collect(),
        Reply::Map(pairs) => pairs
            .iter()
            .filter(|(name, _)| !LOCAL_FIELDS.contains(&words(name).as_str()))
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

/// Returns all that [`write`] has written. A replica answers from its own data.
pub fn read(mut client: Client) -> Contents {
    client.run("HELLO 3");
    // A plain server may reject this.
    client.run("READONLY");
    let mut all = Contents::new();
    for db in 0..=MODULES_DB {
        client.ok(&format!("SELECT {db}"));
        let lines = match db {
            MODULES_DB => MODULES
                .iter()
                .map(|it| it.1)
                .chain(["FUNCTION LIST"])
                .map(String::from)
                .collect(),
            _ => reads(&mut client),
        };
        let replies = pipeline(&mut client, &lines, &[]);
        all.extend(
            lines
                .into_iter()
                .map(|it| (db, it))
                .zip(replies.iter().map(canonical)),
        );
    }
    all
}

#[track_caller]
pub fn assert_holds(client: Client, expected: &Contents) {
    let found = read(client);
    let keys = BTreeSet::from_iter(found.keys().chain(expected.keys()));
    let pairs = keys
        .into_iter()
        .map(|key| (key, found.get(key), expected.get(key)));
    let different = Vec::from_iter(pairs.filter(|it| it.1 != it.2));
    assert!(different.is_empty(), "found and expected: {different:#?}");
}

/// Alternates between the small and the large encodings.
fn encoding_limit(round: u64) -> u64 {
    if round.is_multiple_of(3) {
        100 + round
    } else {
        1 + round % 3
    }
}

/// Replaces a user, a password and some directives of the round before.
pub fn change_settings(mut client: Client, round: u64) {
    client.ok(&format!("ACL SETUSER user{round} on >secret ~a:* +@read"));
    client.ask(&format!("ACL DELUSER user{}", round - 1));
    client.ok(&format!(
        "ACL SETUSER app on resetpass >secret{round} ~* +@all -@admin"
    ));
    let limit = encoding_limit(round);
    client.ok(&format!(
        "CONFIG SET hash-max-listpack-entries {limit} set-max-listpack-entries {limit} \
         zset-max-listpack-entries {limit} list-max-listpack-size {limit}"
    ));
}

pub fn has_settings(mut client: Client, round: u64) -> bool {
    let limit = words(&client.run("CONFIG GET list-max-listpack-size"));
    let mut logins = |round| {
        [
            format!("AUTH user{round} secret"),
            format!("AUTH app secret{round}"),
        ]
        .map(|line| client.run(&line).is_ok())
    };
    limit == format!("list-max-listpack-size {}", encoding_limit(round))
        && logins(round - 1) == [false; 2]
        && logins(round) == [true; 2]
}
