//! Tests that the modules' commands check the memory that they need before they use it.

use super::Test;
use super::memory_room::Tight;
use holdfast_resp::write;

const MIB: usize = 1 << 20;
const AS_REDIS: &str = "CONFIG SET extended-redis-compatibility yes";

fn ask(t: &mut Test, lines: &str) -> String {
    let (id, mut bytes) = (t.connect(), Vec::new());
    for line in lines.lines() {
        write::command(&mut bytes, &line.split(' ').collect::<Vec<_>>());
    }
    t.send_bytes(id, &bytes);
    t.commit_all();
    t.read(id)
}

/// Checks that each command is refused and logs nothing if memory is short, and otherwise succeeds.
#[track_caller]
fn check(setup: &str, commands: &[&str]) {
    let mut t = Test::new(true);
    for line in setup.lines() {
        assert!(!ask(&mut t, line).starts_with('-'), "{line:.40}");
    }
    for command in commands {
        t.journal().entries.clear();
        t.ex.core.host = Box::new(Tight(5 * MIB));
        assert!(ask(&mut t, command).contains("-OOM"), "{command:.40}");
        assert!(t.entries().is_empty(), "{command:.40}");
        t.ex.core.host = Box::new(Tight(1000 * MIB));
        assert!(!ask(&mut t, command).contains('-'), "{command:.40}");
    }
}

fn array(element: &str, len: usize) -> String {
    format!("[{}]", vec![element; len].join(","))
}

#[test]
fn json_effects_do_not_repeat_long_keys_or_paths() {
    let (long, ones) = ("n".repeat(30_000), array("1", 100));
    for (key, name) in [(&long[..], "a"), ("k", &long[..])] {
        let mut t = Test::new(true);
        ask(&mut t, &format!(r#"JSON.SET {key} $ {{"{name}":{ones}}}"#));
        ask(&mut t, &format!("JSON.SET {key} $.*[*] 2"));
        assert!(t.entries().concat().len() < 10 * long.len());
        assert!(ask(&mut t, &format!("JSON.GET {key}")).contains(&array("2", 100)));
    }
}

#[test]
fn json_writes_that_multiply_their_input_are_refused() {
    let long = "n".repeat(20_000);
    let rows = array(&format!(r#"[1,"{long}"]"#), 50);
    check(
        &format!(r#"JSON.SET k $ {{"{long}":{rows}}}"#),
        &["JSON.SET k $.*[*][0] 2"],
    );
    check(
        &format!("{AS_REDIS}\nJSON.SET k $ [[{rows},1]]"),
        &["JSON.ARRPOP k $[0,0]"],
    );
    check(
        &format!(r#"JSON.SET k $ {{"{long}":1}}"#),
        &[&format!("JSON.MSET{}", " k $.* 2".repeat(50))],
    );

    let nest = |inner: &str| format!("{}{{{inner}}}{}", r#"{"a":"#.repeat(120), "}".repeat(120));
    let members = Vec::from_iter((0..6000).map(|n| format!(r#""{n}":null"#)));
    check(
        &format!("JSON.SET k $ {}", nest("")),
        &[&format!("JSON.MERGE k $ {}", nest(&members.join(",")))],
    );
}

#[test]
fn nested_json_filters_count_what_they_keep() {
    check(
        &format!("JSON.SET k $ {}", array("1", 30_000)),
        &["JSON.GET k $[?(@>0&&(@>0&&(@>0&&@>5)))]"],
    );
}

#[test]
fn series_writes_that_repeat_names_are_refused() {
    let long = "n".repeat(20_000);
    let rule =
        |n: usize| format!("\nTS.CREATE {n}{long}\nTS.CREATERULE s {n}{long} AGGREGATION sum 1");
    check(
        &format!("TS.CREATE s{}", String::from_iter((0..30).map(rule))),
        &[
            "TS.ADD s 1 1",
            "TS.MADD s 2 1",
            "TS.INCRBY s 1 TIMESTAMP 3",
            "TS.DEL s 1 1",
            &format!("RENAME s {}", long.repeat(5)),
        ],
    );
}

#[test]
fn vector_filter_needs_room_for_the_attributes() {
    let long = "n".repeat(3 * MIB);
    check(
        &format!(r#"VADD v VALUES 1 1 e SETATTR {{"a":1,"b":"\t{long}"}}"#),
        &["VSIM v ELE e FILTER .a"],
    );
}
