//! Tests of what rules allow and deny, using a table of results from Valkey 9.1 and a check of
//! every category.

use crate::common::{Table, set, shown};
use holdfast_acl::{Denied, Request, Users};
use holdfast_engine::{Acl, Flags, Key};
use holdfast_testkit::valkey::Valkey;

/// The columns of [`TABLE`]. A leading number is the client's selected database.
const COMMANDS: &[&str] = &[
    "GET a",
    "GET b",
    "SET a x",
    "SET a x GET",
    "GETDEL a",
    "DEL a",
    "DEL a b",
    "EXISTS a",
    "STRLEN a",
    "HGET a f",
    "BLPOP a 0",
    "SORT a STORE b",
    "COPY a b",
    "KEYS *",
    "SCAN 0",
    "OBJECT ENCODING a",
    "OBJECT FREQ a",
    "PUBLISH a x",
    "SUBSCRIBE a",
    "SUBSCRIBE a b",
    "PSUBSCRIBE a",
    "PSUBSCRIBE a*",
    "SPUBLISH b x",
    "MOVE a 2",
    "SWAPDB 0 1",
    "FLUSHDB",
    "FLUSHALL",
    "1 GET a",
    "1 COPY a b DB 0",
    "AUTH x",
];

/// Each row has a list of rules and one result per command: `.` if allowed, otherwise the reason
/// for the denial (`c` command, `k` key, `h` channel, `d` database).
const TABLE: &str = "
reset                                | ccccccccccccccccccccccccccccc.
+@all                                | kkkkkkkkkkkkk..kkhhhhhhk...kk.
+@all ~*                             | .................hhhhhh.......
+@all ~* &*                          | ..............................
+@all allkeys allchannels            | ..............................
allcommands ~* &* nocommands         | ccccccccccccccccccccccccccccc.
+@all ~* &* -@all                    | ccccccccccccccccccccccccccccc.
+@all ~* &* resetkeys                | kkkkkkkkkkkkk..kk......k...kk.
+@all ~* &* resetchannels            | .................hhhhhh.......
+@all ~* &* resetdbs                 | ddddddddddddddddd......dddddd.
+@all ~* &* resetdbs alldbs          | ..............................
+@all ~* &* db=0                     | .......................dd.ddd.
+@all ~* &* db=1                     | ddddddddddddddddd......dddd.d.
+@all ~* &* db=0,1                   | .......................d..d...
+@all ~* &* db=1,2,0                 | ..........................d...
+@all ~* &* reset                    | ccccccccccccccccccccccccccccc.
+@all ~* &* reset +get ~a            | .kccccccccccccccccccccccccc.c.
+@keyspace ~* &*                     | ccccc...cccc.....cccccc....c..
+@read ~* &*                         | ..ccccc...ccc....cccccccccc.c.
+@write ~* &*                        | cc.....ccc...cccccccccc....c..
+@string ~* &*                       | .....ccc.cccccccccccccccccc.c.
+@hash ~* &*                         | ccccccccc.ccccccccccccccccccc.
+@list ~* &*                         | cccccccccc..ccccccccccccccccc.
+@blocking ~* &*                     | cccccccccc.cccccccccccccccccc.
+@connection ~* &*                   | ccccccccccccccccccccccccccccc.
+@pubsub ~* &*                       | ccccccccccccccccc......cccccc.
+@fast ~* &*                         | ..cc.cc...ccccccc.cccc...cc.c.
+@slow ~* &*                         | cc..c..ccc.......c....ccc..c..
+@dangerous ~* &*                    | ccccccccccc.c.cccccccccc...cc.
+@all -@keyspace ~* &*               | .....ccc....ccccc......cccc.c.
+@all -@read ~* &*                   | cc.....ccc...cccc..........c..
+@all -@write ~* &*                  | ..ccccc...ccc..........cccc.c.
+@all -@string ~* &*                 | ccccc...c..................c..
+@all -@blocking ~* &*               | ..........c...................
+@all -@pubsub ~* &*                 | .................cccccc.......
+@all -@dangerous ~* &*              | ...........c.c..........ccc...
+@read -get ~* &*                    | ccccccc...ccc....cccccccccccc.
+@read -@string +get ~* &*           | ..ccccc.c.ccc....cccccccccc.c.
+GET +set|a +object|freq ~*          | ....cccccccccccc.cccccccccc.c.
+object ~*                           | ccccccccccccccc..cccccccccccc.
+object -object|freq ~*              | ccccccccccccccc.ccccccccccccc.
+@all -object ~*                     | ...............cchhhhhh.......
+@all -object|freq ~*                | ................chhhhhh.......
+@all -object +object|freq ~*        | ...............c.hhhhhh.......
+get|a ~*                            | .cccccccccccccccccccccccccc.c.
+get|b ~*                            | c.ccccccccccccccccccccccccccc.
+get|B ~*                            | c.ccccccccccccccccccccccccccc.
+get|a +get|b ~*                     | ..ccccccccccccccccccccccccc.c.
+get|a -get ~*                       | ccccccccccccccccccccccccccccc.
+get|a +get -get ~*                  | ccccccccccccccccccccccccccccc.
+get|a -@read ~*                     | ccccccccccccccccccccccccccccc.
+get|a -@all ~*                      | ccccccccccccccccccccccccccccc.
+get|a -@all +set ~*                 | cc..ccccccccccccccccccccccccc.
+get|a +@all -get ~*                 | cc...............hhhhhh....c..
-get +get|a ~*                       | .cccccccccccccccccccccccccc.c.
+copy|a ~*                           | cccccccccccc.ccccccccccccccc..
+publish|a allchannels               | ccccccccccccccccc.ccccccccccc.
+psubscribe|a* &*                    | ccccccccccccccccccccc.ccccccc.
+@all ~a                             | .k....k....kk....hhhhhh.....k.
+@all ~a ~b                          | .................hhhhhh.......
+@all ~a*                            | .k....k....kk....hhhhhh.....k.
+@all ~?                             | .................hhhhhh.......
+@all ~[b-z]                         | k.kkkkkkkkkkk..kkhhhhhhk...kk.
+@all ~a ~b resetkeys                | kkkkkkkkkkkkk..kkhhhhhhk...kk.
+@all ~a resetkeys ~b                | k.kkkkkkkkkkk..kkhhhhhhk...kk.
+@all %R~a                           | .kkkkkk...kkk....hhhhhhk....k.
+@all %W~a                           | kk.kk.k..kkkk....hhhhhhk...kk.
+@all %RW~a                          | .k....k....kk....hhhhhh.....k.
+@all %wr~a                          | .k....k....kk....hhhhhh.....k.
+@all %R~a %W~a                      | .k....k....kk....hhhhhh.....k.
+@all %R~a %W~b                      | .kkkkkk...k......hhhhhhk......
+@all %W~a %R~b                      | k..kk.k..kkkk....hhhhhhk...kk.
+@all %R~*                           | ..kkkkk...kkk....hhhhhhk....k.
+@all %W~*                           | kk.kk....kkkk....hhhhhhk...kk.
+@all %R~* %W~*                      | .................hhhhhh.......
+@all &a                             | kkkkkkkkkkkkk..kk..h.hhk...kk.
+@all &a &b                          | kkkkkkkkkkkkk..kk....h.k...kk.
+@all &a*                            | kkkkkkkkkkkkk..kk..hh.hk...kk.
+@all &b                             | kkkkkkkkkkkkk..kkhhhhh.k...kk.
+@all &a resetchannels               | kkkkkkkkkkkkk..kkhhhhhhk...kk.
+@all &a &b resetchannels &b         | kkkkkkkkkkkkk..kkhhhhh.k...kk.
+@all &?                             | kkkkkkkkkkkkk..kk...hh.k...kk.
+@all (~a &a)                        | kkkkkkkkkkkkk..kkhhhhhhk...kk.
+get ~a (+set ~a)                    | .k..ccccccccccccccccccccccc.c.
+get ~b (+set ~a &a)                 | k...ccccccccccccccccccccccckc.
+get ~a (+set ~b) (+object %R~a)     | .kkkccccccccccc..cccccccccc.c.
+set ~a (+get %R~a)                  | .k..ccccccccccccccccccccccc.c.
+@all %W~a (+@read ~b)               | k..kk.k..kkkk....hhhhhhk...kk.
+get ~a (+@all ~* &*)                | ..............................
+get ~a (+@all ~* &*) clearselectors | .kccccccccccccccccccccccccc.c.
+get ~a (+@all ~* &* db=1)           | .kccccccccccccccc......cccc.c.
db=1 (+@all ~* &*)                   | ..............................
db=1 +@all ~* (+get ~* db=0)         | ..ccccccccccccccchhhhhhddcd.d.
(+@all ~*) (+@all &*)                | ..............................
+get ~a (+@all ~* &*) reset          | ccccccccccccccccccccccccccccc.
+get ~a (+@all ~* &* -get -@write)   | .kccccc...ccc..........cccc.c.
";

/// Returns the table character for a denial.
fn letter(denied: Denied) -> char {
    match denied {
        Denied::Command => 'c',
        Denied::Key => 'k',
        Denied::Channel => 'h',
        Denied::Database => 'd',
    }
}

/// Returns the rows of [`TABLE`] as `(rules, results)`.
fn rows() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = TABLE.lines().filter(|line| !line.is_empty());
    rows.map(|line| {
        let (rules, cells) = line.rsplit_once(" | ").expect(line);
        (rules.trim_end(), cells)
    })
}

/// Splits an entry of [`COMMANDS`] into database and command.
fn column(text: &'static str) -> (u16, &'static str) {
    let apart = text
        .split_once(' ')
        .and_then(|(db, command)| Some((db.parse().ok()?, command)));
    apart.unwrap_or((0, text))
}

#[test]
fn rules_permit_what_valkey_permits() {
    let table = Table::new();
    for (rules, expect) in rows() {
        let mut users = Users::new(&table, false);
        set(&mut users, &table, rules).expect(rules);
        let (id, user) = users.find(b"u").expect("the user");
        let cells = COMMANDS.iter().map(|text| {
            let (db, command) = column(text);
            let checked = table.check(user, db, command);
            let same = table.with_request(db, command, |request| users.check(id, request));
            assert_eq!(checked, same, "{rules}: {text}");
            checked.map_or_else(|refusal| letter(refusal.denied), |()| '.')
        });
        assert_eq!(cells.collect::<String>(), expect, "{rules}");
    }
}

/// A real Valkey server must agree with the table of expected permissions and with the `ACL LIST`
/// format.
#[test]
fn permission_table_matches_valkey() {
    let Some(mut valkey) = Valkey::start(&[]) else {
        return;
    };
    let has_faults = valkey.has_bugs_of_9_1_0();
    let table = Table::new();
    let mut db = 0;
    for (rules, expect) in rows() {
        let words: Vec<&str> = rules.split(' ').collect();
        valkey.call(&["ACL", "DELUSER", "u"]);
        valkey.call(&[&["ACL", "SETUSER", "u"], &words[..]].concat());
        let mut cells = String::new();
        for text in COMMANDS {
            let (in_db, command) = column(text);
            if db != in_db {
                valkey.call(&["SELECT", &in_db.to_string()]);
                db = in_db;
            }
            let argv: Vec<&str> = command.split(' ').collect();
            let reply = valkey.call(&[&["ACL", "DRYRUN", "u"], &argv[..]].concat());
            let reply = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned();
            cells.push(match reply.as_str() {
                "OK" => '.',
                text if text.ends_with(" command") => letter(Denied::Command),
                text if text.ends_with(" key") => letter(Denied::Key),
                text if text.ends_with(" channel") => letter(Denied::Channel),
                text if text.contains(" database ") => letter(Denied::Database),
                text => panic!("{rules}: {command}: {text}"),
            });
        }
        for (at, _) in COMMANDS
            .iter()
            .enumerate()
            .filter(|it| it.1.contains("COPY"))
        {
            // Valkey 9.1.0 does not check the destination database of `COPY`.
            if has_faults {
                cells.replace_range(at..=at, &expect[at..=at]);
            }
        }
        assert_eq!(cells, expect, "{rules}");
        let mut users = Users::new(&table, false);
        set(&mut users, &table, rules).expect(rules);
        let list = valkey.call(&["ACL", "LIST"]);
        let ours = format!("user u {}", shown(&users));
        let is_ours = |line: &[u8]| {
            let line = String::from_utf8_lossy(line);
            match has_faults {
                true => line.replace(" sanitize-payload", "").replace(" alldbs", "") == ours,
                false => line == ours,
            }
        };
        let is_there = match &list {
            holdfast_resp::reply::Reply::Array(lines) => {
                lines.iter().filter_map(|line| line.as_bytes()).any(is_ours)
            }
            _ => false,
        };
        assert!(is_there, "{rules}: {ours}: {list:?}");
    }
}

/// A category covers exactly its own commands and their subcommands. Category names are
/// case-insensitive.
#[test]
fn category_rules_affect_only_their_commands() {
    let table = Table::new();
    for (category, name) in Acl::known() {
        let mut given = Users::new(&table, false);
        let mut taken = Users::new(&table, false);
        let upper = name.to_uppercase();
        set(&mut given, &table, &format!("~* &* +@{upper}")).expect(name);
        set(&mut taken, &table, &format!("~* &* +@all -@{name}")).expect(name);
        let (_, given) = given.find(b"u").expect("the user");
        let (_, taken) = taken.find(b"u").expect("the user");
        for (id, known) in table.0.iter().enumerate() {
            let container = table
                .0
                .iter()
                .find(|c| c.subcommands.contains(&(id as u16)));
            let is_in = std::iter::once(known)
                .chain(container)
                .any(|k| k.spec.acl_categories().has(*category));
            let needs_nothing = known.spec.flags.has(Flags::NO_AUTH);
            let command = known.full_name.replace('|', " ");
            let permits = |user| table.check(user, 0, &command).is_ok();
            assert_eq!(
                permits(given),
                is_in || needs_nothing,
                "+@{name}: {command}"
            );
            assert_eq!(
                permits(taken),
                !is_in || needs_nothing,
                "-@{name}: {command}"
            );
        }
    }
}

/// `SORT … BY` and patterns in scripts access keys that no argument names, so they need access to
/// all keys.
#[test]
fn all_keys_access_requires_a_single_selector() {
    let table = Table::new();
    for (rules, reads, writes) in [
        ("+@all ~*", true, true),
        ("+@all ~* &*", true, true),
        ("+@all %R~*", true, false),
        ("+@all %W~*", false, true),
        ("+@all ~a*", false, false),
        ("+get ~*", false, false),
        ("+@all ~a (+get ~*)", false, false),
        ("+@all ~a (+exists %R~*)", true, false),
    ] {
        let mut users = Users::new(&table, false);
        set(&mut users, &table, rules).expect(rules);
        let (_, user) = users.find(b"u").expect("the user");
        let may = |flags| {
            let check = |request: &Request<'_>| user.permits_with_all_keys(request, flags);
            table.with_request(0, "exists a", check)
        };
        assert_eq!(
            [may(Key::ACCESS), may(Key::UPDATE)],
            [reads, writes],
            "{rules}"
        );
    }
}

#[test]
fn a_key_is_permitted_by_any_selector() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    set(&mut users, &table, "%R~a (%W~b) (~c*)").expect("rules");
    let (_, user) = users.find(b"u").expect("the user");
    for (key, reads, writes) in [
        ("a", true, false),
        ("b", false, true),
        ("c1", true, true),
        ("d", false, false),
    ] {
        let may = [Key::ACCESS, Key::UPDATE].map(|flags| user.permits_key(key.as_bytes(), flags));
        assert_eq!(may, [reads, writes], "{key}");
    }
    let (_, default) = users.find(b"default").expect("the user");
    assert!(default.permits_key(b"d", Key::UPDATE));
}

#[test]
fn an_invalid_database_is_left_for_the_command_to_reject() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    set(&mut users, &table, "+@all ~* db=0").unwrap();
    let (_, user) = users.find(b"u").unwrap();
    for (db, command, denied_at) in [
        (0, "MOVE a 15", Some(2)),
        (0, "MOVE a 16", None),
        (0, "MOVE a -1", None),
        (0, "MOVE a x", None),
        (1, "MOVE a 16", Some(0)),
        (0, "SWAPDB 1 0", Some(1)),
        (0, "SWAPDB 1 16", None),
        (0, "SWAPDB 1 x", None),
    ] {
        let refusal = table.check(user, db, command).err();
        assert_eq!(refusal.map(|it| it.at), denied_at, "{db} {command}");
    }
}
