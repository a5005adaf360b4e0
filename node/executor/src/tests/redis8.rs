//! Tests of conditional `EXEC`, `HOTKEYS`, and Redis 8's errors and keyspace events.

use super::Test;
use crate::connection::ConnId;

fn ask(t: &mut Test, id: ConnId, lines: &str) -> String {
    t.send(id, &format!("{lines}\n"));
    t.read(id)
}

#[test]
fn exec_runs_only_if_all_conditions_hold() {
    let mut t = Test::new(false);
    let id = t.connect();
    ask(&mut t, id, "SET a 1\nLPUSH list x");
    for (conditions, reply) in [
        ("IFEQ a 1 IFNE a NX IFNE no 1 NX no XX list", "*1\n:1\n"),
        ("IFEQ a 1 NX a", "*-1\n"),
        ("IFEQ no 1", "*-1\n"),
        ("IFNE a 1", "*-1\n"),
        ("XX no", "*-1\n"),
        ("IFNE list x", "because of: WRONGTYPE"),
        ("NX a IFEQ a", "invalid check condition syntax"),
        ("", "*1\n:2\n"),
    ] {
        let seen = ask(&mut t, id, &format!("MULTI\nINCR n\nEXEC {conditions}"));
        assert!(
            seen.starts_with("+OK\n+QUEUED\n") && seen.contains(reply),
            "{conditions}: {seen}"
        );
    }
    assert_eq!(
        ask(&mut t, id, "COMMAND GETKEYS EXEC IFEQ a NX XX b"),
        "*2\n$1\na\n$1\nb\n"
    );
}

#[test]
fn exec_conditions_wait_for_uncommitted_writes_and_expiry() {
    let mut t = Test::new(true);
    let (writer, id) = (t.connect(), t.connect());
    t.send(writer, "SET a 1 PX 5\n");
    assert_eq!(ask(&mut t, id, "MULTI\nEXEC XX other"), "+OK\n*-1\n");
    assert_eq!(ask(&mut t, id, "MULTI\nEXEC NX a"), "+OK\n");
    t.commit_all();
    assert_eq!(t.read(id), "*-1\n");
    t.pass(10);
    assert_eq!(ask(&mut t, id, "MULTI\nEXEC NX a"), "+OK\n");
    t.commit_all();
    assert_eq!(t.read(id), "*0\n");
}

#[test]
fn exec_conditions_need_read_access_in_the_current_database() {
    let mut t = Test::new(false);
    let id = t.connect();
    ask(
        &mut t,
        id,
        "ACL SETUSER u on nopass +@all %R~r %W~w db=1\nAUTH u x",
    );
    assert_eq!(ask(&mut t, id, "MULTI\nEXEC"), "+OK\n*0\n");
    assert!(ask(&mut t, id, "MULTI\nSELECT 1\nEXEC NX r").contains("NOPERM"));
    assert!(ask(&mut t, id, "SELECT 1\nMULTI\nEXEC NX w").contains("NOPERM"));
    assert_eq!(ask(&mut t, id, "MULTI\nEXEC NX r"), "+OK\n*0\n");
}

#[test]
fn nested_multi_and_watch_abort_only_by_default() {
    for (setting, end) in [("no", "previous errors.\n"), ("yes", "*1\n+PONG\n")] {
        let mut t = Test::with(false, &[("extended-redis-compatibility", setting)]);
        let id = t.connect();
        assert!(ask(&mut t, id, "MULTI\nMULTI\nWATCH a\nPING\nEXEC").ends_with(end));
    }
}

#[test]
fn fields_expire_on_access_as_in_redis() {
    let mut t = Test::with(
        false,
        &[
            ("extended-redis-compatibility", "yes"),
            ("notify-keyspace-events", "Sh"),
        ],
    );
    t.ex.core.switches.active_expire = false;
    let (id, subscriber) = (t.connect(), t.connect());
    ask(&mut t, id, "HSETEX h PX 1 FIELDS 2 a 1 b 1");
    ask(&mut t, subscriber, "SUBSCRIBE __subkeyspace@0__:h");
    t.pass(5);
    assert_eq!(
        ask(&mut t, id, "HGET h a\nHLEN h\nHGET h b\nEXISTS h"),
        "$-1\n:1\n$-1\n:0\n"
    );
    assert!(t.read(subscriber).ends_with("hexpired|1:a\n"));
    assert!(ask(&mut t, id, "INFO stats").contains("expired_subkeys:2\nexpired_subkeys_active:0"));
}

#[test]
fn unsupported_types_are_named() {
    let mut t = Test::new(false);
    let id = t.connect();
    assert!(ask(&mut t, id, "arset a 0 x").contains("does not support Redis arrays"));
    assert!(ask(&mut t, id, "EVAL \"redis.call('phget')\" 0").contains("Valkey path hashes"));
}

#[test]
fn hot_keys_are_counted_until_the_duration_ends() {
    let mut t = Test::new(false);
    let id = t.connect();
    let get = "*2\r\n$3\r\nGET\r\n$1\r\na\r\n";
    t.send_bytes(
        id,
        format!("{get}HOTKEYS START METRICS 1 NET DURATION 1\r\n{get}{get}").as_bytes(),
    );
    assert!(ask(&mut t, id, "HOTKEYS RESET").contains("in progress"));
    assert!(ask(&mut t, id, "INFO hotkeys").contains("hotkeys-tracking-active:1"));
    t.pass(1500);
    assert!(!t.ex.core.observer.tracks_hot_keys());
    assert!(ask(&mut t, id, "INFO hotkeys").contains("hotkeys-tracking-active:0"));
    let seen = ask(&mut t, id, "GET b\nHOTKEYS GET");
    assert!(seen.ends_with("by-net-bytes\n*2\n$1\na\n:50\n"), "{seen}");
    assert_eq!(ask(&mut t, id, "HOTKEYS RESET\nHOTKEYS GET"), "+OK\n$-1\n");
}
