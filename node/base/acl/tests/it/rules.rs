//! Tests of ACL rule parsing, formatting and error messages, which match Valkey's.

use crate::common::{Table, set, shown};
use holdfast_acl::{Denied, Refusal, UserId, Users};
use proptest::prelude::*;

#[test]
fn rules_are_shown_as_valkey_shows_them() {
    let table = Table::new();
    for (rules, expect) in [
        ("reset", "off resetchannels -@all"),
        ("on nopass ~* +@all", "on nopass ~* resetchannels +@all"),
        (
            "on >secret ~a* %R~b* %W~b* %RW~c* &x &y +get",
            "on #2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b ~a* ~b* ~c* resetchannels \
             &x &y -@all +get",
        ),
        (
            "+@all -@write +SET -set +object|encoding +get|this",
            "off resetchannels +@all -@write -set +object|encoding +get|this",
        ),
        // A rule for a command overrides earlier rules for its subcommands.
        (
            "+object|encoding +object",
            "off resetchannels -@all +object",
        ),
        // A rule does not override one for a command whose name merely has the same prefix.
        ("+@all -getex -get", "off resetchannels +@all -getex -get"),
        // The ACL files of Redis and Valkey contain these flags.
        ("on sanitize-payload", "on resetchannels -@all"),
        ("SKIP-sanitize-payload", "off resetchannels -@all"),
        ("%W~x %R~x", "off ~x resetchannels -@all"),
        ("resetdbs db=3,1 allchannels", "off &* db=1,3 -@all"),
        ("db=1 resetdbs", "off resetchannels resetdbs -@all"),
        ("db=1 alldbs", "off resetchannels -@all"),
        (
            "resetdbs (+get ~a) (%R~b +@read )",
            "off resetchannels resetdbs -@all (~a resetchannels -@all +get) (%R~b resetchannels -@all +@read)",
        ),
    ] {
        let mut users = Users::new(&table, false);
        set(&mut users, &table, rules).expect(rules);
        assert_eq!(shown(&users), expect, "{rules}");
        let same = shown(&users);
        set(&mut users, &table, &format!("reset {same}")).expect(&same);
        assert_eq!(shown(&users), same);
    }
}

#[test]
fn the_order_of_rules_matters_only_if_it_changes_permissions() {
    let table = Table::new();
    let permissions = |rules| {
        let mut users = Users::new(&table, false);
        set(&mut users, &table, rules).expect(rules);
        Vec::from_iter(users.iter().map(|it| it.permissions(&table)))
    };
    for (a, b, is_equal) in [
        (">a >b ~a %R~b &a &b", "&b &a %R~b ~a >b >a", true),
        ("+get -getex +set", "+set +get", true),
        ("+get|a +get|b", "+get|B +get|a", true),
        ("(~a +get) (~b +set)", "(+set ~b) (+get ~a)", true),
        ("(~a +get) (~b +set)", "(~b +get) (~a +set)", false),
        ("+@write -set", "-set +@write", false),
        ("+get|a", "+get|b", false),
        ("%R~a", "~a", false),
        ("db=1", "db=2", false),
        (">a", ">b", false),
        ("on", "off", false),
    ] {
        assert_eq!(permissions(a) == permissions(b), is_equal, "{a}, {b}");
    }
}

#[test]
fn invalid_rules_report_error_and_change_nothing() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    set(&mut users, &table, "on +get ~k").expect("rules");
    let before = shown(&users);
    for (rules, expect) in [
        (
            "off +nothing",
            "'+nothing': Unknown command or category name in ACL",
        ),
        (
            "off +@nothing",
            "'+@nothing': Unknown command or category name in ACL",
        ),
        (
            "off -get|x",
            "'-get|x': Unknown command or category name in ACL",
        ),
        (
            "off +object|x",
            "'+object|x': Unknown command or category name in ACL",
        ),
        (
            "off +object|encoding|x",
            "'+object|encoding|x': Allowing first-arg of a subcommand is not supported",
        ),
        ("off +get|", "'+get|': Syntax error"),
        ("off nonsense", "'nonsense': Syntax error"),
        ("off %~k", "'%~k': Syntax error"),
        ("off %RX~k", "'%RX~k': Syntax error"),
        ("off db=1,,2", "'db=1,,2': Syntax error"),
        ("off db=x", "'db=x': Syntax error"),
        (
            "off db=-1",
            "'db=-1': The provided database ID is out of range",
        ),
        (
            "off <x",
            "'<x': The password you are trying to remove from the user does not exist",
        ),
        (
            "off #123",
            "'#123': The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters",
        ),
    ] {
        let error = set(&mut users, &table, rules).expect_err(rules);
        assert_eq!(error, format!("Error in ACL SETUSER modifier {expect}"));
        assert_eq!(shown(&users), before);
    }
    let error = set(&mut users, &table, "off (+get ~x").expect_err("open");
    assert_eq!(
        error,
        "Unmatched parenthesis in acl selector starting at '(+get'."
    );
    for rules in ["~* ~x", "allkeys %R~x", "~* %X~x"] {
        let error = set(&mut users, &table, rules).expect_err(rules);
        assert!(error.contains("Adding a pattern after the * pattern (or the 'allkeys' flag)"));
    }
}

#[test]
fn a_command_must_satisfy_one_selector_in_full() {
    let table = Table::new();
    let denied = |denied, at| Err(Refusal { denied, at });
    for (rules, db, command, expect) in [
        ("+get ~a*", 0, "get a1", Ok(())),
        ("+get ~a*", 0, "get b1", denied(Denied::Key, 1)),
        ("+get ~a*", 0, "set a1 x", denied(Denied::Command, 0)),
        ("+mget ~a*", 0, "mget a1 a2 b", denied(Denied::Key, 3)),
        ("+@all %R~a", 0, "get a", Ok(())),
        ("+@all %R~a", 0, "set a x", denied(Denied::Key, 1)),
        ("+@all %W~a", 0, "set a x", Ok(())),
        ("+@all %W~a", 0, "set a x get", denied(Denied::Key, 1)),
        ("+@all %W~a", 0, "getdel a", denied(Denied::Key, 1)),
        ("+@all %R~a %W~b", 0, "copy a b", Ok(())),
        ("+@all %R~a %W~b", 0, "copy b a", denied(Denied::Key, 1)),
        // Any access to a key is enough to query its existence or length.
        ("+@all %W~a", 0, "exists a", Ok(())),
        ("+@all %W~a", 0, "strlen a", Ok(())),
        ("+@all %W~a", 0, "strlen b", denied(Denied::Key, 1)),
        ("+get ~a (+set ~b)", 0, "set b x", Ok(())),
        ("+get ~a (+set ~b)", 0, "set a x", denied(Denied::Key, 1)),
        ("+get ~a (+set ~b)", 0, "get b", denied(Denied::Key, 1)),
        (
            "+@all -object ~*",
            0,
            "object encoding k",
            denied(Denied::Command, 0),
        ),
        ("+object|encoding ~*", 0, "object encoding k", Ok(())),
        (
            "+object|encoding ~*",
            0,
            "object freq k",
            denied(Denied::Command, 0),
        ),
        ("+get|this ~*", 0, "get THIS", Ok(())),
        ("+get|this ~*", 0, "get that", denied(Denied::Command, 0)),
        ("+@all ~* db=1", 1, "get a", Ok(())),
        ("+@all ~* db=1", 0, "get a", denied(Denied::Database, 0)),
        ("+@all ~* db=1", 1, "move k 2", denied(Denied::Database, 2)),
        ("+@all ~* db=1,2", 1, "move k 2", Ok(())),
        (
            "+@all ~* db=1,2",
            1,
            "copy a b db 2 db 3",
            denied(Denied::Database, 6),
        ),
        ("+@all ~* db=1", 1, "flushall", denied(Denied::Database, 0)),
        ("+@all ~* db=1", 1, "flushdb", Ok(())),
    ] {
        let mut users = Users::new(&table, false);
        set(&mut users, &table, rules).expect(rules);
        let (_, user) = users.find(b"u").expect("the user");
        assert_eq!(table.check(user, db, command), expect, "{rules}: {command}");
    }
}

#[test]
fn authentication_follows_user_changes() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    assert_eq!(
        users.authenticate(b"default", b"any"),
        Some(UserId::DEFAULT)
    );
    users.set_default_password(&table, b"secret");
    assert_eq!(users.authenticate(b"default", b"any"), None);
    assert_eq!(
        users.authenticate(b"default", b"secret"),
        Some(UserId::DEFAULT)
    );
    assert_eq!(users.authenticate(b"u", b""), None);
    set(&mut users, &table, ">one >two").expect("rules");
    assert_eq!(users.authenticate(b"u", b"one"), None, "it is off");
    set(&mut users, &table, "on").expect("rules");
    let (id, _) = users.find(b"u").expect("the user");
    assert_eq!(users.authenticate(b"u", b"two"), Some(id));
    set(&mut users, &table, "<two").expect("rules");
    assert_eq!(users.authenticate(b"u", b"two"), None);
    assert_eq!(users.delete(b"default"), None);
    assert_eq!(users.delete(b"u"), Some(id));
    set(&mut users, &table, "on nopass").expect("rules");
    assert_ne!(users.authenticate(b"u", b""), Some(id), "it is another one");
}

#[test]
fn reduced_channel_permissions_are_reported() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    let mut reach = |rules: &str| {
        let consequences = set(&mut users, &table, rules).expect(rules);
        let reach = consequences.narrowed.into_iter().next();
        reach.map(|reach| reach.covers(b"a1", false))
    };
    assert_eq!(reach("&a* &b"), None);
    assert_eq!(reach("&c"), None);
    assert_eq!(reach("resetchannels &a*"), Some(true));
    assert_eq!(reach("allchannels"), None);
    assert_eq!(reach("resetchannels &b"), Some(false));
}

#[test]
fn acl_file_loads_atomically() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    set(&mut users, &table, "on +get &x").expect("rules");
    let (old, _) = users.find(b"u").expect("the user");
    let error = users
        .load(
            &table,
            "f",
            b"user a on\nusers b\nuser a off\nuser c +nothing\n",
        )
        .expect_err("mistakes");
    assert_eq!(
        error.0,
        "f:2 should start with user keyword followed by the username. WARNING: Duplicate user 'a' found on line 3. \
         f:4: Error in applying operation '+nothing': Unknown command or category name in ACL. WARNING: ACL errors \
         detected, no change to the previously active ACL rules was performed"
    );
    assert_eq!(users.iter().len(), 2);
    let text = b"# Users\n\nuser a on +get ~x (+set ~y)\n\t#user b on\n  user default on nopass ~* &* +@all  \r\n";
    let consequences = users.load(&table, "f", text).expect("a good file");
    assert_eq!(consequences.gone, [old]);
    let saved = users.to_file();
    assert_eq!(
        String::from_utf8_lossy(&saved),
        "user a on ~x resetchannels -@all +get (~y resetchannels -@all +set)\n\
         user default on nopass ~* &* +@all\n"
    );
    users.load(&table, "f", &saved).expect("its own text");
    assert_eq!(users.to_file(), saved);
}

/// An ACL file with any error must be rejected as a whole. Loading it would leave users partially
/// configured or missing.
#[test]
fn acl_file_with_any_error_is_rejected() {
    let table = Table::new();
    for line in [
        "user b on nonsense",
        "user b on (+get",
        "user b\0 on",
        "user b on +nothing",
        "user a on",
        "b on",
    ] {
        let mut users = Users::new(&table, false);
        let text = format!("user a on\n{line}\n");
        assert!(users.load(&table, "f", text.as_bytes()).is_err(), "{line}");
        assert!(users.find(b"a").is_none(), "{line}");
    }
    // The default user is added if the file omits it, because logins depend on it.
    let mut users = Users::new(&table, false);
    assert!(users.load(&table, "f", b"user a on\n").is_ok());
    assert!(users.find(b"default").is_some());
}

#[test]
fn errors_in_an_acl_file_show_no_password() {
    let table = Table::new();
    for line in [
        "user b\ton\t>secret",
        "user b on +get\t>secret",
        "user b on (+nothing >secret)",
        "user b on <secret",
        "user b on secret",
        "b on >secret",
    ] {
        let loaded = Users::new(&table, false).load(&table, "f", line.as_bytes());
        let error = loaded.expect_err(line).0;
        assert!(
            error.contains("f:1") && !error.contains("secret"),
            "{error}"
        );
    }
}

fn rule() -> impl Strategy<Value = String> {
    let fixed = [
        "on",
        "off",
        "nopass",
        "resetpass",
        "allkeys",
        "resetkeys",
        "allchannels",
        "resetchannels",
        "alldbs",
        "resetdbs",
        "+@all",
        "-@all",
        "+@read",
        "-@write",
        "+get",
        "-get",
        "+object",
        "-object|freq",
        "+object|encoding",
        "+set|x",
        "clearselectors",
        "reset",
    ];
    prop_oneof![
        4 => proptest::sample::select(fixed.to_vec()).prop_map(String::from),
        1 => "[~&>][a-c]{1,2}\\*?",
        1 => "%[rRwW]{1,2}~[a-c]",
        1 => "db=[0-9](,[0-9]){0,2}",
        1 => "\\([~+][a-c]\\)",
        1 => "\\PC{0,8}",
    ]
}

/// Asserts that a user built from `rules` round-trips through `describe` and `load`.
fn assert_round_trips(rules: &[impl AsRef<[u8]>]) {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    for rule in rules {
        let _ = users.set(&table, b"u", &[rule.as_ref()]);
    }
    let Some((_, user)) = users.find(b"u") else {
        return;
    };
    let user = user.clone();
    let mut again = Users::new(&table, false);
    let text = users.to_file();
    again.load(&table, "f", &text).expect("what was shown");
    assert_eq!(again.find(b"u").map(|(_, user)| user), Some(&user));
}

#[test]
fn revoked_and_regranted_command_round_trips() {
    assert_round_trips(&["+@all", "-get", "+get"]);
    assert_round_trips(&["+@all", "-@all", "+@all", "-config|get", "+config"]);
}

proptest! {
    #[test]
    fn described_user_round_trips(rules in proptest::collection::vec(rule(), 0..12)) {
        assert_round_trips(&rules);
    }
}

#[test]
fn the_array_category_of_redis_is_ignored() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    set(&mut users, &table, "on +get ~k").expect("rules");
    let before = shown(&users);
    set(&mut users, &table, "-@array +@array").expect("rules");
    assert_eq!(shown(&users), before);
}
