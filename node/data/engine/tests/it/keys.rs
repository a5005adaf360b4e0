//! Tests which keys a command reports, and with which access flags.

use holdfast_engine::Engine;
use holdfast_engine::spec::Key;

/// The keys and key flags of a command must reflect its options, because ACL checks rely on the
/// flags.
#[test]
fn options_determine_keys_and_flags() {
    let read = "k:RO,access";
    let (write, both) = ("k:OW,update", "k:RW,access,update");
    let store = "k:RO,access d:OW,update";
    for (line, expect) in [
        ("set k v", write),
        ("set k v ex 9 get", both),
        ("set k get", write),
        ("bitfield k", read),
        ("bitfield k get u8 0 overflow sat get u8 8", read),
        ("bitfield k get u8 0 set u8 0 1", both),
        ("bitfield k overflow sat incrby u8 0 1", both),
        ("sort k by w* limit 0 9 get #", read),
        ("sort k store e get store store d", store),
        ("sort_ro k by store get d", read),
        ("georadius k 0 0 9 m withdist", read),
        ("georadius k 0 0 9 m store d", store),
        ("georadius k 0 0 9 m store e storedist d", store),
        ("georadiusbymember k m 9 m storedist d", store),
        ("georadiusbymember k m 9 m store", read),
    ] {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let command = Engine::command(argv[0]).expect("a command");
        let mut found = Vec::new();
        let mut note = |at: usize, flags: Key| {
            let names: Vec<&str> = flags.names().collect();
            let key = String::from_utf8_lossy(argv[at]);
            found.push(format!("{key}:{}", names.join(",")));
        };
        let is_whole = command.spec.each_key(&argv, &mut note).is_ok();
        assert!(is_whole, "{line}");
        assert_eq!(found.join(" "), expect, "{line}");
    }
}

/// Checks that a `numkeys` larger than the number of arguments is an error. Otherwise callers would
/// index past the end of the arguments.
#[test]
fn numkeys_beyond_the_arguments_is_an_error() {
    for line in ["zunion 2 a", "zunionstore d 3 a b", "sintercard 9 a"] {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let command = Engine::command(argv[0]).expect("a command");
        let found = command.spec.each_key(&argv, &mut |_, _| {});
        assert!(found.is_err(), "{line}");
    }
}

/// A command's spec must find all its database arguments, because ACLs can deny a user access to
/// some databases.
#[test]
fn finds_all_database_arguments() {
    for (line, expect) in [
        ("copy a b", Some(&[][..])),
        ("copy a b db 3 replace db 4", Some(&[3, 4])),
        ("copy a b db", None),
        ("copy a b into 3", None),
        ("move k 5", Some(&[5])),
        ("swapdb 1 2", Some(&[1, 2])),
    ] {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let command = Engine::command(argv[0]).expect("a command");
        let find = command.spec.databases.expect("it can name some");
        let mut found = Vec::new();
        let is_whole = find(&argv, &mut |_, db| found.push(db));
        assert_eq!(is_whole.then_some(&found[..]), expect, "{line}");
    }
}
