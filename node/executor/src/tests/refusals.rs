//! Tests that ACL rules give the same result for direct commands, transactions and scripts.

use super::Test;
use crate::connection::ConnId;

/// Test cases of ACL rules, a command, and the expected result: `.` if permitted, otherwise a
/// fragment of the error.
const CASES: &[(&str, &str, &str)] = &[
    ("~* &* +@read", "GET a", "."),
    ("~* &* +@read", "SET a 1", "'set' command"),
    ("~* &* +@read", "PUBLISH a x", "'publish' command"),
    ("~* &* +@read", "CONFIG GET port", "'config|get' command"),
    ("~* &* +@all -@dangerous", "GET a", "."),
    ("~* &* +@all -@dangerous", "FLUSHALL", "'flushall' command"),
    (
        "~* &* +@all -@dangerous",
        "CONFIG GET port",
        "'config|get' command",
    ),
    ("~* &* +@all -@dangerous", "KEYS *", "'keys' command"),
    ("~* &* +@all -@admin", "ACL LIST", "'acl|list' command"),
    ("~* &* +@all -@admin", "ACL WHOAMI", "."),
    ("~* &* +@pubsub", "PUBLISH a x", "."),
    ("~* &* +@pubsub", "GET a", "'get' command"),
    ("~* &* +config|get", "CONFIG GET port", "."),
    (
        "~* &* +config|get",
        "CONFIG SET port 1",
        "'config|set' command",
    ),
    ("~* &* +get|a", "GET a", "."),
    ("~* &* +get|a", "GET b", "'get' command"),
    ("~* &* +get|a -get", "GET a", "'get' command"),
    ("~a* +@all", "GET a1", "."),
    ("~a* +@all", "GET b", "a key"),
    ("~a* +@all", "MGET a b", "a key"),
    ("%R~a +@all", "GET a", "."),
    ("%R~a +@all", "SET a 1", "a key"),
    ("%W~a +@all", "SET a 1", "."),
    ("%W~a +@all", "GET a", "a key"),
    ("~* +@all", "PUBLISH a x", "a channel"),
    ("~* &a* +@all", "PUBLISH a1 x", "."),
    ("~* &a* +@all", "PUBLISH b x", "a channel"),
    ("~* &a* +@all", "SPUBLISH b x", "a channel"),
    ("~* &* +@all db=0", "GET a", "."),
    ("~* &* +@all db=1", "GET a", "database"),
    ("~* &* +@all db=0", "FLUSHALL", "database"),
    ("~* &* +@all db=0", "COPY a b DB 1", "database"),
    ("+get ~a (+set ~b)", "SET b 1", "."),
    ("+get ~a (+set ~b)", "SET a 1", "a key"),
];

fn log_in(t: &mut Test, admin: ConnId, rules: &str) -> ConnId {
    t.send(
        admin,
        &format!("ACL SETUSER user reset on nopass {rules}\n"),
    );
    assert_eq!(t.read(admin), "+OK\n", "{rules}");
    let user = t.connect();
    t.send(user, "AUTH user any\n");
    assert_eq!(t.read(user), "+OK\n");
    user
}

/// Asserts that a reply contains the expected denial, or none.
fn check(reply: &str, expect: &str, how: &str) {
    let refused = reply.contains("NOPERM") || reply.contains("no permissions");
    let refused = refused || reply.contains("No permissions");
    assert_eq!(refused, expect != ".", "{how}: {reply}");
    assert!(expect == "." || reply.contains(expect), "{how}: {reply}");
}

#[test]
fn clients_transactions_and_scripts_are_refused_the_same() {
    let mut t = Test::new(false);
    let admin = t.connect();
    for (rules, command, expect) in CASES {
        let how = |way: &str| format!("{rules}: {command} {way}");
        let user = log_in(&mut t, admin, rules);
        t.send(user, &format!("{command}\n"));
        check(&t.read(user), expect, &how("alone"));

        // For the next two cases, the user gets a second ACL selector that permits only `MULTI` and
        // `EXEC`, or only `EVAL`. That selector also denies the tested command. Where the first
        // selector denies only the database, the error reported is then the one about the command.
        let expect = match *expect {
            "database" => "' command",
            expect => expect,
        };
        let more = format!("{rules} (+multi +exec)");
        let user = log_in(&mut t, admin, &more);
        t.send(user, &format!("MULTI\n{command}\nEXEC\n"));
        let reply = t.read(user);
        check(&reply, expect, &how("in a transaction"));
        assert_eq!(reply.contains("EXECABORT"), expect != ".", "{reply}");

        let more = format!("{rules} (+eval)");
        let user = log_in(&mut t, admin, &more);
        let words: Vec<String> = command.split(' ').map(|w| format!("'{w}'")).collect();
        let code = format!("return server.call({})", words.join(","));
        let line = format!("EVAL \"{code}\" 0\n");
        t.send(user, &line);
        let reply = t.read(user);
        if !reply.contains("not allowed from script") {
            check(&reply, expect, &how("in a script"));
        }
    }
}

/// A user cannot subscribe to channels that the ACL forbids. These commands are not in `CASES`,
/// because those cases are also run from scripts, which cannot subscribe.
#[test]
fn forbidden_channels_cannot_be_subscribed_to() {
    let mut t = Test::new(false);
    let admin = t.connect();
    for (rules, command, expect) in [
        ("&a*", "SUBSCRIBE a1", "."),
        ("&a*", "SUBSCRIBE b", "a channel"),
        ("&a*", "SUBSCRIBE a1 b", "a channel"),
        ("&a*", "SSUBSCRIBE b", "a channel"),
        ("&a*", "PSUBSCRIBE a*", "."),
        ("&a*", "PSUBSCRIBE a1*", "a channel"),
        ("&a*", "PSUBSCRIBE *", "a channel"),
        ("resetchannels", "SUBSCRIBE a", "a channel"),
        ("&*", "PSUBSCRIBE *", "."),
    ] {
        let how = format!("{rules}: {command}");
        let user = log_in(&mut t, admin, &format!("~* +@all {rules}"));
        t.send(user, &format!("{command}\n"));
        check(&t.read(user), expect, &how);
        t.send(
            admin,
            "PUBLISH a1 secret\nPUBLISH b secret\nSPUBLISH b secret\n",
        );
        t.read(admin);
        assert_eq!(t.read(user).contains("secret"), expect == ".", "{how}");
    }
}

/// A removed password no longer authenticates, regardless of earlier rules.
#[test]
fn removed_password_no_longer_authenticates() {
    let mut t = Test::new(false);
    let admin = t.connect();
    for (rules, password, expect) in [
        ("on nopass", "any", true),
        ("on nopass resetpass", "any", false),
        ("on nopass >x", "any", false),
        ("on nopass >x", "x", true),
        ("on >x <x", "x", false),
        ("on >x resetpass", "x", false),
        ("on >x off", "x", false),
        ("on >x reset", "x", false),
        ("on >x reset on", "x", false),
    ] {
        t.send(
            admin,
            &format!("ACL DELUSER user\nACL SETUSER user {rules} +@all\n"),
        );
        t.read(admin);
        let user = t.connect();
        t.send(user, &format!("AUTH user {password}\n"));
        assert_eq!(t.read(user) == "+OK\n", expect, "{rules}: {password}");
        t.send(user, "ACL WHOAMI\n");
        let name = if expect {
            "$4\nuser\n"
        } else {
            "$7\ndefault\n"
        };
        assert_eq!(t.read(user), name, "{rules}: {password}");
    }
}
