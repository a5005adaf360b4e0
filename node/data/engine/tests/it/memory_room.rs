//! Tests that a command is refused if its work does not fit into the free memory, and only then.

use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::{Call, Engine};
use holdfast_fixtures::Node;
use holdfast_resp::{Memory, ReplyWriter};

const MIB: usize = 1 << 20;

/// Memory that always has this many bytes left.
struct Room(usize);

impl Memory for Room {
    fn room(&self) -> usize {
        self.0
    }
}

/// Executes a command with `room` bytes of free memory, and returns the raw reply.
fn run(node: &mut Node, room: usize, line: &str) -> String {
    let argv = Vec::from_iter(line.split(' ').map(str::as_bytes));
    let (mut out, memory) = (Vec::new(), Room(room));
    node.fx.take_bytes();
    node.engine.execute(
        Engine::command(argv[0]).expect("a command"),
        &mut Call {
            argv: &argv,
            db: node.db,
            slot: None,
            proto: node.proto,
            now_ms: node.now_ms,
            mode: node.mode,
            may_block: false,
            rng: &mut node.rng,
            reply: ReplyWriter::new(&mut out, usize::MAX, &memory),
            blobs: None,
            fx: &mut node.fx,
        },
    );
    String::from_utf8(out).expect("text")
}

#[track_caller]
fn assert_fits(node: &mut Node, room: usize, line: &str) {
    let reply = run(node, room, line);
    let is_error = reply.lines().any(|it| it.starts_with('-'));
    assert!(!is_error, "{line:.40}: {reply:.80}");
}

fn node_after(lines: &[&str]) -> Node {
    let mut node = Node::new(false, 1);
    for line in lines {
        assert_fits(&mut node, usize::MAX, line);
    }
    node
}

/// Checks that a command is refused without effects if memory is short, and otherwise succeeds.
#[track_caller]
fn assert_needs_room(node: &mut Node, line: &str) {
    let reply = run(node, MIB, line);
    assert!(reply.starts_with("-OOM "), "{line:.40}: {reply:.80}");
    assert!(node.fx.bytes().is_empty(), "{line:.40}");
    assert_fits(node, 32 * MIB, line);
}

/// Repeats `pattern`, with the numbers from 1 to `count` in place of `#`.
fn numbered(pattern: &str, count: usize) -> String {
    String::from_iter((1..=count).map(|n| pattern.replace('#', &n.to_string())))
}

#[test]
fn a_large_sample_of_a_set_needs_room() {
    let mut node = node_after(&[&format!("SADD s{}", numbered(" #", 30_000))]);
    assert_fits(&mut node, MIB, "SRANDMEMBER s 100");
    assert_needs_room(&mut node, "SRANDMEMBER s 25000");
}

#[test]
fn popping_members_needs_room_for_the_key_once_per_effect() {
    let key = "k".repeat(100_000);
    let mut node = node_after(&[&format!("SADD {key}{}", numbered(" #", 10_000))]);
    assert_fits(&mut node, MIB, &format!("SPOP {key} 1000"));
    assert_needs_room(&mut node, &format!("SPOP {key} 8192"));
}

#[test]
fn a_spelling_check_with_a_moderate_dictionary_needs_little_room() {
    let mut node = node_after(&[
        "FT.CREATE i SCHEMA f TEXT",
        &format!("FT.DICTADD d{}", numbered(" word#", 1000)),
    ]);
    assert_fits(&mut node, MIB, "FT.SPELLCHECK i word TERMS INCLUDE d");
}

#[test]
fn a_large_sample_of_a_vector_set_needs_room() {
    let mut node = Node::new(false, 1);
    for line in numbered("VADD v VALUES 1 1 # EF 1 M 4\n", 33_000).lines() {
        assert_fits(&mut node, usize::MAX, line);
    }
    assert_fits(&mut node, MIB, "VRANDMEMBER v 100");
    assert_needs_room(&mut node, "VRANDMEMBER v 33000");
}

#[test]
fn a_counted_union_needs_room_to_log_its_members() {
    let long = "m".repeat(3000);
    let mut node = node_after(&[
        &format!("ZADD short{}", numbered(" 1 member#", 2000)),
        &format!("ZADD long{}", numbered(&format!(" 1 #{long}"), 100)),
    ]);
    assert_fits(&mut node, MIB, "ZUNIONSTORE union 1 short AGGREGATE COUNT");
    assert_fits(&mut node, MIB, "ZUNIONSTORE union 1 long");
    assert_needs_room(&mut node, "ZUNIONSTORE union 1 long AGGREGATE COUNT");
}

#[test]
fn deleting_references_needs_room_to_log_the_names_of_the_groups() {
    let group = "g".repeat(MIB / 4);
    let mut node = node_after(&[
        "XADD s 1 f v",
        &format!("XGROUP CREATE s {group} 0"),
        &format!("XREADGROUP GROUP {group} c STREAMS s >"),
    ]);
    assert_needs_room(&mut node, "XDELEX s DELREF IDS 1 1");
}

#[test]
fn acknowledging_many_entries_needs_room_only_for_very_long_names() {
    let ids = numbered(" #", 2048);
    let acknowledge = |len: usize| {
        let name = "n".repeat(len);
        let node = node_after(&[&format!("XGROUP CREATE {name} {name} 0 MKSTREAM")]);
        (node, format!("XACKDEL {name} {name} IDS 2048{ids}"))
    };
    let (mut node, line) = acknowledge(1000);
    assert_fits(&mut node, MIB, &line);
    let (mut node, line) = acknowledge(100_000);
    assert_needs_room(&mut node, &line);
}

#[test]
fn compacting_a_sparse_cuckoo_filter_needs_room() {
    for line in ["CF.COMPACT c", "CF.DEL c a"] {
        // Two buckets hold four copies of an item, so the fifth adds a layer.
        let mut node = node_after(&["CF.RESERVE c 2000000", "CF.INSERT c ITEMS a a a a a"]);
        assert_needs_room(&mut node, line);
    }
}

#[test]
fn words_that_repeat_a_long_name_need_room() {
    let (long, words) = ("n".repeat(20_000), numbered(" w#", 20));
    let mut node = node_after(&["FT.CREATE i SCHEMA t TEXT"]);
    for command in ["FT.DICTADD", "FT.SYNUPDATE i"] {
        assert_fits(&mut node, MIB, &format!("{command} short{words}"));
        assert_needs_room(&mut node, &format!("{command} {long}{words}"));
    }
}

#[test]
fn the_samples_of_one_command_share_the_room_for_their_destinations() {
    let long = "n".repeat(20_000);
    let mut node = node_after(&[
        "TS.CREATE s",
        &format!("TS.CREATE {long}"),
        &format!("TS.CREATERULE s {long} AGGREGATION sum 1000000"),
    ]);
    assert_fits(
        &mut node,
        MIB,
        &format!("TS.MADD{}", numbered(" s # 1", 10)),
    );
    let reply = run(
        &mut node,
        MIB,
        &format!("TS.MADD{}", numbered(" s #00 1", 50)),
    );
    assert!(reply.starts_with("*50\r\n:100\r\n"), "{reply:.80}");
    assert!(reply.contains("-OOM "), "{reply}");
}

#[test]
fn an_old_value_that_does_not_fit_is_not_retained() {
    for (len, fits) in [(100, true), (2 * MIB, false)] {
        let mut node = node_after(&[&format!("HSET k f {}", "v".repeat(len))]);
        node.engine.limit_derived(MemoryGauge(Some(|| 0)));
        let retention = node.engine.retain(0, |_| true);
        node.script("HSET k f new => 0");
        assert_eq!(node.engine.retained_bytes(&retention).is_some(), fits);
        assert_eq!(node.engine.superseded_bytes() > 0, fits);
    }
}
